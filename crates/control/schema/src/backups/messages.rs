//! Converts between the rows and the messages of the API, where both metad and its clients need that.

use crate::rows::{CatalogEntry, DrillResult, RepositoryConfig, RepositorySecret};
use crate::v1;

impl RepositoryConfig {
    /// Returns whether the cluster must not change the repository.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.as_of_ms.is_some() || self.recovered_from.is_some()
    }

    /// Splits `access` into the part that viewers may see, and the secrets.
    #[must_use]
    pub fn from_api(access: v1::RepositoryAccess) -> (RepositoryConfig, RepositorySecret) {
        let v1::RepositoryAccess { url, key, ca_pem, allow_http, credentials, as_of_ms, .. } = access;
        let endpoint = access.s3_endpoint;
        let region = access.s3_region;
        let v1::S3Credentials { access_key_id, secret_access_key } = credentials.unwrap_or_default();
        (
            RepositoryConfig {
                url,
                endpoint,
                region,
                ca_pem,
                allow_http,
                as_of_ms,
                recovered_from: access.recovered_from,
                ..RepositoryConfig::default()
            },
            RepositorySecret { key, access_key_id, secret_access_key, proposed: None },
        )
    }
}

impl crate::rows::RepositoryStatus {
    /// Returns the value of `metadata_keys` for a backup of the metadata that contains `keys`.
    #[must_use]
    pub fn digest_of(keys: &[v1::DataKey]) -> String {
        let lines = Vec::from_iter(keys.iter().map(|key| format!("{} {}\n", key.id, key.wrapping_key)));
        format!("{:016x}", proto::checksum::xxh3(0, lines.concat().as_bytes()))
    }
}

impl CatalogEntry {
    /// Returns whether the backup is damaged or missing. `damaged` is the sorted list of its repository.
    #[must_use]
    pub fn is_damaged(&self, damaged: &[String]) -> bool {
        self.is_missing() || damaged.binary_search(&self.id).is_ok()
    }

    /// Returns the backup in the API, without its expiry. `damaged` lists the damaged backups of its repository.
    #[must_use]
    pub fn to_api(&self, damaged: &[String]) -> v1::VolumeBackup {
        v1::VolumeBackup {
            id: self.id.clone(),
            volume: self.volume.clone(),
            snapshot: self.snapshot.clone(),
            claim: self.claim.clone(),
            cluster: self.cluster.clone(),
            policy: self.policy.clone(),
            taken_ms: self.taken_ms,
            size: self.size,
            read_bytes: self.read_bytes,
            uploaded_bytes: self.uploaded_bytes,
            encrypted: self.encrypted,
            is_metadata: self.is_metadata,
            pinned: self.pinned,
            predecessor: false,
            lineage: self.lineage.clone(),
            damaged: self.is_damaged(damaged),
            missing: self.is_missing(),
            verified_ms: self.verified_ms,
            extra_run: self.is_extra(),
            expires_ms: None,
            expires_after_backups: None,
            local_ms: self.local_ms,
            slot_ms: self.slot_ms,
        }
    }
}

impl DrillResult {
    /// Returns the drill in the API, as if the next one were not overdue.
    #[must_use]
    pub fn to_api(&self) -> v1::Drill {
        v1::Drill {
            repository: self.repository.clone(),
            volume: self.volume.clone(),
            backup: self.backup.clone(),
            command: self.command.clone(),
            failure: self.failure.clone(),
            finished_ms: self.finished_ms,
            restore_ms: self.restore_ms,
            bytes: self.bytes,
            passed_ms: self.passed_ms,
            overdue_since_ms: None,
        }
    }
}
