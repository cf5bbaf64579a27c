//! `volume set`: changes the number of copies of a volume, and the minimum for writes, while it is in use. The
//! same command edits its properties and labels, which `features/projects` stores.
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

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_copies;
use crate::features::projects;
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{ClassChange, CopiesRaise, Phase, VolumeSet};
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::{BranchId, VolumeId};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;

impl Apply for VolumeSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::BetweenJobs(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let (entry, change) = projects::edited_settings(state, at, self)?;
        // This is the last step that can fail.
        if change != ClassChange::default() {
            change_class(state, at, self.volume, change)?;
        }
        projects::catalog_edited(state, at, self, entry);
        Ok(AdminResponse::Done)
    }

    fn level(&self) -> FeatureLevel {
        projects::level_of(self.edits.iter().map(|edit| edit.property))
    }

    /// Refuses fewer copies while the nodes cannot read replicas back. Nothing would read the replica that stays, so a
    /// bad sector on it would be noticed only after the others have been erased.
    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        let state = view.state;
        if state.level() >= FeatureLevel::V0_4 {
            return Ok(());
        }
        let volume = state.live_volume(self.volume)?;
        let (_, change) = projects::edited_settings(state, state.header().clock.wall_ms(), self)?;
        let old = state.branches()[&volume.branch].class;
        if old.with(change).copies() >= old.copies() {
            return Ok(());
        }

        let message =
            format!("Cannot lower the copies of volume {} before the upgrade is finished", volume.name);
        let failure = Failure::new(ErrorCode::FEATURE_LEVEL_TOO_LOW, message)
            .cause("the hosts cannot yet check that the remaining copies are intact")
            .fix("finish the upgrade, and try again");
        Err(failure.into())
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

fn change_class(
    state: &mut MetaState,
    at: u64,
    id: VolumeId,
    change: ClassChange,
) -> Result<(), AdminRefusal> {
    let volume = state.live_volume(id)?;
    let name = volume.name.clone();
    let row = &state.branches()[&volume.branch];
    let old = row.class;
    let class = row.class.with(change);
    let copies = class.copies();
    let min_in_sync = class.min_in_sync();
    check_copies(copies, min_in_sync)?;
    let mut branches: Vec<BranchId> = state.branches_of(id).collect();
    branches.iter().try_for_each(|branch| state.check_not_frozen(*branch))?;
    branches.retain(|branch| state.branches()[branch].class != class);
    if branches.is_empty() {
        return Ok(());
    }
    // A pending placement was planned for the old number of copies.
    if row.phase() != Phase::Ready {
        return Err(AdminRefusal::NotReady { name });
    }
    if copies > old.copies() {
        state.check_placement(&state.placement(id), copies)?;
    } else if copies < old.copies() {
        check_clones_allow(state, id, &name, copies)?;
    }
    for branch in branches {
        state.set_class(branch, class);
        state.update_branch_health(at, branch);
    }
    state.log_event(at, EventKind::VolumeClassChanged { name, copies, min_in_sync });
    Ok(())
}

impl Apply for CopiesRaise {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let branch = self.branch;
        let Some(copies) = state.raised_copies(branch) else { return false };
        let class = state.branches()[&branch].class.adjusted_to(copies);
        state.set_class(branch, class);
        state.update_branch_health(at, branch);
        let name = state.branch_name(branch);
        let min_in_sync = class.min_in_sync();
        state.log_event(at, EventKind::VolumeClassChanged { name, copies, min_in_sync });
        true
    }
}

/// Checks that no other volume with more than `copies` copies reads from this one.
fn check_clones_allow(
    state: &MetaState,
    volume: VolumeId,
    name: &str,
    copies: u8,
) -> Result<(), AdminRefusal> {
    let depends = |b| state.levels_below(b).iter().any(|l| state.branches()[&l.branch].volume == volume);
    let clones =
        state.branches().iter().filter(|(_, row)| row.volume != volume && row.class.copies() > copies);
    let clones: Vec<_> = clones.filter(|(b, _)| depends(**b)).map(|(b, _)| state.relative(*b)).collect();
    if clones.is_empty() {
        return Ok(());
    }
    Err(AdminRefusal::ClonesNeedCopies { name: name.to_owned(), copies, clones })
}

/// Returns the lowest number of copies among the branches that this one reads from, if there are any.
pub fn inherited_copies(state: &MetaState, branch: BranchId) -> Option<u8> {
    state.levels_below(branch).iter().map(|level| state.branches()[&level.branch].class.copies()).min()
}
