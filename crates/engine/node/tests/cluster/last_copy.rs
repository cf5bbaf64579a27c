//! No move erases the last intact version of a block (`docs/internals/consistency.md#erasing-replicas`).
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use crate::restarts::with_copies;
use schema::rpc;
use schema::v1;

const CHUNK: ChunkIndex = ChunkIndex(0);
const BLOCKS: u32 = 40;
const BYTES: u32 = BLOCKS * 4096;
const LIMIT: Span = Span::secs(180);

fn write_data(cluster: &mut Cluster, seed: u8) -> Vec<u8> {
    let data = pattern(seed, BYTES as usize);
    cluster.write(1, 1, 0, &data);
    cluster.execute(1, 1, GuestOp::Flush, Span::secs(5)).unwrap();
    data
}

/// Returns the place of a block on a node's drive, once the cleaner can no longer move it.
fn offset_of(cluster: &mut Cluster, node: u32, branch: BranchId, block: u32, view: View) -> u64 {
    cluster.wait_for(LIMIT, |cluster| cluster.store(node).is_idle());
    cluster.store(node).data_offset_in(branch, CHUNK, block, view).unwrap()
}

fn corrupt(cluster: &mut Cluster, node: u32, branch: BranchId, block: u32, view: View) {
    let offset = offset_of(cluster, node, branch, block, view);
    cluster.host(node).media[0].flip_bit(offset, 5);
}

fn fail_reads(cluster: &mut Cluster, node: u32, branch: BranchId) {
    for block in 0..BLOCKS {
        let offset = offset_of(cluster, node, branch, block, View::Head);
        cluster.host(node).media[0].make_unreadable(offset);
    }
}

fn in_sync_nodes(cluster: &Cluster, branch: BranchId) -> Vec<u32> {
    cluster.metad.chunks(branch)[0].in_sync().map(|member| member.location.node.0).collect()
}

fn has_left(cluster: &Cluster, branch: BranchId, node: u32) -> bool {
    cluster.metad.chunks(branch)[0].members.iter().all(|member| member.location.node != NodeId(node))
}

fn has_replica(cluster: &Cluster, branch: BranchId, node: u32) -> bool {
    cluster.store(node).block(branch, CHUNK, 0, View::Head, cluster.medium(node)).is_some()
}

fn codes(cluster: &mut Cluster) -> Vec<String> {
    let status = cluster.metad.call(rpc::Status, v1::StatusRequest {});
    status.checks.into_iter().map(|check| check.code).collect()
}

/// Waits until the removed replicas are erased, and checks that every in-sync replica has every block of `view` intact.
#[track_caller]
fn assert_heals(cluster: &mut Cluster, branch: BranchId, view: View, data: &[u8]) {
    cluster.wait_for(LIMIT, |cluster| {
        let state = &cluster.metad.state;
        state.garbage_drives().is_empty() && !state.is_damaged(branch) && cluster.metad.is_healthy(branch)
    });
    for node in in_sync_nodes(cluster, branch) {
        let medium = cluster.medium(node);
        for (block, expected) in (0..).zip(data.chunks(4096)) {
            let stored = cluster.store(node).read_block(branch, CHUNK, block, view, medium);
            assert!(stored.is_some_and(|stored| stored.bytes() == expected), "block {block} on node {node}");
        }
    }
}

/// Stops nodes 2 and 3 until the chunk has been rebuilt from node 1.
fn rebuild_from_node_1(cluster: &mut Cluster, branch: BranchId) {
    cluster.metad.set(Setting::DownOut(10_000));
    cluster.kill(2);
    cluster.kill(3);
    cluster.wait_for(LIMIT, |cluster| {
        has_left(cluster, branch, 2)
            && has_left(cluster, branch, 3)
            && in_sync_nodes(cluster, branch).len() == 3
    });
}

#[test]
fn hosts_that_return_after_a_rebuild_repair_the_block_that_it_could_not_read() {
    let (mut cluster, branch) = with_guest(7, 1);
    let data = write_data(&mut cluster, 1);
    corrupt(&mut cluster, 1, branch, 3, View::Head);
    rebuild_from_node_1(&mut cluster, branch);
    cluster.wait_for(LIMIT, |cluster| cluster.metad.state.is_damaged(branch));
    assert_eq!(cluster.read(1, 1, 4 * 4096, 4096), data[4 * 4096..5 * 4096]);

    // The targets were sent a bad block, which is not their fault.
    for drive in cluster.metad.call(rpc::ListDrives, v1::ListDrivesRequest::default()).drives {
        let is_blamed =
            drive.bad_blocks > 0 || cluster.metad.state.drive_errors(proto::DriveId(drive.id)).is_some();
        assert_eq!(is_blamed, drive.id == drive_of(1).0, "{drive:?}");
    }

    cluster.start(2);
    cluster.start(3);
    assert_heals(&mut cluster, branch, View::Head, &data);
    assert_eq!(cluster.read(1, 1, 0, BYTES), data);
}

#[test]
fn a_block_that_only_a_snapshot_has_is_repaired_from_a_replica_that_has_missed_writes() {
    let (mut cluster, branch) = with_guest(7, 1);
    let old = write_data(&mut cluster, 1);
    take_snapshot(&mut cluster, branch, "s");
    write_data(&mut cluster, 2);
    let snapshot = View::At(Generation(1));
    corrupt(&mut cluster, 1, branch, 3, snapshot);
    rebuild_from_node_1(&mut cluster, branch);
    let new = write_data(&mut cluster, 3);
    cluster.close(1, 1);

    cluster.start(3);
    cluster.wait_for(LIMIT, |cluster| !cluster.metad.state.garbage_drives().contains(&drive_of(3)));
    cluster.start(2);
    assert_heals(&mut cluster, branch, snapshot, &old);
    assert_heals(&mut cluster, branch, View::Head, &new);
}

#[test]
fn an_older_version_of_the_block_neither_repairs_it_nor_keeps_its_replica() {
    let (mut cluster, branch) = with_guest(7, 1);
    write_data(&mut cluster, 1);
    rebuild_from_node_1(&mut cluster, branch);
    write_data(&mut cluster, 2);
    for node in in_sync_nodes(&cluster, branch) {
        corrupt(&mut cluster, node, branch, 3, View::Head);
    }

    cluster.start(2);
    cluster.start(3);
    cluster.wait_for(LIMIT, |cluster| cluster.metad.state.garbage_drives().is_empty());
    let result = cluster.execute(1, 1, GuestOp::Read { offset: 3 * 4096, len: 4096 }, Span::secs(8));
    assert_eq!(result.unwrap_err(), GuestError::Io);
}

#[test]
fn a_stale_replica_repairs_the_only_in_sync_one() {
    let (mut cluster, branch) = with_copies(2, 1);
    let mut data = write_data(&mut cluster, 1);
    cluster.kill(2);
    // The write makes the replica stale, and makes its resync copy the extent of the bad block.
    data[..4096].fill(9);
    let write = cluster.submit_write(1, 1, 0, &data[..4096]);
    cluster.wait(1, write, LIMIT).unwrap();
    corrupt(&mut cluster, 1, branch, 3, View::Head);

    cluster.start(2);
    cluster.wait_for(LIMIT, |cluster| cluster.metad.is_healthy(branch));
    assert_eq!(cluster.read(1, 1, 0, BYTES), data);
    cluster.run(Span::secs(5));
    assert_heals(&mut cluster, branch, View::Head, &data);
}

#[test]
fn a_drain_keeps_an_only_copy_until_its_read_errors_have_passed() {
    let (mut cluster, branch) = with_copies(1, 1);
    let data = write_data(&mut cluster, 1);
    fail_reads(&mut cluster, 1, branch);
    cluster.metad.apply(stored::NodeDrain { node: NodeId(1), drain: true });
    cluster.wait_for(LIMIT, |cluster| has_left(cluster, branch, 1));
    cluster.run(Span::secs(60));
    assert!(has_replica(&cluster, branch, 1) && cluster.metad.state.pending_jobs().next().is_some());
    assert!(codes(&mut cluster).contains(&"COPY_KEPT".to_owned()));

    cluster.host(1).media[0].make_all_readable();
    assert_heals(&mut cluster, branch, View::Head, &data);
    cluster.wait_for(LIMIT, |cluster| cluster.metad.state.pending_jobs().next().is_none());
}

#[test]
fn a_kept_replica_goes_when_its_blocks_are_overwritten() {
    let (mut cluster, branch) = with_copies(1, 1);
    write_data(&mut cluster, 1);
    fail_reads(&mut cluster, 1, branch);
    cluster.metad.apply(stored::NodeDrain { node: NodeId(1), drain: true });
    cluster.wait_for(LIMIT, |cluster| has_left(cluster, branch, 1));
    cluster.run(Span::secs(60));

    let data = write_data(&mut cluster, 2);
    assert_heals(&mut cluster, branch, View::Head, &data);
}

#[test]
fn fewer_copies_lose_no_block_to_bad_sectors_that_nothing_has_read() {
    let (mut cluster, branch) = with_guest(3, 1);
    let data = write_data(&mut cluster, 1);
    // Whichever replica stays, it needs one of the others.
    for node in 1..=3 {
        corrupt(&mut cluster, node, branch, node, View::Head);
    }

    let change = stored::ClassChange { copies: Some(1), min_in_sync: None };
    cluster.metad.apply(stored::VolumeSet {
        volume: cluster.metad.volume(branch),
        change,
        ..Default::default()
    });
    cluster.wait_for(LIMIT, |cluster| cluster.metad.chunks(branch)[0].members.len() == 1);
    assert_heals(&mut cluster, branch, View::Head, &data);
}

#[test]
fn a_loss_is_withdrawn_when_the_read_error_has_passed() {
    let (mut cluster, branch) = with_copies(1, 1);
    let data = write_data(&mut cluster, 1);
    fail_reads(&mut cluster, 1, branch);
    let result = cluster.execute(1, 1, GuestOp::Read { offset: 0, len: BYTES }, Span::secs(8));
    assert_eq!(result.unwrap_err(), GuestError::Io);
    cluster.wait_for(LIMIT, |cluster| cluster.metad.state.is_damaged(branch));

    cluster.host(1).media[0].make_all_readable();
    assert_heals(&mut cluster, branch, View::Head, &data);
}
