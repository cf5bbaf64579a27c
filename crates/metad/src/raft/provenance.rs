//! Tracks whether the database that this metad has started with may be outdated.
//!
//! Raft assumes that a member never forgets an entry, but a host can be restored from its backup. Every database is
//! therefore *unconfirmed* at the start, and `election` takes extra care until the group has accepted it.
//!
//! A single voter has no peer to compare with. But a file that was restored has a new creation time, so that time is
//! recorded next to the database. An image of the whole file system preserves it, and only peers can reveal that.

use super::types::LogId;
use os::files;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::UNIX_EPOCH;

/// The file in the state directory that holds the database's creation time, in Unix nanoseconds.
const CREATED_FILE: &str = "metad.created";

pub struct Provenance {
    /// The last log entry at the start.
    pub last_log: Option<LogId>,
    state_dir: PathBuf,
    /// The database's creation time. Empty if the file system does not report it.
    created: String,
    was_copied: bool,
    confirmed: AtomicBool,
}

impl Provenance {
    /// Examines the file `database`. One with an empty log has nothing that could be outdated.
    pub fn examine(database: &Path, last_log: Option<LogId>) -> io::Result<Provenance> {
        let is_empty = last_log.is_none();
        let state_dir = database.with_file_name("");
        let record = state_dir.join(CREATED_FILE);
        let created = database.metadata()?.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let created = created.map(|at| at.as_nanos().to_string()).unwrap_or_default();
        let recorded = files::read_optional(&record)?.unwrap_or_default();
        let differs = !created.is_empty() && recorded != created;
        let was_copied = differs && !recorded.is_empty() && !is_empty;
        if was_copied {
            tracing::error!(
                "{} was restored from a backup or copied, so this metadata server will not lead until another one has updated \
                 it. If there is none, follow docs/guides/metadata-recovery.md. If you have only moved the directory, \
                 delete {} and restart metad",
                database.display(),
                record.display()
            );
        } else if differs {
            files::replace(&state_dir, CREATED_FILE, &created)?;
        }
        Ok(Provenance { last_log, state_dir, created, was_copied, confirmed: AtomicBool::new(is_empty) })
    }

    pub fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Relaxed)
    }

    /// Returns whether the database is a copy that no leader has updated yet.
    pub fn is_copy(&self) -> bool {
        self.was_copied && !self.is_confirmed()
    }

    /// Records that the group has accepted the database.
    pub fn confirm(&self) {
        if self.is_copy() {
            match files::replace(&self.state_dir, CREATED_FILE, &self.created) {
                Ok(()) => tracing::info!("the leader has updated the copied database"),
                Err(error) => {
                    tracing::warn!(%error, "cannot write {CREATED_FILE}; the next start repeats the check")
                }
            }
        }
        self.confirmed.store(true, Ordering::Relaxed);
    }
}
