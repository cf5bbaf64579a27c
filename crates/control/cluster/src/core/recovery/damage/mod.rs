//! Finds the blocks that are bad on every in-sync replica, and records them. The leader does this once a
//! second.
//!
//! Heartbeats list the bad blocks that each drive has found in each *branch* (one line of a volume's
//! history). A *run* names adjacent blocks exactly. A *region* only encloses the bad blocks of a chunk that
//! has too many to list. A clone also *inherits* the losses in the snapshot of its parent from which it
//! reads.
//!
//! A drive forgets its bad blocks when it stops. The leader therefore sends the record back as a *query*, and
//! takes a drive's list as *evidence* only when the drive has read those blocks. Only evidence changes the
//! record: a drive that is down, or that has not answered the query, neither adds a block nor removes one.
//! See `docs/internals/consistency.md#lost-data`.

mod commands;

use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::recovery::verify::stores;
use crate::state::MetaState;
use crate::stored::DamageSet;
use proto::control::damage::{BadRun, DamageQuery};
use proto::control::{DriveStatus, WatchUpdate};
use proto::{BranchId, ChunkIndex, DriveId, Generation, NodeId, Span};
use std::collections::{BTreeMap, BTreeSet};

const CHECK_INTERVAL: Span = Span::secs(1);
/// A record shrinks only when the evidence for that has lasted this long, which is time for new heartbeats.
const WITHDRAWAL_DELAY: Span = Span::secs(2);
/// The most runs that are recorded for one branch, which keeps its row near 16 KiB.
const RUNS_MAX: usize = 1024;
/// The most regions that are recorded for one branch. With the default chunk size, they cover 2 TiB.
const REGIONS_MAX: usize = 8192;

/// The unreadable blocks of one branch on one drive.
#[derive(Clone, Copy)]
struct Findings<'a> {
    runs: &'a [BadRun],
    regions: &'a [BadRun],
    /// Whether the drive has read all its data since its mount. Regions are too large for a query, so only such a
    /// drive can show that one has healed.
    is_scrubbed: bool,
}

/// The findings of each drive that has answered the current query.
type Evidence<'a> = BTreeMap<DriveId, Findings<'a>>;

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
        let mut healing_since = BTreeMap::new();
        for branch in affected_branches(state, &drives) {
            let evidence = gather_evidence(state, branch, &drives, &mut queries);
            let mut record = next_record(state, branch, &evidence);
            // A read-back has read the whole replica, so it disproves a region just as a scrub does.
            record.regions.retain(|region| {
                region.from == BadRun::INHERITED || !self.erasure.is_healed(branch, region.chunk)
            });

            let differs =
                record.runs != state.lost_runs(branch) || record.regions != state.lost_regions(branch);
            // The configurations of a branch that is frozen after a metadata restore may be outdated.
            if !differs || state.is_frozen(branch) {
                continue;
            }

            // A resync copies a lost block as a bad block. The last heartbeat of a replica that has just
            // become in-sync may predate that, and believing it at once would withdraw the loss for a moment.
            let recorded_blocks = size(state.lost_runs(branch)) + size(state.lost_regions(branch));
            if size(&record.runs) + size(&record.regions) < recorded_blocks {
                let since = self.healing_since.get(&branch).copied().unwrap_or(self.now);
                healing_since.insert(branch, since);
                if self.now.since(since) < WITHDRAWAL_DELAY {
                    continue;
                }
            }
            changes.push(record);
        }

        self.healing_since = healing_since;
        for (node, update) in queries {
            self.notify(node, update);
        }
        for record in changes {
            self.propose_internal(ProposalKey::Damage(record.branch), record.into());
        }
    }
}

/// Returns the findings of the drives that have answered the branch's current query. The query is added to
/// `queries` for each other drive of the branch.
fn gather_evidence<'a>(
    state: &MetaState,
    branch: BranchId,
    drives: &[&'a DriveStatus],
    queries: &mut Vec<(NodeId, WatchUpdate)>,
) -> Evidence<'a> {
    let query = query(state, branch);
    // An empty query has no digest, so a drive without a report has answered it.
    let digest = query.digest();

    let mut evidence = Evidence::new();
    for &status in drives {
        let report = status.damage.get(&branch);
        if report.is_none() && !stores(state, status.drive, branch) {
            continue;
        }
        if report.and_then(|report| report.answers) == digest {
            let findings = Findings {
                runs: report.map(|report| report.runs.as_slice()).unwrap_or_default(),
                regions: report.map(|report| report.regions.as_slice()).unwrap_or_default(),
                is_scrubbed: status.health.is_scrubbed,
            };
            evidence.insert(status.drive, findings);
        } else if let Some(row) = state.drives().get(&status.drive) {
            queries.push((row.node, WatchUpdate::Damage { drive: status.drive, query: query.clone() }));
        }
    }
    evidence
}

/// Returns the number of blocks in the runs.
fn size(runs: &[BadRun]) -> u64 {
    runs.iter().map(|run| u64::from(run.blocks.count)).sum()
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

/// Returns the record that the branch should have.
fn next_record(state: &MetaState, branch: BranchId, evidence: &Evidence) -> DamageSet {
    let mut runs = lost_runs(state, branch, evidence);

    // Three kinds of loss become regions: runs beyond the limit, the drives' regions, and the parent's
    // regions.
    let mut unlisted = BadRun::truncate(&mut runs, RUNS_MAX);
    let reported = evidence.values().flat_map(|findings| findings.regions);
    for chunk in BTreeSet::from_iter(reported.chain(state.lost_regions(branch)).map(|region| region.chunk)) {
        unlisted.extend(common_region(state, branch, chunk, evidence));
    }
    if let Some(row) = state.branches().get(&branch)
        && let Some(parent) = row.parent_link()
    {
        let inherited = state.lost_regions(parent.branch).iter().filter(|run| run.is_in(parent.generation));
        unlisted.extend(inherited.map(|run| BadRun {
            from: BadRun::INHERITED,
            until: BadRun::CURRENT,
            ..*run
        }));
    }

    let mut by_chunk = BTreeMap::new();
    for run in unlisted {
        run.add_to(&mut by_chunk, run.chunk);
    }
    // A region encloses the runs of its chunk too. It then stays the same when the record stands in for a replica.
    let with_runs =
        |region: BadRun| in_chunk(&runs, region.chunk).iter().copied().fold(region, BadRun::enclose);
    let mut regions = Vec::from_iter(by_chunk.into_values().map(with_runs));
    BadRun::truncate(&mut regions, REGIONS_MAX);
    DamageSet { branch, runs, regions }
}

/// Returns the region of a chunk in which every in-sync replica has bad blocks, unless all replicas list theirs exactly.
fn common_region(
    state: &MetaState,
    branch: BranchId,
    chunk: ChunkIndex,
    evidence: &Evidence,
) -> Option<BadRun> {
    let recorded = in_chunk(state.lost_regions(branch), chunk);
    let absent = Findings { runs: state.lost_runs(branch), regions: &[], is_scrubbed: false };
    let configuration = state.chunks(branch)?.get(chunk)?;

    let mut common: Option<BadRun> = None;
    // Whether no replica has a region, and whether every replica has more bad blocks than it can list.
    let mut is_exact = true;
    let mut are_all_overwhelmed = true;
    for member in configuration.in_sync() {
        let findings = evidence.get(&member.location.drive).copied().unwrap_or(absent);
        let mut parts = in_chunk(findings.regions, chunk).to_vec();
        if !findings.is_scrubbed {
            parts.extend_from_slice(recorded);
        }
        is_exact &= parts.is_empty();
        are_all_overwhelmed &= !parts.is_empty() && !findings.runs.is_empty();

        // Nothing is lost if this replica has no bad block, or has them elsewhere than the others.
        parts.extend_from_slice(in_chunk(findings.runs, chunk));
        let region = parts.into_iter().reduce(BadRun::enclose)?;
        common = Some(common.unwrap_or(region).overlap(&region)?);
    }

    if is_exact {
        return None;
    }
    // One ruined drive and a stray bad block on each of the others are no evidence of a loss.
    if !are_all_overwhelmed && !state.damage().contains_key(&branch) {
        return None;
    }
    common
}

/// Returns the runs that are bad on every in-sync replica.
fn lost_runs(state: &MetaState, branch: BranchId, evidence: &Evidence) -> Vec<BadRun> {
    let recorded = state.lost_runs(branch);
    let chunks = BTreeSet::from_iter(
        evidence.values().flat_map(|findings| findings.runs).chain(recorded).map(|run| run.chunk),
    );
    let mut lost = Vec::new();
    for chunk in chunks {
        let Some(configuration) = state.chunks(branch).and_then(|chunks| chunks.get(chunk)) else { continue };
        // The record stands in for a replica without evidence.
        let replicas = configuration.in_sync().map(|member| {
            in_chunk(evidence.get(&member.location.drive).map_or(recorded, |findings| findings.runs), chunk)
                .to_vec()
        });
        lost.extend(replicas.reduce(|left, right| intersection(&left, &right)).unwrap_or_default());
    }
    lost
}

/// Returns the part of a sorted list that lies in one chunk.
pub(super) fn in_chunk(sorted: &[BadRun], chunk: ChunkIndex) -> &[BadRun] {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fleet::{Fleet, drive};
    use proto::BlockRange;

    fn run(first: u32, count: u32) -> BadRun {
        BadRun {
            chunk: ChunkIndex(0),
            blocks: BlockRange::new(first, count),
            from: Generation::FIRST,
            until: BadRun::CURRENT,
        }
    }

    fn on_all<'a>(runs: &'a [BadRun], regions: &'a [BadRun], is_scrubbed: bool) -> Evidence<'a> {
        (1..=3).map(|node| (drive(node), Findings { runs, regions, is_scrubbed })).collect()
    }

    #[test]
    fn runs_beyond_the_limit_become_a_region_that_only_a_scrub_ends() {
        let (mut fleet, branch) = Fleet::with_volume(3, 16);
        let scattered = Vec::from_iter((0..2000).map(|index| run(2 * index, 1)));
        let record = next_record(&fleet.state, branch, &on_all(&scattered, &[], false));
        assert_eq!(record.runs.len(), RUNS_MAX);
        assert_eq!(record.regions, [run(0, 3999)]);
        fleet.apply(record.clone());
        assert_eq!(next_record(&fleet.state, branch, &Evidence::new()), record);
        assert_eq!(next_record(&fleet.state, branch, &on_all(&[], &[], false)).regions, record.regions);
        assert!(next_record(&fleet.state, branch, &on_all(&[], &[], true)).regions.is_empty());
    }

    #[test]
    fn one_ruined_drive_is_no_loss() {
        let (fleet, branch) = Fleet::with_volume(3, 16);
        let stray = [run(500, 1)];
        let tracked = [run(0, 256)];
        let untracked = [run(256, 3000)];
        let mut evidence = on_all(&stray, &[], true);
        evidence.insert(drive(1), Findings { runs: &tracked, regions: &untracked, is_scrubbed: true });
        let record = next_record(&fleet.state, branch, &evidence);
        assert!(record.runs.is_empty() && record.regions.is_empty(), "{record:?}");
    }
}
