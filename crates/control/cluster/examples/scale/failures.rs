//! The balance of placement, the time of a rebuild, and the probability of losing data.

use crate::cluster::{Cluster, DOWN_OUT, DRIVES_PER_NODE, HEARTBEAT_EVERY, drives_of};
use crate::{Results, cpu_seconds, session};
use proto::limits::{CHUNK_SHIFT_DEFAULT, DOWN_OUT_DEFAULT, HEARTBEAT_INTERVAL};
use proto::{BranchId, DriveId, NodeId, Span};
use schema::{rpc, v1};
use std::collections::{BTreeMap, BTreeSet};

const DRIVE_BYTES: u64 = 1_920_000_000_000;
const FILL_PERCENT: u64 = 70;
/// The cluster is filled in this many steps. The leader learns the drives' usage only between them.
const FILL_STEPS: u64 = 20;
/// The failures per year of one drive, and the permanent losses per year of one node.
const DRIVE_FAILURES: f64 = 0.02;
const NODE_FAILURES: f64 = 0.01;
const SECONDS_PER_YEAR: f64 = 365.25 * 86_400.0;
/// The leader and the sessions exchange messages at the short interval until the copying has started. From then on,
/// the sessions have enough work for the long one, which makes the simulation much faster.
const SHORT_TICK: Span = Span::secs(1);
const LONG_TICK: Span = Span::secs(15);
const STARTUP: Span = Span::secs(5);
const REBUILD_MAX: Span = Span::secs(6 * 3600);

fn seconds(span: Span) -> f64 {
    span.0 as f64 / 1e9
}

/// Creates volumes of 32 GiB to 1 TiB, each 25% to 100% written, until the drives are full enough.
fn fill(cluster: &mut Cluster) {
    let wanted = cluster.state.drives().len() as u64 * DRIVE_BYTES / 100 * FILL_PERCENT;
    let mut stored = 0;
    let mut random = 1_u64;
    for step in 1..=FILL_STEPS {
        while stored < wanted / FILL_STEPS * step {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let size = 32_u64 << 30 << ((random >> 33) % 6);
            let percent = 25 + (random >> 48) % 76;
            // The last volume takes only what is left.
            let size = size.min(((wanted - stored) / 3 * 100 / percent + 1).next_multiple_of(1 << 30));
            let name = format!("volume-{}", cluster.state.volumes().len());
            let create = v1::CreateVolumeRequest { name, size, copies: 3, ..Default::default() };
            cluster.call(rpc::CreateVolume, create);
            let branch = BranchId(cluster.state.header().last_branch);
            cluster.replica_bytes.insert(branch, (percent << CHUNK_SHIFT_DEFAULT) / 100);
            stored += size * percent / 100 * 3;
        }
        cluster.advance(HEARTBEAT_EVERY);
    }
    while !cluster.sessions.is_empty() {
        cluster.advance(SHORT_TICK);
    }
    assert!(cluster.state.branches().keys().all(|branch| cluster.state.is_healthy(*branch)));
}

/// Returns the lowest, the mean and the highest usage of the live drives, in percent.
fn fill_levels(cluster: &Cluster) -> (f64, f64, f64) {
    let live = cluster.usage().into_iter().filter(|(drive, _)| !cluster.dead_drives.contains(drive));
    let mut levels = Vec::from_iter(live.map(|(_, used)| used as f64 * 100.0 / DRIVE_BYTES as f64));
    levels.sort_by(f64::total_cmp);
    (levels[0], levels.iter().sum::<f64>() / levels.len() as f64, levels[levels.len() - 1])
}

/// Counts the combinations of nodes that hold all copies of some chunk.
fn count_copysets(cluster: &Cluster) -> usize {
    let mut sets = BTreeSet::new();
    for branch in cluster.state.branches().keys() {
        for (_, config) in cluster.state.chunks(*branch).expect("every branch has chunks").iter() {
            let mut nodes = [0, 1, 2].map(|i| config.members[i].location.node);
            nodes.sort_unstable();
            sets.insert(nodes);
        }
    }
    sets.len()
}

struct Rebuild {
    seconds: f64,
    /// The number of nodes that sent or received data.
    nodes: f64,
    /// The usage of the fullest drive afterwards, in percent.
    fullest: f64,
    /// The probability that independent failures destroy both other copies of some chunk before it has a third again.
    loss: f64,
}

/// Destroys the node, or only its first drive, and runs until all replicas there have been replaced.
fn rebuild(mut cluster: Cluster, node: NodeId, is_whole_node: bool) -> Rebuild {
    let lost = Vec::from_iter(drives_of(node).take(if is_whole_node { usize::MAX } else { 1 }));
    cluster.dead_drives.extend(&lost);
    cluster.dead_nodes.extend(is_whole_node.then_some(node));
    while !cluster.state.drive_down(lost[0]) {
        cluster.advance(SHORT_TICK);
    }
    // The replicas of a failed drive are rebuilt at once, but a node gets time to return.
    let (wait, real_wait) = if is_whole_node { (DOWN_OUT, DOWN_OUT_DEFAULT) } else { (Span(0), Span(0)) };
    let start = cluster.now + wait;
    let mut exposed_for: BTreeMap<BTreeSet<DriveId>, f64> = BTreeMap::new();
    let mut nodes = BTreeSet::new();
    let mut end = start;
    while lost.iter().any(|drive| cluster.state.replicas_on(*drive) > 0) {
        assert!(cluster.now < start + REBUILD_MAX, "the rebuild does not end");
        let tick = if cluster.now < start + STARTUP { SHORT_TICK } else { LONG_TICK };
        let completed = session::run_all(&mut cluster, tick);
        cluster.advance(tick);
        for rebuilt in completed {
            end = rebuilt.at;
            nodes.extend([rebuilt.source.node, rebuilt.target.node]);
            exposed_for.insert(rebuilt.survivors, seconds(real_wait) + seconds(end.since(start)));
        }
    }
    let fails_within = |seconds: &f64| (DRIVE_FAILURES + NODE_FAILURES) * seconds / SECONDS_PER_YEAR;
    Rebuild {
        seconds: seconds(end.since(start)),
        nodes: nodes.len() as f64,
        fullest: fill_levels(&cluster).2,
        loss: exposed_for.values().map(|seconds| fails_within(seconds).powi(2)).sum(),
    }
}

pub fn measure(nodes: u32) -> Results {
    let mut cluster = Cluster::new(nodes, DRIVE_BYTES);
    let filling = cpu_seconds(|| fill(&mut cluster));
    let volumes = cluster.state.volumes().len() as f64;
    let (emptiest, mean, fullest) = fill_levels(&cluster);
    let usage = cluster.usage();
    let rounds = 1 + 4_000 / nodes;
    let heartbeats = cpu_seconds(|| (0..rounds).for_each(|_| cluster.send_heartbeats(&usage)));
    let [of_node, of_drive] =
        [true, false].map(|is_whole_node| rebuild(cluster.fork(), NodeId(1), is_whole_node));
    let per_node = NODE_FAILURES * of_node.loss + DRIVES_PER_NODE as f64 * DRIVE_FAILURES * of_drive.loss;
    vec![
        ("volumes", volumes),
        ("create_ms", filling / volumes * 1e3),
        ("heartbeats_percent", heartbeats / f64::from(rounds) / seconds(HEARTBEAT_INTERVAL) * 100.0),
        ("emptiest", emptiest),
        ("mean", mean),
        ("fullest", fullest),
        ("fullest_after", of_node.fullest),
        ("copysets", count_copysets(&cluster) as f64),
        ("node_minutes", of_node.seconds / 60.0),
        ("node_helpers", of_node.nodes),
        ("drive_minutes", of_drive.seconds / 60.0),
        ("losses_per_trillion_years", per_node * f64::from(nodes) * 1e12),
    ]
}
