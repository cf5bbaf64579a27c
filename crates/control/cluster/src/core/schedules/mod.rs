//! The one table of schedules, and the scheduler that runs them for all features.
//!
//! A schedule has times, called *slots*, and an action, which a feature implements (`action.rs`). It runs once for each
//! volume that it is attached to, or once if it is attached to [`WHOLE_CLUSTER`]. A [`ScheduleRun`] records the progress
//! of each attachment. This file has the replicated side, `due.rs` the calendar, and `scheduler.rs` the leader's side.
//!
//! # Invariants
//!
//! - Only this file changes the two tables, and it tells the scheduler of each change that can affect a slot.
//! - The action of every schedule has a registered type.
//! - A slot is *claimed*, or recorded as started, by the command that has its effect. A duplicate or delayed command is
//!   therefore refused.

pub mod action;
pub(crate) mod due;
pub(crate) mod scheduler;
#[cfg(test)]
mod tests;

use crate::core::tables::changelog::Change;
use crate::registry::REGISTERED;
use crate::state::MetaState;
use crate::stored::{RunOrigin, ScheduleRun};
use action::WHOLE_CLUSTER;
use proto::{ScheduleId, VolumeId};
use schema::refusal::AdminRefusal;
use schema::rows::ScheduleRow;

/// The key of a [`ScheduleRun`].
pub(crate) type RunKey = (VolumeId, ScheduleId);

impl MetaState {
    /// Returns the schedules whose action is an `A`, oldest first.
    pub fn schedules_of<A: prost::Name>(&self) -> impl Iterator<Item = (ScheduleId, &ScheduleRow)> {
        self.schedules.iter().filter(|(_, row)| row.action.is::<A>()).map(|(id, row)| (*id, row))
    }

    /// Looks up a schedule whose action is an `A`.
    pub fn schedule_named<A: prost::Name>(&self, name: &str) -> Option<(ScheduleId, &ScheduleRow)> {
        self.schedules_of::<A>().find(|(_, row)| row.name == name)
    }

    /// Returns the progress of a schedule on a volume or on [`WHOLE_CLUSTER`], if it is attached there.
    pub fn schedule_run(&self, id: ScheduleId, volume: VolumeId) -> Option<&ScheduleRun> {
        self.schedule_runs.get(&(volume, id))
    }

    /// Returns the schedules that are attached to a volume, whatever their actions.
    pub fn attached_schedules(&self, volume: VolumeId) -> impl Iterator<Item = ScheduleId> {
        let range = (volume, ScheduleId(0))..=(volume, ScheduleId(u64::MAX));
        self.schedule_runs.range(range).map(|((_, id), _)| *id)
    }

    /// Adds a schedule, or replaces the one with the same name and type of action, whose ID and runs then stay.
    ///
    /// # Panics
    ///
    /// Panics if no feature has registered the action.
    pub(crate) fn put_schedule(&mut self, row: ScheduleRow) -> ScheduleId {
        assert!(REGISTERED.action(&row.action).is_some(), "{:?} is not a registered action", row.action);
        let is_same =
            |old: &ScheduleRow| old.name == row.name && old.action.type_name() == row.action.type_name();
        let existing = self.schedules.iter().find(|(_, old)| is_same(old)).map(|(id, _)| *id);
        let id = match existing {
            Some(id) => id,
            None => {
                self.header.last_schedule += 1;
                ScheduleId(self.header.last_schedule)
            }
        };
        self.schedules.insert(id, row);
        self.record_change(Change::Schedules);
        id
    }

    /// Removes a schedule together with its runs.
    pub(crate) fn remove_schedule(&mut self, id: ScheduleId) {
        self.schedule_runs.retain(|(_, schedule), _| *schedule != id);
        self.schedules.remove(&id);
        self.record_change(Change::Schedules);
    }

    /// Makes the slots after `at` (Unix ms) due for an existing volume or for [`WHOLE_CLUSTER`]. Does nothing if the
    /// schedule is attached there already.
    pub(crate) fn attach_schedule(&mut self, at: u64, id: ScheduleId, volume: VolumeId) {
        assert!(self.schedules.contains_key(&id), "the caller has looked up schedule {id}");
        let run = ScheduleRun {
            attached: self.applied(),
            last_run_ms: None,
            last_slot_ms: at,
            previous_slot_ms: at,
        };
        self.schedule_runs.entry((volume, id)).or_insert(run);
        self.record_change(Change::Schedules);
    }

    /// Detaches a schedule, and returns whether it was attached.
    pub(crate) fn detach_schedule(&mut self, id: ScheduleId, volume: VolumeId) -> bool {
        let was_attached = self.schedule_runs.remove(&(volume, id)).is_some();
        if was_attached {
            self.record_change(Change::Schedules);
        }
        was_attached
    }

    /// Detaches all schedules from a volume that is being erased.
    pub(crate) fn forget_runs(&mut self, volume: VolumeId) {
        for id in Vec::from_iter(self.attached_schedules(volume)) {
            self.detach_schedule(id, volume);
        }
    }

    /// Refuses with [`AdminRefusal::Changed`] if the schedule has been detached, or if the slot has already run.
    pub(crate) fn check_slot(
        &self,
        at: u64,
        id: ScheduleId,
        volume: VolumeId,
        slot_ms: u64,
    ) -> Result<(), AdminRefusal> {
        if self.schedule_run(id, volume).is_some_and(|run| run.may_run(slot_ms, at)) {
            return Ok(());
        }
        let name = self.any_volume(volume).map_or_else(|| volume.to_string(), |row| row.name.clone());
        Err(AdminRefusal::Changed { name })
    }

    /// Records the start of a slot that has passed [`MetaState::check_slot`].
    pub(crate) fn claim_slot(&mut self, id: ScheduleId, volume: VolumeId, slot_ms: u64) {
        let run = self.schedule_runs.get_mut(&(volume, id)).expect("the caller has checked the slot");
        run.previous_slot_ms = run.last_slot_ms;
        run.last_slot_ms = slot_ms;
        self.record_change(Change::Schedules);
    }

    /// Makes a claimed slot due again, because its work was aborted.
    pub(crate) fn release_slot(&mut self, volume: VolumeId, origin: RunOrigin) {
        // If a later slot has been claimed meanwhile, it has taken the place of this one.
        if let Some(run) = self.run_of(volume, origin)
            && run.last_slot_ms == origin.slot_ms
        {
            run.last_slot_ms = run.previous_slot_ms;
            self.record_change(Change::Schedules);
        }
    }

    /// Records that the work of a claimed slot has succeeded. Returns false if the schedule was detached meanwhile.
    pub(crate) fn complete_slot(&mut self, volume: VolumeId, origin: RunOrigin) -> bool {
        let Some(run) = self.run_of(volume, origin) else { return false };
        run.last_run_ms = Some(origin.slot_ms);
        true
    }

    /// Returns the row under which a slot was claimed. The row of a later attachment does not count.
    fn run_of(&mut self, volume: VolumeId, origin: RunOrigin) -> Option<&mut ScheduleRun> {
        self.schedule_runs.get_mut(&(volume, origin.schedule)).filter(|run| run.attached == origin.binding)
    }

    /// Checks the references of both tables. The error says what is wrong.
    pub(crate) fn verify_schedules(&self) -> Result<(), &'static str> {
        if self.schedules.values().any(|row| REGISTERED.action(&row.action).is_none()) {
            return Err("a schedule has an unknown action");
        }
        for &(volume, id) in self.schedule_runs.keys() {
            let has_target = volume == WHOLE_CLUSTER || self.any_volume(volume).is_some();
            if !has_target || !self.schedules.contains_key(&id) {
                return Err("a run refers to a missing volume or schedule");
            }
        }
        Ok(())
    }
}
