//! Tracks which data losses and I/O errors the injected faults excuse.
//!
//! A replica that lost power may lack writes that it acknowledged but had not flushed. It is then called
//! damaged. As long as one in-sync replica of a chunk is undamaged, no acknowledged write may be missing.
//! Once all are damaged, unflushed writes to the chunk may be lost, and the checker applies only the FLUSH
//! rule. The same holds if the last undamaged replica is dropped before the damage to the others is noticed,
//! a triple fault that the design accepts. The exemption ends when a new client is served. It is withdrawn
//! unused if an earlier client continues, because blockd thereby claims that nothing was lost.

use crate::cluster::net::{HostIndex, index_of};
use crate::world::World;
use history_checker::Entry;
use node::ResumePoint;
use proto::{BranchId, ChunkIndex, Configuration, DriveId, Epoch, Member, ReplicaLocation, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// A host counts as possibly unreachable for this long after a fault affected it.
const RECENT_FAULT_WINDOW: Span = Span::secs(12);

type ChunkKey = (BranchId, ChunkIndex);

/// The damaged replicas of each chunk.
#[derive(Debug, Default)]
pub struct DamageTracker {
    /// For each chunk, the drives that lost power since they last held all of its data.
    damaged: BTreeMap<ChunkKey, BTreeSet<DriveId>>,
    /// Chunks whose unflushed writes may be lost.
    permitted: BTreeSet<ChunkKey>,
    /// The branches whose permitted loss Raft has recorded.
    recorded: BTreeSet<BranchId>,
    /// For each branch, the newest epoch that was observed serving.
    served: BTreeMap<BranchId, Epoch>,
    /// For each chunk, the most recently proposed promotion.
    promotions: BTreeMap<ChunkKey, Promotion>,
}

#[derive(Debug)]
struct Promotion {
    /// The session epoch and resync attempt that completed the replica.
    attempt: (Epoch, u64),
    /// The proposed in-sync drives that have not been damaged since the first proposal.
    drives: BTreeSet<DriveId>,
}

impl DamageTracker {
    /// Returns whether every in-sync member of the configuration is damaged.
    pub fn all_damaged(&self, chunk_key: ChunkKey, config: &Configuration) -> bool {
        let damaged = self.damaged.get(&chunk_key);
        config.number.0 > 0
            && config.in_sync().all(|m| damaged.is_some_and(|l| l.contains(&m.location.drive)))
    }
    pub fn loss_permitted(&self, branch: BranchId, chunk: ChunkIndex) -> bool {
        self.permitted.contains(&(branch, chunk))
    }
    pub fn any_loss_permitted(&self, branch: BranchId) -> bool {
        self.permitted.iter().any(|(permitted, _)| *permitted == branch)
    }
    pub fn loss_recorded(&mut self, branch: BranchId) {
        if self.any_loss_permitted(branch) {
            self.recorded.insert(branch);
        }
    }
    pub fn is_damaged(&self, branch: BranchId, chunk: ChunkIndex, drive: DriveId) -> bool {
        self.damaged.get(&(branch, chunk)).is_some_and(|l| l.contains(&drive))
    }
    /// Records a proposed promotion, which implies that `drives` hold all data. A repeated proposal is
    /// ignored, because the drives may have lost power since the first one.
    pub fn promotion(
        &mut self,
        chunk_key: ChunkKey,
        attempt: (Epoch, u64),
        drives: impl Iterator<Item = DriveId>,
    ) {
        if self.promotions.get(&chunk_key).is_none_or(|p| p.attempt != attempt) {
            self.promotions.insert(chunk_key, Promotion { attempt, drives: drives.collect() });
        }
    }
    /// Records that Raft has committed a drive's promotion to in-sync. Returns whether the drive still has all data.
    pub fn promoted(&mut self, branch: BranchId, chunk: ChunkIndex, drive: DriveId) -> bool {
        let is_complete = self.promotions.get(&(branch, chunk)).is_none_or(|p| p.drives.contains(&drive));
        if is_complete {
            self.mark_complete(branch, chunk, drive);
        }
        is_complete
    }
    /// Records that a drive may lack data of this chunk.
    pub fn mark_damaged(&mut self, chunk_key: ChunkKey, drive: DriveId) {
        self.damaged.entry(chunk_key).or_default().insert(drive);
        self.void_promotion(chunk_key, drive);
    }
    /// Records that a proposed promotion no longer implies that the drive holds all data.
    pub fn void_promotion(&mut self, chunk_key: ChunkKey, drive: DriveId) {
        if let Some(p) = self.promotions.get_mut(&chunk_key) {
            p.drives.remove(&drive);
        }
    }
    /// Records that a drive holds all data of this chunk durably.
    pub fn mark_complete(&mut self, branch: BranchId, chunk: ChunkIndex, drive: DriveId) {
        if let Some(l) = self.damaged.get_mut(&(branch, chunk)) {
            l.remove(&drive);
        }
    }
}

impl World {
    /// Records that a machine lost power, and with it the contents of its drives' volatile caches.
    pub fn record_power_loss(&mut self, host: HostIndex) {
        // A restored metad relies on the configurations stored on the drives. It may find no complete replica
        // among the drives that stored the newest one, so count the host as damaged even without a volatile
        // cache.
        let restores = self.metad.restored || self.metad.backup.is_some();
        if restores || self.hosts[host].disks.iter().any(|d| d.medium.is_volatile()) {
            self.mark_host_damaged(host);
        }
    }
    /// Marks all replicas on a host as damaged, because they have lost data or cannot be read.
    pub fn mark_host_damaged(&mut self, host: HostIndex) {
        self.mark_drives_damaged(|location| index_of(location.node) == host);
    }
    pub fn mark_drives_damaged(&mut self, is_hit: impl Fn(ReplicaLocation) -> bool) {
        for volume_index in 0..self.volumes.len() {
            let Some(branch) = self.branch_of(volume_index) else { continue };
            for (chunk, config) in self.metad.configurations(branch) {
                for m in config.members.iter().filter(|m| is_hit(m.location)) {
                    self.damage.mark_damaged((branch, chunk), m.location.drive);
                }
                self.permit_loss_if_all_damaged(volume_index, branch, chunk, &config);
            }
        }
    }

    /// Returns whether the volume has a chunk without a usable replica, so that guests may see I/O errors.
    ///
    /// That is the case if every in-sync member is damaged, on a failing drive or recently unreachable, and
    /// at least one of them is worse than unreachable.
    pub fn lacks_usable_replica(&self, volume_index: usize) -> bool {
        self.branch_of(volume_index).is_none_or(|branch| self.branch_lacks_usable_replica(branch))
    }
    /// Returns whether no fault has affected the host for a while, so that it can be reached.
    pub fn is_undisturbed(&self, host: HostIndex) -> bool {
        let machine = &self.hosts[host];
        let has_healed =
            machine.last_fault == Time::ZERO || self.now.since(machine.last_fault) >= RECENT_FAULT_WINDOW;
        has_healed
            && machine.runs()
            && !machine.stopped
            && machine.disks.iter().all(|disk| !disk.failing && !self.metad.state.drive_down(disk.id))
    }
    pub fn branch_lacks_usable_replica(&self, branch: BranchId) -> bool {
        let away = |h: usize| {
            let h = &self.hosts[h];
            !h.runs() || h.stopped || self.now.since(h.last_fault) < RECENT_FAULT_WINDOW
        };
        self.metad.configurations(branch).iter().any(|(chunk, config)| {
            let failing = |m: &Member| self.hosts[index_of(m.location.node)].disks.iter().any(|d| d.failing);
            let damaged = |m: &Member| self.damage.is_damaged(branch, *chunk, m.location.drive) || failing(m);
            config.in_sync().any(damaged)
                && config.in_sync().all(|m| damaged(m) || away(index_of(m.location.node)))
        })
    }

    /// Permits data loss and I/O errors in the checker if every in-sync member of `config` is damaged.
    pub fn permit_loss_if_all_damaged(
        &mut self,
        volume_index: usize,
        branch: BranchId,
        chunk: ChunkIndex,
        config: &Configuration,
    ) {
        if !self.damage.all_damaged((branch, chunk), config) {
            return;
        }
        let volume = self.volumes[volume_index].number;
        if self.damage.permitted.insert((branch, chunk)) {
            self.trace.note(self.now, || format!("unflushed writes of {branch} {chunk} may be lost"));
        }
        if let Some(span) = self.volumes[volume_index].layout.of_chunk(chunk) {
            self.record(Entry::LossPermitted { volume, span });
        }
        self.record(Entry::ErrorsPermitted { volume, permitted: true });
    }

    /// Clears the damage of a volume's members once a new guest or maintenance session serves. Session
    /// recovery has then made them complete and flushed them.
    pub fn observe_new_session(&mut self, volume_index: usize) {
        let Some((branch, epoch, _)) = self.session_of(volume_index) else { return };
        if self.damage.served.get(&branch) != Some(&epoch) && self.serving_host(branch, epoch).is_some() {
            self.damage.served.insert(branch, epoch);
            self.mark_members_complete(branch);
        }
    }

    fn mark_members_complete(&mut self, branch: BranchId) {
        for (chunk, config) in self.metad.configurations(branch) {
            for m in config.in_sync() {
                // A drive that was made to fail serves until its next request, which recovery cannot foresee.
                let is_failing = self.find_disk(m.location.drive).is_some_and(|(_, disk)| disk.failing);
                if !is_failing && !self.in_doubt(m.location, branch) {
                    self.damage.mark_complete(branch, chunk, m.location.drive);
                }
            }
        }
    }

    /// Withdraws the exemptions for a volume whose client continues under the session of `point`.
    pub fn withdraw_loss_exemptions(&mut self, host: HostIndex, point: ResumePoint) {
        let ResumePoint::Volume { branch, epoch } = point else { return };
        let Some(volume_index) = self.volume_of_branch(branch) else { return };
        // A superseded session knows nothing of later losses.
        let is_current = self.metad.session_of(branch).is_some_and(|(current, _)| current == epoch)
            && self.serving_host(branch, epoch) == Some(host);
        // A migration's target can begin after a recorded loss without being a new client to the checker.
        if !is_current || !self.damage.any_loss_permitted(branch) || self.damage.recorded.contains(&branch) {
            return;
        }
        self.record(Entry::LossRuledOut { volume: self.volumes[volume_index].number });
        self.end_loss_exemptions(volume_index);

        // The session does not vouch for faults that have struck since the drives reported.
        for (chunk, config) in self.metad.configurations(branch) {
            for location in config.in_sync().map(|member| member.location) {
                let disks = &self.hosts[index_of(location.node)].disks;
                if disks.iter().any(|disk| disk.id == location.drive && disk.failing) {
                    self.damage.mark_damaged((branch, chunk), location.drive);
                }
            }
            self.permit_loss_if_all_damaged(volume_index, branch, chunk, &config);
        }
    }

    /// Ends the exemptions for a volume, because a new session has reconciled its replicas.
    pub fn end_loss_exemptions(&mut self, volume_index: usize) {
        let Some(branch) = self.branch_of(volume_index) else { return };
        let volume = self.volumes[volume_index].number;
        self.damage.permitted.retain(|(b, _)| *b != branch);
        self.damage.recorded.remove(&branch);
        self.mark_members_complete(branch);
        self.record(Entry::ErrorsPermitted { volume, permitted: false });
    }
}
