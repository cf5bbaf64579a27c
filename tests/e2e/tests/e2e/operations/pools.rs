//! Pools, failure domains and moves between them.

use crate::faults::metadata_loss::{enroll_nodes, replace_all_metads};
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, eventually};
use std::collections::BTreeSet;

/// Creates the pool `fast` with one new drive in each node.
fn add_pool(cluster: &Cluster) -> Result<()> {
    cluster.ctl("pool create fast")?;
    for node in cluster.nodes() {
        let path = cluster.dir().join(format!("{node}-fast"));
        std::fs::File::create(&path)?.set_len(512 << 20)?;
        cluster.ctl(&format!("drive add {} --host {node} --pool fast --yes", path.display()))?;
    }
    eventually(30, || {
        ensure!(cluster.json("drive list")?.strings("drives", "state")?.iter().all(|state| state == "up"));
        Ok(())
    })
}

/// Returns the number of replicas on the drives of a pool.
fn replicas_in(cluster: &Cluster, pool: &str) -> Result<u64> {
    let drives = cluster.json("drive list")?;
    drives
        .list("drives")?
        .iter()
        .filter(|drive| drive["pool"] == pool)
        .map(|drive| drive.uint("replicas"))
        .sum()
}

/// The volume has 8 chunks, and so 24 replicas.
#[test]
fn volume_moves_between_pools_under_writes_while_a_node_is_killed() -> Result<()> {
    let cluster = Host::shared()?.cluster(4).set("down_out=5s").start()?;
    cluster.create_volume("v", "128MiB --chunk-size 16MiB")?;
    assert!(!cluster.ctl("drive list")?.contains("POOL") && !cluster.ctl("volume show v")?.contains("Pool"));
    cluster.write("n1", "v", "v.log", 1, "--depth 4")?;
    cluster.ctl("snapshot create v@before")?;
    let before = crate::snapshot_content(&cluster, "v@before")?;
    std::fs::remove_file(cluster.path("v@before.stream"))?;
    add_pool(&cluster)?;
    assert!(cluster.ctl("drive list")?.contains("POOL"));
    assert_eq!(replicas_in(&cluster, "fast")?, 0);
    cluster.refused("volume move v --pool fast --failure-domain zone", "E2734")?;

    let mut guest = cluster.start_load("n1", "v", "v.log", "--depth 4")?;
    let node = cluster.remote_replica("v")?;
    let job = cluster.json("volume move v --pool fast")?;
    cluster.kill(&node)?;
    cluster.ctl(&format!("job wait {} --timeout 180", job.string("job/job")?))?;
    guest.wait_for_writes(200)?;
    guest.stop()?;
    assert_eq!(replicas_in(&cluster, "default")?, 0);
    cluster.check("n1", "v", "v.log")?;
    assert!(crate::snapshot_content(&cluster, "v@before")? == before, "the snapshot has changed");

    cluster.start(&node)?;
    cluster.wait("v", "healthy")?;
    cluster.verify("v")?;
    assert_eq!(cluster.show("v")?.string("pool/name")?, "fast");
    let pool = cluster.json("pool show fast")?;
    assert_eq!((pool.uint("volumes")?, pool.list("drives")?.len()), (1, 4), "{pool}");
    cluster.refused("pool delete fast", "E2731")?;
    cluster.destroy()
}

/// Nodes 1 and 2 are in zone 0, nodes 3 and 4 in zone 1, and nodes 5 and 6 in zone 2.
fn zone_of(node: &str) -> u32 {
    node[1..].parse::<u32>().map_or(u32::MAX, |number| (number - 1) / 2)
}

fn ensure_one_copy_per_zone(cluster: &Cluster) -> Result<()> {
    let volume = cluster.json("volume show v --chunks 8")?;
    ensure!(volume.list("chunks")?.len() == 8, "{volume}");
    for chunk in volume.list("chunks")? {
        let nodes = chunk.strings("replicas", "node")?;
        let zones = BTreeSet::from_iter(nodes.iter().map(|node| zone_of(node)));
        ensure!(nodes.len() == 3 && zones.len() == 3, "{chunk}");
    }
    Ok(())
}

#[test]
#[ignore = "takes a minute"]
fn losing_a_zone_and_then_all_metadata_loses_neither_data_nor_pools() -> Result<()> {
    let cluster = Host::optimized()?.cluster(6).set("down_out=5s").start()?;
    cluster.create_volume("v", "128MiB --chunk-size 16MiB")?;
    for node in cluster.nodes() {
        cluster.restart_with(node.as_str(), "zone", &format!("\"zone-{}\"", zone_of(node.as_str())))?;
    }
    add_pool(&cluster)?;
    let mut guest = cluster.start_load("n1", "v", "v.log", "--depth 4")?;
    cluster.ctl("volume move v --pool fast --failure-domain zone --wait 300")?;
    ensure_one_copy_per_zone(&cluster)?;

    cluster.kill("n5 n6")?;
    eventually(60, || {
        let status = cluster.ctl("volume show v")?;
        ensure!(status.contains("no suitable host is left"), "{status}");
        Ok(())
    })?;
    guest.wait_for_writes(2000)?;
    guest.stop()?;
    cluster.check("n3", "v", "v.log")?;
    ensure_one_copy_per_zone(&cluster)?;

    // One node of the zone suffices to restore the third copy.
    cluster.start("n5")?;
    cluster.wait("v", "healthy")?;
    cluster.start("n6")?;
    eventually(60, || ensure_one_copy_per_zone(&cluster))?;
    cluster.verify("v")?;

    let id = cluster.json("status")?.string("cluster")?.to_owned();
    replace_all_metads(
        &cluster,
        "all",
        &format!("recovery rebuild-metadata --cluster {id} --name dev --offline"),
    )?;
    enroll_nodes(&cluster)?;
    cluster.start("all")?;
    eventually(120, || cluster.wait("v", "healthy"))?;
    assert_eq!(cluster.show("v")?.string("pool/name")?, "fast");
    assert_eq!(
        (cluster.json("pool show fast")?.list("drives")?.len(), replicas_in(&cluster, "default")?),
        (6, 0)
    );
    cluster.check("n1", "v", "v.log")?;
    cluster.destroy()
}
