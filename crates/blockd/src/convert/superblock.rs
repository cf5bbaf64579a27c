//! The superblock of format 7, which also records the conversion's progress, and the layout that replaces its zones.
//!
//! ```text
//! format 7: | superblocks | journal            | index | records | table                                 | data |
//! format 8: | superblocks | ring | spare | log B       | log A   | checksums, log A | checksums, log B   | data |
//! ```
//!
//! The *spare* region has the extents that format 8 withholds for overwrites. A drive therefore loses no capacity, and
//! accepts overwrites even if every old extent is in use. The old extents are numbered after the spare ones.

use super::device::{Device, Io, PAGE, failure_at};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::{ClusterId, DriveId, MountId, NodeId, PageBuf, Payload};
use std::collections::BTreeSet;
use store::event::Failure;
use store::format::checksums::ROWS_PER_PAGE;
use store::format::log::{LogPoint, SWEEP_LAP};
use store::format::superblock::{INCOMPATIBLE_SLICED, MOUNTS_MAX, Slice, Superblock};
use store::layout::{Layout, LogArea, Page, Region, SUPERBLOCK_PAGES};
use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

const MAGIC: [u8; 8] = *b"BLOCKDSB";
const VERSION: u16 = 7;
/// The incompatible feature bit of a conversion in progress. Release 0.1.0 refuses a drive if either copy has it.
pub const INCOMPATIBLE_CONVERTING: u64 = 2;
const FLAG_CLEAN: u32 = 1;
const FLAG_TRUSTED: u32 = 2;
const FLAG_WRITE_THROUGH: u32 = 4;
/// The entries in a table page, and the slots in a record page.
pub const EXTENTS_PER_PAGE: u32 = 31;
pub const SLOTS_PER_PAGE: u32 = 10;
const EXTENT_PAGES: u64 = BLOCKS_PER_EXTENT as u64;

/// Returns the checksum of a structure. All structures of format 7 store it at byte 8, which counts as zero here.
pub fn crc_of(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(&bytes[..8]), &[0; 4]), &bytes[12..])
}

/// Stores the checksum of a structure.
pub fn seal(bytes: &mut [u8]) {
    let crc = crc_of(bytes);
    bytes[8..12].copy_from_slice(&crc.to_le_bytes());
}

/// The first page of a copy. Positions and lengths are in pages. [`Superblock`] describes the fields that format 8 has kept.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct RawSuperblock {
    magic: [u8; 8],
    crc: U32,
    version: U16,
    /// The length of this copy. The list of dropped entries starts on its second page.
    pages: U16,
    compatible: U64,
    read_only: U64,
    pub incompatible: U64,
    sequence: U64,
    cluster: U128,
    node: U32,
    flags: U32,
    pub drive: U64,
    boot: [u8; 16],
    pub mount_count: U64,
    pub tail: U64,
    pub tail_seq: U64,
    pub tail_prev: U32,
    /// No batch starts closer than this to the end of the ring.
    pub batch_pages: U32,
    /// From this batch on, a header is valid only if it has at least `mount_count`.
    pub chain_end: U64,
    /// All batches up to this one are flushed.
    pub flushed: U64,
    pub doubt_at: U64,
    confirmed: U64,
    key: U32,
    pub extents: U32,
    pub drive_pages: U64,
    pub journal_start: U64,
    pub journal_pages: U64,
    pub index_start: U64,
    pub index_pages: U64,
    pub chunk_pages: U32,
    scrub_position: U32,
    /// The chunk of the journal's index in which a replay starts.
    pub tail_chunk: U64,
    pub records_start: U64,
    /// The record zone and the table zone are twice as long, because each page has two adjacent copies.
    pub record_pages: U64,
    pub table_start: U64,
    pub table_pages: U64,
    pub data_start: U64,
    mounts_len: U32,
    dropped: U32,
    mounts: [U64; MOUNTS_MAX],
    /// A lower bound for the sum of the sequence numbers of all table and record pages.
    pub page_writes: U64,
    /// The record pages and table pages from these on are empty, unless the journal refers to them.
    pub record_end: U32,
    pub table_end: U32,
    unclean_at: U64,
    slice_index: u8,
    slice_count: u8,
    /// Release 0.1.0 leaves this field and the following ones zero.
    stage: u8,
    /// The table pages before this one have only one copy, at their own number within the zone.
    pub compacted: U32,
    /// The length of the new table log, and the checksum of its last page.
    pub log_pages: U32,
    pub log_crc: U32,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawDropped {
    seq: U64,
    index: U32,
}

impl RawSuperblock {
    /// Returns whether the zones are in order and have possible sizes, so that no computation with them overflows.
    fn is_valid(&self) -> bool {
        let zones = [
            (self.journal_start, self.journal_pages.get()),
            (self.index_start, self.index_pages.get()),
            (self.records_start, self.record_pages.get().saturating_mul(2)),
            (self.table_start, self.table_pages.get().saturating_mul(2)),
            (self.data_start, u64::from(self.extents.get()) * EXTENT_PAGES),
            (self.drive_pages, 0),
        ];
        let counters = [self.sequence, self.mount_count, self.tail, self.tail_seq, self.tail_chunk];
        zones.windows(2).all(|pair| pair[0].0.get().saturating_add(pair[0].1) <= pair[1].0.get())
            && self.drive_pages.get() <= 1 << 35
            && self.table_pages.get() == u64::from(self.extents.get().div_ceil(EXTENTS_PER_PAGE))
            && u64::from(self.table_end.get()) <= self.table_pages.get()
            && u64::from(self.record_end.get()) <= self.record_pages.get()
            && (4..=self.journal_pages.get()).contains(&u64::from(self.batch_pages.get()))
            && (1..=32).contains(&self.chunk_pages.get())
            && self.tail_seq.get() > 0
            && counters.iter().all(|counter| counter.get() < 1 << 61)
    }

    /// Returns the layout in format 8. A drive that is partly converted depends on this function, so it must not change.
    pub fn new_layout(&self) -> Option<Layout> {
        if !self.is_valid() {
            return None;
        }
        let extents = self.extents.get();
        let spare = extents.div_ceil(255).min(1024).next_multiple_of(ROWS_PER_PAGE);
        let spare_rows = u64::from(spare / ROWS_PER_PAGE);
        let start = self.journal_start.get() + self.index_pages.get();
        let data_start = (start + 2 * spare_rows).next_multiple_of(EXTENT_PAGES);
        let end = data_start + u64::from(spare) * EXTENT_PAGES;
        let half = self.table_start.get().checked_sub(end)? / 2;
        let checksums = [self.table_start.get(), self.table_start.get() + self.table_pages.get()];
        let rows = u64::from(extents.div_ceil(ROWS_PER_PAGE));
        let pages = self.drive_pages.get();
        let layout = Layout {
            pages,
            journal_start: self.journal_start.get(),
            journal_pages: self.index_pages.get(),
            slots: u32::try_from(self.record_pages.get() * u64::from(SLOTS_PER_PAGE)).ok()?,
            extents: spare + extents,
            regions: vec![
                Region { start, end, checksums: [start, start + spare_rows], data_start, extents: spare },
                Region { start: end, end: pages, checksums, data_start: self.data_start.get(), extents },
            ],
            log: vec![
                LogArea { starts: [end + half, end], pages: u32::try_from(half).ok()? },
                LogArea {
                    starts: checksums.map(|start| start + rows),
                    pages: u32::try_from(self.table_pages.get() - rows).ok()?,
                },
            ],
        };
        // Copy B is written while the records are still needed.
        (end + half <= self.records_start.get() && layout.is_valid()).then_some(layout)
    }
}

/// How far the conversion has come.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stage {
    Untouched,
    /// The superblock records where the journal ends, and which of its entries are dropped.
    Marked,
    /// The table and the records include the whole journal.
    Checkpointed,
    /// Copy B of the new metadata is complete.
    Translated,
    /// One copy of the superblock has been replaced with this one.
    Committed(Box<Superblock>),
}

/// The stages in the order of their stored numbers.
const STORED_STAGES: [Stage; 4] = [Stage::Untouched, Stage::Marked, Stage::Checkpointed, Stage::Translated];

/// The current superblock of a drive in format 7.
pub struct OldSuperblock {
    pub raw: RawSuperblock,
    pub stage: Stage,
    /// The large writes whose data did not survive a crash, each as its batch and its index there.
    pub dropped: BTreeSet<(u64, u32)>,
    /// The layout in format 8.
    pub layout: Layout,
    /// The reason why the other copy could not be read.
    pub read_error: Option<Failure>,
    /// The copy that is current, and so is written last.
    copy: u8,
}

fn read_copy(device: &dyn Device, copy: u8) -> Result<Payload, Failure> {
    let offset = Layout::superblock(copy);
    let read = |pages: usize| device.read(offset, pages).map_err(|error| failure_at(offset, &error));
    let first = read(1)?;
    let raw = RawSuperblock::read_from_prefix(first.bytes()).ok().map(|(raw, _)| raw);
    match raw.filter(|raw| raw.magic == MAGIC).map(|raw| raw.pages.get()) {
        Some(pages @ 2..=16) => read(pages.into()),
        _ => Ok(first),
    }
}

impl OldSuperblock {
    /// Returns the superblock if a copy has format 7, and no copy has an unknown format.
    pub fn find(device: &dyn Device) -> Option<OldSuperblock> {
        let mut found = Vec::new();
        let mut committed = None;
        let mut read_error = None;
        for copy in 0..2 {
            match read_copy(device, copy).map(|bytes| (Superblock::decode(bytes.bytes()), bytes)) {
                Ok((Some(Err(_)), bytes)) => found.push(OldSuperblock::decode(bytes.bytes(), copy)?),
                Ok((Some(Ok(new)), _)) => committed = Some((Stage::Committed(Box::new(new)), copy)),
                Ok((None, _)) => {}
                Err(failure) => read_error = Some(failure),
            }
        }
        let mut old = found.into_iter().max_by_key(|old| old.raw.sequence.get())?;
        if let Some(committed) = committed {
            (old.stage, old.copy) = committed;
        }
        old.read_error = read_error;
        Some(old)
    }

    /// Decodes a copy whose checksum is right.
    fn decode(bytes: &[u8], copy: u8) -> Option<OldSuperblock> {
        let (raw, _) = RawSuperblock::read_from_prefix(bytes).ok()?;
        let unknown = raw.incompatible.get() & !(INCOMPATIBLE_SLICED | INCOMPATIBLE_CONVERTING);
        if raw.version.get() != VERSION || unknown != 0 || raw.read_only.get() != 0 {
            return None;
        }
        let (dropped, _) =
            <[RawDropped]>::ref_from_prefix_with_elems(&bytes[BLOCK..], raw.dropped.get() as usize).ok()?;
        let old = OldSuperblock {
            raw,
            stage: STORED_STAGES.into_iter().nth(raw.stage.into())?,
            dropped: dropped.iter().map(|entry| (entry.seq.get(), entry.index.get())).collect(),
            layout: raw.new_layout()?,
            read_error: None,
            copy,
        };
        // A conversion whose result the store would reject must not begin.
        Superblock::decode(old.successor().encode().bytes())?.ok().map(|_| old)
    }

    /// Flushes all writes so far, and then durably records the progress.
    pub fn commit(&mut self, io: Io<'_>) -> Result<(), Failure> {
        let dropped =
            self.dropped.iter().map(|&(seq, index)| RawDropped { seq: seq.into(), index: index.into() });
        let dropped = Vec::from_iter(dropped);
        let list = dropped.as_slice().as_bytes();
        let pages = 1 + list.len().div_ceil(BLOCK);
        // Release 0.1.0 limits its unflushed large writes to the capacity of the list.
        if pages as u64 > SUPERBLOCK_PAGES {
            return Err(Failure::Inconsistent);
        }
        let stage = (0..).zip(STORED_STAGES).find(|(_, stage)| *stage == self.stage);
        let raw = &mut self.raw;
        raw.stage = stage.expect("only `replace` follows the last stage").0;
        raw.sequence = U64::new(raw.sequence.get() + 1);
        raw.incompatible = U64::new(raw.incompatible.get() | INCOMPATIBLE_CONVERTING);
        raw.pages = U16::new(u16::try_from(pages).expect("at most 16"));
        raw.dropped = U32::new(u32::try_from(dropped.len()).expect("the list fits into 15 pages"));
        let mut buffer = PageBuf::zeroed(pages);
        let bytes = buffer.bytes_mut();
        bytes[..size_of::<RawSuperblock>()].copy_from_slice(self.raw.as_bytes());
        bytes[BLOCK..][..list.len()].copy_from_slice(list);
        seal(bytes);
        self.write_copies(io, &buffer.freeze())
    }

    /// Flushes all writes so far, and ends the conversion.
    pub fn replace(self, io: Io<'_>) -> Result<(), Failure> {
        self.write_copies(io, &self.successor().encode())
    }

    fn write_copies(&self, io: Io<'_>, bytes: &Payload) -> Result<(), Failure> {
        for copy in [1 - self.copy, self.copy] {
            io.flush()?;
            io.write(Layout::superblock(copy), bytes.clone())?;
        }
        io.flush()
    }

    pub fn cluster(&self) -> ClusterId {
        ClusterId(self.raw.cluster.get())
    }

    /// Returns the number that an old physical extent has in format 8.
    pub fn renumbered(&self, physical: u32) -> u32 {
        physical.saturating_add(self.layout.regions[0].extents)
    }

    /// Returns the number of old physical extents that the table pages in use cover.
    pub fn covered_extents(&self) -> u32 {
        (self.raw.table_end.get() * EXTENTS_PER_PAGE).min(self.raw.extents.get())
    }

    /// Returns the byte offset of a block of an old physical extent.
    pub fn data(&self, physical: u32, block: u32) -> u64 {
        self.layout.data(Page { physical: self.renumbered(physical), index: 0 }) + u64::from(block) * PAGE
    }

    /// Returns the superblock in format 8.
    pub fn successor(&self) -> Superblock {
        if let Stage::Committed(new) = &self.stage {
            return Superblock::clone(new);
        }
        let raw = &self.raw;
        let index = raw.log_pages.get();
        let slice = Slice { index: raw.slice_index, count: raw.slice_count };
        Superblock {
            compatible: raw.compatible.get(),
            sequence: raw.sequence.get() + 1,
            cluster: self.cluster(),
            node: NodeId(raw.node.get()),
            drive: DriveId(raw.drive.get()),
            slice: (raw.incompatible.get() & INCOMPATIBLE_SLICED != 0).then_some(slice),
            clean: raw.flags.get() & FLAG_CLEAN != 0,
            trusted: raw.flags.get() & FLAG_TRUSTED != 0,
            write_through: raw.flags.get() & FLAG_WRITE_THROUGH != 0,
            boot_id: raw.boot,
            mount_count: raw.mount_count.get(),
            tail: 0,
            // The records compare batch numbers with `doubt_at` and `unclean_at`, so the numbering must continue.
            tail_seq: raw.chain_end.get(),
            tail_prev: 0,
            log_tail: LogPoint::default(),
            log_end: LogPoint { position: index.into(), index, prev: raw.log_crc.get(), sweep: SWEEP_LAP },
            rows_from: index.into(),
            doubt_at: raw.doubt_at.get(),
            unclean_at: raw.unclean_at.get(),
            confirmed: MountId(raw.confirmed.get()),
            high_water: self.renumbered(self.covered_extents()),
            scrub_position: self.renumbered(raw.scrub_position.get()),
            layout: self.layout.clone(),
            mounts: raw
                .mounts
                .iter()
                .take(raw.mounts_len.get() as usize)
                .map(|mount| MountId(mount.get()))
                .collect(),
        }
    }
}
