//! The store's interface: the [`Event`]s that it consumes and the [`Effect`]s that it produces.
//!
//! The store performs no I/O. The node that owns it passes in requests, metad's orders and completed I/O as
//! events, and carries out the effects: reads, writes and responses.
//!
//! *metad* is the cluster's metadata service. A *branch* is the history of one volume, and a *replica* holds
//! one *chunk* of it. The branch's *session* is the one process that may write it, and each new session has a
//! higher *epoch*. A *generation* is the writes between two snapshots, a *layer* is its blocks in one 64 KiB
//! extent, and a *view* is a snapshot or the live *head*. A *resync* copies an in-sync replica (its source)
//! onto a stale one (its target). A *read-back* reads a whole replica, to prove that it is intact before
//! another copy is erased.

use crate::format::layout::LayoutError;
use proto::control::damage::DamageQuery;
use proto::message::{DriveOwner, ReplyFrame, RequestFrame, Run, View};
use proto::record::Checksum;
use proto::{
    BranchId, ChunkIndex, CommitIndex, DriveId, Epoch, Generation, LogIndex, MountId, Payload, Refusal,
    RetentionList, Span, Version,
};
use std::num::NonZeroU64;

/// Identifies one I/O operation. Unique for the lifetime of a store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct IoId(pub u64);

/// Identifies the connection that a request arrived on: a link to another node, or a local session. The
/// response goes to the same connection, or is dropped if the connection has closed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Source(pub u64);

/// One operation on the drive. Offsets and lengths are multiples of 4 KiB.
#[derive(Clone, Debug)]
pub enum IoOp {
    /// Reads consecutive blocks.
    Read {
        /// Byte offset on the drive.
        offset: u64,
        /// Length in 4 KiB blocks.
        blocks: u32,
    },
    /// Writes all pieces consecutively, as one vectored write.
    Write {
        /// Byte offset on the drive.
        offset: u64,
        /// The buffers to write, in order.
        pieces: Vec<Payload>,
        /// Force unit access: this write must be durable when it completes. Other writes are not affected.
        fua: bool,
    },
    /// Flushes the drive's volatile cache (`fdatasync` on a file). Covers only writes that completed before
    /// the flush was submitted.
    Flush,
    /// Lets the device reclaim consecutive blocks. Their content is undefined afterwards.
    Discard {
        /// Byte offset on the drive.
        offset: u64,
        /// Length in 4 KiB blocks.
        blocks: u32,
    },
}

/// When freed space is discarded on the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiscardPolicy {
    /// The rate limit. An operation of less than 1 MiB counts as 1 MiB.
    pub bytes_per_sec: NonZeroU64,
    /// How long an extent must stay free before it is discarded.
    pub delay: Span,
}

/// The settings that depend on the device. By default, I/O has no timeout, nothing is discarded, and only
/// flushes make writes durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeviceSettings {
    /// The store fails if no I/O completes for this long, or if one takes four times as long. Zero disables
    /// the timeout.
    pub io_timeout: Span,
    /// `None` disables discards.
    pub discard: Option<DiscardPolicy>,
    /// Whether the I/O layer and the device honor the `fua` flag of [`IoOp::Write`].
    pub fua: bool,
    /// Whether the operator has declared that the drive's cache survives a power loss. Unless this is set
    /// before the mount ends, even a drive without a volatile cache is in doubt after a power loss.
    pub power_loss_protected: bool,
}

/// The outcome of an [`IoOp`].
#[derive(Clone, Debug)]
pub enum IoResult {
    /// The read succeeded and returned these bytes.
    Read(Payload),
    /// The write completed. It is not necessarily durable yet.
    Written,
    /// The flush completed.
    Flushed,
    /// The discard completed.
    Discarded,
    /// The operation failed with this `errno`.
    Failed(i32),
}

/// An input to [`Store::handle`](crate::Store::handle).
#[derive(Clone, Debug)]
pub enum Event {
    /// An operation requested by [`Effect::Io`] has completed.
    Io {
        /// The operation's id.
        io: IoId,
        /// The operation's outcome.
        result: IoResult,
    },
    /// A request from a local or remote session.
    ///
    /// The store handles every [`proto::message::Request`] except `Lease`, `LeaseReturn`, `Ping` and
    /// `ResyncFetch`, which the node handles. Before the node forwards a `Fence`, it revokes older leases and
    /// waits for them to expire.
    Request {
        /// The connection to respond on.
        source: Source,
        /// The request, with its token and scope.
        frame: Box<RequestFrame>,
    },
    /// Stores an extent that a resync target fetched from its source. The result is [`Effect::FetchApplied`].
    ///
    /// The extent is journaled in order with all other writes. Blocks written since the resync attempt began
    /// are newer and are left out. See `docs/internals/consistency.md#resync`.
    ResyncFetch(FetchedExtent),
    /// Reads the next 1 MiB or so of a replica, in all its generations. The result is [`Effect::ReadBack`].
    ReadBack {
        /// Chosen by the caller and returned in the result.
        token: u64,
        /// The replica to read.
        replica: proto::control::StoredReplica,
        /// The default position for the first step, and otherwise the previous step's [`ReadBackStep::next`].
        from: ReadBackPosition,
    },
    /// A whole read-back has left no bad block in this chunk's replica.
    Intact {
        /// The replica's branch.
        branch: BranchId,
        /// The replica's chunk.
        chunk: ChunkIndex,
    },
    /// A connection has closed, or a newer connection from the same peer has replaced it.
    ///
    /// Its writes that are not yet part of a batch are cancelled, no more responses are sent to it, and the
    /// resync attempts that it started end.
    SourceClosed {
        /// The closed connection.
        source: Source,
    },
    /// metad has verified the drive's mount history, so the store may serve requests.
    Confirmed,
    /// The node has determined that this drive must not serve requests. The store stops.
    Fail(Failure),
    /// metad orders replicas to be deleted. The result is [`Effect::Deleted`].
    Delete {
        /// The replicas to delete. A replica with a different incarnation is not affected.
        replicas: Vec<proto::control::StoredReplica>,
        /// The position of the order in metad's log. An order older than the newest one seen is ignored.
        index: LogIndex,
    },
    /// A branch's retention list from metad. Only a list newer than the stored one is applied. The result is
    /// [`Effect::RetentionApplied`].
    Retention(RetentionList),
    /// Sets the fill level at which guests are refused new space.
    FullThreshold {
        /// Percentage of the drive's extents. Values above 100 count as 100.
        percent: u8,
    },
    /// Applies the device's settings. It may arrive while the drive is being mounted.
    Device(DeviceSettings),
    /// The drive had no volatile cache when it was mounted, and has one now. This holds until the next mount.
    CacheEnabled,
    /// Sets the part of an operation's latency that the host's shortage of CPU time can explain. It is zero
    /// at first.
    CpuDelay(Span),
    /// Asks about lost blocks. [`Store::damage_reports`](crate::Store::damage_reports) has the answer.
    Damage(DamageQuery),
    /// Configures the scrub, which is disabled until this event arrives.
    Scrub {
        /// Time for one pass over all stored data. Zero disables the scrub.
        period: Span,
    },
    /// Starts a fast scrub pass for this job, unless it has begun already. `None` returns to the configured
    /// pace.
    ScrubJob(Option<proto::JobId>),
    /// Sets the memory for the block map and the cache of checksums. It may arrive at any time.
    MapLimit {
        /// The limit. A small drive uses less; see
        /// [`Layout::map_bytes_max`](crate::layout::Layout::map_bytes_max).
        bytes: u64,
    },
    /// Lets the cache of checksums exceed its part of [`Event::MapLimit`]. It may arrive at any time.
    ChecksumCache {
        /// The limit. It has no effect if that part is larger.
        bytes: u64,
    },
    /// Sets the memory for sparse layers, which hold scattered history. It may arrive at any time.
    HistoryLimit {
        /// The limit. The table log may allow less; see
        /// [`Usage::history_limit`](crate::view::Usage::history_limit).
        bytes: u64,
    },
    /// Sets how long a layer must be unchanged before it is compressed, or gives up the unused pages of its
    /// home. That happens after one to two such periods. It may arrive at any time.
    SettleTime(Span),
    /// Adds a range of the device to the store, with one update of the superblock. The result is
    /// [`Effect::Grown`].
    Grow {
        /// The start of the range in bytes, at or beyond [`Layout::end`](crate::layout::Layout::end).
        offset: u64,
        /// Its length in bytes.
        length: u64,
    },
    /// The I/O layer has delivered all input of this event loop iteration. Queued entries are now sealed into
    /// batches.
    IterationEnd,
    /// The time returned by [`Store::next_wake`](crate::Store::next_wake) has arrived.
    Wake,
    /// Continues a mount that has [paused](Effect::Paused). The drive gives up whatever its mounted state lacks.
    AcceptDamage,
    /// Shuts down cleanly: runs a checkpoint that marks the superblock clean. Ends with [`Effect::Closed`].
    Close,
}

/// One extent of one view, fetched from a resync source, to be stored in one generation of the target.
#[derive(Clone, Debug)]
pub struct FetchedExtent {
    /// Chosen by the caller and returned in [`Effect::FetchApplied`].
    pub token: u64,
    /// The number of the resync attempt. The fetch is refused unless this attempt is the replica's current
    /// one.
    pub attempt: u64,
    /// The epoch of the attempt. It is part of the attempt's identity, because each session numbers its
    /// attempts from one.
    pub epoch: Epoch,
    /// The connection that started the attempt (not the replica that the data came from).
    pub source: Source,
    /// The branch of the target replica.
    pub branch: BranchId,
    /// The chunk of the target replica.
    pub chunk: ChunkIndex,
    /// Index of the extent within the chunk.
    pub extent: u32,
    /// The generation to store into: the view's own, or for the head the generation that the session writes.
    pub generation: Generation,
    /// The previous view, which is already equal, or 0 if there is none. Generations between that view and
    /// `generation` hold only the target's own unacknowledged writes. Their blocks are removed wherever the
    /// source has no block.
    pub previous_view: Generation,
    /// The version of the extent on the source.
    pub version: Version,
    /// The blocks to store, as one bit each. The others stay as they are.
    pub blocks: u16,
    /// The states from the first of `blocks` to the last, as runs. An `Absent` block is removed from the
    /// target.
    pub runs: Vec<Run>,
    /// Checksums of the `Data` blocks in order, followed by the expected checksums of the `Bad` blocks.
    pub checksums: Vec<Checksum>,
    /// The bytes of the `Data` blocks, in order.
    pub payload: Payload,
}

/// The place in a replica at which a read-back continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadBackPosition {
    pub(crate) extent: u32,
    /// The oldest generation of that extent that has not been read.
    pub(crate) generation: Generation,
    /// The replica's number of applied fetches when the read-back began, or `None` before its first step.
    pub(crate) fetches: Option<u64>,
}

/// The findings of one [`Event::ReadBack`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadBackStep {
    /// The blocks that could not be read, and that a view contains.
    pub bad: Vec<BadStoredBlock>,
    /// Whether a bad block was moved or overwritten during the step. `bad` may then be incomplete, so the
    /// step proves nothing and must be repeated.
    pub is_inconclusive: bool,
    /// The space that the examined layers take, in bytes.
    pub bytes: u64,
    /// The position of the next step, or `None` if the whole replica has been read.
    pub next: Option<ReadBackPosition>,
    /// Whether guests are using the drive.
    pub has_guests: bool,
}

/// A bad block, with the information that is needed to find a good copy and to repair it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BadStoredBlock {
    /// The block's index within the chunk.
    pub block: u32,
    /// The oldest view that contains the block.
    pub view: View,
    /// The generation that contains the block on this drive.
    pub generation: Generation,
    /// The oldest generation that overwrites the block, if any does.
    pub overwritten_in: Option<Generation>,
    /// The version of the block's layer. A repair is conditional on it.
    pub version: Version,
    /// The checksum that the block should have.
    pub checksum: Checksum,
}

/// The result of mounting a drive. The node reports it to metad and uses it in handshakes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountInfo {
    /// The drive's id, from its superblock.
    pub drive: DriveId,
    /// The usable part of the data zone in bytes.
    pub capacity: u64,
    /// The mount history, oldest first. The last entry is this mount.
    pub mounts: Vec<MountId>,
    /// All replicas on the drive, sorted by branch and chunk.
    pub replicas: Vec<proto::control::StoredReplica>,
    /// Branches that may have lost acknowledged but unflushed writes.
    pub in_doubt: Vec<BranchId>,
    /// Bytes of journal read during the mount.
    pub replayed_bytes: u64,
    /// True if the previous mount was trusted and happened in the same boot. The drive then serves without
    /// waiting for metad's confirmation.
    pub same_boot: bool,
}

/// The reason why a drive could not be mounted or has stopped. `docs/guides/troubleshooting.md` lists the
/// remedies.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Neither superblock copy is valid.
    #[error("not a blockd drive: no superblock")]
    NoSuperblock,
    /// The drive was formatted for another node or cluster.
    #[error("the drive belongs to node {node} of cluster {cluster:032x}", node = .0.node, cluster = .0.cluster.0)]
    Foreign(DriveOwner),
    /// The drive is smaller than it was when it was formatted or last grown.
    #[error("the drive has {current} bytes but was formatted with {formatted} bytes")]
    Shrunk {
        /// The size in bytes that the store uses.
        formatted: u64,
        /// The current size in bytes.
        current: u64,
    },
    /// The superblock has these unknown incompatible or read-only feature bits.
    #[error("the drive uses feature bits {0:#x} that this version of blockd does not support")]
    UnknownFeatures(u64),
    /// The superblock has this unsupported format version.
    #[error("the drive has format version {0}, which this version of blockd does not support")]
    UnsupportedVersion(u16),
    /// The node has already mounted a drive with the same id. metad cannot tell the two apart.
    #[error("another drive with the same id is already mounted on this node; one of them is a copy")]
    DuplicateId,
    /// metad has notified the node that the drive was removed from the cluster.
    #[error("the drive was removed from the cluster")]
    Removed,
    /// The journal lacks batches that were recorded as flushed.
    #[error("the journal ends before its last flushed batch; the drive has lost data")]
    JournalLost,
    /// The page of the table log at this position has no usable copy.
    #[error("page {0} of the table log is corrupt in both copies")]
    TableLost(u64),
    /// The checksum page with this number has no usable copy.
    #[error("checksum page {0} is corrupt in both copies")]
    ChecksumsLost(u32),
    /// Two layers or journal entries claim the same pages or blocks.
    #[error("the table and the journal contradict each other; the drive has lost data")]
    Inconsistent,
    /// The table log had no room for a checkpoint, which is a bug. The previous checkpoint is intact.
    #[error("the table log is full; the drive's data is intact, and `blockd salvage` can read it")]
    LogFull,
    /// A read or write failed.
    #[error("I/O error {errno} at offset {offset}")]
    Io {
        /// The operating system's error number.
        errno: i32,
        /// The byte offset of the operation.
        offset: u64,
    },
    /// A flush failed.
    #[error("I/O error {errno} during a flush")]
    Flush {
        /// The operating system's error number.
        errno: i32,
    },
    /// An I/O did not complete within the timeout.
    #[error("an I/O did not complete within {seconds} s")]
    Hung {
        /// The timeout.
        seconds: u64,
    },
}

impl Failure {
    /// Returns true if the device itself has failed, so that it may have lost its write cache.
    pub fn is_device_fault(&self) -> bool {
        matches!(self, Failure::Io { .. } | Failure::Flush { .. } | Failure::Hung { .. })
    }

    /// Returns true if the drive lacks metadata that it had reported as flushed.
    pub fn is_loss(&self) -> bool {
        matches!(
            self,
            Failure::JournalLost | Failure::TableLost(_) | Failure::ChecksumsLost(_) | Failure::Inconsistent
        )
    }

    /// Describes a failed I/O at byte `offset`. A flush has no offset.
    pub(crate) fn from_io(offset: Option<u64>, errno: i32) -> Failure {
        offset.map_or(Failure::Flush { errno }, |offset| Failure::Io { errno, offset })
    }
}

/// An output of [`Store::poll`](crate::Store::poll), to be carried out by the I/O layer.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Submit an operation to the drive, and report its completion with [`Event::Io`].
    Io {
        /// The id to report the completion with.
        io: IoId,
        /// The operation.
        op: IoOp,
    },
    /// Send a response. The I/O layer must preserve the order of a store's replies and broadcasts, because
    /// sessions infer from that order which writes a flush covers.
    Reply {
        /// The connection to send on.
        source: Source,
        /// The response.
        frame: ReplyFrame,
    },
    /// Send a frame (`FlushBegun`, `FlushDone`, `DriveState` or `Bad`) on every connection that has sent a
    /// request to this drive.
    Broadcast {
        /// The frame to send.
        frame: ReplyFrame,
    },
    /// An [`Event::ResyncFetch`] was applied or refused.
    FetchApplied {
        /// The token of the fetch.
        token: u64,
        /// The number of blocks stored. Blocks written since the attempt began are not counted.
        result: Result<u32, Refusal>,
    },
    /// An [`Event::ReadBack`] has ended or was refused.
    ReadBack {
        /// The token of the step.
        token: u64,
        /// The findings.
        result: Result<ReadBackStep, Refusal>,
    },
    /// The drive is mounted.
    Mounted(Box<MountInfo>),
    /// A mount [for a rescue](crate::Store::for_rescue) has found an earlier state of a drive that an ordinary mount
    /// refuses for this reason. It has written nothing. Until [`Event::AcceptDamage`], the store answers only
    /// read-backs and the requests `Salvage` and `Fingerprint`.
    Paused(Failure),
    /// The drive could not be mounted, or has stopped serving.
    Failed(Failure),
    /// An [`Event::Grow`] is durable and has given the drive this capacity in bytes, or was refused.
    Grown(Result<u64, LayoutError>),
    /// The shutdown requested by [`Event::Close`] is complete.
    Closed,
    /// The deletion requested by [`Event::Delete`] is durable, and the replicas' space is free.
    Deleted {
        /// The replicas that the order named.
        replicas: Vec<proto::control::StoredReplica>,
    },
    /// A retention list has been applied durably.
    RetentionApplied {
        /// The branch of the list.
        branch: BranchId,
        /// The list with this index, or a newer list, is in force.
        index: CommitIndex,
    },
    /// Report a condition in the log and the metrics.
    Notice(Notice),
}

/// A condition that an operator may want to know about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A block is corrupt. Reported once for as long as the block stays corrupt.
    BadBlock {
        /// The block's branch.
        branch: BranchId,
        /// The block's chunk.
        chunk: ChunkIndex,
        /// Index of the block within the chunk.
        block: u32,
    },
    /// A corrupt block was repaired from another replica.
    Repaired {
        /// The block's branch.
        branch: BranchId,
        /// The block's chunk.
        chunk: ChunkIndex,
        /// Index of the block within the chunk.
        block: u32,
    },
    /// One copy of a metadata page is corrupt. The store replaces the page.
    BadPage {
        /// The kind of the page.
        kind: MetadataKind,
        /// Its number or position.
        page: u64,
    },
    /// The device refused a discard. The store sends no more of them until the next mount.
    DiscardRefused {
        /// The operating system's error number.
        errno: i32,
    },
    /// The journal or the open round is full. Writes wait until a checkpoint frees room.
    JournalFull,
    /// A session was granted fewer credits than it requested, because free space is low.
    SpaceLow {
        /// Free extents on the drive.
        free_extents: u64,
    },
    /// The mount replayed journal entries.
    Recovered {
        /// Batches replayed.
        batches: u64,

        /// Bytes of journal read.
        bytes: u64,
    },
}

/// A kind of metadata that is stored twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetadataKind {
    /// The table log.
    Log,
    /// The checksums of the homes.
    Checksums,
}
