//! Has the nodes test their links and drives, so that the status can name a cause without waiting.

use crate::features::hosts::examinations::Tests;
use crate::rpc::members::Members;
use diagnosis::examination_interval;
use grpc::v1::{ExaminationOrder, ExamineRequest, Node};
use os::locked;
use proto::NodeId;
use std::time::{Duration, Instant};

/// How often the leader decides whether an examination is due.
const POLL_INTERVAL: Duration = Duration::from_millis(2500);
/// A new leader examines the nodes after at most this time, before the alerts take its predecessor's findings for resolved.
const FIRST_INTERVAL_MAX: Duration = Duration::from_secs(20);
/// Each node connects to every other one, so in a larger cluster only `blockctl doctor` tests the links.
const LINK_TEST_NODES_MAX: usize = 32;

/// Never returns.
pub async fn run(members: Members) {
    let mut examined_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if members.leadership.check().is_err() {
            *locked(&members.observer.tests) = None;
            locked(&members.observer.jobs).observe(&[], Instant::now());
            examined_at = Instant::now();
        } else if let Some(nodes) = nodes_if_due(&members, examined_at).await {
            examine(&members, nodes).await;
            examined_at = Instant::now();
        }
    }
}

async fn nodes_if_due(members: &Members, examined_at: Instant) -> Option<Vec<Node>> {
    // The monitoring task keeps the sample current.
    let sample = members.observer.cached_sample(|_| true)?;
    let nodes = Vec::from_iter(sample.nodes.iter().filter_map(|one| one.node.clone()));
    let latest = locked(&members.observer.tests).as_ref().and_then(|tests| tests.if_current(&nodes));
    let limit = if latest.is_some() { Duration::MAX } else { FIRST_INTERVAL_MAX };
    let interval = tokio::task::spawn_blocking(move || examination_interval(sample, latest)).await.ok()?;
    if examined_at.elapsed() < interval.min(limit) {
        return None;
    }
    // The results are useless if this list lacks a node's failure.
    let current = members.observer.sample(members).await.ok()?;
    Some(current.nodes.into_iter().filter_map(|one| one.node).collect())
}

async fn examine(members: &Members, nodes: Vec<Node>) {
    let Ok(id) = os::random_u64() else { return };
    let request = ExamineRequest {
        links: nodes.len() <= LINK_TEST_NODES_MAX,
        drives: true,
        ..ExamineRequest::default()
    };
    let order = ExaminationOrder { id, request: Some(request), ..ExaminationOrder::default() };
    let ids = Vec::from_iter(nodes.iter().map(|node| NodeId(node.id)));
    let results = members.observer.examinations.examine(&ids, order).await.nodes;
    let mut tests = locked(&members.observer.tests);
    let earlier = tests.take().map(|tests| tests.results).unwrap_or_default();
    *tests = Some(Tests { nodes, results, earlier });
}
