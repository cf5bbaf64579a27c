//! The replicas that this node holds: its drives, and the background work on them.

mod corruption;
mod drive;
mod drives;
mod flush_timer;
mod read_back;
mod resync;
mod usage;

pub(crate) use crate::ids::DriveIndex;
pub(crate) use corruption::CorruptionReporter;
pub(crate) use drives::Drives;
pub(crate) use read_back::{Output as ReadBackOutput, ReadBacks};
pub(crate) use resync::{Output as ResyncOutput, Resyncs};
pub(crate) use usage::UsageScans;
