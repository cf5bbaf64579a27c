//! A compact set of integers. The journal may hold a million discards of one chunk, so replay merges their
//! ranges.

use std::collections::BTreeMap;

/// A set stored as disjoint, non-adjacent ranges. The map leads from a range's start to its exclusive end.
#[derive(Clone, Default, Debug)]
pub struct Ranges(BTreeMap<u32, u32>);

impl Ranges {
    /// Adds `first..end` to the set.
    pub fn insert(&mut self, mut first: u32, mut end: u32) {
        if first >= end {
            return;
        }
        if let Some((from, to)) = self.0.range(..=first).next_back().map(|(a, b)| (*a, *b))
            && to >= first
        {
            (first, end) = (from, end.max(to));
        }
        while let Some((from, to)) = self.0.range(first..=end).next().map(|(a, b)| (*a, *b)) {
            self.0.remove(&from);
            end = end.max(to);
        }
        self.0.insert(first, end);
    }
    pub fn contains(&self, at: u32) -> bool {
        self.0.range(..=at).next_back().is_some_and(|(_, end)| at < *end)
    }
    /// Returns the intersection of the set with `first..end`, as `(start, end)` pairs.
    pub fn within(&self, first: u32, end: u32) -> impl Iterator<Item = (u32, u32)> + '_ {
        let before = self.0.range(..first).next_back();
        let all = before.into_iter().chain(self.0.range(first..end.max(first)));
        all.map(move |(a, b)| ((*a).max(first), (*b).min(end))).filter(|(a, b)| a < b)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_set_contains_exactly_the_inserted_ranges(all in proptest::collection::vec((0..60u32, 0..12u32), 0..30)) {
            let (mut ranges, mut model) = (Ranges::default(), [false; 80]);
            for (first, len) in all {
                ranges.insert(first, first + len);
                model[first as usize..(first + len) as usize].fill(true);
                prop_assert!((0..80).all(|at| ranges.contains(at) == model[at as usize]));
                let apart = ranges.0.iter().zip(ranges.0.iter().skip(1)).all(|(a, b)| a.1 < b.0);
                prop_assert!(apart, "adjacent ranges were not merged: {ranges:?}");
            }
            for first in 0..80u32 {
                let mut seen = [false; 80];
                ranges.within(first, 70).for_each(|(a, b)| seen[a as usize..b as usize].fill(true));
                let inside = |at: u32| (first..70).contains(&at) && model[at as usize];
                prop_assert!((0..80).all(|at| seen[at as usize] == inside(at)));
            }
        }
    }
}
