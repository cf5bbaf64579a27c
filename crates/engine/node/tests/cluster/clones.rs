//! Clones: they read unwritten blocks from the replicas of their parents, and leave the parents unchanged.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use replication::event::WaitReason;

/// Creates the volume `v` on nodes 1 to 3, writes it, takes the snapshot `s` and writes it again. Then
/// clones `s` as `c`. Returns the branches of `v` and `c`.
fn with_clone(nodes: u32, replica_nodes: &[u32]) -> (Cluster, BranchId, BranchId) {
    let (mut cluster, parent) = with_guest(nodes, 2);
    cluster.write(1, 1, (16 << 20) - 65_536, &pattern(1, 200_704));
    cluster.write(1, 1, 4096, &pattern(2, 8192));
    take_snapshot(&mut cluster, parent, "s");
    for block in 0..4 {
        cluster.write(1, 1, block * 4096, &pattern(9, 4096));
    }
    cluster.write(1, 1, (16 << 20) - 65_536, &pattern(8, 200_704));
    let clone = cluster.metad.create_clone(parent, "s", "c", 48 << 20, replica_nodes);
    wait_created(&mut cluster, clone, replica_nodes[0]);
    (cluster, parent, clone)
}

/// Returns the block status of the first `len` bytes of an export.
fn block_status(cluster: &mut Cluster, node: u32, export: u64, len: u64) -> Vec<BlockState> {
    let runs = cluster.map(node, export, GuestOp::Map { offset: 0, len }, Span::secs(4));
    runs.iter().flat_map(|r| (0..r.count).map(|_| r.state)).collect()
}

#[test]
fn clone_reads_as_its_snapshot_until_it_is_written() {
    let (mut cluster, _, _) = with_clone(6, &[4, 5, 6]);
    cluster.open(6, 6, "c");
    let first = pattern(1, 200_704);
    let second = pattern(2, 8192);
    for _ in 0..2 {
        assert!(cluster.read(6, 6, (16 << 20) - 65_536, 200_704) == first);
        assert!(cluster.read(6, 6, 0, 16_384) == [vec![0; 4096], second.clone(), vec![0; 4096]].concat());
    }
    // The clone is larger than its snapshot.
    assert!(cluster.read(6, 6, 47 << 20, 65_536) == vec![0; 65_536]);
    let block_states = block_status(&mut cluster, 6, 6, 48 << 20);
    assert_eq!(block_states.len(), 3 * 4096);
    assert_eq!(block_states.iter().filter(|s| **s == BlockState::Data).count(), 2 + 49);
    // Write one sector, discard a block and write a full block.
    cluster.write(6, 6, 4096 + 512, &[7; 512]);
    cluster.execute(6, 6, GuestOp::Discard { offset: 8192, len: 4096, fua: false }, Span::secs(2)).unwrap();
    cluster.write(6, 6, 12_288, &pattern(5, 4096));
    let mut expected = [vec![0; 4096], second[..4096].to_vec(), vec![0; 4096], pattern(5, 4096)].concat();
    expected[4096 + 512..4096 + 1024].fill(7);
    assert!(cluster.read(6, 6, 0, 16_384) == expected);
    // The parent and its snapshot are unchanged.
    assert!(cluster.read(1, 1, 4096, 4096) == pattern(9, 4096));
    cluster.open(2, 2, "v@s");
    assert!(cluster.read(2, 2, 4096, 8192) == second);
    // The clone's next session sees these changes.
    cluster.close(6, 6);
    cluster.run(Span::secs(6));
    cluster.open(4, 4, "c");
    assert!(cluster.read(4, 4, 0, 16_384) == expected);
    assert!(cluster.read(4, 4, (16 << 20) - 65_536, 200_704) == first);
}

#[test]
fn clone_serves_its_own_blocks_while_the_parent_is_unavailable() {
    let (mut cluster, _, _) = with_clone(6, &[4, 5, 6]);
    cluster.open(5, 5, "c");
    cluster.write(5, 5, 1 << 20, &pattern(4, 65_536));
    let second = pattern(2, 8192);
    for node in 1..=2 {
        cluster.kill(node);
        assert!(cluster.read(5, 5, 4096, 8192) == second, "another replica of the parent serves the read");
    }
    cluster.kill(3);
    // With all parent replicas down, requests that need uncached parent data must block.
    let blocked_read = cluster.submit(5, 5, GuestOp::Read { offset: (16 << 20) - 65_536, len: 65_536 });
    let partial_write = cluster.submit_write(5, 5, 4096 + 512, &[7; 512]);
    cluster.run(Span::secs(3));
    cluster.write(5, 5, (1 << 20) + 512, &[3; 512]);
    cluster.write(5, 5, 16_384, &pattern(6, 4096));
    let mut own = pattern(4, 65_536);
    own[512..1024].fill(3);
    assert!(cluster.read(5, 5, 1 << 20, 65_536) == own);
    cluster.execute(5, 5, GuestOp::Flush, Span::secs(2)).unwrap();
    assert!(
        cluster.result(5, blocked_read).is_none() && cluster.result(5, partial_write).is_none(),
        "the request must block rather than see zeroes"
    );
    let waiting = |notice: &Notice| matches!(notice, Notice::Volume { notice: replication::Notice::Waiting { reason }, .. } if *reason == WaitReason::Parent);
    assert_eq!(cluster.count_notices(waiting), 1);
    cluster.start(2);
    assert!(matches!(cluster.wait(5, blocked_read, Span::secs(8)), Ok(GuestReply::Read(_))));
    cluster.wait(5, partial_write, Span::secs(8)).unwrap();
    let mut expected = second;
    expected[512..1024].fill(7);
    assert!(cluster.read(5, 5, 4096, 8192) == expected);
    assert!(cluster.read(5, 5, (16 << 20) - 65_536, 200_704) == pattern(1, 200_704));
}

#[test]
fn nested_clone_survives_resync_and_takeover() {
    let (mut cluster, parent, clone) = with_clone(4, &[2, 3, 4]);
    cluster.open(4, 4, "c");
    cluster.write(4, 4, 8192, &pattern(5, 4096));
    cluster.write(4, 4, 40 << 20, &pattern(6, 4096));
    take_snapshot(&mut cluster, clone, "s2");
    cluster.write(4, 4, 8192, &pattern(7, 4096));
    let nested = cluster.metad.create_clone(clone, "s2", "d", 48 << 20, &[1, 2, 4]);
    wait_created(&mut cluster, nested, 1);
    cluster.open(1, 9, "d");
    let mut expected = [pattern(2, 4096), pattern(5, 4096)].concat();
    assert!(cluster.read(1, 9, 4096, 8192) == expected);
    assert!(cluster.read(1, 9, 40 << 20, 8192) == [pattern(6, 4096), vec![0; 4096]].concat());
    // One replica misses a discard and a partial write, and then returns.
    cluster.kill(4);
    cluster.execute(1, 9, GuestOp::Discard { offset: 8192, len: 4096, fua: false }, Span::secs(8)).unwrap();
    cluster.write(1, 9, 4096 + 1024, &[1; 512]);
    expected[4096..].fill(0);
    expected[1024..1536].fill(1);
    assert!(cluster.read(1, 9, 4096, 8192) == expected);
    cluster.start(4);
    // The session of `c` died with node 4, so metad resyncs it in a maintenance session.
    for branch in [parent, clone, nested] {
        wait_healthy(&mut cluster, branch);
    }
    cluster.run(Span::secs(2));
    assert_replicas_equal(&cluster, nested, &[1, 2, 4]);
    assert_replicas_equal(&cluster, clone, &[2, 3, 4]);
    // The session's node crashes. Recovery on another node must keep zeroed and absent blocks distinct.
    let ticket = cluster.submit_write(1, 9, 65_536, &pattern(3, 4096));
    cluster.run(Span::micros(120));
    let answered = cluster.result(9, ticket).is_some();
    cluster.kill(1);
    cluster.open(4, 10, "d");
    assert!(cluster.read(4, 10, 4096, 8192) == expected);
    let new = cluster.read(4, 10, 65_536, 4096);
    assert!(new == pattern(3, 4096) || !answered && new == vec![0; 4096]);
    assert!(cluster.read(4, 10, (16 << 20) - 65_536, 200_704) == pattern(1, 200_704));
    cluster.start(1);
    wait_healthy(&mut cluster, nested);
    cluster.run(Span::secs(1));
    assert_replicas_equal(&cluster, nested, &[1, 2, 4]);
}

#[test]
fn read_from_a_lost_parent_blocks_until_shutdown() {
    let (mut cluster, _, _) = with_clone(6, &[4, 5, 6]);
    for node in 1..=3 {
        cluster.kill(node);
    }
    cluster.open(5, 5, "c");
    let ticket = cluster.submit(5, 5, GuestOp::Read { offset: 4096, len: 4096 });
    cluster.run(Span::secs(5));
    assert!(cluster.result(5, ticket).is_none(), "the request must block rather than see zeroes");
    cluster.inject(5, Event::Shutdown);
    cluster.wait_for(Span::secs(20), |cluster| cluster.seen.stopped.contains(&NodeId(5)));
    assert!(matches!(cluster.result(5, ticket), None | Some(Err(GuestError::SessionClosed))));
}
