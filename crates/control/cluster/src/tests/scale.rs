//! Tests of the behaviour that only a large cluster has.
//!
//! The measurements of `docs/scale.md` are in `examples/scale`.

use crate::core::placement::planner::placement::{Candidate, Placer};
use crate::stored::{Assign, Class, Detach, VolumeCreate};
use crate::testing::fleet::Fleet;
use crate::testing::plans::snapshot_plan;
use crate::testing::{World, created_op, drive_of};
use crate::{Command, MetaState, Op};
use proto::control::{MetaResponse, SessionKind};
use proto::{BranchId, Geometry, LogIndex, NodeId, Span};

const NODES: u32 = 100;

fn placer() -> Placer {
    let candidate = |n| Candidate {
        drive: drive_of(n),
        node: NodeId(n),
        zone: String::new(),
        free: 1 << 40,
        load: 0,
        slice: None,
    };
    Placer::new((1..=NODES).map(candidate).collect())
}

/// Applies commands and measures their rows, without the consistency checks of [`World`].
struct RowCounter {
    state: MetaState,
    index: u64,
    /// Total size of the rows written, in bytes.
    changes: usize,
}

impl RowCounter {
    fn apply(&mut self, op: impl Into<Op>) -> crate::Response {
        self.index += 1;
        let command = Command { at_ms: 1, uptime_ms: 0, request: None, caller: None, op: op.into() };
        let outcome = self.state.apply(LogIndex(self.index), &command);
        self.changes +=
            outcome.changes.iter().map(|c| c.value.as_ref().map_or(0, |v| v.len())).sum::<usize>();
        outcome.response
    }

    /// Creates a volume with all the commands that this takes, from `VolumeCreate` to the final detach.
    fn volume(&mut self, name: String, placer: &mut Placer, geometry: Geometry) {
        let plan = placer.plan(3, geometry.chunks(), 1 << geometry.chunk_shift, None).expect("enough hosts");
        self.apply(VolumeCreate { name, geometry, class: Class::default(), plan, ..Default::default() });
        let branch = BranchId(self.state.header().last_branch);
        let epoch = self.state.branches()[&branch].epoch;
        self.apply(Assign { branch, epoch, node: Some(NodeId(1)) });
        let attach = crate::testing::attach_op(branch, 1, SessionKind::Maintenance);
        let crate::Response::Node(MetaResponse::Attached(a)) = self.apply(attach) else {
            panic!("not attached")
        };
        let placement = a.placement.expect("a new volume has a pending placement");
        self.apply(created_op(branch, a.epoch, placement));
        self.apply(Assign { branch, epoch: a.epoch, node: None });
        self.apply(Detach { branch, epoch: a.epoch, clean: true });
    }
}

#[test]
fn a_volume_of_16_tib_takes_few_bytes_of_rows_per_chunk() {
    let world = World::with_nodes(NODES);
    let mut counter = RowCounter { state: world.state, index: world.index, changes: 0 };
    let geometry = Geometry { size: 16 << 40, chunk_shift: 28 };
    counter.volume("big".into(), &mut placer(), geometry);
    let per_chunk = counter.changes / geometry.chunks() as usize;
    // It takes 24 bytes with three copies.
    assert!(per_chunk <= 32, "its creation has written {per_chunk} bytes per chunk");
}

#[test]
fn a_large_cluster_notices_a_failure_in_time_and_counts_its_degraded_volumes() {
    let mut fleet = Fleet::new(40);
    let branches = Vec::from_iter((0..40).map(|n| fleet.create(&format!("v{n}"), 64)));
    fleet.run(Span::secs(3));
    assert_eq!(fleet.health_codes(), [""; 0]);
    let affected = branches.iter().filter(|branch| fleet.replicas_on_node(**branch, 1) > 0).count();
    assert!((1..40).contains(&affected));
    fleet.kill_until_down(1, 3);
    let status = fleet.status();
    assert_eq!((status.nodes_up, status.volumes_unhealthy as usize), (39, affected));
    fleet.start(1);
    fleet.until("up", 5, |fleet| !fleet.state.node_down(NodeId(1)));
    assert_eq!(fleet.status().volumes_unhealthy, 0);
}

#[test]
fn a_policy_runs_on_each_of_many_volumes() {
    let mut fleet = Fleet::new(5);
    fleet.set_plan(snapshot_plan("p", "cluster", "* * * * *", 1));
    for volume in (0..110).map(|n| format!("v{n}")) {
        fleet.create(&volume, 16);
    }
    fleet.until("all have a snapshot", 90, |fleet| fleet.state.snapshots().len() == 110);
}
