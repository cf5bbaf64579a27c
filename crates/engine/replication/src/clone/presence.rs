//! A cache of where a clone's blocks are, so that a read goes directly to the level that has them.
//!
//! A clone reads the blocks that were never written to it from its parents, a stack of snapshots whose
//! positions are called *levels*. Without the cache, each such read would ask the clone and then every level
//! in turn.
//!
//! The cache is filled in sections of 16 MiB as they are read. For each extent it holds a *presence* bit,
//! which is set if the clone itself has blocks there, and a *depth*, which is the nearest parent that has
//! any. [`Parents`](super::parents::Parents) sends the requests.
//!
//! Invariant: a clear presence bit is always correct. Otherwise a read would skip the clone's own data, and
//! return the parent's. The bits cover everything that the clone had at the time of the request and
//! everything that this session, the only writer, has sent since. Depths describe snapshots, which never
//! change. When the cache is full, the oldest section is evicted.

use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, Run};
use proto::{BlockRange, ChunkIndex, Map, Span, Time};
use std::collections::VecDeque;

/// The size of a section, in extents and in blocks.
pub(crate) const SECTION_EXTENTS: usize = 256;
pub(crate) const SECTION_BLOCKS: u32 = 256 * BLOCKS_PER_EXTENT;
/// The capacity of the cache: 1 TiB of the volume, in about 20 MB.
const MAX_SECTIONS: usize = 65_536;
/// The most requests in flight, so that they do not delay guest reads.
const MAX_REQUESTS: usize = 8;
/// The delay after a request for a section was lost.
const RETRY_INTERVAL: Span = Span::millis(50);
/// The depth of an extent that no parent has.
pub(crate) const NOWHERE: u8 = u8::MAX;
/// The largest depth recorded. From that level on, a read searches level by level.
pub(crate) const DEEPEST: u8 = u8::MAX - 1;

/// A section, by its chunk and its index within the chunk.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct SectionId {
    pub chunk: ChunkIndex,
    pub index: u32,
}

impl SectionId {
    pub fn of(chunk: ChunkIndex, block: u32) -> SectionId {
        SectionId { chunk, index: block / SECTION_BLOCKS }
    }

    pub fn range(self) -> BlockRange {
        BlockRange::new(self.index * SECTION_BLOCKS, SECTION_BLOCKS)
    }
}

fn extent_in_section(block: u32) -> usize {
    (block / BLOCKS_PER_EXTENT) as usize % SECTION_EXTENTS
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Knowledge {
    #[default]
    Unknown,
    Requested,
    Known,
}

#[derive(Clone, Debug, Default)]
struct Section {
    own: Knowledge,
    depth: Knowledge,
    /// A bit for each extent in which the clone may have blocks. It is complete once `own` is `Known`.
    has: [u64; SECTION_EXTENTS / 64],
    /// The depth of each extent.
    nearest: Option<Box<[u8; SECTION_EXTENTS]>>,
    request_after: Time,
}

impl Section {
    fn is_requested(&self) -> bool {
        self.own == Knowledge::Requested || self.depth == Knowledge::Requested
    }
}

/// The requests to send for a section.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Wanted {
    /// Request the presence bits from the clone.
    pub own: bool,
    /// Request the depths from the parents.
    pub depths: bool,
}

/// The cached sections.
#[derive(Clone, Debug)]
pub(crate) struct Presence {
    sections: Map<SectionId, Section>,
    /// The cached sections, oldest first.
    order: VecDeque<SectionId>,
    requests: usize,
    capacity: usize,
}

impl Default for Presence {
    fn default() -> Presence {
        Presence { sections: Map::default(), order: VecDeque::new(), requests: 0, capacity: MAX_SECTIONS }
    }
}

impl Presence {
    /// Adds the section to the cache, and returns the requests to send for it now.
    pub fn wanted(&mut self, id: SectionId, now: Time) -> Wanted {
        if !self.sections.contains_key(&id) {
            self.evict();
            self.order.push_back(id);
        }

        let section = self.sections.entry(id).or_default();
        if now < section.request_after {
            return Wanted { own: false, depths: false };
        }

        let own = section.own == Knowledge::Unknown && self.requests < MAX_REQUESTS;
        let depths = section.depth == Knowledge::Unknown && self.requests + usize::from(own) < MAX_REQUESTS;
        Wanted { own, depths }
    }

    /// Makes room for one section. Those with an outstanding request stay, because they track the writes
    /// since.
    fn evict(&mut self) {
        for _ in 0..self.order.len() {
            if self.sections.len() < self.capacity {
                return;
            }
            let oldest = self.order.pop_front().expect("the order lists every section");
            if self.sections[&oldest].is_requested() {
                self.order.push_back(oldest);
            } else {
                self.sections.remove(&oldest);
            }
        }
    }

    /// Notes that the presence bits were requested. The response may lack the writes `in_flight`, so their
    /// bits are set here.
    pub fn own_requested(&mut self, id: SectionId, in_flight: impl Iterator<Item = BlockRange>) {
        let section = self.sections.get_mut(&id).expect("`wanted` has added the section");
        section.own = Knowledge::Requested;
        section.has = [0; SECTION_EXTENTS / 64];
        self.requests += 1;
        for range in in_flight {
            self.wrote(id.chunk, range);
        }
    }

    /// Adds the clone's block status of the section to the bits that writes have set since the request.
    pub fn own_received(&mut self, id: SectionId, runs: &[Run]) {
        self.requests -= 1;
        let section = self.sections.get_mut(&id).expect("a requested section is not evicted");
        let mut first = 0;
        for run in runs {
            if run.state != BlockState::Absent && run.count > 0 {
                for extent in first / BLOCKS_PER_EXTENT..=(first + run.count - 1) / BLOCKS_PER_EXTENT {
                    section.has[extent as usize / 64] |= 1 << (extent % 64);
                }
            }
            first += run.count;
        }
        assert_eq!(first, SECTION_BLOCKS, "the response must cover the section");
        section.own = Knowledge::Known;
    }

    pub fn own_lost(&mut self, id: SectionId, now: Time) {
        self.requests -= 1;
        let section = self.sections.get_mut(&id).expect("a requested section is not evicted");
        section.own = Knowledge::Unknown;
        section.request_after = now + RETRY_INTERVAL;
    }

    pub fn depths_requested(&mut self, id: SectionId) {
        self.sections.get_mut(&id).expect("`wanted` has added the section").depth = Knowledge::Requested;
        self.requests += 1;
    }

    pub fn depths_received(&mut self, DepthScan { section: id, nearest, .. }: DepthScan) {
        self.requests -= 1;
        let section = self.sections.get_mut(&id).expect("a requested section is not evicted");
        section.depth = Knowledge::Known;
        section.nearest = Some(nearest);
    }

    /// Forgets the known depths, because the chain of parents has changed.
    pub fn forget_depths(&mut self) {
        for id in &self.order {
            if let Some(section) = self.sections.get_mut(id)
                && section.depth == Knowledge::Known
            {
                section.depth = Knowledge::Unknown;
                section.nearest = None;
            }
        }
    }

    /// Sets the presence bits for a write, of data or of zeroes, that the session sends.
    pub fn wrote(&mut self, chunk: ChunkIndex, range: BlockRange) {
        if self.sections.is_empty() {
            return;
        }
        for extent in range.extent()..=(range.end() - 1) / BLOCKS_PER_EXTENT {
            let block = extent * BLOCKS_PER_EXTENT;
            if let Some(section) = self.sections.get_mut(&SectionId::of(chunk, block)) {
                section.has[extent_in_section(block) / 64] |= 1 << (extent_in_section(block) % 64);
            }
        }
    }

    /// Whether the clone itself may have blocks in the extent that contains this block.
    pub fn has(&self, chunk: ChunkIndex, block: u32) -> bool {
        let Some(section) = self.sections.get(&SectionId::of(chunk, block)) else { return true };
        if section.own != Knowledge::Known {
            return true;
        }

        let extent = extent_in_section(block);
        section.has[extent / 64] & (1 << (extent % 64)) != 0
    }

    /// The first level to search for the extent that contains this block.
    pub fn nearest(&self, chunk: ChunkIndex, block: u32) -> u8 {
        match self.sections.get(&SectionId::of(chunk, block)) {
            Some(Section { nearest: Some(depths), .. }) => depths[extent_in_section(block)],
            _ => 0,
        }
    }
}

/// Determines the depths of a section by querying one level after another.
#[derive(Clone, Debug)]
pub(crate) struct DepthScan {
    pub section: SectionId,
    pub level: u8,
    nearest: Box<[u8; SECTION_EXTENTS]>,
}

impl DepthScan {
    pub fn new(id: SectionId) -> DepthScan {
        DepthScan { section: id, level: 0, nearest: Box::new([NOWHERE; SECTION_EXTENTS]) }
    }

    /// Records the state of a range at the current level.
    pub fn record(&mut self, BlockRange { first, count }: BlockRange, state: BlockState) {
        if state == BlockState::Absent || count == 0 {
            return;
        }
        for extent in first / BLOCKS_PER_EXTENT..=(first + count - 1) / BLOCKS_PER_EXTENT {
            let depth = &mut self.nearest[extent as usize % SECTION_EXTENTS];
            *depth = (*depth).min(self.level);
        }
    }

    /// Moves to the next level and returns the range to query there, or `None` if the scan is complete.
    pub fn descend(&mut self, levels: usize) -> Option<BlockRange> {
        self.level += 1;
        let missing = |depth: &u8| *depth == NOWHERE;
        let first = self.nearest.iter().position(missing)?;
        if usize::from(self.level) >= levels {
            return None;
        }
        if self.level >= DEEPEST {
            for depth in self.nearest.iter_mut() {
                if *depth == NOWHERE {
                    *depth = DEEPEST;
                }
            }
            return None;
        }

        let last = self.nearest.iter().rposition(missing).unwrap_or(first);
        let block =
            |extent: usize| u32::try_from(extent).expect("a section has 256 extents") * BLOCKS_PER_EXTENT;
        let from = self.section.range().first + block(first);
        Some(BlockRange::new(from, block(last + 1 - first)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::{Generation, Version};
    use std::collections::BTreeSet;

    fn runs(has: &BTreeSet<u32>, id: SectionId) -> Vec<Run> {
        let state = |block| if has.contains(&block) { BlockState::Zero } else { BlockState::Absent };
        let version = Version::ZERO;
        let generation = Generation::FIRST;
        let run = |block| Run { count: 1, state: state(block), version, generation };
        (id.range().first..id.range().end()).map(run).collect()
    }

    /// An event on a clone with one chunk of four sections. A write reaches the replica when it is
    /// acknowledged.
    #[derive(Clone, Debug)]
    enum Step {
        Write(u32, u32),
        Acknowledge,
        Read(u32),
        Respond(bool),
        Wait,
    }
    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let block = || (0u32..4, 0u32..40).prop_map(|(section, b)| section * SECTION_BLOCKS + b * 7);
        let step = prop_oneof![
            3 => (block(), 1u32..40).prop_map(|(first, count)| Step::Write(first, count)),
            2 => Just(Step::Acknowledge),
            4 => block().prop_map(Step::Read),
            4 => any::<bool>().prop_map(Step::Respond),
            1 => Just(Step::Wait),
        ];
        proptest::collection::vec(step, 1..120)
    }

    proptest! {
        #[test]
        fn presence_is_exact(steps in steps(), capacity in 1usize..5) {
            let mut presence = Presence { capacity, ..Presence::default() };
            let mut now = Time(1);
            // The blocks on the replica, the writes on their way to it, and its responses on their way back.
            let mut has: BTreeSet<u32> = BTreeSet::new();
            let mut in_flight: Vec<BlockRange> = vec![];
            let mut responses: Vec<(SectionId, Vec<Run>)> = vec![];
            for step in steps {
                match step {
                    Step::Write(first, count) => {
                        let range = BlockRange::new(first, count);
                        presence.wrote(ChunkIndex(0), range);
                        in_flight.push(range);
                    }
                    Step::Acknowledge => has.extend(in_flight.drain(..).flat_map(|r| r.first..r.end())),
                    Step::Read(block) => {
                        let id = SectionId::of(ChunkIndex(0), block);
                        let own = presence.wanted(id, now).own;
                        if own {
                            presence.own_requested(id, in_flight.iter().copied());
                            responses.push((id, runs(&has, id)));
                        }
                    }
                    Step::Respond(lost) => {
                        if let Some((id, runs)) = responses.pop() {
                            if lost {
                                presence.own_lost(id, now);
                            } else {
                                presence.own_received(id, &runs);
                            }
                        }
                    }
                    Step::Wait => now = now + RETRY_INTERVAL,
                }
                prop_assert!(presence.sections.len() <= capacity.max(MAX_REQUESTS + 1));
                prop_assert_eq!(presence.sections.len(), presence.order.len());
                prop_assert_eq!(presence.requests, responses.len());
                let sent: BTreeSet<u32> =
                    has.iter().copied().chain(in_flight.iter().flat_map(|r| r.first..r.end())).collect();
                let present: BTreeSet<u32> = sent.iter().map(|b| b / BLOCKS_PER_EXTENT).collect();
                for extent in 0..4 * 256u32 {
                    let block = extent * BLOCKS_PER_EXTENT;
                    let section = presence.sections.get(&SectionId::of(ChunkIndex(0), block));
                    let known = section.is_some_and(|section| section.own == Knowledge::Known);
                    let written = present.contains(&extent);
                    let reported = presence.has(ChunkIndex(0), block);
                    prop_assert!(reported || !written, "written extent {} is reported absent", extent);
                    prop_assert!(!known || reported == written, "unwritten extent {} is present", extent);
                }
            }
        }
    }

    #[test]
    fn depths_are_those_of_the_nearest_level() {
        let id = SectionId { chunk: ChunkIndex(0), index: 1 };
        let first = id.range().first;
        let mut scan = DepthScan::new(id);
        scan.record(BlockRange::new(first + 3, 20), BlockState::Data);
        let next = scan.descend(3).expect("some extents have no depth yet");
        assert_eq!(next, BlockRange::new(first + 32, SECTION_BLOCKS - 32));
        scan.record(BlockRange::new(first, 40), BlockState::Zero);
        scan.record(BlockRange::new(first + SECTION_BLOCKS - 1, 1), BlockState::Bad);
        scan.record(BlockRange::new(first + 60, 8), BlockState::Absent);
        let next = scan.descend(3).expect("some extents have no depth yet");
        assert_eq!(next, BlockRange::new(first + 48, SECTION_BLOCKS - 64));
        assert_eq!(scan.descend(3), None, "there is no fourth level");
        let nearest = scan.nearest;
        assert_eq!((nearest[..3].to_vec(), nearest[255]), (vec![0, 0, 1], 1));
        assert!(nearest[3..255].iter().all(|depth| *depth == NOWHERE));
    }

    #[test]
    fn levels_beyond_the_deepest_recorded_are_still_searched() {
        let mut scan = DepthScan::new(SectionId { chunk: ChunkIndex(0), index: 0 });
        scan.level = DEEPEST - 1;
        assert_eq!(scan.descend(1000), None);
        assert_eq!(*scan.nearest, [DEEPEST; SECTION_EXTENTS], "an unscanned extent must not count as absent");
    }
}
