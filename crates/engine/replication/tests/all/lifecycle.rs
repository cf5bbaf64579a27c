//! Tests of how a session starts and ends: volume creation, fencing, reconciliation and closing. See
//! `docs/internals/consistency.md#session-recovery`.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proto::control::SessionKind;
use proto::message::Request;
use proto::*;
use world::guest::*;
use world::metad::{Metad, configuration};
use world::*;

/// Returns a world whose volume has `chunks` chunks that are placed, but not yet created on the drives.
fn world_before_creation(chunks: usize) -> World {
    let mut metad = Metad::new(vec![configuration(0, &[1, 2, 3], 100); chunks]);
    metad.attached.placement = Some(1);
    World::new(1, 3, metad)
}

#[test]
fn a_fenced_session_completes_all_requests_and_closes() {
    let mut world = serving_world();
    let ticket = write(&mut world, 0, 5, 1);
    world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(100);
    assert_eq!(world.hosts[0].closed, Some(CloseReason::Fenced));
    assert!(result_of(&world, ticket).is_some());
    let late = write(&mut world, 0, 5, 2);
    assert_eq!(result_of(&world, late), Some(Err(GuestError::SessionClosed)));
    assert!(world.hosts[1].session.is_serving());
}

#[test]
fn a_write_on_only_one_replica_is_reconciled_before_the_next_session_serves() {
    let mut world = written_world(5, 1);
    write(&mut world, 0, 5, 2);
    while world.deliver_to_replica(0, NodeId(3)) {}
    world.kill_session(0);
    let host = world.attach(NodeId(2), SessionKind::Guest);
    let early = read(&mut world, host, 5);
    run(&mut world, host, &[1, 2], 20);
    assert_eq!(result_of(&world, early), None, "node 3 has not responded to the fence");
    world.run_rounds(40);
    assert_eq!(result_of(&world, early), Some(Ok(vec![2])));
    world.check_replicas_equal().unwrap();
    assert!(
        world.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 5))),
        "the write was flushed before the session served"
    );
}

/// The only copy of an unacknowledged write is corrupt. It can never be read, so it counts as not having
/// happened.
#[test]
fn an_unacknowledged_write_without_an_intact_copy_is_rolled_back() {
    for before in [None, Some(7)] {
        let mut world = serving_world();
        write(&mut world, 0, if before.is_some() { 5 } else { 40 }, 7);
        world.run_rounds(10);
        write(&mut world, 0, 5, 2);
        while world.deliver_to_replica(0, NodeId(3)) {}
        world.kill_session(0);
        let only_copy = world.drive(DriveId(30)).current.get_mut(&(0, 5)).unwrap();
        only_copy.bad = true;
        only_copy.payload = None;
        let host = world.attach(NodeId(2), SessionKind::Guest);
        world.run_rounds(60);
        let read = read(&mut world, host, 5);
        world.run_rounds(10);
        assert_eq!(result_of(&world, read), Some(Ok(vec![before.unwrap_or(0)])));
        assert!(!world.drive(DriveId(30)).current[&(0, 5)].bad);
        world.check_replicas_equal().unwrap();
    }
}

#[test]
fn a_clean_close_leaves_nothing_to_reconcile() {
    let mut world = serving_world();
    let ticket = write(&mut world, 0, 5, 1);
    world.event(0, Event::Close);
    let late = write(&mut world, 0, 6, 1);
    world.run_rounds(20);
    assert_eq!(
        (result_of(&world, ticket), result_of(&world, late)),
        (Some(Ok(vec![])), Some(Err(GuestError::SessionClosed)))
    );
    assert_eq!(world.hosts[0].closed, Some(CloseReason::Clean));
    assert!(world.metad.detached_clean);
    assert!(world.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 5))));
    let host = world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(20);
    assert!(world.hosts[host].session.is_serving());
    assert!(!world.hosts[host].notices.iter().any(|n| matches!(n, Notice::Reconciled { .. })));
}

#[test]
fn a_close_that_cannot_finish_is_aborted() {
    let mut world = serving_world();
    let ticket = write(&mut world, 0, 5, 1);
    world.event(0, Event::Close);
    for _ in 0..100 {
        world.advance(Span::millis(100));
    }
    assert_eq!(world.hosts[0].closed, Some(CloseReason::Aborted));
    assert_eq!(result_of(&world, ticket), Some(Err(GuestError::SessionClosed)));
}

#[test]
fn a_volume_is_created_by_a_maintenance_session_that_then_closes() {
    let mut world = world_before_creation(3);
    let host = world.attach(NodeId(1), SessionKind::Maintenance);
    world.connect(host, NodeId(1));
    let creates: Vec<usize> = sent(&world, host, 1)
        .iter()
        .filter_map(|r| match r {
            Request::Create { chunks, .. } => Some(chunks.len()),
            _ => None,
        })
        .collect();
    assert_eq!(creates, [3], "one message for all chunks of a drive");
    world.run_rounds(600);
    assert_eq!(world.hosts[host].closed, Some(CloseReason::Clean));
    assert!(world.metad.chunks.iter().all(|c| c.number == ConfigNumber(1)));
    assert!(world.nodes.values().all(|n| n.drives[0].records.len() == 3));
    assert!(world.metad.failed_at_creation.is_empty());
}

#[test]
fn closing_during_volume_creation_leaves_the_volume_clean() {
    let begun = || {
        let mut world = world_before_creation(1);
        world.clean = true;
        let host = world.attach(NodeId(1), SessionKind::Maintenance);
        world.event(host, Event::Close);
        (world, host)
    };
    let (mut world, host) = begun();
    world.run_rounds(30);
    assert_eq!((world.hosts[host].closed, world.metad.detached_clean), (Some(CloseReason::Clean), true));
    // If no node is reachable, the close times out.
    let (mut world, host) = begun();
    let until = world.now + Span::millis(1500);
    while world.now < until {
        world.advance(Span::millis(100));
    }
    assert_eq!(world.hosts[host].closed, Some(CloseReason::Aborted));
}

#[test]
fn a_drive_that_fails_at_creation_is_reported() {
    let mut world = world_before_creation(1);
    let host = world.attach(NodeId(1), SessionKind::Maintenance);
    run(&mut world, host, &[1, 2], 500);
    assert_eq!(world.metad.failed_at_creation, [DriveId(30)]);
}

#[test]
fn creation_without_usable_drives_is_retried_once_a_second() {
    let mut world = world_before_creation(1);
    world.metad.creates_nothing = true;
    world.attach(NodeId(1), SessionKind::Maintenance);
    let until = world.now + Span::millis(3500);
    while world.now < until {
        world.run_rounds(1);
    }
    assert_eq!(world.metad.creation_requests, 4);
    world.metad.creates_nothing = false;
    world.run_rounds(400);
    assert!(world.metad.chunks.iter().all(|c| c.number == ConfigNumber(1)));
}

#[test]
fn a_maintenance_session_resyncs_and_closes() {
    let mut metad = Metad::with_chunks(1);
    metad.chunks[0].members[2].state = MemberState::Stale;
    let mut world = World::new(1, 3, metad);
    let host = world.attach(NodeId(1), SessionKind::Maintenance);
    world.run_rounds(600);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    assert_eq!(world.hosts[host].closed, Some(CloseReason::Clean));
}
