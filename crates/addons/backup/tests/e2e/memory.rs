//! The memory of backups and restores. `cargo xtask bench backups` measures their speed.

use super::*;
use e2e::{Host, process_memory};

const SIZE_MIB: usize = 1024;
/// The limit on each backup daemon's peak memory. It is well below the size of the volume.
const MEMORY_MAX: u64 = 300 * MIB;
/// The limit on each backup daemon's private memory after its jobs have ended.
const IDLE_MEMORY_MAX: u64 = 32 * MIB;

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
        let peak = process_memory(pid, "VmHWM")?;
        ensure!(peak < MEMORY_MAX, "a backup daemon has used {} MiB", peak / MIB);
        e2e::wait_until("a backup daemon to release its memory", 120, || {
            Ok(process_memory(pid, "RssAnon")? < IDLE_MEMORY_MAX)
        })?;
    }
    cluster.destroy()
}
