//! The send window of one link, which bounds the bytes that the peer has not received yet.
//!
//! A *link* is a TCP connection to another node. It asks its [`Window`] before it sends data, and otherwise queues the
//! data where urgent frames can overtake it. All busy links of a node also divide one common window, in which each has
//! an equal *allowance*.
//!
//! Several times per window the sender inserts a `Mark` frame, which the peer's process answers at once with a
//! `Receipt`. The window therefore covers both kernels' socket buffers and every queue between them, but not
//! the peer's drives: a drive that hangs cannot block the link. Its size follows the delay of the receipts.
//!
//! Invariant: fewer than [`WINDOW_MIN`] bytes follow the last mark, so a full window always awaits a receipt.

use proto::flow::{DelayWindow, Sample};
use proto::{Span, Time};
use std::collections::VecDeque;

/// The smallest window in bytes.
const WINDOW_MIN: usize = 256 << 10;
/// With only one mark per window, the link would be idle while the receipt travels.
const MARKS_PER_WINDOW: usize = 4;
/// The largest window in bytes. It sustains 2 GB/s at a round-trip time of 1 ms.
const WINDOW_MAX: usize = 2 << 20;
/// The bytes that are divided among the busy links of a node. They take 34 ms on a network interface of 1 Gbit/s.
const NODE_WINDOW: usize = 4 << 20;
/// A delay above this indicates a slower network, or a peer that many nodes send to at once.
const LONG_DELAY: Span = Span::millis(100);
/// The time for which data may wait in the network's queues, where small requests cannot overtake it.
const QUEUE_TOLERANCE: Span = Span::micros(500);
/// The waits for a CPU that a mark and its receipt may meet on a busy host. A smaller window would not shorten them.
const CPU_WAITS: u64 = 4;

/// Returns each link's allowance from the node's window, in bytes, while `busy_links` links await receipts.
pub(super) fn allowance(busy_links: usize) -> usize {
    (NODE_WINDOW / busy_links.max(1)).max(WINDOW_MIN)
}

/// A mark that has no receipt yet.
struct Mark {
    /// The bytes between the previous mark and this one.
    bytes: usize,
    /// When the frame before the mark was handed to the link, and when it was sent.
    queued_at: Time,
    sent_at: Time,
}

pub(super) struct Window {
    limit: DelayWindow,
    /// Whether the last receipt took longer than [`LONG_DELAY`].
    is_congested: bool,
    /// The bytes that no receipt has covered, and the part of them that follows the last mark.
    unconfirmed: usize,
    unmarked: usize,
    marks: VecDeque<Mark>,
    delay_reported_at: Time,
}

impl Window {
    pub fn new() -> Window {
        Window {
            limit: DelayWindow::new(WINDOW_MIN..=WINDOW_MAX),
            is_congested: false,
            unconfirmed: 0,
            unmarked: 0,
            marks: VecDeque::new(),
            delay_reported_at: Time::ZERO,
        }
    }

    /// Returns whether another frame of any size may be sent, given the link's [`allowance`].
    pub fn has_room(&self, allowance: usize) -> bool {
        // The data of one read can exceed the window. Without a second frame, the link would idle during each receipt.
        let needs_second_frame = self.marks.len() < 2 && !self.is_congested;
        self.unconfirmed < allowance && (self.unconfirmed < self.limit.size() || needs_second_frame)
    }

    pub fn awaits_receipt(&self) -> bool {
        !self.marks.is_empty()
    }

    /// Accounts for a frame that was handed to the link at `queued_at`. Returns whether a mark must follow it.
    pub fn on_sent(&mut self, now: Time, allowance: usize, queued_at: Time, bytes: usize) -> bool {
        self.unconfirmed += bytes;
        self.unmarked += bytes;

        let mark_due = self.unmarked >= (self.limit.size().min(allowance) / MARKS_PER_WINDOW).min(WINDOW_MIN);
        if mark_due {
            self.marks.push_back(Mark { bytes: std::mem::take(&mut self.unmarked), queued_at, sent_at: now });
        }
        mark_due
    }

    /// Confirms the oldest mark. If its frame took longer than [`LONG_DELAY`] from the link's queue to the peer,
    /// returns that delay, but at most once in that time. `cpu_wait` is the shard's mean wait for a CPU.
    pub fn on_receipt(&mut self, now: Time, cpu_wait: Span) -> Option<Span> {
        let mark = self.marks.pop_front()?;
        let sample =
            Sample { bytes: mark.bytes, delay: now.since(mark.sent_at), in_flight: self.unconfirmed };
        self.limit.on_sample(now, Span(QUEUE_TOLERANCE.0 + CPU_WAITS * cpu_wait.0), sample);
        self.is_congested = sample.delay > LONG_DELAY;
        self.unconfirmed -= mark.bytes;

        let delay = now.since(mark.queued_at);
        if delay <= LONG_DELAY || now.since(self.delay_reported_at) < LONG_DELAY {
            return None;
        }
        self.delay_reported_at = now;
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: Time = Time(1_000_000_000);

    /// Sends frames of 64 KiB until the window is full, and returns the number of bytes sent.
    fn fill(window: &mut Window, now: Time, busy_links: usize) -> usize {
        let mut bytes = 0;
        while window.has_room(allowance(busy_links)) {
            window.on_sent(now, allowance(busy_links), now, 64 << 10);
            bytes += 64 << 10;
        }
        assert!(window.awaits_receipt(), "nothing would ever open this window");
        bytes
    }

    /// Fills the window and confirms it after `delay`, 20 times. Returns the delays that were reported.
    fn run(window: &mut Window, now: &mut Time, delay: Span, cpu_wait: Span) -> Vec<Span> {
        let mut reported = Vec::new();
        for _ in 0..20 {
            fill(window, *now, 1);
            *now = *now + delay;
            reported.extend((0..window.marks.len()).filter_map(|_| window.on_receipt(*now, cpu_wait)));
        }
        reported
    }

    /// Returns a window that has grown on a fast link, and the time.
    fn grown() -> (Window, Time) {
        let mut window = Window::new();
        let mut now = T0;
        assert_eq!(run(&mut window, &mut now, Span::micros(100), Span(0)), []);
        (window, now)
    }

    #[test]
    fn busy_links_share_the_window_of_the_node() {
        let sizes = [1, 2, 8, 1000].map(|links| fill(&mut grown().0, T0, links));
        assert_eq!(sizes, [WINDOW_MAX, WINDOW_MAX, NODE_WINDOW / 8, WINDOW_MIN]);
    }

    #[test]
    fn window_shrinks_while_receipts_are_late_unless_the_host_lacks_cpu_time() {
        for (cpu_wait, size) in [(Span(0), WINDOW_MIN), (Span::millis(1), WINDOW_MAX)] {
            let (mut window, mut now) = grown();
            assert_eq!(run(&mut window, &mut now, Span::millis(3), cpu_wait), []);
            assert_eq!(fill(&mut window, now, 1), size);
        }
    }

    #[test]
    fn long_delays_are_reported_once_per_interval() {
        let (mut window, mut now) = grown();
        let delay = Span::millis(300);
        assert_eq!(run(&mut window, &mut now, delay, Span(0)), [delay; 20]);
    }

    #[test]
    fn second_large_frame_may_follow_unless_the_link_is_congested() {
        for (delay, frames) in [(Span::millis(5), 2), (Span::millis(300), 1)] {
            let (mut window, mut now) = grown();
            run(&mut window, &mut now, delay, Span(0));
            window.limit = DelayWindow::new(WINDOW_MIN..=WINDOW_MAX);
            while window.has_room(allowance(1)) {
                window.on_sent(now, allowance(1), now, 1 << 20);
            }
            assert_eq!(window.marks.len(), frames);
        }
    }

    #[test]
    fn receipt_without_a_mark_is_ignored() {
        let mut window = Window::new();
        assert_eq!(window.on_receipt(T0, Span(0)), None);
        assert_eq!(fill(&mut window, T0, 1), WINDOW_MIN);
    }
}
