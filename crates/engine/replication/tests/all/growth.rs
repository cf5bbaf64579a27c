//! Tests of growing a volume that is in use. The session creates the new chunks, and exposes the new size
//! only when metad has committed all of them. See `docs/internals/consistency.md#resizing`.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proptest::prelude::*;
use proto::control::SessionKind;
use proto::*;
use std::collections::BTreeMap;
use world::metad::{Metad, configuration};
use world::newest::*;
use world::{Rng, *};

/// Returns a world with five nodes, one chunk on nodes 1 to 3, and a serving session on node 1.
fn serving_world(seed: u64) -> World {
    let mut world = World::new(seed, 5, Metad::with_chunks(1));
    world.start_guest(1);
    world
}
/// Grows the volume in metad by `chunks` chunks placed on `nodes`. With zero chunks, it grows to the end of
/// its last chunk. No session is notified.
fn grow_in_metad(world: &mut World, chunks: usize, nodes: &[u32]) -> Geometry {
    let first = world.metad.chunks.len();
    for i in 0..chunks {
        world.metad.chunks.push(configuration(0, nodes, 200 + (first + i) as u64));
    }
    let geometry = Geometry { size: world.metad.chunks.len() as u64 * CHUNK, chunk_shift: 24 };
    world.metad.attached.geometry = geometry;
    world.metad.attached.placement = (chunks > 0).then_some(2);
    world.metad.advance_index();
    geometry
}
/// Sends the new size to the newest session.
fn notify_session(world: &mut World, geometry: Geometry) {
    let host = world.hosts.len() - 1;
    let index = world.metad.views().index;
    let placement = world.metad.attached.placement;
    world.event(host, Event::Resized { index, geometry, placement });
}
/// Returns the size that the newest session exposes to the guest.
fn size(world: &World) -> u64 {
    world.session().geometry().size
}
fn run_until_size(world: &mut World, to: u64) {
    for _ in 0..200 {
        world.run_rounds(10);
        if size(world) == to {
            return;
        }
    }
    panic!("{} instead of {to}: {}", size(world), world.session().debug_summary());
}

#[test]
fn writes_continue_while_the_volume_grows_onto_other_nodes() {
    let mut world = serving_world(1);
    write_and_wait(&mut world, 1, 11);
    let to = grow_in_metad(&mut world, 2, &[3, 4, 5]);
    notify_session(&mut world, to);
    assert_eq!(size(&world), CHUNK, "the new chunks are not committed yet");
    let during = write(&mut world, 2, 22);
    let beyond = write(&mut world, 4096 + 5, 33);
    assert_eq!(complete(&mut world, during), [0; 0]);
    assert_eq!(
        world.history.ops[&beyond].result,
        Some(Err(GuestError::Invalid)),
        "the write preceded the growth"
    );
    run_until_size(&mut world, 3 * CHUNK);
    // All drives record the new size, so that even those with only the old chunk can report it if metad is
    // lost.
    assert!((1..=5).all(|n| world.drive(DriveId(n * 10)).size == 3 * CHUNK));
    assert_eq!(world.hosts.len(), 1, "growth needs no new session");
    assert!(world.metad.chunks.iter().all(|c| c.number.0 > 0));
    write_and_wait(&mut world, 2 * 4096 + 7, 44);
    for n in 3..=5 {
        assert_eq!(world.drive(DriveId(n * 10)).value(2, 7), 44);
    }
    for (block, value) in [(1, 11), (2, 22), (2 * 4096 + 7, 44), (2 * 4096 + 8, 0)] {
        assert_eq!(read_and_wait(&mut world, block, 1), [value]);
    }
    // An outdated smaller size and a repeated notification have no effect.
    let small = Geometry { size: 2 * CHUNK, chunk_shift: 24 };
    world.event(0, Event::Resized { index: CommitIndex(0), geometry: small, placement: None });
    notify_session(&mut world, to);
    world.run_rounds(20);
    assert_eq!(size(&world), 3 * CHUNK);
}

#[test]
fn growth_within_the_last_chunk_waits_until_the_drives_record_the_size() {
    let mut world = World::new(1, 3, Metad::with_chunks(1));
    world.metad.attached.geometry.size = CHUNK / 2;
    world.attach(NodeId(1), SessionKind::Guest);
    world.run_rounds(20);
    let to = grow_in_metad(&mut world, 0, &[]);
    notify_session(&mut world, to);
    assert_eq!(size(&world), CHUNK / 2);
    run_until_size(&mut world, CHUNK);
    assert!([10, 20, 30].iter().all(|d| world.drive(DriveId(*d)).size == CHUNK));
}

#[test]
fn an_unreachable_drive_is_reported_and_does_not_block_growth() {
    let mut world = serving_world(3);
    world.partitioned = Some(NodeId(5));
    world.disconnect(0, NodeId(5));
    let to = grow_in_metad(&mut world, 1, &[3, 4, 5]);
    notify_session(&mut world, to);
    write_and_wait(&mut world, 2, 22);
    run_until_size(&mut world, 2 * CHUNK);
    assert_eq!(world.metad.failed_at_creation, [DriveId(50)]);
}

/// A chunk that is already in use may have a resync in progress.
#[test]
fn finishing_a_growth_does_not_reset_existing_chunks() {
    let mut world = serving_world(5);
    write_and_wait(&mut world, 1, 11);
    let to = grow_in_metad(&mut world, 1, &[3, 4, 5]);
    notify_session(&mut world, to);
    world.withhold = |r| matches!(r, control::MetaRequest::Created { .. });
    let (host, token, request) = world.take_withheld_request();
    world.metad.chunks[0].members[2].state = MemberState::Stale;
    world.metad.chunks[0].number = ConfigNumber(2);
    world.event(host, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    let begun =
        |world: &World| world.hosts[0].notices.iter().any(|n| matches!(n, Notice::ResyncStarted { .. }));
    for _ in 0..2000 {
        if begun(&world) {
            break;
        }
        world.run_rounds(1);
    }
    assert!(begun(&world), "{}", world.hosts[0].session.debug_summary());
    let epoch = world.hosts[host].epoch;
    let response = world.metad.apply(epoch, &request);
    world.event(host, Event::Meta { token, response });
    run_until_size(&mut world, 2 * CHUNK);
    world.run_rounds(400);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
}

#[test]
fn a_new_session_serves_the_existing_chunks_and_finishes_the_growth() {
    let mut world = serving_world(4);
    write_and_wait(&mut world, 1, 11);
    let to = grow_in_metad(&mut world, 2, &[2, 4, 5]);
    notify_session(&mut world, to);
    world.kill_session(0);
    let host = world.attach(NodeId(2), SessionKind::Guest);
    // The session serves the existing chunk without waiting for the new ones.
    for _ in 0..40 {
        if world.hosts[host].session.is_serving() {
            break;
        }
        world.run_rounds(1);
    }
    assert!(world.hosts[host].session.is_serving());
    run_until_size(&mut world, 3 * CHUNK);
    assert_eq!(read_and_wait(&mut world, 1, 1), [11]);
}

#[test]
fn a_new_chunk_does_not_inherit_the_doubt_of_an_earlier_power_loss() {
    let mut world = serving_world(4);
    world.power_off(&[4, 5]);
    world.start_node(4);
    world.start_node(5);
    let to = grow_in_metad(&mut world, 1, &[4, 5]);
    notify_session(&mut world, to);
    run_until_size(&mut world, 2 * CHUNK);
    world.run_rounds(400);
    assert_eq!(world.hosts[0].closed, None);
    write_and_wait(&mut world, CHUNK / 4096, 11);
}

/// Grows the volume at random times while links and sessions fail. No acknowledged write may be lost.
fn walk(seed: u64) {
    let mut rng = Rng::seeded(seed);
    let mut world = serving_world(seed);
    let mut expected: BTreeMap<u64, u64> = BTreeMap::new();
    let mut to = world.hosts[0].session.geometry();
    for i in 0..80 {
        let blocks = size(&world) / 4096;
        match rng.below(10) {
            0 if world.metad.attached.placement.is_none() && world.metad.chunks.len() < 6 => {
                let first = 1 + u32::try_from(rng.below(3)).unwrap();
                let more = 1 + rng.below(2);
                to = grow_in_metad(&mut world, more, &[first, first + 1, first + 2]);
                if rng.chance(70) {
                    notify_session(&mut world, to);
                }
            }
            1 => world.disconnect(world.hosts.len() - 1, rng.node(5)),
            2 if rng.chance(30) => {
                world.kill_session(world.hosts.len() - 1);
                world.attach(rng.node(3), SessionKind::Guest);
                world.run_rounds(60);
            }
            3 => notify_session(&mut world, to),
            _ => {
                let block = rng.next() % blocks;
                write_and_wait(&mut world, block, 100 + i);
                expected.insert(block, 100 + i);
            }
        }
        let rounds = rng.below(4);
        world.run_rounds(rounds);
    }
    notify_session(&mut world, to);
    run_until_size(&mut world, to.size);
    for (block, value) in expected {
        assert_eq!(read_and_wait(&mut world, block, 1), [value], "block {block}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn growth_under_random_faults_loses_no_write(seed in any::<u64>()) {
        walk(seed);
    }
}

#[test]
fn a_resync_during_growth_sends_the_new_size_to_its_target() {
    for has_data in [false, true] {
        let mut world = World::new(1, 3, Metad::with_chunks(1));
        world.metad.attached.geometry.size = CHUNK / 2;
        world.start_guest(1);
        if has_data {
            write_and_wait(&mut world, 1, 11);
        }
        world.crash(NodeId(3), false);
        guest::run(&mut world, 0, &[1, 2], 100);
        assert_eq!(guest::state(&world, 0, 3), Some(MemberState::Stale));
        let to = grow_in_metad(&mut world, 0, &[]);
        notify_session(&mut world, to);
        world.start_node(3);
        // Node 2 receives nothing, so the growth stays pending.
        while world.drive(DriveId(30)).attempts.is_empty() && world.session().required(0).len() < 3 {
            guest::run(&mut world, 0, &[1, 3], 1);
            assert_eq!(size(&world), CHUNK / 2);
        }
        assert_eq!(world.drive(DriveId(30)).size, CHUNK);
    }
}

#[test]
fn an_unacknowledged_resync_request_does_not_count_as_recording_the_size() {
    let chunks = vec![configuration(1, &[1, 2, 3], 100), configuration(1, &[1, 2, 3], 110)];
    let mut world = World::new(1, 3, Metad::new(chunks));
    world.metad.attached.geometry.size = CHUNK + CHUNK / 2;
    world.attach(NodeId(1), SessionKind::Guest);
    world.run_rounds(20);
    write(&mut world, 0, 9);
    world.run_rounds(10);
    // Node 3 is dropped from one chunk and stays required for the other. After that, it receives nothing.
    world.drive(DriveId(30)).refuse_writes = Some(Refusal::NoSpace);
    write(&mut world, 0, 1);
    world.exchange(&[3]);
    let to = grow_in_metad(&mut world, 0, &[]);
    notify_session(&mut world, to);
    guest::run(&mut world, 0, &[1, 2], 300);
    assert!(guest::sent(&world, 0, 3).iter().any(|r| matches!(r, message::Request::ResyncBegin { .. })));
    assert_eq!(size(&world), CHUNK + CHUNK / 2);
    run_until_size(&mut world, 2 * CHUNK);
}
