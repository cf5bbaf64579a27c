//! Tracks the node on which a volume's guests are attached, and reconnects them when they move.
//!
//! All guests of a volume move together, but some keep using the old node for a while. Each `Placement` has a
//! number, which is the client number for the checker. The checker requires that an older client's pending
//! request takes effect before a newer client's first result, or never. The cluster guarantees that only
//! across nodes, so a new client on the same node waits until the older connections are closed.

use crate::cluster::ClusterHandle;
use crate::history::{History, micros};
use crate::rng::Rng;
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use nbd::Errno;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const SETTINGS: Settings = Settings {
    handshake_timeout: Duration::from_secs(6),
    request_timeout: Duration::from_secs(8),
    mode: nbd::Mode::Extended,
};
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The possible times for which guests retry one node before they try another.
const RETRY_PERIODS: [Duration; 3] = [Duration::ZERO, Duration::from_millis(1_500), Duration::from_secs(8)];

/// One period of attachment to a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Placement {
    pub client: u32,
    pub node: u32,
}

/// The start of a `Placement`, in microseconds since the start of the run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Move {
    pub us: u64,
    pub at: Placement,
}

struct State {
    now: Placement,
    since: Instant,
    retry_period: Duration,
    /// The guests that are connected or connecting.
    open: BTreeMap<u32, Placement>,
    rng: Rng,
    moves: Vec<Move>,
}

/// The attachment state that all guests of one volume share.
pub struct Attachment {
    nodes: u32,
    start: Instant,
    state: Mutex<State>,
    /// The latest placement for which `announce` has succeeded.
    announced: Mutex<Option<Placement>>,
}

/// Returns whether a guest may connect. Only connections of the current client, or of the previous client on
/// another node, may be open.
fn may_enter(now: Placement, mut open: impl Iterator<Item = Placement>) -> bool {
    open.all(|o| o == now || o.client + 1 == now.client && o.node != now.node)
}

impl Attachment {
    pub fn new(nodes: u32, start: Instant, mut rng: Rng) -> Attachment {
        let node = u32::try_from(rng.within(1, nodes.into())).expect("the node number fits in u32");
        let (now, since, retry_period) = (Placement { client: 1, node }, Instant::now(), RETRY_PERIODS[2]);
        let open = BTreeMap::new();
        let moves = vec![Move { us: 0, at: now }];
        let state = Mutex::new(State { now, since, retry_period, open, rng, moves });
        Attachment { nodes, start, state, announced: Mutex::default() }
    }

    fn locked(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn current(&self) -> Placement {
        self.locked().now
    }

    fn enter(&self, guest: u32) -> Option<Placement> {
        let mut state = self.locked();
        let now = state.now;
        if !may_enter(now, state.open.values().copied()) {
            return None;
        }
        state.open.insert(guest, now);
        Some(now)
    }

    fn leave(&self, guest: u32) {
        self.locked().open.remove(&guest);
    }

    /// Moves the guests to node `to`, or to a random other node. Does nothing if they have already left
    /// `from`.
    pub fn move_guests(&self, from: Placement, to: Option<u32>) {
        let mut state = self.locked();
        if state.now != from {
            return;
        }
        let node = to.unwrap_or_else(|| {
            let others: Vec<u32> = (1..=self.nodes).filter(|n| *n != from.node).collect();
            state.rng.pick(&others)
        });
        state.retry_period = state.rng.pick(&RETRY_PERIODS);
        let at = Placement { client: from.client + 1, node };
        state.now = at;
        state.since = Instant::now();
        state.moves.push(Move { us: micros(self.start), at });
    }

    pub fn moves(&self) -> Vec<Move> {
        self.locked().moves.clone()
    }

    /// Opens and closes the volume once per placement. All guests are threads of this process, so the node would
    /// otherwise take them for the guests of an earlier placement, and fail their requests.
    fn announce(&self, at: Placement, uri: &Uri) -> Result<(), Error> {
        let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        if *announced != Some(at) && self.current() == at {
            Client::connect(uri, SETTINGS)?.disconnect();
            *announced = Some(at);
        }
        Ok(())
    }

    /// Handles a failed connection attempt, and moves the guests once the retry period has passed.
    fn connect_failed(&self, at: Placement) {
        let state = self.locked();
        let enough = state.now == at && state.since.elapsed() >= state.retry_period;
        drop(state);
        if enough {
            self.move_guests(at, None);
        }
    }
}

/// One guest's means of connecting to its volume.
pub struct Connector<'a> {
    pub attachment: &'a Attachment,
    pub guest: u32,
    pub volume: &'a str,
    pub handle: &'a ClusterHandle,
    pub stop: &'a AtomicBool,
    /// The deadline at which the guest stops in any case.
    pub until: Instant,
}

impl Connector<'_> {
    pub fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed) || Instant::now() > self.until
    }

    /// Records a failed request as an anomaly, unless a move, a shutdown or a fault explains it.
    pub fn report_error(&self, history: &History, workload: &str, at: Placement, error: &Error) {
        let Error::Request(errno) = error else {
            if let Error::Protocol(how) = error {
                history.anomaly(format!("{workload}: n{} violated the NBD protocol: {how}", at.node));
            }
            if matches!(error, Error::Timeout)
                && history.must_complete(Instant::now() - SETTINGS.request_timeout)
            {
                history.anomaly(format!("{workload}: a request hangs on n{}", at.node));
            }
            return;
        };
        if *errno == Errno::NoSpace && history.may_be_full() {
            return history.count("out-of-space errors", 1);
        }
        if self.attachment.current() == at && *errno != Errno::Shutdown {
            history.anomaly(format!("{workload}: {errno} on n{}", at.node));
        }
    }

    /// Connects repeatedly until the guest is stopped, and passes each connection to `work`.
    pub fn connect_loop(&self, mut work: impl FnMut(&mut Client, Placement) -> Result<(), Error>) {
        while !self.stopped() {
            let Some(placement) = self.attachment.enter(self.guest) else {
                std::thread::sleep(RETRY_INTERVAL);
                continue;
            };
            let uri = Uri::unix(self.handle.socket(placement.node), self.volume);
            // The connection must be closed before the guest is unregistered. It is dropped unused if the
            // guests moved while it was opening, because a newer client may already have been served.
            let announced = self.attachment.announce(placement, &uri);
            let result = announced.and_then(|()| Client::connect(&uri, SETTINGS)).map(|mut client| {
                if self.attachment.current() == placement {
                    work(&mut client, placement)?;
                }
                client.disconnect();
                Ok::<(), Error>(())
            });
            self.attachment.leave(self.guest);
            match result {
                Ok(Ok(())) => {}
                // Like a hypervisor, either reconnect or restart the guest on another node.
                Ok(Err(_)) => {
                    let stays = placement.client % 2 == 0;
                    self.attachment.move_guests(placement, stays.then_some(placement.node));
                }
                Err(_) => {
                    self.attachment.connect_failed(placement);
                    std::thread::sleep(RETRY_INTERVAL);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(client: u32, node: u32) -> Placement {
        Placement { client, node }
    }

    #[test]
    fn only_the_previous_client_may_linger_on_another_node() {
        for (open, may) in [
            (vec![], true),
            (vec![at(5, 1)], true),
            (vec![at(4, 2), at(5, 1)], true),
            (vec![at(4, 1)], false),
            (vec![at(3, 2)], false),
        ] {
            assert_eq!(may_enter(at(5, 1), open.iter().copied()), may, "{open:?}");
        }
    }

    #[test]
    fn outdated_move_is_ignored() {
        let attachment = Attachment::new(3, Instant::now(), Rng::new(1, 1));
        let first = attachment.current();
        assert_eq!(attachment.enter(7), Some(first));
        attachment.move_guests(first, Some(first.node));
        let second = attachment.current();
        assert_eq!(second, at(2, first.node));
        assert_eq!(attachment.enter(8), None, "guest 7 still has its old connection to this node");
        attachment.leave(7);
        assert_eq!(attachment.enter(8), Some(second));
        attachment.move_guests(first, None);
        assert_eq!(attachment.current(), second);
        attachment.move_guests(second, None);
        assert_ne!(attachment.current().node, second.node);
    }
}
