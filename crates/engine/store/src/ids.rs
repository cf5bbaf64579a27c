//! Typed indexes into the store's tables. A plain `u32` named `extent` is always a logical extent, counted
//! from the start of its chunk.

macro_rules! index_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub struct $name(pub u32);

        impl $name {
            /// Converts an index into a table that has fewer than `u32::MAX` entries.
            pub fn new(index: usize) -> $name {
                $name(u32::try_from(index).expect("the table's size fits in 32 bits"))
            }

            pub const fn index(self) -> usize {
                self.0 as usize
            }
        }
    };
}

index_type! {
    /// An entry of the extent table: a 64 KiB extent of the data zone, or a zero marker.
    PhysicalExtent
}
index_type! {
    /// A replica in the in-memory records. The index is reused after the replica has been deleted.
    ReplicaIndex
}
index_type! {
    /// A branch in the in-memory records. The index is reused after the branch has been deleted.
    BranchIndex
}
index_type! {
    /// A 256-byte slot of the record zone.
    SlotIndex
}

impl PhysicalExtent {
    /// No extent. A sentinel instead of an `Option` keeps table entries and extent indexes small.
    pub const NONE: PhysicalExtent = PhysicalExtent(u32::MAX);
    /// Zero markers are numbered from here on. The largest supported drive has fewer extents.
    pub const FIRST_MARKER: PhysicalExtent = PhysicalExtent(1 << 31);

    pub fn is_none(self) -> bool {
        self == PhysicalExtent::NONE
    }

    pub fn is_some(self) -> bool {
        !self.is_none()
    }

    /// Returns true for a zero marker, which has no space on the drive.
    pub fn is_marker(self) -> bool {
        self >= PhysicalExtent::FIRST_MARKER && self.is_some()
    }
}

impl ReplicaIndex {
    /// No replica.
    pub const NONE: ReplicaIndex = ReplicaIndex(u32::MAX);
}

/// One version of a block in the overlay. Values sort in journal order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BlockRef {
    /// The batch that wrote this version.
    pub seq: u64,
    pub physical: PhysicalExtent,
    /// Index of the block within the extent.
    pub block: u32,
}

impl BlockRef {
    /// Returns the index of the block within the data zone.
    pub fn data_index(self) -> u64 {
        u64::from(self.physical.0) * u64::from(proto::limits::BLOCKS_PER_EXTENT) + u64::from(self.block)
    }
}

/// Returns the indexes of the blocks that are set in a 16-block mask, in ascending order.
pub fn blocks_in(mask: u16) -> impl Iterator<Item = u32> {
    (0..u16::BITS).filter(move |block| mask >> block & 1 == 1)
}

/// Identifies an extent lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LockId(pub(crate) u64);
