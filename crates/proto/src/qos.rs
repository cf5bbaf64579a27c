//! The limits on a volume's I/O.

use crate::ids::VolumeId;
use serde::{Deserialize, Serialize};

/// The rates at which the guests of one volume may submit requests on a node. The default imposes no limit.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Reads and writes per second, or 0 for no limit.
    pub iops: u64,
    /// Bytes read and written per second, or 0 for no limit.
    pub bytes_per_second: u64,
    /// For how many milliseconds an unused rate may be saved up and spent later.
    pub burst_ms: u64,
}

impl Limits {
    /// Returns whether any rate is limited.
    pub const fn is_limited(&self) -> bool {
        self.iops > 0 || self.bytes_per_second > 0
    }
}

/// Brings a node's table of limits up to date. Every node knows the limits of all volumes, so that they are in force
/// before a guest opens a volume or snapshot there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LimitsUpdate {
    /// Whether this is the whole table, so that the volumes that it omits have no limits.
    pub complete: bool,
    /// The volumes with their new limits. The default value removes a volume from the table.
    pub volumes: Vec<(VolumeId, Limits)>,
}
