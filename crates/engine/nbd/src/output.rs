//! The queue of bytes to send to the peer.
//!
//! The NBD server and client encode their messages into an [`Output`], and their caller takes the [`Piece`]s from it
//! when the socket is writable.
//!
//! Headers and small payloads are copied into one buffer. Large payloads are queued by reference, so that the
//! I/O layer can send them without copying.

use proto::Payload;
use proto::limits::BLOCK;
use std::collections::VecDeque;

/// Payloads up to this many bytes are copied after their header, which is cheaper than a separate piece.
const INLINE_MAX: usize = 32 << 10;
/// The most recycled buffers that are kept. Several buffers are in use while the client reads slowly.
const SPARES_MAX: usize = 4;
/// The capacity in bytes that a recycled buffer may keep, which holds the replies to 64 reads of 4 KiB. A long read of
/// scattered blocks is copied whole, and an idle connection would otherwise keep that memory until it closes.
const SPARE_CAPACITY_MAX: usize = 272 << 10;

/// One piece of the outgoing byte stream. Pieces must be sent in order.
#[derive(Debug)]
pub enum Piece {
    /// Headers and small payloads.
    Bytes(Vec<u8>),
    /// A part of a shared payload.
    Data {
        /// The buffer that contains the data.
        payload: Payload,
        /// The offset of the data in the buffer, in bytes.
        skip: usize,
        /// The length in bytes.
        len: usize,
    },
    /// A run of zero bytes.
    Zeroes {
        /// The length in bytes.
        len: usize,
    },
}

impl Piece {
    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        match self {
            Piece::Bytes(bytes) => bytes.len(),
            Piece::Data { len, .. } | Piece::Zeroes { len } => *len,
        }
    }

    /// Returns whether the piece has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends a copy of the piece's bytes to `out`.
    pub fn append_to(&self, out: &mut Vec<u8>) {
        match self {
            Piece::Bytes(bytes) => out.extend_from_slice(bytes),
            Piece::Data { payload, skip, len } => out.extend_from_slice(&payload.bytes()[*skip..skip + len]),
            Piece::Zeroes { len } => out.resize(out.len() + len, 0),
        }
    }
}

#[derive(Default)]
pub(crate) struct Output {
    queue: VecDeque<Piece>,
    /// The buffer that is being filled. It follows everything in `queue`.
    tail: Vec<u8>,
    /// Recycled buffers, each of which can become the next `tail`.
    spare: Vec<Vec<u8>>,
    bytes: usize,
}

impl Output {
    /// Returns the number of bytes that `poll` has not returned yet.
    pub fn len(&self) -> usize {
        self.bytes
    }

    pub fn put(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        self.bytes += bytes.len();
    }

    pub fn u16(&mut self, value: u16) {
        self.put(&value.to_be_bytes());
    }

    pub fn u32(&mut self, value: u32) {
        self.put(&value.to_be_bytes());
    }

    pub fn u64(&mut self, value: u64) {
        self.put(&value.to_be_bytes());
    }

    pub fn zeroes(&mut self, len: usize) {
        if len <= BLOCK {
            self.tail.resize(self.tail.len() + len, 0);
            self.bytes += len;
        } else {
            self.push(Piece::Zeroes { len });
        }
    }

    pub fn data(&mut self, payload: Payload, skip: usize, len: usize) {
        assert!(skip + len <= payload.len(), "data range exceeds the payload");
        if len <= INLINE_MAX {
            self.put(&payload.bytes()[skip..skip + len]);
        } else {
            self.push(Piece::Data { payload, skip, len });
        }
    }

    fn push(&mut self, piece: Piece) {
        self.queue_tail();
        self.bytes += piece.len();
        self.queue.push_back(piece);
    }

    /// Moves the current `tail` to the queue.
    fn queue_tail(&mut self) {
        if !self.tail.is_empty() {
            let next_tail = self.spare.pop().unwrap_or_default();
            self.queue.push_back(Piece::Bytes(std::mem::replace(&mut self.tail, next_tail)));
        }
    }

    pub fn poll(&mut self) -> Option<Piece> {
        if self.queue.is_empty() {
            self.queue_tail();
        }
        let piece = self.queue.pop_front()?;
        self.bytes -= piece.len();
        Some(piece)
    }

    /// Takes back a buffer that `poll` returned, for reuse.
    pub fn recycle(&mut self, mut buffer: Vec<u8>) {
        buffer.clear();
        if self.spare.len() < SPARES_MAX {
            buffer.shrink_to(SPARE_CAPACITY_MAX);
            self.spare.push(buffer);
        }
    }

    /// Copies all queued output to the end of `out`.
    pub fn drain_into(&mut self, out: &mut Vec<u8>) {
        while let Some(piece) = self.poll() {
            piece.append_to(out);
            if let Piece::Bytes(bytes) = piece {
                self.recycle(bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_connection_does_not_keep_the_memory_of_its_longest_replies() {
        let block = Payload::copy_of(&[7; BLOCK]);
        let mut output = Output::default();
        for _ in 0..3 {
            for _ in 0..2048 {
                output.data(block.clone(), 0, BLOCK);
            }
            let mut sent = Vec::new();
            output.drain_into(&mut sent);
            assert_eq!(sent.len(), 8 << 20);
        }

        let kept = output.tail.capacity() + output.spare.iter().map(Vec::capacity).sum::<usize>();
        assert!(kept > 0, "no buffer is reused");
        assert!(kept <= (SPARES_MAX + 1) * SPARE_CAPACITY_MAX, "{kept} bytes are kept");
    }
}
