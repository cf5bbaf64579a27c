//! Turns the survey of a rescue into an outcome for each volume.
//!
//! A view *verifies* if, in each chunk of its branch and of the views that it inherits from, the chosen replica proves
//! that it has all writes of the view, and every block of the view can be read from some replica.

use crate::core::recovery::rescue::survey::{BranchSurvey, Survey};
use crate::state::MetaState;
use crate::stored::{ChosenReplicas, RescueStart, Snapshot, SnapshotState, ViewId};
use proto::checksum::xxh3;
use proto::control::StoredReplica;
use proto::control::rescue::UnreadableBlocks;
use proto::limits::BLOCK;
use proto::{BranchId, DriveId, Generation, MountId, NodeId, Version, VolumeId};
use schema::v1::{self, RescueOutcome, SnapshotPurpose};
use std::collections::{BTreeMap, BTreeSet};

/// Stands for the head among the generations of views.
const HEAD: Generation = Generation(u32::MAX);

/// The findings about all chunks of a branch together.
#[derive(Debug)]
struct Summary {
    /// Every chunk has a replica to go on with.
    is_available: bool,
    /// The chosen replicas have every write of the snapshots up to this generation.
    proven_through: Generation,
    /// They have every write up to the newest one that any replica knows of, so the head is a state that the volume had.
    is_current: bool,
    /// Replicas differ although their watermarks agree, so those prove nothing about any view.
    is_undecided: bool,
    unreadable: Vec<UnreadableBlocks>,
    set_aside: u64,
    /// When the oldest of the chosen stale replicas became stale.
    stale_since_ms: Option<u64>,
    absent: BTreeSet<NodeId>,
}

impl Summary {
    fn of(state: &MetaState, branch: BranchId, findings: &BranchSurvey) -> Summary {
        let choices =
            || findings.chunks.iter().filter_map(|(chunk, survey)| Some((*chunk, survey.choice()?)));
        let newest = choices().map(|(_, choice)| choice.newest).max().unwrap_or(Version::ZERO);
        let is_current = choices().all(|(_, choice)| {
            choice.winner.in_sync() && choice.complete_up_to.is_none_or(|version| newest <= version)
        });
        let stale_since = choices()
            .filter_map(|(chunk, choice)| state.staleness_of(branch, chunk, &choice.winner)?.since_ms);

        // Any other branch is in use, and has been compared or will be.
        let proven = choices().map(|(_, choice)| choice.proven_through).min().filter(|_| findings.is_subject);
        Summary {
            is_available: choices().count() == findings.chunks.len(),
            proven_through: proven.unwrap_or(HEAD),
            is_current: (is_current && !state.has_mixed_head(branch)) || !findings.is_subject,
            is_undecided: state.is_undecided(branch),
            unreadable: choices().flat_map(|(_, choice)| choice.trial.unreadable.iter().copied()).collect(),
            set_aside: findings.chunks.values().map(|chunk| chunk.set_aside() as u64).sum(),
            stale_since_ms: stale_since.min(),
            absent: findings
                .chunks
                .values()
                .flat_map(|chunk| &chunk.absent)
                .map(|location| location.node)
                .collect(),
        }
    }
}

/// The new branch in which a volume goes on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Switch {
    /// The view that it starts from, or `None` for the snapshot of the surviving head.
    pub point: Option<ViewId>,
    /// Whether the surviving head verifies.
    pub is_head_verified: bool,
}

/// The work on one branch.
#[derive(Debug)]
pub(super) struct BranchPlan {
    pub branch: BranchId,
    pub choices: Vec<ChosenReplicas>,
    /// `None` unless it is the branch of a volume that a guest can use.
    pub switch: Option<Switch>,
}

/// Everything that a rescue does.
#[derive(Debug, Default)]
pub(super) struct RescuePlan {
    /// The plan as the administrator sees it.
    pub shown: v1::RescuePlan,
    pub branches: Vec<BranchPlan>,
    /// The damaged drives with their paused mounts.
    pub damaged: Vec<(DriveId, MountId)>,
    /// The chosen replicas with bad blocks that others can supply.
    pub repairs: BTreeSet<(DriveId, StoredReplica)>,
    /// The branches that cannot be rescued yet, and must not use their damaged drives meanwhile.
    postponed: Vec<BranchId>,
    incomplete: Vec<ViewId>,
    disproved: BTreeSet<DriveId>,
    inconsistent: Vec<VolumeId>,
    mixed: Vec<BranchId>,
}

/// Answers questions about views.
struct Views<'a> {
    state: &'a MetaState,
    summaries: BTreeMap<BranchId, Summary>,
}

impl Views<'_> {
    /// Returns a view and those that it inherits from, as far as they were surveyed.
    fn levels(
        &self,
        branch: BranchId,
        generation: Generation,
    ) -> impl Iterator<Item = (&Summary, Generation)> {
        let below = self.state.levels_below(branch).into_iter().map(|level| (level.branch, level.generation));
        let all = [(branch, generation)].into_iter().chain(below);
        all.filter_map(|(branch, generation)| Some((self.summaries.get(&branch)?, generation)))
    }

    fn is_available(&self, branch: BranchId) -> bool {
        self.levels(branch, HEAD).all(|(summary, _)| summary.is_available)
    }

    /// Returns an upper bound for the unreadable blocks of a view. A clone may have overwritten those of its parent.
    fn unreadable(&self, branch: BranchId, generation: Generation) -> u64 {
        let of_level = |(summary, generation): (&Summary, Generation)| {
            summary
                .unreadable
                .iter()
                .filter(|blocks| blocks.are_in(generation))
                .map(|blocks| blocks.count)
                .sum::<u64>()
        };
        self.levels(branch, generation).map(of_level).sum()
    }

    fn verifies(&self, branch: BranchId, generation: Generation) -> bool {
        let is_complete = |(summary, generation): (&Summary, Generation)| {
            let is_proven =
                if generation == HEAD { summary.is_current } else { generation <= summary.proven_through };
            is_proven && !summary.is_undecided
        };
        self.levels(branch, generation).all(is_complete) && self.unreadable(branch, generation) == 0
    }

    /// Returns the newest snapshot or minute that verifies, among those from which the branch descends.
    fn newest_point(&self, branch: BranchId) -> Option<(ViewId, &Snapshot)> {
        let state = self.state;
        let volume = state.branches()[&branch].volume;
        let below = state.levels_below(branch).into_iter().map(|level| (level.branch, level.generation));
        let lineage = [(branch, HEAD)].into_iter().chain(below);
        let oldest_first = |(branch, last)| {
            Vec::from_iter(state.snapshots().range((branch, Generation(0))..=(branch, last)))
        };
        let snapshots = lineage.flat_map(|level| oldest_first(level).into_iter().rev());

        // An earlier rescue or `accept-stale` may have found that a snapshot lacks writes. Its replicas now look complete.
        let is_point = |row: &Snapshot| {
            let is_usable =
                row.rewind.is_some() || (!row.is_hidden() && row.purpose() != SnapshotPurpose::Incomplete);
            is_usable
                && row.volume == volume
                && row.state() == SnapshotState::Sealed
                && !row.name.contains(".incomplete")
        };
        let mut points = snapshots.filter(|(key, row)| is_point(row) && self.verifies(key.0, key.1));
        points.next().map(|(key, row)| (ViewId::from(*key), row))
    }
}

impl RescuePlan {
    /// Returns `None` until the survey is complete. With `prefers_head`, no volume returns to a snapshot or a minute.
    pub fn new(state: &MetaState, survey: &Survey, prefers_head: bool) -> Option<RescuePlan> {
        // A branch or a drive may have been removed since the survey's last pass.
        let is_known = survey.branches.keys().all(|branch| state.branches().contains_key(branch))
            && survey.damaged().all(|(drive, _)| state.drives().contains_key(&drive));
        if !survey.is_ready() || !is_known {
            return None;
        }
        let read = survey.branches.iter().filter(|(_, findings)| findings.is_read);
        let summaries = read.map(|(&branch, findings)| (branch, Summary::of(state, branch, findings)));
        let views = Views { state, summaries: summaries.collect() };

        let mut plan = RescuePlan { damaged: survey.damaged().collect(), ..RescuePlan::default() };
        let mut volumes = BTreeMap::new();
        for (&branch, findings) in survey.branches.iter().filter(|(_, findings)| findings.is_subject) {
            plan.add_branch(&views, branch, findings, &mut volumes);
        }
        plan.add_incomplete_views(state, &mut volumes);
        for (&volume, shown) in &mut volumes {
            plan.choose_outcome(&views, volume, prefers_head, shown);
        }

        let drives = BTreeSet::from_iter(plan.blamed_drives().map(|drive| state.whole_drive(drive)));
        let describe = |drive: DriveId| {
            Some(v1::RescuedDrive {
                drive: drive.0,
                node_name: state.node_name(state.drives().get(&drive)?.node),
            })
        };
        plan.shown.drives = drives.iter().copied().filter_map(describe).collect();
        let unchecked = unchecked_volumes(state, &drives, &volumes);
        plan.shown.volumes = volumes.into_values().collect();
        plan.shown.volumes.sort_by(|left, right| left.name.cmp(&right.name));
        plan.shown.ready = true;
        plan.shown.fingerprint = plan.fingerprint();

        // The rescue does nothing to these, so a change of the list must not invalidate a confirmation.
        plan.shown.unchecked_volumes = unchecked;
        Some(plan)
    }

    /// Adds the work on a branch that needs the rescue, and its share of its volume's figures.
    fn add_branch(
        &mut self,
        views: &Views,
        branch: BranchId,
        findings: &BranchSurvey,
        volumes: &mut BTreeMap<VolumeId, v1::RescuedVolume>,
    ) {
        let state = views.state;
        let summary = &views.summaries[&branch];
        let shown = entry_of(state, volumes, branch);
        shown.absent_nodes.extend(summary.absent.iter().map(|node| state.node_name(*node)));
        shown.absent_nodes.sort();
        shown.absent_nodes.dedup();

        if !views.is_available(branch) {
            // Once the missing host is back, an ordinary recovery might serve a damaged drive's old data as current.
            if state
                .drives_of(branch)
                .iter()
                .any(|(drive, _)| self.damaged.iter().any(|(damaged, _)| damaged == drive))
            {
                self.postponed.push(branch);
            }
            return;
        }
        shown.copies_set_aside += summary.set_aside;
        shown.stale_since_ms = shown.stale_since_ms.into_iter().chain(summary.stale_since_ms).min();

        let mut choices = Vec::new();
        for (&chunk, choice) in
            findings.chunks.iter().filter_map(|(chunk, survey)| Some((chunk, survey.choice()?)))
        {
            let winner = choice.winner.location;
            choices.push(ChosenReplicas {
                chunk,
                winner: winner.incarnation,
                staying: choice.staying.clone(),
            });
            self.disproved.extend(&choice.disproved);
            if choice.trial.needs_repair {
                self.repairs
                    .insert((winner.drive, StoredReplica { branch, chunk, incarnation: winner.incarnation }));
            }
        }
        self.branches.push(BranchPlan { branch, choices, switch: None });
        if !summary.is_current {
            self.mixed.push(branch);
        }
        if summary.proven_through < HEAD {
            self.incomplete.push(ViewId { branch, generation: Generation(summary.proven_through.0 + 1) });
        }
    }

    /// Lists the snapshots that may lack writes. That adds the clones which inherit from them, even if they are in use.
    fn add_incomplete_views(&self, state: &MetaState, volumes: &mut BTreeMap<VolumeId, v1::RescuedVolume>) {
        for (branch, from) in state.affected_branches(&self.incomplete) {
            let names = state.snapshots_from(branch, from).map(|key| state.snapshots()[&key].name.clone());
            entry_of(state, volumes, branch).incomplete_snapshots.extend(names);
        }
    }

    /// Decides with which contents a volume goes on.
    fn choose_outcome(
        &mut self,
        views: &Views,
        volume: VolumeId,
        prefers_head: bool,
        shown: &mut v1::RescuedVolume,
    ) {
        let state = views.state;
        let Some(branch) = state.any_volume(volume).map(|row| row.branch) else { return };
        if !views.is_available(branch) {
            shown.set_outcome(RescueOutcome::Unavailable);
            return;
        }

        // A job owns the contents of a held volume, and no guest uses a volume in the trash. Both keep their branch.
        let may_switch = state.is_live(branch) && state.hold(volume).is_none();
        let work = self.branches.iter_mut().find(|work| work.branch == branch && may_switch);
        let is_head_verified = views.verifies(branch, HEAD);
        let point = if work.is_none() || is_head_verified || prefers_head {
            None
        } else {
            views.newest_point(branch)
        };
        if let Some(work) = work {
            work.switch = Some(Switch { point: point.map(|(view, _)| view), is_head_verified });
        }

        if let Some((_, row)) = point {
            shown.set_outcome(if row.rewind.is_some() {
                RescueOutcome::Minute
            } else {
                RescueOutcome::Snapshot
            });
            shown.point = if row.rewind.is_some() { String::new() } else { row.name.clone() };
            shown.point_ms = Some(row.created_ms);
        } else if !is_head_verified {
            shown.set_outcome(RescueOutcome::SurvivingBlocks);
            shown.unreadable_bytes = views.unreadable(branch, HEAD) * BLOCK as u64;
            self.inconsistent.push(volume);
        }
    }

    fn blamed_drives(&self) -> impl Iterator<Item = DriveId> {
        self.damaged.iter().map(|(drive, _)| *drive).chain(self.disproved.iter().copied())
    }

    /// Hashes what is shown, and the replicas and mounts behind it.
    fn fingerprint(&self) -> u64 {
        let mut hash = xxh3(0, &prost::Message::encode_to_vec(&self.shown));
        for choice in self.branches.iter().flat_map(|work| &work.choices) {
            hash = xxh3(hash, &prost::Message::encode_to_vec(choice));
        }
        self.damaged.iter().fold(hash, |hash, (_, mount)| xxh3(hash, &mount.0.to_le_bytes()))
    }

    /// Returns the command that starts the job.
    pub fn start_command(&self, reason: String) -> RescueStart {
        RescueStart {
            fingerprint: self.shown.fingerprint,
            reason,
            branches: self
                .branches
                .iter()
                .map(|work| work.branch)
                .chain(self.postponed.iter().copied())
                .collect(),
            incomplete: self.incomplete.clone(),
            drives: self.blamed_drives().collect(),
            inconsistent: self.inconsistent.clone(),
            mixed: self.mixed.clone(),
        }
    }
}

/// Returns the entry of a branch's volume, which begins with nothing lost.
fn entry_of<'a>(
    state: &MetaState,
    volumes: &'a mut BTreeMap<VolumeId, v1::RescuedVolume>,
    branch: BranchId,
) -> &'a mut v1::RescuedVolume {
    let volume = state.branches()[&branch].volume;
    volumes.entry(volume).or_insert_with(|| v1::RescuedVolume {
        name: state.branch_name(state.any_volume(volume).map_or(branch, |row| row.branch)),
        outcome: RescueOutcome::Current.into(),
        ..v1::RescuedVolume::default()
    })
}

/// Returns the sorted names of the volumes that are not `rescued`, but have a replica on one of the whole `drives` or on
/// another that has lost flushed data.
fn unchecked_volumes(
    state: &MetaState,
    drives: &BTreeSet<DriveId>,
    rescued: &BTreeMap<VolumeId, v1::RescuedVolume>,
) -> Vec<String> {
    let mut names = Vec::new();
    for (volume, row) in state.volumes().iter() {
        let is_blamed =
            |drive: DriveId| drives.contains(&state.whole_drive(drive)) || state.has_lost_flushes(drive);
        let is_exposed = state.drives_of(row.branch).iter().any(|(drive, _)| is_blamed(*drive));
        if is_exposed && !rescued.contains_key(volume) {
            names.push(row.name.clone());
        }
    }
    names.sort();
    names
}
