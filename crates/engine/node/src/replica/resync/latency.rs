//! Measures how much resyncs slow down the guests of this node.
//!
//! Resyncs, which copy data to stale replicas, run in cycles: they copy for a fraction of each cycle, and then pause.
//! The second half of the pause is the *quiet part*. The pacer reports each guest request and completion here, and the
//! node's heartbeats carry the resulting cost to the metadata service, which adjusts the fraction.
//!
//! Latency is measured from a guest's request to its completion, so it includes every drive, link and core on the
//! way. No request is timed individually. By Little's law, the mean latency is the number of requests in flight,
//! integrated over time, divided by the number of completions.
//!
//! The quiet part of each cycle gives the latency without resyncs, under the current workload. A guest that waits for
//! I/O during a fraction *w* of the time would finish its work sooner by *w* × (1 − quiet latency / mean latency).
//! That is its loss. A light guest therefore loses little, even if each of its requests takes much longer.

use super::pacer::Cycles;
use proto::Time;

/// The weight of the past when a cycle is added to it. A change of the workload shows within about three cycles.
const DECAY: f64 = 2.0 / 3.0;
/// The factor by which the reported cost can fall per cycle, which halves it in about 14 cycles. One stall in a quiet
/// part makes resyncs look harmless. If they then got nearly all the time, the pause would become too short for their
/// effects to fade, and the error would persist.
const PEAK_DECAY: f64 = 0.95;
/// The highest cost that lingers, so that one outlier cannot slow resyncs down for long.
const PEAK_MAX: f64 = 150.0;
/// Guests count as idle after this many cycles without a completion. That includes guests whose writes are blocked
/// until a resync ends.
const IDLE_CYCLES: u32 = 3;

/// The requests of a period.
#[derive(Clone, Copy, Default, Debug)]
struct Requests {
    /// The sum of their latencies, in nanoseconds.
    latency: f64,
    completions: f64,
}

/// Sums over one or more cycles. Times are in nanoseconds.
#[derive(Clone, Copy, Default, Debug)]
struct Totals {
    all: Requests,
    quiet: Requests,
    /// The time during which any request was in flight.
    waiting: f64,
    /// The time that the schedule gave to resyncs.
    copying: f64,
}

impl Totals {
    /// Adds a finished cycle, and lowers the weight of the earlier ones.
    fn append(&mut self, cycle: &Totals) {
        let add = |past: &mut f64, new: f64| *past = *past * DECAY + new;
        for (past, new) in [(&mut self.all, cycle.all), (&mut self.quiet, cycle.quiet)] {
            add(&mut past.latency, new.latency);
            add(&mut past.completions, new.completions);
        }
        add(&mut self.waiting, cycle.waiting);
        add(&mut self.copying, cycle.copying);
    }

    /// Returns the time that the guests have lost, in percent of the time for copying.
    fn cost(&self) -> f64 {
        // Without a quiet part the quiet latency is zero, which blames resyncs for all waiting.
        let mean = |requests: Requests| requests.latency / requests.completions.max(1.0);
        let lost = self.waiting * (1.0 - mean(self.quiet) / mean(self.all).max(1.0)).max(0.0);
        100.0 * lost / self.copying.max(1.0)
    }
}

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct GuestLatency {
    in_flight: u32,
    /// The time up to which `current` is complete, or `None` while nothing is measured.
    measured_until: Option<Time>,
    /// When the quiet part of the current cycle starts, and when the cycle ends.
    quiet_start: Time,
    cycle_end: Time,
    current: Totals,
    past: Totals,
    /// The highest recent cost, which decays with each cycle.
    peak_cost: f64,
    /// Counts down the cycles until the guests are idle.
    active_cycles: u32,
}

impl GuestLatency {
    pub fn on_request(&mut self) {
        self.in_flight += 1;
    }

    pub fn on_completion(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
        if let Some(now) = self.measured_until {
            self.current.all.completions += 1.0;
            if now > self.quiet_start {
                self.current.quiet.completions += 1.0;
            }
        }
    }

    /// Accounts for the time up to `now`. It must precede each request and completion. Without `cycles`, the
    /// measurement stops and its results are dropped.
    pub fn advance(&mut self, now: Time, cycles: Option<Cycles>) {
        match (cycles, self.measured_until) {
            (None, None) => {}
            (None, Some(_)) => *self = GuestLatency { in_flight: self.in_flight, ..GuestLatency::default() },
            (Some(cycles), None) => self.start_cycle(now, cycles),
            (Some(cycles), Some(_)) => {
                while self.cycle_end <= now {
                    self.accumulate(self.cycle_end, cycles);
                    self.end_cycle();
                    self.start_cycle(self.cycle_end, cycles);
                }
                self.accumulate(now, cycles);
            }
        }
    }

    fn start_cycle(&mut self, now: Time, cycles: Cycles) {
        self.measured_until = Some(now);
        self.quiet_start = cycles.quiet_start(now);
        self.cycle_end = cycles.next_start(now);
    }

    fn end_cycle(&mut self) {
        let cycle = std::mem::take(&mut self.current);
        self.past.append(&cycle);
        self.peak_cost = (self.peak_cost * PEAK_DECAY).max(self.past.cost().min(PEAK_MAX));
        self.active_cycles =
            if cycle.all.completions > 0.0 { IDLE_CYCLES } else { self.active_cycles.saturating_sub(1) };
    }

    fn accumulate(&mut self, now: Time, cycles: Cycles) {
        let Some(from) = self.measured_until.filter(|from| *from < now) else { return };
        let elapsed = now.since(from).0 as f64;
        let quiet = now.since(from.max(self.quiet_start)).0 as f64;
        self.current.all.latency += f64::from(self.in_flight) * elapsed;
        self.current.quiet.latency += f64::from(self.in_flight) * quiet;
        if self.in_flight > 0 {
            self.current.waiting += elapsed;
        }
        self.current.copying += cycles.fraction() * elapsed;
        self.measured_until = Some(now);
    }

    /// Returns the time that the guests have lost, in percent of the time that resyncs were given. That is the
    /// percentage of their speed that they would lose if resyncs never paused. Returns `None` if they are idle.
    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
    pub fn cost(&self) -> Option<u16> {
        if self.active_cycles == 0 {
            return None;
        }
        Some(self.past.cost().max(self.peak_cost).round() as u16)
    }
}
