//! Recovery of metad from a backup or from the drives alone, with histories that could lose acknowledged
//! writes.
//!
//! Most tests build a cluster, save its final state as `truth`, and replace the state with a restored one.
//! Each drive then reports an inventory derived from `truth`. A branch stays frozen until the inventories
//! determine its current replicas. See `docs/internals/consistency.md#metadata-loss`.
//!
//! The tests apply commands to a `World`: the replicated state, checked against its stored rows.

use crate::core::recovery::CONFIG_NUMBER_GAP;
use crate::stored::{
    Adopt, Assign, Branch, Discard, DriveAdd, DriveLost, Inventory, NodeAdded, NodeRejoin, PoolAssign,
    PropertyEdit, Rollback, SnapshotDelete, VolumeCreate, VolumeDelete, VolumeMove, VolumePurge,
    VolumeRename, VolumeResize, VolumeSet, VolumeTrash,
};
use crate::testing::*;
use crate::{AdminRefusal, AdminResponse, MetaState};
use MemberState::{InSync, Stale};
use proto::control::{MetaRefusal, MetaResponse, SessionKind};
use proto::inventory::{BranchInventory, ReplicaInventory, StoredRetention};
use proto::{
    BranchId, ChunkIndex, ClusterId, DriveId, Epoch, Generation, MemberState, MountId, NodeId, ProcessNumber,
    PublicKeyId,
};
use schema::properties::{Property, Value};
use schema::rows::Placement;
use schema::snapshots::Keeper;
use std::collections::BTreeSet;

pub(super) const FROZEN: MetaResponse = MetaResponse::Refused(MetaRefusal::Frozen);
/// The time of the restore: 2030-01-01 in Unix milliseconds.
pub(super) const RESTORE_MS: u64 = 1_893_456_000_000;

/// Returns the inventory of `drive`, assuming that it is up to date with `truth`, the state of the lost
/// metad.
pub fn inventory_of(truth: &MetaState, drive: DriveId) -> Vec<BranchInventory> {
    let each = |(id, row): (&BranchId, &Branch)| {
        let replicas: Vec<ReplicaInventory> = truth
            .chunks(*id)?
            .iter()
            .filter_map(|(chunk, configuration)| {
                let incarnation = configuration.member(drive)?.location.incarnation;
                Some(ReplicaInventory { chunk, incarnation, configuration })
            })
            .collect();
        let views = truth.views(*id)?;
        let (holder, _) = row.guests()[0].unwrap_or((NodeId(0), Epoch(0)));
        let snapshots = !views.retained.is_empty() || row.generation > Generation::FIRST;
        let list = StoredRetention {
            index: views.index,
            first_unsealed: views.unsealed,
            head: views.head,
            retained: views.retained,
            has_volume: views.has_volume,
        };
        (!replicas.is_empty()).then(|| BranchInventory {
            branch: *id,
            label: truth.label(*id),
            geometry: row.geometry,
            parent: row.parent.map(|l| (l.branch, l.generation)),
            relink: None,
            epoch: row.epoch,
            holder,
            served_epoch: row.epoch,
            generation: row.generation,
            retention: if snapshots { list } else { StoredRetention::default() },
            replicas,
        })
    };
    truth.branches().iter().filter_map(each).collect()
}

/// Replaces the state and its rows, as a restore does, and sets the clock to the time of the restore.
pub(super) fn install_state(world: &mut World, state: MetaState) {
    world.at_ms = RESTORE_MS;
    world.stopped_ms = RESTORE_MS - state.uptime_ms();
    world.install(state);
}

/// Restores `backup`, and returns the state as it was before.
pub(super) fn restore(world: &mut World, backup: &MetaState) -> MetaState {
    let truth = world.state.clone();
    install_state(world, backup.clone().restored(RESTORE_MS));
    truth
}

/// Restores a backup of the current state, and returns the state as it was before.
fn restore_current(world: &mut World) -> MetaState {
    restore(world, &world.state.clone())
}

/// Reports `branches` as the whole inventory of node `n`'s drive.
pub(super) fn report_inventory(world: &mut World, n: u32, branches: Vec<BranchInventory>) -> MetaResponse {
    report_with_mounts(world, n, vec![MountId(77)], branches)
}
/// Reports an inventory together with the given mount history.
fn report_with_mounts(
    world: &mut World,
    n: u32,
    mounts: Vec<MountId>,
    branches: Vec<BranchInventory>,
) -> MetaResponse {
    let node = NodeId(n);
    let drive = drive_of(n);
    let from = world.state.first_epoch();
    world.node(Inventory { node, drive, from, mounts, scan: 1, part: 0, parts: 1, branches })
}
/// Reports the inventory that node `n`'s drive has according to `truth`.
fn report(world: &mut World, truth: &MetaState, n: u32) {
    assert_eq!(report_inventory(world, n, inventory_of(truth, drive_of(n))), MetaResponse::Ok);
}

/// Calls [`report`] for each of `nodes` in turn.
fn report_from(world: &mut World, truth: &MetaState, nodes: &[u32]) {
    nodes.iter().for_each(|n| report(world, truth, *n));
}

/// Attaches a guest by force. With `after`, the guest tries to resume from that epoch.
fn attach(world: &mut World, branch: BranchId, node: u32, after: Option<Epoch>) -> MetaResponse {
    world.node(attach_with(branch, node, SessionKind::Guest, Takeover::ForcedAndUnreachable, after))
}

/// Rejoins node `n`, which the restored state does not know, and adds its drive.
pub(super) fn rejoin(world: &mut World, n: u32) {
    let (node, name, zone) = (NodeId(n), format!("node-{n}"), String::new());
    let identity = PublicKeyId(n.into());
    let process = ProcessNumber(1);
    let back = NodeRejoin { node, name, zone, address: "a:1".into(), identity, process };
    assert_eq!(world.admin(back), Ok(AdminResponse::of(&NodeAdded { node, cluster: ClusterId(77) })));
    let add =
        DriveAdd { node, drive: drive_of(n), capacity: 1 << 40, path: "p".into(), ..Default::default() };
    world.admin(add).expect("the host's drive is added");
}

/// Creates a ready clone `c`, on the given nodes, of the first snapshot of the 48 MiB branch `b`.
fn clone(world: &mut World, b: BranchId, on: [u32; 3]) -> BranchId {
    let clone = VolumeCreate { plan: plan_on(on, 3), ..clone_op(b, 1, "c", 48 * MIB) };
    world.admin(clone).expect("the clone is created");
    let c = world.lookup("c").1;
    create_replicas(world, c, on[0]);
    c
}

/// Runs a maintenance session on `node` that creates the pending replicas of `branch`.
fn create_replicas(world: &mut World, branch: BranchId, node: u32) {
    let a = world.maintenance(branch, node);
    let placement = a.placement.expect("the branch has a pending placement");
    let epoch = a.epoch;
    world.node(created_op(branch, epoch, placement));
    world.internal(Assign { branch, epoch, node: None });
    assert_eq!(world.detach(branch, epoch), MetaResponse::Ok);
}

#[test]
fn a_volume_is_frozen_until_all_of_its_drives_have_reported() {
    let (mut world, volume, branch) = World::with_volume(3, 32 * MIB);
    let truth = restore_current(&mut world);
    for n in 1..=3 {
        assert!(world.state.is_frozen(branch) && !world.state.is_healthy(branch));
        assert_eq!(attach(&mut world, branch, 1, None), FROZEN);
        let refused = world.admin(copies_op(volume, 2, None));
        let Err(AdminRefusal::Frozen { reason, .. }) = refused else { panic!("changed: {refused:?}") };
        assert!(reason.contains(&drive_of(3).to_string()), "the reason names the missing drive: {reason}");
        report(&mut world, &truth, n);
    }
    assert!(!world.state.is_frozen(branch));
    assert_eq!(world.states(branch, 1), [InSync; 3]);
    assert!(is_attached(&attach(&mut world, branch, 1, None)));
    // A duplicate report changes nothing.
    let before = world.state.branches()[&branch].clone();
    report(&mut world, &truth, 2);
    assert_eq!(world.state.branches()[&branch], before);
}

#[test]
fn an_unfinished_creation_or_growth_stays_pending() {
    let (mut world, volume, b) = World::with_volume(3, 32 * MIB);
    let plan = plan_on([1, 2, 3], 2);
    let grown = world.admin(VolumeResize { volume, from: 32 * MIB, to: 64 * MIB, plan });
    assert_eq!(grown, Ok(AdminResponse::Done));
    let create = world.create_op("young", 32 * MIB, &[1, 2, 3]);
    let volume = world.create(create);
    let creating = world.state.volumes()[&volume].branch;
    let truth = restore_current(&mut world);
    for n in 1..=3 {
        let mut inventory = inventory_of(&truth, drive_of(n));
        inventory.retain(|entry| entry.branch == b);
        // Drives learn the new size only after all new chunks are created.
        inventory[0].geometry.size = 32 * MIB;
        // One drive already has a replica of the first new chunk.
        inventory[0].replicas.retain(|r| r.chunk.0 < 2 + u32::from(n == 1));
        assert!(world.state.is_frozen(b) && world.state.is_frozen(creating));
        report_inventory(&mut world, n, inventory);
    }
    assert!(!world.state.is_frozen(b) && !world.state.is_frozen(creating));
    assert_eq!(world.states(b, 1), [InSync; 3]);
    assert_eq!(world.states(b, 2), [InSync, Stale, Stale], "the existing copy is the resync source");
    assert_eq!(world.state.branches()[&b].geometry.size, 64 * MIB, "the acknowledged size is kept");
    assert!(!world.state.is_healthy(creating));
    for branch in [b, creating] {
        create_replicas(&mut world, branch, 1);
        assert!(world.state.branches()[&branch].pending_placement().is_none());
    }
    assert_eq!(world.states(b, 3), [InSync; 3]);
}

#[test]
fn an_unfinished_creation_is_not_restarted_if_a_drive_is_lost() {
    let mut world = World::with_nodes(4);
    let create = world.create_op("young", 16 * MIB, &[1, 2, 3]);
    let volume = world.create(create);
    let creating = world.state.volumes()[&volume].branch;
    restore_current(&mut world);
    for n in [1, 2, 4] {
        report_inventory(&mut world, n, vec![]);
    }
    // The lost drive may have held the only replica of data written since the backup.
    assert_eq!(world.admin(DriveLost { drive: drive_of(3) }), Ok(AdminResponse::Done));
    assert!(world.state.is_frozen(creating));
}

/// Restarting is safe only if the drives report the old size: had a guest used the new range, they would know
/// the new size.
#[test]
fn an_unused_growth_is_restarted_even_if_a_drive_is_lost() {
    let (mut world, volume, branch) = World::with_volume(4, 16 * MIB);
    let before = world.state.clone();
    let plan = plan_on([2, 3, 4], 1);
    world.admin(VolumeResize { volume, from: 16 * MIB, to: 32 * MIB, plan }).unwrap();
    let grown = world.state.clone();
    for (truth, unfreezes) in [(&before, true), (&grown, false)] {
        install_state(&mut world, grown.clone().restored(RESTORE_MS));
        for n in 1..=3 {
            let mut inventory = inventory_of(truth, drive_of(n));
            inventory.iter_mut().for_each(|entry| entry.replicas.retain(|r| r.chunk.0 == 0));
            report_inventory(&mut world, n, inventory);
        }
        assert!(world.state.is_frozen(branch));
        world.admin(DriveLost { drive: drive_of(4) }).unwrap();
        assert_eq!(world.state.is_frozen(branch), !unfreezes);
    }
}

#[test]
fn a_multipart_inventory_starts_over_after_a_new_mount() {
    let (mut world, _, branch) = World::with_volume(3, 64 * MIB);
    let truth = restore_current(&mut world);
    report_from(&mut world, &truth, &[1, 2]);
    let all = super::split_into_parts(inventory_of(&truth, drive_of(3)), 1);
    assert_eq!(all.len(), 5, "four copies and a final part");
    let part = |world: &mut World, mount: u64, i: usize| {
        let node = NodeId(3);
        let drive = drive_of(3);
        let mounts = vec![MountId(mount)];
        let parts = u32::try_from(all.len()).unwrap();
        let part = u32::try_from(i).unwrap();
        let from = world.state.first_epoch();
        let response = world.node(Inventory {
            node,
            drive,
            from,
            mounts,
            scan: 1,
            part,
            parts,
            branches: all[i].clone(),
        });
        assert_eq!(response, MetaResponse::Ok);
    };
    for i in [0, 1, 1, 2] {
        part(&mut world, 7, i);
    }
    for i in [3, 4, 0, 2] {
        part(&mut world, 8, i);
        assert!(world.state.is_frozen(branch), "one part is missing");
    }
    part(&mut world, 8, 1);
    assert!(!world.state.is_frozen(branch));
}

#[test]
fn parts_of_different_scans_do_not_complete_an_inventory() {
    let (mut world, _, branch) = World::with_volume(3, 64 * MIB);
    let truth = restore_current(&mut world);
    report_from(&mut world, &truth, &[1, 2]);
    // The boundary between the parts shifts, so the first two messages both lack chunk 2. The third is delayed.
    for (scan, part, chunks) in [(1, 0, 0..2), (2, 1, 3..4), (1, 0, 0..2), (2, 0, 0..3)] {
        assert!(world.state.is_frozen(branch));
        let drive = drive_of(3);
        let mut branches = inventory_of(&truth, drive);
        branches[0].replicas.retain(|replica| chunks.contains(&replica.chunk.0));
        let from = world.state.first_epoch();
        let mounts = vec![MountId(7)];
        world.node(Inventory { node: NodeId(3), drive, from, mounts, scan, part, parts: 2, branches });
    }
    assert!(!world.state.is_frozen(branch));
    assert_eq!(world.states(branch, 2), [InSync; 3]);
}

#[test]
fn a_newer_configuration_on_the_drives_overrides_the_backup() {
    let (mut world, _, b) = World::with_volume(4, 16 * MIB);
    let backup = world.state.clone();
    // Move the replica from node 3 to node 4.
    world.guest(b, 1);
    let chunk = ChunkIndex(0);
    assert!(world.place(b, 0, 4, Some(drive_of(3))));
    world.set_member(b, 0, 4, InSync);
    // Save the inventory of drive 3 as it was before its replica was pruned.
    let old = inventory_of(&world.state, drive_of(3));
    let left = old[0].replicas[0].incarnation;
    assert!(world.prune(b, 0, 3));
    let truth = restore(&mut world, &backup);
    // Drive 3 reports first. Its configuration names drive 4, so recovery waits for drive 4.
    report_inventory(&mut world, 3, old);
    report_from(&mut world, &truth, &[1, 2]);
    assert!(world.state.is_frozen(b), "drive 4 may have newer data than drive 3");
    report(&mut world, &truth, 4);
    let config = world.config(b, 0);
    let drives: Vec<DriveId> = config.members.iter().map(|m| m.location.drive).collect();
    assert_eq!(drives, [drive_of(1), drive_of(2), drive_of(4)]);
    assert!(config.number > truth.configuration(b, chunk).unwrap().number, "numbers only rise");
    assert_eq!(world.state.garbage(drive_of(3), 9), [], "a leftover copy is not garbage collected");
    let list = world.state.retention_list(b, drive_of(3)).unwrap();
    assert_eq!(list.incomplete, [(chunk, left)], "a leftover copy is hidden from readers");
}

#[test]
fn a_replica_that_missed_writes_since_the_backup_is_stale() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    let backup = world.state.clone();
    world.guest(branch, 1);
    let old = inventory_of(&backup, drive_of(3));
    world.set_member(branch, 0, 3, Stale);
    let truth = world.state.clone();
    // The newest configuration on the drives marks replica 3 as stale.
    install_state(&mut world, backup.clone().restored(RESTORE_MS));
    report_inventory(&mut world, 3, old.clone());
    report_from(&mut world, &truth, &[1, 2]);
    assert_eq!(world.states(branch, 0), [InSync, InSync, Stale]);
    // Drive 3 was rolled back: the configuration lists it as in-sync, but it missed the last session.
    install_state(&mut world, backup.clone());
    world.index += 100;
    world.guest(branch, 1);
    let truth = restore(&mut world, &backup);
    report_inventory(&mut world, 3, old.clone());
    report_from(&mut world, &truth, &[1, 2]);
    assert_eq!(world.states(branch, 0), [InSync, InSync, Stale]);
    // A session that never served I/O wrote nothing, so a replica that missed it is still in-sync. The same
    // holds for a configuration that an earlier restore only renumbered.
    install_state(&mut world, backup.restored(RESTORE_MS));
    for n in [1, 2] {
        let mut inventory = inventory_of(&truth, drive_of(n));
        inventory[0].served_epoch = old[0].epoch;
        inventory[0].replicas[0].configuration.number.0 += u64::from(n - 1) * CONFIG_NUMBER_GAP;
        report_inventory(&mut world, n, inventory);
    }
    report_inventory(&mut world, 3, old);
    assert_eq!(world.states(branch, 0), [InSync, InSync, InSync]);
}

/// A resync target is created with the newest configuration, which the in-sync replicas may not have received
/// yet.
#[test]
fn a_stale_replica_may_hold_the_newest_configuration() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    world.guest(branch, 1);
    let before = world.state.clone();
    world.set_member(branch, 0, 3, Stale);
    let truth = restore(&mut world, &before);
    report(&mut world, &truth, 3);
    report_from(&mut world, &before, &[1, 2]);
    assert_eq!(world.states(branch, 0), [InSync, InSync, Stale]);
}

/// A session that the lost metad opened keeps running, and writes to a resync target between the drives'
/// reports.
#[test]
fn a_replica_stays_in_sync_even_if_reports_are_from_different_times() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    let epoch = world.guest(branch, 1).epoch;
    world.set_member(branch, 0, 3, Stale);
    let truth = world.state.clone();
    let later = |n: u32, epochs: u32, numbers: u64| {
        let mut inventory = inventory_of(&truth, drive_of(n));
        inventory[0].epoch = Epoch(epoch.0 + epochs);
        inventory[0].served_epoch = inventory[0].epoch;
        inventory[0].replicas[0].configuration.number.0 += numbers;
        inventory
    };
    for (inventory, expected) in [
        ([later(1, 0, 0), later(2, 0, 0), later(3, 1, 0)], [InSync, InSync, Stale]),
        ([later(1, 1, 0), later(2, 0, 1), later(3, 0, 0)], [InSync, Stale, Stale]),
    ] {
        install_state(&mut world, truth.clone().restored(RESTORE_MS));
        for (n, inventory) in (1..).zip(inventory) {
            report_inventory(&mut world, n, inventory);
        }
        assert_eq!(world.states(branch, 0), expected);
    }
}

#[test]
fn a_volume_stays_frozen_if_an_in_sync_replica_was_erased() {
    let (mut world, _, branch) = World::with_volume(4, 16 * MIB);
    let truth = restore_current(&mut world);
    report_from(&mut world, &truth, &[1, 3]);
    // Drive 2 no longer has its replica.
    report_inventory(&mut world, 2, vec![]);
    report_inventory(&mut world, 4, vec![]);
    assert!(
        world.state.is_frozen(branch),
        "the erased copy implies a newer configuration that no drive reported"
    );
    let unknown_drive = world.state.check_drive_is_named(DriveId(5));
    assert!(matches!(unknown_drive, Err(AdminRefusal::NotFound { .. })), "{unknown_drive:?}");
}

#[test]
fn a_leaving_member_without_a_replica_is_removed() {
    let (mut world, _, branch) = World::with_volume(4, 16 * MIB);
    let truth = restore_current(&mut world);
    // Drives 1 and 2 know that replica 3 is leaving, but not that it has left and was erased.
    for n in [1, 2] {
        let mut inventory = inventory_of(&truth, drive_of(n));
        for c in inventory.iter_mut().flat_map(|entry| &mut entry.replicas).map(|r| &mut r.configuration) {
            c.number = c.number.next();
            c.members[2].state = MemberState::Leaving;
        }
        report_inventory(&mut world, n, inventory);
    }
    report_inventory(&mut world, 3, vec![]);
    assert!(world.state.is_frozen(branch), "the volume may have grown onto drive 4");
    report_inventory(&mut world, 4, vec![]);
    assert!(!world.state.is_frozen(branch));
    assert_eq!(world.states(branch, 0), [InSync, InSync]);
}

#[test]
fn a_backup_of_a_frozen_volume_is_no_newer_than_the_original_backup() {
    let (mut world, _, branch) = World::with_volume(4, 16 * MIB);
    let old = world.state.clone();
    let mut truth = inventory_of(&old, drive_of(1));
    for c in truth.iter_mut().flat_map(|entry| &mut entry.replicas).map(|r| &mut r.configuration) {
        c.number = c.number.next();
        c.members[2].state = Stale;
    }
    // Restore twice. The second backup is taken from the restored state before any drive has reported.
    install_state(&mut world, old.clone().restored(RESTORE_MS).restored(RESTORE_MS));
    for n in 1..=3 {
        let mut inventory = inventory_of(&old, drive_of(n));
        inventory[0].replicas.iter_mut().zip(&truth[0].replicas).for_each(|(r, t)| {
            if n < 3 {
                r.configuration = t.configuration.clone();
            }
        });
        report_inventory(&mut world, n, inventory);
    }
    report_inventory(&mut world, 4, vec![]);
    assert!(!world.state.is_frozen(branch));
    assert_eq!(world.states(branch, 0), [InSync, InSync, Stale], "copy 3 missed writes since the backup");
}

#[test]
fn a_rolled_back_drive_can_be_declared_lost_after_it_has_reported() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    let truth = restore_current(&mut world);
    report_inventory(&mut world, 3, vec![]);
    report_from(&mut world, &truth, &[1, 2]);
    assert!(world.state.is_frozen(branch));
    assert_eq!(world.admin(DriveLost { drive: drive_of(3) }), Ok(AdminResponse::Done));
    assert!(!world.state.is_frozen(branch));
}

#[test]
fn a_drive_that_never_returns_can_be_declared_lost() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    let truth = restore_current(&mut world);
    report_from(&mut world, &truth, &[1, 2]);
    assert!(world.state.is_frozen(branch));
    assert_eq!(world.admin(DriveLost { drive: drive_of(3) }), Ok(AdminResponse::Done));
    assert!(!world.state.is_frozen(branch));
    assert_eq!(world.states(branch, 0), [InSync, InSync], "the lost drive is no longer a member");
}

#[test]
fn an_epoch_issued_since_the_backup_is_never_reused() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    let backup = world.state.clone();
    let MetaResponse::Attached(first) = attach(&mut world, branch, 1, None) else { panic!("attached") };
    let MetaResponse::Attached(last) = attach(&mut world, branch, 2, None) else { panic!("attached") };
    let truth = world.state.clone();
    let restored = |world: &mut World, from: &MetaState| {
        install_state(world, from.clone().restored(RESTORE_MS));
        (1..=3).for_each(|n| report(world, &truth, n));
    };
    restored(&mut world, &backup);
    // The displaced guest must not resume over the other guest's writes. The last holder may resume.
    let refused = attach(&mut world, branch, 1, Some(first.epoch));
    assert!(matches!(refused, MetaResponse::Refused(MetaRefusal::Superseded { .. })), "{refused:?}");
    let MetaResponse::Attached(next) = attach(&mut world, branch, 2, Some(last.epoch)) else {
        panic!("the last holder was refused")
    };
    assert_eq!(next.epoch, Epoch((1 << 26) + 1), "the new lineage is above all earlier epochs");
    assert!(!next.clean, "the session must reconcile");
    // Restore the same backup again. The drives have seen its next lineage, so a further one is needed.
    let again = world.state.clone();
    install_state(&mut world, backup.restored(RESTORE_MS + 1000));
    report_from(&mut world, &again, &[1, 2, 3]);
    assert_eq!(
        world.state.unreported_drives(),
        BTreeSet::from([drive_of(1)]),
        "drive 1 may still follow the previous lineage"
    );
    report(&mut world, &again, 1);
    let MetaResponse::Attached(third) = attach(&mut world, branch, 2, None) else { panic!("attached") };
    assert_eq!(third.epoch, Epoch((2 << 26) + 1));
    assert!(world.state.header().last_incarnation > again.header().last_incarnation);
    assert!(world.state.list_index() > again.list_index(), "new retention lists supersede the old ones");
}

#[test]
fn a_restore_with_a_wrong_clock_skips_the_ids_issued_since_the_backup() {
    for wrong_ms in [0, RESTORE_MS - 86_400_000] {
        let mut world = World::with_nodes(3);
        // After this restore, the counters are as high as the date allows.
        let truth = restore_current(&mut world);
        report_from(&mut world, &truth, &[1, 2, 3]);
        (1..=3).for_each(|n| world.up(n, 2));
        let backup = world.state.clone();
        for name in ["a", "b", "c"] {
            let create = world.create_op(name, 16 * MIB, &[1, 2, 3]);
            world.admin(create).expect("the volume is created");
        }
        let restored = backup.restored(wrong_ms);
        let new = restored.header();
        let lost = world.state.header();
        assert!(new.last_volume > lost.last_volume && new.last_branch > lost.last_branch);
        assert!(new.last_incarnation > lost.last_incarnation && new.applied > lost.applied);
        assert!(restored.is_withheld(world.lookup("c").1), "the volume's copies must not be collected");
    }
}

#[test]
fn a_volume_created_since_the_backup_is_kept_and_can_be_adopted() {
    let (mut world, _, v) = World::with_volume(3, 16 * MIB);
    let backup = world.state.clone();
    let (_, branch) = world.volume("new", 32 * MIB, &[1, 2, 3]);
    let truth = restore(&mut world, &backup);
    assert_eq!(attach(&mut world, branch, 1, None), FROZEN, "the guest must wait");
    for n in 1..=3 {
        report(&mut world, &truth, n);
        // A drive that is mounted now must not be ordered to erase the unknown volume.
        let drive = drive_of(n);
        let held = |chunk| {
            let config = truth.configuration(branch, ChunkIndex(chunk)).unwrap();
            replica(branch, chunk, config.member(drive).unwrap().location.incarnation.0)
        };
        let opened = mount_op(n, &[77, 78], 1 << 40, vec![held(0), held(1)], 2);
        assert_eq!(world.node(opened), MetaResponse::DriveConfirmed { drive });
        assert_eq!(world.state.garbage(drive, 9), []);
        assert!(world.state.unreported_drives().contains(&drive), "a new mount invalidates the inventory");
        report(&mut world, &truth, n);
        assert!(
            world.state.unreported_drives().contains(&drive),
            "a report from the previous mount does not count"
        );
        report_with_mounts(&mut world, n, vec![MountId(77), MountId(78)], inventory_of(&truth, drive));
    }
    assert!(!world.state.is_frozen(v) && world.state.volume_named("new").is_none());
    assert_eq!(attach(&mut world, branch, 1, None), FROZEN, "the guest must wait for the adoption");
    let adopt = |name: Option<&str>| Adopt { branch, name: name.map(str::to_owned) };
    assert!(matches!(world.admin(adopt(Some("v"))), Err(AdminRefusal::Exists { .. })));
    let adopted = world.admin(adopt(None)).unwrap();
    assert_eq!(adopted, volume_created(world.lookup("new").0));
    assert_eq!(world.lookup("new").1, branch);
    assert_eq!(world.state.branches()[&branch].geometry.size, 32 * MIB);
    assert!(is_attached(&attach(&mut world, branch, 1, None)));
    // New volumes do not reuse the ids of adopted ones.
    (1..=3).for_each(|n| world.up(n, 1));
    let (_, next) = world.volume("next", 16 * MIB, &[1, 2, 3]);
    assert!(next > branch);
    assert!(matches!(world.admin(adopt(None)), Err(AdminRefusal::NotFound { .. })), "second attempt");
}

#[test]
fn an_unknown_volume_is_erased_only_by_an_explicit_discard() {
    let mut world = World::with_nodes(3);
    let backup = world.state.clone();
    let (_, branch) = world.volume("new", 16 * MIB, &[1, 2, 3]);
    let truth = restore(&mut world, &backup);
    report_from(&mut world, &truth, &[1, 2, 3]);
    assert_eq!(world.admin(Discard { branch }), Ok(AdminResponse::Done));
    assert_eq!(world.state.garbage(drive_of(2), 9).len(), 1);
    assert!(matches!(world.admin(Adopt { branch, name: None }), Err(AdminRefusal::NotFound { .. })));
    assert_eq!(attach(&mut world, branch, 1, None), MetaResponse::Refused(MetaRefusal::NoSuchVolume));
}

/// The volume was deleted since the backup, so its drives have erased it. Deletion waits for all inventories
/// because they could reveal clones.
#[test]
fn a_frozen_volume_can_be_deleted_once_all_drives_have_reported() {
    let (mut world, volume, branch) = World::with_volume(3, 16 * MIB);
    restore_current(&mut world);
    let delete = VolumeDelete { volume, force: None, with_snapshots: true };
    for n in 1..=3 {
        let refused = world.admin(delete.clone());
        assert!(matches!(refused, Err(AdminRefusal::Frozen { .. })), "{refused:?}");
        report_inventory(&mut world, n, vec![]);
    }
    assert!(world.state.is_frozen(branch));
    assert_eq!(world.admin(delete), Ok(AdminResponse::Done));
    assert!(!world.state.is_frozen(branch) && world.state.branches().is_empty());
    // The state must still load, as it does at each start, and accept further recovery commands.
    world.compare();
    assert_eq!(world.admin(DriveLost { drive: drive_of(3) }), Ok(AdminResponse::Done));
}

/// The branch that a rollback left behind is frozen too.
#[test]
fn deleting_a_frozen_volume_deletes_its_earlier_branches() {
    let (mut world, volume, branch) = World::with_volume(3, 16 * MIB);
    world.snapshot(volume, "s").unwrap();
    let plan = plan_on([1, 2, 3], 1);
    let current_branch = branch;
    let generation = Generation(1);
    let rollback = Rollback { volume, current_branch, branch, generation, plan, safety: None };
    world.admin(rollback).unwrap();
    let now = world.state.volumes()[&volume].branch;
    create_replicas(&mut world, now, 1);
    restore_current(&mut world);
    (1..=3).for_each(|n| drop(report_inventory(&mut world, n, vec![])));
    assert!(world.state.is_frozen(branch) && world.state.is_frozen(now));
    let delete = VolumeDelete { volume, force: None, with_snapshots: true };
    assert_eq!(world.admin(delete), Ok(AdminResponse::Done));
    assert!(world.state.branches().is_empty());
    world.compare();
}

/// Drives 1 to 3 have the first chunk and know the size. The drives of the second chunk were added after the
/// backup, and report last.
#[test]
fn a_volume_that_grew_onto_unknown_drives_waits_for_them() {
    let mut world = World::with_nodes(6);
    let three = World::with_nodes(3);
    let (volume, branch) = world.volume("v", 16 * MIB, &[1, 2, 3]);
    let plan = plan_on([4, 5, 6], 1);
    let mut backup = three;
    assert_eq!(backup.volume("v", 16 * MIB, &[1, 2, 3]), (volume, branch));
    world.admin(VolumeResize { volume, from: 16 * MIB, to: 32 * MIB, plan }).unwrap();
    create_replicas(&mut world, branch, 4);
    let truth = world.state.clone();
    assert_eq!(truth.branches()[&branch].geometry.size, 32 * MIB);
    for from_drives in [false, true] {
        let state = match from_drives {
            false => backup.state.clone().restored(RESTORE_MS),
            true => MetaState::from_drives(ClusterId(77), "c", RESTORE_MS),
        };
        install_state(&mut world, state);
        for n in 1..=6 {
            if from_drives || n > 3 {
                rejoin(&mut world, n);
            }
            let available = world.state.branches().contains_key(&branch) && !world.state.is_frozen(branch);
            assert!(!available, "the volume would be truncated: {n} {from_drives}");
            report(&mut world, &truth, n);
        }
        let volume = world.state.volume_named("v").expect("the volume is restored").1;
        assert_eq!((volume.branch, world.state.is_frozen(branch)), (branch, false));
        assert_eq!(world.state.branches()[&branch].geometry.size, 32 * MIB);
        assert_eq!(world.states(branch, 1), [InSync; 3]);
    }
}

/// The volume was shrunk, or grew within its last chunk. The size from the last session overrides the backup.
#[test]
fn a_resize_without_new_chunks_is_recovered_from_the_last_session() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    let backup = world.state.clone();
    world.guest(branch, 1);
    let truth = world.state.clone();
    for size in [8 * MIB, 12 * MIB] {
        install_state(&mut world, backup.clone().restored(RESTORE_MS));
        for n in 1..=3 {
            let mut inventory = inventory_of(&truth, drive_of(n));
            inventory[0].geometry.size = size;
            report_inventory(&mut world, n, inventory);
        }
        assert_eq!(world.state.branches()[&branch].geometry.size, size);
    }
}

/// The lost drive held one replica of each chunk. That must not lower the volume's replica count.
#[test]
fn an_adopted_volume_keeps_its_number_of_copies() {
    let mut world = World::with_nodes(3);
    let backup = world.state.clone();
    let (_, branch) = world.volume("new", 32 * MIB, &[1, 2, 3]);
    let truth = restore(&mut world, &backup);
    (1..=2).for_each(|n| report(&mut world, &truth, n));
    assert_eq!(world.admin(DriveLost { drive: drive_of(3) }), Ok(AdminResponse::Done));
    world.admin(Adopt { branch, name: None }).expect("two of three are enough");
    assert_eq!(
        (world.state.branches()[&branch].class.copies, world.states(branch, 0)),
        (3, vec![InSync, InSync])
    );
}

#[test]
fn copies_added_since_the_backup_are_kept() {
    let (mut world, volume, branch) = World::with_volume(3, 16 * MIB);
    let set = |n| copies_op(volume, n, None);
    world.admin(set(1)).unwrap();
    let backup = world.state.clone();
    world.admin(set(3)).unwrap();
    let truth = restore(&mut world, &backup);
    report_from(&mut world, &truth, &[1, 2, 3]);
    let settings = world.state.branches()[&branch].session_settings();
    assert_eq!((settings.copies, settings.min_in_sync), (3, 2));
}

#[test]
fn snapshots_created_since_the_backup_are_kept_and_deleted_ones_removed() {
    let (mut world, volume, branch) = World::with_volume(3, 16 * MIB);
    world.snapshot(volume, "old").unwrap();
    world.snapshot(volume, "deleted").unwrap();
    let backup = world.state.clone();
    world.admin(SnapshotDelete { branch, generation: Generation(2), name: "deleted".into() }).unwrap();
    world.snapshot(volume, "new").unwrap();
    let truth = restore(&mut world, &backup);
    assert_eq!(
        world.state.pending_retention_lists().count(),
        0,
        "no retention lists are sent for a frozen branch"
    );
    report_from(&mut world, &truth, &[1, 2, 3]);
    assert_eq!(world.snapshot_names(volume), ["old", &format!("found-{branch}-g3")]);
    let purpose = world.state.snapshots()[&(branch, Generation(3))].purpose();
    assert_eq!(purpose.keeper(), Keeper::Administrator, "it may have been a safety snapshot");
    let list = world.state.retention_list(branch, drive_of(1)).unwrap();
    assert_eq!(list.retained.iter().collect::<Vec<_>>(), [Generation(1), Generation(3)]);
    assert!(list.index > truth.list_index() && list.head > truth.branches()[&branch].generation);
    assert_eq!(world.state.pending_retention_lists().count(), 3);
}

#[test]
fn a_rollback_since_the_backup_is_recovered_by_adopting_the_new_branch() {
    let (mut world, v, branch) = World::with_volume(3, 16 * MIB);
    world.snapshot(v, "s").unwrap();
    let backup = world.state.clone();
    let plan = plan_on([1, 2, 3], 1);
    let volume = v;
    let current_branch = branch;
    let generation = Generation(1);
    world.admin(Rollback { volume, current_branch, branch, generation, plan, safety: None }).unwrap();
    let now = world.state.volumes()[&v].branch;
    create_replicas(&mut world, now, 1);
    let truth = restore(&mut world, &backup);
    report_from(&mut world, &truth, &[1, 2, 3]);
    assert!(world.state.is_frozen(branch), "the old branch's head has been freed");
    let refused = world.admin(Adopt { branch: now, name: Some("other".into()) });
    assert!(matches!(refused, Err(AdminRefusal::Frozen { .. })), "{refused:?}");
    assert_eq!(world.admin(Adopt { branch: now, name: None }), Ok(volume_created(v)));
    assert_eq!(world.state.volumes()[&v].branch, now);
    assert!(!world.state.is_frozen(branch) && world.state.retained(branch).contains(Generation(1)));
    assert!(
        matches!(attach(&mut world, now, 1, None), MetaResponse::Attached(a) if a.views.parents.len() == 1)
    );
}

#[test]
fn volumes_snapshots_and_clones_are_recovered_from_the_drives_alone() {
    let (mut world, v, branch) = World::with_volume(3, 48 * MIB);
    world.snapshot(v, "s").unwrap();
    let c = clone(&mut world, branch, [1, 2, 3]);
    let truth = world.state.clone();
    install_state(&mut world, MetaState::from_drives(ClusterId(77), "c", RESTORE_MS));
    (1..=3).for_each(|n| rejoin(&mut world, n));
    report_from(&mut world, &truth, &[1, 2, 3]);
    assert_eq!(world.lookup("v").1, branch);
    assert_eq!(world.lookup("c").1, c);
    assert_eq!(world.state.branches()[&branch].geometry, truth.branches()[&branch].geometry);
    let volume = world.state.volume_named("v").unwrap().0;
    assert_eq!(world.snapshot_names(volume), [format!("found-{branch}-g1")]);
    let MetaResponse::Attached(a) = attach(&mut world, c, 1, None) else { panic!("attached") };
    assert_eq!(
        a.views.parents.iter().map(|l| (l.branch, l.generation)).collect::<Vec<_>>(),
        [(branch, Generation(1))]
    );
    assert_eq!((a.settings.copies, a.settings.min_in_sync), (3, 2));
}

/// Rebuilds the metadata of nodes 1 to 6 from their drives, which report in the given order.
fn rebuild(world: &mut World, order: [u32; 6], truth_of: impl Fn(u32) -> MetaState) {
    install_state(world, MetaState::from_drives(ClusterId(77), "c", RESTORE_MS));
    for n in order {
        rejoin(world, n);
        report(world, &truth_of(n), n);
    }
}

#[test]
fn a_reused_name_is_recovered_for_the_newest_volume() {
    let (mut world, volume, old) = World::with_volume(6, MIB);
    let before_deletion = world.state.clone();
    world.admin(trash_op(volume)).unwrap();
    assert_eq!(world.pending_lists().len(), 3, "the drives are notified of the deletion");
    let (_, new) = world.volume("v", MIB, &[4, 5, 6]);
    let truth = world.state.clone();
    for order in [[1, 2, 3, 4, 5, 6], [6, 5, 4, 3, 2, 1]] {
        // One drive that learned of the deletion is enough.
        rebuild(&mut world, order, |n| if n < 3 { before_deletion.clone() } else { truth.clone() });
        assert_eq!((world.lookup("v").1, world.state.volumes().len()), (new, 1));
        assert_eq!(world.state.trash().values().map(|t| t.volume.branch).collect::<Vec<_>>(), [old]);

        rebuild(&mut world, order, |n| if n <= 3 { before_deletion.clone() } else { truth.clone() });
        assert_eq!((world.lookup("v").1, world.lookup(&format!("v-{old}")).1), (new, old));
        assert!(world.state.events().values().any(|event| event.kind().to_string() == "NameSuperseded"));
        assert!(world.pending_lists().contains(&(drive_of(1), old)), "the drives learn the new name");
    }
}

#[test]
fn names_that_were_swapped_after_the_backup_stay_swapped() {
    let (mut world, v, first) = World::with_volume(3, MIB);
    let (w, second) = world.volume("w", MIB, &[1, 2, 3]);
    let (deleted, _) = world.volume("deleted", MIB, &[1, 2, 3]);
    let backup = world.state.clone();
    for (volume, from, to) in [(v, "v", "t"), (w, "w", "v"), (v, "t", "w")] {
        world.admin(VolumeRename { volume, from: from.into(), to: to.into() }).unwrap();
    }
    assert_eq!(world.pending_lists().len(), 6, "the drives are notified of the new names");
    world.admin(trash_op(deleted)).unwrap();
    let truth = restore(&mut world, &backup);
    report_from(&mut world, &truth, &[1, 2, 3]);
    assert_eq!((world.lookup("w"), world.lookup("v")), ((v, first), (w, second)));
    assert!(world.state.trash().contains_key(&deleted));
}

#[test]
fn compression_is_recovered_from_the_drives() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    let set = |world: &mut World, is_on: bool| {
        let edits = vec![PropertyEdit { property: Property::Compression, value: Some(Value::switch(is_on)) }];
        world.admin(VolumeSet { volume, edits, ..VolumeSet::default() }).unwrap();
        world.state.clone()
    };
    let is_on = |world: &World| {
        let value = world.state.layers_of(world.lookup("v").0).get(Property::Compression).unwrap().0.clone();
        assert_eq!(value, Value::switch(world.state.label(branch).compression));
        world.state.label(branch).compression
    };
    let plain = world.state.clone();
    let compressed = set(&mut world, true);
    let plain_again = set(&mut world, false);

    for (backup, truth, expected) in [(&plain, &compressed, true), (&compressed, &plain_again, false)] {
        restore(&mut world, backup);
        report_from(&mut world, truth, &[1, 2, 3]);
        assert_eq!(is_on(&world), expected);
    }
    install_state(&mut world, MetaState::from_drives(ClusterId(77), "c", RESTORE_MS));
    (1..=3).for_each(|n| rejoin(&mut world, n));
    report_from(&mut world, &compressed, &[1, 2, 3]);
    assert!(is_on(&world));
}

#[test]
fn a_deletion_after_the_restore_overrides_the_label_on_the_drives() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    let backup = world.state.clone();
    world.guest(branch, 1);
    let truth = restore(&mut world, &backup);
    world.admin(trash_op(volume)).unwrap();
    report_from(&mut world, &truth, &[1, 2, 3]);
    assert!(world.state.volume_named("v").is_none() && world.pending_lists().len() == 3);
}

#[test]
fn snapshots_and_clones_of_a_shrunk_volume_keep_their_size() {
    let (mut world, volume, branch) = World::with_volume(3, 48 * MIB);
    world.snapshot(volume, "s").unwrap();
    let c = clone(&mut world, branch, [1, 2, 3]);
    let truth = world.state.clone();
    install_state(&mut world, MetaState::from_drives(ClusterId(77), "c", RESTORE_MS));
    for n in 1..=3 {
        rejoin(&mut world, n);
        let mut inventory = inventory_of(&truth, drive_of(n));
        inventory[0].geometry.size = 16 * MIB;
        report_inventory(&mut world, n, inventory);
    }
    let row = &world.state.branches()[&branch];
    let sizes: Vec<u64> = world.state.snapshots_of(row.volume).map(|(_, s)| s.size).collect();
    assert_eq!((row.geometry.size, sizes), (16 * MIB, vec![48 * MIB]));
    assert_eq!(world.state.branches()[&c].parent, truth.branches()[&c].parent);
    assert_eq!((world.states(branch, 2), world.state.branches_with_leftovers().len()), (vec![InSync; 3], 0));
}

#[test]
fn a_clone_reported_first_waits_for_its_parent() {
    let (mut world, volume, branch) = World::with_volume(6, 48 * MIB);
    world.snapshot(volume, "s").unwrap();
    let c = clone(&mut world, branch, [4, 5, 6]);
    let truth = world.state.clone();
    for (nodes, tied) in [(1..=6, true), (4..=6, false)] {
        install_state(&mut world, MetaState::from_drives(ClusterId(77), "c", RESTORE_MS));
        for n in nodes.rev() {
            assert!(world.state.volume_named("c").is_none(), "inherited data would read as zeroes");
            rejoin(&mut world, n);
            report(&mut world, &truth, n);
        }
        if !tied {
            world.admin(Adopt { branch: c, name: None }).expect("an operator knows that it was flattened");
        }
        assert_eq!(world.state.branches()[&c].parent_linked, tied);
    }
}

#[test]
fn a_flatten_that_the_drives_recorded_is_not_undone() {
    let (mut world, volume, branch) = World::with_volume(3, 48 * MIB);
    world.snapshot(volume, "s").unwrap();
    let c = clone(&mut world, branch, [1, 2, 3]);
    let truth = world.state.clone();
    for from_drives in [false, true] {
        if from_drives {
            install_state(&mut world, MetaState::from_drives(ClusterId(77), "c", RESTORE_MS));
            (1..=3).for_each(|n| rejoin(&mut world, n));
        } else {
            restore_current(&mut world);
        }
        for n in 1..=3 {
            let mut found = inventory_of(&truth, drive_of(n));
            found.retain(|found| found.branch == c || !from_drives);
            let relink = (n == 2).then_some(proto::Relink { from: Generation::FIRST, parent: None });
            found.iter_mut().filter(|found| found.branch == c).for_each(|found| found.relink = relink);
            report_inventory(&mut world, n, found);
        }
        let row = &world.state.branches()[&c];
        assert!(row.parent.is_some() && !row.parent_linked && !world.state.is_frozen(c), "{row:?}");
    }
}

#[test]
fn no_snapshot_is_deleted_before_the_drives_have_reported_its_clones() {
    let (mut world, volume, branch) = World::with_volume(3, 48 * MIB);
    world.snapshot(volume, "s").unwrap();
    let backup = world.state.clone();
    clone(&mut world, branch, [1, 2, 3]);
    let truth = restore(&mut world, &backup);
    let delete = SnapshotDelete { branch, generation: Generation(1), name: "s".into() };
    assert!(matches!(world.admin(delete.clone()), Err(AdminRefusal::Frozen { .. })));
    report_from(&mut world, &truth, &[1, 2, 3]);
    let refusal = world.admin(delete).unwrap_err();
    assert!(matches!(refusal, AdminRefusal::HasClones { .. }));
    assert!(refusal.failure().fix.contains("recovery adopt"), "{refusal:?}");
}

#[test]
fn a_frozen_volume_does_not_expire_from_the_trash() {
    let (mut world, volume, _) = World::with_volume(3, 16 * MIB);
    world.admin(VolumeTrash { volume, force: None, with_snapshots: false, allow_clones: false }).unwrap();
    restore_current(&mut world);
    (1..=3).for_each(|n| drop(report_inventory(&mut world, n, vec![])));
    world.at_ms = world.stopped_ms + world.state.trash()[&volume].until_uptime_ms + 1;
    assert!(matches!(world.admin(VolumePurge { volume, early: false }), Err(AdminRefusal::Changed { .. })));
    assert_eq!(world.admin(VolumePurge { volume, early: true }), Ok(AdminResponse::Done));
}

#[test]
fn a_volume_that_moved_after_the_backup_gets_the_pool_of_its_replicas() {
    let (mut world, volume, branch) = World::with_volume(6, 16 * MIB);
    let drives = [4, 5, 6].map(drive_of).into();
    let create = PoolAssign { pool: "fast".into(), create: true, from: None, drives, keep_data: false };
    world.admin(create).expect("the drives are empty");
    let backup = world.state.clone();
    world.admin(VolumeMove { volume, to: Placement::in_pool("fast") }).expect("the move starts");
    let moving = world.state.clone();
    let epoch = world.guest(branch, 1).epoch;
    for n in 1..=3 {
        assert!(world.place(branch, 0, n + 3, Some(drive_of(n))));
        let config = world.set_member(branch, 0, n + 3, InSync);
        let members = config.members.iter().copied().filter(|m| m.location.drive != drive_of(n)).collect();
        let cause = proto::control::ChangeCause::Removed;
        let chunk = ChunkIndex(0);
        let from = config.number;
        let only_if_down = Vec::new();
        world.propose(
            branch,
            epoch,
            vec![proto::control::ChunkChange { chunk, from, members, cause, only_if_down }],
        );
    }
    let truth = restore(&mut world, &backup);
    report_from(&mut world, &truth, &[1, 2, 3, 4, 5, 6]);
    assert_eq!(world.state.placement(volume), Placement::in_pool("fast"));

    // A move that was running in the backup is not resumed, and the volume stays where its replicas are.
    restore(&mut world, &moving);
    report_from(&mut world, &backup, &[1, 2, 3, 4, 5, 6]);
    assert_eq!(
        (world.state.volume_move(volume), world.state.placement(volume)),
        (None, Placement::default())
    );
}

#[test]
fn recovery_follows_a_drive_that_has_moved_since_the_backup() {
    let (mut world, _, branch) = World::with_volume(4, 16 * MIB);
    let truth = restore_current(&mut world);
    assert_eq!(world.admin(drive_move_op(3, 4, 3)), Ok(AdminResponse::Done));
    for n in [1, 2, 4] {
        report(&mut world, &truth, n);
    }
    world.node(Inventory {
        node: NodeId(4),
        drive: drive_of(3),
        from: world.state.first_epoch(),
        mounts: vec![MountId(3)],
        scan: 1,
        part: 0,
        parts: 1,
        branches: inventory_of(&truth, drive_of(3)),
    });
    assert!(!world.state.is_frozen(branch));
    assert_eq!(world.states(branch, 0), [InSync; 3]);
    assert_eq!(world.config(branch, 0).members[2].location.node, NodeId(4));
}
