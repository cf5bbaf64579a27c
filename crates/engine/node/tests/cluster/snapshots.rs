//! Snapshots: sealing them under load, and reading them on nodes that hold no replica.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;

#[test]
fn snapshot_is_read_on_a_node_without_replicas_while_the_volume_is_written() {
    let (mut cluster, branch) = with_guest(4, 2);
    let first = pattern(1, 200_704);
    let second = pattern(2, 8192);
    cluster.write(1, 1, (16 << 20) - 65_536, &first);
    cluster.write(1, 1, 4096, &second);
    take_snapshot(&mut cluster, branch, "s");
    for block in 0..8 {
        cluster.write(1, 1, block * 4096, &pattern(9, 4096));
    }
    cluster.write(1, 1, (16 << 20) - 65_536, &pattern(8, 200_704));
    cluster.open(4, 7, "v@s");
    let info = cluster.seen.opened[&ExportId(7)].clone();
    assert!(info.read_only);
    assert_eq!((info.name.as_str(), info.geometry.size), ("v@s", 32 << 20));
    assert_eq!(cluster.read(4, 7, (16 << 20) - 65_536, 200_704), first);
    assert_eq!(cluster.read(4, 7, 0, 16_384), [vec![0; 4096], second.clone(), vec![0; 4096]].concat());
    assert_eq!(cluster.read(1, 1, 4096, 4096), pattern(9, 4096), "the volume has the newer data");
    // Block status works too.
    let runs = cluster.map(4, 7, GuestOp::Map { offset: 0, len: 32 << 20 }, Span::secs(2));
    let data: u32 = runs.iter().filter(|r| r.state == BlockState::Data).map(|r| r.count).sum();
    assert_eq!(data, 2 + 49);
    // Writes are refused.
    let ticket = cluster.submit_write(4, 7, 0, &second);
    assert_eq!(cluster.wait(7, ticket, Span::secs(1)).unwrap_err(), GuestError::ReadOnly);
    // The reader needs neither the volume's session nor metad.
    cluster.kill(1);
    cluster.metad.set_leader(false);
    assert_eq!(cluster.read(4, 7, 4096, 8192), second);
    cluster.close(4, 7);
    cluster.run(Span::millis(50));
    assert_eq!(cluster.node(4).pending_attachments().len(), 0);
}

#[test]
fn snapshot_reader_survives_the_crash_of_each_replica_in_turn() {
    let (mut cluster, branch) = with_nodes_and_volume(4, 1);
    cluster.open(4, 1, "v");
    let first = pattern(3, 65_536);
    cluster.write(4, 1, 0, &first);
    take_snapshot(&mut cluster, branch, "s");
    cluster.open(4, 2, "v@s");
    for node in 1..=3 {
        cluster.kill(node);
        let ticket = cluster.submit(4, 2, GuestOp::Read { offset: 0, len: 65_536 });
        cluster.run(Span::secs(1));
        assert!(cluster.result(2, ticket).is_some_and(Result::is_ok));
        assert_eq!(cluster.read(4, 2, 0, 65_536), first);
        cluster.start(node);
        cluster.run(Span::secs(2));
    }
}

#[test]
fn reading_a_deleted_snapshot_fails_instead_of_returning_zeroes() {
    let (mut cluster, branch) = with_guest(4, 1);
    cluster.write(1, 1, 0, &pattern(3, 4096));
    take_snapshot(&mut cluster, branch, "s");
    cluster.write(1, 1, 0, &pattern(4, 4096));
    cluster.open(4, 2, "v@s");
    assert_eq!(cluster.read(4, 2, 0, 4096), pattern(3, 4096));
    cluster.metad.delete_snapshot(branch, "s");
    cluster.run(Span::secs(2));
    let read = GuestOp::Read { offset: 0, len: 4096 };
    assert_eq!(cluster.execute(4, 2, read.clone(), Span::secs(3)).unwrap_err(), GuestError::Io);
    assert!(cluster.is_broken(2), "the export of a deleted snapshot breaks");
    assert_eq!(cluster.execute(4, 2, read, Span::secs(1)).unwrap_err(), GuestError::Io);
    cluster.request_open(4, 3, "v@s");
    cluster.run(Span::secs(1));
    assert_eq!(cluster.seen.refused[&ExportId(3)], ExportError::NoSuchSnapshot);
}

#[test]
fn snapshot_exports_are_independent_and_missing_snapshots_are_refused() {
    let (mut cluster, branch) = with_guest(3, 1);
    cluster.write(1, 1, 0, &pattern(3, 4096));
    cluster.request_open(2, 2, "v@s");
    cluster.request_open(2, 3, "u@s");
    cluster.run(Span::secs(1));
    assert_eq!(cluster.seen.refused[&ExportId(2)], ExportError::NoSuchSnapshot);
    assert_eq!(cluster.seen.refused[&ExportId(3)], ExportError::NoSuchVolume);
    take_snapshot(&mut cluster, branch, "s");
    cluster.open(2, 4, "v@s");
    cluster.open(2, 5, "v@s");
    cluster.close(2, 4);
    cluster.run(Span::secs(3));
    assert_eq!(cluster.read(2, 5, 0, 4096), pattern(3, 4096));
    cluster.inject(2, Event::Shutdown);
    cluster.wait_for(Span::secs(10), |cluster| cluster.seen.stopped.contains(&NodeId(2)));
}

#[test]
fn next_session_seals_the_snapshot_requested_from_a_crashed_one() {
    let (mut cluster, branch) = with_guest(3, 1);
    let first = pattern(5, 4096);
    cluster.write(1, 1, 0, &first);
    cluster.kill(1);
    cluster.metad.snapshot(branch, "s");
    cluster.open(2, 2, "v");
    cluster.write(2, 2, 0, &pattern(6, 4096));
    cluster.wait_for(Span::secs(5), |cluster| cluster.metad.is_sealed(branch, "s"));
    cluster.start(1);
    wait_healthy(&mut cluster, branch);
    cluster.run(Span::secs(1));
    cluster.open(1, 3, "v@s");
    assert_eq!(cluster.read(1, 3, 0, 4096), first);
    assert_eq!(cluster.read(2, 2, 0, 4096), pattern(6, 4096));
}

/// Returns the blocks among the first `count` that have changed since the generation `since`.
fn changed_blocks(cluster: &mut Cluster, node: u32, export: u64, count: u64, since: u32) -> Vec<u64> {
    let op = GuestOp::Changes { offset: 0, len: count * 4096, since: Generation(since) };
    let runs = cluster.map(node, export, op, Span::secs(2));
    let flags =
        runs.iter().flat_map(|r| std::iter::repeat_n(r.state != BlockState::Absent, r.count as usize));
    (0..).zip(flags).filter(|(_, c)| *c).map(|(i, _)| i).collect()
}

#[test]
fn sessions_and_readers_report_the_blocks_changed_since_a_snapshot() {
    let (mut cluster, branch) = with_guest(4, 2);
    let write =
        |cluster: &mut Cluster, block: u64, seed| cluster.write(1, 1, block * 4096, &pattern(seed, 4096));
    (0..6).for_each(|b| write(&mut cluster, b, 1));
    take_snapshot(&mut cluster, branch, "a");
    write(&mut cluster, 1, 2);
    write(&mut cluster, 40, 2);
    take_snapshot(&mut cluster, branch, "b");
    write(&mut cluster, 2, 3);
    cluster
        .execute(1, 1, GuestOp::Discard { offset: 3 * 4096, len: 4096, fua: false }, Span::secs(2))
        .unwrap();
    assert_eq!(changed_blocks(&mut cluster, 1, 1, 64, 1), [1, 2, 3, 40], "at the head, since a");
    assert_eq!(changed_blocks(&mut cluster, 1, 1, 64, 2), [2, 3], "since b");
    assert_eq!(
        changed_blocks(&mut cluster, 1, 1, 64, 0),
        [0, 1, 2, 3, 4, 5, 40],
        "since the creation of the volume"
    );
    cluster.open(4, 7, "v@b");
    assert_eq!(changed_blocks(&mut cluster, 4, 7, 64, 1), [1, 40]);
    let op = GuestOp::Changes { offset: 0, len: 4096, since: Generation(2) };
    assert_eq!(
        cluster.execute(4, 7, op, Span::secs(2)).unwrap_err(),
        GuestError::Invalid,
        "the base must be older than the snapshot"
    );
    cluster.metad.delete_snapshot(branch, "a");
    cluster.run(Span::secs(2));
    for (node, export) in [(1, 1), (4, 7)] {
        let op = GuestOp::Changes { offset: 0, len: 4096, since: Generation(1) };
        let result = cluster.execute(node, export, op, Span::secs(5));
        assert_eq!(result.unwrap_err(), GuestError::Io, "snapshot a is deleted");
    }
    assert_eq!(changed_blocks(&mut cluster, 1, 1, 64, 2), [2, 3], "snapshot b still exists");
}
