//! Read-only decoding of a drive's metadata without mounting it. The caller supplies the function that reads.

use crate::event::Failure;
use crate::format::entry::Entry;
use crate::format::layout::SUPERBLOCK_PAGES;
use crate::format::page::{
    PageHeader, RECORDS_PER_PAGE, Slot, States, TABLE_PER_PAGE, Zone, newest_slot, slot_at, table_entries,
};
use crate::format::superblock::{Superblock, newest};
use crate::recovery::chain::{ChainEnd, Link, Step, Walk};

use proto::limits::BLOCK;
use proto::{BranchId, ChunkIndex, Epoch, Generation, Incarnation, Payload, Version};

/// A function that takes a byte offset and a number of 4 KiB blocks, and reads those blocks.
pub type ReadFn<'a, E> = &'a mut dyn FnMut(u64, u32) -> Result<Payload, E>;

/// The reason why a drive could not be inspected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InspectError<E> {
    /// The read function failed.
    #[error("cannot read the drive: {0}")]
    Read(E),
    /// The drive's contents are not valid.
    #[error("{0}")]
    Format(Failure),
}

/// A decoded entry of the extent table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExtentInfo {
    /// Index of the physical extent in the data zone.
    pub physical: u32,
    /// The branch of the owning replica.
    pub branch: BranchId,
    /// The chunk of the owning replica.
    pub chunk: ChunkIndex,
    /// The incarnation of the owning replica.
    pub incarnation: Incarnation,
    /// Index of the logical extent within the chunk.
    pub extent: u32,
    /// The generation whose blocks the extent holds.
    pub generation: Generation,
    /// The version of the newest write to the extent.
    pub version: Version,
    /// The state of each block.
    pub states: States,
    /// The checksum of each block that holds data.
    pub checksums: [u32; 16],
}

/// A decoded journal batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchInfo {
    /// The batch's sequence number.
    pub seq: u64,
    /// Journal position of the batch, in pages written since the format.
    pub position: u64,
    /// Length in pages, including the header.
    pub pages: u64,
    /// The entries, in journal order.
    pub entries: Vec<Entry>,
}

/// The journal as a mount would find it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JournalInfo {
    /// The batches from the tail to the end of the chain.
    pub batches: Vec<BatchInfo>,
    /// All batches up to this sequence number are recorded as flushed.
    pub flushed: u64,
    /// The sequence number of the next batch.
    pub next_seq: u64,
    /// The journal position after the last batch.
    pub end: u64,
    /// True if a flushed batch is missing.
    pub lost: bool,
}

/// The header of a page's newer copy, or `None` if both copies are damaged.
pub type PageInfo = Option<PageHeader>;

/// Pages requested per read.
const PAGES_PER_READ: u64 = 256;

/// Reads the newest superblock, and returns the number of its copy (0 or 1) with it.
///
/// # Errors
///
/// Fails if the read fails, if neither copy is valid, or if the format is unsupported.
pub fn superblock<E>(read: ReadFn<'_, E>) -> Result<(u8, Superblock), InspectError<E>> {
    let blocks = u32::try_from(2 * SUPERBLOCK_PAGES).expect("32");
    let bytes = read(0, blocks).map_err(InspectError::Read)?;
    let (a, b) = bytes.bytes().split_at(bytes.len() / 2);
    newest([a, b]).map_err(InspectError::Format)
}

/// Returns all non-empty record slots with their numbers, and calls `page` for each record page.
///
/// # Errors
///
/// Fails if a read fails. Damaged pages are only reported to `page`.
pub fn records<E>(
    superblock: &Superblock,
    read: ReadFn<'_, E>,
    mut page: impl FnMut(u64, PageInfo),
) -> Result<Vec<(u32, Slot)>, InspectError<E>> {
    let mut found = Vec::new();
    for_pages(superblock, Zone::Records, read, |number, header, body| {
        page(number, header);
        for at in 0..RECORDS_PER_PAGE {
            let slot = u32::try_from(number * RECORDS_PER_PAGE as u64 + at as u64).unwrap_or(u32::MAX);
            match body.and_then(|b| slot_at(b, at)) {
                None | Some(Slot::Empty) => {}
                Some(content) => found.push((slot, content)),
            }
        }
    })?;
    Ok(found)
}

/// Calls `extent` for each allocated extent, and `page` for each table page.
///
/// # Errors
///
/// Fails if a read fails. Damaged pages are only reported to `page`.
pub fn table<E>(
    superblock: &Superblock,
    read: ReadFn<'_, E>,
    mut page: impl FnMut(u64, PageInfo),
    mut extent: impl FnMut(ExtentInfo),
) -> Result<(), InspectError<E>> {
    for_pages(superblock, Zone::Table, read, |number, header, body| {
        page(number, header);
        for (at, raw) in body.into_iter().flat_map(table_entries) {
            let physical = u32::try_from(number * TABLE_PER_PAGE as u64 + at as u64).unwrap_or(u32::MAX);
            extent(ExtentInfo {
                physical,
                branch: BranchId(raw.branch.get()),
                chunk: ChunkIndex(raw.chunk.get()),
                incarnation: Incarnation(raw.incarnation.get()),
                extent: raw.extent.get(),
                generation: Generation(raw.generation.get()),
                version: Version::new(Epoch(raw.epoch.get()), raw.seq.get()),
                states: States(raw.states.get()),
                checksums: raw.checksums.map(|checksum| checksum.get()),
            });
        }
    })
}

fn for_pages<E>(
    superblock: &Superblock,
    zone: Zone,
    read: ReadFn<'_, E>,
    mut each: impl FnMut(u64, PageInfo, Option<&[u8]>),
) -> Result<(), InspectError<E>> {
    let count =
        if zone == Zone::Table { superblock.layout.table_pages } else { superblock.layout.record_pages };
    let mut from = 0;
    while from < count {
        let pages = PAGES_PER_READ.min(count - from);
        let at = superblock.layout.page(zone, from, 0);
        let blocks = u32::try_from(2 * pages).expect("at most 2 * PAGES_PER_READ");
        let bytes = read(at, blocks).map_err(InspectError::Read)?;
        for (number, copies) in (from..).zip(bytes.bytes().chunks_exact(2 * BLOCK)) {
            match newest_slot(copies, zone, superblock.drive, number) {
                Some((_, header, body)) => each(number, Some(header), Some(body)),
                None => each(number, None, None),
            }
        }
        from += pages;
    }
    Ok(())
}

/// Follows the chain of journal batches from the tail, through the index and then the ring.
///
/// # Errors
///
/// Fails if a read fails.
pub fn journal<E>(superblock: &Superblock, read: ReadFn<'_, E>) -> Result<JournalInfo, InspectError<E>> {
    let mut walk = Walk::new(superblock);
    let lost = loop {
        match walk.step() {
            Step::Read { position, pages } => {
                let blocks = u32::try_from(pages).expect("at most MAX_RING_READ_PAGES");
                let bytes = read(superblock.layout.journal(position), blocks).map_err(InspectError::Read)?;
                walk.supply_pages(position, bytes);
            }
            Step::Chunk(number) => {
                let bytes = read(superblock.layout.chunk(number), superblock.layout.chunk_pages)
                    .map_err(InspectError::Read)?;
                walk.supply_chunk(&bytes);
            }
            Step::End | Step::Unreadable(_) => break false,
            Step::Lost => break true,
        }
    };
    let ChainEnd { position: end, next_seq, .. } = walk.end();
    let info = |Link { seq, position, pages, entries, .. }| BatchInfo { seq, position, pages, entries };
    let batches = walk.links.into_iter().map(info).collect();
    Ok(JournalInfo { batches, flushed: walk.flushed, next_seq, end, lost })
}
