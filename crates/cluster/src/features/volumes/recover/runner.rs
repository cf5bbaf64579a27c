//! The leader's side of recoveries: it waits for seals, restores and verifications, and proposes the next step.
//!
//! Nothing here needs to survive a change of leader. The next one reads each job's checkpoint, and orders the
//! verification again.

use crate::core::calls::call::Result;
use crate::core::calls::ids::ProposalKey;
use crate::core::placement::plan::Plan;
use crate::features::volumes::clone::plan_rollback;
use crate::registry::Context;
use crate::stored::{RecoverJob, RecoverProgress, RecoverStage, RecoverStep};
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
    /// Proposes the step. Only that of a rollback has a plan that is not empty.
    Step(Plan),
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
            RecoverStage::Save | RecoverStage::RollBack => self.prepare_rollback(cx),
            RecoverStage::Restore if self.progress.pending_restore(cx.state).is_some() => Ok(Next::Wait),
            RecoverStage::Restore => Ok(Next::Step(Plan::default())),
            RecoverStage::Verify => self.verify(cx),
        };
        let mut step = RecoverStep { job: self.job, version: self.version, ..RecoverStep::default() };
        match next {
            Ok(Next::Wait) => return,
            Ok(Next::Pause(span)) => {
                self.paused_until = Some(now + span);
                return;
            }
            Ok(Next::Step(plan)) => step.plan = plan,
            Err(refusal) => step.failure = Some(refusal.failure().into()),
        }
        cx.core.propose_internal(key, step.into());
        self.paused_until = Some(now + POLL_INTERVAL);
    }

    fn prepare_rollback(&self, cx: &Context) -> Result<Next> {
        let state = cx.state;
        let (replaced, snapshot) = self.work.check_rollback(state)?;
        // The core aborts a seal that takes too long, so this wait needs no timeout.
        if state.branches()[&replaced.branch].sealing.is_some()
            || cx.core.is_recording(state, replaced.branch)
        {
            return Ok(Next::Wait);
        }
        if self.progress.stage() == RecoverStage::Save {
            return Ok(Next::Step(Plan::default()));
        }
        match plan_rollback(cx, replaced.volume, snapshot.key()) {
            // A new leader may not have heard of the drives yet.
            Err(_) if !cx.core.has_listened_full_period(state) => Ok(Next::Pause(POLL_INTERVAL)),
            planned => planned.map(Next::Step),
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
        let branch = self.work.find_restored(cx.state, &self.progress)?.branch;
        self.verification = cx.core.verify(cx.state, branch, self.verification_id(branch), false)?;
        let v1::Verification { started, finished, ref faulty, ref error, .. } = self.verification;
        if started {
            self.reported = cx.core.now;
            self.problem.clear();
        } else if cx.core.now.since(self.reported) >= SESSION_PATIENCE {
            self.problem = "no node has opened a session for the verification; see blockctl status".into();
        }
        if !finished {
            return Ok(Next::Pause(POLL_INTERVAL));
        }

        let name = self.work.working_name();
        let failure = Failure::new(
            ErrorCode::NOT_RECOVERED,
            format!("the restored volume {name} has failed its verification"),
        )
        .with_exit(exit::FAILURE)
        .fix(format!("blockctl volume verify {name} --repair, or recover from another snapshot or backup"));
        if let Some(first) = faulty.first() {
            let drive = drive_id(first.drive);
            let cause =
                format!("drive {drive} on {} has a fault at byte {}", first.node_name, first.first_offset);
            return Err(failure.cause(cause).into());
        }
        if error.is_empty() {
            return Ok(Next::Step(Plan::default()));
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
