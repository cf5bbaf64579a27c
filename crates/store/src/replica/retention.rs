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
//! - The `open` and `head` generations never decrease.
//! - A list does not affect generations from its `head` on, or replicas placed after it was issued.

use crate::event::Effect;
use crate::replica::records::Branch;
use crate::store::{Disk, Phase, Store};
use crate::write::op::{Answer, Then};
use proto::{ChunkIndex, Generation, Generations, Incarnation, KeepList};
use std::collections::BTreeSet;

/// Returns the retained generations after applying `list`.
///
/// A generation in the list is accepted only if it was already retained or is too new for the previous list
/// to have named it (a snapshot takes the generation of the head at that time). Generations too new for
/// `list` stay as they are.
fn obeyed(b: &Branch, list: &KeepList) -> Generations {
    let head_before = b.record.list.head;
    let named = list.kept.iter().filter(|g| *g >= head_before || b.kept.contains(*g));
    let younger = b.kept.iter().filter(|g| *g >= list.head);
    named.chain(younger).collect()
}

/// Returns true if `list` cannot create garbage or allow new merges, so that scanning the branch's extents
/// would find nothing.
///
/// That is so if every retained generation stays retained, and every newly sealed generation and its
/// predecessor are retained too. The common example is another snapshot of a volume that already has one.
fn only_adds(b: &Branch, kept: &Generations, list: &KeepList) -> bool {
    let was = &b.record.list;
    let first = was.open.0.saturating_sub(1).max(Generation::FIRST.0);
    let mut judged = (first..was.open.max(list.open).0).map(Generation);
    was.index.0 > 0
        && was.named == list.named
        && b.kept.iter().all(|g| kept.contains(g))
        && judged.all(|g| kept.contains(g))
}

impl Store {
    /// Applies a retention list. It takes effect in memory immediately and is confirmed once it is flushed.
    pub(crate) fn keep(&mut self, list: KeepList) {
        if !matches!(self.phase, Phase::Open) || !list.is_possible() {
            return;
        }
        let (branch, index) = (list.branch, list.index);
        let records = &self.disk().records;
        let Some(number) = records.branch_number(branch) else {
            // The branch has no replica here, and any replica placed later is newer than the list.
            return self.effect(Effect::Kept { branch, index });
        };
        let b = &records.branches[number as usize];
        if index <= b.record.list.index {
            if index <= b.list_flushed {
                self.effect(Effect::Kept { branch, index });
            }
            return;
        }
        let kept = obeyed(b, &list);
        // Without slots for the retained generations the list is ignored, so nothing is freed. metad will
        // resend it.
        if records.windows_lacking(number, &kept) > records.free_slots() {
            return;
        }
        let only_adds = only_adds(b, &kept, &list);
        let sealed_before = b.record.list.open;
        let slot = b.slot;
        let replicas: Vec<u32> = b.replicas.values().copied().collect();
        let r = &mut self.disk_mut().records.branches[number as usize].record.list;
        r.index = index;
        r.open = r.open.max(list.open);
        r.head = r.head.max(list.head);
        (r.placed, r.named) = (list.placed, list.named);
        for window in self.disk_mut().records.set_kept(number, kept) {
            self.push_slot(branch, window, Then::Nothing);
        }
        self.note_completeness(&list, &replicas, sealed_before);
        self.push_slot(branch, slot, Then::Flushed(Box::new(Answer::Kept { branch, index })));
        for replica in replicas.into_iter().filter(|_| !only_adds) {
            self.sweep_all(replica);
        }
    }

    /// Updates which replicas hold every retained view. A replica that falls behind remembers how far it was
    /// complete.
    fn note_completeness(&mut self, list: &KeepList, replicas: &[u32], sealed_before: Generation) {
        let behind: BTreeSet<(ChunkIndex, Incarnation)> = list.behind.iter().copied().collect();
        for &number in replicas {
            let r = &mut self.disk_mut().records.replica_mut(number).record;
            // A replica placed after the list was issued (possible after metad was restored) is not complete
            // by this list, but keeps the views that it had.
            let judged = r.incarnation <= list.placed;
            let whole = judged && !behind.contains(&(r.chunk, r.incarnation));
            if whole == r.whole {
                continue;
            }
            if r.whole {
                r.complete = Generation(sealed_before.0.saturating_sub(1));
            }
            r.whole = whole;
            let slot = self.disk().records.replica(number).slot;
            self.push_slot(list.branch, slot, Then::Nothing);
        }
    }
}

impl Disk {
    /// Returns the generation up to which the replica holds every retained view.
    pub(crate) fn complete(&self, replica: u32) -> Generation {
        let r = &self.records.replica(replica).record;
        let open = self.records.branch_of(replica).record.list.open;
        if r.whole { Generation(open.0.saturating_sub(1)) } else { r.complete }
    }
    /// Returns true if a reader without a session may read this view. `allow_incomplete` enables a seeded
    /// bug.
    pub(crate) fn serves(&self, replica: u32, g: Generation, incomplete: bool) -> bool {
        let b = self.records.branch_of(replica);
        let sealed = g < b.record.list.open && b.kept.contains(g);
        sealed && (incomplete || g <= self.complete(replica))
    }
}
