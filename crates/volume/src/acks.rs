//! Acknowledgements (promise 2): a write is answered when everyone required has it, and `min_in_sync` of the
//! intersection. The marks (section 1) follow.

use crate::event::CloseReason;
use crate::fanout::Sent;
use crate::members::{Chunk, Mask, bit, slots};
use crate::ops::Yield;
use crate::request::GuestError;
use crate::resync::Step;
use crate::session::{Phase, Session};
use proto::limits::MARKS_EVERY;
use proto::message::{Ack, Request};
use proto::{DriveId, Marks, Refusal, Span, Version};

/// An opening that found no space asks again after this.
const REWRITE_AGAIN: Span = Span::millis(200);

/// Promise 2. What reconciliation writes is not a guest's: all required, whatever their number.
fn complete(s: &Sent, c: &Chunk, counted: Mask, min: u32) -> bool {
    s.acked & c.required == c.required && (s.op.is_none() || c.nodes(s.acked & counted) >= min)
}

impl Session {
    pub(crate) fn acked(&mut self, a: &Ack) {
        if a.branch != self.branch || a.version.epoch != self.epoch {
            return;
        }
        let Some(&drive) = self.drive_ix.get(&a.drive) else { return };
        let seq = a.version.seq;
        let Some(w) = self.window.get(seq) else { return };
        let chunk = w.chunk;
        let c = &self.chunks[chunk as usize];
        let Some(slot) = c.slot_of(drive) else { return };
        if w.sent & bit(slot) == 0 || w.acked & bit(slot) != 0 {
            return;
        }
        w.acked |= bit(slot);
        w.refused &= !bit(slot);
        // A zero may have been sent to a resync's target long after the others got it.
        let sent = self.attempts.get(&chunk).filter(|a| a.target == slot).map_or(w.at, |a| w.at.max(a.ready));
        let took = self.now.since(sent);
        let credit = w.fresh & bit(slot) != 0 && a.extents == 0;
        let refused = w.refused != 0;
        if refused && self.judge_refused(seq) {
            return;
        }
        let d = &mut self.drives[drive];
        d.latency += took.0;
        d.samples += 1;
        d.credits += u32::from(credit);
        if self.settle(seq) {
            self.advance();
        }
        if !self.attempts.is_empty() {
            self.dirty = true;
        }
    }

    /// After something changed for write `seq`: answers it if it is complete, lets go of it if nobody waits for
    /// it. True if the marks may have moved.
    pub(crate) fn settle(&mut self, seq: u64) -> bool {
        let min = u32::from(self.attached.min_in_sync);
        let proposed = self.bugs.has(|b| b.count_proposed);
        let Some(w) = self.window.get(seq) else { return false };
        let c = &mut self.chunks[w.chunk as usize];
        let mut moved = false;
        let mut answer = None;
        let fails = !self.attached.wait_when_degraded && c.undecided.is_none() && c.nodes(c.inter) < min;
        let (chunk, all_have_it) = (w.chunk, w.live && !w.done && w.acked & c.required == c.required);
        if fails && all_have_it && w.op.is_some() {
            self.fail_if_too_few(chunk);
            return false;
        }
        if w.live && !w.done && complete(w, c, c.counted(proposed), min) {
            w.done = true;
            moved = true;
            answer = w.op;
            self.answered = self.answered.max(seq);
        }
        if w.live && w.done && w.acked & w.sent == w.sent {
            w.live = false;
            w.payload = None;
            c.in_flight -= 1;
            moved = true;
        }
        if let Some(op) = answer {
            self.end_op(op, Ok(Yield::Written(seq)));
        }
        if self.opening() || self.seal.holds() {
            self.dirty = true;
        }
        moved
    }

    /// The marks, as far as they have come. They rise only while the session serves.
    pub(crate) fn advance(&mut self) {
        while self.window.get(self.committed + 1).is_some_and(|w| w.done) {
            self.committed += 1;
        }
        self.window.trim();
        self.raise_marks();
    }

    pub(crate) fn raise_marks(&mut self) {
        if self.serving() {
            let committed = self.version(self.committed);
            self.said.raise(Marks { committed, durable: Version::ZERO });
        }
    }

    /// The least flushed(d) over all that are required; durable follows it.
    pub(crate) fn raise_durable(&mut self) {
        if self.serving() {
            let least =
                self.concerned(None).into_iter().map(|d| self.flushed_to(d)).min().unwrap_or(Version::ZERO);
            let durable = least.min(self.said.committed);
            self.said.raise(Marks { committed: Version::ZERO, durable });
        }
    }

    /// 5.1: marks are told once a second at least, while they move.
    pub(crate) fn tell_marks(&mut self) {
        if !self.serving() {
            return;
        }
        for d in 0..self.drives.len() {
            let x = &self.drives[d];
            if x.required == 0 || !self.linked(d) || self.now.since(x.told_at) < MARKS_EVERY {
                continue;
            }
            if x.told != self.said {
                self.send_drive(d, 0, Request::Marks);
            }
            self.drives[d].told_at = self.now;
        }
    }

    pub(crate) fn marks_untold(&self) -> bool {
        self.serving()
            && (0..self.drives.len())
                .any(|d| self.drives[d].required > 0 && self.drives[d].told != self.said && self.linked(d))
    }

    /// Whose acknowledgement write entries of this chunk wait for has changed.
    pub(crate) fn settle_chunk(&mut self, chunk: u32) {
        let c = &self.chunks[chunk as usize];
        if c.in_flight > 0 {
            let keep = c.required | c.fanout;
            let mine: Vec<u64> =
                self.window.iter().filter(|(_, w)| w.live && w.chunk == chunk).map(|(seq, _)| seq).collect();
            for seq in mine {
                if let Some(w) = self.window.get(seq) {
                    w.sent &= keep;
                    w.acked &= keep;
                    w.refused &= keep;
                    if w.refused != 0 && !w.done && self.judge_refused(seq) {
                        // opened afresh: there is no window any more
                        return;
                    }
                }
                self.settle(seq);
            }
            self.advance();
        }
        self.fail_if_too_few(chunk);
        self.unpark();
        self.flush_dirty = true;
        self.dirty = true;
    }

    /// A class that fails writes rather than wait: all in-sync replicas have the write, but they are too few.
    fn fail_if_too_few(&mut self, chunk: u32) {
        let c = &self.chunks[chunk as usize];
        let few = c.nodes(c.inter) < u32::from(self.attached.min_in_sync);
        if self.attached.wait_when_degraded || !few || c.undecided.is_some() || c.in_flight == 0 {
            return;
        }
        let required = c.required;
        let mut failed = vec![];
        for (_, w) in self.window.iter_mut() {
            if w.chunk == chunk && w.live && !w.done && w.acked & required == required && w.op.is_some() {
                failed.extend(w.op.take());
            }
        }
        let seqs: Vec<u64> =
            self.window.iter().filter(|(_, w)| w.chunk == chunk && w.live).map(|(s, _)| s).collect();
        for op in failed {
            self.end_op(op, Err(GuestError::Io));
        }
        for seq in seqs {
            self.settle(seq);
        }
        self.advance();
    }

    /// A write was refused by a replica.
    pub(crate) fn write_refused(&mut self, drive: DriveId, version: Version, refusal: Refusal) {
        let Some(&d) = self.drive_ix.get(&drive) else { return };
        if version.epoch != self.epoch {
            return;
        }
        let Some(w) = self.window.get(version.seq) else { return };
        let chunk = w.chunk;
        let Some(slot) = self.chunks[chunk as usize].slot_of(d) else { return };
        if w.sent & bit(slot) == 0 || w.acked & bit(slot) != 0 {
            return;
        }
        let required = self.chunks[chunk as usize].required & bit(slot) != 0;
        match refusal {
            Refusal::OldEpoch => self.give_up(CloseReason::Fenced),
            Refusal::OldConnection | Refusal::Closing => {}
            Refusal::DriveNotConfirmed => self.set_serving(d, false),
            Refusal::NoSpace => self.no_space(version.seq, slot),
            _ if !required => self.end_attempt_of(chunk, slot),
            Refusal::NoDrive | Refusal::DriveFailed => self.drives[d].failed = true,
            _ => self.lacks(chunk, slot),
        }
        self.dirty = true;
    }

    /// A target that is about to be promoted may be required already: it is let go first.
    fn no_space(&mut self, seq: u64, slot: usize) {
        let Some(w) = self.window.get(seq) else { return };
        let chunk = w.chunk;
        let target = self.target_of(chunk).is_some_and(|(t, step)| t == slot && step < Step::Proposed);
        if target || self.chunks[chunk as usize].required & bit(slot) == 0 {
            return self.end_attempt_of(chunk, slot);
        }
        if let Some(w) = self.window.get(seq) {
            if self.bugs.has(|b| b.full_stays) {
                w.acked |= bit(slot);
                self.settle(seq);
                return;
            }
            w.refused |= bit(slot);
            w.retried &= !bit(slot);
        }
        self.judge_refused(seq);
    }

    /// Section 4, Space: once sent, a write is applied by all in-sync replicas, or those that refused are marked
    /// stale, or it is undone where it was applied. Here: if all refused nothing is applied, and the guest gets
    /// the error; otherwise those that refused are marked stale. Rather than leave fewer than `min_in_sync` it waits for space;
    /// so does what an opening rewrites, which is no guest's to hear of, and must be equal everywhere before anything is served.
    /// True: the session opens afresh.
    fn judge_refused(&mut self, seq: u64) -> bool {
        let min = u32::from(self.attached.min_in_sync);
        let Some(w) = self.window.get(seq) else { return false };
        let chunk = w.chunk;
        let c = &self.chunks[chunk as usize];
        let required = c.required;
        // Who is not required any more (a target that was let go) decides nothing.
        let refused = w.refused & required;
        if refused == 0 {
            return false;
        }
        let all = refused & !w.retried == required;
        let have = slots(c.inter & w.acked).filter(|&s| !c.slots[s].lacking).fold(0, |m, s| m | bit(s));
        let few = c.nodes(have) < min;
        // Nobody is dropped on the word of members in doubt (`evidence`).
        let believed = |s: usize| self.attached.loss_accepted || !self.in_doubt(chunk, s);
        let stay = slots(c.inter & !refused).filter(|&s| !c.slots[s].lacking).fold(0, |m, s| m | bit(s));
        if self.phase == Phase::Rewriting && (c.nodes(stay) < min || !slots(stay).any(believed)) {
            self.rewrites_refused = true;
            for s in slots(refused) {
                let drive = self.chunks[chunk as usize].slots[s].drive;
                self.drives[drive].full_until = self.now + REWRITE_AGAIN;
            }
            self.open_afresh();
            return true;
        }
        let w = self.window.get(seq).expect("seen above");
        if all {
            // a target may have it: it is not in-sync, and what it holds beyond its source is pulled over
            let sent = w.sent;
            w.acked = sent;
            let op = w.op.take();
            if let Some((slot, _)) = self.target_of(chunk) {
                self.end_attempt_of(chunk, slot);
            }
            if let Some(op) = op {
                self.end_op(op, Err(GuestError::NoSpace));
            }
            self.settle(seq);
            self.advance();
        } else if w.acked != 0 && few && self.phase != Phase::Rewriting {
            for s in slots(refused) {
                let drive = self.chunks[chunk as usize].slots[s].drive;
                self.drives[drive].full_until = self.now + REWRITE_AGAIN;
            }
            self.space_waited = true;
        } else if w.acked != 0 {
            for s in slots(refused) {
                let before = self.chunks[chunk as usize].slots[s];
                self.lacks(chunk, s);
                self.chunks[chunk as usize].slots[s].only_full = before.only_full || !before.lacking;
            }
        }
        false
    }

    /// Writes that some replica has, and too many others had no space for, are sent there again.
    pub(crate) fn retry_refused(&mut self) {
        if !self.space_waited {
            return;
        }
        let refused = self.window.iter().filter(|(_, w)| w.waits_for_space());
        let refused: Vec<(u64, u32, Mask)> =
            refused.map(|(seq, w)| (seq, w.chunk, w.refused & !w.retried)).collect();
        self.space_waited = !refused.is_empty();
        let full: Vec<bool> = self.drives.iter().map(|d| d.full_until > self.now).collect();
        for (seq, chunk, mask) in refused {
            for slot in slots(mask) {
                let drive = self.chunks[chunk as usize].slots[slot].drive;
                if full[drive] || !self.linked(drive) {
                    continue;
                }
                self.drives[drive].full_until = self.now + REWRITE_AGAIN;
                self.window.get(seq).expect("listed above").retried |= bit(slot);
                self.transmit(seq, slot);
            }
        }
    }

    /// The chunks in which a write waits for space on this drive. Until it has some, it acknowledges no such write, and
    /// flushed(d) stays below it.
    pub(crate) fn starved(&self, drive: usize) -> impl Iterator<Item = u32> + '_ {
        let writes = self.window.iter().take_while(|_| self.space_waited).map(|(_, w)| w);
        let here = move |w: &Sent| {
            self.chunks[w.chunk as usize].slot_of(drive).is_some_and(|s| w.refused & bit(s) != 0)
        };
        writes.filter(move |w| w.waits_for_space() && here(w)).map(|w| w.chunk)
    }
}
