//! Tests of the flatten job. It copies every inherited block into the clone without overwriting the clone's
//! own data, and detaches the clone only when no view needs the parent. The world checks every replica when
//! metad commits the detach. See `docs/internals/consistency.md#clones`.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proptest::prelude::*;
use proto::bugs::{Bug, Switches};
use proto::control::{JobAssignment, JobBlocker, JobWork, SessionKind};
use proto::*;
use std::collections::BTreeMap;
use world::ancestors::Ancestors;
use world::metad::{Metad, configuration};
use world::newest::*;
use world::{Rng, *};

const JOB: JobId = JobId(7);

/// Returns a serving clone with `chunks` chunks on nodes 1 to 3. Its ancestors have the given sizes, are on
/// nodes 2 to 4, and hold a random subset of `blocks` in each chunk.
fn clone_of(seed: u64, chunks: u32, sizes: &[u64], blocks: impl Iterator<Item = u32>) -> World {
    let mut world = World::new(seed, 4, Metad::with_chunks(chunks));
    let places: Vec<(u32, u32)> = blocks.flat_map(|b| (0..chunks).map(move |c| (c, b))).collect();
    world.set_ancestors(Ancestors::new(&mut Rng::seeded(seed), 24, sizes, &places, 4));
    world.start_guest(1);
    world
}
/// Assigns a flatten job to the newest session, or cancels the job with `None`.
fn assign_flatten(world: &mut World, job: Option<JobId>) {
    let job = job.map(|job| JobAssignment { job, work: JobWork::Flatten });
    world.metad.attached.job = job;
    let host = world.hosts.len() - 1;
    let index = world.metad.advance_index();
    world.event(host, Event::Job { index, job });
}
fn job_blocker(world: &World) -> Option<JobBlocker> {
    world.session().status().job.unwrap().blocker
}
fn run_until_detached(world: &mut World) {
    for _ in 0..400 {
        world.run_rounds(20);
        if !world.metad.is_linked() {
            return;
        }
    }
    panic!("{:?}: {}", world.session().status(), world.session().debug_summary());
}

#[test]
fn flatten_copies_all_absent_blocks_and_then_detaches() {
    let mut world = clone_of(1, 2, &[2 * CHUNK, CHUNK + 40 * 4096], (0..600).chain(4000..4096));
    let expected = world.ancestors.as_ref().unwrap().values();
    for (block, value) in [(3, 5001), (500, 5002), (4095, 5003)] {
        write_and_wait(&mut world, block, value);
    }
    assign_flatten(&mut world, Some(JOB));
    run_until_detached(&mut world);
    world.run_rounds(20);
    assert_eq!(world.hosts[0].session.status().job, None, "the job has ended");
    world.ancestors.as_mut().unwrap().requests.clear();
    world.ancestors.as_mut().unwrap().refusal_override = Some(Refusal::UnknownView);
    for (block, value) in [(3, 5001), (500, 5002), (4095, 5003)] {
        assert_eq!(read_and_wait(&mut world, block, 1), [value]);
    }
    for first in (0..8192).step_by(256) {
        let ticket = read(&mut world, first, 256);
        for (b, v) in (first..).zip(complete(&mut world, ticket)) {
            let own = [3, 500, 4095].contains(&b);
            assert!(own || v == expected.get(&b).copied().unwrap_or(0), "block {b} is {v}");
        }
    }
    assert_eq!(world.ancestors.as_ref().unwrap().requests, [], "no request goes to a parent");
}

#[test]
fn a_partly_created_clone_is_detached_only_after_all_chunks_are_created_and_filled() {
    let mut metad = Metad::new((1..=2).map(|n| configuration(2 - n, &[1, 2, 3], 100)).collect());
    metad.attached.placement = Some(1);
    let mut world = World::new(3, 4, metad);
    let places: Vec<(u32, u32)> = (0..40).map(|b| (1, b)).collect();
    world.set_ancestors(Ancestors::new(&mut Rng::seeded(3), 24, &[2 * CHUNK], &places, 4));
    let expected = world.ancestors.as_ref().unwrap().values();
    world.withhold = |r| matches!(r, control::MetaRequest::Created { .. });
    world.attach(NodeId(1), SessionKind::Guest);
    assign_flatten(&mut world, Some(JOB));
    world.run_rounds(400);
    assert!(world.hosts[0].session.is_serving() && world.metad.is_linked());
    world.withhold = |_| false;
    run_until_detached(&mut world);
    for block in 4096..4136 {
        assert_eq!(read_and_wait(&mut world, block, 1), [expected.get(&block).copied().unwrap_or(0)]);
    }
}

/// A drive determines the block states when a read arrives, and replies later. The reply may therefore report
/// a block as absent that has since been copied.
#[test]
fn the_detach_waits_for_reads_that_started_before_the_last_copy() {
    let mut world = clone_of(9, 1, &[CHUNK], 0..64);
    let expected = world.ancestors.as_ref().unwrap().values();
    write_and_wait(&mut world, 0, 55);
    let late = read(&mut world, 0, 2);
    while world.deliver_to_replica(0, NodeId(1)) {}
    let replies = &mut world.hosts[0].links.get_mut(&NodeId(1)).unwrap().to_session;
    let at = replies.iter().position(|f| matches!(f.reply, message::Reply::ReadDone { .. })).unwrap();
    let held = replies.remove(at).unwrap();
    assign_flatten(&mut world, Some(JOB));
    world.run_rounds(350);
    assert!(world.metad.is_linked(), "the pending read may still need the parent");
    world.queue_reply(0, NodeId(1), held);
    assert_eq!(complete(&mut world, late), [55, expected[&1]]);
    run_until_detached(&mut world);
}

#[test]
fn parents_are_released_if_the_job_ends_before_the_detach_response_arrives() {
    let mut world = clone_of(10, 1, &[CHUNK], 0..64);
    assign_flatten(&mut world, Some(JOB));
    world.withhold = |r| matches!(r, control::MetaRequest::Flattened { .. });
    let (host, token, request) = world.take_withheld_request();
    let epoch = world.hosts[host].epoch;
    let response = world.metad.apply(epoch, &request);
    assert!(!world.metad.is_linked());
    // This read leaves a block status request to the parent pending.
    let ticket = read(&mut world, 100, 1);
    let index = world.metad.views().index;
    world.event(host, Event::Job { index, job: None });
    world.event(host, Event::Meta { token, response });
    assert_eq!(complete(&mut world, ticket), [0]);
    world.ancestors.as_mut().unwrap().requests.clear();
    for block in [3, 200, 4000] {
        read_and_wait(&mut world, block, 1);
    }
    assert_eq!(world.ancestors.as_ref().unwrap().requests, [], "no request goes to a parent");
}

#[test]
fn a_snapshot_that_needs_the_parent_blocks_the_detach_and_is_reported() {
    let mut world = clone_of(2, 1, &[CHUNK], 0..64);
    assert!(world.snapshot(false));
    world.push_views(0);
    world.run_rounds(40);
    assign_flatten(&mut world, Some(JOB));
    world.run_rounds(1500);
    assert!(world.metad.is_linked());
    assert_eq!(job_blocker(&world), Some(JobBlocker::Snapshot { generation: Generation(1) }));
    // A snapshot taken now contains all blocks, so it does not block the job.
    assert!(world.snapshot(false));
    world.push_views(0);
    world.run_rounds(400);
    assert_eq!(job_blocker(&world), Some(JobBlocker::Snapshot { generation: Generation(1) }));
    world.metad.delete(Generation(1));
    world.push_views(0);
    run_until_detached(&mut world);
}

#[test]
fn a_flatten_with_an_unavailable_parent_does_not_block_the_guest() {
    let mut world = clone_of(3, 1, &[CHUNK], 0..64);
    write_and_wait(&mut world, 5, 55);
    world.ancestors.as_mut().unwrap().refusal_override = Some(Refusal::NoDrive);
    assign_flatten(&mut world, Some(JOB));
    world.run_rounds(600);
    assert_eq!(job_blocker(&world), Some(JobBlocker::ParentUnavailable));
    assert_eq!(read_and_wait(&mut world, 5, 1), [55]);
    write_and_wait(&mut world, 6, 66);
    assert!(
        !world.hosts[0].session.wait_reasons().any(|r| r == WaitReason::Parent),
        "no guest request waits for the parent"
    );
    // The job does not delay a close either.
    let refusal_override = world.ancestors.as_mut().unwrap().refusal_override.take();
    world.run_rounds(100);
    world.ancestors.as_mut().unwrap().refusal_override = refusal_override;
    world.event(0, Event::Close);
    world.run_rounds(40);
    assert_eq!(world.hosts[0].closed, Some(CloseReason::Clean));
}

#[test]
fn a_flatten_without_space_waits_and_reports_it() {
    let mut world = World::new(4, 4, Metad::with_chunks(1));
    let mut f = Ancestors::new(&mut Rng::seeded(4), 24, &[CHUNK], &[], 4);
    // Fill entire extents. Otherwise the zeroes next to the data would allocate the extent first.
    f.contents[0].extend((0..64).map(|b| ((0, b), 100 + u64::from(b))));
    world.set_ancestors(f);
    world.set_full(&[1, 2, 3], true);
    world.attach(NodeId(1), SessionKind::Guest);
    world.run_rounds(20);
    assign_flatten(&mut world, Some(JOB));
    world.run_rounds(400);
    assert_eq!(job_blocker(&world), Some(JobBlocker::NoSpace));
    assert!(world.metad.is_linked());
    world.set_full(&[1, 2, 3], false);
    run_until_detached(&mut world);
}

#[test]
fn a_cancelled_flatten_stops_and_a_new_session_resumes_an_interrupted_one() {
    let mut world = clone_of(5, 4, &[4 * CHUNK], 0..4096);
    assign_flatten(&mut world, Some(JOB));
    world.run_rounds(4);
    assign_flatten(&mut world, None);
    world.run_rounds(100);
    assert_eq!(world.hosts[0].session.status().job, None);
    let blocks_written = world.drive(DriveId(10)).current.len();
    world.run_rounds(100);
    assert_eq!(world.drive(DriveId(10)).current.len(), blocks_written, "nothing more is written");
    assert!(blocks_written < 4 * 4096 && world.metad.is_linked());
    assign_flatten(&mut world, Some(JobId(8)));
    world.run_rounds(6);
    world.kill_session(0);
    world.attach(NodeId(2), SessionKind::Guest);
    run_until_detached(&mut world);
}

/// Flattens a clone under guest I/O while links break, sessions die, and snapshots are created and deleted.
fn walk(seed: u64) {
    let mut rng = Rng::seeded(seed);
    let mut world = clone_of(seed, 1, &[CHUNK, 30 * 4096], 0..96);
    let mut expected: BTreeMap<u64, u64> = (0..96)
        .map(|b| {
            (b, world.ancestors.as_ref().unwrap().visible_value(0, u32::try_from(b).unwrap()).unwrap_or(0))
        })
        .collect();
    assign_flatten(&mut world, Some(JOB));
    for i in 0..60 {
        let mut f = world.ancestors.take().unwrap();
        if rng.chance(20) {
            f.inject_fault(&mut rng);
        }
        world.ancestors = Some(f);
        match rng.below(12) {
            0 => world.disconnect(world.hosts.len() - 1, rng.node(4)),
            1 if world.snapshot(false) => world.push_views(world.hosts.len() - 1),
            2 => {
                let retained: Vec<Generation> = world.metad.views().retained.iter().collect();
                if !retained.is_empty() {
                    world.metad.delete(retained[rng.below(retained.len())]);
                    world.push_views(world.hosts.len() - 1);
                }
            }
            3 if rng.chance(40) => {
                let host = world.hosts.len() - 1;
                world.kill_session(host);
                world.attach(rng.node(3), SessionKind::Guest);
                world.run_rounds(60);
            }
            4..8 => {
                let block = rng.below(96) as u64;
                let value = 1000 + i;
                let ticket = if rng.chance(25) {
                    expected.insert(block, 0);
                    submit(&mut world, GuestOp::Discard { offset: block * 4096, len: 4096, fua: false })
                } else {
                    expected.insert(block, value);
                    write(&mut world, block, value)
                };
                complete_despite_faults(&mut world, ticket);
            }
            _ => {
                let ticket = read(&mut world, 0, 96);
                let got = complete_despite_faults(&mut world, ticket);
                assert_eq!(got, expected.values().copied().collect::<Vec<_>>());
            }
        }
        let rounds = 1 + rng.below(3);
        world.run_rounds(rounds);
    }
    world.ancestors.as_mut().unwrap().clear_faults();
    for g in world.metad.views().retained.iter().collect::<Vec<_>>() {
        world.run_rounds(40);
        world.metad.delete(g);
    }
    world.push_views(world.hosts.len() - 1);
    run_until_detached(&mut world);
    let ticket = read(&mut world, 0, 96);
    assert_eq!(complete_despite_faults(&mut world, ticket), expected.values().copied().collect::<Vec<_>>());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn flatten_under_random_faults_does_not_change_the_guests_data(seed in any::<u64>()) {
        walk(seed);
    }
}

#[test]
#[should_panic(expected = "the clone was detached")]
fn seeded_bug_that_detaches_under_a_snapshot_is_detected() {
    let mut world = World::new(1, 4, Metad::with_chunks(1));
    let _switches = Switches::enable(Bug::DetachUnderSnapshot);
    let mut ancestors = Ancestors::new(&mut Rng::seeded(1), 24, &[CHUNK], &[], 4);
    ancestors.contents[0].insert((0, 5), 55);
    world.set_ancestors(ancestors);
    world.attach(NodeId(1), SessionKind::Guest);
    world.run_rounds(20);
    assert!(world.snapshot(false));
    world.push_views(0);
    world.run_rounds(40);
    assign_flatten(&mut world, Some(JOB));
    run_until_detached(&mut world);
}
