//! A model of a clone's ancestors: read-only replicas of other branches on the world's nodes. Tests can make
//! them refuse requests, move, or lack the snapshot.

use super::{BRANCH, Rng};
use proto::control::MetaResponse;
use proto::limits::READER_EPOCH;
use proto::message::*;
use proto::record::Checksum;
use proto::*;
use std::collections::{BTreeMap, BTreeSet};

/// The chain of snapshots from which a clone inherits its blocks.
#[derive(Clone, Default)]
pub struct Ancestors {
    /// The ancestors, nearest first.
    pub levels: Vec<Level>,
    /// For each level, the values of its own blocks by (chunk, block). The value 0 stands for explicit
    /// zeroes.
    pub contents: Vec<BTreeMap<(u32, u32), u64>>,
    /// The configuration of each chunk of each ancestor.
    pub places: BTreeMap<(BranchId, u32), Configuration>,
    /// Replicas that do not hold the snapshot.
    pub incomplete: BTreeSet<(BranchId, u32, ReplicaLocation)>,
    /// If set, every replica refuses every request for this reason.
    pub refusal_override: Option<Refusal>,
    /// The requests received so far, as (level, whether it reads data, range).
    pub requests: Vec<(usize, bool, BlockRange)>,
    incarnation: u64,
    chunk: u64,
    blocks: u32,
}

/// Returns a block that holds `value` in its first and last eight bytes.
pub fn block_of(value: u64) -> Vec<u8> {
    let mut b = vec![0; 4096];
    b[..8].copy_from_slice(&value.to_le_bytes());
    b[4088..].copy_from_slice(&value.to_le_bytes());
    b
}

impl Ancestors {
    /// Creates one level for each of `sizes` (in bytes, nearest first). Each level holds a random subset of
    /// the (chunk, block) pairs in `places`. The replicas are on the last three nodes.
    pub fn new(rng: &mut Rng, shift: u8, sizes: &[u64], places: &[(u32, u32)], nodes: u32) -> Ancestors {
        let chunk = 1 << shift;
        let blocks = u32::try_from(chunk / 4096).unwrap();
        let mut f = Ancestors { incarnation: 1000, chunk, blocks, ..Ancestors::default() };
        for (i, &size) in sizes.iter().enumerate() {
            let branch = BranchId(20 + i as u64);
            f.levels.push(Level { branch, generation: Generation(3), size });
            let mut own_blocks = BTreeMap::new();
            for &(c, b) in places {
                if f.offset(c, b) < size && rng.chance(45) {
                    let v = (i as u64 + 1) << 40 | u64::from(c) << 20 | u64::from(b);
                    own_blocks.insert((c, b), if rng.chance(20) { 0 } else { v });
                }
            }
            f.contents.push(own_blocks);
            for c in 0..u32::try_from(size.div_ceil(chunk)).unwrap() {
                f.places.insert((branch, c), Configuration::default());
                for n in (1..=nodes).rev().take(3) {
                    f.place(branch, c, n);
                }
            }
        }
        f
    }

    fn offset(&self, chunk: u32, block: u32) -> u64 {
        u64::from(chunk) * self.chunk + u64::from(block) * 4096
    }

    /// Creates a replica on node `n`. It replaces any replica of the chunk on that node.
    pub fn place(&mut self, branch: BranchId, chunk: u32, n: u32) {
        self.incarnation += 1;
        let location = super::metad::location(n, self.incarnation);
        let c = self.places.get_mut(&(branch, chunk)).unwrap();
        c.members.retain(|m| m.location.node.0 != n);
        c.members.push(Member { location, state: MemberState::InSync });
        c.number = c.number.next();
    }

    /// Returns the value that the clone inherits for a block, or `None` if no visible level has the block.
    pub fn visible_value(&self, chunk: u32, block: u32) -> Option<u64> {
        for (l, own_blocks) in self.levels.iter().zip(&self.contents) {
            if self.offset(chunk, block) >= l.size {
                return None;
            }
            if let Some(v) = own_blocks.get(&(chunk, block)) {
                return Some(*v);
            }
        }
        None
    }

    /// Returns all inherited values by their block number in the volume.
    pub fn values(&self) -> BTreeMap<u64, u64> {
        let all: BTreeSet<(u32, u32)> = self.contents.iter().flat_map(|t| t.keys().copied()).collect();
        let at = |k: (u32, u32)| u64::from(k.0) * u64::from(self.blocks) + u64::from(k.1);
        all.into_iter().filter_map(|k| Some((at(k), self.visible_value(k.0, k.1)?))).collect()
    }

    /// Responds in metad's place to a request for an ancestor's chunk configurations.
    pub fn chunks(&self, branch: BranchId, chunks: &[ChunkIndex], epoch: Epoch) -> MetaResponse {
        assert_eq!(epoch, READER_EPOCH, "another branch is looked up with the reader epoch");
        let of = |c: &ChunkIndex| Some((*c, self.places.get(&(branch, c.0))?.clone()));
        let chunks = chunks.iter().filter_map(of).collect();
        MetaResponse::Configurations {
            unexamined: None,
            epoch: Epoch(77),
            chunks,
            down: vec![],
            loss_accepted: false,
            settings: Default::default(),
        }
    }

    /// Responds to a read or block status request for an ancestor's replica on `node`.
    pub fn handle(&mut self, node: NodeId, f: &RequestFrame) -> ReplyFrame {
        let scope = f.scope;
        let token = f.token;
        assert_ne!(scope.branch, BRANCH);
        let frame = |reply| ReplyFrame { token, branch: scope.branch, drive: scope.drive, reply };
        let refused = |refusal| frame(Reply::Refused { refusal, version: Version::ZERO });
        let level = self.levels.iter().position(|l| l.branch == scope.branch).unwrap();
        let (view, range, data) = match &f.request {
            Request::Read { view, range, .. } => (*view, *range, true),
            Request::Map { view, range } => (*view, *range, false),
            other => panic!("a parent is read-only, but received {other:?}"),
        };
        self.requests.push((level, data, range));
        let chunk = scope.chunk.0;
        let c = &self.places[&(scope.branch, chunk)];
        let here = c.members.iter().find(|m| m.location.node == node && m.location.drive == scope.drive);
        let Some(place) = here.map(|m| m.location).filter(|p| p.incarnation == scope.incarnation) else {
            return refused(Refusal::UnknownReplica);
        };
        if let Some(r) = self.refusal_override {
            return refused(r);
        }
        let head = view == View::Head;
        if !head {
            assert_eq!(scope.epoch, READER_EPOCH, "a parent's view is read without a session");
            assert_eq!(view, View::At(self.levels[level].generation));
            if self.incomplete.contains(&(scope.branch, chunk, place)) {
                return refused(Refusal::UnknownView);
            }
        }
        assert!(range.end() <= self.blocks);
        let mut runs: Vec<Run> = vec![];
        let mut checksums = vec![];
        let mut bytes = vec![];
        for b in range.first..range.end() {
            // The parent's head has diverged from the snapshot, so reading it by mistake yields a wrong
            // value.
            let v = self.contents[level].get(&(chunk, b)).map(|v| if head { v + (1 << 50) } else { *v });
            let state = match v {
                None => BlockState::Absent,
                Some(0) => BlockState::Zero,
                Some(v) => {
                    let block = block_of(v);
                    checksums.push(Checksum::of(crate::world::CLUSTER, &block));
                    if data {
                        bytes.extend(block);
                    }
                    BlockState::Data
                }
            };
            match runs.last_mut() {
                Some(r) if r.state == state => r.count += 1,
                _ => runs.push(Run { count: 1, state, version: Version::ZERO, generation: Generation(1) }),
            }
        }
        if data {
            frame(Reply::ReadDone { runs, checksums, payload: Payload::copy_of(&bytes) })
        } else {
            frame(Reply::Map { runs })
        }
    }

    /// Injects or clears a random fault: refusals, an incomplete replica, or a replaced replica.
    pub fn inject_fault(&mut self, rng: &mut Rng) {
        let keys: Vec<(BranchId, u32)> = self.places.keys().copied().collect();
        let (branch, chunk) = keys[rng.below(keys.len())];
        let members: Vec<ReplicaLocation> =
            self.places[&(branch, chunk)].members.iter().map(|m| m.location).collect();
        let p = members[rng.below(members.len())];
        match rng.below(5) {
            0 => {
                self.refusal_override =
                    Some([Refusal::NoDrive, Refusal::ShuttingDown, Refusal::UnknownView][rng.below(3)])
            }
            1 => self.refusal_override = None,
            2 => drop(self.incomplete.insert((branch, chunk, p))),
            3 => self.incomplete.retain(|_| rng.chance(50)),
            _ => self.place(branch, chunk, p.node.0),
        }
    }

    pub fn clear_faults(&mut self) {
        self.refusal_override = None;
        self.incomplete.clear();
    }
}
