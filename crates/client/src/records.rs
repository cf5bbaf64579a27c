//! Typed access to the records of the [`backup`] crate, and the tasks of the backup daemons.
//!
//! Reading needs the role `viewer`, and changing needs `admin`. A change is a [`Commit`], which takes effect
//! completely or not at all, and only if the records that it expects are unchanged.

use crate::control::{Control, ControlError, Rpc, request_id};
use crate::selector::Selector;
use crate::v1;
use backup::{
    BackupWork, Policy, PolicyStatus, Record, Records, Stored, Task, TaskCounter, TaskId, TaskState, Work,
};
use proto::error::{ErrorCode, Failure};
use std::time::{Duration, SystemTime};

/// The longest text of an event or a hold, in bytes.
const TEXT_MAX: usize = 1000;
/// The most tasks in one commit, which keeps it below metad's limit.
const TASKS_PER_COMMIT: usize = 500;

type Result<T> = std::result::Result<T, ControlError>;

/// Returns whether a commit was refused because a record did not have the expected version.
#[must_use]
pub fn is_conflict(error: &ControlError) -> bool {
    matches!(error, ControlError::Refused(detail) if detail.error_code() == ErrorCode::RECORD_CHANGED)
}

/// Converts the records of a response.
#[must_use]
pub fn from_api(records: Vec<v1::Record>) -> Records {
    records.into_iter().map(|record| (record.key, record.value, record.version)).collect()
}

/// Returns the records whose keys start with `prefix`.
///
/// # Errors
///
/// Like every function of this module, fails like [`Control::call`].
pub async fn read(control: &Control, prefix: &str) -> Result<Records> {
    Watch::new(prefix).next(control).await.map(Option::unwrap_or_default)
}

/// Returns the record of kind `T` with this name.
///
/// # Errors
///
/// See [`read`].
pub async fn get<T: Record>(control: &Control, name: &str) -> Result<Option<Stored<T>>> {
    Ok(read(control, &T::key(name)).await?.get(name))
}

/// Returns the records of kind `T`, by name.
///
/// # Errors
///
/// See [`read`].
pub async fn list<T: Record>(control: &Control) -> Result<Vec<Stored<T>>> {
    Ok(read(control, T::PREFIX).await?.all())
}

/// Changes a record, which starts with its default value, and repeats that if the record changes meanwhile.
/// Nothing is written if `change` leaves the value as it is.
///
/// # Errors
///
/// See [`read`].
pub async fn update<T: Record + Default + Clone + PartialEq>(
    control: &Control,
    name: &str,
    change: impl Fn(&mut T),
) -> Result<T> {
    loop {
        let records = read(control, &T::key(name)).await?;
        let old: T = records.value(name).unwrap_or_default();
        let mut new = old.clone();
        change(&mut new);
        let commit = Commit::new().expect::<T>(name, records.version::<T>(name)).put(name, &new);
        if new == old || commit.try_send(control).await?.is_some() {
            return Ok(new);
        }
    }
}

/// Follows the records with one prefix.
#[derive(Clone, Debug)]
pub struct Watch {
    prefix: String,
    revision: Option<u64>,
}

impl Watch {
    /// Starts to follow the records whose keys start with `prefix`.
    #[must_use]
    pub fn new(prefix: &str) -> Watch {
        Watch { prefix: prefix.into(), revision: None }
    }

    /// Returns all the records: at once on the first call, and later as soon as one has changed. Returns `None` if
    /// none changes for about three seconds.
    ///
    /// # Errors
    ///
    /// See [`read`].
    pub async fn next(&mut self, control: &Control) -> Result<Option<Records>> {
        let request = v1::ListRecordsRequest { prefix: self.prefix.clone(), changed_since: self.revision };
        let response = control.call(request, Rpc::list_records).await?;
        let has_changed = self.revision.replace(response.revision) != Some(response.revision);
        Ok(has_changed.then(|| from_api(response.records)))
    }
}

/// An atomic change of records and holds.
#[derive(Clone, Default)]
#[must_use]
pub struct Commit(v1::CommitRecordsRequest);

impl Commit {
    /// Returns a commit that changes nothing.
    pub fn new() -> Commit {
        Commit::default()
    }

    /// Requires a record to have this version, or with 0, not to exist.
    pub fn expect<T: Record>(mut self, name: &str, version: u64) -> Commit {
        self.0.expected.insert(T::key(name), version);
        self
    }

    /// Writes a record.
    ///
    /// # Panics
    ///
    /// Panics if the value has no JSON form, such as a map whose keys are not strings.
    pub fn put<T: Record>(mut self, name: &str, value: &T) -> Commit {
        self.0.put.insert(T::key(name), serde_json::to_string(value).expect("records serialize"));
        self
    }

    /// Deletes a record, if it exists.
    pub fn delete<T: Record>(mut self, name: &str) -> Commit {
        self.0.delete.push(T::key(name));
        self
    }

    /// Places or replaces the hold of the volume with this ID. `kind` is one word, and `reason` completes the
    /// sentence "Volume NAME is ...".
    pub fn hold(mut self, volume: u64, kind: &str, reason: &str, ticket: u64) -> Commit {
        self.0.holds.push(v1::HoldChange { volume, reason: one_line(reason), ticket, kind: kind.into() });
        self
    }

    /// Releases the hold of the volume with this ID.
    pub fn release(mut self, volume: u64) -> Commit {
        self.0.holds.push(v1::HoldChange { volume, ..Default::default() });
        self
    }

    /// Adds an entry to the event log. A commit has at most one.
    pub fn event(mut self, kind: &str, text: &str) -> Commit {
        (self.0.event_kind, self.0.event, self.0.event_is_warning) = (kind.into(), one_line(text), false);
        self
    }

    /// Like [`Commit::event`], for an event that needs attention.
    pub fn warning(self, kind: &str, text: &str) -> Commit {
        Commit(v1::CommitRecordsRequest { event_is_warning: true, ..self.event(kind, text).0 })
    }

    /// Returns the request, with a new request ID.
    #[must_use]
    pub fn request(&self) -> v1::CommitRecordsRequest {
        v1::CommitRecordsRequest { request_id: request_id(), ..self.0.clone() }
    }

    /// Sends the commit, and returns the version of the records that it wrote.
    ///
    /// # Errors
    ///
    /// Fails like [`Control::call`]. [`is_conflict`] tells whether a record has changed.
    pub async fn send(&self, control: &Control) -> Result<u64> {
        Ok(control.call(self.request(), Rpc::commit_records).await?.version)
    }

    /// Like [`Commit::send`], but returns `None` if a record does not have the expected version.
    ///
    /// # Errors
    ///
    /// See [`read`].
    pub async fn try_send(&self, control: &Control) -> Result<Option<u64>> {
        match self.send(control).await {
            Err(error) if is_conflict(&error) => Ok(None),
            result => result.map(Some),
        }
    }
}

/// Makes `text` acceptable as the text of an event or a hold.
fn one_line(text: &str) -> String {
    let mut line = text.replace(char::is_control, " ");
    line.truncate(line.floor_char_boundary(TEXT_MAX));
    line
}

pub(crate) fn now_ms() -> u64 {
    u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Returns an error that looks like a refusal by metad, which cannot check what records mean.
pub(crate) fn refusal(code: ErrorCode, message: String, fix: &str) -> ControlError {
    ControlError::Refused(Box::new(Failure::new(code, message).fix(fix).into()))
}

/// Returns the repository with this name among `records`, or the refusal for a missing one.
pub(crate) fn repository(records: &Records, name: &str) -> Result<Stored<backup::RepositoryConfig>> {
    let missing = || format!("repository {name} does not exist");
    records
        .get(name)
        .ok_or_else(|| refusal(ErrorCode::UNKNOWN_REPOSITORY, missing(), "blockctl repository list"))
}

/// Checks that `work` can be submitted. `records` must include those below [`backup::WATCHED`].
///
/// # Errors
///
/// Returns a refusal if the work's repository does not exist, or if no node has started a backup daemon.
pub fn check_runnable(records: &Records, work: &Work) -> Result<()> {
    work.repository().map(|name| repository(records, name)).transpose()?;
    if records.all::<backup::DaemonStatus>().iter().all(|daemon| daemon.value.stopped) {
        let (message, fix) =
            ("no node runs the backup daemon".into(), "on each node: systemctl start blockd-backup");
        return Err(refusal(ErrorCode::NO_BACKUP_DAEMON, message, fix));
    }
    Ok(())
}

/// Queues a task for the backup daemons.
///
/// # Errors
///
/// See [`read`].
pub async fn submit(control: &Control, work: Work) -> Result<TaskId> {
    Ok(submit_with(control, Commit::new(), vec![work]).await?[0])
}

/// Queues tasks together with `commit`. Schedulers use its expected versions to start work exactly once.
///
/// Only the first 500 tasks are queued atomically with the commit.
///
/// # Errors
///
/// Fails like [`Commit::send`].
pub async fn submit_with(control: &Control, mut commit: Commit, works: Vec<Work>) -> Result<Vec<TaskId>> {
    let mut ids = Vec::new();
    loop {
        let counter = get::<TaskCounter>(control, "").await?;
        let (mut last, version) = counter.map_or((0, 0), |counter| (counter.value.0, counter.version));
        let (first, mut attempt) = (last + 1, commit.clone().expect::<TaskCounter>("", version));
        for work in works.iter().skip(ids.len()).take(TASKS_PER_COMMIT) {
            last += 1;
            attempt =
                attempt.put(&TaskId(last).record_name(), &Task::new(TaskId(last), work.clone(), now_ms()));
        }
        match attempt.put("", &TaskCounter(last)).send(control).await {
            Ok(_) => {
                ids.extend((first..=last).map(TaskId));
                commit = Commit::new();
                if ids.len() == works.len() {
                    return Ok(ids);
                }
            }
            Err(error) if is_conflict(&error) => {
                // If the counter is unchanged, the conflict is about one of the caller's records.
                if read(control, TaskCounter::PREFIX).await?.version::<TaskCounter>("") == version {
                    return Err(error);
                }
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns a task, unless it does not exist or has been removed some time after its end.
///
/// # Errors
///
/// See [`read`].
pub async fn task(control: &Control, id: TaskId) -> Result<Option<Task>> {
    Ok(get::<Task>(control, &id.record_name()).await?.map(|stored| stored.value))
}

/// Waits for a task to end, and returns it. Returns `None` if it does not exist.
///
/// `report` is called with each state before that, and at least every few seconds. If it returns false, the wait
/// ends with that state.
///
/// # Errors
///
/// See [`read`].
pub async fn follow(
    control: &Control,
    id: TaskId,
    mut report: impl FnMut(&Task) -> bool,
) -> Result<Option<Task>> {
    // The task outlives an election, so the wait should too.
    let control = control.with_timeout(Duration::from_secs(60));
    let name = id.record_name();
    let (mut watch, mut current) = (Watch::new(&Task::key(&name)), None);
    loop {
        if let Some(records) = watch.next(&control).await? {
            current = records.value::<Task>(&name);
        }
        if current.as_ref().is_none_or(|task| task.state.has_ended() || !report(task)) {
            return Ok(current);
        }
    }
}

/// Returns the commit that cancels a task. A task that was claimed ends only after a daemon has cleaned up.
pub fn cancellation(task: &Stored<Task>) -> Commit {
    let mut cancelled = Task { cancel: true, ..task.value.clone() };
    // These kinds have changed records or holds on submission, which a daemon must undo.
    let needs_cleanup = matches!(cancelled.work, Work::Tier(_) | Work::Connect { .. });
    if cancelled.claims == 0 && !needs_cleanup {
        (cancelled.state, cancelled.ended_ms) = (TaskState::Cancelled, now_ms());
    }
    Commit::new().expect::<Task>(&task.name, task.version).put(&task.name, &cancelled)
}

/// Cancels a task. Returns false if it does not exist or has already ended.
///
/// # Errors
///
/// See [`read`].
pub async fn cancel(control: &Control, id: TaskId) -> Result<bool> {
    loop {
        let task = get::<Task>(control, &id.record_name()).await?;
        let Some(task) = task.filter(|task| !task.value.state.has_ended()) else { return Ok(false) };
        if cancellation(&task).try_send(control).await?.is_some() {
            return Ok(true);
        }
    }
}

/// Returns the names of the volumes that a backup policy selects. Held and retired volumes are never selected.
#[must_use]
pub fn selected_volumes(policy: &Policy, volumes: &[v1::VolumeSummary]) -> Vec<String> {
    let selector = policy.selector.as_deref().map(str::parse::<Selector>);
    let has_labels =
        |volume| selector.as_ref().is_none_or(|selector| selector.as_ref().is_ok_and(|s| s.matches(volume)));
    let is_usable = |volume: &v1::VolumeSummary| {
        volume.hold.is_none()
            && volume.retired_name.is_empty()
            && !volume.labels.contains_key(backup::labels::CREATED_BY)
    };
    let selected = volumes
        .iter()
        .filter(|volume| is_usable(volume) && policy.matches_name(&volume.name) && has_labels(volume));
    selected.map(|volume| volume.name.clone()).collect()
}

/// Returns the commit and the tasks of one run of the backup policy `policy`, for [`submit_with`].
///
/// `records` must include those below [`backup::WATCHED`]. A backup that is already queued is not queued again, so
/// that runs do not pile up behind a slow one.
pub fn policy_run(
    records: &Records,
    policy: &Stored<Policy>,
    volumes: &[v1::VolumeSummary],
    now_ms: u64,
) -> (Commit, Vec<Work>) {
    let Stored { name, value, version } = policy;
    let selected = selected_volumes(value, volumes);
    let backup = |volumes: &[String]| {
        Work::Backup(BackupWork {
            repository: value.repository.clone(),
            volumes: volumes.to_vec(),
            policy: Some(name.clone()),
            hooks: value.hooks.clone(),
            bwlimit: value.bwlimit,
            ..BackupWork::default()
        })
    };
    let group_size = if value.group { selected.len().max(1) } else { 1 };
    // The metadata goes first, because it holds the keys of the encrypted volumes.
    let metadata = Work::Metadata { repository: value.repository.clone(), only_new_keys: true };
    let mut works: Vec<_> = [metadata].into_iter().chain(selected.chunks(group_size).map(backup)).collect();
    let mut tasks = records.all::<Task>();
    tasks
        .retain(|task| task.value.state == TaskState::Queued && task.value.claims == 0 && !task.value.cancel);
    works.retain(|work| tasks.iter().all(|task| task.value.work != *work));
    let old: PolicyStatus = records.value(name).unwrap_or_default();
    let commit = Commit::new()
        .expect::<Policy>(name, *version)
        .expect::<PolicyStatus>(name, records.version::<PolicyStatus>(name))
        .put(name, &PolicyStatus { run_ms: now_ms.max(old.run_ms), volumes: selected, ..old });
    (commit, works)
}
