//! A power failure after which node 3 stays off. See `docs/internals/consistency.md#a-host-that-stays-off`.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use schema::{rpc, v1};

const EXTENT: u64 = 65_536;
const WAIT: Span = Span::secs(20);
/// Longer than the wait and the recovery together.
const LONG: Span = Span::secs(40);

/// Returns a volume on nodes 1 to 3 that is open as export 1 on the last node. Its first block holds ones.
fn with_data(nodes: u32) -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_nodes_and_volume(nodes, 2);
    cluster.metad.set(Setting::DownOut(WAIT.as_millis()));
    cluster.open(nodes, 1, "v");
    write_durably(&mut cluster, nodes, 1);
    (cluster, branch)
}

/// Fills the first block, flushes it, and lets the drives store the durable watermark.
fn write_durably(cluster: &mut Cluster, node: u32, fill: u8) {
    cluster.write(node, 1, 0, &[fill; 4096]);
    cluster.execute(node, 1, GuestOp::Flush, Span::secs(8)).unwrap();
    cluster.run(Span::secs(60));
}

fn cut_power(cluster: &mut Cluster) {
    (1..=3).for_each(|node| cluster.power_off(node));
    (1..=2).for_each(|node| cluster.start(node));
}

/// Returns a cluster after the power failure, in which node 1 has lost the flushed twos of the first block and of `v@s`.
fn with_lying_survivor() -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_data(3);
    cluster.host(1).media[0].ignore_flushes();
    write_durably(&mut cluster, 3, 2);
    take_snapshot(&mut cluster, branch, "s");
    cluster.host(1).media[0].power_loss(&mut |_| 0);
    cluster.host(1).media[0].honor_flushes();
    cut_power(&mut cluster);
    cluster.run(LONG);
    (cluster, branch)
}

/// Returns the number of chunks that have an in-sync replica on node 3.
fn chunks_awaiting(cluster: &Cluster, branch: BranchId) -> usize {
    let chunks = cluster.metad.chunks(branch);
    chunks.iter().filter(|chunk| chunk.member(drive_of(3)).is_some_and(proto::Member::in_sync)).count()
}

fn problem(cluster: &mut Cluster) -> Option<String> {
    check(cluster, "AWAITING_ABSENT_HOST").map(|check| check.text)
}

#[track_caller]
fn assert_heals_with(cluster: &mut Cluster, branch: BranchId, fill: u8) {
    cluster.run(LONG);
    wait_healthy(cluster, branch);
    assert_replicas_equal(cluster, branch, &[1, 2, 3]);
    cluster.open(1, 9, "v");
    assert_eq!(cluster.read(1, 9, 0, 4096), [fill; 4096]);
}

#[test]
fn survivors_that_differ_only_in_unflushed_writes_go_on_after_the_wait() {
    let (mut cluster, branch) = with_data(3);
    cluster.write(3, 1, EXTENT, &[2; 4096]);
    cluster.host(1).media[0].power_loss(&mut |_| 0);
    cluster.host(2).media[0].persist_completed();
    cut_power(&mut cluster);
    cluster.request_open(1, 2, "v");
    cluster.run(Span::secs(15));
    assert!(cluster.is_refused(2));
    assert_eq!(chunks_awaiting(&cluster, branch), 2);
    assert!(problem(&mut cluster).unwrap().contains("host n3"));

    cluster.run(LONG);
    assert_eq!((chunks_awaiting(&cluster, branch), problem(&mut cluster)), (0, None));
    cluster.open(1, 3, "v");
    assert_eq!(cluster.read(1, 3, 0, 4096), [1; 4096]);
    cluster.write(1, 3, 0, &[3; 4096]);
    cluster.start(3);
    assert_heals_with(&mut cluster, branch, 3);
}

#[test]
fn a_surviving_guest_gets_errors() {
    let (mut cluster, branch) = with_data(4);
    cluster.write(4, 1, EXTENT, &[2; 4096]);
    cut_power(&mut cluster);
    cluster.wait_for(LONG, |cluster| cluster.is_broken(1));
    assert_eq!(chunks_awaiting(&cluster, branch), 0);
    cluster.open(4, 2, "v");
    assert_eq!(cluster.read(4, 2, 0, 4096), [1; 4096]);
}

#[test]
fn the_host_may_return_or_the_power_fail_again_just_after_the_drop() {
    for fails_again in [false, true] {
        let (mut cluster, branch) = with_data(3);
        cluster.write(3, 1, EXTENT, &[2; 4096]);
        let epoch = cluster.metad.epoch(branch);
        cut_power(&mut cluster);
        cluster.wait_for(LONG, |cluster| chunks_awaiting(cluster, branch) == 0);
        if fails_again {
            (1..=2).for_each(|node| cluster.power_off(node));
            (1..=2).for_each(|node| cluster.start(node));
        }
        cluster.start(3);
        cluster.wait_for(LONG, |cluster| {
            cluster.metad.branch(branch).superseded(NodeId(3), Some(epoch)).is_some()
        });
        assert_heals_with(&mut cluster, branch, 1);
    }
}

#[test]
fn lost_flushed_data_keeps_the_volume_waiting_for_the_host() {
    let (mut cluster, branch) = with_lying_survivor();
    assert_eq!(chunks_awaiting(&cluster, branch), 2);
    assert!(problem(&mut cluster).unwrap().contains("has lost flushed data of v"));
    cluster.start(3);
    assert_heals_with(&mut cluster, branch, 2);
}

#[test]
fn a_guest_takes_over_the_recovery_of_a_volume_with_many_batches() {
    let (mut cluster, branch) = with_volume(400);
    cluster.metad.set(Setting::DownOut(WAIT.as_millis()));
    cluster.open(3, 1, "v");
    write_durably(&mut cluster, 3, 1);
    cut_power(&mut cluster);
    cluster.wait_for(LONG, |cluster| !cluster.metad.state.index().unhealthy.is_empty());
    cluster.open(2, 2, "v");
    assert_eq!(chunks_awaiting(&cluster, branch), 0);
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
}

#[test]
fn a_volume_with_thousands_of_chunks_serves_soon_after_the_wait() {
    /// A volume of 1.5 TiB has this many chunks of the default size.
    const CHUNKS: u64 = 6144;
    let offsets = || (0..CHUNKS).step_by(64).map(|chunk| chunk << 24);
    let mut cluster = Cluster::with_drive_size(3, 2 << 30);
    cluster.run(Span::millis(300));
    let branch = cluster.metad.create("v", CHUNKS << 24, &[1, 2, 3]);
    wait_created(&mut cluster, branch, 1);
    cluster.metad.set(Setting::DownOut(WAIT.as_millis()));
    cluster.open(3, 1, "v");
    offsets().for_each(|offset| cluster.write(3, 1, offset, &[1; 4096]));
    cluster.execute(3, 1, GuestOp::Flush, Span::secs(8)).unwrap();
    cut_power(&mut cluster);
    cluster.run(LONG);
    assert_eq!(chunks_awaiting(&cluster, branch), 0);
    cluster.open(2, 2, "v");
    for offset in offsets() {
        assert_eq!(cluster.read(2, 2, offset, 4096), [1; 4096]);
    }
}

#[test]
fn a_snapshot_is_not_read_from_survivors_in_doubt() {
    let (mut cluster, _) = with_lying_survivor();
    cluster.open(1, 2, "v@s");
    let read = cluster.submit(1, 2, GuestOp::Read { offset: 0, len: 4096 });
    cluster.run(Span::secs(15));
    assert!(cluster.result(2, read).is_none());
    cluster.start(3);
    cluster.wait(2, read, LONG).unwrap();
    assert_eq!(cluster.read(1, 2, 0, 4096), [2; 4096]);
}

#[test]
fn the_better_survivor_wins_once_an_administrator_gives_the_host_up() {
    let (mut cluster, branch) = with_lying_survivor();
    let request = v1::AcceptAllLossesRequest { reason: "burnt".into(), request_id: vec![1; 16] };
    assert_eq!(cluster.metad.call(rpc::AcceptAllLosses, request).volumes, ["v"]);
    cluster.run(LONG);
    assert_eq!(chunks_awaiting(&cluster, branch), 0);
    assert!(!cluster.metad.branch(branch).loss_accepted, "the acceptance cannot cover a later failure");
    cluster.open(1, 2, "v");
    assert_eq!(cluster.read(1, 2, 0, 4096), [2; 4096]);
}

/// Cuts the power of node 2 first, so that it is dropped and misses the flushed twos of the first block. Nodes 1 and 3
/// lose power later, and node 3 stays off.
///
/// `before_cut` runs just before node 1 loses power. If `is_lying`, that node's drive loses the twos.
fn cut_power_in_turn(is_lying: bool, before_cut: impl FnOnce(&mut Cluster)) -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_data(3);
    cluster.power_off(2);
    if is_lying {
        cluster.host(1).media[0].ignore_flushes();
    }
    write_durably(&mut cluster, 3, 2);
    before_cut(&mut cluster);

    cluster.host(1).media[0].power_loss(&mut |_| 0);
    cluster.host(1).media[0].honor_flushes();
    cluster.power_off(1);
    cluster.power_off(3);
    cluster.start(1);
    cluster.start(2);
    cluster.run(LONG);
    (cluster, branch)
}

fn check(cluster: &mut Cluster, code: &str) -> Option<v1::HealthCheck> {
    cluster.metad.call(rpc::Status, v1::StatusRequest {}).checks.into_iter().find(|check| check.code == code)
}

#[test]
fn a_lone_survivor_goes_on_and_the_absent_replica_is_refilled_after_its_examination() {
    let (mut cluster, branch) = cut_power_in_turn(false, |_| {});
    assert_eq!((chunks_awaiting(&cluster, branch), problem(&mut cluster)), (0, None));
    cluster.open(1, 2, "v");
    assert_eq!(cluster.read(1, 2, 0, 4096), [2; 4096]);
    cluster.write(1, 2, 0, &[3; 4096]);

    cluster.start(3);
    assert_heals_with(&mut cluster, branch, 3);
    assert_eq!(check(&mut cluster, "FLUSHED_WRITES_LOST"), None);
    assert_eq!(check(&mut cluster, "DRIVE_IGNORES_FLUSHES"), None);
}

#[test]
fn a_lone_survivor_takes_no_writes_below_the_minimum_of_copies() {
    let (mut cluster, branch) = with_data(3);
    (1..=3).for_each(|node| cluster.power_off(node));
    cluster.start(1);
    cluster.run(LONG);
    cluster.open(1, 2, "v");
    assert_eq!(cluster.read(1, 2, 0, 4096), [1; 4096]);

    let write = cluster.submit_write(1, 2, 0, &[2; 4096]);
    cluster.run(Span::secs(10));
    assert!(cluster.result(2, write).is_none());
    cluster.start(2);
    cluster.wait(2, write, LONG).unwrap();
    cluster.start(3);
    assert_heals_with(&mut cluster, branch, 2);
}

#[test]
fn a_returning_replica_that_proves_a_loss_is_reported_and_kept_until_it_is_given_up() {
    let (mut cluster, branch) = cut_power_in_turn(true, |_| {});
    cluster.open(1, 2, "v");
    assert_eq!(cluster.read(1, 2, 0, 4096), [1; 4096], "nothing reachable shows the loss");
    let kept = cluster.block(1, branch, ChunkIndex(0), 0);

    cluster.start(3);
    cluster.run(Span::secs(600));
    let lost = check(&mut cluster, "FLUSHED_WRITES_LOST").expect("the loss is reported");
    assert_eq!(lost.details, format!("0+{EXTENT}"));
    assert!(check(&mut cluster, "DRIVE_IGNORES_FLUSHES").unwrap().text.contains("host n1"));
    assert_ne!(
        cluster.block(3, branch, ChunkIndex(0), 0),
        kept,
        "the copy with the lost write is not refilled"
    );
    assert!(cluster.metad.chunks(branch)[0].member(drive_of(3)).is_none());

    let request =
        v1::GiveUpKeptRequest { drive: drive_of(3).0, reason: "restored".into(), request_id: vec![1; 16] };
    cluster.metad.call(rpc::GiveUpKept, request);
    assert_heals_with(&mut cluster, branch, 1);
    assert_eq!(check(&mut cluster, "FLUSHED_WRITES_LOST"), None);
}

#[test]
fn both_of_two_absent_replicas_are_examined_as_in_sync_ones() {
    let (mut cluster, _) = with_data(3);
    cluster.host(1).media[0].ignore_flushes();
    cluster.write(3, 1, 0, &[2; 4096]);
    cluster.execute(3, 1, GuestOp::Flush, Span::secs(8)).unwrap();

    // The watermark of a later session would prove nothing about a replica that had been stale before the power failed.
    cluster.close(3, 1);
    cluster.run(Span::secs(5));
    cluster.open(3, 1, "v");
    cluster.write(3, 1, EXTENT * 4, &[0; 512]);
    cluster
        .execute(3, 1, GuestOp::Discard { offset: EXTENT * 4, len: EXTENT, fua: true }, Span::secs(8))
        .unwrap();
    cluster.run(Span::secs(60));

    cluster.host(1).media[0].power_loss(&mut |_| 0);
    cluster.host(1).media[0].honor_flushes();
    (1..=3).for_each(|node| cluster.power_off(node));
    cluster.start(1);
    cluster.run(LONG);

    [2, 3].into_iter().for_each(|node| cluster.start(node));
    cluster.run(LONG);
    let checks = cluster.metad.call(rpc::Status, v1::StatusRequest {}).checks;
    assert_eq!(checks.iter().filter(|check| check.code == "FLUSHED_WRITES_LOST").count(), 2);
}

#[test]
fn a_stale_replica_that_disproves_the_lone_survivor_keeps_the_volume_waiting() {
    let (mut cluster, branch) = with_data(3);
    cluster.host(1).media[0].ignore_flushes();
    write_durably(&mut cluster, 3, 2);
    cluster.power_off(2);
    write_durably(&mut cluster, 3, 3);

    cluster.host(1).media[0].power_loss(&mut |_| 0);
    cluster.host(1).media[0].honor_flushes();
    cut_power(&mut cluster);
    cluster.run(LONG);
    assert_eq!(chunks_awaiting(&cluster, branch), 2);
    assert!(problem(&mut cluster).unwrap().contains("drives that have lost flushed data"));

    cluster.start(3);
    assert_heals_with(&mut cluster, branch, 3);
}

#[test]
fn a_lone_survivor_with_a_damaged_journal_keeps_the_volume_waiting() {
    let (mut cluster, branch) = cut_power_in_turn(false, |cluster| {
        let earlier = journal_headers(cluster.medium(1));
        for fill in [3, 4, 5] {
            cluster.write(3, 1, 0, &[fill; 4096]);
            cluster.execute(3, 1, GuestOp::Flush, Span::secs(8)).unwrap();
        }
        let first = journal_headers(cluster.medium(1)).into_iter().find(|offset| !earlier.contains(offset));
        cluster.host(1).media[0].flip_bit(first.expect("the writes are in the journal"), 200);
        cluster.host(1).expects_drive_failure = true;
    });
    assert_eq!(chunks_awaiting(&cluster, branch), 2);

    cluster.start(3);
    cluster.run(LONG);
    cluster.open(3, 2, "v");
    assert_eq!(cluster.read(3, 2, 0, 4096), [5; 4096]);
}
