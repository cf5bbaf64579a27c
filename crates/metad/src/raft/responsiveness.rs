//! Tracks how long each peer has been unresponsive, for health checks on the leader and for the log.
//!
//! openraft reports only the log position of each peer, which does not reveal a peer that died while the
//! cluster was idle. The leader sends heartbeats to every peer, so the transport records here which of them
//! get a response.

use super::types::MetadId;
use os::locked;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Requests further apart than this belong to different periods of leadership, so the earlier ones are
/// disregarded.
const LEADERSHIP_GAP: Duration = Duration::from_secs(5);
/// A peer that has not responded for this long is logged as unreachable.
const LOG_AFTER: Duration = Duration::from_secs(2);

/// Send times of the first and the latest request since a peer's last response.
#[derive(Clone, Debug)]
struct Unanswered {
    first: Instant,
    last: Instant,
    /// The latest error. A request that times out leaves none.
    error: Option<String>,
    /// Whether this outage has been logged.
    logged: bool,
}

/// The unanswered requests by peer. The transport and the health checks share it through clones.
#[derive(Clone, Debug, Default)]
pub struct Responsiveness {
    peers: Arc<Mutex<BTreeMap<MetadId, Unanswered>>>,
}

impl Responsiveness {
    /// Records that a request is being sent to `peer`.
    pub fn record_request(&self, peer: MetadId, now: Instant) {
        let mut peers = locked(&self.peers);
        let unanswered =
            peers.entry(peer).or_insert(Unanswered { first: now, last: now, error: None, logged: false });
        if now.saturating_duration_since(unanswered.last) > LEADERSHIP_GAP {
            unanswered.first = now;
        }
        unanswered.last = now;
        if !unanswered.logged && now.saturating_duration_since(unanswered.first) >= LOG_AFTER {
            unanswered.logged = true;
            let cause = unanswered.error.as_deref().unwrap_or("timed out");
            tracing::warn!(metad = peer, cause, "a metadata server is unreachable");
        }
    }

    /// Records why the latest request to `peer` failed.
    pub fn record_error(&self, peer: MetadId, error: &str) {
        locked(&self.peers).entry(peer).and_modify(|unanswered| unanswered.error = Some(error.into()));
    }

    /// Records a response from `peer`.
    pub fn record_response(&self, peer: MetadId) {
        if locked(&self.peers).remove(&peer).is_some_and(|unanswered| unanswered.logged) {
            tracing::info!(metad = peer, "a metadata server is reachable again");
        }
    }

    /// Returns the peers that have been unresponsive for at least `limit`, with the duration for each.
    pub fn unresponsive(&self, now: Instant, limit: Duration) -> BTreeMap<MetadId, Duration> {
        let since = |u: &Unanswered| now.saturating_duration_since(u.first);
        locked(&self.peers).iter().map(|(id, u)| (*id, since(u))).filter(|(_, d)| *d >= limit).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    #[test]
    fn duration_counts_from_the_first_unanswered_request() {
        let tracker = Responsiveness::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        tracker.record_request(2, at(0));
        tracker.record_request(3, at(0));
        tracker.record_response(3);
        tracker.record_request(2, at(600));
        tracker.record_request(3, at(600));
        assert!(tracker.unresponsive(at(900), LIMIT).is_empty(), "the limit has not passed yet");
        assert_eq!(tracker.unresponsive(at(1200), LIMIT), BTreeMap::from([(2, Duration::from_millis(1200))]));
        tracker.record_response(2);
        assert!(tracker.unresponsive(at(9000), LIMIT).keys().eq([&3]), "a response clears the peer's record");
    }

    #[test]
    fn requests_from_an_earlier_leadership_are_ignored() {
        let tracker = Responsiveness::default();
        let start = Instant::now();
        tracker.record_request(2, start);
        let later = start + Duration::from_secs(60);
        tracker.record_request(2, later);
        assert!(tracker.unresponsive(later + LIMIT / 2, LIMIT).is_empty());
        assert_eq!(tracker.unresponsive(later + LIMIT, LIMIT).len(), 1);
    }
}
