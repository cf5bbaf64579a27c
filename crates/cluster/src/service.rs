//! The event loop of the leader: events in, effects out.
//!
//! [`Service`] runs on every metad, but acts only between `BecameLeader` and `LostLeader`. It never modifies
//! the replicated state. It proposes commands, and forwards their results to the requesters.
//!
//! The I/O layer must uphold this contract:
//!
//! - Every `Propose` is followed by exactly one `Applied` or `ProposalFailed`, even after `LostLeader`.
//! - `StateChanged` follows whenever commands were applied. One event may cover many commands.
//! - `Applied` is delivered only with a state that includes the command.
//! - An administrative read or a drive's inventory is delivered only to a leader that has applied everything that
//!   was committed when it arrived.
//! - All effects are drained before the next event.

use crate::core::branches::seal::SealTracker;
use crate::core::calls::admin::AdminRequest;
use crate::core::calls::closing::{Arrival, DelayedRequests};
use crate::core::calls::dry_run::DryRuns;
use crate::core::calls::ids::{Caller, Proposal, ProposalKey, Token};
use crate::core::calls::proposals::Waiter;
use crate::core::calls::retries::Retries;
use crate::core::calls::scope::Scope;
use crate::core::clock::leader::{Clocks, Uptime};
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Command;
use crate::core::jobs::progress::Progress;
use crate::core::jobs::resyncs::Resyncs;
use crate::core::membership::liveness::Liveness;
use crate::core::membership::mounts::MountChecks;
use crate::core::membership::rollback::RollbackCheck;
use crate::core::placement::pacing::Pacing;
use crate::core::placement::planner::Planner;
use crate::core::placement::reservations::Reservations;
use crate::core::recovery::requests::InventoryRequests;
use crate::core::recovery::verify::Verifications;
use crate::core::sessions::watch::Watch;
use crate::features::backups::schedule::BackupScheduler;
use crate::features::projects::calls::ExpiryTimer;
use crate::features::publications::presence::Presence;
use crate::features::rewind::Recorder;
use crate::features::snapshots::freeze::Freezes;
use crate::features::snapshots::policy::PolicyScheduler;
use crate::features::volumes::clone::CloneTracker;
use crate::features::volumes::consolidate::Consolidations;
use crate::features::volumes::eviction::Shortages;
use crate::features::volumes::space::SpaceMeasurements;
use crate::features::volumes::trash::TrashTimer;
use crate::state::MetaState;
use proto::compat::FeatureLevel;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, WatchUpdate};
use proto::{LogIndex, NodeId, ProcessNumber, RequestId, Span, Time};
use schema::refusal::AdminRefusal;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// An input to [`Service::handle`].
#[derive(Clone, Debug)]
pub enum ServiceEvent {
    /// A request from a node, received over the control network.
    Node {
        /// The node that the sender claims to be.
        from: NodeId,
        /// Identifies the response.
        token: Token,
        /// The node's request.
        request: MetaRequest,
    },
    /// A request from an administrator.
    Admin {
        /// Identifies the response.
        token: Token,
        /// Set for requests that change something, to make retries idempotent.
        id: Option<RequestId>,
        /// The administrator's request.
        request: AdminRequest,
    },
    /// Like `Admin`, but no command is proposed for the request. The response to a change is its refusal, or
    /// [`AdminResponse::DryRunPassed`].
    DryRun {
        /// Identifies the response.
        token: Token,
        /// Identifies the dry run. The request is evaluated as if the run's earlier requests had taken
        /// effect.
        run: RequestId,
        /// Identifies the request within the run, so that a retry replaces it.
        id: Option<RequestId>,
        /// The administrator's request.
        request: AdminRequest,
    },
    /// A proposed command was committed and has been applied on this metad.
    Applied {
        /// The ID from the `Propose` effect.
        proposal: Proposal,
        /// The command's position in the log.
        index: LogIndex,
        /// The result of applying the command.
        response: Response,
    },
    /// A proposal was rejected, or its outcome is unknown because leadership was lost.
    ProposalFailed {
        /// The ID from the `Propose` effect.
        proposal: Proposal,
    },
    /// This metad has become the Raft leader.
    BecameLeader,
    /// This metad is no longer the Raft leader.
    LostLeader,
    /// A node has opened its watch stream, and will be sent the full state.
    WatchOpened {
        /// The watching node.
        node: NodeId,
        /// The blockd process that opened the stream.
        process: ProcessNumber,
    },
    /// A node's watch stream has ended.
    WatchClosed {
        /// The node that was watching.
        node: NodeId,
    },
    /// A sample of a node's wall clock, delivered just before its heartbeat.
    Clock {
        /// The node that sent the heartbeat.
        node: NodeId,
        /// Its clock in Unix milliseconds.
        wall_ms: u64,
    },
    /// One or more commands were applied.
    StateChanged,
    /// The time returned by [`Service::next_wake`] has been reached.
    Wake,
}

/// An action for the I/O layer, returned by [`Service::poll`].
#[derive(Clone, PartialEq, Debug)]
pub enum ServiceEffect {
    /// Append a command to the Raft log.
    Propose {
        /// The ID to report in `Applied` or `ProposalFailed`.
        proposal: Proposal,
        /// The command to replicate.
        command: Command,
    },
    /// Respond to a node's request.
    RespondToNode {
        /// The token of the request.
        token: Token,
        /// The response to send.
        response: MetaResponse,
    },
    /// Respond to an administrator's request.
    RespondToAdmin {
        /// The token of the request.
        token: Token,
        /// The response to send. `None` means that this metad is not the leader, and the client must try
        /// another.
        response: Option<Result<AdminResponse, AdminRefusal>>,
    },
    /// Send an update on a node's watch stream. It may be dropped if the stream is closed.
    Push {
        /// The recipient.
        node: NodeId,
        /// The update to send.
        update: WatchUpdate,
    },
}

/// The leader's state machine. Its state is volatile: a new leader rebuilds it from [`MetaState`] and
/// heartbeats.
#[derive(Debug, Default)]
pub struct Service {
    pub(crate) leader: bool,
    /// When this metad became the leader.
    pub(crate) leader_since: Time,
    /// Since when this process has been listening without a stall. Missing heartbeats count only from this
    /// time.
    pub(crate) since: Time,
    pub(crate) now: Time,
    pub(crate) wall_ms: u64,
    /// The cluster's feature level as of the current event.
    pub(crate) level: Option<FeatureLevel>,
    pub(crate) rollback: RollbackCheck,
    pub(crate) next_proposal: u64,
    pub(crate) pending: BTreeMap<Proposal, Waiter>,
    /// Internal proposals in flight. At most one is in flight for each key.
    pub(crate) internal: BTreeMap<Proposal, ProposalKey>,
    /// The values of `internal`.
    pub(crate) internal_keys: BTreeSet<ProposalKey>,
    /// The callers of the requests that await a response.
    pub(crate) callers: BTreeMap<Token, Caller>,
    pub(crate) retries: Retries,
    pub(crate) mounts: MountChecks,
    pub(crate) effects: VecDeque<ServiceEffect>,
    pub(crate) liveness: Liveness,
    pub(crate) presence: Presence,
    pub(crate) resyncs: Resyncs,
    pub(crate) watch: Watch,
    pub(crate) planner: Planner,
    pub(crate) pacing: Pacing,
    pub(crate) seals: SealTracker,
    pub(crate) freezes: Freezes,
    pub(crate) clones: CloneTracker,
    pub(crate) dry_runs: DryRuns,
    pub(crate) consolidations: Consolidations,
    pub(crate) reservations: Reservations,
    pub(crate) shortages: Shortages,
    pub(crate) delayed: DelayedRequests,
    pub(crate) trash_timer: TrashTimer,
    pub(crate) expiries: ExpiryTimer,
    pub(crate) backups: BackupScheduler,
    pub(crate) runs: PolicyScheduler,
    pub(crate) recorder: Recorder,
    pub(crate) clocks: Clocks,
    pub(crate) uptime: Uptime,
    pub(crate) spaces: SpaceMeasurements,
    pub(crate) verifications: Verifications,
    pub(crate) next_damage_check: Time,
    pub(crate) progress: Progress,
    pub(crate) inventory: InventoryRequests,
}

impl Service {
    /// Returns a service that is not the leader.
    pub fn new() -> Service {
        Service::default()
    }

    /// Handles one event. `now` is the monotonic time. `wall_ms` is the wall clock in Unix milliseconds,
    /// which is used for timestamps and schedules but never for consistency.
    ///
    /// # Panics
    ///
    /// Panics if the effects of the previous event have not been drained with [`Service::poll`].
    pub fn handle(&mut self, now: Time, wall_ms: u64, state: &MetaState, mut event: ServiceEvent) {
        assert!(self.effects.is_empty(), "effects must be drained before the next event");
        let before = self.now;
        self.now = self.now.max(now);
        self.wall_ms = wall_ms;
        self.level = state.header().level;
        self.uptime.observe(self.now, state, self.leader);
        self.notice_own_stall(state, before);
        self.isolate_ids(&mut event);
        match event {
            ServiceEvent::Node { from, token, request } => match self.check_rollback(state, from, &request) {
                Some(response) => self.respond_to_node(token, response),
                None => self.node_request(state, from, token, request),
            },
            ServiceEvent::DryRun { token, run, id, request } => {
                self.dry_runs.begin(token, run, id);
                // The request may name a class, a pool or a policy that only the run's earlier requests create.
                let is_creation =
                    matches!(request, AdminRequest::VolumeCreate { .. } | AdminRequest::Backups(_));
                let earlier = is_creation.then(|| self.dry_runs.evaluate(token, state).0);
                let state = earlier.as_ref().unwrap_or(state);
                self.admin_request(state, Arrival { token, id: None, request, at: self.now });
            }
            ServiceEvent::Admin { token, id, request } => {
                self.handle_or_hold(state, Arrival { token, id, request, at: self.now });
            }
            ServiceEvent::Applied { proposal, response, .. } => self.applied(state, proposal, response),
            ServiceEvent::ProposalFailed { proposal } => self.failed(proposal),
            ServiceEvent::BecameLeader => self.take_over(state),
            ServiceEvent::LostLeader => self.step_down(state),
            ServiceEvent::WatchOpened { node, process } => {
                self.watch.open(node, process);
                self.pacing.resend_to(node);
                self.inventory.forget(state, node);
                if let Some(order) = self.rollback.on_watch_opened(self.now, state, node) {
                    self.push(node, order);
                }
            }
            ServiceEvent::WatchClosed { node } => self.watch.close(node),
            ServiceEvent::Clock { node, wall_ms } => {
                let known = self.leader && state.nodes().contains_key(&node);
                if known {
                    self.clocks.record(self.now, self.wall_ms, node, wall_ms);
                }
                // No maintenance is needed: the heartbeat follows, and tasks that wait for a trusted clock
                // have their own timers.
                return;
            }
            ServiceEvent::StateChanged => self.rollback.on_commit(self.now),
            ServiceEvent::Wake => {}
        }
        self.maintain(state);
        self.finish_dry_runs(state);
        self.redact_responses(state);
        self.drop_held_updates(state);
    }

    fn take_over(&mut self, state: &MetaState) {
        if self.rollback_evidence().is_some() {
            return;
        }
        self.leader = true;
        self.leader_since = self.now;
        self.since = self.now;
        self.liveness = Liveness::default();
        self.resyncs = Resyncs::default();
        self.planner = Planner::default();
        self.pacing = Pacing::default();
        self.consolidations = Consolidations::default();
        self.reservations = Reservations::default();
        self.shortages = Shortages::default();
        self.trash_timer = TrashTimer::default();
        self.expiries = ExpiryTimer::default();
        self.runs = PolicyScheduler::default();
        self.recorder = Recorder::default();
        self.clocks = Clocks::default();
        self.spaces = SpaceMeasurements::default();
        self.verifications = Verifications::default();
        self.progress = Progress::default();
        self.inventory = InventoryRequests::default();
        self.watch.reset(state);
        self.rollback.on_became_leader(self.now, state);
    }

    pub(crate) fn step_down(&mut self, state: &MetaState) {
        self.leader = false;
        self.internal.clear();
        self.internal_keys.clear();
        for token in [self.retries.abandon(), self.mounts.abandon()].concat() {
            self.respond_to_node(token, MetaResponse::Unavailable);
        }
        self.abandon_seals();
        self.abandon_clones();
        self.maintain_delayed(state);
        self.rollback.on_lost_leader();
        self.maintain_held(state);
    }

    /// Names the caller of the request with this token. Call it before delivering the request. A request without a
    /// caller is the cluster's own, and is not restricted.
    pub fn set_caller(&mut self, token: Token, caller: Caller) {
        self.callers.insert(token, caller);
    }

    fn isolate_ids(&self, event: &mut ServiceEvent) {
        let (token, run, id, request) = match event {
            ServiceEvent::Admin { token, id, request } => (token, None, id, request),
            ServiceEvent::DryRun { token, run, id, request } => (token, Some(run), id, request),
            _ => return,
        };
        let Some(scope) = self.callers.get(token).and_then(Scope::of) else { return };
        if let AdminRequest::VolumeVerify { request, .. } | AdminRequest::VolumeSpace { request, .. } =
            request
        {
            scope.isolate(request);
        }
        if let AdminRequest::Backups(request) = request {
            scope.isolate(&mut request.id);
        }
        run.into_iter().chain(id).for_each(|id| scope.isolate(id));
    }

    /// Every response passes through here, whichever handler has produced it. Its caller is then forgotten.
    fn redact_responses(&mut self, state: &MetaState) {
        for effect in &mut self.effects {
            if let ServiceEffect::RespondToAdmin { token, response } = effect
                && let Some(caller) = self.callers.remove(token)
                && let (Some(scope), Some(response)) = (Scope::of(&caller), response)
            {
                scope.redact(state, response);
            }
        }
    }

    /// Returns the next effect to perform.
    #[must_use]
    pub fn poll(&mut self) -> Option<ServiceEffect> {
        self.effects.pop_front()
    }

    /// Returns when to deliver [`ServiceEvent::Wake`] if no other event arrives first.
    pub fn next_wake(&self) -> Time {
        if !self.leader {
            return Time::NEVER;
        }
        if self.rollback.is_holding() {
            // The held timers are overdue, and would wake the service without a pause.
            return (self.now + Span::millis(20)).min(self.mounts.next_wake());
        }
        let seals = self
            .seals
            .next_wake()
            .min(self.freezes.next_wake())
            .min(self.clones.next_wake())
            .min(self.consolidations.next_wake())
            .min(self.delayed.next_wake())
            .min(self.trash_timer.next_wake())
            .min(self.expiries.next_wake())
            .min(self.uptime.next_wake())
            .min(self.runs.next_wake())
            .min(self.recorder.next_wake())
            .min(self.backups.next_wake())
            .min(self.mounts.next_wake())
            .min(self.spaces.next_wake())
            .min(self.inventory.next_wake());
        self.liveness.next_wake().min(self.planner.next_wake()).min(self.watch.next_wake()).min(seals)
    }

    /// Returns whether the service currently acts as the leader.
    pub fn is_leader(&self) -> bool {
        self.leader
    }

    /// Runs every background task. Each one returns quickly if it has nothing due.
    fn maintain(&mut self, state: &MetaState) {
        if !self.leader {
            return;
        }
        if let Some((token, op)) = self.mounts.step(state) {
            self.propose_for_node(token, None, op);
        }
        self.maintain_uptime(state);
        self.maintain_liveness(state);
        self.maintain_delayed(state);
        self.maintain_held(state);
        self.maintain_freezes(state);
        self.maintain_seals(state);
        self.maintain_clones(state);
        self.maintain_damage(state);
        if !self.rollback.holds_timers(self.now, state) {
            self.maintain_consolidations(state);
            self.maintain_trash(state);
            self.maintain_expiries(state);
            self.maintain_policies(state);
            self.maintain_history(state);
            self.relieve_critical_drives(state);
            self.maintain_backups(state);
            self.maintain_auto_balance(state);
            self.maintain_following(state);
        }
        self.maintain_planner(state);
        self.maintain_spaces(state);
        self.maintain_watch(state);
        self.request_inventories(state);
    }

    pub(super) fn applied(&mut self, state: &MetaState, proposal: Proposal, response: Response) {
        let internal = self.end_internal(proposal);
        self.seals.ended(proposal);
        if let (Some(ProposalKey::PolicyRun(volume, policy)), Response::Admin(response)) =
            (internal, &response)
        {
            self.runs.decided((volume, policy), response.as_ref().err());
        }
        if let (Some(ProposalKey::HistoryRecord(volume)), Response::Internal(true)) = (internal, &response) {
            self.recorder.begun(volume);
        }
        let response = match response {
            Response::Node(MetaResponse::RemoteSession(session))
                if self.must_target_wait(state, &session) =>
            {
                Response::Node(MetaResponse::Refused(MetaRefusal::NotReady))
            }
            response => response,
        };
        match (self.pending.remove(&proposal), response) {
            (Some(Waiter::Node(token)), Response::Node(response)) => self.respond_to_node(token, response),
            (Some(Waiter::Attach(token, age)), Response::Node(mut response)) => {
                // Heartbeats are not part of the replicated state, so only the leader can add this.
                if let MetaResponse::Refused(MetaRefusal::AttachedElsewhere { in_use_ms_ago, .. }) =
                    &mut response
                {
                    *in_use_ms_ago = age.map(Span::as_millis);
                }
                self.respond_to_node(token, response);
            }
            (Some(Waiter::Node(token)), Response::Internal(_)) => {
                self.respond_to_node(token, MetaResponse::Ok)
            }
            (Some(Waiter::Admin(token)), Response::Admin(response)) => {
                self.on_admin_result(state, token, response)
            }
            (Some(Waiter::Internal) | None, _) => {}
            (Some(waiter), response) => {
                // The client reused a request ID for a different kind of request, so the cached response does
                // not fit.
                debug_assert!(!matches!(response, Response::Internal(_)), "internal response for {waiter:?}");
                match waiter {
                    Waiter::Node(token) | Waiter::Attach(token, _) => {
                        self.respond_to_node(token, MetaResponse::Unavailable)
                    }
                    Waiter::Admin(token) => self.respond_to_admin(token, Err(AdminRefusal::OutcomeUnknown)),
                    Waiter::Internal => {}
                }
            }
        }
    }

    // Responses.

    pub(crate) fn respond_to_node(&mut self, token: Token, response: MetaResponse) {
        for retry in self.retries.end(token) {
            self.respond_to_node(retry, response.clone());
        }
        self.callers.remove(&token);
        self.effects.push_back(ServiceEffect::RespondToNode { token, response });
    }
    pub(crate) fn respond_to_admin(&mut self, token: Token, response: Result<AdminResponse, AdminRefusal>) {
        self.dry_runs.end(token);
        self.effects.push_back(ServiceEffect::RespondToAdmin { token, response: Some(response) });
    }
    pub(crate) fn respond_not_leader(&mut self, token: Token) {
        self.dry_runs.end(token);
        self.effects.push_back(ServiceEffect::RespondToAdmin { token, response: None });
    }
    pub(crate) fn push(&mut self, node: NodeId, update: WatchUpdate) {
        self.effects.push_back(ServiceEffect::Push { node, update });
    }
}

impl Service {
    /// Delivers the results of the commands that dry runs have submitted.
    pub(crate) fn finish_dry_runs(&mut self, state: &MetaState) {
        while let Some((token, proposal)) = self.dry_runs.due.pop() {
            match self.dry_runs.evaluate(token, state).1 {
                Some(refused @ Response::Admin(Err(_))) => self.applied(state, proposal, refused),
                Some(_) => self.applied(state, proposal, Response::Admin(Ok(AdminResponse::DryRunPassed))),
                None => self.failed(proposal),
            }
        }
    }
}
