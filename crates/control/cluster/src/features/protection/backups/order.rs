//! Orders the backups of a volume without trusting their dates, which are only as good as the clock was.

use schema::rows::CatalogEntry;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// A backup and the name of its repository.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Found<'a> {
    pub repository: &'a str,
    pub backup: &'a CatalogEntry,
}

impl Found<'_> {
    /// Returns whether the backup was made of an outdated state, such as an old snapshot or a safety snapshot.
    pub fn is_historical(&self) -> bool {
        self.backup.sequence == 0
    }

    /// Compares two backups of one volume, of which the newer is the greater. Returns `None` if only dates could tell.
    pub fn compare(&self, other: &Found) -> Option<Ordering> {
        // Each repository has its own sequence numbers, but 0 means the same in all.
        if self.repository == other.repository || self.is_historical() || other.is_historical() {
            return Some(self.backup.sequence.cmp(&other.backup.sequence));
        }
        // Each cluster numbers its own branches, and those of unrelated volumes say nothing about their backups.
        if self.backup.cluster_id != other.backup.cluster_id || self.backup.lineage != other.backup.lineage {
            return None;
        }
        Some(self.backup.position?.cmp(&other.backup.position?))
    }

    /// Like [`Found::compare`], but falls back to the dates. That suits lists, but no decision.
    pub fn seems_newer_than(&self, other: &Found) -> bool {
        let known = self.compare(other).unwrap_or(Ordering::Equal);
        known.then(self.backup.taken_ms.cmp(&other.backup.taken_ms)).is_gt()
    }
}

/// Orders items by their backups. That order is only partial, so the repositories' lists are merged, not sorted as one.
pub(crate) fn newest_first<'a, T>(mut items: Vec<T>, found: impl Fn(&T) -> Found<'a>) -> Vec<T> {
    items.sort_by_key(|item| (found(item).backup.sequence, found(item).backup.taken_ms));
    let mut lists = BTreeMap::<&str, Vec<T>>::new();
    for item in items {
        lists.entry(found(&item).repository).or_default().push(item);
    }
    Vec::from_iter(std::iter::from_fn(|| {
        let ends = lists.values().filter_map(|list| list.last()).map(&found);
        let newest = ends.reduce(|best, next| if next.seems_newer_than(&best) { next } else { best })?;
        lists.get_mut(newest.repository)?.pop()
    }))
}

/// Returns the index of the backup that is certain to have the latest state. Each repository's newest must come first.
pub(crate) fn latest<'a>(backups: impl Iterator<Item = (usize, Found<'a>)>) -> Option<usize> {
    let mut rivals = BTreeMap::<&str, (usize, Found<'a>)>::new();
    for (index, found) in backups {
        rivals.entry(found.repository).or_insert((index, found));
    }
    let certain = rivals.values().filter(|(_, found)| {
        !found.is_historical()
            && rivals.values().all(|(_, rival)| found.compare(rival).is_some_and(Ordering::is_ge))
    });
    certain.map(|(index, _)| *index).min()
}
