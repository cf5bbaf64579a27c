//! Adopting or discarding *found* branches, which exist on drives but not in the restored metadata.
//!
//! A branch is adopted only after its parent. If its volume was rolled back after the backup, the branches
//! that the rollbacks replaced are adopted with it, because they hold the volume's snapshots.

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

impl MetaState {
    fn adopt(&mut self, at: u64, adoption: Adoption, label: &VolumeLabel) -> Decision {
        check_volume_name(&label.name)?;
        let branch = adoption.new[0].0;
        let recorded = adoption.new[0].1.label.clone();
        let volume = adoption.replaced.as_ref().map(|(b, _)| self.branches[b].volume).unwrap_or_else(|| {
            self.header.last_volume += 1;
            VolumeId(self.header.last_volume)
        });
        self.place_volume(at, volume, Volume { name: label.name.clone(), branch, created_ms: at }, label);
        if let Some((old, reconstructed)) = adoption.replaced {
            self.install(at, old, reconstructed);
        }
        for (b, reconstructed) in adoption.new.into_iter().rev() {
            self.insert_found(at, b, volume, reconstructed);
        }
        self.announce(Fact::CompressionFound { volume, is_on: recorded.compression });
        self.correct_label(branch, &recorded);
        self.log_event(at, EventKind::Adopted { name: self.branch_name(branch), branch });
        Ok(AdminResponse::of(&v1::VolumeCreated { id: volume.0 }))
    }

    /// Reconstructs the branch and the ancestors that must be adopted with it, or explains why that is not
    /// possible yet.
    fn adoption(&self, branch: BranchId) -> Result<Adoption, AdminRefusal> {
        let unknown = |b: BranchId| !self.branches.contains_key(&b) && self.found_of(b).next().is_some();
        if !unknown(branch) {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Found, name: branch.to_string() });
        }
        let reconstructed = |b: BranchId| {
            let refuse =
                |w: Blocker| AdminRefusal::Frozen { name: b.to_string(), reason: self.describe_blocker(&w) };
            self.reconstruct(b).map_err(refuse)
        };
        if self.was_replaced_by_rollback(branch) {
            let reason = self.describe_blocker(&Blocker::RolledBack);
            return Err(AdminRefusal::Frozen { name: branch.to_string(), reason });
        }
        let mut new = vec![(branch, reconstructed(branch)?)];
        loop {
            let parent = new.last().and_then(|(b, found)| self.adopted_after(found).filter(|(p, _)| p < b));
            let Some((parent, _)) = parent else { return Ok(Adoption { new, replaced: None }) };
            if unknown(parent) {
                let found = reconstructed(parent)?;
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
                return Ok(Adoption { new, replaced: Some((parent, reconstructed(parent)?)) });
            } else {
                return self.check_not_frozen(parent).map(|()| Adoption { new, replaced: None });
            }
        }
    }

    /// Returns the view whose branch must be adopted before this one. That is its current parent, unless the
    /// branch that it replaced in a rollback still has snapshots.
    fn adopted_after(&self, found: &Reconstructed) -> Option<(BranchId, Generation)> {
        // While the parent's reconstruction is pending, the adoption must wait for its result.
        let replaced = found.parent.is_some_and(|(p, _)| {
            !self.is_installed(p)
                && self.was_replaced_by_rollback(p)
                && matches!(self.reconstruct(p), Ok(_) | Err(Blocker::Pending))
        });
        found.relink.filter(|_| !replaced).map_or(found.parent, |relink| relink.point())
    }

    /// Creates the rows of an adopted branch.
    fn insert_found(&mut self, at: u64, branch: BranchId, volume: VolumeId, found: Reconstructed) {
        let copies = u8::try_from(found.copies).unwrap_or(COPIES_MAX);
        let class = Class::of_copies(copies.clamp(1, COPIES_MAX));
        let parent = found.parent.filter(|(p, _)| *p < branch);
        let (level, parent_linked) = match parent {
            Some(_) if let Some(onto) = found.relink.and_then(|relink| relink.parent) => {
                (Some(onto), self.link_to_parent(onto.branch, onto.generation, onto.size).1)
            }
            Some((branch, generation)) if found.relink.is_some() => {
                (Some(Level { branch, generation, size: found.geometry.size }), false)
            }
            Some((p, g)) => self.link_to_parent(p, g, found.geometry.size),
            None => (None, false),
        };
        let new = Branch::new(volume, found.geometry, class, Epoch(0));
        let row = Branch { parent: level, parent_linked, phase: Phase::Ready.into(), clean: false, ..new };
        self.branches.insert(branch, row);
        self.bind_key(branch, found.label.key);
        self.chunks.insert(branch, Chunks::new(class.copies()));
        self.index.branches.insert((volume, branch));
        if let Some(level) = level.filter(|_| parent_linked) {
            self.index.forks.entry((level.branch, level.generation)).or_default().insert(branch);
            self.queue_retention_lists(level.branch);
            self.views_changed(level.branch);
        }
        self.install(at, branch, found);
    }

    /// Returns the parent view of an adopted branch, and whether that still exists to link to.
    fn link_to_parent(
        &mut self,
        parent: BranchId,
        generation: Generation,
        size: u64,
    ) -> (Option<Level>, bool) {
        let Some(row) = self.branches.get_mut(&parent) else {
            return (Some(Level { branch: parent, generation, size }), false);
        };
        if row.generation <= generation {
            row.generation = Generation(generation.0 + 1);
        }
        // Only the backup knows the size of a snapshot, and the parent may have shrunk since. Otherwise
        // assume the largest possible size; blocks that never existed read as zeroes.
        let max_size = size.min(u64::from(self.chunks[&parent].count()) * row.geometry.chunk_bytes());
        let restored = self.recovery().map_or(0, |r| r.restored_ms);
        let known = self.snapshots.get(&(parent, generation)).filter(|s| s.created_ms < restored);
        let size = known.map_or(max_size, |s| s.size);
        (Some(Level { branch: parent, generation, size }), true)
    }

    /// Returns an ancestor of a found branch that is neither in the metadata nor in any inventory. Only an
    /// administrator can know whether it was deleted or its nodes are still offline.
    pub(super) fn unreported_ancestor(&self, branch: BranchId) -> Option<BranchId> {
        let parent = |b: &BranchId| {
            let (parent, relink) = self.reported_link(*b);
            relink.map_or(parent, |relink| relink.point()).map(|p| p.0).filter(|p| p < b)
        };
        let ancestors = std::iter::successors(parent(&branch), parent);
        ancestors.take_while(|p| !self.branches.contains_key(p)).find(|p| self.found_of(*p).next().is_none())
    }

    /// Adopts a found branch if it is complete and the metadata is being rebuilt from the drives alone.
    pub(super) fn auto_adopt(&mut self, at: u64, branch: BranchId) {
        if !self.recovery().is_some_and(|r| r.from_drives) || self.unreported_ancestor(branch).is_some() {
            return;
        }
        let Ok(adoption) = self.adoption(branch) else { return };
        let label = adoption.new[0].1.label.clone();
        // A branch whose recorded name is invalid stays listed, and an administrator can adopt it under another one.
        let _ = self.adopt(at, adoption, &label);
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
            None => adoption.new[0].1.label.clone(),
        };
        let replaced = adoption.replaced.as_ref().map(|(b, _)| state.branches[b].volume);
        let holder = state.index.volume_names.get(&label.name).copied();
        if !label.in_trash && holder.is_some() && holder != replaced {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: label.name });
        }
        if name.is_some() && replaced.is_some() && holder != replaced {
            // The known volume cannot keep its name beside the new one, because its contents are gone.
            let reason =
                "this branch is the result of a rollback and must be adopted under its volume's name"
                    .to_owned();
            return Err(AdminRefusal::Frozen { name: label.name, reason });
        }
        let adopted = state.adopt(at, adoption, &label)?;
        state.work_on_backlog(at);
        Ok(adopted)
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
        state.check_not_frozen(branch)?;
        let clones = state.found_clones(branch, None);
        if !clones.is_empty() {
            return Err(AdminRefusal::HasClones { name: branch.to_string(), clones });
        }
        let name = state.found_label(branch).map(|label| label.name.clone());
        let Some(name) = name else {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Found, name: branch.to_string() });
        };
        state.discard_found(branch);
        state.log_event(at, EventKind::Discarded { name, branch });
        Ok(AdminResponse::Done)
    }
}
