//! A volume as the disk of a guest, over NBD and over vhost-user-blk.

use crate::workload;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, eventually, prerequisites, qemu, settled, wait_until};
use guests::{Init, Machine, Vm};
use serde_json::json;
use std::time::Instant;

const MIB: u64 = 1 << 20;
const SERIAL: &str = "data-0123456789";
const GROWN_BYTES: u64 = 192 * MIB;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Nbd,
    VhostUser,
}

/// A cluster with the volume `v`, and the guest that uses it.
struct Scenario<'a> {
    transport: Transport,
    cluster: &'a Cluster,
    machine: &'a Machine,
    vm: Vm<'a>,
    /// The volume's device in the guest.
    disk: String,
}

impl Transport {
    /// Returns the arguments that give a QEMU on `node` the volume.
    fn qemu_arguments(self, cluster: &Cluster, node: &str) -> Result<Vec<String>> {
        let line = match self {
            Transport::Nbd => format!(
                "-blockdev driver=nbd,node-name=v,server.type=unix,server.path={},export=v,reconnect-delay=120,\
                 discard=unmap -device virtio-blk-pci,drive=v,serial={SERIAL}",
                cluster.nbd_socket(node).display()
            ),
            Transport::VhostUser => {
                let attach = format!("volume attach v --vhost-user --serial {SERIAL} --host {node}");
                cluster.json(&attach)?.string("qemu")?.to_owned()
            }
        };
        Ok(line.split_whitespace().map(String::from).collect())
    }
}

impl Scenario<'_> {
    fn session_node(&self) -> Result<String> {
        Ok(self.cluster.show("v")?.string("session/node")?.to_owned())
    }

    fn progress(&mut self) -> Result<()> {
        workload::wait_for_progress(&mut self.vm, &self.disk)
    }

    fn create_file_system(&mut self) -> Result<()> {
        let disk = &self.disk;
        let queues = self.disk.replace("/dev/", "/sys/block/") + "/mq";
        assert_eq!(self.vm.sh(&format!("ls {queues}"))?, "0\n1", "expected one queue per CPU");
        let options = "-q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0";
        self.vm.sh(&format!("dmesg --clear; mkfs.ext4 {options} {disk}; mount {disk} /mnt")).map(drop)
    }

    fn trim(&mut self) -> Result<()> {
        let used = || self.cluster.used_bytes();
        // Three replicas of 16 MiB, less an allowance for the file system's own changes.
        let difference = 3 * 14 * MIB;
        let empty = settled(used)?;
        self.vm.sh("head -c 16M /dev/urandom > /mnt/large; sync")?;
        wait_until("the file to take space", 60, || Ok(used()? > empty + difference))?;
        self.vm.sh("rm /mnt/large; sync")?;
        let full = settled(used)?;
        self.vm.sh("fstrim /mnt")?;
        wait_until("fstrim to free space", 60, || Ok(used()? + difference < full))
    }

    fn start_workload(&mut self) -> Result<()> {
        workload::start(&mut self.vm)?;
        self.progress()
    }

    fn grow(&mut self) -> Result<()> {
        if self.transport == Transport::Nbd {
            self.cluster.ctl(&format!("volume resize v --size {GROWN_BYTES} --reconnect"))?;
            // QEMU refuses until it has reconnected.
            let size = json!({"node-name": "v", "size": GROWN_BYTES});
            eventually(60, || self.vm.monitor.execute("block_resize", &size))?;
        } else {
            self.cluster.ctl(&format!("volume resize v --size {GROWN_BYTES}"))?;
        }
        wait_until("the guest to see the new size", 60, || {
            Ok(self.vm.sh(&format!("blockdev --getsize64 {}", self.disk))? == GROWN_BYTES.to_string())
        })?;
        let bytes = self.vm.sh(&format!("resize2fs {} >&2; findmnt -bno SIZE /mnt", self.disk))?;
        assert!(bytes.trim().parse::<u64>()? > 128 * MIB, "the file system has only {bytes} bytes");
        self.progress()
    }

    fn kill_blockd(&mut self) -> Result<()> {
        for _ in 0..5 {
            self.cluster.kill("n1")?;
            self.cluster.start("n1")?;
            self.progress()?;
        }
        Ok(())
    }

    fn migrate(&mut self) -> Result<()> {
        // The order is that of Proxmox: the target opens the disk, then the memory is transferred.
        let cluster = self.cluster;
        let machine = self.machine;
        let transport = self.transport;
        let prepare_target = |node: &str| {
            cluster.ctl(&format!("volume migrate v --to {node}"))?;
            machine.await_migration(&transport.qemu_arguments(cluster, node)?)
        };
        let abandoned = prepare_target("n3")?;
        self.vm.migrate_and_cancel(&abandoned)?;
        abandoned.quit()?;
        self.progress()?;
        assert_eq!(self.session_node()?, "n1");

        for node in ["n2", "n1"] {
            let mut target = prepare_target(node)?;
            println!("migrated to {node} with a downtime of {} ms", self.vm.migrate(&mut target)?);
            let source = std::mem::replace(&mut self.vm, target);
            self.progress()?;
            assert_eq!(self.session_node()?, node);
            source.quit()?;
            self.progress()?;
        }
        Ok(())
    }

    fn check_file_system(&mut self) -> Result<()> {
        workload::stop(&mut self.vm)?;
        self.vm.sh(&format!("umount /mnt; e2fsck -fn {}", self.disk))?;
        workload::check_kernel_log(&mut self.vm)?;
        self.cluster.wait("v", "healthy")?;
        self.cluster.verify("v")
    }

    /// Resets the virtio device, as a reboot of the guest does.
    fn reset_device(&mut self) -> Result<()> {
        let device = self.disk.replace("/dev/", "/sys/block/") + "/device";
        let rebind = "cd /sys/bus/virtio/drivers/virtio_blk; echo $name > unbind; echo $name > bind";
        self.vm.sh(&format!("name=$(basename $(readlink -f {device})); {rebind}"))?;
        self.disk = self.vm.disk(SERIAL)?;
        Ok(())
    }

    /// Returns commands that write and read the first block.
    fn accesses(&self) -> [String; 2] {
        [format!("if=/dev/urandom of={} oflag", self.disk), format!("if={} of=/dev/null iflag", self.disk)]
            .map(|operands| format!("dd bs=4k count=1 {operands}=direct"))
    }

    fn expect_io_errors(&mut self, when: &str) -> Result<()> {
        for access in self.accesses() {
            let reply = self.vm.run(&access)?;
            ensure!(reply.stderr.contains("Input/output error"), "{when}, `{access}` ended with {reply}");
        }
        Ok(())
    }

    /// An HA manager restarts the guest on another node while the old QEMU is only paused.
    fn take_over(&mut self) -> Result<()> {
        self.reset_device()?;
        self.vm.sh(&self.accesses().join("; "))?;
        self.vm.monitor.execute("stop", &json!({}))?;
        self.cluster.ctl("volume migrate v --to n2 --force restart")?;
        let successor = self.cluster.uri("n2", "v");
        qemu::io(&successor, &["write -P 7 0 4k", "flush"])?;
        self.vm.monitor.execute("cont", &json!({}))?;
        self.expect_io_errors("after the takeover")?;

        // The successor has exited, but nothing gives the volume back to this QEMU.
        self.reset_device()?;
        self.expect_io_errors("after a reset")?;
        for signal in ["TERM", "KILL"] {
            self.vm.monitor.execute("stop", &json!({}))?;
            let before = self.cluster.pids(None)?.len();
            self.cluster.signal("n1", signal)?;
            wait_until("blockd to exit", 60, || Ok(self.cluster.pids(None)?.len() < before))?;
            self.cluster.start("n1")?;
            self.vm.monitor.execute("cont", &json!({}))?;
            self.expect_io_errors(&format!("after SIG{signal} to blockd"))?;
        }
        qemu::io(&successor, &["read -P 7 0 4k"])
    }
}

fn run(transport: Transport) -> Result<()> {
    let machine = Machine::new(Init::Shell)?;
    prerequisites::require(&["qemu-io"])?;
    let cluster = Host::optimized()?.cluster(3).start()?;
    cluster.create_volume("v", "128MiB")?;
    let mut vm = machine.boot(&transport.qemu_arguments(&cluster, "n1")?)?;
    let disk = vm.disk(SERIAL)?;
    let mut scenario = Scenario { transport, cluster: &cluster, machine: &machine, vm, disk };
    let mut step = |name: &str, action: fn(&mut Scenario) -> Result<()>| {
        let start = Instant::now();
        action(&mut scenario).with_context(|| format!("in the step \"{name}\""))?;
        println!("{name}: {:.1?}", start.elapsed());
        anyhow::Ok(())
    };
    step("create a file system", |scenario| scenario.create_file_system())?;
    step("trim", |scenario| scenario.trim())?;
    step("start the workload", |scenario| scenario.start_workload())?;
    step("grow", |scenario| scenario.grow())?;
    step("kill blockd", |scenario| scenario.kill_blockd())?;
    step("migrate", |scenario| scenario.migrate())?;
    step("check the file system", |scenario| scenario.check_file_system())?;
    step("take over", |scenario| scenario.take_over())?;
    drop(scenario);
    cluster.destroy()
}

#[test]
#[ignore = "boots a guest"]
fn nbd_disk_survives_growth_crashes_and_migrations_until_it_is_taken_over() -> Result<()> {
    run(Transport::Nbd)
}

#[test]
#[ignore = "boots a guest"]
fn vhost_user_disk_survives_growth_crashes_and_migrations_until_it_is_taken_over() -> Result<()> {
    run(Transport::VhostUser)
}
