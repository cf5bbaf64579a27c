//! Collects the effects of a decision, and turns them into one command.

use super::commands::ROW_MAX;
use super::context::{BackupContext, invalid};
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::commands::answer::AdminResponse;
use crate::core::schedules::action::Slot;
use crate::registry::View;
use crate::stored::{BackupChange, BackupSlot};
use errors::{ErrorCode, Failure};
use prost::Message;
use protection_rules::backups::state::{SharedRow, Task};
use proto::{JobId, VolumeId};
use schema::rows::task_work::Work;
use schema::rows::{DaemonStatus, JobRow, NewEvent, RepositoryConfig, ScheduleRow};
use schema::v1;
use std::collections::BTreeMap;

/// The largest new task, in bytes. The other half of a row's limit is for what a daemon adds.
const TASK_MAX: usize = ROW_MAX / 2;

/// The name of a table, and of one of its rows.
type RowKey = (&'static str, String);

/// The `finish` function of a call that proposes a transaction.
pub fn accepted(_: &View, _: &Call, output: &AdminResponse) -> Result<Option<v1::Accepted>> {
    Ok(Some(output.get::<v1::Committed>()?.accepted.unwrap_or_default()))
}

#[must_use]
pub struct Transaction<'a> {
    cx: &'a BackupContext<'a>,
    /// The command, still without the three fields below.
    change: BackupChange,
    /// The version that each of these rows must have.
    expected: BTreeMap<RowKey, u64>,
    /// The last value that the transaction has given to each row, or `None` to delete the row.
    writes: BTreeMap<RowKey, Option<v1::BackupRow>>,
    works: Vec<Work>,
}

impl<'a> Transaction<'a> {
    pub fn new(cx: &'a BackupContext<'a>) -> Transaction<'a> {
        Transaction::with_commit(cx, v1::BackupCommit::default())
    }

    /// Returns a transaction that includes a daemon's commit.
    pub fn with_commit(cx: &'a BackupContext<'a>, commit: v1::BackupCommit) -> Transaction<'a> {
        let last_job = cx.state.header().last_job;
        let change = BackupChange { commit, last_job, is_plan: true, ..BackupChange::default() };
        Transaction { cx, change, expected: BTreeMap::new(), writes: BTreeMap::new(), works: Vec::new() }
    }

    /// Returns the number of rows that were passed to [`Transaction::put`] or [`Transaction::delete`].
    pub fn writes(&self) -> usize {
        self.writes.len()
    }

    /// Makes the transaction fail if this row changes before the transaction is applied.
    pub fn depend_on<T: SharedRow>(mut self, name: &str) -> Self {
        self.expected.insert((T::NAME, name.into()), self.cx.tables.version::<T>(name));
        self
    }

    pub fn put<T: SharedRow>(mut self, name: &str, value: &T) -> Self {
        self.writes.insert((T::NAME, name.into()), Some(value.to_row(name)));
        self.depend_on::<T>(name)
    }

    pub fn delete<T: SharedRow>(mut self, name: &str) -> Self {
        self.writes.insert((T::NAME, name.into()), None);
        self.depend_on::<T>(name)
    }

    /// Adds a schedule, or replaces the one with its name and action. It first runs after its `created_ms`.
    pub fn put_schedule(mut self, row: ScheduleRow) -> Self {
        self.change.put_schedules.push(row);
        self
    }

    /// Removes the schedule with this name and the action `A`, if there is one.
    pub fn remove_schedule<A: prost::Name>(mut self, name: &str) -> Self {
        self.change.remove_schedules.extend(self.cx.state.schedule_named::<A>(name).map(|(id, _)| id));
        self
    }

    /// Marks a slot as run. The transaction fails if another has done that first.
    pub(crate) fn claim(mut self, slot: &Slot) -> Self {
        self.change.slot = Some(BackupSlot { schedule: slot.schedule, slot_ms: slot.slot_ms });
        self
    }

    /// Ends the hold of a volume.
    pub fn release(mut self, volume: VolumeId) -> Self {
        self.change.commit.holds.push(v1::HoldChange { volume: volume.0, ..v1::HoldChange::default() });
        self
    }

    /// Ends the pause after a restore of the metadata, if the cluster is paused.
    pub fn resume(mut self) -> Self {
        self.change.resume = self.cx.state.is_paused();
        self
    }

    /// Sets the sentence of the response.
    pub fn respond(mut self, message: String) -> Self {
        self.change.message = message;
        self
    }

    /// Sets the sentence of the response, and adds it to the event log.
    pub fn report(mut self, kind: v1::EventKind, message: String) -> Self {
        self.change.commit.event = Some(NewEvent::info(kind, &message));
        self.respond(message)
    }

    /// Queues a task for each of `works`.
    pub fn start(mut self, works: impl IntoIterator<Item = Work>) -> Self {
        self.works.extend(works);
        self
    }

    /// Like [`Transaction::start`], but skips the work whose previous task has not ended.
    pub fn start_unless_pending(self, works: impl IntoIterator<Item = Work>) -> Self {
        let pending = Vec::from_iter(self.cx.backups().pending_tasks().map(|task| &task.work));
        self.start(works.into_iter().filter(|work| !pending.contains(&work)))
    }

    /// Cancels a task, unless it ends before the transaction is applied.
    pub fn cancel(mut self, task: &Task) -> Self {
        self.change.cancel.push(task.id);
        self
    }

    /// Proposes the transaction for a call whose `finish` function is [`accepted`].
    pub fn into_reply(self) -> Result<Reply<v1::Accepted>> {
        Ok(Reply::Transaction(self.into_change()?.into()))
    }

    /// Like [`Transaction::into_change`], for a transaction of the leader's own, which the dispatcher does not check.
    pub(super) fn into_valid_change(self) -> Result<BackupChange> {
        let change = self.into_change()?;
        change.validate()?;
        Ok(change)
    }

    /// Returns the command. Fails if a new task is too large, or if no daemon could run it.
    pub fn into_change(mut self) -> Result<BackupChange> {
        let BackupContext { state, tables, now_ms, .. } = *self.cx;
        if !self.works.is_empty() && tables.values::<DaemonStatus>().all(|daemon| daemon.stopped) {
            let fix = "on each host: systemctl start blockd-backup; in a development cluster: blockctl dev up --backup";
            return Err(Failure::new(ErrorCode::NO_BACKUP_DAEMON, "no host runs the backup daemon")
                .fix(fix)
                .into());
        }
        for work in std::mem::take(&mut self.works) {
            if let Some(repository) = work.repository() {
                super::repositories::check_taken_over(self.cx, repository, &work)?;
                self = self.depend_on::<RepositoryConfig>(repository);
            }
            let identify = |name: &String| Some((name.clone(), state.volume_named(name)?.0.0));
            let volume_ids = work.volumes().iter().filter_map(identify).collect();
            // The task gets its ID when the command is applied.
            let row = JobRow { volume_ids, ..Task::new(JobId(0), work, now_ms).row };
            if row.encoded_len() > TASK_MAX {
                return Err(invalid("the request is too large for one job", "name fewer objects at once"));
            }
            self.change.start.push(row);
        }
        let id = |(table, name): RowKey| v1::BackupRowId { table: table.into(), name };
        let commit = &mut self.change.commit;
        for (key, version) in self.expected {
            commit.expected.push(v1::ExpectedRow { row: Some(id(key)), version });
        }
        for (key, row) in self.writes {
            match row {
                Some(row) => commit.put.push(row),
                None => commit.delete.push(id(key)),
            }
        }
        Ok(self.change)
    }
}
