//! The rows of nodes and drives.

pub use schema::event::{DownCause, Fill};

use proto::compat::Build;
use proto::{MountId, NodeId, ProcessNumber};
use serde::{Deserialize, Serialize};

/// A machine that runs blockd.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Unique within the cluster.
    pub name: String,
    /// The failure domain that contains the node, such as a rack. Empty if none is set.
    pub zone: String,
    /// Data network address, as `host:port`.
    pub address: String,
    /// The key ID of the node's certificate. 0 until a host has enrolled as this node, and
    /// again after the node was readmitted. A revoked node has an ID that matches no key.
    pub identity: u128,
    /// The newest known blockd process on the node. The number increases with every restart.
    pub process: ProcessNumber,
    /// When and why the node was marked down. `None` while it is up.
    pub down: Option<(u64, DownCause)>,
    /// When the node was last marked down.
    pub down_uptime_ms: u64,
    /// The newest process that has reported a clean shutdown.
    pub stopped: Option<ProcessNumber>,
    /// Counts changes of the up/down state and of the process. Liveness commands carry the value that the
    /// proposer saw, so delayed commands are ignored.
    pub changes: u64,
    /// The node accepts no new replicas, and its existing replicas are moved elsewhere.
    pub drain: bool,
    /// When the node was added.
    pub added_ms: u64,
    /// When the node last came up.
    pub up_uptime_ms: u64,
    /// How many times in a row the node had gone down when it last came up. Used for flap damping.
    pub flap_count: u8,
    /// Since when the node has been in maintenance. Its replicas are then not rebuilt, however long it is down.
    pub maintenance_ms: Option<u64>,
    /// The program with which the node last registered.
    pub build: Option<Build>,
}

impl Node {
    /// Returns whether the node's newest known process has shut down cleanly.
    pub fn is_stopped(&self) -> bool {
        self.stopped.is_some_and(|stopped| stopped >= self.process)
    }
}

/// A drive that stores replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Drive {
    /// The node that the drive is installed in.
    pub node: NodeId,
    /// Device or file path on that node.
    pub path: String,
    /// Size in bytes.
    pub capacity: u64,
    /// IDs of the mounts that metad has confirmed, newest last. Older entries identify delayed messages from
    /// earlier mounts. Empty until the first mount is confirmed.
    pub mounts: Vec<MountId>,
    /// The drive's own mount history lacked the last confirmed mount, so it was restored from an image or
    /// copied and its replicas cannot be trusted. This is permanent.
    pub rolled_back: bool,
    /// When the drive itself was marked down. The state of its node is not reflected here.
    pub down: Option<u64>,
    /// When the drive itself was last marked down.
    pub down_uptime_ms: u64,
    /// Counts state changes, like [`Node::changes`].
    pub changes: u64,
    /// The drive accepts no new replicas, and its existing replicas are moved elsewhere.
    pub retired: bool,
    /// The number of replicas found at the last mount that this cluster never placed.
    pub unknown: u32,
    /// The highest usage threshold that the drive exceeds, and when it reached that level.
    pub fill: Option<(Fill, u64)>,
    /// When the drive was added.
    pub added_ms: u64,
}

impl Drive {
    /// Returns whether a reported capacity shows that the drive has grown. Its first mount only establishes the capacity.
    pub fn has_grown_to(&self, capacity: u64) -> bool {
        !self.mounts.is_empty() && capacity > self.capacity
    }
}
