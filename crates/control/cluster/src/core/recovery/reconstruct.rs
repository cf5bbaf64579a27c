//! Reconstructs a branch from the backup and the drive inventories. This module changes no state.
//!
//! For each chunk, the newest known configuration is used, but only after all its members have reported,
//! because any of them could know a newer one. This works because a session sends every configuration change
//! to all members.
//!
//! An in-sync member stays in-sync only if it has seen the newest serving epoch and the newest member set.
//! That excludes a drive that was rolled back, because it lags behind the others.

use crate::core::branches::chunks::Chunks;
use crate::core::branches::layouts::Layout;
use crate::state::MetaState;
use crate::stored::{Branch, Phase, Recovery};
use proto::inventory::{BranchInventory, ReplicaInventory, StoredRetention};
use proto::limits::LINEAGE_BITS;
use proto::pages::PAGE_CHUNKS;
use proto::{
    BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Epoch, Generation, Generations, Geometry,
    Member, MemberState, NodeId, Relink, VolumeLabel,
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
    /// Some of the branch's chunks have yet to be examined.
    Pending,
}

/// The result of reconstructing the first pages of a branch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Draft {
    /// The new configurations, up to the first chunk that is blocked. Their desired number of copies is not set yet.
    pub(super) chunks: Chunks,
    /// The number of those chunks with each layout.
    pub(super) layouts: BTreeMap<Layout, u32>,
    /// The number of chunks with each member count. Leaving members are excluded, and those on lost drives are included.
    member_counts: BTreeMap<usize, u32>,
    /// The drives for which some chunk waits.
    unreported: BTreeSet<DriveId>,
    /// Whether the replicas of some chunk are missing.
    has_missing: bool,
    pub(super) is_finished: bool,
}

impl Default for Draft {
    fn default() -> Draft {
        Draft {
            chunks: Chunks::new(0),
            layouts: BTreeMap::new(),
            member_counts: BTreeMap::new(),
            unreported: BTreeSet::new(),
            has_missing: false,
            is_finished: false,
        }
    }
}

impl Draft {
    fn is_blocked(&self) -> bool {
        self.has_missing || !self.unreported.is_empty()
    }

    /// Returns the most common member count among the chunks.
    fn copies(&self) -> usize {
        self.member_counts
            .iter()
            .max_by_key(|(members, chunks)| (**chunks, **members))
            .map_or(1, |(members, _)| *members)
    }
}

/// The state of a branch as derived from the backup and the inventories. Its chunks are in its [`Draft`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Reconstructed {
    /// The newest label on any drive.
    pub label: VolumeLabel,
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
    reported: Vec<(DriveId, &'a BranchInventory)>,
    /// The drives whose inventory is still awaited.
    outstanding: BTreeSet<DriveId>,
    /// The configurations that the backup has in the loaded page.
    backup: Vec<(ChunkIndex, Configuration)>,
    /// The replicas that each of the `reported` drives has in the loaded page.
    replicas: Vec<&'a [ReplicaInventory]>,
}

impl Sources<'_> {
    /// Loads the page to which all further lookups of chunks must refer.
    fn load_page(&mut self, page: u32) {
        let state = self.state;
        let branch = self.branch;
        self.backup = state.chunks.get(&branch).map(|chunks| chunks.page(page)).unwrap_or_default();
        self.replicas = self.reported.iter().map(|(drive, _)| state.found_in(branch, *drive, page)).collect();
    }

    fn replica(&self, drive: DriveId, chunk: ChunkIndex) -> Option<(&BranchInventory, &ReplicaInventory)> {
        let position = self.reported.iter().position(|(d, _)| *d == drive)?;
        let replicas = self.replicas[position];
        let at = replicas.binary_search_by_key(&chunk, |r| r.chunk).ok()?;
        Some((self.reported[position].1, &replicas[at]))
    }

    /// Returns the newest retention list that a drive has applied.
    fn newest_list(&self) -> Option<&StoredRetention> {
        self.reported.iter().map(|(_, b)| &b.retention).max_by_key(|list| list.index)
    }

    /// Returns the newest known configuration of a chunk, ordered by lineage and then by number.
    fn newest(&self, chunk: ChunkIndex) -> Option<Configuration> {
        let known = self.recovery.known_as_of(self.branch).0;
        let known = u32::try_from(known >> (64 - LINEAGE_BITS)).expect("a few bits");
        let backup = self.backup.get((chunk.0 % PAGE_CHUNKS) as usize).map(|(_, c)| (known, c.clone()));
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

    /// Reconstructs a chunk that the branch must have, or notes in the draft why that is not possible.
    fn decide_expected(&self, chunk: ChunkIndex, draft: &mut Draft) -> Option<Configuration> {
        if let Some(newest) = self.newest(chunk) {
            let staying = newest.members.iter().filter(|m| m.state != MemberState::Leaving).count();
            *draft.member_counts.entry(staying).or_default() += 1;
        }
        match self.reconstruct_chunk(chunk) {
            Ok(Some(config)) => return Some(config),
            Err(Blocker::Drives(drives)) => draft.unreported.extend(drives),
            Err(_) => draft.has_missing = true,
            Ok(None) => {
                // Drives learn a size only after all its chunks exist, so this chunk must be on other drives.
                draft.has_missing |= self.outstanding.is_empty();
                draft.unreported.extend(&self.outstanding);
            }
        }
        None
    }

    /// Reconstructs a chunk beyond the end of the volume, or finishes the draft if there is none. Such chunks remain from
    /// before a shrink, and snapshots extend into them.
    fn decide_beyond_end(&self, chunk: ChunkIndex, draft: &mut Draft) -> Option<Configuration> {
        if !draft.is_blocked() && self.newest_list().is_some_and(|list| !list.retained.is_empty()) {
            match self.reconstruct_chunk(chunk) {
                Ok(Some(config)) => return Some(config),
                Err(Blocker::Drives(drives)) => draft.unreported = drives,
                Ok(None) | Err(_) => {}
            }
        }
        draft.is_finished = true;
        None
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
}

impl MetaState {
    fn sources(&self, branch: BranchId) -> Result<Sources<'_>, Blocker> {
        let outstanding = self.unreported_drives();
        let row = self.branches.get(&branch);
        if row.is_some() && !outstanding.is_empty() {
            // A known branch may have grown onto drives that no known configuration names, so wait for all of
            // them.
            return Err(Blocker::Drives(outstanding));
        }
        let recovery = self.recovery().ok_or(Blocker::Missing)?;
        let reported = self.found_of(branch).filter(|(d, _)| recovery.reported.contains(d)).collect();
        Ok(Sources {
            branch,
            state: self,
            recovery,
            row,
            reported,
            outstanding,
            backup: Vec::new(),
            replicas: Vec::new(),
        })
    }

    /// Returns the snapshots of the backup that have been deleted since, or `None` while inventories are missing.
    pub(super) fn reported_deletions(&self, branch: BranchId) -> Option<Generations> {
        let sources = self.sources(branch).ok()?;
        Some(self.deleted_snapshots(branch, sources.newest_list()?))
    }

    /// Adds its next page to an unfinished draft, and returns the number of visited chunks. Fails if the branch is
    /// blocked whatever its chunks are.
    pub(super) fn extend_draft(
        &self,
        branch: BranchId,
        page: u32,
        draft: &mut Draft,
    ) -> Result<usize, Blocker> {
        let mut sources = self.sources(branch)?;
        let geometry = sources.geometry().ok_or(Blocker::Missing)?;
        let expected = geometry.chunks().max(self.chunks.get(&branch).map_or(0, Chunks::count));
        sources.load_page(page);
        let mut decided = Vec::new();
        let mut visited = 0;
        for chunk in (page * PAGE_CHUNKS..(page + 1) * PAGE_CHUNKS).map(ChunkIndex) {
            let config = if chunk.0 < expected {
                sources.decide_expected(chunk, draft)
            } else {
                sources.decide_beyond_end(chunk, draft)
            };
            if draft.is_finished {
                break;
            }
            visited += 1;
            // A blocked draft continues only to find all drives for which the branch waits.
            if !draft.is_blocked()
                && let Some(config) = config
            {
                *draft.layouts.entry(Layout::of(&config, 0)).or_default() += 1;
                decided.push(config);
            }
        }
        if !decided.is_empty() {
            draft.chunks.append(&decided);
        }
        Ok(visited)
    }

    /// Reconstructs a branch from its finished draft, or returns the reason why that is not possible yet.
    pub(super) fn reconstruct(&self, branch: BranchId) -> Result<Reconstructed, Blocker> {
        let sources = self.sources(branch)?;
        let geometry = sources.geometry().ok_or(Blocker::Missing)?;
        if self.unswept.contains_key(&branch) {
            // The sweep of the erased branch would remove the pages and snapshots of the adopted one.
            return Err(Blocker::Pending);
        }
        let draft = self.drafts.get(&branch).filter(|draft| draft.is_finished).ok_or(Blocker::Pending)?;
        // An outstanding inventory may explain why replicas are missing.
        if !draft.unreported.is_empty() {
            return Err(Blocker::Drives(draft.unreported.clone()));
        }
        if draft.has_missing {
            return Err(Blocker::Missing);
        }
        if sources.reported.is_empty() && sources.is_being_created() {
            return Ok(self.backup_only(branch));
        }
        let newest = sources.reported.iter().map(|(_, b)| *b).max_by_key(|b| (b.epoch, b.holder));
        let newest = newest.ok_or(Blocker::Missing)?;
        let list = sources.newest_list().expect("at least one drive reported");
        let shrunk = draft.chunks.count() > geometry.chunks();
        let known = geometry.size.max(sources.row.map_or(0, |r| r.geometry.size));
        let view_size = if shrunk { u64::from(draft.chunks.count()) * geometry.chunk_bytes() } else { known };
        let written =
            sources.reported.iter().map(|(_, b)| b.generation).max().expect("at least one drive reported");
        let generation = sources.row.map_or(written, |r| r.generation.max(written)).max(list.head);
        let (parent, relink) = self.reported_link(branch);
        Ok(Reconstructed {
            label: self.found_label(branch).cloned().unwrap_or_default(),
            copies: draft.copies(),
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
    fn backup_only(&self, branch: BranchId) -> Reconstructed {
        let row = &self.branches[&branch];
        Reconstructed {
            label: VolumeLabel { as_of: proto::CommitIndex(0), ..self.label(branch) },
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
        if self.has_volume(branch) && self.was_replaced_by_rollback(branch) {
            return Some(Blocker::RolledBack);
        }
        self.reconstruct(branch).err()
    }
}
