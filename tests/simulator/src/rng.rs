//! The simulator's only source of randomness.

use proto::RequestId;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// A seeded generator. Ranges are derived here instead of with `rand`, whose results may change between
/// versions and would change what each seed does.
#[derive(Clone, Debug)]
pub struct Rng(SplitMix64);

impl Rng {
    pub fn new(seed: u64) -> Rng {
        // Spreads consecutive seeds over the state space, so that their sequences do not overlap.
        let state = seed.wrapping_mul(0x2545_f491_4f6c_dd1d) ^ 0x9e37_79b9_7f4a_7c15;
        let mut r = Rng(SplitMix64::seed_from_u64(state));
        r.next();
        r
    }
    pub fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    pub fn request_id(&mut self) -> RequestId {
        RequestId(u128::from(self.next()) << 64 | u128::from(self.next()))
    }
    /// Derives an independent generator, so that one component's draws do not shift another's.
    pub fn fork(&mut self) -> Rng {
        Rng::new(self.next())
    }
    /// Returns a value in `0..n`. Panics if `n` is zero.
    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
    /// Returns a value in `low..=high`.
    pub fn within(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).expect("the value is below a usize bound")
    }
    /// Returns true with a probability of `n` in 1,000.
    pub fn permille(&mut self, n: u64) -> bool {
        self.below(1000) < n
    }
    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.index(of.len())]
    }
    /// Returns a value that is usually near `mean` and occasionally up to eight times as large. Used for
    /// delays.
    pub fn around(&mut self, mean: u64) -> u64 {
        match self.below(16) {
            0 => self.within(0, mean * 8),
            1..=3 => self.within(0, mean * 3),
            _ => self.within(mean / 2, mean + mean / 2),
        }
    }
}
