//! Garbage collection: frees the layers of sealed generations that no retained view references.
//!
//! The collector examines a replica's extents when they are *scheduled*. All of them are scheduled after a
//! mount and after a retention list that may have created garbage. A single extent is scheduled when a write
//! hides older blocks in it. The schedule is not stored on the drive. Layers that are only partly hidden are
//! first merged (see [`super::merge`]).
//!
//! # Invariants
//!
//! - Nothing in an unsealed generation (from the retention list's `first_unsealed` on) is freed.
//! - Nothing is freed that a retained view references, or that the head of a named branch referenced when the
//!   list was issued. Generations newer than the list hide nothing, because a snapshot that the drive does not
//!   know yet may lie below them.
//! - A drop entry follows the retention list that justifies it in the journal.

use crate::background::bad_blocks::BadBlockReporter;
use crate::background::merge::MergePlan;
use crate::context::{Context, Phase};
use crate::format::entry::DROP_EXTENTS;
use crate::ids::{LayerId, ReplicaIndex};
use crate::read::{Purpose, ReadJob, Reader};
use crate::replica::records::{GcSchedule, Replica};
use crate::space::allocator::Allocator;
use crate::state::Disk;
use crate::table::Allocation;
use crate::write::op::Completion;
use proto::bugs::Bug;
use proto::{Generation, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// The effort of one step. An extent that cannot have garbage costs 1, and each layer of another one `LAYER_EFFORT`.
const EFFORT_PER_STEP: usize = 4096;
const LAYER_EFFORT: usize = 8;
/// The delay between steps.
const STEP_INTERVAL: Span = Span::millis(1);
/// The delay between steps while merges are the bottleneck.
const MERGE_INTERVAL: Span = Span::millis(4);
/// The delay after a step that met busy extents. Newly scheduled single extents accumulate for as long.
const RETRY_INTERVAL: Span = Span::millis(20);
/// Maximum drop and merge entries that are queued but not applied.
const MAX_DROPS_IN_FLIGHT: usize = 4;
/// Maximum copying merges in flight.
const MAX_MERGES: usize = 8;
/// The limit for merges into a writable generation while guests are active and space is not short. A merge
/// locks its extent, so guest writes may have to wait for it.
const MAX_MERGES_UNDER_LOAD: usize = 1;
/// Guests count as active for this long after their last read or write.
const GUEST_ACTIVITY: Span = Span::millis(10);

/// The other parts of the store that a merge or the cleaner needs.
pub(crate) struct Deps<'a> {
    pub allocator: &'a Allocator,
    pub reader: &'a mut Reader,
    pub reporter: &'a mut BadBlockReporter,
}

/// Finds and frees garbage in small, timed steps.
#[derive(Default)]
pub(crate) struct GarbageCollector {
    /// The replicas with scheduled extents, served round-robin.
    queue: VecDeque<ReplicaIndex>,
    next_step: Time,
    drops_in_flight: usize,
    merges_in_flight: usize,
    /// The batch of the last applied copying merge.
    last_merge_seq: u64,
    last_guest_io: Time,
    /// True if the current step has postponed a busy extent.
    met_busy_extent: bool,
    /// True if the current step has reached the limit on merges.
    met_merge_limit: bool,
    /// True if, since it was last idle, the collector has found garbage or had to skip a step.
    expects_garbage: bool,
}

impl GarbageCollector {
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.drops_in_flight == 0 && self.merges_in_flight == 0
    }

    /// Returns true if extents are likely to be freed soon.
    pub fn is_freeing(&self) -> bool {
        self.drops_in_flight > 0
            || self.merges_in_flight > 0
            || self.expects_garbage && !self.queue.is_empty()
    }

    pub fn last_merge_seq(&self) -> u64 {
        self.last_merge_seq
    }

    pub fn deadline(&self) -> Time {
        if self.queue.is_empty() { Time::NEVER } else { self.next_step }
    }

    pub fn on_guest_io(&mut self, now: Time) {
        self.last_guest_io = now;
    }

    pub fn on_drop_applied(&mut self) {
        self.drops_in_flight -= 1;
    }

    /// Continues a merge whose blocks have been read.
    pub fn on_merge_read(&mut self, cx: &mut Context, job: &ReadJob) {
        let Purpose::Merge(merge) = job.purpose() else { unreachable!("the job belongs to a merge") };
        if !merge.queue_entry(cx, job) {
            self.merges_in_flight -= 1;
        }
    }

    pub fn on_merge_applied(&mut self, seq: u64) {
        self.merges_in_flight -= 1;
        self.last_merge_seq = seq;
    }

    /// Schedules all extents of a replica, if it exists and its branch has a retention list.
    pub fn schedule_if_listed(&mut self, cx: &mut Context, replica: ReplicaIndex) {
        let records = &cx.disk().records;
        if records.is_live(replica) && records.branch_of(replica).has_list() {
            self.schedule_all(cx, replica);
        }
    }

    pub fn schedule_all(&mut self, cx: &mut Context, replica: ReplicaIndex) {
        cx.disk_mut().records.replica_mut(replica).gc_schedule.insert_all();
        self.enqueue(cx, replica, STEP_INTERVAL);
    }

    /// Schedules `extent` if new blocks in its entry `layer` may have turned older entries into garbage.
    pub fn schedule_older(&mut self, cx: &mut Context, extent: u32, layer: LayerId) {
        let (entry, records) = (cx.disk().table.get(layer), &cx.disk().records);
        // The replica may already be deleted, and its branch with it.
        if entry.older.is_none() || !records.is_live(entry.replica) {
            return;
        }
        let branch = records.branch_of(entry.replica);
        if branch.has_list() && entry.generation <= branch.record.retention.head {
            self.schedule(cx, entry.replica, extent);
        }
    }

    /// Schedules `extent` if its entry `layer` belongs to a sealed generation.
    pub fn schedule_if_sealed(&mut self, cx: &mut Context, extent: u32, layer: LayerId) {
        let (entry, records) = (cx.disk().table.get(layer), &cx.disk().records);
        if records.is_live(entry.replica)
            && entry.generation < records.branch_of(entry.replica).record.retention.first_unsealed
        {
            self.schedule(cx, entry.replica, extent);
        }
    }

    fn schedule(&mut self, cx: &mut Context, replica: ReplicaIndex, extent: u32) {
        cx.disk_mut().records.replica_mut(replica).gc_schedule.insert(extent);
        self.enqueue(cx, replica, RETRY_INTERVAL);
    }

    /// Schedules an extent again because it is busy now.
    fn postpone(&mut self, cx: &mut Context, replica: ReplicaIndex, extent: u32) {
        self.schedule(cx, replica, extent);
        self.met_busy_extent = true;
    }

    fn enqueue(&mut self, cx: &mut Context, replica: ReplicaIndex, delay: Span) {
        if self.queue.is_empty() {
            self.next_step = cx.now + delay;
        }
        if !std::mem::replace(&mut cx.disk_mut().records.replica_mut(replica).gc_schedule.queued, true) {
            self.queue.push_back(replica);
        }
    }

    /// Runs one step if it is due.
    pub fn advance(&mut self, cx: &mut Context, deps: &mut Deps<'_>) {
        self.expects_garbage &= !self.is_idle();
        if cx.phase != Phase::Running || cx.now < self.deadline() {
            return;
        }
        if self.drops_in_flight >= MAX_DROPS_IN_FLIGHT || cx.disk().awaits_checkpoint() {
            self.next_step = cx.now + STEP_INTERVAL;
            self.expects_garbage = true;
            return;
        }
        (self.met_busy_extent, self.met_merge_limit) = (false, false);
        let mut remaining = EFFORT_PER_STEP;
        // Visit each replica at most once, because postponed extents are rescheduled immediately.
        for _ in 0..self.queue.len() {
            let Some(replica) = self.queue.front().copied().filter(|_| remaining > 0) else { break };
            let extents = take_scheduled(cx.disk_mut(), replica, &mut remaining);
            self.collect(cx, deps, replica, &extents);
            self.queue.pop_front();
            if let Some(Replica { gc_schedule, .. }) = cx.disk_mut().records.try_replica_mut(replica) {
                gc_schedule.queued = !gc_schedule.is_empty();
                self.queue.extend(gc_schedule.queued.then_some(replica));
            }
            if self.drops_in_flight >= MAX_DROPS_IN_FLIGHT {
                break;
            }
        }
        // One busy extent must not slow down the merges of the others.
        let delay = if self.met_merge_limit || self.met_busy_extent && self.merges_in_flight > 0 {
            MERGE_INTERVAL
        } else if self.met_busy_extent && self.drops_in_flight == 0 {
            RETRY_INTERVAL
        } else {
            STEP_INTERVAL
        };
        self.next_step = cx.now + delay;
    }

    /// Frees the garbage in the chains of `extents`, and starts the merges that will create more.
    fn collect(&mut self, cx: &mut Context, deps: &mut Deps<'_>, replica: ReplicaIndex, extents: &[u32]) {
        // Extents are grouped so that one drop entry can free each group.
        let mut groups: BTreeMap<(Generation, u32), Vec<u32>> = BTreeMap::new();
        let mut markers = Vec::new();
        let mut merges: BTreeMap<_, Vec<u32>> = BTreeMap::new();
        for &extent in extents {
            let garbage = cx.disk().unreferenced(replica, extent);
            let plan = MergePlan::find(cx, deps.allocator, replica, extent, &garbage);
            self.expects_garbage |= plan.is_some() || !garbage.is_empty();
            if let Some(generations) = plan
                .filter(|plan| garbage.is_empty() && !plan.is_busy(cx))
                .and_then(|plan| plan.without_copying())
            {
                merges.entry((generations, extent / DROP_EXTENTS)).or_default().push(extent);
            } else if let Some(plan) = plan {
                if !self.has_merge_capacity(cx, deps.allocator, &plan) {
                    self.schedule(cx, replica, extent);
                    self.met_merge_limit = true;
                    continue;
                }
                // A merge that starts schedules its extent again when it is applied.
                if !garbage.is_empty() || !self.start_merge(cx, deps, plan) {
                    self.postpone(cx, replica, extent);
                }
            }
            for layer in garbage {
                let generation = cx.disk().table.get(layer).generation;
                if !can_free_now(cx, layer) {
                    self.postpone(cx, replica, extent);
                } else if layer.is_marker() {
                    markers.push((generation, extent));
                } else {
                    groups.entry((generation, extent / DROP_EXTENTS)).or_default().push(extent);
                }
            }
        }
        for ((generation, _), extents) in groups {
            if cx.queue_drop(replica, generation, &extents, Completion::Collected) {
                self.drops_in_flight += 1;
            } else {
                extents.iter().for_each(|extent| self.postpone(cx, replica, *extent));
            }
        }
        for (((source, target), _), extents) in merges {
            cx.queue_merge(replica, source, target, &extents);
            self.drops_in_flight += 1;
        }
        cx.clear_marker_list(replica, &markers);
    }

    fn has_merge_capacity(&self, cx: &Context, allocator: &Allocator, plan: &MergePlan) -> bool {
        let has_space = cx.disk().free_extents() > allocator.headroom(cx.disk());
        let yields = plan.target_is_writable() && has_space && cx.now < self.last_guest_io + GUEST_ACTIVITY;
        self.merges_in_flight < if yields { MAX_MERGES_UNDER_LOAD } else { MAX_MERGES }
    }

    /// Starts a merge. Returns false if its extents are busy.
    fn start_merge(&mut self, cx: &mut Context, deps: &mut Deps<'_>, plan: MergePlan) -> bool {
        if plan.is_busy(cx) {
            return false;
        }
        if plan.moves_marker() {
            return plan.move_marker(cx);
        }
        self.merges_in_flight += 1;
        let job = plan.lock_and_prepare_read(cx);
        if let Some(job) = deps.reader.start(cx, deps.reporter, job) {
            self.on_merge_read(cx, &job);
        }
        true
    }
}

/// Takes scheduled extents of a replica until `effort` is used up. The schedule of a deleted replica is discarded.
fn take_scheduled(
    Disk { records, table, .. }: &mut Disk,
    replica: ReplicaIndex,
    effort: &mut usize,
) -> Vec<u32> {
    let head_is_view = records.is_live(replica).then(|| records.branch_of(replica).head_is_view());
    let mut extents = Vec::new();
    *effort = effort.saturating_sub(LAYER_EFFORT);
    let Some(Replica { gc_schedule, index, .. }) = records.try_replica_mut(replica) else { return extents };
    if head_is_view.is_none() {
        *gc_schedule = GcSchedule { queued: true, ..GcSchedule::default() };
    }
    gc_schedule.begin_step();
    while let Some(extent) = gc_schedule.take(index) {
        let length = table.walk(index.get(extent)).count();
        // The head sees the only layer of a chain.
        let is_needed = length == 1
            && head_is_view == Some(true)
            && table.get(index.get(extent)).states.present_mask() != 0;
        extents.extend((!is_needed).then_some(extent));
        *effort = effort.saturating_sub(if is_needed { 1 } else { LAYER_EFFORT * length });
        if *effort == 0 {
            break;
        }
    }
    extents
}

/// Returns true if no pending operation involves this piece of garbage.
fn can_free_now(cx: &Context, garbage: LayerId) -> bool {
    let entry = cx.disk().table.get(garbage);
    matches!(entry.allocation, Allocation::Owned | Allocation::Marker)
        && !cx.intake.has_pending_write(garbage)
        && (!garbage.is_marker() || cx.disk().records.replica(entry.replica).pending_marker_changes == 0)
}

impl Disk {
    /// Returns the sealed entries of an extent's chain from which no view reads any block.
    pub(crate) fn unreferenced(&self, replica: ReplicaIndex, extent: u32) -> Vec<LayerId> {
        let branch = self.records.branch_of(replica);
        if !branch.has_list() {
            return Vec::new();
        }
        let list = branch.record.retention;
        let chain = self.chain(self.newest(replica, extent));
        let is_garbage = |index: &usize| {
            let generation = self.table.get(chain[*index]).generation;
            let retained = branch.retained.at_or_above(generation);
            let head = list.has_volume.then_some(list.head).filter(|head| *head >= generation);
            // Later views see only a subset of what the oldest view that includes this generation sees.
            let oldest_view = retained.into_iter().chain(head).min();
            let is_hidden = |view| self.visible_mask(&chain[*index..], view) == 0;
            if generation >= list.first_unsealed {
                return Bug::LateListFrees.fires_if(|| oldest_view.is_none_or(is_hidden));
            }
            oldest_view.is_none_or(is_hidden) || Bug::FreeRetained.fires_if(|| head.is_none_or(is_hidden))
        };
        (0..chain.len()).filter(is_garbage).map(|index| chain[index]).collect()
    }

    /// Returns the blocks of `chain[0]` that a view sees. The other entries are newer, in ascending order.
    pub(crate) fn visible_mask(&self, chain: &[LayerId], view: Generation) -> u16 {
        let mut visible = self.present_mask(chain[0]);
        for newer in chain[1..].iter().take_while(|newer| self.table.get(**newer).generation <= view) {
            if visible == 0 {
                break;
            }
            visible &= !self.present_mask(*newer);
        }
        visible
    }
}
