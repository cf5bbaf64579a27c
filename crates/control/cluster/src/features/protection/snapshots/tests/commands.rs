//! Snapshots in the replicated state: sealing, groups, protection, and the retention lists for drives.
//!
//! The tests check exact responses, also to duplicate and delayed commands. A retention list is pending until
//! its drive acknowledges it. See `docs/internals/consistency.md#snapshots`.

use crate::stored::{
    AckedList, Created, Detach, Propose, RetentionListsAcked, Seal, SealAbort, Sealed, SnapshotCreate,
    SnapshotDelete, SnapshotItem, SnapshotLabel, SnapshotProtect, SnapshotRename, SnapshotState,
    SnapshotsStarted, VolumeDelete, VolumeResize,
};
use crate::testing::*;
use crate::{AdminRefusal, AdminResponse, MetaState, Op};
use errors::ErrorCode;
use proto::MemberState::{InSync, Stale};
use proto::control::{ChangeCause, MetaRefusal, MetaResponse, SessionKind};
use proto::{
    BranchId, ChunkIndex, CommitIndex, DriveId, Epoch, Generations, LogIndex, RetentionList, SnapshotId,
    VolumeId,
};
use schema::refusal::ObjectKind;
use std::collections::{BTreeMap, BTreeSet};

fn item(world: &World, volume: VolumeId, name: &str) -> SnapshotItem {
    let branch = world.state.volumes()[&volume].branch;
    SnapshotItem { volume, branch, name: name.into(), id: SnapshotId(7) }
}

fn create(items: Vec<SnapshotItem>) -> Op {
    SnapshotCreate { items, ..Default::default() }.into()
}

/// Returns the expected response for snapshots started at the given branches and generations.
fn started(keys: &[(BranchId, u32)]) -> Result<AdminResponse, AdminRefusal> {
    Ok(AdminResponse::of(&SnapshotsStarted { views: keys.iter().map(|(b, n)| (*b, g(*n)).into()).collect() }))
}

/// Reports that the session at `epoch` has sealed generation `n`, and returns the resulting views.
fn confirm(world: &mut World, branch: BranchId, epoch: Epoch, n: u32) -> proto::BranchViews {
    match world.node(Sealed { branch, epoch, generation: g(n) }) {
        MetaResponse::Views { views, .. } => views,
        other => panic!("{other:?}"),
    }
}

fn delete(branch: BranchId, n: u32, name: &str) -> Op {
    SnapshotDelete { branch, generation: g(n), name: name.into() }.into()
}

#[test]
fn a_cleanly_detached_volume_is_sealed_at_once() {
    let (mut world, volume, b) = World::with_volume(3, 40 * MIB);
    assert_eq!(world.pending_lists(), [], "no list is pending without snapshots");
    assert_eq!(world.snapshot(volume, "a"), started(&[(b, 1)]));
    let row = &world.state.snapshots()[&(b, g(1))];
    assert_eq!((row.state(), row.size, row.group), (SnapshotState::Sealed, 40 * MIB, None));
    let branch = &world.state.branches()[&b];
    assert_eq!((branch.generation, branch.unsealed, branch.sealing), (g(2), g(2), None));
    assert_eq!(world.pending_lists(), [1, 2, 3].map(|n| (drive_of(n), b)));
    assert_eq!(world.snapshot(volume, "a"), err_exists(ObjectKind::Snapshot, "v@a"));
    assert_eq!(world.snapshot(volume, "b"), started(&[(b, 2)]));
    assert_eq!(world.retained(b), [1, 2]);
    world.ack_lists();
}

#[test]
fn a_seal_is_confirmed_only_with_the_current_epoch_and_generation() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    let attachment = world.guest(branch, 1);
    assert_eq!(
        (attachment.views.head, attachment.views.first_unsealed(), attachment.views.sealing),
        (g(1), g(1), None)
    );
    assert_eq!(world.snapshot(volume, "a"), started(&[(branch, 1)]));
    assert_eq!(world.pending_lists(), [], "no list is pending before the seal completes");
    assert_eq!(world.retained(branch), [1], "the generation is already retained");
    let views = world.state.views(branch).unwrap();
    assert_eq!((views.head, views.first_unsealed()), (g(2), g(1)));
    assert!(views.sealing.is_some_and(|s| s.generation == g(1) && !s.group));
    assert_eq!(world.snapshot(volume, "b"), err_seal_busy("v"));
    let busy = AdminRefusal::NotSealed { name: "v@a".into() };
    assert_eq!(world.admin(delete(branch, 1, "a")), Err(busy));
    for (epoch, n) in
        [(Epoch(1), 1), (attachment.epoch, 2), (Epoch(attachment.epoch.0 + 1), 1), (attachment.epoch, 0)]
    {
        assert!(confirm(&mut world, branch, epoch, n).sealing.is_some(), "{epoch:?} {n} confirms nothing");
    }
    for _ in 0..2 {
        let views = confirm(&mut world, branch, attachment.epoch, 1);
        assert_eq!((views.sealing, views.first_unsealed(), views.head), (None, g(2), g(2)));
        assert_eq!(world.pending_lists().len(), 3);
    }
    assert_eq!(world.snapshot(volume, "b"), started(&[(branch, 2)]), "the next seal can start");
    assert!(
        confirm(&mut world, branch, attachment.epoch, 1).sealing.is_some(),
        "a delayed confirmation of the previous seal is ignored"
    );
}

#[test]
fn an_ended_session_cannot_confirm_a_seal() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    let epoch = world.guest(branch, 1).epoch;
    world.snapshot(volume, "a").unwrap();
    world.node(Detach { branch, epoch, clean: false });
    assert!(confirm(&mut world, branch, epoch, 1).sealing.is_some(), "the session has ended");
    let next = world.guest(branch, 2);
    assert!(next.views.sealing.is_some(), "the next session inherits the seal");
    assert!(confirm(&mut world, branch, epoch, 1).sealing.is_some());
    assert!(confirm(&mut world, branch, next.epoch, 1).sealing.is_none());
}

#[test]
fn a_clean_detach_seals_and_an_unclean_one_does_not() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    for (round, clean) in [(1, true), (2, false)] {
        let epoch = world.guest(branch, 1).epoch;
        world.snapshot(volume, &format!("s{round}")).unwrap();
        for _ in 0..2 {
            assert_eq!(world.node(Detach { branch, epoch, clean }), MetaResponse::Ok);
            let sealed = world.state.snapshots()[&(branch, g(round))].state() == SnapshotState::Sealed;
            assert_eq!(sealed, clean);
        }
        let late = world.node(Detach { branch, epoch: Epoch(epoch.0 - 1), clean: true });
        assert!(matches!(late, MetaResponse::Refused(MetaRefusal::OldEpoch { .. })));
        assert_eq!(
            world.state.branches()[&branch].sealing.is_some(),
            !clean,
            "an older session's detach does not seal"
        );
    }
    assert_eq!(world.snapshot(volume, "x"), err_seal_busy("v"));
}

#[test]
fn an_aborted_seal_raises_the_head_and_seals_nothing() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    let epoch = world.guest(branch, 1).epoch;
    world.snapshot(volume, "a").unwrap();
    let cancel = |n| SealAbort { branch, generation: g(n) };
    assert!(!world.internal(cancel(2)) && !world.internal(cancel(0)), "another generation");
    assert!(world.internal(cancel(1)));
    assert!(!world.internal(cancel(1)), "duplicate");
    let row = &world.state.branches()[&branch];
    assert_eq!((row.generation, row.unsealed, row.sealing), (g(2), g(1), None), "g1 may still be written");
    assert_eq!(world.retained(branch), [] as [u32; 0]);
    assert_eq!(world.state.views(branch).unwrap().first_unsealed(), g(1));
    assert!(confirm(&mut world, branch, epoch, 1).first_unsealed() == g(1), "a late confirmation");
    assert_eq!(world.state.snapshot_named(volume, "a"), None);
    // The name is free again, but the generation is not reused. The next seal covers both generations.
    assert_eq!(world.snapshot(volume, "a"), started(&[(branch, 2)]));
    assert!(!world.internal(cancel(1)), "delayed command");
    let views = confirm(&mut world, branch, epoch, 2);
    assert_eq!((views.first_unsealed(), views.head), (g(3), g(3)));
    // A clean detach also seals an aborted generation.
    world.snapshot(volume, "c").unwrap();
    assert!(world.internal(cancel(3)));
    world.ack_lists();
    world.detach(branch, epoch);
    assert_eq!(world.state.branches()[&branch].unsealed, g(4));
    assert_eq!(world.pending_lists().len(), 3, "the drives may now merge the aborted generation");
}

#[test]
fn invalid_snapshot_requests_are_refused() {
    let mut world = World::with_nodes(3);
    let op = world.create_op("v", MIB, &[1, 2, 3]);
    let volume = world.create(op);
    assert_eq!(world.snapshot(volume, "a"), err_not_ready("v"));
    let (volume, _) = world.volume("w", MIB, &[1, 2, 3]);
    let mut moved = item(&world, volume, "a");
    moved.branch = BranchId(99);
    assert_eq!(world.admin(create(vec![moved])), err_changed("w"));
    let mut unknown = item(&world, volume, "a");
    unknown.volume = VolumeId(99);
    assert_eq!(world.refusal_code(create(vec![unknown])), ErrorCode::NOT_FOUND);
    for (op, code) in [
        (create(vec![item(&world, volume, "a@b")]), ErrorCode::INVALID_NAME),
        (create(vec![]), ErrorCode::INVALID_GROUP),
        (create(vec![item(&world, volume, "a"), item(&world, volume, "b")]), ErrorCode::INVALID_GROUP),
        (
            SnapshotCreate {
                items: vec![item(&world, volume, "a")],
                labels: [("a b".to_owned(), String::new())].into(),
                ..Default::default()
            }
            .into(),
            ErrorCode::INVALID_LABEL,
        ),
    ] {
        assert_eq!(world.refusal_code(op), code);
    }
    assert!(world.state.snapshots().is_empty() && world.pending_lists().is_empty());
}

#[test]
fn a_group_is_sealed_completely_or_not_at_all() {
    let mut world = World::with_nodes(3);
    let volumes = ["x", "y", "z"].map(|n| world.volume(n, MIB, &[1, 2, 3]));
    let [(vx, x), (vy, y), (vz, z)] = volumes;
    let all = |world: &World, name: &str| {
        create(vec![item(world, vx, name), item(world, vy, name), item(world, vz, name)])
    };
    // If one volume is busy, no snapshot is created.
    let epoch = world.guest(x, 1).epoch;
    let c = world.guest(y, 2);
    world.snapshot(vx, "own").unwrap();
    let op = all(&world, "g");
    assert_eq!(world.admin(op), err_seal_busy("x"));
    assert_eq!(world.state.snapshots().len(), 1);
    assert_eq!(world.state.branches()[&z].generation, g(1));
    confirm(&mut world, x, epoch, 1);
    // Volume z is cleanly detached, so it counts as drained from the start. Volumes x and y are attached.
    let op = all(&world, "g");
    assert_eq!(world.admin(op), started(&[(x, 2), (y, 1), (z, 1)]));
    let group = Some(LogIndex(world.index));
    let seal = |world: &World, b| world.state.branches()[&b].sealing;
    assert_eq!(seal(&world, z), Some(Seal { generation: g(1), group, drained: true }));
    let views = confirm(&mut world, x, epoch, 2);
    assert!(views.sealing.is_some_and(|s| s.group && s.generation == g(2)), "x waits for y");
    assert_eq!(views.first_unsealed(), g(2));
    let views = confirm(&mut world, x, epoch, 2);
    assert!(views.sealing.is_some(), "a duplicate does not count for y");
    let late = world.admin(delete(z, 1, "g"));
    assert_eq!(late, Err(AdminRefusal::NotSealed { name: "z@g".into() }));
    let views = confirm(&mut world, y, c.epoch, 1);
    assert_eq!(views.sealing, None);
    for (b, n) in [(x, 2), (y, 1), (z, 1)] {
        let row = &world.state.snapshots()[&(b, g(n))];
        assert_eq!((row.state(), row.group), (SnapshotState::Sealed, group));
        assert_eq!(seal(&world, b), None);
        assert_eq!(world.state.branches()[&b].unsealed, g(n + 1));
    }
    // Aborting any member aborts the group, even if some members have drained.
    let op = all(&world, "h");
    world.admin(op).unwrap();
    confirm(&mut world, x, epoch, 3);
    assert!(world.internal(SealAbort { branch: x, generation: g(3) }));
    assert!(!world.internal(SealAbort { branch: y, generation: g(2) }), "the whole group is already aborted");
    assert_eq!(world.state.snapshots().len(), 4);
    for (b, n) in [(x, 4), (y, 3), (z, 3)] {
        let row = &world.state.branches()[&b];
        assert_eq!((row.generation, row.unsealed, row.sealing), (g(n), g(n - 1), None));
    }
    // Clean detaches complete a group seal. Once all volumes are detached, one command seals the group.
    world.detach(x, epoch);
    let op = all(&world, "i");
    world.admin(op).unwrap();
    world.detach(y, c.epoch);
    assert!(world.state.branches().values().all(|b| b.sealing.is_none()), "a clean detach drains, too");
    let op = all(&world, "j");
    world.admin(op).unwrap();
    assert!(world.state.snapshots().values().all(|s| s.state() == SnapshotState::Sealed));
}

#[test]
fn snapshots_are_renamed_labelled_protected_and_deleted() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    world.snapshot(volume, "a").unwrap();
    world.snapshot(volume, "b").unwrap();
    world.ack_lists();
    let rename =
        |from: &str, to: &str| SnapshotRename { branch, generation: g(1), from: from.into(), to: to.into() };
    assert_eq!(world.admin(rename("a", "b")), err_exists(ObjectKind::Snapshot, "v@b"));
    assert_eq!(world.refusal_code(rename("a", "-")), ErrorCode::INVALID_NAME);
    assert_eq!(world.admin(rename("a", "c")), Ok(AdminResponse::Done));
    // A delayed rename, and a delete by the old name.
    assert_refusal(world.admin(rename("a", "d")), ErrorCode::SNAPSHOT_CHANGED, "Snapshot v@c ");
    assert_refusal(world.admin(delete(branch, 1, "a")), ErrorCode::SNAPSHOT_CHANGED, "Snapshot v@c ");
    let protect = |until_ms, force: Option<&str>| SnapshotProtect {
        branch,
        generation: g(1),
        name: "c".into(),
        until_ms,
        force: force.map(Into::into),
    };
    let far = world.at_ms + 1_000_000;
    assert_eq!(world.admin(protect(far, None)), Ok(AdminResponse::Done));
    assert_eq!(
        world.admin(delete(branch, 1, "c")),
        Err(AdminRefusal::Protected { name: "v@c".into(), until_ms: far })
    );
    let with = delete_op(volume);
    assert_eq!(
        world.refusal_code(with.clone()),
        ErrorCode::SNAPSHOT_PROTECTED,
        "protection also blocks deleting the volume"
    );
    assert_eq!(world.refusal_code(protect(far - 1, None)), ErrorCode::SNAPSHOT_PROTECTED);
    assert_eq!(world.admin(protect(far + 1, None)), Ok(AdminResponse::Done));
    assert_eq!(world.admin(protect(0, Some("mistyped"))), Ok(AdminResponse::Done));
    let label = SnapshotLabel {
        branch,
        generation: g(1),
        name: "c".into(),
        set: [("app".to_owned(), "db".to_owned())].into(),
        ..Default::default()
    };
    assert_eq!(world.admin(label), Ok(AdminResponse::Done));
    assert_eq!(world.state.snapshots()[&(branch, g(1))].labels["app"], "db");
    assert_eq!(world.pending_lists(), [], "metadata changes need no retention lists");
    let plain = VolumeDelete { volume, force: Some("x".into()), with_snapshots: false };
    assert_refusal(
        world.admin(plain),
        ErrorCode::HAS_SNAPSHOTS,
        "v has 2 snapshots\ncause: snapshots: c, b\n",
    );
    assert_eq!(world.admin(delete(branch, 1, "c")), Ok(AdminResponse::Done));
    assert_eq!(world.refusal_code(delete(branch, 1, "c")), ErrorCode::NOT_FOUND, "duplicate");
    assert_eq!(world.retained(branch), [2]);
    assert_eq!(world.pending_lists().len(), 3);
    assert_eq!(world.snapshot(volume, "c"), started(&[(branch, 3)]), "a generation is used once");
    assert_eq!(
        world.refusal_code(delete(branch, 1, "c")),
        ErrorCode::NOT_FOUND,
        "a delayed duplicate spares the new snapshot of that name"
    );
    assert_eq!(world.admin(with), Ok(AdminResponse::Done));
    assert!(world.state.snapshots().is_empty() && world.pending_lists().is_empty());
}

#[test]
fn a_volume_can_be_deleted_during_a_seal() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    let epoch = world.guest(branch, 1).epoch;
    world.snapshot(volume, "a").unwrap();
    let removal = VolumeDelete { volume, force: Some("x".into()), with_snapshots: true };
    assert_eq!(world.admin(removal), Ok(AdminResponse::Done));
    let late = world.node(Sealed { branch, epoch, generation: g(1) });
    assert_eq!(late, MetaResponse::Refused(MetaRefusal::NoSuchVolume));
    assert!(!world.internal(SealAbort { branch, generation: g(1) }));
    let ack = RetentionListsAcked {
        lists: vec![AckedList { drive: drive_of(1), branch, index: CommitIndex(u64::MAX) }],
    };
    assert!(!world.internal(ack));
}

#[test]
fn retention_lists_name_stale_replicas_and_follow_membership_changes() {
    let (mut world, volume, b) = World::with_volume(4, 40 * MIB);
    let (_, plain) = world.volume("plain", 40 * MIB, &[1, 2, 3]);
    let attachment = world.guest(b, 1);
    world.guest(plain, 1);
    world.set_member(plain, 1, 2, Stale);
    world.set_member(plain, 1, 2, InSync);
    world.set_member(b, 1, 2, Stale);
    assert_eq!(world.pending_lists(), [], "no list is pending without snapshots");
    world.snapshot(volume, "a").unwrap();
    confirm(&mut world, b, attachment.epoch, 1);
    let list = world.state.retention_list(b, drive_of(2)).unwrap();
    let replica = world.config(b, 1).member(drive_of(2)).unwrap().location.incarnation;
    assert_eq!(list.incomplete, [(ChunkIndex(1), replica)]);
    assert_eq!(world.state.retention_list(b, drive_of(1)).unwrap().incomplete, []);
    world.ack_lists();
    world.set_member(b, 1, 2, InSync);
    assert_eq!(world.pending_lists(), [(drive_of(2), b)], "the promoted copy's drive gets a new list");
    assert_eq!(world.state.retention_list(b, drive_of(2)).unwrap().incomplete, []);
    world.ack_lists();
    world.set_member(b, 1, 3, Stale);
    assert_eq!(world.pending_lists(), [(drive_of(3), b)]);
    // The drive of a new replica gets a list too.
    assert!(world.place(b, 1, 4, None));
    assert_eq!(world.pending_lists(), [(drive_of(3), b), (drive_of(4), b)]);
    let list = world.state.retention_list(b, drive_of(4)).unwrap();
    assert_eq!(list.incomplete.len(), 1);
    assert_eq!(list.last_incarnation, list.incomplete[0].1, "the list covers the newest placement");
    // A pruned replica stays in `incomplete` until it is erased, because a reader with outdated locations may
    // still request it.
    let held = world.state.retention_list(b, drive_of(3)).unwrap().incomplete;
    assert_eq!(held.len(), 1);
    world.set_member(b, 1, 4, InSync);
    assert!(world.prune(b, 1, 3));
    assert!(world.config(b, 1).member(drive_of(3)).is_none());
    assert_eq!(world.state.retention_list(b, drive_of(3)).unwrap().incomplete, held);
}

#[test]
fn a_replica_that_is_copied_while_the_last_snapshot_is_deleted_gets_another_list() {
    let (mut world, volume, b) = World::with_volume(4, 40 * MIB);
    let attachment = world.guest(b, 1);
    world.snapshot(volume, "a").unwrap();
    confirm(&mut world, b, attachment.epoch, 1);
    assert!(world.place(b, 1, 4, None));
    world.admin(delete(b, 1, "a")).unwrap();
    // The new drive may acknowledge this list before it has a replica to which the list could apply.
    world.ack_lists();
    world.set_member(b, 1, 4, InSync);
    assert_eq!(world.pending_lists(), [(drive_of(4), b)]);
}

#[test]
fn an_older_acknowledgement_does_not_clear_a_pending_list() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    world.snapshot(volume, "a").unwrap();
    let d = drive_of(1);
    let first = world.state.retention_list(branch, d).unwrap();
    world.snapshot(volume, "b").unwrap();
    assert!(
        !world.internal(RetentionListsAcked {
            lists: vec![AckedList { drive: d, branch, index: first.index }]
        }),
        "an older list"
    );
    let second = world.state.retention_list(branch, d).unwrap();
    assert!(second.index > first.index && second.is_valid() && first.is_valid());
    assert!(
        world.internal(RetentionListsAcked {
            lists: vec![AckedList { drive: d, branch, index: second.index }]
        })
    );
    assert_eq!(world.pending_lists(), [2, 3].map(|n| (drive_of(n), branch)));
    // Pending lists survive a reload of the state.
    let loaded = MetaState::load(world.state.rows()).unwrap();
    assert_eq!(loaded.pending_retention_lists().count(), 2);
    assert_eq!(loaded.retention_list(branch, d), world.state.retention_list(branch, d));
}

#[test]
fn growth_sends_retention_lists_for_the_new_replicas() {
    let (mut world, volume, branch) = World::with_volume(3, 16 * MIB);
    world.snapshot(volume, "a").unwrap();
    world.ack_lists();
    let plan = plan_on([1, 2, 3], 1);
    world.admin(VolumeResize { volume, from: 16 * MIB, to: 32 * MIB, plan }).unwrap();
    let attachment = world.maintenance(branch, 1);
    let failed = vec![drive_of(3)];
    let epoch = attachment.epoch;
    let placement = attachment.placement.unwrap();
    world.node(Created {
        branch,
        epoch,
        placement,
        first_chunk: 0,
        end_chunk: u32::MAX,
        failed,
        replacements: vec![],
    });
    assert_eq!(world.pending_lists(), [1, 2, 3].map(|n| (drive_of(n), branch)));
    assert_eq!(
        world.state.retention_list(branch, drive_of(3)).unwrap().incomplete.len(),
        1,
        "drive 3 failed during creation"
    );
    assert_eq!(world.state.retention_list(branch, drive_of(1)).unwrap().incomplete, []);
    assert_eq!(world.state.snapshots()[&(branch, g(1))].size, 16 * MIB, "the snapshot keeps its size");
}

/// Computes a retention list by scanning the whole state, as a reference for the indexed implementation.
fn reference_list(s: &MetaState, branch: BranchId, drive: DriveId) -> RetentionList {
    let row = &s.branches()[&branch];
    let mut retained = Generations::new();
    for (b, g) in s.snapshots().keys() {
        if *b == branch {
            retained.insert(*g);
        }
    }
    let mut incomplete = Vec::new();
    for (chunk, c) in s.chunks(branch).expect("the branch exists").iter() {
        for m in &c.members {
            if m.location.drive == drive && m.state == Stale {
                incomplete.push((chunk, m.location.incarnation));
            }
        }
    }
    let pruned = s.garbage(drive, usize::MAX).into_iter().filter(|r| r.branch == branch);
    incomplete.extend(pruned.map(|r| (r.chunk, r.incarnation)));
    RetentionList {
        branch,
        index: CommitIndex::new(0, s.applied()),
        last_incarnation: proto::Incarnation(s.header().last_incarnation),
        first_unsealed: row.unsealed,
        head: row.generation,
        has_volume: s.volumes().values().any(|v| v.branch == branch),
        retained,
        incomplete,
        label: s.label(branch),
        size: row.geometry.size,
    }
}

mod random {
    use super::*;
    use proptest::prelude::*;

    /// The last retention list that each drive received for each branch.
    #[derive(Default)]
    struct Drives(BTreeMap<(DriveId, BranchId), RetentionList>);

    fn one_step(
        world: &mut World,
        drives: &mut Drives,
        volumes: &[(VolumeId, BranchId)],
        (kind, n): (u8, [u32; 3]),
    ) {
        let (v, b) = volumes[n[0] as usize % volumes.len()];
        let row = world.state.branches()[&b].clone();
        match kind {
            0 | 1 => drop(world.snapshot(v, &format!("s{}", n[1] % 9))),
            2 => {
                let all: Vec<_> =
                    volumes.iter().map(|(v, _)| item(world, *v, &format!("g{}", n[1] % 9))).collect();
                drop(world.admin(create(all)));
            }
            3..=5 => drop(confirm(world, b, row.epoch, row.generation.0 - 1)),
            6 => drop(world.internal(SealAbort { branch: b, generation: g(row.generation.0 - 1) })),
            7 | 8 => {
                let all: Vec<_> = world.state.snapshots().iter().map(|(k, s)| (*k, s.name.clone())).collect();
                let Some(((branch, generation), name)) = all.get(n[1] as usize % all.len().max(1)) else {
                    return;
                };
                drop(world.admin(delete(*branch, generation.0, name)));
            }
            9 => match row.session {
                Some(_) => drop(world.node(Detach { branch: b, epoch: row.epoch, clean: n[1] % 2 == 0 })),
                None => drop(world.attach(b, n[1] % 4 + 1, SessionKind::Guest)),
            },
            10..=12 => {
                let chunk = n[1] % 3;
                let c = world.config(b, chunk);
                let m = c.members[n[2] as usize % c.members.len()];
                let (state, cause) = match m.state {
                    InSync => (Stale, ChangeCause::Disconnected),
                    _ => (InSync, ChangeCause::Promoted(1)),
                };
                let changes = vec![to(&c, chunk, cause, m.location.drive, state)];
                world.node(Propose { branch: b, epoch: row.epoch, changes, baselines: vec![] });
            }
            13 => drop(world.place(b, n[1] % 3, n[2] % 4 + 1, None)),
            _ => {
                let all: Vec<_> = world.state.pending_retention_lists().collect();
                let Some((d, b, _)) = all.get(n[1] as usize % all.len().max(1)) else { return };
                let list = world.state.retention_list(*b, *d).expect("the branch exists");
                let index = list.index;
                drives.0.insert((*d, *b), list);
                world.internal(RetentionListsAcked {
                    lists: vec![AckedList { drive: *d, branch: *b, index }],
                });
            }
        }
    }

    /// Checks that a drive without a pending list knows the retained and sealed generations and its stale
    /// replicas.
    fn check(world: &World, drives: &Drives, volumes: &[(VolumeId, BranchId)]) {
        let pending: BTreeSet<_> = world.state.pending_retention_lists().map(|(d, b, _)| (d, b)).collect();
        for (_, b) in volumes {
            let chunks = world.state.chunks(*b).expect("the branch exists");
            let members = chunks.iter().flat_map(|(_, c)| c.members.to_vec());
            let uses: BTreeSet<DriveId> = members.map(|m| m.location.drive).collect();
            for d in uses {
                let list = world.state.retention_list(*b, d).expect("the branch exists");
                assert_eq!(list, reference_list(&world.state, *b, d));
                assert!(list.is_valid());
                if pending.contains(&(d, *b)) {
                    continue;
                }
                let sealed = |l: &RetentionList| l.retained.below(l.first_unsealed);
                let Some(received) = drives.0.get(&(d, *b)) else {
                    assert!(sealed(&list).is_empty(), "{b} on {d}: no list was ever sent");
                    continue;
                };
                assert_eq!(sealed(received), sealed(&list), "{b} on {d}");
                if !sealed(&list).is_empty() {
                    // The drive's list may still name replicas that have since been pruned and erased.
                    let member = |(chunk, i): &(ChunkIndex, proto::Incarnation)| {
                        let c = world.config(*b, chunk.0);
                        c.members.iter().any(|m| m.location.drive == d && m.location.incarnation == *i)
                    };
                    assert!(list.incomplete.iter().all(|r| received.incomplete.contains(r)), "{b} on {d}");
                    let members = |l: &RetentionList| l.incomplete.iter().filter(|r| member(r)).count();
                    assert_eq!(members(received), members(&list), "{b} on {d}");
                }
                assert!(received.first_unsealed <= list.first_unsealed);
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]
        #[test]
        fn retention_lists_match_the_state_and_outdated_drives_have_one_pending(
            steps in prop::collection::vec((0..17u8, prop::array::uniform3(0..1000u32)), 1..90),
        ) {
            let mut world = World::with_nodes(4);
            let volumes = [world.volume("x", 40 * MIB, &[1, 2, 3]), world.volume("y", 40 * MIB, &[2, 3, 4])];
            let mut drives = Drives::default();
            for step in steps {
                one_step(&mut world, &mut drives, &volumes, step);
                check(&world, &drives, &volumes);
            }
        }
    }
}
