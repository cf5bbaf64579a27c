//! The in-memory extent table: the owner and content of each physical extent, and the free list.
//!
//! An entry describes only the blocks that are durable in the data zone. Newer blocks are in the overlay.
//!
//! The entries of one logical extent form a *chain*, linked from the newest generation to the oldest. A
//! replica's [`ExtentIndex`] points at the start of each chain. Zero markers (see [`super::markers`]) have
//! entries too, and appear in the chains as extents of sixteen zero blocks that occupy no space. Chains that
//! end in equal markers share one entry, so a discarded range of a clone takes four bytes per extent.
//!
//! # Invariants
//!
//! - A freed extent keeps its entry until the journal entry that frees it is flushed, because its table page
//!   must show it as owned until then.
//! - A freed extent is reallocated only after that flush, and only when no I/O on it is in flight.
//! - A shared marker is the oldest entry of each of its chains, and never changes.

use crate::format::page::States;
use crate::ids::{PhysicalExtent, ReplicaIndex};
use crate::space::undiscarded::Undiscarded;
use proto::{Epoch, Generation, Map, Version};
use slab::Slab;
use std::collections::VecDeque;
use std::ops::Range;

/// The allocation state of a physical extent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Allocation {
    Free,
    /// Set aside for an admitted write that has not been applied yet.
    Reserved,
    /// Allocated by an applied entry that is not flushed. The table page still shows the extent as free.
    Unflushed,
    /// Allocated by a flushed entry.
    Owned,
    /// Freed by an entry that is not flushed. The table page still shows the extent as owned.
    Freed,
    /// Allocated and freed again, with neither entry flushed. The table page shows the extent as free.
    UnflushedFreed,
    /// Durably freed, but a read or write of the extent is still in flight.
    Draining,
    /// The entry is a zero marker and has no space on the drive.
    Marker,
}

/// The table entry of a physical extent or zero marker.
#[derive(Clone, Copy, Debug)]
pub struct TableEntry {
    pub checksums: [u32; 16],
    pub states: States,
    /// The replica that owns the extent.
    pub replica: ReplicaIndex,
    pub generation: Generation,
    epoch: Epoch,
    /// The sequence number of the version, split in two so that the entry needs only 4-byte alignment.
    seq: [u32; 2],
    /// The next entry in the chain, which belongs to an older generation or is this generation's zero marker.
    pub older: PhysicalExtent,
    /// Index of the logical extent within the chunk, which has at most 65,536 extents. It is 0 for a zero
    /// marker, which may belong to several.
    pub extent: u16,
    pub allocation: Allocation,
}
const _: () = assert!(size_of::<TableEntry>() <= 96);

impl TableEntry {
    const FREE: TableEntry = TableEntry {
        checksums: [0; 16],
        states: States(0),
        replica: ReplicaIndex::NONE,
        generation: Generation(0),
        epoch: Epoch(0),
        seq: [0; 2],
        older: PhysicalExtent::NONE,
        extent: 0,
        allocation: Allocation::Free,
    };
    pub fn version(&self) -> Version {
        Version::new(self.epoch, u64::from(self.seq[0]) | u64::from(self.seq[1]) << 32)
    }
    pub fn set_version(&mut self, version: Version) {
        let bytes = version.seq.to_le_bytes();
        let half = |i: usize| u32::from_le_bytes(bytes[i..i + 4].try_into().expect("4 bytes"));
        self.epoch = version.epoch;
        self.seq = [half(0), half(4)];
    }
    /// Converts the index of a block within this extent to its index within the chunk.
    pub fn chunk_block(&self, block: u32) -> u32 {
        u32::from(self.extent) * proto::limits::BLOCKS_PER_EXTENT + block
    }

    /// Returns true if a table page written now must show the extent as owned.
    pub fn in_page(&self) -> bool {
        matches!(self.allocation, Allocation::Owned | Allocation::Freed)
    }
}

/// Counts the I/Os in flight on an extent, in total and per block.
#[derive(Default)]
struct Pins {
    all: u32,
    blocks: [u32; proto::limits::BLOCKS_PER_EXTENT as usize],
}

/// The contents of a zero marker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct MarkerState {
    pub replica: ReplicaIndex,
    pub generation: Generation,
    pub version: Version,
    /// The batch that last set the marker.
    pub seq: u64,
}

/// A zero marker.
#[derive(Clone, Copy)]
struct Marker {
    entry: TableEntry,
    seq: u64,
    /// The number of chains that contain the marker.
    chains: u32,
}

/// Entries per segment. One segment covers 64 MiB of the drive.
const SEGMENT: usize = 1024;

/// The extent table of one drive. Memory for entries is allocated only for segments that are in use.
#[derive(Default)]
pub struct Table {
    count: u32,
    /// A segment is `None` if all its extents are free.
    segments: Vec<Option<Box<[TableEntry; SEGMENT]>>>,
    markers: Slab<Marker>,
    /// A bitmap of the extents that can be allocated.
    free: Vec<u64>,
    free_count: u32,
    /// The word of `free` where the last allocation was made.
    cursor: usize,
    /// The high-water mark: as far as is known, extents beyond this many words of `free` were never
    /// allocated.
    high_water: usize,
    /// Extents allocated by unflushed entries, each with its batch, in journal order.
    unflushed: VecDeque<(u64, PhysicalExtent)>,
    /// Extents freed by unflushed entries, each with its batch, in journal order.
    freed: VecDeque<(u64, PhysicalExtent)>,
    /// Extents with reads or writeback in flight.
    pins: Map<PhysicalExtent, Pins>,
    /// Free extents that must not be allocated, and the batch that the journal's tail must reach to release
    /// them. See [`Table::quarantine`].
    quarantined: (Vec<PhysicalExtent>, u64),
    undiscarded: Undiscarded,
    /// The number of free extents that cannot be allocated because their discard is in flight.
    discarding: u32,
}

fn marker_key(marker: PhysicalExtent) -> usize {
    marker.index() - PhysicalExtent::FIRST_MARKER.index()
}

fn marker_with_key(key: usize) -> PhysicalExtent {
    PhysicalExtent::new(PhysicalExtent::FIRST_MARKER.index() + key)
}

fn free_segment() -> Box<[TableEntry; SEGMENT]> {
    let entries = vec![TableEntry::FREE; SEGMENT].into_boxed_slice();
    entries.try_into().unwrap_or_else(|_| unreachable!("the vector has SEGMENT entries"))
}

impl Table {
    pub fn new(extents: u32) -> Table {
        let n = extents as usize;
        Table {
            count: extents,
            segments: vec![None; n.div_ceil(SEGMENT)],
            free: vec![0; n.div_ceil(64)],
            undiscarded: Undiscarded::new(extents),
            ..Table::default()
        }
    }
    /// Returns the number of physical extents.
    pub fn len(&self) -> u32 {
        self.count
    }
    pub fn get(&self, physical: PhysicalExtent) -> &TableEntry {
        if physical >= PhysicalExtent::FIRST_MARKER {
            return &self.markers[marker_key(physical)].entry;
        }
        match &self.segments[physical.index() / SEGMENT] {
            Some(s) => &s[physical.index() % SEGMENT],
            None => &TableEntry::FREE,
        }
    }
    pub fn get_mut(&mut self, physical: PhysicalExtent) -> &mut TableEntry {
        if physical >= PhysicalExtent::FIRST_MARKER {
            return &mut self.markers[marker_key(physical)].entry;
        }
        let segment = &mut self.segments[physical.index() / SEGMENT];
        &mut segment.get_or_insert_with(free_segment)[physical.index() % SEGMENT]
    }
    /// Returns the bytes of memory that the segments occupy.
    #[cfg(test)]
    fn memory(&self) -> usize {
        self.segments.iter().flatten().count() * size_of::<[TableEntry; SEGMENT]>()
    }
    /// Returns the number of entries for zero markers. A shared marker counts once.
    pub fn marker_count(&self) -> usize {
        self.markers.len()
    }
    /// Returns all zero markers, each with the number of chains that contain it.
    pub fn markers(&self) -> impl Iterator<Item = (PhysicalExtent, u32)> + '_ {
        self.markers.iter().map(|(key, marker)| (marker_with_key(key), marker.chains))
    }
    pub fn marker_state(&self, marker: PhysicalExtent) -> MarkerState {
        let Marker { entry, seq, .. } = &self.markers[marker_key(marker)];
        MarkerState {
            replica: entry.replica,
            generation: entry.generation,
            version: entry.version(),
            seq: *seq,
        }
    }
    /// Returns the number of extents that can be allocated now.
    pub fn free_count(&self) -> u32 {
        self.free_count
    }
    /// Returns the number of extents that can be allocated now, or after the next flush or discard.
    pub fn free_soon(&self) -> u32 {
        self.free_count
            + self.discarding
            + u32::try_from(self.freed.len()).expect("bounded by the extent count")
    }

    /// Builds the free list after replay from all extents without an owner.
    pub fn build_free_list(&mut self) {
        self.free.fill(0);
        self.free_count = 0;
        for (segment, words) in self.free.chunks_mut(SEGMENT / 64).enumerate() {
            if self.segments[segment].is_none() {
                let first = u32::try_from(segment * SEGMENT).expect("bounded by the extent count");
                let count = (self.count - first).min(1024);
                words.fill(u64::MAX);
                if !count.is_multiple_of(64) {
                    words[count as usize / 64] = (1 << (count % 64)) - 1;
                }
                self.free_count += count;
            }
        }
        let taken = (0..self.segments.len()).filter(|s| self.segments[*s].is_some());
        for segment in taken.collect::<Vec<_>>() {
            let first = u32::try_from(segment * SEGMENT).expect("bounded by the extent count");
            for physical in (first..(first + 1024).min(self.count)).map(PhysicalExtent) {
                if self.get(physical).allocation == Allocation::Free {
                    self.put_free(physical);
                } else {
                    self.high_water = physical.index() / 64 + 1;
                }
            }
        }
    }
    /// Withholds the free ones among `extents` from allocation until the journal's tail reaches batch
    /// `until`. Entries before that batch refer to them although they never owned them, and a later replay
    /// would otherwise claim them.
    pub fn quarantine(&mut self, mut extents: Vec<PhysicalExtent>, until: u64) {
        extents.retain(|physical| self.free[physical.index() / 64] >> (physical.0 % 64) & 1 == 1);
        for physical in &extents {
            self.free[physical.index() / 64] &= !(1 << (physical.0 % 64));
            self.undiscarded.remove(*physical);
        }
        self.free_count -= u32::try_from(extents.len()).expect("bounded by the extent count");
        self.quarantined = (extents, until);
    }
    /// Returns the number of quarantined extents.
    pub fn quarantined_count(&self) -> u32 {
        u32::try_from(self.quarantined.0.len()).expect("bounded by the extent count")
    }
    /// Releases the quarantined extents if the journal's tail, now at batch `tail`, has passed their entries.
    pub fn on_tail_moved(&mut self, tail: u64) {
        if tail >= self.quarantined.1 {
            std::mem::take(&mut self.quarantined.0).into_iter().for_each(|physical| self.put_free(physical));
        }
    }
    /// Returns all extents below the high-water mark, which include all owned extents.
    pub fn used_extents(&self) -> impl Iterator<Item = PhysicalExtent> + use<> {
        (0..(self.high_water * 64).min(self.count as usize)).map(PhysicalExtent::new)
    }
    pub fn undiscarded(&self) -> &Undiscarded {
        &self.undiscarded
    }
    pub fn undiscarded_mut(&mut self) -> &mut Undiscarded {
        &mut self.undiscarded
    }
    /// Treats the free ones among the first `extents` extents as undiscarded. A mount calls it, because the
    /// drive does not record which discards earlier mounts have completed.
    pub fn assume_undiscarded(&mut self, extents: usize) {
        self.undiscarded.insert_all(&self.free[..extents.div_ceil(64).min(self.free.len())]);
    }
    /// Withholds up to `limit` adjacent extents that are due for a discard from allocation, and returns them.
    pub fn begin_discard(&mut self, limit: u32) -> Option<Range<u32>> {
        let extents = self.undiscarded.take_run(limit)?;
        for extent in extents.clone() {
            let word = &mut self.free[extent as usize / 64];
            assert!(*word >> (extent % 64) & 1 == 1, "extent {extent} is discarded but not free");
            *word &= !(1 << (extent % 64));
        }
        self.free_count -= extents.end - extents.start;
        self.discarding += extents.end - extents.start;
        Some(extents)
    }
    /// Makes the extents of a completed discard allocatable again.
    pub fn end_discard(&mut self, extents: Range<u32>) {
        self.discarding -= extents.end - extents.start;
        for physical in extents.map(PhysicalExtent) {
            self.put_free(physical);
            self.undiscarded.remove(physical);
        }
    }
    /// Returns the number of extents whose discard is in flight.
    pub fn discarding_count(&self) -> u32 {
        self.discarding
    }
    fn put_free(&mut self, physical: PhysicalExtent) {
        self.undiscarded.insert(physical);
        self.free[physical.index() / 64] |= 1 << (physical.0 % 64);
        self.free_count += 1;
        let segment = &mut self.segments[physical.index() / SEGMENT];
        let Some(entries) = segment else { return };
        entries[physical.index() % SEGMENT] = TableEntry::FREE;
        let first = physical.index() / SEGMENT * (SEGMENT / 64);
        if self.free[physical.index() / 64] == u64::MAX
            && self.free[first..].iter().take(SEGMENT / 64).all(|w| *w == u64::MAX)
        {
            *segment = None;
        }
    }

    /// Reserves a free extent for a logical extent, or returns `None` if the drive is full.
    ///
    /// The search continues from the last allocation, so that data written together is stored together.
    /// Extents above the high-water mark stay untouched while a quarter of those below it are free. This
    /// leaves an SSD more spare area and keeps a sparse file small.
    pub fn reserve(
        &mut self,
        replica: ReplicaIndex,
        extent: u32,
        generation: Generation,
    ) -> Option<PhysicalExtent> {
        let words = self.free.len();
        let next = |from: usize| (0..=words).map(|i| (from + i) % words).find(|w| self.free[*w] != 0);
        let mut at = next(self.cursor)?;
        if at >= self.high_water {
            let untouched = self.free.len() * 64 - self.high_water * 64;
            if self.free_count as usize >= untouched + self.high_water * 16 {
                at = next(0)?;
            }
            self.high_water = self.high_water.max(at + 1);
        }
        let bit = self.free[at].trailing_zeros();
        self.free[at] &= self.free[at] - 1;
        self.cursor = at;
        self.free_count -= 1;
        let physical = PhysicalExtent::new(at * 64 + bit as usize);
        self.undiscarded.remove(physical);
        *self.get_mut(physical) = TableEntry {
            replica,
            generation,
            extent: u16::try_from(extent).expect("a chunk has at most 65,536 extents"),
            allocation: Allocation::Reserved,
            ..TableEntry::FREE
        };
        Some(physical)
    }
    /// Cancels a reservation.
    pub fn unreserve(&mut self, physical: PhysicalExtent) {
        assert_eq!(
            self.get(physical).allocation,
            Allocation::Reserved,
            "only a reserved extent can be unreserved"
        );
        self.put_free(physical);
    }
    /// Records that an entry of batch `seq` wrote to the extent, which turns a reservation into an
    /// allocation.
    pub fn allocate(&mut self, physical: PhysicalExtent, seq: u64) {
        if self.get(physical).allocation == Allocation::Reserved {
            self.get_mut(physical).allocation = Allocation::Unflushed;
            self.unflushed.push_back((seq, physical));
        }
        debug_assert!(
            matches!(self.get(physical).allocation, Allocation::Unflushed | Allocation::Owned),
            "{physical:?} was written after being freed"
        );
    }
    /// Returns the batch that allocated the extent, if that batch is not flushed. This takes linear time.
    pub fn unflushed_allocation(&self, physical: PhysicalExtent) -> Option<u64> {
        self.unflushed.iter().find(|(_, allocated)| *allocated == physical).map(|(seq, _)| *seq)
    }
    /// Records that an entry of batch `seq` freed the extent.
    pub fn free(&mut self, physical: PhysicalExtent, seq: u64) {
        let entry = self.get_mut(physical);
        entry.allocation = match entry.allocation {
            Allocation::Owned => Allocation::Freed,
            Allocation::Unflushed => Allocation::UnflushedFreed,
            other => panic!("{physical:?} was freed in state {other:?}"),
        };
        self.freed.push_back((seq, physical));
    }
    /// Completes the allocations and frees of all batches up to `flushed`. Calls `changed` with each affected
    /// extent and its batch, so that the caller can dirty the table page.
    pub fn on_flushed(&mut self, flushed: u64, mut changed: impl FnMut(PhysicalExtent, u64)) {
        while let Some((seq, physical)) = self.unflushed.pop_front_if(|f| f.0 <= flushed) {
            let entry = self.get_mut(physical);
            entry.allocation = match entry.allocation {
                Allocation::Unflushed => Allocation::Owned,
                Allocation::UnflushedFreed => Allocation::Freed,
                other => panic!("the allocation of {physical:?} was flushed in state {other:?}"),
            };
            changed(physical, seq);
        }
        while let Some((seq, physical)) = self.freed.pop_front_if(|f| f.0 <= flushed) {
            assert_eq!(self.get(physical).allocation, Allocation::Freed, "an extent is freed only once");
            changed(physical, seq);
            if self.pins.contains_key(&physical) {
                self.get_mut(physical).allocation = Allocation::Draining;
            } else {
                self.put_free(physical);
            }
        }
    }
    /// Implements the seeded bug `reuse_before_flush`: makes a freed extent available immediately.
    pub fn reuse_at_once(&mut self, physical: PhysicalExtent) {
        self.freed.retain(|f| f.1 != physical);
        self.unflushed.retain(|f| f.1 != physical);
        if !self.pins.contains_key(&physical) {
            self.put_free(physical);
        } else {
            self.get_mut(physical).allocation = Allocation::Draining;
        }
    }

    /// Records the start of a read or writeback of a block. A pinned extent is not reallocated, and a pinned
    /// block is not written back.
    pub fn pin(&mut self, physical: PhysicalExtent, block: u32) {
        let pins = self.pins.entry(physical).or_default();
        pins.all += 1;
        pins.blocks[block as usize] += 1;
    }
    pub fn unpin(&mut self, physical: PhysicalExtent, block: u32) {
        let pins = self.pins.get_mut(&physical).expect("the extent is pinned");
        pins.all -= 1;
        pins.blocks[block as usize] -= 1;
        if pins.all == 0 {
            self.pins.remove(&physical);
            if self.get(physical).allocation == Allocation::Draining {
                self.put_free(physical);
            }
        }
    }
    pub fn is_pinned(&self, physical: PhysicalExtent, block: u32) -> bool {
        self.pins.get(&physical).is_some_and(|b| b.blocks[block as usize] > 0)
    }
    /// Counts the extents that are free, reserved, allocated in any form, and draining, in that order.
    pub fn census(&self) -> [u32; 4] {
        let mut counts = [0; 4];
        for physical in (0..self.count).map(PhysicalExtent) {
            counts[match self.get(physical).allocation {
                Allocation::Free => 0,
                Allocation::Reserved => 1,
                Allocation::Draining => 3,
                _ => 2,
            }] += 1;
        }
        counts
    }
}

/// Maps the logical extents of one replica to the newest entries of their chains. It has two levels, so that
/// a sparse chunk needs little memory.
#[derive(Default)]
pub struct ExtentIndex {
    leaves: Vec<Option<Box<[PhysicalExtent; LEAF]>>>,
    /// The number of physical extents in all chains. Zero markers do not count.
    linked: u32,
}
const LEAF: usize = 64;

impl ExtentIndex {
    /// Returns the number of physical extents that the replica occupies.
    pub fn physical_extents(&self) -> u32 {
        self.linked
    }

    /// Returns the newest entry of the extent's chain, or [`PhysicalExtent::NONE`].
    pub fn get(&self, extent: u32) -> PhysicalExtent {
        let at = extent as usize;
        match self.leaves.get(at / LEAF) {
            Some(Some(leaf)) => leaf[at % LEAF],
            _ => PhysicalExtent::NONE,
        }
    }
    pub fn set(&mut self, extent: u32, physical: PhysicalExtent) {
        let at = extent as usize;
        if at / LEAF >= self.leaves.len() {
            self.leaves.resize_with(at / LEAF + 1, || None);
        }
        self.leaves[at / LEAF].get_or_insert_with(|| Box::new([PhysicalExtent::NONE; LEAF]))[at % LEAF] =
            physical;
    }
    /// Returns each logical extent in `from..to` that has a chain, with the chain's newest entry, in
    /// ascending order.
    pub fn range(&self, from: u32, to: u32) -> impl Iterator<Item = (u32, PhysicalExtent)> + '_ {
        let first = from as usize / LEAF;
        let leaves = self.leaves.iter().enumerate().skip(first);
        leaves
            .filter_map(|(i, leaf)| leaf.as_ref().map(|l| (i, l)))
            .take_while(move |(i, _)| i * LEAF < to as usize)
            .flat_map(|(i, leaf)| leaf.iter().enumerate().map(move |(j, physical)| (i * LEAF + j, *physical)))
            .map(|(at, physical)| (u32::try_from(at).expect("set by a u32"), physical))
            .filter(move |(at, physical)| physical.is_some() && *at >= from && *at < to)
    }
}

impl Table {
    /// Iterates over the chain that starts at `newest`, from newer to older entries.
    pub fn walk(&self, newest: PhysicalExtent) -> impl Iterator<Item = (PhysicalExtent, &TableEntry)> {
        let mut next = newest;
        std::iter::from_fn(move || {
            let entry = next.is_some().then(|| self.get(next))?;
            Some((std::mem::replace(&mut next, entry.older), entry))
        })
    }

    /// Returns the physical extent of exactly this generation. Zero markers are ignored.
    pub fn find(&self, index: &ExtentIndex, extent: u32, generation: Generation) -> Option<PhysicalExtent> {
        self.first_in_generation(index, extent, generation).filter(|physical| !physical.is_marker())
    }
    /// Returns the zero marker of exactly this generation.
    pub fn find_marker(
        &self,
        index: &ExtentIndex,
        extent: u32,
        generation: Generation,
    ) -> Option<PhysicalExtent> {
        let physical = self.first_in_generation(index, extent, generation)?;
        let at = if physical.is_marker() { physical } else { self.get(physical).older };
        (at.is_marker() && self.get(at).generation == generation).then_some(at)
    }
    fn first_in_generation(
        &self,
        index: &ExtentIndex,
        extent: u32,
        generation: Generation,
    ) -> Option<PhysicalExtent> {
        let (physical, entry) =
            self.walk(index.get(extent)).find(|(_, entry)| entry.generation <= generation)?;
        (entry.generation == generation).then_some(physical)
    }

    /// Inserts a physical extent into its chain, or returns false if the chain already has one of the same
    /// generation.
    #[must_use]
    pub fn try_link(&mut self, index: &mut ExtentIndex, physical: PhysicalExtent) -> bool {
        let (extent, generation) = (u32::from(self.get(physical).extent), self.get(physical).generation);
        if self.find(index, extent, generation).is_some() {
            return false;
        }
        let older = self.walk(index.get(extent)).find(|(_, entry)| entry.generation <= generation);
        let older = older.map_or(PhysicalExtent::NONE, |(older, _)| older);
        self.get_mut(physical).older = older;
        self.redirect(index, extent, older, physical);
        index.linked += u32::from(!physical.is_marker());
        true
    }

    /// Gives a logical extent a zero marker, directly below the physical extent of the same generation. It
    /// replaces any marker of that generation.
    ///
    /// `shared` carries a marker from one call to the next, for neighbouring extents to share. It must start
    /// as `None`, and is valid only as long as each call is for another extent.
    pub fn set_marker(
        &mut self,
        index: &mut ExtentIndex,
        extent: u32,
        state: MarkerState,
        shared: &mut Option<PhysicalExtent>,
    ) -> PhysicalExtent {
        let MarkerState { replica, generation, version, seq } = state;
        if let Some(old) = self.find_marker(index, extent, generation) {
            self.unlink(index, extent, old);
        }
        let older = self.walk(index.get(extent)).find(|(_, entry)| entry.generation < generation);
        let older = older.map_or(PhysicalExtent::NONE, |(older, _)| older);
        let marker = shared.filter(|shared| older.is_none() && self.marker_state(*shared) == state);
        let marker = marker.unwrap_or_else(|| {
            let (states, allocation) = (States::ALL_ZERO, Allocation::Marker);
            let mut entry = TableEntry { states, replica, generation, older, allocation, ..TableEntry::FREE };
            entry.set_version(version);
            marker_with_key(self.markers.insert(Marker { entry, seq, chains: 0 }))
        });
        self.markers[marker_key(marker)].chains += 1;
        if older.is_none() {
            *shared = Some(marker);
        }
        self.redirect(index, extent, older, marker);
        marker
    }

    /// Removes an entry from the chain of a logical extent. A zero marker ends with its last chain.
    pub fn unlink(&mut self, index: &mut ExtentIndex, extent: u32, physical: PhysicalExtent) {
        self.redirect(index, extent, physical, self.get(physical).older);
        if physical.is_marker() {
            let marker = &mut self.markers[marker_key(physical)];
            marker.chains -= 1;
            if marker.chains == 0 {
                self.markers.remove(marker_key(physical));
            }
        } else {
            index.linked -= 1;
        }
    }

    /// Returns the entry directly above `physical` in the chain of a logical extent.
    pub fn newer(
        &self,
        index: &ExtentIndex,
        extent: u32,
        physical: PhysicalExtent,
    ) -> Option<PhysicalExtent> {
        self.walk(index.get(extent)).find(|(_, entry)| entry.older == physical).map(|(newer, _)| newer)
    }

    /// Makes the link of a chain that points at `from` point at `to`. If that link belongs to a shared
    /// marker, the chain gets a copy of its own.
    fn redirect(&mut self, index: &mut ExtentIndex, extent: u32, from: PhysicalExtent, to: PhysicalExtent) {
        if index.get(extent) == from {
            return index.set(extent, to);
        }
        let newer = self.newer(index, extent, from).expect("the entry is in the chain");
        if newer.is_marker() && self.markers[marker_key(newer)].chains > 1 {
            let original = &mut self.markers[marker_key(newer)];
            original.chains -= 1;
            let copy = Marker { entry: TableEntry { older: to, ..original.entry }, chains: 1, ..*original };
            let copy = marker_with_key(self.markers.insert(copy));
            self.redirect(index, extent, newer, copy);
        } else {
            self.get_mut(newer).older = to;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLICA: ReplicaIndex = ReplicaIndex(0);

    fn marker_state(generation: u32) -> MarkerState {
        MarkerState { replica: REPLICA, generation: Generation(generation), version: Version::ZERO, seq: 1 }
    }

    fn empty_table(n: u32) -> Table {
        let mut table = Table::new(n);
        table.build_free_list();
        table
    }

    #[test]
    fn a_freed_extent_is_reusable_only_when_flushed_and_unpinned() {
        let mut table = empty_table(2);
        let physical = table.reserve(REPLICA, 5, Generation(1)).unwrap();
        table.allocate(physical, 1);
        table.on_flushed(1, |_, _| ());
        table.free(physical, 4);
        table.pin(physical, 3);
        let state = |table: &Table| {
            (table.free_count(), table.get(physical).allocation, table.get(physical).in_page())
        };
        table.on_flushed(3, |_, _| ());
        assert_eq!(state(&table), (1, Allocation::Freed, true));
        table.on_flushed(4, |_, _| ());
        assert_eq!(state(&table), (1, Allocation::Draining, false));
        table.unpin(physical, 3);
        assert_eq!((table.free_count(), table.get(physical).allocation), (2, Allocation::Free));
    }

    #[test]
    fn a_page_shows_an_extent_only_between_its_flushed_allocation_and_free() {
        let mut table = empty_table(1);
        let physical = table.reserve(REPLICA, 0, Generation(1)).unwrap();
        table.allocate(physical, 5);
        table.free(physical, 6);
        assert!(!table.get(physical).in_page());
        table.on_flushed(5, |_, _| ());
        assert!(table.get(physical).in_page());
        table.on_flushed(6, |_, _| ());
        assert_eq!(table.free_count(), 1);
    }

    #[test]
    fn allocation_prefers_extents_below_the_high_water_mark() {
        let mut table = empty_table(6400);
        let mut extents: VecDeque<PhysicalExtent> =
            (0..640).map(|entry| table.reserve(REPLICA, entry, Generation(1)).unwrap()).collect();
        extents.iter().for_each(|physical| table.allocate(*physical, 1));
        let mut highest = 0;
        for seq in 2..50_000 {
            let physical = table.reserve(REPLICA, 0, Generation(1)).unwrap();
            table.allocate(physical, seq);
            table.free(extents.pop_front().unwrap(), seq);
            table.on_flushed(seq, |_, _| ());
            extents.push_back(physical);
            highest = highest.max(physical.0);
        }
        assert!((640..640 * 4 / 3 + 128).contains(&highest), "{highest}");
        let rest = std::iter::from_fn(|| table.reserve(REPLICA, 0, Generation(1))).count();
        assert_eq!(rest, 6400 - 640, "every free extent can be allocated");
    }

    #[test]
    fn generations_of_an_extent_form_a_chain() {
        let mut table = empty_table(4);
        let mut index = ExtentIndex::default();
        for g in [2, 1, 3] {
            let physical = table.reserve(REPLICA, 9, Generation(g)).unwrap();
            assert!(table.try_link(&mut index, physical));
        }
        let at =
            |table: &Table, index: &ExtentIndex, g| table.find(index, 9, Generation(g)).map(|found| found.0);
        assert_eq!(at(&table, &index, 4), None);
        assert_eq!([3, 2, 1].map(|g| at(&table, &index, g)), [Some(2), Some(0), Some(1)]);
        table.unlink(&mut index, 9, PhysicalExtent(0));
        assert_eq!([3, 2, 1].map(|g| at(&table, &index, g)), [Some(2), None, Some(1)]);
        assert_eq!(index.range(0, 4096).collect::<Vec<_>>(), [(9, PhysicalExtent(2))]);
        assert_eq!(index.range(10, 4096).count(), 0);
    }

    #[test]
    fn a_marker_is_linked_below_the_extent_of_its_generation() {
        let mut table = empty_table(4);
        let mut index = ExtentIndex::default();
        let first = table.set_marker(&mut index, 9, marker_state(2), &mut None);
        assert_eq!(
            (table.find(&index, 9, Generation(2)), table.find_marker(&index, 9, Generation(2))),
            (None, Some(first))
        );
        for g in [1, 2, 3] {
            let physical = table.reserve(REPLICA, 9, Generation(g)).unwrap();
            assert!(table.try_link(&mut index, physical));
        }
        assert_eq!(
            (table.find(&index, 9, Generation(2)), table.find_marker(&index, 9, Generation(2))),
            (Some(PhysicalExtent(1)), Some(first))
        );
        assert_eq!((table.get(PhysicalExtent(1)).older, table.get(first).older), (first, PhysicalExtent(0)));
        let late = table.set_marker(&mut index, 9, marker_state(3), &mut None);
        assert_eq!((table.get(PhysicalExtent(2)).older, table.get(late).older), (late, PhysicalExtent(1)));
        let again = table.set_marker(&mut index, 9, marker_state(3), &mut None);
        assert_eq!(table.marker_count(), 2, "the new marker replaces the old one");
        table.unlink(&mut index, 9, again);
        assert_eq!((table.find_marker(&index, 9, Generation(3)), table.marker_count()), (None, 1));
    }

    #[test]
    fn a_shared_marker_is_copied_when_one_chain_gets_an_older_entry() {
        let mut table = empty_table(4);
        let (mut index, mut shared) = (ExtentIndex::default(), None);
        for extent in 0..1024 {
            table.set_marker(&mut index, extent, marker_state(2), &mut shared);
        }
        for (extent, generation) in [(7, 3), (7, 1), (8, 3)] {
            let physical = table.reserve(REPLICA, extent, Generation(generation)).unwrap();
            assert!(table.try_link(&mut index, physical));
        }
        let chain = |extent| table.walk(index.get(extent)).map(|(_, e)| e.generation.0).collect::<Vec<_>>();
        assert_eq!([6, 7, 8].map(chain), [vec![2], vec![3, 2, 1], vec![3, 2]]);
        assert_eq!(table.markers().map(|(_, chains)| chains).collect::<Vec<_>>(), [1023, 1]);
    }

    #[test]
    fn only_segments_in_use_occupy_memory() {
        let mut table = empty_table(1 << 20);
        assert_eq!(table.memory(), 0);
        let taken: Vec<PhysicalExtent> =
            (0..1500).map(|entry| table.reserve(REPLICA, entry, Generation(1)).unwrap()).collect();
        let two = 2 * 1024 * size_of::<TableEntry>();
        assert_eq!(table.memory(), two);
        table.unreserve(taken[1200]);
        assert_eq!(table.memory(), two);
        assert_eq!(table.get(PhysicalExtent(1200)).allocation, Allocation::Free);
        assert_eq!(table.get(PhysicalExtent(1201)).allocation, Allocation::Reserved);
        taken[..1024].iter().for_each(|physical| table.unreserve(*physical));
        assert_eq!((table.memory(), table.free_count()), (two / 2, (1 << 20) - 475));
        assert_eq!(table.census(), [(1 << 20) - 475, 475, 0, 0]);
    }

    #[test]
    fn a_full_table_allocates_nothing() {
        let mut table = empty_table(65);
        let taken: Vec<PhysicalExtent> =
            (0..65).map(|entry| table.reserve(REPLICA, entry, Generation(1)).unwrap()).collect();
        assert_eq!(taken, (0..65).map(PhysicalExtent).collect::<Vec<_>>());
        assert_eq!(table.reserve(REPLICA, 65, Generation(1)), None);
        table.unreserve(PhysicalExtent(64));
        assert_eq!(table.reserve(REPLICA, 65, Generation(1)), Some(PhysicalExtent(64)));
    }
}
