//! The names and encodings of objects, as `docs/internals/backup-format.md` specifies them.

pub mod config;
pub mod index;
pub mod manifest;
pub mod seal;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Error, Repository, Result, blocking};

/// Chunks, index pages and index roots.
pub const DATA: &str = "data";
/// The manifest of each backup, committed or not.
pub const MANIFESTS: &str = "manifests";
/// The commit marker of each backup.
pub const COMMITS: &str = "commits";
/// The registration of each running backup.
pub const RUNS: &str = "runs";
/// The heartbeat of each running backup.
pub const HEARTBEATS: &str = "heartbeats";
/// Pins, named after their backup.
pub const PINS: &str = "pins";
/// Announcements that a backup is about to be deleted.
pub const DELETIONS: &str = "deletions";
/// A folder of ownership records for each volume name.
pub const OWNERS: &str = "owners";
/// Lists of data objects that seem unused.
pub const GARBAGE: &str = "garbage";
/// For each garbage list, the runs that may not have seen it.
pub const WAITS: &str = "waits";
/// Lists of data objects that a prune is deleting now.
pub const BATCHES: &str = "batches";
/// A marker for each data object that was found damaged.
pub const DAMAGED: &str = "damaged";

/// The name of an object in a folder.
pub fn path(folder: &str, name: &str) -> String {
    format!("{folder}/{name}")
}

/// Whether `text` is exactly `length` lowercase hexadecimal digits.
pub fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'))
}

/// A random string that makes a name unique.
pub fn unique() -> String {
    hex::encode(seal::random::<16>())
}

impl Repository {
    pub(crate) async fn seal(&self, name: &str, content: Bytes) -> Result<Bytes> {
        let (keys, name) = (self.keys.clone(), name.to_owned());
        blocking(move || Ok(keys.seal(&name, &content))).await
    }

    pub(crate) async fn unseal(&self, name: &str, sealed: Bytes) -> Result<Bytes> {
        let (keys, name) = (self.keys.clone(), name.to_owned());
        blocking(move || keys.unseal(&name, sealed).ok_or_else(|| Error::corrupt(&name))).await
    }

    pub(crate) async fn put_sealed(&self, name: &str, content: Bytes) -> Result<()> {
        self.storage.put(name, self.seal(name, content).await?).await
    }

    pub(crate) async fn get_sealed(&self, name: &str) -> Result<Option<Bytes>> {
        match self.storage.get(name).await? {
            Some(sealed) => self.unseal(name, sealed).await.map(Some),
            None => Ok(None),
        }
    }

    /// Writes an object whose existence is its only meaning.
    pub(crate) async fn put_marker(&self, name: &str) -> Result<()> {
        self.storage.put(name, self.keys.seal(name, &[])).await
    }

    pub(crate) async fn put_json<T: Serialize + Sync>(&self, name: &str, value: &T) -> Result<()> {
        let json = serde_json::to_vec(value).expect("the records have only strings as keys");
        self.put_sealed(name, json.into()).await
    }

    pub(crate) async fn get_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let Some(json) = self.get_sealed(name).await? else { return Ok(None) };
        serde_json::from_slice(&json).map(Some).map_err(|_| Error::corrupt(name))
    }
}
