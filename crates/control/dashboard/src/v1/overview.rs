//! The overview, which comes from the latest sample.

use crate::app::App;
use crate::monitor::View;
use grpc::v1;

/// The number of volumes in an overview without details.
const BUSIEST_MAX: usize = 6;

pub async fn show(app: &App, request: v1::OverviewRequest) -> v1::Overview {
    // This waits for the first poll. If that has failed, the view has the outage.
    let _ = app.sample().await;
    of(app, &app.view(), request.details)
}

pub fn of(app: &App, view: &View, has_details: bool) -> v1::Overview {
    let status =
        view.sample.as_ref().filter(|_| view.outage.is_none()).and_then(|sample| sample.status.as_ref());
    v1::Overview {
        host: app.monitor.local().host_name(),
        version: proto::compat::VERSION.into(),
        health: status.map_or(v1::Health::Err, v1::ClusterStatus::health).into(),
        outage: view.outage.clone(),
        impact: view.impact(),
        sample: view.sample.as_deref().map(|sample| excerpt(sample, has_details)),
    }
}

/// Copies only what is needed, because each open dashboard gets an overview every two seconds.
fn excerpt(sample: &v1::ClusterSample, has_details: bool) -> v1::ClusterSample {
    let mut volumes = Vec::from_iter(&sample.volumes);
    let iops = |volume: &v1::VolumeSample| volume.io.unwrap_or_default().iops();
    volumes.sort_by(|a, b| iops(b).total_cmp(&iops(a)));
    v1::ClusterSample {
        status: sample.status.clone(),
        capacity: sample.capacity.clone(),
        metads: sample.metads.clone(),
        jobs: sample.jobs.clone(),
        pools: sample.pools.clone(),
        nodes: if has_details { sample.nodes.clone() } else { Vec::new() },
        versions: if has_details { sample.versions.clone() } else { Vec::new() },
        drives: if has_details { sample.drives.clone() } else { Vec::new() },
        volumes: volumes
            .into_iter()
            .take(if has_details { usize::MAX } else { BUSIEST_MAX })
            .cloned()
            .collect(),
        backups: None,
        ..*sample
    }
}
