//! The retention list of a drive with many stale replicas.
//!
//! The tests apply commands directly to the replicated state, with `World`.

use crate::ServiceEffect;
use crate::core::leader::Core;
use crate::stored::VolumeRename;
use crate::testing::{World, drive_of};
use proto::control::WatchUpdate;
use proto::work::Work;
use proto::{BranchId, MemberState, NodeId, ProcessNumber, RetentionList, Time};

/// Returns a volume whose replicas on node 3 are stale, and a leader that has begun the list for that node.
fn with_unfinished_list(chunks: u16) -> (World, BranchId, Core) {
    let (mut world, volume, branch) = World::with_fragmented_volume(chunks);
    world.drop_all_members(branch, 3);
    world.admin(VolumeRename { volume, from: "v".into(), to: "w".into() }).expect("the name is free");
    let mut core = Core::default();
    core.take_over(&world.state);
    core.watch.open(NodeId(3), ProcessNumber(1));
    assert_eq!(step(&mut core, &world), None);
    (world, branch, core)
}

/// Takes one step, checks its work, and returns the list that it has sent.
fn step(core: &mut Core, world: &World) -> Option<RetentionList> {
    assert_eq!(core.watch.next_wake(), Time::ZERO);
    let ((), work) = Work::measure(|| core.maintain_watch(&world.state));
    assert!(work.total() < 5000, "{work:?}");
    core.effects.drain(..).find_map(|effect| match effect {
        ServiceEffect::Push { update: WatchUpdate::Retention { mut lists, .. }, .. } => lists.pop(),
        _ => None,
    })
}

fn finish(core: &mut Core, world: &World) -> RetentionList {
    (0..100).find_map(|_| step(core, world)).expect("the list is finished")
}

#[test]
fn a_list_takes_bounded_steps_and_ignores_a_promotion_after_its_index() {
    for chunks in [3072, 6144, 12_288] {
        let (mut world, branch, mut core) = with_unfinished_list(chunks);
        let expected = world.state.retention_list(branch, drive_of(3)).unwrap();
        assert_eq!(expected.incomplete.len(), usize::from(chunks));
        let promoted = world.set_member(branch, u32::from(chunks) - 1, 3, MemberState::InSync);
        assert_eq!(promoted.in_sync_count(), 3);
        assert_eq!(finish(&mut core, &world), expected);
    }
}

#[test]
fn a_list_starts_over_if_its_drive_is_mounted_again() {
    let (mut world, _, mut core) = with_unfinished_list(3072);
    world.mount(3, &[3, 33]);
    assert_eq!(finish(&mut core, &world).index, world.state.list_index());
}
