//! LAST: blockd never erases or overwrites the only intact version of a block.
//!
//! Unless a fault may have destroyed that version (`faults::corruption`), a block that is unreadable on all in-sync
//! replicas must be intact on a stale replica, or on one that has left the chunk. This covers every way in which a replica
//! could lose the block: an erasure, a resync, garbage collection and a new replica that takes its place. The guest itself
//! may overwrite the block on a resync target, with a write that fails before it reaches an in-sync replica.
//!
//! REPAIR: at the end, every bad block that some drive has intact is repaired, and metad lists exactly the branches that
//! have lost other blocks.

use crate::cluster::disk::Block;
use crate::counts::Property;
use crate::faults::corruption::ChunkKey;
use crate::world::World;
use proto::message::View;
use proto::record::Checksum;
use proto::{BranchId, Configuration, DriveId, Member, MemberState};
use std::collections::BTreeSet;

impl World {
    /// Checks the chunks that corruption or a read error has hit.
    pub fn check_last_copies(&mut self) {
        for key in self.corruption.affected.clone() {
            // The configurations of a frozen branch may be outdated.
            let Some(config) = self.metad.configuration(key.0, key.1) else { continue };
            if self.metad.state.is_frozen(key.0) {
                continue;
            }
            self.note_if_unreadable(key);
            let Some(first) = config.in_sync().next().map(|member| member.location) else { continue };
            // A replica in doubt may show writes that were never acknowledged, and that no other replica has.
            if self.in_doubt(first, key.0) {
                continue;
            }
            for (block, view) in self.unreadable_blocks(first.drive, key) {
                self.check_block_survives(key, &config, block, view);
            }
        }
    }

    fn check_block_survives(&mut self, key: ChunkKey, config: &Configuration, block: u32, view: View) {
        let (branch, chunk) = key;
        let is_needed = match view {
            View::Head => self.volume_of_branch(branch).is_some(),
            View::At(generation) => self.metad.state.retained(branch).contains(generation),
        };
        // If the in-sync replicas differ, a write is in flight or awaits its reconciliation.
        let mut stored =
            config.in_sync().map(|m| self.stored_block_in(m.location, branch, chunk, block, view));
        let Some(Some(Block::Data(checksum))) = stored.next() else { return };
        let is_settled = stored.all(|other| other == Some(Block::Data(checksum)));
        let is_excused = self.corruption.is_endangered(key, block) || self.promise.breach(key).is_some();
        if !is_needed || !is_settled || is_excused || checksum == Checksum::LOST {
            return;
        }

        if config
            .in_sync()
            .any(|member| self.may_have_intact(member.location.drive, key, (block, view), checksum))
        {
            return;
        }
        self.counts.checked(Property::Last, 1);
        if self.may_survive(key, (block, view), checksum) {
            return;
        }
        if view == View::Head && self.is_overwritten_by_guest(key, config, block) {
            self.corruption.endanger(key, block);
        } else {
            self.fail("LAST", format!("no drive has block {block} of {branch} {chunk} in {view:?} any more"));
        }
    }

    /// Returns whether a replica holds the guest's latest write to the block, although that was never acknowledged.
    fn is_overwritten_by_guest(&self, (branch, chunk): ChunkKey, config: &Configuration, block: u32) -> bool {
        let Some(volume) = self.volume_of_branch(branch) else { return false };
        let Some(written) = self.properties.unacknowledged_write(volume, chunk, block) else { return false };
        let stored =
            |member: &Member| self.stored_block_in(member.location, branch, chunk, block, View::Head);
        let mut stale = config.members.iter().filter(|member| member.state == MemberState::Stale);
        stale.any(|member| stored(member) == Some(written))
    }

    fn may_survive(&self, key: ChunkKey, place: (u32, View), checksum: Checksum) -> bool {
        let mut disks = self.hosts.iter().flat_map(|host| &host.disks);
        disks.any(|disk| self.may_have_intact(disk.id, key, place, checksum))
    }

    /// Returns whether the drive has the block intact. A usable drive that cannot be examined may have it.
    fn may_have_intact(&self, drive: DriveId, key: ChunkKey, place: (u32, View), checksum: Checksum) -> bool {
        let Some((host, _)) = self.find_disk(drive).filter(|(_, disk)| !disk.is_unusable) else {
            return false;
        };
        !self.store(host, drive).is_some_and(store::Store::is_mounted)
            || self.has_intact((host, drive), key, place, checksum)
    }

    /// Returns the bad blocks of the chunk's members, each with its drive and with whether no drive has it intact.
    fn bad_blocks(&self, key: ChunkKey) -> Vec<(DriveId, (u32, View), bool)> {
        let mut found = Vec::new();
        let config =
            self.metad.configuration(key.0, key.1).filter(|_| self.corruption.affected.contains(&key));
        for drive in config.iter().flat_map(|config| &config.members).map(|member| member.location.drive) {
            let Some((host, _)) = self.find_disk(drive) else { continue };
            for place in self.unreadable_blocks(drive, key) {
                let checksum = self.checksum_of((host, drive), key, place).expect("a bad block has data");
                found.push((drive, place, !self.may_survive(key, place, checksum)));
            }
        }
        found
    }

    /// Returns whether a member of the chunk has a bad block that no drive has intact.
    pub fn has_lost_block(&self, key: ChunkKey) -> bool {
        self.bad_blocks(key).iter().any(|(_, _, is_lost)| *is_lost)
    }

    /// Returns the branches that have such a block.
    pub fn branches_with_lost_blocks(&self) -> BTreeSet<BranchId> {
        let affected = self.corruption.affected.iter();
        affected.filter(|key| self.has_lost_block(**key)).map(|(branch, _)| *branch).collect()
    }

    /// Describes a bad block that has yet to be repaired or reported, or a report that has yet to end, if there is one.
    pub fn pending_repair(&self) -> Option<String> {
        let listed = self.metad.state.damage();
        for &key in &self.corruption.affected {
            for (drive, (block, view), is_lost) in self.bad_blocks(key) {
                if !is_lost || !listed.contains_key(&key.0) {
                    let step = if is_lost { "reported as lost" } else { "repaired" };
                    return Some(format!(
                        "{drive}: block {block} of {key:?} in {view:?} has not been {step}"
                    ));
                }
            }
        }
        let damaged = self.branches_with_lost_blocks();
        let is_intact = |branch: BranchId| self.lineage(branch).all(|branch| !damaged.contains(&branch));
        let (branch, damage) = listed.iter().find(|(branch, _)| is_intact(**branch))?;
        Some(format!("{branch} is still listed with lost blocks: {damage:?}"))
    }
}
