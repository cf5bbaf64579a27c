//! The refusals that concern records and holds.

proto::refusals! {
    /// A refusal. Variants are stored by position, so new ones go at the end.
    pub enum RecordRefusal {
        /// The record does not have the expected version.
        Conflict { key: String } => RECORD_CHANGED {
            message: format!("The record {key} has changed"),
            cause: "another client has written or deleted it meanwhile",
            fix: "repeat the command",
        }
        /// The commit exceeds a limit or is malformed.
        Invalid { problem: String } => INVALID_RECORD {
            message: "The records cannot be stored",
            cause: problem,
            fix: "shorten or correct the input",
        }
        /// The volume is held. `reason` is the holder's explanation.
        Held { name: String, reason: String } => VOLUME_HELD {
            message: format!("Volume {name} is on hold"),
            cause: format!("it is {reason}"),
            fix: format!("blockctl volume show {name}"),
        }
    }
}
