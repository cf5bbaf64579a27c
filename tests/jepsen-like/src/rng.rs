//! Seeded random numbers.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// A SplitMix64 generator. Ranges and shuffles are derived here instead of with `rand`, whose results may
/// change between versions, because a recorded seed must keep producing the same schedule.
#[derive(Clone, Debug)]
pub struct Rng(SplitMix64);

impl Rng {
    /// Creates the generator for one component. Each `stream` yields its own sequence for the same seed.
    pub fn new(seed: u64, stream: u64) -> Rng {
        let state = seed.wrapping_mul(0x2545_f491_4f6c_dd1d) ^ stream.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut rng = Rng(SplitMix64::seed_from_u64(state));
        rng.next();
        rng
    }
    pub fn next(&mut self) -> u64 {
        self.0.next_u64()
    }
    /// Returns a value in `0..n`. Panics if `n` is zero.
    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
    /// Returns a value in `low..=high`.
    pub fn within(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }
    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.index(of.len())]
    }
    pub fn shuffle<T>(&mut self, list: &mut [T]) {
        for i in (1..list.len()).rev() {
            list.swap(i, self.index(i + 1));
        }
    }
    fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).expect("the value is below a usize bound")
    }
}
