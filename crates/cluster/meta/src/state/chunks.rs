//! The chunk configurations of one branch, held in memory as encoded pages.
//!
//! A cluster can have 16 million chunks, and all must fit in memory. A page of 64 chunks therefore takes only
//! a few hundred bytes: it lists its drives once, and members refer to them by index. The same buffer serves
//! as the stored row. Configurations are decoded on each access.
//!
//! The page layout is as follows. Varints are LEB128.
//!
//! ```text
//! u8      format (1)
//! varint  number of drives; per drive: varint node, u64 drive (little-endian)
//! varint  smallest incarnation in the page
//! varint  number of chunks; per chunk: varint configuration number, u8 member count;
//!         per member: varint drive index, varint (incarnation - smallest) * 4 + state
//! ```

use crate::state::layouts::LayoutRuns;
use crate::state::model::DriveLocation;
use arrayvec::ArrayVec;
use proto::work::Unit;
use proto::{
    ChunkIndex, ConfigNumber, Configuration, DriveId, Incarnation, Member, MemberState, NodeId,
    ReplicaLocation,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of chunks in a full page.
pub const PAGE_CHUNKS: u32 = 64;
const PAGE_FORMAT: u8 = 1;

#[derive(Clone, PartialEq, Eq, Debug)]
struct Page {
    bytes: Arc<[u8]>,
    /// The number of unhealthy chunks, derived from `bytes`. It lets scans skip healthy pages.
    unhealthy: u32,
}

/// The configurations of all chunks of a branch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chunks {
    copies: u8,
    count: u32,
    pages: Vec<Page>,
    unhealthy: u32,
}

/// Returns whether a chunk is healthy: its records exist, and it has exactly `copies` members, all in-sync
/// and none leaving. Whether their drives are up is not considered.
pub fn is_healthy(c: &Configuration, copies: u8) -> bool {
    c.number > ConfigNumber(0)
        && c.members.len() == usize::from(copies)
        && c.members.iter().all(|m| m.state == MemberState::InSync)
}

impl Chunks {
    pub(crate) fn new(copies: u8) -> Chunks {
        Chunks { copies, count: 0, pages: Vec::new(), unhealthy: 0 }
    }

    /// Returns the number of chunks. After a shrink this includes chunks beyond the end of the volume.
    pub fn count(&self) -> u32 {
        self.count
    }
    /// Returns the number of chunks for which [`is_healthy`] is false.
    pub fn unhealthy(&self) -> u32 {
        self.unhealthy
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
        self.pages.iter().map(|p| p.bytes.len()).sum()
    }
    /// Returns the encoded page, or `None` if it does not exist.
    pub fn row(&self, page: u32) -> Option<Arc<[u8]>> {
        self.pages.get(page as usize).map(|p| p.bytes.clone())
    }

    /// Decodes the configuration of one chunk.
    pub fn get(&self, chunk: ChunkIndex) -> Option<Configuration> {
        let page = self.pages.get((chunk.0 / PAGE_CHUNKS) as usize)?;
        let mut reader = PageReader::new(&page.bytes)?;
        reader.nth((chunk.0 % PAGE_CHUNKS) as usize)
    }

    /// Decodes all chunks of one page. The result is empty if the page does not exist.
    pub fn page(&self, page: u32) -> Vec<(ChunkIndex, Configuration)> {
        let Some(p) = self.pages.get(page as usize) else { return Vec::new() };
        let reader = PageReader::new(&p.bytes).expect("pages are checked when loaded");
        (page * PAGE_CHUNKS..).map(ChunkIndex).zip(reader).collect()
    }

    /// Returns the number of unhealthy chunks in one page.
    pub fn page_unhealthy(&self, page: u32) -> u32 {
        self.pages.get(page as usize).map_or(0, |p| p.unhealthy)
    }

    /// Returns whether any chunk of the page has a replica on the drive, without decoding the chunks.
    pub fn page_has_drive(&self, page: u32, drive: DriveId) -> bool {
        self.pages
            .get(page as usize)
            .and_then(|p| PageReader::new(&p.bytes))
            .is_some_and(|r| r.drives.iter().any(|h| h.drive == drive))
    }

    /// Returns the drives that have a replica of any chunk, in order, without decoding the chunks.
    pub fn drives(&self) -> Vec<DriveId> {
        let readers = self.pages.iter().filter_map(|page| PageReader::new(&page.bytes));
        let mut drives: Vec<DriveId> =
            readers.flat_map(|r| r.drives).map(|location| location.drive).collect();
        drives.sort_unstable();
        drives.dedup();
        drives
    }

    /// Returns the layouts of all chunks.
    pub(crate) fn layouts(&self) -> LayoutRuns {
        let mut runs = LayoutRuns::default();
        self.iter().for_each(|(_, config)| runs.push(&config, self.copies));
        runs
    }

    /// Iterates over all chunks in order.
    pub fn iter(&self) -> impl Iterator<Item = (ChunkIndex, Configuration)> + '_ {
        (0..self.pages()).flat_map(|p| self.page(p))
    }

    /// Iterates over the unhealthy chunks. Healthy pages are not decoded.
    pub fn iter_unhealthy(&self) -> impl Iterator<Item = (ChunkIndex, Configuration)> + '_ {
        (0..self.pages())
            .filter(|p| self.page_unhealthy(*p) > 0)
            .flat_map(|p| self.page(p))
            .filter(|(_, c)| !is_healthy(c, self.copies))
    }

    /// Replaces the configurations of existing chunks. Returns the pages that changed.
    pub(crate) fn set(&mut self, changes: &BTreeMap<ChunkIndex, Configuration>) -> Vec<u32> {
        let mut changed = Vec::new();
        let mut rest = changes.iter().peekable();
        while let Some((first, _)) = rest.peek() {
            let page = first.0 / PAGE_CHUNKS;
            let mut configs: Vec<Configuration> = self.page(page).into_iter().map(|(_, c)| c).collect();
            while let Some((c, new)) = rest.next_if(|(c, _)| c.0 / PAGE_CHUNKS == page) {
                configs[(c.0 % PAGE_CHUNKS) as usize] = new.clone();
            }
            self.put_page(page, &configs);
            changed.push(page);
        }
        changed
    }

    /// Appends chunks. Returns the pages that changed.
    pub(crate) fn append(&mut self, new: &[Configuration]) -> Vec<u32> {
        let mut rest = new;
        let mut changed = Vec::new();
        while !rest.is_empty() {
            let page = self.count / PAGE_CHUNKS;
            let mut configs: Vec<Configuration> = self.page(page).into_iter().map(|(_, c)| c).collect();
            let count = rest.len().min(PAGE_CHUNKS as usize - configs.len());
            configs.extend_from_slice(&rest[..count]);
            rest = &rest[count..];
            self.count += u32::try_from(count).expect("at most a page");
            self.put_page(page, &configs);
            changed.push(page);
        }
        changed
    }

    /// Changes the desired number of copies and recounts the unhealthy chunks.
    pub(crate) fn set_copies(&mut self, copies: u8) {
        self.copies = copies;
        for page in 0..self.pages() {
            let unhealthy = self.count_unhealthy(self.page(page).iter().map(|(_, c)| c));
            self.pages[page as usize].unhealthy = unhealthy;
        }
        self.unhealthy = self.pages.iter().map(|p| p.unhealthy).sum();
    }

    /// Appends a stored page. Returns `None` if it is malformed or out of order.
    pub(crate) fn load(&mut self, page: u32, bytes: &Arc<[u8]>) -> Option<()> {
        if page != self.pages() || self.count != page * PAGE_CHUNKS {
            return None;
        }
        let mut reader = PageReader::new(bytes)?;
        let expected = reader.left;
        let configs: Vec<Configuration> = reader.by_ref().collect();
        if configs.len() != expected || configs.len() > PAGE_CHUNKS as usize || !reader.rest.is_empty() {
            return None;
        }
        let unhealthy = self.count_unhealthy(configs.iter());
        self.unhealthy += unhealthy;
        self.count += u32::try_from(configs.len()).ok()?;
        self.pages.push(Page { bytes: bytes.clone(), unhealthy });
        Some(())
    }

    fn count_unhealthy<'a>(&self, configs: impl Iterator<Item = &'a Configuration>) -> u32 {
        let unhealthy = configs.filter(|c| !is_healthy(c, self.copies)).count();
        u32::try_from(unhealthy).expect("at most a page")
    }

    fn put_page(&mut self, page: u32, configs: &[Configuration]) {
        let new = Page { bytes: encode(configs).into(), unhealthy: self.count_unhealthy(configs.iter()) };
        self.unhealthy += new.unhealthy;
        match self.pages.get_mut(page as usize) {
            Some(old) => {
                self.unhealthy -= old.unhealthy;
                *old = new;
            }
            None => self.pages.push(new),
        }
    }
}

fn encode(configs: &[Configuration]) -> Vec<u8> {
    Unit::Chunk.count(configs.len());
    let mut drives: Vec<DriveLocation> = Vec::new();
    let mut min_incarnation = u64::MAX;
    for member in configs.iter().flat_map(|config| &config.members) {
        let location = DriveLocation { node: member.location.node, drive: member.location.drive };
        if !drives.contains(&location) {
            drives.push(location);
        }
        min_incarnation = min_incarnation.min(member.location.incarnation.0);
    }
    let min_incarnation = if drives.is_empty() { 0 } else { min_incarnation };
    let mut out = Vec::with_capacity(16 + drives.len() * 10 + configs.len() * 12);
    out.push(PAGE_FORMAT);
    put_varint(&mut out, drives.len() as u64);
    for h in &drives {
        put_varint(&mut out, h.node.0.into());
        out.extend_from_slice(&h.drive.0.to_le_bytes());
    }
    put_varint(&mut out, min_incarnation);
    put_varint(&mut out, configs.len() as u64);
    for config in configs {
        put_varint(&mut out, config.number.0);
        out.push(u8::try_from(config.members.len()).expect("MEMBERS_MAX is small"));
        for member in &config.members {
            let location = DriveLocation { node: member.location.node, drive: member.location.drive };
            let i = drives.iter().position(|h| *h == location).expect("listed above");
            put_varint(&mut out, i as u64);
            put_varint(
                &mut out,
                (member.location.incarnation.0 - min_incarnation) * 4 + state_code(member.state),
            );
        }
    }
    out
}

fn state_code(s: MemberState) -> u64 {
    match s {
        MemberState::InSync => 0,
        MemberState::Stale => 1,
        MemberState::Leaving => 2,
    }
}

fn put_varint(out: &mut Vec<u8>, mut v: u64) {
    while v >= 0x80 {
        out.push((v & 0x7f) as u8 | 0x80);
        v >>= 7;
    }
    out.push((v & 0x7f) as u8);
}

/// Decodes a page chunk by chunk. Iteration ends early if the page is malformed.
struct PageReader<'a> {
    drives: Vec<DriveLocation>,
    min_incarnation: u64,
    left: usize,
    rest: &'a [u8],
}

impl<'a> PageReader<'a> {
    fn new(bytes: &'a [u8]) -> Option<PageReader<'a>> {
        Unit::Item.count(1);
        let (&format, mut rest) = bytes.split_first()?;
        if format != PAGE_FORMAT {
            return None;
        }
        let n = take_varint(&mut rest)?;
        let mut drives = Vec::new();
        for _ in 0..n {
            let node = NodeId(u32::try_from(take_varint(&mut rest)?).ok()?);
            let (drive, tail) = rest.split_first_chunk::<8>()?;
            rest = tail;
            drives.push(DriveLocation { node, drive: DriveId(u64::from_le_bytes(*drive)) });
        }
        let min_incarnation = take_varint(&mut rest)?;
        let left = usize::try_from(take_varint(&mut rest)?).ok()?;
        Some(PageReader { drives, min_incarnation, left, rest })
    }

    fn member(&mut self) -> Option<Member> {
        let location = *self.drives.get(usize::try_from(take_varint(&mut self.rest)?).ok()?)?;
        let v = take_varint(&mut self.rest)?;
        let state = match v & 3 {
            0 => MemberState::InSync,
            1 => MemberState::Stale,
            2 => MemberState::Leaving,
            _ => return None,
        };
        let incarnation = Incarnation(self.min_incarnation.checked_add(v / 4)?);
        Some(Member {
            location: ReplicaLocation { node: location.node, drive: location.drive, incarnation },
            state,
        })
    }
}

impl Iterator for PageReader<'_> {
    type Item = Configuration;
    fn next(&mut self) -> Option<Configuration> {
        self.left = self.left.checked_sub(1)?;
        Unit::Chunk.count(1);
        let number = ConfigNumber(take_varint(&mut self.rest)?);
        let (&n, rest) = self.rest.split_first()?;
        self.rest = rest;
        let mut members = ArrayVec::new();
        for _ in 0..n {
            members.try_push(self.member()?).ok()?;
        }
        Some(Configuration { number, members })
    }
}

fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let mut v = 0u64;
    for shift in (0..64).step_by(7) {
        let (&b, tail) = rest.split_first()?;
        *rest = tail;
        let bits = u64::from(b & 0x7f);
        if shift == 63 && bits > 1 {
            return None;
        }
        v |= bits << shift;
        if b & 0x80 == 0 {
            return Some(v);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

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
            chunks.set(&changes);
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
    fn a_new_volume_needs_at_most_12_bytes_per_chunk() {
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
                members: (0..3).map(|k| member((c + k) % 7, 48_000_000 + u64::from(c * 3 + k))).collect(),
            })
            .collect();
        let bytes = encode(&configs).len();
        assert!(bytes <= 64 * 12, "{bytes}");
    }
}
