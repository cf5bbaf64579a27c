//! The block checksum, which is used to detect corruption and to compare replicas during a resync.
//!
//! The checksum is the low half of the block's 64-bit [XXH3] hash, seeded with the cluster's ID. The function is
//! part of the disk format and of the protocol, so it must never change.
//!
//! It is deliberately not a CRC (`docs/design/store.md#the-block-checksum`). File system metadata, database
//! pages and fio's verify headers often end with their own CRC. Because a CRC is linear, two blocks that
//! differ only in such a part always have the same outer CRC of that polynomial, and a resync would consider
//! them equal. The seed has a similar purpose: guests do not know it, so their data cannot depend on it.
//!
//! [XXH3]: https://github.com/Cyan4973/xxHash/blob/dev/doc/xxhash_spec.md

use crate::ids::ClusterId;
use crate::limits::BLOCK;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

/// The 32-bit checksum of one block.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Checksum(pub u32);

/// Returns the 64-bit XXH3 hash of `bytes`. Passing one result as the next `seed` hashes a sequence.
pub fn xxh3(seed: u64, bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(seed, bytes)
}

impl Checksum {
    /// The checksum of a block that is *marked lost* (`docs/internals/consistency.md#marking-blocks-as-lost`). Such a
    /// block has no data, and is bad on every replica. The value is `LOST` in ASCII, and is part of the formats.
    ///
    /// It has this meaning only for a bad block. An intact block that happens to have this checksum is ordinary data.
    pub const LOST: Checksum = Checksum(u32::from_le_bytes(*b"LOST"));

    /// Computes the checksum that `block` has in `cluster`. The block must be exactly [`BLOCK`] bytes long.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the seed and the checksum are defined as the low bits"
    )]
    pub fn of(cluster: ClusterId, block: &[u8]) -> Checksum {
        debug_assert_eq!(block.len(), BLOCK);
        let seed = (cluster.0 ^ (cluster.0 >> 64)) as u64;
        Checksum(xxh3(seed, block) as u32)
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

    const CLUSTER: ClusterId = ClusterId(0x0123_4567_89ab_cdef_0011_2233_4455_6677);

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
        let sums: BTreeSet<u32> = (0..1000).map(|n| Checksum::of(CLUSTER, &with_own_crc(n)).0).collect();
        assert_eq!(sums.len(), 1000);
    }

    /// The values come from the reference implementation, libxxhash.
    #[test]
    fn checksums_match_known_values() {
        let counting: Vec<u8> = (0..BLOCK).map(|i| u8::try_from(i % 251).expect("below 251")).collect();
        let sums = [&[0; BLOCK][..], &[0xff; BLOCK], &counting].map(|block| Checksum::of(CLUSTER, block).0);
        assert_eq!(sums, [0xf0f3_c0a9, 0x1e58_045c, 0x1eb4_257b]);
    }

    #[test]
    fn both_halves_of_the_cluster_id_change_the_checksum() {
        let sums = [0, 1, 2 << 64].map(|bits| Checksum::of(ClusterId(CLUSTER.0 ^ bits), &[0; BLOCK]).0);
        assert_eq!(BTreeSet::from(sums).len(), 3);
    }

    /// A hash that multiplies its state by `word ^ key` forgets everything before a word that equals the key.
    /// Keys are often the digits of pi, which Blowfish and other programs contain too.
    #[test]
    fn well_known_constants_do_not_hide_earlier_damage() {
        const PI: [u64; 8] = [
            0x243f_6a88_85a3_08d3,
            0x1319_8a2e_0370_7344,
            0xa409_3822_299f_31d0,
            0x082e_fa98_ec4e_6c89,
            0x4528_21e6_38d0_1377,
            0xbe54_66cf_34e9_0c6c,
            0xc0ac_29b7_c97c_50dd,
            0x3f84_d5b5_b547_0917,
        ];
        for repeats in [1, 2] {
            let table: Vec<u8> = PI.iter().flat_map(|word| word.to_le_bytes().repeat(repeats)).collect();
            let mut block = vec![0x5a; BLOCK - 128];
            block.extend(table.iter().cycle().take(128));
            let intact = Checksum::of(CLUSTER, &block);
            for byte in 0..BLOCK {
                block[byte] ^= 1;
                assert_ne!(Checksum::of(CLUSTER, &block), intact, "byte {byte}");
                block[byte] ^= 1;
            }
        }
    }

    #[test]
    fn bit_flips_and_word_swaps_change_the_checksum() {
        for fill in [0u8, 0xff, 0x5a] {
            let mut block = vec![fill; BLOCK];
            let mut seen = BTreeSet::from([Checksum::of(CLUSTER, &block).0]);
            for bit in 0..BLOCK * 8 {
                block[bit / 8] ^= 1 << (bit % 8);
                seen.insert(Checksum::of(CLUSTER, &block).0);
                block[bit / 8] ^= 1 << (bit % 8);
            }
            // Among 32,769 values of 32 bits, a chance collision is plausible.
            assert!(seen.len() >= BLOCK * 8 - 2, "{}", seen.len());
        }
        let mut block: Vec<u8> = (0..512u64).flat_map(u64::to_le_bytes).collect();
        let original = Checksum::of(CLUSTER, &block);
        for word in 1..512 {
            for i in 0..8 {
                block.swap(i, word * 8 + i);
            }
            assert_ne!(Checksum::of(CLUSTER, &block), original, "{word}");
            for i in 0..8 {
                block.swap(i, word * 8 + i);
            }
        }
    }

    /// Avalanche test: each output bit flips for about half of all single-bit changes.
    #[test]
    fn a_bit_flip_changes_half_of_the_checksum_bits() {
        let mut block = vec![0; BLOCK];
        let original = Checksum::of(CLUSTER, &block).0;
        let mut changed = [0u32; 32];
        for bit in 0..BLOCK * 8 {
            block[bit / 8] ^= 1 << (bit % 8);
            let differ = Checksum::of(CLUSTER, &block).0 ^ original;
            (0..32).for_each(|i| changed[i] += differ >> i & 1);
            block[bit / 8] ^= 1 << (bit % 8);
        }
        let n = u32::try_from(BLOCK * 8).expect("32,768");
        assert!(changed.iter().all(|c| (n * 47 / 100..n * 53 / 100).contains(c)), "{changed:?}");
    }
}
