//! Issues and revokes credentials, on the leader. [`crate::access`] checks them.
//!
//! - [`issuer`] is the certificate authority.
//! - [`login`] verifies and changes the users' logins.
//! - [`settings`] manages the API tokens.

pub mod issuer;
pub mod login;
pub mod revocation;
pub mod settings;
