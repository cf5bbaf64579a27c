//! Decides when resyncs may copy data (`docs/design/failures.md#pacing`).
//!
//! A *resync* copies data to a stale or new replica, and competes with guests for drives and links. The node that
//! receives the data asks its [`Pacer`] before it starts reads from the *source* replica. metad, the metadata service,
//! sets the schedule.
//!
//! Time is divided into cycles. Resyncs copy at full speed for a fraction of each cycle, and pause for the rest. metad
//! aligns the cycles of all nodes, so in the pause no resync disturbs any drive, link or core of the cluster. The
//! pacer has the latency of this node's guests measured in each part of the cycle. metad derives the fraction from the
//! results of all nodes.
//!
//! metad sends no schedule while it has no leader. The fraction is then fixed while replicas
//! on this node or on a source serve guests, and unlimited otherwise.
//!
//! Whatever the fraction, and however late the node wakes up, resyncs may start reads at least once in each cycle.

use super::latency::GuestLatency;
use proto::control::rebuild::RebuildSchedule;
use proto::{Span, Time};

/// How long a schedule stays in force. metad repeats it much sooner while any chunk is unhealthy.
const SCHEDULE_TTL: Span = Span::secs(30);
/// The cycle and the fraction beside guests, without a schedule.
pub(super) const FALLBACK_CYCLE: Span = Span::millis(500);
const FALLBACK_COPY_PERCENT: u64 = 25;
/// How long guests count as active after a request or a `Busy` reply. A source sends that reply only in response to
/// a read, so it must outlast a pause.
const GUESTS_ACTIVE_FOR: Span = Span::millis(600);
/// The bounds on the length of a cycle. The upper one keeps a pause far below the timeout of an attempt.
const CYCLE_MIN: Span = Span::millis(10);
const CYCLE_MAX: Span = Span::secs(5);

/// An endless series of cycles on this node's clock. All fields are in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cycles {
    length: u64,
    /// The first part of each cycle, in which resyncs copy.
    copying: u64,
    /// The position in the cycle at time zero.
    offset: u64,
}

impl Cycles {
    pub fn new(now: Time, schedule: RebuildSchedule) -> Cycles {
        let length = schedule.cycle.clamp(CYCLE_MIN, CYCLE_MAX).0;
        let copying = length * u64::from(schedule.share_percent.min(100)) / 100;
        // The nodes' clocks differ, so the schedule states how much of the current cycle has elapsed.
        let offset = (schedule.elapsed.0 % length + length - now.0 % length) % length;
        Cycles { length, copying, offset }
    }

    fn position(self, now: Time) -> u64 {
        (now.0 + self.offset) % self.length
    }

    pub fn is_copying(self, now: Time) -> bool {
        self.position(now) < self.copying
    }

    /// Returns when the next cycle starts.
    pub fn next_start(self, now: Time) -> Time {
        now + Span(self.length - self.position(now))
    }

    /// Returns when the *quiet* part of the current cycle starts, which is the second half of the pause. By then the
    /// reads in flight have drained, and so have the guests' requests that waited behind them.
    pub fn quiet_start(self, now: Time) -> Time {
        self.next_start(now) - Span((self.length - self.copying) / 2)
    }

    /// Returns the fraction of the time in which resyncs copy.
    pub fn fraction(self) -> f64 {
        self.copying as f64 / self.length as f64
    }
}

/// The pacer shared by all attempts on a node.
#[derive(Default)]
pub(super) struct Pacer {
    /// metad's schedule, and when it expires.
    schedule: Option<(Cycles, Time)>,
    latency: GuestLatency,
    /// Until when guests count as active on this node's replicas.
    guests_until: Time,
    /// Until when guests count as active on the replicas of a source.
    source_busy_until: Time,
    /// The start of the cycle after the one in which reads were last started.
    resumes_at: Time,
}

impl Pacer {
    pub fn set_schedule(&mut self, now: Time, schedule: RebuildSchedule) {
        // The first call accounts for the time under the old schedule, and the second starts a measurement.
        self.latency.advance(now, self.scheduled(now));
        self.schedule = Some((Cycles::new(now, schedule), now + SCHEDULE_TTL));
        self.latency.advance(now, self.scheduled(now));
    }

    fn scheduled(&self, now: Time) -> Option<Cycles> {
        self.schedule.filter(|(_, expiry)| now < *expiry).map(|(cycles, _)| cycles)
    }

    fn cycles(&self, now: Time) -> Cycles {
        self.scheduled(now).unwrap_or_else(|| {
            let has_guests = now < self.guests_until.max(self.source_busy_until);
            let percent = if has_guests { FALLBACK_COPY_PERCENT } else { 100 };
            Cycles { length: FALLBACK_CYCLE.0, copying: FALLBACK_CYCLE.0 * percent / 100, offset: 0 }
        })
    }

    /// Returns whether reads may start now.
    pub fn may_copy(&self, now: Time) -> bool {
        self.resumes_at <= now || self.cycles(now).is_copying(now)
    }

    pub fn on_reads_started(&mut self, now: Time) {
        self.resumes_at = self.cycles(now).next_start(now);
    }

    /// Returns a time from which [`may_copy`](Self::may_copy) is true. It is in the future during a pause.
    pub fn resumes_at(&self) -> Time {
        self.resumes_at
    }

    pub fn on_guest_request(&mut self, now: Time) {
        self.latency.advance(now, self.scheduled(now));
        self.latency.on_request();
    }

    pub fn on_guest_completion(&mut self, now: Time) {
        self.latency.advance(now, self.scheduled(now));
        self.latency.on_completion();
    }

    /// See [`GuestLatency::cost`].
    pub fn cost(&self, now: Time) -> Option<u16> {
        let mut latency = self.latency;
        latency.advance(now, self.scheduled(now));
        latency.cost()
    }

    /// Records that a local replica has received a request of any node's guest.
    pub fn on_replica_io(&mut self, now: Time) {
        self.guests_until = now + GUESTS_ACTIVE_FOR;
    }

    /// Returns whether the nodes that copy from this one must be notified that its replicas serve guests. With a
    /// schedule, they pause anyway.
    pub fn must_report_busy(&self, now: Time) -> bool {
        now < self.guests_until && self.scheduled(now).is_none()
    }

    pub fn on_source_busy(&mut self, now: Time) {
        self.source_busy_until = now + GUESTS_ACTIVE_FOR;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::ZERO + Span::millis(millis)
    }

    fn schedule(share_percent: u8, elapsed_millis: u64) -> RebuildSchedule {
        RebuildSchedule { cycle: Span::millis(400), share_percent, elapsed: Span::millis(elapsed_millis) }
    }

    /// Copies whenever the pacer allows it, and returns the milliseconds of `range` in which it did.
    fn copy(pacer: &mut Pacer, range: std::ops::Range<u64>) -> Vec<u64> {
        let mut try_at = |now| pacer.may_copy(now).then(|| pacer.on_reads_started(now)).is_some();
        range.filter(|&millis| try_at(at(millis))).collect()
    }

    #[test]
    fn nodes_with_different_clocks_copy_at_the_same_time() {
        for (clock, delay) in [(1_000, 0), (77_777, 130)] {
            let mut pacer = Pacer::default();
            pacer.set_schedule(at(clock + delay), schedule(25, delay));
            let copied = copy(&mut pacer, clock + 400..clock + 1200);
            assert_eq!(copied, Vec::from_iter((400..500).chain(800..900).map(|millis| clock + millis)));
            assert_eq!(pacer.resumes_at(), at(clock + 1200));
        }
    }

    #[test]
    fn every_cycle_makes_progress_even_with_a_useless_schedule() {
        let mut pacer = Pacer::default();
        pacer.set_schedule(at(0), schedule(0, 0));
        assert_eq!(copy(&mut pacer, 250..1000), [250, 400, 800]);
        pacer.set_schedule(at(1200), RebuildSchedule { cycle: Span(0), ..schedule(0, 0) });
        assert_eq!(copy(&mut pacer, 1200..1220), [1200, 1210]);
    }

    #[test]
    fn without_a_schedule_guests_get_a_fixed_share() {
        let mut pacer = Pacer::default();
        pacer.set_schedule(at(0), schedule(100, 0));
        pacer.on_replica_io(at(0));
        assert!(!pacer.must_report_busy(at(0)));
        assert_eq!(copy(&mut pacer, 0..500).len(), 500, "the schedule overrides the fallback");

        let expired = SCHEDULE_TTL.as_millis();
        pacer.on_replica_io(at(expired));
        assert!(pacer.must_report_busy(at(expired)));
        assert_eq!(copy(&mut pacer, expired..expired + 500).len(), 125);
        assert_eq!(copy(&mut pacer, expired + 1000..expired + 1500).len(), 500, "the guests have stopped");
    }

    /// Runs a guest for ten cycles with a fraction of 25 %. It has one request at a time, and waits for `think` µs after
    /// each. Returns the reported cost.
    fn cost_of(think: u64, latency_when_copying: u64, latency_in_pause: u64) -> Option<u16> {
        let mut pacer = Pacer::default();
        let mut now = at(1000);
        pacer.set_schedule(now, schedule(25, 0));
        while now < at(5000) {
            let is_copying = pacer.cycles(now).is_copying(now);
            pacer.on_guest_request(now);
            now = now + Span::micros(if is_copying { latency_when_copying } else { latency_in_pause });
            pacer.on_guest_completion(now);
            now = now + Span::micros(think);
        }
        assert_eq!(pacer.cost(at(9000)), None, "an idle guest does not count");
        pacer.cost(now)
    }

    #[test]
    fn the_cost_is_the_speed_that_a_guest_loses_while_resyncs_copy() {
        for (think, when_copying, in_pause, expected) in [
            (0, 200, 200, 0),
            (0, 100, 200, 0),
            (0, 400, 200, 50),
            (0, 2000, 200, 90),
            // The same latencies cost a light guest little: 12 instead of 10.2 ms per request.
            (10_000, 2000, 200, 15),
        ] {
            let cost = cost_of(think, when_copying, in_pause).unwrap();
            assert!(cost.abs_diff(expected) <= 3, "{cost} instead of {expected}");
        }
    }

    #[test]
    fn a_stall_in_the_pause_does_not_make_resyncs_look_harmless() {
        let mut pacer = Pacer::default();
        let mut now = at(0);
        pacer.set_schedule(now, schedule(25, 0));
        while now < at(4800) {
            let is_stalled = (at(4200)..at(4400)).contains(&now) || now >= at(4600);
            let micros = if pacer.cycles(now).is_copying(now) { 2000 } else { 200 };
            pacer.on_guest_request(now);
            now = now + Span::micros(if is_stalled { 50_000 } else { micros });
            pacer.on_guest_completion(now);
        }
        let cost = pacer.cost(now).unwrap();
        assert!(cost >= 80, "the cost has fallen from 90 to {cost}");
    }

    #[test]
    fn without_a_pause_all_waiting_is_blamed_on_resyncs() {
        let mut pacer = Pacer::default();
        pacer.set_schedule(at(0), schedule(100, 0));
        for millis in (0..2000).step_by(10) {
            pacer.on_guest_request(at(millis));
            pacer.on_guest_completion(at(millis + 4));
        }
        assert_eq!(pacer.cost(at(2000)), Some(40));
    }

    #[test]
    fn a_guest_that_waits_for_the_resync_does_not_slow_it_down() {
        let mut pacer = Pacer::default();
        pacer.on_guest_request(at(0));
        pacer.set_schedule(at(1000), schedule(25, 0));
        assert_eq!(pacer.cost(at(5000)), None);
    }
}
