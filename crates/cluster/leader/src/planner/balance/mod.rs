//! Drives the jobs that move replicas: detects when a drain has finished, starts a balance job when a drive
//! fills up, and schedules the moves that `loads.rs` chooses for it.
//!
//! A balance job moves replicas in rounds, and pauses while drives are down, a drain is running or many
//! chunks are unhealthy. A move that has started is completed by ordinary healing, even if the job is
//! cancelled.
//!
//! # Invariants
//!
//! - No replica leaves a drive whose reported usage may still include replicas that have left or are leaving.
//!   None goes to a drive whose reported usage may still lack replicas that are arriving.
//! - Within one job and under one leader, no replica returns to a drive that it has left.

mod driver;

use meta::MetaState;
use proto::limits::HEARTBEAT_INTERVAL;
use proto::{BranchId, ChunkIndex, DriveId, JobId, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

const CHECK_INTERVAL: Span = Span::millis(500);
const CHECK_INTERVAL_PER_DRIVE: Span = Span::millis(50);

/// Returns the interval between checks whether moves are needed. In a large cluster it grows by drive, like their cost.
pub(super) fn check_interval(state: &MetaState) -> Span {
    CHECK_INTERVAL.max(Span(CHECK_INTERVAL_PER_DRIVE.0 * state.drives().len() as u64))
}

/// The drives whose usage is changing in one direction, or whose reports may not show that change yet.
#[derive(Debug, Default)]
struct Unsettled {
    /// For each drive, the time from which heartbeats show its final usage. `Time::NEVER` during the change.
    reliable_from: BTreeMap<DriveId, Time>,
}

impl Unsettled {
    fn update(
        &mut self,
        now: Time,
        changing: BTreeSet<DriveId>,
        reported_at: impl Fn(DriveId) -> Option<Time>,
    ) {
        // A heartbeat that arrives right after the end of a change may have been sent before it.
        self.reliable_from.values_mut().for_each(|from| *from = (now + HEARTBEAT_INTERVAL).min(*from));
        self.reliable_from.retain(|drive, from| reported_at(*drive).is_some_and(|at| at < *from));
        self.reliable_from.extend(changing.into_iter().map(|drive| (drive, Time::NEVER)));
    }
}

/// The progress of the running balance job. Without a job, it holds only the moves that follow guests.
#[derive(Debug, Default)]
struct Run {
    job: Option<JobId>,
    cursor: BranchId,
    /// The number of branches examined since a move was last found or under way.
    scanned_without_result: usize,
    /// The chosen moves, which wait for their branch to have a session, and when they were chosen.
    wanted: BTreeMap<BranchId, Vec<ReplicaMove>>,
    wanted_at: Time,
    /// The drives that the job has moved each chunk away from.
    left: BTreeSet<(BranchId, ChunkIndex, DriveId)>,
}

/// The leader's state for balancing.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    run: Run,
    shrinking: Unsettled,
    growing: Unsettled,
    /// When to check next whether a job is needed.
    next_check: Time,
    /// No job starts automatically before this time, because an administrator has cancelled one.
    paused_until: Time,
    /// Whether a job can relieve each full drive, and when that was computed. Every waiting session asks repeatedly.
    reliefs: BTreeMap<DriveId, (Time, bool)>,
}

impl Balance {
    pub(crate) fn wants(&self, branch: BranchId) -> bool {
        self.run.wanted.contains_key(&branch)
    }
    pub(crate) fn wanted(&self) -> impl Iterator<Item = &BranchId> {
        self.run.wanted.keys()
    }
    /// Returns whether the drive's reported usage may include replicas that are being moved away or erased.
    pub(super) fn may_overstate(&self, drive: DriveId) -> bool {
        self.shrinking.reliable_from.contains_key(&drive)
    }
    /// Returns whether the drive's reported usage may lack replicas that are being resynced.
    pub(super) fn may_understate(&self, drive: DriveId) -> bool {
        self.growing.reliable_from.contains_key(&drive)
    }
    /// Returns whether the running job has moved the chunk away from the drive.
    pub(super) fn has_left(&self, branch: BranchId, chunk: ChunkIndex, drive: DriveId) -> bool {
        self.run.left.contains(&(branch, chunk, drive))
    }
    fn is_settled(&self) -> bool {
        self.shrinking.reliable_from.is_empty() && self.growing.reliable_from.is_empty()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ReplicaMove {
    pub branch: BranchId,
    pub chunk: ChunkIndex,
    pub from: DriveId,
    pub to: DriveId,
}
