//! The events and refusals that concern access to the cluster, and the parts of a login that the dashboard checks too.
//!
//! The feature `access` of the crate `cluster` has the tables and their commands.

pub mod login;
mod text;
pub mod web;

pub use text::{AccessEvent, AccessRefusal};

/// The SHA-256 digest of the secret of a token or an invitation.
pub type TokenHash = [u8; 32];
