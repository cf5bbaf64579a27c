//! The directory of a long chain, which finds its entries without walking it.
//!
//! A *chain* lists the *layers* of one 64 KiB extent, one for each generation (the writes between two
//! snapshots) that wrote there. With a snapshot every minute it can be very long. A [`Rank`] is a position in
//! it. A snapshot reads each block from the newest entry at or below its rank, and the *head*, the live
//! volume, from the newest of all.
//!
//! A directory lists the chain's entries in *pages*, oldest first. Each page knows the blocks that its
//! entries have, so a search for a rarely written block skips the pages of a frequently written one. The head
//! needs no search at all.
//!
//! A page is contiguous and takes about as long to scan as one link of a chain takes to follow. Both count as
//! one unit of work.

use super::chain::{Providers, Rank};
use crate::format::states::blocks_in;
use crate::ids::LayerId;
use proto::Generation;
use proto::work::Unit;

/// The most entries in one page. Two neighboring pages are joined when they fit into one.
const PAGE_ENTRIES: usize = 32;
/// A page's memory grows by this many entries. Doubling would waste a quarter of it.
const GROWTH: usize = 8;

/// One entry of a chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Listed {
    pub layer: LayerId,
    pub generation: Generation,
    /// The blocks that hold data or are zero.
    pub blocks: u16,
}

impl Listed {
    const NONE: Listed = Listed { layer: LayerId::NONE, generation: Generation(0), blocks: 0 };

    fn rank(&self) -> Rank {
        Rank::of(self.layer, self.generation)
    }
}

#[derive(Default)]
struct Page {
    entries: Vec<Listed>,
    /// The union of their blocks.
    blocks: u16,
}

impl Page {
    fn union(&self) -> u16 {
        self.entries.iter().fold(0, |blocks, entry| blocks | entry.blocks)
    }
}

/// The entries of one chain.
pub(super) struct Directory {
    /// Never empty. Only the single page of a new directory has no entries.
    pages: Vec<Page>,
    /// The newest entry that has each block. Its `blocks` may be outdated.
    head: [Listed; 16],
    len: usize,
}

impl Directory {
    /// Lists the entries, which may come in any order.
    pub fn new(entries: impl Iterator<Item = Listed>) -> Directory {
        let mut directory = Directory { pages: vec![Page::default()], head: [Listed::NONE; 16], len: 0 };
        for entry in entries {
            directory.insert(entry);
        }
        directory
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the approximate memory in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<Directory>()
            + self.pages.len() * (size_of::<Page>() + GROWTH / 2 * size_of::<Listed>())
            + self.len * size_of::<Listed>()
    }

    /// Returns the page to which `rank` belongs, and the number of its entries at or below `rank`.
    fn locate(&self, rank: Rank) -> (usize, usize) {
        Unit::Layer.count(1 + self.pages.len().ilog2() as usize);
        let page = self.pages[1..].partition_point(|page| page.entries[0].rank() <= rank);
        (page, self.pages[page].entries.partition_point(|entry| entry.rank() <= rank))
    }

    /// Returns the oldest entry above `rank`, and the newest one at or below it. Either may be
    /// [`LayerId::NONE`].
    pub fn around(&self, rank: Rank) -> (LayerId, LayerId) {
        let (page, end) = self.locate(rank);
        let (below, above) = self.pages[page].entries.split_at(end);
        let above = above.first().or_else(|| self.pages.get(page + 1)?.entries.first());
        (above.unwrap_or(&Listed::NONE).layer, below.last().unwrap_or(&Listed::NONE).layer)
    }

    /// Returns the newest entry at or below `rank` for each block of `wanted`. The other elements are
    /// unspecified.
    pub fn providers(&self, rank: Rank, wanted: u16) -> Providers {
        Unit::Layer.count(1);

        // The head's provider is right for every block that no entry above `rank` has overwritten.
        let mut found = self.head;
        let overwritten = blocks_in(wanted).filter(|block| self.head[*block as usize].rank() > rank);
        self.search_down(rank, overwritten.fold(0, |mask, block| mask | 1 << block), &mut found);
        found.map(|entry| entry.layer)
    }

    /// Sets the `wanted` elements of `found` to the newest entries at or below `rank` that have these blocks.
    fn search_down(&self, rank: Rank, mut wanted: u16, found: &mut [Listed; 16]) {
        if wanted == 0 {
            return;
        }
        for block in blocks_in(wanted) {
            found[block as usize] = Listed::NONE;
        }

        let (last_page, _) = self.locate(rank);
        for page in self.pages[..=last_page].iter().rev() {
            Unit::Layer.count(1);
            if page.blocks & wanted != 0 {
                claim(page.entries.iter().rev().filter(|entry| entry.rank() <= rank), &mut wanted, found);
            }
            if wanted == 0 {
                break;
            }
        }
    }

    /// Returns the oldest entry above `rank` for each block of `wanted`.
    pub fn overwriters(&self, rank: Rank, mut wanted: u16) -> Providers {
        let mut found = [Listed::NONE; 16];
        let (first_page, _) = self.locate(rank);
        for page in &self.pages[first_page..] {
            Unit::Layer.count(1);
            if page.blocks & wanted != 0 {
                claim(page.entries.iter().filter(|entry| entry.rank() > rank), &mut wanted, &mut found);
            }
            if wanted == 0 {
                break;
            }
        }
        found.map(|entry| entry.layer)
    }

    /// Adds an entry whose rank is not listed yet.
    pub fn insert(&mut self, new: Listed) {
        let (number, end) = self.locate(new.rank());
        let is_last_page = number + 1 == self.pages.len();
        let page = &mut self.pages[number];
        if page.entries.len() == page.entries.capacity() {
            page.entries.reserve_exact(GROWTH);
        }
        page.entries.insert(end, new);
        page.blocks |= new.blocks;

        if page.entries.len() > PAGE_ENTRIES {
            // A chain usually grows at its newest end, and then leaves full pages behind.
            let kept = if is_last_page && end == PAGE_ENTRIES { PAGE_ENTRIES } else { PAGE_ENTRIES / 2 };
            let mut upper = Page { entries: page.entries.split_off(kept), blocks: 0 };
            upper.blocks = upper.union();
            page.blocks = page.union();
            page.entries.shrink_to_fit();
            self.pages.insert(number + 1, upper);
        }

        self.len += 1;
        self.raise_head(new);
    }

    /// Puts `new` in the place of `old`, which has the same rank. Does nothing if `old` is not listed.
    pub fn replace(&mut self, old: LayerId, new: Listed) {
        let (page, end) = self.locate(new.rank());
        let page = &mut self.pages[page];
        let Some(entry) = page.entries[..end].last_mut().filter(|entry| entry.layer == old) else { return };

        let lost = entry.blocks & !new.blocks;
        *entry = new;
        page.blocks = page.union();
        self.raise_head(new);
        self.lower_head(Listed { layer: old, blocks: lost, ..new });
    }

    /// Removes the entry with this rank, which must be listed and must not be the only one.
    pub fn remove(&mut self, rank: Rank) {
        let (number, end) = self.locate(rank);
        let page = &mut self.pages[number];
        let removed = page.entries.remove(end - 1);
        assert_eq!(removed.rank(), rank, "the directory lacks an entry of its chain");
        page.blocks = page.union();
        page.entries.shrink_to(page.entries.len().next_multiple_of(GROWTH));
        self.join_with_previous(number + 1);
        self.join_with_previous(number);
        self.len -= 1;
        self.lower_head(removed);
    }

    /// Joins page `number` with the one before it, if both exist and their entries fit into one.
    fn join_with_previous(&mut self, number: usize) {
        if let Some([.., lower, upper]) = self.pages.get_mut(..=number)
            && lower.entries.len() + upper.entries.len() <= PAGE_ENTRIES
        {
            lower.entries.reserve_exact(upper.entries.len());
            lower.entries.append(&mut upper.entries);
            lower.blocks |= upper.blocks;
            self.pages.remove(number);
        }
    }

    /// Makes `new` the head's provider of its blocks, unless a newer entry has them.
    fn raise_head(&mut self, new: Listed) {
        for block in blocks_in(new.blocks) {
            let head = &mut self.head[block as usize];
            if head.rank() <= new.rank() {
                *head = new;
            }
        }
    }

    /// Finds older providers for the head after an entry has lost `lost.blocks`.
    fn lower_head(&mut self, lost: Listed) {
        let mut head = self.head;
        let provided = blocks_in(lost.blocks).filter(|block| self.head[*block as usize].layer == lost.layer);
        self.search_down(lost.rank(), provided.fold(0, |mask, block| mask | 1 << block), &mut head);
        self.head = head;
    }

    /// Asserts that the directory describes `chain`, which is given newest first.
    pub fn check(&self, chain: &[Listed]) {
        let listed = self.pages.iter().flat_map(|page| &page.entries);
        assert!(listed.rev().eq(chain) && self.len == chain.len(), "a directory differs from its chain");
        for page in &self.pages {
            assert!(
                (1..=PAGE_ENTRIES).contains(&page.entries.len()),
                "a directory page is empty or overfull"
            );
            assert_eq!(page.blocks, page.union(), "a directory page misstates its blocks");
        }
        for (block, head) in self.head.iter().enumerate() {
            let newest = chain.iter().find(|entry| entry.blocks >> block & 1 == 1).unwrap_or(&Listed::NONE);
            assert_eq!(Listed { blocks: newest.blocks, ..*head }, *newest, "a directory misstates the head");
        }
    }
}

/// Assigns each block of `wanted` to the first of `entries` that has it, and removes it from `wanted`.
fn claim<'a>(entries: impl Iterator<Item = &'a Listed>, wanted: &mut u16, found: &mut [Listed; 16]) {
    for entry in entries {
        for block in blocks_in(entry.blocks & *wanted) {
            found[block as usize] = *entry;
        }
        *wanted &= !entry.blocks;
    }
}
