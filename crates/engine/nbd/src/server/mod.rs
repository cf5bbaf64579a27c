//! The server side of one NBD connection.
//!
//! blockd's event loop creates a [`Server`] for each client, such as QEMU, feeds it the received bytes, and answers its
//! [`Query`]s from the volumes. An *export* is a volume or snapshot that a client can open. A *generation* is the
//! number of the interval between two snapshots of a volume, by which the changes since a snapshot are found.
//!
//! `handshake` and `option` implement the negotiation. In the transmission phase, `request` validates
//! requests, `transmission` tracks them, and `reply` encodes the replies.

mod handshake;
mod option;
mod reply;
mod request;
mod starttls;
mod transmission;

pub use starttls::{StartTls, StartTlsStep};

use crate::export::Export;
use crate::output::{Output, Piece};
use crate::wire::Errno;
use handshake::{Handshake, Step};
use proto::message::Run;
use proto::{Generation, PageBuf, Payload};
use std::collections::VecDeque;
use std::ops::Range;
use transmission::Transmission;

/// Identifies a request within its connection. IDs are never reused, and each must be completed exactly once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId(pub u64);

/// A query from the [`Server`] to its backend.
#[derive(Clone, Debug)]
pub enum Query {
    /// List the exports, and respond with [`Server::respond_list`].
    List,
    /// Look up an export, and respond with [`Server::respond_export`].
    Export {
        /// The export's name.
        name: String,
        /// Whether the client wants to use the export. If so, a successful response keeps it open until the
        /// connection ends.
        open: bool,
    },
    /// Look up the generations that snapshots sealed, and respond with [`Server::respond_contexts`].
    Contexts {
        /// The export's name.
        name: String,
        /// The names of snapshots of the export's volume.
        since: Vec<String>,
    },
    /// Execute an I/O request, and complete it with [`Server::done`], [`Server::read_done`],
    /// [`Server::status_done`] or [`Server::fail`].
    Request {
        /// Identifies the request in its completion.
        id: RequestId,
        /// The operation to execute.
        op: Op,
    },
}

/// A validated I/O operation. Its range is non-empty, aligned to 512 bytes and within the export. The
/// variants mirror `GuestOp` in the `replication` crate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// Reads data.
    Read {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u32,
    },
    /// Writes data.
    Write {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u32,
        /// Whole blocks, in which the data starts at byte `offset % 4096`. The surrounding bytes are padding.
        data: Payload,
        /// Force unit access: the change must be durable before the request completes.
        fua: bool,
    },
    /// Makes all completed writes durable.
    Flush,
    /// Discards a range (`NBD_CMD_TRIM`).
    Discard {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// Force unit access: the change must be durable before the request completes.
        fua: bool,
    },
    /// Makes a range read as zeroes.
    WriteZeroes {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// Force unit access: the change must be durable before the request completes.
        fua: bool,
        /// Whether the range must stay allocated.
        no_hole: bool,
    },
    /// Marks a range as lost. It occurs only after [`Server::set_may_mark_lost`].
    MarkLost {
        /// The offset in the export, in bytes. It is a multiple of 4 KiB.
        offset: u64,
        /// The length in bytes. It is a multiple of 4 KiB.
        len: u64,
        /// Force unit access: the change must be durable before the request completes.
        fua: bool,
    },
    /// Returns the allocation state of a range.
    Map {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
    },
    /// Returns the blocks that were written or discarded after a generation. In the resulting map, unchanged
    /// blocks are absent.
    Changes {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// Only changes in generations above this one are reported.
        since: Generation,
    },
}

/// One piece of a read's result.
#[derive(Clone, Debug)]
pub enum ReadPiece {
    /// A run of zeroes.
    Zero {
        /// The length in bytes.
        bytes: u32,
    },
    /// A part of a shared payload.
    Data {
        /// The buffer that contains the data.
        payload: Payload,
        /// The offset of the data in the buffer, in bytes.
        skip: u32,
        /// The length in bytes.
        len: u32,
    },
}

/// One entry in the reply to `NBD_OPT_LIST`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExportListing {
    /// The export's name.
    pub name: String,
    /// A human-readable description, which may be empty.
    pub description: String,
}

/// The reason why the backend refuses an export.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RefusalKind {
    /// The export does not exist (`NBD_REP_ERR_UNKNOWN`).
    Unknown,
    /// The client may not have it now, for example because the volume is attached elsewhere or not ready, or
    /// because listing is disabled (`NBD_REP_ERR_POLICY`).
    Policy,
    /// The server is shutting down (`NBD_REP_ERR_SHUTDOWN`).
    Shutdown,
}

/// The backend's refusal of a handshake query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refused {
    /// Selects the error code.
    pub kind: RefusalKind,
    /// The explanation for the client's user. It is truncated to 4,096 bytes.
    pub message: String,
}

/// The reason why a connection ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Close {
    /// The client sent `NBD_OPT_ABORT`.
    Aborted,
    /// The client sent `NBD_CMD_DISC`.
    Disconnected,
    /// The server is going away. A client that reconnects resends its outstanding requests, so the guest sees
    /// a pause instead of an error.
    Drained,
    /// The export in `NBD_OPT_EXPORT_NAME` was refused. That option has no error reply.
    Refused,
    /// The client violated the protocol in a way that does not allow the connection to continue.
    Violation(Violation),
}

/// A fatal protocol violation by the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Violation {
    /// The client flags contain an unknown bit.
    #[error("unknown client flags {0:#x}")]
    ClientFlags(u32),
    /// An option does not start with `IHAVEOPT`.
    #[error("invalid option magic number")]
    OptionMagic,
    /// `NBD_OPT_EXPORT_NAME` has an invalid name, or was sent after extended headers were negotiated.
    #[error("invalid NBD_OPT_EXPORT_NAME")]
    ExportName,
    /// A request does not start with the magic number of the negotiated mode.
    #[error("invalid request magic number")]
    RequestMagic,
    /// A rejected request announces a payload of this many bytes, which is too large to skip.
    #[error("payload of {0} bytes is too large")]
    PayloadLength(u64),
}

enum Phase {
    Handshake(Handshake),
    Transmission(Box<Transmission>),
    /// The connection ended during the handshake.
    Closed,
}

/// The server state machine for one connection.
///
/// The server knows nothing about volumes and queries its *backend*, the code that drives it, for exports and
/// data. The backend repeats these steps:
///
/// 1. While [`wants_input`](Self::wants_input) is true, pass received bytes to [`receive`](Self::receive).
///    Keep the bytes that it does not consume.
/// 2. [`poll`](Self::poll) for queries and respond to them. I/O requests may complete in any order.
/// 3. Take output with [`poll_output`](Self::poll_output) only when the socket is writable. Queued output
///    applies backpressure to a client that does not read its replies.
/// 4. Once [`finished`](Self::finished) returns a reason and all output is sent, close the socket.
pub struct Server {
    phase: Phase,
    out: Output,
    queries: VecDeque<Query>,
    closing: Option<Close>,
    draining: bool,
    may_mark_lost: bool,
}

impl Default for Server {
    fn default() -> Server {
        Server::new()
    }
}

impl Server {
    /// Creates the state for a new connection and queues the server's greeting.
    pub fn new() -> Server {
        let mut out = Output::default();
        let handshake = Handshake::new(&mut out);
        Server {
            phase: Phase::Handshake(handshake),
            out,
            queries: VecDeque::new(),
            closing: None,
            draining: false,
            may_mark_lost: false,
        }
    }

    /// Creates the state for a connection whose TLS handshake has followed `prelude`.
    pub fn after_starttls(prelude: &StartTls) -> Server {
        let phase = Phase::Handshake(Handshake::after_starttls(prelude.no_zeroes()));
        Server { phase, out: Output::default(), ..Server::new() }
    }

    /// Chooses whether the following replies of the handshake omit `NBD_FLAG_CAN_MULTI_CONN` for a writable export.
    pub fn set_single_writer(&mut self, single_writer: bool) {
        if let Phase::Handshake(handshake) = &mut self.phase {
            handshake.single_writer = single_writer;
        }
    }

    /// Chooses whether the client may send [`Op::MarkLost`] for the export that it is opening. By default, it may not.
    pub fn set_may_mark_lost(&mut self, may_mark_lost: bool) {
        self.may_mark_lost = may_mark_lost;
    }

    /// Returns whether the server accepts input. It does not while a handshake query is pending, while it is
    /// paused or at its limit of in-flight requests or bytes, or once the connection is closing.
    pub fn wants_input(&self) -> bool {
        self.closing.is_none()
            && match &self.phase {
                Phase::Handshake(handshake) => handshake.wants_input(&self.out),
                Phase::Transmission(transmission) => transmission.wants_input(&self.out),
                Phase::Closed => false,
            }
    }

    /// Consumes a prefix of `input` and returns its length. Pass the remainder again, before any newer bytes,
    /// when [`Server::wants_input`] is true.
    pub fn receive(&mut self, input: &[u8]) -> usize {
        let mut rest = input;
        while !rest.is_empty() && self.wants_input() {
            self.step(&mut rest);
        }
        input.len() - rest.len()
    }

    /// Lends out the buffer of the write that is arriving if at least `min` bytes are missing, together with their
    /// position. The caller can then receive them without a copy. It must call [`Server::return_payload`] before it
    /// passes any more input.
    pub fn lend_payload(&mut self, min: usize) -> Option<(PageBuf, Range<usize>)> {
        let Phase::Transmission(transmission) = &mut self.phase else { return None };
        transmission.lend_payload(min)
    }

    /// Takes back the buffer from [`Server::lend_payload`], in which the first `len` missing bytes have been filled.
    ///
    /// # Panics
    ///
    /// Panics if the buffer was not lent, or if fewer bytes were missing.
    pub fn return_payload(&mut self, pages: PageBuf, len: usize) {
        let Phase::Transmission(transmission) = &mut self.phase else { panic!("no buffer was lent") };
        transmission.return_payload(pages, len, &mut self.queries);
    }

    fn step(&mut self, rest: &mut &[u8]) {
        match &mut self.phase {
            Phase::Handshake(handshake) => {
                let step = handshake.step(rest, &mut self.out, &mut self.queries);
                self.take_step(step);
            }
            Phase::Transmission(transmission) => {
                if let Some(close) = transmission.step(rest, &mut self.out, &mut self.queries) {
                    transmission.close();
                    self.closing = Some(close);
                }
            }
            Phase::Closed => {}
        }
    }

    fn take_step(&mut self, step: Step) {
        match step {
            Step::Continue => {}
            Step::Transmission(negotiated) => {
                self.phase = Phase::Transmission(Box::new(Transmission::new(negotiated, self.may_mark_lost)));
                if self.draining {
                    self.close_after_in_flight();
                }
            }
            Step::Close(close) => {
                self.phase = Phase::Closed;
                self.closing = Some(close);
            }
        }
    }

    /// Returns the next query for the backend.
    pub fn poll(&mut self) -> Option<Query> {
        self.queries.pop_front()
    }

    /// Responds to [`Query::List`].
    ///
    /// # Panics
    ///
    /// Panics if no such query is pending.
    pub fn respond_list(&mut self, response: Result<Vec<ExportListing>, Refused>) {
        let Phase::Handshake(handshake) = &mut self.phase else { panic!("no list query is pending") };
        handshake.answer_list(response, &mut self.out);
    }

    /// Responds to [`Query::Export`].
    ///
    /// # Panics
    ///
    /// Panics if no such query is pending.
    pub fn respond_export(&mut self, response: Result<Export, Refused>) {
        let Phase::Handshake(handshake) = &mut self.phase else { panic!("no export query is pending") };
        let step = handshake.answer_export(response, &mut self.out);
        self.take_step(step);
    }

    /// Responds to [`Query::Contexts`] with the generation that each snapshot sealed. An entry is `None` if the
    /// snapshot does not exist or belongs to another branch.
    ///
    /// # Panics
    ///
    /// Panics if no such query is pending, or if there is not exactly one entry per snapshot.
    pub fn respond_contexts(&mut self, response: Result<Vec<Option<Generation>>, Refused>) {
        let Phase::Handshake(handshake) = &mut self.phase else { panic!("no context query is pending") };
        handshake.answer_contexts(response, &mut self.out);
    }

    /// Completes a write, flush, discard or write-zeroes request successfully.
    ///
    /// # Panics
    ///
    /// Panics if `id` is not a pending request of such a kind.
    pub fn done(&mut self, id: RequestId) {
        let (transmission, out) = self.transmission();
        transmission.done(id, out);
    }

    /// Completes a read with its data, in order.
    ///
    /// # Panics
    ///
    /// Panics if `id` is not a pending read, or if the pieces do not add up to its length.
    pub fn read_done(&mut self, id: RequestId, pieces: impl IntoIterator<Item = ReadPiece>) {
        let (transmission, out) = self.transmission();
        transmission.read_done(id, pieces.into_iter(), out);
    }

    /// Completes an [`Op::Map`] or [`Op::Changes`] with runs that start at the request's first block. They
    /// may cover less than the requested range. If they are empty, the client gets an I/O error.
    ///
    /// # Panics
    ///
    /// Panics if `id` is not a pending request of such a kind.
    pub fn status_done(&mut self, id: RequestId, runs: &[Run]) {
        let Phase::Transmission(transmission) = &mut self.phase else {
            panic!("completion outside the transmission phase")
        };
        transmission.status_done(id, runs, &mut self.out, &mut self.queries);
    }

    /// Completes any request with an error. Clients that negotiated structured replies also receive `why`.
    ///
    /// # Panics
    ///
    /// Panics if `id` is not pending.
    pub fn fail(&mut self, id: RequestId, errno: Errno, why: &str) {
        let (transmission, out) = self.transmission();
        transmission.fail(id, errno, why, out);
    }

    /// Drops a request without replying, and closes the connection once the other requests have completed.
    /// The client then reconnects and resends it.
    ///
    /// # Panics
    ///
    /// Panics if `id` is not pending.
    pub fn abandon(&mut self, id: RequestId) {
        let (transmission, _) = self.transmission();
        transmission.abandon(id);
        self.close_after_in_flight();
    }

    fn close_after_in_flight(&mut self) {
        if let Phase::Transmission(transmission) = &mut self.phase {
            transmission.close();
            self.closing.get_or_insert(Close::Drained);
        }
    }

    fn transmission(&mut self) -> (&mut Transmission, &mut Output) {
        match &mut self.phase {
            Phase::Transmission(transmission) => (transmission, &mut self.out),
            _ => panic!("completion outside the transmission phase"),
        }
    }

    /// Sets the export's new size in bytes after it has grown. Requests beyond the old end are served from
    /// now on, but the client learns the size only by reconnecting.
    pub fn resized(&mut self, size: u64) {
        if let Phase::Transmission(transmission) = &mut self.phase {
            transmission.resize(size);
        }
    }

    /// Pauses or resumes the intake of requests. A write whose payload is arriving is still read to its end.
    pub fn pause(&mut self, paused: bool) {
        if let Phase::Transmission(transmission) = &mut self.phase {
            transmission.pause(paused);
        }
    }

    /// Returns whether the connection is in the transmission phase with no request in flight and no payload
    /// arriving.
    pub fn is_idle(&self) -> bool {
        matches!(&self.phase, Phase::Transmission(transmission) if transmission.is_idle())
    }

    /// Starts a graceful shutdown: the server refuses options, reads no more requests, and closes the
    /// connection when the in-flight requests have completed.
    ///
    /// Unread requests get no error reply. An error would reach the guest, whereas a lost connection makes
    /// the client reconnect and retry.
    pub fn drain(&mut self) {
        self.draining = true;
        match &mut self.phase {
            Phase::Handshake(handshake) => handshake.drain(),
            Phase::Transmission(_) => self.close_after_in_flight(),
            Phase::Closed => {}
        }
    }

    /// Returns the open export, or `None` during the handshake.
    pub fn export(&self) -> Option<&Export> {
        match &self.phase {
            Phase::Transmission(transmission) => Some(transmission.export()),
            _ => None,
        }
    }

    /// Returns the number of requests that were passed to the backend and have not completed.
    pub fn in_flight(&self) -> usize {
        match &self.phase {
            Phase::Transmission(transmission) => transmission.in_flight(),
            _ => 0,
        }
    }

    /// Returns the size in bytes of the buffer held for a write whose payload is still arriving.
    pub fn partial_write_bytes(&self) -> usize {
        match &self.phase {
            Phase::Transmission(transmission) => transmission.partial_write_bytes(),
            _ => 0,
        }
    }

    /// Returns the reason for closing once no further output will be produced. The caller then sends the
    /// queued output and closes the socket.
    pub fn finished(&self) -> Option<Close> {
        if self.in_flight() == 0 { self.closing } else { None }
    }

    /// Returns whether the client has ended the connection deliberately, with `NBD_CMD_DISC`.
    pub fn received_disconnect(&self) -> bool {
        self.closing == Some(Close::Disconnected)
    }

    /// Returns the number of queued output bytes.
    pub fn output_len(&self) -> usize {
        self.out.len()
    }

    /// Removes and returns the next piece of output. It no longer counts against the connection's byte limit.
    pub fn poll_output(&mut self) -> Option<Piece> {
        self.out.poll()
    }

    /// Returns the buffer of a sent [`Piece::Bytes`] to the server for reuse.
    pub fn recycle(&mut self, buffer: Vec<u8>) {
        self.out.recycle(buffer);
    }

    /// Copies all queued output to the end of `out` and removes it from the queue.
    pub fn write_output(&mut self, out: &mut Vec<u8>) {
        self.out.drain_into(out);
    }
}
