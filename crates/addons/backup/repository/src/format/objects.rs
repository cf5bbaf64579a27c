//! Reading and writing sealed objects.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::size_max;
use crate::error::split_damage;
use crate::{Error, Repository, Result, blocking};

/// The factor by which the content of an object may exceed [`size_max`]. JSON compresses well.
const EXPANSION_MAX: u64 = 4;

impl Repository {
    pub(crate) async fn seal(&self, name: &str, content: Bytes) -> Result<Bytes> {
        let keys = self.keys.clone();
        let name = name.to_owned();
        blocking(move || Ok(keys.seal(&name, &content))).await
    }

    pub(crate) async fn unseal(&self, name: &str, sealed: Bytes) -> Result<Bytes> {
        self.unseal_at_most(name, sealed, EXPANSION_MAX * size_max(name)).await
    }

    pub(crate) async fn unseal_at_most(&self, name: &str, sealed: Bytes, max: u64) -> Result<Bytes> {
        let keys = self.keys.clone();
        let name = name.to_owned();
        blocking(move || keys.unseal_at_most(&name, sealed, max).ok_or_else(|| Error::corrupt(&name))).await
    }

    pub(crate) async fn put_sealed(&self, name: &str, content: Bytes) -> Result<()> {
        self.storage.put(name, self.seal(name, content).await?).await
    }

    /// Skips the versions that fail authentication. If two others differ, one was forged with the key, so neither counts.
    pub(crate) async fn get_sealed(&self, name: &str) -> Result<Option<Bytes>> {
        let mut found: Option<Bytes> = None;
        let mut exists = false;
        for version in self.storage.versions(name) {
            let Some(sealed) = self.storage.get_version(name, version).await? else { continue };
            exists = true;
            if let Ok(content) = split_damage(self.unseal(name, sealed).await)? {
                if found.as_ref().is_some_and(|other| *other != content) {
                    return Err(Error::corrupt(name));
                }
                found = Some(content);
            }
        }
        if exists && found.is_none() { Err(Error::corrupt(name)) } else { Ok(found) }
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
