//! The rows of snapshot policies and snapshot quotas.

use proto::LogIndex;
use schedule::{Retention, Schedule};
use serde::{Deserialize, Serialize};

/// A snapshot policy: when to take snapshots, and which of them to retain.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Policy {
    /// Unique within the cluster. It is also the prefix of the snapshots' names.
    pub name: String,
    /// The schedules that define the policy's time slots. A time that several schedules match is one slot.
    pub schedules: Vec<Schedule>,
    /// Runs are delayed by up to this many milliseconds, by an amount that depends on the volume.
    pub jitter_ms: u64,
    /// Which of the policy's snapshots are retained.
    pub retention: Retention,
    /// The number of snapshots per volume that the policy retains in the steady state.
    pub max_snapshots: u64,
    /// When the policy was created.
    pub created_ms: u64,
}

/// The binding of a policy to a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PolicyBinding {
    /// The log index at which the policy was attached. It identifies the binding.
    pub attached: LogIndex,
    /// The slot of the last run whose snapshot was sealed.
    pub last_run_ms: Option<u64>,
    /// The last slot that was started. Before the first run, it is the time of the attachment.
    pub last_slot_ms: u64,
    /// The previous value of `last_slot_ms`, which is restored if the run's seal is aborted.
    pub previous_slot_ms: u64,
}

/// A limit on the number of snapshots of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Quota {
    /// The maximum number of snapshots.
    pub max: u32,
    /// Do not count snapshots that policies create.
    pub manual_only: bool,
}
