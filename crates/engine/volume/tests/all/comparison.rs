//! Tests of the comparison after an unclean mount, with drives that compute their fingerprints late.

use crate::world;
use proto::message::{DriveHello, Fingerprint, Reply, ReplyFrame, Request, RequestFrame};
use proto::*;
use volume::*;
use world::guest::*;
use world::metad::Metad;
use world::*;

/// Reconnects node 3 with an uncompared drive, and takes the request for a fingerprint from the link to each node.
fn begin_round(world: &mut World) -> [RequestFrame; 3] {
    world.connections += 1;
    let drives = vec![DriveHello {
        drive: DriveId(30),
        failed: false,
        serving: true,
        in_doubt: vec![],
        uncompared: vec![BRANCH],
    }];
    let connection = ConnectionNumber(world.connections);
    world.event(0, Event::Connected { node: NodeId(3), connection, process: ProcessNumber(1), drives });
    [1, 2, 3].map(|node| {
        let frames = &mut world.hosts[0].links.get_mut(&NodeId(node)).unwrap().to_replica;
        let at = frames.iter().position(|frame| matches!(frame.request, Request::Fingerprint { .. }));
        frames.remove(at.unwrap()).unwrap()
    })
}

/// Responds for as many nodes as there are `hashes`. The session ignores repeated responses.
fn respond(world: &mut World, requests: &[RequestFrame; 3], hashes: &[u64]) {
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
