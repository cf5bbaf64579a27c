//! Decides whether a replica proves that the others have lost flushed writes
//! (`docs/internals/consistency.md#examining-the-absent-replica`).
//!
//! After a power failure, a chunk may go on with its *survivors*, and without a replica that stays absent. A survivor's
//! drive may have lost flushed writes without noticing it. Once the volume has been written again, a comparison of
//! contents could not show that. The session therefore describes the survivors by the versions of their extents, in a
//! [`Baseline`], and every other replica is *examined* against it before it is refilled or erased.
//!
//! The examination needs a *durable watermark*, a version up to which all in-sync replicas have confirmed a flush.
//! Without one, the survivors' lack of a write is the ordinary result of a power failure.
//!
//! Everything here has the feature level [`V0_4`](crate::compat::FeatureLevel::V0_4).

use crate::{DriveId, Epoch, Generation, Version};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The most runs in [`Holdings`]. Raft stores them for every chunk that goes on without a replica.
pub const RUNS_MAX: usize = 16;
/// The most ranges in [`LostExtents`].
pub const LOST_RANGES_MAX: usize = 16;

/// A summary of the writes that some replicas of a chunk have. It may include writes that they lack, but never omits
/// one that they have, so that no sound drive is blamed.
///
/// A drive that loses flushed writes loses the end of its journal. Concurrent writes reach the journal in any order, so
/// the newest version alone would hide the loss of a slightly older one. The newest writes are therefore listed.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Holdings {
    /// The replicas are taken to have every write up to this version.
    floor: Version,
    /// Up to [`RUNS_MAX`] runs of extents, each with its version. These are all the writes above `floor`.
    runs: Vec<(Range<u32>, Version)>,
}

impl Holdings {
    /// Returns the holdings of a replica whose drive has stored the watermark `durable`, and which has the `runs` of
    /// extents above it.
    pub fn new(durable: Version, runs: impl IntoIterator<Item = (Range<u32>, Version)>) -> Holdings {
        let mut holdings = Holdings { floor: durable, runs: Vec::new() };
        for (extents, version) in runs {
            holdings.add(extents, version);
        }
        holdings
    }

    /// Adds a run of extents. If there are too many, the floor rises to cover the oldest.
    pub fn add(&mut self, extents: Range<u32>, version: Version) {
        let run = (extents, version);
        if version <= self.floor || self.runs.contains(&run) {
            return;
        }

        self.runs.push(run);
        if self.runs.len() > RUNS_MAX {
            let oldest = self.runs.iter().map(|(_, version)| *version).min().expect("a run was just added");
            self.raise_floor(oldest);
        }
    }

    /// Includes every write up to `version`.
    pub fn raise_floor(&mut self, version: Version) {
        self.floor = self.floor.max(version);
        self.runs.retain(|(_, version)| *version > self.floor);
    }

    /// Includes the writes of another replica.
    pub fn merge(&mut self, other: &Holdings) {
        self.raise_floor(other.floor);
        for (extents, version) in &other.runs {
            self.add(extents.clone(), *version);
        }
    }

    /// Returns the version up to which no write is [lacking](Self::lacks).
    pub fn floor(&self) -> Version {
        self.floor
    }

    /// Returns whether the replicas have neither the write with this version to `extent`, nor a newer one to it.
    pub fn lacks(&self, extent: u32, version: Version) -> bool {
        let is_held = |(extents, held): &(Range<u32>, Version)| extents.contains(&extent) && *held >= version;
        version > self.floor && !self.runs.iter().any(is_held)
    }

    /// Returns whether the value is within its limits. The receiver of a message checks that.
    pub fn is_valid(&self) -> bool {
        self.runs.len() <= RUNS_MAX
    }
}

/// The state in which a session has found the survivors of one chunk.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Baseline {
    /// The epoch of that session.
    pub epoch: Epoch,
    /// The survivors' drives.
    pub drives: Vec<DriveId>,
    /// The writes that at least one survivor had.
    pub holdings: Holdings,
    /// The highest committed watermark of the survivors.
    pub committed: Version,
    /// The highest durable watermark of any drive of the branch that has responded to the session.
    pub durable: Version,
    /// The newest generation that the volume or a snapshot reads. The survivors may have freed the later ones.
    pub last_generation: Generation,
}

/// The facts about a replica that is examined.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Examinee {
    /// Whether the replica was in-sync together with the survivors. Otherwise it had become stale earlier.
    pub was_in_sync: bool,
    /// The durable watermark that its drive has stored.
    pub durable: Version,
}

impl Examinee {
    /// Describes a replica that metad lists as `was_in_sync` together with the survivors.
    ///
    /// If its drive has no record of its promotion, it counts as stale. It may have lost the data of its resync, and with
    /// the new watermark it would then present an old write that was never flushed as a lost one.
    pub fn new(was_in_sync: bool, is_unpromoted: bool, durable: Version) -> Examinee {
        Examinee { was_in_sync: was_in_sync && !is_unpromoted, durable }
    }
}

impl Baseline {
    /// Returns whether the examinee's data in one extent and generation, which has `version`, is a flushed write that
    /// the survivors lacked.
    ///
    /// The caller must pass only layers with data. A discard proves nothing, because a replica that was resynced from
    /// one that has already forgotten the discard has no trace of it.
    pub fn is_lost(&self, examinee: Examinee, extent: u32, generation: Generation, version: Version) -> bool {
        if generation > self.last_generation || !self.holdings.lacks(extent, version) {
            return false;
        }

        // A watermark of the session that went on, or of a later one, says nothing about the examinee's old writes.
        let watermarks = [examinee.durable, self.durable].into_iter();
        let mut covering = watermarks.filter(|durable| durable.epoch < self.epoch && version <= *durable);
        if examinee.was_in_sync {
            return covering.next().is_some();
        }

        // A stale replica may have a write that was never acknowledged, and that the next epoch has passed over. It may
        // also have data that was discarded later. A survivor that was resynced after that has no trace of the discard
        // and may not have a durable watermark yet, but it has the committed one.
        covering.any(|durable| durable.epoch == version.epoch) && version > self.committed
    }
}

/// The extents of one chunk in which an examination has found lost writes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LostExtents {
    /// The number of those extents. Zero means that the replica proves no loss.
    pub count: u32,
    /// Up to [`LOST_RANGES_MAX`] ascending ranges that enclose them. Only the last can include other extents too.
    pub ranges: Vec<Range<u32>>,
}

impl LostExtents {
    /// Adds an extent, which must be above all earlier ones.
    pub fn push(&mut self, extent: u32) {
        self.count += 1;
        let is_full = self.ranges.len() == LOST_RANGES_MAX;
        match self.ranges.last_mut() {
            Some(last) if last.end == extent || is_full => last.end = extent + 1,
            _ => self.ranges.push(extent..extent + 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: Generation = Generation(1);

    fn version(epoch: u32, seq: u64) -> Version {
        Version::new(Epoch(epoch), seq)
    }

    /// The survivors have stored the watermark 2.10, and have the write 2.12 in extent 1.
    fn baseline() -> Baseline {
        let holdings = Holdings::new(version(2, 10), [(1..2, version(2, 12))]);
        let committed = version(2, 10);
        Baseline { epoch: Epoch(3), holdings, committed, last_generation: HEAD, ..Baseline::default() }
    }

    fn in_sync(durable: Version) -> Examinee {
        Examinee { was_in_sync: true, durable }
    }

    #[test]
    fn only_a_write_below_a_durable_watermark_is_lost() {
        let examinee = in_sync(version(2, 14));
        assert!(baseline().is_lost(examinee, 0, HEAD, version(2, 14)));
        assert!(!baseline().is_lost(examinee, 0, HEAD, version(2, 15)));
        assert!(!baseline().is_lost(examinee, 0, HEAD, version(2, 10)));
        assert!(!baseline().is_lost(examinee, 0, Generation(2), version(2, 14)));
    }

    #[test]
    fn a_newer_write_hides_the_loss_only_in_its_own_extent() {
        let examinee = in_sync(version(2, 12));
        assert!(baseline().is_lost(examinee, 0, HEAD, version(2, 11)));
        assert!(!baseline().is_lost(examinee, 1, HEAD, version(2, 11)));
    }

    #[test]
    fn a_watermark_from_after_the_power_failure_proves_nothing() {
        assert!(!baseline().is_lost(in_sync(version(3, 5)), 0, HEAD, version(2, 14)));
    }

    #[test]
    fn a_stale_replica_needs_a_watermark_of_the_same_epoch() {
        let baseline = Baseline { epoch: Epoch(4), ..baseline() };
        let stale = |durable| Examinee { was_in_sync: false, durable };
        assert!(baseline.is_lost(stale(version(2, 14)), 0, HEAD, version(2, 14)));
        assert!(!baseline.is_lost(stale(version(3, 1)), 0, HEAD, version(2, 14)));
        assert!(baseline.is_lost(in_sync(version(3, 1)), 0, HEAD, version(2, 14)));
    }

    #[test]
    fn holdings_with_too_many_runs_still_include_every_write() {
        let writes = || (1..100_u32).map(|extent| (extent, version(2, u64::from(extent * 37 % 100))));
        let runs = writes().map(|(extent, version)| (extent..extent + 1, version));
        let holdings = Holdings::new(Version::ZERO, runs);

        assert!(holdings.is_valid());
        assert!(writes().all(|(extent, version)| !holdings.lacks(extent, version)));
        assert!(holdings.lacks(0, version(2, 99)));
    }

    #[test]
    fn the_last_range_encloses_the_extents_beyond_the_limit() {
        let mut lost = LostExtents::default();
        for extent in [0, 1].into_iter().chain((3..100).step_by(2)) {
            lost.push(extent);
        }
        assert_eq!((lost.count, lost.ranges.len()), (51, LOST_RANGES_MAX));
        assert_eq!((&lost.ranges[0], &lost.ranges[LOST_RANGES_MAX - 1]), (&(0..2), &(31..100)));
    }
}
