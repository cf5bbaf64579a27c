//! Snapshots of many volumes, guest by guest.

use crate::Request;
use crate::testing::fleet::{Fleet, user};
use crate::testing::message_of;
use crate::testing::requests::{hold_request, snapshot_name, snapshot_request};
use proto::control::SessionState;
use proto::{BranchId, Span, VolumeId};
use schema::roles::Role;
use schema::rows::Owner;
use schema::{rpc, v1};
use std::collections::BTreeSet;

const DISKS: [&str; 3] = ["vm-1-disk-0", "vm-2-disk-0", "vm-1-disk-1"];

fn two_guests() -> (Fleet, [BranchId; 3]) {
    let mut fleet = Fleet::new(3);
    let branches = DISKS.map(|name| fleet.ready(name, 16));
    (fleet, branches)
}

fn named() -> Request {
    let names = DISKS.map(|volume| snapshot_name(volume, "s")).into();
    Request::new(rpc::SnapshotVolumes, v1::SnapshotVolumesRequest { names, ..Default::default() })
}

fn all() -> Request {
    Request::new(
        rpc::SnapshotVolumes,
        v1::SnapshotVolumesRequest { all_as: "s".into(), ..Default::default() },
    )
}

fn volumes_in(report: &v1::SnapshotReport) -> Vec<String> {
    report.snapshots.iter().map(|snapshot| v1::SnapshotName::of(snapshot).volume).collect()
}

#[test]
fn only_the_disks_of_one_guest_are_sealed_together() {
    let (mut fleet, _) = two_guests();
    let report = message_of(rpc::SnapshotVolumes, fleet.admin_delayed(named()));
    assert_eq!(volumes_in(&report), ["vm-1-disk-0", "vm-1-disk-1", "vm-2-disk-0"]);
    let group = report.snapshots[0].group;
    assert_ne!(group, 0);
    assert_eq!(Vec::from_iter(report.snapshots.iter().map(|snapshot| snapshot.group)), [group, group, 0]);
    assert_eq!(BTreeSet::from_iter(report.snapshots.iter().map(|snapshot| &snapshot.id)).len(), 3);
    assert!(fleet.admin_responses.is_empty(), "the nested calls stay within the leader");
}

#[test]
fn a_guest_is_taken_apart_only_in_an_emergency() {
    let (mut fleet, _) = two_guests();
    fleet.code(snapshot_request("vm-1-disk-0", "s")).unwrap();
    let report = message_of(rpc::SnapshotVolumes, fleet.fork().admin_delayed(named()));
    assert_eq!(volumes_in(&report), ["vm-2-disk-0"]);
    assert_eq!(report.failed[0].volumes, ["vm-1-disk-0", "vm-1-disk-1"]);

    fleet.run(Span::secs(5));
    let preview = message_of(rpc::SnapshotVolumes, fleet.dry_run(1, all()));
    let report = message_of(rpc::SnapshotVolumes, fleet.admin_delayed(all()));
    assert_eq!(volumes_in(&report), ["vm-2-disk-0", "vm-1-disk-1"]);
    assert_eq!(report.attempted, 3);
    assert_eq!(report.separated[0].volumes, ["vm-1-disk-0", "vm-1-disk-1"]);
    assert_eq!(report.failed[0].volumes, ["vm-1-disk-0"]);
    assert_eq!(preview, v1::SnapshotReport { snapshots: Vec::new(), ..report });
}

#[test]
fn a_stuck_guest_delays_no_other_and_retries_take_no_snapshot_twice() {
    let (mut fleet, [stuck, ..]) = two_guests();
    fleet.guest(1, stuck);
    fleet.node_mut(1).sessions.get_mut(&stuck).unwrap().state = SessionState::Closing;
    let first = fleet.begin(7 << 64, all());
    fleet.run(Span::secs(2));
    assert_eq!(fleet.show("vm-2-disk-0").snapshots, ["s"]);
    assert!(fleet.show("vm-1-disk-1").snapshots.is_empty());
    fleet.change_leader();
    assert_eq!(fleet.admin_responses.get(&first), Some(&None));

    let second = fleet.begin(7 << 64, all());
    let third = fleet.begin(7 << 64, all());
    fleet.node_mut(1).sessions.get_mut(&stuck).unwrap().state = SessionState::Serving;
    let report = message_of(rpc::SnapshotVolumes, fleet.response(second, 10));
    assert_eq!(report.snapshots.len(), 3);
    assert!(report.failed.is_empty() && report.separated.is_empty(), "{report:?}");
    assert_eq!(message_of(rpc::SnapshotVolumes, fleet.response(third, 1)), report);
}

#[test]
fn all_volumes_are_those_that_the_caller_sees_and_that_are_not_held() {
    let (mut fleet, _) = two_guests();
    fleet.define(Owner::Project, "lab", "").unwrap();
    fleet.ready("lab/db", 16);
    fleet.ready("lab/cold", 16);
    let cold = VolumeId(fleet.show("lab/cold").id);
    fleet.code(hold_request(cold, Some(7))).unwrap();
    fleet.caller = Some(user(Role::Operator, Some("lab")));
    let report = message_of(rpc::SnapshotVolumes, fleet.admin_delayed(all()));
    assert_eq!(volumes_in(&report), ["lab/db"]);
    assert_eq!(report.attempted, 1);
}
