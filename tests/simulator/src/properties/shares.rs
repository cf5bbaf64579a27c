//! The properties of shares.
//!
//! - REPLACED: once a server has opened the volume, no read or write that an earlier server begins succeeds. The lease
//!   of a share's gate relies on this for its reads.
//! - SHARE: no guest opens the volume without a ticket, and only the chosen server's node has a guest's session.
//! - NEW: the leader calls a share new until a server has served it, and never after Raft has recorded that.

use crate::cluster::net::index_of;
use crate::counts::Property;
use crate::workload::publications::device_of;
use crate::world::World;
use cluster::{Op, stored};
use proto::{ExportId, Time, VolumeId};
use schema::v1;

impl World {
    /// Returns a later server than that of the ticket, if one had opened the same volume before `time`.
    pub fn successor_before(&self, ticket: u64, time: Time) -> Option<usize> {
        let servers = &self.shares.servers;
        let own = device_of(ticket);
        (own + 1..servers.len()).find(|later| {
            servers[*later].volume == servers[own].volume
                && servers[*later].opened_at.is_some_and(|at| at < time)
        })
    }

    /// Checks a server's read or write that has succeeded.
    pub fn check_not_replaced(&mut self, volume: usize, ticket: u64, issued: Time) {
        self.counts.checked(Property::Replaced, 1);
        if let Some(successor) = self.successor_before(ticket, issued) {
            let name = &self.volumes[volume].name;
            let own = device_of(ticket);
            let text = format!("{name}: device {own} was served after device {successor} had opened it");
            self.fail("REPLACED", text);
        }
    }

    /// Checks an export that has opened.
    pub fn check_no_intruder(&mut self, export: ExportId) {
        if self.shares.intruders.contains(&export) {
            self.fail("SHARE", format!("{export} has opened a share without a ticket"));
        }
    }

    pub fn check_share_session(&mut self, volume: usize) {
        let row = self.branch_of(volume).and_then(|branch| self.metad.state.branches().get(&branch));
        let Some(node) = row.and_then(|row| row.guest()).map(|session| session.node) else { return };
        self.counts.checked(Property::Share, 1);
        if self.chosen_host(volume) != Some(index_of(node)) {
            let name = &self.volumes[volume].name;
            self.fail("SHARE", format!("{name} has a guest on {node}, which is not its server"));
        }
    }

    /// Checks an order at the time at which the leader gives it.
    pub fn check_order(&mut self, order: &v1::ShareOrder) {
        self.counts.checked(Property::New, 1);
        let id = VolumeId(order.id);
        if order.is_new && self.shares.formatted.contains(&id) {
            self.fail("NEW", format!("{} may be formatted although it has been served", order.name));
        } else if !order.is_new && !self.shares.served.contains(&id) {
            self.fail("NEW", format!("{} may not be formatted although it was never served", order.name));
        }
    }

    /// Notes a command that has taken effect.
    pub fn share_command_applied(&mut self, op: &Op) {
        if let Some(mounted) = op.get::<stored::ShareMounted>().filter(|mounted| mounted.failure.is_none()) {
            self.shares.formatted.insert(mounted.volume);
        }
        if let Some(assign) = op.get::<stored::ShareAssign>() {
            self.share_moved(assign.volume);
        }
    }
}
