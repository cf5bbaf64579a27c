//! MIN: when a write is acknowledged, at least two nodes have an in-sync replica of its chunk, or one if the
//! volume has at most two copies. The same number of replicas exists when a chunk is created.
//!
//! After the number of copies was raised, the earlier minimum applies until every chunk meets the new one. A
//! session may learn of that later than Raft applies its own pending drop. It then still requires the dropped
//! replica, so the write is on enough nodes.
//!
//! Only requests within one extent are checked. Longer ones are split into parts that are acknowledged at
//! different times.

use super::IssuedRequest;
use crate::cluster::net::HostIndex;
use crate::counts::Property;
use crate::workload::layout::blocks_of;
use crate::world::World;
use proto::{BranchId, Configuration, ReplicaLocation};
use std::collections::BTreeSet;

fn nodes(replicas: impl IntoIterator<Item = ReplicaLocation>) -> usize {
    replicas.into_iter().map(|replica| replica.node).collect::<BTreeSet<_>>().len()
}

fn in_sync_nodes(config: &Configuration) -> usize {
    nodes(config.in_sync().map(|member| member.location))
}

impl World {
    /// Returns the number of nodes that a write to the branch needs now.
    fn promised_minimum(&self, branch: BranchId) -> usize {
        let row = &self.metad.state_for(branch).branches()[&branch];
        let lacks_second = |(_, c): (_, Configuration)| c.number.0 == 0 || in_sync_nodes(&c) < 2;
        let filling = row.settings_revision > 0
            && row.min_in_force == 1
            && self
                .metad
                .state_for(branch)
                .chunks(branch)
                .is_some_and(|chunks| chunks.iter().any(lacks_second));
        if row.class.copies > 2 && !filling { 2 } else { 1 }
    }

    /// Checks a chunk whose creation Raft has just committed.
    pub fn check_created(&mut self, branch: BranchId, config: &Configuration) {
        let n = in_sync_nodes(config);
        if n < self.promised_minimum(branch) {
            self.fail("MIN", format!("{branch}: a chunk was created with {n} in-sync replicas"));
        }
    }

    pub fn check_min(&mut self, volume: usize, host: HostIndex, request: &IssuedRequest) {
        let Some((branch, epoch, _)) = self.session_of(volume) else { return };
        // A late result from an older session was subject to an earlier configuration.
        let Some(session) = self.session(host, branch).filter(|s| s.epoch() == epoch) else { return };
        let extents: BTreeSet<_> = blocks_of(&request.op).map(|b| (b.0, b.1 / 16)).collect();
        let Some(&(chunk, _)) = extents.first().filter(|_| extents.len() == 1) else { return };
        let Some(config) = self.metad.configuration(branch, chunk) else { return };
        let row = &self.metad.state_for(branch).branches()[&branch];
        let outdated = session.settings().revision < row.settings_revision;
        let required = if outdated { nodes(session.required(chunk.0)) } else { 0 };
        let n = in_sync_nodes(&config);
        let copies = row.class.copies;
        self.counts.checked(Property::Min, 1);
        self.counts.checked(Property::MinOneOfTwo, u64::from(n == 1 && copies == 2));
        if n.max(required) < self.promised_minimum(branch) {
            self.fail("MIN", format!("{branch} {chunk}: acknowledged with {n} of {copies} replicas in sync"));
        }
    }
}
