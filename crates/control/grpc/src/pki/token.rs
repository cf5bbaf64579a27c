//! Join tokens and API tokens.

use crate::pki::{Error, Fingerprint, invalid};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The start of every token. The digit is the version of the encoding.
const PREFIX: &str = "blockd1-";
/// The number of digest bytes that are appended to detect a token that was copied incompletely.
const CHECK_BYTES: usize = 4;

/// The start of every API token, by which secret scanners can recognize one.
const API_PREFIX: &str = "blockd-api-";
/// The number of hexadecimal digits that follow [`API_PREFIX`].
const API_DIGITS: usize = 32;

/// Generates the text of an API token, which contains 128 random bits.
///
/// # Panics
/// Panics if the system has no source of randomness.
pub fn generate_api_token() -> String {
    format!("{API_PREFIX}{:032x}", u128::from_be_bytes(Secret::generate().0))
}

/// Returns the digest by which metad knows an API token, or `None` if `text` does not have the form of one.
pub fn api_token_hash(text: &str) -> Option<Fingerprint> {
    let digits = text.trim().strip_prefix(API_PREFIX)?;
    (digits.len() == API_DIGITS).then(|| Fingerprint::of(text.trim().as_bytes()))
}

/// The secret of a join token. metad stores only its [hash](Secret::hash).
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 16]);

impl Secret {
    /// Generates a random secret.
    ///
    /// # Panics
    /// Panics if the system has no source of randomness.
    pub fn generate() -> Secret {
        let mut bytes = [0; 16];
        aws_lc_rs::rand::fill(&mut bytes).expect("the system provides random bytes");
        Secret(bytes)
    }

    /// Returns the digest of the secret. The secret is random, so the hash needs no salt or stretching.
    pub fn hash(&self) -> Fingerprint {
        Fingerprint::of(&self.0)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// All that a new host needs to find the cluster, authenticate it, and be admitted. Its text form is one word.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Token {
    /// The addresses of the metads, as `host:port`.
    pub metads: Vec<String>,
    /// The fingerprint of the authority's certificate.
    pub authority: Fingerprint,
    /// Proves that an administrator has invited the host.
    pub secret: Secret,
    /// The token can enroll a blockd, but not a metad. metad does not rely on this copy of the flag.
    pub node_only: bool,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = postcard::to_vec(self).map_err(|_| fmt::Error)?;
        bytes.extend_from_slice(&Fingerprint::of(&bytes).0[..CHECK_BYTES]);
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Token {
    type Err = Error;

    fn from_str(text: &str) -> Result<Token, Error> {
        let refuse = invalid("join token");
        let text =
            text.trim().strip_prefix(PREFIX).ok_or_else(|| refuse("it must start with \"blockd1-\""))?;
        let decode = || {
            let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
            let (body, check) = bytes.split_last_chunk::<CHECK_BYTES>()?;
            Fingerprint::of(body).0.starts_with(check).then(|| postcard::from_bytes(body).ok())?
        };
        decode().ok_or_else(|| refuse("it is incomplete or mistyped"))
    }
}
