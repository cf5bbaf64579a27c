//! Starts rounds for the requests that take snapshots, exchanges orders and reports, and marks the snapshots.

use crate::freeze::{Listener, Phase, Round, TICK, Target};
use crate::ids::{ProposalKey, Token};
use crate::service::Service;
use meta::command::Op;
use meta::model::SnapshotState;
use meta::refusal::{AdminRefusal, ObjectKind};
use meta::{AdminResponse, MetaState};
use prost::Message;
use proto::control::SessionKind;
use proto::{Generation, Span, VolumeId};
use schema::v1::{self, FreezeState};

/// How long a request is held back. This is below the five seconds after which a client tries another metad.
const HOLD: Span = Span::secs(3);
/// A host that works asks again within this time, also after a leader change.
const LISTENER_TIMEOUT: Span = Span::secs(10);

impl Service {
    pub(crate) fn freeze_request(
        &mut self,
        state: &MetaState,
        token: Token,
        request: &v1::AwaitFreezeRequest,
    ) {
        let named = state.volume_named(&request.name).map(|(volume, _)| volume);
        let Some(volume) = named.filter(|volume| [0, volume.0].contains(&request.volume_id)) else {
            let refusal = AdminRefusal::NotFound { noun: ObjectKind::Volume, name: request.name.clone() };
            return self.respond_to_admin(token, Err(refusal));
        };
        if self.dry_runs.contains(token) {
            return self.respond_to_admin(token, Ok(AdminResponse::DryRunPassed));
        }
        let key = (volume, request.mapping);
        // The host has given up any earlier request.
        self.send_order(key);
        if let Some(round) = self.freezes.rounds.get_mut(&volume)
            && (round.mapping, round.number) == (request.mapping, request.round)
        {
            round.on_report(request.state());
        }
        self.freezes.listeners.insert(key, Listener { seen: self.now, held: Some((token, request.round)) });
        let may_wait = request.volume_id != 0 && request.state() != FreezeState::Freezing;
        if !may_wait || self.freezes.order(key) != request.round {
            self.send_order(key);
        }
    }

    /// Responds to the device's request, if one is held back.
    fn send_order(&mut self, key: (VolumeId, u64)) {
        if let Some((token, _)) =
            self.freezes.listeners.get_mut(&key).and_then(|listener| listener.held.take())
        {
            let order = v1::FreezeOrder { volume_id: key.0.0, round: self.freezes.order(key) };
            self.respond_to_admin(token, Ok(AdminResponse::Encoded(order.encode_to_vec())));
        }
    }

    /// Returns the device through which a host may have mounted the volume.
    fn mounting_device(&self, state: &MetaState, volume: VolumeId) -> Option<u64> {
        if state.branches()[&state.volumes()[&volume].branch].session?.kind != SessionKind::Guest {
            return None;
        }
        let listeners = &self.freezes.listeners;
        let Some(publication) = state.publication(volume) else {
            let latest =
                listeners.range((volume, 0)..=(volume, u64::MAX)).max_by_key(|(_, listener)| listener.seen);
            return latest.map(|(key, _)| key.1);
        };
        let mapping = publication.claim?.mapping;
        let is_new_leader = self.now < self.leader_since + LISTENER_TIMEOUT;
        (is_new_leader || listeners.contains_key(&(volume, mapping))).then_some(mapping)
    }

    /// Orders a freeze if necessary, and returns whether a snapshot of the volume must still wait. The caller must keep
    /// asking, and then call [`Service::use_freeze`].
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

    pub(crate) fn maintain_freezes(&mut self, state: &MetaState) {
        let now = self.now;
        for (volume, mut round) in std::mem::take(&mut self.freezes.rounds) {
            round.on_time(now);
            self.follow_snapshot(state, &mut round);
            if round.phase != Phase::Ended {
                self.freezes.rounds.insert(volume, round);
            }
            let key = (volume, round.mapping);
            let held = self.freezes.listeners.get(&key).and_then(|listener| listener.held);
            if held.is_some_and(|(_, known)| known != self.freezes.order(key)) {
                self.send_order(key);
            }
        }
        if now >= self.freezes.next_tick {
            self.freezes.next_tick = now + TICK;
            let overdue = self.freezes.listeners.iter().filter(|(_, listener)| now >= listener.seen + HOLD);
            for key in Vec::from_iter(overdue.map(|(key, _)| *key)) {
                self.send_order(key);
            }
            self.freezes.listeners.retain(|_, listener| now < listener.seen + LISTENER_TIMEOUT);
        }
    }

    /// Orders the thaw once the round's snapshot is sealed, and marks the snapshot once the host has confirmed.
    fn follow_snapshot(&mut self, state: &MetaState, round: &mut Round) {
        let Some(target) = round.target().filter(|target| !self.is_pending(target.proposal)) else { return };
        let mut later = state
            .snapshots()
            .range((target.branch, target.generation)..=(target.branch, Generation(u32::MAX)));
        let Some((&(branch, generation), snapshot)) = later.find(|(_, snapshot)| snapshot.id == target.id)
        else {
            round.phase = Phase::Ended;
            return;
        };
        let key = ProposalKey::Quiesced(branch);
        match round.phase {
            Phase::Sealing(_) if snapshot.state == SnapshotState::Sealed => {
                round.phase = if snapshot.hidden { Phase::Ended } else { Phase::Thawing(target) };
                round.ordered = self.now;
            }
            Phase::Confirmed(_) => {
                let set = [(schema::marks::QUIESCED.to_owned(), String::new())].into();
                let name = snapshot.name.clone();
                self.propose_internal(
                    key,
                    Op::SnapshotLabel { branch, generation, name, set, remove: Default::default() },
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
        for (token, _) in
            std::mem::take(&mut self.freezes.listeners).into_values().filter_map(|listener| listener.held)
        {
            self.respond_not_leader(token);
        }
    }
}
