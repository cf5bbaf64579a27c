//! Block ranges and volume geometry: the mapping from byte offsets to chunks, extents and blocks.

use crate::ids::ChunkIndex;
use crate::limits::{
    BLOCK, BLOCKS_PER_EXTENT, CHUNK_BLOCKS_MAX, CHUNK_SHIFT_MAX, CHUNK_SHIFT_MIN, VOLUME_SIZE_MAX,
};
use serde::{Deserialize, Serialize};

/// Consecutive blocks within one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct BlockRange {
    /// The index of the first block within the chunk.
    pub first: u32,
    /// The number of blocks, at least 1.
    pub count: u32,
}
impl BlockRange {
    /// Returns the range of `count` blocks that starts at `first`, without validating it.
    pub const fn new(first: u32, count: u32) -> BlockRange {
        BlockRange { first, count }
    }
    /// Returns the index after the last block.
    pub const fn end(self) -> u32 {
        self.first + self.count
    }
    /// Returns whether the range is non-empty and fits in the largest chunk. Check this for every range
    /// received from a peer.
    pub const fn is_valid(self) -> bool {
        match self.first.checked_add(self.count) {
            Some(end) => self.count > 0 && end <= CHUNK_BLOCKS_MAX,
            None => false,
        }
    }
    /// Returns whether the two ranges have a block in common.
    pub const fn overlaps(self, other: BlockRange) -> bool {
        self.first < other.end() && other.first < self.end()
    }
    /// Returns the index, within the chunk, of the extent that contains the first block.
    pub const fn extent(self) -> u32 {
        self.first / BLOCKS_PER_EXTENT
    }
    /// Returns whether the range is non-empty and lies within one extent.
    pub const fn in_one_extent(self) -> bool {
        self.count > 0 && self.extent() == (self.end() - 1) / BLOCKS_PER_EXTENT
    }
}

/// The size of a volume and of its chunks.
///
/// ```
/// use proto::{ChunkIndex, Geometry};
///
/// let geometry = Geometry { size: 1 << 30, chunk_shift: 28 };
/// assert_eq!(geometry.chunks(), 4);
/// assert_eq!(geometry.locate((256 << 20) + 8192), (ChunkIndex(1), 2));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Geometry {
    /// The volume's size in bytes, a multiple of 512. If the last block is partial, the rest of it holds
    /// zeroes.
    pub size: u64,
    /// The base-2 logarithm of the chunk size in bytes, from 24 to 32.
    pub chunk_shift: u8,
}
impl Geometry {
    /// Returns whether the chunk size is supported and the volume is not too large. Check this for every
    /// geometry received from a peer.
    pub const fn is_valid(self) -> bool {
        self.chunk_shift >= CHUNK_SHIFT_MIN
            && self.chunk_shift <= CHUNK_SHIFT_MAX
            && self.size <= VOLUME_SIZE_MAX
    }
    /// Returns the size of a chunk in bytes.
    pub const fn chunk_bytes(self) -> u64 {
        1 << self.chunk_shift
    }
    /// Returns the size of a chunk in blocks.
    #[expect(clippy::cast_possible_truncation, reason = "a chunk is at most 4 GiB: 2^20 blocks")]
    pub const fn chunk_blocks(self) -> u32 {
        (self.chunk_bytes() / BLOCK as u64) as u32
    }
    /// Returns the number of chunks. The last one may extend beyond the end of the volume.
    #[expect(clippy::cast_possible_truncation, reason = "16 TiB in chunks of 16 MiB are 2^20")]
    pub const fn chunks(self) -> u32 {
        self.size.div_ceil(self.chunk_bytes()) as u32
    }
    /// Returns the chunk that contains a byte offset, and the block's index within that chunk.
    #[expect(clippy::cast_possible_truncation, reason = "bounded by chunks() and chunk_blocks()")]
    pub const fn locate(self, offset: u64) -> (ChunkIndex, u32) {
        let chunk = (offset >> self.chunk_shift) as u32;
        let block = ((offset & (self.chunk_bytes() - 1)) / BLOCK as u64) as u32;
        (ChunkIndex(chunk), block)
    }
    /// Returns the byte offset in the volume at which a block starts.
    pub const fn offset(self, chunk: ChunkIndex, block: u32) -> u64 {
        ((chunk.0 as u64) << self.chunk_shift) + block as u64 * BLOCK as u64
    }
}
