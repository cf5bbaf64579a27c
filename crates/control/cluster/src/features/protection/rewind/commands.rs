//! The rewind history: a hidden snapshot, called a *point*, for every minute with changes. The leader decides when
//! points are recorded, extended and dropped (`recorder.rs`). See `docs/design/protection.md#rewind`.
//!
//! # Invariants
//!
//! - A sealed point holds the volume's state of an instant in the first [`SEALED_WITHIN_MS`] of each of its minutes.
//! - Points with the same `group` are from one instant, in each minute that they share.
//! - Recording and expiry log no events, and no quota counts points.

use super::View;
use crate::core::branches::seal::commands::{GROUP_MAX, SnapshotOwner};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::features::projects;
use crate::features::protection::{clones, guests, plans};
use crate::state::MetaState;
use crate::stored::{
    HistoryDrop, HistoryExtend, HistoryRecord, IdlePoint, Rewind, RewindItem, RewindPoint, SnapshotItem,
    SnapshotState, SnapshotsStarted, ViewId,
};
use proto::text::format_minute;
use proto::{BranchId, Geometry, SnapshotId, VolumeId};
use schedule::calendar::MINUTE;
use schema::event::EventKind;
use schema::refusal::AdminRefusal;
use std::collections::{BTreeMap, BTreeSet};

/// A point is discarded unless it is sealed this soon after the start of its minute. After an outage of metad, a seal
/// could otherwise capture a much later state.
pub const SEALED_WITHIN_MS: u64 = 20_000;

/// The most points that the leader extends or drops with one command. It holds at least one group.
pub const POINTS_PER_COMMAND: usize = 2 * GROUP_MAX;

/// Returns for how many milliseconds the volume's plan keeps each minute, or 0 if it records none.
pub fn rewind_window_ms(state: &MetaState, volume: VolumeId) -> u64 {
    plans::assignment(state, volume).map_or(0, |row| row.window_ms)
}

/// Returns the sealed points of a volume, including those from before a rollback, oldest first.
pub fn history(
    state: &MetaState,
    volume: VolumeId,
) -> impl DoubleEndedIterator<Item = (View, RewindPoint)> + '_ {
    state.branches_of(volume).flat_map(move |branch| state.points_of(branch))
}

/// Returns the start of the minute that was recorded last.
pub fn last_minute(state: &MetaState, volume: VolumeId) -> Option<u64> {
    history(state, volume).next_back().map(|(_, point)| point.last_ms)
}

/// Returns the points that may be dropped, oldest first. After a restore of the metadata, a point may be all that
/// retains the parent of a clone which has not been adopted yet.
pub fn droppable_history(
    state: &MetaState,
    volume: VolumeId,
) -> impl Iterator<Item = (View, RewindPoint)> + '_ {
    let may_drop = may_drop_history(state, volume);
    history(state, volume)
        .take_while(move |_| may_drop)
        .filter(move |(view, _)| state.found_forks(view.0, Some(view.1)).is_empty())
}

fn may_drop_history(state: &MetaState, volume: VolumeId) -> bool {
    !state.is_paused() && !state.has_frozen(volume)
}

/// The newest command's clock decides, because the command that is being applied may have been delayed.
fn is_start_of(state: &MetaState, minute_ms: u64) -> bool {
    state.header().clock.wall_ms().checked_sub(minute_ms).is_some_and(|late| late < SEALED_WITHIN_MS)
}

impl Apply for HistoryRecord {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // `begin_seal` checks the hold of each volume.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let minute_ms = self.minute_ms;
        let item = |&ViewId { branch, generation: head }: &ViewId| {
            let volume = state.branches().get(&branch).filter(|row| row.generation == head)?.volume;
            let is_due = is_start_of(state, minute_ms) && last_minute(state, volume) != Some(minute_ms);
            is_due.then(|| SnapshotItem {
                volume,
                branch,
                name: format_minute(minute_ms),
                id: SnapshotId(state.applied().0.into()),
            })
        };
        let Some(items) = self.heads.iter().map(item).collect::<Option<Vec<_>>>() else { return false };
        state.begin_seal(at, &items, &BTreeMap::new(), 0, SnapshotOwner::History(minute_ms)).is_ok()
    }
}

/// Returns the newest points of a group's branches, if they could stand for this minute too unless the volumes
/// were written.
pub(super) fn extensible_points(
    state: &MetaState,
    branches: impl Iterator<Item = BranchId>,
    minute_ms: u64,
) -> Option<Vec<View>> {
    let newest = |branch| {
        let row = state.branches().get(&branch)?;
        let (view, point) = state.points_of(branch).next_back()?;
        let is_recorded = state.is_live(branch) && state.hold(row.volume).is_none();
        // A point never spans a minute that was not confirmed in its own time.
        let is_adjacent = point.last_ms + MINUTE == minute_ms;
        let has_same_size = state.snapshots()[&view].size == row.geometry.size;
        (is_recorded && is_adjacent && has_same_size && has_same_configuration(state, row.volume, view))
            .then_some(view)
    };
    branches.map(newest).collect::<Option<Vec<_>>>().filter(|views| are_one_instant(state, views))
}

/// Returns whether a point still has the present configuration of its guest in Proxmox VE.
fn has_same_configuration(state: &MetaState, volume: VolumeId, point: View) -> bool {
    let then = guests::record_at(state, volume, point).map(|(number, _)| number);
    let now = guests::latest_record(state, volume).map(|(number, _)| number);
    // A disk that has left its guest still has a latest record, but no new point would get it.
    then == now || plans::guest_of(state, volume).is_none_or(|guest| guest.owner.is_none())
}

/// Returns whether the confirmation is that of the branch's newest session. Without a confirmation, no session may
/// have existed since the point's seal began.
pub(super) fn is_idle(state: &MetaState, idle: IdlePoint) -> bool {
    let Some(point) = state.snapshots().get(&idle.view.key()).and_then(|row| row.rewind) else {
        return false;
    };
    idle.confirmed_in.or(point.detached_in) == Some(state.branches()[&idle.view.branch].epoch)
}

impl Apply for HistoryExtend {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // A held volume must stop only its own group, so `extensible_points` checks the holds.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        let minute_ms = self.minute_ms;
        if !is_start_of(state, minute_ms) {
            return false;
        }
        let uptime_ms = state.uptime_ms();
        let mut has_extended = false;
        for group in &self.groups {
            let views = Vec::from_iter(group.points.iter().map(|idle| idle.view.key()));
            let newest = extensible_points(state, views.iter().map(|view| view.0), minute_ms);
            if newest.as_ref() != Some(&views) || !group.points.iter().all(|idle| is_idle(state, *idle)) {
                continue;
            }
            for view in views {
                state.change_point(view, |point| RewindPoint { last_ms: minute_ms, uptime_ms, ..point });
                has_extended = true;
            }
        }
        has_extended
    }
}

/// Returns whether these snapshots were sealed together. A single one always was.
pub fn are_one_instant(state: &MetaState, views: &[View]) -> bool {
    let group = |view: &View| state.snapshots().get(view)?.group;
    views.windows(2).all(|pair| group(&pair[0]).is_some() && group(&pair[0]) == group(&pair[1]))
}

/// Starts the age of a point that has just been sealed, or discards it if it is late. Ignores other snapshots.
pub(super) fn on_point_sealed(state: &mut MetaState, view: View) {
    let Some(point) = state.snapshots()[&view].rewind else { return };
    if is_start_of(state, point.first_ms) {
        let uptime_ms = state.uptime_ms();
        state.change_point(view, |point| RewindPoint { uptime_ms, ..point });
    } else {
        drop_points(state, &[view]);
    }
}

impl Apply for HistoryDrop {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // The history of a held volume expires like any other.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let is_droppable = |view: &View| {
            state.snapshots().get(view).is_some_and(|row| {
                row.rewind.is_some()
                    && row.state() == SnapshotState::Sealed
                    && may_drop_history(state, row.volume)
                    && state.found_forks(view.0, Some(view.1)).is_empty()
            })
        };
        let views = Vec::from_iter(self.points.iter().map(|point| point.key()).filter(is_droppable));
        if views.is_empty() {
            return false;
        }
        if let Some(drive) = self.for_drive {
            let volumes = BTreeSet::from_iter(views.iter().map(|view| state.branches()[&view.0].volume));
            let names =
                volumes.into_iter().filter_map(|id| Some(state.any_volume(id)?.name.clone())).collect();
            let drive = state.whole_drive(drive);
            state.log_event(at, EventKind::HistoryShortened { names, drive, for_memory: self.for_memory() });
        }
        drop_points(state, &views);
        true
    }
}

/// Removes sealed points. A clone of a point keeps its data through the parent link.
pub(crate) fn drop_points(state: &mut MetaState, views: &[View]) {
    for &(branch, generation) in views {
        state.remove_snapshot(branch, generation);
    }
    // Erasing a branch can also erase its ancestors. Those have lower IDs, and so have had their turn.
    for branch in BTreeSet::from_iter(views.iter().map(|view| view.0)) {
        state.queue_retention_lists(branch);
        state.views_changed(branch);
        state.erase_if_unreferenced(branch);
    }
}

impl Apply for Rewind {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // `check_rewind` checks the hold of each volume.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        // One rollback can use up the quota that the next one needs. Each volume therefore has its new size while the
        // later ones are checked.
        let mut checked = BTreeSet::new();
        state.check_with_sizes(&self.items, |state, item| {
            let branch = item.safety.branch;
            if !checked.insert(branch) {
                return Err(AdminRefusal::BadGroup { max: GROUP_MAX as u64 });
            }
            Ok((branch, check_rewind(state, item)?.size))
        })?;
        for item in &self.items {
            clones::apply_rollback(state, at, item.volume, item.safety.branch, item.point.key(), &item.plan)?;
        }
        let views = self.items.iter().map(|item| item.safety).collect();
        Ok(AdminResponse::of(&SnapshotsStarted { views }))
    }
}

/// Makes all checks of a rollback, and returns the volume's new geometry.
fn check_rewind(state: &MetaState, item: &RewindItem) -> Result<Geometry, AdminRefusal> {
    let (branch, safety) = item.safety.key();
    state.check_not_held(item.volume)?;
    clones::check_safety(state, item.volume, branch, Some(safety))?;
    clones::check_rollback(state, item.volume, branch, item.point.key())?;
    let geometry = clones::rollback_geometry(state, branch, item.point.key());
    clones::check_replacement(state, branch, geometry, &item.plan)?;
    projects::check_growth(state, item.volume, geometry.size)?;
    Ok(geometry)
}
