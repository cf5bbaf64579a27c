//! Moves volumes to the trash when their `expires_after` has passed.

use super::resolve::expiries;
use crate::core::calls::ids::ProposalKey;
use crate::features::volumes;
use crate::registry::Context;
use crate::stored::VolumeExpire;
use proto::{LogIndex, Span, Time};

/// How often an expired volume that is still in use is examined again.
const EXPIRY_RETRY: Span = Span::secs(5);

/// Decides when the expiries are checked next: after any command, or at `next`.
#[derive(Debug, Default)]
pub(super) struct ExpiryTimer {
    seen: LogIndex,
    next: Time,
    /// No expiry is proposed before this time, so that a refused one is not repeated at once.
    paused_until: Time,
}

impl ExpiryTimer {
    pub fn next_wake(&self) -> Time {
        self.next
    }

    /// Proposes moving each expired volume to the trash, unless it is in use, is held or has a protected snapshot.
    pub fn maintain(&mut self, cx: &mut Context) {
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
            if is_due && volumes::check_delete(state, at, volume, None, true, true).is_ok() {
                cx.core.propose_internal(ProposalKey::Expire(volume), VolumeExpire { volume }.into());
                self.paused_until = retry_at;
            }
        }
        if is_paused {
            self.next = self.next.min(self.paused_until);
        }
    }
}
