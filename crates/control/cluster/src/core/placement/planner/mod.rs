//! The planner compares the desired state with the actual state, and proposes commands that close the gap. It
//! runs on the leader, which calls `Core::maintain_planner` after events.
//!
//! A *branch* is one line of a volume's history, and is divided into chunks. A chunk's *configuration* lists
//! its replicas, the *members*. A member is `InSync`, `Stale` (it lacks writes until a *resync* has filled
//! it), or `Leaving` (it has all writes, but is being replaced). Only a branch's *session*, its one writer,
//! copies data. If a branch with pending work has no guest, the planner *assigns* a node to open a
//! *maintenance session*. Such work also includes creating the replicas, and the *seal* that completes a
//! snapshot.
//!
//! In the desired state, every branch with pending work has a session, and every chunk has exactly its number
//! of copies on drives that are not *out*. A drive is out if it or its node is being drained, it was rolled
//! back, it has failed, or it has been down for longer than `down_out` while its node is not in maintenance.
//! While more than a third of the nodes are down (a *mass failure*), being down or failed does not make a
//! drive out.
//!
//! Branches are queued when the change log mentions them, and by a periodic scan. For each one, `plan_branch`
//! assigns a maintenance session if needed, and then adds or removes replicas according to a
//! `ChunkAssessment`. Every command carries the state that the planner saw, so an outdated command has no
//! effect. Where a limit makes work wait, `priority.rs` decides the order.

mod balance;
pub(crate) mod capacity;
mod follow;
mod loads;
pub mod placement;
mod priority;
mod provision;
pub(crate) mod relocate;
pub mod slices;

use crate::core::branches::verbs::{ASSIGNED_MAX, ASSIGNED_MAX_AWAITED};
use crate::core::calls::ids::ProposalKey;
use crate::core::calls::lookup::nodes_and_zones;
use crate::core::jobs::progress::ResyncWatchdog;
use crate::core::leader::Core;
use crate::core::placement::planner::balance::Balance;
use crate::core::placement::planner::follow::Follow;
use crate::core::placement::planner::placement::Placer;
use crate::core::placement::planner::priority::{SessionQueue, chunks_in_need, layouts_in_need};
use crate::core::placement::planner::relocate::{Placers, Relocation};
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{Assign, Branch, CopiesRaise, Phase, Place, PlaceItem, Prune, PruneItem};
use proto::control::SessionKind;
use proto::limits::MEMBERS_MAX;
use proto::{
    BranchId, ChunkIndex, Configuration, DriveId, LogIndex, Map, Member, MemberState, NodeId,
    ReplicaLocation, Span, Time,
};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of chunks in one command.
const ITEMS_MAX: usize = 256;
/// The maximum number of chunks of one branch that resync at a time.
const RESYNCING_MAX: usize = 256;
/// The maximum number of branches handled in one pass.
const BRANCHES_MAX: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Planner {
    /// The log index up to which changes have been queued.
    seen: LogIndex,
    started: bool,
    /// The branches to plan.
    queue: BTreeSet<BranchId>,
    /// The branch at which the next scan continues.
    cursor: BranchId,
    /// When the next scan is due.
    next_scan: Time,
    /// When the next pass over the queue is due.
    next_check: Time,
    /// When each branch was last planned, within `BRANCH_INTERVAL`.
    planned: BTreeMap<BranchId, Time>,
    /// The current assignments, and when this leader first saw each.
    assigned: BTreeMap<BranchId, (NodeId, Time)>,
    /// When each branch's guest session was first seen to be dead.
    guest_lost_at: BTreeMap<BranchId, Time>,
    /// The branches for which a request needs a session, and when it asked.
    wanted: BTreeMap<BranchId, Time>,
    sessions: SessionQueue,
    pub(crate) balance: Balance,
    follow: Follow,
    watchdog: ResyncWatchdog,
    pub(crate) versions: MixedVersions,
}

impl Planner {
    /// Withdraws the request of [`want_session`](Self::want_session).
    pub(crate) fn release_session(&mut self, branch: BranchId) {
        self.wanted.remove(&branch);
    }

    /// Requests a session for the branch, on behalf of an administrative request.
    pub(crate) fn want_session(&mut self, branch: BranchId, now: Time) {
        self.wanted.insert(branch, now);
        self.planned.remove(&branch);
        self.queue.insert(branch);
        self.next_check = now;
    }

    /// Queues the branches for immediate planning.
    pub(crate) fn enqueue(&mut self, branches: &[BranchId], now: Time) {
        self.queue.extend(branches);
        self.next_check = now;
    }

    /// Returns for how long the branch's resync has made no progress, if it counts as stalled.
    pub(crate) fn stalled(&self, branch: BranchId, now: Time) -> Option<Span> {
        self.watchdog.stalled(branch, now)
    }

    pub(crate) fn next_wake(&self) -> Time {
        let look = if self.queue.is_empty() { Time::NEVER } else { self.next_check };
        self.next_scan.min(look)
    }
}

/// The condition of all drives at the time of planning.
#[derive(Clone)]
pub(crate) struct DriveConditions {
    /// Drives whose replicas must be rebuilt elsewhere.
    pub(crate) out: BTreeSet<DriveId>,
    /// Drives that have no space for a resync.
    pub(crate) full: BTreeSet<DriveId>,
    pub(crate) down: BTreeSet<DriveId>,
    pub(crate) mass_failure: bool,
    /// Set while planning a branch whose resync has stalled. Its stale replicas are then replaced.
    pub(crate) stalled: bool,
    /// While planning a branch with one copy per zone, the zones of its drives that are in their place.
    pub(crate) zones: BTreeMap<DriveId, String>,
}

/// Returns the most members that a chunk may have while replicas are being replaced.
pub(super) fn members_max(copies: usize) -> usize {
    MEMBERS_MAX.min(copies + 2)
}

/// Returns whether the member's node has another in-sync replica of the chunk that stays. Two replicas on one
/// node count as one copy, because they fail together.
fn shares_node_with_member(config: &Configuration, member: &Member, conditions: &DriveConditions) -> bool {
    config.members.iter().any(|other| {
        other.state == MemberState::InSync
            && other.location.node == member.location.node
            && other.location.drive != member.location.drive
            && !conditions.out.contains(&other.location.drive)
    })
}

/// Returns the pages that have an unhealthy chunk or a replica on a drive that is out.
fn pages_to_check(state: &MetaState, branch: BranchId, conditions: &DriveConditions) -> Vec<u32> {
    let Some(chunks) = state.chunks(branch) else { return Vec::new() };
    let out: Vec<DriveId> = conditions
        .out
        .iter()
        .copied()
        .filter(|d| state.index().uses.get(d).is_some_and(|u| u.contains_key(&branch)))
        .collect();
    (0..chunks.pages())
        .filter(|p| chunks.page_unhealthy(*p) > 0 || out.iter().any(|d| chunks.page_has_drive(*p, *d)))
        .collect()
}

/// The planner's assessment of one chunk.
pub(crate) struct ChunkAssessment {
    /// `copies` members are in-sync on drives that are up, and there are further ones.
    oversized: bool,
    /// One of the further members, to prune. The session removes the leaving ones by itself.
    surplus: Option<DriveId>,
    /// Fewer than `copies` members are in-sync or resyncing on drives that are not out.
    pub(crate) missing: bool,
    /// A member is resyncing, or waiting for its drive to return.
    resyncing: bool,
    /// The configuration has a free slot for another member.
    can_grow: bool,
    /// A stale member that cannot be resynced. It is removed if its slot is needed.
    evictable: Option<DriveId>,
    /// The drives of the members that stay.
    pub(crate) kept: Vec<DriveId>,
    /// An existing member to reassign, and the member that it replaces. Either a resyncing member replaces an
    /// in-sync one on a drive that is out, or a leaving member stays because its replacement failed and its
    /// own drive is usable.
    pub(crate) reassignment: Option<(DriveId, Option<DriveId>)>,
    /// The in-sync member that a new replica would replace.
    victim: Option<DriveId>,
}

impl ChunkAssessment {
    pub(crate) fn of(config: &Configuration, copies: u8, conditions: &DriveConditions) -> ChunkAssessment {
        let copies = usize::from(copies);
        let chunk = AssessedChunk { config, copies, conditions };
        let kept: Vec<DriveId> = chunk.kept().map(|member| member.location.drive).collect();
        let good = config.members.iter().filter(|member| chunk.is_good(member)).count();

        // A chunk with number 0 is still being created, and keeps its members until then.
        let is_created = config.number.0 > 0;
        let oversized = is_created && good >= copies && config.members.len() > copies;
        let missing = is_created && kept.len() < copies;

        let resyncing = chunk.kept().find(|member| member.state == MemberState::Stale);
        let victim = chunk.victim();
        let reassignment = if missing {
            chunk.leaving_member_to_keep(&kept).map(|drive| (drive, None))
        } else if let (Some(successor), Some(victim)) = (resyncing, victim) {
            Some((successor.location.drive, Some(victim)))
        } else {
            None
        };

        ChunkAssessment {
            oversized,
            surplus: if oversized { chunk.surplus(good) } else { None },
            missing,
            reassignment,
            resyncing: resyncing.is_some(),
            can_grow: config.members.len() < members_max(copies),
            // Without a good replica, a stale one may be all that is left of the chunk.
            evictable: if good > 0 { chunk.evictable() } else { None },
            kept,
            victim,
        }
    }

    /// Returns whether the configuration has a slot for another member, or one can be freed.
    fn may_grow(&self) -> bool {
        self.can_grow || self.evictable.is_some()
    }
}

/// A chunk under the current conditions of the drives, from which a [`ChunkAssessment`] is derived.
struct AssessedChunk<'a> {
    config: &'a Configuration,
    copies: usize,
    conditions: &'a DriveConditions,
}

impl AssessedChunk<'_> {
    /// Returns whether the member has to go: its drive is out, or its zone has a better member.
    fn is_out(&self, member: &Member) -> bool {
        self.conditions.out.contains(&member.location.drive)
            || self.conditions.is_duplicate(self.config, self.copies, member)
    }

    /// Returns whether the member has all writes, is reachable, and stays.
    fn is_good(&self, member: &Member) -> bool {
        member.state == MemberState::InSync
            && !self.is_out(member)
            && !self.conditions.down.contains(&member.location.drive)
    }

    /// Returns whether the member is stale, and a resync will not turn it into a further copy.
    fn cannot_resync(&self, member: &Member) -> bool {
        member.state == MemberState::Stale
            && (self.is_out(member)
                || self.conditions.full.contains(&member.location.drive)
                || self.conditions.stalled
                || shares_node_with_member(self.config, member, self.conditions))
    }

    /// Returns the members that count as copies, now or after their resync.
    fn kept(&self) -> impl Iterator<Item = &Member> {
        self.config.members.iter().filter(|member| {
            member.state != MemberState::Leaving && !self.is_out(member) && !self.cannot_resync(member)
        })
    }

    /// Chooses the member to prune from a chunk that has enough `good` members.
    fn surplus(&self, good: usize) -> Option<DriveId> {
        debug_assert!(good >= self.copies, "only a chunk with all its copies has a surplus");
        let is_surplus = |member: &&Member| match member.state {
            MemberState::Leaving => self.is_out(member),
            MemberState::InSync | MemberState::Stale => !self.is_good(member) || good > self.copies,
        };
        // Order of removal: members on drives that are out, then stale or unreachable members, then the newest.
        let rank =
            |member: &&Member| (self.is_out(member), !self.is_good(member), member.location.incarnation);
        let surplus = self.config.members.iter().filter(is_surplus).max_by_key(rank)?;
        Some(surplus.location.drive)
    }

    /// Chooses the newest member that cannot be resynced. It has the least data, whereas an older one could
    /// be the last copy if the in-sync members are lost.
    fn evictable(&self) -> Option<DriveId> {
        let hopeless = self.config.members.iter().filter(|member| self.cannot_resync(member));
        Some(hopeless.max_by_key(|member| member.location.incarnation)?.location.drive)
    }

    /// Returns an in-sync member that has to go, and that nothing replaces yet.
    fn victim(&self) -> Option<DriveId> {
        let is_victim = |member: &&Member| member.state == MemberState::InSync && self.is_out(member);
        Some(self.config.members.iter().find(is_victim)?.location.drive)
    }

    /// Chooses a leaving member that can stay after all, because it is apart from the members that are
    /// `kept`.
    fn leaving_member_to_keep(&self, kept: &[DriveId]) -> Option<DriveId> {
        // After a stalled resync, the move is tried again with another target.
        if self.conditions.stalled {
            return None;
        }

        let is_apart = |leaving: &ReplicaLocation| {
            let locations = self.config.members.iter().map(|member| member.location);
            let mut others = locations.filter(|other| kept.contains(&other.drive));
            !others.any(|other| {
                other.node == leaving.node || self.conditions.share_zone(other.drive, leaving.drive)
            })
        };
        let leaving = self
            .config
            .members
            .iter()
            .filter(|member| member.state == MemberState::Leaving && !self.is_out(member));
        Some(leaving.map(|member| member.location).find(is_apart)?.drive)
    }
}

/// The releases in the latest survey.
#[derive(Debug, Default)]
pub(crate) struct MixedVersions {
    pub(crate) versions: BTreeSet<String>,
    /// Since when this leader has seen more than one.
    pub(crate) since: Option<Time>,
}

/// The interval between scans, while anything could become due through the passing of time.
const SCAN_INTERVAL: Span = Span::secs(1);

/// After a leader change, nodes get this long to return before their drives are out, or `down_out` if that is
/// shorter.
const BOOT_GRACE: Span = Span::secs(60);

/// The minimum interval at which one branch is planned.
const BRANCH_INTERVAL: Span = Span::millis(250);

/// The minimum interval between passes over the queue.
const QUEUE_INTERVAL: Span = Span::millis(50);

/// An assigned node that has not attached within this time is replaced.
const ASSIGN_TIMEOUT: Span = Span::secs(10);

/// How long a guest whose node is down may return before a maintenance session takes its volume.
pub(crate) const GUEST_GRACE: Span = Span::secs(10);

/// How long a request for a session stays in effect.
const SESSION_DEMAND_TTL: Span = Span::secs(60);

/// At this usage a drive has no extents left for a resync. The last 1/128 is reserved for repairs.
const FULL_PERCENT: u64 = 99;

impl Core {
    /// Determines which drives are out, full or down now.
    pub(crate) fn conditions(&self, state: &MetaState) -> DriveConditions {
        let mass_failure = state.is_mass_failure();
        let is_out = |id: &DriveId| {
            let row = &state.drives()[id];
            let is_emptied =
                row.retired || row.rolled_back || state.nodes().get(&row.node).is_none_or(|node| node.drain);
            let is_lost = self.is_presumed_lost(state, *id);
            is_emptied || (is_lost && !mass_failure)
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

    /// Returns whether a drive is down, and is no longer expected to return.
    fn is_presumed_lost(&self, state: &MetaState, id: DriveId) -> bool {
        let drive = &state.drives()[&id];
        let has_expired =
            |since: u64| !state.in_maintenance(drive.node) && self.seconds_until_out(state, since) == 0;

        if drive.down.is_some() {
            // A drive that its node reports as failed is out immediately, because its retries may never
            // succeed. That includes those of its slices that were never mounted.
            let has_failed = state.slices_of(id).any(|slice| self.liveness.has_failed(drive.node, slice));
            if has_failed || has_expired(drive.down_uptime_ms) {
                return true;
            }
        }
        state
            .nodes()
            .get(&drive.node)
            .is_some_and(|node| node.down.is_some() && has_expired(node.down_uptime_ms))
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

    /// Queues the branches that may need work, and plans those that are due.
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
        self.plan_queued(state, &conditions);

        self.planner.next_check = self.now + QUEUE_INTERVAL;
        self.forget(state);
        self.assign_queued(state);
        if self.is_busy(state) {
            self.planner.next_scan = self.planner.next_scan.min(self.now + SCAN_INTERVAL);
        }
    }

    /// Plans up to `BRANCHES_MAX` queued branches. Those that have to wait stay in the queue.
    fn plan_queued(&mut self, state: &MetaState, conditions: &DriveConditions) {
        let mut placers = Placers::new(self.candidates(state, 1));
        let queue: Vec<BranchId> = self.planner.queue.iter().copied().collect();
        let mut planned = 0;
        for branch in queue {
            let is_recent =
                self.planner.planned.get(&branch).is_some_and(|at| self.now < *at + BRANCH_INTERVAL);
            if is_recent && !is_awaited(state, branch) {
                continue;
            }
            // The state does not show the effect of a command that is still in flight.
            if planned == BRANCHES_MAX || self.is_in_flight(ProposalKey::Branch(branch)) {
                continue;
            }

            planned += 1;
            self.planner.queue.remove(&branch);
            self.planner.planned.insert(branch, self.now);
            self.plan_branch(state, branch, &conditions.for_branch(state, branch), placers.of(state, branch));
        }
    }

    /// Queues the branches that changed since the last call, or all branches with pending work if the change
    /// log is incomplete.
    fn notice_changes(&mut self, state: &MetaState) {
        let is_first_call = !self.planner.started;
        let seen = self.planner.seen;
        if !is_first_call && seen == state.applied() {
            return;
        }
        self.planner.started = true;
        self.planner.seen = state.applied();

        let changes = match state.changes_after(seen) {
            Some(changes) if !is_first_call => changes,
            _ => {
                self.queue_all_pending(state);
                return;
            }
        };
        for change in changes {
            match change {
                Change::Branch(branch) => {
                    self.planner.queue.insert(*branch);
                    if is_awaited(state, *branch) {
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

    fn queue_all_pending(&mut self, state: &MetaState) {
        self.planner.queue.extend(&state.index().unhealthy);
        self.planner.queue.extend(&state.index().sealing);
        self.planner.queue.extend(&state.index().unclosed);
        self.planner.queue.extend(state.index().jobs.keys());
        self.planner.queue.extend(state.index().assigned.values().flatten());
        self.planner.next_scan = self.now;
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
            .filter(|(node, _)| state.node_down(**node))
            .flat_map(|(_, branches)| branches)
            .filter(|branch| state.index().unhealthy.contains(branch));
        more.extend(state.index().unhealthy.iter().chain(on_out).chain(assigned).chain(session_down));
        more.extend(self.planner.wanted.keys());
        more.extend(self.planner.balance.wanted());
        more.extend(state.index().moves.values().flat_map(|kind| state.relocating_branches(*kind)));
        more.extend(&state.index().sealing);
        more.extend(&state.index().unclosed);
        more.extend(state.index().jobs.keys());

        // A volume with an automatic number of copies gets more when the cluster has grown.
        let copies = state.automatic_copies();
        let outgrown =
            state.branches().iter().filter(|(_, row)| row.class.automatic && row.class.copies() < copies);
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
        let known = |branch: &BranchId| state.branches().contains_key(branch);
        self.planner.wanted.retain(|branch, at| known(branch) && now.since(*at) < SESSION_DEMAND_TTL);

        // Assignments that have ended must not count towards their node's load.
        let in_flight: BTreeSet<ProposalKey> = self.internal.values().copied().collect();
        self.planner.assigned.retain(|branch, (node, _)| {
            let is_active = state.branches().get(branch).is_some_and(|row| row.assigned == Some(*node));
            is_active || in_flight.contains(&ProposalKey::Branch(*branch))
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
        let Some(row) = state.branches().get(&branch) else { return };
        // After a metadata restore, it is not known which replicas a frozen branch has, or which of them it
        // needs.
        if state.is_frozen(branch) {
            return;
        }
        if state.raised_copies(branch).is_some() {
            self.propose_internal(ProposalKey::Branch(branch), CopiesRaise { branch }.into());
            return;
        }

        let is_needed = self.needs_session(state, branch, row, conditions, placer);
        let session = self.serving_session(state, branch, row);
        if !is_needed {
            if session != Some(SessionKind::Guest) && row.assigned.is_some() {
                let unassign = Assign { branch, epoch: row.epoch, node: None };
                self.propose_internal(ProposalKey::Branch(branch), unassign.into());
            }
            return;
        }

        if let Some(kind) = session {
            self.plan_replicas(state, branch, row, kind, conditions, placer);
            return;
        }

        self.planner.watchdog.end(branch);
        if row.assigned.is_some() || has_higher_limit(row) {
            self.assign(state, branch, row);
        } else {
            self.queue_for_session(state, branch, row, conditions);
        }
    }

    /// Proposes changes to the replicas of a branch that has a session of this `kind`. A branch has at most
    /// one command in flight, so healing comes before moves.
    fn plan_replicas(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        row: &Branch,
        kind: SessionKind,
        conditions: &DriveConditions,
        placer: &mut Placer,
    ) {
        let stalled = self.resync_is_stalled(state, branch, row, conditions);
        if stalled {
            self.heal(state, branch, row, &DriveConditions { stalled, ..conditions.clone() }, placer);
        } else {
            self.heal(state, branch, row, conditions, placer);
        }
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
        let is_up = |member: &Member| !state.drive_down(member.location.drive);
        let can_resync = |config: &Configuration| {
            let has_source = config.in_sync().any(is_up);
            has_source
                && config.members.iter().any(|member| is_up(member) && member.state == MemberState::Stale)
        };
        let has_work = !conditions.mass_failure
            && state.index().layouts.examples(branch).any(|config| can_resync(&config));
        let is_unhealthy = state.index().unhealthy.contains(&branch);

        let reported =
            self.session_status(branch, row).map(|status| (status.resync_left, status.resync_moved));
        let (Some(chunks), Some((left, moved)), true) =
            (state.chunks(branch), reported, is_unhealthy && has_work)
        else {
            self.planner.watchdog.end(branch);
            return false;
        };
        self.planner.watchdog.should_retry(self.now, branch, (left, moved, chunks.unhealthy()))
    }

    /// Returns the kind of the branch's live session. A session is live if its node is up and has not
    /// restarted. A dead guest session still counts during `GUEST_GRACE`, for as long as any node reaches
    /// its node, and while no other session could fence it.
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
        let may_still_run = reachable || lost_for < GUEST_GRACE || state.may_serve_while_cut_off(branch);
        may_still_run.then_some(SessionKind::Guest)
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
        // In a group snapshot, a drained seal only waits for the other branches.
        let has_seal =
            row.sealing.is_some_and(|seal| !seal.drained) || state.index().unclosed.contains(&branch);
        let has_job = state.running_job(branch).is_some_and(|job| self.consolidations.parked(job).is_none());
        let is_requested = self.planner.wanted.contains_key(&branch)
            || self.planner.balance.wants(branch)
            || self.needs_repair(state, branch)
            || self.needs_comparison(state, branch)
            || Relocation::of(state, branch).is_some_and(|relocation| relocation.can_proceed(placer));
        if row.pending_placement().is_some() || has_seal || has_job || is_requested {
            return true;
        }

        let mut layouts = layouts_in_need(state, branch, conditions).into_values().flatten();
        let can_heal =
            layouts.any(|(config, _)| can_improve(state, &config, row.class.copies(), conditions, placer));

        // After a power failure, a branch may be waiting for a host that stays off. Its session could only
        // wait too, and would take the place of one that can recover its branch.
        can_heal && self.doubt(state, branch).is_none_or(|doubt| doubt.is_ready() || !doubt.has_absent())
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
            Assign { branch, epoch: row.epoch, node: Some(node) }.into(),
        );
    }

    /// Chooses a node that is up, preferring nodes that store the branch and then those with the fewest
    /// assignments. The current assignee is chosen again only if there is no alternative.
    fn choose_assignee(&self, state: &MetaState, branch: BranchId, row: &Branch) -> Option<NodeId> {
        let drives = state.drives_of(branch).into_iter().filter_map(|(drive, _)| state.drives().get(&drive));
        let holders: BTreeSet<NodeId> = drives.map(|drive| drive.node).collect();

        // The leader's own list also has the assignments that are not committed yet.
        let mut reserved: Map<NodeId, usize> = Map::default();
        for (node, _) in self.planner.assigned.values() {
            *reserved.entry(*node).or_default() += 1;
        }
        let load = |node: &NodeId| {
            let committed = state.index().assigned.get(node).map_or(0, BTreeSet::len);
            committed.max(reserved.get(node).copied().unwrap_or(0))
        };

        let limit = if has_higher_limit(row) { ASSIGNED_MAX_AWAITED } else { ASSIGNED_MAX };
        state
            .nodes()
            .iter()
            .filter(|(id, node)| node.down.is_none() && row.assigned != Some(**id))
            .map(|(id, _)| *id)
            .filter(|id| load(id) < limit)
            .min_by_key(|id| (!holders.contains(id), load(id), *id))
            .or_else(|| row.assigned.filter(|id| !state.node_down(*id)))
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
        let copies = row.class.copies();
        let mut healing = Healing::default();

        // The chunks with the fewest copies come first. A *layout* stands for all chunks with the same drives
        // and member states.
        for (rank, layouts) in layouts_in_need(state, branch, conditions) {
            // The layouts show how much there is to find, so that the search can stop early or need not start.
            let (mut left, resyncing) = survey_layouts(state, layouts, copies, conditions, placer);
            healing.resyncing += resyncing;

            let mut chunks = chunks_in_need(state, branch, rank, conditions);
            while healing.has_room_for_any(&left) {
                let Some((chunk, config)) = chunks.next() else { break };
                let assessed = ChunkAssessment::of(&config, copies, conditions);
                let Some(remedy) = Remedy::of(state, &config, &assessed, placer) else { continue };
                let count = left.count_mut(remedy);
                *count = count.saturating_sub(1);

                let from = config.number;
                match remedy {
                    Remedy::Prune(drive) => healing.prune.push(PruneItem { chunk, from, drive }),
                    Remedy::Reassign { drive, replaces } if healing.may_place() => {
                        healing.place.push(PlaceItem { chunk, from, drive, replaces });
                    }
                    Remedy::Grow if healing.may_grow() => {
                        if let Some(item) =
                            place_one(state, (branch, chunk), &config, &assessed, copies, placer)
                        {
                            healing.resyncing += 1;
                            healing.place.push(item);
                        }
                    }
                    Remedy::Reassign { .. } | Remedy::Grow => {}
                }
            }
        }

        let Healing { place, prune, .. } = healing;
        let epoch = row.epoch;
        if !prune.is_empty() {
            self.propose_internal(ProposalKey::Branch(branch), Prune { branch, epoch, items: prune }.into());
        } else if !place.is_empty() {
            self.propose_internal(ProposalKey::Branch(branch), Place { branch, epoch, items: place }.into());
        }
    }
}

/// Counts the chunks of these layouts by their remedy. Also returns the number of chunks that are resyncing
/// now.
fn survey_layouts(
    state: &MetaState,
    layouts: Vec<(Configuration, usize)>,
    copies: u8,
    conditions: &DriveConditions,
    placer: &Placer,
) -> (Remedies, usize) {
    let mut remedies = Remedies::default();
    let mut resyncing = 0;
    for (config, chunks) in layouts {
        let assessed = ChunkAssessment::of(&config, copies, conditions);
        // A replica that waits for its drive to return causes no load, and must not hold up a rebuild.
        let is_copying =
            |member: &Member| !member.in_sync() && !conditions.down.contains(&member.location.drive);
        if assessed.resyncing && config.members.iter().any(is_copying) {
            resyncing += chunks;
        }
        if let Some(remedy) = Remedy::of(state, &config, &assessed, placer) {
            *remedies.count_mut(remedy) += chunks;
        }
    }
    (remedies, resyncing)
}

/// Returns whether a session could resync, add or remove a replica of the chunk now.
fn can_improve(
    state: &MetaState,
    config: &Configuration,
    copies: u8,
    conditions: &DriveConditions,
    placer: &Placer,
) -> bool {
    let assessed = ChunkAssessment::of(config, copies, conditions);
    let can_resync = config.members.iter().any(|member| {
        member.state == MemberState::Stale
            && !state.drive_down(member.location.drive)
            && !shares_node_with_member(config, member, conditions)
    });
    let (kept, _) = nodes_and_zones(state, &assessed.kept);
    let has_target = || placer.has_candidate(&kept, |drive| config.member(drive).is_none());
    can_resync
        || assessed.oversized
        || assessed.reassignment.is_some()
        || (assessed.missing && assessed.may_grow() && has_target())
}

/// The items that are collected for a branch's next command.
#[derive(Default)]
struct Healing {
    place: Vec<PlaceItem>,
    prune: Vec<PruneItem>,
    /// The number of chunks that resync, in the ranks that have been visited. Later ranks do not count yet,
    /// so a chunk with fewer copies need not wait for them.
    resyncing: usize,
}

impl Healing {
    /// Only one command is proposed, and removals come first.
    fn may_place(&self) -> bool {
        self.prune.is_empty() && self.place.len() < ITEMS_MAX
    }

    fn may_grow(&self) -> bool {
        self.may_place() && self.resyncing < RESYNCING_MAX
    }

    /// Returns whether the command can take one of the remedies that are `left` to find.
    fn has_room_for_any(&self, left: &Remedies) -> bool {
        (left.prune > 0 && self.prune.len() < ITEMS_MAX)
            || (left.reassign > 0 && self.may_place())
            || (left.grow > 0 && self.may_grow())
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

        // A stale member is evicted only if a drive exists that can take its place.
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
    fn count_mut(&mut self, remedy: Remedy) -> &mut usize {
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
    let Some(row) = state.branches().get(&branch) else { return false };
    let is_ordered = row.phase() == Phase::Creating || row.sealing.is_some_and(|seal| !seal.drained);
    is_ordered && row.session.is_none() && row.assigned.is_none()
}

/// Returns whether the branch's session would create or seal it. Nodes accept such sessions beyond their usual limit.
fn has_higher_limit(row: &Branch) -> bool {
    row.pending_placement().is_some() || row.sealing.is_some_and(|s| !s.drained)
}

/// Chooses a drive for one more replica of a chunk.
fn place_one(
    state: &MetaState,
    (branch, chunk): (BranchId, ChunkIndex),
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
    let occupied = state.drives_with_replica(branch, chunk, config);
    let apart = placer.place_replica(copies, &every, &zones, &occupied);
    let drive = apart.or_else(|| placer.place_replica(copies, &kept, &zones, &occupied))?;

    // If the node already has an in-sync member, the new replica replaces that one.
    let node = state.drives().get(&drive)?.node;
    let colocated = config.members.iter().find(|m| m.state == MemberState::InSync && m.location.node == node);
    let replaces = colocated.map(|m| m.location.drive).or(assessed.victim);
    Some(PlaceItem { chunk, from: config.number, drive, replaces })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{ConfigNumber, Incarnation};

    #[test]
    fn two_drives_of_one_node_count_as_one_copy() {
        let member = |node: u32, drive: u64, state| {
            let location = ReplicaLocation {
                node: NodeId(node),
                drive: DriveId(drive),
                incarnation: Incarnation(drive),
            };
            Member { location, state }
        };
        let fine = DriveConditions {
            out: BTreeSet::new(),
            full: BTreeSet::new(),
            down: BTreeSet::new(),
            mass_failure: false,
            stalled: false,
            zones: BTreeMap::new(),
        };
        let assessment =
            |members| ChunkAssessment::of(&Configuration { number: ConfigNumber(5), members }, 3, &fine);
        let two = member(2, 20, MemberState::InSync);
        let three = member(3, 30, MemberState::InSync);
        let fills = member(1, 11, MemberState::Stale);
        // The resyncing replica replaces the leaving one on the same node.
        let j = assessment([member(1, 10, MemberState::Leaving), two, three, fills].into_iter().collect());
        assert_eq!((j.missing, j.surplus, j.kept.len()), (false, None, 3));
        // The replica on the same node is in-sync again, so the resyncing one is surplus.
        let j = assessment([member(1, 10, MemberState::InSync), two, three, fills].into_iter().collect());
        assert_eq!((j.missing, j.surplus), (false, Some(DriveId(11))));
        // With replicas on only two nodes, a third node is needed.
        let j = assessment([member(1, 10, MemberState::InSync), two, fills].into_iter().collect());
        assert!(j.missing && j.can_grow && j.kept == [DriveId(10), DriveId(20)]);
        // A leaving member stays instead.
        let leaves = member(3, 30, MemberState::Leaving);
        let j = assessment([member(1, 10, MemberState::InSync), two, fills, leaves].into_iter().collect());
        assert_eq!((j.missing, j.reassignment), (true, Some((DriveId(30), None))));
        // A resyncing member replaces the one whose drive is out.
        let out = DriveConditions { out: BTreeSet::from([DriveId(30)]), ..fine.clone() };
        let all = [two, three, member(1, 10, MemberState::InSync), member(4, 40, MemberState::Stale)];
        let c = Configuration { number: ConfigNumber(5), members: all.into_iter().collect() };
        let j = ChunkAssessment::of(&c, 3, &out);
        assert_eq!((j.missing, j.reassignment), (false, Some((DriveId(40), Some(DriveId(30))))));
        // That also holds if both are on the same node.
        let out = DriveConditions { out: BTreeSet::from([DriveId(10)]), ..fine.clone() };
        let all = [member(1, 10, MemberState::InSync), two, three, fills];
        let c = Configuration { number: ConfigNumber(5), members: all.into_iter().collect() };
        let j = ChunkAssessment::of(&c, 3, &out);
        assert_eq!((j.missing, j.reassignment), (false, Some((DriveId(11), Some(DriveId(10))))));
    }
}
