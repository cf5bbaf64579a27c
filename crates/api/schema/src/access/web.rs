//! The tokens for the dashboard and the HTTP API, and the logins. They are stored as one row.

use super::TokenHash;
use super::login::{LoginEvent, LoginOp, Logins};
use crate::roles::Rights;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// A token for the dashboard, the HTTP API and the metrics pages. The secret itself is not stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ApiToken {
    /// The digest of the secret.
    pub hash: TokenHash,
    /// The token's permissions.
    pub rights: Rights,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// When the token expires, in Unix milliseconds, if ever.
    pub expires_ms: Option<u64>,
}

impl ApiToken {
    /// Returns whether the token has not expired by `wall_ms`.
    pub fn is_current(&self, wall_ms: u64) -> bool {
        self.expires_ms.is_none_or(|expires| wall_ms < expires)
    }
}

/// The API tokens and the logins.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Web {
    /// The tokens by name. An expired one stays until it is revoked, so that listing it explains why it fails.
    pub tokens: BTreeMap<String, ApiToken>,
    /// The users' logins, or `None` until they are first changed.
    pub logins: Option<Logins>,
}

impl Web {
    /// Returns whether there is nothing to store.
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty() && self.logins.is_none()
    }

    /// Returns the token with this digest and its name, unless it has expired by `wall_ms`.
    pub fn valid_token(&self, hash: &[u8], wall_ms: u64) -> Option<(&String, &ApiToken)> {
        self.tokens.iter().find(|(_, token)| token.hash == hash && token.is_current(wall_ms))
    }
}

/// A change of [`Web`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum WebOp {
    /// Creates a token that is valid for `ttl_ms`. With `replace`, it takes the place of an existing one.
    TokenCreate { name: String, hash: TokenHash, rights: Rights, ttl_ms: Option<u64>, replace: bool },
    /// Deletes a token.
    TokenRevoke { name: String },
    /// Changes a login or the settings of logins.
    Login(Box<LoginOp>),
}

/// An event that concerns [`Web`]. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the `Display` implementation describes each variant")]
pub enum WebEvent {
    TokenCreated { name: String, rights: Rights },
    TokenRevoked { name: String },
    Login(LoginEvent),
}

impl fmt::Display for WebEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WebEvent::TokenCreated { name, rights } => {
                write!(f, "Created token {name} with role {}", rights.describe())
            }
            WebEvent::TokenRevoked { name } => write!(f, "Revoked token {name}"),
            WebEvent::Login(event) => event.fmt(f),
        }
    }
}
