//! The scrub, which periodically reads the whole data zone to find corruption before a guest does.
//!
//! The scrubber reads the physical extents in order, one slice at a time and with one slice in flight. On a
//! busy drive it falls behind and does not catch up. Its position is saved whenever the superblock is written
//! for another reason. It skips blocks that are still in the journal, because writeback verifies those.
//!
//! With each slice it also checks one table page or record page, and has a corrupt page rewritten from
//! memory. Otherwise the damage would first be noticed by the next mount, which would fail.

use crate::background::bad_blocks::BadBlockReporter;
use crate::context::{Context, Job, Phase};
use crate::event::{IoOp, IoResult, Notice};
use crate::format::page::{Zone, newest_slot};
use crate::ids::PhysicalExtent;
use crate::read::{Purpose, ReadJob, Reader, ResolvedBlock};
use crate::space::table::Allocation;
use crate::write::op::Completion;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::{Span, Time};

/// Physical extents per slice (1 MiB).
const SLICE_EXTENTS: u32 = 16;

/// The schedule and position of the scrub.
#[derive(Default)]
pub(crate) struct Scrubber {
    /// The time for one pass, or `None` if the scrub is disabled.
    period: Option<Span>,
    /// The index of the first physical extent of the next slice.
    position: u32,
    next_slice_at: Time,
    in_flight: bool,
    /// The next metadata page, counting the table pages first and then the record pages.
    next_page: u32,
    bytes_read: u64,
}

impl Scrubber {
    pub fn position(&self) -> u32 {
        self.position
    }

    pub fn resume_at(&mut self, position: u32) {
        self.position = position;
    }

    /// Returns the bytes of data scrubbed since the mount.
    pub fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    /// Sets the time for one pass. Zero disables the scrub.
    pub fn set_period(&mut self, cx: &Context, period: Span) {
        self.period = (period.0 > 0).then_some(period);
        if cx.disk.is_some() {
            self.schedule_next_slice(cx);
        }
    }

    fn schedule_next_slice(&mut self, cx: &Context) {
        let slices = u64::from(cx.disk().table.len().div_ceil(SLICE_EXTENTS)).max(1);
        self.next_slice_at = cx.now + Span(self.period.map_or(0, |period| period.0 / slices));
    }

    pub fn deadline(&self) -> Time {
        if self.period.is_some() && !self.in_flight { self.next_slice_at } else { Time::NEVER }
    }

    /// Starts reading the next slice and metadata page if they are due.
    pub fn advance(&mut self, cx: &mut Context, reader: &mut Reader, reporter: &mut BadBlockReporter) {
        if cx.phase != Phase::Running || cx.now < self.deadline() {
            return;
        }
        self.schedule_next_slice(cx);
        let extents = cx.disk().table.len();
        let first = if self.position < extents { self.position } else { 0 };
        let end = (first + SLICE_EXTENTS).min(extents);
        self.position = if end == extents { 0 } else { end };
        self.read_next_page(cx);
        let disk = cx.disk();
        let in_use = |physical: &PhysicalExtent| {
            let entry = disk.table.get(*physical);
            entry.allocation == Allocation::Owned && disk.records.is_live(entry.replica)
        };
        let resolve = |physical, block| {
            disk.lookup_in(physical, block)
                .filter(ResolvedBlock::is_in_data_zone)
                .unwrap_or(ResolvedBlock::ABSENT)
        };
        let slice = (first..end).map(PhysicalExtent).filter(in_use);
        let blocks: Vec<_> = slice
            .flat_map(|physical| (0..BLOCKS_PER_EXTENT).map(move |block| resolve(physical, block)))
            .collect();
        let count = blocks.iter().filter(|block| block.is_in_data_zone()).count();
        if count > 0 {
            self.bytes_read += (count * BLOCK) as u64;
            self.in_flight = reader.start(cx, reporter, ReadJob::new(Purpose::Scrub, 0, blocks)).is_none();
        }
    }

    /// Allows the next slice to start. The reader has already reported any bad blocks.
    pub fn on_slice_read(&mut self) {
        self.in_flight = false;
    }

    fn read_next_page(&mut self, cx: &mut Context) {
        let disk = cx.disk_mut();
        let table_pages = disk.table_pages.end();
        let total = table_pages + disk.record_pages.end();
        let index = if self.next_page < total { self.next_page } else { 0 };
        self.next_page = index + 1;
        let (zone, page) =
            if index < table_pages { (Zone::Table, index) } else { (Zone::Records, index - table_pages) };
        if index < total
            && let Some(sequence) = disk.pages_mut(zone).clean_sequence(page)
        {
            let offset = disk.layout.page(zone, u64::from(page), 0);
            cx.submit(Job::ScrubPage { zone, page, sequence }, IoOp::Read { offset, blocks: 2 });
        }
    }

    /// Checks that a page has an intact copy with at least this `sequence` number, and dirties it if not.
    pub fn on_page_read(cx: &mut Context, zone: Zone, page: u32, sequence: u64, result: &IoResult) {
        let running = cx.phase == Phase::Running;
        let disk = cx.disk_mut();
        let intact = matches!(result, IoResult::Read(bytes)
            if newest_slot(bytes.bytes(), zone, disk.drive, u64::from(page)).is_some_and(|(_, header, _)| header.sequence >= sequence));
        // A checkpoint may have rewritten the page since the read was submitted.
        if !running || intact || disk.pages_mut(zone).clean_sequence(page) != Some(sequence) {
            return;
        }
        // Checkpoints write pages only on behalf of a batch, so journal any slot without changing it.
        let Some((branch, slot)) =
            disk.records.branches().next().map(|branch| (branch.record.branch, branch.slot))
        else {
            return;
        };
        let seq = disk.journal.next_seq();
        disk.pages_mut(zone).mark_dirty(page, seq);
        cx.queue_slot(branch, slot, Completion::None);
        cx.notice(Notice::BadPage { records: zone == Zone::Records, page });
    }
}
