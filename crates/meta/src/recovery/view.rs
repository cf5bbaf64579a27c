//! What an operator is told of frozen volumes, and of what was found.

use super::Wait;
use crate::state::MetaState;
use crate::view::FoundView;
use proto::{BranchId, DriveId};
use std::collections::{BTreeMap, BTreeSet};

/// Drives named at most.
const NAMED: usize = 4;

impl MetaState {
    /// What a frozen branch waits for, in words.
    #[must_use]
    pub fn why_frozen(&self, branch: BranchId) -> String {
        self.waits(branch).map_or_else(String::new, |w| self.in_words(&w))
    }

    pub(super) fn in_words(&self, wait: &Wait) -> String {
        match wait {
            Wait::Drives(drives) => {
                let one = |d: &DriveId| match self.drives.get(d) {
                    Some(row) => format!("{d} on {}", self.node_name(row.node)),
                    None => format!("{d}, whose node has not come"),
                };
                let named: Vec<String> = drives.iter().take(NAMED).map(one).collect();
                let more = drives.len().saturating_sub(NAMED);
                let more = if more > 0 { format!(" and {more} more") } else { String::new() };
                format!("drive {}{more} may know more of it, and has not told", named.join(", "))
            }
            Wait::Missing => {
                "drives that had it have let it go: it was deleted, or others have it that are not there"
                    .to_owned()
            }
            Wait::Past => {
                "its volume went back to a snapshot since: what it is now is listed by `cluster orphans`"
                    .to_owned()
            }
        }
    }

    /// How many found replicas lie on each drive.
    pub(crate) fn found_by_drive(&self) -> BTreeMap<DriveId, u32> {
        let mut sums = BTreeMap::new();
        for ((_, drive), f) in &self.found {
            *sums.entry(*drive).or_default() += u32::try_from(f.replicas.len()).unwrap_or(u32::MAX);
        }
        sums
    }

    /// Branches that are not known, and what is left over of those that are. (Frozen ones are shown as volumes.)
    pub(crate) fn found_views(&self) -> Vec<FoundView> {
        let all: BTreeSet<BranchId> = self.found.keys().map(|(b, _)| *b).collect();
        let view = |branch: BranchId| {
            let rows: Vec<_> = self.found_of(branch).map(|(_, f)| f).collect();
            let newest = rows.iter().max_by_key(|f| f.epoch).expect("a row names it");
            let known = self.branches.contains_key(&branch);
            let waits = match self.waits(branch) {
                _ if known => "left over: the volume has newer replicas".to_owned(),
                _ if self.has_lost_its_name(branch) => {
                    "a volume's past, kept for snapshots: it comes with what the volume is now".to_owned()
                }
                Some(wait) => self.in_words(&wait),
                None => self.unseen_parent(branch).map_or_else(String::new, |parent| {
                    format!("no drive has told of its parent {parent}: start all nodes. If it was flattened, `cluster adopt {branch}`")
                }),
            };
            FoundView {
                branch,
                name: newest.name.clone(),
                size: newest.geometry.size,
                parent: newest.parent.map(|(p, _)| p),
                replicas: rows.iter().map(|f| f.replicas.len() as u64).sum(),
                waits,
            }
        };
        all.into_iter().filter(|b| !self.is_frozen(*b)).map(view).collect()
    }
}
