//! metad was restored from a backup, or made anew from the drives alone: the drives know more than it does.
//!
//! Until they have told it (`Op::Found`) a branch is *frozen*: nobody attaches it, nothing of it is placed, collected or withdrawn,
//! and what its running session asks is answered as if nobody led, so that it goes on. It thaws when every member of the newest
//! configuration that the records name has told (`settle`). Branches that the state does not know are kept, listed, and taken up
//! by an operator's word (`adopt`); those of a state that was made from the drives alone by themselves.
//!
//! The histories that these rules prevent: `docs/consistency.md`, "metad is lost".

mod adopt;
mod restore;
mod settle;
mod take;
mod tell;
mod view;

pub use settle::NUMBERS;
pub(crate) use settle::Wait;
pub(crate) use tell::Telling;

use crate::refusal::AdminRefusal;
use crate::rows::Key;
use crate::state::MetaState;
use proto::found::FoundBranch;
use proto::limits::LINEAGE_BITS;
use proto::{BranchId, DriveId, Epoch, Generation, Incarnation, ListIndex, NodeId, OpenId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// One row, there since the first time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Recovery {
    pub restored_ms: u64,
    /// As of when the state knew what had happened to each branch that it had. One that was frozen then already is known as of before.
    pub known_of: BTreeMap<BranchId, ListIndex>,
    /// What is whole is taken up by itself.
    pub from_drives: bool,
    pub lost: Vec<LostIds>,
    /// Drives that have told everything, and those of which some parts have come, by the opening that they are of.
    pub told: BTreeSet<DriveId>,
    pub parts: BTreeMap<DriveId, (OpenId, BTreeSet<u32>)>,
    /// They never return, an operator says.
    pub gone: BTreeSet<DriveId>,
}

/// Ids that metads whose log is lost may have given: above the first, up to the second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostIds {
    pub nodes: (u32, u32),
    pub branches: (u64, u64),
    pub incarnations: (u64, u64),
}

impl Recovery {
    /// As of when the state knew what had happened to this branch.
    pub(crate) fn known_of(&self, branch: BranchId) -> ListIndex {
        self.known_of.get(&branch).copied().unwrap_or_default()
    }
}

fn within<T: PartialOrd>(id: T, range: (T, T)) -> bool {
    range.0 < id && id <= range.1
}

/// What snapshots are called whose name is lost.
fn found_name(branch: BranchId, generation: Generation) -> String {
    format!("found-{branch}-{generation}")
}

impl MetaState {
    #[must_use]
    pub fn recovery(&self) -> Option<&Recovery> {
        self.recovery.as_ref()
    }
    #[must_use]
    pub fn is_frozen(&self, branch: BranchId) -> bool {
        self.frozen.contains_key(&branch)
    }
    /// What drives have told of a branch and no configuration names.
    pub(crate) fn found_of(&self, branch: BranchId) -> impl Iterator<Item = (DriveId, &FoundBranch)> {
        let range = (branch, DriveId(0))..=(branch, DriveId(u64::MAX));
        self.found.range(range).map(|((_, d), f)| (*d, f))
    }
    /// Branches that are what they were found to be, and of which drives have replicas that nobody needs any more. An operator's
    /// word erases them.
    #[must_use]
    pub fn left_over(&self) -> BTreeSet<BranchId> {
        let known = |b: &BranchId| self.branches.contains_key(b) && !self.is_frozen(*b);
        self.found.keys().map(|(b, _)| *b).filter(known).collect()
    }
    /// Of this state's lineage: no metad whose log is lost has given it, nor one above.
    #[must_use]
    pub fn first_epoch(&self) -> Epoch {
        Epoch(u32::from(self.head.lineage) << (32 - LINEAGE_BITS))
    }
    /// Drives that may know more than this state, and have not told.
    #[must_use]
    pub fn untold(&self) -> BTreeSet<DriveId> {
        self.drives.keys().copied().filter(|d| self.is_to_tell(*d)).collect()
    }
    pub(crate) fn is_to_tell(&self, drive: DriveId) -> bool {
        self.recovery.as_ref().is_some_and(|r| !r.told.contains(&drive) && !r.gone.contains(&drive))
    }
    /// This state does not know the branch, and some drive has it, or may have it.
    fn is_lost(&self, branch: BranchId) -> bool {
        let Some(r) = &self.recovery else { return false };
        let given = r.lost.iter().any(|l| within(branch.0, l.branches));
        // Of a state that began with nothing not even the nodes are known at first.
        let somewhere =
            || r.from_drives || self.found_of(branch).next().is_some() || !self.untold().is_empty();
        given && !self.branches.contains_key(&branch) && somewhere()
    }
    /// Nothing is decided about the branch now.
    #[must_use]
    pub fn is_withheld(&self, branch: BranchId) -> bool {
        self.is_frozen(branch) || self.is_lost(branch)
    }
    pub(crate) fn not_while_frozen(&self, branch: BranchId) -> Result<(), AdminRefusal> {
        if !self.is_frozen(branch) {
            return Ok(());
        }
        Err(AdminRefusal::Frozen { name: self.branch_name(branch), waits: self.why_frozen(branch) })
    }
    /// A volume that is frozen may have clones, of which drives have yet to tell: then neither it nor a snapshot of it is erased.
    pub(crate) fn not_while_untold(&self, volume: VolumeId) -> Result<(), AdminRefusal> {
        let waits = |b: &BranchId| self.is_frozen(*b) && matches!(self.settle(*b), Err(Wait::Drives(_)));
        self.branches_of(volume).find(waits).map_or(Ok(()), |b| self.not_while_frozen(b))
    }
    /// It may have left the trash since the backup, and lie on drives that are not there: only an operator has it erased.
    pub(crate) fn has_frozen(&self, volume: VolumeId) -> bool {
        self.branches_of(volume).any(|b| self.is_frozen(b))
    }
    /// A metad whose log is lost may have given it: what it is part of is not known here.
    pub(crate) fn may_be_of_others(&self, i: Incarnation) -> bool {
        self.recovery.iter().flat_map(|r| &r.lost).any(|l| within(i.0, l.incarnations))
    }
    /// A drive that is not known: a metad whose log is lost may have known it.
    pub(crate) fn may_be_added_since(&self, drive: DriveId) -> bool {
        !self.drives.contains_key(&drive) && self.recovery.as_ref().is_some_and(|r| !r.told.contains(&drive))
    }
    /// A metad whose log is lost may have added it.
    #[must_use]
    pub fn was_node(&self, node: NodeId) -> bool {
        self.recovery.iter().flat_map(|r| &r.lost).any(|l| within(node.0, l.nodes))
    }

    /// Branches that are not taken up and read from this one; of one generation, or of any.
    pub(crate) fn found_forks(&self, branch: BranchId, of: Option<Generation>) -> BTreeSet<BranchId> {
        let reads =
            |f: &FoundBranch| f.parent.is_some_and(|(p, g)| p == branch && of.is_none_or(|of| of == g));
        let unknown = self.found.iter().filter(|((b, _), f)| !self.branches.contains_key(b) && reads(f));
        unknown.map(|((b, _), _)| *b).collect()
    }
    /// The same, by name.
    pub(crate) fn found_clones(&self, branch: BranchId, of: Option<Generation>) -> Vec<String> {
        let named = |b: BranchId| {
            let name = self.found_of(b).next().map_or("", |(_, f)| f.name.as_str());
            format!("{name} ({b}, not adopted)")
        };
        self.found_forks(branch, of).into_iter().map(named).collect()
    }

    /// Another process has the drive: it has forgotten that it told, and may have obeyed lost metads since. It tells once more while
    /// anything may depend on it.
    pub(crate) fn opened_anew(&mut self, drive: DriveId) {
        let matters = !self.frozen.is_empty() || !self.found.is_empty();
        let Some(r) = self.recovery.as_mut().filter(|_| matters) else { return };
        if r.told.remove(&drive) {
            // It may have been given up for what it lacks; it is here, and has the rest.
            r.gone.remove(&drive);
            self.mark(Key::Recovery);
            self.forget_found(drive);
        }
    }
    /// What was told so far was told to a metad of another lineage.
    fn all_tell_again(&mut self) {
        let drives: BTreeSet<DriveId> = self.found.keys().map(|(_, d)| *d).collect();
        drives.into_iter().for_each(|d| self.forget_found(d));
        let Some(r) = &mut self.recovery else { return };
        r.told.clear();
        r.parts.clear();
        self.mark(Key::Recovery);
    }
    /// Epochs only rise, and those of a new session are of this lineage: drives that have told obey no older ones.
    pub(crate) fn next_epoch(&self, branch: BranchId) -> Option<Epoch> {
        let next = self.branches.get(&branch)?.epoch.next()?;
        Some(next.max(self.first_epoch()))
    }

    /// The drive is gone from the cluster.
    pub(crate) fn forget_told(&mut self, drive: DriveId) {
        let Some(r) = &mut self.recovery else { return };
        // That it has told is not forgotten: it is not taken for one that nobody knew.
        r.parts.remove(&drive);
        self.mark(Key::Recovery);
        self.forget_found(drive);
    }

    fn forget_found(&mut self, drive: DriveId) {
        let branches: Vec<BranchId> =
            self.found.keys().filter(|(_, d)| *d == drive).map(|(b, _)| *b).collect();
        for branch in branches {
            self.found.remove(&(branch, drive));
            self.mark(Key::Found(branch, drive));
        }
    }
}
