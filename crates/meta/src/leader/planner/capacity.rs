//! Predicts whether missing replicas can be rebuilt on other nodes.
//!
//! Status output uses this so that it does not announce a rebuild that cannot happen. It applies the same
//! per-chunk test as the planner.

use crate::leader::planner::relocate::Placers;
use crate::leader::planner::{ChunkAssessment, DriveConditions};
use crate::leader::requests::nodes_and_zones;
use crate::leader::service::Service;
use crate::state::MetaState;
use proto::{BranchId, DriveId};
use std::collections::BTreeSet;

/// The demand for new replicas, and the part of it that cannot be met.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Capacity {
    /// The number of chunks that need a new replica.
    pub(crate) chunks: u32,
    /// The number of those chunks for which no other node has a usable drive.
    pub(crate) unplaceable: u32,
}

impl Capacity {
    /// Returns `plan`, the description of the rebuild, corrected for the chunks that cannot be placed.
    /// `instead` is the remedy to offer as an alternative to adding a node.
    pub(crate) fn describe(self, plan: String, instead: &str) -> String {
        match self {
            Capacity { unplaceable: 0, .. } => plan,
            Capacity { chunks, unplaceable } if unplaceable == chunks => {
                format!("no other node has capacity: add a node, or {instead}")
            }
            Capacity { chunks, unplaceable } => format!(
                "{plan}, but no other node has capacity for {unplaceable} of {}: add a node, or {instead}",
                crate::api::counted(chunks, "chunk")
            ),
        }
    }
}

impl Service {
    /// Assesses the given branches as if the `lost` drives were out. If `lost` is empty, assesses the
    /// replicas that are missing now.
    pub(crate) fn capacity_without(
        &self,
        state: &MetaState,
        conditions: &DriveConditions,
        lost: &BTreeSet<DriveId>,
        branches: &BTreeSet<BranchId>,
    ) -> Capacity {
        let out = conditions.out.union(lost).copied().collect();
        let without = DriveConditions { out, mass_failure: false, ..conditions.clone() };
        let mut placers = Placers::new(self.candidates(state, 1));
        let mut capacity = Capacity::default();
        for branch in branches {
            let (Some(row), Some(chunks)) = (state.branches().get(branch), state.chunks(*branch)) else {
                continue;
            };
            let (placer, without) = (placers.of(state, *branch), without.for_branch(state, *branch));
            let concerns = |p: &u32| match lost.is_empty() {
                true => chunks.page_unhealthy(*p) > 0,
                false => lost.iter().any(|d| chunks.page_has_drive(*p, *d)),
            };
            for (_, c) in (0..chunks.pages()).filter(concerns).flat_map(|p| chunks.page(p)) {
                let hit = lost.is_empty() || c.members.iter().any(|m| lost.contains(&m.location.drive));
                let assessment = ChunkAssessment::of(&c, row.class.copies, &without);
                if !hit || !assessment.missing || assessment.reassignment.is_some() {
                    continue;
                }
                capacity.chunks += 1;
                let (kept, _) = nodes_and_zones(state, &assessment.kept);
                capacity.unplaceable += u32::from(!placer.has_candidate(&kept, |d| c.member(d).is_none()));
            }
        }
        capacity
    }

    /// Assesses the loss of the given drives for all branches that they store.
    pub(crate) fn capacity_to_evacuate(
        &self,
        state: &MetaState,
        conditions: &DriveConditions,
        lost: &BTreeSet<DriveId>,
    ) -> Capacity {
        if lost.is_empty() {
            return Capacity::default();
        }
        let uses = lost.iter().filter_map(|d| state.index.uses.get(d));
        let branches: BTreeSet<BranchId> = uses.flat_map(|u| u.keys().copied()).collect();
        self.capacity_without(state, conditions, lost, &branches)
    }
}
