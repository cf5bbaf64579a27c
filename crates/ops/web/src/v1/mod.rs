//! The handlers of `/api/v1`.
//!
//! The JSON types are separate from the protobuf messages, so that those can change without breaking clients. Their
//! field names and units are those of `blockctl --format json`. Their doc comments become the OpenAPI description.

pub mod actions;
pub mod audit;
pub mod backups;
pub mod catalog;
pub mod cluster;
pub mod history;
pub mod keys;
pub mod login;
pub mod pools;
pub mod stream;
pub mod tasks;
mod types;
pub mod volumes;

use crate::error::{Error, Result};

/// Parses a drive's id.
fn parse_drive(text: &str) -> Result<u64> {
    let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
    id.ok_or_else(|| Error::malformed(format!("\"{text}\" is not a drive id of 16 hexadecimal digits")))
}

/// Converts each message of a list to its JSON type.
fn convert<'a, M: 'a, T: From<&'a M>>(messages: impl IntoIterator<Item = &'a M>) -> Vec<T> {
    messages.into_iter().map(T::from).collect()
}

/// Returns `None` for the empty string, which is how protobuf represents a missing one.
fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}
