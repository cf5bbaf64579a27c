//! The reconstruction of volumes that take several commands.
//!
//! The tests apply commands to a `World`: the replicated state, checked against its stored rows.

use super::restore::{FROZEN, RESTORE_MS, install_state, inventory_of, rejoin, restore};
use super::split_into_parts;
use crate::core::recovery::Blocker;
use crate::stored::{Attach, Discard, DriveLost, Inventory, Sweep, VolumeRename};
use crate::testing::{MIB, World, attach_op, delete_op, drive_of, states};
use crate::{AdminRefusal, MetaState};
use proto::MemberState::{self, InSync, Stale};
use proto::control::{SessionKind, VolumeRef};
use proto::inventory::{BranchInventory, REPLICAS_MAX};
use proto::{BranchId, ClusterId, Generation, Generations, MountId, NodeId};

fn report(world: &mut World, n: u32, inventory: Vec<BranchInventory>) {
    let all = split_into_parts(inventory, REPLICAS_MAX);
    let parts = u32::try_from(all.len()).unwrap();
    let from = world.state.first_epoch();
    for (part, branches) in (0..).zip(all) {
        let mounts = vec![MountId(77)];
        world.node(Inventory {
            node: NodeId(n),
            drive: drive_of(n),
            from,
            mounts,
            scan: 1,
            part,
            parts,
            branches,
        });
    }
}

fn report_all(world: &mut World, truth: &MetaState) {
    for n in 1..=5 {
        report(world, n, inventory_of(truth, drive_of(n)));
    }
}

/// Returns a volume whose reconstruction has begun. Its replicas on node 3 became stale after the backup.
fn with_unfinished_draft(chunks: u16) -> (World, BranchId) {
    let (mut world, _, branch) = World::with_fragmented_volume(chunks);
    let backup = world.state.clone();
    world.drop_all_members(branch, 3);
    let truth = restore(&mut world, &backup);
    world.longest_step = 0;
    report_all(&mut world, &truth);
    assert_eq!(world.state.blocker(branch), Some(Blocker::Pending));
    (world, branch)
}

/// Finishes the recovery, and checks that the members of every chunk have these states.
fn finish(world: &mut World, branch: BranchId, expected: &[MemberState]) {
    while world.step_backlog() {}
    assert!(!world.state.is_frozen(branch) && world.state.found_branches().is_empty());
    assert!(world.state.chunks(branch).unwrap().iter().all(|(_, config)| states(&config) == expected));
    world.compare();
}

#[test]
fn a_reconstruction_takes_bounded_steps_and_continues_after_a_restart() {
    for chunks in [2100, 4096, 8192] {
        let (mut world, branch) = with_unfinished_draft(chunks);
        world.restart();
        assert_eq!(world.attach(branch, 1, SessionKind::Guest), FROZEN);
        let refused = world.admin(delete_op(world.lookup("v").0));
        assert!(matches!(refused, Err(AdminRefusal::Frozen { .. })), "{refused:?}");
        finish(&mut world, branch, &[InSync, InSync, Stale]);
        assert!(world.longest_step < 30_000, "{chunks} chunks: {}", world.longest_step);
        let records: usize = world.state.staleness.values().map(|page| page.replicas.len()).sum();
        assert_eq!(records, usize::from(chunks));
    }
}

#[test]
fn no_chunk_is_decided_by_an_inventory_that_a_new_mount_has_withdrawn() {
    let (mut world, branch) = with_unfinished_draft(2100);
    world.mount(3, &[77, 78]);
    while world.step_backlog() {}
    assert_eq!(world.state.blocker(branch), Some(Blocker::Drives([drive_of(3)].into())));
    world.admin(DriveLost { drive: drive_of(3) }).unwrap();
    finish(&mut world, branch, &[InSync, InSync]);
}

#[test]
fn members_that_are_not_pruned_yet_are_no_leftovers() {
    let (mut world, branch) = with_unfinished_draft(2100);
    while world.state.is_frozen(branch) {
        assert!(world.step_backlog());
    }
    assert!(world.state.found_views().is_empty());
    assert!(world.state.retention_list(branch, drive_of(1)).unwrap().incomplete.is_empty());
    world.admin(Discard { branch }).expect("some copies are still listed as found");
    assert!(world.state.garbage_drives().is_empty());
    finish(&mut world, branch, &[InSync, InSync, Stale]);
}

#[test]
fn a_large_volume_is_adopted_from_the_drives_alone_in_bounded_steps() {
    let (mut world, _, branch) = World::with_fragmented_volume(6144);
    let truth = world.state.clone();
    install_state(&mut world, MetaState::from_drives(ClusterId(77), "c", RESTORE_MS));
    (1..=5).for_each(|n| rejoin(&mut world, n));
    world.longest_step = 0;
    report_all(&mut world, &truth);
    assert!(world.state.volume_named("v").is_none());
    finish(&mut world, branch, &[InSync; 3]);
    assert!(world.longest_step < 30_000, "{}", world.longest_step);
}

#[test]
fn a_name_is_not_served_while_a_newer_claim_waits_for_its_turn() {
    let (mut world, small, small_branch) = World::with_volume(3, MIB);
    world.is_unchecked = true;
    let (large, _) = world.volume("w", 2100 * 16 * MIB, &[1, 2, 3]);
    let backup = world.state.clone();
    for (volume, from, to) in [(small, "v", "old"), (large, "w", "v")] {
        world.admin(VolumeRename { volume, from: from.into(), to: to.into() }).unwrap();
    }
    let truth = restore(&mut world, &backup);
    for n in 1..=3 {
        let mut inventory = inventory_of(&truth, drive_of(n));
        // The drives have missed the first rename.
        inventory[0].label = backup.label(small_branch);
        report(&mut world, n, inventory);
    }
    assert!(!world.state.is_frozen(small_branch));
    let by_name =
        Attach { volume: VolumeRef::Name("v".into()), ..attach_op(small_branch, 1, SessionKind::Guest) };
    assert_eq!(world.node(by_name.clone()), FROZEN);
    world.mount(3, &[77, 78]);
    while world.step_backlog() {}
    assert_eq!(world.node(by_name), FROZEN, "the claim outlasts a suspended examination");
    world.admin(DriveLost { drive: drive_of(3) }).unwrap();
    while world.step_backlog() {}
    assert_eq!(world.lookup("v").0, large);
}

#[test]
fn an_inventory_does_not_finish_the_sweep_of_an_erased_volume() {
    let (mut world, volume, branch) = World::with_fragmented_volume(3072);
    let truth = world.state.clone();
    world.admin(delete_op(volume)).unwrap();
    let backup = world.state.clone();
    restore(&mut world, &backup);
    report(&mut world, 1, inventory_of(&truth, drive_of(1)));
    assert_eq!(world.state.next_unswept(), Some((branch, 1)));
    assert!(world.state.found_branches().is_empty());

    // The sweep knows no replica on node 5.
    report(&mut world, 5, inventory_of(&truth, drive_of(1)));
    while world.step_backlog() {}
    assert_eq!(world.state.blocker(branch), Some(Blocker::Pending));
    while let Some((_, step)) = world.state.next_unswept() {
        assert!(world.internal(Sweep { branch, step }));
    }
    while world.step_backlog() {}
    assert!(matches!(world.state.blocker(branch), Some(Blocker::Drives(_))));
    assert_eq!(world.state.garbage_count(drive_of(1)), 3072);
    world.compare();
}

/// Returns a found branch of 8,192 chunks that only node 1 has reported, and that node's inventory.
fn with_found_branch() -> (World, BranchId, Vec<BranchInventory>) {
    let (mut world, _, branch) = World::with_fragmented_volume(8192);
    let truth = restore(&mut world, &World::with_nodes(5).state);
    let inventory = inventory_of(&truth, drive_of(1));
    report(&mut world, 1, inventory.clone());
    while world.step_backlog() {}
    world.longest_step = 0;
    (world, branch, inventory)
}

#[test]
fn found_replicas_are_discarded_in_bounded_steps_across_a_restart() {
    let (mut world, branch, _) = with_found_branch();
    world.admin(Discard { branch }).unwrap();
    assert!(world.state.found_views().is_empty() && world.state.found_by_drive().is_empty());
    world.restart();
    while world.step_backlog() {}
    assert!(world.longest_step < 6000, "{}", world.longest_step);
    assert_eq!(world.state.garbage_count(drive_of(1)), 8192);
    world.compare();
}

#[test]
fn a_new_inventory_does_not_mix_with_one_that_is_being_dropped() {
    let (mut world, _, mut branches) = with_found_branch();
    world.mount(1, &[77, 78]);
    assert!(world.longest_step < 6000, "{}", world.longest_step);
    // The drop has passed the first of these chunks, and has not reached the second.
    branches[0].replicas.retain(|replica| [0, 8000].contains(&replica.chunk.0));
    let from = world.state.first_epoch();
    let mounts = vec![MountId(77), MountId(78)];
    world.node(Inventory {
        node: NodeId(1),
        drive: drive_of(1),
        from,
        mounts,
        scan: 1,
        part: 0,
        parts: 1,
        branches,
    });
    assert_eq!(world.state.found_views()[0].replicas, 2);
    world.restart();
    while world.step_backlog() {}
    assert_eq!(world.state.found_by_drive()[&drive_of(1)], 2);
    assert_eq!(world.state.garbage_count(drive_of(1)), 0);
    world.compare();
}

#[test]
fn a_replaced_history_is_installed_in_bounded_steps_and_always_retained_in_full() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    world.is_unchecked = true;
    for number in 0..1440 {
        world.snapshot(volume, &format!("s{number}")).unwrap();
    }
    let backup = world.state.clone();
    for number in 1440..2880 {
        world.snapshot(volume, &format!("s{number}")).unwrap();
    }
    let truth = restore(&mut world, &backup);
    let kept = Generations::from_iter((1440..=2880).map(Generation));
    world.longest_step = 0;
    for n in 1..=3 {
        let mut inventory = inventory_of(&truth, drive_of(n));
        inventory[0].retention.retained.clone_from(&kept);
        report(&mut world, n, inventory);
    }
    while world.state.is_frozen(branch) {
        assert!(world.pending_lists().is_empty());
        assert!(world.step_backlog());
    }
    assert_eq!(world.state.snapshot_count(volume), 257);
    assert!(matches!(world.snapshot(volume, "new"), Err(AdminRefusal::Frozen { .. })));
    world.restart();
    loop {
        assert_eq!(world.state.retention_list(branch, drive_of(1)).unwrap().retained, kept);
        if !world.step_backlog() {
            break;
        }
    }
    assert!(world.longest_step < 4000, "{}", world.longest_step);
    assert_eq!(world.state.snapshot_count(volume), 1441);
    assert_eq!(world.snapshot_names(volume)[0], "s1439");
    world.compare();
}
