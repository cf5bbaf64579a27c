//! Tests of volumes with two copies, of changes to the number of copies, and of creation without all nodes. See
//! `docs/internals/consistency.md#number-of-copies`.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proto::MemberState::{InSync, Leaving, Stale};
use proto::control::{MetaRequest, SessionKind};
use proto::*;
use world::guest::*;
use world::metad::{Metad, configuration};
use world::*;

/// Returns a world of `nodes` nodes with a volume on nodes 1 and 2, and a serving session on node 1.
fn two_copies(nodes: u32) -> World {
    let mut metad = Metad::new(vec![configuration(1, &[1, 2], 100)]);
    metad.set_copies(2, 1);
    serving_world_with(metad, nodes)
}

/// Makes the first session look up its chunk, as metad does after a change.
fn notify_session(world: &mut World) {
    world.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
}

/// Lowers a three-copy volume to the one copy on `node`, as the planner does.
fn keep_only(world: &mut World, node: u32) {
    world.metad.set_copies(1, 1);
    let chunk = &mut world.metad.chunks[0];
    chunk.members.iter_mut().filter(|m| m.location.node != NodeId(node)).for_each(|m| m.state = Leaving);
    chunk.number = chunk.number.next();
    notify_session(world);
}

#[test]
fn a_write_completes_on_one_of_two_copies_only_after_the_other_is_committed_as_stale() {
    let mut world = two_copies(2);
    world.crash(NodeId(2), false);
    let ticket = write(&mut world, 0, 5, 2);
    run(&mut world, 0, &[1], 3000);
    assert_eq!((result_of(&world, ticket), state(&world, 0, 2)), (None, Some(InSync)), "no evidence");
    world.withhold = |request| matches!(request, MetaRequest::Propose { .. });
    world.set_down_drives(vec![DriveId(20)]);
    run(&mut world, 0, &[1], 200);
    assert_eq!(result_of(&world, ticket), None, "the drop is undecided");
    world.withhold = |_| false;
    run(&mut world, 0, &[1], 200);
    assert_eq!((result_of(&world, ticket), state(&world, 0, 2)), (Some(Ok(vec![])), Some(Stale)));
    world.set_down_drives(vec![]);
    world.run_rounds(400);
    assert_eq!((state(&world, 0, 2), world.drive_of(2).value(0, 5)), (Some(InSync), 2));
}

#[test]
fn a_two_copy_volume_attaches_without_a_node_that_is_down_but_never_on_its_stale_copy() {
    let mut world = two_copies(2);
    world.kill_session(0);
    world.crash(NodeId(2), false);
    world.metad.down = vec![DriveId(20)];
    let host = world.attach(NodeId(1), SessionKind::Guest);
    let ticket = write(&mut world, host, 5, 2);
    run(&mut world, host, &[1], 400);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));

    world.crash(NodeId(1), false);
    world.start_node(2);
    world.metad.down = vec![DriveId(10)];
    let host = world.attach(NodeId(2), SessionKind::Guest);
    let ticket = read(&mut world, host, 5);
    run(&mut world, host, &[2], 3000);
    assert_eq!((result_of(&world, ticket), state(&world, 0, 1)), (None, Some(InSync)));
    world.run_rounds(200);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![2])));
}

#[test]
fn a_third_node_breaks_the_tie_when_only_the_link_between_two_copies_fails() {
    let cut = |unreachable: &[u32], down: &[DriveId]| {
        let mut world = two_copies(3);
        world.set_down_drives(down.to_vec());
        unreachable.iter().for_each(|&node| world.disconnect(0, NodeId(node)));
        let ticket = write(&mut world, 0, 5, 2);
        run(&mut world, 0, &[1], 900);
        assert_eq!(state(&world, 0, 2), Some(InSync), "metad has time to find an isolated node");
        run(&mut world, 0, &[1], 400);
        (state(&world, 0, 2), result_of(&world, ticket))
    };
    assert_eq!(cut(&[2], &[]), (Some(Stale), Some(Ok(vec![]))));
    assert_eq!(cut(&[2, 3], &[]), (Some(InSync), None), "the session's own node is cut off");
    assert_eq!(cut(&[2], &[DriveId(10)]), (Some(InSync), None), "metad considers the session's side down");
}

#[test]
fn a_lower_minimum_releases_waiting_writes() {
    let mut metad = Metad::new(vec![configuration(1, &[1, 2], 100)]);
    metad.set_copies(2, 2);
    let mut world = serving_world_with(metad, 2);
    world.crash(NodeId(2), false);
    world.set_down_drives(vec![DriveId(20)]);
    let sent = write(&mut world, 0, 5, 1);
    run(&mut world, 0, &[1], 200);
    let parked = write(&mut world, 0, 6, 2);
    run(&mut world, 0, &[1], 200);
    assert_eq!([sent, parked].map(|ticket| result_of(&world, ticket)), [None, None]);
    world.metad.set_copies(2, 1);
    notify_session(&mut world);
    run(&mut world, 0, &[1], 100);
    assert_eq!([sent, parked].map(|ticket| result_of(&world, ticket)), [Some(Ok(vec![])), Some(Ok(vec![]))]);
}

#[test]
fn a_session_that_missed_a_higher_minimum_learns_it_with_the_next_drop() {
    let mut world = two_copies(2);
    world.metad.set_copies(3, 2);
    world.crash(NodeId(2), false);
    world.set_down_drives(vec![DriveId(20)]);
    let ticket = write(&mut world, 0, 5, 2);
    run(&mut world, 0, &[1], 400);
    assert_eq!((state(&world, 0, 2), result_of(&world, ticket)), (Some(Stale), None));
}

#[test]
fn surplus_replicas_are_removed_only_while_the_remaining_one_responds() {
    let mut world = written_world(5, 1);
    world.crash(NodeId(3), false);
    keep_only(&mut world, 3);
    run(&mut world, 0, &[1, 2], 400);
    assert_eq!([1, 2, 3].map(|node| state(&world, 0, node)), [Some(Leaving), Some(Leaving), Some(Stale)]);
    world.run_rounds(600);
    assert_eq!([1, 2, 3].map(|node| state(&world, 0, node)), [None, None, Some(InSync)]);
}

#[test]
fn surplus_replicas_stay_while_the_remaining_one_is_connected_but_grants_no_lease() {
    let mut world = written_world(5, 1);
    world.run_rounds(400);
    world.hosts[0].leases.0.remove(&NodeId(3));
    keep_only(&mut world, 3);
    run(&mut world, 0, &[1, 2], 200);
    assert_eq!([1, 2].map(|node| state(&world, 0, node)), [Some(Leaving); 2]);
    world.run_rounds(600);
    assert_eq!([1, 2, 3].map(|node| state(&world, 0, node)), [None, None, Some(InSync)]);
}

#[test]
fn a_new_guest_waits_for_the_only_replica_if_it_fell_silent_during_recovery() {
    let mut world = two_copies(3);
    world.crash(NodeId(1), false);
    world.set_down_drives(vec![DriveId(10)]);
    let host = world.attach(NodeId(3), SessionKind::Guest);
    run(&mut world, host, &[2, 3], 20);
    run(&mut world, host, &[3], 300);
    assert_eq!(state(&world, 0, 1), Some(Stale));
    assert!(!world.session().is_serving());
    run(&mut world, host, &[2, 3], 20);
    assert!(world.session().is_serving());
}

#[test]
fn a_removal_is_withdrawn_when_the_number_of_copies_is_raised_again() {
    let mut world = written_world(5, 1);
    world.withhold = |request| matches!(request, MetaRequest::Propose { .. });
    keep_only(&mut world, 1);
    world.take_withheld_request();
    world.metad.set_copies(3, 2);
    world.withhold = |_| false;
    world.run_rounds(1200);
    assert_eq!((world.session().undecided().count(), world.metad.chunks[0].in_sync_count()), (0, 3));
}

#[test]
fn creation_does_not_wait_for_a_drive_that_is_down() {
    let mut metad = Metad::new(vec![configuration(0, &[1, 2, 3], 100)]);
    metad.attached.placement = Some(1);
    metad.down = vec![DriveId(30)];
    let mut world = World::new(1, 3, metad);
    let host = world.attach(NodeId(1), SessionKind::Maintenance);
    run(&mut world, host, &[1, 2], 10);
    assert_eq!(world.metad.failed_at_creation, [DriveId(30)]);
}

#[test]
fn chunks_with_the_fewest_copies_are_resynced_first() {
    // Every chunk lacks its copy on node 3, and every third one that on node 2 too.
    let mut metad = Metad::with_chunks(36);
    for (index, chunk) in metad.chunks.iter_mut().enumerate() {
        let in_sync = if index % 3 == 2 { 1 } else { 2 };
        chunk.members.iter_mut().skip(in_sync).for_each(|member| member.state = Stale);
    }
    let mut world = World::new(1, 3, metad);
    // Empty chunks would need no attempts.
    for node in 1..=3 {
        world.drive_of(node).current.extend((0..36).map(|chunk| ((chunk, 0), Default::default())));
    }
    world.start_guest(1);
    world.run_rounds(1000);
    assert!(world.metad.chunks.iter().all(|chunk| chunk.in_sync_count() == 3));
    let started = world.hosts[0].notices.iter().filter_map(|notice| match notice {
        Notice::ResyncStarted { chunk, .. } => Some(chunk.0),
        _ => None,
    });
    assert_eq!(Vec::from_iter(started.take(12)), Vec::from_iter((2..36).step_by(3)));
}
