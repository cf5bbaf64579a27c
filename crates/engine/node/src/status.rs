//! Descriptions of a node's state, for the admin socket, metrics and tests.
//!
//! `Node`'s read-only methods return these values. A *store* is the state machine
//! of one drive, a *branch* is a volume's data, and a *session* is a branch's only writer, numbered by its *epoch*. An
//! *attachment* is a volume that is in use on this node. metad is the cluster's metadata service.

use proto::control::{MetaRefusal, SessionKind};
use proto::{BranchId, DriveId, Epoch, NodeId, ProcessNumber, Time};
use store::event::Failure;

/// A read lease that this node has granted: its promise not to accept a newer session (writer) of a branch
/// for a few seconds. Meanwhile the holder can serve reads without checking that it has been replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseStatus {
    /// The node that holds the lease.
    pub node: NodeId,
    /// The branch (line of a volume's history) that the lease covers.
    pub branch: BranchId,
    /// The epoch of the holder's session.
    pub epoch: Epoch,
    /// When the lease was last granted or renewed.
    pub granted_at: Time,
}

/// An established link to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LinkStatus {
    /// The peer.
    pub node: NodeId,
    /// The peer's process number, from its handshake. It increases each time blockd starts on that node.
    pub process: ProcessNumber,
}

/// The lifecycle state of a drive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DriveState {
    /// The store is reading the drive's metadata and replaying its journal.
    Mounting,
    /// The drive is mounted, but does not serve until metad has confirmed its mount history.
    AwaitingConfirmation {
        /// metad's latest reason for not confirming the drive, if it has given one.
        refusal: Option<MetaRefusal>,
    },
    /// The drive is serving requests.
    Serving,
    /// metad has found that the drive was restored from an image or copied, so it does not serve. This is
    /// unrelated to the rollback of a volume.
    RolledBack,
    /// The drive has stopped serving for the given reason. Besides faults, this covers a healthy drive that
    /// an operator removed from the cluster ([`Failure::Removed`]).
    Failed(Failure),
    /// The drive was closed at shutdown, or has been mounted again under another handle.
    Closed,
}

/// The state and counters of a drive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DriveView {
    /// The I/O layer's handle for the drive.
    pub handle: u32,
    /// The id from the superblock, or 0 if the drive was never mounted.
    pub drive: DriveId,
    /// The lifecycle state.
    pub state: DriveState,
    /// When the drive entered that state.
    pub since: Time,
    /// Whether the outcome of the mount is known: metad has confirmed or rejected it, or the drive has
    /// failed.
    ///
    /// `state` does not show this, because a drive that was confirmed earlier in the same boot serves before
    /// metad has responded.
    pub mount_resolved: bool,
    /// The fill level of the journal.
    pub journal: JournalUsage,
    /// The counts of bad blocks.
    pub corruption: CorruptionCounters,
    /// The memory and the background work of the store.
    pub map: MapUsage,
    /// The parts of the device that the store uses, while it is mounted.
    pub layout: Option<store::layout::Layout>,
}

/// A drive's bad-block and scrub counters. All are zero while the drive is not mounted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CorruptionCounters {
    /// Blocks that are currently known to be bad.
    pub bad_blocks: u64,
    /// Bad blocks found since the mount.
    pub found_blocks: u64,
    /// Bad blocks repaired since the mount.
    pub repaired_blocks: u64,
    /// Bytes read by the scrub since the mount.
    pub scrubbed_bytes: u64,
}

/// The fill level of a drive's journal. Both values are zero while the drive is not mounted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct JournalUsage {
    /// Bytes in use.
    pub used_bytes: u64,
    /// The usable size in bytes.
    pub size_bytes: u64,
    /// The bytes of replica data that the journal's entries have described since the mount.
    pub data_bytes: u64,
    /// Whether a completed journal write is durable without a flush.
    pub write_through: bool,
}

/// The memory that a store uses to find its data, and the work that bounds this memory. All values are zero while the
/// drive is not mounted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MapUsage {
    /// The number of blocks in the block map.
    pub loose_blocks: u64,
    /// The memory that counts against `limit_bytes`.
    pub map_bytes: u64,
    /// The part of the setting `block_map` that this store's map may take. The rest is for checksums and free pages.
    pub limit_bytes: u64,
    /// The limit on the cache of checksums.
    pub checksum_cache_limit_bytes: u64,
    /// The history memory in use.
    pub history_bytes: u64,
    /// The limit on the history memory.
    pub history_limit_bytes: u64,
    /// The sparse layers that got a whole extent for lack of history memory, since the mount.
    pub padded_layers: u64,
    /// The memory of the extent table, which has no limit.
    pub table_bytes: u64,
    /// The bytes that the cleaner has moved since the mount.
    pub cleaned_bytes: u64,
    /// The bytes that packing and unpacking have written since the mount.
    pub rewritten_bytes: u64,
    /// The reads of checksum pages since the mount.
    pub checksum_reads: u64,
    /// The bytes that the mount has read.
    pub mount_read_bytes: u64,
    /// Whether background work remains.
    pub busy: bool,
}

impl MapUsage {
    /// Adds the usage of another slice of the same drive.
    pub fn merge(&mut self, slice: &MapUsage) {
        self.loose_blocks += slice.loose_blocks;
        self.map_bytes += slice.map_bytes;
        self.limit_bytes += slice.limit_bytes;
        self.checksum_cache_limit_bytes += slice.checksum_cache_limit_bytes;
        self.history_bytes += slice.history_bytes;
        self.history_limit_bytes += slice.history_limit_bytes;
        self.padded_layers += slice.padded_layers;
        self.table_bytes += slice.table_bytes;
        self.cleaned_bytes += slice.cleaned_bytes;
        self.rewritten_bytes += slice.rewritten_bytes;
        self.checksum_reads += slice.checksum_reads;
        self.mount_read_bytes += slice.mount_read_bytes;
        self.busy |= slice.busy;
    }
}

/// The size and the counters of the read cache. The counters include blocks that are absent or zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheStats {
    /// The memory in use, in bytes.
    pub bytes: u64,
    /// The number of entries.
    pub entries: u64,
    /// The bytes that were served from memory, or by a fetch that was already in flight.
    pub hit_bytes: u64,
    /// The bytes that were fetched from replicas, including those that were read ahead.
    pub fetched_bytes: u64,
    /// The bytes that the shared cache has supplied.
    pub shared_hit_bytes: u64,
    /// The number of entries that were dropped because of a limit.
    pub evictions: u64,
}

/// An attachment that is waiting for metad to grant a session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingAttachment {
    /// The volume's name, or the branch id for a maintenance session (a session without a guest, opened for
    /// work such as a resync).
    pub volume: String,
    /// The kind of session requested.
    pub kind: SessionKind,
    /// When the attachment began to wait.
    pub since: Time,
    /// Why there is no session yet, as text for an operator.
    pub reason: String,
    /// The number of exports that use the attachment or are waiting for it.
    pub exports: usize,
    /// The number of queued guest requests.
    pub queued_requests: usize,
}

/// Explains a refusal by metad to an operator. The text is a clause that can follow a colon.
pub fn describe_refusal(refusal: &MetaRefusal) -> String {
    match refusal {
        MetaRefusal::NoSuchVolume => "the volume does not exist".into(),
        MetaRefusal::NoSuchSnapshot => "the snapshot does not exist or is still being created".into(),
        MetaRefusal::NotReady => "the volume is being created or deleted".into(),
        MetaRefusal::NoSpace => "the drives have too little free capacity".into(),
        MetaRefusal::AttachedElsewhere { name, live, .. } => {
            let takeover =
                if *live { "" } else { ", which is not responding; its session is being taken over" };
            format!("the volume is attached on host {name}{takeover}")
        }
        MetaRefusal::OldEpoch { .. } => "a newer session exists".into(),
        MetaRefusal::Shrinking { job } => {
            format!(
                "the volume is being shrunk; run `blockctl job wait {job}` or `blockctl job cancel {job}`"
            )
        }
        // No node has id 0. It means that the data changed for a reason other than a guest on another node.
        MetaRefusal::Superseded { node: NodeId(0), .. } => {
            "since the volume was last attached here, it was shrunk or has lost writes".into()
        }
        MetaRefusal::Superseded { .. } => {
            "a guest on another host has used the volume since it was last attached here".into()
        }
        MetaRefusal::Frozen => {
            "the metadata was restored from a backup, and the cluster is waiting for drives to report on \
             the volume; see `blockctl status`"
                .into()
        }
        MetaRefusal::RolledBack => "the drive was restored from an image or copied".into(),
        MetaRefusal::UnknownNode => "this host is not registered with the cluster yet".into(),
        MetaRefusal::UnknownDrive => "the drive is not registered with the cluster".into(),
        MetaRefusal::Held { reason } => format!("the volume is {reason}"),
        MetaRefusal::OtherShard { .. } => "the volume belongs to another shard of this host".into(),
        MetaRefusal::KeysNeeded { .. } => "the volume's keys have not arrived yet".into(),
        MetaRefusal::KeyUnavailable { reason } => format!("the volume's key is unavailable: {reason}"),
        MetaRefusal::Removed { .. } => "the drive was removed from the cluster".into(),
        MetaRefusal::Exhausted => "the volume has run out of session numbers".into(),
    }
}
