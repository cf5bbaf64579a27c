//! The cipher for encrypted volumes: AES-256-XTS (IEEE 1619).
//!
//! The node that runs a volume's guest encrypts each write before it is replicated, so the drives store only
//! ciphertext. The daemon passes [`new_cipher`] to the engine, which itself has no unsafe code. This crate calls
//! AWS-LC's C interface, because its Rust interface does not offer this mode.
//!
//! The data unit is one 4 KiB block. The tweak is the block's number within the volume, as a 128-bit little-endian
//! integer. This is part of the disk format.
#![warn(missing_docs)]

use aws_lc_sys as ffi;
use proto::keys::{Cipher, DataKey};
use proto::limits::BLOCK;
use std::ffi::c_int;
use std::ptr::{self, NonNull};
use std::sync::{Arc, Mutex, PoisonError};

/// Returns the cipher for `key`. This function is a [`proto::keys::NewCipher`].
pub fn new_cipher(key: &DataKey) -> Arc<dyn Cipher> {
    Arc::new(Xts {
        encryptor: Context::new(key, Direction::Encrypt).into(),
        decryptor: Context::new(key, Direction::Decrypt).into(),
    })
}

/// The two directions need different key schedules. Each has a lock, because a [`Cipher`] must be `Sync`.
struct Xts {
    encryptor: Mutex<Context>,
    decryptor: Mutex<Context>,
}

impl Cipher for Xts {
    fn encrypt(&self, first_block: u64, from: &[u8], to: &mut [u8]) {
        self.encryptor.lock().unwrap_or_else(PoisonError::into_inner).transform_blocks(first_block, from, to);
    }

    fn decrypt(&self, first_block: u64, from: &[u8], to: &mut [u8]) {
        self.decryptor.lock().unwrap_or_else(PoisonError::into_inner).transform_blocks(first_block, from, to);
    }
}

/// The values are those of the `enc` argument of `EVP_CipherInit_ex`.
#[derive(Clone, Copy)]
enum Direction {
    Decrypt = 0,
    Encrypt = 1,
}

/// An initialized `EVP_CIPHER_CTX`. The pointer keeps it from being `Sync`, so only one call uses it at a time.
struct Context(NonNull<ffi::EVP_CIPHER_CTX>);

// SAFETY: The context is a heap allocation that only this value refers to, and it has no thread-local state.
unsafe impl Send for Context {}

impl Context {
    fn new(key: &DataKey, direction: Direction) -> Context {
        // SAFETY: The function has no preconditions.
        let context = Context(NonNull::new(unsafe { ffi::EVP_CIPHER_CTX_new() }).expect("out of memory"));
        // SAFETY: The context is valid, and the key has the 64 bytes that this cipher reads. The engine and the tweak may
        // be null.
        let status = unsafe {
            let cipher = ffi::EVP_aes_256_xts();
            let key = key.bytes().as_ptr();
            ffi::EVP_CipherInit_ex(
                context.0.as_ptr(),
                cipher,
                ptr::null_mut(),
                key,
                ptr::null(),
                direction as c_int,
            )
        };
        assert_eq!(status, 1, "AWS-LC accepts every key whose halves differ");
        context
    }

    fn transform_blocks(&self, first_block: u64, from: &[u8], to: &mut [u8]) {
        assert!(
            from.len() == to.len() && from.len().is_multiple_of(BLOCK),
            "only whole blocks are encrypted"
        );
        for (number, (from, to)) in (first_block..).zip(from.chunks(BLOCK).zip(to.chunks_mut(BLOCK))) {
            self.transform(number.into(), from, to);
        }
    }

    /// Encrypts or decrypts one data unit of at least 16 bytes.
    fn transform(&self, unit: u128, from: &[u8], to: &mut [u8]) {
        assert_eq!(from.len(), to.len());
        let context = self.0.as_ptr();
        let tweak = unit.to_le_bytes();
        let len = c_int::try_from(from.len()).expect("a data unit is small");
        let mut written = 0;

        // SAFETY: The context is initialized. Null arguments and the direction -1 keep everything but the tweak, of which
        // 16 bytes are read. XTS buffers nothing, so the update reads and writes exactly `len` bytes, and the two slices
        // have that length and do not overlap.
        let succeeded = unsafe {
            ffi::EVP_CipherInit_ex(context, ptr::null(), ptr::null_mut(), ptr::null(), tweak.as_ptr(), -1)
                == 1
                && ffi::EVP_CipherUpdate(context, to.as_mut_ptr(), &raw mut written, from.as_ptr(), len) == 1
        };
        assert!(succeeded && written == len, "AWS-LC has failed to process a block");
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: The context is valid and is not used again. AWS-LC erases the key schedule when it frees it.
        unsafe { ffi::EVP_CIPHER_CTX_free(self.0.as_ptr()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::digest::{SHA256, digest};

    fn vector_key() -> DataKey {
        let key = "2718281828459045235360287471352662497757247093699959574966967627\
                   3141592653589793238462643383279502884197169399375105820974944592";
        DataKey::from_bytes(&hex::decode(key).unwrap()).unwrap()
    }

    /// Vectors 10 to 14 of IEEE 1619-2007, annex B, are those for AES-256. Each is given here by its data unit, the
    /// first 16 bytes of its ciphertext, and the SHA-256 hash of all 512.
    #[test]
    fn the_cipher_matches_the_vectors_of_ieee_1619() {
        let vectors = [
            (
                0xff,
                "1c3b3a102f770386e4836c99e370cf9b",
                "e97e974fa393af794f7a4684395814cf820de60a01eaec677d87b452e316b364",
            ),
            (
                0xffff,
                "77a31251618a15e6b92d1d66dffe7b50",
                "def4fad29e95dfe1a24b1ad4620f86d7be094cced5b19e0b121aa82d9e6baf98",
            ),
            (
                0xff_ffff,
                "e387aaa58ba483afa7e8eb469778317e",
                "8bf44861a081dd660d91ce615b5cdfb4d5df9d72c3025c12e67cc0ae097fa5d5",
            ),
            (
                0xffff_ffff,
                "bf53d2dade78e822a4d949a9bc6766b0",
                "c706140a11affda7402234f5e6331eacbfeb687d8e80d83962691823bb3636f0",
            ),
            (
                0xff_ffff_ffff,
                "64497e5a831e4a932c09be3e5393376d",
                "afba71abc4e95b186d89a63a5437c1bafcfd1a18ca273970c534aba4f8d05282",
            ),
        ];
        let plaintext = Vec::from_iter((0..=255).chain(0..=255));
        let encryptor = Context::new(&vector_key(), Direction::Encrypt);
        let decryptor = Context::new(&vector_key(), Direction::Decrypt);
        for (unit, start, hash) in vectors {
            let mut ciphertext = [0; 512];
            let mut decrypted = [0; 512];
            encryptor.transform(unit, &plaintext, &mut ciphertext);
            assert_eq!(hex::encode(&ciphertext[..16]), start);
            assert_eq!(hex::encode(digest(&SHA256, &ciphertext)), hash);
            decryptor.transform(unit, &ciphertext, &mut decrypted);
            assert_eq!(decrypted[..], plaintext);
        }
    }

    /// The hash is that of OpenSSL's output for the data units 255 and 256.
    #[test]
    fn each_block_is_one_data_unit_whose_tweak_is_its_number() {
        let cipher = new_cipher(&vector_key());
        let plaintext = Vec::from_iter((0..=255).cycle().take(2 * BLOCK));
        let mut ciphertext = vec![0; 2 * BLOCK];
        let mut second = vec![0; BLOCK];
        cipher.encrypt(255, &plaintext, &mut ciphertext);
        let hash = "ef88f77ac3a554a4b1c2f71535b964b43db89ad3921437049ffe28d76d238290";
        assert_eq!(hex::encode(digest(&SHA256, &ciphertext)), hash);
        cipher.decrypt(256, &ciphertext[BLOCK..], &mut second);
        assert_eq!(second, plaintext[BLOCK..]);
    }
}
