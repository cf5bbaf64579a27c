//! The parts of a read cache.
//!
//! [`Lru`] stores immutable values within [`Limits`], and [`ReadAhead`] decides what to fetch ahead of a sequential
//! reader. A node uses them for blocks of snapshots on other nodes, and the backup daemon for chunks of a repository.
//! `docs/guides/tuning.md` has the operator's view.
//!
//! Neither uses I/O, a clock or randomness.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod lru;
mod read_ahead;

pub use lru::{Limits, Lru, Reader};
pub use read_ahead::{ReadAhead, Window};

/// Returns the most bytes that a cache may use on a host, given the text of its `/proc/meminfo`: a quarter of the memory.
///
/// The configured size applies to all hosts of a cluster, and must not exhaust the memory of the smallest.
pub fn host_limit(meminfo: &str) -> Option<u64> {
    Some(host_memory(meminfo)? / 4)
}

/// Returns the host's memory in bytes, given the text of `/proc/meminfo`.
pub fn host_memory(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib.saturating_mul(1024))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_cache_may_use_a_quarter_of_the_memory() {
        assert_eq!(super::host_limit("MemTotal:        8388608 kB\nMemFree: 1 kB\n"), Some(2 << 30));
        assert_eq!(super::host_limit(""), None);
    }
}
