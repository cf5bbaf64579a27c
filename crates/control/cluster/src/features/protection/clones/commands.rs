//! Clones and rollback. Both create a branch that reads its unwritten blocks from a snapshot.
//!
//! No data is copied. The new branch's parent link retains the parent's generation (`core/branches/retention.rs`), even
//! if the snapshot's row is removed.
//!
//! Cloning the current contents of a volume takes two commands. `ForkPoint` takes a hidden snapshot, and
//! `VolumeCreate` replaces that snapshot with the parent link.
//!
//! A rollback is a clone that takes over the volume. The old branch keeps the snapshots. Its generation is
//! incremented, so that the contents of its last head are no longer retained.
//!
//! See `docs/internals/consistency.md#clones`.

use crate::core::branches::seal::commands::{SNAPSHOTS_MAX, SnapshotOwner};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_name;
use crate::core::placement::new_chunks::Plan;
use crate::features::volumes::{Sources, sealed_point, set_hold};
use crate::features::{keys, projects};
use crate::state::MetaState;
use crate::stored::{
    Branch, ForkPoint, ForkPointDrop, Phase, Rollback, SnapshotItem, SnapshotState, SnapshotsStarted, ViewId,
};
use proto::{BranchId, Generation, Geometry, Level, VolumeId};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1::{HoldKind, SnapshotPurpose};
use std::collections::BTreeMap;

type Point = (BranchId, Generation);

/// Returns the name of a hidden snapshot. It is not a valid user name, so it cannot collide with one.
pub(crate) fn hidden_name(id: u128) -> String {
    format!("~{id:032x}")
}

impl Apply for ForkPoint {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Never(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let ForkPoint { volume, branch, generation, id, ref name } = *self;
        if let Some(name) = name {
            check_name(name)?;
            state.check_snapshot_with_features(volume, SnapshotPurpose::Safety)?;
        }
        let item =
            SnapshotItem { volume, branch, name: name.clone().unwrap_or_else(|| hidden_name(id.0)), id };
        state.check_item(&item)?;
        if state.branches()[&branch].generation != generation {
            return Err(AdminRefusal::Changed { name: state.volumes()[&volume].name.clone() });
        }
        let owner = if name.is_none() { SnapshotOwner::ForkPoint } else { SnapshotOwner::Rollback };
        state.begin_seal(at, &[item], &BTreeMap::new(), 0, owner)
    }
}

impl Apply for ForkPointDrop {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        let ForkPointDrop { branch, generation } = *self;
        let row = state.snapshots().get(&(branch, generation));
        if !row.is_some_and(|s| s.is_fork_point() && s.state() == SnapshotState::Sealed) {
            return false;
        }
        state.remove_snapshot(branch, generation);
        state.queue_retention_lists(branch);
        state.views_changed(branch);
        state.erase_if_unreferenced(branch);
        true
    }
}

/// Checks that the volume still points at branch `expected` and can be rolled back to `point` now.
pub fn check_rollback(
    state: &MetaState,
    volume: VolumeId,
    expected: BranchId,
    point: Point,
) -> Result<(), AdminRefusal> {
    let row = state.live_volume(volume)?;
    let name = || row.name.clone();
    if row.branch != expected {
        return Err(AdminRefusal::Changed { name: name() });
    }
    let source = sealed_point(state, point, Sources::Live)?;
    if source.volume != volume || source.is_fork_point() {
        let name = state.snapshot_name(point.0, point.1);
        return Err(AdminRefusal::NotFound { noun: ObjectKind::Snapshot, name });
    }
    state.check_not_frozen(expected)?;
    let branch = &state.branches()[&expected];
    state.check_replaceable(expected)?;
    if branch.phase() != Phase::Ready {
        return Err(AdminRefusal::NotReady { name: name() });
    }
    if branch.sealing.is_some() {
        return Err(AdminRefusal::SealBusy { name: name() });
    }
    if branch.generation.0 == u32::MAX {
        return Err(AdminRefusal::TooManySnapshots { name: name(), max: SNAPSHOTS_MAX as u64 });
    }
    Ok(())
}

/// Checks that the safety snapshot, if any, still equals the volume: no session was opened since it was
/// sealed.
pub(crate) fn check_safety(
    state: &MetaState,
    volume: VolumeId,
    expected: BranchId,
    safety: Option<Generation>,
) -> Result<(), AdminRefusal> {
    let Some(generation) = safety else { return Ok(()) };
    let epoch = state.branches().get(&expected).map(|b| b.epoch);
    let row = state.snapshots().get(&(expected, generation)).filter(|s| s.state() == SnapshotState::Sealed);
    // A caller can give a manual snapshot the expected name and ID, and could delete that one afterwards.
    if row.is_some_and(|s| s.purpose() == SnapshotPurpose::Safety && Some(s.sealed_in) == epoch) {
        return Ok(());
    }
    Err(AdminRefusal::Changed { name: state.live_name(volume)? })
}

/// Returns the geometry with which the volume of branch `old` returns to `point`, which must exist.
pub(crate) fn rollback_geometry(state: &MetaState, old: BranchId, point: Point) -> Geometry {
    Geometry {
        size: state.snapshots()[&point].size,
        chunk_shift: state.branches()[&old].geometry.chunk_shift,
    }
}

/// Checks the placement of the branch that replaces `old`.
pub(crate) fn check_replacement(
    state: &MetaState,
    old: BranchId,
    geometry: Geometry,
    plan: &Plan,
) -> Result<(), AdminRefusal> {
    let row = &state.branches()[&old];
    state.check_plan(plan, geometry.chunks(), row.class.copies())?;
    state.check_plan_in(plan, &state.placement(row.volume))
}

impl Rollback {
    /// Returns whether the rollback discards the remains of an interrupted import, which must not become a snapshot. An
    /// import that is still writing has the volume open, and so prevents any rollback.
    fn ends_import(&self, state: &MetaState) -> bool {
        self.safety.is_none()
            && state.hold(self.volume).is_some_and(|hold| hold.kind() == HoldKind::Importing)
    }
}

impl Apply for Rollback {
    type Output = Decision;

    fn hold(&self, state: &MetaState) -> HoldRule {
        if self.ends_import(state) { HoldRule::Free } else { HoldRule::Never(self.volume) }
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let point = (self.branch, self.generation);
        // The volume may have been shrunk since the snapshot.
        if let Some(snapshot) = state.snapshots().get(&point) {
            projects::check_growth(state, self.volume, snapshot.size)?;
        }
        check_safety(state, self.volume, self.current_branch, self.safety)?;
        apply_rollback(state, at, self.volume, self.current_branch, point, &self.plan)?;
        if self.ends_import(state) {
            set_hold(state, at, self.volume, None);
        }
        let Some(generation) = self.safety else { return Ok(AdminResponse::Done) };
        let views = vec![ViewId { branch: self.current_branch, generation }];
        Ok(AdminResponse::of(&SnapshotsStarted { views }))
    }
}

/// Replaces the branch `old` by a clone of `point`. The caller has checked the quotas and the safety snapshot.
pub(crate) fn apply_rollback(
    state: &mut MetaState,
    at: u64,
    volume: VolumeId,
    old: BranchId,
    point: Point,
    plan: &Plan,
) -> Decision {
    check_rollback(state, volume, old, point)?;
    let geometry = rollback_geometry(state, old, point);
    check_replacement(state, old, geometry, plan)?;
    replace_by_clone(state, at, old, point, geometry, plan);
    Ok(AdminResponse::Done)
}

/// Points the live volume of branch `old` at a new clone of `point`. The plan has passed [`check_replacement`].
pub(crate) fn replace_by_clone(
    state: &mut MetaState,
    at: u64,
    old: BranchId,
    point: Point,
    geometry: Geometry,
    plan: &Plan,
) {
    let Branch { volume, class, .. } = state.branches()[&old];
    let level = Level { branch: point.0, generation: point.1, size: state.snapshots()[&point].size };
    let key = keys::key_of_volume(state, volume);
    let new = state.add_branch(at, volume, geometry, class, Some(level), plan);
    state.bind_key(new, key);
    state.replace_branch(at, volume, new);
    state.restart_age(volume);
    let name = state.branch_name(new);
    let to = state.snapshot_name(point.0, point.1);
    state.log_event(at, EventKind::RolledBack { name, to });
    state.assign_creator(at, new, plan);
}
