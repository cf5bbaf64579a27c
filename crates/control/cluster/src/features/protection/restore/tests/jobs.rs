//! The steps of a recovery, and the events that can come between them.

use super::{backup, names, selected, site, store};
use crate::features::keys;
use crate::stored::{
    RecoverJob, RecoverProgress, RecoverStage, RecoverStep, SealAbort, User, UserCreate, VolumeGrant,
};
use crate::testing::fleet::{Fleet, Purpose, drive, user};
use crate::testing::message_of;
use crate::testing::requests::{
    balance_request, cancel_request, commit_request, delete_request, hold_request, quota_request,
    rename_request, snapshot_request,
};
use crate::{AdminResponse, MetaState, Request, ServiceEvent};
use errors::{ErrorCode, Failure};
use protection_rules::backups::state::Task;
use proto::control::{MetaRefusal, MetaRequest, WatchUpdate};
use proto::keys::{DataKeyId, WrappedKey};
use proto::limits::NAME_MAX;
use proto::verify::{FaultyDrive, VerifyStatus};
use proto::{BranchId, JobId, NodeId, PublicKeyId, RequestId, Span, VolumeId};
use schema::roles::{Rights, Role};
use schema::rows::RestoreResult;
use schema::rows::task_work::Work;
use schema::v1::{self, JobState};
use schema::{Any, rpc};

/// Like [`site`], with the backup `b`. At its feature level, a backup is always restored into a new volume.
fn site_with_backup(volume: &str) -> Fleet {
    let mut fleet = site(volume);
    let entry = backup(&fleet, volume, "b", 5);
    store(&mut fleet, "nas", vec![entry]);
    fleet
}

pub(super) fn request(name: &str, from: &str, new_name: &str) -> Request {
    let message = v1::RestoreGuestRequest {
        name: name.into(),
        point: from.into(),
        new_name: new_name.into(),
        ..Default::default()
    };
    Request::new(rpc::RestoreGuest, message)
}

pub(super) fn start(fleet: &mut Fleet, name: &str, from: &str, new_name: &str) -> JobId {
    JobId(message_of(rpc::RestoreGuest, fleet.admin_delayed(request(name, from, new_name))).id)
}

pub(super) fn progress(fleet: &Fleet, job: JobId) -> RecoverProgress {
    fleet.state.jobs()[&job].checkpoint()
}

fn shown(fleet: &mut Fleet, job: JobId) -> v1::Job {
    fleet.call(rpc::ShowJob, v1::ShowJobRequest { id: job.0 }).unwrap()
}

pub(super) fn branch_of(fleet: &Fleet, name: &str) -> BranchId {
    fleet.state.volume_named(name).unwrap().1.branch
}

/// Returns the first task whose volume the job has not taken over.
pub(super) fn restore_task(fleet: &Fleet, job: JobId) -> Task {
    let work: RecoverJob = fleet.state.jobs()[&job].work.get().unwrap();
    Task::of(&fleet.state.jobs()[&work.disks.iter().find_map(|disk| disk.task).unwrap()]).unwrap()
}

/// Creates the volume of the job's restore, as a daemon would. Returns the request that holds it and ends the task.
fn prepare_restore(fleet: &mut Fleet, job: JobId) -> Request {
    let Task { mut row, work: Work::Restore(work) } = restore_task(fleet, job) else {
        panic!("not a restore")
    };
    assert_eq!(work.recovery, Some(job));
    fleet.create_with(&work.volume, 8, "").unwrap();
    let volume = fleet.show(&work.volume).id;
    row.set_state(JobState::Done);
    row.result = Some(Any::of(&RestoreResult { volume_id: volume, ..Default::default() }));
    let hold = v1::HoldChange {
        volume,
        kind: v1::HoldKind::Restoring.into(),
        reason: "being restored".into(),
        ticket: 1,
        ..Default::default()
    };
    commit_request(v1::BackupCommit { task: Some(row), holds: vec![hold], ..Default::default() })
}

pub(super) fn complete_restore(fleet: &mut Fleet, job: JobId) {
    let commit = prepare_restore(fleet, job);
    fleet.code(commit).unwrap();
}

/// Waits for the order to verify, and reports `outcome` as its result. Returns the order's ID.
pub(super) fn answer_verification(fleet: &mut Fleet, outcome: VerifyStatus) -> RequestId {
    for _ in 0..100 {
        fleet.run(Span::millis(100));
        // The fake nodes discard the order in their next tick, so the leader must send it between two ticks.
        fleet.now = fleet.now + Span::millis(250);
        fleet.event(ServiceEvent::Wake);
        let mut updates =
            fleet.nodes.iter().flat_map(|(id, node)| node.inbox.iter().map(move |update| (*id, update)));
        let order = updates.find_map(|(node, update)| match update {
            WatchUpdate::Verify { branch, request, .. } => Some((node, *branch, *request)),
            _ => None,
        });
        if let Some((node, branch, request)) = order {
            let status = VerifyStatus { branch, finished: true, ..outcome };
            fleet.send(node, Purpose::Other, MetaRequest::Verification { node, request, status });
            return request;
        }
    }
    panic!("no verification was ordered: {:?}", fleet.state.jobs());
}

#[track_caller]
pub(super) fn ended(fleet: &mut Fleet, job: JobId, expected: JobState) -> v1::Job {
    fleet.until("the job's end", 10, |fleet| fleet.state.jobs()[&job].has_ended());
    let view = shown(fleet, job);
    assert_eq!(view.state(), expected, "{view:?}");
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
    view
}

#[track_caller]
pub(super) fn finish(fleet: &mut Fleet, job: JobId) -> v1::GuestRestored {
    pass_verifications(fleet, job);
    let result = ended(fleet, job, JobState::Done).result().unwrap();
    fleet.settle(20);
    result
}

pub(super) fn pass_verifications(fleet: &mut Fleet, job: JobId) {
    while progress(fleet, job).stage() == RecoverStage::Verify {
        let before = progress(fleet, job).verified;
        answer_verification(fleet, VerifyStatus::default());
        fleet.until("verified", 5, |fleet| progress(fleet, job).verified > before);
    }
}

/// Each stage, with a point whose recovery passes through it.
const STAGES: [(&str, RecoverStage); 6] = [
    ("@s", RecoverStage::Save),
    ("@s", RecoverStage::RollBack),
    ("@s", RecoverStage::Ready),
    ("b", RecoverStage::Restore),
    ("b", RecoverStage::Verify),
    ("b", RecoverStage::Switch),
];

/// Recovers `v` until the step that ends `stage` is proposed. That step commits only with [`Fleet::commit_stalled`].
fn stall_at(fleet: &mut Fleet, from: &str, stage: RecoverStage) -> JobId {
    let job = JobId(fleet.state.header().last_job + 1);
    let mut trigger = request("v", from, "");
    if from == "b" {
        fleet.code(trigger).unwrap();
        trigger = prepare_restore(fleet, job);
    }
    fleet.commits_stalled = true;
    fleet.begin(900 << 96, trigger);
    fleet.commit_stalled();
    if stage == RecoverStage::RollBack {
        fleet.commit_stalled();
    } else if matches!(stage, RecoverStage::Verify | RecoverStage::Switch) {
        fleet.commits_stalled = false;
        fleet.commit_stalled();
        answer_verification(fleet, VerifyStatus::default());
        fleet.commits_stalled = true;
    }
    for _ in 0..100 {
        let is_proposed = fleet.uncommitted.iter().any(|(_, command)| command.op.is::<RecoverStep>());
        if is_proposed && progress(fleet, job).stage() == stage {
            break;
        }
        fleet.commit_stalled();
        fleet.run(Span::millis(100));
    }
    assert_eq!(progress(fleet, job).stage(), stage);
    fleet.commits_stalled = false;
    job
}

#[test]
fn a_snapshot_is_restored_despite_a_full_quota_and_the_previous_contents_are_kept() {
    let mut fleet = site("v");
    fleet.code(quota_request("v", 1)).unwrap();
    let old = branch_of(&fleet, "v");
    let job = start(&mut fleet, "v", "latest-snapshot", "");
    let result = finish(&mut fleet, job);
    assert_ne!(branch_of(&fleet, "v"), old);
    assert_eq!(names(&mut fleet, "v"), [result.previous(), "@s"]);
    assert_eq!(selected(&mut fleet, "v", "latest-snapshot").unwrap(), "@s");
}

#[test]
fn an_attached_volume_is_recovered_only_under_another_name() {
    let mut fleet = site_with_backup("v");
    let old = branch_of(&fleet, "v");
    fleet.guest(1, old);
    for from in ["@s", "b"] {
        assert_eq!(fleet.code(request("v", from, "")), Err(ErrorCode::NOT_RECOVERED));
    }
    let job = start(&mut fleet, "v", "@s", "clone");
    assert_eq!(finish(&mut fleet, job).previous, None);
    let job = start(&mut fleet, "v", "b", "copy");
    complete_restore(&mut fleet, job);
    assert_eq!(finish(&mut fleet, job).guest, "copy");
    assert_eq!(fleet.show("copy").hold, None);
    assert_eq!(names(&mut fleet, "v"), ["b", "@s"], "the backups stay with the volume");
    assert!(fleet.state.branches()[&old].guest().is_some());
}

#[test]
fn the_clone_of_an_encrypted_volume_gets_its_key_at_the_start() {
    let key =
        |id| Some(WrappedKey { id: DataKeyId(id), wrapping_key: "k".into(), ciphertext: String::new() });
    let mut fleet = Fleet::new(3);
    fleet.next_inputs.new_key = key(1);
    fleet.create_with("v", 8, "encryption=on").unwrap();
    fleet.code(snapshot_request("v", "s")).unwrap();
    assert_eq!(fleet.code(request("v", "@s", "copy")), Err(ErrorCode::KEY_UNAVAILABLE));
    fleet.next_inputs.new_keys = Vec::from_iter(key(2));
    start(&mut fleet, "v", "@s", "copy");
    assert_eq!(keys::key_of(&fleet.state, branch_of(&fleet, "copy")), Some(DataKeyId(2)));
}

#[test]
fn a_backup_takes_the_place_of_the_volume_only_after_its_verification() {
    let mut fleet = site_with_backup("v");
    fleet.code(quota_request("v", 5)).unwrap();
    let user = User {
        role: Rights::cluster(Role::Nbd),
        key: PublicKeyId(99),
        issuer: PublicKeyId(0),
        expires_ms: 0,
        endpoints: Vec::new(),
    };
    fleet.submit(UserCreate { name: "u".into(), user, replace: false }).unwrap();
    fleet.submit(VolumeGrant { volume: "v".into(), user: "u".into(), read_only: true }).unwrap();
    let before = fleet.show("v");

    let job = start(&mut fleet, "v", "latest-backup", "");
    assert_eq!(fleet.code(request("v", "@s", "")), Err(ErrorCode::JOB_RUNNING));
    complete_restore(&mut fleet, job);
    let new = branch_of(&fleet, "v-restored-j1");
    assert!(matches!(fleet.try_guest(1, new), Some(MetaRefusal::Held { .. })));
    assert_eq!(fleet.code(delete_request("v-restored-j1", true, false)), Err(ErrorCode::VOLUME_HELD));
    assert!(fleet.read(rpc::ShowReview).items.iter().all(|item| !item.object.contains("restored")));
    assert_eq!(names(&mut fleet, "v"), ["b", "@s"]);

    let result = finish(&mut fleet, job);
    assert_eq!(result.previous(), "before:j1");
    assert!(result.notes.is_empty(), "{result:?}");
    let after = fleet.show("v");
    assert_eq!(after.branch, new.0);
    assert_eq!(after.hold, None);
    assert_eq!(after.grants, before.grants);
    assert_eq!(after.snapshot_quota, Some(5));
    assert_eq!(names(&mut fleet, "v"), ["before:j1", "b", "@s"]);
    let previous = fleet.show("v-before-j1");
    assert!(previous.grants.is_empty());
    assert_eq!(names(&mut fleet, "v-before-j1"), ["@s"]);
}

#[test]
fn a_project_keeps_its_backups_when_the_replaced_volume_is_erased() {
    let mut fleet = site_with_backup("lab/v");
    let job = start(&mut fleet, "lab/v", "b", "");
    complete_restore(&mut fleet, job);
    finish(&mut fleet, job);
    fleet.code(delete_request("lab/v-before-j1", true, false)).unwrap();

    fleet.caller = Some(user(Role::Operator, Some("lab")));
    assert_eq!(names(&mut fleet, "lab/v"), ["b"]);
    fleet.code(request("lab/v", "b", "lab/copy")).unwrap();

    // The backups leave the project together with the volume.
    fleet.caller = None;
    fleet.code(rename_request("lab/v", "v")).unwrap();
    fleet.caller = Some(user(Role::Operator, Some("lab")));
    assert!(names(&mut fleet, "lab/v").is_empty());
}

#[test]
fn an_operator_does_not_lift_the_limits_of_a_volume_by_recovering_it() {
    let mut fleet = site_with_backup("lab/v");
    // In the second round, the backup's origin is the replaced volume, which has the first limit.
    for iops in ["500", "300"] {
        fleet.configure("lab/v", &format!("iops={iops}")).unwrap();
        fleet.caller = Some(user(Role::Operator, Some("lab")));
        let job = start(&mut fleet, "lab/v", "b", "");
        fleet.caller = None;
        let Work::Restore(work) = restore_task(&fleet, job).work else { panic!("not a restore") };
        assert_eq!(work.properties["iops"], iops);
        assert_eq!(work.properties["throughput"], "inherit");
        complete_restore(&mut fleet, job);
        finish(&mut fleet, job);
    }
}

#[test]
fn a_new_leader_continues_at_each_stage() {
    for (from, stage) in STAGES {
        let mut fleet = site_with_backup("v");
        let old = branch_of(&fleet, "v");
        let job = stall_at(&mut fleet, from, stage);
        fleet.change_leader();
        // The old leader's last step is lost, and its other steps arrive after their repetitions.
        fleet.no_quorum = stage == RecoverStage::Verify;
        fleet.commit_stalled();
        fleet.no_quorum = false;
        assert!(finish(&mut fleet, job).previous.is_some());
        assert_ne!(branch_of(&fleet, "v"), old);
        assert_eq!(fleet.state.branches().len(), 2, "{from} at {stage:?}");
    }
}

#[test]
fn a_cancellation_at_each_stage_keeps_all_contents_and_leaves_no_hold() {
    for (from, stage) in STAGES {
        let mut fleet = site_with_backup("v");
        let old = branch_of(&fleet, "v");
        let job = stall_at(&mut fleet, from, stage);
        fleet.code(cancel_request(job)).unwrap();
        fleet.commit_stalled();
        let problem = ended(&mut fleet, job, JobState::Cancelled).problem;
        if (from, stage) == ("@s", RecoverStage::Ready) {
            let safety = progress(&fleet, job).previous.unwrap();
            assert!(problem.contains(&safety) && names(&mut fleet, "v").contains(&safety), "{problem}");
        } else {
            assert_eq!(branch_of(&fleet, "v"), old, "{from} at {stage:?}");
        }
        if from == "b" {
            assert!(problem.contains("v-restored-j1"), "{problem}");
            assert_eq!(fleet.show("v-restored-j1").hold, None);
        }
    }
}

#[test]
fn a_restore_of_the_metadata_aborts_each_stage() {
    for (from, stage) in STAGES {
        let mut fleet = site_with_backup("v");
        let job = stall_at(&mut fleet, from, stage);
        let state = fleet.state.clone().restored(fleet.wall_ms());
        assert_eq!(state.jobs()[&job].state(), JobState::Aborted);
        assert!(state.volumes().keys().all(|volume| state.hold(*volume).is_none()));
    }
}

#[test]
fn a_volume_that_is_used_held_or_renamed_just_before_a_step_is_not_replaced() {
    let events: [fn(&mut Fleet, VolumeId, BranchId); 4] = [
        |fleet, _, branch| fleet.guest(1, branch),
        |fleet, _, branch| {
            fleet.guest(1, branch);
            let epoch = fleet.node_mut(1).sessions.remove(&branch).unwrap().epoch;
            fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
        },
        |fleet, volume, _| fleet.code(hold_request(volume, Some(1))).unwrap(),
        |fleet, _, _| fleet.code(rename_request("v", "w")).unwrap(),
    ];
    for (from, stage) in
        [("@s", RecoverStage::Save), ("@s", RecoverStage::RollBack), ("b", RecoverStage::Switch)]
    {
        for event in events {
            let mut fleet = site_with_backup("v");
            let volume = VolumeId(fleet.show("v").id);
            let branch = branch_of(&fleet, "v");
            let job = stall_at(&mut fleet, from, stage);
            event(&mut fleet, volume, branch);
            let row = fleet.state.volumes()[&volume].clone();
            let session = fleet.state.branches()[&branch].session;
            fleet.commit_stalled();
            ended(&mut fleet, job, JobState::Failed);
            assert_eq!(fleet.state.volumes()[&volume], row);
            assert_eq!(fleet.state.branches()[&branch].session, session);
            if from == "b" {
                assert_eq!(fleet.show("v-restored-j1").hold, None);
            }
        }
    }
}

#[test]
fn the_rollback_waits_for_the_safety_snapshot_and_fails_without_it() {
    let mut fleet = site("v");
    let branch = branch_of(&fleet, "v");
    // After an unclean detach, only a session can complete a seal.
    fleet.guest(1, branch);
    let epoch = fleet.node_mut(1).sessions.remove(&branch).unwrap().epoch;
    fleet.seals_stalled = true;
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: false });
    let job = start(&mut fleet, "v", "@s", "");
    assert_eq!(progress(&fleet, job).stage(), RecoverStage::RollBack);

    let generation = fleet.state.branches()[&branch].sealing.unwrap().generation;
    fleet.apply(SealAbort { branch, generation });
    let failure = ended(&mut fleet, job, JobState::Failed).failure.unwrap();
    assert_eq!(Failure::from(failure).code, ErrorCode::SNAPSHOT_ABORTED);
    assert_eq!(branch_of(&fleet, "v"), branch);
}

#[test]
fn a_recovery_and_its_restore_end_each_other() {
    let mut fleet = site_with_backup("v");
    let job = start(&mut fleet, "v", "b", "");
    fleet.code(cancel_request(job)).unwrap();
    assert_eq!(restore_task(&fleet, job).state(), JobState::Cancelled);

    let job = start(&mut fleet, "v", "b", "");
    let mut row = restore_task(&fleet, job).row;
    row.set_state(JobState::Failed);
    row.failure = Some(Failure::new(ErrorCode::BACKUP_DAMAGED, "a pack is missing").into());
    fleet.code(commit_request(v1::BackupCommit { task: Some(row), ..Default::default() })).unwrap();
    let problem = ended(&mut fleet, job, JobState::Failed).problem;
    assert_eq!(problem, "a pack is missing: the job has not changed v");
}

#[test]
fn a_verification_is_awaited_and_repeated_but_its_faults_prevent_the_swap() {
    let mut fleet = site_with_backup("v");
    let old = branch_of(&fleet, "v");
    let job = start(&mut fleet, "v", "b", "");
    complete_restore(&mut fleet, job);
    fleet.run(Span::secs(15));
    assert!(shown(&mut fleet, job).problem.contains("no host has opened a session"));

    let first =
        answer_verification(&mut fleet, VerifyStatus { error: Some("fenced".into()), ..Default::default() });
    let faulty = vec![FaultyDrive { drive: drive(2), corrupt_extents: 1, ..Default::default() }];
    let second = answer_verification(&mut fleet, VerifyStatus { faulty, ..Default::default() });
    assert_ne!(first, second);
    assert!(ended(&mut fleet, job, JobState::Failed).problem.contains("node-2"));
    assert_eq!(branch_of(&fleet, "v"), old);
}

#[test]
fn a_volume_that_is_deleted_before_or_during_its_recovery_gets_its_name_back() {
    for is_early in [true, false] {
        let mut fleet = site_with_backup("v");
        if is_early {
            fleet.code(delete_request("v", true, false)).unwrap();
        }
        let job = start(&mut fleet, "v", "latest-backup", "");
        if !is_early {
            fleet.code(delete_request("v", true, false)).unwrap();
        }
        complete_restore(&mut fleet, job);
        assert_eq!(finish(&mut fleet, job).previous, None);
        assert_eq!(fleet.show("v").hold, None);
    }
}

#[test]
fn a_member_recovers_a_volume_with_the_longest_name_within_the_project() {
    let name = format!("lab/{}", "x".repeat(NAME_MAX - 4));
    let mut fleet = site_with_backup(&name);
    fleet.caller = Some(user(Role::Operator, Some("lab")));
    let job = start(&mut fleet, &name, "latest-backup", "");
    let member = fleet.caller.take();
    complete_restore(&mut fleet, job);
    fleet.caller = member;
    let result = finish(&mut fleet, job);
    assert_eq!(names(&mut fleet, &name), [result.previous(), "b", "@s"]);
}

#[test]
fn only_an_administrator_recovers_into_a_project_and_its_members_do_not_see_that_job() {
    let mut fleet = site_with_backup("v");
    fleet.caller = Some(user(Role::Operator, None));
    for from in ["@s", "b"] {
        assert_eq!(fleet.code(request("v", from, "lab/copy")), Err(ErrorCode::FORBIDDEN));
    }
    fleet.caller = None;
    start(&mut fleet, "v", "@s", "lab/copy");
    fleet.caller = Some(user(Role::Admin, Some("lab")));
    assert!(fleet.read(rpc::ListJobs).jobs.is_empty());
}

#[test]
fn a_dry_run_starts_nothing() {
    let mut fleet = site_with_backup("v");
    for (run, from, new_name) in [(1, "@s", ""), (2, "@s", "copy"), (3, "b", "")] {
        assert_eq!(fleet.dry_run(run, request("v", from, new_name)), Ok(AdminResponse::DryRunPassed));
    }
}

#[test]
fn the_restore_names_its_recovery_although_another_job_has_taken_the_planned_id() {
    let mut fleet = site_with_backup("v");
    fleet.commits_stalled = true;
    fleet.begin(901, balance_request());
    let token = fleet.begin(902, request("v", "b", ""));
    fleet.commits_stalled = false;
    fleet.commit_stalled();
    assert_eq!(message_of(rpc::RestoreGuest, fleet.response(token, 0)).id, 2);
    complete_restore(&mut fleet, JobId(2));
}
