//! Decides which backups expire, and which of the snapshots that were taken for them. No clock is involved.

use schedule::Retention;
use schema::v1;
use std::collections::BTreeMap;

/// Returns those of a volume's snapshots, given oldest first, that were made for `repository` and are not retained.
/// `keep_local` gives the number that a policy retains, or `None` if the policy was deleted.
pub fn expired_snapshots<'a>(
    snapshots: &'a [v1::Snapshot],
    repository: &str,
    keep_local: impl Fn(&str) -> Option<u32>,
) -> Vec<&'a v1::Snapshot> {
    let base = snapshots.iter().rfind(|snapshot| snapshot.marks().backups.contains_key(repository));
    let mut newer: BTreeMap<String, u32> = BTreeMap::new();
    let is_expired = |snapshot: &&v1::Snapshot| {
        let marks = snapshot.marks();
        let Some(policy) = marks.policy.filter(|_| marks.repository.as_deref() == Some(repository)) else {
            return false;
        };
        // The snapshots of a policy that was deleted are left to the administrator.
        let retained = if policy.is_empty() { 0 } else { keep_local(&policy).unwrap_or(u32::MAX) };
        let count = newer.entry(policy).or_default();
        *count += 1;
        let is_base_elsewhere = marks.backups.keys().any(|other| other != repository);
        *count > retained && base != Some(*snapshot) && !is_base_elsewhere
    };
    snapshots.iter().rev().filter(is_expired).collect()
}

/// Returns the indexes of the backups that expire. Each backup has its time in Unix milliseconds and its origin, which
/// is its cluster and its volume's ID. They are in the order in which they were made.
pub fn expired_backups(backups: &[(u64, impl Ord)], keep: &Retention) -> Vec<usize> {
    let retained = keep.retained(&Vec::from_iter(backups.iter().map(|(time, _)| *time)));
    // After a failover, the newest backup need not have the latest time. The name may also have passed to a new
    // volume, whose backups must not displace the last one of its predecessor.
    let newest = BTreeMap::from_iter(backups.iter().enumerate().map(|(index, (_, origin))| (origin, index)));
    (0..backups.len())
        .filter(|index| !retained.contains(index) && newest[&backups[*index].1] != *index)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_backup_of_each_origin_is_retained() {
        let backups = [(1, "old"), (2, "old"), (4, "new"), (5, "new"), (3, "new")];
        assert_eq!(expired_backups(&backups, &Retention { last: 1, ..Retention::default() }), [0, 2]);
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
                v1::Snapshot { generation, marks, ..Default::default() }
            };
        let history = [
            (None, "r", "r"),
            (Some("deleted"), "r", "r"),
            (Some("p"), "other", "other"),
            (Some("p"), "r", "r other"),
            (Some("p"), "r", "r"),
            (Some(""), "r", "r"),
            // This is the base, and the later backups have failed.
            (Some("p"), "r", "r"),
            (Some("p"), "r", ""),
            (Some("p"), "r", ""),
        ];
        let snapshots: Vec<_> = (0..).zip(history).map(snapshot).collect();
        let expired = expired_snapshots(&snapshots, "r", |policy| (policy == "p").then_some(1));
        assert_eq!(Vec::from_iter(expired.iter().map(|snapshot| snapshot.generation)), [7, 5, 4]);
    }
}
