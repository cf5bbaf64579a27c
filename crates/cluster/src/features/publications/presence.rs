//! Decides whether a host of a container orchestrator is dead, and may lose its volumes without an administrator.
//!
//! Like heartbeats, the hosts' reports are kept only in the leader's memory. A new or stalled leader therefore listens
//! for a whole period before it fences a host. See `docs/decisions/0086-failover.md`.

use crate::core::calls::ids::Token;
use crate::core::calls::lookup::find_volume;
use crate::core::commands::command::Op;
use crate::features::publications::{Action, ProvisioningRefusal};
use crate::service::Service;
use crate::state::MetaState;
use proto::control::SessionState;
use proto::{Span, Time, VolumeId};
use schema::publication::HOST_MAX;
use schema::refusal::AdminRefusal;
use std::collections::BTreeMap;

/// How long a host must be silent. That is six reports, and enough time to find a new leader.
const SILENCE: Span = Span::secs(30);

/// When each host was last seen, and by which caller. Two orchestrators may give their hosts the same names.
#[derive(Debug, Default)]
pub(crate) struct Presence {
    seen: BTreeMap<(String, String), Time>,
    next_sweep: Time,
}

impl Presence {
    fn record(&mut self, now: Time, host: String, caller: String) {
        if now >= self.next_sweep {
            self.seen.retain(|_, at| now.since(*at) < SILENCE);
            self.next_sweep = now + SILENCE;
        }
        self.seen.insert((host, caller), now);
    }

    /// Returns whether a caller that `counts` has seen the host within [`SILENCE`].
    fn is_recent(&self, now: Time, host: &str, counts: impl Fn(&str) -> bool) -> bool {
        self.seen
            .iter()
            .any(|((known, caller), at)| known == host && now.since(*at) < SILENCE && counts(caller))
    }
}

fn is_granted(state: &MetaState, caller: &str, volume: VolumeId) -> bool {
    caller.strip_prefix("user/").is_some_and(|user| state.access().may_write(user, volume))
}

impl Service {
    fn name_of_caller(&self, token: Token) -> String {
        self.callers.get(&token).map(|caller| caller.entry.caller.clone()).unwrap_or_default()
    }

    pub(crate) fn note_host(&mut self, token: Token, host: String) -> Result<(), AdminRefusal> {
        if host.len() > HOST_MAX {
            return Err(ProvisioningRefusal::BadHost.into());
        }
        let caller = self.name_of_caller(token);
        self.presence.record(self.now, host, caller);
        Ok(())
    }

    /// Returns the command that takes the volume from the host, unless the host may be running.
    pub(crate) fn fence_host(
        &mut self,
        state: &MetaState,
        token: Token,
        name: String,
        host: String,
    ) -> Result<Op, AdminRefusal> {
        let volume = find_volume(state, &name)?;
        let caller = self.name_of_caller(token);
        // Devices keep working without their mapping service, and without a route to metad.
        let mut own = state.volumes().keys().filter(|id| **id == volume || is_granted(state, &caller, **id));
        if own.any(|id| self.has_session_for_host(state, *id, &host)) {
            self.presence.record(self.now, host.clone(), caller.clone());
        }
        let counts = |witness: &str| witness == caller || is_granted(state, witness, volume);
        if self.now.since(self.since) < SILENCE || self.presence.is_recent(self.now, &host, counts) {
            return Err(ProvisioningRefusal::HostAlive { name, host }.into());
        }
        Ok(Op::Provision { volume, action: Action::Unpublish { host: Some(host) } })
    }

    /// Returns whether the host's device is connected to a running node. TCP keepalives end the connection of a dead
    /// host after about 20 seconds.
    fn has_session_for_host(&self, state: &MetaState, volume: VolumeId, host: &str) -> bool {
        let branch = state.volumes()[&volume].branch;
        let row = &state.branches()[&branch];
        let Some((session, publication)) = row.guest().zip(state.publication(volume)) else { return false };
        let status = self.liveness.session(session.node, branch, row.epoch);
        publication.writer().is_some_and(|writer| writer == host)
            && status.is_none_or(|status| status.state != SessionState::Closing)
            && (!state.node_down(session.node) || self.liveness.is_reached(self.now, state, session.node))
    }
}
