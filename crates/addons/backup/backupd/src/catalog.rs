//! The cluster's record of the backups that each repository should have.
//!
//! A listing adds backups to the catalog, but never removes one by itself. The storage may have been rolled back, and the
//! cluster would then take an old backup for the newest. A backup leaves only if the repository has the receipt of its
//! deletion, or if another cluster is responsible for it. Otherwise it stays, and is marked as missing.
//!
//! A daemon of 0.3.0 leaves no receipts, so below feature level 15 the catalog only copies the listing.

use crate::repositories::Repo;
use crate::{Daemon, Result};
use client::backup_rows::{self, Commit};
use grpc::v1::EventKind;
use prost::Message;
use protection_rules::backups::state::Stored;
use protection_rules::backups::volume_record_name;
use proto::compat::FeatureLevel;
use proto::text::{abbreviate, count};
use repository::{Absence, Manifest};
use schema::rows::{Catalog, CatalogEntry};
use std::collections::{BTreeMap, BTreeSet};

/// The most backups in one catalog row, which keeps it below metad's limit.
const CATALOG_MAX: usize = 400;
/// The most bytes that those backups may take. With long names of volumes and claims, fewer of them fit.
const CATALOG_BYTES_MAX: usize = 240 << 10;

/// Inserts a backup before the later ones of a list that is ordered from old to new.
fn insert(backups: &mut Vec<CatalogEntry>, entry: CatalogEntry) {
    let position =
        backups.iter().rposition(|other| other.sequence <= entry.sequence).map_or(0, |last| last + 1);
    backups.insert(position, entry);
}

/// Returns the row for the backups of one volume, of which `omitted` older ones are left out already.
fn catalog(repository: &str, volume: &str, mut backups: Vec<CatalogEntry>, omitted: u64) -> Catalog {
    let largest = backups.iter().map(Message::encoded_len).fold(1, usize::max);
    let excess = backups.len().saturating_sub(CATALOG_MAX.min(CATALOG_BYTES_MAX / largest));
    backups.drain(..excess);
    Catalog {
        repository: repository.into(),
        volume: volume.into(),
        backups,
        omitted: omitted + excess as u64,
    }
}

impl Repo {
    fn keeps_record(&self) -> bool {
        self.level() >= FeatureLevel::V0_4
    }

    /// Returns the catalog rows of one volume, or of all.
    pub(crate) async fn catalogs(
        &self,
        daemon: &Daemon,
        volume: Option<&str>,
    ) -> Result<Vec<Stored<Catalog>>> {
        let prefix = volume_record_name(&self.name, volume.unwrap_or_default());
        let mut stored = backup_rows::list_prefixed::<Catalog>(&daemon.control, &prefix).await?;
        stored.retain(|row| volume.is_none_or(|volume| volume == row.value.volume));
        Ok(stored)
    }

    /// Returns the backups of one volume, or of all, that the catalog has as missing.
    pub(crate) async fn missing(&self, daemon: &Daemon, volume: Option<&str>) -> Result<Vec<CatalogEntry>> {
        let entries = self.catalogs(daemon, volume).await?.into_iter().flat_map(|row| row.value.backups);
        Ok(entries.filter(CatalogEntry::is_missing).collect())
    }

    /// Records a backup that was just made, so that it is missed even if no listing ever shows it.
    pub(crate) async fn note_backup(&self, daemon: &Daemon, backup: &Manifest) -> Result<()> {
        if !self.keeps_record() {
            return Ok(());
        }
        let entry = self.entry(backup);
        let add = |row: &mut Catalog| {
            if row.backups.iter().all(|other| other.id != entry.id) {
                let mut backups = std::mem::take(&mut row.backups);
                insert(&mut backups, entry.clone());
                *row = catalog(&self.name, &entry.volume, backups, row.omitted);
            }
        };
        backup_rows::update(&daemon.control, &volume_record_name(&self.name, &entry.volume), add).await?;
        Ok(())
    }

    /// Deletes a backup, or acknowledges that it has vanished. Every deletion goes through here, because any other looks
    /// like a loss. The caller should then call [`Repo::refresh_catalog`].
    pub(crate) async fn delete_backup(&self, id: &str) -> repository::Result<()> {
        self.delete_with_receipt(id, &self.cluster).await
    }

    /// Records for each backup in `read_since_ms` that all its data has been read since that time.
    pub(crate) async fn note_verified(
        &self,
        daemon: &Daemon,
        read_since_ms: &BTreeMap<String, u64>,
    ) -> Result<()> {
        if !self.keeps_record() {
            return Ok(());
        }
        for row in self.catalogs(daemon, None).await? {
            let mut stored = Some(row);
            while let Some(Stored { name, mut value, version }) = stored.take() {
                let before = value.clone();
                for entry in &mut value.backups {
                    entry.verified_ms = entry.verified_ms.max(read_since_ms.get(&entry.id).copied());
                }
                let commit = Commit::new().replace(&name, version, &value);
                if value != before && commit.try_send(&daemon.control).await?.is_none() {
                    stored = backup_rows::get(&daemon.control, &name).await?;
                }
            }
        }
        Ok(())
    }

    /// Brings the catalog of one volume, or of all, up to date, and returns the backups that the repository lists. Call
    /// this after adding, deleting or pinning a backup.
    ///
    /// # Errors
    ///
    /// Fails if the repository or metad cannot be reached.
    pub async fn refresh_catalog(&self, daemon: &Daemon, volume: Option<&str>) -> Result<Vec<CatalogEntry>> {
        // The versions are read first, so that a listing never replaces a later one.
        let stored = self.catalogs(daemon, volume).await?;
        let (entries, unreadable) = repository::cluster::entries(self, volume).await?;
        let entries = Vec::from_iter(entries.into_iter().map(|entry| entry.at_level(self.level())));

        let mut volumes = BTreeMap::<String, (Option<Stored<Catalog>>, Vec<CatalogEntry>)>::new();
        for row in stored {
            volumes.insert(row.value.volume.clone(), (Some(row), Vec::new()));
        }
        for entry in &entries {
            volumes.entry(entry.volume.clone()).or_default().1.push(entry.clone());
        }
        self.note_damage(daemon, &unreadable, &[]).await?;
        for (volume, (old, listed)) in volumes {
            self.update_catalog(daemon, &volume, old, listed, &unreadable).await?;
        }

        if volume.is_none() {
            let now = daemon.now_ms();
            self.update_status(daemon, |status| status.scanned_ms = now).await?;
        }
        Ok(entries)
    }

    async fn update_catalog(
        &self,
        daemon: &Daemon,
        volume: &str,
        old: Option<Stored<Catalog>>,
        mut backups: Vec<CatalogEntry>,
        unreadable: &[String],
    ) -> Result<()> {
        let known = old.as_ref().filter(|_| self.keeps_record()).map_or(&[][..], |old| &old.value.backups);
        let newest_listed = backups.iter().map(|listed| listed.sequence).max();
        let newest = known.iter().chain(&backups).max_by_key(|entry| entry.sequence);
        let has_written_last = newest.is_some_and(|newest| newest.cluster_id == self.cluster);
        for entry in known {
            // No retention deletes the newest backup of a volume and keeps an older one.
            let needs_receipt =
                has_written_last || newest_listed.is_some_and(|listed| listed < entry.sequence);
            match backups.iter_mut().find(|listed| listed.id == entry.id) {
                Some(listed) => listed.verified_ms = entry.verified_ms.filter(|_| !entry.is_missing()),
                None if unreadable.contains(&entry.id) => insert(&mut backups, entry.clone()),
                None => {
                    if let Some(kept) =
                        self.examine_absent(entry, needs_receipt || entry.is_missing()).await?
                    {
                        insert(&mut backups, kept);
                    }
                }
            }
        }

        let missing_ids = |entries: &[CatalogEntry]| {
            BTreeSet::from_iter(
                entries.iter().filter(|entry| entry.is_missing()).map(|entry| entry.id.clone()),
            )
        };
        let was_missing = missing_ids(known);
        let missing = missing_ids(&backups);
        let vanished = Vec::from_iter(missing.difference(&was_missing).cloned());
        let gone = known.iter().filter(|entry| backups.iter().all(|kept| kept.id != entry.id));
        let cleared =
            Vec::from_iter(gone.map(|entry| &entry.id).chain(was_missing.difference(&missing)).cloned());

        let name = volume_record_name(&self.name, volume);
        let new = catalog(&self.name, volume, backups, 0);
        let mut commit = match &old {
            Some(old) if old.value == new => return Ok(()),
            Some(old) if new.backups.is_empty() => Commit::new().remove(old),
            _ => Commit::new().replace(&name, old.as_ref().map_or(0, |old| old.version), &new),
        };
        if !vanished.is_empty() {
            let text = format!(
                "Repository {} has lost {} of {volume}, which this cluster has not deleted: {}",
                self.name,
                count(vanished.len(), "backup"),
                abbreviate(&vanished)
            );
            commit = commit.warning(EventKind::BackupDamaged, &text);
        }
        // After a conflict, the next refresh decides again.
        if commit.try_send(&daemon.control).await?.is_some() {
            self.note_damage(daemon, &vanished, &cleared).await?;
        }
        Ok(())
    }

    /// Returns the entry that the catalog keeps for a backup that a listing has not shown.
    async fn examine_absent(
        &self,
        entry: &CatalogEntry,
        needs_receipt: bool,
    ) -> Result<Option<CatalogEntry>> {
        let CatalogEntry { id, volume, cluster_id, .. } = entry;
        Ok(match self.explain_absence(id, volume, cluster_id, &self.cluster, needs_receipt).await? {
            Absence::Explained => None,
            Absence::Present => Some(CatalogEntry { is_missing: None, ..entry.clone() }),
            Absence::Vanished => {
                Some(CatalogEntry { is_missing: Some(true), pinned: false, ..entry.clone() })
            }
        })
    }
}
