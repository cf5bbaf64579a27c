//! Persistence of the watermarks that sessions attach to their requests.
//!
//! A raised watermark is journaled with the next batch, or in a batch of its own after [`WATERMARK_INTERVAL`]. The
//! stored durable watermark limits how much a fence must report, and determines when zeroed extents may be
//! freed.

use crate::context::Context;
use crate::format::entry;
use crate::format::page::record_page_of;
use crate::replica::records::Records;
use crate::state::Disk;
use proto::limits::WATERMARK_INTERVAL;
use proto::message::Scope;
use proto::record::RawRecord;
use proto::{BranchId, Time, Version};
use std::collections::VecDeque;

/// Maximum watermark entries in one batch.
const MAX_ENTRIES_PER_BATCH: usize = 24;

/// Tracks branch watermarks from the request that raises them to the flush that makes them durable.
#[derive(Default)]
pub(crate) struct WatermarkWriter {
    /// The branches whose watermarks have risen since they were last journaled.
    dirty: VecDeque<BranchId>,
    dirty_since: Option<Time>,
    /// Journaled durable watermarks that are not flushed yet, each with its batch.
    unflushed: VecDeque<(u64, BranchId, Version)>,
}

impl WatermarkWriter {
    /// Adopts the watermarks of a request, if it comes from the branch's current session.
    pub fn observe(&mut self, cx: &mut Context, scope: &Scope) {
        let Some(branch) = cx.disk_mut().records.branch_mut(scope.branch) else { return };
        let mut raised = branch.record.watermarks;
        raised.raise(scope.watermarks);
        if scope.epoch != branch.record.epoch || raised == branch.record.watermarks {
            return;
        }
        branch.record.watermarks = raised;
        if !std::mem::replace(&mut branch.watermarks_dirty, true) {
            self.dirty.push_back(scope.branch);
            self.dirty_since.get_or_insert(cx.now);
        }
    }

    /// Returns the time at which the watermarks need a batch of their own.
    pub fn deadline(&self) -> Time {
        self.dirty_since.map_or(Time::NEVER, |since| since + WATERMARK_INTERVAL)
    }

    /// Takes the entries for the next batch. Either `on_sealed` or `put_back` must follow.
    pub fn take_entries(&mut self, records: &mut Records) -> Vec<RawRecord> {
        let mut entries = Vec::new();
        while entries.len() < MAX_ENTRIES_PER_BATCH
            && let Some(id) = self.dirty.pop_front()
        {
            if let Some(branch) = records.branch_mut(id) {
                branch.watermarks_dirty = false;
                entries.push(entry::watermarks(id, branch.slot.0, branch.record.watermarks));
            }
        }
        entries
    }

    /// Requeues entries for which no batch could be sealed.
    pub fn put_back(&mut self, records: &mut Records, entries: &[RawRecord]) {
        for id in entries.iter().rev().map(|raw| BranchId(raw.branch.get())) {
            if let Some(branch) = records.branch_mut(id) {
                branch.watermarks_dirty = true;
                self.dirty.push_front(id);
            }
        }
        if self.dirty.is_empty() {
            // All dirty branches have been deleted.
            self.dirty_since = None;
        }
    }

    /// Records that the entries go into the next batch of the journal.
    pub fn on_sealed(&mut self, disk: &mut Disk, now: Time, entries: &[RawRecord]) {
        self.dirty_since = (!self.dirty.is_empty()).then_some(now);
        let seq = disk.journal.next_seq();
        for raw in entries {
            disk.record_pages.mark_dirty(record_page_of(raw.physical_extent.get() - 1), seq);
            self.unflushed.push_back((seq, BranchId(raw.branch.get()), entry::durable_of(raw)));
        }
    }

    pub fn on_flushed(&mut self, disk: &mut Disk) {
        while let Some((_, id, durable)) =
            self.unflushed.pop_front_if(|(seq, ..)| *seq <= disk.journal.flushed())
        {
            if let Some(branch) = disk.records.branch_mut(id) {
                branch.stored_durable = branch.stored_durable.max(durable);
            }
        }
    }
}
