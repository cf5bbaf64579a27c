//! The branches that hold the data of volumes: their chunks, their snapshots and their erasure.
//!
//! A volume is a name that points at a *branch*, which is one line of its history and the object that is replicated. A
//! clone or a rollback creates a *fork*: a branch that reads its unwritten blocks from a snapshot of its *parent*.
//!
//! - In space, a branch consists of *chunks*. The *configuration* of a chunk lists its replicas and their states
//!   (`chunks.rs`, `layouts.rs`, `survey.rs`).
//! - In time, it consists of *generations*. Guests write only the newest one, the *head*. Taking a snapshot *seals* the
//!   head and starts the next generation (`seal/`, `snapshots.rs`).
//!
//! Commands change volumes and branches through `volumes.rs` and `verbs.rs`. Data is freed in two ways:
//!
//! - `garbage.rs` queues whole replicas for deletion, after they have left their chunk or `branch_tree.rs` has erased
//!   their branch.
//! - `retention.rs` tells the drives which generations are still needed, and the drives free the others.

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
