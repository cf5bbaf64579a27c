//! This metad's history of I/O and capacity.

use crate::app::App;
use crate::auth::Caller;
use crate::error::{Error, Result};
use crate::monitor::history::{self, Points, Subject};
use crate::monitor::writes;
use axum::http::StatusCode;
use client::control::Rpc;
use errors::ErrorCode;
use grpc::v1::{self, ShowVolumeRequest};

fn period(range: v1::HistoryRange) -> Result<history::Range> {
    Ok(match range {
        v1::HistoryRange::Live | v1::HistoryRange::Unspecified => history::Range::Live,
        v1::HistoryRange::Hour => history::Range::Hour,
        v1::HistoryRange::Day => history::Range::Day,
        v1::HistoryRange::Month => history::Range::Month,
        v1::HistoryRange::Year => history::Range::Year,
        v1::HistoryRange::Minutes => return Err(Error::malformed("only a volume has a history in minutes")),
    })
}

/// Returns when the volume was created, in Unix seconds. The history is kept by name, and an earlier volume may have had
/// the same one. Without a leader, the result is 0.
async fn created_secs(app: &App, name: &str) -> Result<u64> {
    if app.view().outage.is_some() {
        return Ok(0);
    }
    let request = ShowVolumeRequest { name: name.into(), first_chunk: 0, chunk_limit: 0 };
    Ok(app.call(request, Rpc::show_volume).await?.volume.unwrap_or_default().created_ms / 1000)
}

/// Returns the writes of a volume in each minute.
async fn minutes(app: &App, name: &str) -> Result<v1::IoHistory> {
    let created_secs = created_secs(app, name).await?;
    let mut points = app.monitor.history().writes().of(name);
    points.retain(|(secs, _)| secs + 60 > created_secs);

    let time_ms = points.iter().map(|(secs, _)| secs * 1000).collect();
    Ok(v1::IoHistory {
        axis: Some(v1::HistoryAxis {
            range_seconds: u64::from(writes::MINUTES) * 60,
            step_seconds: 60,
            time_ms,
        }),
        write_bytes_per_second: column(&points, |rate| Some(*rate)),
        ..Default::default()
    })
}

fn axis<T>(range: history::Range, points: &Points<T>) -> Option<v1::HistoryAxis> {
    let time_ms = points.iter().map(|(secs, _)| secs * 1000).collect();
    Some(v1::HistoryAxis { range_seconds: range.secs(), step_seconds: range.step_secs(), time_ms })
}

/// Returns one value per point, or NaN where nothing was measured.
fn column<T, V: From<f32>>(points: &Points<T>, value: impl Fn(&T) -> Option<V>) -> Vec<V> {
    points.iter().map(|(_, point)| point.as_ref().and_then(&value).unwrap_or(f32::NAN.into())).collect()
}

pub async fn io(app: &App, query: v1::IoHistoryRequest) -> Result<v1::IoHistory> {
    if let (v1::HistoryRange::Minutes, Some(name)) = (query.range(), &query.volume) {
        return minutes(app, name).await;
    }
    let range = period(query.range())?;
    if range == history::Range::Year {
        return Err(Error::malformed("the history of I/O covers at most a month"));
    }
    let subject = match (query.volume, query.node, query.drive) {
        (None, None, None) => Subject::Cluster,
        (Some(name), None, None) => Subject::Volume(name),
        (None, Some(name), None) => Subject::Node(name),
        (None, None, Some(id)) => Subject::Drive(id),
        _ => return Err(Error::malformed("only one of `volume`, `node` and `drive` may be given")),
    };
    let created_secs = if let Subject::Volume(name) = &subject { created_secs(app, name).await? } else { 0 };
    let mut points = app.monitor.history().io(&subject, range);
    points.retain(|(secs, _)| secs + range.step_secs() > created_secs);
    Ok(v1::IoHistory {
        axis: axis(range, &points),
        read_iops: column(&points, |point| Some(point.read_iops)),
        write_iops: column(&points, |point| Some(point.write_iops)),
        read_bytes_per_second: column(&points, |point| Some(point.read_bytes_per_second)),
        write_bytes_per_second: column(&points, |point| Some(point.write_bytes_per_second)),
        read_latency_seconds: column(&points, |point| point.read_latency_seconds),
        write_latency_seconds: column(&points, |point| point.write_latency_seconds),
        p99_latency_seconds: column(&points, |point| point.p99_latency_seconds),
    })
}

pub async fn of_volume(app: &App, caller: &Caller, query: v1::VolumeHistoryRequest) -> Result<v1::IoHistory> {
    let v1::VolumeHistoryRequest { name, range } = query;
    if let Some(project) = caller.token.rights().and_then(|rights| rights.project)
        && proto::names::project_of(&name) != Some(project.as_str())
    {
        let message = format!("project {project} has no volume {name:.200}");
        return Err(Error::new(StatusCode::NOT_FOUND, ErrorCode::NOT_FOUND, message).remedy("check the name"));
    }
    io(app, v1::IoHistoryRequest { volume: Some(name), range, ..Default::default() }).await
}

pub fn capacity(app: &App, query: v1::CapacityHistoryRequest) -> Result<v1::CapacityHistory> {
    let range = period(query.range())?;
    let points = app.monitor.history().capacity(range);
    Ok(v1::CapacityHistory {
        axis: axis(range, &points),
        stored_bytes: column(&points, |point| Some(point.stored.round())),
        usable_bytes: column(&points, |point| Some(point.usable.round())),
        provisioned_bytes: column(&points, |point| Some(point.provisioned.round())),
    })
}
