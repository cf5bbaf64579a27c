//! The account of the chunks that the faults have taken beyond what blockd promises to survive.
//!
//! No fault is spared or undone. Instead, this module follows which replicas have lost flushed data. A flushed write is
//! promised to survive while one in-sync replica has kept it. A chunk *leaves the promise* when none has, or in one of the
//! cases of `docs/internals/consistency.md#drives-that-ignore-flushes`. `properties::beyond` has the checks that remain.

use crate::cluster::net::{HostIndex, index_of};
use crate::counts::Beyond;
use crate::faults::corruption::ChunkKey;
use crate::world::World;
use proto::{BranchId, ChunkIndex, Configuration, DriveId, ReplicaLocation, Time};
use std::collections::BTreeMap;

/// The chunks in which guests have their regions. The others are empty, and have nothing to lose.
const USED_CHUNKS: [ChunkIndex; 2] = [ChunkIndex(0), ChunkIndex(1)];

/// The time at which a chunk left the promise, and what blockd can know of it.
#[derive(Clone, Copy, Debug)]
pub struct Breach {
    pub since: Time,
    /// A known exception lets a loss go unreported.
    pub may_be_silent: bool,
}

#[derive(Debug, Default)]
pub struct Promise {
    /// The *outdated* replicas: their drives have lost flushed writes, and they have not been resynced or compared since.
    /// The flag says whether the drive has been mounted again.
    outdated: BTreeMap<(DriveId, ChunkKey), bool>,
    breaches: BTreeMap<ChunkKey, Breach>,
}

impl Promise {
    pub fn is_outdated(&self, drive: DriveId, key: ChunkKey) -> bool {
        self.outdated.contains_key(&(drive, key))
    }

    pub fn outdated(&self) -> impl Iterator<Item = (DriveId, ChunkKey)> {
        self.outdated.keys().copied()
    }

    pub fn breach(&self, key: ChunkKey) -> Option<Breach> {
        self.breaches.get(&key).copied()
    }

    /// Records that a resync has given the replica all data.
    pub fn resynced(&mut self, drive: DriveId, key: ChunkKey) {
        self.outdated.remove(&(drive, key));
    }

    fn has_returned(&self, drive: DriveId, key: ChunkKey) -> bool {
        self.outdated.get(&(drive, key)) == Some(&true)
    }
}

impl World {
    fn used_chunks(&self) -> Vec<ChunkKey> {
        let branches = self.metad.state.branches().keys();
        branches.flat_map(|branch| USED_CHUNKS.map(|chunk| (*branch, chunk))).collect()
    }

    /// Returns whether a drive is destroyed, refused for good or replaced.
    pub fn is_gone(&self, drive: DriveId) -> bool {
        self.find_disk(drive).is_none_or(|(_, disk)| disk.is_unusable)
    }

    /// Returns whether an installed drive has at some time lost writes that it had reported as flushed.
    pub fn has_lost_flushed(&self, drive: DriveId) -> bool {
        self.find_disk(drive).is_some_and(|(_, disk)| disk.has_lost_flushed)
    }

    /// Returns a branch and the branches from which it has ever inherited.
    pub fn lineage(&self, branch: BranchId) -> impl Iterator<Item = BranchId> {
        std::iter::successors(Some(branch), |branch| {
            Some(self.volumes[self.volume_of_branch(*branch)?].parent?.branch)
        })
    }

    /// Returns whether the chunk, or one from which it inherits, has left the promise.
    pub fn is_beyond_promise(&self, branch: BranchId, chunk: ChunkIndex) -> bool {
        let breaches = &self.promise.breaches;
        !breaches.is_empty() && self.lineage(branch).any(|branch| breaches.contains_key(&(branch, chunk)))
    }

    /// Records that a drive has lost flushed writes, or all its data.
    pub fn drive_lost_data(&mut self, drive: DriveId) {
        for key in self.used_chunks() {
            self.promise.outdated.entry((drive, key)).or_insert(false);
            self.damage.void_promotion(key, drive);
        }
        self.last_copies_endangered(drive);
        self.properties.kept.forget_drive(drive);
        self.assess_promise();
    }

    /// Notes the outdated replicas that have returned, and forgets those that are gone or that blockd trusts again. SAME
    /// and VIEWS check the latter from then on.
    pub fn review_outdated(&mut self) {
        for (drive, key) in Vec::from_iter(self.promise.outdated()) {
            let (branch, chunk) = key;
            let Some((host, _)) = self.find_disk(drive).filter(|(_, disk)| !disk.is_unusable) else {
                self.promise.outdated.remove(&(drive, key));
                continue;
            };
            let Some(store) = self.store(host, drive).filter(|store| store.is_mounted()) else { continue };

            let config = self.metad.configuration(branch, chunk).filter(|config| config.number.0 > 0);
            let member = config.as_ref().and_then(|config| config.member(drive));
            let is_resolved = match member.filter(|member| member.in_sync()) {
                Some(member) => !self.in_doubt(member.location, branch),
                None => store.replica(branch, chunk).is_none(),
            };
            if is_resolved {
                self.promise.outdated.remove(&(drive, key));
            } else {
                self.promise.outdated.insert((drive, key), true);
            }
        }
        self.assess_promise();
    }

    /// Returns the in-sync replicas that have kept all flushed writes.
    fn keepers(&self, key: ChunkKey, config: &Configuration) -> Vec<ReplicaLocation> {
        let has_kept =
            |at: &ReplicaLocation| !self.is_gone(at.drive) && !self.promise.is_outdated(at.drive, key);
        config.in_sync().map(|member| member.location).filter(has_kept).collect()
    }

    /// Returns whether a replica's own record still calls it stale.
    pub fn is_unpromoted(&self, location: ReplicaLocation, (branch, chunk): ChunkKey) -> bool {
        let store = self.store(index_of(location.node), location.drive);
        let own = store.and_then(|store| store.configuration(branch, chunk)?.member(location.drive));
        own.is_some_and(|member| !member.in_sync())
    }

    /// Finds the chunks that have left the promise through the latest fault or change of a configuration.
    pub fn assess_promise(&mut self) {
        for key in self.used_chunks() {
            let Some(config) = self.metad.configuration(key.0, key.1) else { continue };
            let keepers = self.keepers(key, &config);
            if config.number.0 == 0 || keepers.len() == config.in_sync_count() {
                continue;
            }

            // Exception: the replicas with the write are dropped after the outdated one has left its doubt.
            let has_returned = config.in_sync().any(|m| self.promise.has_returned(m.location.drive, key));
            let has_outdated = config.in_sync().any(|m| self.promise.is_outdated(m.location.drive, key));
            if keepers.is_empty() {
                self.leave_promise(key, has_returned, "no in-sync replica has kept its flushed writes");
            } else if has_outdated && keepers.iter().all(|keeper| self.is_unpromoted(*keeper, key)) {
                self.leave_promise(key, true, "the only replica with its writes has just been resynced");
            }
        }
    }

    /// Finds the chunks that leave the promise because `host` fails while an outdated replica is back but not dropped.
    ///
    /// A write or a rewrite may have made that replica's old data look recent. That matters only if no replica that has
    /// kept power overrules it, or if two outdated replicas agree.
    pub fn assess_second_failure(&mut self, host: HostIndex) {
        for key in self.used_chunks() {
            let (branch, chunk) = key;
            let Some(config) = self.metad.configuration(branch, chunk) else { continue };
            let returned =
                config.in_sync().filter(|m| self.promise.has_returned(m.location.drive, key)).count();
            let is_involved = self.session(host, branch).is_some()
                || config.in_sync().any(|member| index_of(member.location.node) == host);
            if returned == 0 || !is_involved {
                continue;
            }

            let keepers = self.keepers(key, &config);
            if returned > 1 || keepers.iter().all(|at| self.damage.is_damaged(branch, chunk, at.drive)) {
                self.leave_promise(key, true, "a second failure came before an outdated replica was dropped");
            }
        }
    }

    /// Takes all chunks of a branch out of the promise, on the operator's word.
    pub fn give_up_promise(&mut self, branch: BranchId) {
        for chunk in USED_CHUNKS {
            self.leave_promise((branch, chunk), false, "the operator has confirmed a rescue");
        }

        // A rescue also sets aside replicas of chunks that no guest uses. The statistics do not count those.
        for (chunk, _) in self.metad.configurations(branch) {
            let breach = Breach { since: self.now, may_be_silent: false };
            self.promise.breaches.entry((branch, chunk)).or_insert(breach);
        }
    }

    fn leave_promise(&mut self, key: ChunkKey, may_be_silent: bool, why: &str) {
        if self.promise.breaches.contains_key(&key) {
            return;
        }
        if self.promise.breaches.is_empty() {
            self.counts.beyond(Beyond::Runs, 1);
        }
        self.counts.beyond(Beyond::Chunks, 1);
        self.trace.note(self.now, || format!("{} {} leaves the promise: {why}", key.0, key.1));
        self.promise.breaches.insert(key, Breach { since: self.now, may_be_silent });
    }

    /// Counts the chunks that could have left the promise during the run.
    pub fn count_used_chunks(&mut self) {
        self.counts.beyond(Beyond::AllChunks, (self.volumes.len() * USED_CHUNKS.len()) as u64);
    }
}
