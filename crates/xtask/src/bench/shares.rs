//! `cargo xtask bench shares`: the cost of files that Linux copies into a share.
//!
//! The packages run in a guest, as a cluster of one host that mounts its own share. The client is therefore that of Linux,
//! and the share's device is the kernel's NBD device. The counts hold on any machine. The rates are those of an emulated
//! CPU, and serve only to compare two versions.

use crate::package;
use anyhow::{Context, Result};
use e2e::{binaries, eventually};
use guests::{Init, Machine, Vm};
use std::path::PathBuf;
use std::time::Instant;

const ROUNDS: usize = 3;
/// The number of files of 4 KiB that each program copies.
const FILES: u32 = 100;
const TIMEOUT_SECS: u64 = 300;
/// The programs, and their commands in an empty directory of the share.
const PROGRAMS: [(&str, &str); 3] =
    [("cp", "cp /root/tree/* ."), ("tar", "tar xf /root/tree.tar"), ("rsync", "rsync -a /root/tree/ .")];

/// The fields of a device's `stat` that count its writes, their sectors and its flushes, from Linux's `block/stat.rst`.
const COUNTERS: [usize; 3] = [4, 6, 15];

pub fn run() -> Result<()> {
    let options = package::Options { bin_dir: Some(binaries::optimized()?), ..Default::default() };
    let packages = [package::build(&options)?, package::build_share(&options)?];
    let machine = Machine::new(Init::Systemd)?.scratch_disk("drive", 4 << 30)?;
    let mut vm = machine.boot(&[])?;
    mount_share(&mut vm, &packages)?;
    vm.sh(&format!(
        "mkdir /root/tree; cd /root/tree; head -c {}K /dev/urandom | split -b 4K; tar cf ../tree.tar *",
        4 * FILES
    ))?;

    println!("| Program | Files per second | Writes per file | KiB per file | Flushes per file |");
    println!("| --- | ---: | ---: | ---: | ---: |");
    for (name, command) in PROGRAMS {
        let mut samples = (0..ROUNDS).map(|_| measure(&mut vm, command)).collect::<Result<Vec<_>>>()?;
        samples.sort_by(|a, b| a[0].total_cmp(&b[0]));
        let [rate, writes, kib, flushes] = samples[ROUNDS / 2];
        println!("| `{name}` | {rate:.1} | {writes:.1} | {kib:.0} | {flushes:.1} |");
    }
    Ok(())
}

/// Installs the packages, and mounts a new share at `/mnt`.
fn mount_share(vm: &mut Vm, packages: &[PathBuf]) -> Result<()> {
    let uploaded = packages.iter().map(|package| vm.upload(package)).collect::<Result<Vec<_>>>()?;
    vm.sh(&format!("dpkg -i {}", uploaded.join(" ")))?;
    let drive = vm.disk("drive")?;

    // Under emulation, a daemon can take longer to start than a command waits.
    for step in [
        "blockctl cluster init --address 127.0.0.1",
        &format!("blockctl drive add {drive} --yes"),
        "blockctl volume show s || blockctl volume create s --size 1GiB",
        "blockctl share show s || blockctl share create s --hosts all --no-wait",
        "mount -t blockd s /mnt",
    ] {
        eventually(TIMEOUT_SECS, || vm.sh(step))?;
    }
    Ok(())
}

/// Returns the files per second, and the device's writes, KiB and flushes per file.
fn measure(vm: &mut Vm, command: &str) -> Result<[f64; 4]> {
    let directory = vm.sh("mktemp -d -p /mnt")?;
    let before = counters(vm)?;
    let start = Instant::now();
    vm.sh(&format!("cd {directory}; {command}"))?;
    let rate = f64::from(FILES) / start.elapsed().as_secs_f64();

    let after = counters(vm)?;
    let [writes, sectors, flushes] = [0, 1, 2].map(|at| (after[at] - before[at]) / f64::from(FILES));
    Ok([rate, writes, sectors / 2.0, flushes])
}

fn counters(vm: &mut Vm) -> Result<Vec<f64>> {
    let stat = vm.sh("cat /sys/block/$(basename /sys/fs/ext4/nbd*)/stat")?;
    let fields = Vec::from_iter(stat.split_whitespace());
    COUNTERS.iter().map(|at| Ok(fields.get(*at).context("a counter is missing")?.parse()?)).collect()
}
