//! Takes each administrative call from its arrival to its response.
//!
//! The steps are the same for every call: isolate the request ID, consult the cache of results, check the named objects
//! against the caller's project, run the handler, and turn the result of its command into the response. A call that
//! waits repeats the last four, because a name may change hands and a duplicate may be applied in the meantime.

use crate::core::calls::call::{Call, Inputs, Reply, Result, invalid};
use crate::core::calls::ids::{Proposal, Token};
use crate::core::calls::scope::Scope;
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::op::Op;
use crate::core::sessions::holds::ACT_AS_HOLDER;
use crate::registry::{Context, Handler, REGISTERED};
use crate::service::{Service, ServiceEffect};
use crate::state::MetaState;
use proto::{RequestId, Span, Time};
use schema::Any;
use schema::refusal::{AdminRefusal, RecordRefusal};
use schema::request::Request;
use std::collections::BTreeMap;

/// How often a change is built while the backup daemons keep changing the rows that it depends on.
const TRANSACTIONS_MAX: u32 = 50;
/// The interval at which a call checks whether the drives have ruled out a rollback of the metadata.
const ROLLBACK_POLL: Span = Span::millis(20);

#[derive(Debug)]
struct OpenCall {
    call: Call,
    /// Whether its handler has run.
    has_started: bool,
    /// The number of transactions that it has proposed.
    transactions: u32,
    /// Whether it waits for the result of another call's transaction.
    is_queued: bool,
    /// The result of its command, once that has succeeded.
    output: Option<AdminResponse>,
}

impl OpenCall {
    fn handler(&self) -> &'static Handler {
        &REGISTERED.handlers[self.call.request.name()]
    }
}

/// The calls that await a response.
#[derive(Debug, Default)]
pub(crate) struct OpenCalls {
    open: BTreeMap<Token, OpenCall>,
    /// The calls to continue after each event and at the given time, oldest first.
    waiting: Vec<(Token, Time)>,
    latest_transaction: Option<Proposal>,
}

impl OpenCalls {
    pub fn next_wake(&self) -> Time {
        self.waiting.iter().map(|(_, until)| *until).min().unwrap_or(Time::NEVER)
    }
}

fn cached_result(state: &MetaState, id: Option<RequestId>) -> Option<Result<AdminResponse>> {
    if let Response::Admin(result) = state.cached_response(id?)? { Some(result) } else { None }
}

impl Service {
    /// Returns whether the leader has a handler for the call with this name.
    pub fn handles(name: &str) -> bool {
        REGISTERED.handlers.contains_key(name)
    }

    /// Maps the IDs into the caller's own space, notes a dry run, and returns the request's new ID.
    fn admit(
        &mut self,
        token: Token,
        mut id: Option<RequestId>,
        mut dry_run: Option<RequestId>,
    ) -> Option<RequestId> {
        if let Some(scope) = self.core.callers.get(&token).and_then(Scope::of) {
            id.iter_mut().chain(&mut dry_run).for_each(|id| scope.isolate(id));
        }
        if let Some(run) = dry_run {
            self.core.dry_runs.begin(token, run, id);
        }
        id
    }

    pub(crate) fn open_call(
        &mut self,
        state: &MetaState,
        token: Token,
        request: Request,
        dry_run: Option<RequestId>,
        inputs: Inputs,
    ) {
        if !Service::handles(request.name()) {
            let refusal = invalid(format!("the leader has no handler for {}", request.name()));
            return self.core.respond_to_admin(token, Err(refusal));
        }
        let id = self.admit(token, request.id(), dry_run);
        if let Some(caller) = self.core.callers.get_mut(&token) {
            caller.entry.object = request.audit_object();
            caller.entry.detail = request.audit_detail();
        }
        let call = Call {
            token,
            id: id.filter(|_| dry_run.is_none() && !request.call().polls),
            stable_id: id.unwrap_or_else(|| RequestId(inputs.random_id(usize::MAX))),
            is_dry_run: dry_run.is_some(),
            since: self.core.now,
            inputs,
            caller: self.core.callers.get(&token).cloned(),
            request,
        };
        let open = OpenCall { call, has_started: false, transactions: 0, is_queued: false, output: None };
        self.calls.open.insert(token, open);
        self.advance(state, token);
    }

    /// Proposes a command that the I/O layer has built.
    pub(crate) fn submit(
        &mut self,
        state: &MetaState,
        token: Token,
        id: Option<RequestId>,
        dry_run: Option<RequestId>,
        op: Op,
    ) {
        if !self.core.leader {
            return self.core.respond_not_leader(token);
        }
        let id = self.admit(token, id, dry_run).filter(|_| dry_run.is_none());
        if let Some(result) = cached_result(state, id) {
            return self.core.respond_to_admin(token, result);
        }
        if let Err(refusal) = self.check_submitted(state, token, &op) {
            return self.core.respond_to_admin(token, Err(refusal));
        }
        if let Some(caller) = self.core.callers.get_mut(&token) {
            (caller.entry.object, caller.entry.detail) = op.audit_text();
        }
        self.core.propose_for_admin(token, id, op);
    }

    fn check_submitted(&self, state: &MetaState, token: Token, op: &Op) -> Result<()> {
        if let Some(scope) = self.core.callers.get(&token).and_then(Scope::of) {
            scope.check_submitted(op)?;
        }
        op.check_proposal(&self.view(state))
    }

    /// Takes the next step of a call that has no command in flight.
    fn advance(&mut self, state: &MetaState, token: Token) {
        let Some(mut open) = self.calls.open.remove(&token) else { return };
        if open.output.is_none() && !self.core.leader {
            return self.core.respond_not_leader(token);
        }
        let is_transaction_in_flight =
            self.calls.latest_transaction.is_some_and(|transaction| self.core.is_pending(transaction));
        // A transaction may visit every volume, so a queued call does not make one after each event only to discard it.
        if open.is_queued && is_transaction_in_flight {
            self.calls.waiting.push((token, Time::NEVER));
            self.calls.open.insert(token, open);
            return;
        }
        open.is_queued = false;
        match self.decide(state, &mut open) {
            Err(refusal) => return self.core.respond_to_admin(token, Err(refusal)),
            Ok(Reply::Now(message)) => {
                return self.core.respond_to_admin(token, Ok(AdminResponse::Message(message)));
            }
            Ok(Reply::Propose(op)) => {
                self.core.propose_for_admin(token, open.call.id, op);
            }
            // Each change is built on the result of the previous one. For example, no policy can be added to a
            // repository that is being removed.
            Ok(Reply::Transaction(_)) if is_transaction_in_flight => {
                open.is_queued = true;
                self.calls.waiting.push((token, Time::NEVER));
            }
            Ok(Reply::Transaction(op)) => {
                let proposal = self.core.propose_for_admin(token, open.call.id, op);
                if !open.call.is_dry_run {
                    open.transactions += 1;
                    self.calls.latest_transaction = Some(proposal);
                }
            }
            Ok(Reply::Wait(until)) => self.calls.waiting.push((token, until)),
            Ok(Reply::Suspend(until)) => {
                open.call.since = self.core.now;
                self.calls.waiting.push((token, until));
            }
            Ok(Reply::Later) => {}
            Ok(Reply::DryRunPassed) => {
                return self.core.respond_to_admin(token, Ok(AdminResponse::DryRunPassed));
            }
        }
        self.calls.open.insert(token, open);
    }

    fn decide(&mut self, state: &MetaState, open: &mut OpenCall) -> Result<Reply<Any>> {
        let handler = open.handler();
        let call = &mut open.call;
        // The cache comes before the names, because the first attempt may have deleted or renamed their objects.
        if open.output.is_none() {
            open.output = cached_result(state, call.id).transpose()?;
        }
        if let Some(output) = &open.output {
            return match (handler.finish)(&self.view(state), call, output)? {
                Some(message) => Ok(Reply::Now(message)),
                None if self.core.leader => Ok(Reply::Wait(Time::NEVER)),
                None => Err(AdminRefusal::OutcomeUnknown),
            };
        }
        if !open.has_started {
            let now = self.core.now;
            if handler.issues_numbers && !call.is_dry_run && self.core.rollback.expects_reports(now, state) {
                return Ok(Reply::Wait(now + ROLLBACK_POLL));
            }
            open.has_started = true;
            call.since = now;
        }
        let needs_copy = handler.sees_dry_run || self.core.dry_runs.has_commands(call.token);
        let earlier =
            (call.is_dry_run && needs_copy).then(|| self.core.dry_runs.evaluate(call.token, state).0);
        let state = earlier.as_ref().unwrap_or(state);
        if let Some(scope) = call.scope() {
            scope.check_objects(state, &call.request)?;
        }
        if call.request.is_from_holder() {
            call.require(ACT_AS_HOLDER)?;
            call.require_fresh_login()?;
            // The core remembers this, because a feature may keep the call and propose its command later.
            self.core.holders.insert(call.token);
        }
        let reply = (handler.start)(&mut self.features, &mut Context { state, core: &mut self.core }, call)?;
        match &reply {
            Reply::Transaction(_) if open.transactions == TRANSACTIONS_MAX => {
                return Err(AdminRefusal::OutcomeUnknown);
            }
            Reply::Propose(op) | Reply::Transaction(op) => op.check_proposal(&self.view(state))?,
            _ => {}
        }
        Ok(reply)
    }

    /// Continues with the result of the command that was proposed for `token`.
    pub(crate) fn on_result(&mut self, state: &MetaState, token: Token, result: Result<AdminResponse>) {
        let Some(open) = self.calls.open.get_mut(&token) else {
            // A submitted command has no handler, so its result is the response.
            return self.core.respond_to_admin(token, result);
        };
        match result {
            // The handler runs again, and makes a new transaction.
            Err(AdminRefusal::Record(RecordRefusal::Conflict { .. })) if open.transactions > 0 => {}
            Ok(AdminResponse::DryRunPassed) | Err(_) => return self.core.respond_to_admin(token, result),
            Ok(output) => open.output = Some(output),
        }
        self.advance(state, token);
    }

    pub(crate) fn resume_calls(&mut self, state: &MetaState) {
        for (token, _) in std::mem::take(&mut self.calls.waiting) {
            self.advance(state, token);
        }
    }

    /// Forgets the calls to which the core or a feature has responded during this event.
    pub(crate) fn close_answered_calls(&mut self) {
        for effect in &self.core.effects {
            if let ServiceEffect::RespondToAdmin { token, .. } = effect {
                self.calls.open.remove(token);
            }
        }
    }
}
