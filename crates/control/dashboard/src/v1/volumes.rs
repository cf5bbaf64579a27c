//! Searches, sorts and pages the list of volumes.

use crate::app::App;
use crate::auth::Caller;
use crate::error::{Error, Result};
use client::selector::Selector;
use grpc::v1::{self, VolumeFilter, VolumeOrder, VolumeState};
use proto::control::health::STALL_AFTER;
use std::collections::BTreeMap;

const PAGE_MAX: usize = 1000;

/// Searches, sorts and pages `all`, which is sorted by name.
fn select(
    all: &[v1::VolumeSummary],
    sample: &v1::ClusterSample,
    query: &v1::SearchVolumesRequest,
) -> v1::VolumeMatches {
    let busy: BTreeMap<&str, _> = sample.volumes.iter().map(|volume| (&*volume.name, volume)).collect();
    let search = query.search.to_lowercase();
    let waited_ms =
        |volume: &v1::VolumeSummary| busy.get(&*volume.name).map_or(0, |volume| volume.oldest_request_ms);
    let is_stalled = |volume: &v1::VolumeSummary| waited_ms(volume) >= STALL_AFTER.as_millis();
    let matches = |volume: &&v1::VolumeSummary| {
        let passes = match query.filter() {
            VolumeFilter::Unspecified => true,
            VolumeFilter::Attached => volume.attached_node != 0,
            VolumeFilter::Detached => volume.attached_node == 0,
            VolumeFilter::Unhealthy => volume.state() != VolumeState::Healthy || is_stalled(volume),
        };
        passes && (search.is_empty() || volume.name.to_lowercase().contains(&search))
    };
    let key = |volume: &v1::VolumeSummary| {
        let io = busy.get(&*volume.name).and_then(|volume| volume.io).unwrap_or_default();
        match query.sort() {
            VolumeOrder::Name | VolumeOrder::Unspecified => 0.0,
            VolumeOrder::State if is_stalled(volume) => f64::MAX,
            VolumeOrder::State => {
                f64::from(volume.unhealthy_chunks) + f64::from(volume.state() != VolumeState::Healthy)
            }
            VolumeOrder::Size => volume.size as f64,
            VolumeOrder::Used => volume.used.unwrap_or(0) as f64,
            VolumeOrder::Iops => io.iops(),
            VolumeOrder::Throughput => io.bytes_per_second(),
            VolumeOrder::Latency => io.p99_latency_seconds.max(waited_ms(volume) as f64 / 1000.0),
        }
    };
    let mut found: Vec<_> = all.iter().filter(matches).map(|volume| (key(volume), volume)).collect();
    found.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    if query.reverse {
        found.reverse();
    }
    let page = found.iter().skip(query.offset as usize).take(PAGE_MAX.min(query.limit as usize));
    let volumes = page.map(|&(_, volume)| {
        let activity = busy.get(&*volume.name).copied().cloned().unwrap_or_default();
        v1::VolumeMatch {
            volume: Some(volume.clone()),
            io: Some(activity.io.unwrap_or_default()),
            in_flight: activity.in_flight,
            oldest_request_ms: activity.oldest_request_ms,
        }
    });
    v1::VolumeMatches { total: found.len() as u64, volumes: volumes.collect() }
}

pub async fn search(
    app: &App,
    caller: &Caller,
    query: v1::SearchVolumesRequest,
) -> Result<v1::VolumeMatches> {
    let project = caller.project();
    let mut volumes = app.volumes(project.as_deref()).await?;
    let sample = app.sample().await?;
    let selector = query.selector.as_deref().map(str::parse::<Selector>).transpose();
    let selector = selector.map_err(|error| Error::malformed(error.to_string()))?;
    if project.is_some() || selector.is_some() {
        let is_wanted = |volume: &&v1::VolumeSummary| {
            project.as_deref().is_none_or(|project| proto::names::project_of(&volume.name) == Some(project))
                && selector.as_ref().is_none_or(|selector| selector.matches(volume))
        };
        volumes = volumes.iter().filter(is_wanted).cloned().collect();
    }
    Ok(select(&volumes, &sample, &query))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_searched_filtered_sorted_and_paged() {
        let volume = |name: &str, attached_node| v1::VolumeSummary {
            name: name.into(),
            attached_node,
            ..Default::default()
        };
        let all = [volume("DB", 1), volume("a", 0), volume("db2", 0), volume("web", 2)];
        let io = Some(v1::IoRates { write_iops: 5.0, ..Default::default() });
        let busy = v1::VolumeSample { name: "web".into(), io, ..Default::default() };
        let stalled = v1::VolumeSample { name: "db2".into(), oldest_request_ms: 6000, ..Default::default() };
        let sample = v1::ClusterSample { volumes: vec![busy, stalled], ..Default::default() };
        let listed = |query: &str| {
            let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
            let object =
                pairs.map(|(key, value)| (key.into(), value.parse().unwrap_or(value.into()))).collect();
            let message =
                schema::json::read(&schema::reflect::descriptor::<v1::SearchVolumesRequest>(), &object);
            let query = message.unwrap().transcode_to().unwrap();
            let v1::VolumeMatches { total, volumes } = select(&all, &sample, &query);
            format!(
                "{total}: {}",
                Vec::from_iter(volumes.into_iter().map(|found| found.volume.unwrap().name)).join(" ")
            )
        };
        assert_eq!(listed("sort=iops"), "4: web DB a db2");
        assert_eq!(listed("sort=latency"), "4: db2 DB a web");
        assert_eq!(listed("sort=state"), "4: db2 DB a web");
        assert_eq!(listed("search=dB&reverse=true"), "2: db2 DB");
        assert_eq!(listed("filter=attached"), "2: DB web");
        assert_eq!(listed("offset=1&limit=2"), "4: a db2");
        assert_eq!(listed("offset=9"), "4: ");
    }
}
