//! Delays requests that would be refused only because a guest or a node has not finished stopping.
//!
//! A session outlives its guest by the time that it needs to flush and detach, and a stopped node counts as up until
//! its heartbeats are overdue. A script's next command arrives sooner than that. Such a request therefore waits until
//! the obstacle is gone, or until a heartbeat shows that the guest or node was still running after the request
//! arrived. It is then handled as usual.
//!
//! A guest whose node is down never detaches. The request then asks for a maintenance session, which takes the
//! volume over under the same conditions as for a resync.

mod clients;

use crate::core::calls::admin::{AdminRequest, SnapshotName};
use crate::core::calls::ids::Token;
use crate::core::calls::lookup::find_node;
use crate::service::Service;
use crate::state::MetaState;
use proto::control::SessionState;
use proto::limits::DISCONNECT_NOTICE_DELAY;
use proto::{BranchId, RequestId, Span, Time};

/// The longest delay. It is below the 5 s after which a client gives up on a metad and sends its request again.
const WAIT_TIMEOUT: Span = Span::secs(4);

/// An administrative request, and when it arrived.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) token: Token,
    pub(crate) id: Option<RequestId>,
    pub(crate) request: AdminRequest,
    pub(crate) at: Time,
}

/// The delayed requests, oldest first.
#[derive(Debug, Default)]
pub(crate) struct DelayedRequests(Vec<Arrival>);

impl DelayedRequests {
    pub(crate) fn next_wake(&self) -> Time {
        self.0.first().map_or(Time::NEVER, |oldest| oldest.at + WAIT_TIMEOUT)
    }
}

impl Service {
    /// Queues the request if it has to wait, refuses it if a guest may be unreported, and returns it otherwise.
    pub(crate) fn delay_while_closing(&mut self, state: &MetaState, arrival: Arrival) -> Option<Arrival> {
        let running = |seen: Option<Time>| seen.is_some_and(|at| at >= arrival.at + DISCONNECT_NOTICE_DELAY);
        let names: &[String] = match &arrival.request {
            AdminRequest::VolumeDelete { name, force: None, .. }
            | AdminRequest::VolumeRename { name, .. }
            | AdminRequest::VolumeResize { name, shrink: Some(_), .. }
            | AdminRequest::VolumeRollback { name: SnapshotName { volume: name, .. }, .. } => {
                std::slice::from_ref(name)
            }
            AdminRequest::VolumeRewind { names, .. } => names,
            _ => &[],
        };
        let branches: Vec<BranchId> =
            names.iter().filter_map(|name| Some(state.volume_named(name)?.1.branch)).collect();
        let guest = |branch: &BranchId| Some((*branch, state.branches()[branch].guest()?.node));
        let may_be_stopping = match &arrival.request {
            AdminRequest::NodeRemove { node } => find_node(state, node).is_ok_and(|node| {
                !state.node_down(node) && !running(self.liveness.heartbeats.get(&node).map(|last| last.at))
            }),
            _ => branches
                .iter()
                .filter_map(guest)
                .any(|(branch, node)| state.node_down(node) || !running(self.guest_last_seen(state, branch))),
        };
        // The user has not asked for the seal of a rewind point, so it must not make the request fail.
        let is_recording = branches.iter().any(|branch| self.is_recording(state, *branch));
        let must_wait = may_be_stopping || is_recording || self.awaits_clients(state, &arrival);
        if !must_wait || self.now >= arrival.at + WAIT_TIMEOUT {
            if self.now > arrival.at {
                for branch in branches {
                    self.planner.release_session(branch);
                }
            }
            return Some(arrival);
        }
        for (branch, node) in branches.iter().filter_map(guest) {
            if state.node_down(node) && self.now == arrival.at {
                self.planner.want_session(branch, self.now);
            }
        }
        self.delayed.0.push(arrival);
        None
    }

    /// Returns the time of the latest heartbeat from the branch's guest session, if that shows it to have clients.
    pub(crate) fn guest_last_seen(&self, state: &MetaState, branch: BranchId) -> Option<Time> {
        let row = state.branches().get(&branch)?;
        let node = row.guest()?.node;
        self.session_status(branch, row).filter(|status| status.state != SessionState::Closing)?;
        Some(self.liveness.heartbeats.get(&node)?.at)
    }

    /// Examines the delayed requests again. After the loss of leadership, this redirects them.
    pub(crate) fn maintain_delayed(&mut self, state: &MetaState) {
        for arrival in std::mem::take(&mut self.delayed.0) {
            self.admin_request(state, arrival);
        }
    }
}
