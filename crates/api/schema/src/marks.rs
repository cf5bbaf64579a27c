//! The stored form of [`Marks`].
//!
//! Rows and cold copies hold an object's labels and marks in one map, which is separated here. Repositories keep that
//! map, so its keys must not change. A user can neither see nor change a mark as a label.

use crate::v1::{self, Marks, Purpose};
use std::collections::BTreeMap;

/// The stored key of [`Marks::policy`](field@Marks::policy).
pub const POLICY: &str = "blockd.backup-policy";
/// The stored key of [`Marks::purpose`](field@Marks::purpose).
pub const PURPOSE: &str = "blockd.held";
const REPOSITORY: &str = "blockd.backup-for";
/// The stored key of [`Marks::recalled`](field@Marks::recalled).
pub const RECALLED: &str = "blockd.backup-recalled";
/// The stored key of [`Marks::quiesced`](field@Marks::quiesced).
pub const QUIESCED: &str = "blockd.quiesced";
const BACKUP_PREFIX: &str = "blockd.backup.";

type Stored = BTreeMap<String, String>;

/// Returns whether a key of a stored map belongs to a mark.
#[must_use]
pub fn is_mark(key: &str) -> bool {
    [POLICY, PURPOSE, REPOSITORY, RECALLED, QUIESCED].contains(&key) || key.starts_with(BACKUP_PREFIX)
}

/// The start of the name of the snapshot that a rollback takes first.
pub const BEFORE_ROLLBACK: &str = "before-rollback-";

/// Returns whether the snapshot with this name and stored map keeps contents that were then overwritten.
#[must_use]
pub fn is_safety_snapshot(name: &str, stored: &Stored) -> bool {
    name.starts_with(BEFORE_ROLLBACK)
        || decode(stored).is_some_and(|marks| marks.purpose() == Purpose::Safety)
}

/// Returns whether a snapshot with this stored map was taken by a backup daemon. Only the daemons and the cluster's
/// administrators can set marks.
#[must_use]
pub fn is_system(stored: &Stored) -> bool {
    [POLICY, PURPOSE, RECALLED].iter().any(|key| stored.contains_key(*key))
}

/// Returns the labels in a stored map.
#[must_use]
pub fn labels(stored: &Stored) -> Stored {
    stored.clone().into_iter().filter(|(key, _)| !is_mark(key)).collect()
}

/// Returns the marks in a stored map, if it has any.
#[must_use]
pub fn decode(stored: &Stored) -> Option<Marks> {
    let backup = |(key, id): (&String, &String)| Some((key.strip_prefix(BACKUP_PREFIX)?.into(), id.clone()));
    let purpose = stored.get(PURPOSE).map(|word| word.parse().unwrap_or(Purpose::Recall));
    stored.keys().any(|key| is_mark(key)).then(|| Marks {
        policy: stored.get(POLICY).cloned(),
        repository: stored.get(REPOSITORY).cloned(),
        purpose: purpose.unwrap_or_default().into(),
        recalled: stored.contains_key(RECALLED),
        quiesced: stored.contains_key(QUIESCED),
        backups: stored.iter().filter_map(backup).collect(),
    })
}

/// Returns the stored map for these labels and marks.
#[must_use]
pub fn encode(mut labels: Stored, marks: Option<&Marks>) -> Stored {
    let Some(marks) = marks else { return labels };
    let single = [
        (POLICY, marks.policy.clone()),
        (REPOSITORY, marks.repository.clone()),
        (PURPOSE, (marks.purpose != 0).then(|| marks.purpose().to_string())),
        (RECALLED, marks.recalled.then(String::new)),
        (QUIESCED, marks.quiesced.then(String::new)),
    ];
    labels.extend(single.into_iter().filter_map(|(key, value)| Some((key.into(), value?))));
    labels.extend(marks.backups.iter().map(|(name, id)| (format!("{BACKUP_PREFIX}{name}"), id.clone())));
    labels
}

impl Marks {
    /// Returns the mark of a snapshot of a held volume.
    #[must_use]
    pub fn for_purpose(purpose: Purpose) -> Marks {
        Marks { purpose: purpose.into(), ..Marks::default() }
    }

    /// Returns the mark of a snapshot that has the contents of the backup `id`.
    #[must_use]
    pub fn equal_to(repository: &str, id: &str) -> Marks {
        Marks { backups: [(repository.into(), id.into())].into(), ..Marks::default() }
    }
}

impl v1::Snapshot {
    /// Returns whether a backup daemon has taken the snapshot. See [`is_system`].
    #[must_use]
    pub fn is_system(&self) -> bool {
        is_system(&encode(Stored::new(), self.marks.as_ref()))
    }

    /// Returns the snapshot's marks, which may be empty.
    #[must_use]
    pub fn marks(&self) -> Marks {
        self.marks.clone().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored() -> Stored {
        let pairs = "app=db blockd.backup-policy= blockd.backup-for=r blockd.held=standby blockd.backup-recalled= \
                     blockd.backup.r=b1";
        pairs
            .split(' ')
            .filter_map(|pair| pair.split_once('='))
            .map(|(key, value)| (key.into(), value.into()))
            .collect()
    }

    #[test]
    fn a_stored_map_is_separated_into_labels_and_marks() {
        assert_eq!(Vec::from_iter(labels(&stored()).into_keys()), ["app"]);
        let expected = Marks {
            policy: Some(String::new()),
            repository: Some("r".into()),
            purpose: Purpose::Standby.into(),
            recalled: true,
            ..Marks::equal_to("r", "b1")
        };
        assert_eq!(decode(&stored()).as_ref(), Some(&expected));
        assert_eq!(encode(labels(&stored()), Some(&expected)), stored());
        assert_eq!(decode(&labels(&stored())), None);
    }
}
