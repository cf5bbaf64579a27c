//! Raft snapshot files, which also serve as metadata backups.
//!
//! A snapshot is written from one read transaction, transferred unchanged, and verified before it is
//! installed. The current one is named `snapshot`. Unfinished ones are named `snapshot.N.part` and are
//! deleted at startup.
//!
//! # File format
//!
//! All integers are little-endian.
//!
//! 1. The 15-byte magic, and one byte for the format.
//! 2. The length (`u32`) and the bytes of the encoded snapshot metadata.
//! 3. For each row, the key length (`u32`), the value length (`u32`), the key and the value. [`row_key`] defines the key.
//! 4. The end marker, the number of rows (`u64`), and the CRC-32C of all preceding bytes.

use super::database::{Applied, DatabaseError, Db, row_key, to_rows};
use super::encoding::{self, DecodeError};
use super::types::SnapshotMeta;
use cluster::Row;
use os::state_format::STATE_FORMAT;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const MAGIC: &[u8; 15] = b"blockd-metadata";
/// Counts from the character `0`, because files with `1` and `2` in this place exist.
const FORMAT: u8 = b'0' + STATE_FORMAT;
const CURRENT: &str = "snapshot";
const PART: &str = ".part";
/// Size of one chunk of a streamed snapshot or backup.
const CHUNK_BYTES: usize = 1 << 20;
/// The end marker, which takes the place of a key length.
const END: u32 = u32::MAX;
/// Sanity limit for key lengths in bytes. A real key has the name of a table, and a few ids or at most 512 bytes of text.
const KEY_MAX: u32 = 1 << 10;
/// Sanity limit for value lengths in bytes, far above the size of any real row.
const VALUE_MAX: u32 = 1 << 28;

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("snapshot: {0}")]
    Io(#[from] io::Error),
    #[error("snapshot: {0}")]
    Database(#[from] DatabaseError),
    #[error("snapshot: {0}")]
    Decode(#[from] DecodeError),
    #[error("invalid or corrupt snapshot: {0}")]
    Damaged(&'static str),
    #[error(
        "the metadata does not have state format {STATE_FORMAT}, which is the only one that this build reads"
    )]
    Format,
}

/// An open snapshot file.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    pub path: PathBuf,
    pub file: Arc<File>,
}

impl SnapshotFile {
    /// Passes the file to `send` in chunks. Returns the total length and the CRC-32C, or `None` if `send`
    /// returned false because the receiver has disconnected.
    pub fn send_chunks(&self, send: impl Fn(Vec<u8>) -> bool) -> io::Result<Option<(u64, u32)>> {
        let mut length = 0;
        let mut crc = 0;
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let read = self.file.read_at(&mut chunk, length)?;
            if read == 0 {
                return Ok(Some((length, crc)));
            }
            chunk.truncate(read);
            crc = crc32c::crc32c_append(crc, &chunk);
            length += read as u64;
            if !send(chunk) {
                return Ok(None);
            }
        }
    }
}

impl Write for &SnapshotFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        with_reserve(&self.path, || (&*self.file).write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Lets a write to the snapshot at `path` use the reserve of the state directory, which is two levels up. Raft stops
/// if a snapshot cannot be written.
fn with_reserve<T>(path: &Path, write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    os::reserve::retry(path.ancestors().nth(2).unwrap_or(path), write)
}

/// The directory that holds the snapshots.
#[derive(Clone, Debug)]
pub struct Snapshots {
    dir: Arc<PathBuf>,
    next: Arc<AtomicU64>,
}

impl Snapshots {
    /// Opens the directory and deletes unfinished snapshots. A corrupt current snapshot is deleted too, since
    /// the database can produce a new one.
    pub fn open(dir: &Path) -> Result<Snapshots, SnapshotError> {
        std::fs::create_dir_all(dir)?;
        for entry in std::fs::read_dir(dir)? {
            let path = entry?.path();
            if path.to_string_lossy().ends_with(PART) {
                std::fs::remove_file(path)?;
            }
        }
        let all = Snapshots { dir: Arc::new(dir.into()), next: Arc::default() };
        let current = all.dir.join(CURRENT);
        if current.exists()
            && let Err(e) = all.current().and_then(|s| s.map_or(Ok(()), |(_, s)| read(&s).map(drop)))
        {
            tracing::warn!(path = %current.display(), error = %e, "removing a corrupt Raft snapshot");
            std::fs::remove_file(&current)?;
        }
        Ok(all)
    }

    /// Creates an empty temporary file for a new snapshot.
    pub fn begin(&self) -> Result<SnapshotFile, SnapshotError> {
        let n = self.next.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("{CURRENT}.{n}{PART}"));
        let file =
            with_reserve(&path, || File::options().read(true).write(true).create_new(true).open(&path))?;
        Ok(SnapshotFile { path, file: Arc::new(file) })
    }

    /// Durably makes `snapshot` the current snapshot.
    pub fn make_current(&self, snapshot: &SnapshotFile) -> Result<SnapshotFile, SnapshotError> {
        let path = self.dir.join(CURRENT);
        snapshot.file.sync_all()?;
        std::fs::rename(&snapshot.path, &path)?;
        // The rename must be durable before Raft purges the log that the snapshot covers.
        File::open(&*self.dir)?.sync_all()?;
        Ok(SnapshotFile { path, file: snapshot.file.clone() })
    }

    /// Deletes `snapshot` if it is still a temporary file.
    pub fn discard(&self, snapshot: &SnapshotFile) {
        if snapshot.path.to_string_lossy().ends_with(PART) {
            let _ = std::fs::remove_file(&snapshot.path);
        }
    }

    /// Opens the current snapshot, if there is one, and reads its metadata.
    pub fn current(&self) -> Result<Option<(SnapshotMeta, SnapshotFile)>, SnapshotError> {
        let path = self.dir.join(CURRENT);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e.into()),
        };
        let mut input = Checksummed { inner: &file, crc: 0 };
        let meta = input.head()?;
        Ok(Some((meta, SnapshotFile { path, file: Arc::new(file) })))
    }

    /// Writes the current rows to a temporary file, for a backup. The caller must discard the file.
    pub fn write_temporary(&self, db: &Db) -> Result<(SnapshotMeta, SnapshotFile), SnapshotError> {
        let target = self.begin()?;
        let meta = self.write(db, &target).inspect_err(|_| self.discard(&target))?;
        Ok((meta, target))
    }

    /// Writes the given rows to a temporary file, for a restore.
    pub fn write_rows(
        &self,
        meta: &SnapshotMeta,
        rows: impl Iterator<Item = Row>,
    ) -> Result<SnapshotFile, SnapshotError> {
        let target = self.begin()?;
        let mut out = Checksummed { inner: BufWriter::new(&target), crc: 0 };
        out.begin(meta)?;
        let mut count = 0_u64;
        for row in rows {
            count += 1;
            out.row(&row_key(row.table, &row.key), &row.value)?;
        }
        out.end(count)?;
        drop(out);
        Ok(target)
    }

    /// Writes the current rows to a file and makes it the current snapshot.
    pub fn build(&self, db: &Db) -> Result<(SnapshotMeta, SnapshotFile), SnapshotError> {
        let (meta, target) = self.write_temporary(db)?;
        Ok((meta, self.make_current(&target).inspect_err(|_| self.discard(&target))?))
    }

    fn write(&self, db: &Db, target: &SnapshotFile) -> Result<SnapshotMeta, SnapshotError> {
        let out = std::cell::RefCell::new(Checksummed { inner: BufWriter::new(target), crc: 0 });
        let unique = self.next.fetch_add(1, Ordering::Relaxed);
        let to_meta = |a: &Applied| {
            let at = a.last.map_or_else(|| "0".into(), |l| format!("{}-{}", l.leader_id.term, l.index));
            SnapshotMeta {
                last_log_id: a.last,
                last_membership: a.membership.clone(),
                snapshot_id: format!("{at}-{}-{unique}", std::process::id()),
            }
        };
        let mut meta = SnapshotMeta::default();
        let mut rows = 0_u64;
        db.rows::<SnapshotError>(
            |applied| {
                meta = to_meta(applied);
                out.borrow_mut().begin(&meta)
            },
            |key, value| {
                rows += 1;
                out.borrow_mut().row(key, value)
            },
        )?;
        out.into_inner().end(rows)?;
        Ok(meta)
    }
}

fn length(bytes: &[u8]) -> Result<u32, SnapshotError> {
    u32::try_from(bytes.len()).map_err(|_| SnapshotError::Damaged("a row exceeds 4 GiB"))
}

/// Reads a complete snapshot and verifies its checksum.
pub fn read(snapshot: &SnapshotFile) -> Result<(SnapshotMeta, Vec<Row>), SnapshotError> {
    let mut file = &*snapshot.file;
    io::Seek::seek(&mut file, io::SeekFrom::Start(0))?;
    let mut input = Checksummed { inner: BufReader::new(file), crc: 0 };
    let meta = input.head()?;
    let mut rows = Vec::new();
    loop {
        let key = input.number()?;
        if key == END {
            break;
        }
        let value = input.number()?;
        if key > KEY_MAX || value > VALUE_MAX {
            return Err(SnapshotError::Damaged("a length field is out of range"));
        }
        let key = input.take(key)?;
        let value = input.take(value)?;
        rows.push((key, Arc::from(value)));
    }
    let count = u64::from_le_bytes(input.array()?);
    let crc = input.crc;
    if u32::from_le_bytes(input.array()?) != crc || usize::try_from(count) != Ok(rows.len()) {
        return Err(SnapshotError::Damaged("the checksum or the row count does not match"));
    }
    Ok((meta, to_rows(rows)?))
}

/// A reader or writer that computes the CRC-32C of the bytes that pass through it.
struct Checksummed<T> {
    inner: T,
    crc: u32,
}
impl<T: Write> Checksummed<T> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        Ok(self.inner.write_all(bytes)?)
    }
    fn begin(&mut self, meta: &SnapshotMeta) -> Result<(), SnapshotError> {
        let head = encoding::put_snapshot_meta(meta);
        self.put(MAGIC)?;
        self.put(&[FORMAT])?;
        self.put(&length(&head)?.to_le_bytes())?;
        self.put(&head)
    }
    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), SnapshotError> {
        self.put(&length(key)?.to_le_bytes())?;
        self.put(&length(value)?.to_le_bytes())?;
        self.put(key)?;
        self.put(value)
    }
    fn end(&mut self, rows: u64) -> Result<(), SnapshotError> {
        self.put(&END.to_le_bytes())?;
        self.put(&rows.to_le_bytes())?;
        let crc = self.crc;
        self.put(&crc.to_le_bytes())?;
        Ok(self.inner.flush()?)
    }
}
impl<T: Read> Checksummed<T> {
    fn take(&mut self, len: u32) -> Result<Vec<u8>, SnapshotError> {
        let mut bytes = Vec::new();
        let got = (&mut self.inner).take(len.into()).read_to_end(&mut bytes)?;
        if u32::try_from(got) != Ok(len) {
            return Err(SnapshotError::Damaged("the file is truncated"));
        }
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        Ok(bytes)
    }
    fn array<const N: usize>(&mut self) -> Result<[u8; N], SnapshotError> {
        let bytes = self.take(u32::try_from(N).expect("the array is small"))?;
        Ok(bytes.try_into().expect("`take` returns exactly N bytes"))
    }
    fn number(&mut self) -> Result<u32, SnapshotError> {
        Ok(u32::from_le_bytes(self.array()?))
    }
    fn head(&mut self) -> Result<SnapshotMeta, SnapshotError> {
        if self.array()? != *MAGIC {
            return Err(SnapshotError::Damaged("the magic number is wrong"));
        }
        if self.array()? != [FORMAT] {
            return Err(SnapshotError::Format);
        }
        let len = self.number()?;
        if len > VALUE_MAX {
            return Err(SnapshotError::Damaged("a length field is out of range"));
        }
        Ok(encoding::get_snapshot_meta(&self.take(len)?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::database::Write as DbWrite;
    use cluster::KeyChange;

    async fn filled(dir: &Path) -> Db {
        let db = Db::open(&dir.join("db")).unwrap();
        let changes = (0..100_u64)
            .map(|n| KeyChange {
                table: "core.events",
                key: n.to_be_bytes().to_vec(),
                value: Some(vec![7; 100].into()),
            })
            .collect();
        db.write(DbWrite::Apply { changes, applied: Applied::default() }).await.unwrap();
        db
    }

    #[tokio::test]
    async fn a_snapshot_holds_all_rows() {
        let dir = tempfile::tempdir().unwrap();
        let db = filled(dir.path()).await;
        let snapshots = Snapshots::open(&dir.path().join("s")).unwrap();
        let (meta, file) = snapshots.build(&db).unwrap();
        let (read_meta, rows) = read(&file).unwrap();
        assert_eq!(read_meta, meta);
        assert_eq!(rows, db.load().unwrap().0);
        assert_eq!(snapshots.current().unwrap().unwrap().0, meta);
    }

    #[tokio::test]
    async fn a_backup_of_another_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(&dir.path().join("s")).unwrap();
        let (_, backup) = snapshots.write_temporary(&filled(dir.path()).await).unwrap();
        for format in [b'2', FORMAT + 1] {
            backup.file.write_all_at(&[format], MAGIC.len() as u64).unwrap();
            assert!(matches!(read(&backup), Err(SnapshotError::Format)));
        }
    }

    #[tokio::test]
    async fn partial_and_corrupt_snapshots_are_deleted_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        let db = filled(dir.path()).await;
        let at = dir.path().join("s");
        let snapshots = Snapshots::open(&at).unwrap();
        let part = snapshots.begin().unwrap();
        (&*part.file).write_all(b"blockd-meta").unwrap();
        drop(Snapshots::open(&at).unwrap());
        assert!(!part.path.exists());

        let (_, file) = snapshots.build(&db).unwrap();
        let bytes = std::fs::read(&file.path).unwrap();
        for cut in [3, 40, bytes.len() / 2, bytes.len() - 1] {
            std::fs::write(&file.path, &bytes[..cut]).unwrap();
            assert!(Snapshots::open(&at).unwrap().current().unwrap().is_none(), "cut at {cut}");
        }
        for flip in [30, bytes.len() / 2, bytes.len() - 2] {
            let mut torn = bytes.clone();
            torn[flip] ^= 1;
            std::fs::write(&file.path, &torn).unwrap();
            assert!(Snapshots::open(&at).unwrap().current().unwrap().is_none(), "flipped at {flip}");
        }
        std::fs::write(&file.path, &bytes).unwrap();
        assert!(Snapshots::open(&at).unwrap().current().unwrap().is_some());
    }
}
