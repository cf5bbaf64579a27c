//! The read cache for sealed views whose replicas are on other nodes: the parents of clones, and snapshots.
//!
//! A *branch* is a volume's data, and a *replica* is one drive's copy of one *chunk* of it. A *sealed view* is a
//! snapshot of a branch, identified by its *generation*, and is never written again. `Node` passes the reads of such
//! views to [`ReadCache::read`] instead of sending them, and routes the cache's [`Output`]. Entries are *extents* of 64
//! KiB.
//!
//! The cache stands between a reader and one replica, and remembers that replica's replies. It does not choose replicas
//! or retry. It either answers a read completely, or sends the original request on, so that the reader sees every
//! refusal and bad block for itself. Blocks are decrypted above it, so it holds only the ciphertext of encrypted
//! volumes.
//!
//! A read takes what it can from memory, waits for the *fetches* in flight that have more, and starts one for the
//! rest. A large fetch first tries the *shared cache*, which the I/O layer keeps in Redis.
//!
//! # Invariants
//!
//! - An entry is used only for a request to the same replica, under the same *configuration* (the chunk's numbered list
//!   of replicas) and *namespace* (a number that changes when the metadata is restored). A sealed view can change when
//!   an operator accepts a stale replica, and its numbers can be reused after a loss of metadata. The first changes the
//!   configuration, and the second the namespace.
//! - A read is answered only if a replica has served its view within [`CONFIRMATION_LIFETIME`]. Readers therefore
//!   still notice that a snapshot was deleted, or that a parent was flattened or consolidated away.
//! - Bad blocks are never stored, and neither is anything from a replica that has not been compared with its peers
//!   since its drive lost power.
//! - A read is dropped without a reply only if its link has closed or its replica has timed out. Its reader then
//!   does the same as without the cache.

mod blocks;
mod fetches;
#[cfg(test)]
mod tests;

pub use blocks::SHARED_VALUE_MAX;

use crate::event::{CacheSettings, Effect};
use crate::status::CacheStats;
use crate::token::INSTANCE_SHIFT;
use blocks::{Assembly, Extent, blocks_of, common, extents_of};
use cache::{Lru, ReadAhead, Reader, Window};
use fetches::{Fetch, Fetches, Stage};
use proto::bugs::Bug;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT, CHUNK_SHIFT_MIN, READER_EPOCH, RESPONSE_TIMEOUT};
use proto::message::{Reply, ReplyFrame, Request, RequestFrame, Scope, View};
use proto::{
    BlockRange, BranchId, ChunkIndex, ClusterId, ConfigNumber, Generation, Incarnation, Map, NodeId, Span,
    Time,
};
use std::collections::VecDeque;

/// How long a view is served from the cache after a replica has last served it.
const CONFIRMATION_LIFETIME: Span = Span::secs(1);
/// How long a fetch waits for the shared cache before it goes to the replica.
const SHARED_TIMEOUT: Span = Span::millis(150);
/// Nothing is read ahead while this many blocks are in flight: 32 MiB.
const IN_FLIGHT_MAX: u64 = 8192;
/// Read-ahead is limited to this fraction of the cache, so that its blocks are not evicted before they are read.
const READ_AHEAD_DIVISOR: u64 = 16;
/// Read-ahead does not cross a multiple of this many blocks, because the chunk may end there.
const SECTION_BLOCKS: u64 = (1 << CHUNK_SHIFT_MIN) / BLOCK as u64;
/// A reader's position is forgotten after this long without a read.
const POSITION_LIFETIME: Span = Span::secs(5);
/// The interval at which expired state is dropped, and the shorter one while much memory remains to be freed.
const CLEANUP_INTERVAL: Span = Span::secs(1);
const CLEANUP_INTERVAL_BUSY: Span = Span::millis(1);

/// One replica's copy of one chunk of a view.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Origin {
    incarnation: Incarnation,
    generation: Generation,
    configuration: ConfigNumber,
    namespace: u64,
    node: NodeId,
    branch: BranchId,
    chunk: ChunkIndex,
}

impl Origin {
    fn view(self) -> (BranchId, Generation) {
        (self.branch, self.generation)
    }

    /// Returns the name of one of its extents in the shared cache.
    fn shared_name(self, extent: u32) -> Vec<u8> {
        let wide = [self.namespace, self.branch.0, self.incarnation.0, self.configuration.0];
        let generation = if Bug::SharedNameWithoutGeneration.fires() { 0 } else { self.generation.0 };
        let narrow = [generation, self.node.0, self.chunk.0, extent];
        let wide = wide.map(u64::to_le_bytes);
        let narrow = narrow.map(u32::to_le_bytes);
        [blocks::FORMAT, wide.as_flattened(), narrow.as_flattened()].concat()
    }
}

/// A read that the cache has taken.
struct Read {
    origin: Origin,
    frame: Box<RequestFrame>,
    assembly: Assembly,
    /// The number of fetches that it waits for.
    outstanding: usize,
    /// The number of its blocks that were neither in memory nor in flight.
    missed: usize,
}

impl Read {
    fn reader(&self) -> Reader {
        Reader(self.frame.token >> INSTANCE_SHIFT)
    }

    /// Describes a fetch for this read that no read waits for yet.
    fn fetch(&self, range: BlockRange, stage: Stage) -> Fetch {
        let origin = self.origin;
        let scope = self.frame.scope;
        let reader = self.reader();
        Fetch { origin, scope, reader, range, stage, deadline: Time::NEVER, waiting: Vec::new() }
    }
}

fn reply_to(request: &RequestFrame, reply: Reply) -> ReplyFrame {
    let Scope { branch, drive, .. } = request.scope;
    ReplyFrame { token: request.token, branch, drive, reply }
}

/// Work for the node.
#[derive(Debug)]
pub(crate) enum Output {
    /// A request to send. If there is no link, the node must call [`ReadCache::on_link_down`].
    Request { node: NodeId, frame: Box<RequestFrame> },
    /// A reply for a session or snapshot reader, on behalf of `node`.
    Reply { node: NodeId, frame: ReplyFrame },
    /// An access to the shared cache.
    Effect(Effect),
}

pub(crate) struct ReadCache {
    cluster: ClusterId,
    settings: CacheSettings,
    /// The key has the extent's index within the chunk.
    entries: Lru<(Origin, u32)>,
    fetches: Fetches,
    /// The reads that wait for fetches, by id.
    reads: Map<u64, Read>,
    last_read: u64,
    /// When a replica has last served each view.
    confirmed: Map<(BranchId, Generation), Time>,
    /// Each reader's position in each chunk, and when it last read there.
    positions: Map<(Reader, Origin), (ReadAhead, Time)>,
    output: VecDeque<Output>,
    /// No timer is due earlier.
    wake_at: Time,
    /// Only the counters of traffic are kept here.
    stats: CacheStats,
}

impl ReadCache {
    /// Creates a cache that is off.
    pub fn new(cluster: ClusterId) -> ReadCache {
        ReadCache {
            cluster,
            settings: CacheSettings::default(),
            entries: Lru::default(),
            fetches: Fetches::default(),
            reads: Map::default(),
            last_read: 0,
            confirmed: Map::default(),
            positions: Map::default(),
            output: VecDeque::new(),
            wake_at: Time::NEVER,
            stats: CacheStats::default(),
        }
    }

    pub fn configure(&mut self, now: Time, settings: CacheSettings) {
        if settings.namespace != self.settings.namespace {
            self.entries.clear();
        }
        self.entries.set_limits(settings.limits);
        self.settings = settings;
        self.wake_at = now;
    }

    pub fn stats(&self) -> CacheStats {
        let entries = &self.entries;
        CacheStats {
            bytes: entries.bytes(),
            entries: entries.entries(),
            evictions: entries.evictions(),
            ..self.stats
        }
    }

    pub fn poll(&mut self) -> Option<Output> {
        self.output.pop_front()
    }

    pub fn next_wake(&self) -> Time {
        self.wake_at
    }

    /// Returns whether a request to another node should be passed to [`read`](Self::read).
    pub fn accepts(&self, frame: &RequestFrame) -> bool {
        frame.scope.epoch == READER_EPOCH && self.cacheable(frame).is_some()
    }

    fn cacheable(&self, frame: &RequestFrame) -> Option<(Generation, BlockRange)> {
        let Request::Read { view: View::At(generation), range, bypass_cache: false, source_process: None } =
            frame.request
        else {
            return None;
        };
        if self.settings.limits.max_bytes == 0 || frame.scope.accept_uncompared {
            return None;
        }
        Some((generation, range))
    }

    /// Takes a read for the replica on `node`. Its token must be the one for the wire.
    pub fn read(&mut self, now: Time, node: NodeId, frame: Box<RequestFrame>) {
        let Some((generation, range)) = self.cacheable(&frame) else {
            self.output.push_back(Output::Request { node, frame });
            return;
        };
        let Scope { branch, chunk, incarnation, configuration, .. } = frame.scope;
        let namespace = self.settings.namespace;
        let origin = Origin { incarnation, generation, configuration, namespace, node, branch, chunk };
        let mut read = Read { origin, frame, assembly: Assembly::new(range), outstanding: 0, missed: 0 };

        self.fill_from_memory(now, &mut read);
        let mut tokens = self.fetch_missing(now, &mut read);
        if self.needs_confirmation(now, origin, &tokens) {
            // One block is enough to show that the view still exists.
            let probe = read.fetch(BlockRange::new(range.first, 1), Stage::Replica { fills_shared: false });
            tokens.push(self.start(now, probe));
        }
        self.read_ahead(now, &read);
        self.wake_at = self.wake_at.min(now + CLEANUP_INTERVAL);

        if tokens.is_empty() {
            self.finish(read);
        } else {
            self.wait_for_fetches(read, tokens);
        }
    }

    /// Returns whether no replica has served the view lately, and none of the fetches in `tokens` will ask one.
    fn needs_confirmation(&self, now: Time, origin: Origin, tokens: &[u64]) -> bool {
        let is_confirmed =
            self.confirmed.get(&origin.view()).is_some_and(|at| now.since(*at) < CONFIRMATION_LIFETIME);
        let asks_replica = |token: &u64| matches!(self.fetches.stage(*token), Some(Stage::Replica { .. }));
        !is_confirmed && !tokens.iter().any(asks_replica)
    }

    fn wait_for_fetches(&mut self, mut read: Read, tokens: Vec<u64>) {
        self.last_read += 1;
        read.outstanding = tokens.len();
        self.reads.insert(self.last_read, read);
        for token in tokens {
            self.fetches.get_mut(token).expect("the fetch is in flight").waiting.push(self.last_read);
        }
    }

    fn fill_from_memory(&mut self, now: Time, read: &mut Read) {
        let range = read.assembly.range();
        for index in extents_of(range) {
            let mut key = (read.origin, index);
            let older = Origin { generation: Generation(key.0.generation.0.saturating_sub(1)), ..key.0 };
            if Bug::CacheIgnoresGeneration.fires_if(|| self.entries.contains(now, &(older, index))) {
                key.0 = older;
            }

            let Some(entry) = self.entries.get(now, &key, read.reader()) else { continue };
            match Extent::decode(index, &entry).filter(|extent| extent.is_intact(self.cluster, range)) {
                Some(extent) => read.assembly.fill(&extent),
                // The memory is faulty. The reader would reject these blocks again and again.
                None => self.entries.remove(&key),
            }
        }
    }

    /// Returns the tokens of the fetches that will bring the blocks that a read lacks, after starting any it needs.
    fn fetch_missing(&mut self, now: Time, read: &mut Read) -> Vec<u64> {
        let range = read.assembly.range();
        let mut missing = read.assembly.missing();
        let mut tokens = Vec::new();
        for (token, fetched) in self.fetches.overlapping(read.origin, range) {
            let blocks = common(range, fetched);
            let covered =
                &mut missing[(blocks.start - range.first) as usize..(blocks.end - range.first) as usize];
            if covered.contains(&true) {
                tokens.push(token);
            }
            covered.fill(false);
        }

        let numbers: Vec<u32> = (range.first..)
            .zip(missing)
            .filter(|(_, is_missing)| *is_missing)
            .map(|(number, _)| number)
            .collect();
        read.missed = numbers.len();
        // One request is cheaper than many, even if it repeats some blocks.
        if let (Some(first), Some(last)) = (numbers.first(), numbers.last()) {
            tokens.extend(self.fetch(now, read, BlockRange::new(*first, last + 1 - first)));
        }
        tokens
    }

    /// Fetches the blocks that a sequential reader will want next.
    fn read_ahead(&mut self, now: Time, read: &Read) {
        let range = read.assembly.range();
        let bytes = self.settings.read_ahead_bytes.min(self.settings.limits.max_bytes / READ_AHEAD_DIVISOR);
        let end = u64::from(range.end()).next_multiple_of(SECTION_BLOCKS);
        let window = Window { length: bytes / BLOCK as u64, entry: BLOCKS_PER_EXTENT.into(), end };
        let (position, read_at) = self.positions.entry((read.reader(), read.origin)).or_default();
        *read_at = now;
        let ahead = position.advance(range.first.into()..range.end().into(), window);
        let Some(ahead) = ahead else { return };
        if self.fetches.blocks() >= IN_FLIGHT_MAX {
            return;
        }

        let [first, end] =
            [ahead.start, ahead.end].map(|block| u32::try_from(block).expect("within a chunk"));
        for gap in self.gaps(now, read.origin, BlockRange::new(first, end - first)) {
            self.fetch(now, read, gap);
        }
    }

    /// Returns the parts of `range` whose extents are neither in memory nor being fetched.
    fn gaps(&self, now: Time, origin: Origin, range: BlockRange) -> Vec<BlockRange> {
        let mut gaps = Vec::<BlockRange>::new();
        for index in extents_of(range) {
            let blocks = common(range, blocks_of(index..index + 1));
            let piece = BlockRange::new(blocks.start, blocks.end - blocks.start);
            if self.entries.contains(now, &(origin, index))
                || self.fetches.overlapping(origin, piece).next().is_some()
            {
                continue;
            }
            match gaps.last_mut() {
                Some(gap) if gap.end() == piece.first => gap.count += piece.count,
                _ => gaps.push(piece),
            }
        }
        gaps
    }

    /// Starts the fetches for a range, and returns their tokens.
    fn fetch(&mut self, now: Time, read: &Read, range: BlockRange) -> Vec<u64> {
        // The shared cache has whole extents. For a small read, a replica is as fast and transfers much less.
        let (range, stage) = if self.settings.shared && range.count >= BLOCKS_PER_EXTENT {
            (blocks_of(extents_of(range)), Stage::Shared)
        } else {
            (range, Stage::Replica { fills_shared: false })
        };

        let mut tokens = Vec::new();
        for first in (range.first..range.end()).step_by(fetches::BLOCKS_MAX as usize) {
            let piece = BlockRange::new(first, fetches::BLOCKS_MAX.min(range.end() - first));
            tokens.push(self.start(now, read.fetch(piece, stage)));
        }
        tokens
    }

    /// Sends the request for the current stage of a fetch, and returns its token.
    fn start(&mut self, now: Time, fetch: Fetch) -> u64 {
        let Fetch { origin, scope, range, stage, .. } = fetch;
        let deadline = now + if stage == Stage::Shared { SHARED_TIMEOUT } else { RESPONSE_TIMEOUT };
        self.wake_at = self.wake_at.min(deadline);
        let token = self.fetches.insert(Fetch { deadline, ..fetch });
        self.output.push_back(if stage == Stage::Shared {
            let names = extents_of(range).map(|index| origin.shared_name(index)).collect();
            Output::Effect(Effect::SharedCacheGet { token, names })
        } else {
            let view = View::At(origin.generation);
            let request = Request::Read { view, range, bypass_cache: false, source_process: None };
            Output::Request { node: origin.node, frame: RequestFrame { token, scope, request }.into() }
        });
        token
    }

    /// Handles the result of a lookup in the shared cache, and requests the remaining extents from the replica.
    pub fn on_shared_values(&mut self, now: Time, token: u64, values: &[Option<Vec<u8>>]) {
        // The lookup may have timed out, in which case the fetch has gone on to the replica.
        if self.fetches.stage(token) != Some(Stage::Shared) {
            return;
        }
        let fetch = self.fetches.remove(token).expect("found above");

        // The values come from outside the cluster, so each is checked. A faulty one counts as missing.
        let mut values = values.iter();
        let mut missing = Vec::new();
        for index in extents_of(fetch.range) {
            let extent = values.next().and_then(|value| Extent::decode(index, value.as_ref()?));
            match extent.filter(|extent| extent.is_complete() && extent.is_intact(self.cluster, fetch.range))
            {
                Some(extent) => {
                    self.stats.shared_hit_bytes += proto::limits::EXTENT as u64;
                    self.deliver(now, &fetch, &extent);
                }
                None => missing.push(index),
            }
        }

        match missing.first().zip(missing.last()) {
            Some((first, last)) => {
                let range = blocks_of(*first..last + 1);
                self.start(now, Fetch { range, stage: Stage::Replica { fills_shared: true }, ..fetch });
            }
            None => self.on_fetched(fetch),
        }
    }

    /// Handles a reply from `node` that has one of the cache's tokens.
    pub fn on_reply(&mut self, now: Time, node: NodeId, frame: &ReplyFrame) {
        let fetch = self.fetches.get_mut(frame.token);
        let Some(fetch) = fetch.filter(|fetch| fetch.origin.node == node && fetch.stage != Stage::Shared)
        else {
            return;
        };

        // The read waits in the replica's node. The readers must learn that too, or they would time out.
        if matches!(frame.reply, Reply::Queued) {
            fetch.deadline = now + RESPONSE_TIMEOUT;
            for read in fetch.waiting.iter().filter_map(|id| self.reads.get(id)) {
                self.output.push_back(Output::Reply { node, frame: reply_to(&read.frame, Reply::Queued) });
            }
            return;
        }

        let fetch = self.fetches.remove(frame.token).expect("found above");
        let Some(extents) = blocks::split_reply(fetch.range, &frame.reply) else {
            // The replica has sent no data. Each reader's own request goes to it, so that the reader sees the refusal.
            for id in &fetch.waiting {
                if let Some(read) = self.reads.remove(id) {
                    self.output.push_back(Output::Request { node, frame: read.frame });
                }
            }
            return;
        };

        self.confirmed.insert(fetch.origin.view(), now);
        self.stats.fetched_bytes += u64::from(fetch.range.count) * BLOCK as u64;
        for extent in &extents {
            self.deliver(now, &fetch, extent);
        }
        if fetch.stage == (Stage::Replica { fills_shared: true }) {
            let complete = extents.iter().filter(|extent| extent.is_complete());
            let entries =
                complete.map(|extent| (fetch.origin.shared_name(extent.index), extent.encode())).collect();
            self.output.push_back(Output::Effect(Effect::SharedCachePut { entries }));
        }
        self.on_fetched(fetch);
    }

    /// Stores an extent that a fetch has brought, and gives its blocks to the waiting reads.
    fn deliver(&mut self, now: Time, fetch: &Fetch, extent: &Extent) {
        let key = (fetch.origin, extent.index);
        // The cache may have been cleared for a new namespace while the fetch was in flight.
        if fetch.origin.namespace == self.settings.namespace {
            // A partial extent is merged with the blocks that the cache already has.
            let earlier = if extent.is_complete() { None } else { self.entries.get(now, &key, fetch.reader) };
            let entry = match earlier.as_ref().and_then(|entry| Extent::decode(extent.index, entry)) {
                Some(earlier) => extent.or(&earlier).encode(),
                None => extent.encode(),
            };
            self.entries.insert(now, key, entry, fetch.reader);
        }

        for id in &fetch.waiting {
            if let Some(read) =
                self.reads.get_mut(id).filter(|read| read.assembly.range().overlaps(extent.range()))
            {
                read.assembly.fill(extent);
                self.entries.touch(&key, read.reader());
            }
        }
    }

    /// Finishes the reads for which this was the last fetch.
    fn on_fetched(&mut self, fetch: Fetch) {
        for id in fetch.waiting {
            let Some(read) = self.reads.get_mut(&id) else { continue };
            read.outstanding -= 1;
            if read.outstanding == 0
                && let Some(read) = self.reads.remove(&id)
            {
                self.finish(read);
            }
        }
    }

    /// Answers a read, or leaves that to the replica if a block is bad there.
    fn finish(&mut self, Read { origin: Origin { node, .. }, frame, assembly, missed, .. }: Read) {
        let hits = assembly.range().count as usize - missed;
        self.output.push_back(match assembly.finish() {
            Some(reply) => {
                self.stats.hit_bytes += (hits * BLOCK) as u64;
                Output::Reply { node, frame: reply_to(&frame, reply) }
            }
            None => Output::Request { node, frame },
        });
    }

    /// Drops the fetches and reads for `node`. Their readers learn of the lost link themselves.
    pub fn on_link_down(&mut self, node: NodeId) {
        self.fetches.remove_if(|fetch| fetch.origin.node == node);
        self.reads.retain(|_, read| read.origin.node != node);
    }

    /// Handles timeouts and frees expired state.
    pub fn maintain(&mut self, now: Time) {
        if now < self.wake_at {
            return;
        }

        for fetch in self.fetches.remove_if(|fetch| fetch.deadline <= now) {
            if fetch.stage == Stage::Shared {
                self.start(now, Fetch { stage: Stage::Replica { fills_shared: false }, ..fetch });
            } else {
                // The replica has not responded. The readers have timeouts of their own, and get no reply.
                for id in &fetch.waiting {
                    self.reads.remove(id);
                }
            }
        }

        self.confirmed.retain(|_, at| now.since(*at) < CONFIRMATION_LIFETIME);
        self.positions.retain(|_, (_, read_at)| now.since(*read_at) < POSITION_LIFETIME);
        let has_more_to_free = self.entries.trim(now);

        let interval = if has_more_to_free { CLEANUP_INTERVAL_BUSY } else { CLEANUP_INTERVAL };
        let is_empty = self.entries.entries() == 0 && self.positions.is_empty() && self.confirmed.is_empty();
        self.wake_at = self.fetches.next_deadline().min(if is_empty { Time::NEVER } else { now + interval });
    }
}
