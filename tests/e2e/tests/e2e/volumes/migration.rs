//! Live migration of a volume between nodes. See `docs/internals/consistency.md#live-migration`.

use crate::{MIB, random_bytes};
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::qemu::{self, StorageDaemon};
use e2e::{Cluster, Host, Json, eventually, prerequisites, wait_until};
use std::time::Duration;

/// Longer than the 2 s for which blockd keeps an attachment after its last client has disconnected.
const ATTACHMENT_CLOSE_DELAY: Duration = Duration::from_secs(3);

/// Returns the node that runs the session of the volume `v`.
fn session_node(cluster: &Cluster) -> Result<String> {
    Ok(cluster.show("v")?.string("session/node")?.to_owned())
}

#[test]
fn session_follows_the_writer_while_two_qemus_have_the_volume_open() -> Result<()> {
    if !prerequisites::available(&["qemu-storage-daemon", "qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "64MiB")?;
    let mut source = StorageDaemon::start(&cluster, "n1", "v")?;
    source.io(&["write -P 1 0 2M"])?;
    assert!(qemu::io(&cluster.uri("n2", "v"), &["read 0 4k"]).is_err(), "opened without `volume migrate`");

    // Reads on the target see the source's writes and do not move the session.
    cluster.ctl("volume migrate v --to n2")?;
    let mut target = StorageDaemon::start(&cluster, "n2", "v")?;
    target.io(&["read -P 1 0 2M"])?;
    source.io(&["write -P 2 4k 4k", "flush"])?;
    target.io(&["read -P 1 0 4k", "read -P 2 4k 4k"])?;
    assert_eq!(session_node(&cluster)?, "n1");

    // The guest resumes on the target, falls back to the source, and then moves for good.
    target.io(&["write -P 3 8k 4k", "read -P 2 4k 4k"])?;
    assert_eq!(session_node(&cluster)?, "n2");
    source.io(&["read -P 3 8k 4k", "write -P 4 12k 4k"])?;
    assert_eq!(session_node(&cluster)?, "n1");
    target.io(&["read -P 4 12k 4k", "write -P 5 16k 4k", "flush"])?;

    // Closing the source's attachment must not affect the target. The close has no visible effect to wait
    // for.
    drop(source);
    std::thread::sleep(ATTACHMENT_CLOSE_DELAY);
    target.io(&["write -P 6 20k 4k", "read -P 2 4k 4k", "read -P 3 8k 4k"])?;
    target.io(&["read -P 4 12k 4k", "read -P 5 16k 4k"])?;
    assert_eq!(session_node(&cluster)?, "n2");
    cluster.verify("v")?;

    // A forced migration takes the volume from a guest that hangs, and fences that guest.
    cluster.ctl("volume migrate v --to n3 --force test")?;
    let mut successor = StorageDaemon::start(&cluster, "n3", "v")?;
    successor.io(&["read -P 6 20k 4k", "write -P 7 24k 4k"])?;
    assert_eq!(session_node(&cluster)?, "n3");
    assert!(target.io(&["write -P 8 24k 4k"]).is_err(), "the fenced guest can still write");
    drop((target, successor));
    cluster.destroy()
}

#[test]
#[ignore = "outwaits the 30 s after which a target stops waiting for its source"]
fn both_qemus_survive_restarts_and_outages_of_blockd_during_a_migration() -> Result<()> {
    prerequisites::require(&["qemu-storage-daemon", "qemu-io"])?;
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "64MiB")?;
    let mut source = StorageDaemon::start(&cluster, "n1", "v")?;
    cluster.ctl("volume migrate v --to n2")?;
    let mut target = StorageDaemon::start(&cluster, "n2", "v")?;

    for (pattern, node, signal) in
        [(1, "n1", "TERM"), (2, "n1", "KILL"), (3, "n2", "TERM"), (4, "n2", "KILL")]
    {
        cluster.signal(node, signal)?;
        cluster.start(node)?;
        source.io(&[&format!("write -P {pattern} 0 4k")])?;
        target.io(&[&format!("read -P {pattern} 0 4k")])?;
        assert_eq!(session_node(&cluster)?, "n1");
        cluster.wait_until_healed()?;
    }

    cluster.kill("n1")?;
    wait_until("the target to get a session", 120, || {
        let shown = cluster.show("v")?;
        Ok(shown["session"]["node"] == "n2" && shown["session"]["kind"] == "guest")
    })?;
    target.io(&["read -P 4 0 4k"])?;
    cluster.start("n1")?;
    source.io(&["write -P 5 0 4k"])?;

    // The guest moves while the source's blockd is down again.
    cluster.wait_until_healed()?;
    cluster.kill("n1")?;
    target.io(&["write -P 6 4k 4k"])?;
    cluster.start("n1")?;
    assert!(source.io(&["write -P 7 4k 4k"]).is_err(), "the volume has two writers");
    target.io(&["read -P 5 0 4k", "read -P 6 4k 4k"])?;
    drop((source, target));
    cluster.destroy()
}

#[test]
fn reads_become_local_after_a_migration() -> Result<()> {
    const PIECE: usize = 64 << 10;
    // The data straddles the boundary between the two chunks.
    const START: u64 = 14 * MIB;
    const LENGTH: u64 = 4 * MIB;
    // With one shard, the counter of received bytes includes no traffic within the node.
    let cluster = Host::shared()?.cluster(4).shards(1).start()?;
    let open = |node: &str| -> Result<Client> {
        Ok(Client::connect(&cluster.uri(node, "v").parse()?, Settings::default())?)
    };
    cluster.create_volume("v", "32MiB --chunk-size 16MiB --near n1")?;
    let holders = cluster.replicas("v")?;
    let target =
        cluster.nodes().into_iter().find(|node| !holders.contains(node)).context("no host is empty")?;
    let mut data = random_bytes(LENGTH.try_into()?);
    let mut source = open("n1")?;
    source.write(START, &data)?;

    cluster.ctl(&format!("volume migrate v --to {target}"))?;
    let mut guest = open(&target)?;
    guest.write(START, &data[..PIECE])?;
    source.disconnect();
    assert_eq!(session_node(&cluster)?, target);

    let received = || cluster.plain_metric(&target, "blockd_peer_received_bytes_total");
    let traffic_of_reading = |guest: &mut Client, data: &[u8]| -> Result<u64> {
        let before = received()?;
        for (offset, piece) in (START..).step_by(PIECE).zip(data.chunks(PIECE)) {
            assert!(guest.read(offset, PIECE)? == piece, "wrong data at offset {offset}");
        }
        Ok(received()? - before)
    };
    assert!(traffic_of_reading(&mut guest, &data)? >= LENGTH, "some reads were local from the start");

    cluster.ctl("volume set v follow_after=1s")?;
    wait_until("a copy has followed the writing guest", 60, || {
        data.rotate_left(1);
        guest.write(START, &data)?;
        Ok(cluster.show("v")?.uint("locality/local_chunks")? == 2 && cluster.replicas("v")?.len() == 3)
    })?;
    // The session avoids the local drive for a moment if another test stalls it.
    eventually(30, || {
        let bytes = traffic_of_reading(&mut guest, &data)?;
        ensure!(bytes < LENGTH / 16, "{bytes} bytes have crossed the network");
        Ok(())
    })?;
    assert!(cluster.ctl("volume show v")?.contains("2 of 2 chunks"));
    cluster.verify("v")?;
    guest.disconnect();
    cluster.destroy()
}
