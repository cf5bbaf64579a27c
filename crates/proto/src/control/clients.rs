//! A node's report of the volumes and snapshots that its clients have open.

use crate::ids::{BranchId, Epoch, Generation, ProcessNumber};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The data that a client has open. The client is connected, or is expected to reconnect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum OpenView {
    /// The current contents of a branch, with the epoch of the client's latest session.
    Volume(BranchId, Epoch),
    /// A snapshot.
    Snapshot(BranchId, Generation),
}

/// Everything that the clients of one node have open.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientReport {
    /// The reporting process and the report's number within it. A delayed report never replaces a later one.
    pub sequence: (ProcessNumber, u64),
    /// The volumes and snapshots.
    pub views: BTreeSet<OpenView>,
}
