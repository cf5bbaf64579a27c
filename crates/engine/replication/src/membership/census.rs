//! Counts of the chunks' replica sets, which answer questions about a whole volume without a scan.
//!
//! The session asks these questions on every event or tick, and a volume has up to a million chunks.
//! [`Membership`](super::Membership) removes a chunk from the census before it changes the chunk, and adds it
//! again afterwards.
//!
//! # Terms
//!
//! - A replica is *in-sync* if it has every acknowledged write, and *stale* otherwise. A *leaving* replica is
//!   in-sync, but will be removed. A chunk's *staying copies* are the nodes that have an in-sync replica
//!   which is not leaving.
//! - A drive is *in doubt* if it may have lost unflushed writes, and *uncompared* if it may have lost flushed
//!   ones. Each report of either state begins a numbered *episode*. A replica remembers the episode in which
//!   it was last resynced or compared, so a new report affects all replicas of the drive without visiting
//!   them.

use super::chunk::Chunk;
use super::peers::Peers;
use crate::index::{DriveIx, SlotSet, Table};
use proto::MemberState;
use proto::limits::MEMBERS_MAX;
use proto::work::ItemMap;
use std::collections::BTreeMap;

/// Numbers of chunks, indexed by a number of copies.
#[derive(Clone, PartialEq, Debug, Default)]
struct ByCopies([i32; MEMBERS_MAX + 1]);

impl ByCopies {
    fn any_below(&self, copies: u8) -> bool {
        self.0.iter().take(copies.into()).any(|&chunks| chunks > 0)
    }

    fn any_at_least(&self, copies: u8) -> bool {
        self.0.iter().skip(copies.into()).any(|&chunks| chunks > 0)
    }
}

#[derive(Clone, PartialEq, Debug, Default)]
struct DriveCensus {
    stale: i32,
    /// The replicas that are their chunk's only in-sync replica.
    only_copies: i32,
    /// The replicas that a resync would turn into another copy, by their chunk's staying copies.
    candidates: ByCopies,
    /// All replicas, by the copies that their chunk certainly has on other drives.
    elsewhere: ByCopies,
    /// The in-sync replicas, by the episode of doubt that their last resync resolved. No count is zero.
    in_sync: BTreeMap<u64, i32>,
    /// The in-sync replicas, by the episode in which they were last compared. No count is zero.
    compared: BTreeMap<u64, i32>,
}

/// Adds `change` to the count of `key`, and removes the entry if that makes it zero.
fn count_key<K: Ord>(counts: &mut BTreeMap<K, i32>, key: K, change: i32) {
    let count = counts.remove(&key).unwrap_or(0) + change;
    if count != 0 {
        counts.insert(key, count);
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Census {
    drives: Table<DriveIx, DriveCensus>,
    with_stale: i32,
    /// The chunks with a leaving replica, by their staying copies.
    with_leaving: ByCopies,
    /// The chunks, by the drive and `resynced_episode` of each in-sync replica. Chunks on the same drives
    /// share an entry. No key is empty, and no count is zero.
    in_sync_sets: ItemMap<Vec<(DriveIx, u64)>, i32>,
}

impl Census {
    pub(super) fn add(&mut self, chunk: &Chunk) {
        self.count(chunk, 1);
    }

    pub(super) fn remove(&mut self, chunk: &Chunk) {
        self.count(chunk, -1);
    }

    /// Adds the chunk to every count that includes it if `change` is 1, or subtracts it if `change` is -1.
    fn count(&mut self, chunk: &Chunk, change: i32) {
        let staying = chunk.staying_copies() as usize;
        if chunk.has(MemberState::Stale) {
            self.with_stale += change;
        }
        if chunk.has(MemberState::Leaving) {
            self.with_leaving.0[staying] += change;
        }

        if !chunk.in_sync.is_empty() {
            let mut set =
                Vec::from_iter(chunk.replicas(chunk.in_sync).map(|r| (r.drive, r.resynced_episode)));
            set.sort_unstable();
            count_key(&mut self.in_sync_sets, set, change);
        }

        for replica in chunk.resync_candidates() {
            self.drives[replica.drive].candidates.0[staying] += change;
        }
        for replica in chunk.members() {
            let drive = &mut self.drives[replica.drive];
            let elsewhere = chunk.node_count(chunk.intersection - SlotSet::of(replica.slot));
            drive.elsewhere.0[elsewhere as usize] += change;
            if chunk.in_sync.contains(replica.slot) {
                count_key(&mut drive.in_sync, replica.resynced_episode, change);
                count_key(&mut drive.compared, replica.compared_episode, change);
                if chunk.in_sync.len() == 1 {
                    drive.only_copies += change;
                }
            } else if chunk.is_created() {
                drive.stale += change;
            }
        }
    }

    /// The number of chunks that have a stale replica.
    pub fn chunks_with_stale(&self) -> u32 {
        self.with_stale.unsigned_abs()
    }

    pub fn has_stale(&self, drive: DriveIx) -> bool {
        self.drives[drive].stale > 0
    }

    /// The number of stale replicas on the drive.
    pub fn stale_on(&self, drive: DriveIx) -> usize {
        self.drives[drive].stale.unsigned_abs() as usize
    }

    /// Whether the drive has an in-sync replica that is in doubt.
    pub fn has_in_doubt(&self, peers: &Peers, drive: DriveIx) -> bool {
        peers[drive].in_doubt
            && self.drives[drive].in_sync.keys().any(|&episode| episode != peers[drive].doubt_episode)
    }

    /// Whether all in-sync replicas of some chunk are in doubt.
    pub fn has_chunk_wholly_in_doubt(&self, peers: &Peers) -> bool {
        self.in_sync_sets.keys().any(|set| {
            set.iter().all(|&(drive, episode)| peers[drive].in_doubt && episode != peers[drive].doubt_episode)
        })
    }

    /// Whether the drive has the only in-sync replica of some chunk.
    pub fn has_only_copy(&self, drive: DriveIx) -> bool {
        self.drives[drive].only_copies > 0
    }

    /// The number of in-sync replicas on the drive that have been compared since it last reported its mark.
    pub fn compared(&self, peers: &Peers, drive: DriveIx) -> usize {
        let replicas = self.drives[drive].compared.get(&peers[drive].uncompared_episode);
        replicas.map_or(0, |replicas| replicas.unsigned_abs() as usize)
    }

    /// Whether each chunk on the drive certainly has `copies` copies on other drives.
    pub fn has_copies_elsewhere(&self, drive: DriveIx, copies: u8) -> bool {
        !self.drives[drive].elsewhere.any_below(copies)
    }

    /// Whether a chunk with fewer than `copies` copies has a replica to resync on an `available` drive.
    pub fn can_resync(&self, copies: u8, available: impl Fn(DriveIx) -> bool) -> bool {
        self.with_stale > 0
            && self
                .drives
                .keys()
                .any(|drive| self.drives[drive].candidates.any_below(copies) && available(drive))
    }

    /// Whether a chunk has a leaving replica besides `copies` copies that stay.
    pub fn has_surplus(&self, copies: u8) -> bool {
        self.with_leaving.any_at_least(copies)
    }

    /// Asserts that the counts describe `chunks`.
    pub(super) fn check(&self, chunks: &[Chunk]) {
        let mut expected = Census::default();
        for chunk in chunks {
            expected.add(chunk);
        }

        assert_eq!(self.with_stale, expected.with_stale);
        assert_eq!(self.with_leaving, expected.with_leaving);
        assert_eq!(self.in_sync_sets, expected.in_sync_sets);
        for drive in self.drives.keys() {
            assert_eq!(self.drives[drive], expected.drives[drive]);
        }
    }
}
