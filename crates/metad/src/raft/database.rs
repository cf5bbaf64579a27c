//! The redb database that holds the Raft log, Raft's metadata and the rows of the replicated state.
//!
//! A single writer thread performs all writes with group commit: each transaction contains every write that
//! is queued when it starts, in submission order. Votes and log entries are therefore never reordered, and
//! several entries share one fsync. After a failed commit, all later writes fail with the same error.
//!
//! # Invariants
//!
//! - A purge and the id of the last purged entry are written in one transaction.
//! - Changed rows and the applied index are written in one transaction.
//! - The rows of a snapshot replace all previous rows in one transaction.

use super::database_file::DatabaseFile;
use super::disk_timer::DiskTimer;
use super::encoding::{self, DecodeError};
use super::types::{LogId, StoredMembership, Vote};
use cluster::core::tables::LoadError;
use cluster::{KeyChange, MetaState, Row};
use os::state_format::{REMEDY, STATE_FORMAT};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition};
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The Raft log, by index.
const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
/// Single values, under the keys below.
const METADATA: TableDefinition<&str, &[u8]> = TableDefinition::new("marks");
/// The replicated state. [`row_key`] defines its keys.
const STATE: TableDefinition<&[u8], &[u8]> = TableDefinition::new("state");

const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
const APPLIED: &str = "applied";
const MEMBERSHIP: &str = "membership";
const FORMAT_KEY: &str = "format";

/// The database repeats the format of its directory, in case the file alone is copied from elsewhere. A database without
/// a stored version has format 1.
const FORMAT: u32 = STATE_FORMAT as u32;

/// How long to wait for the previous owner to close the file.
const OPEN_WAIT: Duration = Duration::from_secs(10);
/// A test write needs this much idle time before it, so that it rarely delays a real one.
const TEST_PAUSE: Duration = Duration::from_millis(400);
/// Maximum number of writes per transaction, which bounds the duration of a commit.
const JOBS_PER_COMMIT: usize = 512;
/// The size of redb's page cache in bytes. metad has the decoded state in memory and the kernel caches the file, so
/// redb's default of 1 GiB would only hold a third copy.
const CACHE_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    #[error("metadata database error: {0}")]
    Redb(Box<redb::Error>),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("the metadata has a row in the unknown table {0:?}; install the release that wrote it")]
    UnknownTable(String),
    #[error(transparent)]
    Level(LoadError),
    #[error(
        "the metadata database {path} has format {found}, but this metadata server reads format {FORMAT}. {REMEDY}"
    )]
    Format { path: String, found: u32 },
    #[error("the database rejects writes after an error: {0}")]
    Stopped(Arc<str>),
}

fn redb<E: Into<redb::Error>>(e: E) -> DatabaseError {
    DatabaseError::Redb(Box::new(e.into()))
}

/// The position in the Raft log that the stored rows reflect.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    pub last: Option<LogId>,
    pub membership: StoredMembership,
}

/// A write for the writer thread.
pub enum Write {
    Vote(Vote),
    /// Stores the commit index. It does not start a transaction, and is written with the next one.
    Committed(Option<LogId>),
    /// Appends encoded log entries, each with its index.
    Append(Vec<(u64, Vec<u8>)>),
    /// Removes the entry at this index and all later ones.
    Truncate(u64),
    /// Removes all entries up to and including this one.
    Purge(LogId),
    /// Stores the rows that applied entries have changed.
    Apply {
        changes: Vec<KeyChange>,
        applied: Applied,
    },
    /// Replaces all rows with those of a snapshot.
    Install {
        rows: Vec<Row>,
        applied: Applied,
    },
    /// Writes nothing, and completes after all earlier writes.
    Barrier,
    /// Rewrites an unchanged value, in order to time the disk.
    Test,
}

struct Job {
    write: Write,
    done: Option<oneshot::Sender<Result<(), DatabaseError>>>,
}

/// Owns the writer thread. Dropping it finishes the queued writes and joins the thread.
struct Writer {
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}
impl Drop for Writer {
    fn drop(&mut self) {
        drop(self.jobs.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Opens or creates the file, waiting for a previous owner that is still shutting down.
fn create(path: &Path) -> Result<Database, redb::DatabaseError> {
    let deadline = Instant::now() + OPEN_WAIT;
    loop {
        match Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(DatabaseFile::open(path)?) {
            Err(redb::DatabaseError::DatabaseAlreadyOpen) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(10));
            }
            other => return other,
        }
    }
}

/// A handle to the database. Clones share the file and the writer thread.
#[derive(Clone)]
pub struct Db {
    redb: Arc<Database>,
    writer: Arc<Writer>,
    pub timer: DiskTimer,
}

impl Db {
    /// Opens or creates the database at `path`. Fails if it has a different format version.
    pub fn open(path: &Path) -> Result<Db, DatabaseError> {
        let redb = Arc::new(create(path).map_err(redb)?);
        // Create all tables in the first transaction, so that readers can assume that they exist.
        let tx = redb.begin_write().map_err(self::redb)?;
        check_format(&tx, path)?;
        tx.commit().map_err(self::redb)?;
        // Sync the directory, because a vote is durable only if the new file's directory entry is.
        let parent = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let synced = std::fs::File::open(parent).and_then(|d| d.sync_all());
        synced.map_err(|e| self::redb(redb::StorageError::Io(e)))?;
        let (jobs, queue) = mpsc::channel();
        let database = redb.clone();
        let timer = DiskTimer::default();
        let writer_timer = timer.clone();
        let thread = std::thread::Builder::new()
            .name("database".into())
            .spawn(move || write_loop(&database, &queue, &writer_timer))
            .map_err(|e| self::redb(redb::StorageError::Io(e)))?;
        Ok(Db { redb, writer: Arc::new(Writer { jobs: Some(jobs), thread: Some(thread) }), timer })
    }

    fn send(&self, write: Write, done: Option<oneshot::Sender<Result<(), DatabaseError>>>) {
        let jobs = self.writer.jobs.as_ref().expect("the sender exists until the last handle is dropped");
        // The thread outlives the sender. If it has died anyway, the caller notices through the closed `done`
        // channel.
        let _ = jobs.send(Job { write, done });
    }

    /// Performs a write and returns when it is durable.
    pub async fn write(&self, write: Write) -> Result<(), DatabaseError> {
        let (done, wait) = oneshot::channel();
        self.send(write, Some(done));
        wait.await.unwrap_or_else(|_| Err(DatabaseError::Stopped("the writer thread has exited".into())))
    }

    /// Queues a write without waiting for it.
    pub fn write_detached(&self, write: Write) {
        self.send(write, None);
    }

    /// Starts a write for the timer, unless that has a current measurement.
    pub fn test_disk(&self) {
        if self.timer.has_been_idle_for(TEST_PAUSE) {
            // Only a write with a response channel starts a transaction.
            self.send(Write::Test, Some(oneshot::channel().0));
        }
    }

    /// Makes all writes wait until the result is dropped.
    pub fn lock(&self) -> Result<redb::WriteTransaction, DatabaseError> {
        self.redb.begin_write().map_err(redb)
    }

    fn metadata_value(&self, key: &str) -> Result<Option<Vec<u8>>, DatabaseError> {
        let tx = self.redb.begin_read().map_err(redb)?;
        let table = tx.open_table(METADATA).map_err(redb)?;
        Ok(table.get(key).map_err(redb)?.map(|v| v.value().to_vec()))
    }

    fn log_id(&self, key: &str) -> Result<Option<LogId>, DatabaseError> {
        Ok(self.metadata_value(key)?.map(|b| encoding::get_log_id(&b)).transpose()?)
    }

    pub fn vote(&self) -> Result<Option<Vote>, DatabaseError> {
        Ok(self.metadata_value(VOTE)?.map(|b| encoding::get_vote(&b)).transpose()?)
    }

    pub fn committed(&self) -> Result<Option<LogId>, DatabaseError> {
        self.log_id(COMMITTED)
    }

    pub fn purged(&self) -> Result<Option<LogId>, DatabaseError> {
        self.log_id(PURGED)
    }

    pub fn applied(&self) -> Result<Applied, DatabaseError> {
        let tx = self.redb.begin_read().map_err(redb)?;
        applied_in(&tx)
    }

    /// Returns the log entries in `range`, stopping once their encoded size reaches `bytes`. The first entry
    /// is always included.
    pub fn log(
        &self,
        range: impl RangeBounds<u64>,
        bytes: usize,
    ) -> Result<Vec<super::types::Entry>, DatabaseError> {
        let tx = self.redb.begin_read().map_err(redb)?;
        let table = tx.open_table(LOG).map_err(redb)?;
        let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
        let mut entries = Vec::new();
        let mut total_bytes = 0;
        for row in table.range(bounds).map_err(redb)? {
            let (_, value) = row.map_err(redb)?;
            entries.push(encoding::get_entry(value.value())?);
            total_bytes += value.value().len();
            if total_bytes >= bytes {
                break;
            }
        }
        Ok(entries)
    }

    pub fn last_entry(&self) -> Result<Option<LogId>, DatabaseError> {
        let tx = self.redb.begin_read().map_err(redb)?;
        let table = tx.open_table(LOG).map_err(redb)?;
        let Some((_, value)) = table.last().map_err(redb)? else { return Ok(None) };
        Ok(Some(encoding::get_entry(value.value())?.log_id))
    }

    /// Scans a consistent view of all rows without blocking writers. `head` first receives the applied
    /// position of that view, and `each` then receives every key and value.
    pub fn rows<E: From<DatabaseError>>(
        &self,
        head: impl FnOnce(&Applied) -> Result<(), E>,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<Applied, E> {
        let tx = self.redb.begin_read().map_err(redb)?;
        let applied = applied_in(&tx)?;
        head(&applied)?;
        let table = tx.open_table(STATE).map_err(redb)?;
        for row in table.iter().map_err(redb)? {
            let (key, value) = row.map_err(redb)?;
            each(key.value(), value.value())?;
        }
        Ok(applied)
    }

    /// Reads all rows, from which the in-memory state is built.
    pub fn load(&self) -> Result<(Vec<Row>, Applied), DatabaseError> {
        let mut rows = Vec::new();
        let applied = self.rows::<DatabaseError>(
            |_| Ok(()),
            |key, value| {
                rows.push((key.to_vec(), Arc::from(value)));
                Ok(())
            },
        )?;
        Ok((to_rows(rows)?, applied))
    }
}

/// Creates the tables and stores the format version in a new database. Rejects a database of another format.
fn check_format(tx: &redb::WriteTransaction, path: &Path) -> Result<(), DatabaseError> {
    let log = tx.open_table(LOG).map_err(self::redb)?;
    let state = tx.open_table(STATE).map_err(self::redb)?;
    let mut metadata = tx.open_table(METADATA).map_err(self::redb)?;
    let stored = metadata.get(FORMAT_KEY).map_err(redb)?.map(|v| v.value().to_vec());
    let used = || -> Result<bool, redb::StorageError> {
        Ok(!(log.is_empty()? && state.is_empty()? && metadata.is_empty()?))
    };
    let found = match stored {
        Some(bytes) => bytes.try_into().map_or(u32::MAX, u32::from_be_bytes),
        None if used().map_err(self::redb)? => 1,
        None => {
            metadata.insert(FORMAT_KEY, FORMAT.to_be_bytes().as_slice()).map_err(redb)?;
            FORMAT
        }
    };
    let path = path.display().to_string();
    if found == FORMAT { Ok(()) } else { Err(DatabaseError::Format { path, found }) }
}

fn applied_in(tx: &redb::ReadTransaction) -> Result<Applied, DatabaseError> {
    let table = tx.open_table(METADATA).map_err(redb)?;
    let get = |key| table.get(key).map_err(redb).map(|v| v.map(|v| v.value().to_vec()));
    Ok(Applied {
        last: get(APPLIED)?.map(|b| encoding::get_log_id(&b)).transpose()?,
        membership: get(MEMBERSHIP)?.map(|b| encoding::get_membership(&b)).transpose()?.unwrap_or_default(),
    })
}

/// Converts the keys and values of the database or of a snapshot into rows. Fails if a table is unknown.
pub fn to_rows(stored: Vec<(Vec<u8>, Arc<[u8]>)>) -> Result<Vec<Row>, DatabaseError> {
    let mut rows = Vec::with_capacity(stored.len());
    let mut unknown = None;
    for (key, value) in stored {
        let mut parts = key.splitn(2, |byte| *byte == 0);
        let name = parts.next().unwrap_or_default();
        let table = MetaState::table_names().iter().copied().find(|table| table.as_bytes() == name);
        match table.zip(parts.next()) {
            Some((table, key)) => rows.push(Row { table, key: key.to_vec(), value }),
            None => unknown = Some(String::from_utf8_lossy(name).into_owned()),
        }
    }
    let Some(name) = unknown else { return Ok(rows) };
    // The likely cause is a later release, and only the feature level tells the administrator which one to install.
    match MetaState::load(rows) {
        Err(error @ LoadError::Level(_)) => Err(DatabaseError::Level(error)),
        _ => Err(DatabaseError::UnknownTable(name)),
    }
}

/// Builds the stored key of a row: the name of its table, a zero byte, and its own key, which may be empty.
pub fn row_key(table: &str, key: &[u8]) -> Vec<u8> {
    [table.as_bytes(), b"\0".as_slice(), key].concat()
}

/// The body of the writer thread.
fn write_loop(redb: &Database, queue: &mpsc::Receiver<Job>, timer: &DiskTimer) {
    let mut stopped: Option<Arc<str>> = None;
    while let Ok(first) = queue.recv() {
        let mut jobs = vec![first];
        while jobs.len() < JOBS_PER_COMMIT {
            // While no caller waits for the batch, block for more writes instead of committing.
            let next =
                if jobs.iter().all(|j| j.done.is_none()) { queue.recv().ok() } else { queue.try_recv().ok() };
            let Some(next) = next else { break };
            jobs.push(next);
        }
        let (writes, waiting): (Vec<Write>, Vec<_>) = jobs.into_iter().map(|j| (j.write, j.done)).unzip();
        if stopped.is_none()
            && let Err(e) = timer.time(|| commit(redb, writes))
        {
            stopped = Some(e.to_string().into());
        }
        for done in waiting.into_iter().flatten() {
            let result = stopped.clone().map_or(Ok(()), |e| Err(DatabaseError::Stopped(e)));
            let _ = done.send(result);
        }
    }
}

fn commit(redb: &Database, writes: Vec<Write>) -> Result<(), DatabaseError> {
    if writes.iter().all(|w| matches!(w, Write::Barrier)) {
        return Ok(());
    }
    let mut tx = redb.begin_write().map_err(self::redb)?;
    tx.set_durability(Durability::Immediate).map_err(self::redb)?;
    {
        let mut log = tx.open_table(LOG).map_err(self::redb)?;
        let mut metadata = tx.open_table(METADATA).map_err(self::redb)?;
        let mut state = tx.open_table(STATE).map_err(self::redb)?;
        for write in writes {
            apply_write(write, &mut log, &mut metadata, &mut state)?;
        }
    }
    tx.commit().map_err(self::redb)
}

/// Performs one write within a transaction.
fn apply_write(
    write: Write,
    log: &mut redb::Table<'_, u64, &[u8]>,
    metadata: &mut redb::Table<'_, &str, &[u8]>,
    state: &mut redb::Table<'_, &[u8], &[u8]>,
) -> Result<(), DatabaseError> {
    match write {
        Write::Barrier => {}
        Write::Test => {
            metadata.insert(FORMAT_KEY, FORMAT.to_be_bytes().as_slice()).map_err(redb)?;
        }
        Write::Vote(vote) => {
            metadata.insert(VOTE, encoding::put_vote(&vote).as_slice()).map_err(redb)?;
        }
        Write::Committed(Some(id)) => {
            metadata.insert(COMMITTED, encoding::put_log_id(id).as_slice()).map_err(redb)?;
        }
        Write::Committed(None) => {
            metadata.remove(COMMITTED).map_err(redb)?;
        }
        Write::Append(entries) => {
            for (index, bytes) in entries {
                log.insert(index, bytes.as_slice()).map_err(redb)?;
            }
        }
        Write::Truncate(from) => log.retain_in(from.., |_, _| false).map_err(redb)?,
        Write::Purge(id) => {
            log.retain_in(..=id.index, |_, _| false).map_err(redb)?;
            metadata.insert(PURGED, encoding::put_log_id(id).as_slice()).map_err(redb)?;
        }
        Write::Apply { changes, applied } => {
            for change in changes {
                let key = row_key(change.table, &change.key);
                match change.value {
                    Some(value) => drop(state.insert(key.as_slice(), &*value).map_err(redb)?),
                    None => drop(state.remove(key.as_slice()).map_err(redb)?),
                }
            }
            put_applied(metadata, &applied)?;
        }
        Write::Install { rows, applied } => {
            state.retain(|_, _| false).map_err(redb)?;
            for row in rows {
                state.insert(row_key(row.table, &row.key).as_slice(), &*row.value).map_err(redb)?;
            }
            put_applied(metadata, &applied)?;
        }
    }
    Ok(())
}

fn put_applied(metadata: &mut redb::Table<'_, &str, &[u8]>, applied: &Applied) -> Result<(), DatabaseError> {
    if let Some(last) = applied.last {
        metadata.insert(APPLIED, encoding::put_log_id(last).as_slice()).map_err(redb)?;
    }
    metadata.insert(MEMBERSHIP, encoding::put_membership(&applied.membership).as_slice()).map_err(redb)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::stored::Header;
    use prost::Message;
    use proto::compat::{FeatureLevel, SUPPORTED};

    #[test]
    fn a_key_may_be_empty_or_contain_zeros() {
        for key in [vec![], vec![0, 7, 0]] {
            let row = Row { table: "core.events", key, value: vec![1].into() };
            let stored = vec![(row_key(row.table, &row.key), row.value.clone())];
            assert_eq!(to_rows(stored).unwrap(), [row]);
        }
    }

    #[test]
    fn an_unknown_table_is_an_error_that_names_an_unsupported_level() {
        let error_at = |level| {
            let header = Header { level: Some(level), ..Header::default() };
            let stored = vec![
                (row_key("added.later", &[1]), vec![1].into()),
                (row_key("core.header", &[]), header.encode_to_vec().into()),
            ];
            to_rows(stored).unwrap_err()
        };
        assert!(
            matches!(error_at(SUPPORTED.max), DatabaseError::UnknownTable(name) if name == "added.later")
        );
        assert!(matches!(error_at(FeatureLevel(SUPPORTED.max.0 + 1)), DatabaseError::Level(_)));
    }

    /// Removes the texts of the events, which each release words by itself.
    fn without_wording(state: &MetaState) -> MetaState {
        let mut rows = Vec::from_iter(state.rows());
        for row in rows.iter_mut().filter(|row| row.table == "core.events") {
            let mut event = grpc::v1::Event::decode(&*row.value).unwrap();
            event.text.clear();
            row.value = event.encode_to_vec().into();
        }
        MetaState::load(rows).unwrap()
    }

    /// Metads of different releases apply the same log, so a released command must keep its effect too.
    #[test]
    fn released_databases_load_and_their_logs_have_the_same_effect() {
        for archive in fixtures::released("metad.tar.gz") {
            let dir = tempfile::tempdir().unwrap();
            fixtures::unpack(&archive, dir.path());
            let db = Db::open(&dir.path().join("metad.redb")).unwrap();
            let (rows, applied) = db.load().unwrap();
            let stored = MetaState::load(rows).unwrap();
            assert!(stored.volume_named("v").is_some() && db.vote().unwrap().is_some());
            // A cluster begins with a Raft snapshot, and its log continues from there.
            let snapshots = crate::raft::snapshot::Snapshots::open(&dir.path().join("snapshots")).unwrap();
            let (start, rows) =
                crate::raft::snapshot::read(&snapshots.current().unwrap().unwrap().1).unwrap();
            let mut replayed = MetaState::load(rows).unwrap();
            assert!(replayed.volumes().is_empty());
            for entry in db
                .log(start.last_log_id.unwrap().index + 1..=applied.last.unwrap().index, usize::MAX)
                .unwrap()
            {
                let index = crate::raft::state_machine::to_index(entry.log_id);
                match entry.payload {
                    openraft::EntryPayload::Normal(command) => {
                        replayed.apply(index, &cluster::Command::decode(&command.0).unwrap());
                    }
                    _ => drop(replayed.skip_entry(index)),
                }
            }
            replayed.check();
            assert_eq!(without_wording(&replayed), without_wording(&stored), "{}", archive.display());
        }
    }

    /// Commits a write on this thread, and returns the bytes that were written to the file.
    fn written_by(db: &Db, write: Write) -> u64 {
        let so_far = || {
            let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse::<u64>().unwrap()
        };
        let before = so_far();
        commit(&db.redb, vec![write]).unwrap();
        so_far() - before
    }

    #[test]
    fn an_idle_minute_of_48_volumes_writes_little_at_any_age() {
        let apply = |generations: std::ops::Range<u32>| {
            let row = |branch: u64, generation: u32| KeyChange {
                table: "core.snapshots",
                key: [branch.to_be_bytes().as_slice(), &generation.to_be_bytes()].concat(),
                value: Some(vec![7; 80].into()),
            };
            let changes =
                (0..48).flat_map(|branch| generations.clone().map(move |generation| row(branch, generation)));
            Write::Apply { changes: changes.collect(), applied: Applied::default() }
        };
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(&dir.path().join("db")).unwrap();
        written_by(&db, Write::Append((0..12_000).map(|index| (index, vec![7; 100])).collect()));
        for added in [0..1, 1..100, 100..2190] {
            let views = added.end;
            written_by(&db, apply(added));
            let entry = written_by(&db, Write::Append(vec![(12_000 + u64::from(views), vec![7; 400])]));
            let rows = written_by(&db, apply(views - 1..views));
            println!("{views} views: {entry} bytes for the log entry, {rows} for the rows");
            assert!((1..64 << 10).contains(&entry));
            // In a long history, each volume's row has its own path of pages in the tree.
            assert!(entry + rows < 1 << 20);
        }
        let purge = written_by(&db, Write::Purge(LogId { index: 10_000, ..LogId::default() }));
        assert!(purge < 256 << 10, "the purge after a Raft snapshot wrote {purge} bytes");
    }

    #[test]
    fn database_of_another_format_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        drop(Db::open(&path).unwrap());
        drop(Db::open(&path).expect("the current format is accepted"));
        let change = |stored: Option<u32>| {
            let raw = Database::create(&path).unwrap();
            let tx = raw.begin_write().unwrap();
            {
                let mut metadata = tx.open_table(METADATA).unwrap();
                match stored {
                    Some(n) => drop(metadata.insert(FORMAT_KEY, n.to_be_bytes().as_slice()).unwrap()),
                    None => drop(metadata.remove(FORMAT_KEY).unwrap()),
                }
                metadata.insert(VOTE, [1u8].as_slice()).unwrap();
            }
            tx.commit().unwrap();
        };
        for (stored, found) in [(Some(FORMAT + 1), FORMAT + 1), (None, 1)] {
            change(stored);
            let Err(e) = Db::open(&path) else { panic!("another format must be rejected") };
            assert!(matches!(&e, DatabaseError::Format { found: f, .. } if *f == found), "{e}");
            assert!(e.to_string().contains(&path.display().to_string()), "{e}");
        }
    }
}
