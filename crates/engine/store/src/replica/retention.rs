//! Applies the retention lists from metad, which decide what the garbage collector may free and which
//! snapshots a replica may serve.
//!
//! A *branch* is the history of one volume, and a *generation* is its writes between two snapshots. A
//! snapshot is the *view* of all generations up to its own. A list states:
//!
//! - the *retained* generations, whose snapshots exist. Those that a newer list omits are *withdrawn*;
//! - `first_unsealed`, below which the generations are *sealed* and get no more writes;
//! - `head`, the generation that the volume was writing when the list was issued;
//! - the replicas that are not *complete*, because they may have missed writes of a retained snapshot. It
//!   names each by its chunk and its *incarnation*, a number that rises with every placement of a replica.
//!
//! A list is journaled in a fixed order: the bitmaps (*windows*) of retained generations, then the replica
//! records, then the branch record with the list's index. A crash leaves a prefix with the old index, so
//! metad sends the list again. This module frees nothing; it only schedules garbage collection, whose entries
//! follow the list in the journal.
//!
//! # Invariants
//!
//! - Only a list newer than the stored one is applied.
//! - A withdrawn view is never retained again.
//! - The `first_unsealed` and `head` generations never decrease.
//! - A list does not affect generations from its `head` on, or replicas placed after it was issued.
//! - No replica gains a view from a list until the [`Review`] has demoted all those for which the list does
//!   not vouch.

use crate::background::gc::GarbageCollector;
use crate::context::{Context, Phase};
use crate::event::Effect;
use crate::format::slot::RetentionRecord;
use crate::ids::{BranchIndex, ReplicaIndex};
use crate::replica::records::{Branch, Records};
use crate::state::Disk;
use crate::write::op::{Completion, Deferred};
use proto::bugs::Bug;
use proto::work::{Unit, step_size};
use proto::{BranchId, ChunkIndex, Generation, Generations, Incarnation, RetentionList};
use std::collections::BTreeSet;
use std::ops::{Bound, RangeInclusive};

/// The replicas that one step of a review examines.
const REPLICAS_PER_STEP: usize = 256;

/// Returns the retained generations after applying `retention`.
///
/// A generation in the list is accepted only if it was already retained or is too new for the previous list
/// to have named it (a snapshot takes the generation of the head at that time). Generations too new for
/// `retention` stay as they are.
fn retained_after(branch: &Branch, list: &RetentionList) -> Generations {
    // The blocks of a withdrawn view may have been freed, so it must not return even if the list names it.
    let withdrawn = without(&list.retained.below(branch.record.retention.head), &branch.retained);
    let mut retained = without(&list.retained, &withdrawn);

    let newer = without(&branch.retained, &branch.retained.below(list.head));
    for generation in newer.iter() {
        retained.insert(generation);
    }
    retained
}

/// Returns the members of `set` that are not in `removed`. The work follows the ranges, not the generations.
fn without(set: &Generations, removed: &Generations) -> Generations {
    Unit::View.count(set.ranges().len() + removed.ranges().len());
    let mut rest = Vec::new();
    let mut gaps = removed.ranges().iter().peekable();
    'ranges: for &(mut first, last) in set.ranges() {
        while let Some(&&(from, to)) = gaps.peek().filter(|(from, _)| *from <= last) {
            if first < from {
                rest.push((first, Generation(from.0 - 1)));
            }
            if to >= last {
                continue 'ranges;
            }
            first = first.max(Generation(to.0 + 1));
            gaps.next();
        }
        rest.push((first, last));
    }
    Generations::from_ranges(rest).expect("a list has no more generations than a set can have ranges")
}

/// Returns the generations from which the garbage collector reaches all garbage and merges that a list has
/// created. `branch` has the new list, which replaced `previous` and has `withdrawn` some views.
fn affected_generations(
    branch: &Branch,
    previous: RetentionRecord,
    withdrawn: &Generations,
) -> Vec<RangeInclusive<Generation>> {
    let list = branch.record.retention;
    let after_last_view =
        Generation(branch.retained.before(list.first_unsealed).map_or(1, |view| view.0 + 1));
    let mut affected = Vec::new();

    // A withdrawn view lets the generations up to the next view hide the older ones, or merge with them.
    let mut next = withdrawn.at_or_above(Generation::FIRST);
    while let Some(view) = next {
        let Some(successor) = branch.oldest_view(view) else {
            // No view is left from here on, so even layers that nothing hides are garbage.
            affected.push(after_last_view..=list.head);
            break;
        };
        affected.push(Generation(view.0 + 1)..=successor);
        next = withdrawn.at_or_above(successor);
    }

    // The head has become a view or ceased to be one, which affects the generations after the last snapshot.
    if previous.index.0 > 0 && previous.has_volume != list.has_volume {
        affected.push(after_last_view..=list.head);
    }

    if (previous.first_unsealed, previous.head) != (list.first_unsealed, list.head) {
        // Newly sealed generations can be freed, and those up to the new head can hide others. Neither has an
        // effect while each sealed generation is a view, as when a snapshot is taken every minute for rewind.
        let first = previous.first_unsealed.max(Generation::FIRST);
        let mut sealed = ((first.0 - 1).max(1)..list.first_unsealed.0).map(Generation);
        if let Some(unretained) = sealed.find(|generation| !branch.retained.contains(*generation)) {
            affected.push(unretained.max(first)..=list.head);
        }
    }
    affected
}

/// Applies a retention list. It takes effect in memory immediately and is confirmed once it is flushed.
pub(crate) fn apply(cx: &mut Context, collector: &mut GarbageCollector, list: RetentionList) {
    if cx.phase != Phase::Running || !list.is_valid() {
        return;
    }

    let id = list.branch;
    let index = list.index;
    let records = &cx.disk().records;
    let Some((branch_index, branch)) = records.branch_index(id).zip(records.branch(id)) else {
        // The branch has no replica here, and any replica placed later is newer than the list.
        cx.emit(Effect::RetentionApplied { branch: id, index });
        return;
    };

    // A delayed list lacks the newer snapshots. A repeated one is confirmed only if a crash can no longer
    // undo it.
    let previous = branch.record.retention;
    if index <= previous.index {
        if index <= branch.flushed_list {
            cx.emit(Effect::RetentionApplied { branch: id, index });
        }
        return;
    }

    // Without slots for the retained generations the list is ignored, so nothing is freed. metad will resend
    // it.
    let retained = retained_after(branch, &list);
    if records.missing_windows(branch_index, &retained) > records.free_slots() {
        return;
    }

    let withdrawn = without(&branch.retained, &retained);
    adopt_and_journal(cx, branch_index, list, retained);

    let branch = cx.disk().records.branch(id).expect("the branch exists");
    for generations in affected_generations(branch, previous, &withdrawn) {
        collector.schedule_generations(cx.now, branch_index, generations);
    }
}

/// Changes the branch in memory, and journals the windows, the replicas and the branch's record in that
/// order.
fn adopt_and_journal(
    cx: &mut Context,
    branch_index: BranchIndex,
    list: RetentionList,
    retained: Generations,
) {
    let id = list.branch;
    let index = list.index;
    let records = &mut cx.disk_mut().records;
    let branch = records.branch_mut(id).expect("the branch exists");

    // A stale replica must not serve the newly sealed snapshots before the review has reached it. If the
    // previous list's review is unfinished, its older limit stays.
    branch.review_limit = Some(branch.complete_through());

    let record = &mut branch.record;
    let previous = record.retention;
    debug_assert!(index > previous.index, "an older list would withdraw the newer snapshots");

    // A list that has survived a crash proves that the writes of its snapshots have too, because they precede it in
    // the journal. A list that arrives afterwards proves nothing until the replicas have been compared.
    if branch.uncompared && record.unsealed_at_crash.0 == 0 && list.first_unsealed > previous.first_unsealed {
        record.unsealed_at_crash = previous.first_unsealed.max(Generation::FIRST);
    }

    record.geometry.size = record.geometry.size.max(list.size);
    record.retention = RetentionRecord {
        index,
        first_unsealed: previous.first_unsealed.max(list.first_unsealed),
        head: previous.head.max(list.head),
        last_incarnation: list.last_incarnation,
        has_volume: list.has_volume,
    };

    for window in records.set_retained(branch_index, retained) {
        cx.queue_slot(id, window, Completion::None);
    }
    cx.disk_mut().update_label(id, &list.label);
    cx.backlog.of(id).review = Some(Review {
        last_incarnation: list.last_incarnation,
        behind: BTreeSet::new(),
        stage: Stage::DemoteNamed(list.incomplete.into_iter()),
    });
    cx.respond_after_records(id, Deferred::RetentionApplied { branch: id, index });
}

/// Marks a replica as incomplete, and adds its chunk to `changed` if it was complete. It keeps the views that
/// it serves.
fn demote(records: &mut Records, replica: ReplicaIndex, changed: &mut BTreeSet<ChunkIndex>) {
    if records.replica(replica).record.is_complete {
        let complete_through = records.branch_of(replica).complete_through();
        let record = &mut records.replica_mut(replica).record;
        record.complete_through = complete_through;
        changed.insert(record.chunk);
        records.mark_incomplete(replica);
    }
}

/// Ends the review of a branch whose last replica is about to be deleted, however many replicas its list
/// still names.
pub(crate) fn abandon_review(cx: &mut Context, last: ReplicaIndex) {
    let branch = cx.disk().records.branch_of(last);
    if branch.review_limit.is_none() {
        return;
    }
    let id = branch.record.branch;

    // A crash may keep the list but not the deletion, and the rest of the list may name this replica.
    let mut changed = BTreeSet::new();
    demote(&mut cx.disk_mut().records, last, &mut changed);
    let pending = cx.backlog.of(id);
    pending.chunks.extend(changed);
    pending.review = None;
}

/// The stages of a review, in order. Each has the position at which it continues.
enum Stage {
    /// Demotes the replicas that the list names.
    DemoteNamed(std::vec::IntoIter<(ChunkIndex, Incarnation)>),
    /// Demotes the replicas that were placed after the list, for example by a restored metad.
    DemoteLater(Bound<ChunkIndex>),
    /// Promotes the other incomplete replicas. The first list of a branch promotes all its replicas.
    Promote(Bound<ChunkIndex>),
}

/// Marks a branch's replicas as complete or incomplete according to its newest list, in steps. Between two
/// steps:
///
/// - A reader or a resync finds no view above [`Branch::review_limit`], as if the list had not arrived yet.
/// - A newer list replaces the review but keeps that limit, because each list names all incomplete replicas.
/// - A new replica starts as incomplete, and a deleted one is skipped.
/// - A crash keeps the previous list, because the branch's record is journaled only after the review.
pub(crate) struct Review {
    last_incarnation: Incarnation,
    /// The replicas that the list names as incomplete, as far as they have been examined.
    behind: BTreeSet<(ChunkIndex, Incarnation)>,
    stage: Stage,
}

impl Review {
    /// Performs one step, and adds the chunks of the changed replicas to `changed`. Returns true after the
    /// last step.
    pub fn advance(
        &mut self,
        Disk { records, .. }: &mut Disk,
        id: BranchId,
        changed: &mut BTreeSet<ChunkIndex>,
    ) -> bool {
        for _ in 0..step_size(REPLICAS_PER_STEP) {
            let branch = records.branch_mut(id).expect("the branch exists");
            match &mut self.stage {
                Stage::DemoteNamed(named) => {
                    let Some((chunk, incarnation)) = named.next() else {
                        self.stage = Stage::DemoteLater(Bound::Unbounded);
                        continue;
                    };

                    Unit::Item.count(1);
                    self.behind.insert((chunk, incarnation));
                    if let Some(replica) = records.find_replica(id, chunk, incarnation) {
                        demote(records, replica, changed);
                    }
                }
                Stage::DemoteLater(next) => {
                    // The search is skipped unless a complete replica may be newer than the list.
                    let has_later = branch.newest_complete > self.last_incarnation;
                    let found = if has_later {
                        branch.replicas.range((*next, Bound::Unbounded)).next()
                    } else {
                        None
                    };
                    let Some((&chunk, &replica)) = found else {
                        // The list vouches for all replicas that are still complete.
                        branch.review_limit = None;
                        self.stage = Stage::Promote(Bound::Unbounded);
                        continue;
                    };

                    *next = Bound::Excluded(chunk);
                    if records.replica(replica).record.incarnation > self.last_incarnation {
                        demote(records, replica, changed);
                    }
                }
                Stage::Promote(next) => {
                    let Some(&chunk) = branch.incomplete.range((*next, Bound::Unbounded)).next() else {
                        return true;
                    };

                    *next = Bound::Excluded(chunk);
                    let replica = branch.replicas[&chunk];
                    let incarnation = records.replica(replica).record.incarnation;

                    // The list knows nothing about a later replica, so its silence does not show that one to
                    // be complete.
                    if incarnation <= self.last_incarnation && !self.behind.contains(&(chunk, incarnation)) {
                        records.mark_complete(replica);
                        changed.insert(chunk);
                    }
                }
            }
        }
        false
    }
}

impl Disk {
    /// Returns the generation up to which the replica holds every retained view.
    pub(crate) fn complete_through(&self, replica: ReplicaIndex) -> Generation {
        let record = &self.records.replica(replica).record;
        if record.is_complete {
            self.records.branch_of(replica).complete_through()
        } else {
            record.complete_through
        }
    }

    /// Returns the generation up to which the replica holds every retained view, even if the drive ignores flushes.
    pub(crate) fn proven_through(&self, replica: ReplicaIndex) -> Generation {
        // A list may have called the replica complete after the drive had lost the end of its resync.
        let stored = self.records.replica(replica);
        if stored.is_unpromoted && stored.record.is_complete {
            return Generation(0);
        }

        let claimed = self.complete_through(replica);
        match self.records.branch_of(replica).record.unsealed_at_crash {
            Generation(0) => claimed,
            Generation(unsealed) => claimed.min(Generation(unsealed - 1)),
        }
    }

    /// Returns true if a reader without a session may read this view.
    pub(crate) fn serves(&self, replica: ReplicaIndex, generation: Generation) -> bool {
        let branch = self.records.branch_of(replica);
        let sealed =
            generation < branch.record.retention.first_unsealed && branch.retained.contains(generation);

        // A replica that was stale when the snapshot was taken may lack some of its writes.
        sealed && (generation <= self.complete_through(replica) || Bug::ServeIncomplete.fires())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_difference_of_two_sets_is_exact() {
        let set = |bits: u32| {
            Generations::from_iter((0..7).filter(|bit| bits >> bit & 1 == 1).map(|bit| Generation(bit + 1)))
        };
        for (kept, removed) in (0..128).flat_map(|kept| (0..128).map(move |removed| (kept, removed))) {
            assert_eq!(without(&set(kept), &set(removed)), set(kept & !removed));
        }
    }
}
