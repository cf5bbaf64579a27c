//! Decides when the ring sleeps until two completions have arrived, instead of one.
//!
//! The ring, a wrapper around io_uring, reports each operation that it queues, and calls `take_limit` before it sleeps.
//!
//! A small journal batch is two drive writes, its data and its header, and neither is of use without the other. Waking
//! up only for the second saves a system call and a context switch on each replica. Another event that arrives
//! meanwhile waits for the first of the two writes, so this is done only while the drive is fast.

use super::op::Operation;
use proto::Span;

/// The largest write of a pair, in bytes.
const WRITE_MAX: usize = 16 << 10;
/// The longest sleep for a pair, and so the longest delay of another event.
const LIMIT: Span = Span::micros(500);
/// The pairs that are not waited for after one has exceeded the limit.
const SKIPPED_AFTER_TIMEOUT: u32 = 16;

#[derive(Default)]
pub(super) struct Pairing {
    /// The small writes since the last sleep.
    writes: usize,
    /// Whether any other drive operation was queued since then.
    has_others: bool,
    /// The number of further pairs not to wait for, because the drive was slow recently.
    to_skip: u32,
}

impl Pairing {
    pub fn on_queued(&mut self, operation: &Operation) {
        match operation {
            Operation::Write { len: ..=WRITE_MAX, .. } => self.writes += 1,
            Operation::Write { .. } | Operation::Read { .. } | Operation::Flush => self.has_others = true,
            _ => {}
        }
    }

    /// Begins a sleep. Returns its time limit if it should last for two completions.
    pub fn take_limit(&mut self) -> Option<Span> {
        let is_pair = self.writes == 2 && !self.has_others;
        self.writes = 0;
        self.has_others = false;
        if !is_pair {
            return None;
        }

        if self.to_skip > 0 {
            self.to_skip -= 1;
            return None;
        }
        Some(LIMIT)
    }

    /// Notes that a pair has not completed within the limit.
    pub fn on_timeout(&mut self) {
        self.to_skip = SKIPPED_AFTER_TIMEOUT;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::PageBuf;

    fn waits_for(pairing: &mut Pairing, blocks: &[usize]) -> bool {
        for count in blocks {
            pairing.on_queued(&Operation::write([PageBuf::zeroed(*count).freeze()].into(), 0, 0));
        }
        pairing.take_limit().is_some()
    }

    #[test]
    fn only_two_small_writes_to_a_fast_drive_are_a_pair() {
        let mut pairing = Pairing::default();
        for blocks in [&[1][..], &[1, 16], &[1, 1, 1], &[1, 1, 16], &[]] {
            assert!(!waits_for(&mut pairing, blocks));
        }
        assert!(waits_for(&mut pairing, &[1, 4]));
        pairing.on_timeout();
        assert_eq!((0..).find(|_| waits_for(&mut pairing, &[1, 1])), Some(SKIPPED_AFTER_TIMEOUT));
    }
}
