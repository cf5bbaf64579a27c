//! The settings of the read cache, which the nodes receive in the responses to their reports.

use api::v1;
use cluster::MetaState;
use schema::tiers::cache::{Secret, Settings};

/// Returns the settings in the records, or the defaults.
pub(super) fn settings(state: &MetaState) -> v1::CacheSettings {
    let settings: Settings = state.backups().value("").unwrap_or_default();
    let secret = state.backups().value::<Secret>("").filter(|_| !settings.redis_hosts.is_empty());
    // Restored metadata may assign the numbers of lost snapshots again, so a restore must clear the caches.
    let restored_ms = state.recovery().map_or(0, |recovery| recovery.restored_ms);
    let without_redis = v1::CacheSettings {
        max_bytes: settings.max_bytes,
        max_entries: settings.max_entries,
        ttl_ms: settings.ttl_ms,
        compress: settings.compress,
        read_ahead_bytes: settings.read_ahead_bytes,
        generation: proto::checksum::xxh3(restored_ms, &settings.generation.to_le_bytes()),
        ..v1::CacheSettings::default()
    };
    let Some(Secret { redis_password, redis_key }) = secret else { return without_redis };
    v1::CacheSettings {
        redis_hosts: settings.redis_hosts,
        redis_password,
        redis_key: redis_key.into(),
        ..without_redis
    }
}
