//! Tests of the throttle's rates and of the order of its requests. They call [`Throttle`] directly, and pass in the time.

use super::*;

const VOLUME: VolumeId = VolumeId(1);
const START: Time = Time(1_000_000_000_000);
const MIB: u32 = 1 << 20;

const fn iops(iops: u64) -> Limits {
    Limits { iops, bytes_per_second: 0, burst_ms: 0 }
}

const fn throughput(bytes_per_second: u64) -> Limits {
    Limits { iops: 0, bytes_per_second, burst_ms: 0 }
}

/// The number of the export that is a snapshot.
const SNAPSHOT: u64 = 9;

fn source(export: u64) -> Source {
    Source { volume: VOLUME, export: ExportId(export), is_snapshot: export == SNAPSHOT }
}

/// A throttle with a virtual clock. A request is its export's number and its own.
struct Bench {
    throttle: Throttle<(u64, u64)>,
    now: Time,
    submitted: u64,
}

impl Bench {
    fn new(limits: Limits) -> Bench {
        let mut bench = Bench { throttle: Throttle::default(), now: START, submitted: 0 };
        bench.set(limits);
        bench
    }

    fn set(&mut self, limits: Limits) {
        self.throttle.update(self.now, &LimitsUpdate { complete: false, volumes: vec![(VOLUME, limits)] });
    }

    /// Submits `count` requests, and returns how many of them have started at once.
    fn submit(&mut self, export: u64, count: u64, bytes: u32) -> u64 {
        let mut started = 0;
        for _ in 0..count {
            self.submitted += 1;
            let request = (export, self.submitted);
            started += u64::from(self.throttle.admit(self.now, source(export), bytes, request).is_some());
        }
        started
    }

    fn released(&mut self) -> Vec<(u64, u64)> {
        std::iter::from_fn(|| self.throttle.poll()).collect()
    }

    /// Lets time pass, and returns the requests that have been released.
    fn sleep(&mut self, duration: Span) -> Vec<(u64, u64)> {
        self.now = self.now + duration;
        self.throttle.wake(self.now);
        self.released()
    }

    /// Runs a client that keeps `depth` requests in flight, each of which takes 100 us, while every timer is `late`.
    /// Returns the number of requests that have started.
    fn run(&mut self, duration: Span, depth: u64, bytes: u32, late: Span) -> u64 {
        let end = self.now + duration;
        let mut started = 0;
        let mut running = depth;
        while self.now < end {
            running = self.submit(0, running, bytes);
            let pause = if running > 0 {
                Span::micros(100)
            } else {
                (self.throttle.next_wake() + late).since(self.now)
            };
            running += self.sleep(pause).len() as u64;
            started += running;
        }
        started
    }
}

#[track_caller]
fn assert_close(actual: u64, expected: u64) {
    assert!(actual.abs_diff(expected) * 100 <= expected, "{actual} is not within 1 % of {expected}");
}

#[test]
fn limits_are_reached_at_any_depth_even_with_late_timers() {
    for (depth, late) in
        [(1, Span(0)), (1, Span::millis(20)), (32, Span::millis(4)), (1024, Span::millis(60))]
    {
        assert_close(Bench::new(iops(3000)).run(Span::secs(10), depth, 4096, late), 30_000);
        let requests = Bench::new(throughput(125_000_000)).run(Span::secs(10), depth, MIB, late);
        assert_close(requests * u64::from(MIB), 1_250_000_000);
    }
}

#[test]
fn the_stricter_limit_applies() {
    let limits = Limits { iops: 1000, bytes_per_second: 100 << 20, burst_ms: 0 };
    assert_close(Bench::new(limits).run(Span::secs(10), 16, 4096, Span(0)), 10_000);
    assert_close(Bench::new(limits).run(Span::secs(10), 16, MIB, Span(0)), 1000);
}

#[test]
fn waiting_for_one_bucket_does_not_overfill_the_other() {
    let mut bench = Bench::new(Limits { iops: 100, bytes_per_second: 10 << 20, burst_ms: 0 });
    assert_eq!(bench.submit(0, 500, 512) + bench.submit(0, 100, MIB), 1);
    assert_eq!(bench.sleep(Span::millis(4995)).len(), 499);
    assert_eq!(bench.sleep(Span::secs(1)).len(), 11);
}

#[test]
fn idle_volume_saves_up_at_most_its_burst() {
    for (burst_ms, idle_ms, saved) in
        [(2000, 500, 500), (2000, 60_000, 2000), (0, 60_000, 50), (u64::MAX, 70, 70)]
    {
        let mut bench = Bench::new(Limits { burst_ms, ..iops(1000) });
        bench.sleep(Span::millis(idle_ms));
        assert_eq!(bench.submit(0, 3000, 4096), saved + 1);
        assert_eq!(bench.sleep(Span::millis(100)).len(), 100);
    }
}

#[test]
fn request_larger_than_the_bucket_passes_and_is_paid_for() {
    let mut bench = Bench::new(throughput(1 << 20));
    assert_eq!(bench.submit(0, 2, 32 * MIB), 1);
    assert_eq!(bench.throttle.next_wake(), START + Span::secs(32));
    assert_eq!(bench.sleep(Span::millis(31_999)), []);
    assert_eq!(bench.sleep(Span::millis(1)), [(0, 2)]);
    assert_eq!(bench.throttle.next_wake(), Time::NEVER);
}

#[test]
fn clients_are_served_in_order_and_take_turns_with_snapshots() {
    let mut bench = Bench::new(iops(1000));
    assert_eq!(bench.submit(SNAPSHOT, 100, 4096) + bench.submit(0, 2, 4096) + bench.submit(1, 1, 4096), 1);
    let order: Vec<u64> = bench.sleep(Span::millis(8)).into_iter().map(|(_, number)| number).collect();
    assert_eq!(order, [2, 101, 3, 102, 4, 103, 5, 6]);
    let other = bench.throttle.admit(bench.now, Source { volume: VolumeId(2), ..source(2) }, MIB, (2, 0));
    assert!(other.is_some(), "another volume is not affected");
}

#[test]
fn change_applies_to_held_requests_and_forgets_debts_and_savings() {
    let mut bench = Bench::new(throughput(1 << 20));
    assert_eq!(bench.submit(0, 1, 64 * MIB) + bench.submit(0, 1000, MIB), 1);
    bench.set(Limits { burst_ms: 10_000, ..iops(100) });
    assert_eq!(bench.sleep(Span::secs(1)).len(), 101);
    assert_eq!(bench.sleep(Span::secs(60)).len(), 899);
    bench.set(Limits { burst_ms: 10_000, ..iops(10) });
    assert_eq!(bench.submit(0, 5, 4096), 1);
    bench.set(Limits::default());
    assert_eq!(bench.released(), [(0, 1003), (0, 1004), (0, 1005), (0, 1006)]);
    assert_eq!((bench.submit(0, 5, 4096), bench.throttle.next_wake()), (5, Time::NEVER));
}

#[test]
fn complete_table_keeps_unchanged_buckets_and_lifts_omitted_limits() {
    let mut bench = Bench::new(iops(1));
    bench.submit(0, 3, 4096);
    bench.throttle.update(bench.now, &LimitsUpdate { complete: true, volumes: vec![(VOLUME, iops(1))] });
    assert_eq!(bench.released(), []);
    bench.throttle.update(bench.now, &LimitsUpdate { complete: true, volumes: vec![] });
    assert_eq!(bench.released(), [(0, 2), (0, 3)]);
}

#[test]
fn withdrawn_requests_are_not_charged_and_a_new_export_gets_no_new_tokens() {
    let mut bench = Bench::new(iops(10));
    assert_eq!(bench.submit(0, 2, 4096) + bench.submit(1, 1, 4096) + bench.submit(0, 1, 4096), 1);
    bench.throttle.withdraw(source(0));
    assert_eq!(bench.released(), [(0, 2), (0, 4)]);
    assert_eq!(bench.submit(2, 2, 4096), 0);
    assert_eq!(bench.sleep(Span::millis(200)), [(1, 3), (2, 5)]);
}

#[test]
fn expedited_requests_are_charged_and_cannot_evade_the_limit() {
    let mut bench = Bench::new(iops(10));
    assert_eq!(bench.submit(0, 2, 4096) + bench.submit(1, 1, 4096) + bench.submit(0, 1, 4096), 1);
    bench.throttle.expedite(bench.now, source(1));
    assert_eq!(bench.released(), [(0, 2), (1, 3)], "older requests must not be overtaken");
    bench.submit(1, 150, 4096);
    for expected in [98, 0] {
        bench.throttle.expedite(bench.now, source(1));
        assert_eq!(bench.released().len(), expected);
    }
    assert_eq!(bench.sleep(EXPEDITE_MAX), []);
    assert_eq!(bench.sleep(Span::millis(100)).len(), 1);
}
