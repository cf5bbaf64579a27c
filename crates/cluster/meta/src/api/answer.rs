//! The result of applying a command.

use crate::api::admin::AdminResponse;
use crate::api::refusal::AdminRefusal;
use crate::state::rows::KeyChange;
use proto::control::MetaResponse;
use serde::{Deserialize, Serialize};

/// The response to a command, for its proposer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// The response to a node's request.
    Node(MetaResponse),
    /// The response to an administrator's request.
    Admin(Result<AdminResponse, AdminRefusal>),
    /// The response to a command of the leader itself: whether it changed anything.
    Internal(bool),
}

/// The result of applying one command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outcome {
    /// The response for the proposer.
    pub response: Response,
    /// The rows that changed. The I/O layer must commit them atomically with the applied index.
    pub changes: Vec<KeyChange>,
}
