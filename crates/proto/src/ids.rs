//! Identifiers. Each is a distinct type, so that the compiler rejects a drive ID where a node ID is expected.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub $inner);
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { write!(f, concat!($prefix, "{}"), self.0) }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { write!(f, concat!($prefix, "{}"), self.0) }
        }
    };
}

id!(
    /// Identifies a cluster. `blockctl cluster init` chooses it randomly, and every handshake and superblock
    /// contains it.
    ClusterId(u128),
    "cluster-"
);
id!(
    /// Identifies a machine that runs blockd. IDs start at 1, are never reused, and are displayed as `n3`.
    NodeId(u32),
    "n"
);
id!(
    /// Identifies one line of a volume's history. Chunks, replicas, sessions, epochs and versions all belong
    /// to a branch.
    BranchId(u64),
    "b"
);
id!(
    /// Identifies a volume, which is a name that points at one branch.
    VolumeId(u64),
    "v"
);
id!(
    /// The index of a chunk within its branch, starting at 0.
    ChunkIndex(u32),
    "c"
);
id!(
    /// Identifies one placement of a replica on a drive. metad assigns incarnations in increasing order, and
    /// they are unique within the cluster.
    Incarnation(u64),
    "i"
);
id!(
    /// Numbers the intervals between a branch's snapshots; each snapshot seals one generation. The first
    /// generation is 1, and 0 means none.
    Generation(u32),
    "g"
);
id!(
    /// The number of a chunk configuration. Every change increases it, and 0 means none.
    ConfigNumber(u64),
    "#"
);
id!(
    /// Numbers the sessions of a branch; 0 means that there has been none. The top
    /// [`LINEAGE_BITS`](crate::limits::LINEAGE_BITS) bits are the lineage, which increases when metad is
    /// restored from a backup.
    Epoch(u32),
    "e"
);
id!(
    /// Numbers the blockd processes of a node. The counter is stored in the node's locked state directory.
    ProcessNumber(u64),
    "p"
);
id!(
    /// Numbers the connections that a process initiates. The acceptor serves only the newest one.
    ConnectionNumber(u64),
    "conn"
);
id!(
    /// A random ID for a mutating request to metad. metad caches the first response, so retries are safe.
    RequestId(u128),
    "r"
);
id!(
    /// A reserved field of a write record, which is always 0. An encrypted branch has one key for all its blocks.
    KeyId(u32),
    "k"
);
id!(
    /// The index of an entry in metad's Raft log.
    LogIndex(u64),
    "log"
);
id!(
    /// Identifies a background job that an operator can inspect and cancel. IDs start at 1.
    JobId(u64),
    "j"
);
id!(
    /// Identifies a schedule, such as that of a plan's snapshots. IDs start at 1.
    ScheduleId(u64),
    "p"
);
id!(
    /// A random ID of a snapshot, which is unique even across clusters.
    SnapshotId(u128),
    "snapshot-"
);
id!(
    /// A digest of the public key of a certificate. 0 means none.
    PublicKeyId(u128),
    "key-"
);
id!(
    /// A random ID for one mount of a drive. The drive records its mounts, which lets metad detect a drive
    /// that was restored from an image or copied.
    MountId(u64),
    "open"
);
id!(
    /// Identifies a guest request within its export. Each ticket must be completed exactly once.
    Ticket(u64),
    "t"
);
id!(
    /// Identifies an open export of this process, such as an NBD export with connected clients.
    ExportId(u64),
    "x"
);

/// Identifies a drive. It is chosen randomly when the drive is formatted and never reused. It is displayed
/// and typed as 16 hexadecimal digits.
///
/// The state machines treat each [slice](DriveId::slice) of a drive as a drive of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct DriveId(pub u64);
impl DriveId {
    /// The bits that are zero in the ID of a sliced drive, and hold the index in the IDs of its slices.
    const SLICE_BITS: u64 = 0xffff;

    /// Derives the ID for a drive with several slices from a random number.
    #[must_use]
    pub fn for_sliced(random: u64) -> DriveId {
        DriveId((random & !Self::SLICE_BITS).max(Self::SLICE_BITS + 1))
    }

    /// Returns the ID of this drive's slice `index`. Slice 0 has the ID of the drive.
    #[must_use]
    pub fn slice(self, index: u8) -> DriveId {
        DriveId(self.0 | u64::from(index))
    }

    /// Returns the drive of which this is a slice, or else this ID.
    ///
    /// A random ID can have the form of a slice's ID by chance, so the drive must also be one that `exists`.
    #[must_use]
    pub fn whole(self, exists: impl FnOnce(DriveId) -> bool) -> DriveId {
        let whole = DriveId(self.0 & !Self::SLICE_BITS);
        let index = self.0 & Self::SLICE_BITS;
        let has_form = whole.0 != 0 && (1..u64::from(crate::limits::SLICES_MAX)).contains(&index);
        if has_form && exists(whole) { whole } else { self }
    }

    /// Returns whether this is `drive` or one of its slices.
    #[must_use]
    pub fn belongs_to(self, drive: DriveId) -> bool {
        self == drive || self.whole(|_| true) == drive
    }
}
impl fmt::Debug for DriveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
impl fmt::Display for DriveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Epoch {
    /// Returns the epoch of the next session, or `None` if this lineage has no epochs left.
    #[must_use]
    pub fn next(self) -> Option<Epoch> {
        let counter = self.0 & crate::limits::EPOCH_COUNTER_MAX;
        (counter < crate::limits::EPOCH_COUNTER_MAX).then(|| Epoch(self.0 + 1))
    }
}
impl ConfigNumber {
    /// Returns the number of the following configuration.
    #[must_use]
    pub fn next(self) -> ConfigNumber {
        ConfigNumber(self.0 + 1)
    }
}
impl Generation {
    /// The generation that a new branch starts with.
    pub const FIRST: Generation = Generation(1);
}
