//! A shard: a single-threaded event loop that runs the data path for some of a node's drives and volumes.
//!
//! A *node* is one blockd process. A *link* is a connection between two shards, which carries replication traffic. Work
//! that can block, such as calls to the metadata service metad, runs on blockd's *control thread*, with which the
//! shards exchange messages ([`to_control`], [`to_shard`]).
//!
//! All decisions are made by `node::Node`, a state machine without I/O. This crate turns its effects into system calls,
//! and their completions into events. Each shard owns one io_uring ([`ring`]), through which it serves its guests
//! ([`export`]), its links to other shards ([`net`]) and its [`drives`]. The shards of one node reach each other over
//! links, as they reach other nodes. See `docs/design/event-loop.md#shards`.
//!
//! Start reading at [`Shard::run`]. Unsafe code is confined to [`ring`], [`sys`] and `shared_memory`.
#![warn(missing_docs)]

pub mod clients;
pub mod counters;
pub mod cpu_waits;
pub mod device;
mod discard;
pub mod drives;
mod event_loop;
pub mod export;
pub mod group;
pub mod machine;
pub mod mailbox;
pub mod net;
mod notice;
pub mod placement;
mod polling;
pub mod ring;
mod shared_cache;
mod shared_memory;
pub mod siblings;
pub mod status;
pub mod sys;
pub mod to_control;
pub mod to_shard;
pub mod virtio;

pub use event_loop::{Shard, StopOutcome};
