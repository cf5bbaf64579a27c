//! The rows and the commands, generated from the `state.proto` in each folder.
//!
//! All those files share one package, so a message can move to another folder without changing the format. They are
//! proto2, because prost turns a `required` field into a plain one. A field that is added after a release must be
//! `optional`, and stay unset below its feature level; see `docs/internals/compatibility.md`.
//!
//! Sizes are in bytes. A point in time that ends in `_ms` is in Unix milliseconds, except that one that ends in
//! `uptime_ms` is a value of [`MetaState::uptime_ms`](crate::MetaState::uptime_ms). A field `force` holds the
//! administrator's reason, for the event log.
#![allow(missing_docs, clippy::all, clippy::pedantic, clippy::restriction, reason = "generated code")]

use schema::strict::Decoder;
use std::sync::LazyLock;

/// Decodes these messages and those of the schema.
pub static DECODER: LazyLock<Decoder> =
    LazyLock::new(|| Decoder::new(include_bytes!("../generated/descriptors.bin")));

/// Implements `Debug` for a message that has a secret field.
macro_rules! redacted {
    ($name:ident) => {
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    };
}

include!("../generated/blockd.stored.rs");
