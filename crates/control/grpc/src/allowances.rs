//! Gives each project a bounded allowance of the leader, whose threads also run Raft.
//!
//! A project that exceeds its allowance of the time waits, and delays no other caller.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

/// The number of event streams that one project may have open.
pub const STREAMS_MAX: usize = 64;
/// The number of connections that the certificates of one project may have to one metad.
const CONNECTIONS_MAX: usize = 512;
/// A project may use one part in this many of a thread's time.
const TIME_DIVISOR: u32 = 10;
/// The charge for the work of a request that is not measured, such as its transport and its Raft messages.
const REQUEST_COST: Duration = Duration::from_micros(500);
/// How far a project may be ahead of its allowance. It lets a page of the dashboard make its requests at once.
const BURST: Duration = Duration::from_millis(100);

/// The allowances of the projects that have made a request. Only the cluster's administrators can add projects.
#[derive(Default)]
pub struct Allowances(Mutex<BTreeMap<String, Arc<Allowance>>>);

impl Allowances {
    /// Returns the allowance of a project.
    #[must_use]
    pub fn of(&self, project: &str) -> Arc<Allowance> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry(project.into()).or_insert_with(|| Arc::new(Allowance::new())).clone()
    }
}

/// The resources that all users and tokens of one project have together.
pub struct Allowance {
    /// Each event stream holds one permit.
    pub streams: Arc<Semaphore>,
    /// Each connection with a user's certificate holds one permit.
    pub connections: Arc<Semaphore>,
    /// Each call that needs a thread of its own holds the only permit.
    pub operations: Arc<Semaphore>,
    /// The time at which the work so far is within the allowance.
    settled_at: Mutex<Instant>,
    /// Keeps the waiting requests in order, and wakes only the first.
    queue: tokio::sync::Mutex<()>,
}

impl Allowance {
    fn new() -> Allowance {
        Allowance {
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            operations: Arc::new(Semaphore::new(1)),
            settled_at: Mutex::new(Instant::now()),
            queue: tokio::sync::Mutex::default(),
        }
    }

    /// Waits until the project may make another request. The caller must hold no lock that other projects need.
    pub async fn admit(&self) {
        let _first = self.queue.lock().await;
        // Earlier requests may be charged during the wait.
        while let Some(until) = self.blocked_until() {
            sleep_until(until).await;
        }
        self.charge(REQUEST_COST);
    }

    /// Records the time that a request has taken.
    pub fn charge(&self, work: Duration) {
        let mut settled_at = self.settled_at.lock().unwrap_or_else(PoisonError::into_inner);
        *settled_at = Instant::now().max(*settled_at) + work * TIME_DIVISOR;
    }

    fn blocked_until(&self) -> Option<Instant> {
        let settled_at = *self.settled_at.lock().unwrap_or_else(PoisonError::into_inner);
        settled_at.checked_sub(BURST).filter(|until| *until > Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[tokio::test]
    async fn only_the_project_that_has_used_its_share_waits() {
        let allowances = Allowances::default();
        allowances.of("ci").charge(Duration::from_hours(1));
        assert!(timeout(Duration::ZERO, allowances.of("ci").admit()).await.is_err());
        assert!(timeout(Duration::ZERO, allowances.of("prod").admit()).await.is_ok());
    }
}
