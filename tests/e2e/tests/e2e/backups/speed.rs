//! The speed and the memory of backups and restores, compared with `nbdcopy` in the same run.

use super::*;
use e2e::{Host, prerequisites};
use std::time::Instant;

const SIZE_MIB: u64 = 1024;
/// The limit on each backup daemon's peak memory. It is well below the size of the volume.
const MEMORY_MAX: u64 = 300 * MIB;

fn seconds<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let start = Instant::now();
    work().map(|_| start.elapsed().as_secs_f64())
}

fn peak_memory(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}

#[test]
#[ignore = "needs optimized binaries; run `cargo xtask backups`"]
fn backup_and_restore_reach_half_the_speed_of_nbdcopy() -> Result<()> {
    prerequisites::require(&["nbdcopy"])?;
    let cluster = Host::release()?.cluster(3).drive_size("3GiB").start()?;
    cluster.ctl("dev up --backup")?;
    add_repository(&cluster, &cluster.path("repo").display().to_string())?;
    let guest = Guest::start(&cluster, "n1", "v", SIZE_MIB.try_into()?, "")?;
    guest.client.disconnect();
    cluster.ctl("snapshot create v@s")?;
    let nbdcopy = |from: &str, to: &str| cluster.program("nbdcopy").args(["--flush", from, to]).run();

    let copy_out = seconds(|| nbdcopy(&cluster.uri("n1", "v@s"), "v.raw"))?;
    let backup = seconds(|| cluster.ctl("backup create v@s"))?;
    cluster.wait("v", "detached")?;
    cluster.ctl("volume delete v --now --with-snapshots --yes")?;
    let create = format!("volume create copy --size {SIZE_MIB}MiB");
    let copy_in =
        seconds(|| cluster.ctl(&create).and_then(|_| nbdcopy("v.raw", &cluster.uri("n1", "copy"))))?;
    std::fs::remove_file(cluster.path("v.raw"))?;
    cluster.wait("copy", "detached")?;
    cluster.ctl("volume delete copy --now --yes")?;
    let restore = seconds(|| cluster.ctl("backup restore v --as restored"))?;
    let memory =
        cluster.pids(Some("blockd-backup"))?.into_iter().map(peak_memory).collect::<Result<Vec<_>>>()?;
    let memory = memory.into_iter().max().context("no backup daemon")?;
    let first_read = seconds(|| {
        let mut client = Client::connect(&cluster.ctl("backup uri v")?.trim().parse()?, Settings::default())?;
        ensure!(client.read(500 * MIB, 4096)? == guest.image[500 * CHUNK..][..4096]);
        Ok(())
    })?;

    let rate = |seconds: f64| format!("{:.0} MiB/s", SIZE_MIB as f64 / seconds);
    eprintln!("Backup: {}, nbdcopy to a file: {}", rate(backup), rate(copy_out));
    eprintln!("Restore: {}, nbdcopy from a file: {}", rate(restore), rate(copy_in));
    eprintln!("First read of an instant restore: {first_read:.2} s. Peak memory: {} MiB", memory / MIB);
    ensure!(read_uri(&cluster.uri("n1", "restored"))? == guest.image, "the restored volume has other data");
    ensure!(backup <= 2.0 * copy_out && restore <= 2.0 * copy_in, "too slow");
    ensure!(first_read < 5.0 && memory < MEMORY_MAX);
    cluster.destroy()
}
