//! Divides the pages of a read into *segments*, each of which one I/O reads.
//!
//! After a snapshot, the old data of a volume has a gap wherever a block has changed. A scan that ended its I/O at each
//! gap would need twice as many. A segment may therefore include a few pages that the read does not want. Those pages are
//! not pinned, and may be outdated or in the middle of a write. They are never verified or returned.

use proto::limits::BLOCK;
use std::ops::Range;

/// The most pages in one gap. Reading them takes about as long as the CPU time of a further I/O.
const GAP_MAX: u64 = 3;

/// A page that a read wants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Wanted {
    /// Its byte offset on the drive.
    pub offset: u64,
    /// Its index in the blocks of the read.
    pub block: usize,
}

/// Returns the position of each of a segment's pages in the buffer of its I/O, with its index in the blocks of the read.
pub(super) fn positions(segment: &[Wanted]) -> impl DoubleEndedIterator<Item = (usize, usize)> {
    segment.iter().map(|page| {
        let position = (page.offset - segment[0].offset) / BLOCK as u64;
        (usize::try_from(position).expect("a segment fits into memory"), page.block)
    })
}

/// Returns the number of pages that the I/O of a segment reads.
pub(super) fn length(segment: &[Wanted]) -> usize {
    positions(segment).next_back().map_or(0, |(position, _)| position + 1)
}

/// Sorts `pages` by offset, and returns the segments as ranges of them. Their gaps add up to at most `spare` pages.
pub(super) fn divide(pages: &mut [Wanted], mut spare: u64) -> Vec<Range<usize>> {
    pages.sort_unstable();
    let mut segments: Vec<Range<usize>> = Vec::new();
    for (index, page) in pages.iter().enumerate() {
        if let Some(segment) = segments.last_mut() {
            // Compressed blocks can want the same page twice.
            let gap = ((page.offset - pages[index - 1].offset) / BLOCK as u64).saturating_sub(1);
            if gap <= GAP_MAX.min(spare) {
                spare -= gap;
                segment.end += 1;
                continue;
            }
        }
        segments.push(index..index + 1);
    }
    segments
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first page and the length of each I/O that reads these pages.
    fn reads(numbers: &[u64], spare: u64) -> Vec<(u64, usize)> {
        let wanted = |(block, number)| Wanted { offset: number * BLOCK as u64, block };
        let mut pages = Vec::from_iter(numbers.iter().copied().enumerate().map(wanted));
        let segments = divide(&mut pages, spare);
        segments
            .into_iter()
            .map(|range| (pages[range.start].offset / BLOCK as u64, length(&pages[range])))
            .collect()
    }

    #[test]
    fn short_gaps_are_read_through_and_long_ones_are_not() {
        assert_eq!(reads(&[0, 900, 2, 3, 500, 501, 502, 7, 12], 100), [(0, 8), (12, 1), (500, 3), (900, 1)]);
    }

    #[test]
    fn the_gaps_together_are_limited() {
        assert_eq!(reads(&[0, 3, 6, 7, 7], 3), [(0, 4), (6, 2)]);
        assert_eq!(reads(&[0, 1, 3], 0), [(0, 2), (3, 1)]);
    }
}
