//! The positions of a drive's zones, which are stored in the superblock.
//!
//! ```text
//! | superblock A | superblock B | journal ring | region | region | ...
//! region: | log A | checksums A | log B | checksums B | data |
//! ```
//!
//! Formatting creates the first region, and each growth appends one. The physical extents and the pages of
//! the table log are numbered consecutively through all regions.
//!
//! The *superblock* identifies the drive and its last checkpoint. The *table log* has the metadata as of that
//! checkpoint, including the *record slots* of branches and replicas, and the *journal* has the changes
//! since. The *data* zone consists of *physical extents* of 16 pages. A *home* holds up to 64 KiB of a
//! replica: a *plain* one in a whole extent, and a *packed* one compressed in fewer pages. Each home has its
//! checksums in the *checksum pages*. Blocks outside a home are *loose*, and are listed in the *map*.

use super::checksums::ROWS_PER_PAGE;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT, DRIVE_MIN, EXTENT, JOURNAL_DIVISOR, JOURNAL_MAX, JOURNAL_MIN};

/// The distance between the superblock's copies in pages. Each copy uses only its first page.
pub const SUPERBLOCK_PAGES: u64 = 16;
/// The longest batch header in pages.
pub const HEADER_PAGES_MAX: usize = 4;
/// The most regions of a drive, and the most areas of its table log.
pub const REGIONS_MAX: usize = 64;
/// The most record slots. Below that, a drive has one for every two extents.
pub const SLOTS_MAX: u32 = 262_160;
/// A layer with a plain home has the number of that physical extent. Those with a packed home are numbered
/// from here on.
pub const FIRST_PACKED: u32 = 4 << 29;
/// Sparse layers are numbered from here on.
pub const FIRST_SPARSE: u32 = 5 << 29;
/// The packed homes for which a drive has rows of checksums, per physical extent.
const PACKED_PER_EXTENT: u32 = 3;
/// The smallest journal that a test may request, in pages.
const JOURNAL_PAGES_MIN: u64 = 32;
const LOG_PAGES_MIN: u64 = 64;
/// The log's bytes per extent and per slot: one and a half times the longest record, plus the pages'
/// overhead.
const LOG_BYTES_PER_EXTENT: u64 = 67;
const LOG_BYTES_PER_SLOT: u64 = 448;
/// The log's room for changes that no checkpoint has committed yet. A short log gives them half of its
/// length.
const LOG_SLACK_BYTES: u64 = 64 << 20;
const EXTENTS_MIN: u32 = 16;
const SIZE_MAX: u64 = 128 << 40;
const PAGE: u64 = BLOCK as u64;
const EXTENT_PAGES: u64 = BLOCKS_PER_EXTENT as u64;

/// A 4 KiB page of the data zone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Page {
    /// The physical extent.
    pub physical: u32,
    /// The page within that extent, from 0 to 15.
    pub index: u8,
}

/// Some pages of one physical extent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pages {
    /// The physical extent.
    pub physical: u32,
    /// One bit per page.
    pub mask: u16,
}

impl Pages {
    /// Returns all pages of a physical extent.
    pub fn whole(physical: u32) -> Pages {
        Pages { physical, mask: u16::MAX }
    }

    /// Returns the pages in ascending order.
    pub fn iter(self) -> impl Iterator<Item = Page> {
        (0..16)
            .filter(move |index| self.mask >> index & 1 == 1)
            .map(move |index| Page { physical: self.physical, index })
    }

    /// Returns the number of pages.
    pub fn count(self) -> u64 {
        self.mask.count_ones().into()
    }
}

impl From<Page> for Pages {
    fn from(page: Page) -> Pages {
        Pages { physical: page.physical, mask: 1 << page.index }
    }
}

/// A contiguous part of the drive with extents and their checksums. Positions are in pages from the store's
/// start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Region {
    /// The region's first page.
    pub start: u64,
    /// The page after the region.
    pub end: u64,
    /// The start of each copy of the checksum pages. A page that covers extents of two regions lies in the
    /// first. The pages of the plain homes are followed by three times as many for packed homes.
    pub checksums: [u64; 2],
    /// The start of the extents.
    pub data_start: u64,
    /// The number of extents in this region.
    pub extents: u32,
}

/// A contiguous part of the table log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogArea {
    /// The start of each copy, in pages from the store's start.
    pub starts: [u64; 2],
    /// The length of one copy in pages.
    pub pages: u32,
}

/// The zones of a drive. Positions and lengths are in 4 KiB pages from the start of the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    /// Size of the drive when it was formatted. Growth does not change it.
    pub pages: u64,
    /// Start of the journal ring.
    pub journal_start: u64,
    /// Length of the journal ring.
    pub journal_pages: u64,
    /// Number of record slots.
    pub slots: u32,
    /// Number of 64 KiB physical extents in all regions.
    pub extents: u32,
    /// The regions, in ascending order.
    pub regions: Vec<Region>,
    /// The areas of the table log.
    pub log: Vec<LogArea>,
}

/// The reason why a drive cannot be formatted or grown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LayoutError {
    /// The drive or the added range is below the minimum size.
    #[error("the drive is too small; use a drive of at least {DRIVE_MIN} bytes")]
    TooSmall,
    /// The drive is above the maximum size.
    #[error("the drive is too large; use a drive or partition of at most 128 TiB")]
    TooLarge,
    /// The drive has [`REGIONS_MAX`] regions.
    #[error("the drive has already grown 63 times; drain and format it to use more space")]
    TooManyRegions,
    /// The added range begins before [`Layout::end`].
    #[error("the drive already uses a part of the added space; repeat the command")]
    Overlap,
    /// The drive is not running, or another growth is in progress.
    #[error("the drive is starting, stopping or already growing; try again later")]
    Busy,
}

/// Returns the length of one copy of the checksum pages in a region with this many extents.
fn checksum_pages(extents: u64) -> u64 {
    extents.div_ceil(ROWS_PER_PAGE.into()) * u64::from(1 + PACKED_PER_EXTENT)
}

impl Layout {
    /// Computes the zones for a drive of `size` bytes. `journal` overrides the size of the ring in bytes, for
    /// tests.
    ///
    /// # Errors
    ///
    /// Fails if the drive exceeds 128 TiB, has room for fewer than 16 extents, or is smaller than
    /// [`DRIVE_MIN`] while `journal` is `None`.
    pub fn for_size(size: u64, journal: Option<u64>) -> Result<Layout, LayoutError> {
        if journal.is_none() && size < DRIVE_MIN {
            return Err(LayoutError::TooSmall);
        }
        let journal = journal.unwrap_or((size / JOURNAL_DIVISOR).clamp(JOURNAL_MIN, JOURNAL_MAX));
        let empty = Layout {
            pages: size / PAGE,
            journal_start: 2 * SUPERBLOCK_PAGES,
            journal_pages: (journal / PAGE).max(JOURNAL_PAGES_MIN),
            slots: 64,
            extents: 0,
            regions: Vec::new(),
            log: Vec::new(),
        };
        empty.grown(empty.end(), size.checked_sub(empty.end()).ok_or(LayoutError::TooSmall)?)
    }

    /// Returns the layout with a further region, which takes `length` bytes from byte `offset` on.
    ///
    /// # Errors
    ///
    /// Fails if the range is in use, ends beyond 128 TiB or has room for fewer than 16 extents, or if the
    /// drive has too many regions.
    pub fn grown(&self, offset: u64, length: u64) -> Result<Layout, LayoutError> {
        if offset < self.end() {
            return Err(LayoutError::Overlap);
        }
        if self.regions.len() >= REGIONS_MAX || self.log.len() >= REGIONS_MAX {
            return Err(LayoutError::TooManyRegions);
        }

        let end =
            offset.checked_add(length).filter(|end| *end <= SIZE_MAX).ok_or(LayoutError::TooLarge)? / PAGE;
        let start = offset.div_ceil(PAGE);
        let narrow = |number: u64| u32::try_from(number).map_err(|_| LayoutError::TooLarge);

        // The metadata is sized as if the whole range held extents, which wastes under a twentieth of it.
        let added = length / EXTENT as u64;
        let total = u64::from(self.extents) + added;
        let slots = narrow(total / 2)?.min(SLOTS_MAX).max(self.slots);
        let size = total * EXTENT as u64;

        // This lets the map take about 1/256 of the drive's size. A short log needs a larger portion for its
        // slack.
        let for_map = (size / 48).min(1 << 30).max(size / 128);
        let log_bytes = total * LOG_BYTES_PER_EXTENT + u64::from(slots) * LOG_BYTES_PER_SLOT + for_map;
        let log_pages = log_bytes.div_ceil(PAGE).max(LOG_PAGES_MIN).saturating_sub(self.log_pages().into());

        // Both copies of the log and of the checksums come first, and the extents fill the rest.
        let copy_pages = log_pages + checksum_pages(added);
        let data_start = (start + 2 * copy_pages).next_multiple_of(EXTENT_PAGES);
        let extents = narrow(end.saturating_sub(data_start) / EXTENT_PAGES)?;
        if extents < EXTENTS_MIN {
            return Err(LayoutError::TooSmall);
        }

        let starts = [start, start + copy_pages];
        let mut grown = Layout { slots, extents: self.extents + extents, ..self.clone() };
        grown.log.push(LogArea { starts, pages: narrow(log_pages)? });
        grown.regions.push(Region {
            start,
            end,
            checksums: starts.map(|start| start + log_pages),
            data_start,
            extents,
        });
        Ok(grown)
    }

    /// Returns the byte offset after everything that the store uses.
    pub fn end(&self) -> u64 {
        self.regions.last().map_or(self.journal_start + self.journal_pages, |region| region.end) * PAGE
    }

    /// Returns the number of extents that may hold data. The rest lets a full drive accept overwrites, which
    /// need new pages until the old ones are freed.
    pub fn usable_extents(&self) -> u32 {
        self.extents - (self.extents / 256).clamp(2, 1024)
    }

    /// Returns the size of the usable extents in bytes.
    pub fn capacity(&self) -> u64 {
        u64::from(self.usable_extents()) * EXTENT as u64
    }

    /// Returns the byte offset of superblock copy 0 or 1.
    pub fn superblock(copy: u8) -> u64 {
        u64::from(copy) * SUPERBLOCK_PAGES * PAGE
    }

    /// Returns the byte offset at which the superblock with this sequence number stays available after it has been
    /// replaced. Those places are the pages behind the two copies, used in turn.
    pub fn earlier_superblock(sequence: u64) -> u64 {
        let page = 1 + sequence / 2 % (SUPERBLOCK_PAGES - 1);
        Layout::superblock(u8::from(sequence % 2 == 1)) + page * PAGE
    }

    /// Converts a journal position (pages since the format) to a page index within the ring.
    pub fn ring(&self, position: u64) -> u64 {
        position % self.journal_pages
    }

    /// Returns the byte offset of a journal position.
    pub fn journal(&self, position: u64) -> u64 {
        (self.journal_start + self.ring(position)) * PAGE
    }

    /// Returns the first position at or after `position` where a header may start. Headers never wrap, so the
    /// end of the ring is skipped if the longest one would not fit there.
    pub fn batch_start(&self, position: u64) -> u64 {
        let left = self.journal_pages - self.ring(position);
        if left < HEADER_PAGES_MAX as u64 { position + left } else { position }
    }

    /// Returns the length of one copy of the table log in pages.
    pub fn log_pages(&self) -> u32 {
        self.log.iter().map(|area| area.pages).sum()
    }

    /// Returns the byte offset of copy 0 or 1 of a log page, and the number of pages from there to the end of
    /// its area.
    ///
    /// # Panics
    ///
    /// Panics unless `index` is below [`Layout::log_pages`].
    pub fn log_page(&self, mut index: u32, copy: u8) -> (u64, u32) {
        for area in &self.log {
            if index < area.pages {
                return ((area.starts[usize::from(copy)] + u64::from(index)) * PAGE, area.pages - index);
            }
            index -= area.pages;
        }
        panic!("the page lies beyond the table log")
    }

    /// Returns the most packed homes that the drive can have.
    pub fn packed_homes(&self) -> u32 {
        self.extents.saturating_mul(PACKED_PER_EXTENT).min(FIRST_SPARSE - FIRST_PACKED)
    }

    /// Returns the memory of the most loose blocks, sparse layers and packed layers that the table log can
    /// always store, in bytes.
    pub fn map_bytes_max(&self) -> u64 {
        let bytes = u64::from(self.log_pages()) * PAGE;
        let fixed =
            u64::from(self.extents) * LOG_BYTES_PER_EXTENT + u64::from(self.slots) * LOG_BYTES_PER_SLOT;
        // A sparse layer's longest record is a quarter longer than its entry, and the log holds it one and a
        // half times.
        bytes.saturating_sub(fixed + LOG_SLACK_BYTES.min(bytes / 2)) / 2
    }

    /// Returns each region with the number of its first extent.
    fn numbered_regions(&self) -> impl Iterator<Item = (u32, &Region)> {
        self.regions.iter().scan(0, |next, region| {
            let first = *next;
            *next += region.extents;
            Some((first, region))
        })
    }

    fn region_of(&self, physical: u32) -> (u32, &Region) {
        self.numbered_regions()
            .find(|(first, region)| physical < first + region.extents)
            .expect("the extent exists")
    }

    /// Returns the byte offset of copy 0 or 1 of a checksum page.
    ///
    /// # Panics
    ///
    /// Panics if the page covers no home.
    pub fn checksum_page(&self, page: u32, copy: u8) -> u64 {
        // Three pages of packed homes belong to the region of each page of plain ones.
        let packed = page.checked_sub(FIRST_PACKED / ROWS_PER_PAGE);
        let plain = packed.map_or(page, |packed| packed / PACKED_PER_EXTENT);
        let (first, region) = self.region_of(plain * ROWS_PER_PAGE);
        let first = first.div_ceil(ROWS_PER_PAGE);

        let index = match packed {
            Some(packed) => region.extents.div_ceil(ROWS_PER_PAGE) + packed - first * PACKED_PER_EXTENT,
            None => plain - first,
        };
        (region.checksums[usize::from(copy)] + u64::from(index)) * PAGE
    }

    /// Returns the byte offset of a page of the data zone.
    ///
    /// # Panics
    ///
    /// Panics if its extent does not exist.
    pub fn data(&self, page: Page) -> u64 {
        let (first, region) = self.region_of(page.physical);
        (region.data_start + u64::from(page.physical - first) * EXTENT_PAGES + u64::from(page.index)) * PAGE
    }

    /// Returns whether the byte at `offset` lies in a data zone.
    pub fn is_data(&self, offset: u64) -> bool {
        self.regions.iter().any(|region| {
            let end = region.data_start + u64::from(region.extents) * EXTENT_PAGES;
            (region.data_start..end).contains(&(offset / PAGE))
        })
    }

    /// Returns the number of extents from `physical` to the end of its region, which are adjacent on the
    /// drive.
    pub(crate) fn adjacent_extents(&self, physical: u32) -> u32 {
        let (first, region) = self.region_of(physical);
        first + region.extents - physical
    }

    /// Returns true if the zones are disjoint, fit the drive and respect the bounds that [`Layout::for_size`]
    /// uses.
    pub fn is_valid(&self) -> bool {
        let Some(last) = self.regions.last() else { return false };
        if last.end > SIZE_MAX / PAGE {
            return false;
        }

        // Each zone is its first page and its length. The page after the last region stands for the end of
        // the drive.
        let mut zones =
            vec![(0, 2 * SUPERBLOCK_PAGES), (self.journal_start, self.journal_pages), (last.end, 1)];
        for region in &self.regions {
            zones.extend(region.checksums.map(|start| (start, checksum_pages(region.extents.into()))));
            zones.push((region.data_start, u64::from(region.extents) * EXTENT_PAGES));
        }
        zones.extend(self.log.iter().flat_map(|area| area.starts.map(|start| (start, area.pages.into()))));
        zones.sort_unstable();
        let are_disjoint = zones.windows(2).all(|pair| {
            let ((start, length), (next_start, _)) = (pair[0], pair[1]);
            start.saturating_add(length) <= next_start
        });
        let are_on_drive = zones.last() == Some(&(last.end, 1));

        let log_pages: u64 = self.log.iter().map(|area| u64::from(area.pages)).sum();
        are_disjoint
            && are_on_drive
            && self.pages <= last.end
            && self.regions.iter().all(|region| region.extents >= EXTENTS_MIN)
            && self.regions.iter().map(|region| region.extents).sum::<u32>() == self.extents
            && (LOG_PAGES_MIN..1 << 31).contains(&log_pages)
            && (1..=SLOTS_MAX).contains(&self.slots)
            && self.journal_pages >= JOURNAL_PAGES_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn growth_moves_nothing(size in DRIVE_MIN..1 << 44, steps in prop::collection::vec((0..1u64 << 30, 28..40u32), 0..8)) {
            let mut layout = Layout::for_size(size, None).unwrap();
            prop_assert!(layout.is_valid() && layout.end() <= size && layout.capacity() > size / 10 * 9);
            for (gap, shift) in steps {
                let grown = layout.grown(layout.end() + gap, (1 << shift) + gap).unwrap();
                let last = Page { physical: layout.extents - 1, index: 15 };
                let page = last.physical / ROWS_PER_PAGE;
                prop_assert!(grown.is_valid());
                prop_assert_eq!(grown.data(last), layout.data(last));
                prop_assert_eq!(grown.checksum_page(page, 1), layout.checksum_page(page, 1));
                prop_assert!(grown.checksum_page(page + 1, 0) >= layout.end());
                layout = grown;
            }
        }
    }

    #[test]
    fn every_checksum_page_has_a_place_of_its_own() {
        let mut layout = Layout::for_size(DRIVE_MIN, None).unwrap();
        for extents in [40, 40, 100, 1000] {
            layout = layout.grown(layout.end(), extents * EXTENT as u64).unwrap();
        }
        let homes = (0..layout.extents).chain(FIRST_PACKED..FIRST_PACKED + layout.packed_homes());
        let mut places = std::collections::BTreeSet::new();
        for (home, copy) in
            homes.filter(|home| home % ROWS_PER_PAGE == 0).flat_map(|home| [(home, 0), (home, 1)])
        {
            let place = layout.checksum_page(home / ROWS_PER_PAGE, copy) / PAGE;
            let contains = |region: &Region| {
                let start = region.checksums[usize::from(copy)];
                (start..start + checksum_pages(region.extents.into())).contains(&place)
            };
            assert!(places.insert(place) && layout.regions.iter().any(contains), "home {home}");
        }
    }

    #[test]
    fn impossible_sizes_are_refused() {
        assert_eq!(Layout::for_size(DRIVE_MIN - 1, None), Err(LayoutError::TooSmall));
        assert_eq!(Layout::for_size(SIZE_MAX + 1, None), Err(LayoutError::TooLarge));
        let mut layout = Layout::for_size(DRIVE_MIN, None).unwrap();
        assert_eq!(layout.grown(DRIVE_MIN - PAGE, DRIVE_MIN), Err(LayoutError::Overlap));
        assert_eq!(layout.grown(DRIVE_MIN, 1 << 20), Err(LayoutError::TooSmall));
        for _ in 1..REGIONS_MAX {
            layout = layout.grown(layout.end(), DRIVE_MIN).unwrap();
        }
        assert_eq!(layout.grown(layout.end(), DRIVE_MIN), Err(LayoutError::TooManyRegions));
    }
}
