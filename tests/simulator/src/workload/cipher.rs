//! The ciphertext that the drives must hold for the blocks of an encrypted volume.

use proto::keys::{Cipher, DataKeyId};
use proto::limits::BLOCK;
use proto::{PageBuf, Payload};

/// Returns how the volume's block number `block` with the contents `bytes` is stored under `key`.
pub fn encrypted(key: Option<DataKeyId>, block: u64, bytes: &[u8]) -> Payload {
    let mut stored = PageBuf::copy_of(bytes);
    key.into_iter().for_each(|key| Pad(key.0).encrypt(block, bytes, stored.bytes_mut()));
    stored.freeze()
}

/// Reverses [`encrypted`].
pub fn decrypted(key: Option<DataKeyId>, block: u64, stored: &[u8]) -> Payload {
    let mut bytes = PageBuf::copy_of(stored);
    key.into_iter().for_each(|key| Pad(key.0).decrypt(block, stored, bytes.bytes_mut()));
    bytes.freeze()
}

/// Adds a pad that depends on the key and on the position to each word. Unlike with XOR, encrypting twice is noticed.
pub(crate) struct Pad(pub u64);

impl Pad {
    fn apply(&self, first_block: u64, from: &[u8], to: &mut [u8], combine: impl Fn(u64, u64) -> u64) {
        for (block, (from, to)) in (first_block..).zip(from.chunks(BLOCK).zip(to.chunks_mut(BLOCK))) {
            let pad = proto::checksum::xxh3(self.0, &block.to_le_bytes());
            for (from, to) in from.as_chunks().0.iter().zip(to.as_chunks_mut().0) {
                *to = combine(u64::from_le_bytes(*from), pad).to_le_bytes();
            }
        }
    }
}

impl Cipher for Pad {
    fn encrypt(&self, first_block: u64, from: &[u8], to: &mut [u8]) {
        self.apply(first_block, from, to, u64::wrapping_add);
    }

    fn decrypt(&self, first_block: u64, from: &[u8], to: &mut [u8]) {
        self.apply(first_block, from, to, u64::wrapping_sub);
    }
}
