//! Tracks the progress of `blockctl volume verify`.
//!
//! metad, the metadata service, sends the order to the node that runs the *session* (the only writer) of the volume's
//! *branch* (its data). The session reads and compares all replicas. This module submits one range at a time to it,
//! like a guest's request, and adds up the findings for each drive.
//!
//! The node reports the state to metad whenever metad repeats the order, and at the end. It keeps the result until
//! newer ones displace it.

use super::requests::{PendingRequest, Requester};
use crate::event::Notice;
use crate::metad::MetadClient;
use crate::outbox::Outbox;
use proto::control::MetaRequest;
use proto::limits::EXTENT;
use proto::verify::{FaultyDrive, VerifyStatus};
use proto::{BranchId, NodeId, RequestId, Ticket, Time};
use replication::{Finding, GuestError, GuestOp, GuestReply};
use std::collections::{BTreeMap, VecDeque};

/// The length of a request to the session. It doubles from request to request within data, and returns to the minimum
/// after empty space. An empty chunk thus costs one message per replica.
const RANGE_BYTES_MIN: u64 = EXTENT as u64;
const RANGE_BYTES_MAX: u64 = 16 << 20;
/// The number of verifications that are remembered.
const HISTORY_MAX: usize = 64;

struct Verification {
    status: VerifyStatus,
    repair: bool,
    /// The length of the current range, unless the volume ends earlier.
    range_bytes: u64,
}

/// Running and recently finished verifications.
pub(crate) struct Verifications {
    node: NodeId,
    all: BTreeMap<RequestId, Verification>,
    /// The keys of `all`, oldest first.
    order: VecDeque<RequestId>,
    /// The verifications whose next range is ready to be submitted.
    ready: Vec<RequestId>,
}

impl Verifications {
    pub fn new(node: NodeId) -> Verifications {
        Verifications { node, all: BTreeMap::new(), order: VecDeque::new(), ready: Vec::new() }
    }

    pub fn get(&self, id: RequestId) -> Option<&VerifyStatus> {
        self.all.get(&id).map(|verification| &verification.status)
    }

    pub fn is_running(&self, branch: BranchId) -> bool {
        self.all.values().any(|Verification { status, .. }| status.branch == branch && !status.finished)
    }

    /// Starts verifying a branch of `size` bytes. A repeated `id` is ignored.
    pub fn start(&mut self, id: RequestId, branch: BranchId, size: u64, repair: bool) {
        if self.all.contains_key(&id) {
            return;
        }
        if self.order.len() == HISTORY_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.all.remove(&oldest);
        }
        self.order.push_back(id);
        let status = VerifyStatus { branch, total_bytes: size, ..VerifyStatus::default() };
        self.all.insert(id, Verification { status, repair, range_bytes: RANGE_BYTES_MIN });
        self.ready.push(id);
    }

    /// Sends the state of a verification to metad, if this node knows it.
    pub fn report(&self, id: RequestId, metad: &mut MetadClient, outbox: &mut Outbox) {
        if let Some(status) = self.get(id).cloned() {
            metad.notify(outbox, MetaRequest::Verification { node: self.node, request: id, status });
        }
    }

    /// Returns a request for the next range of each verification that has none in flight.
    pub(super) fn take_next_ranges(&mut self, now: Time) -> Vec<(BranchId, PendingRequest)> {
        let next_range = |id| {
            let Verification { status, repair, range_bytes } = self.all.get(&id)?;
            let len = (status.total_bytes - status.verified_bytes).min(*range_bytes);
            let op = GuestOp::Verify { offset: status.verified_bytes, len, repair: *repair };
            let requester = Requester::Verification(id);
            Some((status.branch, PendingRequest { requester, ticket: Ticket(0), op, arrived: now }))
        };
        self.ready.drain(..).filter_map(next_range).collect()
    }

    /// Records the result of one range. An error ends the verification.
    pub(super) fn on_range_done(
        &mut self,
        id: RequestId,
        result: Result<GuestReply, GuestError>,
        metad: &mut MetadClient,
        outbox: &mut Outbox,
    ) {
        let Some(Verification { status, range_bytes, .. }) = self.all.get_mut(&id) else { return };
        match result {
            Ok(GuestReply::Verified { findings, bytes }) => {
                // The volume may have grown since the verification began.
                status.verified_bytes = status.total_bytes.min(status.verified_bytes + bytes);
                // The session skips empty space, so it can cover more than was requested.
                let is_sparse = bytes > 2 * *range_bytes;
                *range_bytes =
                    if is_sparse { RANGE_BYTES_MIN } else { RANGE_BYTES_MAX.min(2 * *range_bytes) };
                for finding in findings {
                    count(&mut status.faulty, finding);
                }
                status.finished = status.verified_bytes == status.total_bytes;
            }
            Ok(_) => unreachable!("a session completes `Verify` with `Verified`"),
            Err(error) => {
                status.error = Some(error.to_string());
                status.finished = true;
            }
        }

        // The node's next timer pass submits the next range, or closes the session if it is now idle.
        outbox.needs_maintenance = true;
        if status.finished {
            outbox.notice(Notice::Verified { request: id, state: Box::new(status.clone()) });
            self.report(id, metad, outbox);
        } else {
            self.ready.push(id);
        }
    }
}

/// Adds a finding to the totals of its drive. Findings arrive in the order of their offsets.
fn count(faulty: &mut Vec<FaultyDrive>, Finding { offset, drive, corrupt }: Finding) {
    let index = match faulty.binary_search_by_key(&drive, |totals| totals.drive) {
        Ok(index) => index,
        Err(index) => {
            faulty.insert(index, FaultyDrive { drive, first_offset: offset, ..FaultyDrive::default() });
            index
        }
    };
    if corrupt {
        faulty[index].corrupt_extents += 1;
    } else {
        faulty[index].differing_extents += 1;
    }
}
