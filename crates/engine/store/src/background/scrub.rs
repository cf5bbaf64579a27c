//! The scrub, which periodically reads all stored data to find corruption before a guest does. The read path
//! verifies the checksums and reports the bad blocks; this module only chooses what to read, and when.
//!
//! A *pass* reads all *layers* (each up to 64 KiB of a replica) in the order of their numbers, in *slices* of
//! 16 and with one slice in flight. On a busy drive it falls behind and does not catch up. Its position is
//! saved whenever the superblock is written for another reason.
//!
//! An administrator can request a *fast* pass. It starts from the first layer, and pauses after each slice
//! for as long as the slice took, so it slows down when the guests keep the drive busy.
//!
//! The scrub also checks both copies of the metadata: the *checksum pages* with the checksums of the data,
//! and the *table log* with its locations. Damage to one copy is thus repaired before the other is needed.

use crate::background::bad_blocks::BadBlockReporter;
use crate::context::{Context, Job, Phase};
use crate::event::{IoOp, IoResult, MetadataKind, Notice};
use crate::format::checksums::ROWS_PER_PAGE;
use crate::format::log::LogPoint;
use crate::ids::LayerId;
use crate::read::{Purpose, ReadJob, Reader, ResolvedBlock};
use crate::table::Allocation;
use crate::table::rows::{Copies, page_of};
use proto::control::drive_health::RequestedScrub;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::BlockState;
use proto::{JobId, Span, Time};

/// Layers per slice (1 MiB).
const SLICE_EXTENTS: u32 = 16;
/// The fewest slices in a pass. A nearly empty drive thus adapts its pace soon after it has received data.
const SLICES_MIN: u64 = 8;
/// The shortest time from one slice of a fast pass to the next, which limits the pass to 500 MiB/s.
const FAST_INTERVAL: Span = Span::millis(2);
/// How long a fast pass pauses while too many blocks wait for their repair.
const BACKLOG_PAUSE: Span = Span::millis(100);

/// The schedule and position of the scrub.
#[derive(Default)]
pub(crate) struct Scrubber {
    /// The time for one pass, or `None` if the scrub is disabled.
    period: Option<Span>,
    /// The number of the layer from which the next slice is taken, or that of [`LayerId::NONE`] after the
    /// last one.
    position: u32,
    /// The number of slices for which the pass continues even without layers, to cover the table log.
    slices_left: u64,
    next_slice_at: Time,
    slice_began_at: Time,
    /// The number of unfinished reads of the current slice: one for its data, and one for each copy of a log
    /// page.
    in_flight: u8,
    /// True if the pass ends with the current slice.
    is_last_slice: bool,
    requested: Option<RequestedScrub>,
    /// The position of the next page of the table log.
    next_log_page: u64,
    bytes_read: u64,
}

/// Returns the slices that a pass needs even without any layer. Each slice checks one page of the table log.
fn log_slices(cx: &Context) -> u64 {
    let superblock = &cx.disk().superblock;
    (superblock.log_end.position - superblock.log_tail.position).max(SLICES_MIN)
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

    pub fn requested(&self) -> Option<RequestedScrub> {
        self.requested
    }

    pub fn is_fast(&self) -> bool {
        self.requested.is_some_and(|requested| !requested.has_ended)
    }

    /// Starts a fast pass for `job`. Without a job, the current pass continues at the usual pace.
    pub fn set_job(&mut self, cx: &Context, job: Option<JobId>) {
        if cx.phase != Phase::Running || job == self.requested.map(|requested| requested.job) {
            return;
        }
        self.requested = job.map(|job| RequestedScrub { job, bad_blocks: 0, has_ended: false });
        if job.is_some() {
            self.position = 0;
            self.is_last_slice = false;
        }
        self.schedule_next_slice(cx);
    }

    fn schedule_next_slice(&mut self, cx: &Context) {
        if self.is_fast() {
            self.next_slice_at = cx.now + FAST_INTERVAL;
            return;
        }
        let census = cx.disk().table.census();
        let slices = census.layers().div_ceil(SLICE_EXTENTS.into()).max(log_slices(cx));
        self.next_slice_at = cx.now + Span(self.period.map_or(0, |period| period.0 / slices));
    }

    pub fn deadline(&self) -> Time {
        let is_enabled = self.period.is_some() || self.is_fast();
        if is_enabled && self.in_flight == 0 { self.next_slice_at } else { Time::NEVER }
    }

    /// Starts reading the next slice and metadata page if they are due. Returns true for the last slice of a
    /// pass.
    pub fn advance(
        &mut self,
        cx: &mut Context,
        reader: &mut Reader,
        reporter: &mut BadBlockReporter,
    ) -> bool {
        if cx.phase != Phase::Running {
            return false;
        }

        self.end_pass_if_read(cx, reporter);
        if cx.now < self.deadline() {
            return false;
        }
        if self.is_fast() && reporter.is_backlogged(cx) {
            self.next_slice_at = cx.now + BACKLOG_PAUSE;
            return false;
        }

        if self.position == 0 {
            reporter.untracked.on_pass_begun();
        }
        self.slice_began_at = cx.now;
        self.schedule_next_slice(cx);
        let slice = self.next_slice(cx);
        self.read_log_page(cx);
        self.read_slice(cx, reader, reporter, slice);

        // `next_slice` has moved the position back to 0 if this slice is the last.
        let is_last_slice = self.position == 0;
        self.is_last_slice = is_last_slice;
        self.end_pass_if_read(cx, reporter);
        is_last_slice
    }

    /// Starts reading the data of these layers, if they have any.
    fn read_slice(
        &mut self,
        cx: &mut Context,
        reader: &mut Reader,
        reporter: &mut BadBlockReporter,
        slice: Vec<LayerId>,
    ) {
        let disk = cx.disk();
        let mut blocks = Vec::new();
        for layer in slice {
            let entry = disk.table.get(layer);
            let is_in_use = entry.allocation == Allocation::Owned && disk.records.is_live(entry.replica);
            if is_in_use {
                let resolve = |block| disk.lookup_in(layer, block).unwrap_or(ResolvedBlock::ABSENT);
                blocks.extend((0..BLOCKS_PER_EXTENT).map(resolve));
            }
        }

        let count =
            blocks.iter().filter(|block| matches!(block.state, BlockState::Data | BlockState::Bad)).count();
        if count == 0 {
            return;
        }

        self.bytes_read += (count * BLOCK) as u64;
        self.in_flight += 1;
        if let Some(job) = reader.start(cx, reporter, ReadJob::new(Purpose::Scrub, 0, blocks)) {
            self.on_slice_read(cx, &job);
        }
    }

    /// Ends the pass if all reads of its last slice have completed.
    fn end_pass_if_read(&mut self, cx: &mut Context, reporter: &mut BadBlockReporter) {
        if !self.is_last_slice || self.in_flight > 0 {
            return;
        }
        self.is_last_slice = false;
        cx.counts.scrub_passes += 1;
        reporter.untracked.on_pass_ended();
        if let Some(requested) = &mut self.requested {
            requested.has_ended = true;
            self.schedule_next_slice(cx);
        }
    }

    /// Counts the bad blocks of a slice. The reader has already reported them.
    pub fn on_slice_read(&mut self, cx: &mut Context, job: &ReadJob) {
        // A placeholder was already bad on the source of a resync, so this drive is not at fault.
        let is_finding = |block: &&ResolvedBlock| block.state == BlockState::Bad && !block.is_placeholder();
        let bad_blocks = job.blocks().iter().filter(is_finding).count() as u64;
        cx.counts.scrub_findings += bad_blocks;
        if let Some(requested) = &mut self.requested
            && !requested.has_ended
        {
            requested.bad_blocks += bad_blocks;
        }
        self.on_read(cx.now);
    }

    fn on_read(&mut self, now: Time) {
        self.in_flight -= 1;
        if self.is_fast() {
            self.next_slice_at = self.next_slice_at.max(now + now.since(self.slice_began_at));
        }
    }

    /// Returns the next layers and advances the position. It also starts the check of their checksum pages.
    fn next_slice(&mut self, cx: &mut Context) -> Vec<LayerId> {
        let first = self.position;
        if first == 0 {
            self.slices_left = log_slices(cx);
        }
        self.slices_left = self.slices_left.saturating_sub(1);

        let table = &cx.disk().table;
        let slice = Vec::from_iter(table.layers(LayerId(first)).take(SLICE_EXTENTS as usize));
        let next =
            slice.last().map(|last| last.successor()).filter(|next| table.layers(*next).next().is_some());
        self.position = match next {
            Some(next) => next.0,
            None if self.slices_left > 0 => LayerId::NONE.0,
            None => 0,
        };

        // The previous slice has checked the page in which it ended.
        let pages = slice.iter().filter(|layer| layer.has_home()).map(|layer| page_of(*layer));
        for page in pages.filter(|page| page * ROWS_PER_PAGE >= first) {
            cx.load_checksums(page, Copies::Both);
        }
        slice
    }

    /// Starts reading both copies of the next page of the table log that a checkpoint has written.
    fn read_log_page(&mut self, cx: &mut Context) {
        let disk = cx.disk();
        let committed = |position| {
            disk.log.page_from(position).filter(|page| page.position < disk.superblock.log_end.position)
        };
        let Some(page) = committed(self.next_log_page).or_else(|| committed(0)) else { return };
        self.next_log_page = page.position + 1;
        for copy in 0..2 {
            self.in_flight += 1;
            cx.submit(
                Job::ScrubLog(page),
                IoOp::Read { offset: cx.disk().layout.log_page(page.index, copy).0, blocks: 1 },
            );
        }
    }

    /// Checks one copy of a page of the table log.
    pub fn on_log_read(&mut self, cx: &mut Context, page: LogPoint, result: &IoResult) {
        self.on_read(cx.now);
        let is_intact =
            matches!(result, IoResult::Read(bytes) if page.open(cx.drive(), bytes.bytes()).is_some());
        if !is_intact && cx.disk_mut().log.mark_damaged(page) {
            cx.notice(Notice::BadPage { kind: MetadataKind::Log, page: page.position });
        }
    }
}
