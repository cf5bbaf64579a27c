//! MIN: no write is acknowledged with fewer than `min_in_sync` in-sync replicas.
//!
//! Only requests within one extent are checked. Longer ones are split into parts that are acknowledged at
//! different times.

use super::IssuedRequest;
use crate::cluster::net::HostIndex;
use crate::counts::Property;
use crate::workload::layout::blocks_of;
use crate::world::World;
use std::collections::BTreeSet;

impl World {
    pub fn check_min(&mut self, volume: usize, host: HostIndex, request: &IssuedRequest) {
        let Some((branch, epoch, min)) = self.session_of(volume) else { return };
        // A late result from an older session was subject to an earlier configuration.
        if self.session_epoch(host, branch) != Some(epoch) {
            return;
        }
        let extents: BTreeSet<_> = blocks_of(&request.op).map(|b| (b.0, b.1 / 16)).collect();
        if extents.len() != 1 {
            return;
        }
        let chunks: BTreeSet<_> = blocks_of(&request.op).map(|b| b.0).collect();
        for chunk in chunks {
            let Some(config) = self.metad.configuration(branch, chunk) else { continue };
            self.counts.checked(Property::Min, 1);
            if config.in_sync_count() < usize::from(min) {
                let n = config.in_sync_count();
                self.fail("MIN", format!("{branch} {chunk}: acknowledged with {n} in-sync replicas"));
            }
        }
    }
}
