//! The storage format of the state: tables of key-value rows.
//!
//! The I/O layer commits the rows that a command changed to its database, together with the applied index.
//! Keys are big-endian IDs, so their byte order equals their numeric order.
//!
//! Rows are stored with postcard, which encodes by position, so fields and variants must never be reordered.
//! All fields that end in `_ms` and denote a point in time are Unix milliseconds, except that those ending
//! in `uptime_ms` are values of [`MetaState::uptime_ms`](crate::state::MetaState::uptime_ms).

pub mod changelog;
pub mod index;
mod persist;
pub mod rows;

use crate::core::branches::chunks::PAGE_CHUNKS;
use crate::core::branches::rows::PolicyId;
use proto::compat::{FeatureLevel, SUPPORTED};
use proto::keys::DataKeyId;
use proto::{BranchId, ChunkIndex, DriveId, Generation, JobId, NodeId, RequestId, VolumeId};
use std::sync::Arc;

/// Declares each table with its number and the parts of its keys. A table without parts has one row.
macro_rules! tables {
    ($($(#[$doc:meta])* $table:ident = $number:literal by $key:ident $(($($part:ident: $type:ty),+))?,)+) => {
        /// The tables of the state. The discriminants are stored on disk and must not change.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[repr(u8)]
        pub enum Table {
            $($(#[$doc])* $table = $number,)+
        }

        impl Table {
            /// Every table.
            pub const ALL: [Table; [$($number),+].len()] = [$(Table::$table),+];

            /// Returns the table with the given on-disk number.
            pub fn from_number(n: u8) -> Option<Table> {
                Table::ALL.into_iter().find(|t| *t as u8 == n)
            }
        }

        /// The typed key of a row.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[expect(clippy::enum_variant_names, reason = "some rows hold encryption keys")]
        pub(crate) enum Key {
            $($key $(($($type),+))?,)+
        }

        impl Key {
            pub(crate) fn table(self) -> Table {
                match self {
                    $(Key::$key { .. } => Table::$table,)+
                }
            }

            pub(crate) fn bytes(self) -> Vec<u8> {
                let mut bytes = Vec::new();
                match self {
                    $(Key::$key $(($($part),+))? => { $($($part.append_to(&mut bytes);)+)? })+
                }
                if bytes.is_empty() { vec![0] } else { bytes }
            }

            pub(crate) fn parse(table: Table, bytes: &[u8]) -> Option<Key> {
                let mut rest = bytes;
                let key = match table {
                    $(Table::$table => Key::$key $(($(<$type>::take_from(&mut rest)?),+))?,)+
                };
                (key.bytes() == bytes).then_some(key)
            }
        }
    };
}

tables! {
    /// The single [`Head`](crate::core::tables::rows::Header) row.
    Header = 1 by Head,
    /// The single row of cluster settings.
    Settings = 2 by Settings,
    /// Nodes by ID.
    Nodes = 3 by Node(node: NodeId),
    /// Drives by ID.
    Drives = 4 by Drive(drive: DriveId),
    /// Volumes by ID, except those in the trash.
    Volumes = 5 by Volume(volume: VolumeId),
    /// Branches by ID.
    Branches = 6 by Branch(branch: BranchId),
    /// Chunk configurations by branch and page of [`PAGE_CHUNKS`] chunks.
    Chunks = 7 by Chunks(branch: BranchId, page: u32),
    /// Since when replicas have been stale, by branch and page.
    Staleness = 35 by Staleness(branch: BranchId, page: u32),
    /// Replicas to erase, by drive, branch and page.
    Garbage = 8 by Garbage(drive: DriveId, branch: BranchId, page: u32),
    /// Erased branches that still have pages of chunks or rows of snapshots.
    Unswept = 70 by Unswept(branch: BranchId),
    /// Cached responses by request ID.
    CachedResponses = 9 by CachedResponse(request: RequestId),
    /// Events by sequence number.
    Events = 10 by Event(number: u64),
    /// Snapshots by branch and generation.
    Snapshots = 14 by Snapshot(branch: BranchId, generation: Generation),
    /// Unacknowledged retention lists by drive and branch.
    PendingRetentionLists = 15 by PendingList(drive: DriveId, branch: BranchId),
    /// Jobs by ID.
    Jobs = 17 by Job(job: JobId),
    /// Snapshot policies by ID.
    Policies = 16 by Policy(policy: PolicyId),
    /// Policy bindings by volume and policy.
    PolicyBindings = 19 by PolicyUse(volume: VolumeId, policy: PolicyId),
    /// Snapshot quotas by volume.
    Quotas = 20 by Quota(volume: VolumeId),
    /// Deleted volumes by ID.
    Trash = 18 by Trash(volume: VolumeId),
    /// The single row that tracks recovery from a metadata restore.
    Recovery = 21 by Recovery,
    /// Branches that wait for drive inventories after a restore.
    Frozen = 22 by Frozen(branch: BranchId),
    /// Reported replicas that no configuration contains, by branch and drive.
    Found = 23 by Found(branch: BranchId, drive: DriveId),
    /// The removal time of each removed drive.
    Removed = 24 by Removed(drive: DriveId),
    /// The single row of authorities, tokens, metads and users.
    Access = 41 by Access,
    /// The publication or retirement of a volume, by volume.
    Usages = 42 by Usage(volume: VolumeId),
    /// The single row of API tokens and logins.
    Web = 43 by Web,
    /// The single row of projects and classes.
    Definitions = 44 by Definitions,
    /// The class, properties and labels of a volume, by volume.
    CatalogEntries = 45 by CatalogEntry(volume: VolumeId),
    /// The single row with the names of the pools.
    Pools = 48 by Pools,
    /// The pool and the media type of a drive, by drive.
    DrivePools = 49 by DrivePool(drive: DriveId),
    /// Placements other than the default, by volume.
    Placements = 50 by Placement(volume: VolumeId),
    /// The single row with the head of the audit log.
    AuditHead = 51 by AuditHead,
    /// The records of the audit log, by number.
    AuditRecords = 52 by AuditRecord(number: u64),
    /// Wrapped data keys by ID.
    DataKeys = 55 by DataKey(key: DataKeyId),
    /// The ID of the data key of each encrypted branch.
    BranchKeys = 56 by BranchKey(branch: BranchId),
    /// The records of clients, by the log index of their creation and their position in that command.
    Records = 57 by Record(index: u64, position: u32),
    /// Holds by volume.
    Holds = 58 by Hold(volume: VolumeId),
    /// When guests have used each volume.
    Activities = 59 by Activity(volume: VolumeId),
    /// The volumes and snapshots that clients have open, by node.
    Clients = 64 by Clients(node: NodeId),
    /// Lost blocks by branch.
    Damage = 65 by Damage(branch: BranchId),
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

/// Returns the number of the page that contains the chunk.
pub(crate) fn page_of(chunk: ChunkIndex) -> u32 {
    chunk.0 / PAGE_CHUNKS
}

/// A number or an ID within a key.
trait Part: Sized {
    fn append_to(self, key: &mut Vec<u8>);
    fn take_from(key: &mut &[u8]) -> Option<Self>;
}

macro_rules! parts {
    (numbers: $($number:ident)+; ids: $($id:ident)+) => {
        $(impl Part for $number {
            fn append_to(self, key: &mut Vec<u8>) {
                key.extend(self.to_be_bytes());
            }
            fn take_from(key: &mut &[u8]) -> Option<Self> {
                Some(Self::from_be_bytes(key.split_off(..size_of::<Self>())?.try_into().ok()?))
            }
        })+
        $(impl Part for $id {
            fn append_to(self, key: &mut Vec<u8>) {
                self.0.append_to(key);
            }
            fn take_from(key: &mut &[u8]) -> Option<Self> {
                Part::take_from(key).map($id)
            }
        })+
    };
}

parts!(numbers: u32 u64 u128; ids: BranchId DataKeyId DriveId Generation JobId NodeId PolicyId RequestId VolumeId);
