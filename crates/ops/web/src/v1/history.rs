//! This metad's history of I/O and capacity.

use super::parse_drive;
use crate::app::Shared;
use crate::error::{Error, Result};
use crate::monitor::history::{self, Points, Subject};
use api::v1::ShowVolumeRequest;
use axum::Json;
use axum::extract::{Query, State};
use client::control::Rpc;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A period that ends now. `live` is five minutes.
#[derive(Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Range {
    #[default]
    Live,
    Hour,
    Day,
    Month,
    Year,
}

impl From<Range> for history::Range {
    fn from(range: Range) -> history::Range {
        match range {
            Range::Live => history::Range::Live,
            Range::Hour => history::Range::Hour,
            Range::Day => history::Range::Day,
            Range::Month => history::Range::Month,
            Range::Year => history::Range::Year,
        }
    }
}

/// The time axis of a history. Each list of values has one element per time, which is null where nothing was measured.
#[derive(Serialize, ToSchema)]
struct Axis {
    /// The length of the requested period.
    range_seconds: u64,
    /// The time over which each value is averaged.
    step_seconds: u64,
    /// The start of each step.
    time_ms: Vec<u64>,
}

impl Axis {
    fn new<T>(range: history::Range, points: &Points<T>) -> Axis {
        let time_ms = points.iter().map(|(secs, _)| secs * 1000).collect();
        Axis { range_seconds: range.secs(), step_seconds: range.step_secs(), time_ms }
    }
}

fn column<T, V>(points: &Points<T>, value: impl Fn(&T) -> Option<V>) -> Vec<Option<V>> {
    points.iter().map(|(_, point)| point.as_ref().and_then(&value)).collect()
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct IoQuery {
    /// The period. I/O is not kept for a year.
    #[param(inline)]
    range: Option<Range>,
    /// Selects the guests of the volume with this name.
    volume: Option<String>,
    /// Selects the guests on the node with this name.
    node: Option<String>,
    /// Selects the drive with this id.
    drive: Option<String>,
}

/// Past I/O.
#[derive(Serialize, ToSchema)]
pub struct IoHistory {
    #[serde(flatten)]
    axis: Axis,
    read_iops: Vec<Option<f32>>,
    write_iops: Vec<Option<f32>>,
    read_bytes_per_second: Vec<Option<f32>>,
    write_bytes_per_second: Vec<Option<f32>>,
    read_latency_seconds: Vec<Option<f32>>,
    write_latency_seconds: Vec<Option<f32>>,
    p99_latency_seconds: Vec<Option<f32>>,
}

/// Returns the past I/O of all guests, or of one volume, node or drive.
#[utoipa::path(
    get, path = "/api/v1/history/io", params(IoQuery),
    responses((status = 200, description = "The history", body = IoHistory))
)]
pub async fn show_io_history(State(app): Shared, Query(query): Query<IoQuery>) -> Result<Json<IoHistory>> {
    let range = history::Range::from(query.range.unwrap_or_default());
    if range == history::Range::Year {
        return Err(Error::malformed("the history of I/O covers at most a month"));
    }
    let subject = match (query.volume, query.node, query.drive) {
        (None, None, None) => Subject::Cluster,
        (Some(name), None, None) => Subject::Volume(name),
        (None, Some(name), None) => Subject::Node(name),
        (None, None, Some(id)) => Subject::Drive(parse_drive(&id)?),
        _ => return Err(Error::malformed("only one of volume, node and drive may be given")),
    };
    // The history is kept by name, and an earlier volume may have had the same one.
    let mut created_secs = 0;
    if let (Subject::Volume(name), None) = (&subject, app.view().outage) {
        let request = ShowVolumeRequest { name: name.clone(), first_chunk: 0, chunk_limit: 0 };
        created_secs =
            app.call(request, Rpc::show_volume).await?.volume.unwrap_or_default().created_ms / 1000;
    }
    let mut points = app.monitor.history().io(&subject, range);
    points.retain(|(secs, _)| secs + range.step_secs() > created_secs);
    Ok(Json(IoHistory {
        axis: Axis::new(range, &points),
        read_iops: column(&points, |point| Some(point.read_iops)),
        write_iops: column(&points, |point| Some(point.write_iops)),
        read_bytes_per_second: column(&points, |point| Some(point.read_bytes_per_second)),
        write_bytes_per_second: column(&points, |point| Some(point.write_bytes_per_second)),
        read_latency_seconds: column(&points, |point| point.read_latency_seconds),
        write_latency_seconds: column(&points, |point| point.write_latency_seconds),
        p99_latency_seconds: column(&points, |point| point.p99_latency_seconds),
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct CapacityQuery {
    /// The period.
    #[param(inline)]
    range: Option<Range>,
}

/// Past capacity. `Capacity` describes the amounts.
#[derive(Serialize, ToSchema)]
pub struct CapacityHistory {
    #[serde(flatten)]
    axis: Axis,
    stored_bytes: Vec<Option<f64>>,
    usable_bytes: Vec<Option<f64>>,
    provisioned_bytes: Vec<Option<f64>>,
}

/// Returns the past capacity of the cluster.
#[utoipa::path(
    get, path = "/api/v1/history/capacity", params(CapacityQuery),
    responses((status = 200, description = "The history", body = CapacityHistory))
)]
pub async fn show_capacity_history(
    State(app): Shared,
    Query(query): Query<CapacityQuery>,
) -> Json<CapacityHistory> {
    let range = query.range.unwrap_or_default().into();
    let points = app.monitor.history().capacity(range);
    Json(CapacityHistory {
        axis: Axis::new(range, &points),
        stored_bytes: column(&points, |point| Some(point.stored.round())),
        usable_bytes: column(&points, |point| Some(point.usable.round())),
        provisioned_bytes: column(&points, |point| Some(point.provisioned.round())),
    })
}
