//! Waits for a node to report that a client has left, and gives up the clients of a node that has failed.

use crate::core::calls::admin::{AdminRequest, SnapshotName};
use crate::core::calls::closing::Arrival;
use crate::core::calls::ids::ProposalKey;
use crate::core::commands::command::Op;
use crate::core::sessions::in_use::Part;
use crate::features::backups::Call;
use crate::features::publications::Action;
use crate::service::Service;
use crate::state::MetaState;
use proto::control::clients::OpenView;
use proto::{BranchId, NodeId, Span};
use schedule::calendar::HOUR;

/// The time within which a running node reports that a client has left.
const REPORT_DELAY: Span = Span::secs(1);

/// Returns a reported client that would make the request fail.
fn obstacle(state: &MetaState, request: &AdminRequest) -> Option<(NodeId, OpenView)> {
    let client = |name: &str, part: Part| {
        let (volume, row) = state.volume_named(name)?;
        // The heartbeats tell sooner whether a guest with a session is still running.
        state.client_of(volume, part).filter(|_| state.branches()[&row.branch].guest().is_none())
    };
    match request {
        AdminRequest::VolumeDelete { name, force: None, .. }
        | AdminRequest::Provision { name, action: Action::Retire } => client(name, Part::Whole),
        AdminRequest::VolumeRename { name, .. }
        | AdminRequest::VolumeResize { name, shrink: Some(_), .. }
        | AdminRequest::VolumeRollback { name: SnapshotName { volume: name, .. }, .. }
        | AdminRequest::Provision { name, action: Action::PublishMigratable { .. } }
        | AdminRequest::Provision { name, action: Action::Publish { .. } } => client(name, Part::Contents),
        AdminRequest::SnapshotDelete { name: SnapshotName { volume, snapshot } }
        | AdminRequest::Provision { name: volume, action: Action::ReleaseSnapshot { name: snapshot } } => {
            let (volume, _) = state.volume_named(volume)?;
            state.client_of(volume, Part::Snapshot(state.snapshot_named(volume, snapshot)?.0))
        }
        AdminRequest::VolumeRewind { names, .. } => {
            names.iter().find_map(|name| client(name, Part::Contents))
        }
        AdminRequest::Backups(request) => match &request.call {
            Call::MoveToTier(call) => client(&call.name, Part::Whole),
            Call::AddStandbys(call) => call.replace.iter().find_map(|name| client(name, Part::Contents)),
            _ => None,
        },
        _ => None,
    }
}

impl Service {
    /// Returns whether the request should wait, because a client in its way may be gone in a moment.
    pub(super) fn awaits_clients(&mut self, state: &MetaState, arrival: &Arrival) -> bool {
        let Some((node, view)) = obstacle(state, &arrival.request) else { return false };
        let Some(mut report) = state.client_report(node).filter(|_| self.has_failed(state, node)).cloned()
        else {
            return self.now < arrival.at + REPORT_DELAY;
        };
        report.views.remove(&view);
        self.propose_internal(ProposalKey::Clients(node), Op::Clients { node, report });
        true
    }

    /// Returns whether the node's guests are presumed dead. If blockd was stopped deliberately, as in an upgrade, they
    /// are probably waiting for it. The guests of Proxmox VE do that for an hour.
    fn has_failed(&self, state: &MetaState, node: NodeId) -> bool {
        let Some(row) = state.nodes().get(&node) else { return false };
        let is_pausing = row.is_stopped() && self.uptime_ms().saturating_sub(row.down_uptime_ms) < HOUR;
        let is_alive = self.liveness.current(self.now, state.settings().node_dead(), node).is_some()
            || self.liveness.is_reached(self.now, state, node);
        row.down.is_some() && !is_pausing && !is_alive && self.has_listened_full_period(state)
    }

    /// Returns how long ago the branch's guest was last known to be running.
    pub(crate) fn guest_age(&self, state: &MetaState, branch: BranchId) -> Option<Span> {
        self.guest_last_seen(state, branch).map(|at| self.now.since(at)).or_else(|| {
            let heartbeat = self.liveness.heartbeats.get(&state.reported_guest(branch)?.0)?;
            Some((self.now + REPORT_DELAY).since(heartbeat.at))
        })
    }
}
