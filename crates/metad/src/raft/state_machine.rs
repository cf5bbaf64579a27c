//! Implements openraft's state machine.
//!
//! The driver task owns the in-memory state. This adapter sends it committed entries, and then stores the
//! changed rows together with the applied index.

use super::database::{Applied, Db, Write};
use super::snapshot::{self, SnapshotFile, Snapshots};
use super::types::{
    EncodedCommand, Entry, LogId, Reply, SnapshotMeta, StorageError, StorageIOError, StoredMembership, Types,
};
use cluster::core::tables::LoadError;
use cluster::{KeyChange, MetaState};
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use proto::LogIndex;
use tokio::sync::{mpsc, oneshot};

/// A committed log entry. Blank and membership entries have no command.
pub struct Committed {
    pub index: LogIndex,
    pub command: Option<EncodedCommand>,
}

/// The result and the changed rows of each entry, or an error if a command cannot be decoded.
pub type Outcomes = Result<Vec<(Reply, Vec<KeyChange>)>, cluster::DecodeError>;

/// A message to the owner of the `MetaState`.
pub enum MachineCall {
    /// Apply the entries in order and respond with their outcomes.
    Apply { entries: Vec<Committed>, done: oneshot::Sender<Outcomes> },
    /// Replace the state with that of a snapshot, which is already stored in the database.
    Install { state: Box<MetaState>, done: oneshot::Sender<()> },
}

/// Converts openraft's zero-based log index to the one-based index that `MetaState` uses.
pub fn to_index(id: LogId) -> LogIndex {
    LogIndex(id.index + 1)
}

pub struct StateMachine {
    db: Db,
    snapshots: Snapshots,
    machine: mpsc::Sender<MachineCall>,
}

impl StateMachine {
    pub fn new(db: Db, snapshots: Snapshots, machine: mpsc::Sender<MachineCall>) -> StateMachine {
        StateMachine { db, snapshots, machine }
    }

    #[expect(clippy::result_large_err, reason = "openraft requires this error type")]
    async fn call<T>(&self, call: impl FnOnce(oneshot::Sender<T>) -> MachineCall) -> Result<T, StorageError> {
        let (done, wait) = oneshot::channel();
        self.machine.send(call(done)).await.map_err(|_| write_error(ShuttingDown))?;
        wait.await.map_err(|_| write_error(ShuttingDown))
    }
}

/// The driver task has ended, which happens only during shutdown.
#[derive(Debug, thiserror::Error)]
#[error("the driver task has stopped")]
struct ShuttingDown;

fn read_error(e: impl std::error::Error + Send + Sync + 'static) -> StorageError {
    StorageIOError::read_state_machine(AnyError::new(&e)).into()
}
fn write_error(e: impl std::error::Error + Send + Sync + 'static) -> StorageError {
    StorageIOError::write_state_machine(AnyError::new(&e)).into()
}
fn snapshot_error(e: impl std::error::Error + Send + Sync + 'static) -> StorageError {
    StorageIOError::write_snapshot(None, AnyError::new(&e)).into()
}

/// Runs blocking or CPU-intensive work on a separate thread at normal priority.
#[expect(clippy::result_large_err, reason = "openraft requires this error type")]
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, StorageError> {
    tokio::task::spawn_blocking(|| os::priority::at_normal_priority(work)).await.map_err(snapshot_error)
}

/// The reason why a received snapshot cannot be loaded.
#[derive(Debug, thiserror::Error)]
enum InstallError {
    #[error(transparent)]
    Snapshot(#[from] snapshot::SnapshotError),
    #[error(transparent)]
    Rows(#[from] LoadError),
}

/// Verifies a snapshot and builds the state from it. This happens before the database is touched, so that a
/// bad snapshot cannot replace good rows.
fn load(file: &SnapshotFile) -> Result<(Vec<cluster::Row>, Box<MetaState>), InstallError> {
    let (_, rows) = snapshot::read(file)?;
    let state = MetaState::load(rows.iter().cloned())?;
    Ok((rows, Box::new(state)))
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let applied = self.db.applied().map_err(read_error)?;
        Ok((applied.last, applied.membership))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Reply>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut applied = self.db.applied().map_err(read_error)?;
        let mut committed = Vec::new();
        for entry in entries {
            applied.last = Some(entry.log_id);
            let command = match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(command) => Some(command),
                EntryPayload::Membership(m) => {
                    applied.membership = StoredMembership::new(Some(entry.log_id), m);
                    None
                }
            };
            committed.push(Committed { index: to_index(entry.log_id), command });
        }
        let outcomes = self.call(|done| MachineCall::Apply { entries: committed, done }).await?;
        let outcomes = outcomes.map_err(write_error)?;
        let (replies, changes): (Vec<Reply>, Vec<Vec<KeyChange>>) = outcomes.into_iter().unzip();
        let changes = changes.into_iter().flatten().collect();
        self.db.write(Write::Apply { changes, applied }).await.map_err(write_error)?;
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { db: self.db.clone(), snapshots: self.snapshots.clone() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        Ok(Box::new(self.snapshots.begin().map_err(snapshot_error)?))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotFile>,
    ) -> Result<(), StorageError> {
        let file = (*snapshot).clone();
        let (rows, state) = blocking(move || load(&file)).await?.map_err(snapshot_error)?;
        let applied = Applied { last: meta.last_log_id, membership: meta.last_membership.clone() };
        self.db.write(Write::Install { rows, applied }).await.map_err(snapshot_error)?;
        let snapshots = self.snapshots.clone();
        blocking(move || snapshots.make_current(&snapshot)).await?.map_err(snapshot_error)?;
        self.call(|done| MachineCall::Install { state, done }).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let current = self.snapshots.current().map_err(read_error)?;
        // A crash during an install can leave the new snapshot in the database but the previous file on disk.
        // That file no longer connects to the log, so hide it and let Raft build a new one.
        let purged = self.db.purged().map_err(read_error)?;
        let current = current.filter(|(meta, _)| meta.last_log_id >= purged);
        Ok(current.map(|(meta, file)| Snapshot { meta, snapshot: Box::new(file) }))
    }
}

pub struct Builder {
    db: Db,
    snapshots: Snapshots,
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        let db = self.db.clone();
        let snapshots = self.snapshots.clone();
        let (meta, file) = blocking(move || snapshots.build(&db)).await?.map_err(snapshot_error)?;
        Ok(Snapshot { meta, snapshot: Box::new(file) })
    }
}
