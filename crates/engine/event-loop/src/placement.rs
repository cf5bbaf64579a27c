//! Assigns the drives to the shards.
//!
//! A *shard* is one event loop thread. blockd asks [`Placement::assign`] before each mount. A device can be divided into
//! *slices*, which count as drives and go to different shards where possible, so that several cores serve the device.
//! Slices and shards are matched in order, because metad relies on that when it places a volume's replicas near the
//! shard of its session (`docs/design/placement.md#one-slice-per-volume`).
//!
//! A drive keeps its shard for the life of the process, because that shard remembers whether the drive has failed.

use proto::{DriveId, ShardId};
use std::collections::BTreeMap;

struct Assignment {
    shard: u8,
    /// False after the drive was removed from the cluster.
    is_used: bool,
}

/// The shard of each drive that this process has tried to mount.
#[derive(Default)]
pub struct Placement(BTreeMap<DriveId, Assignment>);

impl Placement {
    /// Returns the shard, out of `count`, for a drive that has the position `slice` among the slices of its device. Each
    /// position has its own part of the shards, and a new drive goes to the one with the fewest drives.
    pub fn assign(&mut self, drive: DriveId, slice: ShardId, count: u8) -> u8 {
        let boundary = |index: u8| {
            u8::try_from(u16::from(index) * u16::from(count) / u16::from(slice.count))
                .expect("at most `count`")
        };
        let part = boundary(slice.index)..boundary(slice.index + 1);
        let load =
            |shard: &u8| self.0.values().filter(|entry| entry.is_used && entry.shard == *shard).count();

        // The part is empty if there are more slices than shards.
        let shard = self.shard_of(drive).or_else(|| part.clone().min_by_key(load)).unwrap_or(part.start);
        self.0.insert(drive, Assignment { shard, is_used: true });
        shard
    }

    /// Returns the shard of a drive that was assigned.
    #[must_use]
    pub fn shard_of(&self, drive: DriveId) -> Option<u8> {
        self.0.get(&drive).map(|entry| entry.shard)
    }

    /// Stops counting a drive that was removed from the cluster as load.
    pub fn release(&mut self, drive: DriveId) {
        if let Some(entry) = self.0.get_mut(&drive) {
            entry.is_used = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_branch_and_its_slice_meet_on_one_shard() {
        for (count, slices) in [(4, 4), (2, 4), (1, 4), (2, 2), (4, 8)] {
            let mut placement = Placement::default();
            for branch in (1..100).map(proto::BranchId) {
                let slice = ShardId { index: ShardId::index_of(branch, slices), count: slices };
                let shard = placement.assign(DriveId(slice.index.into()), slice, count);
                assert_eq!(shard, ShardId::index_of(branch, count), "{slices} slices on {count} shards");
            }
        }
    }

    #[test]
    fn drives_are_spread_over_the_shards_and_keep_theirs() {
        let mut placement = Placement::default();
        let mut assign = |drive, index| placement.assign(DriveId(drive), ShardId { index, count: 2 }, 4);
        assert_eq!([assign(1, 0), assign(11, 0), assign(2, 1), assign(12, 1)], [0, 1, 2, 3]);

        let mut assign = |drive| placement.assign(DriveId(drive), ShardId::ONLY, 4);
        assert_eq!([assign(20), assign(20), assign(21)], [0, 0, 1]);
        placement.release(DriveId(21));
        assert_eq!(placement.assign(DriveId(22), ShardId::ONLY, 4), 1);
    }
}
