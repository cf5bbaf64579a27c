//! The Raft commands of a rescue. All but the first do nothing once their job has ended.

use super::{check_no_rescue, pending_rescue};
use crate::core::branches::seal::commands::SnapshotOwner;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::features::projects;
use crate::features::protection::clones;
use crate::state::MetaState;
use crate::stored::{
    JobStarted, RescueChunks, RescueEnd, RescueJob, RescueRelease, RescueSeal, RescueStart, ViewId,
};
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::text::count;
use proto::{BranchId, Geometry, JobId};
use schema::rows::{JobRow, NewEvent};
use schema::v1::{EventKind, JobKind, JobState};
use std::collections::BTreeMap;

/// The label of a volume that goes on with its surviving blocks.
const INCONSISTENT: (&str, &str) = ("rescued", "not-crash-consistent");

fn is_pending(state: &MetaState, job: JobId) -> bool {
    pending_rescue(state).is_some_and(|(pending, _)| pending == job)
}

/// Returns the geometry with which the volume of a blocked branch goes on from `point`, which must exist.
///
/// Unlike a rollback, a rescue never shrinks a volume, because its guest's configuration still has the present size.
pub(super) fn rescued_geometry(state: &MetaState, branch: BranchId, point: ViewId) -> Geometry {
    let geometry = clones::rollback_geometry(state, branch, point.key());
    Geometry { size: geometry.size.max(state.branches()[&branch].geometry.size), ..geometry }
}

/// Ends the job because of an obstacle.
fn fail(state: &mut MetaState, at: u64, job: JobId, obstacle: &str) {
    let failure = Failure::new(ErrorCode::NOT_RESCUED, "The rescue has not finished")
        .cause(obstacle)
        .fix("remove the cause, and run: blockctl recovery rescue --dry-run");
    state.change_job(at, job, |row| {
        row.failure = Some(failure.into());
        row.set_state(JobState::Failed);
    });
}

impl Apply for RescueStart {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        check_no_rescue(state)?;
        if self
            .branches
            .iter()
            .any(|branch| !state.branches().contains_key(branch) || state.is_frozen(*branch))
        {
            let failure =
                Failure::new(ErrorCode::RESCUE_PLAN_CHANGED, "A volume of the rescue has been erased");
            return Err(failure.fix("run the command again").into());
        }

        for &branch in &self.branches {
            state.block_for_rescue(at, branch, self.mixed.contains(&branch));
        }
        state.mark_views_incomplete(at, &self.incomplete);
        for &drive in &self.drives {
            state.record_lost_flushes(at, drive);
        }

        // The mark comes first, so that no interruption can leave such a volume without it.
        for &volume in &self.inconsistent {
            let Some(name) = state.any_volume(volume).map(|row| row.name.clone()) else { continue };
            projects::add_label(state, volume, INCONSISTENT);
            let text =
                format!("Volume {name} goes on with its surviving blocks, which are not crash-consistent");
            state.log_event(at, NewEvent::warning(EventKind::BlocksLost, &text).about(&name));
        }

        let work = RescueJob { fingerprint: self.fingerprint };
        let job = state.add_job(at, JobRow::new(JobKind::Rescue, "cluster".into(), &work));
        Ok(AdminResponse::of(&JobStarted { job }))
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        Some(format!("the rescue of {} ({})", count(self.branches.len(), "volume"), self.reason))
    }

    fn audit_text(&self) -> (String, String) {
        ("cluster".to_owned(), format!("reason={}", self.reason))
    }
}

impl Apply for RescueChunks {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        if !is_pending(state, self.job) {
            return false;
        }

        // A branch that has been erased meanwhile is no longer blocked.
        let name = state.branch_name(self.branch);
        if state.is_being_rescued(self.branch) && !state.set_aside(at, self.branch, &self.choices) {
            fail(state, at, self.job, &format!("a chosen copy of volume {name} has left its chunk"));
        } else {
            state
                .change_job(at, self.job, |row| row.message = "choosing and repairing the copies".to_owned());
        }
        true
    }
}

impl Apply for RescueSeal {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let branch = self.item.branch;
        if !is_pending(state, self.job) || !state.is_being_rescued(branch) {
            return false;
        }

        // The block refuses every other snapshot. No quota applies, because the volume could not be used otherwise.
        let items = std::slice::from_ref(&self.item);
        let has_begun = state.seal_for_rescue(branch, |state| {
            state.begin_seal(at, items, &BTreeMap::new(), 0, SnapshotOwner::Rollback).is_ok()
        });
        state.change_job(at, self.job, |row| row.message = "switching the volumes".to_owned());
        has_begun
    }
}

impl Apply for RescueRelease {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let RescueRelease { job, branch, .. } = *self;
        if !is_pending(state, job) || !state.is_being_rescued(branch) {
            return false;
        }
        let Some((point, plan)) = self.point.zip(self.plan.as_ref()) else {
            state.end_rescue(branch);
            return true;
        };

        // Unlike a rollback, this does not wait for guests and publications to let go. They have been fenced.
        if !state.is_live(branch) || !state.snapshots().contains_key(&point.key()) {
            return false;
        }
        let geometry = rescued_geometry(state, branch, point);
        if clones::check_replacement(state, branch, geometry, plan).is_err() {
            return false;
        }
        state.end_rescue(branch);
        clones::replace_by_clone(state, at, branch, point.key(), geometry, plan);
        true
    }
}

impl Apply for RescueEnd {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        if !is_pending(state, self.job) {
            return false;
        }
        match &self.obstacle {
            Some(obstacle) => fail(state, at, self.job, obstacle),
            None => state.change_job(at, self.job, |row| {
                row.message = "The rescued volumes can be opened".to_owned();
                row.set_state(JobState::Done);
            }),
        }
        true
    }
}
