//! Volumes that are in use, or have just entered service, survive commands and rules.

use anyhow::Result;
use e2e::qemu::{self, StorageDaemon};
use e2e::{Cluster, Host, Json, prerequisites, wait_until};

/// Starts a cluster with the repository `r` as its cold tier, and writes the repository's key to the file `key`.
fn start(nodes: u32) -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(nodes).set("trash=1h").start()?;
    cluster.ctl("dev up --backup")?;
    let added = cluster.json(&format!("repository add r {}", cluster.path("repo").display()))?;
    std::fs::write(cluster.path("key"), added.string("key")?)?;
    cluster.ctl("tier set cold --repository r")?;
    Ok(cluster)
}

#[test]
#[ignore = "restarts a host twice"]
fn an_idle_guest_keeps_its_volume_across_restarts_of_blockd() -> Result<()> {
    if !prerequisites::available(&["qemu-storage-daemon", "qemu-io"])? {
        return Ok(());
    }
    let cluster = start(3)?;
    cluster.create_volume("v", "4MiB")?;
    cluster.ctl("snapshot create v@s")?;
    let mut guest = StorageDaemon::start(&cluster, "n1", "v")?;
    guest.io(&["write -P 7 0 64k"])?;
    for signal in ["TERM", "KILL"] {
        cluster.signal("n1", signal)?;
        cluster.start("n1")?;
        wait_until("the session to end", 60, || {
            Ok(cluster.json("volume list")?["volumes"][0]["attached"].is_null())
        })?;
        cluster.wait("v", "healthy")?;
        cluster.refused("volume delete v --with-snapshots --yes", "E1203")?;
        cluster.refused("volume rollback v@s --yes", "E1203")?;
        cluster.refused("volume move v --tier cold", "E2855")?;
        assert!(qemu::io(&cluster.uri("n2", "v"), &["write -P 8 0 64k"]).is_err());
        guest.io(&["read -P 7 0 64k"])?;
    }
    cluster.signal("n1", "TERM")?;
    cluster.start("n1")?;
    drop(guest);
    cluster.wait("v", "healthy")?;
    cluster.wait("v", "detached")?;
    cluster.ctl("volume delete v --with-snapshots --yes")?;
    cluster.destroy()
}

#[test]
#[ignore = "waits for a standby to age"]
fn the_age_of_a_standby_starts_at_its_promotion() -> Result<()> {
    let first = start(1)?;
    first.create_volume("db", "4MiB")?;
    first.ctl("backup create db")?;
    let second = first.host().cluster(1).set("trash=1h").start()?;
    second.ctl("dev up --backup")?;
    second.ctl(&format!(
        "repository add r {} --key-file {}",
        first.path("repo").display(),
        first.path("key").display()
    ))?;
    second.ctl("standby add db")?;
    second.create_volume("younger", "1MiB")?;
    second.ctl("lifecycle rule set unused --age 15s --delete --yes")?;
    wait_until("the rule to select a younger volume", 60, || {
        let objects = second.json("lifecycle run --dry-run")?.strings("steps", "object")?;
        Ok(objects.iter().any(|object| object == "younger"))
    })?;
    second.ctl("standby promote db --yes")?;
    second.ctl("lifecycle run --yes")?;
    assert_eq!(second.volumes()?, ["db"]);
    second.destroy()?;
    first.destroy()
}
