//! The operator enlarges devices and grows their drives, often just before a crash or a power loss.
//!
//! A growth that the store has reported must survive (WAL), and metad must learn of every growth (LIVE).

use crate::cluster::host::{Input, Interruption};
use crate::cluster::net::HostIndex;
use crate::counts::Operator;
use crate::world::{Phase, World};
use node::Event;
use proto::Payload;
use proto::limits::BLOCK;
use store::layout::LayoutError;

const MIB: u64 = 1 << 20;

impl World {
    /// Enlarges a random device and asks its node to use the space, if the drive is mounted.
    pub fn grow_drive(&mut self) {
        let host = self.rng.index(self.hosts.len());
        let disk = self.rng.index(self.hosts[host].disks.len());
        let device = &self.hosts[host].disks[disk];
        // The gap stands for the shares of other slices.
        let offset = device.medium.size().next_multiple_of(MIB) + self.rng.pick(&[0, 0, 3 * MIB]);
        let length = self.rng.pick(&[2, 2, 4, 16]) * MIB;
        let layout = self.store(host, device.id).and_then(store::Store::layout);
        if self.phase != Phase::Faults || layout.is_none_or(|layout| layout.grown(offset, length).is_err()) {
            return;
        }

        // The new part of a logical volume holds whatever its previous user has left there.
        let machine = &mut self.hosts[host];
        let medium = &mut machine.disks[disk].medium;
        medium.grow(offset + length);
        let leftover = Payload::copy_of(&[0x6b; BLOCK]);
        (offset..offset + length).step_by(BLOCK).for_each(|at| medium.put(at, &leftover));

        if self.rng.permille(300) {
            let end = self.rng.pick(&[Interruption::Crash, Interruption::Power]);
            machine.pending_failure = Some((self.rng.within(1, 12), end));
        }
        let run_id = machine.run_id;
        let handle = machine.disks[disk].handle;
        self.input(host, run_id, Input::Event(Event::GrowDrive { handle, offset, length }));
    }

    /// Handles the node's response. The range has passed a dry run, so only a drive that is busy may refuse it.
    pub fn drive_grown(&mut self, host: HostIndex, disk: usize, result: Result<u64, LayoutError>) {
        match result {
            Ok(capacity) => {
                self.counts.operator(Operator::DriveGrown);
                self.hosts[host].disks[disk].grown_to = capacity;
            }
            Err(LayoutError::Busy) => {}
            Err(error) => self.fail("LIVE", format!("n{}: drive {disk} cannot grow: {error}", host + 1)),
        }
    }

    /// Checks that a drive which has just been mounted has the capacity that it reported earlier.
    pub fn check_growth_is_durable(&mut self, host: HostIndex, disk: usize) {
        let device = &self.hosts[host].disks[disk];
        let layout = self.store(host, device.id).and_then(store::Store::layout);
        if layout.is_some_and(|layout| layout.capacity() < device.grown_to) {
            let detail = format!("{} has lost its growth to {} bytes", device.id, device.grown_to);
            self.fail("WAL", detail);
        }
    }

    /// Describes a serving drive that has more capacity than metad has recorded, if there is one.
    pub fn unrecorded_growth(&self) -> Option<String> {
        let drives = self.hosts.iter().flat_map(|host| host.shards()).flat_map(node::Node::drives);
        drives.filter(|status| status.serving).find_map(|status| {
            let recorded = self.metad.state.drives().get(&status.drive)?.capacity;
            (recorded < status.capacity)
                .then(|| format!("metad has not recorded the growth of {}", status.drive))
        })
    }
}
