//! The part that backups play in the recovery of a volume, which `features/volumes/recover/` directs.

use super::context::BackupContext;
use super::order::Found;
use schema::rows::{CatalogEntry, RepositoryConfig};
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

fn pop_newest<'a>(lists: &mut [Vec<Found<'a>>]) -> Option<Found<'a>> {
    let ends = lists.iter().enumerate().filter_map(|(index, list)| Some((index, *list.last()?)));
    let (index, _) = ends.reduce(|best, next| if next.1.seems_newer_than(&best.1) { next } else { best })?;
    lists[index].pop()
}
