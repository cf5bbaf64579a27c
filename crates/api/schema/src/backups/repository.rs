//! The names by which the backups in a repository are found.

use crate::backups::METADATA_NAME;
use crate::rows::{Catalog, CatalogEntry, Lineage};

impl Catalog {
    /// Returns whether it lists the backups of a cluster's metadata instead of a volume's.
    #[must_use]
    pub fn is_metadata(&self) -> bool {
        self.backups.last().is_some_and(|backup| backup.is_metadata)
    }
}

impl CatalogEntry {
    /// Returns whether `name` is the backup's ID, its `VOLUME` or `VOLUME@SNAPSHOT`, or `.metadata` for a backup of any
    /// cluster's metadata.
    #[must_use]
    pub fn is_named(&self, name: &str) -> bool {
        [&self.id, &self.volume].iter().any(|own| *own == name)
            || name.split_once('@') == Some((&self.volume, &self.snapshot))
            || (name == METADATA_NAME && self.is_metadata)
    }
}

impl Lineage {
    /// Returns the ID of the lineage that begins with this volume. `cluster` is the cluster's ID in hexadecimal.
    /// Repositories contain these IDs, so their form must never change.
    #[must_use]
    pub fn initial_id(cluster: &str, volume: u64) -> String {
        format!("{cluster}/{volume}")
    }

    /// Returns the [`CatalogEntry::lineage`] for the lineage with this ID.
    #[must_use]
    pub fn hash(id: &str) -> String {
        format!("{:012x}", proto::checksum::xxh3(0, id.as_bytes()) >> 16)
    }
}
