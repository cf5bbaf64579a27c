//! The overview, nodes, drives, jobs and events. All but the events come from the latest sample.

use super::types::{Activity, Event, Io, Job, Resync, node_name};
use super::{convert, non_empty};
use crate::app::{App, Shared};
use crate::error::Result;
use crate::monitor::View;
use api::v1;
use axum::Json;
use axum::extract::{Query, State};
use client::control::Rpc;
use proto::DriveId;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The number of entries in the cluster's event log.
pub const EVENTS_MAX: u32 = 10_000;
/// The number of volumes in the overview.
const BUSIEST_MAX: usize = 6;

/// The state of the cluster as one metad sees it.
#[derive(Serialize, ToSchema)]
pub struct Overview {
    /// The host of the metad that has responded.
    host: String,
    /// The release of that metad.
    version: String,
    /// `HEALTH_OK`, `HEALTH_WARN` or `HEALTH_ERR`. It is `HEALTH_ERR` during an outage.
    health: String,
    /// Set while this metad cannot reach a leader.
    outage: Option<Check>,
    /// The latest sample. It is out of date during an outage, and null if there has been none since metad started.
    cluster: Option<Cluster>,
}

impl Overview {
    pub fn new(app: &App, view: &View) -> Overview {
        let status =
            view.sample.as_ref().filter(|_| view.outage.is_none()).and_then(|sample| sample.status.as_ref());
        Overview {
            host: app.monitor.local().host_name(),
            version: proto::compat::VERSION.into(),
            health: status.map_or(v1::Health::Err, v1::ClusterStatus::health).as_str_name().into(),
            outage: view.outage.as_ref().map(Check::from),
            cluster: view.sample.as_deref().map(Cluster::from),
        }
    }
}

/// A problem.
#[derive(Serialize, ToSchema)]
struct Check {
    /// `HEALTH_WARN` or `HEALTH_ERR`.
    health: String,
    /// The stable health code, such as `NODE_DOWN`.
    code: String,
    text: String,
    since_ms: Option<u64>,
    /// The automatic recovery in progress, or the remedy.
    action: String,
}

impl From<&v1::HealthCheck> for Check {
    fn from(check: &v1::HealthCheck) -> Check {
        let v1::HealthCheck { code, text, since_ms, action, .. } = check.clone();
        Check { health: check.health().as_str_name().into(), code, text, since_ms, action }
    }
}

/// Health, capacity and I/O at one time.
#[derive(Serialize, ToSchema)]
struct Cluster {
    name: String,
    /// When the leader took the sample.
    time_ms: u64,
    checks: Vec<Check>,
    /// Whether all data would stay readable and writable after the loss of any one node.
    survives_one_node: bool,
    nodes: u32,
    nodes_up: u32,
    drives: u32,
    drives_up: u32,
    volumes: u32,
    volumes_unhealthy: u32,
    jobs_running: usize,
    metads: Vec<Metad>,
    resync: Resync,
    capacity: Capacity,
    /// The requests of all guests.
    io: Io,
    /// The few volumes and snapshots with the most IOPS.
    busiest: Vec<BusyVolume>,
    /// The number of the latest event.
    last_event: u64,
}

impl From<&v1::ClusterSample> for Cluster {
    fn from(sample: &v1::ClusterSample) -> Cluster {
        let status = sample.status.clone().unwrap_or_default();
        let leader = status.metad.as_ref().map(|metad| metad.leader);
        let metads = sample.metads.iter().map(|sample| {
            let v1::EnrolledMetad { id, name, address, voter } = sample.metad.clone().unwrap_or_default();
            let dashboard = non_empty(&sample.dashboard);
            Metad { id, name, address, voter, leader: leader == Some(id), up: sample.up, dashboard }
        });
        let mut busiest: Vec<_> = sample.volumes.iter().collect();
        let iops = |volume: &v1::VolumeSample| volume.io.unwrap_or_default().iops();
        busiest.sort_by(|a, b| iops(b).total_cmp(&iops(a)));
        let busiest = busiest.into_iter().take(BUSIEST_MAX).map(|volume| BusyVolume {
            name: volume.name.clone(),
            nodes: volume.nodes.clone(),
            activity: volume.into(),
        });
        Cluster {
            time_ms: sample.time_ms,
            checks: convert(&status.checks),
            survives_one_node: status.survives_one_node,
            nodes: status.nodes,
            nodes_up: status.nodes_up,
            drives: status.drives,
            drives_up: status.drives_up,
            volumes: status.volumes,
            volumes_unhealthy: status.volumes_unhealthy,
            jobs_running: sample.jobs.iter().filter(|job| job.state == "running").count(),
            metads: metads.collect(),
            resync: Resync { left_bytes: status.resync_left, rate: status.resync_rate },
            capacity: sample.capacity.clone().unwrap_or_default().into(),
            io: sample.io.unwrap_or_default().into(),
            busiest: busiest.collect(),
            last_event: sample.last_event,
            name: status.name,
        }
    }
}

/// A metadata daemon.
#[derive(Serialize, ToSchema)]
struct Metad {
    id: u64,
    /// The name of its host.
    name: String,
    address: String,
    /// False for a standby.
    voter: bool,
    leader: bool,
    /// Whether it has contacted the leader in the last 15 seconds.
    up: bool,
    /// The URL of its dashboard, if the leader knows it.
    dashboard: Option<String>,
}

/// A volume or snapshot that has requests.
#[derive(Serialize, ToSchema)]
struct BusyVolume {
    /// The volume's name, or `VOLUME@SNAPSHOT`.
    name: String,
    /// The nodes on which the requests are made.
    nodes: Vec<String>,
    #[serde(flatten)]
    activity: Activity,
}

/// Raw and usable capacity.
#[derive(Serialize, ToSchema)]
pub struct Capacity {
    /// The capacity of all drives.
    raw_bytes: u64,
    /// The allocated space on all drives, counting every copy.
    raw_used_bytes: u64,
    /// The number of copies that the usable capacity assumes.
    copies: u32,
    /// The sum of `stored_bytes` and `usable_free_bytes`.
    usable_bytes: u64,
    /// The data in volumes, snapshots and the trash, counting one copy.
    stored_bytes: u64,
    /// The data that can still be written.
    usable_free_bytes: u64,
    /// The sum of the sizes of the volumes.
    provisioned_bytes: u64,
    /// `usable_free_bytes` after `critical_node` is lost and rebuilt. It is negative if the replicas do not fit, and
    /// null if too few nodes would remain.
    free_after_node_loss_bytes: Option<i64>,
    critical_node: Option<String>,
    /// Null with less than an hour of history.
    growth_bytes_per_day: Option<f64>,
    /// Null if the data is not growing.
    days_until_full: Option<f64>,
}

impl From<v1::CapacitySummary> for Capacity {
    fn from(capacity: v1::CapacitySummary) -> Capacity {
        Capacity {
            raw_bytes: capacity.raw,
            raw_used_bytes: capacity.raw_used,
            copies: capacity.copies,
            usable_bytes: capacity.usable,
            stored_bytes: capacity.stored,
            usable_free_bytes: capacity.usable_free,
            provisioned_bytes: capacity.provisioned,
            free_after_node_loss_bytes: capacity.free_after_node_loss,
            critical_node: non_empty(&capacity.critical_node),
            growth_bytes_per_day: capacity.growth_per_day,
            days_until_full: capacity.days_until_full,
        }
    }
}

/// Returns the cluster's health with remedies, its capacity and its I/O.
#[utoipa::path(get, path = "/api/v1/overview", responses((status = 200, description = "The overview", body = Overview)))]
pub async fn show_overview(State(app): Shared) -> Json<Overview> {
    // This waits for the first poll. If that has failed, the view has the outage.
    let _ = app.sample().await;
    Json(Overview::new(&app, &app.view()))
}

/// A list of nodes.
#[derive(Serialize, ToSchema)]
pub struct Nodes {
    nodes: Vec<Node>,
}

/// A storage node.
#[derive(Serialize, ToSchema)]
struct Node {
    id: u32,
    name: String,
    /// Empty if there is none.
    zone: String,
    data_address: String,
    /// `up`, `draining`, `drained`, `down` or `flapping`.
    state: String,
    up: bool,
    down_since_ms: Option<u64>,
    draining: bool,
    maintenance: bool,
    /// The ids of its drives.
    drives: Vec<String>,
    replicas: u64,
    sessions: u32,
    capacity_bytes: u64,
    used_bytes: u64,
    /// Whether the node has sent measurements in the last few seconds. If not, the following fields are 0 or empty.
    reporting: bool,
    /// The requests of the guests on this node.
    io: Io,
    links: Vec<Link>,
    /// How far the node's clock is ahead of the leader's, in milliseconds.
    clock_offset_ms: i64,
    /// The CPU time that blockd uses per second.
    cpu_cores: f64,
    memory_bytes: u64,
}

/// The replication traffic between a node and one peer.
#[derive(Serialize, ToSchema)]
struct Link {
    /// The name of the other node.
    peer: String,
    connected: bool,
    round_trip_seconds: Option<f64>,
    sent_bytes_per_second: f64,
    received_bytes_per_second: f64,
}

impl Node {
    fn new(cluster: &v1::ClusterSample, sample: &v1::NodeSample) -> Node {
        let node = sample.node.clone().unwrap_or_default();
        let state = match (node.up, node.draining) {
            (false, _) if node.held_out_ms.is_some() => "flapping",
            (false, _) => "down",
            (true, true) if node.replicas == 0 => "drained",
            (true, true) => "draining",
            (true, false) => "up",
        };
        let links = sample.links.iter().map(|link| Link {
            peer: node_name(cluster, link.peer),
            connected: link.connected,
            round_trip_seconds: link.round_trip_seconds,
            sent_bytes_per_second: link.sent_bytes_per_second,
            received_bytes_per_second: link.received_bytes_per_second,
        });
        Node {
            id: node.id,
            name: node.name,
            zone: node.zone,
            data_address: node.data_address,
            state: state.into(),
            up: node.up,
            down_since_ms: node.down_since_ms,
            draining: node.draining,
            maintenance: node.maintenance_since_ms.is_some(),
            drives: node.drives.iter().map(|id| DriveId(*id).to_string()).collect(),
            replicas: node.replicas,
            sessions: node.sessions,
            capacity_bytes: node.capacity,
            used_bytes: node.used,
            reporting: sample.reporting,
            io: sample.io.unwrap_or_default().into(),
            links: links.collect(),
            clock_offset_ms: sample.clock_offset_ms,
            cpu_cores: sample.cpu_cores,
            memory_bytes: sample.memory_bytes,
        }
    }
}

/// Lists the nodes with their I/O and their links.
#[utoipa::path(get, path = "/api/v1/nodes", responses((status = 200, description = "The nodes", body = Nodes)))]
pub async fn list_nodes(State(app): Shared) -> Result<Json<Nodes>> {
    let sample = app.sample().await?;
    Ok(Json(Nodes { nodes: sample.nodes.iter().map(|node| Node::new(&sample, node)).collect() }))
}

/// A list of drives.
#[derive(Serialize, ToSchema)]
pub struct Drives {
    drives: Vec<Drive>,
}

/// A drive. The fields from `model` on are the device's own (SMART), and null if it does not provide them.
#[derive(Serialize, ToSchema)]
struct Drive {
    /// 16 hexadecimal digits.
    id: String,
    node: String,
    path: String,
    /// `up`, `down`, `draining`, `rolled-back` or `unconfirmed`.
    state: String,
    down_since_ms: Option<u64>,
    replicas: u64,
    volumes: u32,
    capacity_bytes: u64,
    used_bytes: u64,
    /// Bad blocks that have not been repaired yet.
    bad_blocks: u64,
    /// The progress of the current scrub pass.
    scrubbed_percent: Option<u32>,
    /// The operations of the last two seconds. Null while the node does not report.
    io: Option<Io>,
    /// The operations of about the last minute.
    recent: Option<Io>,
    model: Option<String>,
    serial: Option<String>,
    /// False if the device predicts its own failure.
    smart_passed: Option<bool>,
    /// The part of the rated endurance that is used up. It can exceed 1.
    wear_ratio: Option<f64>,
    media_errors: Option<u64>,
    temperature_celsius: Option<f64>,
}

impl From<&v1::DriveSample> for Drive {
    fn from(sample: &v1::DriveSample) -> Drive {
        let (drive, health) =
            (sample.drive.clone().unwrap_or_default(), sample.health.clone().unwrap_or_default());
        Drive {
            id: DriveId(drive.id).to_string(),
            node: drive.node_name,
            path: drive.path,
            state: drive.state,
            down_since_ms: drive.down_since_ms,
            replicas: drive.replicas,
            volumes: drive.volumes,
            capacity_bytes: drive.capacity,
            used_bytes: drive.used,
            bad_blocks: drive.bad_blocks,
            scrubbed_percent: drive.scrub_percent,
            io: sample.io.map(Io::from),
            recent: sample.recent.map(Io::from),
            model: non_empty(&health.model),
            serial: non_empty(&health.serial),
            smart_passed: health.passed,
            wear_ratio: health.wear_ratio,
            media_errors: health.media_errors,
            temperature_celsius: health.temperature_celsius,
        }
    }
}

/// Lists the drives with their usage, latency and wear.
#[utoipa::path(get, path = "/api/v1/drives", responses((status = 200, description = "The drives", body = Drives)))]
pub async fn list_drives(State(app): Shared) -> Result<Json<Drives>> {
    Ok(Json(Drives { drives: convert(&app.sample().await?.drives) }))
}

/// A list of jobs.
#[derive(Serialize, ToSchema)]
pub struct Jobs {
    jobs: Vec<Job>,
}

/// Lists the running jobs and the most recently finished ones.
#[utoipa::path(get, path = "/api/v1/jobs", responses((status = 200, description = "The jobs", body = Jobs)))]
pub async fn list_jobs(State(app): Shared) -> Result<Json<Jobs>> {
    Ok(Json(Jobs { jobs: convert(&app.sample().await?.jobs) }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct EventsQuery {
    /// Return only events with a higher number.
    after: Option<u64>,
    /// Return at most this many of the most recent events. The default is 100.
    limit: Option<u32>,
}

/// A range of the event log, oldest first.
#[derive(Serialize, ToSchema)]
pub struct Events {
    events: Vec<Event>,
}

/// Returns the most recent entries of the event log.
#[utoipa::path(
    get, path = "/api/v1/events", params(EventsQuery), responses((status = 200, description = "The events", body = Events))
)]
pub async fn list_events(State(app): Shared, Query(query): Query<EventsQuery>) -> Result<Json<Events>> {
    let request =
        v1::ListEventsRequest { after: query.after.unwrap_or(0), limit: query.limit.unwrap_or(100) };
    Ok(Json(Events { events: convert(&app.call(request, Rpc::list_events).await?.events) }))
}
