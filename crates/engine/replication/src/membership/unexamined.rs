//! The replicas that metad lists as *unexamined*: they were left behind after a power failure, and may have flushed
//! writes that the in-sync replicas have lost (`docs/internals/consistency.md#examining-the-absent-replica`).
//!
//! metad raises the number of a chunk's configuration whenever the chunk's entries change. The session takes both from
//! the same response, so a late response can neither hide an entry nor bring one back.

use proto::bugs::Bug;
use proto::{ChunkIndex, DriveId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub(crate) struct Unexamined {
    /// metad has sent a list, which it does from feature level 15 on.
    is_supported: bool,
    /// The chunks of each drive that has any. The replica need not be a member of its chunk any more.
    chunks: BTreeMap<DriveId, BTreeSet<ChunkIndex>>,
}

impl Unexamined {
    /// Takes the list with which a session starts.
    pub fn new(listed: Option<Vec<(ChunkIndex, DriveId)>>) -> Unexamined {
        let mut unexamined = Unexamined { is_supported: listed.is_some(), chunks: BTreeMap::new() };
        for (chunk, drive) in listed.into_iter().flatten() {
            unexamined.chunks.entry(drive).or_default().insert(chunk);
        }
        unexamined
    }

    /// Whether the cluster's feature level has examinations.
    pub fn is_supported(&self) -> bool {
        self.is_supported
    }

    /// Notes that the feature level has risen to one with examinations.
    pub fn mark_supported(&mut self) {
        self.is_supported = true;
    }

    /// Replaces the entries of a chunk with those in `listed`, which came with its new configuration.
    pub fn replace(&mut self, chunk: ChunkIndex, listed: &[(ChunkIndex, DriveId)]) {
        self.chunks.retain(|_, chunks| {
            chunks.remove(&chunk);
            !chunks.is_empty()
        });
        for &(_, drive) in listed.iter().filter(|(other, _)| *other == chunk) {
            self.chunks.entry(drive).or_default().insert(chunk);
        }
    }

    /// Whether the drive's replica of the chunk must not be refilled yet.
    pub fn contains(&self, chunk: ChunkIndex, drive: DriveId) -> bool {
        self.chunks.get(&drive).is_some_and(|chunks| chunks.contains(&chunk))
            && !Bug::RefillUnexamined.fires()
    }

    /// Whether the drive has an unexamined replica of any chunk.
    pub fn has_drive(&self, drive: DriveId) -> bool {
        self.chunks.contains_key(&drive)
    }
}
