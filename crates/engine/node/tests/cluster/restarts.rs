//! Restarts of a node: how long guests wait for its drive, and when they continue without it.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use cluster::stored::Class;

const PAUSE_MAX: Span = Span::millis(500);
/// The time between the end of a process and the start of the next one.
const DOWNTIME: Span = Span::millis(200);
const SLOW_MOUNT: Span = Span::secs(5);

/// Returns three nodes and a volume with replicas on the first of them, open as export 1 on node 1.
pub(super) fn with_copies(copies: u8, min_in_sync: u8) -> (Cluster, BranchId) {
    let mut cluster = Cluster::new(3);
    cluster.run(Span::millis(300));
    let class = Class { min_in_sync: min_in_sync.into(), ..Class::of_copies(copies) };
    let branch = cluster.metad.create_with("v", 1 << 24, &[1, 2, 3][..usize::from(copies)], class);
    cluster.wait_for(Span::secs(5), |cluster| {
        cluster.metad.is_ready(branch) && cluster.metad.holder(branch).is_none()
    });
    cluster.open(1, 1, "v");
    cluster.write(1, 1, 0, &[1; 4096]);
    (cluster, branch)
}

fn stop(cluster: &mut Cluster, node: u32, planned: bool) {
    if planned {
        cluster.inject(node, Event::Shutdown);
        cluster.wait_for(PAUSE_MAX, |cluster| cluster.seen.stopped.contains(&NodeId(node)));
    }
    cluster.kill(node);
}

/// Starts a node whose mount takes `duration` longer than usual.
fn start(cluster: &mut Cluster, node: u32, duration: Span) {
    cluster.host(node).extra_drive_latency = duration;
    cluster.start(node);
    cluster.run(Span::millis(1));
    cluster.host(node).extra_drive_latency = Span(0);
}

/// Restarts node 1, and returns the time until its guest has read and written through `export`.
fn local_pause(cluster: &mut Cluster, export: u64, planned: bool, mount: Span) -> Span {
    let began = cluster.now;
    stop(cluster, 1, planned);
    cluster.run(DOWNTIME);
    start(cluster, 1, mount);
    cluster.open(1, export, "v");
    assert_eq!(cluster.read(1, export, 0, 4096), [1; 4096]);
    cluster.write(1, export, export * 4096, &[2; 4096]);
    cluster.now.since(began)
}

fn drops(cluster: &Cluster) -> usize {
    cluster.count_notices(|notice| {
        matches!(notice, Notice::Volume { notice: replication::Notice::Dropping { .. }, .. })
    })
}

#[test]
fn a_local_guest_does_not_wait_for_a_slow_mount() {
    for (copies, planned) in [(3, true), (3, false), (2, true), (2, false)] {
        let (mut cluster, branch) = with_copies(copies, copies - 1);
        let pause = local_pause(&mut cluster, 2, planned, SLOW_MOUNT);
        assert!(pause <= PAUSE_MAX, "{copies} copies, planned {planned}: {pause:?}");
        assert_eq!(cluster.node(1).drive_views()[0].state, DriveState::Mounting);
        wait_healthy(&mut cluster, branch);
        cluster.wait_for(Span::secs(5), |cluster| cluster.store(1).uncompared().is_empty());
        assert_replicas_equal(&cluster, branch, &[1, 2]);
    }
}

#[test]
fn a_remote_guest_does_not_wait_for_a_slow_mount() {
    for (copies, planned) in [(3, true), (3, false), (2, true), (2, false)] {
        let (mut cluster, branch) = with_copies(copies, copies - 1);
        let mut load = Load::start(&mut cluster, 1, 1, 100, Span::millis(100));
        stop(&mut cluster, 2, planned);
        load.run(&mut cluster, DOWNTIME);
        start(&mut cluster, 2, Span::secs(1));
        load.run(&mut cluster, Span::millis(1500));
        load.drain(&mut cluster);
        assert!(
            load.longest_pause <= PAUSE_MAX,
            "{copies} copies, planned {planned}: {:?}",
            load.longest_pause
        );
        wait_healthy(&mut cluster, branch);
        load.check(&mut cluster, 1, 1);
        assert_replicas_equal(&cluster, branch, &[1, 2]);
    }
}

#[test]
fn a_quick_mount_causes_no_resync() {
    for planned in [true, false] {
        let (mut cluster, _) = with_copies(3, 2);
        assert!(local_pause(&mut cluster, 2, planned, Span::millis(80)) <= PAUSE_MAX);
        assert_eq!(drops(&cluster), 0);
    }
}

#[test]
fn an_idle_session_waits_longer_for_a_mount() {
    let (mut cluster, _) = with_copies(3, 2);
    stop(&mut cluster, 2, true);
    start(&mut cluster, 2, Span::secs(1));
    cluster.run(Span::secs(3));
    assert_eq!(drops(&cluster), 0);
}

#[test]
fn a_drive_that_joined_by_a_resync_awaits_no_lease_after_the_next_restart() {
    let (mut cluster, branch) = with_copies(3, 2);
    local_pause(&mut cluster, 2, true, SLOW_MOUNT);
    wait_healthy(&mut cluster, branch);
    assert!(local_pause(&mut cluster, 3, true, Span(0)) <= PAUSE_MAX);
}

#[test]
fn a_guest_waits_for_a_drive_that_its_writes_need() {
    for copies in 1..=3 {
        let (mut cluster, _) = with_copies(copies, copies);
        assert!(local_pause(&mut cluster, 2, true, Span::secs(1)) > Span::secs(1));
        assert_eq!(drops(&cluster), 0);
    }
}

#[test]
fn uncompared_replicas_do_not_shorten_the_wait_for_a_mount() {
    let (mut cluster, _) = with_copies(3, 2);
    (1..=3).for_each(|node| cluster.kill(node));
    start(&mut cluster, 1, Span::secs(1));
    (2..=3).for_each(|node| cluster.start(node));
    cluster.open(1, 2, "v");
    assert_eq!(cluster.read(1, 2, 0, 4096), [1; 4096]);
    assert_eq!(drops(&cluster), 0);
}

#[test]
fn a_mount_that_ends_during_the_shutdown_does_not_block_it() {
    let mut cluster = Cluster::new(1);
    cluster.run(Span::secs(1));
    // The first drive takes a second to close. The second drive is mounted meanwhile.
    cluster.host(1).extra_drive_latency = Span::secs(1);
    cluster.inject(1, Event::Shutdown);
    cluster.run(Span::millis(1));
    cluster.host(1).extra_drive_latency = Span(0);
    let size = cluster.host(1).media[0].size();
    let mut medium = fake_drive::Medium::new(size, true);
    let params = store::FormatParams {
        size,
        cluster: CLUSTER,
        node: NodeId(1),
        drive: drive_of(9),
        journal: Some(8 << 20),
    };
    medium.format(&params).unwrap();
    cluster.host(1).media.push(medium);
    cluster.add_drive(1, 1);
    cluster.wait_for(Span::secs(3), |cluster| cluster.seen.stopped.contains(&NodeId(1)));
    assert_eq!(cluster.node(1).drive_views()[1].state, DriveState::Closed);
}
