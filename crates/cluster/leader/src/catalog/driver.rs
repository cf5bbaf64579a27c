//! Moves expired volumes to the trash.

use crate::ids::ProposalKey;
use crate::service::Service;
use meta::MetaState;
use meta::catalog::CatalogOp;
use meta::command::Op;
use proto::{Span, Time};

/// How often an expired volume that is still in use is examined again.
const EXPIRY_RETRY: Span = Span::secs(5);

impl Service {
    /// Proposes moving each expired volume to the trash, unless it is in use, is held or has a protected snapshot.
    pub(crate) fn maintain_expiries(&mut self, state: &MetaState) {
        if self.expiries.seen == state.applied() && self.now < self.expiries.next {
            return;
        }
        let now = self.now;
        let uptime_ms = self.uptime_ms();
        let at = self.stamp_ms();
        let is_paused = now < self.expiries.paused_until;
        let retry_at = now + EXPIRY_RETRY;
        self.expiries.seen = state.applied();
        self.expiries.next = Time::NEVER;
        for (volume, deadline) in
            state.expiries().filter(|(id, _)| state.hold(*id).is_none() && !state.is_paused())
        {
            let remaining = deadline.saturating_sub(uptime_ms);
            let check_at = if remaining > 0 { now + Span::millis(remaining) } else { retry_at };
            self.expiries.next = self.expiries.next.min(check_at);
            let is_due = remaining == 0 && !is_paused && self.has_listened_full_period(state);
            if is_due && state.check_delete(at, volume, None, true, true).is_ok() {
                self.propose_internal(ProposalKey::Expire(volume), Op::Catalog(CatalogOp::Expire { volume }));
                self.expiries.paused_until = retry_at;
            }
        }
        if is_paused {
            self.expiries.next = self.expiries.next.min(self.expiries.paused_until);
        }
    }
}
