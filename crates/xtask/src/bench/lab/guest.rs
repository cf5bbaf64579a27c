//! Compares QEMU's NBD client with QEMU on top of a kernel device, inside an emulated guest.
//!
//! The guest runs a cluster of one node with its drive in memory, and this host's `qemu-img`. Emulation slows
//! everything down by a factor that is not uniform, so only large differences between the paths mean anything.

use super::qemu_bench;
use crate::bench::results::{Sample, sample};
use crate::bench::scenario::Job;
use anyhow::Result;
use e2e::{Json, Run, binaries, eventually, prerequisites};
use guests::{Init, Machine, Vm};
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// The node's files are all in memory, below this directory.
const ROOT: &str = "/dev/shm/node";
/// The guest has no systemd, which would take long to boot. This script starts the daemons for `cluster init`.
const SYSTEMCTL: &str = r#"#!/bin/sh
case $1 in start|restart) for unit; do case $unit in *.service)
    name=${unit%.service}
    pgrep -x $name > /dev/null || /root/$name --config /dev/shm/node/etc/blockd/$name.toml > /run/$name.log 2>&1 &
esac; done; esac"#;
/// The guest's own libraries may be too old for this host's `qemu-img`.
const QEMU_IMG: &str = "/opt/ld-linux-x86-64.so.2 --library-path /opt /opt/qemu-img";
const VOLUME_MIB: u64 = 8;
const RETRY_SECS: u64 = 300;

pub struct Guest<'a> {
    vm: Vm<'a>,
    targets: BTreeMap<&'static str, String>,
}

impl<'a> Guest<'a> {
    /// Boots the guest. `slot` receives its machine, which must outlive it.
    pub fn start(slot: &'a OnceCell<Machine>) -> Result<Guest<'a>> {
        prerequisites::require(&["qemu-img"])?;
        let machine = Machine::new(Init::Shell)?.memory_mib(2048);
        let mut vm = slot.get_or_init(|| machine).boot(&[])?;
        // With fixed addresses, the emulator translates the code of qemu-img only once.
        vm.sh("echo 0 > /proc/sys/kernel/randomize_va_space")?;
        install(&mut vm, &binaries::optimized()?)?;
        eprintln!("Starting a cluster in the guest");
        let targets = create_targets(&mut vm)?;
        Ok(Guest { vm, targets })
    }

    /// Runs a job on the volume `direct`, `nbd` or `ublk`.
    pub fn run(&mut self, volume: &str, job: &Job) -> Result<Sample> {
        let mut qemu_img = |args: &str| self.vm.sh(&format!("{QEMU_IMG} {args} '{}'", self.targets[volume]));
        let requests = qemu_bench::calibrate(job, &mut qemu_img)?;
        Ok(sample([("iops", qemu_bench::run(job, requests, qemu_img)?.iops)]))
    }

    pub fn quit(self) -> Result<()> {
        self.vm.quit()
    }
}

/// Copies blockd's programs to the guest, and `qemu-img` with its libraries.
fn install(vm: &mut Vm, bin_dir: &Path) -> Result<()> {
    for program in ["blockd", "metad", "blockctl", "blockd-map"] {
        vm.upload(&bin_dir.join(program))?;
    }
    let dir = tempfile::tempdir()?;
    let pack = r#"mkdir opt; p=$(command -v qemu-img); cp -L "$p" $(ldd "$p" | grep -o '/[^ ]*') opt; tar cf qemu.tar opt"#;
    Command::new("sh").current_dir(&dir).args(["-ec", pack]).run()?;
    let archive = vm.upload(&dir.path().join("qemu.tar"))?;
    vm.sh(&format!("tar xf {archive} -C /; sync")).map(drop)
}

/// Starts the cluster, and returns the path or URI of each filled volume.
fn create_targets(vm: &mut Vm) -> Result<BTreeMap<&'static str, String>> {
    vm.sh("ip link set lo up; mkdir -p /dev/shm; mount -t tmpfs shm /dev/shm; modprobe -a nbd ublk_drv")?;
    vm.sh(&format!("printf %s '{SYSTEMCTL}' > /usr/bin/systemctl; truncate -s 1G /dev/shm/drive"))?;
    // Under emulation, the daemons can run out of time to start or to open a volume.
    let mut retry = |script: String| eventually(RETRY_SECS, || vm.sh(&script));
    let blockctl = format!("/root/blockctl --format json --yes --endpoint {ROOT}/run/metad/admin.sock");
    let socket = format!("--socket {ROOT}/run/blockd/admin.sock");
    retry(format!("/root/blockctl cluster init --address 127.0.0.1 --host-name n1 --root {ROOT}"))?;
    retry(format!("{blockctl} drive add /dev/shm/drive {socket}"))?;
    let mut targets = BTreeMap::new();
    for method in [None, Some("nbd"), Some("ublk")] {
        let volume = method.unwrap_or("direct");
        let mut target = format!("nbd+unix:///{volume}?socket={ROOT}/run/blockd/nbd.sock");
        retry(format!("{blockctl} volume create {volume} --size {VOLUME_MIB}MiB"))?;
        retry(format!("{QEMU_IMG} bench -f raw -w --pattern=90 -s 1M -d 4 -c {VOLUME_MIB} '{target}'"))?;
        if let Some(method) = method {
            let mapped = retry(format!(
                "{blockctl} volume attach --device {volume} --method {method} --no-scan {socket}"
            ))?;
            target = serde_json::from_str::<serde_json::Value>(&mapped)?.string("device")?.into();
        }
        targets.insert(volume, target);
    }
    Ok(targets)
}
