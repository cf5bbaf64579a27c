//! The event queue. Events are ordered by time, and by insertion order at equal times.

use proto::Time;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A priority queue of timed events. The heap holds slot indexes, so that large events are not moved.
#[derive(Debug)]
pub struct Queue<T> {
    heap: BinaryHeap<Reverse<(Time, u64, usize)>>,
    slots: Vec<Option<T>>,
    free: Vec<usize>,
    count: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Queue { heap: BinaryHeap::new(), slots: vec![], free: vec![], count: 0 }
    }
}

impl<T> Queue<T> {
    pub fn push(&mut self, at: Time, event: T) {
        let slot = match self.free.pop() {
            Some(s) => {
                self.slots[s] = Some(event);
                s
            }
            None => {
                self.slots.push(Some(event));
                self.slots.len() - 1
            }
        };
        self.count += 1;
        self.heap.push(Reverse((at, self.count, slot)));
    }
    pub fn pop(&mut self) -> Option<(Time, T)> {
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        let event = self.slots[slot].take().expect("a slot in the heap is filled");
        Some((at, event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_pop_by_time_then_insertion_order() {
        let mut q = Queue::default();
        for (at, event) in [(5, 'a'), (3, 'b'), (5, 'c'), (1, 'd')] {
            q.push(Time(at), event);
        }
        let order: String = std::iter::from_fn(|| q.pop()).map(|(_, c)| c).collect();
        assert_eq!(order, "dbac");
    }
}
