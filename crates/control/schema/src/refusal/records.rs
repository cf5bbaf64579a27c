//! The refusals that concern versioned rows, holds and clients.

errors::refusals! {
    /// A refusal that concerns a versioned row, a hold or a client.
    pub enum RecordRefusal {
        /// The row does not have the expected version. `key` names it, like `job j7` or `Standby db`.
        Conflict { key: String } => RECORD_CHANGED {
            message: format!("The change conflicts with another change of {key}"),
            cause: "another client or a daemon has written or deleted it meanwhile",
            fix: "repeat the command",
        }
        /// The change exceeds a limit or is malformed.
        Invalid { problem: String } => INVALID_RECORD {
            message: "The change cannot be stored",
            cause: problem,
            fix: "shorten or correct the input",
        }
        /// The volume is held. `reason` is the holder's explanation.
        Held { name: String, reason: String } => VOLUME_HELD {
            message: format!("Volume {name} is on hold"),
            cause: format!("it is {reason}"),
            fix: format!("blockctl volume show {name}"),
        }
        /// A guest on `node` has the volume open, but has no session at present.
        GuestExpected { name: String, node: String } => VOLUME_ATTACHED {
            message: format!("Volume {name} is in use on host {node}"),
            cause: "a guest has it open, and will reconnect with its next request",
            fix: format!(
                "stop that guest; if blockd is not running on host {node}, start it; if the guest is gone, run \
                 `blockctl volume detach {name} --lost-guests` there"
            ),
        }
        /// A client on `node` has the snapshot `name` open.
        BeingRead { name: String, node: String } => VOLUME_ATTACHED {
            message: format!("Snapshot {name} is being read on host {node}"),
            cause: "a guest, a mapped device, an export or a backup has it open",
            fix: "stop the reader, or wait until it has finished; blockctl job list shows the backups",
        }
    }
}
