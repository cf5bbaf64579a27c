//! The properties of published volumes.
//!
//! - TICKET: once a write with a later ticket has been acknowledged, no new write with an earlier one succeeds. A write
//!   that was already in flight may have taken effect before, which LIN checks.
//! - CLAIM: a device that Kubernetes still wants keeps its claim, and no node breaks an export with a current ticket.
//!   Only a permitted loss of unflushed writes may fence such a device.

use crate::counts::Property;
use crate::world::World;
use proto::Time;

impl World {
    /// Checks an acknowledged write.
    pub fn check_ticket(&mut self, volume: usize, ticket: u64, issued: Time) {
        self.counts.checked(Property::Ticket, 1);
        let first_writes = &mut self.properties.first_writes;
        first_writes.entry((volume, ticket)).or_insert(self.now);
        let mut later = first_writes.range((volume, ticket + 1)..(volume + 1, 0));
        if let Some((&(_, successor), _)) = later.find(|(_, at)| **at < issued) {
            let name = &self.volumes[volume].name;
            self.fail("TICKET", format!("{name}: ticket {ticket:x} has written after ticket {successor:x}"));
        }
    }

    /// Checks an export that its node has broken.
    pub fn check_broken_ticket(&mut self, volume: usize, ticket: u64) {
        self.counts.checked(Property::Claim, 1);
        if self.is_current_ticket(volume, ticket) {
            self.require_loss(volume, &format!("the export of the current ticket {ticket:x} is broken"));
        }
    }

    /// Checks a device that has lost its claim although Kubernetes wants it.
    pub fn check_lost_claim(&mut self, volume: usize, device: usize) {
        self.counts.checked(Property::Claim, 1);
        self.require_loss(volume, &format!("device {device} has lost its claim"));
    }

    /// Fails the run because of `what`, unless the volume may have lost writes.
    pub fn require_loss(&mut self, volume: usize, what: &str) {
        if self.branch_of(volume).is_some_and(|branch| !self.damage.any_loss_permitted(branch)) {
            self.fail("CLAIM", format!("{}: {what}", self.volumes[volume].name));
        }
    }
}
