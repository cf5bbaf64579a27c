//! Reports bad blocks to the cluster's event log, which metad, the metadata service, keeps.
//!
//! The store of each drive reports the bad blocks that it finds and repairs. A *session*, the writer of a *branch* (a
//! volume's data), reports the blocks that are bad on every replica. This module adds them up, and sends one report at
//! a time when `Node` runs its timers. Retries reuse the report's request id, so metad counts each report once. It
//! repairs nothing itself. See `docs/internals/consistency.md#corruption-and-repair`.

use crate::metad::{MetadClient, Purpose, RESEND_INTERVAL};
use crate::outbox::Outbox;
use proto::control::{Corruption, MetaRequest, MetaResponse};
use proto::{BranchId, ChunkIndex, DriveId, RequestId, Span, Time};
use std::collections::BTreeMap;
use store::event::Notice;

/// The first report is delayed by this long, so that a burst of bad blocks becomes one event.
const BATCH_DELAY: Span = Span::secs(2);
/// How many unrecoverable blocks are remembered, and for how long, so that rereading one causes no new event.
const RECENT_MAX: usize = 4096;
const RECENT_EXPIRY: Span = Span::secs(3600);
/// The time between two searches for expired blocks. A search for each of thousands of lost blocks would stall the event
/// loop, and with it the heartbeats.
const EXPIRY_INTERVAL: Span = Span::secs(1);

/// Bad blocks that have not been reported to metad yet.
#[derive(Default)]
pub(crate) struct CorruptionReporter {
    /// The numbers of blocks found bad and repaired.
    on_drives: BTreeMap<(BranchId, DriveId), (u64, u64)>,
    /// The number of blocks without a good copy, and the lowest of their byte offsets.
    unrecoverable: BTreeMap<BranchId, (u64, u64)>,
    /// When each remembered unrecoverable block was first seen.
    recent: BTreeMap<(BranchId, ChunkIndex, u32), Time>,
    /// When `recent` may next be searched for expired blocks.
    expire_at: Time,
    in_flight: Option<(RequestId, BranchId, Corruption)>,
    /// When to send the next report. Meaningless while idle.
    send_at: Time,
}

impl CorruptionReporter {
    fn is_idle(&self) -> bool {
        self.on_drives.is_empty() && self.unrecoverable.is_empty() && self.in_flight.is_none()
    }

    pub fn next_wake(&self) -> Time {
        if self.is_idle() { Time::NEVER } else { self.send_at }
    }

    fn start_batch(&mut self, now: Time) {
        if self.is_idle() {
            self.send_at = now + BATCH_DELAY;
        }
    }

    /// Counts a store's notice if it is about a bad or repaired block.
    pub fn on_store_notice(&mut self, now: Time, drive: DriveId, notice: &Notice) {
        let (Notice::BadBlock { branch, .. } | Notice::Repaired { branch, .. }) = notice else { return };
        self.start_batch(now);
        let (found, repaired) = self.on_drives.entry((*branch, drive)).or_default();
        if matches!(notice, Notice::Repaired { .. }) {
            *repaired += 1;
        } else {
            *found += 1;
        }
    }

    /// Counts a block that is bad on every replica. `block` ends with its number within the chunk, and `offset` is
    /// its byte offset in the volume.
    pub fn on_unrecoverable(&mut self, now: Time, block: (BranchId, ChunkIndex, u32), offset: u64) {
        if now >= self.expire_at {
            self.expire_at = now + EXPIRY_INTERVAL;
            self.recent.retain(|_, seen_at| now.since(*seen_at) < RECENT_EXPIRY);
        }
        if self.recent.len() >= RECENT_MAX || self.recent.contains_key(&block) {
            return;
        }

        self.start_batch(now);
        self.recent.insert(block, now);
        let (branch, ..) = block;
        let (count, first_offset) = self.unrecoverable.entry(branch).or_insert((0, offset));
        *count += 1;
        *first_offset = offset.min(*first_offset);
    }

    /// Removes the next report. Unrecoverable blocks come first.
    fn take_report(&mut self) -> Option<(BranchId, Corruption)> {
        if let Some((branch, (blocks, first_offset))) = self.unrecoverable.pop_first() {
            return Some((branch, Corruption::Unrecoverable { blocks, first_offset }));
        }
        let ((branch, drive), (found, repaired)) = self.on_drives.pop_first()?;
        Some((branch, Corruption::Drive { drive, found, repaired }))
    }

    /// Sends the next report, or resends the current one, if it is due.
    pub fn maintain(&mut self, now: Time, metad: &mut MetadClient, outbox: &mut Outbox) {
        if self.next_wake() > now {
            return;
        }

        if self.in_flight.is_none()
            && let Some((branch, corruption)) = self.take_report()
        {
            self.in_flight = Some((metad.new_request_id(), branch, corruption));
        }

        let Some((request, branch, corruption)) = self.in_flight else { return };
        self.send_at = now + RESEND_INTERVAL;
        let report = MetaRequest::Corruption { request, branch, corruption };
        metad.request(outbox, Purpose::ReportCorruption(request), report);
    }

    /// Completes the current report unless metad was unavailable.
    pub fn on_response(&mut self, now: Time, request: RequestId, response: &MetaResponse) {
        let is_current = self.in_flight.is_some_and(|(id, ..)| id == request);
        if is_current && *response != MetaResponse::Unavailable {
            self.in_flight = None;
            self.send_at = now;
        }
    }
}
