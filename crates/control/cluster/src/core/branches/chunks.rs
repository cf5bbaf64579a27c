//! The chunk configurations of one branch, held in memory as encoded pages.
//!
//! A *chunk* is a piece of a volume and the unit of placement. Its *configuration* lists its replicas, the *members*,
//! with their states. The configuration's number rises with each change. It is 0 while the chunk is *uncreated*: its
//! drives are chosen, but have not stored their records of the replicas yet.
//!
//! A cluster can have 16 million chunks, and all must fit in memory. They therefore stay in the encoding of
//! [`proto::pages`], and are decoded on each access. A *page* holds [`PAGE_CHUNKS`] consecutive chunks, and is one row
//! of metad's database. It consists of *runs* of adjacent chunks with the same drives and states.
//!
//! Commands change chunks through `MetaState::set_chunks`, which also maintains the indexes.

use crate::core::branches::layouts::LayoutRuns;
use crate::state::MetaState;
use proto::limits::MEMBERS_MAX;
use proto::pages::{ChunkPage, ChunkRun, PAGE_CHUNKS};
use proto::{BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, MemberState};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// An encoded page, with counts that let scans skip it.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Page {
    encoded: ChunkPage,
    /// The number of chunks that are created but unhealthy.
    unhealthy: u32,
    uncreated: u32,
    /// For each number of copies, the chunks that would be healthy with it.
    healthy_with: [u32; MEMBERS_MAX + 1],
}

/// The configurations of all chunks of a branch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chunks {
    copies: u8,
    count: u32,
    pages: Vec<Page>,
    /// The sums over the pages.
    unhealthy: u32,
    uncreated: u32,
}

/// Returns whether a chunk is healthy: its records exist, and it has exactly `copies` members, all in-sync
/// and none leaving. Whether their drives are up is not considered.
pub fn is_healthy(config: &Configuration, copies: u8) -> bool {
    config.number > ConfigNumber(0)
        && config.members.len() == usize::from(copies)
        && config.members.iter().all(|member| member.state == MemberState::InSync)
}

impl Chunks {
    pub(crate) fn new(copies: u8) -> Chunks {
        Chunks { copies, count: 0, pages: Vec::new(), unhealthy: 0, uncreated: 0 }
    }

    /// Returns the number of chunks. After a shrink this includes chunks beyond the end of the volume.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the number of chunks for which [`is_healthy`] is false.
    pub fn unhealthy(&self) -> u32 {
        self.unhealthy + self.uncreated
    }

    /// Returns the number of chunks whose replica records do not exist yet.
    pub fn uncreated(&self) -> u32 {
        self.uncreated
    }

    /// Returns the desired number of copies.
    pub(crate) fn copies(&self) -> u8 {
        self.copies
    }

    /// Returns the number of pages.
    pub fn pages(&self) -> u32 {
        u32::try_from(self.pages.len()).expect("chunk indexes are 32 bits")
    }

    /// Returns the total encoded size in bytes.
    pub fn bytes(&self) -> usize {
        self.pages.iter().map(|p| p.encoded.0.len()).sum()
    }

    /// Returns the encoded page, or `None` if it does not exist.
    pub fn row(&self, page: u32) -> Option<Arc<[u8]>> {
        self.pages.get(page as usize).map(|p| p.encoded.0.clone())
    }

    /// Returns all pages, without decoding or copying them.
    pub(crate) fn encoded(&self) -> Vec<ChunkPage> {
        proto::work::Unit::Item.count(self.pages.len());
        self.pages.iter().map(|page| page.encoded.clone()).collect()
    }

    /// Decodes the configuration of one chunk.
    pub fn get(&self, chunk: ChunkIndex) -> Option<Configuration> {
        let page = self.pages.get((chunk.0 / PAGE_CHUNKS) as usize)?;
        page.encoded.get(chunk.0 % PAGE_CHUNKS)
    }

    /// Decodes all chunks of one page. The result is empty if the page does not exist.
    pub fn page(&self, page: u32) -> Vec<(ChunkIndex, Configuration)> {
        let Some(stored) = self.pages.get(page as usize) else { return Vec::new() };
        (page * PAGE_CHUNKS..).map(ChunkIndex).zip(stored.encoded.iter()).collect()
    }

    /// Returns the number of chunks in one page that are created but unhealthy.
    pub fn page_unhealthy(&self, page: u32) -> u32 {
        self.pages.get(page as usize).map_or(0, |p| p.unhealthy)
    }

    /// Returns whether any chunk of the page has a replica on the drive, without decoding the chunks.
    pub fn page_has_drive(&self, page: u32, drive: DriveId) -> bool {
        self.pages.get(page as usize).is_some_and(|p| p.encoded.has_drive(drive))
    }

    /// Iterates over the runs of similar chunks, in order.
    pub fn runs(&self) -> impl Iterator<Item = ChunkRun> + '_ {
        self.pages.iter().flat_map(|page| page.encoded.runs())
    }

    /// Returns the runs of an existing page.
    pub(crate) fn page_runs(&self, page: u32) -> Vec<ChunkRun> {
        self.pages[page as usize].encoded.runs().collect()
    }

    /// Returns the layouts of all chunks.
    pub(crate) fn layouts(&self) -> LayoutRuns {
        let mut layouts = LayoutRuns::default();
        for run in self.runs() {
            layouts.push_many(&run.first, self.copies, run.chunks);
        }
        layouts
    }

    /// Iterates over those chunks of the range that exist, in order.
    pub fn range(&self, range: Range<u32>) -> impl Iterator<Item = (ChunkIndex, Configuration)> + '_ {
        let pages = range.start / PAGE_CHUNKS..range.end.min(self.count).div_ceil(PAGE_CHUNKS);
        pages.flat_map(|page| self.page(page)).filter(move |(chunk, _)| range.contains(&chunk.0))
    }

    /// Iterates over all chunks in order.
    pub fn iter(&self) -> impl Iterator<Item = (ChunkIndex, Configuration)> + '_ {
        (0..self.pages()).flat_map(|p| self.page(p))
    }

    /// Iterates over the runs in order, each with the index of its first chunk.
    pub fn indexed_runs(&self) -> impl Iterator<Item = (u32, ChunkRun)> + '_ {
        self.runs().scan(0, |next: &mut u32, run| {
            let first = *next;
            *next += run.chunks;
            Some((first, run))
        })
    }

    /// Iterates over the chunks whose layout is `wanted`, in order. Other chunks cost one test for each run.
    pub fn matching(
        &self,
        wanted: impl Fn(&Configuration) -> bool,
    ) -> impl Iterator<Item = (ChunkIndex, Configuration)> {
        let runs = self.indexed_runs().filter(move |(_, run)| wanted(&run.first));
        runs.flat_map(|(first, run)| (0..run.chunks).map(move |i| (ChunkIndex(first + i), run.at(i))))
    }

    /// Iterates over the chunks that are created but unhealthy. Other pages are not decoded.
    pub fn iter_unhealthy(&self) -> impl Iterator<Item = (ChunkIndex, Configuration)> + '_ {
        (0..self.pages())
            .filter(|p| self.page_unhealthy(*p) > 0)
            .flat_map(|p| self.page(p))
            .filter(|(_, config)| config.number > ConfigNumber(0) && !is_healthy(config, self.copies))
    }

    /// Replaces the configurations of existing chunks. Returns the pages that changed.
    pub(crate) fn set(&mut self, changes: &BTreeMap<ChunkIndex, Configuration>) -> Vec<u32> {
        let mut changed = Vec::new();
        let mut rest = changes.iter().peekable();
        // Each page is decoded and encoded once, with all its changes.
        while let Some((first, _)) = rest.peek() {
            let page = first.0 / PAGE_CHUNKS;
            let mut configs: Vec<Configuration> = self.page(page).into_iter().map(|(_, c)| c).collect();
            while let Some((chunk, new)) = rest.next_if(|(chunk, _)| chunk.0 / PAGE_CHUNKS == page) {
                configs[(chunk.0 % PAGE_CHUNKS) as usize] = new.clone();
            }
            self.put_page(page, ChunkPage::encode(configs.into_iter().map(ChunkRun::from)));
            changed.push(page);
        }
        changed
    }

    /// Appends chunks. Returns the pages that changed.
    pub(crate) fn append(&mut self, new: &[Configuration]) -> Vec<u32> {
        self.append_runs(new.iter().cloned().map(ChunkRun::from))
    }

    /// Like [`Chunks::append`], at a cost that follows the number of runs and pages.
    pub(crate) fn append_runs(&mut self, new: impl IntoIterator<Item = ChunkRun>) -> Vec<u32> {
        let first = self.count / PAGE_CHUNKS;
        // The runs of the page that is being filled.
        let mut open = Vec::from_iter(self.pages.iter().skip(first as usize).flat_map(|p| p.encoded.runs()));
        for run in new {
            // A run is split at the end of each page.
            let mut done = 0;
            while done < run.chunks {
                let page = self.count / PAGE_CHUNKS;
                let chunks = (run.chunks - done).min(PAGE_CHUNKS - self.count % PAGE_CHUNKS);
                open.push(ChunkRun { first: run.at(done), chunks });
                done += chunks;
                self.count += chunks;
                if self.count.is_multiple_of(PAGE_CHUNKS) {
                    self.put_page(page, ChunkPage::encode(std::mem::take(&mut open)));
                }
            }
        }

        if !open.is_empty() {
            self.put_page(self.count / PAGE_CHUNKS, ChunkPage::encode(open));
        }
        (first..self.pages()).collect()
    }

    /// Removes the last page, and returns its chunks.
    pub(crate) fn pop_page(&mut self) -> Option<Vec<(ChunkIndex, Configuration)>> {
        let chunks = self.page(self.pages().checked_sub(1)?);
        let page = self.pages.pop()?;
        self.count = self.pages() * PAGE_CHUNKS;
        self.unhealthy -= page.unhealthy;
        self.uncreated -= page.uncreated;
        Some(chunks)
    }

    /// Changes the desired number of copies and recounts the unhealthy chunks, without decoding them.
    pub(crate) fn set_copies(&mut self, copies: u8) {
        proto::work::Unit::Item.count(self.pages.len());
        for page in &mut self.pages {
            let created = page.unhealthy + page.healthy_with[usize::from(self.copies)];
            page.unhealthy = created - page.healthy_with[usize::from(copies)];
        }
        self.unhealthy = self.pages.iter().map(|page| page.unhealthy).sum();
        self.copies = copies;
    }

    /// Appends a stored page. Returns `None` if it is malformed or out of order.
    pub(crate) fn load(&mut self, page: u32, bytes: &Arc<[u8]>) -> Option<()> {
        if page != self.pages() || self.count != page * PAGE_CHUNKS {
            return None;
        }
        let encoded = ChunkPage(bytes.clone());
        self.count += encoded.checked_len()?;
        self.put_page(page, encoded);
        Some(())
    }

    /// Replaces or appends a page. The caller accounts for any change in the number of chunks.
    pub(crate) fn put_page(&mut self, page: u32, encoded: ChunkPage) {
        let mut new = Page { encoded, unhealthy: 0, uncreated: 0, healthy_with: [0; MEMBERS_MAX + 1] };
        for run in new.encoded.runs() {
            let members = run.first.members.len();
            if u8::try_from(members).is_ok_and(|copies| is_healthy(&run.first, copies)) {
                new.healthy_with[members] += run.chunks;
            }
            if run.first.number == ConfigNumber(0) {
                new.uncreated += run.chunks;
            } else if !is_healthy(&run.first, self.copies) {
                new.unhealthy += run.chunks;
            }
        }

        self.unhealthy += new.unhealthy;
        self.uncreated += new.uncreated;
        match self.pages.get_mut(page as usize) {
            Some(old) => {
                self.unhealthy -= old.unhealthy;
                self.uncreated -= old.uncreated;
                *old = new;
            }
            None => self.pages.push(new),
        }
    }
}

/// Looks up many chunks, and decodes a page only once for consecutive chunks in it.
///
/// After a rebuild, each chunk of a page can be a run of its own. [`Chunks::get`] then decodes half a page per call.
#[derive(Debug, Default)]
pub struct Cursor {
    /// The page of the previous lookup. Pages are immutable, so the same buffer has the same contents.
    page: Option<ChunkPage>,
    /// Its configurations. They are decoded at the second lookup, so that scattered lookups cost nothing extra.
    decoded: Option<Vec<Configuration>>,
}

impl Cursor {
    /// Returns the same as [`MetaState::configuration`].
    pub fn get(&mut self, state: &MetaState, branch: BranchId, chunk: ChunkIndex) -> Option<Configuration> {
        self.get_in(state.chunks(branch)?, chunk)
    }

    pub(crate) fn get_in(&mut self, chunks: &Chunks, chunk: ChunkIndex) -> Option<Configuration> {
        let page = &chunks.pages.get((chunk.0 / PAGE_CHUNKS) as usize)?.encoded;
        let position = chunk.0 % PAGE_CHUNKS;

        let is_same_page = self.page.as_ref().is_some_and(|previous| Arc::ptr_eq(&previous.0, &page.0));
        if is_same_page {
            proto::work::Unit::Chunk.count(1);
            let decoded = self.decoded.get_or_insert_with(|| page.iter().collect());
            return decoded.get(position as usize).cloned();
        }
        *self = Cursor { page: Some(page.clone()), decoded: None };
        page.get(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::{Incarnation, Member, NodeId, ReplicaLocation};

    fn encode(configs: &[Configuration]) -> Vec<u8> {
        ChunkPage::encode(configs.iter().cloned().map(ChunkRun::from)).into()
    }

    fn configuration() -> impl Strategy<Value = Configuration> {
        let state =
            prop_oneof![Just(MemberState::InSync), Just(MemberState::Stale), Just(MemberState::Leaving)];
        let member = (0..9u32, 0..12u64, 0..u64::MAX / 8, state).prop_map(|(n, d, i, state)| Member {
            location: ReplicaLocation {
                node: NodeId(n),
                drive: DriveId(d << 50),
                incarnation: Incarnation(i),
            },
            state,
        });
        (any::<u64>(), prop::collection::vec(member, 0..=8))
            .prop_map(|(n, m)| Configuration { number: ConfigNumber(n), members: m.into_iter().collect() })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn configurations_round_trip(
            configs in prop::collection::vec(configuration(), 1..150),
            changes in prop::collection::btree_map(0..150u32, configuration(), 0..20),
        ) {
            let mut chunks = Chunks::new(3);
            let half = configs.len() / 2;
            chunks.append(&configs[..half]);
            chunks.append(&configs[half..]);
            let mut model = configs.clone();
            let n = u32::try_from(configs.len()).unwrap();
            let changes: BTreeMap<ChunkIndex, Configuration> =
                changes.into_iter().map(|(c, v)| (ChunkIndex(c % n), v)).collect();
            for (c, v) in &changes { model[c.0 as usize] = v.clone(); }
            let mut cursor = Cursor::default();
            for _ in 0..2 { prop_assert_eq!(cursor.get_in(&chunks, ChunkIndex(0)), configs.first().cloned()); }
            chunks.set(&changes);
            let looked_up = Vec::from_iter((0..=n).filter_map(|c| cursor.get_in(&chunks, ChunkIndex(c))));
            prop_assert_eq!(&looked_up, &model);
            let got: Vec<Configuration> = chunks.iter().map(|(_, c)| c).collect();
            prop_assert_eq!(&got, &model);
            prop_assert_eq!(chunks.unhealthy() as usize, model.iter().filter(|c| !is_healthy(c, 3)).count());
            prop_assert_eq!(chunks.get(ChunkIndex(n - 1)), model.last().cloned());
            prop_assert_eq!(chunks.get(ChunkIndex(n)), None);
            let mut reloaded = Chunks::new(3);
            for p in 0..chunks.pages() { reloaded.load(p, &chunks.row(p).unwrap()).unwrap(); }
            prop_assert_eq!(reloaded, chunks);
        }

        #[test]
        fn runs_give_the_same_pages_as_their_chunks(runs in prop::collection::vec((configuration(), 1..150u32), 1..6)) {
            let runs = Vec::from_iter(runs.into_iter().map(|(first, chunks)| ChunkRun { first, chunks }));
            let model = Vec::from_iter(runs.iter().flat_map(|run| (0..run.chunks).map(|offset| run.at(offset))));
            let mut by_run = Chunks::new(3);
            by_run.append_runs(runs);
            for (chunk, config) in (0..).map(ChunkIndex).zip(&model) {
                prop_assert_eq!(by_run.get(chunk), Some(config.clone()));
            }
            let mut by_chunk = Chunks::new(3);
            by_chunk.append(&model);
            prop_assert_eq!(by_run, by_chunk);
        }

        #[test]
        fn a_corrupt_page_is_rejected_without_panic(
            configs in prop::collection::vec(configuration(), 1..10),
            cut in any::<prop::sample::Index>(), flip in any::<(prop::sample::Index, u8)>(),
        ) {
            let bytes = encode(&configs);
            let mut damaged = bytes.clone();
            damaged[flip.0.index(bytes.len())] ^= flip.1;
            let _ = Chunks::new(3).load(0, &damaged.into());
            let short: Arc<[u8]> = bytes[..cut.index(bytes.len())].into();
            prop_assert_eq!(Chunks::new(3).load(0, &short), None);
        }
    }

    #[test]
    fn a_new_volume_needs_at_most_2_bytes_per_chunk() {
        let member = |k: u32, i: u64| Member {
            location: ReplicaLocation {
                node: NodeId(k + 1),
                drive: DriveId(u64::MAX - u64::from(k)),
                incarnation: Incarnation(i),
            },
            state: MemberState::InSync,
        };
        let configs: Vec<Configuration> = (0..64u32)
            .map(|c| Configuration {
                number: ConfigNumber(1),
                members: (0..3)
                    .map(|k| member((c / 16 + k) % 7, 48_000_000 + u64::from(c * 3 + k)))
                    .collect(),
            })
            .collect();
        let bytes = encode(&configs).len();
        assert!(bytes <= 64 * 2, "{bytes}");
    }
}
