//! Stores the watermarks that sessions attach to their requests.
//!
//! A *session* writes one branch (volume), and gives each write a rising *version*. Its *committed* watermark
//! is the version up to which all in-sync replicas have acknowledged the writes, and its *durable* watermark
//! the one up to which they have flushed them. Replicas can differ only above the durable watermark. The next
//! session's *fence* therefore asks only for the changes above it, and discards at or below it need no trace.
//!
//! A raised watermark is journaled with the next batch, or in a batch of its own after
//! [`WATERMARK_INTERVAL`].

use crate::context::Context;
use crate::format::entry;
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

        // Almost every request raises a watermark, so the entry waits for the next batch. Losing it in a
        // crash only makes the next fence report more.
        branch.record.watermarks = raised;
        if !branch.watermarks_dirty {
            branch.watermarks_dirty = true;
            self.dirty.push_back(scope.branch);
            self.dirty_since.get_or_insert(cx.now);
        }
    }

    /// Returns the time at which the watermarks need a batch of their own.
    pub fn deadline(&self) -> Time {
        self.dirty_since.map_or(Time::NEVER, |since| since + WATERMARK_INTERVAL)
    }

    /// Takes the entries for the next batch, which the caller must seal unless it is empty.
    pub fn take_entries(&mut self, cx: &mut Context) -> Vec<RawRecord> {
        let Disk { records, journal, .. } = cx.disk_mut();
        let mut entries = Vec::new();
        while entries.len() < MAX_ENTRIES_PER_BATCH
            && let Some(id) = self.dirty.pop_front()
        {
            // The branch may have been deleted since its watermarks rose.
            if let Some(branch) = records.branch_mut(id) {
                branch.watermarks_dirty = false;
                let slot = branch.slot;
                entries.push(entry::watermarks(id, slot.0, branch.record.watermarks));
                self.unflushed.push_back((journal.next_seq(), id, branch.record.watermarks.durable));

                // The next checkpoint frees this entry, so it must log the branch's record instead.
                records.mark_dirty(slot);
            }
        }

        self.dirty_since = if self.dirty.is_empty() { None } else { Some(cx.now) };
        entries
    }

    /// Lets the durable watermarks take effect whose entries are flushed now.
    pub fn on_flushed(&mut self, disk: &mut Disk) {
        while let Some((_, id, durable)) =
            self.unflushed.pop_front_if(|(seq, ..)| *seq <= disk.journal.flushed())
        {
            if let Some(branch) = disk.records.branch_mut(id) {
                // The reclaimer forgets discards up to this version. That is safe only now that a crash
                // cannot bring back a lower watermark, above which a fence would have to report them.
                branch.stored_durable = branch.stored_durable.max(durable);
            }
        }
    }
}
