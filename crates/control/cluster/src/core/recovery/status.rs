//! Describes, for status output, the replicas that no volume uses, and what frozen volumes are waiting for.
//!
//! A drive's *orphans* are of three kinds. Those *to erase* are queued for deletion. *Kept* ones are queued
//! too, but stay because they may have the only intact version of a block. *Unknown* ones are missing from
//! the metadata, as after a restore, and are never erased automatically.
//!
//! A volume is *frozen* after a metadata restore, until the drives have reported their replicas in an
//! *inventory*.

use crate::core::leader::Core;
use crate::core::membership::slices::{merge_faults, merge_orphans};
use crate::core::recovery::Blocker;
use crate::state::MetaState;

use proto::{BranchId, DriveId, NodeId};
use schema::v1;
use std::collections::BTreeSet;

impl Core {
    /// Lists the drives that have garbage or unknown replicas.
    pub(crate) fn orphan_views(&self, state: &MetaState) -> Vec<v1::Orphans> {
        // After a restore, a drive's inventory is more accurate than the count from its last mount.
        let found = state.found_by_drive();
        let has_reported =
            |id: &DriveId| state.recovery().is_some_and(|recovery| recovery.reported.contains(id));

        let mut views = Vec::new();
        for (id, row) in state.drives() {
            let kept = self.kept_replicas(state, *id);
            let to_erase = state.garbage_count(*id) - kept.len() as u64;
            let drive = self.drive_view(state, *id);
            let unknown = if has_reported(id) { found.get(id).copied().unwrap_or(0) } else { row.unknown };
            if to_erase == 0 && unknown == 0 && kept.is_empty() {
                continue;
            }
            views.push(v1::Orphans {
                drive: id.0,
                node: drive.node,
                node_name: drive.node_name,
                state: drive.state,
                down_since_ms: drive.down_since_ms,
                to_erase,
                unknown,
                kept: kept.len() as u64,
                kept_bytes: kept.values().sum(),
                kept_volumes: BTreeSet::from_iter(
                    kept.keys().map(|replica| state.branch_name(replica.branch)),
                )
                .into_iter()
                .collect(),
            });
        }
        merge_orphans(state, views.into_iter())
    }
}

/// Describes what a frozen volume is waiting for. Empty if it is not frozen.
pub(crate) fn frozen_faults(state: &MetaState, branch: BranchId) -> Vec<v1::Fault> {
    let Some(frozen) = state.frozen().get(&branch) else { return Vec::new() };
    let fault = |drive: DriveId, reason: String, action: String| {
        let node = state.drives().get(&drive).map_or(NodeId(0), |d| d.node);
        let node_name = state.node_name(node);
        let since_ms = Some(frozen.since_ms);
        v1::Fault { drive: drive.0, node: node.0, node_name, chunks: 0, reason, since_ms, action }
    };
    match state.blocker(branch) {
        Some(Blocker::Drives(drives)) => {
            let unreported = |drive: DriveId| {
                let reason = "metadata was restored and the drive has not reported its copies".to_owned();
                let action = format!(
                    "start its host; if the drive is permanently lost, run: blockctl recovery lose-drive {drive}"
                );
                fault(drive, reason, action)
            };
            merge_faults(state, drives.into_iter().map(unreported).collect())
        }
        blocker => {
            let action = match blocker {
                Some(Blocker::RolledBack) => {
                    "see blockctl drive list --orphans and blockctl recovery adopt ID"
                }
                Some(Blocker::Pending) => "wait a few seconds",
                _ => "start any hosts that are down, and see blockctl drive list --orphans",
            };
            vec![fault(DriveId(0), state.frozen_reason(branch), action.to_owned())]
        }
    }
}
