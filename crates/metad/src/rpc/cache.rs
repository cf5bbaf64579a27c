//! The settings of the read cache, which the nodes receive in the responses to their reports.

use cluster::MetaState;
use grpc::v1;
use schema::rows::{ReadCache, ReadCacheSecret};

/// Returns the stored settings, or the defaults.
pub(super) fn settings(state: &MetaState) -> v1::CacheSettings {
    let ReadCache { config, generation } = state.backups().value("").unwrap_or_else(ReadCache::initial);
    let secret = state.backups().value::<ReadCacheSecret>("").filter(|_| !config.redis_hosts.is_empty());
    // Restored metadata may assign the numbers of lost snapshots again, so a restore must clear the caches.
    let restored_ms = state.recovery().map_or(0, |recovery| recovery.restored_ms);
    let without_redis = v1::CacheSettings {
        max_bytes: config.max_bytes,
        max_entries: config.max_entries,
        ttl_ms: config.ttl_ms,
        compress: config.compress,
        read_ahead_bytes: config.read_ahead_bytes,
        generation: proto::checksum::xxh3(restored_ms, &generation.to_le_bytes()),
        ..v1::CacheSettings::default()
    };
    let Some(ReadCacheSecret { redis_password, redis_key }) = secret else { return without_redis };
    v1::CacheSettings { redis_hosts: config.redis_hosts, redis_password, redis_key, ..without_redis }
}
