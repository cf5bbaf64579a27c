//! The job that scrubs a drive at an administrator's request. A *scrub* reads all data in one *pass*, to find
//! bad blocks.
//!
//! A large drive is divided into *slices*, which are scrubbed separately. Each slice's row names the job
//! until that slice has completed a pass. The leader compares the row with every heartbeat
//! ([`Core::follow_scrub`]), and repeats its order if they differ. A drive that is mounted again therefore
//! starts the pass over.

use crate::core::calls::call::{Call, Result};
use crate::core::calls::ids::ProposalKey;
use crate::core::calls::scope::Scope;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::jobs::JobType;
use crate::core::leader::Core;
use crate::registry::{Registry, View};
use crate::state::MetaState;
use crate::stored::{DriveCounted, DriveTotals, JobStarted, ScrubEnded, ScrubJob, ScrubStart};
use proto::control::drive_health::RequestedScrub;
use proto::control::{DriveStatus, WatchUpdate};
use proto::text::count;
use proto::{DriveId, JobId, NodeId};
use schema::roles::privileges::CANCEL_CLUSTER_JOB;
use schema::rows::JobRow;
use schema::v1::{self, JobKind, JobState, ScrubResult};

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<ScrubStart>();
    registry.command::<ScrubEnded>();
    registry.job::<ScrubJob>();
}

impl MetaState {
    /// Returns the latest scrub of the whole drive to which `id` belongs, once each of its slices has had one.
    pub fn last_scrub(&self, id: DriveId) -> Option<ScrubResult> {
        let slices: Option<Vec<ScrubResult>> =
            self.slices_of(id).map(|slice| self.drive_histories.get(&slice)?.last_scrub).collect();
        slices?.into_iter().reduce(|left, right| ScrubResult {
            ended_ms: left.ended_ms.min(right.ended_ms),
            bad_blocks: left.bad_blocks.saturating_add(right.bad_blocks),
        })
    }

    fn scrub_job_of_slice(&self, slice: DriveId) -> Option<JobId> {
        self.drive_histories.get(&slice)?.scrub_job
    }

    fn scrub_job(&self, drive: DriveId) -> Option<JobId> {
        self.slices_of(drive).find_map(|slice| self.scrub_job_of_slice(slice))
    }

    /// Ends the drive's scrub job early, if it has one.
    pub(super) fn stop_scrub(&mut self, at: u64, drive: DriveId, end: JobState) {
        let Some(job) = self.scrub_job(drive) else { return };
        for slice in Vec::from_iter(self.slices_of(drive)) {
            self.drive_histories.entry(slice).or_default().scrub_job = None;
        }
        self.close_job(at, job, end);
    }
}

impl Core {
    /// Tells a drive to start or stop the pass of a job, or records the end of that pass.
    pub(super) fn follow_scrub(
        &mut self,
        state: &MetaState,
        node: NodeId,
        status: &DriveStatus,
        totals: DriveTotals,
    ) {
        if !status.serving {
            return;
        }
        let drive = status.drive;
        let wanted = state.scrub_job_of_slice(drive);
        let reported = status.health.requested_scrub;
        if reported.map(|scrub| scrub.job) != wanted {
            self.notify(node, WatchUpdate::ScrubJob { drive, job: wanted });
        } else if let Some(RequestedScrub { job, bad_blocks, has_ended: true }) = reported {
            let ended = ScrubEnded { drive, job, bad_blocks, totals };
            self.propose_internal(ProposalKey::DriveHistory(drive), ended.into());
        }
    }
}

impl Apply for ScrubStart {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let slices = state.known_slices(self.drive)?;
        let drive = state.whole_drive(self.drive);
        if let Some(job) = state.scrub_job(drive) {
            return Ok(AdminResponse::of(&JobStarted { job }));
        }
        let job =
            state.add_job(at, JobRow::new(JobKind::Scrub, format!("drive {drive}"), &ScrubJob { drive }));
        for slice in slices {
            state.drive_histories.entry(slice).or_default().scrub_job = Some(job);
        }
        Ok(AdminResponse::of(&JobStarted { job }))
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        Some(format!("a scrub of drive {}", self.drive))
    }
}

impl Apply for ScrubEnded {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let ScrubEnded { drive, job, bad_blocks, totals } = *self;
        if state.scrub_job_of_slice(drive) != Some(job) {
            return false;
        }

        DriveCounted { drive, totals }.apply(state, at);
        let history = state.drive_histories.entry(drive).or_default();
        history.scrub_job = None;
        history.last_scrub = Some(ScrubResult { ended_ms: at, bad_blocks });

        // The job ends with the pass of its last slice.
        if state.scrub_job(drive).is_none() {
            let found = state.last_scrub(drive).map_or(bad_blocks, |scrub| scrub.bad_blocks);
            state.change_job(at, job, |row| {
                row.message = format!("Found {}", count(found, "bad block"));
                row.set_state(JobState::Done);
            });
        }
        true
    }
}

impl JobType for ScrubJob {
    fn check_cancel(&self, call: &Call) -> Result<()> {
        call.require(CANCEL_CLUSTER_JOB)
    }

    fn cancel(&self, state: &mut MetaState, at: u64, _: JobId) -> Result<()> {
        state.stop_scrub(at, self.drive, JobState::Cancelled);
        Ok(())
    }

    fn after_restore(&self, state: &mut MetaState, at: u64, _: JobId) {
        state.stop_scrub(at, self.drive, JobState::Aborted);
    }

    fn describe(&self, view: &View, row: &JobRow, _: Option<&Scope>, job: &mut v1::Job) {
        if row.has_ended() {
            return;
        }
        let View { core, state, .. } = *view;
        for slice in state.slices_of(self.drive) {
            let status = core.liveness.drive(state.drives()[&slice].node, slice);
            let scrub =
                status.and_then(|status| status.health.requested_scrub).filter(|scrub| scrub.job == row.id);
            let (_, used) = core.space(state, slice);
            let done = match status.zip(scrub) {
                _ if state.scrub_job_of_slice(slice).is_none() => used,
                Some((_, scrub)) if scrub.has_ended => used,
                Some((status, _)) => used / 100 * u64::from(status.scrub_percent.min(100)),
                None => 0,
            };
            job.done = job.done.saturating_add(done);
            job.total = job.total.saturating_add(used);
            if state.drive_down(slice) {
                job.problem = "the drive is down; the scrub continues when it returns".into();
            }
        }
    }
}
