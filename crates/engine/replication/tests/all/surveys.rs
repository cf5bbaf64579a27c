//! Tests of the shortcut for empty chunks. See `docs/internals/consistency.md#empty-chunks`.
//!
//! The sessions run in the model cluster of `world`.

use crate::world::World;
use crate::world::guest::*;
use crate::world::metad::Metad;
use ::replication::Notice;
use proto::MemberState::{InSync, Stale};
use proto::control::{MetaRequest, SessionKind};
use proto::message::Request;
use proto::{ChunkIndex, NodeId};

/// Returns a world of three empty chunks, in which node 3 is stale and has yet to receive its survey. The source, which
/// is node 1, has responded.
fn surveying_world() -> World {
    let mut metad = Metad::with_chunks(3);
    metad.chunks.iter_mut().for_each(|chunk| chunk.members[2].state = Stale);
    let mut world = World::new(1, 3, metad);
    world.attach(NodeId(1), SessionKind::Guest);
    world.connect(0, NodeId(3));
    run(&mut world, 0, &[1, 2], 20);
    assert!(matches!(sent(&world, 0, 3)[..], [Request::Survey { .. }]));
    world
}

/// Runs until all is in sync, and returns the chunks that needed an attempt of their own.
fn heal(world: &mut World) -> Vec<ChunkIndex> {
    world.run_rounds(200);
    assert!((0..3).all(|chunk| state(world, chunk, 3) == Some(InSync)));
    world.check_replicas_equal().unwrap();
    let notices = world.hosts[0].notices.iter();
    Vec::from_iter(notices.filter_map(|notice| match notice {
        Notice::ResyncStarted { chunk, .. } => Some(*chunk),
        _ => None,
    }))
}

#[test]
fn a_write_at_any_step_of_the_shortcut_reaches_the_target() {
    let mut copied = Vec::new();
    for steps in 0..12 {
        let mut world = surveying_world();
        run(&mut world, 0, &[1, 2, 3], steps);
        write(&mut world, 0, 5, 7);
        run(&mut world, 0, &[1, 2], 5);
        world.check_invariant().unwrap();
        copied.push(heal(&mut world));
        assert_eq!(world.drive_of(3).value(0, 5), 7);
    }
    assert_eq!(copied[0], [ChunkIndex(0)]);
    assert_eq!(copied[11], []);
}

#[test]
fn a_target_with_data_that_its_source_lacks_is_resynced() {
    let leftover = written_world(5, 7).drive_of(1).current.clone();
    let mut world = surveying_world();
    world.drive_of(3).current = leftover;
    assert_eq!(heal(&mut world), [ChunkIndex(0)]);
    assert_eq!(world.drive_of(3).value(0, 5), 0);
}

#[test]
fn a_response_does_not_outlive_its_connection() {
    let mut world = surveying_world();
    world.connect(0, NodeId(1));
    world.exchange(&[3]);
    assert_eq!(world.session().required(0).len(), 2);
    assert_eq!(heal(&mut world), []);
}

#[test]
fn missing_records_are_created_only_where_metad_confirms_them() {
    let mut world = surveying_world();
    world.drive_of(3).records.clear();
    let removed = &mut world.metad.chunks[1];
    removed.members.pop();
    removed.number = removed.number.next();
    world.withhold = |request| matches!(request, MetaRequest::Chunks { .. });
    world.run_rounds(50);
    assert!(world.drive_of(3).records.is_empty());
    world.withhold = |_| false;
    world.run_rounds(50);
    assert_eq!(Vec::from_iter(world.drive_of(3).records.iter().map(|record| record.0)), [0, 2]);
    assert_eq!(state(&world, 2, 3), Some(InSync));
}
