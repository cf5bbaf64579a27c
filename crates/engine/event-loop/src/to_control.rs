//! The messages that the shards send to the control thread.
//!
//! A *shard* is one event loop thread, and must not block. It leaves calls to metad, the metadata service, and writes
//! to the state directory to blockd's *control thread*, which responds with a `ToShard` message where one is needed.
//!
//! A *branch* is a volume's line of history, and each snapshot ends one *generation* of it. A replica is *in doubt* if
//! its drive may have lost writes that were acknowledged but not flushed.

use crate::ring::tag::ConnId;
use proto::control::MetaRequest;
use proto::{BranchId, DriveId, Generation};
use store::event::Failure;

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

/// A callback that receives the new capacity of a drive in bytes. It is dropped if the drive fails first.
pub type GrowCallback = Reply<Result<u64, store::layout::LayoutError>>;

/// A callback with which the shard responds to a query.
pub type Reply<T> = Box<dyn FnOnce(T) + Send>;

/// A message from the shard to the control thread.
#[derive(Debug)]
pub enum ToControl {
    /// Send a request to metad and respond with `ToShard::Meta`.
    Meta {
        /// Identifies the request in the response.
        token: u64,
        /// The request.
        request: MetaRequest,
    },
    /// Look up volumes in metad and respond with `ToShard::Volumes`.
    Volumes {
        /// The NBD option that needs the result.
        query: VolumeQuery,
        /// A volume or `VOLUME@SNAPSHOT` name, or `None` for all volumes.
        name: Option<String>,
    },
    /// Resolve snapshot names to generations and respond with `ToShard::ChangeBases`.
    ChangeBases {
        /// The NBD connection that needs the result.
        connection: ConnId,
        /// Name of the export.
        export: String,
        /// Names of snapshots of the export's volume.
        snapshots: Vec<String>,
    },
    /// Report an access of a remote client for the audit log.
    Audit(Box<grpc::v1::AuditRecord>),
    /// Store the clients' records durably and respond with `ToShard::ClientsSaved`.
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
