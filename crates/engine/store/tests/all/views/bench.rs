//! A test fixture: a store with one replica whose I/O completes immediately, and helpers that act as its
//! session and resync it from another fixture.

use crate::common::{self, formatted, mount_params, pages};
pub use crate::common::{BRANCH, CHUNK, INCARNATION, SESSION, page, read, record, scope};
use fake_drive::Medium;
use proto::message::*;
use proto::record::Checksum;
use proto::*;
use store::differences::{self, Fetch};
use store::event::FetchedExtent;
use store::view::BlockView;
use store::{Effect, Event, MountParams, Store};

pub const EXTENTS: u32 = 3;
pub const BLOCKS: u32 = EXTENTS * 16;
const SIZE: u64 = 12 << 20;

pub struct Bench {
    pub medium: Medium,
    pub store: Store,
    pub now: Time,
    /// Whether [`Bench::advance`] runs the store's self-check, which is slow on a large drive.
    pub checks: bool,
    /// While set, no I/O completes.
    pub stalls: bool,
    /// While this is `Some`, flushes are collected here instead of being submitted.
    pub held_flushes: Option<Vec<store::IoId>>,
    /// The most work that one event has taken.
    pub peak_work: u64,
    /// The number of writes that the store has submitted.
    pub writes: u64,
    boot: u8,
    mounts: u64,
    seen: Vec<Effect>,
    token: u64,
}

/// Abbreviates `Generation(n)`.
pub fn g(n: u32) -> Generation {
    Generation(n)
}
/// Returns the scope of a replica that [`Bench::submit_create`] has created.
pub fn scope_of(branch: u64, chunk: u32) -> Scope {
    Scope {
        branch: BranchId(branch),
        chunk: ChunkIndex(chunk),
        incarnation: Incarnation(branch << 20 | u64::from(chunk)),
        ..scope()
    }
}
pub fn set(all: &[u32]) -> Generations {
    all.iter().map(|n| g(*n)).collect()
}

impl Bench {
    pub fn new(parent: bool) -> Bench {
        Bench::sized(SIZE, parent)
    }
    pub fn sized(size: u64, parent: bool) -> Bench {
        let mut bench = Bench {
            medium: formatted(size, Some(1 << 20), true),
            store: Store::new(mount_params(size, 1, 1)),
            now: Time(1),
            checks: true,
            stalls: false,
            held_flushes: None,
            peak_work: 0,
            writes: 0,
            boot: 1,
            mounts: 1,
            seen: Vec::new(),
            token: 0,
        };
        bench.finish_mount();
        bench.create(parent, INCARNATION);
        bench
    }
    pub fn create(&mut self, parent: bool, incarnation: Incarnation) {
        let geometry = Geometry { size: u64::from(BLOCKS) * 4096, chunk_shift: 24 };
        let request = common::create(geometry, parent.then_some((BranchId(1), g(4))), 1, &[incarnation.0]);
        assert_eq!(self.request(request), [Reply::Done]);
    }
    /// Collects the store's effects and completes its I/O until there is none left.
    pub fn settle(&mut self) {
        loop {
            while let Some(e) = self.store.poll() {
                self.writes += u64::from(matches!(e, Effect::Io { op: store::IoOp::Write { .. }, .. }));
                match e {
                    Effect::Io { io, op } => match (&mut self.held_flushes, op) {
                        (Some(held), store::IoOp::Flush) => held.push(io),
                        (_, op) => self.medium.submit(io, op),
                    },
                    other => self.seen.push(other),
                }
            }
            let Some(io) = self.medium.in_flight().next().filter(|_| !self.stalls) else { break };
            let result = self.medium.complete(io);
            self.handle(Event::Io { io, result });
        }
    }
    fn handle(&mut self, event: Event) {
        let ((), work) = work::Work::measure(|| self.store.handle(self.now, event));
        self.peak_work = self.peak_work.max(work.total());
    }
    /// Passes a request to the store without ending the iteration, so that no batch is sealed.
    pub fn submit(&mut self, token: u64, scope: Scope, request: Request) {
        self.event(Event::Request { source: SESSION, frame: RequestFrame { token, scope, request }.into() });
    }
    /// Submits a write of one block, whose value is `seq`.
    pub fn submit_write(&mut self, scope: Scope, generation: u32, seq: u64, block: u32) {
        let payload = pages(&[seq]);
        let Scope { branch, chunk, incarnation, .. } = scope;
        let record = Record {
            branch,
            chunk,
            incarnation,
            ..record(RecordKind::Write, generation, seq, BlockRange::new(block, 1), &payload)
        };
        self.submit(0, scope, Request::Write { record, payload, has_credit: true });
    }
    /// Submits a request for the first `chunks` replicas of a branch. [`scope_of`] addresses them.
    pub fn submit_create(&mut self, token: u64, branch: u64, chunks: u32) {
        let geometry = Geometry { size: u64::from(chunks) << 24, chunk_shift: 24 };
        let incarnations = Vec::from_iter((0..chunks).map(|chunk| scope_of(branch, chunk).incarnation.0));
        let mut request = common::create(geometry, None, 1, &incarnations);
        if let Request::Create { info, .. } = &mut request {
            info.branch = BranchId(branch);
        }
        self.submit(token, scope_of(branch, 0), request);
    }
    /// Orders the deletion of all replicas of a branch.
    pub fn delete(&mut self, branch: BranchId) {
        let mut replicas = self.store.replicas();
        replicas.retain(|replica| replica.branch == branch);
        self.event(Event::Delete { replicas, index: LogIndex(1) });
    }
    pub fn event(&mut self, e: Event) {
        self.handle(e);
        self.settle();
    }
    pub fn effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.seen)
    }
    /// Lets time pass, and wakes the store whenever it asks.
    pub fn advance(&mut self, span: Span) {
        let end = self.now + span;
        let mut wakes = 0;
        while self.store.next_wake() <= end {
            self.now = self.now.max(self.store.next_wake());
            self.event(Event::Wake);
            wakes += 1;
            assert!(wakes < 20_000, "the store keeps asking to be woken");
        }
        self.now = end;
        if self.checks {
            self.store.check();
        }
    }
    /// Cuts the power or kills the process, and mounts the drive again.
    pub fn restart(&mut self, power: bool) {
        let mut rng = |_: u64| 0;
        if power {
            self.medium.power_loss(&mut rng);
            self.boot += 1;
        } else {
            self.medium.kill(&mut rng);
        }
        self.mounts += 1;
        self.store = Store::new(MountParams {
            now: self.now,
            ..mount_params(self.medium.size(), self.boot, self.mounts)
        });
        self.seen.clear();
        self.finish_mount();
    }
    fn finish_mount(&mut self) {
        self.settle();
        while !self.store.is_mounted() {
            assert_ne!(self.store.next_wake(), Time::NEVER, "{:?}", self.seen);
            self.now = self.now.max(self.store.next_wake());
            self.event(Event::Wake);
        }
        self.event(Event::Confirmed);
    }
    /// Restarts an idle store cleanly, after which it has no checksums of homes in memory.
    pub fn empty_cache(&mut self) {
        self.advance(Span::secs(40));
        self.event(Event::Close);
        self.restart(false);
        assert_eq!(self.store.usage().checksum_reads, 0);
    }
    /// Returns the byte offset of each data block of a view.
    pub fn offsets(&self, view: View) -> Vec<Option<u64>> {
        (0..BLOCKS).map(|block| self.store.location(BRANCH, CHUNK, block, view)).collect()
    }
    /// Asserts that the intact data blocks of the first extent have these values.
    #[track_caller]
    pub fn assert_reads(&mut self, view: View, values: &[u64]) {
        let replies = self.request(read(view, 0, 16));
        assert!(
            matches!(&replies[..], [Reply::ReadDone { payload, .. }] if *payload == pages(values)),
            "{replies:?}"
        );
    }
    pub fn request(&mut self, request: Request) -> Vec<Reply> {
        self.request_with(scope(), request)
    }
    /// Sends a request as a reader without a session.
    pub fn request_without_session(&mut self, request: Request) -> Vec<Reply> {
        self.request_with(Scope { epoch: limits::READER_EPOCH, accept_uncompared: true, ..scope() }, request)
    }
    pub fn request_with(&mut self, scope: Scope, request: Request) -> Vec<Reply> {
        self.token += 1;
        let token = self.token;
        self.event(Event::Request { source: SESSION, frame: RequestFrame { token, scope, request }.into() });
        self.event(Event::IterationEnd);
        self.advance(Span::micros(1));
        self.replies()
    }
    /// Returns the responses to the last request.
    pub fn replies(&self) -> Vec<Reply> {
        let reply = |e: &Effect| match e {
            Effect::Reply { frame, .. } if frame.token == self.token => Some(frame.reply.clone()),
            _ => None,
        };
        self.seen.iter().filter_map(reply).collect()
    }
    /// Writes one block per value. Returns the refusal, if any; acknowledgements are not returned.
    pub fn write(&mut self, generation: u32, seq: u64, first: u32, values: &[u64]) -> Vec<Reply> {
        let range = BlockRange::new(first, u32::try_from(values.len()).unwrap());
        let payload = pages(values);
        self.send_record(record(RecordKind::Write, generation, seq, range, &payload), payload)
    }
    pub fn zero(&mut self, generation: u32, seq: u64, first: u32, count: u32) -> Vec<Reply> {
        let range = BlockRange::new(first, count);
        let payload = Payload::empty();
        self.send_record(record(RecordKind::Zero, generation, seq, range, &payload), payload)
    }
    pub fn mark_lost(&mut self, generation: u32, seq: u64, first: u32, count: u32) -> Vec<Reply> {
        let range = BlockRange::new(first, count);
        let payload = Payload::empty();
        self.send_record(record(RecordKind::Lost, generation, seq, range, &payload), payload)
    }
    /// Writes a whole extent, to consume space.
    pub fn write_filler(&mut self, generation: u32, seq: u64, extent: u32) -> Vec<Reply> {
        self.write(generation, seq, extent * 16, &[seq; 16])
    }
    fn send_record(&mut self, record: Record, payload: Payload) -> Vec<Reply> {
        self.request(Request::Write { record, payload, has_credit: true })
    }
    /// Flushes, and raises the durable watermark to `seq`.
    pub fn make_durable(&mut self, seq: u64) {
        self.request(Request::Flush);
        let v = Version::new(Epoch(1), seq);
        let scope = Scope { watermarks: Watermarks { committed: v, durable: v }, ..scope() };
        self.request_with(scope, Request::Watermarks);
        self.advance(Span::secs(3));
    }
    /// Returns the checksums of all blocks in a view. Zero blocks are `None`, like absent ones, unless
    /// `parent` is set.
    pub fn content(&self, view: View, parent: bool) -> Vec<Option<Checksum>> {
        let block = |b| match self.store.block(BRANCH, CHUNK, b, view, &self.medium).unwrap().0 {
            BlockView::Data(sum) => Some(sum),
            BlockView::Zero if parent => Some(Checksum(0)),
            BlockView::Zero | BlockView::Absent => None,
        };
        (0..BLOCKS).map(block).collect()
    }
    /// Returns the content of the view at generation `n`.
    pub fn at(&self, n: u32, parent: bool) -> Vec<Option<Checksum>> {
        self.content(View::At(g(n)), parent)
    }
    /// Returns the content of the head.
    pub fn head(&self, parent: bool) -> Vec<Option<Checksum>> {
        self.content(View::Head, parent)
    }
    /// Returns the entries of the manifest in which an extent's content or version changes, as a digest.
    pub fn digest(&mut self, views: &Generations) -> u64 {
        let mut entries = self.manifest(0, views).unwrap();
        let mut latest = std::collections::BTreeMap::new();
        entries.retain(|entry| {
            let state = (entry.hash, entry.version);
            latest.insert(entry.extent, state).unwrap_or_default() != state
        });
        differences::digest(&entries)
    }
    /// Makes this replica the target of a resync attempt.
    pub fn begin_attempt(&mut self, number: u64, generation: u32, views: &Generations) {
        let attempt = common::attempt(scope(), number, generation, views.clone());
        assert_eq!(self.request(Request::ResyncBegin { attempt }), [Reply::Done]);
    }
    /// Returns the manifest, or `None` if a view is withdrawn.
    pub fn manifest(&mut self, base: u32, views: &Generations) -> Option<Vec<ViewEntry>> {
        match self.request(common::manifest(base, views)).remove(0) {
            Reply::Manifest { entries, .. } => Some(entries),
            Reply::Refused { refusal: Refusal::UnknownView, .. } => None,
            other => panic!("{other:?}"),
        }
    }
    /// Returns the fetches that make this replica equal to `source`.
    pub fn plan(&mut self, source: &mut Bench, base: u32, views: &Generations) -> Vec<Fetch> {
        let [source, target] = [source, self].map(|bench| bench.manifest(base, views).unwrap());
        differences::fetches(&source, &target, g(base)).into_values().flatten().collect()
    }
    /// Fetches one extent from `source`. `step` is an element of [`resync_steps`]. Returns false if the
    /// source has withdrawn the view.
    pub fn fetch(&mut self, source: &mut Bench, attempt: u64, step: (View, u32, u32), extent: u32) -> bool {
        self.fetch_blocks(source, attempt, step, Fetch { extent, view: step.0, blocks: u16::MAX })
    }
    /// Like [`Bench::fetch`], for some blocks of an extent.
    pub fn fetch_blocks(
        &mut self,
        source: &mut Bench,
        attempt: u64,
        step: (View, u32, u32),
        fetch: Fetch,
    ) -> bool {
        let (_, after, into) = step;
        let Fetch { extent, view, blocks } = fetch;
        let range = fetch.range();
        let read = Request::Read { view, range, bypass_cache: false, source_process: Some(ProcessNumber(1)) };
        let (runs, checksums, payload) = match source.request(read).remove(0) {
            Reply::ReadDone { runs, checksums, payload } => (runs, checksums, payload),
            Reply::Refused { refusal: Refusal::UnknownView, .. } => return false,
            other => panic!("{other:?}"),
        };
        self.token += 1;
        let token = self.token;
        let fetch = common::fetched(token, attempt, extent, runs, payload);
        let fetch =
            FetchedExtent { generation: g(into), previous_view: g(after), blocks, checksums, ..fetch };
        self.event(Event::ResyncFetch(fetch));
        self.event(Event::IterationEnd);
        self.advance(Span::micros(1));
        let applied =
            |e: &Effect| matches!(e, Effect::FetchApplied { token: t, result: Ok(_) } if *t == token);
        assert!(self.seen.iter().any(applied), "{:?}", self.seen);
        true
    }
    /// Returns the index for the next retention list.
    pub fn index(&mut self) -> u64 {
        self.store.retention(BRANCH).unwrap().0.0 + 1
    }
    pub fn apply_list(&mut self, list: RetentionList) {
        self.event(Event::Retention(list));
        self.event(Event::IterationEnd);
    }
}

/// Returns each view that a resync fetches, with the previous view and the generation to store into.
pub fn resync_steps(views: &Generations, generation: u32) -> Vec<(View, u32, u32)> {
    let mut after = 0;
    let mut all = Vec::new();
    for v in views.iter() {
        all.push((View::At(v), after, v.0));
        after = v.0;
    }
    all.push((View::Head, after, generation));
    all
}

/// Builds a retention list for a named branch whose replica is in-sync.
pub fn list(index: u64, open: u32, head: u32, kept: &[u32]) -> RetentionList {
    RetentionList {
        branch: BRANCH,
        index: CommitIndex(index),
        last_incarnation: INCARNATION,
        first_unsealed: g(open),
        head: g(head),
        has_volume: true,
        retained: set(kept),
        incomplete: Vec::new(),
        label: proto::VolumeLabel::default(),
        size: 0,
    }
}

/// Returns the entry that [`Bench::content`] has for a block written with `value`.
pub fn checksum(value: u64) -> Option<Checksum> {
    Some(Checksum::of(crate::common::CLUSTER, &page(value)))
}

/// Returns the logical extent and generation of each layer of the replica.
pub fn extents(bench: &Bench) -> Vec<(u32, Generation)> {
    bench.store.extents(BRANCH, CHUNK)
}

/// Returns the only reply to a request that is refused for `refusal`.
pub fn refused(refusal: Refusal) -> [Reply; 1] {
    [Reply::Refused { refusal, version: Version::ZERO }]
}
