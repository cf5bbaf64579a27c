//! Nodes with several shards (`docs/guides/tuning.md`). `BLOCKD_TEST_SHARDS=2` runs all other tests with shards.

use anyhow::{Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, Host, Json, eventually, prerequisites, qemu, vhost_user};
use serde_json::Value;

/// The volumes. Their branches are consecutive, so that each of three shards owns at least one.
const VOLUMES: [&str; 4] = ["a", "b", "c", "d"];
/// The bytes that the tests write to each volume. They span several extents.
const LEN: usize = 256 << 10;

fn connect(cluster: &Cluster, node: &str, export: &str) -> Result<Client> {
    Ok(Client::connect(&cluster.uri(node, export).parse()?, Settings::default())?)
}

/// Returns data that differs for each volume and round.
fn pattern(volume: &str, round: u8) -> Vec<u8> {
    [volume.as_bytes()[0], round].repeat(LEN / 2)
}

/// Reads an export as a new guest.
fn check(cluster: &Cluster, node: &str, export: &str, round: u8) -> Result<()> {
    let mut client = eventually(60, || connect(cluster, node, export))?;
    ensure!(client.read(0, LEN)? == pattern(export, round), "{export} on {node} is not in round {round}");
    client.disconnect();
    Ok(())
}

/// Waits until `host show` reports `count` shards with `drives` drives and `volumes` open volumes in total.
fn shards(cluster: &Cluster, node: &str, count: usize, drives: usize, volumes: usize) -> Result<Vec<Value>> {
    eventually(60, || {
        let shown = cluster.json(&format!("host show {node}"))?;
        let shards = shown.list("shards")?;
        let total = |key| shards.iter().map(|shard| Ok(shard.list(key)?.len())).sum::<Result<usize>>();
        ensure!((shards.len(), total("drives")?, total("volumes")?) == (count, drives, volumes), "{shown}");
        Ok(shards.to_vec())
    })
}

#[test]
fn volumes_are_served_by_their_shards_whatever_their_number() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").shards(3).start()?;
    for node in cluster.nodes() {
        std::fs::File::create(cluster.path(&node))?.set_len(256 << 20)?;
        cluster.ctl(&format!("drive add --host {node} --yes {node}"))?;
    }
    let mut guests = Vec::new();
    for volume in VOLUMES {
        cluster.create_volume(volume, "16MiB")?;
        let mut guest = connect(&cluster, "n1", volume)?;
        guest.write(0, &pattern(volume, 1))?;
        cluster.ctl(&format!("snapshot create {volume}@s"))?;
        guest.write(0, &pattern(volume, 2))?;
        guests.push(guest);
    }
    for shard in shards(&cluster, "n1", 3, 2, 4)? {
        ensure!(shard.list("drives")?.len() <= 1 && !shard.list("volumes")?.is_empty(), "{shard}");
    }
    assert!(cluster.shard_metric("n1", "blockd_shard_guest_requests_total")?.iter().all(|n| *n >= 2.0));
    for volume in VOLUMES {
        check(&cluster, "n2", &format!("{volume}@s"), 1)?;
        assert_eq!(
            cluster.json(&format!("volume show --space {volume}"))?.uint("used_bytes")?,
            2 * LEN as u64
        );
    }

    // Further clients find the shard of an attached volume without metad. qemu-io has no client record.
    cluster.signal("m1 m2 m3", "STOP")?;
    for volume in VOLUMES {
        assert_eq!(Client::query(&cluster.uri("n1", volume).parse()?, Settings::default())?, 16 << 20);
        qemu::io(&cluster.uri("n1", volume), &["length"])?;
    }
    cluster.start("m1 m2 m3")?;

    // The guests lose their connections, and all but the first find their volumes unchanged.
    for (node, count) in [("n1", 2), ("n2", 1)] {
        cluster.signal(node, "TERM")?;
        cluster.set_shards(node, count)?;
        cluster.start(node)?;
        VOLUMES.iter().try_for_each(|volume| cluster.wait(volume, "healthy"))?;
    }
    drop(guests);
    cluster.ctl("volume migrate a --to n3 --force test")?;
    let mut successor = eventually(60, || connect(&cluster, "n3", "a"))?;
    successor.write(0, &pattern("a", 3))?;
    successor.disconnect();
    assert!(
        eventually(60, || connect(&cluster, "n1", "a"))?.read(0, LEN).is_err(),
        "a was changed elsewhere"
    );
    for volume in &VOLUMES[1..] {
        let mut guest = vhost_user::Client::connect(&cluster.attach("n1", volume)?)?;
        ensure!(guest.read(0, LEN)? == pattern(volume, 2), "{volume} has lost data");
        guest.write(0, &pattern(volume, 3))?;

        // A live migration to a node with another number of shards.
        cluster.ctl(&format!("volume migrate {volume} --to n3"))?;
        let mut target = vhost_user::Client::connect(&cluster.attach("n3", volume)?)?;
        ensure!(target.read(0, LEN)? == pattern(volume, 3), "{volume} differs on the target");
        target.write(0, &pattern(volume, 4))?;
        ensure!(guest.read(0, LEN)? == pattern(volume, 4), "{volume} differs on the source");
    }
    shards(&cluster, "n1", 2, 2, 0)?;
    VOLUMES.iter().try_for_each(|volume| cluster.verify(volume))?;
    cluster.destroy()
}
