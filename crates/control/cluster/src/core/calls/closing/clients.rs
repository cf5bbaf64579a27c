//! Waits for a node to report that a client has left, and gives up the clients of a node that has failed.

use crate::core::calls::call::Call;
use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::Clients;
use proto::control::clients::OpenView;
use proto::{BranchId, NodeId, Span};
use schedule::calendar::HOUR;

/// The time within which a running node reports that a client has left.
const REPORT_DELAY: Span = Span::secs(1);

impl Core {
    /// Returns whether a client that has obstructed the call may be gone in a moment.
    pub(super) fn may_leave(&mut self, state: &MetaState, call: &Call, node: NodeId, view: OpenView) -> bool {
        let Some(mut report) = state.client_report(node).filter(|_| self.has_failed(state, node)).cloned()
        else {
            return self.now < call.since + REPORT_DELAY;
        };
        if call.is_dry_run {
            // The real call gives up one client after another. Here, each round would cost a copy of the state.
            report.views.clear();
            self.assume(call.token, Clients { node, report }.into());
        } else {
            report.views.remove(&view);
            self.propose_internal(ProposalKey::Clients(node), Clients { node, report }.into());
        }
        true
    }

    /// Returns whether the node's guests are presumed dead. If blockd was stopped deliberately, as in an upgrade, they
    /// are probably waiting for it. The guests of Proxmox VE do that for an hour.
    fn has_failed(&self, state: &MetaState, node: NodeId) -> bool {
        let Some(row) = state.nodes().get(&node) else { return false };
        let is_pausing = row.is_stopped() && self.uptime_ms().saturating_sub(row.down_uptime_ms) < HOUR;
        let has_heartbeat = self.liveness.current(self.now, state.settings().node_dead(), node).is_some();
        row.down.is_some() && !is_pausing && !has_heartbeat && self.is_unreached(state, node)
    }

    /// Returns how long ago the branch's guest was last known to be running.
    pub(crate) fn guest_age(&self, state: &MetaState, branch: BranchId) -> Option<Span> {
        self.guest_last_seen(state, branch).map(|at| self.now.since(at)).or_else(|| {
            let heartbeat = self.liveness.heartbeats.get(&state.reported_guest(branch)?.0)?;
            Some((self.now + REPORT_DELAY).since(heartbeat.at))
        })
    }
}
