//! The cost of the loss, the return and the replacement of a node, by the size and the number of the volumes.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use proto::work::Work;
use schema::{rpc, v1};

/// The chunks of 24, 192 and 512 GiB at the default chunk size.
const SIZES: [u32; 3] = [96, 768, 2048];

#[derive(Debug)]
struct Cost {
    commands: u64,
    attempts: usize,
    iterations: u64,
    work: u64,
}

/// Returns four nodes, and volumes on the first three. Each has a guest on node 1, one block of data and a snapshot.
fn nearly_empty(volumes: u64, chunks: u32) -> (Cluster, Vec<BranchId>) {
    let mut cluster = Cluster::with_drive_size(4, 512 << 20);
    cluster.run(Span::millis(300));
    let mut branches = Vec::new();
    for export in 1..=volumes {
        let name = format!("v{export}");
        let branch = cluster.metad.create(&name, u64::from(chunks) << 24, &[1, 2, 3]);
        cluster.wait_for(Span::secs(5), |cluster| cluster.metad.is_ready(branch));
        cluster.open(1, export, &name);
        cluster.write(1, export, 0, &[1; 4096]);
        take_snapshot(&mut cluster, branch, "s");
        branches.push(branch);
    }
    (cluster, branches)
}

/// Measures `disturb`, and the healing that follows.
fn cost_of(cluster: &mut Cluster, disturb: impl FnOnce(&mut Cluster)) -> Cost {
    let commands = cluster.metad.state.applied().0;
    let iterations = cluster.seen.iterations;
    let start = Work::so_far();
    disturb(cluster);
    cluster.wait_for(Span::secs(5), |cluster| cluster.metad.state.index().unhealthy.is_empty());
    cluster.run(Span::secs(1));
    Cost {
        commands: cluster.metad.state.applied().0 - commands,
        attempts: cluster.count_notices(|notice| {
            matches!(notice, Notice::Volume { notice: replication::Notice::ResyncStarted { .. }, .. })
        }),
        iterations: cluster.seen.iterations - iterations,
        work: Work::since(start).total(),
    }
}

/// Keeps node 3 away until it has missed a write.
fn absence(cluster: &mut Cluster, stop: fn(&mut Cluster, u32)) {
    stop(cluster, 3);
    cluster.write(1, 1, 0, &[2; 4096]);
    cluster.run(Span::secs(1));
    cluster.start(3);
}

fn shut_down(cluster: &mut Cluster, node: u32) {
    cluster.inject(node, Event::Shutdown);
    cluster.wait_for(Span::secs(5), |cluster| cluster.seen.stopped.contains(&NodeId(node)));
    cluster.kill(node);
}

fn is_trusted(cluster: &Cluster, node: u32) -> bool {
    cluster.store(node).in_doubt().is_empty() && cluster.store(node).uncompared().is_empty()
}

#[test]
fn a_returning_node_resyncs_only_the_chunks_with_data() {
    for stop in [shut_down as fn(&mut Cluster, u32), Cluster::power_off] {
        let work = SIZES.map(|chunks| {
            let (mut cluster, branches) = nearly_empty(1, chunks);
            let cost = cost_of(&mut cluster, |cluster| absence(cluster, stop));
            assert_eq!(cost.attempts, 1);
            assert!(cost.commands <= 12 + u64::from(chunks) / 128, "{chunks} chunks: {cost:?}");
            assert!(is_trusted(&cluster, 3));
            let first_block = |node| cluster.block(node, branches[0], ChunkIndex(0), 0);
            assert!(first_block(3) == first_block(1));
            cost.work / u64::from(chunks)
        });
        assert!(work[2] <= work[1] * 3 / 2, "the work per chunk grows: {work:?}");
    }
}

#[test]
fn a_returning_node_costs_each_volume_a_few_commands() {
    for volumes in [1, 4, 16] {
        let (mut cluster, _) = nearly_empty(volumes, 96);
        let cost = cost_of(&mut cluster, |cluster| absence(cluster, Cluster::kill));
        assert!(cost.commands <= 8 + 4 * volumes, "{volumes} volumes: {cost:?}");
    }
}

#[test]
fn chunks_with_data_are_promoted_together() {
    for written in [8, 64, 256] {
        let (mut cluster, _) = nearly_empty(1, 256);
        (0..written).for_each(|chunk| cluster.write(1, 1, chunk << 24, &[1; 4096]));
        let cost = cost_of(&mut cluster, |cluster| absence(cluster, Cluster::kill));
        assert!(cost.commands <= 12, "{written} chunks: {cost:?}");
    }
}

#[test]
fn empty_chunks_are_compared_in_batches() {
    let iterations = SIZES.map(|chunks| {
        let (mut cluster, _) = nearly_empty(1, chunks);
        cluster.run(Span::secs(3));
        let cost = cost_of(&mut cluster, |cluster| {
            cluster.kill(3);
            cluster.start(3);
            cluster.run(Span::millis(500));
        });
        assert_eq!(cost.attempts, 0);
        assert!(is_trusted(&cluster, 3));
        cost.iterations
    });
    assert!(iterations[2] < iterations[0] + u64::from(SIZES[2]) / 4, "{iterations:?}");
}

#[test]
fn a_drain_moves_empty_chunks_in_batches() {
    let work = SIZES.map(|chunks| {
        let (mut cluster, _) = nearly_empty(1, chunks);
        let cost = cost_of(&mut cluster, |cluster| {
            cluster.metad.apply(stored::NodeDrain { node: NodeId(3), drain: true });
            cluster.wait_for(Span::secs(20), |cluster| {
                !cluster.metad.state.index().replicas.contains_key(&drive_of(3))
            });
        });
        assert_eq!(cost.attempts, 1);
        assert!(cost.commands <= 16 + u64::from(chunks) / 32, "{chunks} chunks: {cost:?}");
        cost.work / u64::from(chunks)
    });
    assert!(work[2] <= work[1] * 3 / 2, "the work per chunk grows: {work:?}");
}

#[test]
fn empty_chunks_follow_their_guest_in_batches() {
    for chunks in [96_u64, 768, 6144] {
        let mut cluster = Cluster::with_drive_size(4, 1 << 30);
        cluster.run(Span::millis(300));
        let branch = cluster.metad.create("v", chunks << 24, &[1, 2, 3]);
        cluster.wait_for(Span::secs(5), |cluster| cluster.metad.is_ready(branch));
        cluster.open(4, 1, "v");
        cluster.write(4, 1, 0, &[1; 4096]);
        let properties = [("follow_after".into(), "1s".into())].into();
        let config = Some(v1::VolumeConfig { properties, ..Default::default() });
        let request = v1::SetVolumeRequest { name: "v".into(), config, ..Default::default() };
        let cost = cost_of(&mut cluster, |cluster| {
            cluster.metad.call(rpc::SetVolume, request);
            cluster
                .wait_for(Span::secs(30), |cluster| cluster.metad.state.replicas_on(drive_of(4)) == chunks);
        });
        assert_eq!(cost.attempts, 1);
        assert!(cost.commands <= 16 + chunks / 96, "{chunks} chunks: {cost:?}");
        assert_eq!(cluster.read(4, 1, 0, 4096), [1; 4096]);
    }
}
