//! Reclaims the space of discarded extents.
//!
//! A physical extent without data, or a zero marker, is freed once it has no purpose left. It has a purpose
//! while it hides older data, while a resync targets its replica, or while its version is above the durable
//! watermark, because a fence must then report it. An entirely zero extent that is still needed is replaced
//! by a marker. Candidates are examined after each flush.

use crate::context::{Context, Phase};
use crate::format::entry::DROP_EXTENTS;
use crate::format::page::States;
use crate::ids::{PhysicalExtent, ReplicaIndex};
use crate::space::allocator::Allocator;
use crate::space::table::{Allocation, TableEntry};
use crate::state::Disk;
use crate::write::intake::ExtentRange;
use crate::write::op::Completion;
use proto::{Generation, Set, Version};
use std::collections::{BTreeMap, VecDeque};

/// Candidates examined after a flush while guests are writing.
const CANDIDATES_PER_FLUSH: usize = 1024;
/// Candidates examined after a flush that no guest write is waiting behind.
const CANDIDATES_PER_IDLE_FLUSH: usize = 16_384;

/// The decision about a candidate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Verdict {
    Free,
    ConvertToMarker,
    /// Examine it again after the next flush.
    Later,
    /// Forget it. It becomes a candidate again if it or its chain changes.
    Keep,
}

/// The queue of extents and markers that may hold no data.
#[derive(Default)]
pub(crate) struct Reclaimer {
    queue: VecDeque<PhysicalExtent>,
    /// The members of `queue`. Without this set, a guest that repeats a discard would grow the queue forever.
    queued: Set<PhysicalExtent>,
}

impl Reclaimer {
    pub fn add(&mut self, candidate: PhysicalExtent) {
        if self.queued.insert(candidate) {
            self.queue.push_back(candidate);
        }
    }

    /// Finds all candidates after a mount.
    pub fn scan_table(&mut self, disk: &Disk) {
        let is_empty = |physical: &PhysicalExtent| {
            disk.table.get(*physical).allocation == Allocation::Owned && disk.holds_no_data(*physical)
        };
        disk.table
            .used_extents()
            .filter(is_empty)
            .chain(disk.table.markers())
            .for_each(|candidate| self.add(candidate));
    }

    /// Reconsiders `newer` after the entry below it was removed, because it may have nothing left to hide.
    pub fn on_older_removed(&mut self, disk: &Disk, newer: Option<PhysicalExtent>) {
        if let Some(newer) = newer.filter(|newer| !disk.table.get(*newer).states.any_data()) {
            self.add(newer);
        }
    }

    /// Examines a bounded number of candidates, and queues the entries that free or convert them.
    pub fn run(&mut self, cx: &mut Context, allocator: &Allocator, guests_paused: bool) {
        if cx.phase != Phase::Running {
            return;
        }
        let out_of_space = u64::from(cx.disk().table.free_soon()) <= allocator.committed(cx.now);
        // Extents are grouped so that one drop entry can free each group.
        let mut groups: BTreeMap<(ReplicaIndex, Generation, u32, Verdict), Vec<u32>> = BTreeMap::new();
        let mut markers: BTreeMap<ReplicaIndex, Vec<(Generation, u32)>> = BTreeMap::new();
        let limit = if guests_paused { CANDIDATES_PER_IDLE_FLUSH } else { CANDIDATES_PER_FLUSH };
        for _ in 0..self.queue.len().min(limit) {
            let Some(candidate) = self.queue.pop_front() else { break };
            self.queued.remove(&candidate);
            match examine(cx, candidate, out_of_space) {
                Verdict::Keep => {}
                Verdict::Later => self.add(candidate),
                verdict => {
                    let TableEntry { replica, generation, extent, .. } = *cx.disk().table.get(candidate);
                    let extent = u32::from(extent);
                    if candidate.is_marker() {
                        markers.entry(replica).or_default().push((generation, extent));
                    } else {
                        groups
                            .entry((replica, generation, extent / DROP_EXTENTS, verdict))
                            .or_default()
                            .push(extent);
                    }
                }
            }
        }
        for ((replica, generation, _, verdict), mut extents) in groups {
            extents.sort_unstable();
            extents.dedup();
            let queued = match verdict {
                Verdict::ConvertToMarker => convert_to_markers(cx, allocator, replica, generation, &extents),
                _ => cx.queue_drop(replica, generation, &extents, Completion::None),
            };
            if !queued {
                // The range is locked or there is no room for markers. Try again after the next flush.
                let retry = extents.iter().filter_map(|extent| cx.disk().find(replica, *extent, generation));
                retry.for_each(|candidate| self.add(candidate));
            }
        }
        for (replica, list) in markers {
            if cx.disk().records.replica(replica).pending_marker_changes > 0 {
                // A conversion above may depend on one of these markers, so the verdicts are out of date.
                let retry = list
                    .iter()
                    .filter_map(|(generation, extent)| cx.disk().find_marker(replica, *extent, *generation));
                retry.for_each(|candidate| self.add(candidate));
            } else {
                cx.clear_marker_list(replica, &list);
            }
        }
    }
}

/// Replaces entirely zero physical extents with markers. Returns false if that is not possible now.
fn convert_to_markers(
    cx: &mut Context,
    allocator: &Allocator,
    replica: ReplicaIndex,
    generation: Generation,
    extents: &[u32],
) -> bool {
    if cx.intake.conflicts(&ExtentRange::spanning(replica, extents))
        || !allocator.can_add_markers(cx, replica, generation, extents)
    {
        return false;
    }
    let disk = cx.disk();
    let versions =
        extents.iter().filter_map(|extent| Some(disk.version(disk.find(replica, *extent, generation)?)));
    cx.set_markers(replica, generation, extents, versions.max().unwrap_or(Version::ZERO), true);
    cx.queue_drop(replica, generation, extents, Completion::None);
    true
}

/// Decides what to do with a candidate. `out_of_space` is true if writes are being refused for lack of space.
fn examine(cx: &Context, candidate: PhysicalExtent, out_of_space: bool) -> Verdict {
    let disk = cx.disk();
    if !disk.table.exists(candidate) {
        return Verdict::Keep;
    }
    let entry = disk.table.get(candidate);
    let flushed = matches!(entry.allocation, Allocation::Owned | Allocation::Marker);
    // A replica that is being deleted may no longer have a branch record.
    if !flushed || !disk.holds_no_data(candidate) || !disk.records.is_live(entry.replica) {
        return Verdict::Keep;
    }
    let replica = disk.records.replica(entry.replica);
    if cx.intake.has_pending_write(candidate) || replica.pending_marker_changes > 0 {
        return Verdict::Later;
    }
    let all_zero = entry.states == States::ALL_ZERO;
    // Zero blocks hide older data. Absent blocks do not.
    let hides = entry.states.any_zero() && (disk.has_parent(entry.replica) || entry.older.is_some());
    if hides && !cx.bugs().drop_hiding_zero {
        let has_own_marker =
            entry.older.is_marker() && disk.table.get(entry.older).generation == entry.generation;
        return match (candidate.is_marker(), all_zero || has_own_marker, replica.attempt.is_none()) {
            (true, _, _) => examine_hiding_marker(disk, entry),
            (false, false, _) => Verdict::Keep,
            (false, true, true) => Verdict::ConvertToMarker,
            (false, true, false) => Verdict::Later,
        };
    }
    if replica.attempt.is_some() {
        Verdict::Later
    } else if entry.version() <= disk.records.branch_of(entry.replica).stored_durable {
        Verdict::Free
    } else if out_of_space && !candidate.is_marker() && all_zero {
        // The durable watermark may be waiting for a write that needs this space, so waiting for the
        // watermark could deadlock.
        Verdict::ConvertToMarker
    } else {
        Verdict::Later
    }
}

/// A marker that hides older data may be freed only if the physical extent of its own generation has all 16
/// blocks. That extent must be flushed, because a power loss can still drop an unflushed large write.
fn examine_hiding_marker(disk: &Disk, marker: &TableEntry) -> Verdict {
    let own = disk.find(marker.replica, u32::from(marker.extent), marker.generation);
    // An extent without data does not count, because it will itself be replaced by the marker.
    match own.filter(|own| disk.present_mask(*own) == u16::MAX && disk.has_data(*own)) {
        Some(own) if disk.table.get(own).allocation == Allocation::Owned => Verdict::Free,
        Some(_) => Verdict::Later,
        None => Verdict::Keep,
    }
}
