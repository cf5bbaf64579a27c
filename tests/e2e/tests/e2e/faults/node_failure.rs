//! Daemons are killed, stopped and restarted under load.
//!
//! Most tests here run the scenarios of [`e2e::failover`], which hold the assertions.

use crate::MIB;
use anyhow::{Context, Result, ensure};
use e2e::failover::{Scenarios, VOLUME};
use e2e::{Cluster, Host, Json, eventually, prerequisites, qemu, settled, wait_until};

#[test]
fn writes_survive_a_killed_replica_and_a_crash_of_all_daemons() -> Result<()> {
    let cluster = Host::shared()?.cluster(4).start()?;
    cluster.create_volume("v", "128MiB")?;
    let victim = cluster.remote_replica("v")?;
    let mut guest = cluster.start_load("n1", "v", "v.log", "")?;
    guest.wait_for_writes(2000)?;
    cluster.kill(&victim)?;
    guest.wait_for_writes(2000)?;
    guest.stop()?;
    cluster.wait_until_degraded("v", &victim)?;
    cluster.check("n1", "v", "v.log")?;

    cluster.start(&victim)?;
    cluster.wait("v", "healthy")?;
    wait_until("the resync to report moved data", 10, || {
        Ok(cluster.show("v")?["resync"]["moved_bytes"].as_u64() > Some(0))
    })?;
    cluster.verify("v")?;

    cluster.kill("all")?;
    cluster.start("all")?;
    cluster.wait("v", "healthy")?;
    cluster.check("n1", "v", "v.log")?;
    cluster.destroy()
}

#[test]
fn a_guest_keeps_writing_while_metad_elects_a_new_leader() -> Result<()> {
    let scenarios = Scenarios::short()?;
    scenarios.kill_metad_leader()?;
    scenarios.cluster.destroy()
}

#[test]
fn a_guest_finds_its_writes_on_the_node_that_takes_over() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let scenarios = Scenarios::short()?;
    scenarios.take_over_for_writing("KILL", "")?;
    scenarios.cluster.destroy()
}

#[test]
fn a_guest_keeps_writing_while_each_node_restarts() -> Result<()> {
    let scenarios = Scenarios::short()?;
    scenarios.rolling_restart(&scenarios.cluster.nodes())?;
    scenarios.cluster.destroy()
}

#[test]
fn a_guest_keeps_writing_while_a_lost_replica_is_rebuilt() -> Result<()> {
    let cluster = Host::shared()?.cluster(4).set("down_out=5s").start()?;
    cluster.create_volume(VOLUME, "16MiB")?;
    let victim = cluster.remote_replica(VOLUME)?;
    let mut guest = cluster.start_load("n1", VOLUME, "v.log", "--depth 1")?;
    guest.wait_for_writes(300)?;
    cluster.kill(&victim)?;
    eventually(120, || ensure_rebuilt_without(&cluster.show(VOLUME)?, &victim))?;
    guest.stop()?;
    cluster.verify(VOLUME)?;
    cluster.check("n1", VOLUME, "v.log")?;
    cluster.destroy()
}

/// Fails unless `volume`, the output of `volume show`, is healthy and has no replica on `node`.
fn ensure_rebuilt_without(volume: &serde_json::Value, node: &str) -> Result<()> {
    let uses_node = volume.strings("chunks/0/replicas", "node")?.iter().any(|name| name == node);
    ensure!(volume["state"] == "healthy" && !uses_node, "not rebuilt: {volume}");
    Ok(())
}

#[test]
#[ignore = "takes a minute"]
fn writes_survive_ten_crashes_of_all_daemons() -> Result<()> {
    let cluster = Scenarios::long("256MiB")?.cluster;
    for round in 1..=10 {
        let log = format!("round{round}.log");
        let mut guest = cluster.start_load("n1", VOLUME, &log, "")?;
        guest.wait_for_writes(20_000)?;
        cluster.kill("all")?;
        guest.expect_disconnect()?;
        cluster.start("all")?;
        cluster.wait(VOLUME, "healthy")?;
        cluster.check("n1", VOLUME, &log)?;
    }
    cluster.destroy()
}

#[test]
#[ignore = "takes over a minute"]
fn fio_sees_no_error_when_a_replica_is_killed() -> Result<()> {
    let scenarios = Scenarios::long("1GiB")?;
    scenarios.kill_replica_under_fio()?;
    scenarios.cluster.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn guest_sees_no_error_when_a_replica_dies_or_hangs() -> Result<()> {
    let scenarios = Scenarios::long("256MiB")?;
    for (signal, also) in [("KILL", ""), ("STOP", ""), ("STOP", "metad-leader")] {
        scenarios.fail_replica(signal, also)?;
    }
    scenarios.cluster.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn another_node_takes_over_when_the_guests_node_dies_or_hangs() -> Result<()> {
    let scenarios = Scenarios::long("256MiB")?;
    scenarios.hand_over()?;
    scenarios.take_over_for_reading()?;
    for (signal, also) in [("KILL", ""), ("STOP", ""), ("STOP", "metad-leader")] {
        scenarios.take_over_for_writing(signal, also)?;
    }
    scenarios.cluster.destroy()
}

#[test]
#[ignore = "needs optimized binaries"]
fn reconnecting_guest_survives_a_crash_of_its_blockd() -> Result<()> {
    let scenarios = Scenarios::long("256MiB")?;
    scenarios.restart_after_crash()?;
    scenarios.cluster.destroy()
}

#[test]
#[ignore = "takes two minutes"]
fn guest_sees_no_error_during_a_rolling_restart() -> Result<()> {
    let scenarios = Scenarios::long("1GiB")?;
    let nodes = scenarios.cluster.nodes();
    scenarios.rolling_restart(&nodes[1..])?;
    scenarios.rolling_restart(&nodes[..1])?;
    scenarios.cluster.destroy()
}

#[test]
#[ignore = "needs optimized binaries"]
fn io_and_administration_continue_when_the_metad_leader_is_killed() -> Result<()> {
    let scenarios = Scenarios::long("256MiB")?;
    scenarios.kill_metad_leader()?;
    scenarios.cluster.destroy()
}

#[test]
#[ignore = "needs optimized binaries"]
fn resync_moves_no_more_than_the_replica_missed() -> Result<()> {
    let cluster = Scenarios::long("1GiB")?.cluster;
    // Data that the resync must not move again.
    cluster.fio("n1", VOLUME, "--rw=write --bs=1m --iodepth=8 --size=256m")?.finish()?;
    let victim = cluster.remote_replica(VOLUME)?;
    let miss_64_mib = |pattern: u8| {
        cluster.kill(&victim)?;
        cluster.wait_until_degraded(VOLUME, &victim)?;
        let writes = [format!("write -P {pattern} 0 32M"), format!("write -P {} 32M 32M", pattern + 1)];
        qemu::io(&cluster.uri("n1", VOLUME), &[&writes[0], &writes[1], "flush"])
    };

    miss_64_mib(1)?;
    let moved = resync(&cluster, &victim)?;
    assert!((1..=64 * MIB).contains(&moved), "the resync moved {moved} bytes");

    // A guest that keeps rewriting 16 MiB adds at most that much.
    miss_64_mib(3)?;
    let guest = cluster.start_load("n1", VOLUME, "v.log", "--secs 8 --depth 8 --span 16MiB")?;
    resync(&cluster, &victim)?;
    let rewritten = guest.finish()?.bytes.min(16 * MIB);
    cluster.check("n1", VOLUME, "v.log")?;
    let moved = resynced_bytes(&cluster)?;
    assert!((1..=64 * MIB + rewritten).contains(&moved), "the resync moved {moved} bytes under load");
    cluster.verify(VOLUME)?;
    cluster.destroy()
}

/// Restarts `node`, waits for the resync and returns the number of bytes that it moved.
fn resync(cluster: &Cluster, node: &str) -> Result<u64> {
    cluster.start(node)?;
    cluster.wait(VOLUME, "healthy")?;
    resynced_bytes(cluster)
}

/// Returns the bytes moved since the volume, which is healthy again, became degraded.
fn resynced_bytes(cluster: &Cluster) -> Result<u64> {
    let resync = settled(|| Ok(cluster.show(VOLUME)?["resync"].take()))?;
    assert_eq!(resync.uint("left_bytes")?, 0, "a healthy volume has nothing left to resync");
    resync.uint("moved_bytes")
}

#[test]
#[ignore = "takes over a minute"]
fn replicas_of_a_lost_node_are_rebuilt_elsewhere() -> Result<()> {
    let cluster = Host::optimized()?.cluster(7).drive_size("2GiB").set("down_out=20s").start()?;
    let volumes = ["attached", "detached"];
    for volume in volumes {
        cluster.create_volume(volume, "1GiB")?;
    }
    cluster.write("n2", "detached", "detached.log", 5, "")?;
    // Prefer a node that holds the first chunk of both volumes.
    let of_attached = cluster.replicas("attached")?;
    let mut candidates = cluster.replicas("detached")?;
    candidates.sort_by_key(|node| !of_attached.contains(node));
    let victim = candidates.into_iter().find(|node| node != "n1").context("no copy outside n1")?;

    let mut guest = cluster.start_load("n1", "attached", "attached.log", "--depth 4")?;
    guest.wait_for_writes(10_000)?;
    cluster.kill(&victim)?;
    let mut showed_estimate = [false; 2];
    eventually(120, || {
        let shown = [cluster.show(volumes[0])?, cluster.show(volumes[1])?];
        for (seen, volume) in showed_estimate.iter_mut().zip(&shown) {
            *seen |= ["left_bytes", "rate"].iter().all(|key| volume["resync"][key].as_u64() > Some(0));
        }
        shown.iter().try_for_each(|volume| ensure_rebuilt_without(volume, &victim))
    })?;
    guest.stop()?;
    assert_eq!(showed_estimate, [true; 2], "`volume show` must estimate the remaining time of each rebuild");

    for (node, volume) in [("n1", "attached"), ("n2", "detached")] {
        cluster.verify(volume)?;
        cluster.check(node, volume, &format!("{volume}.log"))?;
    }
    cluster.destroy()
}
