//! Listing, deleting and pinning backups.
//!
//! A backup exists while both its manifest and its commit marker exist. A pin and a deletion each write their own
//! object first and then look for the other's, so at most one of them succeeds.

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::error::split_damage;
use crate::format::index::Ref;
use crate::format::manifest::is_id;
use crate::format::seal::Domain;
use crate::format::{COMMITS, DAMAGED, DATA, DELETIONS, MANIFESTS, PINS, RUNS, path, unique};
use crate::{CONCURRENCY, Damage, DamagedBackup, Error, Manifest, Repository, Result};

/// The backups in a repository.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Listing {
    /// Sorted by volume, and then from old to new.
    pub backups: Vec<Manifest>,
    /// The backups whose manifest is corrupt.
    pub unreadable: Vec<DamagedBackup>,
}

/// Keeps a backup from being deleted by any cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// The ID of the backup.
    pub backup: String,
    /// Says who needs the backup. One name can pin several backups.
    pub name: String,
    /// An explanation for the operator.
    pub note: String,
    /// When the pin was set, in seconds since 1970.
    pub time: u64,
}

/// The space that the chunks and indexes of a repository occupy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The number of objects.
    pub objects: u64,
    /// Their total size.
    pub bytes: u64,
}

fn no_such_backup(id: &str) -> Error {
    Error::NoSuchBackup { backup: id.to_owned() }
}

impl Repository {
    /// Lists the backups of one volume or blob, or all backups. It takes two listings and about two reads for each
    /// volume, and the reads only once for each handle.
    pub async fn list(&self, volume: Option<&str>) -> Result<Listing> {
        let prefix = volume.map(|volume| self.id_prefix(volume)).unwrap_or_default();
        let mut listing = Listing::default();
        for (backup, found) in self.committed_manifests(&prefix).await? {
            match found {
                Ok(manifest) if volume.is_none_or(|volume| volume == manifest.volume) => {
                    listing.backups.push(manifest);
                }
                Ok(_) => {}
                Err(damage) => {
                    listing.unreadable.push(DamagedBackup { backup, volume: None, damage: vec![damage] })
                }
            }
        }
        listing.backups.sort_by(|a, b| (&a.volume, a.order()).cmp(&(&b.volume, b.order())));
        Ok(listing)
    }

    /// The IDs of all backups, sorted. It reads no manifest, so it is a cheap way to notice new backups.
    pub async fn backup_ids(&self) -> Result<Vec<String>> {
        self.ids(COMMITS, "").await
    }

    /// The newest backup of a volume or blob whose manifest is readable.
    pub async fn latest(&self, volume: &str) -> Result<Option<Manifest>> {
        Ok(self.list(Some(volume)).await?.backups.pop())
    }

    /// Reads the manifest of a backup.
    ///
    /// # Errors
    ///
    /// [`Error::NoSuchBackup`] and [`Error::DamagedBackup`], among others.
    pub async fn manifest(&self, id: &str) -> Result<Manifest> {
        self.check_committed(id).await?;
        split_damage(self.load_manifest(id).await)?
            .map_err(|damage| Error::DamagedBackup { backup: id.to_owned(), damage })?
            .ok_or_else(|| no_such_backup(id))
    }

    /// Like [`Repository::manifest`], but returns `None` if the backup is gone or its manifest is damaged.
    pub async fn usable_manifest(&self, id: &str) -> Result<Option<Manifest>> {
        match self.manifest(id).await {
            Err(Error::NoSuchBackup { .. } | Error::DamagedBackup { .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Adds up the stored data. It lists every object, which takes one request per 1,000 objects.
    pub async fn usage(&self) -> Result<Usage> {
        let mut usage = Usage::default();
        let count = |entry: crate::storage::Entry| {
            usage.objects += 1;
            usage.bytes += entry.size;
        };
        self.storage.scan(DATA, count).await?;
        Ok(usage)
    }

    /// Deletes a backup, even a damaged one. The next prune frees its space.
    ///
    /// # Errors
    ///
    /// [`Error::NoSuchBackup`] and [`Error::Pinned`], among others.
    pub async fn delete(&self, id: &str) -> Result<()> {
        self.check_committed(id).await?;
        self.erase(id, None).await
    }

    /// Pins a backup. Once this returns, the backup stays until [`Repository::unpin`]. It may be repeated.
    ///
    /// # Errors
    ///
    /// [`Error::NoSuchBackup`] or [`Error::BeingDeleted`] if a deletion came first.
    pub async fn pin(&self, id: &str, name: &str, note: &str) -> Result<()> {
        if !is_id(id) {
            return Err(no_such_backup(id));
        }
        // Each attempt has its own object, so that a failed attempt does not withdraw an earlier pin.
        let prefix = self.pin_prefix(id, name);
        let earlier = self.storage.names(PINS, &prefix).await?;
        let object = path(PINS, &format!("{prefix}{}", unique()));
        let pin = Pin { backup: id.into(), name: name.into(), note: note.into(), time: self.now_ms() / 1000 };
        self.put_json(&object, &pin).await?;
        let outcome = if self.storage.list_starting_with(DELETIONS, id).await?.is_empty() {
            self.manifest(id).await.map(drop)
        } else {
            Err(Error::BeingDeleted { backup: id.to_owned() })
        };
        if outcome.is_err() {
            self.storage.delete(&object).await?;
            return outcome;
        }
        self.delete_each(PINS, earlier).await
    }

    /// Removes a pin from a backup, if it is set.
    pub async fn unpin(&self, id: &str, name: &str) -> Result<()> {
        let mut objects = self.storage.names(PINS, &self.pin_prefix(id, name)).await?;
        // `pins` reports a corrupt pin under the name of its object.
        objects.extend(self.storage.names(PINS, id).await?.into_iter().filter(|object| object == name));
        self.delete_each(PINS, objects).await
    }

    /// All pins, sorted by backup.
    pub async fn pins(&self) -> Result<Vec<Pin>> {
        self.pins_of("").await
    }

    fn pin_prefix(&self, id: &str, name: &str) -> String {
        format!("{id}.{}.", hex::encode(&self.keys.hash(Domain::Pin, name.as_bytes())[..16]))
    }

    async fn pins_of(&self, prefix: &str) -> Result<Vec<Pin>> {
        let names = self.storage.names(PINS, prefix).await?;
        let pins = stream::iter(names).map(|name| self.load_pin(name)).buffered(CONCURRENCY);
        let mut pins: Vec<Pin> = pins.try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
        pins.dedup_by(|a, b| a.backup == b.backup && a.name == b.name);
        Ok(pins)
    }

    async fn load_pin(&self, name: String) -> Result<Option<Pin>> {
        Ok(split_damage(self.get_json(&path(PINS, &name)).await)?.unwrap_or_else(|damage| {
            let backup = name.split('.').next().unwrap_or_default().to_owned();
            Some(Pin { backup, name, note: damage.to_string(), time: 0 })
        }))
    }

    /// A listing that overlaps a repeated `pin` can miss both the new object and the old one. That is harmless:
    /// if the deletion was announced before the listing, the repeated `pin` fails and leaves the old object.
    async fn check_unpinned(&self, id: &str) -> Result<()> {
        if self.storage.names(PINS, id).await?.is_empty() {
            return Ok(());
        }
        let pins = self.pins_of(id).await?.into_iter().map(|pin| pin.name).collect();
        Err(Error::Pinned { backup: id.to_owned(), pins })
    }

    /// Whether the backup's commit marker exists. Its manifest may be damaged.
    pub async fn is_committed(&self, id: &str) -> Result<bool> {
        Ok(is_id(id) && self.storage.exists(&path(COMMITS, id)).await?)
    }

    async fn check_committed(&self, id: &str) -> Result<()> {
        if self.is_committed(id).await? { Ok(()) } else { Err(no_such_backup(id)) }
    }

    pub(crate) async fn delete_each(&self, folder: &str, names: Vec<String>) -> Result<()> {
        for name in names {
            self.storage.delete(&path(folder, &name)).await?;
        }
        Ok(())
    }

    /// Removes a manifest and its commit marker, unless the backup is pinned. With a `signature`, the announcement
    /// stays as the receipt of the deletion.
    pub(crate) async fn erase(&self, id: &str, signature: Option<&str>) -> Result<()> {
        // The first check only avoids announcing a deletion that is bound to fail.
        self.check_unpinned(id).await?;
        let suffix = signature.map(|signature| format!(".{signature}")).unwrap_or_default();
        let announcement = path(DELETIONS, &format!("{id}.{}{suffix}", unique()));
        self.put_from_reserve(&announcement, bytes::Bytes::new()).await?;
        let outcome = self.check_unpinned(id).await;
        if outcome.is_ok() {
            self.storage.delete(&path(COMMITS, id)).await?;
            self.storage.delete(&path(MANIFESTS, id)).await?;
            // A fenced run may have written its marker between the two deletions.
            self.storage.delete(&path(COMMITS, id)).await?;
        }
        if outcome.is_err() || signature.is_none() {
            self.storage.delete(&announcement).await?;
        }
        outcome
    }

    /// Removes the manifests that ended runs did not commit, and those that interrupted deletions left.
    pub(crate) async fn erase_uncommitted(&self, prefix: &str) -> Result<()> {
        let manifests = self.ids(MANIFESTS, prefix).await?;
        let runs = self.ids(RUNS, prefix).await?;
        let commits = self.ids(COMMITS, prefix).await?;
        for id in manifests {
            if runs.binary_search(&id).is_err() && commits.binary_search(&id).is_err() {
                match self.erase(&id, None).await {
                    Ok(()) | Err(Error::Pinned { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Marks a data object so that the next backup that contains it uploads it again. Returns whether it is marked.
    pub(crate) async fn record_damage(&self, damage: &Damage) -> bool {
        let Some(object) = damage.object.rsplit('/').next().and_then(Ref::parse) else { return false };
        let result = self.put_marker(&path(DAMAGED, &object.file_name())).await;
        // The credentials may be read-only, which must not hide the damage from the caller.
        result.inspect_err(|error| tracing::warn!(%error, "cannot record a damaged object")).is_ok()
    }

    /// Attributes damage to the backup that was being read, unless that backup was deleted meanwhile.
    pub(crate) async fn attribute<T>(&self, id: &str, result: Result<T>) -> Result<T> {
        let damage = match split_damage(result)? {
            Ok(value) => return Ok(value),
            Err(damage) => damage,
        };
        self.check_committed(id).await?;
        self.record_damage(&damage).await;
        Err(Error::DamagedBackup { backup: id.to_owned(), damage })
    }
}
