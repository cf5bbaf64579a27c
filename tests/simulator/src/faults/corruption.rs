//! Faults of a drive's data zone: bit flips, lost writes, misdirected writes, and read errors that pass.
//!
//! Corruption can hit any replica, also the only one, and is never undone. This module notes the blocks whose last intact
//! version a fault may have destroyed. For all others, LAST checks that blockd destroys none either.
//!
//! Read errors that pass can hit any replica, also the only one.
//!
//! A page of a packed home holds several blocks, all of one chunk. Its corruption may spoil any number of them, or none
//! if it hits only padding or the frames of overwritten blocks.

use crate::cluster::bad_sectors::Mirrored;
use crate::cluster::disk::{CorruptBlock, Disk, Uncorrupted, WriteFault};
use crate::cluster::metad::CLUSTER;
use crate::cluster::net::{HostIndex, index_of};
use crate::counts::Fault;
use crate::faults::FaultStep;
use crate::world::World;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::View;
use proto::record::Checksum;
use proto::{BranchId, ChunkIndex, DriveId, PageBuf, Payload, ReplicaLocation, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use store::format::PLACEHOLDER_PAGE;
use store::view::BlockView;
use store::{IoId, IoOp};

pub type ChunkKey = (BranchId, ChunkIndex);

/// The maximum number of blocks that one fault corrupts.
const CORRUPT_BLOCKS_MAX: u64 = 24;
/// A chunk's readability is sampled at least this often.
const SAMPLING_SLACK: Span = Span::millis(200);

/// The effects of the injected faults on whole chunks.
#[derive(Debug, Default)]
pub struct Corruption {
    /// The chunks that corruption, a read error or a mark has ever hit. Only these may have blocks that were copied as bad.
    pub affected: BTreeSet<ChunkKey>,
    /// The blocks that were corrupted while no other in-sync replica was known to have them intact and flushed.
    endangered_blocks: BTreeSet<(ChunkKey, u32)>,
    /// The affected chunks that lost a replica while no other in-sync replica was known to be intact.
    endangered_chunks: BTreeSet<ChunkKey>,
    /// When each chunk was last seen to have a fault on all its in-sync replicas.
    unreadable_at: BTreeMap<ChunkKey, Time>,
}

impl Corruption {
    /// Returns whether a fault may have destroyed the last intact version of the block.
    pub fn is_endangered(&self, key: ChunkKey, block: u32) -> bool {
        self.endangered_chunks.contains(&key) || self.endangered_blocks.contains(&(key, block))
    }

    /// Notes that something other than blockd has destroyed the last intact version of the block.
    pub fn endanger(&mut self, key: ChunkKey, block: u32) {
        self.endangered_blocks.insert((key, block));
    }
}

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

    /// Returns the in-sync replicas of a chunk on other drives that are mounted and not in doubt.
    fn sound_peers(&self, drive: DriveId, (branch, chunk): ChunkKey) -> Vec<ReplicaLocation> {
        let Some(config) = self.metad.configuration(branch, chunk) else { return Vec::new() };
        let peers = config.in_sync().map(|member| member.location);
        peers.filter(|peer| peer.drive != drive && !self.in_doubt(*peer, branch)).collect()
    }

    /// Notes which blocks of a replica that has just been corrupted have no safe version elsewhere.
    fn replica_corrupted(&mut self, host: HostIndex, drive: DriveId, key: ChunkKey) {
        let (branch, chunk) = key;
        self.corruption.affected.insert(key);
        let peers = self.sound_peers(drive, key);
        for (block, view) in self.unreadable_blocks(drive, key) {
            let Some(checksum) = self.checksum_of((host, drive), key, (block, view)) else { continue };
            let is_safe_on = |peer: &ReplicaLocation| {
                let at = (index_of(peer.node), peer.drive);
                self.has_intact(at, key, (block, view), checksum)
                    && self
                        .store(at.0, at.1)
                        .is_some_and(|store| store.is_flushed_in(branch, chunk, block, view))
            };
            if !peers.iter().any(is_safe_on) {
                self.corruption.endangered_blocks.insert((key, block));
            }
        }
        self.note_if_unreadable(key);
    }

    /// Notes the chunks of which a drive that has lost data may have had the last intact blocks.
    pub fn last_copies_endangered(&mut self, drive: DriveId) {
        for key in self.corruption.affected.clone() {
            self.endanger_if_last_intact(drive, key);
        }
    }

    /// Notes the chunk as endangered unless a sound replica on another drive has all its blocks intact.
    fn endanger_if_last_intact(&mut self, drive: DriveId, key: ChunkKey) {
        if self.sound_peers(drive, key).iter().all(|peer| self.has_unreadable_block(peer.drive, key)) {
            self.corruption.endangered_chunks.insert(key);
        }
    }

    /// Finds the blocks that do not match their checksums on a drive that is mounted after it has lost flushed writes.
    pub fn scan_for_corruption(&mut self, host: HostIndex, disk: usize) {
        let device = &mut self.hosts[host].disks[disk];
        if !std::mem::take(&mut device.needs_scan) {
            return;
        }
        let drive = device.id;
        let Some(store) = self.store(host, drive) else { return };
        let medium = self.medium(drive);

        let mut found = BTreeMap::new();
        for replica in store.replicas() {
            let chunk_key = (replica.branch, replica.chunk);
            for (block, view) in store.suspect_blocks(replica.branch, replica.chunk, |_| true) {
                if !self.is_unreadable((host, drive), chunk_key, (block, view)) {
                    continue;
                }
                for at in store.locations(replica.branch, replica.chunk, block, view) {
                    found.insert(
                        at,
                        CorruptBlock { chunk_key, at, correct: None, corrupt: medium.get(at, 1) },
                    );
                }
            }
        }

        let chunks = BTreeSet::from_iter(found.values().map(|page| page.chunk_key));
        self.hosts[host].disks[disk].corrupt_blocks = found.into_values().collect();
        chunks.into_iter().for_each(|key| self.replica_corrupted(host, drive, key));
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
        self.replica_corrupted(host, drive, chunk_key);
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
        if self.chunk_at_offset(host, disk, at).is_some() {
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
    /// Corrupts one block of a replica, and returns whether the block changed.
    fn corrupt_block(&mut self, host: HostIndex, disk: usize, at: u64, bytes: &Payload) -> bool {
        let Some((chunk_key, _)) = self.chunk_at_offset(host, disk, at) else { return false };
        let has_changed = self.hosts[host].disks[disk].corrupt_block(chunk_key, at, bytes);
        if has_changed {
            let drive = self.drive_of(host, disk);
            self.replica_corrupted(host, drive, chunk_key);

            // Reads use the cleaner's page only after its merge has been committed, so the block is not bad yet.
            self.endanger_if_last_intact(drive, chunk_key);
        }
        has_changed
    }

    /// Makes all reads of a drive's data fail for a while.
    pub fn fail_reads(&mut self, host: HostIndex, disk: usize, duration: Span) -> bool {
        let until = self.now + duration;
        let device = &mut self.hosts[host].disks[disk];
        device.reads_fail_until = device.reads_fail_until.max(until);
        self.record_fault(Fault::PassingReadErrors, host)
    }

    /// Injects read errors of a random duration. Half of the time, the operator drains the drive because of them.
    pub fn inject_read_errors(&mut self, host: HostIndex) -> bool {
        let disk = self.rng.index(self.hosts[host].disks.len());
        let duration = Span::millis(self.rng.pick(&[20, 300, 2000, 8000, 30_000]));
        if self.metad.has_leader() && self.rng.permille(500) {
            let drive = self.drive_of(host, disk);
            self.set_draining(drive, true);
            self.schedule_step(Span(duration.0 + Span::secs(3).0), FaultStep::Undrain { drive });
        }
        self.fail_reads(host, disk, duration)
    }

    /// Corrupts a replica, and switches the hosts of its peers off until their replicas can have been rebuilt from it.
    pub fn strand_corruption(&mut self, host: HostIndex) -> bool {
        let Some(down_out) = self.scenario.down_out else { return false };
        let known = BTreeSet::from_iter(self.corrupt_chunks(host));
        if !self.inject_corruption(Fault::BitFlip, host) {
            return false;
        }
        let new = self.corrupt_chunks(host).find(|key| !known.contains(key));
        let Some(config) = new.and_then(|(branch, chunk)| self.metad.configuration(branch, chunk)) else {
            return true;
        };
        for peer in config.in_sync().map(|member| index_of(member.location.node)) {
            if peer != host {
                let downtime = Span(down_out.0 + Span::secs(self.rng.within(6, 14)).0);
                self.crash_for(peer, downtime);
            }
        }
        self.record_fault(Fault::CorruptionStranded, host)
    }

    fn corrupt_chunks(&self, host: HostIndex) -> impl Iterator<Item = ChunkKey> {
        self.hosts[host].disks.iter().flat_map(|disk| &disk.corrupt_blocks).map(|page| page.chunk_key)
    }

    /// Returns whether an I/O that starts now is a read that will fail with a passing error.
    pub fn meets_read_error(&self, host: HostIndex, disk: usize, op: &IoOp) -> bool {
        let device = &self.hosts[host].disks[disk];
        let IoOp::Read { offset, .. } = *op else { return false };
        if self.now >= device.reads_fail_until {
            return false;
        }
        let store = self.store(host, device.id).filter(|store| store.is_mounted());
        store.and_then(store::Store::layout).is_some_and(|layout| layout.is_data(offset))
    }

    /// Notes that a store has found or repaired a bad block.
    pub fn bad_block_seen(&mut self, host: HostIndex, key: ChunkKey) {
        if self.hosts[host].disks.iter().any(|disk| self.had_read_errors(disk)) {
            self.corruption.affected.insert(key);
        }
        self.note_if_unreadable(key);
    }

    fn had_read_errors(&self, disk: &Disk) -> bool {
        disk.reads_fail_until > Time::ZERO && self.now <= disk.reads_fail_until.max(disk.last_failed_read)
    }

    /// Returns the blocks of a replica that are corrupt, or that were copied as bad, each with a view that contains it.
    pub fn unreadable_blocks(&self, drive: DriveId, (branch, chunk): ChunkKey) -> Vec<(u32, View)> {
        let Some((host, disk)) = self.find_disk(drive) else { return Vec::new() };
        let Some(store) = self.store(host, drive) else { return Vec::new() };
        let is_corrupt = |at| disk.corrupt_blocks.iter().any(|page| page.at == at);
        let is_marked = |page: &Payload| page.bytes() == PLACEHOLDER_PAGE;
        let mut blocks =
            store.suspect_blocks(branch, chunk, |at| is_corrupt(at) || is_marked(&disk.medium.get(at, 1)));

        // A corrupt page of a packed home need not spoil every block that it holds.
        blocks.retain(|place| self.is_unreadable((host, drive), (branch, chunk), *place));
        blocks
    }

    fn is_unreadable(&self, at: (HostIndex, DriveId), key: ChunkKey, place: (u32, View)) -> bool {
        self.checksum_of(at, key, place).is_some_and(|checksum| !self.has_intact(at, key, place, checksum))
    }

    /// Returns the checksum that a replica expects a block to have, if the block has data.
    pub fn checksum_of(
        &self,
        (host, drive): (HostIndex, DriveId),
        (branch, chunk): ChunkKey,
        (block, view): (u32, View),
    ) -> Option<Checksum> {
        match self.store(host, drive)?.block(branch, chunk, block, view, self.medium(drive))? {
            (BlockView::Data(checksum), _) => Some(checksum),
            _ => None,
        }
    }

    /// Returns whether a mounted drive can read the block, and has the version with this checksum.
    pub fn has_intact(
        &self,
        at: (HostIndex, DriveId),
        key: ChunkKey,
        place: (u32, View),
        checksum: Checksum,
    ) -> bool {
        let Some(store) = self.store(at.0, at.1) else { return false };
        let read = || store.read_block(key.0, key.1, place.0, place.1, self.medium(at.1));
        self.checksum_of(at, key, place) == Some(checksum)
            && read().is_some_and(|data| Checksum::of(CLUSTER, data.bytes()) == checksum)
    }

    /// Returns an installed drive and its host.
    pub fn find_disk(&self, drive: DriveId) -> Option<(HostIndex, &Disk)> {
        let mut hosts = self.hosts.iter().enumerate();
        hosts.find_map(|(index, host)| Some((index, host.disks.iter().find(|disk| disk.id == drive)?)))
    }

    /// Returns whether a replica has a block that is corrupt or was copied as bad. A block that is marked lost does not count.
    pub fn has_unreadable_block(&self, drive: DriveId, key: ChunkKey) -> bool {
        let Some((host, _)) = self.find_disk(drive) else { return false };
        let is_damaged = |place| self.checksum_of((host, drive), key, place) != Some(Checksum::LOST);
        self.corruption.affected.contains(&key)
            && self.unreadable_blocks(drive, key).into_iter().any(is_damaged)
    }

    /// Records the present time if the injected faults can make a read of the chunk fail on every in-sync replica.
    pub fn note_if_unreadable(&mut self, key: ChunkKey) {
        let Some(config) = self.metad.configuration(key.0, key.1) else { return };
        let can_fail = |drive| {
            self.find_disk(drive).is_some_and(|(_, disk)| self.had_read_errors(disk))
                || self.has_unreadable_block(drive, key)
        };
        if self.corruption.affected.contains(&key) && config.in_sync().all(|m| can_fail(m.location.drive)) {
            self.corruption.unreadable_at.insert(key, self.now);
        }
    }

    /// Returns whether a read of these chunks, which began at `since`, may have failed on every in-sync replica of the
    /// branch or of one of its ancestors.
    pub fn may_be_unreadable(
        &mut self,
        branch: BranchId,
        chunks: &BTreeSet<ChunkIndex>,
        since: Time,
    ) -> bool {
        let state = &self.metad.state;
        let parent = |branch: &BranchId| Some(state.branches().get(branch)?.parent?.branch);
        let branches = Vec::from_iter(std::iter::successors(Some(branch), parent));
        let mut keys =
            branches.into_iter().flat_map(|branch| chunks.iter().map(move |chunk| (branch, *chunk)));
        keys.any(|key| {
            self.note_if_unreadable(key);
            self.corruption.unreadable_at.get(&key).is_some_and(|at| *at + SAMPLING_SLACK >= since)
        })
    }

    /// Forgets the corruption of pages that have been overwritten.
    pub fn forget_overwritten_corruption(&mut self) {
        for disk in self.hosts.iter_mut().flat_map(|host| &mut host.disks) {
            // A power loss can still undo a write that has not been flushed.
            let Disk { corrupt_blocks, medium, .. } = disk;
            corrupt_blocks
                .retain(|page| medium.get(page.at, 1) == page.corrupt || !medium.is_durable(page.at));
        }
    }
}
