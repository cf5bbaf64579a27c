//! STORE: the tables of each mounted store are consistent with each other, as `Store::check` defines it.
//!
//! A store is checked after its mount, every two seconds, and at the end. A violation is reported as `ASSERT`.

use crate::cluster::net::HostIndex;
use crate::counts::Property;
use crate::world::World;
use proto::Span;

/// The check reads everything that a store holds, so it runs less often than the other periodic checks.
const INTERVAL: Span = Span::secs(2);

impl World {
    pub fn check_stores_if_due(&mut self) {
        if self.now.since(self.properties.stores_checked_at) >= INTERVAL {
            self.check_all_stores();
        }
    }

    pub fn check_all_stores(&mut self) {
        self.properties.stores_checked_at = self.now;
        for host in 0..self.hosts.len() {
            self.check_stores(host);
        }
    }

    pub fn check_stores(&mut self, host: HostIndex) {
        // A seeded bug must prove that the other properties see its damage, and this check could end the run first.
        if self.script.is_bug_enabled() {
            return;
        }
        let mut checked = 0;
        for (_, store) in self.stores(host).filter(|(_, store)| store.is_mounted()) {
            store.check();
            checked += 1;
        }
        self.counts.checked(Property::Store, checked);
    }
}
