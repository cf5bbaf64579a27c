//! Tracks how far each drive has flushed, and requests the flushes that are needed.
//!
//! An acknowledged write may still be in a drive's volatile cache. A guest's flush, a snapshot and a close
//! therefore wait until each drive's flushed *position* has passed the *sequence numbers* of their writes.
//! The lowest position becomes the *durable watermark*, below which the recovery after a power loss does not
//! look for differences. A position must therefore never pass a write that the drive could still lose.
//!
//! A drive announces every flush, including those it starts by itself, with a `FlushBegun` and a `FlushDone`
//! message. A flush covers the writes that the drive had acknowledged when `FlushBegun` arrived. The flushed
//! position of a drive rises through such a pair of messages on one connection. It also rises through a
//! *durable* acknowledgement, which a write-through drive sends, and which means the same as the pair right
//! behind it.
//!
//! Flushing is driven by demand. In each round the session calls [`Flusher::begin_round`], declares
//! everything that waits for a flush, and then calls [`Flusher::end_round`]. In addition, an *early*
//! request follows a write that is about to need a flush, which saves a round trip.

use super::window::WriteWindow;
use crate::context::{Context, TICK};
use crate::index::{DriveIx, Table};
use crate::rpc::{Purpose, Token};
use proto::bugs::Bug;
use proto::message::Request;
use proto::{ChunkIndex, Span, Time, Version, Watermarks};
use std::collections::VecDeque;

/// The most flush requests in flight per drive.
const MAX_IN_FLIGHT: usize = 2;
/// The same limit for early requests. Further writes share the flushes that are demanded for them later.
const MAX_EARLY_IN_FLIGHT: usize = 32;
/// The delay after a drive has refused a flush.
const REFUSED_RETRY: Span = Span::millis(200);

/// A flush that a drive has begun.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BegunFlush {
    /// The drive's own number for the flush.
    pub number: u64,
    /// The flush covers the writes up to this sequence number.
    pub covers: u64,
}

/// Why a flush is requested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reason {
    /// A part of the session waits for the flush.
    Demanded,
    /// The write that was just sent is about to need it.
    Early,
}

/// A flush request in flight.
#[derive(Clone, Copy, Debug)]
struct SentFlush {
    token: Token,
    /// The last sequence number at the time when the request was sent.
    covers: u64,
    reason: Reason,
}

#[derive(Clone, Debug, Default)]
struct DriveFlushes {
    /// All writes up to this version that the drive was sent are flushed. `ZERO` if nothing is known.
    flushed: Version,
    begun: VecDeque<BegunFlush>,
    /// The newest write that something waits to have flushed, or 0.
    demand: u64,
    requests: Vec<SentFlush>,
    retry_after: Time,
    /// The drive's latest acknowledgement was durable.
    write_through: bool,
}

/// The flush state of all drives.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flusher {
    drives: Table<DriveIx, DriveFlushes>,
}

impl Flusher {
    /// The version up to which the drive has no unflushed write.
    fn position(&self, window: &WriteWindow, drive: DriveIx) -> Version {
        let flushed = self.drives[drive].flushed;
        // Writes that went only to other drives must not cost this one a flush. That shortcut needs a known
        // position, because the previous session may have left unflushed writes on the drive.
        let nothing_newer = flushed != Version::ZERO && flushed >= window.version(window.last_sent_to(drive));
        if nothing_newer { window.version(window.last_seq()) } else { flushed }
    }

    pub fn has_flushed(&self, window: &WriteWindow, drive: DriveIx, up_to: u64) -> bool {
        self.position(window, drive) >= window.version(up_to)
    }

    /// Whether every required drive has flushed the writes up to this one.
    pub fn all_flushed(&self, cx: &Context, window: &WriteWindow, up_to: u64) -> bool {
        cx.members.required_drives().all(|drive| self.has_flushed(window, drive, up_to))
    }

    /// Forgets all demands, which the waiters then declare again.
    pub fn begin_round(&mut self, cx: &mut Context) {
        cx.flush_dirty = false;
        // A waiter that has gone away thus needs no cancellation.
        for drive in self.drives.values_mut() {
            drive.demand = 0;
        }
    }

    /// Demands a flush of the drive, however far it has flushed.
    pub fn force(&mut self, drive: DriveIx, up_to: u64) {
        // A demand is at least 1: a new session flushes a drive even if it has not written to it.
        self.drives[drive].demand = self.drives[drive].demand.max(up_to).max(1);
    }

    /// Demands a flush of those drives that have not flushed up to `seq`. Returns true if there are none.
    pub fn demand(&mut self, window: &WriteWindow, drives: impl Iterator<Item = DriveIx>, seq: u64) -> bool {
        let mut flushed = true;
        for drive in drives {
            if !self.has_flushed(window, drive, seq) {
                self.force(drive, seq);
                flushed = false;
            }
        }
        flushed
    }

    /// Sends the requests that the demand calls for, and raises the durable watermark.
    pub fn end_round(&mut self, cx: &mut Context, window: &WriteWindow) {
        for drive in self.drives.keys() {
            let state = &self.drives[drive];
            // Waiters share any request that was sent after their writes.
            if state.demand > 0 && state.requests.iter().all(|sent| sent.covers < state.demand) {
                self.request(cx, window, drive, Reason::Demanded);
            }
        }

        self.raise_durable(cx, window);
    }

    /// Sends a flush request right behind the newest write, to the drives of `chunks` that will need one.
    pub fn request_early(&mut self, cx: &mut Context, window: &WriteWindow, chunks: Option<&[ChunkIndex]>) {
        let newest = window.last_seq();
        for drive in drives_to_flush(cx, chunks).collect::<Vec<_>>() {
            let state = &self.drives[drive];
            let requested = state.requests.last().is_some_and(|sent| sent.covers == newest);
            // A write-through drive will probably acknowledge durably again. If not, the ordinary demand
            // follows.
            if !state.write_through && !requested && !self.has_flushed(window, drive, newest) {
                self.request(cx, window, drive, Reason::Early);
            }
        }
    }

    /// Sends a flush request, unless the drive cannot take one now.
    fn request(&mut self, cx: &mut Context, window: &WriteWindow, drive: DriveIx, reason: Reason) {
        let state = &mut self.drives[drive];
        let limit = match reason {
            Reason::Demanded => MAX_IN_FLIGHT,
            Reason::Early => MAX_EARLY_IN_FLIGHT,
        };

        // A skipped request needs no queue, because each round derives the demand again.
        let allowed = cx.now >= state.retry_after && state.requests.len() < limit;
        if allowed && cx.peers.is_reachable(drive) && !flushes_are_ignored(cx, drive) {
            let token = cx.call_drive(drive, Purpose::Flush, Request::Flush);
            // `covers` only prevents duplicate requests. The drive's own messages decide what counts as
            // flushed.
            state.requests.push(SentFlush { token, covers: window.last_seq().max(1), reason });
        }
    }

    /// Raises the durable watermark to the lowest position among the required drives.
    pub fn raise_durable(&self, cx: &mut Context, window: &WriteWindow) {
        if cx.is_serving() {
            let lowest = drives_to_flush(cx, None).map(|drive| self.position(window, drive)).min();
            // A write can be flushed everywhere without being done, while its chunk is below `min_in_sync`.
            let durable = lowest.unwrap_or(Version::ZERO).min(cx.watermarks().committed);
            cx.raise_watermarks(Watermarks { committed: Version::ZERO, durable });
        }
    }

    /// Handles `FlushBegun`.
    pub fn begun(&mut self, cx: &Context, window: &WriteWindow, drive: DriveIx, number: u64) -> BegunFlush {
        // The coverage is fixed now. A write that is acknowledged during the flush may still be in the cache
        // after it.
        let flush = BegunFlush { number, covers: acknowledged_prefix(cx, window, drive) };
        self.drives[drive].begun.push_back(flush);
        flush
    }

    /// Handles `FlushDone`.
    pub fn done(&mut self, cx: &mut Context, drive: DriveIx, number: u64) {
        let state = &mut self.drives[drive];
        // An older flush whose end was never announced proves nothing, and is only discarded.
        while let Some(flush) = state.begun.pop_front_if(|flush| flush.number <= number) {
            if flush.number == number && !flushes_are_ignored(cx, drive) {
                state.flushed = state.flushed.max(Version::new(cx.epoch, flush.covers));
            }
        }
        cx.flush_dirty = true;
    }

    /// Handles the end of a frame of acknowledgements, after they have been applied to the window.
    pub fn acknowledged(&mut self, cx: &mut Context, window: &WriteWindow, drive: DriveIx, durable: bool) {
        let state = &mut self.drives[drive];
        state.write_through = durable;

        if durable && !flushes_are_ignored(cx, drive) {
            // Acknowledgements can overtake each other. The position must not pass a write that the drive
            // lacks.
            state.flushed = state.flushed.max(window.version(acknowledged_prefix(cx, window, drive)));
            // The durable watermark can wait for the next round.
            cx.flush_dirty |= state.demand > 0;
            if Bug::OneDurableAckForAll.fires_if(|| self.drives.values().any(|other| !other.write_through)) {
                let flushed = self.drives[drive].flushed;
                for other in self.drives.values_mut() {
                    other.flushed = other.flushed.max(flushed);
                }
            }
        }
    }

    /// Handles the response to a flush request, which follows its `FlushDone`.
    pub fn responded(&mut self, cx: &mut Context, drive: DriveIx, token: Token) {
        let state = &mut self.drives[drive];
        // An early request may miss its write, if that write had to wait for a lock on the drive.
        let early = state.requests.iter().any(|sent| sent.token == token && sent.reason == Reason::Early);
        state.requests.retain(|sent| sent.token != token);

        // If the last flush did not cover the demand, an immediate repetition would not either.
        let is_uncovered = state.demand > 0 && Version::new(cx.epoch, state.demand) > state.flushed;
        if !early && state.requests.is_empty() && is_uncovered {
            state.retry_after = cx.now + TICK;
        }
        cx.flush_dirty = true;
    }

    /// Handles the refusal of a flush request. A later round repeats it if it is still needed.
    pub fn refused(&mut self, cx: &mut Context, drive: DriveIx, token: Token) {
        let state = &mut self.drives[drive];
        state.requests.retain(|sent| sent.token != token);
        state.retry_after = cx.now + REFUSED_RETRY;
        cx.flush_dirty = true;
    }

    /// Stops counting on the flushes that the drive has begun, because it has fallen into doubt.
    pub fn forget_begun(&mut self, drive: DriveIx) {
        self.drives[drive].begun.clear();
    }

    /// Forgets the drive's flushes and flush requests in flight, because no response will arrive.
    pub fn forget_in_flight(&mut self, drive: DriveIx) {
        self.forget_begun(drive);
        self.drives[drive].requests.clear();
    }

    /// Sets every drive's flushed position. `ZERO` treats all drives as unflushed.
    pub fn assume_flushed(&mut self, cx: &Context, version: Version) {
        for drive in cx.peers.drives() {
            self.drives[drive].flushed = version;
        }
    }
}

/// The sequence number up to which the drive has acknowledged all writes that it was sent.
fn acknowledged_prefix(cx: &Context, window: &WriteWindow, drive: DriveIx) -> u64 {
    let unacknowledged = window.iter().find(|(_, write)| write.unacknowledged_on(cx, drive).is_some());
    unacknowledged.map_or(window.last_seq(), |(seq, _)| seq - 1)
}

/// The drives that a guest's flush waits for: those with a required replica of these chunks, or of any chunk.
pub(crate) fn drives_to_flush(cx: &Context, chunks: Option<&[ChunkIndex]>) -> impl Iterator<Item = DriveIx> {
    let of_all = if chunks.is_none() { Some(cx.members.required_drives()) } else { None };
    let listed = chunks.unwrap_or_default().iter().map(|&chunk| &cx.members[chunk]);
    let of_listed = listed.flat_map(|chunk| chunk.replicas(chunk.required)).map(|replica| replica.drive);

    // At most one of the two iterators yields drives. Chaining them gives both cases one type without
    // allocating.
    let drives = of_all.into_iter().flatten().chain(of_listed);
    drives.filter(|&drive| !Bug::FlushMissesTarget.fires_if(|| cx.members.in_sync_on(drive).next().is_none()))
}

/// Whether the drive's flushes do not count, because it has an in-sync replica *in doubt*: one that may have
/// lost unflushed writes. That replica is about to be dropped. If its flushes raised the durable watermark,
/// no later recovery would look for the writes it lost.
pub(crate) fn flushes_are_ignored(cx: &Context, drive: DriveIx) -> bool {
    cx.is_serving()
        && cx.members.census().has_in_doubt(&cx.peers, drive)
        && !Bug::DoubtRaisesWatermark.fires()
}
