//! The methods for the read caches. See `docs/guides/tuning.md`.

use super::{Cluster, Result};
use crate::control::{Rpc, request_id};
use crate::v1;
use std::collections::BTreeMap;

impl Cluster {
    /// Returns the settings of the read caches.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn cache_settings(&self) -> Result<v1::CacheConfig> {
        Ok(self.control.call(v1::ListRequest {}, Rpc::show_cache).await?)
    }

    /// Replaces the settings of all read caches. Without a `redis_password`, the current one stays.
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
    /// Fails if a setting is invalid.
    pub async fn configure_cache(
        &self,
        settings: v1::CacheConfig,
        redis_password: Option<&str>,
    ) -> Result<()> {
        let request = v1::SetCacheRequest {
            redis_password: redis_password.map(String::from),
            request_id: request_id(),
            ..settings.into()
        };
        Ok(self.control.call(request, Rpc::set_cache).await.map(drop)?)
    }

    /// Empties all read caches within a few seconds. That is never needed for correctness.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn clear_cache(&self) -> Result<()> {
        let request = v1::ActionRequest { request_id: request_id() };
        Ok(self.control.call(request, Rpc::clear_cache).await.map(drop)?)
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
}
