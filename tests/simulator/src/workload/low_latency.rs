//! Gives one node slow flushes in a fifth of the seeds, and sets `latency=low` on all volumes.
//!
//! The nodes measure their drives, and the leader marks them and moves replicas during the faults. The other properties
//! check the data. LIVE also waits until the replicas have left the marked drives.

use crate::cluster::net::index_of;
use crate::world::{Phase, World};
use cluster::exports::projects::catalog_entry;
use proto::Span;
use schema::properties::Property;
use std::collections::BTreeSet;

/// The longest of the flush latencies that scenarios draw for all their drives.
const SLOW_FLUSH: Span = Span::millis(30);

impl World {
    /// Slows the first node's drives, and sets the property on the attached volumes that lack it.
    pub fn low_latency_step(&mut self) {
        let state = &self.metad.state;
        let is_enabled =
            self.scenario.seed % 5 == 2 && !self.scenario.small_drives && !self.script.is_directed();
        if !is_enabled || self.phase != Phase::Faults || self.in_surge() {
            return;
        }
        let lacking = state.volumes().iter().filter(|(id, row)| {
            state.branches()[&row.branch].guest().is_some()
                && catalog_entry(state, **id)
                    .is_none_or(|entry| !entry.local.contains_key(&Property::Latency))
        });
        let names = Vec::from_iter(lacking.map(|(_, row)| row.name.clone()));
        self.hosts[0].disks.iter_mut().for_each(|disk| disk.latency.flush = SLOW_FLUSH);
        for name in names {
            self.set_property(name, Property::Latency, "low");
        }
    }

    /// Describes a volume that is on a slow drive, although enough nodes have a fast one with plenty of space.
    pub fn pending_low_latency(&self) -> Option<String> {
        let state = &self.metad.state;
        // A lost drive pauses the moves, and a zone may have no fast drive.
        if !state.drives_down().is_empty() || self.scenario.pools.is_some_and(|pools| pools.zones) {
            return None;
        }
        state.slowed_branches().into_iter().find_map(|branch| {
            let targets = state.drives().iter().filter(|&(&id, drive)| {
                state.is_in_service(drive)
                    && !state.is_slow(id)
                    && state.allows(&state.branch_placement(branch), id)
                    && self
                        .store(index_of(drive.node), id)
                        .is_some_and(|s| s.usage().used_bytes < drive.capacity / 3)
            });
            let nodes = BTreeSet::from_iter(targets.map(|(_, drive)| drive.node));
            (nodes.len() >= usize::from(state.branches()[&branch].class.copies()))
                .then(|| format!("{branch} is on a slow drive, although {nodes:?} have fast ones"))
        })
    }
}
