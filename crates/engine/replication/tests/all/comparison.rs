//! Tests of the comparison after an unclean mount, with drives that compute their fingerprints late.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proto::message::{DriveHello, Fingerprint, Reply, ReplyFrame, Request, RequestFrame};
use proto::*;
use world::guest::*;
use world::metad::{Metad, configuration};
use world::*;

/// Reconnects a node, whose drive is now uncompared.
fn mount_uncleanly(world: &mut World, node: u32) {
    world.connections += 1;
    let drives = vec![DriveHello {
        drive: DriveId(u64::from(node) * 10),
        failed: false,
        serving: true,
        in_doubt: vec![],
        uncompared: vec![BRANCH],
    }];
    let connection = ConnectionNumber(world.connections);
    world.event(0, Event::Connected { node: NodeId(node), connection, process: ProcessNumber(1), drives });
}

/// Takes all requests for a fingerprint from the link to a node, and returns the last one.
fn take_request(world: &mut World, node: u32) -> RequestFrame {
    let frames = &mut world.hosts[0].links.get_mut(&NodeId(node)).unwrap().to_replica;
    let is_wanted = |frame: &RequestFrame| matches!(frame.request, Request::Fingerprint { .. });
    let last = frames.iter().rfind(|frame| is_wanted(frame)).unwrap().clone();
    frames.retain(|frame| !is_wanted(frame));
    last
}

/// Reconnects node 3 with an uncompared drive, and takes the request for a fingerprint from the link to each node.
fn begin_round(world: &mut World) -> [RequestFrame; 3] {
    mount_uncleanly(world, 3);
    [1, 2, 3].map(|node| take_request(world, node))
}

/// Responds for as many nodes as there are `hashes`. The session ignores repeated responses.
fn respond(world: &mut World, requests: &[RequestFrame], hashes: &[u64]) {
    for (node, (request, &hash)) in (1..).zip(requests.iter().zip(hashes)) {
        let reply = Reply::Fingerprint(Fingerprint {
            hash,
            extents: 1,
            flushed: Version::ZERO,
            newest: Version::ZERO,
        });
        let frame = ReplyFrame { token: request.token, branch: BRANCH, drive: request.scope.drive, reply };
        world.event(0, Event::Reply { node: NodeId(node), frame });
    }
}

#[test]
fn a_drive_is_not_overdue_while_it_computes_a_fingerprint() {
    let mut world = written_world(5, 1);
    let requests = begin_round(&mut world);
    respond(&mut world, &requests, &[7, 7]);
    write(&mut world, 0, 5, 2);
    run(&mut world, 0, &[1, 2, 3], 4000);
    assert_eq!(world.metad.chunks[0].number, ConfigNumber(1), "no replica was dropped in 20 s");
    assert_eq!(world.drive_of(3).value(0, 5), 1, "the write waits");
    respond(&mut world, &requests, &[7, 7, 7]);
    // The model's drives have no mark to clear.
    world.hosts[0]
        .links
        .get_mut(&NodeId(3))
        .unwrap()
        .to_replica
        .retain(|frame| !matches!(frame.request, Request::MarkCompared));
    run(&mut world, 0, &[1, 2, 3], 10);
    assert_eq!(world.drive_of(3).value(0, 5), 2);
}

#[test]
fn fingerprints_that_a_write_may_have_overtaken_are_discarded() {
    for overtaken in [false, true] {
        let mut metad = Metad::with_chunks(2);
        metad.set_copies(3, 3);
        let mut world = serving_world_with(metad, 3);
        // An empty chunk needs no fingerprints.
        write(&mut world, 0, 0, 1);
        world.run_rounds(10);
        // While a write to the second chunk waits for space, no write waits for a comparison.
        world.refuse_writes(&[2], Some(Refusal::NoSpace));
        write(&mut world, 0, 4096, 1);
        run(&mut world, 0, &[1, 2, 3], 30);
        let requests = begin_round(&mut world);
        assert_eq!(requests[0].scope.chunk, ChunkIndex(0));
        if overtaken {
            submit(&mut world, 0, GuestOp::Discard { offset: 0, len: 4096, fua: false });
        }
        respond(&mut world, &requests, &[7, 7, 8]);
        assert_eq!(world.session().has_lost_durable_writes(0, DriveId(30)), !overtaken);
    }
}

#[test]
fn a_new_session_compares_all_views_if_metad_knows_of_an_outdated_replica() {
    for has_outdated in [false, true] {
        let mut world = written_world(5, 1);
        world.crash(NodeId(3), false);
        run(&mut world, 0, &[1, 2], 1000);
        world.event(0, Event::Close);
        run(&mut world, 0, &[1, 2], 100);
        world.metad.set_outdated(has_outdated);
        world.start_node(3);
        let host = world.attach(NodeId(2), control::SessionKind::Guest);
        // A chunk that the session has written needs no survey, to which node 3 would have to respond.
        write(&mut world, host, 5, 2);
        run(&mut world, host, &[1, 2], 1000);
        world.connect(host, NodeId(3));
        let compare_all = (0..100).find_map(|_| {
            run(&mut world, host, &[1, 2], 2);
            sent(&world, host, 3).iter().find_map(|request| match request {
                Request::ResyncBegin { attempt } => Some(attempt.compare_all),
                _ => None,
            })
        });
        assert_eq!(compare_all, Some(has_outdated));
    }
}

/// Returns a world in which the only copy has been copied between nodes 1 and 2, and both have then crashed. The
/// replica on `source` is leaving. Also returns the requests for their fingerprints.
fn crash_at_the_end_of_a_move(source: usize) -> (World, [RequestFrame; 2]) {
    let mut chunk = configuration(1, &[1, 2], 101);
    chunk.members[source - 1].location.incarnation = Incarnation(100);
    let mut metad = Metad::new(vec![chunk]);
    metad.set_copies(2, 1);
    let mut world = serving_world_with(metad, 2);
    write(&mut world, 0, 5, 1);
    world.run_rounds(10);

    mount_uncleanly(&mut world, 1);
    mount_uncleanly(&mut world, 2);
    // The session learns only now that the source may leave.
    world.metad.set_copies(1, 1);
    let chunk = &mut world.metad.chunks[0];
    chunk.members[source - 1].state = MemberState::Leaving;
    chunk.number = chunk.number.next();
    world.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    // The new configuration begins another round, at once if a write waits for it.
    run(&mut world, 0, &[], 10);
    write(&mut world, 0, 6, 2);

    let requests = [1, 2].map(|node| take_request(&mut world, node));
    (world, requests)
}

#[test]
fn the_source_of_a_move_stays_until_its_target_is_compared() {
    let (mut world, requests) = crash_at_the_end_of_a_move(1);
    run(&mut world, 0, &[1, 2], 2000);
    assert_eq!(state(&world, 0, 1), Some(MemberState::Leaving));

    respond(&mut world, &requests, &[7, 7]);
    for _ in 0..100 {
        // The model's drives have no mark to clear.
        for link in world.hosts[0].links.values_mut() {
            link.to_replica.retain(|frame| !matches!(frame.request, Request::MarkCompared));
        }
        run(&mut world, 0, &[], 1);
    }
    assert_eq!(state(&world, 0, 1), None);
}

#[test]
fn the_source_of_a_move_wins_against_a_target_that_has_kept_only_its_watermark() {
    for (source, target) in [(1, DriveId(20)), (2, DriveId(10))] {
        let (mut world, requests) = crash_at_the_end_of_a_move(source);
        respond(&mut world, &requests, &[7, 8]);
        assert!(world.session().has_lost_durable_writes(0, target), "{source}");
    }
}
