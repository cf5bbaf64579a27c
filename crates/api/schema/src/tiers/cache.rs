//! The settings of the read caches. `docs/guides/tuning.md` describes them.
//!
//! metad passes them to the nodes in its responses to their reports, and the backup daemons read the records. A
//! cluster without the records uses [`Settings::default`].

use proto::text::format_size;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The smallest cache that is not off, in bytes.
pub const SIZE_MIN: u64 = 1 << 20;
/// The largest read-ahead, in bytes.
pub const READ_AHEAD_MAX: u64 = 16 << 20;
/// The shortest lifetime of an entry, in milliseconds.
pub const TTL_MIN_MS: u64 = 1000;
/// The most Redis servers.
pub const REDIS_HOSTS_MAX: usize = 16;

/// The settings of every node's cache.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The limit on the memory of each cache, in bytes. 0 turns the caches off.
    pub max_bytes: u64,
    /// The limit on the number of entries in each cache.
    pub max_entries: u64,
    /// The limit on the age of an entry, in milliseconds.
    pub ttl_ms: u64,
    /// Whether entries in memory are compressed with LZ4.
    pub compress: bool,
    /// The most bytes that are fetched ahead of a sequential reader. 0 turns read-ahead off.
    pub read_ahead_bytes: u64,
    /// The Redis servers through which the caches share entries, as `host:port`.
    pub redis_hosts: Vec<String>,
    /// Counts how often the caches were cleared. A writer that changes other fields must preserve it.
    pub generation: u64,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            max_bytes: 128 << 20,
            max_entries: 1_000_000,
            ttl_ms: 24 * 3_600_000,
            compress: false,
            read_ahead_bytes: 1 << 20,
            redis_hosts: Vec::new(),
            generation: 0,
        }
    }
}

impl Settings {
    /// Makes every cache drop its entries once these settings are stored. The entries in Redis become unreachable.
    pub fn clear(&mut self) {
        self.generation = self.generation.wrapping_add(1);
    }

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

/// The secrets for sharing entries through Redis. The `Debug` form hides them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// The password of the Redis servers. Empty if they need none.
    pub redis_password: String,
    /// The key that names, encrypts and authenticates the entries. It is never sent to Redis.
    pub redis_key: [u8; 32],
}

impl Secret {
    /// Creates the secrets from 32 bytes of a cryptographic random number generator, without a password.
    pub fn new(random: [u8; 32]) -> Secret {
        Secret { redis_password: String::new(), redis_key: random }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redis_servers_need_a_host_and_a_port() {
        let check =
            |host: &str| Settings { redis_hosts: vec![host.into()], ..Settings::default() }.validate();
        assert_eq!(check("redis-0:6379").and(check("[::1]:6379")), Ok(()));
        for host in ["redis-0", ":6379", "a:0", "a:70000", "redis://a:6379"] {
            assert!(check(host).unwrap_err().contains("HOST:PORT"), "{host}");
        }
    }
}
