//! Queries on the replicated state: which drives have slow flushes, and which volumes avoid them
//! (`docs/design/placement.md#slow-drives`).
//!
//! A write waits for all replicas, so one slow drive sets a volume's latency. The leader compares the flush
//! latencies within each *pool* (a named set of drives), and commits a *mark* for each drive that is much
//! slower than the others. A volume with the property `latency=low` avoids marked drives. Its property may
//! also come from its class or project, which [`Layers`] resolves. A *branch* is one line of a volume's
//! history.
//!
//! Unlike a volume's *placement* (its pool and zones), avoidance is only the leader's preference. No command
//! is refused because of it, so a wrong measurement cannot block a rebuild.

use crate::state::MetaState;
use proto::{BranchId, DriveId, Span, VolumeId};
use schema::catalog::Layers;
use schema::properties::{Properties, Property};
use schema::rows::Placement;
use std::collections::{BTreeMap, BTreeSet};

/// A drive becomes slow when its latency exceeds both this multiple of its pool's reference and `SLOW_MIN`. It stays
/// slow down to half that limit, so that a drive near the limit does not keep changing sides.
const SLOW_FACTOR: u64 = 4;
const SLOW_MIN: Span = Span::millis(1);

/// The drives on which the new chunks of a volume should go.
pub struct Destination {
    /// The drives that are allowed.
    pub placement: Placement,
    /// The drives to use only if the others are too few.
    pub avoided: BTreeSet<DriveId>,
    /// Whether full drives may take the chunks of a new branch, because that replaces one which frees their space.
    pub admits_full: bool,
}

impl MetaState {
    /// Returns whether the drive, or the drive of which it is a slice, is marked as slow.
    pub fn is_slow(&self, drive: DriveId) -> bool {
        self.drive_placements.get(&self.whole_drive(drive)).is_some_and(|row| row.slow)
    }

    fn slow_slices(&self) -> impl Iterator<Item = DriveId> {
        let marked = self.drive_placements.iter().filter(|(_, row)| row.slow);
        marked.flat_map(|(drive, _)| self.slices_of(*drive))
    }

    fn avoided_by(&self, layers: &Layers) -> BTreeSet<DriveId> {
        if wants_low_latency(layers) { self.slow_slices().collect() } else { BTreeSet::new() }
    }

    /// Returns the slow drives and their slices if the branch's volume has `latency=low`, and otherwise none.
    pub fn avoided_drives(&self, branch: BranchId) -> BTreeSet<DriveId> {
        self.branches.get(&branch).map(|row| self.avoided_by(&self.layers_of(row.volume))).unwrap_or_default()
    }

    /// Returns the destination of an existing volume.
    pub fn destination(&self, volume: VolumeId) -> Destination {
        Destination {
            placement: self.placement(volume),
            avoided: self.avoided_by(&self.layers_of(volume)),
            admits_full: false,
        }
    }

    /// Returns the destination of the volume `name`, which is about to be created with its own properties `local`.
    pub fn new_destination(&self, name: &str, placement: &Placement, local: &Properties) -> Destination {
        let avoided = self.avoided_by(&self.layers(name, Some(local)));
        Destination { placement: placement.clone(), avoided, admits_full: false }
    }

    /// Returns the branches that have `latency=low` and a replica on a slow drive. Branches in the trash or from before
    /// a rollback are left out, because no guest writes them.
    pub fn slowed_branches(&self) -> BTreeSet<BranchId> {
        let uses = self.slow_slices().filter_map(|drive| self.branches_on(drive));
        let mut branches: BTreeSet<BranchId> = uses.flat_map(|uses| uses.keys().copied()).collect();
        branches.retain(|branch| {
            let volume = self.branches[branch].volume;
            self.volumes.get(&volume).is_some_and(|row| row.branch == *branch)
                && wants_low_latency(&self.layers_of(volume))
        });
        branches
    }

    /// Returns whether the branch's placement has a failure domain with a fast drive for each copy.
    pub fn fits_on_fast_drives(&self, branch: BranchId) -> bool {
        let domains = self.count_domains(&self.branch_placement(branch), &self.slow_slices().collect());
        self.branches.get(&branch).is_some_and(|row| domains >= usize::from(row.class.copies()))
    }

    /// Returns the whole drives whose mark contradicts their measured `latency`.
    ///
    /// The reference of a pool is the lower quartile of its unmarked drives. Unlike the median, that is a fast drive even
    /// if most are slow. A mark stays while the drive or the reference is unmeasured, as after a restart.
    pub fn misjudged_drives(&self, latency: impl Fn(DriveId) -> Option<Span>) -> Vec<DriveId> {
        let mut unmarked: BTreeMap<&str, Vec<Span>> = BTreeMap::new();
        for drive in self.whole_drives().filter(|drive| !self.is_slow(*drive)) {
            unmarked.entry(self.pool_of(drive)).or_default().extend(latency(drive));
        }
        for latencies in unmarked.values_mut() {
            latencies.sort_unstable();
        }
        let is_misjudged = |drive: &DriveId| {
            // A pool that consists of marked drives has nothing faster to offer.
            let Some(peers) = unmarked.get(self.pool_of(*drive)) else { return true };
            let (Some(own), Some(reference)) = (latency(*drive), peers.get(peers.len() / 4)) else {
                return false;
            };
            let limit = reference.0.saturating_mul(SLOW_FACTOR).max(SLOW_MIN.0);
            if self.is_slow(*drive) { own.0 <= limit / 2 } else { own.0 > limit }
        };
        self.whole_drives().filter(is_misjudged).collect()
    }
}

fn wants_low_latency(layers: &Layers) -> bool {
    layers.get(Property::Latency).is_some_and(|(value, _)| value.name() == Some("low"))
}
