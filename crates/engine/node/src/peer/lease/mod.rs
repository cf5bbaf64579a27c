//! Read leases between pairs of nodes, and the fences that wait for them.
//!
//! A *session* is the only writer of a *branch* (a volume's data), and each new session has a higher *epoch*. A new
//! session first sends a *fence* to each replica, which then refuses the older epochs. A read goes to only one replica,
//! so a session that is cut off from the others might not notice a fence, and return data that its successor has
//! overwritten.
//!
//! A session therefore completes reads only while it holds a *lease* from each replica's node. The lease promises that
//! the node will not let a newer session in. A fence from a newer session is held back until the older leases have been
//! returned or have expired. See `docs/internals/consistency.md#reads-and-leases`.
//!
//! [`Granter`] and [`Holder`] keep the state of the two sides. [`Leases`] combines them and sends their messages. Each
//! *shard* (thread) of a node has its own, and needs leases from the other shards of its node too.

mod granter;
mod holder;

pub(crate) use granter::{Fence, NotGranted};

use super::Links;
use crate::metad::MetadClient;
use crate::status::LeaseStatus;
use granter::Granter;
use holder::{Holder, LeaseChanges};
use proto::bugs::Bug;
use proto::message::{Reply, ReplyFrame, Request, RequestFrame, Scope};
use proto::{BranchId, DriveId, Epoch, NodeId, ProcessNumber, Time};
use store::Source;

/// A fence request that is waiting for older leases to end.
struct HeldFence {
    source: Source,
    fence: Fence,
    frame: Box<RequestFrame>,
    /// When the leases expire. The fence proceeds earlier if they are returned.
    clear_at: Time,
}

/// The leases that this node has granted and those that it holds.
pub(crate) struct Leases {
    me: NodeId,
    granter: Granter,
    holder: Holder,
    /// In order of arrival.
    held_fences: Vec<HeldFence>,
}

impl Leases {
    pub fn new(me: NodeId, now: Time) -> Leases {
        let granter = Granter::new(now);
        Leases { me, granter, holder: Holder::default(), held_fences: Vec::new() }
    }

    /// Returns the time of the next renewal or of the next fence to be released.
    pub fn next_wake(&self) -> Time {
        self.held_fences.iter().map(|held| held.clear_at).fold(self.holder.next_wake(), Time::min)
    }

    // The replica's side.

    /// Records an epoch that a local drive has stored or is about to store, so that leases can be granted for it.
    pub fn record_epoch(&mut self, branch: BranchId, epoch: Epoch) {
        self.granter.record_epoch(branch, epoch);
    }

    /// Returns whether a newer epoch of `branch` is known on this node.
    pub fn is_outdated(&self, branch: BranchId, epoch: Epoch) -> bool {
        epoch < self.granter.known(branch)
    }

    /// Drops the leases granted to earlier processes of `node`.
    pub fn on_incoming_link(&mut self, node: NodeId, process: ProcessNumber) {
        self.granter.on_connected(node, process);
    }

    /// Handles a lease request from `node` and returns the reply.
    pub fn grant(&mut self, now: Time, node: NodeId, epochs: &[(BranchId, Epoch)]) -> Reply {
        let NotGranted { refused, unknown } = self.granter.grant(now, node, epochs);
        Reply::Leased { refused, unknown }
    }

    /// Drops the leases that `node` has returned. Held fences may be ready afterwards.
    pub fn on_returned(&mut self, node: NodeId, branches: &[BranchId]) {
        self.granter.on_returned(node, branches);
    }

    /// Asks the holders of conflicting leases to return them, and holds the fence until `take_cleared_fences`
    /// releases it.
    pub fn hold_fence(
        &mut self,
        now: Time,
        links: &mut Links,
        source: Source,
        fence: Fence,
        frame: Box<RequestFrame>,
    ) {
        let Fence { branch, epoch, .. } = fence;
        for node in self.granter.on_fence(now, fence) {
            if let Some(link) = links.incoming_from(node, branch) {
                let reply = Reply::Revoke { branches: vec![(branch, epoch)] };
                links.reply(now, link, ReplyFrame { token: 0, branch, drive: DriveId(0), reply });
            }
        }

        let clear_at = self.granter.clear_at(now, fence);
        self.held_fences.push(HeldFence { source, fence, frame, clear_at });
    }

    /// Removes and returns the fences that no lease blocks any more, in order of arrival.
    pub fn take_cleared_fences(&mut self, now: Time) -> Vec<(Source, Box<RequestFrame>)> {
        // Leases may have been returned since the last call.
        for held in &mut self.held_fences {
            held.clear_at = self.granter.clear_at(now, held.fence);
        }
        let cleared = self.held_fences.extract_if(.., |held| held.clear_at <= now);
        cleared.map(|held| (held.source, held.frame)).collect()
    }

    /// Drops the held fences that came from `source`.
    pub fn on_source_closed(&mut self, source: Source) {
        self.held_fences.retain(|held| held.source != source);
    }

    /// Returns the unexpired leases that this node has granted.
    pub fn granted(&self, now: Time) -> Vec<LeaseStatus> {
        self.granter.active(now).collect()
    }

    // The session's side.

    pub fn on_outgoing_link_up(&mut self, now: Time, links: &Links, node: NodeId) {
        self.holder.on_connected(node, now, links.drive_shards(node));
    }

    pub fn on_outgoing_link_down(&mut self, node: NodeId) {
        self.holder.on_disconnected(node);
    }

    /// Starts requesting a lease for a drive that has accepted a local session's `epoch`. Returns whether a request has
    /// become due.
    pub fn track(&mut self, now: Time, drive: (NodeId, DriveId), branch: BranchId, epoch: Epoch) -> bool {
        let (node, _) = drive;
        let skips_sibling = node == self.me && Bug::NoLeaseFromSibling.is_enabled();
        if self.is_own(drive) || skips_sibling {
            return false;
        }
        self.holder.track(now, drive, branch, epoch)
    }

    /// Returns whether a drive is on this shard, so that its sessions need no lease for it.
    fn is_own(&self, (node, drive): (NodeId, DriveId)) -> bool {
        node == self.me && !self.holder.is_listed(node, drive)
    }

    /// Sends the lease requests that are due.
    pub fn renew(&mut self, now: Time, links: &mut Links, metad: &mut MetadClient) {
        for node in self.holder.due(now) {
            for lease in self.holder.start_requests(now, node, || metad.next_peer_token()) {
                let request = Request::Lease { epochs: lease.epochs };
                let frame = RequestFrame { token: lease.token, scope: Scope::default(), request };
                links.request_shard(now, node, lease.shard, frame.into());
            }
        }
    }

    /// Applies the reply to a lease request.
    pub fn on_reply(
        &mut self,
        now: Time,
        node: NodeId,
        token: u64,
        not_granted: &NotGranted,
    ) -> LeaseChanges {
        self.holder.on_reply(now, node, token, not_granted)
    }

    /// Stops relying on the lease from `node`, which has seen the epoch `newer`.
    pub fn on_revoked(&mut self, node: NodeId, branch: BranchId, newer: Epoch) {
        self.holder.on_revoked(node, branch, newer);
    }

    /// Drops and returns all leases on `branch`. Its session must no longer be serving reads.
    pub fn release(&mut self, now: Time, links: &mut Links, branch: BranchId) {
        for node in self.holder.forget(branch) {
            Leases::send_return(now, links, node, vec![branch]);
        }
    }

    /// Notifies `node` that its leases on `branches` are no longer in use. If the message is lost, they expire.
    pub fn send_return(now: Time, links: &mut Links, node: NodeId, branches: Vec<BranchId>) {
        let request = Request::LeaseReturn { branches };
        links.request_all_shards(now, node, &RequestFrame { token: 0, scope: Scope::default(), request });
    }

    /// Returns the leases that a session with the given epoch may rely on.
    pub fn for_session(&self, epoch: Epoch) -> SessionLeases<'_> {
        SessionLeases { leases: self, epoch }
    }
}

/// The leases of one session. A lease from its own shard is implicit, and lasts until a newer epoch is known here.
pub(crate) struct SessionLeases<'a> {
    leases: &'a Leases,
    epoch: Epoch,
}

impl replication::Leases for SessionLeases<'_> {
    fn until(&self, node: NodeId, drive: DriveId, branch: BranchId) -> Time {
        if !self.leases.is_own((node, drive)) {
            if node == self.leases.me && Bug::NoLeaseFromSibling.fires() {
                return Time::NEVER;
            }
            return self.leases.holder.valid_until((node, drive), branch, self.epoch);
        }

        if self.leases.granter.known(branch) == self.epoch { Time::NEVER } else { Time::ZERO }
    }
}
