//! Tests of the snapshot reader against replicas that refuse requests, move, disconnect and have bad blocks.
//!
//! Every successful result must match the snapshot, and every request must complete once the faults stop. The
//! reader has its own events and effects, so this file has its own model cluster.

use crate::world::history::bytes_of;
use crate::world::{CHUNK, Rng};
use ::replication::*;
use proptest::prelude::*;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, SnapshotInfo};
use proto::limits::READER_EPOCH;
use proto::message::{BlockState, Reply, ReplyFrame, Request, RequestFrame, Run, View};
use proto::record::Checksum;
use proto::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The number of blocks at each end of a chunk that the tests use.
const EDGE: u32 = 12;
/// The number of blocks in a chunk.
const BLOCKS: u32 = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestKind {
    Read,
    Map,
    /// Lists the blocks that changed since generation 2.
    Changes,
}

/// A replica of one chunk of one branch.
#[derive(Clone, Debug, Default)]
struct Replica {
    /// Whether the replica lacks the snapshot.
    incomplete: bool,
    refusal_override: Option<Refusal>,
    bad: BTreeSet<u32>,
}

/// A reader on node 1, the replicas of the snapshot and its ancestors, and a model of metad.
struct World {
    rng: Rng,
    now: Time,
    reader: SnapshotReader,
    levels: Vec<Level>,
    /// For each level, the values of its own blocks by (chunk, block). The value 0 stands for explicit
    /// zeroes.
    contents: Vec<BTreeMap<(u32, u32), u64>>,
    /// The blocks of the first level that were written after generation 2.
    changed: BTreeSet<(u32, u32)>,
    /// Whether generation 2 was deleted.
    base_deleted: bool,
    replicas: BTreeMap<(BranchId, u32, ReplicaLocation), Replica>,
    places: BTreeMap<(BranchId, u32), Configuration>,
    next_incarnation: u64,
    connected: BTreeSet<NodeId>,
    /// The requests and replies in transit for each node.
    links: BTreeMap<NodeId, (VecDeque<RequestFrame>, VecDeque<ReplyFrame>)>,
    meta_requests: VecDeque<(u64, MetaRequest)>,
    /// Whether the snapshot was deleted.
    deleted: bool,
    /// Whether the snapshot's branch was detached from its parent.
    flattened: bool,
    /// Every block that was ever corrupted, as (branch, chunk, block, location).
    bad: BTreeSet<(BranchId, u32, u32, ReplicaLocation)>,
    /// The guest's requests, as (offset, length, kind).
    requests: BTreeMap<Ticket, (u64, u64, RequestKind)>,
    results: BTreeMap<Ticket, Result<GuestReply, GuestError>>,
    tickets: u64,
}

impl World {
    fn new(seed: u64, depth: u64) -> World {
        let mut rng = Rng::seeded(seed);
        let mut levels = vec![];
        let mut contents = vec![];
        for i in 0..depth {
            // Level 0 is the snapshot itself. An ancestor may end inside either chunk.
            let size = if i == 0 { 2 * CHUNK } else { [2 * CHUNK, CHUNK + 5 * 4096, 7 * 4096][rng.below(3)] };
            levels.push(Level { branch: BranchId(10 + i), generation: Generation(3), size });
            let mut own_blocks = BTreeMap::new();
            for chunk in 0..2 {
                for block in (0..EDGE).chain(BLOCKS - EDGE..BLOCKS) {
                    let inside = u64::from(chunk) * CHUNK + u64::from(block) * 4096 < size;
                    if inside && rng.chance(40) {
                        let v = if rng.chance(20) { 0 } else { rng.next() | 1 };
                        own_blocks.insert((chunk, block), v);
                    }
                }
            }
            contents.push(own_blocks);
        }
        let changed = contents[0].keys().copied().filter(|_| rng.chance(50)).collect();
        let found = SnapshotInfo {
            id: 1,
            keys: None,
            volume: VolumeId(1),
            geometry: Geometry { size: 2 * CHUNK, chunk_shift: 24 },
            levels: levels.clone(),
        };
        let now = Time(1_000_000_000);
        let reader = SnapshotReader::new(found, crate::world::CLUSTER, NodeId(1), now);
        let mut world = World {
            rng,
            now,
            reader,
            levels,
            contents,
            changed,
            base_deleted: false,
            replicas: BTreeMap::new(),
            places: BTreeMap::new(),
            next_incarnation: 0,
            connected: [NodeId(1)].into(),
            links: (1..=4).map(|n| (NodeId(n), Default::default())).collect(),
            meta_requests: VecDeque::new(),
            deleted: false,
            flattened: false,
            bad: BTreeSet::new(),
            requests: BTreeMap::new(),
            results: BTreeMap::new(),
            tickets: 0,
        };
        for l in world.levels.clone() {
            for chunk in 0..u32::try_from(l.size.div_ceil(CHUNK)).unwrap() {
                world.places.insert((l.branch, chunk), Configuration::default());
                for n in 2..=4 {
                    world.place(l.branch, chunk, n);
                }
            }
        }
        world.drain();
        world
    }

    fn place(&mut self, branch: BranchId, chunk: u32, n: u32) {
        self.next_incarnation += 1;
        let incarnation = Incarnation(self.next_incarnation);
        let location = ReplicaLocation { node: NodeId(n), drive: DriveId(u64::from(n) * 10), incarnation };
        let c = self.places.get_mut(&(branch, chunk)).unwrap();
        c.members.retain(|m| m.location.node.0 != n);
        c.members.push(Member { location, state: MemberState::InSync });
        c.number = c.number.next();
        self.replicas.insert((branch, chunk, location), Replica::default());
    }

    fn event(&mut self, e: ReaderEvent) {
        self.reader.handle(self.now, e);
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(e) = self.reader.poll() {
            match e {
                ReaderEffect::Send { node, frame } => {
                    assert!(self.connected.contains(&node));
                    self.links.get_mut(&node).unwrap().0.push_back(*frame);
                }
                ReaderEffect::SnapshotDeleted => assert!(self.deleted),
                ReaderEffect::Meta { token, request } => self.meta_requests.push_back((token, request)),
                ReaderEffect::Complete { ticket, result } => {
                    self.check_result(ticket, &result);
                    assert!(self.results.insert(ticket, result).is_none(), "the request completed twice");
                }
            }
        }
    }

    /// Returns the snapshot's value of a block, or `None` if no visible level has the block.
    fn visible_value(&self, chunk: u32, block: u32) -> Option<u64> {
        let offset = u64::from(chunk) * CHUNK + u64::from(block) * 4096;
        let seen = self.levels.iter().zip(&self.contents).take_while(|(l, _)| offset < l.size);
        seen.into_iter().find_map(|(_, own_blocks)| own_blocks.get(&(chunk, block)).copied())
    }

    /// Asserts that a result matches the snapshot, or that an injected fault justifies its error.
    fn check_result(&self, ticket: Ticket, result: &Result<GuestReply, GuestError>) {
        let Some(&(offset, len, kind)) = self.requests.get(&ticket) else {
            return assert!(result.is_err(), "only an invalid request may bypass `submit`");
        };
        let at = |i: u64| {
            let block = u32::try_from(offset / 4096 + i).unwrap();
            (block / BLOCKS, block % BLOCKS)
        };
        match result {
            Ok(GuestReply::Read(pieces)) => {
                let bytes = bytes_of(pieces);
                assert_eq!(bytes.len() as u64, len);
                for (i, b) in (0..).zip(bytes.chunks(4096)) {
                    let (chunk, block) = at(i);
                    let value = u64::from_le_bytes(b[..8].try_into().unwrap());
                    assert_eq!(
                        value,
                        self.visible_value(chunk, block).unwrap_or(0),
                        "chunk {chunk} block {block}"
                    );
                }
            }
            Ok(GuestReply::Map(runs)) => {
                let mut i = 0;
                for run in runs {
                    for _ in 0..run.count {
                        let (chunk, block) = at(i);
                        i += 1;
                        let expected = match self.visible_value(chunk, block) {
                            _ if kind == RequestKind::Changes && !self.changed.contains(&(chunk, block)) => {
                                BlockState::Absent
                            }
                            None => BlockState::Absent,
                            Some(0) => BlockState::Zero,
                            Some(_) => BlockState::Data,
                        };
                        assert_eq!(run.state, expected, "chunk {chunk} block {block}");
                    }
                }
                assert_eq!(i * 4096, len);
            }
            Ok(other) => panic!("{other:?}"),
            Err(e) => {
                // If all replicas refuse a list of changes for long enough, the reader treats its base as
                // deleted.
                let deleted = self.deleted || kind == RequestKind::Changes;
                assert!(*e == GuestError::Io && (deleted || self.was_bad(at(0), len / 4096)), "{e:?}")
            }
        }
    }

    /// Returns whether a block in the range was ever corrupted on any replica of any level.
    fn was_bad(&self, (chunk, first): (u32, u32), count: u64) -> bool {
        (first..first + u32::try_from(count).unwrap()).any(|b| {
            let bad = |l: &Level| self.bad.iter().any(|x| (x.0, x.1, x.2) == (l.branch, chunk, b));
            self.levels.iter().any(bad)
        })
    }

    fn submit(&mut self, chunk: u32, first: u32, count: u32, kind: RequestKind) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        let offset = u64::from(chunk) * CHUNK + u64::from(first) * 4096;
        let len = count * 4096;
        self.requests.insert(ticket, (offset, u64::from(len), kind));
        let op = match kind {
            RequestKind::Read => GuestOp::Read { offset, len },
            RequestKind::Map => GuestOp::Map { offset, len: u64::from(len) },
            RequestKind::Changes => GuestOp::Changes { offset, len: u64::from(len), since: Generation(2) },
        };
        self.event(ReaderEvent::Guest(GuestRequest { ticket, op }));
        ticket
    }

    fn serve(&mut self, f: RequestFrame) -> ReplyFrame {
        let s = f.scope;
        assert_eq!(s.epoch, READER_EPOCH);
        let level = self.levels.iter().position(|l| l.branch == s.branch).unwrap();
        let (view, range, kind) = match f.request {
            Request::Read { view, range, .. } => (view, range, RequestKind::Read),
            Request::Map { view, range } => (view, range, RequestKind::Map),
            Request::Changes { view, after, range } => {
                assert_eq!(
                    (level, after),
                    (0, Generation(2)),
                    "only the snapshot's own branch is asked for changes"
                );
                (view, range, RequestKind::Changes)
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(view, View::At(self.levels[level].generation));
        let start = u64::from(s.chunk.0) * CHUNK;
        assert!(
            start + u64::from(range.end() - 1) * 4096 < self.levels[level].size,
            "the request exceeds the level's size"
        );
        let place = self.replicas.iter().find(|((b, c, p), _)| {
            *b == s.branch && *c == s.chunk.0 && p.drive == s.drive && p.incarnation == s.incarnation
        });
        let refused = |refusal| Reply::Refused { refusal, version: Version::ZERO };
        let reply = match place {
            None => refused(Refusal::UnknownReplica),
            Some((_, r)) if r.refusal_override.is_some() => refused(r.refusal_override.unwrap()),
            _ if kind == RequestKind::Changes && self.base_deleted => refused(Refusal::BaseViewDeleted),
            Some((_, r)) if r.incomplete || self.deleted => refused(Refusal::UnknownView),
            Some((_, r)) => {
                let mut runs = vec![];
                let mut checksums = vec![];
                let mut bytes = vec![];
                for b in range.first..range.end() {
                    let state = match self.contents[level].get(&(s.chunk.0, b)) {
                        _ if kind == RequestKind::Changes && !self.changed.contains(&(s.chunk.0, b)) => {
                            BlockState::Absent
                        }
                        Some(_) if r.bad.contains(&b) && kind == RequestKind::Read => BlockState::Bad,
                        Some(0) => BlockState::Zero,
                        Some(v) => {
                            let mut block = vec![0; 4096];
                            block[..8].copy_from_slice(&v.to_le_bytes());
                            checksums.push(Checksum::of(crate::world::CLUSTER, &block));
                            bytes.extend(block);
                            BlockState::Data
                        }
                        None => BlockState::Absent,
                    };
                    runs.push(Run { count: 1, state, version: Version::ZERO, generation: Generation(1) });
                }
                let payload = Payload::copy_of(&bytes);
                if kind == RequestKind::Read {
                    Reply::ReadDone { runs, checksums, payload }
                } else {
                    Reply::Map { runs }
                }
            }
        };
        ReplyFrame { token: f.token, branch: s.branch, drive: s.drive, reply }
    }

    /// Delivers one request to a node and queues the reply.
    fn deliver(&mut self, n: NodeId) {
        if let Some(f) = self.links.get_mut(&n).unwrap().0.pop_front() {
            let reply = self.serve(f);
            self.links.get_mut(&n).unwrap().1.push_back(reply);
        }
    }
    fn deliver_reply(&mut self, n: NodeId) {
        if let Some(frame) = self.links.get_mut(&n).unwrap().1.pop_front() {
            self.event(ReaderEvent::Reply { node: n, frame });
        }
    }
    /// Responds to the oldest metad request, with `Unavailable` unless `available` is set.
    fn metad(&mut self, available: bool) {
        let Some((token, request)) = self.meta_requests.pop_front() else { return };
        let response = match request {
            _ if !available => MetaResponse::Unavailable,
            MetaRequest::Chunks { branch, epoch, chunks } => {
                assert_eq!(epoch, READER_EPOCH);
                let chunks = chunks.iter().map(|c| (*c, self.places[&(branch, c.0)].clone())).collect();
                MetaResponse::Configurations {
                    unexamined: None,
                    epoch: Epoch(9),
                    chunks,
                    down: vec![],
                    loss_accepted: false,
                    settings: Default::default(),
                }
            }
            MetaRequest::Snapshot { view, .. } => {
                assert_eq!(view, Some((self.levels[0].branch, self.levels[0].generation)));
                if self.deleted {
                    MetaResponse::Refused(MetaRefusal::NoSuchSnapshot)
                } else {
                    let geometry = self.reader.geometry();
                    let levels = self.levels[..if self.flattened { 1 } else { self.levels.len() }].to_vec();
                    MetaResponse::Snapshot(Box::new(SnapshotInfo {
                        id: 1,
                        volume: VolumeId(1),
                        geometry,
                        levels,
                        keys: None,
                    }))
                }
            }
            other => panic!("{other:?}"),
        };
        self.event(ReaderEvent::Meta { token, response });
    }
    fn connect(&mut self, n: NodeId) {
        if self.connected.insert(n) {
            self.event(ReaderEvent::Connected { node: n });
        }
    }
    fn disconnect(&mut self, n: NodeId) {
        if self.connected.remove(&n) {
            *self.links.get_mut(&n).unwrap() = Default::default();
            self.event(ReaderEvent::Disconnected { node: n });
        }
    }
    fn wake(&mut self) {
        if self.reader.next_wake() <= self.now {
            self.event(ReaderEvent::Wake);
        }
    }
    /// Runs rounds of 20 ms in which all nodes are connected and responsive.
    fn run_rounds(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.now = self.now + Span::millis(20);
            for n in (1..=4).map(NodeId) {
                self.connect(n);
                for _ in 0..8 {
                    self.deliver(n);
                    self.deliver_reply(n);
                }
            }
            for _ in 0..4 {
                self.metad(true);
            }
            self.wake();
        }
    }

    fn fault(&mut self) {
        let keys: Vec<_> = self.replicas.keys().copied().collect();
        let key = keys[self.rng.below(keys.len())];
        let n = self.rng.node(4);
        match self.rng.below(8) {
            0 => self.connect(n),
            1 if n.0 != 1 => self.disconnect(n),
            2 => {
                // Move the replica to a random node.
                let (branch, chunk, old) = key;
                self.replicas.remove(&key);
                let c = self.places.get_mut(&(branch, chunk)).unwrap();
                c.members.retain(|m| m.location != old);
                self.place(branch, chunk, n.0);
            }
            3 => {
                let r = self.replicas.get_mut(&key).unwrap();
                r.incomplete = !r.incomplete;
            }
            4 => {
                let all = [
                    Refusal::DriveFailed,
                    Refusal::NoDrive,
                    Refusal::DriveNotConfirmed,
                    Refusal::UnknownReplica,
                ];
                let refusal = all[self.rng.below(4)];
                let r = self.replicas.get_mut(&key).unwrap();
                r.refusal_override = if r.refusal_override.is_some() { None } else { Some(refusal) };
            }
            5 => {
                let b = u32::try_from(self.rng.below(EDGE as usize)).unwrap();
                self.replicas.get_mut(&key).unwrap().bad.insert(b);
                self.bad.insert((key.0, key.1, b, key.2));
            }
            6 => {
                // Mark the replica stale, so that the reader tries it last.
                let (branch, chunk, place) = key;
                let c = self.places.get_mut(&(branch, chunk)).unwrap();
                if c.in_sync_count() > 1
                    && let Some(m) = c.members.iter_mut().find(|m| m.location == place)
                {
                    m.state = MemberState::Stale;
                    c.number = c.number.next();
                }
            }
            _ => self.metad(false),
        }
    }
}

/// Runs random requests and faults on a snapshot with `depth` levels. `faults` is a percentage.
fn walk(seed: u64, depth: u64, faults: u64) {
    let mut world = World::new(seed, depth);
    for _ in 0..600 {
        world.now = world.now + Span::millis(world.rng.next() % 60);
        let n = world.rng.node(4);
        match world.rng.below(10) {
            0 | 1 => {
                let chunk = u32::try_from(world.rng.below(2)).unwrap();
                let count = 1 + u32::try_from(world.rng.below(8)).unwrap();
                let first = if world.rng.chance(50) { 0 } else { BLOCKS - EDGE };
                let first = first + u32::try_from(world.rng.below(EDGE as usize - 8)).unwrap();
                let kind = match world.rng.below(5) {
                    0 => RequestKind::Map,
                    1 => RequestKind::Changes,
                    _ => RequestKind::Read,
                };
                world.submit(chunk, first, count, kind);
            }
            2 if world.rng.chance(faults) => world.fault(),
            3 => world.metad(true),
            4..=6 => world.deliver(n),
            _ => world.deliver_reply(n),
        }
        world.wake();
    }
    // Stop the faults. Every replica holds the snapshot again.
    for r in world.replicas.values_mut() {
        r.incomplete = false;
        r.refusal_override = None;
    }
    world.run_rounds(300);
    assert_eq!(world.results.len(), world.requests.len(), "{:?}", world.reader);
    assert!(world.results.values().any(Result::is_ok));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn results_match_the_snapshot_under_random_faults(seed in any::<u64>(), depth in 1u64..5, faults in 0u64..80) {
        walk(seed, depth, faults);
    }
}

#[test]
fn a_read_without_a_usable_replica_waits_instead_of_returning_zeroes() {
    let mut world = World::new(1, 2);
    for r in world.replicas.values_mut() {
        r.incomplete = true;
    }
    let ticket = world.submit(0, 0, 4, RequestKind::Read);
    world.run_rounds(500);
    assert!(!world.results.contains_key(&ticket), "the snapshot exists, but no replica is complete");
    world.replicas.values_mut().for_each(|r| r.incomplete = false);
    world.run_rounds(30);
    assert!(world.results[&ticket].is_ok());
    // The same holds when no replica is reachable.
    (2..=4).for_each(|n| world.disconnect(NodeId(n)));
    let ticket = world.submit(0, 0, 4, RequestKind::Read);
    for _ in 0..100 {
        world.now = world.now + Span::millis(100);
        world.metad(true);
        world.wake();
    }
    assert!(!world.results.contains_key(&ticket));
    world.run_rounds(30);
    assert!(world.results[&ticket].is_ok());
}

#[test]
fn a_read_stops_waiting_for_a_parent_after_a_flatten() {
    let mut world = World::new(4, 2);
    world.run_rounds(10);
    let parent = world.levels[1].branch;
    for (_, replica) in world.replicas.iter_mut().filter(|(key, _)| key.0 == parent) {
        replica.refusal_override = Some(Refusal::UnknownView);
    }
    // The snapshot has all of the parent's data, as a flatten requires, but neither has block 5.
    for block in 0..5 {
        let expected = world.visible_value(0, block).unwrap_or(0);
        world.contents[0].insert((0, block), expected);
    }
    for level in &mut world.contents {
        level.remove(&(0, 5));
    }
    let ticket = world.submit(0, 0, 6, RequestKind::Read);
    world.run_rounds(300);
    assert!(!world.results.contains_key(&ticket), "only the parent knows that the block is absent");
    world.flattened = true;
    world.run_rounds(300);
    assert!(world.results[&ticket].is_ok());
}

#[test]
fn a_read_from_a_stale_replica_waits_for_the_end_of_an_acceptance() {
    let mut world = World::new(2, 1);
    let branch = world.levels[0].branch;
    // The reader prefers the replica on its own node.
    world.place(branch, 0, 1);
    world.places.get_mut(&(branch, 0)).unwrap().members.last_mut().unwrap().state = MemberState::Stale;
    world.run_rounds(10);
    let ticket = world.submit(0, 0, 4, RequestKind::Read);
    world.deliver(NodeId(1));
    world.deliver_reply(NodeId(1));
    for response in [MetaResponse::Refused(MetaRefusal::NotReady), MetaResponse::Unavailable] {
        let (token, request) = world.meta_requests.pop_back().unwrap();
        assert!(matches!(request, MetaRequest::Snapshot { .. }), "{request:?}");
        world.event(ReaderEvent::Meta { token, response });
        assert!(!world.results.contains_key(&ticket), "the snapshot may have another ID by now");
        world.now = world.now + Span::secs(1);
        world.wake();
    }
    world.run_rounds(1);
    assert!(world.results[&ticket].is_ok(), "the snapshot has kept its ID");
}

#[test]
fn reading_a_deleted_snapshot_fails() {
    let mut world = World::new(2, 1);
    world.run_rounds(10);
    world.deleted = true;
    let ticket = world.submit(0, 0, 4, RequestKind::Read);
    world.run_rounds(100);
    assert_eq!(world.results[&ticket].as_ref().unwrap_err(), &GuestError::Io);
}

#[test]
fn listing_changes_since_a_deleted_snapshot_fails_and_reads_continue() {
    let mut world = World::new(2, 2);
    world.run_rounds(10);
    world.base_deleted = true;
    let ticket = world.submit(0, 0, 4, RequestKind::Changes);
    world.run_rounds(300);
    assert_eq!(world.results[&ticket].as_ref().unwrap_err(), &GuestError::Io);
    let ticket = world.submit(0, 0, 4, RequestKind::Read);
    world.run_rounds(30);
    assert!(world.results[&ticket].is_ok());
    // The base generation must be older than the snapshot.
    let op = GuestOp::Changes { offset: 0, len: 4096, since: Generation(3) };
    world.event(ReaderEvent::Guest(GuestRequest { ticket: Ticket(77), op }));
    assert_eq!(world.results[&Ticket(77)].as_ref().unwrap_err(), &GuestError::Invalid);
}

#[test]
fn reads_need_no_metad_once_the_locations_are_known() {
    let mut world = World::new(3, 3);
    world.run_rounds(10);
    assert!(world.meta_requests.is_empty());
    let ticket = world.submit(1, 0, 8, RequestKind::Read);
    for _ in 0..50 {
        for n in (1..=4).map(NodeId) {
            world.deliver(n);
            world.deliver_reply(n);
        }
    }
    assert!(world.results[&ticket].is_ok() && world.meta_requests.is_empty());
    assert_eq!(world.reader.next_wake(), Time::NEVER, "an idle reader sets no timer");
}

#[test]
fn writes_and_out_of_range_reads_are_rejected() {
    let mut world = World::new(4, 1);
    let ticket = Ticket(99);
    let data = GuestData { payload: PageBuf::zeroed(1).freeze() };
    let ops = [
        (GuestOp::Write { offset: 0, len: 4096, data, fua: false }, GuestError::ReadOnly),
        (GuestOp::Discard { offset: 0, len: 4096, fua: false }, GuestError::ReadOnly),
        (GuestOp::Read { offset: 2 * CHUNK, len: 4096 }, GuestError::Invalid),
    ];
    for (op, error) in ops {
        world.reader.handle(world.now, ReaderEvent::Guest(GuestRequest { ticket, op }));
        let done = std::iter::from_fn(|| world.reader.poll()).find_map(|e| match e {
            ReaderEffect::Complete { result, .. } => Some(result),
            _ => None,
        });
        assert_eq!(done.unwrap().unwrap_err(), error);
    }
}
