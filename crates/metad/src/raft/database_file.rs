//! The database's file, which takes space from the reserve when its file system is full.
//!
//! The retry has to happen below redb, because redb refuses all further transactions after an I/O error.

use os::reserve;
use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend, StorageError};
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub struct DatabaseFile {
    file: FileBackend,
    state_dir: PathBuf,
}

impl DatabaseFile {
    /// Opens or creates a file that lies directly in the state directory.
    pub fn open(path: &Path) -> Result<DatabaseFile, DatabaseError> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let file = FileBackend::new(file.map_err(StorageError::Io)?);
        Ok(DatabaseFile { file, state_dir: path.with_file_name("") })
    }
}

impl StorageBackend for DatabaseFile {
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(reserve::retry(&self.state_dir, || self.file.set_len(len).map_err(io::Error::from))?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(reserve::retry(&self.state_dir, || self.file.write(offset, data).map_err(io::Error::from))?)
    }

    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.file.sync_data()
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
