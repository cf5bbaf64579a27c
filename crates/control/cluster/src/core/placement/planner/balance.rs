//! Drives the jobs that move replicas, on the leader: detects when a drain has finished, starts a balance job
//! when a drive fills up, and schedules the moves that `loads.rs` chooses for it.
//!
//! A move adds a replica to a chunk, and marks an old one as leaving. The *session* (the only writer) of the
//! chunk's *branch* (one line of a volume's history) then copies the data. A chosen move is therefore
//! *wanted* until the planner has given its branch a session and calls [`Core::propose_moves`].
//!
//! A balance job moves replicas in rounds, and pauses while drives are down, a drain is running or many
//! chunks are unhealthy. A drive that is *out*, so that its replicas are rebuilt elsewhere, does not count as
//! down. A move that has started is completed like any rebuild, even if the job is cancelled.
//!
//! Moves are chosen from the usage in heartbeats, which lags behind them. A drive is *unsettled* until it has
//! reported the effect of its last move.
//!
//! # Invariants
//!
//! - No replica leaves a drive whose reported usage may still include replicas that have left or are leaving.
//!   None goes to a drive whose reported usage may still lack replicas that are arriving.
//! - Within one job and under one leader, no replica returns to a drive that it has left.

use crate::core::branches::chunks::{Cursor, is_healthy};
use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::placement::planner::DriveConditions;
use crate::core::placement::planner::loads::Loads;
use crate::core::placement::pools::rules::Placements;
use crate::core::recovery::verify::stores;
use crate::state::MetaState;
use crate::stored::move_job::MoveKind;
use crate::stored::{self, Branch, MoveFinished, Place, PlaceItem};
use proto::control::BadBlockCount;
use proto::limits::HEARTBEAT_INTERVAL;
use proto::{BranchId, ChunkIndex, DriveId, JobId, MemberState, Span, Time};
use schema::v1::JobState;
use std::collections::{BTreeMap, BTreeSet};

const CHECK_INTERVAL: Span = Span::millis(500);
const CHECK_INTERVAL_PER_DRIVE: Span = Span::millis(50);

/// Returns the interval between checks whether moves are needed. In a large cluster it grows by drive, like their cost.
pub(super) fn check_interval(state: &MetaState) -> Span {
    CHECK_INTERVAL.max(Span(CHECK_INTERVAL_PER_DRIVE.0 * state.drives().len() as u64))
}

/// The drives whose usage is changing in one direction, or whose reports may not show that change yet.
#[derive(Debug, Default)]
struct Unsettled {
    /// For each drive, the time from which heartbeats show its final usage. `Time::NEVER` during the change.
    reliable_from: BTreeMap<DriveId, Time>,
}

impl Unsettled {
    /// Notes which drives are `changing` now, and forgets those that have reported since their change ended.
    fn update(
        &mut self,
        now: Time,
        changing: BTreeSet<DriveId>,
        reported_at: impl Fn(DriveId) -> Option<Time>,
    ) {
        // A heartbeat that arrives right after the end of a change may have been sent before it.
        for from in self.reliable_from.values_mut() {
            *from = (now + HEARTBEAT_INTERVAL).min(*from);
        }
        self.reliable_from.retain(|drive, from| reported_at(*drive).is_some_and(|at| at < *from));
        self.reliable_from.extend(changing.into_iter().map(|drive| (drive, Time::NEVER)));
    }
}

/// The progress of the running balance job. Without a job, it holds only the moves that follow guests.
#[derive(Debug, Default)]
struct Run {
    job: Option<JobId>,
    cursor: BranchId,
    /// The number of branches examined since a move was last found or under way.
    scanned_without_result: usize,
    /// The chosen moves, which wait for their branch to have a session, and when they were chosen.
    wanted: BTreeMap<BranchId, Vec<ReplicaMove>>,
    wanted_at: Time,
    /// The drives that the job has moved each chunk away from.
    left: BTreeSet<(BranchId, ChunkIndex, DriveId)>,
}

/// The leader's state for balancing.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    run: Run,
    shrinking: Unsettled,
    growing: Unsettled,
    /// When to check next whether a job is needed.
    next_check: Time,
    /// No job starts automatically before this time, because an administrator has cancelled one.
    paused_until: Time,
    /// Whether a job can relieve each full drive, and when that was computed. Every waiting session asks repeatedly.
    reliefs: BTreeMap<DriveId, (Time, bool)>,
}

impl Balance {
    pub(crate) fn wants(&self, branch: BranchId) -> bool {
        self.run.wanted.contains_key(&branch)
    }

    pub(crate) fn wanted(&self) -> impl Iterator<Item = &BranchId> {
        self.run.wanted.keys()
    }

    /// Returns whether the drive's reported usage may include replicas that are being moved away or erased.
    pub(super) fn may_overstate(&self, drive: DriveId) -> bool {
        self.shrinking.reliable_from.contains_key(&drive)
    }

    /// Returns whether the drive's reported usage may lack replicas that are being resynced.
    pub(super) fn may_understate(&self, drive: DriveId) -> bool {
        self.growing.reliable_from.contains_key(&drive)
    }

    /// Returns whether the running job has moved the chunk away from the drive.
    pub(super) fn has_left(&self, branch: BranchId, chunk: ChunkIndex, drive: DriveId) -> bool {
        self.run.left.contains(&(branch, chunk, drive))
    }

    fn is_settled(&self) -> bool {
        self.shrinking.reliable_from.is_empty() && self.growing.reliable_from.is_empty()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ReplicaMove {
    pub branch: BranchId,
    pub chunk: ChunkIndex,
    pub from: DriveId,
    pub to: DriveId,
}

/// The maximum number of branches examined per scan.
const BRANCHES_MAX: usize = 64;

/// Moves start only while the cluster has fewer unhealthy chunks than this per node that is up.
const PER_NODE: usize = 2;

/// The maximum number of moves in one command. A session surveys this many chunks with one request.
const MOVES_PER_COMMAND: usize = 512;

/// Chosen moves are given up if their branch gets no session within this time.
const SESSION_WAIT: Span = Span::secs(30);

/// No job starts automatically for this long after an administrator has cancelled one.
const PAUSE_AFTER_CANCEL: Span = Span::secs(3600);

fn is_balancing_paused(state: &MetaState, conditions: &DriveConditions) -> bool {
    // Drains take priority, because they change where replicas belong.
    let drains = state.index().moves.values().any(|kind| *kind != MoveKind::Balance(()));
    drains || !conditions.down.is_subset(&conditions.out)
}

impl Core {
    /// Starts a balance job if a drive is filling up while another one has space, or if a replica can leave a slow
    /// drive. Heartbeats keep calling this, so it needs no timer of its own.
    pub(crate) fn maintain_auto_balance(&mut self, state: &MetaState) {
        let balance = &mut self.planner.balance;
        let running = state.running_move(MoveKind::Balance(()));

        // A job has begun or ended since the last call.
        if balance.run.job != running {
            let ended = balance.run.job.and_then(|job| state.jobs().get(&job));
            if ended.is_some_and(|job| job.state() == JobState::Cancelled) {
                balance.paused_until = self.now + PAUSE_AFTER_CANCEL;
            }
            balance.run = Run { job: running, ..Run::default() };
        }

        if running.is_some()
            || !state.settings().auto_balance
            || self.now < balance.next_check.max(balance.paused_until)
        {
            return;
        }
        balance.next_check = self.now + check_interval(state);
        if self.move_budget(state, &self.conditions(state)) == 0 {
            return;
        }

        let mut loads = Loads::of(self, state);
        loads.choose_for_latency(1);
        if !loads.chosen().is_empty() || loads.needs_balancing() {
            self.propose_internal(ProposalKey::Balance, stored::Balance {}.into());
        }
    }

    /// Returns whether balancing may soon free space on a drive that a write has found full.
    pub(crate) fn balancing_may_relieve(&mut self, state: &MetaState, drive: DriveId) -> bool {
        let now = self.now;
        self.planner.balance.reliefs.retain(|_, (at, _)| now.since(*at) < CHECK_INTERVAL);
        let balance = &self.planner.balance;
        if let Some((_, known)) = balance.reliefs.get(&drive) {
            return *known;
        }

        let is_running = state.running_move(MoveKind::Balance(())).is_some();
        let may_start = state.settings().auto_balance && now >= balance.paused_until;
        // While replicas are moving, the reports do not show which further moves are possible.
        let is_moving = is_running || self.planner.follow.is_in_round();
        let may_relieve = (is_running || may_start)
            && !is_balancing_paused(state, &self.conditions(state))
            && ((is_moving && !balance.is_settled()) || Loads::of(self, state).can_relieve(drive));
        self.planner.balance.reliefs.insert(drive, (now, may_relieve));
        may_relieve
    }

    /// Advances the drain and balance jobs, and proposes the completion of finished ones. Called once per
    /// scan.
    pub(crate) fn maintain_moves(&mut self, state: &MetaState, conditions: &DriveConditions) {
        for (&job, &kind) in &state.index().moves {
            let done = match kind {
                MoveKind::Balance(()) => self.find_moves(state, conditions),
                // The move is not done while the new pool lacks a block that the old one may have.
                MoveKind::MoveVolume(_) => {
                    state.replicas_to_move(kind) == 0
                        && !self.awaits_erasure(state, &state.relocating_branches(kind))
                }
                // The drive may be pulled as soon as the job is done, so nothing may need its old replicas any more.
                drain => {
                    let is_needed = |drive| self.has_needed_replicas(state, drive);
                    state.replicas_to_move(drain) == 0
                        && !state.drained_drives(drain).into_iter().any(is_needed)
                }
            };
            if done {
                self.propose_internal(ProposalKey::Job(job), MoveFinished { job }.into());
            }
        }
    }

    /// Returns how many moves may start now, and updates which drives are unsettled.
    fn move_budget(&mut self, state: &MetaState, conditions: &DriveConditions) -> usize {
        let unhealthy = state.index().unhealthy.iter().filter_map(|branch| state.chunks(*branch));
        let count: usize = unhealthy.map(|chunks| chunks.unhealthy() as usize).sum();
        let up = state.nodes().values().filter(|node| node.down.is_none()).count();
        let paused = is_balancing_paused(state, conditions);
        let budget = if paused { 0 } else { (PER_NODE * up).saturating_sub(count) };

        self.update_unsettled(state, conditions, budget);
        budget
    }

    /// Notes the drives that are losing or gaining replicas now.
    fn update_unsettled(&mut self, state: &MetaState, conditions: &DriveConditions, budget: usize) {
        let mut shrinking = state.garbage_drives();
        shrinking.retain(|drive| self.is_erasing(state, *drive));
        let mut growing = BTreeSet::new();
        if budget == 0 {
            // There may be too many unhealthy chunks to examine each time.
            shrinking.extend(state.drives().keys());
            growing.extend(state.drives().keys());
        } else {
            let unhealthy = state.index().unhealthy.iter().filter_map(|branch| state.chunks(*branch));
            for (_, config) in unhealthy.flat_map(|chunks| chunks.iter_unhealthy()) {
                for member in &config.members {
                    if member.state == MemberState::Leaving {
                        shrinking.insert(member.location.drive);
                    } else if member.state == MemberState::Stale {
                        growing.insert(member.location.drive);
                    }
                }
            }
        }

        // A drive that is down sends no reports, so it would stay unsettled for as long as it is away.
        shrinking.retain(|drive| !conditions.down.contains(drive));
        growing.retain(|drive| !conditions.down.contains(drive));
        let heartbeats = &self.liveness.heartbeats;
        let reported_at = |drive: DriveId| {
            if conditions.down.contains(&drive) {
                return None;
            }
            Some(heartbeats.get(&state.drives().get(&drive)?.node)?.at)
        };
        self.planner.balance.shrinking.update(self.now, shrinking, reported_at);
        self.planner.balance.growing.update(self.now, growing, reported_at);
    }

    /// Returns whether the state shows all moves that were chosen, and all nodes have reported their usage.
    fn can_choose_moves(&mut self, state: &MetaState) -> bool {
        let run = &mut self.planner.balance.run;
        let expired = self.now.since(run.wanted_at) >= SESSION_WAIT;
        run.wanted.retain(|branch, _| !expired && state.branches().contains_key(branch));

        // The state shows a move only once it is committed, and a new leader knows no usage at first.
        let uncommitted = self.internal.values().any(|key| matches!(key, ProposalKey::Branch(_)));
        let unreported = state
            .nodes()
            .iter()
            .any(|(id, node)| node.down.is_none() && !self.liveness.heartbeats.contains_key(id));
        run.wanted.is_empty() && !uncommitted && !unreported
    }

    /// Returns how many moves may start outside a job. Returns `None` unless all earlier moves have settled.
    pub(super) fn idle_move_budget(&mut self, state: &MetaState) -> Option<usize> {
        if !self.can_choose_moves(state) || !state.index().moves.is_empty() {
            return None;
        }
        let budget = self.move_budget(state, &self.conditions(state));
        (budget > 0 && self.planner.balance.is_settled()).then_some(budget)
    }

    /// Queues moves until their branches have a session.
    pub(super) fn want_moves(&mut self, moves: Vec<ReplicaMove>) {
        self.planner.balance.run.wanted_at = self.now;
        for chosen in moves {
            self.planner.balance.run.wanted.entry(chosen.branch).or_default().push(chosen);
            self.planner.enqueue(&[chosen.branch], self.now);
        }
    }

    /// Chooses the next moves. Returns true if the cluster is balanced and all moves have completed.
    fn find_moves(&mut self, state: &MetaState, conditions: &DriveConditions) -> bool {
        if !self.can_choose_moves(state) {
            return false;
        }
        let budget = self.move_budget(state, conditions);
        if budget == 0 {
            return false;
        }

        let mut loads = Loads::of(self, state);
        loads.choose_for_space(budget);
        loads.choose_for_latency(budget);

        // Moves for count need a visit of each branch, so every call continues with the next few.
        let mut cursor = self.planner.balance.run.cursor;
        let mut scanned = 0;
        let around = state.branches().range(cursor..).chain(state.branches().range(..cursor));
        for (branch, _) in around.take(BRANCHES_MAX) {
            if loads.is_complete(budget) {
                break;
            }
            loads.choose_for_count(*branch, budget);
            cursor = BranchId(branch.0 + 1);
            scanned += 1;
        }

        // The job is done after a whole turn through the branches in which nothing moved.
        let chosen = loads.chosen().to_vec();
        let idle = chosen.is_empty() && self.planner.balance.is_settled();
        let run = &mut self.planner.balance.run;
        run.cursor = cursor;
        run.scanned_without_result = if idle { run.scanned_without_result + scanned } else { 0 };
        let done = idle && run.scanned_without_result >= state.branches().len();
        self.want_moves(chosen);
        done
    }

    /// Proposes the branch's next chosen moves that are still valid. The branch must have a session.
    pub(crate) fn propose_moves(&mut self, state: &MetaState, branch: BranchId, row: &Branch) {
        let balance = &mut self.planner.balance;
        let mut moves = balance.run.wanted.remove(&branch).unwrap_or_default();
        if moves.len() > MOVES_PER_COMMAND {
            balance.run.wanted.insert(branch, moves.split_off(MOVES_PER_COMMAND));
            self.planner.queue.insert(branch);
        }

        let mut items = Vec::new();
        let mut cursor = Cursor::default();
        for ReplicaMove { chunk, from, to, .. } in moves {
            // The chunk may have changed while the move waited for a session.
            let Some(config) = cursor.get(state, branch, chunk) else { continue };
            if !is_healthy(&config, row.class.copies())
                || config.member(from).is_none()
                || config.member(to).is_some()
            {
                continue;
            }
            // The new replica would erase a removed one, which may have the only intact version of a block.
            if state.has_removed_replica(to, branch, chunk) {
                continue;
            }

            items.push(PlaceItem { chunk, from: config.number, drive: to, replaces: Some(from) });
            if balance.run.job.is_some() {
                balance.run.left.insert((branch, chunk, from));
            }
            // A small replica may be moved between two scans, so that the state never shows it in flight.
            balance.shrinking.reliable_from.insert(from, Time::NEVER);
            balance.growing.reliable_from.insert(to, Time::NEVER);
        }

        if !items.is_empty() {
            self.propose_internal(
                ProposalKey::Branch(branch),
                Place { branch, epoch: row.epoch, items }.into(),
            );
        }
    }

    /// Describes the blocks that keep a drain from giving up a drive, if there are any.
    fn unreadable_problem(&self, state: &MetaState, drive: DriveId) -> Option<String> {
        let whole = state.whole_drive(drive);
        if let Some((text, action)) = self.describe_kept(state, whole) {
            return Some(format!("drive {whole} {text}; {action}"));
        }
        let is_lost = |bad: &&BadBlockCount| {
            bad.blocks > 0 && state.damage().contains_key(&bad.branch) && stores(state, drive, bad.branch)
        };
        let volume = state.branch_name(self.bad_blocks_on(state, drive).iter().find(is_lost)?.branch);
        Some(format!(
            "drive {whole} cannot read some blocks of volume {volume}, so it keeps its copy for now"
        ))
    }

    /// Describes why the job is not progressing and what would help. The text is empty if it is progressing.
    pub(crate) fn move_problem(&self, state: &MetaState, id: JobId, kind: MoveKind) -> String {
        let conditions = self.conditions(state);
        if kind == MoveKind::Balance(()) {
            let reason = match (conditions.down.is_subset(&conditions.out), state.index().moves.len()) {
                (false, _) => "paused until all hosts and drives are up",
                (true, 2..) => "paused until running drains and moves have finished",
                _ if self.progress.stalled(self.now, id).is_some() => "paused while volumes are degraded",
                _ => "",
            };
            return reason.to_owned();
        }
        if let Some(problem) = self.relocation_problem(state, kind) {
            return problem;
        }

        let drives: BTreeSet<DriveId> = state.drained_drives(kind).into_iter().collect();
        let keeping = self.drives_keeping(state, &state.relocating_branches(kind));
        let mut sources = drives.iter().chain(&keeping);
        if let Some(problem) = sources.find_map(|drive| self.unreadable_problem(state, *drive)) {
            return problem;
        }

        let capacity = self.capacity_to_evacuate(state, &conditions, &drives, &Placements::of(state));
        if let Some((branch, obstacle)) = capacity.example {
            return format!(
                "a copy of volume {} cannot move, because {}: {}, or cancel the job",
                state.branch_name(branch),
                obstacle.describe(),
                obstacle.remedy()
            );
        }

        let Some(idle) = self.progress.stalled(self.now, id) else { return String::new() };
        let drained =
            drives.iter().filter_map(|drive| state.index().uses.get(drive)).flat_map(BTreeMap::keys);
        let relocating = state.relocating_branches(kind);
        let waits = drained.chain(&relocating).filter_map(|branch| {
            let row = state.branches().get(branch)?;
            let reason = match self.session_status(*branch, row) {
                None => "it has no session".to_owned(),
                Some(status) => status.waiting.clone()?,
            };
            Some(format!(": volume {} is waiting ({reason})", state.branch_name(*branch)))
        });
        let reason = waits.min().unwrap_or_else(|| ": retrying every minute".to_owned());
        format!("no progress for {} s{reason}", idle.as_millis() / 1000)
    }
}
