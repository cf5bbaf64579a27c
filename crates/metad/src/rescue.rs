//! Backs up the metadata of a metad that cannot run.
//!
//! All metads apply the same commands, so a bug in one command can make all of them abort, and again after each start.
//! Their databases have the state from before that command. A backup of it, restored into a new group, leaves the log
//! behind.

use crate::config::Config;
use crate::raft::database::Db;
use crate::raft::snapshot::Snapshots;
use crate::rpc::backup::{head, send};
use crate::server::DATABASE_FILE;
use anyhow::{Context, Result, ensure};
use client::metadata_backup::{Header, Writer};
use cluster::MetaState;
use grpc::v1::backup_part::Part;
use os::state_dir::{LOCK_WAIT, LockedDir};
use std::cell::RefCell;
use std::fs::File;
use std::io::BufWriter;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Writes the state of a stopped metad to the new file `path`, and applies no command.
///
/// # Errors
///
/// Fails if metad is running, if its database is missing or unreadable, and if the file exists or cannot be written.
pub fn back_up(config: &Config, path: &Path) -> Result<Header> {
    let database = config.state_dir.join(DATABASE_FILE);
    ensure!(database.exists(), "{} does not exist; use another metadata server", database.display());
    let dir = LockedDir::open(&config.state_dir, "metad", LOCK_WAIT)?;
    let db = Db::open(&database)?;
    let state = MetaState::load(db.load()?.0).context("cannot load the metadata")?;
    let head = head(&state).context("this metadata server belongs to no cluster")?;

    let snapshots = Snapshots::open(&dir.path().join("snapshots"))?;
    let (_, snapshot) = snapshots.write_temporary(&db)?;
    let parts = RefCell::new(vec![Part::Head(head)]);
    let sent = send(&snapshot, |part| {
        parts.borrow_mut().push(part);
        true
    });
    snapshots.discard(&snapshot);
    sent?;

    let write = || {
        // The state includes the authority's key.
        let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        let mut writer = Writer::new(BufWriter::new(&file));
        let header = parts.take().into_iter().try_fold(None, |_, part| writer.put(part))?;
        file.sync_all()?;
        header.context("the state has no end")
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
