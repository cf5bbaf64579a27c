//! Guests with several disks, which are restored together or not at all.

use super::jobs::{branch_of, complete_restore, ended, finish, pass_verifications, request, start};
use super::{backup, listed, selected, site, store};
use crate::features::keys;
use crate::features::protection::restore;
use crate::stored::VolumeSet;
use crate::testing::fleet::{Fleet, user};
use crate::testing::requests::{delete_request, parse_pairs, snapshot_name, snapshot_request};
use crate::{AdminRefusal, Request};
use errors::ErrorCode;
use proto::keys::{DataKeyId, WrappedKey};
use proto::text::format_minute;
use proto::{Span, VolumeId};
use schedule::calendar::{HOUR, MINUTE};
use schema::refusal::KeyRefusal;
use schema::roles::Role;
use schema::rows::{BackupGuest, CatalogEntry, Owner};
use schema::v1::{JobState, PointKind};
use schema::{rpc, v1};

const DISKS: [&str; 2] = ["lab/data", "lab/wal"];

pub(super) fn id_of(fleet: &Fleet, name: &str) -> VolumeId {
    fleet.state.volume_named(name).unwrap().0
}

pub(super) fn add_disk(fleet: &mut Fleet, name: &str, labels: &str) {
    fleet.create_with(name, 8, "").unwrap();
    let volume = id_of(fleet, name);
    fleet.submit(VolumeSet { volume, labels: parse_pairs(labels), ..Default::default() }).unwrap();
}

pub(super) fn snapshot_all(fleet: &mut Fleet, disks: [&str; 2], name: &str) {
    let names = disks.map(|disk| snapshot_name(disk, name)).into();
    let message = v1::CreateSnapshotsRequest { names, ..Default::default() };
    fleet.code(Request::new(rpc::CreateSnapshots, message)).unwrap();
    fleet.run(Span::secs(1));
}

/// Returns a cluster with the guest `lab/db`, which has the snapshot `s` and the backups `b0` and `b1` of one instant.
fn guest() -> Fleet {
    let mut fleet = site("other");
    for (index, disk) in DISKS.into_iter().enumerate() {
        add_disk(&mut fleet, disk, "guest=db");
        let guest = Some(BackupGuest { name: "lab/db".into(), disks: 2, ..Default::default() });
        let entry = CatalogEntry {
            guest,
            instant: Some("1".into()),
            ..backup(&fleet, disk, &format!("b{index}"), 5)
        };
        store(&mut fleet, "nas", vec![entry]);
    }
    snapshot_all(&mut fleet, DISKS, "s");
    fleet
}

fn restore(fleet: &mut Fleet, point: &str, new_name: &str) -> v1::GuestRestored {
    let job = start(fleet, "lab/db", point, new_name);
    if ["b0", "b1"].contains(&point) {
        complete_restore(fleet, job);
        complete_restore(fleet, job);
    }
    finish(fleet, job)
}

fn ids(fleet: &Fleet) -> [VolumeId; 2] {
    DISKS.map(|disk| id_of(fleet, disk))
}

#[track_caller]
fn assert_at(fleet: &mut Fleet, point: &str) {
    for disk in DISKS {
        let shown = fleet.show(disk);
        assert_eq!(shown.labels["guest"], "db");
        assert_eq!(shown.parent.unwrap().to_string(), format!("{disk}{point}"));
    }
}

#[test]
fn the_safety_snapshots_are_a_point_that_undoes_the_restore() {
    let mut fleet = guest();
    let previous = restore(&mut fleet, "latest-snapshot", "").previous.unwrap();
    assert_at(&mut fleet, "@s");
    restore(&mut fleet, &previous, "");
    assert_at(&mut fleet, &previous);
}

#[test]
fn consecutive_minutes_are_one_range_and_each_can_be_copied() {
    let mut fleet = guest();
    let applies_to = vec!["guest:lab/db".into()];
    let spec = Some(v1::PlanSpec { name: "p".into(), applies_to, rewind_ms: HOUR, ..Default::default() });
    fleet.code(Request::new(rpc::SetPlan, v1::SetPlanRequest { spec, ..Default::default() })).unwrap();
    let branch = branch_of(&fleet, DISKS[0]);
    fleet.guest(1, branch);
    fleet.until("three minutes", 300, |fleet| fleet.state.points_of(branch).count() == 3);
    let mut ranges = listed(&mut fleet, "lab/db");
    ranges.retain(|point| point.kind() == PointKind::Minute);
    assert_eq!(ranges.len(), 1, "{ranges:?}");
    assert_eq!(ranges[0].first_ms, Some(ranges[0].taken_ms - 2 * MINUTE));

    let minute = format_minute(ranges[0].taken_ms - MINUTE);
    assert_eq!(restore(&mut fleet, &minute, "lab/old").point, minute);
    let copy = fleet.show("lab/old-disk-1");
    assert!(copy.labels.is_empty());
    assert_eq!(copy.parent.unwrap().to_string(), format!("lab/wal@{minute}"));
}

#[test]
fn a_point_that_lacks_a_disk_is_restored_only_for_that_disk() {
    let mut fleet = guest();
    fleet.code(snapshot_request(DISKS[0], "half")).unwrap();
    let guest = Some(BackupGuest { name: "lab/db".into(), disks: 2, ..Default::default() });
    let entry = CatalogEntry { guest, instant: Some("2".into()), ..backup(&fleet, DISKS[0], "half", 6) };
    store(&mut fleet, "offsite", vec![entry]);
    for (point, word, latest) in [("@half", "latest-snapshot", "@s"), ("half", "latest-backup", "b0")] {
        assert_eq!(fleet.code(request("lab/db", point, "")), Err(ErrorCode::NOT_CAPTURED_TOGETHER));
        assert_eq!(selected(&mut fleet, "lab/db", word).unwrap(), latest);
        assert_eq!(selected(&mut fleet, DISKS[0], word).unwrap(), point);
    }
}

#[test]
fn no_disk_is_cloned_unless_all_can_be() {
    let mut fleet = guest();
    add_disk(&mut fleet, "lab/taken-disk-1", "guest=unrelated");
    for name in ["lab/taken", "lab/unrelated"] {
        assert_eq!(fleet.code(request("lab/db", "@s", name)), Err(ErrorCode::NAME_IN_USE));
    }
    fleet.define(Owner::Project, "lab", "quota=32MiB").unwrap();
    assert!(fleet.code(request("lab/db", "@s", "lab/old")).is_err(), "the quota has room for only one clone");
    assert_eq!(fleet.state.volumes().len(), 4);
    fleet.define(Owner::Project, "lab", "quota=40MiB").unwrap();
    restore(&mut fleet, "@s", "lab/old");
}

#[test]
fn each_encrypted_clone_gets_its_own_key() {
    let mut fleet = guest();
    fleet.define(Owner::Project, "secret", "encryption=on").unwrap();
    let needed = AdminRefusal::Keys(KeyRefusal::KeysNeeded { count: 2 });
    assert_eq!(fleet.admin(request("lab/db", "@s", "secret/db")), Err(needed));
    fleet.next_inputs.new_keys =
        [1, 2].map(|id| WrappedKey { id: DataKeyId(id), ..Default::default() }).into();
    start(&mut fleet, "lab/db", "@s", "secret/db");
    assert_eq!(keys::wrapped_keys(&fleet.state).len(), 2);
}

#[test]
fn the_replaced_volumes_and_their_snapshots_can_come_back() {
    for point in ["before:j1", "@s"] {
        let mut fleet = guest();
        let old = ids(&fleet);
        assert_eq!(restore(&mut fleet, "b1", "").previous(), "before:j1");
        let new = ids(&fleet);
        assert!(old.iter().all(|id| restore::is_replaced(&fleet.state, *id)));
        assert!(fleet.show("lab/wal-before-j1").labels.is_empty());

        let previous = restore(&mut fleet, point, "").previous.unwrap();
        assert_eq!(ids(&fleet), old);
        if point == "@s" {
            assert_at(&mut fleet, point);
        }
        restore(&mut fleet, &previous, "");
        assert_eq!(ids(&fleet), new);
    }
}

#[test]
fn no_disk_is_swapped_if_the_last_one_cannot_be() {
    let mut fleet = guest();
    let old = ids(&fleet);
    fleet.create_with("lab/wal-before-j1", 8, "").unwrap();
    let job = start(&mut fleet, "lab/db", "b0", "");
    complete_restore(&mut fleet, job);
    complete_restore(&mut fleet, job);
    pass_verifications(&mut fleet, job);
    assert!(ended(&mut fleet, job, JobState::Failed).problem.contains("has not changed lab/db"));
    assert_eq!(ids(&fleet), old);
}

#[test]
fn a_deleted_guest_leaves_the_trash_as_a_whole() {
    let mut fleet = guest();
    let old = ids(&fleet);
    for disk in DISKS {
        fleet.code(delete_request(disk, false, true)).unwrap();
    }
    fleet.define(Owner::Project, "small", "quota=8MiB").unwrap();
    for (project, is_listed) in [("lab", true), ("small", false)] {
        fleet.caller = Some(user(Role::Admin, Some(project)));
        assert_eq!(fleet.read(rpc::ListGuests).guests.iter().any(|guest| guest.name == "lab/db"), is_listed);
    }
    fleet.caller = None;
    let trash = fleet.read(rpc::ListTrash);
    fleet.define(Owner::Project, "lab", "quota=8MiB").unwrap();
    assert!(fleet.code(request("lab/db", "trash", "")).is_err(), "only the first disk fits");
    assert_eq!(fleet.read(rpc::ListTrash), trash);
    fleet.define(Owner::Project, "lab", "quota=16MiB").unwrap();
    assert_eq!(restore(&mut fleet, "trash", "").previous, None);
    assert_eq!(ids(&fleet), old);
}

#[test]
fn an_erased_guest_returns_from_its_backup_and_keeps_its_timeline() {
    let mut fleet = guest();
    for disk in DISKS {
        fleet.code(delete_request(disk, true, false)).unwrap();
    }
    assert_eq!(restore(&mut fleet, "b0", "").previous, None);
    assert_eq!(fleet.show(DISKS[1]).labels["guest"], "db");
    assert!(restore(&mut fleet, "b0", "").previous.is_some());
}

#[test]
fn a_copy_leaves_deleted_and_replaced_volumes_as_they_are() {
    for point in ["trash", "@s", "before:j1"] {
        let mut fleet = guest();
        let old = ids(&fleet);
        let branches = DISKS.map(|disk| branch_of(&fleet, disk));
        let kept = if point == "before:j1" {
            restore(&mut fleet, "b0", "");
            point
        } else {
            for disk in DISKS {
                fleet.code(delete_request(disk, false, true)).unwrap();
            }
            "trash"
        };
        restore(&mut fleet, point, "lab/tmp");
        assert!(old.iter().all(|id| fleet.state.clones_of_volume(*id).len() == 1), "{point}");
        assert!(fleet.state.snapshots().values().all(|snapshot| !snapshot.is_fork_point()));
        for copy in ["lab/tmp-disk-0", "lab/tmp-disk-1"] {
            fleet.code(delete_request(copy, true, false)).unwrap();
        }
        restore(&mut fleet, kept, "");
        assert_eq!(DISKS.map(|disk| branch_of(&fleet, disk)), branches, "{point}");
    }
}
