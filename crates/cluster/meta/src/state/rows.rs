//! The storage format of the state: tables of key-value rows.
//!
//! The I/O layer commits the rows that a command changed to its database, together with the applied index.
//! Keys are big-endian IDs, so their byte order equals their numeric order.

use crate::state::chunks::PAGE_CHUNKS;
use crate::state::model::PolicyId;
use proto::compat::{FeatureLevel, SUPPORTED};
use proto::keys::DataKeyId;
use proto::{BranchId, ChunkIndex, DriveId, Generation, JobId, NodeId, RequestId, VolumeId};
use std::sync::Arc;

/// The tables of the state. The discriminants are stored on disk and must not change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Table {
    /// The single [`Head`](crate::state::model::Header) row.
    Header = 1,
    /// The single row of cluster settings.
    Settings = 2,
    /// Nodes by ID.
    Nodes = 3,
    /// Drives by ID.
    Drives = 4,
    /// Volumes by ID, except those in the trash.
    Volumes = 5,
    /// Branches by ID.
    Branches = 6,
    /// Chunk configurations by branch and page of [`PAGE_CHUNKS`] chunks.
    Chunks = 7,
    /// Since when replicas have been stale, by branch and page.
    Staleness = 35,
    /// Replicas to erase, by drive, branch and page.
    Garbage = 8,
    /// Cached responses by request ID.
    CachedResponses = 9,
    /// Events by sequence number.
    Events = 10,
    /// Snapshots by branch and generation.
    Snapshots = 14,
    /// Unacknowledged retention lists by drive and branch.
    PendingRetentionLists = 15,
    /// Jobs by ID.
    Jobs = 17,
    /// Snapshot policies by ID.
    Policies = 16,
    /// Policy bindings by volume and policy.
    PolicyBindings = 19,
    /// Snapshot quotas by volume.
    Quotas = 20,
    /// Deleted volumes by ID.
    Trash = 18,
    /// The single row that tracks recovery from a metadata restore.
    Recovery = 21,
    /// Branches that wait for drive inventories after a restore.
    Frozen = 22,
    /// Reported replicas that no configuration contains, by branch and drive.
    Found = 23,
    /// The removal time of each removed drive.
    Removed = 24,
    /// The single row of authorities, tokens, metads and users.
    Access = 41,
    /// The publication or retirement of a volume, by volume.
    Usages = 42,
    /// The single row of API tokens and the webhook.
    Web = 43,
    /// The single row of projects and classes.
    Definitions = 44,
    /// The class, properties and labels of a volume, by volume.
    CatalogEntries = 45,
    /// The single row with the names of the pools.
    Pools = 48,
    /// The pool and the media type of a drive, by drive.
    DrivePools = 49,
    /// Placements other than the default, by volume.
    Placements = 50,
    /// The single row with the head of the audit log.
    AuditHead = 51,
    /// The records of the audit log, by number.
    AuditRecords = 52,
    /// Wrapped data keys by ID.
    DataKeys = 55,
    /// The ID of the data key of each encrypted branch.
    BranchKeys = 56,
    /// The records of clients, by the log index of their creation and their position in that command.
    Records = 57,
    /// Holds by volume.
    Holds = 58,
    /// When guests have used each volume.
    Activities = 59,
}
impl Table {
    /// Every table.
    pub const ALL: [Table; 37] = [
        Table::Header,
        Table::Settings,
        Table::Nodes,
        Table::Drives,
        Table::Volumes,
        Table::Branches,
        Table::Chunks,
        Table::Staleness,
        Table::Garbage,
        Table::CachedResponses,
        Table::Events,
        Table::Snapshots,
        Table::PendingRetentionLists,
        Table::Jobs,
        Table::Trash,
        Table::Policies,
        Table::PolicyBindings,
        Table::Quotas,
        Table::Recovery,
        Table::Frozen,
        Table::Found,
        Table::Removed,
        Table::Access,
        Table::Usages,
        Table::Web,
        Table::Definitions,
        Table::CatalogEntries,
        Table::Pools,
        Table::DrivePools,
        Table::Placements,
        Table::AuditHead,
        Table::AuditRecords,
        Table::DataKeys,
        Table::BranchKeys,
        Table::Records,
        Table::Holds,
        Table::Activities,
    ];
    /// Returns the table with the given on-disk number.
    pub fn from_number(n: u8) -> Option<Table> {
        Table::ALL.into_iter().find(|t| *t as u8 == n)
    }
}

/// One stored row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// The table that contains the row.
    pub table: Table,
    /// The encoded key.
    pub key: Vec<u8>,
    /// The encoded value.
    pub value: Arc<[u8]>,
}

/// A row that a command wrote or removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyChange {
    /// The table that contains the row.
    pub table: Table,
    /// The encoded key.
    pub key: Vec<u8>,
    /// The new value, or `None` if the row was removed.
    pub value: Option<Arc<[u8]>>,
}

/// The stored rows cannot be loaded, because the database is corrupt or was written by a newer metad.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum LoadError {
    /// This build does not support the feature level of the metadata.
    #[error(
        "the metadata has feature level {0}, but this metad supports levels {SUPPORTED}. Install a release that \
         supports level {0} (docs/guides/upgrade.md)"
    )]
    Level(FeatureLevel),
    /// A key or value cannot be decoded.
    #[error("cannot decode a row of table {table:?} (key {key:02x?})")]
    Row { table: Table, key: Vec<u8> },
    /// The rows contradict each other, as described by the text.
    #[error("metadata is inconsistent: {0}")]
    Inconsistent(&'static str),
}

/// The typed key of a row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[expect(clippy::enum_variant_names, reason = "some rows hold encryption keys")]
pub(crate) enum Key {
    Head,
    Settings,
    Node(NodeId),
    Drive(DriveId),
    Volume(VolumeId),
    Branch(BranchId),
    Chunks(BranchId, u32),
    Staleness(BranchId, u32),
    Garbage(DriveId, BranchId, u32),
    CachedResponse(RequestId),
    Event(u64),
    Snapshot(BranchId, Generation),
    PendingList(DriveId, BranchId),
    Job(JobId),
    Trash(VolumeId),
    Policy(PolicyId),
    PolicyUse(VolumeId, PolicyId),
    Quota(VolumeId),
    Recovery,
    Frozen(BranchId),
    Found(BranchId, DriveId),
    Removed(DriveId),
    Access,
    Usage(VolumeId),
    Pools,
    DrivePool(DriveId),
    Placement(VolumeId),
    Web,
    AuditHead,
    AuditRecord(u64),
    Definitions,
    CatalogEntry(VolumeId),
    DataKey(DataKeyId),
    BranchKey(BranchId),
    Record(u64, u32),
    Hold(VolumeId),
    Activity(VolumeId),
}

impl Key {
    pub(crate) fn table(self) -> Table {
        match self {
            Key::Head => Table::Header,
            Key::Settings => Table::Settings,
            Key::Node(_) => Table::Nodes,
            Key::Drive(_) => Table::Drives,
            Key::Volume(_) => Table::Volumes,
            Key::Branch(_) => Table::Branches,
            Key::Chunks(..) => Table::Chunks,
            Key::Staleness(..) => Table::Staleness,
            Key::Garbage(..) => Table::Garbage,
            Key::CachedResponse(_) => Table::CachedResponses,
            Key::Event(_) => Table::Events,
            Key::Snapshot(..) => Table::Snapshots,
            Key::PendingList(..) => Table::PendingRetentionLists,
            Key::Job(_) => Table::Jobs,
            Key::Trash(_) => Table::Trash,
            Key::Policy(_) => Table::Policies,
            Key::PolicyUse(..) => Table::PolicyBindings,
            Key::Quota(_) => Table::Quotas,
            Key::Access => Table::Access,
            Key::Web => Table::Web,
            Key::AuditHead => Table::AuditHead,
            Key::AuditRecord(_) => Table::AuditRecords,
            Key::Definitions => Table::Definitions,
            Key::CatalogEntry(_) => Table::CatalogEntries,
            Key::DataKey(_) => Table::DataKeys,
            Key::BranchKey(_) => Table::BranchKeys,
            Key::Record(..) => Table::Records,
            Key::Hold(_) => Table::Holds,
            Key::Activity(_) => Table::Activities,
            Key::Pools => Table::Pools,
            Key::DrivePool(_) => Table::DrivePools,
            Key::Placement(_) => Table::Placements,
            Key::Usage(_) => Table::Usages,
            Key::Recovery => Table::Recovery,
            Key::Frozen(_) => Table::Frozen,
            Key::Found(..) => Table::Found,
            Key::Removed(_) => Table::Removed,
        }
    }

    pub(crate) fn bytes(self) -> Vec<u8> {
        match self {
            Key::Head | Key::Settings | Key::Pools | Key::Recovery | Key::Access | Key::Web => vec![0],
            Key::Definitions | Key::AuditHead => vec![0],
            Key::Record(index, position) => [&index.to_be_bytes()[..], &position.to_be_bytes()].concat(),
            Key::CatalogEntry(v) | Key::Hold(v) | Key::Activity(v) => v.0.to_be_bytes().to_vec(),
            Key::Node(n) => n.0.to_be_bytes().to_vec(),
            Key::Drive(d) | Key::Removed(d) | Key::DrivePool(d) => d.0.to_be_bytes().to_vec(),
            Key::Volume(v) | Key::Trash(v) | Key::Placement(v) | Key::Quota(v) | Key::Usage(v) => {
                v.0.to_be_bytes().to_vec()
            }
            Key::DataKey(key) => key.0.to_be_bytes().to_vec(),
            Key::Branch(b) | Key::Frozen(b) | Key::BranchKey(b) => b.0.to_be_bytes().to_vec(),
            Key::Found(b, d) => [b.0.to_be_bytes(), d.0.to_be_bytes()].concat(),
            Key::Chunks(b, page) | Key::Staleness(b, page) => {
                [&b.0.to_be_bytes()[..], &page.to_be_bytes()].concat()
            }
            Key::Garbage(d, b, page) => {
                [&d.0.to_be_bytes()[..], &b.0.to_be_bytes(), &page.to_be_bytes()].concat()
            }
            Key::CachedResponse(r) => r.0.to_be_bytes().to_vec(),
            Key::Event(e) | Key::AuditRecord(e) => e.to_be_bytes().to_vec(),
            Key::Snapshot(b, g) => [&b.0.to_be_bytes()[..], &g.0.to_be_bytes()].concat(),
            Key::Policy(p) => p.0.to_be_bytes().to_vec(),
            Key::PolicyUse(v, p) => [v.0.to_be_bytes(), p.0.to_be_bytes()].concat(),
            Key::PendingList(d, b) => [d.0.to_be_bytes(), b.0.to_be_bytes()].concat(),
            Key::Job(j) => j.0.to_be_bytes().to_vec(),
        }
    }

    pub(crate) fn parse(table: Table, key: &[u8]) -> Option<Key> {
        Some(match table {
            Table::Header => Key::Head,
            Table::Settings => Key::Settings,
            Table::Nodes => Key::Node(NodeId(be32(key)?)),
            Table::Drives => Key::Drive(DriveId(be64(key)?)),
            Table::Volumes => Key::Volume(VolumeId(be64(key)?)),
            Table::Branches => Key::Branch(BranchId(be64(key)?)),
            Table::Chunks => Key::Chunks(BranchId(be64(key.get(..8)?)?), be32(key.get(8..)?)?),
            Table::Staleness => Key::Staleness(BranchId(be64(key.get(..8)?)?), be32(key.get(8..)?)?),
            Table::Garbage => Key::Garbage(
                DriveId(be64(key.get(..8)?)?),
                BranchId(be64(key.get(8..16)?)?),
                be32(key.get(16..)?)?,
            ),
            Table::CachedResponses => {
                Key::CachedResponse(RequestId(u128::from_be_bytes(key.try_into().ok()?)))
            }
            Table::Events => Key::Event(be64(key)?),
            Table::Snapshots => {
                Key::Snapshot(BranchId(be64(key.get(..8)?)?), Generation(be32(key.get(8..)?)?))
            }
            Table::Trash => Key::Trash(VolumeId(be64(key)?)),
            Table::Quotas => Key::Quota(VolumeId(be64(key)?)),
            Table::Policies => Key::Policy(PolicyId(be64(key)?)),
            Table::PolicyBindings => {
                Key::PolicyUse(VolumeId(be64(key.get(..8)?)?), PolicyId(be64(key.get(8..)?)?))
            }
            Table::PendingRetentionLists => {
                Key::PendingList(DriveId(be64(key.get(..8)?)?), BranchId(be64(key.get(8..)?)?))
            }
            Table::Jobs => Key::Job(JobId(be64(key)?)),
            Table::Access => Key::Access,
            Table::Web => Key::Web,
            Table::AuditHead => Key::AuditHead,
            Table::AuditRecords => Key::AuditRecord(be64(key)?),
            Table::Definitions => Key::Definitions,
            Table::CatalogEntries => Key::CatalogEntry(VolumeId(be64(key)?)),
            Table::DataKeys => Key::DataKey(DataKeyId(be64(key)?)),
            Table::BranchKeys => Key::BranchKey(BranchId(be64(key)?)),
            Table::Records => Key::Record(be64(key.get(..8)?)?, be32(key.get(8..)?)?),
            Table::Holds => Key::Hold(VolumeId(be64(key)?)),
            Table::Activities => Key::Activity(VolumeId(be64(key)?)),
            Table::Pools => Key::Pools,
            Table::DrivePools => Key::DrivePool(DriveId(be64(key)?)),
            Table::Placements => Key::Placement(VolumeId(be64(key)?)),
            Table::Usages => Key::Usage(VolumeId(be64(key)?)),
            Table::Recovery => Key::Recovery,
            Table::Frozen => Key::Frozen(BranchId(be64(key)?)),
            Table::Removed => Key::Removed(DriveId(be64(key)?)),
            Table::Found => Key::Found(BranchId(be64(key.get(..8)?)?), DriveId(be64(key.get(8..)?)?)),
        })
    }
}

/// Returns the number of the page that contains the chunk.
pub(crate) fn page_of(chunk: ChunkIndex) -> u32 {
    chunk.0 / PAGE_CHUNKS
}

fn be32(b: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(b.try_into().ok()?))
}
fn be64(b: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(b.try_into().ok()?))
}
