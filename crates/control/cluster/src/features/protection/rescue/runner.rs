//! Carries out a confirmed plan, one command at a time. The order of the stages matters:
//!
//! 1. The replicas that were not chosen leave their chunks, so that no recovery can use or overwrite them.
//! 2. The damaged drives finish their mounts.
//! 3. The chosen replicas repair their bad blocks, before a session or a guest can stumble over those.
//! 4. A maintenance session seals the head of each volume, and the volume goes on in a new branch. That has all its
//!    copies even where the old one cannot be rebuilt, and no backup can take an earlier snapshot for its base.

use super::commands::rescued_geometry;
use super::pending_rescue;
use super::plan::{BranchPlan, RescuePlan, Switch};
use crate::core::calls::ids::ProposalKey;
use crate::core::commands::op::Op;
use crate::features::protection::clones::plan_like;
use crate::registry::Context;
use crate::stored::{
    Phase, RescueChunks, RescueEnd, RescueRelease, RescueSeal, SnapshotItem, SnapshotState, ViewId,
};
use proto::{BranchId, JobId, SnapshotId, Span, Time, VolumeId};
use std::collections::BTreeMap;

/// The most chunks in one command.
const CHUNKS_PER_COMMAND: usize = 1024;
/// The delay before a command that has had no effect is proposed again.
const RETRY_INTERVAL: Span = Span::secs(1);
/// The job fails if it makes no progress for this long.
const STALL_TIMEOUT: Span = Span::secs(600);
/// The same if only volumes are left for which there is no room, or there are too few hosts.
const PLACEMENT_TIMEOUT: Span = Span::secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The next command begins with this choice of this branch of the plan.
    SettingAside {
        branch: usize,
        choice: usize,
    },
    Mounting,
    Repairing,
    Switching,
}

/// The outcome of a step that has nothing to propose.
enum Pause {
    /// The job waits for this, and fails if it makes no progress for so long.
    Waiting(String, Span),
    Failed(String),
}

/// The progress of a confirmed plan.
#[derive(Debug)]
pub(super) struct Runner {
    plan: RescuePlan,
    stage: Stage,
    /// The version of the job at which the command for the current chunks was proposed.
    proposed_at: Option<u64>,
    /// When each branch's last command may be repeated.
    retry_at: BTreeMap<BranchId, Time>,
    /// The volumes that have got a new branch.
    switched: Vec<VolumeId>,
    /// The amount of work that is left in the current stage, and when that last changed.
    remaining: (usize, Time),
}

/// Advances the pending job, if there is one.
pub(super) fn maintain(runner: &mut Option<Runner>, cx: &mut Context) {
    let Some((job, work)) = pending_rescue(cx.state) else {
        // The findings describe the cluster before the job.
        if cx.core.rescue.take_if(|survey| survey.is_confirmed).is_some() {
            *runner = None;
        }
        return;
    };
    if cx.core.is_in_flight(ProposalKey::Job(job)) {
        return;
    }

    let runner = runner.as_mut().filter(|runner| runner.plan.shown.fingerprint == work.fingerprint);
    let command = match (runner, &mut cx.core.rescue) {
        (Some(runner), Some(survey)) => {
            survey.is_confirmed = true;
            runner.advance(cx, job)
        }
        _ => Some(RescueEnd { job, obstacle: Some("the cluster has another leader".to_owned()) }.into()),
    };
    if let Some(command) = command {
        cx.core.propose_internal(ProposalKey::Job(job), command);
    }
}

impl Runner {
    pub fn new(plan: RescuePlan, now: Time) -> Runner {
        Runner {
            plan,
            stage: Stage::SettingAside { branch: 0, choice: 0 },
            proposed_at: None,
            retry_at: BTreeMap::new(),
            switched: Vec::new(),
            remaining: (0, now),
        }
    }

    /// Returns the next command, if one is due. The survey's passes wake the leader meanwhile.
    fn advance(&mut self, cx: &mut Context, job: JobId) -> Option<Op> {
        let obstacle = match self.step(cx, job) {
            Ok(command) => return Some(command),
            Err(Pause::Failed(obstacle)) => obstacle,
            Err(Pause::Waiting(obstacle, limit)) if cx.core.now.since(self.remaining.1) >= limit => obstacle,
            Err(Pause::Waiting(..)) => return None,
        };
        Some(RescueEnd { job, obstacle: Some(obstacle) }.into())
    }

    fn note_remaining(&mut self, now: Time, amount: usize) {
        if self.remaining.0 != amount {
            self.remaining = (amount, now);
        }
    }

    fn enter(&mut self, now: Time, stage: Stage) {
        self.stage = stage;
        self.remaining = (0, now);
    }

    fn step(&mut self, cx: &mut Context, job: JobId) -> Result<Op, Pause> {
        let now = cx.core.now;
        if let Some(command) = self.set_aside(cx, job) {
            return Ok(command);
        }

        if self.stage == Stage::Mounting {
            self.await_mounts(cx)?;
            let survey = cx.core.rescue.as_mut().expect("the job has its survey");
            survey.repairs = std::mem::take(&mut self.plan.repairs);
            self.enter(now, Stage::Repairing);
        }

        if self.stage == Stage::Repairing {
            let repairs = &mut cx.core.rescue.as_mut().expect("the job has its survey").repairs;
            repairs.retain(|(_, replica)| cx.state.is_being_rescued(replica.branch));
            self.note_remaining(now, repairs.len());
            if let Some((drive, _)) = repairs.first() {
                return Err(Pause::Waiting(
                    format!("drive {drive} has not repaired its bad blocks"),
                    STALL_TIMEOUT,
                ));
            }
            self.enter(now, Stage::Switching);
        }
        self.switch_volumes(cx, job)
    }

    /// Returns the command for the next chunks, until all have been decided.
    fn set_aside(&mut self, cx: &Context, job: JobId) -> Option<Op> {
        let version = cx.state.jobs()[&job].version;
        while let Stage::SettingAside { branch, choice } = self.stage {
            let Some(work) = self.plan.branches.get(branch) else {
                self.enter(cx.core.now, Stage::Mounting);
                break;
            };

            // Only a command that has been applied changes the job, so a lost proposal is repeated.
            let rest = work.choices.get(choice..).unwrap_or_default();
            if rest.is_empty() {
                self.stage = Stage::SettingAside { branch: branch + 1, choice: 0 };
            } else if self.proposed_at.take().is_some_and(|proposed_at| proposed_at != version) {
                self.stage = Stage::SettingAside { branch, choice: choice + CHUNKS_PER_COMMAND };
            } else {
                self.proposed_at = Some(version);
                let choices = rest[..rest.len().min(CHUNKS_PER_COMMAND)].to_vec();
                return Some(RescueChunks { job, branch: work.branch, choices }.into());
            }
        }
        None
    }

    /// Lets the paused mounts go on, and waits until their drives serve.
    fn await_mounts(&mut self, cx: &mut Context) -> Result<(), Pause> {
        let state = cx.state;
        let survey = cx.core.rescue.as_mut().expect("the job has its survey");
        survey.accepted = self.plan.damaged.iter().map(|(_, mount)| *mount).collect();

        // Another mount may have found another state than the one that was verified.
        let is_remounted =
            |&(drive, mount): &_| self.plan.damaged.iter().any(|old| old.0 == drive && old.1 != mount);
        if let Some((drive, _)) = survey.damaged().find(is_remounted) {
            return Err(Pause::Failed(format!("drive {drive} was mounted again")));
        }

        let serves = |drive| {
            !state.drive_down(drive) && cx.core.serving_drives(state).any(|status| status.drive == drive)
        };
        let waiting =
            Vec::from_iter(self.plan.damaged.iter().map(|(drive, _)| *drive).filter(|drive| !serves(*drive)));
        self.note_remaining(cx.core.now, waiting.len());
        match waiting.first() {
            Some(drive) => {
                Err(Pause::Waiting(format!("drive {drive} has not finished its mount"), STALL_TIMEOUT))
            }
            None => Ok(()),
        }
    }

    /// Returns the next command of any branch that is still blocked, and finally the one that ends the job.
    fn switch_volumes(&mut self, cx: &Context, job: JobId) -> Result<Op, Pause> {
        let state = cx.state;
        let now = cx.core.now;
        self.plan.branches.retain(|work| state.is_being_rescued(work.branch));
        self.note_remaining(now, self.plan.branches.len());

        // One volume that cannot go on must not hold up the others, so the longest wait counts.
        let mut longest: Option<(String, Span)> = None;
        for work in &self.plan.branches {
            let (obstacle, limit) = match next_command(cx, job, self.plan.shown.fingerprint, work) {
                Ok(command) if self.retry_at.get(&work.branch).is_none_or(|retry_at| *retry_at <= now) => {
                    self.retry_at.insert(work.branch, now + RETRY_INTERVAL);
                    self.switched.extend(work.switch.map(|_| state.branches()[&work.branch].volume));
                    return Ok(command);
                }
                Ok(_) => ("it cannot take a snapshot or be placed".to_owned(), STALL_TIMEOUT),
                Err(Pause::Waiting(obstacle, limit)) => (obstacle, limit),
                Err(Pause::Failed(obstacle)) => (obstacle, Span(0)),
            };
            if longest.as_ref().is_none_or(|(_, longest)| *longest < limit) {
                longest = Some((format!("volume {}: {obstacle}", state.branch_name(work.branch)), limit));
            }
        }
        if let Some((obstacle, limit)) = longest {
            return Err(Pause::Waiting(obstacle, limit));
        }

        // The command promises that the volumes can be opened.
        let mut heads = self.switched.iter().filter_map(|volume| state.volumes().get(volume));
        if let Some(row) = heads.find(|row| state.branches()[&row.branch].phase() == Phase::Creating) {
            return Err(Pause::Waiting(
                format!("the new copies of volume {} were not created", row.name),
                STALL_TIMEOUT,
            ));
        }
        Ok(RescueEnd { job, obstacle: None }.into())
    }
}

/// Returns the command that a blocked branch needs next.
fn next_command(cx: &Context, job: JobId, fingerprint: u64, work: &BranchPlan) -> Result<Op, Pause> {
    let state = cx.state;
    let branch = work.branch;
    let row = &state.branches()[&branch];
    let volume = row.volume;

    // The volume may have been deleted meanwhile. One that is still being created has had no guest.
    let switch = work.switch.filter(|_| state.is_live(branch) && row.phase() != Phase::Creating);
    let Some(Switch { point, is_head_verified }) = switch else {
        return Ok(RescueRelease { job, branch, point: None, plan: None }.into());
    };

    let name = format!("rescue-{job}{}", if is_head_verified { "" } else { ".incomplete" });
    let id = SnapshotId(u128::from(fingerprint) << 64 | u128::from(branch.0));
    let head = match state.snapshot_named(volume, &name) {
        Some((key, head)) if head.id == id && head.state() == SnapshotState::Sealed => ViewId::from(key),
        Some((_, head)) if head.id == id => {
            return Err(Pause::Waiting("no session has flushed its copies".to_owned(), STALL_TIMEOUT));
        }
        Some(_) => return Err(Pause::Failed(format!("it already has a snapshot {name}"))),
        None => return Ok(RescueSeal { job, item: SnapshotItem { volume, branch, name, id } }.into()),
    };

    let point = point.unwrap_or(head);
    if !state.snapshots().contains_key(&point.key()) {
        return Err(Pause::Failed("the snapshot or minute of the plan was deleted".to_owned()));
    }
    let geometry = rescued_geometry(state, branch, point);
    match plan_like(cx, point.branch, row.class, geometry, None, &state.destination(volume)) {
        Ok(plan) => Ok(RescueRelease { job, branch, point: Some(point), plan: Some(plan) }.into()),
        Err(refusal) => Err(Pause::Waiting(refusal.failure().message, PLACEMENT_TIMEOUT)),
    }
}
