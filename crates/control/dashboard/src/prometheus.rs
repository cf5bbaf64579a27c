//! The routes for monitoring systems: metrics, service discovery, the health check and the CA.

use crate::app::Shared;
use crate::error::Result;
use crate::monitor::View;
use crate::monitor::metrics::Cluster;
use axum::Json;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use grpc::v1::ClusterSample;
use os::locked;
use os::metrics::{CONTENT_TYPE, Page};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

/// How long a scrape waits for the leader. Prometheus gives up after ten seconds by default.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(4);

/// Restricts the cluster's metrics to one metad.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Only {
    Leader,
}

#[derive(Deserialize)]
pub struct MetricsQuery {
    /// With `leader`, only the leader includes the metrics of the cluster.
    cluster: Option<Only>,
}

/// Returns the metrics of this metad and, if there is a leader, those of the cluster.
pub async fn show_metrics(State(app): Shared, Query(query): Query<MetricsQuery>) -> impl IntoResponse {
    let local = app.monitor.local();
    let mut cluster = None;
    if app.view().outage.is_none() && (query.cluster.is_none() || local.is_leader()) {
        let fetched = tokio::time::timeout(CLUSTER_TIMEOUT, Cluster::fetch(app.monitor.control())).await;
        cluster = fetched.ok().and_then(|result| result.ok());
    }
    let mut page = Page::default();
    local.add_metrics(&mut page);
    if let Some(cluster) = cluster {
        cluster.add_to(&mut page);
    }
    (CONTENT_TYPE, page.render())
}

/// One daemon, in the format of Prometheus's HTTP service discovery.
#[derive(Serialize)]
pub struct TargetGroup {
    /// The daemon's `host:port`.
    targets: Vec<String>,
    labels: BTreeMap<String, String>,
}

/// Lists all daemons that serve metrics, including those that are down.
pub async fn list_targets(State(app): Shared) -> Result<Json<Vec<TargetGroup>>> {
    let sample = app.sample().await?;
    Ok(Json(app.targets.update(&sample)))
}

/// Tells whether this metad reaches a leader.
pub async fn check_health(State(app): Shared) -> (StatusCode, &'static str) {
    match app.view() {
        View { sample: Some(_), outage: None } => (StatusCode::OK, "ok\n"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "no leader is reachable\n"),
    }
}

/// Returns the certificates of the cluster's authorities.
pub async fn show_authorities(State(app): Shared) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/x-pem-file")], app.monitor.local().authorities_pem())
}

/// The last known address of each daemon, by its kind and id.
///
/// A new leader has no address for a daemon that is down. Prometheus must keep scraping that daemon, or its alert would
/// end.
#[derive(Clone, Default)]
pub struct Targets(Arc<Mutex<BTreeMap<(&'static str, u64), String>>>);

impl Targets {
    /// Returns a task that learns the addresses from every sample, so that they do not depend on earlier requests.
    pub fn follow(&self, mut views: watch::Receiver<View>) -> impl Future<Output = ()> + use<> {
        let targets = self.clone();
        async move {
            while views.changed().await.is_ok() {
                if let Some(sample) = &views.borrow().sample {
                    targets.update(sample);
                }
            }
        }
    }

    /// Learns the addresses in `sample`, forgets the daemons that were removed, and returns the others.
    fn update(&self, sample: &ClusterSample) -> Vec<TargetGroup> {
        let mut known = locked(&self.0);
        let mut previous = std::mem::take(&mut *known);
        let mut groups = Vec::new();
        let cluster = sample.status.as_ref().map_or("", |status| &status.name);
        let mut add = |key: (&'static str, u64), address: &str, is_up: bool, own: &[(&str, &str)]| {
            let remembered = previous.remove(&key).filter(|_| address.is_empty() && !is_up);
            let address = remembered.unwrap_or_else(|| address.to_owned());
            if !address.is_empty() {
                let common = [("__scheme__", "https"), ("cluster", cluster), ("daemon", key.0)];
                let labels =
                    common.iter().chain(own).map(|(name, value)| (name.to_string(), value.to_string()));
                groups.push(TargetGroup { targets: vec![address.clone()], labels: labels.collect() });
                known.insert(key, address);
            }
        };
        for (metad, sample) in
            sample.metads.iter().filter_map(|sample| Some((sample.metad.as_ref()?, sample)))
        {
            let address = sample.dashboard.trim_start_matches("https://");
            add(
                ("metad", metad.id),
                address,
                sample.up,
                &[("host", &metad.name), ("__param_cluster", "leader")],
            );
        }
        for (node, sample) in sample.nodes.iter().filter_map(|sample| Some((sample.node.as_ref()?, sample))) {
            add(
                ("blockd", node.id.into()),
                &sample.metrics_address,
                sample.reporting,
                &[("node", &node.name)],
            );
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use grpc::v1::{Node, NodeSample};

    #[test]
    fn a_daemon_stays_a_target_until_it_is_removed_or_stops_serving_metrics() {
        let targets = Targets::default();
        let listed = |nodes: &[(&str, bool)]| -> Vec<String> {
            let node = |(address, reporting): &(&str, bool)| NodeSample {
                node: Some(Node::default()),
                metrics_address: address.to_string(),
                reporting: *reporting,
                ..NodeSample::default()
            };
            let sample =
                ClusterSample { nodes: nodes.iter().map(node).collect(), ..ClusterSample::default() };
            targets.update(&sample).into_iter().flat_map(|group| group.targets).collect()
        };
        assert_eq!(listed(&[("a:1", true)]), ["a:1"]);
        assert_eq!(listed(&[("", false)]), ["a:1"]);
        assert!(listed(&[("", true)]).is_empty());
        assert_eq!(listed(&[("b:1", true)]), ["b:1"]);
        assert!(listed(&[]).is_empty() && listed(&[("", false)]).is_empty());
    }
}
