//! Carries the replicas' responses to writes and flushes through to the operations that wait for them.
//!
//! The [write window](crate::io::window) holds the writes in flight, by sequence number. To *settle* a write
//! is to check whether it is *done*: all *required* replicas have acknowledged it, and they are at least
//! `min_in_sync`. Its operation then ends, which completes the guest's request. A write is settled after each
//! acknowledgement, and whenever its chunk's replicas change, because the drop of a failed replica releases
//! the writes that were waiting for it.
//!
//! A replica that refuses a write must not stay in-sync without it. [`Session::write_refused`] decides
//! whether the write is sent again, the replica is dropped, or only the resync of which that replica is the
//! *target* is given up.

use super::Session;
use crate::context::Phase;
use crate::index::{DriveIx, Slot};
use crate::io::flush::drives_to_flush;
use crate::io::op::Output;
use crate::io::window::{Refused, Settled};
use crate::recovery::resync::Step;
use crate::request::GuestError;
use proto::bugs::Bug;
use proto::message::Ack;
use proto::{ChunkIndex, NodeId, Refusal, Span, Version};

/// The state of the write window after the refusals of a write have been resolved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Window {
    Kept,
    /// Recovery has restarted, and all writes are forgotten.
    Emptied,
}

impl Session {
    /// Handles a frame of acknowledgements, which all come from one drive.
    pub(super) fn writes_acknowledged(&mut self, node: NodeId, acks: &[Ack]) {
        for ack in acks {
            self.write_acknowledged(node, ack);
        }

        // The flusher reads the drive's position from the window, so it comes second, and once per frame is
        // enough.
        let Some(last) = acks.last() else { return };
        if let Some(drive) = self.cx.peers.find_drive(node, last.drive) {
            self.flusher.acknowledged(&mut self.cx, &self.window, drive, last.durable);
            self.cx.dirty |= last.durable && self.awaits_flushes();
        }
    }

    /// Records one replica's acknowledgement, and completes the write if it was the last one needed.
    fn write_acknowledged(&mut self, node: NodeId, ack: &Ack) {
        let Some(drive) = self.cx.peers.find_drive(node, ack.drive) else { return };
        // Versions are unique only within a branch.
        if ack.branch != self.cx.branch {
            return;
        }
        let Some((_, slot)) = self.window.awaited(&self.cx, drive, ack.version) else { return };

        let seq = ack.version.seq;
        let write = self.window.acknowledge(seq, slot);
        // The round trip would include the network, and make every remote drive look slow under load.
        let latency = if Bug::BlameDriveForNetwork.fires() {
            self.cx.now.since(write.sent_at)
        } else {
            Span::micros(ack.service_micros.into())
        };
        // A credit reserves one extent. An overwrite has needed none, so the credit can serve another write.
        let credit_unused = write.credited.contains(slot) && ack.new_extents == 0;

        // Earlier refusals may have been waiting to learn whether any replica applies the write.
        if !write.refused.is_empty() && self.resolve_refusals(seq) == Window::Emptied {
            return;
        }

        self.detector.record_latency(drive, latency);
        if credit_unused {
            self.credits.refund(drive);
        }
        let progressed = self.settle(seq);
        if progressed {
            self.window.advance(&mut self.cx);
        }

        // An attempt may be waiting for its source or its target to acknowledge this write.
        self.cx.dirty |= self.resync.is_active();
    }

    /// Ends the write's operation if the write is done. Returns true if the window may be able to advance.
    fn settle(&mut self, seq: u64) -> bool {
        let progressed = match self.window.settle(&self.cx, seq) {
            Settled::Gone => return false,
            Settled::TooFewReplicas(chunk) => {
                self.fail_writes_below_minimum(chunk);
                return false;
            }
            Settled::Unchanged => false,
            Settled::Progressed(op) => {
                if let Some(op) = op {
                    self.partial_blocks.keep(&self.requests[op]);
                    self.end_op(op, Ok(Output::Written(seq)));
                }
                true
            }
        };

        // These parts wait for writes to drain. Ordinary guest I/O must not pay for advancing all parts.
        self.cx.dirty |= self.cx.is_recovering() || self.seal.pauses_writes() || self.comparer.has_paused();
        progressed
    }

    fn live_writes(&self, chunk: ChunkIndex) -> Vec<u64> {
        self.window.live(chunk).map(|(seq, _)| seq).collect()
    }

    /// Evaluates the chunk's writes again after its replica sets have changed.
    pub(super) fn settle_chunk(&mut self, chunk: ChunkIndex) {
        if self.window.has_live(chunk) {
            let keep = self.cx.members[chunk].fanout;
            for seq in self.live_writes(chunk) {
                // The full replicas may now be the only required ones, or no longer be required at all.
                let has_refusals = self.window.restrict(seq, keep);
                if has_refusals && self.resolve_refusals(seq) == Window::Emptied {
                    return;
                }
                self.settle(seq);
            }
            self.window.advance(&mut self.cx);
        }

        // The sets also decide whether parked writes may start, and which drives a flush waits for.
        self.fail_writes_below_minimum(chunk);
        self.unpark();
        self.cx.dirty = true;
        self.cx.flush_dirty = true;
    }

    /// Fails the writes that too few replicas have, if the volume is configured not to wait for more.
    fn fail_writes_below_minimum(&mut self, chunk: ChunkIndex) {
        let Some(failed) = self.window.take_failed(&self.cx, chunk) else { return };
        for op in failed {
            self.end_op(op, Err(GuestError::Io));
        }
        for seq in self.live_writes(chunk) {
            self.settle(seq);
        }
        self.window.advance(&mut self.cx);
    }

    /// Handles a drive's refusal of the write with this version.
    pub(super) fn write_refused(&mut self, drive: DriveIx, version: Version, refusal: Refusal) {
        let Some((chunk, slot)) = self.window.awaited(&self.cx, drive, version) else { return };
        let required = self.cx.members[chunk].required.contains(slot);
        // A target can be required before its promotion is proposed, and can still simply be given up.
        let is_target = match self.resync.attempt(chunk) {
            Some(attempt) => attempt.target == slot && attempt.step < Step::Proposed,
            None => false,
        };

        match refusal {
            // The handshake of the newer connection makes the session send the write again.
            Refusal::OldConnection => {}
            // A drive that is closing or closed has not failed. The write is sent again when the drive is
            // back.
            Refusal::DriveNotConfirmed | Refusal::ShuttingDown | Refusal::NoDrive => {
                self.cx.peers.set_serving(self.cx.now, drive, false);
            }
            Refusal::NoSpace if is_target => self.target_missed_write(chunk, slot),
            _ if !required => self.target_missed_write(chunk, slot),
            Refusal::NoSpace if Bug::FullReplicaStaysInSync.fires() => {
                self.window.acknowledge(version.seq, slot);
                self.settle(version.seq);
            }
            Refusal::NoSpace => {
                self.window.refuse(version.seq, slot);
                self.resolve_refusals(version.seq);
            }
            Refusal::DriveFailed => self.cx.peers.set_failed(drive, true),
            // The replica will never have this write, which therefore waits until the replica is dropped.
            _ => self.cx.mark_deficient(chunk, slot),
        }
        self.cx.dirty = true;
    }

    /// Fails the chunk's resync attempt if the replica in `slot`, which has missed a write, is its target.
    fn target_missed_write(&mut self, chunk: ChunkIndex, slot: Slot) {
        if let Some(attempt) = self.resync.attempt(chunk)
            && attempt.target == slot
        {
            self.fail_attempt(attempt.id.number, Refusal::NoSpace);
        }
    }

    /// Acts on a write that replicas have refused for lack of space.
    fn resolve_refusals(&mut self, seq: u64) -> Window {
        match self.window.resolve_refusals(&mut self.cx, seq) {
            Refused::Waiting => {}
            Refused::Everywhere(chunk, op) => {
                // A target may have applied the write. The next attempt overwrites it with the source's data.
                if let Some(attempt) = self.resync.attempt(chunk) {
                    self.fail_attempt(attempt.id.number, Refusal::NoSpace);
                }
                if let Some(op) = op {
                    self.end_op(op, Err(GuestError::NoSpace));
                }
                self.settle(seq);
                self.window.advance(&mut self.cx);
            }
            Refused::DuringRecovery => {
                self.recovery.set_out_of_space(true);
                self.restart_recovery();
                return Window::Emptied;
            }
        }
        Window::Kept
    }

    /// Completes the guests' flushes that are covered, and requests the flushes that any part waits for.
    pub(super) fn advance_flushes(&mut self) {
        let Session { cx, window, flusher, .. } = self;
        flusher.begin_round(cx);

        self.requests.complete_flushes(cx, |cx, up_to, chunks| {
            flusher.demand(window, drives_to_flush(cx, chunks), up_to)
        });

        // Recovery, a close, a seal and a job each concern the whole volume, and so need all required drives.
        let flushes_everything = cx.phase == Phase::Flushing || self.closer.is_flushing();
        if flushes_everything {
            flusher.demand(window, cx.members.required_drives(), window.last_seq());
        }
        if let Some(up_to) = self.seal.flush_demand(window) {
            flusher.demand(window, cx.members.required_drives(), up_to);
        }
        if let Some(up_to) = self.jobs.flush_demand() {
            flusher.demand(window, cx.members.required_drives(), up_to);
        }
        self.resync.demand_flushes(cx, window, flusher);

        // Requests leave only now, so that one flush per drive serves all these waiters.
        flusher.end_round(cx, window);
    }

    pub(super) fn flush_begun(&mut self, drive: DriveIx, number: u64) {
        let flush = self.flusher.begun(&self.cx, &self.window, drive, number);
        self.resync.flush_begun(&self.cx, drive, flush);
    }

    pub(super) fn flush_done(&mut self, drive: DriveIx, number: u64) {
        self.flusher.done(&mut self.cx, drive, number);
        self.resync.flush_done(&self.cx, drive, number);
        self.cx.dirty |= self.awaits_flushes();
    }

    /// Whether anything other than the guest's requests may be waiting for a drive to flush.
    fn awaits_flushes(&self) -> bool {
        self.resync.is_active()
            || self.seal.is_active()
            || self.jobs.has_job()
            || self.cx.phase != Phase::Serving
    }
}
