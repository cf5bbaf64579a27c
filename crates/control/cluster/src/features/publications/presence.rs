//! Decides whether a host of a container orchestrator is dead, and may lose its volumes without an administrator.
//!
//! Like heartbeats, the hosts' reports are kept only in the leader's memory. A new or stalled leader therefore listens
//! for a whole period before it fences a host. See `docs/design/kubernetes.md#dead-hosts`.

use super::commands::bad_host;
use super::commands::publication;
use super::rows::HOST_MAX;
use crate::core::calls::call::Call;
use crate::core::calls::ids::Identity;
use crate::registry::Context;
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::control::SessionState;
use proto::{Span, Time, VolumeId};
use schema::refusal::AdminRefusal;
use std::collections::BTreeMap;

/// How long a host must be silent. That is six reports, and enough time to find a new leader.
const SILENCE: Span = Span::secs(30);

/// When each host was last seen, and by which caller. Two orchestrators may give their hosts the same names.
#[derive(Debug, Default)]
pub(super) struct Presence {
    seen: BTreeMap<(String, Identity), Time>,
    next_sweep: Time,
}

impl Presence {
    /// Records the caller's report that the host is running.
    pub fn note(&mut self, now: Time, call: &Call, host: String) -> Result<(), AdminRefusal> {
        if host.len() > HOST_MAX {
            return Err(bad_host());
        }
        if !call.is_dry_run {
            self.record(now, host, identity_of(call));
        }
        Ok(())
    }

    /// Refuses to take the live volume from the host if that host may be running.
    pub fn check_dead(
        &mut self,
        cx: &Context,
        call: &Call,
        volume: VolumeId,
        host: &str,
    ) -> Result<(), AdminRefusal> {
        let state = cx.state;
        let now = cx.core.now;
        let caller = identity_of(call);
        // Devices keep working without their mapping service, and without a route to metad.
        let mut own = state.volumes().keys().filter(|id| **id == volume || is_granted(state, &caller, **id));
        let has_session = own.any(|id| has_session_for_host(cx, *id, host));
        if has_session && !call.is_dry_run {
            self.record(now, host.into(), caller.clone());
        }
        let counts = |witness: &Identity| *witness == caller || is_granted(state, witness, volume);
        if has_session || now.since(cx.core.since) < SILENCE || self.is_recent(now, host, counts) {
            let name = state.volumes()[&volume].name.clone();
            let message = format!("Host {host} keeps volume {name}, because it may still be running");
            let failure = Failure::new(ErrorCode::HOST_ALIVE, message)
                .cause("it has a volume open, or the leader has not yet seen it silent for 30 seconds")
                .fix("wait, or give its Kubernetes node the taint node.kubernetes.io/out-of-service");
            return Err(failure.into());
        }
        Ok(())
    }

    fn record(&mut self, now: Time, host: String, caller: Identity) {
        if now >= self.next_sweep {
            self.seen.retain(|_, at| now.since(*at) < SILENCE);
            self.next_sweep = now + SILENCE;
        }
        self.seen.insert((host, caller), now);
    }

    /// Returns whether a caller that `counts` has seen the host within [`SILENCE`].
    fn is_recent(&self, now: Time, host: &str, counts: impl Fn(&Identity) -> bool) -> bool {
        self.seen
            .iter()
            .any(|((known, caller), at)| known == host && now.since(*at) < SILENCE && counts(caller))
    }
}

fn is_granted(state: &MetaState, caller: &Identity, volume: VolumeId) -> bool {
    caller.user().is_some_and(|user| state.access().may_write(user, volume))
}

fn identity_of(call: &Call) -> Identity {
    call.caller.as_ref().map_or(Identity::Other, |caller| caller.identity.clone())
}

/// Returns whether the host's device is connected to a running node. TCP keepalives end the connection of a dead
/// host after about 20 seconds.
fn has_session_for_host(cx: &Context, volume: VolumeId, host: &str) -> bool {
    let state = cx.state;
    let branch = state.volumes()[&volume].branch;
    let row = &state.branches()[&branch];
    let Some((session, publication)) = row.guest().zip(publication(state, volume)) else { return false };
    let status = cx.core.liveness.session(session.node, branch, row.epoch);
    publication.writer().is_some_and(|writer| writer == host)
        && status.is_none_or(|status| status.state != SessionState::Closing)
        && (!state.node_down(session.node) || cx.core.liveness.is_reached(cx.core.now, state, session.node))
}
