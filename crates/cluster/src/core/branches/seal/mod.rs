//! The leader's side of taking snapshots. The replicated side is `core/branches/seal/commands.rs`.
//!
//! This module queues a request while an earlier seal is in progress or the sessions of its group are not
//! ready. It aborts seals that time out, and holds back the response until the snapshots are sealed or
//! aborted.
//!
//! Nothing here needs to survive a leader change. A new leader times each seal from when it first sees it,
//! and a client that gets "outcome unknown" retries with the same request ID.

pub(crate) mod commands;

use crate::core::branches::rows::SnapshotState;
use crate::core::calls::admin::{AdminRequest, SnapshotSpec};
use crate::core::calls::ids::{Proposal, ProposalKey, Token};
use crate::core::calls::lookup::find_volume;
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::{Op, SnapshotItem};
use crate::features::snapshots::status::snapshot_view;
use crate::service::Service;
use crate::state::MetaState;
use proto::control::SessionState;
use proto::limits::HEARTBEAT_INTERVAL;
use proto::{BranchId, Generation, LogIndex, RequestId, Span, Time};
use schema::refusal::AdminRefusal;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How long a request may wait for an earlier seal.
const QUEUE_TIMEOUT: Span = Span::secs(5);
/// How long a group request may wait for earlier seals and for its sessions.
const GROUP_QUEUE_TIMEOUT: Span = Span::secs(10);

type Key = (BranchId, Generation);

#[derive(Debug)]
struct QueuedRequest {
    token: Token,
    id: Option<RequestId>,
    request: AdminRequest,
    since: Time,
}

#[derive(Debug, Default)]
pub(crate) struct SealTracker {
    seen: LogIndex,
    /// For each branch with a seal in progress: the generation, and when to abort.
    in_flight: BTreeMap<BranchId, (Generation, Time)>,
    /// Requests that cannot be proposed yet, in order of arrival.
    queue: VecDeque<QueuedRequest>,
    /// The branches of snapshot commands that are proposed but not applied yet.
    proposed: BTreeMap<Proposal, Vec<BranchId>>,
    /// Requests whose snapshots are committed but not sealed yet.
    waiting: Vec<(Token, Vec<Key>)>,
}

impl SealTracker {
    pub(crate) fn ended(&mut self, proposal: Proposal) {
        self.proposed.remove(&proposal);
    }
    pub(crate) fn next_wake(&self) -> Time {
        let queued = self.queue.iter().map(|o| o.since + queue_timeout(&o.request));
        self.in_flight.values().map(|(_, due)| *due).chain(queued).min().unwrap_or(Time::NEVER)
    }
}

fn queue_timeout(request: &AdminRequest) -> Span {
    match request {
        AdminRequest::SnapshotCreate { items, .. } if items.len() > 1 => GROUP_QUEUE_TIMEOUT,
        _ => QUEUE_TIMEOUT,
    }
}

/// A seal that is not confirmed within this time is aborted.
const SEAL_TIMEOUT: Span = Span::secs(5);

/// The timeout for a group's rewind point. It is shorter because the group's sessions pause writes meanwhile, and a
/// point is due every minute.
const GROUP_POINT_TIMEOUT: Span = Span::secs(1);

/// The delay before an abort that had no effect is proposed again.
const ABORT_RETRY: Span = Span::secs(1);

impl Service {
    /// Forwards the result of an administrative command. For new snapshots, the response is deferred until
    /// they are sealed.
    pub(crate) fn on_admin_result(
        &mut self,
        state: &MetaState,
        token: Token,
        response: Result<AdminResponse, AdminRefusal>,
    ) {
        match response {
            Ok(AdminResponse::SnapshotsStarted { keys }) => match final_response(state, &keys) {
                Some(response) if !self.awaits_mark(state, &keys) => self.respond_to_admin(token, response),
                _ => self.seals.waiting.push((token, keys)),
            },
            other => self.respond_to_admin(token, other),
        }
    }

    fn awaits_mark(&self, state: &MetaState, keys: &[Key]) -> bool {
        let mut rows = keys.iter().filter_map(|key| state.snapshots().get(key));
        rows.any(|row| self.freezes.is_undecided(row.volume, row.id))
    }

    pub(crate) fn snapshot_request(
        &mut self,
        state: &MetaState,
        token: Token,
        id: Option<RequestId>,
        request: AdminRequest,
    ) {
        let queued = QueuedRequest { token, id, request, since: self.now };
        if let Some(queued) = self.try_propose(state, queued) {
            self.seals.queue.push_back(queued);
        }
    }

    /// Proposes or refuses the request, or returns it if it has to wait.
    fn try_propose(&mut self, state: &MetaState, queued: QueuedRequest) -> Option<QueuedRequest> {
        // A duplicate of the request may have been applied in the meantime.
        if let Some(Response::Admin(response)) = queued.id.and_then(|id| state.cached_response(id)) {
            self.on_admin_result(state, queued.token, response);
            return None;
        }
        let AdminRequest::SnapshotCreate { items, labels, protect_until_ms } = &queued.request else {
            unreachable!("the caller matched the variant")
        };
        let late = self.now >= queued.since + queue_timeout(&queued.request);
        let items = match snapshot_items(state, items) {
            Ok(items) => items,
            Err(refusal) => {
                self.respond_to_admin(queued.token, Err(refusal));
                return None;
            }
        };
        if let Some(obstacle) = self.seal_obstacle(state, &items) {
            if late {
                self.respond_to_admin(queued.token, Err(obstacle));
                return None;
            }
            return Some(queued);
        }
        let is_real = !self.dry_runs.contains(queued.token);
        let to_freeze = Vec::from_iter(items.iter().filter(|_| is_real).map(|i| (i.volume, i.id)));
        let mut must_wait = false;
        for (volume, _) in &to_freeze {
            must_wait |= self.awaits_freeze(state, *volume);
        }
        if must_wait {
            // A freeze has its own timeouts.
            return Some(QueuedRequest { since: self.now, ..queued });
        }
        let branches = items.iter().map(|i| i.branch).collect();
        let op = Op::SnapshotCreate { items, labels: labels.clone(), protect_until_ms: *protect_until_ms };
        let proposal = self.propose_for_admin(queued.token, queued.id, op);
        self.seals.proposed.insert(proposal, branches);
        for (volume, id) in to_freeze {
            self.use_freeze(state, volume, id);
        }
        None
    }

    /// Returns a temporary reason why the snapshots cannot be proposed yet. Requests sessions for group
    /// members that need one.
    pub(crate) fn seal_obstacle(
        &mut self,
        state: &MetaState,
        items: &[SnapshotItem],
    ) -> Option<AdminRefusal> {
        let name = |i: &SnapshotItem| state.volumes()[&i.volume].name.clone();
        let proposed: BTreeSet<BranchId> = self.seals.proposed.values().flatten().copied().collect();
        let busy = |i: &&SnapshotItem| {
            state.branches()[&i.branch].sealing.is_some()
                || proposed.contains(&i.branch)
                || self.is_recording(state, i.branch)
        };
        if let Some(item) = items.iter().find(busy) {
            return Some(AdminRefusal::SealBusy { name: name(item) });
        }
        if items.len() < 2 {
            return None;
        }
        // The sessions of a group pause until all have drained, so all must be ready before the seal starts.
        let not_ready: Vec<&SnapshotItem> =
            items.iter().filter(|i| !self.can_seal_now(state, i.branch)).collect();
        for item in &not_ready {
            if state.branches()[&item.branch].session.is_none_or(|s| state.node_down(s.node)) {
                self.planner.want_session(item.branch, self.now);
            }
        }
        let names: Vec<String> = not_ready.into_iter().map(name).collect();
        (!names.is_empty()).then_some(AdminRefusal::GroupNotReady { names })
    }

    /// Returns whether the branch is cleanly detached, or its session was reported as serving within two
    /// heartbeat intervals.
    pub(crate) fn can_seal_now(&self, state: &MetaState, branch: BranchId) -> bool {
        let row = &state.branches()[&branch];
        let Some(session) = row.session else { return row.clean };
        let alive = self.liveness.current(self.now, Span(HEARTBEAT_INTERVAL.0 * 2), session.node).is_some();
        let status = self.liveness.session(session.node, branch, row.epoch);
        alive && status.is_some_and(|s| s.state == SessionState::Serving)
    }

    pub(crate) fn maintain_seals(&mut self, state: &MetaState) {
        if self.seals.seen != state.applied() {
            self.seals.seen = state.applied();
            self.notice_seals(state);
        }
        for (token, keys) in std::mem::take(&mut self.seals.waiting) {
            self.on_admin_result(state, token, Ok(AdminResponse::SnapshotsStarted { keys }));
        }
        self.abort_overdue_seals(state);
        for queued in std::mem::take(&mut self.seals.queue) {
            if let Some(queued) = self.try_propose(state, queued) {
                self.seals.queue.push_back(queued);
            }
        }
    }

    /// Starts a timer for each new seal, and drops the timers of seals that have ended.
    fn notice_seals(&mut self, state: &MetaState) {
        let now = self.now;
        let seal = |b: &BranchId| state.branches().get(b).and_then(|r| r.sealing);
        self.seals.in_flight.retain(|b, (g, _)| seal(b).is_some_and(|s| s.generation == *g));
        for branch in &state.index().sealing {
            let seal = seal(branch).expect("indexed as being sealed");
            let is_point = state.is_rewind_point((*branch, seal.generation));
            let limit = if is_point && seal.group.is_some() { GROUP_POINT_TIMEOUT } else { SEAL_TIMEOUT };
            self.seals.in_flight.entry(*branch).or_insert((seal.generation, now + limit));
        }
    }

    fn abort_overdue_seals(&mut self, state: &MetaState) {
        let now = self.now;
        let late = self.seals.in_flight.iter().filter(|(_, (_, due))| *due <= now);
        let late: Vec<Key> = late.map(|(b, (g, _))| (*b, *g)).collect();
        let mut groups = BTreeSet::new();
        for (branch, generation) in late {
            self.seals.in_flight.insert(branch, (generation, now + ABORT_RETRY));
            let group = state.branches().get(&branch).and_then(|r| r.sealing).and_then(|s| s.group);
            // One command aborts the whole group.
            if group.is_none_or(|g| groups.insert(g)) {
                self.propose_internal(ProposalKey::Seal(branch), Op::SealAbort { branch, generation });
            }
        }
    }

    /// Fails all waiting requests after leadership was lost. Their clients retry with the next leader.
    pub(crate) fn abandon_seals(&mut self) {
        self.abandon_freezes();
        let seals = std::mem::take(&mut self.seals);
        for (token, _) in seals.waiting {
            self.respond_to_admin(token, Err(AdminRefusal::OutcomeUnknown));
        }
        for queued in seals.queue {
            self.respond_not_leader(queued.token);
        }
    }
}

/// Returns the response once all snapshots are sealed or any is gone, and `None` until then.
fn final_response(state: &MetaState, keys: &[Key]) -> Option<Result<AdminResponse, AdminRefusal>> {
    let rows: Vec<_> = keys.iter().map(|key| state.snapshots().get(key)).collect();
    if rows.iter().any(Option::is_none) {
        let names = keys.iter().map(|(b, _)| state.branch_name(*b)).collect();
        return Some(Err(AdminRefusal::SealAborted { names }));
    }
    let all = rows.iter().flatten().all(|s| s.state == SnapshotState::Sealed);
    all.then(|| Ok(AdminResponse::Snapshots(keys.iter().filter_map(|k| snapshot_view(state, *k)).collect())))
}

fn snapshot_items(state: &MetaState, specs: &[SnapshotSpec]) -> Result<Vec<SnapshotItem>, AdminRefusal> {
    let item = |o: &SnapshotSpec| {
        let volume = find_volume(state, &o.name.volume)?;
        let branch = state.volumes()[&volume].branch;
        Ok(SnapshotItem { volume, branch, name: o.name.snapshot.clone(), id: o.id })
    };
    specs.iter().map(item).collect()
}
