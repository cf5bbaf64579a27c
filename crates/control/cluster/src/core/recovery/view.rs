//! Describes for administrators what is unfinished after a metadata restore. Refusals and
//! `blockctl drive list --orphans` use these texts.
//!
//! A *branch* is one line of a volume's history. It is *frozen* if the restored metadata has it, but cannot
//! reconstruct it from the drives' reports yet. It is *found* if only the drives have it. A *leftover* is a
//! reported replica that its reconstructed branch does not use.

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
        self.blocker(branch).map_or_else(String::new, |blocker| self.describe_blocker(&blocker))
    }

    pub(super) fn describe_blocker(&self, blocker: &Blocker) -> String {
        match blocker {
            Blocker::Drives(drives) => {
                let with_host = |drive: &DriveId| match self.drives.get(drive) {
                    Some(row) => format!("{drive} on {}", self.node_name(row.node)),
                    None => format!("{drive} on an unregistered host"),
                };
                let named: Vec<String> = drives.iter().take(NAMES_SHOWN_MAX).map(with_host).collect();
                let more = drives.len().saturating_sub(NAMES_SHOWN_MAX);
                let more = if more > 0 { format!(" and {more} more") } else { String::new() };
                format!("waiting for drive {}{more} to report its copies", named.join(", "))
            }
            Blocker::Missing => {
                "its drives no longer store it; it was deleted, or is on drives that are offline or were declared lost"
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
        for ((branch, drive, page), found) in &self.found_pages {
            if self.is_dropped_page(*branch, *drive, *page) {
                continue;
            }
            *counts.entry(*drive).or_default() += u32::try_from(found.replicas.len()).unwrap_or(u32::MAX);
        }
        counts
    }

    /// Lists the found branches, and the leftover replicas of known branches. Frozen branches are omitted
    /// because they are shown as volumes.
    pub fn found_views(&self) -> Vec<v1::FoundVolume> {
        let all: BTreeSet<BranchId> = self.found.keys().map(|(branch, _)| *branch).collect();
        let with_leftovers = self.branches_with_leftovers();
        all.into_iter()
            .filter(|branch| !self.branches.contains_key(branch) || with_leftovers.contains(branch))
            .map(|branch| self.found_view(branch))
            .collect()
    }

    fn found_view(&self, branch: BranchId) -> v1::FoundVolume {
        let records = self.found_of(branch).map(|(_, record)| record);
        let newest =
            records.max_by_key(|record| record.epoch).expect("the branch was taken from a found row");
        let blocked_reason = self.adoption_obstacle(branch);
        let pages = self.found_of(branch).flat_map(|(drive, _)| self.found_pages_of(branch, drive));
        v1::FoundVolume {
            branch: branch.0,
            name: self.found_label(branch).unwrap_or(&newest.label).name.clone(),
            size: newest.geometry.size,
            parent: newest.parent.map_or(0, |(parent, _)| parent.0),
            replicas: pages.map(|(_, replicas)| replicas as u64).sum(),
            blocked_reason,
        }
    }

    /// Describes what stands in the way of adopting a found branch. The text is empty if nothing does.
    fn adoption_obstacle(&self, branch: BranchId) -> String {
        let blocker = self.blocker(branch);
        if self.branches.contains_key(&branch) {
            return "leftover copies; the volume has newer ones".to_owned();
        }
        if self.was_replaced_by_rollback(branch) {
            return "pre-rollback branch that holds snapshots; adopted together with the current branch"
                .to_owned();
        }
        if let Some(blocker) = blocker {
            return self.describe_blocker(&blocker);
        }

        let Some(parent) = self.unreported_ancestor(branch) else { return String::new() };
        format!(
            "no drive has reported its parent {parent}: start all hosts, or if the volume was flattened, run: \
             blockctl recovery adopt {branch}"
        )
    }
}
