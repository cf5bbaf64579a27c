//! A set of small integers with one bit each, in which the next member is found quickly. The store uses it
//! for free extents, for unused numbers and for changed entries.

/// A set of `u32` values. Its memory grows with the largest member.
#[derive(Default, Clone)]
pub(crate) struct Bitmap {
    words: Vec<u64>,
    /// One bit for each word that is not zero, so that a search of a 1 TiB drive reads at most 32 KiB.
    summary: Vec<u64>,
    len: u32,
}

/// Returns the index of the first set bit at or after bit `from`.
fn first_bit(words: &[u64], from: usize) -> Option<usize> {
    let mut index = from / 64;
    let mut word = words.get(index)? & (u64::MAX << (from % 64));
    while word == 0 {
        index += 1;
        word = *words.get(index)?;
    }
    Some(index * 64 + word.trailing_zeros() as usize)
}

impl Bitmap {
    /// Returns the number of members.
    pub fn len(&self) -> u32 {
        self.len
    }

    /// Returns whether the set has no members.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns whether the value is a member.
    pub fn contains(&self, value: u32) -> bool {
        self.words.get(value as usize / 64).is_some_and(|word| word >> (value % 64) & 1 == 1)
    }

    /// Adds a value, and returns whether it is new.
    pub fn insert(&mut self, value: u32) -> bool {
        let before = self.len;
        self.insert_word(value as usize / 64, 1 << (value % 64));
        self.len > before
    }

    /// Adds all values of the range.
    pub fn insert_range(&mut self, range: std::ops::Range<u32>) {
        // The highest word comes first, so that the vectors grow only once.
        for index in (range.start / 64..range.end.div_ceil(64)).rev() {
            // The bits of this word that stand for `value` or more.
            let from = |value: u32| u64::MAX.checked_shl(value.saturating_sub(index * 64)).unwrap_or(0);
            self.insert_word(index as usize, from(range.start) & !from(range.end));
        }
    }

    /// Returns the members below `end`, which is rounded up to a multiple of 64.
    pub fn prefix(&self, end: u32) -> Bitmap {
        let mut prefix = Bitmap::default();
        for (index, word) in self.words.iter().enumerate().take(end.div_ceil(64) as usize).rev() {
            prefix.insert_word(index, *word);
        }
        prefix
    }

    fn insert_word(&mut self, index: usize, bits: u64) {
        if index >= self.words.len() {
            self.words.resize(index + 1, 0);
            self.summary.resize(index / 64 + 1, 0);
        }
        self.len += (bits & !self.words[index]).count_ones();
        self.words[index] |= bits;
        if bits != 0 {
            self.summary[index / 64] |= 1 << (index % 64);
        }
    }

    /// Removes a value, and returns whether it was a member.
    pub fn remove(&mut self, value: u32) -> bool {
        if !self.contains(value) {
            return false;
        }

        let index = value as usize / 64;
        self.len -= 1;
        self.words[index] &= !(1 << (value % 64));
        if self.words[index] == 0 {
            self.summary[index / 64] &= !(1 << (index % 64));
        }
        true
    }

    /// Returns the least member that is at least `from`.
    pub fn next(&self, from: u32) -> Option<u32> {
        let index = from as usize / 64;
        let found = match first_bit(self.words.get(..=index)?, from as usize) {
            Some(in_same_word) => in_same_word,
            None => {
                let next_word = first_bit(&self.summary, index + 1)?;
                first_bit(&self.words, next_word * 64)?
            }
        };
        u32::try_from(found).ok()
    }

    /// Returns the members, with the greatest first.
    pub fn descending(&self) -> impl Iterator<Item = u32> {
        let count = u32::try_from(self.words.len()).expect("the members are 32-bit values");
        let used = (0..count).rev().filter(|index| self.words[*index as usize] != 0);
        used.flat_map(|index| (index * 64..=index * 64 + 63).rev()).filter(|value| self.contains(*value))
    }

    /// Removes and returns the least member that is at least `from`, or else the least of all.
    pub fn take_next(&mut self, from: u32) -> Option<u32> {
        let value = self.next(from).or_else(|| self.next(0))?;
        self.remove(value);
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn a_bitmap_behaves_like_a_set(steps in prop::collection::vec((0..20_000u32, 0..70u32, 0..20_000u32), 0..30)) {
            let mut bitmap = Bitmap::default();
            let mut set = BTreeSet::new();
            for (first, count, from) in steps {
                bitmap.insert_range(first..first + count);
                set.extend(first..first + count);
                for _ in 0..20 {
                    let expected = set.range(from..).next().or(set.first()).copied();
                    prop_assert_eq!(bitmap.take_next(from), expected.and_then(|value| set.take(&value)));
                }
                prop_assert_eq!(bitmap.len() as usize, set.len());
            }
        }
    }
}
