//! Decides on which drives replicas belong, and moves them there.
//!
//! A *chunk* is a piece of a volume, and the unit of placement. metad never copies data itself. It adds an
//! empty, *stale* replica to a chunk, and the volume's *session* (its only writer) fills that by a *resync*.
//! A rebuild and a move differ only in whether an old replica is still there to be removed afterwards.
//!
//! - `planner/` runs on the leader, and chooses what to add and remove. `planned.rs` has the Raft commands
//!   that it proposes.
//! - `candidates.rs` and `new_chunks.rs` place the chunks of new and grown volumes.
//! - `pools/` restricts a volume to a set of drives.
//! - `moves.rs` has the jobs that drain, balance and move volumes.
//! - `sizes.rs` and `reservations.rs` keep jobs from filling the drives, and `pacing.rs` from slowing down
//!   guests.

mod candidates;
mod moves;
pub mod new_chunks;
pub(crate) mod pacing;
mod planned;
pub mod planner;
pub mod pools;
pub(crate) mod reservations;
pub(crate) mod sizes;
#[cfg(test)]
mod tests;

use crate::registry::Registry;
use crate::stored::{Assign, Balance, MoveFinished, MoveJob, Place, Prune};

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<Assign>();
    registry.command::<Place>();
    registry.command::<Prune>();
    registry.command::<Balance>();
    registry.command::<MoveFinished>();
    registry.job::<MoveJob>();
    pools::register(registry);
}
