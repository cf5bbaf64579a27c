//! Second copies of the small objects on which much data depends.
//!
//! A bad sector in a chunk costs 1 MiB. In the table of a pack it would cost 32 MiB, in an index page 1 GiB, and in a
//! root the whole image. A *spare* has the same sealed bytes under another name. Nothing relies on its existence, so any
//! process may write or delete it at any time.

use std::collections::HashSet;

use bytes::Bytes;

use super::index::Ref;
use super::seal::TRAILER;
use super::{SPARES, path};
use crate::error::split_damage;
use crate::{Control, Error, Repository, Result};

pub fn spare_name(object: Ref) -> String {
    path(SPARES, &object.file_name())
}

impl Repository {
    /// The objects that have a spare.
    pub(crate) async fn list_spares(&self) -> Result<HashSet<Ref>> {
        let mut objects = HashSet::new();
        self.storage.scan(SPARES, |entry| objects.extend(Ref::parse(&entry.name))).await?;
        Ok(objects)
    }

    /// Writes the spare of a root, a page or a table, unless the storage is full.
    pub(crate) async fn put_spare(&self, object: Ref, sealed: Bytes) -> Result<()> {
        match self.storage.put(&spare_name(object), sealed).await {
            Err(error) if error.is_full() => Ok(()),
            result => result,
        }
    }

    /// Makes sure that `object` has an intact spare with this `content`. `is_listed` tells whether it has any.
    pub(crate) async fn renew_spare(
        &self,
        object: Ref,
        content: Bytes,
        is_listed: bool,
        control: &Control,
    ) -> Result<()> {
        if is_listed && let Some((sealed, _)) = self.load_spare(object, content.len() as u64).await? {
            control.transfer(sealed.len()).await;
            return Ok(());
        }
        let sealed = self.seal(&object.name(), content).await?;
        control.throttle(sealed.len()).await;
        self.put_spare(object, sealed).await
    }

    /// Returns an intact spare sealed and unsealed. Its content has at most `max` bytes.
    pub(crate) async fn load_spare(&self, object: Ref, max: u64) -> Result<Option<(Bytes, Bytes)>> {
        let Some(sealed) = self.storage.get_at_most(&spare_name(object), 0, max + TRAILER as u64).await?
        else {
            return Ok(None);
        };
        let content = split_damage(self.unseal_at_most(&object.name(), sealed.clone(), max).await)?;
        Ok(content.ok().map(|content| (sealed, content)))
    }

    /// Repairs a root or a page whose read has failed with `damage`. The reader goes on even if it may not write.
    pub(crate) async fn replace_from_spare(&self, object: Ref, sealed: Bytes, damage: &Error) {
        let is_repaired = self.storage.put(&object.name(), sealed).await.is_ok();
        tracing::warn!(%damage, is_repaired, "reading the spare of an index object");
    }
}
