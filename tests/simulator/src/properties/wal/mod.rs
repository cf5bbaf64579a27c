//! WAL: a drive recovers correctly from a crash at any point.
//!
//! The simulated medium (`tests/fake-drive`) completes I/Os in any order, tears writes in flight, and keeps any
//! subset of the unflushed sectors on power loss. Every drive must mount again afterwards. Each block must
//! then hold its last applied contents after a process crash, or its flushed contents after a power loss,
//! with intact data on the medium. Only blocks whose journal write was in flight are exempt.

mod check;

use crate::cluster::disk::Block;
use proto::{BranchId, ChunkIndex, DriveId};
use std::collections::BTreeMap;

/// The state of a block when its process ended.
#[derive(Clone, Copy, Debug)]
struct Expected {
    block: Block,
    /// The block's journal entry was flushed, so it also survives a power loss.
    flushed: bool,
    /// The block must have these contents when the drive is mounted again.
    must_survive: bool,
}

#[derive(Debug, Default)]
pub struct Wal {
    ended: BTreeMap<DriveId, BTreeMap<(BranchId, ChunkIndex, u32), Expected>>,
}
