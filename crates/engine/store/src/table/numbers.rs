//! Allocates the numbers of the table's entries.
//!
//! An entry whose data fills a physical extent of the drive has that extent's number. The compressed
//! (*packed*) and the scattered (*sparse*) entries have no such extent, so each of these two kinds takes its
//! numbers from a [`Numbers`].

use crate::bitmap::Bitmap;

/// The used and unused numbers of one kind of layer, counted from the first number of that kind.
#[derive(Default)]
pub struct Numbers {
    /// The unused numbers below `end`.
    unused: Bitmap,
    end: u32,
    cursor: u32,
}

impl Numbers {
    /// Returns a bound above all numbers that were ever used.
    pub fn end(&self) -> u32 {
        self.end
    }

    /// Returns how many numbers are in use.
    pub fn used(&self) -> u32 {
        self.end - self.unused.len()
    }

    /// Chooses an unused number, which the caller must then mark as used. The result is below
    /// [`Numbers::end`] unless all those are in use. The search continues from the last choice, so that
    /// layers of similar age are neighbors.
    pub fn choose(&mut self) -> u32 {
        self.cursor = if self.unused.is_empty() {
            self.end
        } else {
            self.unused.take_next(self.cursor).expect("the set has a member")
        };
        self.cursor
    }

    /// Records whether a number is in use. A mount may mark the numbers in any order.
    pub fn mark(&mut self, number: u32, is_used: bool) {
        if number >= self.end {
            self.unused.insert_range(self.end..number);
            self.end = number + 1;
        }

        if is_used {
            self.unused.remove(number);
        } else {
            self.unused.insert(number);
        }
    }
}
