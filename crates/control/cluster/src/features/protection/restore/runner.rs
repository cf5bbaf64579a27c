//! The leader's side of restores: it waits for seals, tasks and verifications, and proposes the next step.
//!
//! Nothing here needs to survive a change of leader. The next one reads each job's checkpoint, and orders the
//! verification again.

use super::{pending, swap};
use crate::core::calls::call::Result;
use crate::core::calls::ids::ProposalKey;
use crate::core::placement::new_chunks::Plan;
use crate::features::protection::clones::{check_rollback, plan_rollback, plan_undo};
use crate::registry::Context;
use crate::stored::{
    Phase, RecoverJob, RecoverProgress, RecoverStage, RecoverStep, SnapshotState, VolumeCreate,
};
use errors::{ErrorCode, Failure, exit};
use proto::text::drive_id;
use proto::{BranchId, JobId, RequestId, Span, Time};
use schema::rows::JobRow;
use schema::v1;
use std::collections::BTreeMap;

/// How often a verification is polled, and how soon a step is proposed again if its proposal fails.
const POLL_INTERVAL: Span = Span::millis(250);
/// A verification counts as stalled if no session has reported it for this long.
const SESSION_PATIENCE: Span = Span::secs(10);
/// The pause after a verification has ended early, usually together with its session.
const RESTART_DELAY: Span = Span::secs(3);
/// The job fails after this many early ends, because each new attempt reads the whole volume.
const INTERRUPTIONS_MAX: u8 = 10;
/// How long the job waits for a host of Proxmox VE to claim the first step, or to unlock the guest after a failure.
const HOST_TIMEOUT: Span = Span::secs(60);

/// The pending recoveries.
#[derive(Debug, Default)]
pub(crate) struct Recoveries {
    /// The last job that was examined. Only later ones can be new recoveries.
    last_job: u64,
    runs: BTreeMap<JobId, Run>,
}

/// One stage of one recovery.
#[derive(Debug)]
struct Run {
    job: JobId,
    /// The version of the row from which the next two fields were decoded.
    version: u64,
    work: RecoverJob,
    progress: RecoverProgress,
    /// Without a pause, the run is examined after every event.
    paused_until: Option<Time>,
    verification: v1::Verification,
    /// When the verification was last reported, or else when the stage began.
    reported: Time,
    interruptions: u8,
    problem: String,
}

enum Next {
    /// Waits for a change of the state.
    Wait,
    Pause(Span),
    Step,
    RollBack(Vec<Plan>),
    Switch(Vec<VolumeCreate>),
}

impl Recoveries {
    pub fn next_wake(&self) -> Time {
        self.runs.values().filter_map(|run| run.paused_until).min().unwrap_or(Time::NEVER)
    }

    pub fn maintain(&mut self, cx: &mut Context) {
        let state = cx.state;
        let now = cx.core.now;
        for (job, row) in state.jobs().range(JobId(self.last_job + 1)..) {
            self.runs.extend(Run::of(row, now).map(|run| (*job, run)));
        }
        self.last_job = state.header().last_job;
        self.runs.retain(|job, run| {
            let Some(row) = state.jobs().get(job) else { return false };
            if row.version != run.version {
                let Some(next) = Run::of(row, now) else { return false };
                *run = next;
            }
            run.advance(cx);
            true
        });
    }

    /// Adds the progress of the job's verification, and the reason if the job is stalled.
    pub fn add_progress(&self, id: JobId, job: &mut v1::Job) {
        let Some(run) = self.runs.get(&id) else { return };
        job.done = run.verification.checked_bytes;
        job.total = run.verification.total_bytes;
        job.problem.clone_from(&run.problem);
    }
}

impl Run {
    /// Returns `None` unless the row is that of a pending recovery.
    fn of(row: &JobRow, now: Time) -> Option<Run> {
        let work = row.work.get::<RecoverJob>().filter(|_| !row.has_ended())?;
        Some(Run {
            job: row.id,
            version: row.version,
            work,
            progress: row.checkpoint(),
            paused_until: None,
            verification: v1::Verification::default(),
            reported: now,
            interruptions: 0,
            problem: String::new(),
        })
    }

    fn advance(&mut self, cx: &mut Context) {
        let now = cx.core.now;
        let key = ProposalKey::Job(self.job);
        self.paused_until = self.paused_until.filter(|until| now < *until);
        if self.paused_until.is_some() || cx.core.is_in_flight(key) {
            return;
        }
        let next = match self.progress.stage() {
            RecoverStage::Prepare | RecoverStage::Finish | RecoverStage::Abort | RecoverStage::Fail => {
                Ok(self.await_host(cx))
            }
            RecoverStage::Restore => {
                let mut tasks = self.work.disks.iter().filter_map(|disk| disk.task);
                let has_ended = tasks.any(|task| pending(cx.state, Some(task)).is_none());
                Ok(if has_ended { Next::Step } else { Next::Wait })
            }
            RecoverStage::Verify => self.verify(cx),
            RecoverStage::Fork
            | RecoverStage::Save
            | RecoverStage::Switch
            | RecoverStage::RollBack
            | RecoverStage::Overwrite => self.prepare_change(cx),
            RecoverStage::Undo => Ok(self.prepare_undo(cx)),
            RecoverStage::Ready => {
                let mut volumes =
                    self.work.disks.iter().filter_map(|disk| cx.state.volumes().get(&disk.volume?));
                let is_creating =
                    volumes.any(|row| cx.state.branches()[&row.branch].phase() == Phase::Creating);
                Ok(if is_creating { Next::Wait } else { Next::Step })
            }
        };
        let mut step = RecoverStep { job: self.job, version: self.version, ..RecoverStep::default() };
        match next {
            Ok(Next::Wait) => return,
            Ok(Next::Pause(span)) => {
                self.paused_until = Some(now + span);
                return;
            }
            Ok(Next::Step) => {}
            Ok(Next::RollBack(plans)) => step.plans = plans,
            Ok(Next::Switch(clones)) => step.clones = clones,
            Err(refusal) => step.failure = Some(refusal.failure().into()),
        }
        cx.core.propose_internal(key, step.into());
        self.paused_until = Some(now + POLL_INTERVAL);
    }

    fn await_host(&mut self, cx: &Context) -> Next {
        let Some(task) = pending(cx.state, self.progress.task) else { return Next::Step };
        self.problem.clear();
        if cx.core.now.since(self.reported) < HOST_TIMEOUT {
            return Next::Pause(POLL_INTERVAL);
        }
        let is_claimed = task.attempts.claims > 0;
        match self.progress.stage() {
            RecoverStage::Prepare | RecoverStage::Finish if is_claimed => Next::Wait,
            // The disks are restored, so giving up would leave them with the wrong configuration.
            RecoverStage::Finish => {
                self.problem = "waiting for blockd-backup on the guest's host".into();
                Next::Wait
            }
            _ => Next::Step,
        }
    }

    fn prepare_change(&self, cx: &Context) -> Result<Next> {
        let state = cx.state;
        self.work.check(state)?;
        // The volume may have got a grant since the start, or an older leader may have started the job.
        self.work.check_level(state)?;
        // The core aborts a seal that takes too long, so this wait needs no timeout.
        let is_sealing = |branch: BranchId| {
            state.branches()[&branch].sealing.is_some() || cx.core.is_recording(state, branch)
        };
        let needs_safety = self.work.has_views() || self.work.overwrites();
        if needs_safety && self.work.guarded.iter().any(|guarded| is_sealing(guarded.branch)) {
            return Ok(Next::Wait);
        }
        let unforked = self.work.disks.iter().filter(|disk| disk.lacks_fork_point());
        if unforked.filter_map(|disk| state.any_volume(disk.volume?)).any(|row| is_sealing(row.branch)) {
            return Ok(Next::Wait);
        }
        let mut views = self.work.disks.iter().filter_map(|disk| disk.view);
        if views.any(|view| {
            state.snapshots().get(&view.key()).is_some_and(|row| row.state() == SnapshotState::Sealing)
        }) {
            return Ok(Next::Wait);
        }
        let planned = match self.progress.stage() {
            RecoverStage::Switch => swap::plan_clones(cx, &self.work.disks).map(Next::Switch),
            RecoverStage::RollBack => {
                let views = self.work.disks.iter().filter_map(|disk| disk.volume.zip(disk.view));
                let plans = views.map(|(volume, view)| plan_rollback(cx, volume, view.key()));
                plans.collect::<Result<Vec<_>>>().map(Next::RollBack)
            }
            RecoverStage::Overwrite => {
                let starts = self
                    .work
                    .overwrite_starts()
                    .into_iter()
                    .filter_map(|(volume, _, start)| Some((volume, start?)));
                let plans = starts.map(|(volume, start)| {
                    if !state.snapshots().contains_key(&start.key()) {
                        return Err(self.work.outdated("a snapshot was deleted or could not be taken"));
                    }
                    plan_rollback(cx, volume, start.key())
                });
                plans.collect::<Result<Vec<_>>>().map(Next::RollBack)
            }
            _ => Ok(Next::Step),
        };
        match planned {
            // A new leader may not have heard of the drives yet.
            Err(_) if !cx.core.has_listened_full_period(state) => Ok(Next::Pause(POLL_INTERVAL)),
            planned => planned,
        }
    }

    fn prepare_undo(&mut self, cx: &Context) -> Next {
        let state = cx.state;
        // A daemon that has not seen the cancellation yet could hold the volume again, and write to it.
        if self.work.disks.iter().any(|disk| pending(state, disk.task).is_some()) {
            self.problem = "waiting for a backup daemon to stop the restore".into();
            return Next::Wait;
        }
        let plans = self.work.to_undo(state).into_iter().map(|(volume, saved)| {
            check_rollback(state, volume, state.volumes()[&volume].branch, saved.key())?;
            plan_undo(cx, volume, saved.key())
        });
        match plans.collect::<Result<Vec<_>>>() {
            Ok(plans) => Next::RollBack(plans),
            Err(refusal) => {
                self.problem = refusal.failure().summary();
                Next::Pause(POLL_INTERVAL)
            }
        }
    }

    /// Returns the ID of the current attempt. Every leader derives the same, so a node that is already verifying the
    /// branch goes on instead of reading it twice.
    fn verification_id(&self, branch: BranchId) -> RequestId {
        RequestId(
            (u128::from(self.job.0) << 72) | (u128::from(branch.0) << 8) | u128::from(self.interruptions),
        )
    }

    fn verify(&mut self, cx: &mut Context) -> Result<Next> {
        let disk = &self.work.disks[self.progress.verified as usize];
        let name = &disk.source;
        let Some(branch) = disk.volume.and_then(|volume| Some(cx.state.volumes().get(&volume)?.branch))
        else {
            return Err(self.work.outdated(format!("volume {name} was deleted before it was verified")));
        };
        // A verification would read the whole disk again, and would fail on a bad block in any old snapshot. The daemon has
        // compared every chunk, and has read back those that it wrote.
        if disk.shares_branch(branch) {
            return Ok(Next::Step);
        }
        self.verification = cx.core.verify(cx.state, branch, self.verification_id(branch), false)?;
        let v1::Verification { started, finished, ref faulty, ref error, .. } = self.verification;
        if started {
            self.reported = cx.core.now;
            self.problem.clear();
        } else if cx.core.now.since(self.reported) >= SESSION_PATIENCE {
            self.problem = "no host has opened a session for the verification; see blockctl status".into();
        }
        if !finished {
            return Ok(Next::Pause(POLL_INTERVAL));
        }

        let failure = Failure::new(
            ErrorCode::NOT_RECOVERED,
            format!("the restored volume {name} has failed its verification"),
        )
        .with_exit(exit::FAILURE)
        .fix(format!("blockctl volume verify {name} --repair, or restore another point"));
        if let Some(first) = faulty.first() {
            let drive = drive_id(first.drive);
            let cause =
                format!("drive {drive} on {} has a fault at byte {}", first.node_name, first.first_offset);
            return Err(failure.cause(cause).into());
        }
        if error.is_empty() {
            return Ok(Next::Step);
        }
        if self.interruptions + 1 == INTERRUPTIONS_MAX {
            return Err(failure
                .cause(format!("it was interrupted {INTERRUPTIONS_MAX} times: {error}"))
                .into());
        }
        self.interruptions += 1;
        self.problem = format!("the verification was interrupted, and starts again: {error}");
        Ok(Next::Pause(RESTART_DELAY))
    }
}
