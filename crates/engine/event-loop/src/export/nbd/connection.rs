//! One NBD client connection: the protocol state machine, the socket, and the buffering between them.
//!
//! The *protocol machine*, `nbd::Server`, parses requests and encodes replies without any I/O. The NBD front end owns
//! the connections and decides when they receive, flush and close. A connection's *credit* is the number of requests
//! and bytes that it may have in flight. During its handshake, it can move to the shard (event loop thread) that serves
//! its volume.
//!
//! The connection receives only while the protocol machine accepts input, which gives the client backpressure
//! through the socket.

use crate::clients::{ClientId, Key};
use crate::net::Stream;
use crate::ring::tag::Tag;
use crate::ring::{Outgoing, Ring};
use nbd::{Piece, Query, Server};
use proto::access::Grant;
use proto::{BranchId, ExportId, Generation, PageBuf, Payload, ReaderPurpose, Time};
use std::os::fd::OwnedFd;
use std::sync::{LazyLock, OnceLock};

/// Approximate limit of one send, in bytes. Further output stays in the protocol machine, where it counts
/// against the client's credit.
const SEND_MAX: usize = 4 << 20;

/// If this many bytes of a write are missing, they are received straight into the write's buffer. For fewer, the copy
/// costs less than a receive that cannot take the following requests too.
const DIRECT_RECEIVE_MIN: usize = 128 << 10;
/// The limit of such a receive in bytes, so that the progress of a slow client stays visible.
const DIRECT_RECEIVE_MAX: usize = 1 << 20;

/// The users of blockd and of the packaged backup daemon. The package creates them before it starts blockd.
static DAEMON_UIDS: LazyLock<[u32; 2]> = LazyLock::new(|| {
    let own = rustix::process::geteuid().as_raw();
    [own, os::users::find(os::users::BACKUP).map_or(own, |user| user.uid)]
});

pub(super) struct Connection {
    pub server: Server,
    pub client: ClientId,
    stream: Stream,
    /// For a remote client, the grant for the export that it has named last.
    pub grant: Option<Grant>,
    /// The export that the client has opened or is opening. Exports are not shared between connections.
    pub export: Option<ExportId>,
    pub route: Route,
    /// Whether a poll for hang-up has been submitted.
    hang_up_polled: bool,
    /// The branches of the changed-block contexts that were offered to the client.
    pub context_branches: Vec<BranchId>,
    /// The generations that the latest query for changed-block contexts has found.
    pub context_bases: Vec<Generation>,
    /// Whether the connection is in the list of connections to flush.
    pub dirty: bool,
    /// Whether a request has completed, so that the protocol machine may accept input again.
    pub resume: bool,
    /// Whether the client must reconnect. Input is paused until all its requests have completed.
    pub must_reconnect: bool,
    /// Bytes held for a partial write, as last recorded in the budget.
    pub partial_write_bytes: usize,
    /// When data was last received.
    pub last_received: Time,
    /// Total length in bytes of the reads that have started and not completed.
    pub reading: usize,
    /// When the latest send was started.
    send_started: Time,
    /// Whether the client has sent an I/O request.
    pub has_sent_request: bool,
    /// Whether further requests must fail, because they could undo the writes of the client's successor.
    pub is_superseded: bool,
}

impl Connection {
    pub fn new(stream: Stream, server: Server, client: ClientId) -> Connection {
        Connection {
            server,
            client,
            stream,
            grant: None,
            export: None,
            route: Route::default(),
            hang_up_polled: false,
            context_branches: Vec::new(),
            context_bases: Vec::new(),
            dirty: false,
            resume: false,
            must_reconnect: false,
            partial_write_bytes: 0,
            last_received: Time::ZERO,
            reading: 0,
            send_started: Time::ZERO,
            has_sent_request: false,
            is_superseded: false,
        }
    }

    /// Returns whether the client has yet to be given an export.
    pub fn is_in_handshake(&self) -> bool {
        self.server.export().is_none()
    }

    /// Returns whether the client is a remote one whose user may only read the volume.
    pub fn has_read_only_grant(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.read_only)
    }

    /// Returns the id of a remote client's key.
    pub fn key(&self) -> Option<u128> {
        self.stream.key()
    }

    /// Returns the client's next request. A client can append its purpose, such as a backup, to the export's name. That
    /// suffix is removed here, so no later step sees it.
    pub fn next_query(&mut self) -> Option<Query> {
        let mut query = self.server.poll()?;
        if let Query::Export { name, .. } | Query::Contexts { name, .. } = &mut query {
            self.route.declared = ReaderPurpose::take_from(name);
        }
        Some(query)
    }

    /// Returns the key of the client's record, by which it is recognized when it reconnects to the export in the [`Route`].
    /// A client that may not declare a purpose is a guest.
    pub fn record_key(&self, ring: &Ring<Tag>) -> Key {
        let mut key = Key::of_guest(self.client.clone(), self.route.name.clone());
        // The kernel recorded these credentials at the connect, so a setuid program that runs later cannot lend its own.
        if let Ok((_, uid)) = crate::sys::peer_credentials(&ring.descriptor(self.stream.fd()))
            && key.may_declare_purpose(uid, &*DAEMON_UIDS)
        {
            key.purpose = self.route.declared;
        }
        key
    }

    /// Takes the socket out of the ring, so that the connection can move to another shard. Returns `None` while a send
    /// or receive is in flight.
    pub fn leave(&mut self, ring: &mut Ring<Tag>) -> std::io::Result<Option<OwnedFd>> {
        if self.stream.is_sending() || self.stream.is_receiving() {
            return Ok(None);
        }
        ring.take(self.stream.fd()).map(Some)
    }

    /// Continues on another shard, with the socket from [`Connection::leave`].
    pub fn arrive(&mut self, ring: &mut Ring<Tag>, socket: OwnedFd) {
        self.stream.move_to(ring, socket);
        self.hang_up_polled = false;
        self.dirty = false;
    }

    /// Closes the socket. `tag` is that of a send.
    pub fn close(self, ring: &mut Ring<Tag>, tag: Tag) {
        self.stream.close(ring, tag);
    }

    /// Stores the first `len` bytes of `buf` as unconsumed input.
    pub fn received(&mut self, buf: Vec<u8>, len: usize) {
        self.stream.received(buf, len);
    }

    /// Returns the buffer of a write to the protocol machine, with `len` more bytes in it.
    pub fn received_pages(&mut self, pages: PageBuf, len: usize) {
        self.stream.received_pages();
        self.server.return_payload(pages, len);
    }

    /// Passes unconsumed input to the protocol machine. Returns true if it consumed any.
    ///
    /// # Errors
    /// Fails if TLS has failed or ended.
    pub fn feed_input(&mut self) -> std::io::Result<bool> {
        if !self.holds_input() {
            return Ok(false);
        }
        let consumed = self.stream.read(|bytes| self.server.receive(bytes))?;
        Ok(consumed > 0)
    }

    /// Starts a receive if the protocol machine wants more input. Otherwise polls for hang-up, so that the
    /// queued requests of a disconnected client are dropped even though nothing reads its socket.
    pub fn receive(&mut self, ring: &mut Ring<Tag>, tag: Tag) {
        if self.stream.can_receive_pages()
            && let Some((pages, missing)) = self.server.lend_payload(DIRECT_RECEIVE_MIN)
        {
            let range = missing.start..missing.end.min(missing.start + DIRECT_RECEIVE_MAX);
            self.stream.receive_pages(ring, pages, range, tag);
        } else if !self.stream.has_input() && self.server.wants_input() {
            self.stream.receive(ring, tag);
        } else if !self.hang_up_polled {
            self.hang_up_polled = true;
            ring.hang_up(self.stream.fd(), tag);
        }
    }

    /// Returns whether the client has closed its socket, even if the ring has not reported that yet.
    pub fn has_hung_up(&self, ring: &Ring<Tag>) -> bool {
        crate::sys::has_hung_up(&ring.descriptor(self.stream.fd()))
    }

    /// Returns true if a hang-up must wait for the receive in flight, which may deliver the client's disconnect
    /// request. The next receive or poll then detects the hang-up again.
    pub fn defer_hang_up(&mut self) -> bool {
        self.hang_up_polled = false;
        self.stream.is_receiving()
    }

    /// Moves output from the protocol machine to the socket's queue, unless a send is in flight. This frees
    /// the client's credit.
    pub fn collect(&mut self) {
        if self.stream.is_sending() {
            return;
        }
        let out = self.stream.out();
        while out.len() < SEND_MAX {
            match self.server.poll_output() {
                None => break,
                Some(Piece::Bytes(bytes)) => out.push(bytes),
                Some(Piece::Data { payload, skip, len }) => out.payload(payload, skip, len),
                Some(Piece::Zeroes { len }) => zeroes(out, len),
            }
        }
    }

    /// Sends output until there is none left or a send has to wait. Returns false if the client has
    /// disconnected.
    pub fn flush(&mut self, now: Time, ring: &mut Ring<Tag>, tag: Tag) -> bool {
        if !self.stream.is_sending() {
            self.send_started = now;
        }
        self.collect();
        while let Some(result) = self.stream.flush(ring, tag, |buffer| self.server.recycle(buffer)) {
            if result.is_err() {
                return false;
            }
            self.collect();
        }
        true
    }

    /// Handles the completion of a send.
    pub fn sent(&mut self, out: Outgoing) {
        self.stream.sent(out, |buffer| self.server.recycle(buffer));
    }

    /// Returns the size in bytes of the replies that the client has not taken yet.
    pub fn unsent(&self) -> usize {
        self.server.output_len() + self.stream.unsent()
    }

    /// Returns since when a send has been waiting for the client to read.
    pub fn blocked_since(&self) -> Option<Time> {
        self.stream.is_sending().then_some(self.send_started)
    }

    /// Returns whether there is buffered input that the protocol machine would accept now.
    pub fn holds_input(&self) -> bool {
        self.stream.has_input() && self.server.wants_input()
    }

    /// Returns whether all output has been sent.
    pub fn is_flushed(&self) -> bool {
        !self.stream.is_sending() && self.server.output_len() == 0
    }

    /// Returns whether the client must reconnect and has received a reply to every request.
    pub fn can_reconnect(&self) -> bool {
        self.must_reconnect && self.server.is_idle() && self.is_flushed()
    }

    /// Returns whether the protocol has ended and all output has been sent.
    pub fn is_finished(&self) -> bool {
        self.server.finished().is_some() && self.is_flushed()
    }
}

/// Appends `len` zero bytes. Long runs reference one shared buffer repeatedly instead of allocating.
fn zeroes(out: &mut Outgoing, mut len: usize) {
    static ZEROES: OnceLock<Payload> = OnceLock::new();
    let page = ZEROES.get_or_init(|| PageBuf::zeroed(64).freeze());
    while len > 0 {
        let part = len.min(page.len());
        out.payload(page.clone(), 0, part);
        len -= part;
    }
}

/// The progress of a client's latest request for an export.
#[derive(Default)]
pub(super) struct Route {
    /// The export's name.
    pub name: String,
    /// The purpose that the client has declared, whether or not it may.
    declared: ReaderPurpose,
    /// Whether the client wants to open the export, instead of only inspecting it.
    pub open: bool,
    /// The number of times that the connection has moved for this request.
    pub moves: u8,
}
