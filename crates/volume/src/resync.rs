//! A replica comes back, or a new one is placed (5.3): the session's side of an attempt. The target does the
//! comparing and pulling.

use crate::event::{Leases, Notice};
use crate::fanout::Sent;
use crate::members::{Mask, Slot, bit, slots};
use crate::session::{Asked, Phase, Session, What};
use proto::control::{ChangeCause, MetaRequest};
use proto::message::{self, ChunkRecord, Request};
use proto::{ChunkIndex, ConfigNumber, MemberState, Place, ProcessNumber, Refusal, Span, Time};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Step {
    Begun,
    /// The target has stored the epoch; v0 is fixed: it is sent every write from there on.
    Ready,
    Listed,
    /// Everything is pulled; no write is answered any more without the target.
    Pulled,
    /// (1): it has every write that was answered. Now a flush must cover everything up to here.
    Required,
    Proposed,
}

#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub number: u64,
    pub chunk: u32,
    pub target: usize,
    place: Place,
    source: usize,
    configuration: ConfigNumber,
    source_process: ProcessNumber,
    episode: u64,
    pub step: Step,
    v0: u64,
    /// When it got its first write.
    pub ready: Time,
    pub need: u64,
    /// A flush of the target that began since it is required, and what it covered when done.
    pub note: Option<(u64, u64)>,
    pub flushed: Option<u64>,
    moved: u64,
    left: Option<u64>,
    heard: Time,
    /// The target has no record: whether it shall have one is what metad answers to a question after this one.
    unknown: Option<u64>,
}

impl Attempt {
    pub fn awaits_flush(&self) -> bool {
        self.step == Step::Required && self.flushed.is_none_or(|f| f < self.need)
    }
}

/// What all attempts of this session have done.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub moved: u64,
    pub rate: u64,
    measured: Time,
    measured_moved: u64,
}

/// Attempts at once: guest I/O first.
const PARALLEL_IDLE: usize = 8;
const PARALLEL_BUSY: usize = 2;
/// Chunks looked at per round.
const SCAN: usize = 256;
const RETRY: Span = Span::millis(200);
const RETRY_FAILED: Span = Span::secs(1);
const RETRY_FULL: Span = Span::secs(5);
/// Attempts that meet a bad block before what is lost is taken for lost.
const MEND_TRIES: u8 = 5;
/// A target that says nothing for so long.
const SILENT: Span = Span::secs(30);
/// What metad calls down is believed for so long, where a resync waits for it.
const DOWN_BELIEVED: Span = Span::secs(5);

impl Session {
    /// Of the attempt of a chunk: who must acknowledge, and who is sent writes.
    pub(crate) fn target_masks(&self, chunk: u32) -> (Mask, Mask) {
        let Some(a) = self.attempts.get(&chunk) else { return (0, 0) };
        let early = self.bugs.has(|b| b.promote_early);
        let demanded = if a.step >= Step::Pulled && !early { bit(a.target) } else { 0 };
        (demanded, if a.step >= Step::Ready { bit(a.target) } else { 0 })
    }

    pub(crate) fn target_of(&self, chunk: u32) -> Option<(usize, Step)> {
        self.attempts.get(&chunk).map(|a| (a.target, a.step))
    }

    /// Moves every attempt as far as it can go, and begins others.
    pub(crate) fn push_resync(&mut self, leases: &dyn Leases) {
        if self.phase != Phase::Serving {
            return;
        }
        for chunk in self.attempts.keys().copied().collect::<Vec<_>>() {
            self.push_attempt(chunk, leases);
        }
        self.begin_attempts();
        self.measure();
    }

    fn push_attempt(&mut self, chunk: u32, leases: &dyn Leases) {
        let Some(a) = self.attempts.get(&chunk) else { return };
        let (step, target, source, v0, number) = (a.step, a.target, a.source, a.v0, a.number);
        let of_chunk = |w: &Sent| w.live && w.chunk == chunk;
        match step {
            Step::Ready => {
                // What is listed has all that the target is not sent: the source has acknowledged every write < v0. Others may
                // be silent; they are not waited for, for it may take the target's word to drop them. (Zeroes: see `send_zeroes`.)
                let listed = |w: &Sent| {
                    w.acked & bit(source) != 0 && (w.done || !w.is_zero() || w.sent & bit(target) != 0)
                };
                let clear = self.chunks[chunk as usize].in_flight == 0
                    || self.window.iter().all(|(seq, w)| !of_chunk(w) || seq >= v0 || listed(w));
                if clear || self.bugs.has(|b| b.list_early) {
                    self.list(chunk);
                } else if self.is_starved(chunk, source) {
                    self.drop_attempt(chunk);
                }
            }
            Step::Pulled => {
                let has_all = self.chunks[chunk as usize].in_flight == 0
                    || self.window.iter().all(|(_, w)| !of_chunk(w) || !w.done || w.acked & bit(target) != 0);
                if self.bugs.has(|b| b.promote_early) {
                    return self.promote(chunk);
                }
                if has_all {
                    let need = self.seq;
                    let a = self.attempts.get_mut(&chunk).expect("just seen");
                    (a.step, a.need) = (Step::Required, need);
                    self.flush_dirty = true;
                }
            }
            Step::Required => {
                let a = &self.attempts[&chunk];
                let drive = self.chunks[chunk as usize].slots[target].drive;
                let leased = self.lease_held(drive, leases);
                let flushed = !a.awaits_flush() || self.bugs.has(|b| b.flush_misses_target);
                let flushed = flushed && self.others_have_flushed(chunk, a.need);
                let ready = self.linked(drive) && flushed && leased && self.knows_size(drive);
                if ready && self.chunks[chunk as usize].undecided.is_none() {
                    self.promote(chunk);
                }
            }
            Step::Begun | Step::Listed if self.now.since(self.attempts[&chunk].heard) > SILENT => {
                self.attempt_failed(number, Refusal::Closing);
            }
            Step::Begun | Step::Listed | Step::Proposed => {}
        }
    }

    /// The members beside the target flush too before it is promoted: where it has nothing, because they had zeroed it, a loss
    /// of power must not bring back on them what was there before. Nothing would tell who is right. One that does not answer
    /// is not waited for, if another has flushed (and could tell): it may be that only the target's word lets it be dropped.
    /// Nor is one on which a write waits for space: that write may wait for the target. It may stay, though; so must who could tell.
    fn others_have_flushed(&self, chunk: u32, upto: u64) -> bool {
        let silent = |d: usize| !self.linked(d) || self.drives[d].overdue;
        let flushed = |d: usize| !self.lacks_flush(d, upto);
        let tells = |s: &Slot| s.state == MemberState::InSync && flushed(s.drive);
        let witnessed = self.chunks[chunk as usize].members().any(|(_, s)| tells(s));
        let excused = |d: usize| silent(d) || (witnessed && self.starved(d).next().is_some());
        self.beside_target(chunk).any(flushed) && self.beside_target(chunk).all(|d| flushed(d) || excused(d))
    }
    pub(crate) fn beside_target(&self, chunk: u32) -> impl Iterator<Item = usize> + '_ {
        let c = &self.chunks[chunk as usize];
        let target = self.attempts.get(&chunk).map_or(0, |a| bit(a.target));
        slots(c.required & !target).map(|s| c.slots[s].drive)
    }
    pub(crate) fn lacks_flush(&self, drive: usize, upto: u64) -> bool {
        self.flushed_to(drive) < self.version(upto)
    }

    fn list(&mut self, chunk: u32) {
        let now = self.now;
        let a = self.attempts.get_mut(&chunk).expect("its attempt");
        (a.step, a.heard) = (Step::Listed, now);
        let (number, target) = (a.number, a.target);
        let drive = self.chunks[chunk as usize].slots[target].drive;
        let token = self.ask(drive, What::List { chunk, number });
        self.send_slot(chunk, target, token, Request::AttemptList { number });
    }

    fn promote(&mut self, chunk: u32) {
        let a = self.attempts.get_mut(&chunk).expect("its attempt");
        a.step = Step::Proposed;
        let (number, target) = (a.number, a.target);
        self.propose(chunk, target, Some(MemberState::InSync), ChangeCause::Promoted(number), vec![]);
    }

    /// Begins attempts, and lets go of members that leave.
    fn begin_attempts(&mut self) {
        if self.seal.bars_attempts() && !self.bugs.has(|b| b.seal_leaves_attempt) {
            return;
        }
        let most = if self.requests.is_empty() { PARALLEL_IDLE } else { PARALLEL_BUSY };
        let from = self.scan_from;
        let around: Vec<u32> =
            self.degraded.range(from..).chain(self.degraded.range(..from)).copied().take(SCAN).collect();
        for chunk in around {
            self.scan_from = chunk;
            if self.attempts.len() >= most {
                return;
            }
            let c = &self.chunks[chunk as usize];
            if c.undecided.is_some() || self.attempts.contains_key(&chunk) {
                continue;
            }
            if c.is_whole(self.attached.copies) {
                let leaving =
                    c.members().find(|(_, s)| s.state == MemberState::Leaving).map(|(slot, _)| slot);
                if let Some(slot) = leaving {
                    self.propose(chunk, slot, None, ChangeCause::Left, vec![]);
                }
                continue;
            }
            self.begin_attempt(chunk);
        }
        self.scan_from = self.scan_from.wrapping_add(1);
    }

    /// One that metad calls down, though it can be reached, that owes an answer, or was too slow a while ago, is left alone unless
    /// writes wait for it: it
    /// may fall again. One whose node has the chunk already would be no further copy: it goes, and another takes its place
    /// elsewhere.
    fn target_for(&self, chunk: u32) -> Option<usize> {
        let c = &self.chunks[chunk as usize];
        let short = c.nodes(c.set) < u32::from(self.attached.min_in_sync);
        let steady = |drive: usize| {
            let d = &self.drives[drive];
            short || !(d.overdue || d.slow_until > self.now || self.down.contains(&d.id))
        };
        c.members()
            .find(|(_, s)| {
                s.state == MemberState::Stale
                    && self.linked(s.drive)
                    && s.retry <= self.now
                    && steady(s.drive)
                    && !c.is_beside(s)
            })
            .map(|(i, _)| i)
    }

    /// An answer of metad can be older than the news that came before it. So a drive that can be reached, and is called
    /// down, is asked about again: else nothing would ever say that it is up.
    fn ask_if_still_down(&mut self, chunk: u32) {
        if self.now.since(self.down_heard) < DOWN_BELIEVED {
            return;
        }
        let held_back = |s: &Slot| {
            s.state == MemberState::Stale
                && self.linked(s.drive)
                && self.down.contains(&self.drives[s.drive].id)
        };
        if self.chunks[chunk as usize].members().any(|(_, s)| held_back(s)) {
            self.down_heard = self.now;
            self.to_ask.insert(chunk);
        }
    }

    /// In-sync and not in doubt; spread over the members. Another attempt may take another one: the target may not reach the
    /// first.
    fn source_for(&self, chunk: u32) -> Option<usize> {
        let c = &self.chunks[chunk as usize];
        let good: Vec<usize> = slots(c.inter)
            .filter(|&s| {
                let d = c.slots[s].drive;
                self.linked(d) && !self.drives[d].doubt && !c.slots[s].lacking && !self.is_starved(chunk, s)
            })
            .collect();
        // Neighbours' attempts take turns, so the number's last bits say too little.
        let spread = self.attempt_number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
        good.get(usize::try_from(spread).expect("31 bits") % good.len().max(1)).copied()
    }

    /// It lacks a write of the chunk for want of space: it cannot be listed.
    fn is_starved(&self, chunk: u32, slot: usize) -> bool {
        self.starved(self.chunks[chunk as usize].slots[slot].drive).any(|c| c == chunk)
    }

    /// Attempt after attempt has met a bad block, though whoever has it whole could have mended it meanwhile. The rest must not be
    /// lost with it, nor must the chunk's writes wait for ever for a second copy.
    fn is_lossy(&self, chunk: u32) -> bool {
        self.spoiled.get(&chunk).is_some_and(|met| *met >= MEND_TRIES)
    }

    fn begin_attempt(&mut self, chunk: u32) {
        let Some(target) = self.target_for(chunk) else { return self.ask_if_still_down(chunk) };
        let Some(source) = self.source_for(chunk) else { return };
        let c = &self.chunks[chunk as usize];
        let process = |slot: usize| self.nodes[self.drives[c.slots[slot].drive].node].process;
        let (Some(source_process), Some(target_process)) = (process(source), process(target)) else { return };
        self.attempt_number += 1;
        let (drive, place) = (c.slots[target].drive, c.slots[target].place);
        let number = self.attempt_number;
        let state = Attempt {
            number,
            chunk,
            target,
            place,
            source,
            configuration: c.number,
            source_process,
            episode: self.drives[drive].episode,
            step: Step::Begun,
            v0: 0,
            ready: self.now,
            need: 0,
            note: None,
            flushed: None,
            moved: 0,
            left: None,
            heard: self.now,
            unknown: None,
        };
        self.attempts.insert(chunk, state);
        self.ask_to_begin(chunk, target_process);
        self.notice(Notice::ResyncStarted { chunk: ChunkIndex(chunk), target: place.drive });
    }

    /// Tells the target what it is to do.
    fn ask_to_begin(&mut self, chunk: u32, target_process: ProcessNumber) {
        let a = &self.attempts[&chunk];
        let (number, target) = (a.number, a.target);
        let c = &self.chunks[chunk as usize];
        let attempt = message::Attempt {
            number,
            epoch: self.epoch,
            chunk: ChunkIndex(chunk),
            configuration: c.number,
            generation: self.generation,
            views: self.attached.views.kept.below(self.generation),
            head: self.attached.views.named,
            source: c.slots[a.source].place,
            source_process: a.source_process,
            target: a.place,
            target_process,
            lossy: self.is_lossy(chunk),
            size: self.recorded().size,
        };
        let drive = c.slots[target].drive;
        // A growth counts as known there only by an answer (`knows_size`).
        if self.grown().is_none() {
            self.drives[drive].size = attempt.size;
        }
        let token = self.ask(drive, What::Begin { chunk, number });
        self.send_slot(chunk, target, token, Request::AttemptBegin { attempt });
    }

    fn attempt(&mut self, chunk: u32, number: u64) -> Option<&mut Attempt> {
        let now = self.now;
        let a = self.attempts.get_mut(&chunk).filter(|a| a.number == number)?;
        a.heard = now;
        Some(a)
    }

    /// The target has stored epoch and marks: v0 is the next version.
    pub(crate) fn attempt_ready(&mut self, chunk: u32, number: u64) {
        let (v0, now) = (self.seq + 1, self.now);
        let Some(a) = self.attempt(chunk, number).filter(|a| a.step == Step::Begun) else { return };
        (a.step, a.v0, a.ready) = (Step::Ready, v0, now);
        let target = a.target;
        self.recompute(chunk);
        self.send_zeroes(chunk, target);
    }

    /// Zeroes that not all members have acknowledged: a source that has them has nothing there that could be listed. So the
    /// target is sent them too, whatever their version. Else nothing on it would tell a later session that it is newer there
    /// than a member that never got them. Nothing overlaps them while their operation lives; without one they are waited for.
    fn send_zeroes(&mut self, chunk: u32, target: usize) {
        let unanswered = |w: &Sent| w.live && !w.done && w.chunk == chunk && w.is_zero() && w.op.is_some();
        let mut again = vec![];
        for (seq, w) in self.window.iter_mut().filter(|(_, w)| unanswered(w)) {
            w.sent |= bit(target);
            again.push(seq);
        }
        again.into_iter().for_each(|seq| self.transmit(seq, target));
    }

    /// A placement that was never made: its record first. Or one that is gone, with its volume perhaps, and nobody has told us:
    /// a record made then would be nobody's, and no order to erase it would come again. So metad is asked. What it orders
    /// after its answer the target's process knows, and refuses the record (a new process ends the attempt).
    fn ask_for_record(&mut self, chunk: u32, number: u64) {
        let before = self.next_token;
        let Some(a) = self.attempt(chunk, number) else { return };
        a.unknown = Some(before);
        let chunks = vec![ChunkIndex(chunk)];
        let request = MetaRequest::Chunks { branch: self.branch, epoch: self.epoch, chunks };
        self.ask_metad(Asked::Chunks(vec![chunk]), request);
    }

    /// metad has answered a question about this chunk, and its configuration is the one that the attempt began with.
    pub(crate) fn confirmed(&mut self, chunk: u32, question: u64) {
        let Some(a) = self.attempts.get_mut(&chunk) else { return };
        if a.unknown.take_if(|before| question > *before).is_some() && a.step == Step::Begun {
            let number = a.number;
            self.make_record(chunk, number);
        }
    }

    /// Never for a member that Raft calls in-sync.
    fn make_record(&mut self, chunk: u32, number: u64) {
        let Some(target) = self.attempt(chunk, number).map(|a| a.target) else { return };
        let c = &self.chunks[chunk as usize];
        let s = c.slots[target];
        assert!(s.state == MemberState::Stale, "no session creates a record that Raft calls in-sync");
        let record = ChunkRecord {
            chunk: ChunkIndex(chunk),
            incarnation: s.place.incarnation,
            configuration: c.configuration(),
        };
        let info = self.branch_info();
        let token = self.ask(s.drive, What::Record { chunk, number });
        self.send_drive(s.drive, token, Request::Create { info, chunks: vec![record] });
    }

    pub(crate) fn record_made(&mut self, chunk: u32, number: u64) {
        let Some(target) = self.attempt(chunk, number).map(|a| a.target) else { return };
        let drive = self.chunks[chunk as usize].slots[target].drive;
        if let Some(target_process) = self.nodes[self.drives[drive].node].process {
            self.ask_to_begin(chunk, target_process);
        }
    }

    pub(crate) fn attempt_refused(&mut self, chunk: u32, number: u64, refusal: Refusal) {
        let Some(step) = self.attempt(chunk, number).map(|a| a.step) else { return };
        if refusal == Refusal::UnknownReplica && step == Step::Begun {
            self.ask_for_record(chunk, number);
        } else if step < Step::Proposed {
            self.attempt_failed(number, refusal);
        }
    }

    pub(crate) fn attempt_failed(&mut self, number: u64, refusal: Refusal) {
        let Some(a) = self.attempts.values().find(|a| a.number == number && a.step < Step::Proposed) else {
            return;
        };
        let (chunk, target) = (a.chunk, a.target);
        self.drop_attempt(chunk);
        if refusal == Refusal::BadBlock {
            let met = self.spoiled.entry(chunk).or_default();
            *met = met.saturating_add(1);
        }
        if refusal == Refusal::UnknownView {
            // what the source keeps is not what this session takes for kept
            self.views_in_question();
        }
        let wait = if refusal == Refusal::NoSpace { RETRY_FULL } else { RETRY_FAILED };
        self.chunks[chunk as usize].slots[target].retry = self.now + wait;
    }

    pub(crate) fn progress(&mut self, number: u64, left: u64, moved: u64) {
        let now = self.now;
        if let Some(a) = self.attempts.values_mut().find(|a| a.number == number) {
            (a.left, a.moved, a.heard) = (Some(left), moved, now);
        }
    }

    /// Everything is pulled. Promotion counts as the target's acknowledgement of every write < v0.
    pub(crate) fn pulled(&mut self, number: u64, moved: u64) {
        let Some(a) = self.attempts.values_mut().find(|a| a.number == number && a.step == Step::Listed)
        else {
            return;
        };
        (a.step, a.moved, a.left) = (Step::Pulled, moved, Some(0));
        let (chunk, target, v0) = (a.chunk, a.target, a.v0);
        self.spoiled.remove(&chunk);
        if !self.bugs.has(|b| b.promote_early) {
            for (seq, w) in self.window.iter_mut().filter(|(_, w)| w.live && w.chunk == chunk) {
                if seq < v0 && w.sent & bit(target) == 0 {
                    w.sent |= bit(target);
                    w.acked |= bit(target);
                }
            }
        }
        self.recompute(chunk);
    }

    /// Ends an attempt whose promotion is not proposed.
    pub(crate) fn drop_attempt(&mut self, chunk: u32) {
        if self
            .attempts
            .get(&chunk)
            .is_none_or(|a| a.step == Step::Proposed && !self.bugs.has(|b| b.take_error_as_unchanged))
        {
            return;
        }
        if let Some(a) = self.attempts.remove(&chunk) {
            // The target does not answer for what it was told to end.
            self.pending.retain(|_, p| !matches!(p.what, What::List { number, .. } if number == a.number));
            self.end_attempt(&a);
            self.chunks[chunk as usize].slots[a.target].retry = self.now + RETRY;
            self.recompute(chunk);
        }
    }

    fn end_attempt(&mut self, a: &Attempt) {
        self.resync.moved += a.moved;
        let s = &self.chunks[a.chunk as usize].slots[a.target];
        if !s.vacant && s.place == a.place {
            self.send_slot(a.chunk, a.target, 0, Request::AttemptEnd { number: a.number });
        }
    }

    pub(crate) fn end_attempt_of(&mut self, chunk: u32, slot: usize) {
        if let Some(a) = self.attempts.get(&chunk).filter(|a| a.target == slot) {
            let number = a.number;
            self.attempt_failed(number, Refusal::NoSpace);
        }
    }

    /// The connection to a target's drive broke, or the drive did.
    pub(crate) fn target_lost(&mut self, drive: usize) {
        self.drop_attempts(|s, a| s.chunks[a.chunk as usize].slots[a.target].drive == drive);
    }

    /// A target that is required holds up flushes: one that does not serve, or does not flush, is let go.
    pub(crate) fn watch_targets(&mut self, not_flushing: &[usize]) {
        let stuck = |a: &&Attempt| {
            let drive = self.chunks[a.chunk as usize].slots[a.target].drive;
            !self.linked(drive) || not_flushing.contains(&drive)
        };
        let stuck: Vec<u64> = self.attempts.values().filter(stuck).map(|a| a.number).collect();
        for number in stuck {
            self.attempt_failed(number, Refusal::Closing);
        }
    }

    /// The source's process is another one.
    pub(crate) fn source_restarted(&mut self, node: usize) {
        let process = self.nodes[node].process;
        self.drop_attempts(|s, a| {
            let at = s.drives[s.chunks[a.chunk as usize].slots[a.source].drive].node;
            at == node && Some(a.source_process) != process
        });
    }

    pub(crate) fn doubt_of_drive(&mut self, drive: usize) {
        self.drop_attempts(|s, a| {
            let c = &s.chunks[a.chunk as usize];
            c.slots[a.source].drive == drive || c.slots[a.target].drive == drive
        });
    }

    fn drop_attempts(&mut self, which: impl Fn(&Session, &Attempt) -> bool) {
        let void: Vec<u32> = self.attempts.values().filter(|a| which(self, a)).map(|a| a.chunk).collect();
        for chunk in void {
            self.drop_attempt(chunk);
        }
    }

    /// The chunk has another configuration: the attempt is over, promoted or not.
    pub(crate) fn configuration_taken(&mut self, chunk: u32) {
        let Some(a) = self.attempts.remove(&chunk) else { return };
        let c = &self.chunks[chunk as usize];
        assert!(a.configuration < c.number, "a number that is taken up is a newer one");
        let s = c.slots[a.target];
        let promoted =
            a.step == Step::Proposed && !s.vacant && s.place == a.place && s.state != MemberState::Stale;
        self.end_attempt(&a);
        if !promoted {
            self.chunks[chunk as usize].slots[a.target].retry = self.now + RETRY;
            return;
        }
        let (drive, target) = (s.drive, s.place.drive);
        let slot = &mut self.chunks[chunk as usize].slots[a.target];
        (slot.lacking, slot.lost) = (false, false);
        // 5.6: it ends the doubt with which the attempt began
        slot.healed = a.episode;
        self.notice(Notice::Promoted { chunk: ChunkIndex(chunk), target, bytes_moved: a.moved });
        self.end_doubt_if_healed(drive);
    }

    /// Doubt of a drive ends when all its replicas have been resynced since.
    pub(crate) fn end_doubt_if_healed(&mut self, drive: usize) {
        if !self.drives[drive].doubt || !self.serving() {
            return;
        }
        let healed = self.drives[drive].chunks.iter().all(|&chunk| {
            let c = &self.chunks[chunk as usize];
            c.slot_of(drive).is_none_or(|s| c.set & bit(s) != 0 && !self.in_doubt(chunk, s))
        });
        if healed {
            let token = self.ask(drive, What::EndDoubt);
            self.send_drive(drive, token, Request::EndDoubt);
        }
    }

    fn measure(&mut self) {
        let p = &mut self.resync;
        let span = self.now.since(p.measured);
        if span >= Span::secs(1) {
            let moved = p.moved + self.attempts.values().map(|a| a.moved).sum::<u64>();
            let new = u128::from(moved.saturating_sub(p.measured_moved));
            p.rate = u64::try_from(new * 1_000_000_000 / u128::from(span.0.max(1))).unwrap_or(u64::MAX);
            (p.measured, p.measured_moved) = (self.now, moved);
        }
    }

    /// Bytes still to compare or move, and bytes moved.
    pub(crate) fn resync_bytes(&self) -> (u64, u64) {
        let chunk = self.geometry.chunk_bytes().min(self.geometry.size);
        let waiting = self
            .degraded
            .iter()
            .filter(|&&c| {
                !self.attempts.contains_key(&c) && self.chunks[c as usize].count(MemberState::Stale) > 0
            })
            .count() as u64;
        let left = self.attempts.values().map(|a| a.left.unwrap_or(chunk)).sum::<u64>();
        (left + waiting * chunk, self.resync.moved + self.attempts.values().map(|a| a.moved).sum::<u64>())
    }

    /// Something could be resynced or let go, now or as soon as a time has passed.
    pub(crate) fn resync_wanted(&self) -> bool {
        self.serving()
            && self.degraded.iter().any(|&chunk| {
                let c = &self.chunks[chunk as usize];
                let whole = c.is_whole(self.attached.copies);
                let leaving = c.count(MemberState::Leaving) > 0;
                (whole && leaving)
                    || (!whole
                        && c.members().any(|(_, s)| {
                            s.state == MemberState::Stale && self.linked(s.drive) && !c.is_beside(s)
                        }))
            })
    }
}
