//! The control plane of a node, and the messages that it exchanges with the shards.
//!
//! One thread ([`thread`]) runs the metad client, the admin API and the metrics page, so none of them can
//! delay guest I/O. The shards send it [`ToControl`] messages over a channel, and it sends [`ToShard`]
//! messages to their mailboxes. Neither side touches the other's state. metad and operators see one node, so this thread
//! combines the shards' heartbeats and status.

pub mod admin;
pub(crate) mod cache;
mod change_bases;
mod devices;
pub mod enrollment;
pub(crate) mod health;
mod mappings;
pub mod member;
pub mod metad_client;
pub mod mount;
pub mod pools;
mod refusal;
pub mod search;
pub mod sockets;
pub mod thread;
mod upkeep;

use crate::counters::{IoCounters, Kind, Totals};
use crate::device::Drive;
use crate::export::Call;
use crate::export::nbd::ConnId;
use crate::export::statistics::Series;
use crate::net::{NbdClient, PeerTraffic, Socket};
use crate::shard::drives::DriveCounts;
use crate::shard::status::ShardStatus;
use node::{DriveState, LinkId, PendingAttachment};
use proto::control::{MetaRequest, MetaResponse, WatchUpdate};
use proto::{BranchId, DriveId, Generation, MountId, NodeId, Time};
use std::collections::BTreeMap;
use std::sync::Arc;
use store::event::Failure;
use store::{IoId, IoResult};

/// The NBD option that caused a volume lookup, so that the response can be routed back.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VolumeQuery {
    /// `NBD_OPT_LIST` on this connection.
    List(ConnId),
    /// `NBD_OPT_INFO` on this connection, for this export name.
    Info(ConnId, String),
}

/// The generations against which an NBD client wants to query changed blocks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeBases {
    /// The export's branch, to which all the generations belong.
    pub branch: BranchId,
    /// One entry per requested snapshot. It is `None` if the snapshot does not exist or is not comparable
    /// with the export.
    pub generations: Vec<Option<Generation>>,
}

/// A callback that receives the result of mounting a drive.
pub type MountCallback = Box<dyn FnOnce(Result<DriveId, Failure>) + Send>;

/// A callback with which the shard responds to a query.
pub type Reply<T> = Box<dyn FnOnce(T) + Send>;

/// A message from the shard to the control thread.
#[derive(Debug)]
pub enum ToControl {
    /// Send a request to metad and respond with [`ToShard::Meta`].
    Meta {
        /// Identifies the request in the response.
        token: u64,
        /// The request.
        request: MetaRequest,
    },
    /// Look up volumes in metad and respond with [`ToShard::Volumes`].
    Volumes {
        /// The NBD option that needs the result.
        query: VolumeQuery,
        /// A volume or `VOLUME@SNAPSHOT` name, or `None` for all volumes.
        name: Option<String>,
    },
    /// Resolve snapshot names to generations and respond with [`ToShard::ChangeBases`].
    ChangeBases {
        /// The NBD connection that needs the result.
        connection: ConnId,
        /// Name of the export.
        export: String,
        /// Names of snapshots of the export's volume.
        snapshots: Vec<String>,
    },
    /// Report an access of a remote client for the audit log.
    Audit(Box<api::v1::AuditRecord>),
    /// Store the clients' records durably and respond with [`ToShard::ClientsSaved`].
    SaveClients {
        /// The new content of the file.
        text: String,
    },
    /// Record that a drive has failed, so that its next mount assumes that unflushed writes were lost.
    Failed {
        /// The failed drive.
        drive: DriveId,
    },
    /// Clear a drive's failure record. The drive is mounted, and its store now tracks which replicas are in
    /// doubt.
    Mounted {
        /// The mounted drive.
        drive: DriveId,
    },
    /// Forget a drive that was removed from the cluster, so that it is not mounted again.
    Removed {
        /// The removed drive.
        drive: DriveId,
    },
}

/// A message to the shard from another thread.
pub enum ToShard {
    /// The response to [`ToControl::Meta`].
    Meta {
        /// The token of the request.
        token: u64,
        /// metad's response.
        response: MetaResponse,
    },
    /// Another shard's heartbeat waits for one from this shard.
    HeartbeatWanted {
        /// See [`node::Event::HeartbeatWanted`].
        after: u64,
    },
    /// The name under which metad knows this node. It may differ from the configured one.
    NodeName(String),
    /// An update from metad's watch stream.
    Watch(WatchUpdate),
    /// The response to [`ToControl::Volumes`].
    Volumes {
        /// The NBD option that needs the result.
        query: VolumeQuery,
        /// metad's response.
        response: MetaResponse,
    },
    /// The response to [`ToControl::ChangeBases`].
    ChangeBases {
        /// The NBD connection that needs the result.
        connection: ConnId,
        /// Name of the export.
        export: String,
        /// The generations, or `None` if metad is unavailable.
        response: Option<ChangeBases>,
    },
    /// A node has connected and proved its identity.
    Accepted {
        /// The node that the certificate names. It may have been removed from the cluster.
        peer: NodeId,
        /// The connection.
        socket: Socket,
    },
    /// Input on a link to another shard of this process.
    Sibling(crate::shard::siblings::Message),
    /// An attempt to connect to a node has ended.
    Dialled {
        /// The link.
        link: LinkId,
        /// The connection, or `None` if the node could not be reached or authenticated.
        socket: Option<Socket>,
    },
    /// An NBD client has connected over TCP and proved its identity.
    NbdClient(NbdClient),
    /// The response to [`ToControl::SaveClients`]. An error names the file and the cause.
    ClientsSaved(Result<(), String>),
    /// Mount a drive.
    Drive {
        /// The device, already opened and locked.
        drive: Drive,
        /// Random id of this mount, for the drive's mount history.
        mount_id: MountId,
        /// Receives the result.
        on_mounted: MountCallback,
    },
    /// A slice on the same device as a drive has failed, or was removed from the cluster.
    SliceFailed {
        /// The handle of the drive, which must stop too.
        handle: u32,
        /// The failure of the slice.
        failure: Failure,
    },
    /// A drive's discard thread has finished an operation.
    Discarded {
        /// The handle of the drive.
        handle: u32,
        /// The id of the operation.
        io: IoId,
        /// The outcome.
        result: IoResult,
    },
    /// Change the settings of the read cache.
    Cache {
        /// The settings.
        settings: node::CacheSettings,
        /// The client for the shared cache, if there is one.
        redis: Option<Arc<::cache::redis::Redis>>,
    },
    /// A lookup in the shared cache has ended.
    SharedCacheValues {
        /// The token of the lookup.
        token: u64,
        /// The authentic values.
        values: ::cache::redis::Values,
    },
    /// Stop reporting a drive that failed to mount, because it was removed from the cluster.
    ForgetDrive(DriveId),
    /// Run a function on the exports.
    Exports(Call),
    /// Call the function with a status snapshot.
    Status(Reply<Status>),
    /// Call the function with the branch and the bytes of each replica on a drive, or `None` if that is not serving.
    ReplicaSizes(DriveId, Reply<Option<Vec<(BranchId, u64)>>>),
    /// Shut down cleanly: drain, flush, close the drives and leave the event loop.
    Stop,
}

/// A snapshot of the state and counters of one shard, or of all of them, for the admin API and the metrics.
#[derive(Clone, Default, Debug)]
pub struct Status {
    /// When the snapshot was taken, on the shard's clock.
    pub now: Time,
    /// The shards that the snapshot covers, in the order of their indexes.
    pub shards: Vec<ShardStatus>,
    /// The drives that were handed to the shard.
    pub drives: Vec<DriveStatus>,
    /// The volumes that clients have open or are opening.
    pub exports: Vec<ExportStatus>,
    /// The statistics of the volumes that clients have open, or had recently.
    pub volumes: Vec<Series>,
    /// The names of the volumes that have a session on this node.
    pub session_names: BTreeMap<BranchId, String>,
    /// Attachments for which metad has not granted a session yet.
    pub attaching: Vec<PendingAttachment>,
    /// Number of NBD connections.
    pub clients: usize,
    /// NBD connections that were rejected or dropped because of a limit, since startup.
    pub rejected: u64,
    /// The completed guest requests of all volumes, by [`Kind`].
    pub completed: [Totals; Kind::ALL.len()],
    /// Number of guest requests in flight.
    pub in_flight: usize,
    /// Guest requests received since startup.
    pub requests: u64,
    /// Number of connections to other nodes.
    pub links: usize,
    /// Number of connections to other nodes that are not encrypted.
    pub unencrypted_links: usize,
    /// TCP connections of the data path that ended before their peer was accepted, since startup.
    pub failed_handshakes: u64,
    /// The traffic with each node that has been connected.
    pub peers: BTreeMap<NodeId, PeerTraffic>,
    /// Bytes received from other nodes since startup.
    pub link_bytes_in: u64,
    /// Bytes queued for other nodes since startup.
    pub link_bytes_out: u64,
    /// Event loop iterations since startup.
    pub iterations: u64,
    /// `io_uring_enter` calls since startup.
    pub enter_calls: u64,
    /// The state of the read cache.
    pub cache: api::v1::CacheStats,
}

/// The exports of one volume or snapshot, summed up.
#[derive(Clone, Debug)]
pub struct ExportStatus {
    /// The name of the volume, or `VOLUME@SNAPSHOT`.
    pub volume: String,
    /// The volume's branch, once an export is open.
    pub branch: Option<BranchId>,
    /// Number of connected clients.
    pub clients: usize,
    /// Number of requests in flight.
    pub in_flight: usize,
}

/// The state of one drive in the shard.
#[derive(Clone, Debug)]
pub struct DriveStatus {
    /// Drive id, or 0 until the drive is mounted.
    pub drive: u64,
    /// The id in the superblock, which is known even if the mount has failed.
    pub superblock_id: DriveId,
    /// Path of the device or file.
    pub path: String,
    /// Size in bytes.
    pub capacity: u64,
    /// Lifecycle state.
    pub state: DriveState,
    /// When the drive entered this state, on the shard's clock. `None` if the node has not reported the drive
    /// yet.
    pub since: Option<Time>,
    /// Whether metad has responded to the mount, or the drive has failed.
    pub settled: bool,
    /// I/O counters.
    pub counts: DriveCounts,
    /// The completed operations.
    pub completed: IoCounters,
    /// When the drive was handed to the shard, and its counters started at zero.
    pub added: Time,
    /// Size and usage of the journal.
    pub journal: node::JournalUsage,
    /// Bad block and scrub counters.
    pub corruption: node::CorruptionCounters,
}
