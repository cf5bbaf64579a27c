//! Encodes replies in the simple, structured and extended formats.
//!
//! The transmission phase calls these functions when a request completes. The client has chosen the format, or
//! [`Mode`], in the handshake. A simple reply is one header with the data. The other two formats consist of *chunks*,
//! of which the last is marked as done, and can describe zeroes without sending them. The *cookie* is the client's ID
//! for the request.

use super::ReadPiece;
use super::handshake::truncate;
use crate::output::Output;
use crate::wire::{self, Errno, Mode, allocation, changed, chunk};
use proto::limits::BLOCK;
use proto::message::{BlockState, Run};

/// The maximum number of extents in one block status reply. The protocol allows 2^20.
const EXTENTS_MAX: usize = 1 << 16;

/// A block status descriptor: `len` bytes with the same state flags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Extent {
    pub len: u64,
    pub flags: u32,
}

fn simple(out: &mut Output, cookie: u64, error: u32) {
    out.u32(wire::SIMPLE_REPLY);
    out.u32(error);
    out.u64(cookie);
}

/// Writes the header of a structured or extended chunk. `offset` is the request's offset.
fn chunk(out: &mut Output, mode: Mode, done: bool, kind: u16, cookie: u64, offset: u64, len: u32) {
    out.u32(if mode == Mode::Extended { wire::EXTENDED_CHUNK } else { wire::STRUCTURED_CHUNK });
    out.u16(if done { chunk::DONE } else { 0 });
    out.u16(kind);
    out.u64(cookie);
    if mode == Mode::Extended {
        out.u64(offset);
        out.u64(u64::from(len));
    } else {
        out.u32(len);
    }
}

/// Reports the success of a request that returns no data. Structured mode still allows a simple reply here.
pub(crate) fn success(out: &mut Output, mode: Mode, cookie: u64, offset: u64) {
    if mode == Mode::Extended {
        chunk(out, mode, true, chunk::NONE, cookie, offset, 0);
    } else {
        simple(out, cookie, 0);
    }
}

/// Reports the success of a zero-length read.
pub(crate) fn empty_read(out: &mut Output, mode: Mode, cookie: u64, offset: u64) {
    if mode == Mode::Simple {
        simple(out, cookie, 0);
    } else {
        chunk(out, mode, true, chunk::NONE, cookie, offset, 0);
    }
}

/// Reports an error. The message is omitted in simple mode.
pub(crate) fn failure(out: &mut Output, mode: Mode, cookie: u64, offset: u64, errno: Errno, why: &str) {
    if mode == Mode::Simple {
        simple(out, cookie, errno.code());
        return;
    }

    let why = truncate(why).as_bytes();
    let len = u16::try_from(why.len()).expect("truncated to 4,096 bytes");
    chunk(out, mode, true, chunk::ERROR, cookie, offset, 6 + u32::from(len));
    out.u32(errno.code());
    out.u16(len);
    out.put(why);
}

/// Sends the data of a read. `pieces` must be non-empty and cover the request. With `dont_fragment`, the
/// reply is a single chunk.
pub(crate) fn read(
    out: &mut Output,
    mode: Mode,
    cookie: u64,
    offset: u64,
    dont_fragment: bool,
    pieces: &[ReadPiece],
) {
    if mode == Mode::Simple {
        simple(out, cookie, 0);
        for piece in pieces {
            piece.send(out);
        }
        return;
    }

    // Each run of zeroes or of data becomes a chunk, unless the client has asked for a single one.
    let groups = pieces.chunk_by(|a, b| dont_fragment || a.is_zero() == b.is_zero());
    let mut pieces_left = pieces.len();
    let mut position = offset;
    for group in groups {
        pieces_left -= group.len();
        let is_last = pieces_left == 0;
        let len: u32 = group.iter().map(ReadPiece::len).sum();

        if group.iter().all(ReadPiece::is_zero) {
            chunk(out, mode, is_last, chunk::OFFSET_HOLE, cookie, offset, 12);
            out.u64(position);
            out.u32(len);
        } else {
            chunk(out, mode, is_last, chunk::OFFSET_DATA, cookie, offset, 8 + len);
            out.u64(position);
            for piece in group {
                piece.send(out);
            }
        }
        position += u64::from(len);
    }
}

/// Converts runs of blocks with the same state to descriptors for `base:allocation` or, if `changes` is set, for
/// `blockd:changed:`.
///
/// The runs start `skip` bytes before the request, at a block boundary. The result covers at most `limit`
/// bytes, and has one descriptor if `only_first` is set. Zeroed blocks take no space, so they are reported as
/// holes.
pub(crate) fn extents(skip: u64, limit: u64, only_first: bool, changes: bool, runs: &[Run]) -> Vec<Extent> {
    let mut list: Vec<Extent> = Vec::new();
    let mut skip = skip;
    let mut left = limit;
    for run in runs {
        let bytes = u64::from(run.count) * BLOCK as u64;
        let skipped = skip.min(bytes);
        skip -= skipped;
        let len = (bytes - skipped).min(left);
        if len == 0 {
            continue;
        }

        let flags = match (run.state, changes) {
            (BlockState::Absent, true) | (BlockState::Data | BlockState::Bad, false) => 0,
            (_, true) => changed::CHANGED,
            (BlockState::Zero | BlockState::Absent, false) => allocation::HOLE | allocation::ZERO,
        };
        let is_full = (only_first && !list.is_empty()) || list.len() == EXTENTS_MAX;
        match list.last_mut() {
            // Without extended headers, a descriptor's length has 32 bits.
            Some(last) if last.flags == flags && last.len + len <= u64::from(u32::MAX) => last.len += len,
            _ if is_full => break,
            _ => list.push(Extent { len, flags }),
        }
        left -= len;
    }
    list
}

/// Sends the block status of the context `id`. `is_last` is set if no other context follows.
pub(crate) fn status(
    out: &mut Output,
    mode: Mode,
    cookie: u64,
    offset: u64,
    id: u32,
    is_last: bool,
    extents: &[Extent],
) {
    let count = u32::try_from(extents.len()).expect("at most EXTENTS_MAX");
    if mode == Mode::Extended {
        chunk(out, mode, is_last, chunk::BLOCK_STATUS_EXT, cookie, offset, 8 + 16 * count);
        out.u32(id);
        out.u32(count);
        for extent in extents {
            out.u64(extent.len);
            out.u64(u64::from(extent.flags));
        }
    } else {
        chunk(out, mode, is_last, chunk::BLOCK_STATUS, cookie, offset, 4 + 8 * count);
        out.u32(id);
        for extent in extents {
            out.u32(u32::try_from(extent.len).expect("merged to at most 32 bits"));
            out.u32(extent.flags);
        }
    }
}

impl ReadPiece {
    /// Returns the length in bytes.
    pub fn len(&self) -> u32 {
        match self {
            ReadPiece::Zero { bytes } => *bytes,
            ReadPiece::Data { len, .. } => *len,
        }
    }

    /// Returns whether the piece has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn is_zero(&self) -> bool {
        matches!(self, ReadPiece::Zero { .. })
    }

    fn send(&self, out: &mut Output) {
        match self {
            ReadPiece::Zero { bytes } => out.zeroes(*bytes as usize),
            ReadPiece::Data { payload, skip, len } => {
                out.data(payload.clone(), *skip as usize, *len as usize);
            }
        }
    }
}
