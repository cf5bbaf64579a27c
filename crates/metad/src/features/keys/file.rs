//! This metad's file of wrapping keys, and the result of its latest check.

use errors::health_codes;
use grpc::v1::{Health, HealthCheck, MetadKeys};
use key_wrapping::WrappingKeys;
use os::locked;
use proto::keys::WrappedKey;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};

/// This metad's key file, and the latest findings about it and about those of the other metads.
pub struct KeyFile {
    path: PathBuf,
    findings: Mutex<Findings>,
}

#[derive(Default)]
pub(crate) struct Findings {
    /// Why the latest check or request failed, and since when they have been failing, in Unix milliseconds.
    failure: Option<(String, u64)>,
    /// The leader's latest survey. It is empty while the cluster has no keys.
    pub(crate) metads: Vec<MetadKeys>,
}

impl KeyFile {
    pub fn new(path: PathBuf) -> KeyFile {
        KeyFile { path, findings: Mutex::default() }
    }

    pub(crate) fn findings(&self) -> MutexGuard<'_, Findings> {
        locked(&self.findings)
    }

    /// Reads the file and runs `work` on a thread that may block.
    pub(crate) async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(WrappingKeys) -> Result<T, key_wrapping::Error> + Send + 'static,
    ) -> Result<T, String> {
        let path = self.path.clone();
        let result = tokio::task::spawn_blocking(move || work(WrappingKeys::load(&path)?)).await;
        result.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    /// Returns whether the file is known not to exist. One that is only inaccessible must not be left out of a kit.
    async fn is_absent(&self) -> bool {
        let path = self.path.clone();
        let status = tokio::task::spawn_blocking(move || os::helper::file_metadata(&path)).await;
        matches!(status, Ok(Err(error)) if error.kind() == std::io::ErrorKind::NotFound)
    }

    /// Returns the names and the secrets of the keys. A cluster without encrypted volumes need not have any.
    pub(crate) async fn names_and_secrets(&self) -> Result<(Vec<String>, Vec<String>), String> {
        if self.is_absent().await {
            return Ok(Default::default());
        }
        self.with(|file| Ok((file.names(), file.secrets()))).await
    }

    pub(crate) fn record(&self, failure: Option<&String>) {
        let mut findings = self.findings();
        let since = findings.failure.as_ref().map(|(_, since)| *since);
        match (failure, since) {
            (Some(error), None) => tracing::warn!(error, "cannot unwrap the keys of encrypted volumes"),
            (None, Some(_)) => tracing::info!("the keys of encrypted volumes are available again"),
            _ => {}
        }
        findings.failure = failure.map(|error| (error.clone(), since.unwrap_or_else(os::wall_ms)));
    }

    /// Checks the file and its key service. Without `samples`, a metad need not have a file at all.
    pub(crate) async fn check(&self, samples: Vec<WrappedKey>) {
        let is_unused = samples.is_empty() && self.is_absent().await;
        let result = if is_unused { Ok(()) } else { self.with(move |file| file.check(&samples)).await };
        self.record(result.as_ref().err());
    }

    /// Describes the file as it is now, and the key service as of the latest check.
    pub fn describe(&self) -> MetadKeys {
        let (wrapping_keys, error) = match WrappingKeys::load(&self.path) {
            Ok(file) => (file.names(), self.findings().failure.clone().unwrap_or_default().0),
            Err(error) => (Vec::new(), error.to_string()),
        };
        MetadKeys { name: String::new(), responded: true, wrapping_keys, error }
    }

    /// Returns the leader's failed health checks.
    pub fn health(&self) -> Vec<HealthCheck> {
        let findings = self.findings();
        if let Some((error, since)) = &findings.failure {
            let is_needed = !findings.metads.is_empty();
            return vec![HealthCheck {
                health: if is_needed { Health::Err } else { Health::Warn }.into(),
                code: health_codes::KEYS_UNAVAILABLE.into(),
                text: format!("Encrypted volumes cannot be created or attached: {error}"),
                since_ms: Some(*since),
                action: "attached volumes keep working; repair the key file or the key service (blockctl key status)"
                    .into(),
                ..Default::default()
            }];
        }
        let failing = findings.metads.iter().filter(|metad| !metad.error.is_empty());
        let check = |metad: &MetadKeys| HealthCheck {
            health: Health::Warn.into(),
            code: health_codes::KEYS_NOT_ON_ALL_HOSTS.into(),
            instance: Some(metad.name.clone()),
            text: format!(
                "The metadata server on {} could not unwrap keys as the leader: {}",
                metad.name, metad.error
            ),
            action: "copy the key file, and any token that it names, to that host".into(),
            ..Default::default()
        };
        failing.map(check).collect()
    }
}
