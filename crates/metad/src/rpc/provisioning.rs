//! Builds the responses of the calls for container orchestrators. `publications.proto` documents them.

use grpc::v1;
use os::locked;
use proto::NodeId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The addresses at which the nodes serve NBD over TCP. They are not replicated, because each node reports its own
/// whenever it starts watching a leader, and in every report. Clones share the table.
#[derive(Clone, Default)]
pub struct NbdAddresses(Arc<Mutex<BTreeMap<NodeId, String>>>);

impl NbdAddresses {
    /// Records a node's address, which is empty if its port is closed.
    pub fn set(&self, node: NodeId, address: String) {
        locked(&self.0).insert(node, address);
    }

    /// Describes the nodes, whose drives may be filled to `full_percent`.
    pub fn describe(&self, nodes: Vec<v1::Node>, full_percent: u64) -> v1::Storage {
        let addresses = locked(&self.0);
        let describe = |node: v1::Node| v1::StorageNode {
            id: node.id,
            up: node.up,
            nbd_address: addresses.get(&NodeId(node.id)).cloned().unwrap_or_default(),
            available: match node.up && !node.draining {
                true => proto::capacity::guest_limit(node.capacity, full_percent).saturating_sub(node.used),
                false => 0,
            },
            capacity: node.capacity,
            name: node.name,
        };
        v1::Storage { nodes: nodes.into_iter().map(describe).collect() }
    }
}
