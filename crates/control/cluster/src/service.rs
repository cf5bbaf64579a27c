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

use crate::core::calls::call::Inputs;
use crate::core::calls::ids::{Caller, Proposal, Token};
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Command;
use crate::core::commands::op::Op;
use crate::core::leader::Core;
use crate::core::membership::rollback::RollbackCheck;
use crate::dispatcher::OpenCalls;
use crate::features::Features;
use crate::registry::{Context, Feature, Phase, View};
use crate::state::MetaState;
use proto::control::{MetaRequest, MetaResponse, WatchUpdate};
use proto::{LogIndex, NodeId, ProcessNumber, RequestId, Time};
use schema::refusal::AdminRefusal;
use schema::request::Request;
use schema::v1::RegisterRequest;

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
    /// A call of the administrative API. Its response is [`AdminResponse::Message`], or a refusal.
    Call {
        /// Identifies the response.
        token: Token,
        /// The client's message.
        request: Box<Request>,
        /// The dry run that the call belongs to. Nothing is then proposed, and the response to a change is its refusal
        /// or [`AdminResponse::DryRunPassed`]. It is evaluated as if the run's earlier changes had taken effect.
        dry_run: Option<RequestId>,
        /// The values that only the I/O layer can supply.
        inputs: Inputs,
    },
    /// A command that the I/O layer has built, as for an enrollment or a login. The response is its result.
    Submit {
        /// Identifies the response.
        token: Token,
        /// Makes retries idempotent.
        id: Option<RequestId>,
        /// As for `Call`.
        dry_run: Option<RequestId>,
        /// The command.
        op: Op,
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
#[expect(clippy::large_enum_variant, reason = "an effect is handled at once, and never stored in bulk")]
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

/// The leader's state machine. Its state is volatile: a new leader rebuilds it from [`MetaState`] and heartbeats.
#[derive(Debug, Default)]
pub struct Service {
    pub(crate) core: Core,
    pub(crate) features: Features,
    pub(crate) calls: OpenCalls,
}

impl Service {
    /// Returns a service that is not the leader.
    pub fn new() -> Service {
        Service::default()
    }

    /// Returns the service of a process that has `loaded` its state from a disk, which may have been rolled back.
    pub fn restarted(loaded: &MetaState) -> Service {
        let mut service = Service::new();
        service.core.rollback = RollbackCheck::new(loaded);
        service
    }

    /// Handles one event. `now` is the monotonic time. `wall_ms` is the wall clock in Unix milliseconds,
    /// which is used for timestamps and schedules but never for consistency.
    ///
    /// # Panics
    ///
    /// Panics if the effects of the previous event have not been drained with [`Service::poll`].
    pub fn handle(&mut self, now: Time, wall_ms: u64, state: &MetaState, event: ServiceEvent) {
        assert!(self.core.effects.is_empty(), "effects must be drained before the next event");
        let before = self.core.now;
        self.core.now = self.core.now.max(now);
        self.core.wall_ms = wall_ms;
        self.core.level = state.header().level;
        self.core.uptime.observe(self.core.now, state, self.core.leader);
        self.core.notice_own_stall(state, before);
        match event {
            ServiceEvent::Node { from, token, request } => {
                match self.core.check_rollback(state, from, &request) {
                    Some(response) => self.core.respond_to_node(token, response),
                    None => self.core.node_request(state, from, token, request),
                }
            }
            ServiceEvent::Call { token, request, dry_run, inputs } => {
                self.open_call(state, token, *request, dry_run, inputs)
            }
            ServiceEvent::Submit { token, id, dry_run, op } => self.submit(state, token, id, dry_run, op),
            ServiceEvent::Applied { proposal, response, .. } => self.core.applied(state, proposal, response),
            ServiceEvent::ProposalFailed { proposal } => self.core.failed(proposal),
            ServiceEvent::BecameLeader => self.core.take_over(state),
            ServiceEvent::LostLeader => self.core.step_down(),
            ServiceEvent::WatchOpened { node, process } => {
                self.core.watch.open(node, process);
                self.core.pacing.resend_to(node);
                self.core.inventory.forget(state, node);
                if let Some(order) = self.core.rollback.on_watch_opened(self.core.now, state, node) {
                    self.core.push(node, order);
                }
            }
            ServiceEvent::WatchClosed { node } => self.core.watch.close(node),
            ServiceEvent::Clock { node, wall_ms } => {
                let known = self.core.leader && state.nodes().contains_key(&node);
                if known {
                    self.core.clocks.record(self.core.now, self.core.wall_ms, node, wall_ms);
                }
                // No maintenance is needed: the heartbeat follows, and tasks that wait for a trusted clock
                // have their own timers.
                return;
            }
            ServiceEvent::StateChanged => self.core.rollback.on_commit(self.core.now),
            ServiceEvent::Wake => {}
        }
        self.deliver(state);
        self.maintain(state);
        self.core.finish_dry_runs(state);
        self.deliver(state);
        self.close_answered_calls();
        self.core.redact_refusals();
        self.core.end_nested_calls();
        self.deliver(state);
        self.core.drop_held_updates(state);
    }

    /// Names the caller of the request with this token. Call it before delivering the request. A request without a
    /// caller is the cluster's own, and is not restricted.
    pub fn set_caller(&mut self, token: Token, caller: Caller) {
        self.core.callers.insert(token, caller);
    }

    /// Decides, as of the latest event, whether a blockd process may register. Only the leader's answer counts.
    /// `metad_boot_id` is the boot id that the metad of the node has just reported, if any.
    ///
    /// # Errors
    ///
    /// Fails if the node's previous process may still be running, or if this one is a clone or outdated.
    pub fn admit_process(
        &mut self,
        state: &MetaState,
        request: &RegisterRequest,
        metad_boot_id: Option<[u8; 16]>,
    ) -> Result<(), AdminRefusal> {
        self.core.admit_process(state, request, metad_boot_id)
    }

    /// Records that this metad's disk and links worked at `at`. Once that has been reported, a node's silence counts
    /// only while further reports arrive, about once a second.
    pub fn note_working(&mut self, at: Time) {
        self.core.note_working(at);
    }

    /// Returns the next effect to perform.
    #[must_use]
    pub fn poll(&mut self) -> Option<ServiceEffect> {
        self.core.effects.pop_front()
    }

    /// Returns whether the service currently acts as the leader.
    pub fn is_leader(&self) -> bool {
        self.core.leader
    }

    /// Returns when to deliver [`ServiceEvent::Wake`] if no other event arrives first.
    pub fn next_wake(&self) -> Time {
        let core = self.core.next_wake();
        // Timers that are held back are overdue, and would wake the service without a pause.
        if !self.core.leader || self.core.rollback.is_holding() {
            return core;
        }
        self.features.all().map(Feature::next_wake).fold(core.min(self.calls.next_wake()), Time::min)
    }

    /// Describes the change that a drive has and the metadata lacks, if one was found. The service then never leads
    /// again. The I/O layer must store this, because a restart could hide the evidence.
    pub fn rollback_evidence(&self) -> Option<&str> {
        self.core.rollback_evidence()
    }

    /// Returns `wall_ms`, a reading of this host's clock, or the nodes' median if that clock is skewed.
    pub fn cluster_time(&self, wall_ms: u64) -> u64 {
        self.core.cluster_time(wall_ms)
    }

    /// Returns read-only access to `state` and to all that the leader knows beyond it.
    pub fn view<'a>(&'a self, state: &'a MetaState) -> View<'a> {
        View { state, core: &self.core, features: &self.features }
    }

    /// Passes the core's notices on to the features, and the results of commands to their calls.
    fn deliver(&mut self, state: &MetaState) {
        while let Some(notice) = self.core.notices.pop_front() {
            let cx = &mut Context { state, core: &mut self.core };
            self.features.all_mut().for_each(|feature| feature.notice(cx, &notice));
        }
        while let Some((token, result)) = self.core.results.pop_front() {
            self.on_result(state, token, result);
        }
    }

    fn maintain_features(&mut self, state: &MetaState, phase: Phase) {
        let cx = &mut Context { state, core: &mut self.core };
        self.features.all_mut().for_each(|feature| feature.maintain(cx, phase));
    }

    /// Runs every background task. Each one returns quickly if it has nothing due.
    fn maintain(&mut self, state: &MetaState) {
        if !self.core.leader {
            // This sends the waiting clients to the next leader.
            return self.resume_calls(state);
        }
        if let Some((token, op)) = self.core.mounts.step(state) {
            self.core.propose_for_node(token, None, op);
        }
        self.core.maintain_uptime(state);
        self.core.maintain_backlog(state);
        self.core.maintain_liveness(state);
        self.core.maintain_freezes(state);
        self.core.maintain_seals(state);
        self.resume_calls(state);
        self.maintain_features(state, Phase::Requests);
        while let Some(nested) = self.core.nested.queue.pop_front() {
            self.open_call(state, nested.token, nested.request, nested.dry_run, nested.inputs);
        }
        self.core.maintain_damage(state);
        self.core.maintain_examinations(state);
        self.core.maintain_rescue(state);
        self.core.maintain_erasure(state);
        if !self.core.rollback.holds_timers(self.core.now, state) {
            self.core.maintain_consolidations(state);
            let features = &mut self.features;
            self.core.maintain_schedules(state, &mut |action, cx, slot| (action.run)(features, cx, slot));
            self.maintain_features(state, Phase::Timers);
            self.maintain_features(state, Phase::Relief);
            self.core.maintain_auto_balance(state);
            self.core.maintain_following(state);
        }
        self.core.maintain_planner(state);
        self.maintain_features(state, Phase::Measurements);
        self.core.maintain_watch(state);
        self.core.request_inventories(state);
    }
}
