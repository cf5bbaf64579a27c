//! Which scheduled backups and drills are overdue.
//!
//! Work takes time and is retried, so it becomes overdue only after a grace period. That is one interval of its
//! schedule, within limits.

use crate::backups::state::BackupState;
use crate::backups::volume_record_name;
use schedule::calendar::{DAY, HOUR, MINUTE};
use schema::clock::is_in_future;
use schema::rows::task_work::Work;
use schema::rows::{
    BackupPolicy, DrillResult, PolicyStatus, RepositoryConfig, ScheduleRow, StartBackups, StartDrills,
    VolumeStatus,
};
use std::collections::BTreeMap;

const GRACE_MIN_MS: u64 = 10 * MINUTE;
const BACKUP_GRACE_MAX_MS: u64 = 6 * HOUR;
/// Drills run one at a time, so the last one of a policy may wait for long.
const DRILL_GRACE_MAX_MS: u64 = DAY;
/// The leader that dates a snapshot may have another clock than the one that has started the run.
const CLOCK_TOLERANCE_MS: u64 = 30_000;

/// A scheduled backup or drill that should have ended by now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Overdue<'a> {
    /// The policy.
    pub policy: &'a str,
    /// Its repository.
    pub repository: &'a str,
    /// The volume, or `None` if the policy has not been run and has never selected any.
    pub volume: Option<&'a str>,
    /// When the work was due, in Unix milliseconds.
    pub due_ms: u64,
}

fn last_slot_until(row: &ScheduleRow, ms: u64) -> Option<u64> {
    row.times.iter().filter_map(|times| times.last_until(ms)).max()
}

/// Returns the time up to which all work that was due must have ended.
fn deadline_ms(row: &ScheduleRow, grace_max_ms: u64, now_ms: u64) -> Option<u64> {
    let latest = last_slot_until(row, now_ms)?;
    let interval = row.next_slot_after(latest)? - latest;
    now_ms.checked_sub(interval.clamp(GRACE_MIN_MS, grace_max_ms))
}

/// Returns the later of `date_ms` and the schedule's creation. A date in the future is ignored, because it would
/// postpone the warning by the error of the clock that gave it.
fn owed_since_ms(row: &ScheduleRow, date_ms: u64, now_ms: u64) -> u64 {
    [date_ms, row.created_ms].into_iter().filter(|date| !is_in_future(*date, now_ms)).max().unwrap_or(0)
}

impl BackupState {
    /// Returns the overdue backups, by policy and volume.
    #[must_use]
    pub fn overdue_backups(&self, now_ms: u64) -> Vec<Overdue<'_>> {
        fn subjects(work: &Work) -> &[String] {
            if let Work::Backup(work) = work { &work.volumes } else { &[] }
        }
        self.overdue::<StartBackups>(now_ms, BACKUP_GRACE_MAX_MS, subjects, |name| {
            Some(self.find::<VolumeStatus>(name)?.last.as_ref()?.taken_ms)
        })
    }

    /// Returns the first slot of `policy` that is overdue if its newest backup was taken at `taken_ms`.
    #[must_use]
    pub fn missed_backup_ms(&self, policy: &str, taken_ms: u64, now_ms: u64) -> Option<u64> {
        let row = &self.schedule::<StartBackups>(policy)?.row;
        let last_due = last_slot_until(row, deadline_ms(row, BACKUP_GRACE_MAX_MS, now_ms)?)?;
        let since = owed_since_ms(row, taken_ms.saturating_add(CLOCK_TOLERANCE_MS), now_ms);
        if since < last_due { row.next_slot_after(since) } else { None }
    }

    /// Returns the overdue drills, by policy and volume. A drill that has failed is not overdue.
    #[must_use]
    pub fn overdue_drills(&self, now_ms: u64) -> Vec<Overdue<'_>> {
        fn subjects(work: &Work) -> &[String] {
            if let Work::Drill(work) = work { std::slice::from_ref(&work.backup) } else { &[] }
        }
        self.overdue::<StartDrills>(now_ms, DRILL_GRACE_MAX_MS, subjects, |name| {
            Some(self.find::<DrillResult>(name)?.finished_ms)
        })
    }

    /// Returns the overdue work of the schedules with the action `A`.
    ///
    /// `subjects` returns the volumes of a task of the kind in question. `latest_ms` returns the time of the latest
    /// result in the row with the given name.
    fn overdue<A: prost::Name>(
        &self,
        now_ms: u64,
        grace_max_ms: u64,
        subjects: fn(&Work) -> &[String],
        latest_ms: impl Fn(&str) -> Option<u64>,
    ) -> Vec<Overdue<'_>> {
        let mut waiting_since = BTreeMap::new();
        for task in self.pending_tasks() {
            for volume in subjects(&task.work) {
                waiting_since.entry((task.work.repository(), volume.as_str())).or_insert(task.created_ms);
            }
        }
        let exempt = self.exempt_volumes();
        let mut found = Vec::new();
        for (name, policy) in self.named::<BackupPolicy>() {
            let run = self.find::<PolicyStatus>(name);
            let repository = policy.repository.as_str();
            // The policy is paused until the take-over, which has its own warning.
            if self.find::<RepositoryConfig>(repository).is_some_and(|config| config.recovered_from.is_some())
            {
                continue;
            }
            let Some(schedule) = self.schedule::<A>(name) else { continue };
            let row = &schedule.row;
            let Some(deadline) = deadline_ms(row, grace_max_ms, now_ms) else { continue };
            let Some(last_due) = last_slot_until(row, deadline) else { continue };
            // Returns the first time that the schedule has missed since `time`.
            let missed_since = |time: u64| {
                let time = owed_since_ms(row, time, now_ms);
                (time < last_due).then(|| row.next_slot_after(time)).flatten()
            };
            let unstarted = missed_since(schedule.last_slot_ms);
            let volumes = run.map_or(&[][..], |run| &run.volumes);
            let overdue = |volume, due_ms| Overdue { policy: name, repository, volume, due_ms };
            found.extend(unstarted.filter(|_| volumes.is_empty()).map(|due_ms| overdue(None, due_ms)));
            for volume in volumes.iter().map(String::as_str).filter(|volume| !exempt.contains(volume)) {
                let due_ms = match latest_ms(&volume_record_name(repository, volume)) {
                    Some(time) => missed_since(time.saturating_add(CLOCK_TOLERANCE_MS)),
                    // The policy may have selected the volume only recently, so its age says nothing.
                    None => {
                        let since = waiting_since.get(&(Some(repository), volume)).copied();
                        since.filter(|since| *since <= deadline).or(unstarted)
                    }
                };
                found.extend(due_ms.map(|due_ms| overdue(Some(volume), due_ms)));
            }
        }
        found
    }
}
