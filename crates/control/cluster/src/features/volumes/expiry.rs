//! Moves volumes to the trash when their `expires_after` has passed.

use super::check_delete;
use crate::core::calls::ids::ProposalKey;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::leader::Notice;
use crate::features::projects::{catalog_entry, expiries};
use crate::registry::{Context, Feature, Phase, Registry};
use crate::state::MetaState;
use crate::stored::{VolumeExpire, VolumeTrash};
use proto::{LogIndex, Span, Time};
use schema::catalog::CatalogEvent;
use schema::event::EventKind;
use schema::refusal::AdminRefusal;

/// How often an expired volume that is still in use is examined again.
const EXPIRY_RETRY: Span = Span::secs(5);

/// Decides when the expiries are checked next: after any command, or at `next`.
#[derive(Debug, Default)]
pub(crate) struct ExpiryTimer {
    seen: LogIndex,
    next: Time,
    /// No expiry is proposed before this time, so that a refused one is not repeated at once.
    paused_until: Time,
}

impl ExpiryTimer {
    /// Proposes moving each expired volume to the trash, unless it is in use, is held or has a protected snapshot.
    fn propose_expiries(&mut self, cx: &mut Context) {
        let state = cx.state;
        if self.seen == state.applied() && cx.core.now < self.next {
            return;
        }
        let now = cx.core.now;
        let uptime_ms = cx.core.uptime_ms();
        let at = cx.core.stamp_ms();
        let is_paused = now < self.paused_until;
        let retry_at = now + EXPIRY_RETRY;
        self.seen = state.applied();
        self.next = Time::NEVER;
        for (volume, deadline) in
            expiries(state).filter(|(id, _)| state.hold(*id).is_none() && !state.is_paused())
        {
            let remaining = deadline.saturating_sub(uptime_ms);
            let check_at = if remaining > 0 { now + Span::millis(remaining) } else { retry_at };
            self.next = self.next.min(check_at);
            let is_due = remaining == 0 && !is_paused && cx.core.has_listened_full_period(state);
            if is_due && check_delete(state, at, volume, None, true, true).is_ok() {
                cx.core.propose_internal(ProposalKey::Expire(volume), VolumeExpire { volume }.into());
                self.paused_until = retry_at;
            }
        }
        if is_paused {
            self.next = self.next.min(self.paused_until);
        }
    }
}

impl Feature for ExpiryTimer {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<VolumeExpire>();
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Timers {
            self.propose_expiries(cx);
        }
    }

    fn next_wake(&self) -> Time {
        self.next
    }

    fn notice(&mut self, _: &mut Context, notice: &Notice) {
        if let Notice::BecameLeader = notice {
            *self = ExpiryTimer::default();
        }
    }
}

impl Apply for VolumeExpire {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Never(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let volume = self.volume;
        let name = state.live_name(volume)?;
        let expiry = catalog_entry(state, volume).and_then(|entry| entry.expiry);
        if expiry.is_none_or(|expiry| expiry.uptime_ms > state.uptime_ms()) || state.has_frozen(volume) {
            return Err(AdminRefusal::Changed { name });
        }
        check_delete(state, at, volume, None, true, true)?;
        state.log_event(at, EventKind::Catalog(CatalogEvent::Expired { name }));
        VolumeTrash { volume, force: None, with_snapshots: true, allow_clones: true }.apply(state, at)
    }
}
