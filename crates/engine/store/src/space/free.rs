//! Tracks which 4 KiB pages of the drive's data zone can be written now. This is never stored: a mount starts
//! with all pages free, and lets the data *claim* its pages.
//!
//! The zone consists of *physical extents* of 16 pages. A *plain home*, the uncompressed data of one extent
//! of a volume, takes a whole one. *Loose* blocks from small writes and *packed* (compressed) homes share
//! extents, and leave *holes* when they are freed. New ones prefer whole extents, where a batch needs only
//! one write, and fill the holes once there are many. The cleaner *vacates* nearly empty extents to make them
//! whole again.
//!
//! A page that loses its data is first *freed*, and is *released* for allocation only later. The next
//! checkpoint must have been *cut* (its contents fixed) and *committed* (made durable), and no read or job
//! may have *pinned* the page.
//!
//! # Invariants
//!
//! - A freed page is reused or discarded only after a checkpoint that no longer refers to it. A mount
//!   therefore finds every page intact that the checkpoint or the journal names.
//! - A pinned page is not reused.

use crate::bitmap::Bitmap;
use crate::format::layout::{Layout, Page, Pages};
use crate::ids::LayerId;
use proto::Map;
use proto::bugs::Bug;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// Holes are left unused while they are fewer than the loose blocks plus this number of pages (64 MiB).
const TOLERATED_HOLES: u64 = 16_384;
/// The most extents that one lap of the cleaner vacates (256 MiB).
const VACATED_MAX: usize = 4096;

/// The kinds of data that share extents. Each fills extents of its own, because loose blocks are freed much
/// sooner.
#[derive(Clone, Copy)]
pub(crate) enum Stream {
    Loose,
    Packed,
}

/// Pages that await their release.
#[derive(Clone, Copy)]
struct Freed {
    pages: Pages,
    /// The layer whose number is released with the pages, or [`LayerId::NONE`].
    home: LayerId,
}

/// The free, freed and pinned pages of one drive.
#[derive(Default)]
pub(crate) struct FreeSpace {
    extents: u32,
    /// The extents that are entirely free.
    whole: Bitmap,
    whole_cursor: u32,
    /// As far as is known, the extents from this one on were never used.
    high_water: u32,
    /// The free pages of each partly used extent.
    holes: Map<u32, u16>,
    /// The keys of `holes` in order. A B-tree would allocate whenever overwrites free a few pages.
    with_holes: Bitmap,
    /// The same for the extents that the cleaner is emptying. Their holes are used last.
    vacated: BTreeMap<u32, u16>,
    hole_pages: u64,
    /// The extent that received the latest page of each stream.
    open: [u32; 2],
    hole_cursor: u32,
    /// Pages that await their release, in the order in which they were freed.
    freed: VecDeque<Freed>,
    freed_pages: u64,
    /// The number of leading entries of `freed` that the last checkpoint has covered, and that the running
    /// one covers.
    committed: usize,
    cut: usize,
    /// Pages that await only the end of their pins.
    draining: Vec<Freed>,
    /// The number of I/Os and jobs that use each page. The row of a packed home is pinned as page 0 of its
    /// number.
    pins: Map<u32, [u32; 16]>,
    /// The whole extents that the device still stores: those freed since [`FreeSpace::age_undiscarded`], and
    /// older ones.
    undiscarded: [Bitmap; 2],
    discarding: u32,
}

impl FreeSpace {
    /// Adds free extents up to this total.
    pub fn grow(&mut self, extents: u32) {
        self.whole.insert_range(self.extents..extents);
        self.extents = extents;
    }

    pub fn high_water(&self) -> u32 {
        self.high_water
    }

    /// Returns the number of pages that can be allocated now.
    pub fn free_pages(&self) -> u64 {
        u64::from(self.whole.len()) * 16 + self.hole_pages
    }

    /// Returns the number of pages that wait for a checkpoint, for their pins or for a discard.
    pub fn returning_pages(&self) -> u64 {
        self.freed_pages + u64::from(self.discarding) * 16
    }

    pub fn has_whole(&self) -> bool {
        !self.whole.is_empty()
    }

    /// Returns the pages of an extent that can be allocated now.
    pub fn free_mask(&self, physical: u32) -> u16 {
        if self.whole.contains(physical) {
            return u16::MAX;
        }
        self.holes.get(&physical).or_else(|| self.vacated.get(&physical)).copied().unwrap_or(0)
    }

    /// Changes the free pages of an extent from `old` to `new`, and updates all indexes.
    fn set_free_mask(&mut self, physical: u32, old: u16, new: u16) {
        // An entirely free extent has no holes.
        let holes = |mask: u16| u64::from(mask.count_ones() % 16);
        self.hole_pages = self.hole_pages + holes(new) - holes(old);
        if holes(new) == 0 {
            self.vacated.remove(&physical);
            self.holes.remove(&physical);
            self.with_holes.remove(physical);
        } else if let Some(mask) = self.vacated.get_mut(&physical) {
            *mask = new;
        } else {
            self.holes.insert(physical, new);
            self.with_holes.insert(physical);
        }

        if new == u16::MAX {
            self.whole.insert(physical);
            self.undiscarded[0].insert(physical);
        } else if self.whole.remove(physical) {
            // The extent is about to get data, which a discard on the device would destroy.
            for extents in &mut self.undiscarded {
                extents.remove(physical);
            }
            self.high_water = self.high_water.max(physical + 1);
        }
    }

    /// Allocates exactly these pages. Returns false and does nothing if one of them is not free.
    #[must_use]
    pub fn claim(&mut self, Pages { physical, mask }: Pages) -> bool {
        let free = self.free_mask(physical);
        if mask & !free != 0 {
            return false;
        }
        self.set_free_mask(physical, free, free & !mask);
        true
    }

    /// Claims all these pages in order. Returns false at the first that is not free, and keeps the earlier
    /// ones.
    #[must_use]
    pub fn claim_all(&mut self, list: impl Iterator<Item = Pages>) -> bool {
        for pages in list {
            if !self.claim(pages) {
                return false;
            }
        }
        true
    }

    /// Makes pages allocatable at once. Nothing on the drive may refer to them.
    pub fn release(&mut self, Pages { physical, mask }: Pages) {
        let free = self.free_mask(physical);
        assert_eq!(free & mask, 0, "pages of extent {physical} are released twice");
        self.set_free_mask(physical, free, free | mask);
    }

    /// Chooses a whole extent.
    ///
    /// The search continues from the last choice, so that data written together is stored together. Extents
    /// above the high-water mark stay untouched while a quarter of those below it are free. This leaves an
    /// SSD more spare area and keeps a sparse file small.
    fn next_whole(&mut self) -> Option<u32> {
        let free_below = self.whole.len().saturating_sub(self.extents - self.high_water);
        let next = self
            .whole
            .next(self.whole_cursor)
            .filter(|next| *next < self.high_water || free_below <= self.high_water / 4);
        self.whole_cursor = next.or_else(|| self.whole.next(0))?;
        Some(self.whole_cursor)
    }

    /// Allocates a whole extent.
    pub fn take_whole(&mut self) -> Option<u32> {
        let physical = self.next_whole()?;
        let is_claimed = self.claim(Pages::whole(physical));
        debug_assert!(is_claimed, "all pages of a whole extent are free");
        Some(physical)
    }

    fn next_with_holes(&mut self) -> Option<u32> {
        self.hole_cursor = self.with_holes.next(self.hole_cursor).or_else(|| self.with_holes.next(0))?;
        Some(self.hole_cursor)
    }

    /// Allocates the first `count` free pages of an extent, or all if it has fewer.
    fn take_from(&mut self, physical: u32, count: usize) -> Pages {
        let free = self.free_mask(physical);
        let mut rest = free;
        for _ in 0..count.min(16) {
            // This clears the lowest bit that is set.
            rest &= rest.wrapping_sub(1);
        }
        self.set_free_mask(physical, free, rest);
        Pages { physical, mask: free & !rest }
    }

    /// Allocates `count` pages, which must be available, on a drive that has `loose` loose blocks.
    pub fn take_pages(&mut self, stream: Stream, mut count: usize, loose: u64) -> Vec<Pages> {
        let mut taken = Vec::new();
        while count > 0 {
            if !self.holes.contains_key(&self.open[stream as usize]) {
                self.open[stream as usize] = self.choose_extent_to_fill(loose);
            }
            let pages = self.take_from(self.open[stream as usize], count);
            count -= pages.mask.count_ones() as usize;
            taken.push(pages);
        }
        taken
    }

    /// Chooses the extent for a stream's next pages: one with holes if there are many, else a whole one, and
    /// a vacated one last.
    fn choose_extent_to_fill(&mut self, loose: u64) -> u32 {
        // Half of the free space stays whole, for large writes.
        let fills_holes = self.hole_pages > (loose + TOLERATED_HOLES).min(self.free_pages() / 2);
        if fills_holes && let Some(physical) = self.next_with_holes() {
            return physical;
        }
        if let Some(physical) = self.next_whole() {
            return physical;
        }
        *self.vacated.keys().next().expect("the caller has counted the free pages")
    }

    /// Allocates a hole outside the vacated extents.
    pub fn take_hole(&mut self) -> Option<Page> {
        let physical = self.next_with_holes()?;
        self.take_from(physical, 1).iter().next()
    }

    /// Returns true if whole extents are scarce, and most of the free space is in holes.
    pub fn is_fragmented(&self) -> bool {
        let elsewhere = u64::from(self.whole.len()) * 16 + self.returning_pages();
        self.whole.len() <= self.extents / 32 && self.hole_pages >= 2 * elsewhere + 16
    }

    /// Replaces the vacated extents. If the space is fragmented, it chooses some of the emptier ones, but
    /// only as many as the other holes can take the blocks of.
    pub fn choose_vacated(&mut self) {
        for (physical, mask) in std::mem::take(&mut self.vacated) {
            self.holes.insert(physical, mask);
            self.with_holes.insert(physical);
        }
        if !self.is_fragmented() {
            return;
        }

        let wanted = usize::try_from(self.hole_pages.div_ceil(32)).unwrap_or(usize::MAX).min(VACATED_MAX);
        let mut sample = Vec::from_iter(
            self.with_holes
                .descending()
                .take(4 * VACATED_MAX)
                .map(|physical| (physical, self.holes[&physical])),
        );
        sample.sort_by_key(|(_, mask)| mask.count_zeros());
        for (physical, _) in sample.iter().take(wanted) {
            self.with_holes.remove(*physical);
            self.vacated.extend(self.holes.remove_entry(physical));
        }
    }

    pub fn is_vacating(&self) -> bool {
        !self.vacated.is_empty()
    }

    pub fn is_vacated(&self, page: Page) -> bool {
        self.vacated.contains_key(&page.physical)
    }

    /// Schedules pages to be released after the next checkpoint.
    pub fn free(&mut self, pages: Pages) {
        self.free_with(pages, LayerId::NONE);
    }

    /// Like [`FreeSpace::free`], for pages of the home of a layer that has ended. They also wait for all
    /// reads of that home, which may still need its row of checksums.
    pub fn free_with(&mut self, pages: Pages, home: LayerId) {
        self.freed_pages += pages.count();
        let freed = Freed { pages, home };
        if Bug::ReuseBeforeCheckpoint.fires() {
            self.draining.push(freed)
        } else {
            self.freed.push_back(freed)
        }
    }

    /// Records that a checkpoint includes all changes so far.
    pub fn on_cut(&mut self) {
        self.cut = self.freed.len();
    }

    /// Records that this checkpoint is durable.
    pub fn on_committed(&mut self) {
        self.committed = self.cut;
    }

    pub fn has_releasable(&self) -> bool {
        self.committed > 0
    }

    /// Releases up to `limit` further entries that a checkpoint has covered, and calls `each` for their
    /// homes.
    pub fn release_committed(&mut self, limit: usize, mut each: impl FnMut(LayerId)) {
        let count = self.committed.min(limit);
        self.committed -= count;
        self.cut -= count;

        let mut draining = std::mem::take(&mut self.draining);
        draining.extend(self.freed.drain(..count));
        draining.retain(|&Freed { pages, home }| {
            // A read in flight would find the next owner's data, and report an intact block as bad.
            let is_pinned = self.pinned_mask(pages.physical) & pages.mask != 0
                || (home.is_some() && self.pinned_mask(home.0) != 0);
            if is_pinned {
                return true;
            }

            self.freed_pages -= pages.count();
            self.release(pages);
            if home.is_some() {
                each(home);
            }
            false
        });
        self.draining = draining;
    }

    /// Keeps a page from being released or overwritten until the matching [`FreeSpace::unpin`].
    pub fn pin(&mut self, page: Page) {
        self.pins.entry(page.physical).or_default()[usize::from(page.index)] += 1;
    }

    pub fn unpin(&mut self, page: Page) {
        let pins = self.pins.get_mut(&page.physical).expect("the page is pinned");
        pins[usize::from(page.index)] -= 1;
        if *pins == [0; 16] {
            self.pins.remove(&page.physical);
        }
    }

    /// Returns one bit for each pinned page of an extent.
    pub fn pinned_mask(&self, physical: u32) -> u16 {
        self.pins
            .get(&physical)
            .map_or(0, |pins| pins.iter().rev().fold(0, |mask, count| mask << 1 | u16::from(*count > 0)))
    }

    /// Treats all free extents that were ever used as undiscarded. A mount calls it, because the drive does
    /// not record which discards earlier mounts have completed.
    pub fn assume_undiscarded(&mut self, high_water: u32) {
        self.high_water = self.high_water.max(high_water.min(self.extents));
        self.undiscarded = [self.whole.prefix(self.high_water), Bitmap::default()];
    }

    pub fn has_undiscarded(&self) -> bool {
        self.undiscarded.iter().any(|extents| !extents.is_empty())
    }

    /// Makes the recently freed extents due for a discard. Does nothing and returns false while older ones
    /// remain.
    pub fn age_undiscarded(&mut self) -> bool {
        let is_exhausted = self.undiscarded[1].is_empty();
        if is_exhausted {
            self.undiscarded.swap(0, 1);
        }
        is_exhausted
    }

    /// Withholds up to `limit` adjacent extents that are due for a discard from allocation, and returns them.
    pub fn begin_discard(&mut self, layout: &Layout, limit: u32) -> Option<Range<u32>> {
        if limit == 0 {
            return None;
        }

        let first = self.undiscarded[1].next(0)?;
        let limit = first + limit.min(layout.adjacent_extents(first));
        let mut end = first;
        while end < limit && self.undiscarded[1].contains(end) {
            self.undiscarded[1].remove(end);

            // A write to the extent could complete before the discard, which would then destroy its data.
            let was_free = self.whole.remove(end);
            assert!(was_free, "extent {end} is discarded but not free");
            end += 1;
        }

        self.discarding += end - first;
        Some(first..end)
    }

    /// Makes the extents of a completed discard allocatable again.
    pub fn end_discard(&mut self, extents: Range<u32>) {
        self.discarding -= extents.end - extents.start;
        self.whole.insert_range(extents);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(extents: u32) -> FreeSpace {
        let mut space = FreeSpace::default();
        space.grow(extents);
        space
    }

    #[test]
    fn a_freed_page_returns_only_when_it_is_committed_and_unpinned() {
        let mut space = space(1);
        let pages = Vec::from_iter(space.take_pages(Stream::Loose, 16, 0)[0].iter());
        space.free(pages[0].into());
        space.free(pages[1].into());
        space.pin(pages[1]);
        space.on_cut();
        space.free(pages[2].into());
        space.release_committed(9, drop);
        assert_eq!(space.free_mask(0), 0);
        space.on_committed();
        space.release_committed(9, drop);
        assert_eq!(space.free_mask(0), 0b01);
        space.unpin(pages[1]);
        space.release_committed(9, drop);
        assert_eq!(space.free_mask(0), 0b11);
    }

    #[test]
    fn allocation_prefers_extents_below_the_high_water_mark() {
        let mut space = space(6400);
        let mut used = VecDeque::from_iter((0..640).map(|_| space.take_whole().unwrap()));
        for _ in 0..50_000 {
            used.push_back(space.take_whole().unwrap());
            space.release(Pages::whole(used.pop_front().unwrap()));
        }
        assert!(space.high_water() < 640 * 4 / 3 + 8, "{}", space.high_water());
        assert_eq!(std::iter::from_fn(|| space.take_whole()).count(), 6400 - 640);
    }
}
