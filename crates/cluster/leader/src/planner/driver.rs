//! Examines each branch, and proposes its next step.

use crate::ids::ProposalKey;
use crate::lookup::nodes_and_zones;
use crate::planner::placement::Placer;
use crate::planner::priority::{chunks_in_need, layouts_in_need};
use crate::planner::relocate::{Placers, Relocation};
use crate::planner::{
    BRANCHES_MAX, ChunkAssessment, DriveConditions, ITEMS_MAX, RESYNCING_MAX, shares_node_with_member,
};
use crate::service::Service;
use meta::MetaState;
use meta::command::{Op, PlaceItem, PruneItem};
use meta::model::{Branch, Phase};
use meta::state::apply::volume::{ASSIGNED_MAX, ASSIGNED_MAX_AWAITED};
use meta::state::changelog::Change;
use proto::control::SessionKind;
use proto::{BranchId, ChunkIndex, Configuration, DriveId, Map, Member, MemberState, NodeId, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// The interval between scans, while anything could become due through the passing of time.
const SCAN_INTERVAL: Span = Span::secs(1);

/// After a leader change, nodes get this long to return before their drives are out, or `down_out` if that is
/// shorter.
const BOOT_GRACE: Span = Span::secs(60);

/// The minimum interval between plans for one branch.
const BRANCH_INTERVAL: Span = Span::millis(250);

/// The minimum interval between passes over the queue.
const QUEUE_INTERVAL: Span = Span::millis(50);

/// An assigned node that has not attached within this time is replaced.
const ASSIGN_TIMEOUT: Span = Span::secs(10);

/// How long a guest whose node is down may return before a maintenance session takes its volume.
const GUEST_GRACE: Span = Span::secs(10);

/// How long a request for a session stays in effect.
const SESSION_DEMAND_TTL: Span = Span::secs(60);

/// At this usage a drive has no extents left for a resync. The last 1/128 is reserved for repairs.
const FULL_PERCENT: u64 = 99;

impl Service {
    pub(crate) fn conditions(&self, state: &MetaState) -> DriveConditions {
        let mass_failure = state.is_mass_failure();
        let is_out = |id: &DriveId| {
            let d = &state.drives()[id];
            let node = state.nodes().get(&d.node);
            let expired =
                |since: u64| !state.in_maintenance(d.node) && self.seconds_until_out(state, since) == 0;
            let emptied = d.retired || d.rolled_back || node.is_none_or(|n| n.drain);
            // A drive that its node reports as failed is closed and will not return by itself, so it is out
            // immediately. That includes those of its slices that were never mounted.
            let failed =
                || state.slices_of(*id).any(|id| self.liveness.drive(d.node, id).is_some_and(|s| s.failed));
            let lost = (d.down.is_some() && (failed() || expired(d.down_uptime_ms)))
                || node.is_some_and(|n| n.down.is_some() && expired(n.down_uptime_ms));
            emptied || (lost && !mass_failure)
        };
        let is_full = |id: &DriveId| {
            let (capacity, used) = self.space(state, *id);
            used.saturating_mul(100) >= capacity.saturating_mul(FULL_PERCENT) && used > 0
        };
        let drives = || state.drives().keys().copied();
        DriveConditions {
            out: drives().filter(is_out).collect(),
            full: drives().filter(is_full).collect(),
            down: state.drives_down().into_iter().collect(),
            mass_failure,
            stalled: false,
            zones: BTreeMap::new(),
        }
    }

    /// Returns the seconds until a node or drive that went down at the uptime `since` becomes out.
    pub(crate) fn seconds_until_out(&self, state: &MetaState, since: u64) -> u64 {
        let down_out = state.settings().down_out_ms;
        let due = (state.down_out_start(since) + down_out).saturating_sub(self.uptime_ms());
        // After a long time without a leader, nodes appear to have been down for long although they are about
        // to boot.
        let led_ms = self.now.since(self.leader_since).as_millis();
        let booting = down_out.min(BOOT_GRACE.as_millis()).saturating_sub(led_ms);
        due.max(booting).div_ceil(1000)
    }

    pub(crate) fn maintain_planner(&mut self, state: &MetaState) {
        self.notice_changes(state);
        if self.now < self.planner.next_wake() {
            return;
        }
        let conditions = self.conditions(state);
        if self.now >= self.planner.next_scan {
            self.maintain_moves(state, &conditions);
            self.fill_queue(state, &conditions);
            self.planner.next_scan = Time::NEVER;
        }
        let mut placers = Placers::new(self.candidates(state, 1));
        let queue: Vec<BranchId> = self.planner.queue.iter().copied().collect();
        let mut planned = 0;
        for branch in queue {
            let before = self.planner.planned.get(&branch).copied();
            let waits = before.is_some_and(|t| self.now < t + BRANCH_INTERVAL) && !is_awaited(state, branch);
            if waits || planned == BRANCHES_MAX || self.is_in_flight(ProposalKey::Branch(branch)) {
                continue;
            }
            planned += 1;
            self.planner.queue.remove(&branch);
            self.planner.planned.insert(branch, self.now);
            self.plan_branch(state, branch, &conditions.for_branch(state, branch), placers.of(state, branch));
        }
        self.planner.next_check = self.now + QUEUE_INTERVAL;
        self.forget(state);
        self.assign_queued(state);
        if self.is_busy(state) {
            self.planner.next_scan = self.planner.next_scan.min(self.now + SCAN_INTERVAL);
        }
    }

    /// Queues the branches that changed since the last call, or all branches with pending work if the change
    /// log is incomplete.
    fn notice_changes(&mut self, state: &MetaState) {
        let first = !std::mem::replace(&mut self.planner.started, true);
        if !first && self.planner.seen == state.applied() {
            return;
        }
        let seen = std::mem::replace(&mut self.planner.seen, state.applied());
        match state.changes_after(seen).filter(|_| !first) {
            None => {
                self.planner.queue.extend(&state.index().unhealthy);
                self.planner.queue.extend(&state.index().sealing);
                self.planner.queue.extend(&state.index().unclosed);
                self.planner.queue.extend(state.index().jobs.keys());
                self.planner.queue.extend(state.index().assigned.values().flatten());
                self.planner.next_scan = self.now;
            }
            Some(changes) => {
                for record_change in changes {
                    match record_change {
                        Change::Branch(b) => {
                            self.planner.queue.insert(*b);
                            if is_awaited(state, *b) {
                                self.planner.next_check = self.planner.next_check.min(self.now);
                            }
                        }
                        Change::Nodes | Change::Settings => {
                            self.planner.next_scan = self.planner.next_scan.min(self.now + BRANCH_INTERVAL);
                        }
                        _ => {}
                    }
                }
            }
        }
    }

    /// The periodic scan: queues the next `BRANCHES_MAX` branches that may need work, in round-robin order.
    fn fill_queue(&mut self, state: &MetaState, conditions: &DriveConditions) {
        let from = self.planner.cursor;
        let mut more: BTreeSet<BranchId> = BTreeSet::new();
        let on_out = conditions.out.iter().filter_map(|d| state.index().uses.get(d)).flat_map(BTreeMap::keys);
        let assigned = state.index().assigned.values().flatten();
        let session_down = state
            .index()
            .sessions
            .iter()
            .filter(|(n, _)| state.node_down(**n))
            .flat_map(|(_, b)| b)
            .filter(|b| state.index().unhealthy.contains(b));
        more.extend(state.index().unhealthy.iter().chain(on_out).chain(assigned).chain(session_down));
        more.extend(self.planner.wanted.keys());
        more.extend(self.planner.balance.wanted());
        more.extend(
            state.index().moves.iter().flat_map(|job| state.relocating_branches(state.jobs()[job].kind)),
        );
        more.extend(&state.index().sealing);
        more.extend(&state.index().unclosed);
        more.extend(state.index().jobs.keys());
        let copies = state.automatic_copies();
        let outgrown =
            state.branches().iter().filter(|(_, row)| row.class.automatic && row.class.copies < copies);
        more.extend(outgrown.map(|(branch, _)| branch));
        let next: Vec<BranchId> =
            more.range(from..).chain(more.range(..from)).copied().take(BRANCHES_MAX).collect();
        if let Some(last) = next.last() {
            self.planner.cursor = BranchId(last.0.wrapping_add(1));
        }
        self.planner.queue.extend(next);
    }

    /// Returns whether work may become due without any state change, so that scans must continue.
    fn is_busy(&self, state: &MetaState) -> bool {
        !self.planner.wanted.is_empty()
            || !state.index().unhealthy.is_empty()
            || !state.index().sealing.is_empty()
            || !state.index().unclosed.is_empty()
            || !state.index().jobs.is_empty()
            || !state.index().moves.is_empty()
            || !state.index().assigned.is_empty()
            || state.nodes().values().any(|n| n.down.is_some() || n.drain)
            || state.drives().values().any(|d| d.down.is_some() || d.rolled_back || d.retired)
    }

    /// Drops bookkeeping that has expired or refers to deleted branches.
    fn forget(&mut self, state: &MetaState) {
        let now = self.now;
        let known = |b: &BranchId| state.branches().contains_key(b);
        self.planner.wanted.retain(|b, t| known(b) && now.since(*t) < SESSION_DEMAND_TTL);
        let in_flight: BTreeSet<ProposalKey> = self.internal.values().copied().collect();
        // Assignments that have ended must not count towards their node's load.
        self.planner.assigned.retain(|b, (node, _)| {
            let active = state.branches().get(b).is_some_and(|r| r.assigned == Some(*node));
            active || in_flight.contains(&ProposalKey::Branch(*b))
        });
        self.resyncs.forget(state);
        self.planner.watchdog.forget(state);
        self.planner.guest_lost_at.retain(|b, _| known(b));
        self.planner.planned.retain(|_, t| now < *t + BRANCH_INTERVAL);
    }

    /// Proposes the next step for one branch: raising its copies, changing its assignment, healing, or balancing.
    fn plan_branch(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        conditions: &DriveConditions,
        placer: &mut Placer,
    ) {
        self.planner.sessions.remove(branch);
        let Some(row) = state.branches().get(&branch).filter(|_| !state.is_frozen(branch)) else { return };
        if state.raised_copies(branch).is_some() {
            self.propose_internal(ProposalKey::Branch(branch), Op::CopiesRaise { branch });
            return;
        }
        let needed = self.needs_session(state, branch, row, conditions, placer);
        let served = self.serving_session(state, branch, row);
        if !needed {
            let idle = served != Some(SessionKind::Guest) && row.assigned.is_some();
            if idle {
                let op = Op::Assign { branch, epoch: row.epoch, node: None };
                self.propose_internal(ProposalKey::Branch(branch), op);
            }
            return;
        }
        let Some(kind) = served else {
            self.planner.watchdog.end(branch);
            return match row.assigned.is_some() || has_higher_limit(row) {
                true => self.assign(state, branch, row),
                false => self.queue_for_session(state, branch, row, conditions),
            };
        };
        let stalled = self.resync_is_stalled(state, branch, row, conditions);
        let elsewhere = stalled.then(|| DriveConditions { stalled, ..conditions.clone() });
        self.heal(state, branch, row, elsewhere.as_ref().unwrap_or(conditions), placer);
        if !self.is_in_flight(ProposalKey::Branch(branch)) {
            self.propose_moves(state, branch, row);
        }
        if !self.is_in_flight(ProposalKey::Branch(branch)) {
            self.propose_relocations(state, branch, placer);
        }
        // If no other drive can take the stalled replicas, a session on another node may make progress.
        let restart = stalled && kind == SessionKind::Maintenance;
        if restart && !self.is_in_flight(ProposalKey::Branch(branch)) {
            self.assign(state, branch, row);
        }
    }

    /// Returns true, at most once a minute, if replicas could be resynced but nothing has progressed for a
    /// minute.
    fn resync_is_stalled(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        row: &Branch,
        conditions: &DriveConditions,
    ) -> bool {
        let chunks = state.chunks(branch).filter(|_| state.index().unhealthy.contains(&branch));
        let up = |m: &&Member| !state.drive_down(m.location.drive);
        let can_resync = |c: &Configuration| {
            c.in_sync().any(|m| up(&m)) && c.members.iter().filter(up).any(|m| m.state == MemberState::Stale)
        };
        let has_work =
            !conditions.mass_failure && state.index().layouts.examples(branch).any(|c| can_resync(&c));
        let reported = self.session_status(branch, row).map(|s| (s.resync_left, s.resync_moved));
        let (Some(chunks), Some((left, moved)), true) = (chunks, reported, has_work) else {
            self.planner.watchdog.end(branch);
            return false;
        };
        self.planner.watchdog.should_retry(self.now, branch, (left, moved, chunks.unhealthy()))
    }

    /// Returns the kind of the branch's live session. A session is live if its node is up and has not
    /// restarted. A dead guest session still counts during `GUEST_GRACE`, and for as long as any node reaches
    /// its node.
    pub(crate) fn serving_session(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        row: &Branch,
    ) -> Option<SessionKind> {
        let session = row.session?;
        let node = state.nodes().get(&session.node);
        let alive = node.is_some_and(|n| n.down.is_none() && n.process <= session.process);
        if alive {
            self.planner.guest_lost_at.remove(&branch);
            return Some(session.kind);
        }
        if session.kind == SessionKind::Maintenance {
            return None;
        }
        let now = self.now;
        let since = *self.planner.guest_lost_at.entry(branch).or_insert(now);
        let reachable = state.node_down(session.node) && self.liveness.is_reached(now, state, session.node);
        // A healthy branch is examined only on demand, which can be long after its node went down.
        let down_ms = node
            .filter(|n| n.down.is_some())
            .map_or(0, |n| self.uptime_ms().saturating_sub(n.down_uptime_ms));
        let lost_for = now.since(since).max(Span::millis(down_ms));
        (reachable || lost_for < GUEST_GRACE).then_some(SessionKind::Guest)
    }

    /// Returns whether the branch has work that a session could do now.
    fn needs_session(
        &self,
        state: &MetaState,
        branch: BranchId,
        row: &Branch,
        conditions: &DriveConditions,
        placer: &Placer,
    ) -> bool {
        let to_seal = row.sealing.is_some_and(|s| !s.drained) || state.index().unclosed.contains(&branch);
        let job = state.running_job(branch).is_some_and(|job| self.consolidations.parked(job).is_none());
        let ordered = self.planner.wanted.contains_key(&branch)
            || self.planner.balance.wants(branch)
            || self.needs_repair(state, branch)
            || self.needs_comparison(state, branch)
            || Relocation::of(state, branch).is_some_and(|relocation| relocation.can_proceed(placer));
        if row.pending_placement().is_some() || to_seal || job || ordered {
            return true;
        }
        layouts_in_need(state, branch, conditions).into_values().flatten().any(|(c, _)| {
            let chunk = ChunkAssessment::of(&c, row.class.copies, conditions);
            let can_resync = c.members.iter().any(|m| {
                m.state == MemberState::Stale
                    && !state.drive_down(m.location.drive)
                    && !shares_node_with_member(&c, m, conditions)
            });
            let (kept, _) = nodes_and_zones(state, &chunk.kept);
            let room = || placer.has_candidate(&kept, |d| c.member(d).is_none());
            can_resync
                || chunk.oversized
                || chunk.reassignment.is_some()
                || (chunk.missing && chunk.may_grow() && room())
        })
    }

    /// Assigns a node to run a maintenance session, unless the current assignee still has time to attach.
    pub(crate) fn assign(&mut self, state: &MetaState, branch: BranchId, row: &Branch) {
        let now = self.now;
        if let Some(node) = row.assigned {
            let known = self.planner.assigned.get(&branch).filter(|(n, _)| *n == node).map(|(_, t)| *t);
            let since = known.unwrap_or(now);
            self.planner.assigned.insert(branch, (node, since));
            if !state.node_down(node) && now.since(since) < ASSIGN_TIMEOUT {
                return;
            }
        }
        let Some(node) = self.choose_assignee(state, branch, row) else { return };
        self.planner.assigned.insert(branch, (node, now));
        self.propose_internal(
            ProposalKey::Branch(branch),
            Op::Assign { branch, epoch: row.epoch, node: Some(node) },
        );
    }

    /// Chooses a node that is up, preferring nodes that store the branch and then those with the fewest
    /// assignments. The current assignee is chosen again only if there is no alternative.
    fn choose_assignee(&self, state: &MetaState, branch: BranchId, row: &Branch) -> Option<NodeId> {
        let drives = state.drives_of(branch).into_iter().filter_map(|(drive, _)| state.drives().get(&drive));
        let holders: BTreeSet<NodeId> = drives.map(|drive| drive.node).collect();
        let mut reserved: Map<NodeId, usize> = Map::default();
        for (node, _) in self.planner.assigned.values() {
            *reserved.entry(*node).or_default() += 1;
        }
        let load = |n: &NodeId| {
            state.index().assigned.get(n).map_or(0, BTreeSet::len).max(reserved.get(n).copied().unwrap_or(0))
        };
        let limit = if has_higher_limit(row) { ASSIGNED_MAX_AWAITED } else { ASSIGNED_MAX };
        state
            .nodes()
            .iter()
            .filter(|(n, r)| r.down.is_none() && row.assigned != Some(**n))
            .map(|(n, _)| *n)
            .filter(|n| load(n) < limit)
            .min_by_key(|n| (!holders.contains(n), load(n), *n))
            .or_else(|| row.assigned.filter(|n| !state.node_down(*n)))
    }

    /// Proposes removing surplus replicas, or else adding missing ones. The branch must have a session.
    fn heal(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        row: &Branch,
        conditions: &DriveConditions,
        placer: &mut Placer,
    ) {
        let copies = row.class.copies;
        let mut place = Vec::new();
        let mut prune = Vec::new();
        // A chunk counts towards the limit only for its own and later ranks, so one with fewer copies need not wait.
        let mut resyncing = 0;
        for (rank, layouts) in layouts_in_need(state, branch, conditions) {
            // The layouts show how much there is to find, so that the search can stop early or need not start.
            let mut left = Remedies::default();
            for (config, chunks) in layouts {
                let assessed = ChunkAssessment::of(&config, copies, conditions);
                // A replica that waits for its drive to return causes no load, and must not hold up a rebuild.
                let is_copying = |m: &Member| !m.in_sync() && !conditions.down.contains(&m.location.drive);
                if assessed.resyncing && config.members.iter().any(is_copying) {
                    resyncing += chunks;
                }
                if let Some(remedy) = Remedy::of(state, &config, &assessed, placer) {
                    *left.of(remedy) += chunks;
                }
            }
            let mut chunks = chunks_in_need(state, branch, rank, conditions);
            loop {
                let may_place = prune.is_empty() && place.len() < ITEMS_MAX;
                let may_grow = may_place && resyncing < RESYNCING_MAX;
                let is_worthwhile = (left.prune > 0 && prune.len() < ITEMS_MAX)
                    || (left.reassign > 0 && may_place)
                    || (left.grow > 0 && may_grow);
                if !is_worthwhile {
                    break;
                }
                let Some((chunk, config)) = chunks.next() else { break };
                let assessed = ChunkAssessment::of(&config, copies, conditions);
                let Some(remedy) = Remedy::of(state, &config, &assessed, placer) else { continue };
                let count = left.of(remedy);
                *count = count.saturating_sub(1);
                let from = config.number;
                match remedy {
                    Remedy::Prune(drive) => prune.push(PruneItem { chunk, from, drive }),
                    Remedy::Reassign { drive, replaces } if may_place => {
                        place.push(PlaceItem { chunk, from, drive, replaces });
                    }
                    Remedy::Grow if may_grow => {
                        let item = place_one(state, chunk, &config, &assessed, copies, placer);
                        resyncing += usize::from(item.is_some());
                        place.extend(item);
                    }
                    Remedy::Reassign { .. } | Remedy::Grow => {}
                }
            }
        }
        let epoch = row.epoch;
        if !prune.is_empty() {
            self.propose_internal(ProposalKey::Branch(branch), Op::Prune { branch, epoch, items: prune });
        } else if !place.is_empty() {
            self.propose_internal(ProposalKey::Branch(branch), Op::Place { branch, epoch, items: place });
        }
    }
}

/// The planner's next step for one chunk.
#[derive(Clone, Copy)]
enum Remedy {
    Prune(DriveId),
    /// See [`ChunkAssessment::reassignment`].
    Reassign {
        drive: DriveId,
        replaces: Option<DriveId>,
    },
    /// Add a replica.
    Grow,
}

impl Remedy {
    fn of(
        state: &MetaState,
        config: &Configuration,
        assessed: &ChunkAssessment,
        placer: &Placer,
    ) -> Option<Remedy> {
        if let Some(drive) = assessed.surplus {
            return Some(Remedy::Prune(drive));
        }
        if let Some((drive, replaces)) = assessed.reassignment {
            return Some(Remedy::Reassign { drive, replaces });
        }
        if !assessed.missing {
            return None;
        }
        let (kept, _) = nodes_and_zones(state, &assessed.kept);
        if !placer.has_candidate(&kept, |drive| config.member(drive).is_none()) {
            return None;
        }
        if assessed.can_grow { Some(Remedy::Grow) } else { assessed.evictable.map(Remedy::Prune) }
    }
}

/// Numbers of chunks, by their remedy.
#[derive(Default)]
struct Remedies {
    prune: usize,
    reassign: usize,
    grow: usize,
}

impl Remedies {
    fn of(&mut self, remedy: Remedy) -> &mut usize {
        match remedy {
            Remedy::Prune(_) => &mut self.prune,
            Remedy::Reassign { .. } => &mut self.reassign,
            Remedy::Grow => &mut self.grow,
        }
    }
}

/// Returns whether an administrator is waiting for a creation or seal that has neither a session nor an
/// assignee. Such a branch bypasses the rate limits.
fn is_awaited(state: &MetaState, branch: BranchId) -> bool {
    state.branches().get(&branch).is_some_and(|b| {
        let ordered = b.phase == Phase::Creating || b.sealing.is_some_and(|s| !s.drained);
        ordered && b.session.is_none() && b.assigned.is_none()
    })
}

/// Returns whether the branch's session would create or seal it. Nodes accept such sessions beyond their usual limit.
fn has_higher_limit(row: &Branch) -> bool {
    row.pending_placement().is_some() || row.sealing.is_some_and(|s| !s.drained)
}

/// Chooses a drive for one more replica of a chunk.
fn place_one(
    state: &MetaState,
    chunk: ChunkIndex,
    config: &Configuration,
    assessed: &ChunkAssessment,
    copies: u8,
    placer: &mut Placer,
) -> Option<PlaceItem> {
    let all: Vec<DriveId> = config.members.iter().map(|m| m.location.drive).collect();
    let (kept, mut zones) = nodes_and_zones(state, &assessed.kept);
    zones.retain(|z| !z.is_empty());
    // Prefer a node without any member. Otherwise use a node whose member is about to be removed.
    let (every, _) = nodes_and_zones(state, &all);
    let apart = placer.place_replica(copies, &every, &zones, &all);
    let drive = apart.or_else(|| placer.place_replica(copies, &kept, &zones, &all))?;
    // If the node already has an in-sync member, the new replica replaces that one.
    let node = state.drives().get(&drive)?.node;
    let colocated = config.members.iter().find(|m| m.state == MemberState::InSync && m.location.node == node);
    let replaces = colocated.map(|m| m.location.drive).or(assessed.victim);
    Some(PlaceItem { chunk, from: config.number, drive, replaces })
}
