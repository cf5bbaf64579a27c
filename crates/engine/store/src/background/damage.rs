//! Tells metad which blocks are unreadable on this drive, and in which views (snapshots or the live head).
//! metad records a block as *lost* if it is bad on every in-sync replica. See
//! `docs/internals/consistency.md#lost-data`.
//!
//! The store knows its bad blocks only in memory, so after a mount its silence proves nothing. metad
//! therefore sends the lost blocks back as a *query*, and believes the drive only after it has read them.
//!
//! A *run* is a range of bad blocks, with the range of *generations* (the writes between two snapshots) whose
//! views read them. A clone *inherits* the runs of its parent until it overwrites them. If a chunk has more
//! bad blocks than the store can track, one enclosing run, a *region*, stands for the rest.

use crate::background::bad_blocks::BadBlockReporter;
use crate::context::{Context, Phase};
use crate::ids::{LayerId, ReplicaIndex};
use crate::read::{Purpose, ReadJob, Reader, ResolvedBlock};
use crate::state::Disk;
use proto::control::damage::{BadRun, DamageQuery, DamageReport};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::View;
use proto::{BlockRange, BranchId, ChunkIndex, Generation};
use std::collections::BTreeMap;

/// The most inherited runs in one report. Each clone of a damaged template adds its report to every
/// heartbeat.
const INHERITED_RUNS_MAX: usize = 32;

/// The regions of the bad blocks that the store had no room to track.
///
/// A write cannot shrink a region, because the blocks in it are unknown. Each whole scrub pass replaces the
/// regions instead.
#[derive(Default)]
pub(crate) struct Untracked {
    regions: BTreeMap<(BranchId, ChunkIndex), BadRun>,
    /// The regions that were found since the current pass began. `None` if it began before the mount.
    in_pass: Option<BTreeMap<(BranchId, ChunkIndex), BadRun>>,
    is_complete: bool,
}

impl Untracked {
    pub fn add(&mut self, disk: &Disk, layer: LayerId, block: u32) {
        let Some(owner) = disk.live_owner(layer) else { return };
        let entry = disk.table.get(layer);
        let run = BadRun {
            chunk: owner.chunk,
            blocks: BlockRange::new(entry.chunk_block(block), 1),
            from: entry.generation,
            until: overwrites(disk, entry.replica, entry.extent.into(), entry.generation, 1 << block)
                [block as usize],
        };

        run.add_to(&mut self.regions, (owner.branch, owner.chunk));
        if let Some(in_pass) = &mut self.in_pass {
            run.add_to(in_pass, (owner.branch, owner.chunk));
        }
    }

    /// Returns whether the replica that owns a layer has bad blocks that are not tracked.
    pub fn has_region(&self, disk: &Disk, layer: LayerId) -> bool {
        disk.live_owner(layer).is_some_and(|owner| self.regions.contains_key(&(owner.branch, owner.chunk)))
    }

    /// Drops the region of a replica whose blocks have all been read intact.
    pub fn forget(&mut self, branch: BranchId, chunk: ChunkIndex) {
        self.regions.remove(&(branch, chunk));
        if let Some(in_pass) = &mut self.in_pass {
            in_pass.remove(&(branch, chunk));
        }
    }

    pub fn on_pass_begun(&mut self) {
        self.in_pass = Some(BTreeMap::new());
    }

    pub fn on_pass_ended(&mut self) {
        if let Some(found) = self.in_pass.take() {
            self.regions = found;
            self.is_complete = true;
        }
    }

    /// Returns whether a whole pass has ended since the mount.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }
}

/// metad's question about one branch. The answer repeats `digest`, so that metad knows which question it is
/// for.
struct Query {
    digest: u64,
    /// The branch's own blocks that remain to be read.
    unread: Vec<BadRun>,
    inherited: Vec<BadRun>,
}

/// The queries of metad.
#[derive(Default)]
pub(crate) struct DamageSurvey {
    queries: BTreeMap<BranchId, Query>,
    /// The branch of the one read in flight.
    reading: Option<BranchId>,
}

impl DamageSurvey {
    pub fn on_query(&mut self, query: DamageQuery) {
        // A query without a digest withdraws the previous one.
        let Some(digest) = query.digest() else {
            self.queries.remove(&query.branch);
            return;
        };

        // A repetition must not restart the reads.
        if self.queries.get(&query.branch).is_none_or(|known| known.digest != digest) {
            let (inherited, unread) = query.runs.into_iter().partition(|run| run.from == BadRun::INHERITED);
            self.queries.insert(query.branch, Query { digest, unread, inherited });
        }
    }

    /// Starts the next read. The reader records the bad blocks that it finds.
    pub fn advance(&mut self, cx: &mut Context, reader: &mut Reader, reporter: &mut BadBlockReporter) {
        if cx.phase != Phase::Running || self.reading.is_some() {
            return;
        }
        for (branch, query) in &mut self.queries {
            while let Some(run) = query.unread.pop() {
                let Some(job) = read_job(cx.disk(), *branch, &run) else { continue };
                let is_in_flight = reader.start(cx, reporter, job).is_none();
                if is_in_flight {
                    self.reading = Some(*branch);
                    return;
                }
            }
        }
    }

    pub fn on_read(&mut self) {
        self.reading = None;
    }

    /// Returns a report for each branch that has bad blocks or an answered query.
    pub fn reports(&self, disk: &Disk, untracked: &Untracked) -> BTreeMap<BranchId, DamageReport> {
        let mut reports = tracked_blocks(disk);
        for (&(branch, chunk), region) in &untracked.regions {
            if disk.records.replica_index(branch, chunk).is_some() {
                reports.entry(branch).or_default().regions.push(*region);
            }
        }

        // A query is answered only when all its blocks have been read. An early answer would declare them
        // intact.
        for (branch, query) in &self.queries {
            if query.unread.is_empty() && self.reading != Some(*branch) {
                let report = reports.entry(*branch).or_default();
                report.answers = Some(query.digest);
                report.runs.extend(inherited_runs(disk, *branch, &query.inherited));
            }
        }

        for report in reports.values_mut() {
            report.runs.sort();
            report.runs.dedup_by(|next, run| join(run, next));
        }
        reports
    }
}

/// Returns a report for each branch with tracked bad blocks, with one run per block.
fn tracked_blocks(disk: &Disk) -> BTreeMap<BranchId, DamageReport> {
    let mut reports = BTreeMap::<BranchId, DamageReport>::new();
    let bad_blocks = Vec::from_iter(disk.bad_blocks.keys().copied());
    for in_layer in bad_blocks.chunk_by(|(first, _), (second, _)| first == second) {
        let (layer, _) = in_layer[0];
        let Some(owner) = disk.live_owner(layer) else { continue };
        let entry = disk.table.get(layer);
        // Every heartbeat repeats this for each damaged layer, so the intact blocks are not looked up.
        let bad = in_layer.iter().fold(0, |mask, (_, block)| mask | 1 << block);
        let until = overwrites(disk, entry.replica, entry.extent.into(), entry.generation, bad);

        let report = reports.entry(owner.branch).or_default();
        for &(_, block) in in_layer {
            report.runs.push(BadRun {
                chunk: owner.chunk,
                blocks: BlockRange::new(entry.chunk_block(block), 1),
                from: entry.generation,
                until: until[block as usize],
            });
        }
    }
    reports
}

/// Returns the replica that contains the run, if this drive has it and the run is valid.
fn replica_of(disk: &Disk, branch: BranchId, run: &BadRun) -> Option<ReplicaIndex> {
    let replica = disk.records.replica_index(branch, run.chunk)?;
    let is_valid = run.blocks.count <= BadRun::BLOCKS_MAX && disk.check_range(replica, run.blocks).is_ok();
    is_valid.then_some(replica)
}

/// Returns the read of those blocks of a run that are not already known to be bad.
fn read_job(disk: &Disk, branch: BranchId, run: &BadRun) -> Option<ReadJob> {
    let replica = replica_of(disk, branch, run)?;
    // A merge may have moved the blocks to a later generation, but not beyond the next view.
    let view = disk.records.branch_of(replica).retained.at_or_above(run.from).map_or(View::Head, View::At);
    let resolve = |block| {
        let found = disk.lookup(replica, block, view);
        // A drive can take seconds for each unreadable sector.
        let is_known = disk.bad_blocks.contains_key(&(found.layer, block % BLOCKS_PER_EXTENT));
        if is_known { ResolvedBlock::ABSENT } else { found }
    };
    let blocks = (run.blocks.first..run.blocks.end()).map(resolve).collect();
    Some(ReadJob::new(Purpose::Damage, run.blocks.first, blocks))
}

/// Returns for each block of an extent that is in the mask `wanted` the oldest generation above `base` that has
/// written it, or [`BadRun::CURRENT`]. Generation 0 stands for the parent.
fn overwrites(
    disk: &Disk,
    replica: ReplicaIndex,
    extent: u32,
    base: Generation,
    wanted: u16,
) -> [Generation; BLOCKS_PER_EXTENT as usize] {
    let oldest = disk.table.overwriters(&disk.records.replica(replica).index, extent, base, wanted);
    oldest.map(|layer| if layer.is_none() { BadRun::CURRENT } else { disk.table.get(layer).generation })
}

/// Returns the views in which the branch reads these lost blocks of its parent.
fn inherited_runs(disk: &Disk, branch: BranchId, lost: &[BadRun]) -> Vec<BadRun> {
    let mut runs: Vec<BadRun> = Vec::new();
    for run in lost {
        let Some(replica) = replica_of(disk, branch, run) else { continue };
        for extent in run.blocks.first / BLOCKS_PER_EXTENT..run.blocks.end().div_ceil(BLOCKS_PER_EXTENT) {
            for (block, until) in
                (extent * BLOCKS_PER_EXTENT..).zip(overwrites(disk, replica, extent, Generation(0), u16::MAX))
            {
                let next = BadRun { blocks: BlockRange::new(block, 1), until, ..*run };
                // No view precedes the first generation.
                let is_read = until > Generation::FIRST && run.overlap(&next).is_some();
                if is_read {
                    append(&mut runs, next);
                }
            }
        }
    }
    BadRun::truncate(&mut runs, INHERITED_RUNS_MAX);
    runs
}

/// Adds `next` to the last run if it continues that, and otherwise as a new run.
fn append(runs: &mut Vec<BadRun>, next: BadRun) {
    let is_joined = match runs.last_mut() {
        Some(last) => join(last, &next),
        None => false,
    };
    if !is_joined {
        runs.push(next);
    }
}

/// Extends `run` by `next`. Returns false if they cannot form one run.
fn join(run: &mut BadRun, next: &BadRun) -> bool {
    let count = run.blocks.count + next.blocks.count;
    let continues = *next == BadRun { blocks: BlockRange::new(run.blocks.end(), next.blocks.count), ..*run };
    if !continues || count > BadRun::BLOCKS_MAX {
        return false;
    }
    run.blocks.count = count;
    true
}
