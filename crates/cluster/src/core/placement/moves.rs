//! Jobs that move replicas: draining a node or drive, balancing, and the two jobs of `core/placement/pools/`.
//!
//! The job's row only records the request and its end. The planner chooses the moves and sessions copy the
//! data. A new replica is resynced before the old one is removed, so a move never reduces redundancy.
//!
//! The `drain` flag of a node and the `retired` flag of a drive outlast the job. A drained node or drive
//! accepts no replicas until an administrator clears the flag.
//!
//! # Invariants
//!
//! - At most one job runs for each `JobKind` value.
//! - The node or drive of a running drain job has its flag set.

use crate::core::jobs::rows::{Job, JobKind, JobState};
use crate::core::placement::pools::PoolEvent;
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use proto::{BranchId, DriveId, JobId};
use schema::event::EventKind;

impl JobKind {
    /// Returns whether the job moves replicas of many branches, rather than working on one branch.
    pub fn is_move(self) -> bool {
        !matches!(self, JobKind::Flatten | JobKind::Consolidate { .. } | JobKind::Shrink { .. })
    }
}

impl MetaState {
    /// Returns the running job of this kind, among those that move replicas.
    pub fn running_move(&self, kind: JobKind) -> Option<JobId> {
        self.index.moves.iter().copied().find(|j| self.jobs[j].kind == kind)
    }
    /// Returns the drives that the job empties. A balance job has none.
    pub fn drained_drives(&self, kind: JobKind) -> Vec<DriveId> {
        match kind {
            JobKind::DrainNode { node } => {
                self.drives.iter().filter(|(_, d)| d.node == node).map(|(d, _)| *d).collect()
            }
            JobKind::DrainDrive { drive } => {
                self.slices_of(drive).filter(|slice| *slice == drive || self.drives[slice].retired).collect()
            }
            _ => Vec::new(),
        }
    }
    /// Returns the number of replicas that the job has yet to move. A balance job has none.
    pub fn replicas_to_move(&self, kind: JobKind) -> u64 {
        let drained: u64 = self.drained_drives(kind).into_iter().map(|d| self.replicas_on(d)).sum();
        drained + self.replicas_to_relocate(kind)
    }

    /// Starts a drain or balance job. If the same job is already running, its ID is returned.
    pub(crate) fn start_move(&mut self, at: u64, name: String, kind: JobKind) -> JobId {
        if let Some(job) = self.running_move(kind) {
            return job;
        }
        self.header.last_job += 1;
        let job = JobId(self.header.last_job);
        let row = Job {
            kind,
            branch: BranchId(0),
            name,
            state: JobState::Running,
            started_ms: at,
            ended_ms: 0,
            replicas: self.replicas_to_move(kind),
        };
        self.jobs.insert(job, row);
        self.index.moves.insert(job);
        self.mark_dirty(Key::Job(job));
        self.record_change(Change::Nodes);
        job
    }

    /// Ends the running job of this kind, if any, with the given state.
    pub(crate) fn end_move(&mut self, at: u64, kind: JobKind, state: JobState) {
        let Some(job) = self.running_move(kind) else { return };
        self.index.moves.remove(&job);
        self.close_job(at, job, state);
        self.end_relocation(kind, state);
        self.record_change(Change::Nodes);
    }

    /// Completes a job for which the planner has nothing left to move. Returns whether it ended.
    pub(crate) fn apply_move_finished(&mut self, at: u64, job: JobId) -> bool {
        let Some(kind) = self.jobs.get(&job).map(|j| j.kind).filter(|_| self.index.moves.contains(&job))
        else {
            return false;
        };
        if self.replicas_to_move(kind) > 0 {
            return false;
        }
        self.end_move(at, kind, JobState::Done);
        let event = match kind {
            JobKind::Balance => EventKind::Balanced,
            JobKind::MoveVolume { volume } => EventKind::Pools(PoolEvent::Moved {
                name: self.volume_label(volume),
                to: self.placement(volume),
            }),
            JobKind::PoolChange => EventKind::Pools(PoolEvent::Cleared),
            _ => EventKind::Drained { of: self.jobs[&job].name.clone() },
        };
        self.log_event(at, event);
        true
    }

    /// Starts balancing after a drive was added, unless the cluster stores no replicas yet or `auto_balance`
    /// is off.
    pub(crate) fn start_balance(&mut self, at: u64) {
        if self.settings.auto_balance && !self.index.replicas.is_empty() {
            self.start_move(at, "all drives".to_owned(), JobKind::Balance);
        }
    }

    /// Returns whether the node or drive of a running drain job is flagged for draining.
    pub(crate) fn move_preconditions_hold(&self, kind: JobKind) -> bool {
        match kind {
            JobKind::DrainNode { node } => self.nodes.get(&node).is_some_and(|n| n.drain),
            JobKind::DrainDrive { drive } => self.drives.get(&drive).is_some_and(|d| d.retired),
            _ => true,
        }
    }
}
