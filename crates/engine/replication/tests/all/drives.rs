//! Tests in which drives differ from nodes: a node has two drives, or a drive fails or hangs while its node
//! stays connected.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proto::MemberState::{InSync, Stale};
use proto::message::{Reply, ReplyFrame, Request};
use proto::*;
use world::guest::*;
use world::metad::Metad;
use world::replica::Drive;
use world::*;

/// Makes the drive of node `n` report its failure. The link stays up.
fn fail_drive(world: &mut World, n: u32) {
    let drive = DriveId(u64::from(n) * 10);
    let reply = Reply::DriveState { drive, failed: true, in_doubt: vec![] };
    let frame = ReplyFrame { token: 0, branch: BranchId(0), drive, reply };
    world.event(0, Event::Reply { node: NodeId(n), frame });
}

/// Discards the matching requests in transit to node `n`, as a hung drive would.
fn discard_requests(world: &mut World, n: u32, matches: fn(&Request) -> bool) {
    let all = &mut world.hosts[0].links.get_mut(&NodeId(n)).unwrap().to_replica;
    let before = all.len();
    all.retain(|f| !matches(&f.request));
    assert!(all.len() < before, "no matching request was in transit");
}

/// A replica on a second drive of node 1.
const SECOND_REPLICA: ReplicaLocation =
    ReplicaLocation { node: NodeId(1), drive: DriveId(11), incarnation: Incarnation(200) };

/// Returns a world in which [`SECOND_REPLICA`] exists and a guest has just attached on node 1.
fn attach_with_second_drive(metad: Metad) -> World {
    let mut world = World::new(1, 3, metad);
    let mut second = Drive::new(SECOND_REPLICA.drive);
    second.records.insert((0, SECOND_REPLICA.incarnation));
    world.nodes.get_mut(&NodeId(1)).unwrap().drives.push(second);
    world.attach(NodeId(1), control::SessionKind::Guest);
    world
}

#[test]
fn two_drives_of_a_node_count_as_one_copy_and_one_witness() {
    let mut metad = Metad::with_chunks(1);

    metad.chunks[0].members.push(Member { location: SECOND_REPLICA, state: InSync });
    let mut world = attach_with_second_drive(metad);
    world.run_rounds(40);
    assert!(world.hosts[0].session.is_serving());
    world.disconnect(0, NodeId(2));
    world.disconnect(0, NodeId(3));
    let ticket = write(&mut world, 0, 5, 1);
    run(&mut world, 0, &[1], 600);
    assert_eq!(
        world.metad.chunks[0].in_sync_count(),
        4,
        "a partitioned node drops no member, even with two local replicas"
    );
    assert_eq!(result_of(&world, ticket), None);
    // Once metad reports both drives down they can be dropped, but one node is too few to acknowledge a
    // write.
    world.set_down_drives(vec![DriveId(20), DriveId(30)]);
    run(&mut world, 0, &[1], 600);
    assert_eq!((state(&world, 0, 2), state(&world, 0, 3)), (Some(Stale), Some(Stale)));
    assert_eq!(result_of(&world, ticket), None, "min_in_sync counts nodes");
    world.set_down_drives(vec![]);
    world.run_rounds(600);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert_eq!(world.metad.chunks[0].in_sync_count(), 4, "all three nodes are in sync again");
    world.check_replicas_equal().unwrap();
}

#[test]
fn a_replica_on_a_node_with_an_in_sync_replica_is_not_resynced() {
    let mut metad = Metad::with_chunks(1);

    metad.chunks[0].members[2].state = Stale;
    metad.chunks[0].members.insert(1, Member { location: SECOND_REPLICA, state: Stale });
    let mut world = attach_with_second_drive(metad);
    run(&mut world, 0, &[1, 2], 600);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 2);
    world.run_rounds(400);
    assert_eq!(state(&world, 0, 3), Some(InSync), "the node without an in-sync replica is resynced");
    assert_eq!(world.metad.chunks[0].member(DriveId(11)).unwrap().state, Stale);
}

#[test]
fn a_read_from_a_failed_drive_is_retried_on_another() {
    let mut world = written_world(5, 7);
    let ticket = read(&mut world, 0, 5);
    discard_requests(&mut world, 1, |r| matches!(r, Request::Read { .. }));
    fail_drive(&mut world, 1);
    run(&mut world, 0, &[1, 2, 3], 10);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![7])));
}

#[test]
fn a_request_to_a_missing_replica_moves_to_another_replica() {
    let mut world = written_world(5, 7);
    world.drive_of(1).records.clear();
    let ticket = submit(&mut world, 0, GuestOp::Map { offset: 0, len: 64 * 4096 });
    // A local drive replies without any time passing, so immediate retries would loop forever.
    let mut requests = 0;
    while world.deliver_to_replica(0, NodeId(1)) {
        requests += 1;
        assert!(requests < 10, "the request is retried endlessly");
        while world.deliver_to_session(0, NodeId(1)) {}
    }
    run(&mut world, 0, &[1, 2, 3], 40);
    assert!(result_of(&world, ticket).is_some_and(|a| a.is_ok()), "another replica responds");
    let dropped = |n: &Notice| matches!(n, Notice::Dropping { .. });
    assert!(world.hosts[0].notices.iter().any(dropped), "the missing replica is dropped, to be recreated");
}

#[test]
fn a_read_that_times_out_is_retried_elsewhere_and_the_drive_is_dropped() {
    let mut world = written_world(5, 7);
    let ticket = read(&mut world, 0, 5);
    discard_requests(&mut world, 1, |r| matches!(r, Request::Read { .. }));
    run(&mut world, 0, &[1, 2, 3], 300);
    assert_eq!(result_of(&world, ticket), None, "the read has not timed out yet");
    run(&mut world, 0, &[1, 2, 3], 600);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![7])));
    assert_eq!(state(&world, 0, 1), Some(Stale), "the drive has still not responded");
    let dropped = |n: &&Notice| matches!(n, Notice::Dropping { .. });
    assert_eq!(world.hosts[0].notices.iter().filter(dropped).count(), 1, "the drive is dropped only once");
}

#[test]
fn a_resync_target_that_fails_before_promotion_does_not_block_a_flush() {
    let stale_and_required =
        |world: &World| state(world, 0, 3) == Some(Stale) && world.hosts[0].session.required(0).len() == 3;
    for hangs in [false, true] {
        let mut world = written_world(5, 1);
        world.crash(NodeId(3), false);
        run(&mut world, 0, &[1, 2], 100);
        write(&mut world, 0, 5, 2);
        world.withhold = |q| matches!(q, control::MetaRequest::Propose { .. });
        world.start_node(3);
        let flush = |r: &Request| matches!(r, Request::Flush);
        for _ in 0..400 {
            if stale_and_required(&world) && sent(&world, 0, 3).into_iter().any(flush) {
                break;
            }
            world.now = world.now + Span::millis(5);
            for n in [1, 2, 3].map(NodeId) {
                if !world.hosts[0].links[&n].up {
                    world.connect(0, n);
                }
                if !sent(&world, 0, n.0).into_iter().any(flush) || n != NodeId(3) {
                    world.deliver_to_replica(0, n);
                }
                world.drive_steps(n);
                world.deliver_to_session(0, n);
                world.grant(0, n);
            }
            world.wake();
        }
        assert!(stale_and_required(&world));
        discard_requests(&mut world, 3, flush);
        if !hangs {
            fail_drive(&mut world, 3);
        }
        let ticket = submit(&mut world, 0, GuestOp::Flush);
        run(&mut world, 0, &[1, 2], if hangs { 600 } else { 20 });
        assert_eq!(result_of(&world, ticket), Some(Ok(vec![])), "hangs: {hangs}");
    }
}
