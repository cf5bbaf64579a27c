//! The free extents that the device still stores, because they have not been discarded.

use crate::ids::PhysicalExtent;
use std::ops::Range;

/// A set of physical extents.
#[derive(Default)]
struct Bitmap {
    words: Vec<u64>,
    count: u32,
}

impl Bitmap {
    fn insert(&mut self, extent: u32) {
        let word = &mut self.words[extent as usize / 64];
        self.count += u32::from(*word >> (extent % 64) & 1 == 0);
        *word |= 1 << (extent % 64);
    }

    /// Returns whether the extent was in the set.
    fn remove(&mut self, extent: u32) -> bool {
        let Some(word) = self.words.get_mut(extent as usize / 64) else { return false };
        let present = *word >> (extent % 64) & 1 == 1;
        if present {
            *word &= !(1 << (extent % 64));
            self.count -= 1;
        }
        present
    }
}

/// The undiscarded free extents in two age groups. Every extent in either group is allocatable.
#[derive(Default)]
pub struct Undiscarded {
    /// Extents that were freed since the last call of [`Undiscarded::age`] that returned true.
    recent: Bitmap,
    /// Extents that were freed before that call.
    aged: Bitmap,
    /// The words of `aged` before this index are empty.
    cursor: usize,
}

impl Undiscarded {
    pub fn new(extents: u32) -> Undiscarded {
        let empty = || Bitmap { words: vec![0; extents.div_ceil(64) as usize], count: 0 };
        Undiscarded { recent: empty(), aged: empty(), cursor: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.recent.count == 0 && self.aged.count == 0
    }

    /// Adds an extent that has become allocatable.
    pub fn insert(&mut self, physical: PhysicalExtent) {
        self.recent.insert(physical.0);
    }

    /// Adds the extents of `free`, a prefix of the free bitmap. The set must have no aged extents yet.
    pub fn insert_all(&mut self, free: &[u64]) {
        for (word, free) in self.recent.words.iter_mut().zip(free) {
            self.recent.count += (free & !*word).count_ones();
            *word |= free;
        }
    }

    /// Removes an extent that is no longer allocatable, or that has been discarded.
    pub fn remove(&mut self, physical: PhysicalExtent) {
        self.recent.remove(physical.0);
        self.aged.remove(physical.0);
    }

    /// Turns the recent extents into aged ones. Does nothing and returns false while aged extents remain.
    pub fn age(&mut self) -> bool {
        let exhausted = self.aged.count == 0;
        if exhausted {
            std::mem::swap(&mut self.recent, &mut self.aged);
            self.cursor = 0;
        }
        exhausted
    }

    /// Removes and returns the first run of adjacent aged extents, cut to at most `limit` extents.
    pub fn take_run(&mut self, limit: u32) -> Option<Range<u32>> {
        if limit == 0 || self.aged.count == 0 {
            return None;
        }
        self.cursor += self.aged.words[self.cursor..].iter().position(|word| *word != 0)?;
        let first = PhysicalExtent::new(self.cursor * 64).0 + self.aged.words[self.cursor].trailing_zeros();
        let mut end = first;
        while end - first < limit && self.aged.remove(end) {
            end += 1;
        }
        Some(first..end)
    }
}
