//! Marks drives as slow from the flush latencies in the heartbeats, and warns of the volumes that they slow down.
//!
//! The leader's failure detector calls [`Core::check_speeds`]. A drive is *slow* if its flushes take much
//! longer than those of the other drives in its pool (`placement/pools/speed.rs`). The *mark* is replicated,
//! and makes volumes with the property `latency=low` avoid the drive. A large drive is divided into *slices*,
//! which different threads (*shards*) of its node serve.

use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::DriveSlowSet;
use errors::health_codes;
use proto::text::{abbreviate, count};
use proto::{DriveId, Span};
use schema::v1::{Health, HealthCheck};

const CHECK_INTERVAL: Span = Span::secs(2);
/// A mark removes load, which can make the drive look fast. It therefore stays this long, and twice as long each time.
const MARK_MIN: Span = Span::secs(3600);
const MARK_MAX: Span = Span::secs(7 * 86_400);

impl Core {
    /// Returns the flush latency of a whole drive. Its fastest slice counts, because a busy shard inflates the others.
    pub(crate) fn flush_latency(&self, state: &MetaState, drive: DriveId) -> Option<Span> {
        let heartbeat = self.liveness.current(
            self.now,
            state.settings().node_dead(),
            state.drives().get(&drive)?.node,
        )?;
        state.slices_of(drive).filter_map(|slice| heartbeat.flush_latencies.get(&slice).copied()).min()
    }

    /// Corrects the marks. A new leader first waits for all nodes, so that it compares whole pools.
    pub(super) fn check_speeds(&mut self, state: &MetaState) {
        if self.now < self.liveness.next_speed_check || !self.has_listened_full_period(state) {
            return;
        }
        self.liveness.next_speed_check = self.now + CHECK_INTERVAL;
        let misjudged = state.misjudged_drives(|drive| self.flush_latency(state, drive));
        for drive in misjudged {
            let (at, hold) = self.liveness.slow_marks.entry(drive).or_insert((self.now, Span(0)));
            let is_marked = state.is_slow(drive);
            let is_within_hold = self.now.since(*at) < *hold;
            if is_marked && is_within_hold {
                continue;
            }
            // An unmarked drive within its hold only needs the proposal repeated, so its hold does not double
            // again.
            if !is_marked && !is_within_hold {
                *at = self.now;
                *hold = Span(2 * hold.0).clamp(MARK_MIN, MARK_MAX);
            }
            let op = DriveSlowSet { drive, slow: !is_marked };
            self.propose_internal(ProposalKey::Drive(drive), op.into());
        }
    }
}

/// Warns of volumes with `latency=low` that have replicas on slow drives.
pub(crate) fn slow_drive_check(state: &MetaState) -> Option<HealthCheck> {
    let names = Vec::from_iter(state.slowed_branches().into_iter().map(|branch| state.branch_name(branch)));
    if names.is_empty() {
        return None;
    }
    Some(HealthCheck {
        health: Health::Warn.into(),
        code: health_codes::VOLUME_ON_SLOW_DRIVE.into(),
        action: "run blockctl cluster balance; if the copies stay, add fast drives to their pool".into(),
        text: format!(
            "{} with latency=low on slow drives: {}",
            count(names.len(), "volume"),
            abbreviate(&names)
        ),
        ..Default::default()
    })
}
