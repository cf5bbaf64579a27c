//! Rebuilds the in-memory state by applying the journal's entries to the checkpointed pages.
//!
//! Entries are applied in journal order, never in version order. An entry's effect on the extent table (which
//! replica owns a physical extent) is skipped if the table page already includes the entry. Its effect on the
//! overlay is always repeated, because later entries supersede it in the same order as before.
//!
//! The mount calls [`Replay::new`], [`Replay::load_table`], [`Replay::select_large_checks`],
//! [`Replay::verify_large`], [`Replay::run`] and [`Replay::finish`], in that order.

use crate::checkpoint::pages::{FoundPage, Pages};
use crate::checkpoint::superblock::SuperblockState;
use crate::event::Failure;
use crate::format::entry::{Entry, ExtentKey, dropped_extents};
use crate::format::page::{
    RECORDS_PER_PAGE, Slot, States, TABLE_PER_PAGE, Zone, newest_slot, record_page_of, table_entries,
    table_page_of,
};
use crate::format::superblock::{EntryId, Superblock};
use crate::ids::{BlockRef, PhysicalExtent, ReplicaIndex, SlotIndex, blocks_in};
use crate::journal::index::Index;
use crate::journal::overlay::{Block, Content, Overlay};
use crate::journal::{Batch, Journal};
use crate::recovery::OnLoss;
use crate::recovery::chain::{ChainEnd, Link, Walk, block_checksums};
use crate::recovery::decide::{LARGE, LargeVerdict, decide};
use crate::recovery::ranges::Ranges;
use crate::replica::records::Records;
use crate::space::table::{Allocation, Table};
use crate::state::{BadBlocks, Disk};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::record::Checksum;
use proto::{Generation, Map, Payload, Set, Version};
use std::collections::BTreeSet;
use std::num::NonZeroU32;

/// A logical extent in one generation: the replica, the extent's index within the chunk, and the generation.
type Key = (ReplicaIndex, u32, Generation);

/// The future overlay content of one extent.
#[derive(Default)]
struct Pending {
    version: Option<Version>,
    /// The head of the extent's list in [`Blocks`], as an index plus one.
    first: Option<NonZeroU32>,
}

/// The pending blocks of all extents, as linked lists in one vector. A full ring has half a million blocks,
/// so an allocation per block or extent would be too slow.
#[derive(Default)]
struct Blocks(Vec<(Block, Option<NonZeroU32>)>);
impl Blocks {
    fn of(&self, pending: &Pending) -> impl Iterator<Item = &Block> {
        let mut at = pending.first;
        std::iter::from_fn(move || {
            let (block, next) = &self.0[at?.get() as usize - 1];
            at = *next;
            Some(block)
        })
    }
    fn find(&mut self, pending: &Pending, block: u8) -> Option<&mut Block> {
        let mut at = pending.first;
        while let Some(i) = at {
            let i = i.get() as usize - 1;
            if self.0[i].0.block == block {
                return Some(&mut self.0[i].0);
            }
            at = self.0[i].1;
        }
        None
    }
    fn put(&mut self, pending: &mut Pending, block: Block) {
        if let Some(old) = self.find(pending, block.block) {
            *old = block;
            return;
        }
        self.0.push((block, pending.first));
        pending.first =
            NonZeroU32::new(u32::try_from(self.0.len()).expect("the block count fits in 32 bits"));
    }
}

/// A large write whose data must be verified.
struct Check {
    id: EntryId,
    physical: PhysicalExtent,
    key: Key,
    checksums: [Checksum; 16],
    /// The blocks to verify: those that no newer entry is certain to cover.
    exposed: u16,
}

/// The state of a replay.
pub(crate) struct Replay {
    walk: Walk,
    superblock: Superblock,
    records: Records,
    /// Record slots whose branch or replica is missing. They are emptied.
    orphans: Vec<SlotIndex>,
    /// Record slots that replay changed, each with the batch that changed it.
    changed_slots: Vec<(SlotIndex, u64)>,
    /// The entries of large writes to skip.
    dropped: Vec<EntryId>,
    table: Table,
    /// The newest copy of each table page.
    table_pages: Vec<FoundPage>,
    /// Table entries that replay changed, each with the batch that changed it.
    changed_extents: Vec<(PhysicalExtent, u64)>,
    /// The extents that entries refer to. `owners` tracks only these and the ones in `zeroed`.
    wanted: Set<Key>,
    /// Per replica, the extents that discards cover.
    zeroed: Map<ReplicaIndex, Ranges>,
    /// The physical extents that hold each logical extent. There can be several, because table pages were
    /// written at different times.
    owners: Map<Key, Vec<PhysicalExtent>>,
    /// For each physical extent, the last entry that allocated it, counted from the start of the chain.
    allocated_by: Map<PhysicalExtent, u64>,
    /// The entry being replayed, counted in the same way.
    entry_number: u64,
    /// Physical extents of dropped large writes that later entries still refer to. They must not be allocated
    /// while those entries are in the ring, or the next replay would claim them again.
    quarantined: BTreeSet<PhysicalExtent>,
    checks: Vec<Check>,
    pending: Map<Key, Pending>,
    blocks: Blocks,
    on_loss: OnLoss,
}

impl Replay {
    /// Replays the entries that change records. `last_batch` holds the newest batch that each record page includes.
    pub fn new(
        walk: Walk,
        superblock: Superblock,
        mut slots: Vec<Slot>,
        last_batches: &[u64],
        on_loss: OnLoss,
    ) -> Replay {
        let changed_slots = replay_records(&walk.links, &mut slots, last_batches);
        slots.truncate(superblock.layout.record_slots() as usize);
        let (records, orphans) = Records::restore(slots);
        let table = Table::new(superblock.layout.extents);
        let dropped = superblock.dropped.clone();
        let mut replay = Replay {
            walk,
            superblock,
            records,
            orphans,
            changed_slots,
            dropped,
            table,
            table_pages: Vec::new(),
            changed_extents: Vec::new(),
            wanted: Set::default(),
            zeroed: Map::default(),
            owners: Map::default(),
            allocated_by: Map::default(),
            entry_number: 0,
            quarantined: BTreeSet::new(),
            checks: Vec::new(),
            pending: Map::default(),
            blocks: Blocks::default(),
            on_loss,
        };
        replay.collect_keys();
        replay
    }
    /// Returns the entries of large writes that this and later replays must skip.
    pub fn dropped(&self) -> &[EntryId] {
        &self.dropped
    }

    pub fn end(&self) -> ChainEnd {
        self.walk.end()
    }

    /// Returns the newest batch that any table page includes.
    pub fn newest_batch_in_table(&self) -> u64 {
        self.table_pages.iter().map(|page| page.header.last_batch).max().unwrap_or(0)
    }
    pub fn pages_read(&self) -> u64 {
        self.walk.pages_read()
    }

    /// Resolves an on-disk key. Returns `None` if its replica has been deleted.
    fn key(&self, key: &ExtentKey) -> Option<Key> {
        Some((self.records.find_replica(key.branch, key.chunk, key.incarnation)?, key.extent, key.generation))
    }

    /// Resolves the extent that `entry` changes. Returns `None` if it changes none or its replica was deleted.
    fn entry_key(&self, entry: &Entry) -> Option<Key> {
        match entry {
            Entry::Write { key, .. }
            | Entry::Fetch { key, .. }
            | Entry::Zero { key, .. }
            | Entry::Drop { key, .. } => self.key(key),
            Entry::Watermarks { .. } | Entry::Slot { .. } => None,
        }
    }

    /// Collects the extents that the journal refers to.
    fn collect_keys(&mut self) {
        let mut wanted = Set::default();
        let mut zeroed: Map<ReplicaIndex, Ranges> = Map::default();
        let mut allocated_by = Map::default();
        for (at, entry) in (0..).zip(self.walk.links.iter().flat_map(|l| &l.entries)) {
            match entry {
                Entry::Write { physical, new: true, large: false, .. }
                | Entry::Fetch { physical: Some(physical), new: true, .. }
                | Entry::Zero { physical: Some(physical), .. } => {
                    allocated_by.insert(PhysicalExtent(*physical), at);
                }
                _ => {}
            }
            let Some(key @ (replica, extent, generation)) = self.entry_key(entry) else { continue };
            match entry {
                Entry::Write { .. } | Entry::Fetch { .. } => _ = wanted.insert(key),
                Entry::Zero { first, count, .. } => {
                    let end = (first + count).div_ceil(BLOCKS_PER_EXTENT);
                    zeroed.entry(replica).or_default().insert(first / BLOCKS_PER_EXTENT, end);
                }
                Entry::Drop { bits, .. } => {
                    wanted.extend(dropped_extents(extent, *bits).map(|extent| (replica, extent, generation)));
                }
                Entry::Watermarks { .. } | Entry::Slot { .. } => {}
            }
        }
        (self.wanted, self.zeroed, self.allocated_by) = (wanted, zeroed, allocated_by);
    }
    fn is_wanted(&self, key: &Key) -> bool {
        self.wanted.contains(key) || self.zeroed.get(&key.0).is_some_and(|z| z.contains(key.1))
    }

    /// Loads table pages starting at page `from`. `bytes` holds both copies of each page.
    pub fn load_table(&mut self, from: u64, bytes: &Payload) -> Result<(), Failure> {
        let drive = self.superblock.drive;
        for (page, copies) in (from..).zip(bytes.bytes().chunks_exact(2 * BLOCK)) {
            let lost = Failure::TableLost(page);
            let Some((copy, header, body)) = newest_slot(copies, Zone::Table, drive, page) else {
                self.on_loss.report(lost)?;
                self.table_pages.push(FoundPage::default());
                continue;
            };
            self.table_pages.push(FoundPage { copy, header });
            for (at, raw) in table_entries(body) {
                let physical =
                    u32::try_from(page * TABLE_PER_PAGE as u64 + at as u64).map_err(|_| lost.clone())?;
                let states = States(raw.states.get());
                let valid = physical < self.table.len() && states.is_valid() && raw.extent.get() < 1 << 16;
                if !valid || raw.generation.get() < Generation::FIRST.0 {
                    self.on_loss.report(lost.clone())?;
                    continue;
                }
                let key = ExtentKey {
                    branch: proto::BranchId(raw.branch.get()),
                    chunk: proto::ChunkIndex(raw.chunk.get()),
                    incarnation: proto::Incarnation(raw.incarnation.get()),
                    extent: raw.extent.get(),
                    generation: Generation(raw.generation.get()),
                };
                // An extent of a deleted replica is free.
                if let Some(key) = self.key(&key) {
                    let version = Version::new(proto::Epoch(raw.epoch.get()), raw.seq.get());
                    let checksums = raw.checksums.map(|checksum| checksum.get());
                    self.set_owner(PhysicalExtent(physical), key, states, checksums, version);
                }
            }
        }
        Ok(())
    }
    fn set_owner(
        &mut self,
        physical: PhysicalExtent,
        key: Key,
        states: States,
        checksums: [u32; 16],
        version: Version,
    ) {
        let entry = self.table.get_mut(physical);
        entry.allocation = Allocation::Owned;
        (entry.replica, entry.extent, entry.generation) =
            (key.0, u16::try_from(key.1).expect("a chunk has at most 65,536 extents"), key.2);
        (entry.states, entry.checksums) = (states, checksums);
        entry.set_version(version);
        if self.is_wanted(&key) {
            self.owners.entry(key).or_default().push(physical);
        }
    }
    /// Returns true if the extent's table page includes the effect of batch `seq`.
    fn includes(&self, physical: PhysicalExtent, seq: u64) -> bool {
        self.table_pages
            .get(physical.index() / TABLE_PER_PAGE)
            .is_some_and(|page| page.header.last_batch >= seq)
    }

    /// Selects the large writes whose data must be verified.
    ///
    /// The journal is scanned backwards, so that blocks overwritten by newer entries are excluded. If
    /// `nothing_lost` is set, every completed write survived. A mismatch is then corruption and not a lost
    /// write, so nothing needs verifying.
    pub fn select_large_checks(&mut self, nothing_lost: bool) {
        let dropped: BTreeSet<EntryId> = self.dropped.iter().copied().collect();
        let mut covered: Map<Key, u16> = Map::default();
        let mut zeroes: Map<(ReplicaIndex, Generation), Ranges> = Map::default();
        let mut checks = Vec::new();
        let flushed = self.walk.flushed;
        for link in self.walk.links.iter().rev() {
            for (index, entry) in link.entries.iter().enumerate().rev() {
                let index = u32::try_from(index).expect("a batch has few entries");
                let id = EntryId { seq: link.seq, index };
                let Some(key) = self.entry_key(entry) else { continue };
                match entry {
                    Entry::Write { first, count, large, physical, checksums, .. } => {
                        let mask = u16::try_from((1u32 << count) - 1).expect("16 bits") << first;
                        let (physical, skip) = (PhysicalExtent(*physical), dropped.contains(&id));
                        let included = physical.0 < self.table.len() && self.includes(physical, link.seq);
                        let safe = nothing_lost || link.seq <= flushed;
                        let needs_check =
                            *large && decide(LARGE, [skip, included, safe, false]) == LargeVerdict::Drop;
                        if needs_check {
                            let (first, end) = (key.1 * BLOCKS_PER_EXTENT, (key.1 + 1) * BLOCKS_PER_EXTENT);
                            let zero =
                                zeroes.get(&(key.0, key.2)).into_iter().flat_map(|z| z.within(first, end));
                            let zeroed_mask = zero.fold(0, |m, z| m | range_mask(key.1, z.0, z.1));
                            let exposed = !(covered.get(&key).copied().unwrap_or(0) | zeroed_mask);
                            checks.push(Check { id, physical, key, checksums: *checksums, exposed });
                        }
                        // An entry that may still be dropped covers nothing, because the data beneath it
                        // would become visible again.
                        if !skip && !needs_check {
                            *covered.entry(key).or_insert(0) |= mask;
                        }
                    }
                    Entry::Fetch { masks, .. } => {
                        *covered.entry(key).or_insert(0) |= masks.all();
                    }
                    Entry::Zero { first, count, .. } => {
                        zeroes.entry((key.0, key.2)).or_default().insert(*first, first + count);
                    }
                    _ => {}
                }
            }
        }
        self.checks = checks;
    }
    /// Returns the physical extent to read for check number `at`, or `None` if no check remains.
    pub fn large_extent(&self, at: usize) -> Option<PhysicalExtent> {
        self.checks.get(at).map(|check| check.physical).filter(|physical| physical.0 < self.table.len())
    }
    /// Performs check number `at`, and drops the entry if its data is missing. `bytes` is `None` if the
    /// extent is unreadable.
    pub fn verify_large(&mut self, at: usize, bytes: Option<&Payload>) {
        let check = &self.checks[at];
        let hidden =
            self.checks[..at].iter().any(|newer| newer.key == check.key && !self.dropped.contains(&newer.id));
        let matches = |block: usize| {
            bytes.is_some_and(|bytes| {
                Checksum::of(self.walk.cluster, bytes.block(block)) == check.checksums[block]
            })
        };
        let good = hidden || (0..16usize).all(|block| check.exposed >> block & 1 == 0 || matches(block));
        if decide(LARGE, [false, false, false, good]) == LargeVerdict::Drop {
            self.dropped.push(check.id);
        }
    }

    /// Applies all entries, except the dropped ones, to the table and the pending overlay.
    pub fn run(&mut self) -> Result<(), Failure> {
        let dropped: BTreeSet<EntryId> = self.dropped.iter().copied().collect();
        self.dropped = dropped.iter().copied().filter(|d| d.seq >= self.superblock.tail_seq).collect();
        let links = std::mem::take(&mut self.walk.links);
        for link in &links {
            let mut payload = link.payload;
            for (index, entry) in (0..).zip(&link.entries) {
                if dropped.contains(&EntryId { seq: link.seq, index }) {
                    self.record_lost_write(link.seq, entry);
                } else {
                    self.apply(link.seq, payload, entry)?;
                }
                self.entry_number += 1;
                payload += u64::from(entry.payload_blocks());
            }
        }
        self.walk.links = links;
        Ok(())
    }

    /// Records a dropped write in its replica's record until the doubt ends. The session that recovers the
    /// volume may know from another replica that the write was durable, and must then resync this one.
    fn record_lost_write(&mut self, seq: u64, entry: &Entry) {
        let Entry::Write { key, version, .. } = entry else { return };
        let Some((replica, ..)) = self.key(key) else { return };
        let cleared = self.records.branch_of(replica).record.clear_seq;
        let record = &self.records.replica(replica).record;
        if seq >= cleared.max(record.clear_seq) && (record.lost == Version::ZERO || *version < record.lost) {
            let slot = self.records.set_lost(replica, *version);
            self.changed_slots.push((slot, seq));
        }
    }

    /// Applies one entry of batch `seq`, whose payload starts at journal position `payload`.
    fn apply(&mut self, seq: u64, payload: u64, entry: &Entry) -> Result<(), Failure> {
        let Some(key @ (replica, extent, generation)) = self.entry_key(entry) else { return Ok(()) };
        match entry {
            Entry::Write { large: true, version, physical, checksums, .. } => {
                self.apply_large(seq, key, PhysicalExtent(*physical), *version, checksums)?;
            }
            Entry::Write { version, physical, .. } => {
                self.claim(seq, key, PhysicalExtent(*physical))?;
                self.raise_version(key, *version);
                self.add_data(seq, payload, key, *version, entry);
            }
            Entry::Fetch { version, masks, physical, checksums, .. } => {
                let Some(physical) = *physical else {
                    // The extent had no physical extent at that time, so the zeroes that older entries
                    // left pending no longer apply. A physical extent allocated later may already be in
                    // its table page.
                    self.pending.remove(&key);
                    return Ok(());
                };
                self.claim(seq, key, PhysicalExtent(physical))?;
                if masks.covers_extent() {
                    self.pending.entry(key).or_default().version = Some(*version);
                } else {
                    self.raise_version(key, *version);
                }
                self.add_data(seq, payload, key, *version, entry);
                self.add_dataless(seq, key, *version, masks.zero, Content::Zero);
                self.add_dataless(seq, key, *version, masks.absent, Content::Absent);
                self.add_dataless(seq, key, *version, masks.bad, Content::Bad);
                for block in blocks_in(masks.bad) {
                    let put = self.blocks.find(&self.pending[&key], u8::try_from(block).expect("below 16"));
                    put.expect("the block was just added").checksum = checksums[block as usize].0;
                }
            }
            Entry::Zero { first, count, version, physical, .. } => {
                if let Some(physical) = physical {
                    self.claim(seq, key, PhysicalExtent(*physical))?;
                }
                self.apply_zero(seq, (replica, generation), (*first, first + count), *version);
            }
            Entry::Drop { bits, .. } => {
                for key in dropped_extents(extent, *bits).map(|extent| (replica, extent, generation)) {
                    self.pending.remove(&key);
                    self.free_others(seq, key, PhysicalExtent::NONE);
                }
            }
            Entry::Watermarks { .. } | Entry::Slot { .. } => {}
        }
        Ok(())
    }

    /// Ensures that the logical extent has a physical extent. The one that the entry names is used unless
    /// another is already assigned.
    fn claim(&mut self, seq: u64, key: Key, physical: PhysicalExtent) -> Result<(), Failure> {
        let owners = self.owners.get(&key).map_or(&[][..], |o| o);
        let (owned, is_owner) = (!owners.is_empty(), owners.contains(&physical));
        if physical.0 >= self.table.len() {
            return self.on_loss.report(corrupt_entry(physical));
        }
        if self.includes(physical, seq) {
            return Ok(());
        }
        if owned {
            if !is_owner {
                self.quarantined.insert(physical);
            }
            return Ok(());
        }
        self.assign(seq, key, physical, States::default(), [0; 16], Version::ZERO)
    }
    /// Assigns a free physical extent to a logical extent.
    fn assign(
        &mut self,
        seq: u64,
        key: Key,
        physical: PhysicalExtent,
        states: States,
        checksums: [u32; 16],
        version: Version,
    ) -> Result<(), Failure> {
        if self.table.get(physical).allocation != Allocation::Free {
            return self.on_loss.report(corrupt_entry(physical));
        }
        self.set_owner(physical, key, states, checksums, version);
        self.changed_extents.push((physical, seq));
        Ok(())
    }
    /// Frees the other physical extents of a logical extent, unless their table page is newer than batch
    /// `seq`.
    fn free_others(&mut self, seq: u64, key: Key, except: PhysicalExtent) {
        let Some(all) = self.owners.remove(&key) else { return };
        let (freed, remaining): (Vec<PhysicalExtent>, Vec<PhysicalExtent>) =
            all.into_iter().partition(|physical| *physical != except && !self.includes(*physical, seq));
        for physical in freed {
            self.table.get_mut(physical).allocation = Allocation::Free;
            self.changed_extents.push((physical, seq));
        }
        self.owners.insert(key, remaining);
    }

    fn apply_large(
        &mut self,
        seq: u64,
        key: Key,
        physical: PhysicalExtent,
        version: Version,
        checksums: &[Checksum; 16],
    ) -> Result<(), Failure> {
        if physical.0 >= self.table.len() {
            return self.on_loss.report(corrupt_entry(physical));
        }
        self.free_others(seq, key, physical);
        if !self.includes(physical, seq) {
            self.assign(seq, key, physical, States::ALL_DATA, checksums.map(|s| s.0), version)?;
        }
        let pending = self.pending.entry(key).or_default();
        (pending.first, pending.version) = (None, Some(version));
        Ok(())
    }

    /// Raises the version of an extent to at least `version`.
    fn raise_version(&mut self, key: Key, version: Version) {
        let pending = self.pending.entry(key).or_default();
        let known = pending.version.unwrap_or_else(|| {
            let owner = self.owners.get(&key).and_then(|o| o.last());
            owner.map_or(Version::ZERO, |physical| self.table.get(*physical).version())
        });
        pending.version = Some(known.max(version));
    }

    /// Adds the blocks whose bytes are in the entry's payload.
    fn add_data(&mut self, seq: u64, payload: u64, key: Key, version: Version, entry: &Entry) {
        let pending = self.pending.entry(key).or_default();
        for (position, (block, checksum)) in (payload..).zip(block_checksums(entry)) {
            let page = self.walk.page(position);
            // The payload of a flushed batch may not have been read. It is verified when it is loaded.
            let bad =
                page.as_ref().is_some_and(|page| Checksum::of(self.walk.cluster, page.bytes()) != checksum);
            let content = if bad { Content::Bad } else { Content::Data };
            self.blocks.put(
                pending,
                Block { checksum: checksum.0, position, ..Block::new(block, content, seq, version) },
            );
        }
    }
    /// Adds the blocks in `mask`, which have no bytes in the journal.
    fn add_dataless(&mut self, seq: u64, key: Key, version: Version, mask: u16, content: Content) {
        if mask == 0 {
            return;
        }
        let pending = self.pending.entry(key).or_default();
        for block in blocks_in(mask) {
            self.blocks.put(pending, Block::new(block, content, seq, version));
        }
    }
    fn apply_zero(
        &mut self,
        seq: u64,
        (replica, generation): (ReplicaIndex, Generation),
        (first, end): (u32, u32),
        version: Version,
    ) {
        for extent in first / BLOCKS_PER_EXTENT..end.div_ceil(BLOCKS_PER_EXTENT) {
            let key = (replica, extent, generation);
            // The discard does not apply to a physical extent allocated after it, even if the table page
            // already shows that extent.
            let existed = |physical: &PhysicalExtent| {
                self.allocated_by.get(physical).is_none_or(|at| *at <= self.entry_number)
            };
            let allocated = self.owners.get(&key).is_some_and(|o| o.iter().any(existed));
            if allocated || self.pending.contains_key(&key) {
                self.raise_version(key, version);
                self.add_dataless(seq, key, version, range_mask(extent, first, end), Content::Zero);
            }
        }
    }

    /// Rebuilds the journal and its index from the chain.
    fn build_journal(&mut self) -> (Journal, Index) {
        let Superblock { layout, drive, tail, tail_seq, tail_prev, .. } = self.superblock;
        let mut journal = Journal::new(layout, tail, tail_seq, tail_prev);
        let (chunks, next_chunk) = self.walk.take_chunks();
        let indexed = chunks.back().map_or(0, |chunk| chunk.last);
        let mut index = Index::new(&layout, drive, chunks, next_chunk);
        for link in &self.walk.links {
            let seq =
                journal.push(Batch::new(link.position, link.pages, link.payload - link.position, link.crc));
            journal.on_written(seq);
            journal.apply_next();
            if let Some(header) = &link.raw_header {
                index.add(link.seq, header);
            }
        }
        journal.flush_to(journal.applied());
        journal.index_to(indexed);
        let end = self.walk.end();
        debug_assert_eq!(
            (tail + journal.used(), journal.next_seq(), journal.crc()),
            (end.position, end.next_seq, end.crc)
        );
        (journal, index)
    }

    /// Builds the drive's in-memory state. Also returns the overlay blocks that need no writeback, in journal order.
    pub fn finish(
        mut self,
        superblock: SuperblockState,
        record_pages: &[FoundPage],
    ) -> Result<(Disk, Vec<BlockRef>), Failure> {
        let Superblock { layout, drive, tail_seq, .. } = self.superblock;
        let (journal, index) = self.build_journal();
        let mut table_pages = Pages::restore(layout.table_pages, &self.table_pages);
        for (physical, seq) in self.changed_extents {
            table_pages.mark_dirty(table_page_of(physical.0), seq);
        }
        let mut record_pages = Pages::restore(layout.record_pages, record_pages);
        let orphans = self.orphans.into_iter().map(|slot| (slot, tail_seq));
        for (slot, seq) in self.changed_slots.into_iter().chain(orphans) {
            record_pages.mark_dirty(record_page_of(slot.0), seq);
        }
        let (mut table, mut records) = (self.table, self.records);
        table.build_free_list();
        table.quarantine(self.quarantined.into_iter().collect(), journal.next_seq());
        records.remove_empty_branches();
        let overlay = Overlay::new(layout.extents, layout.journal_pages);
        let mut disk = Disk {
            layout,
            drive,
            superblock,
            table,
            table_pages,
            records,
            record_pages,
            overlay,
            journal,
            index,
            bad_blocks: BadBlocks::default(),
        };
        for physical in disk.table.used_extents() {
            if disk.table.get(physical).allocation == Allocation::Owned && !disk.try_link(physical) {
                self.on_loss.report(corrupt_entry(physical))?;
            }
        }
        disk.load_markers();
        let dataless = fill_overlay(&mut disk, self.pending, &self.blocks, self.on_loss)?;
        Ok((disk, dataless))
    }
}

/// Moves the pending blocks into the overlay, and returns those that need no writeback, in journal order.
fn fill_overlay(
    disk: &mut Disk,
    pending: Map<Key, Pending>,
    all_blocks: &Blocks,
    on_loss: OnLoss,
) -> Result<Vec<BlockRef>, Failure> {
    let mut extents: Vec<(Key, Pending)> = pending.into_iter().collect();
    extents.sort_unstable_by_key(|(key, _)| *key);
    let (mut blocks, mut dataless): (Vec<Block>, Vec<BlockRef>) = Default::default();
    for ((replica, extent, generation), pending) in extents {
        blocks.clear();
        blocks.extend(all_blocks.of(&pending).cloned());
        blocks.sort_unstable_by_key(|block| block.block);
        let Some(physical) = disk.find(replica, extent, generation) else {
            if blocks.iter().any(|block| matches!(block.content, Content::Data | Content::Bad)) {
                on_loss.report(Failure::JournalLost)?;
            }
            continue;
        };
        if !blocks.is_empty() {
            let stored = disk.table.get(physical).version();
            let version = pending.version.unwrap_or(stored);
            disk.overlay.get_or_insert(physical, stored).version = version;
            disk.note_version(physical, version);
        }
        for block in blocks.drain(..) {
            if block.content != Content::Data {
                dataless.push(block.reference(physical));
            }
            disk.insert_block(physical, block);
        }
    }
    dataless.sort_unstable();
    Ok(dataless)
}

/// Applies slot and watermark entries to the checkpointed slots. Returns each changed slot with the batch
/// that changed it.
fn replay_records(links: &[Link], slots: &mut [Slot], last_batches: &[u64]) -> Vec<(SlotIndex, u64)> {
    let mut changed = Vec::new();
    for link in links {
        for entry in &link.entries {
            let (Entry::Watermarks { slot, .. } | Entry::Slot { slot, .. }) = entry else { continue };
            let at = *slot as usize;
            if at >= slots.len() || last_batches[at / RECORDS_PER_PAGE] >= link.seq {
                continue;
            }
            match (entry, &mut slots[at]) {
                (Entry::Watermarks { branch, watermarks, .. }, Slot::Branch(record))
                    if record.branch == *branch =>
                {
                    record.watermarks.raise(*watermarks)
                }
                (Entry::Slot { content: Slot::Branch(new), .. }, Slot::Branch(old))
                    if old.branch == new.branch =>
                {
                    let watermarks = old.watermarks;
                    *old = new.clone();
                    old.watermarks.raise(watermarks);
                }
                (Entry::Slot { content, .. }, slot) => *slot = content.clone(),
                _ => {}
            }
            changed.push((SlotIndex(*slot), link.seq));
        }
    }
    changed
}

/// Returns the failure for a table entry that contradicts the journal or another entry.
fn corrupt_entry(physical: PhysicalExtent) -> Failure {
    Failure::TableLost(u64::from(table_page_of(physical.0)))
}

/// Returns the mask of the blocks of `extent` that lie in `first..end`, which are block indexes within the
/// chunk.
fn range_mask(extent: u32, first: u32, end: u32) -> u16 {
    let base = extent * BLOCKS_PER_EXTENT;
    let from = first.clamp(base, base + BLOCKS_PER_EXTENT) - base;
    let to = end.clamp(base, base + BLOCKS_PER_EXTENT) - base;
    let below = |count: u32| u16::try_from((1u32 << count) - 1).expect("at most 16 bits");
    below(to) & !below(from)
}
