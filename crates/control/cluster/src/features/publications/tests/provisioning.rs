//! Publications, tickets, and deleting volumes, snapshots and clones in any order.

use crate::features::publications;
use crate::stored::{
    Attach, SnapshotRelease, UnflushedLost, VolumeClaim, VolumeDelete, VolumePublish, VolumePurge,
    VolumeRename, VolumeRetire, VolumeUnpublish,
};
use crate::testing::*;
use crate::{AdminResponse, Op};
use errors::ErrorCode;
use proto::control::{MetaRefusal, MetaResponse, SessionKind, VolumeRef};
use proto::{BranchId, Epoch, VolumeId};

fn provision(world: &mut World, op: impl Into<Op>) -> Result<(), ErrorCode> {
    let response = world.admin(op).map_err(|refusal| refusal.code())?;
    assert_eq!(response, AdminResponse::Done);
    Ok(())
}

fn publish(volume: VolumeId, host: &str, read_only: bool) -> Op {
    VolumePublish { volume, host: host.into(), read_only, migratable: false }.into()
}

fn unpublish(volume: VolumeId, host: &str) -> Op {
    VolumeUnpublish { volume, host: Some(host.into()), revision: None }.into()
}

fn claim(volume: VolumeId, host: &str, mapping: u64, ticket: u64, resume: bool) -> Op {
    VolumeClaim { volume, host: host.into(), mapping, ticket, resume, revision: None }.into()
}

/// Opens the export `name` on a node as a new guest, and returns the epoch.
fn open(world: &mut World, name: &str, node: u32) -> Result<Epoch, MetaRefusal> {
    let op =
        Attach { volume: VolumeRef::Name(name.into()), ..attach_op(BranchId(0), node, SessionKind::Guest) };
    match world.node(op) {
        MetaResponse::Attached(attached) => Ok(attached.epoch),
        MetaResponse::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}

/// Returns a cluster whose volume is published to host `a`, which has claimed it as device 7 with ticket 1.
fn claimed() -> (World, VolumeId, BranchId) {
    let (mut world, volume, branch) = World::with_volume(3, 40 * MIB);
    assert_eq!(provision(&mut world, publish(volume, "a", false)), Ok(()));
    assert_eq!(provision(&mut world, claim(volume, "a", 7, 1, false)), Ok(()));
    (world, volume, branch)
}

#[test]
fn one_host_writes_or_several_read() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    let epoch = world.guest(branch, 1).epoch;
    assert!(provision(&mut world, publish(volume, "a", false)).is_err(), "another guest has the volume");
    world.detach(branch, epoch);
    for (op, expected) in [
        (publish(volume, "a", false), Ok(())),
        (publish(volume, "a", false), Ok(())),
        (publish(volume, "a", true), Err(ErrorCode::PUBLISHED)),
        (publish(volume, "b", false), Err(ErrorCode::PUBLISHED)),
        (claim(volume, "b", 7, 1, false), Err(ErrorCode::NOT_PUBLISHED)),
        (unpublish(volume, "b"), Ok(())),
        (VolumeRetire { volume }.into(), Err(ErrorCode::PUBLISHED)),
        (unpublish(volume, "a"), Ok(())),
        (publish(volume, "a", true), Ok(())),
        (publish(volume, "b", true), Ok(())),
        (claim(volume, "b", 7, 1, false), Err(ErrorCode::NOT_PUBLISHED)),
        (unpublish(volume, "a"), Ok(())),
        (publish(volume, "c", false), Err(ErrorCode::PUBLISHED)),
        (VolumeUnpublish { volume, host: None, revision: None }.into(), Ok(())),
    ] {
        assert_eq!(provision(&mut world, op.clone()), expected, "{op:?}");
    }
    assert_eq!(world.state.publication(volume), None);
    world.compare();
}

#[test]
fn readers_and_other_guests_exclude_each_other() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    let epoch = world.guest(branch, 1).epoch;
    assert!(provision(&mut world, publish(volume, "a", true)).is_err(), "a guest is writing");
    world.detach(branch, epoch);
    assert_eq!(provision(&mut world, publish(volume, "a", true)), Ok(()));
    assert!(matches!(open(&mut world, "v", 1), Err(MetaRefusal::AttachedElsewhere { .. })));
    assert_eq!(provision(&mut world, unpublish(volume, "a")), Ok(()));
    assert!(open(&mut world, "v", 1).is_ok());
}

#[test]
fn published_volume_is_renamed_or_deleted_only_by_force() {
    let (mut world, volume, _) = World::with_volume(3, MIB);
    assert_eq!(provision(&mut world, publish(volume, "a", true)), Ok(()));
    for op in [
        VolumeRename { volume, from: "v".into(), to: "w".into() }.into(),
        trash_op(volume),
        delete_op(volume),
    ] {
        assert_eq!(world.refusal_code(op), ErrorCode::PUBLISHED);
    }
    let forced = VolumeDelete { volume, force: Some("test".into()), with_snapshots: true };
    assert!(world.admin(forced).is_ok());
    world.compare();
}

#[test]
fn only_the_current_ticket_opens_the_volume_and_it_displaces_the_previous_connection() {
    let (mut world, volume, branch) = claimed();
    assert!(matches!(open(&mut world, "v", 1), Err(MetaRefusal::AttachedElsewhere { .. })));
    assert_eq!(open(&mut world, "v:2", 1), Err(MetaRefusal::NoSuchVolume));
    let first = open(&mut world, "v:1", 1).expect("the ticket is current");
    let resumed = world.resume(branch, 1, first.0);
    assert!(is_attached(&resumed), "the host continues after losing its session: {resumed:?}");

    for (ticket, node) in [(2, 2), (3, 2)] {
        let before = world.epoch(branch);
        assert_eq!(provision(&mut world, claim(volume, "a", 7, ticket, true)), Ok(()));
        let epoch = open(&mut world, &format!("v:{ticket}"), node).expect("the ticket is current");
        assert!(epoch.0 > before.0 + 1, "a direct successor would inherit the old connection");
        assert_eq!(open(&mut world, &format!("v:{}", ticket - 1), 3), Err(MetaRefusal::NoSuchVolume));
        assert!(
            !is_attached(&world.resume(branch, node, before.0))
                && !is_attached(&world.resume(branch, 1, before.0))
        );
    }
    world.compare();
}

#[test]
fn unpublished_host_stays_fenced_even_if_it_gets_the_volume_back() {
    let (mut world, volume, branch) = claimed();
    let epoch = open(&mut world, "v:1", 1).expect("the ticket is current");
    assert_eq!(provision(&mut world, unpublish(volume, "a")), Ok(()));
    assert!(world.state.branches()[&branch].session.is_none());
    assert!(matches!(
        world.resume(branch, 1, epoch.0),
        MetaResponse::Refused(MetaRefusal::Superseded { .. })
    ));
    assert_eq!(provision(&mut world, claim(volume, "a", 7, 2, true)), Err(ErrorCode::NOT_PUBLISHED));
    assert_eq!(provision(&mut world, publish(volume, "a", false)), Ok(()));
    assert_eq!(open(&mut world, "v:1", 1), Err(MetaRefusal::NoSuchVolume));
    assert_eq!(provision(&mut world, claim(volume, "a", 7, 2, true)), Err(ErrorCode::CLAIM_LOST));
    assert_eq!(provision(&mut world, claim(volume, "a", 8, 3, false)), Ok(()));
    assert_eq!(provision(&mut world, claim(volume, "a", 7, 4, true)), Err(ErrorCode::CLAIM_LOST));
}

#[test]
fn unpublishing_fences_a_host_whose_node_has_detached_cleanly() {
    let (mut world, volume, branch) = claimed();
    let epoch = open(&mut world, "v:1", 1).expect("the ticket is current");
    world.detach(branch, epoch);
    assert_eq!(provision(&mut world, unpublish(volume, "a")), Ok(()));
    assert!(!is_attached(&world.resume(branch, 1, epoch.0)));
    let epoch = world.guest(branch, 2).epoch;
    assert!(is_attached(&world.resume(branch, 2, epoch.0)), "the next guest is fenced too");
    world.compare();
}

#[test]
fn migratable_volume_admits_two_hosts_and_lost_writes_fence_both() {
    let (mut world, volume, branch) = claimed();
    let join = |host: &str| {
        Op::from(VolumePublish { volume, host: host.into(), read_only: false, migratable: true })
    };
    for (op, expected) in [
        (join("b"), Err(ErrorCode::PUBLISHED)),
        (unpublish(volume, "a"), Ok(())),
        (join("a"), Ok(())),
        (publish(volume, "b", false), Err(ErrorCode::PUBLISHED)),
        (join("b"), Ok(())),
        (join("b"), Ok(())),
        (join("c"), Err(ErrorCode::PUBLISHED)),
        (claim(volume, "a", 7, 1, false), Ok(())),
        (claim(volume, "b", 8, 2, false), Ok(())),
        (claim(volume, "b", 8, 3, true), Ok(())),
    ] {
        assert_eq!(provision(&mut world, op.clone()), expected, "{op:?}");
    }
    assert_eq!(open(&mut world, "v:3", 2), Err(MetaRefusal::NotReady));
    assert!(matches!(open(&mut world, "v", 2), Err(MetaRefusal::AttachedElsewhere { .. })));
    let epoch = open(&mut world, "v:1", 1).expect("it is the writer");
    world.compare();
    world.node(UnflushedLost { branch, epoch });
    for op in [claim(volume, "a", 7, 4, true), claim(volume, "b", 8, 5, true)] {
        assert_eq!(provision(&mut world, op), Err(ErrorCode::CLAIM_LOST));
    }
}

#[test]
fn lost_writes_end_the_claim_and_a_rollback_is_refused() {
    let (mut world, volume, branch) = claimed();
    let epoch = open(&mut world, "v:1", 1).expect("the ticket is current");
    assert_eq!(world.node(UnflushedLost { branch, epoch }), MetaResponse::Ok);
    assert_eq!(provision(&mut world, claim(volume, "a", 7, 2, true)), Err(ErrorCode::CLAIM_LOST));

    let (mut world, volume, branch) = claimed();
    world.snapshot(volume, "s").expect("sealed at once");
    let refusal = world.admin(rollback_op(volume, branch, branch, 1)).expect_err("the volume is published");
    assert_eq!(refusal.failure().code, ErrorCode::PUBLISHED);
    assert_eq!(provision(&mut world, claim(volume, "a", 7, 2, true)), Ok(()));
}

#[test]
fn volume_snapshot_and_clone_can_be_deleted_in_any_order() {
    for order in ["vsc", "vcs", "svc", "scv", "cvs", "csv"] {
        let (mut world, volume, branch) = World::with_volume(3, MIB);
        world.snapshot(volume, "s").expect("sealed at once");
        world.admin(clone_op(branch, 1, "c", MIB)).expect("the snapshot is sealed");
        let (clone, _) = world.lookup("c");
        for (done, step) in order.char_indices() {
            let op: Op = match step {
                'v' => VolumeRetire { volume }.into(),
                's' => SnapshotRelease { volume, name: "s".into() }.into(),
                _ => VolumeRetire { volume: clone }.into(),
            };
            assert_eq!(provision(&mut world, op), Ok(()), "{order}: {step}");
            // The leader purges whatever it can.
            for volume in [clone, volume] {
                let _ = world.admin(VolumePurge { volume, early: true });
            }
            let remains = |object| !order[..=done].contains(object);
            assert_eq!(world.state.volume_named("v").is_some(), remains('v'), "{order}: {step}");
            assert_eq!(
                publications::retired_name(&world.state, volume),
                (!remains('v') && remains('s')).then_some("v")
            );
            assert_eq!(
                world.state.snapshots_of(volume).count(),
                usize::from(remains('s')),
                "{order}: {step}"
            );
            for snapshot in crate::features::protection::snapshot_views(&world.state, Some(volume)) {
                assert_eq!(snapshot.retired_name, if remains('v') { "" } else { "v" }, "{order}: {step}");
            }
            let has_data =
                world.state.branches().contains_key(&branch) && world.retained(branch).contains(&1);
            assert_eq!(has_data, remains('s') || remains('c'), "{order}: {step}");
            world.compare();
        }
        assert!(world.state.branches().is_empty() && world.state.trash().is_empty(), "{order}");
    }
}

#[test]
fn snapshot_of_a_retired_volume_can_be_cloned_and_its_name_reused() {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    world.snapshot(volume, "s").expect("sealed at once");
    assert_eq!(provision(&mut world, VolumeRetire { volume }), Ok(()));
    assert_eq!(world.lookup("v.deleted-v1"), (volume, branch));
    assert_eq!(provision(&mut world, publish(volume, "a", false)), Err(ErrorCode::NOT_FOUND));
    world.admin(clone_op(branch, 1, "v", MIB)).expect("the snapshot exists, and the name is free");
}

#[test]
fn late_request_neither_fences_a_newer_device_nor_revives_an_older_one() {
    let (mut world, volume, _) = claimed();
    let revision = |world: &World| world.state.publication(volume).map(|own| own.revision);
    let mut late: Vec<Op> = Vec::new();
    for (device, is_published_again) in [(8, false), (9, false), (10, true)] {
        late.push(VolumeUnpublish { volume, host: Some("a".into()), revision: revision(&world) }.into());
        if is_published_again {
            assert_eq!(provision(&mut world, late[late.len() - 1].clone()), Ok(()));
            assert_eq!(provision(&mut world, publish(volume, "a", false)), Ok(()));
        }
        let first_claim = VolumeClaim {
            volume,
            host: "a".into(),
            mapping: device,
            ticket: device,
            resume: false,
            revision: revision(&world),
        };
        assert_eq!(provision(&mut world, first_claim.clone()), Ok(()));
        late.push(first_claim.into());
        for op in &late {
            assert_eq!(provision(&mut world, op.clone()), Err(ErrorCode::RECORD_CHANGED));
        }
        assert_eq!(provision(&mut world, claim(volume, "a", device, 1, true)), Ok(()));
    }
    world.compare();
}
