//! Summarizes the redundancy of a branch, taking into account which drives are down.
//!
//! Only pages that have an unhealthy chunk or a drive that is down are decoded, so surveying a healthy branch
//! is cheap.

use crate::state::MetaState;
use proto::{BranchId, ChunkIndex, Configuration, DriveId, MemberState, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The reason why a replica is not a healthy copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Fault {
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
pub(crate) struct Survey {
    /// Chunks with fewer usable replicas than the desired number of copies.
    pub(crate) degraded: u32,
    /// Chunks with fewer than `min_in_sync` usable replicas, which cannot be written.
    pub(crate) below_min: u32,
    /// Chunks that should have several copies, but are written on the only usable one.
    pub(crate) single: u32,
    /// Chunks with no usable replica, which cannot be read.
    pub(crate) unavailable: u32,
    /// Chunks that would become unreadable or unwritable if one more node failed.
    pub(crate) fragile: u32,
    /// The lowest number of usable replicas of any chunk.
    pub(crate) min_usable: u8,
    /// The number of affected chunks by drive and fault.
    pub(crate) faults: BTreeMap<(DriveId, Fault), u32>,
}

impl MetaState {
    pub(crate) fn survey(&self, branch: BranchId) -> Survey {
        let (Some(row), Some(chunks)) = (self.branches.get(&branch), self.chunks.get(&branch)) else {
            return Survey::default();
        };
        let copies = row.class.copies;
        let mut survey = Survey { min_usable: copies, ..Survey::default() };
        // The replicas needed after a node failure: `min_in_sync` if the class has a copy to spare, and at
        // least one.
        let need = row.min_in_force.min(copies.saturating_sub(1)).max(1);
        if copies == 1 {
            survey.fragile = chunks.count();
        }
        let down: Vec<DriveId> =
            self.drives_of(branch).into_iter().filter(|(d, _)| self.drive_down(*d)).map(|(d, _)| d).collect();
        for page in 0..chunks.pages() {
            if chunks.page_unhealthy(page) == 0 && !down.iter().any(|d| chunks.page_has_drive(page, *d)) {
                continue;
            }
            for (_, config) in chunks.page(page).into_iter().filter(|(_, config)| config.number.0 > 0) {
                self.survey_chunk(&mut survey, &config, copies, row.min_in_force, need);
            }
        }
        survey
    }

    fn survey_chunk(&self, survey: &mut Survey, config: &Configuration, copies: u8, min: u8, need: u8) {
        let mut nodes: BTreeSet<NodeId> = BTreeSet::new();
        for member in &config.members {
            let down = self.drive_down(member.location.drive);
            let fault = match member.state {
                MemberState::Stale => Some(Fault::Stale),
                _ if down => Some(Fault::Down),
                MemberState::Leaving => Some(Fault::Leaving),
                MemberState::InSync => None,
            };
            if let Some(fault) = fault {
                *survey.faults.entry((member.location.drive, fault)).or_default() += 1;
            }
            if member.in_sync() && !down {
                nodes.insert(member.location.node);
            }
        }
        if config.members.len() < usize::from(copies) {
            *survey.faults.entry((DriveId(0), Fault::Missing)).or_default() += 1;
        }
        // Replicas on the same node count as one copy, because they fail together.
        let good = u8::try_from(nodes.len()).expect("few members");
        let after_loss = good.saturating_sub(1);
        survey.degraded += u32::from(good < copies);
        survey.below_min += u32::from(good < min);
        survey.single += u32::from(good == 1 && min == 1 && copies > 1);
        survey.unavailable += u32::from(good == 0);
        survey.fragile += u32::from(after_loss < need && copies > 1);
        survey.min_usable = survey.min_usable.min(good);
    }

    /// Returns the drives that store the branch, each with its number of replicas.
    pub(crate) fn drives_of(&self, branch: BranchId) -> Vec<(DriveId, u32)> {
        self.index.uses.iter().filter_map(|(d, u)| Some((*d, *u.get(&branch)?))).collect()
    }

    /// Returns the branches that have an unhealthy chunk or a replica on a drive that is down.
    pub(crate) fn possibly_degraded(&self) -> BTreeSet<BranchId> {
        let down = self.drives.keys().filter(|d| self.drive_down(**d));
        let on_down = down.filter_map(|d| self.index.uses.get(d)).flat_map(BTreeMap::keys);
        self.index.unhealthy.iter().chain(on_down).copied().collect()
    }

    /// Returns whether the branch is ready and every chunk has all its copies in-sync on drives that are up.
    pub fn is_healthy(&self, branch: BranchId) -> bool {
        let created = self.branches.get(&branch).is_some_and(|b| b.pending_placement().is_none());
        created && !self.is_frozen(branch) && self.survey(branch).degraded == 0
    }

    /// Returns the unhealthy chunks of a branch. The simulator's checks use this.
    pub fn unhealthy_chunks(&self, branch: BranchId) -> Vec<(ChunkIndex, Configuration)> {
        self.chunks.get(&branch).map(|chunks| chunks.iter_unhealthy().collect()).unwrap_or_default()
    }
}
