//! The events of the credentials for the dashboard and the HTTP API.

use super::login::LoginEvent;
use crate::roles::Rights;
use std::fmt;

/// An event that concerns an API token or a login.
#[derive(Clone, PartialEq, Eq, Debug)]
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
