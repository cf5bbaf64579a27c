//! Flap damping and the detection of mass failures.
//!
//! Each failure of a node pauses guest I/O. A node that fails repeatedly is therefore *held down*: it must
//! stay reachable for an increasing time before it is marked up and given work again.
//!
//! When more than a third of the nodes are down, the cause is assumed to be external, such as power or a
//! switch. Such a *mass failure* does not count as a flap, and no replicas are rebuilt during it. When it
//! ends, the nodes that are still down get the full `down_out` interval to return.
//!
//! The failure detector, the planner of rebuilds and the commands of nodes use these queries. `down_out` is
//! the setting after which the replicas on a node that is down are rebuilt elsewhere. An *uptime* counts the
//! time for which metad has run, so that a change of the date does not affect it.

use crate::state::MetaState;
use proto::{NodeId, Span};

/// A node's flap count resets after it has been up for this long.
const STABLE_AFTER_MS: u64 = 600_000;
/// The number of consecutive failures without a hold-down, which allows for a restart or two.
const FREE_FLAPS: u8 = 2;
/// The first hold-down time. It doubles with each further failure.
const HOLD_DOWN_BASE: Span = Span::secs(5);
const HOLD_DOWN_MAX: Span = Span::secs(60);

/// Returns how long a node must be continuously reachable before it is marked up.
pub fn hold_down(flap_count: u8) -> Span {
    match flap_count.checked_sub(FREE_FLAPS + 1) {
        None => Span(0),
        Some(n) => Span((HOLD_DOWN_BASE.0 << n.min(8)).min(HOLD_DOWN_MAX.0)),
    }
}

impl MetaState {
    /// Returns whether more than a third of the nodes are down. Nodes that have never run are not counted.
    pub fn is_mass_failure(&self) -> bool {
        let known = || self.nodes.values().filter(|n| n.process.0 > 0);
        known().filter(|n| n.down.is_some()).count() * 3 > known().count()
    }

    /// Records the end of a mass failure. `before` is whether there was one before the nodes changed.
    pub(crate) fn note_mass_failure_end(&mut self, before: bool) {
        if before && !self.is_mass_failure() {
            self.header.mass_failure_ended_uptime_ms = self.uptime_ms();
        }
    }

    /// Returns when the `down_out` interval starts for a node or drive that went down at `since`. Both
    /// are uptimes.
    pub fn down_out_start(&self, since: u64) -> u64 {
        since.max(self.header.mass_failure_ended_uptime_ms)
    }

    /// Returns how many times in a row the node has gone down, including the current outage unless it is
    /// planned maintenance.
    pub fn flap_count(&self, id: NodeId) -> u8 {
        let Some(node) = self.nodes.get(&id) else { return 0 };
        let stored = u8::try_from(node.flap_count).unwrap_or(u8::MAX);
        if node.down.is_none() {
            return stored;
        }

        let since = node.down_uptime_ms;
        let was_stable = since.saturating_sub(node.up_uptime_ms) >= STABLE_AFTER_MS;
        let before = if was_stable { 0 } else { stored };

        // The outage is not the node's fault in a mass failure, before its first start, or during
        // maintenance.
        let in_mass_failure = self.is_mass_failure() || self.header.mass_failure_ended_uptime_ms >= since;
        if in_mass_failure || node.process.0 == 0 || node.maintenance_ms.is_some() {
            before
        } else {
            before.saturating_add(1)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_down_doubles_up_to_a_minute() {
        let secs: Vec<u64> = (0..=9).map(|n| hold_down(n).as_millis() / 1000).collect();
        assert_eq!(secs, [0, 0, 0, 5, 10, 20, 40, 60, 60, 60]);
        assert_eq!(hold_down(u8::MAX), HOLD_DOWN_MAX);
    }
}
