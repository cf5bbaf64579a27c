//! Tracks the progress of `blockctl volume verify`.
//!
//! The branch's session reads and compares all replicas, one range at a time. The result stays on this node until
//! it is fetched over the admin socket or displaced by newer results.

use super::requests::{PendingRequest, Requester};
use crate::event::Notice;
use crate::outbox::Outbox;
use crate::status::VerifyState;
use proto::{BranchId, RequestId, Ticket, Time};
use std::collections::{BTreeMap, VecDeque};
use volume::{GuestError, GuestOp, GuestReply};

/// The number of bytes verified by one request to the session.
const RANGE_BYTES: u64 = 16 << 20;
/// The number of verifications that are remembered.
const HISTORY_MAX: usize = 64;
/// The number of mismatches recorded for one verification.
const MISMATCHES_MAX: usize = 16;

/// Running and recently finished verifications.
#[derive(Default)]
pub(crate) struct Verifications {
    all: BTreeMap<RequestId, VerifyState>,
    /// The keys of `all`, oldest first.
    order: VecDeque<RequestId>,
    /// The verifications whose next range is ready to be submitted.
    ready: Vec<RequestId>,
}

impl Verifications {
    pub fn get(&self, id: RequestId) -> Option<&VerifyState> {
        self.all.get(&id)
    }

    pub fn is_running(&self, branch: BranchId) -> bool {
        self.all.values().any(|state| state.branch == branch && !state.finished)
    }

    /// Starts verifying a branch of `size` bytes. A repeated `id` is ignored.
    pub fn start(&mut self, id: RequestId, branch: BranchId, size: u64) {
        if self.all.contains_key(&id) {
            return;
        }
        if self.order.len() == HISTORY_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.all.remove(&oldest);
        }
        self.order.push_back(id);
        self.all.insert(id, VerifyState { branch, total_bytes: size, ..VerifyState::default() });
        self.ready.push(id);
    }

    /// Returns a request for the next range of each verification that has none in flight.
    pub(super) fn take_next_ranges(&mut self, now: Time) -> Vec<(BranchId, PendingRequest)> {
        let next_range = |id| {
            let state = self.all.get(&id)?;
            let len = RANGE_BYTES.min(state.total_bytes - state.verified_bytes);
            let op = GuestOp::Verify { offset: state.verified_bytes, len };
            let requester = Requester::Verification(id);
            Some((state.branch, PendingRequest { requester, ticket: Ticket(0), op, arrived: now }))
        };
        self.ready.drain(..).filter_map(next_range).collect()
    }

    /// Records the result of one range. An error ends the verification.
    pub(super) fn on_range_done(
        &mut self,
        id: RequestId,
        result: Result<GuestReply, GuestError>,
        outbox: &mut Outbox,
    ) {
        let Some(state) = self.all.get_mut(&id) else { return };
        match result {
            Ok(GuestReply::Verified { differing, .. }) => {
                state.verified_bytes += RANGE_BYTES.min(state.total_bytes - state.verified_bytes);
                state.mismatch_offsets.extend(differing);
                state.mismatch_offsets.truncate(MISMATCHES_MAX);
                state.finished = state.verified_bytes == state.total_bytes;
            }
            Ok(_) => unreachable!("a session completes `Verify` with `Verified`"),
            Err(error) => (state.error, state.finished) = (Some(error), true),
        }
        // Maintenance submits the next range, or closes the session if it is now idle.
        outbox.needs_maintenance = true;
        if state.finished {
            outbox.notice(Notice::Verified { request: id, state: state.clone() });
        } else {
            self.ready.push(id);
        }
    }
}
