//! Chooses the moves of a balance job, from the usage and the number of replicas of each drive. The leader
//! builds a [`Loads`] from the heartbeats for each *round* of moves (`balance.rs`).
//!
//! A *copyset* is one of the few combinations of nodes that may store a chunk together (`placement.rs`). A
//! *slice* is a part of a large drive that counts as a drive of its own. A *branch* is one line of a volume's
//! history.
//!
//! Balancing has two kinds of move. Both stay within a pool, and either keep a chunk on a copyset or stay within
//! one node. Only a move for space off a drive that is nearly full may leave the copysets
//! (`docs/design/placement.md#usable-capacity`).
//!
//! - A *move for space* takes a large replica to a drive that is clearly emptier afterwards than the source
//!   was before. Each one lowers the higher of two fill levels, so these moves come to an end, and the
//!   opposite move is possible only after guests have changed the levels by twice the margin.
//! - A *move for count* evens out the number of replicas per byte of capacity, which spreads the I/O and the
//!   future growth of thin volumes. It never makes the target so full that a move for space would undo it.
//!
//! A replica moves between the slices of one drive only for space, and only off a slice that is filling up.
//!
//! A *move for latency* takes a replica of a volume with `latency=low` off a slow drive, and may leave the copysets. No
//! move brings such a replica to a slow drive, except as the last way to relieve a drive that is nearly full.
//!
//! The moves towards a guest (`follow`) are chosen here too. They may leave the copysets, and balancing undoes them only
//! on a drive that is nearly full.
//!
//! A round may always have a few moves. Unless it has a move for space, it grows into a *batch* for as long as its
//! replicas hold little data (`docs/design/failures.md#empty-chunks`).

use crate::core::branches::chunks::is_healthy;
use crate::core::commands::total;
use crate::core::leader::Core;
use crate::core::placement::planner::balance::ReplicaMove;
use crate::core::placement::planner::placement::Candidate;
use crate::core::placement::planner::relocate::placer_in;
use crate::core::placement::planner::slices::Slice;
use crate::core::placement::pools::speed::Destination;
use crate::core::placement::reservations::GUEST_MARGIN_PERCENT;
use crate::core::placement::sizes::portion;
use crate::state::MetaState;
use proto::control::{LARGEST_REPLICAS_MAX, ReplicaSize};
use proto::{BranchId, ChunkIndex, Configuration, DriveId, NodeId};
use schema::rows::Placement;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// One percent of a drive's capacity. Fill levels are in millionths.
const PERCENT: u64 = 10_000;
/// After a move for space, the target is at least this much emptier than the source was.
const MARGIN: u64 = 5 * PERCENT;
/// An automatic job starts only for a drive that is at least this full. An emptier one is in no danger.
const START_FILL: u64 = 40 * PERCENT;
/// The margin of the move that justifies an automatic job. It exceeds `MARGIN`, so that the next job does not
/// start as soon as one has ended.
const START_MARGIN: u64 = 10 * PERCENT;
/// Replicas may leave their copysets from a drive that is this close to `full_percent`. With the default thresholds,
/// that is before the drive raises a warning.
const NEARLY_FULL: u64 = 20 * PERCENT;
/// A move for latency leaves its target this far below `full_percent`. It exceeds `NEARLY_FULL`, so that a replica that
/// had to leave for space does not return at once.
const HEADROOM: u64 = 30 * PERCENT;
/// Like `HEADROOM`, for the replicas that a drive gets because their guest is on its node. With the default thresholds,
/// it admits the 69 percent for which a cluster of seven hosts is planned.
const GUEST_HEADROOM: u64 = 25 * PERCENT;
/// The maximum number of moves in a batch.
const BATCH_MOVES_MAX: usize = 2048;
/// A batch copies at most this percentage of the least space that any drive has left for guests. Moves for space wait
/// for the batch, so it must end long before guests can fill a drive.
const BATCH_SPACE_PERCENT: u64 = 10;

/// Returns the margin for a drive at the level `fill`. It shrinks to a tenth as the drive approaches the level `full`,
/// because the margin is space on other drives that guests could otherwise never use.
fn narrowed(margin: u64, fill: u64, full: u64) -> u64 {
    margin * full.saturating_sub(fill).clamp(PERCENT, START_MARGIN) / START_MARGIN
}

/// Where the chunk of a move may end up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// On a copyset, or on the same nodes as before.
    Copysets,
    /// On any nodes that keep its copies as far apart as they were.
    AnyNodes,
}

/// A drive in service, including the effect of the moves chosen so far.
#[derive(Clone, Copy)]
struct Load<'a> {
    drive: DriveId,
    /// The drive of which this is a slice, or else `drive`.
    whole: DriveId,
    slice: Option<Slice>,
    node: NodeId,
    capacity: u64,
    used: u64,
    replicas: u64,
    largest: &'a [ReplicaSize],
    /// The bytes by which its replicas grow on another drive, because their compression has been turned off.
    expanding: u64,
    /// The bytes in replicas that `size_of` takes for empty, until the first move off the drive accounts for them.
    overlooked: u64,
    free_slots: u32,
    accepts_replicas: bool,
}

impl Load<'_> {
    /// Returns whether another replica of the branch would be where it belongs on this drive.
    fn is_home(&self, branch: BranchId) -> bool {
        self.slice.is_none_or(|slice| slice.is_home(branch, self.replicas + 1))
    }

    /// Returns the fill level that the drive has with `used` bytes.
    fn fill_at(&self, used: u64) -> u64 {
        let fill = u128::from(used) * u128::from(100 * PERCENT) / u128::from(self.capacity.max(1));
        u64::try_from(fill).unwrap_or(u64::MAX).min(200 * PERCENT)
    }

    fn fill_with(&self, more: u64) -> u64 {
        self.fill_at(self.used.saturating_add(more))
    }

    /// Returns the capacity per replica if the drive had `more` additional replicas.
    fn capacity_per_replica(&self, more: u64) -> u64 {
        self.capacity / (self.replicas + more + 1)
    }

    /// Returns the space that a copy of a replica needs. An unreported one counts with the most that it is likely to have.
    fn size_of(&self, state: &MetaState, branch: BranchId, chunk: ChunkIndex) -> u64 {
        let reported = self.largest.iter().find(|size| (size.branch, size.chunk) == (branch, chunk));
        let size = reported.or(self.largest.get(LARGEST_REPLICAS_MAX - 1));
        let row = state.branches().get(&branch).filter(|row| row.may_expand());
        let growth = row.map_or(0, |row| self.expanding.min(row.geometry.chunk_bytes()));
        size.map_or(0, |size| size.bytes.saturating_add(growth))
    }
}

/// One round of choosing moves.
pub(super) struct Loads<'a> {
    core: &'a Core,
    state: &'a MetaState,
    drives: BTreeMap<DriveId, Load<'a>>,
    /// The copysets for each placement and number of copies, computed on demand.
    sets: BTreeMap<(Placement, u8), BTreeSet<Vec<NodeId>>>,
    chosen: Vec<ReplicaMove>,
    /// The chunks in `chosen`.
    taken: BTreeSet<(BranchId, ChunkIndex)>,
    /// The bytes that a batch may still copy, or `None` if the round may not grow into a batch any further.
    batch_bytes: Option<u64>,
    /// The fill level at which guests get no more space.
    full: u64,
}

impl<'a> Loads<'a> {
    pub fn of(core: &'a Core, state: &'a MetaState) -> Loads<'a> {
        let targets: BTreeSet<DriveId> = core.candidates(state, 1).iter().map(|c| c.drive).collect();
        let load = |id: &DriveId| {
            let row = &state.drives()[id];
            let in_service = !state.drive_down(*id) && !row.retired && !state.nodes()[&row.node].drain;
            let status = core.liveness.drive(row.node, *id).filter(|status| in_service && status.serving)?;
            // A drive with many replicas reports on a sample, so even a short list can omit replicas with data.
            let unlisted =
                status.largest.iter().fold(status.used, |rest, size| rest.saturating_sub(size.bytes));
            let load = Load {
                drive: *id,
                whole: state.whole_drive(*id),
                slice: core.slice(state, *id),
                node: row.node,
                capacity: status.capacity,
                used: status.used,
                replicas: state.replicas_on(*id),
                largest: &status.largest,
                expanding: status.expanding,
                overlooked: if status.largest.len() < LARGEST_REPLICAS_MAX { unlisted } else { 0 },
                free_slots: status.free_replica_slots,
                accepts_replicas: targets.contains(id),
            };
            Some((*id, load))
        };
        let drives: BTreeMap<DriveId, Load<'a>> = state.drives().keys().filter_map(load).collect();
        let full = state.settings().full_percent * PERCENT;
        let space_left = |load: &Load| portion(load.capacity, full, 100 * PERCENT).saturating_sub(load.used);
        let batch_bytes =
            drives.values().map(space_left).min().map(|least| portion(least, BATCH_SPACE_PERCENT, 100));
        Loads {
            core,
            state,
            drives,
            sets: BTreeMap::new(),
            chosen: Vec::new(),
            taken: BTreeSet::new(),
            batch_bytes,
            full,
        }
    }

    /// Returns whether the round has `budget` moves, and no room for more as a batch.
    pub fn is_complete(&self, budget: usize) -> bool {
        let moves = self.chosen.len();
        moves >= budget && (self.batch_bytes.is_none() || moves >= BATCH_MOVES_MAX)
    }

    pub fn chosen(&self) -> &[ReplicaMove] {
        &self.chosen
    }

    /// Returns whether a drive is filling up although another one could clearly relieve it.
    pub fn needs_balancing(mut self) -> bool {
        self.choose_large(START_FILL, START_MARGIN, 1);
        !self.chosen.is_empty()
    }

    /// Returns whether a job would start for a drive that a write has found full. Its last report may not show that yet.
    pub fn can_relieve(mut self, drive: DriveId) -> bool {
        for load in self.drives.values_mut() {
            if load.drive == drive {
                load.used = load.used.max(portion(load.capacity, self.full, 100 * PERCENT));
            } else {
                load.largest = &[];
            }
        }
        self.needs_balancing()
    }

    /// Chooses moves for space, until there are `max` moves in all.
    pub fn choose_for_space(&mut self, max: usize) {
        self.choose_large(0, MARGIN, max);
        // The next moves for space must not wait for a batch of replicas that free nothing.
        if !self.chosen.is_empty() {
            self.batch_bytes = None;
        }
    }

    /// Chooses moves of large replicas from the drives that are at least `min_fill` full.
    fn choose_large(&mut self, min_fill: u64, margin: u64, max: usize) {
        let emptiest = self.drives.values().map(|load| load.fill_with(0)).min().unwrap_or(0);
        let full = self.full;
        let sources = self.drives.values().filter(|load| {
            let fill = load.fill_with(0);
            fill >= min_fill.max(emptiest + narrowed(margin, fill, full))
        });
        let mut untried: BTreeMap<DriveId, &[ReplicaSize]> =
            sources.map(|load| (load.drive, load.largest)).collect();

        // Each move starts from the drive that is the fullest by then. Otherwise one drive could give away so much
        // that it has to take replicas from the others later.
        while self.chosen.len() < max {
            let fullest =
                untried.iter_mut().map(|(drive, sizes)| (self.drives[drive].fill_with(0), *drive, sizes));
            let Some((fill, drive, sizes)) = fullest.max_by_key(|(fill, ..)| *fill) else { return };
            let Some(&ReplicaSize { branch, chunk, .. }) = sizes.split_off_first() else {
                untried.remove(&drive);
                continue;
            };
            if let Some(config) = self.state.configuration(branch, chunk) {
                let whole = self.drives[&drive].whole;
                let bytes = self.drives[&drive].size_of(self.state, branch, chunk);
                let rank = |target: &Load| {
                    // A move between the slices of one drive is worthwhile only if the source is filling up.
                    if target.whole == whole && fill < START_FILL {
                        return None;
                    }
                    fill.checked_sub(target.fill_with(bytes) + narrowed(margin, fill, full))
                };
                let reach = if fill + NEARLY_FULL >= full { Reach::AnyNodes } else { Reach::Copysets };
                self.try_move((branch, chunk), &config, drive, bytes, reach, rank);
            }
        }
    }

    /// Chooses moves for latency, until the round is complete.
    pub fn choose_for_latency(&mut self, budget: usize) {
        let state = self.state;
        let limit = self.full.saturating_sub(HEADROOM);
        // A single slow replica sets the latency, so moving only some of a chunk's replicas would gain nothing.
        for branch in state.slowed_branches().into_iter().filter(|branch| state.fits_on_fast_drives(*branch))
        {
            let slow = state.avoided_drives(branch);
            let mut sources = slow.clone();
            sources.retain(|drive| !self.core.planner.balance.may_overstate(*drive));
            let is_slowed =
                |config: &Configuration| config.members.iter().any(|m| sources.contains(&m.location.drive));
            for (chunk, config) in
                state.chunks(branch).into_iter().flat_map(|chunks| chunks.matching(is_slowed))
            {
                if self.is_complete(budget) {
                    return;
                }
                for from in config.members.iter().map(|m| m.location.drive).filter(|d| slow.contains(d)) {
                    let Some(source) = self.drives.get(&from) else { continue };
                    let bytes = source.size_of(self.state, branch, chunk);
                    let rank = |target: &Load| {
                        if slow.contains(&target.drive) {
                            return None;
                        }
                        limit.checked_sub(target.fill_with(bytes))
                    };
                    self.try_move((branch, chunk), &config, from, bytes, Reach::AnyNodes, rank);
                }
            }
        }
    }

    /// Chooses moves for count among the chunks of one branch, until the round is complete.
    pub fn choose_for_count(&mut self, branch: BranchId, budget: usize) {
        let Some(chunks) = self.state.chunks(branch) else { return };
        // The target must still be 25% better off afterwards, or the opposite move would qualify.
        let relieves = |per_replica: u64, source: &Load| per_replica / 5 > source.capacity_per_replica(0) / 4;
        let targets = self.drives.values().filter(|load| load.accepts_replicas);
        let best_per_replica = targets.map(|load| load.capacity_per_replica(1)).max().unwrap_or(0);
        let crowded: BTreeSet<DriveId> = self
            .drives
            .values()
            .filter(|load| relieves(best_per_replica, load))
            .map(|load| load.drive)
            .collect();
        let is_crowded =
            |config: &Configuration| config.members.iter().any(|m| crowded.contains(&m.location.drive));

        for (chunk, config) in chunks.matching(is_crowded) {
            if self.is_complete(budget) {
                return;
            }
            let members = config.members.iter().filter_map(|member| self.drives.get(&member.location.drive));
            let mut sources: Vec<Load> = members.copied().collect();
            sources.sort_by_key(|load| (load.capacity_per_replica(0), load.drive));
            for source in sources {
                let bytes = source.size_of(self.state, branch, chunk);
                let fill = source.fill_at(source.used.saturating_sub(bytes));
                let fill_max = fill + narrowed(MARGIN, fill + MARGIN, self.full);
                // Slices differ in their counts on purpose, so that alone must not scatter a branch over them.
                let position = |load: &Load| load.slice.map(|slice| slice.position);
                let rank = |target: &Load| {
                    let per_replica = target.capacity_per_replica(1);
                    let is_worthwhile = relieves(per_replica, &source)
                        && target.fill_with(bytes) < fill_max
                        && target.whole != source.whole
                        && (target.is_home(branch) || position(target) == position(&source));
                    is_worthwhile.then_some(per_replica)
                };
                self.try_move((branch, chunk), &config, source.drive, bytes, Reach::Copysets, rank);
            }
        }
    }

    /// Moves the chunk's replica on `from` to the drive with the highest `rank`, if there is one. A drive
    /// without a rank is not a worthwhile target. A fast target comes first if the volume asks for
    /// one, then a target on a copyset, and then the branch's home slice.
    fn try_move(
        &mut self,
        (branch, chunk): (BranchId, ChunkIndex),
        config: &Configuration,
        from: DriveId,
        bytes: u64,
        reach: Reach,
        rank: impl Fn(&Load) -> Option<u64>,
    ) {
        let balance = &self.core.planner.balance;
        let copies = self.state.branches()[&branch].class.copies();
        let taken = self.taken.contains(&(branch, chunk));
        let movable =
            is_healthy(config, copies) && config.member(from).is_some() && !self.state.is_frozen(branch);
        if taken || !movable || balance.may_overstate(from) {
            return;
        }

        let state = self.state;
        let drives = &self.drives;
        let source = drives[&from];
        let placement = state.branch_placement(branch);
        let entry = self.sets.entry((placement.clone(), copies));
        let sets = &*entry.or_insert_with(|| copysets(state, drives, &placement, copies));
        let keeps_copyset = |target: &Load| {
            target.node == source.node || sets.contains(&nodes_after(config, from, target.node))
        };

        // A replica on the node of its guest leaves that node only if its drive is nearly full or too slow.
        let volume = state.branches()[&branch].volume;
        let guest = state.followed_guest(volume).map(|(node, _)| node);
        let avoided = state.avoided_drives(branch);
        let is_nearly_full = source.fill_with(0) + NEARLY_FULL >= self.full;
        let stays_with_guest = guest.or(self.core.planner.follow.last_node(volume)) == Some(source.node)
            && !is_nearly_full
            && !avoided.contains(&from);

        let may_leave_copysets = reach == Reach::AnyNodes;
        let fits = |target: &Load| {
            // A new replica would erase a removed one, which may have the only intact version of a block.
            if config.member(target.drive).is_some() || state.has_removed_replica(target.drive, branch, chunk)
            {
                return false;
            }
            if state.pool_of(target.drive) != state.pool_of(from) || !state.allows(&placement, target.drive) {
                return false;
            }
            if stays_with_guest && target.node != source.node {
                return false;
            }
            // A slow drive is only the last way to relieve a drive that is nearly full.
            if avoided.contains(&target.drive) && !(is_nearly_full && may_leave_copysets) {
                return false;
            }
            // A job that moved replicas back might never end.
            if balance.has_left(branch, chunk, target.drive) {
                return false;
            }
            keeps_copyset(target) || (may_leave_copysets && stays_apart(state, config, from, target))
        };
        let ranked =
            drives.values().filter(|load| load.accepts_replicas).filter_map(|load| Some((rank(load)?, load)));
        let best = ranked.filter(|(_, load)| fits(load)).max_by_key(|(rank, load)| {
            (
                !avoided.contains(&load.drive),
                keeps_copyset(load),
                load.is_home(branch),
                *rank,
                Reverse(load.drive),
            )
        });
        let Some(to) = best.map(|(_, load)| load.drive) else { return };

        // The target's reported usage may be too low. Waiting for it is cheaper than moving the replica
        // twice.
        if balance.may_understate(to) {
            return;
        }
        self.add_move(ReplicaMove { branch, chunk, from, to }, bytes);
    }

    /// Chooses moves that give each chunk of the branch a replica on `node`, until the round is complete.
    /// Returns false if the node has no drive for the next one.
    pub fn choose_for_guest(&mut self, branch: BranchId, node: NodeId, budget: usize) -> bool {
        let state = self.state;
        let Some(chunks) = state.chunks(branch) else { return true };
        if state.is_frozen(branch) {
            return true;
        }
        let copies = state.branches()[&branch].class.copies();
        let destination = state.destination(state.branches()[&branch].volume);
        let placement = &destination.placement;
        let limit = self.core.fill_limit_for_guests(state, node, &placement.pool);
        let is_remote =
            |config: &Configuration| config.members.iter().all(|member| member.location.node != node);

        for (chunk, config) in chunks.matching(|config| is_healthy(config, copies) && is_remote(config)) {
            if self.is_complete(budget) {
                break;
            }
            let locations = || config.members.iter().map(|member| member.location);
            if locations().any(|at| !self.drives.contains_key(&at.drive)) {
                continue;
            }
            let bytes =
                locations().map(|at| self.drives[&at.drive].size_of(state, branch, chunk)).max().unwrap_or(0);
            let Some(target) = self.target_on(node, branch, &destination, bytes, limit) else { return false };
            let entry = self.sets.entry((placement.clone(), copies));
            let sets = &*entry.or_insert_with(|| copysets(state, &self.drives, placement, copies));

            // Unlike the fullest drive, the newest replica is the same choice for adjacent chunks, which stay together.
            let source = locations()
                .filter(|at| stays_apart(state, &config, at.drive, &target))
                .max_by_key(|at| (sets.contains(&nodes_after(&config, at.drive, node)), at.incarnation));
            if let Some(source) = source {
                self.add_move(ReplicaMove { branch, chunk, from: source.drive, to: target.drive }, bytes);
            }
        }
        true
    }

    /// Returns a drive of the node that stays within the fill level `limit` with `bytes` more, beside the space that jobs
    /// have reserved. The branch's home slices come first, and then the emptiest drive.
    fn target_on(
        &self,
        node: NodeId,
        branch: BranchId,
        destination: &Destination,
        bytes: u64,
        limit: u64,
    ) -> Option<Load<'a>> {
        let Destination { placement, avoided, .. } = destination;
        let fill =
            |load: &Load| load.fill_with(bytes.saturating_add(self.core.granted(self.state, load.drive)));
        self.drives
            .values()
            .copied()
            .filter(|load| {
                load.node == node && load.accepts_replicas && self.state.allows(placement, load.drive)
            })
            .filter(|load| fill(load) <= limit && !avoided.contains(&load.drive))
            .min_by_key(|load| (!load.is_home(branch), fill(load), load.replicas))
    }

    /// Records a move, and its effect on both drives.
    fn add_move(&mut self, chosen: ReplicaMove, bytes: u64) {
        let mut copied = bytes;
        if let Some(load) = self.drives.get_mut(&chosen.from) {
            copied = copied.saturating_add(std::mem::take(&mut load.overlooked));
            load.used = load.used.saturating_sub(bytes);
            load.replicas = load.replicas.saturating_sub(1);
        }
        if let Some(load) = self.drives.get_mut(&chosen.to) {
            load.used = load.used.saturating_add(bytes);
            load.replicas += 1;
            load.free_slots = load.free_slots.saturating_sub(1);
            load.accepts_replicas &= load.free_slots > 1;
        }
        self.batch_bytes = self.batch_bytes.and_then(|left| left.checked_sub(copied));
        self.taken.insert((chosen.branch, chosen.chunk));
        self.chosen.push(chosen);
    }
}

impl Core {
    /// Returns the fill level up to which the node's drives in `pool` take replicas for the sake of local guests. Above
    /// it, they keep their portion of the space that the rebuild of any other node would need.
    fn fill_limit_for_guests(&self, state: &MetaState, node: NodeId, pool: &str) -> u64 {
        // The capacity and the used bytes of each node in the pool.
        let mut nodes: BTreeMap<NodeId, (u64, u64)> = BTreeMap::new();
        for (drive, row) in state.drives() {
            if state.is_in_service(row) && state.pool_of(*drive) == pool {
                let (capacity, used) = self.space(state, *drive);
                let sums = nodes.entry(row.node).or_default();
                *sums = (sums.0.saturating_add(capacity), sums.1.saturating_add(used));
            }
        }

        // If a node fails, its data is spread over the capacity of all others, and raises their fill level.
        let whole = total(nodes.values().map(|(capacity, _)| *capacity));
        nodes.remove(&node);
        let rise =
            |(capacity, used): &(u64, u64)| portion(*used, 100 * PERCENT, whole.saturating_sub(*capacity));
        let for_rebuild = nodes.values().map(rise).max().unwrap_or(0);
        let headroom = GUEST_HEADROOM.max(for_rebuild.saturating_add(GUEST_MARGIN_PERCENT * PERCENT));
        (state.settings().full_percent * PERCENT).saturating_sub(headroom)
    }

    /// Returns the bytes that the node can still take for a new volume of a local guest.
    pub(crate) fn room_for_guest(&self, state: &MetaState, node: NodeId, destination: &Destination) -> u64 {
        let Destination { placement, avoided, .. } = destination;
        let limit = self.fill_limit_for_guests(state, node, &placement.pool);
        let drives = state.drives().iter().filter(|(drive, row)| {
            let is_usable =
                state.is_in_service(row) && !state.drive_down(**drive) && !avoided.contains(drive);
            row.node == node && is_usable && state.allows(placement, **drive)
        });
        total(drives.map(|(drive, _)| {
            let (capacity, used) = self.space(state, *drive);
            portion(capacity, limit, 100 * PERCENT)
                .saturating_sub(used)
                .saturating_sub(self.granted(state, *drive))
        }))
    }
}

/// Returns the sorted nodes of a chunk after its replica on `from` has moved to the node `to`.
fn nodes_after(config: &Configuration, from: DriveId, to: NodeId) -> Vec<NodeId> {
    let others = config.members.iter().map(|member| member.location).filter(|other| other.drive != from);
    let mut nodes: Vec<NodeId> = others.map(|other| other.node).chain([to]).collect();
    nodes.sort_unstable();
    nodes
}

/// Returns whether the chunk is on as many nodes and in as many zones after its replica on `from` has moved.
fn stays_apart(state: &MetaState, config: &Configuration, from: DriveId, target: &Load) -> bool {
    let others = || config.members.iter().map(|member| member.location).filter(|other| other.drive != from);
    let zone = state.zone_of(target.drive);
    others().all(|other| other.node != target.node)
        && (zone == state.zone_of(from) || others().all(|other| state.zone_of(other.drive) != zone))
}

/// Returns the copysets of the placement's drives in service. Full drives take part, because the other replicas of a chunk
/// stay where they are, and they are likely to be on full drives too.
fn copysets(
    state: &MetaState,
    drives: &BTreeMap<DriveId, Load>,
    placement: &Placement,
    copies: u8,
) -> BTreeSet<Vec<NodeId>> {
    let candidate = |load: &Load| Candidate {
        drive: load.drive,
        node: load.node,
        zone: state.nodes()[&load.node].zone.clone(),
        free: load.capacity.saturating_sub(load.used),
        load: load.replicas,
        slice: load.slice,
    };
    placer_in(state, placement, drives.values().map(candidate).collect()).copysets(copies)
}
