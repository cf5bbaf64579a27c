//! Typed indexes into the store's tables, so that one kind of number cannot be passed for another.
//!
//! A *layer* holds the blocks that one generation (the writes between two snapshots) has in one 64 KiB extent
//! of a replica. Its number shows where that data is, so a layer gets a new number whenever it gets another
//! *home*:
//!
//! | Numbers from | Entry |
//! | --- | --- |
//! | 0 | A layer with a *plain* home, which is the physical extent of that number |
//! | [`LayerId::FIRST_PACKED`] | A layer with a *packed* home of compressed blocks |
//! | [`LayerId::FIRST_SPARSE`] | A *sparse* layer. It has no home, and all its blocks are *loose* in single pages |
//! | [`LayerId::FIRST_MARKER`] | A *zero marker*, which stands for an entirely discarded extent |
//!
//! Throughout the crate, a plain `u32` named `extent` is a logical extent, counted from the start of its
//! chunk. One named `physical` is an extent of the drive's data zone.

use crate::format::layout::Page;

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
    /// An entry of the table: a layer or a zero marker. A layer with a plain home has the number of that
    /// physical extent.
    LayerId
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
    /// A record slot.
    SlotIndex
}

impl LayerId {
    /// No layer. A sentinel instead of an `Option` keeps table entries and extent indexes small.
    pub const NONE: LayerId = LayerId(u32::MAX);
    /// Layers with a packed home are numbered from here on. The largest supported drive has fewer extents.
    pub const FIRST_PACKED: LayerId = LayerId(crate::format::layout::FIRST_PACKED);
    /// Sparse layers are numbered from here on.
    pub const FIRST_SPARSE: LayerId = LayerId(crate::format::layout::FIRST_SPARSE);
    /// Zero markers are numbered from here on.
    pub const FIRST_MARKER: LayerId = LayerId(7 << 29);

    /// Returns true for a layer with a plain or a packed home. It has a row of checksums, and blocks that are
    /// not loose.
    pub fn has_home(self) -> bool {
        self < LayerId::FIRST_SPARSE
    }

    /// Returns true for a layer whose home is a whole physical extent.
    pub fn is_plain(self) -> bool {
        self < LayerId::FIRST_PACKED
    }

    pub fn is_packed(self) -> bool {
        self.has_home() && !self.is_plain()
    }

    /// Returns the kind of a layer. The result is meaningless for a zero marker.
    pub fn kind(self) -> Kind {
        if self.is_plain() {
            Kind::Plain
        } else if self.has_home() {
            Kind::Packed
        } else {
            Kind::Sparse
        }
    }

    pub fn successor(self) -> LayerId {
        LayerId(self.0 + 1)
    }

    /// Returns the place of a block (0 to 15) in this layer's plain home.
    pub fn page(self, block: u32) -> Page {
        Page { physical: self.0, index: (block % 16) as u8 }
    }

    pub fn is_none(self) -> bool {
        self == LayerId::NONE
    }

    pub fn is_some(self) -> bool {
        !self.is_none()
    }

    /// Returns true for a zero marker, which has no space on the drive.
    pub fn is_marker(self) -> bool {
        self >= LayerId::FIRST_MARKER && self.is_some()
    }
}

/// Where a layer keeps the data that is not loose. Each kind has its own range of numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Kind {
    #[default]
    Plain,
    Packed,
    Sparse,
}

impl Kind {
    /// All kinds in the order of their numbers.
    pub const ALL: [Kind; 3] = [Kind::Plain, Kind::Packed, Kind::Sparse];

    /// Returns the lowest number of this kind.
    pub fn first(self) -> LayerId {
        match self {
            Kind::Plain => LayerId(0),
            Kind::Packed => LayerId::FIRST_PACKED,
            Kind::Sparse => LayerId::FIRST_SPARSE,
        }
    }
}

impl ReplicaIndex {
    /// No replica.
    pub const NONE: ReplicaIndex = ReplicaIndex(u32::MAX);
}

/// Identifies an extent lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LockId(pub(crate) u64);

/// Counts the checkpoints since the mount, and so names the changes that one of them commits.
///
/// It wraps around. A very old change can then look uncommitted, which delays its cleaning by two
/// checkpoints.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Round(pub u16);
