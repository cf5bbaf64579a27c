//! Drives the jobs that move replicas: detects when a drain has finished, and chooses the moves of a balance
//! job.
//!
//! A balance job moves a replica only if the chunk ends up on a copyset or stays on the same nodes, and only
//! if the target drive remains clearly emptier than the source. That guarantees termination. It moves a few
//! replicas at a time, and pauses while drives are down, a drain is running or many chunks are unhealthy. A
//! move that has started is completed by ordinary healing, even if the job is cancelled.

use crate::api::command::{Op, PlaceItem};
use crate::api::view::JobView;
use crate::leader::planner::DriveConditions;
use crate::leader::planner::placement::{Candidate, Placer};
use crate::leader::service::{ProposalKey, Service};
use crate::state::MetaState;
use crate::state::chunks::is_healthy;
use crate::state::model::{Branch, Job, JobKind, JobState};
use proto::{BranchId, ChunkIndex, DriveId, JobId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of branches examined per scan.
const BRANCHES_MAX: usize = 64;
/// Moves start only while the cluster has fewer unhealthy chunks than this per node that is up.
const PER_NODE: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ReplicaMove {
    chunk: ChunkIndex,
    from: DriveId,
    to: DriveId,
}

/// The progress of the running balance job.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    cursor: BranchId,
    /// The number of branches examined since a move was last found.
    scanned_without_result: usize,
    /// The chosen moves, which wait for their branch to have a session.
    wanted: BTreeMap<BranchId, Vec<ReplicaMove>>,
}
impl Balance {
    pub(crate) fn wants(&self, branch: BranchId) -> bool {
        self.wanted.contains_key(&branch)
    }
    pub(crate) fn wanted(&self) -> impl Iterator<Item = &BranchId> {
        self.wanted.keys()
    }
}

impl Service {
    /// Advances the drain and balance jobs, and proposes the completion of finished ones. Called once per
    /// scan.
    pub(crate) fn maintain_moves(&mut self, state: &MetaState, conditions: &DriveConditions) {
        let running: Vec<(JobId, JobKind)> =
            state.index.moves.iter().map(|j| (*j, state.jobs()[j].kind)).collect();
        for (job, kind) in &running {
            let done = match kind {
                JobKind::Balance => self.find_moves(state, conditions),
                _ => state.replicas_to_move(*kind) == 0,
            };
            if done {
                self.propose_internal(ProposalKey::Job(*job), Op::MoveFinished { job: *job });
            }
        }
        if !running.iter().any(|(_, kind)| *kind == JobKind::Balance) {
            self.planner.balance = Balance::default();
        }
    }

    /// Chooses the next moves. Returns true if the cluster is balanced and all moves have completed.
    fn find_moves(&mut self, state: &MetaState, conditions: &DriveConditions) -> bool {
        let unhealthy: u32 =
            state.index.unhealthy.iter().filter_map(|b| state.chunks(*b)).map(|c| c.unhealthy()).sum();
        let up = state.nodes().values().filter(|n| n.down.is_none()).count();
        let budget = (PER_NODE * up).saturating_sub(unhealthy as usize);
        // Drains take priority, because they change where replicas belong.
        let drains = state.index.moves.len() > 1;
        if drains || !conditions.down.is_empty() || !self.planner.balance.wanted.is_empty() || budget == 0 {
            return false;
        }
        let mut all = Loads::of(self, state);
        let from = self.planner.balance.cursor;
        let count = state.branches().len();
        let around = state.branches().range(from..).chain(state.branches().range(..from));
        let mut found: BTreeMap<BranchId, Vec<ReplicaMove>> = BTreeMap::new();
        let (mut left, mut scanned) = (budget, 0);
        for (branch, row) in around.take(BRANCHES_MAX.min(count)) {
            self.planner.balance.cursor = BranchId(branch.0 + 1);
            scanned += 1;
            let moves = all.moves(state, *branch, row, left);
            left -= moves.len();
            if !moves.is_empty() {
                found.insert(*branch, moves);
            }
            if left == 0 {
                break;
            }
        }
        let b = &mut self.planner.balance;
        b.scanned_without_result = if found.is_empty() { b.scanned_without_result + scanned } else { 0 };
        let wanted: Vec<BranchId> = found.keys().copied().collect();
        b.wanted = found;
        self.planner.enqueue(&wanted, self.now);
        self.planner.balance.scanned_without_result >= count && unhealthy == 0
    }

    /// Proposes the branch's chosen moves that are still valid. The branch must have a session.
    pub(crate) fn propose_moves(&mut self, state: &MetaState, branch: BranchId, row: &Branch) {
        let Some(moves) = self.planner.balance.wanted.remove(&branch) else { return };
        let item = |s: ReplicaMove| {
            let c = state.configuration(branch, s.chunk)?;
            let still =
                is_healthy(&c, row.class.copies) && c.member(s.from).is_some() && c.member(s.to).is_none();
            still.then_some(PlaceItem { chunk: s.chunk, from: c.number, drive: s.to, replaces: Some(s.from) })
        };
        let items: Vec<PlaceItem> = moves.into_iter().filter_map(item).collect();
        if !items.is_empty() {
            self.propose_internal(ProposalKey::Branch(branch), Op::Place { branch, epoch: row.epoch, items });
        }
    }
}

impl Service {
    /// Returns the status of a drain or balance job.
    pub(crate) fn move_view(&self, state: &MetaState, id: JobId, job: &Job) -> JobView {
        let runs = job.state == JobState::Running;
        let replicas = if runs { state.replicas_to_move(job.kind) } else { 0 };
        let left = if runs { self.bytes_to_move(state, job.kind) } else { 0 };
        // Estimate the bytes done by assuming that moved replicas had the same average size as the remaining
        // ones.
        let moved = job.replicas.saturating_sub(replicas);
        let done = u128::from(left) * u128::from(moved) / u128::from(replicas.max(1));
        let done = u64::try_from(done).unwrap_or(u64::MAX);
        JobView {
            job: id,
            kind: job.kind.as_str().to_owned(),
            target: job.name.clone(),
            state: job.state.as_str().to_owned(),
            started_ms: job.started_ms,
            ended_ms: job.ended_ms,
            done,
            total: done.saturating_add(left),
            seconds_left: self.progress.seconds_left(id).filter(|_| runs),
            replicas_left: replicas,
            reason: if runs { self.move_problem(state, id, job.kind) } else { String::new() },
        }
    }

    /// Describes why the job is not progressing and what would help. The text is empty if it is progressing.
    fn move_problem(&self, state: &MetaState, id: JobId, kind: JobKind) -> String {
        let conditions = self.conditions(state);
        if kind == JobKind::Balance {
            let reason = match (conditions.down.is_empty(), state.index.moves.len()) {
                (false, _) => "paused until all nodes and drives are up",
                (true, 2..) => "paused until running drains have finished",
                _ if self.progress.stalled(self.now, id).is_some() => "paused while volumes are degraded",
                _ => "",
            };
            return reason.to_owned();
        }
        let drives: BTreeSet<DriveId> = state.drained_drives(kind).into_iter().collect();
        let capacity = self.capacity_to_evacuate(state, &conditions, &drives);
        if capacity.unplaceable > 0 {
            return format!(
                "no other node has capacity for {}: add nodes or drives, or cancel the job",
                crate::api::counted(capacity.unplaceable, "chunk")
            );
        }
        let Some(idle) = self.progress.stalled(self.now, id) else { return String::new() };
        let on = drives.iter().filter_map(|d| state.index.uses.get(d)).flat_map(|u| u.keys());
        let waits = on.filter_map(|b| {
            let row = state.branches().get(b)?;
            let reason = match self.session_status(*b, row) {
                None => "it has no session".to_owned(),
                Some(s) => s.waiting.clone()?,
            };
            Some(format!(": volume {} is waiting ({reason})", state.branch_name(*b)))
        });
        let reason = waits.min().unwrap_or_else(|| ": retrying every minute".to_owned());
        format!("no progress for {} s{reason}", idle.as_millis() / 1000)
    }
}

/// The load of each drive, including the effect of the moves chosen so far.
struct Loads {
    /// All drives, including full ones.
    drives: BTreeMap<DriveId, Candidate>,
    /// The drives that accept new replicas.
    targets: BTreeSet<DriveId>,
    /// The copysets for each number of copies, computed on demand.
    sets: BTreeMap<u8, BTreeSet<Vec<NodeId>>>,
}

impl Loads {
    fn of(service: &Service, state: &MetaState) -> Loads {
        let targets = service.candidates(state, 1).into_iter().map(|c| c.drive).collect();
        let one = |id: &DriveId| {
            let (capacity, used) = service.space(state, *id);
            let node = state.drives()[id].node;
            let free = capacity.saturating_sub(used);
            (*id, Candidate { drive: *id, node, zone: String::new(), free, load: state.replicas_on(*id) })
        };
        Loads { drives: state.drives().keys().map(one).collect(), targets, sets: BTreeMap::new() }
    }

    /// Chooses up to `most` moves for one branch.
    fn moves(&mut self, state: &MetaState, branch: BranchId, row: &Branch, max: usize) -> Vec<ReplicaMove> {
        let copies = row.class.copies;
        if !self.sets.contains_key(&copies) {
            let all: Vec<Candidate> = self.targets.iter().map(|d| self.with_zone(state, *d)).collect();
            self.sets.insert(copies, Placer::new(all).copysets(copies));
        }
        let Some(chunks) = state.chunks(branch) else { return Vec::new() };
        let mut found = Vec::new();
        for (chunk, c) in (0..chunks.pages()).flat_map(|p| chunks.page(p)) {
            if found.len() == max {
                break;
            }
            let members: Vec<DriveId> = c.members.iter().map(|m| m.location.drive).collect();
            if is_healthy(&c, copies)
                && let Some((from, to)) = self.best_move(copies, &members)
            {
                self.drives.get_mut(&from).expect("best_move returns known drives").load -= 1;
                self.drives.get_mut(&to).expect("best_move returns known drives").load += 1;
                found.push(ReplicaMove { chunk, from, to });
            }
        }
        found
    }

    fn with_zone(&self, state: &MetaState, drive: DriveId) -> Candidate {
        let c = &self.drives[&drive];
        Candidate { zone: state.nodes()[&c.node].zone.clone(), ..c.clone() }
    }

    /// Returns the source and target drive of a worthwhile move for one chunk. It tries the fullest source
    /// first, and picks the emptiest target.
    fn best_move(&self, copies: u8, members: &[DriveId]) -> Option<(DriveId, DriveId)> {
        let mut from: Vec<&Candidate> = members.iter().filter_map(|d| self.drives.get(d)).collect();
        from.sort_by_key(|c| (c.score(), c.drive));
        let sets = &self.sets[&copies];
        for source in from {
            let fits = |target: &&Candidate| {
                let others = members.iter().filter(|d| **d != source.drive).map(|d| self.drives[d].node);
                let mut set: Vec<NodeId> = others.chain([target.node]).collect();
                set.sort_unstable();
                !members.contains(&target.drive) && (target.node == source.node || sets.contains(&set))
            };
            let targets = self.targets.iter().map(|d| &self.drives[d]).filter(fits);
            let best = targets.max_by_key(|c| (c.score_with(1), std::cmp::Reverse(c.drive)));
            // The target must still score 25% better after the move, so that replicas do not move back and
            // forth.
            if let Some(target) = best.filter(|t| t.score_with(1) / 5 > source.score() / 4) {
                return Some((source.drive, target.drive));
            }
        }
        None
    }
}
