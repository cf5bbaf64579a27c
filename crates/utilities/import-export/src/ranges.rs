//! Sets of byte offsets in a volume.

/// A set of bytes, stored as ranges (offset and length) in ascending order. No two ranges overlap or are
/// adjacent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ranges(Vec<(u64, u64)>);

impl Ranges {
    /// Returns the set that consists of one range.
    pub fn single(offset: u64, len: u64) -> Ranges {
        Ranges(if len == 0 { Vec::new() } else { vec![(offset, len)] })
    }

    /// Appends a range, merging it with the last one if they are adjacent.
    ///
    /// # Panics
    ///
    /// Panics if the range starts before the end of the last one.
    pub fn push(&mut self, offset: u64, len: u64) {
        let end = self.0.last().map_or(0, |(start, len)| start + len);
        assert!(end <= offset, "ranges must be appended in ascending order");
        match self.0.last_mut() {
            Some((_, last_len)) if end == offset => *last_len += len,
            _ => self.0.push((offset, len)),
        }
    }
    /// Returns each range as an offset and a length.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().copied()
    }
    /// Returns the number of bytes in the set.
    pub fn bytes(&self) -> u64 {
        self.iter().map(|(_, len)| len).sum()
    }
    /// Appends all ranges of `other`, which must lie after those of `self`.
    pub fn extend(&mut self, other: &Ranges) {
        other.iter().for_each(|(offset, len)| self.push(offset, len));
    }
    /// Returns the set difference: the bytes that are in `self` but not in `other`.
    pub fn without(&self, other: &Ranges) -> Ranges {
        let mut difference = Ranges::default();
        // Callers intersect each window of a volume with all of its changes, so the earlier ones must not be visited.
        let first = self.0.first().map_or(0, |(start, _)| *start);
        let mut rest = &other.0[other.0.partition_point(|(start, len)| start + len <= first)..];
        for (mut start, len) in self.iter() {
            let end = start + len;
            while let Some(((other_start, other_len), tail)) = rest.split_first() {
                if *other_start >= end {
                    break;
                }
                if *other_start > start {
                    difference.push(start, other_start - start);
                }
                start = start.max(other_start + other_len);
                if other_start + other_len > end {
                    break;
                }
                rest = tail;
            }
            if start < end {
                difference.push(start, end - start);
            }
        }
        difference
    }
    /// Returns the intersection of the two sets.
    pub fn intersection(&self, other: &Ranges) -> Ranges {
        self.without(&self.without(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn from_bits(bits: &[bool]) -> Ranges {
        let mut ranges = Ranges::default();
        (0..).zip(bits).filter(|(_, b)| **b).for_each(|(i, _)| ranges.push(i, 1));
        ranges
    }
    fn bits(ranges: &Ranges) -> Vec<bool> {
        (0..24).map(|i| ranges.iter().any(|(start, len)| (start..start + len).contains(&i))).collect()
    }

    proptest! {
        #[test]
        fn operations_match_a_bitmap(a in any::<[bool; 24]>(), b in any::<[bool; 24]>()) {
            let x = from_bits(&a);
            let y = from_bits(&b);
            let zip = |f: fn(bool, bool) -> bool| -> Vec<bool> {
                a.iter().zip(&b).map(|(a, b)| f(*a, *b)).collect()
            };
            prop_assert_eq!(bits(&x.without(&y)), zip(|a, b| a && !b));
            prop_assert_eq!(bits(&x.intersection(&y)), zip(|a, b| a && b));
            prop_assert_eq!(x.bytes(), a.iter().filter(|a| **a).count() as u64);
            // Adjacent ranges are merged.
            prop_assert!(x.0.windows(2).all(|w| w[0].0 + w[0].1 < w[1].0));
        }
    }
}
