//! Sets of *levels*. A level is whatever one generation (a volume's writes between two snapshots) has in one
//! 64 KiB extent of a replica, and is named by that generation and extent.
//!
//! Each replica has the set of its existing levels, so that the deletion of a snapshot visits only the
//! extents that were written then. The garbage collector has another set, of the levels that it has yet to
//! examine.

use proto::Generation;
use proto::work::Unit;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The approximate memory of one word in bytes, with its portion of the search tree.
const WORD_BYTES: usize = 32;

/// A set of levels of one replica, ordered by generation and then by logical extent.
#[derive(Default, PartialEq, Eq)]
pub struct LevelSet {
    /// One bit for each extent, by generation and the extent divided by 64. No word is zero.
    words: BTreeMap<(Generation, u32), u64>,
}

impl LevelSet {
    pub fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Returns the approximate memory in bytes.
    pub fn bytes(&self) -> usize {
        self.words.len() * WORD_BYTES
    }

    pub fn insert(&mut self, generation: Generation, extent: u32) {
        *self.words.entry((generation, extent / 64)).or_default() |= 1 << (extent % 64);
    }

    pub fn remove(&mut self, generation: Generation, extent: u32) {
        if let Entry::Occupied(mut word) = self.words.entry((generation, extent / 64)) {
            *word.get_mut() &= !(1 << (extent % 64));
            if *word.get() == 0 {
                word.remove();
            }
        }
    }

    /// Adds the levels that `other` has in one generation.
    pub fn insert_from(&mut self, other: &LevelSet, generation: Generation) {
        for (key, bits) in other.words.range((generation, 0)..=(generation, u32::MAX)) {
            Unit::Layer.count(1);
            *self.words.entry(*key).or_default() |= bits;
        }
    }

    /// Returns the greatest member that is less than the given level.
    pub fn before(&self, generation: Generation, extent: u32) -> Option<(Generation, u32)> {
        Unit::Layer.count(1);
        let last = (generation, extent / 64);
        self.words.range(..=last).rev().find_map(|(&key, &bits)| {
            // In the word of the given level, only the lower bits count.
            let bits = if key == last { bits & !(u64::MAX << (extent % 64)) } else { bits };
            Some((key.0, key.1 * 64 + bits.checked_ilog2()?))
        })
    }

    pub fn has_generation(&self, generation: Generation) -> bool {
        self.first_generation(generation) == Some(generation)
    }

    /// Returns the generations from `first` on that have a level, in ascending order.
    pub fn generations(&self, first: Generation) -> impl Iterator<Item = Generation> {
        std::iter::successors(self.first_generation(first), |previous| {
            self.first_generation(Generation(previous.0.checked_add(1)?))
        })
    }

    fn first_generation(&self, from: Generation) -> Option<Generation> {
        Unit::Layer.count(1);
        self.words.range((from, 0)..).next().map(|((generation, _), _)| *generation)
    }
}
