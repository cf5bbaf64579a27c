//! The leader's CPU time and memory with many volumes.
//!
//! Every volume is attached, has a plan with snapshots, and is in a named pool. Each of these adds work.

use crate::cluster::{Cluster, PROCESS, drives_of};
use crate::session::{self, Session};
use crate::{Results, cpu_seconds};
use cluster::core::placement::new_chunks::Plan;
use cluster::core::placement::planner::placement::{Candidate, Placer};
use cluster::stored::setting_set::Setting;
use cluster::stored::{
    Attach, Class, Created, Detach, Drive, NodeDown, PoolAssign, SettingSet, VolumeCreate,
};
use cluster::{MetaState, Response};
use proto::control::{MetaResponse, SessionKind, VolumeRef};
use proto::limits::{CHUNK_SHIFT_DEFAULT, DOWN_OUT_DEFAULT};
use proto::{BranchId, Geometry, NodeId, Span};
use schema::rows::DownCause;
use schema::{rpc, v1};

const NODES: u32 = 100;
const DRIVE_BYTES: u64 = 16 << 40;
const GEOMETRY: Geometry = Geometry { size: 40 << 30, chunk_shift: CHUNK_SHIFT_DEFAULT };
/// Each short measurement is the mean of this many runs.
const REPEATS: u32 = 4;

fn resident_mib() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("this is Linux");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
    line.and_then(|kib| kib.parse::<f64>().ok()).expect("a number") / 1024.0
}

/// Creates the volumes without the leader. Their chunks are placed in one step, which is faster.
fn create_volumes(cluster: &mut Cluster, volumes: u32) {
    let candidate = |(drive, row): (&_, &Drive)| Candidate {
        drive: *drive,
        node: row.node,
        zone: String::new(),
        free: DRIVE_BYTES,
        load: 0,
        slice: None,
    };
    let mut placer = Placer::new(cluster.state.drives().iter().map(candidate).collect());
    let all =
        placer.plan(3, volumes * GEOMETRY.chunks(), GEOMETRY.chunk_bytes(), None).expect("enough nodes");
    for (number, chunks) in all.chunks.chunks(GEOMETRY.chunks() as usize).enumerate() {
        let mut plan = Plan::default();
        for (run, group) in chunks.chunk_by(|a, b| a == b).zip(0..) {
            plan.groups.push(all.groups[usize::from(run[0])].clone());
            plan.chunks.extend(run.iter().map(|_| group));
        }
        let name = format!("volume-{number}");
        cluster.apply(VolumeCreate {
            name,
            geometry: GEOMETRY,
            class: Class::of_copies(3),
            plan,
            ..Default::default()
        });
        let branch = BranchId(cluster.state.header().last_branch);
        let row = &cluster.state.branches()[&branch];
        let epoch = row.epoch;
        let placement = row.placement;
        cluster.apply(Created {
            branch,
            epoch,
            placement,
            first_chunk: 0,
            end_chunk: u32::MAX,
            failed: Vec::new(),
            replacements: Vec::new(),
        });
        cluster.apply(Detach { branch, epoch, clean: true });
        attach(cluster, branch);
    }
}

fn attach(cluster: &mut Cluster, branch: BranchId) {
    let node = NodeId(1 + u32::try_from(branch.0).expect("few branches") % NODES);
    let volume = VolumeRef::Branch(branch);
    let kind = SessionKind::Guest;
    let op =
        Attach { volume, node, process: PROCESS, kind, force: false, holder_unreachable: false, after: None };
    let Response::Node(MetaResponse::Attached(attached)) = cluster.apply(op) else { panic!("not attached") };
    Session::open(cluster, node, &attached);
}

/// Marks the nodes down, and lets the sessions on the other nodes mark their replicas stale.
fn kill(cluster: &mut Cluster, nodes: std::ops::RangeInclusive<u32>) {
    for node in nodes.map(NodeId) {
        let expected_changes = cluster.state.nodes()[&node].changes;
        cluster.apply(NodeDown { node, expected_changes, cause: DownCause::NoHeartbeat.into() });
        cluster.dead_nodes.insert(node);
        cluster.dead_drives.extend(drives_of(node));
    }
    cluster.sessions.retain(|_, session| !cluster.dead_nodes.contains(&session.node));
    for (branch, session) in &mut cluster.sessions {
        let chunks = cluster.state.chunks(*branch).expect("every branch has chunks").iter();
        let hit = chunks.filter(|(_, c)| c.in_sync().any(|m| cluster.dead_nodes.contains(&m.location.node)));
        session.changed.extend(hit.map(|(chunk, _)| chunk));
    }
    session::run_all(cluster, Span(0));
}

fn mean_ms(mut work: impl FnMut()) -> f64 {
    cpu_seconds(|| (0..REPEATS).for_each(|_| work())) * 1e3 / f64::from(REPEATS)
}

/// Returns the time of `status`, and the number of degraded volumes that it reports.
fn status(cluster: &mut Cluster) -> (f64, f64) {
    let view = cluster.call(rpc::Status, Default::default()).message(rpc::Status).expect("a status");
    (mean_ms(|| drop(cluster.call(rpc::Status, Default::default()))), view.volumes_unhealthy.into())
}

/// Returns the share of a core that the leader uses without any request, in percent.
fn background_percent(cluster: &mut Cluster) -> f64 {
    let usage = cluster.state.drives().keys().map(|drive| (*drive, 0)).collect();
    let start = cluster.now;
    let used = cpu_seconds(|| (0..REPEATS).for_each(|_| cluster.send_heartbeats(&usage)));
    used * 100.0 / (cluster.now.since(start).0 as f64 / 1e9)
}

pub fn measure(volumes: u32) -> Results {
    let mut cluster = Cluster::new(NODES, DRIVE_BYTES);
    cluster.apply(SettingSet { setting: Some(Setting::DownOut(DOWN_OUT_DEFAULT.as_millis())) });
    let keep = Some(v1::Retention { last: 7, ..Default::default() });
    let spec = v1::PlanSpec {
        name: "daily".into(),
        applies_to: vec!["cluster".into()],
        snapshots: Some(v1::PlanSnapshots { schedule: "0 3 * * *".into(), keep }),
        ..Default::default()
    };
    cluster.call(rpc::SetPlan, v1::SetPlanRequest { spec: Some(spec), ..Default::default() });
    let memory_before = resident_mib();
    create_volumes(&mut cluster, volumes);
    let pool = "named".into();
    let drives = cluster.state.drives().keys().copied().collect();
    cluster.apply(PoolAssign { pool, create: true, from: None, drives, keep_data: true });
    cluster.start_leader();
    let memory = resident_mib() - memory_before;

    let mut rows = Vec::new();
    let saving = cpu_seconds(|| rows.extend(cluster.state.rows()));
    let bytes: usize = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
    let mut loaded = None;
    let loading = cpu_seconds(|| loaded = MetaState::load(rows).ok());
    assert!(loaded.is_some_and(|loaded| loaded == cluster.state), "the indexes are up to date");

    let healthy = status(&mut cluster);
    let idle = background_percent(&mut cluster);
    let listing = cpu_seconds(|| drop(cluster.call(rpc::ListVolumes, Default::default())));
    kill(&mut cluster, 1..=1);
    let one_down = status(&mut cluster);
    let degraded = background_percent(&mut cluster);
    kill(&mut cluster, 2..=10);
    let ten_down = status(&mut cluster);
    vec![
        ("memory_mib", memory),
        ("snapshot_mib", (bytes >> 20) as f64),
        ("save_ms", saving * 1e3),
        ("load_ms", loading * 1e3),
        ("list_ms", listing * 1e3),
        ("idle_percent", idle),
        ("one_down_percent", degraded),
        ("healthy_ms", healthy.0),
        ("one_down_ms", one_down.0),
        ("one_down_degraded", one_down.1),
        ("ten_down_ms", ten_down.0),
        ("ten_down_degraded", ten_down.1),
    ]
}
