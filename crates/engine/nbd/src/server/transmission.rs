//! The server side of the transmission phase, which turns requests into operations and completions into
//! replies, in any order.
//!
//! `Server` passes received bytes to [`Transmission::step`], which queues a [`Query`] for the *backend*, the code that
//! executes the I/O. The client's *cookie* identifies a request in its reply. A block status request is answered for
//! each selected metadata *context*: the allocation of the blocks, or their changes since a snapshot.
//!
//! Invariants:
//!
//! - Each operation is completed exactly once, and success is reported only after the backend completes it.
//! - The bytes in flight exceed `EXPORT_CREDIT_BYTES` by at most one request.
//! - The payload of a rejected request is skipped, so framing is preserved.

use super::handshake::{Context, Negotiated};
use super::reply;
use super::request::{Admitted, Header, Rejected, Rules};
use super::{Close, Op, Query, ReadPiece, RequestId, Violation};
use crate::export::Export;
use crate::gather::{Gather, discard};
use crate::output::Output;
use crate::wire::{Errno, Mode};
use proto::limits::{BLOCK, EXPORT_CREDIT_BYTES, EXPORT_CREDIT_REQUESTS};
use proto::message::Run;
use proto::{Map, PageBuf};
use std::collections::VecDeque;
use std::ops::Range;

/// The maximum number of bytes that one block status request examines; the client asks again for the rest.
/// These 4,096 extents block the node's event loop for about a millisecond.
const STATUS_MAX: u64 = 256 << 20;
/// A request for one descriptor (`NBD_CMD_FLAG_REQ_ONE`) usually names the rest of the disk. It first examines
/// this many bytes, and then `WINDOW_GROWTH` times as many for as long as they all have the same status.
const FIRST_WINDOW: u64 = 256 << 10;
const WINDOW_GROWTH: u64 = 16;

enum State {
    Header,
    /// Receiving a write's payload into `buffer[at..end]`.
    Payload {
        write: Write,
        /// `None` while the I/O layer has borrowed it.
        buffer: Option<PageBuf>,
        at: usize,
        end: usize,
    },
    /// Skipping the payload of a rejected request.
    Discard {
        left: u64,
        header: Header,
        rejected: Rejected,
    },
    Closed,
}

struct Write {
    cookie: u64,
    offset: u64,
    len: u32,
    fua: bool,
}

/// The details of an in-flight request that its reply needs.
#[derive(Clone, Copy)]
struct Pending {
    cookie: u64,
    offset: u64,
    kind: Kind,
    /// The bytes that the request counts against the connection's limit.
    cost: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Read {
        len: u32,
        dont_fragment: bool,
    },
    /// A block status request. `context` is the index of the context that is being looked up, and `window` is
    /// the number of bytes that the lookup covers.
    Status {
        len: u64,
        only_first: bool,
        context: usize,
        window: u64,
    },
    /// A request that returns only success or failure.
    Plain,
}

pub(crate) struct Transmission {
    state: State,
    gather: Gather,
    mode: Mode,
    contexts: Vec<Context>,
    export: Export,
    may_mark_lost: bool,
    pending: Map<RequestId, Pending>,
    next_id: u64,
    /// The bytes of the pending reads and writes.
    in_flight_bytes: usize,
    /// Whether the intake of new requests is paused.
    paused: bool,
    /// Scratch space for the pieces of a read, reused to avoid allocations.
    pieces: Vec<ReadPiece>,
}

impl Transmission {
    pub fn new(negotiated: Negotiated, may_mark_lost: bool) -> Transmission {
        Transmission {
            state: State::Header,
            gather: Gather::default(),
            mode: negotiated.mode,
            contexts: negotiated.contexts,
            export: negotiated.export,
            may_mark_lost,
            pending: Map::default(),
            next_id: 0,
            in_flight_bytes: 0,
            paused: false,
            pieces: Vec::new(),
        }
    }

    /// A new request is read only within the limits. A payload is always read, because its memory is already
    /// allocated.
    pub fn wants_input(&self, out: &Output) -> bool {
        match self.state {
            State::Header => {
                !self.paused
                    && self.in_flight_bytes + out.len() < EXPORT_CREDIT_BYTES
                    && self.pending.len() < EXPORT_CREDIT_REQUESTS
            }
            State::Payload { .. } | State::Discard { .. } => true,
            State::Closed => false,
        }
    }

    pub fn in_flight(&self) -> usize {
        self.pending.len()
    }

    /// Returns the size in bytes of the buffer for a payload that is still arriving.
    pub fn partial_write_bytes(&self) -> usize {
        if let State::Payload { end, .. } = &self.state { end.next_multiple_of(BLOCK) } else { 0 }
    }

    pub fn lend_payload(&mut self, min: usize) -> Option<(PageBuf, Range<usize>)> {
        let State::Payload { buffer, at, end, .. } = &mut self.state else { return None };
        let missing = *at..*end;
        if missing.len() < min {
            return None;
        }
        Some((buffer.take()?, missing))
    }

    pub fn return_payload(&mut self, pages: PageBuf, len: usize, queries: &mut VecDeque<Query>) {
        // The connection may have begun to close meanwhile.
        let State::Payload { buffer, at, end, .. } = &mut self.state else { return };
        assert!(
            buffer.is_none() && len <= *end - *at,
            "the payload's buffer was not lent for that many bytes"
        );
        *buffer = Some(pages);
        *at += len;
        if at == end {
            self.finish_write(queries);
        }
    }

    pub fn pause(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// Returns whether no request is in flight and no payload is arriving.
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && matches!(self.state, State::Header)
    }

    /// Sets the size against which later requests are validated.
    pub fn resize(&mut self, size: u64) {
        self.export.size = size;
    }

    pub fn export(&self) -> &Export {
        &self.export
    }

    /// Stops reading. Requests in flight still get their replies.
    pub fn close(&mut self) {
        self.state = State::Closed;
    }

    /// Consumes input up to the end of one header or payload. Returns a reason if the connection must close.
    pub fn step(
        &mut self,
        input: &mut &[u8],
        out: &mut Output,
        queries: &mut VecDeque<Query>,
    ) -> Option<Close> {
        match &mut self.state {
            State::Header => {
                if !self.gather.fill(Header::size(self.mode), input) {
                    return None;
                }
                let header = Header::decode(self.mode, self.gather.bytes());
                self.gather.clear();
                match header {
                    Some(header) => self.on_header(header, out, queries),
                    None => Some(Close::Violation(Violation::RequestMagic)),
                }
            }
            State::Payload { buffer, at, end, .. } => {
                let buffer = buffer.as_mut().expect("no input arrives while the buffer is lent");
                let count = (*end - *at).min(input.len());
                buffer.bytes_mut()[*at..*at + count].copy_from_slice(&input[..count]);
                *input = &input[count..];
                *at += count;
                if at == end {
                    self.finish_write(queries);
                }
                None
            }
            State::Discard { left, header, rejected } => {
                let header = *header;
                let rejected = *rejected;
                if discard(left, input) {
                    self.state = State::Header;
                    self.reject(&header, rejected, out);
                }
                None
            }
            State::Closed => None,
        }
    }

    /// Validates a request, and starts it, rejects it, or begins to receive its payload.
    fn on_header(
        &mut self,
        header: Header,
        out: &mut Output,
        queries: &mut VecDeque<Query>,
    ) -> Option<Close> {
        let rules = Rules {
            mode: self.mode,
            contexts: !self.contexts.is_empty(),
            export: &self.export,
            may_mark_lost: self.may_mark_lost,
        };
        let admission = rules.admit(&header);
        let payload = header.payload(self.mode);
        match admission {
            Ok(Admitted::Disconnect) => return Some(Close::Disconnected),
            Ok(Admitted::Write { offset, len, fua }) => {
                self.begin_write(Write { cookie: header.cookie, offset, len, fua });
            }
            Ok(admitted) => {
                assert!(payload == 0, "only a write with data is admitted with a payload");
                self.admit(header.cookie, admitted, out, queries);
            }
            Err(rejected) if payload > 0 => {
                if payload > u64::from(u32::MAX) {
                    return Some(Close::Violation(Violation::PayloadLength(payload)));
                }
                self.state = State::Discard { left: payload, header, rejected };
            }
            Err(rejected) => self.reject(&header, rejected, out),
        }
        None
    }

    /// Allocates the payload buffer in the layout that the volume needs: whole blocks, with the data at its
    /// offset within the first block.
    fn begin_write(&mut self, write: Write) {
        let at = in_block(write.offset);
        let end = at + write.len as usize;
        let mut buffer = PageBuf::for_overwrite(end.div_ceil(BLOCK));
        // The buffer may be reused, so its padding must not keep the data of an earlier request.
        buffer.bytes_mut()[..at].fill(0);
        buffer.bytes_mut()[end..].fill(0);
        self.in_flight_bytes += write.len as usize;
        self.state = State::Payload { write, buffer: Some(buffer), at, end };
    }

    fn finish_write(&mut self, queries: &mut VecDeque<Query>) {
        let state = std::mem::replace(&mut self.state, State::Header);
        let State::Payload { write, buffer: Some(buffer), .. } = state else {
            unreachable!("only called while receiving a payload")
        };
        let Write { cookie, offset, len, fua } = write;
        let pending = Pending { cookie, offset, kind: Kind::Plain, cost: len as usize };
        let op = Op::Write { offset, len, data: buffer.freeze(), fua };
        self.submit(pending, op, queries);
    }

    /// Passes a valid request without a payload to the backend, or answers it at once if it needs no I/O.
    fn admit(&mut self, cookie: u64, admitted: Admitted, out: &mut Output, queries: &mut VecDeque<Query>) {
        let plain = |offset| Pending { cookie, offset, kind: Kind::Plain, cost: 0 };
        let (pending, op) = match admitted {
            Admitted::Read { offset, len: 0, .. } => {
                reply::empty_read(out, self.mode, cookie, offset);
                return;
            }
            Admitted::Read { offset, len, dont_fragment } => {
                let cost = len as usize;
                self.in_flight_bytes += cost;
                (
                    Pending { cookie, offset, kind: Kind::Read { len, dont_fragment }, cost },
                    Op::Read { offset, len },
                )
            }
            Admitted::Status { offset, len, only_first } => {
                let len = len.min(STATUS_MAX);
                let window = first_window(len, only_first);
                let kind = Kind::Status { len, only_first, context: 0, window };
                (Pending { cookie, offset, kind, cost: 0 }, self.status_op(0, offset, window))
            }
            Admitted::Flush => (plain(0), Op::Flush),
            Admitted::Trim { offset, len, fua } => (plain(offset), Op::Discard { offset, len, fua }),
            Admitted::Zeroes { offset, len, fua, no_hole } => {
                (plain(offset), Op::WriteZeroes { offset, len, fua, no_hole })
            }
            Admitted::MarkLost { offset, len, fua } => (plain(offset), Op::MarkLost { offset, len, fua }),
            Admitted::NoOp { offset } => {
                reply::success(out, self.mode, cookie, offset);
                return;
            }
            Admitted::Write { .. } | Admitted::Disconnect => unreachable!("handled with the header"),
        };
        self.submit(pending, op, queries);
    }

    fn status_op(&self, context: usize, offset: u64, len: u64) -> Op {
        match self.contexts[context].since {
            None => Op::Map { offset, len },
            Some(since) => Op::Changes { offset, len, since },
        }
    }

    fn submit(&mut self, pending: Pending, op: Op, queries: &mut VecDeque<Query>) {
        let id = RequestId(self.next_id);
        self.next_id += 1;
        self.pending.insert(id, pending);
        queries.push_back(Query::Request { id, op });
    }

    fn reject(&self, header: &Header, rejected: Rejected, out: &mut Output) {
        reply::failure(out, self.mode, header.cookie, header.offset, rejected.errno, rejected.why);
    }

    /// Removes a request that has completed.
    fn retire(&mut self, id: RequestId) -> Pending {
        let pending = self.pending.remove(&id).expect("each request is completed exactly once");
        self.in_flight_bytes -= pending.cost;
        pending
    }

    pub fn done(&mut self, id: RequestId, out: &mut Output) {
        let request = self.retire(id);
        assert!(request.kind == Kind::Plain, "reads and block status must complete with data");
        reply::success(out, self.mode, request.cookie, request.offset);
    }

    /// Drops a request without replying.
    pub fn abandon(&mut self, id: RequestId) {
        self.retire(id);
    }

    pub fn fail(&mut self, id: RequestId, errno: Errno, why: &str, out: &mut Output) {
        let request = self.retire(id);
        reply::failure(out, self.mode, request.cookie, request.offset, errno, why);
    }

    pub fn read_done(&mut self, id: RequestId, pieces: impl Iterator<Item = ReadPiece>, out: &mut Output) {
        let request = self.retire(id);
        let Kind::Read { len, dont_fragment } = request.kind else {
            panic!("read data for a request of another kind: {:?}", request.kind)
        };

        let mut held = std::mem::take(&mut self.pieces);
        held.extend(pieces.filter(|piece| !piece.is_empty()));
        let total: u64 = held.iter().map(|piece| u64::from(piece.len())).sum();
        assert!(total == u64::from(len), "a read of {len} bytes was completed with {total}");
        reply::read(out, self.mode, request.cookie, request.offset, dont_fragment, &held);
        held.clear();
        self.pieces = held;
    }

    /// Sends the chunk for the current context, and queries the backend for the next context if there is one.
    /// If the only descriptor may extend beyond the window, queries a larger window instead.
    pub fn status_done(
        &mut self,
        id: RequestId,
        runs: &[Run],
        out: &mut Output,
        queries: &mut VecDeque<Query>,
    ) {
        let request = self.retire(id);
        let Kind::Status { len, only_first, context, window } = request.kind else {
            panic!("block status for a request of another kind: {:?}", request.kind)
        };
        let Context { id, since } = self.contexts[context];
        let Pending { cookie, offset, .. } = request;
        let extents = reply::extents(in_block(offset) as u64, window, only_first, since.is_some(), runs);
        if extents.is_empty() {
            reply::failure(out, self.mode, cookie, offset, Errno::Io, "block status returned no extents");
            return;
        }

        let may_extend = window < len && extents[0].len == window;
        let (context, window) = if may_extend {
            (context, len.min(window * WINDOW_GROWTH))
        } else {
            let is_last = context + 1 == self.contexts.len();
            reply::status(out, self.mode, cookie, offset, id, is_last, &extents);
            if is_last {
                return;
            }
            (context + 1, first_window(len, only_first))
        };

        let kind = Kind::Status { len, only_first, context, window };
        let op = self.status_op(context, request.offset, window);
        self.submit(Pending { kind, ..request }, op, queries);
    }
}

/// Returns the number of bytes that the first lookup of a block status request covers.
fn first_window(len: u64, only_first: bool) -> u64 {
    if only_first { len.min(FIRST_WINDOW) } else { len }
}

/// Returns the offset of a byte within its block.
fn in_block(offset: u64) -> usize {
    usize::try_from(offset % BLOCK as u64).expect("less than a block")
}
