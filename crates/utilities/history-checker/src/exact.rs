//! A backtracking search that assigns each read of zero to a write of zero.
//!
//! Zero is the only value that may be written more than once, so a read does not identify its write. This
//! search runs only when the greedy assignment in `register` leads to a conflict.

use crate::register::{Write, ZERO, ZeroRead, Zone, Zones};

pub struct Problem<'a> {
    pub writes: &'a [Write],
    /// The zone of each write. Zones of unique values are fixed, and those of zeroings are recomputed.
    pub zones: &'a [Option<Zone>],
    pub reads: &'a [ZeroRead],
    /// Whether the register's initial value is undetermined and may be zero.
    pub may_begin_with_zero: bool,
}

/// The result of the search.
pub enum Solution {
    Unsatisfiable,
    GaveUp,
    Found { zones: Vec<Option<Zone>>, index: Zones },
}

/// The number of steps after which the search gives up.
const STEPS_MAX: u32 = 200_000;

struct Search<'a> {
    problem: &'a Problem<'a>,
    zeroings: Vec<usize>,
    zone: Vec<Option<Zone>>,
    index: Zones,
    steps: u32,
}

impl Problem<'_> {
    pub fn solve(&self) -> Solution {
        let is_zero = |i: usize| self.writes[i].value == ZERO || (i == 0 && self.may_begin_with_zero);
        let mut zone = self.zones.to_vec();
        let mut index = Zones::default();
        for (i, (zone, w)) in zone.iter_mut().zip(self.writes).enumerate() {
            if is_zero(i) {
                let write_zone = Zone { first: w.completed.min(w.deadline), last: w.invoked };
                *zone = (w.completed != crate::register::NEVER).then_some(write_zone);
            }
            if let Some(z) = zone
                && !index.insert(*z)
            {
                return Solution::Unsatisfiable;
            }
        }
        let zeroings = (0..self.writes.len()).rev().filter(|&i| is_zero(i)).collect();
        let mut search = Search { problem: self, zeroings, zone, index, steps: 0 };
        match search.assign(0) {
            Some(true) => Solution::Found { zones: search.zone, index: search.index },
            Some(false) => Solution::Unsatisfiable,
            None => Solution::GaveUp,
        }
    }
}

impl Search<'_> {
    /// Assigns the reads from index `read` on. Returns whether an assignment exists, or `None` if the search
    /// gave up.
    fn assign(&mut self, read: usize) -> Option<bool> {
        let Some(r) = self.problem.reads.get(read).copied() else { return Some(true) };
        for k in 0..self.zeroings.len() {
            let i = self.zeroings[k];
            let w = self.problem.writes[i];
            if w.invoked > r.completed || w.deadline < w.invoked {
                continue;
            }
            self.steps += 1;
            if self.steps > STEPS_MAX {
                return None;
            }
            let old = self.zone[i];
            let seen = Zone { first: r.completed.min(w.deadline), last: r.invoked.max(w.invoked) };
            let new = old.map_or(seen, |z| z.merge(seen));
            if old == Some(new) {
                return self.assign(read + 1); // This choice adds no constraint, so no other can be better.
            }
            if !self.index.replace(old, new) {
                continue;
            }
            self.zone[i] = Some(new);
            if self.assign(read + 1)? {
                return Some(true);
            }
            self.index.remove(new);
            if let Some(z) = old {
                let restored = self.index.insert(z);
                debug_assert!(restored, "the previous zone had no conflict");
            }
            self.zone[i] = old;
        }
        Some(false)
    }
}
