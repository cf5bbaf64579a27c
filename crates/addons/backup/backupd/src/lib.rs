//! `blockd-backup`, the daemon that runs backups, restores, drills, standbys and lifecycle rules.
//!
//! One runs on each node, as a client of the local metad and of the local NBD socket. The daemons have no leader.
//! They coordinate through rows in the metadata, which [`protection_rules::backups::state`] lists:
//!
//! - Work is a *task* in the table of jobs. A daemon claims it by compare-and-swap and keeps rewriting its row with
//!   the progress. If the row stops changing, another daemon takes the task over. **Every task must therefore be safe
//!   to stop at any `await`, and to run again from its start.**
//! - The metad leader submits the work that is due. Only the updates of standbys are found here, because that needs the
//!   repository. Each is submitted with a compare-and-swap on its standby, so only one daemon succeeds.
//! - A daemon that has lost a task may not know it yet. It can no longer change rows, because each of its commits
//!   expects the task's version, and it can no longer write to a volume, because its successor replaces the ticket
//!   of the volume's hold.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`service`] | the flags, and the state that all parts share |
//! | `runner`, [`job`] | claiming tasks, and the handle through which a task reports and commits |
//! | `tasks` | the code of each kind of task |
//! | [`repositories`], [`volumes`], [`transfer`] | repositories, volumes, and copying between them |
//! | `catalog` | the cluster's record of the backups that a repository should have |
//! | `donors`, `sink` | the other places that may have a damaged chunk, and the volume that a restore writes |
//! | [`mod@format`] | the names and the JSON that the daemon stores in a repository |
//! | `checks` | checking that this node has what every node needs |
//! | `proxmox_storages` | the shares that Proxmox VE knows |
//! | `space` | reserving the space of a restore, and keeping its data thin |
//! | `history` | the backups that belong to one volume, under all its names |
//! | `guests` | recording, freezing and restoring the guests of Proxmox VE |
//! | `hooks`, `helper` | the executables that root has installed, and the way to all that needs root |
//! | `export`, `cache` | serving backups over NBD, and caching their chunks |
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod cache;
mod catalog;
mod checks;
mod connection;
mod donors;
pub mod error;
mod export;
pub mod format;
mod guests;
mod helper;
mod history;
mod hooks;
pub mod job;
mod proxmox_storages;
pub mod repositories;
mod runner;
mod sink;
mod space;
mod startup;

pub mod service;
mod tasks;
pub mod tiers;
pub mod transfer;
pub mod volumes;

pub use crate::startup::run;
pub use error::{Error, Result};
pub use job::{Job, Outcome};
pub use service::{Daemon, Options};
