//! A rolled-back drive whose replicas take several commands to become stale.
//!
//! The tests apply commands to a `World`: the replicated state, checked against its stored rows.

use crate::testing::{World, delete_op, drive_of, states};
use proto::MemberState::{InSync, Stale};
use proto::control::{MetaRefusal, MetaResponse};
use schema::event::EventKind;

#[test]
fn the_drive_is_refused_at_once_and_its_replicas_become_stale_in_bounded_steps() {
    for chunks in [2048, 4096, 12_288] {
        let (mut world, _, branch) = World::with_fragmented_volume(chunks);
        world.longest_step = 0;
        assert_eq!(world.mount(3, &[999]), MetaResponse::Refused(MetaRefusal::RolledBack));
        assert!(world.state.drive_down(drive_of(3)));
        world.restart();
        while world.step_backlog() {}
        assert!(world.longest_step < 20_000, "{chunks} chunks: {}", world.longest_step);
        for (_, config) in world.state.chunks(branch).unwrap().iter() {
            assert_eq!(states(&config), [InSync, InSync, Stale]);
        }
        let node = "node-3".into();
        let stale = chunks.into();
        world.assert_last_event(EventKind::DriveRolledBack { drive: drive_of(3), node, stale, last: 0 });
        world.compare();
    }
}

#[test]
fn overlapping_passes_leave_each_chunk_an_in_sync_member() {
    let (mut world, _, branch) = World::with_fragmented_volume(2048);
    for node in [4, 3, 2, 1] {
        world.mount(node, &[999]);
    }
    while world.step_backlog() {}
    assert!(world.state.chunks(branch).unwrap().iter().all(|(_, config)| config.in_sync_count() == 1));
}

#[test]
fn a_volume_can_be_erased_during_the_pass() {
    let (mut world, volume, _) = World::with_fragmented_volume(3072);
    world.mount(3, &[999]);
    world.admin(delete_op(volume)).unwrap();
    assert!(world.step_backlog());
    assert!(!world.step_backlog());
    world.compare();
}
