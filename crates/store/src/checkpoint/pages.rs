//! Dirty tracking for the pages of a metadata zone (the extent table or the records).
//!
//! A page pins the journal's tail at the oldest batch whose effect is missing from its flushed copy. Each
//! page has two copies on the drive, and a write never goes to the newest flushed one.

use std::collections::BTreeSet;

/// The state of one page.
#[derive(Clone, Copy, Debug)]
pub struct Page {
    /// The sequence number of the newest flushed copy.
    sequence: u64,
    /// Which copy (0 or 1) is the newest flushed one.
    slot: u8,
    /// The oldest batch whose effect no submitted write includes, or [`CLEAN`].
    dirty: u64,
    /// The oldest batch whose effect only the unflushed write includes, or [`CLEAN`].
    building: u64,
    /// The unflushed write, if there is one. The inner value is its write stamp, once it has completed.
    build: Option<Option<u64>>,
}
/// Stands for "no batch", and compares above all sequence numbers.
const CLEAN: u64 = u64::MAX;

/// The state of all pages of one zone.
pub struct Pages {
    pages: Vec<Page>,
    /// The numbers of the dirty pages.
    dirty: BTreeSet<u32>,
    /// The numbers of the pages with an unflushed write.
    building: Vec<u32>,
    /// The sum of the sequence numbers of all pages.
    writes: u64,
    /// Pages from this number on were never written, and no flushed entry affects them.
    end: u32,
}

impl Pages {
    #[must_use]
    pub fn new(count: u64) -> Pages {
        let clean = Page { sequence: 0, slot: 0, dirty: CLEAN, building: CLEAN, build: None };
        let count = usize::try_from(count).expect("fits in memory");
        Pages { pages: vec![clean; count], dirty: BTreeSet::new(), building: Vec::new(), writes: 0, end: 0 }
    }
    /// Records the newest copy of a page that the mount found.
    pub fn found(&mut self, page: u32, slot: u8, sequence: u64) {
        let p = &mut self.pages[page as usize];
        (p.slot, p.sequence) = (slot, sequence);
        self.writes += sequence;
        if sequence > 0 {
            self.end = self.end.max(page + 1);
        }
    }
    /// Returns the number of the first page after all pages that were ever written or dirtied.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.end
    }
    /// Returns the number of flushed page writes since the format. If a mount finds fewer than the superblock
    /// records, the newest copy of some page was lost.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.writes
    }
    /// Returns the sequence number of the page's newest flushed copy, or `None` if the page was never written
    /// or is about to be rewritten.
    #[must_use]
    pub fn newest(&self, page: u32) -> Option<u64> {
        let p = &self.pages[page as usize];
        (p.sequence > 0 && p.build.is_none() && p.dirty == CLEAN).then_some(p.sequence)
    }
    /// Records that batch `seq` changed the page.
    pub fn touch(&mut self, page: u32, seq: u64) {
        let p = &mut self.pages[page as usize];
        if p.dirty == CLEAN {
            self.dirty.insert(page);
        }
        p.dirty = p.dirty.min(seq);
        self.end = self.end.max(page + 1);
    }
    /// Returns the pages that batches up to `last` have dirtied, in ascending order.
    #[must_use]
    pub fn dirty_pages(&self, last: u64) -> Vec<u32> {
        self.dirty.iter().copied().filter(|p| self.pages[*p as usize].dirty <= last).collect()
    }
    /// Starts a write of a dirty page, and returns the copy to write and its sequence number. Returns `None`
    /// if the previous write is not flushed yet.
    pub fn begin(&mut self, page: u32) -> Option<(u8, u64)> {
        let p = &mut self.pages[page as usize];
        if p.build.is_some() {
            return None;
        }
        assert_ne!(p.dirty, CLEAN, "only dirty pages are written");
        p.build = Some(None);
        p.building = p.dirty;
        p.dirty = CLEAN;
        self.dirty.remove(&page);
        self.building.push(page);
        Some((1 - p.slot, p.sequence + 1))
    }
    /// Records the completion of a page's write.
    pub fn completed(&mut self, page: u32, stamp: u64) {
        self.pages[page as usize].build = Some(Some(stamp));
    }
    /// Records that all writes up to `stamp` are durable.
    pub fn flushed(&mut self, stamp: u64) {
        let (pages, writes) = (&mut self.pages, &mut self.writes);
        self.building.retain(|page| {
            let p = &mut pages[*page as usize];
            let done = matches!(p.build, Some(Some(s)) if s <= stamp);
            if done {
                (p.slot, p.sequence) = (1 - p.slot, p.sequence + 1);
                (p.build, p.building) = (None, CLEAN);
                *writes += 1;
            }
            !done
        });
    }
    /// Returns true if any page write is in flight or waiting for a flush.
    #[must_use]
    pub fn is_building(&self) -> bool {
        !self.building.is_empty()
    }
    /// Returns the oldest batch that any page pins, or [`CLEAN`].
    #[must_use]
    pub fn pinned(&self) -> u64 {
        let all = self.dirty.iter().chain(&self.building);
        all.map(|p| self.pages[*p as usize]).map(|p| p.dirty.min(p.building)).min().unwrap_or(CLEAN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_pins_until_a_flush_covers_its_write() {
        let mut p = Pages::new(2);
        assert_eq!(p.pinned(), CLEAN);
        p.touch(1, 7);
        p.touch(1, 5);
        assert_eq!((p.pinned(), p.dirty_pages(5), p.dirty_pages(4)), (5, vec![1], vec![]));
        assert_eq!(p.begin(1), Some((1, 1)));
        assert_eq!(p.begin(1), None);
        p.touch(1, 9);
        p.completed(1, 100);
        p.flushed(99);
        assert_eq!(p.pinned(), 5);
        p.flushed(100);
        assert_eq!(p.pinned(), 9);
        assert_eq!(p.begin(1), Some((0, 2)), "the other slot, the next sequence");
    }
}
