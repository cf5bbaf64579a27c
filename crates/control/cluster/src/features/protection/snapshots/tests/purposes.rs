//! The limits and the privileges that follow from a snapshot's purpose.

use crate::Request;
use crate::features::protection::snapshots::policy::commands::SAFETY_SNAPSHOTS_MAX;
use crate::testing::fleet::{Fleet, user};
use crate::testing::message_of;
use crate::testing::requests::{
    delete_snapshot_request, hold_request, marked_snapshot_request, parse_pairs, quota_request,
    rename_snapshot_request, safe_rollback_request, snapshot_message, snapshot_name, snapshot_request,
    snapshot_request_for,
};
use errors::ErrorCode;
use schema::roles::Role;
use schema::rows::Owner;
use schema::v1::SnapshotPurpose;
use schema::{rpc, v1};

fn show(fleet: &mut Fleet, snapshot: &str) -> v1::Snapshot {
    let name = Some(snapshot_name("v", snapshot));
    fleet.call(rpc::ShowSnapshot, v1::ShowSnapshotRequest { name }).unwrap()
}

fn hold(fleet: &mut Fleet) {
    let (volume, _) = fleet.state.volume_named("v").unwrap();
    fleet.code(hold_request(volume, Some(7))).unwrap();
}

#[test]
fn an_operator_rolls_back_although_both_quotas_are_used_up() {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Project, "lab", "max_snapshots=2").unwrap();
    fleet.ready("lab/v", 16);
    fleet.code(quota_request("lab/v", 2)).unwrap();
    fleet.caller = Some(user(Role::Operator, Some("lab")));
    fleet.code(snapshot_request("lab/v", "a")).unwrap();
    fleet.code(snapshot_request("lab/v", "b")).unwrap();
    assert_eq!(fleet.code(snapshot_request("lab/v", "c")), Err(ErrorCode::SNAPSHOT_LIMIT));

    let response = message_of(rpc::RollbackVolume, fleet.admin_delayed(safe_rollback_request("lab/v", "b")));
    fleet.settle(20);
    let (_, safety) = response.safety_snapshots[0].split_once('@').unwrap();
    assert_eq!(fleet.code(delete_snapshot_request("lab/v", safety)), Err(ErrorCode::FORBIDDEN));
    fleet.code(delete_snapshot_request("lab/v", "a")).unwrap();
    assert_eq!(fleet.code(snapshot_request("lab/v", "c")), Ok(()), "the safety snapshot is not charged");
}

#[test]
fn safety_snapshots_are_bounded_without_stopping_backups_or_recalls() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    for number in 0..SAFETY_SNAPSHOTS_MAX {
        fleet.code(snapshot_request_for("v", &format!("s{number}"), SnapshotPurpose::Safety)).unwrap();
    }
    let failure = fleet.admin_delayed(safe_rollback_request("v", "s1")).unwrap_err().failure();
    assert_eq!(failure.code, ErrorCode::TOO_MANY_SNAPSHOTS);
    assert!(failure.fix.contains("blockctl snapshot delete v@s0"), "{}", failure.fix);
    fleet.code(snapshot_request_for("v", "backup", SnapshotPurpose::Backup)).unwrap();
    hold(&mut fleet);
    fleet.code(snapshot_request_for("v", "diverged", SnapshotPurpose::Safety)).unwrap();
}

#[test]
fn names_and_labels_change_no_rule() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    fleet.code(snapshot_request_for("v", "before-rollback-1", SnapshotPurpose::Safety)).unwrap();
    fleet.code(rename_snapshot_request("v", "before-rollback-1", "kept")).unwrap();
    fleet.caller = Some(user(Role::Operator, None));
    assert_eq!(fleet.code(delete_snapshot_request("v", "kept")), Err(ErrorCode::FORBIDDEN));

    let labels = parse_pairs("blockd.held=safety");
    let create = v1::CreateSnapshotsRequest { labels, ..snapshot_message("v", "before-rollback-2") };
    fleet.code(Request::new(rpc::CreateSnapshots, create)).unwrap();
    assert_eq!(fleet.code(delete_snapshot_request("v", "before-rollback-2")), Ok(()));
}

#[test]
fn a_manual_snapshot_cannot_stand_in_for_the_safety_snapshot() {
    let (mut fleet, branch) = Fleet::with_volume(3, 16);
    fleet.code(snapshot_request("v", "a")).unwrap();
    let id: u128 = 0xabcd << 112;
    let ids = vec![id.to_be_bytes().to_vec()];
    let create = v1::CreateSnapshotsRequest { ids, ..snapshot_message("v", "before-rollback-abcd0000") };
    fleet.code(Request::new(rpc::CreateSnapshots, create)).unwrap();
    let token = fleet.begin(id, safe_rollback_request("v", "a"));
    assert!(fleet.response(token, 20).is_err());
    assert!(fleet.state.is_live(branch));
}

#[test]
fn a_safety_snapshot_prevents_the_deletion_of_its_volume_but_that_of_a_backup_does_not() {
    for (purpose, is_deleted) in [(SnapshotPurpose::Safety, false), (SnapshotPurpose::Backup, true)] {
        let (mut fleet, _) = Fleet::with_volume(3, 16);
        fleet.code(snapshot_request_for("v", "s", purpose)).unwrap();
        let delete = v1::DeleteVolumeRequest { name: "v".into(), ..Default::default() };
        assert_eq!(fleet.code(Request::new(rpc::DeleteVolume, delete)).is_ok(), is_deleted, "{purpose}");
    }
}

#[test]
fn a_caller_chooses_only_the_purposes_of_its_role() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    for purpose in [SnapshotPurpose::Scheduled, SnapshotPurpose::ForkPoint, SnapshotPurpose::Rewind] {
        assert_eq!(fleet.code(snapshot_request_for("v", "s", purpose)), Err(ErrorCode::MALFORMED_REQUEST));
    }
    fleet.code(quota_request("v", 1)).unwrap();
    fleet.caller = Some(user(Role::Operator, None));
    for purpose in [SnapshotPurpose::Safety, SnapshotPurpose::Backup, SnapshotPurpose::Import] {
        assert_eq!(fleet.code(snapshot_request_for("v", "s", purpose)), Err(ErrorCode::FORBIDDEN));
    }
    fleet.code(snapshot_request_for("v", "s", SnapshotPurpose::Group)).unwrap();
    let readers = snapshot_request_for("v", "t", SnapshotPurpose::Readers);
    assert_eq!(fleet.code(readers), Err(ErrorCode::SNAPSHOT_QUOTA));
}

#[test]
fn only_the_snapshot_of_an_import_changes_its_purpose() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    fleet.code(snapshot_request_for("v", "imported", SnapshotPurpose::Import)).unwrap();
    fleet.code(snapshot_request_for("v", "safety", SnapshotPurpose::Safety)).unwrap();
    let make_manual = |snapshot: &str| {
        let name = Some(snapshot_name("v", snapshot));
        let purpose = SnapshotPurpose::Manual.into();
        Request::new(rpc::LabelSnapshot, v1::LabelSnapshotRequest { name, purpose, ..Default::default() })
    };
    assert_eq!(fleet.code(make_manual("safety")), Err(ErrorCode::MALFORMED_REQUEST));
    // An interrupted import repeats the request.
    for _ in 0..2 {
        fleet.code(make_manual("imported")).unwrap();
        assert_eq!(show(&mut fleet, "imported").purpose(), SnapshotPurpose::Manual);
    }
}

#[test]
fn neither_a_hold_nor_a_quota_refuses_a_recalled_snapshot() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    fleet.code(quota_request("v", 1)).unwrap();
    hold(&mut fleet);
    let backup = snapshot_request_for("v", "a", SnapshotPurpose::Backup);
    assert_eq!(fleet.code(backup), Err(ErrorCode::VOLUME_HELD));
    for name in ["a", "b"] {
        let marks = v1::Marks { recalled: true, ..Default::default() };
        fleet.code(marked_snapshot_request("v", name, marks)).unwrap();
        assert_eq!(show(&mut fleet, name).purpose(), SnapshotPurpose::Manual);
    }
}

#[test]
fn a_snapshot_with_a_given_id_is_imported_unless_it_is_recalled() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    for (name, id, recalled, is_imported) in
        [("a", None, false, false), ("b", Some(1), false, true), ("c", Some(2), true, false)]
    {
        let ids = Vec::from_iter(id.map(|byte: u8| vec![byte; 16]));
        let marks = Some(v1::Marks { recalled, ..Default::default() });
        let create = v1::CreateSnapshotsRequest { ids, marks, ..snapshot_message("v", name) };
        fleet.code(Request::new(rpc::CreateSnapshots, create)).unwrap();
        assert_eq!(show(&mut fleet, name).marks().imported, is_imported, "{name}");
    }
}
