//! Flushes of the drive's cache, and the work that waits for them.
//!
//! Three kinds of work wait for a flush, and each says in its own way which writes it needs:
//!
//! - A *session*, the process that writes a volume, sends a request that ends an *admission period*. The
//!   flush must start after all operations of that period have been *applied*, which means written and
//!   entered into the table.
//! - A *deferred* response, such as that to a fence, names the journal *batch* with its entry.
//! - A checkpoint names a *write stamp*: the number of writes that had completed at some moment.
//!
//! A flush covers only the writes that completed before it was submitted, and at most one flush is in flight.
//! A flush starts when a session requests one, when another part needs one, or when unflushed writes have
//! exceeded [`SELF_FLUSH_BYTES`] or [`SELF_FLUSH_AFTER`]. A session's request needs no flush if the journal
//! is [durable already](super::durability).

use crate::event::Source;
use crate::write::op::{Deferred, ReplyTo};
use proto::Time;
use proto::limits::{SELF_FLUSH_AFTER, SELF_FLUSH_BYTES};
use std::collections::VecDeque;

/// A flush that has been submitted.
pub(crate) struct Flush {
    /// Identifies the flush in the `FlushBegun` and `FlushDone` broadcasts.
    pub number: u64,
    /// The write stamp at submission. The flush covers all writes up to this stamp.
    pub mark: u64,
    /// The last batch that had been applied at submission.
    pub upto: u64,
    pub submitted_at: Time,
    /// The sessions' flush requests that this flush satisfies.
    pub requests: Vec<ReplyTo>,
}

/// Decides when to flush, and holds the responses that are waiting for a flush.
#[derive(Default)]
pub(crate) struct Flusher {
    last_number: u64,
    /// Flush requests from sessions. Each waits until the operations of its admission period are applied.
    requests: VecDeque<(u64, ReplyTo)>,
    in_flight: Option<Flush>,
    /// True if a part of the store has requested a flush.
    requested: bool,
    /// The mark of the last completed flush.
    durable_mark: u64,
    /// The time of the oldest write that no submitted flush covers.
    dirty_since: Option<Time>,
    /// Bytes of batches and large writes since the last flush was submitted.
    dirty_bytes: u64,
    /// Responses to send once their batch is flushed, in journal order.
    deferred: VecDeque<(u64, Deferred)>,
}

impl Flusher {
    /// Requests a flush on behalf of a part of the store.
    pub fn request(&mut self) {
        self.requested = true;
    }

    /// Requests a flush unless one already covers the writes up to `stamp`.
    pub fn request_up_to(&mut self, stamp: u64) {
        self.requested |= self.in_flight.as_ref().map_or(self.durable_mark, |flush| flush.mark) < stamp;
    }

    /// Queues a session's flush request, which must cover the operations of admission period `period`.
    pub fn request_for_session(&mut self, to: ReplyTo, period: u64) {
        assert!(!self.is_awaited(period), "requests are served from the front, so their periods must rise");
        self.requests.push_back((period, to));
    }

    /// Returns true if a session's request waits for the operations of admission period `period`.
    pub fn is_awaited(&self, period: u64) -> bool {
        self.requests.back().is_some_and(|(newest, _)| period <= *newest)
    }

    /// Takes the oldest session request, if the operations that it must cover are applied.
    pub fn take_request(&mut self, open_period: u64) -> Option<ReplyTo> {
        self.requests.pop_front_if(|(period, _)| *period < open_period).map(|(_, to)| to)
    }

    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns a new number for a pair of `FlushBegun` and `FlushDone` messages.
    pub fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn on_source_closed(&mut self, source: Source) {
        self.requests.retain(|(_, to)| to.source != source);
    }

    pub fn on_write_submitted(&mut self, now: Time) {
        self.dirty_since.get_or_insert(now);
    }

    pub fn add_dirty_bytes(&mut self, bytes: u64) {
        self.dirty_bytes += bytes;
    }

    pub fn is_flushing(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns the write stamp up to which all writes are durable.
    pub fn durable_mark(&self) -> u64 {
        self.durable_mark
    }

    /// Returns the time at which unflushed writes trigger a flush.
    pub fn deadline(&self) -> Time {
        match (&self.in_flight, self.dirty_since) {
            (None, Some(since)) => since + SELF_FLUSH_AFTER,
            _ => Time::NEVER,
        }
    }

    /// Returns true if a flush should start now, given the oldest admission period with unapplied operations
    /// and the last applied batch.
    pub fn is_due(&self, now: Time, open_period: u64, applied: u64) -> bool {
        self.requested
            || self.requests.front().is_some_and(|(period, _)| *period < open_period)
            || self.deferred.front().is_some_and(|(seq, _)| *seq <= applied)
            || self.dirty_bytes >= SELF_FLUSH_BYTES
            || self.deadline() <= now
    }

    /// Records the submission of a flush and returns its number. `uncovered` is true if writes in flight will
    /// need another flush.
    pub fn start(&mut self, now: Time, mark: u64, upto: u64, open_period: u64, uncovered: bool) -> u64 {
        assert!(self.in_flight.is_none(), "a second flush would drop the waiters of the first");
        assert!(mark >= self.durable_mark, "flushed writes would count as unflushed again");

        let number = self.next_number();
        self.requested = false;
        self.dirty_bytes = 0;
        // This flush does not cover writes in flight, so their timer starts now.
        self.dirty_since = uncovered.then_some(now);

        // The waiters are fixed at submission. A request that becomes ready later needs the next flush,
        // because its writes may have completed after this one began.
        let mut requests = Vec::new();
        while let Some(to) = self.take_request(open_period) {
            requests.push(to);
        }
        self.in_flight = Some(Flush { number, mark, upto, submitted_at: now, requests });
        number
    }

    /// Records that the flush in flight has completed, and returns it.
    pub fn complete(&mut self) -> Flush {
        let flush = self.in_flight.take().expect("a flush is in flight");
        self.durable_mark = flush.mark;
        flush
    }

    /// Holds back a response until batch `seq` is flushed.
    pub fn defer(&mut self, seq: u64, response: Deferred) {
        assert!(
            self.deferred.back().is_none_or(|(last, _)| *last <= seq),
            "the response would wait behind that of a later batch"
        );
        self.deferred.push_back((seq, response));
    }

    /// Takes the next response whose batch is at or before `flushed`.
    pub fn pop_deferred(&mut self, flushed: u64) -> Option<Deferred> {
        self.deferred.pop_front_if(|(seq, _)| *seq <= flushed).map(|(_, response)| response)
    }
}
