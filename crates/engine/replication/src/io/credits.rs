//! Reserves space on the drives before a write is sent (`docs/internals/consistency.md#full-drives`).
//!
//! If one replica applied a write and another had no space for it, the full one would have to be dropped. So
//! the session calls [`Credits::reserve`] just before it sends a write, and a full drive fails the write
//! before any replica has it.
//!
//! A *credit* is a drive's promise of one free extent (64 KiB). The session keeps a stock of credits per
//! drive, and each write carries one for each of its replicas. When a stock is empty, the session *probes*
//! the drive: it asks whether this particular range can be written. An overwrite may need no new space, but
//! only within the same *generation*, the interval between two snapshots. If the probe fails, metad may still
//! be able to free some space.
//!
//! A request that spans several extents would be stored in part if only some of its operations found space. Unless the
//! stocks cover it, it therefore begins with a *trial*: a probe for its whole range in each chunk, which reserves nothing.
//!
//! Zero writes carry no credits. They need space only where they hide data of a snapshot or a parent. If that
//! is possible, they are always probed, and the drive reserves the space until the write arrives.

use super::op::{Op, OpKind};
use super::shortage::Shortages;
use super::zeroes::zeroes_take_space;
use crate::context::{Context, Phase, TICK};
use crate::index::{DriveIx, OpId, SlotSet, Table};
use crate::rpc::Purpose;
use proto::bugs::Bug;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{Request, SpaceProbe};
use proto::{DriveId, Generation, Refusal, Span, Time};

/// The range of the number of credits per refill. In a new generation every write takes a new extent.
const BATCH_MIN: u32 = 256;
const BATCH_MAX: u32 = 4096;
/// The batch doubles if the previous refill was more recent than this.
const GROW_WITHIN: Span = Span::millis(50);
/// The batch halves if the previous refill was longer ago than this.
const SHRINK_AFTER: Span = Span::secs(2);
/// The delay before a drive that granted no credits gets another refill request.
const FULL_RETRY: Span = Span::secs(1);
/// How often a write probes while a drive is freeing space. The drive holds each probe for half a second,
/// which adds up to 10 s: a third of a Linux guest's I/O timeout.
const MAX_PROBES: u8 = 20;
/// After a write has used up its probes, other writes probe only once, because their waits would add up. This
/// lasts until no write has failed that way for this long.
const FAIL_FAST_FOR: Span = Span::secs(2);
/// The longest time for which a write waits while metad frees space.
const SHORTAGE_WAIT_MAX: Span = Span::secs(120);

/// The space reserved for one operation, and the state of its probes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reservation {
    /// The replicas for which the operation holds a credit.
    credits: SlotSet,
    /// The generation for which a probe has shown that the write needs no further credits.
    cleared_for: Option<Generation>,
    /// The generation that the current probe is about, and the number of responses still expected.
    probing: Generation,
    outstanding: u32,
    /// A required drive has no space.
    no_space: bool,
    /// A required drive is still freeing space.
    space_pending: bool,
    /// The number of probes that ended with `space_pending`.
    deferrals: u8,
    /// A drive did not take part in the current probe, so it must be repeated.
    incomplete: bool,
    /// The replicas that had no space in the current probe.
    full: SlotSet,
    /// When the write first would have failed for lack of space.
    short_since: Option<Time>,
}

/// A drive's response to a probe.
pub(crate) enum ProbeResponse {
    /// `allocated` means that the range can be written without a new extent.
    Credits {
        granted: u32,
        allocated: bool,
    },
    Refused(Refusal),
    /// No response will arrive.
    Lost,
}

/// The state of an operation after a response to its probe.
pub(crate) enum ProbeOutcome {
    Waiting,
    Cleared,
    NoSpace,
}

#[derive(Clone, Debug, Default)]
struct Stock {
    credits: u32,
    /// The size and the time of the last refill request.
    batch: u32,
    requested_at: Time,
    refilling: bool,
}

/// The stocks of all drives, and the writes that wait for space.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credits {
    stocks: Table<DriveIx, Stock>,
    /// Operations that wait for a refill or for another probe, and the earliest time to retry them.
    waiting: Vec<OpId>,
    retry_after: Time,
    fail_fast_until: Time,
    shortages: Shortages,
}

impl Credits {
    /// Reserves space for a write, and returns the replicas for which it carries a credit. Returns `None` if
    /// the operation must wait, either for a probe or in [`take_waiting`](Self::take_waiting).
    pub fn reserve(&mut self, cx: &mut Context, id: OpId, op: &mut Op) -> Option<SlotSet> {
        let chunk = op.piece.chunk;
        let required = cx.members[chunk].required;
        // A probe from before a snapshot is void, because the first write after it takes a new extent.
        let cleared = op.space.cleared_for == Some(cx.generation);

        if matches!(op.kind, OpKind::Zero) {
            if cleared || !zeroes_take_space(cx) {
                return Some(SlotSet::EMPTY);
            }
            self.probe(cx, id, op, required);
            return None;
        }

        if matches!(op.kind, OpKind::Trial) {
            let range = op.piece.range;
            let extents = range.end().div_ceil(BLOCKS_PER_EXTENT) - range.extent();
            let lacking =
                cx.members[chunk].select(required, |replica| self.stocks[replica.drive].credits < extents);
            if cleared || lacking.is_empty() {
                return Some(SlotSet::EMPTY);
            }
            self.probe(cx, id, op, lacking);
            return None;
        }

        // A resync target gets a credit if there is one, but the guest does not wait for that.
        self.take_from_stocks(cx, op);
        let missing = required - op.space.credits;
        if missing.is_empty() || cleared {
            return Some(op.space.credits);
        }

        if cx.members[chunk].replicas(missing).any(|replica| self.stocks[replica.drive].refilling) {
            self.waiting.push(id);
        } else {
            self.probe(cx, id, op, missing);
        }
        None
    }

    /// Gives the write a credit for each replica for which it has none, as far as the stocks last.
    fn take_from_stocks(&mut self, cx: &mut Context, op: &mut Op) {
        let chunk = op.piece.chunk;
        for slot in (cx.members[chunk].fanout - op.space.credits).iter() {
            let drive = cx.members[chunk][slot].drive;
            let stock = &mut self.stocks[drive];
            if stock.credits > 0 {
                stock.credits -= 1;
                op.space.credits.insert(slot);
            }

            // The refill is requested early, so that it can arrive before the stock is empty.
            if stock.credits < stock.batch.max(BATCH_MIN) * 3 / 8 {
                stock.refill(cx, drive);
            }
        }
    }

    /// Asks the reachable replicas among `slots` whether they have space for this write.
    fn probe(&mut self, cx: &mut Context, id: OpId, op: &mut Op, slots: SlotSet) {
        let reachable =
            cx.members[op.piece.chunk].select(slots, |replica| cx.peers.is_reachable(replica.drive));
        let zero = matches!(op.kind, OpKind::Zero);
        let wants_credit = !matches!(op.kind, OpKind::Zero | OpKind::Trial);
        for slot in reachable.iter() {
            let probe = Some(SpaceProbe {
                generation: cx.generation,
                range: op.piece.range,
                zero,
                optional: op.is_discard,
            });
            let request = Request::Credit { wanted: u32::from(wants_credit), probe };
            cx.call_replica(op.piece.chunk, slot, Purpose::Probe(id), request);
        }

        op.space.no_space = false;
        op.space.probing = cx.generation;
        op.space.outstanding = reachable.len();
        if reachable.is_empty() {
            self.waiting.push(id);
        } else if reachable != slots && op.space.deferrals > 0 {
            // The unreachable drive may be the one that had no space.
            op.space.incomplete = true;
            self.retry_after = cx.now + TICK;
        }
    }

    /// Handles one drive's response to a probe.
    pub fn probe_response(
        &mut self,
        cx: &mut Context,
        id: OpId,
        op: &mut Op,
        drive: DriveIx,
        response: ProbeResponse,
    ) -> ProbeOutcome {
        let chunk = op.piece.chunk;
        let space = &mut op.space;
        let slot = cx.members[chunk].slot_of(drive);
        let required = slot.is_some_and(|slot| cx.members[chunk].required.contains(slot));
        let is_full = match response {
            // A trial asks for no credit, so only a refusal fails it.
            ProbeResponse::Credits { granted: 0, allocated: false } => !matches!(op.kind, OpKind::Trial),
            ProbeResponse::Refused(Refusal::NoSpace | Refusal::SpacePending) => true,
            _ => false,
        };
        if is_full && let Some(slot) = slot {
            space.full.insert(slot);
        }

        match response {
            ProbeResponse::Credits { granted, .. } => {
                if let Some(slot) = slot
                    && (granted > 0 || (is_full && Bug::FullReplicaStaysInSync.fires()))
                {
                    space.credits.insert(slot);
                } else if is_full && required {
                    space.no_space = true;
                }
                // The write keeps one credit, unless its replica has left the chunk meanwhile.
                self.stocks[drive].credits += granted.saturating_sub(u32::from(slot.is_some()));
            }
            ProbeResponse::Refused(Refusal::NoSpace) => space.no_space = true,
            ProbeResponse::Refused(Refusal::SpacePending) => space.space_pending |= required,
            ProbeResponse::Refused(refusal) => {
                // The local drive responds synchronously, so an immediate retry would loop forever.
                space.incomplete = true;
                self.retry_after = cx.now + TICK;
                if refusal == Refusal::UnknownReplica
                    && let Some(slot) = slot
                {
                    cx.mark_deficient(chunk, slot);
                }
            }
            ProbeResponse::Lost => space.incomplete = true,
        }

        space.outstanding -= 1;
        if space.outstanding > 0 { ProbeOutcome::Waiting } else { self.end_probe(cx, id, op) }
    }

    /// Decides whether the write is sent, is probed again or fails, once all drives have responded to its
    /// probe.
    fn end_probe(&mut self, cx: &mut Context, id: OpId, op: &mut Op) -> ProbeOutcome {
        let is_freeing = std::mem::take(&mut op.space.space_pending);
        if is_freeing {
            self.count_deferral(cx, op);
        }

        let full = std::mem::take(&mut op.space.full);
        if op.space.no_space {
            self.ask_metad_for_space(cx, op, full);
        }

        let space = &mut op.space;
        let is_incomplete = std::mem::take(&mut space.incomplete);
        if is_incomplete || (is_freeing && !space.no_space) {
            self.waiting.push(id);
            cx.dirty = true;
            return ProbeOutcome::Waiting;
        }

        if space.no_space {
            for replica in cx.members[op.piece.chunk].replicas(space.credits) {
                self.refund(replica.drive);
            }
            return ProbeOutcome::NoSpace;
        }

        space.cleared_for = Some(space.probing);
        ProbeOutcome::Cleared
    }

    /// Counts a probe that found a drive still freeing space. Sets `no_space` if the write cannot wait any
    /// longer.
    fn count_deferral(&mut self, cx: &Context, op: &mut Op) {
        op.space.deferrals = op.space.deferrals.saturating_add(1);
        if op.space.deferrals >= MAX_PROBES || cx.now < self.fail_fast_until {
            op.space.no_space = true;
            self.fail_fast_until = cx.now + FAIL_FAST_FOR;
        }

        // A close, or the next client, waits for this write and cannot wait for all the probes.
        if op.cancelled || cx.phase >= Phase::Draining {
            op.space.no_space = true;
        }
    }

    /// Has a guest's write probed again, instead of failing, while metad may free space on the `full`
    /// replicas' drives.
    fn ask_metad_for_space(&mut self, cx: &mut Context, op: &mut Op, full: SlotSet) {
        let may_wait =
            op.request().is_some() && !op.is_discard && !op.cancelled && cx.phase == Phase::Serving;
        if !may_wait {
            return;
        }
        let short_since = *op.space.short_since.get_or_insert(cx.now);
        if cx.now.since(short_since) >= SHORTAGE_WAIT_MAX {
            return;
        }

        let chunk = &cx.members[op.piece.chunk];
        let drives: Vec<DriveId> =
            chunk.replicas(chunk.required & full).map(|replica| replica.location.drive).collect();
        if drives.is_empty() {
            return;
        }

        let should_wait = self.shortages.should_wait(cx, drives);
        if should_wait {
            op.space.incomplete = true;
            // Further writes must not postpone a retry that is already scheduled.
            if self.retry_after <= cx.now {
                self.retry_after = cx.now + TICK;
            }
        }
    }

    /// Handles metad's decision whether writes should wait for these drives. `None` means that it was
    /// unavailable.
    pub fn shortage_decided(&mut self, now: Time, drives: &[DriveId], wait: Option<bool>) {
        self.shortages.decided(now, drives, wait);
    }

    /// Handles the response to a refill request.
    pub fn refilled(&mut self, cx: &mut Context, drive: DriveIx, granted: u32) {
        self.stocks[drive].refilling = false;
        self.stocks[drive].credits += granted;
        cx.peers.set_ample_space(drive, granted >= BATCH_MIN);
        if granted == 0 {
            cx.peers.back_off(drive, cx.now + FULL_RETRY);
        }
    }

    /// Notes that a refill request in flight will get no response.
    pub fn refill_lost(&mut self, drive: DriveIx) {
        self.stocks[drive].refilling = false;
    }

    /// Returns an unused credit to the stock.
    pub fn refund(&mut self, drive: DriveIx) {
        self.stocks[drive].credits += 1;
    }

    /// Empties the stock. A drive forgets the credits it granted when it is fenced or its connection is
    /// replaced.
    pub fn invalidate(&mut self, drive: DriveIx) {
        self.stocks[drive].credits = 0;
    }

    /// Forgets the waiting operations, when the session ends.
    pub fn clear(&mut self) {
        self.waiting.clear();
    }

    /// Takes the waiting operations if it is time to try them again.
    pub fn take_waiting(&mut self, now: Time) -> Vec<OpId> {
        if now < self.retry_after { vec![] } else { std::mem::take(&mut self.waiting) }
    }
}

impl Stock {
    /// Requests more credits, in a batch that follows the rate at which they are used.
    fn refill(&mut self, cx: &mut Context, drive: DriveIx) {
        if self.refilling || cx.now < cx.peers[drive].retry_after || !cx.peers.is_reachable(drive) {
            return;
        }

        let batch = match cx.now.since(self.requested_at) {
            elapsed if elapsed < GROW_WITHIN => self.batch.max(BATCH_MIN) * 2,
            elapsed if elapsed > SHRINK_AFTER => self.batch / 2,
            _ => self.batch,
        };
        self.batch = batch.clamp(BATCH_MIN, BATCH_MAX);
        self.requested_at = cx.now;
        self.refilling = true;
        cx.call_drive(drive, Purpose::Credits, Request::Credit { wanted: self.batch, probe: None });
    }
}
