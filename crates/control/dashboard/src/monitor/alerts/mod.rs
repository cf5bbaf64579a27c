//! Alerts about the cluster's health. `docs/design/monitoring.md#alerts` explains the design.
//!
//! The [`Tracker`] measures how long each problem lasts beyond any [`PlannedWork`]. [`incidents`] groups the lasting
//! ones, and decides when a target needs a [`Message`], which [`send()`] delivers. metad drives these parts, and stores
//! the incidents.

pub mod incidents;
mod mail;
mod message;
mod planned;
mod send;
#[cfg(test)]
mod tests;
mod tracker;

pub use message::{Kind, Message};
pub use planned::PlannedWork;
pub use send::{check, origin, send};
pub use tracker::{Tracker, outage, problems};
