//! Moves a drive to another node, after it was plugged into another host
//! (`docs/design/drives.md#moving-a-drive`).
//!
//! The drive must be out of use on its old node. It must also have every *mount* (period of use) in its
//! history that metad has confirmed, or it is an outdated copy. The command repeats the checks that depend
//! only on the state, and the leader adds what it knows from heartbeats. A large drive has several *slices*,
//! which move together.
//!
//! Each chunk's *configuration* names the node of every replica. The command changes the drive's row, and
//! fences the *sessions* (writers) of the *branches* (lines of a volume's history) on the drive. The
//! *backlog*, a series of small further commands, then rewrites their configurations page by page. Each page
//! takes the nodes from the current rows of the drives, so a second move only has to begin the pass again.
//!
//! # Invariants
//!
//! - Every replica keeps its *incarnation* (the number of its placement), and none enters or leaves an
//!   in-sync set.
//! - No session opens on a branch during its pass. It would know two nodes for one drive, and could count two
//!   copies on one node as independent.

use crate::core::branches::layouts::LayoutRuns;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::leader::Core;
use crate::core::membership::nodes::no_node;
use crate::core::tables::changelog::Change;
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{DriveMove, PageCursor};
use errors::{ErrorCode, Failure};
use proto::pages::{ChunkPage, ChunkRun};
use proto::{BranchId, Configuration, DriveId, Member, MemberState, MountId, NodeId};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;
use std::collections::{BTreeMap, BTreeSet};

impl MetaState {
    /// Returns whether the drive is registered on a node other than `node`.
    pub fn is_on_other_node(&self, drive: DriveId, node: NodeId) -> bool {
        self.drives.get(&drive).is_some_and(|row| row.node != node)
    }

    /// Returns whether a device whose slices have these mount histories lacks a mount that the drive has had.
    pub fn is_outdated_copy(&self, drive: DriveId, mounts: &BTreeMap<DriveId, Vec<MountId>>) -> bool {
        // After a metadata restore, the mounts of a slice are unknown until it has reported.
        let mut known_slices = self.slices_of(drive).filter(|slice| !self.awaits_inventory(*slice));
        known_slices.any(|slice| {
            let row = &self.drives[&slice];
            if row.rolled_back {
                return true;
            }
            let Some(last_confirmed) = row.mounts.last() else { return false };
            !mounts.get(&slice).is_some_and(|history| history.contains(last_confirmed))
        })
    }

    /// Returns whether every slice is down, or has not reported since a metadata restore.
    pub fn is_out_of_use(&self, drive: DriveId) -> bool {
        self.slices_of(drive).all(|slice| self.drive_down(slice) || self.awaits_inventory(slice))
    }

    /// Points each member at the node that has its drive now, and returns whether any has changed. A member that
    /// joins another one on a node becomes `Leaving`, so that the planner restores the copy on a further node.
    pub(crate) fn readdress(&self, config: &mut Configuration) -> bool {
        let mut has_changed = false;
        for index in 0..config.members.len() {
            let old = config.members[index].location;
            let Some(row) = self.drives.get(&old.drive) else { continue };
            if row.node == old.node {
                continue;
            }
            let stays = |member: &Member| member.state == MemberState::InSync;
            let is_second =
                config.members.iter().any(|other| other.location.node == row.node && stays(other));
            let member = &mut config.members[index];
            member.location.node = row.node;
            if is_second && stays(member) {
                member.state = MemberState::Leaving;
            }
            has_changed = true;
        }
        has_changed
    }

    /// Rewrites the next page that may name the previous node of a drive, if there is one. Returns its number of runs.
    ///
    /// This bypasses `set_chunks`, which would take the old locations for removed replicas and have them erased.
    pub(crate) fn readdress_next(&mut self, at: u64) -> Option<usize> {
        let (branch, PageCursor { page }) = self.readdressing.pop_first()?;
        let is_frozen = self.is_frozen(branch);
        let copies = self.chunks[&branch].copies();
        let mut old = LayoutRuns::default();
        let mut new = LayoutRuns::default();
        let mut runs = self.chunks[&branch].page_runs(page);
        let visited = runs.len();
        let mut has_changed = false;

        // The chunks of a run differ only in their incarnations, so the first one stands for all.
        for ChunkRun { first, chunks } in &mut runs {
            old.push_many(first, copies, *chunks);
            let is_moved = self.readdress(first);
            has_changed |= is_moved;
            // Number 0 means that the chunk is not created yet. A branch that is frozen after a metadata
            // restore keeps its numbers too, because its reconstruction compares them with those on the
            // drives.
            if is_moved && first.number.0 > 0 && !is_frozen {
                first.number.0 += 1;
            }
            new.push_many(first, copies, *chunks);
        }

        let chunks = self.chunks.get_mut(&branch).expect("every branch has chunks");
        let was_healthy = chunks.unhealthy() == 0;
        if has_changed {
            chunks.put_page(page, ChunkPage::encode(runs));
            self.changed_pages.insert((branch, page));
            self.index.layouts.remove(branch, old);
            self.index.layouts.add(branch, new);
        }

        let is_healthy = chunks.unhealthy() == 0;
        let is_last = page + 1 == chunks.pages();
        if !is_last {
            self.readdressing.insert(branch, PageCursor { page: page + 1 });
        }
        if is_last || is_healthy != was_healthy {
            self.update_branch_health(at, branch);
        }
        Some(visited)
    }

    /// Registers the slices on node `to`. Returns the branches that have replicas on them.
    fn move_slices(&mut self, at: u64, slices: Vec<DriveId>, to: NodeId) -> BTreeSet<BranchId> {
        let uptime_ms = self.uptime_ms();
        let mut branches = BTreeSet::new();
        for slice in slices {
            // The drive stays down until its new node serves it.
            let down = self.drive_down(slice).then_some(at);
            let row = self.drives.get_mut(&slice).expect("the caller has listed the slices");
            row.node = to;
            row.down = down;
            row.down_uptime_ms = uptime_ms;
            row.changes += 1;
            for branch in self.branches_on(slice).cloned().unwrap_or_default().into_keys() {
                self.record_change(Change::RetentionList(slice, branch));
                branches.insert(branch);
            }
        }
        branches
    }

    /// Makes the branch's node open a new session, whose recovery fences and examines the drive in its new place. A
    /// guest keeps its claim on the volume meanwhile, and resumes without an error.
    fn restart_session(&mut self, branch: BranchId) {
        let guest = self.branches[&branch].guest().map(|guest| guest.node);
        let (Some(node), Some(epoch)) = (guest, self.next_epoch(branch)) else {
            self.end_session(branch);
            return;
        };
        self.branches.entry(branch).and_modify(|row| row.epoch = epoch);
        self.record_change(Change::Fenced(node, branch, epoch));
    }
}

impl DriveMove {
    fn mounts_by_slice(&self) -> BTreeMap<DriveId, Vec<MountId>> {
        self.mounts.iter().map(|history| (history.slice, history.mounts.clone())).collect()
    }
}

impl Apply for DriveMove {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let DriveMove { drive, to, .. } = *self;
        let slices = state.known_slices(drive)?;
        let from = state.drives[&drive].node;
        if !state.nodes.contains_key(&to) {
            return Err(no_node(to));
        }
        if from == to {
            return Ok(AdminResponse::Done);
        }
        if !state.is_out_of_use(drive) || state.is_outdated_copy(drive, &self.mounts_by_slice()) {
            return Err(AdminRefusal::DriveOnOtherNode { drive, node: from, name: state.node_name(from) });
        }

        let branches = state.move_slices(at, slices, to);
        for branch in branches {
            state.readdressing.insert(branch, PageCursor::default());
            // Recovery compares the epoch of a frozen branch with those on the drives.
            if !state.is_frozen(branch) {
                state.restart_session(branch);
            }
        }

        // After a metadata restore, this command invalidates the unfinished reconstructions of branches. The
        // first step then follows the command, once those have been dropped.
        if state.recovery_basis().is_none() {
            state.work_on_backlog(at);
        }
        state.record_change(Change::Nodes);
        state.log_event(
            at,
            EventKind::DriveMoved { drive, from: state.node_name(from), to: state.node_name(to) },
        );
        Ok(AdminResponse::Done)
    }

    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        // The drive's old node may have come back since the I/O layer looked.
        view.core.check_drive_move(view.state, self.drive, self.to, &self.mounts_by_slice())
    }

    fn audit_text(&self) -> (String, String) {
        // The mount history stays out of the log, because it is the proof that a node has the drive.
        (self.drive.to_string(), format!("to={}", self.to))
    }
}

impl Core {
    /// Decides whether node `to` may adopt a drive on whose slices it has found these mount histories.
    pub(crate) fn check_drive_move(
        &self,
        state: &MetaState,
        drive: DriveId,
        to: NodeId,
        mounts: &BTreeMap<DriveId, Vec<MountId>>,
    ) -> Result<(), AdminRefusal> {
        if state.was_removed(drive) {
            return Err(AdminRefusal::DriveRemoved { drive });
        }
        let Some(node) = state.drives().get(&drive).map(|row| row.node) else { return Ok(()) };

        // This also holds for the drive's own node, because mounting an old copy would invalidate the original.
        if state.is_outdated_copy(drive, mounts) {
            let message = format!("The device is an outdated copy of drive {drive}");
            let failure = Failure::new(ErrorCode::DRIVE_ON_OTHER_NODE, message)
                .cause("the drive was mounted again after the copy was made")
                .fix("add the original drive, or read the copy with blockctl recovery salvage --drives PATH");
            return Err(failure.into());
        }
        if node == to {
            return Ok(());
        }
        if !state.is_out_of_use(drive) || self.may_have_open(state, node, drive) {
            return Err(AdminRefusal::DriveOnOtherNode { drive, node, name: state.node_name(node) });
        }
        Ok(())
    }

    /// Returns whether a running process of `node` may have mounted the drive, and so may grant read leases for it.
    fn may_have_open(&self, state: &MetaState, node: NodeId, drive: DriveId) -> bool {
        match self.liveness.current(self.now, state.settings().node_dead(), node) {
            Some(_) => state.slices_of(drive).any(|slice| self.liveness.drive(node, slice).is_some()),
            None => !state.node_down(node) || self.liveness.is_reached(self.now, state, node),
        }
    }
}
