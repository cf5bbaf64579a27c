//! The block checksums that are in memory: new ones that the drive's checksum pages lack, and a cache of
//! those pages.
//!
//! A *home* is the place of up to 64 KiB of a replica's data (a *layer*), and its *row* has the checksums of
//! its 16 blocks. A *checksum page* holds 64 rows, is stored twice, and is updated in place. The table has
//! only a *digest* of each row.
//!
//! Reads and background jobs load pages. The checkpointer writes a new row to its page after it has committed
//! the row's *round*, the changes between two checkpoints.
//!
//! A row from a page is used only if it matches its layer's digest. A lookup that fails starts a read of the
//! page's first copy. If the row is wrong there, both copies are read and combined, and the page is
//! rewritten.
//!
//! # Invariants
//!
//! - A new row stays in memory until both copies of its page are flushed.
//! - A page is never read while it is being written.

use super::{Allocation, Table};
use crate::format::checksums::{ROWS_PER_PAGE, Row, digest, put_row, row_at};
use crate::ids::{LayerId, Round};
use proto::bugs::Bug;
use proto::{Map, PageBuf, Payload};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

/// The new rows for which memory is kept after a burst of writes.
const IDLE_ROWS: usize = 1024;

/// A row that its page may lack.
struct NewRow {
    row: Row,
    round: Round,
    /// The digest of the previous row, which the page must keep until `round` is committed.
    replaces: Option<u64>,
}

#[derive(Clone)]
struct CachedPage {
    bytes: Payload,
    /// Set once both copies have been verified. It names the copy to write first: the damaged one, if there
    /// is one.
    first_copy: Option<u8>,
}

/// The copies of a checksum page that a load reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Copies {
    /// The first copy, and the second too if the first is cached already.
    First,
    /// Both copies, which verifies every row. A page must be loaded like this before it is rewritten.
    Both,
}

/// The reads of one page.
struct Load {
    /// An unreadable copy is empty.
    copies: [Option<Payload>; 2],
    wanted: usize,
}

/// The result of reading a copy of a page.
pub enum Loaded {
    /// The other copy is still being read.
    Pending,
    Intact,
    /// One copy was wrong, and the page will be rewritten.
    Repairable,
    /// A row is wrong in both copies.
    Lost,
}

/// The rows in memory, and the I/O on their pages.
#[derive(Default)]
pub struct Rows {
    new: Map<u32, NewRow>,
    cache: Map<u32, CachedPage>,
    /// The cached pages, oldest first.
    order: VecDeque<u32>,
    capacity: usize,
    loads: Map<u32, Load>,
    writing: Map<u32, CachedPage>,
    damaged: BTreeSet<u32>,
    /// The number of copies read since the mount.
    pub reads: u64,
}

/// Returns the checksum page of a layer with a home.
pub fn page_of(layer: LayerId) -> u32 {
    layer.0 / ROWS_PER_PAGE
}

/// Returns the numbers of the layers that a page covers.
pub fn layers_of(page: u32) -> Range<u32> {
    page * ROWS_PER_PAGE..(page + 1) * ROWS_PER_PAGE
}

impl Rows {
    /// Sets the size of the cache in pages. The newest page always stays, so that its readers can take their
    /// rows.
    pub fn set_capacity(&mut self, pages: usize) {
        self.capacity = pages;
    }

    /// Returns the row of a home, if it is in memory.
    pub fn get(&self, table: &Table, layer: LayerId) -> Option<Row> {
        if let Some(row) = self.new_row(layer) {
            return Some(row);
        }

        // A row that does not match is damaged or outdated, and would make intact blocks look corrupt.
        let page = self.writing.get(&page_of(layer)).or_else(|| self.cache.get(&page_of(layer)))?;
        let row = row_at(page.bytes.bytes(), layer.0);
        if digest(&row) == table.get(layer).digest { Some(row) } else { None }
    }

    /// Returns the row of a home if its checksum page may still lack it.
    pub fn new_row(&self, layer: LayerId) -> Option<Row> {
        self.new.get(&layer.0).map(|new| new.row)
    }

    /// Adds the row of a new home, or one that `replaces` the row with that digest in its page.
    pub fn insert(&mut self, layer: LayerId, row: Row, round: Round, replaces: Option<u64>) {
        self.new.insert(layer.0, NewRow { row, round, replaces });
    }

    pub fn remove(&mut self, layer: LayerId) {
        self.new.remove(&layer.0);
    }

    pub fn is_loading(&self, page: u32) -> bool {
        self.loads.contains_key(&page)
    }

    pub fn has_damage(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// Registers a load of a page, and returns the copies to read.
    pub fn start_load(&mut self, page: u32, wanted: Copies) -> Range<u8> {
        if self.is_loading(page) || self.writing.contains_key(&page) {
            return 0..0;
        }

        // If the page is cached, the caller has not found its row there, so reading the first copy again
        // would not help.
        let copies = if wanted == Copies::Both || self.cache.contains_key(&page) { 0..2 } else { 0..1 };
        self.loads.insert(page, Load { copies: [None, None], wanted: copies.len() });
        copies
    }

    /// Returns the numbers of the layers whose rows a page must have, with their digests.
    fn expected(&self, table: &Table, page: u32) -> impl Iterator<Item = (u32, u64)> {
        layers_of(page).filter_map(|number| {
            let entry = table.get(LayerId(number));
            let digest = match (self.new.get(&number), entry.allocation) {
                // The page still has the previous row, if there was one.
                (Some(new), _) => new.replaces?,
                // The last checkpoint and reads in flight may still need the row of a freed home.
                (None, Allocation::Owned | Allocation::Freed) => entry.digest,
                (None, _) => return None,
            };
            Some((number, digest))
        })
    }

    /// Takes a copy of a page, which is empty if it is unreadable.
    pub fn on_read(&mut self, table: &Table, page: u32, copy: u8, bytes: Payload) -> Loaded {
        self.reads += 1;
        let load = self.loads.get_mut(&page).expect("the page is being loaded");
        load.copies[usize::from(copy)] =
            Some(if bytes.is_empty() { PageBuf::zeroed(1).freeze() } else { bytes });
        if load.copies.iter().flatten().count() < load.wanted {
            return Loaded::Pending;
        }

        let [first, second] = self.loads.remove(&page).expect("the page is being loaded").copies;
        let first = first.expect("every load reads the first copy");
        let Some(second) = second else {
            self.cache_page(page, CachedPage { bytes: first, first_copy: None });
            return Loaded::Intact;
        };

        self.combine_copies(table, page, [&first, &second])
    }

    /// Caches a page that takes each row from the copy in which it matches its digest.
    fn combine_copies(&mut self, table: &Table, page: u32, copies: [&Payload; 2]) -> Loaded {
        let mut combined = PageBuf::zeroed(1);
        let mut damaged = None;
        for (physical, expected) in self.expected(table, page) {
            let rows = copies.map(|copy| row_at(copy.bytes(), physical));
            let Some(row) = rows.iter().find(|row| digest(row) == expected) else { return Loaded::Lost };
            put_row(combined.bytes_mut(), physical, row);
            damaged = (0..2u8).find(|copy| rows[usize::from(*copy)] != *row).or(damaged);
        }

        // The damaged copy is written first. Otherwise a torn write could destroy the only good one.
        self.cache_page(page, CachedPage { bytes: combined.freeze(), first_copy: damaged.or(Some(0)) });
        if damaged.is_some() && self.damaged.insert(page) { Loaded::Repairable } else { Loaded::Intact }
    }

    fn cache_page(&mut self, page: u32, cached: CachedPage) {
        if self.cache.insert(page, cached).is_none() {
            for oldest in self.order.drain(..self.order.len().saturating_sub(self.capacity)) {
                self.cache.remove(&oldest);
            }
            self.order.push_back(page);
        }
    }

    /// Returns the pages to write now that all rounds before `open` are committed, in descending order.
    pub fn take_outdated_pages(&mut self, open: Round) -> Vec<u32> {
        let mut pages = Vec::from_iter(std::mem::take(&mut self.damaged));
        pages.extend(
            self.new
                .iter()
                .filter(|(_, new)| new.round != open)
                .map(|(physical, _)| physical / ROWS_PER_PAGE),
        );
        pages.sort_unstable_by_key(|page| std::cmp::Reverse(*page));
        pages.dedup();
        pages
    }

    /// Builds a page with the rows of all rounds before `open`, and returns the copy to write first with it.
    /// Returns `None` if both copies must be loaded before.
    pub fn start_write(&mut self, table: &Table, page: u32, open: Round) -> Option<(u8, Payload)> {
        if self.is_loading(page) {
            return None;
        }

        let (first, mut bytes) = match self.cache.get(&page) {
            Some(CachedPage { bytes, first_copy: Some(first) }) => (*first, PageBuf::copy_of(bytes.bytes())),
            // The page has no row that is still needed.
            _ if self.expected(table, page).next().is_none() => (0, PageBuf::zeroed(1)),
            // Writing unverified rows to both copies could replace a good row with a damaged one.
            _ => return None,
        };

        // A crash undoes the open round. Its rows would then match no digest, and the old ones would be gone.
        for physical in layers_of(page) {
            if let Some(new) = self.new.get(&physical)
                && (new.round != open || Bug::ChecksumsAhead.fires())
            {
                put_row(bytes.bytes_mut(), physical, &new.row);
            }
        }

        let bytes = bytes.freeze();
        self.damaged.remove(&page);
        self.writing.insert(page, CachedPage { bytes: bytes.clone(), first_copy: Some(first) });
        Some((first, bytes))
    }

    /// Records that both copies of all started pages are flushed.
    pub fn finish_writes(&mut self, open: Round) {
        let mut pages = Vec::from_iter(self.writing.drain());
        pages.sort_unstable_by_key(|(page, _)| *page);
        for (page, written) in pages {
            for physical in layers_of(page) {
                // A row of the open round was not in this write, so memory still has its only copy.
                if let Some(new) = self.new.get(&physical)
                    && new.round != open
                {
                    self.new.remove(&physical);
                }
            }
            self.cache_page(page, written);
        }
        if self.new.is_empty() {
            self.new.shrink_to(IDLE_ROWS);
        }
    }
}
