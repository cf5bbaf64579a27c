//! Carries out the state machine's accesses to the shared cache. The Redis client has its own threads.
//!
//! The shared cache is an optional Redis server that several nodes use as a second level of their read caches. The
//! event loop calls this module for the state machine's effects, and gets the result of a lookup through its mailbox.

use super::mailbox::Sender;
use crate::to_shard::ToShard;
use grpc::v1;
use redis_cache::Redis;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct SharedCache {
    redis: Option<Arc<Redis>>,
    /// The errors of the clients that were replaced.
    earlier_errors: u64,
}

impl SharedCache {
    /// Switches to another client, or to none. The count of errors continues.
    pub fn replace(&mut self, redis: Option<Arc<Redis>>) {
        *self = SharedCache { earlier_errors: self.errors(), redis };
    }

    /// Starts a lookup, whose result goes to `shard`.
    pub fn get(&self, shard: Sender<ToShard>, token: u64, names: Vec<Vec<u8>>) {
        if let Some(redis) = &self.redis {
            redis.get(names, move |values| shard.send(ToShard::SharedCacheValues { token, values }));
        }
    }

    pub fn put(&self, entries: Vec<(Vec<u8>, Vec<u8>)>) {
        if let Some(redis) = &self.redis {
            redis.put(entries);
        }
    }

    /// Completes the state machine's statistics.
    pub fn stats(&self, stats: node::CacheStats) -> v1::CacheStats {
        let node::CacheStats { bytes, entries, hit_bytes, fetched_bytes, shared_hit_bytes, evictions } =
            stats;
        let redis_hit_bytes = shared_hit_bytes;
        let redis_errors = self.errors();
        v1::CacheStats { bytes, entries, hit_bytes, fetched_bytes, redis_hit_bytes, redis_errors, evictions }
    }

    fn errors(&self) -> u64 {
        self.earlier_errors + self.redis.as_deref().map_or(0, Redis::errors)
    }
}
