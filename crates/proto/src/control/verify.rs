//! The progress and result of `blockctl volume verify`, which a node reports to metad.

use crate::ids::{BranchId, DriveId};
use serde::{Deserialize, Serialize};

/// The state of one verification.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VerifyStatus {
    /// The branch being verified.
    pub branch: BranchId,
    /// The size of the volume in bytes.
    pub total_bytes: u64,
    /// The number of bytes verified so far.
    pub verified_bytes: u64,
    /// The drives on which faults were found so far, in ascending order.
    pub faulty: Vec<FaultyDrive>,
    /// Whether the verification has ended, successfully or not.
    pub finished: bool,
    /// The reason why the verification ended early.
    pub error: Option<String>,
}

impl VerifyStatus {
    /// Returns the drives whose replicas are intact but differ from the newest one, in ascending order.
    pub fn differing_drives(&self) -> Vec<DriveId> {
        self.faulty.iter().filter(|faulty| faulty.differing_extents > 0).map(|faulty| faulty.drive).collect()
    }
}

/// The faults that a verification found in the replicas on one drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FaultyDrive {
    /// The drive that holds the replicas.
    pub drive: DriveId,
    /// The number of extents that match their checksums but differ from the newest replica.
    pub differing_extents: u64,
    /// The number of extents with bad blocks.
    pub corrupt_extents: u64,
    /// The offset of the first fault in the volume, in bytes.
    pub first_offset: u64,
}
