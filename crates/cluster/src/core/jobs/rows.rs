//! The rows of jobs.

use proto::{BranchId, DriveId, Level, NodeId, VolumeId};
use schema::v1;
use serde::{Deserialize, Serialize};

/// The work that a background job does.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum JobKind {
    /// Copies the parent's data into a clone, then detaches the clone from the parent.
    Flatten,
    /// Copies the data of ancestors that only this branch uses into it, so that they can be freed.
    Consolidate {
        /// The ancestor that becomes the parent, or `None` if no ancestor remains.
        onto: Option<Level>,
    },
    /// Reduces the size of a volume.
    Shrink {
        /// The old size in bytes.
        from: u64,
        /// The new size in bytes.
        to: u64,
        /// Discard data beyond the new size. If false, such data makes the job fail.
        discard: bool,
    },
    /// Moves all replicas off a node.
    DrainNode {
        /// The node to empty.
        node: NodeId,
    },
    /// Moves all replicas off a drive.
    DrainDrive {
        /// The drive to empty.
        drive: DriveId,
    },
    /// Moves replicas from fuller drives to emptier ones.
    Balance,
    /// Moves the misplaced replicas of all branches of a volume to where its placement says.
    MoveVolume {
        /// The volume to move.
        volume: VolumeId,
    },
    /// Moves the replicas of other pools off the drives that have changed pools.
    PoolChange,
}

impl JobKind {
    /// Returns the value for the API, which also has the word for messages.
    pub fn to_api(self) -> v1::JobKind {
        match self {
            JobKind::Flatten => v1::JobKind::Flatten,
            JobKind::Consolidate { .. } => v1::JobKind::Consolidate,
            JobKind::Shrink { .. } => v1::JobKind::Shrink,
            JobKind::DrainNode { .. } | JobKind::DrainDrive { .. } => v1::JobKind::Drain,
            JobKind::Balance => v1::JobKind::Balance,
            JobKind::MoveVolume { .. } => v1::JobKind::Move,
            JobKind::PoolChange => v1::JobKind::PoolChange,
        }
    }
}

/// Whether a job is running, or how it ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum JobState {
    /// The job has not ended.
    Running,
    /// The job completed its work.
    Done,
    /// An administrator cancelled the job.
    Cancelled,
    /// The job's volume was deleted or rolled back, or the metadata was restored.
    Aborted,
    /// A shrink without `discard` found data beyond the new size.
    Failed {
        /// Offset of the last byte that holds data.
        written: u64,
    },
}

impl JobState {
    /// Returns the value for the API, which also has the word for messages.
    pub fn to_api(self) -> v1::JobState {
        match self {
            JobState::Running => v1::JobState::Running,
            JobState::Done => v1::JobState::Done,
            JobState::Cancelled => v1::JobState::Cancelled,
            JobState::Aborted => v1::JobState::Aborted,
            JobState::Failed { .. } => v1::JobState::Failed,
        }
    }
}

/// A background job. Its progress is not stored; the leader derives that from heartbeats.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Job {
    /// The work to do.
    pub kind: JobKind,
    /// The branch that the job works on. 0 for jobs that move replicas.
    pub branch: BranchId,
    /// The name of the volume, node or drive when the job started.
    pub name: String,
    /// Whether the job is running, or how it ended.
    pub state: JobState,
    /// When the job started.
    pub started_ms: u64,
    /// When the job ended. 0 while it runs.
    pub ended_ms: u64,
    /// For a drain or a move, the number of replicas to move when it started.
    pub replicas: u64,
}
