//! The requests that a queue has taken from its ring, but has not started because the device lacked credit.
//!
//! A Linux guest that copies a file queues about 100 MiB. In the order of the ring, a commit would wait for all that
//! exceeds the credit. Here each size of request has its own lane. Only the *head* of a request is kept, which is the
//! index of its first descriptor. Its data stays in the guest's memory until it starts.

use proto::flow::{Lanes, size_class};
use std::collections::BTreeMap;
use std::ops::Range;

/// Requests that may start in any order, and at most one that must follow them all.
#[derive(Default)]
pub(crate) struct Waiting {
    /// Each head with its bytes of the volume, by size class.
    lanes: Lanes<u32, (u16, Range<u64>)>,
    /// The end of each of those ranges that is not empty, by its start. They are disjoint.
    ranges: BTreeMap<u64, u64>,
    /// The head of a request that overlaps one of the others.
    last: Option<u16>,
    len: usize,
}

impl Waiting {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether a request may be added. None may overtake one that waits because of an overlap.
    pub fn is_open(&self) -> bool {
        self.last.is_none()
    }

    /// Adds a request that concerns `bytes` of the volume. The range of a flush is empty.
    pub fn push(&mut self, head: u16, bytes: Range<u64>) {
        assert!(self.is_open(), "the request could overtake one that it overlaps");
        self.len += 1;
        if !bytes.is_empty() {
            let previous = self.ranges.range(..bytes.end).next_back();
            if previous.is_some_and(|(_, end)| *end > bytes.start) {
                self.last = Some(head);
                return;
            }
            self.ranges.insert(bytes.start, bytes.end);
        }

        // A discard can span a GiB, but it costs no more than the longest write.
        let length = (bytes.end - bytes.start).min(proto::limits::REQUEST_MAX.into());
        let charge = usize::try_from(length).expect("a request fits into memory");
        self.lanes.push(size_class(length), (head, bytes), charge);
    }

    /// Takes the head of the request whose turn it is.
    pub fn pop(&mut self) -> Option<u16> {
        let head = match self.lanes.pop() {
            Some((head, bytes)) => {
                if !bytes.is_empty() {
                    self.ranges.remove(&bytes.start);
                }
                head
            }
            None => self.last.take()?,
        };
        self.len -= 1;
        Some(head)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the order of three writes of 1 MiB, with the heads 0 to 2, and of the `later` requests.
    fn order(later: &[Range<u64>]) -> Vec<u16> {
        let mut waiting = Waiting::default();
        let writeback = (0..3).map(|index| index * MIB..(index + 1) * MIB);
        for (head, bytes) in (0..).zip(writeback.chain(later.iter().cloned())) {
            waiting.push(head, bytes);
        }
        std::iter::from_fn(|| waiting.pop()).collect()
    }

    #[test]
    fn a_small_write_and_a_flush_overtake() {
        assert_eq!(order(&[3 * MIB..3 * MIB + 8192, 0..0]), [4, 3, 0, 1, 2]);
    }

    #[test]
    fn an_overlapping_request_keeps_its_place() {
        assert_eq!(order(&[9 * MIB..9 * MIB + 512, 3 * MIB - 512..3 * MIB + 512]), [3, 0, 1, 2, 4]);
    }
}
