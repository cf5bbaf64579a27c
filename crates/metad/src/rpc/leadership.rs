//! Tracks whether this metad is the leader, and redirects requests if it is not.
//!
//! [`Leadership::check`] is a cheap local test. [`Leadership::confirm`] also contacts a quorum and waits for
//! the state to catch up, which makes a following read linearizable.

use crate::driver::Driver;
use crate::monitoring::Observer;
use crate::raft::election::Elections;
use crate::raft::network::Transport;
use crate::raft::types::{MetadId, Metrics, Raft};
use crate::rollback::Verdict;
use api::error;
use openraft::ServerState;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tonic::Status;

/// How long a request waits for leadership to be confirmed before it is rejected.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A cloneable view of this metad's Raft role.
#[derive(Clone)]
pub struct Leadership {
    id: MetadId,
    raft: Raft,
    metrics: watch::Receiver<Metrics>,
    transport: Transport,
    elections: Elections,
    verdict: Arc<Verdict>,
    /// A leader that has had no response from a quorum for this long stops acting as the leader.
    quorum_timeout: Duration,
    /// Whether the driver is acting as the leader. Requests are forwarded to it only then.
    acting: Arc<watch::Sender<bool>>,
    /// When this process last applied an entry, or else when it started.
    applied_at: watch::Receiver<Instant>,
}

fn applied(metrics: &Metrics) -> u64 {
    metrics.last_applied.map_or(0, |l| l.index)
}

/// Publishes the time of each advance of the applied index, until Raft stops.
async fn time_entries(mut metrics: watch::Receiver<Metrics>, applied_at: watch::Sender<Instant>) {
    loop {
        let index = applied(&metrics.borrow());
        if metrics.wait_for(|metrics| applied(metrics) > index).await.is_err() {
            return;
        }
        applied_at.send_replace(Instant::now());
    }
}

/// Lists the voters and the learners.
pub fn members_in(metrics: &Metrics) -> Vec<api::v1::MetadMember> {
    let matched = |id: &MetadId| metrics.replication.as_ref()?.get(id)?.as_ref().map(|l| l.index);
    let members = metrics.membership_config.nodes().map(|(id, node)| api::v1::MetadMember {
        id: *id,
        address: node.addr.clone(),
        voter: metrics.membership_config.voter_ids().any(|voter| voter == *id),
        matched: matched(id),
    });
    members.collect()
}

impl Leadership {
    pub fn new(
        raft: Raft,
        transport: Transport,
        elections: Elections,
        verdict: Arc<Verdict>,
        quorum_timeout: Duration,
    ) -> Leadership {
        let metrics = raft.metrics();
        let acting = Arc::new(watch::Sender::new(false));
        let (sender, applied_at) = watch::channel(Instant::now());
        tokio::spawn(time_entries(metrics.clone(), sender));
        Leadership {
            id: transport.id,
            raft,
            metrics,
            transport,
            elections,
            verdict,
            quorum_timeout,
            acting,
            applied_at,
        }
    }

    /// Returns for how long this process has applied no entry. A leader commits one at least once a minute.
    pub fn state_age(&self) -> Duration {
        self.applied_at.borrow().elapsed()
    }

    pub fn metrics(&self) -> Metrics {
        self.elections.metrics()
    }

    /// Returns the addresses of all members.
    pub fn member_addresses(&self) -> Vec<String> {
        self.metrics.borrow().membership_config.nodes().map(|(_, node)| node.addr.clone()).collect()
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        applied(&self.metrics.borrow())
    }

    /// Waits until an entry after `index` has been applied. Other changes of the metrics, such as heartbeats,
    /// are ignored.
    pub async fn applied_after(&self, index: u64) {
        let mut metrics = self.metrics.clone();
        // The wait fails only if Raft has stopped, and then the caller's next request is refused.
        let _ = metrics.wait_for(|metrics| applied(metrics) > index).await;
    }

    /// Returns the current term if this metad is the leader and is in contact with a quorum.
    fn term(&self) -> Option<u64> {
        // openraft lets a single voter resume its term without sending any message that could be withheld.
        if self.elections.has_copied_database() || self.verdict.is_outdated() {
            return None;
        }
        let metrics = self.metrics.borrow();
        let has_quorum =
            metrics.millis_since_quorum_ack.is_none_or(|ms| Duration::from_millis(ms) < self.quorum_timeout);
        (metrics.state == ServerState::Leader && metrics.current_leader == Some(self.id) && has_quorum)
            .then_some(metrics.current_term)
    }

    /// Fails with a redirect unless this metad believes that it is the leader.
    pub fn check(&self) -> Result<(), Status> {
        if self.term().is_some() && *self.acting.borrow() {
            return Ok(());
        }
        self.redirect()
    }

    /// Always fails, with the leader's address if it is known.
    fn redirect(&self) -> Result<(), Status> {
        let leader = self.metrics().current_leader.filter(|id| *id != self.id);
        if leader.is_none() {
            self.verdict.check()?;
        }
        Err(error::not_leader(leader.and_then(|id| self.transport.address_of(id))))
    }

    /// Confirms leadership with a quorum. On success, the state contains everything that was committed before
    /// the call, and the driver is acting as the leader.
    pub async fn confirm(&self) -> Result<(), Status> {
        self.linearize().await?;
        let mut acting = self.acting.subscribe();
        match tokio::time::timeout(CONFIRM_TIMEOUT, acting.wait_for(|a| *a)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(error::not_leader(None)),
        }
    }

    async fn linearize(&self) -> Result<(), Status> {
        let confirmed = async {
            loop {
                if self.term().is_none() {
                    return self.redirect();
                }
                match self.raft.ensure_linearizable().await {
                    Ok(_) => return Ok(()),
                    // The leader has not committed an entry of its term yet, or it has lost its quorum. The
                    // next attempt distinguishes the two.
                    Err(e) => tracing::debug!(error = %e, "cannot confirm leadership; retrying"),
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::time::timeout(CONFIRM_TIMEOUT, confirmed).await.map_err(|_| error::not_leader(None))?
    }

    /// Notifies the driver of leadership changes until Raft stops. The driver becomes the leader only after
    /// it has applied the entries of all earlier leaders.
    pub async fn follow(mut self, driver: Driver, observer: Arc<Observer>) {
        let mut leading_term: Option<u64> = None;
        loop {
            let term = self.term();
            if leading_term.is_some() && term != leading_term {
                tracing::info!(term = leading_term, "lost leadership");
                self.acting.send_replace(false);
                driver.set_leader(false);
                observer.examinations.disconnect();
                leading_term = None;
            }
            if let Some(term) = term
                && leading_term.is_none()
                && self.linearize().await.is_ok()
                && self.term() == Some(term)
            {
                tracing::info!(term, "became the leader");
                driver.set_leader(true);
                self.acting.send_replace(true);
                leading_term = Some(term);
                continue;
            }
            // Also wake up periodically, because a leader must notice when its peers stop responding.
            let wait = tokio::time::timeout(self.quorum_timeout / 4, self.metrics.changed());
            if let Ok(Err(_)) = wait.await {
                return;
            }
        }
    }
}
