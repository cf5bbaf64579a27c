//! Delays requests that would be refused only because a guest or a node has not finished stopping.
//!
//! The handlers of calls that delete or replace data ask here first, and get the time until which they should wait. A
//! *session* is the only writer of a volume's *branch*. It runs on the guest's node, or without a guest as a
//! *maintenance session*. A *client* is a guest or a reader that its node has reported, with or without a session.
//!
//! A session outlives its guest by the time that it needs to flush and detach, and a stopped node counts as up until
//! its heartbeats are overdue. A script's next command arrives sooner than that. Such a request therefore waits until
//! the obstacle is gone, or until a heartbeat shows that the guest or node was still running after the request
//! arrived. It is then handled as usual.
//!
//! A guest whose node is down never detaches. The request then asks for a maintenance session, which takes the
//! volume over under the same conditions as for a resync. A dry run only assumes that takeover.

mod clients;

use crate::core::calls::call::Call;
use crate::core::leader::Core;
use crate::core::placement::planner::GUEST_GRACE;
use crate::core::sessions::in_use::Part;
use crate::state::MetaState;
use crate::stored::Detach;
use proto::control::SessionState;
use proto::limits::DISCONNECT_NOTICE_DELAY;
use proto::{BranchId, NodeId, Span, Time, VolumeId};

/// The longest delay. It is below the 5 s after which a client gives up on a metad and sends its request again.
const WAIT_TIMEOUT: Span = Span::secs(4);

/// Returns whether a sign of life at `seen` shows that its sender was still running after the call had arrived.
fn was_running(call: &Call, seen: Option<Time>) -> bool {
    seen.is_some_and(|at| at >= call.since + DISCONNECT_NOTICE_DELAY)
}

impl Core {
    /// Returns the end of the call's wait, unless it need not wait or has waited long enough.
    fn deadline(&self, call: &Call, must_wait: bool) -> Option<Time> {
        let deadline = call.since + WAIT_TIMEOUT;
        (must_wait && self.now < deadline).then_some(deadline)
    }

    /// Returns until when the call should wait for the guests of live volumes to stop, and for the clients of `part`.
    ///
    /// Every handler whose command checks [`MetaState::check_unused`] calls this first.
    pub(crate) fn wait_for_guests(
        &mut self,
        state: &MetaState,
        call: &Call,
        volumes: &[VolumeId],
        part: Part,
    ) -> Option<Time> {
        // A guest that writes the volume does not use its snapshots.
        if matches!(part, Part::Snapshot(_)) {
            return self.wait_for_clients(state, call, volumes, part);
        }

        let branches = Vec::from_iter(volumes.iter().map(|volume| state.volumes()[volume].branch));
        let may_be_stopping = branches.iter().any(|branch| self.guest_may_be_stopping(state, call, *branch));
        // The user has not asked for the snapshot that the rewind history takes each minute, so it must not make the
        // request fail.
        let is_recording = branches.iter().any(|branch| self.is_recording(state, *branch));
        let must_wait =
            may_be_stopping || is_recording || self.wait_for_clients(state, call, volumes, part).is_some();
        let deadline = self.deadline(call, must_wait);

        if call.is_dry_run {
            self.assume_takeovers(state, call, &branches);
            return deadline;
        }

        // The maintenance session is requested once, and is no longer needed when the wait ends.
        let has_waited = self.now > call.since;
        for branch in branches {
            let guest = state.branches()[&branch].guest();
            if deadline.is_none() && has_waited {
                self.planner.release_session(branch);
            } else if !has_waited && guest.is_some_and(|guest| state.node_down(guest.node)) {
                self.planner.want_session(branch, self.now);
            }
        }
        deadline
    }

    /// Returns whether the branch has a guest session that has shown no sign of life since the call arrived.
    fn guest_may_be_stopping(&self, state: &MetaState, call: &Call, branch: BranchId) -> bool {
        let Some(guest) = state.branches()[&branch].guest() else { return false };
        state.node_down(guest.node) || !was_running(call, self.guest_last_seen(state, branch))
    }

    /// Lets a dry run continue as if maintenance sessions had taken the branches from lost guests, and had closed them.
    fn assume_takeovers(&mut self, state: &MetaState, call: &Call, branches: &[BranchId]) {
        for &branch in branches {
            let row = &state.branches()[&branch];
            let is_lost = row.guest().is_some_and(|guest| self.has_lost_guests(state, guest.node));
            if is_lost && !state.may_serve_while_cut_off(branch) {
                self.assume(call.token, Detach { branch, epoch: row.epoch, clean: true }.into());
            }
        }
    }

    /// Returns whether the planner would let maintenance sessions displace the node's guests.
    fn has_lost_guests(&self, state: &MetaState, node: NodeId) -> bool {
        let Some(row) = state.nodes().get(&node) else { return false };
        if row.down.is_none() {
            return false;
        }
        let down_for = Span::millis(self.uptime_ms().saturating_sub(row.down_uptime_ms));
        down_for >= GUEST_GRACE && self.is_unreached(state, node)
    }

    /// Returns until when the call should wait for the report that the clients of `part` of live volumes have left.
    fn wait_for_clients(
        &mut self,
        state: &MetaState,
        call: &Call,
        volumes: &[VolumeId],
        part: Part,
    ) -> Option<Time> {
        for volume in volumes {
            let Some((node, view)) = state.client_of(*volume, part) else { continue };

            // The heartbeats tell sooner whether a guest with a session is still running.
            let has_guest = state.branches()[&state.volumes()[volume].branch].guest().is_some();
            if has_guest && !matches!(part, Part::Snapshot(_)) {
                continue;
            }

            let must_wait = self.await_or_give_up_client(state, call, node, view);
            return self.deadline(call, must_wait);
        }
        None
    }

    /// Returns until when a call that lacks a drive should wait for one. A node reports a drive only after `drive add` has
    /// returned, and a drive that has just failed counts as up for a moment.
    pub(crate) fn wait_for_drives(&self, call: &Call) -> Option<Time> {
        self.deadline(call, true)
    }

    /// Returns until when the call should wait for a node that may just have stopped to be marked down.
    pub(crate) fn wait_for_node(&self, state: &MetaState, call: &Call, node: NodeId) -> Option<Time> {
        let seen = self.liveness.heartbeats.get(&node).map(|last| last.at);
        self.deadline(call, !state.node_down(node) && !was_running(call, seen))
    }

    /// Returns the time of the latest heartbeat from the branch's guest session, if that shows it to have clients.
    pub(crate) fn guest_last_seen(&self, state: &MetaState, branch: BranchId) -> Option<Time> {
        let row = state.branches().get(&branch)?;
        let node = row.guest()?.node;
        if self.session_status(branch, row)?.state == SessionState::Closing {
            return None;
        }
        Some(self.liveness.heartbeats.get(&node)?.at)
    }
}
