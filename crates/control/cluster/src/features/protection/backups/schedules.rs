//! Connects transactions to the core's scheduler. All schedules here run once for the whole cluster.

use super::context::BackupContext;
use super::transaction::Transaction;
use crate::core::schedules::action::{Run, WHOLE_CLUSTER};
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::StartLifecycle;
use proto::{ScheduleId, Span, Time, VolumeId};
use schema::rows::{BackupSchedule, ScheduleRow, StartBackups, StartDrills, StartUpkeep};
use schema::table::{Key, KeyChange};

/// The pause between two transactions, and before a transaction that has met a conflict is made again.
pub(super) const PLAN_INTERVAL: Span = Span::millis(100);

/// The time between the attempts of a run that waits for other work, or for a daemon.
pub(super) const WAIT_INTERVAL: Span = Span::secs(1);

/// Lets the runs that are due together take turns. Of the transactions that start jobs from the same state, only the
/// first can be applied, so the others would only fill the Raft log.
#[derive(Debug, Default)]
pub(super) struct Turns {
    next: Time,
}

impl Turns {
    /// Calls `attempt`, unless another run has just proposed its transaction.
    pub fn take(&mut self, cx: &Context, attempt: impl FnOnce(&BackupContext) -> Run) -> Run {
        if cx.core.now < self.next {
            return Run::Wait { retry: PLAN_INTERVAL, reason: None };
        }
        let run = attempt(&BackupContext::new(cx.core, cx.state, None));
        if matches!(run, Run::Propose { .. }) {
            self.next = cx.core.now + PLAN_INTERVAL;
        }
        run
    }
}

impl Transaction<'_> {
    /// Proposes the transaction for a run of a schedule. If the transaction is refused, the slot stays due.
    pub(crate) fn into_run(self) -> Run {
        match self.into_valid_change() {
            Ok(change) => Run::Propose { op: change.into(), retry: PLAN_INTERVAL },
            Err(refusal) => Run::Wait { retry: WAIT_INTERVAL, reason: Some(refusal.failure().summary()) },
        }
    }
}

/// Returns whether a transaction may write this schedule.
pub(super) fn is_planned(row: &ScheduleRow) -> bool {
    row.action.is::<StartBackups>()
        || row.action.is::<StartDrills>()
        || row.action.is::<StartUpkeep>()
        || row.action.is::<StartLifecycle>()
}

/// Returns the schedules that the backup daemons, the health checks and the metrics read.
pub fn shared_schedules(state: &MetaState) -> Vec<BackupSchedule> {
    let rows = state
        .schedules_of::<StartBackups>()
        .chain(state.schedules_of::<StartDrills>())
        .chain(state.schedules_of::<StartUpkeep>());
    let shared = rows.filter_map(|(id, row)| {
        let run = state.schedule_run(id, WHOLE_CLUSTER)?;
        Some(BackupSchedule { row: row.clone(), last_slot_ms: run.last_slot_ms })
    });
    shared.collect()
}

/// Returns whether a changed row may affect [`shared_schedules`]. The runs of snapshot policies never do.
pub fn affects_shared_schedules(change: &KeyChange) -> bool {
    // A schedule that is added, replaced or removed also changes its run.
    change.table == "core.schedule_runs"
        && <(VolumeId, ScheduleId)>::from_key(&change.key).is_some_and(|(volume, _)| volume == WHOLE_CLUSTER)
}
