//! The names and the JSON that the daemon stores in a repository, in the properties of manifests and in pins.
//!
//! Every later release must read them, because a repository outlives its cluster and has the only copy of a cold volume.
//! These types are therefore separate from the rows of the metadata, and their fields and variants are never renamed.
//! [`repository::cluster`] has the properties that `blockctl` reads too.

use proto::JobId;
use schema::v1::SnapshotPurpose;
use schema::{rows, v1};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The property with the volumes that were backed up as a group, with commas between them.
pub const GROUP_MEMBERS: &str = "group_members";
/// The property with the [`GuestRecord`], in JSON.
pub const GUEST_RECORD: &str = "guest_record";
/// The property that is present if the backup replaces its snapshot. No retention deletes it.
pub const ARCHIVED: &str = "archived";
/// The property with the bytes that one copy of the snapshot occupied.
pub const ALLOCATED: &str = "allocated_bytes";
/// The key in a manifest's properties of the percentage of its size that the volume's data took on the drives. It is
/// present only if the drives compressed the volume.
pub const COMPRESSED_PERCENT: &str = "compressed_percent";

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

/// A [`rows::GuestRecord`] as the repository and the helper for Proxmox VE have it. It may contain secrets.
#[derive(Clone, Serialize, Deserialize)]
pub struct GuestRecord {
    owner: String,
    pub(crate) vmid: u32,
    kind: GuestKind,
    uuid: String,
    title: String,
    disks: Vec<GuestDisk>,
    outside: Vec<String>,
    configuration: String,
    firewall: String,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum GuestKind {
    Vm,
    Container,
}

#[derive(Clone, Serialize, Deserialize)]
struct GuestDisk {
    slot: String,
    volume: String,
}

impl From<rows::GuestRecord> for GuestRecord {
    fn from(row: rows::GuestRecord) -> GuestRecord {
        let kind = if row.kind() == v1::GuestKind::Vm { GuestKind::Vm } else { GuestKind::Container };
        let rows::GuestRecord { owner, vmid, uuid, title, disks, outside, configuration, firewall, .. } = row;
        let disks =
            disks.into_iter().map(|disk| GuestDisk { slot: disk.slot, volume: disk.volume }).collect();
        GuestRecord { owner, vmid, kind, uuid, title, disks, outside, configuration, firewall }
    }
}

impl From<GuestRecord> for rows::GuestRecord {
    fn from(stored: GuestRecord) -> rows::GuestRecord {
        let GuestRecord { owner, vmid, kind, uuid, title, disks, outside, configuration, firewall } = stored;
        let kind = i32::from(match kind {
            GuestKind::Vm => v1::GuestKind::Vm,
            GuestKind::Container => v1::GuestKind::Container,
        });
        let convert = |GuestDisk { slot, volume }| rows::RecordedDisk { slot, volume, volume_id: 0 };
        let disks = disks.into_iter().map(convert).collect();
        rows::GuestRecord { owner, vmid, kind, uuid, title, disks, outside, configuration, firewall }
    }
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
    /// Returns the IDs of all its backups.
    pub fn backups(&self) -> Vec<String> {
        self.snapshots.iter().map(|snapshot| &snapshot.backup).chain([&self.contents]).cloned().collect()
    }

    /// Returns the volume's row as the metadata stores it.
    pub fn row(&self) -> rows::ColdVolume {
        let mut row = rows::ColdVolume::from(self.record.clone());
        let purposes = BTreeMap::from_iter(self.snapshots.iter().map(|cold| (&cold.id, cold.purpose())));
        for listed in row.snapshots.iter_mut().flat_map(|list| &mut list.all) {
            if let Some(purpose) = purposes.get(&listed.id).copied() {
                listed.set_purpose(purpose);
            }
        }
        row
    }
}

// The keys under which a cold snapshot has its purpose and its marks among its labels.
const PURPOSE: &str = "blockd.held";
/// Present for every snapshot that a daemon may delete. Its value is empty if no policy has taken the snapshot.
const POLICY: &str = "blockd.backup-policy";
const REPOSITORY: &str = "blockd.backup-for";
const RECALLED: &str = "blockd.backup-recalled";
const QUIESCED: &str = "blockd.quiesced";
const IMPORTED: &str = "blockd.imported";
/// The name of a repository follows, and the value is the ID of a backup there.
const BACKUP_PREFIX: &str = "blockd.backup.";

/// The values of [`PURPOSE`]. A snapshot with any other purpose, such as that of a policy, returns as a manual one.
const PURPOSE_WORDS: [(&str, SnapshotPurpose); 8] = [
    ("backup", SnapshotPurpose::Backup),
    ("cold", SnapshotPurpose::Cold),
    ("found", SnapshotPurpose::Found),
    ("group", SnapshotPurpose::Group),
    ("incomplete", SnapshotPurpose::Incomplete),
    ("readers", SnapshotPurpose::Readers),
    ("safety", SnapshotPurpose::Safety),
    ("standby", SnapshotPurpose::Standby),
];
/// The purposes that 0.2.0 expressed only by the start of a snapshot's name.
const PURPOSE_PREFIXES: [(&str, SnapshotPurpose); 4] = [
    ("before-rollback-", SnapshotPurpose::Safety),
    ("before-recovery-", SnapshotPurpose::Safety),
    ("csi-group-", SnapshotPurpose::Group),
    ("csi-readers-", SnapshotPurpose::Readers),
];

fn is_mark(key: &str) -> bool {
    [PURPOSE, POLICY, REPOSITORY, RECALLED, QUIESCED, IMPORTED].contains(&key)
        || key.starts_with(BACKUP_PREFIX)
}

/// A snapshot of a cold volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColdSnapshot {
    /// Its name, without the volume.
    pub name: String,
    /// Its ID of 16 bytes.
    pub id: Vec<u8>,
    /// Its labels, and its purpose and marks under keys that begin with `blockd.`.
    labels: BTreeMap<String, String>,
    /// Its labels that have the key of a mark. They are kept apart, so that a user cannot forge a mark.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    escaped_labels: BTreeMap<String, String>,
    /// The ID of its backup.
    pub backup: String,
}

impl ColdSnapshot {
    /// Describes a snapshot that equals the backup with this ID.
    pub fn new(snapshot: &v1::Snapshot, backup: String) -> ColdSnapshot {
        let (escaped_labels, mut labels): (BTreeMap<_, _>, BTreeMap<_, _>) =
            snapshot.labels.clone().into_iter().partition(|(key, _)| is_mark(key));
        let known = PURPOSE_WORDS.into_iter().find(|(_, purpose)| *purpose == snapshot.purpose());
        let (word, purpose) = known.unwrap_or(("manual", SnapshotPurpose::Manual));
        let v1::Marks { policy, repository, imported, recalled, backups, quiesced } = snapshot.marks();
        let single = [
            (POLICY, policy.or_else(|| (!purpose.is_permanent()).then(String::new))),
            (REPOSITORY, repository),
            (RECALLED, recalled.then(String::new)),
            (QUIESCED, quiesced.then(String::new)),
            (IMPORTED, imported.then(|| "true".to_owned())),
        ];
        labels.extend(single.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))));
        labels.extend(backups.into_iter().map(|(name, id)| (format!("{BACKUP_PREFIX}{name}"), id)));

        let name = snapshot.name.clone().unwrap_or_default().snapshot;
        let mut cold = ColdSnapshot { name, id: snapshot.id.clone(), labels, escaped_labels, backup };
        // The word is omitted where the rest implies it, as it was in 0.2.0.
        if cold.purpose() != purpose {
            cold.labels.insert(PURPOSE.into(), word.into());
        }
        cold
    }

    /// Returns the labels that users have given the snapshot.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let plain = self.labels.clone().into_iter().filter(|(key, _)| !is_mark(key));
        plain.chain(self.escaped_labels.clone()).collect()
    }

    /// Returns the purpose with which the snapshot is recalled.
    pub fn purpose(&self) -> SnapshotPurpose {
        // An interrupted recall or import of 0.2.0 has left the word `recall` on a snapshot that had no word.
        if let Some(word) = self.labels.get(PURPOSE).map(String::as_str).filter(|word| *word != "recall") {
            let known = PURPOSE_WORDS.into_iter().find(|(other, _)| *other == word);
            return known.map_or(SnapshotPurpose::Manual, |(_, purpose)| purpose);
        }
        match PURPOSE_PREFIXES.into_iter().find(|(prefix, _)| self.name.starts_with(*prefix)) {
            Some((_, purpose)) => purpose,
            None if self.labels.contains_key(POLICY) => SnapshotPurpose::Backup,
            None => SnapshotPurpose::Manual,
        }
    }

    /// Returns the snapshot's marks, which may be empty.
    pub fn marks(&self) -> v1::Marks {
        let labels = &self.labels;
        let backups = labels
            .iter()
            .filter_map(|(key, id)| Some((key.strip_prefix(BACKUP_PREFIX)?.to_owned(), id.clone())));
        v1::Marks {
            policy: labels.get(POLICY).filter(|name| !name.is_empty()).cloned(),
            repository: labels.get(REPOSITORY).cloned(),
            imported: labels.contains_key(IMPORTED),
            recalled: labels.contains_key(RECALLED),
            backups: backups.collect(),
            quiesced: labels.contains_key(QUIESCED),
        }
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
        let convert = |rows::ListedSnapshot { name, id, size, created_ms, .. }| ListedSnapshot {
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
            // `ColdCopy::row` takes the real purpose from the `ColdSnapshot`.
            purpose: SnapshotPurpose::Manual.into(),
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
        let listed = rows::ListedSnapshot {
            name: "first".into(),
            id: vec![1, 255],
            size: 8192,
            created_ms: 1000,
            purpose: SnapshotPurpose::Safety.into(),
        };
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
            purpose: SnapshotPurpose::Safety.into(),
            marks: Some(v1::Marks {
                policy: Some("daily".into()),
                repository: Some("offsite".into()),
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

    fn snapshot_with(name: &str, purpose: SnapshotPurpose) -> v1::Snapshot {
        let name = Some(v1::SnapshotName::new("db", name));
        v1::Snapshot { name, purpose: purpose.into(), ..v1::Snapshot::default() }
    }

    #[test]
    fn the_purposes_in_existing_cold_copies_keep_their_json() {
        for (name, labels, purpose) in [
            ("s", json!({}), SnapshotPurpose::Manual),
            ("s", json!({"blockd.backup-policy": ""}), SnapshotPurpose::Backup),
            ("s", json!({"blockd.backup-policy": "", "blockd.held": "standby"}), SnapshotPurpose::Standby),
            ("diverged-1", json!({"blockd.held": "safety"}), SnapshotPurpose::Safety),
            ("before-rollback-1", json!({}), SnapshotPurpose::Safety),
            ("csi-group-1", json!({}), SnapshotPurpose::Group),
            ("csi-readers-1", json!({}), SnapshotPurpose::Readers),
        ] {
            let stored = json!({"backup": "b1", "id": [], "labels": labels, "name": name});
            let read: ColdSnapshot = from_str(&stored.to_string()).unwrap();
            assert_eq!(read.purpose(), purpose, "{stored}");
            assert_eq!(read.marks(), v1::Marks::default(), "{stored}");
            assert_eq!(json!(ColdSnapshot::new(&snapshot_with(name, purpose), "b1".into())), stored);
        }
    }

    #[test]
    fn neither_a_name_nor_a_label_changes_what_returns_from_the_cold_tier() {
        let forged = [(PURPOSE, "standby"), (POLICY, "daily"), ("blockd.backup.offsite", "b9")];
        let labels = BTreeMap::from(forged.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let kept = PURPOSE_WORDS.map(|(_, purpose)| (purpose, purpose));
        let manual = [SnapshotPurpose::Manual, SnapshotPurpose::Scheduled]
            .map(|purpose| (purpose, SnapshotPurpose::Manual));
        for (purpose, expected) in kept.into_iter().chain(manual) {
            for name in ["s", "before-rollback-1", "csi-readers-1"] {
                let snapshot = v1::Snapshot { labels: labels.clone(), ..snapshot_with(name, purpose) };
                let stored = json!(ColdSnapshot::new(&snapshot, "b1".into())).to_string();
                let read: ColdSnapshot = from_str(&stored).unwrap();
                assert_eq!(read.purpose(), expected, "{stored}");
                assert_eq!(read.labels(), labels, "{stored}");
                assert_eq!(read.marks(), v1::Marks::default(), "{stored}");
            }
        }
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
    fn the_record_of_a_guest_keeps_its_json() {
        let text = r#"{
            "configuration": "hostname: web\n", "disks": [{"slot": "rootfs", "volume": "vm-100-disk-0"}],
            "firewall": "[RULES]\n", "kind": "container", "outside": ["mp0"], "owner": "site", "title": "web",
            "uuid": "", "vmid": 100
        }"#;
        let row = rows::GuestRecord::from(from_str::<GuestRecord>(text).unwrap());
        assert_eq!(json!(GuestRecord::from(row)), from_str::<Value>(text).unwrap());
    }

    #[test]
    fn the_properties_that_plans_have_replaced_are_not_restored() {
        let text =
            r#"{"properties": {"copies": "3", "rewind": "1h", "rewind_group": "g", "snapshot_policy": "p"}}"#;
        let properties = [("volume".to_owned(), text.to_owned())].into();
        let spec = crate::transfer::spec_of(&repository::Manifest { properties, ..Default::default() });
        assert_eq!(Vec::from_iter(spec.properties.into_keys()), ["copies"]);
    }

    #[test]
    fn a_tag_has_the_time_and_the_number_of_its_task() {
        assert_eq!(task_tag(JobId(12), 1_000_000_000_999), "20010909-014640-t12");
    }
}
