//! A queue in which each kind of work gets an equal part of the bytes.
//!
//! In a first-come queue, a database's commit waits behind all the queued pieces of a large copy. Here it has a *lane*
//! of its own, and waits for about one piece of each other lane. The rule is self-clocked fair queueing (Golestani, 1994).

use crate::limits::BLOCK;
use std::collections::VecDeque;

#[derive(Clone, Debug)]
struct Lane<K, T> {
    key: K,
    /// The items with their bytes, oldest first.
    items: VecDeque<(T, usize)>,
    /// The sum of those bytes.
    bytes: usize,
    /// The value of [`Lanes::clock`] at which the first item is due.
    due: u64,
}

/// First-come, first-served queues, one for each key `K`.
///
/// Lanes that stay full get equal bytes, so none starves. The items of different lanes must be independent, because any
/// lane can overtake any other. Each call takes time in proportion to the number of lanes.
#[derive(Clone, Debug)]
pub struct Lanes<K, T> {
    /// An empty lane is kept for the next key, so that a push rarely allocates.
    lanes: Vec<Lane<K, T>>,
    /// The bytes that a lane would have passed if it had always been full.
    clock: u64,
}

impl<K, T> Default for Lanes<K, T> {
    fn default() -> Self {
        Lanes { lanes: Vec::new(), clock: 0 }
    }
}

/// Returns the bytes that an item is charged. Items without data must not overtake forever.
fn charge(bytes: usize) -> u64 {
    bytes.max(BLOCK) as u64
}

impl<K: Copy + Eq, T> Lanes<K, T> {
    /// Appends an item of `bytes` to the lane `key`.
    pub fn push(&mut self, key: K, item: T, bytes: usize) {
        let own = self.lanes.iter().position(|lane| lane.key == key);
        let unused = || self.lanes.iter().position(|lane| lane.items.is_empty());
        let index = own.or_else(unused).unwrap_or(self.lanes.len());
        if index == self.lanes.len() {
            self.lanes.push(Lane { key, items: VecDeque::new(), bytes: 0, due: 0 });
        }

        let lane = &mut self.lanes[index];
        if lane.items.is_empty() {
            lane.key = key;
            lane.due = self.clock + charge(bytes);
        }
        lane.items.push_back((item, bytes));
        lane.bytes += bytes;
    }

    /// Returns the index of the lane whose turn it is.
    fn next_lane(&self) -> Option<usize> {
        let waiting = self.lanes.iter().enumerate().filter(|(_, lane)| !lane.items.is_empty());
        waiting.min_by_key(|(_, lane)| lane.due).map(|(index, _)| index)
    }

    /// Returns the item that [`pop`](Self::pop) would take, with its key.
    pub fn first(&self) -> Option<(K, &T)> {
        let lane = &self.lanes[self.next_lane()?];
        lane.items.front().map(|(item, _)| (lane.key, item))
    }

    /// Takes the item whose turn it is.
    pub fn pop(&mut self) -> Option<T> {
        let index = self.next_lane()?;
        let lane = &mut self.lanes[index];
        let (item, bytes) = lane.items.pop_front()?;
        lane.bytes -= bytes;

        self.clock = self.clock.max(lane.due);
        if let Some((_, next)) = lane.items.front() {
            lane.due = self.clock + charge(*next);
        }
        Some(item)
    }

    /// Returns the bytes that wait in the lane `key`.
    pub fn bytes(&self, key: K) -> usize {
        self.lanes.iter().find(|lane| lane.key == key).map_or(0, |lane| lane.bytes)
    }

    /// Returns whether all lanes are empty.
    pub fn is_empty(&self) -> bool {
        self.lanes.iter().all(|lane| lane.items.is_empty())
    }

    /// Returns the items, lane by lane.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.lanes.iter().flat_map(|lane| &lane.items).map(|(item, _)| item)
    }

    /// Removes the items for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        for lane in &mut self.lanes {
            lane.items.retain(|(item, _)| keep(item));
            lane.bytes = lane.items.iter().map(|(_, bytes)| bytes).sum();
        }
    }
}

/// Returns a key that requests share if their lengths in bytes round up to the same power of two.
pub fn size_class(bytes: u64) -> u32 {
    u64::BITS - bytes.saturating_sub(1).leading_zeros()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::EXTENT;

    /// Queues an item of 64 KiB for each capital, and one of `small_bytes` in a second lane for each other letter.
    /// Returns their order.
    fn order(items: &str, small_bytes: usize) -> String {
        let mut lanes = Lanes::default();
        for item in items.chars() {
            lanes.push(item.is_uppercase(), item, if item.is_uppercase() { EXTENT } else { small_bytes });
        }
        std::iter::from_fn(|| lanes.pop()).collect()
    }

    #[test]
    fn small_items_go_first_and_each_lane_keeps_its_order() {
        assert_eq!(order("ABaCb", 8 << 10), "abABC");
    }

    #[test]
    fn full_lanes_get_equal_bytes() {
        assert_eq!(order("ABCabcdefgh", 32 << 10), "aAbcBdeCfgh");
        assert_eq!(order("ABCDab", EXTENT), "AaBbCD");
    }

    #[test]
    fn items_without_data_do_not_starve_bulk_data() {
        assert_eq!(order("Aabcdefghijklmnopq", 0), "abcdefghijklmnoApq");
    }

    #[test]
    fn a_lane_that_keeps_emptying_does_not_starve_another() {
        let mut lanes = Lanes::default();
        lanes.push(0, "bulk", EXTENT);
        let overtaken = (1..).take_while(|key| {
            lanes.push(*key, "small", BLOCK);
            lanes.pop() == Some("small")
        });
        assert_eq!(overtaken.count(), 15);
        assert_eq!(lanes.lanes.len(), 2);
    }

    #[test]
    fn lengths_are_rounded_up_to_a_power_of_two() {
        assert_eq!([0, 4096, 4097, 8192, 65536, u64::MAX].map(size_class), [0, 12, 13, 13, 16, 64]);
    }
}
