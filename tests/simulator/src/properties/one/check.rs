//! Checks the property against the simulated cluster.

use crate::cluster::net::HostIndex;
use crate::counts::Property;
use crate::properties::IssuedRequest;
use crate::world::World;
use proto::control::SessionKind;
use proto::{ChunkIndex, ShardId};
use replication::GuestOp;

impl World {
    pub fn check_one(&mut self, volume: usize, request: &IssuedRequest) {
        if matches!(request.op, GuestOp::Flush) {
            return; // A flush with nothing to flush contacts no replica.
        }
        let now = self.now;
        let first = self.properties.one.first.entry(volume).or_insert((request.client, now));
        if first.0 < request.client {
            *first = (request.client, now);
        }
        let (newest, since) = *first;
        if request.client == newest && since == now {
            self.check_older_leases(volume);
        }
        self.counts.checked(Property::One, 1);
        if request.client < newest && request.at > since {
            self.fail(
                "ONE",
                format!("volume {volume}: client {} is served after client {newest}", request.client),
            );
        }
    }

    /// Checks that no shard on `host` has a session of the volume, except for the owner of its branch.
    pub fn check_owning_shard(&mut self, volume: usize, host: HostIndex) {
        let (Some(branch), Some(shards)) = (self.branch_of(volume), &self.hosts[host].node) else { return };
        let owner = usize::from(ShardId::index_of(branch, shards.count()));
        let mut others = shards.all().iter().enumerate().filter(|(shard, _)| *shard != owner);
        if let Some((shard, _)) = others.find(|(_, node)| node.session(branch).is_some()) {
            self.fail(
                "ONE",
                format!("n{}: shard {shard} has a session of {branch}, which shard {owner} owns", host + 1),
            );
        }
    }

    /// Checks that once a rolled-back volume is served, no guest session of its former branches can serve
    /// reads.
    pub fn check_predecessors(&mut self, volume: usize) {
        if self.session_of(volume).is_none_or(|(branch, epoch, _)| self.serving_host(branch, epoch).is_none())
        {
            return;
        }
        let name = self.volumes[volume].name.clone();
        let before =
            self.volumes.iter().filter(|o| o.name == name).filter_map(|o| Some((o.branch?, o.ended_at?)));
        for (branch, ended) in before.collect::<Vec<_>>() {
            for host in 0..self.hosts.len() {
                let session = self
                    .session(host, branch)
                    .filter(|s| s.epoch() <= ended && s.is_serving() && s.kind() == SessionKind::Guest);
                let chunks = session.map_or(0, replication::Session::chunk_count);
                for chunk in (0..chunks).filter_map(|c| u32::try_from(c).ok()) {
                    self.counts.checked(Property::One, 1);
                    if self.leased(host, branch, ChunkIndex(chunk)) {
                        let text = format!(
                            "{name} is served after a rollback, but n{} holds all leases of the old branch {branch} c{chunk}",
                            host + 1
                        );
                        return self.fail("ONE", text);
                    }
                }
            }
        }
    }

    /// Checks that while a session serves, every older session has at least one revoked or expired lease per
    /// chunk.
    pub fn check_older_leases(&mut self, volume: usize) {
        let Some((branch, epoch, _)) = self.session_of(volume) else { return };
        if self.serving_host(branch, epoch).is_none() {
            return;
        }
        for host in 0..self.hosts.len() {
            let Some(chunks) = self.older_session(host, branch, epoch) else { continue };
            for chunk in 0..chunks {
                self.counts.checked(Property::One, 1);
                if self.leased(host, branch, ChunkIndex(chunk)) {
                    let text = format!(
                        "{branch} c{chunk}: n{} holds all leases of an older epoch while epoch {epoch} serves",
                        host + 1
                    );
                    return self.fail("ONE", text);
                }
            }
        }
    }
}
