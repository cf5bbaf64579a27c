//! KEPT: a copy that was dropped while all others were in doubt may be the only one with some flushed writes.
//!
//! Raft must record the possible loss before the survivors leave their doubt. If the copy returns with a flushed write that
//! the survivors lacked, blockd must record the loss and their drives, and must neither refill nor erase the copy
//! until the operator gives it up. No loss is reported for a chunk in which an in-sync replica has kept all flushed writes.

use crate::cluster::disk::Block;
use crate::cluster::net::index_of;
use crate::counts::{Beyond, Property};
use crate::faults::corruption::ChunkKey;
use crate::workload::layout::locate_block;
use crate::world::World;
use cluster::stored::Examined;
use proto::control::StoredReplica;
use proto::{ConfigNumber, DriveId, Epoch, ReplicaLocation, Version};
use std::collections::BTreeMap;

/// A block of a copy, with its contents, that was flushed but is newer than everything on the survivors.
type Proof = (u32, Block);

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// A session has proposed the drop, based on this configuration.
    Proposed(ConfigNumber),
    /// Raft has dropped the copy, which has not returned yet.
    Absent,
    Proven(Proof),
}

#[derive(Clone, Debug)]
struct DroppedCopy {
    location: ReplicaLocation,
    epoch: Epoch,
    survivors: Vec<ReplicaLocation>,
    /// The highest version that a survivor had, or had a watermark for.
    newest: Version,
    stage: Stage,
}

#[derive(Debug, Default)]
pub struct Kept(BTreeMap<(DriveId, ChunkKey), DroppedCopy>);

impl Kept {
    /// Expects nothing more of a drive's copies, because it has lost data or the operator has given them up.
    pub fn forget_drive(&mut self, drive: DriveId) {
        self.0.retain(|(of, _), _| *of != drive);
    }
}

impl World {
    /// Returns the blocks of the guest's region in a replica's head, each with its version.
    fn versions_of(&self, at: ReplicaLocation, (branch, chunk): ChunkKey) -> Option<Vec<(Proof, Version)>> {
        let layout = self.volumes[self.volume_of_branch(branch)?].layout;
        let blocks = layout.each().map(locate_block).filter(|(of, _)| *of == chunk);
        let read = |(_, block)| {
            let (held, version) =
                self.block_and_version(index_of(at.node), at.drive, branch, chunk, block)?;
            Some(((block, held), version))
        };
        blocks.map(read).collect()
    }

    fn durable_watermark(&self, at: ReplicaLocation, (branch, _): ChunkKey) -> Option<Version> {
        let store = self.store(index_of(at.node), at.drive).filter(|store| store.is_mounted())?;
        Some(store.branch(branch)?.watermarks.durable)
    }

    /// Returns the highest version that the replicas have or have a watermark for, if all can be examined.
    pub(super) fn newest_version(&self, replicas: &[ReplicaLocation], key: ChunkKey) -> Option<Version> {
        let mut newest = Version::ZERO;
        for &at in replicas {
            let versions = self.versions_of(at, key)?.into_iter().map(|(_, version)| version);
            newest = versions.fold(newest.max(self.durable_watermark(at, key)?), Version::max);
        }
        Some(newest)
    }

    /// Returns a block of the replica that is newer than `newest`, and that its durable watermark covers.
    pub(super) fn flushed_write_above(
        &self,
        at: ReplicaLocation,
        key: ChunkKey,
        newest: Version,
    ) -> Option<Proof> {
        let durable = self.durable_watermark(at, key)?;
        let is_proof = |((_, held), version): &(Proof, Version)| {
            matches!(held, Block::Data(_))
                && version.epoch == durable.epoch
                && (newest.next()..=durable).contains(version)
        };
        self.versions_of(at, key)?.into_iter().find(is_proof).map(|(proof, _)| proof)
    }

    /// Notes the proposal of a session of `epoch` to go on with survivors that are all in doubt.
    pub(super) fn watch_dropped_copy(
        &mut self,
        (key, from, epoch): (ChunkKey, ConfigNumber, Epoch),
        location: ReplicaLocation,
        survivors: &[ReplicaLocation],
    ) {
        if let Some(newest) = self.newest_version(survivors, key) {
            let survivors = survivors.to_vec();
            let copy = DroppedCopy { location, epoch, survivors, newest, stage: Stage::Proposed(from) };
            self.properties.kept.0.insert((location.drive, key), copy);
        }
    }

    /// Follows the dropped copies. Runs after each mount and change of a configuration, and periodically.
    pub fn check_dropped_copies(&mut self) {
        for ((drive, key), mut copy) in std::mem::take(&mut self.properties.kept.0) {
            // The head of a deleted or rolled-back volume is freed, and a restored metad knows nothing of the drop.
            let is_needed = self.volume_of_branch(key.0).and_then(|volume| self.branch_of(volume)).is_some();
            if is_needed
                && !self.metad.state.is_frozen(key.0)
                && let Some(stage) = self.follow_copy(key, &copy)
            {
                copy.stage = stage;
                self.properties.kept.0.insert((drive, key), copy);
            }
        }
    }

    /// Returns `None` once nothing more is expected of the copy.
    fn follow_copy(&mut self, key: ChunkKey, copy: &DroppedCopy) -> Option<Stage> {
        let (branch, chunk) = key;
        let at = copy.location;
        match copy.stage {
            Stage::Proposed(from) => {
                let config = self.metad.configuration(branch, chunk)?;
                if config.number == from {
                    return Some(copy.stage);
                }
                let remaining = config.in_sync().map(|member| member.location);
                (config.number == from.next() && remaining.eq(copy.survivors.iter().copied()))
                    .then_some(Stage::Absent)
            }
            Stage::Absent => {
                let is_trusted = copy.survivors.iter().any(|survivor| !self.reports_doubt(*survivor, branch));
                if is_trusted && !self.properties.losses.is_recorded_since(branch, copy.epoch) {
                    self.fail(
                        "EVIDENCE",
                        format!("{branch} has recovered, but Raft knows of no possible loss"),
                    );
                }
                if self.durable_watermark(at, key).is_none() {
                    return Some(Stage::Absent);
                }
                self.counts.checked(Property::Kept, 1);
                let proof = self.flushed_write_above(at, key, copy.newest)?;
                self.counts.beyond(Beyond::Proofs, 1);
                self.trace.note(self.now, || format!("{} proves a loss in {branch} {chunk}", at.drive));
                Some(Stage::Proven(proof))
            }
            Stage::Proven((block, held)) => {
                // The operator has accepted the copy after losing the survivors, so its writes are no longer lost.
                if self.metad.configuration(branch, chunk)?.in_sync().all(|member| member.location == at) {
                    return None;
                }
                let is_mounted =
                    self.store(index_of(at.node), at.drive).is_some_and(store::Store::is_mounted);
                if is_mounted && self.stored_block(at, branch, chunk, block) != Some(held) {
                    let text = format!("{} had the only flushed block {block} of {branch} {chunk}", at.drive);
                    self.fail("KEPT", text + ", and was refilled or erased");
                }
                Some(copy.stage)
            }
        }
    }

    /// Returns whether the drive has a copy that proves a loss, and Raft has yet to record that loss or a survivor's drive.
    pub fn has_unreported_proof(&self, drive: DriveId) -> bool {
        let state = &self.metad.state;
        let is_recorded = |at: &ReplicaLocation| state.has_lost_flushes(at.drive) || self.is_gone(at.drive);
        self.properties.kept.0.iter().any(|(&(of, (branch, chunk)), copy)| {
            let replica = StoredReplica { branch, chunk, incarnation: copy.location.incarnation };
            let is_reported = || state.proves_loss(drive, &replica) && copy.survivors.iter().all(is_recorded);
            of == drive && matches!(copy.stage, Stage::Proven(_)) && !is_reported()
        })
    }

    /// Checks the losses that Raft has just recorded on the word of an examination.
    pub fn check_reported_losses(&mut self, examined: &Examined) {
        let drive = examined.drive;
        for replica in examined.results.iter().map(|result| result.replica) {
            let StoredReplica { branch, chunk, .. } = replica;
            if self.metad.state.proves_loss(drive, &replica) && self.promise.breach((branch, chunk)).is_none()
            {
                self.fail(
                    "KEPT",
                    format!("{drive} reports a loss in {branch} {chunk}, which has lost nothing"),
                );
            }
        }
    }
}
