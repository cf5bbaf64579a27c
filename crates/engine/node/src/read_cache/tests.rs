//! Tests of the cache alone, against a replica whose blocks follow from their numbers.

use super::*;
use cache::Limits;
use proto::checksum::Checksum;
use proto::message::{BlockState, Run};
use proto::{Epoch, Payload, Refusal, Version};

const CLUSTER: ClusterId = ClusterId(7);
const NODE: NodeId = NodeId(2);
const LIMITS: Limits =
    Limits { max_bytes: 64 << 20, max_entries: 10_000, ttl: Span::secs(60), compress: true };
const SETTINGS: CacheSettings =
    CacheSettings { limits: LIMITS, read_ahead_bytes: 0, namespace: 1, shared: false };

/// Returns the replica's reply. Some blocks are absent or zero.
fn replica_reply(range: BlockRange, bad: Option<u32>) -> Reply {
    let mut runs = Vec::<Run>::new();
    let mut checksums = Vec::new();
    let mut bytes = Vec::new();
    for number in range.first..range.end() {
        let state = match number % 7 {
            _ if bad == Some(number) => BlockState::Bad,
            3 => BlockState::Absent,
            5 => BlockState::Zero,
            _ => BlockState::Data,
        };
        match runs.last_mut() {
            Some(run) if run.state == state => run.count += 1,
            _ => runs.push(Run { count: 1, state, version: Version::ZERO, generation: Generation(0) }),
        }
        if state == BlockState::Data {
            let block = number.to_le_bytes().repeat(BLOCK / 4);
            checksums.push(Checksum::of(CLUSTER, &block));
            bytes.extend(block);
        }
    }
    Reply::ReadDone { runs, checksums, payload: Payload::copy_of(&bytes) }
}

fn range_of(frame: &RequestFrame) -> BlockRange {
    let Request::Read { range, .. } = frame.request else { panic!("{frame:?} is not a read") };
    range
}

struct Bench {
    cache: ReadCache,
    now: Time,
    scope: Scope,
    /// The reads that have no reply yet, by token.
    open: Map<u64, BlockRange>,
    /// The requests that the replica has not answered yet.
    sent: Vec<RequestFrame>,
    effects: Vec<Effect>,
    queued: usize,
    last_token: u64,
}

impl Bench {
    fn new(settings: CacheSettings) -> Bench {
        let mut cache = ReadCache::new(CLUSTER);
        cache.configure(Time(1), settings);
        let scope = Scope::default();
        let open = Map::default();
        Bench { cache, now: Time(1), scope, open, sent: vec![], effects: vec![], queued: 0, last_token: 0 }
    }

    fn frame(&mut self, reader: u64, first: u32, count: u32) -> RequestFrame {
        self.last_token += 1;
        let view = View::At(Generation(1));
        let range = BlockRange::new(first, count);
        let request = Request::Read { view, range, bypass_cache: false, source_process: None };
        RequestFrame { token: reader << INSTANCE_SHIFT | self.last_token, scope: self.scope, request }
    }

    fn read(&mut self, reader: u64, first: u32, count: u32) -> RequestFrame {
        let frame = self.frame(reader, first, count);
        self.open.insert(frame.token, range_of(&frame));
        self.cache.read(self.now, NODE, frame.clone().into());
        self.drain();
        frame
    }

    /// Takes the cache's output, and checks that each reply equals the replica's.
    fn drain(&mut self) {
        while let Some(output) = self.cache.poll() {
            match output {
                Output::Request { frame, .. } => self.sent.push(*frame),
                Output::Effect(effect) => self.effects.push(effect),
                Output::Reply { frame: ReplyFrame { reply: Reply::Queued, .. }, .. } => self.queued += 1,
                Output::Reply { frame, .. } => {
                    assert_eq!(frame.reply, replica_reply(self.open.remove(&frame.token).unwrap(), None));
                }
            }
        }
    }

    /// Answers the outstanding requests, and returns the first block and the length of each.
    fn answer(&mut self, reply: impl Fn(BlockRange) -> Reply) -> Vec<(u32, u32)> {
        let sent = std::mem::take(&mut self.sent);
        for request in &sent {
            self.cache.on_reply(self.now, NODE, &reply_to(request, reply(range_of(request))));
        }
        self.drain();
        sent.iter().map(range_of).map(|range| (range.first, range.count)).collect()
    }

    /// Lets a healthy replica answer, which must complete all reads.
    fn serve(&mut self) -> Vec<(u32, u32)> {
        let served = self.answer(|range| replica_reply(range, None));
        assert!(self.open.is_empty() && self.cache.reads.is_empty(), "{:?} have no reply", self.open);
        served
    }

    fn pass(&mut self, span: Span) {
        self.now = self.now + span;
        self.cache.maintain(self.now);
        assert!(self.cache.next_wake() > self.now);
        self.drain();
    }

    /// Answers the latest lookup in the shared cache from `entries`.
    fn share(&mut self, entries: &[(Vec<u8>, Vec<u8>)]) {
        let Some(Effect::SharedCacheGet { token, names }) = self.effects.pop() else { panic!("no lookup") };
        let value =
            |name: &Vec<u8>| entries.iter().find(|entry| entry.0 == *name).map(|entry| entry.1.clone());
        self.cache.on_shared_values(self.now, token, &Vec::from_iter(names.iter().map(value)));
        self.drain();
    }
}

#[test]
fn only_reads_of_sealed_views_from_compared_replicas_are_taken() {
    let mut bench = Bench::new(SETTINGS);
    let frame = bench.frame(1, 0, 1);
    assert!(bench.cache.accepts(&frame) && !ReadCache::new(CLUSTER).accepts(&frame));
    for scope in [Scope { epoch: Epoch(1), ..frame.scope }, Scope { accept_uncompared: true, ..frame.scope }]
    {
        assert!(!bench.cache.accepts(&RequestFrame { scope, ..frame.clone() }));
    }
}

#[test]
fn each_block_is_fetched_once_and_small_reads_fetch_no_more_than_they_need() {
    let mut bench = Bench::new(SETTINGS);
    (1..=20).for_each(|reader| drop(bench.read(reader, 10, 30)));
    bench.read(21, 35, 10);
    bench.read(22, 2, 1);
    assert_eq!(bench.serve(), [(10, 30), (40, 5), (2, 1)]);
    bench.read(1, 2, 1);
    bench.read(2, 12, 33);
    assert_eq!(bench.serve(), []);
    let stats = bench.cache.stats();
    assert_eq!(
        (stats.fetched_bytes / 4096, stats.hit_bytes / 4096, stats.entries),
        (36, 19 * 30 + 5 + 34, 3)
    );
}

#[test]
fn a_sequential_reader_is_served_by_read_ahead_that_stays_within_the_smallest_chunk() {
    let mut bench = Bench::new(CacheSettings { read_ahead_bytes: 1 << 20, ..SETTINGS });
    let mut fetches = Vec::new();
    for first in (3072..4096).step_by(8) {
        bench.read(1, first, 8);
        assert!(first < 3072 + 16 || bench.open.is_empty(), "block {first} was not read ahead");
        fetches.extend(bench.serve());
    }
    assert!(fetches.len() < 20 && fetches.iter().map(|fetch| fetch.1).sum::<u32>() == 1024, "{fetches:?}");
}

#[test]
fn a_bad_block_is_not_stored_and_its_reader_asks_the_replica_itself() {
    let mut bench = Bench::new(SETTINGS);
    let affected = bench.read(1, 0, 16);
    bench.read(2, 0, 4);
    bench.answer(|range| replica_reply(range, Some(8)));
    assert_eq!(std::mem::take(&mut bench.sent), std::slice::from_ref(&affected));
    bench.open.remove(&affected.token);
    bench.read(1, 0, 16);
    assert_eq!(bench.serve(), [(8, 1)]);
}

#[test]
fn a_deleted_view_is_no_longer_served_although_its_blocks_are_in_memory() {
    let mut bench = Bench::new(SETTINGS);
    bench.read(1, 0, 64);
    bench.serve();
    bench.pass(CONFIRMATION_LIFETIME);
    bench.read(1, 0, 64);
    assert_eq!(bench.serve(), [(0, 1)]);
    bench.pass(CONFIRMATION_LIFETIME);
    let read = bench.read(1, 0, 64);
    bench.answer(|_| Reply::Refused { refusal: Refusal::UnknownView, version: Version::ZERO });
    assert_eq!((bench.sent, bench.open.len()), (vec![read], 1));
}

#[test]
fn another_replica_configuration_or_namespace_shares_neither_entries_nor_fetches() {
    let changes: [fn(&mut Bench); 3] = [
        |bench| bench.scope.incarnation.0 += 1,
        |bench| bench.scope.configuration.0 += 1,
        |bench| bench.cache.configure(bench.now, CacheSettings { namespace: 2, ..SETTINGS }),
    ];
    for change in changes {
        let mut bench = Bench::new(SETTINGS);
        bench.read(1, 0, 16);
        bench.serve();
        bench.read(1, 16, 16);
        change(&mut bench);
        bench.read(2, 0, 32);
        assert_eq!(bench.serve(), [(16, 16), (0, 32)]);
    }
}

#[test]
fn a_queued_fetch_keeps_its_readers_waiting_and_a_lost_one_is_not_joined() {
    let losses: [fn(&mut Bench); 2] =
        [|bench| bench.pass(RESPONSE_TIMEOUT), |bench| bench.cache.on_link_down(NODE)];
    for lose in losses {
        let mut bench = Bench::new(SETTINGS);
        bench.read(1, 0, 16);
        bench.read(2, 0, 16);
        let fetch = bench.sent.pop().unwrap();
        for _ in 0..3 {
            bench.pass(Span::secs(1));
            bench.cache.on_reply(bench.now, NODE, &reply_to(&fetch, Reply::Queued));
        }
        lose(&mut bench);
        bench.cache.on_reply(bench.now, NODE, &reply_to(&fetch, replica_reply(range_of(&fetch), None)));
        bench.drain();
        assert_eq!((bench.queued, bench.open.drain().count()), (6, 2));
        bench.read(1, 0, 16);
        assert_eq!(bench.serve(), [(0, 16)]);
    }
}

#[test]
fn the_shared_cache_saves_fetches_and_its_failures_cost_only_time() {
    let settings = CacheSettings { shared: true, ..SETTINGS };
    let mut first = Bench::new(settings);
    first.read(1, 4, 40);
    first.share(&[]);
    assert_eq!(first.serve(), [(4, 1), (0, 48)]);
    let Some(Effect::SharedCachePut { mut entries }) = first.effects.pop() else {
        panic!("nothing was shared")
    };
    assert!(entries.len() == 3 && entries.iter().all(|entry| entry.1.len() <= SHARED_VALUE_MAX));

    entries[2].1[100] ^= 1;
    let mut second = Bench::new(settings);
    second.read(1, 0, 48);
    second.share(&entries);
    assert_eq!((second.serve(), second.cache.stats().shared_hit_bytes), (vec![(0, 1), (32, 16)], 128 << 10));

    second.read(1, 64, 16);
    second.pass(SHARED_TIMEOUT);
    second.share(&[]);
    assert_eq!(second.serve(), [(64, 16)]);
}

#[test]
fn an_unused_cache_frees_everything_and_sets_no_timer() {
    let mut bench = Bench::new(SETTINGS);
    bench.read(1, 0, 256);
    bench.serve();
    bench.pass(LIMITS.ttl);
    assert_eq!((bench.cache.stats().bytes, bench.cache.next_wake()), (0, Time::NEVER));
}
