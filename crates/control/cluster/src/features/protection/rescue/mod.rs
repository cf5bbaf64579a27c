//! `blockctl recovery rescue`: one guided command for all volumes after a power failure on drives that ignore flushes
//! (`docs/internals/consistency.md#rescue`).
//!
//! `core/recovery/rescue` surveys the replicas. `plan.rs` turns its findings into an outcome for each volume. Once an
//! administrator has confirmed the plan's fingerprint, `runner.rs` proposes the commands of `commands.rs`.
//!
//! The plan exists only on the leader. If another metad takes over, the job fails and its branches stay blocked. The next
//! rescue surveys them again.

mod commands;
mod plan;
mod runner;

use crate::core::calls::call::{Call, Reply, Result, invalid};
use crate::core::calls::finish;
use crate::core::jobs::JobType;
use crate::core::leader::Notice;
use crate::registry::{Context, Feature, Phase, Registry};
use crate::state::MetaState;
use crate::stored::{RescueChunks, RescueEnd, RescueJob, RescueRelease, RescueSeal, RescueStart};
use errors::{ErrorCode, Failure};
use plan::RescuePlan;
use proto::JobId;
use runner::Runner;
use schema::roles::Callers;
use schema::roles::privileges::Privilege;
use schema::v1::JobState;
use schema::{rpc, v1};

/// A cancelled rescue leaves volumes blocked.
const CANCEL: Privilege = Privilege { callers: Callers::CLUSTER_ADMINS, action: "cancel a rescue" };

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    /// The plan that was confirmed last.
    runner: Option<Runner>,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<RescueStart>();
        registry.command::<RescueChunks>();
        registry.command::<RescueSeal>();
        registry.command::<RescueRelease>();
        registry.command::<RescueEnd>();
        registry.job::<RescueJob>();
        registry.act(rpc::PlanRescue, show_plan);
        registry.change(rpc::Rescue, start, finish::job).issues_numbers();
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        // The timers wait while no drive of some branch has been mounted since metad has started.
        if phase == Phase::Requests {
            runner::maintain(&mut self.runner, cx);
        }
    }

    fn notice(&mut self, _: &mut Context, notice: &Notice) {
        if let Notice::BecameLeader = notice {
            self.runner = None;
        }
    }
}

/// Returns the job of the rescue that is in progress, with its work.
fn pending_rescue(state: &MetaState) -> Option<(JobId, RescueJob)> {
    state.pending_jobs().find_map(|row| Some((row.id, row.work.get::<RescueJob>()?)))
}

fn check_no_rescue(state: &MetaState) -> Result<()> {
    let Some((job, _)) = pending_rescue(state) else { return Ok(()) };
    let failure =
        Failure::new(ErrorCode::NOT_RESCUED, format!("A rescue is already in progress as job {job}"));
    Err(failure.fix(format!("blockctl job wait {job}")).into())
}

fn show_plan(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::PlanRescueRequest,
) -> Result<Reply<v1::RescuePlan>> {
    // The nodes of an earlier level would not understand the survey's orders.
    cx.core.check_level(&RescueStart::default().into())?;
    check_no_rescue(cx.state)?;

    let survey = cx.core.survey_for_rescue();
    let (verified_chunks, total_chunks) = survey.progress();
    let shown = match RescuePlan::new(cx.state, survey, request.surviving_blocks) {
        Some(plan) => plan.shown,
        None => v1::RescuePlan::default(),
    };
    Ok(Reply::Now(v1::RescuePlan { verified_chunks, total_chunks, ..shown }))
}

fn start(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RescueRequest,
) -> Result<Reply<v1::Job>> {
    if request.reason.trim().is_empty() {
        return Err(invalid("a reason is required"));
    }
    check_no_rescue(cx.state)?;

    let plan = cx
        .core
        .rescue
        .as_ref()
        .and_then(|survey| RescuePlan::new(cx.state, survey, request.surviving_blocks));
    let Some(plan) = plan.filter(|plan| plan.shown.fingerprint == request.fingerprint) else {
        let failure = Failure::new(ErrorCode::RESCUE_PLAN_CHANGED, "The plan of the rescue has changed since it was shown")
            .cause("a drive or host has failed or returned, a volume has recovered, or the cluster has another leader")
            .fix("run the command again");
        return Err(failure.into());
    };

    let command = plan.start_command(request.reason);
    if !call.is_dry_run {
        leader.runner = Some(Runner::new(plan, cx.core.now));
    }
    Ok(Reply::propose(command))
}

impl JobType for RescueJob {
    fn check_cancel(&self, call: &Call) -> Result<()> {
        call.require(CANCEL)
    }

    fn cancel(&self, state: &mut MetaState, at: u64, job: JobId) -> Result<()> {
        state.close_job(at, job, JobState::Cancelled);
        Ok(())
    }

    fn after_restore(&self, state: &mut MetaState, at: u64, job: JobId) {
        state.close_job(at, job, JobState::Aborted);
    }
}
