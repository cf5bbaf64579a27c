//! Jobs and the trash take neither space, quota nor speed from guests.

use crate::MIB;
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, qemu, wait_until};

/// Starts one node with a small drive, a trash and a repository.
fn start() -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(1).shards(1).drive_size("512MiB").set("trash=1d").start()?;
    cluster.ctl("dev up --backup")?;
    cluster.ctl(&format!("repository add r {}", cluster.path("repo").display()))?;
    Ok(cluster)
}

fn fill(cluster: &Cluster, volume: &str, mib: u64) -> Result<()> {
    cluster.create_volume(volume, &format!("{mib}MiB"))?;
    qemu::io(&cluster.uri("n1", volume), &[format!("write -P 1 0 {mib}M")])?;
    cluster.wait(volume, "detached")
}

fn trash(cluster: &Cluster) -> Result<Vec<String>> {
    cluster.json("volume list --trash")?.strings("volumes", "name")
}

#[test]
#[ignore = "starts a cluster of its own"]
fn without_space_a_drill_only_downloads_and_a_copy_is_refused_and_neither_leaves_anything() -> Result<()> {
    let cluster = start()?;
    fill(&cluster, "big", 270)?;
    cluster.ctl("backup create big")?;
    wait_until("the usage to be reported", 60, || Ok(cluster.used_bytes()? >= 270 * MIB))?;
    ensure!(cluster.ctl("backup test big")?.contains("only downloaded and checked"));
    cluster.refused("backup restore big --as back", "E2747")?;
    assert_eq!(cluster.volumes()?, ["big"]);
    ensure!(trash(&cluster)?.is_empty());
    fill(&cluster, "guest", 100)?;
    cluster.destroy()
}

#[test]
#[ignore = "starts a cluster of its own"]
fn a_thin_volume_is_restored_thin() -> Result<()> {
    let cluster = start()?;
    // The chunks of the backup add up to more than the drive holds.
    cluster.create_volume("v", "512MiB")?;
    let writes = Vec::from_iter((0..512).map(|mib| format!("write -P 5 {mib}M 64k")));
    qemu::io(&cluster.uri("n1", "v"), &writes)?;
    cluster.ctl("backup create v")?;
    cluster.ctl("backup restore v --as back")?;
    ensure!(qemu::images_equal(&cluster.uri("n1", "v"), &cluster.uri("n1", "back"))?);
    wait_until("twice the usage of the original", 60, || {
        Ok((64 * MIB..72 * MIB).contains(&cluster.used_bytes()?))
    })?;
    cluster.destroy()
}

#[test]
#[ignore = "starts a cluster of its own"]
fn backups_and_restores_ignore_the_limits_of_the_guest() -> Result<()> {
    let cluster = start()?;
    fill(&cluster, "slow", 24)?;
    cluster.ctl("volume set slow throughput=5MB/s")?;
    cluster.ctl("backup create slow")?;
    cluster.ctl("backup restore slow --as back")?;
    let throttled = || cluster.metric("blockd_volume_throttled_requests_total");
    assert_eq!(throttled()?, 0);
    qemu::io(&cluster.uri("n1", "back"), &["read -P 1 0 12M", "read -P 1 12M 4k"])?;
    wait_until("the guest to be throttled", 60, || Ok(throttled()? > 0))?;
    cluster.destroy()
}

#[test]
#[ignore = "starts a cluster of its own"]
fn backups_leave_the_snapshot_quota_to_the_user_and_restores_respect_quotas() -> Result<()> {
    let cluster = start()?;
    cluster.ctl("project create lab max_snapshots=2 quota=16MiB")?;
    cluster.create_volume("lab/v", "8MiB")?;
    cluster.create_volume("lab/w", "8MiB")?;
    for disk in ["lab/v", "lab/w"] {
        cluster.ctl(&format!("volume label {disk} guest=shop"))?;
    }
    cluster.ctl("plan set p --for project:lab --backups yearly --keep-backups last=5")?;
    for name in ["first", "second"] {
        cluster.ctl(&format!("snapshot create lab/v@{name}"))?;
        cluster.ctl("backup create --plan p")?;
    }
    cluster.refused("snapshot create lab/v@third", "E2707")?;
    cluster.refused("backup restore lab/v --as lab/back --dry-run", "E2705")?;
    cluster.destroy()
}

#[test]
#[ignore = "starts a cluster of its own"]
fn the_trash_gives_way_to_a_guest() -> Result<()> {
    let cluster = start()?;
    cluster.create_volume("empty", "8MiB")?;
    fill(&cluster, "old", 300)?;
    fill(&cluster, "recent", 8)?;
    for volume in ["empty", "old", "recent"] {
        cluster.ctl(&format!("volume delete {volume} --yes"))?;
    }
    fill(&cluster, "guest", 300)?;
    assert_eq!(trash(&cluster)?, ["recent", "empty"]);
    cluster.destroy()
}
