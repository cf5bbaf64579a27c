//! The attempts that the scheduler makes. The tests drive a bare `Core` and `MetaState`, and play the actions.

use super::hourly;
use crate::core::leader::Core;
use crate::core::schedules::action::{Run, WHOLE_CLUSTER};
use crate::stored::PolicyRun;
use crate::{AdminRefusal, MetaState, Response};
use proto::{LogIndex, NodeId, ScheduleId, Span};
use schedule::calendar::{HOUR, MINUTE};
use schema::rows::ScheduleRow;

const A: ScheduleId = ScheduleId(1);
const B: ScheduleId = ScheduleId(2);

/// A leader without nodes, which therefore trusts its clock.
#[derive(Default)]
struct Bench {
    state: MetaState,
    core: Core,
}

impl Bench {
    /// Attaches the schedules to the whole cluster, and sets the clock to their first slot.
    fn new(rows: impl IntoIterator<Item = ScheduleRow>) -> Bench {
        let mut bench = Bench::default();
        for row in rows {
            let id = bench.state.put_schedule(row);
            bench.state.attach_schedule(0, id, WHOLE_CLUSTER);
        }
        bench.core.wall_ms = HOUR;
        bench
    }

    /// Lets `ms` pass, and returns the schedules and the slots that are then attempted.
    fn after(&mut self, ms: u64, outcome: fn(ScheduleId) -> Run) -> Vec<(ScheduleId, u64)> {
        self.core.now = self.core.now + Span::millis(ms);
        self.core.wall_ms += ms;
        let mut attempts = Vec::new();
        self.core.maintain_schedules(&self.state, &mut |_, _, slot| {
            attempts.push((slot.schedule, slot.slot_ms));
            outcome(slot.schedule)
        });
        assert!(self.core.scheduler.next_wake() > self.core.now, "the leader would never sleep");
        attempts
    }
}

fn done(_: ScheduleId) -> Run {
    Run::Done
}

fn wait(ms: u64) -> Run {
    Run::Wait { retry: Span::millis(ms), reason: None }
}

#[test]
fn a_retry_delay_applies_only_to_its_own_schedule_and_slot() {
    let mut bench = Bench::new([hourly("a"), hourly("b")]);
    let outcome = |id: ScheduleId| wait(if id == A { 20 } else { 5 * HOUR });
    assert_eq!(bench.after(0, outcome), [(A, HOUR), (B, HOUR)]);
    assert_eq!(bench.core.scheduler.next_wake(), bench.core.now + Span::millis(20));
    assert!(bench.after(19, outcome).is_empty());
    assert_eq!(bench.after(1, outcome), [(A, HOUR)]);
    assert_eq!(bench.after(2 * MINUTE, outcome), [(A, HOUR)], "the delay outlasts a check");
    assert_eq!(bench.after(2 * HOUR, outcome), [(A, 3 * HOUR), (B, 3 * HOUR)]);
}

#[test]
fn a_slot_that_is_done_is_repeated_only_by_a_new_leader_or_a_clock_that_went_back() {
    let mut bench = Bench::new([hourly("a")]);
    assert_eq!(bench.after(HOUR, done), [(A, 2 * HOUR)]);
    assert!(bench.after(2 * MINUTE, done).is_empty());
    bench.core.take_over(&bench.state);
    assert_eq!(bench.after(0, done), [(A, 2 * HOUR)]);
    for wall_ms in [HOUR, 2 * HOUR] {
        bench.core.wall_ms = wall_ms;
        assert_eq!(bench.after(0, done), [(A, wall_ms)]);
    }
}

#[test]
fn a_slot_waits_for_its_command_and_reports_the_refusal() {
    let mut bench = Bench::new([hourly("a")]);
    let propose = |policy: ScheduleId| {
        let run = PolicyRun { policy, items: Vec::new(), slot_ms: HOUR, local_ms: None };
        Run::Propose { op: run.into(), retry: Span::millis(100) }
    };
    assert_eq!(bench.after(0, propose), [(A, HOUR)]);
    assert!(bench.after(1000, propose).is_empty(), "the command is in flight");

    let proposal = bench.core.latest_proposal();
    bench.core.applied(&bench.state, proposal, Response::Admin(Err(AdminRefusal::NoCluster)));
    let reason = bench.core.late_reason(&bench.state, (WHOLE_CLUSTER, A));
    assert_eq!(reason, Some(AdminRefusal::NoCluster.failure().summary()));
    assert_eq!(bench.after(100, propose), [(A, HOUR)]);

    bench.state.skip_entry(LogIndex(1));
    bench.state.claim_slot(A, WHOLE_CLUSTER, HOUR);
    let proposal = bench.core.latest_proposal();
    bench.core.applied(&bench.state, proposal, Response::Internal(true));
    assert!(bench.after(100, propose).is_empty(), "the slot is claimed");
}

#[test]
fn a_slot_waits_until_the_clock_is_trusted() {
    let mut bench = Bench::new([hourly("a")]);
    bench.core.clocks.record(bench.core.now, HOUR, NodeId(1), 0);
    assert!(bench.after(0, done).is_empty());
    assert!(bench.core.late_reason(&bench.state, (WHOLE_CLUSTER, A)).unwrap().contains("clock"));
    bench.core.clocks.record(bench.core.now, HOUR, NodeId(1), HOUR);
    assert_eq!(bench.after(100, done), [(A, HOUR)]);
}

#[test]
fn jitter_spreads_the_schedules_of_the_whole_cluster() {
    let mut bench = Bench::new(["a", "b"].map(|name| ScheduleRow { jitter_ms: HOUR / 2, ..hourly(name) }));
    let counts = (0..1800).map(|_| bench.after(1000, done).len());
    assert_eq!(Vec::from_iter(counts.filter(|count| *count > 0)), [1, 1]);
}
