//! Cluster metadata: nodes, drives, volumes, snapshots, replica placement and sessions.
//!
//! [`MetaState`] is the replicated state. It is a function of the Raft log and nothing else, and performs no I/O. The
//! `Service` of the crate `leader` reads it, and changes it only by proposing commands. The I/O layer (`metad`, or the
//! simulator) runs Raft, stores rows and carries messages, but makes no decisions.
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
//! 1. [`model`] defines the rows of the state, and [`command`] everything that can change them.
//! 2. [`state`] applies the commands. The handlers are in `state/apply/`, and `session.rs` has the rules
//!    on which consistency depends.
//!
//! # Invariants
//!
//! - Every chunk that has been created has at least one in-sync member.
//! - Configuration numbers, epochs and incarnations never decrease.
//! - The row changes that [`MetaState::apply`] returns are enough to rebuild an identical state.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod api;

pub mod state;

pub use api::{answer, command, total, validate};
pub use proto::text::abbreviate;
pub use schema::refusal;
pub use state::{
    access, apply::policy, catalog, chunks, event, model, provisioning, recovery, rows, settings,
};
pub use state::{apply::rewind, keys, pools, records};

pub use answer::{AdminResponse, Outcome, Response};
pub use command::{Command, DecodeError, Op};
pub use model::{
    Branch, Class, ClassChange, Drive, Job, JobKind, JobState, Node, Phase, Seal, Session, Snapshot,
    SnapshotState, Volume,
};
pub use recovery::Recovery;
pub use refusal::AdminRefusal;
pub use rows::{KeyChange, Row, Table};

pub use settings::{RebuildPace, Setting, Settings};
pub use state::MetaState;
