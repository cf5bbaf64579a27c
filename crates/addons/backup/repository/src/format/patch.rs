//! Patches, which store a small change without the rest of its chunk.
//!
//! An entry of a page has at most one patch, which holds all blocks that have changed since the chunk was last stored
//! whole. Reading an entry therefore takes at most two requests, however many backups came before.
//!
//! A patch begins with the hash of the content that it produces. Its own ID thus identifies that content too, and a
//! patch that lacks a changed block is found to be corrupt instead of returning old data.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::index::Ref;
use super::seal::{Domain, Keys};
use crate::backup::is_zero;
use crate::{Error, Geometry, Result, to_usize};

/// The number of blocks in a chunk. By default a block has 4 KiB, like that of a volume.
const BLOCKS: usize = 256;
const HASH_SIZE: usize = 32;
const MASK_SIZE: usize = BLOCKS / 8;

/// A set of the blocks of one chunk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Mask([u8; MASK_SIZE]);

impl Mask {
    pub const ALL: Self = Self([u8::MAX; MASK_SIZE]);

    /// For each chunk of the byte range `range`, which begins with a chunk, the blocks that any of `parts` overlaps.
    pub fn of_chunks(geometry: Geometry, range: &Range<u64>, parts: &[Range<u64>]) -> Vec<Self> {
        let block_size = geometry.chunk_size / BLOCKS as u64;
        let mut masks =
            vec![Self::default(); to_usize((range.end - range.start).div_ceil(geometry.chunk_size))];
        for part in parts {
            let [start, end] =
                [part.start, part.end].map(|offset| offset.clamp(range.start, range.end) - range.start);
            if start >= end {
                continue;
            }
            let mut blocks = to_usize(start / block_size)..to_usize(end.div_ceil(block_size));
            while !blocks.is_empty() {
                let mask = &mut masks[blocks.start / BLOCKS];
                let block = blocks.start % BLOCKS;
                if block == 0 && blocks.len() >= BLOCKS {
                    *mask = Self::ALL;
                    blocks.start += BLOCKS;
                } else {
                    mask.0[block / 8] |= 1 << (block % 8);
                    blocks.start += 1;
                }
            }
        }
        masks
    }

    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    fn count(self) -> usize {
        self.0.iter().map(|byte| byte.count_ones() as usize).sum()
    }

    fn union(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index] | other.0[index]))
    }

    /// The byte ranges of the blocks, with neighbours joined.
    fn ranges(self, chunk_size: usize) -> Vec<Range<usize>> {
        let block_size = chunk_size / BLOCKS;
        let mut ranges: Vec<Range<usize>> = Vec::new();
        for block in (0..BLOCKS).filter(|block| self.0[block / 8] & (1 << (block % 8)) != 0) {
            let start = block * block_size;
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end += block_size,
                _ => ranges.push(start..start + block_size),
            }
        }
        ranges
    }
}

/// The description of a patch in a page.
#[derive(Debug, PartialEq, Eq)]
pub struct Patch {
    /// A patch is stored, moved and deleted exactly like a packed chunk.
    pub object: Ref,
    blocks: Mask,
    /// The number of unchanged blocks that the successive patches of this chunk have uploaded again.
    repeated: u16,
}

/// The content of the patch that holds `blocks` of `data`. `id` is the hash of `data`.
fn patch_content(id: [u8; 32], data: &[u8], blocks: Mask) -> Bytes {
    let mut parts = vec![&id[..], &blocks.0[..]];
    parts.extend(blocks.ranges(data.len()).into_iter().map(|range| &data[range]));
    parts.concat().into()
}

impl Patch {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.repeated.to_le_bytes());
        out.extend_from_slice(&self.object.id);
        out.extend_from_slice(&self.blocks.0);
    }

    /// Also returns the bytes that follow the description.
    pub fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (repeated, rest) = bytes.split_first_chunk()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (blocks, rest) = rest.split_first_chunk()?;
        let patch =
            Self { object: Ref::packed(*id), blocks: Mask(*blocks), repeated: u16::from_le_bytes(*repeated) };
        (!patch.object.is_zero()).then_some((patch, rest))
    }

    /// Returns the content of this patch, if the patch produces `data`. `id` is the hash of `data`.
    pub fn recreate(&self, keys: &Keys, id: [u8; 32], data: &[u8]) -> Option<Bytes> {
        Some(patch_content(id, data, self.blocks))
            .filter(|content| keys.hash(Domain::Chunk, content) == self.object.id)
    }

    /// Divides the patch's content into runs of blocks, each with its byte offset in the chunk.
    pub fn pieces(&self, geometry: Geometry, content: &Bytes) -> Result<Vec<(usize, Bytes)>> {
        let chunk_size = to_usize(geometry.chunk_size);
        let header = HASH_SIZE + MASK_SIZE;
        let length = header + self.blocks.count() * (chunk_size / BLOCKS);
        if content.len() != length || content[HASH_SIZE..header] != self.blocks.0 {
            return Err(Error::corrupt(&self.object.name()));
        }
        let mut rest = content.slice(header..);
        let ranges = self.blocks.ranges(chunk_size);
        Ok(ranges.into_iter().map(|range| (range.start, rest.split_to(range.len()))).collect())
    }
}

/// The objects that hold one chunk of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageEntry {
    /// The chunk as it was last stored whole. A zero reference has no patch.
    pub chunk: Ref,
    pub patch: Option<Arc<Patch>>,
}

impl PageEntry {
    pub const ZERO: Self = Self::whole(Ref::ZERO);

    pub const fn whole(chunk: Ref) -> Self {
        Self { chunk, patch: None }
    }

    pub fn is_zero(&self) -> bool {
        self.chunk.is_zero()
    }

    /// The chunk unless it is zero, and then the patch if there is one.
    pub fn objects(&self) -> impl Iterator<Item = Ref> + use<> {
        let chunk = (!self.is_zero()).then_some(self.chunk);
        chunk.into_iter().chain(self.patch.as_ref().map(|patch| patch.object))
    }

    /// The object whose ID determines the content. Entries with different IDs may still have the same content.
    pub fn identity(&self) -> Ref {
        self.patch.as_ref().map_or(self.chunk, |patch| patch.object)
    }

    /// Whether the entry stands for `data`, whose hash is `id`. A zero entry has no hash, so it never does.
    pub fn describes(&self, keys: &Keys, id: [u8; 32], data: &[u8]) -> bool {
        match &self.patch {
            Some(patch) => patch.recreate(keys, id, data).is_some(),
            None => self.chunk.id == id,
        }
    }

    fn patched_blocks(&self) -> Mask {
        self.patch.as_ref().map_or_else(Mask::default, |patch| patch.blocks)
    }

    /// Returns this entry's patch, if writing only its blocks turns the content of `old` into that of this entry.
    pub fn patch_over(&self, old: &Self) -> Option<Arc<Patch>> {
        let patch = self.patch.clone()?;
        let covers_old = patch.blocks.union(old.patched_blocks()) == patch.blocks;
        (self.chunk.id == old.chunk.id && covers_old).then_some(patch)
    }

    /// Returns the entry for `data`, which has the hash `id` and differs from this entry only in the blocks `changed`,
    /// and the content of its patch. Returns `None` if it is cheaper to store `data` whole.
    pub fn patched(&self, keys: &Keys, id: [u8; 32], data: &[u8], changed: Mask) -> Option<(Self, Bytes)> {
        if self.is_zero() {
            return None;
        }
        // Blocks of zeros cost nothing after compression.
        let whole_cost = data.chunks(data.len() / BLOCKS).filter(|block| !is_zero(block)).count();
        let blocks = self.patched_blocks().union(changed);
        let earlier = self.patch.as_ref().map_or(0, |patch| usize::from(patch.repeated));
        let repeated = earlier + blocks.count() - changed.count();
        // Each patch repeats the blocks of its predecessor. Starting afresh once that has cost as much as the whole
        // chunk gives the lowest total for changes at random places, and never rewrites a chunk for one hot block.
        if 2 * blocks.count() > whole_cost || repeated >= whole_cost {
            return None;
        }
        let content = patch_content(id, data, blocks);
        let patch = Patch {
            object: Ref::packed(keys.hash(Domain::Chunk, &content)),
            blocks,
            repeated: u16::try_from(repeated).expect("it is below the number of blocks"),
        };
        Some((Self { chunk: self.chunk, patch: Some(Arc::new(patch)) }, content))
    }

    /// Builds the content of an entry that is not zero. `parts` are the contents of [`PageEntry::objects`].
    pub fn assemble(&self, keys: &Keys, geometry: Geometry, parts: Vec<Bytes>) -> Result<Bytes> {
        let mut parts = parts.into_iter();
        let chunk = parts.next().expect("the caller has read the chunk");
        if chunk.len() as u64 != geometry.chunk_size {
            return Err(Error::corrupt(&self.chunk.name()));
        }
        let Some(patch) = &self.patch else { return Ok(chunk) };
        let content = parts.next().expect("the caller has read the patch");
        let mut data = Vec::from(chunk);
        for (offset, piece) in patch.pieces(geometry, &content)? {
            data[offset..][..piece.len()].copy_from_slice(&piece);
        }
        if keys.hash(Domain::Chunk, &data) != content[..HASH_SIZE] {
            return Err(Error::corrupt(&patch.object.name()));
        }
        Ok(data.into())
    }
}
