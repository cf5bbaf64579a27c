//! `volume set`: changes the number of copies of a volume, and the minimum for writes, while it is in use.
//!
//! The command only records the new class. The planner then adds replicas or marks surplus ones as leaving,
//! and the session resyncs or removes them.
//!
//! A volume whose number of copies is *automatic* gets the same change from the planner when nodes arrive. The planner
//! raises each branch by itself, because the parents of clones may be in the trash.
//!
//! # Invariants
//!
//! - A change applies to all branches of the volume, so snapshots from before a rollback follow it.
//! - Lowering the copies never leaves a clone's inherited data with fewer copies than the clone has.
//! - `min_in_force` never exceeds the class's `min_in_sync`, and rises only while every chunk meets it.

use crate::core::branches::rows::{Class, ClassChange, Phase};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::commands::validate::check_copies;
use crate::core::membership::rows::Drive;
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use proto::limits::COPIES_DEFAULT;
use proto::{BranchId, ChunkIndex, Configuration, NodeId, VolumeId};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;
use std::collections::BTreeSet;

impl MetaState {
    pub(crate) fn apply_volume_set(&mut self, at: u64, id: VolumeId, change: ClassChange) -> Decision {
        let volume = self.live_volume(id)?;
        let name = volume.name.clone();
        let row = &self.branches[&volume.branch];
        let old = row.class;
        let class = row.class.with(change);
        check_copies(class.copies, class.min_in_sync)?;
        let mut branches: Vec<BranchId> = self.branches_of(id).collect();
        branches.iter().try_for_each(|branch| self.check_not_frozen(*branch))?;
        branches.retain(|branch| self.branches[branch].class != class);
        if branches.is_empty() {
            return Ok(AdminResponse::Done);
        }
        // A pending placement was planned for the old number of copies.
        if row.phase != Phase::Ready {
            return Err(AdminRefusal::NotReady { name });
        }
        if class.copies > old.copies {
            self.check_placement(&self.placement(id), class.copies)?;
        } else if class.copies < old.copies {
            self.check_clones_allow(id, &name, class.copies)?;
        }
        for branch in branches {
            self.set_class(branch, class);
            self.update_branch_health(at, branch);
        }
        let Class { copies, min_in_sync, .. } = class;
        self.log_event(at, EventKind::VolumeClassChanged { name, copies, min_in_sync });
        Ok(AdminResponse::Done)
    }

    pub(crate) fn apply_copies_raise(&mut self, at: u64, branch: BranchId) -> bool {
        let Some(copies) = self.raised_copies(branch) else { return false };
        let class = self.branches[&branch].class.adjusted_to(copies);
        self.set_class(branch, class);
        self.update_branch_health(at, branch);
        let name = self.branch_name(branch);
        let min_in_sync = class.min_in_sync;
        self.log_event(at, EventKind::VolumeClassChanged { name, copies, min_in_sync });
        true
    }

    /// Returns the branch's new number of copies if that is automatic and can be raised now.
    pub fn raised_copies(&self, branch: BranchId) -> Option<u8> {
        let row = self.branches.get(&branch)?;
        let may_change = row.class.awaits_nodes() && row.phase == Phase::Ready && !self.is_frozen(branch);
        may_change
            .then(|| self.automatic_copies_in(&self.placement(row.volume)))
            .filter(|copies| *copies > row.class.copies)
    }

    /// Returns the most automatic copies that any placement can have.
    pub fn automatic_copies(&self) -> u8 {
        u8::try_from(self.storage_nodes().len()).unwrap_or(u8::MAX).clamp(1, COPIES_DEFAULT)
    }

    /// Returns the nodes that can hold a replica. Nodes that are down count, because they get theirs when they
    /// return.
    fn storage_nodes(&self) -> BTreeSet<NodeId> {
        self.drives.values().filter(|drive| self.is_in_service(drive)).map(|drive| drive.node).collect()
    }

    /// Returns whether the drive is meant to receive replicas, even if it is down or full at present.
    pub fn is_in_service(&self, drive: &Drive) -> bool {
        let node_in_service = self.nodes.get(&drive.node).is_some_and(|node| !node.drain);
        node_in_service && !drive.retired && !drive.rolled_back && !drive.mounts.is_empty()
    }

    /// Checks that no other volume with more than `copies` copies reads from this one.
    fn check_clones_allow(&self, volume: VolumeId, name: &str, copies: u8) -> Result<(), AdminRefusal> {
        let depends = |b| self.levels_below(b).iter().any(|l| self.branches[&l.branch].volume == volume);
        let clones =
            self.branches.iter().filter(|(_, row)| row.volume != volume && row.class.copies > copies);
        let clones: Vec<String> =
            clones.filter(|(b, _)| depends(**b)).map(|(b, _)| self.branch_name(*b)).collect();
        if clones.is_empty() {
            return Ok(());
        }
        Err(AdminRefusal::ClonesNeedCopies { name: name.to_owned(), copies, clones })
    }

    /// Returns the lowest number of copies among the branches that this one reads from, if there are any.
    pub fn inherited_copies(&self, branch: BranchId) -> Option<u8> {
        self.levels_below(branch).iter().map(|level| self.branches[&level.branch].class.copies).min()
    }

    /// Replaces the class of one branch. The caller must call `update_branch_health` afterwards.
    pub(crate) fn set_class(&mut self, branch: BranchId, class: Class) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        row.class = class;
        row.min_in_force = row.min_in_force.min(class.min_in_sync);
        let chunks = self.chunks.get_mut(&branch).expect("every branch has chunks");
        self.index.layouts.remove_branch(branch);
        chunks.set_copies(class.copies);
        self.index.layouts.add(branch, chunks.layouts());
        self.settings_changed(branch);
    }

    /// Puts a raised `min_in_sync` into force once that blocks no write.
    pub(super) fn enforce_minimum_if_met(&mut self, branch: BranchId) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let minimum = row.class.min_in_sync;
        let meets = |config: Configuration| {
            let nodes: BTreeSet<NodeId> = config.in_sync().map(|member| member.location.node).collect();
            config.number.0 > 0 && nodes.len() >= usize::from(minimum)
        };
        if row.min_in_force < minimum
            && self.index.layouts.of(branch).all(|(layout, _)| meets(layout.example()))
        {
            row.min_in_force = minimum;
            self.settings_changed(branch);
        }
    }

    fn settings_changed(&mut self, branch: BranchId) {
        self.branches.get_mut(&branch).expect("the caller looked it up").settings_revision += 1;
        self.mark_dirty(Key::Branch(branch));
        // The session receives the settings with the response to any lookup.
        self.record_change(Change::Chunks(branch, vec![ChunkIndex(0)]));
    }
}
