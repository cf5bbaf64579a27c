//! Decides which backups expire, and which of the snapshots that were taken for them. No clock is involved.

use crate::snapshots::Keeper;
use crate::v1;
use schedule::Retention;
use std::collections::{BTreeMap, BTreeSet};

/// Returns those of a volume's snapshots, given oldest first, that were made for `repository` and are not retained.
/// `keep_local` gives the number that a policy retains, or `None` if the policy was deleted.
pub fn expired_snapshots<'a>(
    snapshots: &'a [v1::Snapshot],
    repository: &str,
    keep_local: impl Fn(&str) -> Option<u32>,
) -> Vec<&'a v1::Snapshot> {
    let base = snapshots.iter().rfind(|snapshot| snapshot.marks().backups.contains_key(repository));
    let mut newer: BTreeMap<Option<String>, u32> = BTreeMap::new();
    let is_expired = |snapshot: &&v1::Snapshot| {
        let marks = snapshot.marks();
        if snapshot.purpose().keeper() != Keeper::System || marks.repository.as_deref() != Some(repository) {
            return false;
        }
        // The snapshots of a policy that was deleted are left to the administrator.
        let retained = marks.policy.as_deref().map_or(0, |policy| keep_local(policy).unwrap_or(u32::MAX));
        let count = newer.entry(marks.policy).or_default();
        *count += 1;
        let is_base_elsewhere = marks.backups.keys().any(|other| other != repository);
        *count > retained && base != Some(*snapshot) && !is_base_elsewhere
    };
    snapshots.iter().rev().filter(is_expired).collect()
}

/// Returns the indexes of the backups that expire. `dates` has the times of one volume's backups in Unix milliseconds,
/// in the order in which the backups were made. That order decides which are the newest.
pub fn expired_backups(dates: &[u64], keep: &Retention) -> Vec<usize> {
    // Where the clock was set back, the later dates are shifted so that they continue from the earlier ones.
    let mut ordered = dates.to_vec();
    for index in 1..dates.len() {
        ordered[index] = ordered[index - 1].saturating_add(dates[index].saturating_sub(dates[index - 1]));
    }
    let mut retained = keep.retained(&ordered);
    // A backup that is dated after a later one must not take the place of a real day, week or month.
    let mut credible = Vec::<usize>::new();
    for (index, date) in dates.iter().enumerate() {
        credible.retain(|earlier| dates[*earlier] <= *date);
        credible.push(index);
    }
    if *keep != (Retention { last: keep.last, ..Retention::default() }) {
        let credible_dates = Vec::from_iter(credible.iter().map(|index| dates[*index]));
        retained.extend(keep.retained(&credible_dates).into_iter().map(|index| credible[index]));
    }
    (0..dates.len()).filter(|index| !retained.contains(index)).collect()
}

/// A backup of one volume of a group, for [`expired_in_group`].
#[derive(Clone, Copy)]
pub struct GroupBackup<'a> {
    /// The time of the backup in Unix milliseconds.
    pub date: u64,
    /// Identifies the snapshot. The backups that show one instant have the same value.
    pub instant: &'a str,
}

/// Like [`expired_backups`], for volumes that are restored together, such as the disks of a guest. Returns the indexes
/// of the expired backups for each volume.
///
/// An instant that one volume retains is retained for all. For example, if one disk has missed the last run of March,
/// its monthly backup is from the run before. The other disks then keep their backups of that run too.
pub fn expired_in_group(volumes: &[Vec<GroupBackup>], keep: &Retention) -> Vec<Vec<usize>> {
    let mut retained = BTreeSet::new();
    let mut expired = Vec::new();
    for backups in volumes {
        let dates = Vec::from_iter(backups.iter().map(|backup| backup.date));
        let indexes = expired_backups(&dates, keep);
        for (index, backup) in backups.iter().enumerate() {
            if indexes.binary_search(&index).is_err() {
                retained.insert(backup.instant);
            }
        }
        expired.push(indexes);
    }
    for (backups, indexes) in volumes.iter().zip(&mut expired) {
        indexes.retain(|index| !retained.contains(backups[*index].instant));
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_keeps_the_backups_that_match_those_of_a_disk_that_has_missed_runs() {
        let runs = [(1, "a"), (2, "b"), (3, "c"), (4, "d"), (5, "e")];
        let all = runs.map(|(date, instant)| GroupBackup { date, instant });
        let disks = [all.to_vec(), vec![all[0], all[1], all[4]]];
        let keep = Retention { last: 2, ..Retention::default() };
        assert_eq!(expired_in_group(&disks, &keep), [vec![0, 2], vec![0]]);
    }

    #[test]
    fn the_order_and_not_the_date_decides_which_backups_are_the_newest() {
        assert_eq!(expired_backups(&[7, 900, 8, 2], &Retention { last: 2, ..Retention::default() }), [0, 1]);
    }

    #[test]
    fn a_backup_from_the_future_displaces_no_day_and_expires_in_its_turn() {
        let dates = [1, 2, 500, 3, 4, 5].map(|day| day * schedule::calendar::DAY);
        let keep = Retention { daily: 3, ..Retention::default() };
        assert!(!expired_backups(&dates[..4], &keep).contains(&0));
        assert_eq!(expired_backups(&dates, &keep), [0, 1, 2]);
    }

    #[test]
    fn only_own_snapshots_expire_and_never_the_base() {
        let snapshot =
            |(generation, (policy, repository, backed_up_to)): (u32, (Option<&str>, &str, &str))| {
                let marks = Some(v1::Marks {
                    policy: policy.map(String::from),
                    repository: Some(repository.into()),
                    backups: backed_up_to.split_whitespace().map(|name| (name.into(), "id".into())).collect(),
                    ..Default::default()
                });
                v1::Snapshot {
                    generation,
                    marks,
                    purpose: v1::SnapshotPurpose::Backup.into(),
                    ..Default::default()
                }
            };
        let history = [
            (None, "r", "r"),
            (Some("deleted"), "r", "r"),
            (Some("p"), "other", "other"),
            (Some("p"), "r", "r other"),
            (Some("p"), "r", "r"),
            (None, "r", "r"),
            // This is the base, and the later backups have failed.
            (Some("p"), "r", "r"),
            (Some("p"), "r", ""),
            (Some("p"), "r", ""),
        ];
        let mut snapshots: Vec<_> = (0..).zip(history).map(snapshot).collect();
        snapshots[0].set_purpose(v1::SnapshotPurpose::Safety);
        let expired = expired_snapshots(&snapshots, "r", |policy| (policy == "p").then_some(1));
        assert_eq!(Vec::from_iter(expired.iter().map(|snapshot| snapshot.generation)), [7, 5, 4]);
    }
}
