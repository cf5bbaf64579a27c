//! The leader has the host of a mounted file system freeze it around each snapshot, so that the snapshot contains the
//! host's cached writes. This has nothing to do with the frozen branches of a metadata restore.
//!
//! A host that has a volume as a block device, a *mapping*, keeps an `AwaitFreezeRequest` open. The request reports the
//! state of the file system, and its response is the next *order*: the number of a round to freeze for, or 0 to thaw.
//!
//! A *round* covers one freeze and one snapshot of a volume. The snapshot is marked as *quiesced* only if the host has
//! reported the freeze before the snapshot was proposed, and has kept it until the snapshot was *sealed*, which means
//! that its writes are flushed. A round that fails delays its snapshot, but never prevents it.
//!
//! Nothing here needs to survive a leader change: the hosts thaw, and the snapshots stay unmarked.

use crate::core::calls::ids::{Proposal, ProposalKey, Token};
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::{SnapshotLabel, SnapshotState};
use proto::control::SessionKind;
use proto::{BranchId, Generation, Span, Time, VolumeId};
use schema::v1::{self, FreezeState};
use std::collections::BTreeMap;

/// How long a host may take to acknowledge an order. A dead host delays a snapshot by this time.
const ACK_TIMEOUT: Span = Span::secs(3);
/// How long a host may take to write back its cache and freeze. With a seal, this fits a client's default timeout.
const FREEZE_TIMEOUT: Span = Span::secs(8);
/// A round ends if no request has asked for it within this time.
const UNWANTED_TIMEOUT: Span = Span::secs(2);
/// The interval between checks of the rounds' timeouts.
const TICK: Span = Span::millis(100);

/// A proposed snapshot. It has at least this generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Target {
    proposal: Proposal,
    branch: BranchId,
    generation: Generation,
    id: u128,
}

/// The progress of a round. A successful one passes through all phases but `Failed`, in this order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The host has not acknowledged the order yet.
    Ordered,
    /// The host is writing back its cache.
    Freezing,
    /// The host has reported the freeze, so the snapshot may be proposed.
    Frozen,
    /// The snapshot goes ahead without a freeze.
    Failed,
    /// The snapshot is proposed, and the host must stay frozen.
    Sealing(Target),
    /// The snapshot is sealed. The host has to report that it thawed on this order, and not earlier.
    Thawing(Target),
    /// The freeze has outlasted the seal.
    Confirmed(Target),
    /// The mark "quiesced" is proposed.
    Marking(Target),
    Ended,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    number: u64,
    /// The device that must freeze.
    mapping: u64,
    phase: Phase,
    /// When the host was last given an order.
    ordered: Time,
    /// When a request last asked for this round.
    wanted: Time,
}

impl Round {
    /// Returns whether the host must keep its file systems frozen.
    fn is_in_force(&self) -> bool {
        matches!(self.phase, Phase::Ordered | Phase::Freezing | Phase::Frozen | Phase::Sealing(_))
    }

    fn target(&self) -> Option<Target> {
        match self.phase {
            Phase::Sealing(target)
            | Phase::Thawing(target)
            | Phase::Confirmed(target)
            | Phase::Marking(target) => Some(target),
            _ => None,
        }
    }

    fn on_report(&mut self, report: FreezeState) {
        // A host that begins again after it was frozen has thawed in between, for example because it has restarted.
        let is_over = matches!(report, FreezeState::Freezing | FreezeState::Thawed | FreezeState::Failed);
        self.phase = match (self.phase, report) {
            (Phase::Ordered | Phase::Freezing, FreezeState::Freezing) => Phase::Freezing,
            (Phase::Ordered | Phase::Freezing, FreezeState::Frozen) => Phase::Frozen,
            (Phase::Thawing(target), FreezeState::Thawed) => Phase::Confirmed(target),
            (Phase::Ordered | Phase::Freezing | Phase::Frozen, _) if is_over => Phase::Failed,
            (Phase::Sealing(_) | Phase::Thawing(_), _) if is_over => Phase::Ended,
            (phase, _) => phase,
        };
    }

    /// Ends or fails the round if a timeout has passed.
    fn on_time(&mut self, now: Time) {
        self.phase = match self.phase {
            _ if self.target().is_none() && now >= self.wanted + UNWANTED_TIMEOUT => Phase::Ended,
            Phase::Ordered if now >= self.ordered + ACK_TIMEOUT => Phase::Failed,
            Phase::Freezing if now >= self.ordered + FREEZE_TIMEOUT => Phase::Failed,
            Phase::Thawing(_) if now >= self.ordered + ACK_TIMEOUT => Phase::Ended,
            phase => phase,
        };
    }
}

/// A device whose host asks for orders.
#[derive(Debug)]
struct Listener {
    seen: Time,
    is_agent: bool,
    /// The request that is held back, and the round that it names.
    held: Option<(Token, u64)>,
}

#[derive(Debug, Default)]
pub(crate) struct Freezes {
    /// By volume and mapping.
    listeners: BTreeMap<(VolumeId, u64), Listener>,
    rounds: BTreeMap<VolumeId, Round>,
    last_number: u64,
    next_tick: Time,
}

impl Freezes {
    pub(crate) fn next_wake(&self) -> Time {
        if self.listeners.is_empty() && self.rounds.is_empty() { Time::NEVER } else { self.next_tick }
    }

    /// Returns whether the snapshot with this id may still get its mark.
    pub(crate) fn is_undecided(&self, volume: VolumeId, id: u128) -> bool {
        self.rounds.get(&volume).and_then(Round::target).is_some_and(|target| target.id == id)
    }

    /// Returns the round for which the device must be frozen, or 0.
    fn order(&self, (volume, mapping): (VolumeId, u64)) -> u64 {
        let round = self.rounds.get(&volume).filter(|round| round.mapping == mapping && round.is_in_force());
        round.map_or(0, |round| round.number)
    }
}

/// How long a request is held back. This is below the five seconds after which a client tries another metad.
const HOLD: Span = Span::secs(3);
/// A host that works asks again within this time, also after a leader change.
const LISTENER_TIMEOUT: Span = Span::secs(10);

impl Core {
    /// Takes a host's report, and responds once its order changes, or after [`HOLD`].
    pub(crate) fn freeze_request(
        &mut self,
        token: Token,
        volume: VolumeId,
        request: &v1::AwaitFreezeRequest,
    ) {
        let key = (volume, request.mapping);
        // The host has given up any earlier request.
        self.send_order(key);
        if let Some(round) = self.freezes.rounds.get_mut(&volume)
            && (round.mapping, round.number) == (request.mapping, request.round)
        {
            round.on_report(request.state());
        }

        let held = Some((token, request.round));
        self.freezes.listeners.insert(key, Listener { seen: self.now, is_agent: request.is_agent, held });

        // A host that lacks the volume's ID or is still freezing gets its response at once, as does one with an
        // outdated order.
        let may_wait = request.volume_id != 0 && request.state() != FreezeState::Freezing;
        if !may_wait || self.freezes.order(key) != request.round {
            self.send_order(key);
        }
    }

    /// Responds to the device's request, if one is held back.
    fn send_order(&mut self, key: (VolumeId, u64)) {
        let Some(listener) = self.freezes.listeners.get_mut(&key) else { return };
        let Some((token, _)) = listener.held.take() else { return };
        let (volume, _) = key;
        let order = v1::FreezeOrder { volume_id: volume.0, round: self.freezes.order(key) };
        self.respond(token, &order);
    }

    /// Returns the device through which a host may have mounted the volume.
    fn mounting_device(&self, state: &MetaState, volume: VolumeId) -> Option<u64> {
        let row = &state.branches()[&state.volumes()[&volume].branch];
        if row.session?.kind != SessionKind::Guest {
            return None;
        }

        // Unless the volume is published to a host, only the requests for orders reveal its device.
        let listeners = &self.freezes.listeners;
        let Some(publication) = state.publication(volume) else {
            let latest = listeners
                .range((volume, 0)..=(volume, u64::MAX))
                .max_by_key(|(_, listener)| (listener.is_agent, listener.seen));
            return latest.map(|(&(_, mapping), _)| mapping);
        };

        // The publication names the device. Its host may not have found a new leader yet.
        let mapping = publication.claim?.mapping;
        let is_new_leader = self.now < self.leader_since + LISTENER_TIMEOUT;
        (is_new_leader || listeners.contains_key(&(volume, mapping))).then_some(mapping)
    }

    /// Orders a freeze if necessary, and returns whether a snapshot of the volume must still wait. The caller must keep
    /// asking, and then call [`Core::use_freeze`].
    pub(crate) fn awaits_freeze(&mut self, state: &MetaState, volume: VolumeId) -> bool {
        if let Some(round) = self.freezes.rounds.get_mut(&volume) {
            round.wanted = self.now;
            return !matches!(round.phase, Phase::Frozen | Phase::Failed);
        }
        let Some(mapping) = self.mounting_device(state, volume) else { return false };
        // The log index keeps the number apart from those of earlier leaders.
        let number = (self.freezes.last_number + 1).max(state.applied().0 << 16);
        self.freezes.last_number = number;
        let round = Round { number, mapping, phase: Phase::Ordered, ordered: self.now, wanted: self.now };
        self.freezes.rounds.insert(volume, round);
        self.send_order((volume, mapping));
        true
    }

    /// Assigns the volume's round to the snapshot `id`, which the latest proposal creates.
    pub(crate) fn use_freeze(&mut self, state: &MetaState, volume: VolumeId, id: u128) {
        let branch = state.volumes()[&volume].branch;
        let generation = state.branches()[&branch].generation;
        let target = Target { proposal: self.latest_proposal(), branch, generation, id };
        if let Some(round) = self.freezes.rounds.get_mut(&volume) {
            round.phase = if round.phase == Phase::Frozen { Phase::Sealing(target) } else { Phase::Ended };
        }
    }

    /// Advances all rounds, and sends the orders that have changed. The leader calls this after each event.
    pub(crate) fn maintain_freezes(&mut self, state: &MetaState) {
        for (volume, mut round) in std::mem::take(&mut self.freezes.rounds) {
            round.on_time(self.now);
            self.follow_snapshot(state, &mut round);
            if round.phase != Phase::Ended {
                self.freezes.rounds.insert(volume, round);
            }

            let key = (volume, round.mapping);
            let held = self.freezes.listeners.get(&key).and_then(|listener| listener.held);
            if held.is_some_and(|(_, known_order)| known_order != self.freezes.order(key)) {
                self.send_order(key);
            }
        }

        if self.now >= self.freezes.next_tick {
            self.freezes.next_tick = self.now + TICK;
            self.expire_listeners();
        }
    }

    /// Answers the requests that have been held for [`HOLD`], and forgets the hosts that no longer ask.
    fn expire_listeners(&mut self) {
        let now = self.now;
        let overdue = self.freezes.listeners.iter().filter(|(_, listener)| now >= listener.seen + HOLD);
        for key in Vec::from_iter(overdue.map(|(key, _)| *key)) {
            self.send_order(key);
        }
        self.freezes.listeners.retain(|_, listener| now < listener.seen + LISTENER_TIMEOUT);
    }

    /// Orders the thaw once the round's snapshot is sealed, and marks the snapshot once the host has confirmed.
    fn follow_snapshot(&mut self, state: &MetaState, round: &mut Round) {
        let Some(target) = round.target() else { return };
        if self.is_pending(target.proposal) {
            return;
        }

        // The snapshot is missing if its command was refused or its seal was aborted.
        let mut later = state
            .snapshots()
            .range((target.branch, target.generation)..=(target.branch, Generation(u32::MAX)));
        let Some((&(branch, generation), snapshot)) = later.find(|(_, snapshot)| snapshot.id.0 == target.id)
        else {
            round.phase = Phase::Ended;
            return;
        };

        let key = ProposalKey::Quiesced(branch);
        match round.phase {
            Phase::Sealing(_) if snapshot.state() == SnapshotState::Sealed => {
                round.phase = if snapshot.is_hidden() { Phase::Ended } else { Phase::Thawing(target) };
                round.ordered = self.now;
            }
            Phase::Confirmed(_) => {
                let marks = Some(v1::Marks { quiesced: true, ..Default::default() });
                let name = snapshot.name.clone();
                self.propose_internal(
                    key,
                    SnapshotLabel { branch, generation, name, marks, ..Default::default() }.into(),
                );
                round.phase = Phase::Marking(target);
            }
            Phase::Marking(_) if !self.is_in_flight(key) => round.phase = Phase::Ended,
            _ => {}
        }
    }

    /// Sends the hosts to the next leader, which lets them thaw.
    pub(crate) fn abandon_freezes(&mut self) {
        self.freezes.rounds.clear();
        for listener in std::mem::take(&mut self.freezes.listeners).into_values() {
            if let Some((token, _)) = listener.held {
                self.respond_not_leader(token);
            }
        }
    }
}
