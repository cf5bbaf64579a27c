//! Waits for a node to report that a client has left, and gives up the clients of a node that has failed.
//!
//! A *client* is a guest or a reader that has a volume or a snapshot open on a node. Each node reports its clients, and
//! a reported client keeps that data from being deleted or rolled back. A failed node never reports that its clients
//! have left. The leader therefore removes them from its report, but only when they obstruct a call (`mod.rs`).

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
    /// Returns whether a client that has obstructed the call may be gone in a moment. If its node has failed, this also
    /// proposes to forget the client.
    pub(super) fn await_or_give_up_client(
        &mut self,
        state: &MetaState,
        call: &Call,
        node: NodeId,
        view: OpenView,
    ) -> bool {
        let mut report = match state.client_report(node) {
            Some(report) if self.has_failed(state, node) => report.clone(),
            // Only the node can say that its client has left.
            _ => return self.now < call.since + REPORT_DELAY,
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

    /// Returns whether the node's guests are presumed dead, so that their volumes may be deleted or rolled back.
    fn has_failed(&self, state: &MetaState, node: NodeId) -> bool {
        let Some(row) = state.nodes().get(&node) else { return false };
        if row.down.is_none() {
            return false;
        }

        // If blockd was stopped deliberately, as in an upgrade, its guests are probably waiting for it. The guests of
        // Proxmox VE do that for an hour.
        if row.is_stopped() && self.uptime_ms().saturating_sub(row.down_uptime_ms) < HOUR {
            return false;
        }

        // The node has returned, and is not marked as up yet.
        if self.liveness.current(self.now, state.settings().node_dead(), node).is_some() {
            return false;
        }

        // If another node still reaches it, only the control network has failed and its guests are running.
        self.is_unreached(state, node)
    }

    /// Returns how long ago the branch's guest was last known to be running.
    pub(crate) fn guest_age(&self, state: &MetaState, branch: BranchId) -> Option<Span> {
        if let Some(seen) = self.guest_last_seen(state, branch) {
            return Some(self.now.since(seen));
        }

        // A guest without a session is known only from its node's report, which may lag behind the heartbeat.
        let (node, _) = state.reported_guest(branch)?;
        let heartbeat = self.liveness.heartbeats.get(&node)?;
        Some((self.now + REPORT_DELAY).since(heartbeat.at))
    }
}
