//! Long runs on a drive whose space or map is short, with snapshots, reordered I/O and crashes.
//!
//! A walk is too short to fragment the free space or to wrap the table log. This test keeps a simpler model instead:
//! it flushes after each burst of writes, so it knows the exact contents of every view.

use super::probe::{damage_metadata, mount};
use crate::common::{self, BRANCH, CHUNK, INCARNATION, SESSION, formatted, mount_params, pages, scope};
use fake_drive::Medium;
use proto::message::{BlockState, Reply, Request, RequestFrame, Scope, View};
use proto::*;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::collections::{BTreeMap, BTreeSet};
use store::{Effect, Event, MountParams, Store};

/// The volume's size, which is three quarters of the drive.
const EXTENTS: u32 = 120;

struct Run {
    rng: Xoshiro256PlusPlus,
    medium: Medium,
    store: Store,
    now: Time,
    boot: u8,
    map_bytes: u64,
    compression: bool,
    replies: Vec<Reply>,
    seq: u64,
    durable: Version,
    generation: u32,
    head: Vec<u64>,
    snapshots: BTreeMap<u32, Vec<u64>>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut medium = formatted(11 << 20, Some(256 << 10), true);
        let store = mount(&mut medium, mount_params(11 << 20, 1, 1)).unwrap();
        let mut run = Run {
            rng: SeedableRng::seed_from_u64(seed),
            medium,
            store,
            now: Time(1),
            boot: 1,
            map_bytes: [2048, 16_384, 1 << 20][seed as usize % 3],
            compression: false,
            replies: Vec::new(),
            seq: 0,
            durable: Version::ZERO,
            generation: 1,
            head: vec![0; EXTENTS as usize * 16],
            snapshots: BTreeMap::new(),
        };
        run.configure();
        run.call(common::create(Geometry { size: 16 << 20, chunk_shift: 24 }, None, 1, &[INCARNATION.0]));
        run
    }

    fn configure(&mut self) {
        self.event(Event::Confirmed);
        self.event(Event::MapLimit { bytes: self.map_bytes });
        self.event(Event::HistoryLimit { bytes: self.map_bytes });
        self.event(Event::SettleTime(Span::millis(20)));
    }

    fn event(&mut self, event: Event) {
        self.store.handle(self.now, event);
        while let Some(effect) = self.store.poll() {
            match effect {
                Effect::Io { io, op } => self.medium.submit(io, op),
                Effect::Reply { frame, .. } => self.replies.push(frame.reply),
                Effect::Failed(failure) => panic!("the store failed: {failure}"),
                _ => {}
            }
        }
    }

    fn send(&mut self, request: Request) {
        let scope =
            Scope { watermarks: Watermarks { committed: self.durable, durable: self.durable }, ..scope() };
        self.event(Event::Request {
            source: SESSION,
            frame: RequestFrame { token: 1, scope, request }.into(),
        });
    }

    /// Completes I/O in a random order until `is_done`, which must hold within `limit`.
    fn run_until(&mut self, limit: Span, is_done: impl Fn(&Run) -> bool) {
        let deadline = self.now + limit;
        while !is_done(self) {
            let in_flight = Vec::from_iter(self.medium.in_flight());
            self.now = self.now + Span::micros(10);
            if in_flight.is_empty() || self.store.next_wake() <= self.now {
                self.now = self.now.max(self.store.next_wake());
                assert!(self.now < deadline, "the store has stalled: {:?}", self.store.usage());
                self.event(Event::Wake);
            } else {
                let io = in_flight[self.rng.random_range(0..in_flight.len())];
                let result = self.medium.complete(io);
                self.event(Event::Io { io, result });
            }
        }
    }

    fn call(&mut self, request: Request) -> Reply {
        self.replies.clear();
        self.send(request);
        self.run_until(Span::secs(1), |run| !run.replies.is_empty());
        self.replies.remove(0)
    }

    /// Sends writes and discards to different extents, and flushes them. Only a full drive may refuse one.
    fn burst(&mut self, large_percent: u32) {
        self.replies.clear();
        let mut sent = BTreeMap::new();
        for extent in BTreeSet::from_iter((0..12).map(|_| self.rng.random_range(0..EXTENTS))) {
            let count =
                if self.rng.random_ratio(large_percent, 100) { 16 } else { self.rng.random_range(1..4) };
            let range = BlockRange::new(extent * 16 + self.rng.random_range(0..=16 - count), count);
            self.seq += 1;
            let is_zero = self.rng.random_ratio(1, 10);
            let values = Vec::from_iter(
                (0..count).map(|block| if is_zero { 0 } else { self.seq * 16 + u64::from(block) }),
            );
            let (kind, payload) = if is_zero {
                (RecordKind::Zero, Payload::empty())
            } else {
                (RecordKind::Write, pages(&values))
            };
            self.send(Request::Write {
                record: common::record(kind, self.generation, self.seq, range, &payload),
                payload,
                has_credit: false,
            });
            sent.insert(self.seq, (range.first as usize, values));
        }
        while !sent.is_empty() {
            self.run_until(Span::millis(500), |run| !run.replies.is_empty());
            match self.replies.remove(0) {
                Reply::Acks(acks) => {
                    for (first, values) in acks.iter().map(|ack| sent.remove(&ack.version.seq).unwrap()) {
                        self.head[first..first + values.len()].copy_from_slice(&values);
                    }
                }
                Reply::Refused { refusal: Refusal::NoSpace, version } if self.generation > 1 => {
                    _ = sent.remove(&version.seq)
                }
                other => panic!("{other:?}"),
            }
        }
        self.call(Request::Flush);
        self.durable = Version::new(Epoch(1), self.seq);
    }

    /// Takes a snapshot, and deletes random ones until at most `kept` remain.
    fn snapshot(&mut self, kept: usize) {
        self.snapshots.insert(self.generation, self.head.clone());
        self.generation += 1;
        while self.snapshots.len() > kept {
            self.snapshots.remove(&self.rng.random_range(1..self.generation));
        }
        let head = Generation(self.generation);
        self.event(Event::Retention(RetentionList {
            branch: BRANCH,
            index: CommitIndex(self.generation.into()),
            last_incarnation: INCARNATION,
            first_unsealed: head,
            head,
            has_volume: true,
            retained: self.snapshots.keys().copied().map(Generation).collect(),
            incomplete: Vec::new(),
            label: common::label(self.compression, self.generation.into()),
            size: 0,
        }));
        self.call(Request::Flush);
    }

    /// Cuts the power in the middle of the background work. No view and no hash may change.
    fn crash(&mut self) {
        let views = self.snapshots.keys().copied().map(Generation).collect();
        let request = Request::Fingerprint {
            views,
            include_head: true,
            first_unsealed: Generation(self.generation),
            unflushed: vec![],
        };
        let hash = |run: &mut Run| match run.call(request.clone()) {
            Reply::Fingerprint(found) => found.hash,
            _ => 0,
        };
        let before = hash(self);
        assert_ne!(before, 0);
        self.medium.power_loss(&mut |bound| self.rng.random_range(0..bound));
        damage_metadata(&mut self.medium, &mut self.rng);
        self.boot += 1;
        let params =
            MountParams { now: self.now, ..mount_params(self.medium.size(), self.boot, self.boot.into()) };
        self.store = mount(&mut self.medium, params).unwrap();
        self.configure();
        assert_eq!(hash(self), before);
        self.verify();

        // As a session does after its recovery. Some merges wait for that.
        assert_eq!(self.call(Request::ClearDoubt), Reply::Done);
    }

    fn verify(&mut self) {
        let snapshots = self
            .snapshots
            .clone()
            .into_iter()
            .map(|(generation, values)| (View::At(Generation(generation)), values));
        for (view, values) in snapshots.chain([(View::Head, self.head.clone())]) {
            for (first, expected) in (0..).step_by(64).zip(values.chunks(64)) {
                let Reply::ReadDone { runs, payload, .. } = self.call(common::read(view, first, 64)) else {
                    panic!("refused")
                };
                let mut data = payload
                    .bytes()
                    .chunks(4096)
                    .map(|block| u64::from_le_bytes(block[..8].try_into().unwrap()));
                let states = runs.iter().flat_map(|run| (0..run.count).map(|_| run.state));
                let found = Vec::from_iter(
                    states.map(|state| if state == BlockState::Data { data.next().unwrap() } else { 0 }),
                );
                assert_eq!(found, expected, "blocks from {first} in {view:?}");
            }
        }
    }
}

fn run(seed: u64) {
    println!("seed {seed}");
    let mut run = Run::new(seed);
    let mut was_packed = false;
    for burst in 0..500 {
        run.burst([0, 0, 40, 3][(burst / 60 + seed as usize) % 4]);
        let usage = run.store.usage();
        // One burst may be admitted beyond the limit. A full drive cannot give its sparse layers homes.
        assert!(usage.map_bytes <= usage.map_limit + 4096 || run.generation > 1, "{usage:?}");
        assert!(usage.history_bytes <= usage.history_limit + 4096 || run.generation > 1, "{usage:?}");
        was_packed |= usage.packed_layers > 0;
        // In every second run, the snapshots turn compression on, and for a while off again.
        run.compression = seed.is_multiple_of(2) && !(350..420).contains(&burst);
        match run.rng.random_range(0..100) {
            0..6 if burst > 150 => run.snapshot(seed as usize % 5),
            6..8 => run.crash(),
            8..16 => run.store.check(),
            _ => {}
        }
    }
    assert_eq!(was_packed, seed.is_multiple_of(2));
    run.snapshot(0);
    run.run_until(Span::secs(60), |run| run.store.is_idle());
    run.store.check();
    run.verify();
    assert!(
        run.store.extents(BRANCH, CHUNK).is_sorted_by(|a, b| a.0 < b.0),
        "each extent has one layer left"
    );
}

#[test]
fn a_drive_that_is_short_of_space_or_map_keeps_its_data_and_its_bounds() {
    let from = super::env_number("WALK_FROM", 1);
    (from..from + super::env_number("WALK_SEEDS", 60) / 10).for_each(run);
}

#[test]
#[should_panic(expected = "assertion `left == right` failed")]
fn a_log_tail_that_moves_too_early_is_found() {
    let _switches = bugs::Switches::enable(bugs::Bug::LogTailEarly);
    (1..4).for_each(run);
}
