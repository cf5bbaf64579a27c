//! Progress, cancellation and the bandwidth limit of one operation.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::{Error, Result, lock};

/// Unused bandwidth is saved up for at most this long.
const BURST: Duration = Duration::from_millis(100);

/// How far an operation has come. All values are bytes, except that a prune counts objects in `done` and `total`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The part of `total` that is finished, including what could be skipped. For a restore, the sink has
    /// acknowledged everything below this offset.
    pub done: u64,
    /// The size of the image, or of all images that are verified.
    pub total: u64,
    /// Read from the source, or written to the sink.
    pub processed: u64,
    /// Uploaded to or downloaded from the repository, after compression.
    pub transferred: u64,
}

/// A handle on one operation. Pass it to the operation, and keep a clone to watch or cancel it.
#[derive(Debug, Clone)]
pub struct Control(Arc<State>);

#[derive(Debug)]
struct State {
    progress: Mutex<Progress>,
    cancelled: watch::Sender<bool>,
    bytes_per_second: Option<u64>,
    /// When the bytes transferred so far will have been paid for.
    paid_until: Mutex<Instant>,
}

impl Default for Control {
    fn default() -> Self {
        Self::new(None)
    }
}

impl Control {
    /// Creates a handle that limits transfers to and from the repository. `None` and 0 mean no limit.
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self(Arc::new(State {
            progress: Mutex::default(),
            cancelled: watch::Sender::new(false),
            bytes_per_second: bytes_per_second.filter(|&limit| limit > 0),
            paid_until: Mutex::new(Instant::now()),
        }))
    }

    /// The operation's progress.
    pub fn progress(&self) -> Progress {
        *lock(&self.0.progress)
    }

    /// Makes the operation return [`Error::Cancelled`] soon. Dropping its future is also safe, but acts like a
    /// crash: the operation cannot clean up.
    pub fn cancel(&self) {
        self.0.cancelled.send_replace(true);
    }

    /// Whether [`Control::cancel`] was called.
    pub fn is_cancelled(&self) -> bool {
        *self.0.cancelled.borrow()
    }

    pub(crate) fn check(&self) -> Result<()> {
        if self.is_cancelled() { Err(Error::Cancelled) } else { Ok(()) }
    }

    /// Runs `work` until it ends or the operation is cancelled.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut receiver = self.0.cancelled.subscribe();
        let cancelled = async move { receiver.wait_for(|&cancelled| cancelled).await.is_ok() };
        tokio::select! {
            biased;
            _ = cancelled => Err(Error::Cancelled),
            result = work => result,
        }
    }

    pub(crate) fn start(&self, total: u64) {
        self.update(|progress| *progress = Progress { total, ..Progress::default() });
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut lock(&self.0.progress));
    }

    /// Counts a transfer, and waits as long as the bandwidth limit requires.
    pub(crate) async fn transfer(&self, bytes: usize) {
        if let Some(limit) = self.0.bytes_per_second {
            let deadline = {
                let mut paid_until = lock(&self.0.paid_until);
                let now = Instant::now();
                let start = (*paid_until).max(now.checked_sub(BURST).unwrap_or(now));
                *paid_until = start + Duration::from_secs_f64(bytes as f64 / limit as f64);
                *paid_until
            };
            tokio::time::sleep_until(deadline).await;
        }
        self.update(|progress| progress.transferred += bytes as u64);
    }
}
