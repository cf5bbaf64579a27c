//! Calls that a feature makes on behalf of the caller of another call, its *parent*.
//!
//! A *call* is a request of the administrative API. A feature uses nested calls if one request consists of several
//! others. The leader queues them here, the dispatcher opens them, and their responses return to the feature as
//! notices.
//!
//! A nested call takes the whole path through the dispatcher, so it has the checks, the audit record and the dry run of
//! a client's call. Its request ID is derived from the parent's. A retry of the parent therefore gets the cached results
//! of the nested calls that have been applied, even from another leader.

use crate::core::calls::call::{Call, Inputs};
use crate::core::calls::ids::{Caller, Token};
use crate::core::leader::{Core, Notice};
use crate::service::ServiceEffect;
use proto::RequestId;
use schema::audit::hash;
use schema::refusal::AdminRefusal;
use schema::request::Request;
use std::collections::{BTreeSet, VecDeque};

/// The properties that a nested call inherits.
#[derive(Debug)]
pub(crate) struct Parent {
    caller: Option<Caller>,
    id: RequestId,
    is_dry_run: bool,
    inputs: Inputs,
}

impl Parent {
    pub fn of(call: &Call) -> Parent {
        Parent {
            caller: call.caller.clone(),
            id: call.stable_id,
            is_dry_run: call.is_dry_run,
            inputs: call.inputs.clone(),
        }
    }
}

/// A nested call that the dispatcher has yet to open.
#[derive(Debug)]
pub(crate) struct NestedCall {
    pub token: Token,
    pub request: Request,
    pub dry_run: Option<RequestId>,
    pub inputs: Inputs,
}

#[derive(Debug, Default)]
pub(crate) struct NestedCalls {
    /// The number of nested calls so far.
    begun: u64,
    pub queue: VecDeque<NestedCall>,
    /// The calls whose response has not been turned into a notice yet.
    open: BTreeSet<Token>,
}

impl Core {
    /// Begins a call during `Phase::Requests`. [`Notice::NestedCallEnded`] brings its result under the returned token.
    ///
    /// `key` must differ between the calls of one parent, and stay the same when the parent is retried.
    pub(crate) fn begin_nested(&mut self, parent: &Parent, key: &str, request: Request) -> Token {
        // The I/O layer counts its tokens upwards, so these never collide with them.
        let token = Token(u64::MAX - self.nested.begun);
        self.nested.begun += 1;
        self.nested.open.insert(token);
        if let Some(mut caller) = parent.caller.clone() {
            caller.entry.action = request.name().into();
            self.callers.insert(token, caller);
        }

        let digest = hash(&[&parent.id.0.to_string(), key]);
        let id = RequestId(u128::from_be_bytes(*digest.first_chunk().expect("the hash has 32 bytes")));
        // The random bytes may become a key, so each nested call gets different ones.
        let random = hash(&[&format!("{:?}", parent.inputs.random), "nested", key]);
        self.nested.queue.push_back(NestedCall {
            token,
            request: request.with_id(Some(id)),
            dry_run: parent.is_dry_run.then_some(parent.id),
            inputs: Inputs { random, ..Inputs::default() },
        });
        token
    }

    /// Turns the responses to nested calls into notices, so that the I/O layer never sees them.
    pub(crate) fn end_nested_calls(&mut self) {
        if self.nested.open.is_empty() {
            return;
        }
        for effect in std::mem::take(&mut self.effects) {
            match effect {
                ServiceEffect::RespondToAdmin { token, response } if self.nested.open.contains(&token) => {
                    self.nested.open.remove(&token);
                    let result = response.unwrap_or(Err(AdminRefusal::OutcomeUnknown));
                    self.notices.push_back(Notice::NestedCallEnded { token, result });
                }
                other => self.effects.push_back(other),
            }
        }
    }
}
