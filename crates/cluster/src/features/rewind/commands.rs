//! The rewind history: a hidden snapshot, called a *point*, for every minute with changes. The leader decides when
//! points are recorded, extended and dropped (`features/rewind/`). See `docs/decisions/0071-rewind.md`.
//!
//! # Invariants
//!
//! - A sealed point holds the volume's state of an instant in the first [`SEALED_WITHIN_MS`] of each of its minutes.
//! - Points with the same `group` are from one instant, in each minute that they share.
//! - Recording and expiry log no events, and no quota counts points.

pub use crate::core::branches::seal::commands::GROUP_MAX;

use crate::core::branches::rows::{RewindPoint, SnapshotState};
use crate::core::branches::seal::commands::SnapshotOwner;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::command::{IdlePoint, RewindItem, SnapshotItem};
use crate::core::commands::dispatch::Decision;
use crate::core::tables::Key;
use crate::state::MetaState;
use proto::names::project_of;
use proto::text::format_minute;
use proto::work::Unit;
use proto::{BranchId, DriveId, Generation, Geometry, VolumeId};
use schedule::calendar::MINUTE;
use schema::event::EventKind;
use schema::properties::Property;
use schema::refusal::AdminRefusal;
use schema::selector::{PVE_GUEST, PVE_OWNER};
use std::collections::{BTreeMap, BTreeSet};

/// A point is discarded unless it is sealed this soon after the start of its minute. After an outage of metad, a seal
/// could otherwise capture a much later state.
pub const SEALED_WITHIN_MS: u64 = 20_000;

/// The most points that the leader extends or drops with one command. It holds at least one group.
pub const POINTS_PER_COMMAND: usize = 2 * GROUP_MAX;

type View = (BranchId, Generation);

impl MetaState {
    /// Returns for how many milliseconds the volume keeps its history, or 0 if it keeps none.
    pub fn rewind_window_ms(&self, volume: VolumeId) -> u64 {
        self.layers_of(volume).number(Property::Rewind).map_or(0, |(window, _)| window)
    }

    /// Returns the project, the Proxmox VE cluster and the name of the volume's rewind group. A group never spans
    /// projects, because its members wait for each other.
    pub fn rewind_group(&self, volume: VolumeId) -> Option<(Option<&str>, Option<&str>, &str)> {
        let name = &self.volumes.get(&volume)?.name;
        let entry = self.catalog_entry(volume);
        let group = match entry.and_then(|entry| entry.local.get(&Property::RewindGroup)) {
            Some(value) => value.name()?,
            None => {
                if let Some(owner) = entry.and_then(|entry| entry.labels.get(PVE_OWNER)) {
                    let guest = entry?.labels.get(PVE_GUEST)?;
                    return Some((project_of(name), Some(owner.as_str()), guest.as_str()));
                }
                let (guest, number) = name.rsplit('/').next()?.rsplit_once("-disk-")?;
                number.parse::<u32>().is_ok().then_some(guest)?
            }
        };
        Some((project_of(name), None, group))
    }

    /// Returns the sealed points of a branch, oldest first.
    pub fn points_of(&self, branch: BranchId) -> impl DoubleEndedIterator<Item = (View, RewindPoint)> + '_ {
        let generations = self.index.by_branch.get(&branch).into_iter().flat_map(|sets| &sets.points);
        generations.filter_map(move |generation| {
            Unit::View.count(1);
            let view = (branch, *generation);
            let row = self.snapshots.get(&view).filter(|row| row.state == SnapshotState::Sealed)?;
            Some((view, row.rewind?))
        })
    }

    /// Returns the sealed points of a volume, including those from before a rollback, oldest first.
    pub fn history(&self, volume: VolumeId) -> impl DoubleEndedIterator<Item = (View, RewindPoint)> + '_ {
        self.branches_of(volume).flat_map(move |branch| self.points_of(branch))
    }

    /// Returns the start of the minute that was recorded last.
    pub fn last_minute(&self, volume: VolumeId) -> Option<u64> {
        self.history(volume).next_back().map(|(_, point)| point.last_ms)
    }

    /// Returns whether the view is a point, which may not be sealed yet.
    pub fn is_rewind_point(&self, view: View) -> bool {
        self.snapshots.get(&view).is_some_and(|row| row.rewind.is_some())
    }

    /// Returns the points that may be dropped, oldest first. After a restore of the metadata, a point may be all that
    /// retains the parent of a clone which has not been adopted yet.
    pub fn droppable_history(&self, volume: VolumeId) -> impl Iterator<Item = (View, RewindPoint)> + '_ {
        let may_drop = self.may_drop_history(volume);
        self.history(volume)
            .take_while(move |_| may_drop)
            .filter(move |(view, _)| self.found_forks(view.0, Some(view.1)).is_empty())
    }

    fn may_drop_history(&self, volume: VolumeId) -> bool {
        !self.is_paused() && !self.has_frozen(volume)
    }

    /// The newest command's clock decides, because the command that is being applied may have been delayed.
    fn is_start_of(&self, minute_ms: u64) -> bool {
        self.header.clock.wall_ms().checked_sub(minute_ms).is_some_and(|late| late < SEALED_WITHIN_MS)
    }

    pub(crate) fn apply_history_record(&mut self, at: u64, heads: &[View], minute_ms: u64) -> bool {
        let item = |&(branch, head): &View| {
            let volume = self.branches.get(&branch).filter(|row| row.generation == head)?.volume;
            let is_due = self.is_start_of(minute_ms) && self.last_minute(volume) != Some(minute_ms);
            is_due.then(|| SnapshotItem {
                volume,
                branch,
                name: format_minute(minute_ms),
                id: self.applied().0.into(),
            })
        };
        let Some(items) = heads.iter().map(item).collect::<Option<Vec<_>>>() else { return false };
        self.begin_seal(at, &items, &BTreeMap::new(), 0, SnapshotOwner::History(minute_ms)).is_ok()
    }

    /// Returns the newest points of a group's branches, if they could stand for this minute too unless the volumes
    /// were written.
    pub fn extensible_points(
        &self,
        branches: impl Iterator<Item = BranchId>,
        minute_ms: u64,
    ) -> Option<Vec<View>> {
        let newest = |branch| {
            let row = self.branches.get(&branch)?;
            let (view, point) = self.points_of(branch).next_back()?;
            let is_recorded = self.is_live(branch) && self.hold(row.volume).is_none();
            // A point never spans a minute that was not confirmed in its own time.
            let is_adjacent = point.last_ms + MINUTE == minute_ms;
            let has_same_size = self.snapshots[&view].size == row.geometry.size;
            (is_recorded && is_adjacent && has_same_size).then_some(view)
        };
        branches.map(newest).collect::<Option<Vec<_>>>().filter(|views| self.are_one_instant(views))
    }

    /// Returns whether the confirmation is that of the branch's newest session. Without a confirmation, no session may
    /// have existed since the point's seal began.
    pub fn is_idle(&self, idle: IdlePoint) -> bool {
        let Some(point) = self.snapshots.get(&idle.view).and_then(|row| row.rewind) else { return false };
        idle.confirmed_in.or(point.detached_in) == Some(self.branches[&idle.view.0].epoch)
    }

    pub(crate) fn apply_history_extend(&mut self, groups: &[Vec<IdlePoint>], minute_ms: u64) -> bool {
        if !self.is_start_of(minute_ms) {
            return false;
        }
        let uptime_ms = self.uptime_ms();
        let mut has_extended = false;
        for group in groups {
            let views = Vec::from_iter(group.iter().map(|idle| idle.view));
            let newest = self.extensible_points(views.iter().map(|view| view.0), minute_ms);
            if newest.as_ref() != Some(&views) || !group.iter().all(|idle| self.is_idle(*idle)) {
                continue;
            }
            for view in views {
                let row = self.snapshots.get_mut(&view).expect("listed above");
                row.rewind = row.rewind.map(|point| RewindPoint { last_ms: minute_ms, uptime_ms, ..point });
                self.mark_dirty(Key::Snapshot(view.0, view.1));
                has_extended = true;
            }
        }
        has_extended
    }

    /// Returns whether these snapshots were sealed together. A single one always was.
    pub fn are_one_instant(&self, views: &[View]) -> bool {
        let group = |view: &View| self.snapshots.get(view)?.group;
        views.windows(2).all(|pair| group(&pair[0]).is_some() && group(&pair[0]) == group(&pair[1]))
    }

    /// Starts the age of a point that has just been sealed, or discards it if it is late. Ignores other snapshots.
    pub(crate) fn on_point_sealed(&mut self, view: View) {
        let Some(point) = self.snapshots[&view].rewind else { return };
        if self.is_start_of(point.first_ms) {
            let point = RewindPoint { uptime_ms: self.uptime_ms(), ..point };
            self.snapshots.get_mut(&view).expect("looked up above").rewind = Some(point);
        } else {
            self.drop_points(&[view]);
        }
    }

    pub(crate) fn apply_history_drop(
        &mut self,
        at: u64,
        points: &[View],
        for_drive: Option<DriveId>,
    ) -> bool {
        let is_droppable = |view: &View| {
            self.snapshots.get(view).is_some_and(|row| {
                row.rewind.is_some()
                    && row.state == SnapshotState::Sealed
                    && self.may_drop_history(row.volume)
                    && self.found_forks(view.0, Some(view.1)).is_empty()
            })
        };
        let views = Vec::from_iter(points.iter().copied().filter(is_droppable));
        if views.is_empty() {
            return false;
        }
        if let Some(drive) = for_drive {
            let volumes = BTreeSet::from_iter(views.iter().map(|view| self.branches[&view.0].volume));
            let names =
                volumes.into_iter().filter_map(|id| Some(self.any_volume(id)?.name.clone())).collect();
            self.log_event(at, EventKind::HistoryShortened { names, drive: self.whole_drive(drive) });
        }
        self.drop_points(&views);
        true
    }

    /// Removes sealed points. A clone of a point keeps its data through the parent link.
    pub(crate) fn drop_points(&mut self, views: &[View]) {
        for &(branch, generation) in views {
            self.remove_snapshot(branch, generation);
        }
        // Erasing a branch can also erase its ancestors. Those have lower IDs, and so have had their turn.
        for branch in BTreeSet::from_iter(views.iter().map(|view| view.0)) {
            self.queue_retention_lists(branch);
            self.views_changed(branch);
            self.erase_if_unreferenced(branch);
        }
    }

    pub(crate) fn apply_rewind(&mut self, at: u64, items: &[RewindItem]) -> Decision {
        // One rollback can use up the quota that the next one needs. Each volume therefore has its new size while the
        // later ones are checked.
        let mut geometries = BTreeMap::new();
        let checked = items.iter().try_for_each(|item| {
            let branch = item.safety.0;
            if geometries.contains_key(&branch) {
                return Err(AdminRefusal::BadGroup { max: GROUP_MAX as u64 });
            }
            let new = self.check_rewind(item)?;
            let row = self.branches.get_mut(&branch).expect("checked above");
            geometries.insert(branch, std::mem::replace(&mut row.geometry, new));
            Ok(())
        });
        for (branch, old) in geometries {
            self.branches.get_mut(&branch).expect("checked above").geometry = old;
        }
        checked?;
        for item in items {
            self.apply_rollback(at, item.volume, item.safety.0, item.point, &item.plan)?;
        }
        Ok(AdminResponse::Done)
    }

    /// Makes all checks of a rollback, and returns the volume's new geometry.
    fn check_rewind(&self, item: &RewindItem) -> Result<Geometry, AdminRefusal> {
        let (branch, safety) = item.safety;
        self.check_not_held(item.volume)?;
        self.check_safety(item.volume, branch, Some(safety))?;
        self.check_rollback(item.volume, branch, item.point)?;
        let geometry = self.check_rollback_plan(branch, item.point, &item.plan)?;
        self.check_growth(item.volume, geometry.size)?;
        Ok(geometry)
    }
}
