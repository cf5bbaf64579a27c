//! The positions of a drive's zones. They are computed once, when the drive is formatted, and stored in the
//! superblock.
//!
//! ```text
//! | superblock A | superblock B | journal ring | journal index | record pages | table pages | data |
//! ```
//!
//! Each record page and each table page is stored as two adjacent copies that are written alternately.

use crate::format::chunk::CHUNK_PAGES_MIN;
use crate::format::page::{RECORDS_PER_PAGE, RECORDS_PER_PAGE_U32, TABLE_PER_PAGE, Zone};
use proto::limits::{
    BLOCK, BLOCKS_PER_EXTENT, DRIVE_MIN, JOURNAL_DIVISOR, JOURNAL_MAX, JOURNAL_MIN, REPLAY_MAX,
};

/// Pages in one superblock copy: one for the fields, the rest for the list of dropped entries.
pub const SUPERBLOCK_PAGES: u64 = 16;
/// Maximum pages in one batch: four header pages and 512 KiB of payload.
pub const BATCH_PAGES: u32 = 4 + 128;
/// The smallest journal that a test may request, in pages.
const JOURNAL_PAGES_MIN: u64 = 128;
/// Lower bound for [`Layout::batch_pages`]. A batch must fit its header pages and one full extent.
const BATCH_PAGES_MIN: u32 = 24;
/// The journal index is this fraction of the ring's size.
const INDEX_SHARE: u64 = 16;
/// The index is divided into about this many chunks, within the following bounds.
const CHUNKS: u64 = 32;
const CHUNK_PAGES_MAX: u32 = 32;
const CHUNKS_MIN: u64 = 4;
/// Bounds for the number of record slots, which is otherwise one per two extents.
const RECORDS_MIN: u64 = 512;
const RECORDS_MAX: u64 = 262_144;

/// The zones of a drive. Positions and lengths are in 4 KiB pages from the start of the drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    /// Size of the drive when it was formatted.
    pub pages: u64,
    /// Start of the journal ring.
    pub journal_start: u64,
    /// Length of the journal ring.
    pub journal_pages: u64,
    /// Maximum length of a batch. No batch starts closer than this to the end of the ring.
    pub batch_pages: u32,
    /// Start of the journal index.
    pub index_start: u64,
    /// Length of the journal index.
    pub index_pages: u64,
    /// Length of one chunk of the journal index.
    pub chunk_pages: u32,
    /// Start of the record zone.
    pub records_start: u64,
    /// Number of record pages. The zone is twice as long, because each page has two copies.
    pub record_pages: u64,
    /// Start of the extent table.
    pub table_start: u64,
    /// Number of table pages. The zone is twice as long, because each page has two copies.
    pub table_pages: u64,
    /// Start of the data zone, aligned to an extent.
    pub data_start: u64,
    /// Number of 64 KiB physical extents in the data zone.
    pub extents: u32,
}

/// The reason why a drive cannot be formatted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LayoutError {
    /// The drive is below the minimum size.
    #[error("the drive is too small; use a drive of at least {DRIVE_MIN} bytes")]
    TooSmall,
    /// The drive is above the maximum size.
    #[error("the drive is too large; use a drive or partition of at most 128 TiB")]
    TooLarge,
}

impl Layout {
    /// Computes the zones for a drive of `size` bytes.
    ///
    /// `journal` overrides the size of the ring in bytes, for tests. By default the ring takes a sixteenth of
    /// the drive, between 64 MiB and 2 GiB.
    ///
    /// # Errors
    ///
    /// Fails if the drive exceeds 128 TiB, has room for fewer than 16 extents, or is smaller than
    /// [`DRIVE_MIN`] while `journal` is `None`.
    pub fn plan(size: u64, journal: Option<u64>) -> Result<Layout, LayoutError> {
        let block = BLOCK as u64;
        if journal.is_none() && size < DRIVE_MIN {
            return Err(LayoutError::TooSmall);
        }
        if size > 128 << 40 {
            return Err(LayoutError::TooLarge);
        }
        let pages = size / block;
        let journal = journal.unwrap_or((size / JOURNAL_DIVISOR).clamp(JOURNAL_MIN, JOURNAL_MAX));
        let journal_pages = (journal / block).max(JOURNAL_PAGES_MIN);
        let journal_start = 2 * SUPERBLOCK_PAGES;
        let index_start = journal_start + journal_pages;
        let share = journal_pages / INDEX_SHARE;
        let chunk_pages = u32::try_from(share / CHUNKS).unwrap_or(u32::MAX);
        let chunk_pages = chunk_pages.clamp(CHUNK_PAGES_MIN, CHUNK_PAGES_MAX);
        let index_pages = u64::from(chunk_pages) * (share / u64::from(chunk_pages)).max(CHUNKS_MIN);
        let records_start = index_start + index_pages;
        let per_extent = u64::from(BLOCKS_PER_EXTENT);
        let small = size < DRIVE_MIN;
        let min_slots = if small { 64 } else { RECORDS_MIN };
        let slots = (pages / per_extent / 2).clamp(min_slots, RECORDS_MAX);
        let record_pages = slots.div_ceil(RECORDS_PER_PAGE as u64);
        let table_start = records_start + 2 * record_pages;
        let left = pages.checked_sub(table_start).ok_or(LayoutError::TooSmall)?;
        let per_page = TABLE_PER_PAGE as u64;
        let mut extents = left * per_page / (per_extent * per_page + 2);
        let data_start =
            |extents: u64| (table_start + 2 * extents.div_ceil(per_page)).next_multiple_of(per_extent);
        while extents > 0 && data_start(extents) + extents * per_extent > pages {
            extents -= 1;
        }
        if extents < 16 {
            return Err(LayoutError::TooSmall);
        }
        let batch_pages =
            u32::try_from(journal_pages / 8).unwrap_or(u32::MAX).clamp(BATCH_PAGES_MIN, BATCH_PAGES);
        Ok(Layout {
            pages,
            journal_start,
            journal_pages,
            batch_pages,
            index_start,
            index_pages,
            chunk_pages,
            records_start,
            record_pages,
            table_start,
            table_pages: extents.div_ceil(per_page),
            data_start: data_start(extents),
            extents: u32::try_from(extents).map_err(|_| LayoutError::TooLarge)?,
        })
    }

    /// Returns the byte offset of superblock copy 0 or 1.
    pub fn superblock(copy: u8) -> u64 {
        u64::from(copy) * SUPERBLOCK_PAGES * BLOCK as u64
    }
    /// Converts a journal position (pages since the format) to a page index within the ring.
    pub fn ring(&self, position: u64) -> u64 {
        position % self.journal_pages
    }
    /// Returns the byte offset of a journal position.
    pub fn journal(&self, position: u64) -> u64 {
        (self.journal_start + self.ring(position)) * BLOCK as u64
    }
    /// Returns the byte offset of a chunk of the journal index.
    pub fn chunk(&self, number: u64) -> u64 {
        let pages = u64::from(self.chunk_pages);
        (self.index_start + number % (self.index_pages / pages) * pages) * BLOCK as u64
    }
    /// Returns the first position at or after `position` where a batch may start. Batches never wrap, so the
    /// end of the ring is skipped if the longest batch would not fit there.
    pub fn batch_start(&self, position: u64) -> u64 {
        let left = self.journal_pages - self.ring(position);
        if left < u64::from(self.batch_pages) { position + left } else { position }
    }
    /// Returns how many pages of the ring are loaded at a time for writeback. The limit of 8 MiB bounds both
    /// memory use and the delay for guest I/O.
    pub fn slice(&self) -> u64 {
        (self.journal_pages / 16).clamp(1, 2048)
    }
    /// Returns the byte offset of copy 0 or 1 of a record page.
    pub fn record_page(&self, page: u64, copy: u8) -> u64 {
        (self.records_start + 2 * page + u64::from(copy)) * BLOCK as u64
    }
    /// Returns the byte offset of copy 0 or 1 of a table page.
    pub fn table_page(&self, page: u64, copy: u8) -> u64 {
        (self.table_start + 2 * page + u64::from(copy)) * BLOCK as u64
    }
    /// Returns the byte offset of copy 0 or 1 of a page in either zone.
    pub fn page(&self, zone: Zone, page: u64, copy: u8) -> u64 {
        if zone == Zone::Table { self.table_page(page, copy) } else { self.record_page(page, copy) }
    }

    /// Returns the byte offset of a block of the physical extent with index `extent`.
    pub fn data(&self, extent: u32, block: u32) -> u64 {
        (self.data_start + u64::from(extent) * u64::from(BLOCKS_PER_EXTENT) + u64::from(block)) * BLOCK as u64
    }
    /// Returns the index within its extent (0 to 15) of the block at a byte offset in the data zone.
    pub fn block_at(&self, offset: u64) -> u32 {
        let block = (offset / BLOCK as u64 - self.data_start) % u64::from(BLOCKS_PER_EXTENT);
        u32::try_from(block).expect("below 16")
    }
    /// Returns the number of record slots.
    pub fn record_slots(&self) -> u32 {
        u32::try_from(self.record_pages).expect("at most RECORDS_MAX slots") * RECORDS_PER_PAGE_U32
    }
    /// Returns true if the zones are in order, fit the drive and respect the bounds that [`Layout::plan`]
    /// uses.
    pub fn is_valid(&self) -> bool {
        let ends = [
            (2 * SUPERBLOCK_PAGES, self.journal_start),
            (self.journal_start.saturating_add(self.journal_pages), self.index_start),
            (self.index_start.saturating_add(self.index_pages), self.records_start),
            (self.records_start.saturating_add(self.record_pages.saturating_mul(2)), self.table_start),
            (self.table_start.saturating_add(self.table_pages.saturating_mul(2)), self.data_start),
            (self.data_start.saturating_add(u64::from(self.extents) * 16), self.pages),
        ];
        ends.iter().all(|(end, next)| end <= next)
            && self.table_pages * TABLE_PER_PAGE as u64 >= u64::from(self.extents)
            && self.record_pages > 0
            && self.record_pages <= RECORDS_MAX
            && (BATCH_PAGES_MIN..=BATCH_PAGES).contains(&self.batch_pages)
            && (CHUNK_PAGES_MIN..=CHUNK_PAGES_MAX).contains(&self.chunk_pages)
            && self.index_pages >= CHUNKS_MIN * u64::from(self.chunk_pages)
            && self.index_pages <= REPLAY_MAX / BLOCK as u64 / 2
            && self.journal_pages >= 4 * u64::from(self.batch_pages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_fit_on_drives_of_any_size() {
        for size in [256u64 << 20, 1 << 30, 10 << 30, (1 << 40) + 12288, 100 << 40] {
            let layout = Layout::plan(size, None).unwrap();
            assert!(layout.is_valid(), "{layout:?}");
            assert!((JOURNAL_MIN..=JOURNAL_MAX).contains(&(layout.journal_pages * 4096)));
            let data = u64::from(layout.extents) * 65536;
            assert!(size >= 1 << 30 || data > size / 2);
            assert!(size < 10 << 30 || data > size / 10 * 8, "{layout:?}");
        }
        assert_eq!(Layout::plan(1 << 20, None), Err(LayoutError::TooSmall));
        assert!(Layout::plan(4 << 20, Some(512 << 10)).unwrap().is_valid());
    }

    #[test]
    fn no_batch_crosses_the_end_of_the_ring() {
        let layout = Layout::plan(4 << 20, Some(512 << 10)).unwrap();
        for p in 0..300 {
            let s = layout.batch_start(p);
            assert!(s >= p && layout.ring(s) + u64::from(layout.batch_pages) <= layout.journal_pages);
        }
    }
}
