//! Restores of a backup over the disk from which it was made.

use super::jobs::{answer_verification, branch_of, ended, finish, progress, request, restore_task, start};
use super::{backup, names, site, store};
use crate::stored::RecoverStage;
use crate::testing::MIB;
use crate::testing::fleet::{Fleet, drive};
use crate::testing::requests::{
    cancel_request, commit_request, delete_request, delete_snapshot_request, grow_request,
};
use errors::{ErrorCode, Failure};
use proto::JobId;
use proto::control::MetaRefusal;
use proto::verify::{FaultyDrive, VerifyStatus};
use schema::rows::task_work::Work;
use schema::rows::{CatalogEntry, RestoreResult};
use schema::v1::{self, JobState};
use schema::{Any, rpc};

/// Begins to restore the backup `b` over `v`, and runs until a daemon could write.
fn begin() -> (Fleet, JobId) {
    let mut fleet = site("v");
    fleet.raise_level();
    // The volume has grown since its snapshot, so it must be rolled back.
    fleet.code(grow_request("v", 16 * MIB)).unwrap();
    let entry = backup(&fleet, "v", "b", 5);
    store(&mut fleet, "nas", vec![entry]);
    let job = start(&mut fleet, "v", "b", "");
    fleet.until("the restore's task", 20, |fleet| progress(fleet, job).stage() == RecoverStage::Restore);
    fleet.settle(20);
    (fleet, job)
}

/// Ends the restore's task, as a daemon would.
fn end_task(fleet: &mut Fleet, job: JobId, failure: Option<Failure>) {
    let mut row = restore_task(fleet, job).row;
    row.set_state(if failure.is_some() { JobState::Failed } else { JobState::Done });
    row.result = Some(Any::of(&RestoreResult { volume_id: fleet.show("v").id, ..Default::default() }));
    row.failure = failure.map(Into::into);
    fleet.code(commit_request(v1::BackupCommit { task: Some(row), ..Default::default() })).unwrap();
}

fn safety_snapshot(fleet: &mut Fleet) -> String {
    let point = names(fleet, "v").into_iter().find(|name| name.starts_with("@before-")).unwrap();
    point[1..].to_owned()
}

#[test]
fn the_disk_is_held_while_it_is_overwritten_and_its_old_state_stays() {
    let (mut fleet, job) = begin();
    let id = fleet.show("v").id;
    let Work::Restore(work) = restore_task(&fleet, job).work else { panic!("not a restore") };
    assert_eq!((work.volume.as_str(), work.in_place), ("v", Some(id)));
    let branch = branch_of(&fleet, "v");
    assert!(matches!(fleet.try_guest(1, branch), Some(MetaRefusal::Held { .. })));
    assert!(fleet.code(delete_request("v", true, false)).is_err());
    let safety = safety_snapshot(&mut fleet);
    assert!(fleet.code(delete_snapshot_request("v", &safety)).is_err(), "the undo needs it");

    fleet.change_leader();
    end_task(&mut fleet, job, None);
    assert_eq!(finish(&mut fleet, job).previous, Some(format!("@{safety}")));
    assert_eq!((fleet.show("v").id, fleet.show("v").hold, fleet.state.volumes().len()), (id, None, 1));
    assert_eq!(branch_of(&fleet, "v"), branch);
}

#[test]
fn every_failure_returns_the_disk_to_its_safety_snapshot() {
    type Event = fn(&mut Fleet, JobId);
    let events: [(Event, JobState); 3] = [
        (|fleet, job| fleet.code(cancel_request(job)).unwrap(), JobState::Cancelled),
        (
            |fleet, job| {
                end_task(fleet, job, Some(Failure::new(ErrorCode::BACKUP_DAMAGED, "a pack is missing")))
            },
            JobState::Failed,
        ),
        (
            |fleet, job| {
                end_task(fleet, job, None);
                let faulty = vec![FaultyDrive { drive: drive(2), corrupt_extents: 1, ..Default::default() }];
                answer_verification(fleet, VerifyStatus { faulty, ..Default::default() });
                fleet.until("the failure", 5, |fleet| {
                    progress(fleet, job).stage() != RecoverStage::Verify
                        || fleet.state.jobs()[&job].has_ended()
                });
            },
            JobState::Failed,
        ),
    ];
    for (event, expected) in events {
        let (mut fleet, job) = begin();
        let overwritten = branch_of(&fleet, "v");
        let safety = safety_snapshot(&mut fleet);
        event(&mut fleet, job);
        fleet.change_leader();
        ended(&mut fleet, job, expected);
        let branch = branch_of(&fleet, "v");
        assert_ne!(branch, overwritten);
        let parent = fleet.state.branches()[&branch].parent.unwrap();
        assert_eq!(fleet.state.snapshots()[&(parent.branch, parent.generation)].name, safety);
        assert_eq!(fleet.show("v").hold, None);
    }
}

#[test]
fn a_mixture_stays_on_hold_after_a_restore_of_the_metadata() {
    let (mut fleet, job) = begin();
    end_task(&mut fleet, job, None);
    fleet.state = fleet.state.clone().restored(fleet.wall_ms());
    assert_eq!(fleet.state.jobs()[&job].state(), JobState::Aborted);
    assert!(fleet.state.volumes().keys().all(|volume| fleet.state.hold(*volume).is_some()));
    assert!(fleet.read(rpc::ShowReview).items.iter().any(|item| item.command.contains("--release v")));
}

#[test]
fn an_older_backup_does_not_stand_in_for_a_missing_one() {
    let mut fleet = site("v");
    fleet.raise_level();
    let missing = CatalogEntry { is_missing: Some(true), ..backup(&fleet, "v", "new", 6) };
    let backups = vec![backup(&fleet, "v", "old", 5), missing];
    store(&mut fleet, "nas", backups);
    assert_eq!(fleet.code(request("v", "latest-backup", "")), Err(ErrorCode::BACKUP_DAMAGED));
    fleet.code(request("v", "old", "")).unwrap();
}
