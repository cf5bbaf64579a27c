//! The commands of the rewind history, when they are late or meet other changes.

use crate::Op;
use crate::features::protection::rewind;
use crate::stored::{
    ForkPoint, HistoryDrop, HistoryExtend, HistoryRecord, IdleGroup, IdlePoint, Rewind, RewindItem, Sealed,
    ViewId,
};
use crate::testing::*;
use proto::{BranchId, MemberState, SnapshotId};
use schedule::calendar::MINUTE;

/// Advances to the next minute, and returns the command that records it.
fn next_minute(world: &mut World, branches: &[BranchId]) -> Op {
    world.at_ms = (world.at_ms + 1).next_multiple_of(MINUTE);
    let heads = branches
        .iter()
        .map(|branch| ViewId { branch: *branch, generation: world.state.branches()[branch].generation })
        .collect();
    HistoryRecord { heads, minute_ms: world.at_ms }.into()
}

fn record(world: &mut World, branches: &[BranchId]) {
    let op = next_minute(world, branches);
    assert!(world.internal(op.clone()));
    assert!(!world.internal(op), "a duplicate has no effect");
}

#[test]
fn a_late_state_does_not_pass_for_that_of_its_minute() {
    let (mut world, volume, branch) = World::with_volume(3, 16 * MIB);
    let op = next_minute(&mut world, &[branch]);
    world.at_ms += MINUTE / 2;
    assert!(!world.internal(op));
    let epoch = world.guest(branch, 1).epoch;
    record(&mut world, &[branch]);
    world.at_ms += MINUTE / 2;
    world.node(Sealed { branch, epoch, generation: g(1) });
    assert!(world.retained(branch).is_empty());
    record(&mut world, &[branch]);
    world.node(Sealed { branch, epoch, generation: g(2) });
    assert_eq!(world.state.history(volume).count(), 1);
    world.compare();
}

#[test]
fn an_extension_has_no_effect_if_it_is_late_or_another_session_has_begun() {
    for (delay_ms, is_opened, has_effect) in [(0, false, true), (MINUTE / 2, false, false), (0, true, false)]
    {
        let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
        let epoch = world.guest(branch, 1).epoch;
        record(&mut world, &[branch]);
        world.node(Sealed { branch, epoch, generation: g(1) });
        let minute_ms = world.at_ms.next_multiple_of(MINUTE);
        world.at_ms = minute_ms + delay_ms;
        if is_opened {
            world.guest(branch, 1);
        }
        let extend = |confirmed_in| HistoryExtend {
            groups: vec![IdleGroup { points: vec![IdlePoint { view: (branch, g(1)).into(), confirmed_in }] }],
            minute_ms,
        };
        assert!(!world.internal(extend(None)), "an attached volume needs a confirmation");
        assert_eq!(world.internal(extend(Some(epoch))), has_effect);
        assert!(!world.internal(extend(Some(epoch))), "a duplicate has no effect");
    }
}

#[test]
fn no_volume_is_rewound_if_the_last_one_was_opened_meanwhile() {
    let mut world = World::with_nodes(3);
    let volumes = ["a", "b"].map(|name| world.volume(name, 16 * MIB, &[1, 2, 3]));
    let [first, last] = volumes.map(|(_, branch)| branch);
    record(&mut world, &[first, last]);
    let items = volumes.map(|(volume, branch)| {
        let name = Some("safety".into());
        world.admin(ForkPoint { volume, branch, generation: g(2), id: SnapshotId(9), name }).unwrap();
        RewindItem {
            volume,
            safety: (branch, g(2)).into(),
            point: (branch, g(1)).into(),
            plan: plan_on([1, 2, 3], 1),
        }
    });
    let epoch = world.guest(last, 1).epoch;
    world.detach(last, epoch);
    assert_eq!(world.admin(Rewind { items: items.to_vec() }), err_changed("b"));
    assert!(world.state.is_live(first));
}

#[test]
fn a_clone_outlasts_its_point() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    record(&mut world, &[branch]);
    world.admin(clone_op(branch, 1, "c", 16 * MIB)).unwrap();
    assert!(world.internal(HistoryDrop { points: vec![(branch, g(1)).into()], ..HistoryDrop::default() }));
    assert_eq!(world.retained(branch), [1]);
}

#[test]
fn accepting_a_stale_replica_drops_the_points_that_it_lacks() {
    let (mut world, volume, branch) = World::with_volume(4, 16 * MIB);
    record(&mut world, &[branch]);
    let epoch = world.guest(branch, 4).epoch;
    for node in [2, 3] {
        world.set_member(branch, 0, node, MemberState::Stale);
    }
    world.detach(branch, epoch);
    record(&mut world, &[branch]);
    assert_eq!(world.retained(branch), [1, 2]);
    world.down(1);
    let fingerprint = world.state.stale_plan(volume).unwrap().fingerprint;
    let accept = world.state.stale_command(volume, fingerprint, "fire".into()).unwrap();
    world.admin(accept).unwrap();
    assert_eq!(world.retained(branch), [1]);
}

#[test]
fn restored_metadata_keeps_its_points_hidden_and_drops_none() {
    let (mut world, volume, branch) = World::with_volume(3, 16 * MIB);
    record(&mut world, &[branch]);
    let restored = world.state.clone().restored(world.at_ms + MINUTE);
    assert_eq!(restored.history(volume).count(), 1);
    assert_eq!(
        restored.snapshots_of(volume).count() + rewind::droppable_history(&restored, volume).count(),
        0
    );
}
