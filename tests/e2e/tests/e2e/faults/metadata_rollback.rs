//! The databases of all metads are rolled back, but the drives are not.
//!
//! See `docs/internals/consistency.md#metadata-rollback`.

use super::metadata_loss::replace_all_metads;
use crate::write_and_detach;
use anyhow::Result;
use e2e::{Cluster, Host, Run, eventually};

const METADS: &str = "m1 m2 m3";

/// Kills the metads, copies a file in each state directory, and starts them. Overwriting a database keeps its creation
/// time, as the rollback of a file system does.
fn copy_and_restart(cluster: &Cluster, from: &str, to: &str) -> Result<()> {
    cluster.kill(METADS)?;
    for metad in METADS.split(' ') {
        let state = cluster.dir().join(metad).join("state");
        std::fs::copy(state.join(from), state.join(to))?;
    }
    cluster.start(METADS)
}

/// Waits for the refusal, and follows its advice.
fn expect_refusal_and_recover(cluster: &Cluster, daemons: &str, evidence: &str) -> Result<()> {
    eventually(30, || cluster.refused("status", "E1917")?.mentions(&[evidence, "--allow-stale"]).map(drop))?;
    cluster.refused("volume delete old --yes", "E1917")?;
    cluster.ctl("cluster backup outdated.backup --allow-stale")?;
    replace_all_metads(cluster, daemons, "recovery restore-metadata outdated.backup")?;
    cluster.start("all")?;
    cluster.wait("old", "healthy")
}

#[test]
fn rolled_back_host_keeps_newer_volumes_and_snapshots() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.ctl("volume create old --size 16MiB")?;
    copy_and_restart(&cluster, "metad.redb", "saved")?;
    write_and_detach(&cluster, "n1", "old", "old.log")?;
    cluster.ctl("snapshot create old@s")?;
    cluster.ctl("volume create new --size 16MiB")?;
    write_and_detach(&cluster, "n1", "new", "new.log")?;

    cluster.kill("n1")?;
    copy_and_restart(&cluster, "saved", "metad.redb")?;
    // This command fails if the refusal comes before it has seen the node as up.
    cluster.command("dev start n1").outcome()?;
    expect_refusal_and_recover(&cluster, "all", "an attachment of volume old")?;

    // The orphan and the numbers from before the restore must not count as evidence at the next start.
    cluster.kill("all")?;
    cluster.start("all")?;
    cluster.check("n1", "old", "old.log")?;
    cluster.check("n1", "old@found-b1-g1", "old.log")?;
    cluster.ctl("recovery adopt b2")?;
    cluster.wait("new", "healthy")?;
    cluster.check("n1", "new", "new.log")?;
    cluster.destroy()
}

/// The epoch stays the same, so only the configuration shows that a replica is no longer in-sync.
#[test]
fn rollback_under_a_running_guest_does_not_revive_a_stale_replica() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("old", "16MiB")?;
    let mut guest = cluster.start_load("n1", "old", "old.log", "--span 16MiB")?;
    guest.wait_for_writes(200)?;
    copy_and_restart(&cluster, "metad.redb", "saved")?;
    cluster.kill("n3")?;
    cluster.wait_until_degraded("old", "n3")?;
    guest.wait_for_writes(2000)?;

    copy_and_restart(&cluster, "saved", "metad.redb")?;
    expect_refusal_and_recover(&cluster, METADS, "of volume old")?;
    guest.wait_for_writes(200)?;
    guest.stop()?;
    cluster.check("n3", "old", "old.log")?;
    cluster.verify("old")?;
    cluster.destroy()
}

#[test]
fn metads_that_cannot_run_are_replaced_from_the_database_of_one() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.ctl("volume create v --size 16MiB")?;
    write_and_detach(&cluster, "n1", "v", "v.log")?;
    let back_up = |metad: &str| {
        let mut command = cluster.host().command("metad");
        command.arg("--config").arg(cluster.dir().join(metad).join("metad.toml"));
        command.arg("--backup").arg(cluster.path(&format!("{metad}.backup"))).run()
    };
    assert!(back_up("m1").is_err(), "a running metad has shared its database");

    cluster.kill(METADS)?;
    // The guide chooses the file with the highest log entry.
    let mut entries = Vec::new();
    for metad in METADS.split(' ') {
        let entry: u64 = back_up(metad)?.trim().rsplit(' ').next().unwrap_or_default().parse()?;
        entries.push((entry, metad));
    }
    assert!(back_up("m1").is_err(), "a backup was overwritten");
    let (_, newest) = entries.into_iter().max().expect("there are three");
    replace_all_metads(&cluster, "all", &format!("recovery restore-metadata {newest}.backup"))?;
    cluster.start("all")?;
    cluster.wait("v", "healthy")?;
    cluster.check("n1", "v", "v.log")?;
    cluster.destroy()
}
