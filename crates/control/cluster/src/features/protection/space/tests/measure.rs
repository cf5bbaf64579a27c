//! Space accounting: the leader sends measurement orders to nodes and adds up the results.
//!
//! The totals must be exact, or state what is missing, when messages are lost, duplicated or delayed and when
//! the volume changes meanwhile. The tests respond to the orders themselves, with synthetic usage figures.

use crate::AdminRefusal;
use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::requests::{
    clone_request, delete_request, delete_snapshot_request, rollback_request, snapshot_request,
};
use proptest::prelude::*;
use proto::control::MetaRequest;
use proto::limits::BLOCK;
use proto::message::{Usage, ViewUsage};
use proto::space::{MeasureRequest, MeasureResult, MeasuredReplica, UsageTotals};
use proto::{BranchId, ChunkIndex, Generation, NodeId, RequestId, Span};
use schema::refusal::ObjectKind;
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

const REQUEST: u128 = 0xabc;
/// Five chunks of 16 MiB.
const VOLUME_MIB: u64 = 80;

fn snapshot(fleet: &mut Fleet, volume: &str, name: &str) {
    let order = snapshot_request(volume, name);
    fleet.admin(order).expect("a detached volume is sealed at once");
}

fn delete_snapshot(fleet: &mut Fleet, volume: &str, name: &str) {
    fleet.admin(delete_snapshot_request(volume, name)).expect("the object exists");
}

/// Returns synthetic usage for a replica. Only the reclaimable space differs between the drives of a chunk.
fn usage(order: &MeasureRequest, r: &MeasuredReplica) -> Usage {
    let n = u64::from(r.chunk.0) + 10 * order.branch.0;
    let view = |g: Generation| ViewUsage { generation: g, referenced: n + u64::from(g.0), exclusive: 1 };
    let kept: Vec<ViewUsage> = order.retained.iter().map(view).collect();
    let head = if order.has_volume {
        ViewUsage { referenced: n, exclusive: 2, ..ViewUsage::default() }
    } else {
        ViewUsage::default()
    };
    let unreferenced = r.drive.0 % 7;
    Usage { total: 2 * n + kept.len() as u64 + unreferenced, unreferenced, saved: 0, views: kept, head }
}

/// Computes a node's result for `order`.
fn count(order: &MeasureRequest) -> MeasureResult {
    let mut totals = UsageTotals::default();
    order.replicas.iter().for_each(|r| totals.add_replica(&usage(order, r), r.count_views));
    MeasureResult { id: order.id, totals }
}

fn respond(fleet: &mut Fleet, node: NodeId, measured: MeasureResult) {
    fleet.send(node, Purpose::Other, MetaRequest::Measured { node, measured });
}

/// Responds to the measurement orders that have been sent so far.
fn respond_to_pending(fleet: &mut Fleet) {
    for (node, order) in std::mem::take(&mut fleet.measures) {
        respond(fleet, node, count(&order));
    }
}

/// Responds to all measurement orders until the leader sends no more.
fn respond_to_all(fleet: &mut Fleet) {
    while !fleet.measures.is_empty() {
        respond_to_pending(fleet);
        fleet.run(Span::millis(200));
    }
}

/// Responds to all orders, and returns the result of the measurement with id `request`.
fn finish(fleet: &mut Fleet, name: &str, request: u128) -> v1::VolumeSpace {
    respond_to_all(fleet);
    fleet.measure(name, request).expect("the measurement succeeds")
}

/// Computes the expected totals directly from the state.
fn expected(fleet: &Fleet, name: &str) -> v1::VolumeSpace {
    let (volume, row) = fleet.state.volume_named(name).expect("the object exists");
    let mut v = v1::VolumeSpace { name: name.into(), finished: true, ..v1::VolumeSpace::default() };
    v.size = fleet.state.branches()[&row.branch].geometry.size;
    let mut of_views: BTreeMap<(BranchId, Generation), (u64, u64)> = BTreeMap::new();
    for branch in fleet.state.branches_of(volume) {
        let kept = fleet.state.retained(branch);
        let has_volume = branch == row.branch;
        for (chunk, c) in fleet.state.chunks(branch).expect("the branch exists").iter() {
            v.chunks += 1;
            for (at, m) in c.members.iter().enumerate() {
                let replica = MeasuredReplica {
                    drive: m.location.drive,
                    chunk,
                    incarnation: m.location.incarnation,
                    count_views: at == 0,
                };
                let id = proto::space::MeasureId {
                    request: RequestId(0),
                    started_at: proto::CommitIndex(0),
                    part: 0,
                };
                let order = MeasureRequest {
                    id,
                    branch,
                    retained: kept.clone(),
                    has_volume,
                    replicas: vec![],
                    survivors: Default::default(),
                };
                let u = usage(&order, &replica);
                v.replicas += 1;
                v.allocated_all += u.total * BLOCK as u64;
                v.reclaimable_all += u.unreferenced * BLOCK as u64;
                if at == 0 {
                    v.referenced += u.head.referenced * BLOCK as u64;
                    v.exclusive += u.head.exclusive * BLOCK as u64;
                    for view in u.views {
                        let sums = of_views.entry((branch, view.generation)).or_default();
                        sums.0 += view.referenced * BLOCK as u64;
                        sums.1 += view.exclusive * BLOCK as u64;
                    }
                }
            }
        }
    }
    v.chunks_done = v.chunks;
    for ((branch, generation), (referenced, exclusive)) in of_views {
        let name = fleet
            .state
            .snapshots()
            .get(&(branch, generation))
            .filter(|s| !s.is_hidden())
            .map(|s| s.name.clone());
        let freed_by_delete = if name.is_some() { exclusive } else { 0 };
        let clones = Vec::new();
        let rollback_base = false;
        v.snapshots.push(v1::SnapshotSpace {
            name: name.unwrap_or_default(),
            branch: branch.0,
            generation: generation.0,
            referenced,
            exclusive,
            freed_by_delete,
            clones,
            rollback_base,
        });
    }
    v
}

/// Asserts equality, except for the single-copy totals, which depend on the replicas that the leader chose.
fn assert_totals(mut found: v1::VolumeSpace, expected: &v1::VolumeSpace) {
    found.allocated = expected.allocated;
    found.reclaimable = expected.reclaimable;
    assert_eq!(&found, expected);
}

#[test]
fn each_replica_is_counted_once_and_each_chunk_by_one_in_sync_replica() {
    let (mut fleet, branch) = Fleet::with_volume(4, VOLUME_MIB);
    snapshot(&mut fleet, "v", "a");
    let first = fleet.measure("v", REQUEST).unwrap();
    assert!(!first.finished && first.chunks == 5 && first.chunks_done == 0);
    let mut all = BTreeSet::new();
    let mut views = BTreeSet::new();
    for (node, order) in &fleet.measures {
        assert_eq!((order.branch, order.has_volume, order.retained.count()), (branch, true, 1));
        for r in &order.replicas {
            assert_eq!(r.drive, drive(node.0));
            assert!(all.insert((r.drive, r.chunk)), "second attempt");
            assert!(!r.count_views || views.insert(r.chunk), "one copy per chunk measures the views");
        }
    }
    assert_eq!((all.len(), views.len()), (15, 5));
    let busy = fleet.measures.iter().filter(|(_, o)| o.replicas.iter().any(|r| r.count_views)).count();
    assert!(busy > 1, "the work is spread");
    let found = finish(&mut fleet, "v", REQUEST);
    assert!(found.allocated * 2 < found.allocated_all && found.reclaimable < found.reclaimable_all);
    assert_totals(found, &expected(&fleet, "v"));
}

#[test]
fn a_lost_order_is_resent_and_a_duplicate_result_counts_once() {
    let (mut fleet, _) = Fleet::with_volume(4, VOLUME_MIB);
    fleet.measure("v", REQUEST).unwrap();
    let lost = std::mem::take(&mut fleet.measures);
    fleet.run(Span::millis(1500));
    assert!(fleet.measures.is_empty(), "not at once");
    fleet.run(Span::secs(1));
    assert_eq!(fleet.measures, lost, "the same orders are resent");
    for (node, order) in lost {
        respond(&mut fleet, node, count(&order));
        respond(&mut fleet, node, count(&order));
    }
    let found = finish(&mut fleet, "v", REQUEST);
    assert_totals(found.clone(), &expected(&fleet, "v"));
    assert_eq!(fleet.measure("v", REQUEST).unwrap(), found, "polling again returns the same result");
}

#[test]
fn a_result_for_another_node_part_or_request_is_ignored() {
    let (mut fleet, _) = Fleet::with_volume(4, VOLUME_MIB);
    fleet.measure("v", REQUEST).unwrap();
    let (node, order) = fleet.measures[0].clone();
    let mut wrong = count(&order);
    wrong.id.part += 1;
    respond(&mut fleet, node, wrong);
    let mut wrong = count(&order);
    wrong.id.request = RequestId(5);
    respond(&mut fleet, node, wrong);
    // The sender claims to be another node.
    let request = MetaRequest::Measured { node, measured: count(&order) };
    fleet.send(NodeId(node.0 % 4 + 1), Purpose::Other, request);
    assert_totals(finish(&mut fleet, "v", REQUEST), &expected(&fleet, "v"));
}

#[test]
fn an_unresponsive_node_times_out_and_its_replicas_are_reported_missing() {
    let (mut fleet, branch) = Fleet::with_volume(4, VOLUME_MIB);
    fleet.measure("v", REQUEST).unwrap();
    for secs in (0..).step_by(5) {
        assert!(secs < 70, "the measurement must finish");
        for (node, order) in std::mem::take(&mut fleet.measures) {
            if node != NodeId(1) {
                respond(&mut fleet, node, count(&order));
            }
        }
        if fleet.measure("v", REQUEST).unwrap().finished {
            break;
        }
        fleet.run(Span::secs(5));
    }
    let found = fleet.measure("v", REQUEST).unwrap();
    let on = fleet.replicas_on_node(branch, 1) as u64;
    assert!(on > 0 && found.replicas_missing == on && found.replicas == 15 - on, "{found:?}");
    assert!(found.chunks_missing > 0 && found.chunks_missing <= on);
}

#[test]
fn a_measurement_skips_nodes_that_are_down_or_go_down() {
    let (mut fleet, branch) = Fleet::with_volume(4, VOLUME_MIB);
    fleet.resync_stalled = true;
    fleet.kill_until_down(1, 10);
    let on = [1, 2].map(|n| fleet.replicas_on_node(branch, n) as u64);
    fleet.measure("v", REQUEST).unwrap();
    assert!(fleet.measures.iter().all(|(n, _)| *n != NodeId(1)));
    fleet.kill(2);
    for (node, order) in std::mem::take(&mut fleet.measures) {
        if node != NodeId(2) {
            respond(&mut fleet, node, count(&order));
        }
    }
    fleet.until("the other one is down", 10, |fleet| fleet.state.node_down(NodeId(2)));
    fleet.run(Span::millis(300));
    let found = fleet.measure("v", REQUEST).unwrap();
    assert!(found.finished && found.replicas_missing == on[0] + on[1], "{on:?} {found:?}");
    // The next measurement covers all chunks with the remaining replicas.
    fleet.measure("v", 2).unwrap();
    let found = finish(&mut fleet, "v", 2);
    assert_eq!((found.finished, found.chunks_missing, found.replicas_missing), (true, 0, on[0] + on[1]));
}

#[test]
fn a_new_leader_starts_over_and_ignores_results_for_the_old_one() {
    let (mut fleet, _) = Fleet::with_volume(4, VOLUME_MIB);
    fleet.measure("v", REQUEST).unwrap();
    let old = std::mem::take(&mut fleet.measures);
    fleet.change_leader();
    // Advance the log index, as a new leader's first entry does.
    fleet.set("down_out", "1h");
    for (node, order) in &old {
        respond(&mut fleet, *node, count(order));
    }
    let begun = fleet.measure("v", REQUEST).unwrap();
    assert!(!begun.finished && begun.chunks_done == 0);
    let orders = fleet.measures.clone();
    assert_eq!(orders.len(), old.len());
    for (node, order) in &old {
        respond(&mut fleet, *node, count(order));
    }
    fleet.run(Span::millis(300));
    assert!(!fleet.measure("v", REQUEST).unwrap().finished, "results for the previous leader do not count");
    assert_totals(finish(&mut fleet, "v", REQUEST), &expected(&fleet, "v"));
}

#[test]
fn a_missing_or_deleted_volume_is_not_found() {
    let (mut fleet, _) = Fleet::with_volume(4, VOLUME_MIB);
    let none = AdminRefusal::NotFound { noun: ObjectKind::Volume, name: "w".into() };
    assert_eq!(fleet.measure("w", REQUEST), Err(none));
    fleet.measure("v", REQUEST).unwrap();
    let orders = std::mem::take(&mut fleet.measures);
    let delete = delete_request("v", true, false);
    fleet.admin(delete).unwrap();
    for (node, order) in orders {
        respond(&mut fleet, node, count(&order));
    }
    fleet.run(Span::secs(3));
    assert!(fleet.measures.is_empty(), "no orders are sent for a deleted volume");
    let none = AdminRefusal::NotFound { noun: ObjectKind::Volume, name: "v".into() };
    assert_eq!(fleet.measure("v", REQUEST), Err(none));
}

#[test]
fn creating_or_deleting_a_snapshot_restarts_the_measurement() {
    let (mut fleet, _) = Fleet::with_volume(4, VOLUME_MIB);
    snapshot(&mut fleet, "v", "a");
    fleet.measure("v", REQUEST).unwrap();
    snapshot(&mut fleet, "v", "b");
    let found = finish(&mut fleet, "v", REQUEST);
    assert_eq!(found.snapshots.iter().map(|v| &*v.name).collect::<Vec<_>>(), ["a", "b"]);
    assert_totals(found, &v1::VolumeSpace { restarts: 1, ..expected(&fleet, "v") });
    fleet.measure("v", 2).unwrap();
    delete_snapshot(&mut fleet, "v", "a");
    let found = finish(&mut fleet, "v", 2);
    assert_eq!(found.snapshots.len(), 1);
    assert_totals(found, &v1::VolumeSpace { restarts: 1, ..expected(&fleet, "v") });
}

#[test]
fn earlier_branches_count_and_referenced_snapshots_free_nothing() {
    let (mut fleet, first) = Fleet::with_volume(4, VOLUME_MIB);
    snapshot(&mut fleet, "v", "a");
    snapshot(&mut fleet, "v", "b");
    fleet.begin(901, rollback_request("v", "a"));
    fleet.until("rolled back", 20, |fleet| {
        fleet.state.volume_named("v").is_some_and(|(_, v)| v.branch != first)
    });
    let clone = clone_request(Some("b"), "c");
    fleet.begin(902, clone);
    fleet.until("cloned", 20, |fleet| fleet.state.volume_named("c").is_some());
    fleet.settle(30);
    fleet.measure("v", REQUEST).unwrap();
    let found = finish(&mut fleet, "v", REQUEST);
    let mut wanted = expected(&fleet, "v");
    assert_eq!((wanted.chunks, wanted.snapshots.len()), (10, 2));
    wanted.parent = Some(v1::Relative {
        snapshot: Some("a".into()),
        replaced_branch: Some(first.0),
        ..v1::Relative::named("v")
    });
    wanted.snapshots[0].rollback_base = true;
    wanted.snapshots[0].freed_by_delete = 0;
    wanted.snapshots[1].clones = vec![v1::Relative::named("c")];
    wanted.snapshots[1].freed_by_delete = 0;
    assert_totals(found, &wanted);
    // Data that the clone inherits does not count toward the clone.
    fleet.measure("c", 2).unwrap();
    let found = finish(&mut fleet, "c", 2);
    assert_totals(
        found,
        &v1::VolumeSpace {
            parent: Some(v1::Relative {
                snapshot: Some("b".into()),
                replaced_branch: Some(first.0),
                ..v1::Relative::named("v")
            }),
            ..expected(&fleet, "c")
        },
    );
}

#[test]
fn concurrent_measurements_are_limited_and_abandoned_ones_expire() {
    let (mut fleet, _) = Fleet::with_volume(4, VOLUME_MIB);
    for request in 1..=8 {
        assert!(!fleet.measure("v", request).unwrap().waiting);
    }
    assert!(fleet.measure("v", 9).unwrap().waiting);
    respond_to_all(&mut fleet);
    assert!(
        fleet.measure("v", 9).unwrap().waiting,
        "a finished measurement keeps its slot until it is polled"
    );
    assert!(fleet.measure("v", 3).unwrap().finished);
    assert!(!fleet.measure("v", 9).unwrap().waiting);
    assert!(fleet.measure("v", 10).unwrap().waiting);
    fleet.measures.clear();
    fleet.run(Span::secs(11));
    fleet.measures.clear();
    fleet.run(Span::secs(11));
    assert!(fleet.measures.is_empty(), "abandoned measurements send no orders");
    for request in 11..=18 {
        assert!(!fleet.measure("v", request).unwrap().waiting);
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Respond to one of the orders sent so far, possibly for a second time.
    Answer(usize),
    /// Respond to an order with one replica missing from the result.
    PartialResult(usize),
    /// Let this many milliseconds pass.
    Wait(u64),
    Snapshot,
    Poll,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => any::<usize>().prop_map(Step::Answer),
        1 => any::<usize>().prop_map(Step::PartialResult),
        2 => (1u64..4000).prop_map(Step::Wait),
        1 => Just(Step::Snapshot),
        2 => Just(Step::Poll),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    /// A measurement must finish despite lost, delayed, duplicated and reordered results.
    #[test]
    fn totals_are_exact_or_report_the_missing_replicas(steps in prop::collection::vec(step(), 0..30)) {
        let (mut fleet, _) = Fleet::with_volume(4, VOLUME_MIB);
        fleet.measure("v", REQUEST).unwrap();
        let mut snapshots = 0;
        let mut partly = false;
        for step in steps {
            let ordered = fleet.measures.len();
            match step {
                Step::Answer(_) | Step::PartialResult(_) if ordered == 0 => {}
                Step::Answer(n) => {
                    let (node, order) = fleet.measures[n % ordered].clone();
                    respond(&mut fleet, node, count(&order));
                }
                Step::PartialResult(n) => {
                    let (node, mut order) = fleet.measures[n % ordered].clone();
                    order.replicas.pop();
                    respond(&mut fleet, node, count(&order));
                    partly = true;
                }
                Step::Wait(ms) => fleet.run(Span::millis(ms)),
                Step::Snapshot => {
                    snapshots += 1;
                    snapshot(&mut fleet, "v", &format!("s{snapshots}"));
                }
                Step::Poll => drop(fleet.measure("v", REQUEST).unwrap()),
            }
        }
        for round in 0.. {
            prop_assert!(round < 20, "the measurement must finish");
            respond_to_pending(&mut fleet);
            fleet.run(Span::secs(2));
            if fleet.measure("v", REQUEST).unwrap().finished {
                break;
            }
        }
        let found = fleet.measure("v", REQUEST).unwrap();
        let wanted = expected(&fleet, "v");
        prop_assert_eq!(found.replicas + found.replicas_missing, 15);
        prop_assert!(partly || found.replicas_missing == 0 && found.chunks_missing == 0);
        // More snapshots may have been created since the measurement finished.
        if found.replicas_missing == 0 && found.snapshots.len() == wanted.snapshots.len() {
            assert_totals(found.clone(), &v1::VolumeSpace { restarts: found.restarts, ..wanted });
        }
    }
}

#[test]
fn a_large_volume_is_measured_in_batches() {
    let mut fleet = Fleet::new(3);
    // 1,200 chunks of 16 MiB exceed one batch of 1,024.
    fleet.ready("v", 1200 * 16);
    fleet.measure("v", REQUEST).unwrap();
    let most = |fleet: &Fleet| fleet.measures.iter().map(|(_, o)| o.replicas.len()).max();
    assert_eq!(most(&fleet), Some(1024));
    let parts: BTreeSet<u32> = fleet.measures.iter().map(|(_, o)| o.id.part).collect();
    assert_eq!(parts.len(), 1);
    respond_to_pending(&mut fleet);
    assert_eq!(most(&fleet), Some(176));
    assert_eq!(fleet.measures[0].1.replicas[0].chunk, ChunkIndex(1024));
    assert_eq!(fleet.measure("v", REQUEST).unwrap().chunks_done, 1024);
    assert_totals(finish(&mut fleet, "v", REQUEST), &expected(&fleet, "v"));
}
