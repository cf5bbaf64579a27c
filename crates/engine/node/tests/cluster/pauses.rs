//! How long a guest waits for a replica that has died, and which disturbances must not cost a replica.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;

const VANISHED_PAUSE_MAX: Span = Span::millis(1050);

/// Returns three nodes and a writing guest on node 1. The session has been busy for long enough to trust its timers.
fn under_load() -> (Cluster, Load) {
    let (mut cluster, _) = with_guest(3, 1);
    let load = Load::start(&mut cluster, 1, 1, 100, Span::millis(400));
    (cluster, load)
}

fn drops(cluster: &Cluster) -> usize {
    cluster.count_notices(|notice| {
        matches!(notice, Notice::Volume { notice: replication::Notice::Dropping { .. }, .. })
    })
}

/// Lets the guest complete the writes that a fault holds up, and returns its longest pause.
fn pause(cluster: &mut Cluster, load: &mut Load) -> Span {
    load.run(cluster, Span::millis(10));
    load.drain(cluster);
    load.check(cluster, 1, 1);
    load.longest_pause
}

#[test]
fn a_killed_replica_pauses_writes_only_until_it_refuses_a_connection() {
    let (mut cluster, mut load) = under_load();
    cluster.kill(3);
    let pause = pause(&mut cluster, &mut load);
    assert!(pause < Span::millis(40), "{pause:?}");
}

#[test]
fn a_vanished_host_pauses_writes_for_a_second() {
    let (mut cluster, mut load) = under_load();
    cluster.host(3).paused = true;
    let pause = pause(&mut cluster, &mut load);
    assert!(pause < VANISHED_PAUSE_MAX, "{pause:?}");
}

#[test]
fn a_read_from_a_vanished_host_is_repeated_elsewhere_after_a_second() {
    let mut longest = Span(0);
    for victim in 1..=3 {
        let (mut cluster, _) = with_nodes_and_volume(4, 1);
        cluster.open(4, 1, "v");
        cluster.write(4, 1, 0, &[1; 4096]);
        cluster.read(4, 1, 0, 4096);
        cluster.host(victim).paused = true;
        let began = cluster.now;
        assert_eq!(cluster.read(4, 1, 0, 4096), [1; 4096]);
        longest = longest.max(cluster.now.since(began));
    }
    assert!((Span::millis(800)..VANISHED_PAUSE_MAX).contains(&longest), "{longest:?}");
}

#[test]
fn a_process_that_stalls_for_800_ms_stays_in_sync() {
    // In the second case, the stall begins just before the ping is sent.
    for quiet_ms in [0, 90] {
        let (mut cluster, mut load) = under_load();
        cluster.run(Span::millis(quiet_ms));
        cluster.host(3).paused = true;
        load.run(&mut cluster, Span::millis(800));
        cluster.host(3).paused = false;
        load.run(&mut cluster, Span::millis(400));
        assert!(load.longest_pause >= Span::millis(800));
        assert_eq!(drops(&cluster), 0);
    }
}

#[test]
fn a_stalled_drive_keeps_the_long_timeout_because_its_process_answers() {
    let (mut cluster, mut load) = under_load();
    cluster.host(3).extra_drive_latency = Span::millis(1500);
    load.run(&mut cluster, Span::millis(10));
    cluster.host(3).extra_drive_latency = Span(0);
    assert!(pause(&mut cluster, &mut load) >= Span::millis(1500));
    assert_eq!(drops(&cluster), 0);
}

#[test]
fn a_node_that_loses_both_peers_does_not_blame_the_first() {
    let (mut cluster, mut load) = under_load();
    cluster.host(2).paused = true;
    load.run(&mut cluster, Span::millis(20));
    cluster.host(3).paused = true;
    load.run(&mut cluster, Span::millis(1500));
    assert_eq!(drops(&cluster), 0);
}
