//! Blocks that the holder of a volume has marked as lost (`docs/internals/consistency.md#marking-blocks-as-lost`).
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use proto::compat::FeatureLevel;
use proto::record::Checksum;
use std::ops::Range;

const CHUNK: ChunkIndex = ChunkIndex(0);
const BLOCKS: u32 = 48;
/// These blocks cover one extent, and a part of each of its neighbors.
const LOST: Range<u32> = 14..35;
const NONE: [u32; 0] = [];
const MARK: BlockView = BlockView::Data(Checksum::LOST);
const LIMIT: Span = Span::secs(60);

fn offset(block: u32) -> u64 {
    u64::from(block) * 4096
}

fn mark(blocks: Range<u32>) -> GuestOp {
    GuestOp::MarkLost { offset: offset(blocks.start), len: offset(blocks.end - blocks.start), fua: false }
}

/// Fills the first [`BLOCKS`] blocks of `v` with ones. The volume stays open as export 1 on node 1.
fn with_data(nodes: u32) -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_guest(nodes, 1);
    cluster.write(1, 1, 0, &vec![1; BLOCKS as usize * 4096]);
    cluster.execute(1, 1, GuestOp::Flush, LIMIT).unwrap();
    (cluster, branch)
}

/// Like [`with_data`], but returns a clone `c` of that volume, which is open as export 2 on node 1.
fn with_clone() -> (Cluster, BranchId) {
    let (mut cluster, parent) = with_data(3);
    take_snapshot(&mut cluster, parent, "s");
    let clone = cluster.metad.create_clone(parent, "s", "c", 1 << 24, &[1, 2, 3]);
    wait_created(&mut cluster, clone, 1);
    cluster.open(1, 2, "c");
    (cluster, clone)
}

/// Returns the blocks that an export of node 1 fails to read.
fn unreadable(cluster: &mut Cluster, export: u64) -> Vec<u32> {
    let fails = |block: &u32| match cluster.execute(
        1,
        export,
        GuestOp::Read { offset: offset(*block), len: 4096 },
        LIMIT,
    ) {
        Ok(_) => false,
        Err(GuestError::Io) => true,
        Err(error) => panic!("block {block}: {error}"),
    };
    (0..BLOCKS).filter(fails).collect()
}

fn scrub(cluster: &mut Cluster, nodes: &[u32]) {
    for &node in nodes {
        cluster.metad.apply(stored::ScrubStart { drive: drive_of(node) });
    }
    cluster.wait_for(LIMIT, |cluster| cluster.metad.state.pending_jobs().next().is_none());
}

/// Asserts that neither a verification nor a scrub finds a fault on the drives of `nodes`.
#[track_caller]
fn assert_no_drive_is_blamed(cluster: &mut Cluster, branch: BranchId, nodes: &[u32]) {
    let request = proto::RequestId(cluster.seen.iterations.into());
    cluster.inject(1, Event::Watch(WatchUpdate::Verify { branch, request, repair: false }));
    cluster.wait_for(LIMIT, |cluster| {
        cluster.node(1).verification(request).is_some_and(|status| status.finished)
    });
    let status = cluster.node(1).verification(request).unwrap();
    assert_eq!((&status.faulty, &status.error), (&vec![], &None));

    scrub(cluster, nodes);
    for &node in nodes {
        assert_eq!(cluster.metad.state.last_scrub(drive_of(node)).unwrap().bad_blocks, 0);
        assert!(cluster.metad.state.drive_errors(drive_of(node)).is_none());
        assert_eq!(cluster.node(node).drives()[0].bad_blocks, [], "no block awaits a repair");
    }
}

#[test]
fn marked_blocks_are_lost_until_they_are_overwritten_or_discarded() {
    let (mut cluster, branch) = with_data(3);
    cluster.execute(1, 1, mark(LOST), LIMIT).unwrap();
    cluster.wait_for(LIMIT, |cluster| cluster.metad.state.is_damaged(branch));
    let recorded = Vec::from_iter(cluster.metad.state.lost_runs(branch).iter().map(|run| run.blocks));
    assert_eq!(recorded, [proto::BlockRange::new(LOST.start, LOST.end - LOST.start)]);
    assert_eq!(unreadable(&mut cluster, 1), Vec::from_iter(LOST));
    assert_no_drive_is_blamed(&mut cluster, branch, &[1, 2, 3]);

    // The cleaner gives pages to some of the marks.
    cluster.wait_for(LIMIT, |cluster| (1..=3).all(|node| cluster.store(node).is_idle()));
    assert_eq!(unreadable(&mut cluster, 1), Vec::from_iter(LOST));
    assert_no_drive_is_blamed(&mut cluster, branch, &[1, 2, 3]);

    cluster.write(1, 1, offset(14), &[2; 4 * 4096]);
    assert_eq!(unreadable(&mut cluster, 1), Vec::from_iter(18..35));
    cluster
        .execute(1, 1, GuestOp::Discard { offset: offset(18), len: offset(17), fua: false }, LIMIT)
        .unwrap();
    assert_eq!(cluster.read(1, 1, offset(17), 8192), [[2; 4096], [0; 4096]].concat());
    assert_eq!(unreadable(&mut cluster, 1), NONE);
    cluster.wait_for(LIMIT, |cluster| !cluster.metad.state.is_damaged(branch));
}

#[test]
fn marks_hide_the_parent_and_reach_later_snapshots_and_clones() {
    let (mut cluster, clone) = with_clone();
    assert_eq!(unreadable(&mut cluster, 2), NONE);
    cluster.execute(1, 2, mark(LOST), LIMIT).unwrap();
    assert_eq!(unreadable(&mut cluster, 2), Vec::from_iter(LOST));
    assert_eq!(unreadable(&mut cluster, 1), NONE);

    take_snapshot(&mut cluster, clone, "t");
    cluster.execute(1, 2, GuestOp::Discard { offset: 0, len: offset(BLOCKS), fua: false }, LIMIT).unwrap();
    assert_eq!(unreadable(&mut cluster, 2), NONE);

    let second = cluster.metad.create_clone(clone, "t", "d", 1 << 24, &[1, 2, 3]);
    wait_created(&mut cluster, second, 1);
    for (export, name) in [(3, "c@t"), (4, "d")] {
        cluster.open(1, export, name);
        assert_eq!(unreadable(&mut cluster, export), Vec::from_iter(LOST), "{name}");
    }
}

#[test]
fn flushed_marks_survive_a_power_loss() {
    let (mut cluster, branch) = with_data(3);
    cluster.execute(1, 1, mark(LOST), LIMIT).unwrap();
    cluster.execute(1, 1, GuestOp::Flush, LIMIT).unwrap();
    // The next session must reconcile an extent with marks.
    cluster.write(1, 1, offset(13), &[2; 4096]);
    let before = cluster.metad.chunks(branch);

    (1..=3).for_each(|node| cluster.power_off(node));
    (1..=3).for_each(|node| cluster.start(node));
    cluster.open(1, 2, "v");
    assert_eq!(unreadable(&mut cluster, 2), Vec::from_iter(LOST));
    assert_no_drive_is_blamed(&mut cluster, branch, &[1, 2, 3]);
    assert_eq!(cluster.metad.chunks(branch), before, "no replica was dropped");
}

/// In a clone, no write could undo the mark, because the other replica reads the block from the parent.
#[test]
fn reconciliation_completes_a_mark_that_a_replica_has_missed() {
    let (mut cluster, clone) = with_clone();
    // This write obtains the credits, so that the mark is sent without a probe.
    cluster.write(1, 2, 0, &[2; 4096]);
    let before = cluster.metad.chunks(clone);
    cluster.partitions.insert((NodeId(1), NodeId(3)));
    cluster.submit(1, 2, mark(LOST));
    cluster.wait_for(LIMIT, |cluster| cluster.block(2, clone, CHUNK, LOST.end - 1) == MARK);
    assert_eq!(cluster.block(3, clone, CHUNK, LOST.start), BlockView::Absent);

    cluster.kill(1);
    cluster.end_partitions();
    cluster.start(1);
    cluster.open(1, 3, "c");
    assert_eq!(unreadable(&mut cluster, 3), Vec::from_iter(LOST));
    assert_replicas_equal(&cluster, clone, &[1, 2, 3]);
    assert_eq!(cluster.metad.chunks(clone), before, "no replica was dropped");
}

#[test]
fn a_resync_copies_marks_at_its_first_attempt() {
    let (mut cluster, branch) = with_data(3);
    cluster.kill(3);
    cluster.execute(1, 1, mark(LOST), LIMIT).unwrap();
    cluster.start(3);
    wait_healthy(&mut cluster, branch);

    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
    assert_eq!(cluster.block(3, branch, CHUNK, LOST.start), MARK);
    let attempts = cluster.count_notices(|notice| {
        matches!(notice, Notice::Volume { notice: replication::event::Notice::ResyncStarted { .. }, .. })
    });
    assert_eq!(attempts, 1);
    assert_no_drive_is_blamed(&mut cluster, branch, &[1, 2, 3]);
}

#[test]
fn a_drain_and_a_rebuild_copy_marks_and_erase_the_old_replicas() {
    let (mut cluster, branch) = with_data(5);
    cluster.execute(1, 1, mark(LOST), LIMIT).unwrap();
    let is_on = |cluster: &Cluster, node| {
        cluster.metad.chunks(branch)[0].members.iter().any(|member| member.location.node == NodeId(node))
    };

    cluster.metad.apply(stored::NodeDrain { node: NodeId(2), drain: true });
    cluster.wait_for(LIMIT, |cluster| !is_on(cluster, 2) && cluster.metad.state.garbage_drives().is_empty());

    cluster.metad.set(Setting::DownOut(10_000));
    cluster.kill(3);
    cluster.wait_for(LIMIT, |cluster| !is_on(cluster, 3) && cluster.metad.is_healthy(branch));
    cluster.start(3);
    cluster.wait_for(LIMIT, |cluster| cluster.metad.state.garbage_drives().is_empty());

    assert_replicas_equal(&cluster, branch, &[1, 4, 5]);
    assert_eq!(unreadable(&mut cluster, 1), Vec::from_iter(LOST));
    assert!(cluster.metad.state.is_damaged(branch));
    assert_no_drive_is_blamed(&mut cluster, branch, &[1, 4, 5]);
}

/// A store tracks 65 MiB of a branch's bad blocks.
#[test]
fn a_large_loss_is_shown_in_full_and_leaves_room_for_repairs() {
    const LOST_BLOCKS: u32 = 70 * 256;
    let mut cluster = Cluster::with_drive_size(3, 256 << 20);
    cluster.run(Span::millis(300));
    let branch = cluster.metad.create("v", 80 << 20, &[1, 2, 3]);
    wait_created(&mut cluster, branch, 1);
    cluster.open(1, 1, "v");
    let sent = cluster.seen.bytes_sent;
    cluster.execute(1, 1, mark(0..LOST_BLOCKS), LIMIT).unwrap();
    assert!(cluster.seen.bytes_sent - sent < offset(LOST_BLOCKS) / 50, "a mark has no payload");

    cluster.wait_for(LIMIT, |cluster| {
        let regions = cluster.metad.state.lost_regions(branch);
        let runs = cluster.metad.state.lost_runs(branch).iter();
        let outside = runs.filter(|run| regions.iter().all(|region| region.chunk != run.chunk));
        outside.chain(regions).map(|run| run.blocks.count).sum::<u32>() == LOST_BLOCKS
    });

    cluster.write(1, 1, offset(LOST_BLOCKS), &[1; 4096]);
    cluster.wait_for(LIMIT, |cluster| cluster.store(3).is_idle());
    let stored_at = cluster.store(3).data_offset(branch, ChunkIndex(LOST_BLOCKS / 4096), LOST_BLOCKS % 4096);
    cluster.host(3).media[0].flip_bit(stored_at.unwrap(), 5);
    scrub(&mut cluster, &[3]);
    cluster.wait_for(LIMIT, |cluster| cluster.store(3).usage().blocks_repaired == 1);
    assert_eq!(cluster.store(3).usage().bad_blocks_found, 1, "the block was tracked");
}

#[test]
fn a_mark_needs_whole_blocks_a_volume_and_feature_level_15() {
    let (mut cluster, branch) = with_data(3);
    for (offset, len) in [(512, 4096), (0, 512), (1 << 24, 4096)] {
        let result = cluster.execute(1, 1, GuestOp::MarkLost { offset, len, fua: false }, LIMIT);
        assert_eq!(result.unwrap_err(), GuestError::Invalid);
    }

    take_snapshot(&mut cluster, branch, "s");
    cluster.open(1, 2, "v@s");
    assert_eq!(cluster.execute(1, 2, mark(LOST), LIMIT).unwrap_err(), GuestError::ReadOnly);

    cluster.inject(1, Event::Watch(WatchUpdate::FeatureLevel(FeatureLevel::FIRST)));
    assert_eq!(cluster.execute(1, 1, mark(LOST), LIMIT).unwrap_err(), GuestError::Unsupported);
    assert_eq!(unreadable(&mut cluster, 1), NONE);
}
