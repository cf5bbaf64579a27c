//! Generates and protects the data keys of encrypted volumes. The crate `cipher` encrypts blocks with them.
//!
//! - [`WrappingKeys`] wraps and unwraps data keys, with the keys that a file lists. metad and `blockd salvage` use it.
//! - [`export`] is the file format for wrapped keys.
//!
//! The primitives for wrapping come from AWS-LC. `docs/design/security.md#encryption` explains the design.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod export;
mod local;
mod vault;
mod wrapping;

pub use wrapping::{DEFAULT_FILE, WrappingKeys, covers};

use aws_lc_rs::{hmac, rand};
use proto::keys::{DataKey, DataKeyId};
use zeroize::Zeroizing;

/// The reason why keys could not be wrapped or unwrapped. It is written for the operator, and contains no secret.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

fn random<const N: usize>() -> Zeroizing<[u8; N]> {
    let mut bytes = Zeroizing::new([0; N]);
    rand::fill(&mut *bytes).expect("AWS-LC aborts instead of failing to produce random bytes");
    bytes
}

/// Returns 8 bytes that identify `secret` without revealing anything about it.
fn fingerprint(secret: &[u8], purpose: &str) -> u64 {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), purpose.as_bytes());
    u64::from_be_bytes(*tag.as_ref().first_chunk().expect("the tag has 32 bytes"))
}

/// Generates a random data key.
pub fn generate() -> DataKey {
    DataKey::from_bytes(&*random::<{ DataKey::LEN }>()).expect("two random halves of 256 bits differ")
}

/// Returns the ID of a data key. Drives store it, so this function must never change.
pub fn id_of(key: &DataKey) -> DataKeyId {
    DataKeyId(fingerprint(key.bytes(), "blockd data key").max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The value is the start of `HMAC-SHA256(key, "blockd data key")`, as Python's `hmac` module computes it.
    #[test]
    fn the_id_of_a_key_never_changes() {
        let key = DataKey::from_bytes(&Vec::from_iter(0..64)).unwrap();
        assert_eq!(id_of(&key).to_string(), "275147ed3f95ac5f");
        assert_ne!(generate(), generate());
    }
}
