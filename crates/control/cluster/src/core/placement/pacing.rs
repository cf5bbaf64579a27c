//! Decides on the leader for how much of the time resyncs may copy data, so that a rebuild does not slow down
//! guests more than the administrator allows (`docs/design/failures.md#pacing`).
//!
//! All resyncs copy in the same part of a short cycle, and pause for the rest. The percentage in which they
//! copy is the *duty cycle*, which the message to the nodes calls `share_percent`. Each node compares its
//! guests' latency in the pause with that in the whole cycle, and reports the *cost*: the percentage of their
//! speed that they would lose if resyncs never paused. The loss is proportional to the duty cycle, so the
//! duty cycle that the setting `rebuild_pace` allows follows from the highest cost by division.
//!
//! Heartbeats drive everything here, and nothing is sent while all chunks are healthy. No safety rule depends on it.

use crate::core::leader::Core;
use crate::state::MetaState;
use proto::control::WatchUpdate;
use proto::control::rebuild::RebuildSchedule;
use proto::{NodeId, Span, Time};
use schema::v1::RebuildPace;
use std::collections::BTreeMap;

/// Long enough to fill and drain the queues of a slow network many times. It does not divide a second, so that the
/// periodic work of a guest does not always fall into the same part of the cycle.
const CYCLE: Span = Span::millis(470);
/// While there are guests, a pause must remain in which their undisturbed latency can be measured.
const DUTY_WITH_GUESTS_MAX: u8 = 90;
/// A cost is forgotten if its node has not repeated it for this long.
const COST_TTL: Span = Span::secs(3);
/// An unchanged schedule is repeated, because clocks drift and nodes let it expire.
const REPEAT_INTERVAL: Span = Span::secs(5);

/// Returns the percentage of their speed that guests may lose, and the duty cycle that resyncs get regardless.
fn loss_and_floor(pace: RebuildPace) -> (u32, u8) {
    match pace {
        RebuildPace::Gentle => (10, 5),
        RebuildPace::Balanced | RebuildPace::Unspecified => (27, 20),
        RebuildPace::Urgent => (60, 50),
    }
}

/// Returns the duty cycle in percent. `cost` is `None` if no guest is active.
fn duty_percent(pace: RebuildPace, cost: Option<u16>) -> u8 {
    let Some(cost) = cost else { return 100 };
    let (loss, floor) = loss_and_floor(pace);
    let duty = 100 * loss / u32::from(cost.max(1));
    u8::try_from(duty).unwrap_or(u8::MAX).clamp(floor, DUTY_WITH_GUESTS_MAX)
}

#[derive(Debug, Default)]
pub(crate) struct Pacing {
    /// The cost that each node with active guests has reported, and when.
    costs: BTreeMap<NodeId, (u16, Time)>,
    /// The highest of the costs, and when it is next determined.
    highest: Option<u16>,
    next_update: Time,
    /// The duty cycle that was last sent to each node, and when.
    sent: BTreeMap<NodeId, (u8, Time)>,
}

impl Pacing {
    /// Stores a node's cost. Once per cycle, also determines the highest one and lets old entries expire.
    fn record(&mut self, now: Time, node: NodeId, cost: Option<u16>) {
        match cost {
            Some(cost) => self.costs.insert(node, (cost, now)),
            None => self.costs.remove(&node),
        };
        if self.next_update <= now {
            self.next_update = now + CYCLE;
            self.costs.retain(|_, (_, at)| now < *at + COST_TTL);
            self.sent.retain(|_, (_, at)| now < *at + REPEAT_INTERVAL);
            self.highest = self.costs.values().map(|(cost, _)| *cost).max();
        }
    }

    /// Returns the current duty cycle in percent.
    fn duty_percent(&self, pace: RebuildPace) -> u8 {
        duty_percent(pace, self.highest)
    }

    /// Returns the schedule and notes it as sent, unless the node has received the same one recently.
    fn schedule_for(&mut self, now: Time, node: NodeId, pace: RebuildPace) -> Option<RebuildSchedule> {
        let duty = self.duty_percent(pace);
        if self.sent.get(&node).is_some_and(|(sent, _)| *sent == duty) {
            return None;
        }
        self.sent.insert(node, (duty, now));
        Some(RebuildSchedule { cycle: CYCLE, share_percent: duty, elapsed: Span(now.0 % CYCLE.0) })
    }

    /// Sends the schedule again with the node's next heartbeat, because it has opened a new watch stream.
    pub(crate) fn resend_to(&mut self, node: NodeId) {
        self.sent.remove(&node);
    }
}

impl Core {
    /// Returns the percentage of the time in which resyncs copy.
    pub(crate) fn rebuild_share_percent(&self, state: &MetaState) -> u8 {
        self.pacing.duty_percent(state.settings().rebuild_pace())
    }

    /// Records the cost in a node's heartbeat, and sends the schedule to the node if it needs one.
    pub(crate) fn pace_rebuilds(&mut self, state: &MetaState, node: NodeId, cost: Option<u16>) {
        self.pacing.record(self.now, node, cost);
        if state.index().unhealthy.is_empty() {
            return;
        }
        if let Some(schedule) = self.pacing.schedule_for(self.now, node, state.settings().rebuild_pace()) {
            self.notify(node, WatchUpdate::RebuildSchedule(schedule));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use schema::v1::RebuildPace::{Balanced, Gentle, Urgent};

    fn at(millis: u64) -> Time {
        Time::ZERO + Span::millis(millis)
    }

    #[test]
    fn the_duty_cycle_follows_the_cost_between_a_floor_and_a_ceiling() {
        let duties = |cost| [Gentle, Balanced, Urgent].map(|pace| duty_percent(pace, cost));
        assert_eq!(duties(None), [100, 100, 100]);
        assert_eq!(duties(Some(0)), [90, 90, 90]);
        assert_eq!(duties(Some(20)), [50, 90, 90]);
        assert_eq!(duties(Some(100)), [10, 27, 60]);
        assert_eq!(duties(Some(u16::MAX)), [5, 20, 50]);
    }

    #[test]
    fn the_most_affected_node_decides_until_its_guests_stop_or_it_falls_silent() {
        let mut pacing = Pacing::default();
        pacing.record(at(0), NodeId(1), Some(100));
        pacing.record(at(100), NodeId(2), Some(50));
        pacing.record(at(500), NodeId(3), None);
        assert_eq!(pacing.duty_percent(Gentle), 10);
        pacing.record(at(1000), NodeId(1), None);
        assert_eq!(pacing.duty_percent(Gentle), 20);
        pacing.record(at(100) + COST_TTL, NodeId(3), None);
        assert_eq!(pacing.duty_percent(Gentle), 100);
    }

    #[test]
    fn a_schedule_is_sent_when_it_changes_and_repeated_rarely() {
        let mut pacing = Pacing::default();
        let node = NodeId(1);
        let mut heartbeat = |now, pace| {
            pacing.record(now, node, Some(100));
            pacing.schedule_for(now, node, pace).map(|schedule| (schedule.share_percent, schedule.elapsed))
        };
        assert_eq!(heartbeat(at(500), Gentle), Some((10, Span::millis(30))));
        assert_eq!(heartbeat(at(1000), Gentle), None);
        assert_eq!(heartbeat(at(1500), Urgent), Some((60, Span::millis(90))));
        assert!(heartbeat(at(1500) + REPEAT_INTERVAL, Urgent).is_some());
    }
}
