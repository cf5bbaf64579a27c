//! Tracks the bad blocks that nodes report in their heartbeats.
//!
//! A drive reports bad blocks directly to the branch's session, which repairs them from other replicas. The
//! leader only ensures that the branch has a session for as long as a heartbeat asks for one. See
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
        let wanted = drives.iter().flat_map(|d| &d.bad_blocks).filter(|d| d.needs_session).map(|d| d.branch);
        let wanted: Vec<BranchId> = wanted.collect();
        if !wanted.is_empty() {
            self.planner.enqueue(&wanted, self.now);
        }
    }
    /// Returns whether a recent heartbeat asks for a session to repair the branch.
    pub(crate) fn needs_repair(&self, state: &MetaState, branch: BranchId) -> bool {
        let period = state.settings().node_dead();
        let heartbeats = self.liveness.heartbeats.values().filter(|h| self.now.since(h.at) < period);
        heartbeats
            .flat_map(|h| &h.drives)
            .flat_map(|d| &d.bad_blocks)
            .any(|d| d.needs_session && d.branch == branch)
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
        let all = state.drives().keys().flat_map(|d| self.bad_blocks_on(state, *d));
        all.filter(|d| d.branch == branch).map(|d| u64::from(d.blocks)).sum()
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
