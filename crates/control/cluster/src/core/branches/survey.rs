//! Summarizes the redundancy of a branch, taking into account which drives are down.
//!
//! A *branch* holds the data of a volume, in *chunks* that are each replicated on several drives. A *survey* counts the
//! chunks that lack copies, for status output and health checks. It changes nothing.
//!
//! A survey decodes no chunk. It uses the index of *layouts*, which counts the chunks that have their replicas on the
//! same drives and in the same states. Chunks with configuration number 0 are skipped, because their replicas do not
//! exist yet.

use crate::core::branches::layouts::count_replicas;
use crate::state::MetaState;
use crate::stored::Branch;
use proto::{BranchId, ChunkIndex, Configuration, DriveId, Member, MemberState};
use std::collections::BTreeMap;

/// The reason why a replica is not a healthy copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// The replica is in-sync but its drive is down. Nothing has been written since the drive went down.
    Down,
    /// The replica has missed writes.
    Stale,
    /// The replica is being replaced.
    Leaving,
    /// The chunk has fewer members than copies. Recorded under drive ID 0.
    Missing,
}

/// Chunk counts of one branch. A *usable* replica is in-sync and on a drive that is up.
#[derive(Debug, Default)]
pub struct Survey {
    /// Chunks with fewer usable replicas than the desired number of copies.
    pub degraded: u32,
    /// Chunks with fewer than `min_in_sync` usable replicas, which cannot be written.
    pub below_min: u32,
    /// Chunks that should have several copies, but are written on the only usable one.
    pub single: u32,
    /// Chunks with no usable replica, which cannot be read.
    pub unavailable: u32,
    /// Chunks that would become unreadable or unwritable if one more node failed.
    pub fragile: u32,
    /// The lowest number of usable replicas of any chunk.
    pub min_usable: u8,
    /// The number of affected chunks by drive and fault.
    pub faults: BTreeMap<(DriveId, Fault), u32>,
}

impl Survey {
    fn new(row: &Branch) -> Survey {
        Survey { min_usable: row.class.copies(), ..Survey::default() }
    }

    /// Counts `chunks` chunks that have `usable` usable replicas each.
    fn count(&mut self, row: &Branch, usable: u8, chunks: u32) {
        let copies = row.class.copies();
        let min = row.min_in_force();
        // The replicas needed after a node failure: `min_in_sync` if the class has a copy to spare, and at
        // least one.
        let need = min.min(copies.saturating_sub(1)).max(1);
        let count_if = |condition: bool| if condition { chunks } else { 0 };
        self.degraded += count_if(usable < copies);
        self.below_min += count_if(usable < min);
        self.single += count_if(usable == 1 && min == 1 && copies > 1);
        self.unavailable += count_if(usable == 0);
        self.fragile += count_if(usable.saturating_sub(1) < need && copies > 1);
        self.min_usable = self.min_usable.min(usable);
    }
}

/// Some chunks of one branch that have the same number of usable replicas.
struct ChunkGroup {
    branch: BranchId,
    usable: u8,
    chunks: u32,
}

impl MetaState {
    /// Summarizes the health of the branch's chunks.
    pub fn survey(&self, branch: BranchId) -> Survey {
        let (Some(row), Some(chunks)) = (self.branches.get(&branch), self.chunks.get(&branch)) else {
            return Survey::default();
        };
        let mut survey = Survey::new(row);
        if row.class.copies() == 1 {
            survey.fragile = chunks.count();
        }
        for (layout, count) in self.index.layouts.of(branch) {
            let config = layout.example();
            if config.number.0 > 0 {
                self.note_faults(&mut survey, &config, row.class.copies(), count);
                survey.count(row, self.usable_copies(&config), count);
            }
        }
        survey
    }

    /// Like [`survey`](Self::survey), but also covers the branches from which this one reads its unwritten blocks. Each count
    /// is that of the worst branch. The `faults` are only the branch's own.
    pub fn survey_with_ancestors(&self, branch: BranchId) -> Survey {
        let mut survey = self.survey(branch);
        for level in self.levels_below(branch) {
            let inherited = self.survey(level.branch);
            if inherited.degraded > 0 {
                survey.degraded = survey.degraded.max(inherited.degraded);
                survey.unavailable = survey.unavailable.max(inherited.unavailable);
                survey.min_usable = survey.min_usable.min(inherited.min_usable);
            }
        }
        survey
    }

    /// Surveys every branch that has an unhealthy or a degraded chunk. The results lack the `faults`, and do not count
    /// the chunks of a branch with one copy as fragile.
    pub fn survey_all(&self) -> Vec<(BranchId, &Branch, Survey)> {
        // An unhealthy branch gets a survey even if none of its chunks is degraded, as during a move.
        let placeholder = |branch: &BranchId| ChunkGroup { branch: *branch, usable: u8::MAX, chunks: 0 };
        let mut groups = Vec::from_iter(self.index.unhealthy.iter().map(placeholder));
        for (layout, branches) in self.index.layouts.iter() {
            let config = layout.example();
            let usable = self.usable_copies(&config);
            if config.number.0 > 0 && usable < layout.copies {
                groups.extend(branches.iter().map(|&(branch, chunks)| ChunkGroup { branch, usable, chunks }));
            }
        }
        groups.sort_by_key(|group| group.branch);

        // The rows are in the same order as the groups, so one pass over them finds all.
        let mut rows = self.branches.iter();
        let mut surveys = Vec::new();
        for of_branch in groups.chunk_by(|a, b| a.branch == b.branch) {
            let branch = of_branch[0].branch;
            let (_, row) = rows.find(|(id, _)| **id == branch).expect("both are in order");
            let mut survey = Survey::new(row);
            for group in of_branch {
                survey.count(row, group.usable, group.chunks);
            }
            surveys.push((branch, row, survey));
        }
        surveys
    }

    /// Returns since when (Unix ms) branches have been getting more copies, if that is the only reason why any is degraded.
    pub fn raising_copies_since(&self) -> Option<u64> {
        let unhealthy = self.index.unhealthy.iter().filter_map(|branch| self.branches.get(branch));
        let raised = unhealthy.filter(|row| row.raised_from.is_some());
        let since = raised.filter_map(|row| row.unhealthy_since).min()?;

        let has_lost_nothing = self.survey_all().iter().all(|(_, row, survey)| {
            u32::from(survey.min_usable) >= row.raised_from.unwrap_or(row.class.copies)
        });
        has_lost_nothing.then_some(since)
    }

    /// Checks that the survey of the cluster agrees with a count of all chunks.
    pub(crate) fn check_surveys(&self) {
        let counts = |s: &Survey| (s.degraded, s.below_min, s.single, s.unavailable, s.min_usable);
        let all = BTreeMap::from_iter(self.survey_all().into_iter().map(|(id, _, s)| (id, counts(&s))));
        for (id, row) in &self.branches {
            let indexed = all.get(id).copied().unwrap_or_else(|| counts(&Survey::new(row)));
            let mut counted = Survey::new(row);
            for (_, config) in self.chunks[id].iter().filter(|(_, config)| config.number.0 > 0) {
                counted.count(row, self.usable_copies(&config), 1);
            }
            assert_eq!(indexed, counts(&counted), "{id}: the survey of the cluster is wrong");
        }
    }

    /// Counts a chunk's usable replicas. Those on the same node count as one copy, because they fail together.
    fn usable_copies(&self, config: &Configuration) -> u8 {
        let is_usable = |member: &Member| member.in_sync() && !self.drive_down(member.location.drive);
        let mut copies = 0;
        for (position, member) in config.members.iter().enumerate() {
            let is_counted =
                |earlier: &Member| earlier.location.node == member.location.node && is_usable(earlier);
            if is_usable(member) && !config.members[..position].iter().any(is_counted) {
                copies += 1;
            }
        }
        copies
    }

    /// Adds the faults of `chunks` chunks with this configuration to the survey.
    fn note_faults(&self, survey: &mut Survey, config: &Configuration, copies: u8, chunks: u32) {
        for member in &config.members {
            let fault = match member.state {
                MemberState::Stale => Fault::Stale,
                _ if self.drive_down(member.location.drive) => Fault::Down,
                MemberState::Leaving => Fault::Leaving,
                MemberState::InSync => continue,
            };
            *survey.faults.entry((member.location.drive, fault)).or_default() += chunks;
        }
        if config.members.len() < usize::from(copies) {
            *survey.faults.entry((DriveId(0), Fault::Missing)).or_default() += chunks;
        }
    }

    /// Returns the drives that store the branch, in order, each with its number of replicas.
    pub fn drives_of(&self, branch: BranchId) -> Vec<(DriveId, u32)> {
        count_replicas(self.index.layouts.of(branch)).into_iter().collect()
    }

    /// Returns whether the branch is ready and every chunk has all its copies in-sync on drives that are up.
    pub fn is_healthy(&self, branch: BranchId) -> bool {
        let created = self.branches.get(&branch).is_some_and(|b| b.pending_placement().is_none());
        created && !self.is_frozen(branch) && self.survey(branch).degraded == 0
    }

    /// Returns the chunks of a branch that are created but unhealthy. Tests use this.
    pub fn unhealthy_chunks(&self, branch: BranchId) -> Vec<(ChunkIndex, Configuration)> {
        self.chunks.get(&branch).map(|chunks| chunks.iter_unhealthy().collect()).unwrap_or_default()
    }
}
