//! The state machine of one drive.
//!
//! [`Store`] owns the parts and routes each event to them. Handlers mostly just record what happened.
//! Afterwards [`Store::advance`] lets every part start whatever work has become possible, always in the same
//! order. Operations that span several parts, such as admitting and applying a write, are methods of `Store`
//! in [`crate::write`] and [`crate::replica`].

use crate::background::bad_blocks::BadBlockReporter;
use crate::background::discard::Discarder;
use crate::background::gc::{GarbageCollector, MergeDeps};
use crate::background::scrub::Scrubber;
use crate::background::watchdog::Watchdog;
use crate::checkpoint::Checkpointer;
use crate::context::{Context, Job, Phase};
use crate::event::{Effect, Event, Failure, IoId, IoOp, IoResult};
use crate::format::page::TABLE_PER_PAGE;
use crate::read::{Purpose, ReadJob, Reader};
use crate::recovery::{MountParams, OnLoss, Progress, Recovery};
use crate::replica::admin::{self, Tombstones};
use crate::replica::retention;
use crate::space::allocator::Allocator;
use crate::space::reclaim::Reclaimer;
use crate::state::Disk;
use crate::write::watermarks::WatermarkWriter;
use proto::Time;
use proto::message::Reply;

/// The extent store of one drive. See the [crate documentation](crate) for how to drive it.
pub struct Store {
    pub(crate) cx: Context,
    /// The mount in progress.
    recovery: Option<Box<Recovery>>,
    on_loss: OnLoss,
    /// True once metad has confirmed this mount, or an earlier mount in the same boot.
    pub(crate) trusted: bool,
    /// The bytes of data that have been written to replicas since the mount, each counted once.
    pub(crate) data_bytes: u64,
    pub(crate) watermarks: WatermarkWriter,
    pub(crate) allocator: Allocator,
    pub(crate) reclaimer: Reclaimer,
    pub(crate) tombstones: Tombstones,
    pub(crate) reader: Reader,
    pub(crate) checkpointer: Checkpointer,
    pub(crate) collector: GarbageCollector,
    pub(crate) scrubber: Scrubber,
    discarder: Discarder,
    watchdog: Watchdog,
    pub(crate) reporter: BadBlockReporter,
}

impl Store {
    /// Starts mounting a drive. The store emits I/O effects and finally [`Effect::Mounted`] or
    /// [`Effect::Failed`].
    pub fn new(params: MountParams) -> Store {
        Store::mount(params, OnLoss::Fail)
    }

    /// Starts mounting a possibly damaged drive, skipping any metadata that is lost.
    ///
    /// The caller must report the store's writes as successful without performing them. Once mounted, the
    /// store does no background work, and the remaining data can be located with [`Store::bytes_at`].
    pub fn salvage(params: MountParams) -> Store {
        Store::mount(params, OnLoss::Skip)
    }

    fn mount(params: MountParams, on_loss: OnLoss) -> Store {
        let mut cx = Context::new(params.now, params.cluster);
        cx.durability.set_volatile_cache(params.volatile_cache);
        Store {
            recovery: Some(Box::new(Recovery::start(&mut cx, params, on_loss))),
            cx,
            on_loss,
            trusted: false,
            data_bytes: 0,
            watermarks: WatermarkWriter::default(),
            allocator: Allocator::new(),
            reclaimer: Reclaimer::default(),
            tombstones: Tombstones::default(),
            reader: Reader::default(),
            checkpointer: Checkpointer::default(),
            collector: GarbageCollector::default(),
            scrubber: Scrubber::default(),
            discarder: Discarder::default(),
            watchdog: Watchdog::default(),
            reporter: BadBlockReporter::default(),
        }
    }

    /// Processes one event.
    ///
    /// # Panics
    ///
    /// Panics if effects of an earlier event have not been polled, or if the event completes an I/O that is
    /// not in flight.
    pub fn handle(&mut self, now: Time, event: Event) {
        assert!(!self.cx.has_effects(), "all effects must be polled before the next event");
        self.cx.now = self.cx.now.max(now);
        match event {
            Event::Io { io, result } => self.on_io(io, result),
            Event::Request { source, frame } => self.on_request(source, frame),
            Event::ResyncFetch(fetched) => self.on_fetch(fetched),
            Event::SourceClosed { source } => self.on_source_closed(source),
            Event::Confirmed => self.on_confirmed(),
            Event::Fail(failure) => self.cx.fail(failure),
            Event::Delete { replicas, index } => self.on_delete(replicas, index),
            Event::IterationEnd | Event::Wake => self.cx.intake.request_seal(),
            Event::Retention(list) => retention::apply(&mut self.cx, &mut self.collector, &list),
            Event::FullThreshold { percent } => self.allocator.set_full_percent(percent),
            Event::Device(settings) => {
                self.watchdog.set_timeout(settings.io_timeout);
                self.discarder.set_policy(settings.discard);
                self.cx.durability.configure(settings);
            }
            Event::CacheEnabled => {
                self.cx.durability.set_volatile_cache(true);
                // The latest writes may have been acknowledged as durable although they went to the cache.
                self.cx.flusher.request();
            }
            Event::Scrub { period } => self.scrubber.set_period(&self.cx, period),
            Event::Close => self.on_close(),
        }
        self.advance();
        self.watchdog.advance(&mut self.cx);
    }

    /// Returns the next effect, or `None` if there are no more. Effects must be carried out in this order.
    pub fn poll(&mut self) -> Option<Effect> {
        self.cx.poll()
    }

    /// Returns the time at which the store needs an [`Event::Wake`], or `Time::NEVER` if it needs none.
    pub fn next_wake(&self) -> Time {
        let cx = &self.cx;
        if !cx.phase.is_mounted() {
            return self.watchdog.deadline(cx);
        }
        let mut next = Time::NEVER;
        if self.can_seal() {
            let unthrottled = cx.intake.throttle.next_batch_at();
            if !cx.intake.has_queued() {
                next = self.watermarks.deadline().max(unthrottled);
            } else if unthrottled <= cx.now {
                return cx.now;
            } else {
                next = unthrottled;
            }
        }
        if cx.phase == Phase::Running {
            next = next
                .min(self.collector.deadline())
                .min(self.scrubber.deadline())
                .min(self.reporter.deadline());
        }
        next = next.min(self.discarder.deadline(cx)).min(self.watchdog.deadline(cx));
        next.min(cx.flusher.deadline()).min(self.checkpointer.deadline(cx)).min(self.allocator.deadline())
    }

    /// Starts all work that can proceed without another event.
    fn advance(&mut self) {
        if !self.cx.phase.is_mounted() || self.on_loss == OnLoss::Skip {
            return;
        }
        self.admit_unblocked();
        let Store { cx, allocator, reader, reporter, .. } = self;
        self.collector.advance(cx, &mut MergeDeps { allocator, reader, reporter });
        allocator.retry_waiting(cx, self.collector.is_freeing());
        self.scrubber.advance(cx, reader, reporter);
        reporter.advance(cx);
        self.discarder.advance(cx, allocator);
        if cx.intake.take_seal_request() {
            self.seal_batches();
        }
        self.cx.complete_durable_requests();
        self.cx.start_flush_if_due();
        self.write_index_chunk();
        self.checkpointer.advance(&mut self.cx, self.scrubber.position());
        self.cx.start_flush_if_due();
        if self.cx.phase == Phase::Running && self.cx.disk().superblock.needs_confirmation_write() {
            self.cx.write_superblock(self.scrubber.position(), |_| ());
        }
        if self.cx.phase == Phase::Running
            && self.is_cache_unrecorded()
            && !self.cx.disk().superblock.is_writing()
        {
            self.cx.write_superblock(self.scrubber.position(), |superblock| superblock.write_through = false);
        }
        self.advance_close();
    }

    /// Returns true if a cache was enabled during this mount, and the superblock does not show it yet. The setting
    /// may not survive a power loss, so the next mount depends on the superblock to put the branches in doubt.
    fn is_cache_unrecorded(&self) -> bool {
        self.cx.durability.has_volatile_cache() && self.cx.disk().superblock.current().write_through
    }

    fn on_io(&mut self, io: IoId, result: IoResult) {
        let cx = &mut self.cx;
        let Some((job, offset)) = cx.complete(io, &result) else { return };
        let stamp = cx.stamp();
        match (job, result) {
            (Job::Read { job, segment }, result) => {
                if let Some(job) = self.reader.on_io(cx, &mut self.reporter, job, segment, offset, result) {
                    self.finish_read(&job);
                }
            }
            (Job::Mount, result) => self.on_mount_io(offset, result),
            (Job::Load(run), result) => {
                self.checkpointer.loader_mut().on_io(cx, &mut self.reporter, run, offset, result);
            }
            (Job::ScrubPage { zone, page, sequence }, result) => {
                Scrubber::on_page_read(cx, zone, page, sequence, &result);
            }
            (Job::Discard(extents), result) => self.discarder.on_io(cx, extents, &result),
            // The jobs above handle media errors themselves. A failed write or flush stops the drive.
            (_, IoResult::Failed(errno)) => cx.fail(Failure::from_io(offset, errno)),
            (Job::Batch(seq), _) => self.on_batch_written(seq),
            (Job::LargeWrite(key), _) => cx.on_large_written(key),
            (Job::Writeback(blocks), _) => self.checkpointer.on_blocks_written(cx, &blocks),
            (Job::Page(zone, page), _) => self.checkpointer.on_page_written(cx, zone, page),
            (Job::IndexChunk(number), _) => {
                cx.disk_mut().index.on_written(number, stamp);
                cx.flusher.request_if(cx.disk().journal.index_lags());
            }
            (Job::Superblock, _) => {
                cx.disk_mut().superblock.on_written(stamp);
                let urgent = cx.is_under_pressure() || cx.phase.is_closing() || self.is_cache_unrecorded();
                self.cx.flusher.request_if(urgent);
            }
            (Job::Flush, _) => self.on_flushed(),
        }
    }

    /// Passes the result of a finished read to the session or part that started it.
    pub(crate) fn finish_read(&mut self, job: &ReadJob) {
        match job.purpose() {
            Purpose::Read { to, resync } => self.cx.reply(*to, job.read_reply(*resync)),
            Purpose::Verify { to, first_extent } => {
                let branch = self.cx.disk().records.branch(to.branch);
                let has_parent = branch.is_some_and(|branch| branch.record.parent.is_some());
                self.cx.reply(*to, job.verify_reply(*first_extent, has_parent));
            }
            Purpose::Merge(_) => self.collector.on_merge_read(&mut self.cx, job),
            Purpose::Scrub => self.scrubber.on_slice_read(),
        }
    }

    fn on_mount_io(&mut self, offset: Option<u64>, result: IoResult) {
        let mut recovery = self.recovery.take().expect("a mount is in progress");
        match recovery.on_io(&mut self.cx, offset, result) {
            Ok(Progress::Pending) => self.recovery = Some(recovery),
            Ok(Progress::Done) => self.on_mounted(&recovery),
            Err(failure) => self.cx.fail(failure),
        }
    }

    /// Starts serving, and rediscovers the background work, none of which is stored on the drive.
    fn on_mounted(&mut self, recovery: &Recovery) {
        let cx = &mut self.cx;
        recovery.finish(cx);
        self.trusted = cx.disk().superblock.current().trusted;
        self.reclaimer.scan_table(cx.disk());
        let ever_used = cx.disk().table_pages.end() as usize * TABLE_PER_PAGE;
        cx.disk_mut().table.assume_undiscarded(ever_used);
        for replica in cx.disk().records.replicas().map(|(index, _)| index).collect::<Vec<_>>() {
            self.collector.schedule_if_listed(cx, replica);
        }
        self.scrubber.resume_at(cx.disk().superblock.current().scrub_position);
        self.reporter.add_replayed(cx);
    }

    fn on_confirmed(&mut self) {
        if self.cx.phase == Phase::Running && !std::mem::replace(&mut self.trusted, true) {
            self.cx.disk_mut().superblock.confirm();
        }
    }

    /// Completes everything that was waiting for the flush in flight.
    fn on_flushed(&mut self) {
        let cx = &mut self.cx;
        let flush = cx.flusher.complete();
        cx.durability.on_flushed(cx.now.since(flush.submitted_at));
        cx.intake.clear_stall();
        cx.broadcast(Reply::FlushDone { drive: cx.drive(), flush: flush.number });
        for to in flush.requests {
            cx.reply(to, Reply::Flushed);
        }
        cx.on_superblock_flushed(flush.mark);
        let disk = cx.disk.as_mut().expect("the drive is mounted");
        disk.on_flushed(flush.mark, flush.upto);
        cx.flusher.commit_blocks(disk, |extent| self.reclaimer.add(extent));
        self.watermarks.on_flushed(disk);
        let flushed = disk.journal.flushed();
        while let Some(response) = cx.flusher.pop_deferred(flushed) {
            admin::respond(cx, response);
        }
        self.reclaimer.run(cx, &self.allocator, self.checkpointer.guests_paused(cx.now));
    }

    fn write_index_chunk(&mut self) {
        if self.cx.phase != Phase::Running {
            return;
        }
        let disk = self.cx.disk_mut();
        let flushed = disk.journal.flushed();
        if let Some((number, bytes)) = disk.index.start_write(flushed, disk.superblock.current().tail_chunk) {
            let offset = disk.layout.chunk(number);
            self.cx.submit(Job::IndexChunk(number), IoOp::Write { offset, pieces: vec![bytes], fua: false });
        }
    }

    fn on_close(&mut self) {
        match self.cx.phase {
            Phase::Running => self.cx.phase = Phase::Draining,
            Phase::Mounting => self.finish_close(),
            _ => {}
        }
    }

    /// Advances a clean shutdown: journals the queued entries, flushes, marks the superblock clean, and
    /// flushes again.
    fn advance_close(&mut self) {
        if !self.cx.phase.is_closing() {
            return;
        }
        if self.cx.intake.has_queued() && self.can_seal() {
            self.seal_batches();
        }
        let cx = &mut self.cx;
        let Disk { journal, superblock, .. } = cx.disk();
        if !cx.intake.is_empty() || cx.has_io_in_flight() || superblock.is_writing() {
            return;
        }
        if cx.phase == Phase::MarkingClean {
            if superblock.current().clean {
                self.finish_close();
            }
        } else if journal.flushed() < journal.applied() || cx.stamp() > cx.flusher.durable_mark() {
            cx.flusher.request();
            cx.start_flush_if_due();
        } else {
            cx.phase = Phase::MarkingClean;
            cx.write_superblock(self.scrubber.position(), |superblock| superblock.clean = true);
        }
    }

    fn finish_close(&mut self) {
        self.cx.phase = Phase::Closed;
        self.cx.emit(Effect::Closed);
    }
}
