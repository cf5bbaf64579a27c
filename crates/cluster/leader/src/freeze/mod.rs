//! Has the host of a mounted file system freeze it around each snapshot. `AwaitFreezeRequest` describes the protocol.
//!
//! A *round* covers one freeze and one snapshot of a volume. The snapshot is marked as quiesced only if the host has
//! reported the freeze before the snapshot was proposed, and has kept it until the snapshot was sealed. A round that
//! fails delays its snapshot, but never prevents it.
//!
//! Nothing here needs to survive a leader change: the hosts thaw, and the snapshots stay unmarked.

mod driver;

use crate::ids::{Proposal, Token};
use proto::{BranchId, Generation, Span, Time, VolumeId};
use schema::v1::FreezeState;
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Ordered,
    Freezing,
    Frozen,
    /// The snapshot goes ahead without a freeze.
    Failed,
    Sealing(Target),
    Thawing(Target),
    /// The freeze has outlasted the seal.
    Confirmed(Target),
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
            Phase::Sealing(t) | Phase::Thawing(t) | Phase::Confirmed(t) | Phase::Marking(t) => Some(t),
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
