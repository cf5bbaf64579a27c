//! The branches that hold the data of volumes: their chunks, their sealed generations and their erasure.

pub(crate) mod backlog;
mod branch_tree;
pub mod chunks;
pub(crate) mod consolidate;
pub(crate) mod garbage;
pub mod layouts;
pub(crate) mod retention;
pub mod rows;
pub(crate) mod seal;
pub mod snapshot_table;
pub(crate) mod snapshots;
pub mod survey;
#[cfg(test)]
mod tests;
pub mod verbs;
mod volumes;

use crate::registry::Registry;
use crate::stored::{
    AbortedSealFlushed, BacklogStep, Consolidate, ReplicasDeleted, RetentionListsAcked, SealAbort, Sealed,
    SnapshotCreate, Sweep,
};

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<Consolidate>();
    registry.command::<Sweep>();
    registry.command::<BacklogStep>();
    registry.command::<ReplicasDeleted>();
    registry.command::<RetentionListsAcked>();
    registry.command::<SnapshotCreate>();
    registry.command::<Sealed>();
    registry.command::<SealAbort>();
    registry.command::<AbortedSealFlushed>();
}
