//! The memory of backups and restores. `cargo xtask bench backups` measures their speed.

use super::*;
use e2e::Host;

const SIZE_MIB: usize = 1024;
/// The limit on each backup daemon's peak memory. It is well below the size of the volume.
const MEMORY_MAX: u64 = 300 * MIB;

fn peak_memory(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}

#[test]
#[ignore = "moves 3 GiB"]
fn a_large_volume_is_backed_up_and_restored_in_bounded_memory() -> Result<()> {
    let cluster = Host::optimized()?.cluster(3).drive_size("3GiB").start()?;
    cluster.ctl("dev up --backup")?;
    add_repository(&cluster, &cluster.path("repo").display().to_string())?;
    let guest = Guest::start(&cluster, "n1", "v", SIZE_MIB, "")?;
    guest.client.disconnect();
    let id = back_up(&cluster, "backup create v")?;
    cluster.wait("v", "detached")?;
    cluster.ctl("volume delete v --now --with-snapshots --yes")?;
    check_restore(&cluster, &id, &guest.image)?;
    for pid in cluster.pids(Some("blockd-backup"))? {
        let memory = peak_memory(pid)?;
        ensure!(memory < MEMORY_MAX, "a backup daemon has used {} MiB", memory / MIB);
    }
    cluster.destroy()
}
