//! What all types of job share: cancellation, the restore of the metadata, and the updates by their runners.

use crate::Op;
use crate::stored::{
    BackupChange, JobCancel, NodeDrain, ProcedureProgress, ProcedureStart, ProcedureStep, ProcedureTarget,
    VolumeShrink,
};
use crate::testing::{MIB, World, task_op};
use errors::ErrorCode;
use protection_rules::backups::state::SharedRow;
use proto::JobId;
use schema::rows::task_work::Work;
use schema::rows::{AgeReset, ConnectWork, JobRow, PruneWork, RecallWork, RestoreWork, ScanWork};
use schema::v1::{self, JobKind, JobState};

const JOB: JobId = JobId(1);

/// Returns a cluster with the volume `v`, and with the pending job that the command from `build` starts.
fn with_job(build: impl FnOnce(&World) -> Op) -> World {
    let (mut world, ..) = World::with_volume(3, 16 * MIB);
    world.admin(build(&world)).expect("the job starts");
    assert!(!row(&world).has_ended());
    world
}

fn with_shrink() -> World {
    with_job(|world| {
        let (volume, branch) = world.lookup("v");
        VolumeShrink { volume, branch, from: 16 * MIB, to: MIB, discard: false }.into()
    })
}

fn with_drain() -> World {
    with_job(|_| NodeDrain { node: proto::NodeId(1), drain: true }.into())
}

fn with_reboot() -> World {
    let targets = vec![ProcedureTarget { node: 1, name: "node-1".into(), ..Default::default() }];
    let start = ProcedureStart {
        kind: JobKind::Reboot.into(),
        target: "host node-1".into(),
        progress: ProcedureProgress { targets, ..Default::default() },
        ..Default::default()
    };
    with_job(|_| start.into())
}

fn with_task(work: Work) -> World {
    with_job(|world| task_op(&world.state, work))
}

fn with_claimed_task(work: Work) -> World {
    let mut world = with_task(work);
    let mut task = row(&world);
    task.set_state(JobState::Running);
    task.attempts.node = "node-1".into();
    task.attempts.claims = 1;
    world.admin(update_task(task)).expect("the task is unclaimed");
    world
}

fn scan() -> Work {
    Work::Scan(ScanWork::default())
}

fn row(world: &World) -> JobRow {
    world.state.jobs()[&JOB].clone()
}

/// Builds a daemon's update of a task. It also writes a row, which must share the fate of the update.
fn update_task(task: JobRow) -> Op {
    let put = vec![AgeReset::default().to_row("1")];
    let commit = v1::BackupCommit { task: Some(task), put, ..Default::default() };
    BackupChange { commit, ..Default::default() }.into()
}

fn update_procedure(job: JobRow) -> Op {
    ProcedureStep { job, event: None }.into()
}

#[track_caller]
fn assert_conflict(world: &mut World, update: Op) {
    let before = world.state.clone();
    assert_eq!(world.refusal_code(update), ErrorCode::RECORD_CHANGED);
    assert_eq!(world.state.jobs(), before.jobs());
    assert_eq!(world.state.backups(), before.backups());
}

#[test]
fn a_cancelled_job_ends_at_once_if_nothing_needs_cleaning_up() {
    for mut world in [with_shrink(), with_drain(), with_task(scan())] {
        world.admin(JobCancel { job: JOB }).unwrap();
        let job = row(&world);
        assert_eq!(job.state(), JobState::Cancelled, "{job:?}");
        assert_eq!(job.ended_ms, world.at_ms);
        assert_eq!(world.refusal_code(JobCancel { job: JOB }), ErrorCode::JOB_ENDED);
    }
}

#[test]
fn a_cancelled_job_waits_for_its_runner_to_clean_up() {
    // The last two have changed rows when they were queued, so even an unclaimed one needs a daemon.
    for mut world in [
        with_reboot(),
        with_claimed_task(scan()),
        with_task(Work::Connect(ConnectWork::default())),
        with_task(Work::Recall(RecallWork::default())),
    ] {
        world.admin(JobCancel { job: JOB }).unwrap();
        let job = row(&world);
        assert!(job.cancel_requested && !job.has_ended(), "{job:?}");
    }
}

/// Restores a backup of the current metadata, and returns the job.
fn after_restore(mut world: World) -> JobRow {
    world.install(world.state.clone().restored(world.at_ms + 1000));
    row(&world)
}

#[test]
fn only_a_harmless_job_continues_unchanged_after_a_restore() {
    assert_eq!(after_restore(with_shrink()).state(), JobState::Aborted);
    assert_eq!(after_restore(with_drain()).state(), JobState::Aborted);

    let reboot = after_restore(with_reboot());
    assert!(reboot.cancel_requested && !reboot.has_ended(), "it must still end its maintenance");

    let prune = after_restore(with_task(Work::Prune(PruneWork::default())));
    assert_eq!(prune.state(), JobState::Failed);
    assert!(prune.failure.is_some());

    let restore = after_restore(with_claimed_task(Work::Restore(RestoreWork::default())));
    assert_eq!(restore.state(), JobState::Queued);
    assert!(restore.attempts.revived, "a guest may be using the new volume by now");

    let world = with_task(scan());
    let before = row(&world);
    let continued = after_restore(world);
    assert_eq!(continued, JobRow { version: continued.version, ..before });
}

fn check_outdated_updates(mut world: World, update: fn(JobRow) -> Op) {
    let renewal = row(&world);
    world.admin(update(renewal.clone())).unwrap();
    // Even an update that has changed no field fences the other copies.
    assert_conflict(&mut world, update(renewal));

    let unaware = JobRow { state: JobState::Done.into(), ..row(&world) };
    world.admin(JobCancel { job: JOB }).unwrap();
    assert_conflict(&mut world, update(unaware));

    let progress = JobRow { message: "tidying".into(), cancel_requested: false, ..row(&world) };
    world.admin(update(progress)).unwrap();
    assert_eq!(row(&world).message, "tidying");
    assert!(row(&world).cancel_requested, "a runner cannot withdraw the request");

    let end = JobRow { state: JobState::Cancelled.into(), ..row(&world) };
    world.admin(update(end)).unwrap();
    assert_eq!(row(&world).ended_ms, world.at_ms);
    let revival = JobRow { state: JobState::Running.into(), ..row(&world) };
    assert_conflict(&mut world, update(revival));
}

#[test]
fn an_outdated_update_of_a_task_changes_nothing() {
    check_outdated_updates(with_claimed_task(scan()), update_task);
}

#[test]
fn an_outdated_update_of_a_procedure_changes_nothing() {
    check_outdated_updates(with_reboot(), update_procedure);
}

#[test]
fn a_runner_cannot_update_a_job_of_another_type() {
    let mut world = with_drain();
    let version = row(&world).version;
    assert_conflict(&mut world, update_task(JobRow { version, ..row(&with_task(scan())) }));
    assert_conflict(&mut world, update_procedure(JobRow { version, ..row(&with_reboot()) }));
}
