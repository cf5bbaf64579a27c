//! Passes the orders of `blockctl doctor`, `blockctl drive` and the procedures to the nodes, and collects the results.
//!
//! The nodes keep a stream open for the orders, because the leader may be unable to connect to them. A witness, for
//! example, need not be on the storage network.

use grpc::v1::{Examination, ExaminationOrder, Node, NodeExamination};
use os::locked;
use proto::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// How long to wait for the nodes, whose tests take up to five seconds.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The number of orders that wait for a node which is not reading them. Further ones are dropped.
const QUEUE: usize = 8;

pub type Orders = mpsc::Sender<Result<ExaminationOrder, Status>>;

/// The results of an examination, and the nodes as they were before it.
pub struct Tests {
    pub nodes: Vec<Node>,
    pub results: Vec<NodeExamination>,
    /// The results of the previous examination.
    pub earlier: Vec<NodeExamination>,
}

impl Tests {
    /// Returns the results, unless one of `nodes` has gone down since. They would claim that it is still running.
    pub fn if_current(&self, nodes: &[Node]) -> Option<Vec<NodeExamination>> {
        let was_down = |node: &Node| {
            self.nodes.iter().any(|old| old.id == node.id && old.down_since_ms == node.down_since_ms)
        };
        nodes.iter().filter(|node| !node.up).all(was_down).then(|| self.results.clone())
    }
}

#[derive(Default)]
struct State {
    nodes: BTreeMap<NodeId, Orders>,
    /// The receivers of the results, by order.
    waiting: BTreeMap<u64, mpsc::Sender<NodeExamination>>,
    is_closed: bool,
}

/// The order streams of the nodes, and the examinations in progress.
#[derive(Default)]
pub struct Examinations(Mutex<State>);

impl Examinations {
    /// Opens the stream of orders for a node, which ends its previous one.
    pub fn subscribe(&self, node: NodeId) -> mpsc::Receiver<Result<ExaminationOrder, Status>> {
        let (orders, stream) = mpsc::channel(QUEUE);
        let mut state = locked(&self.0);
        if !state.is_closed {
            state.nodes.insert(node, orders);
        }
        stream
    }

    /// Ends all streams, so that the nodes look for the new leader.
    pub fn disconnect(&self) {
        locked(&self.0).nodes.clear();
    }

    /// Ends all present and future streams, which would delay the shutdown.
    pub fn close(&self) {
        *locked(&self.0) = State { is_closed: true, ..State::default() };
    }

    /// Delivers a node's result. It is dropped if its examination has ended.
    pub fn deliver(&self, node: NodeId, result: NodeExamination) {
        if let Some(results) = locked(&self.0).waiting.get(&result.order) {
            let _ = results.try_send(NodeExamination { node: node.0, ..result });
        }
    }

    /// Sends an order, whose id must be unique, to those of `nodes` that are connected, and waits for their results.
    pub async fn examine(&self, nodes: &[NodeId], order: ExaminationOrder) -> Examination {
        self.examine_within(nodes, order, TIMEOUT).await
    }

    /// Like [`Examinations::examine`], for an order that needs more or less time.
    pub async fn examine_within(
        &self,
        nodes: &[NodeId],
        order: ExaminationOrder,
        timeout: Duration,
    ) -> Examination {
        let (sender, mut results) = mpsc::channel(nodes.len().max(1));
        let mut pending: BTreeSet<u32> = {
            let mut state = locked(&self.0);
            state.waiting.retain(|_, results| !results.is_closed());
            state.waiting.insert(order.id, sender);

            let is_sent = |node: &&NodeId| {
                state.nodes.get(node).is_some_and(|orders| orders.try_send(Ok(order.clone())).is_ok())
            };
            nodes.iter().filter(is_sent).map(|node| node.0).collect()
        };
        let mut nodes = Vec::new();
        let deadline = Instant::now() + timeout;
        while !pending.is_empty()
            && let Ok(Some(result)) = timeout_at(deadline, results.recv()).await
        {
            if pending.remove(&result.node) {
                nodes.push(result);
            }
        }
        nodes.sort_by_key(|result| result.node);
        Examination { nodes }
    }
}
