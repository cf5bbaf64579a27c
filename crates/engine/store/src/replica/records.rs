//! The in-memory records of the drive's branches and replicas, and the allocation of the *slots* that store
//! them. Callers decide whether a change is permitted; this module does not.
//!
//! A *branch* is the history of one volume, and a *generation* is its writes between two snapshots. A *view*
//! is a snapshot or the live *head*. A generation is *sealed* once a snapshot has ended it, and *retained*
//! while metad's *retention list* names that snapshot. A replica holds one chunk of a branch, and its
//! *incarnation* distinguishes it from earlier replicas of that chunk. A replica is *complete* if it holds every
//! retained view. One that has missed writes is *stale* until a *resync* has refilled it and metad has *promoted* it.
//!
//! A *session* is a branch's only writer, and gives each write a rising *version*. It tells the drives two
//! *watermarks*: all in-sync replicas have acknowledged the writes up to the *committed* one, and have flushed those
//! up to the *durable* one. A *layer* holds the blocks that one generation has in one 64 KiB extent. Layers are not
//! kept here, but in the store's *table*.
//!
//! A slot has 384 bytes, and holds a branch, a replica or a *window*. A window is a bitmap of either a
//! branch's retained generations or a replica's *zero markers*, the extents that one generation has discarded
//! entirely.
//!
//! The records hold the *admitted* state: a change is made here immediately, and its journal entry is queued
//! then or soon after. A second copy of each slot holds the *applied* state, which changes when that entry
//! has been written. A checkpoint stores only the applied state, because it must describe the drive after a
//! whole journal *batch*, the entries that are written together. Batches are numbered in order.
//!
//! [`Restore`] rebuilds the records during a mount.

use crate::background::schedule::GcSchedule;
use crate::bitmap::Bitmap;
use crate::event::Source;
use crate::format::slot::{
    BranchRecord, EXTENTS_PER_WINDOW, GENERATIONS_PER_WINDOW, RECORD_SLOT, ReplicaRecord, RetentionWindow,
    Slot, ZeroBits, ZeroWindow,
};
use crate::ids::{BranchIndex, ReplicaIndex, SlotIndex};
use crate::table::ExtentIndex;
use proto::control::StoredReplica;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::work::Unit;
use proto::{
    BranchId, ChunkIndex, CommitIndex, Configuration, Epoch, Generation, Generations, Incarnation, Map, Time,
    Version,
};
use slab::Slab;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A branch with at least one replica on this drive.
pub struct Branch {
    pub record: BranchRecord,
    pub slot: SlotIndex,
    /// True if the drive may have lost acknowledged writes of the branch that were not flushed.
    pub in_doubt: bool,
    /// True if the drive was mounted uncleanly since the branch's replicas were last compared with their
    /// peers.
    pub uncompared: bool,
    /// The newest version of the branch that the mount found, in a layer or in the committed watermark.
    pub newest_at_mount: Version,
    /// A sealed layer up to this version proves that its replica has every older write.
    ///
    /// A later layer proves nothing, because reconciliation also writes to a replica that has lost older writes.
    pub newest_provable: Version,
    /// The durable watermark that the mount found, if it also found the branch in doubt, and otherwise zero. A session
    /// that goes on with this drive alone raises the stored one, whatever the drive has lost.
    pub durable_in_doubt: Version,
    /// The branch's replicas on this drive.
    pub replicas: BTreeMap<ChunkIndex, ReplicaIndex>,
    /// The chunks of the replicas that are not complete. Applying a retention list visits only these and those
    /// that the list names, so that a snapshot of a large volume does not walk all its chunks.
    pub incomplete: BTreeSet<ChunkIndex>,
    /// An upper bound for the incarnations of the complete replicas.
    pub newest_complete: Incarnation,
    /// A retention list is applied in steps, and a later step may find a replica incomplete. Until the last step,
    /// the complete replicas count as complete only up to this generation.
    pub review_limit: Option<Generation>,
    /// Free extents that are reserved for the writes of the branch's session, and not used yet.
    pub credits: u64,
    /// The connection and session that hold the credits. The credits are revoked when that connection closes.
    pub credit_holder: (Source, Epoch),
    /// When the session last requested credits.
    pub last_credit_request: Time,
    /// True if the watermarks have risen since they were last journaled.
    pub watermarks_dirty: bool,
    /// The durable watermark as of the last flushed watermark entry.
    pub stored_durable: Version,
    /// The generations that a retention list has retained and no later list has *withdrawn* by omitting them.
    pub retained: Generations,
    /// The slot of each non-empty window of `retained`, by window number.
    pub windows: BTreeMap<u32, SlotIndex>,
    /// The newest retention list whose effects are flushed.
    pub flushed_list: CommitIndex,
}

impl Branch {
    /// Returns true if a retention list has been applied. A volume without snapshots has none.
    pub fn has_list(&self) -> bool {
        self.record.retention.index.0 > 0
    }

    /// Returns the generation up to which the complete replicas hold every retained view.
    pub fn complete_through(&self) -> Generation {
        let last_sealed = Generation(self.record.retention.first_unsealed.0.saturating_sub(1));
        self.review_limit.unwrap_or(last_sealed)
    }

    /// Returns true if a volume reads the head, which is assumed as long as there is no retention list.
    pub fn head_is_view(&self) -> bool {
        self.record.retention.has_volume || !self.has_list()
    }

    /// Returns true if a retained view includes generation `older` but not `newer`.
    pub fn has_view_between(&self, older: Generation, newer: Generation) -> bool {
        self.retained.at_or_above(older).is_some_and(|view| view < newer)
    }

    /// Returns the oldest view that includes `generation`, according to the retention list.
    pub fn oldest_view(&self, generation: Generation) -> Option<Generation> {
        let list = self.record.retention;
        let snapshot = self.retained.at_or_above(generation);
        if !list.has_volume || list.head < generation {
            return snapshot;
        }
        Some(snapshot.map_or(list.head, |snapshot| snapshot.min(list.head)))
    }

    /// Returns true if the generation is sealed but not retained. Blocks of that view may have been freed.
    pub fn is_withdrawn(&self, generation: Generation) -> bool {
        generation < self.record.retention.first_unsealed && !self.retained.contains(generation)
    }

    /// Returns true if a sealed, retained view would see a write to this generation.
    pub fn is_immutable(&self, generation: Generation) -> bool {
        self.has_view_between(generation, self.record.retention.first_unsealed)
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
    pub branch: BranchIndex,
    pub record: ReplicaRecord,
    pub slot: SlotIndex,
    /// The replica's extents.
    pub index: ExtentIndex,
    /// An upper bound for the versions of the replica's layers. A new session asks each drive for its recent
    /// writes, and this bound lets that *fence report* skip the replicas that have none.
    pub newest: Version,
    pub attempt: Option<AttemptState>,
    /// The number of fetches that resyncs have applied since the mount. A *read-back* reads all blocks to prove
    /// that the replica is intact, and notices by this count that a resync has changed blocks meanwhile.
    pub applied_fetches: u64,
    /// True if the mount found the replica stale, and no resync has begun since. The branch's watermark then
    /// says nothing about this replica, even if metad has promoted it: the drive may have kept the watermark, and
    /// lost the data of the resync.
    pub is_unpromoted: bool,
    /// The generations and extents of this replica that garbage collection still has to examine.
    pub gc_schedule: GcSchedule,
    /// The admitted zero markers, by generation and window number.
    pub markers: BTreeMap<(Generation, u32), MarkerWindow>,
    /// The number of journal entries for `markers` that have not been applied to the table yet.
    pub pending_marker_changes: u32,
}

impl Replica {
    /// Returns true if the stored configuration lists this replica as stale.
    pub fn is_stale(&self) -> bool {
        let mut members = self.record.configuration.members.iter();
        members.any(|member| member.location.incarnation == self.record.incarnation && !member.in_sync())
    }

    /// Adopts a configuration if it is newer than the stored one. Returns whether the record has changed.
    pub fn update_configuration(&mut self, configuration: &Configuration) -> bool {
        let is_newer = self.record.configuration.number < configuration.number;
        if is_newer {
            self.record.configuration.clone_from(configuration);
        }
        is_newer
    }

    /// Returns true if a zero marker for the extent has been admitted in this generation.
    pub fn has_marker(&self, generation: Generation, extent: u32) -> bool {
        let at = extent % EXTENTS_PER_WINDOW;
        let window = self.markers.get(&(generation, extent / EXTENTS_PER_WINDOW));
        window.is_some_and(|window| window.bits[(at / 64) as usize] >> (at % 64) & 1 == 1)
    }

    /// Returns the generations strictly between `after` and `before` in which the extent has a zero marker.
    pub fn markers_between(&self, after: Generation, before: Generation, extent: u32) -> Vec<Generation> {
        let all = self
            .markers
            .range((after, u32::MAX)..)
            .map(|(key, _)| key.0)
            .take_while(|generation| *generation < before);
        let mut found: Vec<Generation> =
            all.filter(|generation| self.has_marker(*generation, extent)).collect();
        found.dedup();
        found
    }
}

/// A window of zero markers, and the slot that stores it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MarkerWindow {
    pub slot: SlotIndex,
    pub bits: ZeroBits,
    pub version: Version,
}

/// A set of blocks of one chunk.
#[derive(Default, Clone, Debug)]
pub struct BlockSet {
    words: Vec<u16>,
}

impl BlockSet {
    pub fn insert(&mut self, first: u32, count: u32) {
        for block in first..first + count {
            let at = (block / BLOCKS_PER_EXTENT) as usize;
            if at >= self.words.len() {
                self.words.resize(at + 1, 0);
            }
            self.words[at] |= 1 << (block % BLOCKS_PER_EXTENT);
        }
    }

    /// Returns the members within one extent, as one bit per block.
    pub fn of_extent(&self, extent: u32) -> u16 {
        self.words.get(extent as usize).copied().unwrap_or(0)
    }
}

/// The encoded content of a slot.
pub type Image = Box<[u8; RECORD_SLOT]>;

/// The object that a slot stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Owner {
    Free,
    Branch(BranchIndex),
    Replica(ReplicaIndex),
    /// A window of a branch's retained generations, with the window's number.
    Window(BranchIndex, u32),
    /// A window of a replica's zero markers, with the generation and the window's number.
    Markers(ReplicaIndex, Generation, u32),
}

/// Returns the numbers of the windows needed to store a set of generations.
fn windows_of(retained: &Generations) -> BTreeSet<u32> {
    retained
        .ranges()
        .iter()
        .flat_map(|(first, last)| first.0 / GENERATIONS_PER_WINDOW..=last.0 / GENERATIONS_PER_WINDOW)
        .collect()
}

/// Returns the part of a set of generations that falls into one window.
fn in_window(retained: &Generations, window: u32) -> Generations {
    let first = window * GENERATIONS_PER_WINDOW;
    let last = first + (GENERATIONS_PER_WINDOW - 1);
    let ranges = retained.ranges();
    let start = ranges.partition_point(|(_, to)| to.0 < first);
    let overlapping = ranges[start..].iter().take_while(|(from, _)| from.0 <= last);
    let ranges =
        overlapping.map(|(from, to)| (Generation(from.0.max(first)), Generation(to.0.min(last)))).collect();
    Generations::from_ranges(ranges).expect("clipping keeps the ranges valid")
}

/// All branches and replicas of one drive.
#[derive(Default)]
pub struct Records {
    branches: Slab<Branch>,
    replicas: Slab<Replica>,
    /// One more than the highest replica index since the mount. The slab's capacity is far higher.
    replica_index_end: usize,
    /// A superset of the replicas that have a resync attempt.
    attempts: BTreeSet<ReplicaIndex>,
    by_branch: Map<BranchId, BranchIndex>,
    by_chunk: Map<(BranchId, ChunkIndex), ReplicaIndex>,
    /// The admitted owner of each slot.
    owners: Vec<Owner>,
    free: Vec<SlotIndex>,
    /// The applied content of each slot that is not empty.
    stored: BTreeMap<SlotIndex, Image>,
    /// The slots that have changed since they were last logged.
    dirty: Bitmap,
}

impl Records {
    /// Adds free slots up to this total.
    pub fn grow(&mut self, slots: u32) {
        // Reserve the maximum capacity. It costs no memory until it is used, whereas a reallocation stalls
        // the whole node (43 ms with 32,000 replicas).
        self.by_chunk.reserve(slots as usize - self.by_chunk.len());
        self.replicas.reserve((slots as usize).saturating_sub(self.replicas.len()));
        self.free.splice(..0, (self.owners.len()..slots as usize).rev().map(SlotIndex::new));
        self.owners.resize(slots as usize, Owner::Free);
    }

    /// Returns the replica whose record is in a slot.
    pub fn replica_in(&self, slot: SlotIndex) -> Option<ReplicaIndex> {
        if let Owner::Replica(replica) = self.owners[slot.index()] { Some(replica) } else { None }
    }

    pub fn branch_index(&self, branch: BranchId) -> Option<BranchIndex> {
        self.by_branch.get(&branch).copied()
    }

    pub fn branch(&self, branch: BranchId) -> Option<&Branch> {
        self.branch_index(branch).map(|n| &self.branches[n.index()])
    }

    pub fn branch_mut(&mut self, branch: BranchId) -> Option<&mut Branch> {
        self.branch_index(branch).map(|n| &mut self.branches[n.index()])
    }

    pub fn replica_index(&self, branch: BranchId, chunk: ChunkIndex) -> Option<ReplicaIndex> {
        self.by_chunk.get(&(branch, chunk)).copied()
    }

    pub fn replica(&self, index: ReplicaIndex) -> &Replica {
        Unit::Chunk.count(1);
        &self.replicas[index.index()]
    }

    pub fn replica_mut(&mut self, index: ReplicaIndex) -> &mut Replica {
        Unit::Chunk.count(1);
        &mut self.replicas[index.index()]
    }

    pub fn branch_of(&self, replica: ReplicaIndex) -> &Branch {
        &self.branches[self.replica(replica).branch.index()]
    }

    pub fn branch_of_mut(&mut self, replica: ReplicaIndex) -> &mut Branch {
        &mut self.branches[self.replicas[replica.index()].branch.index()]
    }

    /// Returns the replica with this index, which may be in the middle of its deletion.
    pub fn try_replica(&self, index: ReplicaIndex) -> Option<&Replica> {
        Unit::Chunk.count(1);
        self.replicas.get(index.index())
    }

    pub fn try_replica_mut(&mut self, index: ReplicaIndex) -> Option<&mut Replica> {
        Unit::Chunk.count(1);
        self.replicas.get_mut(index.index())
    }

    /// Returns the replica of a chunk if it has exactly this incarnation.
    pub fn find_replica(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        incarnation: Incarnation,
    ) -> Option<ReplicaIndex> {
        self.replica_index(branch, chunk)
            .filter(|index| self.replica(*index).record.incarnation == incarnation)
    }

    /// Returns all replicas, including those in the middle of their deletion.
    pub fn replicas(&self) -> impl Iterator<Item = (ReplicaIndex, &Replica)> {
        self.replicas
            .iter()
            .inspect(|_| Unit::Chunk.count(1))
            .map(|(key, replica)| (ReplicaIndex::new(key), replica))
    }

    /// Returns a bound above all replica indexes.
    pub fn replica_index_end(&self) -> usize {
        self.replica_index_end
    }

    pub fn branches(&self) -> impl Iterator<Item = &Branch> {
        self.branches.iter().map(|(_, branch)| branch)
    }

    pub fn indexed_branches(&self) -> impl Iterator<Item = (BranchIndex, &Branch)> {
        self.branches.iter().map(|(key, branch)| (BranchIndex::new(key), branch))
    }

    pub fn branches_mut(&mut self) -> impl Iterator<Item = &mut Branch> {
        self.branches.iter_mut().map(|(_, branch)| branch)
    }

    /// Returns the identities of all live replicas, sorted by branch and chunk.
    pub fn held_replicas(&self) -> Vec<StoredReplica> {
        let stored = |index: &ReplicaIndex| {
            let ReplicaRecord { branch, chunk, incarnation, .. } = self.replica(*index).record;
            StoredReplica { branch, chunk, incarnation }
        };
        self.sorted().into_iter().flat_map(|branch| branch.replicas.values()).map(stored).collect()
    }

    /// Returns the branches that are in doubt, sorted by id.
    pub fn branches_in_doubt(&self) -> Vec<BranchId> {
        self.sorted().iter().filter(|branch| branch.in_doubt).map(|branch| branch.record.branch).collect()
    }

    /// Returns the branches that are uncompared, sorted by id.
    pub fn uncompared_branches(&self) -> Vec<BranchId> {
        self.sorted().iter().filter(|branch| branch.uncompared).map(|branch| branch.record.branch).collect()
    }

    /// Sets [`Branch::in_doubt`] and [`Branch::uncompared`] after a mount.
    ///
    /// `doubt_at` is the first batch after the last possible loss of the drive's cache, and `unclean_at` the
    /// first after the last unclean mount. A mark applies unless a session has cleared it in that batch or a
    /// later one. Both numbers come from the superblock, so a second restart does not lose the marks.
    ///
    /// `earlier_unclean_at` is the value that `unclean_at` had before this mount.
    pub fn on_mounted(&mut self, doubt_at: u64, unclean_at: u64, earlier_unclean_at: u64) {
        for (_, branch) in &mut self.branches {
            branch.in_doubt = branch.record.clear_seq < doubt_at;
            branch.uncompared = branch.record.compared_seq < unclean_at;
            branch.newest_at_mount = branch.newest_at_mount.max(branch.record.watermarks.committed);
            if branch.in_doubt {
                branch.durable_in_doubt = branch.record.watermarks.durable;
            }

            // If the branch was already uncompared, a session may have reconciled it since the earlier mount. Such a
            // session sends no durable watermark before the comparison, so the watermark's epoch is older than its writes.
            branch.newest_provable = branch.newest_at_mount;
            if branch.record.compared_seq < earlier_unclean_at {
                let end_of_epoch = Version::new(branch.record.watermarks.durable.epoch, u64::MAX);
                branch.newest_provable = branch.newest_provable.min(end_of_epoch);
            }
        }
    }

    /// Completes the mount of a replica whose layers and journal entries are all replayed, and returns its
    /// identity.
    pub fn on_replica_replayed(&mut self, index: ReplicaIndex) -> StoredReplica {
        Unit::Chunk.count(1);
        let replica = &mut self.replicas[index.index()];
        replica.is_unpromoted = replica.is_stale();
        let Replica { branch, newest, record, .. } = replica;
        let branch = &mut self.branches[branch.index()];
        branch.newest_at_mount = branch.newest_at_mount.max(*newest);
        // A crash can leave the replica's record several lists ahead of the branch's.
        let last_sealed = Generation(branch.record.retention.first_unsealed.0.saturating_sub(1));
        record.complete_through = record.complete_through.min(last_sealed);
        StoredReplica { branch: record.branch, chunk: record.chunk, incarnation: record.incarnation }
    }

    /// Makes a replica the target of a resync attempt, replacing any earlier attempt.
    pub fn begin_attempt(&mut self, replica: ReplicaIndex, attempt: AttemptState) {
        self.attempts.insert(replica);
        let replica = self.replica_mut(replica);
        replica.attempt = Some(attempt);
        replica.is_unpromoted = false;
    }

    /// Returns true if the replica exists and belongs to the branch.
    pub fn belongs_to(&self, replica: ReplicaIndex, branch: BranchId) -> bool {
        self.try_replica(replica).is_some_and(|replica| replica.record.branch == branch)
    }

    /// Returns a superset of the branch's replicas that are the target of a resync attempt.
    pub fn attempt_targets(&self, branch: BranchId) -> BTreeSet<ReplicaIndex> {
        self.attempts.iter().copied().filter(|replica| self.belongs_to(*replica, branch)).collect()
    }

    /// Ends the matching resync attempts and returns their replicas.
    pub fn end_attempts(
        &mut self,
        matches: impl Fn(ReplicaIndex, &AttemptState) -> bool,
    ) -> Vec<ReplicaIndex> {
        let mut ended = Vec::new();
        self.attempts.retain(|&index| {
            // The replica may have been deleted with its attempt, and its index reused.
            let Some(replica) = self.replicas.get_mut(index.index()) else { return false };
            if let Some(attempt) = &replica.attempt
                && matches(index, attempt)
            {
                replica.attempt = None;
                ended.push(index);
            }
            replica.attempt.is_some()
        });
        ended
    }

    /// Returns the number of unused slots.
    pub fn free_slots(&self) -> usize {
        self.free.len()
    }

    /// Returns the number of slots that new replicas may not take, so that retention lists can still be
    /// stored.
    pub fn spare_slots(&self) -> usize {
        (self.owners.len() / 16).min(64)
    }

    /// Returns true if the replica exists and is not being deleted.
    pub fn is_live(&self, index: ReplicaIndex) -> bool {
        let replica = self.replicas.get(index.index());
        replica.is_some_and(|replica| {
            self.replica_index(replica.record.branch, replica.record.chunk) == Some(index)
        })
    }

    /// Returns all branches, sorted by id.
    pub fn sorted(&self) -> Vec<&Branch> {
        let mut all: Vec<&Branch> = self.branches().collect();
        all.sort_by_key(|b| b.record.branch);
        all
    }

    /// Adds a branch and returns its slot. The caller must have checked that a slot is free.
    pub fn add_branch(&mut self, record: BranchRecord) -> SlotIndex {
        let slot = self.free.pop().expect("the caller checked that a slot is free");
        self.insert_branch(record, slot);
        slot
    }

    fn insert_branch(&mut self, record: BranchRecord, slot: SlotIndex) {
        let id = record.branch;
        let stored_durable = record.watermarks.durable;
        let flushed_list = record.retention.index;
        let branch = Branch {
            record,
            slot,
            in_doubt: false,
            uncompared: false,
            newest_at_mount: Version::ZERO,
            newest_provable: Version::ZERO,
            durable_in_doubt: Version::ZERO,
            replicas: BTreeMap::new(),
            incomplete: BTreeSet::new(),
            newest_complete: Incarnation(0),
            review_limit: None,
            credits: 0,
            credit_holder: (Source(0), Epoch(0)),
            last_credit_request: Time::ZERO,
            watermarks_dirty: false,
            stored_durable,
            retained: Generations::new(),
            windows: BTreeMap::new(),
            flushed_list,
        };

        let index = BranchIndex::new(self.branches.insert(branch));
        self.by_branch.insert(id, index);
        self.owners[slot.index()] = Owner::Branch(index);
    }

    /// Adds a replica of a known branch. The caller must have checked that a slot is free.
    pub fn add_replica(&mut self, record: ReplicaRecord) {
        let slot = self.free.pop().expect("the caller checked that a slot is free");
        self.insert_replica(record, slot);
    }

    fn insert_replica(&mut self, record: ReplicaRecord, slot: SlotIndex) -> ReplicaIndex {
        Unit::Chunk.count(1);
        let branch = self.by_branch[&record.branch];
        let key = (record.branch, record.chunk);
        let is_complete = record.is_complete;
        let replica = Replica {
            branch,
            record,
            slot,
            index: ExtentIndex::new(branch),
            newest: Version::ZERO,
            attempt: None,
            applied_fetches: 0,
            is_unpromoted: false,
            gc_schedule: GcSchedule::default(),
            markers: BTreeMap::new(),
            pending_marker_changes: 0,
        };

        let index = ReplicaIndex::new(self.replicas.insert(replica));
        self.replica_index_end = self.replica_index_end.max(index.index() + 1);
        self.by_chunk.insert(key, index);
        self.branches[branch.index()].replicas.insert(key.1, index);
        self.owners[slot.index()] = Owner::Replica(index);
        if is_complete {
            self.mark_complete(index);
        } else {
            self.mark_incomplete(index);
        }
        index
    }

    /// Records that a replica holds every retained view that is sealed.
    pub fn mark_complete(&mut self, index: ReplicaIndex) {
        let Replica { branch, record, .. } = &mut self.replicas[index.index()];
        let branch = &mut self.branches[branch.index()];
        record.is_complete = true;
        branch.incomplete.remove(&record.chunk);
        branch.newest_complete = branch.newest_complete.max(record.incarnation);
    }

    /// Records that a replica may lack the views above its `complete_through`.
    pub fn mark_incomplete(&mut self, index: ReplicaIndex) {
        let Replica { branch, record, .. } = &mut self.replicas[index.index()];
        record.is_complete = false;
        self.branches[branch.index()].incomplete.insert(record.chunk);
    }

    /// Returns the number of additional slots that the branch needs to store this set of retained
    /// generations.
    pub fn missing_windows(&self, branch: BranchIndex, retained: &Generations) -> usize {
        let existing = &self.branches[branch.index()].windows;
        windows_of(retained).iter().filter(|w| !existing.contains_key(w)).count()
    }

    /// Replaces a branch's retained generations, and returns the slots whose content changed. Slots of
    /// windows that became empty are freed. The caller must have checked that enough slots are free.
    pub fn set_retained(&mut self, branch: BranchIndex, retained: Generations) -> Vec<SlotIndex> {
        let needed = windows_of(&retained);
        let state = &mut self.branches[branch.index()];
        let before = std::mem::replace(&mut state.retained, retained);
        let all: BTreeSet<u32> = state.windows.keys().copied().chain(needed.iter().copied()).collect();

        let mut changed = Vec::new();
        for window in all {
            match state.windows.get(&window).copied() {
                None => {
                    let slot = self.free.pop().expect("the caller checked that a slot is free");
                    state.windows.insert(window, slot);
                    self.owners[slot.index()] = Owner::Window(branch, window);
                    changed.push(slot);
                }
                Some(slot) if !needed.contains(&window) => {
                    state.windows.remove(&window);
                    self.owners[slot.index()] = Owner::Free;
                    self.free.push(slot);
                    changed.push(slot);
                }
                Some(slot) if in_window(&before, window) != in_window(&state.retained, window) => {
                    changed.push(slot)
                }
                Some(_) => {}
            }
        }
        changed
    }

    /// Sets zero markers in one window, and returns its slot. The caller must have checked that a slot is
    /// free if the window is new.
    pub fn set_markers(
        &mut self,
        replica: ReplicaIndex,
        generation: Generation,
        window: u32,
        bits: &ZeroBits,
        version: Version,
    ) -> SlotIndex {
        let key = (generation, window);
        if !self.replica(replica).markers.contains_key(&key) {
            let slot = self.free.pop().expect("the caller checked that a slot is free");
            self.owners[slot.index()] = Owner::Markers(replica, generation, window);
            let markers = MarkerWindow { slot, bits: ZeroBits::default(), version: Version::ZERO };
            self.replica_mut(replica).markers.insert(key, markers);
        }

        let window = self.replica_mut(replica).markers.get_mut(&key).expect("the window exists");
        for (word, added) in window.bits.iter_mut().zip(bits) {
            *word |= added;
        }
        window.version = window.version.max(version);
        window.slot
    }

    /// Clears zero markers in one window, and returns its slot if anything changed. An empty window's slot is
    /// freed.
    pub fn clear_markers(
        &mut self,
        replica: ReplicaIndex,
        generation: Generation,
        window: u32,
        bits: &ZeroBits,
    ) -> Option<SlotIndex> {
        let key = (generation, window);
        let window = self.replica_mut(replica).markers.get_mut(&key)?;
        let before = window.bits;
        for (word, removed) in window.bits.iter_mut().zip(bits) {
            *word &= !removed;
        }
        if window.bits == before {
            return None;
        }

        let slot = window.slot;
        if window.bits == ZeroBits::default() {
            self.replica_mut(replica).markers.remove(&key);
            self.owners[slot.index()] = Owner::Free;
            self.free.push(slot);
        }
        Some(slot)
    }

    /// Makes a replica invisible to requests. Its layers and its own slot remain allocated until it is
    /// *purged*: background work frees the layers in steps, and then calls [`Records::remove_purged`].
    ///
    /// Returns the slots that became empty: the replica's marker windows and its own slot, then the branch's
    /// windows and slot if this was its last replica. The caller must journal them in reverse order.
    /// Otherwise a crash could leave the replica without its markers, which would expose the data that they
    /// hide.
    pub fn delete_replica(&mut self, index: ReplicaIndex) -> Vec<SlotIndex> {
        let Replica { branch, slot, ref record, .. } = *self.replica(index);
        let ReplicaRecord { branch: id, chunk, .. } = *record;
        self.by_chunk.remove(&(id, chunk));

        let markers = std::mem::take(&mut self.replica_mut(index).markers);
        let mut emptied: Vec<SlotIndex> = markers.into_values().map(|window| window.slot).collect();
        emptied.push(slot);

        let state = &mut self.branches[branch.index()];
        state.replicas.remove(&chunk);
        state.incomplete.remove(&chunk);
        if state.replicas.is_empty() {
            emptied.extend(state.windows.values());
            emptied.push(state.slot);
            self.by_branch.remove(&id);
            self.branches.remove(branch.index());
        }

        for slot in &emptied {
            self.owners[slot.index()] = Owner::Free;
        }

        // The replica's own slot stays taken. A mount would give the remaining layers to its next owner.
        self.free.extend(emptied.iter().filter(|other| **other != slot));
        emptied
    }

    /// Frees the index and the slot of a deleted replica that has no layers left.
    pub fn remove_purged(&mut self, index: ReplicaIndex) {
        let replica = self.replicas.remove(index.index());
        assert_eq!(replica.index.entry_count(), 0, "the next owner of the slot would inherit layers");
        self.free.push(replica.slot);
    }

    /// Records that an applied entry has set a slot.
    pub fn on_slot_applied(&mut self, slot: SlotIndex, image: Image) {
        // The first byte is the kind of the record, and 0 in an empty slot.
        if image[0] == 0 {
            self.stored.remove(&slot);
        } else {
            self.stored.insert(slot, image);
        }
        self.mark_dirty(slot);
    }

    /// Has the next checkpoint store the slot.
    pub fn mark_dirty(&mut self, slot: SlotIndex) {
        self.dirty.insert(slot.0);
    }

    pub fn dirty_count(&self) -> usize {
        self.dirty.len() as usize
    }

    /// Takes the first slot that the next checkpoint has yet to log.
    pub fn take_dirty(&mut self) -> Option<SlotIndex> {
        if self.dirty.is_empty() {
            return None;
        }
        self.dirty.take_next(0).map(SlotIndex)
    }

    /// Returns the first slot from `from` on whose applied content is not empty.
    pub fn next_stored(&self, from: SlotIndex) -> Option<SlotIndex> {
        self.stored.range(from..).next().map(|(slot, _)| *slot)
    }

    /// Returns the admitted content of a slot, for its journal entry.
    pub fn content(&self, slot: SlotIndex) -> Slot {
        match self.owners[slot.index()] {
            Owner::Free => Slot::Empty,
            Owner::Branch(owner) => Slot::Branch(self.branches[owner.index()].record.clone()),
            Owner::Replica(owner) => Slot::Replica(self.replica(owner).record.clone()),
            Owner::Markers(owner, generation, window) => {
                let replica = self.replica(owner);
                let markers = &replica.markers[&(generation, window)];
                let ReplicaRecord { branch, chunk, incarnation, .. } = replica.record;
                let version = markers.version;
                let bits = markers.bits;
                Slot::Zeroes(ZeroWindow { branch, chunk, incarnation, generation, window, version, bits })
            }
            Owner::Window(owner, window) => {
                let state = &self.branches[owner.index()];
                let branch = state.record.branch;
                let index = state.record.retention.index;
                let retained = in_window(&state.retained, window);
                Slot::Retention(RetentionWindow { branch, window, index, retained })
            }
        }
    }

    /// Returns the content of a slot that a checkpoint stores, which is the applied content.
    ///
    /// A branch's watermarks are the exception and are written as they are now. They only rise, and a
    /// watermark from a session is true whether or not this drive has flushed it.
    pub fn stored(&self, slot: SlotIndex) -> [u8; RECORD_SLOT] {
        let mut image = self.stored.get(&slot).map_or([0; RECORD_SLOT], |image| **image);
        if let Some(Owner::Branch(owner)) = self.owners.get(slot.index()) {
            Slot::raise_watermarks(&mut image, &self.branches[owner.index()].record);
        }
        image
    }

    /// Returns the total number of slots.
    pub fn slots(&self) -> u32 {
        u32::try_from(self.owners.len()).expect("the slot count fits in 32 bits")
    }

    /// Removes branches without replicas, which a crash in the middle of a creation or deletion can leave
    /// behind.
    fn remove_empty_branches(&mut self) {
        let empty: Vec<BranchIndex> = self
            .by_branch
            .values()
            .copied()
            .filter(|index| self.branches[index.index()].replicas.is_empty())
            .collect();
        for index in empty {
            let branch = self.branches.remove(index.index());
            self.by_branch.remove(&branch.record.branch);
            for slot in branch.windows.into_values().chain([branch.slot]) {
                self.owners[slot.index()] = Owner::Free;
            }
        }
    }

    /// Asserts that each branch has exactly the retention windows that it needs, each in its own slot.
    pub fn check_windows(&self) {
        for (index, branch) in &self.branches {
            let needed: BTreeSet<u32> = windows_of(&branch.retained);
            assert!(
                branch.windows.keys().eq(needed.iter()),
                "the windows do not match the retained generations"
            );
            for (window, slot) in &branch.windows {
                let index = BranchIndex::new(index);
                assert_eq!(
                    self.owners[slot.index()],
                    Owner::Window(index, *window),
                    "a window's slot has another owner"
                );
            }
        }
    }

    /// Asserts that each window of zero markers is non-empty and in its own slot.
    pub fn check_markers(&self) {
        for (_, replica) in self.by_chunk.iter() {
            for ((generation, window), markers) in &self.replica(*replica).markers {
                assert!(markers.bits != ZeroBits::default(), "an empty marker window has a slot");
                let owner = Owner::Markers(*replica, *generation, *window);
                assert_eq!(self.owners[markers.slot.index()], owner, "a window's slot has another owner");
            }
        }
    }

    /// Restores a window of zero markers, unless its replica is missing, or it is empty or a
    /// duplicate. Returns the replica that has received it.
    fn insert_markers(&mut self, stored: &ZeroWindow, slot: SlotIndex) -> Option<ReplicaIndex> {
        let index = self.replica_index(stored.branch, stored.chunk)?;
        let replica = self.replica_mut(index);
        let key = (stored.generation, stored.window);
        if replica.record.incarnation != stored.incarnation
            || replica.markers.contains_key(&key)
            || stored.bits == ZeroBits::default()
        {
            return None;
        }
        replica.markers.insert(key, MarkerWindow { slot, bits: stored.bits, version: stored.version });
        self.owners[slot.index()] = Owner::Markers(index, stored.generation, stored.window);
        Some(index)
    }

    /// Restores a retention window, unless its branch is missing, or it is empty or a duplicate.
    fn insert_window(&mut self, stored: &RetentionWindow, slot: SlotIndex) {
        let Some(branch) = self.branch_index(stored.branch) else { return };
        let state = &mut self.branches[branch.index()];
        if state.windows.contains_key(&stored.window) || stored.retained.is_empty() {
            return;
        }
        state.windows.insert(stored.window, slot);
        for generation in stored.retained.iter() {
            state.retained.insert(generation);
        }
        self.owners[slot.index()] = Owner::Window(branch, stored.window);
    }
}

/// Rebuilds the records of a drive from its replayed slots, in steps. It empties the slots whose branch or
/// replica is missing, which a crash in the middle of a deletion can leave behind.
#[derive(Default)]
pub(crate) struct Restore {
    unread: BTreeMap<SlotIndex, Slot>,
    /// Two replicas of one chunk should be impossible. If it happens, the newer incarnation comes first, and
    /// wins.
    replicas: BTreeMap<(Reverse<Incarnation>, SlotIndex), ReplicaRecord>,
    windows: BTreeMap<SlotIndex, RetentionWindow>,
    markers: BTreeMap<SlotIndex, ZeroWindow>,
    /// The free list is complete from this slot on. `None` until all records are restored.
    swept_from: Option<SlotIndex>,
    /// The replicas that have been restored.
    pub restored_replicas: BTreeMap<(BranchId, ChunkIndex), ReplicaIndex>,
    /// The replica, generation and number of each window of zero markers that has been restored.
    pub restored_markers: BTreeSet<(ReplicaIndex, Generation, u32)>,
}

impl Restore {
    /// Also returns the empty records of a drive with `count` slots, which the steps fill.
    pub fn new(unread: BTreeMap<SlotIndex, Slot>, count: u32) -> (Restore, Records) {
        let mut records = Records::default();
        records.grow(count);
        (Restore { unread, ..Restore::default() }, records)
    }

    /// Handles about `effort` slots or retained generations. Returns true once the records are complete.
    pub fn step(&mut self, records: &mut Records, effort: usize) -> bool {
        let mut work = 0;
        while work < effort as u64 {
            work += 1;
            // A record refers only to records of the kinds before it.
            if let Some((index, slot)) = self.unread.pop_first() {
                if let Slot::Retention(window) = &slot {
                    work += window.retained.count();
                }
                self.read(records, index, slot);
            } else if let Some(((_, index), replica)) = self.replicas.pop_first() {
                // A replica whose branch is missing was being deleted. The sweep empties its slot.
                let known = records.by_branch.contains_key(&replica.branch);
                let key = (replica.branch, replica.chunk);
                if known && !records.by_chunk.contains_key(&key) {
                    self.restored_replicas.insert(key, records.insert_replica(replica, index));
                }
            } else if let Some((index, window)) = self.windows.pop_first() {
                work += window.retained.count();
                records.insert_window(&window, index);
            } else if let Some((index, window)) = self.markers.pop_first() {
                if let Some(replica) = records.insert_markers(&window, index) {
                    self.restored_markers.insert((replica, window.generation, window.window));
                }
            } else if self.sweep(records) {
                return true;
            }
        }
        false
    }

    /// Extends the free list down to the next stored slot, and empties that slot if it has no owner. Returns
    /// true once the list is complete.
    fn sweep(&mut self, records: &mut Records) -> bool {
        if self.swept_from.is_none() {
            records.remove_empty_branches();
            records.free.clear();
        }

        let end = self.swept_from.unwrap_or(SlotIndex(records.slots()));
        let stored = records.stored.range(..end).next_back().map(|(slot, _)| *slot);
        let first_empty = stored.map_or(0, |slot| slot.0 + 1);
        records.free.extend((first_empty..end.0).rev().map(SlotIndex));

        let Some(slot) = stored else { return true };
        Unit::Item.count(1);
        if records.owners[slot.index()] == Owner::Free {
            records.stored.remove(&slot);
            records.mark_dirty(slot);
            records.free.push(slot);
        }
        self.swept_from = Some(slot);
        false
    }

    /// Restores a branch at once, and sets any other record aside until its branch or replica is known.
    fn read(&mut self, records: &mut Records, index: SlotIndex, slot: Slot) {
        if slot != Slot::Empty {
            records.stored.insert(index, Box::new(slot.encode()));
        }
        match slot {
            Slot::Empty => {}
            Slot::Branch(branch) if records.by_branch.contains_key(&branch.branch) => {}
            Slot::Branch(branch) => records.insert_branch(branch, index),
            Slot::Replica(replica) => {
                self.replicas.insert((Reverse(replica.incarnation), index), replica);
            }
            Slot::Retention(window) => {
                self.windows.insert(index, window);
            }
            Slot::Zeroes(window) => {
                self.markers.insert(index, window);
            }
        }
    }
}
