//! The blocks that the cache handles: in a replica's reply, in an entry, and in the reply that the cache builds.
//!
//! The read cache keeps the blocks of snapshots that it has read from other nodes, in *extents* of 16 blocks (64 KiB).
//! It splits each reply into [`Extent`]s, stores them as entries, and collects the answer to a read in an [`Assembly`].
//!
//! An entry describes the 16 blocks of one extent in order. Each begins with a byte for its state, and a data block
//! continues with its checksum and its bytes. Entries pass between nodes through Redis, so a change of this format
//! needs a new [`FORMAT`].

use proto::bugs::Bug;
use proto::checksum::Checksum;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::{BlockState, Reply, Run};
use proto::{BlockRange, ClusterId, Generation, PageBuf, Payload, Version};
use std::ops::Range;

/// Begins the name of every shared entry.
pub(super) const FORMAT: &[u8] = b"extent/1";
/// The length of the longest value in the shared cache, in bytes.
pub const SHARED_VALUE_MAX: usize = BLOCKS_PER_EXTENT as usize * (1 + size_of::<u32>() + BLOCK);

/// The cached state of a block of a snapshot. A bad block is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Block<'a> {
    Unknown,
    /// The block was never written. In a clone, the reader then reads the parent.
    Absent,
    /// The block reads as zeroes.
    Zero,
    Data(Checksum, &'a [u8]),
}

/// Returns the indexes of the extents that a range touches.
pub(super) fn extents_of(range: BlockRange) -> Range<u32> {
    range.extent()..range.end().div_ceil(BLOCKS_PER_EXTENT)
}

/// Returns the blocks of consecutive extents.
pub(super) fn blocks_of(extents: Range<u32>) -> BlockRange {
    BlockRange::new(extents.start * BLOCKS_PER_EXTENT, (extents.end - extents.start) * BLOCKS_PER_EXTENT)
}

/// Returns the blocks that lie in both ranges.
pub(super) fn common(left: BlockRange, right: BlockRange) -> Range<u32> {
    left.first.max(right.first)..left.end().min(right.end())
}

/// Splits a reply to a read of `range` into its extents. Returns `None` unless it has data that covers the range. The
/// link has verified the checksums.
pub(super) fn split_reply(range: BlockRange, reply: &Reply) -> Option<Vec<Extent<'_>>> {
    let Reply::ReadDone { runs, checksums, payload } = reply else { return None };
    if runs.iter().map(|run| u64::from(run.count)).sum::<u64>() != u64::from(range.count) {
        return None;
    }

    // The payload and the checksums cover only the blocks that have data.
    let mut data = checksums.iter().zip(payload.bytes().as_chunks::<BLOCK>().0);
    let mut extents = Vec::from_iter(extents_of(range).map(Extent::unknown));
    let states = runs.iter().flat_map(|run| (0..run.count).map(|_| run.state));
    for (number, state) in (range.first..).zip(states) {
        let extent = &mut extents[(number / BLOCKS_PER_EXTENT - range.extent()) as usize];
        extent.blocks[(number % BLOCKS_PER_EXTENT) as usize] = match state {
            BlockState::Bad if Bug::CacheKeepsBadBlock.fires() => Block::Absent,
            // A bad block is not cached, so that the reader gets it from the replica and then tries another one.
            BlockState::Bad => Block::Unknown,
            BlockState::Absent => Block::Absent,
            BlockState::Zero => Block::Zero,
            BlockState::Data => data.next().map(|(checksum, bytes)| Block::Data(*checksum, bytes))?,
        };
    }
    Some(extents)
}

/// The known blocks of one extent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Extent<'a> {
    /// Its index within the chunk.
    pub index: u32,
    blocks: [Block<'a>; BLOCKS_PER_EXTENT as usize],
}

impl<'a> Extent<'a> {
    fn unknown(index: u32) -> Extent<'a> {
        Extent { index, blocks: [Block::Unknown; BLOCKS_PER_EXTENT as usize] }
    }

    /// Parses an entry. Returns `None` if it is malformed.
    pub fn decode(index: u32, mut entry: &'a [u8]) -> Option<Extent<'a>> {
        let mut extent = Extent::unknown(index);
        for block in &mut extent.blocks {
            *block = match entry.split_off_first()? {
                0 => Block::Unknown,
                1 => Block::Absent,
                2 => Block::Zero,
                3 => {
                    let (checksum, bytes) =
                        entry.split_off(..size_of::<u32>() + BLOCK)?.split_first_chunk()?;
                    Block::Data(Checksum(u32::from_le_bytes(*checksum)), bytes)
                }
                _ => return None,
            };
        }
        entry.is_empty().then_some(extent)
    }

    pub fn encode(&self) -> Vec<u8> {
        let data = self.blocks.iter().filter(|block| matches!(block, Block::Data(..))).count();
        let mut entry = Vec::with_capacity(self.blocks.len() + data * (size_of::<u32>() + BLOCK));
        for block in self.blocks {
            match block {
                Block::Unknown => entry.push(0),
                Block::Absent => entry.push(1),
                Block::Zero => entry.push(2),
                Block::Data(checksum, bytes) => {
                    entry.push(3);
                    entry.extend_from_slice(&checksum.0.to_le_bytes());
                    entry.extend_from_slice(bytes);
                }
            }
        }
        entry
    }

    /// Returns this extent, with its unknown blocks taken from `other`.
    pub fn or(&self, other: &Extent<'a>) -> Extent<'a> {
        let pick = |i: usize| {
            if matches!(self.blocks[i], Block::Unknown) { other.blocks[i] } else { self.blocks[i] }
        };
        Extent { index: self.index, blocks: std::array::from_fn(pick) }
    }

    pub fn range(&self) -> BlockRange {
        blocks_of(self.index..self.index + 1)
    }

    pub fn is_complete(&self) -> bool {
        !self.blocks.iter().any(|block| matches!(block, Block::Unknown))
    }

    /// Returns whether the data blocks within `range` match their checksums.
    pub fn is_intact(&self, cluster: ClusterId, range: BlockRange) -> bool {
        self.within(range).all(|(_, block)| match block {
            Block::Data(checksum, bytes) => Checksum::of(cluster, bytes) == checksum,
            _ => true,
        })
    }

    /// Returns the blocks within `range`, each with its position in that range.
    fn within(&self, range: BlockRange) -> impl Iterator<Item = (usize, Block<'a>)> {
        common(self.range(), range).map(move |number| {
            ((number - range.first) as usize, self.blocks[(number % BLOCKS_PER_EXTENT) as usize])
        })
    }
}

/// A reply that is being collected. It has its own copy of the data, so entries may be evicted meanwhile.
pub(super) struct Assembly {
    range: BlockRange,
    /// The state of each block that has been collected, and its checksum if it has data.
    states: Vec<Option<(BlockState, Checksum)>>,
    /// Has a place for each block of the range.
    buffer: PageBuf,
}

impl Assembly {
    pub fn new(range: BlockRange) -> Assembly {
        let count = range.count as usize;
        Assembly { range, states: vec![None; count], buffer: PageBuf::for_overwrite(count) }
    }

    pub fn range(&self) -> BlockRange {
        self.range
    }

    /// Returns for each block whether it has yet to be collected.
    pub fn missing(&self) -> Vec<bool> {
        self.states.iter().map(Option::is_none).collect()
    }

    /// Takes the blocks that it needs from `extent`.
    pub fn fill(&mut self, extent: &Extent) {
        for (position, block) in extent.within(self.range) {
            self.states[position] = match block {
                Block::Unknown => continue,
                Block::Absent => Some((BlockState::Absent, Checksum::default())),
                Block::Zero => Some((BlockState::Zero, Checksum::default())),
                Block::Data(checksum, bytes) => {
                    self.buffer.bytes_mut()[position * BLOCK..][..BLOCK].copy_from_slice(bytes);
                    Some((BlockState::Data, checksum))
                }
            };
        }
    }

    /// Returns the reply, or `None` if a block is missing. It has no versions, which readers of snapshots ignore.
    pub fn finish(mut self) -> Option<Reply> {
        let mut runs = Vec::<Run>::new();
        let mut checksums = Vec::new();
        for (position, collected) in self.states.into_iter().enumerate() {
            let (state, checksum) = collected?;
            match runs.last_mut() {
                Some(run) if run.state == state => run.count += 1,
                _ => runs.push(Run { count: 1, state, version: Version::ZERO, generation: Generation(0) }),
            }
            if state == BlockState::Data {
                // The payload has only the data blocks, without gaps.
                if checksums.len() < position {
                    let block = position * BLOCK..(position + 1) * BLOCK;
                    self.buffer.bytes_mut().copy_within(block, checksums.len() * BLOCK);
                }
                checksums.push(checksum);
            }
        }

        let payload = match checksums.len() {
            0 => Payload::empty(),
            count => self.buffer.freeze().slice(0, count),
        };
        Some(Reply::ReadDone { runs, checksums, payload })
    }
}
