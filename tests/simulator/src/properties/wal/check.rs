//! Checks the property against the simulated cluster.

use crate::cluster::net::HostIndex;
use crate::counts::Property;
use crate::properties::wal::Expected;
use crate::workload::layout::locate_block;
use crate::world::World;
use proto::{BlockRange, BranchId, ChunkIndex, DriveId};
use std::collections::BTreeMap;

impl World {
    /// Records the contents that a host's drives must preserve, just before its process ends. `power`
    /// indicates a power loss.
    pub fn before_end(&mut self, host: HostIndex, power: bool) {
        let drives: Vec<DriveId> = self.metad.drives_of(self.hosts[host].id);
        for d in &drives {
            self.remember_drive(host, *d);
        }
        if power {
            self.cache_lost(&drives);
        }
    }

    /// Drops the expectations for a drive that was lost or reverted.
    pub fn forget_expected(&mut self, drive: DriveId) {
        self.properties.wal.ended.remove(&drive);
    }

    /// Limits the expectations for `drives` to flushed blocks. This includes expectations from an earlier
    /// process, if the drive has not been mounted since.
    pub fn cache_lost(&mut self, drives: &[DriveId]) {
        for d in drives {
            for held in self.properties.wal.ended.get_mut(d).into_iter().flat_map(BTreeMap::values_mut) {
                held.must_survive = held.flushed;
            }
        }
    }

    /// Returns every block in the guests' regions.
    fn guests_blocks(&self) -> Vec<(BranchId, ChunkIndex, u32)> {
        let mut all = Vec::new();
        for volume in 0..self.volumes.len() {
            let Some(branch) = self.branch_of(volume) else { continue };
            let layout = self.volumes[volume].layout;
            all.extend((layout.first..layout.first + layout.blocks).map(|b| {
                let (chunk, block) = locate_block(b);
                (branch, chunk, block)
            }));
        }
        all
    }

    /// Records the contents of a mounted drive, except for blocks whose journal write is in flight.
    fn remember_drive(&mut self, host: HostIndex, drive: DriveId) {
        let Some(entering) = self.journal_in_flight(host, drive) else { return };
        let usage = self.store(host, drive).map(store::Store::usage).unwrap_or_default();
        self.counts.checked(Property::Cleaned, (usage.cleaned_bytes > 0).into());
        self.counts.checked(Property::Packed, (usage.packed_layers > 0).into());
        self.counts.checked(Property::Padded, (usage.padded_layers > 0).into());
        let mut ended = BTreeMap::new();
        for (branch, chunk, block) in self.guests_blocks() {
            let enters = |e: &(BranchId, ChunkIndex, BlockRange)| {
                (e.0, e.1) == (branch, chunk) && (e.2.first..e.2.end()).contains(&block)
            };
            if entering.iter().any(enters) {
                continue;
            }
            let Some((held, flushed)) = self.block_and_flushed(host, drive, branch, chunk, block) else {
                continue;
            };
            let held = Expected { block: held, flushed, must_survive: true };
            ended.insert((branch, chunk, block), held);
        }
        self.properties.wal.ended.insert(drive, ended);
    }

    /// Checks that a newly mounted drive still holds every block that had to survive.
    pub fn check_wal(&mut self, host: HostIndex, drive: DriveId) {
        self.counts.checked(Property::Wal, 1);
        self.check_data_zone(host, drive);
        if self.store(host, drive).is_some_and(|store| store.usage().skipped_merges > 0) {
            return self.fail("WAL", format!("{drive} could not replay a merge"));
        }
        let Some(ended) = self.properties.wal.ended.remove(&drive) else { return };
        for ((branch, chunk, block), was) in ended {
            // The head of a branch is not retained once its volume is deleted or rolled back.
            let named = (0..self.volumes.len()).any(|volume| self.branch_of(volume) == Some(branch));
            if !was.must_survive || !named {
                continue;
            }
            let Some((now, version)) = self.block_and_version(host, drive, branch, chunk, block) else {
                continue;
            };
            self.counts.checked(Property::Wal, 1);
            if now != was.block {
                let text =
                    format!("{drive} {branch} {chunk} block {block}: had {was:?}, has {now:?} at {version}");
                return self.fail("WAL", text);
            }
        }
    }

    /// Checks that every block in the data zone matches the checksum that the store has for it.
    fn check_data_zone(&mut self, host: HostIndex, drive: DriveId) {
        for (branch, chunk, block) in self.guests_blocks() {
            let Some((held, bytes)) = self.data_zone_block(host, drive, branch, chunk, block) else {
                continue;
            };
            self.counts.checked(Property::Wal, 1);
            if held != bytes {
                let text = format!(
                    "{drive} {branch} {chunk} block {block}: the store expects {held:?}, but the data zone holds {bytes:?}"
                );
                return self.fail("WAL", text);
            }
        }
    }
}
