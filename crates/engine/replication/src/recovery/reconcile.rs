//! Reconciliation: makes the in-sync replicas identical where the previous session may have left them
//! different (`docs/internals/consistency.md#session-recovery`). This module picks the data that survives a
//! crash or a power failure, and overwrites the other versions.
//!
//! A new session runs it once, after every in-sync drive has responded to the [fence](super::fence) with a
//! report of its recent writes, and before the guest is served.
//!
//! # Terms
//!
//! - An *extent* is 64 KiB of a chunk, and a *version* numbers the writes of a volume in order.
//! - All replicas have acknowledged the writes up to the *committed watermark*, and have flushed those up to
//!   the *durable watermark*. Each drive stores the last watermarks that it received.
//! - A replica is *in doubt* if its drive may have lost unflushed writes, as in a power loss. Otherwise it is
//!   *sound*.
//! - A replica is *uncompared* from an unclean mount until it has been compared with its peers.
//! - A *generation* holds the writes between two snapshots. It is *sealed* once it can no longer change.
//!
//! # Choosing the data
//!
//! The replicas can differ in the extents that one of them reports above the committed watermark, or above
//! the durable one if any replica is in doubt. We read each such extent from one replica after another, and
//! write it to all of them under a new version. Every block comes from the first replica that has it. Sound
//! replicas are read before those in doubt, and within each group the highest version comes first.
//!
//! A drive that ignores flushes can come back with old data. Suppose replica A has flushed up to version 90,
//! and the uncompared replica B has an older watermark and only version 70 in some extent. B may have lost
//! the later writes, so we do not copy that extent from B. We use B only for blocks that are corrupt on the
//! others.
//!
//! We treat an *unpromoted* replica in the same way: one that lost power before it had recorded the end of
//! its resync. If only that replica has a write, we roll the write back.
//!
//! # Unreadable blocks
//!
//! Suppose a block is bad on A, which kept power, and readable on B, which is in doubt. B may have lost the
//! last write to that block, which the guest saw acknowledged, so we do not copy from B. B is dropped and
//! resynced instead.
//!
//! If two replicas have different versions of a block and neither can be read, they would differ once the
//! read error has passed, so one of them is dropped too. A drop needs a sound replica that stays. Without
//! one, we wait for the block for [`UNREADABLE_WAIT`], and then leave it to the [comparison](super::compare).
//!
//! # Generations
//!
//! An extent is rewritten in its own generation, or the replicas would differ in a snapshot. Generations are
//! finished from the oldest to the newest, because a read of one shows the older ones through its gaps.
//! Sealed generations are already identical. A generation whose seal was aborted cannot be read by itself, so
//! its extents are rewritten in the next generation, as seen from there.

use super::fence::Recovery;
use crate::context::{Context, Phase, TICK};
use crate::event::Notice;
use crate::index::{DriveIx, Slot, SlotSet, Table};
use crate::io::parts::ReadData;
use crate::io::window::{NewWrite, WriteWindow};
use crate::membership::chunk::Replica;
use crate::rpc::{ExtentKey, Purpose};
use proto::bugs::Bug;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::{BlockState, ReportedRun, Request, View};
use proto::work::Unit;
use proto::{BlockRange, ChunkIndex, Generation, PageBuf, Payload, Span, Time, Version, Watermarks};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The most reported extents that one step examines.
const EXAMINED_PER_STEP: usize = 2048;
/// The most extents that are read at once.
const MAX_READING: usize = 32;
/// A replica is given up once this many of its responses for one extent were malformed or damaged in transit.
const MAX_INVALID: u8 = 3;
/// How long replicas that are all in doubt may fail to read a block in which they differ. The guest waits
/// meanwhile.
const UNREADABLE_WAIT: Span = Span::secs(60);
const BLOCKS: usize = BLOCKS_PER_EXTENT as usize;

#[derive(Clone, Debug)]
enum Content {
    Zero,
    Data(Payload),
}

/// The findings for one block, from the replicas that have been read so far.
#[derive(Clone, Debug, Default)]
struct Block {
    /// The intact content in the generation being rewritten.
    content: Option<Content>,
    /// The older content on a replica that provably never received the write.
    older: Option<Content>,
    /// A replica has the block in this generation, but it is corrupt there.
    bad: bool,
    /// A replica that is not in doubt has the bad block, so its write may have been acknowledged.
    bad_on_sound: bool,
    /// The first replica that has the bad block, with the generation and version of its extent.
    first_bad: Option<(Slot, (Generation, Version))>,
    /// The replica to drop if nothing can be written over the bad block, because it may differ from the
    /// others.
    diverged: Option<Slot>,
    /// The number of replicas that do not have the block in this generation.
    absent: u8,
    /// The number of replicas that have data for it in this generation, but may be outdated.
    outdated: u8,
    /// A replica without a record of its promotion has the block in this generation.
    on_unpromoted: bool,
}

/// How far the response of one replica can be trusted.
#[derive(Clone, Copy)]
struct Source {
    slot: Slot,
    /// The replica is not in doubt, so it has every acknowledged write.
    is_sound: bool,
    /// A write that this replica lacks may be undone.
    proves_absence: bool,
    /// The replica may have lost flushed writes to the extent, so it only replaces bad blocks.
    may_be_outdated: bool,
    is_unpromoted: bool,
}

/// One block of a replica's response.
struct Found {
    state: BlockState,
    /// `None` if the block is bad, or if a clone would read it from its parent.
    content: Option<Content>,
    /// The generation and the version of the extent that holds the block.
    age: (Generation, Version),
    /// The block was written in the generation that is being rewritten.
    in_this_generation: bool,
}

impl Block {
    /// Adds one replica's copy. Replicas are read from the best to the worst, so the first content that is
    /// found stays.
    fn record(&mut self, source: Source, found: Found) {
        if !found.in_this_generation {
            self.absent += 1;
        }

        if let Some((holder, bad_age)) = self.first_bad
            && found.age != bad_age
        {
            // A replica that kept power has all acknowledged writes, so the other one can go.
            self.diverged.get_or_insert(if source.is_sound { holder } else { source.slot });
        }

        // Data from an outdated replica would replace flushed writes. It is counted, but not used.
        if source.may_be_outdated && !self.bad {
            self.outdated += u8::from(found.in_this_generation && found.state == BlockState::Data);
            self.on_unpromoted |= source.is_unpromoted && found.in_this_generation;
            return;
        }

        // The replica has no write to the block in this generation. Its content can undo the write of another
        // replica.
        if !found.in_this_generation {
            if source.proves_absence && self.older.is_none() {
                self.older = found.content;
            }
            return;
        }

        if found.state == BlockState::Bad {
            self.bad = true;
            self.bad_on_sound |= source.is_sound;
            self.first_bad.get_or_insert((source.slot, found.age));
            // The replicas that kept power were read first, and had no such write.
            if !source.proves_absence {
                self.diverged.get_or_insert(source.slot);
            }
        }
        if self.content.is_none() {
            self.content = found.content;
        }
    }

    /// Returns what is written to all replicas, or `None` if the block is left as it is.
    fn into_content(self) -> Option<Content> {
        if self.content.is_some() {
            return self.content;
        }

        // An unacknowledged write with no intact copy is undone. Otherwise the replicas would differ forever.
        // A copy on an unpromoted replica does not count, because it may be data from before the resync.
        if self.bad || self.on_unpromoted {
            return self.older;
        }

        // A flushed discard leaves no trace on the replicas that have it. The rewrite gives the whole extent
        // a new version, so the next session would take the discarded data of an outdated replica for a
        // recent write.
        let outdated_are_outnumbered = self.outdated > 0 && self.outdated <= self.absent;
        if outdated_are_outnumbered && matches!(self.older, Some(Content::Zero)) {
            return self.older;
        }
        None
    }

    /// Whether the block may hold an acknowledged write that no replica read so far could supply.
    fn hides_acknowledged_write(&self) -> bool {
        self.bad_on_sound && self.content.is_none() && self.older.is_none()
    }

    /// Returns the replica that may differ from the others, if there is nothing to write over the block.
    fn diverged_replica(&self) -> Option<Slot> {
        if self.content.is_some() || self.older.is_some() { None } else { self.diverged }
    }

    /// Whether only an unpromoted replica has the block, and no write can undo that. In a clone, for example,
    /// no write makes a block read from the parent again.
    fn cannot_be_undone(&self) -> bool {
        self.on_unpromoted && self.content.is_none() && self.older.is_none()
    }
}

/// How an extent goes on after a replica's response.
enum Next {
    /// Read the next replica, or rewrite the extent.
    Continue,
    /// Discard the findings, and read the first replica again after a pause.
    StartAgain,
}

/// An extent that is being read from one replica after another.
#[derive(Clone, Debug, Default)]
struct Reading {
    tried: SlotSet,
    /// The invalid responses of the replica that is being read.
    invalid: u8,
    blocks: [Block; BLOCKS],
}

/// The progress of one reconciliation. A restart of recovery replaces it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reconciler {
    /// The reported runs that are not in `versions` yet.
    unexamined: Vec<(DriveIx, Vec<ReportedRun>)>,
    /// The position in `versions` of the search for disputed extents, or `None` if no drive is uncompared.
    disputes_from: Option<Bound<(ExtentKey, Slot)>>,
    /// The drives that were uncompared at the start. A handshake between two steps must not hide a dispute.
    uncompared: Table<DriveIx, bool>,
    /// All replicas have the writes up to this version.
    identical_up_to: Version,
    /// The extents to rewrite, oldest generation first.
    queued: BTreeSet<ExtentKey>,
    reading: BTreeMap<ExtentKey, Reading>,
    /// The newest version that each replica reported for an extent. A hash map would grow in one long step.
    versions: BTreeMap<(ExtentKey, Slot), Version>,
    /// The durable watermark that each drive reported. The drive has all writes up to it.
    durable: Table<DriveIx, Version>,
    /// For each drive in doubt, the chunks whose replicas it has no promotion for. Its watermark does not
    /// cover them.
    unpromoted: Table<DriveIx, BTreeSet<ChunkIndex>>,
    /// No extent is started before this time, because a replica was unreachable or refused a read.
    paused_until: Time,
    /// When the wait of [`UNREADABLE_WAIT`] began. All extents share it.
    unreadable_since: Option<Time>,
    rewritten: u64,
    /// The newest sealed generation.
    sealed: Generation,
    /// The oldest generation that is rewritten. It also receives the extents of unsealed older generations.
    oldest: Generation,
    /// The generation `oldest` is being sealed.
    sealing: bool,
    /// The branch is a clone that reads absent blocks from its parents.
    has_parents: bool,
    /// The generation in progress.
    current: Generation,
}

impl Reconciler {
    /// Takes the reports of all required drives, and enters [`Phase::Reconciling`].
    pub fn begin(cx: &mut Context, recovery: &mut Recovery, has_parents: bool) -> Reconciler {
        let drives: Vec<DriveIx> = cx.members.required_drives().collect();
        debug_assert!(
            drives.iter().all(|&drive| recovery.report(drive).is_some()),
            "the writes on a drive without a report would never be reconciled"
        );

        // A committed watermark is a statement about all replicas, so the highest one holds. But a drive in
        // doubt may have lost writes that it had acknowledged, and then only the flushed ones are certain.
        let reported =
            || drives.iter().filter_map(|&drive| recovery.report(drive)).map(|report| report.watermarks);
        let committed = reported().map(|watermarks| watermarks.committed).max().unwrap_or(Version::ZERO);
        let durable = reported().map(|watermarks| watermarks.durable).min().unwrap_or(Version::ZERO);
        let identical_up_to =
            if drives.iter().any(|&drive| cx.peers[drive].in_doubt) { durable } else { committed };
        cx.raise_watermarks(Watermarks { committed, durable });

        let sealed = Generation(cx.attached.views.first_unsealed().0 - 1);
        let oldest = cx.expected_generation();
        let sealing = cx.attached.views.sealing.is_some();
        let mut reconciler =
            Reconciler { identical_up_to, sealed, oldest, sealing, has_parents, ..Reconciler::default() };

        // A clean detach leaves nothing to reconcile, unless a drive has lost writes since.
        let any_uncompared = drives.iter().any(|&drive| cx.peers[drive].uncompared);
        if !cx.attached.clean || any_uncompared {
            for drive in drives {
                reconciler.take_report(cx, recovery, drive);
            }
        }
        if any_uncompared {
            reconciler.disputes_from = Some(Bound::Unbounded);
        }

        cx.enter(Phase::Reconciling);
        reconciler
    }

    fn take_report(&mut self, cx: &Context, recovery: &mut Recovery, drive: DriveIx) {
        self.durable[drive] =
            recovery.report(drive).map_or(Version::ZERO, |report| report.watermarks.durable);
        self.uncompared[drive] = cx.peers[drive].uncompared;
        // A drive that is not in doubt has lost nothing, and may be the only one with an acknowledged write.
        if cx.peers[drive].in_doubt {
            self.unpromoted[drive] = recovery.take_unpromoted(drive);
        }
        self.unexamined.push((drive, recovery.take_runs(drive)));
    }

    /// Records the versions in the reports, and queues the extents with recent writes. Returns false if this
    /// needs another step.
    ///
    /// The replicas can change between two steps without harm. An outdated report restarts the whole
    /// recovery, and no replica becomes required during it. A dropped replica is never read, and the others
    /// report their own differences.
    fn examine_reports(&mut self, cx: &mut Context) -> bool {
        while let Some((drive, runs)) = self.unexamined.last_mut() {
            let drive = *drive;
            let Some(&run) = runs.last() else {
                self.unexamined.pop();
                continue;
            };
            if !cx.steps.take_one_of(cx.now, EXAMINED_PER_STEP) {
                return false;
            }
            Unit::Item.count(1);
            runs.pop();

            // A seal has drained and flushed its generation on all replicas.
            if run.generation <= self.sealed {
                continue;
            }
            // One run can cover a whole chunk, so it is divided too.
            if run.count > 1 {
                runs.push(ReportedRun { first: run.first + 1, count: run.count - 1, ..run });
            }
            self.examine_first_extent(cx, drive, run);
        }
        true
    }

    /// Queues the [disputed](Self::is_disputed) extents. Returns false if this needs another step.
    fn queue_disputed(&mut self, cx: &mut Context) -> bool {
        debug_assert!(self.unexamined.is_empty(), "a dispute would be judged without some of the versions");

        while let Some(from) = self.disputes_from
            && let Some((&(key, slot), _)) = self.versions.range((from, Bound::Unbounded)).next()
        {
            if !cx.steps.take_one_of(cx.now, EXAMINED_PER_STEP) {
                return false;
            }
            Unit::Item.count(1);
            if self.is_disputed(cx, key) {
                self.queued.insert(key);
            }
            self.disputes_from = Some(Bound::Excluded((key, slot)));
        }
        true
    }

    /// Records the version of the run's first extent, and queues that extent if the replicas may differ in
    /// it.
    fn examine_first_extent(&mut self, cx: &Context, drive: DriveIx, run: ReportedRun) {
        // A drive also reports its stale and leftover replicas, which must not become sources.
        let Some(chunk) = cx.members.get(run.chunk) else { return };
        let Some(slot) = chunk.slot_of(drive) else { return };
        if !chunk.required.contains(slot) {
            return;
        }

        let mut generation = run.generation.max(self.oldest);
        if Bug::ReconcileIntoNew.fires_if(|| generation != cx.generation) {
            generation = cx.generation;
        }

        // Versions below the watermark are kept too. They rank this replica if another one queues the extent.
        let key = ExtentKey { generation, chunk: run.chunk, extent: run.first };
        let newest = self.versions.entry((key, slot)).or_default();
        *newest = run.version.max(*newest);
        if run.version > self.identical_up_to && !cx.attached.clean {
            self.queued.insert(key);
        }
    }

    /// Frees the versions after the last rewrite. Returns false if this needs another step.
    fn free_versions(&mut self, cx: &mut Context) -> bool {
        while !self.versions.is_empty() && cx.steps.take(cx.now, 1) {
            Unit::Item.count(1);
            self.versions.pop_last();
        }
        self.versions.is_empty()
    }

    fn reported_version(&self, key: ExtentKey, slot: Slot) -> Version {
        self.versions.get(&(key, slot)).copied().unwrap_or(Version::ZERO)
    }

    /// The required replicas of the chunk that may have lost the data of their resync. If that is true of
    /// all, none is worse than another, and the set is empty.
    fn unpromoted(&self, cx: &Context, chunk: ChunkIndex) -> SlotSet {
        let members = &cx.members[chunk];
        let found =
            members.select(members.required, |replica| self.unpromoted[replica.drive].contains(&chunk));
        if found == members.required { SlotSet::EMPTY } else { found }
    }

    /// The highest durable watermark that covers one of the chunk's replicas. All of those report the extents
    /// above it.
    fn highest_durable(&self, cx: &Context, chunk: ChunkIndex) -> Version {
        let members = &cx.members[chunk];
        let covered = members.replicas(members.required - self.unpromoted(cx, chunk));
        covered.map(|replica| self.durable[replica.drive]).max().unwrap_or_default()
    }

    /// Whether replicas that are all uncompared report different versions of a recent write. No watermark
    /// would show the comparison which of them is right.
    fn is_disputed(&self, cx: &Context, key: ExtentKey) -> bool {
        let chunk = &cx.members[key.chunk];
        let versions = || chunk.required.iter().map(|slot| self.reported_version(key, slot));
        chunk.replicas(chunk.required).all(|replica| self.uncompared[replica.drive])
            && versions().max() > Some(self.highest_durable(cx, key.chunk))
            && versions().max() != versions().min()
    }

    /// Whether the replica may have lost flushed writes to the extent, and has none that the others lack.
    fn may_be_outdated(&self, cx: &Context, key: ExtentKey, slot: Slot) -> bool {
        if self.unpromoted(cx, key.chunk).contains(slot) {
            return true;
        }

        // A watermark or a write that is as new as the flushed ones of the others shows that the drive has
        // kept up.
        let replica = &cx.members[key.chunk][slot];
        let durable = self.highest_durable(cx, key.chunk);
        cx.peers.is_uncompared(replica)
            && self.durable[replica.drive] < durable
            && self.reported_version(key, slot) <= durable
    }

    /// The number of extents rewritten.
    pub fn rewritten(&self) -> u64 {
        self.rewritten
    }

    /// Whether a seal was in progress. Its generation must then be flushed even if nothing was rewritten,
    /// because the previous session may not have done so.
    pub fn is_sealing(&self) -> bool {
        self.sealing
    }

    /// Starts more extents. Returns true once all have been rewritten and acknowledged.
    pub fn advance(&mut self, cx: &mut Context, window: &mut WriteWindow) -> bool {
        if cx.now < self.paused_until {
            return false;
        }
        // Nothing is read before all reports are examined. The rest could name the best replica of an extent,
        // or an older generation.
        if !self.examine_reports(cx) || !self.queue_disputed(cx) {
            return false;
        }

        // A view shows the older generations through its gaps, so their rewrites must have arrived everywhere
        // first.
        if self.reading.is_empty() && window.is_drained() {
            self.current = self.queued.first().map(|key| key.generation).unwrap_or_default();
        }

        let first = ExtentKey { generation: self.current, chunk: ChunkIndex(0), extent: 0 };
        let next =
            self.queued.range(first..).take_while(|key| key.generation == self.current).take(MAX_READING);
        for key in next.copied().collect::<Vec<_>>() {
            // Rewrites keep their payloads, so reading must not run ahead of a slow replica. One extent can
            // take as many writes as it has blocks.
            if self.reading.len() >= MAX_READING || window.len() >= MAX_READING * BLOCKS {
                break;
            }
            self.queued.remove(&key);
            self.read_next(cx, window, key, Reading::default());
        }

        let all_rewritten = self.queued.is_empty() && self.reading.is_empty() && window.is_drained();
        if !all_rewritten {
            return false;
        }
        self.free_versions(cx)
    }

    /// Reads the extent from the next replica, or rewrites it if all blocks are found or no replica is left.
    fn read_next(&mut self, cx: &mut Context, window: &mut WriteWindow, key: ExtentKey, reading: Reading) {
        assert!(key.generation == self.current, "generations would be rewritten out of order");

        // The best replica may lack blocks that another one has, because each may have missed different
        // writes.
        let has_gaps = reading.blocks.iter().any(|block| block.content.is_none());
        let source = match self.best_untried(cx, key, reading.tried) {
            Some(source) if has_gaps => source,
            _ => {
                self.rewritten += 1;
                rewrite(cx, window, key, reading);
                return;
            }
        };

        self.reading.insert(key, reading);
        // The next best replica is no substitute while this one is required, because it may have older data.
        if !cx.peers.is_reachable(source.drive) {
            self.requeue(cx.now, key);
            return;
        }

        let view = if key.generation >= cx.generation { View::Head } else { View::At(key.generation) };
        let request = Request::Read { view, range: key.range(), bypass_cache: false, source_process: None };
        cx.call_replica(key.chunk, source.slot, Purpose::Reconcile(key, source.slot), request);
    }

    /// Returns the required replica outside `tried` whose data for the extent takes precedence.
    fn best_untried(&self, cx: &Context, key: ExtentKey, tried: SlotSet) -> Option<Replica> {
        let chunk = &cx.members[key.chunk];
        let version = |slot| self.reported_version(key, slot);
        let candidates = || chunk.replicas(chunk.required - tried).copied();

        let versions = || candidates().map(|replica| version(replica.slot));
        if Bug::ReconcileLowest.fires_if(|| versions().min() != versions().max()) {
            return candidates().min_by_key(|replica| version(replica.slot));
        }

        candidates().max_by_key(|replica| {
            let current = !self.may_be_outdated(cx, key, replica.slot);
            // A sound replica has every acknowledged write. One in doubt may have a higher version and still
            // lack some.
            let sound = !cx.peers[replica.drive].in_doubt;
            // An interrupted rewrite leaves equal versions. Only the watermark then shows which drive is
            // behind.
            let compared = !cx.peers.is_uncompared(replica);
            (current, sound, version(replica.slot), compared, self.durable[replica.drive])
        })
    }

    /// Discards what has been read of an extent, and starts it again later.
    pub fn requeue(&mut self, now: Time, key: ExtentKey) {
        if self.reading.remove(&key).is_some() {
            self.queue_after_pause(now, key);
        }
    }

    /// Without the pause, replicas that respond synchronously would keep the session in an endless loop.
    fn queue_after_pause(&mut self, now: Time, key: ExtentKey) {
        self.queued.insert(key);
        self.paused_until = now + TICK;
    }

    /// Handles a replica's refusal to read an extent. A reachable replica is marked, so that it is dropped.
    pub fn read_refused(&mut self, cx: &mut Context, key: ExtentKey, slot: Slot) {
        // If the whole drive is unavailable, the failure detector deals with it.
        if cx.peers.is_reachable(cx.members[key.chunk][slot].drive) {
            cx.mark_deficient(key.chunk, slot);
        }
        self.requeue(cx.now, key);
    }

    /// Reads the extent from the same replica again, or gives that replica up.
    ///
    /// The next replica is no substitute, because it may lack an acknowledged write. This one must first
    /// leave the in-sync set, which is allowed only if a replica with all such writes stays.
    fn received_invalid(&mut self, cx: &mut Context, window: &mut WriteWindow, key: ExtentKey, slot: Slot) {
        let Some(mut reading) = self.reading.remove(&key) else { return };
        reading.invalid += 1;
        if reading.invalid < MAX_INVALID {
            self.read_next(cx, window, key, reading);
            return;
        }

        let replica = cx.members[key.chunk][slot];
        if !replica.deficient {
            cx.notice(Notice::InvalidResponses { chunk: key.chunk, drive: replica.location.drive });
        }
        self.reading.insert(key, reading);
        self.read_refused(cx, key, slot);
    }

    /// Handles one replica's data for an extent.
    pub fn received(
        &mut self,
        cx: &mut Context,
        window: &mut WriteWindow,
        recovery: &mut Recovery,
        key: ExtentKey,
        slot: Slot,
        data: &ReadData,
    ) {
        // The rewrite computes new checksums, which would make damaged data look intact everywhere. Even
        // local data is therefore verified.
        let skip_checksums = false;
        if !data.is_valid(cx.cluster, key.range(), skip_checksums) {
            self.received_invalid(cx, window, key, slot);
            return;
        }
        let Some(mut reading) = self.reading.remove(&key) else { return };
        reading.tried.insert(slot);
        reading.invalid = 0;

        // A write that a replica not in doubt lacks was never acknowledged. If all are in doubt, a write that
        // one of them lacks was never flushed. A replica in doubt beside sound ones proves nothing.
        let chunk = &cx.members[key.chunk];
        let in_doubt = |slot: Slot| cx.peers[chunk[slot].drive].in_doubt;
        let proves_absence = !in_doubt(slot) || chunk.required.iter().all(in_doubt);
        let is_sound = !in_doubt(slot);

        // This replica's version of the block could undo the write, and leaving the block alone could leave
        // the replicas different. The extent is read again until the drop is committed or the block is
        // readable.
        if !is_sound && reading.blocks.iter().any(Block::hides_acknowledged_write) {
            recovery.mark_unverifiable(key.chunk, chunk[slot].drive);
            cx.dirty = true;
            self.queue_after_pause(cx.now, key);
            return;
        }

        let may_be_outdated = self.may_be_outdated(cx, key, slot);
        let is_unpromoted = self.unpromoted(cx, key.chunk).contains(slot);
        let source = Source { slot, is_sound, proves_absence, may_be_outdated, is_unpromoted };
        self.record_blocks(key, &mut reading, source, data);

        // The replicas must not differ once the session serves, so this one is dropped and resynced instead.
        if reading.blocks.iter().any(Block::cannot_be_undone) {
            cx.dirty |= cx.members.mark_lost_durable(key.chunk, slot);
            self.queue_after_pause(cx.now, key);
            return;
        }

        match self.resolve_divergence(cx, recovery, key, &reading) {
            Next::StartAgain => self.queue_after_pause(cx.now, key),
            Next::Continue => {
                self.read_next(cx, window, key, reading);
                cx.dirty = true;
            }
        }
    }

    /// Adds each block of a valid response to the findings for its extent.
    fn record_blocks(&self, key: ExtentKey, reading: &mut Reading, source: Source, data: &ReadData) {
        let includes_older = key.generation == self.oldest || Bug::ReconcileIntoNew.is_enabled();
        let run_of_each_block = data.runs.iter().flat_map(|run| (0..run.count).map(move |_| run));
        let mut payloads = (0..data.payload.blocks()).map(|index| data.payload.slice(index, 1));

        for (block, run) in reading.blocks.iter_mut().zip(run_of_each_block) {
            let content = match run.state {
                BlockState::Data => payloads.next().map(Content::Data),
                // An absent block reads as zeroes, unless a parent may have data for it.
                BlockState::Absent if self.has_parents => None,
                BlockState::Absent | BlockState::Zero => Some(Content::Zero),
                BlockState::Bad => None,
            };
            let in_this_generation =
                if includes_older { run.generation > self.sealed } else { run.generation == key.generation };
            let age = (run.generation, run.version);
            block.record(source, Found { state: run.state, content, age, in_this_generation });
        }
    }

    /// Deals with a block in which the replicas may differ, and for which none of them has supplied any
    /// content. Left alone, it would read differently from them as soon as it is readable again.
    fn resolve_divergence(
        &mut self,
        cx: &mut Context,
        recovery: &mut Recovery,
        key: ExtentKey,
        reading: &Reading,
    ) -> Next {
        // A replica that has not been read may still supply the block.
        let chunk = &cx.members[key.chunk];
        if !reading.tried.is_superset(chunk.required) {
            return Next::Continue;
        }
        let Some(diverged) = reading.blocks.iter().find_map(Block::diverged_replica) else {
            return Next::Continue;
        };

        let has_sound = chunk.replicas(chunk.required).any(|replica| !cx.peers[replica.drive].in_doubt);
        if has_sound {
            if chunk.required.contains(diverged) {
                recovery.mark_unverifiable(key.chunk, chunk[diverged].drive);
                cx.dirty = true;
            }
            return Next::StartAgain;
        }

        // A replica in doubt cannot justify the drop of another, so only a successful read can help.
        let since = *self.unreadable_since.get_or_insert(cx.now);
        if cx.now.since(since) < UNREADABLE_WAIT { Next::StartAgain } else { Next::Continue }
    }
}

/// Writes the blocks that were found to all replicas, with one write per run of zeroes or of data.
fn rewrite(cx: &mut Context, window: &mut WriteWindow, key: ExtentKey, reading: Reading) {
    let blocks = reading.blocks.map(Block::into_content);
    let kind = |block: &Option<Content>| block.as_ref().map(std::mem::discriminant);
    let mut first = key.range().first;
    for run in blocks.chunk_by(|left, right| kind(left) == kind(right)) {
        let range = BlockRange::new(first, u32::try_from(run.len()).expect("an extent has 16 blocks"));
        first = range.end();

        let payload = match run[0] {
            None => continue,
            Some(Content::Zero) => None,
            Some(Content::Data(_)) => Some(concatenate(run)),
        };
        let write = NewWrite { chunk: key.chunk, range, generation: key.generation, payload };
        window.send(cx, None, write, SlotSet::EMPTY);
    }
}

/// Joins the payloads of single blocks.
fn concatenate(blocks: &[Option<Content>]) -> Payload {
    let mut buffer = PageBuf::zeroed(blocks.len());
    for (into, block) in buffer.bytes_mut().chunks_mut(BLOCK).zip(blocks) {
        if let Some(Content::Data(payload)) = block {
            into.copy_from_slice(payload.bytes());
        }
    }
    buffer.freeze()
}
