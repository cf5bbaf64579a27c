//! Dirty tracking for the pages of a metadata zone (the extent table or the records).
//!
//! A page pins the journal's tail at the oldest batch whose effect is missing from its flushed copy. Each
//! page has two copies on the drive, and a write never goes to the newest flushed one.

use crate::format::page::PageHeader;
use std::collections::BTreeSet;

/// The state of one page.
#[derive(Clone, Copy, Debug)]
pub struct Page {
    /// The sequence number of the newest flushed copy.
    sequence: u64,
    /// Which copy (0 or 1) is the newest flushed one.
    copy: u8,
    /// The oldest batch whose effect no submitted write includes, or [`CLEAN`].
    dirty: u64,
    /// The oldest batch whose effect only the unflushed write includes, or [`CLEAN`].
    writing: u64,
    /// The unflushed write, if there is one. The inner value is its write stamp, once it has completed.
    write: Option<Option<u64>>,
}
/// Stands for "no batch", and compares above all sequence numbers.
const CLEAN: u64 = u64::MAX;

/// The state of all pages of one zone.
pub struct Pages {
    pages: Vec<Page>,
    /// The numbers of the dirty pages.
    dirty: BTreeSet<u32>,
    /// The numbers of the pages with an unflushed write.
    writing: Vec<u32>,
    /// The sum of the sequence numbers of all pages.
    writes: u64,
    /// Pages from this number on were never written, and no flushed entry affects them.
    end: u32,
}

impl Pages {
    pub fn new(count: u64) -> Pages {
        let clean = Page { sequence: 0, copy: 0, dirty: CLEAN, writing: CLEAN, write: None };
        let count = usize::try_from(count).expect("fits in memory");
        Pages { pages: vec![clean; count], dirty: BTreeSet::new(), writing: Vec::new(), writes: 0, end: 0 }
    }
    /// Creates the state of a zone with `count` pages, whose first pages a mount has read.
    pub fn restore(count: u64, found: &[FoundPage]) -> Pages {
        let mut zone = Pages::new(count);
        for ((end, state), page) in (1..).zip(&mut zone.pages).zip(found) {
            (state.copy, state.sequence) = (page.copy, page.header.sequence);
            zone.writes += state.sequence;
            if state.sequence > 0 {
                zone.end = end;
            }
        }
        zone
    }
    /// Returns the number of the first page after all pages that were ever written or dirtied.
    pub fn end(&self) -> u32 {
        self.end
    }
    /// Returns the number of flushed page writes since the format. If a mount finds fewer than the superblock
    /// records, the newest copy of some page was lost.
    pub fn writes(&self) -> u64 {
        self.writes
    }
    /// Returns the sequence number of the page's newest flushed copy, or `None` if the page was never written
    /// or is about to be rewritten.
    pub fn clean_sequence(&self, page: u32) -> Option<u64> {
        let state = &self.pages[page as usize];
        (state.sequence > 0 && state.write.is_none() && state.dirty == CLEAN).then_some(state.sequence)
    }
    /// Records that batch `seq` changed the page.
    pub fn mark_dirty(&mut self, page: u32, seq: u64) {
        let state = &mut self.pages[page as usize];
        if state.dirty == CLEAN {
            self.dirty.insert(page);
        }
        state.dirty = state.dirty.min(seq);
        self.end = self.end.max(page + 1);
    }
    /// Returns the pages that batches up to `last` have dirtied, in ascending order.
    pub fn dirty_pages(&self, last: u64) -> Vec<u32> {
        self.dirty.iter().copied().filter(|page| self.pages[*page as usize].dirty <= last).collect()
    }
    /// Starts a write of a dirty page, and returns the copy to write and its sequence number. Returns `None`
    /// if the previous write is not flushed yet.
    pub fn start_write(&mut self, page: u32) -> Option<(u8, u64)> {
        let state = &mut self.pages[page as usize];
        if state.write.is_some() {
            return None;
        }
        assert_ne!(state.dirty, CLEAN, "only dirty pages are written");
        state.write = Some(None);
        state.writing = state.dirty;
        state.dirty = CLEAN;
        self.dirty.remove(&page);
        self.writing.push(page);
        Some((1 - state.copy, state.sequence + 1))
    }
    /// Records the completion of a page's write.
    pub fn on_written(&mut self, page: u32, stamp: u64) {
        self.pages[page as usize].write = Some(Some(stamp));
    }
    /// Records that all writes up to `stamp` are durable.
    pub fn on_flushed(&mut self, stamp: u64) {
        let (pages, writes) = (&mut self.pages, &mut self.writes);
        self.writing.retain(|page| {
            let state = &mut pages[*page as usize];
            let done = matches!(state.write, Some(Some(s)) if s <= stamp);
            if done {
                (state.copy, state.sequence) = (1 - state.copy, state.sequence + 1);
                (state.write, state.writing) = (None, CLEAN);
                *writes += 1;
            }
            !done
        });
    }
    /// Returns true if any page write is in flight or waiting for a flush.
    pub fn has_unflushed(&self) -> bool {
        !self.writing.is_empty()
    }
    /// Returns the oldest batch that any page pins, or [`CLEAN`].
    pub fn pinned(&self) -> u64 {
        let all = self.dirty.iter().chain(&self.writing);
        all.map(|page| self.pages[*page as usize])
            .map(|state| state.dirty.min(state.writing))
            .min()
            .unwrap_or(CLEAN)
    }
}

/// The newest copy of a metadata page. The default describes a page that was never written.
#[derive(Clone, Copy, Default)]
pub(crate) struct FoundPage {
    /// Which copy (0 or 1) is the newest.
    pub copy: u8,
    pub header: PageHeader,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_pins_the_tail_until_a_flush_covers_its_write() {
        let mut state = Pages::new(2);
        assert_eq!(state.pinned(), CLEAN);
        state.mark_dirty(1, 7);
        state.mark_dirty(1, 5);
        assert_eq!((state.pinned(), state.dirty_pages(5), state.dirty_pages(4)), (5, vec![1], vec![]));
        assert_eq!(state.start_write(1), Some((1, 1)));
        assert_eq!(state.start_write(1), None);
        state.mark_dirty(1, 9);
        state.on_written(1, 100);
        state.on_flushed(99);
        assert_eq!(state.pinned(), 5);
        state.on_flushed(100);
        assert_eq!(state.pinned(), 9);
        assert_eq!(state.start_write(1), Some((0, 2)), "the other copy, with the next sequence number");
    }
}
