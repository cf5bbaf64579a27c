//! The in-memory extent table: the owner and content of each physical extent, and the free list.
//!
//! An entry describes only the blocks that are durable in the data zone. Newer blocks are in the overlay.
//!
//! The entries of one logical extent form a *chain*, linked from the newest generation to the oldest. A
//! replica's [`ExtentIndex`] points at the start of each chain. Zero markers (see [`super::markers`]) have
//! entries too, and appear in the chains as extents of sixteen zero blocks that occupy no space.
//!
//! # Invariants
//!
//! - A freed extent keeps its entry until the journal entry that frees it is flushed, because its table page
//!   must show it as owned until then.
//! - A freed extent is reallocated only after that flush, and only when no I/O on it is in flight.

use crate::format::page::States;
use proto::{Epoch, Generation, Map, Version};
use slab::Slab;
use std::collections::VecDeque;

/// Number of a physical extent.
pub type Px = u32;
/// No extent.
pub const NONE: u32 = u32::MAX;
/// Numbers from here on are those of bits. (A drive has fewer extents.)
const BITS: Px = 1 << 31;

/// It is a whole zero extent: it has no place on the drive.
#[must_use]
pub const fn is_bit(px: Px) -> bool {
    px >= BITS && px != NONE
}

/// The allocation state of a physical extent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Use {
    Free,
    /// Set aside for an admitted write that has not been applied yet.
    Reserved,
    /// Allocated by an applied entry that is not flushed. The table page still shows the extent as free.
    Fresh,
    /// Allocated by a flushed entry.
    Owned,
    /// Freed by an entry that is not flushed. The table page still shows the extent as owned.
    Freed,
    /// Allocated and freed again, with neither entry flushed. The table page shows the extent as free.
    FreshFreed,
    /// Durably freed, but a read or write of the extent is still in flight.
    Limbo,
    /// The entry is a zero marker and has no space on the drive.
    Bit,
}

/// The table entry of a physical extent or zero marker.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    pub sums: [u32; 16],
    pub states: States,
    /// The replica that owns the extent.
    pub replica: u32,
    pub generation: Generation,
    epoch: Epoch,
    /// The sequence number of the version, split in two so that the entry needs only 4-byte alignment.
    seq: [u32; 2],
    /// The next entry in the chain, which belongs to an older generation or is this generation's zero marker.
    pub next: Px,
    /// Index of the logical extent within the chunk, which has at most 65,536 extents.
    pub extent: u16,
    pub usage: Use,
}
const _: () = assert!(size_of::<Extent>() <= 96);

impl Extent {
    const FREE: Extent = Extent {
        sums: [0; 16],
        states: States(0),
        replica: NONE,
        generation: Generation(0),
        epoch: Epoch(0),
        seq: [0; 2],
        next: NONE,
        extent: 0,
        usage: Use::Free,
    };
    #[must_use]
    pub fn version(&self) -> Version {
        Version::new(self.epoch, u64::from(self.seq[0]) | u64::from(self.seq[1]) << 32)
    }
    pub fn set_version(&mut self, v: Version) {
        let b = v.seq.to_le_bytes();
        let half = |i: usize| u32::from_le_bytes(b[i..i + 4].try_into().expect("4 bytes"));
        self.epoch = v.epoch;
        self.seq = [half(0), half(4)];
    }
    /// Returns true if a table page written now must show the extent as owned.
    #[must_use]
    pub fn in_page(&self) -> bool {
        matches!(self.usage, Use::Owned | Use::Freed)
    }
}

/// Counts the I/Os in flight on an extent, in total and per block.
#[derive(Default)]
struct Busy {
    all: u32,
    blocks: [u32; proto::limits::BLOCKS_PER_EXTENT as usize],
}

/// A zero marker.
struct Bit {
    entry: Extent,
    /// The batch that last set the marker.
    seq: u64,
}

/// Entries per segment. One segment covers 64 MiB of the drive.
const SEGMENT: usize = 1024;

/// The extent table of one drive. Memory for entries is allocated only for segments that are in use.
pub struct Table {
    count: u32,
    /// A segment is `None` if all its extents are free.
    segments: Vec<Option<Box<[Extent; SEGMENT]>>>,
    bits: Slab<Bit>,
    /// A bitmap of the extents that can be allocated.
    free: Vec<u64>,
    free_count: u32,
    /// The word of `free` where the last allocation was made.
    cursor: usize,
    /// The high-water mark: as far as is known, extents beyond this many words of `free` were never
    /// allocated.
    used: usize,
    /// Extents allocated by unflushed entries, each with its batch, in journal order.
    fresh: VecDeque<(u64, Px)>,
    /// Extents freed by unflushed entries, each with its batch, in journal order.
    freed: VecDeque<(u64, Px)>,
    /// Extents with reads or writeback in flight.
    busy: Map<Px, Busy>,
    /// Free extents that must not be allocated, and the batch that the journal's tail must reach to release
    /// them. See [`Table::quarantine`].
    void: (Vec<Px>, u64),
}

fn free_segment() -> Box<[Extent; SEGMENT]> {
    let entries = vec![Extent::FREE; SEGMENT].into_boxed_slice();
    entries.try_into().unwrap_or_else(|_| unreachable!("of that length"))
}

impl Table {
    #[must_use]
    pub fn new(extents: u32) -> Table {
        let n = extents as usize;
        Table {
            count: extents,
            segments: vec![None; n.div_ceil(SEGMENT)],
            bits: Slab::new(),
            free: vec![0; n.div_ceil(64)],
            free_count: 0,
            cursor: 0,
            used: 0,
            fresh: VecDeque::new(),
            freed: VecDeque::new(),
            busy: Map::default(),
            void: (Vec::new(), 0),
        }
    }
    /// Returns the number of physical extents.
    #[must_use]
    pub fn len(&self) -> u32 {
        self.count
    }
    #[must_use]
    pub fn get(&self, px: Px) -> &Extent {
        if px >= BITS {
            return &self.bits[(px - BITS) as usize].entry;
        }
        match &self.segments[px as usize / SEGMENT] {
            Some(s) => &s[px as usize % SEGMENT],
            None => &Extent::FREE,
        }
    }
    pub fn get_mut(&mut self, px: Px) -> &mut Extent {
        if px >= BITS {
            return &mut self.bits[(px - BITS) as usize].entry;
        }
        let segment = &mut self.segments[px as usize / SEGMENT];
        &mut segment.get_or_insert_with(free_segment)[px as usize % SEGMENT]
    }
    /// Returns the bytes of memory that the segments occupy.
    #[cfg(test)]
    fn memory(&self) -> usize {
        self.segments.iter().flatten().count() * size_of::<[Extent; SEGMENT]>()
    }
    /// Returns the number of zero markers.
    #[must_use]
    pub fn bits(&self) -> usize {
        self.bits.len()
    }
    /// Returns all zero markers.
    pub fn all_bits(&self) -> impl Iterator<Item = Px> + '_ {
        self.bits.iter().map(|(i, _)| BITS + u32::try_from(i).expect("far fewer than numbers"))
    }
    /// Returns true unless `physical` refers to a zero marker that has been removed.
    #[must_use]
    pub fn is_there(&self, px: Px) -> bool {
        px < BITS || self.bits.contains((px - BITS) as usize)
    }
    /// Creates a zero marker that batch `seq` set. The caller links it into its chain.
    pub fn add_bit(&mut self, replica: u32, extent: u32, generation: Generation, seq: u64) -> Px {
        let entry = Extent {
            states: States::ALL_ZERO,
            replica,
            generation,
            extent: u16::try_from(extent).expect("a chunk has at most 65,536 extents"),
            usage: Use::Bit,
            ..Extent::FREE
        };
        BITS + u32::try_from(self.bits.insert(Bit { entry, seq })).expect("far fewer than numbers")
    }
    /// Removes a zero marker that is no longer linked.
    pub fn remove_bit(&mut self, px: Px) {
        self.bits.remove((px - BITS) as usize);
    }
    /// Returns the batch that last set a zero marker.
    #[must_use]
    pub fn bit_seq(&self, px: Px) -> u64 {
        self.bits[(px - BITS) as usize].seq
    }
    pub fn set_bit_seq(&mut self, px: Px, seq: u64) {
        self.bits[(px - BITS) as usize].seq = seq;
    }
    /// Returns the number of extents that can be allocated now.
    #[must_use]
    pub fn free_count(&self) -> u32 {
        self.free_count
    }
    /// Returns the number of extents that can be allocated now or after the next flush.
    #[must_use]
    pub fn free_soon(&self) -> u32 {
        self.free_count + u32::try_from(self.freed.len()).expect("at most all extents")
    }

    /// Builds the free list after replay from all extents without an owner.
    pub fn build_free_list(&mut self) {
        self.free.fill(0);
        self.free_count = 0;
        for (segment, words) in self.free.chunks_mut(SEGMENT / 64).enumerate() {
            if self.segments[segment].is_none() {
                let first = u32::try_from(segment * SEGMENT).expect("fewer than extents");
                let n = (self.count - first).min(1024);
                words.fill(u64::MAX);
                if !n.is_multiple_of(64) {
                    words[n as usize / 64] = (1 << (n % 64)) - 1;
                }
                self.free_count += n;
            }
        }
        let taken = (0..self.segments.len()).filter(|s| self.segments[*s].is_some());
        for segment in taken.collect::<Vec<_>>() {
            let first = u32::try_from(segment * SEGMENT).expect("fewer than extents");
            for px in first..(first + 1024).min(self.count) {
                if self.get(px).usage == Use::Free {
                    self.put_free(px);
                } else {
                    self.used = px as usize / 64 + 1;
                }
            }
        }
    }
    /// Withholds the free ones among `extents` from allocation until the journal's tail reaches batch
    /// `until`. Entries before that batch refer to them although they never owned them, and a later replay
    /// would otherwise claim them.
    pub fn keep_void(&mut self, mut extents: Vec<Px>, until: u64) {
        extents.retain(|px| self.free[*px as usize / 64] >> (px % 64) & 1 == 1);
        for px in &extents {
            self.free[*px as usize / 64] &= !(1 << (px % 64));
        }
        self.free_count -= u32::try_from(extents.len()).expect("at most all extents");
        self.void = (extents, until);
    }
    /// Returns the number of quarantined extents.
    #[must_use]
    pub fn void_count(&self) -> u32 {
        u32::try_from(self.void.0.len()).expect("at most all extents")
    }
    /// Releases the quarantined extents if the journal's tail, now at batch `tail`, has passed their entries.
    pub fn tail_moved(&mut self, tail: u64) {
        if tail >= self.void.1 {
            std::mem::take(&mut self.void.0).into_iter().for_each(|px| self.put_free(px));
        }
    }
    /// Returns all extents below the high-water mark, which include all owned extents.
    #[must_use]
    pub fn end(&self) -> Px {
        u32::try_from(self.used * 64).expect("fewer than extents").min(self.count)
    }
    fn put_free(&mut self, px: Px) {
        self.free[px as usize / 64] |= 1 << (px % 64);
        self.free_count += 1;
        let segment = &mut self.segments[px as usize / SEGMENT];
        let Some(entries) = segment else { return };
        entries[px as usize % SEGMENT] = Extent::FREE;
        let first = px as usize / SEGMENT * (SEGMENT / 64);
        if self.free[px as usize / 64] == u64::MAX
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
    pub fn reserve(&mut self, replica: u32, extent: u32, generation: Generation) -> Option<Px> {
        let words = self.free.len();
        let next = |from: usize| (0..=words).map(|i| (from + i) % words).find(|w| self.free[*w] != 0);
        let mut at = next(self.cursor)?;
        if at >= self.used {
            let never = self.free.len() * 64 - self.used * 64;
            if self.free_count as usize >= never + self.used * 16 {
                at = next(0)?;
            }
            self.used = self.used.max(at + 1);
        }
        let bit = self.free[at].trailing_zeros();
        self.free[at] &= self.free[at] - 1;
        self.cursor = at;
        self.free_count -= 1;
        let px = u32::try_from(at).expect("fewer than extents") * 64 + bit;
        *self.get_mut(px) = Extent {
            replica,
            generation,
            extent: u16::try_from(extent).expect("a chunk has at most 65,536 extents"),
            usage: Use::Reserved,
            ..Extent::FREE
        };
        Some(px)
    }
    /// Cancels a reservation.
    pub fn unreserve(&mut self, px: Px) {
        assert_eq!(self.get(px).usage, Use::Reserved, "only a reservation is taken back");
        self.put_free(px);
    }
    /// Records that an entry of batch `seq` wrote to the extent, which turns a reservation into an
    /// allocation.
    pub fn own(&mut self, px: Px, seq: u64) {
        if self.get(px).usage == Use::Reserved {
            self.get_mut(px).usage = Use::Fresh;
            self.fresh.push_back((seq, px));
        }
        debug_assert!(matches!(self.get(px).usage, Use::Fresh | Use::Owned), "written while freed: {px}");
    }
    /// Records that an entry of batch `seq` freed the extent.
    pub fn release(&mut self, px: Px, seq: u64) {
        let e = self.get_mut(px);
        e.usage = match e.usage {
            Use::Owned => Use::Freed,
            Use::Fresh => Use::FreshFreed,
            other => panic!("extent {px} is freed while {other:?}"),
        };
        self.freed.push_back((seq, px));
    }
    /// Completes the allocations and frees of all batches up to `flushed`. Calls `changed` with each affected
    /// extent and its batch, so that the caller can dirty the table page.
    pub fn settle(&mut self, flushed: u64, mut touched: impl FnMut(Px, u64)) {
        while let Some((seq, px)) = self.fresh.pop_front_if(|f| f.0 <= flushed) {
            let e = self.get_mut(px);
            e.usage = match e.usage {
                Use::Fresh => Use::Owned,
                Use::FreshFreed => Use::Freed,
                other => panic!("extent {px} settles while {other:?}"),
            };
            touched(px, seq);
        }
        while let Some((seq, px)) = self.freed.pop_front_if(|f| f.0 <= flushed) {
            assert_eq!(self.get(px).usage, Use::Freed, "freed extents settle once");
            touched(px, seq);
            if self.busy.contains_key(&px) {
                self.get_mut(px).usage = Use::Limbo;
            } else {
                self.put_free(px);
            }
        }
    }
    /// Implements the seeded bug `reuse_before_flush`: makes a freed extent available immediately.
    pub fn reuse_at_once(&mut self, px: Px) {
        self.freed.retain(|f| f.1 != px);
        self.fresh.retain(|f| f.1 != px);
        if !self.busy.contains_key(&px) {
            self.put_free(px);
        } else {
            self.get_mut(px).usage = Use::Limbo;
        }
    }

    /// Records the start of a read or writeback of a block. A pinned extent is not reallocated, and a pinned
    /// block is not written back.
    pub fn pin(&mut self, px: Px, block: u32) {
        let busy = self.busy.entry(px).or_default();
        busy.all += 1;
        busy.blocks[block as usize] += 1;
    }
    pub fn unpin(&mut self, px: Px, block: u32) {
        let busy = self.busy.get_mut(&px).expect("pinned before");
        busy.all -= 1;
        busy.blocks[block as usize] -= 1;
        if busy.all == 0 {
            self.busy.remove(&px);
            if self.get(px).usage == Use::Limbo {
                self.put_free(px);
            }
        }
    }
    #[must_use]
    pub fn is_pinned(&self, px: Px, block: u32) -> bool {
        self.busy.get(&px).is_some_and(|b| b.blocks[block as usize] > 0)
    }
    /// Counts the extents that are free, reserved, allocated in any form, and draining, in that order.
    #[must_use]
    pub fn census(&self) -> [u32; 4] {
        let mut n = [0; 4];
        for px in 0..self.count {
            n[match self.get(px).usage {
                Use::Free => 0,
                Use::Reserved => 1,
                Use::Limbo => 3,
                _ => 2,
            }] += 1;
        }
        n
    }
}

/// Maps the logical extents of one replica to the newest entries of their chains. It has two levels, so that
/// a sparse chunk needs little memory.
#[derive(Default)]
pub struct ExtentIndex {
    leaves: Vec<Option<Box<[Px; LEAF]>>>,
}
const LEAF: usize = 64;

impl ExtentIndex {
    /// Returns the newest entry of the extent's chain, or [`PhysicalExtent::NONE`].
    #[must_use]
    pub fn get(&self, extent: u32) -> Px {
        let at = extent as usize;
        match self.leaves.get(at / LEAF) {
            Some(Some(leaf)) => leaf[at % LEAF],
            _ => NONE,
        }
    }
    pub fn set(&mut self, extent: u32, px: Px) {
        let at = extent as usize;
        if at / LEAF >= self.leaves.len() {
            self.leaves.resize_with(at / LEAF + 1, || None);
        }
        self.leaves[at / LEAF].get_or_insert_with(|| Box::new([NONE; LEAF]))[at % LEAF] = px;
    }
    /// Returns each logical extent in `from..to` that has a chain, with the chain's newest entry, in
    /// ascending order.
    pub fn range(&self, from: u32, to: u32) -> impl Iterator<Item = (u32, Px)> + '_ {
        let first = from as usize / LEAF;
        let leaves = self.leaves.iter().enumerate().skip(first);
        leaves
            .filter_map(|(i, leaf)| leaf.as_ref().map(|l| (i, l)))
            .take_while(move |(i, _)| i * LEAF < to as usize)
            .flat_map(|(i, leaf)| leaf.iter().enumerate().map(move |(j, px)| (i * LEAF + j, *px)))
            .map(|(at, px)| (u32::try_from(at).expect("set by a u32"), px))
            .filter(move |(at, px)| *px != NONE && *at >= from && *at < to)
    }
}

impl Table {
    /// Returns the physical extent of exactly this generation. Zero markers are ignored.
    #[must_use]
    pub fn find(&self, index: &ExtentIndex, extent: u32, generation: Generation) -> Option<Px> {
        self.first_of(index, extent, generation).filter(|px| !is_bit(*px))
    }
    /// Returns the zero marker of exactly this generation.
    #[must_use]
    pub fn find_bit(&self, index: &ExtentIndex, extent: u32, generation: Generation) -> Option<Px> {
        let px = self.first_of(index, extent, generation)?;
        let at = if is_bit(px) { px } else { self.get(px).next };
        (is_bit(at) && self.get(at).generation == generation).then_some(at)
    }
    fn first_of(&self, index: &ExtentIndex, extent: u32, generation: Generation) -> Option<Px> {
        let mut px = index.get(extent);
        while px != NONE {
            let e = self.get(px);
            if e.generation <= generation {
                return (e.generation == generation).then_some(px);
            }
            px = e.next;
        }
        None
    }
    /// Inserts an entry into its chain.
    ///
    /// # Panics
    ///
    /// Panics if the chain already has an entry of the same kind and generation.
    pub fn link(&mut self, index: &mut ExtentIndex, px: Px) {
        assert!(self.try_link(index, px), "two homes of one extent: {px}");
    }
    /// Inserts an entry into its chain, or returns false if the chain already has one of the same kind and
    /// generation. A zero marker goes directly below the physical extent of its generation.
    #[must_use]
    pub fn try_link(&mut self, index: &mut ExtentIndex, px: Px) -> bool {
        let (extent, generation) = (u32::from(self.get(px).extent), self.get(px).generation);
        let above_it = |e: &Extent, at: Px| {
            e.generation > generation || (e.generation == generation && is_bit(px) && !is_bit(at))
        };
        let mut above = NONE;
        let mut at = index.get(extent);
        while at != NONE && above_it(self.get(at), at) {
            above = at;
            at = self.get(at).next;
        }
        if at != NONE && self.get(at).generation == generation && is_bit(at) == is_bit(px) {
            return false;
        }
        self.get_mut(px).next = at;
        if above == NONE {
            index.set(extent, px)
        } else {
            self.get_mut(above).next = px
        }
        true
    }
    /// Removes an entry from its chain.
    pub fn unlink(&mut self, index: &mut ExtentIndex, px: Px) {
        let (extent, next) = (u32::from(self.get(px).extent), self.get(px).next);
        let mut at = index.get(extent);
        if at == px {
            index.set(extent, next);
            return;
        }
        while at != NONE && self.get(at).next != px {
            at = self.get(at).next;
        }
        assert_ne!(at, NONE, "extent {px} is in its chunk's index");
        self.get_mut(at).next = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(n: u32) -> Table {
        let mut t = Table::new(n);
        t.build_free_list();
        t
    }

    #[test]
    fn a_freed_extent_is_free_only_when_flushed_and_unread() {
        let mut t = table(2);
        let px = t.reserve(0, 5, Generation(1)).unwrap();
        t.own(px, 1);
        t.settle(1, |_, _| ());
        t.release(px, 4);
        t.pin(px, 3);
        t.settle(3, |_, _| ());
        assert_eq!((t.free_count(), t.get(px).usage, t.get(px).in_page()), (1, Use::Freed, true));
        t.settle(4, |_, _| ());
        assert_eq!((t.free_count(), t.get(px).usage, t.get(px).in_page()), (1, Use::Limbo, false));
        t.unpin(px, 3);
        assert_eq!((t.free_count(), t.get(px).usage), (2, Use::Free));
    }

    #[test]
    fn what_is_born_and_freed_unflushed_is_never_in_a_page() {
        let mut t = table(1);
        let px = t.reserve(0, 0, Generation(1)).unwrap();
        t.own(px, 5);
        t.release(px, 6);
        assert!(!t.get(px).in_page());
        t.settle(5, |_, _| ());
        assert!(t.get(px).in_page());
        t.settle(6, |_, _| ());
        assert_eq!(t.free_count(), 1);
    }

    #[test]
    fn what_nobody_took_is_left_alone_while_there_is_room_elsewhere() {
        let mut t = table(6400);
        let mut homes: VecDeque<Px> = (0..640).map(|e| t.reserve(0, e, Generation(1)).unwrap()).collect();
        homes.iter().for_each(|px| t.own(*px, 1));
        let mut highest = 0;
        for seq in 2..50_000 {
            let px = t.reserve(0, 0, Generation(1)).unwrap();
            t.own(px, seq);
            t.release(homes.pop_front().unwrap(), seq);
            t.settle(seq, |_, _| ());
            homes.push_back(px);
            highest = highest.max(px);
        }
        assert!((640..640 * 4 / 3 + 128).contains(&highest), "{highest}");
        let rest = std::iter::from_fn(|| t.reserve(0, 0, Generation(1))).count();
        assert_eq!(rest, 6400 - 640, "all of it can be had");
    }

    #[test]
    fn generations_of_an_extent_form_a_chain() {
        let mut t = table(4);
        let mut i = ExtentIndex::default();
        for g in [2, 1, 3] {
            let px = t.reserve(0, 9, Generation(g)).unwrap();
            t.link(&mut i, px);
        }
        let at = |t: &Table, i: &ExtentIndex, g| t.find(i, 9, Generation(g));
        assert_eq!(at(&t, &i, 4), None);
        assert_eq!([at(&t, &i, 3), at(&t, &i, 2), at(&t, &i, 1)], [Some(2), Some(0), Some(1)]);
        t.unlink(&mut i, 0);
        assert_eq!([at(&t, &i, 3), at(&t, &i, 2), at(&t, &i, 1)], [Some(2), None, Some(1)]);
        assert_eq!(i.range(0, 4096).collect::<Vec<_>>(), [(9, 2)]);
        assert_eq!(i.range(10, 4096).count(), 0);
    }

    #[test]
    fn a_bit_stands_beneath_the_home_of_its_generation() {
        let mut t = table(4);
        let mut i = ExtentIndex::default();
        let first = t.add_bit(0, 9, Generation(2), 1);
        t.link(&mut i, first);
        assert_eq!((t.find(&i, 9, Generation(2)), t.find_bit(&i, 9, Generation(2))), (None, Some(first)));
        for g in [1, 2, 3] {
            let px = t.reserve(0, 9, Generation(g)).unwrap();
            t.link(&mut i, px);
        }
        assert_eq!((t.find(&i, 9, Generation(2)), t.find_bit(&i, 9, Generation(2))), (Some(1), Some(first)));
        assert_eq!((t.get(1).next, t.get(first).next), (first, 0));
        let late = t.add_bit(0, 9, Generation(3), 1);
        t.link(&mut i, late);
        assert_eq!((t.get(2).next, t.get(late).next), (late, 1));
        let twice = t.add_bit(0, 9, Generation(3), 1);
        assert!(!t.try_link(&mut i, twice));
        t.unlink(&mut i, late);
        t.remove_bit(late);
        assert!(!t.is_there(late) && t.find_bit(&i, 9, Generation(3)).is_none());
        assert_eq!((t.len(), t.bits()), (4, 2));
    }

    #[test]
    fn memory_is_taken_where_something_lies() {
        let mut t = table(1 << 20);
        assert_eq!(t.memory(), 0);
        let taken: Vec<Px> = (0..1500).map(|e| t.reserve(0, e, Generation(1)).unwrap()).collect();
        let two = 2 * 1024 * size_of::<Extent>();
        assert_eq!(t.memory(), two);
        t.unreserve(taken[1200]);
        assert_eq!((t.memory(), t.get(1200).usage, t.get(1201).usage), (two, Use::Free, Use::Reserved));
        taken[..1024].iter().for_each(|px| t.unreserve(*px));
        assert_eq!((t.memory(), t.free_count()), (two / 2, (1 << 20) - 475));
        assert_eq!(t.census(), [(1 << 20) - 475, 475, 0, 0]);
    }

    #[test]
    fn a_full_table_hands_out_nothing() {
        let mut t = table(65);
        let taken: Vec<Px> = (0..65).map(|e| t.reserve(0, e, Generation(1)).unwrap()).collect();
        assert_eq!(taken, (0..65).collect::<Vec<_>>());
        assert_eq!(t.reserve(0, 65, Generation(1)), None);
        t.unreserve(64);
        assert_eq!(t.reserve(0, 65, Generation(1)), Some(64));
    }
}
