//! The storage node daemon, and the offline tools that work on its drives.
//!
//! All replication and storage decisions are made by `node::Node`, a state machine without I/O. This crate is
//! its I/O layer: it turns the state machine's effects into system calls, and their completions into events.
//! See `docs/internals/architecture.md`.
//!
//! # Threads
//!
//! - The **shards** run the data path: shard 0 on the main thread, and the others on threads named `shard-N`. Each owns
//!   a state machine and one io_uring ([`ring`]), through which it serves its guests ([`export`]), its links to other
//!   shards ([`net`]) and its drives. They share only what is needed to open a volume, such as the records by which
//!   they recognize clients that reconnect ([`clients`]).
//! - The **handshake** threads ([`net::Handshaker`]) accept, dial and authenticate TCP connections, and then hand
//!   them to a shard.
//! - The **control** thread ([`control`]) runs a tokio runtime for everything that may be slow: requests to
//!   metad, the admin API and signals.
//! - The **monitoring** thread ([`monitoring`]) serves the metrics over HTTPS, and tests the links and drives on request.
//! - Short-lived threads find, open and lock drives ([`device`]) and then hand them to a shard.
//! - Two threads talk to Redis, if the read cache is shared.
//! - One thread per drive executes its discards.
//! - One thread per connected hypervisor handles its vhost-user messages ([`export::vhost_user`]).
//!
//! # Where to start reading
//!
//! [`startup::run`] assembles the daemon, and [`shard::Shard::run`] is its event loop. [`tools`] implements
//! `blockd format`, `blockd inspect` and `blockd salvage`, and [`smart`] implements `blockd smart`. Unsafe code is
//! confined to [`ring`] and [`sys`].
#![warn(missing_docs)]

pub mod clients;
pub mod config;
pub mod control;
pub mod counters;
pub mod device;
pub mod export;
pub mod monitoring;
pub mod net;
pub mod ring;
pub mod shard;
pub mod smart;
pub mod startup;
pub mod state_dir;
pub mod sys;
pub mod tools;

/// Version of this build.
pub const VERSION: &str = proto::compat::VERSION;

/// Returns the text of `--version`: the build version and the supported feature levels.
#[must_use]
pub fn long_version() -> &'static str {
    static TEXT: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    TEXT.get_or_init(|| format!("{VERSION}\nfeature levels: {}", proto::compat::SUPPORTED))
}
