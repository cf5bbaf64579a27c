//! The exports from which the file daemon reads a point, and who may ask for them.

use super::guests::{add_disk, snapshot_all};
use super::jobs::branch_of;
use super::{backup, listed, site, store};
use crate::Request;
use crate::testing::fleet::{Fleet, Purpose, user};
use crate::testing::requests::{delete_request, restore_request};
use crate::testing::{MIB, message_of};
use errors::ErrorCode;
use proto::control::{MetaRequest, MetaResponse};
use proto::text::format_minute;
use proto::{BranchId, Generation, NodeId, Span};
use schema::roles::Role;
use schema::rows::{GuestRecord, Owner, RecordedDisk};
use schema::rpc;
use schema::v1::{self, PointKind};

type View = (BranchId, Generation);

/// Like [`site`], at the newest feature level.
fn new_site(volume: &str) -> Fleet {
    let mut fleet = site(volume);
    fleet.raise_level();
    fleet
}

/// Repeats the call while a disk is being sealed, as metad does.
fn find(fleet: &mut Fleet, name: &str, point: &str) -> Result<Vec<v1::PointDisks>, ErrorCode> {
    for _ in 0..30 {
        let message = v1::FindPointDisksRequest { name: name.into(), point: point.into() };
        let response = fleet.admin_delayed(Request::new(rpc::FindPointDisks, message));
        let response = response.map_err(|refusal| refusal.code())?;
        let points = message_of(rpc::FindPointDisks, Ok(response)).points;
        if !points.is_empty() {
            return Ok(points);
        }
        fleet.run(Span::millis(100));
    }
    panic!("point {point} of {name} is never ready");
}

/// Returns the export of a point of the volume `v`.
fn export_of(fleet: &mut Fleet, point: &str) -> String {
    find(fleet, "v", point).unwrap().remove(0).disks.remove(0).export
}

/// Returns whether a node could open the export for a new client.
fn resolves(fleet: &Fleet, export: &str) -> bool {
    let (volume, snapshot) = export.split_once('@').unwrap();
    matches!(fleet.state.find_snapshot(volume, snapshot, None), MetaResponse::Snapshot(_))
}

/// Returns a cluster in which `v` has one minute, with that minute's view and export.
fn with_minute() -> (Fleet, View, String) {
    let mut fleet = new_site("v");
    fleet.set_rewind("v", "10m");
    let branch = branch_of(&fleet, "v");
    fleet.guest(1, branch);
    fleet.until("a minute", 300, |fleet| fleet.state.points_of(branch).count() == 1);

    let (view, _) = fleet.state.points_of(branch).next().unwrap();
    let minute = listed(&mut fleet, "v").into_iter().find(|point| point.kind() == PointKind::Minute).unwrap();
    let export = export_of(&mut fleet, &format_minute(minute.taken_ms));
    (fleet, view, export)
}

/// Returns a cluster in which `v` is in the trash.
fn with_trash() -> Fleet {
    let mut fleet = new_site("v");
    fleet.code(delete_request("v", false, false)).unwrap();
    fleet
}

fn fork_points(fleet: &Fleet) -> Vec<View> {
    fleet.state.snapshots().iter().filter(|(_, row)| row.is_fork_point()).map(|(view, _)| *view).collect()
}

#[test]
fn only_callers_who_could_open_the_volume_may_read_its_files() {
    let mut fleet = new_site("lab/v");
    fleet.define(Owner::Project, "other", "").unwrap();
    for (role, project, is_allowed) in [
        (Role::Admin, None, true),
        (Role::Admin, Some("lab"), true),
        (Role::Operator, Some("lab"), true),
        (Role::Operator, None, false),
        (Role::Viewer, None, false),
        (Role::Viewer, Some("lab"), false),
        (Role::Admin, Some("other"), false),
        (Role::Operator, Some("other"), false),
    ] {
        fleet.caller = Some(user(role, project));
        let expected = if is_allowed { Ok(()) } else { Err(ErrorCode::FORBIDDEN) };
        for point in ["@s", ""] {
            assert_eq!(find(&mut fleet, "lab/v", point).map(drop), expected, "{role:?} of {project:?}");
        }
    }
}

#[test]
fn files_cannot_be_read_before_the_feature_level_is_raised() {
    let mut fleet = site("v");
    assert_eq!(find(&mut fleet, "v", "@s"), Err(ErrorCode::FEATURE_LEVEL_TOO_LOW));
    fleet.raise_level();
    let export = export_of(&mut fleet, "@s");
    assert!(resolves(&fleet, &export));
}

#[test]
fn the_search_for_versions_gets_the_snapshots_and_the_backups() {
    let mut fleet = new_site("v");
    let entry = backup(&fleet, "v", "b", 5);
    store(&mut fleet, "nas", vec![entry]);

    let points = find(&mut fleet, "v", "").unwrap();
    assert_eq!(points.len(), 2);
    let disk_of = |id: &str| &points.iter().find(|point| point.id == id).unwrap().disks[0];
    assert_eq!((disk_of("b").export.as_str(), disk_of("b").is_backup), ("nas/b", true));
    assert_eq!((disk_of("@s").label.as_str(), disk_of("@s").size_bytes), ("v", 8 * MIB));
    assert!(!disk_of("@s").is_backup && resolves(&fleet, &disk_of("@s").export));
}

#[test]
fn the_export_of_a_minute_resolves_until_the_minute_expires() {
    let (mut fleet, view, export) = with_minute();
    assert_eq!(export, fleet.state.export_of_view(view));
    assert!(export.starts_with(".view@") && resolves(&fleet, &export));

    fleet.until("the minute expires", 3600, |fleet| !fleet.state.snapshots().contains_key(&view));
    assert!(!resolves(&fleet, &export));
}

#[test]
fn an_export_with_a_wrong_id_does_not_resolve() {
    let (fleet, _, export) = with_minute();
    let (place, id) = export.rsplit_once('.').unwrap();
    let other_id = u128::from_str_radix(id, 16).unwrap() ^ 1;
    for wrong in [format!("{place}.{other_id:x}"), format!("{place}."), place.into(), ".view@".into()] {
        assert!(!resolves(&fleet, &wrong), "{wrong}");
    }
}

#[test]
fn a_hidden_snapshot_is_not_found_by_its_ordinary_name() {
    let (with_minute, minute, _) = with_minute();

    let mut undeleted = with_trash();
    export_of(&mut undeleted, "trash");
    undeleted.code(restore_request("v", None)).unwrap();
    let last_state = fork_points(&undeleted)[0];

    for (fleet, view) in [(with_minute, minute), (undeleted, last_state)] {
        let name = &fleet.state.snapshots().get(&view).unwrap().name;
        for hint in [None, Some(view)] {
            assert!(matches!(fleet.state.find_snapshot("v", name, hint), MetaResponse::Refused(_)), "{name}");
        }
        // A node gives no names for a reader that has the view open already.
        assert!(matches!(fleet.state.find_snapshot("", "", Some(view)), MetaResponse::Snapshot(_)));
    }
}

#[test]
fn all_reads_of_the_trash_share_one_hidden_snapshot() {
    let mut fleet = with_trash();
    let export = export_of(&mut fleet, "trash");
    assert!(resolves(&fleet, &export));

    // Each request postpones the removal of the snapshot, so it outlives its timeout of a minute.
    for _ in 0..3 {
        fleet.run(Span::secs(40));
        assert_eq!(export_of(&mut fleet, "trash"), export);
    }
    assert_eq!(fork_points(&fleet).len(), 1);
}

#[test]
fn the_hidden_snapshot_is_not_reused_after_a_guest_may_have_written() {
    let mut fleet = with_trash();
    let before = export_of(&mut fleet, "trash");

    fleet.code(restore_request("v", None)).unwrap();
    fleet.run(Span::secs(5));
    let branch = branch_of(&fleet, "v");
    fleet.guest(1, branch);
    let epoch = fleet.node_mut(1).sessions.remove(&branch).unwrap().epoch;
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
    fleet.code(delete_request("v", false, false)).unwrap();

    assert!(resolves(&fleet, &before), "the earlier snapshot still exists");
    let after = export_of(&mut fleet, "trash");
    assert_ne!(after, before);
    assert!(resolves(&fleet, &after));
}

#[test]
fn the_hidden_snapshot_stays_only_while_requests_ask_for_it() {
    let mut fleet = with_trash();
    let export = export_of(&mut fleet, "trash");
    for _ in 0..4 {
        fleet.run(Span::secs(50));
        assert_eq!(export_of(&mut fleet, "trash"), export);
    }

    fleet.until("the snapshot is dropped", 120, |fleet| fork_points(fleet).is_empty());
    assert!(!resolves(&fleet, &export));
    assert_eq!(fleet.state.trash().len(), 1);
}

#[test]
fn the_disks_of_a_container_have_their_mount_points() {
    const DISKS: [&str; 2] = ["vm-100-disk-0", "vm-100-disk-1"];
    let mut fleet = new_site("other");
    for disk in DISKS {
        add_disk(&mut fleet, disk, "pve.owner=a pve.guest=100");
    }

    // The slot of a bind mount begins like that of the second disk.
    let configuration = "mp10: /mnt/host,mp=/wrong\n\
                         mp1: blockd:vm-100-disk-1,mp=/srv/data/,backup=1\n\
                         rootfs: blockd:vm-100-disk-0,size=8M\n";
    let disk =
        |slot: &str, volume: &str| RecordedDisk { slot: slot.into(), volume: volume.into(), volume_id: 0 };
    let record = Some(GuestRecord {
        owner: "a".into(),
        vmid: 100,
        kind: v1::GuestKind::Container.into(),
        disks: vec![disk("rootfs", DISKS[0]), disk("mp1", DISKS[1])],
        configuration: configuration.into(),
        ..Default::default()
    });
    let report = v1::ReportGuestRequest { record, ..Default::default() };
    fleet.code(Request::new(rpc::ReportGuest, report)).unwrap();
    snapshot_all(&mut fleet, DISKS, "s");

    let mut mounts_of = |name: &str| {
        let disks = find(&mut fleet, name, "@s").unwrap().remove(0).disks;
        let mut mounts =
            Vec::from_iter(disks.iter().map(|disk| format!("{}={}", disk.label, disk.mount_point)));
        mounts.sort();
        mounts
    };
    assert_eq!(mounts_of("vm-100"), ["mp1=/srv/data", "rootfs=/"]);
    assert_eq!(mounts_of(DISKS[1]), ["mp1="], "a disk that is named alone is browsed from its own root");
}
