//! Joins the ranges that a clone lacks, so that a parent is read in long pieces.
//!
//! A clone that has changed a quarter of its blocks lacks 48 ranges in each MiB. One request for each would double the
//! drive reads of a scan. Ranges with a short *gap* between them are therefore requested together. The parent's blocks in
//! a gap are outdated. They are dropped on arrival, and it does not matter if they are bad.

use crate::io::parts::Part;
use proto::BlockRange;

/// The most blocks in one gap. Reading them costs about as much as a further request.
const GAP_MAX: u32 = 3;

/// A range of blocks, of which some are not wanted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Gapped {
    pub range: BlockRange,
    /// In ascending order. They may lie outside `range`.
    pub gaps: Vec<BlockRange>,
}

impl From<BlockRange> for Gapped {
    fn from(range: BlockRange) -> Gapped {
        Gapped { range, gaps: Vec::new() }
    }
}

/// Joins ranges, which must be disjoint and ascending. The gaps add at most half as many blocks as are wanted.
pub(crate) fn join(ranges: &[BlockRange]) -> Vec<Gapped> {
    let mut spare = ranges.iter().map(|range| range.count).sum::<u32>() / 2;
    let mut joined: Vec<Gapped> = Vec::new();
    for &range in ranges {
        if let Some(last) = joined.last_mut() {
            let gap = BlockRange::new(last.range.end(), range.first - last.range.end());
            if gap.count <= GAP_MAX.min(spare) {
                spare -= gap.count;
                last.range.count += gap.count + range.count;
                if gap.count > 0 {
                    last.gaps.push(gap);
                }
                continue;
            }
        }
        joined.push(range.into());
    }
    joined
}

/// Returns the pieces of `parts` that lie outside `gaps`. Both must be in ascending order.
pub(crate) fn without_gaps(parts: impl IntoIterator<Item = Part>, mut gaps: &[BlockRange]) -> Vec<Part> {
    let mut kept = Vec::new();
    for part in parts {
        let mut first = part.range.first;
        while first < part.range.end() {
            gaps = &gaps[gaps.partition_point(|gap| gap.end() <= first)..];
            let end = gaps.first().map_or(u32::MAX, |gap| gap.first).min(part.range.end());
            if end <= first {
                first = gaps[0].end();
                continue;
            }

            let range = BlockRange::new(first, end - first);
            let skipped = (first - part.range.first) as usize;
            let payload = part.payload.as_ref().map(|payload| payload.slice(skipped, range.count as usize));
            kept.push(Part { range, payload, ..part });
            first = end;
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Payload;
    use proto::limits::BLOCK;
    use proto::message::BlockState;

    fn ranges(pairs: &[(u32, u32)]) -> Vec<BlockRange> {
        pairs.iter().map(|&(first, count)| BlockRange::new(first, count)).collect()
    }

    #[test]
    fn only_short_gaps_are_bridged_and_only_for_half_as_many_blocks() {
        let joined = join(&ranges(&[(0, 4), (5, 2), (11, 1), (15, 1), (18, 1)]));
        let spans = Vec::from_iter(joined.iter().map(|gapped| gapped.range));
        assert_eq!(spans, ranges(&[(0, 7), (11, 5), (18, 1)]));
        assert_eq!(joined[1].gaps, ranges(&[(12, 3)]));
    }

    #[test]
    fn the_blocks_in_gaps_are_dropped_even_if_they_are_bad() {
        let bytes = Vec::from_iter((10..15).flat_map(|block| [block; BLOCK]));
        let data = Part::without_data(BlockRange::new(10, 5), BlockState::Data);
        let data = Part { payload: Some(Payload::copy_of(&bytes)), ..data };
        let bad = Part::without_data(BlockRange::new(15, 1), BlockState::Bad);
        let zero = Part::without_data(BlockRange::new(16, 4), BlockState::Zero);

        let kept = without_gaps([data, bad, zero], &ranges(&[(2, 1), (11, 1), (14, 3)]));
        assert_eq!(Vec::from_iter(kept.iter().map(|part| part.range)), ranges(&[(10, 1), (12, 2), (17, 3)]));
        assert!(kept[1].payload.as_ref().unwrap().bytes() == &bytes[2 * BLOCK..4 * BLOCK]);
    }
}
