//! What a branch is, by all that is known of it: the restored state, and what drives have told. A function of these alone.
//!
//! The newest configuration of a chunk counts, and only when all of its members have told: for each may know a newer one. (Whoever
//! is in a set hears of its every change, `volume/src/fanout.rs`.) Of the in-sync members those stay in-sync that the newest session
//! had fenced and told: a drive that was rolled back is behind the others.

use super::Recovery;
use crate::chunks::Chunks;
use crate::model::{Branch, Phase};
use crate::state::MetaState;
use proto::found::{FoundBranch, FoundList, FoundReplica};
use proto::limits::LINEAGE_BITS;
use proto::{
    BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Epoch, Generation, Geometry, Member,
    MemberState, NodeId,
};
use std::collections::{BTreeMap, BTreeSet};

/// Changes of a chunk that none of its members has heard of.
pub const NUMBERS: u64 = 1 << 12;
/// Generations begun of which no drive has heard. (It costs what a snapshot costs.)
const GENERATIONS: u32 = 1 << 10;

/// Why a branch cannot be taken up yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Wait {
    /// These have not told what they have.
    Drives(BTreeSet<DriveId>),
    /// Drives that have told lack what they ought to have: it was let go, for newer ones that nobody has named.
    Missing,
    /// Its volume went back to a snapshot since: another branch is what the volume is now.
    Past,
}

/// A branch, as it is to be from now on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Settled {
    pub name: String,
    pub chunks: Vec<Configuration>,
    /// Replicas of each.
    pub copies: usize,
    pub geometry: Geometry,
    /// Bytes of a snapshot that was found. Drives do not know it: rather too many, which read as zeroes.
    pub view_size: u64,
    pub parent: Option<(BranchId, Generation)>,
    /// The newest epoch on any drive, and whose it was.
    pub epoch: Epoch,
    pub holder: NodeId,
    /// Above whatever was written.
    pub generation: Generation,
    /// The newest keep-list that any drive has obeyed.
    pub list: FoundList,
}

pub(super) fn lineage(epoch: Epoch) -> u32 {
    epoch.0 >> (32 - LINEAGE_BITS)
}

struct Evidence<'a> {
    branch: BranchId,
    state: &'a MetaState,
    recovery: &'a Recovery,
    row: Option<&'a Branch>,
    chunks: Option<&'a Chunks>,
    told: Vec<(DriveId, &'a FoundBranch)>,
}

impl Evidence<'_> {
    fn replica(&self, drive: DriveId, chunk: ChunkIndex) -> Option<(&FoundBranch, &FoundReplica)> {
        let (_, b) = self.told.iter().find(|(d, _)| *d == drive)?;
        let at = b.replicas.binary_search_by_key(&chunk, |r| r.chunk).ok()?;
        Some((b, &b.replicas[at]))
    }

    fn newest(&self, chunk: ChunkIndex) -> Option<Configuration> {
        let known = self.recovery.known_of(self.branch).0;
        let known = u32::try_from(known >> (64 - LINEAGE_BITS)).expect("a few bits");
        let backup = self.chunks.and_then(|c| c.get(chunk)).map(|c| (known, c));
        let found = self.told.iter().filter_map(|(d, _)| self.replica(*d, chunk));
        let found = found.map(|(b, r)| (lineage(b.epoch), r.configuration.clone()));
        backup.into_iter().chain(found).max_by_key(|(l, c)| (*l, c.number)).map(|(_, c)| c)
    }

    /// Who has the chunk; `None`: nobody has ever heard of it.
    fn judge(&self, chunk: ChunkIndex) -> Result<Option<Configuration>, Wait> {
        let Some(newest) = self.newest(chunk) else { return Ok(None) };
        // Who is given up may have told, and have it.
        let gone = |m: &Member| {
            let has =
                self.replica(m.place.drive, chunk).is_some_and(|(_, r)| r.incarnation == m.place.incarnation);
            self.recovery.gone.contains(&m.place.drive) && !has
        };
        let here: Vec<&Member> = newest.members.iter().filter(|m| !gone(m)).collect();
        let silent: BTreeSet<DriveId> =
            here.iter().map(|m| m.place.drive).filter(|d| !self.recovery.told.contains(d)).collect();
        if !silent.is_empty() {
            return Err(Wait::Drives(silent));
        }
        // The newest epoch and configuration that it was told, if it has the chunk and it is its own.
        let rank = |m: &Member| {
            let (b, r) = self.replica(m.place.drive, chunk)?;
            (r.incarnation == m.place.incarnation).then_some((b.epoch, r.configuration.number))
        };
        // Who was on its way out and has nothing any more has left: it is told so at once, the others a moment later.
        let has_left = |m: &Member| m.state == MemberState::Leaving && rank(m).is_none();
        let here: Vec<&Member> = here.iter().copied().filter(|m| !has_left(m)).collect();
        let sound: Vec<&&Member> = here.iter().filter(|m| m.in_sync()).collect();
        let unmade = newest.number == ConfigNumber(0);
        let grows = self.row.is_some_and(|r| r.phase == Phase::Growing);
        let lost = if grows { !self.is_unused(chunk) } else { newest.members.iter().any(gone) };
        if unmade && self.is_being_made() && !lost && newest.members.iter().all(|m| rank(m).is_none()) {
            // Nobody has its records yet: they are still to be made. (Who is given up may have had them, with what was written since; and
            // what a volume has grown by, once it is used, is on other drives if it is not on these.)
            return Ok(Some(newest));
        }
        // Where the set is the first one, who lacks it was not reached when it was made: the others would know of a newer set.
        if !unmade && sound.iter().any(|m| rank(m).is_none()) {
            return Err(Wait::Missing);
        }
        let stranger = |m: &Member| self.state.drives.get(&m.place.drive).is_none_or(|d| d.stranger);
        let known: Vec<_> = sound.iter().filter(|m| !stranger(m)).filter_map(|m| rank(m)).collect();
        let (Some(furthest), Some(newest_told)) = (known.iter().max(), known.iter().map(|r| r.1).max())
        else {
            return Err(Wait::Missing);
        };
        // A session that has not served yet may not have reached everybody; nobody lacks anything of it. What the others say of
        // it does not count: a session may have gone on since those who are in-sync told what they have.
        let served = sound.iter().filter_map(|m| self.replica(m.place.drive, chunk)).map(|(b, _)| b.served);
        let served = served.max().unwrap_or_default();
        // Not everybody is told when a set has only another number: after an earlier restore, and once its records are made (0).
        let same_set = |n: ConfigNumber| newest_told.0.max(1).abs_diff(n.0.max(1)).is_multiple_of(NUMBERS);
        let has_all = |(epoch, number): &(Epoch, ConfigNumber)| *epoch >= served && same_set(*number);
        // They do not tell at one moment: each may be behind another in something. Then it is who is ahead.
        let anybody = known.iter().any(has_all);
        let judged = |m: &Member| {
            let stays = |r: (Epoch, ConfigNumber)| if anybody { has_all(&r) } else { r == *furthest };
            let keeps = m.in_sync() && !stranger(m) && rank(m).is_some_and(stays);
            Member { state: if keeps { m.state } else { MemberState::Stale }, ..*m }
        };
        let number = ConfigNumber(newest.number.0 + NUMBERS);
        Ok(Some(Configuration { number, members: here.into_iter().map(judged).collect() }))
    }

    /// No guest has used it: drives would know of a volume of that size.
    fn is_unused(&self, chunk: ChunkIndex) -> bool {
        self.told_geometry().is_some_and(|(_, g)| g.chunks() <= chunk.0)
    }
    /// As the newest session said it.
    fn told_geometry(&self) -> Option<(Epoch, Geometry)> {
        self.told.iter().map(|(_, b)| (b.epoch, b.geometry)).max_by_key(|(e, g)| (*e, g.size))
    }

    /// It was being made, or was growing, when the backup was made.
    fn is_being_made(&self) -> bool {
        self.row.is_some_and(|r| r.phase != Phase::Ready)
    }

    /// All chunks, as many as there were.
    fn judge_all(&self, expected: u32) -> Result<Vec<Configuration>, Wait> {
        let (mut all, mut silent, mut missing) = (Vec::new(), BTreeSet::new(), false);
        for chunk in (0..expected).map(ChunkIndex) {
            match self.judge(chunk) {
                Ok(Some(c)) => all.push(c),
                Err(Wait::Drives(drives)) => silent.extend(drives),
                Err(_) => missing = true,
                Ok(None) => {
                    // Drives are told of a volume's size when all of its chunks are made: others have this one.
                    let untold = self.state.untold();
                    missing |= untold.is_empty();
                    silent.extend(untold);
                }
            }
        }
        match (silent.is_empty(), missing) {
            (false, _) => Err(Wait::Drives(silent)),
            (true, true) => Err(Wait::Missing),
            (true, false) => Ok(all),
        }
    }

    /// Chunks beyond the end, as far as drives have them: the volume was made smaller, and its snapshots reach into them.
    fn judge_beyond(&self, end: u32) -> Result<Vec<Configuration>, Wait> {
        let judged = (end..).map(|chunk| self.judge(ChunkIndex(chunk)));
        let there = judged.take_while(|j| !matches!(j, Err(Wait::Missing))).map_while(Result::transpose);
        there.collect()
    }

    /// Each session tells drives the volume's size, and again when it grows. What came of it without a session the state knows better.
    fn geometry(&self) -> Option<Geometry> {
        let newest = self.told_geometry();
        let Some(row) = self.row else { return newest.map(|(_, g)| g) };
        let newer = |(epoch, g): &(Epoch, Geometry)| {
            let grown = g.size > row.geometry.size;
            if self.is_being_made() || *epoch == row.epoch { grown } else { *epoch > row.epoch }
        };
        Some(newest.filter(newer).map_or(row.geometry, |(_, g)| g))
    }

    /// Replicas of most chunks, those apart that leave. Who is given up counts: it had one.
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
    fn evidence(&self, branch: BranchId) -> Option<Evidence<'_>> {
        let recovery = self.recovery.as_ref()?;
        let told = self.found_of(branch).filter(|(d, _)| recovery.told.contains(d)).collect();
        let (row, chunks) = (self.branches.get(&branch), self.chunks.get(&branch));
        Some(Evidence { branch, state: self, recovery, row, chunks, told })
    }

    pub(super) fn settle(&self, branch: BranchId) -> Result<Settled, Wait> {
        let e = self.evidence(branch).ok_or(Wait::Missing)?;
        let untold = self.untold();
        if e.row.is_some() && !untold.is_empty() {
            // It may have grown since, onto drives that nobody else names.
            return Err(Wait::Drives(untold));
        }
        let mut geometry = e.geometry().ok_or(Wait::Missing)?;
        let expected = geometry.chunks().max(e.chunks.map_or(0, Chunks::count));
        let mut chunks = e.judge_all(expected)?;
        geometry.size = geometry.size.min(chunks.len() as u64 * geometry.chunk_bytes());
        if e.told.is_empty() && e.is_being_made() {
            return Ok(self.as_it_was(branch, chunks));
        }
        let newest = e.told.iter().map(|(_, b)| *b).max_by_key(|b| (b.epoch, b.holder));
        let newest = newest.ok_or(Wait::Missing)?;
        let list = e.told.iter().map(|(_, b)| &b.list).max_by_key(|l| l.index).expect("one is the newest");
        if !list.kept.is_empty() {
            chunks.extend(e.judge_beyond(expected)?);
        }
        let shrunk = chunks.len() > geometry.chunks() as usize;
        let known = geometry.size.max(e.row.map_or(0, |r| r.geometry.size));
        let view_size = if shrunk { chunks.len() as u64 * geometry.chunk_bytes() } else { known };
        let written = e.told.iter().map(|(_, b)| b.generation).max().expect("one is the newest");
        let generation = e.row.map_or(written, |r| r.generation.max(written)).max(list.head);
        Ok(Settled {
            name: newest.name.clone(),
            copies: e.copies(expected),
            chunks,
            geometry,
            view_size,
            parent: newest.parent,
            epoch: newest.epoch,
            holder: newest.holder,
            generation: Generation(generation.0.saturating_add(GENERATIONS)),
            list: list.clone(),
        })
    }

    /// Nobody has heard of it yet.
    fn as_it_was(&self, branch: BranchId, chunks: Vec<Configuration>) -> Settled {
        let row = &self.branches[&branch];
        Settled {
            name: self.branch_name(branch),
            chunks,
            copies: usize::from(row.class.copies),
            geometry: row.geometry,
            view_size: row.geometry.size,
            parent: row.parent.map(|l| (l.branch, l.generation)),
            epoch: row.epoch,
            holder: NodeId(0),
            generation: row.generation,
            list: FoundList::default(),
        }
    }

    /// Drives have been told since that no volume points at the branch any more: what only its head had is freed.
    pub(super) fn has_lost_its_name(&self, branch: BranchId) -> bool {
        let known = self.recovery.as_ref().map_or(proto::ListIndex(0), |r| r.known_of(branch));
        let newest = self.found_of(branch).map(|(_, b)| &b.list).max_by_key(|l| l.index);
        newest.is_some_and(|l| l.index > known && !l.named)
    }

    /// Why the branch is not taken up.
    pub(crate) fn waits(&self, branch: BranchId) -> Option<Wait> {
        if self.is_named(branch) && self.has_lost_its_name(branch) {
            return Some(Wait::Past);
        }
        self.settle(branch).err()
    }
}
