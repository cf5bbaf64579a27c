//! BEYOND: what still holds for a chunk that has left the promise (`faults::promise`).
//!
//! LIN goes on checking such a chunk. If a block then goes back in time, it must hold data that was written to that very
//! block, in this volume or in one from which it inherits. Raft must also have recorded a loss, which fences the earlier
//! guests, unless a known exception says otherwise. The block's history then starts again from the value that was read.

use crate::cluster::disk::Block;
use crate::counts::{Beyond, Property};
use crate::faults::corruption::ChunkKey;
use crate::workload::layout::{block_at, locate_block};
use crate::world::World;
use history_checker::{Entry, OpKind, Rule, Value, Violation, VolumeNumber, ZERO};
use proto::message::View;
use proto::{BranchId, Epoch, Time};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub struct Losses {
    /// The volume to which each value was written.
    written_to: proto::Map<Value, VolumeNumber>,
    /// When Raft last recorded a loss for each branch, and in which epoch.
    recorded: BTreeMap<BranchId, (Time, Epoch)>,
    /// The chunks in which a block has gone back in time.
    observed: BTreeSet<ChunkKey>,
    /// The blocks of snapshots in which an outdated replica differs. A reader without a session may get them.
    spoiled: BTreeSet<(BranchId, u64)>,
}

impl Losses {
    pub fn note_write(&mut self, entry: &Entry) {
        if let Entry::Invoke { volume, kind: OpKind::Write { value, .. }, .. } = entry {
            self.written_to.insert(*value, *volume);
        }
    }

    /// Returns whether a session of `epoch` or a later one has had a loss recorded.
    pub fn is_recorded_since(&self, branch: BranchId, epoch: Epoch) -> bool {
        self.recorded.get(&branch).is_some_and(|(_, recorded)| *recorded >= epoch)
    }
}

impl World {
    /// Notes that Raft has recorded a possible loss, and has fenced the branch's guests.
    pub fn loss_recorded(&mut self, branch: BranchId) {
        let epoch = self.metad.state.branches()[&branch].epoch;
        self.properties.losses.recorded.insert(branch, (self.now, epoch));
        self.damage.loss_recorded(branch);
    }

    /// Finds the blocks in which the snapshots on outdated replicas differ from their images.
    pub fn note_spoiled_blocks(&mut self) {
        let mut spoiled = Vec::new();
        for (drive, (branch, chunk)) in self.promise.outdated() {
            let Some((host, disk)) = self.find_disk(drive) else { continue };
            let Some(store) = self.store(host, drive) else { continue };
            let config = self.metad.configuration(branch, chunk);
            let is_in_sync = config.is_some_and(|c| c.member(drive).is_some_and(proto::Member::in_sync));

            let images = self.properties.cuts.images.iter().filter(|((of, _), _)| *of == branch);
            for (&(_, generation), image) in images {
                if !is_in_sync && !store.serves_snapshot(branch, chunk, generation) {
                    continue;
                }
                for at in
                    self.volumes[image.volume].layout.each().map(locate_block).filter(|at| at.0 == chunk)
                {
                    let held = store.block(branch, chunk, at.1, View::At(generation), &disk.medium);
                    let held: Option<Block> = held.map(|(view, _)| self.block_of(branch, view));
                    if held.is_some() && held.as_ref() != image.own.get(&at) {
                        spoiled.push((branch, block_at(at)));
                    }
                }
            }
        }
        self.properties.losses.spoiled.extend(spoiled);
    }

    /// Returns whether a reader without a session may get old data for this block of the branch's snapshots.
    pub fn may_read_old_snapshot(&self, branch: BranchId, block: u64) -> bool {
        self.is_beyond_promise(branch, locate_block(block).0)
            || self.lineage(branch).any(|branch| self.properties.losses.spoiled.contains(&(branch, block)))
    }

    /// Judges a violation of the history. Returns false if it lies within the promise, so that the strong property fails.
    pub fn judge_beyond_promise(&mut self, violation: &Violation) -> bool {
        let &Violation { rule, volume, register, value, .. } = violation;
        let Some(owner) = self.volumes.iter().find(|owner| owner.number == volume) else { return false };
        let (Some(branch), Rule::Linearizable | Rule::Flush | Rule::Snapshot) = (owner.branch, rule) else {
            return false;
        };
        let block = owner.layout.block_of(register);
        let key = (branch, locate_block(block).0);
        let breach = self.promise.breach(key);
        let is_inherited =
            owner.parent.is_some_and(|parent| self.may_read_old_snapshot(parent.branch, block));
        if breach.is_none() && !is_inherited {
            return false;
        }

        self.counts.checked(Property::Beyond, 1);
        let writer = self.properties.losses.written_to.get(&value);
        let has_written = |branch| self.volume_of_branch(branch).map(|v| &self.volumes[v].number) == writer;
        if value != ZERO && !self.lineage(branch).any(has_written) {
            self.fail("BEYOND", format!("the data was written to another volume: {violation}"));
        }

        // Only the first loss is judged, because the checker cannot tell later ones from its consequences. The image of a
        // snapshot is read from the drives, before any client could see it.
        if self.properties.losses.observed.insert(key) {
            self.counts.beyond(Beyond::Losses, 1);
            let recorded_at = self.properties.losses.recorded.get(&branch).map(|(at, _)| *at);
            let is_unreported = breach.is_some_and(|b| !b.may_be_silent && recorded_at < Some(b.since));
            if is_unreported && !is_inherited && rule != Rule::Snapshot {
                self.fail("BEYOND", format!("Raft has recorded no loss: {violation}"));
            }
        }
        self.checker.restart_register(volume, register, value);
        true
    }
}
