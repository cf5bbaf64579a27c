//! The data plane of one blockd node, as a state machine without I/O.
//!
//! A [`Node`] combines the stores of the local drives (crate `store`) with the sessions of the attached volumes (crate
//! `replication`), and connects them to guests, to other nodes and to metad, the metadata service. A *store* keeps one
//! drive's *replicas*, which are copies of chunks of volumes. A *session* is the only writer of a *branch* (a volume's
//! data), and sends each write to all replicas of its chunk.
//!
//! # Driving a node
//!
//! The node has no clock, threads or sockets. An *I/O layer*, either the blockd daemon or the simulator, runs this
//! loop:
//!
//! 1. Pass all ready input to [`Node::handle`] and [`Node::receive`].
//! 2. Pass [`Event::Wake`] if [`Node::next_wake`] has been reached.
//! 3. Pass [`Event::IterationEnd`], which submits the batched journal writes and network output.
//! 4. Wait for more input, or until [`Node::next_wake`].
//!
//! After each call, the I/O layer drains [`Node::poll`] and carries out every [`Effect`]. The same inputs always
//! produce the same effects.
//!
//! # Shards
//!
//! A process may run several `Node`s, its *shards*, which have the same node ID and share no state. Each drive is added
//! to one of them, and each branch is attached by the one that [`proto::ShardId::owns`] it. A shard reaches the drives
//! of its siblings as it reaches those of other nodes, through links. The I/O layer passes every watch update to all
//! shards, and all their requests to metad through one [`Combiner`].
//!
//! # Design
//!
//! Each part owns its state, and `Node` routes messages between the parts.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `node` | event dispatch, message routing and shutdown |
//! | `attachment` | volumes in use on this node: exports, sessions, snapshot readers and live migration |
//! | `replica` | local drives, the target side of resyncs, read-backs, usage scans and corruption reports |
//! | `peer` | links to other nodes, their flow control, the limiter for streams, and read leases |
//! | `read_cache` | blocks of snapshots that were read from other nodes |
//! | `metad` | requests to metad, and heartbeats |
//! | `combiner` | merging the heartbeats and measurements of several shards |
//! | `drive_retries` | deciding, for all shards, when a failed drive is mounted again |
//! | `outbox` | the queues for effects and for work between the parts |
//!
//! Start with [`event`] for the interface, then read `node/mod.rs` and `attachment/mod.rs`. The reasons for the
//! protocol's rules are in `docs/internals/consistency.md`.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod attachment;
mod combiner;
mod deadline;
mod drive_retries;
pub mod event;
mod ids;
mod metad;
mod node;
mod outbox;
mod peer;
mod read_cache;
mod replica;
mod status;
mod token;

pub use combiner::{Combined, Combiner};
pub use drive_retries::{DriveRetries, RETRIES_MAX, RetryRecord, RetryStatus};
pub use event::{CacheSettings, Effect, Event, ExportError, ExportInfo, LinkId, NodeParams, ResumePoint};
pub use node::Node;
pub use read_cache::SHARED_VALUE_MAX;
pub use status::{
    CacheStats, CorruptionCounters, DriveState, DriveView, JournalUsage, LeaseStatus, LinkStatus, MapUsage,
    PendingAttachment, describe_refusal,
};
