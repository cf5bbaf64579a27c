//! Queries of the schedules, for the daemons and the health checks. The leader's scheduler runs the schedules.

use crate::backups::retention::PlanRetention;
use crate::backups::state::BackupState;
use schema::rows::{BackupPolicy, BackupSchedule, RepositoryStatus, StartBackups, StartUpkeep};

impl BackupState {
    /// Returns the schedule with this name and the action `A`.
    #[must_use]
    pub fn schedule<A: prost::Name>(&self, name: &str) -> Option<&BackupSchedule> {
        self.schedules.iter().find(|schedule| schedule.row.name == name && schedule.row.action.is::<A>())
    }

    /// Returns which of a policy's backups in `repository` are retained. `None` means that none may expire, because the
    /// policy or its schedule is missing, or the policy now uses another repository.
    #[must_use]
    pub fn retention(&self, policy: &str, repository: &str, now_ms: u64) -> Option<PlanRetention> {
        if self.find::<BackupPolicy>(policy)?.repository != repository {
            return None;
        }
        let row = &self.schedule::<StartBackups>(policy)?.row;
        Some(PlanRetention { keep: row.keep, zone: row.zone(), timeline: self.timeline.clone(), now_ms })
    }

    /// Returns whether the repository's upkeep has been started, and no prune has succeeded since it was due.
    #[must_use]
    pub fn owes_prune(&self, repository: &str) -> bool {
        let Some(upkeep) = self.schedule::<StartUpkeep>(repository) else { return false };
        let has_run = upkeep.last_slot_ms != upkeep.row.created_ms;
        let pruned_ms = self.find::<RepositoryStatus>(repository).map_or(0, |status| status.pruned_ms);
        has_run && pruned_ms < upkeep.last_slot_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backups::state::SharedRow;
    use schedule::Retention;
    use schema::rows::{ScheduleRow, StartDrills};

    #[test]
    fn backups_expire_only_by_the_schedule_of_their_own_policy() {
        let keep = Retention { last: 1, ..Retention::default() };
        let schedule = |row| BackupSchedule { row: ScheduleRow { keep, ..row }, last_slot_ms: 0 };
        let mut state = BackupState::default();
        let policy = BackupPolicy { repository: "r".into(), ..BackupPolicy::default() };
        state.tables.put(&policy.to_row("p")).unwrap();
        state.schedules.push(schedule(ScheduleRow::new("p", Vec::new(), &StartDrills {}, 0)));
        state.schedules.push(schedule(ScheduleRow::new("deleted", Vec::new(), &StartBackups {}, 0)));
        assert!(state.retention("p", "r", 0).is_none());
        assert!(state.retention("deleted", "r", 0).is_none());

        state.schedules.push(schedule(ScheduleRow::new("p", Vec::new(), &StartBackups {}, 0)));
        assert_eq!(state.retention("p", "r", 0).unwrap().keep, keep);
        assert!(state.retention("p", "former", 0).is_none());
    }
}
