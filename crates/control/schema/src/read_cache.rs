//! The settings of the read caches. `docs/guides/tuning.md` describes them.
//!
//! metad passes them to the nodes in its responses to their reports, and the backup daemons read the rows. A
//! cluster without the rows uses [`ReadCache::initial`].

use crate::rows::{ReadCache, ReadCacheSecret};
use crate::v1::CacheConfig;
use proto::text::format_size;

/// The smallest cache that is not off, in bytes.
pub const SIZE_MIN: u64 = 1 << 20;
/// The largest read-ahead, in bytes.
pub const READ_AHEAD_MAX: u64 = 16 << 20;
/// The shortest lifetime of an entry, in milliseconds.
pub const TTL_MIN_MS: u64 = 1000;
/// The most Redis servers.
pub const REDIS_HOSTS_MAX: usize = 16;

impl ReadCache {
    /// Returns the settings of a new cluster. Those of `default` are all zero, which is not valid.
    #[must_use]
    pub fn initial() -> ReadCache {
        let config = CacheConfig {
            max_bytes: 128 << 20,
            max_entries: 1_000_000,
            ttl_ms: 24 * 3_600_000,
            compress: false,
            read_ahead_bytes: 1 << 20,
            redis_hosts: Vec::new(),
        };
        ReadCache { config, generation: 0 }
    }

    /// Makes every cache drop its entries once these settings are stored. The entries in Redis become unreachable.
    pub fn clear(&mut self) {
        self.generation = self.generation.wrapping_add(1);
    }
}

impl CacheConfig {
    /// Checks the ranges of the settings.
    ///
    /// # Errors
    ///
    /// Returns a clause that describes the first invalid setting.
    pub fn validate(&self) -> Result<(), String> {
        let is_address = |address: &&String| {
            let parts = address.rsplit_once(':');
            parts.is_some_and(|(host, port)| {
                !host.is_empty() && !host.contains(['/', '@', ' ']) && port.parse().is_ok_and(|n: u16| n > 0)
            })
        };
        if (1..SIZE_MIN).contains(&self.max_bytes) {
            Err(format!("the size must be 0 or at least {}", format_size(SIZE_MIN)))
        } else if self.max_entries == 0 {
            Err("the number of entries must be at least 1".into())
        } else if self.ttl_ms < TTL_MIN_MS {
            Err("the lifetime of an entry must be at least 1s".into())
        } else if self.read_ahead_bytes > READ_AHEAD_MAX {
            Err(format!("the read-ahead must be at most {}", format_size(READ_AHEAD_MAX)))
        } else if self.redis_hosts.len() > REDIS_HOSTS_MAX {
            Err(format!("there can be at most {REDIS_HOSTS_MAX} Redis servers"))
        } else if let Some(address) = self.redis_hosts.iter().find(|address| !is_address(address)) {
            Err(format!("the Redis server {address:?} is not of the form HOST:PORT"))
        } else {
            Ok(())
        }
    }
}

impl ReadCacheSecret {
    /// Creates the secrets from 32 bytes of a cryptographic random number generator, without a password.
    pub fn new(random: [u8; 32]) -> ReadCacheSecret {
        ReadCacheSecret { redis_password: String::new(), redis_key: random.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redis_servers_need_a_host_and_a_port() {
        let check = |host: &str| {
            CacheConfig { redis_hosts: vec![host.into()], ..ReadCache::initial().config }.validate()
        };
        assert_eq!(check("redis-0:6379").and(check("[::1]:6379")), Ok(()));
        for host in ["redis-0", ":6379", "a:0", "a:70000", "redis://a:6379"] {
            assert!(check(host).unwrap_err().contains("HOST:PORT"), "{host}");
        }
    }
}
