//! Draining, balancing and removing nodes and drives.

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, wait_until};
use serde_json::Value;

/// The life of one node: it is drained and refilled under a guest, gets a new drive, and is finally removed.
/// The volume has 8 chunks, so there are 24 replicas on four nodes.
#[test]
fn node_is_drained_refilled_and_removed_without_data_loss() -> Result<()> {
    let cluster = Host::shared()?.cluster(4).start()?;
    cluster.create_volume("v", "128MiB --chunk-size 16MiB")?;
    let mut guest = cluster.start_load("n1", "v", "v.log", "--depth 4")?;
    guest.wait_for_writes(1000)?;
    let node = cluster.remote_replica("v")?;
    ensure_ok_to_stop(&cluster, &node, true)?;

    let job = cluster.json(&format!("host drain {node} --wait 120"))?;
    assert_eq!((job.string("kind")?, job.string("state")?), ("drain", "done"), "{job}");
    assert_eq!(replica_count(&cluster, &node)?, 0);
    refuse_and_cancel_blocked_drains(&cluster, &node)?;

    let balance = cluster.json("cluster balance")?;
    let job = cluster.json(&format!("job wait {} --timeout 120", balance.string("job")?))?;
    assert_eq!(job.string("state")?, "done", "{job}");
    let replicas = replica_count(&cluster, &node)?;
    assert!((3..=9).contains(&replicas), "{node} holds {replicas} of 24 copies after balancing");
    guest.stop()?;
    cluster.check("n1", "v", "v.log")?;
    cluster.wait("v", "healthy")?;
    cluster.verify("v")?;

    second_node_is_not_ok_to_stop(&cluster, &node)?;
    replace_drive(&cluster, &node)?;
    remove_node(&cluster, &node)?;
    cluster.wait("v", "healthy")?;
    cluster.check("n1", "v", "v.log")?;
    cluster.destroy()
}

#[test]
fn a_drain_names_the_deleted_volume_that_prevents_it() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).set("trash=1d").start()?;
    cluster.create_volume("web", "1MiB --copies 2")?;
    cluster.create_volume("forgotten", "1MiB")?;
    cluster.ctl("volume delete forgotten --yes")?;
    cluster.refused("host drain n3", "E1207")?.mentions(&["forgotten", "trash"])?;
    cluster.destroy()
}

#[test]
fn a_drain_that_would_fill_the_other_host_is_refused() -> Result<()> {
    let cluster = Host::shared()?.cluster(2).drive_size("300MiB").start()?;
    for node in ["n1", "n2"] {
        cluster.create_volume(node, &format!("160MiB --copies 1 --chunk-size 32MiB --near {node}"))?;
        crate::safety::site::fill(&cluster, node, &vec![1; 160 << 20])?;
    }
    // The leader learns of the used space with the next heartbeat.
    eventually(60, || cluster.refused("--dry-run host drain n1", "E2747")?.mentions(&["too little space"]))?;
    cluster.destroy()
}

/// With only three nodes in use, a drain is refused. While the fourth, `empty`, is in service but down, a drain cannot
/// make progress, so it is still running when it is cancelled.
fn refuse_and_cancel_blocked_drains(cluster: &Cluster, empty: &str) -> Result<()> {
    cluster.refused("host drain n1", "E1207")?.mentions(&["volume v", "add a host"])?;
    cluster.signal(empty, "TERM")?;
    cluster.ctl(&format!("host drain {empty} --undo"))?;

    let drain = cluster.json("host drain n1")?;
    let job = drain.string("job")?;
    cluster.ctl(&format!("job cancel {job}"))?;
    assert_eq!(cluster.json(&format!("job show {job}"))?["state"], "cancelled");
    assert_eq!(cluster.json("host show n1")?["draining"], false);
    cluster.start(empty)?;
    eventually(30, || {
        ensure!(cluster.json(&format!("host show {empty}"))?["up"] == true);
        Ok(())
    })
}

fn second_node_is_not_ok_to_stop(cluster: &Cluster, down: &str) -> Result<()> {
    cluster.kill(down)?;
    // A node counts as up until it has missed several heartbeats.
    eventually(30, || ensure_ok_to_stop(cluster, "n1", false))?;
    ensure_ok_to_stop(cluster, down, true)?;
    cluster.start(down)?;
    cluster.wait("v", "healthy")
}

/// A removed drive stays removed when its node restarts, and can be added again as a new drive.
fn replace_drive(cluster: &Cluster, node: &str) -> Result<()> {
    let old = drive_of(cluster, node)?.context("the host has no drive")?;
    let id = old.string("id")?;
    let path = old.string("path")?;
    cluster.ctl(&format!("drive drain {id} --wait 120"))?;
    cluster.ctl(&format!("drive remove {id} --yes"))?;
    cluster.kill(node)?;

    // `dev start` returns only once the node has a drive.
    let starting = cluster.command("dev start").arg(node).start()?;
    // blockd keeps the old drive open until it learns of the removal from metad.
    wait_until("`drive add` to succeed", 30, || {
        let mut add = cluster.command(&format!("drive add --host {node} --force=test --yes"));
        let outcome = add.arg(path).outcome()?;
        let added = outcome.status.success();
        ensure!(added || drive_of(cluster, node)?.is_none(), "the removed drive {id} is back: {outcome}");
        Ok(added)
    })?;
    starting.wait()?.success()?;
    assert_ne!(drive_of(cluster, node)?.context("the host has no new drive")?.string("id")?, id);
    Ok(())
}

fn remove_node(cluster: &Cluster, node: &str) -> Result<()> {
    cluster.ctl(&format!("host drain {node} --wait 120"))?;
    // The node may run the maintenance session that moved the replicas, and cannot be removed while it does.
    cluster.wait("v", "detached")?;
    cluster.kill(node)?;
    // Removal is refused until metad considers the node down.
    eventually(30, || cluster.ctl(&format!("host remove {node} --yes")))?;
    assert_eq!(cluster.json("host list")?.list("nodes")?.len(), 3);
    assert_eq!(drive_of(cluster, node)?, None);
    Ok(())
}

fn drive_of(cluster: &Cluster, node: &str) -> Result<Option<Value>> {
    Ok(cluster.json("drive list")?.list("drives")?.iter().find(|drive| drive["node"] == node).cloned())
}

fn replica_count(cluster: &Cluster, node: &str) -> Result<u64> {
    cluster.json(&format!("host show {node}"))?.uint("replicas")
}

/// Checks the verdict of `host ok-to-stop`, its list of affected volumes and its exit code.
fn ensure_ok_to_stop(cluster: &Cluster, node: &str, expected: bool) -> Result<()> {
    let outcome = cluster.command("--format json host ok-to-stop").arg(node).outcome()?;
    let verdict = outcome.exit_code(i32::from(!expected))?.json()?;
    let lists_volume = verdict.list("losses")?.iter().any(|loss| loss["volume"] == "v");
    ensure!(verdict["ok"] == expected && lists_volume != expected, "expected ok = {expected}: {verdict}");
    Ok(())
}
