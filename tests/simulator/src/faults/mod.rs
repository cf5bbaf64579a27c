//! Fault injection: chooses faults by the scenario's weights, applies them, and schedules their end.
//!
//! Every injected fault is one that the system promises to survive. The `damage` module tracks the cases in
//! which unflushed writes may be lost. Corruption, drive loss and metadata loss have their own modules, and
//! faults of the metad connection are in `cluster::metad`.

pub mod blackout;
pub mod corruption;
pub mod damage;
mod drive_loss;
mod inject;
mod metadata_loss;

use crate::cluster::net::HostIndex;

/// The end of a lasting fault, or a later step of a fault or of the operator's response to it.
#[derive(Clone, Debug)]
pub enum FaultStep {
    /// A stopped process resumes.
    Continue {
        host: HostIndex,
        run_id: u64,
    },
    /// A partition of the data network heals in the given (from, to) directions.
    Data {
        cuts: Vec<(HostIndex, HostIndex)>,
    },
    /// A host can reach metad again.
    Control {
        host: HostIndex,
    },
    /// metad elects a leader.
    Leader,
    MetadFast,
    /// A drained drive returns to service.
    Undrain {
        drive: proto::DriveId,
    },
    /// The full threshold returns to its default.
    ResetFullThreshold,
    /// A machine whose drive has been ignoring flushes loses power.
    LoseFlushed {
        host: HostIndex,
        disk: usize,
    },
    /// The replicas of a volume fall into doubt, while its guest keeps running.
    DoubtAroundGuest {
        volume: usize,
    },
    /// The next step of a power failure after which one host stays off.
    Blackout(blackout::BlackoutStep),
    /// The operator installs an empty drive.
    ReplaceDrive {
        host: HostIndex,
        disk: usize,
    },
    /// The operator takes the next step in removing a replaced drive from the cluster.
    RemoveDrive {
        host: HostIndex,
        disk: usize,
        old: proto::DriveId,
    },
    NetFast {
        host: HostIndex,
    },
    /// A volume that was created small grows to its final size.
    Grow {
        volume: usize,
    },
    /// The operator changes the number of copies of a volume.
    ChangeCopies,
    /// The operator turns the compression of a volume on or off.
    ChangeCompression,
    /// The operator enlarges a device and grows its drive.
    GrowDrive,
    /// The operator moves a volume or a drive to another pool.
    Pools,
    /// The operator discards obsolete replicas that a restored metad has found.
    DiscardLeftovers,
    /// A process retries its failed drives.
    RetryDrives {
        host: HostIndex,
        run_id: u64,
    },
    /// A failing drive is repaired, which requires a restart of the process.
    RepairDrive {
        host: HostIndex,
        run_id: u64,
    },
}
