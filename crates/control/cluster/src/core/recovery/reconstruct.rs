//! Reconstructs a branch from a restored metadata backup and the drives' inventories. This module changes no
//! state. `examine.rs` calls it for one page of chunks at a time, and collects the results in a [`Draft`].
//!
//! A *branch* is one line of a volume's history, and is divided into chunks. A chunk's numbered
//! *configuration* lists its replicas, the *members*. A member is in-sync, stale (it lacks writes), or
//! leaving (in-sync, but about to be removed). Its *incarnation* tells it from an earlier replica of the
//! chunk on the same drive. A drive's *inventory* has the last configuration that each of its replicas has
//! seen. For each branch, it also has the last *epoch*, which numbers the branch's writers (*sessions*), and
//! the last *retention list*, which names the snapshots. The *lineage* counts the restores of the metadata,
//! and forms the high bits of an epoch.
//!
//! For each chunk, the newest known configuration is used, but only after all its members have reported,
//! because any of them could know a newer one. This works because a session sends every configuration change
//! to all members.
//!
//! An in-sync member stays in-sync only if it has seen the newest epoch that served I/O, and the newest
//! member set. That excludes a drive that was restored from an image, because it lags behind the others.

use crate::core::branches::chunks::Chunks;
use crate::core::branches::layouts::Layout;
use crate::state::MetaState;
use crate::stored::{Branch, Phase, Recovery};
use proto::compat::FeatureLevel;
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

/// Returns the lineage in which an epoch was issued.
pub(super) fn lineage(epoch: Epoch) -> u32 {
    epoch.0 >> (32 - LINEAGE_BITS)
}

/// How far a replica has followed its chunk. The epoch is compared first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Progress {
    /// The newest epoch that its drive has seen for the branch.
    epoch: Epoch,
    /// The number of the newest configuration that it has seen.
    configuration: ConfigNumber,
}

/// The progress with which an in-sync member stays in-sync.
enum Requirement {
    /// It has seen the newest epoch that served I/O, and the member set of this configuration.
    Complete { served_epoch: Epoch, configuration: ConfigNumber },
    /// It is as far as the most advanced member.
    Furthest(Progress),
}

impl Requirement {
    fn is_met_by(&self, progress: Progress) -> bool {
        match *self {
            Requirement::Complete { served_epoch, configuration } => {
                progress.epoch >= served_epoch && has_same_members(configuration, progress.configuration)
            }
            Requirement::Furthest(furthest) => progress == furthest,
        }
    }
}

/// Returns whether two configuration numbers stand for the same member set. Members are not always notified
/// when only the number changes: from 0 to 1 at creation, and by the gap after an earlier restore.
fn has_same_members(left: ConfigNumber, right: ConfigNumber) -> bool {
    left.0.max(1).abs_diff(right.0.max(1)).is_multiple_of(CONFIG_NUMBER_GAP)
}

/// Everything that is known about one branch: its rows in the backup, if any, and the complete inventories.
struct Sources<'a> {
    branch: BranchId,
    state: &'a MetaState,
    recovery: &'a Recovery,
    row: Option<&'a Branch>,
    /// The drives that have the branch and whose inventory is complete, each with its record of the branch.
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

    /// Returns a drive's record of the branch and its replica of the chunk, which may be of any incarnation.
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
        let known_as_of = self.recovery.known_as_of(self.branch).0;
        let backup_lineage = u32::try_from(known_as_of >> (64 - LINEAGE_BITS)).expect("a few bits");
        let in_backup = self.backup.get((chunk.0 % PAGE_CHUNKS) as usize);
        let in_backup = in_backup.map(|(_, config)| (backup_lineage, config.clone()));

        let replicas = self.reported.iter().filter_map(|(drive, _)| self.replica(*drive, chunk));
        let on_drives =
            replicas.map(|(record, replica)| (lineage(record.epoch), replica.configuration.clone()));

        let newest =
            in_backup.into_iter().chain(on_drives).max_by_key(|(lineage, config)| (*lineage, config.number));
        newest.map(|(_, config)| config)
    }

    /// Returns the new configuration of a chunk, or `None` if neither the backup nor any drive knows the
    /// chunk.
    fn reconstruct_chunk(&self, chunk: ChunkIndex) -> Result<Option<Configuration>, Blocker> {
        let Some(newest) = self.newest(chunk) else { return Ok(None) };
        let members = self.remaining_members(chunk, &newest)?;
        if self.awaits_creation(chunk, &newest) {
            return Ok(Some(newest));
        }

        // An in-sync member without its replica proves that a newer configuration exists. Suppose A and B
        // erased their replicas after a move, while C was down. C's outdated replica must not be taken for
        // the last one. The exception is the initial set, where a member without a replica was unreachable
        // during creation.
        let in_sync: Vec<&Member> = members.iter().copied().filter(|member| member.in_sync()).collect();
        let is_created = newest.number > ConfigNumber(0);
        if is_created && in_sync.iter().any(|member| self.progress(chunk, member).is_none()) {
            return Err(Blocker::Missing);
        }

        let number = ConfigNumber(newest.number.0 + CONFIG_NUMBER_GAP);
        let Some(requirement) = self.requirement(chunk, &in_sync) else {
            return self.lost_chunk(chunk, &newest, number).map(Some).ok_or(Blocker::Missing);
        };
        let resolve = |member: &Member| {
            let is_current =
                self.progress(chunk, member).is_some_and(|progress| requirement.is_met_by(progress));
            if member.in_sync() && !self.is_rolled_back(member) && is_current {
                *member
            } else {
                Member { state: MemberState::Stale, ..*member }
            }
        };
        let mut config = Configuration { number, members: members.into_iter().map(resolve).collect() };
        debug_assert!(config.in_sync().next().is_some(), "some member always meets the requirement");

        // The drives learn that one of them has moved to another node only from the next session.
        self.state.readdress(&mut config);
        Ok(Some(config))
    }

    /// Returns the configuration of a chunk whose in-sync members were all declared lost, if a stale replica remains.
    ///
    /// The lost members stay in-sync, so the chunk is unavailable until an administrator accepts a stale replica. That is not
    /// possible while the branch is frozen.
    fn lost_chunk(
        &self,
        chunk: ChunkIndex,
        newest: &Configuration,
        number: ConfigNumber,
    ) -> Option<Configuration> {
        // Only the backup knows which stale replicas have ever been complete.
        if self.state.level() < FeatureLevel::V0_4 || self.row.is_none() {
            return None;
        }

        // A drive that has reported without its replica is up, so its chunk would not count as lost.
        let is_gone = |member: &Member| {
            self.is_lost(chunk, member)
                && (!self.recovery.reported.contains(&member.location.drive) || self.is_rolled_back(member))
        };
        let has_replica = |member: &Member| self.progress(chunk, member).is_some();
        if !newest.in_sync().all(is_gone) || !newest.members.iter().any(has_replica) {
            return None;
        }

        let members = newest.members.iter().filter(|member| member.in_sync() || has_replica(member));
        let mut config = Configuration { number, members: members.copied().collect() };
        self.state.readdress(&mut config);
        Some(config)
    }

    /// Returns the members of the chunk's newest known configuration, without those that are lost or have
    /// left.
    ///
    /// Fails while one of them has not reported. It might know that the replicas have moved on, and the guest
    /// would then read old data from the others.
    fn remaining_members<'c>(
        &self,
        chunk: ChunkIndex,
        newest: &'c Configuration,
    ) -> Result<Vec<&'c Member>, Blocker> {
        let mut members: Vec<&Member> =
            newest.members.iter().filter(|member| !self.is_lost(chunk, member)).collect();

        let drives = members.iter().map(|member| member.location.drive);
        let unreported = BTreeSet::from_iter(drives.filter(|drive| !self.recovery.reported.contains(drive)));
        if !unreported.is_empty() {
            return Err(Blocker::Drives(unreported));
        }

        // A leaving member without the replica has already been removed. It learns that before the other
        // members do, so counting it as missing would keep the branch frozen forever.
        let has_left =
            |member: &Member| member.state == MemberState::Leaving && self.progress(chunk, member).is_none();
        members.retain(|member| !has_left(member));
        Ok(members)
    }

    /// Returns whether the backup has caught the chunk before its creation, and no member has created it
    /// since.
    fn awaits_creation(&self, chunk: ChunkIndex, newest: &Configuration) -> bool {
        if newest.number != ConfigNumber(0) || !self.is_being_created() {
            return false;
        }

        // Creating the chunk again would replace its data with zeroes. It may have data if the volume has
        // grown into it, in which case it is on other drives, or if a lost drive may have had the replica and
        // later writes.
        let is_growing = self.row.is_some_and(|row| row.phase() == Phase::Growing);
        let may_have_data = if is_growing {
            !self.is_unused(chunk)
        } else {
            newest.members.iter().any(|member| self.is_lost(chunk, member))
        };
        !may_have_data && newest.members.iter().all(|member| self.progress(chunk, member).is_none())
    }

    /// Decides what the in-sync members must have seen to stay in-sync. Returns `None` if none has a usable
    /// replica.
    ///
    /// Stale members are ignored, because they may have reported later than the in-sync ones, after a session
    /// had moved on.
    fn requirement(&self, chunk: ChunkIndex, in_sync: &[&Member]) -> Option<Requirement> {
        let usable = in_sync.iter().filter(|member| !self.is_rolled_back(member));
        let reports: Vec<Progress> = usable.filter_map(|member| self.progress(chunk, member)).collect();
        let furthest = *reports.iter().max()?;
        let configuration = reports.iter().map(|progress| progress.configuration).max()?;

        // Only an epoch that served I/O counts. A session that never served may not have reached every
        // member, but it wrote nothing.
        let replicas = in_sync.iter().filter_map(|member| self.replica(member.location.drive, chunk));
        let served_epoch = replicas.map(|(record, _)| record.served_epoch).max().unwrap_or_default();
        let complete = Requirement::Complete { served_epoch, configuration };
        if reports.iter().any(|progress| complete.is_met_by(*progress)) {
            return Some(complete);
        }

        // Drives report at different times, so each may lag another in some respect. The chunk must not be
        // left without an in-sync member for that.
        Some(Requirement::Furthest(furthest))
    }

    /// Returns what the member's drive has reported, or `None` if it lacks this incarnation of the chunk.
    fn progress(&self, chunk: ChunkIndex, member: &Member) -> Option<Progress> {
        let (record, replica) = self.replica(member.location.drive, chunk)?;
        if replica.incarnation != member.location.incarnation {
            return None;
        }
        Some(Progress { epoch: record.epoch, configuration: replica.configuration.number })
    }

    /// Returns whether an administrator has declared the member's drive lost. The member still counts if the
    /// drive has reported its replica.
    fn is_lost(&self, chunk: ChunkIndex, member: &Member) -> bool {
        self.recovery.lost_drives.contains(&member.location.drive) && self.progress(chunk, member).is_none()
    }

    /// Returns whether the member's drive has turned out to be an older image of itself, or is not
    /// registered.
    fn is_rolled_back(&self, member: &Member) -> bool {
        self.state.drives.get(&member.location.drive).is_none_or(|row| row.rolled_back)
    }

    /// Returns whether the chunk is beyond the size known to the drives, so that no guest can have used it.
    fn is_unused(&self, chunk: ChunkIndex) -> bool {
        self.reported_geometry().is_some_and(|(_, geometry)| geometry.chunks() <= chunk.0)
    }

    /// Returns the geometry that the newest session stored on the drives.
    fn reported_geometry(&self) -> Option<(Epoch, Geometry)> {
        let all = self.reported.iter().map(|(_, record)| (record.epoch, record.geometry));
        all.max_by_key(|(epoch, geometry)| (*epoch, geometry.size))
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
        let Some((epoch, on_drives)) = self.reported_geometry() else {
            return self.row.map(|row| row.geometry);
        };
        let Some(row) = self.row else { return Some(on_drives) };

        let are_drives_newer = if self.is_being_created() || epoch == row.epoch {
            on_drives.size > row.geometry.size
        } else {
            epoch > row.epoch
        };
        Some(if are_drives_newer { on_drives } else { row.geometry })
    }
}

impl MetaState {
    /// Collects what is known about a branch. No page is loaded yet.
    fn sources(&self, branch: BranchId) -> Result<Sources<'_>, Blocker> {
        let outstanding = self.unreported_drives();
        let row = self.branches.get(&branch);
        if row.is_some() && !outstanding.is_empty() {
            // A known branch may have grown onto drives that no known configuration names. It waits for all
            // drives, because it would otherwise be truncated.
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

        let draft = self.drafts.get(&branch).ok_or(Blocker::Pending)?;
        if !draft.is_finished {
            return Err(Blocker::Pending);
        }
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

        let records = || sources.reported.iter().map(|(_, record)| *record);
        let newest = records().max_by_key(|record| (record.epoch, record.holder)).ok_or(Blocker::Missing)?;
        let list = sources.newest_list().expect("at least one drive reported");

        // Snapshots from before a shrink extend beyond the end of the volume, and must not be truncated.
        let view_size = if draft.chunks.count() > geometry.chunks() {
            u64::from(draft.chunks.count()) * geometry.chunk_bytes()
        } else {
            geometry.size.max(sources.row.map_or(0, |row| row.geometry.size))
        };

        let written = records().map(|record| record.generation).max().expect("at least one drive reported");
        let generation = sources.row.map_or(written, |row| row.generation.max(written)).max(list.head);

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
        let known_as_of =
            self.recovery().map_or(proto::CommitIndex(0), |recovery| recovery.known_as_of(branch));
        let lists = self.found_of(branch).map(|(_, record)| &record.retention);
        let Some(newest) = lists.max_by_key(|list| list.index) else { return false };
        newest.index > known_as_of && !newest.has_volume
    }

    /// Returns the reason why the branch cannot be unfrozen or adopted, if any.
    pub fn blocker(&self, branch: BranchId) -> Option<Blocker> {
        if self.has_volume(branch) && self.was_replaced_by_rollback(branch) {
            return Some(Blocker::RolledBack);
        }
        self.reconstruct(branch).err()
    }
}
