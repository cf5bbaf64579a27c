//! The replicas that this node stores: its drives, and the background work on them.
//!
//! A volume's data is a *branch*, which is divided into *chunks* of 256 MiB by default. A *replica* is one drive's copy
//! of one chunk. The crate `store` keeps the replicas on a drive, and the modules here connect it to the rest of the
//! cluster:
//!
//! - `drives` and `drive` mount the drives, admit requests to them, and report on them to metad, the metadata service.
//! - `resync` fills a stale or new replica from an up-to-date one.
//! - `read_back` proves that a replica is readable before metad erases another replica of its chunk.
//! - `examination` checks whether a replica has flushed writes that its peers have lost in a power failure.
//! - `appraisal` describes the replicas among which a rescue chooses.
//! - `corruption`, `usage` and `flush_timer` count bad blocks, measure space, and time flushes.

mod appraisal;
mod corruption;
mod drive;
mod drives;
mod examination;
mod flush_timer;
mod read_back;
mod resync;
mod usage;

pub(crate) use crate::ids::DriveIndex;
pub(crate) use appraisal::Appraisals;
pub(crate) use corruption::CorruptionReporter;
pub(crate) use drives::Drives;
pub(crate) use examination::Examinations;
pub(crate) use read_back::{Output as ReadBackOutput, ReadBacks};
pub(crate) use resync::{Output as ResyncOutput, Resyncs};
pub(crate) use usage::UsageScans;
