//! EVIDENCE: a session proposes to drop a silent or slow member only with enough witnesses.
//!
//! The remaining members that vouch for the session must be a majority of the copies. One witness suffices if
//! the proposal is conditional on Raft also considering the drive down. Against a silent member, exactly half
//! of the copies suffice if the session is connected to a node without an in-sync replica. So a two-copy
//! volume never drops a member for slowness, and never on the word of the other member alone. If the member's
//! node is connected but does not serve the drive, there is no partition, and `min_in_sync` witnesses suffice. See
//! `docs/internals/consistency.md#membership`.
//!
//! Only the first submission of a proposal is checked, because an undecided proposal is repeated regardless
//! of later events.

mod check;
mod survivors;

use proto::{BranchId, ChunkIndex, ConfigNumber, DriveId, Epoch};
use std::collections::BTreeSet;

/// The proposals that have already been checked.
#[derive(Debug, Default)]
pub struct Evidence {
    checked: BTreeSet<(BranchId, Epoch, ChunkIndex, ConfigNumber, DriveId)>,
}
