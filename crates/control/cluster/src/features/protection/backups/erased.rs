//! The backups that remain of volumes that no longer exist.
//!
//! They stay until an administrator deletes them, unless the repository has a period for them. That period begins only
//! with an erasure that this cluster has recorded. A volume can also be absent because it belongs to another cluster, or
//! because it has not been restored yet after a disaster, and its backups are then all that is left of it.

use super::context::BackupContext;
use super::transaction::Transaction;
use crate::features::protection::restore;
use proto::VolumeId;
use proto::compat::FeatureLevel;
use schema::rows::task_work::Work;
use schema::rows::{Catalog, CatalogEntry, DeleteWork, ErasedVolume, Lineage, RepositoryConfig};
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

/// The most rows that one cleanup writes, and the most backups that one day's upkeep deletes. A task must fit into a row.
const CHANGES_MAX: usize = 2000;

/// Returns the lineages that a volume continues or was restored from. The volume may be in the trash.
fn living_lineages(cx: &BackupContext) -> BTreeSet<String> {
    let volumes = cx.state.volumes().keys().chain(cx.state.trash().keys());
    let own = |volume: VolumeId| Lineage::hash(&super::recovery::lineage_of(cx.state, volume).id);
    volumes.flat_map(|volume| [own(*volume), restore::identity(cx.state, *volume)]).collect()
}

/// Records the erasure of each volume whose `Lineage` is about to be removed, and forgets the erasures that have ended.
pub(super) fn record_erasures<'a>(
    cx: &'a BackupContext,
    mut transaction: Transaction<'a>,
) -> Transaction<'a> {
    if cx.state.level() < FeatureLevel::V0_4 {
        return transaction;
    }
    let is_erased = |id: &str| id.parse().is_ok_and(|id| cx.state.any_volume(VolumeId(id)).is_none());
    let erased = Vec::from_iter(cx.tables.named::<Lineage>().filter(|(id, _)| is_erased(id)));
    if erased.is_empty() && cx.tables.values::<ErasedVolume>().next().is_none() {
        return transaction;
    }

    let living = living_lineages(cx);
    let backups = cx.tables.values::<Catalog>().flat_map(|catalog| &catalog.backups);
    let listed = BTreeSet::from_iter(backups.map(|backup| backup.lineage.as_str()));
    let is_left_over = |lineage: &str| listed.contains(lineage) && !living.contains(lineage);

    let new = erased.into_iter().map(|(_, lineage)| Lineage::hash(&lineage.id));
    for lineage in new.filter(|lineage| is_left_over(lineage)).take(CHANGES_MAX) {
        transaction = transaction.put(&lineage, &ErasedVolume { erased_ms: cx.now_ms });
    }
    let ended = cx.tables.named::<ErasedVolume>().filter(|(lineage, _)| !is_left_over(lineage));
    ended
        .take(CHANGES_MAX)
        .fold(transaction, |transaction, (lineage, _)| transaction.delete::<ErasedVolume>(lineage))
}

/// The backups in one repository to which its period applies.
pub(super) struct Expiring<'a> {
    /// For each by its ID, when its period began.
    since_ms: BTreeMap<&'a str, u64>,
    period_ms: u64,
}

impl<'a> Expiring<'a> {
    pub fn find(cx: &BackupContext<'a>, repository: &str) -> Expiring<'a> {
        let period_ms =
            cx.tables.find::<RepositoryConfig>(repository).and_then(|config| config.keep_deleted_ms);
        let Some(period_ms) = period_ms else { return Expiring { since_ms: BTreeMap::new(), period_ms: 0 } };

        let backups = Vec::from_iter(cx.catalogs(repository).flat_map(|catalog| &catalog.backups));
        // If another cluster has backed a lineage up, the guest may live on there.
        let foreign = backups.iter().filter(|backup| !cx.is_own(backup)).map(|backup| backup.lineage.clone());
        let needed: BTreeSet<String> = foreign.chain(living_lineages(cx)).collect();
        // `backup restore` may have brought the volume back under its name, with a lineage that has no backup yet.
        let covered = BTreeSet::from_iter(backups.iter().map(|backup| backup.volume_id));
        let is_back =
            |name: &str| cx.state.volume_named(name).is_some_and(|(id, _)| !covered.contains(&id.0));
        let erased_ms = |backup: &CatalogEntry| {
            let is_free = !backup.pinned && !needed.contains(&backup.lineage) && !is_back(&backup.volume);
            if is_free { Some(cx.tables.find::<ErasedVolume>(&backup.lineage)?.erased_ms) } else { None }
        };

        // A guest's point needs all its disks, so it lasts as long as any of them does.
        let mut points = BTreeMap::<_, Vec<&CatalogEntry>>::new();
        for backup in backups {
            let instant = (&backup.cluster_id, backup.instant.as_ref().unwrap_or(&backup.id));
            points.entry(instant).or_default().push(backup);
        }
        let mut since_ms = BTreeMap::new();
        for disks in points.into_values() {
            let times = disks.iter().map(|backup| erased_ms(backup)).collect::<Option<Vec<_>>>();
            if let Some(latest) = times.into_iter().flatten().max() {
                since_ms.extend(disks.iter().map(|backup| (backup.id.as_str(), latest)));
            }
        }
        Expiring { since_ms, period_ms }
    }

    /// Returns when a backup expires, in Unix milliseconds.
    fn expires_ms(&self, backup: &CatalogEntry) -> Option<u64> {
        Some(self.since_ms.get(backup.id.as_str())?.saturating_add(self.period_ms))
    }
}

/// Returns the work that deletes the backups whose period has ended.
pub(super) fn expiry(cx: &BackupContext, repository: &str) -> Option<Work> {
    let Expiring { since_ms, period_ms } = Expiring::find(cx, repository);
    if since_ms.is_empty() || !cx.backups().may_expire(cx.now_ms) {
        return None;
    }
    let expired =
        since_ms.into_iter().filter(|(_, since_ms)| cx.backups().age_ms(*since_ms, cx.now_ms) >= period_ms);
    let backups = Vec::from_iter(expired.map(|(id, _)| id.to_owned()).take(CHANGES_MAX));
    let work = DeleteWork { repository: repository.into(), backups, is_expiry: Some(true) };
    (!work.backups.is_empty()).then_some(Work::Delete(work))
}

/// Describes the backups of one absent volume in one repository, which are given oldest first.
pub(super) fn describe(
    cx: &BackupContext,
    repository: &str,
    expiring: &Expiring,
    backups: &[&CatalogEntry],
) -> v1::RemainingBackups {
    // The backup that uploaded most of the data has usually expired, while its data remains.
    let (oldest, later) = backups.split_first().expect("the volume is known from its backups");
    let uploads = later.iter().map(|backup| backup.uploaded_bytes);
    let expiries = backups.iter().map(|backup| expiring.expires_ms(backup)).collect::<Option<Vec<_>>>();
    v1::RemainingBackups {
        repository: repository.into(),
        backups: backups.len() as u64,
        bytes: uploads.fold(oldest.data_bytes.unwrap_or(oldest.size), u64::saturating_add),
        erased_ms: cx.tables.find::<ErasedVolume>(&oldest.lineage).map(|erased| erased.erased_ms),
        expires_ms: expiries.into_iter().flatten().max(),
    }
}
