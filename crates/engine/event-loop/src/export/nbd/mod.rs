//! The NBD front end: the glue between one `nbd::Server` per connection and the [`Hub`](super::Hub).
//!
//! `nbd::Server`, the *protocol machine*, parses a client's bytes into queries and encodes the replies, without any
//! I/O. [`Nbd`] owns the connections of one shard (event loop thread). The event loop passes it each completed receive
//! and send. `pump` then feeds the protocol machine, and `dispatch` handles its queries. Opens and I/O requests go to
//! the hub, which passes them to the node's state machine. Listing and inspecting volumes goes to metad, through the
//! control thread. `flush` sends the replies at the end of the iteration.
//!
//! A *local* client uses the Unix socket. A *remote* one uses TCP with a user's certificate, and needs a *grant* for
//! its volume. An *export* is one client's use of a volume or snapshot. A connection's *credit* is the number of
//! requests and bytes that it may have in flight. A *changed-block context* lets a client ask which blocks differ from
//! an older snapshot. metad identifies that snapshot by its *generation*, an interval in the *branch*, which is the
//! volume's line of history.
//!
//! # Invariants
//!
//! - A remote client learns only of the volumes that are granted to its user, and is disconnected when it loses the
//!   grant for its export.
//! - A connection's memory is bounded by the credit of its protocol machine, and [`Limits`] bounds the total.

mod access;
pub(crate) mod budget;
mod connection;
mod convert;
mod replies;
mod succession;
mod transfer;

use super::hub::{Ending, Refusal};
use crate::clients::{ClientId, Disk};
use crate::export::front_end::{Context, FrontEnd};
use crate::export::nbd::convert::refuse;
use crate::export::requester::{Protocol, Request, Requester};
use crate::net::{NbdClient, Socket, SocketOp, Stream};
use crate::ring::tag::{ConnId, Tag};
use crate::ring::{Errno, Outgoing};
use crate::to_control::{ChangeBases, ToControl, VolumeQuery};
use access::Access;
use budget::Budget;
use connection::Connection;
use nbd::{Query, RefusalKind, Refused, RequestId};
use node::{ExportError, ExportInfo, ResumePoint};
use proto::control::MetaResponse;
use proto::{Generation, Map, Span, Time};
use replication::{GuestError, GuestReply};
use replies::Replies;
use std::collections::VecDeque;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The numbers of local and of remote connections on all shards. Clones share them.
#[derive(Clone, Default)]
pub(super) struct ConnectionCounts(Arc<[AtomicUsize; 2]>);

impl ConnectionCounts {
    fn of(&self, remote: bool) -> &AtomicUsize {
        &self.0[usize::from(remote)]
    }
}

/// Limits on the resources that NBD clients may use. Those on memory apply to one shard, and the others to the node.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of simultaneous connections on the Unix socket.
    pub connections: usize,
    /// Maximum number of simultaneous authenticated connections over TCP.
    pub tcp_connections: usize,
    /// Whether a client over TCP may open a volume without a ticket, although it cannot be fenced reliably.
    pub unsafe_reconnect: bool,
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

impl Limits {
    /// Divides the memory among `shards` shards. Each gets at least a quarter, because the load may be uneven and a single
    /// request can have 32 MiB.
    #[must_use]
    pub fn divided_among(self, shards: u8) -> Limits {
        let parts = usize::from(shards.clamp(1, 4));
        Limits {
            partial_write_bytes: self.partial_write_bytes / parts,
            reply_bytes: self.reply_bytes / parts,
            ..self
        }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        let descriptors = crate::sys::descriptors();
        // With a low limit on open files, guests still get half of the descriptors.
        let reserved_descriptors = RESERVED_DESCRIPTORS.min(descriptors / 2);
        Limits {
            connections: DEFAULT_CONNECTIONS,
            tcp_connections: DEFAULT_TCP_CONNECTIONS,
            unsafe_reconnect: false,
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

/// Adds a connection to the front end of its new shard.
type Adoption = Box<dyn FnOnce(&mut Nbd, &mut Context) + Send>;

/// All NBD connections of a shard.
#[derive(Default)]
pub struct Nbd {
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
    connections: Map<ConnId, Connection>,
    pub(super) counts: ConnectionCounts,
    /// The connections that must move, each with the index of its next shard.
    leaving: Vec<(ConnId, u8)>,
    /// The connections of fenced clients whose open is postponed, each with the connection that must end first.
    reopening: Vec<(ConnId, ConnId)>,
    /// Connections that may have output to send in this iteration.
    dirty: Vec<ConnId>,
    /// Scratch list of `flush`, kept to avoid allocation.
    unblocked: Vec<ConnId>,
    next_connection: u64,
    budget: Budget,
    replies: Replies,
    /// The connections that move to other shards, each with the index of its new shard.
    pub(super) departures: Vec<(u8, Adoption)>,
    access: Access,
    /// When the leader last responded or sent the grants.
    access_confirmed: Time,
}

impl Nbd {
    /// Starts an event loop iteration: enforces handshake and reconnect deadlines, and starts deferred
    /// lookups.
    pub(super) fn begin_iteration(&mut self, cx: &mut Context) {
        self.now = cx.hub.now;
        self.expire_handshakes(cx);
        self.expire_reconnects(cx);
        self.start_deferred_lookups(cx);
    }

    /// Drops the connections that have not selected an export in time.
    fn expire_handshakes(&mut self, cx: &mut Context) {
        while let Some(&(deadline, id)) = self.handshakes.front() {
            if let Some(conn) = self.connections.get(&id)
                && conn.is_in_handshake()
            {
                if deadline > self.now {
                    break;
                }
                if conn.export.is_some() {
                    // The client is waiting for this node to open a volume, so extend its deadline.
                    self.handshakes.push_back((self.now + self.limits.handshake, id));
                } else {
                    self.log_rejection("it did not select an export before the handshake timeout");
                    self.drop_connection(cx, id);
                }
            }
            self.handshakes.pop_front();
        }
    }

    /// Returns the next deadline that [`Nbd::begin_iteration`] must handle, or `Time::NEVER` if there is
    /// none.
    pub(super) fn next_wake(&self) -> Time {
        let reconnecting = self.reconnecting.first().map_or(Time::NEVER, |(deadline, _)| *deadline);
        self.handshakes
            .front()
            .map_or(Time::NEVER, |(deadline, _)| *deadline)
            .min(reconnecting)
            .min(self.deferred_wake())
            .min(self.replies.next_wake())
    }

    /// Resumes the connections whose requests did not complete in time for a reconnect.
    fn expire_reconnects(&mut self, cx: &Context) {
        let now = self.now;
        let late: Vec<ConnId> =
            self.reconnecting.extract_if(.., |(deadline, _)| *deadline <= now).map(|(_, id)| id).collect();
        for id in late {
            let Some(conn) = self.connections.get_mut(&id) else { continue };
            conn.must_reconnect = false;
            conn.server.pause(false);
            conn.resume = true;
            let in_flight = conn.server.in_flight();
            let volume = conn.export.and_then(|export| cx.hub.name(export));
            tracing::warn!(
                volume,
                in_flight,
                "cannot make an NBD client reconnect to learn the new volume size: it still has requests \
                 in flight"
            );
            self.mark_dirty(id);
        }
    }

    /// Closes a connection once its requests have completed, so that the client reconnects and
    /// learns the volume's new size.
    pub(super) fn reconnect(&mut self, id: ConnId) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        // A client that is still in its handshake will learn the new size there.
        if conn.is_in_handshake() || conn.must_reconnect {
            return;
        }

        conn.must_reconnect = true;
        conn.server.pause(true);
        self.reconnecting.push((self.now + RECONNECT_TIMEOUT, id));
        self.mark_dirty(id);
    }

    /// Counts a rejected client and logs the reason, subject to a rate limit.
    fn log_rejection(&mut self, reason: &str) {
        self.rejected += 1;
        if self.now >= self.next_reject_log {
            self.next_reject_log = self.now + REJECT_LOG_INTERVAL;
            let total = self.rejected;
            let connections = self.connections.len();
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
        let count = self.counts.of(remote).load(Ordering::Relaxed);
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
    pub fn accept_local(&mut self, cx: &mut Context, socket: OwnedFd) {
        let socket = UnixStream::from(socket);
        match ClientId::of_unix_peer(&socket, cx.hub.records.boot()) {
            Ok(client) => self.accept(cx, Socket::local(socket.into()), nbd::Server::new(), client),
            Err(error) => self.log_rejection(&format!("it cannot be identified: {error}")),
        }
    }

    /// Takes over an authenticated TCP connection, or closes it if its user was deleted or a limit is reached.
    pub fn accept_remote(&mut self, cx: &mut Context, NbdClient { socket, client, prelude }: NbdClient) {
        // The TLS handshake has shown only that the cluster once issued the certificate.
        if self.access.user(&client, socket.key()).is_some() {
            self.accept(cx, socket, nbd::Server::after_starttls(&prelude), client);
        } else {
            self.log_rejection("its certificate was replaced, or its user was deleted");
        }
    }

    /// Starts the handshake of a new connection, unless a limit is reached and no idle connection can make way.
    fn accept(&mut self, cx: &mut Context, socket: Socket, server: nbd::Server, client: ClientId) {
        if let Some(reason) = self.rejection_reason(&socket, client.is_remote()) {
            self.log_rejection(reason);
            // A connection that has not selected an export makes way, so that idle ones cannot lock guests out.
            let is_idle =
                |conn: &Connection| conn.export.is_none() && conn.client.is_remote() == client.is_remote();
            let oldest = self.handshakes.iter().find(|(_, id)| self.connections.get(id).is_some_and(is_idle));
            let Some(&(_, oldest)) = oldest else { return };
            self.drop_connection(cx, oldest);
        }

        let id = ConnId(self.next_connection);
        self.next_connection += 1;
        self.counts.of(client.is_remote()).fetch_add(1, Ordering::Relaxed);
        let mut conn = Connection::new(Stream::new(cx.ring, socket), server, client);
        if cx.hub.draining {
            conn.server.drain();
        }
        self.connections.insert(id, conn);
        self.handshakes.push_back((self.now + self.limits.handshake, id));
        self.pump(cx, id);
    }

    /// Handles a completed receive. An error or the end of the stream closes the connection.
    pub fn received(&mut self, cx: &mut Context, id: ConnId, result: Result<usize, Errno>, buf: Vec<u8>) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        match result {
            Ok(len) if len > 0 => {
                conn.last_received = self.now;
                conn.received(buf, len);
                self.pump(cx, id);
            }
            _ => self.drop_connection(cx, id),
        }
    }

    /// Like [`Nbd::received`], for a receive into the buffer of a write.
    pub fn received_pages(
        &mut self,
        cx: &mut Context,
        id: ConnId,
        result: Result<usize, Errno>,
        pages: proto::PageBuf,
    ) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let Ok(len @ 1..) = result else { return self.drop_connection(cx, id) };
        conn.last_received = self.now;
        conn.received_pages(pages, len);
        self.pump(cx, id);
    }

    /// Handles a hang-up that a poll has detected.
    pub fn hung_up(&mut self, cx: &mut Context, id: ConnId) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        // A receive in flight may still deliver `NBD_CMD_DISC`, which makes this a deliberate close.
        let is_deferred = conn.defer_hang_up();
        if !is_deferred {
            self.drop_connection(cx, id);
        }
    }

    /// Handles a completed send. An error closes the connection.
    pub fn sent(&mut self, cx: &mut Context, id: ConnId, result: Result<(), Errno>, out: Outgoing) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        conn.sent(out);
        if result.is_err() {
            return self.drop_connection(cx, id);
        }
        self.pump(cx, id);
    }

    /// Runs a connection's protocol machine until it blocks. Returns true if it consumed input or produced a
    /// request.
    fn pump(&mut self, cx: &mut Context, id: ConnId) -> bool {
        let mut progressed = false;
        loop {
            let Some(conn) = self.connections.get_mut(&id) else { return progressed };
            let Ok(progress) = conn.feed_input() else {
                self.drop_connection(cx, id);
                return true;
            };

            let mut dispatched = false;
            while let Some(query) = self.connections.get_mut(&id).and_then(Connection::next_query) {
                dispatched = true;
                self.dispatch(cx, id, query);
            }
            if !progress && !dispatched {
                break;
            }
            progressed = true;
        }

        if let Some(conn) = self.connections.get_mut(&id) {
            conn.receive(cx.ring, Tag::Guest(id, SocketOp::Receive));
        }
        self.account_partial_write(cx, id);
        self.mark_dirty(id);
        progressed
    }

    /// Schedules a connection for the flush at the end of this iteration.
    fn mark_dirty(&mut self, id: ConnId) {
        if let Some(conn) = self.connections.get_mut(&id)
            && !conn.dirty
        {
            conn.dirty = true;
            self.dirty.push(id);
        }
    }

    /// Dispatches one request of a protocol machine.
    fn dispatch(&mut self, cx: &mut Context, id: ConnId, query: Query) {
        match query {
            Query::List => {
                cx.hub.to_control.push(ToControl::Volumes { query: VolumeQuery::List(id), name: None })
            }
            Query::Export { name, open } => match self.check_export(cx, id, &name, open) {
                Ok(()) => self.select_export(cx, id, name, open),
                Err(refused) => self.reply_export(id, Err(refused)),
            },
            Query::Contexts { name, since } => match self.check_grant(cx, id, &name) {
                Ok(()) => self.negotiate_contexts(cx, id, name, since),
                Err(refused) => self.answer_contexts(id, Err(refused)),
            },
            Query::Request { id: request, op } => self.handle_request(cx, id, request, op),
        }
    }

    /// Checks that a client may inspect the export `name` or, with `open`, use it.
    fn check_export(&mut self, cx: &mut Context, id: ConnId, name: &str, open: bool) -> Result<(), Refused> {
        self.check_grant(cx, id, name)?;
        if open {
            self.check_fenceable(cx, id, name)?;
        }
        Ok(())
    }

    /// Starts an I/O request, or defers it until the limits allow it.
    fn handle_request(&mut self, cx: &mut Context, id: ConnId, request: RequestId, op: nbd::Op) {
        // The network may have delayed this write of a dead client, and it would undo its successor's. A client that is
        // alive after all reconnects and repeats it, whereas an error would reach its guest.
        if self.is_late_write(cx, id, &op) {
            self.log_rejection("it wrote over TCP after another connection had begun to write to its volume");
            self.drop_connection(cx, id);
            return;
        }
        self.begin_requests(cx, id);

        // Each of these steps keeps the request if it has to wait, and submits it later.
        let Some(op) = self.admit_lookup(cx, id, request, op) else { return };
        let Some(op) = self.admit_read(id, request, op) else { return };
        self.submit_request(cx, id, request, op);
    }

    /// Passes an I/O request to the hub.
    fn submit_request(&mut self, cx: &mut Context, id: ConnId, request: RequestId, op: nbd::Op) {
        let conn = self.connections.get_mut(&id).expect("the requesting connection exists");
        // The client has a successor, whose writes an old request from this socket's buffer could undo.
        if conn.is_superseded {
            conn.server.fail(
                request,
                nbd::Errno::Shutdown,
                "the client has closed or replaced this connection",
            );
            return self.mark_dirty(id);
        }

        let export = conn.export.expect("requests come after the export was opened");
        // A generation of another branch would select the wrong blocks, and an incremental backup would miss changes.
        if matches!(op, nbd::Op::Changes { .. }) && !contexts_match_branch(cx, conn) {
            let reason = "the volume is no longer on the same branch as the snapshot";
            conn.server.fail(request, nbd::Errno::Invalid, reason);
            return self.mark_dirty(id);
        }

        let lookup = self.lookup_key(cx, id, &op);
        if let Some(key) = lookup {
            self.budget.start_lookup(self.now, key);
        }
        let conn = self.connections.get_mut(&id).expect("the requesting connection exists");
        let read_bytes = replies::read_bytes(&op);
        let remote = conn.client.is_remote();
        conn.reading += read_bytes;
        let request = Request { connection: id, id: request, lookup, read_bytes, remote };
        cx.hub.submit(export, Requester::Nbd(request), convert::guest_op(op));
    }

    /// Handles `NBD_OPT_INFO` without opening the volume. A volume that is already open here is described
    /// without metad. Snapshots always need metad, because the name may now refer to a different snapshot.
    fn describe_export(&mut self, cx: &mut Context, id: ConnId, name: String) {
        let open = cx.hub.opened_as(&name).find(|info| !info.read_only && self.may_see(id, info.volume));
        if let Some(size) = open.map(|info| info.geometry.size) {
            return self
                .reply_export(id, Ok(nbd::Export { size, read_only: false, description: String::new() }));
        }
        cx.hub
            .to_control
            .push(ToControl::Volumes { query: VolumeQuery::Info(id, name.clone()), name: Some(name) });
    }

    /// Handles a request for changed-block contexts by asking metad for the generations of the snapshots.
    fn negotiate_contexts(&mut self, cx: &mut Context, id: ConnId, name: String, since: Vec<String>) {
        if since.len() > CHANGE_BASES_MAX {
            let message =
                format!("at most {CHANGE_BASES_MAX} changed-block contexts can be requested at once");
            return self.answer_contexts(id, Err(refuse(RefusalKind::Policy, message)));
        }
        cx.hub.to_control.push(ToControl::ChangeBases { connection: id, export: name, snapshots: since });
    }

    fn answer_contexts(&mut self, id: ConnId, response: Result<Vec<Option<Generation>>, Refused>) {
        if let Some(conn) = self.connections.get_mut(&id) {
            conn.server.respond_contexts(response);
            conn.resume = true;
            self.mark_dirty(id);
        }
    }

    /// Handles the response to [`ToControl::ChangeBases`].
    pub fn change_bases_resolved(
        &mut self,
        cx: &mut Context,
        id: ConnId,
        name: &str,
        response: Option<ChangeBases>,
    ) {
        let response = match response {
            Some(ChangeBases { branch, generations }) => {
                if let Some(conn) = self.connections.get_mut(&id) {
                    conn.context_bases = generations.iter().flatten().copied().collect();
                    if !conn.context_bases.is_empty() && !conn.context_branches.contains(&branch) {
                        conn.context_branches.push(branch);
                    }
                }
                Ok(generations)
            }
            None => Err(convert::refused(Refusal::new(&cx.hub.node, name, ExportError::MetadUnavailable))),
        };
        self.answer_contexts(id, response);
    }

    /// Handles `NBD_OPT_INFO`, or with `open`, `NBD_OPT_GO` by asking the state machine to open an export.
    fn select_export(&mut self, cx: &mut Context, id: ConnId, name: String, open: bool) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        conn.route.name = name;
        conn.route.open = open;
        let key = conn.record_key(cx.ring);
        conn.server.set_single_writer(key.client.is_remote() && key.is_plain_volume());
        conn.server.set_may_mark_lost(key.may_mark_lost());
        let moves = conn.route.moves;

        // A fenced client, whose requests all fail, starts over by closing the volume and opening it again. If its close has
        // not been processed yet, the new connection would be fenced too.
        if open && let Some(predecessor) = self.closing_predecessor(cx, &key) {
            return self.reopening.push((id, predecessor));
        }

        let opened = match cx.hub.check_shard(&key, moves) {
            Ok(()) if !open => return self.describe_export(cx, id, key.volume),
            Ok(()) => cx.hub.open((Protocol::Nbd, id.0), key),
            Err(refusal) => Err(refusal),
        };
        match opened {
            Ok(export) => {
                self.connections.get_mut(&id).expect("the connection was found above").export = Some(export);
            }
            Err(refusal) => self.move_or_refuse(id, refusal),
        }
    }

    /// Replies to `NBD_OPT_GO` or `NBD_OPT_INFO`.
    fn reply_export(&mut self, id: ConnId, mut response: Result<nbd::Export, Refused>) {
        if let Some(conn) = self.connections.get_mut(&id) {
            match &mut response {
                Ok(export) => export.read_only |= conn.has_read_only_grant(),
                Err(_) => conn.export = None,
            }
            conn.route.moves = 0;
            conn.server.respond_export(response);
            conn.resume = true;
            self.mark_dirty(id);
        }
    }

    /// Queues the reply to a request that started at `since`. Without a `result`, the request stays unanswered.
    pub(super) fn complete(
        &mut self,
        request: &Request,
        since: Time,
        result: Option<Result<GuestReply, GuestError>>,
    ) {
        if let Some(key) = request.lookup {
            self.budget.finish_lookup(since, key);
        }
        let Some(conn) = self.connections.get_mut(&request.connection) else { return };
        conn.reading -= request.read_bytes;
        match result {
            Some(result) => convert::complete(&mut conn.server, request.id, result),
            None => conn.server.abandon(request.id),
        }
        conn.resume = true;
        self.mark_dirty(request.connection);
    }

    /// Handles the response to [`ToControl::Volumes`].
    pub fn volumes_resolved(&mut self, cx: &Context, query: VolumeQuery, response: MetaResponse) {
        let (VolumeQuery::List(id) | VolumeQuery::Info(id, _)) = query;
        let response = self.hide_others(id, response);
        match query {
            VolumeQuery::List(id) => {
                if let Some(conn) = self.connections.get_mut(&id) {
                    conn.server.respond_list(convert::list(&cx.hub.node, response));
                    conn.resume = true;
                    self.mark_dirty(id);
                }
            }
            VolumeQuery::Info(id, name) => {
                let response = convert::export_info(&cx.hub.node, &name, response);
                self.reply_export(id, response);
            }
        }
    }

    /// Resumes the protocol machines that received replies. Their buffered input may produce new events.
    pub(super) fn resume(&mut self, cx: &mut Context) {
        // `pump` can append to the list.
        let mut index = 0;
        while index < self.dirty.len() {
            let id = self.dirty[index];
            index += 1;
            let Some(conn) = self.connections.get_mut(&id) else { continue };
            conn.collect();
            if std::mem::take(&mut conn.resume) {
                self.pump(cx, id);
            }
        }
    }

    /// Sends the output of all dirty connections at the end of an iteration. Returns true if the iteration must
    /// continue, because a connection has regained the credit for its buffered input or has resumed an open.
    pub(super) fn flush(&mut self, cx: &mut Context) -> bool {
        let mut unblocked = std::mem::take(&mut self.unblocked);
        while let Some(id) = self.dirty.pop() {
            let Some(conn) = self.connections.get_mut(&id) else { continue };
            conn.dirty = false;
            let connected = conn.flush(self.now, cx.ring, Tag::Guest(id, SocketOp::Send));
            if conn.blocked_since().is_some() {
                self.replies.check_soon(self.now);
            }
            if !connected || conn.is_finished() || conn.can_reconnect() {
                self.drop_connection(cx, id);
            } else if conn.holds_input() {
                unblocked.push(id);
            } else {
                conn.receive(cx.ring, Tag::Guest(id, SocketOp::Receive));
            }
        }

        let mut progressed = self.resume_reopening(cx);
        for id in unblocked.drain(..) {
            progressed |= self.pump(cx, id);
        }
        self.unblocked = unblocked;

        self.start_deferred_reads(cx);
        self.send_leaving(cx);
        progressed
    }

    /// Drops the connection of a client that has stalled. It may only be paused, so its volume stays in use.
    fn evict(&mut self, cx: &mut Context, id: ConnId) {
        // `drop_connection` decides this for a remote client.
        if let Some(conn) = self.connections.get(&id)
            && !conn.client.is_remote()
            && let Some(export) = conn.export
        {
            cx.hub.expect_back(export);
        }
        self.drop_connection(cx, id);
    }

    /// Closes a connection and its export. Its requests in flight complete without a reply.
    fn drop_connection(&mut self, cx: &mut Context, id: ConnId) {
        let Some(conn) = self.connections.remove(&id) else { return };
        self.counts.of(conn.client.is_remote()).fetch_sub(1, Ordering::Relaxed);
        self.release_budget(id, conn.partial_write_bytes);
        self.replies.forget(id);

        let export = conn.export;
        let ending = if conn.server.received_disconnect() { Ending::Closed } else { Ending::Interrupted };
        // Even an orderly end of a TCP stream may come from a proxy or a firewall, while the guest keeps running.
        if conn.client.is_remote()
            && let Some(export) = export
        {
            if self.access.may_return_to_write(&conn) {
                cx.hub.expect_back(export);
            } else {
                cx.hub.dismiss(export);
            }
        }

        conn.close(cx.ring, Tag::Guest(id, SocketOp::Send));
        if let Some(export) = export {
            cx.hub.release(export, ending);
        }
    }

    /// Stops accepting requests. Each connection closes once its requests in flight have completed.
    pub(super) fn drain(&mut self) {
        for conn in self.connections.values_mut() {
            conn.server.drain();
        }
        for id in self.connections.keys().copied().collect::<Vec<_>>() {
            self.mark_dirty(id);
        }
    }

    /// Returns whether all output has been sent to all clients.
    pub(super) fn is_flushed(&self) -> bool {
        self.connections.values().all(Connection::is_flushed)
    }

    /// Returns the number of connections.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.connections.len()
    }
}

impl FrontEnd for Nbd {
    fn permit(&mut self, cx: &mut Context, client: u64, info: &ExportInfo) -> bool {
        // The name may denote another volume by now than it did when the grants were sent.
        let id = ConnId(client);
        if let Err(refused) = self.select_grant(cx, id, info.volume) {
            self.reply_export(id, Err(refused));
            return false;
        }
        true
    }

    fn opened(&mut self, cx: &mut Context, client: u64, result: Result<Disk, Refusal>) {
        match result {
            Ok(Disk { size, read_only, .. }) => {
                self.audit_open(cx, ConnId(client), read_only);
                let conn = self.connections.get(&ConnId(client));
                let description = conn.and_then(|conn| describe_snapshot(cx, conn)).unwrap_or_default();
                let export = nbd::Export { size, read_only, description };
                self.reply_export(ConnId(client), Ok(export));
            }
            Err(refusal) => self.move_or_refuse(ConnId(client), refusal),
        }
    }

    fn resized(&mut self, client: u64, size: u64) {
        if let Some(conn) = self.connections.get_mut(&ConnId(client)) {
            conn.server.resized(size);
        }
    }

    fn closed(&mut self, cx: &mut Context, client: u64) {
        self.drop_connection(cx, ConnId(client));
    }
}

/// Identifies the snapshot that the connection has open, and the bases of its changed-block contexts. Names can be
/// exchanged at any time, so only this text tells a client what it reads. The backup daemon depends on its form.
fn describe_snapshot(cx: &Context, conn: &Connection) -> Option<String> {
    let info = cx.hub.info(conn.export?)?;
    let ResumePoint::Snapshot { branch, generation, .. } = info.point else { return None };
    let mut text = format!("volume={} branch={} generation={}", info.volume.0, branch.0, generation.0);
    text.extend(conn.context_bases.iter().map(|base| format!(" since={}", base.0)));
    Some(text)
}

/// Returns whether the connection's changed-block contexts belong to the branch that it has open. A
/// rollback can give the volume a new branch between negotiating the contexts and opening the export.
fn contexts_match_branch(cx: &Context, conn: &Connection) -> bool {
    let info = conn.export.and_then(|export| cx.hub.info(export));
    info.is_some_and(|info| conn.context_branches.iter().all(|branch| *branch == info.branch))
}
