//! Tests of the shrink job. Everything beyond the new end must durably read as zeroes on all replicas, and
//! nothing else may change. The world checks the flushed contents of every replica when metad commits the
//! size. See `docs/internals/consistency.md#resizing`.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proptest::prelude::*;
use proto::control::{JobAssignment, JobBlocker, JobWork, SessionKind};
use proto::*;
use std::collections::BTreeMap;
use world::metad::{Metad, configuration};
use world::{Rng, *};

const BLOCKS: u64 = CHUNK / 4096;

/// Returns a world with three chunks on nodes 1 to 3 and a guest session on node 1.
fn serving_world(seed: u64) -> World {
    let mut world = World::new(seed, 3, Metad::with_chunks(3));
    world.start_guest(1);
    world
}
/// Returns the index of the newest session.
fn newest_host(world: &World) -> usize {
    world.hosts.len() - 1
}
/// Runs a request on the newest session. The request must succeed.
fn submit(world: &mut World, op: GuestOp) -> Vec<u64> {
    let ticket = newest::submit(world, op);
    newest::complete_within(world, ticket, 40)
}
fn write(world: &mut World, block: u64, value: u64) {
    let ticket = newest::write(world, block, value);
    newest::complete_within(world, ticket, 40);
}
fn read(world: &mut World, block: u64, count: u32) -> Vec<u64> {
    submit(world, GuestOp::Read { offset: block * 4096, len: count * 4096 })
}
fn snapshot(world: &mut World) {
    assert!(world.snapshot(false));
    world.push_views(newest_host(world));
    world.run_rounds(60);
    assert_eq!(world.metad.views().sealing, None);
}
/// Closes the newest session cleanly.
fn detach(world: &mut World) {
    let host = newest_host(world);
    world.event(host, Event::Close);
    world.run_rounds(60);
    assert_eq!(world.hosts[host].closed, Some(CloseReason::Clean));
}
/// Creates a job in metad that shrinks the volume to `to` bytes. No session is notified.
fn create_shrink_job(world: &mut World, job: u64, to: u64, discard: bool) {
    let from = world.metad.attached.geometry.size;
    world.metad.advance_index();
    world.metad.attached.job =
        Some(JobAssignment { job: JobId(job), work: JobWork::Shrink { from, to, discard } });
}
fn cancel(world: &mut World) {
    world.metad.advance_index();
    world.metad.attached.job = None;
}
/// Sends the current size and job to the newest session, as metad does after a heartbeat.
fn notify_session(world: &mut World) {
    let host = newest_host(world);
    let index = world.metad.views().index;
    let job = world.metad.attached.job;
    let geometry = world.metad.attached.geometry;
    let placement = world.metad.attached.placement;
    world.event(host, Event::Resized { index, geometry, placement });
    world.event(host, Event::Job { index, job });
}
fn attach_maintenance(world: &mut World, node: u32) {
    world.attach(NodeId(node), SessionKind::Maintenance);
}
fn run_until_job_ends(world: &mut World) {
    for _ in 0..400 {
        if world.metad.attached.job.is_none() {
            return world.run_rounds(10);
        }
        world.run_rounds(10);
        notify_session(world);
    }
    panic!("{:?}: {}", world.session().status(), world.session().debug_summary());
}
fn size(world: &World) -> u64 {
    world.metad.attached.geometry.size
}
/// Restores the original size and attaches a guest session.
fn grow(world: &mut World) {
    let host = newest_host(world);
    world.kill_session(host);
    world.metad.advance_index();
    world.metad.attached.geometry.size = 3 * CHUNK;
    world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(60);
    assert!(world.session().is_serving());
}

#[test]
fn data_beyond_the_new_end_fails_the_job_and_its_last_byte_is_reported() {
    let mut world = serving_world(1);
    for (block, value) in [(5, 55), (2 * BLOCKS + 7, 77), (BLOCKS + 3, 33)] {
        write(&mut world, block, value);
    }
    detach(&mut world);
    create_shrink_job(&mut world, 1, CHUNK, false);
    attach_maintenance(&mut world, 2);
    run_until_job_ends(&mut world);
    assert_eq!(world.metad.last_written, Some((2 * BLOCKS + 8) * 4096 - 1));
    assert_eq!((size(&world), world.session().geometry().size), (3 * CHUNK, 3 * CHUNK));
    assert_eq!(world.session().status().job, None, "the job has ended");
    create_shrink_job(&mut world, 2, 2 * CHUNK + 8 * 4096, false);
    notify_session(&mut world);
    run_until_job_ends(&mut world);
    assert_eq!(
        (world.metad.last_written, size(&world)),
        (None, 2 * CHUNK + 8 * 4096),
        "the volume can end directly after the last written block"
    );
    assert_eq!(world.session().geometry().size, size(&world));
    grow(&mut world);
    assert_eq!(read(&mut world, 2 * BLOCKS + 6, 4), [0, 77, 0, 0]);
}

#[test]
fn discarded_data_reads_as_zeroes_after_growth_and_stays_in_snapshots() {
    let mut world = serving_world(2);
    // The new end is inside an extent, between two written blocks.
    let end = BLOCKS + 21;
    for block in [5, end - 1, end, end + 1, end + 40, 2 * BLOCKS, 3 * BLOCKS - 1] {
        write(&mut world, block, 1000 + block);
    }
    snapshot(&mut world);
    write(&mut world, end + 1, 2000);
    submit(&mut world, GuestOp::Discard { offset: (end + 40) * 4096, len: 4096, fua: false });
    detach(&mut world);
    create_shrink_job(&mut world, 1, end * 4096, true);
    attach_maintenance(&mut world, 3);
    run_until_job_ends(&mut world);
    assert_eq!(size(&world), end * 4096);
    world.check_frozen().unwrap();
    grow(&mut world);
    assert_eq!(read(&mut world, end - 1, 3), [1000 + end - 1, 0, 0]);
    assert_eq!(read(&mut world, end + 40, 1), [0]);
    assert_eq!(read(&mut world, 3 * BLOCKS - 1, 1), [0]);
    assert_eq!(read(&mut world, 5, 1), [1005]);
    for n in 1..=3 {
        let drive = world.drive(DriveId(n * 10));
        let of = |chunk, block| drive.value_at(chunk, block, message::View::At(Generation(1)));
        assert_eq!((of(1, 21), of(1, 61), of(2, 0)), (1000 + end, 1000 + end + 40, 1000 + 2 * BLOCKS));
    }
    // The regrown range accepts new writes.
    write(&mut world, 2 * BLOCKS, 9);
    assert_eq!(read(&mut world, 2 * BLOCKS, 2), [9, 0]);
    world.check_frozen().unwrap();
}

#[test]
fn a_cancelled_shrink_stops() {
    let mut world = serving_world(3);
    write(&mut world, 2 * BLOCKS, 22);
    write(&mut world, BLOCKS, 11);
    snapshot(&mut world);
    detach(&mut world);
    world.set_full(&[1, 2, 3], true);
    create_shrink_job(&mut world, 1, CHUNK, true);
    attach_maintenance(&mut world, 1);
    world.run_rounds(300);
    let status = world.session().status().job.unwrap();
    assert_eq!((status.job, status.blocker), (JobId(1), Some(JobBlocker::NoSpace)));
    assert_eq!((status.done, status.total), (0, 2 * CHUNK));
    cancel(&mut world);
    notify_session(&mut world);
    world.run_rounds(20);
    assert_eq!(world.session().status().job, None);
    world.set_full(&[1, 2, 3], false);
    world.run_rounds(300);
    assert_eq!((world.drive(DriveId(10)).value(2, 0), size(&world)), (22, 3 * CHUNK));
}

/// The zeroing waits because too few replicas are in sync. It must not run after the job was cancelled.
#[test]
fn cancelling_a_shrink_cancels_its_waiting_zeroing() {
    let mut world = serving_world(4);
    write(&mut world, 2 * BLOCKS, 22);
    detach(&mut world);
    world.metad.chunks[2] = configuration(2, &[1], 100);
    create_shrink_job(&mut world, 1, CHUNK, true);
    attach_maintenance(&mut world, 1);
    world.run_rounds(100);
    assert_eq!(world.session().status().job.unwrap().job, JobId(1));
    cancel(&mut world);
    notify_session(&mut world);
    world.run_rounds(10);
    assert_eq!(world.session().status().job, None);
    world.metad.chunks[2] = configuration(3, &[1, 2, 3], 100);
    let host = newest_host(&world);
    world.event(host, Event::ChunksChanged { chunks: vec![ChunkIndex(2)] });
    world.run_rounds(200);
    assert_eq!(world.drive(DriveId(10)).value(2, 0), 22);
}

/// The job is cancelled and a guest writes beyond its target size. A delayed notification of the job then
/// reaches a newer session.
#[test]
fn an_outdated_shrink_assignment_is_ignored() {
    let mut world = serving_world(5);
    detach(&mut world);
    create_shrink_job(&mut world, 1, CHUNK, true);
    let late = Event::Job { index: world.metad.views().index, job: world.metad.attached.job };
    let small = Geometry { size: CHUNK, chunk_shift: 24 };
    let size_late = Event::Resized { index: world.metad.views().index, geometry: small, placement: None };
    cancel(&mut world);
    world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(40);
    write(&mut world, 2 * BLOCKS, 22);
    // A guest session never runs a shrink, even if the assignment is recent.
    let work = JobWork::Shrink { from: 3 * CHUNK, to: CHUNK, discard: true };
    let job = Some(JobAssignment { job: JobId(1), work });
    world.event(newest_host(&world), Event::Job { index: CommitIndex(1 << 40), job });
    world.run_rounds(100);
    assert_eq!(read(&mut world, 2 * BLOCKS, 1), [22]);
    detach(&mut world);
    attach_maintenance(&mut world, 1);
    world.run_rounds(40);
    let host = newest_host(&world);
    world.event(host, late);
    world.event(host, size_late);
    world.run_rounds(200);
    assert_eq!(
        (world.drive(DriveId(10)).value(2, 0), world.hosts[host].session.geometry().size),
        (22, 3 * CHUNK)
    );
}

/// Kills the session at each stage of the job, together with a power loss on one node.
#[test]
fn a_new_session_finishes_an_interrupted_shrink() {
    for rounds in 0..40 {
        let mut world = serving_world(rounds);
        for block in [7, BLOCKS, BLOCKS + 1, 2 * BLOCKS + 100] {
            write(&mut world, block, 100 + block);
        }
        if rounds % 2 == 0 {
            snapshot(&mut world);
        }
        detach(&mut world);
        create_shrink_job(&mut world, 1, BLOCKS * 4096 + 4096, true);
        attach_maintenance(&mut world, 2);
        world.run_rounds(usize::try_from(rounds).unwrap());
        world.kill_session(newest_host(&world));
        world.crash(NodeId(1 + u32::try_from(rounds % 3).unwrap()), true);
        attach_maintenance(&mut world, 3);
        run_until_job_ends(&mut world);
        assert_eq!((size(&world), world.metad.last_written), (BLOCKS * 4096 + 4096, None), "{rounds}");
        world.check_frozen().unwrap();
        grow(&mut world);
        assert_eq!(read(&mut world, BLOCKS, 2), [100 + BLOCKS, 0], "{rounds}");
        assert_eq!(read(&mut world, 2 * BLOCKS + 100, 1), [0], "{rounds}");
        assert_eq!(read(&mut world, 7, 1), [107]);
        world.check_replicas_equal().unwrap();
    }
}

/// Alternates writes, snapshots, shrinks and growth while links, sessions, metad responses and power fail.
fn walk(seed: u64) {
    let mut rng = Rng::seeded(seed);
    let mut world = serving_world(seed);
    let mut expected: BTreeMap<u64, u64> = BTreeMap::new();
    for round in 0..6u64 {
        for i in 0..8 {
            let block = rng.next() % 3 * BLOCKS + rng.next() % 40;
            write(&mut world, block, 1000 * (round + 1) + i);
            expected.insert(block, 1000 * (round + 1) + i);
        }
        if rng.chance(60) {
            snapshot(&mut world);
        }
        detach(&mut world);
        let end = BLOCKS * (rng.next() % 3) + 256 + rng.next() % 40;
        let discard = rng.chance(80);
        let last_beyond_end = expected.keys().next_back().copied().filter(|b| *b >= end);
        create_shrink_job(&mut world, round, end * 4096, discard);
        attach_maintenance(&mut world, 1 + u32::try_from(rng.below(3)).unwrap());
        let mut cancelled = false;
        for _ in 0..rng.below(30) {
            match rng.below(12) {
                0 => world.disconnect(newest_host(&world), rng.node(3)),
                1 => world.metad_step(true),
                2 if rng.chance(30) => {
                    world.kill_session(newest_host(&world));
                    if rng.chance(50) {
                        world.crash(rng.node(3), true);
                    }
                    attach_maintenance(&mut world, 1 + u32::try_from(rng.below(3)).unwrap());
                }
                3 if rng.chance(10) && world.metad.attached.job.is_some() => {
                    cancel(&mut world);
                    cancelled = true;
                }
                4 => notify_session(&mut world),
                _ => world.run_rounds(1),
            }
        }
        run_until_job_ends(&mut world);
        notify_session(&mut world);
        let smaller = size(&world) < 3 * CHUNK;
        assert!(cancelled || smaller == (discard || last_beyond_end.is_none()), "{last_beyond_end:?}");
        if !smaller && !discard {
            assert!(cancelled || world.metad.last_written == last_beyond_end.map(|b| (b + 1) * 4096 - 1));
        }
        grow(&mut world);
        for (block, value) in expected.clone() {
            let got = read(&mut world, block, 1)[0];
            let discarded = block >= end && discard;
            // A cancelled job may already have zeroed part of the range.
            assert!(
                got == value && !(discarded && smaller) || got == 0 && discarded,
                "{block}: {got} was {value}"
            );
            if got == 0 {
                expected.remove(&block);
            }
        }
        world.check_replicas_equal().unwrap();
        world.check_frozen().unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn shrinking_under_random_faults_removes_exactly_the_data_beyond_the_end(seed in any::<u64>()) {
        walk(seed);
    }
}
