//! Takes branches through their reconstruction after a metadata restore, a page of chunks at a time.
//!
//! A *branch* is one line of a volume's history. After a restore, it is *frozen* if the backup has it, and
//! *found* if only the drives' *inventories* (their lists of replicas) have it. A large branch is too much
//! for one Raft command, so the *backlog*, a series of small commands, calls [`MetaState::examine_next`]
//! until no branch is left:
//!
//! 1. The chunks are decided in a [`Draft`], while the branch keeps the configurations of the backup.
//! 2. One command installs the finished draft, and unfreezes or adopts the branch.
//! 3. The found replicas that are now members are *pruned*. The others are leftovers.
//!
//! Branches are examined in the order of their IDs, so a parent comes before its forks.
//!
//! Invariant: a draft equals what a single step would compute from the current rows. The configurations of a frozen
//! branch and the inventories of reported drives change only together with the [`Basis`], and any command that changes
//! the basis drops all drafts. Only the progress of a draft is therefore stored, and loading derives its contents.

use super::reconstruct::Draft;
use crate::core::branches::backlog::{SNAPSHOT_BATCH, SNAPSHOT_COST};
use crate::state::MetaState;
use crate::stored::{FoundPage, PageCursor};
use proto::compat::FeatureLevel;
use proto::pages::PAGE_CHUNKS;
use proto::work::Unit;
use proto::{BranchId, DriveId, NodeId, SortedSet};
use std::collections::{BTreeMap, BTreeSet};

/// The facts on which all reconstructions rest.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Basis {
    level: FeatureLevel,
    reported: SortedSet<DriveId>,
    lost: SortedSet<DriveId>,
    /// Each drive, its node, and whether it was rolled back.
    drives: Vec<(DriveId, NodeId, bool)>,
}

impl MetaState {
    /// Returns the current basis, or `None` if no branch is frozen or found.
    pub(crate) fn recovery_basis(&self) -> Option<Basis> {
        if self.frozen.is_empty() && self.found.is_empty() {
            return None;
        }
        let recovery = self.recovery()?;
        Some(Basis {
            level: self.level(),
            reported: recovery.reported.clone(),
            lost: recovery.lost_drives.clone(),
            drives: self.drives.iter().map(|(id, row)| (*id, row.node, row.rolled_back)).collect(),
        })
    }

    /// Begins to examine all frozen and found branches again, after the basis has changed.
    pub(crate) fn restart_examination(&mut self, at: u64) {
        self.forget_drafts();
        let found = self.found.keys().map(|(branch, _)| branch);
        let branches = BTreeSet::from_iter(self.frozen.keys().chain(found).copied());
        if branches.is_empty() && self.found_drops.is_empty() {
            return;
        }
        Unit::Item.count(branches.len());
        for branch in branches {
            self.unexamined.insert(branch, PageCursor::default());
        }
        self.work_on_backlog(at);
    }

    pub(super) fn forget_drafts(&mut self) {
        self.drafted.retain(|_, _| false);
        self.drafts.clear();
    }

    /// Removes the branch's draft together with its stored progress.
    pub(super) fn take_draft(&mut self, branch: BranchId) -> Option<Draft> {
        self.drafted.remove(&branch);
        self.drafts.remove(&branch)
    }

    /// Computes the drafts from the rows. Returns `None` if the rows contradict each other.
    pub(crate) fn derive_drafts(&self) -> Option<BTreeMap<BranchId, Draft>> {
        let mut drafts = BTreeMap::new();
        for (branch, cursor) in &self.drafted {
            let mut draft = Draft::default();
            for page in 0..cursor.page {
                self.extend_draft(*branch, page, &mut draft).ok()?;
            }
            drafts.insert(*branch, draft);
        }
        Some(drafts)
    }

    /// Visits the next page of the first unexamined branch, if there is one. Returns the cost in chunks.
    pub(crate) fn examine_next(&mut self, at: u64) -> Option<usize> {
        let (branch, cursor) = self.unexamined.pop_first()?;
        if self.is_installed(branch) {
            return Some(self.prune_page(branch, cursor.page));
        }
        Some(self.draft_page(at, branch))
    }

    /// Adds a page to the branch's draft, and installs the draft if that has finished it. Returns the cost in
    /// chunks.
    ///
    /// The caller has taken the branch out of `unexamined`. It is put back if it needs another step.
    fn draft_page(&mut self, at: u64, branch: BranchId) -> usize {
        let page = self.drafted.get(&branch).map_or(0, |cursor| cursor.page);

        // The installation can remove only one batch of deleted snapshots, so any others go before the first
        // page.
        if page == 0 {
            let trimmed = self.trim_snapshots(branch);
            if let Some(cost) = trimmed {
                self.unexamined.insert(branch, PageCursor::default());
                return cost;
            }
        }
        let mut draft = self.take_draft(branch).unwrap_or_default();
        // After a failure, the branch waits for the next change of the basis.
        let Ok(visited) = self.extend_draft(branch, page, &mut draft) else { return 0 };
        self.note_drafted_staleness(branch, page, &draft);

        let is_finished = draft.is_finished;
        self.drafts.insert(branch, draft);
        self.drafted.insert(branch, PageCursor { page: page + 1 });
        if !is_finished {
            self.unexamined.insert(branch, PageCursor::default());
            return visited;
        }

        visited + self.conclude_draft(at, branch, page)
    }

    /// Records the members in one page that are in-sync in the backup and stale in the draft.
    fn note_drafted_staleness(&mut self, branch: BranchId, page: u32, draft: &Draft) {
        let backup = self.chunks.get(&branch).map(|chunks| chunks.page(page)).unwrap_or_default();
        for ((chunk, mut old), (_, new)) in backup.into_iter().zip(draft.chunks.page(page)) {
            // The draft may yet be dropped, so the members that are stale in the backup must keep their records.
            old.members.retain(|member| member.in_sync());
            self.note_staleness(None, (branch, chunk), &old, &new);
        }
    }

    /// Tries to unfreeze or adopt a branch whose draft is finished. Returns the cost in chunks.
    fn conclude_draft(&mut self, at: u64, branch: BranchId, last_page: u32) -> usize {
        let views_before = self.retained(branch).count();
        if self.is_frozen(branch) {
            self.try_unfreeze(at, branch);
        } else {
            self.auto_adopt(at, branch);
        }

        // Installing writes a row for each page, and removes and creates up to one batch of snapshots each.
        let views = views_before + self.retained(branch).count();
        let views = usize::try_from(views).expect("the snapshots are in memory");
        last_page as usize + views.min(2 * SNAPSHOT_BATCH) * SNAPSHOT_COST
    }

    /// Forgets the found replicas in one page that an installed branch uses, so that only its leftovers stay
    /// listed. This erases no data. Returns the cost in chunks.
    fn prune_page(&mut self, branch: BranchId, page: u32) -> usize {
        self.prune_staleness(branch, page);
        for drive in Vec::from_iter(self.found_of(branch).map(|(drive, _)| drive)) {
            let replicas = self.leftovers(branch, drive, page);
            if replicas.is_empty() {
                self.found_pages.remove(&(branch, drive, page));
            } else {
                self.found_pages.insert((branch, drive, page), FoundPage { replicas });
            }
            if self.found_pages_of(branch, drive).next().is_none() {
                self.found.remove(&(branch, drive));
            }
        }

        let remaining = self.chunks[&branch].count().saturating_sub(page * PAGE_CHUNKS);
        if remaining > PAGE_CHUNKS {
            self.unexamined.insert(branch, PageCursor { page: page + 1 });
        }
        // The page was decoded for each drive, which costs about twice as much as drafting it.
        2 * remaining.min(PAGE_CHUNKS) as usize
    }
}
