//! Decides when a replica has failed and may be dropped from the in-sync set.
//!
//! On each tick, the session has the detector examine the replicas, and proposes the resulting drops to
//! metad. A dropped replica is *stale*: writes no longer wait for it, and a resync later overwrites it where
//! it differs. A wrong drop can therefore cost the only good copy, so a drop takes both a *cause* and
//! *evidence* (`docs/internals/consistency.md#membership`).
//!
//! The cause is the symptom ([`FailureDetector::cause`]). The drive is disconnected, slow or *overdue* (a
//! response has timed out), or has reported a failure. Or it is *in doubt*, which means that it may have lost
//! unflushed writes. Or the replica is *deficient*: it is known to lack data.
//!
//! The evidence shows that the fault is not the session's own ([`evidence`]). Without it, a session that is
//! cut off together with replica A would drop B and C, and acknowledge writes alone. Evidence rests on
//! *witness replicas*: other in-sync replicas of the chunk that respond and lack no data. Any of the
//! following is enough:
//!
//! - The witness replicas are a majority of the copies.
//! - There is one, and the cause comes from the drive's own response, or metad considers the drive down as
//!   well.
//! - There are `min_in_sync` of them, and the suspect's node is connected but does not serve the drive, as
//!   during a mount.
//! - They are exactly half of the copies, the suspect has long been silent, and a further node breaks the
//!   tie.
//!
//! Replicas in doubt normally count only once they have been compared as
//! [`survivors`](crate::recovery::survivors).
//!
//! # Timeouts
//!
//! The detector owns the timeouts and latency statistics, and is the only part that marks a drive as overdue.
//! Time during which the session's own process was suspended is never held against a drive. Neither is a busy
//! network: slowness is judged by the service times that the replicas measure themselves, and timeouts are
//! extended by the delay of the link. A node is *gone* if it has refused a connection or missed a ping. A
//! session with work to do then skips the timeouts, but needs the same evidence.

use super::chunk::{Chunk, Replica};
use super::{Change, METAD_BATCH};
use crate::context::{Context, Phase};
use crate::index::{DriveIx, NodeIx, Slot, SlotSet, Table};
use crate::io::window::WriteWindow;
use crate::recovery::fence::Recovery;
use crate::recovery::resync::Resync;
use crate::rpc::{AttemptId, Call, Purpose, Token};
use crate::rules::membership::{Grounds, Suspicion, known_cause};
use proto::bugs::Bug;
use proto::control::ChangeCause;
use proto::limits::{LEASE_EXPIRY_WAIT, RECONNECT_GRACE, RESPONSE_TIMEOUT, TIE_BREAK_AFTER};
use proto::message::Request;
use proto::{ChunkIndex, DriveId, MemberState, NodeId, Span, Time};
use std::collections::{BTreeSet, VecDeque};

/// How long a node may be disconnected during recovery, when connections are still being established.
const RECOVERY_GRACE: Span = Span::secs(1);
/// How long the recovery of a guest's session waits for a drive to be mounted, if the other replicas suffice.
/// A quick mount thus needs no resync. The restart of blockd, this wait and the drop together must fit in
/// half a second.
const MOUNT_GRACE: Span = Span::millis(150);
/// The timeout for creating replicas, for verifying a range, for a survey, and for beginning a resync.
const LONG_TIMEOUT: Span = Span::secs(10);
/// The timeout for a fingerprint, for which a drive may have to read many checksums while it serves other
/// requests.
const FINGERPRINT_TIMEOUT: Span = Span::secs(30);
/// A drive is slow if its mean service time exceeds that of the fastest drive by this factor, and also
/// exceeds `SLOW_LATENCY`.
const SLOW_FACTOR: u64 = 20;
const SLOW_LATENCY: Span = Span::millis(20);
/// Replaces `SLOW_LATENCY` for a drive with fewer than `MIN_SAMPLES` acknowledgements in a second.
const SLOW_LATENCY_FEW_SAMPLES: Span = Span::millis(50);
const MIN_SAMPLES: u32 = 8;
/// A drive is dropped after being slow for this long. With the one-second sampling, that takes under 5 s.
const SLOW_FOR: Span = Span::secs(3);
/// The range of the holdoff during which a drive dropped for slowness is not resynced, unless writes need it.
const SLOW_HOLDOFF_MIN: Span = Span::secs(30);
const SLOW_HOLDOFF_MAX: Span = Span::secs(600);
/// The session gives up after all reachable replicas of a chunk have been in doubt for this long.
const ALL_IN_DOUBT_TIMEOUT: Span = Span::millis(500);
const PING_INTERVAL: Span = Span::millis(500);
/// A drive is overdue after this many consecutive connections ended with a timed-out request.
const MAX_SILENT_CONNECTIONS: u8 = 2;

#[derive(Clone, Debug, Default)]
struct DriveHealth {
    /// The total service time, in nanoseconds, and the number of acknowledgements in the current sampling
    /// interval.
    latency: u64,
    samples: u32,
    slow_since: Option<Time>,
    /// The end and the length of the last holdoff.
    holdoff_until: Time,
    holdoff: Span,
    /// Writes up to this sequence number timed out on an earlier connection. Reconnecting does not restart
    /// their timeout.
    timed_out_seq: u64,
    /// Number of consecutive connections that ended with a timed-out request.
    silent_connections: u8,
    pinged_at: Time,
    /// Since when the drive has been unreachable or overdue.
    silent_since: Option<Time>,
}

/// The timeouts that one tick found.
#[derive(Default)]
pub(crate) struct Timeouts {
    /// Resync attempts whose target does not respond.
    pub attempts: Vec<AttemptId>,
    /// Drives that do not complete a flush.
    pub flushes: Vec<DriveIx>,
    /// Drives that make no progress with new replica records.
    pub creations: Vec<DriveIx>,
    /// All other requests.
    pub calls: Vec<Token>,
}

/// The outcome of [`FailureDetector::revalidate`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Send,
    /// The change is no longer justified, or metad would refuse it forever.
    Withdraw,
}

/// A pass over the chunks that have a suspect replica. In a large volume, it takes several rounds of
/// suspicion.
#[derive(Clone, Debug, Default)]
struct Sweep {
    /// Where the next round continues, or `None` if the pass is complete.
    next: Option<ChunkIndex>,
    /// There was a cause to drop a replica, but no evidence.
    lacks_evidence: bool,
    /// All reachable replicas of some chunk were in doubt.
    all_in_doubt: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct FailureDetector {
    drives: Table<DriveIx, DriveHealth>,
    /// The recent long delays of the link to each node, with the times at which they ended.
    link_delays: Table<NodeIx, VecDeque<(Time, Span)>>,
    /// When the session last resumed after its process or machine was suspended.
    resumed_at: Time,
    sampled_at: Time,
    sweep: Sweep,
    /// The last complete sweep found a cause to drop a replica, but no evidence.
    lacks_evidence: bool,
    /// Nothing was waiting for any drive in the last round of suspicion.
    is_idle: bool,
    all_in_doubt_since: Option<Time>,
}

impl FailureDetector {
    pub fn new(now: Time) -> FailureDetector {
        FailureDetector { sampled_at: now, ..FailureDetector::default() }
    }

    /// Restarts all timeouts after the session's process was suspended.
    pub fn resumed(&mut self, now: Time) {
        self.resumed_at = now;
    }

    /// Records that a request has just reached the node after `delay`.
    pub fn link_delayed(&mut self, cx: &mut Context, node: NodeId, delay: Span) {
        let delays = &mut self.link_delays[cx.peers.add_node(cx.now, node)];
        delays.retain(|&(ended, _)| cx.now.since(ended) <= RESPONSE_TIMEOUT);
        delays.push_back((cx.now, delay));
    }

    /// How long the drive has had a request that was sent at `sent_at`, assuming the link's longest recent
    /// delay.
    fn time_at_drive(&self, cx: &Context, drive: DriveIx, sent_at: Time) -> Span {
        let delays = self.link_delays[cx.peers[drive].node].iter();
        let recent = delays.filter(|&&(ended, _)| cx.now.since(ended) <= RESPONSE_TIMEOUT);
        cx.now.since(sent_at + recent.map(|&(_, delay)| delay).max().unwrap_or_default())
    }

    /// Records the time that the drive's store reports to have taken for a write.
    pub fn record_latency(&mut self, drive: DriveIx, latency: Span) {
        self.drives[drive].latency += latency.0;
        self.drives[drive].samples += 1;
    }

    pub fn responded(&mut self, drive: DriveIx) {
        self.drives[drive].silent_connections = 0;
    }

    /// Forgets the timeouts of the drive's previous process.
    pub fn process_restarted(&mut self, drive: DriveIx) {
        self.drives[drive].timed_out_seq = 0;
        self.drives[drive].silent_connections = 0;
    }

    /// Carries timeouts over from a connection that is ending. A network path that loses large frames still
    /// lets handshakes through, so a node could otherwise reconnect forever without ever becoming overdue.
    pub fn connection_ending(&mut self, cx: &Context, window: &WriteWindow, node: NodeIx) {
        let timed_out = |since: Time| cx.now.since(since) >= RESPONSE_TIMEOUT;
        // No request can have had its full time on a younger connection.
        if !timed_out(cx.peers[node].since.max(self.resumed_at)) {
            return;
        }

        for &drive in &cx.peers[node].drives {
            let old = window.iter().take_while(|(_, write)| timed_out(write.sent_at));
            let unacknowledged = old.filter(|(_, write)| {
                write.unacknowledged_on(cx, drive).is_some_and(|slot| !write.refused.contains(slot))
            });
            let has_silent_call = cx.rpc.calls().any(|(_, call)| {
                call.drive == drive && !may_take_long(call.purpose) && timed_out(call.since)
            });

            let health = &mut self.drives[drive];
            if let Some((seq, _)) = unacknowledged.last() {
                health.timed_out_seq = seq;
            }
            if has_silent_call {
                health.silent_connections = health.silent_connections.saturating_add(1);
            }
        }
    }

    /// Whether the session has work to do, and the drive's node is gone. An idle session can afford to wait
    /// for the node, which may save a resync.
    fn is_gone_while_busy(&self, cx: &Context, drive: DriveIx) -> bool {
        cx.peers.node_of(drive).gone && cx.is_serving() && !self.is_idle
    }

    /// Whether the drive's replicas are dropped before their grace period ends, provided that the others
    /// suffice.
    fn skips_grace(&self, cx: &Context, drive: DriveIx) -> bool {
        mount_delays_guest(cx, drive)
            || (cx.peers.node_of(drive).connection.is_none() && self.is_gone_while_busy(cx, drive))
    }

    /// Determines again which drives are overdue, and returns the requests that have timed out.
    pub fn find_timeouts(&mut self, cx: &mut Context, window: &WriteWindow, resync: &Resync) -> Timeouts {
        let gone = Vec::from_iter(
            cx.peers.drives().filter(|&drive| self.is_gone_while_busy(cx, drive) && can_spare(cx, drive)),
        );

        // The first pass overwrites every drive's flag, so a drive that has caught up is no longer overdue.
        // The passes over calls and writes then only set flags.
        self.reset_overdue(cx, &gone);
        let mut timeouts = self.find_call_timeouts(cx, &gone);
        timeouts.attempts.extend(self.find_write_timeouts(cx, window, resync));

        timeouts.attempts.sort_unstable();
        timeouts.attempts.dedup();
        timeouts
    }

    /// Marks as overdue exactly those drives whose node is silent, is `gone`, or does not renew a lease that
    /// reads need.
    fn reset_overdue(&mut self, cx: &mut Context, gone: &[DriveIx]) {
        for drive in cx.peers.drives() {
            let is_gone = gone.contains(&drive);
            let node = cx.peers.node_of(drive);
            let health = &mut self.drives[drive];
            let connected = node.connection.is_some();
            if connected && cx.now.since(node.since) > Span(3 * RESPONSE_TIMEOUT.0) {
                health.silent_connections = 0;
            }

            let lease_overdue = node
                .lease_wanted
                .is_some_and(|since| cx.now.since(since.max(self.resumed_at)) > RESPONSE_TIMEOUT);
            let blocks_reads = connected && lease_overdue && cx.members.is_required(drive);
            let is_silent = health.silent_connections >= MAX_SILENT_CONNECTIONS || (connected && is_gone);
            cx.peers.set_overdue(drive, is_silent || blocks_reads);
        }
    }

    /// Returns the requests that have timed out, and marks their drives as overdue.
    fn find_call_timeouts(&self, cx: &mut Context, gone: &[DriveIx]) -> Timeouts {
        let mut timeouts = Timeouts::default();
        for (token, call) in cx.rpc.calls() {
            let limit = match call.purpose {
                // The replica first waits for the previous session's lease to expire.
                Purpose::Fence => Span(LEASE_EXPIRY_WAIT.0 + RESPONSE_TIMEOUT.0),
                Purpose::Verify(..) | Purpose::BeginResync(_) | Purpose::CreateTarget(_) => LONG_TIMEOUT,
                Purpose::Create | Purpose::Survey(_) => LONG_TIMEOUT,
                // New records yield to guests. A drive that hangs is failed by its own node.
                Purpose::CreateTargets => continue,
                Purpose::Compare(..) | Purpose::Examine(_) => FINGERPRINT_TIMEOUT,
                Purpose::Copy(_) | Purpose::Ping => continue,
                Purpose::Fetch(..) if gone.contains(&call.drive) => Span(0),
                _ => RESPONSE_TIMEOUT,
            };

            // The drive is not to blame for the time before it was connected, or while this process was
            // suspended.
            let sent_at = call.since.max(cx.peers.node_of(call.drive).since).max(self.resumed_at);
            if self.time_at_drive(cx, call.drive, sent_at) <= limit {
                continue;
            }

            match call.purpose {
                Purpose::BeginResync(attempt) | Purpose::CreateTarget(attempt) => {
                    timeouts.attempts.push(attempt);
                    continue;
                }
                // New records yield to guests, so their delay says nothing about the drive's existing
                // replicas.
                Purpose::Create => {
                    timeouts.creations.push(call.drive);
                    continue;
                }
                Purpose::Flush => timeouts.flushes.push(call.drive),
                _ => timeouts.calls.push(token),
            }
            cx.peers.set_overdue(call.drive, true);
        }
        timeouts
    }

    /// Marks the in-sync drives that have not acknowledged a write in time, and returns the attempts whose
    /// targets have not.
    fn find_write_timeouts(&self, cx: &mut Context, window: &WriteWindow, resync: &Resync) -> Vec<AttemptId> {
        let mut attempts = vec![];
        let now = cx.now;
        let timed_out = |since: Time| now.since(since) > RESPONSE_TIMEOUT;
        let old = window.iter().take_while(|(_, write)| timed_out(write.sent_at.max(self.resumed_at)));
        for (seq, write) in old.filter(|(_, write)| write.live) {
            let chunk = &cx.members[write.chunk()];
            // A refusal for lack of space is a response. Such a drive is full, not overdue.
            for &Replica { slot, drive, .. } in chunk.replicas(write.sent - write.acked - write.refused) {
                // A write that was sent again on a new connection gets a new timeout.
                let waited = self.time_at_drive(cx, drive, write.sent_at.max(cx.peers.node_of(drive).since));
                if seq > self.drives[drive].timed_out_seq && waited <= RESPONSE_TIMEOUT {
                    continue;
                }

                // A late target only loses its attempt. Its timeout runs from `ready_at` at the earliest,
                // because it may have been sent zero writes that are older.
                if chunk.in_sync.contains(slot) {
                    cx.peers.set_overdue(drive, true);
                } else if let Some(attempt) = resync.attempt(write.chunk())
                    && timed_out(attempt.ready_at)
                {
                    attempts.push(attempt.id);
                }
            }
        }
        attempts
    }

    /// Compares the drives' service times, once a second.
    pub fn find_slow_drives(&mut self, cx: &Context, window: &WriteWindow) {
        if cx.now.since(self.sampled_at) < Span::secs(1) {
            return;
        }
        self.sampled_at = cx.now;

        // Slowness is relative: if load slows down all drives, dropping one of them would not help.
        let mean = |drive, health: &DriveHealth| {
            // No write waits for a drive that is not required, so it is neither judged nor a yardstick.
            if !cx.members.is_required(drive) {
                return None;
            }
            health.latency.checked_div(u64::from(health.samples))
        };
        let means = || self.drives.keys().filter_map(|drive| mean(drive, &self.drives[drive]));
        let fastest = means().min().unwrap_or(0).max(1);
        let measured = means().count();

        for drive in self.drives.keys() {
            let health = &self.drives[drive];
            let threshold =
                if health.samples >= MIN_SAMPLES { SLOW_LATENCY } else { SLOW_LATENCY_FEW_SAMPLES };
            let slow = match mean(drive, health) {
                Some(mean) => measured >= 2 && mean > threshold.0 && mean / SLOW_FACTOR > fastest,
                // Without samples, a slow drive stays slow as long as a write is waiting for it.
                None => health.slow_since.is_some() && self.has_old_write(cx, window, drive),
            };

            let health = &mut self.drives[drive];
            health.slow_since = if slow { health.slow_since.or(Some(cx.now)) } else { None };
            health.latency = 0;
            health.samples = 0;
        }
    }

    /// Whether the drive has left a write unacknowledged for longer than a slow drive would take.
    fn has_old_write(&self, cx: &Context, window: &WriteWindow, drive: DriveIx) -> bool {
        let is_old = |sent_at| self.time_at_drive(cx, drive, sent_at) > SLOW_LATENCY_FEW_SAMPLES;
        let mut old = window.iter().take_while(|(_, write)| is_old(write.sent_at));
        old.any(|(_, write)| {
            cx.members[write.chunk()].replicas(write.sent - write.acked).any(|replica| replica.drive == drive)
        })
    }

    /// Begins the holdoff of a drive that is dropped for slowness. The session cannot observe when the drive
    /// has recovered, so it tries the drive again at doubling intervals.
    pub fn begin_holdoff(&mut self, now: Time, drive: DriveIx) {
        let health = &mut self.drives[drive];
        if health.holdoff_until <= now {
            // A holdoff that ended long ago belongs to an unrelated fault.
            let previous =
                if now.since(health.holdoff_until) > SLOW_HOLDOFF_MAX { 0 } else { health.holdoff.0 };
            health.holdoff = Span((previous * 2).clamp(SLOW_HOLDOFF_MIN.0, SLOW_HOLDOFF_MAX.0));
            health.holdoff_until = now + health.holdoff;
        }
    }

    pub fn holdoff_until(&self, drive: DriveIx) -> Time {
        self.drives[drive].holdoff_until
    }

    /// The cause for dropping all replicas on the drive, if there is one.
    fn drive_cause(&self, cx: &Context, index: DriveIx) -> Option<ChangeCause> {
        let drive = &cx.peers[index];
        let node = cx.peers.node_of(index);
        let unavailable = unavailable_for(cx, index);

        if node.connection.is_none() {
            let expired = if cx.is_recovering() {
                cx.now.since(node.since) >= RECOVERY_GRACE
            } else if self.is_idle {
                // The end of a mount closes the connection, which must not cost the replica that was awaited.
                cx.now.since(node.since) >= RECONNECT_GRACE
            } else {
                unavailable >= RECONNECT_GRACE
            };
            return expired.then_some(ChangeCause::Disconnected);
        }

        if drive.failed {
            return Some(ChangeCause::Reported);
        }

        if !drive.serving {
            // The drive is probably being mounted. An idle session can afford to wait, which may save a
            // resync.
            let expired = if cx.is_recovering() || self.is_idle {
                cx.now.since(drive.since.max(node.since)) >= RESPONSE_TIMEOUT
            } else {
                unavailable >= RECONNECT_GRACE
            };
            return expired.then_some(ChangeCause::Disconnected);
        }

        if drive.overdue {
            return Some(ChangeCause::Timeout);
        }

        let slow_since = self.drives[index].slow_since?;
        (cx.now.since(slow_since) >= SLOW_FOR).then_some(ChangeCause::TooSlow)
    }

    /// The cause for dropping one replica, if there is one.
    fn cause(&self, cx: &Context, recovery: &Recovery, chunk: ChunkIndex, slot: Slot) -> Option<ChangeCause> {
        let replica = &cx.members[chunk][slot];

        // Known damage comes before silence, because it needs fewer witness replicas.
        let is_unverifiable = recovery.is_unverifiable(chunk, replica);
        let is_outvoted = || recovery.is_outvoted(cx, chunk, replica);
        if let Some(cause) = known_cause(cx.peers.standing(replica), cx.stage(), is_unverifiable, is_outvoted)
        {
            return Some(if cx.unexamined.is_supported() {
                cause
            } else {
                proto::level14::known_cause(cause)
            });
        }

        if self.skips_grace(cx, replica.drive) && others_suffice(cx, recovery, &cx.members[chunk], slot) {
            return Some(ChangeCause::Disconnected);
        }
        self.drive_cause(cx, replica.drive)
    }

    /// Begins a round of suspicion. Returns false if no replica may be dropped at present.
    pub fn begin_round(&mut self, cx: &Context, is_idle: bool) -> bool {
        self.is_idle = is_idle;
        for drive in cx.peers.drives() {
            let health = &mut self.drives[drive];
            if cx.peers.is_responsive(drive) {
                health.silent_since = None;
            } else {
                health.silent_since.get_or_insert(cx.now);
            }
        }

        // Right after a suspension it is not yet known which connections have survived.
        let settled = cx.now.since(self.resumed_at) >= RECONNECT_GRACE;
        settled && (Phase::Fencing..Phase::Detaching).contains(&cx.phase)
    }

    /// Whether the drive's replicas need to be examined with [`evaluate`](Self::evaluate).
    pub fn is_suspect(&self, cx: &Context, recovery: &Recovery, drive: DriveIx) -> bool {
        cx.members.is_required(drive)
            && (self.drive_cause(cx, drive).is_some()
                || cx.members.census().has_in_doubt(&cx.peers, drive)
                || recovery.has_unverifiable(drive)
                || self.skips_grace(cx, drive))
    }

    /// Returns the next batch of the chunks that have a deficient replica, or a replica on one of the
    /// `suspects`.
    pub fn continue_sweep(&mut self, cx: &Context, suspects: &[DriveIx]) -> BTreeSet<ChunkIndex> {
        let from = self.sweep.next.unwrap_or_default();
        let sets = suspects.iter().map(|&drive| cx.members.chunks_on(drive)).chain([cx.members.deficient()]);

        // One chunk more than a batch is taken from each set, to learn where the next round continues.
        let mut batch: BTreeSet<ChunkIndex> =
            sets.flat_map(|chunks| chunks.range(from..).take(METAD_BATCH + 1)).copied().collect();
        self.sweep.next = batch.iter().nth(METAD_BATCH).copied();
        if let Some(next) = self.sweep.next {
            batch.retain(|&chunk| chunk < next);
        }

        self.sweep.all_in_doubt |= batch.iter().any(|&chunk| has_only_doubt(cx, &cx.members[chunk]));
        batch
    }

    /// Whether the sweep has chunks left for another round.
    pub fn is_sweeping(&self) -> bool {
        self.sweep.next.is_some()
    }

    /// Returns the change that drops the drive's replica of the chunk, if there is both cause and evidence.
    pub fn evaluate(
        &mut self,
        cx: &mut Context,
        recovery: &Recovery,
        chunk: ChunkIndex,
        drive: DriveIx,
    ) -> Option<Change> {
        let slot = cx.members[chunk].in_sync_on(drive)?.slot;
        // A chunk changes one step at a time. A later sweep weighs this replica against the set that results.
        if cx.members[chunk].proposal.is_some() {
            return None;
        }

        let cause = self.cause(cx, recovery, chunk, slot)?;
        let Some(evidence) = self.evidence(cx, recovery, chunk, slot, cause) else {
            self.sweep.lacks_evidence = true;
            // The response includes metad's list of down drives, which may supply the evidence.
            if cx.now >= cx.members.look_up_after {
                cx.members.queue_lookup([chunk]);
            }
            return None;
        };

        let cause = evidence.cause(cause);
        Some(Change { slot, state: Some(MemberState::Stale), cause, only_if_down: evidence.only_if_down() })
    }

    /// Updates the cause and evidence of a proposal before it is sent again. For example, a silent drive may
    /// have reconnected in doubt.
    pub fn revalidate(&self, cx: &mut Context, recovery: &Recovery, chunk: ChunkIndex) -> Verdict {
        let Some(proposal) = &cx.members[chunk].proposal else { return Verdict::Withdraw };
        let slot = proposal.subject;
        let change = &proposal.change;

        // A new proposal has just been justified. Withdrawals and promotions need no evidence.
        let drops_nothing = matches!(change.cause, ChangeCause::Promoted(_) | ChangeCause::Withdrawn);
        if proposal.tries == 0 || proposal.withdrawn || drops_nothing {
            return Verdict::Send;
        }
        // If the number of copies has been raised since, metad would refuse the removal forever.
        if change.cause == ChangeCause::Removed {
            return if cx.can_remove_leaving(chunk, |_| true) { Verdict::Send } else { Verdict::Withdraw };
        }

        // A drive that comes back after reporting a failure has still lost data.
        let Some(cause) = self.cause(cx, recovery, chunk, slot) else {
            return if change.cause == ChangeCause::Reported { Verdict::Send } else { Verdict::Withdraw };
        };
        // If the drop relied on metad considering the drive down, metad would now refuse it forever.
        let Some(evidence) = self.evidence(cx, recovery, chunk, slot, cause) else {
            return if change.only_if_down.is_empty() { Verdict::Send } else { Verdict::Withdraw };
        };

        let change = &mut cx.members.proposal_mut(chunk).expect("checked above").change;
        change.cause = evidence.cause(cause);
        change.only_if_down = evidence.only_if_down();
        Verdict::Send
    }

    /// Looks for evidence that justifies dropping a replica.
    fn evidence(
        &self,
        cx: &Context,
        recovery: &Recovery,
        index: ChunkIndex,
        slot: Slot,
        cause: ChangeCause,
    ) -> Option<Evidence> {
        let chunk = &cx.members[index];
        let suspect = &chunk[slot];
        let long_silent = match self.drives[suspect.drive].silent_since {
            Some(since) => cx.now.since(since.max(self.resumed_at)) >= TIE_BREAK_AFTER,
            None => false,
        };
        if let Some(evidence) = evidence(cx, recovery, chunk, slot, cause, long_silent) {
            return Some(evidence);
        }

        // After a power failure, all replicas that respond are in doubt. Their agreement then takes the place
        // of a witness replica, or a host that stays off would keep the volume unavailable forever.
        if cx.peers.is_absent(suspect.drive) && recovery.survivors.agree(cx, index) {
            return Some(Evidence::SurvivorsAgree(suspect.location.drive));
        }
        None
    }

    /// Adopts the findings of a complete sweep. Returns true once some chunk has had only replicas in doubt
    /// reachable for `ALL_IN_DOUBT_TIMEOUT`.
    pub fn end_sweep(&mut self, cx: &Context) -> bool {
        assert!(!self.is_sweeping(), "the chunks that the sweep has not reached would be skipped");

        let sweep = std::mem::take(&mut self.sweep);
        self.lacks_evidence = sweep.lacks_evidence;

        if !cx.is_serving() || !sweep.all_in_doubt {
            self.all_in_doubt_since = None;
            return false;
        }
        let since = *self.all_in_doubt_since.get_or_insert(cx.now);
        cx.now.since(since) >= ALL_IN_DOUBT_TIMEOUT
    }

    pub fn is_all_in_doubt(&self) -> bool {
        self.all_in_doubt_since.is_some()
    }

    pub fn lacks_evidence(&self) -> bool {
        self.lacks_evidence
    }

    /// Whether any required replica shows a symptom, so that the session needs to keep ticking.
    pub fn has_symptoms(&self, cx: &Context) -> bool {
        let slow = |drive: DriveIx| self.drives[drive].slow_since.is_some();
        let symptom = |drive| !cx.peers.is_responsive(drive) || cx.peers[drive].in_doubt || slow(drive);
        self.is_sweeping() || !cx.members.deficient().is_empty() || cx.members.required_drives().any(symptom)
    }

    /// Pings the drives that do not serve although their node is connected, to learn when they serve again.
    pub fn ping_drives(&mut self, cx: &mut Context) {
        for drive in cx.peers.drives() {
            let unavailable = !cx.peers[drive].serving && !cx.peers[drive].failed;
            let wanted =
                cx.peers.node_of(drive).connection.is_some() && !cx.members.chunks_on(drive).is_empty();
            if unavailable && wanted && cx.now.since(self.drives[drive].pinged_at) >= PING_INTERVAL {
                self.drives[drive].pinged_at = cx.now;
                cx.rpc.cancel(|call| call.drive == drive && matches!(call.purpose, Purpose::Ping));
                cx.call_drive(drive, Purpose::Ping, Request::Credit { wanted: 0, probe: None });
            }
        }
    }
}

/// Whether a healthy drive may need more than `RESPONSE_TIMEOUT` for the request, or the session does not
/// wait for it.
fn may_take_long(purpose: Purpose) -> bool {
    matches!(
        purpose,
        Purpose::Verify(..)
            | Purpose::Compare(..)
            | Purpose::Examine(_)
            | Purpose::Survey(_)
            | Purpose::Create
            | Purpose::CreateTarget(_)
            | Purpose::CreateTargets
            | Purpose::BeginResync(_)
            | Purpose::Copy(_)
            | Purpose::Ping
            | Purpose::Abandoned
    )
}

/// Whether the chunk has an in-sync replica in doubt, and none that can be read.
fn has_only_doubt(cx: &Context, chunk: &Chunk) -> bool {
    let sound = |replica: &Replica| {
        cx.peers.is_reachable(replica.drive) && !replica.deficient && !cx.peers.is_in_doubt(replica)
    };
    chunk.replicas(chunk.in_sync).any(|replica| cx.peers.is_in_doubt(replica))
        && !chunk.replicas(chunk.in_sync).any(sound)
}

fn unavailable_for(cx: &Context, drive: DriveIx) -> Span {
    cx.peers[drive].unavailable_since.map_or(Span(0), |since| cx.now.since(since))
}

/// Whether a guest's recovery has waited `MOUNT_GRACE` for a drive that its connected node has not mounted.
fn mount_delays_guest(cx: &Context, drive: DriveIx) -> bool {
    cx.is_recovering()
        && !cx.is_maintenance()
        && cx.peers.node_of(drive).connection.is_some()
        && !cx.peers[drive].open
        && unavailable_for(cx, drive) >= MOUNT_GRACE
}

/// Whether the chunk has `min_in_sync` replicas besides `slot` that respond and are certain to be complete.
/// After all nodes have crashed together it has none, and the drive that mounts last may hold the only good
/// copy.
fn others_suffice(cx: &Context, recovery: &Recovery, chunk: &Chunk, slot: Slot) -> bool {
    let complete = chunk.select(chunk.intersection - SlotSet::of(slot), |replica| {
        cx.peers.standing(replica).is_complete()
            && has_reported(cx, recovery, replica)
            && !cx.peers.is_down(replica.drive)
    });
    chunk.node_count(complete) >= u32::from(cx.attached.settings.min_in_sync)
}

/// Whether each chunk on the drive has `min_in_sync` replicas elsewhere. If not, an early drop only prolongs
/// the pause.
fn can_spare(cx: &Context, drive: DriveIx) -> bool {
    cx.members.census().has_copies_elsewhere(drive, cx.attached.settings.min_in_sync)
}

/// Whether the drive is known to still have the replica. During recovery, only its fence report shows that.
fn has_reported(cx: &Context, recovery: &Recovery, replica: &Replica) -> bool {
    cx.is_serving() || recovery.report(replica.drive).is_some()
}

/// The grounds on which a replica may be dropped.
#[derive(Clone, Copy)]
enum Evidence {
    /// The session's own observations suffice.
    Observed,
    /// The drop is valid only if metad still considers this drive down when it commits the change.
    MarkedDown(DriveId),
    /// Like `MarkedDown`, but all other replicas are in doubt, so the drop may give up unflushed writes.
    SurvivorsAgree(DriveId),
}

impl Evidence {
    /// The cause that metad records for a drop with this `symptom`.
    fn cause(self, symptom: ChangeCause) -> ChangeCause {
        if matches!(self, Evidence::SurvivorsAgree(_)) { ChangeCause::Absent } else { symptom }
    }

    fn only_if_down(self) -> Vec<DriveId> {
        match self {
            Evidence::Observed => Vec::new(),
            Evidence::MarkedDown(drive) | Evidence::SurvivorsAgree(drive) => vec![drive],
        }
    }
}

/// Weighs the witness replicas against the one in `slot`. `long_silent` means that it has not responded for
/// `TIE_BREAK_AFTER`.
fn evidence(
    cx: &Context,
    recovery: &Recovery,
    chunk: &Chunk,
    slot: Slot,
    cause: ChangeCause,
    long_silent: bool,
) -> Option<Evidence> {
    let suspect = &chunk[slot];
    let others = chunk.intersection - SlotSet::of(slot);
    if Bug::DropWithoutEvidence.fires_if(|| !others.is_empty()) {
        return Some(Evidence::Observed);
    }

    let witness_replicas = chunk.select(others, |replica| {
        has_reported(cx, recovery, replica)
            && cx.peers.standing(replica).is_witness_against(cx.peers.standing(suspect), cx.stage())
    });
    let is_connected = cx.peers.node_of(suspect.drive).connection.is_some();
    let suspicion = Suspicion {
        cause,
        copies: cx.attached.settings.copies,
        witness_nodes: chunk.node_count(witness_replicas),
        is_down: cx.peers.is_down(suspect.drive),
        is_connected_and_spare: is_connected && others_suffice(cx, recovery, chunk, slot),
        wins_tie: long_silent && wins_tie(cx, chunk, others),
    };
    match suspicion.grounds()? {
        Grounds::Observed => Some(Evidence::Observed),
        Grounds::MarkedDown => Some(Evidence::MarkedDown(suspect.location.drive)),
    }
}

/// Whether the session's half of the copies may continue without the other half. That takes a connection to a
/// node without an in-sync replica, and that metad considers none of the `remaining` replicas down.
///
/// Otherwise a node that is cut off would keep the only in-sync copy, and its guest could not restart
/// elsewhere.
fn wins_tie(cx: &Context, chunk: &Chunk, remaining: SlotSet) -> bool {
    let is_neutral = |node: &NodeIx| chunk.replicas(chunk.in_sync).all(|r| cx.peers[r.drive].node != *node);
    cx.peers.nodes().filter(is_neutral).any(|node| cx.peers[node].connection.is_some())
        && !chunk.replicas(remaining).any(|replica| cx.peers.is_down(replica.drive))
}

/// Takes a timed-out call out of the table if it can be repeated on another drive or is no longer needed.
///
/// Only reads are repeated, because that is harmless. If no other drive could respond, the late response is
/// as good as any. One abandoned call per drive stays in the table, so that the drive remains overdue.
pub(crate) fn abandon_call(cx: &mut Context, token: Token) -> Option<Call> {
    let call = cx.rpc.take(token)?;
    let has_alternative = |chunk, excluded| {
        let drive = cx.choose_readable(chunk, excluded).map(|slot| cx.members[chunk][slot].drive);
        drive.is_some_and(|drive| drive != call.drive && !cx.peers[drive].overdue)
    };
    let dropped = |chunk: ChunkIndex, slot| !cx.members[chunk].required.contains(slot);

    let abandon = match call.purpose {
        Purpose::Fetch(segment, slot) => has_alternative(segment.chunk, segment.tried | SlotSet::of(slot)),
        Purpose::Presence(section) => has_alternative(section.chunk, SlotSet::EMPTY),
        Purpose::Map(_, chunk) | Purpose::FindAbsent(chunk, _) | Purpose::FindWritten(chunk, _) => {
            has_alternative(chunk, SlotSet::EMPTY)
        }
        // These requests concern one particular replica, so they are awaited for as long as it is required.
        Purpose::Verify(_, chunk, slot) | Purpose::Repair(_, chunk, slot) => dropped(chunk, slot),
        Purpose::Reconcile(key, slot) => dropped(key.chunk, slot),
        Purpose::Compare(round, slot) => dropped(round.chunk, slot),
        Purpose::CheckAbsence(_) | Purpose::Examine(_) => true,
        _ => false,
    };

    if !abandon {
        cx.rpc.restore(token, call);
        return None;
    }

    if !cx.rpc.is_pending(call.drive, |purpose| matches!(purpose, Purpose::Abandoned)) {
        cx.rpc.restore(token, Call { purpose: Purpose::Abandoned, refused: false, ..call });
    }
    Some(call)
}
