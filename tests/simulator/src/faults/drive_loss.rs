//! Faults that cost a whole drive: it is lost, is rolled back to an earlier copy, or loses flushed writes.
//!
//! These faults are injected only while two other replicas hold all of the drive's data. metad must detect a
//! rolled-back drive and keep it from serving. In every case the operator then installs an empty drive and
//! removes the old one from the cluster.

use crate::cluster::net::{HostIndex, index_of};
use crate::counts::Fault;
use crate::faults::FaultStep;
use crate::world::{Phase, Scheduled, World};
use cluster::Request;
use fake_drive::Medium;
use proto::{BranchId, ChunkIndex, Configuration, DriveId, ReplicaLocation, Span};
use schema::{rpc, v1};
use store::format::FormatParams;

/// The interval at which the operator retries the steps of a replacement.
const RETRY_INTERVAL: Span = Span::millis(700);

impl World {
    /// Tries to lose or roll back one of the host's drives, and returns whether it did.
    pub fn lose_drive(&mut self, kind: Fault, host: HostIndex) -> bool {
        let disk = self.rng.index(self.hosts[host].disks.len());
        let d = &self.hosts[host].disks[disk];
        if !self.may_lose(host, d.id) {
            return false;
        }
        let older = d.image.clone();
        if kind == Fault::RolledBack && older.is_none() {
            return false;
        }
        self.mark_host_damaged(host);
        let downtime = Span::millis(self.rng.within(5, 3000));
        if kind == Fault::RolledBack {
            // Reboot the machine, because a drive confirmed since boot serves before metad has checked it
            // again.
            self.power_loss(host, downtime);
        } else {
            self.crash_for(host, downtime);
        }
        let after = match older.filter(|_| kind == Fault::RolledBack) {
            Some(older) => {
                let d = &mut self.hosts[host].disks[disk];
                d.medium = older;
                d.reverted = true;
                d.corrupt_blocks.clear();
                // The drive may be mounted and detected, or be replaced before that.
                self.rng.within(1, 9000)
            }
            None => 1,
        };
        let drive = self.hosts[host].disks[disk].id;
        self.forget_expected(drive);
        self.schedule_step(Span::millis(after), FaultStep::ReplaceDrive { host, disk });
        self.record_fault(kind, host)
    }

    /// Makes a drive acknowledge flushes without performing them. A host with a guest is preferred, because
    /// that guest will read from the drive after the reboot.
    pub fn start_ignoring_flushes(&mut self, host: HostIndex) -> bool {
        let volume = self.random_volume();
        let host = self.volumes[volume].current_client().map_or(host, |c| c.host);
        let disk = self.rng.index(self.hosts[host].disks.len());
        let d = &mut self.hosts[host].disks[disk];
        if !d.medium.is_volatile() || d.reverted || d.failing {
            return false;
        }
        d.medium.ignore_flushes();
        let after = Span::millis(self.rng.within(100, 5000));
        self.schedule_step(after, FaultStep::LoseFlushed { host, disk });
        true
    }

    /// Cuts the power of a drive that has been ignoring flushes, and with `everywhere` that of all other
    /// machines too. `None` leaves that to chance. If other faults are active, the drive honors its flushes after all.
    pub fn lose_flushed_writes(&mut self, host: HostIndex, disk: usize, everywhere: Option<bool>) {
        let id = self.hosts[host].disks[disk].id;
        // A partition counts as another fault.
        let alone = self.may_lose(host, id) && self.phase == Phase::Faults && self.net.cuts().is_empty();
        let d = &mut self.hosts[host].disks[disk];
        if !alone {
            return d.medium.honor_flushes();
        }
        d.lost_flushed = true;
        d.reverted = true;
        d.corrupt_blocks.clear();
        self.record_fault(Fault::FlushedWritesLost, host);
        let downtime = self.rng.pick(&[100, 300, 1000, 4000]);
        let here = |v: &&usize| self.volumes[**v].current_client().is_some_and(|c| c.host == host);
        let guests: Vec<usize> = self.live_volumes().iter().filter(here).copied().collect();
        let scripted = everywhere.is_some();
        let everywhere = everywhere.unwrap_or_else(|| self.rng.permille(650));
        if (everywhere || scripted) && self.rng.permille(750) {
            // A random subset of the sectors is usually refused at the mount, which would test nothing.
            self.hosts[host].disks[disk].medium.power_loss(&mut |_| 0);
        }
        self.power_loss(host, Span::millis(downtime));
        if everywhere {
            self.record_fault(Fault::FlushedWritesLostAllDown, host);
            for other in 0..self.hosts.len() {
                let downtime = Span::millis(self.rng.within(100, downtime + 1000));
                self.power_loss(other, downtime);
            }
        }
        for volume in guests {
            let after = Span::millis(downtime + self.rng.within(1, 20));
            self.schedule(after, Scheduled::Attach { volume, host: Some(host), force: false });
        }
        self.forget_expected(id);
        let after = Span::millis(downtime + self.rng.within(1, 9000));
        self.schedule_step(after, FaultStep::ReplaceDrive { host, disk });
    }
    /// Returns whether a host is exempt from faults. Detecting lost flushed writes takes two other replicas,
    /// so all other hosts are exempt until the affected drive is replaced.
    pub fn is_spared(&self, host: HostIndex) -> bool {
        self.any_drive_lost_flushed() && !self.hosts[host].disks.iter().any(|d| d.lost_flushed)
    }
    /// Returns whether a drive that lost flushed writes is still installed.
    pub fn any_drive_lost_flushed(&self) -> bool {
        self.hosts.iter().flat_map(|h| &h.disks).any(|d| d.lost_flushed)
    }

    /// Returns whether a drive can be lost safely: it is redundant, and no other drive fault is active.
    pub(super) fn may_lose(&self, host: HostIndex, drive: DriveId) -> bool {
        let busy = self.hosts.iter().flat_map(|h| &h.disks).any(|d| d.failing || d.failed || d.reverted);
        let moved = self.metad.state.drives().values().any(|d| d.retired || d.rolled_back);
        let h = &self.hosts[host];
        self.metad.has_leader() && h.runs() && !h.stopped && !busy && !moved && self.is_redundant(drive)
    }

    /// Returns whether every in-sync replica on `drive` has two healthy peers, and no block depends on its other
    /// replicas. In the recovery phase, a peer that lost power counts as healthy once it is no longer in doubt.
    fn is_redundant(&self, drive: DriveId) -> bool {
        let recovering = matches!(self.phase, Phase::Recovery { .. });
        let recovered = |chunk_key: (BranchId, ChunkIndex), c: &Configuration| {
            let healthy = |p: ReplicaLocation| {
                self.hosts[index_of(p.node)].runs()
                    && !self.in_doubt(p, chunk_key.0)
                    && !self.has_unreadable_block(p.drive, chunk_key)
            };
            recovering
                && c.in_sync().filter(|m| m.location.drive != drive && healthy(m.location)).count() >= 2
        };
        let branches = self.metad.state.branches().keys();
        branches.flat_map(|b| self.metad.configurations(*b).into_iter().map(|c| (*b, c))).all(
            |(branch, (chunk, c))| {
                let chunk_key = (branch, chunk);
                if c.member(drive).is_some_and(proto::Member::in_sync) {
                    return self.healthy_peers(drive, chunk_key).len() >= 2 || recovered(chunk_key, &c);
                }
                // A stale or removed replica on the drive may have the last intact version of a block.
                let is_intact = |p: ReplicaLocation| {
                    !self.in_doubt(p, branch) && !self.has_unreadable_block(p.drive, chunk_key)
                };
                !self.corruption.affected.contains(&chunk_key) || c.in_sync().any(|m| is_intact(m.location))
            },
        )
    }

    /// Returns whether the mount has refused a drive. Peers in doubt then wait until it is replaced.
    fn is_unusable(&self, host: HostIndex, disk: usize) -> bool {
        let handle = self.hosts[host].disks[disk].handle;
        let mut views = self.hosts[host].shards().iter().flat_map(|node| node.drive_views());
        views.any(|view| view.handle == handle && matches!(view.state, node::DriveState::Failed(_)))
    }

    /// Replaces a drive with an empty one and restarts the process so that it finds the new drive.
    pub fn replace_drive(&mut self, host: HostIndex, disk: usize) {
        let d = &self.hosts[host].disks[disk];
        if d.lost_flushed && !self.is_redundant(d.id) && !self.is_unusable(host, disk) {
            // The drive was resynced and other replicas have been dropped since, so it is needed for now.
            return self
                .schedule(RETRY_INTERVAL, Scheduled::FaultStep(FaultStep::ReplaceDrive { host, disk }));
        }
        self.crash_for(host, Span::millis(50));
        let cluster = self.metad.cluster();
        let journal = Some(self.scenario.journal);
        let node = self.hosts[host].id;
        let d = &mut self.hosts[host].disks[disk];
        let old = d.id;
        d.id = DriveId(old.0 + 10);
        d.grown_to = 0;
        d.medium = Medium::new(d.medium.size(), d.medium.is_volatile());
        let params = FormatParams { size: d.medium.size(), cluster, node, drive: d.id, journal };
        d.medium.format(&params).expect("the simulated drives can be formatted");
        d.reverted = false;
        d.lost_flushed = false;
        d.image = None;
        d.write_fault = None;
        d.corrupt_blocks.clear();
        let new = d.id;
        self.trace.note(self.now, || format!("{new} replaces {old}"));
        self.remove_old_drive(host, disk, old);
    }

    /// Issues the next admin request of a replacement, until metad has added the new drive and removed the
    /// old one.
    pub fn remove_old_drive(&mut self, host: HostIndex, disk: usize, old: DriveId) {
        let node = self.hosts[host].id;
        let d = &self.hosts[host].disks[disk];
        let drive = d.id;
        let capacity = d.medium.size();
        let known = self.metad.state.drives();
        let request = match known.get(&old) {
            _ if !known.contains_key(&drive) => {
                let path = format!("/dev/sim{disk}");
                let request = v1::AddDriveToNodeRequest { node: node.0, drive: drive.0, capacity, path };
                Request::new(rpc::AddDrive, request)
            }
            None => return,
            Some(_) if self.is_waited_for(old) => {
                Request::new(rpc::LoseDrive, v1::LoseDriveRequest { drive: old.0, ..Default::default() })
            }
            Some(o) if !o.retired => Request::new(
                rpc::DrainDrive,
                v1::DrainDriveRequest { drive: old.0, drain: true, ..Default::default() },
            ),
            Some(_) => {
                Request::new(rpc::RemoveDrive, v1::RemoveDriveRequest { drive: old.0, ..Default::default() })
            }
        };
        self.submit_admin(request);
        self.accept_losses();
        self.schedule_step(RETRY_INTERVAL, FaultStep::RemoveDrive { host, disk, old });
    }

    /// Returns whether a restored metad may still be waiting for this drive's inventory.
    fn is_waited_for(&self, drive: DriveId) -> bool {
        let gone = self.metad.state.recovery().is_some_and(|r| r.lost_drives.contains(&drive));
        self.frozen_branch().is_some() && !gone
    }

    /// Accepts possible data loss on all volumes once every host is back. This unblocks volumes whose
    /// remaining replicas are all in doubt, which only the lost drive could have resolved. metad refuses it
    /// for other volumes.
    fn accept_losses(&mut self) {
        let down = |id| self.metad.state.drive_down(id);
        let all_up = self.hosts.iter().all(|h| h.runs() && h.disks.iter().all(|d| !down(d.id)));
        if !all_up || !matches!(self.phase, Phase::Recovery { .. }) {
            return;
        }
        let trashed = self.metad.state.trash().keys().map(|id| format!("@{id}"));
        let names: Vec<String> =
            self.live_volumes().into_iter().map(|v| self.volumes[v].name.clone()).chain(trashed).collect();
        for name in names {
            let reason = "its drive is lost".into();
            self.call(rpc::AcceptLoss, v1::AcceptLossRequest { name, reason, ..Default::default() });
        }
    }

    /// Saves a copy of each of the host's drives for a later rollback fault.
    pub fn save_drive_images(&mut self, host: HostIndex) {
        if self.scenario.drive_loss && self.phase == Phase::Faults {
            for d in self.hosts[host].disks.iter_mut().filter(|d| d.image.is_none() && !d.reverted) {
                d.image = Some(d.medium.clone());
            }
        }
    }
}
