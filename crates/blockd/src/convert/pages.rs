//! The table pages and record pages of format 7.
//!
//! A page includes the effect of all batches up to the one in its header. Its two copies are written alternately, so
//! only the newer one counts. A copy of zeroes is an empty page that was never written.

use super::device::{Io, PAGE, RUN_PAGES, Writer, zero_page};
use super::superblock::{EXTENTS_PER_PAGE, OldSuperblock, crc_of, seal};
use proto::limits::BLOCK;
use proto::{BranchId, ChunkIndex, Epoch, Generation, Incarnation, Payload, Version};
use std::collections::BTreeSet;
use std::ops::Range;
use store::event::Failure;
use store::format::entry::ExtentKey;
use store::format::states::States;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Zone {
    Table,
    Records,
}

impl Zone {
    fn magic(self) -> [u8; 8] {
        if self == Zone::Table { *b"BLOCKDTB" } else { *b"BLOCKDRC" }
    }

    /// Returns the byte offset of a position within the zone.
    pub fn offset(self, old: &OldSuperblock, position: u32) -> u64 {
        let start = if self == Zone::Table { old.raw.table_start } else { old.raw.records_start };
        (start.get() + u64::from(position)) * PAGE
    }
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],
    crc: U32,
    reserved: U32,
    number: U64,
    sequence: U64,
    last_batch: U64,
    drive: U64,
    rest: [u8; 80],
}

/// The table entry of a physical extent. Its generation is 0 if the extent is free.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct RawExtent {
    branch: U64,
    incarnation: U64,
    chunk: U32,
    extent: U32,
    generation: U32,
    epoch: U32,
    seq: U64,
    pub states: U32,
    reserved: [u8; 20],
    pub checksums: [U32; 16],
}
const _: () = assert!(size_of::<RawHeader>() + EXTENTS_PER_PAGE as usize * size_of::<RawExtent>() == BLOCK);

impl RawExtent {
    /// Returns an entry without any block.
    pub fn new(key: ExtentKey) -> RawExtent {
        RawExtent {
            branch: key.branch.0.into(),
            incarnation: key.incarnation.0.into(),
            chunk: key.chunk.0.into(),
            extent: key.extent.into(),
            generation: key.generation.0.into(),
            ..RawExtent::new_zeroed()
        }
    }

    pub fn key(&self) -> ExtentKey {
        ExtentKey {
            branch: BranchId(self.branch.get()),
            chunk: ChunkIndex(self.chunk.get()),
            incarnation: Incarnation(self.incarnation.get()),
            extent: self.extent.get(),
            generation: Generation(self.generation.get()),
        }
    }

    pub fn version(&self) -> Version {
        Version::new(Epoch(self.epoch.get()), self.seq.get())
    }

    pub fn set_version(&mut self, version: Version) {
        self.epoch = version.epoch.0.into();
        self.seq = version.seq.into();
    }
}

/// The newer copy of a page.
pub struct OldPage {
    pub number: u32,
    copy: u32,
    /// Counts the writes of the page.
    pub sequence: u64,
    pub last_batch: u64,
    pub bytes: Payload,
}

impl OldPage {
    fn open(old: &OldSuperblock, zone: Zone, number: u32, copy: u32, bytes: &Payload) -> Option<OldPage> {
        let (header, _) = RawHeader::read_from_prefix(bytes.bytes()).ok()?;
        let is_intact = header.magic == zone.magic()
            && header.number.get() == u64::from(number)
            && header.drive == old.raw.drive
            && header.crc.get() == crc_of(bytes.bytes());
        (is_intact || bytes.bytes() == [0; BLOCK]).then(|| OldPage {
            number,
            copy,
            sequence: header.sequence.get(),
            last_batch: header.last_batch.get(),
            bytes: bytes.clone(),
        })
    }

    pub fn body(&self) -> &[u8] {
        &self.bytes.bytes()[size_of::<RawHeader>()..]
    }

    /// Returns the allocated entries of a table page, each with its physical extent.
    pub fn extents(&self, io: Io<'_>, old: &OldSuperblock) -> Result<Vec<(u32, RawExtent)>, Failure> {
        let mut extents = Vec::new();
        for (physical, bytes) in
            (self.number * EXTENTS_PER_PAGE..).zip(self.body().chunks_exact(size_of::<RawExtent>()))
        {
            let entry = RawExtent::read_from_bytes(bytes).expect("the slice has the size of an entry");
            if entry.generation.get() == 0 {
                continue;
            }
            if physical < old.raw.extents.get()
                && States(entry.states.get()).is_valid()
                && entry.extent.get() < 1 << 16
            {
                extents.push((physical, entry));
            } else {
                io.report(Failure::TableLost(self.number.into()))?;
            }
        }
        Ok(extents)
    }
}

/// Calls `each` for a range of pages in order, and returns the sum of their sequence numbers.
pub fn scan(
    io: Io<'_>,
    old: &OldSuperblock,
    zone: Zone,
    mut numbers: Range<u32>,
    mut each: impl FnMut(OldPage) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    let compacted = if zone == Zone::Table { old.raw.compacted.get() } else { 0 };
    let mut writes = 0_u64;
    while numbers.start < numbers.end {
        let first = numbers.start;
        let (copies, end): (u32, u32) =
            if first < compacted { (1, compacted.min(numbers.end)) } else { (2, numbers.end) };
        let run = io.read_needed(
            zone.offset(old, first * copies),
            RUN_PAGES.min(((end - first) * copies) as usize),
        )?;
        for (number, found) in (first..).zip(run.chunks_exact(copies as usize)) {
            let intact =
                (0..).zip(found).filter_map(|(copy, bytes)| OldPage::open(old, zone, number, copy, bytes));
            let page = intact.max_by_key(|page| page.sequence);
            if page.is_none() {
                io.report(Failure::TableLost(number.into()))?;
            }
            let page = page.unwrap_or_else(|| OldPage {
                number,
                copy: 0,
                sequence: 0,
                last_batch: 0,
                bytes: zero_page(),
            });
            writes = writes.wrapping_add(page.sequence);
            each(page)?;
            numbers.start += 1;
        }
    }
    Ok(writes)
}

/// Replaces the older copies of some pages with ones that include the whole journal. `change` edits the body of each.
pub fn rewrite(
    io: Io<'_>,
    old: &OldSuperblock,
    zone: Zone,
    numbers: &BTreeSet<u32>,
    mut change: impl FnMut(u32, &mut [u8]),
) -> Result<(), Failure> {
    let mut writer = Writer::new(io);
    for run in Vec::from_iter(numbers.iter().copied()).chunk_by(|page, next| *page + 1 == *next) {
        scan(io, old, zone, run[0]..run[run.len() - 1] + 1, |page| {
            let header = RawHeader {
                magic: zone.magic(),
                number: U64::new(page.number.into()),
                sequence: U64::new(page.sequence.saturating_add(1)),
                last_batch: old.raw.flushed,
                drive: old.raw.drive,
                ..RawHeader::new_zeroed()
            };
            let mut bytes = [header.as_bytes(), page.body()].concat();
            change(page.number, &mut bytes[size_of::<RawHeader>()..]);
            seal(&mut bytes);
            writer.put(zone.offset(old, 2 * page.number + 1 - page.copy), &bytes)
        })?;
    }
    writer.drain()
}
