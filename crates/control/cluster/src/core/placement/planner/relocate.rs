//! Applies placements in the leader's planner, and chooses the moves of the jobs that bring replicas to where
//! they belong.
//!
//! A volume's *placement* names its pool of drives and its zones, and may demand one copy per zone. A replica
//! that violates it is *misplaced*. Two jobs *relocate* such replicas: the move of a volume, and the job that
//! *clears* drives after they have changed pools. A [`Placer`] chooses drives for new replicas, and a
//! *branch* is one line of a volume's history.
//!
//! A chunk moves one replica at a time, and only while it is healthy. As in balancing, the new replica is
//! resynced before the branch's *session* (its only writer) removes the old one, and the planner completes or
//! undoes a move that has started. A replica that has to move anyway is not waited for if its drive is down.
//! That drive counts as *out* for the branch, so the replica is rebuilt at its destination.

use crate::core::branches::chunks::is_healthy;
use crate::core::calls::ids::ProposalKey;
use crate::core::calls::lookup::nodes_and_zones;
use crate::core::leader::Core;
use crate::core::placement::planner::placement::{Candidate, Placer};
use crate::core::placement::planner::{DriveConditions, ITEMS_MAX, RESYNCING_MAX};
use crate::state::MetaState;
use crate::stored::move_job::MoveKind;
use crate::stored::{Place, PlaceItem};
use proto::text::count as counted;
use proto::{BranchId, Configuration, DriveId, Member, MemberState};
use schema::rows::Placement;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Returns a placer for those of the candidates that the placement allows.
pub(crate) fn placer_in(state: &MetaState, placement: &Placement, mut candidates: Vec<Candidate>) -> Placer {
    candidates.retain(|candidate| state.allows(placement, candidate.drive));
    let placer = Placer::new(candidates);
    if !placement.has_copy_per_zone() {
        return placer;
    }
    placer.with_strict_zones(state.nodes().iter().map(|(id, node)| (*id, node.zone.clone())).collect())
}

/// One placer for each placement, created on demand.
pub(crate) struct Placers {
    candidates: Vec<Candidate>,
    all: BTreeMap<Placement, Placer>,
}

impl Placers {
    pub(crate) fn new(candidates: Vec<Candidate>) -> Placers {
        Placers { candidates, all: BTreeMap::new() }
    }

    /// Returns the placer for the branch's placement, set to avoid the drives that are too slow for the
    /// branch.
    pub(crate) fn of(&mut self, state: &MetaState, branch: BranchId) -> &mut Placer {
        let entry = self.all.entry(state.branch_placement(branch));
        let placer =
            entry.or_insert_with_key(|placement| placer_in(state, placement, self.candidates.clone()));
        placer.set_branch(branch, state.avoided_drives(branch));
        placer
    }
}

impl DriveConditions {
    /// Adapts the conditions to the placement of one branch.
    pub(crate) fn for_branch(&self, state: &MetaState, branch: BranchId) -> Cow<'_, DriveConditions> {
        let mut conditions = Cow::Borrowed(self);
        if !state.has_placements() {
            return conditions;
        }
        let placement = state.branch_placement(branch);
        let relocation = Relocation::of(state, branch);
        for (drive, _) in state.drives_of(branch) {
            if state.allows(&placement, drive) {
                if placement.has_copy_per_zone() {
                    conditions.to_mut().zones.insert(drive, state.zone_of(drive).to_owned());
                }
            } else if self.down.contains(&drive)
                && !self.mass_failure
                && relocation.as_ref().is_some_and(|relocation| relocation.covers(drive))
            {
                conditions.to_mut().out.insert(drive);
            }
        }
        conditions
    }

    /// Returns whether two drives are in one zone, and the branch may have only one copy there.
    pub(super) fn share_zone(&self, a: DriveId, b: DriveId) -> bool {
        self.zones.get(&a).is_some_and(|zone| self.zones.get(&b) == Some(zone))
    }

    /// Returns whether the chunk has extra members, and the zone of this one has a better one. That happens when a
    /// replica returns after its replacement was placed. The two must not displace the copy in another zone.
    pub(super) fn is_duplicate(&self, config: &Configuration, copies: usize, member: &Member) -> bool {
        let stays = |m: &Member| m.state != MemberState::Leaving && !self.out.contains(&m.location.drive);
        let rank = |m: &Member| (!m.in_sync(), self.down.contains(&m.location.drive), m.location.incarnation);
        let is_better = |other: &Member| {
            self.share_zone(other.location.drive, member.location.drive)
                && stays(other)
                && rank(other) < rank(member)
        };
        config.members.len() > copies && stays(member) && config.members.iter().any(is_better)
    }
}

/// A branch of which a running job has to move replicas.
pub(crate) struct Relocation<'a> {
    state: &'a MetaState,
    branch: BranchId,
    placement: Placement,
    /// All misplaced replicas move, and not just those on drives that have changed pools.
    whole_volume: bool,
}

impl<'a> Relocation<'a> {
    /// Returns `None` if no job relocates replicas of the branch.
    pub(crate) fn of(state: &'a MetaState, branch: BranchId) -> Option<Relocation<'a>> {
        let volume = state.branches().get(&branch)?.volume;
        let whole_volume = state.volume_move(volume).is_some();
        let is_clearing = || {
            let holds = |drive| state.branches_on(drive).is_some_and(|uses| uses.contains_key(&branch));
            state.running_move(MoveKind::PoolChange(())).is_some() && state.clearing_drives().any(holds)
        };
        if !whole_volume && !is_clearing() {
            return None;
        }
        Some(Relocation { state, branch, placement: state.placement(volume), whole_volume })
    }

    /// Returns whether the job moves a misplaced replica on this drive.
    fn covers(&self, drive: DriveId) -> bool {
        self.whole_volume || self.state.is_clearing(drive)
    }

    /// Chooses up to `max` moves that can start now.
    pub(crate) fn choose(&self, placer: &mut Placer, max: usize) -> Vec<PlaceItem> {
        let state = self.state;
        let row = &self.state.branches()[&self.branch];
        let Some(chunks) = state.chunks(self.branch) else { return Vec::new() };
        let copies = row.class.copies();
        let run = placer.run(row.geometry.chunk_bytes());

        let moving_members = |config: &Configuration| {
            let mut moving = state.misplaced_members(&self.placement, config);
            moving.retain(|drive| self.covers(*drive));
            moving
        };
        let can_move = |config: &Configuration| {
            is_healthy(config, copies)
                && !moving_members(config).is_empty()
                && !config.members.iter().any(|member| state.drive_down(member.location.drive))
        };

        let mut items: Vec<PlaceItem> = Vec::new();
        // The run of adjacent chunks to which the last item belongs, and the drives that its chunk occupied.
        let mut previous: Option<(usize, Vec<DriveId>)> = None;
        for (chunk, config) in chunks.matching(can_move) {
            if items.len() >= max {
                break;
            }
            let occupied = state.drives_with_replica(self.branch, chunk, &config);
            let moving = moving_members(&config);

            // Adjacent chunks that share their drives keep doing so, as in a new volume.
            let group = (chunk.0 as usize / run, occupied);
            if previous.as_ref() == Some(&group)
                && let Some(&last) = items.last()
            {
                placer.add_load(last.drive);
                items.push(PlaceItem { chunk, from: config.number, ..last });
                continue;
            }

            let (_, occupied) = &group;
            let members = config.members.iter().map(|member| member.location.drive);
            let kept = Vec::from_iter(members.filter(|drive| !moving.contains(drive)));
            let (nodes, zones) = nodes_and_zones(state, &kept);
            let Some(drive) = placer.place_towards_copyset(copies, &nodes, &zones, occupied) else {
                continue;
            };

            // Replacing the replica on the same node, or else in the same zone, keeps the copies apart meanwhile.
            let node = |drive: DriveId| state.drives()[&drive].node;
            let distance =
                |old: &DriveId| (node(*old) != node(drive), state.zone_of(*old) != state.zone_of(drive));
            let replaces = moving.into_iter().min_by_key(distance);
            items.push(PlaceItem { chunk, from: config.number, drive, replaces });
            previous = Some(group);
        }
        items
    }

    /// Returns whether at least one move could start now.
    pub(crate) fn can_proceed(&self, placer: &Placer) -> bool {
        !self.choose(&mut placer.clone(), 1).is_empty()
    }
}

impl Core {
    /// Returns the drives on which a move takes no space from guests or from other jobs.
    fn move_targets(&self, state: &MetaState) -> Vec<Candidate> {
        let mut candidates = self.candidates(state, 1);
        candidates.retain(|candidate| self.ungranted(state, candidate.drive) > 0);
        candidates
    }

    /// Proposes the next moves of the branch, if a job has any. The branch must have a session.
    pub(super) fn propose_relocations(&mut self, state: &MetaState, branch: BranchId, placer: &mut Placer) {
        let Some(relocation) = Relocation::of(state, branch) else { return };
        let busy = state.chunks(branch).map_or(0, |chunks| chunks.unhealthy() as usize);

        // The planner's placer also offers the drives above the ceiling for jobs, because a rebuild may use them.
        let is_tight = state.drives().keys().any(|drive| self.ungranted(state, *drive) == 0);
        let mut narrower =
            is_tight.then(|| placer_in(state, &relocation.placement, self.move_targets(state)));
        let placer = narrower.as_mut().unwrap_or(placer);
        placer.set_branch(branch, state.avoided_drives(branch));

        let items = relocation.choose(placer, RESYNCING_MAX.saturating_sub(busy).min(ITEMS_MAX));
        if !items.is_empty() {
            let epoch = state.branches()[&branch].epoch;
            self.propose_internal(ProposalKey::Branch(branch), Place { branch, epoch, items }.into());
        }
    }

    /// Describes what keeps a volume's move or a pool change from starting further moves, if anything does.
    pub(super) fn relocation_problem(&self, state: &MetaState, kind: MoveKind) -> Option<String> {
        let mut placers = Placers::new(self.move_targets(state));
        let mut problem = None;
        for branch in state.relocating_branches(kind) {
            let Some(relocation) = Relocation::of(state, branch) else { continue };
            if relocation.can_proceed(placers.of(state, branch)) {
                return None;
            }
            let drives = state.drives_of(branch);
            let down = drives.iter().filter(|(drive, _)| state.drive_down(*drive)).count();
            let is_waiting =
                |c: Configuration| !state.misplaced_members(&relocation.placement, &c).is_empty();
            if down > 0 {
                let name = state.branch_name(branch);
                problem = Some(format!(
                    "waiting for {} of volume {name} to return or be rebuilt",
                    counted(down, "drive")
                ));
            } else if !state.index().unhealthy.contains(&branch)
                && state.index().layouts.examples(branch).any(is_waiting)
            {
                problem = Some(format!(
                    "{} has no usable drive for the remaining copies: start its hosts, add drives, or cancel the job",
                    relocation.placement
                ));
            }
        }
        problem
    }
}
