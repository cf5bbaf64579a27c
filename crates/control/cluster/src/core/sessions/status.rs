//! The state of sessions, as their nodes' heartbeats report it.
//!
//! A *session* is the only writer of a volume's branch. The replicated state records only its node and its *epoch*, or
//! number. Whether it is still opening, is serving or is closing is known to the leader alone, from the latest
//! heartbeat.

use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::Branch;
use proto::BranchId;
use proto::control::{RemoteSession, SessionKind, SessionState, SessionStatus};
use schema::v1;

impl Core {
    /// Returns the last reported status of the branch's current session.
    pub(crate) fn session_status(&self, branch: BranchId, row: &Branch) -> Option<&SessionStatus> {
        let session = row.session?;
        self.liveness.session(session.node, branch, row.epoch)
    }

    /// Returns whether the target of a live migration may not read through the source's `session` yet. This concerns
    /// only a volume that Kubernetes has *published* to both hosts.
    ///
    /// A session that is still opening may find that writes were lost. That ends the target's claim to the volume, but
    /// would not end its reads.
    pub(crate) fn must_target_wait(&self, state: &MetaState, session: &RemoteSession) -> bool {
        let status = self.liveness.session(session.node, session.branch, session.epoch);
        let Some(publication) = state.publication(session.volume) else { return false };
        let is_serving = status.is_some_and(|status| status.state == SessionState::Serving);
        publication.target().is_none() || !is_serving
    }
}

/// Describes the branch's session for the API. `status` is its latest report, if the leader has one.
pub(crate) fn session_view(
    state: &MetaState,
    row: &Branch,
    status: Option<&SessionStatus>,
) -> Option<v1::Session> {
    let session = row.session?;
    let kind = match session.kind {
        SessionKind::Guest => v1::SessionKind::Guest,
        SessionKind::Maintenance => v1::SessionKind::Maintenance,
    };
    let reported = match status.map(|status| status.state) {
        None => v1::SessionState::Unspecified,
        Some(SessionState::Opening) => v1::SessionState::Opening,
        Some(SessionState::Serving) => v1::SessionState::Serving,
        Some(SessionState::Closing) => v1::SessionState::Closing,
    };
    Some(v1::Session {
        node: session.node.0,
        node_name: state.node_name(session.node),
        kind: kind.into(),
        epoch: row.epoch.0,
        since_ms: session.since_ms,
        node_up: !state.node_down(session.node),
        state: reported.into(),
        wait_reason: status.and_then(|s| s.waiting.clone()).unwrap_or_default(),
    })
}
