//! The methods for the read caches. See `docs/guides/cache.md`.

use super::{Cluster, Error, Result};
use crate::control::{Rpc, request_id};
use crate::v1;
use backup::cache::{SECRET_KEY, SETTINGS_KEY, Secret, Settings};
use std::collections::BTreeMap;

impl Cluster {
    /// Returns the settings of the read caches.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn cache_settings(&self) -> Result<Settings> {
        Ok(Settings::from_record(self.record(SETTINGS_KEY).await?.0.as_deref()))
    }

    /// Replaces the settings of all read caches, except for their `generation`. Without a `redis_password`, the
    /// current one stays.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// let mut settings = cluster.cache_settings().await?;
    /// (settings.max_bytes, settings.compress) = (4 * client::GIB, true);
    /// cluster.configure_cache(settings, None).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if a setting is invalid, or with a [conflict](Error::is_conflict) if another client changes them at the
    /// same moment.
    ///
    /// # Panics
    ///
    /// Panics if the operating system provides no randomness.
    pub async fn configure_cache(&self, settings: Settings, redis_password: Option<&str>) -> Result<()> {
        settings.validate().map_err(Error::InvalidArgument)?;
        let (secret, version) = self.record(SECRET_KEY).await?;
        let mut commit = event("CacheConfigured", "The settings of the read caches were changed");
        commit.expected.insert(SECRET_KEY.into(), version);
        if settings.redis_hosts.is_empty() {
            commit.delete.extend(secret.map(|_| SECRET_KEY.into()));
        } else {
            let mut secret = Secret::from_record(secret.as_deref()).unwrap_or_else(|| {
                let mut key = [0; 32];
                getrandom::fill(&mut key).expect("the operating system provides random bytes");
                Secret::new(key)
            });
            secret.redis_password = redis_password.map_or(secret.redis_password, String::from);
            commit.put.insert(SECRET_KEY.into(), secret.to_record());
        }
        self.change_cache(commit, |old| *old = Settings { generation: old.generation, ..settings }).await
    }

    /// Empties all read caches within a few seconds. That is never needed for correctness.
    ///
    /// # Errors
    ///
    /// Fails with a [conflict](Error::is_conflict) if another client changes the settings at the same moment.
    pub async fn clear_cache(&self) -> Result<()> {
        self.change_cache(event("CacheCleared", "The read caches were cleared"), Settings::clear).await
    }

    /// Returns the state of the cache of each node that is reporting, by the node's name. The caches of the backup
    /// daemons are not included.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn cache_stats(&self) -> Result<BTreeMap<String, v1::CacheStats>> {
        let nodes = self.control.call(v1::SampleRequest {}, Rpc::sample).await?.nodes.into_iter();
        Ok(nodes.filter_map(|sample| Some((sample.node?.name, sample.cache?))).collect())
    }

    async fn change_cache(
        &self,
        mut commit: v1::CommitRecordsRequest,
        change: impl FnOnce(&mut Settings),
    ) -> Result<()> {
        let (old, version) = self.record(SETTINGS_KEY).await?;
        let mut settings = Settings::from_record(old.as_deref());
        change(&mut settings);
        commit.expected.insert(SETTINGS_KEY.into(), version);
        commit.put.insert(SETTINGS_KEY.into(), settings.to_record());
        Ok(self.control.call(commit, Rpc::commit_records).await.map(drop)?)
    }

    /// Returns the value and the version of a record, or `None` and 0.
    async fn record(&self, key: &str) -> Result<(Option<String>, u64)> {
        let records = crate::records::read(&self.control, key).await?;
        let found = records.with_prefix(key).find(|(own, ..)| *own == key);
        Ok(found.map_or((None, 0), |(_, value, version)| (Some(value.into()), version)))
    }
}

fn event(kind: &str, text: &str) -> v1::CommitRecordsRequest {
    v1::CommitRecordsRequest {
        event_kind: kind.into(),
        event: text.into(),
        request_id: request_id(),
        ..Default::default()
    }
}
