//! The parts of the node that attachments use.
//!
//! An *attachment* is the state of a volume that is in use on this node. `Node` owns the attachments beside its links,
//! drives and other parts. It lends those parts as a [`Context`] for each call, so that the attachments need no
//! reference to it.

use super::Verifications;
use super::remote;
use super::requests::{PendingRequest, Requester};
use crate::event::{Effect, NodeParams};
use crate::metad::MetadClient;
use crate::outbox::{Outbox, Task};
use crate::peer::{Endpoint, Endpoints, Leases, Links};
use crate::replica::{CorruptionReporter, Drives, Resyncs};
use proto::message::{Reply, ReplyFrame};
use proto::{BranchId, DriveId, Time};
use replication::{GuestError, GuestReply};
use store::Source;

/// The current time and the node's other parts, borrowed for one call into `Attachments`.
pub(crate) struct Context<'a> {
    pub now: Time,
    pub params: &'a NodeParams,
    pub outbox: &'a mut Outbox,
    pub metad: &'a mut MetadClient,
    pub links: &'a mut Links,
    pub endpoints: &'a mut Endpoints,
    pub leases: &'a mut Leases,
    pub drives: &'a mut Drives,
    pub resyncs: &'a mut Resyncs,
    pub corruption: &'a mut CorruptionReporter,
    pub verifications: &'a mut Verifications,
}

impl Context<'_> {
    /// Closes a source, which is the identity of a link, session or snapshot reader at the local drives. Drops its fences
    /// that wait for leases, its resync attempts and its state in the stores.
    pub fn close_source(&mut self, source: Source) {
        self.endpoints.close(source);
        self.leases.on_source_closed(source);
        self.resyncs.on_connection_closed(source);
        self.drives.on_source_closed(source, self.outbox);
    }

    /// Delivers the result of a request to its requester.
    pub(super) fn complete(&mut self, request: &PendingRequest, result: Result<GuestReply, GuestError>) {
        let ticket = request.ticket;
        match request.requester {
            Requester::Export(export) => {
                self.resyncs.on_guest_completion(self.now);
                self.outbox.emit(Effect::Complete { export, ticket, result });
            }
            Requester::Verification(id) => {
                self.verifications.on_range_done(id, result, self.metad, self.outbox)
            }
            Requester::Peer(source, branch) => {
                let reply = remote::read_reply(self.params.cluster, result);
                let frame = ReplyFrame { token: ticket.0, branch, drive: DriveId(0), reply };
                self.outbox.defer(Task::Reply(source, Box::new(frame)));
            }
        }
    }

    /// Replies to a handover request. Such requests always come from another node.
    pub(super) fn reply_to_peer(&mut self, source: Source, token: u64, branch: BranchId, reply: Reply) {
        if let Some(Endpoint::Link(link)) = self.endpoints.get(source) {
            self.links.reply(self.now, link, ReplyFrame { token, branch, drive: DriveId(0), reply });
        }
    }
}
