//! Appends to the table log, and moves its tail. The checkpointer calls this module, and writes the resulting
//! pages.
//!
//! The log is the durable form of the store's metadata. Each *record* is the complete state of one *layer*
//! (up to 64 KiB of a replica, with the places of its blocks) or of one *slot* (such as the description of a
//! replica), and replaces the earlier records of it. A mount reads the pages from the *tail* to the end. A
//! *round* is the changes between two checkpoints, and the *cut* ends it.
//!
//! The tail can pass a page only when all its records have been repeated or replaced. For each byte of
//! changes, a *sweep* therefore owes two bytes of unchanged records (its *debt*), which it appends in a fixed
//! cyclic order. The last *lap* of the sweep has a record of everything, so the tail follows one lap behind,
//! and the log stays within one and a half times the size of the state. A short log saves writes by sweeping
//! half as fast, and so may be twice that size.

use crate::bitmap::Bitmap;
use crate::format::log::{BODY_BYTES, LayerRecord, LogPoint, LogRecord, SWEEP_LAP, SWEEP_LAYERS};
use crate::format::superblock::Superblock;
use crate::ids::{LayerId, SlotIndex};
use crate::state::Disk;
use crate::table::{Allocation, Filter, TableEntry};
use proto::bugs::Bug;
use proto::limits::BLOCK;
use proto::{DriveId, Payload};
use std::collections::VecDeque;

/// A log below this many pages (128 MiB) and a quarter of its capacity is short.
const SHORT_PAGES: usize = 32_768;
/// The changes that one step appends, and the most records that it sweeps. A step takes a few hundred
/// microseconds.
pub const CHANGES_PER_STEP: usize = 256;
const SWEPT_PER_STEP: usize = 4096;
/// The most bytes that a round should append.
const ROUND_BYTES_MAX: usize = 4 << 20;
/// The estimated bytes that a change will append, with its portion of the sweep.
const BYTES_PER_CHANGE: usize = 128;

/// How much of the open round the log has after a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Logged {
    /// It has every change and their portion of the sweep, so the round can be cut.
    Fully,
    Partly,
}

/// The point at which a sweep stops.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SweepUntil {
    DebtPaid,
    PageFull,
}

/// The treatment of a record that does not fit into the open page.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfFull {
    StartPage,
    Omit,
}

/// The pages of the table log.
pub(crate) struct LogWriter {
    drive: DriveId,
    /// The number of locations, and those that are free.
    capacity: u32,
    free: Bitmap,
    /// The sealed pages, from the tail in the flushed superblock on.
    pages: VecDeque<LogPoint>,
    /// The page that is being filled, and its records.
    open: LogPoint,
    body: Vec<u8>,
    /// The pages of the open round, each with its location.
    unwritten: Vec<(u32, Payload)>,
    /// The sweep's position, which advances by [`SWEEP_LAP`] per lap.
    sweep: u64,
    /// The bytes that the sweep has yet to append.
    debt: usize,
    /// The position of the newest page with a damaged copy. The sweep hurries until the tail has passed it.
    damaged: Option<u64>,
    /// True if a page found no location. The limits on the map and on a round rule that out.
    pub has_overflowed: bool,
}

impl LogWriter {
    /// Continues a log of which a mount has read `pages`.
    pub fn new(superblock: &Superblock, pages: Vec<LogPoint>, damaged: Option<u64>) -> LogWriter {
        let open = superblock.log_end;
        let mut log = LogWriter {
            drive: superblock.drive,
            capacity: 0,
            free: Bitmap::default(),
            pages: pages.into(),
            open,
            body: Vec::new(),
            unwritten: Vec::new(),
            sweep: open.sweep,
            debt: 0,
            damaged,
            has_overflowed: false,
        };

        // The open page is not written yet, but its predecessor already names its location.
        log.grow(superblock.layout.log_pages());
        for page in log.pages.iter().chain([&open]) {
            log.free.remove(page.index);
        }
        log
    }

    pub fn grow(&mut self, capacity: u32) {
        self.free.insert_range(self.capacity..capacity);
        self.capacity = capacity;
    }

    /// Returns the bytes that the sweep appends for each byte of changes.
    fn sweep_ratio(&self) -> usize {
        if self.pages.len() < SHORT_PAGES.min(self.capacity as usize / 4) { 1 } else { 2 }
    }

    fn round_limit(&self) -> usize {
        (self.capacity as usize * BLOCK / 16).min(ROUND_BYTES_MAX)
    }

    /// Returns the first sealed page from `position` on.
    pub fn page_from(&self, position: u64) -> Option<LogPoint> {
        let index = position.saturating_sub(self.pages.front()?.position);
        self.pages.get(usize::try_from(index).ok()?).copied()
    }

    /// Notes a page with a damaged copy, and returns false if the log no longer needs that page.
    pub fn mark_damaged(&mut self, page: LogPoint) -> bool {
        let is_needed = self.page_from(page.position) == Some(page);
        if is_needed {
            self.damaged = self.damaged.max(Some(page.position));
        }
        is_needed
    }

    pub fn has_damage(&self) -> bool {
        self.damaged.is_some()
    }

    /// Lets the sweep advance without changes, if the tail has to pass a damaged page.
    pub fn hurry_past_damage(&mut self) {
        if self.has_damage() {
            self.debt += self.round_limit() / 2;
        }
    }

    /// Appends a record and returns its length. Returns `None` if the record was omitted.
    fn append(&mut self, encode: impl FnOnce(&mut Vec<u8>), if_full: IfFull) -> Option<usize> {
        let before = self.body.len();
        encode(&mut self.body);
        let length = self.body.len() - before;

        // A record never spans two pages, so that the tail can move to any page.
        if self.body.len() > BODY_BYTES {
            if if_full == IfFull::Omit {
                self.body.truncate(before);
                return None;
            }
            self.seal(before);
        }
        Some(length)
    }

    /// Makes a page of the first `length` bytes of the body.
    fn seal(&mut self, length: usize) {
        assert!(length <= BODY_BYTES, "the records do not fit in one page");

        // Without a free location, the page names a wrong successor. It never reaches the drive, because the
        // cut fails the store first.
        let next_index = self.free.take_next(self.open.index);
        self.has_overflowed |= next_index.is_none();
        let (bytes, next) =
            self.open.seal(self.drive, &self.body[..length], next_index.unwrap_or(0), self.sweep);
        self.body.drain(..length);
        self.unwritten.push((self.open.index, bytes));
        self.pages.push_back(std::mem::replace(&mut self.open, next));
    }

    /// Frees the pages before the tail of a superblock whose copies are both flushed.
    pub fn advance_tail(&mut self, tail: LogPoint) {
        while let Some(page) = self.pages.pop_front_if(|page| page.position < tail.position) {
            self.free.insert(page.index);
        }
        self.damaged = self.damaged.filter(|position| *position >= tail.position);
    }
}

impl Disk {
    /// Returns the number of layers and slots that have changed since they were last logged.
    pub(crate) fn unlogged_changes(&self) -> usize {
        self.table.dirty_count() + self.records.dirty_count()
    }

    /// Returns the size of the open round as a percentage of its intended size. It is 0 only if the round is
    /// empty.
    pub(crate) fn round_percent(&self) -> usize {
        let log = &self.log;
        let bytes = log.unwritten.len() * BLOCK
            + log.body.len()
            + log.debt
            + self.unlogged_changes() * BYTES_PER_CHANGE;
        (bytes * 100).div_ceil(log.round_limit())
    }

    /// Returns true if the journal or the round is halfway to the point at which changes must wait.
    pub(crate) fn is_checkpoint_overdue(&self) -> bool {
        self.journal.used() * 2 > self.journal.capacity() || self.round_percent() >= 100
    }

    /// Returns true if changes must wait for a checkpoint, so that the journal and the log do not overflow.
    pub(crate) fn awaits_checkpoint(&self) -> bool {
        !self.journal.has_room() || self.is_round_full()
    }

    /// Returns true if the open round has reached twice its intended size, at which no more changes may join
    /// it.
    pub(crate) fn is_round_full(&self) -> bool {
        self.round_percent() >= 200
    }

    fn log_slot(&mut self, slot: SlotIndex, if_full: IfFull) -> Option<usize> {
        let image = self.records.stored(slot);
        self.log.append(|out| LogRecord::encode_slot(slot.0, &image, out), if_full)
    }

    fn log_layer(&mut self, layer: LayerId, if_full: IfFull) -> Option<usize> {
        let entry @ TableEntry { extent, generation, version, states, digest, .. } = self.table.get(layer);

        // A reserved layer is logged as free. Its journal entry is not applied yet, so a replay creates it
        // again.
        let record = if entry.allocation == Allocation::Owned {
            Some(LayerRecord {
                slot: self.records.replica(entry.replica).slot.0,
                extent,
                generation,
                version,
                states,
                digest,
                row: self.rows.new_row(layer),
                packing: layer.is_packed().then(|| self.table.packing(layer).into()),
                loose: self.table.loose(&entry).map(|(loose, _)| loose).collect(),
            })
        } else {
            None
        };
        self.log.append(|out| LogRecord::Layer(layer.0, record).encode(out), if_full)
    }

    /// Appends a bounded number of changes, and their portion of the sweep.
    pub(crate) fn log_step(&mut self) -> Logged {
        for _ in 0..CHANGES_PER_STEP {
            let length = if let Some(slot) = self.records.take_dirty() {
                self.log_slot(slot, IfFull::StartPage)
            } else if let Some(layer) = self.table.take_dirty() {
                // While space is short, the packer takes changed layers at once. Every one passes here soon,
                // which keeps this test out of the guests' writes.
                if self.is_short_of_space {
                    self.expedite(layer);
                }
                self.log_layer(layer, IfFull::StartPage)
            } else {
                break;
            };
            self.log.debt += self.log.sweep_ratio() * length.unwrap_or(0);
        }

        self.sweep(SweepUntil::DebtPaid);
        if self.log.debt == 0 && self.unlogged_changes() == 0 { Logged::Fully } else { Logged::Partly }
    }

    /// Appends a bounded number of current records, so that the tail can pass their older ones.
    fn sweep(&mut self, until: SweepUntil) {
        let for_debt = until == SweepUntil::DebtPaid;
        let if_full = if for_debt { IfFull::StartPage } else { IfFull::Omit };
        let start = self.log.sweep;
        for _ in 0..SWEPT_PER_STEP {
            // A whole lap has recorded everything, so the remaining debt would only repeat it.
            if self.log.sweep.wrapping_sub(start) >= SWEEP_LAP || (for_debt && self.log.debt == 0) {
                self.log.debt = 0;
                return;
            }

            // A lap visits the slots and then the layers. Unused numbers are skipped at no cost.
            let at = self.log.sweep % SWEEP_LAP;
            let number = (at & 0xffff_ffff) as u32;
            let (next, length) = if at < SWEEP_LAYERS {
                match self.records.next_stored(SlotIndex(number)) {
                    Some(slot) => (u64::from(slot.0) + 1, self.log_slot(slot, if_full)),
                    None => (SWEEP_LAYERS, Some(0)),
                }
            } else {
                match self.table.next(LayerId(number), Filter::Any) {
                    Some(layer) => (SWEEP_LAYERS + u64::from(layer.0) + 1, self.log_layer(layer, if_full)),
                    None => (SWEEP_LAP, Some(0)),
                }
            };

            // If the record did not fit, the position stays. Otherwise this lap would lack the record.
            let Some(length) = length else {
                return;
            };
            self.log.debt = self.log.debt.saturating_sub(length);
            self.log.sweep = self.log.sweep.wrapping_add(next - at);
        }
    }

    /// Ends the round after [`Disk::log_step`] has returned [`Logged::Fully`]. Enters the log's bounds into
    /// the next superblock, and returns the pages to write before it.
    pub(crate) fn cut_log(&mut self, next: &mut Superblock) -> Vec<(u32, Payload)> {
        assert_eq!(self.unlogged_changes(), 0, "a change would be in neither the log nor the journal");

        // A page is written only once, so the sweep may as well fill the rest of the last one.
        if !self.log.body.is_empty() || self.log.has_damage() {
            self.sweep(SweepUntil::PageFull);
            self.log.seal(self.log.body.len());
        }

        // The new tail is the newest page that began at least one lap ago, because every layer and slot has a
        // record from there on. Without such a page, the tail stays.
        let log = &mut self.log;
        let lap = if Bug::LogTailEarly.fires() { 0 } else { SWEEP_LAP };
        let covering = log.pages.partition_point(|page| log.open.sweep.wrapping_sub(page.sweep) >= lap);
        if covering > 0 {
            next.log_tail = log.pages[covering - 1];
        }

        // This round began at the previous end. The rows of checksums from earlier rounds are in the checksum
        // pages by now, so a mount ignores them in the log.
        next.rows_from = next.log_end.position;
        next.log_end = log.open;
        std::mem::take(&mut log.unwritten)
    }
}
