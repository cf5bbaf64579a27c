//! Progress, cancellation and the bandwidth limit of one operation.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::threads::lock;
use crate::{Error, Result};

/// Unused bandwidth is saved up for at most this long.
const BURST: Duration = Duration::from_millis(100);
/// How soon a waiting transfer notices a new limit.
const LIMIT_INTERVAL: Duration = Duration::from_millis(250);

/// How far an operation has come. All values are bytes, except that a prune counts objects in `done` and `total`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The part of `total` that is finished, including what could be skipped. For a restore, the sink has
    /// acknowledged everything below this offset. For a backup, data counts once the repository has stored it.
    pub done: u64,
    /// The size of the image, or of all images that are verified.
    pub total: u64,
    /// Read from the source, or written to the sink.
    pub processed: u64,
    /// Uploaded to or downloaded from the repository, after compression.
    pub transferred: u64,
    /// The number of objects that a backup or a restore has found missing, truncated or corrupt, and has done without.
    /// Some backups are damaged if this is not 0, unless the new backup has repaired them.
    pub lost_objects: u64,
}

/// A handle on one operation. Pass it to the operation, and keep a clone to watch or cancel it.
#[derive(Clone)]
pub struct Control(Arc<State>);

impl std::fmt::Debug for Control {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Control").field(&self.progress()).finish()
    }
}

struct State {
    progress: Mutex<Progress>,
    cancelled: watch::Sender<bool>,
    bytes_per_second: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    budget: Mutex<Budget>,
    has_turn: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
}

/// A token bucket. It counts bytes rather than time, so that a new limit also applies to transfers that are waiting.
struct Budget {
    /// The bytes of all transfers so far, including the waiting ones.
    requested: f64,
    /// The bytes that the limit has allowed until `updated`.
    allowed: f64,
    updated: Instant,
}

impl Budget {
    fn refill(&mut self, rate: Option<f64>) {
        let now = Instant::now();
        let seconds = (now - std::mem::replace(&mut self.updated, now)).as_secs_f64();
        self.allowed = rate.map_or(self.requested, |rate| {
            (self.allowed + rate * seconds).min(self.requested + rate * BURST.as_secs_f64())
        });
    }
}

impl Default for Control {
    fn default() -> Self {
        Self::new(None)
    }
}

impl Control {
    /// Creates a handle that limits transfers to and from the repository. `None` and 0 mean no limit.
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self::with_live_limit(move || bytes_per_second)
    }

    /// Like [`Control::new`], for a limit that changes. Each transfer asks for it, and again while it waits.
    pub fn with_live_limit(bytes_per_second: impl Fn() -> Option<u64> + Send + Sync + 'static) -> Self {
        Self(Arc::new(State {
            progress: Mutex::default(),
            cancelled: watch::Sender::new(false),
            bytes_per_second: Box::new(bytes_per_second),
            budget: Mutex::new(Budget { requested: 0.0, allowed: 0.0, updated: Instant::now() }),
            has_turn: OnceLock::new(),
        }))
    }

    /// Sets the function that tells whether the operation may upload now. It is asked only while the link keeps
    /// interrupting uploads, which then get through sooner if fewer share it. Only the first call has an effect.
    #[must_use]
    pub fn with_turns(self, has_turn: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        self.0.has_turn.get_or_init(|| Box::new(has_turn));
        self
    }

    pub(crate) async fn wait_for_turn(&self) {
        while self.0.has_turn.get().is_some_and(|has_turn| !has_turn()) {
            tokio::time::sleep(LIMIT_INTERVAL).await;
        }
    }

    /// The bandwidth limit in bytes per second.
    pub(crate) fn limit(&self) -> Option<u64> {
        (self.0.bytes_per_second)().filter(|&limit| limit > 0)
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
        self.throttle(bytes).await;
        self.count_transfer(bytes as u64);
    }

    pub(crate) fn count_transfer(&self, bytes: u64) {
        self.update(|progress| progress.transferred += bytes);
    }

    /// Waits as long as the bandwidth limit requires for a transfer that may yet fail.
    pub(crate) async fn throttle(&self, bytes: usize) {
        let mut position: Option<f64> = None;
        loop {
            let rate = self.limit().map(|limit| limit as f64);
            let missing = {
                let mut budget = lock(&self.0.budget);
                budget.refill(rate);
                if position.is_none() && rate.is_some() {
                    budget.requested += bytes as f64;
                }
                *position.get_or_insert(budget.requested) - budget.allowed
            };
            let Some(rate) = rate.filter(|_| missing >= 1.0) else { break };
            tokio::time::sleep(Duration::from_secs_f64(missing / rate).min(LIMIT_INTERVAL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_limit_applies_to_a_waiting_transfer() {
        let (limit, current) = watch::channel(Some(1_u64));
        let control = Control::with_live_limit(move || *current.borrow());
        let mut transfer = std::pin::pin!(control.transfer(1 << 20));
        assert!(futures_util::FutureExt::now_or_never(&mut transfer).is_none());
        limit.send_replace(Some(1 << 30));
        tokio::time::timeout(Duration::from_secs(60), transfer).await.unwrap();
    }
}
