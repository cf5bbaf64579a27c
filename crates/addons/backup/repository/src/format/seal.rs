//! Compression, encryption and keyed hashes.

use std::cell::RefCell;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use bytes::Bytes;
use zstd::bulk::{Compressor, Decompressor};

const RAW: u8 = 0;
const ZSTD: u8 = 1;
const ZSTD_LEVEL: i32 = 1;
/// The encoding byte, the authentication tag and the nonce. A sealed object exceeds its content by at most this.
pub const TRAILER: usize = 1 + 16 + NONCE_LEN;

thread_local! {
    // The contexts are reused because setting one up costs as much as compressing a small object.
    static COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(ZSTD_LEVEL).expect("the level is valid"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::new(Decompressor::default());
}

/// Random bytes from the operating system.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the operating system provides random numbers");
    bytes
}

/// The purpose of a keyed hash. Equal input gives different hashes in different domains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Domain {
    Chunk = 0,
    Page = 1,
    Root = 2,
    Volume = 3,
    Pin = 4,
    Receipt = 5,
    Project = 6,
}

/// The keys that are derived from one secret.
pub struct Keys {
    encryption: hmac::Key,
    identity: hmac::Key,
}

impl Keys {
    pub fn derive(secret: &[u8]) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let derive = |label: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&secret, label).as_ref());
        Self { encryption: derive(b"blockd backup encryption"), identity: derive(b"blockd backup identity") }
    }

    pub fn hash(&self, domain: Domain, content: &[u8]) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.identity);
        context.update(&[domain as u8]);
        context.update(content);
        context.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Each name has its own key, so the limit on random nonces per key is never approached.
    fn cipher(&self, name: &str) -> LessSafeKey {
        let key = hmac::sign(&self.encryption, name.as_bytes());
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_ref()).expect("the key has 32 bytes"))
    }

    /// Compresses and encrypts the content of the object `name`.
    pub fn seal(&self, name: &str, content: &[u8]) -> Bytes {
        let mut buffer = Vec::with_capacity(zstd::zstd_safe::compress_bound(content.len()) + TRAILER);
        let compressed = COMPRESSOR.with_borrow_mut(|zstd| zstd.compress_to_buffer(content, &mut buffer));
        if compressed.is_ok_and(|length| length < content.len()) {
            buffer.push(ZSTD);
        } else {
            buffer.clear();
            buffer.extend_from_slice(content);
            buffer.push(RAW);
        }
        let nonce = random::<NONCE_LEN>();
        let tag = self
            .cipher(name)
            .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut buffer)
            .expect("objects are far below the size limit of GCM");
        buffer.extend_from_slice(tag.as_ref());
        buffer.extend_from_slice(&nonce);
        buffer.into()
    }

    /// Reverses [`Keys::seal`]. Returns `None` unless `sealed` was written with this key under this name.
    pub fn unseal(&self, name: &str, sealed: Bytes) -> Option<Bytes> {
        self.unseal_at_most(name, sealed, u64::MAX)
    }

    /// Like [`Keys::unseal`], but also refuses to decompress more than `max` bytes. Another cluster has the key too.
    pub fn unseal_at_most(&self, name: &str, sealed: Bytes, max: u64) -> Option<Bytes> {
        let mut buffer = Vec::from(sealed);
        let split = buffer.len().checked_sub(NONCE_LEN)?;
        let (ciphertext, nonce) = buffer.split_at_mut(split);
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let length = self.cipher(name).open_in_place(nonce, Aad::from(name), ciphertext).ok()?.len();
        buffer.truncate(length);
        match buffer.pop()? {
            RAW => Some(buffer.into()),
            ZSTD => {
                let size = zstd::zstd_safe::get_frame_content_size(&buffer).ok()??;
                let size = usize::try_from(size).ok().filter(|_| size <= max)?;
                DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(&buffer, size)).ok().map(Bytes::from)
            }
            _ => None,
        }
    }
}
