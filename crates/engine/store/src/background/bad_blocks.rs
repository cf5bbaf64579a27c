//! Tracks the corrupt blocks of this drive, and reports them for repair. The read path calls this module when
//! a block fails its checksum or cannot be read.
//!
//! A block is identified by its *layer*, the data of one generation in one 64 KiB extent. A *view* is a
//! snapshot or the live head of a *branch* (volume), and the branch's *session* is the process that writes it
//! and can reach the other replicas.
//!
//! Every read compares a block with a checksum that is stored apart from it, which detects flipped bits, lost
//! writes and misdirected writes alike. The store cannot repair a block itself. It reports the block to the
//! branch's session, which rewrites it from another replica. The report is sent immediately and repeated with
//! exponential backoff until the block is repaired, overwritten or freed, or until a read finds it intact.
//!
//! A *placeholder* is a block that was already bad on the source of a resync, so that only its checksum was
//! copied. It is reported and repaired like any other bad block, but it is not counted against this drive.
//! A placeholder that is *marked lost* has no data on any replica. It is tracked, so that metad shows the loss,
//! but it is not reported for repair.
//!
//! A repair never changes content: it is admitted only for a block that is known to be bad or whose replica
//! has untracked bad blocks, and only with data that matches the stored checksum. See
//! `docs/internals/consistency.md#corruption-and-repair`.

use crate::background::damage::Untracked;
use crate::context::{Context, Phase};
use crate::event::{Effect, Notice};
use crate::format::slot::ReplicaRecord;
use crate::ids::{LayerId, ReplicaIndex};
use crate::read::ResolvedBlock;
use crate::state::{BlockAddress, Disk};
use crate::table::TableEntry;
use proto::control::BadBlockCount;
use proto::message::{BadBlock, Reply, ReplyFrame, View};
use proto::record::Checksum;
use proto::{BranchId, Span, Time};
use std::collections::BTreeMap;

/// Maximum bad blocks tracked. Of any others, only the regions are kept, until a read or a scrub finds them
/// again.
const MAX_TRACKED: usize = 16_384;
/// The blocks that each branch may add beyond that limit. Lost blocks stay tracked, so one ruined volume
/// would otherwise keep the bad blocks of all others from being reported and repaired.
const RESERVED_PER_BRANCH: usize = 256;
/// The number of tracked blocks from which a fast scrub waits for repairs.
const BACKLOG: usize = MAX_TRACKED / 2;
/// The number of tracked blocks from which those that are marked lost count as beyond the limit (24 MiB). They can
/// total gigabytes, and must neither crowd out the blocks that can be repaired, nor make the scrub wait.
const MAX_TRACKED_MARKS: usize = BACKLOG / 4 * 3;
/// The time without a repair after which the scrub stops waiting, because the blocks may be lost.
const BACKLOG_TIMEOUT: Span = Span::secs(30);
/// The most blocks that one step reports. Each takes a lookup through the layers of its extent, so reporting all of them at
/// once would stall the guests of the thread.
const BLOCKS_PER_STEP: usize = 256;
/// The pause between two steps of a report.
const STEP_INTERVAL: Span = Span::millis(1);
/// The delay before a branch's report is first repeated. It doubles with each repetition.
const INITIAL_BACKOFF: Span = Span::secs(10);
const MAX_BACKOFF: Span = Span::secs(3600);
/// The delay before a block is reported again after its repair collided with a write to the same extent.
const REPAIR_RETRY_DELAY: Span = Span::millis(50);

/// The schedule for repeating the report about one branch.
#[derive(Clone, Copy)]
struct Reminder {
    due: Time,
    backoff: Span,
    /// True if a session has fenced since the last scheduled report, and so has received the list.
    session_seen: bool,
    /// The number of blocks that were tracked beyond [`MAX_TRACKED`] or [`MAX_TRACKED_MARKS`].
    excess: usize,
}

/// Reports bad blocks to sessions, and counts them.
#[derive(Default)]
pub(crate) struct BadBlockReporter {
    reminders: BTreeMap<BranchId, Reminder>,
    /// Blocks to report at `unreported_due`, independently of the reminders.
    unreported: Vec<BlockAddress>,
    unreported_due: Time,
    pub untracked: Untracked,
    found: u64,
    /// When a block was last repaired, or found while there was no backlog.
    progress_at: Time,
}

/// A block that is known to be bad.
#[derive(Clone, Copy)]
pub(crate) struct KnownBad {
    /// The checksum that its repair must have.
    pub checksum: Checksum,
    pub is_placeholder: bool,
}

impl KnownBad {
    fn is_marked_lost(self) -> bool {
        self.checksum == Checksum::LOST
    }
}

/// The state of a bad block's layer when its repair arrives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LayerState {
    AsReported,
    /// The layer has been written since the report, or is being written.
    Changed,
}

impl Disk {
    /// Returns a view that reads this block of a layer, preferring the head. If no volume uses
    /// the branch, its head does not count, because that content may differ between replicas.
    pub(crate) fn view_of(&self, layer: LayerId, block: u32) -> Option<View> {
        let entry = self.table.get(layer);
        let branch = self.records.branch_of(entry.replica);
        let head = branch.head_is_view().then_some(View::Head);
        let mut views = head.into_iter().chain(branch.retained.at_or_above(entry.generation).map(View::At));
        views.find(|view| self.lookup(entry.replica, entry.chunk_block(block), *view).layer == layer)
    }

    /// Returns true if a block of the layer is known to be bad.
    pub(crate) fn has_bad_block(&self, layer: LayerId) -> bool {
        self.bad_blocks.range((layer, 0)..=(layer, u32::MAX)).next().is_some()
    }

    /// Returns the replica that owns a layer, unless that replica has been deleted.
    pub(crate) fn live_owner(&self, layer: LayerId) -> Option<&ReplicaRecord> {
        let replica = self.table.get(layer).replica;
        self.records.is_live(replica).then(|| &self.records.replica(replica).record)
    }
}

impl BadBlockReporter {
    /// Returns the number of bad blocks found since the mount.
    pub fn found(&self) -> u64 {
        self.found
    }

    pub fn on_repaired(&mut self, now: Time) {
        self.progress_at = now;
    }

    /// Returns whether a fast scrub should wait for repairs. Blocks that it found beyond [`MAX_TRACKED`]
    /// would stay bad until the next pass.
    pub fn is_backlogged(&self, cx: &Context) -> bool {
        cx.disk().bad_blocks.len() >= BACKLOG && cx.now < self.progress_at + BACKLOG_TIMEOUT
    }

    /// Records a block that failed a read, unless it was overwritten or moved while the read was in flight.
    /// Returns true if the block is bad and was not being tracked.
    pub fn on_bad_read(&mut self, cx: &mut Context, block: u32, read: &ResolvedBlock) -> bool {
        let Some(current) = cx.disk().lookup_in(read.layer, block) else { return false };
        if !current.is_same_as(read) {
            return false;
        }

        let Some(checksum) = read.checksum else { return false };
        self.add(cx, read.layer, block, KnownBad { checksum, is_placeholder: read.is_placeholder() })
    }

    /// Forgets a bad block that has been read intact. Read errors can pass, and the block would stay listed
    /// as lost.
    pub fn on_intact_read(&self, cx: &mut Context, block: u32, read: &ResolvedBlock) {
        let disk = cx.disk_mut();
        let address = (read.layer, block);
        // The block may have been overwritten during the read, and its successor may be the one that is bad.
        if disk.bad_blocks.contains_key(&address)
            && disk.lookup_in(read.layer, block).is_some_and(|now| now.is_same_as(read))
        {
            disk.bad_blocks.remove(&address);
        }
    }

    /// Records a bad block and schedules its report. Returns false if it is already tracked, or its replica
    /// is deleted.
    pub fn add(&mut self, cx: &mut Context, layer: LayerId, block: u32, bad: KnownBad) -> bool {
        if cx.disk().bad_blocks.len() < BACKLOG {
            self.progress_at = cx.now;
        }

        let disk = cx.disk_mut();
        let Some(&ReplicaRecord { branch, chunk, .. }) = disk.live_owner(layer) else { return false };
        if let Some(known) = disk.bad_blocks.get_mut(&(layer, block)) {
            *known = bad;
            return false;
        }

        let limit = if bad.is_marked_lost() { MAX_TRACKED_MARKS } else { MAX_TRACKED };
        let is_full = disk.bad_blocks.len() >= limit;
        let excess = self.reminders.get(&branch).map_or(0, |reminder| reminder.excess) + usize::from(is_full);
        if excess > RESERVED_PER_BRANCH {
            self.untracked.add(disk, layer, block);
            return true;
        }

        disk.bad_blocks.insert((layer, block), bad);
        self.report_at((layer, block), cx.now);
        self.reminders.insert(
            branch,
            Reminder { due: cx.now + INITIAL_BACKOFF, backoff: INITIAL_BACKOFF, session_seen: false, excess },
        );
        if !bad.is_placeholder {
            self.found += 1;
            let block = cx.disk().table.get(layer).chunk_block(block);
            cx.notice(Notice::BadBlock { branch, chunk, block });
        }
        true
    }

    /// Returns true if the block is known to be bad, or its replica has untracked bad blocks, and `checksum`
    /// is the one that it should have.
    ///
    /// If the layer has changed, the repair could replace a newer write. It is then refused, and the block is
    /// reported again with the new version.
    pub fn accepts_repair(
        &mut self,
        cx: &Context,
        layer: LayerId,
        block: u32,
        checksum: Checksum,
        state: LayerState,
    ) -> bool {
        let tracked = cx.disk().bad_blocks.get(&(layer, block)).map(|known| known.checksum);
        let Some(expected) = tracked.or_else(|| self.untracked_checksum(cx.disk(), layer, block)) else {
            return false;
        };
        if state == LayerState::Changed {
            self.report_at((layer, block), cx.now + REPAIR_RETRY_DELAY);
            return false;
        }
        expected == checksum
    }

    /// Returns the checksum of a block that may be bad although it is not tracked.
    fn untracked_checksum(&self, disk: &Disk, layer: LayerId, block: u32) -> Option<Checksum> {
        let stored = disk.lookup_in(layer, block)?;
        let may_be_bad =
            stored.is_placeholder() || stored.is_stored() && self.untracked.has_region(disk, layer);
        if !may_be_bad {
            return None;
        }
        // The read that has found the block has also loaded the row of its home.
        stored.checksum.or_else(|| Some(Checksum(disk.rows.get(&disk.table, layer)?[block as usize])))
    }

    /// Reports a branch's bad blocks to the session that has just fenced it.
    pub fn on_fence(&mut self, cx: &mut Context, branch: BranchId) {
        if let Some(reminder) = self.reminders.get_mut(&branch) {
            reminder.session_seen = true;
            self.report_branch(cx, branch);
        }
    }

    /// Returns the number of bad blocks per branch, and whether a session is needed to repair them.
    pub fn damage(&self, disk: &Disk) -> Vec<BadBlockCount> {
        let mut counts: BTreeMap<BranchId, u32> = BTreeMap::new();
        for (&(layer, _), known) in disk.bad_blocks.iter().filter(|(_, known)| !known.is_marked_lost()) {
            let Some(owner) = disk.live_owner(layer) else { continue };
            // A branch that has only placeholders is listed too, because it needs a session for their repair.
            *counts.entry(owner.branch).or_default() += u32::from(!known.is_placeholder);
        }
        let needs_session =
            |branch| self.reminders.get(&branch).is_some_and(|reminder| !reminder.session_seen);
        counts
            .into_iter()
            .map(|(branch, blocks)| BadBlockCount { branch, blocks, needs_session: needs_session(branch) })
            .collect()
    }

    pub fn deadline(&self) -> Time {
        let unreported = if self.unreported.is_empty() { Time::NEVER } else { self.unreported_due };
        self.reminders.values().map(|reminder| reminder.due).fold(unreported, Time::min)
    }

    /// Sends the reports that are due.
    pub fn advance(&mut self, cx: &mut Context) {
        if cx.phase != Phase::Running || cx.now < self.deadline() {
            return;
        }

        if self.unreported_due <= cx.now {
            let mut blocks = std::mem::take(&mut self.unreported);
            blocks.retain(|address| cx.disk().bad_blocks.contains_key(address));
            self.report_in_steps(cx, &blocks);
        }

        let mut due = Vec::new();
        for (branch, reminder) in self.reminders.iter_mut().filter(|(_, reminder)| reminder.due <= cx.now) {
            let backoff = Span((reminder.backoff.0 * 2).min(MAX_BACKOFF.0));
            *reminder = Reminder { due: cx.now + backoff, backoff, session_seen: false, ..*reminder };
            due.push(*branch);
        }
        for branch in due {
            self.report_branch(cx, branch);
        }
    }

    fn report_at(&mut self, address: BlockAddress, due: Time) {
        self.unreported_due = if self.unreported.is_empty() { due } else { self.unreported_due.min(due) };
        self.unreported.push(address);
    }

    /// Reports all bad blocks of a branch, or cancels its reminder if none remain.
    fn report_branch(&mut self, cx: &mut Context, branch: BranchId) {
        let disk = cx.disk();
        let in_branch =
            |(layer, _): &BlockAddress| disk.live_owner(*layer).is_some_and(|owner| owner.branch == branch);
        let blocks: Vec<BlockAddress> = disk.bad_blocks.keys().copied().filter(in_branch).collect();
        if blocks.is_empty() {
            self.reminders.remove(&branch);
        }

        // The queue would otherwise grow with each session that fences while an earlier report is unfinished.
        if blocks.len() > BLOCKS_PER_STEP {
            self.unreported.retain(|address| blocks.binary_search(address).is_err());
        }
        self.report_in_steps(cx, &blocks);
    }

    /// Reports the first blocks now, and queues the others.
    fn report_in_steps(&mut self, cx: &mut Context, blocks: &[BlockAddress]) {
        let (first, others) = blocks.split_at(blocks.len().min(BLOCKS_PER_STEP));
        broadcast(cx, first);
        for address in others {
            self.report_at(*address, cx.now + STEP_INTERVAL);
        }
    }
}

/// Reports bad blocks in separate frames per replica. The frames go to every connection, because the store
/// does not track which one leads to the branch's session.
fn broadcast(cx: &mut Context, blocks: &[BlockAddress]) {
    let mut by_replica: BTreeMap<ReplicaIndex, Vec<BadBlock>> = BTreeMap::new();
    let disk = cx.disk_mut();
    for &(layer, block) in blocks {
        let entry @ TableEntry { replica, generation, .. } = disk.table.get(layer);
        if !disk.records.is_live(replica) {
            continue;
        }
        if let Some(view) = disk.view_of(layer, block) {
            // The session would read all other replicas in vain.
            if disk.bad_blocks.get(&(layer, block)).is_some_and(|known| known.is_marked_lost()) {
                continue;
            }
            let bad =
                BadBlock { block: entry.chunk_block(block), view, generation, version: disk.version(layer) };
            by_replica.entry(replica).or_default().push(bad);
        } else if generation < disk.records.branch_of(replica).record.retention.first_unsealed {
            // The block is sealed and no view references it, so it will never be read again.
            disk.bad_blocks.remove(&(layer, block));
        }
    }

    for (replica, blocks) in by_replica {
        let ReplicaRecord { branch, chunk, incarnation, .. } = cx.disk().records.replica(replica).record;
        let reply = Reply::BadBlocks { chunk, incarnation, blocks };
        cx.emit(Effect::Broadcast { frame: ReplyFrame { token: 0, branch, drive: cx.drive(), reply } });
    }
}
