//! The administration of nodes, drives and pools, and the procedures that run on hosts, such as an upgrade.
//!
//! This feature builds on `access` for the identities of hosts, and on `projects` and `volumes` for the scratch volumes
//! of procedures. It has no tables, because the core stores the nodes, the drives, the pools and the jobs.

mod calls;
mod ok_to_stop;
pub(crate) mod pools;
pub mod procedure;
pub(crate) mod slices;
mod status;
#[cfg(test)]
mod tests;

use crate::registry::{Feature, Registry, View};
use proto::{DriveId, MountId, NodeId};
use schema::refusal::AdminRefusal;
use std::collections::BTreeMap;

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        calls::register(registry);
        pools::register(registry);
        procedure::register(registry);
    }
}

/// Checks whether node `to` may adopt a drive on whose slices it has found these mount histories.
///
/// # Errors
///
/// Refuses a drive that was removed, an outdated copy of a drive, and a drive that another node may still use.
pub fn check_drive_move(
    view: &View,
    drive: DriveId,
    to: NodeId,
    mounts: &BTreeMap<DriveId, Vec<MountId>>,
) -> Result<(), AdminRefusal> {
    view.core.check_drive_move(view.state, drive, to, mounts)
}
