//! Wraps and unwraps the data keys of encrypted volumes, and watches whether every metad could.
//!
//! The key file is read for each operation, so a change of it needs no restart. metad keeps no unwrapped key beyond the
//! request that needs it. `docs/decisions/0040-encryption.md` explains the design.

mod calls;

pub use calls::{attach_new_key, unlock};

use crate::rpc::members::Members;
use api::v1::{Health, HealthCheck, MetadKeys};
use keys::WrappingKeys;
use proto::health_codes;
use proto::keys::WrappedKey;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The interval between two checks after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between two checks otherwise. Each one also renews the token for the key service.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// This metad's key file, and the latest findings about it and about those of the other metads.
pub struct KeyFile {
    path: PathBuf,
    findings: Mutex<Findings>,
}

#[derive(Default)]
struct Findings {
    /// Why the latest check or request failed, and since when they have been failing, in Unix milliseconds.
    failure: Option<(String, u64)>,
    /// The leader's latest survey. It is empty while the cluster has no keys.
    metads: Vec<MetadKeys>,
}

impl KeyFile {
    pub fn new(path: PathBuf) -> KeyFile {
        KeyFile { path, findings: Mutex::default() }
    }

    fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the file and runs `work` on a thread that may block.
    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(WrappingKeys) -> Result<T, keys::Error> + Send + 'static,
    ) -> Result<T, String> {
        let path = self.path.clone();
        let result = tokio::task::spawn_blocking(move || work(WrappingKeys::load(&path)?)).await;
        result.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    fn record(&self, failure: Option<&String>) {
        let mut findings = self.findings();
        let since = findings.failure.as_ref().map(|(_, since)| *since);
        match (failure, since) {
            (Some(error), None) => tracing::warn!(error, "cannot unwrap the keys of encrypted volumes"),
            (None, Some(_)) => tracing::info!("the keys of encrypted volumes are available again"),
            _ => {}
        }
        findings.failure = failure.map(|error| (error.clone(), since.unwrap_or_else(platform::wall_ms)));
    }

    /// Checks the file and its key service. Without `samples`, a metad need not have a file at all.
    async fn check(&self, samples: Vec<WrappedKey>) {
        let is_unused = samples.is_empty() && !self.path.exists();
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
            }];
        }
        let failing = findings.metads.iter().filter(|metad| !metad.error.is_empty());
        let check = |metad: &MetadKeys| HealthCheck {
            health: Health::Warn.into(),
            code: health_codes::KEYS_NOT_ON_ALL_METADS.into(),
            text: format!("The metad on {} could not unwrap keys as the leader: {}", metad.name, metad.error),
            since_ms: None,
            action: "copy the key file, and any token that it names, to that host".into(),
        };
        failing.map(check).collect()
    }
}

/// Returns one stored key for each wrapping key in use.
async fn samples(members: &Members) -> Vec<WrappedKey> {
    let samples = members.driver.read(|state| {
        let by_name = BTreeMap::from_iter(state.wrapped_keys().values().map(|key| (&key.wrapping_key, key)));
        by_name.into_values().cloned().collect()
    });
    samples.await.unwrap_or_default()
}

/// Asks all metads about their key files. One that lacks any of the wrapping keys `needed` gets an error.
async fn survey(members: &Members, needed: &[&str]) -> Vec<MetadKeys> {
    let roster = members.driver.roster();
    let describe = |(id, info): (u64, Option<api::v1::MetadInfo>)| {
        let report =
            if id == members.id { Some(members.keys.describe()) } else { info.and_then(|info| info.keys) };
        let mut report = report.unwrap_or_default();
        let has = |key: &str| report.wrapping_keys.iter().any(|name| keys::covers(name, key));
        let is_readable = !report.wrapping_keys.is_empty();
        if let Some(key) = needed.iter().find(|key| is_readable && !has(key)) {
            report.error = format!("its key file lacks the wrapping key {key}");
        }
        let name =
            roster.access.metads().get(&id).map_or_else(|| format!("metad {id}"), |metad| metad.name.clone());
        MetadKeys { name, ..report }
    };
    members.contact_all().await.into_iter().map(describe).collect()
}

/// Checks this metad's key file, and as the leader also those of the others. Returns the leader's survey.
async fn check(members: &Members, always_survey: bool) -> Vec<MetadKeys> {
    // The state of any other metad may be outdated, and name wrapping keys that have been retired.
    let samples = if members.leadership.check().is_ok() { samples(members).await } else { Vec::new() };
    members.keys.check(samples.clone()).await;
    let needed = Vec::from_iter(samples.iter().map(|key| &*key.wrapping_key));
    let metads =
        if always_survey || !needed.is_empty() { survey(members, &needed).await } else { Vec::new() };
    members.keys.findings().metads = if needed.is_empty() { Vec::new() } else { metads.clone() };
    metads
}

/// Repeats the checks for as long as the metad runs.
pub async fn run(members: Members) {
    let mut last: Option<(Instant, bool)> = None;
    loop {
        let is_leader = members.leadership.check().is_ok();
        let is_fresh = last.is_some_and(|(at, led)| led == is_leader && at.elapsed() < CHECK_INTERVAL);
        if !is_fresh || !members.keys.health().is_empty() {
            check(&members, false).await;
            last = Some((Instant::now(), is_leader));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
