//! Decides on which drives replicas belong, and moves them there.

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
