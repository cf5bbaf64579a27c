//! The Raft commands that add, mount, drain and remove drives, and mark them up or down.
//!
//! A large drive is divided into *slices*. Each has a drive ID and a row of its own, while administrators and
//! events name the *whole* drive. A *retired* drive is being drained, and accepts no replicas. A *mount* is
//! one period in which a blockd process has the drive open. Both the drive and its row keep the history of
//! mounts, which reveals a drive that was *rolled back* to an older image.
//!
//! The leader's failure detector proposes [`DriveDown`], [`DriveUp`] and [`DriveFill`]. They carry
//! `expected_changes`, the row's `changes` counter as the leader saw it, and have no effect if that has moved
//! on. A delayed command therefore cannot undo a newer one. They return whether they have changed anything.

use crate::core::branches::chunks::Cursor;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::membership::nodes::no_node;
use crate::core::tables::changelog::Change;
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::move_job::MoveKind;
use crate::stored::{
    Drive, DriveDown, DriveFill, DriveGrown, DriveIdentified, DriveMounted, DriveRemove, DriveRetire,
    DriveUp, Filled, JobStarted, RemovedDrive,
};
use proto::control::{MetaRefusal, MetaResponse, StoredReplica};
use proto::{DriveId, MountId, NodeId, ReplicaLocation};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1::{self, JobState};

/// The number of mounts remembered per drive, to recognize delayed messages from earlier mounts.
const MOUNTS_MAX: usize = 256;

impl MetaState {
    /// Returns whether the drive was removed from the cluster.
    pub fn was_removed(&self, drive: DriveId) -> bool {
        self.removed.contains_key(&drive)
    }

    /// Returns the disk that held the drive, or the whole drive of a slice, at its latest mount.
    pub fn hardware(&self, drive: DriveId) -> Option<v1::DriveHardware> {
        self.drives.get(&self.whole_drive(drive))?.hardware.clone()
    }

    /// Returns a suffix for the drive's name, such as ` (Micron_7450, serial 2243AB)`, or the empty string.
    pub fn hardware_note(&self, drive: DriveId) -> String {
        self.hardware(drive).map(|disk| format!(" ({disk})")).unwrap_or_default()
    }

    /// Adds a drive or slice. The row of one that the node already has stays as it is.
    pub(crate) fn apply_drive_add(
        &mut self,
        at: u64,
        node: NodeId,
        id: DriveId,
        capacity: u64,
        path: &str,
    ) -> Decision {
        if !self.nodes.contains_key(&node) {
            return Err(no_node(node));
        }
        if self.removed.contains_key(&id) {
            return Err(AdminRefusal::DriveRemoved { drive: id });
        }
        if let Some(known) = self.drives.get(&id) {
            if known.node == node {
                return Ok(AdminResponse::Done);
            }
            let node = known.node;
            let name = self.node_name(node);
            return Err(AdminRefusal::DriveOnOtherNode { drive: id, node, name });
        }

        let drive = Drive {
            node,
            path: path.to_owned(),
            capacity,
            mounts: Vec::new(),
            mounted_uptime_ms: None,
            rolled_back: false,
            down: None,
            down_uptime_ms: 0,
            changes: 0,
            retired: false,
            unknown: 0,
            fill: None,
            added_ms: at,
            hardware: None,
        };
        self.drives.insert(id, drive);
        self.record_change(Change::Nodes);

        let whole = self.whole_drive(id);
        if whole == id {
            self.log_event(at, EventKind::DriveAdded { drive: id, node: self.node_name(node) });
        } else {
            // The slices are registered one by one, so a drain may have begun in between.
            let retired = self.drives[&whole].retired;
            self.drives.entry(id).and_modify(|slice| slice.retired = retired);
        }
        self.start_balance(at);
        Ok(AdminResponse::Done)
    }

    /// Queues for deletion those of the reported replicas that are still *orphans*: this metadata has placed
    /// them, and their chunks no longer use them.
    fn collect_orphans(&mut self, drive: DriveId, orphans: &[StoredReplica]) {
        let node = self.drives[&drive].node;
        let mut cursor = Cursor::default();
        for replica in orphans.iter().filter(|replica| replica.incarnation.0 != 0) {
            // The leader has made the list before it proposed the command, so only the current state may
            // decide.
            if self.is_orphan(&mut cursor, drive, replica) {
                let location = ReplicaLocation { node, drive, incarnation: replica.incarnation };
                self.discard(replica.branch, replica.chunk, location);
            }
        }
        self.record_change(Change::Garbage(drive));
    }

    /// Records a mount whose history has passed the checks, and marks the drive up.
    fn record_mount(&mut self, at: u64, mounted: &DriveMounted) {
        let DriveMounted { drive: id, capacity, unknown, ref mounts, ref path, .. } = *mounted;
        // blockd may have been killed after the drive had grown, and before a heartbeat reported that.
        DriveGrown { drive: id, capacity }.apply(self, at);

        let uptime_ms = self.uptime_ms();
        let drive = self.drives.get_mut(&id).expect("the caller has looked it up");
        confirm_mounts(drive, mounts);
        drive.mounted_uptime_ms = Some(uptime_ms);
        drive.capacity = capacity;
        drive.unknown = unknown;
        path.clone_into(&mut drive.path);
        if let Some(since) = drive.down.take() {
            drive.changes += 1;
            self.log_drive_up(at, id, since);
        }
        self.record_change(Change::Nodes);
    }

    /// Sends the drive its retention lists again, which name the snapshots that it must keep. A drive that
    /// has lost flushed writes may also have lost lists that it had acknowledged.
    fn repeat_retention_lists(&mut self, drive: DriveId) {
        let Some(uses) = self.index.uses.get(&drive) else { return };
        for branch in Vec::from_iter(uses.keys().copied()) {
            self.queue_lists_for_changed(branch, &[drive].into());
        }
    }

    /// Logs the return of a drive that was down `since` then, unless more of its slices are still down.
    fn log_drive_up(&mut self, at: u64, id: DriveId, since: u64) {
        if !self.has_faulty_sibling(id) {
            let drive = self.whole_drive(id);
            let node = self.node_name(self.drives[&id].node);
            self.log_event(at, EventKind::DriveUp { drive, node, down_ms: at.saturating_sub(since) });
        }
    }

    /// Starts the drain of a whole drive if `retire` is set. Otherwise cancels it, and returns the drive to
    /// service.
    pub(crate) fn apply_drive_retire(&mut self, at: u64, id: DriveId, retire: bool) -> Decision {
        let slices = self.known_slices(id)?;
        let id = self.whole_drive(id);
        if slices.iter().any(|slice| self.drives[slice].retired != retire) {
            for slice in slices {
                self.drives.entry(slice).and_modify(|row| row.retired = retire);
            }
            self.record_change(Change::Nodes);
            self.log_event(at, EventKind::DriveRetired { drive: id, retire });
        }

        let kind = MoveKind::DrainDrive(id);
        if retire {
            let job = self.start_move(at, format!("drive {id}"), kind);
            return Ok(AdminResponse::of(&JobStarted { job }));
        }
        self.end_move(at, kind, JobState::Cancelled);
        Ok(AdminResponse::Done)
    }

    /// Returns the slices of the drive to which `id` belongs, and refuses an unknown drive.
    pub(crate) fn known_slices(&self, id: DriveId) -> Result<Vec<DriveId>, AdminRefusal> {
        if !self.drives.contains_key(&id) {
            return Err(no_drive(id));
        }
        Ok(self.slices_of(id).collect())
    }

    /// Removes a whole drive with all its slices. Their IDs are never accepted again, so their data is lost.
    pub(super) fn remove_drive(&mut self, at: u64, id: DriveId) {
        self.stop_scrub(at, id, JobState::Aborted);
        for slice in Vec::from_iter(self.slices_of(id)) {
            self.end_move(at, MoveKind::DrainDrive(slice), JobState::Done);
            self.forget_garbage(slice, RemovedDrive { removed_ms: at });
            self.drop_drive_lists(slice);
            self.forget_inventory(slice);
            self.forget_drive_pool(slice);
            self.forget_examinations(|drive, _| drive == slice);
            self.drive_histories.remove(&slice);
            self.drives.remove(&slice);
            self.removed.insert(slice, RemovedDrive { removed_ms: at });
        }
        self.record_change(Change::Nodes);
        self.log_event(at, EventKind::DriveRemoved { drive: id });
    }
}

impl Apply for DriveMounted {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Confirms a mount. The drive's mount history must contain the last confirmed mount; otherwise the drive
    /// was restored from an image or copied. If its newest mount is already confirmed, the message is a
    /// duplicate and gets the same response.
    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        let DriveMounted { node, drive: id, mounts, orphans, .. } = self;
        let Some(drive) = state.drives.get(id) else {
            let refusal = if state.was_removed(*id) {
                MetaRefusal::Removed { drive: *id }
            } else {
                MetaRefusal::UnknownDrive
            };
            return MetaResponse::Refused(refusal);
        };
        if drive.node != *node {
            return MetaResponse::Refused(MetaRefusal::UnknownDrive);
        }
        let Some(newest) = mounts.last() else { return MetaResponse::Refused(MetaRefusal::UnknownDrive) };
        if drive.rolled_back {
            return MetaResponse::Refused(MetaRefusal::RolledBack);
        }
        if drive.mounts.contains(newest) {
            return MetaResponse::DriveConfirmed { drive: *id };
        }

        // The drive lacks the writes of the mount that it has forgotten, while its replicas still count as
        // in-sync.
        if let Some(last_confirmed) = drive.mounts.last()
            && !mounts.contains(last_confirmed)
        {
            state.mark_rolled_back(at, *id);
            return MetaResponse::Refused(MetaRefusal::RolledBack);
        }

        state.record_mount(at, self);
        state.require_new_inventory(*id);
        state.repeat_retention_lists(*id);
        state.collect_orphans(*id, orphans);
        MetaResponse::DriveConfirmed { drive: *id }
    }
}

impl Apply for DriveIdentified {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        if let Some(row) = state.drives.get_mut(&self.drive) {
            row.hardware = Some(self.hardware.clone());
        }
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }

    fn audit_text(&self) -> (String, String) {
        (self.drive.to_string(), self.hardware.to_string())
    }
}

impl Apply for DriveGrown {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Records a higher capacity. A drive never shrinks, so a lower one comes from a delayed command.
    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let DriveGrown { drive: id, capacity } = *self;
        let Some(row) = state.drives.get_mut(&id) else { return false };
        if !row.has_grown_to(capacity) {
            return false;
        }
        row.capacity = capacity;
        state.record_change(Change::Nodes);
        let node = state.node_name(state.drives[&id].node);
        let capacity =
            crate::core::commands::total(state.slices_of(id).map(|slice| state.drives[&slice].capacity));
        state.log_event(at, EventKind::DriveGrown { drive: state.whole_drive(id), node, capacity });
        state.start_balance(at);
        true
    }
}

impl Apply for DriveDown {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let DriveDown { drive: id, expected_changes } = *self;
        let uptime_ms = state.uptime_ms();
        let Some(drive) = state.drives.get_mut(&id) else { return false };
        if drive.changes != expected_changes || drive.down.is_some() {
            return false;
        }

        drive.down = Some(at);
        drive.down_uptime_ms = uptime_ms;
        drive.changes += 1;
        let node = drive.node;
        state.record_change(Change::Nodes);

        // A whole drive gets one event, when the first of its slices fails.
        if !state.has_faulty_sibling(id) {
            let drive = state.whole_drive(id);
            state.log_event(at, EventKind::DriveDown { drive, node: state.node_name(node) });
        }
        true
    }
}

impl Apply for DriveUp {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let DriveUp { drive: id, expected_changes } = *self;
        let Some(drive) = state.drives.get_mut(&id) else { return false };
        if drive.changes != expected_changes || drive.rolled_back {
            return false;
        }
        let Some(since) = drive.down.take() else { return false };
        drive.changes += 1;
        state.record_change(Change::Nodes);
        state.log_drive_up(at, id, since);
        true
    }
}

impl Apply for DriveFill {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let DriveFill { drive: id, expected_changes, percent, .. } = *self;
        let fill = if self.fill.is_some() { Some(self.fill()) } else { None };
        let Some(drive) = state.drives.get_mut(&id) else { return false };
        if drive.changes != expected_changes || drive.fill.map(|filled| filled.level()) == fill {
            return false;
        }
        drive.changes += 1;
        drive.fill = fill.map(|level| Filled { level: level.into(), since_ms: at });
        let node = drive.node;
        state.log_event(at, EventKind::DriveUsage { drive: id, node: state.node_name(node), fill, percent });
        true
    }
}

impl Apply for DriveRetire {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        state.apply_drive_retire(at, self.drive, self.retire)
    }
}

impl Apply for DriveRemove {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Refuses a drive with old replicas that may have the only intact version of a block. Only the leader
    /// knows that.
    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        view.core.check_unneeded(view.state, &view.state.known_slices(self.drive)?)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let slices = state.known_slices(self.drive)?;
        let id = state.whole_drive(self.drive);
        let name = id.to_string();

        let replicas = slices.iter().map(|slice| state.replicas_on(*slice)).sum();
        if replicas > 0 {
            return Err(AdminRefusal::HoldsReplicas { noun: ObjectKind::Drive, name, replicas });
        }

        // The drive must be out of service, and not merely empty at this moment.
        let rows = || slices.iter().map(|slice| &state.drives[slice]);
        if !rows().all(|row| row.retired) && !rows().any(|row| row.rolled_back) {
            return Err(AdminRefusal::NotDrained { noun: ObjectKind::Drive, name });
        }

        state.remove_drive(at, id);
        Ok(AdminResponse::Done)
    }
}

/// Confirms the newest mount and records the earlier ones too. A delayed message from an earlier, unconfirmed
/// mount would otherwise look like a rolled-back drive.
pub(crate) fn confirm_mounts(drive: &mut Drive, mounts: &[MountId]) {
    for mount in mounts {
        if !drive.mounts.contains(mount) {
            drive.mounts.push(*mount);
        }
    }
    let excess = drive.mounts.len().saturating_sub(MOUNTS_MAX);
    drive.mounts.drain(..excess);
}

fn no_drive(id: DriveId) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Drive, name: id.to_string() }
}
