//! Alerts about changes of the cluster's health. `docs/decisions/0083-alerts.md` explains the design.
//!
//! The [`Tracker`] decides which changes are due, a [`Message`] puts them into words, and [`send()`] delivers it.
//! metad drives all three, and stores the problems that each target knows of.

mod mail;
mod message;
mod send;
mod tracker;

pub use message::Message;
pub use send::{check, origin, send};
pub use tracker::{Change, Tracker, is_outage, outage, problems};
