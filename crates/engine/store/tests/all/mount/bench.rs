//! A test fixture: a store on a simulated drive, with helpers to send it requests. The fuzz targets use it
//! too.

// Declared here because the fuzz targets include only this file.
use crate::common;
pub use common::{BRANCH, scope};
use fake_drive::Medium;
use proto::message::{BlockState, Reply, Request, RequestFrame, Scope, View};
use proto::*;
use store::event::DeviceSettings;
use store::event::{Failure, MountInfo};
use store::{Effect, Event, IoId, MountParams, Store};

pub const SIZE: u64 = 16 << 20;

/// Returns the mount parameters for a boot id and a mount id.
pub fn params(boot: u8, mount: u64) -> MountParams {
    common::mount_params(SIZE, boot, mount)
}
/// Returns a freshly formatted drive.
pub fn medium() -> Medium {
    common::formatted(SIZE, Some(1 << 20), true)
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
        Bench::mount(medium, params, None)
    }

    /// Like [`open`](Self::open), for a drive that is declared as protected against power loss.
    pub fn open_protected(medium: Medium, params: MountParams) -> Bench {
        let settings = DeviceSettings { power_loss_protected: true, ..Default::default() };
        Bench::mount(medium, params, Some(settings))
    }

    fn mount(medium: Medium, params: MountParams, settings: Option<DeviceSettings>) -> Bench {
        let mut bench = Bench { medium, store: Store::new(params), now: Time(1), seen: Vec::new() };
        if let Some(settings) = settings {
            bench.collect_effects();
            bench.event(Event::Device(settings));
        }
        bench.settle();
        while !bench.store.is_mounted() && !bench.store.has_failed() {
            assert_ne!(bench.store.next_wake(), Time::NEVER, "the mount is stuck");
            bench.now = bench.now.max(bench.store.next_wake());
            bench.event(Event::Wake);
        }
        bench
    }

    /// Mounts `medium` and confirms the mount as metad would.
    pub fn confirmed(medium: Medium, params: MountParams) -> Bench {
        let mut bench = Bench::open(medium, params);
        bench.event(Event::Confirmed);
        bench
    }

    /// Passes a request to the store without collecting its effects.
    pub fn submit(&mut self, token: u64, scope: Scope, request: Request) {
        let frame = RequestFrame { token, scope, request };
        self.store.handle(self.now, Event::Request { source: common::SESSION, frame: frame.into() });
    }
    /// Collects the store's effects and completes its I/O until there is none left.
    pub fn settle(&mut self) {
        loop {
            let mut ios = self.collect_effects();
            ios.extend(self.medium.in_flight());
            let Some(io) = ios.first().copied() else { break };
            let result = self.medium.complete(io);
            self.store.handle(self.now, Event::Io { io, result });
            self.collect_effects();
            self.store.handle(self.now, Event::IterationEnd);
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
        self.submit(token, scope, request);
        self.settle();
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
        let mut wakes = 0;
        while self.store.next_wake() <= end {
            wakes += 1;
            assert!(wakes < 1_000_000, "the store keeps asking to be woken");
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
        let params = common::mount_params(medium.size(), 1, 10);
        let mut bench = Bench::confirmed(medium, params);
        assert_eq!(bench.create(1, 7), [Reply::Done]);
        bench
    }
    pub fn create(&mut self, token: u64, incarnation: u64) -> Vec<Reply> {
        let geometry = Geometry { size: 16 << 20, chunk_shift: 24 };
        self.request(token, scope(), common::create(geometry, None, 1, &[incarnation]))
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
        let replies = self.request(9, scope(), common::read(View::Head, first, count));
        let [Reply::ReadDone { runs, payload, .. }] = &replies[..] else { panic!("{replies:?}") };
        (runs.iter().map(|r| (r.count, r.state)).collect(), payload.clone())
    }
}
pub fn refusal(replies: &[Reply]) -> Option<Refusal> {
    replies.iter().find_map(|r| if let Reply::Refused { refusal, .. } = r { Some(*refusal) } else { None })
}

/// Builds the record for a write of `payload` at block `first` of the fixture's replica.
pub fn write_record(seq: u64, first: u32, payload: &Payload) -> Record {
    let range = BlockRange::new(first, u32::try_from(payload.blocks()).unwrap());
    common::record(RecordKind::Write, 1, seq, range, payload)
}
