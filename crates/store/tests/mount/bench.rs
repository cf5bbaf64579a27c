//! A test fixture: a store on a simulated drive, with helpers to send it requests. The fuzz targets use it
//! too.

use proto::message::{BlockState, BranchInfo, ChunkRecord, Reply, Request, RequestFrame, Scope, View};
use proto::*;
use store::event::{Failure, MountInfo};
use store::medium::Medium;
use store::{Effect, Event, FormatParams, IoId, MountParams, Source, Store};

pub const SIZE: u64 = 16 << 20;
pub const BRANCH: BranchId = BranchId(5);

pub fn format_params() -> FormatParams {
    FormatParams {
        size: SIZE,
        cluster: ClusterId(1),
        node: NodeId(2),
        drive: DriveId(3),
        journal: Some(1 << 20),
    }
}
/// Returns the mount parameters for a boot id and a mount id.
pub fn params(boot: u8, opening: u64) -> MountParams {
    MountParams {
        size: SIZE,
        boot_id: [boot; 16],
        cluster: ClusterId(1),
        node: NodeId(2),
        mount_id: MountId(opening),
        volatile_cache: true,
        now: Time(1),
    }
}
/// Returns a freshly formatted drive.
pub fn medium() -> Medium {
    let mut m = Medium::new(SIZE, true);
    m.format(&format_params()).unwrap();
    m
}

/// A store and its drive. Every I/O completes immediately.
pub struct Bench {
    pub medium: Medium,
    pub store: Store,
    pub now: Time,
    /// The effects other than I/O that the store has emitted.
    pub seen: Vec<Effect>,
}
impl Bench {
    pub fn open(medium: Medium, params: MountParams) -> Bench {
        let mut bench = Bench { medium, store: Store::new(params), now: Time(1), seen: Vec::new() };
        bench.settle();
        bench
    }
    /// Collects the store's effects and completes its I/O until there is none left.
    pub fn settle(&mut self) {
        loop {
            let mut ios = self.collect_effects();
            ios.extend(self.medium.in_flight());
            let Some(io) = ios.first().copied() else { break };
            let result = self.medium.complete(io);
            self.store.handle(self.now, Event::Io { io, result });
        }
    }
    /// Submits the store's I/O without completing it, records its other effects, and returns the new I/O's ids.
    pub fn collect_effects(&mut self) -> Vec<IoId> {
        let mut ios = Vec::new();
        while let Some(effect) = self.store.poll() {
            match effect {
                Effect::Io { io, op } => {
                    self.medium.submit(io, op);
                    ios.push(io);
                }
                other => self.seen.push(other),
            }
        }
        ios
    }

    pub fn event(&mut self, e: Event) {
        self.store.handle(self.now, e);
        self.settle();
    }
    pub fn request(&mut self, token: u64, scope: Scope, request: Request) -> Vec<Reply> {
        self.seen.clear();
        self.event(Event::Request { source: Source(1), frame: RequestFrame { token, scope, request } });
        self.event(Event::IterationEnd);
        self.replies()
    }
    pub fn replies(&mut self) -> Vec<Reply> {
        let replies = self.seen.drain(..).filter_map(|e| match e {
            Effect::Reply { frame, .. } => Some(frame.reply),
            _ => None,
        });
        replies.collect()
    }
    pub fn opened(&self) -> &MountInfo {
        self.seen.iter().find_map(|e| if let Effect::Mounted(o) = e { Some(&**o) } else { None }).unwrap()
    }
    pub fn failure(&self) -> Option<&Failure> {
        self.seen.iter().find_map(|e| if let Effect::Failed(f) = e { Some(f) } else { None })
    }
    /// Lets time pass, and wakes the store whenever it asks.
    pub fn pass(&mut self, span: Span) {
        let end = self.now + span;
        while self.store.next_wake() <= end {
            self.now = self.now.max(self.store.next_wake());
            self.event(Event::Wake);
        }
        self.now = end;
    }
    /// Returns a confirmed store with one empty replica.
    pub fn with_replica() -> Bench {
        Bench::with_replica_on(medium())
    }
    pub fn with_replica_on(medium: Medium) -> Bench {
        let size = medium.size();
        let mut bench = Bench::open(medium, MountParams { size, ..params(1, 10) });
        bench.event(Event::Confirmed);
        let replies = bench.create(1, 7);
        assert_eq!(replies, [Reply::Done]);
        bench
    }
    pub fn create(&mut self, token: u64, incarnation: u64) -> Vec<Reply> {
        let info = BranchInfo {
            branch: BRANCH,
            name: "vol1".into(),
            geometry: Geometry { size: 16 << 20, chunk_shift: 24 },
            parent: None,
            generation: Generation(1),
        };
        let chunk = ChunkRecord {
            chunk: ChunkIndex(0),
            incarnation: Incarnation(incarnation),
            configuration: Configuration::default(),
        };
        self.request(token, scope(), Request::Create { info, chunks: vec![chunk] })
    }
    pub fn write(&mut self, seq: u64, first: u32, fill: u8, blocks: u32) -> Vec<Reply> {
        self.write_payload(seq, first, Payload::copy_of(&vec![fill; blocks as usize * 4096]))
    }
    pub fn write_payload(&mut self, seq: u64, first: u32, payload: Payload) -> Vec<Reply> {
        let record = write_record(seq, first, &payload);
        self.request(0, scope(), Request::Write { record, payload, has_credit: true })
    }
    /// Reads from the head, and returns the runs of block states and the data.
    pub fn read(&mut self, first: u32, count: u32) -> (Vec<(u32, BlockState)>, Payload) {
        let range = BlockRange::new(first, count);
        let request = Request::Read { view: View::Head, range, bypass_cache: false, source_process: None };
        let replies = self.request(9, scope(), request);
        let [Reply::ReadDone { runs, payload, .. }] = &replies[..] else { panic!("{replies:?}") };
        (runs.iter().map(|r| (r.count, r.state)).collect(), payload.clone())
    }
}
pub fn scope() -> Scope {
    Scope {
        drive: DriveId(3),
        branch: BRANCH,
        chunk: ChunkIndex(0),
        epoch: Epoch(1),
        incarnation: Incarnation(7),
        configuration: ConfigNumber(1),
        watermarks: Watermarks::default(),
    }
}
pub fn refusal(replies: &[Reply]) -> Option<Refusal> {
    replies.iter().find_map(|r| if let Reply::Refused { refusal, .. } = r { Some(*refusal) } else { None })
}

/// Builds the record for a write of `payload` at block `first` of the fixture's replica.
pub fn write_record(seq: u64, first: u32, payload: &Payload) -> Record {
    Record {
        kind: RecordKind::Write,
        branch: BRANCH,
        chunk: ChunkIndex(0),
        range: BlockRange::new(first, u32::try_from(payload.blocks()).unwrap()),
        version: Version::new(Epoch(1), seq),
        generation: Generation(1),
        incarnation: Incarnation(7),
        key: KeyId(0),
        checksums: Record::checksums_of(payload),
    }
}
