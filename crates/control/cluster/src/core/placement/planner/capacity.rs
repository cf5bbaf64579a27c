//! Predicts whether missing replicas can be rebuilt on other nodes.
//!
//! Status output uses this so that it does not announce a rebuild that cannot happen. It applies the same
//! test as the planner, which makes the rebuilds, but only once for all chunks with the same *layout* (drives
//! and replica states) and *placement* (the pool and zones that their volume may use). A drive is *out* if
//! its replicas must be rebuilt elsewhere, and a *branch* is one line of a volume's history.

use crate::core::branches::chunks::is_healthy;
use crate::core::calls::lookup::nodes_and_zones;
use crate::core::leader::Core;
use crate::core::placement::candidates::Presence;
use crate::core::placement::planner::relocate::{Placers, Relocation};
use crate::core::placement::planner::{ChunkAssessment, DriveConditions};
use crate::core::placement::pools::rules::Placements;
use crate::state::MetaState;
use proto::{BranchId, DriveId, Member, MemberState};
use schema::rows::Fill;
use std::collections::{BTreeMap, BTreeSet};

/// The demand for new replicas, and the part of it that cannot be met.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Capacity {
    /// The number of chunks that need a new replica.
    pub(crate) chunks: u32,
    /// The number of those chunks for which no other node has a usable drive.
    pub(crate) unplaceable: u32,
    /// The branch of one such chunk, and the reason.
    pub(crate) example: Option<(BranchId, Obstacle)>,
}

/// The reason why a chunk cannot get a new replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Obstacle {
    /// The other nodes have a replica already, are down, or are outside the volume's pool or zones.
    NoHost,
    /// A node could take the replica if its drives had space.
    NoSpace,
}

impl Obstacle {
    /// Returns the obstacle as a clause.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Obstacle::NoHost => "each copy needs its own host, and no suitable host is left",
            Obstacle::NoSpace => "the drives of the other hosts have too little space",
        }
    }

    /// Returns the action that removes the obstacle.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Obstacle::NoHost => "add a host",
            Obstacle::NoSpace => "free space or add a drive",
        }
    }
}

impl Capacity {
    /// Returns `rebuild`, the description of the rebuild, corrected for the chunks that cannot be placed.
    pub(crate) fn correct(self, rebuild: String) -> String {
        let Some((_, obstacle)) = self.example else { return rebuild };
        if self.unplaceable == self.chunks {
            return format!("its copies are not rebuilt, because {}", obstacle.describe());
        }
        format!("{rebuild}, but not all of them, because {}", obstacle.describe())
    }

    /// Like [`Capacity::correct`], and adds the remedies if capacity is lacking. `instead` is the alternative
    /// to removing the obstacle.
    pub(crate) fn describe(self, rebuild: String, instead: &str) -> String {
        let Some((_, obstacle)) = self.example else { return rebuild };
        if self.unplaceable == self.chunks {
            return format!("{instead}, or {}: {}", obstacle.remedy(), obstacle.describe());
        }
        format!("{}: {instead}, or {}", self.correct(rebuild), obstacle.remedy())
    }
}

/// The branches to assess.
#[derive(Clone, Copy)]
pub(crate) enum Branches<'a> {
    One(BranchId),
    All(&'a Placements),
}

impl Core {
    /// Assesses the branches as if the `lost` drives were out. If `lost` is empty,
    /// assesses the replicas that are missing now.
    pub(crate) fn capacity_without(
        &self,
        state: &MetaState,
        conditions: &DriveConditions,
        lost: &BTreeSet<DriveId>,
        assessed: Branches,
    ) -> Capacity {
        self.capacity_on(state, conditions, lost, assessed, &[Presence::Up])
    }

    /// Like [`Core::capacity_without`], with new replicas on the drives that have one of these `presences`.
    fn capacity_on(
        &self,
        state: &MetaState,
        conditions: &DriveConditions,
        lost: &BTreeSet<DriveId>,
        assessed: Branches,
        presences: &[Presence],
    ) -> Capacity {
        let out = conditions.out.union(lost).copied().collect();
        let without = DriveConditions { out, mass_failure: false, ..conditions.clone() };
        let placers_for = |includes_full: bool| {
            let of = |presence: &Presence| self.drives_with_space_or(state, 1, *presence, |_| includes_full);
            let candidates = presences.iter().flat_map(of);
            Placers::new(candidates.filter(|candidate| !lost.contains(&candidate.drive)).collect())
        };
        let mut placers = placers_for(false);

        let mut capacity = Capacity::default();
        for (layout, branches) in state.index().layouts.iter() {
            let is_affected = if lost.is_empty() {
                !is_healthy(&layout.example(), layout.copies)
            } else {
                layout.drives().any(|drive| lost.contains(&drive))
            };
            if !is_affected {
                continue;
            }

            let config = layout.example();
            let groups = match assessed {
                Branches::One(branch) => {
                    Vec::from_iter(branches.iter().copied().find(|(id, _)| *id == branch))
                }
                Branches::All(placements) => group_alike(state, placements, branches),
            };
            for (branch, chunks) in groups {
                let assessment =
                    ChunkAssessment::of(&config, layout.copies, &without.for_branch(state, branch));
                // A chunk needs no new drive if it can keep a replica that was about to leave.
                if !assessment.missing || assessment.reassignment.is_some() {
                    continue;
                }
                capacity.chunks = capacity.chunks.saturating_add(chunks);
                let (kept, _) = nodes_and_zones(state, &assessment.kept);
                let has_candidate = |placers: &mut Placers| {
                    placers.of(state, branch).has_candidate(&kept, |drive| config.member(drive).is_none())
                };
                if has_candidate(&mut placers) {
                    continue;
                }

                capacity.unplaceable = capacity.unplaceable.saturating_add(chunks);
                if capacity.example.is_none() {
                    // A full drive that has begun to receive the chunk is a member, and so is no candidate.
                    let is_stuck = |member: &Member| {
                        let fill = state.drives().get(&member.location.drive).and_then(|row| row.fill);
                        member.state == MemberState::Stale
                            && fill.is_some_and(|fill| fill.level() == Fill::Full)
                    };
                    let lacks_space =
                        config.members.iter().any(is_stuck) || has_candidate(&mut placers_for(true));
                    let obstacle = if lacks_space { Obstacle::NoSpace } else { Obstacle::NoHost };
                    capacity.example = Some((branch, obstacle));
                }
            }
        }
        capacity
    }

    /// Returns a branch that would keep a drain of `drives` from finishing, and the reason.
    ///
    /// A drive that is down counts as a destination, because the drain goes on when it returns.
    pub(crate) fn drain_obstacle(
        &self,
        state: &MetaState,
        drives: &BTreeSet<DriveId>,
    ) -> Option<(BranchId, Obstacle)> {
        if drives.is_empty() {
            return None;
        }
        let branches = Branches::All(&Placements::of(state));
        let conditions = self.conditions(state);
        let obstacle_of = |leaving: &BTreeSet<DriveId>| {
            if leaving.is_empty() {
                return None;
            }
            let capacity =
                self.capacity_on(state, &conditions, leaving, branches, &[Presence::Up, Presence::Down]);
            capacity.example.or_else(|| Some((self.branch_without_room(state, leaving)?, Obstacle::NoSpace)))
        };

        // These drives may be the only destination of a drain that is running. One that is stuck already does not count.
        let out_of_service = state.drives().iter().filter(|(_, row)| !state.is_in_service(row));
        let mut leaving = BTreeSet::from_iter(out_of_service.map(|(drive, _)| *drive));
        if obstacle_of(&leaving).is_some() {
            leaving.clear();
        }
        leaving.extend(drives);
        obstacle_of(&leaving)
    }

    /// Returns a branch on the `leaving` drives if their data exceeds the free space of all other drives in their pool.
    fn branch_without_room(&self, state: &MetaState, leaving: &BTreeSet<DriveId>) -> Option<BranchId> {
        let mut shortage: BTreeMap<&str, i128> = BTreeMap::new();
        for (id, row) in state.drives() {
            let (capacity, used) = self.space(state, *id);
            let sum = shortage.entry(state.pool_of(*id)).or_default();
            if leaving.contains(id) {
                *sum += i128::from(used);
            } else if state.is_in_service(row) {
                *sum -= i128::from((capacity / 100 * state.settings().full_percent).saturating_sub(used));
            }
        }

        let mut crowded = leaving.iter().filter(|drive| shortage[state.pool_of(**drive)] > 0);
        crowded.find_map(|drive| state.index().uses.get(drive)?.keys().next().copied())
    }

    /// Assesses the loss of the given drives for all branches that they store.
    pub(crate) fn capacity_to_evacuate(
        &self,
        state: &MetaState,
        conditions: &DriveConditions,
        lost: &BTreeSet<DriveId>,
        placements: &Placements,
    ) -> Capacity {
        if lost.is_empty() {
            return Capacity::default();
        }
        self.capacity_without(state, conditions, lost, Branches::All(placements))
    }
}

/// Sums the chunks of the branches that the planner treats alike. Returns one branch of each group with the sum.
fn group_alike(
    state: &MetaState,
    placements: &Placements,
    chunks: &[(BranchId, u32)],
) -> Vec<(BranchId, u32)> {
    let may_relocate = state.has_placements() && !state.index().moves.is_empty();
    let mut groups = BTreeMap::new();
    for &(branch, count) in chunks {
        let is_relocating = may_relocate && Relocation::of(state, branch).is_some();
        let key = (placements.number(branch), is_relocating.then_some(branch));
        let (_, sum) = groups.entry(key).or_insert((branch, 0_u32));
        *sum = sum.saturating_add(count);
    }
    groups.into_values().collect()
}
