//! Reconciliation: makes the in-sync replicas identical where the previous session may have left them
//! different (`docs/internals/consistency.md#session-recovery`).
//!
//! Those places are the extents that a replica reports above the committed watermark, or above the durable
//! one if any replica is in doubt. Each is read and then written to all replicas under a new version. Every
//! block comes from the first replica that has it: replicas not in doubt come first, and among those the
//! highest version.
//!
//! An uncompared replica may have lost flushed writes (see [`compare`](super::compare)). If it knows of
//! nothing in an extent as new as another replica's durable watermark, it only replaces bad blocks there. The same holds
//! for a replica in doubt whose drive has no record of its promotion. A write that only such a replica has is undone.
//!
//! A replica in doubt cannot replace a block that is bad on the replicas that kept power. It may have lost the last
//! write to that block, which the guest saw acknowledged. Such a replica is dropped, and its resync compares checksums.
//! If replicas have different versions of a block and none can be read, one side is dropped too. If all are in
//! doubt, none can witness that drop. Reconciliation then waits for the block, and finally leaves it to the comparison.
//!
//! An extent is rewritten in its own generation, and generations are finished from the oldest to the newest,
//! so that each rests on a settled base. Sealed generations are already identical. A generation whose seal
//! was aborted is no view of its own, so its extents are rewritten in the next generation, as seen from
//! there.

use super::fence::Recovery;
use crate::context::{Context, Phase, TICK};
use crate::event::Notice;
use crate::index::{DriveIx, Slot, SlotSet, Table};
use crate::io::parts::ReadData;
use crate::io::window::{NewWrite, WriteWindow};
use crate::rpc::{ExtentKey, Purpose};
use proto::bugs::Bug;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::{BlockState, ReportedRun, Request, View};
use proto::work::Unit;
use proto::{BlockRange, ChunkIndex, Generation, PageBuf, Payload, Span, Time, Version, Watermarks};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The most reported extents that one step examines.
const PLANNED_PER_STEP: usize = 2048;
/// The most extents that are read at once.
const MAX_READING: usize = 32;
/// A replica has failed once this many of its responses for one extent were malformed or damaged in transit.
const MAX_INVALID: u8 = 3;
/// How long replicas that are all in doubt may fail to read a block in which they differ. The guest waits meanwhile.
const UNREADABLE_WAIT: Span = Span::secs(60);
const BLOCKS: usize = BLOCKS_PER_EXTENT as usize;

#[derive(Clone, Debug)]
enum Content {
    Zero,
    Data(Payload),
}

/// The findings for one block.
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
    /// The replica to drop if nothing can be written over the bad block, because it may differ from the others.
    diverged: Option<Slot>,
    /// The number of replicas that do not have the block in this generation.
    absent: u8,
    /// The number of replicas that have data for it in this generation, but may be outdated.
    outdated: u8,
    /// A replica without a record of its promotion has the block in this generation.
    on_unpromoted: bool,
}

impl Block {
    /// Returns what is written to all replicas, if anything.
    fn into_content(self) -> Option<Content> {
        if self.content.is_some() {
            return self.content;
        }

        // A flushed discard leaves no trace on the replicas that have it. The rewrite gives the whole extent a new
        // version, so the next session would take the discarded data of an outdated replica for a recent write.
        let discard_lost =
            (1..=self.absent).contains(&self.outdated) && matches!(self.older, Some(Content::Zero));
        // An unacknowledged write with no intact copy is undone. Otherwise the replicas would differ forever.
        // A copy on an unpromoted replica does not count, because it may be data from before the resync.
        if self.bad || discard_lost || self.on_unpromoted { self.older } else { None }
    }

    /// Whether the block may hold an acknowledged write that no replica read so far could supply.
    fn hides_acknowledged_write(&self) -> bool {
        self.bad_on_sound && self.content.is_none() && self.older.is_none()
    }

    /// Returns the replica that may differ from the others, if there is nothing to write over the block.
    fn diverged_replica(&self) -> Option<Slot> {
        if self.content.is_some() || self.older.is_some() { None } else { self.diverged }
    }

    /// Whether only an unpromoted replica has the block, and no write can undo that. In a clone, for example, no write
    /// makes a block read from the parent again.
    fn cannot_be_undone(&self) -> bool {
        self.on_unpromoted && self.content.is_none() && self.older.is_none()
    }
}

/// An extent that is being read from one replica after another.
#[derive(Clone, Debug, Default)]
struct Reading {
    tried: SlotSet,
    /// The invalid responses of the replica that is being read.
    invalid: u8,
    blocks: [Block; BLOCKS],
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Reconciler {
    /// The reported runs that are not in `versions` yet.
    unplanned: Vec<(DriveIx, Vec<ReportedRun>)>,
    /// The position in `versions` of the search for disputed extents, or `None` if no drive is uncompared.
    disputes_from: Option<Bound<(ExtentKey, Slot)>>,
    /// The drives that were uncompared at the start. A handshake between two steps must not hide a dispute.
    uncompared: Table<DriveIx, bool>,
    /// All replicas have the writes up to this version.
    identical_up_to: Version,
    queued: BTreeSet<ExtentKey>,
    reading: BTreeMap<ExtentKey, Reading>,
    /// The newest version that each replica reported for an extent. A hash map would grow in one long step.
    versions: BTreeMap<(ExtentKey, Slot), Version>,
    /// The durable watermark that each drive reported. The drive has all writes up to it.
    durable: Table<DriveIx, Version>,
    /// For each drive in doubt, the chunks whose replicas it has no promotion for. Its watermark does not cover them.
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

        // A committed watermark is a statement about all replicas, so the highest one holds. But a drive in doubt
        // may have lost writes that it had acknowledged, and then only the flushed ones are certain.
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
        let mut plan =
            Reconciler { identical_up_to, sealed, oldest, sealing, has_parents, ..Reconciler::default() };

        // A clean detach leaves nothing to reconcile, unless a drive has lost writes since.
        let any_uncompared = drives.iter().any(|&drive| cx.peers[drive].uncompared);
        let to_examine = if cx.attached.clean && !any_uncompared { Vec::new() } else { drives };
        for drive in to_examine {
            plan.durable[drive] = recovery.report(drive).map_or(Version::ZERO, |r| r.watermarks.durable);
            plan.uncompared[drive] = cx.peers[drive].uncompared;
            // A drive that is not in doubt has lost nothing, and may be the only one with an acknowledged write.
            if cx.peers[drive].in_doubt {
                plan.unpromoted[drive] = recovery.take_unpromoted(drive);
            }
            plan.unplanned.push((drive, recovery.take_runs(drive)));
        }
        plan.disputes_from = any_uncompared.then_some(Bound::Unbounded);

        cx.enter(Phase::Reconciling);
        plan
    }

    /// Queues the extents to rewrite. Returns false if this needs another step.
    ///
    /// An outdated report discards the whole plan, and no replica becomes required during recovery. A replica that is
    /// dropped between two steps is never read, and the others report their own differences.
    fn advance_plan(&mut self, cx: &mut Context) -> bool {
        while let Some((drive, runs)) = self.unplanned.last_mut() {
            let drive = *drive;
            let Some(&run) = runs.last() else {
                self.unplanned.pop();
                continue;
            };
            if !cx.steps.take_one_of(cx.now, PLANNED_PER_STEP) {
                return false;
            }
            Unit::Item.count(1);
            runs.pop();
            if run.generation <= self.sealed {
                continue;
            }
            // One run can cover a whole chunk, so it is divided too.
            if run.count > 1 {
                runs.push(ReportedRun { first: run.first + 1, count: run.count - 1, ..run });
            }
            self.plan_first_extent(cx, drive, run);
        }

        while let Some(from) = self.disputes_from
            && let Some((&(key, slot), _)) = self.versions.range((from, Bound::Unbounded)).next()
        {
            if !cx.steps.take_one_of(cx.now, PLANNED_PER_STEP) {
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

    fn plan_first_extent(&mut self, cx: &Context, drive: DriveIx, run: ReportedRun) {
        // A drive also reports its stale and leftover replicas, which must not become sources.
        let Some(chunk) = cx.members.get(run.chunk) else { return };
        let Some(slot) = chunk.slot_of(drive).filter(|&s| chunk.required.contains(s)) else { return };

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

    /// The required replicas of the chunk that may have lost the data of their resync. If that is true of all, none
    /// is worse than another, and the set is empty.
    fn unpromoted(&self, cx: &Context, chunk: ChunkIndex) -> SlotSet {
        let members = &cx.members[chunk];
        let found =
            members.select(members.required, |replica| self.unpromoted[replica.drive].contains(&chunk));
        if found == members.required { SlotSet::EMPTY } else { found }
    }

    /// The highest durable watermark that covers one of the chunk's replicas. All of those report the extents above it.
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
        // An incomplete plan could lack the best replica of an extent, or an older generation.
        if cx.now < self.paused_until || !self.advance_plan(cx) {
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
            // Rewrites keep their payloads, so reading must not run ahead of a slow replica. One extent can take as
            // many writes as it has blocks.
            if self.reading.len() >= MAX_READING || window.len() >= MAX_READING * BLOCKS {
                break;
            }
            self.queued.remove(&key);
            self.read_next(cx, window, key, Reading::default());
        }

        self.queued.is_empty() && self.reading.is_empty() && window.is_drained() && self.free_versions(cx)
    }

    /// Reads the extent from the next replica, or rewrites it if all blocks are found or no replica is left.
    fn read_next(&mut self, cx: &mut Context, window: &mut WriteWindow, key: ExtentKey, reading: Reading) {
        assert!(key.generation == self.current, "generations would be rewritten out of order");

        let chunk = &cx.members[key.chunk];
        let version = |slot| self.reported_version(key, slot);
        let candidates = || chunk.replicas(chunk.required - reading.tried);
        let versions = || candidates().map(|replica| version(replica.slot));
        let source = if Bug::ReconcileLowest.fires_if(|| versions().min() != versions().max()) {
            candidates().min_by_key(|replica| version(replica.slot))
        } else {
            candidates().max_by_key(|replica| {
                let current = !self.may_be_outdated(cx, key, replica.slot);
                let sound = !cx.peers[replica.drive].in_doubt;
                // An interrupted rewrite leaves equal versions. Only the watermark then shows which drive is behind.
                let compared = !cx.peers.is_uncompared(replica);
                (current, sound, version(replica.slot), compared, self.durable[replica.drive])
            })
        };

        // The best replica may lack blocks that another one has, because each may have missed different writes.
        let has_gaps = reading.blocks.iter().any(|block| block.content.is_none());
        let source = match source {
            Some(&source) if has_gaps => source,
            _ => {
                self.rewritten += 1;
                return rewrite(cx, window, key, reading);
            }
        };

        self.reading.insert(key, reading);
        // The next best replica is no substitute while this one is required, because it may have older data.
        if !cx.peers.is_reachable(source.drive) {
            return self.requeue(cx.now, key);
        }
        let view = if key.generation >= cx.generation { View::Head } else { View::At(key.generation) };
        let request = Request::Read { view, range: key.range(), bypass_cache: false, source_process: None };
        cx.call_replica(key.chunk, source.slot, Purpose::Reconcile(key, source.slot), request);
    }

    /// Starts an extent again from its first replica, after a pause. Without the pause, replicas that respond
    /// synchronously would keep the session in an endless loop.
    pub fn requeue(&mut self, now: Time, key: ExtentKey) {
        if self.reading.remove(&key).is_some() {
            self.queued.insert(key);
            self.paused_until = now + TICK;
        }
    }

    pub fn read_refused(&mut self, cx: &mut Context, key: ExtentKey, slot: Slot) {
        // If the whole drive is unavailable, the failure detector deals with it.
        if cx.peers.is_reachable(cx.members[key.chunk][slot].drive) {
            cx.mark_deficient(key.chunk, slot);
        }
        self.requeue(cx.now, key);
    }

    /// Reads the extent from the same replica again, or gives that replica up.
    ///
    /// The next replica is no substitute, because it may lack an acknowledged write. This one must first leave the
    /// in-sync set, which takes a witness that has all such writes.
    fn received_invalid(&mut self, cx: &mut Context, window: &mut WriteWindow, key: ExtentKey, slot: Slot) {
        let Some(mut reading) = self.reading.remove(&key) else { return };
        reading.invalid += 1;
        if reading.invalid < MAX_INVALID {
            return self.read_next(cx, window, key, reading);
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
        // The rewrite computes new checksums, which would make damaged data look intact everywhere. Even local data
        // is therefore verified.
        if !data.is_valid(cx.cluster, key.range(), false) {
            return self.received_invalid(cx, window, key, slot);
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

        // This replica's version of the block could undo the write, and leaving the block alone could leave the
        // replicas different. The extent is read again until the drop is committed or the block is readable.
        if !is_sound && reading.blocks.iter().any(Block::hides_acknowledged_write) {
            recovery.mark_unverifiable(key.chunk, chunk[slot].drive);
            cx.dirty = true;
            self.reading.insert(key, reading);
            return self.requeue(cx.now, key);
        }

        let only_for_bad_blocks = self.may_be_outdated(cx, key, slot);
        let is_unpromoted = self.unpromoted(cx, key.chunk).contains(slot);

        let per_block = data.runs.iter().flat_map(|run| (0..run.count).map(move |_| run));
        let mut payloads = (0..data.payload.blocks()).map(|index| data.payload.slice(index, 1));
        for (block, run) in reading.blocks.iter_mut().zip(per_block) {
            let content = match run.state {
                BlockState::Data => payloads.next().map(Content::Data),
                BlockState::Zero => Some(Content::Zero),
                // An absent block reads as zeroes, unless a parent may have data for it.
                BlockState::Absent => (!self.has_parents).then_some(Content::Zero),
                BlockState::Bad => None,
            };

            let takes_older = key.generation == self.oldest || Bug::ReconcileIntoNew.is_enabled();
            let in_this_generation =
                if takes_older { run.generation > self.sealed } else { run.generation == key.generation };
            block.absent += u8::from(!in_this_generation);

            let age = (run.generation, run.version);
            if let Some((holder, bad_age)) = block.first_bad
                && age != bad_age
            {
                // A replica that kept power has all acknowledged writes, so the other one can go.
                block.diverged.get_or_insert(if is_sound { holder } else { slot });
            }

            // Replicas are read from the best to the worst, so the first content that is found stays.
            if only_for_bad_blocks && !block.bad {
                block.outdated += u8::from(in_this_generation && run.state == BlockState::Data);
                block.on_unpromoted |= is_unpromoted && in_this_generation;
            } else if in_this_generation {
                block.bad |= run.state == BlockState::Bad;
                if run.state == BlockState::Bad {
                    block.bad_on_sound |= is_sound;
                    block.first_bad.get_or_insert((slot, age));
                    // The replicas that kept power were read first, and had no such write.
                    if !proves_absence {
                        block.diverged.get_or_insert(slot);
                    }
                }
                block.content = block.content.take().or(content);
            } else if proves_absence {
                block.older = block.older.take().or(content);
            }
        }

        // The replicas must not differ once the session serves, so this one is dropped and resynced instead.
        if reading.blocks.iter().any(Block::cannot_be_undone) {
            cx.dirty |= cx.members.mark_lost_durable(key.chunk, slot);
            self.reading.insert(key, reading);
            return self.requeue(cx.now, key);
        }

        // The block would differ between the replicas as soon as it is readable again.
        let chunk = &cx.members[key.chunk];
        if (chunk.required - reading.tried).is_empty()
            && let Some(diverged) = reading.blocks.iter().find_map(Block::diverged_replica)
        {
            // A replica in doubt is no witness against another, so then only a successful read can help.
            let has_witness = chunk.replicas(chunk.required).any(|replica| !cx.peers[replica.drive].in_doubt);
            if has_witness && chunk.required.contains(diverged) {
                recovery.mark_unverifiable(key.chunk, chunk[diverged].drive);
                cx.dirty = true;
            }
            if has_witness || cx.now.since(*self.unreadable_since.get_or_insert(cx.now)) < UNREADABLE_WAIT {
                self.reading.insert(key, reading);
                return self.requeue(cx.now, key);
            }
        }

        self.read_next(cx, window, key, reading);
        cx.dirty = true;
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

fn concatenate(blocks: &[Option<Content>]) -> Payload {
    let mut buffer = PageBuf::zeroed(blocks.len());
    for (into, block) in buffer.bytes_mut().chunks_mut(BLOCK).zip(blocks) {
        if let Some(Content::Data(payload)) = block {
            into.copy_from_slice(payload.bytes());
        }
    }
    buffer.freeze()
}
