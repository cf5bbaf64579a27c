//! A bounded log of recent changes, which tells the leader what to send to nodes and which placements to reconsider.
//!
//! A command records a [`Change`] under its Raft log index. After each event, the parts of the leader read the entries
//! that they have not seen. An entry names only the subject, and the reader takes the new value from the state. Most
//! subjects concern a *branch*, which holds a volume's data, or its *session*, which is its only writer and is numbered
//! by its *epoch*.
//!
//! The change log lives beside the replicated state. It is neither stored nor compared. A reader that has
//! fallen too far behind rescans the full state instead.

use proto::{BranchId, ChunkIndex, DriveId, Epoch, LogIndex, NodeId};
use std::collections::VecDeque;

/// The number of entries retained.
const CHANGES_MAX: usize = 4096;

/// The part of the state that a command changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// A node or drive was added, removed or changed.
    Nodes,
    /// The set of maintenance sessions assigned to the node.
    Assigned(NodeId),
    /// A branch was created, together with the session that creates its replica records.
    Opened(BranchId, Epoch),
    /// Chunk configurations were changed by something other than the branch's session.
    Chunks(BranchId, Vec<ChunkIndex>),
    /// The size of the branch has changed.
    Resized(BranchId),
    /// The node's session on the branch was superseded by this epoch.
    Fenced(NodeId, BranchId, Epoch),
    /// The replicas that the drive has to erase.
    Garbage(DriveId),
    /// The errors of the node's drive were cleared.
    Cleared(NodeId, DriveId),
    /// The branch's generations, which its session must learn.
    Views(BranchId),
    /// A job on the branch started or ended.
    Job(BranchId),
    /// The drive needs a new retention list for the branch.
    RetentionList(DriveId, BranchId),
    /// Any change of the branch that the planner may have to act on.
    Branch(BranchId),
    /// A setting of the cluster has changed.
    Settings,
    /// A schedule was changed, attached, detached or run, or a hold or the disks of a guest have changed.
    Schedules,
    /// The limits on the I/O of some volume may have changed.
    Limits,
}

/// The most recent changes, in order.
#[derive(Clone, Debug, Default)]
pub struct ChangeLog {
    pub(crate) ring: VecDeque<(LogIndex, Change)>,
    /// The ring contains every change after this index.
    pub(crate) complete_after: LogIndex,
}

impl ChangeLog {
    pub(crate) fn starting_at(index: LogIndex) -> ChangeLog {
        ChangeLog { ring: VecDeque::new(), complete_after: index }
    }

    pub(crate) fn push(&mut self, index: LogIndex, change: Change) {
        if self.ring.len() == CHANGES_MAX
            && let Some((dropped, _)) = self.ring.pop_front()
        {
            self.complete_after = self.complete_after.max(dropped);
        }
        self.ring.push_back((index, change));
    }
}

/// All change logs are equal, because they are not part of the replicated state.
impl PartialEq for ChangeLog {
    fn eq(&self, _: &ChangeLog) -> bool {
        true
    }
}
