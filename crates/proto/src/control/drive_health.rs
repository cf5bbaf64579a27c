//! A drive's report on its errors and its scrubs. metad keeps the lasting record, because a failing drive cannot.

use crate::{JobId, MountId};
use serde::{Deserialize, Serialize};

/// Totals that only grow, so a lost or repeated heartbeat does no harm.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DriveCounts {
    /// The reads that the device has failed or never completed.
    pub read_errors: u64,
    /// The writes and flushes that the device has failed or never completed.
    pub write_errors: u64,
    /// The blocks and metadata pages that did not match their checksums.
    pub checksum_errors: u64,
    /// The bad blocks that were rewritten from other replicas.
    pub repaired_blocks: u64,
    /// The scrub passes that have ended.
    pub scrub_passes: u64,
    /// The bad blocks that the scrub has read, whether or not they were known.
    pub scrub_findings: u64,
}

impl std::ops::Add for DriveCounts {
    type Output = DriveCounts;

    fn add(self, other: DriveCounts) -> DriveCounts {
        DriveCounts {
            read_errors: self.read_errors + other.read_errors,
            write_errors: self.write_errors + other.write_errors,
            checksum_errors: self.checksum_errors + other.checksum_errors,
            repaired_blocks: self.repaired_blocks + other.repaired_blocks,
            scrub_passes: self.scrub_passes + other.scrub_passes,
            scrub_findings: self.scrub_findings + other.scrub_findings,
        }
    }
}

/// A scrub pass that an administrator has started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RequestedScrub {
    /// The job that has asked for the pass.
    pub job: JobId,
    /// The number of bad blocks that the pass has read.
    pub bad_blocks: u64,
    /// Whether the pass is complete.
    pub has_ended: bool,
}

/// The errors and scrubs of one drive in a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DriveHealth {
    /// The mount at which `counts` began from zero.
    pub since: MountId,
    /// The totals of that mount and of the later ones in the same process.
    pub counts: DriveCounts,
    /// The state of the latest [`WatchUpdate::ScrubJob`](super::WatchUpdate::ScrubJob) in this mount.
    pub requested_scrub: Option<RequestedScrub>,
    /// Whether this mount has scrubbed all data, so that its damage reports omit nothing that an earlier one knew.
    pub is_scrubbed: bool,
    /// Whether an earlier mount in the same process has failed.
    pub is_remounted: bool,
    /// The boot id of the host's kernel.
    pub boot_id: [u8; 16],
}
