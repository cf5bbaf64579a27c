//! Turns the read cache's settings, which metad sends with each response to a report, into messages for the shards.

use cache::Limits;
use event_loop::group::Group;
use event_loop::to_shard::ToShard;
use grpc::v1;
use proto::Span;
use proto::text::format_size;
use redis_cache::Redis;
use std::sync::Arc;
use std::time::Duration;

/// How long a Redis server may take for a lookup. Beyond that, reading from a replica is clearly faster.
const REDIS_TIMEOUT: Duration = Duration::from_millis(100);

/// Applies settings that differ from the previous ones. Each shard gets an equal part of the cache.
pub fn apply(shards: &Group, settings: &v1::CacheSettings) {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let max_bytes = settings.max_bytes.min(cache::host_limit(&meminfo).unwrap_or(u64::MAX));
    if max_bytes < settings.max_bytes {
        let size = format_size(max_bytes);
        tracing::warn!(size, "the read cache is limited to a quarter of this host's memory");
    }
    let redis = start_redis(settings).map(Arc::new);
    let [max_bytes, max_entries] =
        [max_bytes, settings.max_entries].map(|limit| limit.div_ceil(shards.count().into()));
    let ttl = Span(settings.ttl_ms.saturating_mul(Span::millis(1).0));
    let settings = node::CacheSettings {
        limits: Limits { max_bytes, max_entries, ttl, compress: settings.compress },
        read_ahead_bytes: settings.read_ahead_bytes,
        namespace: settings.generation,
        shared: redis.is_some(),
    };
    shards.broadcast(|| ToShard::Cache { settings, redis: redis.clone() });
}

fn start_redis(settings: &v1::CacheSettings) -> Option<Redis> {
    if settings.max_bytes == 0 || settings.redis_hosts.is_empty() {
        return None;
    }
    let started = Redis::start(&redis_cache::Settings {
        hosts: settings.redis_hosts.clone(),
        password: settings.redis_password.clone(),
        key: settings.redis_key[..].try_into().ok()?,
        ttl: Duration::from_millis(settings.ttl_ms),
        timeout: REDIS_TIMEOUT,
        value_max: node::SHARED_VALUE_MAX,
    });
    started.inspect_err(|error| tracing::warn!(%error, "the read cache continues without Redis")).ok()
}
