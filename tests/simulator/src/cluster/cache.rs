//! The nodes' read caches, and a shared cache that forgets entries and responds late or never.
//!
//! The caches need no property of their own: a wrong block violates LIN or VIEWS, and a lost read violates LIVE. The
//! real I/O layer authenticates shared entries, so the simulated one returns no forged ones.

use crate::cluster::net::HostIndex;
use crate::counts::{Fault, Property};
use crate::world::{Phase, World};
use node::{CacheSettings, CacheStats, Event};
use proto::limits::BLOCK;
use proto::{Map, Span};

#[derive(Default)]
pub struct Caches {
    shared: Map<Vec<u8>, Vec<u8>>,
    /// How often the operator has cleared the caches.
    clears: u64,
    /// The statistics that have been counted, by host, run ID and shard.
    counted: Map<(HostIndex, u64, usize), CacheStats>,
}

impl World {
    /// Sends the current settings to a host's process, if the scenario has a cache. As in blockd, that takes a while.
    pub fn configure_cache(&mut self, host: HostIndex) {
        let Some(settings) = self.scenario.cache else { return };
        let restored_ms = self.metad.state.recovery().map_or(0, |recovery| recovery.restored_ms);
        let namespace = proto::checksum::xxh3(restored_ms, &self.caches.clears.to_le_bytes());
        let after = Span::millis(self.rng.below(200));
        let run_id = self.hosts[host].run_id;
        self.schedule_event(
            after,
            host,
            run_id,
            Event::CacheSettings(CacheSettings { namespace, ..settings }),
        );
    }

    pub fn shared_cache_get(&mut self, host: HostIndex, run_id: u64, token: u64, names: &[Vec<u8>]) {
        let mut after = Span::micros(self.rng.around(300));
        if self.phase == Phase::Faults && self.rng.permille(100) {
            self.counts.fault(Fault::SharedCacheSlow);
            after = Span::millis(self.rng.pick(&[50, 149, 151, 3000]));
        }
        let value = |name| self.caches.shared.get(name).filter(|_| self.rng.permille(900)).cloned();
        let values = names.iter().map(value).collect();
        self.schedule_event(after, host, run_id, Event::SharedCacheValues { token, values });
    }

    pub fn shared_cache_put(&mut self, entries: Vec<(Vec<u8>, Vec<u8>)>) {
        self.caches.shared.extend(entries);
    }

    /// Counts the caches' hits, checks their limits, and clears them now and then.
    pub fn check_caches(&mut self) {
        let Some(CacheSettings { limits, .. }) = self.scenario.cache else { return };
        let clears = self.rng.permille(10);
        self.caches.clears += u64::from(clears);
        for host in 0..self.hosts.len() {
            for (shard, node) in self.hosts[host].shards().iter().enumerate() {
                let stats = node.cache_stats();
                assert!(stats.bytes <= limits.max_bytes && stats.entries <= limits.max_entries, "{stats:?}");
                let before = self
                    .caches
                    .counted
                    .insert((host, self.hosts[host].run_id, shard), stats)
                    .unwrap_or_default();
                let blocks = |now: u64, before: u64| (now - before) / BLOCK as u64;
                self.counts.checked(Property::Cached, blocks(stats.hit_bytes, before.hit_bytes));
                self.counts
                    .checked(Property::SharedCache, blocks(stats.shared_hit_bytes, before.shared_hit_bytes));
            }
            if self.hosts[host].runs() && (clears || self.rng.permille(100)) {
                self.configure_cache(host);
            }
        }
    }
}
