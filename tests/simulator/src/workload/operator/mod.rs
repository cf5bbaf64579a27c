//! The simulated operator, who creates and deletes snapshots, and clones, resizes, flattens, rolls back and
//! deletes volumes, regardless of ongoing faults.
//!
//! This module records which snapshots were requested. `properties::cut` checks their contents, and
//! `properties::views` checks that the contents never change. Operations that need a detached volume go
//! through the `offline` module.

mod actions;

use cluster::Request;
use history_checker::SnapshotNumber;
use proto::{BranchId, Generation, Time};
use std::collections::BTreeMap;

/// A requested snapshot of one volume or of a group.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub number: SnapshotNumber,
    /// The number of volumes in the request.
    pub volumes: usize,
    /// Whether the CUT property has been checked for it.
    pub checked: bool,
}

/// The operator's record of requests.
#[derive(Debug, Default)]
pub struct Snapshots {
    /// Every requested snapshot, by name.
    pub requested: BTreeMap<String, Snapshot>,
    /// Pending operations that need a detached volume, by volume index.
    pub offline_ops: BTreeMap<usize, OfflineOp>,
    next: u64,
    next_clone: u64,
}

/// A snapshot in metad's state, either sealed or being sealed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotRow {
    /// The index of the volume that uses the snapshot's branch, or used it before a rollback.
    pub volume: usize,
    pub name: String,
    pub branch: BranchId,
    pub generation: Generation,
    pub sealed: bool,
    /// The snapshot is an internal fork point, which operators do not see.
    pub hidden: bool,
}

/// An admin request that is repeated until it takes effect or `until` passes.
#[derive(Debug)]
pub struct OfflineOp {
    pub(crate) until: Time,
    pub(crate) request: Request,
}
