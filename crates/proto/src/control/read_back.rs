//! The messages with which metad learns whether a chunk can do without a replica that has left it.
//!
//! A *read-back* reads every block of an in-sync replica, in all views, and repairs the bad ones from the chunk's other
//! replicas, which are called *donors*. These messages have the level [`V0_4`](crate::compat::FeatureLevel::V0_4). See
//! `docs/internals/consistency.md#erasing-replicas`.

use super::StoredReplica;
use super::rescue::UnreadableBlocks;
use crate::bugs::Bug;
use crate::record::Checksum;
use crate::{Incarnation, LogIndex, ReplicaLocation};
use serde::{Deserialize, Serialize};

/// The reason for a read-back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReadBackPurpose {
    /// metad wants to erase a donor, or to heal lost blocks.
    Erasure,
    /// A rescue is being planned. The read-back only finds out which blocks it could repair, and writes nothing.
    Trial,
    /// A confirmed rescue repairs those blocks.
    Rescue,
}

/// Orders the read-back of one replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadBackOrder {
    /// The replica to read.
    pub replica: StoredReplica,
    /// The log index at which metad decided this. A repetition of the order has the same index.
    pub index: LogIndex,
    /// The chunk's other replicas, in the order in which they are asked for a bad block. They include the stale
    /// replicas, and those that have left the configuration but have not been erased.
    pub donors: Vec<ReplicaLocation>,
    /// The reason for the order. For a rescue, there is a result only if every donor that was asked has responded.
    pub purpose: ReadBackPurpose,
}

/// The result of a [`ReadBackOrder`]. It is sent only after the drive has flushed the state that it describes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadBackResult {
    /// The replica that was read.
    pub replica: StoredReplica,
    /// The index of the order.
    pub index: LogIndex,
    /// Whether every block was intact or has been repaired.
    pub is_intact: bool,
    /// The donors that have none of the blocks which are still bad. A donor that did not respond is not listed, and
    /// neither is one that has such a block but cannot read it.
    pub unneeded: Vec<Incarnation>,
    /// The space that the replica takes, in bytes.
    pub bytes: u64,
    /// The purpose of the order.
    pub purpose: ReadBackPurpose,
    /// The number of bad blocks that a donor has supplied.
    pub repaired: u64,
    /// The blocks that are still bad.
    pub unreadable: Vec<UnreadableBlocks>,
}

/// Returns whether a removed replica may be erased without a read-back. That is so if its chunk was never created, or
/// if an administrator has given the replica up.
pub fn is_erasable_unread(is_chunk_created: bool, is_given_up: bool) -> bool {
    !is_chunk_created || is_given_up || Bug::EraseUnproven.fires()
}

/// Returns whether an in-sync replica may be read back. One that is in doubt may have lost a write, and would then find the
/// older data intact, although only a removed replica can still read the newer.
pub fn may_read_back(is_in_doubt: bool) -> bool {
    !is_in_doubt || Bug::ReadBackInDoubt.fires()
}

impl ReadBackResult {
    /// Returns the result of a read-back that has found no bad block so far. All donors are unneeded.
    pub fn new(order: &ReadBackOrder) -> ReadBackResult {
        let unneeded = order.donors.iter().map(|donor| donor.incarnation).collect();
        ReadBackResult {
            replica: order.replica,
            index: order.index,
            is_intact: true,
            unneeded,
            bytes: 0,
            purpose: order.purpose,
            repaired: 0,
            unreadable: Vec::new(),
        }
    }

    /// Records a block that stays bad, and the donors that have denied having it.
    ///
    /// Only a denial leaves a donor unneeded. A donor with read errors for a minute cannot supply the block now, but
    /// erasing it would destroy the last intact version.
    pub fn record_bad_block(&mut self, denied_by: &[Incarnation]) {
        self.is_intact = false;
        self.unneeded.retain(|donor| denied_by.contains(donor) || Bug::EraseUnreadableDonor.fires());
    }
}

/// The meaning of a donor's response for one bad block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Donation<D> {
    /// This data repairs the block.
    Supplied(D),
    /// The donor cannot read its copy now, but read errors can pass.
    Unreadable,
    /// The donor has no such block, or another version of it.
    Denied,
}

impl<D> Donation<D> {
    /// Judges a response for a block with the checksum `wanted`. `stored` is the checksum of the donor's block if it has
    /// one, with the data if the donor could read it.
    pub fn of(wanted: Checksum, stored: Option<(Checksum, Option<D>)>) -> Donation<D> {
        match stored {
            Some((checksum, Some(data))) if checksum == wanted => Donation::Supplied(data),
            Some((checksum, None)) if checksum == wanted => Donation::Unreadable,
            _ => Donation::Denied,
        }
    }
}
