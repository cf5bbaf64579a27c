//! The trash: deleting, restoring and purging volumes, expiry under clock skew, and orphaned replicas.
//!
//! The tests check exact responses, also to duplicate and delayed commands, and then the leader's part.

use crate::features::access;
use crate::stored::setting_set::Setting;
use crate::stored::{
    Detach, SettingSet, SnapshotDelete, SnapshotProtect, SnapshotRename, User, UserCreate, VolumeGrant,
    VolumePurge, VolumeRename, VolumeRestore, VolumeTrash, VolumeTrashed,
};
use crate::testing::fleet::Fleet;
use crate::testing::requests::{clone_request, delete_request, purge_request, restore_request};
use crate::testing::*;
use crate::{AdminRefusal, AdminResponse, Op, Request, Response};
use errors::ErrorCode;
use proto::control::{MetaRefusal, MetaResponse, SessionKind};
use proto::{Generation, PublicKeyId, Span, VolumeId};
use schema::refusal::ObjectKind;
use schema::rpc;
use schema::v1::{DeleteVolumeRequest, Relative, RenameVolumeRequest, WaitFor};

const SIZE: u64 = 40 * MIB;
const DAY: u64 = 86_400_000;

fn restore(volume: VolumeId, name: &str) -> Op {
    VolumeRestore { volume, name: name.into() }.into()
}
fn purge(volume: VolumeId, early: bool) -> Op {
    VolumePurge { volume, early }.into()
}
fn not_trashed(volume: VolumeId) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Trashed, name: volume.to_string() }
}
fn no_volume(volume: VolumeId) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Volume, name: volume.to_string() }
}

#[test]
fn a_deletion_with_an_id_spares_another_volume_that_has_taken_the_name() {
    let erase = |id: VolumeId| {
        let expected_id = Some(id.0);
        let message = DeleteVolumeRequest { name: "v".into(), now: true, expected_id, ..Default::default() };
        Request::new(rpc::DeleteVolume, message)
    };
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    let (first, _) = fleet.state.volume_named("v").unwrap();
    fleet.code(erase(first)).unwrap();
    fleet.ready("v", 16);
    assert_eq!(fleet.code(erase(first)), Err(ErrorCode::VOLUME_CHANGED));
    assert!(fleet.state.volume_named("v").is_some());
}

#[test]
fn a_rename_with_an_id_spares_another_volume_that_has_taken_the_name() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    let expected_id = Some(fleet.show("v").id);
    let rename = |to: &str| {
        let message =
            RenameVolumeRequest { name: "v".into(), to: to.into(), expected_id, ..Default::default() };
        Request::new(rpc::RenameVolume, message)
    };
    fleet.code(rename("w")).unwrap();
    fleet.ready("v", 16);
    assert_eq!(fleet.code(rename("x")), Err(ErrorCode::VOLUME_CHANGED));
}

#[test]
fn a_trashed_volume_frees_its_name_and_is_restored_intact() {
    let (mut world, volume, b) = World::with_volume(3, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    let response = world.apply(Some(5), trash_op(volume));
    let until_ms = world.at_ms + DAY;
    assert_eq!(response, Response::Admin(Ok(AdminResponse::of(&VolumeTrashed { until_ms }))));
    assert_eq!(world.apply(Some(5), trash_op(volume)), response, "a retry gets the same response");
    assert_eq!(world.admin(trash_op(volume)), Err(no_volume(volume)), "delayed command");
    assert_eq!(world.state.trash()[&volume].until_ms, until_ms);
    // The volume cannot be found or attached, but its branch and snapshot are retained.
    assert!(world.state.volume_named("v").is_none() && world.state.branches().contains_key(&b));
    assert_eq!(world.attach(b, 1, SessionKind::Guest), MetaResponse::Refused(MetaRefusal::NoSuchVolume));
    let views = world.state.views(b).expect("the branch exists");
    assert!(views.has_volume && views.retained.count() == 1, "{views:?}");
    // Delayed commands for the volume change nothing.
    let missing = |name: &str| err_not_found(ObjectKind::Snapshot, name);
    let branch = b;
    let generation = Generation(1);
    assert_eq!(
        world.admin(SnapshotRename { branch, generation, from: "a".into(), to: "z".into() }),
        missing("a")
    );
    assert_eq!(world.admin(SnapshotDelete { branch, generation, name: "a".into() }), missing("a"));
    assert_eq!(world.admin(clone_op(b, 1, "c", SIZE)), missing("v@a"));
    assert_eq!(
        world.admin(VolumeRename { volume, from: "v".into(), to: "w".into() }),
        Err(no_volume(volume))
    );
    assert_eq!(
        world.admin(delete_op(volume)),
        Err(no_volume(volume)),
        "only a purge erases a trashed volume"
    );
    // Another volume takes the name.
    let (other, _) = world.volume("v", SIZE, &[1, 2, 3]);
    assert_refusal(world.admin(restore(volume, "v")), ErrorCode::TRASHED_NAME_IN_USE, "the name v is in use");
    assert!(matches!(world.admin(restore(volume, "-")), Err(AdminRefusal::BadName { .. })));
    let restored = world.apply(Some(6), restore(volume, "w"));
    assert_eq!(restored, Response::Admin(Ok(volume_created(volume))));
    assert_eq!(world.apply(Some(6), restore(volume, "w")), restored);
    assert_eq!(world.admin(restore(volume, "x")), Err(not_trashed(volume)), "delayed command");
    assert_eq!(world.state.volume_named("w").map(|(id, r)| (id, r.branch)), Some((volume, b)));
    assert_eq!(world.state.volume_named("v").map(|(id, _)| id), Some(other));
    assert!(world.state.snapshot_named(volume, "a").is_some());
    world.guest(b, 1);
}

#[test]
fn protection_snapshots_and_guests_block_trashing() {
    let (mut world, volume, b) = World::with_volume(3, SIZE);
    let until_ms = world.at_ms + DAY;
    world.protected_snapshot(volume, "p", until_ms).expect("sealed at once");
    assert_eq!(world.admin(trash_op(volume)), Err(AdminRefusal::Protected { name: "v@p".into(), until_ms }));
    let branch = b;
    let generation = Generation(1);
    let name = "p".to_owned();
    world
        .admin(SnapshotProtect { branch, generation, name, until_ms: 0, force: Some("x".into()) })
        .expect("by force");
    let plain = VolumeTrash { volume, force: None, with_snapshots: false, allow_clones: false };
    assert_refusal(world.admin(plain), ErrorCode::HAS_SNAPSHOTS, "has a snapshot");
    let epoch = world.guest(b, 1).epoch;
    assert!(matches!(world.admin(trash_op(volume)), Err(AdminRefusal::Attached { .. })));
    // Force fences the guest. After a restore the volume is reconciled, as after any unclean detach.
    let forced = VolumeTrash { volume, force: Some("x".into()), with_snapshots: true, allow_clones: false };
    world.admin(forced).expect("by force");
    let row = &world.state.branches()[&b];
    assert_eq!((row.session, row.epoch.0, row.clean), (None, epoch.0 + 1, false));
    world.admin(restore(volume, "v")).expect("restored");
    assert!(!world.guest(b, 1).clean);
}

#[test]
fn a_volume_with_clones_stays_in_the_trash_until_they_are_purged() {
    let (mut world, volume, branch) = World::with_volume(3, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    world.admin(clone_op(branch, 1, "c", SIZE)).expect("cloned");
    let (clone_id, _) = world.lookup("c");
    let has_clones = AdminRefusal::HasClones { name: "v".into(), clones: vec![Relative::named("c")] };
    assert_eq!(world.admin(trash_op(volume)), Err(has_clones));
    let allow_clones = VolumeTrash { volume, force: None, with_snapshots: true, allow_clones: true };
    world.admin(allow_clones).expect("the volume is in the trash");
    world.at_ms += 2 * DAY;
    let needed = |in_trash| AdminRefusal::TrashedHasClones {
        name: "v".into(),
        clones: vec![Relative { in_trash, ..Relative::named("c") }],
    };
    assert_eq!(world.admin(purge(volume, false)), Err(needed(false)));
    assert_eq!(world.admin(purge(volume, true)), Err(needed(false)), "an early purge is refused too");
    // A clone in the trash still needs its parent, because it can be restored.
    world.admin(trash_op(clone_id)).expect("the volume has no clones");
    assert_eq!(world.admin(purge(volume, false)), Err(needed(true)));
    world.admin(purge(clone_id, true)).expect("erased");
    world.admin(purge(volume, false)).expect("erased");
    assert!(
        world.state.branches().is_empty()
            && world.state.trash().is_empty()
            && world.state.snapshots().is_empty()
    );
    assert!(!world.state.garbage(drive_of(1), 99).is_empty(), "the copies are queued for deletion");
}

#[test]
fn a_trashed_volume_expires_only_after_its_retention_time() {
    let (mut world, volume, branch) = World::with_volume(3, SIZE);
    world.admin(trash_op(volume)).expect("the volume has no clones");
    assert_eq!(world.admin(purge(volume, false)), err_changed("v"), "too early");
    assert!(world.state.branches().contains_key(&branch));
    world.at_ms += DAY;
    let purged = world.apply(Some(9), purge(volume, false));
    assert_eq!(purged, Response::Admin(Ok(AdminResponse::Done)));
    assert_eq!(world.apply(Some(9), purge(volume, false)), purged);
    assert_eq!(world.admin(purge(volume, true)), Err(not_trashed(volume)));
    assert_eq!(world.admin(restore(volume, "v")), Err(not_trashed(volume)));
    // The retention time is fixed when the volume is deleted.
    let (volume, _) = world.volume("v", SIZE, &[1, 2, 3]);
    world.admin(SettingSet { setting: Some(Setting::Trash(5000)) }).expect("in range");
    world.admin(trash_op(volume)).expect("the volume has no clones");
    world.admin(SettingSet { setting: Some(Setting::Trash(DAY)) }).expect("in range");
    assert_eq!(world.state.trash()[&volume].until_ms - world.state.trash()[&volume].trashed_ms, 5000);
}

// The following tests mostly go through the leader service.

/// Returns whether a successful delete moved the volume to the trash instead of erasing it.
fn is_trashed(response: AdminResult) -> bool {
    message_of(rpc::DeleteVolume, response).retained_until_ms.is_some()
}

#[test]
fn the_leader_purges_expired_volumes_even_while_nodes_are_down() {
    let mut fleet = Fleet::new(4);
    fleet.set("trash", "30s");
    let branch = fleet.ready("v", 60);
    fleet.settle(10);
    fleet.kill(2);
    assert!(is_trashed(fleet.admin(delete_request("v", false, false))));
    assert_eq!(fleet.wait_ends("v", WaitFor::Deleted), Ok(true));
    fleet.run(Span::secs(25));
    assert!(fleet.state.branches().contains_key(&branch));
    fleet.run(Span::secs(10));
    assert!(!fleet.state.branches().contains_key(&branch) && fleet.state.trash().is_empty());
    fleet.start(2);
    fleet.until("erased", 60, |fleet| {
        fleet.state.drives().keys().all(|d| fleet.state.garbage(*d, 1).is_empty())
    });
    fleet.run(Span::secs(20));
    fleet.assert_idle(200);
}

#[test]
fn orphans_are_listed_by_drive() {
    let mut fleet = Fleet::new(3);
    let orphans = |fleet: &mut Fleet| fleet.read(rpc::ListOrphans).drives;
    fleet.ready("v", 60);
    fleet.kill(2);
    fleet.run(Span::secs(5));
    assert!(!is_trashed(fleet.admin(delete_request("v", true, false))));
    fleet.run(Span::secs(30));
    let all = orphans(&mut fleet);
    assert_eq!(all.len(), 1, "drives that are up have erased their copies: {all:?}");
    assert_eq!((&*all[0].state().to_string(), all[0].unknown), ("down", 0));
    assert!(all[0].to_erase > 0 && all[0].down_since_ms.is_some());
    fleet.start(2);
    fleet.run(Span::secs(30));
    assert_eq!(orphans(&mut fleet), vec![]);
}

#[test]
fn a_mount_records_the_number_of_unknown_replicas() {
    let mut world = World::with_nodes(1);
    let op = |mount, unknown| mount_op(1, &[1, mount], 1 << 30, vec![], unknown);
    world.node(op(7, 3));
    assert_eq!(world.state.drives()[&drive_of(1)].unknown, 3);
    world.node(op(7, 5));
    assert_eq!(world.state.drives()[&drive_of(1)].unknown, 3, "a duplicate mount report changes nothing");
}

#[test]
fn skipping_or_disabling_the_trash_erases_at_once() {
    let mut fleet = Fleet::new(3);
    fleet.ready("a", 20);
    fleet.ready("b", 20);
    assert!(!is_trashed(fleet.admin(delete_request("a", true, false))));
    fleet.set("trash", "0");
    assert!(!is_trashed(fleet.admin(delete_request("b", false, false))));
    assert!(fleet.state.branches().is_empty() && fleet.state.trash().is_empty());
}

#[test]
fn deleting_the_last_clone_lets_its_expired_source_be_purged() {
    let mut fleet = Fleet::new(3);
    fleet.set("trash", "10s");
    fleet.ready("v", 20);
    fleet.settle(10);
    let order = clone_request(None, "c");
    fleet.admin(order).expect("cloned");
    fleet.settle(10);
    assert_eq!(fleet.admin(delete_request("v", false, false)).unwrap_err().code(), ErrorCode::HAS_CLONES);
    assert!(is_trashed(fleet.admin(delete_request("v", false, true))));
    fleet.run(Span::secs(60));
    let list = fleet.read(rpc::ListTrash).volumes;
    assert_eq!(
        (list.len(), list[0].name.as_str(), &list[0].clones[..]),
        (1, "v", &[Relative::named("c")][..])
    );
    assert!(fleet.show("c").parent.unwrap().in_trash);
    assert!(!is_trashed(fleet.admin(delete_request("c", true, false))));
    fleet.until("erased", 10, |fleet| fleet.state.branches().is_empty());
}

#[test]
fn a_name_selects_the_last_deleted_volume_and_an_id_selects_any() {
    let mut fleet = Fleet::new(3);
    let mut ids = Vec::new();
    for _ in 0..3 {
        fleet.ready("v", 20);
        ids.push(fleet.state.volume_named("v").expect("creation succeeds").0);
        assert!(is_trashed(fleet.admin(delete_request("v", false, false))));
        fleet.run(Span::secs(1));
    }
    fleet.admin(restore_request(&ids[0].to_string(), Some("first"))).expect("by its id");
    fleet.admin(restore_request("v", None)).expect("the name selects the last deleted volume");
    assert_eq!(fleet.state.volume_named("first").map(|v| v.0), Some(ids[0]));
    assert_eq!(fleet.state.volume_named("v").map(|v| v.0), Some(ids[2]));
    let taken = fleet.admin(restore_request("v", None)).unwrap_err();
    assert_eq!(taken.code(), ErrorCode::TRASHED_NAME_IN_USE);
    assert_eq!(taken.failure().fix, format!("blockctl volume undelete {} --as v-restored", ids[1]));
    fleet.admin(purge_request("v")).expect("in the trash");
    assert_eq!(fleet.admin(purge_request("v")).unwrap_err().code(), ErrorCode::NOT_FOUND);
    let all = fleet.read(rpc::ListVolumes).volumes;
    assert_eq!(all.len(), 2, "trashed volumes are not listed");
}

#[test]
fn a_name_that_is_also_another_volumes_id_is_ambiguous() {
    let mut fleet = Fleet::new(3);
    fleet.ready("web", 20);
    let web = fleet.state.volume_named("web").expect("creation succeeds").0;
    let name = web.to_string();
    fleet.ready(&name, 20);
    let other = fleet.state.volume_named(&name).expect("creation succeeds").0;
    for volume in ["web", &name] {
        assert!(is_trashed(fleet.admin(delete_request(volume, false, false))));
    }
    let purge = |fleet: &mut Fleet, name: &str| fleet.admin(purge_request(name));
    let twice = purge(&mut fleet, &name).unwrap_err();
    assert_eq!((twice.code(), fleet.state.trash().len()), (ErrorCode::AMBIGUOUS_IN_TRASH, 2));
    purge(&mut fleet, &format!("@{name}")).expect("a leading @ selects the id");
    assert!(fleet.state.trash().contains_key(&other) && fleet.state.trash().len() == 1);
    purge(&mut fleet, &name).expect("only one is left");
    assert!(fleet.state.trash().is_empty());
}

#[test]
fn the_trash_expires_on_time_despite_clock_skew() {
    let (mut fleet, _) = Fleet::with_volume(3, 20);
    fleet.set("trash", "10m");
    assert!(is_trashed(fleet.admin(delete_request("v", false, false))));
    fleet.clock_ahead_ms = 2 * DAY;
    fleet.behind_ms = 2 * DAY;
    // By the leader's clock the volume has expired.
    fleet.run(Span::secs(590));
    assert_eq!(fleet.state.trash().len(), 1);
    fleet.run(Span::secs(20));
    assert!(fleet.state.trash().is_empty());
}

#[test]
fn the_expiry_time_follows_the_nodes_if_the_leaders_clock_is_wrong() {
    let mut fleet = Fleet::new(3);
    fleet.now = fleet.now + Span::secs(3 * DAY / 1000);
    fleet.ready("v", 20);
    fleet.behind_ms = 2 * DAY;
    fleet.run(Span::secs(5));
    assert!(is_trashed(fleet.admin(delete_request("v", false, false))));
    let nodes = fleet.now.0 / 1_000_000 - 2 * DAY;
    let until = fleet.state.trash().values().next().expect("the volume is in the trash").until_ms;
    assert!(until.abs_diff(nodes + DAY) < 5_000, "{until} {nodes}");
}

#[test]
fn an_unsealed_protected_snapshot_blocks_trashing() {
    let (mut world, volume, branch) = World::with_volume(3, SIZE);
    world.guest(branch, 1);
    let until = world.at_ms + DAY;
    world.protected_snapshot(volume, "a", until).expect("the seal starts");
    let epoch = world.epoch(branch);
    assert_eq!(world.node(Detach { branch, epoch, clean: false }), MetaResponse::Ok);
    assert_eq!(world.refusal_code(trash_op(volume)), ErrorCode::SNAPSHOT_PROTECTED);
}

#[test]
fn grants_are_suspended_in_the_trash_and_survive_a_new_certificate() {
    use schema::roles::{Rights, Role};
    let (mut world, volume, _) = World::with_volume(3, SIZE);
    let user = |key| {
        let user = User {
            role: Rights::cluster(Role::Nbd),
            key: PublicKeyId(key),
            issuer: PublicKeyId(0),
            expires_ms: 0,
            endpoints: Vec::new(),
        };
        Op::from(UserCreate { name: "u".into(), user, replace: true })
    };
    let grant = Op::from(VolumeGrant { volume: "v".into(), user: "u".into(), read_only: true });
    let steps =
        [(user(1), ""), (grant, "v"), (user(2), "v"), (trash_op(volume), ""), (restore(volume, "w"), "w")];
    for (op, granted) in steps.into_iter().chain([(trash_op(volume), ""), (purge(volume, true), "")]) {
        world.admin(op).expect("the operation is valid");
        let users = world.state.access_list().users;
        assert_eq!(users[0].grants.iter().map(|grant| grant.name.as_str()).collect::<String>(), granted);
    }
    assert_eq!(access::grants_for(&world.state, volume), []);
}
