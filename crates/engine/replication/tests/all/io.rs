//! Tests of the session's I/O path: writes, reads, range locks, zeroing, flushes, full drives, repair and
//! verify. Each test checks which frames are sent and when the guest's request completes. See
//! `docs/internals/consistency.md#writes`.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proto::control::{SessionKind, SessionState};
use proto::message::{BlockState, Request};
use proto::*;
use world::guest::*;
use world::metad::Metad;
use world::*;

#[test]
fn a_write_goes_to_all_replicas_with_one_version_and_completes_when_all_acknowledge() {
    let mut world = serving_world();
    write(&mut world, 0, 8, 1);
    world.run_rounds(5);
    let ticket = write(&mut world, 0, 5, 42);
    let v: Vec<_> = (1..=3).map(|n| versions(&world, 0, n)).collect();
    assert_eq!(v[0].len(), 1);
    assert!(v.iter().all(|x| *x == v[0]), "{v:?}");
    run(&mut world, 0, &[1, 2], 3);
    assert_eq!(result_of(&world, ticket), None, "only two of three replicas have acknowledged");
    run(&mut world, 0, &[3], 2);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert!(world.nodes.values().all(|n| n.drives[0].value(0, 5) == 42));
    assert_eq!(world.hosts[0].session.watermarks().committed, v[0][0]);
}

#[test]
fn a_node_cannot_acknowledge_a_write_or_a_flush_for_another() {
    let mut world = written_world(8, 1);
    for op in [write_op(5, 42), GuestOp::Flush] {
        let ticket = submit(&mut world, 0, op);
        run(&mut world, 0, &[1, 2], 5);
        while world.deliver_to_replica(0, NodeId(3)) {}
        (0..5).for_each(|_| world.drive_steps(NodeId(3)));
        // Node 2 sends exact copies of node 3's replies before they arrive.
        let replies = world.hosts[0].links[&NodeId(3)].to_session.clone();
        replies.into_iter().for_each(|frame| world.event(0, Event::Reply { node: NodeId(2), frame }));
        assert_eq!(result_of(&world, ticket), None);
        while world.deliver_to_session(0, NodeId(3)) {}
        assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    }
}

#[test]
fn the_first_write_under_a_configuration_carries_it_once() {
    let mut world = serving_world();
    write(&mut world, 0, 1, 1);
    write(&mut world, 0, 2, 2);
    world.run_rounds(10);
    for n in world.nodes.values() {
        assert_eq!(n.drives[0].configurations_received, [(0, ConfigNumber(1))]);
    }
}

#[test]
fn only_overlapping_writes_wait_for_each_other() {
    let mut world = serving_world();
    write(&mut world, 0, 0, 9);
    world.run_rounds(5);
    write(&mut world, 0, 5, 1);
    let second = write(&mut world, 0, 5, 2);
    write(&mut world, 0, 6, 3);
    assert_eq!(versions(&world, 0, 2).len(), 2, "the second waits for the first");
    world.run_rounds(10);
    assert_eq!(result_of(&world, second), Some(Ok(vec![])));
    assert!(world.nodes.values().all(|n| n.drives[0].value(0, 5) == 2));
}

#[test]
fn a_read_waits_for_earlier_and_concurrent_overlapping_writes() {
    let mut world = written_world(5, 1);
    // While an overlapping write is in flight, the read is not sent.
    let first = write(&mut world, 0, 5, 2);
    let r = read(&mut world, 0, 5);
    assert!(!sent(&world, 0, 1).iter().any(|r| matches!(r, Request::Read { .. })));
    world.run_rounds(10);
    assert_eq!((result_of(&world, first), result_of(&world, r)), (Some(Ok(vec![])), Some(Ok(vec![2]))));
    // If a write is sent while the read is in flight, the read's completion waits for it.
    let r = read(&mut world, 0, 5);
    let over = write(&mut world, 0, 5, 3);
    run(&mut world, 0, &[1, 2], 3);
    assert_eq!((result_of(&world, r), result_of(&world, over)), (None, None));
    world.run_rounds(5);
    assert_eq!(result_of(&world, over), Some(Ok(vec![])));
    assert_eq!(result_of(&world, r), Some(Ok(vec![2])), "the read reached the replica before the write");
}

#[test]
fn a_read_waits_for_the_lease_of_every_member() {
    let mut world = written_world(5, 1);
    world.hosts[0].leases.0.remove(&NodeId(3));
    let r = read(&mut world, 0, 5);
    world.exchange(&[1, 2]);
    world.advance(Span::millis(400));
    assert_eq!(result_of(&world, r), None);
    world.advance(Span::millis(400));
    assert_eq!(world.hosts[0].session.wait_reasons().collect::<Vec<_>>(), [WaitReason::Lease]);
    world.grant(0, NodeId(3));
    assert_eq!(result_of(&world, r), Some(Ok(vec![1])));
}

#[test]
fn sector_writes_are_merged_with_the_existing_blocks() {
    let mut world = serving_world();
    write(&mut world, 0, 15, 7);
    write(&mut world, 0, 16, 8);
    world.run_rounds(10);
    // Write from the last sector of block 15 to the first of block 17. This spans three blocks and two
    // extents.
    let data = GuestData { payload: Payload::copy_of(&[0xee; 3 * 4096]) };
    let op = GuestOp::Write { offset: 16 * 4096 - 512, len: 512 + 4096 + 512, data, fua: false };
    let ticket = submit(&mut world, 0, op);
    world.run_rounds(20);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    for n in world.nodes.values() {
        let d = &n.drives[0];
        let block = |b| d.current[&(0, b)].payload.clone().unwrap().bytes().to_vec();
        assert_eq!(d.value(0, 15), 7);
        assert_eq!((block(15)[4096 - 513], block(15)[4096 - 512]), (0, 0xee));
        assert!(block(16).iter().all(|&b| b == 0xee));
        assert_eq!((block(17)[511], block(17)[512]), (0xee, 0), "the rest of an absent block is zeroes");
    }
}

#[test]
fn write_zeroes_has_sector_granularity_and_discard_has_block_granularity() {
    let mut world = serving_world();
    for b in 3..8 {
        write(&mut world, 0, b, b);
    }
    world.run_rounds(10);
    let len = 2 * 4096;
    let ticket = submit(&mut world, 0, GuestOp::Discard { offset: 3 * 4096 + 512, len, fua: false });
    world.run_rounds(10);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    let values =
        |world: &World| (3..8).map(|b| world.nodes[&NodeId(2)].drives[0].value(0, b)).collect::<Vec<_>>();
    assert_eq!(values(&world), [3, 0, 5, 6, 7]);
    let ticket = submit(&mut world, 0, zeroes_op(5 * 4096 + 512, len));
    world.run_rounds(10);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert_eq!(
        values(&world),
        [3, 0, 5, 0, 0],
        "the first sector of block 7, which holds its value, was zeroed"
    );
    let r = submit(&mut world, 0, GuestOp::Read { offset: 3 * 4096, len: 5 * 4096 });
    world.run_rounds(10);
    assert_eq!(result_of(&world, r), Some(Ok(vec![3, 0, 5, 0, 0])));
}

#[test]
fn write_zeroes_with_no_hole_allocates_every_affected_block() {
    let mut world = serving_world();
    let old = GuestData { payload: Payload::copy_of(&[0xee; 4096]) };
    submit(&mut world, 0, GuestOp::Write { offset: 20 * 4096, len: 4096, data: old, fua: false });
    world.run_rounds(10);
    // Zero from the middle of block 3 to the first sector of block 20. The range crosses an extent boundary
    // and is mostly unallocated.
    let offset = 3 * 4096 + 2048;
    let len = 17 * 4096 - 2048 + 512;
    let ticket = submit(&mut world, 0, GuestOp::WriteZeroes { offset, len, fua: false, no_hole: true });
    world.run_rounds(20);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    for n in world.nodes.values() {
        let d = &n.drives[0];
        for b in 3..21 {
            let data = d.current.get(&(0, b)).and_then(|b| b.payload.as_ref());
            assert!(
                data.is_some_and(|p| p.bytes()[..512].iter().all(|b| *b == 0)),
                "block {b} is allocated and zeroed"
            );
        }
        assert!(!d.current.contains_key(&(0, 2)) && !d.current.contains_key(&(0, 21)));
        let kept = &d.current[&(0, 20)].payload.as_ref().unwrap().bytes()[512..];
        assert!(kept.iter().all(|b| *b == 0xee), "the data after the range is unchanged");
    }
}

/// Returns the number of flush requests in transit to all nodes.
fn flushes(world: &World) -> usize {
    (1..=3).map(|n| sent(world, 0, n).iter().filter(|r| matches!(r, Request::Flush)).count()).sum()
}

#[test]
fn a_flush_reaches_every_drive_and_a_repeated_flush_sends_nothing() {
    let mut world = written_world(5, 1);
    let f = submit(&mut world, 0, GuestOp::Flush);
    assert_eq!(flushes(&world), 3);
    run(&mut world, 0, &[1, 2], 5);
    assert_eq!(result_of(&world, f), None);
    world.run_rounds(5);
    assert_eq!(result_of(&world, f), Some(Ok(vec![])));
    assert!(world.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 5))));
    let f = submit(&mut world, 0, GuestOp::Flush);
    assert_eq!((flushes(&world), result_of(&world, f)), (0, Some(Ok(vec![]))));
    let watermarks = world.hosts[0].session.watermarks();
    assert_eq!(watermarks.durable, watermarks.committed);
}

#[test]
fn the_first_flush_of_a_session_reaches_the_drives_although_it_wrote_nothing() {
    let mut world = serving_world();
    let f = submit(&mut world, 0, GuestOp::Flush);
    assert_eq!((flushes(&world), result_of(&world, f)), (3, None));
    world.run_rounds(5);
    assert_eq!(result_of(&world, f), Some(Ok(vec![])));
}

#[test]
fn a_fua_write_completes_after_a_flush() {
    let mut world = serving_world();
    let op = GuestOp::Write { offset: 0, len: 4096, data: data(4, 1), fua: true };
    let ticket = submit(&mut world, 0, op);
    world.run_rounds(20);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert!(world.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 0))));
}

#[test]
fn a_write_through_volume_flushes_every_write() {
    let mut metad = Metad::with_chunks(1);
    metad.write_through();
    let mut world = serving_world_with(metad, 3);
    let ticket = write(&mut world, 0, 0, 1);
    world.run_rounds(20);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert!(world.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 0))));
}

#[test]
fn unacknowledged_writes_are_resent_with_the_same_versions_after_a_reconnect() {
    let mut world = serving_world();
    write(&mut world, 0, 8, 1);
    world.run_rounds(5);
    let ticket = write(&mut world, 0, 5, 1);
    let before = versions(&world, 0, 3);
    assert_eq!(before.len(), 1);
    run(&mut world, 0, &[1, 2], 3);
    world.disconnect(0, NodeId(3));
    world.connect(0, NodeId(3));
    assert_eq!(versions(&world, 0, 3), before);
    assert!(versions(&world, 0, 1).is_empty(), "the others have acknowledged");
    world.run_rounds(5);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
}

#[test]
fn a_write_without_space_fails_before_it_is_sent() {
    let mut world = written_world(5, 1);
    world.drive_of(2).full = true;
    // Start a new session, which holds no credits.
    world.kill_session(0);
    let host = world.attach(NodeId(1), SessionKind::Guest);
    world.run_rounds(40);
    let old = write(&mut world, host, 5, 2);
    world.run_rounds(20);
    assert_eq!(result_of(&world, old), Some(Ok(vec![])), "overwriting an allocated block needs no space");
    let far = write(&mut world, host, 4000, 1);
    // The session asks metad whether space can be freed, and probes again at its next tick.
    world.run_rounds(60);
    assert_eq!(result_of(&world, far), Some(Err(GuestError::NoSpace)));
    assert!(world.nodes.values().all(|n| !n.drives[0].current.contains_key(&(0, 4000))));
    let ticket = submit(&mut world, host, GuestOp::Discard { offset: 5 * 4096, len: 4096, fua: false });
    world.run_rounds(20);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])), "a discard needs no credit");
}

#[test]
fn a_write_fails_if_all_drives_are_full_and_a_single_full_drive_is_dropped() {
    let mut world = serving_world();
    world.refuse_writes(&[1, 2, 3], Some(Refusal::NoSpace));
    let ticket = write(&mut world, 0, 5, 1);
    world.run_rounds(20);
    assert_eq!(result_of(&world, ticket), Some(Err(GuestError::NoSpace)));
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    world.refuse_writes(&[1, 2], None);
    let ticket = write(&mut world, 0, 5, 2);
    world.run_rounds(60);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert!(world.metad.chunks[0].number > ConfigNumber(1), "the full replica was dropped");
}

#[test]
fn neither_of_two_full_drives_is_dropped() {
    let mut world = serving_world();
    world.refuse_writes(&[2, 3], Some(Refusal::NoSpace));
    let ticket = write(&mut world, 0, 5, 1);
    world.run_rounds(800);
    assert_eq!((result_of(&world, ticket), world.metad.chunks[0].in_sync_count()), (None, 3));
    assert!(world.hosts[0].session.wait_reasons().any(|r| r == WaitReason::Space));
    let diagnosis = world.hosts[0].session.diagnose_stall(world.now, proto::Time::ZERO);
    assert_eq!(diagnosis, (proto::control::health::StallCause::NoSpace, vec![NodeId(2), NodeId(3)]));
    world.drive(DriveId(20)).refuse_writes = None;
    world.run_rounds(60);
    assert_eq!(
        (result_of(&world, ticket), state(&world, 0, 2)),
        (Some(Ok(vec![])), Some(MemberState::InSync))
    );
    world.run_rounds(10);
    assert!(world.hosts[0].session.wait_reasons().next().is_none());
}

#[test]
fn resending_a_write_invalidates_its_earlier_refusal() {
    let mut world = written_world(8, 1);

    world.refuse_writes(&[1, 2, 3], Some(Refusal::NoSpace));
    let ticket = write(&mut world, 0, 5, 1);
    world.exchange(&[3]);
    world.disconnect(0, NodeId(3));
    world.connect(0, NodeId(3));
    world.drive(DriveId(30)).refuse_writes = None;
    while world.deliver_to_replica(0, NodeId(3)) {}
    // Node 3 has now applied the write. The other nodes' refusals arrive before its acknowledgement.
    world.exchange(&[1, 2]);
    assert_eq!(result_of(&world, ticket), None, "the write must not fail while in-sync replicas differ");
    world.refuse_writes(&[1, 2, 3], None);
    world.run_rounds(600);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    world.check_replicas_equal().unwrap();
}

#[test]
fn a_bad_block_is_read_elsewhere_and_repaired() {
    let mut world = written_world(5, 9);
    world.drive_of(1).current.get_mut(&(0, 5)).unwrap().bad = true;
    let r = submit(&mut world, 0, GuestOp::Read { offset: 4 * 4096, len: 3 * 4096 });
    world.run_rounds(20);
    assert_eq!(result_of(&world, r), Some(Ok(vec![0, 9, 0])));
    assert!(!world.nodes[&NodeId(1)].drives[0].current[&(0, 5)].bad);
    assert!(world.hosts[0].notices.contains(&Notice::Repaired {
        chunk: ChunkIndex(0),
        block: 5,
        drive: DriveId(10)
    }));
    // If a block is bad on all replicas, only reads of that block fail.
    for n in world.nodes.values_mut() {
        n.drives[0].current.get_mut(&(0, 5)).unwrap().bad = true;
    }
    let bad = read(&mut world, 0, 5);
    let good = read(&mut world, 0, 6);
    world.run_rounds(20);
    assert_eq!(
        (result_of(&world, bad), result_of(&world, good)),
        (Some(Err(GuestError::Io)), Some(Ok(vec![0])))
    );
}

#[test]
fn a_repair_neither_delays_nor_overwrites_a_newer_write() {
    let mut world = written_world(5, 9);
    let bad = &mut world.drive(DriveId(10)).current;
    bad.get_mut(&(0, 5)).unwrap().bad = true;
    read(&mut world, 0, 5);
    // Node 1 reports the bad block, and the session requests an intact copy.
    world.exchange(&[1]);
    let fetch_sent =
        |world: &World| [2, 3].iter().any(|n| !world.hosts[0].links[&NodeId(*n)].to_replica.is_empty());
    assert!(fetch_sent(&world), "a request went to another replica");
    for n in [2, 3] {
        while world.deliver_to_replica(0, NodeId(n)) {}
    }
    let newer = write(&mut world, 0, 5, 10);
    assert!(!versions(&world, 0, 1).is_empty(), "the write does not wait for the repair");
    world.run_rounds(40);
    assert_eq!(result_of(&world, newer), Some(Ok(vec![])));
    let r = read(&mut world, 0, 5);
    world.run_rounds(20);
    assert_eq!(result_of(&world, r), Some(Ok(vec![10])));
    world.check_replicas_equal().unwrap();
}

#[test]
fn verify_reports_the_extents_that_differ() {
    let mut world = serving_world();
    for b in 0..64 {
        write(&mut world, 0, b, b);
    }
    world.run_rounds(40);
    let verify = |world: &mut World| {
        let ticket = submit(world, 0, GuestOp::Verify { offset: 0, len: 16 << 20, repair: false });
        world.run_rounds(60);
        world.history.verified.get(&ticket).cloned().expect("the verify has completed")
    };
    assert_eq!(verify(&mut world), (vec![], 16 << 20));
    let d = world.drive_of(3);
    d.current.get_mut(&(0, 20)).unwrap().payload = Some(data(1234, 1).payload);
    assert_eq!(verify(&mut world), (vec![65536], 16 << 20));
}

#[test]
fn a_repair_overwrites_no_replica_if_nothing_shows_which_is_right() {
    let mut world = written_world(20, 1);
    world.run_rounds(40);
    // All three keep the version of the write, so neither a version nor a majority can decide.
    for node in [2, 3] {
        let payload = Some(data(node.into(), 1).payload);
        world.drive_of(node).current.get_mut(&(0, 20)).unwrap().payload = payload;
    }

    let ticket = submit(&mut world, 0, GuestOp::Verify { offset: 0, len: 16 << 20, repair: true });
    world.run_rounds(600);
    assert_eq!(world.history.verified[&ticket].0, [65536; 3]);
    assert_eq!([1, 2, 3].map(|node| world.drive_of(node).value(0, 20)), [1, 2, 3]);
}

#[test]
fn verify_skips_only_the_extents_that_no_replica_stores() {
    let mut world = serving_world();
    write(&mut world, 0, 0, 1);
    world.run_rounds(40);
    let covered_bytes = |world: &mut World| {
        let ticket = submit(world, 0, GuestOp::Verify { offset: 0, len: 1 << 20, repair: false });
        world.run_rounds(60);
        world.history.verified[&ticket].1
    };
    assert_eq!(covered_bytes(&mut world), 16 << 20);
    // One replica has a block at 5 MiB that the others lack.
    let drive = world.drive_of(3);
    let block = drive.current[&(0, 0)].clone();
    drive.current.insert((0, 5 * 256), block);
    assert_eq!(covered_bytes(&mut world), 5 << 20);
}

#[test]
fn block_status_is_returned_as_runs() {
    let mut world = written_world(2, 1);
    let ticket = submit(&mut world, 0, GuestOp::Map { offset: 0, len: 4 * 4096 });
    world.run_rounds(10);
    let runs = world.history.maps.get(&ticket).expect("the request has completed");
    let states: Vec<_> = runs.iter().map(|r| (r.count, r.state)).collect();
    let a = BlockState::Absent;
    let d = BlockState::Data;
    assert_eq!(states, [(1, a), (1, a), (1, d), (1, a)]);
}

#[test]
fn an_idle_session_sets_no_timer() {
    let mut world = serving_world();
    write(&mut world, 0, 5, 1);
    submit(&mut world, 0, GuestOp::Flush);
    world.run_rounds(500);
    assert_eq!(world.hosts[0].session.next_wake(), Time::NEVER);
    assert_eq!(world.hosts[0].session.status().state, SessionState::Serving);
    let watermarks = world.hosts[0].session.watermarks();
    assert!(
        world.nodes.values().all(|n| n.drives[0].watermarks == watermarks),
        "all drives received the watermarks"
    );
}

#[test]
fn a_wiped_drive_is_resynced_and_never_read_as_zeroes() {
    let mut world = written_world(5, 1);
    world.kill_session(0);
    let d = world.drive_of(1);
    *d = world::replica::Drive::new(DriveId(10));
    let host = world.attach(NodeId(1), SessionKind::Guest);
    let r = read(&mut world, host, 5);
    world.run_rounds(200);
    assert_eq!(result_of(&world, r), Some(Ok(vec![1])));
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3, "the replica was dropped, recreated and resynced");
    world.check_replicas_equal().unwrap();
}

/// The only member that applied the write is dropped. The others have refused it, but it was resent to one of
/// them, which may still apply it.
#[test]
fn a_write_does_not_fail_while_a_resend_is_in_flight() {
    let mut world = serving_world();
    world.refuse_writes(&[1, 2], Some(Refusal::NoSpace));
    let ticket = write(&mut world, 0, 5, 1);
    world.run_rounds(10);
    world.drive(DriveId(20)).refuse_writes = None;
    world.crash(NodeId(3), false);
    run(&mut world, 0, &[1], 200);
    assert_eq!((state(&world, 0, 3), result_of(&world, ticket)), (Some(MemberState::Stale), None));
    assert_eq!(versions(&world, 0, 2).len(), 1, "only one resend is in flight at a time");
    world.drive(DriveId(10)).refuse_writes = None;
    world.run_rounds(600);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    world.check_replicas_equal().unwrap();
}

#[test]
fn a_write_that_waits_for_space_completes_when_another_replica_is_resynced() {
    // Cover both cases: the full replica is the first resync source, or the other one is.
    for full in [1, 2] {
        let mut world = serving_world();
        world.crash(NodeId(3), false);
        run(&mut world, 0, &[1, 2], 100);
        world.drive(DriveId(full * 10)).refuse_writes = Some(Refusal::NoSpace);
        let ticket = write(&mut world, 0, 5, 1);
        run(&mut world, 0, &[1, 2], 100);
        assert_eq!((state(&world, 0, 3), result_of(&world, ticket)), (Some(MemberState::Stale), None));
        world.run_rounds(600);
        assert_eq!((result_of(&world, ticket), world.drive(DriveId(30)).value(0, 5)), (Some(Ok(vec![])), 1));
        world.check_replicas_equal().unwrap();
    }
}

#[test]
fn a_write_never_overtakes_a_long_write_of_the_same_bytes() {
    let mut world = written_world(0, 9);
    let long =
        submit(&mut world, 0, GuestOp::Write { offset: 0, len: 272 * 4096, data: data(1, 272), fua: true });
    let newer = write(&mut world, 0, 0, 2);
    for _ in 0..2000 {
        // One message at a time, so that the first extent is acknowledged long before the last.
        for node in (1..=3).map(NodeId) {
            world.deliver_to_replica(0, node);
            world.drive_steps(node);
            world.deliver_to_session(0, node);
        }
        if result_of(&world, long).is_some() {
            break;
        }
        let is_newer =
            |request: &&Request| matches!(request, Request::Write { payload, .. } if payload.bytes()[0] == 2);
        assert!(
            !sent(&world, 0, 1).iter().any(is_newer),
            "a repetition of the long write would undo this one"
        );
    }
    world.run_rounds(50);
    assert_eq!(result_of(&world, long), Some(Ok(vec![])));
    assert_eq!(result_of(&world, newer), Some(Ok(vec![])));
    assert!(world.nodes.values().all(|node| node.drives[0].value(0, 0) == 2));
}
