//! The metadata daemon: a Raft group that stores the cluster's nodes, drives, volumes and replica placement.
//!
//! All decisions are made by the state machines of the `cluster` crate. This crate is their I/O layer, built on
//! openraft, redb and tonic. See `docs/internals/architecture.md`.
//!
//! # Path of a request
//!
//! 1. `access` checks the client's certificate. `rpc` then checks that this metad is the leader. A call that needs
//!    I/O, such as hashing a password, also passes through its route in `features`.
//! 2. The task in `driver` passes it to `cluster::Service`, which responds directly or proposes a command.
//! 3. [`raft`] replicates the command. Once it is committed, the driver applies it to `cluster::MetaState`, and
//!    the changed rows are written to the database.
//!
//! Start reading at [`host::Host`], and then at `server::Metad::start`, which connects these parts.
//!
//! # Guarantees
//!
//! - Rows are committed in the same transaction as the applied index.
//! - Votes and log entries reach the disk in the order in which Raft submitted them.
//! - Reads are served only after the leader has confirmed its leadership with a quorum.
//! - A member that the others cannot connect to neither disturbs the leader nor leads.
//! - A leader with a faulty disk or faulty links gives way if another voter works, and redirects its clients.
//! - Raft messages that are addressed to another metad or another cluster are rejected.
//! - Without a certificate, a TCP client can only present a join token.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod access;
mod audit;
pub mod config;
mod driver;
mod features;
pub mod host;
mod metrics;
mod monitoring;
pub mod raft;
pub mod rescue;
mod rollback;
mod rpc;
mod server;
mod versions;
mod voters;
mod watchdog;

/// Version of this build.
pub const VERSION: &str = proto::compat::VERSION;
