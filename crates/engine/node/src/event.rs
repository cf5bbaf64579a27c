//! The interface between a node and its I/O layer: [`Event`]s go in, and [`Effect`]s come out.
//!
//! A [`Node`](crate::Node) performs no I/O. The *I/O layer*, which is the blockd daemon or the simulator, reports what
//! has happened as events, and carries out the effects. The types here use these terms:
//!
//! - A *branch* is a volume's data. A volume is a name that points to a branch, and a rollback creates a new one.
//! - A *session* is the only writer of a branch. Each new session has a higher *epoch*, and *fences* the older ones.
//! - A *generation* is the interval between two snapshots of a branch.
//! - An *export* is a volume or snapshot that local clients have opened. It is *broken* if they must not continue.
//! - A *link* is a TCP connection to another node, and a *shard* is one thread of a node.
//! - *metad* is the cluster's metadata service.

use crate::status::describe_refusal;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, WatchUpdate};
use proto::{BranchId, ClusterId, DriveId, ExportId, Geometry, MountId, NodeId, ProcessNumber, Ticket};
use proto::{Epoch, Generation, ShardId, Span, VolumeId};
use replication::{GuestError, GuestReply, GuestRequest};
use serde::{Deserialize, Serialize};
use store::event::Failure;
use store::{IoId, IoOp, IoResult};

/// Identifies a TCP connection of the data plane.
///
/// The node assigns the ids of outgoing connections. The I/O layer assigns those of incoming connections, and must set
/// their top bit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(pub u64);

/// The identity of a node's process.
#[derive(Clone, Debug)]
pub struct NodeParams {
    /// The cluster. Peers and drives of other clusters are refused.
    pub cluster: ClusterId,
    /// The id that metad assigned to this node.
    pub node: NodeId,
    /// Increases with every start. The daemon counts it in its state directory, while holding that directory's lock.
    pub process: ProcessNumber,
    /// Which of the process's shards this is.
    pub shard: ShardId,
    /// The kernel's boot id.
    pub boot_id: [u8; 16],
    /// The seed for request ids, which are the node's only use of randomness. Each shard needs its own.
    pub seed: u64,
    /// Creates the ciphers of encrypted volumes.
    pub new_cipher: proto::keys::NewCipher,
    /// The bytes of memory that the process may use, or 0 if that is unknown. The default history memory follows it.
    pub host_memory: u64,
}

/// A drive to add to a node. The I/O layer keeps its file descriptor and lock.
#[derive(Clone, Debug)]
pub struct DriveParams {
    /// Identifies the drive in events and effects. Each added drive needs a new handle, even if it is the same device.
    pub handle: u32,
    /// The bytes from the start of the store to the end of its device.
    pub size: u64,
    /// Whether unflushed writes can be lost. False only for a block device that reports no volatile write cache.
    pub volatile_cache: bool,
    /// The path of the device or file. It also identifies a drive that is added again after a failure.
    pub path: String,
    /// A unique id for this mount, which is appended to the drive's mount history.
    pub mount_id: MountId,
    /// Whether the drive failed under an earlier process and has not been mounted since.
    pub previously_failed: bool,
    /// The kernel's sequence number for the disk, or 0 if unknown. It changes when the disk is unplugged or loses
    /// power, and then returns.
    pub disk_sequence: u64,
    /// The I/O timeout, the discard policy, and how writes become durable.
    pub settings: store::event::DeviceSettings,
    /// The number of slices on the device, which is 1 for an ordinary drive.
    pub slices: u8,
}

/// The settings of the read cache. With the default, it is off.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheSettings {
    /// The limits on its entries, each of which holds blocks of one extent.
    pub limits: cache::Limits,
    /// The most bytes that are fetched ahead of a sequential reader.
    pub read_ahead_bytes: u64,
    /// Entries from under another number are not used, neither in memory nor in the shared cache. It must change when
    /// metad is restored from a backup.
    pub namespace: u64,
    /// Whether the I/O layer has a cache that is shared with other nodes.
    pub shared: bool,
}

/// An input to [`Node::handle`](crate::Node::handle).
#[derive(Clone, Debug)]
pub enum Event {
    /// A drive that was added without a volatile cache has one now.
    CacheEnabled {
        /// The drive's handle.
        handle: u32,
    },
    /// Mounts a drive. [`Effect::DriveMounted`] or [`Effect::DriveFailed`] follows.
    AddDrive(DriveParams),
    /// A drive must stop, because another slice of its device has failed or was removed from the cluster.
    StopDrive {
        /// The drive.
        handle: u32,
        /// The failure of the other slice.
        failure: store::event::Failure,
    },
    /// An [`Effect::Io`] has completed.
    Io {
        /// The drive.
        handle: u32,
        /// The id of the operation.
        io: IoId,
        /// The outcome.
        result: IoResult,
    },
    /// A member of the cluster has connected to this node, and the I/O layer has authenticated it.
    Accepted {
        /// The id that the I/O layer has assigned to the connection.
        link: LinkId,
        /// The node that the peer's certificate names. A `Hello` from any other node is refused.
        peer: NodeId,
    },
    /// An [`Effect::Dial`] has succeeded, and the I/O layer has authenticated the peer as the intended node.
    Dialled {
        /// The connection.
        link: LinkId,
    },
    /// An [`Effect::Dial`] has failed, or an established connection has closed.
    LinkClosed {
        /// The connection.
        link: LinkId,
    },
    /// An [`Effect::Meta`] has completed.
    Meta {
        /// The token of the request.
        token: u64,
        /// metad's response, or `Unavailable` if none arrived in time.
        response: MetaResponse,
    },
    /// The [`Combiner`](crate::Combiner) needs this shard's part of a heartbeat.
    HeartbeatWanted {
        /// The token of the last part that it has received. If a later one is on its way, the event has no effect.
        after: u64,
    },
    /// Reports how long the shard's thread now waits for a CPU, on average, whenever it has work. Such waits prolong the
    /// latencies that the shard measures, and are not held against its drives.
    CpuWait(Span),
    /// metad has pushed an update on the node's watch stream.
    Watch(WatchUpdate),
    /// The first client of an export has selected it (`NBD_OPT_GO`). [`Effect::ExportOpened`] or
    /// [`Effect::ExportRefused`] follows.
    OpenExport {
        /// An id chosen by the I/O layer that is not in use.
        export: ExportId,
        /// The name of a volume, or `volume@snapshot`.
        volume: String,
    },
    /// Like [`Event::OpenExport`], for a client that has used the volume before and may have cached its data.
    ///
    /// [`Effect::ExportBroken`] follows instead of [`Effect::ExportOpened`] if the volume has changed since `from`.
    ResumeExport {
        /// An id chosen by the I/O layer that is not in use.
        export: ExportId,
        /// The name under which the client opened the volume or snapshot.
        volume: String,
        /// The latest point that was reported for the client's previous export.
        from: ResumePoint,
    },
    /// The last client of an export has disconnected.
    ///
    /// If no other export uses the volume, its session closes after [`IDLE_CLOSE_DELAY`](proto::limits::IDLE_CLOSE_DELAY)
    /// (50 ms), unless the volume is opened again first. The delay is [`IDLE_CLOSE_DELAY_MAX`](proto::limits::IDLE_CLOSE_DELAY_MAX) (2 s)
    /// if writes of the client are still in flight, a migration peer is waiting for the session, or metad has no leader.
    CloseExport {
        /// The export.
        export: ExportId,
    },
    /// A guest has sent an I/O request. Exactly one [`Effect::Complete`] follows.
    Guest {
        /// The export that received the request.
        export: ExportId,
        /// The operation and its ticket.
        request: GuestRequest,
    },
    /// Turns the read cache on or off, changes its limits, or clears it.
    CacheSettings(CacheSettings),
    /// An [`Effect::SharedCacheGet`] has completed.
    SharedCacheValues {
        /// The token of the lookup.
        token: u64,
        /// For each name, the value if it was found. The I/O layer must have verified that a node of this cluster has
        /// stored it under that name.
        values: Vec<Option<Vec<u8>>>,
    },
    /// The time returned by [`Node::next_wake`](crate::Node::next_wake) has been reached. The node runs all timers
    /// that are due. An early `Wake` is harmless.
    Wake,
    /// All input of this event loop iteration has been delivered. The node submits its journal batches and sends its
    /// buffered network output.
    IterationEnd,
    /// Closes the sessions cleanly, then the drives, then the links. [`Effect::Stopped`] follows. All shards must get this
    /// event, because each keeps its drives open until the sessions of its siblings have closed.
    Shutdown,
    /// Adds a range of its device to a drive. [`Effect::DriveGrown`] follows, unless the drive fails or is closed first.
    GrowDrive {
        /// The drive.
        handle: u32,
        /// The start of the range in bytes from the start of the store. No other slice may use the range.
        offset: u64,
        /// The length of the range in bytes.
        length: u64,
    },
}

/// Describes the volume or snapshot behind an export.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExportInfo {
    /// The volume, or the volume to which the snapshot belongs.
    pub volume: VolumeId,
    /// The current name of the volume, or `volume@snapshot`.
    pub name: String,
    /// The branch that holds the data.
    pub branch: BranchId,
    /// The size and the chunk size.
    pub geometry: Geometry,
    /// True for a snapshot.
    pub read_only: bool,
    /// The point from which the client may continue if it loses its connection.
    pub point: ResumePoint,
}

/// The state of a volume or snapshot that a client has seen. The I/O layer stores it durably for each client, and
/// passes it to [`Event::ResumeExport`] when that client connects again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResumePoint {
    /// The client may continue unless the branch has changed behind it after this session.
    Volume {
        /// The volume's branch.
        branch: BranchId,
        /// The epoch of the session.
        epoch: Epoch,
    },
    /// The client may continue if this view is unchanged, and its former name has not passed to another snapshot.
    Snapshot {
        /// The branch that stores the snapshot.
        branch: BranchId,
        /// The snapshot's generation.
        generation: Generation,
        /// The snapshot's ID.
        id: u128,
    },
    /// The client's export was broken, so the client may never continue.
    Fenced,
}

/// The reason why an export could not be opened.
///
/// The message is meant to follow a prefix that names the volume and this node.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ExportError {
    /// No volume has the requested name.
    #[error("there is no such volume. Run `blockctl volume list` to see the existing volumes")]
    NoSuchVolume,
    /// The volume has no sealed snapshot with the requested name.
    #[error(
        "there is no such snapshot, or it is still being created. Run `blockctl snapshot list` to see the existing \
         snapshots"
    )]
    NoSuchSnapshot,
    /// The volume is being created or deleted.
    #[error(
        "it is being created or deleted. Run `blockctl volume wait VOLUME --state ready` to wait for a new volume"
    )]
    NotReady,
    /// A guest on another node has the volume's session.
    #[error(
        "it is attached on host {holder}. Disconnect its clients there, or run \
         `blockctl volume migrate VOLUME --to HOST` to move it to this host"
    )]
    AttachedElsewhere {
        /// The name of that node.
        holder: String,
        /// The epoch of its session.
        epoch: u32,
    },
    /// metad did not respond in time.
    #[error(
        "the cluster is unreachable or has no leader. Make sure that a majority of the metadata servers is running, then retry"
    )]
    MetadUnavailable,
    /// The volume could not be served in time, for the given reason.
    #[error("it could not be opened in time: {0}. Retry, or run `blockctl volume show` for details")]
    Timeout(String),
    /// The node is shutting down.
    #[error("blockd is shutting down on that host. Retry after it has restarted, or connect to another host")]
    ShuttingDown,
    /// The volume is encrypted, and metad cannot unwrap its key, for the given reason.
    #[error("it is encrypted, and its key is unavailable: {0}. Run `blockctl key status`, then retry")]
    KeyUnavailable(String),
    /// The volume is on hold, for the given reason.
    #[error("it is {0}")]
    Held(String),
    /// The I/O layer must open the export again, on the shard with this index.
    #[error("it was replaced repeatedly while it was being opened (last on shard {0}). Retry")]
    OtherShard(u8),
}

impl ExportError {
    /// Converts metad's refusal of an attach request.
    pub(crate) fn from_refusal(refusal: &MetaRefusal) -> ExportError {
        match refusal {
            MetaRefusal::NoSuchVolume => ExportError::NoSuchVolume,
            MetaRefusal::NoSuchSnapshot => ExportError::NoSuchSnapshot,
            MetaRefusal::NotReady => ExportError::NotReady,
            MetaRefusal::AttachedElsewhere { name, epoch, .. } => {
                ExportError::AttachedElsewhere { holder: name.clone(), epoch: epoch.0 }
            }
            MetaRefusal::KeyUnavailable { reason } => ExportError::KeyUnavailable(reason.clone()),
            MetaRefusal::Held { reason } => ExportError::Held(reason.clone()),
            other => ExportError::Timeout(format!("the cluster refused: {}", describe_refusal(other))),
        }
    }
}

/// An output of [`Node::poll`](crate::Node::poll), which the I/O layer must carry out.
#[derive(Debug)]
pub enum Effect {
    /// Starts a read, write or flush on a drive. [`Event::Io`] must follow.
    Io {
        /// The drive.
        handle: u32,
        /// Identifies the operation in its completion.
        io: IoId,
        /// The operation.
        op: IoOp,
    },
    /// Connects to a peer. [`Event::Dialled`] or [`Event::LinkClosed`] must follow.
    Dial {
        /// The id of the new connection.
        link: LinkId,
        /// The peer.
        to: NodeId,
        /// The index of the peer's shard. If `to` is this node, the link leads to a sibling and needs no authentication.
        shard: u8,
        /// The peer's data-plane address, as `host:port`. It is empty for a sibling.
        address: String,
    },
    /// Sends bytes on a link. After the handshake there is at most one per link and event loop iteration.
    Send {
        /// The connection.
        link: LinkId,
        /// Encoded frames. Their buffer can be returned with [`Node::recycle`](crate::Node::recycle).
        bytes: proto::Frames,
    },
    /// Closes a connection. The node ignores any further input for it.
    CloseLink {
        /// The connection.
        link: LinkId,
    },
    /// Sends a request to the metad leader, which the I/O layer must find. [`Event::Meta`] must follow, with
    /// `Unavailable` if there is no response within [`MetaRequest::timeout`].
    Meta {
        /// Identifies the request in its response.
        token: u64,
        /// The request.
        request: Box<MetaRequest>,
    },
    /// Looks up entries in the shared cache. The node waits only briefly for [`Event::SharedCacheValues`], which may
    /// be late or missing.
    SharedCacheGet {
        /// Identifies the lookup in its result.
        token: u64,
        /// The names of the entries.
        names: Vec<Vec<u8>>,
    },
    /// Stores entries in the shared cache, which may drop them.
    SharedCachePut {
        /// Each name with its value, which has at most [`SHARED_VALUE_MAX`](crate::SHARED_VALUE_MAX) bytes.
        entries: Vec<(Vec<u8>, Vec<u8>)>,
    },
    /// An export is ready for guest requests.
    ExportOpened {
        /// The export.
        export: ExportId,
        /// The volume or snapshot behind it.
        info: ExportInfo,
    },
    /// An export could not be opened, and the node has forgotten it.
    ExportRefused {
        /// The export.
        export: ExportId,
        /// The reason.
        error: ExportError,
    },
    /// The size of an open export's volume has changed.
    ExportResized {
        /// The export.
        export: ExportId,
        /// The new size.
        geometry: Geometry,
    },
    /// An open export continues in a new session. A client that resumes from an older point may be refused
    /// needlessly, but is never admitted wrongly, so I/O need not wait until this one is stored.
    ExportContinued {
        /// The export.
        export: ExportId,
        /// The new point.
        point: ResumePoint,
    },
    /// Disconnects an export's clients once their pending requests have completed, so that they reconnect and learn
    /// the volume's new size.
    ExportReconnect {
        /// The export.
        export: ExportId,
    },
    /// The node no longer serves an export, and its clients must be disconnected.
    ExportClosed {
        /// The export.
        export: ExportId,
    },
    /// The volume has changed behind an export's clients: another guest has used it, it was deleted, or acknowledged
    /// writes were lost.
    ///
    /// The clients must stay connected, because they would otherwise reconnect and continue unaware. All their requests
    /// fail until [`Event::CloseExport`]. New clients must get a new export.
    ExportBroken {
        /// The export.
        export: ExportId,
    },
    /// A guest request has completed.
    Complete {
        /// The export that received the request.
        export: ExportId,
        /// The ticket of the request.
        ticket: Ticket,
        /// The outcome.
        result: Result<GuestReply, GuestError>,
    },
    /// A drive has been mounted. It may still need metad's confirmation before it serves.
    DriveMounted {
        /// The I/O layer's handle.
        handle: u32,
        /// The id from the drive's superblock.
        drive: DriveId,
    },
    /// A drive could not be mounted, has failed, or was removed from the cluster.
    DriveFailed {
        /// The I/O layer's handle.
        handle: u32,
        /// The cause.
        failure: Failure,
    },
    /// The shutdown is complete, and the process may exit.
    Stopped,
    /// Something happened that should be logged.
    Notice(Notice),
    /// An [`Event::GrowDrive`] has ended.
    DriveGrown {
        /// The I/O layer's handle.
        handle: u32,
        /// The new capacity in bytes, which is durable. The error is `Busy` for a drive that is not serving.
        result: Result<u64, store::layout::LayoutError>,
    },
}

/// An occurrence that should be logged. It requires no other action from the I/O layer.
#[derive(Clone, Debug)]
pub enum Notice {
    /// A notice from a drive's store.
    Store {
        /// The drive, or `None` if it is not mounted yet.
        drive: Option<DriveId>,
        /// The store's notice.
        notice: store::event::Notice,
    },
    /// A notice from a session.
    Volume {
        /// The session's branch.
        branch: BranchId,
        /// The volume's name.
        name: String,
        /// The session's notice.
        notice: replication::event::Notice,
    },
    /// An outgoing link has been established.
    LinkUp {
        /// The peer.
        node: NodeId,
    },
    /// An established outgoing link has closed.
    LinkDown {
        /// The peer.
        node: NodeId,
    },
    /// This node or the peer has refused a connection.
    HandshakeRefused {
        /// The peer, if known.
        node: Option<NodeId>,
        /// The reason.
        refusal: proto::Refusal,
    },
    /// A session on this node has ended.
    SessionClosed {
        /// The session's branch.
        branch: BranchId,
        /// Why it ended.
        reason: replication::CloseReason,
    },
    /// A peer has sent an invalid frame, and the connection has been closed.
    BadFrame {
        /// The peer, if known.
        node: Option<NodeId>,
        /// The decoding error.
        error: proto::frame::FrameError,
    },
    /// metad has found that a drive was restored from an image or copied. The drive will not serve.
    DriveRolledBack {
        /// The drive.
        drive: DriveId,
    },
    /// metad has refused to confirm a drive, for a new reason. The node keeps retrying.
    DriveNotConfirmed {
        /// The drive.
        drive: DriveId,
        /// The reason.
        refusal: MetaRefusal,
    },
    /// A `blockctl volume verify` has ended.
    Verified {
        /// The id of the verification.
        request: proto::RequestId,
        /// The result.
        state: Box<proto::verify::VerifyStatus>,
    },
}

// Each request causes several effects, so a rare variant must not make all of them larger.
const _: () = assert!(size_of::<Effect>() <= 128);
