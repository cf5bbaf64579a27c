//! The data of `top`, and its tables.

use super::state::{Sort, View};
use crate::error::Result;
use crate::output::figures::{latency, mean_latency, node_state, per_second, percent, throughput};
use client::control::{Control, Rpc};
use client::follow::Follower;
use grpc::v1::{self, IoRates};
use proto::control::health::STALL_AFTER;
use proto::text::{drive_id, format_size, list, text_if};
use schema::json;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The list of volumes is fetched again after an event, or else after this time. It can be far larger than a sample.
const VOLUMES_LIFETIME: Duration = Duration::from_secs(6);
/// A volume with a request of this age is highlighted.
const STALLED_MS: u64 = 1000;

/// Fetches overviews.
pub struct Source {
    control: Control,
    samples: Follower<v1::ClusterSample>,
    volumes: Rc<[v1::VolumeSummary]>,
    /// When `volumes` was fetched, and the number of the latest event at that time.
    listed: Option<(Instant, u64)>,
}

impl Source {
    /// Returns a source that has fetched nothing yet.
    pub fn new(control: Control) -> Source {
        Source { control, samples: Follower::default(), volumes: Rc::default(), listed: None }
    }

    /// Waits for the next sample.
    ///
    /// # Errors
    ///
    /// Fails if the leader does not respond or denies access.
    pub async fn fetch(&mut self) -> Result<Overview> {
        let samples = self.samples.skip_backlog();
        let sample =
            samples.next(&self.control, v1::SampleRequest {}, Rpc::watch_samples, Rpc::sample).await?;
        if self
            .listed
            .is_none_or(|(at, event)| at.elapsed() >= VOLUMES_LIFETIME || event != sample.last_event)
        {
            self.volumes =
                self.control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes.into();
            self.listed = Some((Instant::now(), sample.last_event));
        }
        Ok(Overview { sample, volumes: self.volumes.clone() })
    }
}

/// A column of a table.
#[derive(Clone, Copy)]
pub struct Column {
    pub title: &'static str,
    /// For figures, which are aligned right, the width that keeps the column from jumping. 0 for text.
    pub figure_width: usize,
    /// On a narrow screen, the columns with the highest rank are omitted first. Rank 0 always stays.
    pub rank: u8,
}

const fn text(title: &'static str, rank: u8) -> Column {
    Column { title, figure_width: 0, rank }
}

const fn figure(title: &'static str, figure_width: usize, rank: u8) -> Column {
    Column { title, figure_width, rank }
}

/// The columns that every table has in its middle. [`io_cells`] fills them.
const IO_COLUMNS: [Column; 7] = [
    figure("R/S", 5, 1),
    figure("W/S", 5, 1),
    figure("READ", 11, 3),
    figure("WRITE", 11, 3),
    figure("R-LAT", 7, 2),
    figure("W-LAT", 7, 2),
    figure("P99", 7, 5),
];

fn io_cells(io: Option<IoRates>) -> [String; 7] {
    let Some(io) = io else { return Default::default() };
    [
        per_second(io.read_iops),
        per_second(io.write_iops),
        throughput(io.read_bytes_per_second),
        throughput(io.write_bytes_per_second),
        mean_latency(io.read_iops, io.read_latency_seconds),
        mean_latency(io.write_iops, io.write_latency_seconds),
        latency(io.p99_latency_seconds),
    ]
}

impl View {
    pub(super) fn columns(self) -> Vec<Column> {
        let (before, after): (&[Column], &[Column]) = match self {
            View::Volumes => (
                &[text("VOLUME", 0), text("HOST", 4), text("STATE", 6)],
                &[figure("QUEUE", 5, 8), figure("OLDEST", 7, 7), figure("USED", 9, 7), figure("SIZE", 7, 9)],
            ),
            View::Hosts => (
                &[text("HOST", 0), text("STATE", 1)],
                &[
                    figure("NET-IN", 11, 8),
                    figure("NET-OUT", 11, 8),
                    figure("CPU", 4, 4),
                    figure("MEMORY", 9, 9),
                    figure("USE%", 4, 4),
                ],
            ),
            View::Drives => (
                &[text("DRIVE", 0), text("HOST", 1), text("STATE", 4)],
                &[figure("USE%", 4, 4), figure("WEAR", 4, 7), text("PATH", 8)],
            ),
        };
        [before, &IO_COLUMNS, after].concat()
    }
}

/// A volume, a node or a drive.
pub struct Row {
    /// The text for each of [`View::columns`].
    pub cells: Vec<String>,
    pub needs_attention: bool,
    name: String,
    io: Option<IoRates>,
    oldest_request_ms: u64,
    /// The bytes of a volume, or the filled part of a node or a drive.
    used: f64,
}

impl Row {
    /// Returns the figure by which rows are ordered, the highest first.
    fn weight(&self, sort: Sort) -> f64 {
        let io = self.io.unwrap_or_default();
        match sort {
            // A stalled volume completes no requests, but it is the one that the user is looking for.
            Sort::Iops | Sort::Throughput if self.oldest_request_ms >= STALL_AFTER.as_millis() => f64::MAX,
            Sort::Iops => io.iops(),
            Sort::Throughput => io.bytes_per_second(),
            // A stalled request has no latency yet.
            Sort::Latency => io.p99_latency_seconds.max(self.oldest_request_ms as f64 / 1000.0),
            Sort::Used => self.used,
            Sort::Name => 0.0,
        }
    }

    pub fn is_idle(&self) -> bool {
        self.io.is_none_or(|io| io.iops() + io.flush_iops <= 0.0)
    }
}

/// A sample, and the volumes that it omits because they are idle.
pub struct Overview {
    pub(super) sample: v1::ClusterSample,
    pub(super) volumes: Rc<[v1::VolumeSummary]>,
}

/// A volume, or a snapshot that has requests.
#[derive(Default)]
struct Volume<'a> {
    name: &'a str,
    summary: Option<&'a v1::VolumeSummary>,
    /// Has no `io` if the node of the volume's guest is not reporting.
    sample: v1::VolumeSample,
}

impl Overview {
    fn volumes(&self) -> Vec<Volume<'_>> {
        let nodes = self.sample.nodes.iter().filter_map(|n| Some((n.node.as_ref()?, n.reporting)));
        let nodes: BTreeMap<_, _> =
            nodes.map(|(node, reporting)| (node.id, (&node.name, reporting))).collect();
        let mut volumes: BTreeMap<&str, Volume> = BTreeMap::new();
        for summary in self.volumes.iter() {
            let node = nodes.get(&summary.attached_node);
            let sample = v1::VolumeSample {
                nodes: Vec::from_iter(node.map(|(name, _)| (*name).clone())),
                io: node.is_none_or(|(_, reporting)| *reporting).then(IoRates::default),
                ..Default::default()
            };
            volumes.insert(&summary.name, Volume { name: &summary.name, summary: Some(summary), sample });
        }
        for sample in &self.sample.volumes {
            let volume = volumes.entry(&sample.name).or_default();
            volume.name = &sample.name;
            volume.sample = sample.clone();
        }
        volumes.into_values().collect()
    }

    /// Returns the rows of a table in the order `sort`.
    pub(super) fn rows(&self, view: View, sort: Sort) -> Vec<Row> {
        let rows = match view {
            View::Volumes => sorted(&self.volumes(), sort, volume_row, |_| ()),
            View::Hosts => sorted(&self.sample.nodes, sort, node_row, |_| ()),
            View::Drives => sorted(&self.sample.drives, sort, drive_row, |_| ()),
        };
        rows.into_iter().map(|(row, ())| row).collect()
    }

    /// Returns all three tables in the order `sort`.
    pub fn to_json(&self, sort: Sort) -> Value {
        let sample = &self.sample;
        let status = self.sample.status.clone().unwrap_or_default();
        let array = |rows: Vec<(Row, Value)>| Value::from_iter(rows.into_iter().map(|(_, json)| json));
        json!({
            "time_ms": sample.time_ms, "health": status.health().as_str_name(),
            "io": sample.io.as_ref().map(json::of), "capacity": sample.capacity.as_ref().map(json::of),
            "volumes": array(sorted(&self.volumes(), sort, volume_row, volume_json)),
            "nodes": array(sorted(&sample.nodes, sort, node_row, json::of)),
            "drives": array(sorted(&sample.drives, sort, drive_row, json::of)),
        })
    }
}

/// Converts each item to a row and a further value, and orders them.
fn sorted<T, V>(items: &[T], sort: Sort, row: impl Fn(&T) -> Row, value: impl Fn(&T) -> V) -> Vec<(Row, V)> {
    let mut rows = Vec::from_iter(items.iter().map(|item| (row(item), value(item))));
    rows.sort_by(|(a, _), (b, _)| {
        b.weight(sort).total_cmp(&a.weight(sort)).then_with(|| a.name.cmp(&b.name))
    });
    rows
}

fn volume_row(Volume { name, summary, sample }: &Volume) -> Row {
    let state = &*summary.map(|summary| summary.state().to_string()).unwrap_or_default();
    let used = summary.and_then(|summary| summary.used);
    let before = [(*name).to_owned(), list(&sample.nodes), state.into()];
    let after = [
        text_if(sample.in_flight > 0, sample.in_flight.to_string()),
        latency(sample.oldest_request_ms as f64 / 1000.0),
        used.map(format_size).unwrap_or_default(),
        summary.map(|summary| format_size(summary.size)).unwrap_or_default(),
    ];
    let has_errors = sample.io.is_some_and(|io| io.errors_per_second > 0.0);
    Row {
        cells: [&before[..], &io_cells(sample.io.filter(|_| !sample.nodes.is_empty())), &after].concat(),
        needs_attention: !matches!(state, "" | "healthy")
            || has_errors
            || sample.oldest_request_ms >= STALLED_MS,
        name: (*name).into(),
        io: sample.io,
        oldest_request_ms: sample.oldest_request_ms,
        used: used.unwrap_or(0) as f64,
    }
}

fn volume_json(Volume { name, summary, sample }: &Volume) -> Value {
    json!({
        "name": name, "nodes": sample.nodes, "state": summary.map(|summary| summary.state().to_string()),
        "size_bytes": summary.map(|summary| summary.size), "used_bytes": summary.and_then(|summary| summary.used),
        "io": sample.io.as_ref().map(json::of), "in_flight": sample.in_flight,
        "oldest_request_ms": sample.oldest_request_ms,
    })
}

/// Returns the bytes per second that a node receives from and sends to the other nodes.
fn traffic(sample: &v1::NodeSample) -> [f64; 2] {
    let add = |[received, sent]: [f64; 2], link: &v1::LinkActivity| {
        [received + link.received_bytes_per_second, sent + link.sent_bytes_per_second]
    };
    sample.links.iter().fold([0.0; 2], add)
}

fn node_row(sample: &v1::NodeSample) -> Row {
    let node = sample.node.clone().unwrap_or_default();
    let [received, sent] = traffic(sample).map(throughput);
    let measured =
        [received, sent, format!("{:.0}%", sample.cpu_cores * 100.0), format_size(sample.memory_bytes)];
    let measured = measured.map(|cell| text_if(sample.reporting, cell));
    let before = [node.name.clone(), node_state(&node).into()];
    Row {
        cells: [&before[..], &io_cells(sample.io), &measured, &[percent(node.used, node.capacity)]].concat(),
        needs_attention: !node.up,
        name: node.name,
        io: sample.io,
        oldest_request_ms: 0,
        used: node.used as f64 / node.capacity.max(1) as f64,
    }
}

fn drive_row(sample: &v1::DriveSample) -> Row {
    let drive = sample.drive.clone().unwrap_or_default();
    let wear = sample.health.as_ref().and_then(|health| health.wear_ratio);
    let wear = wear.map(|wear| format!("{:.0}%", wear * 100.0)).unwrap_or_default();
    let before = [drive_id(drive.id), drive.node_name.clone(), drive.state().to_string()];
    let after = [percent(drive.used, drive.capacity), wear, drive.path.clone()];
    Row {
        cells: [&before[..], &io_cells(sample.io), &after].concat(),
        needs_attention: !matches!(drive.state(), v1::DriveState::Up | v1::DriveState::Draining),
        name: format!("{} {}", drive.node_name, drive.path),
        io: sample.io,
        oldest_request_ms: 0,
        used: drive.used as f64 / drive.capacity.max(1) as f64,
    }
}
