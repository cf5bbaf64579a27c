//! Reconstructs a branch from the backup and the drive inventories. This module changes no state.
//!
//! For each chunk, the newest known configuration is used, but only after all its members have reported,
//! because any of them could know a newer one. This works because a session sends every configuration change
//! to all members.
//!
//! An in-sync member stays in-sync only if it has seen the newest serving epoch and the newest member set.
//! That excludes a drive that was rolled back, because it lags behind the others.

use crate::core::branches::chunks::Chunks;
use crate::state::MetaState;
use crate::stored::{Branch, Phase, Recovery};
use proto::inventory::{BranchInventory, ReplicaInventory, StoredRetention};
use proto::limits::LINEAGE_BITS;
use proto::{
    BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Epoch, Generation, Geometry, Member,
    MemberState, NodeId, Relink, VolumeLabel,
};
use std::collections::{BTreeMap, BTreeSet};

/// The amount by which a reconstructed configuration number is increased. It skips changes that were
/// committed but reached no member.
pub const CONFIG_NUMBER_GAP: u64 = 1 << 12;
/// The amount by which the head generation is increased. It skips generations that were started but reached
/// no drive, and costs as much as taking one snapshot.
const GENERATION_GAP: u32 = 1 << 10;

/// The reason why a branch cannot be reconstructed yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Blocker {
    /// These drives have not reported.
    Drives(BTreeSet<DriveId>),
    /// The expected drives have reported but lack their replicas. The branch was deleted, or moved to drives
    /// that no known configuration names.
    Missing,
    /// The volume was rolled back after the backup, so another branch has replaced this one.
    RolledBack,
}

/// The state of a branch as derived from the backup and the inventories.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Reconstructed {
    /// The newest label on any drive.
    pub label: VolumeLabel,
    pub chunks: Vec<Configuration>,
    /// The inferred number of replicas per chunk.
    pub copies: usize,
    pub geometry: Geometry,
    /// The size in bytes to assume for found snapshots. Drives do not record it, so this errs on the large
    /// side; the excess reads as zeroes.
    pub view_size: u64,
    pub parent: Option<(BranchId, Generation)>,
    /// The link that has replaced the one to `parent`.
    pub relink: Option<Relink>,
    /// The newest epoch on any drive.
    pub epoch: Epoch,
    /// The node that held `epoch`.
    pub holder: NodeId,
    /// A head generation above every generation that was written.
    pub generation: Generation,
    /// The newest retention list that any drive has applied.
    pub list: StoredRetention,
}

pub(super) fn lineage(epoch: Epoch) -> u32 {
    epoch.0 >> (32 - LINEAGE_BITS)
}

/// Everything that is known about one branch: its rows in the backup, if any, and the complete inventories.
struct Sources<'a> {
    branch: BranchId,
    state: &'a MetaState,
    recovery: &'a Recovery,
    row: Option<&'a Branch>,
    /// The configurations in the backup, by chunk. They are decoded once, because [`Chunks::get`] may decode a
    /// whole page for each lookup.
    chunks: Vec<Configuration>,
    reported: Vec<(DriveId, &'a BranchInventory)>,
}

impl Sources<'_> {
    fn replica(&self, drive: DriveId, chunk: ChunkIndex) -> Option<(&BranchInventory, &ReplicaInventory)> {
        let (_, b) = self.reported.iter().find(|(d, _)| *d == drive)?;
        let at = b.replicas.binary_search_by_key(&chunk, |r| r.chunk).ok()?;
        Some((b, &b.replicas[at]))
    }

    /// Returns the newest known configuration of a chunk, ordered by lineage and then by number.
    fn newest(&self, chunk: ChunkIndex) -> Option<Configuration> {
        let known = self.recovery.known_as_of(self.branch).0;
        let known = u32::try_from(known >> (64 - LINEAGE_BITS)).expect("a few bits");
        let backup = self.chunks.get(chunk.0 as usize).map(|c| (known, c.clone()));
        let found = self.reported.iter().filter_map(|(d, _)| self.replica(*d, chunk));
        let found = found.map(|(b, r)| (lineage(b.epoch), r.configuration.clone()));
        backup.into_iter().chain(found).max_by_key(|(l, c)| (*l, c.number)).map(|(_, c)| c)
    }

    /// Returns the new configuration of a chunk, or `None` if neither the backup nor any drive knows the
    /// chunk.
    fn reconstruct_chunk(&self, chunk: ChunkIndex) -> Result<Option<Configuration>, Blocker> {
        let Some(newest) = self.newest(chunk) else { return Ok(None) };
        // A drive that was declared lost still counts if it has reported the replica.
        let is_lost = |m: &Member| {
            let has = self
                .replica(m.location.drive, chunk)
                .is_some_and(|(_, r)| r.incarnation == m.location.incarnation);
            self.recovery.lost_drives.contains(&m.location.drive) && !has
        };
        let members: Vec<&Member> = newest.members.iter().filter(|m| !is_lost(m)).collect();
        let unreported: BTreeSet<DriveId> = members
            .iter()
            .map(|m| m.location.drive)
            .filter(|d| !self.recovery.reported.contains(d))
            .collect();
        if !unreported.is_empty() {
            return Err(Blocker::Drives(unreported));
        }
        // The newest epoch and configuration number that the member has seen, if it has this incarnation of
        // the chunk.
        let rank = |m: &Member| {
            let (b, r) = self.replica(m.location.drive, chunk)?;
            (r.incarnation == m.location.incarnation).then_some((b.epoch, r.configuration.number))
        };
        // A leaving member without the replica has already been removed. It learns that before the other
        // members do.
        let has_left = |m: &Member| m.state == MemberState::Leaving && rank(m).is_none();
        let members: Vec<&Member> = members.iter().copied().filter(|m| !has_left(m)).collect();
        let in_sync: Vec<&&Member> = members.iter().filter(|m| m.in_sync()).collect();
        let uncreated = newest.number == ConfigNumber(0);
        let grows = self.row.is_some_and(|r| r.phase() == Phase::Growing);
        let lost = if grows { !self.is_unused(chunk) } else { newest.members.iter().any(is_lost) };
        if uncreated && self.is_being_created() && !lost && newest.members.iter().all(|m| rank(m).is_none()) {
            // No member has a record yet, so creation is simply still pending. That conclusion is not safe if
            // a lost drive may have had the records and later writes, or if the volume has already used this
            // chunk, which must then be on other drives.
            return Ok(Some(newest));
        }
        // Every in-sync member must have the replica. The exception is the initial set, where a member
        // without it was unreachable during creation; otherwise the others would know a newer set.
        if !uncreated && in_sync.iter().any(|m| rank(m).is_none()) {
            return Err(Blocker::Missing);
        }
        let rolled_back = |m: &Member| self.state.drives.get(&m.location.drive).is_none_or(|d| d.rolled_back);
        let known: Vec<_> = in_sync.iter().filter(|m| !rolled_back(m)).filter_map(|m| rank(m)).collect();
        let (Some(furthest), Some(newest_reported)) = (known.iter().max(), known.iter().map(|r| r.1).max())
        else {
            return Err(Blocker::Missing);
        };
        // Compare against the newest epoch that served I/O. A session that never served may not have reached
        // every member, but it wrote nothing. Stale members are ignored here, because they may have reported
        // later than the in-sync ones, after a session had moved on.
        let served =
            in_sync.iter().filter_map(|m| self.replica(m.location.drive, chunk)).map(|(b, _)| b.served_epoch);
        let served = served.max().unwrap_or_default();
        // Members are not always notified when only the number changes: after an earlier restore, and from 0
        // to 1 at creation.
        let same_set =
            |n: ConfigNumber| newest_reported.0.max(1).abs_diff(n.0.max(1)).is_multiple_of(CONFIG_NUMBER_GAP);
        let has_all = |(epoch, number): &(Epoch, ConfigNumber)| *epoch >= served && same_set(*number);
        // Drives report at different times, so each may lag another in some respect. In that case only the
        // most advanced members stay in-sync.
        let any_complete = known.iter().any(has_all);
        let resolved = |m: &Member| {
            let stays = |r: (Epoch, ConfigNumber)| if any_complete { has_all(&r) } else { r == *furthest };
            let stays_in_sync = m.in_sync() && !rolled_back(m) && rank(m).is_some_and(stays);
            Member { state: if stays_in_sync { m.state } else { MemberState::Stale }, ..*m }
        };
        let number = ConfigNumber(newest.number.0 + CONFIG_NUMBER_GAP);
        let mut config = Configuration { number, members: members.into_iter().map(resolved).collect() };
        // The drives learn that one of them has moved to another node only from the next session.
        self.state.readdress(&mut config);
        Ok(Some(config))
    }

    /// Returns whether the chunk is beyond the size known to the drives, so that no guest can have used it.
    fn is_unused(&self, chunk: ChunkIndex) -> bool {
        self.reported_geometry().is_some_and(|(_, g)| g.chunks() <= chunk.0)
    }
    /// Returns the geometry that the newest session stored on the drives.
    fn reported_geometry(&self) -> Option<(Epoch, Geometry)> {
        self.reported.iter().map(|(_, b)| (b.epoch, b.geometry)).max_by_key(|(epoch, g)| (*epoch, g.size))
    }

    /// Returns whether the branch was being created or grown when the backup was taken.
    fn is_being_created(&self) -> bool {
        self.row.is_some_and(|r| r.phase() != Phase::Ready)
    }

    /// Reconstructs the first `expected` chunks. Outstanding inventories take precedence over missing
    /// replicas as the error.
    fn reconstruct_chunks(&self, expected: u32) -> Result<Vec<Configuration>, Blocker> {
        let mut all = Vec::new();
        let mut unreported = BTreeSet::new();
        let mut missing = false;
        for chunk in (0..expected).map(ChunkIndex) {
            match self.reconstruct_chunk(chunk) {
                Ok(Some(c)) => all.push(c),
                Err(Blocker::Drives(drives)) => unreported.extend(drives),
                Err(_) => missing = true,
                Ok(None) => {
                    // Drives learn a size only after all its chunks exist, so this chunk must be on other
                    // drives.
                    let outstanding = self.state.unreported_drives();
                    missing |= outstanding.is_empty();
                    unreported.extend(outstanding);
                }
            }
        }
        match (unreported.is_empty(), missing) {
            (false, _) => Err(Blocker::Drives(unreported)),
            (true, true) => Err(Blocker::Missing),
            (true, false) => Ok(all),
        }
    }

    /// Reconstructs the chunks from `end` onwards, as far as drives have them. They remain from before a
    /// shrink, and snapshots extend into them.
    fn reconstruct_beyond_end(&self, end: u32) -> Result<Vec<Configuration>, Blocker> {
        let resolved = (end..).map(|chunk| self.reconstruct_chunk(ChunkIndex(chunk)));
        let present =
            resolved.take_while(|j| !matches!(j, Err(Blocker::Missing))).map_while(Result::transpose);
        present.collect()
    }

    /// Returns the most recent geometry. Sessions store it on the drives when they open and when the volume
    /// grows, but only the backup knows a resize that happened without a session.
    fn geometry(&self) -> Option<Geometry> {
        let newest = self.reported_geometry();
        let Some(row) = self.row else { return newest.map(|(_, g)| g) };
        let newer = |(epoch, g): &(Epoch, Geometry)| {
            let grown = g.size > row.geometry.size;
            if self.is_being_created() || *epoch == row.epoch { grown } else { *epoch > row.epoch }
        };
        Some(newest.filter(newer).map_or(row.geometry, |(_, g)| g))
    }

    /// Returns the most common member count among the chunks. Leaving members are excluded, and members on
    /// lost drives are included.
    fn copies(&self, chunks: u32) -> usize {
        let mut counts = BTreeMap::new();
        for c in (0..chunks).filter_map(|chunk| self.newest(ChunkIndex(chunk))) {
            let stays = c.members.iter().filter(|m| m.state != MemberState::Leaving).count();
            *counts.entry(stays).or_insert(0_u32) += 1;
        }
        counts.into_iter().max_by_key(|(stays, n)| (*n, *stays)).map_or(1, |(stays, _)| stays)
    }
}

impl MetaState {
    fn sources(&self, branch: BranchId) -> Option<Sources<'_>> {
        let recovery = self.recovery()?;
        let reported = self.found_of(branch).filter(|(d, _)| recovery.reported.contains(d)).collect();
        let row = self.branches.get(&branch);
        let chunks = self.chunks.get(&branch).into_iter().flat_map(Chunks::iter).map(|(_, c)| c).collect();
        Some(Sources { branch, state: self, recovery, row, chunks, reported })
    }

    /// Reconstructs a branch, or returns the reason why that is not possible yet.
    pub(super) fn reconstruct(&self, branch: BranchId) -> Result<Reconstructed, Blocker> {
        let unreported = self.unreported_drives();
        if self.branches.contains_key(&branch) && !unreported.is_empty() {
            // A known branch may have grown onto drives that no known configuration names, so wait for all of
            // them.
            return Err(Blocker::Drives(unreported));
        }
        let sources = self.sources(branch).ok_or(Blocker::Missing)?;
        let mut geometry = sources.geometry().ok_or(Blocker::Missing)?;
        let expected = geometry.chunks().max(self.chunks.get(&branch).map_or(0, Chunks::count));
        let mut chunks = sources.reconstruct_chunks(expected)?;
        geometry.size = geometry.size.min(chunks.len() as u64 * geometry.chunk_bytes());
        if sources.reported.is_empty() && sources.is_being_created() {
            return Ok(self.backup_only(branch, chunks));
        }
        let newest = sources.reported.iter().map(|(_, b)| *b).max_by_key(|b| (b.epoch, b.holder));
        let newest = newest.ok_or(Blocker::Missing)?;
        let list = sources
            .reported
            .iter()
            .map(|(_, b)| &b.retention)
            .max_by_key(|l| l.index)
            .expect("at least one drive reported");
        if !list.retained.is_empty() {
            chunks.extend(sources.reconstruct_beyond_end(expected)?);
        }
        let shrunk = chunks.len() > geometry.chunks() as usize;
        let known = geometry.size.max(sources.row.map_or(0, |r| r.geometry.size));
        let view_size = if shrunk { chunks.len() as u64 * geometry.chunk_bytes() } else { known };
        let written =
            sources.reported.iter().map(|(_, b)| b.generation).max().expect("at least one drive reported");
        let generation = sources.row.map_or(written, |r| r.generation.max(written)).max(list.head);
        let (parent, relink) = self.reported_link(branch);
        Ok(Reconstructed {
            label: self.found_label(branch).cloned().unwrap_or_default(),
            copies: sources.copies(expected),
            chunks,
            geometry,
            view_size,
            parent,
            relink: relink.filter(|relink| relink.covers(&list.retained)),
            epoch: newest.epoch,
            holder: newest.holder,
            generation: Generation(generation.0.saturating_add(GENERATION_GAP)),
            list: list.clone(),
        })
    }

    /// Returns the parent that the drives record for a branch, and the link that has replaced it. A link only
    /// ever moves to an older ancestor, so the furthest one is the newest.
    pub(super) fn reported_link(&self, branch: BranchId) -> (Option<(BranchId, Generation)>, Option<Relink>) {
        let parent = self.found_of(branch).filter_map(|(_, found)| found.parent).min();
        let relink = Relink::furthest(self.found_of(branch).filter_map(|(_, found)| found.relink));
        (parent, relink.filter(|relink| relink.point() < parent))
    }

    /// Returns the branch as it is in the backup. Used when it was being created and no drive has it yet.
    fn backup_only(&self, branch: BranchId, chunks: Vec<Configuration>) -> Reconstructed {
        let row = &self.branches[&branch];
        Reconstructed {
            label: VolumeLabel { as_of: proto::CommitIndex(0), ..self.label(branch) },
            chunks,
            copies: usize::from(row.class.copies()),
            geometry: row.geometry,
            view_size: row.geometry.size,
            parent: row.parent.map(|l| (l.branch, l.generation)),
            relink: None,
            epoch: row.epoch,
            holder: NodeId(0),
            generation: row.generation,
            list: StoredRetention::default(),
        }
    }

    /// Returns whether a retention list newer than the backup says that no volume points at the branch. The
    /// drives have then freed the data that only its head referenced.
    pub(super) fn was_replaced_by_rollback(&self, branch: BranchId) -> bool {
        let known = self.recovery().map_or(proto::CommitIndex(0), |r| r.known_as_of(branch));
        let newest = self.found_of(branch).map(|(_, b)| &b.retention).max_by_key(|l| l.index);
        newest.is_some_and(|l| l.index > known && !l.has_volume)
    }

    /// Returns the reason why the branch cannot be unfrozen or adopted, if any.
    pub fn blocker(&self, branch: BranchId) -> Option<Blocker> {
        if self.is_named(branch) && self.was_replaced_by_rollback(branch) {
            return Some(Blocker::RolledBack);
        }
        self.reconstruct(branch).err()
    }
}
