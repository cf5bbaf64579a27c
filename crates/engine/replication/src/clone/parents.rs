//! Reads the blocks that a clone does not have from its parents.
//!
//! A clone stores only the blocks that were written to it, and the others are *absent*. Its parents are a
//! list of *views*, which are snapshots: the one that it was created from, and that one's ancestors. A
//! position in this list is a *level*.
//!
//! [`Parents`] is the part of a clone's session that owns the [`Chain`], which does the reading, and the
//! lookups in progress. A lookup gets data, or a *block status* that says which blocks hold data, or the
//! *depths* for the [`Presence`] cache: the nearest level that has each extent.
//!
//! A block that is absent in the clone comes from the nearest level that has it. It reads as zeroes only if
//! every level has reported it absent or is too small to contain it. A lookup that no replica can serve
//! waits, without blocking the rest of the session.
//!
//! Parent views never change, so reading them needs no lease. A combined read is as current as its read of
//! the clone itself, which the clone's leases cover. Reconciliation, resync, repair and seals never involve
//! the parents, because they concern only the clone's own blocks.
//!
//! A flatten or consolidation, of this branch or of an ancestor, changes the list of parents but not their
//! combined contents. The session continues with the old list until it learns of the new one, at the latest
//! when a replica no longer knows an old view.

use super::chain::{Chain, Output, Want};
use super::gaps::{Gapped, join};
use super::presence::{DEEPEST, DepthScan, NOWHERE, Presence, SECTION_BLOCKS, SectionId};
use crate::context::{Context, Phase};
use crate::event::Effect;
use crate::index::{Arena, DriveIx, FetchId, LookupId, OpId};
use crate::io::parts::{FetchKind, Part, covers, ranges_in, to_parts};
use crate::io::reads::{Fetch, Reads};
use crate::io::requests::Requests;
use crate::io::split::{ChunkRange, Piece, split_at_multiples};
use crate::io::window::WriteWindow;
use crate::rpc::Purpose;
use proto::bugs::Bug;
use proto::control::SessionKind;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, Run};
use proto::{BlockRange, ChunkIndex, Generation, Level, Time, Version};

/// The reason for a lookup in the chain.
#[derive(Clone, Debug)]
enum Lookup {
    Read { fetch: FetchId, for_guest: bool },
    Map(Box<LayeredMap>),
    Depths(DepthScan),
}

/// The party that waits for a lookup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiter {
    Guest,
    Job,
}

/// A result for the session to deliver.
pub(crate) enum Inherited {
    Blocks(FetchId, Vec<Part>),
    Map(OpId, Vec<Run>),
    /// The result of [`Parents::scan`], with its tag. `None` means that the scan must be repeated.
    Scan(u64, Option<Vec<Run>>),
    /// A parent's view is unknown, so the list of parents may be outdated.
    ViewUnknown,
}

/// The receiver of a [`LayeredMap`].
#[derive(Clone, Copy, Debug)]
enum MapOwner {
    Op(OpId),
    /// A job's scan, which ignores everything that the view `onto` supplies.
    Scan {
        tag: u64,
        onto: Option<Level>,
    },
}

/// A block status that is filled in level by level.
#[derive(Clone, Debug)]
struct LayeredMap {
    owner: MapOwner,
    chunk: ChunkIndex,
    range: BlockRange,
    runs: Vec<Run>,
    /// The level being queried.
    level: usize,
}

impl LayeredMap {
    /// The smallest range that contains all blocks that are still absent.
    fn missing(&self) -> Option<BlockRange> {
        let absent = ranges_in(&[BlockState::Absent], self.range, &self.runs);
        let (first, last) = absent.first().zip(absent.last())?;
        Some(BlockRange::new(first.first, last.end() - first.first))
    }

    /// The query for the current level, or `None` if that level does not count.
    fn want(&self, levels: &[Level]) -> Option<Want> {
        let level = levels.get(self.level)?;
        let MapOwner::Scan { onto: Some(onto), .. } = self.owner else { return Some(Want::LevelStates) };

        // The clone keeps reading from `onto`. Of that branch, only the changes after `onto` must be copied.
        if level.branch == onto.branch {
            return if level.generation > onto.generation {
                Some(Want::Changes(onto.generation))
            } else {
                None
            };
        }

        let is_below_onto = levels[..self.level].iter().any(|nearer| nearer.branch == onto.branch);
        if is_below_onto { None } else { Some(Want::LevelStates) }
    }

    /// Replaces absent blocks with `parts`, which cover [`missing`](Self::missing) in order.
    fn fill_in(&mut self, parts: &[Part]) {
        let mut merged = Vec::<Run>::new();
        let mut parts = parts.iter().peekable();
        for own in to_parts(self.range, &self.runs, None) {
            let mut first = own.range.first;
            while first < own.range.end() {
                while parts.peek().is_some_and(|part| part.range.end() <= first) {
                    parts.next();
                }

                // A nearer level hides this one wherever it has a block.
                let source = match parts.peek() {
                    Some(&part) if own.state == BlockState::Absent => part,
                    _ => &own,
                };
                let count = source.range.end().min(own.range.end()) - first;
                match merged.last_mut() {
                    Some(last) if (last.state, last.version) == (source.state, source.version) => {
                        last.count += count
                    }
                    _ => merged.push(Run {
                        count,
                        state: source.state,
                        version: source.version,
                        generation: Generation(0),
                    }),
                }
                first += count;
            }
        }
        self.runs = merged;
    }
}

/// A lookup in progress.
#[derive(Clone, Debug)]
struct Started {
    lookup: Lookup,
    since: Time,
    /// The value of [`Parents::relinks`] at the start.
    relinks: u32,
}

/// A clone's access to its parents.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parents {
    /// Created on first use.
    chain: Option<Chain>,
    /// How often the list of parents has changed. The numbers of the levels change with it.
    relinks: u32,
    presence: Presence,
    lookups: Arena<LookupId, Started>,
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

    /// Returns the chain, after creating it with the session's current connections if there is none.
    fn ensure_chain(&mut self, cx: &Context) -> &mut Chain {
        self.chain.get_or_insert_with(|| {
            let mut chain = Chain::new(
                cx.cluster,
                cx.local_node,
                cx.geometry.chunk_shift,
                &cx.attached.views.parents,
                cx.now,
            );
            if Bug::ParentHead.fires() {
                chain.read_heads();
            }
            for node in cx.peers.nodes().map(|node| &cx.peers[node]).filter(|node| node.connection.is_some())
            {
                chain.connected(cx.now, node.id);
            }
            chain
        })
    }

    fn look_up(
        &mut self,
        cx: &Context,
        lookup: Lookup,
        level: usize,
        blocks: (ChunkIndex, impl Into<Gapped>),
        want: Want,
    ) {
        let id = self.lookups.insert(Started { lookup, since: cx.now, relinks: self.relinks });
        self.ensure_chain(cx).look_up(cx.now, id, level, blocks, want);
    }

    /// Follows a change of the list of parents in the session's views.
    pub fn relink(&mut self, cx: &Context) {
        self.relinks += 1;
        self.presence.forget_depths();
        if let Some(chain) = &mut self.chain {
            chain.relink(cx.now, &cx.attached.views.parents);
        }
    }

    /// Runs the chain's timers.
    pub fn advance(&mut self, cx: &Context) {
        if cx.phase == Phase::Serving && cx.attached.kind == SessionKind::Guest {
            // Getting the parents' replica locations early lets reads continue while metad has no leader.
            self.ensure_chain(cx);
        }
        if let Some(chain) = &mut self.chain
            && cx.now >= chain.next_wake()
        {
            chain.advance(cx.now);
        }
    }

    /// Processes the chain's output until there is a result to deliver.
    pub fn poll(&mut self, cx: &mut Context) -> Option<Inherited> {
        loop {
            match self.chain.as_mut()?.poll()? {
                Output::Send { node, frame } => cx.emit(Effect::Send { node, frame: frame.into() }),
                Output::Meta { token, request } => {
                    cx.emit(Effect::Meta { token: token.0, request: Box::new(request) })
                }
                Output::Done { id, parts } => {
                    if let Some(result) = self.lookup_ended(cx, id, parts) {
                        return Some(result);
                    }
                }
                Output::ViewUnknown => return Some(Inherited::ViewUnknown),
            }
        }
    }

    /// Handles the end of a lookup, where `None` means that it has failed. Returns the result for the
    /// session, unless another level must be queried first.
    fn lookup_ended(&mut self, cx: &Context, id: LookupId, parts: Option<Vec<Part>>) -> Option<Inherited> {
        let Started { lookup, relinks, .. } = self.lookups.remove(id);
        // The result for a single level means nothing if that level's number has changed.
        let is_single_level = !matches!(lookup, Lookup::Read { .. });
        let parts = if is_single_level && relinks != self.relinks { None } else { parts };

        match (lookup, parts) {
            (Lookup::Read { fetch, .. }, parts) => {
                Some(Inherited::Blocks(fetch, parts.expect("a session never reports a parent as deleted")))
            }

            (Lookup::Map(mut map), Some(parts)) => {
                map.fill_in(&parts);
                map.level += 1;
                self.continue_map(cx, map)
            }
            // The list of parents has changed, so the query starts again from the nearest one.
            (Lookup::Map(mut map), None) => match map.owner {
                MapOwner::Scan { tag, .. } => Some(Inherited::Scan(tag, None)),
                MapOwner::Op(_) => {
                    map.level = 0;
                    self.continue_map(cx, map)
                }
            },

            (Lookup::Depths(mut scan), Some(parts)) => {
                for part in parts {
                    scan.record(part.range, part.state);
                }
                match scan.descend(cx.attached.views.parents.len()) {
                    Some(range) => self.scan_depths(cx, scan, range),
                    None => self.presence.depths_received(scan),
                }
                None
            }
            (Lookup::Depths(scan), None) => {
                self.scan_depths(cx, DepthScan::new(scan.section), scan.section.range());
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
            let wanted = self.presence.wanted(section, cx.now);
            if wanted.own {
                let is_sent = cx.call_map(chunk, section.range(), Purpose::Presence(section));
                if is_sent {
                    self.presence
                        .own_requested(section, window.live(chunk).map(|(_, write)| write.record.range));
                }
            }
            if wanted.depths {
                self.presence.depths_requested(section);
                self.scan_depths(cx, DepthScan::new(section), section.range());
            }
        }
        group_extents(range, |block| self.presence.has(chunk, block))
    }

    fn scan_depths(&mut self, cx: &Context, scan: DepthScan, range: BlockRange) {
        let level = scan.level;
        let chunk = scan.section.chunk;
        assert!(level < DEEPEST, "a depth scan stops at the deepest level that it can record");
        self.look_up(cx, Lookup::Depths(scan), level.into(), (chunk, range), Want::LevelStates);
    }

    /// Handles the response to a presence request. `None` means that it will not arrive.
    pub fn presence_received(&mut self, cx: &Context, drive: DriveIx, id: SectionId, runs: Option<&[Run]>) {
        // A drive in doubt may have lost writes. Reads would then skip the clone, and return the parent's
        // older data.
        match runs {
            Some(runs) if covers(runs, id.range()) && !cx.peers[drive].in_doubt => {
                self.presence.own_received(id, runs)
            }
            _ => self.presence.own_lost(id, cx.now),
        }
    }

    /// Starts to read ascending ranges from the parents, and returns the number of lookups started. Extents that no
    /// parent is known to have are added to the fetch at once.
    pub fn read(&mut self, cx: &Context, id: FetchId, fetch: &mut Fetch, ranges: &[BlockRange]) -> u32 {
        let chunk = fetch.chunk;
        let for_guest = fetch.kind != FetchKind::Fill;
        let by_level =
            |range: &BlockRange| group_extents(*range, |block| self.presence.nearest(chunk, block));
        let pieces = Vec::from_iter(ranges.iter().flat_map(by_level));

        let mut started = 0;
        for run in pieces.chunk_by(|left, right| left.1 == right.1) {
            let level = run[0].1;
            let ranges = Vec::from_iter(run.iter().map(|(range, _)| *range));
            if level == NOWHERE {
                fetch
                    .parts
                    .extend(ranges.into_iter().map(|range| Part::without_data(range, BlockState::Absent)));
                continue;
            }
            for blocks in join(&ranges) {
                let lookup = Lookup::Read { fetch: id, for_guest };
                self.look_up(cx, lookup, level.into(), (chunk, blocks), Want::Data);
                started += 1;
            }
        }
        started
    }

    /// Starts to fill in the absent blocks of the clone's own block status.
    pub fn complete_map(&mut self, cx: &Context, op: OpId, piece: Piece, own: &[Run]) -> Option<Inherited> {
        let Piece { chunk, range, .. } = piece;
        let map = LayeredMap { owner: MapOwner::Op(op), chunk, range, runs: own.to_vec(), level: 0 };
        self.continue_map(cx, Box::new(map))
    }

    /// Starts to determine the block status of the parents above the view `onto`, or of all parents. The
    /// result is an [`Inherited::Scan`] with this `tag`.
    pub fn scan(
        &mut self,
        cx: &Context,
        tag: u64,
        (chunk, range): ChunkRange,
        onto: Option<Level>,
    ) -> Option<Inherited> {
        let state = BlockState::Absent;
        let version = Version::ZERO;
        let generation = Generation(0);
        let runs = vec![Run { count: range.count, state, version, generation }];
        self.continue_map(
            cx,
            Box::new(LayeredMap { owner: MapOwner::Scan { tag, onto }, chunk, range, runs, level: 0 }),
        )
    }

    /// Queries the map's current level for the blocks that are still absent. Returns the map if it is
    /// complete.
    fn continue_map(&mut self, cx: &Context, map: Box<LayeredMap>) -> Option<Inherited> {
        let level = map.level;
        let chunk = map.chunk;
        let (Some(range), Some(want)) = (map.missing(), map.want(&cx.attached.views.parents)) else {
            return Some(match map.owner {
                MapOwner::Op(op) => Inherited::Map(op, map.runs),
                MapOwner::Scan { tag, .. } => Inherited::Scan(tag, Some(map.runs)),
            });
        };

        self.look_up(cx, Lookup::Map(map), level, (chunk, range), want);
        None
    }

    /// The start of the oldest lookup that `waiter` needs.
    pub fn waiting_since(&self, waiter: Waiter) -> Option<Time> {
        let guest = waiter == Waiter::Guest;
        let waiting = self.lookups.values().filter(|started| match &started.lookup {
            Lookup::Read { for_guest, .. } => *for_guest == guest,
            Lookup::Map(map) => matches!(map.owner, MapOwner::Op(_)) == guest,
            Lookup::Depths(_) => false,
        });
        waiting.map(|started| started.since).min()
    }

    /// Whether the clone has been detached from its parent and no read or job needs the parents any more.
    pub fn is_obsolete(&self, cx: &Context) -> bool {
        cx.attached.views.parents.is_empty()
            && self.waiting_since(Waiter::Guest).or(self.waiting_since(Waiter::Job)).is_none()
    }

    /// Asserts that every lookup is known to the chain and has a receiver.
    pub fn check(&self, reads: &Reads, requests: &Requests) {
        let idle = self.chain.as_ref().is_none_or(Chain::is_idle);
        assert_eq!(self.lookups.is_empty(), idle, "a lookup is unknown to the chain or its owner");
        for started in self.lookups.values() {
            match &started.lookup {
                Lookup::Read { fetch, .. } => assert!(reads.contains(*fetch), "a lookup outlived its fetch"),
                Lookup::Map(map) if let MapOwner::Op(op) = map.owner => {
                    assert!(requests.contains(op), "a lookup outlived its operation");
                }
                Lookup::Map(_) | Lookup::Depths(_) => {}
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
