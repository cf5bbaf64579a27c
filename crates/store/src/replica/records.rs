//! The in-memory records of the drive's branches and replicas, and the allocation of their record slots.
//!
//! The records hold the *admitted* state: a change is made here immediately, and its journal entry is queued
//! at the same time. A second copy of each slot holds the *flushed* state, which is the only state that
//! record pages may show. Callers decide whether a change is permitted; this module does not.

use crate::event::Source;
use crate::format::page::{
    BranchRecord, KeepWindow, RECORD_SLOT, ReplicaRecord, Slot, WINDOW, ZEROES, ZeroBits, ZeroWindow,
};
use crate::space::table::ExtentIndex;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::{BranchId, ChunkIndex, Epoch, Generation, Generations, ListIndex, Map, Time, Version};
use slab::Slab;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A branch with at least one replica on this drive.
pub struct Branch {
    pub record: BranchRecord,
    pub slot: u32,
    /// True if the drive may have lost acknowledged writes of the branch that were not flushed.
    pub in_doubt: bool,
    /// The branch's replicas on this drive.
    pub replicas: BTreeMap<ChunkIndex, u32>,
    /// Extents granted to the branch's session and not used yet.
    pub credits: u64,
    /// The connection and session that hold the credits. The credits are revoked when that connection closes.
    pub creditor: (Source, Epoch),
    /// When the session last requested credits.
    pub credited: Time,
    /// True if the watermarks have risen since they were last journaled.
    pub marks_dirty: bool,
    /// The durable watermark as of the last flushed watermark entry.
    pub stored_durable: Version,
    /// The generations that a retention list has retained and no later list has withdrawn.
    pub kept: Generations,
    /// The slot of each non-empty window of `retained`, by window number.
    pub windows: BTreeMap<u32, u32>,
    /// The newest retention list whose effects are flushed.
    pub list_flushed: ListIndex,
}
impl Branch {
    /// Returns true if the generation is sealed but not retained. Blocks of that view may have been freed.
    #[must_use]
    pub fn is_withdrawn(&self, g: Generation) -> bool {
        g < self.record.list.open && !self.kept.contains(g)
    }
    /// Returns true if a sealed, retained view would see a write to this generation.
    #[must_use]
    pub fn is_frozen(&self, g: Generation) -> bool {
        self.kept.at_or_above(g).is_some_and(|view| view < self.record.list.open)
    }
}

/// A resync attempt whose target is a replica on this drive.
pub struct AttemptState {
    pub number: u64,
    /// The connection that started the attempt.
    pub source: Source,
    /// The generation that the session writes, and that the source's head is fetched into.
    pub generation: Generation,
    /// The blocks written or discarded since the attempt began. They take precedence over fetched blocks.
    pub written: BlockSet,
}

/// This drive's replica of one chunk.
pub struct Replica {
    pub branch: u32,
    pub record: ReplicaRecord,
    pub slot: u32,
    /// The replica's extents.
    pub index: ExtentIndex,
    /// An upper bound for the versions of the replica's extents. It lets a fence report skip replicas without
    /// recent writes.
    pub newest: Version,
    pub attempt: Option<AttemptState>,
    /// The extents that garbage collection still has to examine.
    pub marked: crate::background::gc::Marked,
    /// The admitted zero markers, by generation and window number.
    pub zeroes: BTreeMap<(Generation, u32), Zeroes>,
    /// The number of journal entries for `markers` that have not been applied to the table yet.
    pub bits_pending: u32,
}
impl Replica {
    /// Returns true if a zero marker for the extent has been admitted in this generation.
    #[must_use]
    pub fn has_bit(&self, generation: Generation, extent: u32) -> bool {
        let at = extent % ZEROES;
        let window = self.zeroes.get(&(generation, extent / ZEROES));
        window.is_some_and(|w| w.bits[(at / 64) as usize] >> (at % 64) & 1 == 1)
    }
    /// Returns the generations strictly between `after` and `before` in which the extent has a zero marker.
    #[must_use]
    pub fn bits_between(&self, after: Generation, before: Generation, extent: u32) -> Vec<Generation> {
        let all = self.zeroes.keys().map(|k| k.0).filter(|g| *g > after && *g < before);
        let mut found: Vec<Generation> = all.filter(|g| self.has_bit(*g, extent)).collect();
        found.dedup();
        found
    }
}

/// One bit for each extent of a window.
pub type Bits = ZeroBits;
/// A window of zero markers, and the slot that stores it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Zeroes {
    pub slot: u32,
    pub bits: Bits,
    pub version: Version,
}

/// A set of blocks of one chunk.
#[derive(Default, Clone, Debug)]
pub struct BlockSet {
    words: Vec<u16>,
}
impl BlockSet {
    pub fn insert(&mut self, first: u32, count: u32) {
        for b in first..first + count {
            let at = (b / BLOCKS_PER_EXTENT) as usize;
            if at >= self.words.len() {
                self.words.resize(at + 1, 0);
            }
            self.words[at] |= 1 << (b % BLOCKS_PER_EXTENT);
        }
    }
    /// Returns the members within one extent, as one bit per block.
    #[must_use]
    pub fn of_extent(&self, extent: u32) -> u16 {
        self.words.get(extent as usize).copied().unwrap_or(0)
    }
}

/// The encoded content of a slot.
pub type Image = Box<[u8; RECORD_SLOT]>;

/// The object that a slot stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Owner {
    Nobody,
    Branch(u32),
    Replica(u32),
    /// A window of a branch's retained generations, with the window's number.
    Window(u32, u32),
    /// A window of a replica's zero markers, with the generation and the window's number.
    Zeroes(u32, Generation, u32),
}

/// Returns the numbers of the windows needed to store a set of generations.
fn windows_of(kept: &Generations) -> BTreeSet<u32> {
    kept.ranges().iter().flat_map(|(a, b)| a.0 / WINDOW..=b.0 / WINDOW).collect()
}
/// Returns the part of a set of generations that falls into one window.
fn in_window(kept: &Generations, window: u32) -> Generations {
    let first = window * WINDOW;
    let last = first + (WINDOW - 1);
    let clipped = kept.ranges().iter().filter(|(a, b)| a.0 <= last && b.0 >= first);
    let ranges = clipped.map(|(a, b)| (Generation(a.0.max(first)), Generation(b.0.min(last)))).collect();
    Generations::of_ranges(ranges).expect("parts of a set are one")
}

/// All branches and replicas of one drive.
pub struct Records {
    pub branches: Slab<Branch>,
    pub replicas: Slab<Replica>,
    /// A superset of the replicas that have a resync attempt.
    pub attempts: BTreeSet<u32>,
    by_branch: Map<BranchId, u32>,
    by_chunk: Map<(BranchId, ChunkIndex), u32>,
    /// The admitted owner of each slot.
    owners: Vec<Owner>,
    free: Vec<u32>,
    /// The flushed content of each slot, or `None` if it is empty.
    stored: Vec<Option<Image>>,
    /// Applied but unflushed slot entries with their batches, in journal order.
    unflushed: VecDeque<(u64, u32, Image)>,
    /// Deleted replicas, each with the batch that frees its extents. Table entries refer to the replica until
    /// that batch is flushed.
    dying: VecDeque<(u64, u32)>,
}

impl Records {
    #[must_use]
    pub fn new(slots: u32) -> Records {
        // Reserve the maximum capacity. It costs no memory until it is used, whereas a reallocation stalls
        // the whole node (43 ms with 32,000 replicas).
        let mut by_chunk = Map::default();
        by_chunk.reserve(slots as usize);
        Records {
            branches: Slab::new(),
            replicas: Slab::with_capacity(slots as usize),
            attempts: BTreeSet::new(),
            by_branch: Map::default(),
            by_chunk,
            owners: vec![Owner::Nobody; slots as usize],
            free: (0..slots).rev().collect(),
            stored: vec![None; slots as usize],
            unflushed: VecDeque::new(),
            dying: VecDeque::new(),
        }
    }
    #[must_use]
    pub fn branch_number(&self, branch: BranchId) -> Option<u32> {
        self.by_branch.get(&branch).copied()
    }
    #[must_use]
    pub fn branch(&self, branch: BranchId) -> Option<&Branch> {
        self.branch_number(branch).map(|n| &self.branches[n as usize])
    }
    pub fn branch_mut(&mut self, branch: BranchId) -> Option<&mut Branch> {
        self.branch_number(branch).map(|n| &mut self.branches[n as usize])
    }
    #[must_use]
    pub fn replica_number(&self, branch: BranchId, chunk: ChunkIndex) -> Option<u32> {
        self.by_chunk.get(&(branch, chunk)).copied()
    }
    #[must_use]
    pub fn replica(&self, number: u32) -> &Replica {
        &self.replicas[number as usize]
    }
    pub fn replica_mut(&mut self, number: u32) -> &mut Replica {
        &mut self.replicas[number as usize]
    }
    #[must_use]
    pub fn branch_of(&self, replica: u32) -> &Branch {
        &self.branches[self.replica(replica).branch as usize]
    }
    /// Returns the number of unused slots.
    #[must_use]
    pub fn free_slots(&self) -> usize {
        self.free.len()
    }
    /// Returns the number of slots that new replicas may not take, so that retention lists can still be
    /// stored.
    #[must_use]
    pub fn spare_slots(&self) -> usize {
        (self.owners.len() / 16).min(64)
    }
    /// Returns true if the replica exists and is not being deleted.
    #[must_use]
    pub fn is_live(&self, number: u32) -> bool {
        let r = self.replicas.get(number as usize);
        r.is_some_and(|r| self.replica_number(r.record.branch, r.record.chunk) == Some(number))
    }
    /// Returns all branches, sorted by id.
    #[must_use]
    pub fn sorted(&self) -> Vec<&Branch> {
        let mut all: Vec<&Branch> = self.branches.iter().map(|(_, b)| b).collect();
        all.sort_by_key(|b| b.record.branch);
        all
    }

    /// Adds a branch. The caller must have checked that a slot is free.
    pub fn add_branch(&mut self, record: BranchRecord) -> u32 {
        let slot = self.free.pop().expect("the caller has counted the slots");
        self.insert_branch(record, slot)
    }
    fn insert_branch(&mut self, record: BranchRecord, slot: u32) -> u32 {
        let id = record.branch;
        let stored_durable = record.marks.durable;
        let list_flushed = record.list.index;
        let branch = Branch {
            record,
            slot,
            in_doubt: false,
            replicas: BTreeMap::new(),
            credits: 0,
            creditor: (Source(0), Epoch(0)),
            credited: Time::ZERO,
            marks_dirty: false,
            stored_durable,
            kept: Generations::new(),
            windows: BTreeMap::new(),
            list_flushed,
        };
        let number = u32::try_from(self.branches.insert(branch)).expect("no more than slots");
        self.by_branch.insert(id, number);
        self.owners[slot as usize] = Owner::Branch(number);
        number
    }
    /// Adds a replica of a known branch. The caller must have checked that a slot is free.
    pub fn add_replica(&mut self, record: ReplicaRecord) -> u32 {
        let slot = self.free.pop().expect("the caller has counted the slots");
        self.insert_replica(record, slot)
    }
    fn insert_replica(&mut self, record: ReplicaRecord, slot: u32) -> u32 {
        let branch = self.by_branch[&record.branch];
        let key = (record.branch, record.chunk);
        let replica = Replica {
            branch,
            record,
            slot,
            index: ExtentIndex::default(),
            newest: Version::ZERO,
            attempt: None,
            marked: crate::background::gc::Marked::default(),
            zeroes: BTreeMap::new(),
            bits_pending: 0,
        };
        let number = u32::try_from(self.replicas.insert(replica)).expect("no more than slots");
        self.by_chunk.insert(key, number);
        self.branches[branch as usize].replicas.insert(key.1, number);
        self.owners[slot as usize] = Owner::Replica(number);
        number
    }

    /// Returns the number of additional slots that the branch needs to store this set of retained
    /// generations.
    #[must_use]
    pub fn windows_lacking(&self, branch: u32, kept: &Generations) -> usize {
        let there = &self.branches[branch as usize].windows;
        windows_of(kept).iter().filter(|w| !there.contains_key(w)).count()
    }
    /// Replaces a branch's retained generations, and returns the slots whose content changed. Slots of
    /// windows that became empty are freed. The caller must have checked that enough slots are free.
    pub fn set_kept(&mut self, branch: u32, kept: Generations) -> Vec<u32> {
        let needed = windows_of(&kept);
        let b = &mut self.branches[branch as usize];
        let before = std::mem::replace(&mut b.kept, kept);
        let all: BTreeSet<u32> = b.windows.keys().copied().chain(needed.iter().copied()).collect();
        let mut changed = Vec::new();
        for window in all {
            if let Some(slot) = b.windows.get(&window).copied() {
                if !needed.contains(&window) {
                    b.windows.remove(&window);
                    self.owners[slot as usize] = Owner::Nobody;
                    self.free.push(slot);
                } else if in_window(&before, window) == in_window(&b.kept, window) {
                    continue;
                }
                changed.push(slot);
            } else {
                let slot = self.free.pop().expect("the caller has counted the slots");
                b.windows.insert(window, slot);
                self.owners[slot as usize] = Owner::Window(branch, window);
                changed.push(slot);
            }
        }
        changed
    }

    /// Sets zero markers in one window, and returns its slot. The caller must have checked that a slot is
    /// free if the window is new.
    pub fn set_bits(&mut self, replica: u32, key: (Generation, u32), bits: &Bits, version: Version) -> u32 {
        if !self.replica(replica).zeroes.contains_key(&key) {
            let slot = self.free.pop().expect("the caller has counted the slots");
            self.owners[slot as usize] = Owner::Zeroes(replica, key.0, key.1);
            let zeroes = Zeroes { slot, bits: Bits::default(), version: Version::ZERO };
            self.replica_mut(replica).zeroes.insert(key, zeroes);
        }
        let w = self.replica_mut(replica).zeroes.get_mut(&key).expect("just looked at");
        w.bits.iter_mut().zip(bits).for_each(|(to, from)| *to |= from);
        w.version = w.version.max(version);
        w.slot
    }
    /// Clears zero markers in one window, and returns its slot if anything changed. An empty window's slot is
    /// freed.
    pub fn clear_bits(&mut self, replica: u32, key: (Generation, u32), bits: &Bits) -> Option<u32> {
        let w = self.replica_mut(replica).zeroes.get_mut(&key)?;
        let before = w.bits;
        w.bits.iter_mut().zip(bits).for_each(|(to, from)| *to &= !from);
        let (slot, empty) = (w.slot, w.bits == Bits::default());
        if w.bits == before {
            return None;
        }
        if empty {
            self.replica_mut(replica).zeroes.remove(&key);
            self.owners[slot as usize] = Owner::Nobody;
            self.free.push(slot);
        }
        Some(slot)
    }

    /// Makes a replica invisible to requests. Its extents remain allocated until the deletion is applied.
    ///
    /// Returns the slots that became empty: the replica's marker windows and its own slot, then the branch's
    /// windows and slot if this was its last replica. The caller must journal them in reverse order.
    /// Otherwise a crash could leave the replica without its markers, which would expose the data that they
    /// hide.
    pub fn delete_replica(&mut self, number: u32) -> Vec<u32> {
        let (branch, slot, key) = {
            let r = self.replica(number);
            (r.branch, r.slot, (r.record.branch, r.record.chunk))
        };
        self.by_chunk.remove(&key);
        let zeroes = std::mem::take(&mut self.replica_mut(number).zeroes);
        let mut emptied: Vec<u32> = zeroes.into_values().map(|w| w.slot).collect();
        emptied.push(slot);
        let b = &mut self.branches[branch as usize];
        b.replicas.remove(&key.1);
        if b.replicas.is_empty() {
            emptied.extend(b.windows.values());
            emptied.push(b.slot);
            self.by_branch.remove(&key.0);
            self.branches.remove(branch as usize);
        }
        for slot in &emptied {
            self.owners[*slot as usize] = Owner::Nobody;
            self.free.push(*slot);
        }
        emptied
    }
    /// Schedules the removal of a deleted replica for when batch `seq` is flushed.
    pub fn bury(&mut self, number: u32, seq: u64) {
        self.dying.push_back((seq, number));
    }
    /// Records that an entry of batch `seq` has set a slot.
    pub fn slot_entered(&mut self, seq: u64, slot: u32, image: Image) {
        self.unflushed.push_back((seq, slot, image));
    }
    /// Updates the flushed state for all batches up to `flushed`. Calls `changed` with each affected slot and
    /// its batch, so that the caller can dirty the record page. The extent table must have processed the
    /// flush first.
    pub fn settle(&mut self, flushed: u64, mut touched: impl FnMut(u32, u64)) {
        while let Some((seq, slot, image)) = self.unflushed.pop_front_if(|u| u.0 <= flushed) {
            self.stored[slot as usize] = (image[0] != 0).then_some(image);
            touched(slot, seq);
        }
        while let Some((_, number)) = self.dying.pop_front_if(|d| d.0 <= flushed) {
            self.replicas.remove(number as usize);
        }
    }

    /// Returns the admitted content of a slot, for its journal entry.
    #[must_use]
    pub fn content(&self, slot: u32) -> Slot {
        match self.owners[slot as usize] {
            Owner::Nobody => Slot::Empty,
            Owner::Branch(n) => Slot::Branch(self.branches[n as usize].record.clone()),
            Owner::Replica(n) => Slot::Replica(self.replica(n).record.clone()),
            Owner::Zeroes(n, generation, window) => {
                let r = self.replica(n);
                let w = &r.zeroes[&(generation, window)];
                let (branch, chunk, incarnation) = (r.record.branch, r.record.chunk, r.record.incarnation);
                let (version, bits) = (w.version, w.bits);
                Slot::Zeroes(ZeroWindow { branch, chunk, incarnation, generation, window, version, bits })
            }
            Owner::Window(n, window) => {
                let b = &self.branches[n as usize];
                let (branch, index) = (b.record.branch, b.record.list.index);
                Slot::Keep(KeepWindow { branch, window, index, kept: in_window(&b.kept, window) })
            }
        }
    }
    /// Returns the content of a slot for its record page, which is the flushed content.
    ///
    /// A branch's watermarks are the exception and are written as they are now. They only rise, and a
    /// watermark from a session is true whether or not this drive has flushed it.
    #[must_use]
    pub fn stored(&self, slot: u32) -> Slot {
        let Some(image) = &self.stored[slot as usize] else { return Slot::Empty };
        let mut content = Slot::decode(&image[..]).expect("encoded by ourselves");
        if let (Slot::Branch(b), Owner::Branch(n)) = (&mut content, self.owners[slot as usize]) {
            let now = &self.branches[n as usize].record;
            if now.branch == b.branch {
                b.marks.raise(now.marks);
            }
        }
        content
    }
    /// Returns the total number of slots.
    #[must_use]
    pub fn slots(&self) -> u32 {
        u32::try_from(self.owners.len()).expect("made from a u32")
    }

    /// Removes branches without replicas, which a crash in the middle of a creation or deletion can leave
    /// behind.
    pub fn forget_empty_branches(&mut self) {
        let empty: Vec<u32> = self
            .by_branch
            .values()
            .copied()
            .filter(|n| self.branches[*n as usize].replicas.is_empty())
            .collect();
        for n in empty {
            let b = self.branches.remove(n as usize);
            self.by_branch.remove(&b.record.branch);
            for slot in b.windows.into_values().chain([b.slot]) {
                self.owners[slot as usize] = Owner::Nobody;
                self.free.push(slot);
            }
        }
    }
    /// Asserts that each branch has exactly the retention windows that it needs, each in its own slot.
    pub fn check_windows(&self) {
        for (number, b) in &self.branches {
            let needed: BTreeSet<u32> = windows_of(&b.kept);
            assert!(b.windows.keys().eq(needed.iter()), "a window for each part of what is kept");
            for (window, slot) in &b.windows {
                let number = u32::try_from(number).expect("no more than slots");
                assert_eq!(self.owners[*slot as usize], Owner::Window(number, *window), "a window's slot");
            }
        }
    }

    /// Asserts that each window of zero markers is non-empty and in its own slot.
    pub fn check_zeroes(&self) {
        for (_, n) in self.by_chunk.iter() {
            for ((generation, window), w) in &self.replica(*n).zeroes {
                assert!(w.bits != Bits::default(), "a window without a bit has no slot");
                let owner = Owner::Zeroes(*n, *generation, *window);
                assert_eq!(self.owners[w.slot as usize], owner, "a window's slot");
            }
        }
    }

    /// Restores a window of zero markers. Returns false if its replica is missing, or if it is empty or a
    /// duplicate.
    fn insert_zeroes(&mut self, w: &ZeroWindow, slot: u32) -> bool {
        let Some(n) = self.replica_number(w.branch, w.chunk) else { return false };
        let r = self.replica_mut(n);
        let key = (w.generation, w.window);
        if r.record.incarnation != w.incarnation || r.zeroes.contains_key(&key) || w.bits == Bits::default() {
            return false;
        }
        r.zeroes.insert(key, Zeroes { slot, bits: w.bits, version: w.version });
        self.owners[slot as usize] = Owner::Zeroes(n, w.generation, w.window);
        true
    }

    /// Restores a retention window. Returns false if its branch is missing, or if it is empty or a duplicate.
    fn insert_window(&mut self, w: &KeepWindow, slot: u32) -> bool {
        let Some(branch) = self.branch_number(w.branch) else { return false };
        let b = &mut self.branches[branch as usize];
        if b.windows.contains_key(&w.window) || w.kept.is_empty() {
            return false;
        }
        b.windows.insert(w.window, slot);
        w.kept.iter().for_each(|g| b.kept.insert(g));
        self.owners[slot as usize] = Owner::Window(branch, w.window);
        true
    }

    /// Records a write that replay dropped, and returns the replica's slot. No journal entry carries this
    /// change, so it goes directly into the flushed state.
    pub fn set_lost(&mut self, number: u32, lost: Version) -> u32 {
        let r = self.replica_mut(number);
        r.record.lost = lost;
        let (slot, record) = (r.slot, r.record.clone());
        self.stored[slot as usize] = Some(Box::new(Slot::Replica(record).encode()));
        slot
    }

    /// Rebuilds the records from the replayed slots.
    ///
    /// Also returns the slots that were discarded because their branch or replica is missing, which normally
    /// requires a damaged page.
    pub fn restore(slots: Vec<Slot>) -> (Records, Vec<u32>) {
        let count = u32::try_from(slots.len()).expect("as many as the zone has");
        let mut records = Records::new(count);
        let (mut replicas, mut windows, mut zeroes) = (Vec::new(), Vec::new(), Vec::new());
        let mut orphans = Vec::new();
        let mut empty = Vec::new();
        for (number, slot) in (0..count).zip(slots) {
            records.stored[number as usize] = (slot != Slot::Empty).then(|| Box::new(slot.encode()));
            match slot {
                Slot::Empty => empty.push(number),
                Slot::Branch(b) => {
                    records.insert_branch(b, number);
                }
                Slot::Replica(r) => replicas.push((number, r)),
                Slot::Keep(w) => windows.push((number, w)),
                Slot::Zeroes(w) => zeroes.push((number, w)),
            }
        }
        // Two replicas of one chunk should be impossible. If it happens, the newer incarnation wins.
        replicas.sort_by_key(|(_, r)| std::cmp::Reverse(r.incarnation));
        for (number, r) in replicas {
            let known = records.by_branch.contains_key(&r.branch);
            if known && !records.by_chunk.contains_key(&(r.branch, r.chunk)) {
                records.insert_replica(r, number);
            } else {
                orphans.push(number);
                records.stored[number as usize] = None;
            }
        }
        let mut unknown: Vec<u32> = Vec::new();
        unknown.extend(windows.iter().filter(|(n, w)| !records.insert_window(w, *n)).map(|w| w.0));
        unknown.extend(zeroes.iter().filter(|(n, w)| !records.insert_zeroes(w, *n)).map(|w| w.0));
        for number in unknown {
            orphans.push(number);
            records.stored[number as usize] = None;
        }
        records.free = empty.into_iter().chain(orphans.iter().copied()).rev().collect();
        (records, orphans)
    }
}
