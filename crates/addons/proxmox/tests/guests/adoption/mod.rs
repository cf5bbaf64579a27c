//! `blockctl proxmox adopt` on three hosts with real LVM. `scripts/proxmox.pm` stands in for Proxmox VE.
//!
//! The disks get two copies. Drives this small spend so much on metadata that three would not fit.

mod share;
mod zfs;

use anyhow::{Result, ensure};
use e2e::{eventually, wait_until};
use guests::{Init, Machine, Vm};
use std::path::Path;
use std::time::Instant;

const DISK_BYTES: u64 = 704 << 20;
/// The layout of a default installation, for `scripts/proxmox-host.sh`.
const DEFAULT_HOST: &str = "thin_pool pve; vm local-lvm";
/// The limit for one run of the command, in seconds.
const RUN_SECS: u64 = 1800;
/// The limit for retrying a command that can time out under emulation, in seconds.
const RETRY_SECS: u64 = 400;
const START_VM: &str = "qm start $id; systemd-run --unit writer vm_write";
const STOP_VM: &str = "systemctl stop writer; pid=$(cat /run/qemu-server/$id.pid); kill $pid; \
    while [ -e /proc/$pid ]; do sleep 1; done";
const DIAGNOSIS: &str = "set +e; exec 2>&1; tail -n 25 /root/adopt.log /var/lib/blockd-adopt/move{,.log} \
    /etc/pve/qemu-server/*; timeout 60 lvs -a; zfs list -t all -o space; ip -brief address; free -m; \
    for c in 'status' 'drive list' 'volume list' 'job list'; do timeout 30 blockctl $c; done; \
    for u in blockd metad writer proxmox blockd-adopt-pve; do journalctl -q -n 30 -u $u; done";

/// The hosts `pve1` to `pve3`, with the VMs 101 to 103. The command runs on `pve1`.
struct Cluster<'a> {
    machines: &'a [Machine],
    sockets: &'a Path,
    hosts: Vec<Vm<'a>>,
    start: Instant,
    /// The number of lines of the command's log that have been printed.
    printed: usize,
}

impl Cluster<'_> {
    fn say(&self, text: &str) {
        eprintln!("[{:4} s] {text}", self.start.elapsed().as_secs());
    }

    /// Runs a script on the host with this number. `$id` is its VM, and `$config` is that VM's configuration file.
    fn sh(&mut self, host: usize, script: &str) -> Result<String> {
        self.hosts[host - 1].sh(&format!("id=10{host}; config=/etc/pve/qemu-server/$id.conf\n{script}"))
    }

    fn retry(&mut self, host: usize, script: &str) -> Result<String> {
        eventually(RETRY_SECS, || self.sh(host, script))
    }

    /// Boots a host. The QEMU of the first one contains a hub, to which the others connect.
    fn boot(&mut self, host: usize) -> Result<()> {
        self.say(&format!("booting pve{host}"));
        let socket = |peer: usize| format!("addr.type=unix,addr.path={}/{peer}", self.sockets.display());
        let mut arguments = Vec::<String>::new();
        let mut netdev = |options: String| arguments.extend(["-netdev".to_owned(), options]);
        if host == 1 {
            for peer in [2, 3] {
                netdev(format!("stream,id=link{peer},server=on,{}", socket(peer)));
                netdev(format!("hubport,id=port{peer},hubid=0,netdev=link{peer}"));
            }
            netdev("hubport,id=net,hubid=0".into());
        } else {
            netdev(format!("stream,id=net,server=off,{}", socket(host)));
        }
        arguments.push("-device".to_owned());
        arguments.push(format!("virtio-net-pci,netdev=net,mac=52:54:00:00:00:0{host},romfile="));
        let machines = self.machines;
        self.hosts.insert(host - 1, machines[host - 1].boot(&arguments)?);
        Ok(())
    }

    fn install(&mut self, layouts: &[&str]) -> Result<()> {
        let scripts = e2e::binaries::workspace_root().join("tests/guests/scripts");
        let count = self.machines.len();
        for (host, layout) in (1..=count).zip(layouts) {
            self.boot(host)?;
            let vm = &mut self.hosts[host - 1];
            vm.upload(&scripts.join("proxmox.pm"))?;
            let script = vm.upload(&scripts.join("proxmox-host.sh"))?;
            let package = vm.upload(&hosts::package()?)?;
            vm.sh(&format!("bash {script} {host} '{layout}'; dpkg -i {package}"))?;
        }
        if count == 1 {
            self.sh(1, "sed -i '1s/,$/}}/; 2d' /etc/pve/.members; echo pve1 > /etc/pve/storage-nodes")?;
        }
        self.say("forming the cluster");
        self.retry(1, "blockctl cluster init --address 10.0.0.1")?;
        for setting in ["node_dead=30s", "down_out=1h", "rebuild_pace=urgent", "auto_balance=off", "scrub=0"]
        {
            self.retry(1, &format!("blockctl config set {setting}"))?;
        }
        // Three voters would use most of the emulated CPUs.
        self.retry(1, "blockctl config set auto_voters=off")?;
        for host in 2..=count {
            let token = self.retry(1, "blockctl host add")?;
            self.retry(host, &format!("blockctl cluster join '{token}'"))?;
        }
        Ok(())
    }

    fn start_command(&mut self, options: &str) -> Result<()> {
        self.say(&format!("blockctl proxmox adopt {options}"));
        let command = format!("blockctl --yes proxmox adopt {options} >> adopt.log 2>&1");
        let job = format!("set +e; {command} & echo $! > pid; wait $!; echo $? > status");
        self.sh(1, &format!("rm -f status; touch adopt.log; ({job}) &")).map(drop)
    }

    /// Prints the command's new output, and returns its exit code if it has ended.
    fn poll(&mut self) -> Result<Option<u8>> {
        // Polling any faster would take the CPU from the hosts.
        let status = self.sh(1, "sleep 4; [ ! -e status ] || cat status")?;
        let tail = format!("tail -n +{} adopt.log", self.printed + 1);
        for line in self.sh(1, &tail)?.lines() {
            self.say(line);
            self.printed += 1;
        }
        Ok(status.parse().ok())
    }

    fn wait_for_exit(&mut self) -> Result<u8> {
        let mut status = None;
        wait_until("the command to end", RUN_SECS, || {
            status = self.poll()?;
            Ok(status.is_some())
        })?;
        Ok(status.unwrap_or(u8::MAX))
    }

    fn run_command(&mut self, options: &str, expected: u8) -> Result<()> {
        self.start_command(options)?;
        let status = self.wait_for_exit()?;
        ensure!(status == expected, "the command ended with {status} instead of {expected}");
        Ok(())
    }

    /// Starts the command, and waits until the move on `host` has stopped at `point`.
    fn run_until(&mut self, options: &str, host: usize, point: &str) -> Result<()> {
        self.sh(host, &format!("touch /run/hold-{point}"))?;
        self.start_command(options)?;
        wait_until("the move to be held", RUN_SECS, || {
            ensure!(self.poll()?.is_none(), "the command ended before the move on pve{host}");
            Ok(self.hosts[host - 1].run("[ -s /run/held ]")?.status == 0)
        })
    }

    fn kill_command(&mut self) -> Result<()> {
        self.sh(1, "kill -9 $(cat pid)")?;
        self.wait_for_exit().map(drop)
    }

    /// Waits for further writes. A writer exits at its first error.
    fn check_writer(&mut self, host: usize) -> Result<()> {
        let script = "count() { stat -c %s acknowledged; }; goal=$(($(count) + 3)); \
            while [ $(count) -lt $goal ]; do systemctl is-active writer; sleep 2; done";
        self.sh(host, script).map(drop)
    }

    /// Restarts the VM from its configuration, which must name only `storage`, and checks all its data.
    fn verify(&mut self, host: usize, storage: &str) -> Result<()> {
        self.verify_config(host, &format!("scsi0: {storage}:vm-10{host}-disk-0"))
    }

    fn verify_config(&mut self, host: usize, expected: &str) -> Result<()> {
        self.say(&format!("verifying the disk of pve{host}"));
        self.check_writer(host)?;
        let config = self.sh(host, "cat $config")?;
        ensure!(config == expected, "{config}");
        self.sh(host, &format!("{STOP_VM}; {START_VM}; vm_read | cksum | cmp - disk.sum"))?;
        self.sh(host, "md5sum --check bystanders.sum").map(drop)
    }

    fn expect_volumes(&mut self, host: usize, expected: &str) -> Result<()> {
        let found = self.sh(host, "echo $(lvs --noheadings -o lv_name)")?;
        ensure!(found == expected, "pve{host} has the logical volumes {found} instead of {expected}");
        Ok(())
    }

    /// The command line of the VM on pve2 still names its source, so only the record of its move is evidence.
    fn check_fire_drill(&mut self) -> Result<()> {
        let drill = "(blockctl --dry-run cluster drill 2>&1 || true) | tee /dev/stderr | grep";
        self.sh(2, "mv /run/blockd-added-disks /run/hidden")?;
        self.retry(1, &format!("{drill} 'vm-102-disk-0 and is not known to reconnect'"))?;
        self.sh(2, "mv /run/hidden /run/blockd-added-disks")?;
        // The drill checks the clients first. With only two copies, it may skip the host for another reason.
        let verdict = self.retry(1, &format!("{drill} -E 'one host after another: .*pve2|pve2: skipped'"))?;
        ensure!(!verdict.contains("not known to reconnect"), "{verdict}");
        self.sh(2, "systemctl kill --signal KILL blockd")?;
        self.check_writer(2)
    }

    fn adopt(&mut self) -> Result<()> {
        (1..=3).try_for_each(|host| self.sh(host, &format!("{START_VM}; sync")).map(drop))?;
        let plan = self.sh(1, "blockctl --dry-run proxmox adopt")?;
        ensure!(
            plan.contains("move scsi0 of guest 103") && plan.contains("102 is in no backup job"),
            "{plan}"
        );
        self.expect_volumes(1, "data root vm-101-disk-0")?;

        self.run_until("", 1, "copying")?;
        self.say("killing the command");
        self.kill_command()?;
        self.sh(1, "rm /run/hold-copying")?;

        self.run_until("", 2, "copying")?;
        self.check_writer(2)?;
        self.say("killing pve2");
        drop(self.hosts.remove(1));
        // The stand-in for SSH would never notice the dead host.
        self.kill_command()?;
        self.boot(2)?;
        self.sh(2, &format!("lvchange -ay pve/root pve/data pve/vm-$id-disk-0; {START_VM}"))?;
        self.retry(1, "blockctl --dry-run proxmox adopt")?;

        self.run_until("", 3, "switched")?;
        self.check_writer(3)?;
        self.say("killing the move on pve3 after QEMU's switch");
        self.sh(3, "kill -9 $(cat /run/held)")?;
        ensure!(self.wait_for_exit()? != 0, "the command ignored the interrupted switch");
        self.sh(1, "grep E3022 adopt.log; grep 'delete the partial copy vm-102' adopt.log")?;
        self.sh(3, "(qm start $id 2>&1 || true) | grep 'VM is locked'")?;
        // The administrator follows the guide.
        self.sh(3, "sed -i 's/local-lvm:/fast:/; /^lock:/d' $config; lvremove -f pve/vm-$id-disk-0")?;

        self.run_command("", 0)?;
        self.check_fire_drill()?;
        for host in 1..=3 {
            self.verify(host, "fast")?;
            self.expect_volumes(host, "blockd-adopt-data data root")?;
        }
        Ok(())
    }

    fn go_back_and_remove_pools(&mut self) -> Result<()> {
        self.run_command("--back --guest 101 --headroom 1", 0)?;
        self.verify(1, "local-lvm")?;
        // The pool of pve1 holds a disk again, and must remain.
        self.run_command("--remove-pools", 1)?;
        self.expect_volumes(1, "blockd-adopt-data data root vm-101-disk-0")?;
        for host in [2, 3] {
            self.expect_volumes(host, "blockd-adopt root")?;
            self.verify(host, "fast")?;
        }
        self.sh(1, "grep -x pve1 /etc/pve/storage-nodes").map(drop)
    }
}

#[test]
#[ignore = "boots three Linux guests"]
fn thin_pools_are_adopted_although_the_command_and_a_host_are_killed() -> Result<()> {
    with_cluster(lvm_machine, &[DEFAULT_HOST; 3], |cluster| {
        cluster.adopt().and_then(|()| cluster.go_back_and_remove_pools())
    })
}

/// pve3 has no local storage, and the setup has skipped pve4, which is offline. The move of VM 202 always fails.
#[test]
#[ignore = "boots three Linux guests"]
fn two_storages_are_adopted_although_a_move_fails_and_the_command_is_killed() -> Result<()> {
    let layouts = [
        "thin_pool pve; thin_pool second; vm local-lvm",
        "thin_pool second; vm second; $fill of=$(vm_create second 202) count=16; \
         md5sum /dev/second/vm-202-disk-0 >> /root/bystanders.sum",
        "true",
    ];
    with_cluster(lvm_machine, &layouts, |cluster| {
        cluster.sh(1, r#"sed -i '2s/^/"pve4": {"online": 0},/' /etc/pve/.members"#)?;
        (1..=2).try_for_each(|host| cluster.sh(host, START_VM).map(drop))?;
        let plan = cluster.sh(1, "blockctl --dry-run proxmox adopt --headroom 1")?;
        for part in ["vm-101-disk-0 in local-lvm", "vm-102-disk-0 in second", "pve4 has no blockd"] {
            ensure!(plan.contains(part), "{plan}");
        }

        cluster.run_until("--headroom 1", 2, "copying")?;
        cluster.kill_command()?;
        cluster.sh(2, "rm /run/hold-copying")?;
        cluster.run_command("--headroom 1", 1)?;
        cluster.sh(1, "sed '1,/the move has failed/d' adopt.log | grep 'pve1: move scsi0 of guest 101'")?;
        cluster.sh(1, "grep 'scsi0 of guest 202 on pve2: .*the source is unreadable' adopt.log")?;
        let left =
            cluster.sh(1, "blockctl volume list; blockctl volume list --trash; blockctl snapshot list")?;
        ensure!(!left.contains("vm-202") && !left.contains("blockd_adopt"), "{left}");
        cluster.expect_volumes(2, "blockd-adopt-data data root vm-202-disk-0")?;
        (1..=2).try_for_each(|host| cluster.verify(host, "fast"))?;

        // The mirror of a killed worker keeps the partial copy open.
        cluster.run_until("--back --guest 101 --headroom 1", 1, "copying")?;
        cluster.sh(1, "kill -9 $(cat /run/held); rm /run/hold-copying")?;
        ensure!(cluster.wait_for_exit()? == 1, "the command did not report the killed move");
        cluster.sh(1, "[ ! -e /dev/pve/vm-101-disk-0 ]")?;

        cluster.run_command("--back --guest 101 --headroom 1", 0)?;
        cluster.verify(1, "local-lvm")
    })
}

/// The guest's Linux 6.12 releases the files of an io_uring later than newer kernels do.
#[test]
#[ignore = "boots a Linux guest"]
fn a_removed_drive_is_released_so_that_its_pool_can_be_replaced() -> Result<()> {
    with_cluster(lvm_machine, &[DEFAULT_HOST], |cluster| {
        cluster.sh(1, "rm $config; lvremove -f pve/vm-$id-disk-0")?;
        cluster.run_command("", 0)?;
        cluster.expect_volumes(1, "blockd-adopt-data data root")?;

        // A drive in a named pool must not be mistaken for a device without a drive.
        let drive = "/dev/pve/blockd-adopt-data";
        cluster.sh(1, &format!("blockctl --yes pool create fast {drive}"))?;
        cluster.run_command("--remove-pools", 1)?;
        cluster.sh(1, "grep 'pool fast' adopt.log")?;
        cluster.expect_volumes(1, "blockd-adopt-data data root")?;
        cluster.sh(1, &format!("blockctl --yes drive set {drive} --pool default"))?;

        cluster.run_command("--remove-pools", 0)?;
        cluster.expect_volumes(1, "blockd-adopt root")?;
        cluster.sh(1, "md5sum --check bystanders.sum").map(drop)
    })
}

fn lvm_machine() -> Result<Machine> {
    Machine::new(Init::Systemd)?.scratch_disk("disk0", DISK_BYTES)?.scratch_disk("disk1", DISK_BYTES)
}

/// Runs `test` on a new cluster with one host for each layout, and prints their state if it fails.
fn with_cluster(
    machine: impl Fn() -> Result<Machine>,
    layouts: &[&str],
    test: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let machines = layouts.iter().map(|_| machine().map(|it| it.cpus(1).memory_mib(1536)));
    let machines = machines.collect::<Result<Vec<_>>>()?;
    let sockets = tempfile::tempdir()?;
    let mut cluster = Cluster {
        machines: &machines,
        sockets: sockets.path(),
        hosts: Vec::new(),
        start: Instant::now(),
        printed: 0,
    };
    let result = cluster.install(layouts).and_then(|()| test(&mut cluster));
    if let Err(error) = &result {
        eprintln!("{error:#}");
        for vm in &mut cluster.hosts {
            let report = vm.run(&format!("uname -n; {DIAGNOSIS}"));
            eprintln!(
                "===== {}\n{}",
                report.map_or_else(|error| error.to_string(), |it| it.stdout),
                vm.logs()
            );
        }
    }
    result
}
