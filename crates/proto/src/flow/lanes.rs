//! A queue in which small requests overtake bulk data, without starving it.
//!
//! A session uses it for the writes that wait for room on the network. Without it, a program's small write
//! would wait behind all the queued pieces of a large copy.

use crate::limits::EXTENT;
use std::collections::VecDeque;

/// The class of a read or write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Lane {
    /// A request of at most 64 KiB, for which a program is probably waiting.
    Small,
    /// A larger request, or the work of a job.
    Bulk,
}

impl Lane {
    /// Returns the lane of a request for `bytes`.
    pub fn of(bytes: u64) -> Lane {
        if bytes <= EXTENT as u64 { Lane::Small } else { Lane::Bulk }
    }
}

/// Two first-come, first-served queues.
///
/// Small items go first, until as many bytes have overtaken the oldest bulk item as that item has. While both
/// lanes are full, each therefore gets about half of the bytes. The items must be independent, because either
/// lane can overtake the other.
#[derive(Clone, Debug)]
pub struct Lanes<T> {
    /// The items with their bytes, oldest first.
    small: VecDeque<(T, usize)>,
    bulk: VecDeque<(T, usize)>,
    /// The bytes that have overtaken the oldest bulk item.
    overtaken: usize,
}

impl<T> Default for Lanes<T> {
    fn default() -> Self {
        Lanes { small: VecDeque::new(), bulk: VecDeque::new(), overtaken: 0 }
    }
}

impl<T> Lanes<T> {
    /// Appends an item of `bytes` to a lane.
    pub fn push(&mut self, lane: Lane, item: T, bytes: usize) {
        match lane {
            Lane::Small => self.small.push_back((item, bytes)),
            Lane::Bulk => self.bulk.push_back((item, bytes)),
        }
    }

    /// Returns the item that [`pop`](Self::pop) would take, with its lane.
    pub fn first(&self) -> Option<(Lane, &T)> {
        match (self.small.front(), self.bulk.front()) {
            (Some(_), Some((bulk, bytes))) if self.overtaken >= *bytes => Some((Lane::Bulk, bulk)),
            (Some((small, _)), _) => Some((Lane::Small, small)),
            (None, bulk) => bulk.map(|(bulk, _)| (Lane::Bulk, bulk)),
        }
    }

    /// Takes the item whose turn it is.
    pub fn pop(&mut self) -> Option<T> {
        let (lane, _) = self.first()?;
        if lane == Lane::Bulk {
            self.overtaken = 0;
            return self.bulk.pop_front().map(|(item, _)| item);
        }

        let (item, bytes) = self.small.pop_front()?;
        if !self.bulk.is_empty() {
            // Items without data must not overtake forever either.
            self.overtaken += bytes.max(crate::limits::BLOCK);
        }
        Some(item)
    }

    /// Returns whether both lanes are empty.
    pub fn is_empty(&self) -> bool {
        self.small.is_empty() && self.bulk.is_empty()
    }

    /// Returns the small items, and then the others.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.small.iter().chain(&self.bulk).map(|(item, _)| item)
    }

    /// Removes the items for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.small.retain(|(item, _)| keep(item));
        self.bulk.retain(|(item, _)| keep(item));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues a bulk item of 64 KiB for each capital, and a small one for each other letter. Returns their
    /// order.
    fn order(items: &str, small_bytes: usize) -> String {
        let mut lanes = Lanes::default();
        for item in items.chars() {
            if item.is_uppercase() {
                lanes.push(Lane::Bulk, item, EXTENT);
            } else {
                lanes.push(Lane::Small, item, small_bytes);
            }
        }
        std::iter::from_fn(|| lanes.pop()).collect()
    }

    #[test]
    fn small_items_go_first_and_each_lane_keeps_its_order() {
        assert_eq!(order("ABaCb", 8 << 10), "abABC");
    }

    #[test]
    fn full_lanes_get_equal_bytes() {
        assert_eq!(order("ABCabcdefgh", 32 << 10), "abAcdBefCgh");
    }

    #[test]
    fn items_without_data_do_not_starve_bulk_data() {
        assert_eq!(order("Aabcdefghijklmnopq", 0), "abcdefghijklmnopAq");
    }
}
