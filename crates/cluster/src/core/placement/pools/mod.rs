//! Pools, which are named sets of drives, and the placement of each volume in a pool.
//!
//! A [`Placement`] restricts where *new* replicas go. Existing replicas move only while a job says so: the move of
//! their volume, or the job that clears drives after they have changed pools. Any other replica that violates its
//! placement is *misplaced*. It stays where it is and the cluster warns, so that neither a mistyped zone nor a metadata
//! restore starts copying data. `core/placement/planner/relocate.rs` chooses the moves.
//!
//! # Invariants
//!
//! - Every pool that a drive or a placement names exists. The pool `default` always exists and is not stored.
//! - Only known drives and volumes have a row, and no row has the default value.
//! - A volume has a previous placement only while its move runs, and a drive is being cleared only while that job runs.

mod commands;
pub mod rules;
pub mod speed;

pub use schema::event::PoolEvent;
pub use schema::placement::{DEFAULT_POOL, FailureDomain, Media, Placement};
pub use schema::refusal::PoolRefusal;

use proto::{DriveId, NodeId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The row of a drive.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DriveRow {
    /// `None` for the default pool.
    pool: Option<String>,
    /// The media type that the drive's node has reported.
    detected: Option<Media>,
    /// The media type that an administrator has set instead.
    chosen: Option<Media>,
    /// The drive has changed pools, and the replicas that do not belong on it are being moved.
    clearing: bool,
    /// `Some(true)` if the drive's flushes are [slow](speed), and otherwise `None`. Only whole drives have the mark.
    slow: Option<bool>,
}

/// The row of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeRow {
    placement: Placement,
    /// The placement that applies again if the running move is cancelled.
    previous: Option<Placement>,
}

/// The rows of this module.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pools {
    pub(crate) names: BTreeSet<String>,
    pub(crate) drives: BTreeMap<DriveId, DriveRow>,
    pub(crate) volumes: BTreeMap<VolumeId, VolumeRow>,
}

/// A drive as its node reports it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Registration {
    /// The node that contains the drive.
    pub node: NodeId,
    /// The drive's ID.
    pub drive: DriveId,
    /// Size in bytes.
    pub capacity: u64,
    /// Device or file path on the node.
    pub path: String,
    /// The pool for a drive that the cluster does not know yet. It is created if necessary, which is how a recovery
    /// gets its pools back.
    pub pool: Option<String>,
    /// The detected media type.
    pub media: Option<Media>,
}

/// A change of the pools or of a placement.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum PoolOp {
    /// Puts drives into a pool, which `create` adds first. With `from`, they must be in that pool now. Their replicas
    /// move off in a job. With `keep_data` they stay instead, and volumes that then lie entirely in the pool join it.
    Assign { pool: String, create: bool, from: Option<String>, drives: BTreeSet<DriveId>, keep_data: bool },
    /// Deletes a pool that has no drives and that nothing refers to.
    Delete { pool: String },
    /// Like `Op::DriveAdd`, and records the pool and the media type in the same step.
    Register(Registration),
    /// Overrides the detected media type of a drive, or stops doing so.
    SetMedia { drive: DriveId, media: Option<Media> },
    /// Changes the placement of a volume, and starts the job that moves its misplaced replicas.
    Move { volume: VolumeId, to: Placement },
    /// Records the leader's finding that the flushes of a whole drive are [slow](speed), or no longer are.
    SetSlow { drive: DriveId, slow: bool },
}
