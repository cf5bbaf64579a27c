//! The part that backups play in the recovery of a volume, which `features/volumes/recover/` directs.

use super::context::BackupContext;
use super::order::Found;
use crate::state::MetaState;
use crate::stored::BackupChange;
use proto::{JobId, VolumeId};
use schema::backups::state::SharedRow;
use schema::rows::{Catalog, CatalogEntry, Lineage, PolicyStatus, RepositoryConfig};
use schema::v1;
use std::cmp::Ordering;

/// The backups of one volume in all repositories.
pub(crate) struct Candidates<'a> {
    /// The intact backups, newest first.
    pub backups: Vec<Found<'a>>,
    /// Whether the first of them is certain to have the volume's latest state.
    pub has_latest: bool,
    /// The IDs of the damaged backups.
    pub damaged: Vec<String>,
}

/// Returns the backups of the volume `name` that the caller sees. If no volume has that name, they are the backups that
/// were made under it, and that no other volume continues.
pub(crate) fn candidates<'a>(cx: &BackupContext<'a>, name: &str) -> Candidates<'a> {
    let is_wanted = |backup: &&CatalogEntry| {
        cx.owner(backup).unwrap_or(&backup.volume) == name
            && cx.sees(backup)
            && !cx.describe(backup, &[]).predecessor
    };
    let mut damaged = Vec::new();
    // Each repository has one list, which ends with its newest backup.
    let mut lists = Vec::new();
    for (repository, _) in cx.tables.named::<RepositoryConfig>() {
        let mut list = Vec::new();
        for backup in cx.catalogs(repository).flat_map(|catalog| &catalog.backups).filter(is_wanted) {
            if cx.damaged(repository).contains(&backup.id) {
                damaged.push(backup.id.clone());
            } else {
                list.push(Found { repository, backup });
            }
        }
        list.sort_by_key(|found| found.backup.sequence);
        lists.push(list);
    }

    let rivals = Vec::from_iter(lists.iter().filter_map(|list| list.last().copied()));
    // The order is only partial, so the lists are merged. A sort would need a total one.
    let backups = Vec::from_iter(std::iter::from_fn(|| pop_newest(&mut lists)));
    let has_latest = backups.first().is_some_and(|first| {
        !first.is_historical() && rivals.iter().all(|rival| first.compare(rival).is_some_and(Ordering::is_ge))
    });
    Candidates { backups, has_latest, damaged }
}

/// Returns a repository in which the caller sees backups of a deleted volume whose `name` another one has taken.
pub(crate) fn repository_of_predecessor<'a>(cx: &BackupContext<'a>, name: &str) -> Option<&'a str> {
    let is_earlier = |backup: &CatalogEntry| cx.sees(backup) && cx.describe(backup, &[]).predecessor;
    let mut catalogs = cx.tables.values::<Catalog>();
    let found = catalogs.find(|catalog| catalog.volume == name && catalog.backups.iter().any(is_earlier))?;
    Some(found.repository.as_str())
}

fn pop_newest<'a>(lists: &mut [Vec<Found<'a>>]) -> Option<Found<'a>> {
    let ends = lists.iter().enumerate().filter_map(|(index, list)| Some((index, *list.last()?)));
    let (index, _) = ends.reduce(|best, next| if next.1.seems_newer_than(&best.1) { next } else { best })?;
    lists[index].pop()
}

/// Ends the hold that a complete restore has left on its volume for a recovery, if that hold still exists.
pub(crate) fn release_restored(state: &mut MetaState, at: u64, volume: VolumeId) {
    if state.hold(volume).is_some_and(|hold| hold.kind() == v1::HoldKind::Restoring) {
        let mut change = BackupChange::default();
        change.commit.holds.push(v1::HoldChange { volume: volume.0, ..Default::default() });
        change.write(state, at);
    }
}

/// Lets the volume `new`, which `job` has restored from `backup`, take the place of `old` in all that concerns backups.
pub(crate) fn hand_over(
    state: &mut MetaState,
    at: u64,
    job: JobId,
    backup: &CatalogEntry,
    [old, new]: [VolumeId; 2],
) {
    let tables = state.backups();
    let mut change = BackupChange::default();

    let cluster = state.header().cluster.as_ref().map_or(0, |cluster| cluster.id.0);
    let initial =
        Lineage { id: Lineage::initial_id(&format!("{cluster:032x}"), old.0), ..Lineage::default() };
    let mut lineage = tables.value::<Lineage>(&old.0.to_string()).unwrap_or(initial);
    // Retention and standbys follow the lineage, so unrelated contents must not continue it.
    if Lineage::hash(&lineage.id) == backup.lineage {
        let fork = Lineage { id: format!("{}/{}-{job}", lineage.id, old.0), ..Lineage::default() };
        lineage.names.insert(backup.volume.clone());
        change.commit.put.push(fork.to_row(&old.0.to_string()));
        change.commit.put.push(lineage.to_row(&new.0.to_string()));
    }

    // The new volume has the labels from its backup. The cluster must warn if no policy selects those.
    for mut status in tables.all::<PolicyStatus>() {
        if status.value.covered.remove(&old) {
            status.value.covered.insert(new);
            change.commit.put.push(status.value.to_row(&status.name));
        }
    }
    change.write(state, at);
}
