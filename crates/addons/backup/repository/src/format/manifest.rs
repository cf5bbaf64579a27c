//! The description of one backup.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::index::Ref;
use super::seal::{Domain, random};
use super::{COMMITS, MANIFESTS, is_hex, path};
use crate::error::split_damage;
use crate::{Error, Repository, Result};

/// The digits at the beginning of a backup's ID that depend on its volume's name.
pub const PREFIX_LENGTH: usize = 6;

/// The kind of a backup's contents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// The image of a volume.
    #[default]
    Volume,
    /// A small file, such as a cluster's metadata.
    Blob,
}

/// The description of one backup. It never changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The backup's ID: 6 hexadecimal digits, a hyphen and 16 more.
    pub id: String,
    /// The kind of its contents.
    pub kind: Kind,
    /// The name of the volume or the blob.
    pub volume: String,
    /// The size of the image in bytes.
    pub size: u64,
    /// The moment that the backup represents, in seconds since 1970.
    pub time: u64,
    /// When the upload began, in milliseconds since 1970.
    pub started_ms: u64,
    /// When the upload ended, in milliseconds since 1970.
    pub finished_ms: u64,
    /// The name of the snapshot that was backed up. It may be empty.
    pub snapshot: String,
    /// The cluster that wrote the backup.
    pub cluster: String,
    /// The [term](crate::Owner::term) in which that cluster owned the volume, or 0 for a historical backup.
    pub term: u64,
    /// The policy that asked for the backup.
    pub policy: Option<String>,
    /// Shared by backups that were taken together.
    pub group: Option<String>,
    /// The backup whose unchanged chunks were reused. It is not needed to restore this one.
    pub base: Option<String>,
    /// The size of all chunks that are not zero, before compression and deduplication.
    pub data_bytes: u64,
    /// The bytes that were read from the source.
    pub bytes_read: u64,
    /// The bytes that the new patches have left out of their chunks, because they had not changed.
    #[serde(default)]
    pub bytes_omitted: u64,
    /// The bytes that were uploaded, including the index.
    pub bytes_uploaded: u64,
    /// The caller's own data, such as the volume's properties and labels.
    pub properties: BTreeMap<String, String>,
    /// The root of the index.
    pub root: String,
    /// See [`Manifest::sequence()`]. A backup in format 1 may lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// Until when S3 Object Lock protects the backup, in milliseconds since 1970 by the storage's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked_until_ms: Option<u64>,
}

impl Manifest {
    /// The backup's position among those of its name. It exceeds that of every backup that existed when this one
    /// began, whatever the clocks say.
    pub fn sequence(&self) -> u64 {
        self.sequence.unwrap_or(self.time.saturating_mul(1000))
    }

    /// Sorts backups of one volume from old to new. A later owner's backups are newer whatever its clock says.
    pub fn order(&self) -> (u64, u64, u64) {
        (self.term, self.sequence(), self.finished_ms)
    }

    /// Whether the backup was made of an outdated state. It then sorts before all other backups, whatever its time.
    pub fn is_historical(&self) -> bool {
        self.term == 0
    }

    pub(crate) fn root_ref(&self) -> Result<Ref> {
        Ref::parse(&self.root).ok_or_else(|| Error::corrupt(&path(MANIFESTS, &self.id)))
    }
}

/// A copy of a manifest, with the size and the date of its object.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Copied {
    pub size: u64,
    pub modified_ms: i64,
    pub manifest: Manifest,
}

/// Copies of manifests by their IDs.
pub(crate) type Summary = BTreeMap<String, Copied>;

/// Whether `text` has the form of a backup's ID.
pub fn is_id(text: &str) -> bool {
    text.split_once('-').is_some_and(|(volume, random)| is_hex(volume, PREFIX_LENGTH) && is_hex(random, 16))
}

impl Repository {
    /// How the IDs of a volume's backups begin. Other volumes may have the same prefix.
    pub(crate) fn id_prefix(&self, volume: &str) -> String {
        hex::encode(&self.keys.hash(Domain::Volume, volume.as_bytes())[..3])
    }

    pub(crate) fn new_id(&self, volume: &str) -> String {
        format!("{}-{}", self.id_prefix(volume), hex::encode(random::<8>()))
    }

    /// The sorted IDs that name the objects of a folder. Foreign files are ignored.
    pub(crate) async fn ids(&self, folder: &str, prefix: &str) -> Result<Vec<String>> {
        let mut names = self.storage.names(folder, prefix).await?;
        names.retain(|name| is_id(name));
        Ok(names)
    }

    /// Writes the marker that commits a backup. It holds a copy of the manifest, so that one bad sector in that does not
    /// cost the whole backup.
    pub(crate) async fn put_commit_marker(&self, manifest: &Manifest) -> Result<()> {
        self.put_json(&path(COMMITS, &manifest.id), manifest).await
    }

    /// Reads a manifest, whether or not it is committed. A corrupt one is repaired from its commit marker.
    ///
    /// A missing one is not, because a fenced run can leave a marker for a backup whose data a prune has removed.
    pub(crate) async fn load_manifest(&self, id: &str) -> Result<Option<Manifest>> {
        let name = path(MANIFESTS, id);
        let damage = match self.get_json(&name).await {
            Err(error) if error.damage().is_some() => error,
            result => return result,
        };
        // The markers of version 0.3.0 are empty, which counts as damage here.
        let Ok(Some(copy)) = split_damage(self.get_json::<Manifest>(&path(COMMITS, id)).await)? else {
            return Err(damage);
        };
        let is_repaired = self.put_json(&name, &copy).await.is_ok();
        tracing::warn!(%damage, is_repaired, "reading the copy of a manifest");
        Ok(Some(copy))
    }
}
