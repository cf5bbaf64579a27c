//! The volatile state of the leader that all features share, and its responses to nodes and administrators.
//!
//! The *leader* is the metad that leads the Raft group. It alone handles requests, watches the heartbeats and proposes
//! commands. [`Core`] holds what it remembers besides the replicated state; most fields belong to another module of the
//! core, which also adds the methods for them. `service.rs` passes each event to it.
//!
//! `Core` does no I/O. It queues [`ServiceEffect`]s for the I/O layer, and [`Notice`]s for the *features*, such as
//! backups. A [`Token`] identifies a request that awaits its response, and a [`Proposal`] a command on its way through
//! Raft.

use crate::core::branches::backlog::BacklogTimer;
use crate::core::branches::consolidate::Consolidations;
use crate::core::branches::seal::SealTracker;
use crate::core::branches::seal::freeze::Freezes;
use crate::core::calls::dry_run::DryRuns;
use crate::core::calls::ids::{Caller, Proposal, ProposalKey, Token};
use crate::core::calls::nested::NestedCalls;
use crate::core::calls::proposals::Waiter;
use crate::core::calls::retries::Retries;
use crate::core::calls::scope::redact_refusal;
use crate::core::clock::leader::{Clocks, Uptime};
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::jobs::progress::Progress;
use crate::core::jobs::resyncs::Resyncs;
use crate::core::membership::liveness::Liveness;
use crate::core::membership::mounts::MountChecks;
use crate::core::membership::rollback::RollbackCheck;
use crate::core::membership::succession::Succession;
use crate::core::placement::pacing::Pacing;
use crate::core::placement::planner::Planner;
use crate::core::placement::reservations::Reservations;
use crate::core::recovery::absence::Differences;
use crate::core::recovery::erasure::Erasure;
use crate::core::recovery::examination::Examinations;
use crate::core::recovery::requests::InventoryRequests;
use crate::core::recovery::rescue::survey::Survey;
use crate::core::recovery::verify::Verifications;
use crate::core::schedules::scheduler::Scheduler;
use crate::core::sessions::watch::Watch;
use crate::service::ServiceEffect;
use crate::state::MetaState;
use proto::compat::FeatureLevel;
use proto::control::{MetaRefusal, MetaResponse, WatchUpdate};
use proto::space::MeasureResult;
use proto::{BranchId, DriveId, Epoch, Generation, NodeId, ProcessNumber, Span, Time};
use schema::refusal::AdminRefusal;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A notification from the core. Every feature receives it before the current event ends.
#[derive(Debug)]
pub(crate) enum Notice {
    BecameLeader,
    /// A feature must now answer the calls that it has kept.
    LostLeader,
    /// A command that the leader proposed on its own initiative has been applied.
    Applied {
        key: ProposalKey,
        response: Response,
    },
    /// A call from [`Core::begin_nested`] has its result. This notice is the last step of an event, so a feature only
    /// records it, and acts in its next `maintain`.
    NestedCallEnded {
        token: Token,
        result: Result<AdminResponse, AdminRefusal>,
    },
    /// A session cannot write because these drives are full. The feature `volumes` responds.
    NeedSpace {
        token: Token,
        branch: BranchId,
        epoch: Epoch,
        drives: Vec<DriveId>,
    },
    /// The node `from` reports a measurement in the name of `node`. The feature `volumes` responds.
    Measured {
        token: Token,
        from: NodeId,
        node: NodeId,
        measured: MeasureResult,
    },
    /// A session has answered whether its volume has changed since a rewind point. If not, its epoch is given.
    IdleReport {
        minute_ms: u64,
        point: (BranchId, Generation),
        unchanged_in: Option<Epoch>,
    },
}

/// The core of the leader. Its state is volatile: a new leader rebuilds it from [`MetaState`] and
/// heartbeats.
#[derive(Debug, Default)]
pub(crate) struct Core {
    /// Whether this metad acts as the leader.
    pub(crate) leader: bool,
    /// When this metad became the leader.
    pub(crate) leader_since: Time,
    /// Since when this process has been listening without a stall. Missing heartbeats count only from this
    /// time.
    pub(crate) since: Time,
    /// When this metad's disk and links were last shown to work. `None` if the I/O layer does not test them.
    pub(crate) worked_at: Option<Time>,
    pub(crate) now: Time,
    /// This host's wall clock at the current event, in Unix milliseconds.
    pub(crate) wall_ms: u64,
    /// The cluster's feature level as of the current event.
    pub(crate) level: Option<FeatureLevel>,
    pub(crate) rollback: RollbackCheck,
    /// The number of the latest proposal.
    pub(super) next_proposal: u64,
    /// The proposals in flight, each with the party that waits for its result.
    pub(crate) pending: BTreeMap<Proposal, Waiter>,
    /// The latest proposals that add a branch. Some may have ended.
    pub(crate) new_branches: Vec<Proposal>,
    /// Internal proposals in flight. At most one is in flight for each key.
    pub(crate) internal: BTreeMap<Proposal, ProposalKey>,
    /// The values of `internal`.
    pub(super) internal_keys: BTreeSet<ProposalKey>,
    /// The callers of the requests that await a response.
    pub(crate) callers: BTreeMap<Token, Caller>,
    /// Those requests that act as the holder of a volume, and whose callers may do so.
    pub(crate) holders: BTreeSet<Token>,
    pub(super) retries: Retries,
    pub(crate) mounts: MountChecks,
    pub(crate) effects: VecDeque<ServiceEffect>,
    pub(crate) liveness: Liveness,
    pub(crate) succession: Succession,
    pub(crate) resyncs: Resyncs,
    pub(crate) watch: Watch,
    pub(crate) planner: Planner,
    pub(crate) pacing: Pacing,
    pub(super) seals: SealTracker,
    pub(crate) freezes: Freezes,
    pub(super) scheduler: Scheduler,
    /// For each volume with a rewind history, the first member of the group with which its point was last proposed.
    pub(crate) proposed_with: BTreeMap<proto::VolumeId, proto::VolumeId>,
    pub(crate) dry_runs: DryRuns,
    pub(crate) consolidations: Consolidations,
    pub(crate) nested: NestedCalls,
    pub(crate) reservations: Reservations,
    pub(crate) clocks: Clocks,
    pub(crate) uptime: Uptime,
    pub(super) verifications: Verifications,
    pub(super) differences: Differences,
    pub(super) next_damage_check: Time,
    /// Since when the heartbeats have shown fewer lost blocks in each branch than its record has.
    pub(super) healing_since: BTreeMap<BranchId, Time>,
    pub(super) erasure: Erasure,
    pub(super) examinations: Examinations,
    /// Present while a rescue is being planned or carried out.
    pub(crate) rescue: Option<Survey>,
    /// The sequence number of the latest report of its clients that has been proposed for each node.
    pub(super) proposed_client_reports: BTreeMap<NodeId, (ProcessNumber, u64)>,
    pub(crate) progress: Progress,
    pub(crate) inventory: InventoryRequests,
    pub(crate) backlog: BacklogTimer,
    pub(crate) notices: VecDeque<Notice>,
    /// The results of administrators' commands that the dispatcher has yet to turn into responses.
    pub(crate) results: VecDeque<(Token, Result<AdminResponse, AdminRefusal>)>,
}

impl Core {
    /// Begins to act as the leader, after this metad has won an election.
    pub(crate) fn take_over(&mut self, state: &MetaState) {
        // A drive has shown that this metadata was rolled back to an older copy. Decisions that rest on it could erase
        // newer data.
        if self.rollback_evidence().is_some() {
            return;
        }

        self.leader = true;
        self.leader_since = self.now;
        self.since = self.now;

        // Another leader may have acted since this metad last led, so its observations from then are void.
        self.liveness = Liveness::default();
        self.succession = Succession::default();
        self.resyncs = Resyncs::default();
        self.planner = Planner::default();
        self.pacing = Pacing::default();
        self.scheduler = Scheduler::default();
        self.consolidations = Consolidations::default();
        self.reservations = Reservations::default();
        self.clocks = Clocks::default();
        self.verifications = Verifications::default();
        self.differences = Differences::default();
        self.erasure = Erasure::default();
        self.examinations = Examinations::default();
        self.rescue = None;
        self.progress = Progress::default();
        self.inventory = InventoryRequests::default();

        self.watch.reset(state);
        self.rollback.on_became_leader(self.now, state);
        self.notices.push_back(Notice::BecameLeader);
    }

    /// Stops acting as the leader. The nodes that were waiting here get a response that makes them try again.
    pub(crate) fn step_down(&mut self) {
        self.leader = false;
        self.internal.clear();
        self.internal_keys.clear();
        for token in [self.retries.abandon(), self.mounts.abandon()].concat() {
            self.respond_to_node(token, MetaResponse::Unavailable);
        }
        self.abandon_seals();
        self.rollback.on_lost_leader();
        self.notices.push_back(Notice::LostLeader);
    }

    /// Removes the names of other projects' volumes from the refusals that are about to be sent.
    ///
    /// Every response passes through here, whichever handler has produced it. Its caller is then forgotten.
    pub(crate) fn redact_refusals(&mut self) {
        for effect in &mut self.effects {
            if let ServiceEffect::RespondToAdmin { token, response } = effect
                && let Some(caller) = self.callers.remove(token)
                && let Some(Err(refusal)) = response
            {
                redact_refusal(caller.principal.project(), refusal);
            }
        }
    }

    /// Returns when the core next has work without any event.
    pub(crate) fn next_wake(&self) -> Time {
        if !self.leader {
            return Time::NEVER;
        }
        if self.rollback.is_holding() {
            // A new leader holds back its timers while it checks the metadata against the drives. Those timers are
            // overdue, and would wake the service without a pause.
            return (self.now + Span::millis(20)).min(self.mounts.next_wake());
        }
        let timers = [
            self.liveness.next_wake(),
            self.planner.next_wake(),
            self.watch.next_wake(),
            self.seals.next_wake(),
            self.freezes.next_wake(),
            self.scheduler.next_wake(),
            self.consolidations.next_wake(),
            self.uptime.next_wake(),
            self.mounts.next_wake(),
            self.inventory.next_wake(),
            self.backlog.next_wake(),
            self.erasure.next_wake(),
            self.examinations.next_wake(),
            self.rescue.as_ref().map_or(Time::NEVER, Survey::next_wake),
        ];
        timers.into_iter().fold(Time::NEVER, Time::min)
    }

    /// Takes the result of a command that this metad has proposed.
    pub(crate) fn applied(&mut self, state: &MetaState, proposal: Proposal, mut response: Response) {
        let internal = self.end_internal(proposal);
        self.seals.ended(proposal);
        if let Some(ProposalKey::Schedule(volume, id)) = internal {
            self.scheduler.applied((volume, id), &response);
        }
        if let Some(key) = internal {
            self.notices.push_back(Notice::Applied { key, response: response.clone() });
        }

        // The target of a live migration may have to wait until the source's session is serving. Only heartbeats show
        // that, so the command could not check it.
        if let Response::Node(MetaResponse::RemoteSession(session)) = &response
            && self.must_target_wait(state, session)
        {
            response = Response::Node(MetaResponse::Refused(MetaRefusal::NotReady));
        }

        if let Some(waiter) = self.pending.remove(&proposal) {
            self.deliver(waiter, response);
        }
    }

    /// Passes the result of a command to the party that waits for it.
    fn deliver(&mut self, waiter: Waiter, response: Response) {
        match (waiter, response) {
            (Waiter::Node(token), Response::Node(response)) => self.respond_to_node(token, response),
            (Waiter::Attach(token, age), Response::Node(mut response)) => {
                // Heartbeats are not part of the replicated state, so only the leader can add this.
                if let MetaResponse::Refused(MetaRefusal::AttachedElsewhere { in_use_ms_ago, .. }) =
                    &mut response
                {
                    *in_use_ms_ago = age.map(Span::as_millis);
                }
                self.respond_to_node(token, response);
            }
            (Waiter::Node(token), Response::Internal(_)) => self.respond_to_node(token, MetaResponse::Ok),
            (Waiter::Admin(token), Response::Admin(response)) => self.results.push_back((token, response)),
            (Waiter::Internal, _) => {}
            (waiter, response) => {
                // The client reused a request ID for a different kind of request, so the cached response does
                // not fit.
                debug_assert!(!matches!(response, Response::Internal(_)), "internal response for {waiter:?}");
                self.report_unknown_outcome(waiter);
            }
        }
    }

    // Responses.

    /// Answers a node's request, and the retries that have joined it.
    pub(crate) fn respond_to_node(&mut self, token: Token, response: MetaResponse) {
        for retry in self.retries.end(token) {
            self.respond_to_node(retry, response.clone());
        }
        self.callers.remove(&token);
        self.effects.push_back(ServiceEffect::RespondToNode { token, response });
    }

    pub(crate) fn respond_to_admin(&mut self, token: Token, response: Result<AdminResponse, AdminRefusal>) {
        self.dry_runs.end(token);
        self.holders.remove(&token);
        self.effects.push_back(ServiceEffect::RespondToAdmin { token, response: Some(response) });
    }

    /// Answers a call whose handler has returned `Reply::Later`. The message must be of that call's type.
    pub(crate) fn respond(&mut self, token: Token, message: &impl prost::Name) {
        self.respond_to_admin(token, Ok(AdminResponse::of(message)));
    }

    /// Answers a call so that its client tries another metad.
    pub(crate) fn respond_not_leader(&mut self, token: Token) {
        self.dry_runs.end(token);
        self.holders.remove(&token);
        self.effects.push_back(ServiceEffect::RespondToAdmin { token, response: None });
    }

    /// Sends an update on the node's watch stream. Unlike [`Core::notify`], it does not check that the stream is open.
    pub(crate) fn push(&mut self, node: NodeId, update: WatchUpdate) {
        self.effects.push_back(ServiceEffect::Push { node, update });
    }

    /// Delivers the results of the commands that dry runs have submitted.
    pub(crate) fn finish_dry_runs(&mut self, state: &MetaState) {
        while let Some((token, proposal)) = self.dry_runs.due.pop() {
            let (_, result) = self.dry_runs.evaluate(token, state);
            match result {
                Some(refused @ Response::Admin(Err(_))) => self.applied(state, proposal, refused),
                Some(_) => self.applied(state, proposal, Response::Admin(Ok(AdminResponse::DryRunPassed))),
                None => self.failed(proposal),
            }
        }
    }
}
