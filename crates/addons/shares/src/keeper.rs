//! The thread that looks after a mounted file system: it commits the journal for the gate, grows the file system with
//! its device, and notices damage.

use crate::error::Error;
use crate::gate::State;
use crate::{filesystem, lease};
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

/// Is answered once all earlier changes of the file system's metadata are durable.
pub(crate) type CommitRequest = oneshot::Sender<()>;

pub(crate) struct Keeper<'a> {
    pub device: &'a File,
    pub path: &'a Path,
    /// The mount point.
    pub root: &'a Path,
    pub state: &'a watch::Sender<State>,
}

impl Keeper<'_> {
    /// Runs until the server closes. The calling thread must be in the server's mount namespace.
    pub fn run(&self, commits: &Receiver<CommitRequest>) {
        let mut growth = Growth::default();
        let mut next_check = Instant::now();
        while !self.state.borrow().is_closed {
            match commits.recv_timeout(POLL_INTERVAL) {
                Ok(first) => self.answer(std::iter::once(first).chain(commits.try_iter()).collect()),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            if Instant::now() >= next_check {
                next_check = Instant::now() + CHECK_INTERVAL;
                growth.advance(self.device, self.path);
                let available = os::files::space(self.root).map(|(available, _)| available);
                let warning = self.damage().or_else(|| growth.failure.clone());
                let records = filesystem::recovery_records(self.root);
                self.state.send_modify(|state| {
                    if state.is_ready && !state.clock.has_jumped() {
                        state.records = records;
                    }
                    state.available = available;
                    state.warning = warning;
                });
            }
        }
        // It would keep the file system busy. The next server continues its work.
        if let Some((mut resize2fs, _)) = growth.running {
            let _ = resize2fs.kill();
            let _ = resize2fs.wait();
        }
    }

    fn answer(&self, requests: Vec<CommitRequest>) {
        self.state.send_modify(|state| state.committing_since = Some(lease::now()));
        let result = self.commit();
        self.state.send_modify(|state| state.committing_since = None);
        match result {
            // A file system that is read-only because of damage has refused the changes too.
            Err(error) if error.kind() != io::ErrorKind::ReadOnlyFilesystem => {
                self.state.send_modify(|state| state.close(Some(Error::device(error))));
            }
            _ => requests.into_iter().for_each(|request| request.send(()).unwrap_or(())),
        }
    }

    /// Commits the journal. Unlike `syncfs`, this does not wait for the cached data of other files.
    fn commit(&self) -> io::Result<()> {
        let marker = File::open(self.root.join(filesystem::COMMIT_FILE))?;
        // ext4 commits its transactions in order, and this change is in the newest one.
        marker.set_modified(SystemTime::now())?;
        marker.sync_all()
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
