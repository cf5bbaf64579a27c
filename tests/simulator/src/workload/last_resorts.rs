//! The operator's response to lost drives and lost data: what `docs/guides/lost-copies.md` tells an administrator to do.
//!
//! The operator knows which drives are gone for good, and gives up nothing else. Each round derives its requests from the
//! metadata, so a request that is lost is simply repeated.

use crate::counts::Beyond;
use crate::faults::FaultStep;
use crate::world::{Phase, World};
use cluster::{Op, stored};
use proto::{BranchId, DriveId, Member, Span, VolumeId};
use schema::{rpc, v1};
use std::collections::BTreeSet;

/// The interval between the operator's rounds.
const ROUND_INTERVAL: Span = Span::millis(700);
const REASON: &str = "the drive is lost";

impl World {
    /// Performs one round, and schedules the next.
    pub fn attend_to_losses(&mut self) {
        self.schedule_step(ROUND_INTERVAL, FaultStep::AttendToLosses);
        if !self.metad.has_leader() {
            return;
        }
        self.add_new_drives();

        let known = self.metad.state.drives().keys().copied();
        let replaced = Vec::from_iter(known.filter(|drive| self.find_disk(*drive).is_none()));
        for &drive in &replaced {
            self.remove_old_drive(drive);
        }
        if !replaced.is_empty() {
            self.accept_stale_copies();
        }

        if !matches!(self.phase, Phase::Recovery { .. }) {
            return;
        }
        self.consider_rescue();
        if self.are_all_drives_up() && !self.is_rescuing() {
            if !replaced.is_empty() {
                self.accept_losses();
            }
            self.give_up_useless_copies();
            self.abandon_lost_volumes();
        }
    }

    fn are_all_drives_up(&self) -> bool {
        let is_up = |drive| !self.metad.state.drive_down(drive) && !self.is_gone(drive);
        self.hosts.iter().all(|host| host.runs() && host.disks.iter().all(|disk| is_up(disk.id)))
    }

    fn add_new_drives(&mut self) {
        let mut requests = Vec::new();
        for host in &self.hosts {
            for (index, disk) in host.disks.iter().enumerate() {
                if !disk.is_unusable && !self.metad.state.drives().contains_key(&disk.id) {
                    requests.push(v1::AddDriveToNodeRequest {
                        node: host.id.0,
                        drive: disk.id.0,
                        capacity: disk.medium.size(),
                        path: format!("/dev/sim{index}"),
                    });
                }
            }
        }
        requests.into_iter().for_each(|request| self.call(rpc::AddDrive, request));
    }

    /// Issues the next request that removes a replaced drive from the cluster.
    fn remove_old_drive(&mut self, old: DriveId) {
        let state = &self.metad.state;
        let drive = old.0;
        let is_declared_lost = state.recovery().is_some_and(|recovery| recovery.lost_drives.contains(&old));
        if self.frozen_branch().is_some() && !is_declared_lost {
            // A restored metad may still be waiting for the drive's inventory.
            self.call(rpc::LoseDrive, v1::LoseDriveRequest { drive, ..Default::default() });
        } else if state.drives().get(&old).is_some_and(|row| !row.retired) {
            self.set_draining(old, true);
        } else {
            self.give_up(old);
            self.call(rpc::RemoveDrive, v1::RemoveDriveRequest { drive, ..Default::default() });
        }
    }

    fn give_up(&mut self, drive: DriveId) {
        let request = v1::GiveUpKeptRequest { drive: drive.0, reason: REASON.into(), ..Default::default() };
        self.call(rpc::GiveUpKept, request);
    }

    /// Gives up the copies that are kept for a block which no drive has, or as the proof of a loss that was reported.
    fn give_up_useless_copies(&mut self) {
        for drive in self.metad.state.garbage_drives() {
            let is_useless = self.metad.state.garbage(drive, usize::MAX).iter().all(|replica| {
                let key = (replica.branch, replica.chunk);
                self.promise.breach(key).is_some()
                    || self.has_lost_block(key)
                    || self.metad.state.proves_loss(drive, replica)
            });
            if is_useless && !self.has_unreported_proof(drive) {
                self.give_up(drive);
            }
        }
    }

    /// Returns the owners of all branches, each with the name by which a request finds it.
    fn named_volumes(&self) -> Vec<(VolumeId, String)> {
        let state = &self.metad.state;
        let owners = BTreeSet::from_iter(state.branches().values().map(|row| row.volume));
        let name = |id| state.volumes().get(&id).map_or_else(|| format!("@{id}"), |row| row.name.clone());
        owners.into_iter().map(|id| (id, name(id))).collect()
    }

    /// Releases the volumes that blockd lists as needing a decision.
    pub fn accept_all_losses(&mut self) {
        let request = v1::AcceptAllLossesRequest { reason: REASON.into(), ..Default::default() };
        self.call(rpc::AcceptAllLosses, request);
    }

    /// Releases the volumes that wait for a drive which is gone. The default wait would outlast the run, so the operator
    /// cuts that one short.
    fn accept_losses(&mut self) {
        if self.scenario.down_out.is_some() {
            return self.accept_all_losses();
        }
        for (_, name) in self.named_volumes() {
            let request = v1::AcceptLossRequest { name, reason: REASON.into(), ..Default::default() };
            self.call(rpc::AcceptLoss, request);
        }
    }

    /// Checks that the leader leaves to the operator only the branches that have a reason to wait.
    pub fn check_decision_needed(&mut self, op: &Op) {
        let Some(accept) = op.get::<stored::LossAcceptAll>() else { return };
        let is_down = |drive| self.metad.state.drive_down(drive);
        if let Some(branch) = accept.branches.iter().find(|b| !self.may_need_decision(**b, is_down)) {
            self.fail("LIVE", format!("{branch} needs accept-loss, although it could go on by itself"));
        }
    }

    /// Returns whether some chunks of the volume have in-sync replicas only on drives that are gone, and no others wait.
    fn has_lost_chunks(&self, volume: VolumeId) -> bool {
        let lost = self.metad.state.lost_drives(volume);
        !lost.is_empty() && lost.iter().all(|drive| self.is_gone(*drive))
    }

    fn accept_stale_copies(&mut self) {
        for (volume, name) in self.named_volumes() {
            if self.has_lost_chunks(volume)
                && let Ok(v1::StalePlan { fingerprint, .. }) = self.metad.state.stale_plan(volume)
            {
                let request =
                    v1::AcceptStaleRequest { name, fingerprint, reason: REASON.into(), ..Default::default() };
                self.call(rpc::AcceptStale, request);
            }
        }
    }

    /// Returns whether each in-sync replica of some chunk is gone, or was forgotten by a drive that ignores flushes.
    fn has_forgotten_chunk(&self, branch: BranchId) -> bool {
        self.metad.configurations(branch).iter().any(|(chunk, config)| {
            let is_forgotten = |member: &Member| {
                let Some((host, disk)) = self.find_disk(member.location.drive) else { return false };
                let store = self.store(host, disk.id).filter(|store| store.is_mounted());
                disk.has_lost_flushed && store.is_some_and(|store| store.replica(branch, *chunk).is_none())
            };
            config.number.0 > 0
                && config.in_sync().any(is_forgotten)
                && config.in_sync().all(|member| is_forgotten(member) || self.is_gone(member.location.drive))
        })
    }

    /// Returns whether the branch's latest session has found replicas that differ, and nothing to decide between them.
    fn is_undecided(&self, branch: BranchId) -> bool {
        self.undecided.get(&branch) == Some(&self.metad.state.branches()[&branch].epoch)
    }

    /// Returns whether only a rescue can make the branch usable again, although its drives serve.
    pub fn needs_rescue(&self, branch: BranchId) -> bool {
        let has_lost_flushed =
            self.hosts.iter().flat_map(|host| &host.disks).any(|disk| disk.has_lost_flushed);
        self.is_undecided(branch)
            || self.metad.state.is_being_rescued(branch)
            || (has_lost_flushed && self.has_forgotten_chunk(branch))
    }

    /// Notes the volumes of which some chunk is only on drives that are gone.
    fn abandon_lost_volumes(&mut self) {
        let has_replaced = self.metad.state.drives().keys().any(|drive| self.find_disk(*drive).is_none());
        if !has_replaced {
            return;
        }

        // While a branch is frozen, metad's configurations may be outdated, so only the drives show what is lost.
        let is_restoring = self.frozen_branch().is_some();
        for (volume, name) in self.named_volumes() {
            let is_lost = if is_restoring {
                self.metad.state.branches_of(volume).any(|branch| self.has_chunk_on_no_drive(branch))
            } else {
                self.has_lost_chunks(volume) && self.metad.state.stale_plan(volume).is_err()
            };
            if is_lost {
                self.abandon(volume, &name);
            }
        }
    }

    /// Returns whether a member of some chunk is gone, and no remaining drive stores a replica of it.
    ///
    /// A restored configuration may also list members that have left the chunk since the backup.
    fn has_chunk_on_no_drive(&self, branch: BranchId) -> bool {
        let may_be_stored = |chunk| {
            let hosts = self.hosts.iter().enumerate();
            let drives = hosts.flat_map(|(index, host)| host.disks.iter().map(move |disk| (index, disk.id)));
            drives.filter(|(_, drive)| !self.is_gone(*drive)).any(|(host, drive)| {
                let store = self.store(host, drive).filter(|store| store.is_mounted());
                store.is_none_or(|store| store.replica(branch, chunk).is_some())
            })
        };
        self.metad.configurations(branch).iter().any(|(chunk, config)| {
            config.members.iter().any(|member| self.is_gone(member.location.drive)) && !may_be_stored(*chunk)
        })
    }

    /// Notes the volumes that a rescue cannot bring back, because their drives have forgotten a chunk.
    pub fn abandon_forgotten_volumes(&mut self, plan: &v1::RescuePlan) {
        if plan.volumes.is_empty() {
            return;
        }
        for (volume, name) in self.named_volumes() {
            let branches = Vec::from_iter(self.metad.state.branches_of(volume));
            if branches.into_iter().any(|branch| self.has_forgotten_chunk(branch)) {
                self.abandon(volume, &name);
            }
        }
    }

    fn abandon(&mut self, volume: VolumeId, name: &str) {
        let branches = Vec::from_iter(self.metad.state.branches_of(volume));
        if !self.abandoned.contains(&branches[0]) {
            self.trace.note(self.now, || format!("the operator abandons {name}"));
            self.counts.beyond(Beyond::Abandoned, 1);
            self.abandoned.extend(branches);
        }
    }

    /// Returns whether the volume, or one from which it inherits, has been abandoned.
    pub fn is_abandoned(&self, volume: usize) -> bool {
        let branch = self.volumes[volume].branch;
        branch.is_some_and(|branch| self.lineage(branch).any(|branch| self.abandoned.contains(&branch)))
    }
}
