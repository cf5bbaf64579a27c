//! Compares QEMU's NBD client with QEMU on top of a kernel device, inside an emulated guest.
//!
//! The guest runs a cluster of one node with its drive in memory, and this host's `qemu-img`. Emulation slows
//! everything down by a factor that is not uniform, so only large differences between the paths mean anything.

use super::{JOBS, KERNEL_NBD, QEMU_NBD, QemuBench, UBLK, title};
use crate::bench::compare::{Contender, Options, Sample, Series, interleave};
use anyhow::{Context, Result};
use e2e::{Json, Run, binaries, eventually};
use guests::{Init, Machine, Vm};
use std::cell::RefCell;
use std::path::Path;
use std::process::Command;

const BLOCKCTL: &str = "/root/blockctl --dir /dev/shm/cluster";
/// The guest's own libraries may be too old for this host's `qemu-img`.
const QEMU_IMG: &str = "/opt/ld-linux-x86-64.so.2 --library-path /opt /opt/qemu-img";
/// The unit of the times in `/proc/stat`.
const TICK_US: f64 = 10_000.0;

pub fn measure(options: &Options) -> Result<Vec<Series>> {
    let machine = Machine::new(Init::Shell)?.memory_mib(2048);
    let mut vm = machine.boot(&[])?;
    install(&mut vm, &binaries::dist()?)?;
    let targets = create_targets(&mut vm)?;
    let vm = RefCell::new(vm);
    let qemu_img = |target: &str, args: &str| vm.borrow_mut().sh(&format!("{QEMU_IMG} {args} '{target}'"));
    let busy_us = || -> Result<f64> {
        let script = "read -r _ user nice system _ _ irq softirq _ < /proc/stat; echo $((user + nice + system + irq + softirq))";
        Ok(vm.borrow_mut().sh(script)?.parse::<f64>()? * TICK_US)
    };

    let mut jobs = Vec::new();
    for (write, depth) in JOBS {
        eprintln!("Measuring {}", title((write, depth)));
        let job = QemuBench::calibrate(write, depth, options.secs(), |args| qemu_img(&targets[0].1, args))?;
        let contenders = targets.iter().map(|(name, target)| {
            Contender::new(name, || {
                let (before, stats) = (busy_us()?, job.run(|args| qemu_img(target, args))?);
                Ok(Sample {
                    iops: stats.iops,
                    cpu_us: (busy_us()? - before) / stats.ios as f64,
                    ..Sample::default()
                })
            })
        });
        jobs.push(interleave(options.rounds(3), contenders.collect())?);
    }
    vm.into_inner().quit()?;
    Ok(jobs)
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

/// Starts the cluster, and returns the name of each contender with the path or URI of its filled volume.
fn create_targets(vm: &mut Vm) -> Result<Vec<(&'static str, String)>> {
    vm.sh("ip link set lo up; mkdir -p /dev/shm; mount -t tmpfs shm /dev/shm; modprobe -a nbd ublk_drv")?;
    // Under emulation, the daemons can run out of time to start or to open a volume.
    eventually(300, || vm.sh(&format!("{BLOCKCTL} dev up --nodes 1 --drive-size 1GiB")))?;
    let mut targets = Vec::new();
    for (name, method) in [(QEMU_NBD, None), (KERNEL_NBD, Some("nbd")), (UBLK, Some("ublk"))] {
        let volume = method.unwrap_or("direct");
        let mut target = format!("nbd+unix:///{volume}?socket=/dev/shm/cluster/n1/nbd.sock");
        vm.sh(&format!("{BLOCKCTL} volume create {volume} --size 64MiB"))?;
        eventually(120, || {
            vm.sh(&format!("{QEMU_IMG} bench -f raw -w --pattern=90 -s 1M -d 4 -c 64 '{target}'"))
        })?;
        if let Some(method) = method {
            let map = format!("{BLOCKCTL} --format json volume map {volume} --method {method} --no-scan");
            let mapped: serde_json::Value = serde_json::from_str(&eventually(120, || vm.sh(&map))?)?;
            target = mapped.string("device").with_context(|| format!("cannot map {volume}"))?.into();
        }
        targets.push((name, target));
    }
    Ok(targets)
}
