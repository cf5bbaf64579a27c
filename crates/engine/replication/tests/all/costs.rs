//! Tests of the work that creation, growth, takeover and jobs cost a session, by the size of the volume, and
//! of how it treats busy drives.
//!
//! The sessions run in the model cluster of `world`.

use crate::world::ancestors::Ancestors;
use crate::world::guest::{read, result_of, run, sent, state, write};
use crate::world::metad::{Metad, configuration};
use crate::world::newest::{read_and_wait, write_and_wait};
use crate::world::{BRANCH, CHUNK, Rng, World};
use ::replication::{CloseReason, Event};
use proto::control::{JobAssignment, JobWork, SessionKind};
use proto::limits::CREATION_WINDOW;
use proto::message::{DriveHello, Fingerprint, Reply, ReplyFrame, ReportedRun, Request};
use proto::{
    ChunkIndex, ConnectionNumber, DriveId, Geometry, Incarnation, JobId, MemberState, NodeId, ProcessNumber,
    Span, Version,
};
use std::collections::BTreeSet;

/// The chunks of 24 GiB, 1.5 TiB and 16 TiB at the default chunk size.
const SIZES: [u32; 3] = [96, 6144, 65_536];
/// The most work for one event.
const STEP_MAX: u64 = 25_000;

/// Returns the number of rounds that `condition` has taken.
#[track_caller]
fn run_until(world: &mut World, condition: impl Fn(&World) -> bool) -> u32 {
    for round in 0..4000 {
        if condition(world) {
            return round;
        }
        world.run_round();
    }
    panic!("the condition never held: {:?}", world.session().status());
}

fn open(world: &mut World, node: u32, kind: SessionKind) {
    world.attach(NodeId(node), kind);
    run_until(world, |world| world.session().is_serving());
}

fn uncreated(chunks: u32) -> World {
    let mut metad = Metad::new(vec![configuration(0, &[1, 2, 3], 100); chunks as usize]);
    metad.attached.placement = Some(1);
    World::new(1, 3, metad)
}

/// Returns a serving session of one chunk that has just been told to grow to `chunks`.
fn growing(chunks: u32) -> World {
    let mut world = World::new(1, 3, Metad::with_chunks(1));
    world.start_guest(1);
    world.metad.chunks.resize(chunks as usize, configuration(0, &[1, 2, 3], 200));
    let geometry = Geometry { size: u64::from(chunks) * CHUNK, chunk_shift: 24 };
    world.metad.attached.geometry = geometry;
    world.metad.attached.placement = Some(2);
    let index = world.metad.advance_index();
    world.event(0, Event::Resized { index, geometry, placement: Some(2) });
    world
}

fn pending_creations(world: &World, node: u32) -> usize {
    let has_records =
        |request: &&&Request| matches!(request, Request::Create { chunks, .. } if !chunks.is_empty());
    sent(world, 0, node).iter().filter(has_records).count()
}

#[test]
fn creation_takes_bounded_steps() {
    for chunks in SIZES {
        let mut world = uncreated(chunks);
        open(&mut world, 1, SessionKind::Maintenance);
        assert_eq!(world.drive_of(3).records.len(), chunks as usize);
        assert_eq!(world.metad.creation_requests, chunks.div_ceil(CREATION_WINDOW));
        println!("create {chunks}: longest step {}", world.longest_step);
        assert!(world.longest_step < STEP_MAX);
    }
}

#[test]
fn growth_takes_bounded_steps() {
    for chunks in SIZES {
        let mut world = growing(chunks);
        run_until(&mut world, |world| world.session().geometry().chunks() == chunks);
        assert_eq!(world.drive_of(3).records.len(), chunks as usize);
        println!("grow {chunks}: longest step {}", world.longest_step);
        assert!(world.longest_step < STEP_MAX);
    }
}

#[test]
fn recovery_takes_bounded_steps_and_finds_a_missing_replica_in_the_last() {
    for chunks in SIZES {
        let mut world = World::new(1, 3, Metad::with_chunks(chunks));
        world.drive_of(3).records.remove(&(chunks - 1, Incarnation(100)));
        world.power_off(&[1, 2, 3]);
        open(&mut world, 1, SessionKind::Guest);
        assert_eq!(state(&world, chunks as usize - 1, 3), Some(MemberState::Stale));
        println!("recover {chunks}: longest step {}", world.longest_step);
        assert!(world.longest_step < STEP_MAX);
    }
}

#[test]
fn recovery_finds_a_possible_loss_in_the_last_chunk_without_a_scan() {
    for chunks in SIZES {
        let mut configurations = vec![configuration(1, &[1, 2, 3], 100); chunks as usize - 1];
        configurations.push(configuration(1, &[2, 3, 4], 100));
        let mut world = World::new(1, 4, Metad::new(configurations));
        world.power_off(&[2, 3, 4]);
        world.attach(NodeId(1), SessionKind::Guest);
        world.hosts[0].session.mark_guests_continuing();
        run_until(&mut world, |world| world.hosts[0].closed.is_some() || world.session().is_serving());
        assert_eq!(world.hosts[0].closed, Some(CloseReason::PossibleDataLoss));
        assert!(world.longest_step < STEP_MAX);
    }
}

#[test]
fn reconciliation_plans_in_bounded_steps_and_finds_a_write_in_the_last() {
    for chunks in [2, 24, 96] {
        let mut world = World::new(1, 3, Metad::with_chunks(chunks));
        open(&mut world, 1, SessionKind::Guest);
        write_and_wait(&mut world, 5, 1);
        write(&mut world, 0, 5, 2);
        run(&mut world, 0, &[1], 2);
        world.kill_session(0);
        assert_eq!([1, 2, 3].map(|node| world.drive_of(node).value(0, 5)), [2, 1, 1]);

        // Each drive also reports all extents of the other chunks, with a version that needs no rewrite.
        let generation = world.drive_of(1).current[&(0, 5)].generation;
        let whole = |chunk| ReportedRun { chunk, first: 0, count: 256, generation, version: Version::ZERO };
        let host = world.attach(NodeId(1), SessionKind::Guest);
        let mut reports = 0;
        for node in (1..=3).map(NodeId) {
            world.connect(host, node);
            while world.deliver_to_replica(host, node) {}
            world.drive_steps(node);
            for frame in &mut world.hosts[host].links.get_mut(&node).unwrap().to_session {
                if let Reply::FenceReport(report) = &mut frame.reply
                    && !report.more
                {
                    report.runs.extend((1..chunks).map(ChunkIndex).map(whole));
                    reports += 1;
                }
            }
        }
        assert_eq!(reports, 3);

        run_until(&mut world, |world| world.session().is_serving());
        assert_eq!([1, 2, 3].map(|node| world.drive_of(node).value(0, 5)), [2; 3]);
        assert!(world.longest_step < STEP_MAX);
    }
}

/// Reconnects node 3 with an uncompared drive.
fn report_unclean_mount(world: &mut World) {
    world.connections += 1;
    let connection = ConnectionNumber(world.connections);
    let drives = vec![DriveHello {
        drive: DriveId(30),
        failed: false,
        serving: true,
        in_doubt: vec![],
        uncompared: vec![BRANCH],
    }];
    world.event(0, Event::Connected { node: NodeId(3), connection, process: ProcessNumber(1), drives });
}

/// Returns the chunks that the session compares before it clears a mark. Asserts that it writes to no others.
fn compare_until_marked(world: &mut World) -> BTreeSet<u32> {
    let mut compared = BTreeSet::new();
    for _ in 0..20_000 {
        for node in (1..=3).map(NodeId) {
            while let Some(frame) = world.hosts[0].links[&node].to_replica.front().cloned() {
                match frame.request {
                    Request::MarkCompared => return compared,
                    Request::Write { .. } => assert!(compared.contains(&frame.scope.chunk.0)),
                    Request::Survey { replicas, .. } => {
                        compared.extend(replicas.iter().map(|(chunk, _)| chunk.0))
                    }
                    // The model's drives compute no fingerprints.
                    Request::Fingerprint { .. } => {
                        compared.insert(frame.scope.chunk.0);
                        world.hosts[0].links.get_mut(&node).unwrap().to_replica.pop_front();
                        let reply = Reply::Fingerprint(Fingerprint::default());
                        let drive = frame.scope.drive;
                        world.queue_reply(
                            0,
                            node,
                            ReplyFrame { token: frame.token, branch: BRANCH, drive, reply },
                        );
                        continue;
                    }
                    _ => {}
                }
                assert!(world.deliver_to_replica(0, node));
            }
            world.drive_steps(node);
            while world.deliver_to_session(0, node) {}
            world.grant(0, node);
        }
        world.advance(Span::millis(5));
    }
    panic!("the mark was never cleared: {:?}", world.session().status());
}

#[test]
fn a_comparison_takes_bounded_steps_and_holds_a_write_to_a_chunk_that_is_not_queued_yet() {
    for chunks in [96, 6144, 32_768] {
        let mut world = World::new(1, 3, Metad::with_chunks(chunks));
        open(&mut world, 1, SessionKind::Guest);
        world.run_rounds(10);
        // The comparisons after the first mount must not count for the second.
        for value in [1, 2] {
            report_unclean_mount(&mut world);
            write(&mut world, 0, u64::from(chunks - 1) * CHUNK / 4096, value);
            assert_eq!(compare_until_marked(&mut world).len(), chunks as usize);
            // The model's drives have no mark to clear.
            world.hosts[0].links.get_mut(&NodeId(3)).unwrap().to_replica.pop_front();
            world.run_rounds(10);
            assert_eq!(world.drive_of(3).value(chunks - 1, 0), value);
        }
        println!("compare {chunks}: longest step {}", world.longest_step);
        assert!(world.longest_step < STEP_MAX);
    }
}

#[test]
fn a_session_that_is_fenced_while_it_loads_never_serves() {
    let mut world = World::new(1, 3, Metad::with_chunks(SIZES[1]));
    world.attach(NodeId(1), SessionKind::Guest);
    let epoch = world.metad.epoch.next().unwrap();
    world.event(0, Event::Revoked { node: NodeId(1), epoch });
    run_until(&mut world, |world| world.hosts[0].closed.is_some() || world.session().is_serving());
    assert_eq!(world.hosts[0].closed, Some(CloseReason::Fenced));
}

#[test]
fn a_new_session_continues_after_the_last_committed_window() {
    let mut world = uncreated(3 * CREATION_WINDOW);
    world.attach(NodeId(1), SessionKind::Maintenance);
    run_until(&mut world, |world| world.metad.creation_requests == 2);
    world.kill_session(0);
    world.attach(NodeId(2), SessionKind::Maintenance);
    run_until(&mut world, |world| world.metad.attached.placement.is_none());
    assert_eq!(world.metad.creation_requests, 3);
    assert_eq!(world.drive_of(3).records.len(), 3 * CREATION_WINDOW as usize);
}

#[test]
fn a_busy_drive_is_neither_given_up_nor_asked_again() {
    let mut world = growing(2);
    run(&mut world, 0, &[1, 2], 10);
    let mut frames = world.hosts[0].links[&NodeId(3)].to_replica.iter();
    let token = frames.find(|frame| matches!(frame.request, Request::Create { .. })).unwrap().token;
    for _ in 0..10 {
        run(&mut world, 0, &[1, 2], 600);
        let frame = ReplyFrame { token, branch: BRANCH, drive: DriveId(30), reply: Reply::Queued };
        world.event(0, Event::Reply { node: NodeId(3), frame });
    }
    assert_eq!(pending_creations(&world, 3), 1);
    assert_eq!(state(&world, 0, 3), Some(MemberState::InSync));
    run_until(&mut world, |world| world.session().geometry().chunks() == 2);
    assert!(world.metad.failed_at_creation.is_empty());
}

#[test]
fn a_late_confirmation_does_not_count_for_the_next_window() {
    let mut world = uncreated(2 * CREATION_WINDOW);
    world.attach(NodeId(1), SessionKind::Maintenance);
    world.connect(0, NodeId(3));
    let has_reported = (0..4000).any(|_| {
        run(&mut world, 0, &[1, 2], 1);
        world.metad.creation_requests == 1
    });
    assert!(has_reported);
    assert_eq!(world.metad.failed_at_creation, [DriveId(30)]);
    assert_eq!(pending_creations(&world, 3), 1);
    world.exchange(&[3]);
    run_until(&mut world, |world| world.metad.creation_requests == 2);
    assert!(world.metad.failed_at_creation.is_empty());
    assert_eq!(world.drive_of(3).records.len(), 2 * CREATION_WINDOW as usize);
}

/// Returns a volume with the default chunk size.
fn with_large_chunks(chunks: u32) -> World {
    let mut metad = Metad::with_chunks(chunks);
    metad.attached.geometry = Geometry { size: u64::from(chunks) << 28, chunk_shift: 28 };
    World::new(1, 3, metad)
}

#[test]
fn a_flatten_passes_over_an_empty_chunk_with_one_request() {
    for chunks in [3, 6, 12] {
        let mut world = with_large_chunks(chunks);
        let mut ancestors = Ancestors::new(&mut Rng::seeded(1), 28, &[u64::from(chunks) << 28], &[], 3);
        ancestors.contents[0].insert((1, 50_000), 7);
        world.set_ancestors(ancestors);
        world.metad.attached.job = Some(JobAssignment { job: JobId(1), work: JobWork::Flatten });
        open(&mut world, 1, SessionKind::Guest);
        run_until(&mut world, |world| !world.metad.is_linked());
        let requests = world.ancestors.as_ref().unwrap().requests.len();
        assert!(requests <= 3 * chunks as usize + 70, "{chunks} chunks: {requests} requests");
        assert_eq!(read_and_wait(&mut world, 65_536 + 50_000, 1), [7]);
    }
}

#[test]
fn a_shrink_passes_over_an_empty_chunk_with_one_request() {
    for chunks in [3, 6, 12] {
        let mut world = with_large_chunks(chunks);
        world.start_guest(1);
        write_and_wait(&mut world, 50_000, 7);
        world.kill_session(0);
        let work = JobWork::Shrink { from: u64::from(chunks) << 28, to: 4096, discard: false };
        world.metad.attached.job = Some(JobAssignment { job: JobId(1), work });
        open(&mut world, 1, SessionKind::Maintenance);
        // A local drive responds before any time has passed.
        for _ in 0..100 {
            world.deliver_to_replica(1, NodeId(1));
            world.deliver_to_session(1, NodeId(1));
        }
        assert!(world.session().status().job.unwrap().done < 1 << 28, "the job yields to other guests");
        let rounds = run_until(&mut world, |world| world.metad.last_written.is_some());
        assert!(rounds <= chunks + 24, "{chunks} chunks: {rounds} rounds");
        assert_eq!(world.metad.last_written, Some(50_001 * 4096 - 1));
    }
}

#[test]
fn a_read_from_a_busy_parent_completes() {
    let mut world = World::new(1, 3, Metad::with_chunks(1));
    let mut ancestors = Ancestors::new(&mut Rng::seeded(1), 24, &[CHUNK], &[], 3);
    ancestors.contents[0].insert((0, 5), 7);
    world.set_ancestors(ancestors);
    world.start_guest(1);
    let ticket = read(&mut world, 0, 5);
    // Every replica of the parent takes three seconds.
    let mut delayed = Vec::new();
    for _ in 0..3000 {
        for (&node, link) in &mut world.hosts[0].links {
            for frame in link.to_replica.iter().filter(|frame| frame.scope.branch != BRANCH) {
                let reply = world.ancestors.as_mut().unwrap().handle(node, frame);
                delayed.push((world.now + Span::secs(3), node, reply));
            }
            link.to_replica.retain(|frame| frame.scope.branch == BRANCH);
        }
        let now = world.now;
        for (_, node, reply) in delayed.extract_if(.., |(due, ..)| *due <= now) {
            world.queue_reply(0, node, reply);
        }
        (1..=3).for_each(|node| while world.deliver_to_replica(0, NodeId(node)) {});
        (1..=3).for_each(|node| while world.deliver_to_session(0, NodeId(node)) {});
        world.metad_step(false);
        world.advance(Span::millis(5));
    }
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![7])));
}
