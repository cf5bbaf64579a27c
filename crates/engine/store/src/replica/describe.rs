//! Answers the requests that describe a replica from its metadata, without reading its data.
//!
//! | Request | Answer | Used by |
//! | --- | --- | --- |
//! | `Manifest` | A hash of each extent in each view in which it was written | A resync, to find the differences |
//! | `Fingerprint` | One hash of the whole replica | The comparison of replicas after a crash |
//! | `Examine` | The extents with flushed writes that other replicas lacked | The return of a host after a power failure |
//! | `Map`, `Changes` | The blocks that hold data or zeroes, in all or since an older view | Block status and backups |
//! | `FindAbsent` | Whether any block of some ranges was never written | The flattening of a clone |
//!
//! A *generation* is a volume's writes between two snapshots, and a *layer* is its blocks in one 64 KiB
//! extent. A *view* is a snapshot or the live head. It is *withdrawn* when the snapshot is deleted. A *row*
//! is 16 block checksums, which may have to be loaded from the drive.
//!
//! A chunk with a long history has millions of layers, so a description proceeds in *steps*, between which
//! the store serves its guests. All descriptions of a drive take turns, and share one allowance of effort. A
//! step that lacks checksums is repeated when they are loaded, but the earlier steps are not.
//!
//! # Invariants
//!
//! - Each extent is described as it is at one moment between the request and the reply.
//! - Every step validates the request again, so nothing is taken from a withdrawn view or a deleted replica.

use crate::differences::digest;
use crate::event::Source;
use crate::format::checksums::mix;
use crate::format::states::{Presence, blocks_in, mask_of};
use crate::ids::ReplicaIndex;
use crate::read::Access;
use crate::replica::manifest::{Lister, newest_generation};
use crate::replica::waiting::{Collected, Postponed};
use crate::state::Disk;
use crate::store::Store;
use crate::write::op::ReplyTo;
use proto::holdings::{Baseline, Examinee, LostExtents};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, Fingerprint, ManifestQuery, Reply, Request, Run, Scope, View, ViewEntry};
use proto::{BlockRange, Generation, Generations, Refusal, Span, Time, Version};
use std::collections::VecDeque;
use std::ops::Range;

/// A step ends with the extent that reaches this effort. Visiting a layer takes 1.
const EFFORT_PER_STEP: usize = 8192;
/// The interval at which the descriptions of a drive get the effort of another step.
const STEP_INTERVAL: Span = Span::millis(1);
/// The effort of finding the blocks of a view in an extent with one layer, and in an extent with several.
const SINGLE_LAYER_EFFORT: usize = 2;
const CHAIN_EFFORT: usize = 64;
/// A page of a manifest ends with the extent that reaches this many entries.
const PAGE_ENTRIES: usize = 8192;
/// The interval at which a long description tells its requester that the drive is working on it.
const NOTICE_INTERVAL: Span = Span::millis(500);

/// A request that is being answered.
pub(crate) struct Description {
    pub to: ReplyTo,
    scope: Scope,
    request: Request,
    notice_at: Time,
    partial: Partial,
}

/// The result of the steps so far. Each kind of request uses one of the four results.
#[derive(Default)]
struct Partial {
    /// The extents below this one are finished.
    next: u32,
    entries: Vec<ViewEntry>,
    fingerprint: Fingerprint,
    runs: Vec<Run>,
    lost: LostExtents,
}

/// The descriptions that wait for their turn.
#[derive(Default)]
pub(crate) struct Describer {
    queue: VecDeque<(Box<Description>, Collected)>,
    /// The effort that was spent in the interval that ends at `interval_end`.
    spent: usize,
    interval_end: Time,
}

impl Describer {
    pub fn deadline(&self) -> Time {
        if self.queue.is_empty() { Time::NEVER } else { self.interval_end }
    }

    pub fn on_source_closed(&mut self, source: Source) {
        self.queue.retain(|(description, _)| description.to.source != source);
    }

    /// Takes the next description, if this interval has effort left.
    fn take_turn(&mut self, now: Time) -> Option<(Box<Description>, Collected)> {
        if self.deadline() <= now {
            self.spent = 0;
            self.interval_end = now + STEP_INTERVAL;
        }
        if self.spent >= EFFORT_PER_STEP {
            return None;
        }
        self.queue.pop_front()
    }
}

impl Store {
    /// Begins a description. A short one is usually answered at once.
    pub(crate) fn describe(&mut self, to: ReplyTo, scope: Scope, request: Request) {
        let notice_at = self.cx.now + NOTICE_INTERVAL;
        let description = Description { to, scope, request, notice_at, partial: Partial::default() };
        self.queue_description(Box::new(description), Collected::default());
    }

    /// Queues a description with the rows for its next step.
    pub(crate) fn queue_description(&mut self, description: Box<Description>, rows: Collected) {
        self.describer.queue.push_back((description, rows));
        self.advance_descriptions();
    }

    /// Takes the steps that are due.
    pub(crate) fn advance_descriptions(&mut self) {
        while let Some((mut description, mut rows)) = self.describer.take_turn(self.cx.now) {
            let Description { to, scope, request, notice_at, partial } = &mut *description;
            let mut step = Step { disk: self.cx.disk(), rows: &mut rows, partial, effort: 0 };
            let result = self.check_readable().and_then(|()| step.run(scope, request));
            self.describer.spent += step.effort;
            match result {
                Err(refusal) => self.cx.refuse(*to, refusal, Version::ZERO),
                Ok(Some(reply)) => self.cx.reply(*to, reply),
                Ok(None) if !rows.is_complete() => {
                    self.waiting.add(&mut self.cx, Postponed::Describe(description), rows);
                }
                Ok(None) => {
                    if *notice_at <= self.cx.now {
                        *notice_at = self.cx.now + NOTICE_INTERVAL;
                        self.cx.reply(*to, Reply::Queued);
                    }
                    self.describer.queue.push_back((description, Collected::default()));
                }
            }
        }
    }
}

/// Adds the entries of one extent, oldest view first, to a fingerprint.
fn add_to_fingerprint(summary: &mut Fingerprint, extent: u32, entries: &[ViewEntry]) {
    // Only changes of the content count, because a resync may have stored the same blocks again.
    let mut previous = 0;
    for &ViewEntry { view, hash, .. } in entries {
        if hash != previous {
            let words = [extent.into(), newest_generation(view).0.into(), hash];
            summary.hash = words.into_iter().fold(summary.hash, mix);
            summary.extents += 1;
        }
        previous = hash;
    }
}

/// One step of a description. Its methods return the reply if the step was the last one, and leave `partial`
/// unchanged if a row is missing.
struct Step<'a> {
    disk: &'a Disk,
    rows: &'a mut Collected,
    partial: &'a mut Partial,
    effort: usize,
}

impl Step<'_> {
    fn run(&mut self, scope: &Scope, request: &Request) -> Result<Option<Reply>, Refusal> {
        let disk = self.disk;
        Ok(match *request {
            Request::Manifest(ref query) => {
                let access =
                    if query.source_process.is_some() { Access::ResyncSource } else { Access::Ordinary };
                let replica = disk.check_session(scope, access)?;
                self.check_views(replica, &query.views)?;
                if self.is_withdrawn(replica, query.base) {
                    return Err(Refusal::UnknownView);
                }
                self.manifest(replica, query)
            }
            Request::Fingerprint { ref views, include_head, first_unsealed, ref unflushed } => {
                let replica = disk.check_session(scope, Access::Ordinary)?;
                self.check_views(replica, views)?;
                if include_head && !disk.records.branch_of(replica).head_is_view() {
                    return Err(Refusal::UnknownView);
                }
                self.fingerprint(replica, views, include_head, first_unsealed, unflushed)
            }
            Request::Examine { ref baseline, was_in_sync } => {
                self.examine(disk.check_replica(scope)?, baseline, was_in_sync)
            }
            Request::Map { view, range } => {
                let replica = disk.check_reader(scope, view, Access::Ordinary)?;
                disk.check_range(replica, range)?;
                self.map(replica, view, Generation(0), range)
            }

            // A merge may have mixed the layers of a deleted base with newer ones, so it cannot serve for a
            // comparison.
            Request::Changes { view, after, range } => {
                let replica = disk.check_reader(scope, view, Access::Ordinary)?;
                if after >= newest_generation(view) {
                    return Err(Refusal::Invalid);
                }
                if self.is_withdrawn(replica, after) {
                    return Err(Refusal::BaseViewDeleted);
                }
                disk.check_range(replica, range)?;
                self.map(replica, view, after, range)
            }
            Request::FindAbsent { ref views, include_head, ref ranges } => {
                let replica = disk.check_session(scope, Access::Ordinary)?;
                self.check_views(replica, views)?;
                for range in ranges {
                    disk.check_range(replica, *range)?;
                }

                // A block present in the oldest view is present in all later ones, so checking that view is
                // enough.
                match views.iter().next() {
                    Some(oldest) => self.find_absent(replica, View::At(oldest), ranges),
                    None if include_head => self.find_absent(replica, View::Head, ranges),
                    None => Some(Reply::Absence { any: false }),
                }
            }
            _ => return Err(Refusal::Invalid),
        })
    }

    /// Refuses a set of views if any of them has been withdrawn.
    fn check_views(&self, replica: ReplicaIndex, views: &Generations) -> Result<(), Refusal> {
        let branch = self.disk.records.branch_of(replica);
        let sealed = views.below(branch.record.retention.first_unsealed);
        if sealed.is_subset(&branch.retained) { Ok(()) } else { Err(Refusal::UnknownView) }
    }

    /// Returns true if the base of a comparison is withdrawn, so that its layers may be mixed with newer
    /// ones.
    fn is_withdrawn(&self, replica: ReplicaIndex, base: Generation) -> bool {
        base > Generation(0) && self.disk.records.branch_of(replica).is_withdrawn(base)
    }

    /// Lists the next extents of a manifest. The reply is one page, or `Done` if the requester already has an
    /// equal one.
    fn manifest(&mut self, replica: ReplicaIndex, query: &ManifestQuery) -> Option<Reply> {
        let disk = self.disk;
        let ManifestQuery { base, ref views, include_head, ref extents, known, .. } = *query;
        let has_parent = disk.has_parent(replica);
        let mut lister =
            Lister { disk, rows: self.rows, base, views, include_head, has_parent, layers: Vec::new() };

        let Partial { next, entries, .. } = &mut *self.partial;
        let finished = entries.len();
        let mut end = extents.end;
        for (extent, newest) in
            disk.records.replica(replica).index.range(extents.start.max(*next), extents.end)
        {
            if self.effort >= EFFORT_PER_STEP || entries.len() >= PAGE_ENTRIES {
                end = extent;
                break;
            }
            self.effort += lister.list(extent, newest, entries);
        }

        if !self.rows.is_complete() {
            entries.truncate(finished);
            return None;
        }

        *next = end;
        if end == extents.end && known.is_some_and(|known| known == digest(entries)) {
            return Some(Reply::Done);
        }
        let is_last = end == extents.end || entries.len() >= PAGE_ENTRIES;
        if !is_last {
            return None;
        }
        Some(Reply::Manifest { entries: std::mem::take(entries), end })
    }

    /// Summarizes a replica for the comparison after an unclean mount. In the `unflushed` ranges of extents,
    /// only the views below `first_unsealed` count.
    fn fingerprint(
        &mut self,
        replica: ReplicaIndex,
        views: &Generations,
        include_head: bool,
        first_unsealed: Generation,
        unflushed: &[Range<u32>],
    ) -> Option<Reply> {
        let disk = self.disk;
        let branch = disk.records.branch_of(replica);
        let base = Generation(0);
        let has_parent = disk.has_parent(replica);
        let mut lister =
            Lister { disk, rows: self.rows, base, views, include_head, has_parent, layers: Vec::new() };

        let mut summary = self.partial.fingerprint;
        let mut entries = Vec::new();
        let mut chains = disk.records.replica(replica).index.range(self.partial.next, u32::MAX);
        while self.effort < EFFORT_PER_STEP
            && let Some((extent, newest)) = chains.next()
        {
            self.effort += lister.list(extent, newest, &mut entries);
            let nearest = unflushed.get(unflushed.partition_point(|range| range.end <= extent));
            if nearest.is_some_and(|range| range.contains(&extent)) {
                entries.retain(|entry| newest_generation(entry.view) < first_unsealed);
            }
            add_to_fingerprint(&mut summary, extent, &entries);
            entries.clear();

            // A snapshot flushes all replicas, even if no watermark has recorded that yet.
            for (_, entry) in &lister.layers {
                if entry.generation < first_unsealed && entry.version <= branch.newest_provable {
                    summary.flushed = summary.flushed.max(entry.version);
                }
            }
        }

        if !self.rows.is_complete() {
            return None;
        }
        if let Some((extent, _)) = chains.next() {
            self.partial.next = extent;
            self.partial.fingerprint = summary;
            return None;
        }

        let is_unpromoted = disk.records.replica(replica).is_unpromoted;
        let summary =
            summary.with_versions(branch.record.watermarks.durable, branch.newest_at_mount, is_unpromoted);
        Some(Reply::Fingerprint(summary))
    }

    /// Lists the extents with a flushed write that the survivors of a power failure lacked.
    fn examine(&mut self, index: ReplicaIndex, baseline: &Baseline, was_in_sync: bool) -> Option<Reply> {
        let disk = self.disk;
        let replica = disk.records.replica(index);
        let durable = disk.records.branch_of(index).record.watermarks.durable;
        let examinee = Examinee::new(was_in_sync, replica.is_unpromoted, durable);

        // Most chunks were not written in the last seconds before the power failed.
        let floor = baseline.holdings.floor();
        self.effort += 1;
        if replica.newest <= floor {
            return Some(Reply::Examined(std::mem::take(&mut self.partial.lost)));
        }

        for (extent, newest) in replica.index.changed_after(floor, self.partial.next) {
            if self.effort >= EFFORT_PER_STEP {
                self.partial.next = extent;
                return None;
            }
            let mut is_lost = false;
            for (_, entry) in disk.table.walk(newest) {
                self.effort += 1;
                is_lost |= entry.states.any_data()
                    && baseline.is_lost(examinee, extent, entry.generation, entry.version);
            }
            if is_lost {
                self.partial.lost.push(extent);
            }
        }
        self.effort += replica.index.leaf_count();
        Some(Reply::Examined(std::mem::take(&mut self.partial.lost)))
    }

    /// Returns the states of an extent's blocks in a view. Blocks that are not newer than `after` count as
    /// absent.
    fn states(
        &mut self,
        replica: ReplicaIndex,
        extent: u32,
        view: View,
        after: Generation,
    ) -> [BlockState; 16] {
        let mut states = [BlockState::Absent; 16];
        self.effort += SINGLE_LAYER_EFFORT;
        let Some((mut layer, mut entry)) = self.disk.table.walk(self.disk.newest(replica, extent)).next()
        else {
            return states;
        };
        if entry.generation <= after {
            return states;
        }
        if entry.older.is_some() {
            self.effort += CHAIN_EFFORT;
        }

        for (block, provider) in (0..).zip(self.disk.providers(replica, extent, view)) {
            if provider.is_none() {
                continue;
            }

            // Neighboring blocks mostly come from the same layer.
            if provider != layer {
                layer = provider;
                entry = self.disk.table.get(layer);
            }
            if entry.generation > after {
                let is_data = entry.states.get(block) == Presence::Data;
                states[block as usize] = if is_data { BlockState::Data } else { BlockState::Zero };
            }
        }
        states
    }

    /// Lists the block states of a range as runs.
    fn map(
        &mut self,
        replica: ReplicaIndex,
        view: View,
        after: Generation,
        range: BlockRange,
    ) -> Option<Reply> {
        let index = &self.disk.records.replica(replica).index;
        let mut block = range.first.max(self.partial.next * BLOCKS_PER_EXTENT);

        // Most chunks of a large volume do not change between two backups.
        let is_changed = index.generations(Generation(after.0 + 1)..=Generation(u32::MAX)).next().is_some();
        let end = if is_changed { range.end().div_ceil(BLOCKS_PER_EXTENT) } else { 0 };
        for (extent, _) in index.range(block / BLOCKS_PER_EXTENT, end) {
            self.append(BlockState::Absent, (extent * BLOCKS_PER_EXTENT).saturating_sub(block));
            if self.effort >= EFFORT_PER_STEP {
                self.partial.next = extent;
                return None;
            }
            let states = self.states(replica, extent, view, after);
            for offset in blocks_in(mask_of(extent, range)) {
                self.append(states[offset as usize], 1);
            }
            block = (extent + 1) * BLOCKS_PER_EXTENT;
        }
        self.append(BlockState::Absent, range.end().saturating_sub(block));
        Some(Reply::Map { runs: std::mem::take(&mut self.partial.runs) })
    }

    /// Adds blocks to the runs. Versions and generations are left at zero, so that the runs are long.
    fn append(&mut self, state: BlockState, count: u32) {
        if count == 0 {
            return;
        }
        match self.partial.runs.last_mut() {
            Some(run) if run.state == state => run.count += count,
            _ => self.partial.runs.push(Run {
                count,
                state,
                version: Version::ZERO,
                generation: Generation(0),
            }),
        }
    }

    /// Looks for a block in `ranges`, which are in order, that is absent in the view.
    fn find_absent(&mut self, replica: ReplicaIndex, view: View, ranges: &[BlockRange]) -> Option<Reply> {
        let from = self.partial.next;
        for range in ranges {
            for extent in range.extent().max(from)..range.end().div_ceil(BLOCKS_PER_EXTENT) {
                if self.effort >= EFFORT_PER_STEP && extent > from {
                    self.partial.next = extent;
                    return None;
                }
                let states = self.states(replica, extent, view, Generation(0));
                if blocks_in(mask_of(extent, *range))
                    .any(|block| states[block as usize] == BlockState::Absent)
                {
                    return Some(Reply::Absence { any: true });
                }
            }
        }
        Some(Reply::Absence { any: false })
    }
}
