//! Silent corruption in a drive's data zone: bit flips, lost writes and misdirected writes.
//!
//! A block is corrupted only while two other in-sync replicas of its chunk are healthy. If those are lost
//! later, the corruption is undone, because the last copy would otherwise be bad. The REPAIR property
//! requires the cluster to repair all remaining corruption without an operator.
//!
//! A page of a packed home holds several blocks, all of one chunk. Its corruption may spoil any number of them, or none
//! if it hits only padding or the frames of overwritten blocks.

use crate::cluster::bad_sectors::Mirrored;
use crate::cluster::disk::{CorruptBlock, Uncorrupted, WriteFault};
use crate::cluster::net::{HostIndex, index_of};
use crate::counts::Fault;
use crate::world::World;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::View;
use proto::{BranchId, ChunkIndex, DriveId, PageBuf, Payload};
use std::collections::{BTreeMap, BTreeSet};
use store::{IoId, IoOp};

type ChunkKey = (BranchId, ChunkIndex);

/// The maximum number of blocks that one fault corrupts.
const CORRUPT_BLOCKS_MAX: u64 = 24;

impl World {
    fn drive_of(&self, host: HostIndex, disk: usize) -> DriveId {
        self.hosts[host].disks[disk].id
    }
    /// Returns the chunk that owns the live block at `offset`, and whether reads are currently served from
    /// there.
    fn chunk_at_offset(&self, host: HostIndex, disk: usize, offset: u64) -> Option<(ChunkKey, bool)> {
        let (branch, chunk, is_current) =
            self.store(host, self.drive_of(host, disk))?.owner_at_offset(offset)?;
        Some(((branch, chunk), is_current))
    }
    /// Counts the healthy in-sync replicas of a chunk on other drives, or returns 0 if `drive` is not
    /// in-sync. With `reachable`, a replica must also be running and not in doubt.
    pub fn healthy_peers(&self, drive: DriveId, (branch, chunk): ChunkKey, reachable: bool) -> usize {
        let Some(config) = self.metad.configuration(branch, chunk) else { return 0 };
        if !config.member(drive).is_some_and(proto::Member::in_sync) {
            return 0;
        }
        let usable = |location: proto::ReplicaLocation| {
            let h = &self.hosts[index_of(location.node)];
            let available = !reachable || (h.runs() && !h.stopped && !self.in_doubt(location, branch));
            let healthy = h
                .disks
                .iter()
                .all(|d| !d.failing && d.corrupt_blocks.iter().all(|r| r.chunk_key != (branch, chunk)));
            location.drive != drive
                && available
                && healthy
                && !self.damage.is_damaged(branch, chunk, location.drive)
        };
        config.in_sync().filter(|m| usable(m.location)).count()
    }

    /// Returns the corrupt pages of a drive's packed layers, each with whether it spoils a block that a view reads.
    fn corrupt_packed_pages(&self, host: HostIndex, disk: usize) -> BTreeMap<u64, bool> {
        let device = &self.hosts[host].disks[disk];
        let mut pages = BTreeMap::new();
        let Some(store) = self.store(host, device.id) else { return pages };
        let corrupt = BTreeSet::from_iter(device.corrupt_blocks.iter().map(|page| page.at));
        for (branch, chunk) in BTreeSet::from_iter(device.corrupt_blocks.iter().map(|page| page.chunk_key)) {
            let Some((_, _, retained)) = store.retention(branch) else { continue };
            for (extent, generation) in store.extents(branch, chunk) {
                if store.packed_pages(branch, chunk, extent, generation).is_none() {
                    continue;
                }
                // Newer views read a block of this layer only if the oldest one does.
                let view = retained.at_or_above(generation).map_or(View::Head, View::At);
                for block in extent * BLOCKS_PER_EXTENT..(extent + 1) * BLOCKS_PER_EXTENT {
                    let has_block = |view| store.generation(branch, chunk, block, view) == Some(generation);
                    let own = View::At(generation);
                    let hit = store.locations(branch, chunk, block, own).filter(|at| corrupt.contains(at));
                    for at in hit.filter(|_| has_block(own)) {
                        let is_spoiled = has_block(view)
                            && store.read_block(branch, chunk, block, own, &device.medium)
                                != store.read_block(branch, chunk, block, own, &Uncorrupted(device));
                        *pages.entry(at).or_default() |= is_spoiled;
                    }
                }
            }
        }
        pages
    }

    /// Destroys one copy of a page of metadata on a mounted drive. This excuses no failure and no delay.
    pub fn damage_metadata(&mut self, host: HostIndex, page: Mirrored) -> bool {
        let disk = self.rng.index(self.hosts[host].disks.len());
        let drive = self.drive_of(host, disk);
        let is_mounted = self.store(host, drive).is_some_and(store::Store::is_mounted);
        let d = &mut self.hosts[host].disks[disk];
        if !is_mounted || !d.bad_sectors.damage(&mut d.medium, page, &mut self.rng) {
            return false;
        }
        let kind = Fault::BadMetadataSector;
        self.counts.fault(kind);
        self.trace.step(self.now, 3, kind as u64, || format!("FAULT {} ({drive} {page:?})", kind.name()));
        true
    }

    /// Corrupts some checkpointed blocks of one replica, or arranges for a write of the cleaner to be lost or
    /// misdirected.
    pub fn inject_corruption(&mut self, kind: Fault, host: HostIndex) -> bool {
        let disk = self.rng.index(self.hosts[host].disks.len());
        let drive = self.drive_of(host, disk);
        let cleaned_bytes = self.store(host, drive).map_or(0, |store| store.usage().cleaned_bytes);
        if kind != Fault::BitFlip && cleaned_bytes > 0 && self.rng.permille(700) {
            self.hosts[host].disks[disk].write_fault = Some(WriteFault::Armed { kind, cleaned_bytes });
            return self.hosts[host].runs();
        }
        let offsets = self.store(host, drive).map(store::Store::data_offsets).unwrap_or_default();
        let Some(&first) = offsets.get(self.rng.index(offsets.len().max(1))) else { return false };
        let Some((chunk_key, _)) = self.chunk_at_offset(host, disk, first) else { return false };
        if self.healthy_peers(drive, chunk_key, true) < 2 {
            return false;
        }
        let mut remaining = 1 + self.rng.below(CORRUPT_BLOCKS_MAX);
        for at in offsets.iter().copied().filter(|at| *at >= first) {
            if remaining == 0 {
                break;
            }
            if self.chunk_at_offset(host, disk, at).is_none_or(|h| h.0 != chunk_key) {
                continue;
            }
            remaining -= 1;
            let medium = &self.hosts[host].disks[disk].medium;
            let page = match kind {
                Fault::LostWrite => PageBuf::zeroed(1).freeze(),
                Fault::Misdirected => medium.get(self.rng.pick(&offsets), 1),
                _ => {
                    let mut page = PageBuf::copy_of(medium.get(at, 1).bytes());
                    let byte = self.rng.index(BLOCK);
                    page.bytes_mut()[byte] ^= 1 << self.rng.below(8);
                    page.freeze()
                }
            };
            self.hosts[host].disks[disk].corrupt_block(chunk_key, at, &page);
        }
        if self.corrupt_packed_pages(host, disk).into_values().any(|spoils| spoils) {
            self.counts.fault(Fault::PackedPageCorrupted);
        }
        self.counts.fault(kind);
        self.trace
            .step(self.now, 3, kind as u64, || format!("FAULT {} ({drive} {chunk_key:?})", kind.name()));
        true
    }

    /// Selects a block of a starting write as the victim, if a write fault is armed on the drive.
    pub fn select_write_fault(&mut self, host: HostIndex, disk: usize, io: IoId, op: &IoOp) {
        let Some(WriteFault::Armed { kind, cleaned_bytes: before }) =
            self.hosts[host].disks[disk].write_fault
        else {
            return;
        };
        let IoOp::Write { offset, pieces, .. } = op else { return };
        // Only the cleaner overwrites pages that have an owner. Its counter saves the search for all other writes.
        let Some(store) = self.store(host, self.drive_of(host, disk)) else { return };
        let cleaned_bytes = store.usage().cleaned_bytes;
        self.hosts[host].disks[disk].write_fault = Some(WriteFault::Armed { kind, cleaned_bytes });
        if cleaned_bytes == before {
            return;
        }
        let at = offset + (self.rng.index(pieces.len()) * BLOCK) as u64;
        let Some((chunk_key, _)) = self.chunk_at_offset(host, disk, at) else { return };
        if self.healthy_peers(self.drive_of(host, disk), chunk_key, true) >= 2 {
            let d = &mut self.hosts[host].disks[disk];
            let before = d.medium.get(at, 1);
            d.write_fault = Some(WriteFault::InFlight { kind, io, at, before });
        }
    }
    /// Applies the write fault when the selected write completes.
    pub fn apply_write_fault(&mut self, host: HostIndex, disk: usize, io: IoId) {
        let selected = matches!(&self.hosts[host].disks[disk].write_fault, Some(WriteFault::InFlight { io: i, .. }) if *i == io);
        let Some(WriteFault::InFlight { kind, at, before, .. }) =
            self.hosts[host].disks[disk].write_fault.take_if(|_| selected)
        else {
            return;
        };
        let written = self.hosts[host].disks[disk].medium.get(at, 1);
        if !self.corrupt_block(host, disk, at, &before) {
            return;
        }
        let mut kind = kind;
        if kind == Fault::Misdirected {
            let drive = self.drive_of(host, disk);
            let offsets = self.store(host, drive).map(store::Store::data_offsets).unwrap_or_default();
            let other = offsets.get(self.rng.index(offsets.len().max(1))).copied().filter(|o| *o != at);
            if !other.is_some_and(|o| self.corrupt_block(host, disk, o, &written)) {
                kind = Fault::LostWrite;
            }
        }
        self.counts.fault(kind);
        self.trace
            .step(self.now, 3, kind as u64, || format!("FAULT {} (n{} at {at})", kind.name(), host + 1));
    }
    /// Corrupts one block if its chunk can survive that, and returns whether the block changed.
    fn corrupt_block(&mut self, host: HostIndex, disk: usize, at: u64, bytes: &Payload) -> bool {
        let Some((chunk_key, _)) = self.chunk_at_offset(host, disk, at) else { return false };
        let usable = self.healthy_peers(self.drive_of(host, disk), chunk_key, true) >= 2;
        usable && self.hosts[host].disks[disk].corrupt_block(chunk_key, at, bytes)
    }

    /// Undoes the corruption of pages whose blocks a repair or a write has moved elsewhere, or that spoil no block, so that
    /// their replicas count as healthy again. Forgetting it would not suffice, because a power loss can bring such a page
    /// back into use.
    fn restore_superseded(&mut self, host: HostIndex, disk: usize) {
        let d = &self.hosts[host].disks[disk];
        if d.corrupt_blocks.is_empty() {
            return;
        }
        let Some(store) = self.store(host, d.id).filter(|store| store.is_mounted()) else { return };
        // One scan of the table answers for most pages.
        let current = store.data_offsets();
        let packed = self.corrupt_packed_pages(host, disk);
        let is_read = |at: u64| {
            packed.get(&at) != Some(&false)
                && (current.binary_search(&at).is_ok()
                    || matches!(store.owner_at_offset(at), Some((_, _, true))))
        };
        let superseded =
            d.corrupt_blocks.iter().filter(|r| !is_read(r.at) && d.medium.get(r.at, 1) == r.corrupt);
        let restored = Vec::from_iter(superseded.map(|r| (r.at, r.correct.clone())));
        for (at, correct) in restored {
            self.hosts[host].disks[disk].medium.replace(at, &correct);
        }
    }

    /// Forgets corruption that has been overwritten, and undoes corruption on a chunk's last healthy replica.
    pub fn keep_corruption_survivable(&mut self) {
        for host in 0..self.hosts.len() {
            for disk in 0..self.hosts[host].disks.len() {
                let drive = self.drive_of(host, disk);
                self.restore_superseded(host, disk);
                let corrupt_blocks = std::mem::take(&mut self.hosts[host].disks[disk].corrupt_blocks);
                for r in corrupt_blocks {
                    let stored = self.hosts[host].disks[disk].medium.get(r.at, 1);
                    if stored != r.corrupt {
                        continue;
                    }
                    let member = self.metad.configuration(r.chunk_key.0, r.chunk_key.1);
                    let in_sync =
                        member.is_some_and(|config| config.member(drive).is_some_and(proto::Member::in_sync));
                    let last = in_sync && self.healthy_peers(drive, r.chunk_key, false) == 0;
                    let d = &mut self.hosts[host].disks[disk];
                    if !(last && d.medium.replace(r.at, &r.correct)) {
                        d.corrupt_blocks.push(r);
                    }
                }
            }
        }
    }

    /// Describes a readable block that is still corrupt, if there is one.
    pub fn pending_repair(&mut self) -> Option<String> {
        self.keep_corruption_survivable();
        for host in 0..self.hosts.len() {
            for disk in 0..self.hosts[host].disks.len() {
                let bad =
                    |r: &&CorruptBlock| self.chunk_at_offset(host, disk, r.at) == Some((r.chunk_key, true));
                if let Some(r) = self.hosts[host].disks[disk].corrupt_blocks.iter().find(bad) {
                    return Some(format!(
                        "n{}: {:?} at {} has not been repaired",
                        host + 1,
                        r.chunk_key,
                        r.at
                    ));
                }
            }
        }
        None
    }
}
