//! The send window of one link, which bounds the bytes that the peer has not received yet.
//!
//! Several times per window the sender inserts a `Mark` frame, which the peer's process answers at once with a
//! `Receipt`. The window therefore covers both kernels' socket buffers and every queue between them, but not
//! the peer's drives: a drive that hangs cannot block the link.
//!
//! Invariant: fewer than [`WINDOW_MIN`] bytes follow the last mark, so a full window always awaits a receipt.

use proto::{Span, Time};
use std::collections::VecDeque;

/// The smallest window in bytes.
const WINDOW_MIN: usize = 256 << 10;
/// With only one mark per window, the link would be idle while the receipt travels.
const MARKS_PER_WINDOW: usize = 4;
/// The largest window in bytes. It sustains 2 GB/s at a round-trip time of 1 ms.
const WINDOW_MAX: usize = 2 << 20;
/// The bytes that the busy links of a node share. They take 34 ms on a network interface of 1 Gbit/s.
const NODE_WINDOW: usize = 4 << 20;
/// A delay above this indicates a slower network, or a peer that many nodes send to at once.
const DELAY_TARGET: Span = Span::millis(100);

/// Returns each link's share of the node's window, in bytes, while `busy_links` links await receipts.
pub(super) fn share(busy_links: usize) -> usize {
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
    /// The size in bytes that the measured delays allow.
    size: usize,
    /// The bytes that no receipt has covered, and the part of them that follows the last mark.
    unconfirmed: usize,
    unmarked: usize,
    marks: VecDeque<Mark>,
    delay_reported_at: Time,
}

impl Window {
    pub fn new() -> Window {
        let marks = VecDeque::new();
        Window { size: WINDOW_MAX, unconfirmed: 0, unmarked: 0, marks, delay_reported_at: Time::ZERO }
    }

    /// Returns whether another frame of any size may be sent, given the link's [`share`].
    pub fn has_room(&self, share: usize) -> bool {
        self.unconfirmed < self.size.min(share)
    }

    pub fn awaits_receipt(&self) -> bool {
        !self.marks.is_empty()
    }

    /// Accounts for a frame that was handed to the link at `queued_at`. Returns whether a mark must follow it.
    pub fn on_sent(&mut self, now: Time, share: usize, queued_at: Time, bytes: usize) -> bool {
        self.unconfirmed += bytes;
        self.unmarked += bytes;
        let mark_due = self.unmarked >= (self.size.min(share) / MARKS_PER_WINDOW).min(WINDOW_MIN);
        if mark_due {
            self.marks.push_back(Mark { bytes: std::mem::take(&mut self.unmarked), queued_at, sent_at: now });
        }
        mark_due
    }

    /// Confirms the oldest mark. If its frame took longer than [`DELAY_TARGET`] from the link's queue to the peer,
    /// returns that delay, but at most once in that time.
    pub fn on_receipt(&mut self, now: Time, share: usize) -> Option<Span> {
        let mark = self.marks.pop_front()?;
        self.unconfirmed -= mark.bytes;
        let congested = now.since(mark.sent_at) > DELAY_TARGET;
        let size = if congested {
            self.size.min(share).saturating_sub(mark.bytes / 2)
        } else {
            self.size + mark.bytes / 2
        };
        self.size = size.clamp(WINDOW_MIN, WINDOW_MAX);
        let delay = now.since(mark.queued_at);
        (delay > DELAY_TARGET && now.since(self.delay_reported_at) >= DELAY_TARGET).then(|| {
            self.delay_reported_at = now;
            delay
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: Time = Time(1_000_000_000);

    /// Sends frames of 64 KiB until the window is full, and returns the number of bytes sent.
    fn fill(window: &mut Window, now: Time, busy_links: usize) -> usize {
        let mut bytes = 0;
        while window.has_room(share(busy_links)) {
            window.on_sent(now, share(busy_links), now, 64 << 10);
            bytes += 64 << 10;
        }
        assert!(window.awaits_receipt(), "nothing would ever open this window");
        bytes
    }

    fn confirm_all(window: &mut Window, now: Time) -> Vec<Span> {
        (0..window.marks.len()).filter_map(|_| window.on_receipt(now, share(1))).collect()
    }

    #[test]
    fn busy_links_share_the_window_of_the_node() {
        let sizes = [1, 2, 8, 1000].map(|links| fill(&mut Window::new(), T0, links));
        assert_eq!(sizes, [WINDOW_MAX, WINDOW_MAX, NODE_WINDOW / 8, WINDOW_MIN]);
    }

    #[test]
    fn window_shrinks_while_receipts_are_late_and_grows_again() {
        let mut window = Window::new();
        let mut now = T0;
        let delay = Span::millis(300);
        for kib in [2048, 1024, 512, 256, 256] {
            assert_eq!(fill(&mut window, now, 1), kib << 10);
            now = now + delay;
            assert_eq!(confirm_all(&mut window, now), [delay]);
        }
        for _ in 0..8 {
            fill(&mut window, now, 1);
            assert_eq!(confirm_all(&mut window, now), []);
        }
        assert_eq!(window.size, WINDOW_MAX);
    }

    #[test]
    fn receipt_without_a_mark_is_ignored() {
        let mut window = Window::new();
        assert_eq!(window.on_receipt(T0, share(1)), None);
        assert_eq!(fill(&mut window, T0, 1), WINDOW_MAX);
    }
}
