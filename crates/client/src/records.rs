//! Typed access to the records of [`schema::backups`], for the backup daemons.
//!
//! Only root on a host of the cluster may use them. A change is a [`Commit`], which takes effect
//! completely or not at all, and only if the records that it expects are unchanged.

use crate::control::{Control, ControlError, Rpc, request_id};
use crate::v1;
use errors::ErrorCode;
use schema::backups::{Record, Records, Stored, Work};

/// The longest text of an event or a hold, in bytes.
const TEXT_MAX: usize = 1000;

type Result<T> = std::result::Result<T, ControlError>;

/// Returns a new request ID with which the holder of a volume may change it.
#[must_use]
pub fn holder_request_id() -> Vec<u8> {
    let prefix = proto::RequestId::HOLDER_PREFIX;
    prefix.into_iter().chain(request_id().into_iter().skip(prefix.len())).collect()
}

/// Returns whether a commit was refused because a record did not have the expected version.
#[must_use]
pub fn is_conflict(error: &ControlError) -> bool {
    error.is(ErrorCode::RECORD_CHANGED)
}

/// Returns the records whose keys start with `prefix`.
///
/// # Errors
///
/// Like every function of this module, fails like [`Control::call`], or if a record cannot be decoded.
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
    /// The cluster's clock at the latest response, in Unix milliseconds.
    pub wall_ms: u64,
}

impl Watch {
    /// Starts to follow the records whose keys start with `prefix`.
    #[must_use]
    pub fn new(prefix: &str) -> Watch {
        Watch { prefix: prefix.into(), revision: None, wall_ms: 0 }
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
        let records = Records::from_iter(
            response.records.into_iter().map(|record| (record.key, record.value, record.version)),
        );
        records.check_readable().map_err(|failure| ControlError::Refused(Box::new(failure.into())))?;
        self.wall_ms = response.wall_ms;
        Ok((self.revision.replace(response.revision) != Some(response.revision)).then_some(records))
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
    pub fn put<T: Record>(mut self, name: &str, value: &T) -> Commit {
        self.0.put.insert(T::key(name), value.encode());
        self
    }

    /// Deletes a record, if it exists.
    pub fn delete<T: Record>(mut self, name: &str) -> Commit {
        self.0.delete.push(T::key(name));
        self
    }

    /// Writes a record, which must have this version.
    pub fn replace<T: Record>(self, name: &str, version: u64, value: &T) -> Commit {
        self.expect::<T>(name, version).put(name, value)
    }

    /// Deletes a record, which must be unchanged since it was read.
    pub fn remove<T: Record>(self, old: &Stored<T>) -> Commit {
        self.expect::<T>(&old.name, old.version).delete::<T>(&old.name)
    }

    /// Places or replaces the hold of the volume with this ID. `kind` is one word, and `reason` completes the
    /// sentence "Volume NAME is ...".
    pub fn hold(mut self, volume: u64, kind: v1::HoldKind, reason: &str, ticket: u64) -> Commit {
        self.0.holds.push(v1::HoldChange { volume, reason: one_line(reason), ticket, kind: kind.into() });
        self
    }

    /// Releases the hold of the volume with this ID.
    pub fn release(mut self, volume: u64) -> Commit {
        self.0.holds.push(v1::HoldChange { volume, ..Default::default() });
        self
    }

    /// Adds an entry to the event log. A commit has at most one.
    pub fn event(mut self, kind: v1::EventKind, text: &str) -> Commit {
        self.0.event_kind = kind.into();
        self.0.event = one_line(text);
        self.0.event_is_warning = false;
        self
    }

    /// Like [`Commit::event`], for an event that needs attention.
    pub fn warning(self, kind: v1::EventKind, text: &str) -> Commit {
        Commit(v1::CommitRecordsRequest { event_is_warning: true, ..self.event(kind, text).0 })
    }

    /// Sends the commit, and returns the version of the records that it wrote.
    ///
    /// # Errors
    ///
    /// Fails like [`Control::call`]. [`is_conflict`] tells whether a record has changed.
    pub async fn send(&self, control: &Control) -> Result<u64> {
        let request = v1::CommitRecordsRequest { request_id: request_id(), ..self.0.clone() };
        Ok(control.call(request, Rpc::commit_records).await?.version)
    }

    /// Queues a task, together with the records that this commit expects and writes. Returns the IDs of the jobs.
    ///
    /// # Errors
    ///
    /// Fails like [`Commit::send`].
    pub async fn submit(self, control: &Control, work: &Work) -> Result<Vec<u64>> {
        let work = serde_json::json!(work).to_string();
        let request = v1::SubmitWorkRequest {
            expected: self.0.expected,
            put: self.0.put,
            work,
            request_id: request_id(),
        };
        Ok(control.call(request, Rpc::submit_work).await?.jobs)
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
