//! Has the nodes test their links while the cluster shows a fault, so that the status can name the cause without waiting.

use crate::features::hosts::examinations::Tests;
use crate::rpc::members::Members;
use api::v1::{ExaminationOrder, ExamineRequest};
use platform::locked;
use proto::NodeId;
use std::time::Duration;

/// The pause between two examinations.
const INTERVAL: Duration = Duration::from_secs(5);
/// Each node connects to every other one, so in a larger cluster only `blockctl doctor` tests the links.
const LINK_TEST_NODES_MAX: usize = 32;

/// Never returns.
pub async fn run(members: Members) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let tests = examine(&members).await;
        *locked(&members.observer.tests) = tests;
    }
}

/// Returns `None` if this metad does not lead, or if there is nothing to explain.
async fn examine(members: &Members) -> Option<Tests> {
    let sample = members.observer.sample(members).await.ok()?;
    let nodes = Vec::from_iter(sample.nodes.iter().filter_map(|one| one.node.clone()));
    if !tokio::task::spawn_blocking(move || admin::doctor::needs_examination(sample)).await.ok()? {
        return None;
    }
    let request = ExamineRequest { links: nodes.len() <= LINK_TEST_NODES_MAX, ..ExamineRequest::default() };
    let id = platform::random_u64().ok()?;
    let order = ExaminationOrder { id, request: Some(request), ..ExaminationOrder::default() };
    let ids = Vec::from_iter(nodes.iter().map(|node| NodeId(node.id)));
    let results = members.observer.examinations.examine(&ids, order).await.nodes;
    Some(Tests { nodes, results })
}
