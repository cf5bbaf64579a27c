//! The record slots of a drive in format 7. Their encoding is the same in format 8.

use super::chain::{Batch, slot_of};
use super::device::Io;
use super::pages::{self, Zone};
use super::superblock::{OldSuperblock, SLOTS_PER_PAGE};
use proto::{BranchId, ChunkIndex, Generation, Incarnation, Map, Version, Watermarks};
use std::collections::BTreeSet;
use store::event::Failure;
use store::format::entry::{self, Entry, ExtentKey};
use store::format::slot::{RECORD_SLOT, Slot};

/// A logical extent of an existing replica in one generation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The replica's record slot.
    pub slot: u32,
    pub generation: Generation,
    pub extent: u32,
}

#[derive(Default)]
pub struct Records {
    slots: Vec<Slot>,
    /// The slot and the `clear_seq` of each branch.
    branches: Map<BranchId, (u32, u64)>,
    replicas: Map<(BranchId, ChunkIndex), (u32, Incarnation)>,
    /// The newest batch that each page includes.
    pub last_batches: Vec<u64>,
    /// The sum of the pages' sequence numbers.
    pub page_writes: u64,
    dirty_pages: BTreeSet<u32>,
}

impl Records {
    /// Reads the record pages, and applies the batches that they lack.
    pub fn load(io: Io<'_>, old: &OldSuperblock, batches: &[Batch]) -> Result<Records, Failure> {
        let mut records = Records::default();
        records.page_writes = pages::scan(io, old, Zone::Records, 0..old.raw.record_end.get(), |page| {
            records.last_batches.push(page.last_batch);
            for slot in page.body().chunks_exact(RECORD_SLOT).map(Slot::decode) {
                if slot.is_none() {
                    io.report(Failure::TableLost(page.number.into()))?;
                }
                records.slots.push(slot.unwrap_or_default());
            }
            Ok(())
        })?;
        for batch in batches {
            batch.entries.iter().for_each(|entry| records.apply(batch.seq, entry));
        }
        records.index();
        Ok(records)
    }

    fn apply(&mut self, seq: u64, Entry { raw, slot: content }: &Entry) {
        let Some(slot) = slot_of(raw) else { return };
        if self.last_batches[(slot / SLOTS_PER_PAGE) as usize] >= seq {
            return;
        }
        self.dirty_pages.insert(slot / SLOTS_PER_PAGE);
        match (content.as_deref(), &mut self.slots[slot as usize]) {
            (None, Slot::Branch(record)) if record.branch == entry::key_of(raw).branch => {
                record
                    .watermarks
                    .raise(Watermarks { committed: entry::version_of(raw), durable: entry::durable_of(raw) });
            }
            (None, _) => {}
            (Some(Slot::Branch(new)), Slot::Branch(stored)) if stored.branch == new.branch => {
                let previous = std::mem::replace(stored, new.clone());
                stored.watermarks.raise(previous.watermarks);
            }
            (Some(new), stored) => stored.clone_from(new),
        }
    }

    /// Finds the current record of each branch and replica. A crash during a deletion can leave an older one behind.
    fn index(&mut self) {
        for (number, slot) in (0..).zip(&self.slots) {
            match slot {
                Slot::Branch(record)
                    if self.branches.get(&record.branch).is_none_or(|known| known.1 <= record.clear_seq) =>
                {
                    self.branches.insert(record.branch, (number, record.clear_seq));
                }
                Slot::Replica(record) => {
                    let chunk = (record.branch, record.chunk);
                    if self.replicas.get(&chunk).is_none_or(|known| known.1 < record.incarnation) {
                        self.replicas.insert(chunk, (number, record.incarnation));
                    }
                }
                _ => {}
            }
        }
        self.replicas.retain(|(branch, _), _| self.branches.contains_key(branch));
    }

    /// Returns `None` if the replica has been deleted, which frees its extents.
    pub fn resolve(&self, key: ExtentKey) -> Option<Key> {
        let &(slot, incarnation) = self.replicas.get(&(key.branch, key.chunk))?;
        (incarnation == key.incarnation).then_some(Key {
            slot,
            generation: key.generation,
            extent: key.extent,
        })
    }

    /// Records that the replica in `slot` has lost a large write of batch `seq`, unless it was reconciled since. The
    /// session that recovers the volume may know that the write was durable, and must then resync the replica.
    pub fn note_lost_write(&mut self, slot: u32, seq: u64, version: Version) {
        if let Slot::Replica(record) = &mut self.slots[slot as usize]
            && seq >= self.branches[&record.branch].1.max(record.clear_seq)
            && (record.lost == Version::ZERO || version < record.lost)
        {
            record.lost = version;
            self.dirty_pages.insert(slot / SLOTS_PER_PAGE);
        }
    }

    /// Writes the changed pages, and returns their number.
    pub fn write(&self, io: Io<'_>, old: &OldSuperblock) -> Result<u64, Failure> {
        pages::rewrite(io, old, Zone::Records, &self.dirty_pages, |page, body| {
            for (to, slot) in
                body.chunks_exact_mut(RECORD_SLOT).zip(&self.slots[(page * SLOTS_PER_PAGE) as usize..])
            {
                to.copy_from_slice(&slot.encode());
            }
        })?;
        Ok(self.dirty_pages.len() as u64)
    }

    /// Returns the slots in use with their numbers. The store's mount removes those that have lost their owner.
    pub fn occupied(&self) -> impl Iterator<Item = (u32, &Slot)> {
        (0_u32..).zip(&self.slots).filter(|(number, slot)| match slot {
            Slot::Empty => false,
            Slot::Branch(record) => self.branches[&record.branch].0 == *number,
            _ => true,
        })
    }
}
