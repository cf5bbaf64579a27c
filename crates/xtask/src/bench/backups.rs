//! `cargo xtask bench backups`: the speed of a backup and a restore, compared with `nbdcopy` in the same run.

use super::lab::FILL;
use super::latency::{Limits, timed};
use anyhow::Result;
use e2e::{Host, Run, prerequisites, qemu};
use std::time::Duration;

const SIZE_MIB: u64 = 1024;

pub fn run() -> Result<()> {
    prerequisites::require(&["fio", "nbdcopy", "qemu-io"])?;
    let cluster = Host::optimized()?.cluster(3).drive_size("3GiB").start()?;
    cluster.ctl("dev up --backup")?;
    cluster.command("repository add r").arg(cluster.path("repo")).run()?;
    cluster.create_volume("v", &format!("{SIZE_MIB}MiB"))?;
    // Without this option, fio repeats its buffers and the repository stores each of them once.
    cluster.fio("n1", "v", &format!("{FILL} --refill_buffers"))?.finish()?;
    cluster.ctl("snapshot create v@s")?;
    let nbdcopy = |from: &str, to: &str| cluster.program("nbdcopy").args(["--flush", from, to]).run();
    let erase = |volume: &str| {
        cluster.wait(volume, "detached")?;
        cluster.ctl(&format!("volume delete {volume} --now --with-snapshots --yes"))
    };

    let copy_out = timed(|| nbdcopy(&cluster.uri("n1", "v@s"), "v.raw"))?;
    let backup = timed(|| cluster.ctl("backup create v@s"))?;
    erase("v")?;
    let copy_in = timed(|| {
        cluster.ctl(&format!("volume create copy --size {SIZE_MIB}MiB"))?;
        nbdcopy("v.raw", &cluster.uri("n1", "copy"))
    })?;
    std::fs::remove_file(cluster.path("v.raw"))?;
    erase("copy")?;
    let restore = timed(|| cluster.ctl("backup restore v --as restored"))?;
    let first_read =
        timed(|| qemu::io_read_only(cluster.ctl("backup show --uri v")?.trim(), &["read 500M 4k"]))?;
    cluster.destroy()?;

    let mut limits = Limits::default();
    limits.check("backup of 1 GiB; the target is twice nbdcopy's time", backup, 2 * copy_out);
    limits.check("restore of 1 GiB; the target is twice nbdcopy's time", restore, 2 * copy_in);
    limits.check("first read of an instant restore", first_read, Duration::from_secs(5));
    limits.finish()
}
