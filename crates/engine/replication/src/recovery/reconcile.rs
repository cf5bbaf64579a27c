//! Reconciliation: makes the in-sync replicas identical where the previous session may have left them
//! different (`docs/internals/consistency.md#session-recovery`). This module reads the extents and rewrites
//! them. [`rules::reconcile`](crate::rules::reconcile) picks the data that survives.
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
//! # Generations
//!
//! An extent is rewritten in its own generation, or the replicas would differ in a snapshot. Generations are
//! finished from the oldest to the newest, because a read of one shows the older ones through its gaps.
//! Sealed generations are already identical. A generation whose seal was aborted cannot be read by itself, so
//! its extents are rewritten in the next generation, as seen from there.

use super::fence::Recovery;
use crate::context::{Context, Phase, TICK};
use crate::event::Notice;
use crate::index::{DriveIx, Key, Slot, SlotSet, Table};
use crate::io::parts::ReadData;
use crate::io::window::{Contents, NewWrite, WriteWindow};
use crate::membership::chunk::Replica;
use crate::rpc::{ExtentKey, Purpose};
use crate::rules::reconcile::{self as rules, Content, Found, Outcome, Report, Reports};
use proto::bugs::Bug;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::{BlockState, ReportedRun, Request, View};
use proto::record::Checksum;
use proto::work::Unit;
use proto::{BlockRange, ChunkIndex, Generation, PageBuf, Payload, Span, Time, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The most reported extents that one step examines.
const EXAMINED_PER_STEP: usize = 2048;
/// The most extents that are read at once.
const MAX_READING: usize = 32;
/// A replica is given up once this many of its responses for one extent were malformed or damaged in transit.
const MAX_INVALID: u8 = 3;
/// How long a block in which the replicas differ may be unreadable, if no sound replica decides it. The guest waits
/// meanwhile. Each session begins the wait again, so it must be shorter than a client's timeout for an open.
const UNREADABLE_WAIT: Span = Span::secs(2);
const BLOCKS: usize = BLOCKS_PER_EXTENT as usize;

/// An extent that is being read from one replica after another.
#[derive(Clone, Debug, Default)]
struct Reading {
    /// The invalid responses of the replica that is being read.
    invalid: u8,
    findings: rules::Reading<Contents, BLOCKS>,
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
    /// For each drive, the chunks whose replicas it has no promotion for. Its watermark does not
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

        let reported =
            drives.iter().filter_map(|&drive| recovery.report(drive)).map(|report| report.watermarks);
        let any_in_doubt = drives.iter().any(|&drive| cx.peers[drive].in_doubt);
        let identical_up_to = rules::identical_up_to(reported.clone(), any_in_doubt);
        cx.raise_watermarks(rules::certain_watermarks(reported));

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
        self.unpromoted[drive] = recovery.take_unpromoted(drive);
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

    fn report(&self, cx: &Context, key: ExtentKey, replica: &Replica) -> Report {
        Report {
            slot: replica.slot.get(),
            in_doubt: cx.peers[replica.drive].in_doubt,
            uncompared: cx.peers.is_uncompared(replica),
            unpromoted: self.unpromoted[replica.drive].contains(&key.chunk),
            durable: self.durable[replica.drive],
            version: self.versions.get(&(key, replica.slot)).copied().unwrap_or(Version::ZERO),
        }
    }

    /// The reports of the chunk's required replicas.
    fn reports(&self, cx: &Context, key: ExtentKey) -> Vec<Report> {
        let chunk = &cx.members[key.chunk];
        chunk.replicas(chunk.required).map(|replica| self.report(cx, key, replica)).collect()
    }

    /// Whether the extent is [disputed](Reports::is_disputed) among the drives that were uncompared at the start.
    fn is_disputed(&self, cx: &Context, key: ExtentKey) -> bool {
        let mut reports = self.reports(cx, key);
        for report in &mut reports {
            report.uncompared = self.uncompared[cx.members[key.chunk][Slot::new(report.slot)].drive];
        }
        Reports(&reports).is_disputed()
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

        let Some(slot) = reading.findings.next_source(Reports(&self.reports(cx, key))) else {
            if reading.findings.may_undo_unreadable_write() && self.waits_for_unreadable(cx.now) {
                self.queue_after_pause(cx.now, key);
                return;
            }
            self.rewritten += 1;
            rewrite(cx, window, key, reading);
            return;
        };
        let source = cx.members[key.chunk][Slot::new(slot)];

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

    /// Begins the wait of [`UNREADABLE_WAIT`] if necessary, and returns whether it still lasts.
    fn waits_for_unreadable(&mut self, now: Time) -> bool {
        now.since(*self.unreadable_since.get_or_insert(now)) < UNREADABLE_WAIT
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
        reading.invalid = 0;

        let chunk = &cx.members[key.chunk];
        let reports = self.reports(cx, key);
        let report = self.report(cx, key, &chunk[slot]);
        let may_continue =
            match reading.findings.record(Reports(&reports), &report, self.blocks_of(key, data)) {
                Outcome::Continue => true,
                Outcome::Unverifiable(slot) => {
                    let replica = &chunk[Slot::new(slot)];
                    if chunk.required.contains(replica.slot) {
                        recovery.mark_unverifiable(key.chunk, replica.drive);
                        cx.dirty = true;
                    }
                    false
                }
                Outcome::Differs(slot) => {
                    cx.dirty |= cx.members.mark_differing(key.chunk, Slot::new(slot));
                    false
                }
                Outcome::Unreadable(slot) => {
                    // Each extent may name another replica, and the last one must stay.
                    let is_dropping = chunk.replicas(chunk.required).any(|replica| replica.deficient);
                    if !self.waits_for_unreadable(cx.now) && !is_dropping {
                        cx.dirty |= cx.members.mark_differing(key.chunk, Slot::new(slot));
                    }
                    false
                }
            };

        if may_continue {
            self.read_next(cx, window, key, reading);
            cx.dirty = true;
        } else {
            self.queue_after_pause(cx.now, key);
        }
    }

    /// Splits a valid response into its blocks.
    fn blocks_of(&self, key: ExtentKey, data: &ReadData) -> impl Iterator<Item = Found<Contents>> {
        let includes_older = key.generation == self.oldest || Bug::ReconcileIntoNew.is_enabled();
        let run_of_each_block = data.runs.iter().flat_map(|run| (0..run.count).map(move |_| run));
        let mut payloads = (0..data.payload.blocks()).map(|index| data.payload.slice(index, 1));
        let mut bad_checksums = data.checksums.iter().skip(data.payload.blocks());

        run_of_each_block.map(move |run| {
            // A mark is a write like any other. If it counted as a bad block, older data would replace it, or
            // a replica that has missed it would be dropped.
            let is_marked_lost =
                run.state == BlockState::Bad && bad_checksums.next() == Some(&Checksum::LOST);
            let state = if is_marked_lost { BlockState::Data } else { run.state };
            let content = match state {
                BlockState::Data if is_marked_lost => Some(Content::Data(Contents::Lost)),
                BlockState::Data => payloads.next().map(Contents::Data).map(Content::Data),
                // An absent block reads as zeroes, unless a parent may have data for it.
                BlockState::Absent if self.has_parents => None,
                BlockState::Absent | BlockState::Zero => Some(Content::Zero),
                BlockState::Bad => None,
            };
            let in_this_generation =
                if includes_older { run.generation > self.sealed } else { run.generation == key.generation };
            Found { state, content, age: (run.generation, run.version), in_this_generation }
        })
    }
}

/// Writes the blocks that were found to all replicas, with one write per run of data, zeroes or marks.
fn rewrite(cx: &mut Context, window: &mut WriteWindow, key: ExtentKey, reading: Reading) {
    let blocks = reading.findings.into_contents().map(|block| match block? {
        Content::Zero => Some(Contents::Zeroes),
        Content::Data(contents) => Some(contents),
    });
    let kind = |block: &Option<Contents>| block.as_ref().map(std::mem::discriminant);
    let mut first = key.range().first;
    for run in blocks.chunk_by(|left, right| kind(left) == kind(right)) {
        let range = BlockRange::new(first, u32::try_from(run.len()).expect("an extent has 16 blocks"));
        first = range.end();

        let contents = match &run[0] {
            None => continue,
            Some(Contents::Data(_)) => Contents::Data(concatenate(run)),
            Some(without_payload) => without_payload.clone(),
        };
        let write = NewWrite { chunk: key.chunk, range, generation: key.generation, contents };
        window.send(cx, None, write, SlotSet::EMPTY);
    }
}

/// Joins the payloads of single blocks.
fn concatenate(blocks: &[Option<Contents>]) -> Payload {
    let mut buffer = PageBuf::zeroed(blocks.len());
    for (into, block) in buffer.bytes_mut().chunks_mut(BLOCK).zip(blocks) {
        if let Some(Contents::Data(payload)) = block {
            into.copy_from_slice(payload.bytes());
        }
    }
    buffer.freeze()
}
