//! Restores of a VM. The tests take the steps of its host.

use super::guests::{add_disk, id_of, snapshot_all};
use super::jobs::{branch_of, complete_restore, ended, finish, pass_verifications, progress, request, start};
use super::{backup, listed, site, store};
use crate::Request;
use crate::stored::{VolumePurge, VolumeSet};
use crate::testing::fleet::{Fleet, drive, user};
use crate::testing::message_of;
use crate::testing::requests::{cancel_request, commit_request, delete_request, snapshot_request};
use errors::{ErrorCode, Failure};
use protection_rules::backups::state::Task;
use proto::{JobId, Span};
use schema::roles::Role;
use schema::rows::task_work::Work;
use schema::rows::{
    BackupGuest, CatalogEntry, Checkpoint, GuestPrepared, GuestRecord, GuestStep, GuestWork, JobRow,
    RecordedDisk,
};
use schema::v1::{self, JobState};
use schema::{Any, rpc};

const DISKS: [&str; 2] = ["vm-100-disk-0", "vm-100-disk-1"];

fn disks_of(vmid: u32) -> Vec<RecordedDisk> {
    let disk =
        |n| RecordedDisk { slot: format!("scsi{n}"), volume: format!("vm-{vmid}-disk-{n}"), volume_id: 0 };
    (0..2).map(disk).collect()
}

fn create_vm(fleet: &mut Fleet, uuid: &str) {
    for disk in DISKS {
        add_disk(fleet, disk, "pve.owner=a pve.guest=100");
    }
    let record = Some(GuestRecord {
        owner: "a".into(),
        vmid: 100,
        kind: v1::GuestKind::Vm.into(),
        uuid: uuid.into(),
        disks: disks_of(100),
        configuration: "memory: 512\n".into(),
        ..Default::default()
    });
    fleet
        .code(Request::new(rpc::ReportGuest, v1::ReportGuestRequest { record, ..Default::default() }))
        .unwrap();
}

fn vm() -> Fleet {
    let mut fleet = site("other");
    create_vm(&mut fleet, "1");
    snapshot_all(&mut fleet, DISKS, "s");
    fleet
}

/// Waits for the task with this step, and ends it with `end`.
fn take_step(fleet: &mut Fleet, job: JobId, step: GuestStep, end: impl FnOnce(&mut JobRow)) -> GuestWork {
    let find = |fleet: &Fleet| match Task::of(&fleet.state.jobs()[&progress(fleet, job).task?])? {
        Task { row, work: Work::Guest(work) } if work.step() == step => Some((row, work)),
        _ => None,
    };
    fleet.until("the host's step", 20, |fleet| find(fleet).is_some());
    let (mut row, work) = find(fleet).unwrap();
    row.attempts.claims = 1;
    end(&mut row);
    fleet.code(commit_request(v1::BackupCommit { task: Some(row), ..Default::default() })).unwrap();
    work
}

fn done(vmid: u32) -> impl FnOnce(&mut JobRow) {
    move |row: &mut JobRow| {
        row.set_state(JobState::Done);
        row.result = Some(Any::of(&GuestPrepared {
            owner: "a".into(),
            vmid,
            disks: disks_of(vmid),
            notes: Vec::new(),
        }));
    }
}

fn fail(row: &mut JobRow, code: ErrorCode) {
    row.set_state(JobState::Failed);
    row.failure = Some(Failure::new(code, "refused").into());
}

fn failure_of(fleet: &mut Fleet, job: JobId) -> Failure {
    ended(fleet, job, JobState::Failed).failure.unwrap().into()
}

#[test]
fn the_refusal_of_a_snapshot_of_proxmox_names_the_ways_that_work() {
    let mut fleet = vm();
    for disk in DISKS {
        fleet.code(snapshot_request(disk, "upgrade")).unwrap();
    }
    let failure = fleet.admin_delayed(request("vm-100", "@upgrade", "")).unwrap_err().failure();
    assert_eq!(failure.code, ErrorCode::NOT_CAPTURED_TOGETHER);
    for advice in ["qm rollback 100 upgrade", "--snapname upgrade", "restore vm-100-disk-0 @upgrade"] {
        assert!(failure.fix.contains(advice), "{failure}");
        assert!(listed(&mut fleet, "vm-100")[0].problem.contains(advice));
    }
    let job = start(&mut fleet, DISKS[0], "@upgrade", "");
    finish(&mut fleet, job);
}

#[test]
fn a_copy_gets_the_names_that_its_host_has_chosen() {
    let mut fleet = vm();
    let job = start(&mut fleet, "vm-100", "@s", "123");
    let work = take_step(&mut fleet, job, GuestStep::Prepare, done(123));
    assert!(work.copy && work.vmid == Some(123) && work.current.is_empty());
    assert!(
        crate::features::protection::restore::records_in_use(&fleet.state).contains(&work.record.unwrap())
    );
    fleet.change_leader();
    take_step(&mut fleet, job, GuestStep::Finish, done(123));
    assert_eq!(finish(&mut fleet, job).guest, "vm-123");
    assert_eq!(fleet.show("vm-123-disk-1").labels["pve.disk"], "scsi1");
}

#[test]
fn a_restore_says_that_its_point_has_no_configuration() {
    let mut fleet = site("other");
    for disk in DISKS {
        add_disk(&mut fleet, disk, "pve.owner=a pve.guest=100");
    }
    snapshot_all(&mut fleet, DISKS, "s");
    let job = start(&mut fleet, "vm-100", "@s", "all");
    assert!(finish(&mut fleet, job).notes.concat().contains("no configuration"));
    let job = start(&mut fleet, DISKS[0], "@s", "one");
    assert!(finish(&mut fleet, job).notes.is_empty());
}

#[test]
fn undecided_settings_change_nothing_and_only_an_administrator_reads_them() {
    let mut fleet = vm();
    let branch = branch_of(&fleet, DISKS[0]);
    let job = start(&mut fleet, "vm-100", "@s", "");
    let settings = vec![v1::HostSetting { id: "args:1".into(), ..Default::default() }];
    take_step(&mut fleet, job, GuestStep::Prepare, |row| {
        row.checkpoint = Some(Any::of(&Checkpoint { host_settings: settings.clone(), ..Default::default() }));
        fail(row, ErrorCode::HOST_SETTINGS_UNCONFIRMED);
    });
    take_step(&mut fleet, job, GuestStep::Abort, done(100));
    assert_eq!(failure_of(&mut fleet, job).code, ErrorCode::HOST_SETTINGS_UNCONFIRMED);
    assert_eq!(branch_of(&fleet, DISKS[0]), branch);
    let query = || v1::ListHostSettingsRequest { job: job.0 };
    assert_eq!(fleet.call(rpc::ListHostSettings, query()).unwrap().settings, settings);

    fleet.caller = Some(user(Role::Operator, None));
    assert_eq!(fleet.code(Request::new(rpc::ListHostSettings, query())), Err(ErrorCode::FORBIDDEN));
    assert_eq!(fleet.code(request("vm-100", "@s", "")), Err(ErrorCode::FORBIDDEN));
}

#[test]
fn without_a_host_only_the_disks_can_be_restored() {
    let mut fleet = vm();
    let job = start(&mut fleet, "vm-100", "@s", "");
    fleet.run(Span::secs(60));
    assert_eq!(failure_of(&mut fleet, job).code, ErrorCode::CONFIGURATION_NOT_RESTORED);

    let message = v1::RestoreGuestRequest {
        name: "vm-100".into(),
        point: "@s".into(),
        disks_only: true,
        ..Default::default()
    };
    let job = JobId(
        message_of(rpc::RestoreGuest, fleet.admin_delayed(Request::new(rpc::RestoreGuest, message))).id,
    );
    fleet.run(Span::secs(60));
    assert!(finish(&mut fleet, job).previous.is_some());
}

#[test]
fn a_late_failure_or_cancellation_unlocks_the_guest_and_names_its_previous_state() {
    for end in [JobState::Failed, JobState::Cancelled] {
        let mut fleet = vm();
        let job = start(&mut fleet, "vm-100", "@s", "");
        take_step(&mut fleet, job, GuestStep::Prepare, done(100));
        if end == JobState::Failed {
            take_step(&mut fleet, job, GuestStep::Finish, |row| {
                fail(row, ErrorCode::CONFIGURATION_NOT_RESTORED)
            });
        } else {
            fleet.until("the rollback", 10, |fleet| progress(fleet, job).is_switched);
            fleet.code(cancel_request(job)).unwrap();
        }
        assert!(take_step(&mut fleet, job, GuestStep::Abort, done(100)).prepared.is_some());
        let problem = ended(&mut fleet, job, end).problem;
        assert!(
            problem.contains("the disks are restored") && problem.contains("@before-rollback-"),
            "{problem}"
        );
    }
}

#[test]
fn a_deleted_vm_whose_id_was_reused_returns_only_as_a_copy() {
    let mut fleet = vm();
    let old = DISKS.map(|disk| id_of(&fleet, disk));
    for (disk, volume) in DISKS.into_iter().zip(old) {
        let remove_labels = ["pve.guest", "pve.disk"].map(String::from).into();
        fleet.submit(VolumeSet { volume, remove_labels, ..Default::default() }).unwrap();
        fleet.code(delete_request(disk, false, true)).unwrap();
    }
    create_vm(&mut fleet, "2");
    for point in ["trash", "@s"] {
        assert_eq!(fleet.code(request("vm-100", point, "")), Err(ErrorCode::GUEST_ID_REUSED));
    }
    let job = start(&mut fleet, "vm-100", "@s", "vm-101");
    take_step(&mut fleet, job, GuestStep::Prepare, done(101));
    take_step(&mut fleet, job, GuestStep::Finish, done(101));
    finish(&mut fleet, job);
    assert!(old.iter().all(|id| fleet.state.trash().contains_key(id)));
    let parent = fleet.state.levels_below(branch_of(&fleet, "vm-101-disk-1"))[0];
    let snapshot = &fleet.state.snapshots()[&(parent.branch, parent.generation)];
    assert_eq!((snapshot.volume, snapshot.name.as_str()), (old[1], "s"));
}

#[test]
fn a_new_cluster_restores_a_vm_under_its_own_owner() {
    let mut fleet = site("other");
    for RecordedDisk { slot, volume, .. } in disks_of(100) {
        let model = backup(&fleet, "other", &slot, 5);
        let guest = BackupGuest {
            name: "vm-100".into(),
            owner: "lost".into(),
            slot,
            disks: 2,
            has_configuration: true,
            ..Default::default()
        };
        let entry = CatalogEntry {
            lineage: volume.clone(),
            volume,
            cluster_id: "dead".into(),
            instant: Some("1".into()),
            guest: Some(guest),
            ..model
        };
        store(&mut fleet, "nas", vec![entry]);
    }
    let job = start(&mut fleet, "vm-100", "latest-backup", "");
    let work = take_step(&mut fleet, job, GuestStep::Prepare, done(100));
    assert!(!work.copy && work.vmid == Some(100) && work.owner.is_none() && work.backup.is_some());
    fleet.until("the tasks", 5, |fleet| progress(fleet, job).stage() == crate::stored::RecoverStage::Restore);
    complete_restore(&mut fleet, job);
    complete_restore(&mut fleet, job);
    pass_verifications(&mut fleet, job);
    take_step(&mut fleet, job, GuestStep::Finish, done(100));
    finish(&mut fleet, job);
    assert_eq!(fleet.show(DISKS[1]).labels["pve.owner"], "a");
}

#[test]
fn no_disk_of_a_template_or_a_hibernated_vm_is_restored_in_place() {
    for condition in ["hibernated", "template"] {
        let mut fleet = vm();
        fleet.set_labels(DISKS[1], &format!("pve.state={condition}"));
        for name in ["vm-100", DISKS[1]] {
            let failure = fleet.admin_delayed(request(name, "@s", "")).unwrap_err().failure();
            assert!(failure.message.contains(condition), "{failure}");
        }
        let job = start(&mut fleet, DISKS[1], "@s", "tmp");
        finish(&mut fleet, job);
    }
}

#[test]
fn neither_one_disk_nor_a_deleted_temporary_volume_is_shown_as_a_guest() {
    let mut fleet = vm();
    let timeline = fleet.call(rpc::ShowTimeline, v1::ShowTimelineRequest { name: DISKS[0].into() }).unwrap();
    assert_eq!(timeline.guest.unwrap().name, "vm-100");
    fleet.create_with("vm-100-cloudinit", 8, "").unwrap();
    fleet.code(delete_request("vm-100-cloudinit", false, false)).unwrap();
    let guests = fleet.read(rpc::ListGuests).guests;
    assert_eq!(Vec::from_iter(guests.into_iter().map(|guest| guest.name)), ["other", "vm-100"]);
}

#[test]
fn the_trash_keeps_the_disks_that_a_restore_is_about_to_copy() {
    let mut fleet = vm();
    fleet.set("trash", "1m");
    let old = DISKS.map(|disk| id_of(&fleet, disk));
    for disk in DISKS {
        fleet.code(delete_request(disk, false, true)).unwrap();
    }
    fleet.run(Span::secs(40));
    let evictable = |fleet: &Fleet| fleet.state.evictable_trash(fleet.wall_ms(), drive(1)).len();
    assert_eq!(evictable(&fleet), 2);
    let job = start(&mut fleet, "vm-100", "trash", "vm-101");
    assert_eq!(evictable(&fleet), 0);
    fleet.run(Span::secs(40));
    assert!(fleet.submit(VolumePurge { volume: old[0], early: false }).is_err());
    take_step(&mut fleet, job, GuestStep::Prepare, done(101));
    take_step(&mut fleet, job, GuestStep::Finish, done(101));
    finish(&mut fleet, job);
    assert!(old.iter().all(|id| fleet.state.clones_of_volume(*id).len() == 1));
}
