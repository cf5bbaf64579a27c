//! The names by which the backups in a repository are found.

use crate::backups::METADATA_NAME;
use crate::rows::{Catalog, CatalogEntry, Lineage};
use proto::compat::FeatureLevel;

impl Catalog {
    /// Returns whether it lists the backups of a cluster's metadata instead of a volume's.
    #[must_use]
    pub fn is_metadata(&self) -> bool {
        self.backups.last().is_some_and(|backup| backup.is_metadata)
    }
}

impl CatalogEntry {
    /// Returns the lowest feature level at which the entry may be stored.
    #[must_use]
    pub fn level(&self) -> FeatureLevel {
        let numbers = [self.local_ms, self.slot_ms, self.data_bytes, self.verified_ms];
        let has_guest_id = self.guest.as_ref().is_some_and(|guest| guest.id.is_some());
        if has_guest_id
            || self.is_extra.is_some()
            || self.is_missing.is_some()
            || numbers.iter().any(Option::is_some)
        {
            FeatureLevel::V0_4
        } else {
            FeatureLevel::FIRST
        }
    }

    /// Leaves out the fields that a cluster at `level` cannot store. The backup of an extra run then counts as manual.
    #[must_use]
    pub fn at_level(self, level: FeatureLevel) -> CatalogEntry {
        if level >= FeatureLevel::V0_4 {
            return self;
        }
        let policy = if self.is_extra() { String::new() } else { self.policy };
        CatalogEntry {
            policy,
            is_extra: None,
            local_ms: None,
            slot_ms: None,
            guest: self.guest.map(|guest| crate::rows::BackupGuest { id: None, ..guest }),
            data_bytes: None,
            verified_ms: None,
            is_missing: None,
            ..self
        }
    }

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
