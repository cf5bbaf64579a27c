//! The state machine of one drive, which routes each event to the part that handles it.
//!
//! Handlers mostly just record what happened. Afterwards [`Store::advance`] lets every part start whatever
//! work has become possible, always in the same order. Guest I/O only starts journal writes and flushes, once
//! for the whole iteration of the event loop, and leaves the background parts to a timer.
//!
//! Operations that span several parts, such as admitting and applying a write, are methods of `Store` in
//! [`crate::write`] and [`crate::replica`]. To *seal* a *batch* is to submit the queued operations as one
//! journal write. The queue *stalls* when the journal, the free pages or the memory for scattered blocks run
//! out. *metad* is the cluster's metadata service.

use crate::background::bad_blocks::BadBlockReporter;
use crate::background::cleaner::{Awaits, Cleaner};
use crate::background::damage::DamageSurvey;
use crate::background::discard::Discarder;
use crate::background::gc::{Deps, GarbageCollector};
use crate::background::packer::Packer;
use crate::background::rewrite::Rewriter;
use crate::background::scrub::Scrubber;
use crate::background::timer::BackgroundTimer;
use crate::background::watchdog::Watchdog;
use crate::checkpoint::Checkpointer;
use crate::context::{Context, Job, Phase};
use crate::event::{Effect, Event, Failure, IoId, IoResult, MetadataKind, Notice};
use crate::read::{MEDIA_ERRORS, Purpose, ReadJob, Reader};
use crate::recovery::{MountParams, OnLoss, Progress, Recovery};
use crate::replica::admin::{self, Tombstones};
use crate::replica::deletion::Deleter;
use crate::replica::describe::Describer;
use crate::replica::report::FenceReports;
use crate::replica::retention;
use crate::replica::waiting::{Postponed, WaitingRoom};
use crate::space::allocator::Allocator;
use crate::space::limits::Memory;
use crate::space::reclaim::Reclaimer;
use crate::state::Disk;
use crate::table::rows::Loaded;
use crate::write::service_time::ServiceTimes;
use crate::write::watermarks::WatermarkWriter;
use proto::Payload;
use proto::Time;
use proto::message::{Reply, Request};

/// The extent store of one drive. See the [crate documentation](crate) for how to drive it.
pub struct Store {
    pub(crate) cx: Context,
    /// The mount in progress.
    recovery: Option<Box<Recovery>>,
    on_loss: OnLoss,
    /// True if [`Store::advance`] has not run since the last event.
    is_advance_owed: bool,
    background_timer: BackgroundTimer,
    /// True once metad has confirmed this mount, or an earlier mount in the same boot.
    pub(crate) trusted: bool,
    /// The bytes of data that have been written to replicas since the mount, each counted once.
    pub(crate) data_bytes: u64,
    pub(crate) mount_read_bytes: u64,
    memory: Memory,
    /// Journals the versions up to which all replicas have acknowledged and flushed a volume's writes.
    pub(crate) watermarks: WatermarkWriter,
    /// Promises free space to sessions.
    pub(crate) allocator: Allocator,
    /// Frees the entries that discards have left without a purpose.
    pub(crate) reclaimer: Reclaimer,
    /// Keeps a delayed request from creating a deleted replica again.
    pub(crate) tombstones: Tombstones,
    /// Erases replicas on metad's orders.
    pub(crate) deleter: Deleter,
    pub(crate) reader: Reader,
    /// Stores the table on the drive, which frees the journal and the replaced pages.
    pub(crate) checkpointer: Checkpointer,
    /// Holds the requests that wait for checksums or for space.
    pub(crate) waiting: WaitingRoom,
    /// Lists and hashes the contents of replicas, for comparisons and backups.
    pub(crate) describer: Describer,
    /// Tells a new session about the recent writes of its predecessors.
    pub(crate) fence_reports: FenceReports,
    /// Copies the scattered blocks of small writes together.
    pub(crate) cleaner: Cleaner,
    /// Chooses the unchanged data to compress.
    pub(crate) packer: Packer,
    /// Compresses and copies data for the packer and the cleaner.
    pub(crate) rewriter: Rewriter,
    /// Frees the data of deleted snapshots.
    pub(crate) collector: GarbageCollector,
    /// Reads all data periodically to find corruption.
    pub(crate) scrubber: Scrubber,
    /// Sends TRIM for freed extents.
    discarder: Discarder,
    /// Fails the drive if an I/O hangs.
    watchdog: Watchdog,
    pub(crate) service_times: ServiceTimes,
    /// Reports corrupt blocks to the sessions, which repair them.
    pub(crate) reporter: BadBlockReporter,
    /// Answers metad's questions about lost blocks.
    pub(crate) survey: DamageSurvey,
}

impl Store {
    /// Starts mounting a drive. The store emits I/O effects and finally [`Effect::Mounted`] or
    /// [`Effect::Failed`].
    pub fn new(params: MountParams) -> Store {
        Store::mount(params, OnLoss::Fail)
    }

    /// Starts mounting a possibly damaged drive, skipping any metadata that is lost.
    ///
    /// The store writes nothing and needs no [`Event::Wake`]. Once mounted, it
    /// does no background work, and the remaining data can be located with [`Store::read_block`].
    pub fn salvage(params: MountParams) -> Store {
        Store::mount(params, OnLoss::Skip)
    }

    /// Starts mounting a drive that may have lost flushed metadata. Any other drive is mounted as by [`Store::new`].
    ///
    /// The store goes back to the newest state that the drive has without a gap, and then emits [`Effect::Paused`].
    pub fn for_rescue(params: MountParams) -> Store {
        Store::mount(params, OnLoss::FallBack)
    }

    /// Returns true between [`Effect::Paused`] and [`Event::AcceptDamage`].
    pub fn is_paused(&self) -> bool {
        self.cx.phase == Phase::Mounting
            && self.recovery.as_ref().is_some_and(|recovery| recovery.is_paused())
    }

    /// Forgets what a failed attempt of the mount has replayed.
    pub(crate) fn forget_replay(&mut self) {
        self.cx.disk = None;
        self.reclaimer = Reclaimer::default();
        self.collector = GarbageCollector::default();
    }

    fn mount(params: MountParams, on_loss: OnLoss) -> Store {
        let mut cx = Context::new(params.now, params.cluster);
        cx.durability.set_volatile_cache(params.volatile_cache);
        Store {
            background_timer: BackgroundTimer::new(cx.now),
            packer: Packer::new(cx.now),
            recovery: Some(Box::new(Recovery::start(&mut cx, params, on_loss))),
            cx,
            on_loss,
            is_advance_owed: false,
            trusted: false,
            data_bytes: 0,
            mount_read_bytes: 0,
            memory: Memory::default(),
            waiting: WaitingRoom::default(),
            describer: Describer::default(),
            fence_reports: FenceReports::default(),
            cleaner: Cleaner::default(),
            rewriter: Rewriter::default(),
            watermarks: WatermarkWriter::default(),
            allocator: Allocator::new(),
            reclaimer: Reclaimer::default(),
            tombstones: Tombstones::default(),
            deleter: Deleter::default(),
            reader: Reader::default(),
            checkpointer: Checkpointer::default(),
            collector: GarbageCollector::default(),
            scrubber: Scrubber::default(),
            discarder: Discarder::default(),
            watchdog: Watchdog::default(),
            service_times: ServiceTimes::default(),
            reporter: BadBlockReporter::default(),
            survey: DamageSurvey::default(),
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
        self.is_advance_owed = self.cx.phase == Phase::Running && self.comes_in_bursts(&event);
        let ends_iteration = matches!(event, Event::IterationEnd);
        self.route(event);

        // A burst of events needs only one pass over the parts. The end of the iteration or the next wake
        // makes up for it.
        self.is_advance_owed &= self.cx.phase == Phase::Running;
        if self.is_advance_owed {
            self.admit_unblocked();
            return;
        }

        if ends_iteration && !self.awaits_background() && self.background_timer.postpone(self.cx.now) {
            self.advance_guest_io();
        } else {
            self.advance();
        }
        self.watchdog.advance(&mut self.cx);
    }

    /// Passes an event to the part that handles it.
    fn route(&mut self, event: Event) {
        match event {
            Event::Io { io, result } => self.on_io(io, result),
            Event::Request { source, frame } => self.on_request(source, frame),
            Event::ResyncFetch(fetched) => self.on_new_fetch(fetched),
            Event::ReadBack { token, replica, from } => self.on_read_back(token, replica, from),
            Event::Intact { branch, chunk } => self.reporter.untracked.forget(branch, chunk),
            Event::SourceClosed { source } => self.on_source_closed(source),
            Event::Confirmed => self.on_confirmed(),
            Event::Fail(failure) => self.cx.fail(failure),
            Event::Delete { replicas, index } => self.on_delete(replicas, index),
            Event::IterationEnd | Event::Wake => self.cx.intake.request_seal(),
            Event::Retention(list) => retention::apply(&mut self.cx, &mut self.collector, list),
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
                self.checkpointer.request();
            }
            Event::CpuDelay(delay) => self.service_times.set_cpu_delay(delay),
            Event::MapLimit { bytes } => self.set_memory(Memory { map: bytes, ..self.memory }),
            Event::ChecksumCache { bytes } => self.set_memory(Memory { checksums: bytes, ..self.memory }),
            Event::HistoryLimit { bytes } => self.set_memory(Memory { history: bytes, ..self.memory }),
            Event::SettleTime(span) => self.packer.set_settle_time(span),
            Event::Grow { offset, length } => {
                if let Err(error) = self.checkpointer.grow(&self.cx, offset, length) {
                    self.cx.emit(Effect::Grown(Err(error)));
                }
            }
            Event::Scrub { period } => self.scrubber.set_period(&self.cx, period),
            Event::ScrubJob(job) => self.scrubber.set_job(&self.cx, job),
            Event::Damage(query) => self.survey.on_query(query),
            Event::AcceptDamage => {
                if let Some(recovery) = &mut self.recovery {
                    recovery.resume();
                }
            }
            Event::Close => self.on_close(),
        }
    }

    fn set_memory(&mut self, memory: Memory) {
        self.memory = memory;
        if self.cx.phase.is_mounted() {
            self.cx.disk_mut().set_memory(memory);
        }
    }

    /// Returns true if packing or thinning has work in progress, or has saved space that awaits a checkpoint.
    pub(crate) fn is_packing(&self) -> bool {
        let disk = self.cx.disk();
        disk.uncommitted_savings() > 0 || self.rewriter.jobs() > 0 || !self.packer.is_idle(disk)
    }

    /// Returns true if background work is likely to free space soon.
    pub(crate) fn expects_space(&self) -> bool {
        self.collector.is_freeing() || !self.deleter.is_idle() || self.is_packing()
    }

    /// Returns whether one iteration of the event loop may have hundreds of such events. Those are the steps
    /// of reads and writes, and the configurations that all chunks of a node get when it leaves or returns.
    fn comes_in_bursts(&self, event: &Event) -> bool {
        match event {
            Event::Request { frame, .. } => {
                matches!(
                    frame.request,
                    Request::Write { .. } | Request::Read { .. } | Request::Configure { .. }
                )
            }
            Event::Io { io, .. } => matches!(self.cx.job(*io), Some(Job::Batch(_) | Job::Read { .. })),
            _ => false,
        }
    }

    /// Frees the table and the block map if the store has failed. It then behaves like a store whose mount
    /// has failed.
    pub fn release_if_failed(&mut self) {
        if self.has_failed() {
            self.cx.disk = None;
            self.cx.is_replayed = false;
        }
    }

    /// Returns the next effect, or `None` if there are no more. Effects must be carried out in this order.
    pub fn poll(&mut self) -> Option<Effect> {
        self.cx.poll()
    }

    /// Returns the time at which the store needs an [`Event::Wake`], or `Time::NEVER` if it needs none.
    pub fn next_wake(&self) -> Time {
        let cx = &self.cx;
        if self.is_advance_owed {
            return cx.now;
        }

        let mut next = self.watchdog.deadline(cx);
        if self.serves_reads() {
            next = next.min(self.reader.deadline());
        }
        if self.is_paused() {
            return next.min(self.describer.deadline());
        }
        if cx.phase == Phase::Mounting
            && let Some(recovery) = &self.recovery
        {
            // After the replay, a mount waits only for its checkpoint.
            let mount = if cx.is_replayed { self.checkpointer.deadline(cx) } else { recovery.deadline() };
            return next.min(mount);
        }
        if !cx.phase.is_mounted() {
            return next;
        }

        if self.can_seal() {
            let has_work = cx.intake.has_queued() || cx.is_backlog_due();
            next = next.min(if has_work { cx.now } else { self.watermarks.deadline() });
        }

        // The background timer would add its delay to every read of a fast scrub.
        if cx.phase == Phase::Running && self.scrubber.is_fast() {
            next = next.min(self.scrubber.deadline());
        }

        // A report can begin during guest I/O, which does not set the background timer.
        next.min(self.fence_reports.deadline())
            .min(cx.flusher.deadline())
            .min(self.background_timer.deadline())
    }

    /// Returns the earliest timer of the background parts of a mounted store.
    fn background_deadline(&self) -> Time {
        let cx = &self.cx;
        let mut next = self
            .discarder
            .deadline(cx)
            .min(self.cleaner.deadline(cx))
            .min(self.rewriter.deadline())
            .min(self.waiting.deadline());
        if cx.phase == Phase::Running {
            next = next
                .min(self.collector.deadline())
                .min(self.packer.deadline(cx.disk(), &self.rewriter))
                .min(self.reclaimer.deadline())
                .min(self.deleter.deadline(cx))
                .min(self.scrubber.deadline())
                .min(self.reporter.deadline());
        }
        next.min(self.checkpointer.deadline(cx)).min(self.allocator.deadline()).min(self.describer.deadline())
    }

    /// Returns whether a request, a repair, a mount or a shutdown waits for the background parts.
    fn awaits_background(&self) -> bool {
        self.cx.phase != Phase::Running
            || self.on_loss == OnLoss::Skip
            || self.cx.intake.is_stalled()
            || self.allocator.deadline() != Time::NEVER
            || self.reporter.deadline() <= self.cx.now
    }

    /// Starts the journal writes and the flush that this iteration's requests need.
    fn advance_guest_io(&mut self) {
        self.advance_reads();
        self.admit_unblocked();
        if self.cx.intake.take_seal_request() {
            self.seal_batches();
        }
        if self.awaits_background() {
            self.advance();
            return;
        }
        self.cx.complete_durable_requests();
        self.cx.start_flush_if_due();
    }

    /// Starts all work that can proceed without another event.
    fn advance(&mut self) {
        if self.cx.phase == Phase::Mounting {
            self.advance_mount();
        }
        self.advance_reads();
        if !self.cx.phase.is_mounted() || self.on_loss == OnLoss::Skip {
            return;
        }

        self.reclaimer.advance(&mut self.cx, &self.allocator);
        self.admit_unblocked();
        self.advance_deletions();
        self.fence_reports.advance(&mut self.cx);
        self.advance_descriptions();
        self.advance_collection();
        self.advance_packing();

        let is_freeing = self.expects_space();
        self.allocator.retry_waiting(&mut self.cx, is_freeing);
        self.advance_corruption_checks();
        self.discarder.advance(&mut self.cx, &self.allocator);

        if self.cx.intake.take_seal_request() || self.cx.intake.is_stalled() {
            self.seal_batches();
        }
        self.cx.complete_durable_requests();
        self.advance_close();

        // A checkpoint may free the room for which the queue has stalled. It can also fail the drive.
        self.checkpointer.advance(&mut self.cx, self.scrubber.position());
        if self.cx.phase.is_mounted() && self.cx.intake.is_stalled() {
            self.seal_batches();
        }
        if self.cx.phase.is_mounted() {
            self.advance_cleaning();
        }

        let cx = &mut self.cx;
        cx.start_flush_if_due();
        if cx.phase == Phase::MarkingClean && cx.disk().superblock.clean && !cx.has_io_in_flight() {
            self.finish_close();
        }
        if self.cx.phase.is_mounted() {
            self.background_timer.on_pass(self.cx.now, self.background_deadline());
        }
    }

    /// Returns whether reads may be in progress. A rescue reads the replicas of a paused mount.
    fn serves_reads(&self) -> bool {
        self.cx.phase.is_mounted() || self.is_paused()
    }

    fn advance_reads(&mut self) {
        while self.serves_reads()
            && let Some(job) = self.reader.advance(&mut self.cx, &mut self.reporter)
        {
            self.finish_read(&job);
        }
    }

    fn advance_collection(&mut self) {
        let Store { cx, allocator, reader, reporter, collector, .. } = self;
        collector.advance(cx, &mut Deps { allocator, reader, reporter });
    }

    /// Continues the scrub and the reads for metad's questions, and reports the bad blocks.
    fn advance_corruption_checks(&mut self) {
        let Store { cx, reader, reporter, .. } = self;
        let is_last_of_pass = self.scrubber.advance(cx, reader, reporter);
        if is_last_of_pass {
            // This rewrites both superblocks, which a drive that is only read would otherwise never repair.
            self.checkpointer.request();
        }
        self.survey.advance(cx, reader, reporter);
        reporter.advance(cx);
    }

    fn advance_cleaning(&mut self) {
        let Store { cx, allocator, reader, reporter, rewriter, .. } = self;
        let awaits = self.cleaner.advance(cx, &mut Deps { allocator, reader, reporter }, rewriter);
        if awaits == Awaits::Checkpoint {
            self.checkpointer.request();
        }
    }

    fn advance_packing(&mut self) {
        let Store { cx, allocator, reader, reporter, rewriter, .. } = self;
        rewriter.advance(cx, allocator, self.collector.are_guests_active(cx.now));
        self.packer.advance(cx, &mut Deps { allocator, reader, reporter }, rewriter);

        // Only a checkpoint makes the saved space available.
        let disk = cx.disk();
        let is_awaited = allocator.deadline().min(self.waiting.deadline()) != Time::NEVER;
        if cx.phase == Phase::Running && is_awaited && disk.has_savings_in_open_round() {
            self.checkpointer.request();
        }
        self.advance_fetches();
    }

    fn advance_mount(&mut self) {
        if self.is_paused() {
            self.advance_descriptions();
            return;
        }
        if self.cx.is_replayed {
            self.scrubber.resume_at(self.cx.disk().superblock.scrub_position);
            self.checkpointer.advance(&mut self.cx, self.scrubber.position());
            self.cx.start_flush_if_due();
        }
        let Some(mut recovery) = self.recovery.take() else { return };
        match recovery.advance(self) {
            Ok(Progress::Unfinished) => self.recovery = Some(recovery),
            Ok(Progress::Finished) => self.on_mounted(*recovery),
            Err(failure) => self.cx.fail(failure),
        }
    }

    fn on_io(&mut self, io: IoId, result: IoResult) {
        let cx = &mut self.cx;
        let Some((job, offset)) = cx.complete(io, &result) else { return };

        match (job, result) {
            (Job::Read { job, segment }, result) => {
                if let Some(job) = self.reader.on_io(cx, &mut self.reporter, job, segment, offset, result) {
                    self.finish_read(&job);
                }
            }
            (Job::Mount, result) => {
                let mut recovery = self.recovery.take().expect("a mount is in progress");
                match recovery.on_io(self, offset, result) {
                    Ok(()) => self.recovery = Some(recovery),
                    Err(failure) => self.cx.fail(failure),
                }
            }
            (Job::Checksums { page, copy }, IoResult::Read(bytes)) => {
                self.on_checksums_read(page, copy, bytes)
            }
            (Job::Checksums { page, copy }, IoResult::Failed(errno)) if MEDIA_ERRORS.contains(&errno) => {
                self.on_checksums_read(page, copy, Payload::empty())
            }
            (Job::ScrubLog(page), result) => self.scrubber.on_log_read(cx, page, &result),
            (Job::Discard(extents), result) => self.discarder.on_io(cx, extents, &result),
            // The jobs above handle media errors themselves. A failed write or flush stops the drive.
            (_, IoResult::Failed(errno)) => cx.fail(Failure::from_io(offset, errno)),
            (Job::Batch(seq), _) => self.on_batch_written(seq),
            (Job::Clean(key), _) => self.cleaner.on_written(cx, key),
            (Job::Rewrite(key), _) => self.rewriter.on_written(cx, &self.allocator, key),
            (Job::Checkpoint(pages), _) => self.checkpointer.on_written(cx, pages),
            (Job::Checksums { .. }, _) => unreachable!("a read returns bytes or fails"),
            (Job::Flush, _) => self.on_flushed(),
        }
    }

    /// Continues the reads and requests that wait for a checksum page.
    fn on_checksums_read(&mut self, page: u32, copy: u8, bytes: Payload) {
        let Disk { rows, table, .. } = self.cx.disk_mut();
        match rows.on_read(table, page, copy, bytes) {
            Loaded::Pending => return,
            Loaded::Lost => {
                self.cx.fail(Failure::ChecksumsLost(page));
                return;
            }
            Loaded::Repairable => {
                self.cx.notice(Notice::BadPage { kind: MetadataKind::Checksums, page: page.into() })
            }
            Loaded::Intact => {}
        }

        for job in self.reader.on_checksums(&mut self.cx, &mut self.reporter, page) {
            self.finish_read(&job);
        }
        for (request, rows) in self.waiting.take_ready(&mut self.cx) {
            match request {
                Postponed::Fetch(fetched) => self.on_fetch(fetched, rows),
                Postponed::Describe(description) => self.queue_description(description, rows),
            }
        }
    }

    /// Starts a read, and finishes it at once if it needs no I/O.
    pub(crate) fn start_read(&mut self, job: ReadJob) {
        if let Some(finished) = self.reader.start(&mut self.cx, &mut self.reporter, job) {
            self.finish_read(&finished);
        }
    }

    /// Passes the result of a finished read to the session or part that started it.
    pub(crate) fn finish_read(&mut self, job: &ReadJob) {
        match job.purpose() {
            Purpose::Read { to, resync } => {
                if *resync {
                    self.service_times.on_bulk_work(self.cx.now);
                }
                self.cx.reply(*to, job.read_reply());
            }
            Purpose::Verify { to, first_extent, next_stored } => {
                let branch = self.cx.disk().records.branch(to.branch);
                let has_parent = branch.is_some_and(|branch| branch.record.parent.is_some());
                self.cx.reply(*to, job.verify_reply(*first_extent, *next_stored, has_parent));
            }
            Purpose::Salvage(to) => self.cx.reply(*to, job.read_reply()),
            Purpose::ReadBack(step) => self.finish_read_back(step, job),
            Purpose::Merge(_) => self.collector.on_merge_read(&mut self.cx, job),
            Purpose::Clean(key) => self.cleaner.on_read(&mut self.cx, *key, job),
            Purpose::Rewrite(key) => self.rewriter.on_read(&mut self.cx, *key, job),
            Purpose::Scrub => self.scrubber.on_slice_read(&mut self.cx, job),
            Purpose::Damage => self.survey.on_read(),
        }
    }

    /// Starts serving, and rediscovers the background work, none of which is stored on the drive.
    fn on_mounted(&mut self, recovery: Recovery) {
        let cx = &mut self.cx;
        recovery.finish(cx);
        self.trusted = cx.disk().superblock.trusted;
        cx.disk_mut().set_memory(self.memory);
        self.collector.on_mounted(cx);
    }

    /// Starts serving, and records in the superblock that metad has confirmed this mount.
    fn on_confirmed(&mut self) {
        if self.cx.phase != Phase::Running || self.trusted {
            return;
        }

        self.trusted = true;
        let next = self.checkpointer.amend();
        next.trusted = true;
        next.confirmed = *next.mounts.last().expect("the history contains this mount");
    }

    /// Completes everything that was waiting for the flush in flight.
    fn on_flushed(&mut self) {
        let cx = &mut self.cx;
        let flush = cx.flusher.complete();
        cx.durability.on_flushed(cx.now.since(flush.submitted_at));

        cx.broadcast(Reply::FlushDone { drive: cx.drive(), flush: flush.number });
        for to in flush.requests {
            cx.reply(to, Reply::Flushed);
        }

        // Batches that were applied while the flush was in flight are not covered, and neither are their
        // watermarks and responses.
        let disk = cx.disk_mut();
        disk.journal.flush_to(flush.upto);
        self.watermarks.on_flushed(disk);
        let flushed = disk.journal.flushed();
        while let Some(response) = cx.flusher.pop_deferred(flushed) {
            admin::respond(cx, &mut self.fence_reports, response);
        }

        // The cleaner has given these empty layers new numbers, so the reclaimer has lost track of them.
        for layer in self.cleaner.empty_homes.drain(..) {
            self.reclaimer.add_if_empty(cx.disk(), layer);
        }
        self.reclaimer.on_flushed(cx);
    }

    fn on_close(&mut self) {
        match self.cx.phase {
            Phase::Running => self.cx.phase = Phase::Draining,
            Phase::Mounting => self.finish_close(),
            _ => {}
        }
    }

    /// Advances a clean shutdown: journals the queued entries, and then starts the last checkpoint.
    fn advance_close(&mut self) {
        if self.cx.phase != Phase::Draining {
            return;
        }
        if (self.cx.intake.has_queued() || self.cx.is_backlog_due()) && self.can_seal() {
            self.seal_batches();
        }

        // The next mount will not read the journal, so the last checkpoint must include every entry.
        let is_quiet = !self.cx.has_io_in_flight() && self.reader.is_idle();
        if self.cx.intake.is_empty() && self.cx.backlog.is_empty() && is_quiet {
            self.cx.phase = Phase::MarkingClean;
            self.checkpointer.amend().clean = true;
        }
    }

    fn finish_close(&mut self) {
        self.cx.phase = Phase::Closed;
        self.cx.emit(Effect::Closed);
    }
}
