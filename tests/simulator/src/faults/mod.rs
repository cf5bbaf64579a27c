//! Fault injection: chooses faults by the scenario's weights, applies them, and schedules their end.
//!
//! Faults are drawn independently, and none is spared or undone because of its consequences. `damage` tracks the cases in
//! which unflushed writes may be lost, and `promise` those in which flushed ones may be. Faults of the metad connection are
//! in `cluster::metad`.

pub mod blackout;
pub mod corruption;
pub mod damage;
mod drive_loss;
mod inject;
pub mod lying;
mod metadata_loss;
pub mod promise;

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
    /// A power cut of all machines reaches this one.
    CutPower {
        host: HostIndex,
        downtime: proto::Span,
    },
    /// The replicas of a volume fall into doubt, while its guest keeps running.
    DoubtAroundGuest {
        volume: usize,
    },
    /// The next step of a power failure after which one host stays off.
    Blackout(blackout::BlackoutStep),
    /// The operator installs an empty drive in place of this one.
    ReplaceDrive {
        drive: proto::DriveId,
    },
    /// The operator deals with lost drives and lost data.
    AttendToLosses,
    /// The operator reads the plan of a rescue.
    RescuePlanned(Box<schema::v1::RescuePlan>),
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
