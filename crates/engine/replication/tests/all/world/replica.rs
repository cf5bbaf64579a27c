//! An in-memory model of a drive that holds replicas of the test branch.
//!
//! The drive serves the data-plane requests of a session. It keeps two copies of its contents, the current
//! and the stable (flushed) one, so that a power loss can discard writes. Flushes, fences and resyncs advance
//! only in explicit steps, so that tests can interleave them with other events.

use super::{BRANCH, Rng};
use proto::message::*;
use proto::record::Checksum;
use proto::*;
use std::collections::{BTreeMap, BTreeSet};

/// The first eight bytes of a block. A block that is absent or zeroed has the value 0.
pub type Value = u64;

/// The state of a resync attempt on its target drive.
#[derive(Clone, Debug)]
pub struct ResyncTarget {
    pub number: u64,
    /// The index of the session that started the attempt.
    pub session: u64,
    pub token: u64,
    pub chunk: u32,
    pub source: (NodeId, DriveId),
    pub source_process: u64,
    /// Whether the session has sent the request that starts the fetch.
    pub fetching: bool,
    /// Blocks written during the attempt. Fetched data must not overwrite them in the head.
    pub written: BTreeSet<u32>,
    /// The generations still to fetch, oldest first. The last one is the head.
    pub views: Vec<Generation>,
    /// The generation that was fetched before the current one.
    pub after: Generation,
    /// The blocks of the current view that differ from the source, or `None` before the comparison.
    pub differing: Option<Vec<u32>>,
    /// A block that was read from the source and is not stored yet.
    pub fetched: Option<(u32, Block)>,
    /// The number of bytes stored so far.
    pub moved: u64,
}

/// One generation of a block.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Block {
    pub present: bool,
    pub zero: bool,
    /// Whether the block is corrupt.
    pub bad: bool,
    pub payload: Option<Payload>,
    pub version: Version,
    pub generation: Generation,
}

/// Blocks by (chunk, block).
pub type Blocks = BTreeMap<(u32, u32), Block>;
/// Blocks by (chunk, block, generation).
pub type Layers = BTreeMap<(u32, u32, Generation), Block>;

/// A drive. Tests inject faults by setting its fields.
#[derive(Clone, Debug, Default)]
pub struct Drive {
    pub id: DriveId,
    pub epoch: Epoch,
    pub holder: NodeId,
    /// The size of the volume in bytes, as last reported by a session.
    pub size: u64,
    /// The replicas on this drive, as (chunk, incarnation).
    pub records: BTreeSet<(u32, Incarnation)>,
    /// The newest generation of each block.
    pub current: BTreeMap<(u32, u32), Block>,
    /// The newest generation of each block as of the last completed flush.
    pub stable: BTreeMap<(u32, u32), Block>,
    /// The older generations that `current` hides. `older_stable` is the same for `stable`.
    pub older: Layers,
    pub older_stable: Layers,
    /// Generations that were removed from the retention list.
    pub withdrawn: BTreeSet<Generation>,
    pub watermarks: Watermarks,
    pub watermarks_stable: Watermarks,
    /// Whether the drive may have lost unflushed writes.
    pub in_doubt: bool,
    /// The pending fence, as (session index, token, epoch, fence number).
    pub fencing: Option<(u64, u64, Epoch, u32)>,
    /// The resync attempts that target this drive, by chunk.
    pub attempts: BTreeMap<u32, ResyncTarget>,
    /// The contents that the flush in progress will make stable.
    pub flush: Option<(Blocks, Layers, Watermarks)>,
    pub flush_number: u64,
    /// Pending flush requests, as (session index, token, number of the flush that satisfies it).
    pub flush_wanted: Vec<(u64, u64, u64)>,
    /// Makes the drive start a flush without a request.
    pub self_flush: bool,
    /// Makes the drive's contents stable with each write, and its acknowledgements durable.
    pub write_through: bool,
    /// The service time that the drive reports in its acknowledgements.
    pub service_micros: u32,
    /// Makes the drive grant no credits.
    pub full: bool,
    /// The number of space probes still to refuse with `SpacePending`. No credits are granted until it is
    /// zero.
    pub freeing: u32,
    /// The configurations received so far, as (chunk, number).
    pub configurations_received: Vec<(u32, ConfigNumber)>,
    pub refuse_writes: Option<Refusal>,
    /// Changes each response to a read before it is sent.
    pub distort_reads: Option<fn(&mut Reply)>,
    /// Bad blocks that were already reported to a session.
    pub reported_bad: BTreeSet<(u32, u32)>,
}

impl Drive {
    pub fn new(id: DriveId) -> Drive {
        Drive { id, ..Drive::default() }
    }

    pub fn value(&self, chunk: u32, block: u32) -> Value {
        self.value_at(chunk, block, View::Head)
    }

    /// Drops the pending requests and resync attempts of a session whose connection has ended.
    pub fn source_closed(&mut self, source: u64) {
        self.flush_wanted.retain(|f| f.0 != source);
        if self.fencing.is_some_and(|f| f.0 == source) {
            self.fencing = None;
        }
        self.attempts.retain(|_, resync| resync.session != source);
    }

    /// Returns the blocks of `chunk` that exist in any generation.
    pub fn blocks(&self, chunk: u32) -> impl Iterator<Item = u32> {
        self.current.keys().filter(move |key| key.0 == chunk).map(|key| key.1)
    }

    pub fn restart(&mut self) {
        self.fencing = None;
        self.attempts.clear();
        self.flush = None;
        self.flush_wanted.clear();
    }

    /// Discards a random subset of the unflushed writes and puts the drive in doubt.
    pub fn power_loss(&mut self, rng: &mut Rng) {
        let mut all = all_generations(&self.current, &self.older);
        let stable = all_generations(&self.stable, &self.older_stable);
        for k in all.keys().copied().collect::<Vec<_>>() {
            if stable.get(&k) != all.get(&k) && rng.chance(70) {
                match stable.get(&k) {
                    Some(b) => all.insert(k, b.clone()),
                    None => all.remove(&k),
                };
            }
        }
        self.current.clear();
        self.older.clear();
        for (k, b) in all {
            self.put(k, b);
        }
        self.stable = self.current.clone();
        self.older_stable = self.older.clone();
        self.watermarks = self.watermarks_stable;
        self.in_doubt = true;
    }

    /// Stores a block in generation `g`. A newer generation of the block continues to hide it.
    fn put(&mut self, (chunk, block, g): (u32, u32, Generation), b: Block) {
        let b = Block { generation: g, ..b };
        match self.current.get(&(chunk, block)) {
            Some(x) if x.generation > g => drop(self.older.insert((chunk, block, g), b)),
            _ => {
                let before = self.current.insert((chunk, block), b);
                if let Some(x) = before.filter(|x| x.generation < g) {
                    self.older.insert((chunk, block, x.generation), x);
                }
            }
        }
    }

    /// Returns the generation of a block that is visible in `view`.
    pub fn visible(&self, chunk: u32, block: u32, view: View) -> Option<&Block> {
        visible(&self.current, &self.older, chunk, block, view)
    }

    pub fn value_at(&self, chunk: u32, block: u32, view: View) -> Value {
        self.visible(chunk, block, view).map_or(0, Block::value)
    }

    /// Returns whether the block would be present in `view` after a power loss.
    pub fn is_stable(&self, chunk: u32, block: u32, view: View) -> bool {
        visible(&self.stable, &self.older_stable, chunk, block, view).is_some()
    }

    /// Returns the flushed value of a block in `view`.
    pub fn stable_at(&self, chunk: u32, block: u32, view: View) -> Value {
        visible(&self.stable, &self.older_stable, chunk, block, view).map_or(0, Block::value)
    }

    /// Applies a retention list, and frees the blocks that no retained view references.
    pub fn apply_retention(&mut self, views: &BranchViews) {
        for g in (1..views.first_unsealed().0).map(Generation).filter(|g| !views.retained.contains(*g)) {
            self.withdrawn.insert(g);
            let unseen: Vec<_> = self.older.keys().copied().filter(|k| k.2 == g).collect();
            for k in unseen {
                let next = self.older.range(k..).nth(1).filter(|n| n.0.0 == k.0 && n.0.1 == k.1);
                let hides = next.map_or(self.current[&(k.0, k.1)].generation, |n| n.0.2);
                if views.retained.at_or_above(g).is_none_or(|kept| kept >= hides) {
                    self.older.remove(&k);
                }
            }
        }
    }

    /// Returns the highest version among the blocks of an extent in one generation.
    fn extent_version(&self, chunk: u32, extent: u32, g: Generation) -> Version {
        let blocks = extent * 16..extent * 16 + 16;
        let of = |b: u32| match self.current.get(&(chunk, b)) {
            Some(x) if x.generation == g => Some(x.version),
            _ => self.older.get(&(chunk, b, g)).map(|x| x.version),
        };
        blocks.filter_map(of).max().unwrap_or_default()
    }

    /// Builds the response to a fence. It lists the extents that are newer than the durable watermark.
    pub fn report(&self, fence: u32) -> FenceReport {
        let all = all_generations(&self.current, &self.older);
        let runs: BTreeSet<_> = all.keys().map(|&(c, b, g)| (c, b / 16, g)).collect();
        let runs = runs
            .into_iter()
            .map(|(c, e, generation)| ReportedRun {
                chunk: ChunkIndex(c),
                first: e,
                count: 1,
                generation,
                version: self.extent_version(c, e, generation),
            })
            .filter(|e| e.version > self.watermarks.durable)
            .collect();
        let chunks = self.records.iter().map(|&(c, i)| (ChunkIndex(c), i)).collect();
        FenceReport {
            fence,
            in_doubt: self.in_doubt,
            uncompared: false,
            watermarks: self.watermarks,
            runs,
            more: false,
            chunks,
            unpromoted: Vec::new(),
            free_extents: 100,
        }
    }

    /// Handles a request from the session with index `source` on node `holder`, and returns the immediate
    /// replies.
    #[expect(clippy::too_many_lines, reason = "one arm per request")]
    pub fn handle(&mut self, source: u64, holder: NodeId, f: RequestFrame) -> Vec<ReplyFrame> {
        let token = f.token;
        let drive = self.id;
        let scope = f.scope;
        let frame = |reply| ReplyFrame { token, branch: BRANCH, drive, reply };
        let refused = |refusal, version| vec![frame(Reply::Refused { refusal, version })];
        let version = match &f.request {
            Request::Write { record, .. } => record.version,
            _ => Version::ZERO,
        };
        if scope.epoch < self.epoch || self.fencing.is_some_and(|x| x.2 > scope.epoch) {
            return refused(Refusal::OldEpoch, version);
        }
        let may_raise_epoch = matches!(
            f.request,
            Request::Fence { .. }
                | Request::Create { .. }
                | Request::ResyncBegin { .. }
                | Request::Survey { .. }
                | Request::Credit { .. }
        );
        if scope.epoch > self.epoch && !may_raise_epoch {
            return refused(Refusal::NotFenced, version);
        }
        let known = self.records.contains(&(scope.chunk.0, scope.incarnation));
        if scope.incarnation.0 != 0 && !known {
            return refused(Refusal::UnknownReplica, version);
        }
        if scope.epoch == self.epoch {
            self.watermarks.raise(scope.watermarks);
        }
        match f.request {
            Request::Write { record, payload, .. } => self.write(&record, &payload, token),
            Request::Flush => {
                self.flush_wanted.push((source, token, self.flush_number + 1));
                if self.flush.is_some() {
                    self.flush_wanted.last_mut().unwrap().2 += 1;
                }
                vec![]
            }
            Request::Watermarks | Request::LeaseReturn { .. } => vec![],
            Request::Configure { configuration } => {
                self.configurations_received.push((scope.chunk.0, configuration.number));
                vec![]
            }
            Request::Fence { number, holder: by, size } => {
                assert_eq!(by, holder);
                self.size = size;
                self.fencing = Some((source, token, scope.epoch, number));
                vec![]
            }
            Request::Create { info, chunks } => {
                self.epoch = scope.epoch;
                self.size = info.geometry.size;
                self.records.extend(chunks.iter().map(|c| (c.chunk.0, c.incarnation)));
                vec![frame(Reply::Done)]
            }
            Request::Survey { size, replicas } => {
                self.epoch = scope.epoch;
                self.size = size;
                let examine = |(chunk, incarnation): (ChunkIndex, Incarnation)| {
                    if !self.records.contains(&(chunk.0, incarnation)) {
                        Occupancy::Missing
                    } else if self.blocks(chunk.0).next().is_none() {
                        Occupancy::Empty
                    } else {
                        Occupancy::Occupied
                    }
                };
                vec![frame(Reply::Surveyed(replicas.into_iter().map(examine).collect()))]
            }
            Request::ResyncBegin { attempt } => {
                self.epoch = scope.epoch;
                self.size = attempt.size;
                self.watermarks.raise(scope.watermarks);
                self.watermarks_stable.raise(scope.watermarks);
                let target = ResyncTarget {
                    number: attempt.number,
                    session: source,
                    token: 0,
                    chunk: attempt.chunk.0,
                    source: (attempt.source.node, attempt.source.drive),
                    source_process: attempt.source_process.0,
                    fetching: false,
                    written: BTreeSet::new(),
                    views: attempt.views.iter().chain([attempt.generation]).collect(),
                    after: Generation(0),
                    differing: None,
                    fetched: None,
                    moved: 0,
                };
                self.attempts.insert(attempt.chunk.0, target);
                vec![frame(Reply::Done)]
            }
            Request::ResyncFetch { number } => {
                if let Some(resync) =
                    self.attempts.get_mut(&scope.chunk.0).filter(|resync| resync.number == number)
                {
                    resync.fetching = true;
                    resync.token = token;
                    vec![]
                } else {
                    let refusal = Refusal::ResyncAborted;
                    vec![frame(Reply::ResyncFailed { number, refusal })]
                }
            }
            Request::ResyncEnd { number } => {
                self.attempts.retain(|&c, resync| c != scope.chunk.0 || resync.number != number);
                vec![]
            }
            Request::ClearDoubt => {
                self.in_doubt = false;
                vec![frame(Reply::Done)]
            }
            Request::Read { view: View::At(g), .. } if self.withdrawn.contains(&g) => {
                refused(Refusal::UnknownView, Version::ZERO)
            }
            Request::Read { range, view, .. } => {
                let bad = self.report_bad_blocks(&scope, range, view);
                let report = bad.map(|reply| ReplyFrame { token: 0, branch: BRANCH, drive, reply });
                let mut reply = self.read(scope.chunk.0, range, view);
                if let Some(distort) = self.distort_reads {
                    distort(&mut reply);
                }
                std::iter::once(frame(reply)).chain(report).collect()
            }
            Request::Repair { record, payload, expected_version } => {
                let c = record.chunk.0;
                if self.extent_version(c, record.range.extent(), record.generation) != expected_version {
                    return refused(Refusal::BlockChanged, Version::ZERO);
                }
                self.apply(&record, &payload);
                vec![frame(Reply::Done)]
            }
            Request::Credit { probe: Some(_), .. } if self.freeing > 0 => {
                self.freeing -= 1;
                refused(Refusal::SpacePending, Version::ZERO)
            }
            Request::Credit { wanted, probe } => {
                let is_allocated = |p: &SpaceProbe| {
                    self.extent_version(scope.chunk.0, p.range.extent(), p.generation) != Version::ZERO
                };
                let allocated = probe.is_some_and(|p| is_allocated(&p) || (p.zero && !self.full));
                let granted = if self.full || self.freeing > 0 { 0 } else { wanted };
                vec![frame(Reply::Credit { granted, allocated })]
            }
            Request::Map { range, view } => {
                let Reply::ReadDone { runs, .. } = self.read(scope.chunk.0, range, view) else {
                    unreachable!()
                };
                vec![frame(Reply::Map { runs })]
            }
            Request::FindAbsent { views, .. } if views.iter().any(|g| self.withdrawn.contains(&g)) => {
                refused(Refusal::UnknownView, Version::ZERO)
            }
            Request::FindAbsent { views, include_head, ranges } => {
                let mut all = views.iter().map(View::At).chain(include_head.then_some(View::Head));
                let any = all.any(|v| {
                    ranges
                        .iter()
                        .flat_map(|r| r.first..r.end())
                        .any(|b| self.visible(scope.chunk.0, b, v).is_none())
                });
                vec![frame(Reply::Absence { any })]
            }
            Request::Verify { first_extent, extents, .. } => {
                let list = (first_extent..first_extent + extents)
                    .map(|e| {
                        let v = (e * 16..e * 16 + 16).map(|b| self.value(scope.chunk.0, b));
                        let hash = v.fold(17, |h: u64, x| h.wrapping_mul(31).wrapping_add(x));
                        let blocks =
                            (e * 16..e * 16 + 16).filter_map(|b| self.current.get(&(scope.chunk.0, b)));
                        let version = blocks.map(|block| block.version).max().unwrap_or_default();
                        ManifestEntry { extent: e, version, hash }
                    })
                    .collect();
                let later = (scope.chunk.0, (first_extent + extents) * 16)..(scope.chunk.0 + 1, 0);
                let next_stored = self.current.range(later).next().map(|((_, block), _)| block / 16);
                vec![frame(Reply::Verified { extents: list, bad: vec![], next_stored })]
            }
            other => panic!("unexpected request for a drive: {other:?}"),
        }
    }

    fn write(&mut self, record: &Record, payload: &Payload, token: u64) -> Vec<ReplyFrame> {
        let drive = self.id;
        if let Some(refusal) = self.refuse_writes {
            let reply = Reply::Refused { refusal, version: record.version };
            return vec![ReplyFrame { token, branch: BRANCH, drive, reply }];
        }
        if record.kind == RecordKind::Write {
            assert_eq!(
                Record::checksums_of(crate::world::CLUSTER, payload),
                record.checksums,
                "the checksums match the payload"
            );
            assert!(record.range.in_one_extent());
            assert_eq!(payload.blocks(), record.range.count as usize);
        }
        self.apply(record, payload);
        if let Some(resync) = self.attempts.get_mut(&record.chunk.0) {
            resync.written.extend(record.range.first..record.range.end());
        }
        if self.write_through {
            self.stable = self.current.clone();
            self.older_stable = self.older.clone();
            if let Some((cover, older, _)) = &mut self.flush {
                *cover = self.current.clone();
                *older = self.older.clone();
            }
        }
        let ack = Ack {
            branch: BRANCH,
            drive,
            version: record.version,
            chunk: record.chunk,
            new_extents: 0,
            service_micros: self.service_micros,
            durable: self.write_through,
        };
        vec![ReplyFrame { token: 0, branch: BranchId(0), drive, reply: Reply::Acks([ack].into()) }]
    }

    fn apply(&mut self, record: &Record, payload: &Payload) {
        for i in 0..record.range.count {
            self.reported_bad.remove(&(record.chunk.0, record.range.first + i));
            let data = record.kind == RecordKind::Write;
            let block = Block {
                present: true,
                zero: !data,
                bad: false,
                payload: data.then(|| payload.slice(i as usize, 1)),
                version: record.version,
                generation: record.generation,
            };
            self.put((record.chunk.0, record.range.first + i, record.generation), block);
        }
    }

    /// Builds a report of the bad blocks in `range`. Each block is reported only once.
    fn report_bad_blocks(&mut self, scope: &Scope, range: BlockRange, view: View) -> Option<Reply> {
        let chunk = scope.chunk;
        let incarnation = scope.incarnation;
        let visible = |block: u32| {
            let generation = self.visible(chunk.0, block, view).filter(|x| x.bad)?.generation;
            let version = self.extent_version(chunk.0, block / 16, generation);
            Some(BadBlock { block, view, generation, version })
        };
        let mut blocks: Vec<BadBlock> = (range.first..range.end()).filter_map(visible).collect();
        blocks.retain(|b| self.reported_bad.insert((chunk.0, b.block)));
        (!blocks.is_empty()).then_some(Reply::BadBlocks { chunk, incarnation, blocks })
    }

    fn read(&self, chunk: u32, range: BlockRange, view: View) -> Reply {
        let mut runs = vec![];
        let mut checksums = vec![];
        let mut bytes = vec![];
        for b in range.first..range.end() {
            let block = self.visible(chunk, b, view).cloned().unwrap_or_default();
            let version = self.extent_version(chunk, b / 16, block.generation);
            let state = match &block.payload {
                _ if block.bad => BlockState::Bad,
                Some(p) => {
                    checksums.push(Checksum::of(crate::world::CLUSTER, p.bytes()));
                    bytes.extend_from_slice(p.bytes());
                    BlockState::Data
                }
                None if block.zero => BlockState::Zero,
                None => BlockState::Absent,
            };
            runs.push(Run { count: 1, state, version, generation: block.generation });
        }
        Reply::ReadDone { runs, checksums, payload: Payload::copy_of(&bytes) }
    }

    /// Starts a flush, or completes the one in progress. Returns the replies, each with the index of the
    /// session to receive it, or `None` for all sessions.
    pub fn flush_step(&mut self) -> Vec<(Option<u64>, ReplyFrame)> {
        let drive = self.id;
        let frame = |token, reply| ReplyFrame { token, branch: BranchId(0), drive, reply };
        let Some((cover, older, watermarks)) = self.flush.take() else {
            if self.flush_wanted.is_empty() && !std::mem::take(&mut self.self_flush) {
                return vec![];
            }
            self.flush_number += 1;
            self.flush = Some((self.current.clone(), self.older.clone(), self.watermarks));
            return vec![(None, frame(0, Reply::FlushBegun { drive, flush: self.flush_number }))];
        };
        self.stable = cover;
        self.older_stable = older;
        self.watermarks_stable.raise(watermarks);
        let done = self.flush_number;
        let mut v = vec![(None, frame(0, Reply::FlushDone { drive, flush: done }))];
        for (source, token, _) in self.flush_wanted.extract_if(.., |f| f.2 <= done) {
            v.push((Some(source), frame(token, Reply::Flushed)));
        }
        v
    }

    /// Advances the resync of a chunk by one step: compares a view, reads one block, or stores one block.
    /// Returns a reply when the attempt has finished or failed.
    pub fn resync_step(&mut self, chunk: u32, source: &Drive) -> Option<Reply> {
        let resync = self.attempts.get_mut(&chunk)?;
        let (Some(&g), head) = (resync.views.first(), resync.views.len() == 1) else {
            let number = resync.number;
            let bytes_moved = resync.moved;
            self.attempts.remove(&chunk);
            return Some(Reply::ResyncFetched { number, bytes_moved });
        };
        let view = if head { View::Head } else { View::At(g) };
        if !head && source.withdrawn.contains(&g) {
            let number = resync.number;
            self.attempts.remove(&chunk);
            return Some(Reply::ResyncFailed { number, refusal: Refusal::UnknownView });
        }
        let Some(differing) = &mut resync.differing else {
            let of = |drive: &Drive| drive.blocks(chunk).collect::<BTreeSet<u32>>();
            let mut differing: Vec<u32> = of(self).union(&of(source)).copied().collect();
            differing.retain(|&b| !same_data(self.visible(chunk, b, view), source.visible(chunk, b, view)));
            self.attempts.get_mut(&chunk)?.differing = Some(differing);
            return None;
        };
        if let Some((b, block)) = resync.fetched.take() {
            if !(head && resync.written.contains(&b)) {
                resync.moved += 4096;
                let after = resync.after;
                self.older.retain(|k, _| k.0 != chunk || k.1 != b || k.2 <= after || k.2 > g);
                if self.current.get(&(chunk, b)).is_some_and(|x| x.generation > after && x.generation <= g) {
                    self.current.remove(&(chunk, b));
                }
                // If the newest generation was removed, the next older one takes its place.
                let older_generations =
                    self.older.range((chunk, b, Generation(0))..=(chunk, b, Generation(u32::MAX)));
                if !self.current.contains_key(&(chunk, b))
                    && let Some((k, x)) = older_generations.last().map(|(k, x)| (*k, x.clone()))
                {
                    self.older.remove(&k);
                    self.current.insert((chunk, b), x);
                }
                // As in the store, a block that the source lacks becomes zeroes only if the previous view has it.
                // Otherwise it stays absent, so that a clone still reads it from its parent.
                if block.present || self.visible(chunk, b, View::At(after)).is_some() {
                    self.put((chunk, b, g), Block { present: true, ..block });
                }
            }
            return None;
        }
        match differing.pop() {
            Some(b) => {
                let mut block = source.visible(chunk, b, view).cloned().unwrap_or_default();
                block.zero |= block.payload.is_none();
                block.present = source.visible(chunk, b, view).is_some();
                resync.fetched = Some((b, block));
            }
            None => {
                resync.after = resync.views.remove(0);
                resync.differing = None;
            }
        }
        None
    }
}

impl Block {
    pub fn value(&self) -> Value {
        self.payload.as_ref().map_or(0, |p| u64::from_le_bytes(p.bytes()[..8].try_into().unwrap()))
    }
}

fn same_data(a: Option<&Block>, b: Option<&Block>) -> bool {
    let bytes = |x: Option<&Block>| x.and_then(|x| x.payload.clone()).map(|p| p.bytes().to_vec());
    bytes(a) == bytes(b)
}

/// Merges the newest and the older generations into one map.
fn all_generations(current: &Blocks, older: &Layers) -> Layers {
    let newest = current.iter().map(|(k, b)| ((k.0, k.1, b.generation), b.clone()));
    older.iter().map(|(k, b)| (*k, b.clone())).chain(newest).collect()
}

fn visible<'a>(
    current: &'a Blocks,
    older: &'a Layers,
    chunk: u32,
    block: u32,
    view: View,
) -> Option<&'a Block> {
    let newest = current.get(&(chunk, block))?;
    match view {
        View::At(g) if newest.generation > g => {
            older.range((chunk, block, Generation(0))..=(chunk, block, g)).next_back().map(|(_, b)| b)
        }
        _ => Some(newest),
    }
}
