//! The client side of replication: the state machine that writes a volume to its replicas.
//!
//! A volume is divided into chunks, and each chunk is replicated on several nodes. There is no primary
//! replica. One [`Session`], on the node where the guest runs, sends every write to all replicas of the chunk
//! and acknowledges it once all in-sync replicas have. metad stores the in-sync sets in Raft and gives each
//! session a higher *epoch*, with which the replicas fence its predecessors. metad takes no part in reads and
//! writes. A *maintenance session* is the same code without a guest, and runs resyncs, repairs and jobs for
//! volumes that are not in use.
//!
//! The unit that a session writes is a *branch*: one line of a volume's history. A volume is a name that
//! points to a branch, and a rollback creates a new one.
//!
//! A [`SnapshotReader`] serves a snapshot. Snapshots never change, so it needs no session.
//!
//! # Where a write is replicated
//!
//! **`WriteWindow::send` in `io/window.rs`** gives a write its version and sends it to every replica of its
//! chunk. `WriteWindow::settle`, in the same file, decides when enough replicas have acknowledged it. The
//! whole path is:
//!
//! 1. `Requests::accept` (`io/requests.rs`) splits the guest's request, and locks its blocks against
//!    overlapping writes.
//! 2. `Session::send_op_now` (`session/operations.rs`) reserves space on the drives, and encrypts the data.
//! 3. `WriteWindow::send` emits one [`Effect::Send`] for each replica. The `node` crate delivers it, and the
//!    `store` crate writes it to the drive.
//! 4. `Session::writes_acknowledged` (`session/writes.rs`) passes each acknowledgement to
//!    `WriteWindow::settle`.
//! 5. `Requests::end_op` completes the guest's request after its last piece.
//!
//! Apart from a guest's writes, these modules overwrite or give up data:
//!
//! | module | when |
//! | --- | --- |
//! | `rules/reconcile.rs` | picks the version that survives a crash or a power failure |
//! | `membership/failure_detector.rs` | drops a failed replica from the in-sync set |
//! | `rules/compare.rs`, `io/verify.rs` | choose the replicas to drop when in-sync replicas differ |
//! | `recovery/resync.rs` | overwrites a dropped replica from an in-sync one |
//! | `recovery/repair.rs` | overwrites a corrupt block |
//! | `jobs/shrink.rs` | zeroes the end of a volume |
//! | `jobs/flatten.rs` | ends a clone's need for its parent |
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
//! `docs/internals/consistency.md` lists the rules that follow from this, and [`proto::bugs`] can disable
//! many of them to show that the simulator notices.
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
//! | [`rules`] | the decisions of `membership` and `recovery` as pure functions, which an exhaustive model checks |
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
mod lifecycle;
mod membership;
mod recovery;
pub mod request;
mod rpc;
pub mod rules;
mod session;
mod steps;

pub use clone::snapshot_reader::{ReaderEffect, ReaderEvent, SnapshotReader};
pub use event::{CloseReason, Effect, Event, Leases, Notice, WaitReason};
pub use keyring::Keyring;
pub use recovery::flushed::FlushProof;
pub use request::{Finding, GuestData, GuestError, GuestOp, GuestReply, GuestRequest, ReadPiece};
pub use session::Session;
