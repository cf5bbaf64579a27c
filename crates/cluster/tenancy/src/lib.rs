//! The rules for a cluster that several people share. The crate performs no I/O.
//!
//! - [`roles`] decides who may do what.
//! - [`audit`] records what they did, in a log whose integrity can be verified.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod access;
pub mod audit;
pub mod catalog;
pub mod properties;
pub mod publication;
pub mod roles;
