//! Applies journaled operations to the table, which makes them visible to reads. The group commit calls
//! [`Store::apply`] when a batch has been written, and [`crate::recovery::replay`] calls it for the same
//! entries after a crash.
//!
//! The table has a *layer* for each 64 KiB extent of a replica and each *generation* (the writes between two
//! snapshots) that wrote there. The layers of an extent form a *chain*, newest first. A layer's data is in
//! its *home* on the drive or in *loose* pages. A *zero marker* in a chain stands for an entirely discarded
//! extent.
//!
//! Each layer has the *version* of its newest write. A new session's *fence* asks for the layers above the
//! *durable watermark*, the version up to which all replicas have flushed. It makes the replicas equal only
//! there, so every change must raise the version.
//!
//! An operation can make older layers obsolete, so this module also schedules them for the garbage collector
//! and for the reclaimer of empty layers. Freed pages are reused only after the next checkpoint.

use crate::background::bad_blocks::KnownBad;
use crate::format::entry::{self, FetchMasks, KIND_DROP, KIND_FETCH, KIND_MERGE, KIND_SLOT, version_of};
use crate::format::layout::Page;
use crate::format::log::LooseBlock;
use crate::format::states::{Presence, States, blocks_in, mask_of};
use crate::ids::{LayerId, ReplicaIndex, SlotIndex};
use crate::journal::Change;
use crate::space::markers::extents_in_window;
use crate::state::Disk;
use crate::store::Store;
use crate::table::{Allocation, MarkerState};
use crate::write::op::{MarkerChange, MarkerOrigin, Op};
use proto::Version;
use proto::bugs::Bug;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::record::{Checksum, KIND_WRITE, KIND_ZERO};

impl Store {
    /// Applies one operation of batch `seq`. It takes the places of its data from `pages`.
    pub(crate) fn apply(&mut self, op: &mut Op, seq: u64, pages: &mut impl Iterator<Item = Page>) {
        match op.raw.kind {
            KIND_WRITE if op.is_large() => self.apply_large_write(op),
            KIND_WRITE => self.apply_small_write(op, pages),
            KIND_ZERO => self.apply_zero(op),
            KIND_FETCH if op.layer.is_some() => self.apply_fetch(op, pages),
            KIND_DROP => self.apply_drop(op),
            KIND_MERGE => {
                for extent in entry::selected_extents(&op.raw) {
                    self.apply_merge(op, extent);
                }
            }
            KIND_SLOT => self.apply_slot(op, seq),
            // The other entries, such as a fetch with nothing to store, only order their response.
            _ => {}
        }

        // The table now counts the pages that admission had promised.
        if op.is_data() {
            let mask = if op.raw.kind == KIND_FETCH { FetchMasks::of(&op.raw).all() } else { u16::MAX };
            let disk = self.cx.disk_mut();
            disk.promised_pages -= op.promised_pages();
            disk.journal.unflushed.push_back(Change {
                seq,
                replica: op.replica,
                generation: op.generation(),
                range: entry::range_of(&op.raw),
                mask,
            });
        }

        // Only now may background work, blocked requests and flush requests proceed, because they rely on the
        // table having this change.
        if op.layer.is_some() {
            self.cx.intake.remove_pending_write(op.layer);
        }
        self.cx.release_zeroed(op);
        self.cx.intake.unlock(op.lock);
        self.cx.intake.leave_period(op.period);
    }

    /// Frees the selected layers of one generation.
    fn apply_drop(&mut self, op: &Op) {
        for extent in entry::selected_extents(&op.raw) {
            if let Some(layer) = self.cx.disk().find(op.replica, extent, op.generation()) {
                self.free_layer(layer);
            }
        }
    }

    /// Stores the new content of a record slot.
    fn apply_slot(&mut self, op: &mut Op, seq: u64) {
        // A slot entry names a replica only if it deletes that replica.
        if op.replica != ReplicaIndex::NONE {
            self.deleter.on_applied(&mut self.cx, seq);
        }
        if let Some(change) = op.markers.take() {
            self.apply_markers(&change, seq);
        }

        // The record in memory may have changed again since this entry was queued. A checkpoint must describe
        // the state after a batch, so it logs this image instead.
        let image = op.slot.take().expect("a slot entry has content");
        let slot = SlotIndex(op.raw.physical_extent.get() - 1);
        self.cx.disk_mut().records.on_slot_applied(slot, image);
    }

    /// Adds the blocks of a write to its layer as loose blocks.
    fn apply_small_write(&mut self, op: &Op, pages: &mut impl Iterator<Item = Page>) {
        let disk = self.cx.disk_mut();
        let before = disk.table.get(op.layer);
        let mask = mask_of(before.extent.into(), entry::range_of(&op.raw));
        if Bug::SupersedeSealed.fires_if(|| before.older.is_some() && disk.table.get(before.older).loose > 0)
        {
            disk.clear_blocks(before.older, mask, Presence::Absent);
        }

        // Writes to different blocks of an extent may arrive out of version order. The layer keeps the
        // highest version, so that a fence reports it if any of them is above the watermark.
        disk.raise_version(op.layer, version_of(&op.raw));
        for (block, checksum) in entry::payload_checksums(&op.raw) {
            disk.put_data(op.layer, LooseBlock { block, checksum, page: pages.next() });
        }

        // Overwriting this generation's own data hides nothing new. After a snapshot most writes soon are of
        // that kind, and checking the older generations for each of them cost a tenth of the write rate.
        if mask & !before.states.data_mask() != 0 {
            self.recheck(op.layer);
        }
    }

    /// Replaces the generation's layer with the one that the large write has filled.
    fn apply_large_write(&mut self, op: &Op) {
        let cx = &mut self.cx;
        if let Some(old) = cx.disk().find(op.replica, op.raw.first.get() / BLOCKS_PER_EXTENT, op.generation())
        {
            // Earlier writes to the old layer precede this entry in the journal, and the lock has blocked
            // later ones. No operation can therefore still need that layer.
            if cx.disk().table.get(old).allocation == Allocation::Reserved || cx.intake.has_pending_write(old)
            {
                assert!(
                    Bug::LateLargeEntry.is_enabled(),
                    "a newer write was admitted to an extent that a large write has locked"
                );
                cx.disk_mut().unreserve(op.layer);
                return;
            }
            self.free_layer(old);
        }

        // A chain has one layer per generation, so the new one could not be linked before the old one was
        // freed.
        let disk = self.cx.disk_mut();
        disk.set_version(op.layer, version_of(&op.raw));
        disk.set_states(op.layer, States::ALL_DATA);
        disk.set_first_row(op.layer, op.raw.checksums.map(|checksum| checksum.get()));
        disk.link(op.layer);
        self.recheck(op.layer);
    }

    /// Makes the discarded blocks zero in the layers that the discard's generation has in the range.
    fn apply_zero(&mut self, op: &Op) {
        let first = op.raw.first.get();
        let end = op.raw.first.get() + op.raw.count.get();
        let version = version_of(&op.raw);
        let extent_version = self.version_after_discard(version);
        let disk = self.cx.disk();

        let mut affected = Vec::new();
        let index = &disk.records.replica(op.replica).index;
        for (extent, _) in index.range(first / BLOCKS_PER_EXTENT, end.div_ceil(BLOCKS_PER_EXTENT)) {
            let Some(layer) = disk.find(op.replica, extent, op.generation()) else { continue };

            // A layer that a later write has reserved is not affected.
            if layer == op.layer || disk.table.get(layer).allocation != Allocation::Reserved {
                affected.push((extent, layer));
            }
        }

        // An emptied layer is not freed here. Its zeroes may hide older data, and a fence must be able to
        // report the discard until it is durable on all replicas.
        for (extent, layer) in affected {
            let disk = self.cx.disk_mut();
            disk.raise_version(layer, extent_version);
            disk.clear_blocks(layer, mask_of(extent, entry::range_of(&op.raw)), Presence::Zero);
            self.reclaimer.add_if_empty(disk, layer);
            self.recheck(layer);
        }
    }

    /// A discard must raise the versions of its layers, because a fence report selects them by version.
    /// The seeded bug `forget_discards` omits that.
    fn version_after_discard(&self, version: Version) -> Version {
        if Bug::ForgetDiscards.fires() { Version::ZERO } else { version }
    }

    /// Sets the blocks that a resync has fetched from its source, that a merge has copied, or that a session has
    /// marked lost.
    fn apply_fetch(&mut self, op: &Op, pages: &mut impl Iterator<Item = Page>) {
        let masks = FetchMasks::of(&op.raw);
        let version = version_of(&op.raw);
        let disk = self.cx.disk_mut();

        // A complete fetch may lower the version, because it also replaces writes that only this replica had.
        // A partial one leaves blocks that may be newer than the source's.
        if masks.covers_extent() {
            disk.set_version(op.layer, version)
        } else {
            disk.raise_version(op.layer, version)
        }

        // Admission has already removed the session's newer blocks from the masks. Deciding that here would
        // be wrong, because a replay knows nothing about the attempt.
        let skipped =
            if Bug::ReplayFetchOverNewer.is_enabled() { written_during_attempt(disk, op) } else { 0 };
        disk.clear_blocks(op.layer, masks.zero & !skipped, Presence::Zero);
        disk.clear_blocks(op.layer, masks.absent & !skipped, Presence::Absent);
        for ((block, checksum), page) in entry::payload_checksums(&op.raw).zip(pages) {
            if skipped >> block & 1 == 0 {
                disk.put_data(op.layer, LooseBlock { block, checksum, page: Some(page) });
            } else {
                disk.space.free(page.into());
            }
        }

        // A block that the source has lost gets a checksum but no page. Reads then fail instead of returning
        // older data, and a repair can still be verified.
        for block in blocks_in(masks.bad & !skipped) {
            let checksum = op.raw.checksums[block as usize].get();
            self.cx.disk_mut().put_data(op.layer, LooseBlock { block, checksum, page: None });
            let bad = KnownBad { checksum: Checksum(checksum), is_placeholder: true };
            self.reporter.add(&mut self.cx, op.layer, block, bad);
        }

        self.reclaimer.add_if_empty(self.cx.disk(), op.layer);
        self.recheck(op.layer);
    }

    /// Combines two layers, of which at most one has a home. That holds in a replay too: the journal lacks
    /// only the homes that background work has added, because a thinned layer is not merged before its
    /// checkpoint.
    fn apply_merge(&mut self, op: &Op, extent: u32) {
        let disk = self.cx.disk_mut();
        let source = disk.find(op.replica, extent, entry::source_of(&op.raw));
        let target = disk.find(op.replica, extent, op.generation());
        let (Some(source), Some(target)) = (source, target) else { return };

        // The newer layer's blocks take precedence in both cases. Otherwise deleting a snapshot would bring
        // its data back into the volume.
        let merged = if !target.has_home() {
            // The older layer keeps its home, if it has one, and passes to the newer generation.
            disk.unlink(extent, source);
            disk.absorb(source, target);
            source
        } else if !source.has_home() {
            // The newer layer gets only the blocks that it lacks.
            disk.dissolve(source, target, !disk.present_mask(target));
            target
        } else {
            disk.skipped_merges += 1;
            return;
        };

        // The space of a deleted snapshot's compressed blocks returns only when the layer is packed again.
        if merged.is_packed() {
            disk.expedite(merged);
        }
        self.reclaimer.add_if_empty(disk, merged);
        self.recheck(merged);
    }

    /// Sets or clears zero markers in the table. The replica's record has had the change since its admission.
    fn apply_markers(&mut self, change: &MarkerChange, seq: u64) {
        let MarkerChange { replica, generation, .. } = *change;
        self.cx.disk_mut().records.replica_mut(replica).pending_marker_changes -= 1;

        // Markers with nothing beneath them share one table entry, which keeps a large discard cheap.
        let mut shared = None;
        for extent in extents_in_window(change.window, &change.bits) {
            let existing = self.cx.disk().find_marker(replica, extent, generation);

            // A change without a version clears the markers.
            let Some(version) = change.version else {
                if let Some(marker) = existing {
                    self.free_marker(extent, marker);
                }
                continue;
            };

            let version = self.version_after_discard(version);
            let disk = self.cx.disk_mut();
            let old = existing.map(|marker| disk.table.marker_state(marker));
            let version = old.map_or(version, |old| old.version.max(version));

            // Moving zeroes changes no view, so it must not make them count as unflushed again.
            let seq = match change.origin {
                MarkerOrigin::StoredZeroes => old.map_or(0, |old| old.seq),
                MarkerOrigin::NewZeroes => seq,
            };
            let marker =
                disk.set_marker(extent, MarkerState { replica, generation, version, seq }, &mut shared);

            // A marker that hides nothing is needed only until the discard is durable on all replicas.
            if disk.records.is_live(replica)
                && !disk.has_parent(replica)
                && disk.table.get(marker).older.is_none()
            {
                self.reclaimer.add_entry(disk, extent, marker);
            }
            self.recheck_entry(extent, marker);
        }
    }

    /// Frees a layer. Its pages can be reused after the next checkpoint.
    fn free_layer(&mut self, layer: LayerId) {
        let disk = self.cx.disk_mut();
        let extent = disk.table.get(layer).extent.into();
        let newer = disk.free_layer(layer);
        self.reclaimer.on_older_removed(disk, extent, newer);
    }

    fn free_marker(&mut self, extent: u32, marker: LayerId) {
        let disk = self.cx.disk_mut();
        let newer = disk.unlink(extent, marker);
        self.reclaimer.on_older_removed(disk, extent, newer);
    }

    /// Schedules a check of a changed layer, and of the older entries that it may now hide completely.
    pub(super) fn recheck(&mut self, layer: LayerId) {
        self.recheck_entry(self.cx.disk().table.get(layer).extent.into(), layer);
    }

    /// Like [`Store::recheck`], for any entry in the chain of `extent`.
    fn recheck_entry(&mut self, extent: u32, layer: LayerId) {
        let older = self.cx.disk().table.get(layer).older;

        // A layer that now has all 16 blocks makes the marker of its own generation unnecessary.
        if older.is_marker() {
            self.reclaimer.add_entry(self.cx.disk(), extent, older);
        }
        self.collector.on_changed(&mut self.cx, extent, layer);
    }
}

/// Supports the seeded bug `replay_fetch_over_newer`: returns the blocks of a fetch's extent that the session
/// has written since the attempt began.
fn written_during_attempt(disk: &Disk, op: &Op) -> u16 {
    let attempt = disk.records.replica(op.replica).attempt.as_ref();
    let attempt = attempt.filter(|attempt| attempt.generation == op.generation());
    attempt.map_or(0, |attempt| attempt.written.of_extent(op.raw.first.get() / BLOCKS_PER_EXTENT))
}
