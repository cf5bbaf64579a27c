//! Garbage collection, which frees the data that only deleted snapshots could read. The store calls
//! [`GarbageCollector::advance`] in each pass over its background work.
//!
//! A *branch* is the history of one volume, and a *generation* is its writes between two snapshots. A
//! generation is *sealed* once a snapshot has ended it. In each 64 KiB extent that it wrote, it has a
//! *level*: a *layer* of up to 16 blocks, a *zero marker* (the whole extent was discarded), or both. A
//! *view*, a snapshot or the live *head*, reads each block from the newest level that it includes. metad
//! sends a *retention list* of the snapshots that still exist; the others are *withdrawn*.
//!
//! The collector examines a level when it is *scheduled*. It frees the layers that no view reads with a
//! *drop* entry in the journal, and merges the others into the next newer level (see [`super::merge`]). It
//! then schedules the next older level, unless a view lies in between.
//!
//! When a view is withdrawn, it is therefore enough to schedule the generations between that view and the
//! next. They lead to all older layers that they hide, and the rest of the volume is not visited. A write
//! schedules its own level if it may hide older blocks. The schedule is not stored on the drive, so a mount
//! schedules everything.
//!
//! # Invariants
//!
//! - Nothing in an unsealed generation (from the retention list's `first_unsealed` on) is freed.
//! - Nothing is freed that a retained view references, or that the head of a volume referenced when the list
//!   was issued. Generations newer than the list hide nothing, because a snapshot that the drive does not
//!   know yet may lie below them.
//! - A drop entry follows the retention list that justifies it in the journal.

use crate::background::bad_blocks::BadBlockReporter;
use crate::background::merge::{MergeCandidate, MergeOutcome, move_markers};
use crate::background::schedule::GcSchedule;
use crate::context::{Context, Phase};
use crate::format::entry::DROP_EXTENTS;
use crate::format::slot::EXTENTS_PER_WINDOW;
use crate::format::states::blocks_in;
use crate::ids::{BranchIndex, LayerId, ReplicaIndex};
use crate::read::{Purpose, ReadJob, Reader};
use crate::replica::records::Replica;
use crate::space::allocator::Allocator;
use crate::state::Disk;
use crate::table::{Allocation, Holder, TableEntry};
use crate::write::intake::ExtentRange;
use crate::write::op::Completion;
use proto::bugs::Bug;
use proto::{BranchId, Generation, Set, Span, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

/// The effort of one step. A level that cannot have garbage costs 1.
const EFFORT_PER_STEP: usize = 2048;
/// The effort for any other level, and for a replica.
const LEVEL_EFFORT: usize = 8;
/// The additional effort for a journal entry, which keeps the entries of a step within one batch.
const ENTRY_EFFORT: usize = 24;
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

/// The generations of one branch that have yet to be scheduled in their replicas.
struct Scan {
    next: Holder,
    last: Holder,
}

/// The work that one step has found in one replica. Each map groups the extents by generation and by the
/// range of extents that one journal entry can cover.
#[derive(Default)]
struct Findings {
    drops: BTreeMap<(Generation, u32), Vec<u32>>,
    cleared_markers: BTreeMap<(Generation, u32), Vec<u32>>,
    /// By source and target generation.
    merges: BTreeMap<((Generation, Generation), u32), Vec<u32>>,
    moved_markers: BTreeMap<((Generation, Generation), u32), Vec<u32>>,
    /// The extents that already have a merge in this step. A second one could involve a layer that the first
    /// dissolves.
    merging: Set<u32>,
}

impl Findings {
    fn effort(&self) -> usize {
        ENTRY_EFFORT
            * (self.drops.len() + self.cleared_markers.len() + self.merges.len() + self.moved_markers.len())
    }
}

/// Finds and frees garbage in small, timed steps.
#[derive(Default)]
pub(crate) struct GarbageCollector {
    scans: VecDeque<Scan>,
    /// The replicas with scheduled levels, served round-robin.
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
    /// True if a merge was skipped for lack of space.
    has_skipped_merge: bool,
    /// The branches in which a merge was skipped until their doubt ends.
    held_by_doubt: BTreeSet<BranchId>,
}

impl GarbageCollector {
    fn has_scheduled(&self) -> bool {
        !self.queue.is_empty() || !self.scans.is_empty()
    }

    pub fn is_idle(&self) -> bool {
        !self.has_scheduled() && self.drops_in_flight == 0 && self.merges_in_flight == 0
    }

    /// Returns true if extents are likely to be freed soon.
    pub fn is_freeing(&self) -> bool {
        self.drops_in_flight > 0 || self.merges_in_flight > 0 || self.expects_garbage && self.has_scheduled()
    }

    pub fn last_merge_seq(&self) -> u64 {
        self.last_merge_seq
    }

    pub fn deadline(&self) -> Time {
        if self.has_scheduled() { self.next_step } else { Time::NEVER }
    }

    pub fn on_guest_io(&mut self, now: Time) {
        self.last_guest_io = now;
    }

    /// Returns true if a guest has read or written just now.
    pub fn are_guests_active(&self, now: Time) -> bool {
        now < self.last_guest_io + GUEST_ACTIVITY
    }

    pub fn on_drop_applied(&mut self) {
        assert!(self.drops_in_flight > 0, "an uncounted drop would stop the collector for good");
        self.drops_in_flight -= 1;
    }

    /// Continues a merge whose blocks have been read.
    pub fn on_merge_read(&mut self, cx: &mut Context, job: &ReadJob) {
        let Purpose::Merge(merge) = job.purpose() else { unreachable!("the job belongs to a merge") };
        assert!(self.merges_in_flight > 0, "an uncounted merge would stop all further ones");

        if merge.queue_entry(cx, job) == MergeOutcome::Abandoned {
            self.merges_in_flight -= 1;
        }
    }

    pub fn on_merge_applied(&mut self, seq: u64) {
        assert!(self.merges_in_flight > 0, "an uncounted merge would stop all further ones");
        self.merges_in_flight -= 1;
        self.last_merge_seq = seq;
    }

    /// Schedules all levels of these generations of a branch. They must not include generation 0.
    pub fn schedule_generations(
        &mut self,
        now: Time,
        branch: BranchIndex,
        generations: RangeInclusive<Generation>,
    ) {
        if generations.is_empty() {
            return;
        }
        if !self.has_scheduled() {
            self.next_step = now + STEP_INTERVAL;
        }

        // A branch may have thousands of replicas, so they are looked up later, in bounded steps.
        let last = if Bug::LateListFrees.is_enabled() { Generation(u32::MAX) } else { *generations.end() };
        self.scans.push_back(Scan {
            next: (branch, *generations.start(), ReplicaIndex(0)),
            last: (branch, last, ReplicaIndex::NONE),
        });
    }

    /// Schedules everything that the branches' retention lists cover.
    pub fn on_mounted(&mut self, cx: &Context) {
        let records = &cx.disk().records;
        for branch in records.branches().filter(|branch| branch.has_list()) {
            let index = records.branch_index(branch.record.branch).expect("the branch exists");
            self.schedule_generations(cx.now, index, Generation::FIRST..=branch.record.retention.head);
        }
    }

    /// Schedules the branches again whose doubt has held up a merge, and has ended.
    fn resume_after_doubt(&mut self, cx: &Context) {
        let records = &cx.disk().records;
        let is_over = |id: &BranchId| records.branch(*id).is_none_or(|branch| !branch.in_doubt);
        for id in Vec::from_iter(self.held_by_doubt.extract_if(.., is_over)) {
            if let (Some(index), Some(branch)) = (records.branch_index(id), records.branch(id)) {
                self.schedule_generations(cx.now, index, Generation::FIRST..=branch.record.retention.head);
            }
        }
    }

    /// Schedules the merges into unsealed generations, which a resync of the replica has held up.
    pub fn on_attempt_ended(&mut self, cx: &mut Context, replica: ReplicaIndex) {
        let records = &mut cx.disk_mut().records;
        if !records.is_live(replica) {
            return;
        }

        // No merge was held up if nothing is sealed, or if a view separates the sealed generations from the
        // rest.
        let branch = records.branch_of(replica);
        let first = branch.record.retention.first_unsealed;
        if first <= Generation::FIRST || branch.retained.contains(Generation(first.0 - 1)) {
            return;
        }

        let Replica { gc_schedule, index, .. } = records.replica_mut(replica);
        for generation in index.levels().generations(first) {
            gc_schedule.insert_generation(generation);
        }
        self.enqueue(cx, replica, STEP_INTERVAL);
    }

    /// Schedules the level of the entry `layer` if a change to it may have created garbage, or may allow a
    /// merge.
    pub fn on_changed(&mut self, cx: &mut Context, extent: u32, layer: LayerId) {
        let disk = cx.disk();
        let TableEntry { replica, generation, older, .. } = disk.table.get(layer);
        // The replica may already be deleted, and its branch with it.
        if !disk.records.is_live(replica) {
            return;
        }

        // A sealed generation's view may have been withdrawn, so the entry itself may be garbage too.
        let list = disk.records.branch_of(replica).record.retention;
        let is_sealed = generation < list.first_unsealed;
        let may_hide_older =
            || generation <= list.head && disk.exposed_generation(older, generation).is_some();
        if is_sealed || may_hide_older() {
            self.schedule(cx, replica, generation, extent);
        }
    }

    fn schedule(&mut self, cx: &mut Context, replica: ReplicaIndex, generation: Generation, extent: u32) {
        cx.disk_mut().records.replica_mut(replica).gc_schedule.insert(generation, extent);
        self.enqueue(cx, replica, RETRY_INTERVAL);
    }

    /// Schedules a level again because its extent is busy now.
    fn postpone(&mut self, cx: &mut Context, replica: ReplicaIndex, generation: Generation, extent: u32) {
        self.schedule(cx, replica, generation, extent);
        self.met_busy_extent = true;
    }

    fn enqueue(&mut self, cx: &mut Context, replica: ReplicaIndex, delay: Span) {
        // Only the first work sets the timer. Otherwise a stream of writes would postpone the step forever.
        if !self.has_scheduled() {
            self.next_step = cx.now + delay;
        }

        let schedule = &mut cx.disk_mut().records.replica_mut(replica).gc_schedule;
        if !schedule.queued {
            schedule.queued = true;
            self.queue.push_back(replica);
        }
    }

    /// Runs one step if it is due.
    pub fn advance(&mut self, cx: &mut Context, deps: &mut Deps<'_>) {
        self.expects_garbage &= !self.is_idle();
        if self.has_skipped_merge && self.is_idle() && deps.allocator.available_to_guests(cx) > 0 {
            // The schedule has forgotten those merges, so the collector starts over as after a mount.
            self.has_skipped_merge = false;
            self.on_mounted(cx);
        }
        if !self.held_by_doubt.is_empty() {
            self.resume_after_doubt(cx);
        }
        if cx.phase != Phase::Running || cx.now < self.deadline() {
            return;
        }

        // Further entries would only lengthen the queue in front of the guests' writes. The skipped step
        // might have found garbage, so requests for space should keep waiting.
        if self.drops_in_flight >= MAX_DROPS_IN_FLIGHT || cx.disk().awaits_checkpoint() {
            self.next_step = cx.now + STEP_INTERVAL;
            self.expects_garbage = true;
            return;
        }

        self.met_busy_extent = false;
        self.met_merge_limit = false;
        let mut remaining = EFFORT_PER_STEP;
        self.advance_scans(cx, &mut remaining);

        self.collect_queued_replicas(cx, deps, remaining);
        self.next_step = cx.now + self.delay_after_step();
    }

    /// Gives the queued replicas their turns, until the `remaining` effort is used up or enough drops are in
    /// flight.
    fn collect_queued_replicas(&mut self, cx: &mut Context, deps: &mut Deps<'_>, mut remaining: usize) {
        // Visit each replica at most once, because postponed extents are rescheduled immediately.
        for _ in 0..self.queue.len() {
            if remaining == 0 {
                break;
            }

            // The replica stays queued during its turn, so that rescheduling a level does not add it again.
            let Some(replica) = self.queue.front().copied() else { break };
            self.collect(cx, deps, replica, &mut remaining);
            self.queue.pop_front();
            if let Some(Replica { gc_schedule, .. }) = cx.disk_mut().records.try_replica_mut(replica) {
                gc_schedule.queued = !gc_schedule.is_empty();
                if gc_schedule.queued {
                    self.queue.push_back(replica);
                }
            }
            if self.drops_in_flight >= MAX_DROPS_IN_FLIGHT {
                break;
            }
        }
    }

    fn delay_after_step(&self) -> Span {
        // One busy extent must not slow down the merges of the others.
        if self.met_merge_limit || (self.met_busy_extent && self.merges_in_flight > 0) {
            MERGE_INTERVAL
        } else if self.met_busy_extent && self.drops_in_flight == 0 {
            RETRY_INTERVAL
        } else {
            STEP_INTERVAL
        }
    }

    /// Hands scheduled generations to the replicas that have them, until `effort` is used up.
    fn advance_scans(&mut self, cx: &mut Context, effort: &mut usize) {
        while *effort > 0
            && let Some(scan) = self.scans.front_mut()
        {
            *effort -= 1;
            let holder = cx.disk().table.next_holder(scan.next).filter(|holder| *holder <= scan.last);
            let Some((branch, generation, replica)) = holder else {
                self.scans.pop_front();
                continue;
            };
            scan.next = (branch, generation, ReplicaIndex(replica.0 + 1));
            cx.disk_mut().records.replica_mut(replica).gc_schedule.insert_generation(generation);
            self.enqueue(cx, replica, STEP_INTERVAL);
        }
    }

    /// Examines scheduled levels of a replica until `effort` is used up, and queues the resulting entries.
    fn collect(&mut self, cx: &mut Context, deps: &mut Deps<'_>, replica: ReplicaIndex, effort: &mut usize) {
        *effort = effort.saturating_sub(LEVEL_EFFORT);
        let records = &mut cx.disk_mut().records;
        // A scan can outlive its branch, whose index may now belong to a branch without a list.
        if !records.is_live(replica) || !records.branch_of(replica).has_list() {
            if let Some(replica) = records.try_replica_mut(replica) {
                replica.gc_schedule = GcSchedule::default();
            }
            return;
        }

        let head_is_view = records.branch_of(replica).head_is_view();
        if cx.backlog.contains(cx.disk().records.replica(replica).record.branch) {
            // The list that would justify a drop may not be in the journal yet. A crash could keep the drop
            // without the list, and a snapshot that still counts as retained would lack blocks.
            return;
        }

        // Entries are queued only at the end, so that one covers many extents. Their effort is set aside as
        // the findings grow.
        let mut findings = Findings::default();
        while *effort > findings.effort() {
            let Disk { records, table, .. } = cx.disk_mut();
            let Replica { gc_schedule, index, .. } = records.replica_mut(replica);
            let Some((generation, extent)) = gc_schedule.take(index) else { break };

            // The head reads the only layer of an extent, so the usual case needs no search for garbage.
            let is_needed = match table.walk(index.get(extent)).next() {
                Some((_, newest)) => {
                    head_is_view && newest.older.is_none() && newest.states.present_mask() != 0
                }
                None => false,
            };
            *effort = effort.saturating_sub(if is_needed { 1 } else { LEVEL_EFFORT });
            if !is_needed
                && let Some(candidate) = self.examine(cx, deps, replica, generation, extent, &mut findings)
            {
                *effort = effort.saturating_sub(LEVEL_EFFORT);
                self.merge(cx, deps, candidate, &mut findings);
            }
        }

        *effort = effort.saturating_sub(findings.effort());
        self.queue_entries(cx, deps.allocator, replica, findings);
    }

    /// Adds the garbage of one level to `findings`. If it has none, returns the merge that would turn it into
    /// garbage.
    fn examine(
        &mut self,
        cx: &mut Context,
        deps: &Deps<'_>,
        replica: ReplicaIndex,
        generation: Generation,
        extent: u32,
        findings: &mut Findings,
    ) -> Option<MergeCandidate> {
        let level = cx.disk().level(replica, extent, generation);

        // With no view in between, this level may hide the next older one or take over its blocks.
        if let Some(older) = cx.disk().exposed_generation(level.older, generation) {
            self.schedule(cx, replica, older, extent);
        }

        // The remainder is what the level still has after this step: needed blocks, or garbage that is busy.
        let mut has_garbage = false;
        let mut has_remainder = false;
        for layer in [level.layer, level.marker].into_iter().filter(|layer| layer.is_some()) {
            if !cx.disk().is_garbage(extent, layer) {
                has_remainder = true;
                continue;
            }
            has_garbage = true;
            self.expects_garbage = true;
            if !can_free_now(cx, extent, layer) {
                has_remainder = true;
            } else if layer.is_marker() {
                findings
                    .cleared_markers
                    .entry((generation, extent / EXTENTS_PER_WINDOW))
                    .or_default()
                    .push(extent);
            } else {
                findings.drops.entry((generation, extent / DROP_EXTENTS)).or_default().push(extent);
            }
        }

        if !has_remainder {
            return None;
        }
        if has_garbage {
            // A merge can be chosen only once the level's garbage is gone.
            self.postpone(cx, replica, generation, extent);
            return None;
        }
        MergeCandidate::find(cx, deps.allocator, replica, extent, level)
    }

    /// Starts a merge, adds it to `findings`, or postpones it. An applied merge schedules its target.
    fn merge(
        &mut self,
        cx: &mut Context,
        deps: &mut Deps<'_>,
        candidate: MergeCandidate,
        findings: &mut Findings,
    ) {
        let MergeCandidate { replica, extent, source, target, .. } = candidate;
        let generations = (source.generation, target.generation);
        if candidate.hides_flushed_version(cx) {
            self.held_by_doubt.insert(cx.disk().records.branch_of(replica).record.branch);
            return;
        }
        if candidate.lacks_space(cx, deps.allocator) {
            self.has_skipped_merge = true;
            return;
        }
        self.expects_garbage = true;

        if cx.disk().is_garbage(extent, target.layer) {
            // The target's drop may be among the findings, and would take the merged blocks with it.
            self.schedule(cx, replica, target.generation, extent);
            self.postpone(cx, replica, source.generation, extent);
        } else if candidate.is_busy(cx) || !findings.merging.insert(extent) {
            self.postpone(cx, replica, source.generation, extent);
        } else if candidate.moves_marker() {
            findings
                .moved_markers
                .entry((generations, extent / EXTENTS_PER_WINDOW))
                .or_default()
                .push(extent);
        } else if !candidate.copies() {
            findings.merges.entry((generations, extent / DROP_EXTENTS)).or_default().push(extent);
        } else if self.has_merge_capacity(cx, deps.allocator, &candidate) {
            // The merge is counted first, because a read that needs no I/O finishes at once.
            self.merges_in_flight += 1;
            let job = candidate.lock_and_prepare_read(cx);
            if let Some(job) = deps.reader.start(cx, deps.reporter, job) {
                self.on_merge_read(cx, &job);
            }
        } else {
            self.schedule(cx, replica, source.generation, extent);
            self.met_merge_limit = true;
        }
    }

    fn queue_entries(
        &mut self,
        cx: &mut Context,
        allocator: &Allocator,
        replica: ReplicaIndex,
        findings: Findings,
    ) {
        for ((generation, _), extents) in findings.drops {
            if cx.queue_drop(replica, generation, &extents, Completion::Collected) {
                self.drops_in_flight += 1;
            } else {
                // A drop locks the whole span of its group, so one busy extent holds up all of them.
                for extent in extents {
                    self.postpone(cx, replica, generation, extent);
                }
            }
        }

        for (((source, target), _), extents) in findings.merges {
            cx.queue_merge(replica, source, target, &extents);
            self.drops_in_flight += 1;
        }

        for (((source, target), _), extents) in findings.moved_markers {
            // A marker that finds no room stays where it is, which costs no extent.
            if allocator.can_add_markers(cx, replica, target, &extents) {
                move_markers(cx, replica, source, target, &extents);
            }
        }

        for ((generation, _), extents) in findings.cleared_markers {
            cx.clear_markers(replica, generation, &extents);
        }
    }

    fn has_merge_capacity(&self, cx: &Context, allocator: &Allocator, candidate: &MergeCandidate) -> bool {
        let has_space = cx.disk().free_extents() > allocator.headroom(cx.disk());
        let yields = candidate.target_is_writable() && has_space && self.are_guests_active(cx.now);
        self.merges_in_flight < if yields { MAX_MERGES_UNDER_LOAD } else { MAX_MERGES }
    }
}

/// Returns true if no pending operation involves this piece of garbage.
fn can_free_now(cx: &Context, extent: u32, garbage: LayerId) -> bool {
    let entry = cx.disk().table.get(garbage);
    if garbage.is_marker() {
        // A marker that replaces a zeroed layer looks hidden until the drop of that layer is applied. If the
        // marker were cleared too, the discarded data would return.
        return cx.disk().records.replica(entry.replica).pending_marker_changes == 0
            && !cx.intake.conflicts(&ExtentRange::single(entry.replica, extent));
    }

    // The verdict rests on the table, which does not show an admitted write to the layer yet.
    entry.allocation == Allocation::Owned && !cx.intake.has_pending_write(garbage)
}

impl Disk {
    /// Returns the generation of the entry `older`, unless a retained view keeps generation `newer` from
    /// hiding it.
    fn exposed_generation(&self, older: LayerId, newer: Generation) -> Option<Generation> {
        let (_, TableEntry { replica, generation, .. }) = self.table.walk(older).next()?;
        let is_protected = self.records.branch_of(replica).has_view_between(generation, newer);
        if is_protected && !Bug::FreeRetained.is_enabled() {
            return None;
        }
        Some(generation)
    }

    /// Returns true if an entry in the chain of `extent` is sealed, and no view reads any of its blocks.
    pub(crate) fn is_garbage(&self, extent: u32, layer: LayerId) -> bool {
        let TableEntry { replica, generation, .. } = self.table.get(layer);
        let branch = self.records.branch_of(replica);
        let list = branch.record.retention;

        // Later views see only a subset of what the oldest view that includes this generation sees.
        let oldest_view = branch.oldest_view(generation);
        let is_hidden = |view| self.visible_mask(extent, layer, view) == 0;

        // An unsealed generation may belong to a snapshot whose retention list has not arrived yet.
        if generation >= list.first_unsealed {
            return Bug::LateListFrees.fires_if(|| branch.has_list() && oldest_view.is_none_or(is_hidden));
        }

        oldest_view.is_none_or(is_hidden)
            || Bug::FreeRetained.fires_if(|| !list.has_volume || is_hidden(list.head))
    }

    /// Returns the blocks that a view reads from an entry in the chain of `extent`.
    pub(crate) fn visible_mask(&self, extent: u32, layer: LayerId, view: Generation) -> u16 {
        let TableEntry { replica, states, .. } = self.table.get(layer);
        let present = states.present_mask();
        let providers = self.table.providers(&self.records.replica(replica).index, extent, view, present);
        blocks_in(present)
            .filter(|block| providers[*block as usize] == layer)
            .fold(0, |mask, block| mask | 1 << block)
    }
}
