//! Tracks whether this metad is the leader, and redirects requests if it is not.
//!
//! [`Leadership::check`] is a cheap local test. [`Leadership::confirm`] also contacts a quorum and waits for
//! the state to catch up, which makes a following read linearizable.

use crate::driver::Core;
use crate::raft::types::{MetadId, Metrics, Raft};
use api::error;
use openraft::ServerState;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;

/// How long a request waits for leadership to be confirmed before the client is told to retry.
const CONFIRM: Duration = Duration::from_secs(2);
const AGAIN: Duration = Duration::from_millis(10);

/// A cloneable view of this metad's Raft role.
#[derive(Clone)]
pub struct Lead {
    id: MetadId,
    raft: Raft,
    metrics: watch::Receiver<Metrics>,
    /// A leader that has had no response from a quorum for this long stops acting as the leader.
    patience: Duration,
    /// Whether the driver has been told that it is the leader. Requests are forwarded to it only then.
    acting: Arc<watch::Sender<bool>>,
}

fn applied(metrics: &Metrics) -> u64 {
    metrics.last_applied.map_or(0, |l| l.index)
}

impl Lead {
    pub fn new(id: MetadId, raft: Raft, patience: Duration) -> Lead {
        let metrics = raft.metrics();
        Lead { id, raft, metrics, patience, acting: Arc::new(watch::Sender::new(false)) }
    }

    pub fn metrics(&self) -> Metrics {
        self.metrics.borrow().clone()
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        applied(&self.metrics.borrow())
    }

    /// Waits until an entry after `index` has been applied. Other changes of the metrics, such as heartbeats,
    /// are ignored.
    pub async fn applied_after(&self, seen: u64) {
        let mut metrics = self.metrics.clone();
        // The wait fails only if Raft has stopped, and then the caller's next request is refused.
        let _ = metrics.wait_for(|m| applied(m) > seen).await;
    }

    /// Returns the current term if this metad is the leader and is in contact with a quorum.
    fn term(&self) -> Option<u64> {
        let m = self.metrics.borrow();
        let heard = m.millis_since_quorum_ack.is_none_or(|ms| Duration::from_millis(ms) < self.patience);
        (m.state == ServerState::Leader && m.current_leader == Some(self.id) && heard)
            .then_some(m.current_term)
    }

    /// Fails with a redirect unless this metad believes that it is the leader.
    pub fn check(&self) -> Result<(), Status> {
        if self.term().is_some() && *self.acting.borrow() {
            return Ok(());
        }
        self.elsewhere()
    }

    /// Always fails, with the leader's address if it is known.
    fn elsewhere(&self) -> Result<(), Status> {
        let m = self.metrics.borrow();
        let leader = m
            .current_leader
            .filter(|id| *id != self.id)
            .and_then(|id| m.membership_config.membership().get_node(&id).map(|n| n.addr.clone()));
        Err(error::not_leader(leader))
    }

    /// Confirms leadership with a quorum. On success, the state contains everything that was committed before
    /// the call, and the driver is acting as the leader.
    pub async fn confirm(&self) -> Result<(), Status> {
        self.linearize().await?;
        let mut acting = self.acting.subscribe();
        match tokio::time::timeout(CONFIRM, acting.wait_for(|a| *a)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(error::not_leader(None)),
        }
    }

    async fn linearize(&self) -> Result<(), Status> {
        let confirmed = async {
            loop {
                if self.term().is_none() {
                    return self.elsewhere();
                }
                match self.raft.ensure_linearizable().await {
                    Ok(_) => return Ok(()),
                    // The leader has not committed an entry of its term yet, or it has lost its quorum. The
                    // next attempt distinguishes the two.
                    Err(e) => tracing::debug!(error = %e, "leadership is not confirmed"),
                }
                tokio::time::sleep(AGAIN).await;
            }
        };
        match tokio::time::timeout(CONFIRM, confirmed).await {
            Ok(result) => result,
            Err(_) => Err(error::not_leader(None)),
        }
    }

    /// Notifies the driver of leadership changes until Raft stops. The driver becomes the leader only after
    /// it has applied the entries of all earlier leaders.
    pub async fn follow(mut self, core: Core) {
        let mut led: Option<u64> = None;
        loop {
            let term = self.term();
            if led.is_some() && term != led {
                tracing::info!(term = led, "leads no longer");
                self.acting.send_replace(false);
                core.lead(false);
                led = None;
            }
            if let Some(term) = term
                && led.is_none()
                && self.linearize().await.is_ok()
                && self.term() == Some(term)
            {
                tracing::info!(term, "leads");
                core.lead(true);
                self.acting.send_replace(true);
                led = Some(term);
                continue;
            }
            // Also wake up periodically, because a leader must notice when its peers stop responding.
            let wait = tokio::time::timeout(self.patience / 4, self.metrics.changed());
            if let Ok(Err(_)) = wait.await {
                return;
            }
        }
    }
}
