//! The block checksum, which is used to detect corruption and to compare replicas during a resync.
//!
//! It is deliberately not a CRC (`docs/decisions/0006-block-checksum.md`). File system metadata, database
//! pages and fio's verify headers often end with their own CRC. Because a CRC is linear, two blocks that
//! differ only in such a part always have the same outer CRC of that polynomial, and a resync would consider
//! them equal.
//!
//! Instead, each 16 bytes of the block are mixed into one of eight lanes by a 64 x 64 to 128-bit
//! multiplication whose halves are XORed. The function is part of the disk format and of the protocol, so it
//! must never change.

use crate::limits::BLOCK;
use serde::{Deserialize, Serialize};

/// The 32-bit checksum of one block.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Checksum(pub u32);

const LANES: usize = 8;
/// The bytes consumed in one round over all lanes.
const ROUND_BYTES: usize = LANES * 16;
const _: () = assert!(BLOCK.is_multiple_of(ROUND_BYTES));

/// One key per lane. These and `END` are the hexadecimal digits of the fractional part of pi.
const KEYS: [u64; LANES] = [
    0x243f_6a88_85a3_08d3,
    0x1319_8a2e_0370_7344,
    0xa409_3822_299f_31d0,
    0x082e_fa98_ec4e_6c89,
    0x4528_21e6_38d0_1377,
    0xbe54_66cf_34e9_0c6c,
    0xc0ac_29b7_c97c_50dd,
    0x3f84_d5b5_b547_0917,
];
/// The key for combining the lanes.
const END: u64 = 0x9216_d5d9_8979_fb1b;

/// Multiplies to 128 bits and XORs the two halves of the product.
#[inline]
fn fold(a: u64, b: u64) -> u64 {
    let wide = (u128::from(a) * u128::from(b)).to_le_bytes();
    let half = |at: usize| u64::from_le_bytes(wide[at..at + 8].try_into().expect("eight bytes"));
    half(0) ^ half(8)
}

impl Checksum {
    /// Computes the checksum of `block`, which must be exactly [`BLOCK`] bytes long.
    pub fn of(block: &[u8]) -> Checksum {
        debug_assert_eq!(block.len(), BLOCK);
        let word = |b: &[u8]| u64::from_le_bytes(b.try_into().expect("eight bytes"));
        // The lanes must not start as the keys themselves, or swapping the two words of a pair in the first
        // round would not change the result.
        let mut lanes = KEYS.map(|k| k.rotate_left(29) ^ END);
        for round in block.chunks_exact(ROUND_BYTES) {
            for (i, lane) in lanes.iter_mut().enumerate() {
                let pair = &round[16 * i..16 * i + 16];
                *lane = fold(word(&pair[..8]) ^ KEYS[i], word(&pair[8..]) ^ *lane);
            }
        }
        let all = lanes.iter().fold(END, |h, lane| fold(h ^ lane, END).rotate_left(23) ^ lane);
        let end = fold(all ^ KEYS[0], END).to_le_bytes();
        Checksum(u32::from_le_bytes([end[0] ^ end[4], end[1] ^ end[5], end[2] ^ end[6], end[3] ^ end[7]]))
    }
}

impl std::fmt::Debug for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Returns a block as file systems, databases and fio write them: a header that ends with its own
    /// CRC-32C, then a body.
    fn with_own_crc(count: u64) -> Vec<u8> {
        let mut block = vec![0x5a; BLOCK];
        block[..8].copy_from_slice(&count.to_le_bytes());
        let crc = crc32c::crc32c(&block[..44]);
        block[44..48].copy_from_slice(&crc.to_le_bytes());
        block
    }

    /// With a CRC as the checksum, a resync would keep the old version of such blocks.
    #[test]
    fn blocks_that_contain_their_own_crc_have_different_checksums() {
        let crcs: BTreeSet<u32> = (0..1000).map(|n| crc32c::crc32c(&with_own_crc(n))).collect();
        assert_eq!(crcs.len(), 1, "all these blocks have the same CRC");
        let sums: BTreeSet<u32> = (0..1000).map(|n| Checksum::of(&with_own_crc(n)).0).collect();
        assert_eq!(sums.len(), 1000);
    }

    #[test]
    fn checksums_match_known_values() {
        let counting: Vec<u8> = (0..BLOCK).map(|i| u8::try_from(i % 251).expect("below 251")).collect();
        let sums = [Checksum::of(&[0; BLOCK]), Checksum::of(&[0xff; BLOCK]), Checksum::of(&counting)];
        assert_eq!(sums, [Checksum(0xdf15_4012), Checksum(0x1d9c_f456), Checksum(0x2612_2a4a)]);
    }

    #[test]
    fn bit_flips_and_word_swaps_change_the_checksum() {
        for fill in [0u8, 0xff, 0x5a] {
            let mut block = vec![fill; BLOCK];
            let mut seen = BTreeSet::from([Checksum::of(&block).0]);
            for bit in 0..BLOCK * 8 {
                block[bit / 8] ^= 1 << (bit % 8);
                seen.insert(Checksum::of(&block).0);
                block[bit / 8] ^= 1 << (bit % 8);
            }
            // Among 32,769 values of 32 bits, a chance collision is plausible.
            assert!(seen.len() >= BLOCK * 8 - 2, "{}", seen.len());
        }
        let mut block: Vec<u8> = (0..512u64).flat_map(u64::to_le_bytes).collect();
        let original = Checksum::of(&block);
        for word in 1..512 {
            for i in 0..8 {
                block.swap(i, word * 8 + i);
            }
            assert_ne!(Checksum::of(&block), original, "{word}");
            for i in 0..8 {
                block.swap(i, word * 8 + i);
            }
        }
    }

    /// Avalanche test: each output bit flips for about half of all single-bit changes.
    #[test]
    fn a_bit_flip_changes_half_of_the_checksum_bits() {
        let mut block = vec![0; BLOCK];
        let original = Checksum::of(&block).0;
        let mut changed = [0u32; 32];
        for bit in 0..BLOCK * 8 {
            block[bit / 8] ^= 1 << (bit % 8);
            let differ = Checksum::of(&block).0 ^ original;
            (0..32).for_each(|i| changed[i] += differ >> i & 1);
            block[bit / 8] ^= 1 << (bit % 8);
        }
        let n = u32::try_from(BLOCK * 8).expect("32,768");
        assert!(changed.iter().all(|c| (n * 47 / 100..n * 53 / 100).contains(c)), "{changed:?}");
    }
}
