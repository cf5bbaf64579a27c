//! Stores and loads the state, and keeps what is derived from its [tables](schema::table).
//!
//! The I/O layer commits the rows that a command changed to its database, together with the applied index.
//!
//! - `persist.rs` converts between the state and its rows, and refuses rows that contradict each other.
//! - `index.rs` has the lookup tables that are derived from the rows.
//! - `changelog.rs` tells the leader which parts of the state recent commands have changed.

pub mod changelog;
pub mod index;
mod persist;

use proto::ChunkIndex;
use proto::compat::{FeatureLevel, SUPPORTED};
use proto::pages::PAGE_CHUNKS;
use schema::strict::Unreadable;

/// The stored rows cannot be loaded, because the database is corrupt or was written by a newer metad.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum LoadError {
    /// This build does not support the feature level of the metadata.
    #[error(
        "the metadata has feature level {0}, but this metadata server supports levels {SUPPORTED}. Install a release that \
         supports level {0} (docs/guides/upgrade.md)"
    )]
    Level(FeatureLevel),
    /// A key or value cannot be decoded.
    #[error("cannot decode a row of table {table} (key {key:02x?}): {cause}")]
    Row { table: &'static str, key: Vec<u8>, cause: Unreadable },
    /// The rows contradict each other, as described by the text.
    #[error("metadata is inconsistent: {0}")]
    Inconsistent(&'static str),
}

/// Returns the number of the page that contains the chunk. A page is one row with [`PAGE_CHUNKS`] consecutive chunks of
/// a volume.
pub(crate) fn page_of(chunk: ChunkIndex) -> u32 {
    chunk.0 / PAGE_CHUNKS
}
