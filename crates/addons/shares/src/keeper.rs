//! The thread that looks after a mounted file system: it commits the journal for the gate, keeps the reserve of inodes,
//! grows the file system with its device, and notices damage.

use crate::error::Error;
use crate::filesystem::Journal;
use crate::server::State;
use crate::{Space, filesystem, reserve};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{oneshot, watch};

/// How often the thread checks whether the server has closed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed attempt to grow the file system.
const GROWTH_RETRY: Duration = Duration::from_secs(60);
/// How long inodes that were freed for a recovery record are not taken back.
const REFILL_DELAY: Duration = Duration::from_secs(2);
/// The time in which the creations that have already passed the gate end, before inodes are freed.
const SETTLE_TIME: Duration = Duration::from_millis(50);

/// Work that the gate needs from the keeper.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Task {
    /// Makes all earlier changes of the file system's metadata durable.
    Commit,
    /// Makes sure that there are free inodes for a client's recovery record.
    FreeInodes,
    /// Takes back the free inodes that belong to the reserve, before a client creates a file.
    FillReserve,
}

/// A task, and the channel that announces its end.
#[derive(Debug)]
pub(crate) struct TaskRequest {
    pub task: Task,
    pub done: oneshot::Sender<()>,
}

pub(crate) struct Keeper<'a> {
    pub device: &'a File,
    pub path: &'a Path,
    /// The mount point.
    pub root: &'a Path,
    pub state: &'a watch::Sender<State>,
    pub journal: Journal,
}

fn finish(requests: Vec<TaskRequest>) {
    for request in requests {
        // The client may have disconnected meanwhile.
        let _ = request.done.send(());
    }
}

impl Keeper<'_> {
    /// Runs until the server closes. The calling thread must be in the server's mount namespace.
    pub fn run(&self, requests: &Receiver<TaskRequest>) {
        let mut growth = Growth::default();
        let mut next_check = Instant::now();
        let mut next_refill = Instant::now();
        let mut creations = Vec::new();
        while !self.state.borrow().is_closed {
            let first = match requests.recv_timeout(POLL_INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => break,
                received => received.ok(),
            };
            let mut commits = Vec::new();
            let mut records = Vec::new();
            for request in first.into_iter().chain(requests.try_iter()) {
                match request.task {
                    Task::Commit => commits.push(request),
                    Task::FreeInodes => records.push(request),
                    Task::FillReserve => creations.push(request),
                }
            }

            if !records.is_empty() && reserve::is_needed(self.root) {
                self.free_inodes();
                // A stream of new clients must not make the same creations wait forever.
                if creations.is_empty() || Instant::now() >= next_refill + REFILL_DELAY {
                    next_refill = Instant::now() + REFILL_DELAY;
                }
            }
            finish(records);

            // One commit serves all the replies that wait.
            if !commits.is_empty() && self.commit_or_close() {
                finish(commits);
            }

            let is_check_due = Instant::now() >= next_check;
            // A server that is starting needs inodes too.
            let may_refill = self.state.borrow().is_ready && Instant::now() >= next_refill;
            if may_refill && (is_check_due || !creations.is_empty()) {
                let is_full = reserve::fill(self.root);
                self.state.send_modify(|state| state.has_full_reserve = is_full);
                finish(std::mem::take(&mut creations));
            }

            if is_check_due {
                next_check = Instant::now() + CHECK_INTERVAL;
                growth.advance(self.device, self.path);
                self.publish(growth.failure.clone());
            }
        }
        // It would keep the file system busy. The next server continues its work.
        if let Some((mut resize2fs, _)) = growth.running {
            let _ = resize2fs.kill();
            let _ = resize2fs.wait();
        }
    }

    /// Frees inodes of the reserve for a recovery record. Clients create no files until the reserve has taken the rest back.
    fn free_inodes(&self) {
        self.state.send_modify(|state| state.has_full_reserve = false);
        std::thread::sleep(SETTLE_TIME);
        reserve::release(self.root, reserve::INODES_PER_RECORD);
    }

    /// Stores the present condition of the file system in the server's state.
    fn publish(&self, growth_failure: Option<String>) {
        let space = rustix::fs::statvfs(self.root).ok().map(|usage| Space {
            available_bytes: usage.f_bavail.saturating_mul(usage.f_frsize),
            available_inodes: usage.f_ffree,
            inodes: usage.f_files,
        });
        let warning = self.damage().or_else(|| self.missing_journal()).or(growth_failure);
        let records = filesystem::recovery_records(self.root);
        self.state.send_modify(|state| {
            if state.is_ready && !state.clock.has_jumped() {
                state.records = records;
            }
            state.space = space;
            state.warning = warning;
        });
    }

    /// Commits the journal, however long that takes. Returns false if that has failed, which closes the server.
    fn commit_or_close(&self) -> bool {
        match self.commit() {
            // A file system that is read-only because of damage has refused the changes too.
            Err(error) if error.kind() != io::ErrorKind::ReadOnlyFilesystem => {
                self.state.send_modify(|state| state.close(Some(Error::device(error))));
                false
            }
            _ => true,
        }
    }

    /// Commits the journal. Unlike `syncfs`, this does not wait for the cached data of other files.
    fn commit(&self) -> io::Result<()> {
        let marker = File::open(self.root.join(filesystem::COMMIT_FILE))?;
        // ext4 commits its transactions in order, and this change is in the newest one.
        marker.set_modified(SystemTime::now())?;
        marker.sync_all()?;

        match self.journal {
            Journal::Full => Ok(()),
            Journal::Absent | Journal::Fast => Ok(rustix::fs::syncfs(marker)?),
        }
    }

    fn missing_journal(&self) -> Option<String> {
        let text =
            "its file system has no journal, so a failover can damage it. Copy its files to a new share";
        (self.journal == Journal::Absent).then(|| text.into())
    }

    /// Describes the errors that ext4 has recorded in its superblock, where they stay until `e2fsck` has run.
    fn damage(&self) -> Option<String> {
        let count = Path::new("/sys/fs/ext4").join(self.path.file_name()?).join("errors_count");
        let has_errors = fs::read_to_string(count).ok()?.trim() != "0";
        has_errors.then(|| {
            "ext4 has found damage, and may refuse writes. See the kernel's log. Restore the share, or repair a clone \
             of it with `e2fsck`"
                .into()
        })
    }
}

/// Runs `resize2fs` whenever the device is larger than at its last success, which includes the start.
#[derive(Default)]
struct Growth {
    /// The device's size in bytes when `resize2fs` last succeeded.
    reached: u64,
    /// The process, and the size of the device when it started.
    running: Option<(Child, u64)>,
    failure: Option<String>,
    not_before: Option<Instant>,
}

impl Growth {
    fn advance(&mut self, device: &File, path: &Path) {
        if let Err(error) = self.step(device, path) {
            self.failure = Some(format!("its file system cannot grow: {error}"));
            self.not_before = Some(Instant::now() + GROWTH_RETRY);
        }
    }

    fn step(&mut self, mut device: &File, path: &Path) -> io::Result<()> {
        if let Some((mut child, size)) = self.running.take() {
            if child.try_wait()?.is_none() {
                self.running = Some((child, size));
                return Ok(());
            }
            let output = child.wait_with_output()?;
            if !output.status.success() {
                let message = String::from_utf8_lossy(&output.stderr);
                return Err(io::Error::other(message.lines().last().unwrap_or("resize2fs has failed")));
            }
            self.reached = size;
            self.failure = None;
        }
        let size = device.seek(SeekFrom::End(0))?;
        if size > self.reached && self.not_before.is_none_or(|due| Instant::now() >= due) {
            let mut resize2fs = Command::new("resize2fs");
            resize2fs.arg(path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
            self.running = Some((resize2fs.spawn()?, size));
        }
        Ok(())
    }
}
