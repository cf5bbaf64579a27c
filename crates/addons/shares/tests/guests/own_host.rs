//! A host mounts a share that it serves itself. The packages run inside the guest, as a cluster of one node.

use anyhow::{Context, Result, ensure};
use e2e::{eventually, wait_until};
use guests::{Init, Machine, Vm};

const MEMORY_MIB: u32 = 512;
/// The limit for the whole write under emulation, in seconds.
const WRITE_TIMEOUT_SECS: u64 = 3600;

fn wait_for(vm: &mut Vm, script: &str) -> Result<String> {
    eventually(super::TIMEOUT_SECS, || vm.sh(script)).with_context(|| {
        let logs = "blockctl share show s; journalctl -n 40 -u blockd-share -u 'blockd-map*'; dmesg | tail";
        vm.run(logs).map_or_else(|error| format!("{error:#}"), |reply| reply.to_string())
    })
}

/// Runs the commands of the guide's section "Get a deleted file back".
fn get_a_deleted_file_back(vm: &mut Vm) -> Result<()> {
    vm.sh("blockctl plan set default --for cluster; cp /usr/bin/blockd-map /srv/s/debian.iso")?;
    // The copy is complete before this time. A busy host can be late with a minute, or miss it.
    let earliest = vm.sh("date -d '+70 seconds' +%s")?;
    wait_for(vm, &format!("[ $(date +%s) -ge {earliest} ]"))?;
    wait_for(vm, "blockctl share show old || blockctl share create old --from s@$(date +%H:%M) --hosts all")?;
    vm.sh("rm /srv/s/debian.iso; mkdir /mnt/old")?;
    vm.sh("mount -t blockd old /mnt/old; cp -a /mnt/old/debian.iso /srv/s/; umount /mnt/old")?;
    vm.sh("blockctl share delete old --yes; cmp /usr/bin/blockd-map /srv/s/debian.iso").map(drop)
}

#[test]
#[ignore = "boots a Linux guest"]
fn a_host_writes_four_times_its_memory_to_its_own_share_and_shuts_down() -> Result<()> {
    let machine = Machine::new(Init::Systemd)?.memory_mib(MEMORY_MIB).scratch_disk("drive", 4 << 30)?;
    let mut vm = machine.boot(&[])?;
    let main = vm.upload(&hosts::package()?)?;
    let share = vm.upload(&hosts::share_package()?)?;
    let drive = vm.disk("drive")?;
    vm.sh(&format!("dpkg -i {main} {share}"))?;
    // Under emulation, a daemon can take longer to start than a command waits.
    wait_for(&mut vm, "blockctl cluster init --address 127.0.0.1")?;
    wait_for(&mut vm, &format!("blockctl drive add {drive} --yes"))?;
    wait_for(&mut vm, "blockctl volume show s || blockctl volume create s --size 1GiB")?;
    wait_for(&mut vm, "blockctl share show s || blockctl share create s --hosts all --no-wait")?;
    vm.sh("mkdir /srv/s; echo 's /srv/s blockd _netdev 0 0' >> /etc/fstab; systemctl daemon-reload")?;
    wait_for(&mut vm, "mount /srv/s")?;
    println!("the share is mounted");

    get_a_deleted_file_back(&mut vm)?;
    println!("a deleted file is back");

    // An emulated host on a busy machine can miss its heartbeats, and then counts as down.
    wait_for(&mut vm, "blockctl volume resize s --size 3GiB")?;
    wait_for(&mut vm, "[ $(df --output=size -BM /srv/s | tr -dc 0-9) -gt 2800 ]")?;
    println!("its file system has grown");

    let size = 4 * MEMORY_MIB;
    vm.sh(&format!(
        "head -c 1M /dev/urandom > piece
         (for _ in $(seq {size}); do cat piece; done > /srv/s/large && touch written; touch ended) &> errors &"
    ))?;
    let mut snapshots = 0;
    wait_until("the write to end", WRITE_TIMEOUT_SECS, || {
        snapshots += 1;
        vm.sh(&format!("blockctl snapshot create s@{snapshots}; sleep 20"))?;
        Ok(vm.run("[ -e ended ]")?.status == 0)
    })?;
    vm.sh("cat errors >&2; [ -e written ]")?;
    println!("wrote {size} MiB during {snapshots} snapshots");

    // The shutdown has to write this file back, through a server that must still run.
    vm.sh("systemd-run sh -c 'exec > /srv/s/open; cat /root/piece; touch /root/cached; sleep 1d'")?;
    wait_for(&mut vm, "[ -e /root/cached ]")?;
    vm.reboot()?;
    wait_for(&mut vm, "mountpoint -q /srv/s || mount /srv/s")?;
    vm.sh("cmp /root/piece /srv/s/open; tail -c 1M /srv/s/large | cmp /root/piece")?;
    ensure!(vm.sh("stat -c %s /srv/s/large")? == (u64::from(size) << 20).to_string());
    Ok(())
}
