//! The messages that other threads send to a shard's mailbox.
//!
//! A *shard* is one event loop thread, which handles these messages between its I/O completions. They come from
//! blockd's control thread, which talks to the metadata service metad, from the threads for handshakes, discards and
//! vhost-user, and from other shards. A drive's *handle* identifies one mount of it within its shard. A *slice* is a
//! part of a device that counts as a drive of its own.

use crate::device::Drive;
use crate::export::Call;
use crate::net::{NbdClient, Socket};
use crate::ring::tag::ConnId;
use crate::status::Status;
use crate::to_control::{ChangeBases, GrowCallback, MountCallback, Reply, VolumeQuery};
use node::LinkId;
use proto::control::{MetaResponse, WatchUpdate};
use proto::{DriveId, MountId, NodeId};
use std::sync::Arc;
use store::event::Failure;
use store::{IoId, IoResult};

/// A message to the shard from another thread.
pub enum ToShard {
    /// The response to `ToControl::Meta`.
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
    /// The response to `ToControl::Volumes`.
    Volumes {
        /// The NBD option that needs the result.
        query: VolumeQuery,
        /// metad's response.
        response: MetaResponse,
    },
    /// The response to `ToControl::ChangeBases`.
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
    Sibling(crate::siblings::Message),
    /// An attempt to connect to a node has ended.
    Dialled {
        /// The link.
        link: LinkId,
        /// The connection, or `None` if the node could not be reached or authenticated.
        socket: Option<Socket>,
    },
    /// An NBD client has connected over TCP and proved its identity.
    NbdClient(NbdClient),
    /// The response to `ToControl::SaveClients`. An error names the file and the cause.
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
    /// Add a range of its device to a drive or slice.
    Grow {
        /// The handle of the drive.
        handle: u32,
        /// The range.
        addition: crate::device::growth::Addition,
        /// Receives the result.
        on_grown: GrowCallback,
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
        redis: Option<Arc<redis_cache::Redis>>,
    },
    /// A lookup in the shared cache has ended.
    SharedCacheValues {
        /// The token of the lookup.
        token: u64,
        /// The authentic values.
        values: redis_cache::Values,
    },
    /// Stop reporting a drive that failed to mount, because it was removed from the cluster.
    ForgetDrive(DriveId),
    /// Run a function on the exports.
    Exports(Call),
    /// Call the function with a status snapshot.
    Status(Reply<Status>),
    /// Call the function with the space of each replica on a drive, or `None` if that is not serving.
    ReplicaSizes(DriveId, Reply<Option<Vec<proto::control::ReplicaSpace>>>),
    /// Shut down cleanly: drain, flush, close the drives and leave the event loop.
    Stop,
}
