//! The client side of replication: the state machine that writes a volume to its replicas.
//!
//! A volume is divided into chunks, and each chunk is replicated on several nodes. There is no primary
//! replica. One [`Session`], on the node where the guest runs, sends every write to all replicas of the chunk
//! and acknowledges it once all in-sync replicas have. metad stores the in-sync sets in Raft and gives each
//! session a higher *epoch*, with which the replicas fence its predecessors. metad takes no part in reads and
//! writes. A *maintenance session* is the same code without a guest, and runs resyncs, repairs and jobs for
//! volumes that are not in use.
//!
//! A [`SnapshotReader`] serves a snapshot. Snapshots never change, so it needs no session.
//!
//! # Design
//!
//! Both types are pure state machines, without I/O, clocks, threads or randomness. An [`Event`] goes in
//! together with the current time, and [`Effect`]s come out. The `node` crate connects them to drives and to
//! the network, both in the daemon and in the simulator.
//!
//! Everything rests on one invariant:
//!
//! > For every chunk, at all times, the in-sync set in Raft is a subset of the replicas whose acknowledgement
//! > the session requires.
//!
//! So every replica that a later session may read has every acknowledged write.
//! `docs/internals/consistency.md` lists the rules that follow from this, and [`proto::bugs`] can disable many of
//! them to show that the simulator notices.
//!
//! # Where to start reading
//!
//! Begin with [`event`] and [`request`] for the interface, and `session/mod.rs` for the event loop. The
//! session consists of parts that each own their state, and whose module headers state their invariants:
//!
//! | module | contents |
//! | --- | --- |
//! | `session` | the event loop, and the steps that involve several parts |
//! | `context`, `rpc`, `index` | the state that all parts borrow; outstanding requests; typed indexes |
//! | `steps` | the division of long work, so that other guests can run in between |
//! | `io` | the data path: requests, range lock, backlog, space credits, write window, reads, flushes |
//! | `membership` | the replica sets of each chunk, peers, failure detection |
//! | `recovery` | fencing and reconciliation at the start of a session; comparison; resync; repair of bad blocks |
//! | `lifecycle` | creation and growth, snapshots, closing |
//! | `clone` | reading from a clone's parents and from snapshots |
//! | `keyring` | encryption and decryption of blocks |
//! | `jobs` | flatten, consolidation and shrink |
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod clone;
mod context;
pub mod event;
mod index;
mod io;
mod jobs;
mod keyring;
mod lanes;
mod lifecycle;
mod membership;
mod recovery;
pub mod request;
mod rpc;
mod session;
mod steps;

pub use clone::snapshot_reader::{ReaderEffect, ReaderEvent, SnapshotReader};
pub use event::{CloseReason, Effect, Event, Leases, Notice, WaitReason};
pub use keyring::Keyring;
pub use lanes::{Lane, Lanes};
pub use recovery::flushed::FlushProof;
pub use request::{Finding, GuestData, GuestError, GuestOp, GuestReply, GuestRequest, ReadPiece};
pub use session::Session;
