//! Describes frozen volumes and found branches for administrators.

use super::Blocker;
use crate::state::MetaState;
use proto::{BranchId, DriveId};
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of drives listed in a message.
const NAMES_SHOWN_MAX: usize = 4;

impl MetaState {
    /// Describes why a frozen branch cannot be unfrozen yet. The text is empty if nothing blocks it.
    pub fn frozen_reason(&self, branch: BranchId) -> String {
        self.blocker(branch).map_or_else(String::new, |w| self.describe_blocker(&w))
    }

    pub(super) fn describe_blocker(&self, wait: &Blocker) -> String {
        match wait {
            Blocker::Drives(drives) => {
                let one = |d: &DriveId| match self.drives.get(d) {
                    Some(row) => format!("{d} on {}", self.node_name(row.node)),
                    None => format!("{d} on an unregistered host"),
                };
                let named: Vec<String> = drives.iter().take(NAMES_SHOWN_MAX).map(one).collect();
                let more = drives.len().saturating_sub(NAMES_SHOWN_MAX);
                let more = if more > 0 { format!(" and {more} more") } else { String::new() };
                format!("waiting for drive {}{more} to report its copies", named.join(", "))
            }
            Blocker::Missing => {
                "its drives no longer store it; it was deleted, or moved to drives that are offline"
                    .to_owned()
            }
            Blocker::Pending => "the cluster is examining its copies; try again in a few seconds".to_owned(),
            Blocker::RolledBack => {
                "the volume was rolled back after the backup; `drive list --orphans` lists its current branch"
                    .to_owned()
            }
        }
    }

    /// Returns the number of found replicas on each drive.
    pub fn found_by_drive(&self) -> BTreeMap<DriveId, u32> {
        let mut counts = BTreeMap::new();
        for ((branch, drive, page), f) in &self.found_pages {
            if self.is_dropped_page(*branch, *drive, *page) {
                continue;
            }
            *counts.entry(*drive).or_default() += u32::try_from(f.replicas.len()).unwrap_or(u32::MAX);
        }
        counts
    }

    /// Lists the found branches, and the leftover replicas of known branches. Frozen branches are omitted
    /// because they are shown as volumes.
    pub fn found_views(&self) -> Vec<v1::FoundVolume> {
        let all: BTreeSet<BranchId> = self.found.keys().map(|(b, _)| *b).collect();
        let view = |branch: BranchId| {
            let rows: Vec<_> = self.found_of(branch).map(|(_, f)| f).collect();
            let newest = rows.iter().max_by_key(|f| f.epoch).expect("the branch was taken from a found row");
            let known = self.branches.contains_key(&branch);
            let blocked_reason = match self.blocker(branch) {
                _ if known => "leftover copies; the volume has newer ones".to_owned(),
                _ if self.was_replaced_by_rollback(branch) => {
                    "pre-rollback branch that holds snapshots; adopted together with the current branch"
                        .to_owned()
                }
                Some(wait) => self.describe_blocker(&wait),
                None => self.unreported_ancestor(branch).map_or_else(String::new, |parent| {
                    format!(
                        "no drive has reported its parent {parent}: start all hosts, or run `cluster \
                     adopt {branch}` if the volume was flattened"
                    )
                }),
            };
            let pages = self.found_of(branch).flat_map(|(drive, _)| self.found_pages_of(branch, drive));
            v1::FoundVolume {
                branch: branch.0,
                name: self.found_label(branch).unwrap_or(&newest.label).name.clone(),
                size: newest.geometry.size,
                parent: newest.parent.map_or(0, |(parent, _)| parent.0),
                replicas: pages.map(|(_, replicas)| replicas as u64).sum(),
                blocked_reason,
            }
        };
        let with_leftovers = self.branches_with_leftovers();
        all.into_iter()
            .filter(|b| !self.branches.contains_key(b) || with_leftovers.contains(b))
            .map(view)
            .collect()
    }
}
