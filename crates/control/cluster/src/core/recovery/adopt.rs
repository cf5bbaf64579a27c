//! The commands `blockctl recovery adopt` and `discard`, for branches that exist on drives but not in
//! restored metadata.
//!
//! A *branch* is one line of a volume's history. A clone or a rollback starts a new branch, which reads its
//! unwritten blocks from a *view* (a snapshot) of its *parent*. A flatten or a consolidation can later
//! *relink* it to an older ancestor, or to none. A branch that was created after the metadata backup is only
//! *found* in the drives' reports. Adopting makes it a volume, and discarding erases its replicas. If there
//! was no backup at all, `examine.rs` has every complete branch adopted automatically.
//!
//! A branch is adopted only after its parent, because its inherited data would otherwise read as zeroes. If
//! its volume was rolled back after the backup, the branches that the rollbacks replaced are adopted with it,
//! because they hold the volume's snapshots.

use super::reconstruct::{Blocker, Reconstructed};
use crate::core::branches::chunks::Chunks;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_volume_name;
use crate::core::hooks::Fact;
use crate::state::MetaState;
use crate::stored::{Adopt, Branch, Class, Discard, Phase, Volume};
use errors::{ErrorCode, Failure};
use proto::limits::COPIES_MAX;
use proto::{BranchId, Epoch, Generation, Level, VolumeId, VolumeLabel};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1;

/// The branches that must be adopted together: the requested one, and the ancestors that rollbacks replaced.
struct Adoption {
    /// The branches that the metadata lacks, newest first.
    new: Vec<(BranchId, Reconstructed)>,
    /// The branch that a known volume pointed at in the backup, if the adopted branch replaces it.
    replaced: Option<(BranchId, Reconstructed)>,
}

impl Adoption {
    /// Returns the branch that was requested, and to which the volume will point.
    fn head(&self) -> (BranchId, &Reconstructed) {
        let (branch, reconstructed) = &self.new[0];
        (*branch, reconstructed)
    }

    /// Returns the known volume whose branch the adopted one replaces.
    fn replaced_volume(&self, state: &MetaState) -> Option<VolumeId> {
        self.replaced.as_ref().map(|(branch, _)| state.branches[branch].volume)
    }
}

impl MetaState {
    /// Carries out an adoption, and returns the volume. It gets the name in `label`, which must be valid, and
    /// goes to the trash if the label says so.
    fn adopt(&mut self, at: u64, adoption: Adoption, label: &VolumeLabel) -> VolumeId {
        let (branch, head) = adoption.head();
        let recorded = head.label.clone();

        let volume = match adoption.replaced_volume(self) {
            Some(volume) => volume,
            None => {
                self.header.last_volume += 1;
                VolumeId(self.header.last_volume)
            }
        };
        self.place_volume(at, volume, Volume { name: label.name.clone(), branch, created_ms: at }, label);

        // The oldest branch comes first, so that each one finds its parent.
        if let Some((old, reconstructed)) = adoption.replaced {
            self.install(at, old, reconstructed);
        }
        for (found, reconstructed) in adoption.new.into_iter().rev() {
            self.insert_found(at, found, volume, reconstructed);
        }
        self.hold_if_incomplete(at, volume, &recorded);
        self.announce(Fact::CompressionFound { volume, is_on: recorded.compression });
        self.correct_label(branch, &recorded);
        self.log_event(at, EventKind::Adopted { name: self.branch_name(branch), branch });
        volume
    }

    /// Reconstructs the branch and the ancestors that must be adopted with it, or explains why that is not
    /// possible yet.
    fn adoption(&self, branch: BranchId) -> Result<Adoption, AdminRefusal> {
        if !self.is_only_on_drives(branch) {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Found, name: branch.to_string() });
        }

        if self.was_replaced_by_rollback(branch) {
            let reason = self.describe_blocker(&Blocker::RolledBack);
            return Err(AdminRefusal::Frozen { name: branch.to_string(), reason });
        }

        // Walk up the ancestors for as long as they are found branches that rollbacks have replaced.
        let mut new = vec![(branch, self.reconstruct_or_refuse(branch)?)];
        loop {
            let (child, child_found) = new.last().expect("the list begins with the requested branch");
            // A parent is older than its child. Ignoring any other link ensures that the walk ends.
            let parent = match self.adopted_after(child_found) {
                Some((parent, _)) if parent < *child => parent,
                _ => return Ok(Adoption { new, replaced: None }),
            };

            if self.is_only_on_drives(parent) {
                let found = self.reconstruct_or_refuse(parent)?;
                // The parent is a volume of its own, and must be adopted first.
                if !self.was_replaced_by_rollback(parent) {
                    let name = found.label.name;
                    let message = format!("Parent volume {name} ({parent}) has not been adopted");
                    let failure = Failure::new(ErrorCode::PARENT_NOT_ADOPTED, message)
                        .cause("metadata was restored, and contains neither the clone nor its parent")
                        .fix(format!("blockctl recovery adopt {parent}"));
                    return Err(failure.into());
                }
                new.push((parent, found));
            } else if !self.branches.contains_key(&parent) {
                let unreported = self.unreported_drives();
                if unreported.is_empty() {
                    // All drives have reported, so the parent was deleted and the branch no longer depends on
                    // it.
                    return Ok(Adoption { new, replaced: None });
                }
                let reason = self.describe_blocker(&Blocker::Drives(unreported));
                return Err(AdminRefusal::Frozen { name: branch.to_string(), reason });
            } else if self.is_frozen(parent)
                && self.has_volume(parent)
                && self.was_replaced_by_rollback(parent)
            {
                // The backup has the volume, but from before the rollback.
                let replaced = Some((parent, self.reconstruct_or_refuse(parent)?));
                return Ok(Adoption { new, replaced });
            } else {
                self.check_not_frozen(parent)?;
                return Ok(Adoption { new, replaced: None });
            }
        }
    }

    fn is_only_on_drives(&self, branch: BranchId) -> bool {
        !self.branches.contains_key(&branch) && self.found_of(branch).next().is_some()
    }

    fn reconstruct_or_refuse(&self, branch: BranchId) -> Result<Reconstructed, AdminRefusal> {
        self.reconstruct(branch).map_err(|blocker| AdminRefusal::Frozen {
            name: branch.to_string(),
            reason: self.describe_blocker(&blocker),
        })
    }

    /// Returns the view whose branch must be adopted before this one. That is its current parent, unless the
    /// branch that it replaced in a rollback still has snapshots.
    fn adopted_after(&self, found: &Reconstructed) -> Option<(BranchId, Generation)> {
        if let Some((parent, _)) = found.parent
            && !self.is_installed(parent)
            && self.was_replaced_by_rollback(parent)
        {
            // While the parent's reconstruction is pending, the adoption must wait for its result.
            let may_still_exist = matches!(self.reconstruct(parent), Ok(_) | Err(Blocker::Pending));
            if may_still_exist {
                return found.parent;
            }
        }

        match found.relink {
            Some(relink) => relink.point(),
            None => found.parent,
        }
    }

    /// Creates the rows of an adopted branch.
    fn insert_found(&mut self, at: u64, branch: BranchId, volume: VolumeId, found: Reconstructed) {
        let copies = u8::try_from(found.copies).unwrap_or(COPIES_MAX);
        let class = Class::of_copies(copies.clamp(1, COPIES_MAX));
        let (level, parent_linked) = self.link_found(branch, &found);

        let new = Branch::new(volume, found.geometry, class, Epoch(0));
        let row = Branch { parent: level, parent_linked, phase: Phase::Ready.into(), clean: false, ..new };
        self.branches.insert(branch, row);
        self.bind_key(branch, found.label.key);
        self.chunks.insert(branch, Chunks::new(class.copies()));
        self.index.branches.insert((volume, branch));

        // The parent must now retain the view that this branch reads.
        if parent_linked && let Some(level) = level {
            self.index.forks.entry((level.branch, level.generation)).or_default().insert(branch);
            self.queue_retention_lists(level.branch);
            self.views_changed(level.branch);
        }
        self.install(at, branch, found);
    }

    /// Returns the parent view of an adopted branch, and whether the branch still reads from it.
    fn link_found(&mut self, branch: BranchId, found: &Reconstructed) -> (Option<Level>, bool) {
        let Some((parent, generation)) = found.parent else { return (None, false) };
        // A parent is always older than its child.
        if parent >= branch {
            return (None, false);
        }

        let size = found.geometry.size;
        match found.relink.map(|relink| relink.parent) {
            None => self.link_to_parent(parent, generation, size),
            // A consolidation has linked the branch to an older ancestor.
            Some(Some(ancestor)) => {
                let (_, exists) = self.link_to_parent(ancestor.branch, ancestor.generation, ancestor.size);
                (Some(ancestor), exists)
            }
            // The branch has been flattened, and has all its data.
            Some(None) => (Some(Level { branch: parent, generation, size }), false),
        }
    }

    /// Prepares a parent for a fork from `generation`. Returns that view, and whether the parent exists.
    fn link_to_parent(
        &mut self,
        parent: BranchId,
        generation: Generation,
        size: u64,
    ) -> (Option<Level>, bool) {
        let Some(row) = self.branches.get_mut(&parent) else {
            return (Some(Level { branch: parent, generation, size }), false);
        };

        // The parent must not write into a generation that its fork reads.
        if row.generation <= generation {
            row.generation = Generation(generation.0 + 1);
        }

        // Only the backup knows the size of a snapshot, and the parent may have shrunk since. Otherwise
        // assume the largest possible size; blocks that never existed read as zeroes.
        let max_size = size.min(u64::from(self.chunks[&parent].count()) * row.geometry.chunk_bytes());
        let restored_ms = self.recovery().map_or(0, |recovery| recovery.restored_ms);
        let size = match self.snapshots.get(&(parent, generation)) {
            Some(snapshot) if snapshot.created_ms < restored_ms => snapshot.size,
            _ => max_size,
        };
        (Some(Level { branch: parent, generation, size }), true)
    }

    /// Returns an ancestor of a found branch that is neither in the metadata nor in any inventory. Only an
    /// administrator can know whether it was deleted or its nodes are still offline.
    pub(super) fn unreported_ancestor(&self, branch: BranchId) -> Option<BranchId> {
        let mut child = branch;
        loop {
            let (original, relink) = self.reported_link(child);
            let (parent, _) = relink.map_or(original, |relink| relink.point())?;
            if parent >= child || self.branches.contains_key(&parent) {
                return None;
            }
            if self.found_of(parent).next().is_none() {
                return Some(parent);
            }
            child = parent;
        }
    }

    /// Adopts a found branch if it is complete and the metadata is being rebuilt from the drives alone.
    pub(super) fn auto_adopt(&mut self, at: u64, branch: BranchId) {
        if !self.recovery().is_some_and(|recovery| recovery.from_drives) {
            return;
        }
        // The ancestor may be on hosts that are still off. The branch would be taken for flattened, and its
        // inherited data would read as zeroes.
        if self.unreported_ancestor(branch).is_some() {
            return;
        }

        let Ok(adoption) = self.adoption(branch) else { return };
        let (_, head) = adoption.head();
        let label = head.label.clone();

        // A branch whose recorded name is invalid stays listed, and an administrator can adopt it under another one.
        if check_volume_name(&label.name).is_ok() {
            self.adopt(at, adoption, &label);
        }
    }
}

impl Apply for Adopt {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Adopts a found branch for an administrator. Without `name`, it gets the label recorded on the drives.
    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let Adopt { branch, ref name } = *self;
        let adoption = state.adoption(branch)?;
        let label = match name {
            Some(name) => {
                VolumeLabel { name: name.clone(), as_of: state.list_index(), ..VolumeLabel::default() }
            }
            None => adoption.head().1.label.clone(),
        };

        let replaced = adoption.replaced_volume(state);
        let holder = state.index.volume_names.get(&label.name).copied();
        if !label.in_trash() && holder.is_some() && holder != replaced {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: label.name });
        }
        if name.is_some() && replaced.is_some() && holder != replaced {
            // The known volume cannot keep its name beside the new one, because its contents are gone.
            let reason =
                "this branch is the result of a rollback and must be adopted under its volume's name"
                    .to_owned();
            return Err(AdminRefusal::Frozen { name: label.name, reason });
        }

        check_volume_name(&label.name)?;

        let volume = state.adopt(at, adoption, &label);
        state.work_on_backlog(at);
        Ok(AdminResponse::of(&v1::VolumeCreated { id: volume.0 }))
    }
}

impl Apply for Discard {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Erases the replicas of a found branch, or the leftover replicas of a known branch.
    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let branch = self.branch;

        // It is not known yet which of its replicas a frozen branch needs.
        state.check_not_frozen(branch)?;

        // A clone that has not been adopted yet reads its unwritten blocks from these replicas.
        let clones = state.found_clones(branch, None);
        if !clones.is_empty() {
            return Err(AdminRefusal::HasClones { name: branch.to_string(), clones });
        }

        let Some(name) = state.found_label(branch).map(|label| label.name.clone()) else {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Found, name: branch.to_string() });
        };
        state.discard_found(branch);
        state.log_event(at, EventKind::Discarded { name, branch });
        Ok(AdminResponse::Done)
    }
}
