//! The region of a volume that a guest uses, and the stamps that identify each write.
//!
//! Every written sector carries the ID of the operation and its own address. A read thus reveals which write
//! it saw and whether the data is in the right place. The checker models the region as registers, the units
//! that must change atomically. A register is one sector in the first blocks of the region, where guests
//! issue sub-block writes, and one block elsewhere.

use history_checker::history::Span;
use history_checker::{Value, ZERO};
use proto::limits::{BLOCK, CHUNK_SHIFT_MIN, SECTOR};
use proto::{ChunkIndex, PageBuf, Payload};
use replication::{GuestOp, ReadPiece};

/// Blocks per chunk. Simulated volumes use the minimum chunk size of 16 MiB.
pub const CHUNK_BLOCKS: u64 = (1 << CHUNK_SHIFT_MIN) / BLOCK as u64;
const SECTORS: u64 = (BLOCK / SECTOR) as u64;
/// Fills the part of a payload that lies outside the written range. No read may ever return it.
const POISON: u64 = 0xdead_dead_dead_dead;

/// The region of a volume that its guest reads and writes.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// The number of the original volume from which this one descends through clones and rollbacks. Stamps
    /// contain it instead of the volume's own number, so that inherited data is valid in a clone.
    pub family: u32,
    /// The first block of the region within the volume.
    pub first: u64,
    /// The length of the region, in blocks.
    pub blocks: u64,
    /// The number of blocks at the start of the region that also receive sub-block writes.
    pub sub_block: u64,
}

/// How far the blocks of a guest's writes can be compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contents {
    /// Only the stamps are set, so that 16 blocks fit in one page.
    Empty,
    /// No block shrinks.
    Random,
    /// Each write shrinks well, a little or not at all, and some consist of all three kinds of block.
    Mixed,
}

impl Contents {
    /// Returns the number of random words after the stamp in each sector of a block.
    fn random_words(self, value: Value, block: u64) -> usize {
        const ALL: usize = SECTOR / 8 - 2;
        const CHOICES: [usize; 6] = [0, 0, 0, ALL / 4, ALL * 2 / 3, ALL];
        let pick = |salt: u64| CHOICES[(scramble(value ^ salt << 32) % 6) as usize];
        match self {
            Contents::Empty => 0,
            Contents::Random => ALL,
            Contents::Mixed if value.is_multiple_of(4) => pick(block),
            Contents::Mixed => pick(0),
        }
    }
}

/// A cheap hash whose results zstd cannot compress.
fn scramble(word: u64) -> u64 {
    let word = word.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (word ^ word >> 32).wrapping_mul(0xbf58_476d_1ce4_e5b9).rotate_left(29)
}

/// The reason why the data returned by a read is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InvalidRead {
    /// The read returned the wrong number of bytes.
    Length,
    /// This register mixes several writes, or holds data that is misplaced or was never written.
    Torn(u64),
}

impl Layout {
    /// Returns the registers of a byte range of the volume. The range must be aligned to registers.
    pub fn registers(&self, offset: u64, len: u64) -> Span {
        let at = |byte: u64| {
            let sector = byte / SECTOR as u64 - self.first * SECTORS;
            if sector < self.sub_block * SECTORS {
                sector
            } else {
                self.sub_block * SECTORS + sector / SECTORS - self.sub_block
            }
        };
        let first = at(offset);
        let end = at(offset + len);
        Span { first, count: end - first }
    }

    /// Returns the registers that lie in a chunk, if any.
    pub fn of_chunk(&self, chunk: ChunkIndex) -> Option<Span> {
        let from = (u64::from(chunk.0) * CHUNK_BLOCKS).max(self.first);
        let to = ((u64::from(chunk.0) + 1) * CHUNK_BLOCKS).min(self.first + self.blocks);
        (from < to).then(|| self.registers(from * BLOCK as u64, (to - from) * BLOCK as u64))
    }

    fn place(&self, sector: u64) -> u64 {
        (u64::from(self.family) << 48) | (sector + 1)
    }

    /// Builds the stamped payload for a write of `value` to the bytes `offset..offset + len`.
    pub fn payload(&self, offset: u64, len: u64, value: Value, contents: Contents) -> Payload {
        let first = offset / BLOCK as u64;
        let end = (offset + len).div_ceil(BLOCK as u64);
        let blocks = usize::try_from(end - first).expect("the request fits in memory");
        let mut buf = PageBuf::zeroed(blocks);
        for (i, bytes) in buf.bytes_mut().as_chunks_mut::<SECTOR>().0.iter_mut().enumerate() {
            let sector = first * SECTORS + i as u64;
            let at = sector * SECTOR as u64;
            let in_range = at >= offset && at < offset + len;
            let (a, b) = if in_range { (value, self.place(sector)) } else { (POISON, POISON) };
            bytes[..8].copy_from_slice(&a.to_le_bytes());
            bytes[8..16].copy_from_slice(&b.to_le_bytes());
            let words = bytes[16..].as_chunks_mut::<8>().0.iter_mut();
            for (word, index) in words.take(contents.random_words(value, sector / SECTORS)).zip(0..) {
                *word = scramble(value << 40 ^ sector << 8 ^ index).to_le_bytes();
            }
        }
        buf.freeze()
    }

    /// Decodes the data returned by a read of `offset..offset + len` into one value per register.
    pub fn values(&self, offset: u64, len: u64, pieces: &[ReadPiece]) -> Result<Vec<Value>, InvalidRead> {
        let mut sectors =
            Vec::with_capacity(usize::try_from(len).expect("the request fits in memory") / SECTOR);
        for p in pieces {
            match p {
                ReadPiece::Zero { bytes } => sectors.extend(vec![(0, 0); *bytes as usize / SECTOR]),
                ReadPiece::Data { payload, skip, len } => {
                    let bytes = &payload.bytes()[*skip as usize..(*skip + *len) as usize];
                    sectors.extend(bytes.as_chunks::<SECTOR>().0.iter().map(stamp));
                }
            }
        }
        if sectors.len() as u64 * SECTOR as u64 != len {
            return Err(InvalidRead::Length);
        }
        let first = offset / SECTOR as u64;
        let registers = self.registers(offset, len);
        let mut out = Vec::new();
        let mut next = 0;
        for r in registers.registers() {
            let width = if r < self.sub_block * SECTORS { 1 } else { SECTORS };
            let value = sectors[next].0;
            for (k, (v, place)) in sectors[next..]
                .iter()
                .take(usize::try_from(width).expect("the width is at most 8"))
                .enumerate()
            {
                let here = if *v == ZERO { 0 } else { self.place(first + (next + k) as u64) };
                if *v != value || *place != here {
                    return Err(InvalidRead::Torn(r));
                }
            }
            next += usize::try_from(width).expect("the width is at most 8");
            out.push(value);
        }
        Ok(out)
    }

    /// Iterates over the region's block numbers within the volume.
    pub fn each(&self) -> impl Iterator<Item = u64> + use<> {
        self.first..self.first + self.blocks
    }
    /// Returns the number, within the volume, of the block that contains a register.
    pub fn block_of(&self, register: u64) -> u64 {
        match register.checked_sub(self.sub_block * SECTORS) {
            Some(rest) => self.first + self.sub_block + rest,
            None => self.first + register / SECTORS,
        }
    }
    /// Returns the registers of one block.
    pub fn of_block(&self, block: u64) -> Span {
        self.registers(block * BLOCK as u64, BLOCK as u64)
    }
}

/// Iterates in order over the blocks that a request touches.
pub fn blocks_of(op: &GuestOp) -> impl Iterator<Item = (ChunkIndex, u32)> + use<> {
    let (offset, len) = bytes_of(op);
    let b = BLOCK as u64;
    blocks(offset / b, (offset + len).div_ceil(b))
}

/// Iterates over the blocks that a request covers completely.
pub fn whole_blocks_of(op: &GuestOp) -> impl Iterator<Item = (ChunkIndex, u32)> + use<> {
    let (offset, len) = bytes_of(op);
    let b = BLOCK as u64;
    blocks(offset.div_ceil(b), (offset + len) / b)
}

fn bytes_of(op: &GuestOp) -> (u64, u64) {
    match op {
        GuestOp::Read { offset, len } | GuestOp::Write { offset, len, .. } => (*offset, u64::from(*len)),
        GuestOp::Discard { offset, len, .. }
        | GuestOp::WriteZeroes { offset, len, .. }
        | GuestOp::MarkLost { offset, len, .. }
        | GuestOp::Map { offset, len }
        | GuestOp::Changes { offset, len, .. }
        | GuestOp::Verify { offset, len, .. } => (*offset, *len),
        GuestOp::Flush => (0, 0),
    }
}

fn blocks(first: u64, end: u64) -> impl Iterator<Item = (ChunkIndex, u32)> {
    (first..end).map(locate_block)
}

/// Splits a volume block number into its chunk and the block within that chunk.
pub fn locate_block(block: u64) -> (ChunkIndex, u32) {
    let chunk = ChunkIndex(u32::try_from(block / CHUNK_BLOCKS).expect("the chunk index fits in u32"));
    (chunk, u32::try_from(block % CHUNK_BLOCKS).expect("a block index within a chunk fits in u32"))
}
/// The inverse of `locate_block`.
pub fn block_at((chunk, block): (ChunkIndex, u32)) -> u64 {
    u64::from(chunk.0) * CHUNK_BLOCKS + u64::from(block)
}

fn stamp(sector: &[u8; SECTOR]) -> (u64, u64) {
    let word = |i: usize| u64::from_le_bytes(sector[i..i + 8].try_into().expect("eight bytes"));
    (word(0), word(8))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYOUT: Layout = Layout { family: 3, first: 100, blocks: 32, sub_block: 2 };

    #[test]
    fn payload_decodes_to_the_written_value() {
        for (offset, len) in [(100 * 4096, 8 * 4096), (102 * 4096, 4096), (100 * 4096 + 512, 1024)] {
            let p = LAYOUT.payload(offset, len, 77, Contents::Mixed);
            let skip = u32::try_from(offset % 4096).unwrap();
            let pieces = [ReadPiece::Data { payload: p, skip, len: u32::try_from(len).unwrap() }];
            let values = LAYOUT.values(offset, len, &pieces).unwrap();
            assert_eq!(values, vec![77; usize::try_from(LAYOUT.registers(offset, len).count).unwrap()]);
        }
    }

    #[test]
    fn misplaced_data_is_rejected() {
        let p = LAYOUT.payload(103 * 4096, 4096, 77, Contents::Mixed);
        let pieces = [ReadPiece::Data { payload: p, skip: 0, len: 4096 }];
        assert_eq!(LAYOUT.values(104 * 4096, 4096, &pieces), Err(InvalidRead::Torn(18)));
    }

    #[test]
    fn block_mixing_two_writes_is_rejected() {
        let a = LAYOUT.payload(103 * 4096, 4096, 1, Contents::Mixed);
        let b = LAYOUT.payload(103 * 4096, 4096, 2, Contents::Mixed);
        let pieces = [
            ReadPiece::Data { payload: a, skip: 0, len: 2048 },
            ReadPiece::Data { payload: b, skip: 2048, len: 2048 },
        ];
        assert_eq!(LAYOUT.values(103 * 4096, 4096, &pieces), Err(InvalidRead::Torn(17)));
    }
}
