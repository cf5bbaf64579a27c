//! The loss of all metads, followed by a restore from a backup that is older than the drives' contents.
//!
//! For each branch, the properties use the lost state until the restored metad has reconstructed it (see
//! `Metad::state_for`). The fault is injected only if the set of volumes and drives has not changed since the
//! backup. The end-to-end tests cover the other cases, which need an operator.

use crate::cluster::metad::wall_ms;
use crate::cluster::net::index_of;
use crate::counts::Fault;
use crate::faults::FaultStep;
use crate::world::World;
use cluster::MetaState;
use cluster::core::recovery::CONFIG_NUMBER_GAP;
use proto::{BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Member, Span};
use schema::{rpc, v1};

fn volumes(state: &MetaState) -> Vec<(String, BranchId)> {
    state.volumes().values().map(|v| (v.name.clone(), v.branch)).collect()
}
fn drives(state: &MetaState) -> Vec<(DriveId, bool)> {
    state.drives().iter().map(|(id, d)| (*id, d.retired)).collect()
}

impl World {
    /// Takes a backup if there is none, and otherwise tries to restore it. Returns whether it restored.
    pub fn lose_metadata(&mut self) -> bool {
        let Some(backup) = self.metad.backup.take() else {
            self.metad.backup = Some(Box::new(self.metad.state.clone()));
            return false;
        };
        let now = &self.metad.state;
        let same = volumes(now) == volumes(&backup) && drives(now) == drives(&backup);
        let known = now.branches().keys().eq(backup.branches().keys());
        // With a drive that has lost data, only an operator could decide whether its missing data was moved or lost.
        let reverted = self.hosts.iter().flat_map(|h| &h.disks).any(|d| d.is_unusable)
            || self.promise.outdated().next().is_some();
        let recoverable = self.drives_know_all_configurations();
        if !self.metad.has_leader()
            || !same
            || !known
            || reverted
            || !recoverable
            || self.frozen_branch().is_some()
        {
            return false;
        }
        self.lose_leader();
        self.metad.restore(*backup, wall_ms(self.now));
        self.mark_outdated_members();
        let after = Span::millis(self.rng.pick(&[50, 600, 2000, 5000]));
        self.schedule_step(after, FaultStep::Leader);
        if !std::mem::replace(&mut self.metad.restored, true) {
            self.schedule_step(Span::secs(1), FaultStep::DiscardLeftovers);
        }
        self.snapshots_changed();
        self.record_fault(Fault::MetadRestored, 0)
    }

    /// Returns whether every chunk's current configuration is stored on an in-sync member. A configuration
    /// that only metad knows cannot be recovered, which is a known limit.
    fn drives_know_all_configurations(&self) -> bool {
        // Drives are not notified when a restore renumbers a configuration, or when replica creation raises it to
        // 1.
        let number = |n: ConfigNumber| n.0.max(1) % CONFIG_NUMBER_GAP;
        let branches = (0..self.volumes.len()).filter_map(|volume| self.branch_of(volume));
        let mut sets =
            branches.flat_map(|b| self.metad.configurations(b).into_iter().map(move |config| (b, config)));
        sets.all(|(branch, (chunk, config))| {
            let stored = |m: &Member| {
                let store = self.store(index_of(m.location.node), m.location.drive);
                let replica = store.and_then(|s| s.replica(branch, chunk));
                replica.is_some_and(|(_, n)| number(n) == number(config.number))
            };
            number(config.number) == 1 || config.in_sync().any(stored)
        })
    }

    /// Marks members that lack their chunk's newest configuration as damaged. A restored metad does not trust
    /// them, because they could be older copies.
    fn mark_outdated_members(&mut self) {
        for volume in 0..self.volumes.len() {
            let Some(branch) = self.branch_of(volume) else { continue };
            for (chunk, config) in self.metad.configurations(branch) {
                // Drives are not notified when replica creation raises the number from 0 to 1.
                let number = |m: &Member| {
                    let store = self.store(index_of(m.location.node), m.location.drive)?;
                    store.replica(branch, chunk).map(|(_, n)| n.0.max(1))
                };
                // A drive whose process is down may hold the newest configuration.
                let newest =
                    config.in_sync().map(|m| number(m).unwrap_or(config.number.0)).max().unwrap_or(1);
                let has_newest = |m: &&Member| number(m).map_or(config.number.0 <= 1, |n| n >= newest);
                let outdated: Vec<DriveId> =
                    config.in_sync().filter(|m| !has_newest(m)).map(|m| m.location.drive).collect();
                for drive in outdated {
                    self.damage.mark_damaged((branch, chunk), drive);
                }
                self.permit_loss_if_all_damaged(volume, branch, chunk, &config);
            }
        }
    }

    /// Marks the members that became outdated only after the loss, because the newest configuration was still on
    /// its way to another member.
    pub fn mark_overtaken_members(
        &mut self,
        volume: usize,
        branch: BranchId,
        chunk: ChunkIndex,
        config: &Configuration,
    ) {
        let stored = |m: &Member| {
            let (_, number) =
                self.store(index_of(m.location.node), m.location.drive)?.replica(branch, chunk)?;
            Some((m.location.drive, number.0.max(1)))
        };
        let stored: Vec<_> = config.in_sync().filter_map(stored).collect();
        // A member whose process is down may hold the newest configuration.
        let all_run = stored.len() == config.in_sync_count();
        let newest = stored.iter().map(|(_, n)| *n).max().filter(|_| all_run).unwrap_or(config.number.0);
        for (drive, _) in stored.into_iter().filter(|(_, number)| *number < newest) {
            self.damage.mark_damaged((branch, chunk), drive);
            self.permit_loss_if_all_damaged(volume, branch, chunk, config);
        }
    }

    /// Discards leftover replicas that newer ones have replaced, and schedules the next round.
    pub fn discard_leftovers(&mut self) {
        for branch in self.metad.state.branches_with_leftovers() {
            self.call(rpc::DiscardFound, v1::DiscardFoundRequest { branch: branch.0, ..Default::default() });
        }
        self.schedule_step(Span::secs(1), FaultStep::DiscardLeftovers);
    }

    /// Describes a branch that the restored metad has not reconstructed yet, if there is one. An abandoned branch has
    /// no replicas to be reconstructed from, and does not count.
    pub fn frozen_branch(&self) -> Option<String> {
        let state = &self.metad.state;
        let frozen =
            state.branches().keys().find(|b| state.is_frozen(**b) && !self.abandoned.contains(*b))?;
        Some(format!("{frozen} is frozen: {}", state.frozen_reason(*frozen)))
    }
}
