//! Tests of chunk membership: when a replica is dropped, resynced and promoted, and how replicas in doubt are
//! handled after a power loss. See `docs/internals/consistency.md#membership`.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proto::MemberState::{InSync, Stale};
use proto::control::MetaRequest;
use proto::control::SessionKind;
use proto::message::Request;
use proto::*;
use world::guest::*;
use world::metad::{Metad, configuration, location};
use world::*;

#[test]
fn a_write_completes_without_a_disconnected_member_only_after_metad_commits_the_drop() {
    let mut world = written_world(5, 1);
    world.crash(NodeId(3), false);
    let ticket = write(&mut world, 0, 5, 2);
    for _ in 0..100 {
        world.now = world.now + Span::millis(5);
        world.exchange(&[1, 2]);
        world.wake();
    }
    assert_eq!(world.meta_requests.len(), 1, "the drop is proposed once");
    assert_eq!(result_of(&world, ticket), None);
    // A lost response leaves the proposal undecided.
    let (host, token, request) = world.meta_requests.pop_front().unwrap();
    world.event(host, Event::Meta { token, response: control::MetaResponse::Unavailable });
    assert_eq!(result_of(&world, ticket), None);
    assert_eq!(world.hosts[0].session.required(0).len(), 3);
    assert_eq!(world.hosts[0].session.intersection(0).len(), 2);
    let decided = world.metad.apply(Epoch(1), &request);
    world.advance(Span::secs(1));
    let (host, token, retry) = world.meta_requests.pop_front().unwrap();
    assert_eq!(retry, request, "the same proposal is retried");
    world.event(host, Event::Meta { token, response: decided });
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert_eq!(state(&world, 0, 3), Some(Stale));
    assert_eq!(world.hosts[0].session.status().degraded_chunks, 1);
    // The remaining members receive the configuration immediately. There may be no further write to carry it,
    // and metad may be lost.
    for n in [1, 2] {
        let is_new_configuration = |r: &&Request| matches!(r, Request::Configure { configuration } if configuration.in_sync_count() == 2);
        assert!(sent(&world, 0, n).iter().any(is_new_configuration), "n{n}");
    }
}

#[test]
fn a_partitioned_session_drops_no_member() {
    let mut world = written_world(5, 1);
    world.disconnect(0, NodeId(2));
    world.disconnect(0, NodeId(3));
    let ticket = write(&mut world, 0, 5, 2);
    run(&mut world, 0, &[1], 200);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    assert_eq!(result_of(&world, ticket), None);
    assert!(world.hosts[0].session.wait_reasons().any(|r| r == WaitReason::Evidence));
    // metad reports one of the two drives down, so it can be dropped. The write still needs the other one.
    world.set_down_drives(vec![DriveId(30)]);
    run(&mut world, 0, &[1], 300);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 2);
    assert_eq!(result_of(&world, ticket), None, "the write waits for min_in_sync");
    world.set_down_drives(vec![]);
    world.run_rounds(400);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
}

#[test]
fn a_suspended_session_does_not_count_its_own_pause_against_members() {
    let mut world = written_world(5, 1);
    // Two members acknowledge and the third does not. The session's process is then suspended for 3 s.
    let ticket = write(&mut world, 0, 5, 2);
    run(&mut world, 0, &[1, 2], 10);
    world.advance(Span::secs(3));
    run(&mut world, 0, &[1, 2], 200);
    assert_eq!(state(&world, 0, 3), Some(InSync), "one second after resuming, the member is still in sync");
    run(&mut world, 0, &[1, 2], 300);
    assert_eq!(
        state(&world, 0, 3),
        Some(Stale),
        "the member is dropped after two seconds without a response"
    );
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
}

#[test]
fn simultaneous_disconnects_are_all_considered_before_a_drop() {
    let mut world = serving_world_with(Metad::with_chunks(1), 4);
    write(&mut world, 0, 5, 1);
    world.run_rounds(10);
    world.disconnect(0, NodeId(3));
    run(&mut world, 0, &[1, 2], 55);
    assert!(world.meta_requests.is_empty(), "the grace period has not ended");
    // The grace period ends at the moment when the session loses its other links.
    world.now = world.now + Span::millis(60);
    world.disconnect(0, NodeId(4));
    world.disconnect(0, NodeId(2));
    world.wake();
    let proposed =
        |q: &&(usize, u64, control::MetaRequest)| matches!(q.2, control::MetaRequest::Propose { .. });
    assert!(
        world.meta_requests.iter().find(proposed).is_none(),
        "no witness is left: {:?}",
        world.meta_requests
    );
    world.run_rounds(100);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
}

#[test]
fn members_with_overdue_responses_are_not_witnesses() {
    let mut world = written_world(5, 1);
    let ticket = write(&mut world, 0, 5, 2);
    run(&mut world, 0, &[1], 600);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    assert!(world.hosts[0].session.wait_reasons().any(|r| r == WaitReason::Evidence));
    run(&mut world, 0, &[1, 2], 100);
    assert_eq!(state(&world, 0, 3), Some(Stale));
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
}

/// Simulates a path to node 3 that loses large frames. Handshakes succeed, but each connection then times out
/// and is replaced immediately.
fn run_with_handshakes_only(world: &mut World, host: usize, times: usize) {
    for _ in 0..times {
        run(world, host, &[1, 2], 400);
        world.disconnect(host, NodeId(3));
        world.connect(host, NodeId(3));
    }
    run(world, host, &[1, 2], 20);
}

#[test]
fn a_member_that_only_completes_handshakes_is_dropped() {
    let mut world = written_world(5, 1);
    let ticket = write(&mut world, 0, 5, 2);
    run_with_handshakes_only(&mut world, 0, 1);
    assert_eq!(state(&world, 0, 3), Some(Stale));
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    // Session recovery waits longer, because a fence may have to wait for an older lease to expire.
    world.run_rounds(400);
    assert_eq!(state(&world, 0, 3), Some(InSync));
    world.kill_session(0);
    let host = world.attach(NodeId(1), SessionKind::Guest);
    (1..=3).for_each(|n| world.connect(host, NodeId(n)));
    run_with_handshakes_only(&mut world, host, 3);
    assert!(world.hosts[host].session.is_serving(), "{}", world.hosts[host].session.debug_summary());
    assert_eq!(state(&world, 0, 3), Some(Stale));
}

#[test]
fn a_proposed_drop_is_withdrawn_when_metad_reports_the_drive_up_again() {
    let mut world = written_world(5, 1);
    world.crash(NodeId(3), false);
    run(&mut world, 0, &[1, 2], 200);
    assert_eq!(state(&world, 0, 3), Some(Stale));
    // Node 2 disconnects too. metad reports it down, but considers it up again before the proposal arrives.
    world.set_down_drives(vec![DriveId(20), DriveId(30)]);
    world.metad.down = vec![DriveId(30)];
    world.disconnect(0, NodeId(2));
    run(&mut world, 0, &[1], 400);
    assert!(world.hosts[0].session.wait_reasons().all(|r| r != WaitReason::Undecided));
    // With no proposal pending, node 3 can be resynced and then act as a witness.
    world.set_down_drives(vec![]);
    world.start_node(3);
    run(&mut world, 0, &[1, 3], 600);
    assert_eq!((state(&world, 0, 2), state(&world, 0, 3)), (Some(Stale), Some(InSync)));
}

#[test]
fn below_min_in_sync_writes_wait_while_reads_and_flushes_continue() {
    let mut world = written_world(5, 1);
    world.set_down_drives(vec![DriveId(20), DriveId(30)]);
    world.crash(NodeId(2), false);
    world.crash(NodeId(3), false);
    run(&mut world, 0, &[1], 400);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 1);
    let ticket = write(&mut world, 0, 5, 2);
    let r = read(&mut world, 0, 5);
    let f = submit(&mut world, 0, GuestOp::Flush);
    run(&mut world, 0, &[1], 20);
    assert_eq!(
        (result_of(&world, ticket), result_of(&world, r), result_of(&world, f)),
        (None, Some(Ok(vec![1])), Some(Ok(vec![])))
    );
    assert!(world.hosts[0].session.status().waiting.is_some());
    world.set_down_drives(vec![]);
    world.run_rounds(400);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    world.check_replicas_equal().unwrap();
}

/// No part of the write is sent, and later writes that overlap it wait too. Otherwise a newer write to the
/// first half could be acknowledged, and then be overwritten when the next session repeats the entire write.
/// Newer writes may not overtake it either, because this session may be the one repeating it.
#[test]
fn a_write_that_spans_two_chunks_waits_for_both() {
    let mut world = serving_world_with(
        Metad::new(vec![configuration(1, &[1, 2, 3], 100), configuration(1, &[1, 4, 5], 100)]),
        5,
    );
    world.set_down_drives(vec![DriveId(40), DriveId(50)]);
    world.crash(NodeId(4), false);
    world.crash(NodeId(5), false);
    run(&mut world, 0, &[1, 2, 3], 400);
    assert_eq!(world.metad.chunks[1].in_sync_count(), 1);
    let both = GuestOp::Write { offset: 4095 * 4096, len: 8192, data: data(1, 2), fua: false };
    let both = submit(&mut world, 0, both);
    let newer = write(&mut world, 0, 4095, 2);
    let beside = write(&mut world, 0, 4094, 3);
    run(&mut world, 0, &[1, 2, 3], 20);
    let r = read(&mut world, 0, 4095);
    run(&mut world, 0, &[1, 2, 3], 20);
    assert_eq!(
        [both, newer, beside, r].map(|ticket| result_of(&world, ticket)),
        [None, None, Some(Ok(vec![])), Some(Ok(vec![0]))]
    );
    world.set_down_drives(vec![]);
    world.run_rounds(400);
    assert_eq!(result_of(&world, both), Some(Ok(vec![])));
    for (block, value) in [(4095, 2), (4096, 1)] {
        let r = read(&mut world, 0, block);
        world.run_rounds(10);
        assert_eq!(result_of(&world, r), Some(Ok(vec![value])), "{block}");
    }
}

#[test]
fn writes_fail_below_min_in_sync_if_the_class_does_not_wait() {
    let mut metad = Metad::with_chunks(1);
    metad.attached.settings.wait_when_degraded = false;
    let mut world = serving_world_with(metad, 3);
    world.set_down_drives(vec![DriveId(20), DriveId(30)]);
    world.crash(NodeId(2), false);
    world.crash(NodeId(3), false);
    let early = write(&mut world, 0, 5, 2);
    run(&mut world, 0, &[1], 400);
    let late = write(&mut world, 0, 5, 3);
    run(&mut world, 0, &[1], 10);
    assert_eq!(
        (result_of(&world, early), result_of(&world, late)),
        (Some(Err(GuestError::Io)), Some(Err(GuestError::Io)))
    );
}

#[test]
fn a_drive_that_reports_its_failure_is_dropped_without_further_witnesses() {
    let mut world = serving_world();
    world.metad.chunks[0].members[2].state = Stale;
    world.metad.chunks[0].number = ConfigNumber(2);
    world.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    world.drive_of(3).refuse_writes = Some(Refusal::DriveFailed);
    world.drive_of(2).refuse_writes = Some(Refusal::DriveFailed);
    run(&mut world, 0, &[1], 20);
    let ticket = write(&mut world, 0, 5, 2);
    run(&mut world, 0, &[1, 2], 100);
    assert_eq!(state(&world, 0, 2), Some(Stale));
    assert_eq!(result_of(&world, ticket), None, "the write waits for min_in_sync");
}

#[test]
fn a_write_refused_by_all_other_members_fails_once_the_disconnected_member_is_dropped() {
    let mut world = written_world(5, 1);
    world.refuse_writes(&[1, 2], Some(Refusal::NoSpace));
    let ticket = write(&mut world, 0, 5, 2);
    world.crash(NodeId(3), false);
    run(&mut world, 0, &[1, 2], 40);
    assert_eq!(result_of(&world, ticket), None, "node 3 may have applied the write");
    world.set_down_drives(vec![DriveId(30)]);
    run(&mut world, 0, &[1, 2], 300);
    assert_eq!(state(&world, 0, 3), Some(Stale));
    assert_eq!(result_of(&world, ticket), Some(Err(GuestError::NoSpace)));
    world.refuse_writes(&[1, 2], None);
    let ticket = write(&mut world, 0, 5, 3);
    run(&mut world, 0, &[1, 2], 20);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])), "the failed write has released its range lock");
}

#[test]
fn only_writes_that_were_not_sent_can_be_cancelled() {
    let mut world = written_world(5, 1);
    world.crash(NodeId(2), false);
    world.crash(NodeId(3), false);
    let sent = write(&mut world, 0, 5, 2);
    run(&mut world, 0, &[1], 20);
    world.set_down_drives(vec![DriveId(20), DriveId(30)]);
    run(&mut world, 0, &[1], 400);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 1);
    let waits = write(&mut world, 0, 5, 3);
    run(&mut world, 0, &[1], 20);
    assert_eq!(
        (result_of(&world, sent), result_of(&world, waits)),
        (None, None),
        "both writes wait for min_in_sync"
    );
    world.event(0, Event::Cancel { tickets: [sent, waits].into() });
    assert_eq!((result_of(&world, sent), result_of(&world, waits)), (None, Some(Err(GuestError::Cancelled))));
    world.set_down_drives(vec![]);
    world.run_rounds(400);
    assert_eq!(result_of(&world, sent), Some(Ok(vec![])));
    let ticket = read(&mut world, 0, 5);
    world.run_rounds(10);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![2])), "the cancelled write had no effect");
    assert!(world.hosts[0].session.wait_reasons().next().is_none());
}

#[test]
fn a_returning_member_is_resynced_and_promoted_in_three_steps() {
    let mut world = serving_world();
    for b in 0..4 {
        write(&mut world, 0, b, b + 1);
    }
    world.run_rounds(10);
    world.crash(NodeId(3), false);
    run(&mut world, 0, &[1, 2], 100);
    assert_eq!(state(&world, 0, 3), Some(Stale));
    let ticket = write(&mut world, 0, 1, 99);
    run(&mut world, 0, &[1, 2], 5);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    let v0 = world.hosts[0].session.submitted().next();
    world.start_node(3);
    world.connect(0, NodeId(3));
    // The target receives writes from `v0` on, and is not required until it has fetched everything.
    let begin = |world: &World| sent(world, 0, 3).iter().any(|r| matches!(r, Request::ResyncBegin { .. }));
    for _ in 0..50 {
        if begin(&world) {
            break;
        }
        world.advance(Span::millis(10));
    }
    assert!(begin(&world));
    world.exchange(&[3]);
    assert!(sent(&world, 0, 3).iter().any(|r| matches!(r, Request::ResyncFetch { .. })));
    write(&mut world, 0, 2, 77);
    assert_eq!(versions(&world, 0, 3), [v0]);
    assert_eq!(world.hosts[0].session.required(0).len(), 2);
    world.run_rounds(60);
    assert_eq!(state(&world, 0, 3), Some(InSync));
    world.check_replicas_equal().unwrap();
    let moved = world.hosts[0].notices.iter().find_map(|n| match n {
        Notice::Promoted { bytes_moved, .. } => Some(*bytes_moved),
        _ => None,
    });
    assert_eq!(moved, Some(4096), "only block 1 is copied, because block 2 was written during the resync");
    assert!(
        world.nodes[&NodeId(3)].drives[0].stable.contains_key(&(0, 1)),
        "the target flushed before its promotion"
    );
}

#[test]
fn a_member_reported_down_is_resynced_only_if_writes_wait_for_it() {
    let mut world = written_world(5, 1);
    world.set_down_drives(vec![DriveId(30)]);
    world.crash(NodeId(3), false);
    run(&mut world, 0, &[1, 2], 100);
    assert_eq!(state(&world, 0, 3), Some(Stale));
    // The node is reachable again, but metad still reports it down, as it does for a flapping node.
    world.run_rounds(200);
    assert_eq!(state(&world, 0, 3), Some(Stale));
    world.set_down_drives(vec![DriveId(20), DriveId(30)]);
    world.crash(NodeId(2), false);
    run(&mut world, 0, &[1, 3], 400);
    assert_eq!((state(&world, 0, 2), state(&world, 0, 3)), (Some(Stale), Some(InSync)));
    world.set_down_drives(vec![]);
    world.run_rounds(400);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    world.check_replicas_equal().unwrap();
}

#[test]
fn the_session_polls_metad_about_a_member_reported_down() {
    let mut world = written_world(5, 1);
    world.set_down_drives(vec![DriveId(30)]);
    world.crash(NodeId(3), false);
    run(&mut world, 0, &[1, 2], 100);
    assert_eq!(state(&world, 0, 3), Some(Stale));
    // The drive is up again, but the session missed it, as if an older response had overwritten the
    // notification.
    world.metad.down.clear();
    world.run_rounds(1400);
    assert_eq!(state(&world, 0, 3), Some(InSync));
    world.check_replicas_equal().unwrap();
}

#[test]
fn a_changed_configuration_is_requested_until_metad_responds() {
    let mut world = serving_world_with(Metad::with_chunks(1), 4);
    world.run_rounds(10);
    let c = &mut world.metad.chunks[0];
    c.number = ConfigNumber(2);
    c.members.push(Member { location: location(4, 400), state: Stale });
    // Two notifications arrive in quick succession, and the first response is lost.
    world.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    world.metad_step(true);
    world.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    assert!(world.meta_requests.is_empty(), "the retry is delayed");
    for _ in 0..10 {
        world.advance(Span::millis(50));
        world.metad_step(true);
    }
    world.run_rounds(100);
    assert!(world.hosts[0].session.configuration(0).number >= ConfigNumber(2));
}

#[test]
fn a_new_replica_is_created_and_resynced_and_the_leaving_member_is_removed() {
    let mut world = serving_world_with(Metad::with_chunks(1), 4);
    write(&mut world, 0, 5, 6);
    world.run_rounds(10);
    let c = &mut world.metad.chunks[0];
    c.members[2].state = MemberState::Leaving;
    c.members.push(Member { location: location(4, 200), state: Stale });
    c.number = c.number.next();
    world.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    world.run_rounds(100);
    assert_eq!((state(&world, 0, 3), state(&world, 0, 4)), (None, Some(InSync)));
    assert_eq!(world.nodes[&NodeId(4)].drives[0].value(0, 5), 6);
    assert_eq!(world.metad.chunks[0].members.len(), 3);
}

#[test]
fn recovery_fences_a_drive_in_doubt_again_if_its_process_may_have_remounted_it() {
    let mut world = written_world(5, 1);
    world.kill_session(0);
    world.power_off(&[1, 2, 3]);
    (1..=3).for_each(|node| world.start_node(node));
    let host = world.attach(NodeId(4), SessionKind::Guest);
    run(&mut world, host, &[1, 2], 400);
    assert!(world.hosts[host].session.wait_reasons().any(|reason| reason == WaitReason::Doubt));

    world.connect(host, NodeId(2));
    let sent = &world.hosts[host].links[&NodeId(2)].to_replica;
    assert!(sent.iter().any(|frame| matches!(frame.request, Request::Fence { .. })));
}

#[test]
fn a_member_in_doubt_is_dropped_and_resync_clears_the_doubt() {
    let mut world = written_world(5, 6);
    world.crash(NodeId(2), true);
    world.run_rounds(3);
    assert!(world.hosts[0].session.is_in_doubt(DriveId(20)));
    world.run_rounds(100);
    assert!(world.metad.chunks[0].number > ConfigNumber(2), "dropped and promoted");
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    assert!(!world.nodes[&NodeId(2)].drives[0].in_doubt && !world.hosts[0].session.is_in_doubt(DriveId(20)));
    world.check_replicas_equal().unwrap();
}

/// One of the drive's two replicas is resynced. The other is surplus, so it stays stale until metad removes
/// it.
#[test]
fn doubt_ends_when_the_last_stale_replica_is_removed() {
    let chunks = vec![configuration(1, &[1, 2, 3], 100), configuration(1, &[1, 2, 3, 4], 200)];
    let mut world = serving_world_with(Metad::new(chunks), 4);
    write(&mut world, 0, 5, 6);
    world.run_rounds(10);
    world.crash(NodeId(2), true);
    world.run_rounds(100);
    assert_eq!(world.metad.chunks.iter().map(Configuration::in_sync_count).collect::<Vec<_>>(), [3, 3]);
    assert!(world.hosts[0].session.is_in_doubt(DriveId(20)), "one of its replicas has not been resynced");
    let c = &mut world.metad.chunks[1];
    c.members.retain(|m| m.location.node != NodeId(2));
    c.number = c.number.next();
    world.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(1)] });
    world.run_rounds(20);
    assert!(!world.nodes[&NodeId(2)].drives[0].in_doubt && !world.hosts[0].session.is_in_doubt(DriveId(20)));
}

#[test]
fn a_total_power_loss_ends_the_session_and_the_next_one_keeps_flushed_writes() {
    let mut world = World::new(3, 4, Metad::with_chunks(1));
    world.start_guest(4);
    for b in 0..8 {
        write(&mut world, 0, b, 10 + b);
    }
    world.run_rounds(10);
    submit(&mut world, 0, GuestOp::Flush);
    world.run_rounds(10);
    for b in 0..8 {
        write(&mut world, 0, b, 20 + b);
    }
    world.run_rounds(10);
    world.power_off(&[1, 2, 3]);
    let ticket = read(&mut world, 0, 5);
    world.run_rounds(400);
    assert_eq!(world.hosts[0].closed, Some(CloseReason::Aborted));
    assert_eq!(result_of(&world, ticket), Some(Err(GuestError::SessionClosed)));
    let host = world.attach(NodeId(4), SessionKind::Guest);
    // Recovery needs a response from every member.
    run(&mut world, host, &[1, 2], 400);
    assert!(!world.hosts[host].session.is_serving());
    assert!(world.hosts[host].session.wait_reasons().any(|r| r == WaitReason::Doubt));
    assert!(world.metad.loss_reports.is_empty());
    world.run_rounds(100);
    assert!(world.hosts[host].session.is_serving());
    assert_eq!(
        world.metad.loss_reports,
        [world.hosts[host].epoch],
        "the loss was reported to metad before the doubt was cleared"
    );
    world.check_replicas_equal().unwrap();
    for b in 0..8u32 {
        let v = world.nodes[&NodeId(1)].drives[0].value(0, b);
        assert!(v == 10 + u64::from(b) || v == 20 + u64::from(b), "block {b}: {v}");
    }
    assert!(world.nodes.values().all(|n| !n.drives[0].in_doubt));
}

/// One member loses power, and the session prepares to continue with the other two. They then lose power too,
/// at each stage of the recovery.
#[test]
fn an_outvoted_member_is_needed_again_when_the_others_lose_power_too() {
    for rounds in 0..40 {
        let mut world = World::new(3, 4, Metad::with_chunks(1));
        world.start_guest(4);
        write(&mut world, 0, 5, 6);
        world.run_rounds(10);
        world.kill_session(0);
        world.crash(NodeId(2), true);
        world.start_node(2);
        let host = world.attach(NodeId(4), SessionKind::Guest);
        // No proposal reaches metad.
        world.withhold = |r| matches!(r, MetaRequest::Propose { .. });
        run(&mut world, host, &[1, 2, 3], rounds);
        world.meta_requests.retain(|q| !matches!(q.2, MetaRequest::Propose { .. }));
        world.power_off(&[1, 3]);
        world.withhold = |_| false;
        world.run_rounds(1000);
        assert!(
            world.hosts[host].session.is_serving(),
            "{rounds}: {}",
            world.hosts[host].session.debug_summary()
        );
        assert_eq!(world.metad.chunks[0].in_sync_count(), 3, "{rounds}");
        world.check_replicas_equal().unwrap();
    }
}

#[test]
fn recovery_stops_waiting_for_a_member_when_the_operator_accepts_the_loss() {
    // Either the waiting session learns of the decision, or a new session starts with it.
    for waits in [true, false] {
        let mut world = written_world(5, 1);
        submit(&mut world, 0, GuestOp::Flush);
        world.run_rounds(10);
        world.power_off(&[1, 2, 3]);
        world.kill_session(0);
        // Node 3 never returns.
        for n in 1..=2 {
            world.start_node(n);
        }
        world.set_down_drives(vec![DriveId(30)]);
        let mut host = world.attach(NodeId(1), SessionKind::Guest);
        run(&mut world, host, &[1, 2], 600);
        assert!(!world.hosts[host].session.is_serving());
        world.metad.accept_loss();
        if !waits {
            world.kill_session(host);
            host = world.attach(NodeId(1), SessionKind::Guest);
        }
        run(&mut world, host, &[1, 2], 600);
        assert!(world.hosts[host].session.is_serving());
        assert_eq!(world.nodes[&NodeId(1)].drives[0].value(0, 5), 1, "the flushed write survived");
        assert_eq!(world.metad.loss_reports, [world.hosts[host].epoch]);
    }
}

#[test]
fn a_member_is_promoted_only_after_the_others_have_flushed() {
    let mut world = written_world(5, 1);
    submit(&mut world, 0, GuestOp::Flush);
    world.run_rounds(10);
    world.crash(NodeId(3), false);
    world.drive_of(3).current.clear();
    run(&mut world, 0, &[1, 2], 100);
    // The block becomes zeroes. It is absent on node 3, so the resync finds no difference to copy.
    submit(&mut world, 0, GuestOp::Discard { offset: 5 * 4096, len: 4096, fua: false });
    world.run_rounds(400);
    assert_eq!(state(&world, 0, 3), Some(InSync));
    for n in 1..=2 {
        let d = &world.nodes[&NodeId(n)].drives[0];
        assert!(d.stable[&(0, 5)].zero, "the discard is durable on node {n}");
    }
}

/// The disconnected member can be dropped only with the returning member as a witness.
#[test]
fn a_disconnected_member_that_cannot_be_dropped_does_not_block_a_promotion() {
    let mut world = written_world(5, 1);
    world.set_down_drives(vec![DriveId(30)]);
    world.crash(NodeId(3), false);
    run(&mut world, 0, &[1, 2], 100);
    assert_eq!(state(&world, 0, 3), Some(Stale));
    write(&mut world, 0, 6, 2);
    run(&mut world, 0, &[1, 2], 5);
    world.set_down_drives(vec![]);
    world.start_node(3);
    world.disconnect(0, NodeId(2));
    // This write also waits for the disconnected member.
    let waits = write(&mut world, 0, 8, 9);
    run(&mut world, 0, &[1, 3], 1200);
    assert_eq!((state(&world, 0, 2), state(&world, 0, 3)), (Some(Stale), Some(InSync)));
    let ticket = write(&mut world, 0, 7, 3);
    run(&mut world, 0, &[1, 3], 20);
    assert_eq!([result_of(&world, waits), result_of(&world, ticket)], [Some(Ok(vec![])), Some(Ok(vec![]))]);
}

#[test]
fn a_running_guest_does_not_continue_after_a_possible_data_loss() {
    let mut world = World::new(3, 4, Metad::with_chunks(1));
    world.start_guest(4);
    write(&mut world, 0, 5, 1);
    world.run_rounds(10);
    // The guest's node is partitioned during the power loss. It then starts a new session for the same guest.
    world.partitioned = Some(NodeId(4));
    for n in 1..=3 {
        world.disconnect(0, NodeId(n));
        world.crash(NodeId(n), true);
    }
    world.kill_session(0);
    world.partitioned = None;
    let host = world.attach(NodeId(4), SessionKind::Guest);
    world.hosts[host].session.mark_guests_continuing();
    world.run_rounds(400);
    assert_eq!(world.hosts[host].closed, Some(CloseReason::PossibleDataLoss));
    assert!(
        world.metad.loss_reports.is_empty()
            && world.nodes.values().any(|n| n.drives.iter().any(|d| d.in_doubt))
    );
    // A newly started guest may use the surviving data.
    let host = world.attach(NodeId(4), SessionKind::Guest);
    world.run_rounds(400);
    assert!(world.hosts[host].session.is_serving());
    assert_eq!(world.metad.loss_reports, [world.hosts[host].epoch]);
}

#[test]
fn a_slow_replica_is_dropped_and_returns_after_a_holdoff() {
    let mut world = written_world(5, 1);
    let start = world.now;
    let mut value = 1;
    let mut next = None;
    // Write at queue depth 1. Node 3 acknowledges each write after 140 ms.
    world.drive_of(3).service_micros = 140_000;
    let mut since = start;
    while state(&world, 0, 3) == Some(InSync) {
        assert!(world.now.since(start) < Span::secs(5), "the slow replica was not dropped");
        if next.is_none_or(|ticket| result_of(&world, ticket).is_some()) {
            value += 1;
            next = Some(write(&mut world, 0, 5, value));
            since = world.now;
        }
        let late = world.now.since(since) >= Span::millis(140);
        run(&mut world, 0, if late { &[1, 2, 3] } else { &[1, 2] }, 1);
    }
    // Without load the replica responds promptly. That does not prove that it recovered, so the holdoff
    // applies.
    let dropped = world.now;
    while state(&world, 0, 3) != Some(InSync) {
        assert!(world.now.since(dropped) < Span::secs(40), "the replica was never promoted");
        run(&mut world, 0, &[1, 2, 3], 1);
    }
    assert!(world.now.since(dropped) >= Span::secs(30), "{:?}", world.now.since(dropped));
}

/// Covers rules of `docs/internals/consistency.md#resync` that random walks rarely reach. At each stage of
/// the resync, the target stalls while the other members handle a write and a flush.
#[test]
fn a_resync_target_stores_the_epoch_before_writes_and_flushes_before_promotion() {
    let mut begun = 0;
    let mut required = 0;
    for steps in 0..80 {
        let mut world = serving_world();
        world.crash(NodeId(3), false);
        write(&mut world, 0, 1, 7);
        run(&mut world, 0, &[1, 2], 100);
        world.start_node(3);
        world.connect(0, NodeId(3));
        run(&mut world, 0, &[1, 2, 3], steps);
        let begins = sent(&world, 0, 3).iter().any(|r| matches!(r, Request::ResyncBegin { .. }));
        begun += u32::from(begins);
        write(&mut world, 0, 2, 8);
        assert!(
            !begins || versions(&world, 0, 3).is_empty(),
            "{steps}: a write was sent before the epoch was stored"
        );
        // The target acknowledges writes but completes no flush.
        for _ in 0..5 {
            world.exchange(&[3]);
            run(&mut world, 0, &[1, 2], 1);
        }
        let stale = |world: &World| state(world, 0, 3) == Some(Stale);
        let is_required = world.hosts[0].session.required(0).len() == 3;
        required += u32::from(is_required && stale(&world));
        let flush = submit(&mut world, 0, GuestOp::Flush);
        run(&mut world, 0, &[1, 2], 40);
        assert_eq!(
            result_of(&world, flush).is_none(),
            is_required,
            "{steps}: a flush waits for exactly the required replicas"
        );
        let flushed = world.drive(DriveId(30)).stable.contains_key(&(0, 1));
        assert!(stale(&world) || flushed, "{steps}: promoted before it flushed the fetched data");
    }
    assert!(begun > 0 && required > 0, "the test missed a stage of the resync: {begun}, {required}");
}

/// The other members lose power at each stage of dropping the full member. It is then the only member not in
/// doubt.
#[test]
fn a_member_that_was_full_is_needed_again_when_all_others_lose_power() {
    for (in_recovery, steps) in [true, false].into_iter().flat_map(|o| (0..40).map(move |s| (o, s))) {
        let mut world = written_world(5, 1);
        world.drive(DriveId(10)).refuse_writes = Some(Refusal::NoSpace);
        write(&mut world, 0, 5, 2);
        let mut host = 0;
        if in_recovery {
            while world.deliver_to_replica(0, NodeId(3)) {}
            world.kill_session(0);
            host = world.attach(NodeId(1), SessionKind::Guest);
        } else {
            world.exchange(&[3, 2, 1]);
        }
        world.run_rounds(steps);
        world.power_off(&[2, 3]);
        world.drive(DriveId(10)).refuse_writes = None;
        world.run_rounds(400);
        if world.hosts[host].closed.is_some() {
            host = world.attach(NodeId(1), SessionKind::Guest);
            world.run_rounds(400);
        }
        let ticket = write(&mut world, host, 5, 3);
        world.run_rounds(400);
        assert_eq!(result_of(&world, ticket), Some(Ok(vec![])), "in recovery: {in_recovery}, {steps} steps");
    }
}
