//! Collects the effects of a decision, and turns them into one commit.

use super::context::{BackupContext, invalid};
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::command::Op;
use crate::features::backups::records::{Commit, RecordEvent};
use crate::registry::{Context, View};
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use schema::backups::{DaemonStatus, Receipt, Record, RepositoryConfig, Task, TaskId, TaskState, Work};
use schema::refusal::AdminRefusal;
use schema::v1;

/// The longest text of an event, in bytes.
const EVENT_MAX: usize = 1000;
/// The largest new task, in bytes. The other half of a record's limit is for what a daemon or a cancellation adds.
const TASK_MAX: usize = 128 << 10;

fn receipt_name(call: &Call) -> String {
    format!("{:032x}", call.stable_id.0)
}

/// Returns the response to a call whose plan has been committed, by this attempt or by an earlier one.
pub fn find_receipt(state: &MetaState, call: &Call) -> Option<v1::Accepted> {
    let Receipt { message, tasks, .. } = state.backups().value::<Receipt>(&receipt_name(call))?;
    Some(v1::Accepted { message, jobs: tasks.into_iter().map(|task| task.0).collect() })
}

/// Responds with the call's receipt. If it has none yet, proposes the plan that `decide` returns.
pub fn commit_once(
    cx: &Context,
    call: &Call,
    decide: impl for<'a> FnOnce(&'a BackupContext<'a>) -> Result<Plan<'a>>,
) -> Result<Reply<v1::Accepted>> {
    if let Some(accepted) = find_receipt(cx.state, call) {
        return Ok(Reply::Now(accepted));
    }
    let cx = &BackupContext::checked(cx.core, cx.state, call)?;
    decide(cx)?.into_reply(call)
}

/// The `finish` function of a call that responds only with its receipt. A cached result is then that of a different
/// call with the same request ID, and must not pass for success.
pub fn never_cached(_: &View, _: &Call, _: &AdminResponse) -> Result<Option<v1::Accepted>> {
    Err(AdminRefusal::OutcomeUnknown)
}

#[must_use]
pub struct Plan<'a> {
    cx: &'a BackupContext<'a>,
    commit: Commit,
    works: Vec<Work>,
    message: String,
}

impl<'a> Plan<'a> {
    pub fn new(cx: &'a BackupContext<'a>) -> Plan<'a> {
        Plan { cx, commit: Commit::default(), works: Vec::new(), message: String::new() }
    }

    /// Returns the number of records that the plan writes or deletes, without its new tasks.
    pub fn writes(&self) -> usize {
        self.commit.writes.len()
    }

    /// Makes the plan fail if the record with this key changes before the plan is applied.
    pub fn depend_on(mut self, key: String) -> Self {
        let version = super::record(self.cx.state, &key).map_or(0, |record| record.version);
        self.commit.expected.insert(key, version);
        self
    }

    /// Writes a record in its stored form, or with `None`, deletes it.
    pub fn write(mut self, key: String, value: Option<String>) -> Self {
        self.commit.writes.insert(key.clone(), value);
        self.depend_on(key)
    }

    pub fn put<T: Record>(self, name: &str, value: &T) -> Self {
        self.write(T::key(name), Some(value.encode()))
    }

    pub fn delete<T: Record>(self, name: &str) -> Self {
        self.write(T::key(name), None)
    }

    /// Ends the hold of a volume.
    pub fn release(mut self, volume: proto::VolumeId) -> Self {
        self.commit.holds.insert(volume, None);
        self
    }

    /// Sets the sentence of the response.
    pub fn respond(self, message: String) -> Self {
        Plan { message, ..self }
    }

    /// Sets the sentence of the response, and adds it to the event log.
    pub fn report(mut self, kind: v1::EventKind, message: String) -> Self {
        let text = message[..message.floor_char_boundary(EVENT_MAX)].replace(char::is_control, " ");
        self.commit.event = Some(RecordEvent { kind: kind.to_string(), text, is_warning: false });
        self.respond(message)
    }

    /// Queues a task for each of `works`.
    pub fn start(mut self, works: impl IntoIterator<Item = Work>) -> Self {
        self.works.extend(works);
        self
    }

    /// Like [`Plan::start`], but skips the work whose previous task has not ended.
    pub fn start_unless_pending(self, works: impl IntoIterator<Item = Work>) -> Self {
        let pending = Vec::from_iter(self.cx.records.pending_tasks().map(|task| &task.work));
        self.start(works.into_iter().filter(|work| !pending.contains(&work)))
    }

    /// Cancels a task. One that was claimed ends only after a daemon has cleaned up.
    pub fn cancel(self, task: &Task) -> Self {
        let mut task = Task { cancel: true, ..task.clone() };
        // These kinds have changed records on submission, which a daemon must undo.
        if task.claims == 0 && !matches!(task.work, Work::Tier(_) | Work::Connect { .. }) {
            task.state = TaskState::Cancelled;
            task.ended_ms = self.cx.now_ms;
        }
        self.put(&task.id.record_name(), &task)
    }

    /// Proposes the plan with a receipt for `call`. The handler then runs again, and must use [`find_receipt`].
    pub fn into_reply<R>(self, call: &Call) -> Result<Reply<R>> {
        let commit = self.into_commit(Some(&receipt_name(call)))?;
        Ok(Reply::Plan(Op::Records(commit)))
    }

    /// Numbers the tasks, adds the receipt with this name, and validates the result.
    pub fn into_commit(mut self, receipt: Option<&str>) -> Result<Commit> {
        let BackupContext { state, records, now_ms, .. } = *self.cx;
        if !self.works.is_empty() && records.values::<DaemonStatus>().all(|daemon| daemon.stopped) {
            let fix = "on each node: systemctl start blockd-backup; in a development cluster: blockctl dev up --backup";
            return Err(Failure::new(ErrorCode::NO_BACKUP_DAEMON, "no node runs the backup daemon")
                .fix(fix)
                .into());
        }
        let last = state.header().last_job;
        let tasks = Vec::from_iter((last + 1..).map(TaskId).take(self.works.len()));
        for (id, work) in tasks.iter().zip(std::mem::take(&mut self.works)) {
            self = work.repository().map(RepositoryConfig::key).into_iter().fold(self, Plan::depend_on);
            let identify = |name: &String| Some((name.clone(), state.volume_named(name)?.0.0));
            let volume_ids = work.volumes().iter().filter_map(identify).collect();
            let task = Task { volume_ids, ..Task::new(*id, work, now_ms) }.encode();
            if task.len() > TASK_MAX {
                return Err(invalid("the request is too large for one job", "name fewer objects at once"));
            }
            self = self.write(Task::key(&id.record_name()), Some(task));
        }
        if let Some(name) = receipt {
            let receipt =
                Receipt { message: self.message.clone(), tasks, uptime_ms: self.cx.core.uptime_ms() };
            self = self.put(name, &receipt);
        }
        self.commit.check().map(|()| self.commit)
    }
}
