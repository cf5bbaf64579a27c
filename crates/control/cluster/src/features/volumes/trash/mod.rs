//! Purges volumes from the trash when their retention expires. The trash itself is `features/volumes/trash/commands.rs`.
//!
//! Retention is measured in the cluster's uptime (`core/clock/`), so a wrong wall clock cannot shorten it.

pub(super) mod calls;
pub(super) mod commands;

use crate::core::calls::ids::ProposalKey;
use crate::registry::Context;
use crate::stored::{Sweep, Trashed, VolumePurge};
use proto::{LogIndex, Span, Time, VolumeId};
use std::cell::LazyCell;

/// The delay before a purge that had no effect is proposed again.
const PURGE_RETRY: Span = Span::secs(5);

/// The longest delay between two commands of a sweep.
const SWEEP_INTERVAL: Span = Span::millis(20);

/// Decides when the trash is checked next: after any command, or at `next`.
#[derive(Debug, Default)]
pub(super) struct TrashTimer {
    seen: LogIndex,
    next: Time,
}

impl TrashTimer {
    pub fn next_wake(&self) -> Time {
        self.next
    }

    /// Proposes purging each volume whose retention has expired and that has no clones, and sweeping erased branches.
    pub fn maintain(&mut self, cx: &mut Context) {
        let state = cx.state;
        if self.seen == state.applied() && cx.core.now < self.next {
            return;
        }
        self.seen = state.applied();
        let uptime_ms = cx.core.uptime_ms();
        let next = state.trash().values().map(|t| t.until_uptime_ms).filter(|until| *until > uptime_ms).min();
        self.next = next.map_or(Time::NEVER, |until| cx.core.now + Span::millis(until - uptime_ms));
        let is_retained = |id: VolumeId, t: &Trashed| {
            t.until_uptime_ms > uptime_ms || state.has_frozen(id) || state.is_paused()
        };
        let expired = state.trash().iter().filter(|(id, t)| !is_retained(**id, t)).map(|(id, _)| *id);
        let expired: Vec<VolumeId> = expired.filter(|id| state.clones_of_volume(*id).is_empty()).collect();
        let sources = LazyCell::new(|| state.restore_sources());
        for volume in expired.into_iter().filter(|id| !sources.contains(id)) {
            cx.core.propose_internal(ProposalKey::Purge(volume), VolumePurge { volume, early: false }.into());
            self.next = self.next.min(cx.core.now + PURGE_RETRY);
        }
        if let Some((branch, step)) = state.next_unswept() {
            cx.core.propose_internal(ProposalKey::Sweep, Sweep { branch, step }.into());
            self.next = self.next.min(cx.core.now + SWEEP_INTERVAL);
        }
    }
}
