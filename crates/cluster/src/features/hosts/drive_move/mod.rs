//! Decides whether a node may adopt the drive of another node.
//!
//! The command repeats the checks that depend only on the state. The leader adds what it knows from heartbeats.

mod commands;

use crate::service::Service;
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::{DriveId, MountId, NodeId};
use schema::refusal::AdminRefusal;
use std::collections::BTreeMap;

impl Service {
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
                .fix("add the original drive, or read the copy with blockctl recovery salvage");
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
