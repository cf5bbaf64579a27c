//! Reads the blocks that a clone does not have from its parents.
//!
//! [`Parents`] owns the [`Chain`] of parent views and the lookups in progress. A block that is absent in the
//! clone comes from the nearest level that has it. It reads as zeroes only if every level has reported it
//! absent or is too small to contain it. A lookup that no replica can serve waits, without blocking the rest
//! of the session.
//!
//! Parent views never change, so reading them needs no lease. A combined read is as current as its read of
//! the clone itself, which the clone's leases cover. Reconciliation, resync, repair and seals never involve
//! the parents, because they concern only the clone's own blocks.

use super::chain::{Chain, Output, Want};
use super::presence::{DEEPEST, DepthScan, NOWHERE, Presence, SECTION_BLOCKS, SectionId};
use crate::context::{Context, Phase};
use crate::event::Effect;
use crate::index::{Arena, DriveIx, FetchId, LookupId, OpId};
use crate::io::reads::{Fetch, FetchKind, Part, Reads, covers};
use crate::io::requests::Requests;
use crate::io::split::{Piece, split_at_multiples};
use crate::io::window::WriteWindow;
use crate::rpc::Purpose;
use proto::control::SessionKind;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, Run};
use proto::{BlockRange, ChunkIndex, Generation, Time};

/// The reason for a lookup in the chain.
#[derive(Clone, Debug)]
enum Lookup {
    Read { fetch: FetchId, for_guest: bool },
    Map(Box<LayeredMap>),
    Depths(DepthScan),
}

/// A result for the session to deliver.
pub(crate) enum Inherited {
    Blocks(FetchId, Vec<Part>),
    Map(OpId, Vec<Run>),
}

/// A block status that is filled in level by level.
#[derive(Clone, Debug)]
struct LayeredMap {
    op: OpId,
    chunk: ChunkIndex,
    range: BlockRange,
    /// One run per block.
    blocks: Vec<Run>,
    /// The level being queried.
    level: usize,
}

impl LayeredMap {
    /// The smallest range that contains all blocks that are still absent.
    fn missing(&self) -> Option<BlockRange> {
        let mut absent =
            (self.range.first..).zip(&self.blocks).filter(|(_, run)| run.state == BlockState::Absent);
        let (first, _) = absent.next()?;
        Some(BlockRange::new(first, absent.last().map_or(first, |(last, _)| last) - first + 1))
    }

    fn fill_in(&mut self, part: &Part) {
        let blocks =
            &mut self.blocks[(part.range.first - self.range.first) as usize..][..part.range.count as usize];
        for run in blocks.iter_mut().filter(|run| run.state == BlockState::Absent) {
            *run = Run { count: 1, state: part.state, version: part.version, generation: Generation(0) };
        }
    }

    fn into_runs(self) -> Vec<Run> {
        let merge = |same: &[Run]| Run { count: same.iter().map(|run| run.count).sum(), ..same[0] };
        self.blocks.chunk_by(|left, right| left == right).map(merge).collect()
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Parents {
    /// Created on first use.
    chain: Option<Chain>,
    presence: Presence,
    /// The lookups in progress, each with its start time.
    lookups: Arena<LookupId, (Time, Lookup)>,
}

impl Parents {
    pub fn next_wake(&self) -> Time {
        self.chain.as_ref().map_or(Time::NEVER, Chain::next_wake)
    }

    pub fn has_output(&self) -> bool {
        self.chain.as_ref().is_some_and(Chain::has_output)
    }

    /// The chain, if it exists. The session forwards connection changes and the chain's responses to it.
    pub fn chain_mut(&mut self) -> Option<&mut Chain> {
        self.chain.as_mut()
    }

    fn ensure_chain(&mut self, cx: &Context) -> &mut Chain {
        self.chain.get_or_insert_with(|| {
            let mut chain =
                Chain::new(cx.cluster, cx.local_node, cx.geometry.chunk_shift, &cx.attached.parents, cx.now);
            if cx.bugs.has(|b| b.parent_head) {
                chain.read_heads();
            }
            for node in cx.peers.nodes().map(|node| &cx.peers[node]).filter(|node| node.connection.is_some())
            {
                chain.connected(cx.now, node.id);
            }
            chain
        })
    }

    fn look_up(&mut self, cx: &Context, lookup: Lookup, level: usize, chunk: ChunkIndex, range: BlockRange) {
        let want = if matches!(lookup, Lookup::Read { .. }) { Want::Data } else { Want::LevelStates };
        let id = self.lookups.insert((cx.now, lookup));
        self.ensure_chain(cx).look_up(cx.now, id, level, (chunk, range), want);
    }

    /// Runs the chain's timers.
    pub fn advance(&mut self, cx: &Context) {
        if cx.phase == Phase::Serving && cx.attached.kind == SessionKind::Guest {
            // Getting the parents' replica locations early lets reads continue while metad has no leader.
            self.ensure_chain(cx);
        }
        if let Some(chain) = self.chain.as_mut().filter(|chain| cx.now >= chain.next_wake()) {
            chain.advance(cx.now);
        }
    }

    /// Processes the chain's output until there is a result to deliver.
    pub fn poll(&mut self, cx: &mut Context) -> Option<Inherited> {
        loop {
            match self.chain.as_mut()?.poll()? {
                Output::Send { node, frame } => cx.emit(Effect::Send { node, frame }),
                Output::Meta { token, request } => cx.emit(Effect::Meta { token: token.0, request }),
                Output::Done { id, parts } => {
                    let parts = parts.expect("a session never reports a parent's view as deleted");
                    if let Some(result) = self.lookup_ended(cx, id, parts) {
                        return Some(result);
                    }
                }
                // A view is retained as long as it has clones, so the replicas may have it later. The lookup
                // waits.
                Output::ViewUnknown => {}
            }
        }
    }

    fn lookup_ended(&mut self, cx: &Context, id: LookupId, parts: Vec<Part>) -> Option<Inherited> {
        match self.lookups.remove(id).1 {
            Lookup::Read { fetch, .. } => Some(Inherited::Blocks(fetch, parts)),
            Lookup::Map(mut map) => {
                parts.iter().for_each(|part| map.fill_in(part));
                map.level += 1;
                self.continue_map(cx, map)
            }
            Lookup::Depths(mut scan) => {
                parts.iter().for_each(|part| scan.record(part.range, part.state));
                match scan.descend(cx.attached.parents.len()) {
                    Some(range) => self.scan_depths(cx, scan, range),
                    None => self.presence.depths_received(scan),
                }
                None
            }
        }
    }

    /// Notes that the session sends a write to the clone.
    pub fn wrote(&mut self, chunk: ChunkIndex, range: BlockRange) {
        self.presence.wrote(chunk, range);
    }

    /// Splits a range by whether the clone itself may have blocks there. Also starts to fill the presence
    /// cache for the range, to benefit later reads.
    pub fn split_by_presence(
        &mut self,
        cx: &mut Context,
        window: &WriteWindow,
        chunk: ChunkIndex,
        range: BlockRange,
    ) -> Vec<(BlockRange, bool)> {
        for index in range.first / SECTION_BLOCKS..=(range.end() - 1) / SECTION_BLOCKS {
            let section = SectionId { chunk, index };
            let (own_wanted, depths_wanted) = self.presence.wanted(section, cx.now);
            if own_wanted && cx.call_map(chunk, section.range(), Purpose::Presence(section)) {
                self.presence.own_requested(section, window.live(chunk).map(|(_, write)| write.record.range));
            }
            if depths_wanted {
                self.presence.depths_requested(section);
                self.scan_depths(cx, DepthScan::new(section), section.range());
            }
        }
        group_extents(range, |block| self.presence.has(chunk, block))
    }

    fn scan_depths(&mut self, cx: &Context, scan: DepthScan, range: BlockRange) {
        let (level, chunk) = (scan.level, scan.section.chunk);
        assert!(level < DEEPEST, "a depth scan stops at the deepest level that it can record");
        self.look_up(cx, Lookup::Depths(scan), level.into(), chunk, range);
    }

    /// Handles the response to a presence request. `None` means that it will not arrive.
    pub fn presence_received(&mut self, cx: &Context, drive: DriveIx, id: SectionId, runs: Option<&[Run]>) {
        match runs.filter(|runs| covers(runs, id.range()) && !cx.peers[drive].in_doubt) {
            Some(runs) => self.presence.own_received(id, runs),
            None => self.presence.own_lost(id, cx.now),
        }
    }

    /// Starts to read a range from the parents, and returns the number of lookups started. Extents that no
    /// parent is known to have are added to the fetch at once.
    pub fn read(&mut self, cx: &Context, id: FetchId, fetch: &mut Fetch, range: BlockRange) -> u32 {
        let (chunk, for_guest, mut started) = (fetch.chunk, fetch.kind != FetchKind::Fill, 0);
        for (range, level) in group_extents(range, |block| self.presence.nearest(chunk, block)) {
            if level == NOWHERE {
                fetch.parts.push(Part::without_data(range, BlockState::Absent));
            } else {
                self.look_up(cx, Lookup::Read { fetch: id, for_guest }, level.into(), chunk, range);
                started += 1;
            }
        }
        started
    }

    /// Starts to fill in the absent blocks of the clone's own block status.
    pub fn complete_map(&mut self, cx: &Context, op: OpId, piece: Piece, own: &[Run]) -> Option<Inherited> {
        let Piece { chunk, range, .. } = piece;
        let blocks = own.iter().flat_map(|run| (0..run.count).map(|_| Run { count: 1, ..*run })).collect();
        self.continue_map(cx, Box::new(LayeredMap { op, chunk, range, blocks, level: 0 }))
    }

    fn continue_map(&mut self, cx: &Context, map: Box<LayeredMap>) -> Option<Inherited> {
        let (level, chunk) = (map.level, map.chunk);
        let Some(range) = map.missing().filter(|_| level < cx.attached.parents.len()) else {
            return Some(Inherited::Map(map.op, map.into_runs()));
        };
        self.look_up(cx, Lookup::Map(map), level, chunk, range);
        None
    }

    /// The start of the oldest lookup that a guest waits for, or that a job waits for.
    pub fn waiting_since(&self, guest: bool) -> Option<Time> {
        let waiting = self.lookups.values().filter(|(_, lookup)| match lookup {
            Lookup::Read { for_guest, .. } => *for_guest == guest,
            Lookup::Map(_) => guest,
            Lookup::Depths(_) => false,
        });
        waiting.map(|(since, _)| *since).min()
    }

    /// Whether the clone has been detached from its parent and no read or job needs the parents any more.
    pub fn is_obsolete(&self, cx: &Context) -> bool {
        !cx.attached.views.linked_to_parent
            && self.waiting_since(true).or(self.waiting_since(false)).is_none()
    }

    /// Asserts that every lookup is known to the chain and has a receiver.
    pub fn check(&self, reads: &Reads, requests: &Requests) {
        let idle = self.chain.as_ref().is_none_or(Chain::is_idle);
        assert_eq!(self.lookups.is_empty(), idle, "a lookup is unknown to the chain or its owner");
        for (_, lookup) in self.lookups.values() {
            match lookup {
                Lookup::Read { fetch, .. } => assert!(reads.contains(*fetch), "a lookup outlived its fetch"),
                Lookup::Map(map) => assert!(requests.contains(map.op), "a lookup outlived its operation"),
                Lookup::Depths(_) => {}
            }
        }
    }
}

/// Splits a range at the extent boundaries where `classify` changes its value.
fn group_extents<T: PartialEq>(range: BlockRange, classify: impl Fn(u32) -> T) -> Vec<(BlockRange, T)> {
    let mut groups: Vec<(BlockRange, T)> = vec![];
    for extent in split_at_multiples(range, BLOCKS_PER_EXTENT) {
        let class = classify(extent.first);
        match groups.last_mut() {
            Some((group, previous)) if *previous == class => group.count += extent.count,
            _ => groups.push((extent, class)),
        }
    }
    groups
}
