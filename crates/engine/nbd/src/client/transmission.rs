//! The client side of the transmission phase. It encodes requests and reassembles their replies, whose chunks
//! may arrive in any order.
//!
//! `Client` passes the received bytes to [`Transmission::step`]. A *cookie* identifies the request that a reply belongs
//! to. In the simple format, a reply is one header with the data. In the structured and extended formats, it consists
//! of *chunks* with data, holes, block status or an error, and the last chunk is marked as done. Nothing from the
//! server is trusted: a read completes only if its chunks cover every byte exactly once.

use super::{Command, Event, Extent, Negotiated, Outcome, ProtocolError};
use crate::gather::{Gather, discard};
use crate::output::Output;
use crate::wire::{self, Errno, Mode, Reader, cflag, chunk, cmd};
use proto::Map;
use std::collections::VecDeque;

/// The maximum size in bytes of a buffered chunk: a block status with 2^20 descriptors of 16 bytes.
const GATHER_MAX: u64 = 8 + (16 << 20);

enum State {
    Magic,
    Simple,
    Chunk,
    /// Buffering the payload of a chunk that is not read data.
    Collect {
        header: ChunkHeader,
    },
    /// Reading the offset that precedes a chunk's data.
    DataOffset {
        header: ChunkHeader,
    },
    /// Copying data into a read's buffer.
    Data {
        cookie: u64,
        at: usize,
        left: usize,
        done: bool,
    },
    /// Skipping the payload of an unknown error chunk.
    Skip {
        cookie: u64,
        left: u64,
        done: bool,
    },
}

#[derive(Clone, Copy)]
struct ChunkHeader {
    done: bool,
    kind: u16,
    cookie: u64,
    len: u64,
}

enum Kind {
    Plain,
    Status {
        extents: Vec<Extent>,
    },
    /// `received` lists the byte ranges of `data` that chunks have covered.
    Read {
        data: Vec<u8>,
        received: Vec<(usize, usize)>,
    },
}

struct Pending {
    offset: u64,
    kind: Kind,
    error: Option<Errno>,
}

pub(super) struct Transmission {
    state: State,
    gather: Gather,
    mode: Mode,
    context: Option<u32>,
    pending: Map<u64, Pending>,
    next_cookie: u64,
}

type Progress = Result<(), ProtocolError>;

impl Transmission {
    pub fn new(negotiated: &Negotiated) -> Transmission {
        Transmission {
            state: State::Magic,
            gather: Gather::default(),
            mode: negotiated.mode,
            context: negotiated.context,
            pending: Map::default(),
            next_cookie: 1,
        }
    }

    pub fn in_flight(&self) -> usize {
        self.pending.len()
    }

    pub fn submit(&mut self, command: Command<'_>, out: &mut Output) -> u64 {
        let cookie = self.next_cookie;
        self.next_cookie += 1;

        let flag = |on, bit| if on { bit } else { 0 };
        let mut kind = Kind::Plain;
        let (code, flags, offset, len, payload): (u16, u16, u64, u64, &[u8]) = match command {
            Command::Read { offset, len, dont_fragment } => {
                kind = Kind::Read { data: vec![0; len as usize], received: Vec::new() };
                (cmd::READ, flag(dont_fragment, cflag::DF), offset, u64::from(len), &[])
            }
            Command::Write { offset, data, fua } => {
                let marked = flag(self.mode == Mode::Extended, cflag::PAYLOAD_LEN);
                (cmd::WRITE, flag(fua, cflag::FUA) | marked, offset, data.len() as u64, data)
            }
            Command::Flush => (cmd::FLUSH, 0, 0, 0, &[]),
            Command::Trim { offset, len, fua } => (cmd::TRIM, flag(fua, cflag::FUA), offset, len, &[]),
            Command::WriteZeroes { offset, len, fua, no_hole, fast } => {
                let flags =
                    flag(fua, cflag::FUA) | flag(no_hole, cflag::NO_HOLE) | flag(fast, cflag::FAST_ZERO);
                (cmd::WRITE_ZEROES, flags, offset, len, &[])
            }
            Command::MarkLost { offset, len } => (cmd::MARK_LOST, 0, offset, len, &[]),
            Command::Cache { offset, len } => (cmd::CACHE, 0, offset, len, &[]),
            Command::Status { offset, len, only_first } => {
                kind = Kind::Status { extents: Vec::new() };
                (cmd::BLOCK_STATUS, flag(only_first, cflag::REQ_ONE), offset, len, &[])
            }
        };

        self.pending.insert(cookie, Pending { offset, kind, error: None });
        self.send(out, code, flags, cookie, offset, len);
        out.put(payload);
        cookie
    }

    pub fn disconnect(&mut self, out: &mut Output) {
        self.send(out, cmd::DISC, 0, 0, 0, 0);
    }

    /// Queues a request header. Panics if `len` needs more than 32 bits without extended headers.
    fn send(&self, out: &mut Output, command: u16, flags: u16, cookie: u64, offset: u64, len: u64) {
        let extended = self.mode == Mode::Extended;
        out.u32(if extended { wire::EXTENDED_REQUEST } else { wire::COMPACT_REQUEST });
        out.u16(flags);
        out.u16(command);
        out.u64(cookie);
        out.u64(offset);
        if extended {
            out.u64(len);
        } else {
            out.u32(u32::try_from(len).expect("compact requests have 32-bit lengths"));
        }
    }

    /// Consumes input up to the end of one header or one piece of data.
    pub fn step(&mut self, input: &mut &[u8], events: &mut VecDeque<Event>) -> Progress {
        match &mut self.state {
            State::Magic => {
                if self.gather.fill(4, input) {
                    self.on_magic()?;
                }
                Ok(())
            }
            State::Simple => {
                if !self.gather.fill(wire::SIMPLE_REPLY_LEN, input) {
                    return Ok(());
                }
                let bytes = self.gather.take();
                self.on_simple_reply(&bytes, events)
            }
            State::Chunk => {
                let extended = self.mode == Mode::Extended;
                let need = if extended { wire::EXTENDED_CHUNK_LEN } else { wire::STRUCTURED_CHUNK_LEN };
                if !self.gather.fill(need, input) {
                    return Ok(());
                }
                let bytes = self.gather.take();
                self.on_chunk_header(&bytes, events)
            }
            State::Collect { header } => {
                let header = *header;
                let need = usize::try_from(header.len).expect("bounded by GATHER_MAX");
                if !self.gather.fill(need, input) {
                    return Ok(());
                }
                let bytes = self.gather.take();
                self.on_chunk_payload(header, &bytes)?;
                self.finish_chunk(header.cookie, header.done, events)
            }
            State::DataOffset { header } => {
                let header = *header;
                if !self.gather.fill(8, input) {
                    return Ok(());
                }
                let bytes = self.gather.take();
                let offset = Reader(&bytes).u64().expect("gathered");
                let len = header.len - 8;
                let at = self.record_range(header, offset, len)?;
                let left = usize::try_from(len).expect("within the read's buffer");
                self.state = State::Data { cookie: header.cookie, at, left, done: header.done };
                Ok(())
            }
            &mut State::Data { cookie, at, left, done } => {
                self.receive_data(cookie, at, left, done, input, events)
            }
            State::Skip { cookie, left, done } => {
                let cookie = *cookie;
                let done = *done;
                if discard(left, input) { self.finish_chunk(cookie, done, events) } else { Ok(()) }
            }
        }
    }

    fn on_magic(&mut self) -> Progress {
        let magic = Reader(self.gather.bytes()).u32().expect("gathered");
        self.state = match (magic, self.mode) {
            (wire::SIMPLE_REPLY, Mode::Simple | Mode::Structured) => State::Simple,
            (wire::STRUCTURED_CHUNK, Mode::Structured) | (wire::EXTENDED_CHUNK, Mode::Extended) => {
                State::Chunk
            }
            _ => return Err(ProtocolError::ReplyMagic(magic)),
        };
        Ok(())
    }

    fn on_simple_reply(&mut self, bytes: &[u8], events: &mut VecDeque<Event>) -> Progress {
        let mut reader = Reader(&bytes[4..]);
        let error = reader.u32().expect("gathered");
        let cookie = reader.u64().expect("gathered");
        self.state = State::Magic;
        let mode = self.mode;
        let pending = self.pending.get_mut(&cookie).ok_or(ProtocolError::Cookie(cookie))?;
        if error != 0 {
            pending.error = Some(Errno::from_code(error));
        }

        match &mut pending.kind {
            // In structured mode a read never gets a simple reply. A block status gets one only for an error.
            Kind::Read { .. } if mode != Mode::Simple => return Err(ProtocolError::Incomplete(cookie)),
            Kind::Status { .. } if error == 0 => return Err(ProtocolError::Incomplete(cookie)),
            Kind::Read { data, received } if error == 0 => {
                let left = data.len();
                received.push((0, left));
                if left > 0 {
                    self.state = State::Data { cookie, at: 0, left, done: true };
                    return Ok(());
                }
            }
            _ => {}
        }
        self.complete(cookie, events)
    }

    fn on_chunk_header(&mut self, bytes: &[u8], events: &mut VecDeque<Event>) -> Progress {
        let mut reader = Reader(&bytes[4..]);
        let flags = reader.u16().expect("gathered");
        let kind = reader.u16().expect("gathered");
        let cookie = reader.u64().expect("gathered");
        let pending = self.pending.get(&cookie).ok_or(ProtocolError::Cookie(cookie))?;
        let len = if self.mode == Mode::Extended {
            if reader.u64() != Some(pending.offset) {
                return Err(ProtocolError::Cookie(cookie));
            }
            reader.u64().expect("gathered")
        } else {
            u64::from(reader.u32().expect("gathered"))
        };
        let header = ChunkHeader { done: flags & chunk::DONE != 0, kind, cookie, len };

        // The bounds are the sizes of each type's fixed fields, such as an offset of 8 bytes before the data.
        self.state = match kind {
            chunk::NONE if len == 0 && header.done => return self.finish_chunk(cookie, true, events),
            chunk::OFFSET_DATA if len > 8 => State::DataOffset { header },
            chunk::OFFSET_HOLE if len == 12 => State::Collect { header },
            chunk::BLOCK_STATUS if self.mode == Mode::Structured && len <= GATHER_MAX && len > 4 => {
                State::Collect { header }
            }
            chunk::BLOCK_STATUS_EXT if self.mode == Mode::Extended && len <= GATHER_MAX && len > 8 => {
                State::Collect { header }
            }
            chunk::ERROR | chunk::ERROR_OFFSET if (6..=1 << 16).contains(&len) => State::Collect { header },
            // An unknown type of error still fails the request.
            _ if kind & chunk::IS_ERROR != 0 && len > 0 => {
                let pending = self.pending.get_mut(&cookie).expect("found above");
                pending.error.get_or_insert(Errno::Invalid);
                State::Skip { cookie, left: len, done: header.done }
            }
            _ => return Err(ProtocolError::Chunk { kind, len }),
        };
        Ok(())
    }

    /// Records that a chunk covers `offset..offset + len`, and returns that range's position in the read's
    /// buffer. Fails if the range is outside the read or overlaps an earlier chunk.
    fn record_range(&mut self, header: ChunkHeader, offset: u64, len: u64) -> Result<usize, ProtocolError> {
        let invalid = ProtocolError::Chunk { kind: header.kind, len: header.len };
        let pending = self.pending.get_mut(&header.cookie).ok_or(invalid)?;
        let Kind::Read { data, received } = &mut pending.kind else { return Err(invalid) };
        let at = offset.checked_sub(pending.offset).and_then(|at| usize::try_from(at).ok()).ok_or(invalid)?;
        let end = usize::try_from(len).ok().and_then(|len| at.checked_add(len)).ok_or(invalid)?;
        if end > data.len() || received.iter().any(|&(from, to)| at < to && from < end) {
            return Err(invalid);
        }
        // Chunks usually arrive in order, so extend the last range if possible.
        match received.last_mut() {
            Some(last) if last.1 == at => last.1 = end,
            _ => received.push((at, end)),
        }
        Ok(at)
    }

    /// Copies up to `left` bytes of input to the position `at` in a read's buffer.
    fn receive_data(
        &mut self,
        cookie: u64,
        at: usize,
        left: usize,
        done: bool,
        input: &mut &[u8],
        events: &mut VecDeque<Event>,
    ) -> Progress {
        let count = left.min(input.len());
        let pending = self.pending.get_mut(&cookie).ok_or(ProtocolError::Cookie(cookie))?;
        let Kind::Read { data, .. } = &mut pending.kind else { return Err(ProtocolError::Cookie(cookie)) };
        data[at..at + count].copy_from_slice(&input[..count]);
        *input = &input[count..];
        if count < left {
            self.state = State::Data { cookie, at: at + count, left: left - count, done };
            return Ok(());
        }
        self.finish_chunk(cookie, done, events)
    }

    fn on_chunk_payload(&mut self, header: ChunkHeader, bytes: &[u8]) -> Progress {
        let invalid = ProtocolError::Chunk { kind: header.kind, len: header.len };
        let mut reader = Reader(bytes);
        match header.kind {
            chunk::OFFSET_HOLE => {
                let offset = reader.u64().ok_or(invalid)?;
                let len = reader.u32().ok_or(invalid)?;
                // The buffer is already zeroed.
                self.record_range(header, offset, u64::from(len))?;
                Ok(())
            }
            chunk::BLOCK_STATUS | chunk::BLOCK_STATUS_EXT => {
                self.parse_extents(header, reader).ok_or(invalid)
            }
            _ => {
                let errno = Errno::from_code(reader.u32().ok_or(invalid)?);
                let pending = self.pending.get_mut(&header.cookie).ok_or(invalid)?;
                pending.error.get_or_insert(errno);
                Ok(())
            }
        }
    }

    /// Stores the descriptors of a block status chunk. Returns `None` if the chunk is malformed or unexpected.
    fn parse_extents(&mut self, header: ChunkHeader, mut reader: Reader<'_>) -> Option<()> {
        let extended = header.kind == chunk::BLOCK_STATUS_EXT;
        let pending = self.pending.get_mut(&header.cookie)?;
        let Kind::Status { extents } = &mut pending.kind else { return None };
        if Some(reader.u32()?) != self.context || !extents.is_empty() {
            return None;
        }
        let count = if extended { Some(reader.u32()?) } else { None };
        while !reader.is_empty() {
            let (len, flags) = if extended {
                (reader.u64()?, reader.u64()?)
            } else {
                (u64::from(reader.u32()?), u64::from(reader.u32()?))
            };
            if len == 0 {
                return None;
            }
            extents.push(Extent { len, flags });
        }

        if count.is_some_and(|count| count as usize != extents.len()) {
            return None;
        }
        Some(())
    }

    fn finish_chunk(&mut self, cookie: u64, done: bool, events: &mut VecDeque<Event>) -> Progress {
        self.state = State::Magic;
        if done { self.complete(cookie, events) } else { Ok(()) }
    }

    fn complete(&mut self, cookie: u64, events: &mut VecDeque<Event>) -> Progress {
        let pending = self.pending.remove(&cookie).ok_or(ProtocolError::Cookie(cookie))?;
        let result = match (pending.error, pending.kind) {
            (Some(errno), _) => Err(errno),
            (None, Kind::Plain) => Ok(Outcome::Done),
            (None, Kind::Read { data, received }) => {
                if received.iter().map(|&(from, to)| to - from).sum::<usize>() != data.len() {
                    return Err(ProtocolError::Incomplete(cookie));
                }
                Ok(Outcome::Read(data))
            }
            (None, Kind::Status { extents }) if !extents.is_empty() => Ok(Outcome::Status(extents)),
            (None, Kind::Status { .. }) => return Err(ProtocolError::Incomplete(cookie)),
        };
        events.push_back(Event::Completed { cookie, result });
        Ok(())
    }
}
