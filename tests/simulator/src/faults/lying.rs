//! Drives that ignore flushes. This is a property of a drive for the whole run, and any subset of the drives can have it.
//!
//! Such a *liar* writes its cache back after a fixed time, whatever it has reported. Nothing is special about the faults
//! that hit it: whenever it loses its cache, it also loses the flushed writes that were still there.

use crate::cluster::net::HostIndex;
use crate::counts::Fault;
use crate::rng::Rng;
use crate::world::World;
use proto::{Span, Time};
use std::collections::VecDeque;

/// How a drive that ignores flushes treats its cache.
#[derive(Clone, Copy, Debug)]
pub struct LiarModel {
    /// The time for which a write stays in the cache.
    pub delay: Span,
    /// The probability, per mille, that a loss of the cache keeps a random subset of its sectors. Otherwise it keeps the
    /// oldest writes, which no mount can tell from an earlier power loss.
    pub reorders: u64,
}

/// The cache of one drive that ignores flushes.
#[derive(Debug)]
pub struct Liar {
    model: LiarModel,
    /// The number of completed writes at each periodic check whose writes are still in the cache.
    completed: VecDeque<(Time, u64)>,
}

impl World {
    /// Makes a drive ignore flushes from now on. A drive without a cache is declared as protected, and stays honest.
    pub fn make_liar(&mut self, host: HostIndex, disk: usize, model: LiarModel) {
        let disk = &mut self.hosts[host].disks[disk];
        if disk.medium.is_volatile() {
            disk.medium.ignore_flushes();
            disk.liar.get_or_insert(Liar { model, completed: VecDeque::new() }).model = model;
        }
    }

    /// Lets the liars write back what has been in their caches for long enough.
    pub fn write_caches_back(&mut self) {
        for disk in self.hosts.iter_mut().flat_map(|host| &mut host.disks) {
            let Some(liar) = &mut disk.liar else { continue };
            liar.completed.push_back((self.now, disk.medium.completed_writes()));
            while let Some(&(at, count)) = liar.completed.front()
                && self.now.since(at) >= liar.model.delay
            {
                disk.medium.persist_first(count);
                liar.completed.pop_front();
            }
        }
    }

    /// Takes a drive's cache away, in a power loss or in a reset of the drive.
    pub fn lose_cache(&mut self, host: HostIndex, disk: usize, rng: &mut Rng) {
        let device = &mut self.hosts[host].disks[disk];
        let loses_flushed = device.medium.has_ignored_writes();
        if loses_flushed && let Some(liar) = &device.liar {
            let keeps_order = !rng.permille(liar.model.reorders);
            if keeps_order {
                device.medium.power_loss(&mut |_| 0);
            }
            // An injected fault has reached the medium ahead of the writes before it.
            let has_faults = !device.corrupt_blocks.is_empty() || device.bad_sectors.has_any();
            device.may_be_refused |= !keeps_order || has_faults;
        }

        device.may_be_refused |= device.bad_sectors.endangers_last_copy(&device.medium);
        if device.bad_sectors.power_loss(&mut device.medium, rng) {
            self.counts.fault(Fault::SectorsDestroyed);
        }
        if loses_flushed {
            self.flushed_writes_lost(host, disk);
        }
    }

    fn flushed_writes_lost(&mut self, host: HostIndex, disk: usize) {
        let device = &mut self.hosts[host].disks[disk];
        device.has_lost_flushed = true;
        device.needs_scan = true;
        device.grown_to = 0;
        let drive = device.id;

        self.record_fault(Fault::FlushedWritesLost, host);
        self.forget_expected(drive);
        self.drive_lost_data(drive);
    }
}
