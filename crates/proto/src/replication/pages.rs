//! The compact encoding of chunk configurations, in pages of 64 chunks.
//!
//! The same bytes are metad's copy in memory, its stored row, and part of its response to an attach. Adjacent chunks
//! are placed together and mostly change together, so a page stores them as *runs*.
//!
//! The layout is as follows. Varints are LEB128.
//!
//! ```text
//! u8      format (2)
//! varint  number of drives; per drive: varint node, u64 drive (little-endian)
//! varint  smallest incarnation in the page
//! varint  number of chunks
//! per run: varint number of chunks, varint configuration number, varint member count;
//!         per member of its first chunk: varint drive index, varint (incarnation - smallest) * 4 + state
//! ```

use crate::configuration::{Configuration, Member, MemberState, ReplicaLocation};
use crate::ids::{ConfigNumber, DriveId, Incarnation, NodeId};
use crate::work::Unit;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The number of chunks in a full page.
pub const PAGE_CHUNKS: u32 = 64;
const PAGE_FORMAT: u8 = 2;

/// Adjacent chunks whose configurations differ only in their incarnations. These rise by the number of members from
/// each chunk to the next, which is how metad allocates them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkRun {
    /// The configuration of the first chunk.
    pub first: Configuration,
    /// The number of chunks, at least 1.
    pub chunks: u32,
}

impl ChunkRun {
    /// Returns the configuration of the chunk that lies `offset` chunks after the first.
    pub fn at(&self, offset: u32) -> Configuration {
        Unit::Chunk.count(1);
        let mut configuration = self.first.clone();
        let distance = u64::from(offset) * configuration.members.len() as u64;
        for member in &mut configuration.members {
            member.location.incarnation.0 = member.location.incarnation.0.wrapping_add(distance);
        }
        configuration
    }
}

impl From<Configuration> for ChunkRun {
    fn from(first: Configuration) -> ChunkRun {
        ChunkRun { first, chunks: 1 }
    }
}

/// The encoded configurations of up to [`PAGE_CHUNKS`] adjacent chunks. A clone shares the bytes.
///
/// A page from a disk or from the network may be malformed. Its iterators then end early, so its reader must call
/// [`checked_len`](Self::checked_len) first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "Vec<u8>", into = "Vec<u8>")]
pub struct ChunkPage(pub Arc<[u8]>);

impl From<Vec<u8>> for ChunkPage {
    fn from(bytes: Vec<u8>) -> ChunkPage {
        ChunkPage(bytes.into())
    }
}

impl From<ChunkPage> for Vec<u8> {
    fn from(page: ChunkPage) -> Vec<u8> {
        page.0.to_vec()
    }
}

impl ChunkPage {
    /// Encodes the runs, and joins those that continue each other.
    ///
    /// # Panics
    ///
    /// Panics if they have more than [`PAGE_CHUNKS`] chunks.
    pub fn encode(parts: impl IntoIterator<Item = ChunkRun>) -> ChunkPage {
        let mut runs: Vec<ChunkRun> = Vec::new();
        for part in parts {
            match runs.last_mut() {
                Some(last) if last.at(last.chunks) == part.first => last.chunks += part.chunks,
                _ => runs.push(part),
            }
        }
        let chunks: u32 = runs.iter().map(|run| run.chunks).sum();
        assert!(chunks <= PAGE_CHUNKS, "{chunks} chunks do not fit into a page");
        let locations = || runs.iter().flat_map(|run| &run.first.members).map(|member| member.location);
        let min_incarnation = locations().map(|location| location.incarnation.0).min().unwrap_or(0);
        let mut drives = Vec::from_iter(locations().map(|location| (location.node, location.drive)));
        drives.sort_unstable();
        drives.dedup();

        let mut out = vec![PAGE_FORMAT];
        put_varint(&mut out, drives.len() as u64);
        for (node, drive) in &drives {
            put_varint(&mut out, node.0.into());
            out.extend_from_slice(&drive.0.to_le_bytes());
        }
        put_varint(&mut out, min_incarnation);
        put_varint(&mut out, chunks.into());
        for run in &runs {
            put_varint(&mut out, run.chunks.into());
            put_varint(&mut out, run.first.number.0);
            put_varint(&mut out, run.first.members.len() as u64);
            for Member { location, state } in &run.first.members {
                let index = drives.partition_point(|other| *other < (location.node, location.drive));
                put_varint(&mut out, index as u64);
                put_varint(&mut out, (location.incarnation.0 - min_incarnation) * 4 + state_code(*state));
            }
        }
        out.into()
    }

    /// Returns the number of chunks, or `None` if the page is malformed.
    pub fn checked_len(&self) -> Option<u32> {
        let mut reader = PageReader::new(&self.0)?;
        let chunks = reader.chunks_left;
        reader.by_ref().for_each(drop);
        (reader.chunks_left == 0 && reader.rest.is_empty()).then_some(chunks)
    }

    /// Decodes the runs, in order.
    pub fn runs(&self) -> impl Iterator<Item = ChunkRun> + '_ {
        PageReader::new(&self.0).into_iter().flatten()
    }

    /// Decodes the configuration of each chunk, in order.
    pub fn iter(&self) -> impl Iterator<Item = Configuration> + '_ {
        self.runs().flat_map(|run| (0..run.chunks).map(move |offset| run.at(offset)))
    }

    /// Decodes the configuration of the chunk at this position within the page.
    pub fn get(&self, mut position: u32) -> Option<Configuration> {
        for run in self.runs() {
            if position < run.chunks {
                return Some(run.at(position));
            }
            position -= run.chunks;
        }
        None
    }

    /// Returns whether any chunk has a replica on the drive, without decoding the chunks.
    pub fn has_drive(&self, drive: DriveId) -> bool {
        PageReader::new(&self.0).is_some_and(|reader| reader.drives.iter().any(|(_, other)| *other == drive))
    }
}

/// Decodes a page run by run. Iteration ends early if the page is malformed.
struct PageReader<'a> {
    drives: Vec<(NodeId, DriveId)>,
    min_incarnation: u64,
    chunks_left: u32,
    rest: &'a [u8],
}

impl<'a> PageReader<'a> {
    fn new(bytes: &'a [u8]) -> Option<PageReader<'a>> {
        Unit::Item.count(1);
        let mut rest = bytes.strip_prefix(&[PAGE_FORMAT])?;
        let mut drives = Vec::new();
        for _ in 0..take_varint(&mut rest)? {
            let node = NodeId(u32::try_from(take_varint(&mut rest)?).ok()?);
            let (drive, tail) = rest.split_first_chunk::<8>()?;
            rest = tail;
            drives.push((node, DriveId(u64::from_le_bytes(*drive))));
        }
        let min_incarnation = take_varint(&mut rest)?;
        let chunks_left = u32::try_from(take_varint(&mut rest)?).ok().filter(|n| *n <= PAGE_CHUNKS)?;
        Some(PageReader { drives, min_incarnation, chunks_left, rest })
    }

    fn member(&mut self) -> Option<Member> {
        let (node, drive) = *self.drives.get(usize::try_from(take_varint(&mut self.rest)?).ok()?)?;
        let packed = take_varint(&mut self.rest)?;
        let state = match packed & 3 {
            0 => MemberState::InSync,
            1 => MemberState::Stale,
            2 => MemberState::Leaving,
            _ => return None,
        };
        let incarnation = Incarnation(self.min_incarnation.checked_add(packed / 4)?);
        Some(Member { location: ReplicaLocation { node, drive, incarnation }, state })
    }
}

impl Iterator for PageReader<'_> {
    type Item = ChunkRun;
    fn next(&mut self) -> Option<ChunkRun> {
        if self.chunks_left == 0 {
            return None;
        }
        Unit::Chunk.count(1);
        let chunks = u32::try_from(take_varint(&mut self.rest)?).ok().filter(|chunks| *chunks > 0)?;
        let number = ConfigNumber(take_varint(&mut self.rest)?);
        let mut first = Configuration { number, ..Configuration::default() };
        for _ in 0..take_varint(&mut self.rest)? {
            first.members.try_push(self.member()?).ok()?;
        }
        self.chunks_left = self.chunks_left.checked_sub(chunks)?;
        Some(ChunkRun { first, chunks })
    }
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
