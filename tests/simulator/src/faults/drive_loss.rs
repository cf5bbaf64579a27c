//! Faults that cost a whole drive: it dies, or is rolled back to an earlier image.
//!
//! They can hit any drive at any time, also the last replica of a chunk. metad must detect a rolled-back drive and keep it
//! from serving. The operator then installs an empty drive, and `workload::last_resorts` removes the old one.

use crate::cluster::disk::Disk;
use crate::cluster::net::HostIndex;
use crate::counts::Fault;
use crate::faults::FaultStep;
use crate::world::{Phase, World};
use fake_drive::Medium;
use proto::{DriveId, Span};
use store::format::FormatParams;

/// The ID of a drive exceeds that of its predecessor by this. The last digit stays its index within the host.
const REPLACEMENT_STRIDE: u64 = 1000;

impl World {
    /// Tries to lose or roll back one of the host's drives, and returns whether it did.
    pub fn lose_drive(&mut self, kind: Fault, host: HostIndex) -> bool {
        let disk = self.rng.index(self.hosts[host].disks.len());
        let device = &self.hosts[host].disks[disk];
        let older = device.image.clone().filter(|_| kind == Fault::RolledBack);
        if device.is_unusable || (kind == Fault::RolledBack && older.is_none()) {
            return false;
        }

        self.record_fault(kind, host);
        let downtime = Span::millis(self.rng.within(5, 3000));
        let Some(older) = older else {
            self.crash_for(host, downtime);
            self.write_off_drive(host, disk);
            self.replace_drive(host, disk);
            return true;
        };
        // Reboot the machine, because a drive confirmed since boot serves before metad has checked it again.
        self.power_loss(host, downtime);
        self.hosts[host].disks[disk].medium = older;
        self.write_off_drive(host, disk);
        true
    }

    /// Records that a drive no longer serves, and schedules its replacement unless it is kept for a rescue.
    pub fn write_off_drive(&mut self, host: HostIndex, disk: usize) {
        let device = &mut self.hosts[host].disks[disk];
        device.is_unusable = true;
        device.corrupt_blocks.clear();
        let drive = device.id;
        let is_kept = device.awaits_rescue;
        self.trace.note(self.now, || format!("{drive} is unusable"));

        self.forget_expected(drive);
        self.mark_drives_damaged(|location| location.drive == drive);
        self.drive_lost_data(drive);
        if !is_kept {
            self.schedule_replacement(drive);
        }
    }

    pub fn schedule_replacement(&mut self, drive: DriveId) {
        let after = Span::millis(self.rng.within(1, 9000));
        self.schedule_step(after, FaultStep::ReplaceDrive { drive });
    }

    /// Writes off the liars that have lost the record of a mount, because metad takes them for older images.
    pub fn write_off_refused_liars(&mut self) {
        let rows = self.metad.state.drives().iter();
        for drive in Vec::from_iter(rows.filter(|(_, row)| row.rolled_back).map(|(drive, _)| *drive)) {
            let Some((host, disk)) = self.find_disk(drive).filter(|(_, disk)| !disk.is_unusable) else {
                continue;
            };
            if !disk.has_lost_flushed {
                return self.fail("BLAME", format!("{drive} has lost nothing, but counts as rolled back"));
            }
            self.write_off_drive(host, self.disk_of(drive));
        }
    }

    /// Replaces a drive with an empty one and restarts the process so that it finds the new drive.
    pub fn replace_drive(&mut self, host: HostIndex, disk: usize) {
        self.crash_for(host, Span::millis(50));
        let cluster = self.metad.cluster();
        let journal = Some(self.scenario.journal);
        let node = self.hosts[host].id;
        let device = &mut self.hosts[host].disks[disk];
        let old = device.id;
        let drive = DriveId(old.0 + REPLACEMENT_STRIDE);

        let mut medium = Medium::new(device.medium.size(), device.medium.is_volatile());
        let params = FormatParams { size: medium.size(), cluster, node, drive, journal };
        medium.format(&params).expect("the simulated drives can be formatted");
        *device = Disk::new(drive, medium, device.latency);
        self.trace.note(self.now, || format!("{drive} replaces {old}"));
    }

    /// Saves a copy of each of the host's drives for a later rollback fault.
    pub fn save_drive_images(&mut self, host: HostIndex) {
        if self.scenario.drive_loss && self.phase == Phase::Faults {
            for d in self.hosts[host].disks.iter_mut().filter(|d| d.image.is_none() && !d.is_unusable) {
                d.image = Some(d.medium.clone());
            }
        }
    }
}
