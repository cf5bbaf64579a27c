//! A wrapping key that the key file itself contains.
//!
//! A wrapped key is the Base64 encoding of a random 12-byte nonce, followed by the data key's AES-256-GCM ciphertext and
//! tag.

use crate::{Error, fingerprint, random};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use proto::keys::DataKey;
use zeroize::Zeroizing;

/// The length of the secret in bytes.
pub(super) const SECRET_LEN: usize = 32;

pub(super) struct LocalKey {
    pub name: String,
    pub secret: Zeroizing<[u8; SECRET_LEN]>,
    key: LessSafeKey,
}

impl LocalKey {
    /// Parses a secret in hexadecimal. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<LocalKey> {
        let mut secret = Zeroizing::new([0; SECRET_LEN]);
        hex::decode_to_slice(text, &mut *secret).ok()?;
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*secret).ok()?);
        Some(LocalKey {
            name: format!("file:{:016x}", fingerprint(&*secret, "blockd wrapping key")),
            secret,
            key,
        })
    }

    pub fn wrap(&self, key: &DataKey) -> String {
        let nonce = *random::<NONCE_LEN>();
        let mut sealed = key.bytes().to_vec();
        let tag = self.key.seal_in_place_separate_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::empty(),
            &mut sealed,
        );
        BASE64_STANDARD.encode([&nonce, &sealed[..], tag.expect("the input is short").as_ref()].concat())
    }

    pub fn unwrap(&self, ciphertext: &str) -> Result<DataKey, Error> {
        let open = || {
            let mut bytes = BASE64_STANDARD.decode(ciphertext).ok()?;
            let (nonce, sealed) = bytes.split_first_chunk_mut()?;
            let plaintext =
                self.key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), sealed).ok()?;
            let key = DataKey::from_bytes(plaintext);
            zeroize::Zeroize::zeroize(plaintext);
            key
        };
        open().ok_or_else(|| Error(format!("a data key that was wrapped with {} is damaged", self.name)))
    }
}
