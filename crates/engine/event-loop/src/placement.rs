//! Assigns the drives to the shards.
//!
//! A *shard* is one event loop thread. blockd asks [`Placement::assign`] before each mount. A device can be divided into
//! *slices*, which count as drives and go to different shards where possible, so that several cores serve the device.
//!
//! A drive keeps its shard for the life of the process, because that shard remembers whether the drive has failed.

use proto::DriveId;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

struct Assignment {
    shard: u8,
    /// The path of the device, which its slices share. It is `None` after the drive was removed from the cluster.
    path: Option<PathBuf>,
}

/// The shard of each drive that this process has tried to mount.
#[derive(Default)]
pub struct Placement(BTreeMap<DriveId, Assignment>);

impl Placement {
    /// Returns the shard, out of `count`, for the drive or slice on the device at `path`. A new one goes to the shard
    /// with the fewest slices of that device, and then the fewest drives.
    pub fn assign(&mut self, drive: DriveId, path: &Path, count: u8) -> u8 {
        // The pairs are compared in order, so the number of drives only breaks a tie.
        let load = |shard: &u8| {
            let own = self.0.values().filter(|entry| entry.shard == *shard);
            let paths = own.filter_map(|entry| entry.path.as_deref());
            let slices_of_device = paths.clone().filter(|other| *other == path).count();
            (slices_of_device, paths.count())
        };
        let shard = self.shard_of(drive).or_else(|| (0..count).min_by_key(load)).unwrap_or(0);
        self.0.insert(drive, Assignment { shard, path: Some(path.into()) });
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
            entry.path = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_separated_and_a_drive_keeps_its_shard() {
        let mut placement = Placement::default();
        let mut assign = |drive, path: &str| placement.assign(DriveId(drive), Path::new(path), 2);
        // The slices of two devices arrive interleaved.
        assert_eq!([assign(1, "a"), assign(11, "b"), assign(2, "a"), assign(12, "b")], [0, 1, 1, 0]);
        assert_eq!([assign(20, "c"), assign(20, "d"), assign(21, "e")], [0, 0, 1]);
        placement.release(DriveId(21));
        assert_eq!(placement.assign(DriveId(22), Path::new("e"), 2), 1);
    }
}
