//! Measures how long a drive takes to make a small write durable, by timing a few of its store's operations.
//!
//! Each `Drive` shows its timer all I/O on the way to and from the device. The median goes into the node's heartbeats,
//! from which the cluster finds its slow drives.
//!
//! The timed operations are those that a guest's commit waits for: flushes and FUA writes, or plain writes on a
//! write-through drive. The timer causes no I/O, so an idle drive keeps its last result.

use proto::{Span, Time};
use std::collections::VecDeque;
use store::{IoId, IoOp};

/// The minimum time between two samples, so that a short burst cannot fill the window.
const INTERVAL: Span = Span::millis(500);
/// The size of the window. Once it is full, a change must last for a minute to move the median.
const SAMPLES_MAX: usize = 240;
const SAMPLES_MIN: usize = 16;
/// An operation that makes more 4 KiB blocks durable shows the drive's load rather than its latency.
const BLOCKS_MAX: usize = 256;

pub(super) struct FlushTimer {
    write_through: bool,
    /// The time of the store's latest event, at which it also submits its operations.
    now: Time,
    unflushed_blocks: usize,
    /// The operation that is being timed, and when it was submitted.
    timed: Option<(IoId, Time)>,
    next_sample: Time,
    samples: VecDeque<Span>,
    /// The part of a latency that the shortage of CPU time can explain.
    cpu_delay: Span,
}

impl FlushTimer {
    pub fn new(now: Time, write_through: bool) -> FlushTimer {
        let samples = VecDeque::with_capacity(SAMPLES_MAX);
        FlushTimer {
            write_through,
            now,
            unflushed_blocks: 0,
            timed: None,
            next_sample: now,
            samples,
            cpu_delay: Span(0),
        }
    }

    pub fn set_write_through(&mut self, write_through: bool) {
        self.write_through = write_through;
    }

    /// Observes an event on its way to the store.
    pub fn on_event(&mut self, now: Time, event: &store::Event) {
        self.now = now;
        if let store::Event::CpuDelay(delay) = event {
            self.cpu_delay = *delay;
        }
        if let store::Event::Io { io, .. } = event
            && let Some((timed_io, submitted_at)) = self.timed
            && timed_io == *io
        {
            self.timed = None;
            self.add_sample(now, submitted_at);
        }
    }

    fn add_sample(&mut self, now: Time, submitted_at: Time) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }

        // Up to `cpu_delay` of the latency may be a wait for a CPU, so the drive's own time lies between `shortest` and
        // `longest`. The sample is the value in that range that is closest to the median. Subtracting the whole delay
        // would instead make the drives of the other hosts look slow.
        let shortest = now.since(submitted_at + self.cpu_delay);
        let longest = now.since(submitted_at);
        let expected = self.median().or_else(|| self.samples.iter().copied().min()).unwrap_or(longest);
        self.samples.push_back(expected.clamp(shortest, longest));
        self.next_sample = now + INTERVAL;
    }

    /// Observes an operation on its way to the drive.
    pub fn on_submit(&mut self, io: IoId, op: &IoOp) {
        let durable_blocks = match op {
            IoOp::Write { pieces, fua, .. } => {
                let blocks: usize = pieces.iter().map(|piece| piece.blocks()).sum();
                if !*fua && !self.write_through {
                    self.unflushed_blocks += blocks;
                    return;
                }
                blocks
            }
            IoOp::Flush => std::mem::take(&mut self.unflushed_blocks),
            IoOp::Read { .. } | IoOp::Discard { .. } => return,
        };

        if self.now >= self.next_sample && self.timed.is_none() && (1..=BLOCKS_MAX).contains(&durable_blocks)
        {
            self.timed = Some((io, self.now));
        }
    }

    /// Returns the median of the samples, or `None` while there are too few.
    pub fn median(&self) -> Option<Span> {
        let count = self.samples.len();
        if count < SAMPLES_MIN {
            return None;
        }

        // The selection reorders its input, so it works on a copy.
        let mut copy = [Span(0); SAMPLES_MAX];
        for (slot, sample) in copy.iter_mut().zip(&self.samples) {
            *slot = *sample;
        }
        let (_, median, _) = copy[..count].select_nth_unstable(count / 2);
        Some(*median)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::PageBuf;
    use store::event::IoResult;

    const WRITE: Span = Span::micros(50);

    /// Writes and flushes `blocks` blocks every 100 ms.
    fn commit(timer: &mut FlushTimer, secs: u64, blocks: usize, flush_ms: u64) {
        let write = IoOp::Write { offset: 0, pieces: [PageBuf::zeroed(blocks).freeze()].into(), fua: false };
        for _ in 0..secs * 10 {
            let next = timer.now + Span::millis(100);
            timer.on_submit(IoId(1), &write);
            timer.on_event(timer.now + WRITE, &store::Event::Io { io: IoId(1), result: IoResult::Written });
            timer.on_submit(IoId(2), &IoOp::Flush);
            let flushed = store::Event::Io { io: IoId(2), result: IoResult::Flushed };
            timer.on_event(timer.now + Span::millis(flush_ms), &flushed);
            timer.on_event(next, &store::Event::Wake);
        }
    }

    #[test]
    fn only_a_lasting_change_of_small_flushes_moves_the_median() {
        let mut timer = FlushTimer::new(Time::ZERO, false);
        commit(&mut timer, 5, 1, 1);
        assert_eq!(timer.median(), None);
        commit(&mut timer, 200, 1, 1);
        commit(&mut timer, 200, BLOCKS_MAX + 1, 50);
        commit(&mut timer, 50, 1, 9);
        assert_eq!(timer.median(), Some(Span::millis(1)));
        commit(&mut timer, 50, 1, 9);
        assert_eq!(timer.median(), Some(Span::millis(9)));
    }

    #[test]
    fn the_median_moves_only_by_more_than_the_waits_for_a_cpu_explain() {
        let mut timer = FlushTimer::new(Time::ZERO, false);
        commit(&mut timer, 200, 1, 1);
        timer.on_event(timer.now, &store::Event::CpuDelay(Span::millis(20)));
        commit(&mut timer, 200, 1, 15);
        assert_eq!(timer.median(), Some(Span::millis(1)));
        commit(&mut timer, 200, 1, 50);
        assert_eq!(timer.median(), Some(Span::millis(30)));
    }

    #[test]
    fn a_write_through_drive_is_measured_by_its_writes() {
        let mut timer = FlushTimer::new(Time::ZERO, true);
        commit(&mut timer, 20, 1, 9);
        assert_eq!(timer.median(), Some(WRITE));
    }
}
