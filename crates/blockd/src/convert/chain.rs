//! Finds the valid batches of a journal of format 7, by the rules of release 0.1.0.
//!
//! A batch is a header that is followed by its payload. The chain of headers is followed first through the index, which
//! has packed copies of flushed ones, and then through the ring. It ends before the first torn batch that is not recorded
//! as flushed. The entries have the same fields as in format 8, except that all of them name their physical extent.

use super::device::{Io, PAGE, RUN_PAGES, Sector};
use super::superblock::{OldSuperblock, crc_of};
use proto::Generation;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::record::{Checksum, KIND_WRITE, KIND_ZERO, RECORD_BYTES, RawRecord};
use store::event::Failure;
use store::format::entry::{self, Entry, KIND_DROP, KIND_FETCH, KIND_SLOT, KIND_WATERMARKS};
use store::format::slot::{RECORD_SLOT, Slot};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],
    crc: U32,
    prev: U32,
    seq: U64,
    mount_count: U64,
    position: U64,
    flushed: U64,
    drive: U64,
    pages: U16,
    reserved: U16,
    units: U32,
    payload_blocks: U32,
    rest: [u8; 60],
}
const _: () = assert!(size_of::<RawHeader>() == RECORD_BYTES);

/// The start of a chunk of the index. Its headers begin at byte 128.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawChunk {
    magic: [u8; 8],
    crc: U32,
    used: U32,
    drive: U64,
    number: U64,
}

/// Reads the ring ahead. Positions count pages since the format.
pub struct Ring<'a> {
    io: Io<'a>,
    old: &'a OldSuperblock,
    first: u64,
    window: Vec<Sector>,
}

impl<'a> Ring<'a> {
    pub fn new(io: Io<'a>, old: &'a OldSuperblock) -> Ring<'a> {
        Ring { io, old, first: 0, window: Vec::new() }
    }

    pub fn page(&mut self, position: u64) -> Result<Sector, Failure> {
        if !(self.first..self.first + self.window.len() as u64).contains(&position) {
            let length = self.old.raw.journal_pages.get();
            let offset = (self.old.raw.journal_start.get() + position % length) * PAGE;
            self.window = self.io.read(offset, (position % length..length).take(RUN_PAGES).count())?;
            self.first = position;
        }
        Ok(self.window[usize::try_from(position - self.first).expect("within the window")].clone())
    }

    /// Reads consecutive pages. An unreadable one is zero, and the first such error is returned too.
    fn read(&mut self, first: u64, pages: u64) -> Result<(Vec<u8>, Option<Failure>), Failure> {
        let mut bytes = Vec::new();
        let mut error = None;
        for position in first..first + pages {
            match self.page(position)? {
                Ok(page) => bytes.extend_from_slice(page.bytes()),
                Err(failure) => {
                    bytes.resize(bytes.len() + BLOCK, 0);
                    error.get_or_insert(failure);
                }
            }
        }
        Ok((bytes, error))
    }
}

/// A batch of the chain.
pub struct Batch {
    pub seq: u64,
    pub entries: Vec<Entry>,
    /// The positions of the payload's first page, and after its last.
    pub payload: u64,
    end: u64,
    crc: u32,
    mount_count: u64,
}

/// The valid batches, from the tail on.
pub struct Chain {
    pub batches: Vec<Batch>,
    /// The highest batch that is known to be flushed.
    pub flushed: u64,
    /// The highest mount count in the superblock and in any header.
    pub mount_count: u64,
    tail_seq: u64,
}

#[derive(PartialEq, Eq)]
enum Verdict {
    Take,
    End,
    /// The next batch is intact but not understood, so it must not be skipped.
    Unknown,
}

impl Chain {
    pub fn find(io: Io<'_>, old: &OldSuperblock) -> Result<Chain, Failure> {
        let raw = &old.raw;
        let mut chain = Chain {
            batches: Vec::new(),
            flushed: raw.flushed.get(),
            mount_count: raw.mount_count.get(),
            tail_seq: raw.tail_seq.get(),
        };
        chain.follow_index(io, old)?;
        let mut ring = Ring::new(io, old);
        if chain.follow_ring(&mut ring)? == Verdict::Unknown || chain.next_seq() <= chain.flushed {
            io.report(Failure::JournalLost)?;
            chain.flushed = chain.next_seq() - 1;
        }
        chain.cut_at_torn_payload(&mut ring)?;
        Ok(chain)
    }

    pub fn next_seq(&self) -> u64 {
        self.tail_seq + self.batches.len() as u64
    }

    /// Returns the first units of all entries, in journal order.
    pub fn entries(&self) -> impl Iterator<Item = &RawRecord> {
        self.batches.iter().flat_map(|batch| &batch.entries).map(|entry| &entry.raw)
    }

    /// Returns the position of the next header. Batches never wrap, so the end of the ring may be skipped.
    fn next_position(&self, old: &OldSuperblock) -> u64 {
        let end = self.batches.last().map_or(old.raw.tail.get(), |last| last.end);
        let left = old.raw.journal_pages.get() - end % old.raw.journal_pages.get();
        if left < u64::from(old.raw.batch_pages.get()) { end + left } else { end }
    }

    /// Accepts each chunk entirely or not at all. The ring has the same headers, so a rejected chunk loses nothing.
    fn follow_index(&mut self, io: Io<'_>, old: &OldSuperblock) -> Result<(), Failure> {
        let pages = old.raw.chunk_pages.get();
        let chunks = old.raw.index_pages.get() / u64::from(pages);
        for number in old.raw.tail_chunk.get()..old.raw.tail_chunk.get() + chunks {
            let offset = (old.raw.index_start.get() + number % chunks * u64::from(pages)) * PAGE;
            let mut bytes = Vec::new();
            for page in io.read(offset, pages as usize)?.into_iter().map_while(Result::ok) {
                bytes.extend_from_slice(page.bytes());
            }
            let before = self.batches.len();
            let Some(last) = self.follow_chunk(old, number, &bytes) else {
                self.batches.truncate(before);
                break;
            };
            self.flushed = self.flushed.max(last);
        }
        Ok(())
    }

    /// Returns the chunk's last batch, if each of its headers precedes the tail or continues the chain.
    fn follow_chunk(&mut self, old: &OldSuperblock, number: u64, bytes: &[u8]) -> Option<u64> {
        let (chunk, _) = RawChunk::read_from_prefix(bytes).ok()?;
        let bytes = bytes.get(..chunk.used.get() as usize)?;
        let mut rest = bytes.get(RECORD_BYTES..)?;
        let is_ours =
            chunk.magic == *b"BLOCKDJX" && chunk.drive == old.raw.drive && chunk.number.get() == number;
        if !is_ours || chunk.crc.get() != crc_of(bytes) {
            return None;
        }
        let mut last = None;
        while !rest.is_empty() {
            let (header, units) = intact_header(old, rest)?;
            rest = &rest[RECORD_BYTES + units.len()..];
            last = Some(header.seq.get());
            if header.seq.get() >= self.next_seq() && self.append(old, &header, units) != Verdict::Take {
                return None;
            }
        }
        last
    }

    fn follow_ring(&mut self, ring: &mut Ring<'_>) -> Result<Verdict, Failure> {
        let old = ring.old;
        loop {
            let start = self.next_position(old);
            let pages = claimed_header(old, &ring.read(start, 1)?.0)
                .map_or(1, |header| u64::from(header.pages.get()));
            if start + pages > old.raw.tail.get() + old.raw.journal_pages.get() {
                return Ok(Verdict::End);
            }
            let (bytes, error) = ring.read(start, pages)?;
            let verdict = intact_header(old, &bytes)
                .map_or(Verdict::End, |(header, units)| self.append(old, &header, units));
            if verdict != Verdict::Take {
                // An unreadable page may hold an acknowledged write.
                error.map_or(Ok(()), |failure| ring.io.report(failure))?;
                return Ok(verdict);
            }
        }
    }

    fn append(&mut self, old: &OldSuperblock, header: &RawHeader, units: &[u8]) -> Verdict {
        let raw = &old.raw;
        let start = self.next_position(old);
        let payload = start + u64::from(header.pages.get());
        let end = payload + u64::from(header.payload_blocks.get());
        let seq = header.seq.get();
        let mount_count = header.mount_count.get();
        let length = raw.journal_pages.get();
        let last = self.batches.last();
        let fits = end <= raw.tail.get() + length && start % length + (end - start) <= length;
        let is_next = seq == self.next_seq()
            && header.position.get() == start
            && header.prev.get() == last.map_or(raw.tail_prev.get(), |last| last.crc);
        // A leftover from before a crash must not extend the chain that a mount has ended.
        let is_current = last.is_none_or(|last| mount_count >= last.mount_count)
            && (seq < raw.chain_end.get() || mount_count >= raw.mount_count.get());
        if !(fits && is_next && is_current) {
            return Verdict::End;
        }
        let Some(entries) = parse(old, units).filter(|_| mount_count < 1 << 60) else {
            return Verdict::Unknown;
        };
        self.flushed = self.flushed.max(header.flushed.get());
        self.mount_count = self.mount_count.max(mount_count);
        self.batches.push(Batch { seq, entries, payload, end, crc: header.crc.get(), mount_count });
        Verdict::Take
    }

    /// A flushed batch is never dropped. If its payload is corrupt, the blocks are later repaired from other replicas.
    fn cut_at_torn_payload(&mut self, ring: &mut Ring<'_>) -> Result<(), Failure> {
        let cluster = ring.old.cluster();
        let mut intact = self.batches.partition_point(|batch| batch.seq <= self.flushed);
        while let Some(batch) = self.batches.get(intact) {
            let (bytes, error) = ring.read(batch.payload, batch.end - batch.payload)?;
            let expected = batch.entries.iter().flat_map(|entry| entry::payload_checksums(&entry.raw));
            let found = bytes.chunks_exact(BLOCK).map(|page| Checksum::of(cluster, page).0);
            if found.ne(expected.map(|(_, checksum)| checksum)) {
                error.map_or(Ok(()), |failure| ring.io.report(failure))?;
                break;
            }
            intact += 1;
        }
        self.batches.truncate(intact);
        Ok(())
    }
}

/// Returns the unverified fields of this drive's header at the start of `bytes`.
fn claimed_header(old: &OldSuperblock, bytes: &[u8]) -> Option<RawHeader> {
    let (header, _) = RawHeader::read_from_prefix(bytes).ok()?;
    (header.magic == *b"BLOCKDJR" && header.drive == old.raw.drive && (1..=4).contains(&header.pages.get()))
        .then_some(header)
}

/// Verifies the header at the start of `bytes`, which may lack its padding, and returns it with its entries.
fn intact_header<'a>(old: &OldSuperblock, bytes: &'a [u8]) -> Option<(RawHeader, &'a [u8])> {
    let header = claimed_header(old, bytes)?;
    let used = bytes.get(..(header.units.get() as usize + 1) * RECORD_BYTES)?;
    let padding = (usize::from(header.pages.get()) * BLOCK).checked_sub(used.len())?;
    let crc = crc32c::crc32c_append(crc_of(used), [0_u8; BLOCK].get(..padding)?);
    (crc == header.crc.get()).then_some((header, &used[RECORD_BYTES..]))
}

fn parse(old: &OldSuperblock, mut units: &[u8]) -> Option<Vec<Entry>> {
    let mut entries = Vec::with_capacity(units.len() / RECORD_BYTES);
    while let Some(unit) = units.split_off(..RECORD_BYTES) {
        let raw = RawRecord::read(unit).filter(|raw| is_valid(old, raw))?;
        let slot = match raw.kind {
            KIND_SLOT => Some(Box::new(Slot::decode(units.split_off(..RECORD_SLOT)?)?)),
            _ => None,
        };
        entries.push(Entry { raw, slot });
    }
    Some(entries)
}

fn is_valid(old: &OldSuperblock, raw: &RawRecord) -> bool {
    let range = entry::range_of(raw);
    let is_possible = u64::from(range.first) + u64::from(range.count) <= 1 << 20
        && range.count > 0
        && entry::key_of(raw).generation >= Generation::FIRST
        && physical_of(raw).is_none_or(|physical| physical < old.raw.extents.get());
    match raw.kind {
        KIND_WRITE => is_possible && range.in_one_extent() && physical_of(raw).is_some(),
        KIND_FETCH => is_possible && range.in_one_extent() && range.count == BLOCKS_PER_EXTENT,
        KIND_ZERO | KIND_DROP => is_possible,
        _ => slot_of(raw).is_some_and(|slot| slot < old.layout.slots),
    }
}

/// Returns the physical extent that an entry names.
pub fn physical_of(raw: &RawRecord) -> Option<u32> {
    raw.physical_extent
        .get()
        .checked_sub(1)
        .filter(|_| matches!(raw.kind, KIND_WRITE | KIND_ZERO | KIND_FETCH))
}

/// Returns the record slot that an entry changes.
pub fn slot_of(raw: &RawRecord) -> Option<u32> {
    matches!(raw.kind, KIND_SLOT | KIND_WATERMARKS).then_some(entry::target_of(raw))
}
