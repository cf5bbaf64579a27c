//! Commands that delete, rename and grow volumes, and accept the loss of unflushed writes.

use super::trash::commands::erase_volume;
use crate::core::branches::verbs::no_volume;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::{check_size, check_volume_name};
use crate::core::sessions::in_use::Part;
use crate::features::projects;
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{LossAccept, LossAcceptAll, Phase, VolumeDelete, VolumeRename, VolumeResize};
use errors::{ErrorCode, Failure};
use proto::{BranchId, Geometry, VolumeId};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1::{HoldKind, JobState, LossesAccepted};

/// The maximum number of names listed in a refusal.
const NAMES_SHOWN_MAX: usize = 10;

/// Accepts the loss of unflushed writes. The acceptance lasts until the next session has opened, whether
/// or not that session needed it.
impl Apply for LossAccept {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let volume = state.any_volume(self.volume).ok_or_else(|| no_volume(self.volume))?;
        let name = volume.name.clone();
        for branch in &self.branches {
            state.check_not_frozen(*branch)?;
        }
        for branch in &self.branches {
            state.set_loss_accepted(*branch, true);
        }
        state.log_event(at, EventKind::LossAccepted { name, reason: self.reason.clone() });
        Ok(AdminResponse::Done)
    }
}

impl Apply for LossAcceptAll {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let mut volumes = Vec::new();
        for &branch in &self.branches {
            // A volume that was deleted or frozen meanwhile must not hold up the others.
            if state.branches().contains_key(&branch) && state.check_not_frozen(branch).is_ok() {
                let name = state.branch_name(branch);
                state.set_loss_accepted(branch, true);
                state.log_event(
                    at,
                    EventKind::LossAccepted { name: name.clone(), reason: self.reason.clone() },
                );
                volumes.push(name);
            }
        }
        Ok(AdminResponse::of(&LossesAccepted { volumes }))
    }
}

impl Apply for VolumeDelete {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        if self.force.is_some() { HoldRule::Free } else { HoldRule::BetweenJobs(self.volume) }
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let id = self.volume;
        let branch = check_delete(state, at, id, self.force.as_ref(), self.with_snapshots, false)?;
        state.check_inventory_complete(id)?;
        let name = state.remove_volume(id).name;
        state.end_job(at, branch, JobState::Aborted);
        erase_volume(state, at, id, branch, &name);
        state.log_event(at, EventKind::VolumeDeleted { name, forced: self.force.clone() });
        Ok(AdminResponse::Done)
    }
}

/// Checks that the volume can be deleted now, and returns its branch.
pub fn check_delete(
    state: &MetaState,
    at: u64,
    id: VolumeId,
    force: Option<&String>,
    with_snapshots: bool,
    allow_clones: bool,
) -> Result<BranchId, AdminRefusal> {
    let volume = state.live_volume(id)?;
    if force.is_none() {
        // The refusal of a deletion also mentions `--force`.
        state.check_unused(id, Part::Whole).map_err(|refusal| match refusal {
            AdminRefusal::InUse { name, node, node_name, epoch } => {
                AdminRefusal::Attached { name, node, node_name, epoch }
            }
            other => other,
        })?;
    }
    check_snapshots_allow_delete(state, at, id, with_snapshots, allow_clones)?;
    Ok(volume.branch)
}

/// Refuses the deletion of a volume that has a protected snapshot, or has clones or snapshots that the
/// flags do not allow.
fn check_snapshots_allow_delete(
    state: &MetaState,
    at: u64,
    volume: VolumeId,
    with_snapshots: bool,
    allow_clones: bool,
) -> Result<(), AdminRefusal> {
    let name = || state.volumes()[&volume].name.clone();
    if let Some((s, until_ms)) = state.longest_protection(at, volume) {
        let full_name = format!("{}@{}", name(), s.name);
        return Err(AdminRefusal::Protected { name: full_name, until_ms });
    }
    // This includes clones whose fork point has no snapshot.
    let clones = if allow_clones { vec![] } else { state.clones_of_volume(volume) };
    if !clones.is_empty() {
        return Err(AdminRefusal::HasClones { name: name(), clones });
    }
    if with_snapshots {
        return Ok(());
    }
    let (count, snapshots) = state.wanted_snapshots(volume, NAMES_SHOWN_MAX);
    if count > 0 {
        let name = name();
        let message = match count {
            1 => format!("Volume {name} has a snapshot"),
            _ => format!("Volume {name} has {count} snapshots"),
        };
        let cause = format!(
            "snapshots: {}{}",
            snapshots.join(", "),
            if count > snapshots.len() as u64 { ", ..." } else { "" }
        );
        let failure = Failure::new(ErrorCode::HAS_SNAPSHOTS, message)
            .cause(cause)
            .fix(format!("delete them, or: blockctl volume delete {name} --with-snapshots"));
        return Err(failure.into());
    }
    Ok(())
}

impl Apply for VolumeRename {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Never(self.volume)
    }

    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        projects::check_share_arrival(view.state, self.volume, &self.to)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let VolumeRename { volume: id, ref from, ref to } = *self;
        projects::check_rename(state, id, to)?;
        check_volume_name(to)?;
        let volume = state.live_volume(id)?;
        if volume.name != *from {
            return Err(AdminRefusal::Changed { name: volume.name.clone() });
        }
        if state.index().volume_names.contains_key(to) {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: to.clone() });
        }
        let name = from.clone();
        let branch = volume.branch;
        state.check_not_frozen(branch)?;
        let row = &state.branches()[&branch];
        // NBD clients reconnect by name, so a guest would lose its disk or get the name's next owner.
        state.check_unused(id, Part::Contents)?;
        // A holder knows the volume by its name.
        state.check_not_held(id)?;
        // Drives without replica records would not store the new label.
        if row.phase() == Phase::Creating {
            return Err(AdminRefusal::NotReady { name });
        }
        state.rename_volume(id, to);
        projects::catalog_renamed(state, from, to);
        state.restart_age(id);
        state.log_event(at, EventKind::VolumeRenamed { from: from.clone(), to: to.clone() });
        Ok(AdminResponse::Done)
    }
}

/// Grows a volume. The current session creates the records of the new chunks. If there is none, the
/// planner assigns one.
impl Apply for VolumeResize {
    type Output = Decision;

    fn hold(&self, state: &MetaState) -> HoldRule {
        // A recall keeps the new size, but the next update of a standby would undo it.
        let is_cold = state.hold(self.volume).is_some_and(|hold| hold.kind() == HoldKind::Cold);
        if is_cold { HoldRule::BetweenJobs(self.volume) } else { HoldRule::Never(self.volume) }
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let VolumeResize { volume: id, from, to, ref plan } = *self;
        projects::check_growth(state, id, to)?;
        check_size(to)?;
        let volume = state.live_volume(id)?;
        let name = volume.name.clone();
        let branch = volume.branch;
        let row = &state.branches()[&branch];
        if row.geometry.size != from {
            return Err(AdminRefusal::Changed { name });
        }
        if row.phase() != Phase::Ready {
            return Err(AdminRefusal::NotReady { name });
        }
        if to < from {
            return Err(AdminRefusal::Shrink { name, size: from, to });
        }
        state.check_not_shrinking(branch)?;
        state.check_not_frozen(branch)?;
        if to == from {
            return Ok(AdminResponse::Done);
        }
        // Chunks that remain from before a shrink are reused.
        let old_chunks = state.chunks(branch).expect("every branch has its chunks").count();
        let geometry = Geometry { size: to, ..row.geometry };
        let added = geometry.chunks().saturating_sub(old_chunks);
        state.check_plan(plan, added, row.class.copies())?;
        state.check_plan_in(plan, &state.placement(id))?;
        state.grow_branch(at, branch, to, plan);
        state.log_event(at, EventKind::VolumeResized { name, from, to });
        Ok(AdminResponse::Done)
    }
}
