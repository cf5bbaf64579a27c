//! Rebuilds the in-memory state from the last checkpoint and the journal, in bounded steps. A mount runs this
//! after it has read both.
//!
//! The checkpoint has *slots*, which hold the records of branches and replicas, and *layers*, which each
//! locate up to 64 KiB of one replica in one generation. A layer names its replica by the slot. The journal
//! has the later changes, as *entries* in *batches* ([`Link`]s). The stages are:
//!
//! 1. Apply the entries that change slots, so that the layers and entries of deleted replicas can be skipped.
//! 2. Let each layer of the checkpoint claim its pages, and link it into the *chain* of layers of its extent.
//! 3. Add the *zero markers*, the extents that were discarded entirely. They are stored in slots, as bitmaps
//!    called *windows*.
//! 4. Pass the other entries through [`crate::write::apply`], as before the crash.
//! 5. List the replicas.
//!
//! No event can change a record between two steps, because a mounting store refuses requests and ignores
//! metad's orders.

use crate::event::{Failure, Source};
use crate::format::entry::{self, Entry, FLAG_LARGE, FLAG_LAYER, KIND_SLOT, KIND_WATERMARKS};
use crate::format::layout::{Page, Pages};
use crate::format::slot::Slot;
use crate::ids::{LayerId, ReplicaIndex, SlotIndex};
use crate::recovery::Progress;
use crate::recovery::chain::Link;
use crate::replica::records::{Records, Restore};
use crate::space::markers::extents_in_window;
use crate::state::Disk;
use crate::store::Store;
use crate::table::{Filter, MarkerState};
use arrayvec::ArrayVec;
use proto::control::StoredReplica;
use proto::record::RawRecord;
use proto::work::step_size;
use proto::{BranchId, ChunkIndex, Generation, Map, Watermarks};
use std::collections::{BTreeMap, BTreeSet};

/// The effort of one step, which takes about a millisecond. The first entry of a chain costs 1.
const STEP: usize = 2048;
/// The effort for an entry whose place in its chain must be searched.
const SEARCH_EFFORT: usize = 3;

/// The position of an entry: its batch, and its index there.
type EntryId = (u64, usize);

/// The effect of a journal entry on its slot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotChange {
    /// The slot still holds the same branch or replica.
    SameOwner,
    /// Its content was replaced entirely, so no older layer or entry belongs to what it holds now.
    NewOwner,
}

/// The state of a replay.
pub(crate) struct Replay {
    /// `None` once the records are complete.
    restore: Option<Box<Restore>>,
    /// The slots that the journal has changed.
    changed: Vec<SlotIndex>,
    /// For each slot that the journal has given a new owner, the last entry that did so. Anything older
    /// belongs to another replica.
    created_by: Map<SlotIndex, EntryId>,
    next_layer: LayerId,
    /// The replica, generation and number of each window of zero markers that is not in the table yet.
    windows: BTreeSet<(ReplicaIndex, Generation, u32)>,
    links: std::vec::IntoIter<Link>,
    /// The replicas that the last pass has yet to visit.
    unlisted: BTreeMap<(BranchId, ChunkIndex), ReplicaIndex>,
    /// The number of the last batch that has been begun, or `None` while the checkpoint is being restored.
    pub batch: Option<u64>,
}

impl Replay {
    /// Applies the entries that change records to the checkpoint's `slots`, of which the drive has room for
    /// `count`.
    pub fn new(links: Vec<Link>, mut slots: BTreeMap<SlotIndex, Slot>, count: u32) -> (Replay, Records) {
        let mut created_by = Map::default();
        let mut changed = Vec::new();
        for link in &links {
            for (index, entry) in link.entries.iter().enumerate() {
                if !is_record(&entry.raw) {
                    continue;
                }

                let slot = SlotIndex(entry::target_of(&entry.raw));
                changed.push(slot);
                if apply_to_slot(entry, slots.entry(slot).or_default()) == SlotChange::NewOwner {
                    created_by.insert(slot, (link.header.seq, index));
                }
            }
        }

        let (restore, records) = Restore::new(slots, count);
        let replay = Replay {
            restore: Some(Box::new(restore)),
            changed,
            created_by,
            next_layer: LayerId(0),
            windows: BTreeSet::new(),
            links: links.into_iter(),
            unlisted: BTreeMap::new(),
            batch: None,
        };
        (replay, records)
    }

    /// Continues to rebuild the records.
    fn restore_records(&mut self, records: &mut Records) -> Progress {
        let Some(restore) = &mut self.restore else { return Progress::Finished };
        if !restore.step(records, step_size(STEP)) {
            return Progress::Unfinished;
        }
        self.windows = std::mem::take(&mut restore.restored_markers);
        self.unlisted = std::mem::take(&mut restore.restored_replicas);
        self.restore = None;

        // The mount's checkpoint frees the journal, so it must log the slots that the journal has changed.
        for slot in self.changed.drain(..) {
            records.mark_dirty(slot);
        }
        Progress::Finished
    }

    /// Performs one step. The last steps fill `replicas`, sorted by branch and chunk. Salvage may continue
    /// after a failure.
    pub fn step(
        &mut self,
        store: &mut Store,
        replicas: &mut Vec<StoredReplica>,
    ) -> Result<Progress, Failure> {
        if self.restore_records(&mut store.cx.disk_mut().records) == Progress::Unfinished {
            return Ok(Progress::Unfinished);
        }

        let mut work = 0;
        while work < STEP {
            if let Some(layer) = store.cx.disk().table.next(self.next_layer, Filter::Any) {
                self.next_layer = layer.successor();
                work += self.link(store, layer)?;
                continue;
            }

            // The entries below create layers that are linked already. The scan must not find those.
            self.next_layer = LayerId::NONE;

            // The markers come from the replayed records, so they already include the journal's changes.
            if let Some((replica, generation, number)) = self.windows.pop_first() {
                work += SEARCH_EFFORT * load_markers(store, replica, generation, number);
                continue;
            }

            let Some(link) = self.links.next() else {
                return Ok(self.list_replicas(&mut store.cx.disk_mut().records, replicas));
            };
            self.batch = Some(link.header.seq);
            work += self.apply_batch(store, &link)?;
        }
        Ok(Progress::Unfinished)
    }

    /// Applies the entries of a batch that change blocks, and returns the effort.
    fn apply_batch(&self, store: &mut Store, link: &Link) -> Result<usize, Failure> {
        let mut effort = 0;
        let mut payload = link.payload.iter().flat_map(|pages| pages.iter());
        for (index, Entry { raw, .. }) in link.entries.iter().enumerate() {
            if is_record(raw) {
                continue;
            }

            // An entry takes its pages even if it is skipped, or the next one would get the wrong data.
            let pages = ArrayVec::<_, 16>::from_iter(payload.by_ref().take(entry::payload_blocks(raw)));
            self.apply(store, (link.header.seq, index), raw, &pages)?;

            let layers = match raw.kind {
                entry::KIND_DROP | entry::KIND_MERGE => 2 * entry::selected_extents(raw).count(),
                _ => 1 + raw.count.get() as usize / 16,
            };
            effort += 2 * SEARCH_EFFORT * layers;
        }
        Ok(effort)
    }

    /// Continues the last pass. It must follow the journal, whose entries raise the replicas' versions.
    fn list_replicas(&mut self, records: &mut Records, replicas: &mut Vec<StoredReplica>) -> Progress {
        replicas.reserve(self.unlisted.len());
        for _ in 0..step_size(STEP) {
            let Some((_, replica)) = self.unlisted.pop_first() else { return Progress::Finished };
            replicas.push(records.on_replica_replayed(replica));
        }
        Progress::Unfinished
    }

    /// Gives a layer of the checkpoint its replica and its pages, or removes it if the replica is gone.
    /// Returns the effort.
    fn link(&self, store: &mut Store, layer: LayerId) -> Result<usize, Failure> {
        let disk = store.cx.disk_mut();
        let entry = disk.table.get(layer);

        // A loaded layer has its record slot in place of a replica index. If the journal has given that slot
        // to a new replica, the layer belongs to the deleted one.
        let slot = SlotIndex(entry.replica.0);
        let replica = if self.created_by.contains_key(&slot) { None } else { disk.records.replica_in(slot) };
        let Some(replica) = replica else {
            remove_layer(disk, layer);
            return Ok(1);
        };
        disk.table.update_unlogged(layer, |entry| entry.replica = replica);

        // Free space is not stored. It is what remains when all layers have claimed their pages.
        let home = disk.home_pages(layer);
        let loose = disk.table.loose(&entry).filter_map(|(loose, _)| loose.page.map(Pages::from));
        let has_pages = disk.space.claim_all(loose.chain(home));
        let is_first = disk.newest(replica, entry.extent.into()).is_none();
        if !has_pages || !disk.try_link(layer) {
            // Another layer has claimed the same page or the same place in the chain.
            remove_layer(disk, layer);
            return Err(Failure::Inconsistent);
        }

        // A mount takes new checksums only from the newest checkpoint's part of the log, so the next
        // checkpoint must log these again.
        if disk.rows.new_row(layer).is_some() {
            disk.table.mark_changed(layer);
        }
        store.reclaimer.add_if_empty(disk, layer);
        Ok(if is_first { 1 } else { SEARCH_EFFORT })
    }

    /// Applies one entry, whose data is in `pages`, unless its replica has been deleted since.
    fn apply(&self, store: &mut Store, id: EntryId, raw: &RawRecord, pages: &[Page]) -> Result<(), Failure> {
        assert!(self.next_layer.is_none(), "the entry could miss a layer that is not linked yet");

        let disk = store.cx.disk_mut();
        let key = entry::key_of(raw);

        // The records are already in their final state, so the entry's replica may be gone, or may have been
        // created again after the entry.
        let Some(replica) = disk.records.find_replica(key.branch, key.chunk, key.incarnation) else {
            return Ok(());
        };
        if let Some(created) = self.created_by.get(&disk.records.replica(replica).slot)
            && id <= *created
        {
            return Ok(());
        }

        // A freed page is not reused before the next checkpoint, so no page can be claimed twice.
        let home = (raw.flags == FLAG_LARGE).then(|| entry::target_of(raw));
        let written = pages.iter().copied().map(Pages::from).chain(home.map(Pages::whole));
        if !disk.space.claim_all(written) {
            return Err(Failure::Inconsistent);
        }

        // This stands in for admission. From here on, the entry takes the same path as before the crash.
        let layer = match raw.flags {
            FLAG_LARGE => disk.table.reserve(home, replica, key.extent, key.generation),
            FLAG_LAYER => disk.find_or_reserve(replica, key.extent, key.generation),
            _ => LayerId::NONE,
        };
        let mut op = store.cx.data_op(Source(0), *raw, None, replica, layer);
        store.apply(&mut op, id.0, &mut pages.iter().copied());
        Ok(())
    }
}

/// Applies a slot or watermarks entry to the content of its slot.
fn apply_to_slot(Entry { raw, slot: new }: &Entry, content: &mut Slot) -> SlotChange {
    match (new.as_deref(), content) {
        // An entry without content has watermarks. They count only while the slot holds their branch.
        (None, Slot::Branch(record)) if record.branch == entry::key_of(raw).branch => {
            record
                .watermarks
                .raise(Watermarks { committed: entry::version_of(raw), durable: entry::durable_of(raw) });
        }
        (None, _) => {}
        // A slot's image is taken when it is queued, but watermarks when a batch is sealed. A later image may
        // therefore have lower watermarks.
        (Some(Slot::Branch(new)), Slot::Branch(old)) if old.branch == new.branch => {
            let watermarks = old.watermarks;
            old.clone_from(new);
            old.watermarks.raise(watermarks);
        }
        // A slot is emptied before it passes to another replica.
        (Some(Slot::Replica(new)), Slot::Replica(old)) => old.clone_from(new),
        (Some(new), old) => {
            old.clone_from(new);
            return SlotChange::NewOwner;
        }
    }
    SlotChange::SameOwner
}

/// Removes a layer of the checkpoint that is not linked.
fn remove_layer(disk: &mut Disk, layer: LayerId) {
    disk.table.load(layer, None);

    // The removal is logged, or a later mount could give the layer to the slot's next replica.
    disk.table.mark_changed(layer);
    disk.rows.remove(layer);
}

/// Adds one window of zero markers from the records to the table, and returns their number.
fn load_markers(store: &mut Store, replica: ReplicaIndex, generation: Generation, number: u32) -> usize {
    let disk = store.cx.disk_mut();
    let window = disk.records.replica(replica).markers[&(generation, number)].clone();
    let state = MarkerState { replica, generation, version: window.version, seq: 0 };
    let has_parent = disk.has_parent(replica);
    let mut shared = None;
    let mut count = 0;
    for extent in extents_in_window(number, &window.bits) {
        let marker = disk.set_marker(extent, state, &mut shared);

        // The reclaimer frees the markers that hide nothing. A clone may have very many, and those with
        // nothing above them all hide its parent.
        if !has_parent || disk.newest(replica, extent) != marker {
            store.reclaimer.add_entry(disk, extent, marker);
        }
        count += 1;
    }
    count
}

/// Returns true for an entry that changes a slot instead of blocks.
fn is_record(raw: &RawRecord) -> bool {
    matches!(raw.kind, KIND_SLOT | KIND_WATERMARKS)
}
