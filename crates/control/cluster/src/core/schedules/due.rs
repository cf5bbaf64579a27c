//! When a schedule is due. All times are in Unix milliseconds.
//!
//! A schedule's times are its *slots*. It is *attached* to volumes, and a [`ScheduleRun`] records the last slot that
//! has been *claimed*, or started, on each. The *jitter* delays the runs of each guest by its own fixed amount, which
//! spreads the load. These functions only read the state; the leader's scheduler acts on their results.
//!
//! If several slots were missed, for example without a leader or while the volume was in the trash, only the latest
//! one is due.

use super::RunKey;
use super::action::WHOLE_CLUSTER;
use crate::state::MetaState;
use crate::stored::ScheduleRun;
use proto::VolumeId;
use proto::checksum::xxh3;
use schedule::jitter;
use schema::clock::is_in_future;
use schema::rows::ScheduleRow;
use std::collections::BTreeMap;

/// When a schedule next runs on a volume. Only `slot_ms` is without the jitter.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Due {
    /// The slot is due. The next one takes its place at `until_ms`.
    Now {
        slot_ms: u64,
        until_ms: u64,
    },
    At {
        wall_ms: u64,
    },
    Never,
}

impl ScheduleRun {
    /// Returns whether a slot is still to be run when the wall clock shows `wall_ms`.
    pub fn may_run(&self, slot_ms: u64, wall_ms: u64) -> bool {
        // A clock that was once far ahead must not silence the schedule until that date.
        slot_ms > self.last_slot_ms || (slot_ms <= wall_ms && is_in_future(self.last_slot_ms, wall_ms))
    }
}

/// Returns whether schedules run on the volume. They skip those in the trash and those on hold.
pub(super) fn is_in_service(state: &MetaState, volume: VolumeId) -> bool {
    volume == WHOLE_CLUSTER || (state.volumes().contains_key(&volume) && state.hold(volume).is_none())
}

/// Returns when an attached schedule is due, if the wall clock shows `wall_ms`.
pub(crate) fn due(state: &MetaState, (volume, id): RunKey, wall_ms: u64) -> Due {
    let row = &state.schedules[&id];
    let run = &state.schedule_runs[&(volume, id)];
    let delay_ms = delay_ms(state, row, volume);
    let delayed = |slot_ms: u64| slot_ms.saturating_add(delay_ms);
    // The slots up to this time have had their delay.
    let reached_ms = wall_ms.saturating_sub(delay_ms);

    let latest = row.times.iter().filter_map(|times| times.last_until(reached_ms)).max();
    if let Some(slot_ms) = latest
        && run.may_run(slot_ms, wall_ms)
    {
        let until_ms = row.next_slot_after(reached_ms).map_or(u64::MAX, delayed);
        return Due::Now { slot_ms, until_ms };
    }
    match row.next_slot_after(reached_ms.max(run.last_slot_ms)) {
        Some(slot_ms) => Due::At { wall_ms: delayed(slot_ms) },
        None => Due::Never,
    }
}

/// Returns the runs of the action `A` whose first unclaimed slot was due by `deadline_ms`, each with that time.
pub(crate) fn overdue<A: prost::Name>(state: &MetaState, deadline_ms: u64) -> Vec<(RunKey, u64)> {
    let rows = BTreeMap::from_iter(state.schedules_of::<A>());
    // The volumes of a schedule mostly have the same last slot, and finding the next one is slow.
    let mut next_slots = BTreeMap::new();
    let mut overdue = Vec::new();
    for (&(volume, id), run) in &state.schedule_runs {
        let Some(row) = rows.get(&id) else { continue };
        let missed = *next_slots
            .entry((id, run.last_slot_ms))
            .or_insert_with(|| row.next_slot_after(run.last_slot_ms));
        let due_ms = missed.unwrap_or(u64::MAX).saturating_add(delay_ms(state, row, volume));
        if due_ms <= deadline_ms && is_in_service(state, volume) {
            overdue.push(((volume, id), due_ms));
        }
    }
    overdue
}

/// Returns by how many milliseconds the volume's runs follow their slots. All disks of a guest have the same delay.
fn delay_ms(state: &MetaState, row: &ScheduleRow, volume: VolumeId) -> u64 {
    if row.jitter_ms == 0 {
        return 0;
    }
    let name = state.guest_of(volume).map_or_else(|| row.name.clone(), |guest| guest.name);
    jitter(xxh3(0, name.as_bytes()), row.jitter_ms)
}
