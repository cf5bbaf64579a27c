//! Tracks the bad blocks that nodes report in their heartbeats, and logs the events about their repair.
//!
//! A drive reports bad blocks directly to the *session* (the only writer) of their *branch* (one line of a
//! volume's history), which repairs them from other replicas. A branch without a guest has no session. The
//! leader therefore only ensures that its *planner* opens one, for as long as a heartbeat asks for it. See
//! `docs/internals/consistency.md#corruption-and-repair`.

use crate::core::commands::op::{Apply, HoldRule};
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::CorruptionReported;
use proto::control::{BadBlockCount, Corruption, DriveStatus, MetaResponse};
use proto::{BranchId, DriveId};
use schema::event::EventKind;

impl Core {
    /// Queues for planning the branches that a heartbeat reports as having bad blocks and no session.
    pub(crate) fn note_corruption(&mut self, drives: &[DriveStatus]) {
        let bad_blocks = drives.iter().flat_map(|status| &status.bad_blocks);
        let wanted: Vec<BranchId> =
            bad_blocks.filter(|bad| bad.needs_session).map(|bad| bad.branch).collect();
        if !wanted.is_empty() {
            self.planner.enqueue(&wanted, self.now);
        }
    }

    /// Returns whether a recent heartbeat asks for a session to repair the branch.
    pub(crate) fn needs_repair(&self, state: &MetaState, branch: BranchId) -> bool {
        let period = state.settings().node_dead();
        let heartbeats =
            self.liveness.heartbeats.values().filter(|heartbeat| self.now.since(heartbeat.at) < period);
        let drives = heartbeats.flat_map(|heartbeat| &heartbeat.drives);
        drives.flat_map(|status| &status.bad_blocks).any(|bad| bad.needs_session && bad.branch == branch)
    }

    /// Returns the bad blocks on a drive, according to its node's last heartbeat.
    pub(crate) fn bad_blocks_on(&self, state: &MetaState, id: DriveId) -> &[BadBlockCount] {
        let status = state.drives().get(&id).and_then(|d| self.liveness.drive(d.node, id));
        status.map_or(&[], |s| &s.bad_blocks)
    }

    /// Returns whether a drive has bad blocks outside the branches that have lost data, which have their own checks.
    pub(crate) fn may_have_repairs(&self, state: &MetaState, id: DriveId) -> bool {
        self.bad_blocks_on(state, id)
            .iter()
            .any(|bad| bad.blocks > 0 && state.lost_runs(bad.branch).is_empty())
    }

    /// Returns the number of bad blocks of a branch on all drives.
    pub(crate) fn bad_block_count(&self, state: &MetaState, branch: BranchId) -> u64 {
        let all = state.drives().keys().flat_map(|drive| self.bad_blocks_on(state, *drive));
        all.filter(|bad| bad.branch == branch).map(|bad| u64::from(bad.blocks)).sum()
    }
}

impl Apply for CorruptionReported {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        let CorruptionReported { branch, report } = *self;
        // Reports about a branch that has been deleted since are dropped.
        if state.branches.contains_key(&branch) {
            let name = state.branch_name(branch);
            let event = match report {
                Corruption::Drive { drive, found, repaired } => {
                    EventKind::BadBlocks { name, drive, found, repaired }
                }
                Corruption::Unrecoverable { blocks, first_offset: first } => {
                    EventKind::BlocksLost { name, blocks, first }
                }
            };
            state.log_event(at, event);
        }
        MetaResponse::Ok
    }
}
