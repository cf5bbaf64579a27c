//! The planner compares the desired state with the actual state, and proposes commands that close the gap.
//!
//! In the desired state, every branch with pending work has a session, and every chunk has exactly its number
//! of copies on drives that are not *out*. A drive is out if it or its node is being drained, it was rolled
//! back, it has failed, or it has been down for longer than `down_out` while its node is not in maintenance.
//! During a mass failure, being down or failed does not make a drive out.
//!
//! Branches are queued when the change log mentions them, and by a periodic scan. For each one, `plan_branch`
//! assigns a maintenance session if needed, and then adds or removes replicas according to a
//! `ChunkAssessment`. The session copies the data. Every command carries the state that the planner saw, so
//! an outdated plan has no effect. Where a limit makes work wait, `priority` decides the order.

mod balance;
pub(super) mod capacity;
mod driver;
mod follow;
mod loads;
pub mod placement;
mod priority;
mod provision;
pub(super) mod relocate;
mod versions;

use crate::planner::balance::Balance;
use crate::planner::follow::Follow;
use crate::planner::priority::SessionQueue;
use crate::status::progress::ResyncWatchdog;
use meta::MetaState;
use proto::limits::MEMBERS_MAX;
use proto::{BranchId, Configuration, DriveId, LogIndex, Member, MemberState, NodeId, Span, Time};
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
    versions: MixedVersions,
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

/// Returns whether the member's node has another in-sync replica of the chunk that stays. Two replicas on one
/// node count as one copy, because they fail together.
fn shares_node_with_member(config: &Configuration, m: &Member, conditions: &DriveConditions) -> bool {
    config.members.iter().any(|o| {
        let other = o.location.drive;
        let stays = o.state == MemberState::InSync;
        stays
            && o.location.node == m.location.node
            && other != m.location.drive
            && !conditions.out.contains(&other)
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
        let is_out = |m: &Member| {
            conditions.out.contains(&m.location.drive) || conditions.is_duplicate(config, copies, m)
        };
        // A stale member that cannot be resynced does not count as a copy.
        let cannot_resync = |m: &Member| {
            let lost = is_out(m) || conditions.full.contains(&m.location.drive) || conditions.stalled;
            m.state == MemberState::Stale && (lost || shares_node_with_member(config, m, conditions))
        };
        let keeps = |m: &&Member| m.state != MemberState::Leaving && !is_out(m) && !cannot_resync(m);
        let kept: Vec<DriveId> = config.members.iter().filter(keeps).map(|m| m.location.drive).collect();
        let is_down = |m: &Member| conditions.down.contains(&m.location.drive);
        let is_good = |m: &Member| m.state == MemberState::InSync && !is_out(m) && !is_down(m);
        let good = config.members.iter().filter(|m| is_good(m)).count();
        let resyncing = config.members.iter().filter(keeps).any(|m| m.state == MemberState::Stale);
        let oversized = config.number.0 > 0 && good >= copies && config.members.len() > copies;
        let is_surplus = |m: &&Member| match m.state {
            MemberState::Leaving => is_out(m),
            MemberState::InSync | MemberState::Stale => !is_good(m) || good > copies,
        };
        // Order of removal: members on drives that are out, then stale or unreachable members, then the newest.
        let rank = |m: &&Member| (is_out(m), !is_good(m), m.location.incarnation);
        let surplus = config.members.iter().filter(|m| oversized && is_surplus(m)).max_by_key(rank);
        // Evict the newest member. It has the least data, whereas an older one could be the last copy if the
        // in-sync members are lost.
        let evictable = config
            .members
            .iter()
            .filter(|m| good > 0 && cannot_resync(m))
            .max_by_key(|m| m.location.incarnation)
            .map(|m| m.location.drive);
        let missing = config.number.0 > 0 && kept.len() < copies;
        let apart = |m: &&Member| {
            let node = m.location.node;
            let drive = m.location.drive;
            let mut others = config.members.iter().map(|o| o.location).filter(|o| kept.contains(&o.drive));
            !others.any(|o| o.node == node || conditions.share_zone(o.drive, drive))
        };
        let stays = config
            .members
            .iter()
            .filter(|m| missing && !conditions.stalled && m.state == MemberState::Leaving && !is_out(m))
            .find(apart)
            .map(|m| (m.location.drive, None));
        let victim = config
            .members
            .iter()
            .find(|m| is_out(m) && m.state == MemberState::InSync)
            .map(|m| m.location.drive);
        let successor = config.members.iter().filter(keeps).find(|m| m.state == MemberState::Stale);
        let successor =
            successor.filter(|_| !missing && victim.is_some()).map(|m| (m.location.drive, victim));
        ChunkAssessment {
            oversized,
            surplus: surplus.map(|m| m.location.drive),
            missing,
            reassignment: stays.or(successor),
            resyncing,
            can_grow: config.members.len() < MEMBERS_MAX.min(copies + 2),
            evictable,
            kept,
            victim,
        }
    }
    fn may_grow(&self) -> bool {
        self.can_grow || self.evictable.is_some()
    }
}

/// The releases in the latest survey.
#[derive(Debug, Default)]
pub(crate) struct MixedVersions {
    versions: BTreeSet<String>,
    /// Since when this leader has seen more than one.
    since: Option<Time>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{ConfigNumber, Incarnation, ReplicaLocation};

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
