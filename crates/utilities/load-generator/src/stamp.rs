//! The contents of the blocks that the load generator writes.
//!
//! Each 4 KiB block identifies the write that produced it. Integers are little-endian:
//!
//! | offset | contents |
//! | --- | --- |
//! | 0 | the magic `blkdload` |
//! | 8 | run ID |
//! | 16 | byte offset in the volume |
//! | 24 | sequence number |
//! | 32 | CRC-32C of the block, computed with bytes 32 to 39 set to zero |
//! | 36 | zero |
//! | 40 | pseudo-random bytes seeded from the fields above, so that every sector differs between writes |

use proto::limits::BLOCK;
use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

const MAGIC: [u8; 8] = *b"blkdload";
const HEADER_BYTES: usize = 40;
const CRC_OFFSET: usize = 32;

/// The identity of one written block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Stamp {
    /// The random ID of the generator run.
    pub run: u64,
    /// The block's byte offset in the volume.
    pub offset: u64,
    /// The write's sequence number within its run, starting at 1.
    pub sequence: u64,
}

/// The contents of a block that was read back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockContent {
    /// Only zero bytes.
    Zeroes,
    /// An intact block that was written to this offset.
    Stamped(Stamp),
    /// An intact block that was written to a different offset.
    Misplaced(Stamp),
    /// A block that starts with the magic but fails its checksum.
    Torn,
    /// Data that the load generator did not write.
    Foreign,
}

impl Stamp {
    /// Writes this stamp, its filler and its checksum into `block`.
    ///
    /// # Panics
    ///
    /// Panics if `block` is not 4 KiB long.
    pub fn fill(self, block: &mut [u8]) {
        self.fill_with(block, u8::MAX);
    }
    /// Like [`Stamp::fill`], but the block shrinks to about half when it is compressed.
    ///
    /// # Panics
    ///
    /// Panics if `block` is not 4 KiB long.
    pub fn fill_compressible(self, block: &mut [u8]) {
        self.fill_with(block, 0x0f);
    }
    /// `mask` selects the bits of each byte that are random.
    #[inline]
    fn fill_with(self, block: &mut [u8], mask: u8) {
        assert!(block.len() == BLOCK, "a stamp is exactly one block long");
        block[..8].copy_from_slice(&MAGIC);
        block[8..16].copy_from_slice(&self.run.to_le_bytes());
        block[16..24].copy_from_slice(&self.offset.to_le_bytes());
        block[24..32].copy_from_slice(&self.sequence.to_le_bytes());
        block[CRC_OFFSET..HEADER_BYTES].fill(0);
        let seed = crc32c::crc32c(&block[..CRC_OFFSET]);
        Xoshiro256PlusPlus::seed_from_u64(u64::from(seed) ^ self.run).fill_bytes(&mut block[HEADER_BYTES..]);
        if mask != u8::MAX {
            block[HEADER_BYTES..].iter_mut().for_each(|byte| *byte &= mask);
        }
        let crc = crc32c::crc32c(block);
        block[CRC_OFFSET..CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
    }
    /// Classifies a block that was read from byte `offset` of the volume.
    ///
    /// # Panics
    ///
    /// Panics if `block` is not 4 KiB long.
    #[must_use]
    pub fn read(block: &[u8], offset: u64) -> BlockContent {
        assert!(block.len() == BLOCK, "a stamp is exactly one block long");
        if block[..8] != MAGIC {
            return if block.iter().all(|&b| b == 0) { BlockContent::Zeroes } else { BlockContent::Foreign };
        }
        let word = |at: usize| u64::from_le_bytes(block[at..at + 8].try_into().expect("eight bytes"));
        let crc = crc32c::crc32c(&block[..CRC_OFFSET]);
        let crc = crc32c::crc32c_append(crc, &[0; HEADER_BYTES - CRC_OFFSET]);
        let crc = crc32c::crc32c_append(crc, &block[HEADER_BYTES..]);
        if block[CRC_OFFSET..CRC_OFFSET + 4] != crc.to_le_bytes() {
            return BlockContent::Torn;
        }
        let stamp = Stamp { run: word(8), offset: word(16), sequence: word(24) };
        if stamp.offset == offset { BlockContent::Stamped(stamp) } else { BlockContent::Misplaced(stamp) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_round_trips_and_every_changed_byte_is_detected() {
        let stamp = Stamp { run: 7, offset: 40960, sequence: 99 };
        let mut block = vec![0xff; BLOCK];
        stamp.fill(&mut block);
        assert_eq!(Stamp::read(&block, 40960), BlockContent::Stamped(stamp));
        assert_eq!(Stamp::read(&block, 0), BlockContent::Misplaced(stamp));
        for at in 8..BLOCK {
            if (36..40).contains(&at) {
                continue; // The checksum does not cover these unused bytes.
            }
            block[at] ^= 1;
            assert_eq!(Stamp::read(&block, 40960), BlockContent::Torn, "byte {at}");
            block[at] ^= 1;
        }
    }

    #[test]
    fn a_mix_of_two_writes_is_torn() {
        let mut a = vec![0; BLOCK];
        let mut b = vec![0; BLOCK];
        Stamp { run: 7, offset: 0, sequence: 1 }.fill(&mut a);
        Stamp { run: 7, offset: 0, sequence: 2 }.fill(&mut b);
        for sectors in 1..8 {
            let at = sectors * 512;
            assert_eq!(Stamp::read(&[&a[..at], &b[at..]].concat(), 0), BlockContent::Torn);
        }
    }

    #[test]
    fn zeroes_are_distinguished_from_foreign_data() {
        assert_eq!(Stamp::read(&[0; BLOCK], 0), BlockContent::Zeroes);
        assert_eq!(Stamp::read(&[1; BLOCK], 0), BlockContent::Foreign);
    }
}
