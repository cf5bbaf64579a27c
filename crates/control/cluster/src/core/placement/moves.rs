//! The jobs that move replicas: draining a node or drive, balancing, moving a volume to other drives, and
//! clearing drives that have changed pools.
//!
//! A *job* is a background operation with a replicated row. Here the row only records the request and its
//! end. The leader's *planner* chooses the moves, and proposes [`MoveFinished`] (`planner/balance.rs`). Each
//! volume's *session*, its only writer, copies the data. A new replica is resynced before the old one is
//! removed, so a move never reduces redundancy.
//!
//! The `drain` flag of a node and the `retired` flag of a drive outlast the job. A drained node or drive
//! accepts no replicas until an administrator clears the flag.
//!
//! # Invariants
//!
//! - At most one job runs for each `MoveKind` value.
//! - The node or drive of a running drain job has its flag set.

use crate::core::calls::call::{Call, Result};
use crate::core::calls::scope::Scope;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::jobs::JobType;
use crate::core::jobs::status::is_in_project;
use crate::core::placement::sizes::portion;
use crate::core::tables::changelog::Change;
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::move_job::MoveKind;
use crate::stored::{Balance, JobStarted, MoveFinished, MoveJob};
use proto::{DriveId, JobId};
use schema::Any;
use schema::event::{EventKind, PoolEvent};
use schema::roles::privileges::CANCEL_CLUSTER_JOB;
use schema::rows::JobRow;
use schema::v1::{self, JobKind, JobState};

/// The target of every balance job.
const ALL_DRIVES: &str = "all drives";

impl MoveKind {
    fn job_kind(self) -> JobKind {
        match self {
            MoveKind::DrainNode(_) | MoveKind::DrainDrive(_) => JobKind::Drain,
            MoveKind::Balance(()) => JobKind::Balance,
            MoveKind::MoveVolume(_) => JobKind::Move,
            MoveKind::PoolChange(()) => JobKind::PoolChange,
        }
    }
}

impl MetaState {
    /// Returns the running job of this kind, among those that move replicas.
    pub fn running_move(&self, kind: MoveKind) -> Option<JobId> {
        self.index.moves.iter().find(|(_, other)| **other == kind).map(|(job, _)| *job)
    }

    /// Returns whether a job is draining this whole drive.
    pub fn is_being_drained(&self, drive: DriveId) -> bool {
        self.running_move(MoveKind::DrainDrive(drive)).is_some()
    }

    /// Returns the drives that the job empties. A balance job has none.
    pub fn drained_drives(&self, kind: MoveKind) -> Vec<DriveId> {
        match kind {
            MoveKind::DrainNode(node) => {
                self.drives.iter().filter(|(_, row)| row.node == node).map(|(drive, _)| *drive).collect()
            }
            MoveKind::DrainDrive(drive) => {
                self.slices_of(drive).filter(|slice| *slice == drive || self.drives[slice].retired).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the number of replicas that the job has yet to move. A balance job has none.
    pub fn replicas_to_move(&self, kind: MoveKind) -> u64 {
        let drained: u64 = self.drained_drives(kind).into_iter().map(|d| self.replicas_on(d)).sum();
        drained + self.replicas_to_relocate(kind)
    }

    /// Starts a job on a `target` such as `node pve3`. If the same job is already running, its ID is returned.
    pub(crate) fn start_move(&mut self, at: u64, target: String, kind: MoveKind) -> JobId {
        if let Some(job) = self.running_move(kind) {
            return job;
        }
        let work = MoveJob { replicas: self.replicas_to_move(kind), move_kind: Some(kind) };
        let mut row = JobRow::new(kind.job_kind(), target, &work);
        if let MoveKind::MoveVolume(volume) = kind {
            row.volume_ids.insert(self.volume_label(volume), volume.0);
        }
        let job = self.add_job(at, row);
        self.index.moves.insert(job, kind);
        self.record_change(Change::Nodes);
        job
    }

    /// Adds replicas to the total of a running job, so that its progress does not fall back.
    pub(super) fn extend_move(&mut self, at: u64, job: JobId, replicas: u64) {
        self.change_job(at, job, |row| {
            let mut work: MoveJob = row.work.get().expect("the job is indexed as a move");
            work.replicas += replicas;
            row.work = Any::of(&work);
        });
    }

    /// Ends the running job of this kind, if any, with the given state.
    pub(crate) fn end_move(&mut self, at: u64, kind: MoveKind, state: JobState) {
        let Some(job) = self.running_move(kind) else { return };
        self.index.moves.remove(&job);
        self.close_job(at, job, state);
        self.end_relocation(kind, state);
        self.record_change(Change::Nodes);
    }

    /// Starts balancing after a drive was added, unless the cluster stores no replicas yet or `auto_balance`
    /// is off.
    pub(crate) fn start_balance(&mut self, at: u64) {
        if self.settings.auto_balance && !self.index.replicas.is_empty() {
            self.start_move(at, ALL_DRIVES.to_owned(), MoveKind::Balance(()));
        }
    }

    /// Returns whether the node or drive of a running drain job is flagged for draining.
    pub(crate) fn move_preconditions_hold(&self, kind: MoveKind) -> bool {
        match kind {
            MoveKind::DrainNode(node) => self.nodes.get(&node).is_some_and(|n| n.drain),
            MoveKind::DrainDrive(drive) => self.drives.get(&drive).is_some_and(|d| d.retired),
            _ => true,
        }
    }
}

impl JobType for MoveJob {
    fn check_cancel(&self, call: &Call) -> Result<()> {
        match self.move_kind {
            Some(MoveKind::MoveVolume(_)) => Ok(()),
            _ => call.require(CANCEL_CLUSTER_JOB),
        }
    }

    fn cancel(&self, state: &mut MetaState, at: u64, job: JobId) -> Result<()> {
        match self.move_kind {
            // The planner would keep emptying a node or a drive that still had its flag.
            Some(MoveKind::DrainNode(node)) => {
                state.apply_node_drain(at, node, false)?;
            }
            Some(MoveKind::DrainDrive(drive)) => {
                state.apply_drive_retire(at, drive, false)?;
            }
            Some(kind) => state.end_move(at, kind, JobState::Cancelled),
            None => state.close_job(at, job, JobState::Cancelled),
        }
        Ok(())
    }

    fn after_restore(&self, state: &mut MetaState, at: u64, job: JobId) {
        match self.move_kind {
            Some(kind) => state.end_move(at, kind, JobState::Aborted),
            None => state.close_job(at, job, JobState::Aborted),
        }
    }

    fn is_visible(&self, state: &MetaState, row: &JobRow, scope: &Scope) -> bool {
        is_in_project(state, row, scope)
    }

    fn describe(&self, view: &View, row: &JobRow, _: Option<&Scope>, job: &mut v1::Job) {
        // Only a running job is indexed.
        let Some(&kind) = view.state.index().moves.get(&row.id) else { return };
        job.replicas_left = view.state.replicas_to_move(kind);
        let bytes_left = view.core.bytes_to_move(view.state, kind);
        // The replicas that have moved are assumed to have had the same average size as the remaining ones.
        let moved = self.replicas.saturating_sub(job.replicas_left);
        job.done = portion(bytes_left, moved, job.replicas_left);
        job.total = job.done.saturating_add(bytes_left);
        job.seconds_left = view.core.progress.seconds_left(row.id);
        job.problem = view.core.move_problem(view.state, row.id, kind);
    }
}

impl Apply for Balance {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let job = state.start_move(at, ALL_DRIVES.to_owned(), MoveKind::Balance(()));
        Ok(AdminResponse::of(&JobStarted { job }))
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        Some("a balance job".into())
    }
}

impl Apply for MoveFinished {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let Some(&kind) = state.index.moves.get(&self.job) else { return false };
        // A replica may have been placed on the drives since the leader proposed this.
        if state.replicas_to_move(kind) > 0 {
            return false;
        }

        let target = state.jobs[&self.job].target.clone();
        state.end_move(at, kind, JobState::Done);
        let event = match kind {
            MoveKind::Balance(()) => EventKind::Balanced,
            MoveKind::MoveVolume(volume) => EventKind::Pools(PoolEvent::Moved {
                name: state.volume_label(volume),
                to: state.placement(volume),
            }),
            MoveKind::PoolChange(()) => EventKind::Pools(PoolEvent::Cleared),
            MoveKind::DrainNode(_) | MoveKind::DrainDrive(_) => EventKind::Drained { of: target },
        };
        state.log_event(at, event);
        true
    }
}
