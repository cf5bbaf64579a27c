//! The scrub: all that is at home is read again, at a set pace, and compared with the table (4).
//!
//! It walks the extents in the order in which they lie on the drive, a slice at a time, one slice in flight: where the drive is
//! busy it falls behind, and does not press. Owns where it is; the superblock keeps that when it is written for another reason. Blocks
//! that are still in the journal are not its business: they are checked on their way home.
//!
//! With each slice goes a page of the table or of the records. Memory knows what it is to say, so it is written again if its newest copy
//! has rotted: found at the next opening only, that would refuse the drive.

use crate::event::{IoOp, IoResult, Notice};
use crate::format::page::{Zone, newest_slot};
use crate::read::{Bytes, Kind, Pins, ReadJob, Seen};
use crate::space::table::{Px, Use};
use crate::store::{Job, Phase, Store};
use crate::write::op::Then;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::{BranchId, Span, Time};

/// Extents of one slice: 1 MiB.
const SLICE: u32 = 16;

#[derive(Default)]
pub(crate) struct Scrubber {
    /// In which all extents are to be looked at once; none: never.
    period: Option<Span>,
    /// The next one.
    pub at: Px,
    next: Time,
    in_flight: bool,
    /// The page that is next, those of the records after those of the table.
    page: u32,
    /// Bytes read since the drive was opened.
    pub bytes: u64,
}

impl Store {
    /// The whole drive in so long; 0: no scrub.
    pub(crate) fn set_scrub(&mut self, period: Span) {
        self.scrubber.period = (period.0 > 0).then_some(period);
        if self.disk.is_some() {
            self.scrubber.next = self.now + self.scrub_pace();
        }
    }
    fn scrub_pace(&self) -> Span {
        let slices = u64::from(self.disk().table.len().div_ceil(SLICE)).max(1);
        Span(self.scrubber.period.map_or(0, |p| p.0 / slices))
    }
    pub(crate) fn scrub_deadline(&self) -> Time {
        let waits =
            matches!(self.phase, Phase::Open) && self.scrubber.period.is_some() && !self.scrubber.in_flight;
        if waits { self.scrubber.next } else { Time::FAR }
    }
    pub(crate) fn push_scrub(&mut self) {
        if self.now < self.scrub_deadline() {
            return;
        }
        self.scrubber.next = self.now + self.scrub_pace();
        let len = self.disk().table.len();
        let first = if self.scrubber.at < len { self.scrubber.at } else { 0 };
        let end = (first + SLICE).min(len);
        self.scrubber.at = if end == len { 0 } else { end };
        self.scrub_page();
        let blocks: Vec<Seen> = (first..end).flat_map(|px| self.at_home(px)).collect();
        let read = blocks.iter().filter(|s| matches!(s.bytes, Bytes::Drive { .. })).count();
        if read > 0 {
            self.scrubber.in_flight = true;
            self.scrubber.bytes += (read * BLOCK) as u64;
            let nobody = crate::event::Source(0);
            let job = ReadJob::new(nobody, 0, BranchId(0), 0, Kind::Scrub, blocks);
            self.begin_read(job);
        }
    }
    fn scrub_page(&mut self) {
        let disk = self.disk();
        let (table, records) = (disk.table_pages.end(), disk.record_pages.end());
        let at = if self.scrubber.page < table + records { self.scrubber.page } else { 0 };
        self.scrubber.page = at + 1;
        let (of_records, page) = if at < table { (false, at) } else { (true, at - table) };
        let disk = self.disk();
        let pages = if of_records { &disk.record_pages } else { &disk.table_pages };
        let Some(sequence) = (at < table + records).then(|| pages.newest(page)).flatten() else { return };
        let number = u64::from(page);
        let offset =
            if of_records { disk.layout.record_page(number, 0) } else { disk.layout.table_page(number, 0) };
        self.io(Job::ScrubPage(of_records, page, sequence), IoOp::Read { offset, blocks: 2 });
    }
    /// Both copies have been read, or could not be.
    pub(crate) fn page_scrubbed(&mut self, records: bool, page: u32, sequence: u64, result: &IoResult) {
        let open = matches!(self.phase, Phase::Open);
        let disk = self.disk_mut();
        let zone = if records { Zone::Records } else { Zone::Table };
        let there = match result {
            IoResult::Read(bytes) => newest_slot(bytes.bytes(), zone, disk.drive, u64::from(page)),
            _ => None,
        };
        let good = there.is_some_and(|(_, head, _)| head.sequence >= sequence);
        let (next, branch) = (disk.journal.next_seq, disk.records.branches.iter().next());
        let branch = branch.map(|(_, b)| (b.record.branch, b.slot));
        let pages = if records { &mut disk.record_pages } else { &mut disk.table_pages };
        // It may have been written since.
        let Some((branch, slot)) = branch.filter(|_| open && !good && pages.newest(page) == Some(sequence))
        else {
            return;
        };
        // Pages are written for the sake of a batch: this one changes nothing.
        pages.touch(page, next);
        self.push_slot(branch, slot, Then::Nothing);
        self.notice(Notice::BadPage { records, page });
    }
    /// The 16 blocks of an extent, without those that are not at home.
    fn at_home(&self, px: Px) -> Vec<Seen> {
        let disk = self.disk();
        let e = disk.table.get(px);
        if e.usage != Use::Owned || !disk.records.is_live(e.replica) {
            return Vec::new();
        }
        let here = |b| {
            let seen = disk.look_at(px, b);
            let home = |s: &Seen| matches!(s.bytes, Bytes::Drive { pins: Pins::Home(_), .. });
            seen.filter(home).unwrap_or_else(Seen::nothing)
        };
        (0..BLOCKS_PER_EXTENT).map(here).collect()
    }
    /// A slice has been read, and what was bad is listed.
    pub(crate) fn scrubbed(&mut self) {
        self.scrubber.in_flight = false;
    }
}
