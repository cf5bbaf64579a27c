//! Decides on which drives replicas belong, and moves them there.

mod candidates;
mod moves;
pub(crate) mod pacing;
mod planned;
pub mod planner;
pub mod pools;
pub(crate) mod reservations;
pub(crate) mod sizes;
#[cfg(test)]
mod tests;
