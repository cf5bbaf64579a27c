//! Runs system calls that may never return, such as those on a hard mount whose server is away.
//!
//! Such a call cannot be cancelled, so its caller stops waiting instead. The call may still take effect later, as
//! that of a paused process does, which the format allows.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::threads::{blocking, lock};
use crate::{Error, Result};

/// The most threads that one file system can occupy. The runtime has 512 for all blocking work.
const THREADS_MAX: usize = 32;
/// A file system that completes nothing for this many seconds counts as hung. A NAS may have to spin up its disks.
const SILENT_SECS_MAX: u32 = 60;

/// The entries outlive the handles for as long as a call hangs, so that retries get no further threads.
static PULSES: Mutex<BTreeMap<String, Weak<Pulse>>> = Mutex::new(BTreeMap::new());

/// The activity of one file system, which all its handles in this process share.
pub(crate) struct Pulse {
    threads: Arc<Semaphore>,
    beats: AtomicU64,
}

impl Pulse {
    /// Notes that the file system has responded.
    pub fn beat(&self) {
        self.beats.fetch_add(1, Ordering::Relaxed);
    }

    fn beats(&self) -> u64 {
        self.beats.load(Ordering::Relaxed)
    }
}

/// One handle's access to the threads of a file system.
pub(crate) struct Workers {
    url: String,
    pulse: Arc<Pulse>,
    silent_secs_max: u32,
    /// The number of beats when this handle last stopped waiting.
    hung_at: Mutex<Option<u64>>,
}

impl Workers {
    /// Handles with the same `key` share their threads. Errors name `url`.
    pub fn new(url: &str, key: &str) -> Self {
        let mut pulses = lock(&PULSES);
        pulses.retain(|_, pulse| pulse.strong_count() > 0);
        let pulse = pulses.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            Arc::new(Pulse { threads: Arc::new(Semaphore::new(THREADS_MAX)), beats: AtomicU64::new(0) })
        });
        pulses.insert(key.into(), Arc::downgrade(&pulse));
        Self { url: url.into(), pulse, silent_secs_max: SILENT_SECS_MAX, hung_at: Mutex::new(None) }
    }

    /// Runs `work` on another thread. Long work must report its progress with [`Pulse::beat`].
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Pulse) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let unresponsive = || Error::Unresponsive { location: self.url.clone() };
        // Otherwise, each step of the cleanup after a failed operation would wait again.
        if *lock(&self.hung_at) == Some(self.pulse.beats()) {
            return Err(unresponsive());
        }
        let pulse = self.pulse.clone();
        // In a task of its own, the call cannot sit on a permit while the caller polls other futures. Dropping the
        // set cancels a call that has not begun.
        let mut call = JoinSet::new();
        call.spawn(async move {
            let permit = pulse.threads.clone().acquire_owned().await;
            blocking(move || {
                let result = work(&pulse);
                pulse.beat();
                drop(permit);
                result
            })
            .await
        });
        let mut beats = self.pulse.beats();
        // Single seconds are counted, so that a pause of this process is not held against the file system.
        let mut silent_secs = 0;
        while silent_secs < self.silent_secs_max {
            match tokio::time::timeout(Duration::from_secs(1), call.join_next()).await {
                Ok(Some(Ok(result))) => return result,
                Ok(Some(Err(error))) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Ok(_) => return Err(Error::Cancelled),
                Err(_) => {}
            }
            let previous = std::mem::replace(&mut beats, self.pulse.beats());
            silent_secs = if beats == previous { silent_secs + 1 } else { 0 };
        }
        *lock(&self.hung_at) = Some(beats);
        Err(unresponsive())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::RwLock;

    #[test]
    fn a_hung_file_system_is_an_outage_and_leaves_threads_for_the_others() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().max_blocking_threads(THREADS_MAX + 1).build().unwrap();
        runtime.block_on(async {
            let server = Arc::new(RwLock::new(()));
            let outage = server.write().await;
            let new = |_| Workers { silent_secs_max: 1, ..Workers::new("nas", "hung") };
            let handles = Vec::from_iter((0..2 * THREADS_MAX).map(new));
            let calls = handles.iter().map(|handle| {
                let server = server.clone();
                handle.run(move |_| {
                    drop(server.blocking_read());
                    Ok(())
                })
            });
            for result in futures_util::future::join_all(calls).await {
                assert!(result.unwrap_err().is_outage());
            }
            Workers::new("other", "other").run(|_| Ok(())).await.unwrap();

            drop(outage);
            Workers::new("nas", "hung").run(|_| Ok(())).await.unwrap();
            let old = Workers { silent_secs_max: SILENT_SECS_MAX, ..handles.into_iter().next().unwrap() };
            old.run(|_| Ok(())).await.unwrap();
        });
    }
}
