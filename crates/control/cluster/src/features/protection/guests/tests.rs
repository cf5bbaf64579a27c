//! The records of guests. The tests play the host.

use super::{END, latest_record, record_at};
use crate::Request;
use crate::features::protection::plans;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{
    delete_request, delete_snapshot_request, parse_pairs, purge_request, rollback_request, snapshot_request,
};
use proto::VolumeId;
use schema::rows::{GuestRecord, RecordedDisk};
use schema::{rpc, v1};

fn submit(fleet: &mut Fleet, request: Request) {
    fleet.code(request).unwrap();
    fleet.settle(20);
}

fn add_disk(fleet: &mut Fleet, name: &str, labels: &str) -> VolumeId {
    fleet.ready(name, 16);
    let config = Some(v1::VolumeConfig { labels: parse_pairs(labels), ..Default::default() });
    let request = v1::SetVolumeRequest { name: name.into(), config, ..Default::default() };
    submit(fleet, Request::new(rpc::SetVolume, request));
    fleet.state.volume_named(name).unwrap().0
}

/// Returns a cluster in which VM 100 has the disks `a` and `b`, and the configuration `first`.
fn with_vm() -> (Fleet, [VolumeId; 2]) {
    let mut fleet = Fleet::new(3);
    let disks = ["a", "b"].map(|name| add_disk(&mut fleet, name, "pve.owner=site"));
    report(&mut fleet, "first", &["a", "b"]);
    (fleet, disks)
}

fn report(fleet: &mut Fleet, configuration: &str, volumes: &[&str]) {
    let disks = volumes.iter().enumerate().map(|(index, volume)| RecordedDisk {
        slot: format!("scsi{index}"),
        volume: (*volume).into(),
        volume_id: 0,
    });
    let record = GuestRecord {
        owner: "site".into(),
        vmid: 100,
        kind: v1::GuestKind::Vm.into(),
        disks: disks.collect(),
        configuration: configuration.into(),
        ..Default::default()
    };
    fleet
        .call(rpc::ReportGuest, v1::ReportGuestRequest { record: Some(record), ..Default::default() })
        .unwrap();
}

fn read(fleet: &mut Fleet, volume: VolumeId, snapshot: &str) -> v1::RecordedGuest {
    let ((branch, generation), _) = fleet.state.snapshot_named(volume, snapshot).unwrap();
    let request = v1::ReadGuestRecordRequest { record: None, branch: branch.0, generation: generation.0 };
    fleet.call(rpc::ReadGuestRecord, request).unwrap()
}

fn stored(fleet: &Fleet) -> Vec<&str> {
    fleet.state.features.guests.records.values().map(|record| record.configuration.as_str()).collect()
}

#[test]
fn a_snapshot_keeps_the_configuration_of_its_time() {
    let (mut fleet, [a, _]) = with_vm();
    submit(&mut fleet, snapshot_request("a", "first"));
    report(&mut fleet, "second", &["a", "b"]);
    submit(&mut fleet, snapshot_request("a", "second"));
    submit(&mut fleet, rollback_request("a", "first"));
    report(&mut fleet, "third", &["a", "b"]);
    submit(&mut fleet, snapshot_request("a", "third"));
    for name in ["first", "second", "third"] {
        let found = read(&mut fleet, a, name);
        assert_eq!(found.record.unwrap().configuration, name);
        let guest = found.guest.unwrap();
        assert_eq!((guest.name.as_str(), guest.slot.as_str(), guest.disks), ("vm-100", "scsi0", 2));
    }
}

#[test]
fn an_unchanged_report_writes_nothing() {
    let (mut fleet, _) = with_vm();
    let before = fleet.state.applied();
    report(&mut fleet, "first", &["a", "b"]);
    assert_eq!(fleet.state.applied(), before);
}

#[test]
fn a_detached_disk_leaves_its_guest_until_it_is_attached_again() {
    let (mut fleet, [a, b]) = with_vm();
    report(&mut fleet, "second", &["a"]);
    assert_eq!(record_at(&fleet.state, b, END), None);
    assert_eq!(latest_record(&fleet.state, b).unwrap().1.configuration, "first");
    report(&mut fleet, "", &[]);
    assert_eq!(record_at(&fleet.state, a, END), None);
    report(&mut fleet, "second", &["a"]);
    assert!(record_at(&fleet.state, a, END).is_some());
}

#[test]
fn a_report_takes_no_disk_from_another_guest() {
    let (mut fleet, [a, _]) = with_vm();
    let shared = add_disk(&mut fleet, "shared", "pve.owner=site pve.guest=101");
    let foreign = add_disk(&mut fleet, "foreign", "pve.owner=other");
    report(&mut fleet, "second", &["a", "shared", "foreign"]);
    assert_eq!(latest_record(&fleet.state, a).unwrap().1.outside, ["scsi1", "scsi2"]);
    assert_eq!([shared, foreign].map(|volume| latest_record(&fleet.state, volume)), [None, None]);
}

#[test]
fn a_record_lasts_as_long_as_a_view_or_a_trashed_disk_needs_it() {
    let (mut fleet, _) = with_vm();
    submit(&mut fleet, snapshot_request("a", "s"));
    report(&mut fleet, "unused", &["a", "b"]);
    report(&mut fleet, "last", &["a", "b"]);
    fleet.until("the unused record is dropped", 200, |fleet| stored(fleet) == ["first", "last"]);
    submit(&mut fleet, delete_snapshot_request("a", "s"));
    for name in ["a", "b"] {
        submit(&mut fleet, delete_request(name, false, false));
        report(&mut fleet, "being destroyed", &["a", "b"]);
    }
    fleet.until("the snapshot's record is dropped", 200, |fleet| stored(fleet) == ["last"]);
    for name in ["a", "b"] {
        submit(&mut fleet, purge_request(name));
    }
    fleet.until("all records are dropped", 200, |fleet| stored(fleet).is_empty());
}

#[test]
fn the_backup_of_a_group_counts_its_disks() {
    let mut fleet = Fleet::new(3);
    let [db, _] = ["db", "log"].map(|name| add_disk(&mut fleet, name, "guest=shop"));
    submit(&mut fleet, snapshot_request("db", "s"));
    let guest = read(&mut fleet, db, "s").guest.unwrap();
    assert_eq!((guest.name.as_str(), guest.disks, guest.has_configuration), ("shop", 2, false));
}

#[test]
fn a_disk_that_proxmox_is_filling_is_captured_only_once_the_guest_has_it() {
    let (mut fleet, [first, second]) = with_vm();
    let copy = add_disk(&mut fleet, "c", "pve.owner=site pve.new=1");
    report(&mut fleet, "second", &["a", "b"]);
    assert!(!plans::is_captured(&fleet.state, copy));
    assert_eq!(plans::captured_with(&fleet.state, first), [first, second]);

    report(&mut fleet, "third", &["a", "b", "c"]);
    assert_eq!(plans::captured_with(&fleet.state, first), [first, second, copy]);
}
