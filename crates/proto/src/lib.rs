//! The types and wire formats that all parts of blockd share.
//!
//! The crate performs no I/O and uses no clock, threads or randomness, so the daemons and the simulator run
//! the same code. Each format is defined once: for example, the [`Record`] that describes a write on the wire
//! is also the entry in a drive's journal.
//!
//! # Where to start
//!
//! - [`ids`], [`units`] and [`limits`] define the vocabulary. A volume points at a *branch*, which is divided
//!   into *chunks* (the unit of placement), *extents* (allocation) and *blocks* (checksums).
//! - [`replication`] defines the state that sessions, drives and metad agree on.
//! - [`wire`] is the data plane between nodes. Read [`message`] first.
//! - [`control`] is the control plane between a node and metad.
//! - [`flow`] has the queues and windows of flow control.
//! - [`shard`] assigns branches to the threads of a node.
//! - [`capacity`] computes how much data fits on hosts of unequal sizes.
//! - [`keys`] defines the keys of encrypted volumes.
//! - [`purpose`] tells backups from guests when they open a volume.
//! - [`compat`] lets the formats of both planes grow from release to release.
//! - [`protobuf`] lets these types be fields of metad's rows and commands.
//! - [`bugs`] declares the seeded bugs, with which the tests prove that they detect a broken rule.
//! - [`work`] counts the work of the state machines, for the tests that bound it.
//! - [`payload`], [`depot`], [`time`], [`collections`] and [`text`] are utilities.
//!
//! `docs/internals/protocol.md` specifies the encodings, and `docs/reference/glossary.md` defines the terms.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod bugs;
pub mod capacity;
pub mod collections;
pub mod compat;
pub mod control;
pub mod depot;
pub mod flow;
pub mod ids;
pub mod keys;
pub mod limits;
pub mod names;
pub mod payload;
pub mod protobuf;
pub mod purpose;
pub mod qos;
pub mod replication;
pub mod shard;
pub mod text;
pub mod time;
pub mod units;
pub mod wire;
pub mod work;

pub use control::{access, inventory, space, verify};
pub use replication::{
    checksum, configuration, generations, holdings, level14, pages, record, views, watermarks,
};
pub use wire::{deframer, frame, handshake, message, refusal};

pub use collections::{Map, Set};
pub use configuration::{Configuration, Member, MemberState, ReplicaLocation};
pub use generations::Generations;
pub use ids::*;
pub use payload::{Page, PageBuf, Payload};
pub use protobuf::{SortedMap, SortedSet};
pub use purpose::ReaderPurpose;
pub use record::{Record, RecordKind};
pub use refusal::Refusal;
pub use shard::ShardId;
pub use time::{Span, Time};
pub use units::{BlockRange, Geometry};
pub use views::{
    BranchViews, CommitIndex, Level, Relink, RetentionList, Sealing, VolumeCondition, VolumeLabel,
};
pub use watermarks::{Version, Watermarks};
pub use wire::Frames;
