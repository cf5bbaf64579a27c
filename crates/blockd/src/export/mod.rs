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
//! - A client's handshake completes only once its record in [`Clients`] is durable.
//! - A remote client learns only of the volumes that are granted to its user, and is disconnected when it loses the
//!   grant for its export.
//! - A connection's memory is bounded by the credit of its protocol machine, and [`Limits`] bounds the total.
//!   A client that hangs, sends garbage or disconnects does not affect the others.

mod access;
mod budget;
mod connection;
mod convert;
pub mod latency;
mod replies;

use crate::clients::{ClientId, Clients, Disk, Key};
use crate::control::{ChangeBases, ExportStatus, ToControl, VolumeQuery};
use crate::net::{NbdClient, Socket, SocketOp, Stream};
use crate::ring::{Errno, Outgoing, Ring};
use crate::shard::Tag;
use access::Access;
use budget::Budget;
use connection::Connection;
use latency::{Kind, Latencies, Timer};
use nbd::{Query, RefusalKind, Refused, RequestId};
use node::{Event, ExportError, ExportInfo, ResumePoint};
use proto::control::MetaResponse;
use proto::{ExportId, Generation, Geometry, Map, Span, Ticket, Time};
use replies::Replies;
use slab::Slab;
use std::collections::{BTreeMap, VecDeque};
use std::os::fd::{AsRawFd, OwnedFd};
use volume::{GuestError, GuestReply, GuestRequest};

/// Identifies an NBD connection. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnId(pub u64);

/// Lifecycle state of an export.
enum Phase {
    /// Holds the disk that the client knows, if it is resuming.
    Opening(Option<Disk>),
    Open(Box<ExportInfo>),
    /// The export has failed permanently. Every request gets an error until the client disconnects.
    Broken,
}

/// A volume or snapshot that one client has opened or is opening.
struct Export {
    key: Key,
    phase: Phase,
    /// `None` if the client disconnected during the open. The export is then closed as soon as the open
    /// completes.
    client: Option<ConnId>,
}

/// A guest request that the state machine has not completed yet.
struct PendingRequest {
    connection: ConnId,
    request: RequestId,
    timer: Timer,
    /// The budget entry that the request counts against, if it is an extent lookup.
    lookup: Option<budget::LookupKey>,
    /// The length in bytes if the request is a read, and otherwise 0.
    read_bytes: usize,
    remote: bool,
}

/// Limits on the resources that NBD clients may use.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of simultaneous connections on the Unix socket.
    pub connections: usize,
    /// Maximum number of simultaneous authenticated connections over TCP.
    pub tcp_connections: usize,
    /// Time that a client has from connecting until it selects an export.
    pub handshake: Span,
    /// The process's limit on open files (`RLIMIT_NOFILE`).
    pub descriptors: u64,
    /// Number of descriptors reserved for peers, drives and metad.
    pub reserved_descriptors: u64,
    /// Maximum total bytes buffered for writes whose data has not fully arrived.
    pub partial_write_bytes: usize,
    /// Maximum total bytes of reads in progress and of unsent replies. It applies to local and to remote clients
    /// separately.
    pub reply_bytes: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        let descriptors = crate::sys::descriptors();
        // With a low limit on open files, guests still get half of the descriptors.
        let reserved_descriptors = RESERVED_DESCRIPTORS.min(descriptors / 2);
        Limits {
            connections: DEFAULT_CONNECTIONS,
            tcp_connections: DEFAULT_TCP_CONNECTIONS,
            handshake: HANDSHAKE_TIMEOUT,
            descriptors,
            reserved_descriptors,
            partial_write_bytes: PARTIAL_WRITE_BYTES,
            reply_bytes: REPLY_BYTES,
        }
    }
}

/// Default of [`Limits::connections`].
const DEFAULT_CONNECTIONS: usize = 1024;
/// Default of [`Limits::tcp_connections`].
pub const DEFAULT_TCP_CONNECTIONS: usize = 256;
/// Default of [`Limits::reply_bytes`].
const REPLY_BYTES: usize = 256 << 20;
/// Default of [`Limits::handshake`].
const HANDSHAKE_TIMEOUT: Span = Span::secs(30);
/// Default of [`Limits::reserved_descriptors`].
const RESERVED_DESCRIPTORS: u64 = 256;
/// Default of [`Limits::partial_write_bytes`]. It holds about thirty writes of the largest advertised size.
const PARTIAL_WRITE_BYTES: usize = 1 << 30;
/// How long a requested reconnect waits for the client's requests to complete before it is abandoned.
const RECONNECT_TIMEOUT: Span = Span::secs(5);
/// Maximum number of snapshots in one request for changed-block contexts.
const CHANGE_BASES_MAX: usize = 16;
/// Minimum interval between log messages about rejected clients.
const REJECT_LOG_INTERVAL: Span = Span::secs(10);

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
    reconnecting: Vec<(Time, ConnId)>,
    /// Earliest time for the next log message about rejected clients.
    next_reject_log: Time,
    /// Number of connections that were rejected or dropped because of a limit.
    pub rejected: u64,
    /// Latency histograms of completed requests.
    pub latencies: Latencies,
    /// The records by which clients are recognized when they reconnect.
    pub records: Clients,
    /// Exports whose handshake waits until the client's record is durable.
    unrecorded: Vec<ExportId>,
    connections: Map<ConnId, Connection>,
    exports: Map<ExportId, Export>,
    /// Requests in flight. The slab key is the request's ticket.
    tickets: Slab<PendingRequest>,
    /// Connections that may have output to send in this iteration.
    dirty: Vec<ConnId>,
    /// Scratch list of `flush`, kept to avoid allocation.
    unblocked: Vec<ConnId>,
    next_connection: u64,
    next_export: u64,
    /// Whether the node is shutting down.
    draining: bool,
    budget: Budget,
    replies: Replies,
    access: Access,
    /// Events for the state machine, in order.
    pub events: VecDeque<Event>,
    /// Messages for the control thread.
    pub to_control: Vec<ToControl>,
    /// Number of guest requests received.
    pub requests: u64,
}

impl Exports {
    /// Starts an event loop iteration: enforces handshake and reconnect deadlines, and starts deferred
    /// lookups.
    pub fn begin_iteration(&mut self, ring: &mut Ring<Tag>, now: Time) {
        self.now = now;
        while let Some(&(deadline, id)) = self.handshakes.front() {
            match self.connections.get(&id) {
                Some(conn) if conn.server.export().is_none() && deadline > now => break,
                // The client is waiting for this node to open a volume, so extend its deadline.
                Some(conn) if conn.server.export().is_none() && conn.export.is_some() => {
                    self.handshakes.push_back((now + self.limits.handshake, id));
                }
                Some(conn) if conn.server.export().is_none() => {
                    self.log_rejection("it did not select an export before the handshake timeout");
                    self.drop_connection(ring, id);
                }
                _ => {}
            }
            self.handshakes.pop_front();
        }
        self.expire_reconnects();
        self.records.maintain(now);
        self.start_deferred_lookups();
    }

    /// Returns the next deadline that [`Exports::begin_iteration`] must handle, or `Time::NEVER` if there is
    /// none.
    #[must_use]
    pub fn next_wake(&self) -> Time {
        let reconnecting = self.reconnecting.first().map_or(Time::NEVER, |(deadline, _)| *deadline);
        self.handshakes
            .front()
            .map_or(Time::NEVER, |(deadline, _)| *deadline)
            .min(reconnecting)
            .min(self.records.next_wake())
            .min(self.deferred_wake())
            .min(self.replies.next_wake())
    }

    /// Resumes the connections whose requests did not complete in time for a reconnect.
    fn expire_reconnects(&mut self) {
        let now = self.now;
        let late: Vec<ConnId> =
            self.reconnecting.extract_if(.., |(deadline, _)| *deadline <= now).map(|l| l.1).collect();
        for id in late {
            let Some(conn) = self.connections.get_mut(&id) else { continue };
            conn.must_reconnect = false;
            conn.server.pause(false);
            conn.resume = true;
            let in_flight = conn.server.in_flight();
            let volume =
                conn.export.and_then(|x| self.exports.get(&x)).map(|entry| entry.key.volume.as_str());
            tracing::warn!(
                volume,
                in_flight,
                "cannot make an NBD client reconnect to learn the new volume size: it still has requests \
                 in flight"
            );
            self.mark_dirty(id);
        }
    }

    /// Closes the export's connection once its requests have completed, so that the client reconnects and
    /// learns the volume's new size.
    pub fn reconnect(&mut self, export: ExportId) {
        let Some(id) = self.exports.get(&export).and_then(|entry| entry.client) else { return };
        let Some(conn) = self.connections.get_mut(&id) else { return };
        // A client that is still in its handshake will learn the new size there.
        if conn.server.export().is_some() && !std::mem::replace(&mut conn.must_reconnect, true) {
            conn.server.pause(true);
            self.reconnecting.push((self.now + RECONNECT_TIMEOUT, id));
            self.mark_dirty(id);
        }
    }

    /// Counts a rejected client and logs the reason, subject to a rate limit.
    fn log_rejection(&mut self, reason: &str) {
        self.rejected += 1;
        if self.now >= self.next_reject_log {
            self.next_reject_log = self.now + REJECT_LOG_INTERVAL;
            let (total, connections) = (self.rejected, self.connections.len());
            tracing::warn!(total, connections, reason, "NBD client rejected");
        }
    }

    /// Returns the reason to reject a newly accepted socket, if a limit is reached.
    fn rejection_reason(&self, socket: &Socket, remote: bool) -> Option<&'static str> {
        let Limits { connections, tcp_connections, descriptors, reserved_descriptors, .. } = self.limits;
        // The kernel assigns the lowest free descriptor, so its number is a lower bound on the descriptors in
        // use. Remote clients leave half of them to local ones.
        let taken = u64::try_from(socket.fd().as_raw_fd()).expect("descriptors are not negative");
        let available = descriptors.saturating_sub(reserved_descriptors) / if remote { 2 } else { 1 };
        let count = self.connections.values().filter(|conn| conn.client.is_remote() == remote).count();
        match remote {
            false if count >= connections => Some("the connection limit (nbd_clients) is reached"),
            true if count >= tcp_connections => Some("the connection limit (nbd_tcp_clients) is reached"),
            _ if taken >= available => {
                Some("too few file descriptors are left; raise the limit on open files (LimitNOFILE)")
            }
            _ => None,
        }
    }

    /// Takes over a connection from the Unix socket, or closes it if a limit is reached.
    pub fn accept_local(&mut self, ring: &mut Ring<Tag>, socket: OwnedFd) {
        match ClientId::of_unix_peer(&socket, self.records.boot()) {
            Ok(client) => self.accept(ring, Socket::local(socket), nbd::Server::new(), client),
            Err(error) => self.log_rejection(&format!("it cannot be identified: {error}")),
        }
    }

    /// Takes over an authenticated TCP connection, or closes it if its user was deleted or a limit is reached.
    pub fn accept_remote(&mut self, ring: &mut Ring<Tag>, NbdClient { socket, client, prelude }: NbdClient) {
        if self.access.user(&client, socket.key()).is_some() {
            self.accept(ring, socket, nbd::Server::after_starttls(&prelude), client);
        } else {
            self.log_rejection("its certificate was replaced, or its user was deleted");
        }
    }

    fn accept(&mut self, ring: &mut Ring<Tag>, socket: Socket, server: nbd::Server, client: ClientId) {
        if let Some(reason) = self.rejection_reason(&socket, client.is_remote()) {
            self.log_rejection(reason);
            // A connection that has not selected an export makes way, so that idle ones cannot lock guests out.
            let is_idle =
                |conn: &Connection| conn.export.is_none() && conn.client.is_remote() == client.is_remote();
            let oldest = self.handshakes.iter().find(|(_, id)| self.connections.get(id).is_some_and(is_idle));
            let Some(&(_, oldest)) = oldest else { return };
            self.drop_connection(ring, oldest);
        }
        let id = ConnId(self.next_connection);
        self.next_connection += 1;
        let mut conn = Connection::new(Stream::new(ring, socket), server, client);
        if self.draining {
            conn.server.drain();
        }
        self.connections.insert(id, conn);
        self.handshakes.push_back((self.now + self.limits.handshake, id));
        self.pump(ring, id);
    }

    /// Handles a completed receive. An error or the end of the stream closes the connection.
    pub fn received(&mut self, ring: &mut Ring<Tag>, id: ConnId, result: Result<usize, Errno>, buf: Vec<u8>) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        match result {
            Ok(n) if n > 0 => {
                conn.last_received = self.now;
                conn.received(buf, n);
                self.pump(ring, id);
            }
            _ => self.drop_connection(ring, id),
        }
    }

    /// Handles a hang-up that a poll has detected.
    pub fn hung_up(&mut self, ring: &mut Ring<Tag>, id: ConnId) {
        if !self.connections.get_mut(&id).is_some_and(Connection::defer_hang_up) {
            self.drop_connection(ring, id);
        }
    }

    /// Handles a completed send. An error closes the connection.
    pub fn sent(&mut self, ring: &mut Ring<Tag>, id: ConnId, result: Result<(), Errno>, out: Outgoing) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        conn.sent(out);
        if result.is_err() {
            return self.drop_connection(ring, id);
        }
        self.pump(ring, id);
    }

    /// Runs a connection's protocol machine until it blocks. Returns true if it consumed input or produced a
    /// request.
    fn pump(&mut self, ring: &mut Ring<Tag>, id: ConnId) -> bool {
        let mut progressed = false;
        loop {
            let Some(conn) = self.connections.get_mut(&id) else { return progressed };
            let Ok(progress) = conn.feed_input() else {
                self.drop_connection(ring, id);
                return true;
            };
            let mut dispatched = false;
            while let Some(ask) = self.connections.get_mut(&id).and_then(|conn| conn.server.poll()) {
                dispatched = true;
                self.dispatch(id, ask);
            }
            if !progress && !dispatched {
                break;
            }
            progressed = true;
        }
        if let Some(conn) = self.connections.get_mut(&id) {
            conn.receive(ring, Tag::Guest(id, SocketOp::Receive));
        }
        self.account(ring, id);
        self.mark_dirty(id);
        progressed
    }

    /// Schedules a connection for the flush at the end of this iteration.
    fn mark_dirty(&mut self, id: ConnId) {
        if let Some(conn) = self.connections.get_mut(&id)
            && !std::mem::replace(&mut conn.dirty, true)
        {
            self.dirty.push(id);
        }
    }

    /// Dispatches one request of a protocol machine.
    fn dispatch(&mut self, id: ConnId, ask: Query) {
        match ask {
            Query::Export { name, .. } if let Err(refused) = self.check_grant(id, &name) => {
                self.reply_export(id, Err(refused));
            }
            Query::Contexts { name, .. } if let Err(refused) = self.check_grant(id, &name) => {
                self.answer_contexts(id, Err(refused));
            }
            Query::List => {
                self.to_control.push(ToControl::Volumes { query: VolumeQuery::List(id), name: None })
            }
            Query::Export { name, open: true } => self.open_export(id, name),
            Query::Export { name, open: false } => self.describe_export(id, name),
            Query::Contexts { name, since } => self.negotiate_contexts(id, name, since),
            Query::Request { id: request, op } => {
                let op = self.admit(id, request, op).and_then(|op| self.admit_read(id, request, op));
                if let Some(op) = op {
                    self.submit_request(id, request, op);
                }
            }
        }
    }

    /// Assigns a ticket to an I/O request and queues it for the state machine.
    fn submit_request(&mut self, id: ConnId, request: RequestId, op: nbd::Op) {
        self.requests += 1;
        let conn = self.connections.get(&id).expect("the requesting connection exists");
        let export = conn.export.expect("requests come after the export was opened");
        if matches!(op, nbd::Op::Changes { .. }) && !self.contexts_match_branch(conn) {
            let conn = self.connections.get_mut(&id).expect("the requesting connection exists");
            let reason = "the volume is no longer on the same branch as the snapshot";
            conn.server.fail(request, nbd::Errno::Invalid, reason);
            return self.mark_dirty(id);
        }
        let timer = Timer { kind: Kind::of(&op), since: self.now };
        let lookup = self.lookup_key(id, &op);
        lookup.into_iter().for_each(|key| self.budget.start_lookup(self.now, key));
        let conn = self.connections.get_mut(&id).expect("the requesting connection exists");
        let (read_bytes, remote) = (replies::read_bytes(&op), conn.client.is_remote());
        conn.reading += read_bytes;
        let pending = PendingRequest { connection: id, request, timer, lookup, read_bytes, remote };
        let ticket = Ticket(self.tickets.insert(pending) as u64);
        let request = GuestRequest { ticket, op: convert::guest_op(op) };
        self.events.push_back(Event::Guest { export, request });
    }

    /// Handles `NBD_OPT_INFO` without opening the volume. A volume that is already open here is described
    /// without metad. Snapshots always need metad, because the name may now refer to a different snapshot.
    fn describe_export(&mut self, id: ConnId, name: String) {
        let open = |entry: &Export| match &entry.phase {
            Phase::Open(info)
                if entry.key.volume == name && !info.read_only && self.may_see(id, info.volume) =>
            {
                Some(convert::export(info))
            }
            _ => None,
        };
        if let Some(export) = self.exports.values().find_map(open) {
            return self.reply_export(id, Ok(export));
        }
        self.to_control
            .push(ToControl::Volumes { query: VolumeQuery::Info(id, name.clone()), name: Some(name) });
    }

    /// Handles a request for changed-block contexts by asking metad for the generations of the snapshots.
    fn negotiate_contexts(&mut self, id: ConnId, name: String, since: Vec<String>) {
        if since.len() > CHANGE_BASES_MAX {
            let message =
                format!("at most {CHANGE_BASES_MAX} changed-block contexts can be requested at once");
            return self.answer_contexts(id, Err(refuse(RefusalKind::Policy, message)));
        }
        self.to_control.push(ToControl::ChangeBases { connection: id, export: name, snapshots: since });
    }

    fn answer_contexts(&mut self, id: ConnId, response: Result<Vec<Option<Generation>>, Refused>) {
        if let Some(conn) = self.connections.get_mut(&id) {
            conn.server.respond_contexts(response);
            conn.resume = true;
            self.mark_dirty(id);
        }
    }

    /// Handles the response to [`ToControl::ChangeBases`].
    pub fn change_bases_resolved(&mut self, id: ConnId, name: &str, response: Option<ChangeBases>) {
        let response = match response {
            Some(ChangeBases { branch, generations }) => {
                if let Some(conn) = self.connections.get_mut(&id)
                    && generations.iter().any(Option::is_some)
                    && !conn.context_branches.contains(&branch)
                {
                    conn.context_branches.push(branch);
                }
                Ok(generations)
            }
            None => Err(convert::refused(&self.node, name, &ExportError::MetadUnavailable)),
        };
        self.answer_contexts(id, response);
    }

    /// Returns whether the connection's changed-block contexts belong to the branch that it has open. A
    /// rollback can give the volume a new branch between negotiating the contexts and opening the export.
    fn contexts_match_branch(&self, conn: &Connection) -> bool {
        let open = conn.export.and_then(|x| self.exports.get(&x)).map(|entry| &entry.phase);
        matches!(open, Some(Phase::Open(info)) if conn.context_branches.iter().all(|b| *b == info.branch))
    }

    /// Handles `NBD_OPT_GO` by asking the state machine to open an export.
    fn open_export(&mut self, id: ConnId, name: String) {
        if self.draining {
            let refused = convert::refused(&self.node, &name, &ExportError::ShuttingDown);
            return self.reply_export(id, Err(refused));
        }
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let export = ExportId(self.next_export);
        self.next_export += 1;
        conn.export = Some(export);
        let key = Key { client: conn.client.clone(), volume: name.clone() };
        let known = self.records.get(&key);
        self.exports.insert(export, Export { key, phase: Phase::Opening(known), client: Some(id) });
        self.events.push_back(match known {
            Some(disk) => Event::ResumeExport { export, volume: name, from: disk.point },
            None => Event::OpenExport { export, volume: name },
        });
    }

    /// Replies to `NBD_OPT_GO` or `NBD_OPT_INFO`.
    fn reply_export(&mut self, id: ConnId, mut response: Result<nbd::Export, Refused>) {
        if let Some(conn) = self.connections.get_mut(&id) {
            match &mut response {
                Ok(export) => export.read_only |= conn.grant.as_ref().is_some_and(|grant| grant.read_only),
                Err(_) => conn.export = None,
            }
            conn.server.respond_export(response);
            conn.resume = true;
            self.mark_dirty(id);
        }
    }

    /// Continues the client's handshake after the state machine has opened its export.
    pub fn opened(&mut self, export: ExportId, info: ExportInfo) {
        // The name may denote another volume by now than it did when the grants were sent.
        if let Some(Export { key, client: Some(id), .. }) = self.exports.get(&export)
            && !self.may_see(*id, info.volume)
        {
            self.reply_export(*id, Err(access::refusal(&self.node, &key.client, &key.volume)));
            return self.close(export, false);
        }
        self.select_grant(export, info.volume);
        let disk = Disk { point: info.point, size: info.geometry.size, read_only: info.read_only };
        self.record_client(export, Phase::Open(Box::new(info)), disk);
    }

    /// Ends the opening phase of an export. The handshake completes once the client's record is durable.
    fn record_client(&mut self, export: ExportId, phase: Phase, disk: Disk) {
        let Some(entry) = self.exports.get_mut(&export) else { return };
        if entry.client.is_none() {
            return self.close(export, false);
        }
        entry.phase = phase;
        self.records.connect(&entry.key, disk);
        self.complete_handshake(export);
    }

    fn complete_handshake(&mut self, export: ExportId) {
        let Some(Export { key, phase, client: Some(id) }) = self.exports.get(&export) else { return };
        let described = match (phase, self.records.get(key).filter(|_| self.records.is_durable(key))) {
            (_, None) => return self.unrecorded.push(export),
            (Phase::Open(info), _) => convert::export(info),
            (_, Some(Disk { size, read_only, .. })) => {
                nbd::Export { size, read_only, description: String::new() }
            }
        };
        self.reply_export(*id, Ok(described));
    }

    /// Handles the response to [`ToControl::SaveClients`]. After an error, the clients that are not recorded are
    /// refused, because the next process would take them for new guests.
    pub fn records_saved(&mut self, result: &Result<(), String>) {
        self.records.finish_save(self.now, result.is_ok());
        for export in std::mem::take(&mut self.unrecorded) {
            match (result, self.exports.get(&export)) {
                (Err(error), Some(Export { key, client: Some(id), .. })) => {
                    let message = format!(
                        "cannot open volume \"{}\" on node {}: cannot record the client in {error}. Make sure that \
                         blockd's state directory is writable and has free space",
                        key.volume, self.node
                    );
                    self.reply_export(*id, Err(refuse(RefusalKind::Policy, message)));
                    self.close(export, false);
                }
                _ => self.complete_handshake(export),
            }
        }
    }

    /// Records that an open export continues in a new session.
    pub fn continued(&mut self, export: ExportId, point: ResumePoint) {
        if let Some(entry) = self.exports.get(&export) {
            self.records.advance(&entry.key, point);
        }
    }

    /// Tells the client that the state machine refused to open its export.
    pub fn refused(&mut self, export: ExportId, error: &ExportError) {
        let Some(entry) = self.exports.remove(&export) else { return };
        tracing::info!(volume = entry.key.volume, %error, "export refused");
        if let Some(id) = entry.client {
            self.reply_export(id, Err(convert::refused(&self.node, &entry.key.volume, error)));
        }
    }

    /// Applies a new volume size to an open export.
    pub fn resized(&mut self, export: ExportId, geometry: Geometry) {
        let Some(entry) = self.exports.get_mut(&export) else { return };
        if let Phase::Open(info) = &mut entry.phase {
            info.geometry = geometry;
        }
        if let Some(conn) = entry.client.and_then(|id| self.connections.get_mut(&id)) {
            conn.server.resized(geometry.size);
        }
    }

    /// Disconnects the client of an export whose session has ended permanently.
    pub fn closed(&mut self, ring: &mut Ring<Tag>, export: ExportId) {
        let Some(entry) = self.remove_export(export, false) else { return };
        tracing::warn!(volume = entry.key.volume, "export closed: another session has taken over the volume");
        if let Some(id) = entry.client {
            self.drop_connection(ring, id);
        }
    }

    /// Marks an export as failed. The client stays connected, and the state machine fails all its requests.
    pub fn broken(&mut self, export: ExportId) {
        let Some(entry) = self.exports.get_mut(&export) else { return };
        tracing::error!(
            volume = entry.key.volume,
            client = ?entry.key.client,
            "export failed: the volume's contents may differ from what the client expects; its requests \
             fail until it closes the volume or exits"
        );
        self.records.advance(&entry.key, ResumePoint::Fenced);
        match entry.phase {
            // A refused client would keep reconnecting, and could never close the volume.
            Phase::Opening(Some(disk)) => {
                self.record_client(export, Phase::Broken, Disk { point: ResumePoint::Fenced, ..disk });
            }
            Phase::Opening(None) => unreachable!("a new client has seen no data that could be outdated"),
            Phase::Open(_) | Phase::Broken => entry.phase = Phase::Broken,
        }
    }

    /// Queues the reply to a completed guest request and records its latency.
    ///
    /// # Panics
    /// Panics if `ticket` is not in flight.
    pub fn complete(&mut self, now: Time, ticket: Ticket, result: Result<GuestReply, GuestError>) {
        let key = usize::try_from(ticket.0).expect("a ticket is a slab key");
        let pending = self.tickets.remove(key);
        pending.lookup.into_iter().for_each(|key| self.budget.finish_lookup(pending.timer.since, key));
        self.latencies.record(pending.timer.kind, now.since(pending.timer.since));
        let Some(conn) = self.connections.get_mut(&pending.connection) else { return };
        conn.reading -= pending.read_bytes;
        match result {
            // During shutdown, send no reply. A client that reconnects then retries, and its guest sees a
            // pause instead of an error. At any other time the error must be reported, because another guest
            // may have used the volume.
            Err(GuestError::SessionClosed) if self.draining => conn.server.abandon(pending.request),
            result => convert::complete(&mut conn.server, pending.request, result),
        }
        conn.resume = true;
        self.mark_dirty(pending.connection);
    }

    /// Handles the response to [`ToControl::Volumes`].
    pub fn volumes_resolved(&mut self, query: VolumeQuery, response: MetaResponse) {
        let (VolumeQuery::List(id) | VolumeQuery::Info(id, _)) = query;
        let response = self.hide_others(id, response);
        match query {
            VolumeQuery::List(id) => {
                if let Some(conn) = self.connections.get_mut(&id) {
                    conn.server.respond_list(convert::list(&self.node, response));
                    conn.resume = true;
                    self.mark_dirty(id);
                }
            }
            VolumeQuery::Info(id, name) => {
                let response = convert::export_info(&self.node, &name, response);
                self.reply_export(id, response);
            }
        }
    }

    /// Resumes the protocol machines that received replies. Their buffered input may produce new events.
    pub fn resume(&mut self, ring: &mut Ring<Tag>) {
        let mut i = 0;
        while i < self.dirty.len() {
            let id = self.dirty[i];
            i += 1;
            let Some(conn) = self.connections.get_mut(&id) else { continue };
            conn.collect();
            if std::mem::take(&mut conn.resume) {
                self.pump(ring, id);
            }
        }
    }

    /// Sends the output of all dirty connections at the end of an iteration. Returns true if sending freed
    /// enough credit for a connection to process buffered input, in which case the iteration must continue.
    pub fn flush(&mut self, ring: &mut Ring<Tag>) -> bool {
        let mut unblocked = std::mem::take(&mut self.unblocked);
        while let Some(id) = self.dirty.pop() {
            let Some(conn) = self.connections.get_mut(&id) else { continue };
            conn.dirty = false;
            let connected = conn.flush(self.now, ring, Tag::Guest(id, SocketOp::Send));
            if conn.blocked_since().is_some() {
                self.replies.check_soon(self.now);
            }
            if !connected || conn.is_finished() || conn.can_reconnect() {
                self.drop_connection(ring, id);
            } else if conn.holds_input() {
                unblocked.push(id);
            } else {
                conn.receive(ring, Tag::Guest(id, SocketOp::Receive));
            }
        }
        let mut progressed = false;
        for id in unblocked.drain(..) {
            progressed |= self.pump(ring, id);
        }
        self.unblocked = unblocked;
        self.start_deferred_reads(ring);
        self.to_control.extend(self.records.begin_save().map(|text| ToControl::SaveClients { text }));
        progressed
    }

    fn drop_connection(&mut self, ring: &mut Ring<Tag>, id: ConnId) {
        let Some(conn) = self.connections.remove(&id) else { return };
        self.release(id, conn.partial_write_bytes);
        self.replies.forget(id);
        let (export, deliberate) = (conn.export, conn.server.received_disconnect());
        conn.close(ring, Tag::Guest(id, SocketOp::Send));
        let Some(export) = export else { return };
        match self.exports.get_mut(&export) {
            Some(entry) if matches!(entry.phase, Phase::Opening(_)) => entry.client = None,
            Some(_) => self.close(export, deliberate),
            None => {}
        }
    }

    /// Removes an export. `deliberate` means that its client has asked for that, instead of losing its connection.
    fn remove_export(&mut self, export: ExportId, deliberate: bool) -> Option<Export> {
        let entry = self.exports.remove(&export)?;
        if !matches!(entry.phase, Phase::Opening(_)) {
            self.records.disconnect(self.now, &entry.key, deliberate);
        }
        Some(entry)
    }

    fn close(&mut self, export: ExportId, deliberate: bool) {
        self.remove_export(export, deliberate);
        self.events.push_back(Event::CloseExport { export });
    }

    /// Stops accepting requests. Each connection closes once its requests in flight have completed.
    pub fn drain(&mut self) {
        self.draining = true;
        for conn in self.connections.values_mut() {
            conn.server.drain();
        }
        for id in self.connections.keys().copied().collect::<Vec<_>>() {
            self.mark_dirty(id);
        }
    }

    /// Returns whether all output has been sent to all clients, and their records are saved.
    #[must_use]
    pub fn is_flushed(&self) -> bool {
        self.connections.values().all(Connection::is_flushed) && self.records.is_idle()
    }

    /// Returns one entry per volume that is open or opening, sorted by name.
    #[must_use]
    pub fn status(&self) -> Vec<ExportStatus> {
        let mut all: BTreeMap<&str, ExportStatus> = BTreeMap::new();
        for entry in self.exports.values().filter(|entry| !matches!(entry.phase, Phase::Broken)) {
            let status = all.entry(&entry.key.volume).or_insert_with(|| ExportStatus {
                volume: entry.key.volume.clone(),
                branch: None,
                clients: 0,
                in_flight: 0,
            });
            status.clients += usize::from(entry.client.is_some());
            if let Phase::Open(info) = &entry.phase {
                status.branch = Some(info.branch);
            }
        }
        for (_, pending) in &self.tickets {
            let export =
                self.connections.get(&pending.connection).and_then(|conn| self.exports.get(&conn.export?));
            if let Some(status) = export.and_then(|entry| all.get_mut(entry.key.volume.as_str())) {
                status.in_flight += 1;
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
