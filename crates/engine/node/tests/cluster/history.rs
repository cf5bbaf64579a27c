//! Resyncs of chunks with a long history: their costs, and their progress across seals and deletions.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use proto::work::{Unit, Work};

const EXTENT: u64 = 65_536;

/// Takes the snapshot `s{number}`.
fn seal(cluster: &mut Cluster, branch: BranchId, number: u32) {
    let name = format!("s{number}");
    cluster.metad.snapshot(branch, &name);
    cluster.wait_for(Span::secs(5), |cluster| cluster.metad.is_sealed(branch, &name));
}

/// Fills `extents` extents, and takes `count` snapshots. The first `written` of them each change one block of each extent.
fn age(cluster: &mut Cluster, branch: BranchId, extents: u64, written: u32, count: u32) {
    (0..extents).for_each(|extent| cluster.write(1, 1, extent * EXTENT, &[1; 65_536]));
    for number in 0..count {
        if number < written {
            (0..extents)
                .for_each(|extent| cluster.write(1, 1, extent * EXTENT, &number.to_le_bytes().repeat(1024)));
        }
        seal(cluster, branch, number);
    }
    cluster.run(Span::secs(5));
}

/// Makes node 3 miss one write, while its drive stays mounted.
fn cut_off(cluster: &mut Cluster, branch: BranchId) {
    cluster.partitions.extend([(NodeId(1), NodeId(3)), (NodeId(3), NodeId(1))]);
    cluster.write(1, 1, 0, &[7; 4096]);
    assert!(!cluster.metad.is_healthy(branch));
}

/// Lets node 3 return, and returns the layers that all nodes visit and the bytes that they send until it is in-sync.
fn heal(cluster: &mut Cluster, branch: BranchId) -> (u64, u64) {
    let sent = cluster.seen.bytes_sent;
    cluster.end_partitions();
    let ((), work) = Work::measure(|| wait_healthy(cluster, branch));
    (work.of(Unit::Layer), cluster.seen.bytes_sent - sent)
}

fn assert_views_equal(cluster: &mut Cluster, branch: BranchId, extents: u32) {
    let media = [1, 3].map(|node| (node, cluster.host(node).media[0].clone()));
    for view in cluster.metad.state.retained(branch).iter().map(View::At).chain([View::Head]) {
        let [source, target] = media.each_ref().map(|(node, medium)| {
            let blocks = cluster.store(*node).blocks(branch, ChunkIndex(0), 0..extents * 16, view, medium);
            Vec::from_iter(blocks.unwrap().map(|(state, _)| state))
        });
        assert_eq!(source, target, "{view:?}");
    }
}

#[test]
fn one_missed_block_costs_the_same_after_any_history() {
    let costs = [2, 40, 320].map(|count| {
        let (mut cluster, branch) = with_guest(3, 1);
        cluster.write(1, 1, 0, &vec![1; 4 << 20]);
        age(&mut cluster, branch, 4, count, count);
        cut_off(&mut cluster, branch);
        let cost = heal(&mut cluster, branch);
        assert_views_equal(&mut cluster, branch, 4);
        cost
    });
    println!("{costs:?}");
    assert!(
        costs.iter().all(|(layers, bytes)| *layers < 3 * costs[0].0 && *bytes < 2 * costs[0].1),
        "{costs:?}"
    );
}

/// Returns the cost of copying a whole history of two extents.
fn rebuild(written: u32, count: u32) -> (u64, u64) {
    let (mut cluster, branch) = with_guest(3, 1);
    cut_off(&mut cluster, branch);
    age(&mut cluster, branch, 2, written, count);
    let cost = heal(&mut cluster, branch);
    assert_views_equal(&mut cluster, branch, 2);
    cost
}

#[test]
fn a_rebuild_is_linear_in_the_layers_and_sends_only_their_blocks() {
    let per_layer = [40, 160, 640].map(|count| {
        let (layers, bytes) = rebuild(count, count);
        assert!(bytes < 4 * EXTENT + u64::from(2 * count) * 5000, "{bytes} bytes for {count} views");
        layers / u64::from(2 * count)
    });
    println!("{per_layer:?}");
    assert!(per_layer.iter().all(|cost| *cost < 2 * per_layer[0]), "{per_layer:?}");
}

#[test]
fn unchanged_views_cost_a_rebuild_nothing() {
    let costs = [2, 40, 320].map(|count| rebuild(2, count));
    assert!(
        costs.iter().all(|(layers, bytes)| *layers < 2 * costs[0].0 && *bytes < costs[0].1 + 8192),
        "{costs:?}"
    );
}

#[test]
fn a_slow_resync_finishes_while_snapshots_are_taken_and_deleted() {
    let (mut cluster, branch) = with_guest(3, 1);
    cut_off(&mut cluster, branch);
    age(&mut cluster, branch, 128, 30, 30);
    cluster.host(3).extra_drive_latency = Span::millis(20);
    cluster.end_partitions();
    let sent = cluster.seen.bytes_sent;
    let mut seals = 0;
    while !cluster.run_until(Span::millis(800), |cluster| cluster.metad.is_healthy(branch)) {
        assert!(seals < 30, "{}", cluster.diagnostics());
        cluster.write(1, 1, u64::from(seals) * EXTENT + 8192, &[9; 4096]);
        seal(&mut cluster, branch, 30 + seals);
        cluster.metad.delete_snapshot(branch, &format!("s{seals}"));
        seals += 1;
    }
    assert!(seals >= 3, "the resync was interrupted only {seals} times");
    let stored = 128 * (EXTENT + 30 * 4096);
    assert!(cluster.seen.bytes_sent - sent < stored * 3 / 2, "{} bytes", cluster.seen.bytes_sent - sent);
    assert_views_equal(&mut cluster, branch, 128);
}
