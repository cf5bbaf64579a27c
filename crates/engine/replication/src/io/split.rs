//! Splits a byte range into pieces, each of which becomes one operation.
//!
//! A guest addresses bytes of the volume. Replicas store *blocks* of 4 KiB, allocate them in *extents* of
//! 64 KiB, and each hold one *chunk*, 256 MiB by default. Every piece lies within one chunk, and a piece that
//! writes data lies within one extent. A [`Splitter`] produces the pieces on demand, because a discard can
//! cover a whole volume.

use proto::limits::{BLOCK, CHUNK_SHIFT_MIN, EXTENT};
use proto::{BlockRange, ChunkIndex, Generation, Geometry};
use std::ops::Range;

/// A range of blocks, and the chunk that it lies in.
pub(crate) type ChunkRange = (ChunkIndex, BlockRange);

/// The purpose of a piece, which determines how large it may be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PieceKind {
    Read,
    Write,
    /// Zeroes whole blocks.
    Zero,
    /// Zeroes part of one block, which takes a read-modify-write.
    ZeroEdge,
    /// Queries which blocks hold data.
    Map,
    /// Maps the blocks that changed after this generation.
    Changes(Generation),
    /// Compares the replicas.
    Verify,
}

/// A range of bytes within one chunk, and the blocks that it touches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Piece {
    pub kind: PieceKind,
    pub chunk: ChunkIndex,
    pub range: BlockRange,
    /// The byte offset within the volume.
    pub start: u64,
    /// The length in bytes.
    pub len: u64,
}

impl Piece {
    /// A piece that covers whole blocks.
    pub fn of_blocks(geometry: Geometry, kind: PieceKind, chunk: ChunkIndex, range: BlockRange) -> Piece {
        let start = geometry.offset(chunk, range.first);
        let len = u64::from(range.count) * BLOCK as u64;
        Piece { kind, chunk, range, start, len }
    }

    pub fn bytes(&self) -> Range<u64> {
        self.start..self.start + self.len
    }

    /// The number of bytes of the first block that precede the piece.
    pub fn head(&self) -> usize {
        to_usize(self.start % BLOCK as u64)
    }

    /// The number of bytes of the last block that follow the piece.
    pub fn tail(&self) -> usize {
        let in_last_block = to_usize((self.start + self.len) % BLOCK as u64);
        if in_last_block == 0 { 0 } else { BLOCK - in_last_block }
    }
}

/// The blocks that a non-empty byte range within one chunk touches.
pub(crate) fn blocks_of(geometry: Geometry, bytes: Range<u64>) -> ChunkRange {
    let (chunk, first) = geometry.locate(bytes.start);
    let (_, last) = geometry.locate(bytes.end - 1);
    (chunk, BlockRange::new(first, last - first + 1))
}

/// Splits a non-empty range at every multiple of `unit` blocks.
pub(crate) fn split_at_multiples(range: BlockRange, unit: u32) -> impl Iterator<Item = BlockRange> {
    (range.first / unit..range.end().div_ceil(unit)).map(move |index| {
        let first = range.first.max(index * unit);
        BlockRange::new(first, range.end().min((index + 1) * unit) - first)
    })
}

pub(crate) fn to_usize(value: u64) -> usize {
    usize::try_from(value).expect("usize has 64 bits")
}

/// The largest pieces, in bytes. Each is a power of two no larger than the smallest chunk, so no piece spans
/// two chunks.
const READ_MAX: u64 = 1 << 20;
const ZERO_MAX: u64 = 1 << 24;
const VERIFY_MAX: u64 = 1 << 20;
const _: () = assert!(READ_MAX <= proto::limits::FRAME_PAYLOAD_MAX as u64);
const _: () = assert!(ZERO_MAX <= 1 << CHUNK_SHIFT_MIN);
/// The largest piece of a block status request in bytes, unless the chunks are smaller. Backups and exports
/// ask for the status of whole volumes, and each piece costs a message.
const MAP_MAX: u64 = 1 << 28;

/// Yields the pieces of a range in order, on demand.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Splitter {
    kind: PieceKind,
    next: u64,
    end: u64,
}

impl Splitter {
    pub fn new(kind: PieceKind, start: u64, len: u64) -> Splitter {
        Splitter { kind, next: start, end: start + len }
    }

    /// Splits a discard, which covers only the blocks entirely within the range. There may be none.
    pub fn whole_blocks(start: u64, len: u64) -> Splitter {
        let end = (start + len) / BLOCK as u64 * BLOCK as u64;
        let next = start.next_multiple_of(BLOCK as u64).min(end);
        Splitter { kind: PieceKind::Zero, next, end }
    }

    pub fn is_done(&self) -> bool {
        self.next >= self.end
    }

    /// The byte offset at which the next piece begins.
    pub fn position(&self) -> u64 {
        self.next
    }

    /// Returns the next piece, which is as large as its kind allows.
    pub fn next(&mut self, geometry: Geometry) -> Option<Piece> {
        if self.is_done() {
            return None;
        }

        let block = BLOCK as u64;
        let extent = EXTENT as u64;
        let start = self.next;
        let next_boundary = |unit: u64| ((start / unit + 1) * unit).min(self.end);

        let (kind, stop) = match self.kind {
            // A zero write is divided into a partial block, blocks up to an extent's boundary, whole extents,
            // and the same in reverse.
            PieceKind::Zero if !start.is_multiple_of(block) || self.end - start < block => {
                (PieceKind::ZeroEdge, next_boundary(block))
            }
            // Whole extents get pieces of their own, because zeroing them needs no space.
            PieceKind::Zero if !start.is_multiple_of(extent) || self.end - start < extent => {
                (PieceKind::Zero, next_boundary(extent) / block * block)
            }
            PieceKind::Zero => (PieceKind::Zero, next_boundary(ZERO_MAX) / extent * extent),
            PieceKind::Write => (self.kind, next_boundary(EXTENT as u64)),
            PieceKind::Read => (self.kind, next_boundary(READ_MAX)),
            PieceKind::Map | PieceKind::Changes(_) => {
                (self.kind, next_boundary(MAP_MAX.min(1 << geometry.chunk_shift)))
            }
            PieceKind::Verify => (self.kind, next_boundary(VERIFY_MAX)),
            PieceKind::ZeroEdge => unreachable!("a splitter is never created for ZeroEdge"),
        };

        self.next = stop;
        let (chunk, range) = blocks_of(geometry, start..stop);
        Some(Piece { kind, chunk, range, start, len: stop - start })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_pieces(mut splitter: Splitter) -> Vec<Piece> {
        let geometry = Geometry { size: 64 << 20, chunk_shift: 24 };
        std::iter::from_fn(|| splitter.next(geometry)).collect()
    }

    #[test]
    fn a_write_is_split_at_extent_boundaries() {
        let pieces = all_pieces(Splitter::new(PieceKind::Write, (16 << 20) - 512, 65536 + 1024));
        assert_eq!(pieces.len(), 3);
        assert_eq!((pieces[0].chunk.0, pieces[0].range, pieces[0].len), (0, BlockRange::new(4095, 1), 512));
        assert_eq!((pieces[0].head(), pieces[0].tail()), (3584, 0));
        assert_eq!((pieces[1].chunk.0, pieces[1].range, pieces[1].len), (1, BlockRange::new(0, 16), 65536));
        assert_eq!((pieces[2].range, pieces[2].len), (BlockRange::new(16, 1), 512));
        assert_eq!((pieces[2].head(), pieces[2].tail()), (0, 3584));
    }

    #[test]
    fn zeroes_cover_partial_blocks_and_discards_skip_them() {
        let pieces = all_pieces(Splitter::new(PieceKind::Zero, 512, 3 * 4096));
        let kinds: Vec<_> = pieces.iter().map(|piece| (piece.kind, piece.range)).collect();
        assert_eq!(
            kinds,
            [
                (PieceKind::ZeroEdge, BlockRange::new(0, 1)),
                (PieceKind::Zero, BlockRange::new(1, 2)),
                (PieceKind::ZeroEdge, BlockRange::new(3, 1)),
            ]
        );
        let pieces = all_pieces(Splitter::whole_blocks(512, 3 * 4096));
        assert_eq!(pieces.len(), 1);
        assert_eq!(pieces[0].range, BlockRange::new(1, 2));
        assert!(Splitter::whole_blocks(512, 4096).is_done());
    }

    #[test]
    fn zeroes_of_whole_extents_get_their_own_pieces() {
        let extent = EXTENT as u64;
        let pieces = all_pieces(Splitter::new(PieceKind::Zero, extent - 8192, 4 * extent + 12288));
        let blocks: Vec<_> = pieces.iter().map(|piece| (piece.range.first, piece.range.count)).collect();
        assert_eq!(blocks, [(14, 2), (16, 64), (80, 1)]);
        let pieces = all_pieces(Splitter::new(PieceKind::Zero, (16 << 20) - extent, 2 * extent));
        let blocks: Vec<_> = pieces.iter().map(|piece| (piece.chunk.0, piece.range.count)).collect();
        assert_eq!(blocks, [(0, 16), (1, 16)]);
    }

    #[test]
    fn the_block_status_of_a_default_chunk_is_one_piece() {
        let geometry = Geometry { size: 1 << 30, chunk_shift: proto::limits::CHUNK_SHIFT_DEFAULT };
        for kind in [PieceKind::Map, PieceKind::Changes(Generation(1))] {
            let mut splitter = Splitter::new(kind, 0, geometry.size);
            assert_eq!(std::iter::from_fn(|| splitter.next(geometry)).count(), 4);
        }
    }

    #[test]
    fn no_piece_spans_two_chunks() {
        for kind in [PieceKind::Read, PieceKind::Zero, PieceKind::Map, PieceKind::Verify] {
            let pieces = all_pieces(Splitter::new(kind, 4096, (33 << 20) - 4096));
            assert_eq!(pieces.iter().map(|piece| piece.len).sum::<u64>(), (33 << 20) - 4096);
            assert!(pieces.iter().all(|piece| piece.range.end() <= 4096));
        }
    }
}
