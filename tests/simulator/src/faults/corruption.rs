//! Faults of a drive's data zone: bit flips, lost writes, misdirected writes, and read errors that pass.
//!
//! Corruption is never undone. A block is corrupted only while another in-sync replica has its chunk intact, and that
//! replica may leave the in-sync set at any time afterwards. So an intact version always exists unless blockd destroys it,
//! which the property LAST checks. REPAIR requires the cluster to find that version without an operator.
//!
//! Read errors that pass can hit any replica, also the only one.
//!
//! A page of a packed home holds several blocks, all of one chunk. Its corruption may spoil any number of them, or none
//! if it hits only padding or the frames of overwritten blocks.

use crate::cluster::bad_sectors::Mirrored;
use crate::cluster::disk::{Disk, Uncorrupted, WriteFault};
use crate::cluster::net::{HostIndex, index_of};
use crate::counts::Fault;
use crate::faults::FaultStep;
use crate::world::World;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::View;
use proto::{BranchId, ChunkIndex, DriveId, PageBuf, Payload, ReplicaLocation, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use store::format::PLACEHOLDER_PAGE;
use store::{IoId, IoOp};

pub type ChunkKey = (BranchId, ChunkIndex);

/// The maximum number of blocks that one fault corrupts.
const CORRUPT_BLOCKS_MAX: u64 = 24;
/// A chunk's readability is sampled at least this often.
const SAMPLING_SLACK: Span = Span::millis(200);

/// The effects of the injected faults on whole chunks.
#[derive(Debug, Default)]
pub struct Corruption {
    /// The chunks that corruption or a read error has ever hit. Only these may have blocks that were copied as bad.
    pub affected: BTreeSet<ChunkKey>,
    /// When each chunk was last seen to have a fault on all its in-sync replicas.
    unreadable_at: BTreeMap<ChunkKey, Time>,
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
    /// Returns the healthy in-sync replicas of a chunk on other drives, or none if `drive` is not in-sync. A healthy
    /// replica is running, is not in doubt, and has no unreadable block.
    pub fn healthy_peers(&self, drive: DriveId, key: ChunkKey) -> Vec<ReplicaLocation> {
        let (branch, chunk) = key;
        let Some(config) = self.metad.configuration(branch, chunk) else { return Vec::new() };
        if !config.member(drive).is_some_and(proto::Member::in_sync) {
            return Vec::new();
        }
        let is_healthy = |location: &ReplicaLocation| {
            let host = &self.hosts[index_of(location.node)];
            location.drive != drive
                && host.runs()
                && !host.stopped
                && !self.in_doubt(*location, branch)
                && host.disks.iter().all(|disk| !disk.failing)
                && !self.damage.is_damaged(branch, chunk, location.drive)
                && !self.has_unreadable_block(location.drive, key)
        };
        config.in_sync().map(|member| member.location).filter(is_healthy).collect()
    }

    /// Makes sure that the chunk can survive corruption on `drive`. Returns false if it has no healthy peer.
    ///
    /// The peer writes its cache back, as a drive may at any time. Otherwise a power loss could destroy the last intact
    /// version, and LAST would blame blockd.
    fn secure_peer(&mut self, drive: DriveId, key: ChunkKey) -> bool {
        let Some(peer) = self.healthy_peers(drive, key).first().copied() else { return false };
        self.persist_drive(peer);
        self.corruption.affected.insert(key);
        true
    }

    /// Returns the offsets of the drive's blocks of which the peer of [`World::secure_peer`] has another version.
    ///
    /// A session that was cut off may have written to the peer alone. Until the next session has reconciled the replicas,
    /// the drive has the only copy of the earlier version, and the fault itself would destroy that.
    fn pages_that_the_peer_lacks(&self, host: HostIndex, drive: DriveId, key: ChunkKey) -> BTreeSet<u64> {
        let (branch, chunk) = key;
        let peer = self.healthy_peers(drive, key)[0];
        let store = self.store(host, drive).expect("the fault has found data on the drive");
        let own = ReplicaLocation { node: self.hosts[host].id, drive, ..peer };
        let extents = BTreeSet::from_iter(store.extents(branch, chunk).into_iter().map(|(extent, _)| extent));

        let mut pages = BTreeSet::new();
        for extent in extents {
            for block in extent * BLOCKS_PER_EXTENT..(extent + 1) * BLOCKS_PER_EXTENT {
                if self.stored_block(own, branch, chunk, block)
                    != self.stored_block(peer, branch, chunk, block)
                {
                    pages.extend(store.locations(branch, chunk, block, View::Head));
                }
            }
        }
        pages
    }

    /// Makes all writes durable that the drive of a replica has completed.
    pub fn persist_drive(&mut self, location: ReplicaLocation) {
        let disk = self.disk_of(location.drive);
        self.hosts[index_of(location.node)].disks[disk].medium.persist_completed();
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
        if !self.secure_peer(drive, chunk_key) {
            return false;
        }
        let only_copies = self.pages_that_the_peer_lacks(host, drive, chunk_key);
        let mut remaining = 1 + self.rng.below(CORRUPT_BLOCKS_MAX);
        for at in offsets.iter().copied().filter(|at| *at >= first && !only_copies.contains(at)) {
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
        if !self.healthy_peers(self.drive_of(host, disk), chunk_key).is_empty() {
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
        self.secure_peer(self.drive_of(host, disk), chunk_key)
            && self.hosts[host].disks[disk].corrupt_block(chunk_key, at, bytes)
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
            if peer != host && !self.is_spared(peer) {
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
        blocks.retain(|&(block, view)| {
            let data = store.read_block(branch, chunk, block, view, &disk.medium);
            data.as_ref().is_none_or(is_marked)
                || data != store.read_block(branch, chunk, block, view, &Uncorrupted(disk))
        });
        blocks
    }

    fn find_disk(&self, drive: DriveId) -> Option<(HostIndex, &Disk)> {
        let mut hosts = self.hosts.iter().enumerate();
        hosts.find_map(|(index, host)| Some((index, host.disks.iter().find(|disk| disk.id == drive)?)))
    }

    /// Returns whether a replica has a block that is corrupt or was copied as bad.
    pub fn has_unreadable_block(&self, drive: DriveId, key: ChunkKey) -> bool {
        self.corruption.affected.contains(&key) && !self.unreadable_blocks(drive, key).is_empty()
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

    /// Describes a block that a view contains and that is still unreadable on some replica, if there is one.
    pub fn pending_repair(&self) -> Option<String> {
        for &key in &self.corruption.affected {
            let Some(config) = self.metad.configuration(key.0, key.1) else { continue };
            for drive in config.members.iter().map(|member| member.location.drive) {
                if let Some((block, view)) = self.unreadable_blocks(drive, key).first() {
                    return Some(format!(
                        "{drive}: block {block} of {key:?} in {view:?} has not been repaired"
                    ));
                }
            }
        }
        let (branch, damage) = self.metad.state.damage().first_key_value()?;
        Some(format!("{branch} is still listed with lost blocks: {damage:?}"))
    }
}
