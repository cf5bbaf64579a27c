//! Benchmarks at the design size of 100,000 volumes and 16 million chunks. They do not run by default:
//!
//! ```text
//! cargo test --release -p meta --test all scale -- --ignored --nocapture
//! ```
//!
//! Times are the CPU time of the thread. `SCALE=n` divides the number of volumes by `n` (default 20). The
//! printed figures are not extrapolated.
#![expect(
    clippy::disallowed_methods,
    reason = "the benchmarks read their settings and measurements from the host"
)]

use crate::common::{World, created_op, drive_of};
use meta::placement::{Candidate, Placer};
use meta::{Class, Command, MetaState, Op, Service, ServiceEvent};
use proto::control::{MetaResponse, SessionKind};
use proto::{BranchId, Geometry, LogIndex, NodeId, Time};
use std::time::Duration;

const NODES: u32 = 100;

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|l| l.starts_with("VmRSS")).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|n| n.parse().ok()).unwrap_or(0)
}

fn placer() -> Placer {
    let candidate =
        |n| Candidate { drive: drive_of(n), node: NodeId(n), zone: String::new(), free: 1 << 40, load: 0 };
    Placer::new((1..=NODES).map(candidate).collect())
}

/// Returns the CPU time of this thread, which does not depend on other load on the machine.
fn cpu() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(text.split_whitespace().next().and_then(|n| n.parse().ok()).unwrap_or(0))
}

/// Applies commands and measures them, without the consistency checks of [`World`].
struct Bench {
    state: MetaState,
    index: u64,
    /// Total size of the rows written, in bytes.
    changes: usize,
    /// CPU time of each command.
    spent: Vec<Duration>,
}

impl Bench {
    fn apply(&mut self, op: Op) -> meta::Response {
        self.index += 1;
        let command = Command { at_ms: 1, uptime_ms: 0, request: None, caller: None, op };
        let start = cpu();
        let outcome = self.state.apply(LogIndex(self.index), &command);
        self.spent.push(cpu() - start);
        self.changes +=
            outcome.changes.iter().map(|c| c.value.as_ref().map_or(0, |v| v.len())).sum::<usize>();
        outcome.response
    }

    /// Creates a volume with all the commands that this takes, from `VolumeCreate` to the final detach.
    fn volume(&mut self, name: String, placer: &mut Placer, geometry: Geometry) {
        let plan = placer.plan(3, geometry.chunks(), 1 << geometry.chunk_shift, None).expect("enough nodes");
        self.apply(Op::VolumeCreate { name, geometry, class: Class::default(), plan });
        let branch = BranchId(self.state.header().last_branch);
        let epoch = self.state.branches()[&branch].epoch;
        self.apply(Op::Assign { branch, epoch, node: Some(NodeId(1)) });
        let attach = crate::common::attach_op(branch, 1, SessionKind::Maintenance);
        let meta::Response::Node(MetaResponse::Attached(a)) = self.apply(attach) else {
            panic!("not attached")
        };
        let placement = a.placement.expect("a new volume has a pending placement");
        self.apply(created_op(branch, a.epoch, placement));
        self.apply(Op::Assign { branch, epoch: a.epoch, node: None });
        self.apply(Op::Detach { branch, epoch: a.epoch, clean: true });
    }
}

#[test]
#[ignore = "benchmark; needs an optimized build"]
fn a_volume_of_16_tib_is_created_in_time() {
    let world = World::with_nodes(NODES);
    let mut b = Bench { state: world.state, index: world.index, changes: 0, spent: vec![] };
    let geometry = Geometry { size: 16 << 40, chunk_shift: 28 };
    let start = cpu();
    b.volume("big".into(), &mut placer(), geometry);
    let took = cpu() - start;
    println!(
        "16 TiB, {} chunks: {took:?} for plan and all commands, {} KiB of rows",
        geometry.chunks(),
        b.changes >> 10
    );
    println!("create, assign, attach, created, unassign, detach: {:?}", b.spent);
    assert!(took.as_secs_f64() < 2.5, "metad may use half of the 5 s budget; the drives need the rest");
}

#[test]
#[ignore = "benchmark; needs an optimized build"]
fn memory_and_time_at_the_design_size() {
    let scale: u32 = std::env::var("SCALE").ok().and_then(|s| s.parse().ok()).unwrap_or(20);
    let volumes = 100_000 / scale;
    let world = World::with_nodes(NODES);
    let mut b = Bench { state: world.state, index: world.index, changes: 0, spent: vec![] };
    let mut placer = placer();
    let geometry = Geometry { size: 40 << 30, chunk_shift: 28 };
    let (before, start) = (resident_kib(), cpu());
    for v in 0..volumes {
        b.volume(format!("volume-{v}"), &mut placer, geometry);
    }
    let chunks = u64::from(volumes) * u64::from(geometry.chunks());
    let took = cpu() - start;
    println!("{volumes} volumes, {chunks} chunks: {took:?}, {:?} per volume", took / volumes);
    let kib = resident_kib().saturating_sub(before);
    println!("memory: {} MiB, {} bytes per chunk", kib >> 10, (kib << 10) / chunks);
    let start = cpu();
    let rows: Vec<meta::Row> = b.state.rows().collect();
    let bytes: usize = rows.iter().map(|r| r.key.len() + r.value.len()).sum();
    println!(
        "snapshot: {} rows, {} MiB, {} bytes per chunk, {:?}",
        rows.len(),
        bytes >> 20,
        bytes as u64 / chunks,
        (cpu() - start)
    );
    let start = cpu();
    let loaded = MetaState::load(rows).expect("rows are readable");
    println!("load: {:?}", (cpu() - start));
    assert!(loaded == b.state);
    planner_steps(&mut b);
}

/// Measures the leader's steps when a node fails permanently.
fn planner_steps(b: &mut Bench) {
    let mut service = Service::new();
    let mut step = |state: &MetaState, what: &str, secs: u64, event| {
        let start = cpu();
        service.handle(Time(secs * 1_000_000_000), secs * 1000, state, event);
        let effects = std::iter::from_fn(|| service.poll()).count();
        println!("{what}: {:?}, {effects} effects", (cpu() - start));
    };
    step(&b.state, "a new leader's first step", 1, ServiceEvent::BecameLeader);
    let expected_changes = b.state.nodes()[&NodeId(1)].changes;
    b.apply(Op::NodeDown { node: NodeId(1), expected_changes, cause: meta::model::DownCause::NoHeartbeat });
    step(&b.state, "a node's death", 2, ServiceEvent::StateChanged);
    step(&b.state, "the round when it is out", 5000, ServiceEvent::Wake);
    let status =
        ServiceEvent::Admin { token: meta::Token(1), id: None, request: meta::AdminRequest::ClusterStatus };
    step(&b.state, "cluster status", 5000, status);
}
