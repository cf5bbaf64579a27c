//! CUT: a snapshot captures all its volumes at one instant between its request and its seal.
//!
//! It contains every write acknowledged before the request and none issued after the seal. If it contains a
//! write, it also contains all writes acknowledged before that one was issued. When Raft commits the seal,
//! this module reads an image of the view from the replicas' stores and passes it to the checker. The images
//! also serve as the reference for VIEWS, for snapshot readers and for the initial contents of clones.
//!
//! Each further minute that a rewind point claims is checked like a snapshot that was requested at the start of that
//! minute, and has the point's image.

mod check;

use crate::cluster::disk::Block;
use history_checker::{SnapshotNumber, Value};
use proto::{BranchId, ChunkIndex, Generation, Level};
use std::collections::{BTreeMap, BTreeSet};

/// A block address: the chunk, and the block within that chunk.
pub type BlockAddress = (ChunkIndex, u32);
type Key = (BranchId, Generation);

/// The contents of a block as a reader of the view sees them.
#[derive(Clone, Debug)]
pub struct VisibleBlock {
    /// Data or zero. Absent blocks have been resolved through the parents.
    pub block: Block,
    /// The value of each register in the block.
    pub values: Vec<Value>,
}

/// The expected contents of a sealed view.
#[derive(Clone, Debug)]
pub struct Image {
    /// The index of the volume that owns the view's branch.
    pub volume: usize,
    /// The blocks as the branch itself stores them. A block is missing until some replica can be inspected.
    pub own: BTreeMap<BlockAddress, Block>,
    /// The blocks as a reader sees them, including inherited ones.
    pub seen: BTreeMap<BlockAddress, VisibleBlock>,
}

/// The images of all sealed views that a snapshot or a clone retains.
#[derive(Debug, Default)]
pub struct Cuts {
    pub images: BTreeMap<Key, Image>,
    /// The images of released views that a volume was created from.
    former_parents: BTreeMap<Key, Image>,
    /// The images that still lack blocks.
    incomplete: BTreeSet<Key>,
    /// The start of the current minute, in Unix milliseconds.
    minute_ms: u64,
    /// The cuts of the minutes to which no point has been extended, by branch and start of the minute.
    minutes: BTreeMap<(BranchId, u64), SnapshotNumber>,
}

impl Cuts {
    fn parent(&self, level: Level) -> Option<&Image> {
        let key = (level.branch, level.generation);
        self.images.get(&key).or_else(|| self.former_parents.get(&key))
    }
}
