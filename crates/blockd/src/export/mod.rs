//! The node's NBD exports: the glue between one `nbd::Server` per connection and the node's state machine.
//!
//! [`Exports`] owns the client connections, the exports that they have opened, and the requests in flight. It
//! makes no decisions about volumes. It queues events for the state machine to open and close exports, and
//! messages for the control thread when a client only lists or inspects volumes.
//!
//! # Invariants
//!
//! - Every connection has its own export, even if several open the same volume. The state machine therefore
//!   learns of each disconnect and can drop that client's queued requests.
//! - A connection's memory is bounded by the credit of its protocol machine, and [`Limits`] bounds the total.
//!   A client that hangs, sends garbage or disconnects does not affect the others.

mod budget;
mod connection;
mod convert;
pub mod latency;

use crate::control::{ExportStatus, Question, Since, ToControl};
use crate::net::Way;
use crate::ring::{Errno, Outgoing, Ring};
use crate::shard::Tag;
use budget::Budget;
use connection::Connection;
use latency::{Clock, Kind, Latencies};
use nbd::{Ask, RefusalKind, Refused, RequestId};
use node::{Event, ExportError, ExportInfo};
use proto::control::MetaAnswer;
use proto::{ExportId, Generation, Geometry, Map, Span, Ticket, Time};
use slab::Slab;
use std::collections::{BTreeMap, VecDeque};
use std::os::fd::{AsRawFd, OwnedFd};
use volume::{GuestError, GuestReply, GuestRequest};

/// Identifies an NBD connection. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnId(pub u64);

/// Lifecycle state of an export.
enum Phase {
    Opening,
    Open(Box<ExportInfo>),
    /// The export has failed permanently. Every request gets an error until the client disconnects.
    Broken,
}

/// A volume or snapshot that one client has opened or is opening.
struct Export {
    volume: String,
    phase: Phase,
    /// `None` if the client disconnected during the open. The export is then closed as soon as the open
    /// completes.
    client: Option<ConnId>,
}

/// A guest request that the state machine has not completed yet.
struct Asked {
    connection: ConnId,
    request: RequestId,
    clock: Clock,
    /// The budget entry that the request counts against, if it is an extent lookup.
    lookup: Option<budget::Looked>,
}

/// Limits on the resources that NBD clients may use.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of simultaneous connections.
    pub connections: usize,
    /// Time that a client has from connecting until it selects an export.
    pub handshake: Span,
    /// The process's limit on open files (`RLIMIT_NOFILE`).
    pub descriptors: u64,
    /// Number of descriptors reserved for peers, drives and metad.
    pub kept_back: u64,
    /// Maximum total bytes buffered for writes whose data has not fully arrived.
    pub awaited: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        let descriptors = crate::sys::descriptors();
        // With a low limit on open files, guests still get half of the descriptors.
        let kept_back = KEPT_BACK.min(descriptors / 2);
        Limits { connections: CONNECTIONS, handshake: HANDSHAKE, descriptors, kept_back, awaited: AWAITED }
    }
}

/// Default of [`Limits::connections`].
const CONNECTIONS: usize = 1024;
/// Default of [`Limits::handshake`].
const HANDSHAKE: Span = Span::secs(30);
/// Default of [`Limits::reserved_descriptors`].
const KEPT_BACK: u64 = 256;
/// Default of [`Limits::partial_write_bytes`]. It holds about thirty writes of the largest advertised size.
const AWAITED: usize = 1 << 30;
/// How long a requested reconnect waits for the client's requests to complete before it is abandoned.
const LEAVE_WITHIN: Span = Span::secs(5);
/// Maximum number of snapshots in one request for changed-block contexts.
const SINCE_MAX: usize = 16;
/// Minimum interval between log messages about rejected clients.
const SAY_AGAIN: Span = Span::secs(10);

/// All NBD connections of a shard. The shard drains [`Exports::events`] and [`Exports::to_control`] after
/// calling its methods.
#[derive(Default)]
pub struct Exports {
    /// The node's name, for error messages.
    pub node: String,
    /// Resource limits for clients.
    pub limits: Limits,
    /// Time of the current event loop iteration.
    now: Time,
    /// Handshake deadlines, earliest first. Entries of finished or closed connections are removed lazily.
    handshakes: VecDeque<(Time, ConnId)>,
    /// The connections that must reconnect, with the deadline for draining each.
    leaving: Vec<(Time, ConnId)>,
    /// Earliest time for the next log message about rejected clients.
    quiet_until: Time,
    /// Number of connections that were rejected or dropped because of a limit.
    pub turned_away: u64,
    /// Latency histograms of completed requests.
    pub latencies: Latencies,
    connections: Map<ConnId, Connection>,
    exports: Map<ExportId, Export>,
    /// Requests in flight. The slab key is the request's ticket.
    tickets: Slab<Asked>,
    /// Connections that may have output to send in this iteration.
    dirty: Vec<ConnId>,
    /// Scratch list of `flush`, kept to avoid allocation.
    held: Vec<ConnId>,
    next_connection: u64,
    next_export: u64,
    /// Whether the node is shutting down.
    draining: bool,
    budget: Budget,
    /// Events for the state machine, in order.
    pub events: VecDeque<Event>,
    /// Messages for the control thread.
    pub asks: Vec<ToControl>,
    /// Number of guest requests received.
    pub requests: u64,
}

impl Exports {
    /// Starts an event loop iteration: enforces handshake and reconnect deadlines, and starts deferred
    /// lookups.
    pub fn turn(&mut self, ring: &mut Ring<Tag>, now: Time) {
        self.now = now;
        while let Some(&(until, id)) = self.handshakes.front() {
            match self.connections.get(&id) {
                Some(c) if c.server.export().is_none() && until > now => break,
                // The client is waiting for this node to open a volume, so extend its deadline.
                Some(c) if c.server.export().is_none() && c.export.is_some() => {
                    self.handshakes.push_back((now + self.limits.handshake, id));
                }
                Some(c) if c.server.export().is_none() => {
                    self.turn_away("it entered no export in time");
                    self.drop_connection(ring, id);
                }
                _ => {}
            }
            self.handshakes.pop_front();
        }
        self.stay();
        self.look_up_later();
    }

    /// Returns the next deadline that [`Exports::begin_iteration`] must handle, or `Time::FAR` if there is
    /// none.
    #[must_use]
    pub fn next_wake(&self) -> Time {
        let leaving = self.leaving.first().map_or(Time::FAR, |(until, _)| *until);
        self.handshakes.front().map_or(Time::FAR, |(until, _)| *until).min(leaving).min(self.later_wake())
    }

    /// Resumes the connections whose requests did not complete in time for a reconnect.
    fn stay(&mut self) {
        let now = self.now;
        let late: Vec<ConnId> =
            self.leaving.extract_if(.., |(until, _)| *until <= now).map(|l| l.1).collect();
        for id in late {
            let Some(c) = self.connections.get_mut(&id) else { continue };
            c.leaves = false;
            c.server.pause(false);
            c.resume = true;
            let in_flight = c.server.in_flight();
            let volume = c.export.and_then(|x| self.exports.get(&x)).map(|e| e.volume.as_str());
            tracing::warn!(
                volume,
                in_flight,
                "a client was to connect anew to learn the volume's size, and keeps its connection: what it asked is not answered"
            );
            self.touch(id);
        }
    }

    /// Closes the export's connection once its requests have completed, so that the client reconnects and
    /// learns the volume's new size.
    pub fn reconnect(&mut self, export: ExportId) {
        let Some(id) = self.exports.get(&export).and_then(|e| e.client) else { return };
        let Some(c) = self.connections.get_mut(&id) else { return };
        // A client that is still in its handshake will learn the new size there.
        if c.server.export().is_some() && !std::mem::replace(&mut c.leaves, true) {
            c.server.pause(true);
            self.leaving.push((self.now + LEAVE_WITHIN, id));
            self.touch(id);
        }
    }

    /// Counts a rejected client and logs the reason, subject to a rate limit.
    fn turn_away(&mut self, why: &str) {
        self.turned_away += 1;
        if self.now >= self.quiet_until {
            self.quiet_until = self.now + SAY_AGAIN;
            let (total, connections) = (self.turned_away, self.connections.len());
            tracing::warn!(total, connections, why, "an NBD client was turned away");
        }
    }

    /// Returns the reason to reject a newly accepted socket, if a limit is reached.
    fn full(&self, socket: &OwnedFd) -> Option<&'static str> {
        // The kernel assigns the lowest free descriptor, so its number is a lower bound on the descriptors in
        // use.
        let taken = u64::try_from(socket.as_raw_fd()).expect("a descriptor");
        if self.connections.len() >= self.limits.connections {
            Some("as many clients are connected as may be (nbd_clients)")
        } else if taken + self.limits.kept_back >= self.limits.descriptors {
            Some("too few descriptors are left: raise the limit of open files (LimitNOFILE)")
        } else {
            None
        }
    }

    /// Takes over a newly accepted connection, or closes it if a limit is reached.
    pub fn accept(&mut self, ring: &mut Ring<Tag>, socket: OwnedFd) {
        if let Some(why) = self.full(&socket) {
            return self.turn_away(why);
        }
        let id = ConnId(self.next_connection);
        self.next_connection += 1;
        let mut c = Connection::new(ring.add(socket));
        if self.draining {
            c.server.drain();
        }
        self.connections.insert(id, c);
        self.handshakes.push_back((self.now + self.limits.handshake, id));
        self.pump(ring, id);
    }

    /// Handles a completed receive. An error or the end of the stream closes the connection.
    pub fn received(&mut self, ring: &mut Ring<Tag>, id: ConnId, result: Result<usize, Errno>, buf: Vec<u8>) {
        let Some(c) = self.connections.get_mut(&id) else { return };
        match result {
            Ok(n) if n > 0 => {
                c.heard = self.now;
                c.received(buf, n);
                self.pump(ring, id);
            }
            _ => self.drop_connection(ring, id),
        }
    }

    /// Handles a hang-up that was detected while no receive was in flight.
    pub fn hung_up(&mut self, ring: &mut Ring<Tag>, id: ConnId) {
        self.drop_connection(ring, id);
    }

    /// Handles a completed send. An error closes the connection.
    pub fn sent(&mut self, ring: &mut Ring<Tag>, id: ConnId, result: Result<(), Errno>, out: Outgoing) {
        let Some(c) = self.connections.get_mut(&id) else { return };
        c.sent(out);
        if result.is_err() {
            return self.drop_connection(ring, id);
        }
        self.pump(ring, id);
    }

    /// Runs a connection's protocol machine until it blocks. Returns true if it consumed input or produced a
    /// request.
    fn pump(&mut self, ring: &mut Ring<Tag>, id: ConnId) -> bool {
        let mut any = false;
        loop {
            let Some(c) = self.connections.get_mut(&id) else { return any };
            let progress = c.offer();
            let mut asked = false;
            while let Some(ask) = self.connections.get_mut(&id).and_then(|c| c.server.poll()) {
                asked = true;
                self.ask(id, ask);
            }
            if !progress && !asked {
                break;
            }
            any = true;
        }
        if let Some(c) = self.connections.get_mut(&id) {
            c.receive(ring, Tag::Guest(id, Way::Receive));
        }
        self.account(ring, id);
        self.touch(id);
        any
    }

    /// Schedules a connection for the flush at the end of this iteration.
    fn touch(&mut self, id: ConnId) {
        if let Some(c) = self.connections.get_mut(&id)
            && !std::mem::replace(&mut c.dirty, true)
        {
            self.dirty.push(id);
        }
    }

    /// Dispatches one request of a protocol machine.
    fn ask(&mut self, id: ConnId, ask: Ask) {
        match ask {
            Ask::List => self.asks.push(ToControl::Volumes { question: Question::List(id), name: None }),
            Ask::Export { name, open: true } => self.enter(id, name),
            Ask::Export { name, open: false } => self.look(id, name),
            Ask::Contexts { name, since } => self.contexts(id, name, since),
            Ask::Request { id: request, op } => {
                if let Some(op) = self.has_room(id, request, op) {
                    self.request(id, request, op);
                }
            }
        }
    }

    /// Assigns a ticket to an I/O request and queues it for the state machine.
    fn request(&mut self, id: ConnId, request: RequestId, op: nbd::Op) {
        self.requests += 1;
        let c = self.connections.get(&id).expect("the asking connection");
        let export = c.export.expect("requests come after the export was opened");
        if matches!(op, nbd::Op::Changes { .. }) && !self.is_compared(c) {
            let c = self.connections.get_mut(&id).expect("the asking connection");
            let why = "the volume has another line of history than the snapshot";
            c.server.fail(request, nbd::Errno::Invalid, why);
            return self.touch(id);
        }
        let clock = Clock { kind: Kind::of(&op), since: self.now };
        let lookup = self.looked_up(id, &op);
        lookup.into_iter().for_each(|of| self.budget.begun(self.now, of));
        let ticket = Ticket(self.tickets.insert(Asked { connection: id, request, clock, lookup }) as u64);
        let request = GuestRequest { ticket, op: convert::guest_op(op) };
        self.events.push_back(Event::Guest { export, request });
    }

    /// Handles `NBD_OPT_INFO` without opening the volume. A volume that is already open here is described
    /// without metad. Snapshots always need metad, because the name may now refer to a different snapshot.
    fn look(&mut self, id: ConnId, name: String) {
        let open = |e: &Export| match &e.phase {
            Phase::Open(info) if e.volume == name && !info.read_only => Some(convert::export(info)),
            _ => None,
        };
        if let Some(export) = self.exports.values().find_map(open) {
            return self.answer(id, Ok(export));
        }
        self.asks.push(ToControl::Volumes { question: Question::Look(id, name.clone()), name: Some(name) });
    }

    /// Handles a request for changed-block contexts by asking metad for the generations of the snapshots.
    fn contexts(&mut self, id: ConnId, name: String, since: Vec<String>) {
        if since.len() > SINCE_MAX {
            let message = format!("at most {SINCE_MAX} snapshots can be compared with at once");
            return self.answer_contexts(id, Err(refuse(RefusalKind::Policy, message)));
        }
        self.asks.push(ToControl::Since { connection: id, export: name, snapshots: since });
    }

    fn answer_contexts(&mut self, id: ConnId, answer: Result<Vec<Option<Generation>>, Refused>) {
        if let Some(c) = self.connections.get_mut(&id) {
            c.server.answer_contexts(answer);
            c.resume = true;
            self.touch(id);
        }
    }

    /// Handles the response to [`ToControl::ChangeBases`].
    pub fn compared(&mut self, id: ConnId, name: &str, answer: Option<Since>) {
        let answer = match answer {
            Some(Since { branch, found }) => {
                if let Some(c) = self.connections.get_mut(&id)
                    && found.iter().any(Option::is_some)
                    && !c.compared.contains(&branch)
                {
                    c.compared.push(branch);
                }
                Ok(found)
            }
            None => Err(convert::refused(&self.node, name, &ExportError::NoMetad)),
        };
        self.answer_contexts(id, answer);
    }

    /// Returns whether the connection's changed-block contexts belong to the branch that it has open. A
    /// rollback can give the volume a new branch between negotiating the contexts and opening the export.
    fn is_compared(&self, c: &Connection) -> bool {
        let open = c.export.and_then(|x| self.exports.get(&x)).map(|e| &e.phase);
        matches!(open, Some(Phase::Open(info)) if c.compared.iter().all(|b| *b == info.branch))
    }

    /// Handles `NBD_OPT_GO` by asking the state machine to open an export.
    fn enter(&mut self, id: ConnId, name: String) {
        if self.draining {
            let refused = convert::refused(&self.node, &name, &ExportError::Closing);
            return self.answer(id, Err(refused));
        }
        let Some(c) = self.connections.get_mut(&id) else { return };
        let export = ExportId(self.next_export);
        self.next_export += 1;
        c.export = Some(export);
        self.exports.insert(export, Export { volume: name.clone(), phase: Phase::Opening, client: Some(id) });
        self.events.push_back(Event::OpenExport { export, volume: name });
    }

    /// Replies to `NBD_OPT_GO` or `NBD_OPT_INFO`.
    fn answer(&mut self, id: ConnId, answer: Result<nbd::Export, Refused>) {
        if let Some(c) = self.connections.get_mut(&id) {
            if answer.is_err() {
                c.export = None;
            }
            c.server.answer_export(answer);
            c.resume = true;
            self.touch(id);
        }
    }

    /// Completes the client's handshake after the state machine has opened its export.
    pub fn opened(&mut self, export: ExportId, info: ExportInfo) {
        let Some(e) = self.exports.get_mut(&export) else { return };
        let described = convert::export(&info);
        e.phase = Phase::Open(Box::new(info));
        match e.client {
            Some(id) => self.answer(id, Ok(described)),
            None => self.close(export),
        }
    }

    /// Tells the client that the state machine refused to open its export.
    pub fn refused(&mut self, export: ExportId, error: &ExportError) {
        let Some(e) = self.exports.remove(&export) else { return };
        tracing::info!(volume = e.volume, %error, "export refused");
        if let Some(id) = e.client {
            self.answer(id, Err(convert::refused(&self.node, &e.volume, error)));
        }
    }

    /// Applies a new volume size to an open export.
    pub fn resized(&mut self, export: ExportId, geometry: Geometry) {
        let Some(e) = self.exports.get_mut(&export) else { return };
        if let Phase::Open(info) = &mut e.phase {
            info.geometry = geometry;
        }
        if let Some(c) = e.client.and_then(|id| self.connections.get_mut(&id)) {
            c.server.resized(geometry.size);
        }
    }

    /// Disconnects the client of an export whose session has ended permanently.
    pub fn closed(&mut self, ring: &mut Ring<Tag>, export: ExportId) {
        let Some(e) = self.exports.remove(&export) else { return };
        tracing::warn!(volume = e.volume, "export closed: another session took the volume");
        if let Some(id) = e.client {
            self.drop_connection(ring, id);
        }
    }

    /// Marks an export as failed. The client stays connected, and the state machine fails all its requests.
    pub fn broken(&mut self, export: ExportId) {
        let Some(e) = self.exports.get_mut(&export) else { return };
        tracing::error!(
            volume = e.volume,
            "export broken: the disk is not what its client believes; it gets errors until it disconnects"
        );
        e.phase = Phase::Broken;
    }

    /// Queues the reply to a completed guest request and records its latency.
    ///
    /// # Panics
    /// Panics if `ticket` is not in flight.
    pub fn complete(&mut self, now: Time, ticket: Ticket, result: Result<GuestReply, GuestError>) {
        let key = usize::try_from(ticket.0).expect("a key of `tickets`");
        let asked = self.tickets.remove(key);
        asked.lookup.into_iter().for_each(|of| self.budget.answered(asked.clock.since, of));
        self.latencies.add(asked.clock.kind, now.since(asked.clock.since));
        let Some(c) = self.connections.get_mut(&asked.connection) else { return };
        match result {
            // During shutdown, send no reply. A client that reconnects then retries, and its guest sees a
            // pause instead of an error. At any other time the error must be reported, because another guest
            // may have used the volume.
            Err(GuestError::Gone) if self.draining => c.server.forsake(asked.request),
            result => convert::complete(&mut c.server, asked.request, result),
        }
        c.resume = true;
        self.touch(asked.connection);
    }

    /// Handles the response to [`ToControl::Volumes`].
    pub fn answered(&mut self, question: Question, answer: MetaAnswer) {
        match question {
            Question::List(id) => {
                if let Some(c) = self.connections.get_mut(&id) {
                    c.server.answer_list(convert::list(&self.node, answer));
                    c.resume = true;
                    self.touch(id);
                }
            }
            Question::Look(id, name) => {
                let answer = convert::looked(&self.node, &name, answer);
                self.answer(id, answer);
            }
        }
    }

    /// Resumes the protocol machines that received replies. Their buffered input may produce new events.
    pub fn resume(&mut self, ring: &mut Ring<Tag>) {
        let mut i = 0;
        while i < self.dirty.len() {
            let id = self.dirty[i];
            i += 1;
            let Some(c) = self.connections.get_mut(&id) else { continue };
            c.collect();
            if std::mem::take(&mut c.resume) {
                self.pump(ring, id);
            }
        }
    }

    /// Sends the output of all dirty connections at the end of an iteration. Returns true if sending freed
    /// enough credit for a connection to process buffered input, in which case the iteration must continue.
    pub fn flush(&mut self, ring: &mut Ring<Tag>) -> bool {
        let mut held = std::mem::take(&mut self.held);
        while let Some(id) = self.dirty.pop() {
            let Some(c) = self.connections.get_mut(&id) else { continue };
            c.dirty = false;
            let there = c.flush(ring, Tag::Guest(id, Way::Send));
            if !there || c.is_over() || c.may_leave() {
                self.drop_connection(ring, id);
            } else if c.holds_input() {
                held.push(id);
            } else {
                c.receive(ring, Tag::Guest(id, Way::Receive));
            }
        }
        let mut any = false;
        for id in held.drain(..) {
            any |= self.pump(ring, id);
        }
        self.held = held;
        any
    }

    fn drop_connection(&mut self, ring: &mut Ring<Tag>, id: ConnId) {
        let Some(c) = self.connections.remove(&id) else { return };
        self.release(id, c.awaited);
        ring.close(c.fd());
        let Some(export) = c.export else { return };
        match self.exports.get_mut(&export) {
            Some(e) if matches!(e.phase, Phase::Opening) => e.client = None,
            Some(_) => self.close(export),
            None => {}
        }
    }

    fn close(&mut self, export: ExportId) {
        self.exports.remove(&export);
        self.events.push_back(Event::CloseExport { export });
    }

    /// Stops accepting requests. Each connection closes once its requests in flight have completed.
    pub fn drain(&mut self) {
        self.draining = true;
        for c in self.connections.values_mut() {
            c.server.drain();
        }
        for id in self.connections.keys().copied().collect::<Vec<_>>() {
            self.touch(id);
        }
    }

    /// Returns whether all output has been sent to all clients.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.connections.values().all(Connection::is_quiet)
    }

    /// Returns one entry per volume that is open or opening, sorted by name.
    #[must_use]
    pub fn status(&self) -> Vec<ExportStatus> {
        let mut all: BTreeMap<&str, ExportStatus> = BTreeMap::new();
        for e in self.exports.values().filter(|e| !matches!(e.phase, Phase::Broken)) {
            let one = all.entry(&e.volume).or_insert_with(|| ExportStatus {
                volume: e.volume.clone(),
                branch: None,
                clients: 0,
                in_flight: 0,
            });
            one.clients += usize::from(e.client.is_some());
            if let Phase::Open(info) = &e.phase {
                one.branch = Some(info.branch);
            }
        }
        for (_, asked) in &self.tickets {
            let export = self.connections.get(&asked.connection).and_then(|c| self.exports.get(&c.export?));
            if let Some(one) = export.and_then(|e| all.get_mut(e.volume.as_str())) {
                one.in_flight += 1;
            }
        }
        all.into_values().collect()
    }

    /// Returns the number of guest requests in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.tickets.len()
    }

    /// Returns the number of connections.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.connections.len()
    }
}

/// Builds an NBD refusal.
fn refuse(kind: RefusalKind, message: impl Into<String>) -> Refused {
    Refused { kind, message: message.into() }
}
