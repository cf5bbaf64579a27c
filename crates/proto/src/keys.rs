//! The keys of encrypted volumes, and the interface to the cipher.
//!
//! Each encrypted volume has one *data key*. metad stores it only as a [`WrappedKey`], and unwraps it for the node that
//! attaches the volume. The state machines perform no cryptography themselves: the I/O layer gives them a
//! [`NewCipher`]. See `docs/design/security.md#encryption`.

use crate::ids::BranchId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use zeroize::Zeroize;

/// Identifies a data key. It is derived from the key, is never 0, and is displayed as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct DataKeyId(pub u64);

impl fmt::Display for DataKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for DataKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for DataKeyId {
    type Err = String;

    fn from_str(text: &str) -> Result<DataKeyId, String> {
        let number = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
        number.map(DataKeyId).ok_or_else(|| format!("{text:?} is not a key ID of 16 hexadecimal digits"))
    }
}

/// A data key: the two 256-bit halves of an AES-256-XTS key. It is erased from memory when it is dropped, and its
/// `Debug` form hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataKey([[u8; 32]; 2]);

impl DataKey {
    /// The length in bytes.
    pub const LEN: usize = 64;

    /// Copies a key. Returns `None` unless it has [`DataKey::LEN`] bytes and its halves differ, as XTS requires.
    pub fn from_bytes(bytes: &[u8]) -> Option<DataKey> {
        let ([first, second], []) = bytes.as_chunks() else { return None };
        (first != second).then(|| DataKey([*first, *second]))
    }

    /// Returns the secret bytes.
    pub fn bytes(&self) -> &[u8] {
        self.0.as_flattened()
    }
}

impl Drop for DataKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey")
    }
}

/// A data key that is encrypted with a wrapping key. It is useless without that wrapping key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WrappedKey {
    /// The ID of the data key.
    pub id: DataKeyId,
    /// The name of the wrapping key, such as `file:3fa9c2d1e07b5a64` or `vault:transit/blockd:v2`.
    pub wrapping_key: String,
    /// The encrypted data key, in the format of the wrapping key's provider.
    pub ciphertext: String,
}

/// The data key of each encrypted branch among those that a session or a snapshot reader reads.
pub type BranchKeys = BTreeMap<BranchId, DataKeyId>;

/// Encrypts and decrypts blocks with one data key.
///
/// `from` and `to` have the same length, which is a multiple of the block size. `first_block` is the position of their
/// first block in the volume, counted in blocks.
pub trait Cipher: Send + Sync {
    /// Encrypts `from` into `to`.
    fn encrypt(&self, first_block: u64, from: &[u8], to: &mut [u8]);
    /// Decrypts `from` into `to`.
    fn decrypt(&self, first_block: u64, from: &[u8], to: &mut [u8]);
}

/// Creates the cipher for a data key.
pub type NewCipher = fn(&DataKey) -> Arc<dyn Cipher>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_key_needs_two_different_halves_and_is_never_printed() {
        let bytes = Vec::from_iter(0..65);
        assert_eq!(DataKey::from_bytes(&bytes), None);
        assert_eq!(DataKey::from_bytes(&[7; 64]), None);
        let key = DataKey::from_bytes(&bytes[..64]).unwrap();
        assert_eq!((key.bytes(), &*format!("{key:?}")), (&bytes[..64], "DataKey"));
    }
}
