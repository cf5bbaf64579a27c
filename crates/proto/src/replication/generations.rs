//! A set of generations, stored as ranges so that a thousand consecutive snapshots take only a few bytes.
//!
//! The ranges are non-empty, ascending and not adjacent, and none contains generation 0. Deserialization
//! enforces this, so equal sets have equal encodings.

use crate::ids::Generation;
use crate::work::Unit;
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;

/// The maximum number of ranges in a deserialized set. It bounds the memory that a peer can make us use.
pub const RANGES_MAX: usize = 1 << 16;
/// The maximum number of generations in a deserialized set. It bounds the time needed to iterate over one.
pub const COUNT_MAX: u64 = 1 << 16;

/// An ordered set of generations.
///
/// ```
/// use proto::{Generation, Generations};
///
/// let set: Generations = [1, 2, 3, 7].into_iter().map(Generation).collect();
/// assert_eq!(set.ranges().len(), 2);
/// assert_eq!(set.at_or_above(Generation(4)), Some(Generation(7)));
/// ```
#[derive(PartialEq, Eq, Hash, Default, Serialize)]
pub struct Generations(Vec<(Generation, Generation)>);

impl Generations {
    /// Returns an empty set.
    pub const fn new() -> Generations {
        Generations(Vec::new())
    }
    /// Builds a set from inclusive ranges. Returns `None` if they violate the module's invariant or number
    /// more than [`RANGES_MAX`].
    pub fn from_ranges(ranges: Vec<(Generation, Generation)>) -> Option<Generations> {
        let valid = ranges.iter().all(|(a, b)| a.0 > 0 && a <= b);
        let separated = ranges.is_sorted_by(|a, b| a.1.0.checked_add(1).is_some_and(|next| next < b.0.0));
        (valid && separated && ranges.len() <= RANGES_MAX).then_some(Generations(ranges))
    }
    /// Returns the inclusive ranges in ascending order.
    pub fn ranges(&self) -> &[(Generation, Generation)] {
        &self.0
    }
    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    /// Returns the number of generations.
    pub fn count(&self) -> u64 {
        Unit::View.count(self.0.len());
        self.0.iter().map(|(a, b)| u64::from(b.0 - a.0) + 1).sum()
    }
    /// Returns whether the set contains `g`.
    pub fn contains(&self, g: Generation) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < g);
        self.0.get(at).is_some_and(|(first, _)| *first <= g)
    }
    /// Adds `g` if it is not in the set.
    ///
    /// # Panics
    ///
    /// Panics if `g` is 0.
    pub fn insert(&mut self, g: Generation) {
        assert!(g.0 > 0, "generations start at 1");
        let at = self.0.partition_point(|(_, last)| *last < g);
        if self.0.get(at).is_some_and(|(first, _)| *first <= g) {
            return;
        }
        let extends_previous = at > 0 && self.0[at - 1].1.0 + 1 == g.0;
        let extends_next = self.0.get(at).is_some_and(|(first, _)| first.0 - 1 == g.0);
        match (extends_previous, extends_next) {
            (true, true) => {
                self.0[at - 1].1 = self.0[at].1;
                self.0.remove(at);
            }
            (true, false) => self.0[at - 1].1 = g,
            (false, true) => self.0[at].0 = g,
            (false, false) => self.0.insert(at, (g, g)),
        }
    }
    /// Removes `g` if it is in the set.
    pub fn remove(&mut self, g: Generation) {
        let at = self.0.partition_point(|(_, last)| *last < g);
        let Some((first, last)) = self.0.get(at).copied().filter(|(first, _)| *first <= g) else { return };
        let below = (first < g).then(|| (first, Generation(g.0 - 1)));
        let above = (g < last).then(|| (Generation(g.0 + 1), last));
        self.0.splice(at..=at, below.into_iter().chain(above));
    }
    /// Iterates over the generations in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Generation> + '_ {
        self.0.iter().flat_map(|(a, b)| (a.0..=b.0).map(Generation)).inspect(|_| Unit::View.count(1))
    }
    /// Returns the smallest generation that is at least `g`. This is the first view that can see a block
    /// written in `g`.
    pub fn at_or_above(&self, g: Generation) -> Option<Generation> {
        let at = self.0.partition_point(|(_, last)| *last < g);
        self.0.get(at).map(|(first, _)| (*first).max(g))
    }
    /// Returns the largest generation below `g`, which is the previous view.
    pub fn before(&self, g: Generation) -> Option<Generation> {
        let at = self.0.partition_point(|(first, _)| *first < g);
        let (_, last) = self.0.get(at.checked_sub(1)?)?;
        Some((*last).min(Generation(g.0 - 1)))
    }
    /// Returns the largest generation.
    pub fn last(&self) -> Option<Generation> {
        self.0.last().map(|(_, last)| *last)
    }
    /// Returns whether every generation is also in `other`.
    pub fn is_subset(&self, other: &Generations) -> bool {
        Unit::View.count(self.0.len());
        self.0.iter().all(|(first, last)| {
            let at = other.0.partition_point(|(_, end)| end < last);
            other.0.get(at).is_some_and(|(start, _)| start <= first)
        })
    }
    /// Returns the generations that are in either set.
    #[must_use]
    pub fn union(&self, other: &Generations) -> Generations {
        let mut ranges = [self.ranges(), other.ranges()].concat();
        Unit::View.count(ranges.len());
        ranges.sort();
        ranges.dedup_by(|next, kept| {
            let touches = next.0.0 - 1 <= kept.1.0;
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        Generations(ranges)
    }
    /// Returns the generations that are not in `other`.
    ///
    /// ```
    /// use proto::{Generation, Generations};
    ///
    /// let set = |all: &[u32]| Generations::from_iter(all.iter().copied().map(Generation));
    /// let (left, right) = (set(&[1, 2, 3, 4, 6, 7, 9]), set(&[2, 4, 5, 6]));
    /// assert_eq!(left.without(&right), set(&[1, 3, 7, 9]));
    /// assert_eq!(left.union(&right), set(&[1, 2, 3, 4, 5, 6, 7, 9]));
    /// ```
    #[must_use]
    pub fn without(&self, other: &Generations) -> Generations {
        Unit::View.count(self.0.len() + other.0.len());
        let mut rest = Vec::new();
        'ranges: for (mut first, last) in self.0.iter().copied() {
            let at = other.0.partition_point(|(_, end)| *end < first);
            for &(start, end) in other.0[at..].iter().take_while(|(start, _)| *start <= last) {
                if first < start {
                    rest.push((first, Generation(start.0 - 1)));
                }
                if end >= last {
                    continue 'ranges;
                }
                first = Generation(end.0 + 1);
            }
            rest.push((first, last));
        }
        Generations(rest)
    }
    /// Returns the subset of generations above `g`.
    #[must_use]
    pub fn above(&self, g: Generation) -> Generations {
        let higher = &self.0[self.0.partition_point(|(_, last)| *last <= g)..];
        Unit::View.count(higher.len());
        Generations(higher.iter().map(|(first, last)| ((*first).max(Generation(g.0 + 1)), *last)).collect())
    }
    /// Returns the subset of generations below `g`.
    #[must_use]
    pub fn below(&self, g: Generation) -> Generations {
        let lower = self.0.iter().take_while(|(first, _)| *first < g).inspect(|_| Unit::View.count(1));
        Generations(
            lower.map(|(first, last)| (*first, (*last).min(Generation(g.0.saturating_sub(1))))).collect(),
        )
    }
}

impl Clone for Generations {
    fn clone(&self) -> Generations {
        Unit::View.count(self.0.len());
        Generations(self.0.clone())
    }
}

impl FromIterator<Generation> for Generations {
    fn from_iter<T: IntoIterator<Item = Generation>>(all: T) -> Generations {
        let mut set = Generations::new();
        all.into_iter().for_each(|g| set.insert(g));
        set
    }
}

impl fmt::Debug for Generations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(a, b)| a.0..=b.0)).finish()
    }
}

impl<'de> Deserialize<'de> for Generations {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Generations, D::Error> {
        let ranges = Vec::deserialize(from)?;
        let set = Generations::from_ranges(ranges).filter(|set| set.count() <= COUNT_MAX);
        set.ok_or_else(|| serde::de::Error::custom("invalid or oversized set of generations"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        /// Compares every operation with a `BTreeSet` and checks the encoding round trip.
        #[test]
        fn operations_match_a_btree_set(steps in prop::collection::vec((1u32..40, any::<bool>()), 0..120), probe in 1u32..42) {
            let mut set = Generations::new();
            let mut model = BTreeSet::new();
            for (g, add) in steps {
                if add {
                    set.insert(Generation(g));
                    model.insert(g);
                } else {
                    set.remove(Generation(g));
                    model.remove(&g);
                }
                prop_assert!(Generations::from_ranges(set.0.clone()).is_some(), "{set:?}");
                prop_assert_eq!(set.iter().map(|g| g.0).collect::<BTreeSet<_>>(), model.clone());
            }
            let p = Generation(probe);
            prop_assert_eq!(set.count(), model.len() as u64);
            prop_assert_eq!(set.contains(p), model.contains(&probe));
            prop_assert_eq!(set.at_or_above(p).map(|g| g.0), model.range(probe..).next().copied());
            prop_assert_eq!(set.before(p).map(|g| g.0), model.range(..probe).next_back().copied());
            prop_assert_eq!(set.last().map(|g| g.0), model.last().copied());
            let below: Vec<u32> = model.range(..probe).copied().collect();
            prop_assert_eq!(set.below(p).iter().map(|g| g.0).collect::<Vec<_>>(), below);
            prop_assert!(set.above(p).iter().map(|g| g.0).eq(model.range(probe + 1..).copied()));
            prop_assert!(set.above(p).is_subset(&set));
            prop_assert_eq!(set.is_subset(&set.below(p)), set.last() < Some(p));
            let bytes = postcard::to_vec(&set).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Generations>(&bytes).unwrap(), set.clone());
            prop_assert_eq!(model.into_iter().map(Generation).collect::<Generations>(), set);
        }
    }

    #[test]
    fn invalid_ranges_fail_to_deserialize() {
        for ranges in [
            vec![(1, u32::MAX - 1)],
            vec![(0u32, 1u32)],
            vec![(3, 2)],
            vec![(1, 2), (3, 4)],
            vec![(5, 6), (1, 2)],
            vec![(1, u32::MAX), (7, 8)],
        ] {
            let bytes = postcard::to_vec(&ranges).unwrap();
            assert!(postcard::from_bytes::<Generations>(&bytes).is_err(), "{ranges:?}");
        }
    }
}
