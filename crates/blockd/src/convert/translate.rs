//! Turns the table and the records of format 7 into the table log and the checksum pages, as a stream.

use super::device::{Io, PAGE, RUN_PAGES, Writer};
use super::pages::{self, Zone};
use super::records::Records;
use super::superblock::{OldSuperblock, Stage};
use proto::DriveId;
use proto::limits::BLOCK;
use store::event::Failure;
use store::format::checksums::{ROWS_PER_PAGE, Row, digest, put_row};
use store::format::log::{BODY_BYTES, LayerRecord, LogPoint, LogRecord, SWEEP_LAP, SWEEP_LAYERS};
use store::format::states::States;
use store::layout::Layout;

/// Moves the newer copy of table page `n` from position `2n` or `2n + 1` to position `n`.
///
/// Each round doubles the number of moved pages. Pages 4 to 7, for example, overwrite the old copies of pages 2 and 3,
/// which the previous round has moved. Page 0 overwrites its own older copy, or its newer one with the same bytes.
pub fn compact(io: Io<'_>, old: &mut OldSuperblock) -> Result<(), Failure> {
    let mut writer = Writer::new(io);
    while old.raw.compacted.get() < old.raw.table_end.get() {
        let first = old.raw.compacted.get();
        let end = (2 * first).clamp(1, old.raw.table_end.get());
        pages::scan(io, old, Zone::Table, first..end, |page| {
            writer.put(Zone::Table.offset(old, page.number), page.bytes.bytes())
        })?;
        writer.drain()?;
        old.raw.compacted = end.into();
        old.commit(io)?;
    }
    Ok(())
}

/// Builds copy B. Its log is exactly one lap of the store's sweep: all slots and then all layers, in ascending order.
struct Builder<'a> {
    writer: Writer<'a>,
    layout: Layout,
    drive: DriveId,
    /// The log page that is being filled, and its records.
    point: LogPoint,
    body: Vec<u8>,
    /// The checksum page that is being filled, and its rows.
    checksum_page: u32,
    rows: Vec<u8>,
}

impl Builder<'_> {
    /// Appends the record that has the position `sweep`.
    fn append(&mut self, sweep: u64, record: &LogRecord) -> Result<(), Failure> {
        let before = self.body.len();
        record.encode(&mut self.body);
        if self.body.len() > BODY_BYTES { self.seal(before, sweep) } else { Ok(()) }
    }

    /// Makes a page of the first `length` bytes, which complete all records before the position `sweep`.
    fn seal(&mut self, length: usize, sweep: u64) -> Result<(), Failure> {
        let index = self.point.index;
        if index + 1 >= self.layout.log_pages() {
            return Err(Failure::LogFull);
        }
        let (page, next) = self.point.seal(self.drive, &self.body[..length], index + 1, sweep);
        self.point = next;
        self.body.drain(..length);
        self.writer.put(self.layout.log_page(index, 1).0, page.bytes())
    }

    fn add_row(&mut self, physical: u32, row: &Row) -> Result<(), Failure> {
        self.write_checksums_before(physical / ROWS_PER_PAGE)?;
        put_row(&mut self.rows, physical, row);
        Ok(())
    }

    fn write_checksums_before(&mut self, page: u32) -> Result<(), Failure> {
        while self.checksum_page < page {
            self.writer.put(self.layout.checksum_page(self.checksum_page, 1), &self.rows)?;
            self.rows.fill(0);
            self.checksum_page += 1;
        }
        Ok(())
    }
}

/// Takes a drive from [`Stage::Checkpointed`] to [`Stage::Translated`].
pub fn write_copy_b(source: Io<'_>, target: Io<'_>, old: &mut OldSuperblock) -> Result<(), Failure> {
    let mut builder = Builder {
        writer: Writer::new(target),
        layout: old.layout.clone(),
        drive: DriveId(old.raw.drive.get()),
        point: LogPoint::default(),
        body: Vec::new(),
        checksum_page: old.renumbered(0) / ROWS_PER_PAGE,
        rows: vec![0; BLOCK],
    };
    let records = Records::load(source, old, &[])?;
    for (number, slot) in records.occupied() {
        builder.append(number.into(), &LogRecord::Slot(number, slot.clone()))?;
    }
    let table_writes = pages::scan(source, old, Zone::Table, 0..old.raw.table_end.get(), |page| {
        for (physical, extent) in page.extents(source, old)? {
            let Some(key) = records.resolve(extent.key()) else { continue };
            let number = old.renumbered(physical);
            let row = extent.checksums.map(|checksum| checksum.get());
            let layer = LayerRecord {
                slot: key.slot,
                extent: u16::try_from(key.extent).expect("the page's entries are validated"),
                generation: key.generation,
                version: extent.version(),
                states: States(extent.states.get()),
                digest: digest(&row),
                row: None,
                loose: Default::default(),
            };
            builder.add_row(number, &row)?;
            builder.append(SWEEP_LAYERS + u64::from(number), &LogRecord::Layer(number, Some(layer)))?;
        }
        Ok(())
    })?;
    // The older copy of a page must not stand in for one that has become corrupt since the checkpoint.
    if table_writes.wrapping_add(records.page_writes) < old.raw.page_writes.get() {
        source.report(Failure::Inconsistent)?;
    }
    builder.write_checksums_before(old.renumbered(old.covered_extents()).div_ceil(ROWS_PER_PAGE))?;
    builder.seal(builder.body.len(), SWEEP_LAP)?;
    builder.writer.drain()?;
    old.raw.log_pages = builder.point.index.into();
    old.raw.log_crc = builder.point.prev.into();
    old.stage = Stage::Translated;
    old.commit(target)
}

/// Duplicates copy B, and clears the new ring. The old ring held guests' data there, which could pass for a header.
pub fn write_copy_a(io: Io<'_>, old: &OldSuperblock) -> Result<(), Failure> {
    let layout = &old.layout;
    let mut zones = vec![(layout.regions[1].checksums, old.covered_extents().div_ceil(ROWS_PER_PAGE))];
    let mut left = old.raw.log_pages.get();
    for area in &layout.log {
        zones.push((area.starts, left.min(area.pages)));
        left = left.saturating_sub(area.pages);
    }
    let mut writer = Writer::new(io);
    for ([to, from], pages) in zones {
        for first in (0..pages).step_by(RUN_PAGES) {
            let run =
                io.read_needed((from + u64::from(first)) * PAGE, RUN_PAGES.min((pages - first) as usize))?;
            for (position, page) in (to + u64::from(first)..).zip(run) {
                writer.put(position * PAGE, page.bytes())?;
            }
        }
    }
    for position in 0..layout.journal_pages {
        writer.put(layout.journal(position), &[0; BLOCK])?;
    }
    writer.drain()
}
