//! Which restored data gets the grants and the share of the volume that it replaces.

use super::guests::{add_disk, id_of, snapshot_all};
use super::jobs::{branch_of, complete_restore, ended, finish, pass_verifications, request, start};
use super::{site, store};
use crate::Request;
use crate::features::protection::backups::recovery::lineage_of;
use crate::features::{access, shares};
use crate::stored::{ShareCreate, ShareSet, User, UserCreate, VolumeGrant};
use crate::testing::MIB;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{
    clone_message, commit_request, delete_request, rename_request, snapshot_request,
};
use errors::ErrorCode;
use proto::{PublicKeyId, Span};
use schema::roles::{Rights, Role};
use schema::rows::{BackupGuest, CatalogEntry, Lineage};
use schema::rpc;
use schema::v1::{self, JobState};

const DISKS: [&str; 2] = ["shop-disk-0", "shop-disk-1"];
const TOO_EARLY: Result<(), ErrorCode> = Err(ErrorCode::FEATURE_LEVEL_TOO_LOW);

/// Describes a backup from before the volume grew. Its restore therefore replaces the volume instead of overwriting it.
fn backup(fleet: &Fleet, volume: &str, id: &str, generation: u32) -> CatalogEntry {
    CatalogEntry { size: 4 * MIB, ..super::backup(fleet, volume, id, generation) }
}

/// Returns a cluster at level 14 with the provisioner `k8s`, and with the volume `v` and its backup `b`.
fn old_site() -> Fleet {
    let mut fleet = site("v");
    let user = User { role: Rights::cluster(Role::Provisioner), key: PublicKeyId(99), ..User::default() };
    fleet.submit(UserCreate { name: "k8s".into(), user, replace: false }).unwrap();
    let entry = backup(&fleet, "v", "b", 1);
    store(&mut fleet, "nas", vec![entry]);
    fleet
}

fn new_site() -> Fleet {
    let mut fleet = old_site();
    fleet.raise_level();
    fleet
}

fn grant(fleet: &mut Fleet, volume: &str) {
    fleet.submit(VolumeGrant { volume: volume.into(), user: "k8s".into(), read_only: false }).unwrap();
}

fn is_granted(fleet: &Fleet, volume: &str) -> bool {
    !access::grants_for(&fleet.state, id_of(fleet, volume)).is_empty()
}

/// Restores a point in place, of which `backups` disks are in a repository.
fn restore(fleet: &mut Fleet, name: &str, point: &str, backups: usize) -> v1::GuestRestored {
    let job = start(fleet, name, point, "");
    (0..backups).for_each(|_| complete_restore(fleet, job));
    finish(fleet, job)
}

/// Adds the guest `shop` with the snapshot `s` and the backup `b0`. Its second disk is then deleted, and another
/// volume takes that name.
fn add_shop_with_newcomer(fleet: &mut Fleet, skip_trash: bool) {
    for (index, disk) in DISKS.into_iter().enumerate() {
        add_disk(fleet, disk, "");
        let guest = Some(BackupGuest { name: "shop".into(), disks: 2, ..Default::default() });
        let entry = backup(fleet, disk, &format!("b{index}"), 1);
        store(fleet, "nas", vec![CatalogEntry { guest, instant: Some("1".into()), ..entry }]);
    }
    snapshot_all(fleet, DISKS, "s");
    fleet.code(delete_request(DISKS[1], skip_trash, false)).unwrap();
    add_disk(fleet, DISKS[1], "guest=shop pve.owner=other");
}

#[test]
fn a_restored_disk_does_not_get_the_grants_or_the_owner_of_a_volume_that_has_taken_its_name() {
    for (point, backups, skip_trash) in [("b0", 2, false), ("b0", 2, true), ("@s", 0, false)] {
        let mut fleet = new_site();
        add_shop_with_newcomer(&mut fleet, skip_trash);
        DISKS.into_iter().for_each(|disk| grant(&mut fleet, disk));
        let newcomer = id_of(&fleet, DISKS[1]);

        let result = restore(&mut fleet, "shop", point, backups);
        assert_eq!(DISKS.map(|disk| is_granted(&fleet, disk)), [true, false], "{point}");
        assert!(!fleet.show(DISKS[1]).labels.contains_key("pve.owner"));
        assert_eq!(id_of(&fleet, "shop-disk-1-before-j1"), newcomer);
        assert!(is_granted(&fleet, "shop-disk-1-before-j1"));
        assert!(result.notes.iter().any(|note| note.contains("the grants of k8s stay")), "{result:?}");
    }
}

#[test]
fn a_guest_does_not_return_from_the_trash_with_a_disk_that_has_a_grant_of_its_own() {
    for mut fleet in [old_site(), new_site()] {
        DISKS.into_iter().for_each(|disk| add_disk(&mut fleet, disk, ""));
        let original = id_of(&fleet, DISKS[1]);
        let delete = |fleet: &mut Fleet, disk| {
            fleet.run(Span::secs(1));
            fleet.code(delete_request(disk, false, false)).unwrap();
            fleet.run(Span::secs(1));
        };
        delete(&mut fleet, DISKS[1]);
        add_disk(&mut fleet, DISKS[1], "");
        grant(&mut fleet, DISKS[1]);
        delete(&mut fleet, DISKS[1]);

        let mut all_granted = fleet.fork();
        grant(&mut all_granted, DISKS[0]);
        delete(&mut all_granted, DISKS[0]);
        restore(&mut all_granted, "shop", "trash", 0);

        delete(&mut fleet, DISKS[0]);
        let refusal = fleet.admin(request("shop", "trash", "")).unwrap_err().failure();
        assert!(refusal.cause.contains("a grant for k8s"), "{refusal:?}");

        // Both remedies work.
        let mut copied = fleet.fork();
        let job = start(&mut copied, "shop", "trash", "copy");
        finish(&mut copied, job);
        assert!(!is_granted(&copied, "copy-disk-1"));
        restore(&mut fleet, DISKS[0], "trash", 0);
        restore(&mut fleet, DISKS[1], &format!("trash:{original}"), 0);
        assert_eq!(id_of(&fleet, DISKS[1]), original);
    }
}

#[test]
fn undoing_and_repeating_a_restore_does_not_make_two_volumes_one_disk() {
    let mut fleet = new_site();
    add_shop_with_newcomer(&mut fleet, true);
    grant(&mut fleet, DISKS[1]);
    let undo = restore(&mut fleet, "shop", "b0", 2).previous.unwrap();
    let redo = restore(&mut fleet, "shop", &undo, 0).previous.unwrap();
    assert!(is_granted(&fleet, DISKS[1]));
    restore(&mut fleet, "shop", &redo, 0);
    assert!(!is_granted(&fleet, DISKS[1]));
}

#[test]
fn a_disk_keeps_its_grants_through_restores_of_its_own_past() {
    let mut fleet = new_site();
    grant(&mut fleet, "v");
    let undo = restore(&mut fleet, "v", "b", 1).previous.unwrap();
    let lineage = Lineage::hash(&lineage_of(&fleet.state, id_of(&fleet, "v")).id);
    let second = CatalogEntry { lineage, ..backup(&fleet, "v", "second", 1) };
    store(&mut fleet, "offsite", vec![second]);
    for (point, backups) in [(undo.as_str(), 0), ("b", 1)] {
        restore(&mut fleet, "v", point, backups);
        assert!(is_granted(&fleet, "v"), "{point}");
    }
    let replaced = Vec::from_iter(fleet.state.volumes().values().map(|row| row.name.clone()));
    for name in replaced.iter().filter(|name| *name != "v") {
        assert!(!is_granted(&fleet, name));
        fleet.code(delete_request(name, true, false)).unwrap();
    }
    for point in ["second", "b"] {
        restore(&mut fleet, "v", point, 1);
        assert!(is_granted(&fleet, "v"), "{point}");
    }
}

#[test]
fn a_replaced_volume_that_is_put_to_another_use_is_no_longer_the_same_disk() {
    let mut fleet = new_site();
    grant(&mut fleet, "v");
    restore(&mut fleet, "v", "b", 1);
    fleet.code(rename_request("v-before-j1", "payroll")).unwrap();
    assert_eq!(fleet.state.features.restore.predecessors.len(), 1);
    let branch = branch_of(&fleet, "payroll");
    fleet.guest(1, branch);
    assert!(fleet.state.features.restore.predecessors.is_empty());
}

#[test]
fn the_ids_in_another_clusters_backup_grant_nothing() {
    let mut fleet = old_site();
    grant(&mut fleet, "v");
    let foreign = CatalogEntry { cluster_id: "f".repeat(32), ..backup(&fleet, "v", "foreign", 1) };
    store(&mut fleet, "offsite", vec![foreign]);
    assert_eq!(fleet.code(request("v", "foreign", "")), TOO_EARLY);
    fleet.raise_level();
    restore(&mut fleet, "v", "foreign", 1);
    assert!(!is_granted(&fleet, "v"));

    // Nor does the volume with the foreign data lead back to this cluster's.
    grant(&mut fleet, "v");
    restore(&mut fleet, "v", "b", 1);
    assert!(!is_granted(&fleet, "v"));
}

#[test]
fn the_first_level_refuses_to_pass_rights_by_name_even_if_they_are_given_during_the_restore() {
    let mut fleet = old_site();
    add_shop_with_newcomer(&mut fleet, false);
    let newcomer = id_of(&fleet, DISKS[1]);
    let job = start(&mut fleet, "shop", "b0", "");
    grant(&mut fleet, DISKS[1]);
    (0..2).for_each(|_| complete_restore(&mut fleet, job));
    pass_verifications(&mut fleet, job);
    assert!(ended(&mut fleet, job, JobState::Failed).problem.contains("the grants of k8s"));
    assert_eq!(id_of(&fleet, DISKS[1]), newcomer);
    for point in ["b0", "@s"] {
        assert_eq!(fleet.code(request("shop", point, "")), TOO_EARLY);
    }
}

#[test]
fn a_restore_at_the_first_level_keeps_the_grants_and_still_counts_after_the_rise() {
    let mut fleet = old_site();
    grant(&mut fleet, "v");
    restore(&mut fleet, "v", "b", 1);
    let mut undone = fleet.fork();
    restore(&mut undone, "v", "before:j1", 0);
    assert!(is_granted(&undone, "v"));

    fleet.code(delete_request("v-before-j1", true, false)).unwrap();
    assert!(fleet.state.features.restore.predecessors.is_empty(), "a metad of 0.3.0 could not load the row");
    fleet.raise_level();
    restore(&mut fleet, "v", "b", 1);
    assert!(is_granted(&fleet, "v"));
}

#[test]
fn a_volume_loses_its_grants_when_it_becomes_a_standby() {
    let mut fleet = old_site();
    grant(&mut fleet, "v");
    let names = vec!["v".to_owned()];
    let repository = Some("nas".into());
    let add = v1::AddStandbysRequest { replace: names.clone(), names, repository, ..Default::default() };
    assert_eq!(fleet.code(Request::new(rpc::AddStandbys, add)), TOO_EARLY);
    let volume = id_of(&fleet, "v").0;
    let hold = |ticket| {
        let kind = v1::HoldKind::Standby.into();
        let hold = v1::HoldChange { volume, kind, reason: "a standby".into(), ticket, ..Default::default() };
        commit_request(v1::BackupCommit { holds: vec![hold], ..Default::default() })
    };
    assert_eq!(fleet.code(hold(1)), TOO_EARLY);

    fleet.raise_level();
    fleet.code(hold(1)).unwrap();
    assert!(!is_granted(&fleet, "v"));
    // Each update takes a new ticket, and must keep a grant that was given to the standby itself.
    grant(&mut fleet, "v");
    fleet.code(hold(2)).unwrap();
    assert!(is_granted(&fleet, "v"));
}

#[test]
fn a_waiting_clone_does_not_copy_the_volume_that_gets_the_name_of_its_source() {
    let mut fleet = new_site();
    add_disk(&mut fleet, "secret", "");
    fleet.commits_stalled = true;
    fleet.begin(901, rename_request("v", "aside"));
    fleet.begin(902, rename_request("secret", "v"));
    let token = fleet.begin(903, Request::new(rpc::CloneVolume, clone_message("v", None, "copy")));
    fleet.commits_stalled = false;
    // The leader sees both renames at once, as it sees those of a restore.
    for (proposal, command) in Vec::from_iter(fleet.uncommitted.drain(..2)) {
        fleet.commit(proposal, &command);
    }
    fleet.run(Span::secs(1));
    fleet.commit_stalled();
    let refusal = fleet.response(token, 15).unwrap_err();
    assert_eq!(refusal, crate::AdminRefusal::Changed { name: "v".into() });
}

/// Makes `v` a stopped share. Its backup `b` and its snapshot `s` are older.
fn share(fleet: &mut Fleet) {
    let volume = id_of(fleet, "v");
    fleet.apply(ShareCreate { volume, existing: true, ..Default::default() });
    fleet.apply(ShareSet { volume, stopped: Some(true), ..Default::default() });
    fleet.code(snapshot_request("v", "shared")).unwrap();
    let entry = backup(fleet, "v", "later", 2);
    store(fleet, "offsite", vec![entry]);
}

fn needs_confirmation(fleet: &Fleet) -> bool {
    let volume = id_of(fleet, "v");
    assert!(fleet.state.is_share(volume));
    shares::mount_warning(&fleet.state, volume).is_some()
}

#[test]
fn a_share_is_mounted_after_a_restore_only_if_the_point_has_the_record() {
    for (point, backups, is_older) in
        [("b", 1, true), ("@s", 0, true), ("later", 1, false), ("@shared", 0, false)]
    {
        let mut fleet = new_site();
        share(&mut fleet);
        let result = restore(&mut fleet, "v", point, backups);
        assert_eq!(needs_confirmation(&fleet), is_older, "{point}");
        assert_eq!(result.notes.iter().any(|note| note.contains("--trust")), is_older, "{result:?}");
        restore(&mut fleet, "v", result.previous(), 0);
        assert!(!needs_confirmation(&fleet), "{point}");
    }
}

#[test]
fn the_backups_of_a_share_keep_their_record_when_the_replaced_volume_is_erased() {
    let mut fleet = new_site();
    share(&mut fleet);
    restore(&mut fleet, "v", "later", 1);
    fleet.code(delete_request("v-before-j1", true, false)).unwrap();
    restore(&mut fleet, "v", "later", 1);
    assert!(!needs_confirmation(&fleet));
}

#[test]
fn a_point_of_the_first_level_returns_to_a_share_only_after_the_rise_and_a_confirmation() {
    for (point, backups) in [("later", 1), ("@shared", 0)] {
        let mut fleet = old_site();
        share(&mut fleet);
        assert_eq!(fleet.code(request("v", point, "")), TOO_EARLY);
        fleet.raise_level();
        assert!(!needs_confirmation(&fleet));
        restore(&mut fleet, "v", point, backups);
        assert!(needs_confirmation(&fleet));
    }
}
