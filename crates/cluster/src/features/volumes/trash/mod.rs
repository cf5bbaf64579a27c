//! Purges volumes from the trash when their retention expires. The trash itself is `features/volumes/trash/commands.rs`.
//!
//! Retention is measured in the cluster's uptime (`core/clock/`), so a wrong wall clock cannot shorten it.

mod commands;

use crate::core::branches::rows::Trashed;
use crate::core::calls::ids::ProposalKey;
use crate::core::commands::command::Op;
use crate::service::Service;
use crate::state::MetaState;
use proto::{LogIndex, Span, Time, VolumeId};

/// The delay before a purge that had no effect is proposed again.
const PURGE_RETRY: Span = Span::secs(5);

/// The longest delay between two commands of a sweep.
const SWEEP_INTERVAL: Span = Span::millis(20);

/// Decides when the trash is checked next: after any command, or at `next`.
#[derive(Debug, Default)]
pub(crate) struct TrashTimer {
    seen: LogIndex,
    next: Time,
}

impl TrashTimer {
    pub(crate) fn next_wake(&self) -> Time {
        self.next
    }
}

impl Service {
    /// Proposes purging each volume whose retention has expired and that has no clones, and sweeping erased branches.
    pub(crate) fn maintain_trash(&mut self, state: &MetaState) {
        if self.trash_timer.seen == state.applied() && self.now < self.trash_timer.next {
            return;
        }
        self.trash_timer.seen = state.applied();
        let uptime_ms = self.uptime_ms();
        let next = state.trash().values().map(|t| t.until_uptime_ms).filter(|until| *until > uptime_ms).min();
        self.trash_timer.next = next.map_or(Time::NEVER, |until| self.now + Span::millis(until - uptime_ms));
        let is_retained = |id: VolumeId, t: &Trashed| {
            t.until_uptime_ms > uptime_ms || state.has_frozen(id) || state.is_paused()
        };
        let expired = state.trash().iter().filter(|(id, t)| !is_retained(**id, t)).map(|(id, _)| *id);
        let expired: Vec<VolumeId> = expired.filter(|id| state.clones_of_volume(*id).is_empty()).collect();
        for volume in expired {
            self.propose_internal(ProposalKey::Purge(volume), Op::VolumePurge { volume, early: false });
            self.trash_timer.next = self.trash_timer.next.min(self.now + PURGE_RETRY);
        }
        if let Some((branch, step)) = state.next_unswept() {
            self.propose_internal(ProposalKey::Sweep, Op::Sweep { branch, step });
            self.trash_timer.next = self.trash_timer.next.min(self.now + SWEEP_INTERVAL);
        }
    }
}
