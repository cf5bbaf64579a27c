//! The limits on a volume's I/O.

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
