//! Frees the metadata and space that a guest's discards leave behind. Changed entries become *candidates*,
//! and the store has them examined after each flush.
//!
//! A discard leaves a *layer* (one generation's blocks in a 64 KiB extent) without data, or a *zero marker*,
//! which stands for an entirely discarded extent and takes only one bit on the drive. Such an entry must stay
//! in these cases:
//!
//! - Its zeroes *hide* an older generation or the parent of a clone. Without them, the discarded data would
//!   return.
//! - Its version is above the *durable watermark*, so another replica may lack the discard. The next
//!   session's *fence* must then be able to report it.
//! - A resync *attempt* is filling the replica, and may yet fetch older data beneath the zeroes.
//!
//! An entirely zero layer that must stay is replaced by a marker.

use crate::context::{Context, Phase};
use crate::format::entry::DROP_EXTENTS;
use crate::format::states::States;
use crate::ids::{LayerId, ReplicaIndex};
use crate::space::allocator::Allocator;
use crate::state::Disk;
use crate::table::{Allocation, TableEntry};
use crate::write::intake::ExtentRange;
use crate::write::op::{Completion, MarkerOrigin};
use proto::bugs::Bug;
use proto::{Generation, Set, Span, Time, Version};
use std::collections::{BTreeMap, VecDeque};

/// Candidates examined after a flush while guests are writing.
const CANDIDATES_PER_FLUSH: usize = 1024;
/// Candidates examined after a flush that no guest write is waiting behind.
const CANDIDATES_PER_IDLE_FLUSH: usize = 16_384;
/// Candidates examined in one step, and the delay between steps.
const CANDIDATES_PER_STEP: usize = 512;
const STEP_INTERVAL: Span = Span::micros(500);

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

/// An entry of the table that may have no purpose left.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Candidate {
    Layer(LayerId),
    /// The marker of a logical extent in one generation. Its entry may be shared, and may be replaced.
    Marker(ReplicaIndex, Generation, u32),
}

impl Candidate {
    /// Returns the logical extent and the current table entry, if there still is one.
    fn resolve(self, disk: &Disk) -> Option<(u32, LayerId)> {
        match self {
            Candidate::Layer(layer) => Some((disk.table.get(layer).extent.into(), layer)),
            Candidate::Marker(replica, ..) if !disk.records.is_live(replica) => None,
            Candidate::Marker(replica, generation, extent) => {
                Some((extent, disk.find_marker(replica, extent, generation)?))
            }
        }
    }
}

/// The layers that one journal entry can free.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    replica: ReplicaIndex,
    generation: Generation,
    /// Their logical extents, divided by [`DROP_EXTENTS`].
    span: u32,
    verdict: Verdict,
}

/// The candidates of one step that can go.
#[derive(Default)]
struct Findings {
    /// The logical extents of the layers.
    layers: BTreeMap<Group, Vec<u32>>,
    /// The generation and logical extent of each marker.
    markers: BTreeMap<ReplicaIndex, Vec<(Generation, u32)>>,
}

/// The queue of layers and markers that may hold no data.
#[derive(Default)]
pub(crate) struct Reclaimer {
    queue: VecDeque<Candidate>,
    /// The members of `queue`. Without this set, a guest that repeats a discard would grow the queue forever.
    queued: Set<Candidate>,
    /// The number of leading candidates to examine without another flush.
    due: usize,
    next_step: Time,
}

impl Reclaimer {
    /// Queues a layer if it holds no data.
    pub fn add_if_empty(&mut self, disk: &Disk, layer: LayerId) {
        if !disk.has_data(layer) {
            self.push(Candidate::Layer(layer));
        }
    }

    /// Queues a layer or zero marker in the chain of `extent`.
    pub fn add_entry(&mut self, disk: &Disk, extent: u32, layer: LayerId) {
        if layer.is_marker() {
            let entry = disk.table.get(layer);
            self.push(Candidate::Marker(entry.replica, entry.generation, extent));
        } else {
            self.add_if_empty(disk, layer);
        }
    }

    fn push(&mut self, candidate: Candidate) {
        if self.queued.insert(candidate) {
            self.queue.push_back(candidate);
        }
    }

    /// Reconsiders `newer` after the entry below it was removed, because it may have nothing left to hide.
    pub fn on_older_removed(&mut self, disk: &Disk, extent: u32, newer: Option<LayerId>) {
        if let Some(newer) = newer.filter(|newer| !disk.table.get(*newer).states.any_data()) {
            self.add_entry(disk, extent, newer);
        }
    }

    /// Makes candidates due, because the flush may have raised a stored watermark.
    pub fn on_flushed(&mut self, cx: &Context) {
        let limit =
            if cx.intake.guests_paused(cx.now) { CANDIDATES_PER_IDLE_FLUSH } else { CANDIDATES_PER_FLUSH };
        self.due = self.due.max(self.queue.len().min(limit));
        self.next_step = cx.now;
    }

    pub fn is_idle(&self) -> bool {
        self.due == 0
    }

    pub fn deadline(&self) -> Time {
        if self.is_idle() { Time::NEVER } else { self.next_step }
    }

    /// Examines a bounded number of candidates, and queues the entries that free or convert them.
    pub fn advance(&mut self, cx: &mut Context, allocator: &Allocator) {
        if cx.phase != Phase::Running || cx.now < self.deadline() {
            return;
        }

        let count = self.due.min(CANDIDATES_PER_STEP);
        self.due -= count;
        self.next_step = cx.now + STEP_INTERVAL;

        let Findings { layers, markers } = self.examine_candidates(cx, allocator, count);
        self.free_layers(cx, allocator, layers);
        self.clear_markers(cx, markers);
    }

    /// Takes up to `count` candidates from the queue, and returns those that can go.
    fn examine_candidates(&mut self, cx: &Context, allocator: &Allocator, count: usize) -> Findings {
        let out_of_space = cx.disk().free_extents() <= allocator.committed(cx.now);
        let mut findings = Findings::default();
        for _ in 0..count {
            let Some(candidate) = self.queue.pop_front() else { break };
            self.queued.remove(&candidate);
            let Some((extent, layer)) = candidate.resolve(cx.disk()) else { continue };

            match examine(cx, extent, layer, out_of_space) {
                Verdict::Keep => {}
                Verdict::Later => self.push(candidate),
                verdict @ (Verdict::Free | Verdict::ConvertToMarker) => {
                    let TableEntry { replica, generation, .. } = cx.disk().table.get(layer);
                    if layer.is_marker() {
                        findings.markers.entry(replica).or_default().push((generation, extent));
                    } else {
                        let group = Group { replica, generation, span: extent / DROP_EXTENTS, verdict };
                        findings.layers.entry(group).or_default().push(extent);
                    }
                }
            }
        }
        findings
    }

    /// Queues the entries that free each group of layers, or replace it with markers.
    fn free_layers(&mut self, cx: &mut Context, allocator: &Allocator, layers: BTreeMap<Group, Vec<u32>>) {
        for (Group { replica, generation, verdict, .. }, mut extents) in layers {
            extents.sort_unstable();
            extents.dedup();
            let is_queued = match verdict {
                Verdict::ConvertToMarker => convert_to_markers(cx, allocator, replica, generation, &extents),
                _ => cx.queue_drop(replica, generation, &extents, Completion::None),
            };
            if is_queued {
                continue;
            }

            // The range is locked or there is no room for markers. Try again after the next flush.
            for extent in extents {
                if let Some(layer) = cx.disk().find(replica, extent, generation) {
                    self.push(Candidate::Layer(layer));
                }
            }
        }
    }

    fn clear_markers(&mut self, cx: &mut Context, markers: BTreeMap<ReplicaIndex, Vec<(Generation, u32)>>) {
        for (replica, list) in markers {
            if cx.disk().records.replica(replica).pending_marker_changes == 0 {
                cx.clear_marker_list(replica, &list);
                continue;
            }

            // A layer that this step has converted may depend on one of these markers, so the verdicts are
            // out of date.
            for (generation, extent) in list {
                self.push(Candidate::Marker(replica, generation, extent));
            }
        }
    }
}

/// Replaces entirely zero layers with markers. Returns false if that is not possible now.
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

    // The markers precede the drop in the journal. In the other order, a crash between the two would expose
    // the data that the zeroes hide.
    let disk = cx.disk();
    let versions =
        extents.iter().filter_map(|extent| Some(disk.version(disk.find(replica, *extent, generation)?)));
    cx.set_markers(
        replica,
        generation,
        extents,
        versions.max().unwrap_or(Version::ZERO),
        MarkerOrigin::StoredZeroes,
    );
    let is_queued = cx.queue_drop(replica, generation, extents, Completion::None);
    assert!(is_queued, "the range was unlocked, and no later step would free these layers");
    true
}

/// Decides what to do with a candidate. `out_of_space` is true if writes are being refused for lack of space.
fn examine(cx: &Context, extent: u32, candidate: LayerId, out_of_space: bool) -> Verdict {
    let disk = cx.disk();

    let entry = disk.table.get(candidate);
    let exists = matches!(entry.allocation, Allocation::Owned | Allocation::Marker);

    // A replica that is being deleted may no longer have a branch record.
    if !exists || entry.states.any_data() || !disk.records.is_live(entry.replica) {
        return Verdict::Keep;
    }

    // The table does not show queued changes yet, so a verdict would rest on an outdated state.
    let replica = disk.records.replica(entry.replica);
    if cx.intake.has_pending_write(candidate) || replica.pending_marker_changes > 0 {
        return Verdict::Later;
    }

    let all_zero = entry.states == States::ALL_ZERO;

    // Zero blocks hide older data. Absent blocks do not.
    let hides = entry.states.any_zero() && (disk.has_parent(entry.replica) || entry.older.is_some());
    if hides && !Bug::DropHidingZero.fires() {
        let has_own_marker =
            entry.older.is_marker() && disk.table.get(entry.older).generation == entry.generation;
        if candidate.is_marker() {
            return examine_hiding_marker(disk, extent, &entry);
        }

        // A marker zeroes all 16 blocks, so it would also hide the older data under this layer's absent ones.
        if !all_zero && !has_own_marker {
            return Verdict::Keep;
        }

        // A fetch may clear a marker, so during a resync the zeroes stay in their layer.
        return if replica.attempt.is_some() { Verdict::Later } else { Verdict::ConvertToMarker };
    }

    // The entry hides nothing, but it is the only evidence of its discard. A fence must be able to report
    // that until the discard is durable on all replicas.
    if replica.attempt.is_some() {
        Verdict::Later
    } else if entry.version <= disk.records.branch_of(entry.replica).stored_durable {
        Verdict::Free
    } else if out_of_space && !candidate.is_marker() && all_zero {
        // The durable watermark may be waiting for a write that needs this space, so waiting for the
        // watermark could deadlock.
        Verdict::ConvertToMarker
    } else {
        Verdict::Later
    }
}

/// A marker that hides older data may be freed only if the layer of its own generation has all 16
/// blocks.
fn examine_hiding_marker(disk: &Disk, extent: u32, marker: &TableEntry) -> Verdict {
    let Some(own) = disk.find(marker.replica, extent, marker.generation) else { return Verdict::Keep };

    // A layer without data does not count, because it will itself be replaced by the marker.
    if disk.present_mask(own) == u16::MAX && disk.has_data(own) { Verdict::Free } else { Verdict::Keep }
}
