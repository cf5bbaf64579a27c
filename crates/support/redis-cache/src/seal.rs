//! Names, encrypts and authenticates entries.
//!
//! An entry's key in Redis is `blockd:` and the hexadecimal HMAC-SHA256 of the byte 0 and its name. Its value is a
//! random nonce, the AES-256-GCM ciphertext and the tag. The cipher's key is the HMAC of the byte 1 and the name, so a
//! value is authentic only under its own name, and no key is used often enough for nonces to collide.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;

/// The bytes that sealing adds to a value: the nonce and the tag.
pub(super) const OVERHEAD: usize = NONCE_LEN + 16;

pub(super) struct Sealer(hmac::Key);

/// The place of an entry.
pub(super) struct Address {
    /// The index of its server.
    pub server: usize,
    /// Its key in Redis.
    pub key: String,
}

impl Sealer {
    pub fn new(key: &[u8; 32]) -> Sealer {
        Sealer(hmac::Key::new(hmac::HMAC_SHA256, key))
    }

    fn derive(&self, purpose: u8, name: &[u8]) -> hmac::Tag {
        hmac::sign(&self.0, &[&[purpose], name].concat())
    }

    fn cipher(&self, name: &[u8]) -> Option<LessSafeKey> {
        UnboundKey::new(&AES_256_GCM, self.derive(1, name).as_ref()).ok().map(LessSafeKey::new)
    }

    /// Returns where the entry `name` belongs among `servers` servers.
    pub fn address(&self, name: &[u8], servers: usize) -> Address {
        let tag = self.derive(0, name);
        let hash = tag.as_ref();
        let server = usize::from(u16::from_le_bytes([hash[0], hash[1]])) % servers;
        Address { server, key: format!("blockd:{}", hex::encode(hash)) }
    }

    /// Returns the form of `value` that a server may see, or `None` if the cryptographic library fails.
    pub fn seal(&self, name: &[u8], mut value: Vec<u8>) -> Option<Vec<u8>> {
        let mut nonce = [0; NONCE_LEN];
        aws_lc_rs::rand::fill(&mut nonce).ok()?;
        let unique = Nonce::assume_unique_for_key(nonce);
        let tag = self.cipher(name)?.seal_in_place_separate_tag(unique, Aad::empty(), &mut value).ok()?;
        Some([&nonce[..], &value, tag.as_ref()].concat())
    }

    /// Returns the value, or `None` unless it was sealed with this key under this name.
    pub fn open(&self, name: &[u8], mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        Some(self.cipher(name)?.open_in_place(nonce, Aad::empty(), rest).ok()?.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_only_unchanged_under_its_own_name_and_key() {
        let sealer = Sealer::new(&[1; 32]);
        let value = b"the guest's data".to_vec();
        let sealed = sealer.seal(b"a", value.clone()).unwrap();
        assert!(sealed.len() == value.len() + OVERHEAD && !sealed.windows(5).any(|part| part == b"guest"));
        assert_eq!(sealer.open(b"a", sealed.clone()), Some(value));
        assert_eq!(sealer.open(b"b", sealed.clone()), None);
        assert_eq!(Sealer::new(&[2; 32]).open(b"a", sealed.clone()), None);
        for position in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[position] ^= 1;
            assert_eq!(sealer.open(b"a", changed).or(sealer.open(b"a", sealed[..position].into())), None);
        }
        assert_ne!(sealer.address(b"a", 1).key, Sealer::new(&[2; 32]).address(b"a", 1).key);
    }
}
