//! Where a volume's guests sit: on one node at a time, all of them. When they go elsewhere some cling to the old node for a while.
//!
//! Each sitting has a number, which is the oracle's client: what an older one left unanswered has happened when a newer one
//! has its first answer, or never. So on the same node a newer one begins only when all connections of the older ones are closed.

use crate::chance::Chance;
use crate::cluster::Access;
use crate::history::{History, micros};
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use nbd::Errno;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const SETTINGS: Settings = Settings {
    handshake: Duration::from_secs(6),
    request: Duration::from_secs(8),
    mode: nbd::Mode::Extended,
};
const RETRY: Duration = Duration::from_millis(50);
/// How long guests knock at one node, or are started elsewhere at once.
const KNOCK: [Duration; 3] = [Duration::ZERO, Duration::from_millis(1_500), Duration::from_secs(8)];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sitting {
    pub client: u32,
    pub node: u32,
}

/// Where the guests went, and when.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    pub us: u64,
    pub at: Sitting,
}

struct State {
    now: Sitting,
    since: Instant,
    knock: Duration,
    /// Guests with a connection, or about to have one.
    open: BTreeMap<u32, Sitting>,
    chance: Chance,
    moves: Vec<Move>,
}

pub struct Seat {
    nodes: u32,
    start: Instant,
    state: Mutex<State>,
}

/// Nobody else is where he would be in the way of a new sitting.
fn may_enter(now: Sitting, mut open: impl Iterator<Item = Sitting>) -> bool {
    open.all(|o| o == now || o.client + 1 == now.client && o.node != now.node)
}

impl Seat {
    pub fn new(nodes: u32, start: Instant, mut chance: Chance) -> Seat {
        let node = u32::try_from(chance.within(1, nodes.into())).expect("a node's number");
        let (now, since, knock) = (Sitting { client: 1, node }, Instant::now(), KNOCK[2]);
        let (open, moves) = (BTreeMap::new(), vec![Move { us: 0, at: now }]);
        Seat { nodes, start, state: Mutex::new(State { now, since, knock, open, chance, moves }) }
    }

    fn locked(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn now(&self) -> Sitting {
        self.locked().now
    }

    fn enter(&self, guest: u32) -> Option<Sitting> {
        let mut s = self.locked();
        let now = s.now;
        if !may_enter(now, s.open.values().copied()) {
            return None;
        }
        s.open.insert(guest, now);
        Some(now)
    }

    fn left(&self, guest: u32) {
        self.locked().open.remove(&guest);
    }

    /// All go elsewhere, to the named node or to any, unless they have left that sitting already.
    pub fn go(&self, from: Sitting, to: Option<u32>) {
        let mut s = self.locked();
        if s.now != from {
            return;
        }
        let node = to.unwrap_or_else(|| {
            let others: Vec<u32> = (1..=self.nodes).filter(|n| *n != from.node).collect();
            s.chance.pick(&others)
        });
        s.knock = s.chance.pick(&KNOCK);
        let at = Sitting { client: from.client + 1, node };
        (s.now, s.since) = (at, Instant::now());
        s.moves.push(Move { us: micros(self.start), at });
    }

    pub fn moves(&self) -> Vec<Move> {
        self.locked().moves.clone()
    }

    /// Nobody opened it here: he tries again, or all try elsewhere.
    fn closed_door(&self, at: Sitting) {
        let s = self.locked();
        let enough = s.now == at && s.since.elapsed() >= s.knock;
        drop(s);
        if enough {
            self.go(at, None);
        }
    }
}

/// One guest, with its place.
pub struct Chair<'a> {
    pub seat: &'a Seat,
    pub guest: u32,
    pub volume: &'a str,
    pub access: &'a Access,
    pub stop: &'a AtomicBool,
    /// It gives up then.
    pub until: Instant,
}

impl Chair<'_> {
    pub fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed) || Instant::now() > self.until
    }

    /// A request failed, though the disk is this guest's.
    pub fn complain(&self, history: &History, workload: &str, at: Sitting, error: &Error) {
        let Error::Request(errno) = error else {
            if let Error::Broken(how) = error {
                history.found(format!("{workload}: n{} breaks the protocol: {how}", at.node));
            }
            if matches!(error, Error::Timeout) && history.must_answer(Instant::now() - SETTINGS.request) {
                history.found(format!("{workload}: a request hangs on n{}", at.node));
            }
            return;
        };
        if *errno == Errno::NoSpace && history.may_be_full() {
            return history.did("requests without space", 1);
        }
        if self.seat.now() == at && *errno != Errno::Shutdown {
            history.found(format!("{workload}: {errno} on n{}", at.node));
        }
    }

    /// Connects until it is stopped; `work` uses a connection for as long as it likes.
    pub fn sit(&self, mut work: impl FnMut(&mut Client, Sitting) -> Result<(), Error>) {
        while !self.stopped() {
            let Some(sitting) = self.seat.enter(self.guest) else {
                std::thread::sleep(RETRY);
                continue;
            };
            let uri = Uri::unix(self.access.socket(sitting.node), self.volume);
            // The connection is closed before the place is free.
            // Who was let in when the guests had gone elsewhere turns round: a newer sitting may have been served meanwhile, and be over.
            let worked = Client::connect(&uri, SETTINGS).map(|mut client| {
                if self.seat.now() == sitting { work(&mut client, sitting) } else { Ok(()) }
            });
            self.seat.left(self.guest);
            match worked {
                Ok(Ok(())) => {}
                // As a hypervisor: it connects again, or the guest is started elsewhere.
                Ok(Err(_)) => {
                    let stays = sitting.client % 2 == 0;
                    self.seat.go(sitting, stays.then_some(sitting.node));
                }
                Err(_) => {
                    self.seat.closed_door(sitting);
                    std::thread::sleep(RETRY);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(client: u32, node: u32) -> Sitting {
        Sitting { client, node }
    }

    #[test]
    fn only_the_sitting_before_may_linger_and_only_elsewhere() {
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
    fn who_is_late_sends_nobody_away() {
        let seat = Seat::new(3, Instant::now(), Chance::new(1, 1));
        let first = seat.now();
        assert_eq!(seat.enter(7), Some(first));
        seat.go(first, Some(first.node));
        let second = seat.now();
        assert_eq!(second, at(2, first.node));
        assert_eq!(seat.enter(8), None, "guest 7 has its old connection to this node");
        seat.left(7);
        assert_eq!(seat.enter(8), Some(second));
        seat.go(first, None);
        assert_eq!(seat.now(), second);
        seat.go(second, None);
        assert_ne!(seat.now().node, second.node);
    }
}
