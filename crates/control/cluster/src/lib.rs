//! Cluster metadata: nodes, drives, volumes, snapshots, replica placement and sessions.
//!
//! [`MetaState`] is the replicated state. It is a function of the Raft log and nothing else, and performs no I/O. The
//! leader's [`Service`] reads it, and changes it only by proposing commands. The service's own state (heartbeats,
//! timers, queued requests) is volatile, and a new leader rebuilds it. The I/O layer (`metad`, or the simulator) runs
//! Raft, stores rows and carries messages, but makes no decisions.
//!
//! ```text
//! request or heartbeat -> Service -> Command -> Raft log -> MetaState::apply -> changed rows
//!                            ^                                    |
//!                            +------------- response -------------+
//! ```
//!
//! Guest I/O never passes through this crate. The metadata only decides which session may write a volume,
//! and which replicas are in-sync; see `docs/internals/consistency.md#the-invariant`.
//!
//! # Where to start reading
//!
//! 1. [`state`] applies the commands, and [`service`] is the leader's event loop.
//! 2. [`crate::core`] has the mechanisms that all features share. `core/sessions/session.rs` has the rules on which
//!    consistency depends. `core/jobs/` has the one table of jobs, and `core/schedules/` the one scheduler.
//! 3. `features/` has a folder for each feature, with its tables, its commands, the leader's decisions and its tests.
//!    [`exports`] lists what other crates use of them.
//! 4. `registry.rs` has the interface of a feature, and `dispatcher.rs` takes an administrative call to its handler.
//! 5. [`stored`] has the rows and the commands, which are generated from the `state.proto` of each folder.
//!
//! `docs/internals/extending.md` shows how to add a call, a table, a job or a schedule.
//!
//! # Invariants
//!
//! - Every chunk that has been created has at least one in-sync member.
//! - Configuration numbers, epochs and incarnations never decrease.
//! - The row changes that [`MetaState::apply`] returns are enough to rebuild an identical state.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod core;
mod dispatcher;
mod features;
mod registry;
pub mod service;
pub mod stored;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use crate::core::calls::call::Inputs;
pub use crate::core::calls::ids::{Caller, Identity, Proposal, Token};
pub use crate::core::commands::answer::{AdminResponse, Outcome, Response};
pub use crate::core::commands::command::{Command, DecodeError};
pub use crate::core::commands::op::Op;
pub use crate::core::commands::total;
pub use crate::core::state;
pub use crate::features::exports;
pub use crate::features::exports::health::state_dir_check;
pub use crate::registry::View;
pub use crate::service::{Service, ServiceEffect, ServiceEvent};
pub use crate::state::MetaState;
pub use schema::refusal::AdminRefusal;
pub use schema::request::Request;
pub use schema::table::{KeyChange, Row};
