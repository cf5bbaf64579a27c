//! The result of applying a command.
//!
//! Every metad applies each command of the Raft log, and gets an [`Outcome`]. It stores the changed rows. Only the
//! metad that has proposed the command uses the [`Response`], whose type depends on who asked: a node, an administrator
//! or the leader itself.

use proto::control::MetaResponse;
use schema::Any;
use schema::refusal::AdminRefusal;
use schema::table::KeyChange;

/// The response to a command, for its proposer.
#[derive(Clone, PartialEq, Debug)]
pub enum Response {
    /// The response to a node's request.
    Node(MetaResponse),
    /// The response to an administrator's request.
    Admin(Result<AdminResponse, AdminRefusal>),
    /// The response to a command of the leader itself: whether it changed anything.
    Internal(bool),
}

impl From<MetaResponse> for Response {
    fn from(response: MetaResponse) -> Response {
        Response::Node(response)
    }
}

impl From<Result<AdminResponse, AdminRefusal>> for Response {
    fn from(decision: Result<AdminResponse, AdminRefusal>) -> Response {
        Response::Admin(decision)
    }
}

impl From<bool> for Response {
    fn from(has_changed: bool) -> Response {
        Response::Internal(has_changed)
    }
}

/// The result of applying one command.
#[derive(Clone, PartialEq, Debug)]
pub struct Outcome {
    /// The response for the proposer.
    pub response: Response,
    /// The rows that changed. The I/O layer must commit them atomically with the applied index.
    pub changes: Vec<KeyChange>,
}

/// The result of an administrator's command or call that succeeded.
#[derive(Clone, PartialEq, Debug)]
pub enum AdminResponse {
    /// The command has no result to return.
    Done,
    /// The request was a dry run, and its command would have succeeded.
    DryRunPassed,
    /// The result of a command, or the response to a call.
    Message(Any),
}

impl AdminResponse {
    /// Wraps a message.
    pub fn of(message: &impl prost::Name) -> AdminResponse {
        AdminResponse::Message(Any::of(message))
    }

    /// Returns the message.
    ///
    /// # Errors
    ///
    /// Fails unless it is an `M`. That happens if a client has used its request ID for a different call before.
    pub fn get<M: prost::Name + Default>(&self) -> Result<M, AdminRefusal> {
        let AdminResponse::Message(any) = self else { return Err(AdminRefusal::OutcomeUnknown) };
        any.get().ok_or(AdminRefusal::OutcomeUnknown)
    }

    /// Returns the message in the response to the call `M`, or `None` if the response has none, as after a dry run.
    pub fn message<M: schema::calls::Method>(&self, _: M) -> Option<M::Response> {
        self.get().ok()
    }
}
