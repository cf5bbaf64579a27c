//! The repositories that a cluster uses, and what it knows about their contents.

use crate::backups::{Incident, METADATA_PREFIX};
use serde::{Deserialize, Serialize};

/// The location of a repository. The record's name is the cluster's name for the repository.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryConfig {
    /// `s3://BUCKET/PREFIX` or `file:///PATH`.
    pub url: String,
    /// The URL of the S3 server, unless it is Amazon's.
    pub endpoint: Option<String>,
    /// The S3 region.
    pub region: Option<String>,
    /// The certificate of the S3 server or of its authority in PEM encoding, unless the hosts trust it already.
    pub ca_pem: Option<String>,
    /// Whether the endpoint may use plain HTTP.
    pub allow_http: bool,
    /// The limit on the bytes per second of all jobs together.
    pub bwlimit: Option<u64>,
    /// When it was added, in Unix milliseconds.
    pub added_ms: u64,
    /// Whether a daemon has opened it. Until then, only [`Work::Connect`](crate::backups::Work::Connect) uses it.
    pub connected: bool,
    /// The ID that the repository at this address must have. Empty until a daemon has opened it.
    pub id: String,
    /// The counter that a daemon last wrote into the directory, or 0. A node that reads less sees only a copy.
    pub witness: u64,
    /// For how many milliseconds S3 Object Lock protects each new backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock_ms: Option<u64>,
    /// The time in Unix milliseconds as of which a versioned bucket is read. The repository is then read-only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub as_of_ms: Option<u64>,
}

/// The secrets of a repository. The record has the name of its [`RepositoryConfig`].
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositorySecret {
    /// The key that encrypts the repository, as it is written in a key file.
    pub key: String,
    /// The ID of the S3 access key. Empty for a directory.
    pub access_key_id: String,
    /// The secret of the S3 access key.
    pub secret_access_key: String,
    /// The change that a [`Work::Connect`](crate::backups::Work::Connect) is checking.
    pub proposed: Option<Box<ProposedAccess>>,
}

/// A new address or new credentials. They count only once a daemon has found the same repository with them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProposedAccess {
    /// The new settings.
    pub config: RepositoryConfig,
    /// The new secrets.
    pub secret: RepositorySecret,
    /// Whether backups may be missing at the new address.
    pub force: bool,
}

impl std::fmt::Debug for RepositorySecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RepositorySecret").finish_non_exhaustive()
    }
}

/// The key of the backups of the metadata, which hold all the cluster's secrets. The record's name is empty.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MetadataKey {
    /// The key, as it is written in a key file.
    pub key: String,
    /// Whether an administrator has stored it outside the cluster.
    pub exported: bool,
}

impl std::fmt::Debug for MetadataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetadataKey").finish_non_exhaustive()
    }
}

/// The results of a repository's upkeep. The record has the name of its [`RepositoryConfig`].
///
/// Times are in Unix milliseconds, and 0 stands for never.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryStatus {
    /// When the daily upkeep was last started.
    pub upkeep_ms: u64,
    /// When all [`Catalog`]s were last read from the repository.
    pub scanned_ms: u64,
    /// When the cluster's metadata was last backed up.
    pub metadata_ms: u64,
    /// Identifies the wrapped data keys that this backup contains.
    pub metadata_keys: String,
    /// Why the latest backup of the metadata failed, if it did.
    pub metadata_failure: Option<Incident>,
    /// When unreferenced data was last removed.
    pub pruned_ms: u64,
    /// When a verification last ended.
    pub verified_ms: u64,
    /// The backups that a verification or a drill has found damaged, and that still exist. At most 200 are listed.
    pub damaged: Vec<String>,
}

/// The backups of one volume in one repository, so that clients can list them without reaching the repository.
///
/// It is only a copy: a task always looks a backup up in the repository. The record is named by
/// [`volume_record_name`](crate::backups::volume_record_name).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Catalog {
    /// The repository.
    pub repository: String,
    /// The volume.
    pub volume: String,
    /// The newest backups, oldest first.
    pub backups: Vec<CatalogEntry>,
    /// The number of older backups that did not fit into the record.
    pub omitted: u64,
}

/// The description of one backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CatalogEntry {
    /// The backup's ID.
    pub id: String,
    /// The name of the volume.
    pub volume: String,
    /// The name of the snapshot that was backed up.
    pub snapshot: String,
    /// The volume's Kubernetes claim as `NAMESPACE/NAME`, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub claim: String,
    /// The name of the cluster that made the backup.
    pub cluster: String,
    /// The policy that made it, or empty.
    pub policy: String,
    /// When the snapshot was taken, in Unix milliseconds.
    pub taken_ms: u64,
    /// The size of the volume in bytes.
    pub size: u64,
    /// The bytes that the backup read from the volume.
    pub read_bytes: u64,
    /// The bytes that it added to the repository.
    pub uploaded_bytes: u64,
    /// Whether the volume was encrypted.
    pub encrypted: bool,
    /// Whether a standby or a cold volume needs it, so that it cannot be deleted.
    pub pinned: bool,
    /// The ID of the cluster that made it, in hexadecimal.
    pub cluster_id: String,
    /// The ID of the volume in that cluster, or 0 if it is not known.
    pub volume_id: u64,
    /// Orders the backups of one volume, whatever the clocks have shown. It is 0 for the backup of an outdated state.
    pub sequence: u64,
    /// A short hash of its [`Lineage::id`].
    pub lineage: String,
}

impl CatalogEntry {
    /// Returns whether `name` is the backup's ID, its `VOLUME` or `VOLUME@SNAPSHOT`, or `.metadata` for a backup of any
    /// cluster's metadata.
    #[must_use]
    pub fn is_named(&self, name: &str) -> bool {
        [&self.id, &self.volume].iter().any(|own| *own == name)
            || name.split_once('@') == Some((&self.volume, &self.snapshot))
            || (name == METADATA_PREFIX && self.volume.starts_with(METADATA_PREFIX))
    }
}

/// Ties a volume to its backups. The record is named by the volume's ID in decimal, and lasts through the trash.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    /// The ID that the backups carry: `CLUSTER/VOLUME`, with the IDs of the first volume that had this data. A standby
    /// inherits it, so it survives a failover.
    pub id: String,
    /// The names under which backups were made.
    pub names: std::collections::BTreeSet<String>,
}

impl Lineage {
    /// Returns the [`CatalogEntry::lineage`] for the lineage with this ID.
    #[must_use]
    pub fn hash(id: &str) -> String {
        format!("{:012x}", proto::checksum::xxh3(0, id.as_bytes()) >> 16)
    }
}
