//! The test environment: a store, its simulated drive, and stand-ins for a session and for metad.

use super::model::{ABSENT, Model};
pub use crate::common::BRANCH;
use crate::common::{self, DRIVE, formatted, mount_params, pages};
use fake_drive::Medium;
use proto::message::{BlockState, Reply, ReplyFrame, ReportedRun, Request, RequestFrame, Run, Scope, View};
use proto::*;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use store::event::FetchedExtent;
use store::event::{DeviceSettings, DiscardPolicy};
use store::view::BlockView;
use store::{Effect, Event, IoId, MountParams, Source, Store};

pub const CHUNKS: u32 = 2;
/// The number of extents per chunk that the walk uses.
pub const EXTENTS: u32 = 5;
pub const BLOCKS: u32 = EXTENTS * 16;

/// A write that has not been acknowledged.
#[derive(Clone)]
pub struct PendingWrite {
    pub record: Record,
    pub payload: Payload,
    /// The connection that the write was last sent on.
    pub source: Source,
}

/// A chunk and block, and the block's value.
pub type BlockValue = ((u32, u32), u64);

/// A read in flight.
pub struct PendingRead {
    pub chunk: u32,
    pub first: u32,
    pub view: View,
    /// For each block, the index in its history of the oldest write that the read may return.
    pub oldest_allowed: Vec<usize>,
}

/// A sequence of operations that random steps practically never produce.
type Opening = fn(&mut World) -> Result<(), String>;

pub struct World {
    pub rng: Xoshiro256PlusPlus,
    pub medium: Medium,
    pub store: Store,
    pub now: Time,
    pub boot: u8,
    mounts: u64,
    pub model: Model,
    pub pending: Vec<PendingWrite>,
    pub source: Source,
    pub value: u64,
    pub generation: u32,
    pub incarnations: [u64; CHUNKS as usize],
    events: u64,
    pub queue: VecDeque<IoId>,
    pub steps: u64,
    pub mounted: bool,
    /// False from a crash until the model has adopted the surviving state.
    pub settled: bool,
    /// True if the branch is a clone, so that zero and absent blocks differ.
    pub parent: bool,
    /// True if the drive's cache survives a power loss, which only the operator's declaration tells the store.
    declared: bool,
    pub trace: bool,
    map_bytes: u64,
    /// The time after which layers are packed or thinned.
    settle_time: Span,
    /// Whether the volume asks for compression now, or `None` if it never does.
    compression: Option<bool>,
    /// Whether each write is followed by [`World::probe_crash`].
    probes: bool,
    /// A sequence that precedes the random steps, until it has run.
    opening: Option<Opening>,
    pub connection: Connection,
    pub session: SessionModel,
    pub snapshots: SnapshotModel,
    pub replicas: ReplicaOrders,
}

/// Requests in flight on the current connection. They are forgotten when it ends.
#[derive(Default)]
pub struct Connection {
    /// For each flush in flight, the oldest unacknowledged version and the event count when it began.
    flushes: BTreeMap<u64, (Version, u64)>,
    reads: BTreeMap<u64, PendingRead>,
    /// The resync attempt: its number, its chunk, the first version written during it, and whether the store has
    /// confirmed it.
    attempt: Option<(u64, u32, Version, bool)>,
    /// The fetches in flight by token: chunk, extent, version, and the first version of their attempt.
    fetches: BTreeMap<u64, (u32, u32, Version, Version)>,
    /// The runs in the parts of a fence report that have arrived so far.
    reported_runs: Vec<ReportedRun>,
}

/// The state of the session that the test plays.
#[derive(Default)]
pub struct SessionModel {
    pub epoch: Epoch,
    /// True unless a fence is waiting for its report.
    pub fenced: bool,
    seq: u64,
    pub durable: Version,
    pub doubt: bool,
    token: u64,
    fence_token: u64,
    doubt_token: u64,
    /// True while a `ClearDoubt` request has no response.
    pub doubt_ending: bool,
}

/// The snapshots of the branch, as metad would know them.
#[derive(Default)]
pub struct SnapshotModel {
    /// The sealed generations that are retained as snapshots.
    pub retained: BTreeSet<u32>,
    /// For each chunk, the generations that its replica really holds.
    pub held: [BTreeSet<u32>; CHUNKS as usize],
    /// For each chunk, true if metad considers its replica stale.
    pub behind: [bool; CHUNKS as usize],
    /// Retention lists that were issued and may still be delivered.
    pub lists: Vec<RetentionList>,
    /// The index of the newest list issued.
    pub index: u64,
    /// The index of the newest list that the store has confirmed.
    pub confirmed: u64,
}

/// The progress of the orders to create and delete replicas.
#[derive(Default)]
pub struct ReplicaOrders {
    pub created: bool,
    pub creating: bool,
    /// The chunk whose deletion is ordered but not yet confirmed.
    pub deleting: Option<u32>,
}

impl World {
    pub fn new(seed: u64) -> World {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let volatile = rng.random_ratio(4, 5);
        let ring = 32 + 96 * (seed % 2);
        let size = (32 + ring + 144 + 16 * rng.random_range(18..50u64)) * 4096;
        let map_bytes = 256 << rng.random_range(0..7);
        let medium = formatted(size, Some(ring * 4096), volatile);
        let declared = !volatile && rng.random();
        let store =
            Store::new(MountParams { volatile_cache: volatile || declared, ..mount_params(size, 1, 1) });
        let mut world = World {
            rng,
            medium,
            store,
            now: Time(1),
            boot: 1,
            mounts: 1,
            model: Model::default(),
            pending: Vec::new(),
            source: Source(1),
            value: 0,
            generation: 1,
            incarnations: [11, 12],
            events: 0,
            queue: VecDeque::new(),
            steps: 0,
            mounted: false,
            settled: true,
            parent: seed % 3 == 2,
            declared,
            map_bytes,
            settle_time: [Span::millis(2), Span::millis(500), Span::secs(3600)][(seed / 2 % 3) as usize],
            compression: (seed % 5 < 3).then_some(true),
            probes: seed.is_multiple_of(4),
            opening: match seed % 14 {
                4 => Some(World::merge_a_thinned_layer),
                // These seeds have short steps, so a batch takes only one large write.
                6 => Some(World::fence_behind_large_writes),
                _ => None,
            },
            trace: std::env::var("WALK_TRACE").is_ok(),
            connection: Connection::default(),
            session: SessionModel { epoch: Epoch(1), fenced: true, ..SessionModel::default() },
            snapshots: SnapshotModel::default(),
            replicas: ReplicaOrders::default(),
        };
        world.model.unwritten = if world.parent { ABSENT } else { 0 };
        world.drain().expect("a mount starts with reads only");
        world
    }
    pub fn random(&mut self, bound: u64) -> u64 {
        self.rng.random_range(0..bound.max(1))
    }
    /// Returns true if the kernel would report a volatile cache.
    pub fn reports_cache(&self) -> bool {
        self.medium.is_volatile() || self.declared
    }
    pub fn remount(&mut self) {
        self.mounts += 1;
        let params = mount_params(self.medium.size(), self.boot, self.mounts);
        let volatile_cache = self.reports_cache();
        self.store = Store::new(MountParams { now: self.now, volatile_cache, ..params });
        self.mounted = false;
        self.settled = false;
        self.queue.clear();
    }
    fn token(&mut self) -> u64 {
        self.session.token += 1;
        self.session.token
    }
    /// Returns the version of the oldest unacknowledged write.
    fn oldest_pending(&self) -> Option<Version> {
        self.pending.iter().map(|pending| pending.record.version).min()
    }
    /// Returns a random number below `bound`.
    fn below(&mut self, bound: u32) -> u32 {
        self.random(u64::from(bound)) as u32
    }
    /// Returns the scope for a request, with the session's current watermarks.
    fn scope(&self, chunk: u32) -> Scope {
        let committed = self
            .oldest_pending()
            .map_or(Version::new(self.session.epoch, self.session.seq), Version::previous);
        Scope {
            chunk: ChunkIndex(chunk),
            epoch: self.session.epoch,
            incarnation: Incarnation(self.incarnations[chunk as usize]),
            watermarks: Watermarks { committed, durable: self.session.durable },
            ..common::scope()
        }
    }

    pub fn event(&mut self, event: Event) -> Result<(), String> {
        if self.trace {
            println!("{:4} {}", self.steps, abbreviate(&event));
        }
        self.store.handle(self.now, event);
        self.drain()
    }
    fn send(&mut self, source: Source, token: u64, scope: Scope, request: Request) -> Result<(), String> {
        self.event(Event::Request { source, frame: RequestFrame { token, scope, request }.into() })
    }
    pub fn drain(&mut self) -> Result<(), String> {
        let mut has_written = false;
        while let Some(e) = self.store.poll() {
            if self.trace {
                println!("          -> {}", abbreviate(&e));
            }
            match e {
                Effect::Io { io, op } => {
                    has_written |= matches!(op, store::IoOp::Write { .. });
                    self.medium.submit(io, op);
                    self.queue.push_back(io);
                }
                Effect::Reply { source, frame } => self.reply(source, frame)?,
                Effect::Broadcast { frame } => self.broadcast(&frame.reply),
                Effect::FetchApplied { token, result } => {
                    self.events += 1;
                    let Some((chunk, extent, version, attempt_start)) =
                        self.connection.fetches.remove(&token)
                    else {
                        continue;
                    };
                    if result.is_ok() && self.connection.attempt.is_some() {
                        for b in extent * 16..extent * 16 + 16 {
                            let history = self.model.history((chunk, b));
                            let newer = history.iter().any(|write| write.version >= attempt_start);
                            if !newer
                                && let Some(write) = history.iter_mut().find(|write| write.version == version)
                            {
                                write.acked = true;
                                write.done_at = self.events;
                            }
                        }
                    }
                }
                Effect::Mounted(o) => {
                    self.mounted = true;
                    if o.drive != DRIVE {
                        return Err("the mount reported the wrong drive id".into());
                    }
                }
                Effect::Failed(f) => return Err(format!("the store failed: {f}")),
                Effect::Deleted { replicas } => self.deleted(replicas[0].chunk.0),
                Effect::RetentionApplied { index, .. } => {
                    self.snapshots.confirmed = self.snapshots.confirmed.max(index.0)
                }
                Effect::Paused(failure) => panic!("an ordinary mount has paused: {failure}"),
                Effect::Closed | Effect::Grown(_) | Effect::Notice(_) | Effect::ReadBack { .. } => {}
            }
        }
        if has_written && self.probes {
            self.probe_crash().map_err(|error| format!("after a crash at this write: {error}"))?;
        }
        Ok(())
    }
    fn deleted(&mut self, chunk: u32) {
        if self.replicas.deleting.take() == Some(chunk) {
            self.replace_replica(chunk);
            self.replicas.created = false;
        }
    }
    /// Gives a chunk a new, empty replica.
    pub fn replace_replica(&mut self, chunk: u32) {
        self.incarnations[chunk as usize] += 100;
        self.model.blocks.retain(|at, _| at.0 != chunk);
        self.snapshots.held[chunk as usize].clear();
        self.snapshots.behind[chunk as usize] = true;
    }
    fn broadcast(&mut self, reply: &Reply) {
        if !self.settled {
            return;
        }
        match reply {
            Reply::FlushBegun { flush, .. } => {
                let note =
                    self.oldest_pending().unwrap_or(Version::new(self.session.epoch, self.session.seq + 1));
                self.connection.flushes.insert(*flush, (note, self.events));
            }
            Reply::FlushDone { flush, .. } => {
                if let Some((note, begun)) = self.connection.flushes.remove(flush) {
                    self.model.mark_flushed(note, begun);
                    if note.seq > 0 {
                        self.session.durable = self.session.durable.max(note.previous());
                    }
                }
            }
            _ => {}
        }
    }
    fn reply(&mut self, source: Source, frame: ReplyFrame) -> Result<(), String> {
        if source != self.source {
            return Ok(());
        }
        match frame.reply {
            Reply::Acks(acks) => {
                for ack in &acks {
                    self.pending.retain(|pending| pending.record.version != ack.version);
                    self.model.acked(ack.version);
                }
                if acks.iter().any(|ack| ack.durable) {
                    self.broadcast(&Reply::FlushBegun { drive: DRIVE, flush: 0 });
                    self.broadcast(&Reply::FlushDone { drive: DRIVE, flush: 0 });
                }
            }
            Reply::FlushBegun { .. } | Reply::FlushDone { .. } => self.broadcast(&frame.reply),
            Reply::Refused { refusal, version } => self.refused(refusal, version)?,
            Reply::FenceReport(mut report) if frame.token == self.session.fence_token => {
                self.connection.reported_runs.append(&mut report.runs);
                if report.more {
                    return Ok(());
                }
                report.runs = std::mem::take(&mut self.connection.reported_runs);
                self.session.fenced = true;
                self.check_report(&report)?;
                self.start_session()?;
            }
            Reply::Done => {
                if frame.token == self.session.doubt_token {
                    self.session.doubt = false;
                    self.session.doubt_ending = false;
                } else if let Some(attempt) = &mut self.connection.attempt
                    && attempt.0 == frame.token
                {
                    attempt.3 = true;
                } else if self.replicas.creating {
                    self.replicas.created = true;
                    self.replicas.creating = false;
                }
            }
            Reply::ReadDone { runs, checksums, payload } => {
                if let Some(r) = self.connection.reads.remove(&frame.token) {
                    self.check_read(&r, &runs, checksums.len(), &payload)?;
                }
            }
            _ => {}
        }
        Ok(())
    }
    fn refused(&mut self, refusal: Refusal, version: Version) -> Result<(), String> {
        match refusal {
            // The write was never applied, so remove it from the model.
            Refusal::NoSpace => {
                self.pending.retain(|pending| pending.record.version != version);
                for history in self.model.blocks.values_mut() {
                    history.retain(|write| write.version != version || write.acked);
                }

                Ok(())
            }
            Refusal::DriveNotConfirmed
            | Refusal::UnknownReplica
            | Refusal::ShuttingDown
            | Refusal::ResyncAborted => Ok(()),
            other => Err(format!("refused: {other:?} {version}")),
        }
    }
    /// Starts a new session, which adopts the store's current content.
    fn start_session(&mut self) -> Result<(), String> {
        self.pending.clear();
        for (at, value) in self.content(View::Head)? {
            let place = self.model.allows(at, View::Head, value, false)?;
            let history = self.model.history(at);
            history.truncate(place + 1);
            for write in history {
                write.acked = true;
            }
        }
        Ok(())
    }

    /// Performs one random action, and then checks the store.
    pub fn step(&mut self) -> Result<(), String> {
        self.steps += 1;
        self.now = self.now + Span::micros(20);
        if !self.mounted {
            self.complete_some()?;
        } else if self.store.is_serving() && !self.replicas.created {
            self.create()?;
        } else if self.ready()
            && let Some(opening) = self.opening.take()
        {
            opening(self)?;
        } else {
            match self.random(124) {
                0..=21 => self.write_small()?,
                22..=29 => self.write_large()?,
                30..=35 => self.zero()?,
                36..=47 => self.event(Event::IterationEnd)?,
                48..=74 => self.complete_some()?,
                75..=77 => self.flush()?,
                78..=82 => self.pass_time()?,
                83..=85 => self.read()?,
                86..=87 => self.reconnect()?,
                88 => self.fence()?,
                89..=90 => self.confirm()?,
                91 => self.seal(),
                92..=93 => self.attempt()?,
                94..=95 => self.fetch()?,
                96 => self.delete()?,
                97 => self.end_doubt()?,
                98 => self.old_epoch()?,
                99 => self.crash()?,
                100..=101 => self.change_snapshots(),
                102..=103 => self.deliver_list()?,
                104..=107 => self.commit()?,
                110 => self.grow()?,
                111..=123 => self.complete_many()?,
                108 => self.enable_cache()?,
                _ => self.fetch_sealed_view()?,
            }
        }
        self.check()
    }
    pub fn create(&mut self) -> Result<(), String> {
        if self.replicas.creating || self.replicas.deleting.is_some() {
            return self.busy();
        }
        let geometry = Geometry { size: 64 << 20, chunk_shift: 24 };
        let parent = self.parent.then_some((BranchId(3), Generation(2)));
        let mut request = common::create(geometry, parent, self.generation, &self.incarnations);
        if let Request::Create { info, .. } = &mut request {
            info.label = self.label();
        }
        self.replicas.creating = true;
        let token = self.token();
        let scope = self.scope(0);
        self.send(self.source, token, scope, request)?;
        self.event(Event::IterationEnd)
    }
    fn label(&self) -> VolumeLabel {
        common::label(self.compression == Some(true), self.snapshots.index)
    }

    /// Adds a region that is full of garbage.
    fn grow(&mut self) -> Result<(), String> {
        if self.random(4) > 0 {
            return Ok(());
        }
        let offset = self.medium.size();
        let length = 18 << 16;
        self.medium.grow(offset + length);
        self.medium.put(offset, &pages(&[7; 32]));
        self.event(Event::Grow { offset, length })
    }

    /// Lets a checkpoint or the cleaner pass through several stages.
    fn complete_many(&mut self) -> Result<(), String> {
        self.now = self.now + Span::millis(3);
        (0..4).try_for_each(|_| {
            // The packer compresses in timed steps.
            self.now = self.now + Span::micros(500);
            self.busy()
        })
    }

    /// Deletes a snapshot just after one of its layers has been thinned, while the head's layer above it has a home.
    fn merge_a_thinned_layer(&mut self) -> Result<(), String> {
        // The snapshot gets a home with four blocks of data, which must not be thinned yet.
        self.event(Event::SettleTime(Span::secs(3600)))?;
        self.write(0, 0, 16)?;
        self.rest()?;
        self.discard(0, 4, 12)?;
        self.rest()?;
        self.flush()?;
        self.rest()?;
        self.seal();
        self.deliver_list()?;

        // The head lacks one of those blocks. It gets a home because there is no memory for a sparse layer.
        self.write(0, 1, 15)?;
        self.rest()?;
        self.event(Event::HistoryLimit { bytes: 0 })?;
        self.rest()?;

        // Each layer now has a home in the last checkpoint. Thinning the snapshot's layer starts the next checkpoint.
        // The drive delays that checkpoint's I/O until the snapshot has been deleted.
        self.event(Event::HistoryLimit { bytes: 1 << 20 })?;
        self.event(Event::SettleTime(Span::millis(2)))?;
        for _ in 0..5 {
            self.now = self.now + Span::millis(3);
            self.wake()?;
        }
        let delayed = std::mem::take(&mut self.queue);
        self.snapshots.retained.clear();
        self.issue_list();
        self.deliver_list()?;
        self.rest()?;
        self.queue.extend(delayed);
        self.configure()
    }

    /// Fences a session that has sent more large writes than fit into the batches before the fence's report.
    fn fence_behind_large_writes(&mut self) -> Result<(), String> {
        for (chunk, extent) in (0..CHUNKS).flat_map(|chunk| (0..EXTENTS).map(move |extent| (chunk, extent))) {
            self.write(chunk, extent * 16, 16)?;
        }
        self.fence()?;
        while !self.session.fenced && !self.queue.is_empty() {
            self.complete(0)?;
            // The parts of a report follow each other in timed steps.
            for _ in 0..20 {
                self.now = self.now + Span::micros(500);
                self.wake()?;
            }
        }
        Ok(())
    }

    /// Completes all I/O during 40 seconds, which is enough for a checkpoint.
    fn rest(&mut self) -> Result<(), String> {
        for _ in 0..40 {
            self.event(Event::IterationEnd)?;
            while !self.queue.is_empty() {
                self.complete(0)?;
                self.event(Event::IterationEnd)?;
            }
            self.now = self.now + Span::secs(1);
            self.wake()?;
        }
        self.check()
    }

    fn busy(&mut self) -> Result<(), String> {
        self.event(Event::IterationEnd)?;
        self.complete_some()
    }
    fn ready(&self) -> bool {
        self.store.is_serving() && self.replicas.created && self.session.fenced && self.pending.len() < 12
    }
    fn is_busy(&self, chunk: u32, first: u32, count: u32) -> bool {
        let range = BlockRange::new(first, count);
        let overlaps = |record: &Record| record.chunk.0 == chunk && record.range.overlaps(range);
        self.replicas.deleting == Some(chunk) || self.pending.iter().any(|pending| overlaps(&pending.record))
    }
    fn record(&mut self, kind: RecordKind, chunk: u32, first: u32, payload: &Payload, count: u32) -> Record {
        self.session.seq += 1;
        let range = BlockRange::new(first, count);
        let record = common::record(kind, self.generation, self.session.seq, range, payload);
        let Scope { chunk, incarnation, epoch, .. } = self.scope(chunk);
        Record { chunk, incarnation, version: Version::new(epoch, self.session.seq), ..record }
    }
    fn write(&mut self, chunk: u32, first: u32, count: u32) -> Result<(), String> {
        if !self.ready() || self.is_busy(chunk, first, count) {
            return Ok(());
        }
        let values: Vec<u64> = (1..=u64::from(count)).map(|i| self.value + i).collect();
        self.value += u64::from(count);
        let payload = pages(&values);
        let record = self.record(RecordKind::Write, chunk, first, &payload, count);
        for (b, v) in (first..).zip(&values) {
            self.model.sent((chunk, b), *v, record.version, self.generation);
        }
        self.submit(PendingWrite { record, payload, source: self.source })
    }
    fn submit(&mut self, pending: PendingWrite) -> Result<(), String> {
        self.pending.retain(|q| q.record.version != pending.record.version);
        let pending = PendingWrite { source: self.source, ..pending };
        self.pending.push(pending.clone());
        let scope = self.scope(pending.record.chunk.0);
        let request = Request::Write { record: pending.record, payload: pending.payload, has_credit: true };
        self.send(self.source, 0, scope, request)
    }
    fn write_small(&mut self) -> Result<(), String> {
        let chunk = self.below(CHUNKS);
        let first = self.below(BLOCKS);
        let count = 1 + self.random(3) as u32;
        let count = count.min(16 - first % 16);
        self.write(chunk, first, count)
    }
    fn write_large(&mut self) -> Result<(), String> {
        let chunk = self.below(CHUNKS);
        let extent = self.below(EXTENTS);
        self.write(chunk, extent * 16, 16)
    }
    fn zero(&mut self) -> Result<(), String> {
        let chunk = self.below(CHUNKS);
        let mut first = self.below(BLOCKS);
        let mut count = (1 + self.random(40) as u32).min(BLOCKS - first);
        if self.random(2) == 0 {
            first = first / 16 * 16;
            count = 16;
        }
        self.discard(chunk, first, count)
    }
    fn discard(&mut self, chunk: u32, first: u32, count: u32) -> Result<(), String> {
        if !self.ready() || self.is_busy(chunk, first, count) {
            return Ok(());
        }
        let record = self.record(RecordKind::Zero, chunk, first, &Payload::empty(), count);
        for b in first..first + count {
            self.model.sent((chunk, b), 0, record.version, self.generation);
        }
        self.submit(PendingWrite { record, payload: Payload::empty(), source: self.source })
    }
    /// Completes up to three I/Os, sometimes out of order.
    pub fn complete_some(&mut self) -> Result<(), String> {
        for _ in 0..1 + self.random(3) {
            if self.queue.is_empty() && !self.mounted {
                self.now = self.now + Span::millis(1);
                self.wake()?;
            }
            if self.queue.is_empty() {
                return Ok(());
            }
            let at = self.random(self.queue.len() as u64) as usize;
            let at = if self.random(3) == 0 { at } else { 0 };
            self.complete(at)?;
        }
        Ok(())
    }
    pub fn complete(&mut self, at: usize) -> Result<(), String> {
        let io = self.queue.remove(at).expect("in range");
        let result = self.medium.complete(io);
        self.event(Event::Io { io, result })
    }
    pub fn flush(&mut self) -> Result<(), String> {
        if !self.ready() {
            return Ok(());
        }
        let token = self.token();
        let scope = self.scope(0);
        self.send(self.source, token, scope, Request::Flush)
    }
    /// Sends one or more writes with a flush right behind each, as a session does for a database.
    fn commit(&mut self) -> Result<(), String> {
        for _ in 0..1 + self.random(3) {
            self.write_small()?;
            self.flush()?;
            for _ in 0..self.random(6) {
                self.busy()?;
            }
        }
        Ok(())
    }
    fn enable_cache(&mut self) -> Result<(), String> {
        if self.reports_cache() || self.random(4) > 0 {
            return Ok(());
        }
        self.medium.enable_cache();
        self.event(Event::CacheEnabled)
    }
    fn pass_time(&mut self) -> Result<(), String> {
        let span = match self.random(3) {
            0 => Span::millis(5),
            1 => Span::millis(1100),
            _ => Span::secs(6),
        };
        self.now = self.now + span;
        self.wake()
    }
    pub fn wake(&mut self) -> Result<(), String> {
        for _ in 0..50 {
            if self.store.next_wake() > self.now {
                return Ok(());
            }
            self.event(Event::Wake)?;
        }
        Err("the store keeps asking to be woken without making progress".into())
    }
    fn read(&mut self) -> Result<(), String> {
        if !self.ready() {
            return Ok(());
        }
        let chunk = self.below(CHUNKS);
        let first = self.below(BLOCKS);
        let count = (1 + self.random(24) as u32).min(BLOCKS - first);
        let sealed = self.below(self.generation);
        let withdrawn = |(_, open, retained): (CommitIndex, Generation, Generations)| {
            Generation(sealed) < open && !retained.contains(Generation(sealed))
        };
        let is_withdrawn = self.store.retention(BRANCH).is_some_and(withdrawn);
        let view = if sealed == 0 || is_withdrawn { View::Head } else { View::At(Generation(sealed)) };
        let oldest_allowed = (first..first + count)
            .map(|b| self.model.visible((chunk, b), view).iter().rposition(|write| write.acked).unwrap_or(0))
            .collect();
        let token = self.token();
        self.connection.reads.insert(token, PendingRead { chunk, first, view, oldest_allowed });
        let request = Request::Read {
            view,
            range: BlockRange::new(first, count),
            bypass_cache: self.random(3) == 0,
            source_process: None,
        };
        let scope = self.scope(chunk);
        self.send(self.source, token, scope, request)
    }
    /// Switches to a new connection, and forgets the requests of the old one.
    pub fn new_source(&mut self) {
        self.source = Source(self.source.0 + 1);
        self.connection = Connection::default();
    }
    fn reconnect(&mut self) -> Result<(), String> {
        if !self.store.is_serving() || !self.replicas.created || !self.session.fenced {
            return Ok(());
        }
        let old = self.source;
        self.new_source();
        self.event(Event::SourceClosed { source: old })?;
        self.resend()
    }
    pub fn resend(&mut self) -> Result<(), String> {
        if !self.store.is_serving() || !self.replicas.created || !self.session.fenced {
            return Ok(());
        }
        for pending in self.pending.clone() {
            if pending.source != self.source {
                self.submit(pending)?;
            }
        }
        Ok(())
    }
    pub fn fence(&mut self) -> Result<(), String> {
        if !self.store.is_serving() || !self.replicas.created {
            return Ok(());
        }
        let old = self.source;
        self.new_source();
        if self.random(2) == 0 {
            self.event(Event::SourceClosed { source: old })?;
        }
        if self.session.fenced {
            self.session.epoch = Epoch(self.session.epoch.0 + 1);
            self.session.seq = 0;
        }
        self.session.fenced = false;
        self.session.fence_token = self.token();
        let mut scope = self.scope(0);
        scope.watermarks = Watermarks::default();
        let request = Request::Fence { number: 1, holder: NodeId(1), size: 64 << 20 };
        self.send(self.source, self.session.fence_token, scope, request)?;
        self.event(Event::IterationEnd)
    }
    pub fn confirm(&mut self) -> Result<(), String> {
        if self.store.is_serving() {
            return Ok(());
        }
        self.event(Event::Confirmed)?;
        self.configure()
    }
    pub fn configure(&mut self) -> Result<(), String> {
        self.event(Event::MapLimit { bytes: self.map_bytes })?;
        self.event(Event::HistoryLimit { bytes: self.map_bytes })?;
        self.event(Event::SettleTime(self.settle_time))?;
        let discard = DiscardPolicy { bytes_per_sec: std::num::NonZeroU64::MAX, delay: Span::micros(100) };
        let discard = Some(discard);
        let power_loss_protected = self.declared;
        self.event(Event::Device(DeviceSettings {
            io_timeout: Span(0),
            discard,
            fua: true,
            power_loss_protected,
        }))
    }
    /// Seals the current generation if all writes are acknowledged and flushed, and usually retains it.
    fn seal(&mut self) {
        let flushed = self.model.blocks.values().flatten().all(|write| write.flushed);
        if self.ready()
            && self.pending.is_empty()
            && flushed
            && self.generation < 5
            && self.connection.attempt.is_none()
        {
            if self.random(3) > 0 {
                self.snapshots.retained.insert(self.generation);
            }
            for chunk in (0..CHUNKS as usize).filter(|c| !self.snapshots.behind[*c]) {
                self.snapshots.held[chunk].insert(self.generation);
            }
            self.generation += 1;
            self.issue_list();
        }
    }
    /// Issues a retention list with metad's current state.
    pub fn issue_list(&mut self) {
        self.snapshots.index += 1;
        let behind = (0..CHUNKS as usize).filter(|c| self.snapshots.behind[*c]);
        self.snapshots.lists.push(RetentionList {
            branch: BRANCH,
            index: CommitIndex(self.snapshots.index),
            last_incarnation: Incarnation(self.incarnations[0].max(self.incarnations[1])),
            first_unsealed: Generation(self.generation),
            head: Generation(self.generation),
            has_volume: true,
            retained: self.snapshots.retained.iter().map(|g| Generation(*g)).collect(),
            incomplete: behind.map(|c| (ChunkIndex(c as u32), Incarnation(self.incarnations[c]))).collect(),
            label: self.label(),
            size: 0,
        });
    }
    /// Deletes a snapshot, marks the stale replicas as complete, loses a list, or turns compression on or off. Then
    /// issues a new list.
    fn change_snapshots(&mut self) {
        match self.random(4) {
            0 => {
                let index = self.steps as usize % self.snapshots.retained.len().max(1);
                if let Some(g) = self.snapshots.retained.iter().nth(index).copied() {
                    self.snapshots.retained.remove(&g);
                }
            }
            // A recreated replica is empty in all views, which matches the model, so it holds them all.
            1 if self.replicas.created && self.replicas.deleting.is_none() => {
                for chunk in 0..CHUNKS as usize {
                    if std::mem::take(&mut self.snapshots.behind[chunk]) {
                        self.snapshots.held[chunk] = self.snapshots.retained.clone();
                    }
                }
            }
            2 if !self.snapshots.lists.is_empty() => {
                let at = self.random(self.snapshots.lists.len() as u64) as usize;
                self.snapshots.lists.remove(at);
            }
            _ => self.compression = self.compression.map(|is_on| !is_on),
        }
        if self.generation > 1 || (self.compression.is_some() && self.replicas.created) {
            self.issue_list();
        }
    }
    /// Delivers a random outstanding list, and sometimes keeps it for another delivery.
    fn deliver_list(&mut self) -> Result<(), String> {
        if self.snapshots.lists.is_empty() {
            return Ok(());
        }
        let at = self.random(self.snapshots.lists.len() as u64) as usize;
        let list = if self.random(3) == 0 {
            self.snapshots.lists[at].clone()
        } else {
            self.snapshots.lists.remove(at)
        };
        self.event(Event::Retention(list))
    }
    /// Fetches an extent of a sealed view with the content that it already has, which must change nothing.
    fn fetch_sealed_view(&mut self) -> Result<(), String> {
        let Some((attempt, chunk, _, true)) = self.connection.attempt else { return Ok(()) };
        let Some((_, open, retained)) = self.store.retention(BRANCH) else { return Ok(()) };
        if !self.ready() || self.replicas.deleting == Some(chunk) || self.generation == 1 {
            return Ok(());
        }
        let view = Generation(1 + self.random(u64::from(self.generation) - 1) as u32);
        let extent = self.below(EXTENTS);
        let mut runs = Vec::new();
        let mut values = Vec::new();
        for b in extent * 16..extent * 16 + 16 {
            let at = (ChunkIndex(chunk), b, View::At(view));
            let Some((state, version)) = self.store.block(BRANCH, at.0, at.1, at.2, &self.medium) else {
                return Ok(());
            };
            let value =
                self.model.value_of(state).ok_or("the block has a checksum that was never written")?;
            let state = match state {
                BlockView::Data(_) => {
                    values.push(value);
                    BlockState::Data
                }
                BlockView::Zero => BlockState::Zero,
                BlockView::Absent => BlockState::Absent,
            };
            runs.push(Run { count: 1, state, version, generation: view });
        }
        let withdrawn = view < open && !retained.contains(view);
        if withdrawn || (values.is_empty() && self.random(4) > 0) {
            return Ok(());
        }
        let previous_view =
            retained.before(view).filter(|previous| *previous < view).unwrap_or(Generation(0));
        let fetch = common::fetched(self.token(), attempt, extent, runs, pages(&values));
        self.send_fetch(chunk, FetchedExtent { generation: view, previous_view, ..fetch })
    }
    /// Delivers `fetch` to `chunk` on behalf of the current session.
    fn send_fetch(&mut self, chunk: u32, fetch: FetchedExtent) -> Result<(), String> {
        let fetch = FetchedExtent {
            epoch: self.session.epoch,
            source: self.source,
            chunk: ChunkIndex(chunk),
            ..fetch
        };
        self.event(Event::ResyncFetch(fetch))
    }
    fn attempt(&mut self) -> Result<(), String> {
        if !self.ready() || !self.pending.is_empty() {
            return Ok(());
        }
        let chunk = self.below(CHUNKS);
        if self.replicas.deleting == Some(chunk) {
            return Ok(());
        }
        let token = self.token();
        let views = self.snapshots.retained.iter().map(|g| Generation(*g)).collect();
        let attempt = common::attempt(self.scope(chunk), token, self.generation, views);
        let attempt_start = Version::new(self.session.epoch, self.session.seq + 1);
        self.connection.attempt = Some((token, chunk, attempt_start, false));
        let scope = self.scope(chunk);
        self.send(self.source, token, scope, Request::ResyncBegin { attempt })?;
        self.event(Event::IterationEnd)
    }
    /// Fetches new random content into the head.
    fn fetch(&mut self) -> Result<(), String> {
        let Some((attempt, chunk, attempt_start, true)) = self.connection.attempt else { return Ok(()) };
        if !self.ready() || self.replicas.deleting == Some(chunk) {
            return Ok(());
        }
        let extent = self.below(EXTENTS);
        if self.connection.fetches.values().any(|pending| (pending.0, pending.1) == (chunk, extent)) {
            return Ok(());
        }
        // Use a unique version below all of the session's, which identifies the fetch in the history.
        self.value += 1;
        let version = Version::new(Epoch(0), self.value);
        let mut runs = Vec::new();
        let mut values = Vec::new();
        for b in extent * 16..extent * 16 + 16 {
            let data = self.random(3) > 0;
            self.value += 1;
            let value = if data { self.value } else { 0 };
            self.model.fetched((chunk, b), value, version, attempt_start, self.generation);
            let state = if data { BlockState::Data } else { BlockState::Zero };
            runs.push(Run { count: 1, state, version, generation: Generation(self.generation) });
            if data {
                values.push(value);
            }
        }
        let token = self.token();
        self.connection.fetches.insert(token, (chunk, extent, version, attempt_start));
        let fetch = common::fetched(token, attempt, extent, runs, pages(&values));
        self.send_fetch(chunk, FetchedExtent { generation: Generation(self.generation), ..fetch })
    }
    fn delete(&mut self) -> Result<(), String> {
        let chunk = 1;
        let busy = self.is_busy(chunk, 0, BLOCKS)
            || !self.connection.fetches.is_empty()
            || self.connection.attempt.is_some();
        if !self.ready() || busy || self.random(3) > 0 {
            return Ok(());
        }
        self.replicas.deleting = Some(chunk);
        self.connection.reads.clear();
        let incarnation = Incarnation(self.incarnations[chunk as usize]);
        let held = proto::control::StoredReplica { branch: BRANCH, chunk: ChunkIndex(chunk), incarnation };
        self.event(Event::Delete { replicas: vec![held], index: LogIndex(self.steps) })?;
        self.event(Event::IterationEnd)
    }
    fn end_doubt(&mut self) -> Result<(), String> {
        if !self.ready() || !self.session.doubt {
            return Ok(());
        }
        self.session.doubt_token = self.token();
        self.session.doubt_ending = true;
        let scope = self.scope(0);
        self.send(self.source, self.session.doubt_token, scope, Request::ClearDoubt)
    }
    /// Sends a delayed write from a fenced session, which the store must refuse.
    fn old_epoch(&mut self) -> Result<(), String> {
        if !self.ready() || self.session.epoch.0 < 2 {
            return Ok(());
        }
        let chunk = 0;
        let block = self.below(BLOCKS);
        if self.is_busy(chunk, block, 1) {
            return Ok(());
        }
        let payload = pages(&[u64::MAX - self.steps]);
        let mut record = self.record(RecordKind::Write, chunk, block, &payload, 1);
        self.session.seq -= 1;
        record.version = Version::new(Epoch(self.session.epoch.0 - 1), 1_000_000);
        let mut scope = self.scope(chunk);
        scope.epoch = Epoch(self.session.epoch.0 - 1);
        let source = Source(1_000_000 + self.steps);
        self.send(source, 0, scope, Request::Write { record, payload, has_credit: true })
    }
}

/// Formats an event or effect for the trace, without checksums and payloads.
fn abbreviate(label: &impl std::fmt::Debug) -> String {
    let mut s = format!("{label:?}");
    if let Some(at) = s.find(", checksums: [") {
        s.truncate(at);
    }
    s.truncate(420);
    s
}
