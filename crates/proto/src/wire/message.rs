//! The data-plane messages that two nodes exchange.
//!
//! A connection is *directed*. The node that runs sessions connects and sends [`Request`]s, and the node that
//! stores replicas sends [`Reply`]s. Frames on one connection stay in order, and the replica side processes
//! them in that order, except that it may delay a read or a description of a replica.
//!
//! The [`frame`](crate::frame) module encodes these types, and `docs/internals/protocol.md` specifies the
//! encoding. Most are encoded by position, so fields and variants must never be reordered.

use crate::configuration::{Configuration, ReplicaLocation};
use crate::generations::Generations;
use crate::holdings::{Baseline, LostExtents};
use crate::ids::{
    BranchId, ChunkIndex, ConfigNumber, DriveId, Epoch, Generation, Incarnation, NodeId, ProcessNumber,
};
use crate::payload::Payload;
use crate::record::{Checksum, Record};
use crate::refusal::Refusal;
use crate::units::{BlockRange, Geometry};
use crate::views::Relink;
use crate::watermarks::{Version, Watermarks};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The addressing and session state that the header of every request carries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Scope {
    /// The drive that the request is addressed to.
    pub drive: DriveId,
    /// The branch that the message concerns.
    pub branch: BranchId,
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The session's epoch. The store checks it when it admits the request.
    pub epoch: Epoch,
    /// The incarnation of the addressed replica, or 0 if the request concerns the branch on this drive rather
    /// than one chunk.
    pub incarnation: Incarnation,
    /// The number of the chunk configuration that the session is using.
    pub configuration: ConfigNumber,
    /// The session's current watermarks.
    pub watermarks: Watermarks,
    /// A reader without a session has no other replica left, and accepts one that has not been compared since
    /// an unclean mount. Otherwise such a replica refuses it with [`Refusal::Uncompared`], or with
    /// [`Refusal::InDoubt`] if it is also in doubt.
    pub accept_uncompared: bool,
}

/// A readable state of a branch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum View {
    /// The current state, including writes of generations that are not sealed.
    Head,
    /// For each block, the newest content whose generation is at most the given one.
    ///
    /// The branch's own session may read any such view. Other readers are served only if the generation is
    /// sealed and retained and the replica is complete.
    At(Generation),
}

/// The branch metadata that a drive stores, for recovery without metad and for naming the volume in messages.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BranchInfo {
    /// The branch's ID.
    pub branch: BranchId,
    /// The volume's label as of the session's attach.
    pub label: crate::views::VolumeLabel,
    /// The volume's size and chunk size.
    pub geometry: Geometry,
    /// For a clone, the branch and generation from which absent blocks are read.
    pub parent: Option<(BranchId, Generation)>,
    /// The link that has replaced the one to `parent`. A drive keeps the furthest one that it has received.
    pub relink: Option<Relink>,
    /// The generation of new writes.
    pub generation: Generation,
}

/// A replica to create on a drive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkRecord {
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The incarnation of the replica.
    pub incarnation: Incarnation,
    /// The chunk's initial configuration.
    pub configuration: Configuration,
}

/// One attempt to resync a stale replica (`docs/internals/consistency.md#resync`).
///
/// The fields list everything that the attempt depends on. If any of them changes, the attempt is aborted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResyncAttempt {
    /// Identifies the attempt within its session.
    pub number: u64,
    /// The epoch of the session that drives the attempt.
    pub epoch: Epoch,
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The number of the chunk configuration under which the attempt started.
    pub configuration: ConfigNumber,
    /// The generation that the session is writing.
    pub generation: Generation,
    /// The retained generations to synchronize before the head. All are below `generation`.
    pub views: Generations,
    /// Whether to synchronize the head too. This is true whenever a volume points at the branch.
    pub include_head: bool,
    /// The in-sync replica to copy from.
    pub source: ReplicaLocation,
    /// The process that serves the source.
    pub source_process: ProcessNumber,
    /// The stale replica to copy to.
    pub target: ReplicaLocation,
    /// The process that serves the target.
    pub target_process: ProcessNumber,
    /// Whether the target accepts the source's bad blocks as bad, because no replica could repair them.
    pub accept_bad_blocks: bool,
    /// Whether the target must also compare the views that it held while it was in-sync, because the session has
    /// found it to differ from its peers.
    pub compare_all: bool,
    /// The volume's size in bytes, as in [`Request::Fence`].
    pub size: u64,
}

/// The finding of a [`Request::Survey`] for one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Occupancy {
    /// The drive has no record of this incarnation.
    Missing,
    /// Every block is absent, in every generation.
    Empty,
    /// The replica may have data or zeroes.
    Occupied,
}

/// Selects one page of a manifest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ManifestQuery {
    /// The *base*: a view that both replicas hold, or 0 if there is none.
    pub base: Generation,
    /// The retained generations to list. All are above `base`.
    pub views: Generations,
    /// Whether to list the head too.
    pub include_head: bool,
    /// The extents to list, as indexes within the chunk. The range is not empty.
    pub extents: Range<u32>,
    /// The digest of the requester's own entries for all of `extents`.
    pub known: Option<u64>,
    /// If set, any other process refuses the request with [`Refusal::ResyncAborted`]. This keeps a resync
    /// from continuing with a source that has restarted.
    pub source_process: Option<ProcessNumber>,
}

/// Asks whether specific blocks need new space, before the session sends the write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpaceProbe {
    /// The generation in which the blocks will be written.
    pub generation: Generation,
    /// The blocks, relative to the start of the chunk.
    pub range: BlockRange,
    /// Whether the blocks will be zeroed. The drive then reserves the space for zeroing exactly this range,
    /// for a limited time.
    pub zero: bool,
    /// Whether the zeroes are for a discard, which the session can skip. The drive then reserves only a little
    /// space, and none above its fill level.
    pub optional: bool,
}

/// A message from the node that runs sessions to the node that stores replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Writes or zeroes blocks, for a guest, a reconciliation or a read-modify-write. The reply is
    /// [`Reply::Acks`], which has no token, or [`Reply::Refused`].
    Write {
        /// The blocks to change, with their version and checksums.
        record: Record,
        /// The data. It is empty if the record zeroes blocks.
        payload: Payload,
        /// Whether the session spends a credit for a new extent on this write.
        has_credit: bool,
    },
    /// Flushes the drive after all earlier requests on this connection. The reply is [`Reply::Flushed`],
    /// which follows [`Reply::FlushDone`].
    Flush,
    /// Delivers only the watermarks in the frame's [`Scope`]. There is no reply.
    Watermarks,
    /// Updates the chunk's configuration. The drive stores it no later than the chunk's next write. The reply
    /// is [`Reply::Done`], unless the token is 0.
    Configure {
        /// The new configuration.
        configuration: Box<Configuration>,
    },
    /// Makes the drive refuse older epochs of the branch from now on. The reply is [`Reply::FenceReport`].
    ///
    /// If an older session still has a lease, the replica delays the reply. It never refuses with
    /// [`Refusal::LeasePending`].
    Fence {
        /// Identifies this fence request. The report repeats it.
        number: u32,
        /// The node that runs the new session.
        holder: NodeId,
        /// The volume's size in bytes. The drive stores it for recovery after a loss of metadata.
        size: u64,
    },
    /// Creates and flushes replica records on this drive. The reply is [`Reply::Done`].
    Create {
        /// The branch metadata to store.
        info: BranchInfo,
        /// The replicas to create. If it is empty, the request only updates the metadata of an existing
        /// branch, most importantly its size.
        chunks: Vec<ChunkRecord>,
    },
    /// Asks which of many replicas are empty (`docs/internals/consistency.md#empty-chunks`). The drive first flushes
    /// the epoch, and cancels the replicas' writes that have not reached the journal. The reply is [`Reply::Surveyed`].
    Survey {
        /// The volume's size in bytes, as in [`Request::Fence`].
        size: u64,
        /// The replicas to examine.
        replicas: Vec<(ChunkIndex, Incarnation)>,
    },
    /// Starts a resync on the target, which flushes the epoch and watermarks and begins to track new writes
    /// in a bitmap. The reply is [`Reply::Done`].
    ResyncBegin {
        /// The parameters of the attempt.
        attempt: ResyncAttempt,
    },
    /// Tells the target to compare its manifests with the source and fetch the differences. The session sends
    /// it once all writes from before the start of the attempt are acknowledged. The replies are any number
    /// of [`Reply::ResyncProgress`], then [`Reply::ResyncFetched`] or [`Reply::ResyncFailed`].
    ResyncFetch {
        /// The number of the resync attempt.
        number: u64,
    },
    /// Ends a resync attempt and releases its state on the target. There is no reply.
    ResyncEnd {
        /// The number of the resync attempt.
        number: u64,
    },
    /// Clears the branch's in-doubt flag on this drive after its replicas have been reconciled. The reply is
    /// [`Reply::Done`], once the change is flushed.
    ClearDoubt,
    /// Summarizes the replica's contents, for the comparison after an unclean mount. The reply is
    /// [`Reply::Fingerprint`].
    Fingerprint {
        /// The retained generations to include.
        views: Generations,
        /// Whether to include the head.
        include_head: bool,
        /// All generations below this one are sealed.
        first_unsealed: Generation,
        /// The extents of which only the sealed views are included, as disjoint ranges in ascending order.
        unflushed: Vec<Range<u32>>,
    },
    /// Records that all replicas of the branch on this drive have been compared with their peers. The reply
    /// is [`Reply::Done`], once the change is flushed.
    MarkCompared,
    /// Reads blocks of a view. The reply is [`Reply::ReadDone`].
    Read {
        /// The view to examine.
        view: View,
        /// The blocks, relative to the start of the chunk.
        range: BlockRange,
        /// Whether to read from the drive rather than from memory.
        bypass_cache: bool,
        /// If set, any other process refuses the request with [`Refusal::ResyncAborted`]. This keeps a resync
        /// from continuing with a source that has restarted.
        source_process: Option<ProcessNumber>,
    },
    /// Lists the views in which each extent was written. The reply is [`Reply::Manifest`], or [`Reply::Done`] if the
    /// entries have the digest [`ManifestQuery::known`].
    Manifest(Box<ManifestQuery>),
    /// Rewrites a bad block (`docs/internals/consistency.md#corruption-and-repair`). The reply is
    /// [`Reply::Done`].
    ///
    /// The repair applies only if the block is still bad, its extent still has the expected version, and the
    /// data matches the block's stored checksum. Otherwise it is refused with [`Refusal::BlockChanged`].
    Repair {
        /// The block to repair.
        record: Record,
        /// The correct data.
        payload: Payload,
        /// The version that the extent had when the block was found to be bad.
        expected_version: Version,
    },
    /// Requests credits, each of which reserves one new extent on this drive. The reply is [`Reply::Credit`].
    Credit {
        /// The number of credits requested.
        wanted: u32,
        /// If set, at most one credit is granted, for exactly these blocks.
        ///
        /// A probe for a write that wants no credit is a *trial*, and may span extents. It is refused with
        /// [`Refusal::NoSpace`] if the drive has room for only a part of the write. Drives of 0.3.0 refuse no trial.
        probe: Option<SpaceProbe>,
    },
    /// Requests the state of blocks, for NBD block status. The reply is [`Reply::Map`].
    Map {
        /// The view to examine.
        view: View,
        /// The blocks, relative to the start of the chunk.
        range: BlockRange,
    },
    /// Reads extents from the drive and hashes them, for `blockctl volume verify`. The reply is
    /// [`Reply::Verified`].
    Verify {
        /// The view to examine.
        view: View,
        /// The index of the first extent within the chunk.
        first_extent: u32,
        /// The number of extents.
        extents: u32,
    },
    /// Requests the blocks of a view that were written or discarded after a generation. The reply is
    /// [`Reply::Map`], in which unchanged runs are [`BlockState::Absent`].
    Changes {
        /// The view to examine.
        view: View,
        /// Only changes in generations above this one are reported.
        after: Generation,
        /// The blocks, relative to the start of the chunk.
        range: BlockRange,
    },
    /// Asks whether any of the given blocks is absent in any of several views. The reply is
    /// [`Reply::Absence`].
    FindAbsent {
        /// The retained generations to examine.
        views: Generations,
        /// Whether to examine the head.
        include_head: bool,
        /// The blocks to examine, relative to the start of the chunk. They are in order and do not overlap.
        ranges: Vec<BlockRange>,
    },
    /// Renews the lease between the two nodes. The reply is [`Reply::Leased`].
    Lease {
        /// The branches that the lease should cover, each with the epoch of the sender's session.
        epochs: Vec<(BranchId, Epoch)>,
    },
    /// Gives up the sender's lease for some branches. There is no reply.
    LeaseReturn {
        /// The branches that the sender has stopped serving.
        branches: Vec<BranchId>,
    },
    /// Checks that the peer is alive. The reply is [`Reply::Done`].
    Ping,
    /// Reads the volume through the receiver's session, as its guest would
    /// (`docs/internals/consistency.md#live-migration`). The reply is [`Reply::ReadDone`] with one run of
    /// data.
    GuestRead {
        /// The offset in the volume in bytes, a multiple of the block size.
        offset: u64,
        /// The length in bytes, a multiple of the block size and at most
        /// [`FRAME_PAYLOAD_MAX`](crate::limits::FRAME_PAYLOAD_MAX).
        len: u32,
    },
    /// Asks the receiver to drain, flush and detach its session in favour of the sender. The reply is
    /// [`Reply::Done`], even if the receiver has no session for the branch.
    HandOver,
    /// Like [`Request::HandOver`], but the receiver first waits until its own clients have disconnected.
    HandOverWhenIdle,
    /// Reads whatever the replica has in a view, even if it is stale, in doubt or no longer a member of its chunk
    /// (`docs/internals/consistency.md#erasing-replicas`). The requester must therefore know the checksums that it
    /// expects. The epoch is not checked.
    ///
    /// The reply is [`Reply::ReadDone`], as for a resync target. A block that was copied as bad is reported as absent,
    /// because the drive has never had its data.
    Salvage {
        /// The view to read. It need not be retained.
        view: View,
        /// The blocks, relative to the start of the chunk. They lie in one extent.
        range: BlockRange,
    },
    /// Lists the extents in which the replica has flushed writes that the survivors of a power failure lacked. The
    /// replica may be stale or no longer a member of its chunk, and the epoch is not checked. The reply is
    /// [`Reply::Examined`].
    Examine {
        /// The state of the survivors.
        baseline: Box<Baseline>,
        /// Whether the replica was in-sync together with them.
        was_in_sync: bool,
    },
    /// Asks the node to hold a write's data in memory, and to pass it on. The frame's branch, epoch and token name the data.
    /// The reply is [`Reply::Staged`], which goes to the session's node even if another node has sent this frame.
    Stage(Stage),
    /// A [`Request::Write`] whose data the node holds under the frame's branch, epoch and token. If that data is missing or
    /// does not match the record, the node closes the connection.
    StagedWrite {
        /// The blocks to change, with their version and checksums.
        record: Record,
        /// Whether the session spends a credit for a new extent on this write.
        has_credit: bool,
    },
}

/// The data of a write that has no version yet (`docs/internals/protocol.md#staged-writes`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stage {
    /// The node that runs the session.
    pub origin: NodeId,
    /// The replicas that get the data after the receiver, in order. There are at most [`Stage::NEXT_MAX`].
    pub next: Vec<(NodeId, DriveId)>,
    /// The checksums of the blocks, as in a [`Record`].
    pub checksums: [Checksum; crate::limits::BLOCKS_PER_EXTENT as usize],
    /// The data, as the replicas will store it. It has 1 to 16 blocks.
    pub payload: Payload,
}

impl Stage {
    /// The limit on the length of a route, which exceeds the number of replicas of any chunk.
    pub const NEXT_MAX: usize = 32;
}

/// The acknowledgement of one write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ack {
    /// The branch that was written.
    pub branch: BranchId,
    /// The drive that stored the write.
    pub drive: DriveId,
    /// The version that identifies the write.
    pub version: Version,
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The number of extents that the write allocated. The session subtracts it from its credit.
    pub new_extents: u32,
    /// The time from the store's admission of the write to its completion, in microseconds. It includes no network
    /// delay.
    ///
    /// A drive that is busy with bulk work reports at most 20 ms, as long as some of its batches are that quick.
    pub service_micros: u32,
    /// Whether this write, and every write that the drive has acknowledged before it, survives a power loss without a
    /// flush. It is sent only if it holds for all acknowledgements of a frame.
    pub durable: bool,
}

/// The state of a block in a view.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum BlockState {
    /// The block contains written data.
    Data,
    /// The block was zeroed or discarded.
    Zero,
    /// The block was never written in this branch. It reads from the parent, or as zeroes if there is none.
    Absent,
    /// The block was written, but its data does not match its checksum.
    Bad,
}

/// Consecutive blocks in the same state. In a read reply, the payload contains the blocks of the data runs in
/// order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Run {
    /// The number of blocks.
    pub count: u32,
    /// The state of all blocks in the run.
    pub state: BlockState,
    /// The version of the extent that contains the run. Only absent runs span several extents.
    pub version: Version,
    /// The generation in which the blocks were found, or 0 if they are absent.
    pub generation: Generation,
}

/// A corrupt block, with the information that a session needs to repair it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BadBlock {
    /// The block's index within the chunk.
    pub block: u32,
    /// A view in which another replica can read the block.
    pub view: View,
    /// The generation that contains the block on this drive.
    pub generation: Generation,
    /// The version of the block's extent on this drive. The repair is conditional on it.
    pub version: Version,
}

/// One extent in one view, as a manifest lists it.
///
/// An extent has an entry for each view in which it was written. If it has data in the base, it also has an entry for
/// that view, with only a version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ViewEntry {
    /// The extent's index within the chunk.
    pub extent: u32,
    /// The view.
    pub view: View,
    /// The blocks that were written or zeroed since the previous view, as one bit each.
    pub blocks: u16,
    /// A non-cryptographic hash of the blocks that the view sees above the base, or 0 if they are as if unwritten.
    pub hash: u64,
    /// The highest version among these blocks, or zero if none of them holds data.
    pub version: Version,
}

/// One extent in the reply to [`Request::Verify`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ManifestEntry {
    /// The extent's index within the chunk.
    pub extent: u32,
    /// The extent's version.
    pub version: Version,
    /// A non-cryptographic hash of the states of the extent's 16 blocks in the view.
    pub hash: u64,
}

/// A summary of a replica, from which a session decides whether its drive has lost flushed writes
/// (`docs/internals/consistency.md#lost-flushed-writes`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Fingerprint {
    /// A hash of the contents of the requested views. It does not depend on versions.
    pub hash: u64,
    /// The number of extents that the hash covers.
    pub extents: u64,
    /// The newest version that this drive knows all in-sync replicas to have flushed. This and `newest` are zero for a
    /// replica that is [unpromoted](FenceReport::unpromoted).
    pub flushed: Version,
    /// The newest version that the drive knew of when it was mounted, or `flushed` if that is newer.
    pub newest: Version,
}

impl Fingerprint {
    /// Completes a fingerprint with the versions that the replica may claim. Its drive has stored the watermark
    /// `durable`, and knew of the version `newest_at_mount` when it was mounted.
    #[must_use]
    pub fn with_versions(
        self,
        durable: Version,
        newest_at_mount: Version,
        is_unpromoted: bool,
    ) -> Fingerprint {
        // The drive may have kept the watermark and the newest versions, and lost the older data of a resync.
        if is_unpromoted && !crate::bugs::Bug::TrustUnpromoted.fires() {
            return Fingerprint { flushed: Version::ZERO, newest: Version::ZERO, ..self };
        }

        let flushed = self.flushed.max(durable);
        Fingerprint { flushed, newest: newest_at_mount.max(flushed), ..self }
    }
}

/// Consecutive extents with the same version that changed above the replica's durable watermark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReportedRun {
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The index of the first extent within the chunk.
    pub first: u32,
    /// The number of extents, at least 1.
    pub count: u32,
    /// The generation in which the extents changed.
    pub generation: Generation,
    /// The version of the extents.
    pub version: Version,
}

/// A drive's reply to a fence. It tells the new session where the replicas may differ
/// (`docs/internals/consistency.md#session-recovery`).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FenceReport {
    /// The number of the fence request. The session ignores reports for other fences.
    pub fence: u32,
    /// Whether the drive may have lost writes that it acknowledged but did not flush.
    pub in_doubt: bool,
    /// Whether the drive was mounted uncleanly since its replicas were last compared with their peers.
    pub uncompared: bool,
    /// The watermarks that the drive has stored.
    pub watermarks: Watermarks,
    /// The extents that were written, discarded or resynced above the durable watermark.
    pub runs: Vec<ReportedRun>,
    /// Whether another part of the report follows. The lists of all parts add up, and the last part has the other fields.
    pub more: bool,
    /// The branch's replicas on this drive. Each is listed in one part.
    pub chunks: Vec<(ChunkIndex, Incarnation)>,
    /// The uncompared replicas among `chunks` that were stale by their own record when the drive was mounted. If metad
    /// lists one as in-sync, the drive has no record of its promotion, and may have lost the data of its resync too.
    pub unpromoted: Vec<ChunkIndex>,
    /// The number of extents on the drive that are free or about to be freed. A fence cancels all credits, so
    /// the session must request new ones.
    pub free_extents: u64,
}

/// The pages of a replica, counted by the views that reference them. A page has 4 KiB.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// All pages allocated to the replica.
    pub total: u64,
    /// Pages that no view references and that garbage collection has not freed yet.
    pub unreferenced: u64,
    /// The pages that the replica would take in addition to `total` if nothing were compressed.
    pub saved: u64,
    /// The usage of each retained generation, in ascending order.
    pub views: Vec<ViewUsage>,
    /// The usage of the head. It is zero if no volume points at the branch.
    pub head: ViewUsage,
}

/// The pages that one view references.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ViewUsage {
    /// The view's generation.
    pub generation: Generation,
    /// The pages that the view needs.
    pub referenced: u64,
    /// The referenced pages that no other view references. Deleting the view would free them.
    pub exclusive: u64,
}

/// A message from the node that stores replicas to the node that runs sessions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// Acknowledges writes, in the order in which they completed.
    Acks(Vec<Ack>),
    /// A request was not carried out.
    Refused {
        /// The reason.
        refusal: Refusal,
        /// Identifies the refused write, since writes have no token.
        version: Version,
    },
    /// A drive flush has started. The message is ordered with the drive's acknowledgements.
    FlushBegun {
        /// The drive that the message concerns.
        drive: DriveId,
        /// The flush's number, which increases with each flush of the drive.
        flush: u64,
    },
    /// A drive flush has finished. It covers every write that was acknowledged before the matching
    /// [`Reply::FlushBegun`].
    FlushDone {
        /// The drive that the message concerns.
        drive: DriveId,
        /// The number from the matching [`Reply::FlushBegun`].
        flush: u64,
    },
    /// The [`Request::Flush`] with this token is complete. Its [`Reply::FlushBegun`] and [`Reply::FlushDone`]
    /// were sent earlier.
    Flushed,
    /// The reply to [`Request::Fence`], or one part of it.
    FenceReport(FenceReport),
    /// A request that returns no data has succeeded.
    Done,
    /// The progress of a resync attempt.
    ResyncProgress {
        /// The number of the resync attempt.
        number: u64,
        /// Bytes processed so far.
        bytes_done: u64,
        /// Bytes that remain to be compared or copied.
        bytes_left: u64,
        /// Bytes copied from the source so far.
        bytes_moved: u64,
    },
    /// The target has fetched everything that differed from the source.
    ResyncFetched {
        /// The number of the resync attempt.
        number: u64,
        /// Bytes copied from the source so far.
        bytes_moved: u64,
    },
    /// The resync attempt failed on the target. The session may start another one.
    ResyncFailed {
        /// The number of the resync attempt.
        number: u64,
        /// The reason.
        refusal: Refusal,
    },
    /// The result of a read.
    ReadDone {
        /// The states of the requested blocks, in order.
        runs: Vec<Run>,
        /// The checksum of each block in the payload. A reply to a resync target continues with the expected
        /// checksum of each bad block.
        checksums: Vec<Checksum>,
        /// The blocks of the data runs.
        payload: Payload,
    },
    /// One page of a manifest.
    Manifest {
        /// The entries by ascending extent, and for each extent from the oldest view to the head.
        entries: Vec<ViewEntry>,
        /// The page covers the requested extents below this one. A full page may end before the query does.
        end: u32,
    },
    /// The reply to [`Request::Survey`], in the order of its replicas.
    Surveyed(Vec<Occupancy>),
    /// The reply to [`Request::Fingerprint`].
    Fingerprint(Fingerprint),
    /// The reply to [`Request::Credit`].
    Credit {
        /// The number of credits granted.
        granted: u32,
        /// The result of the probe: the write needs no new extent, or the space for zeroing is reserved.
        allocated: bool,
    },
    /// The reply to [`Request::Map`] or [`Request::Changes`].
    Map {
        /// The states of the requested blocks, in order.
        runs: Vec<Run>,
    },
    /// The reply to [`Request::FindAbsent`].
    Absence {
        /// Whether at least one block is absent.
        any: bool,
    },
    /// The reply to [`Request::Verify`].
    Verified {
        /// Each extent, with a hash of its blocks' states and data. The version is zero if all are absent.
        extents: Vec<ManifestEntry>,
        /// The blocks that do not match their checksums.
        bad: Vec<u32>,
        /// The first extent after the requested ones in which the replica stores anything, in any view.
        next_stored: Option<u32>,
    },
    /// The lease is renewed for all requested branches except those listed. The holder counts its duration
    /// from before it sent the request.
    Leased {
        /// Branches for which a newer epoch is stored or is waiting to fence. Their sessions must end.
        refused: Vec<BranchId>,
        /// Branches whose epoch this node does not know, because a drive is not mounted yet or never stored
        /// it. They are not covered, but their sessions may continue.
        unknown: Vec<BranchId>,
    },
    /// Unsolicited: newer sessions are waiting to fence these branches. The older sessions must stop and send
    /// [`Request::LeaseReturn`].
    Revoke {
        /// Each branch with the newer epoch.
        branches: Vec<(BranchId, Epoch)>,
    },
    /// Unsolicited: a drive has failed, has been reset, or has been confirmed by metad.
    DriveState {
        /// The drive that the message concerns.
        drive: DriveId,
        /// Whether the drive has stopped after an I/O error.
        failed: bool,
        /// The branches that are now in doubt on the drive.
        in_doubt: Vec<BranchId>,
    },
    /// Unsolicited: a replica on the frame's drive has bad blocks. The message is repeated until they are
    /// repaired.
    BadBlocks {
        /// The chunk's index within its branch.
        chunk: ChunkIndex,
        /// The incarnation of the replica.
        incarnation: Incarnation,
        /// The blocks to repair.
        blocks: Vec<BadBlock>,
    },
    /// The resync source is also serving guests, so the target should pause between rounds. It precedes the
    /// reply to a resync read and has the same token.
    ///
    /// It is also sent with token 0. The branch's session should then keep few writes in
    /// flight, because they delay the small requests of other volumes.
    Busy,
    /// The request with this token waits behind other reads on this connection, or for long work of a drive that makes
    /// progress. The requester restarts its timeout. The message is repeated while the request waits.
    ///
    /// It is also sent while a description of a replica takes many steps.
    Queued,
    /// The reply to [`Request::Examine`].
    Examined(LostExtents),
    /// The reply to [`Request::Stage`].
    Staged {
        /// False if the node has no room for the data. A node that cannot pass the data on sends a second reply with false.
        is_held: bool,
    },
}

/// A request with its frame header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestFrame {
    /// Returned in the reply. It is 0 if the sender expects no reply with a token.
    pub token: u64,
    /// The request's address and the session's state.
    pub scope: Scope,
    /// The message body.
    pub request: Request,
}

/// A reply with its frame header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplyFrame {
    /// The token of the request, or 0 for acknowledgements and unsolicited messages.
    pub token: u64,
    /// The branch that the reply concerns. It is 0 if the reply concerns the whole node or names its own
    /// branches.
    pub branch: BranchId,
    /// The drive that the reply concerns, or 0 if it concerns the whole node.
    pub drive: DriveId,
    /// The message body.
    pub reply: Reply,
}

/// The state of one drive, as reported in the handshake.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DriveHello {
    /// The drive's ID.
    pub drive: DriveId,
    /// Whether the drive has stopped after an I/O error.
    pub failed: bool,
    /// False until metad has checked the drive's mount history.
    pub serving: bool,
    /// The branches that are in doubt on the drive.
    pub in_doubt: Vec<BranchId>,
    /// The branches that have not been compared since an unclean mount of the drive.
    pub uncompared: Vec<BranchId>,
}

/// The first frame in each direction. See [`handshake`](crate::handshake).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The newest protocol version that the sender supports.
    pub protocol: u16,
    /// The oldest protocol version that the sender supports.
    pub protocol_min: u16,
    /// The sender's cluster.
    pub cluster: crate::ids::ClusterId,
    /// The sender.
    pub from: NodeId,
    /// The node that the sender intends to reach.
    pub to: NodeId,
    /// The sender's process number.
    pub process: ProcessNumber,
    /// Chosen by the initiator and repeated in the response.
    pub connection: crate::ids::ConnectionNumber,
    /// Reserved for authentication. It is always empty.
    pub auth: Vec<u8>,
    /// In the response, the drives of the responding shard.
    pub drives: Vec<DriveHello>,
    /// The sending shard. It is appended to the body only if the sender has several.
    #[serde(skip)]
    pub shard: crate::ShardId,
}

/// The owner recorded on a drive, for the error message when a different node tries to mount it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DriveOwner {
    /// The cluster for which the drive was formatted.
    pub cluster: crate::ids::ClusterId,
    /// The node for which the drive was formatted.
    pub node: NodeId,
}
