//! Starts blockd processes, hands them their drives, and handles drive mounts, failures and retries.

use crate::cluster::disk::HANDLE_STRIDE;
use crate::cluster::host::{Clock, Input, Interruption};
use crate::cluster::net::HostIndex;
use crate::cluster::shards::Shards;
use crate::counts::{Fault, Property};
use crate::faults::FaultStep;
use crate::world::{Phase, Scheduled, World, boot_id};
use node::event::DriveParams;
use node::{DriveRetries, Event, NodeParams, RetryStatus};
use proto::{DriveId, MountId, ProcessNumber, ShardId, Span, Time};
use store::event::{DeviceSettings, Failure};

/// The probability, per mille, that the first process after a power loss is killed soon after it starts.
const EARLY_CRASH_PERMILLE: u64 = 250;
/// The daemon's default. No simulated drive is that slow, so a timeout counts as a spurious failure.
const IO_TIMEOUT: Span = Span::secs(60);
/// The probability, per mille, that a passing fault of a drive continues during a retry.
const RETRY_FAILS_PERMILLE: u64 = 200;
/// The probability, per mille, that the operator keeps a refused drive for a rescue instead of replacing it.
const KEPT_FOR_RESCUE_PERMILLE: u64 = 700;
/// The operator waits for this many retries of a drive. The delays of later ones would outlast the run.
const RETRIES_AWAITED: u8 = 3;

impl World {
    /// Starts blockd on a host, after booting the machine if it has no power.
    pub fn start(&mut self, host: HostIndex) {
        let now = self.now;
        if self.hosts[host].runs() {
            return;
        }
        self.save_drive_images(host);
        let machine = &mut self.hosts[host];
        let after_power_loss = !machine.powered;
        if after_power_loss {
            machine.powered = true;
            machine.boot = boot_id(&mut machine.rng);
            machine.clock =
                Clock::new(now, machine.rng.within(1_000_000_000, 9_000_000_000), machine.clock.drift());
        }
        machine.forget_process();
        machine.processes += 1;
        self.create_shards(host);
        self.slow_down_mounts(host);
        let machine = &mut self.hosts[host];
        let run_id = machine.run_id;
        machine.retries = DriveRetries::new(now, machine.retries.records());
        for (handle, disk) in (0..).zip(&mut machine.disks) {
            disk.handle = handle;
            if disk.failing && !disk.fault_passes {
                // The operator has repaired the drive.
                machine.retries.on_added(disk.id);
            }
        }
        let count = machine.disks.len();
        let drives = Vec::from_iter((0..count).map(|disk| self.prepare_mount(host, disk)));
        self.trace.step(now, 6, host as u64, || format!("n{}: process started", host + 1));
        self.metad_connected(host, run_id);
        self.configure_cache(host);
        if after_power_loss && self.phase == Phase::Faults && self.rng.permille(EARLY_CRASH_PERMILLE) {
            // Restart again before a session has resolved the replicas in doubt.
            let after = self.rng.pick(&[10, 100, 400, 1500]);
            self.hosts[host].pending_failure = Some((self.rng.within(1, after), Interruption::Crash));
        }
        for d in drives {
            let add = Input::Event(Event::AddDrive(d));
            if self.scenario.late_drives.0 == 0 {
                self.input(host, run_id, add);
            } else {
                let after = Span(self.hosts[host].rng.below(self.scenario.late_drives.0));
                self.schedule(after, Scheduled::Input { host, run_id, input: add });
            }
        }
    }

    /// Ends a drive's fault, and returns the parameters of its next mount.
    fn prepare_mount(&mut self, host: HostIndex, disk: usize) -> DriveParams {
        let d = &mut self.hosts[host].disks[disk];
        let was_reset = std::mem::take(&mut d.failing) && d.failed;
        if was_reset {
            // The drive has lost its cache, although the machine kept running.
            let mut rng = self.hosts[host].rng.fork();
            self.lose_cache(host, disk, &mut rng);
        }
        let machine = &mut self.hosts[host];
        let d = &mut machine.disks[disk];
        d.write_fault = None;
        d.mount_id = MountId(machine.rng.next());
        let params = DriveParams {
            handle: d.handle,
            size: d.medium.size(),
            volatile_cache: d.medium.is_volatile(),
            path: format!("/dev/sim{disk}"),
            mount_id: d.mount_id,
            previously_failed: d.failed,
            disk_sequence: 0,
            slices: 1,
            settings: DeviceSettings {
                io_timeout: IO_TIMEOUT,
                discard: self.scenario.discard,
                fua: true,
                // The checker expects a drive without a cache to be trusted after a power loss.
                power_loss_protected: !d.medium.is_volatile(),
            },
        };
        if was_reset {
            let drive = d.id;
            self.cache_lost(&[drive]);
        }
        params
    }

    /// Stalls the first reads of a new process, so that its drives finish their mounts one by one while it serves.
    fn slow_down_mounts(&mut self, host: HostIndex) {
        let limit = self.scenario.slow_mounts.0;
        if limit > 0 && self.phase == Phase::Faults {
            for disk in &mut self.hosts[host].disks {
                disk.reads_from = self.now + Span(self.rng.below(limit));
            }
        }
    }

    /// Creates the state machines of a new process.
    fn create_shards(&mut self, host: HostIndex) {
        let now = self.now;
        let machine = &mut self.hosts[host];
        let params = NodeParams {
            cluster: self.metad.cluster(),
            node: machine.id,
            process: ProcessNumber(machine.processes),
            shard: ShardId::ONLY,
            boot_id: machine.boot,
            seed: machine.rng.next(),
            new_cipher: crate::workload::encryption::new_cipher,
            host_memory: 0,
        };
        let count = self.scenario.shard_count(machine.id, machine.processes);
        if count > 1 {
            self.counts.checked(Property::Shards, 1);
        }
        machine.node = Some(Box::new(Shards::new(&params, count, machine.clock.local(now))));
    }

    pub fn drive_opened(&mut self, host: HostIndex, disk: usize, drive: DriveId) {
        self.trace.note(self.now, || format!("n{} disk {disk} is {drive}", host + 1));
        let d = &mut self.hosts[host].disks[disk];
        d.failed = false;
        self.rescued_drive_mounted(host, disk, drive);
        self.scan_for_corruption(host, disk);
        self.review_outdated();
        self.note_spoiled_blocks();
        self.check_dropped_copies();
        self.check_wal(host, drive);
        self.check_stores(host);
        self.check_fill(host);
        self.check_growth_is_durable(host, disk);
    }

    /// Handles a drive failure that a node reports. It violates WAL unless an injected fault explains it.
    pub fn drive_failed(&mut self, host: HostIndex, disk: usize, failure: &Failure) {
        let device = &self.hosts[host].disks[disk];
        if device.is_unusable || (device.may_be_refused && !device.failing) {
            return self.drive_refused(host, disk, failure);
        }
        if !self.hosts[host].disks[disk].failing {
            return self.fail(
                "WAL",
                format!("n{}: drive {disk} failed without an injected fault: {failure}", host + 1),
            );
        }
        let machine = &mut self.hosts[host];
        let d = &mut machine.disks[disk];
        d.failed = true;
        machine.retries.on_failed(self.now, d.id, failure);
        d.fault_passes &= match machine.retries.status(d.id) {
            Some(RetryStatus::Pending(retry)) => retry <= RETRIES_AWAITED,
            // No operator makes up for a missing retry after an I/O error, so that LIVE notices it.
            _ => failure.is_device_fault(),
        };
        let fault_passes = d.fault_passes;
        self.schedule_retries(host);
        if fault_passes {
            return;
        }
        // The operator repairs the drive and restarts the process.
        let run_id = self.hosts[host].run_id;
        let after = Span::millis(self.rng.within(500, 8000));
        self.schedule_step(after, FaultStep::RepairDrive { host, run_id });
    }

    /// Handles the failure of a drive that the faults have made unusable.
    fn drive_refused(&mut self, host: HostIndex, disk: usize, failure: &Failure) {
        if !self.hosts[host].disks[disk].is_unusable {
            self.counts.fault(Fault::DriveRefused);
            let is_kept =
                failure.is_loss() && (self.scenario.rescues || self.rng.permille(KEPT_FOR_RESCUE_PERMILLE));
            self.hosts[host].disks[disk].awaits_rescue = is_kept;
            self.write_off_drive(host, disk);
        }

        let machine = &mut self.hosts[host];
        let device = &mut machine.disks[disk];
        if device.awaits_rescue {
            device.failed = true;
            machine.retries.on_failed(self.now, device.id, failure);
            self.schedule_retries(host);
        }
    }

    pub fn schedule_retries(&mut self, host: HostIndex) {
        let run_id = self.hosts[host].run_id;
        let at = self.hosts[host].retries.next_wake();
        if at != Time::NEVER {
            self.schedule_step(at.since(self.now), FaultStep::RetryDrives { host, run_id });
        }
    }

    /// Performs the retries that are due, as the daemon's control thread does.
    pub fn retry_drives(&mut self, host: HostIndex, run_id: u64) {
        let machine = &mut self.hosts[host];
        if machine.run_id != run_id {
            return;
        }
        if machine.stopped {
            return self.schedule_step(Span::millis(100), FaultStep::RetryDrives { host, run_id });
        }
        let disks = &machine.disks;
        let is_busy = |drive: DriveId| disks.iter().any(|d| d.id == drive && !d.medium.is_idle());
        for drive in machine.retries.poll(self.now, is_busy) {
            let disk = self.disk_of(drive);
            // A search cannot read the superblock of a drive whose fault lasts.
            let device = &self.hosts[host].disks[disk];
            if device.fault_passes || device.awaits_rescue {
                self.mount_again(host, disk);
            }
            self.hosts[host].retries.on_search_ended(self.now, drive);
        }
        self.schedule_retries(host);
    }

    fn mount_again(&mut self, host: HostIndex, disk: usize) {
        let machine = &mut self.hosts[host];
        let run_id = machine.run_id;
        let d = &mut machine.disks[disk];
        if !d.medium.is_idle() {
            return self
                .fail("WAL", format!("n{}: drive {disk} is mounted with old I/O in flight", host + 1));
        }
        d.handle += HANDLE_STRIDE;
        machine.retries.on_mounting(self.now, d.id);
        let params = self.prepare_mount(host, disk);
        self.hosts[host].disks[disk].failing =
            self.phase == Phase::Faults && self.rng.permille(RETRY_FAILS_PERMILLE);
        self.input(host, run_id, Input::Event(Event::AddDrive(params)));
    }
}
