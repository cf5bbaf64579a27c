//! The test of whether data is in use, which every action that destroys data must pass.
//!
//! A guest that writes a volume has its *session*, which metad records. Sessions do not suffice for the test: the
//! reader of a snapshot has none, and an idle guest has none after its blockd has restarted. Each node therefore
//! reports the volumes and snapshots that its *clients* have open, and [`Clients`] stores that report. See
//! `docs/design/attaching.md#volumes-in-use`.
//!
//! A report names a volume by its *branch*, which holds its current contents, and by the *epoch*, or number, of the
//! session that the client last used. A client does not count if a guest on another node has attached since, because it
//! may not resume anyway.

use crate::core::commands::op::{Apply, HoldRule};
use crate::core::hooks::Fact;
use crate::state::MetaState;
use crate::stored::Clients;
use proto::control::clients::{ClientReport, OpenView};
use proto::work::Unit;
use proto::{BranchId, Configuration, Epoch, Generation, NodeId, VolumeId};
use schema::refusal::{AdminRefusal, RecordRefusal};

/// The part of a volume that an action takes away from its users.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// The current contents, as in a rollback.
    Contents,
    /// One snapshot.
    Snapshot((BranchId, Generation)),
    /// The contents and all snapshots, as in a deletion.
    Whole,
}

impl MetaState {
    /// Refuses a part of a volume that a guest, a reader or an orchestrator's host is using.
    pub fn check_unused(&self, volume: VolumeId, part: Part) -> Result<(), AdminRefusal> {
        let Some(row) = self.any_volume(volume) else { return Ok(()) };

        // A guest that writes the volume does not use its snapshots.
        if !matches!(part, Part::Snapshot(_)) {
            // The guest of a share is its server, which no advice about guests would stop.
            if self.is_share(volume) {
                self.check_unused_by_features(volume)?;
            }
            let branch = &self.branches[&row.branch];
            if let Some(node) = branch.in_use_on(self.uptime_ms()) {
                let name = row.name.clone();
                let node_name = self.node_name(node);
                return Err(AdminRefusal::InUse { name, node, node_name, epoch: branch.epoch });
            }
            self.check_unused_by_features(volume)?;
        }

        // A client may have the part open without a session.
        let Some((node, view)) = self.client_of(volume, part) else { return Ok(()) };
        let node = self.node_name(node);
        Err(AdminRefusal::Record(match view {
            OpenView::Volume(..) => RecordRefusal::GuestExpected { name: row.name.clone(), node },
            OpenView::Snapshot(branch, generation) => {
                RecordRefusal::BeingRead { name: self.snapshot_name(branch, generation), node }
            }
        }))
    }

    /// Checks that a rollback or a shrink may change a volume's branch.
    pub(crate) fn check_replaceable(&self, branch: BranchId) -> Result<(), AdminRefusal> {
        self.check_unused(self.branches[&branch].volume, Part::Contents)
    }

    /// Returns a reported client that has the part open, with its node.
    pub fn client_of(&self, volume: VolumeId, part: Part) -> Option<(NodeId, OpenView)> {
        match part {
            Part::Contents => self.guest_of_live_volume(volume),
            Part::Snapshot(key) => self.reader_of(key),
            Part::Whole => self.guest_of_live_volume(volume).or_else(|| self.reader_of_any_snapshot(volume)),
        }
    }

    fn guest_of_live_volume(&self, volume: VolumeId) -> Option<(NodeId, OpenView)> {
        self.reported_guest(self.volumes.get(&volume)?.branch)
    }

    fn reader_of(&self, (branch, generation): (BranchId, Generation)) -> Option<(NodeId, OpenView)> {
        let view = OpenView::Snapshot(branch, generation);
        let (node, _) = self.clients.iter().find(|(_, report)| report.views.contains(&view))?;
        Some((*node, view))
    }

    fn reader_of_any_snapshot(&self, volume: VolumeId) -> Option<(NodeId, OpenView)> {
        self.branches_of(volume).find_map(|branch| self.reader_of(self.oldest_open_snapshot(branch)?))
    }

    /// Returns the oldest visible snapshot of the branch that a client has open.
    ///
    /// It searches the nodes' reports, which are much shorter than a branch's list of snapshots can be.
    fn oldest_open_snapshot(&self, branch: BranchId) -> Option<(BranchId, Generation)> {
        let visible = &self.snapshot_sets(branch)?.visible;
        let views =
            OpenView::Snapshot(branch, Generation(0))..=OpenView::Snapshot(branch, Generation(u32::MAX));
        let open = self.clients.values().flat_map(|report| report.views.range(views.clone()));
        open.inspect(|_| Unit::View.count(1))
            .filter_map(|view| match *view {
                OpenView::Snapshot(_, generation) if visible.contains(&generation) => {
                    Some((branch, generation))
                }
                _ => None,
            })
            .min()
    }

    /// Returns a reported guest of the branch, unless that guest could not resume anyway.
    pub fn reported_guest(&self, branch: BranchId) -> Option<(NodeId, OpenView)> {
        let row = self.branches.get(&branch)?;

        for (node, _) in row.guests().into_iter().flatten() {
            // A client may resume only if it is not older than the newest attach from another node.
            let newest_elsewhere = row.superseded(node, Some(Epoch(0)));
            let oldest = newest_elsewhere.map_or(Epoch(0), |(_, epoch)| epoch);
            if let Some(view) = self.reported_on(node, branch, oldest) {
                return Some((node, view));
            }
        }

        // The target of a live migration has the volume open before it first attaches.
        let follower = row.follower?;
        let view = self.reported_on(follower.node, branch, follower.since)?;
        Some((follower.node, view))
    }

    /// Returns a reported client on `node` that has used the branch in the epoch `oldest` or later.
    pub(super) fn reported_on(&self, node: NodeId, branch: BranchId, oldest: Epoch) -> Option<OpenView> {
        let current = OpenView::Volume(branch, oldest)..=OpenView::Volume(branch, Epoch(u32::MAX));
        self.client_report(node)?.views.range(current).next().copied()
    }

    /// Returns whether the branch's guest may still be reading and writing although its node is down. That is so if all
    /// in-sync replicas of some chunk are on nodes that are down, because those may be cut off together with the guest.
    pub(crate) fn may_serve_while_cut_off(&self, branch: BranchId) -> bool {
        let Some(guest) = self.branches.get(&branch).and_then(|row| row.guest()) else { return false };
        let Some(node) = self.nodes.get(&guest.node) else { return false };
        if node.down.is_none() {
            return false;
        }

        // The session has certainly ended if its blockd has restarted, or has announced its stop.
        if node.process > guest.process || node.is_stopped() {
            return false;
        }

        let is_out_of_reach =
            |config: Configuration| config.in_sync().all(|member| self.node_down(member.location.node));
        self.index.layouts.examples(branch).any(is_out_of_reach)
    }

    /// Returns the node on which a guest has the branch attached, or is expected to attach it.
    pub fn guest_node(&self, branch: BranchId) -> Option<NodeId> {
        if let Some(node) = self.branches.get(&branch)?.in_use_on(self.uptime_ms()) {
            return Some(node);
        }
        let (node, _) = self.reported_guest(branch)?;
        Some(node)
    }

    /// Returns the node's latest report of its clients.
    pub fn client_report(&self, node: NodeId) -> Option<&ClientReport> {
        self.clients.get(&node)
    }
}

impl Apply for Clients {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let Clients { node, ref report } = *self;
        // A delayed report could hide a client that has opened a volume since.
        let is_outdated = state.client_report(node).is_some_and(|known| known.sequence > report.sequence);
        if is_outdated || !state.nodes.contains_key(&node) {
            return false;
        }

        let old = state.clients.insert(node, report.clone()).map(|old| old.views).unwrap_or_default();
        let closed = old.difference(&report.views);
        for view in closed {
            // The volume was last used now. Readers do not count, or a volume with daily backups would never age.
            if let OpenView::Volume(branch, _) = view
                && let Some(volume) = state.branches.get(branch).map(|row| row.volume)
            {
                let is_attach = false;
                state.note_activity(volume, is_attach);
            }
            // A backup may have been all that kept a retired volume out of the trash.
            if let OpenView::Snapshot(branch, generation) = *view
                && let Some(volume) = state.snapshots.get(&(branch, generation)).map(|row| row.volume)
            {
                state.announce(Fact::ReaderLeft { at, volume });
            }
        }
        true
    }
}
