//! The relay's side toward one storage node: the requests on its connection, and the checks with metad.
//!
//! NBD cannot tell a client that it is fenced or that its volume has grown. A session therefore asks metad after an I/O
//! error, when the node is silent, on request, and at intervals.

use crate::published::claim::{Claimant, Standing};
use crate::published::link::Link;
use client::control::DEFAULT_TIMEOUT;
use kernel_devices::record::Problem;
use nbd::client::{Command, Event, Outcome};
use nbd::{BLOCK_SIZES, Errno, RequestId};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between checks while nothing calls for one.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest pause after a check that has succeeded, and after one that has not.
const CHECK_PAUSE: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Why a session has ended. Its requests are still the device's.
pub enum End {
    Lost(Problem),
    Silent(Problem),
    Fenced(Problem),
}

pub enum Notice {
    Completed(RequestId, Result<Outcome, Errno>),
    /// The node accepts requests up to this size in bytes.
    Grown(u64),
}

enum Purpose {
    Request(RequestId),
    /// Reads the last sector of this size, to find out whether the node knows it without reconnecting.
    Probe(u64),
}

/// A call to metad in progress.
struct Check {
    response: Pin<Box<dyn Future<Output = Result<Standing, Problem>>>>,
    /// How many of the session's failed requests had failed before the call began.
    covers: usize,
}

pub struct Session {
    pub link: Link,
    pub silence_limit: Duration,
    claimant: Claimant,
    size: u64,
    /// The requests in flight, by cookie.
    in_flight: BTreeMap<u64, Purpose>,
    /// The requests that got an I/O error. It reaches the device only if this connection still had the volume afterwards.
    failed: Vec<RequestId>,
    /// When the node last sent bytes, or got its first request after being idle.
    received_at: Instant,
    check: Option<Check>,
    check_at: Instant,
    no_check_before: Instant,
    connected_at: Instant,
}

impl Session {
    pub fn new(link: Link, claimant: Claimant, silence_limit: Duration) -> Session {
        let now = Instant::now();
        Session {
            size: link.size,
            link,
            silence_limit,
            claimant,
            in_flight: BTreeMap::new(),
            failed: Vec::new(),
            received_at: now,
            check: None,
            check_at: now,
            no_check_before: now,
            connected_at: now,
        }
    }

    pub fn submit(&mut self, id: RequestId, command: Command<'_>) {
        self.send(Purpose::Request(id), command);
    }

    fn send(&mut self, purpose: Purpose, command: Command<'_>) {
        if self.in_flight.is_empty() {
            self.received_at = Instant::now();
        }
        self.in_flight.insert(self.link.protocol.submit(command), purpose);
    }

    pub fn has_requests(&self) -> bool {
        !self.in_flight.is_empty() || !self.failed.is_empty()
    }

    pub fn check_soon(&mut self) {
        self.check_at = Instant::now();
    }

    fn silence_deadline(&self) -> Option<Instant> {
        (!self.in_flight.is_empty()).then(|| self.received_at + self.silence_limit)
    }

    fn problem(&self, what: impl std::fmt::Display) -> Problem {
        Problem::Other(format!("host {}: {what:#}", self.link.node.name))
    }

    /// Waits for progress. The future may be dropped.
    pub async fn advance(&mut self) -> Result<Vec<Notice>, End> {
        let due =
            self.silence_deadline().unwrap_or(self.check_at).min(self.check_at).max(self.no_check_before);
        let check = async {
            match &mut self.check {
                Some(check) => Some((check.response.as_mut().await, check.covers)),
                None => {
                    tokio::time::sleep_until(due).await;
                    None
                }
            }
        };
        tokio::select! {
            received = self.link.exchange() => {
                if received.map_err(|error| End::Lost(self.problem(error)))? {
                    self.received_at = Instant::now();
                }
                self.take_replies()
            }
            checked = check => match checked {
                Some((response, covers)) => self.finish_check(response, covers),
                None => {
                    self.start_check();
                    Ok(Vec::new())
                }
            },
        }
    }

    fn take_replies(&mut self) -> Result<Vec<Notice>, End> {
        let mut notices = Vec::new();
        while let Some(event) = self.link.protocol.poll() {
            let (cookie, result) = match event {
                Event::Completed { cookie, result } => (cookie, result),
                Event::ProtocolError(error) => return Err(End::Lost(self.problem(error))),
                other => unreachable!("unexpected event after the handshake: {other:?}"),
            };
            match (self.in_flight.remove(&cookie).expect("the client checks the cookie"), result) {
                (_, Err(Errno::Shutdown)) => return Err(End::Lost(self.problem("it has closed the volume"))),
                (Purpose::Request(id), Err(Errno::Io)) => {
                    self.failed.push(id);
                    self.check_soon();
                }
                (Purpose::Request(id), result) => notices.push(Notice::Completed(id, result)),
                (Purpose::Probe(_), Err(Errno::Invalid)) => self.check_soon(),
                (Purpose::Probe(size), _) => {
                    self.size = self.size.max(size);
                    notices.push(Notice::Grown(size));
                }
            }
        }
        Ok(notices)
    }

    fn start_check(&mut self) {
        let claimant = self.claimant.clone();
        let ticket = self.link.ticket;
        let response = Box::pin(async move {
            let metad = claimant.metad(DEFAULT_TIMEOUT)?;
            let standing = claimant.standing(&metad, ticket).await?;
            claimant.store().learn_metads(&metad).await;
            Ok(standing)
        });
        self.check = Some(Check { response, covers: self.failed.len() });
        self.check_at = Instant::now() + CHECK_INTERVAL;
        // Returns the buffers of a past burst to the system.
        proto::payload::trim(true);
    }

    fn finish_check(
        &mut self,
        response: Result<Standing, Problem>,
        covers: usize,
    ) -> Result<Vec<Notice>, End> {
        let now = Instant::now();
        self.check = None;
        self.no_check_before = now + CHECK_PAUSE;
        let standing = match response {
            Ok(standing) => standing,
            Err(problem) if self.claimant.is_fenced_by(&problem) => return Err(End::Fenced(problem)),
            Err(problem) => {
                tracing::warn!(%problem, "cannot check the volume; retrying");
                self.check_at = now;
                self.no_check_before = now + RETRY_PAUSE;
                return Ok(Vec::new());
            }
        };
        if !standing.has_ticket {
            return Err(End::Lost(self.problem("the connection's ticket has been replaced")));
        }
        // The delay keeps the device working if it can reach no other node.
        if standing.wanted_node == Some(self.link.node.id) && now >= self.connected_at + CHECK_INTERVAL {
            return Err(End::Lost(self.problem("the target of a live migration needs this host")));
        }
        if self.silence_deadline().is_some_and(|deadline| deadline <= now) {
            let silence = format!("no reply for {} seconds", (now - self.received_at).as_secs());
            return Err(End::Silent(self.problem(silence)));
        }
        if standing.is_growing {
            self.check_at = self.check_at.min(now + RETRY_PAUSE);
        }
        let is_probing = self.in_flight.values().any(|purpose| matches!(purpose, Purpose::Probe(_)));
        if standing.size > self.size && !is_probing {
            let offset = standing.size - u64::from(BLOCK_SIZES.min);
            let len = BLOCK_SIZES.min;
            self.send(Purpose::Probe(standing.size), Command::Read { offset, len, dont_fragment: false });
        }
        Ok(self.failed.drain(..covers).map(|id| Notice::Completed(id, Err(Errno::Io))).collect())
    }
}
