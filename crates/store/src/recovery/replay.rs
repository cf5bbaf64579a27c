//! Rebuilds the in-memory state by applying the journal's entries to the checkpointed pages.
//!
//! Entries are applied in journal order, never in version order. An entry's effect on the extent table (which
//! replica owns a physical extent) is skipped if the table page already includes the entry. Its effect on the
//! overlay is always repeated, because later entries supersede it in the same order as before.
//!
//! The mount calls [`Replay::new`], [`Replay::load_table`], [`Replay::select_large_checks`],
//! [`Replay::verify_large`], [`Replay::run`] and [`Replay::finish`], in that order.

use super::chain::{Link, Walk, block_sums};
use super::decide::{LARGE, Large, decide};
use super::ranges::Ranges;
use super::{LEAST, Loss, table_entries};
use crate::checkpoint::pages::Pages;
use crate::event::Failure;
use crate::format::entry::{Entry, ExtentKey};
use crate::format::layout::Layout;
use crate::format::page::{
    RECORDS_PER_PAGE, Slot, States, TABLE_PER_PAGE, Zone, newest_slot, record_page_of, table_page_of,
};
use crate::format::superblock::{EntryId, Superblock};
use crate::journal::index::Index;
use crate::journal::overlay::{Block, What};
use crate::journal::{Batch, Journal};
use crate::replica::records::Records;
use crate::space::table::{NONE, Px, Table, Use};
use crate::store::Disk;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::record::Sum;
use proto::{DriveId, Generation, Map, Payload, Set, Version};
use std::collections::BTreeSet;
use std::num::NonZeroU32;

/// A logical extent in one generation: the replica, the extent's index within the chunk, and the generation.
type Key = (u32, u32, Generation);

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
    fn of(&self, p: &Pending) -> impl Iterator<Item = &Block> {
        let mut at = p.first;
        std::iter::from_fn(move || {
            let (block, next) = &self.0[at?.get() as usize - 1];
            at = *next;
            Some(block)
        })
    }
    fn find(&mut self, p: &Pending, block: u8) -> Option<&mut Block> {
        let mut at = p.first;
        while let Some(i) = at {
            let i = i.get() as usize - 1;
            if self.0[i].0.block == block {
                return Some(&mut self.0[i].0);
            }
            at = self.0[i].1;
        }
        None
    }
    fn put(&mut self, p: &mut Pending, b: Block) {
        if let Some(old) = self.find(p, b.block) {
            *old = b;
            return;
        }
        self.0.push((b, p.first));
        p.first = NonZeroU32::new(u32::try_from(self.0.len()).expect("far fewer than numbers"));
    }
}

/// A large write whose data must be verified.
struct Check {
    id: EntryId,
    home: Px,
    key: Key,
    sums: [Sum; 16],
    /// The blocks to verify: those that no newer entry is certain to cover.
    bare: u16,
}

/// The state of a replay.
pub(crate) struct Replay {
    walk: Walk,
    superblock: Superblock,
    pub records: Records,
    /// Record slots whose branch or replica is missing. They are emptied.
    orphans: Vec<u32>,
    /// Record slots that replay changed, each with the batch that changed it.
    touched_records: Vec<(u32, u64)>,
    /// The entries of large writes to skip.
    pub dropped: Vec<EntryId>,
    table: Table,
    /// The newest copy of each table page.
    heads: Vec<(u8, u64, u64)>,
    /// Table entries that replay changed, each with the batch that changed it.
    touched: Vec<(Px, u64)>,
    /// The extents that entries refer to. `owners` tracks only these and the ones in `zeroed`.
    wanted: Set<Key>,
    /// Per replica, the extents that discards cover.
    zeroed: Map<u32, Ranges>,
    /// The physical extents that hold each logical extent. There can be several, because table pages were
    /// written at different times.
    owners: Map<Key, Vec<Px>>,
    /// For each physical extent, the last entry that allocated it, counted from the start of the chain.
    born: Map<Px, u64>,
    /// The entry being replayed, counted in the same way.
    at: u64,
    /// Physical extents of dropped large writes that later entries still refer to. They must not be allocated
    /// while those entries are in the ring, or the next replay would claim them again.
    void: BTreeSet<Px>,
    checks: Vec<Check>,
    pending: Map<Key, Pending>,
    blocks: Blocks,
    loss: Loss,
}

impl Replay {
    /// Replays the entries that change records. `upto` holds the newest batch that each record page includes.
    pub fn new(
        walk: Walk,
        superblock: Superblock,
        mut slots: Vec<Slot>,
        upto: Vec<u64>,
        loss: Loss,
    ) -> Replay {
        let touched_records = replay_records(&walk.links, &mut slots, &upto);
        slots.truncate(superblock.layout.record_slots() as usize);
        let (records, orphans) = Records::restore(slots);
        let table = Table::new(superblock.layout.extents);
        let dropped = superblock.dropped.clone();
        let mut replay = Replay {
            walk,
            superblock,
            records,
            orphans,
            touched_records,
            dropped,
            table,
            heads: Vec::new(),
            touched: Vec::new(),
            wanted: Set::default(),
            zeroed: Map::default(),
            owners: Map::default(),
            born: Map::default(),
            at: 0,
            void: BTreeSet::new(),
            checks: Vec::new(),
            pending: Map::default(),
            blocks: Blocks::default(),
            loss,
        };
        replay.list_keys();
        replay
    }
    pub fn end(&self) -> (u64, u64, u32, u64) {
        self.walk.end()
    }

    /// Returns the newest batch that any table page includes.
    pub fn pages_know(&self) -> u64 {
        self.heads.iter().map(|h| h.2).max().unwrap_or(0)
    }
    pub fn pages_read(&self) -> u64 {
        self.walk.pages_read()
    }

    /// Resolves an on-disk key. Returns `None` if its replica has been deleted.
    fn key(&self, k: &ExtentKey) -> Option<Key> {
        let n = self.records.replica_number(k.branch, k.chunk)?;
        (self.records.replica(n).record.incarnation == k.incarnation).then_some((n, k.extent, k.generation))
    }

    /// Collects the extents that the journal refers to.
    fn list_keys(&mut self) {
        let mut wanted = Set::default();
        let mut zeroed: Map<u32, Ranges> = Map::default();
        let mut born = Map::default();
        for (at, e) in (0..).zip(self.walk.links.iter().flat_map(|l| &l.entries)) {
            match e {
                Entry::Write { home, new: true, large: false, .. }
                | Entry::Pull { home: Some(home), new: true, .. }
                | Entry::Zero { home: Some(home), .. } => drop(born.insert(*home, at)),
                _ => {}
            }
            match e {
                Entry::Write { key, .. } | Entry::Pull { key, .. } => wanted.extend(self.key(key)),
                Entry::Zero { key, first, count, .. } => {
                    if let Some((n, _, _)) = self.key(key) {
                        let end = (first + count).div_ceil(BLOCKS_PER_EXTENT);
                        zeroed.entry(n).or_default().insert(first / BLOCKS_PER_EXTENT, end);
                    }
                }
                Entry::Drop { key, bits } => {
                    if let Some((n, first, g)) = self.key(key) {
                        wanted.extend(bits_of(bits).map(|i| (n, first + i, g)));
                    }
                }
                Entry::Marks { .. } | Entry::Slot { .. } => {}
            }
        }
        (self.wanted, self.zeroed, self.born) = (wanted, zeroed, born);
    }
    fn is_wanted(&self, key: &Key) -> bool {
        self.wanted.contains(key) || self.zeroed.get(&key.0).is_some_and(|z| z.contains(key.1))
    }

    /// Loads table pages starting at page `from`. `bytes` holds both copies of each page.
    pub fn take_table(&mut self, from: u64, bytes: &Payload) -> Result<(), Failure> {
        let drive = self.superblock.drive;
        for (page, both) in (from..).zip(bytes.bytes().chunks_exact(2 * BLOCK)) {
            let lost = Failure::TableLost(page);
            let Some((slot, head, body)) = newest_slot(both, Zone::Table, drive, page) else {
                self.loss.of(lost)?;
                self.heads.push((0, 0, 0));
                continue;
            };
            self.heads.push((slot, head.sequence, head.upto));
            for (at, raw) in table_entries(body) {
                let px = u32::try_from(page * TABLE_PER_PAGE as u64 + at as u64).map_err(|_| lost.clone())?;
                let states = States(raw.states.get());
                let sound = px < self.table.len() && states.is_valid() && raw.extent.get() < 1 << 16;
                if !sound || raw.generation.get() < LEAST.0 {
                    self.loss.of(lost.clone())?;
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
                    self.own(px, key, states, raw.sums.map(|s| s.get()), version);
                }
            }
        }
        Ok(())
    }
    fn own(&mut self, px: Px, key: Key, states: States, sums: [u32; 16], version: Version) {
        let e = self.table.get_mut(px);
        e.usage = Use::Owned;
        (e.replica, e.extent, e.generation) = (key.0, u16::try_from(key.1).expect("checked"), key.2);
        (e.states, e.sums) = (states, sums);
        e.set_version(version);
        if self.is_wanted(&key) {
            self.owners.entry(key).or_default().push(px);
        }
    }
    /// Returns true if the extent's table page includes the effect of batch `seq`.
    fn includes(&self, px: Px, seq: u64) -> bool {
        self.heads.get(px as usize / TABLE_PER_PAGE).is_some_and(|h| h.2 >= seq)
    }
    /// Like [`Replay::includes`], for an extent number from the journal that may be out of range.
    fn included(&self, px: Px, seq: u64) -> bool {
        px < self.table.len() && self.includes(px, seq)
    }

    /// Selects the large writes whose data must be verified.
    ///
    /// The journal is scanned backwards, so that blocks overwritten by newer entries are excluded. If
    /// `nothing_lost` is set, every completed write survived. A mismatch is then corruption and not a lost
    /// write, so nothing needs verifying.
    pub fn list_larges(&mut self, whole: bool) {
        let already: BTreeSet<EntryId> = self.dropped.iter().copied().collect();
        let mut covered: Map<Key, u16> = Map::default();
        let mut zeroes: Map<(u32, Generation), Ranges> = Map::default();
        let mut checks = Vec::new();
        let flushed = self.walk.flushed;
        for link in self.walk.links.iter().rev() {
            for (index, e) in link.entries.iter().enumerate().rev() {
                let index = u32::try_from(index).expect("a batch has few entries");
                let id = EntryId { seq: link.seq, index };
                match e {
                    Entry::Write { key, first, count, large, home, sums, .. } => {
                        let Some(key) = self.key(key) else { continue };
                        let mask = u16::try_from((1u32 << count) - 1).expect("16 bits") << first;
                        let known = [
                            already.contains(&id),
                            self.included(*home, link.seq),
                            whole || link.seq <= flushed,
                        ];
                        let [skip, included, safe] = known;
                        let unsure = *large && decide(LARGE, [skip, included, safe, false]) == Large::Drop;
                        if unsure {
                            let (first, end) = (key.1 * BLOCKS_PER_EXTENT, (key.1 + 1) * BLOCKS_PER_EXTENT);
                            let zero =
                                zeroes.get(&(key.0, key.2)).into_iter().flat_map(|z| z.within(first, end));
                            let over = zero.fold(0, |m, z| m | range_mask(key.1, z.0, z.1));
                            let bare = !(covered.get(&key).copied().unwrap_or(0) | over);
                            checks.push(Check { id, home: *home, key, sums: *sums, bare });
                        }
                        // An entry that may still be dropped covers nothing, because the data beneath it
                        // would become visible again.
                        if !skip && !unsure {
                            *covered.entry(key).or_insert(0) |= mask;
                        }
                    }
                    Entry::Pull { key, masks, .. } => {
                        if let Some(key) = self.key(key) {
                            *covered.entry(key).or_insert(0) |= masks.all();
                        }
                    }
                    Entry::Zero { key, first, count, .. } => {
                        if let Some(k) = self.key(key) {
                            zeroes.entry((k.0, k.2)).or_default().insert(*first, first + count);
                        }
                    }
                    _ => {}
                }
            }
        }
        self.checks = checks;
    }
    /// Returns the physical extent to read for check number `at`, or `None` if no check remains.
    pub fn large_home(&self, at: usize) -> Option<Px> {
        self.checks.get(at).map(|c| c.home).filter(|px| *px < self.table.len())
    }
    /// Performs check number `at`, and drops the entry if its data is missing. `bytes` is `None` if the
    /// extent is unreadable.
    pub fn take_large(&mut self, at: usize, bytes: Option<&Payload>) {
        let c = &self.checks[at];
        let hidden = self.checks[..at].iter().any(|n| n.key == c.key && !self.dropped.contains(&n.id));
        let matches = |b: usize| bytes.is_some_and(|bytes| Sum::of(bytes.block(b)) == c.sums[b]);
        let good = hidden || (0..16usize).all(|b| c.bare >> b & 1 == 0 || matches(b));
        if decide(LARGE, [false, false, false, good]) == Large::Drop {
            self.dropped.push(c.id);
        }
    }

    /// Applies all entries, except the dropped ones, to the table and the pending overlay.
    pub fn run(&mut self) -> Result<(), Failure> {
        let dropped: BTreeSet<EntryId> = self.dropped.iter().copied().collect();
        self.dropped = dropped.iter().copied().filter(|d| d.seq >= self.superblock.tail_seq).collect();
        let links = std::mem::take(&mut self.walk.links);
        for link in &links {
            let mut at = link.body;
            for (index, e) in (0..).zip(&link.entries) {
                if dropped.contains(&EntryId { seq: link.seq, index }) {
                    self.note_lost(link.seq, e);
                } else {
                    self.entry(link.seq, at, e)?;
                }
                self.at += 1;
                at += u64::from(e.payload_blocks());
            }
        }
        self.walk.links = links;
        Ok(())
    }

    /// Records a dropped write in its replica's record until the doubt ends. The session that recovers the
    /// volume may know from another replica that the write was durable, and must then resync this one.
    fn note_lost(&mut self, seq: u64, e: &Entry) {
        let Entry::Write { key, version, .. } = e else { return };
        let Some((n, ..)) = self.key(key) else { return };
        let cleared = self.records.branch_of(n).record.clear_seq;
        let r = &self.records.replica(n).record;
        if seq >= cleared.max(r.clear_seq) && (r.lost == Version::ZERO || *version < r.lost) {
            let slot = self.records.set_lost(n, *version);
            self.touched_records.push((slot, seq));
        }
    }

    /// Applies one entry of batch `seq`, whose payload starts at journal position `at`.
    fn entry(&mut self, seq: u64, at: u64, e: &Entry) -> Result<(), Failure> {
        match e {
            Entry::Write { key, large: true, version, home, sums, .. } => {
                if let Some(key) = self.key(key) {
                    self.large(seq, key, *home, *version, sums)?;
                }
            }
            Entry::Write { key, version, home, .. } => {
                if let Some(key) = self.key(key) {
                    self.claim(seq, key, *home)?;
                    self.raise(key, *version);
                    self.data(seq, at, key, *version, e);
                }
            }
            Entry::Pull { key, version, masks, home, sums, .. } => {
                if let Some(key) = self.key(key) {
                    let Some(home) = *home else {
                        // The extent had no physical extent at that time, so the zeroes that older entries
                        // left pending no longer apply. A physical extent allocated later may already be in
                        // its table page.
                        self.pending.remove(&key);
                        return Ok(());
                    };
                    self.claim(seq, key, home)?;
                    if masks.is_whole() {
                        self.pending.entry(key).or_default().version = Some(*version);
                    } else {
                        self.raise(key, *version);
                    }
                    self.data(seq, at, key, *version, e);
                    self.bare(seq, key, *version, masks.zero, What::Zero);
                    self.bare(seq, key, *version, masks.absent, What::Absent);
                    self.bare(seq, key, *version, masks.bad, What::Bad);
                    for block in (0..BLOCKS_PER_EXTENT).filter(|b| masks.bad >> b & 1 == 1) {
                        let put =
                            self.blocks.find(&self.pending[&key], u8::try_from(block).expect("below 16"));
                        put.expect("just put there").sum = sums[block as usize].0;
                    }
                }
            }
            Entry::Zero { key, first, count, version, home } => {
                if let Some((n, extent, g)) = self.key(key) {
                    if let Some(home) = home {
                        self.claim(seq, (n, extent, g), *home)?;
                    }
                    self.zero(seq, (n, g), (*first, first + count), *version);
                }
            }
            Entry::Drop { key, bits } => {
                if let Some((n, first, g)) = self.key(key) {
                    for key in bits_of(bits).map(|i| (n, first + i, g)) {
                        self.pending.remove(&key);
                        self.free_others(seq, key, NONE);
                    }
                }
            }
            Entry::Marks { .. } | Entry::Slot { .. } => {}
        }
        Ok(())
    }

    /// Ensures that the logical extent has a physical extent. The one that the entry names is used unless
    /// another is already assigned.
    fn claim(&mut self, seq: u64, key: Key, home: Px) -> Result<(), Failure> {
        let owners = self.owners.get(&key).map_or(&[][..], |o| o);
        let (owned, is_it) = (!owners.is_empty(), owners.contains(&home));
        if home >= self.table.len() {
            return self.loss.of(Failure::TableLost(u64::from(home) / TABLE_PER_PAGE as u64));
        }
        if self.includes(home, seq) {
            return Ok(());
        }
        if owned {
            if !is_it {
                self.void.insert(home);
            }
            return Ok(());
        }
        self.take(seq, key, home, States::default(), [0; 16], Version::ZERO)
    }
    /// Assigns a free physical extent to a logical extent.
    fn take(
        &mut self,
        seq: u64,
        key: Key,
        px: Px,
        states: States,
        sums: [u32; 16],
        version: Version,
    ) -> Result<(), Failure> {
        if self.table.get(px).usage != Use::Free {
            return self.loss.of(Failure::TableLost(u64::from(px) / TABLE_PER_PAGE as u64));
        }
        self.own(px, key, states, sums, version);
        self.touched.push((px, seq));
        Ok(())
    }
    /// Frees the other physical extents of a logical extent, unless their table page is newer than batch
    /// `seq`.
    fn free_others(&mut self, seq: u64, key: Key, but: Px) {
        let Some(all) = self.owners.remove(&key) else { return };
        let (gone, kept): (Vec<Px>, Vec<Px>) =
            all.into_iter().partition(|px| *px != but && !self.includes(*px, seq));
        for px in gone {
            self.table.get_mut(px).usage = Use::Free;
            self.touched.push((px, seq));
        }
        self.owners.insert(key, kept);
    }

    fn large(
        &mut self,
        seq: u64,
        key: Key,
        home: Px,
        version: Version,
        sums: &[Sum; 16],
    ) -> Result<(), Failure> {
        if home >= self.table.len() {
            return self.loss.of(Failure::TableLost(u64::from(home) / TABLE_PER_PAGE as u64));
        }
        self.free_others(seq, key, home);
        if !self.includes(home, seq) {
            self.take(seq, key, home, States::ALL_DATA, sums.map(|s| s.0), version)?;
        }
        let p = self.pending.entry(key).or_default();
        (p.first, p.version) = (None, Some(version));
        Ok(())
    }

    /// Raises the version of an extent to at least `version`.
    fn raise(&mut self, key: Key, version: Version) {
        let p = self.pending.entry(key).or_default();
        let known = p.version.unwrap_or_else(|| {
            let owner = self.owners.get(&key).and_then(|o| o.last());
            owner.map_or(Version::ZERO, |px| self.table.get(*px).version())
        });
        p.version = Some(known.max(version));
    }

    /// Adds the blocks whose bytes are in the entry's payload.
    fn data(&mut self, seq: u64, at: u64, key: Key, version: Version, e: &Entry) {
        let pending = self.pending.entry(key).or_default();
        for (position, (block, sum)) in (at..).zip(block_sums(e)) {
            let page = self.walk.page(position);
            // The payload of a flushed batch may not have been read. It is verified when it is loaded.
            let bad = page.as_ref().is_some_and(|p| Sum::of(p.bytes()) != sum);
            let what = if bad { What::Bad } else { What::Data };
            let mut b = Block::new(block, what, seq, version);
            (b.sum, b.position) = (sum.0, position);
            self.blocks.put(pending, b);
        }
    }
    /// Adds the blocks in `mask`, which have no bytes in the journal.
    fn bare(&mut self, seq: u64, key: Key, version: Version, mask: u16, what: What) {
        if mask == 0 {
            return;
        }
        let pending = self.pending.entry(key).or_default();
        for block in (0..BLOCKS_PER_EXTENT).filter(|b| mask >> b & 1 == 1) {
            self.blocks.put(pending, Block::new(block, what, seq, version));
        }
    }
    fn zero(&mut self, seq: u64, (n, g): (u32, Generation), (first, end): (u32, u32), version: Version) {
        for extent in first / BLOCKS_PER_EXTENT..end.div_ceil(BLOCKS_PER_EXTENT) {
            let key = (n, extent, g);
            // The discard does not apply to a physical extent allocated after it, even if the table page
            // already shows that extent.
            let there = |px: &Px| self.born.get(px).is_none_or(|at| *at <= self.at);
            let home = self.owners.get(&key).is_some_and(|o| o.iter().any(there));
            if home || self.pending.contains_key(&key) {
                self.raise(key, version);
                self.bare(seq, key, version, range_mask(extent, first, end), What::Zero);
            }
        }
    }

    /// Adds the chain's batches to `journal`, and returns the matching index.
    pub fn fill_journal(&mut self, journal: &mut Journal, layout: &Layout, drive: DriveId) -> Index {
        let (chunks, next) = self.walk.take_chunks();
        let listed = chunks.back().map_or(0, |c| c.last);
        let mut index = Index::new(layout, drive, chunks, next);
        for l in &self.walk.links {
            let batch = Batch::new(l.position, l.pages, l.body - l.position, l.crc);
            journal.push(Batch { stamp: Some(0), ..batch });
            if let Some(raw) = &l.raw {
                index.add(l.seq, raw);
            }
        }
        journal.applied = journal.next_seq - 1;
        journal.flushed = journal.applied;
        journal.index_to(listed);
        index
    }

    /// Moves the results into `disk`. Returns the overlay blocks that need no writeback, in journal order.
    pub fn finish(mut self, disk: &mut Disk) -> Result<Vec<(u64, Px, u8)>, Failure> {
        let mut pages = Pages::new(self.superblock.layout.table_pages);
        for (page, (slot, sequence, _)) in (0..).zip(&self.heads) {
            pages.found(page, *slot, *sequence);
        }
        for (px, seq) in &self.touched {
            pages.touch(table_page_of(*px), *seq);
        }
        for (slot, seq) in &self.touched_records {
            disk.record_pages.touch(record_page_of(*slot), *seq);
        }
        // Slots without their branch or replica can only result from damage. They are rewritten as empty.
        for slot in &self.orphans {
            disk.record_pages.touch(record_page_of(*slot), self.superblock.tail_seq);
        }
        self.table.build_free_list();
        self.table.keep_void(self.void.into_iter().collect(), self.walk.end().1);
        disk.table = self.table;
        disk.table_pages = pages;
        disk.records = self.records;
        disk.records.forget_empty_branches();
        for px in 0..disk.table.end() {
            if disk.table.get(px).usage == Use::Owned && !disk.try_link(px) {
                self.loss.of(Failure::TableLost(u64::from(px) / TABLE_PER_PAGE as u64))?;
            }
        }
        disk.show_bits();
        let mut bare = Vec::new();
        let mut pending: Vec<(Key, Pending)> = self.pending.into_iter().collect();
        pending.sort_unstable_by_key(|(key, _)| *key);
        let mut blocks: Vec<Block> = Vec::new();
        for ((n, extent, g), p) in pending {
            blocks.clear();
            blocks.extend(self.blocks.of(&p).cloned());
            blocks.sort_unstable_by_key(|b| b.block);
            let Some(px) = disk.find(n, extent, g) else {
                if blocks.iter().any(|b| matches!(b.what, What::Data | What::Bad)) {
                    self.loss.of(Failure::JournalLost)?;
                }
                continue;
            };
            let home = disk.table.get(px).version();
            if !blocks.is_empty() {
                let version = p.version.unwrap_or(home);
                disk.overlay.enter(px, home).version = version;
                disk.note_version(px, version);
            }
            for b in blocks.drain(..) {
                let (seq, block) = (b.seq, b.block);
                let homes = &mut disk.journal.get_mut(seq).homes;
                if homes.last() != Some(&px) {
                    homes.push(px);
                }
                if b.what != What::Data {
                    bare.push((seq, px, block));
                }
                disk.put(px, b);
            }
        }
        bare.sort_unstable();
        Ok(bare)
    }
}

/// Applies slot and watermark entries to the checkpointed slots. Returns each changed slot with the batch
/// that changed it.
fn replay_records(links: &[Link], slots: &mut [Slot], upto: &[u64]) -> Vec<(u32, u64)> {
    let mut touched = Vec::new();
    for link in links {
        for e in &link.entries {
            let (Entry::Marks { slot, .. } | Entry::Slot { slot, .. }) = e else { continue };
            let at = *slot as usize;
            if at >= slots.len() || upto[at / RECORDS_PER_PAGE] >= link.seq {
                continue;
            }
            match (e, &mut slots[at]) {
                (Entry::Marks { branch, marks, .. }, Slot::Branch(b)) if b.branch == *branch => {
                    b.marks.raise(*marks)
                }
                (Entry::Slot { content: Slot::Branch(new), .. }, Slot::Branch(old))
                    if old.branch == new.branch =>
                {
                    let marks = old.marks;
                    *old = new.clone();
                    old.marks.raise(marks);
                }
                (Entry::Slot { content, .. }, slot) => *slot = content.clone(),
                _ => {}
            }
            touched.push((*slot, link.seq));
        }
    }
    touched
}

fn bits_of(bits: &[u32; 16]) -> impl Iterator<Item = u32> + '_ {
    (0..512u32).filter(|i| bits[(i / 32) as usize] >> (i % 32) & 1 == 1)
}

/// Returns the mask of the blocks of `extent` that lie in `first..end`, which are block indexes within the
/// chunk.
fn range_mask(extent: u32, first: u32, end: u32) -> u16 {
    let base = extent * BLOCKS_PER_EXTENT;
    let from = first.clamp(base, base + BLOCKS_PER_EXTENT) - base;
    let to = end.clamp(base, base + BLOCKS_PER_EXTENT) - base;
    let below = |n: u32| u16::try_from((1u32 << n) - 1).expect("at most 16 bits");
    below(to) & !below(from)
}
