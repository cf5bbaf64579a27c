//! Retention lists: metad's statement of which generations of a branch are retained, which are sealed, and
//! which replicas hold them completely.
//!
//! A list is journaled in a fixed order: the windows of retained generations, then the replica records, then
//! the branch record with the list's index. A crash leaves a prefix with the old index, so metad sends the
//! list again. This module frees nothing; it only schedules garbage collection, whose entries follow the list
//! in the journal.
//!
//! # Invariants
//!
//! - Only a list newer than the stored one is applied.
//! - A withdrawn view is never retained again.
//! - The `first_unsealed` and `head` generations never decrease.
//! - A list does not affect generations from its `head` on, or replicas placed after it was issued.

use crate::background::gc::GarbageCollector;
use crate::context::{Context, Phase};
use crate::event::Effect;
use crate::format::slot::RetentionRecord;
use crate::ids::ReplicaIndex;
use crate::replica::records::Branch;
use crate::state::Disk;
use crate::write::op::{Completion, Deferred};
use proto::bugs::Bug;
use proto::work::Unit;
use proto::{BranchId, ChunkIndex, Generation, Generations, Incarnation, RetentionList};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// The incomplete replicas that one step examines.
const PROMOTIONS_PER_STEP: usize = 256;

/// Returns the retained generations after applying `retention`.
///
/// A generation in the list is accepted only if it was already retained or is too new for the previous list
/// to have named it (a snapshot takes the generation of the head at that time). Generations too new for
/// `retention` stay as they are.
fn retained_after(branch: &Branch, list: &RetentionList) -> Generations {
    let withdrawn = without(&list.retained.below(branch.record.retention.head), &branch.retained);
    let mut retained = without(&list.retained, &withdrawn);
    let newer = without(&branch.retained, &branch.retained.below(list.head));
    newer.iter().for_each(|generation| retained.insert(generation));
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

/// Returns the generations from which the garbage collector reaches all garbage and merges that a list has created.
/// `branch` has the new list, which replaced `previous` and has `withdrawn` some views.
fn affected_generations(
    branch: &Branch,
    previous: RetentionRecord,
    withdrawn: &Generations,
) -> Vec<RangeInclusive<Generation>> {
    let list = branch.record.retention;
    let after_last_view =
        Generation(branch.retained.before(list.first_unsealed).map_or(1, |view| view.0 + 1));
    let mut affected = Vec::new();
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
    if previous.index.0 > 0 && previous.has_volume != list.has_volume {
        affected.push(after_last_view..=list.head);
    }
    if (previous.first_unsealed, previous.head) != (list.first_unsealed, list.head) {
        // Newly sealed generations can be freed, and those up to the new head can hide others. Neither has an effect
        // while each sealed generation is a view, as under rewind.
        let first = previous.first_unsealed.max(Generation::FIRST);
        let mut sealed = ((first.0 - 1).max(1)..list.first_unsealed.0).map(Generation);
        if let Some(unretained) = sealed.find(|generation| !branch.retained.contains(*generation)) {
            affected.push(unretained.max(first)..=list.head);
        }
    }
    affected
}

/// Applies a retention list. It takes effect in memory immediately and is confirmed once it is flushed.
pub(crate) fn apply(cx: &mut Context, collector: &mut GarbageCollector, list: &RetentionList) {
    if cx.phase != Phase::Running || !list.is_valid() {
        return;
    }
    let id = list.branch;
    let index = list.index;
    let records = &mut cx.disk_mut().records;
    let Some((branch_index, branch)) = records.branch_index(id).zip(records.branch(id)) else {
        // The branch has no replica here, and any replica placed later is newer than the list.
        return cx.emit(Effect::RetentionApplied { branch: id, index });
    };
    let previous = branch.record.retention;
    if index <= previous.index {
        if index <= branch.flushed_list {
            cx.emit(Effect::RetentionApplied { branch: id, index });
        }
        return;
    }
    let retained = retained_after(branch, list);
    // Without slots for the retained generations the list is ignored, so nothing is freed. metad will resend it.
    if records.missing_windows(branch_index, &retained) > records.free_slots() {
        return;
    }
    let withdrawn = without(&branch.retained, &retained);
    let first_unsealed = previous.first_unsealed.max(list.first_unsealed);
    let head = previous.head.max(list.head);
    let record = &mut records.branch_mut(id).expect("the branch exists").record;
    record.label.update(&list.label);
    record.geometry.size = record.geometry.size.max(list.size);
    record.retention = RetentionRecord {
        index,
        first_unsealed,
        head,
        last_incarnation: list.last_incarnation,
        has_volume: list.has_volume,
    };
    for window in records.set_retained(branch_index, retained) {
        cx.queue_slot(id, window, Completion::None);
    }
    demote(cx, list, previous.first_unsealed);
    cx.backlog.of(id).promotion = Some(Promotion {
        last_incarnation: list.last_incarnation,
        behind: list.incomplete.iter().copied().collect(),
        next: ChunkIndex(0),
    });
    cx.respond_after_records(id, Deferred::RetentionApplied { branch: id, index });
    let branch = cx.disk().records.branch(id).expect("the branch exists");
    for generations in affected_generations(branch, previous, &withdrawn) {
        collector.schedule_generations(cx.now, branch_index, generations);
    }
}

/// Marks the replicas as incomplete for which the list does not vouch. They keep the views that were sealed by the
/// previous list, which are those below `previous_unsealed`.
fn demote(cx: &mut Context, list: &RetentionList, previous_unsealed: Generation) {
    let records = &cx.disk().records;
    let branch = records.branch(list.branch).expect("the branch exists");
    let named = list
        .incomplete
        .iter()
        .filter_map(|(chunk, incarnation)| records.find_replica(list.branch, *chunk, *incarnation));
    let mut behind = Vec::from_iter(named);
    // The list cannot vouch for a replica that was placed later, for example by a restored metad.
    if branch.newest_complete > list.last_incarnation {
        let is_later =
            |replica: &ReplicaIndex| records.replica(*replica).record.incarnation > list.last_incarnation;
        behind.extend(branch.replicas.values().copied().filter(is_later));
    }
    for replica in behind {
        let records = &mut cx.disk_mut().records;
        let record = &mut records.replica_mut(replica).record;
        if record.is_complete {
            record.complete_through = Generation(previous_unsealed.0.saturating_sub(1));
            let chunk = record.chunk;
            records.set_complete(replica, false);
            cx.backlog.of(list.branch).chunks.insert(chunk);
        }
    }
}

/// Marks the replicas as complete for which a list vouches. Unlike the opposite change this can wait, because an
/// incomplete replica only refuses readers. The first list of a branch promotes all its replicas.
pub(crate) struct Promotion {
    last_incarnation: Incarnation,
    behind: BTreeSet<(ChunkIndex, Incarnation)>,
    next: ChunkIndex,
}

impl Promotion {
    /// Performs one step, and adds the chunks of the promoted replicas to `changed`. Returns true after the last step.
    pub fn advance(
        &mut self,
        Disk { records, .. }: &mut Disk,
        id: BranchId,
        changed: &mut BTreeSet<ChunkIndex>,
    ) -> bool {
        let branch = records.branch(id).expect("the branch exists");
        let mut incomplete = branch.incomplete.range(self.next..).copied();
        let step = Vec::from_iter(
            incomplete.by_ref().take(PROMOTIONS_PER_STEP).map(|chunk| (chunk, branch.replicas[&chunk])),
        );
        let next = incomplete.next();
        for (chunk, replica) in step {
            let incarnation = records.replica(replica).record.incarnation;
            if incarnation <= self.last_incarnation && !self.behind.contains(&(chunk, incarnation)) {
                records.set_complete(replica, true);
                changed.insert(chunk);
            }
        }
        self.next = next.unwrap_or(self.next);
        next.is_none()
    }
}

impl Disk {
    /// Returns the generation up to which the replica holds every retained view.
    pub(crate) fn complete_through(&self, replica: ReplicaIndex) -> Generation {
        let record = &self.records.replica(replica).record;
        let open = self.records.branch_of(replica).record.retention.first_unsealed;
        if record.is_complete { Generation(open.0.saturating_sub(1)) } else { record.complete_through }
    }
    /// Returns true if a reader without a session may read this view.
    pub(crate) fn serves(&self, replica: ReplicaIndex, generation: Generation) -> bool {
        let branch = self.records.branch_of(replica);
        let sealed =
            generation < branch.record.retention.first_unsealed && branch.retained.contains(generation);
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
