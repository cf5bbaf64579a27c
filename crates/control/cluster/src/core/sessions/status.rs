//! The state of sessions, as their nodes' heartbeats report it.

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

    /// Returns whether the second host of a published volume may not read through `session` yet. A session that is
    /// still opening may find that writes were lost. That ends the host's claim, but would not end its reads.
    pub(crate) fn must_target_wait(&self, state: &MetaState, session: &RemoteSession) -> bool {
        let status = self.liveness.session(session.node, session.branch, session.epoch);
        state.publication(session.volume).is_some_and(|publication| {
            publication.target().is_none()
                || status.is_none_or(|status| status.state != SessionState::Serving)
        })
    }
}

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
