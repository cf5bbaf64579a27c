//! Shards: the threads among which a node divides its drives and volumes.
//!
//! See `docs/design/event-loop.md#shards`.

use crate::ids::BranchId;
use crate::limits::SHARDS_MAX;
use serde::{Deserialize, Serialize};

/// 2^64 divided by the golden ratio, the multiplier of Fibonacci hashing (Knuth, TAOCP volume 3, section 6.4).
const FIBONACCI: u64 = 0x9e37_79b9_7f4a_7c15;

/// Identifies one of the shards of a blockd process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardId {
    /// The shard's position, from 0 to `count - 1`.
    pub index: u8,
    /// The number of shards in the process, from 1 to [`SHARDS_MAX`].
    pub count: u8,
}

impl Default for ShardId {
    fn default() -> ShardId {
        ShardId::ONLY
    }
}

impl ShardId {
    /// The shard of a process that has only one.
    pub const ONLY: ShardId = ShardId { index: 0, count: 1 };

    /// Returns the index of the shard, out of `count`, that runs the sessions and snapshot readers of `branch`.
    ///
    /// Other nodes and metad compute this too, so it must never change. Consecutive IDs spread evenly. Unlike with a
    /// remainder, so does every second or fourth ID, as when all VMs have the same number of disks and only one is busy.
    ///
    /// ```
    /// use proto::{BranchId, ShardId};
    /// assert_eq!([1, 2, 3, 4].map(|id| ShardId::index_of(BranchId(id), 2)), [1, 0, 1, 0]);
    /// ```
    pub fn index_of(branch: BranchId, count: u8) -> u8 {
        let fraction = branch.0.wrapping_mul(FIBONACCI) >> 32;
        u8::try_from((fraction * u64::from(count)) >> 32).expect("the index is below the count")
    }

    /// Returns whether this shard runs the sessions and snapshot readers of `branch`.
    pub fn owns(self, branch: BranchId) -> bool {
        ShardId::index_of(branch, self.count) == self.index
    }

    /// Returns whether both fields are within their ranges.
    pub fn is_valid(self) -> bool {
        self.index < self.count && self.count <= SHARDS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn branches_spread_evenly_whatever_their_stride() {
        for count in 1..=SHARDS_MAX {
            for stride in 1..=8 {
                let mut owned = vec![0; usize::from(count)];
                for n in 0..u64::from(count) * 50 {
                    owned[usize::from(ShardId::index_of(BranchId(1 + n * stride), count))] += 1;
                }
                assert!(owned.iter().all(|n| (45..=55).contains(n)), "stride {stride}: {owned:?}");
            }
        }
    }
}
