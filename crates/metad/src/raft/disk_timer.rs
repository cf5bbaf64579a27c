//! Times the commits of the database, including one that never returns.

use os::locked;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

#[derive(Default)]
struct Commits {
    /// The start of the current commit.
    started: Option<Instant>,
    /// The end and the duration of the latest completed one.
    ended: Option<Instant>,
    took: Duration,
}

/// Clones share their measurements.
#[derive(Clone, Default)]
pub struct DiskTimer(Arc<Mutex<Commits>>);

impl DiskTimer {
    /// Runs and times a commit. One that fails stays pending, because the database accepts no write after it.
    pub fn time<E>(&self, commit: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let started = Instant::now();
        locked(&self.0).started = Some(started);
        commit()?;
        *locked(&self.0) = Commits { started: None, ended: Some(Instant::now()), took: started.elapsed() };
        Ok(())
    }

    /// Returns the age of the current commit, or zero.
    pub fn pending(&self) -> Duration {
        locked(&self.0).started.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Returns the duration of the current or the latest commit, whichever is longer.
    pub fn delay_ms(&self) -> u64 {
        let pending = self.pending();
        u64::try_from(pending.max(locked(&self.0).took).as_millis()).unwrap_or(u64::MAX)
    }

    pub fn has_been_idle_for(&self, duration: Duration) -> bool {
        let commits = locked(&self.0);
        commits.started.is_none() && commits.ended.is_none_or(|at| at.elapsed() >= duration)
    }
}
