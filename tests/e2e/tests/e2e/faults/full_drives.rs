//! The drives are filled until writes fail with ENOSPC. Existing data stays correct and can be overwritten,
//! and the cluster recovers by itself once space is freed.
//!
//! See `docs/internals/consistency.md#full-drives`.

use crate::MIB;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, eventually, prerequisites, qemu, wait_until};

const ENOSPC: u64 = 28;

/// Starts a cluster with a volume `large` that does not fit on the drives, and a volume `allocated` whose
/// first 4 MiB are written.
fn start_cluster(host: &Host) -> Result<Cluster> {
    let cluster = host.cluster(3).drive_size("256MiB").start()?;
    cluster.create_volume("allocated", "16MiB")?;
    cluster.create_volume("large", "1GiB")?;
    // Random writes would miss some blocks, and a first write to a block needs space.
    qemu::io(&cluster.uri("n2", "allocated"), &["write -P 0 0 4M"])?;
    Ok(cluster)
}

/// Writes at random to those 4 MiB, and checks the result.
fn overwrite_allocated(cluster: &Cluster) -> Result<()> {
    let mut guest = cluster.start_load("n2", "allocated", "allocated.log", "--span 4MiB")?;
    guest.wait_for_writes(2000)?;
    guest.stop()?;
    cluster.check("n2", "allocated", "allocated.log")
}

fn wait_for_drive_full(cluster: &Cluster, expected: bool) -> Result<()> {
    eventually(60, || {
        let status = cluster.json("status")?;
        let full = status.list("checks")?.iter().any(|check| check["code"] == "DRIVE_FULL");
        ensure!(full == expected, "expected DRIVE_FULL to be {expected}: {status}");
        Ok(())
    })
}

#[test]
#[ignore = "takes about a minute"]
fn full_cluster_recovers_when_a_volume_is_deleted() -> Result<()> {
    let cluster = start_cluster(&Host::shared()?)?;
    for log in ["round1.log", "round2.log"] {
        wait_until("a write to fail", 120, || Ok(cluster.try_write("n1", "large", log, 3)?.errors > 0))?;
        wait_for_drive_full(&cluster, true)?;
        cluster.check("n1", "large", log)?;
        overwrite_allocated(&cluster)?;
        cluster.verify("large")?;

        cluster.wait("large", "detached")?;
        cluster.ctl("volume delete large --now --yes")?;
        wait_for_drive_full(&cluster, false)?;
        cluster.create_volume("large", "1GiB")?;
    }
    cluster.write("n1", "large", "after.log", 1, "--span 64MiB")?;
    cluster.check("n1", "large", "after.log")?;
    cluster.destroy()
}

#[test]
#[ignore = "takes several minutes"]
fn full_cluster_recovers_ten_times_when_space_is_discarded() -> Result<()> {
    let host = Host::optimized()?;
    prerequisites::require(&["fio"])?;
    let cluster = start_cluster(&host)?;
    let pids = cluster.pids(None)?;
    let fio = |options: &str| cluster.fio("n1", "large", &format!("--bs=64k --iodepth=16 {options}"));
    // Each pass writes its number and the offset. With checksums alone, data of an earlier pass would verify.
    let pattern = |pass: u32| format!("--verify=pattern --verify_pattern=0xb10c{pass:04x}%o");

    for round in 1..=10 {
        println!("round {round}");
        let fill = pattern(2 * round);
        let overwrite = pattern(2 * round + 1);
        let filled = fio(&format!("--rw=write --size=1g {fill} --do_verify=0"))?.wait()?;
        assert!(filled.errno == ENOSPC && filled.bytes > 0, "expected ENOSPC: {filled:?}");
        wait_for_drive_full(&cluster, true)?;

        // The last writes were in flight together, so any of them may have failed.
        let contiguous = filled.bytes / MIB * MIB - 2 * MIB;
        let read = fio(&format!("--rw=read --size={contiguous} {fill} --verify_fatal=1"))?.finish()?;
        assert!(read.bytes > 0);
        fio(&format!("--rw=randwrite --size=64m {overwrite}"))?.finish()?;
        overwrite_allocated(&cluster)?;
        cluster.verify("large")?;

        fio("--rw=trim --size=1g")?.finish()?;
        wait_for_drive_full(&cluster, false)?;
    }
    assert_eq!(cluster.pids(None)?, pids, "a daemon has exited or restarted");
    cluster.destroy()
}

#[test]
fn a_write_that_does_not_fit_changes_nothing_and_leaves_the_space_to_others() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    cluster.create_volume("filler", "256MiB")?;
    cluster.create_volume("refused", "32MiB")?;
    let capacity = cluster.json("drive list")?["drives"][0]["capacity_bytes"].as_u64();
    let limit = capacity.context("a drive has a capacity")? / 100 * 95 / MIB;
    let filler = cluster.uri("n1", "filler");
    qemu::io(&filler, &[&format!("write -P 1 0 {}M", limit - 12)])?;

    let refused = cluster.uri("n2", "refused");
    let error = qemu::io(&refused, &["write -P 2 0 32M"]).err().context("the write has fitted")?;
    ensure!(format!("{error:#}").contains("No space left"), "{error:#}");
    qemu::io(&refused, &["read -P 0 0 32M"])?;
    qemu::io(&filler, &[&format!("write -P 3 {}M 4M", limit - 12)])?;
    cluster.destroy()
}
