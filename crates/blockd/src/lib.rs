//! The storage node daemon, and the offline tools that work on its drives.
//!
//! All replication and storage decisions are made by `node::Node`, a state machine without I/O. The crate
//! [`event_loop`] is its I/O layer. This crate starts the shards, and connects them to metad and to the operator.
//! See `docs/internals/architecture.md`.
//!
//! # Threads
//!
//! - The **shards** run the data path: shard 0 on the main thread, and the others on threads named `shard-N`. They
//!   share only what is needed to open a volume, such as the records by which they recognize clients that reconnect.
//! - The **handshake** threads ([`event_loop::net::Handshaker`]) accept, dial and authenticate TCP connections, and then hand
//!   them to a shard.
//! - The **control** thread ([`control`]) runs a tokio runtime for everything that may be slow: requests to
//!   metad, the admin API and signals.
//! - The **monitoring** thread ([`monitoring`]) serves the metrics over HTTPS, and tests the links and drives on request.
//! - Short-lived threads find, open and lock drives ([`event_loop::device`]), and then hand them to a shard.
//! - Two threads talk to Redis, if the read cache is shared.
//! - One thread per drive executes its discards.
//! - One thread per connected hypervisor handles its vhost-user messages ([`event_loop::export::vhost_user`]).
//!
//! # Where to start reading
//!
//! [`startup::run`] assembles the daemon, and [`event_loop::Shard::run`] is its event loop. [`tools`] implements
//! `blockd format`, `blockd inspect` and `blockd salvage`, and [`smart`] implements `blockd smart`.
#![warn(missing_docs)]

pub mod config;
pub mod control;
pub mod monitoring;
pub mod orders;
pub mod shard_count;
pub mod smart;
pub mod startup;
pub mod state_dir;
pub mod tools;

/// Version of this build.
pub const VERSION: &str = proto::compat::VERSION;
