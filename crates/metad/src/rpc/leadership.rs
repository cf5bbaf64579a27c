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
use grpc::error;
use openraft::ServerState;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;

/// How long a request waits for leadership to be confirmed before it is rejected.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A cloneable view of this metad's Raft role.
#[derive(Clone)]
pub struct Leadership {
    id: MetadId,
    rounds: Rounds,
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

/// Runs one round of heartbeats at a time, on behalf of all requests that are waiting when it starts.
///
/// With a round for each request, a burst of requests would delay the heartbeats beyond their timeout. The
/// retries would then keep the followers busy until the leader lost its quorum.
#[derive(Clone)]
struct Rounds(mpsc::UnboundedSender<oneshot::Sender<bool>>);

impl Rounds {
    /// Starts the task that calls `round`, which returns whether it succeeded. The task ends with the last clone.
    fn spawn<F: Future<Output = bool> + Send>(mut round: impl FnMut() -> F + Send + 'static) -> Rounds {
        let (sender, mut requests) = mpsc::unbounded_channel::<oneshot::Sender<bool>>();
        tokio::spawn(async move {
            let mut waiting = Vec::new();
            while requests.recv_many(&mut waiting, usize::MAX).await > 0 {
                let succeeded = round().await;
                for request in waiting.drain(..) {
                    // The request may have timed out.
                    let _ = request.send(succeeded);
                }
            }
        });
        Rounds(sender)
    }

    /// Returns whether the next round succeeds. A round in progress does not count, because another leader may
    /// have committed an entry since it started.
    fn join_next(&self) -> impl Future<Output = bool> + use<> {
        let (sender, outcome) = oneshot::channel();
        // If the task has ended, the sender is dropped, which counts as a failed round.
        let _ = self.0.send(sender);
        async { outcome.await.unwrap_or(false) }
    }
}

/// Returns whether a quorum acknowledges this leader, after waiting until the committed entries are applied.
async fn contact_quorum(raft: Raft) -> bool {
    // A deposed leader may never apply the entry that it waits for, which would block all later rounds.
    let Ok(result) = tokio::time::timeout(CONFIRM_TIMEOUT, raft.ensure_linearizable()).await else {
        return false;
    };
    result.inspect_err(|error| tracing::debug!(%error, "cannot confirm leadership")).is_ok()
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
pub fn members_in(metrics: &Metrics) -> Vec<grpc::v1::MetadMember> {
    let matched = |id: &MetadId| metrics.replication.as_ref()?.get(id)?.as_ref().map(|l| l.index);
    let members = metrics.membership_config.nodes().map(|(id, node)| grpc::v1::MetadMember {
        id: *id,
        address: node.addr.clone(),
        voter: metrics.membership_config.voter_ids().any(|voter| voter == *id),
        matched: matched(id),
        name: String::new(),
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
            rounds: Rounds::spawn(move || contact_quorum(raft.clone())),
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

    /// Returns whether this metad's date is far ahead of that of a quorum.
    pub fn is_date_ahead(&self) -> bool {
        self.transport.assess(&self.metrics.borrow(), |fitness, own| fitness.is_ahead(own, self.id))
    }

    /// Returns how far a running voter's clock is ahead of this metad's, in milliseconds.
    pub fn clock_offset_ms(&self, id: MetadId) -> Option<i64> {
        self.transport.assess(&self.metrics.borrow(), |fitness, own| {
            // The last condition of a former voter is never updated.
            fitness.clock_offset_ms(own, id).filter(|_| own.configs.iter().any(|voters| voters.contains(&id)))
        })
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
        // A new leader has had no acknowledgement yet. The age of a later one is of no use, because the metrics stand
        // still while Raft waits for the disk.
        let has_quorum =
            self.transport.assess(&metrics, |fitness, own| match metrics.millis_since_quorum_ack {
                None => fitness.newer_leader(own).is_none(),
                Some(_) => fitness.is_followed(own),
            });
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
                if self.rounds.join_next().await {
                    return Ok(());
                }
                // The leader has not committed an entry of its term yet, or it has lost its quorum. The next
                // attempt distinguishes the two.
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
                driver.release_callers();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_share_the_first_round_that_starts_after_them() {
        // Each round hands the test a sender for its outcome.
        let (announce, mut started) = mpsc::unbounded_channel();
        let rounds = Rounds::spawn(move || {
            let (end, outcome) = oneshot::channel();
            announce.send(end).unwrap();
            async { outcome.await.unwrap() }
        });
        let early = rounds.join_next();
        let first_round = started.recv().await.unwrap();
        let late = Vec::from_iter((0..50).map(|_| rounds.join_next()));
        drop(rounds);

        first_round.send(true).unwrap();
        started.recv().await.unwrap().send(false).unwrap();
        assert!(started.recv().await.is_none(), "the late requests needed more than one round");
        assert!(early.await);
        for request in late {
            assert!(!request.await, "a request used a round that had started before it");
        }
    }
}
