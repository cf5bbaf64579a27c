//! Finds the blocks that are bad on every in-sync replica, records them, and reports them as health errors.
//!
//! Only evidence changes the record. A drive that is down, or that has not read the recorded blocks since its mount,
//! neither adds a block nor removes one. See `docs/internals/consistency.md#lost-data`.

mod commands;

use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::recovery::verify::stores;
use crate::state::MetaState;
use crate::stored::DamageSet;
use errors::health_codes;
use proto::control::damage::{BadRun, DamageQuery};
use proto::control::{DriveStatus, WatchUpdate};
use proto::limits::BLOCK;
use proto::text::{abbreviate, count, format_size};
use proto::{BranchId, ChunkIndex, DriveId, Generation, Span, VolumeId};
use schema::v1::{Health, HealthCheck, ProblemSubject};
use std::collections::{BTreeMap, BTreeSet};

const CHECK_INTERVAL: Span = Span::secs(1);
/// The most runs that are recorded for one branch, which keeps its row near 16 KiB.
const RUNS_MAX: usize = 1024;

/// The unreadable blocks of one branch on each drive that has answered the current query.
type Evidence<'a> = BTreeMap<DriveId, &'a [BadRun]>;

impl Core {
    /// Sends the queries and updates the records. It needs no timer, because heartbeats bring all evidence.
    pub(crate) fn maintain_damage(&mut self, state: &MetaState) {
        if self.now < self.next_damage_check {
            return;
        }
        self.next_damage_check = self.now + CHECK_INTERVAL;
        let drives = Vec::from_iter(self.serving_drives(state));
        let mut queries = Vec::new();
        let mut changes = Vec::new();
        for branch in affected_branches(state, &drives) {
            let query = query(state, branch);
            let digest = query.digest();
            let mut evidence = Evidence::new();
            for status in &drives {
                let report = status.damage.get(&branch);
                if report.is_none() && !stores(state, status.drive, branch) {
                    continue;
                }
                if report.and_then(|report| report.answers) == digest {
                    evidence.insert(status.drive, report.map_or(&[], |report| &report.runs));
                } else if let Some(row) = state.drives().get(&status.drive) {
                    queries
                        .push((row.node, WatchUpdate::Damage { drive: status.drive, query: query.clone() }));
                }
            }
            let runs = lost_runs(state, branch, &evidence);
            // The configurations of a frozen branch may be outdated.
            if runs != state.lost_runs(branch) && !state.is_frozen(branch) {
                changes.push((branch, runs));
            }
        }
        for (node, update) in queries {
            self.notify(node, update);
        }
        for (branch, runs) in changes {
            self.propose_internal(ProposalKey::Damage(branch), DamageSet { branch, runs }.into());
        }
    }
}

/// Returns the branches that drives report, the branches with lost blocks, and the children of the latter.
fn affected_branches(state: &MetaState, drives: &[&DriveStatus]) -> BTreeSet<BranchId> {
    let mut branches = BTreeSet::from_iter(drives.iter().flat_map(|status| status.damage.keys().copied()));
    for &branch in state.damage().keys() {
        branches.insert(branch);
        let forks = state.index().forks.range((branch, Generation(0))..=(branch, Generation(u32::MAX)));
        branches.extend(forks.flat_map(|(_, children)| children));
    }
    branches
}

/// Asks about the branch's own lost blocks, and about those of the parent's view.
fn query(state: &MetaState, branch: BranchId) -> DamageQuery {
    let mut runs = state.lost_runs(branch).to_vec();
    runs.retain(|run| run.from != BadRun::INHERITED);
    if let Some(row) = state.branches().get(&branch)
        && let Some(parent) = row.parent_link()
    {
        let inherited = state.lost_runs(parent.branch).iter().filter(|run| run.is_in(parent.generation));
        runs.extend(inherited.map(|run| BadRun { from: BadRun::INHERITED, until: BadRun::CURRENT, ..*run }));
    }
    DamageQuery { branch, runs }
}

/// Returns the runs that the branch's record should contain.
fn lost_runs(state: &MetaState, branch: BranchId, evidence: &Evidence) -> Vec<BadRun> {
    let recorded = state.lost_runs(branch);
    let chunks =
        BTreeSet::from_iter(evidence.values().copied().flatten().chain(recorded).map(|run| run.chunk));
    let mut lost = Vec::new();
    for chunk in chunks {
        let Some(configuration) = state.chunks(branch).and_then(|chunks| chunks.get(chunk)) else { continue };
        // The record stands in for a replica without evidence.
        let replicas = configuration.in_sync().map(|member| {
            in_chunk(evidence.get(&member.location.drive).copied().unwrap_or(recorded), chunk).to_vec()
        });
        lost.extend(replicas.reduce(|left, right| intersection(&left, &right)).unwrap_or_default());
    }
    BadRun::truncate(&mut lost, RUNS_MAX);
    lost
}

fn in_chunk(sorted: &[BadRun], chunk: ChunkIndex) -> &[BadRun] {
    let rest = &sorted[sorted.partition_point(|run| run.chunk < chunk)..];
    &rest[..rest.partition_point(|run| run.chunk == chunk)]
}

/// Intersects two lists of runs of one chunk. `right` is sorted.
fn intersection(left: &[BadRun], right: &[BadRun]) -> Vec<BadRun> {
    let mut common = Vec::new();
    for run in left {
        // A failing drive reports thousands of runs, so only neighbours are compared.
        let lowest = run.blocks.first.saturating_sub(BadRun::BLOCKS_MAX);
        let end = run.blocks.first.saturating_add(run.blocks.count);
        let rest = &right[right.partition_point(|other| other.blocks.first < lowest)..];
        let near = rest.iter().take_while(|other| other.blocks.first < end);
        common.extend(near.filter_map(|other| run.overlap(other)));
    }
    common
}

/// Returns a check for each volume outside the trash that has lost data, or whose earlier states have.
pub(crate) fn checks(state: &MetaState) -> impl Iterator<Item = HealthCheck> {
    let volumes = BTreeSet::from_iter(state.damage().keys().map(|branch| state.branches()[branch].volume));
    volumes.into_iter().filter_map(|id| {
        let volume = state.volumes().get(&id)?;
        if state.is_damaged(volume.branch) {
            Some(volume_check(state, volume.branch, &volume.name))
        } else {
            snapshot_check(state, id, &volume.name)
        }
    })
}

fn volume_check(state: &MetaState, branch: BranchId, name: &str) -> HealthCheck {
    let damage = &state.damage()[&branch];
    let current = damage.runs.iter().filter(|run| run.is_current());
    let size = format_size(current.map(|run| u64::from(run.blocks.count) * BLOCK as u64).sum());
    let mut action =
        format!("overwrite the blocks, delete the volume, or restore it: blockctl volume recover {name}");
    if state.drives_of(branch).iter().any(|(drive, _)| state.drive_down(*drive)) {
        action = format!("start the nodes that are down, which may have a copy; otherwise {action}");
    }
    HealthCheck {
        health: Health::Err.into(),
        code: health_codes::VOLUME_DAMAGED.into(),
        subject: Some(ProblemSubject::of_volume(name)),
        text: format!("Volume {name} has lost data: at least {size} cannot be read from any replica"),
        since_ms: Some(damage.since_ms),
        action,
        ..Default::default()
    }
}

fn snapshot_check(state: &MetaState, volume: VolumeId, name: &str) -> Option<HealthCheck> {
    let snapshots =
        Vec::from_iter(state.snapshots_of(volume).filter(|(view, _)| state.is_view_damaged(*view)));
    let points = state.history(volume).filter(|(view, _)| state.is_view_damaged(*view)).count();
    let mut names = Vec::from_iter(snapshots.iter().map(|(_, row)| format!("{name}@{}", row.name)));
    let action = match names.first() {
        Some(first) => {
            format!("snapshots cannot be repaired, so delete each one: blockctl snapshot delete {first}")
        }
        None if points > 0 => "the volume itself is readable, and the points expire by themselves".to_owned(),
        None => return None,
    };
    names.extend((points > 0).then(|| count(points, "rewind point")));
    // A recovery leaves the damage in a safety snapshot or in the base of a backup, and must still end the error.
    let are_all_automatic = snapshots.iter().all(|(_, row)| !row.purpose().uses_quota());
    Some(HealthCheck {
        health: if are_all_automatic { Health::Warn } else { Health::Err }.into(),
        code: health_codes::SNAPSHOT_DAMAGED.into(),
        subject: Some(ProblemSubject::of_volume(name)),
        text: format!("Earlier states of volume {name} have lost data: {}", abbreviate(&names)),
        action,
        ..Default::default()
    })
}
