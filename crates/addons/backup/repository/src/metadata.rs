//! The second encryption of a backup of a cluster's metadata.
//!
//! The metadata holds the key of the certificate authority and the keys of all repositories. The readers of one
//! repository, such as a standby site, must not get these.

use bytes::Bytes;
use errors::{ErrorCode, Failure};

use crate::Key;
use crate::format::seal::Keys;

const HEADER: &str = "blockd sealed metadata 1\n";

/// Encrypts a file of `cluster backup`. The key must come from [`Key::generate`], because it is not stretched.
pub fn seal(key: &Key, file: &[u8]) -> Vec<u8> {
    let sealed = Keys::derive(key.expose().as_bytes()).seal("metadata", file);
    [HEADER.as_bytes(), &sealed[..]].concat()
}

/// Reverses [`seal`].
///
/// # Errors
///
/// Fails unless `blob` was sealed with this key.
pub fn unseal(key: &Key, blob: &[u8]) -> Result<Bytes, Failure> {
    let keys = Keys::derive(key.expose().as_bytes());
    let sealed = blob.strip_prefix(HEADER.as_bytes()).map(Bytes::copy_from_slice);
    sealed.and_then(|sealed| keys.unseal("metadata", sealed)).ok_or_else(|| {
        Failure::new(ErrorCode::WRONG_REPOSITORY_KEY, "wrong metadata key for this backup")
            .fix("give --kit the recovery kit of the cluster that made the backup")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_key_opens_the_metadata() {
        let key = Key::generate();
        let file: &[u8] = br#"{"blockd_backup":1}"#;
        let blob = seal(&key, file);
        assert!(unseal(&key, file).is_err());
        assert_eq!(unseal(&key, &blob).unwrap(), file);
        assert!(unseal(&Key::generate(), &blob).is_err());
    }
}
