//! The leader proposes commands to Raft, and remembers who waits for their results.
//!
//! A [`Waiter`] is a node, an administrator, or the leader itself. Each proposal ends in `Core::applied` or in
//! [`Core::failed`]. A failed proposal may still be committed later, so its outcome is reported as unknown. The
//! leader's own, *internal* proposals have a [`ProposalKey`], which keeps it from proposing the same thing again while
//! it waits.
//!
//! The command of a *dry run* goes to `dry_run.rs` instead of Raft.

use crate::core::calls::call::invalid;
use crate::core::calls::ids::{Proposal, ProposalKey, Token};
use crate::core::calls::scope::Scope;
use crate::core::commands::command::Command;
use crate::core::commands::op::Op;
use crate::core::leader::Core;
use crate::service::ServiceEffect;
use crate::stored::{AuditAppend, Requester, Rollback, VolumeCreate};
use proto::compat::FeatureLevel;
use proto::control::MetaResponse;
use proto::{RequestId, Span};
use schema::refusal::AdminRefusal;
use schema::roles::Principal;

impl Core {
    /// Refuses an operation above the cluster's feature level, because an older metad could not apply it.
    pub(crate) fn check_level(&self, op: &Op) -> Result<(), AdminRefusal> {
        let needed = op.level();
        let level = self.level.unwrap_or(FeatureLevel::FIRST);
        if needed > level { Err(AdminRefusal::LevelTooLow { needed, level }) } else { Ok(()) }
    }

    /// Describes the caller of a command, for the event log, the audit log, the response cache and the holds.
    fn requester(&self, waiter: Waiter, op: &Op) -> Option<Requester> {
        let (Waiter::Admin(token) | Waiter::Attach(token, _)) = waiter else { return None };
        let as_holder = self.holders.contains(&token);
        let Some(caller) = self.callers.get(&token) else {
            return as_holder.then(|| Requester { as_holder, ..Requester::default() });
        };

        // The event of an enrollment or an attach names the daemon, and so needs no caller.
        let is_named = matches!(waiter, Waiter::Admin(_)) && caller.principal != Principal::Anonymous;
        // A dry run would copy the whole audit log in order to append to it.
        let is_audited = !op.is::<AuditAppend>() && !self.dry_runs.contains(token);
        // Nodes repeat their registrations, and the attaches that were refused. Backup daemons report their progress.
        let is_routine = caller.principal == Principal::Node
            || schema::calls::all().get(&caller.entry.action).is_some_and(|call| call.is_routine);

        let mut entry = caller.entry.clone();
        // The arguments of a daemon's report are rows and their versions, which tell a reader nothing.
        if is_routine
            && let (object, detail) = op.audit_text()
            && !detail.is_empty()
        {
            entry = schema::audit::Entry { object, detail, ..entry };
        }
        let role =
            Scope::of(caller).filter(|_| self.level >= Some(FeatureLevel::V0_4)).map(|scope| scope.role());
        Some(Requester {
            role: role.map(|role| role.as_str().into()),
            name: is_named.then(|| caller.entry.caller.clone()),
            user: caller.identity.user().map(String::from),
            project: caller.principal.project().map(String::from),
            audit: is_audited.then(|| entry.sanitized().into()),
            is_routine,
            as_holder,
        })
    }

    /// Refuses a command that would stop a metad which has to apply it.
    fn check_command(&self, waiter: Waiter, command: &Command) -> Result<(), AdminRefusal> {
        self.check_level(&command.op)?;
        if matches!(waiter, Waiter::Admin(_)) {
            // A handler may have copied an unknown enum value from the client's request.
            Command::decode(&command.encode()).map_err(|error| invalid(error.to_string()))?;
        }
        Ok(())
    }

    /// Turns an operation into a command, and hands it to Raft. If the command is invalid, its proposal ends at once.
    fn submit(&mut self, waiter: Waiter, request: Option<RequestId>, op: Op) -> Proposal {
        self.next_proposal += 1;
        let proposal = Proposal(self.next_proposal);
        self.pending.insert(proposal, waiter);
        if op.is::<VolumeCreate>() || op.is::<Rollback>() {
            self.new_branches.retain(|earlier| self.pending.contains_key(earlier));
            self.new_branches.push(proposal);
        }
        let caller = self.requester(waiter, &op);
        let command = Command { at_ms: self.stamp_ms(), uptime_ms: self.uptime_ms(), request, caller, op };

        if let Err(refusal) = self.check_command(waiter, &command) {
            // An administrator gets the reason instead of an unknown outcome.
            if let Waiter::Admin(token) = waiter {
                self.pending.remove(&proposal);
                self.respond_to_admin(token, Err(refusal));
            }
            self.failed(proposal);
            return proposal;
        }

        match waiter {
            Waiter::Admin(token) if self.dry_runs.contains(token) => {
                self.dry_runs.record(token, command, Some(proposal))
            }
            _ => self.effects.push_back(ServiceEffect::Propose { proposal, command }),
        }
        proposal
    }

    /// Proposes a command whose result answers a node. With `request`, that result is cached for duplicates.
    pub(crate) fn propose_for_node(&mut self, token: Token, request: Option<RequestId>, op: Op) {
        self.submit(Waiter::Node(token), request, op);
    }

    /// Proposes an attach. A refusal will tell the node `guest_age`, the time since the volume's guest was last seen.
    pub(crate) fn propose_attach(
        &mut self,
        token: Token,
        request: RequestId,
        op: Op,
        guest_age: Option<Span>,
    ) {
        self.submit(Waiter::Attach(token, guest_age), Some(request), op);
    }

    pub(crate) fn propose_for_admin(&mut self, token: Token, request: Option<RequestId>, op: Op) -> Proposal {
        self.submit(Waiter::Admin(token), request, op)
    }

    /// Proposes a command on the leader's own initiative. Returns false, without proposing, if a command with
    /// the same key is in flight or the feature level is too low.
    pub(crate) fn propose_internal(&mut self, key: ProposalKey, op: Op) -> bool {
        if self.is_in_flight(key) || self.check_level(&op).is_err() {
            return false;
        }
        let proposal = self.submit(Waiter::Internal, None, op);
        self.internal.insert(proposal, key);
        self.internal_keys.insert(key);
        true
    }

    /// Adds a command to the dry run of `token` that would precede the command of the real call.
    pub(crate) fn assume(&mut self, token: Token, op: Op) {
        let command =
            Command { at_ms: self.stamp_ms(), uptime_ms: self.uptime_ms(), request: None, caller: None, op };
        self.dry_runs.record(token, command, None);
    }

    pub(crate) fn latest_proposal(&self) -> Proposal {
        Proposal(self.next_proposal)
    }

    /// Returns whether the proposal has neither been applied nor failed.
    pub(crate) fn is_pending(&self, proposal: Proposal) -> bool {
        self.pending.contains_key(&proposal)
    }

    /// Returns whether an internal proposal with this key is pending.
    pub(crate) fn is_in_flight(&self, key: ProposalKey) -> bool {
        self.internal_keys.contains(&key)
    }

    /// Forgets a proposal that has ended, and returns its key if it was an internal one.
    pub(crate) fn end_internal(&mut self, proposal: Proposal) -> Option<ProposalKey> {
        let key = self.internal.remove(&proposal)?;
        self.internal_keys.remove(&key);
        Some(key)
    }

    /// Ends a proposal of which the leader cannot tell whether it will be committed.
    pub(crate) fn failed(&mut self, proposal: Proposal) {
        self.end_internal(proposal);
        self.seals.ended(proposal);
        if let Some(waiter) = self.pending.remove(&proposal) {
            self.report_unknown_outcome(waiter);
        }
    }

    /// Reports an unknown outcome. A node retries by itself, and an administrator gets an error.
    pub(crate) fn report_unknown_outcome(&mut self, waiter: Waiter) {
        match waiter {
            Waiter::Node(token) | Waiter::Attach(token, _) => {
                self.respond_to_node(token, MetaResponse::Unavailable)
            }
            Waiter::Admin(token) => self.respond_to_admin(token, Err(AdminRefusal::OutcomeUnknown)),
            Waiter::Internal => {}
        }
    }
}

/// The party that waits for the result of a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Waiter {
    Node(Token),
    /// A node that wants to attach, and for how long the volume's current guest had not been seen by then.
    Attach(Token, Option<Span>),
    Admin(Token),
    /// The leader proposed the command on its own initiative.
    Internal,
}
