//! The names and the JSON that the daemon stores in a repository, in the properties of manifests and in pins.
//!
//! Every later release must read them, because a repository outlives its cluster and has the only copy of a cold volume.
//! These types are therefore separate from the rows of the metadata, and their fields and variants are never renamed.
//! [`repository::cluster`] has the properties that `blockctl` reads too.

use proto::JobId;
use schema::{marks, rows, v1};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The property with the volumes that were backed up as a group, with commas between them.
pub const GROUP_MEMBERS: &str = "group_members";
/// The property that is present if the backup replaces its snapshot. No retention deletes it.
pub const ARCHIVED: &str = "archived";
/// The property with the snapshot's branch and generation as a JSON array. It orders the snapshots of a volume.
pub const POSITION: &str = "position";
/// The property with the bytes that one copy of the snapshot occupied.
pub const ALLOCATED: &str = "allocated_bytes";

/// The start of the name of the pin of a restore or a drill. The [`task_tag`] follows.
pub const TASK_PIN_PREFIX: &str = "task ";
/// The start of every [`failback_pin_prefix`].
pub const FAILBACK_PIN_PREFIX: &str = "failback ";
/// The end of the name of the pin whose note is a [`ColdCopy`].
pub const SEAL_SUFFIX: &str = " complete";

/// Returns the start of the names of the pins of the cold copies of `cluster`. `BRANCH TIME` follows.
pub fn cold_pin_prefix(cluster: &str) -> String {
    format!("cold {cluster} ")
}

/// Returns the start of the names of the pins with which `cluster` keeps the bases of its standbys.
pub fn standby_pin_prefix(cluster: &str) -> String {
    format!("standby {cluster} ")
}

/// Returns the start of the names of the pins that keep the way back to `cluster` incremental.
pub fn failback_pin_prefix(cluster: &str) -> String {
    format!("{FAILBACK_PIN_PREFIX}{cluster} ")
}

/// Returns the tag of a task, such as `20261122-030405-t12`. `created_ms` is in Unix milliseconds.
pub fn task_tag(task: JobId, created_ms: u64) -> String {
    let time = schedule::Moment::from_unix_ms(created_ms);
    let date = format!("{:04}{:02}{:02}", time.year, time.month, time.day);
    let second = created_ms / 1000 % 60;
    format!("{date}-{:02}{:02}{second:02}{}", time.hour, time.minute, tag_suffix(task))
}

/// Returns the end of a task's tag. It is `-t12` for the job that users know as `j12`.
pub fn tag_suffix(task: JobId) -> String {
    format!("-t{}", task.0)
}

/// Returns the ID of the lineage that begins with this volume. `cluster` is the cluster's ID in hexadecimal.
pub fn lineage_id(cluster: &str, volume: u64) -> String {
    format!("{cluster}/{volume}")
}

/// The settings of a volume that a backup records, so that a restore can create one like it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeSpec {
    /// The size of its chunks in bytes, or 0 for the default.
    pub chunk_bytes: u64,
    /// Its minimum number of in-sync replicas, or 0 for the default.
    pub min_in_sync: u32,
    /// Whether every write is flushed.
    pub write_through: bool,
    /// Whether writes fail while it is degraded.
    pub fail_when_degraded: bool,
    /// Whether it is encrypted.
    pub encrypted: bool,
    /// Its class, and the properties that were set on the volume itself.
    pub properties: BTreeMap<String, String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// Everything that a recall needs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColdCopy {
    /// The volume's row when the copy was made.
    pub record: ColdVolume,
    /// The snapshots, oldest first.
    pub snapshots: Vec<ColdSnapshot>,
    /// The ID of the backup of the volume's contents.
    pub contents: String,
}

impl ColdCopy {
    /// Returns the volume's row as the metadata stores it.
    pub fn row(&self) -> rows::ColdVolume {
        self.record.clone().into()
    }
}

/// A snapshot of a cold volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColdSnapshot {
    /// Its name, without the volume.
    pub name: String,
    /// Its ID of 16 bytes.
    pub id: Vec<u8>,
    /// Its labels, and its marks under keys that begin with `blockd.`.
    labels: BTreeMap<String, String>,
    /// The ID of its backup.
    pub backup: String,
}

impl ColdSnapshot {
    /// Describes a snapshot that equals the backup with this ID.
    pub fn new(snapshot: &v1::Snapshot, backup: String) -> ColdSnapshot {
        ColdSnapshot {
            name: snapshot.name.clone().unwrap_or_default().snapshot,
            id: snapshot.id.clone(),
            labels: marks::encode(snapshot.labels.clone(), snapshot.marks.as_ref()),
            backup,
        }
    }

    /// Returns the labels that users have given the snapshot.
    pub fn labels(&self) -> BTreeMap<String, String> {
        marks::labels(&self.labels)
    }

    /// Returns the snapshot's marks, which may be empty.
    pub fn marks(&self) -> v1::Marks {
        marks::decode(&self.labels).unwrap_or_default()
    }
}

/// The repository's form of a [`rows::ColdVolume`], which describes the fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColdVolume {
    volume: String,
    pub(crate) branch: u64,
    pub(crate) repository: String,
    state: ColdState,
    pub(crate) bytes: u64,
    since_ms: u64,
    #[serde(default)]
    size: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    snapshots: Option<Vec<ListedSnapshot>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ColdState {
    Archiving,
    Freeing,
    Cold,
    Recalling,
    Recalled,
    Conflict,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ListedSnapshot {
    name: String,
    id: Vec<u8>,
    size: u64,
    created_ms: u64,
}

impl From<rows::ColdVolume> for ColdVolume {
    fn from(row: rows::ColdVolume) -> ColdVolume {
        let state = match row.state() {
            rows::ColdState::Archiving => ColdState::Archiving,
            rows::ColdState::Freeing => ColdState::Freeing,
            rows::ColdState::Cold => ColdState::Cold,
            rows::ColdState::Recalling => ColdState::Recalling,
            rows::ColdState::Recalled => ColdState::Recalled,
            rows::ColdState::Conflict => ColdState::Conflict,
        };
        let rows::ColdVolume { volume, branch, repository, bytes, since_ms, size, snapshots, .. } = row;
        let convert = |rows::ListedSnapshot { name, id, size, created_ms }| ListedSnapshot {
            name,
            id,
            size,
            created_ms,
        };
        let snapshots = snapshots.map(|list| list.all.into_iter().map(convert).collect());
        ColdVolume { volume, branch, repository, state, bytes, since_ms, size, snapshots }
    }
}

impl From<ColdVolume> for rows::ColdVolume {
    fn from(stored: ColdVolume) -> rows::ColdVolume {
        let ColdVolume { volume, branch, repository, state, bytes, since_ms, size, snapshots } = stored;
        let state = match state {
            ColdState::Archiving => rows::ColdState::Archiving,
            ColdState::Freeing => rows::ColdState::Freeing,
            ColdState::Cold => rows::ColdState::Cold,
            ColdState::Recalling => rows::ColdState::Recalling,
            ColdState::Recalled => rows::ColdState::Recalled,
            ColdState::Conflict => rows::ColdState::Conflict,
        };
        let convert = |ListedSnapshot { name, id, size, created_ms }| rows::ListedSnapshot {
            name,
            id,
            size,
            created_ms,
        };
        let snapshots =
            snapshots.map(|list| rows::ListedSnapshots { all: list.into_iter().map(convert).collect() });
        rows::ColdVolume { volume, branch, repository, state: state.into(), bytes, since_ms, size, snapshots }
    }
}

// Existing repositories contain texts like those in these tests, so the texts must never be adapted to the code.
#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_str, json};

    const COLD_COPY: &str = r#"{
        "contents": "b2",
        "record": {
            "branch": 7, "bytes": 4096, "repository": "offsite", "since_ms": 2000, "size": 16384,
            "snapshots": [{"created_ms": 1000, "id": [1, 255], "name": "first", "size": 8192}],
            "state": "archiving", "volume": "db"
        },
        "snapshots": [{
            "backup": "b1", "id": [1, 255], "name": "first",
            "labels": {
                "app": "db", "blockd.backup-for": "offsite", "blockd.backup-policy": "daily",
                "blockd.backup-recalled": "", "blockd.backup.offsite": "b1", "blockd.held": "safety",
                "blockd.quiesced": ""
            }
        }]
    }"#;

    #[test]
    fn a_cold_copy_keeps_its_json() {
        let listed =
            rows::ListedSnapshot { name: "first".into(), id: vec![1, 255], size: 8192, created_ms: 1000 };
        let row = rows::ColdVolume {
            volume: "db".into(),
            branch: 7,
            repository: "offsite".into(),
            state: rows::ColdState::Archiving.into(),
            bytes: 4096,
            since_ms: 2000,
            size: 16384,
            snapshots: Some(rows::ListedSnapshots { all: vec![listed] }),
        };
        let snapshot = v1::Snapshot {
            name: Some(v1::SnapshotName::new("db", "first")),
            id: vec![1, 255],
            labels: [("app".into(), "db".into())].into(),
            marks: Some(v1::Marks {
                policy: Some("daily".into()),
                repository: Some("offsite".into()),
                purpose: v1::Purpose::Safety.into(),
                recalled: true,
                quiesced: true,
                ..v1::Marks::equal_to("offsite", "b1")
            }),
            ..v1::Snapshot::default()
        };
        let read: ColdCopy = from_str(COLD_COPY).unwrap();
        assert_eq!(read.row(), row);
        assert_eq!(read.snapshots[0].labels(), snapshot.labels);
        assert_eq!(read.snapshots[0].marks(), snapshot.marks());

        let snapshots = vec![ColdSnapshot::new(&snapshot, "b1".into())];
        let written = ColdCopy { record: row.into(), snapshots, contents: "b2".into() };
        assert_eq!(json!(written), from_str::<Value>(COLD_COPY).unwrap());
    }

    #[test]
    fn an_older_cold_copy_has_unknown_snapshots_rather_than_none() {
        let text =
            r#"{"branch":7,"bytes":1,"repository":"r","since_ms":2,"state":"archiving","volume":"db"}"#;
        let row = rows::ColdVolume::from(from_str::<ColdVolume>(text).unwrap());
        assert_eq!(row.snapshots, None);
    }

    #[test]
    fn the_settings_of_a_volume_keep_their_json() {
        let text = r#"{
            "chunk_bytes": 1048576, "encrypted": true, "fail_when_degraded": true, "labels": {"app": "db"},
            "min_in_sync": 2, "properties": {"copies": "3"}, "write_through": true
        }"#;
        let spec: VolumeSpec = from_str(text).unwrap();
        assert_eq!(json!(spec), from_str::<Value>(text).unwrap());
    }

    #[test]
    fn a_tag_has_the_time_and_the_number_of_its_task() {
        assert_eq!(task_tag(JobId(12), 1_000_000_000_999), "20010909-014640-t12");
    }
}
