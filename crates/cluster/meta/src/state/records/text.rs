//! The events and refusals that concern records and holds, and their wording.

use crate::api::refusal::AdminRefusal;
use proto::ErrorCode;
use serde::{Deserialize, Serialize};

/// An event that a client has reported with a commit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordEvent {
    /// The name by which clients filter events, such as `BackupFailed`.
    pub kind: String,
    /// The message.
    pub text: String,
    /// Whether it needs attention.
    pub is_warning: bool,
}

/// A refusal. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum RecordRefusal {
    /// The record does not have the expected version.
    Conflict { key: String },
    /// The commit exceeds a limit or is malformed.
    Invalid { problem: String },
    /// The volume is held. `reason` is the holder's explanation.
    Held { name: String, reason: String },
}

impl From<RecordRefusal> for AdminRefusal {
    fn from(refusal: RecordRefusal) -> AdminRefusal {
        AdminRefusal::Record(refusal)
    }
}

impl RecordRefusal {
    /// Returns the error code.
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            RecordRefusal::Conflict { .. } => ErrorCode::RECORD_CHANGED,
            RecordRefusal::Invalid { .. } => ErrorCode::INVALID_RECORD,
            RecordRefusal::Held { .. } => ErrorCode::VOLUME_HELD,
        }
    }

    /// Returns the message, the cause and the remedy.
    pub fn text(&self) -> [String; 3] {
        match self {
            RecordRefusal::Conflict { key } => [
                format!("The record {key} has changed"),
                "another client has written or deleted it meanwhile".into(),
                "repeat the command".into(),
            ],
            RecordRefusal::Invalid { problem } => [
                "The records cannot be stored".into(),
                problem.clone(),
                "shorten or correct the input".into(),
            ],
            RecordRefusal::Held { name, reason } => [
                format!("Volume {name} is on hold"),
                format!("it is {reason}"),
                format!("blockctl volume show {name}"),
            ],
        }
    }
}
