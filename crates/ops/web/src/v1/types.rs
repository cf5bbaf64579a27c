//! The JSON types that several routes use.

use super::non_empty;
use api::v1;
use axum::Json;
use serde::Serialize;
use utoipa::ToSchema;

/// Current rates and latencies of I/O. A latency is 0 if there was no such operation.
#[derive(Clone, Copy, Default, Serialize, ToSchema)]
pub struct Io {
    read_iops: f64,
    write_iops: f64,
    flush_iops: f64,
    read_bytes_per_second: f64,
    write_bytes_per_second: f64,
    /// The mean latency of reads.
    read_latency_seconds: f64,
    /// The mean latency of writes.
    write_latency_seconds: f64,
    /// The mean latency of flushes.
    flush_latency_seconds: f64,
    /// The 99th percentile of all operations, estimated from a histogram.
    p99_latency_seconds: f64,
    errors_per_second: f64,
}

impl From<v1::IoRates> for Io {
    fn from(io: v1::IoRates) -> Io {
        Io {
            read_iops: io.read_iops,
            write_iops: io.write_iops,
            flush_iops: io.flush_iops,
            read_bytes_per_second: io.read_bytes_per_second,
            write_bytes_per_second: io.write_bytes_per_second,
            read_latency_seconds: io.read_latency_seconds,
            write_latency_seconds: io.write_latency_seconds,
            flush_latency_seconds: io.flush_latency_seconds,
            p99_latency_seconds: io.p99_latency_seconds,
            errors_per_second: io.errors_per_second,
        }
    }
}

/// The current requests to a volume.
#[derive(Default, Serialize, ToSchema)]
pub struct Activity {
    io: Io,
    /// The number of requests that have not completed.
    in_flight: u32,
    /// The age of the oldest of them, in milliseconds.
    oldest_request_ms: u64,
}

impl From<&v1::VolumeSample> for Activity {
    fn from(sample: &v1::VolumeSample) -> Activity {
        let io = sample.io.unwrap_or_default().into();
        Activity { io, in_flight: sample.in_flight, oldest_request_ms: sample.oldest_request_ms }
    }
}

/// The progress of resyncs and rebuilds.
#[derive(Serialize, ToSchema)]
pub struct Resync {
    /// Bytes that still have to be compared or transferred.
    pub left_bytes: u64,
    /// The recent throughput in bytes per second.
    pub rate: u64,
}

/// A background job.
#[derive(Serialize, ToSchema)]
pub struct Job {
    /// The job's id, such as `j7`.
    job: String,
    kind: String,
    /// The object that the job works on, such as `node n3`.
    target: String,
    /// `running`, `done`, `cancelled`, `failed` or `aborted`.
    state: String,
    started_ms: u64,
    /// 0 while the job is running.
    ended_ms: u64,
    done_bytes: u64,
    /// 0 while the amount is unknown.
    total_bytes: u64,
    /// Why the job is stalled or has failed. Empty otherwise.
    reason: String,
    /// The estimated remaining time.
    left_seconds: Option<u64>,
    /// For a drain, the number of replicas that still have to move.
    left_replicas: u64,
}

impl From<&v1::Job> for Job {
    fn from(job: &v1::Job) -> Job {
        Job {
            job: format!("j{}", job.id),
            kind: job.kind.clone(),
            target: job.target.clone(),
            state: job.state.clone(),
            started_ms: job.started_ms,
            ended_ms: job.ended_ms,
            done_bytes: job.done,
            total_bytes: job.total,
            reason: job.problem.clone(),
            left_seconds: job.seconds_left,
            left_replicas: job.replicas_left,
        }
    }
}

/// The result of a request that may have to move replicas.
#[derive(Serialize, ToSchema)]
pub struct Drain {
    /// The job that moves them. Null if none has to move, and after a return to service.
    job: Option<Job>,
}

impl Drain {
    pub fn respond(response: v1::DrainResponse) -> Json<Drain> {
        Json(Drain { job: response.job.as_ref().map(Job::from) })
    }
}

/// An entry of the event log.
#[derive(Serialize, ToSchema)]
pub struct Event {
    /// The sequence number.
    number: u64,
    time_ms: u64,
    /// `info`, `warn` or `error`.
    severity: String,
    kind: String,
    text: String,
    /// Who requested the change. Null if the cluster acted by itself.
    caller: Option<String>,
}

impl From<&v1::Event> for Event {
    fn from(event: &v1::Event) -> Event {
        Event {
            number: event.number,
            time_ms: event.time_ms,
            severity: event.severity.clone(),
            kind: event.kind.clone(),
            text: event.text.clone(),
            caller: non_empty(&event.caller),
        }
    }
}

/// Returns a node's name, or its id in the form `n3` if the sample does not have the node yet.
pub fn node_name(sample: &v1::ClusterSample, id: u32) -> String {
    let node = sample.nodes.iter().filter_map(|sample| sample.node.as_ref()).find(|node| node.id == id);
    node.map_or_else(|| format!("n{id}"), |node| node.name.clone())
}
