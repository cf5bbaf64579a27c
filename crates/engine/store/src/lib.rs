//! The extent store: the storage engine for one drive.
//!
//! A store keeps replicas of volume chunks in 64 KiB extents, with a checksum for every 4 KiB block. It
//! knows nothing about other replicas; sessions replicate by sending the same writes to several stores.
//!
//! [`Store`] is a deterministic state machine without I/O, clocks or threads, so the same code runs in the
//! daemon and in the simulator. The I/O layer passes each [`Event`] to [`Store::handle`], carries out the
//! [`Effect`]s from [`Store::poll`], and sends [`Event::Wake`] at the time from [`Store::next_wake`].
//!
//! # Design
//!
//! Data is written once, to free space of the **data zone**. Every change is also described in the
//! **journal**, and is acknowledged when both writes have completed. A write of a whole extent gets a
//! physical extent as its **home**. The blocks of smaller writes stay **loose**, and a bounded **map**
//! locates them. The **cleaner** copies them home only when that is worthwhile or necessary. A **checkpoint**
//! appends the changed parts of the **table** and of the branch and replica **records** to the **table log**.
//! Mounting a drive reads that log, and replays the journal behind it. The **packer** compresses the data
//! that no longer changes into **packed** homes, if its volume asks for that.
//!
//! Snapshots are copy-free. Each write belongs to a **generation**, and a logical extent has a separate
//! **layer** for every generation in which it was written. A **view** (a snapshot or the head) reads each
//! block from the newest generation that it includes. Garbage collection frees the layers that no retained
//! view needs.
//!
//! # Terms from the rest of blockd
//!
//! | Term | Meaning |
//! | --- | --- |
//! | metad | The cluster's metadata service, which places and deletes replicas |
//! | Branch | The history of one volume. It is divided into *chunks*, and a *replica* is one drive's copy of a chunk |
//! | Incarnation | A number that distinguishes a replica from earlier and later ones of the same chunk |
//! | Session | The one process that may write a branch. Each new session has a higher *epoch* |
//! | Fence | A new session's first request. The store then refuses older epochs, and reports the recent writes |
//! | Version | The epoch and sequence number of a write |
//! | Durable watermark | The version up to which all in-sync replicas have flushed the writes |
//! | Sealed generation | A generation that a snapshot has ended, and that gets no more writes |
//! | Retention list | metad's list of a branch's snapshots. A view that it no longer names is *withdrawn* |
//! | Resync | The copying of the differences from an in-sync replica to a stale or new one |
//! | In doubt | The drive may have lost acknowledged writes of the branch with its cache |
//! | Uncompared | The drive has crashed since the branch's replicas were last compared with their peers |
//!
//! # Where to start reading
//!
//! | path | contents |
//! | --- | --- |
//! | `event.rs` | the interface |
//! | `store.rs`, `context.rs`, `state.rs` | the parts of the store and the state that they share |
//! | `write/`, `read/` | the data path |
//! | `journal.rs`, `checkpoint/` | the ring, and how it is emptied |
//! | `recovery/` | mounting and replay |
//! | `table/` | the layers, the block map and the checksums |
//! | `space/` | free pages, credits and zero markers |
//! | `replica/` | records, fencing, retention lists, manifests and read-backs |
//! | `background/` | cleaning, packing, garbage collection, scrubbing, bad blocks, discards and the I/O timeout |
//! | `format/` | the bytes on the drive, specified in `docs/internals/disk-format.md` |
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod background;
mod bitmap;
mod check;
mod checkpoint;
mod context;
pub mod differences;
pub mod event;
pub mod format;
mod ids;
mod journal;
mod read;
mod recovery;
mod replica;
mod space;
mod state;
mod store;
mod table;
pub mod view;
mod write;

pub use crate::recovery::MountParams;
pub use event::{Effect, Event, IoId, IoOp, IoResult, Source};
pub use format::{FormatParams, FormatStep, format, inspect, layout};
pub use replica::inventory::InventoryScan;
pub use space::usage::UsageCounter;
pub use store::Store;
