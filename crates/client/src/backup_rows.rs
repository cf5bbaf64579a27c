//! Typed access to the rows and the tasks of [`protection_rules::backups::state`], for the backup daemons.
//!
//! Only root on a host of the cluster may use them. A change is a [`Commit`], which takes effect
//! completely or not at all, and only if the rows that it expects are unchanged.

use crate::control::{Control, ControlError, Rpc, request_id};
use crate::v1;
use errors::{ErrorCode, Failure, exit};
use protection_rules::backups::state::{BackupState, SharedRow, Stored};
use schema::rows::task_work::Work;
use schema::rows::{JobRow, NewEvent, TaskWork};
use schema::strict::Unreadable;

/// The longest reason of a hold, in bytes.
const REASON_MAX: usize = 1000;

type Result<T> = std::result::Result<T, ControlError>;

/// Returns whether a commit was refused because a row or a task did not have the expected version.
#[must_use]
pub fn is_conflict(error: &ControlError) -> bool {
    error.is(ErrorCode::RECORD_CHANGED)
}

fn unreadable(error: Unreadable) -> ControlError {
    let failure = Failure::new(ErrorCode::INVALID_RECORD, "The state of the backups cannot be read")
        .with_exit(exit::STATE)
        .cause(error.to_string())
        .fix("upgrade this host to the release of the cluster leader");
    ControlError::Refused(Box::new(failure.into()))
}

/// Returns the state that every daemon follows. It lacks secrets, catalogs and lineages, which [`get`] and [`list`] read.
///
/// # Errors
///
/// Like every function of this module, fails like [`Control::call`], or if a row cannot be decoded.
pub async fn read(control: &Control) -> Result<BackupState> {
    Watch::new().next(control).await.map(Option::unwrap_or_default)
}

/// Returns the row of type `T` with this name.
///
/// # Errors
///
/// See [`read`].
pub async fn get<T: SharedRow>(control: &Control, name: &str) -> Result<Option<Stored<T>>> {
    Ok(list_prefixed::<T>(control, name).await?.into_iter().find(|row| row.name == name))
}

/// Returns the rows of type `T`, by name.
///
/// # Errors
///
/// See [`read`].
pub async fn list<T: SharedRow>(control: &Control) -> Result<Vec<Stored<T>>> {
    list_prefixed(control, "").await
}

/// Like [`list`], for the rows whose names start with `prefix`.
///
/// # Errors
///
/// See [`read`].
pub async fn list_prefixed<T: SharedRow>(control: &Control, prefix: &str) -> Result<Vec<Stored<T>>> {
    let request = v1::ListBackupRowsRequest { table: T::NAME.into(), prefix: prefix.into() };
    let rows = control.call(request, Rpc::list_backup_rows).await?.rows;
    rows.iter().map(|row| Stored::from_api(row).map_err(unreadable)).collect()
}

/// Changes a row, which starts with its default value, and repeats that if the row changes meanwhile.
/// Nothing is written if `change` leaves the value as it is.
///
/// # Errors
///
/// See [`read`].
pub async fn update<T: SharedRow>(control: &Control, name: &str, change: impl Fn(&mut T)) -> Result<T> {
    loop {
        let stored = get::<T>(control, name).await?;
        let version = stored.as_ref().map_or(0, |stored| stored.version);
        let old = stored.map(|stored| stored.value).unwrap_or_default();
        let mut new = old.clone();
        change(&mut new);
        let commit = Commit::new().replace(name, version, &new);
        if new == old || commit.try_send(control).await?.is_some() {
            return Ok(new);
        }
    }
}

/// Stores the progress of a running task under its current claim, and returns the task's new version.
///
/// The request has no ID, because renewals are so frequent that they would displace all other responses from metad's
/// cache. A retry of a renewal that has arrived therefore fails as a conflict, and the caller must read the task again.
///
/// # Errors
///
/// Fails like [`Commit::send`].
pub async fn renew(control: &Control, task: &JobRow) -> Result<u64> {
    let request =
        v1::CommitBackupRowsRequest { commit: Some(Commit::new().task(task).0), request_id: Vec::new() };
    Ok(control.call(request, Rpc::commit_backup_rows).await?.version)
}

/// Follows the state that [`read`] returns.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    revision: Option<u64>,
    /// The cluster's clock at the latest response, in Unix milliseconds.
    pub wall_ms: u64,
    /// The number of rows and tasks in the latest state.
    pub row_count: usize,
}

impl Watch {
    /// Returns a watch that has seen no state yet.
    #[must_use]
    pub fn new() -> Watch {
        Watch::default()
    }

    /// Returns the whole state: at once on the first call, and later as soon as it has changed. Returns `None` if it
    /// does not change for about three seconds.
    ///
    /// # Errors
    ///
    /// See [`read`].
    pub async fn next(&mut self, control: &Control) -> Result<Option<BackupState>> {
        let request = v1::ReadBackupStateRequest { changed_since: self.revision };
        let response = control.call(request, Rpc::read_backup_state).await?;
        self.wall_ms = response.wall_ms;
        if self.revision == Some(response.revision) {
            return Ok(None);
        }
        // An unreadable state does not count as seen, so the next call fails too.
        let state = BackupState::from_api(&response).map_err(unreadable)?;
        self.revision = Some(response.revision);
        self.row_count = response.rows.len() + response.tasks.len();
        Ok(Some(state))
    }
}

/// An atomic change of rows, holds and a task.
#[derive(Clone, Default)]
#[must_use]
pub struct Commit(v1::BackupCommit);

impl Commit {
    /// Returns a commit that changes nothing.
    pub fn new() -> Commit {
        Commit::default()
    }

    /// Returns whether the commit has no changes and no conditions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0 == v1::BackupCommit::default()
    }

    /// Stores a task, which must be pending and still have the version in `row`. A commit has at most one.
    pub fn task(mut self, row: &JobRow) -> Commit {
        self.0.task = Some(row.clone());
        self
    }

    /// Requires a row to have this version, or with 0, not to exist.
    pub fn expect<T: SharedRow>(mut self, name: &str, version: u64) -> Commit {
        self.0.expected.push(v1::ExpectedRow { row: Some(T::row_id(name)), version });
        self
    }

    /// Writes a row.
    pub fn put<T: SharedRow>(mut self, name: &str, value: &T) -> Commit {
        self.0.put.push(value.to_row(name));
        self
    }

    /// Deletes a row, if it exists.
    pub fn delete<T: SharedRow>(mut self, name: &str) -> Commit {
        self.0.delete.push(T::row_id(name));
        self
    }

    /// Writes a row, which must have this version.
    pub fn replace<T: SharedRow>(self, name: &str, version: u64, value: &T) -> Commit {
        self.expect::<T>(name, version).put(name, value)
    }

    /// Deletes a row, which must be unchanged since it was read.
    pub fn remove<T: SharedRow>(self, old: &Stored<T>) -> Commit {
        self.expect::<T>(&old.name, old.version).delete::<T>(&old.name)
    }

    /// Places or replaces the hold of the volume with this ID. `reason` completes the sentence "Volume NAME is ...".
    pub fn hold(mut self, volume: u64, kind: v1::HoldKind, reason: &str, ticket: u64) -> Commit {
        self.0.holds.push(v1::HoldChange {
            volume,
            reason: one_line(reason),
            ticket,
            kind: kind.into(),
            imported_snapshot: None,
        });
        self
    }

    /// Like [`Commit::hold`], for the import of the snapshot with this ID in hexadecimal.
    pub fn hold_for_import(mut self, volume: u64, snapshot: &str, reason: &str, ticket: u64) -> Commit {
        self.0.holds.push(v1::HoldChange {
            volume,
            reason: one_line(reason),
            ticket,
            kind: v1::HoldKind::Importing.into(),
            imported_snapshot: Some(snapshot.into()),
        });
        self
    }

    /// Releases the hold of the volume with this ID.
    pub fn release(mut self, volume: u64) -> Commit {
        self.0.holds.push(v1::HoldChange { volume, ..Default::default() });
        self
    }

    /// Adds an entry to the event log. A commit has at most one.
    pub fn event(mut self, kind: v1::EventKind, text: &str) -> Commit {
        self.0.event = Some(NewEvent::info(kind, text));
        self
    }

    /// Like [`Commit::event`], for an event that needs attention.
    pub fn warning(mut self, kind: v1::EventKind, text: &str) -> Commit {
        self.0.event = Some(NewEvent::warning(kind, text));
        self
    }

    /// Sends the commit, and returns the version of the rows and the task that it wrote.
    ///
    /// # Errors
    ///
    /// Fails like [`Control::call`]. [`is_conflict`] tells whether a row has changed.
    pub async fn send(&self, control: &Control) -> Result<u64> {
        let request = v1::CommitBackupRowsRequest { commit: Some(self.0.clone()), request_id: request_id() };
        Ok(control.call(request, Rpc::commit_backup_rows).await?.version)
    }

    /// Queues a task, together with the rows that this commit expects and writes. Returns the IDs of the jobs.
    ///
    /// # Errors
    ///
    /// Fails like [`Commit::send`].
    pub async fn submit(self, control: &Control, work: &Work) -> Result<Vec<u64>> {
        let work = Some(TaskWork { work: Some(work.clone()) });
        let request = v1::SubmitWorkRequest { commit: Some(self.0), work, request_id: request_id() };
        Ok(control.call(request, Rpc::submit_work).await?.jobs)
    }

    /// Like [`Commit::send`], but returns `None` if a row does not have the expected version.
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

/// Makes `text` acceptable as the reason of a hold.
fn one_line(text: &str) -> String {
    let mut line = text.replace(char::is_control, " ");
    line.truncate(line.floor_char_boundary(REASON_MAX));
    line
}
