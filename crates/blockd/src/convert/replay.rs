//! Applies a journal of format 7 to the table entries that it concerns, by the rules of release 0.1.0.
//!
//! The table pages were written at different times. An entry's effect on the owner of a physical extent is skipped if
//! that extent's page includes the entry. Its effect on blocks is always repeated, because later entries supersede it
//! in the same order as before. The result is therefore the same after an interrupted checkpoint.

use super::chain::{Chain, physical_of, slot_of};
use super::device::Io;
use super::pages::{self, RawExtent, Zone};
use super::records::{Key, Records};
use super::superblock::{EXTENTS_PER_PAGE, OldSuperblock};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::record::{Checksum, KIND_WRITE, KIND_ZERO, RawRecord};
use proto::{Map, Set, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use store::event::Failure;
use store::format::entry::{self, DROP_EXTENTS, FLAG_LARGE, FetchMasks, KIND_DROP, KIND_FETCH};
use store::format::states::{Presence, States, blocks_in};
use zerocopy::{FromZeros, IntoBytes};

/// Entry flag: the physical extent was allocated for this entry, so earlier discards do not apply to it.
const FLAG_NEW: u8 = 2;

/// The blocks of one extent that the journal sets.
#[derive(Default)]
struct Pending {
    version: Version,
    mask: u16,
    states: States,
    /// Each data block with its checksum and journal position. A block that a resync's source had lost has no position.
    data: Vec<(u32, u32, Option<u64>)>,
}

impl Pending {
    fn set(&mut self, mask: u16, presence: Presence) {
        self.mask |= mask;
        self.data.retain(|(block, ..)| mask >> *block & 1 == 0);
        blocks_in(mask).for_each(|block| self.states.set(block, presence));
    }

    fn set_data(&mut self, block: u32, checksum: u32, position: Option<u64>) {
        self.set(1 << block, Presence::Data);
        self.data.push((block, checksum, position));
    }
}

/// A block that must be copied from a position of the journal to a byte offset in the data zone.
pub struct Writeback {
    pub position: u64,
    pub offset: u64,
    pub checksum: u32,
}

pub struct Replay<'a> {
    io: Io<'a>,
    pub records: Records,
    /// The sum of the sequence numbers of all pages.
    pub page_writes: u64,
    /// The newest batch that each table page includes.
    last_batches: Vec<u64>,
    /// The allocated physical extents that the journal concerns. The rest of the table is not kept in memory.
    extents: Map<u32, RawExtent>,
    changed: BTreeSet<u32>,
    /// The physical extents of each logical one. Pages of different ages can name several.
    owners: BTreeMap<Key, Vec<u32>>,
    /// For each physical extent, the last entry that allocated it, counted from the start of the chain.
    allocated_by: Map<u32, usize>,
    pending: BTreeMap<Key, Pending>,
}

fn is_large(raw: &RawRecord) -> bool {
    raw.kind == KIND_WRITE && raw.flags & FLAG_LARGE != 0
}

/// Returns the blocks of a logical extent that a write or discard covers.
fn mask_of(raw: &RawRecord, extent: u32) -> u16 {
    let range = entry::range_of(raw);
    let covers = |block: &u32| (range.first..range.end()).contains(&(extent * BLOCKS_PER_EXTENT + *block));
    (0..BLOCKS_PER_EXTENT).filter(covers).fold(0, |mask, block| mask | 1 << block)
}

/// Returns the logical extents that an entry may change.
fn span_of(records: &Records, raw: &RawRecord) -> Option<Range<Key>> {
    let key = records.resolve(entry::key_of(raw)).filter(|_| slot_of(raw).is_none())?;
    let extents = match raw.kind {
        KIND_DROP => raw.first.get()..raw.first.get() + DROP_EXTENTS,
        _ => key.extent..entry::range_of(raw).end().div_ceil(BLOCKS_PER_EXTENT),
    };
    Some(Key { extent: extents.start, ..key }..Key { extent: extents.end, ..key })
}

impl<'a> Replay<'a> {
    /// Reads and verifies the records and the whole table.
    pub fn load(io: Io<'a>, old: &OldSuperblock, chain: &Chain) -> Result<Replay<'a>, Failure> {
        let records = Records::load(io, old, &chain.batches)?;
        let named: Set<u32> = chain.entries().filter_map(physical_of).collect();
        let mut spans = Vec::from_iter(chain.entries().filter_map(|raw| span_of(&records, raw)));
        spans.sort_unstable_by_key(|span| span.start);
        // Without nested spans, the ends are sorted too.
        spans.dedup_by(|next, kept| next.end <= kept.end);
        let allocates =
            |raw: &RawRecord| raw.kind == KIND_ZERO || (raw.flags & FLAG_NEW != 0 && !is_large(raw));
        let allocations = chain.entries().enumerate().filter(|(_, raw)| allocates(raw));
        let mut replay = Replay {
            io,
            records,
            page_writes: 0,
            last_batches: Vec::new(),
            extents: Map::default(),
            changed: BTreeSet::new(),
            owners: BTreeMap::new(),
            allocated_by: allocations.filter_map(|(number, raw)| Some((physical_of(raw)?, number))).collect(),
            pending: BTreeMap::new(),
        };
        let table_writes = pages::scan(io, old, Zone::Table, 0..old.raw.table_end.get(), |page| {
            replay.last_batches.push(page.last_batch);
            for (physical, extent) in page.extents(io, old)? {
                let Some(key) = replay.records.resolve(extent.key()) else { continue };
                let span = spans.get(spans.partition_point(|span| span.end <= key));
                if span.is_some_and(|span| span.contains(&key)) || named.contains(&physical) {
                    replay.extents.insert(physical, extent);
                    replay.owners.entry(key).or_default().push(physical);
                }
            }
            Ok(())
        })?;
        // Pages include only flushed batches, so a chain that ends before such a batch has lost it.
        if replay.last_batches.iter().chain(&replay.records.last_batches).any(|seq| *seq >= chain.next_seq())
        {
            io.report(Failure::JournalLost)?;
        }
        // A smaller sum means that the newer copy of some page is lost.
        replay.page_writes = table_writes.wrapping_add(replay.records.page_writes);
        if replay.page_writes < old.raw.page_writes.get() {
            io.report(Failure::Inconsistent)?;
        }
        Ok(replay)
    }

    fn includes(&self, physical: u32, seq: u64) -> bool {
        self.last_batches[(physical / EXTENTS_PER_PAGE) as usize] >= seq
    }

    /// Lists the unflushed large writes whose data has not survived a power failure as dropped. The journal is scanned
    /// backwards, because blocks that newer entries cover do not matter.
    pub fn drop_lost_writes(&self, old: &mut OldSuperblock, chain: &Chain) -> Result<(), Failure> {
        let mut covered: Map<Key, u16> = Map::default();
        let mut discards: Vec<(Range<Key>, &RawRecord)> = Vec::new();
        for batch in chain.batches.iter().rev().take_while(|batch| batch.seq > chain.flushed) {
            for (index, raw) in batch.entries.iter().map(|entry| &entry.raw).enumerate().rev() {
                let id = (batch.seq, u32::try_from(index).expect("a batch has few entries"));
                let Some(span) = span_of(&self.records, raw).filter(|_| !old.dropped.contains(&id)) else {
                    continue;
                };
                let key = span.start;
                let mask = covered.entry(key).or_default();
                if is_large(raw) && !self.includes(entry::target_of(raw), batch.seq) {
                    let zeroes = discards.iter().filter(|(span, _)| span.contains(&key));
                    let hidden = zeroes.fold(*mask, |hidden, (_, zero)| hidden | mask_of(zero, key.extent));
                    let found =
                        self.io.read(old.data(entry::target_of(raw), 0), BLOCKS_PER_EXTENT as usize)?;
                    let is_intact = blocks_in(!hidden).all(|block| {
                        let expected = Checksum(raw.checksums[block as usize].get());
                        found[block as usize]
                            .as_ref()
                            .is_ok_and(|page| Checksum::of(old.cluster(), page.bytes()) == expected)
                    });
                    if !is_intact {
                        old.dropped.insert(id);
                        continue;
                    }
                }
                match raw.kind {
                    KIND_WRITE => *mask |= mask_of(raw, key.extent),
                    KIND_FETCH => *mask |= FetchMasks::of(raw).all(),
                    KIND_ZERO => discards.push((span, raw)),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Applies all entries except the dropped ones, and returns the blocks to write back in journal order.
    pub fn run(&mut self, old: &OldSuperblock, chain: &Chain) -> Result<Vec<Writeback>, Failure> {
        let mut number = 0;
        for batch in &chain.batches {
            let mut payload = batch.payload;
            for (index, raw) in (0_u32..).zip(batch.entries.iter().map(|entry| &entry.raw)) {
                match span_of(&self.records, raw) {
                    None => {}
                    Some(span) if old.dropped.contains(&(batch.seq, index)) => {
                        self.records.note_lost_write(span.start.slot, batch.seq, entry::version_of(raw));
                    }
                    Some(span) if raw.kind == KIND_DROP => {
                        for extent in entry::selected_extents(raw) {
                            self.clear(batch.seq, Key { extent, ..span.start }, None);
                        }
                    }
                    Some(span) if raw.kind == KIND_ZERO => self.apply_zero(batch.seq, number, span, raw)?,
                    Some(span) if is_large(raw) => self.apply_large(batch.seq, span.start, raw)?,
                    Some(span) => self.apply_blocks(batch.seq, payload, span.start, raw)?,
                }
                number += 1;
                payload += entry::payload_blocks(raw) as u64;
            }
        }
        self.settle(old)
    }

    /// Gives the logical extent the physical extent that the entry names, unless it has one.
    fn claim(&mut self, seq: u64, key: Key, raw: &RawRecord) -> Result<(), Failure> {
        match physical_of(raw).filter(|_| !self.owners.contains_key(&key)) {
            Some(physical) => self.assign(seq, key, physical, RawExtent::new(entry::key_of(raw))),
            None => Ok(()),
        }
    }

    fn assign(&mut self, seq: u64, key: Key, physical: u32, extent: RawExtent) -> Result<(), Failure> {
        if self.includes(physical, seq) {
            return Ok(());
        }
        if self.extents.contains_key(&physical) {
            return self.io.report(Failure::Inconsistent);
        }
        self.extents.insert(physical, extent);
        self.owners.entry(key).or_default().push(physical);
        self.changed.insert(physical);
        Ok(())
    }

    /// Forgets the pending blocks of a logical extent, and frees its physical extents unless their pages are newer.
    fn clear(&mut self, seq: u64, key: Key, except: Option<u32>) {
        self.pending.remove(&key);
        for physical in self.owners.remove(&key).unwrap_or_default() {
            if Some(physical) == except || self.includes(physical, seq) {
                self.owners.entry(key).or_default().push(physical);
            } else {
                self.extents.remove(&physical);
                self.changed.insert(physical);
            }
        }
    }

    /// Raises the version of a logical extent to at least that of an entry, and returns its pending blocks.
    fn touch(&mut self, key: Key, raw: &RawRecord) -> &mut Pending {
        let owner = self.owners.get(&key).and_then(|owners| owners.last());
        let version = owner.map_or(Version::ZERO, |physical| self.extents[physical].version());
        let pending = self.pending.entry(key).or_insert_with(|| Pending { version, ..Pending::default() });
        pending.version = pending.version.max(entry::version_of(raw));
        pending
    }

    fn apply_large(&mut self, seq: u64, key: Key, raw: &RawRecord) -> Result<(), Failure> {
        let mut extent = RawExtent::new(entry::key_of(raw));
        extent.set_version(entry::version_of(raw));
        extent.states = States::ALL_DATA.0.into();
        extent.checksums = raw.checksums;
        self.clear(seq, key, physical_of(raw));
        self.touch(key, raw).version = extent.version();
        self.assign(seq, key, entry::target_of(raw), extent)
    }

    /// Applies a small write or a fetch, whose data starts at the journal position `payload`.
    fn apply_blocks(&mut self, seq: u64, payload: u64, key: Key, raw: &RawRecord) -> Result<(), Failure> {
        if physical_of(raw).is_none() {
            // The fetch found no physical extent, so the zeroes of older entries do not apply to a later one.
            self.pending.remove(&key);
            return Ok(());
        }
        self.claim(seq, key, raw)?;
        let pending = self.touch(key, raw);
        for (position, (block, checksum)) in (payload..).zip(entry::payload_checksums(raw)) {
            pending.set_data(block, checksum, Some(position));
        }
        if raw.kind == KIND_FETCH {
            let masks = FetchMasks::of(raw);
            pending.set(masks.zero, Presence::Zero);
            pending.set(masks.absent, Presence::Absent);
            blocks_in(masks.bad)
                .for_each(|block| pending.set_data(block, raw.checksums[block as usize].get(), None));
            if masks.covers_extent() {
                pending.version = entry::version_of(raw);
            }
        }
        Ok(())
    }

    fn apply_zero(
        &mut self,
        seq: u64,
        number: usize,
        span: Range<Key>,
        raw: &RawRecord,
    ) -> Result<(), Failure> {
        self.claim(seq, span.start, raw)?;
        // A table page may already show a physical extent that was allocated after the discard.
        let existed = |physical: &u32| self.allocated_by.get(physical).is_none_or(|by| *by <= number);
        let allocated = self.owners.range(span.clone()).filter(|(_, owners)| owners.iter().any(existed));
        let mut keys = BTreeSet::from_iter(allocated.map(|(key, _)| *key));
        keys.extend(self.pending.range(span).map(|(key, _)| *key));
        for key in keys {
            self.touch(key, raw).set(mask_of(raw, key.extent), Presence::Zero);
        }
        Ok(())
    }

    /// Enters the pending blocks into the table entries.
    fn settle(&mut self, old: &OldSuperblock) -> Result<Vec<Writeback>, Failure> {
        if self.owners.values().any(|owners| owners.len() > 1) {
            self.io.report(Failure::Inconsistent)?;
        }
        let mut writebacks = Vec::new();
        for (key, pending) in
            std::mem::take(&mut self.pending).into_iter().filter(|(_, pending)| pending.mask != 0)
        {
            let Some(&physical) = self.owners.get(&key).and_then(|owners| owners.iter().min()) else {
                if !pending.data.is_empty() {
                    self.io.report(Failure::JournalLost)?;
                }
                continue;
            };
            let extent = self.extents.get_mut(&physical).expect("each owner is allocated");
            let mut states = States(extent.states.get());
            blocks_in(pending.mask).for_each(|block| states.set(block, pending.states.get(block)));
            extent.states = states.0.into();
            extent.set_version(pending.version);
            for (block, checksum, position) in pending.data {
                extent.checksums[block as usize] = checksum.into();
                writebacks.extend(position.map(|position| Writeback {
                    position,
                    offset: old.data(physical, block),
                    checksum,
                }));
            }
            self.changed.insert(physical);
        }
        writebacks.sort_unstable_by_key(|writeback| writeback.position);
        Ok(writebacks)
    }

    /// Writes the changed table pages, and returns their number.
    pub fn write_table(&self, old: &OldSuperblock) -> Result<u64, Failure> {
        let numbers = BTreeSet::from_iter(self.changed.iter().map(|physical| physical / EXTENTS_PER_PAGE));
        let free = RawExtent::new_zeroed();
        pages::rewrite(self.io, old, Zone::Table, &numbers, |page, body| {
            for (physical, to) in
                (page * EXTENTS_PER_PAGE..).zip(body.chunks_exact_mut(size_of::<RawExtent>()))
            {
                if self.changed.contains(&physical) {
                    to.copy_from_slice(self.extents.get(&physical).unwrap_or(&free).as_bytes());
                }
            }
        })?;
        Ok(numbers.len() as u64)
    }
}
