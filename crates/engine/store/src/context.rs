//! The state and services that all parts of the store use.
//!
//! A *part*, such as the cleaner or the checkpointer, keeps its own state private. It borrows the [`Context`]
//! to read the drive's state, submit I/O, queue journal entries and send responses. Nothing here performs
//! I/O: each request for it becomes an [`Effect`], and the [`Job`] says which part gets the result. The
//! methods that build journal entries are in [`crate::write::entries`].
//!
//! A *session* is the process that writes a volume, and a [`Source`] is a connection on which its requests
//! arrive. A *batch* is one journal header with its data. It is *applied* once it is written and the state in
//! memory shows it.

use crate::event::{Effect, Failure, IoId, IoOp, IoResult, Notice, Source};
use crate::format::layout::Page;
use crate::format::log::LogPoint;
use crate::state::Disk;
use crate::table::rows::Copies;
use crate::write::backlog::Backlog;
use crate::write::durability::Durability;
use crate::write::flush::Flusher;
use crate::write::intake::Intake;
use crate::write::op::ReplyTo;
use proto::Payload;
use proto::control::drive_health::DriveCounts;
use proto::message::{Reply, ReplyFrame};
use proto::{BranchId, DriveId, Map, Refusal, Set, Time, Version};
use std::collections::VecDeque;

/// The purpose of an I/O in flight, which determines the part that handles its completion.
pub(crate) enum Job {
    Mount,
    /// The header or some data of the journal batch with this sequence number.
    Batch(u64),
    /// Copies of the cleaner's job with this key.
    Clean(usize),
    /// The new home of the rewrite with this key.
    Rewrite(usize),
    /// This many pages of a checkpoint.
    Checkpoint(usize),
    Flush,
    /// The discard of these physical extents.
    Discard(std::ops::Range<u32>),
    /// One contiguous segment of a read job.
    Read {
        job: usize,
        segment: usize,
    },
    /// A read of a copy of a checksum page.
    Checksums {
        page: u32,
        copy: u8,
    },
    /// A read of a copy of a log page by the scrub.
    ScrubLog(LogPoint),
}

/// Whether a write has *force unit access*, and so is durable as soon as it completes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fua {
    Yes,
    No,
}

/// The lifecycle of a store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Mounting,
    Running,
    /// Shutting down: the remaining entries are being journaled and flushed.
    Draining,
    /// Shutting down: the superblock is being marked clean.
    MarkingClean,
    Closed,
    Failed,
}

impl Phase {
    pub fn is_closing(self) -> bool {
        matches!(self, Phase::Draining | Phase::MarkingClean)
    }

    pub fn is_mounted(self) -> bool {
        self == Phase::Running || self.is_closing()
    }
}

/// The state that parts of the store borrow while they handle an event.
pub(crate) struct Context {
    pub now: Time,
    /// The cluster that the drive belongs to, which seeds the block checksums.
    pub cluster: proto::ClusterId,
    pub phase: Phase,
    /// `None` until the mount has found the end of the journal.
    pub disk: Option<Disk>,
    /// True once `disk` is complete.
    pub is_replayed: bool,
    /// The operations that are admitted, but not yet part of a batch.
    pub intake: Intake,
    /// The changed records that have no place in the journal yet.
    pub backlog: Backlog,
    pub flusher: Flusher,
    pub durability: Durability,
    /// The totals since the mount began.
    pub counts: DriveCounts,
    effects: VecDeque<Effect>,
    next_io: u64,
    /// The I/Os in flight, each with its byte offset. A flush has no offset.
    in_flight: Map<IoId, (Job, Option<u64>)>,
    /// See [`Context::stamp`].
    stamp: u64,
    /// The open connections that have sent a request.
    sources: Set<Source>,
}

impl Context {
    pub fn new(now: Time, cluster: proto::ClusterId) -> Context {
        Context {
            now,
            cluster,
            phase: Phase::Mounting,
            disk: None,
            is_replayed: false,
            intake: Intake::default(),
            backlog: Backlog::default(),
            flusher: Flusher::default(),
            durability: Durability::default(),
            counts: DriveCounts::default(),
            effects: VecDeque::new(),
            next_io: 1,
            in_flight: Map::default(),
            stamp: 0,
            sources: Set::default(),
        }
    }

    /// Returns the drive's state. Panics if the mount has not read it yet.
    pub fn disk(&self) -> &Disk {
        self.disk.as_ref().expect("the drive is mounted")
    }

    /// Returns the drive's state, unless the mount is still building it.
    pub fn replayed(&self) -> Option<&Disk> {
        if self.is_replayed { self.disk.as_ref() } else { None }
    }

    pub fn disk_mut(&mut self) -> &mut Disk {
        self.disk.as_mut().expect("the drive is mounted")
    }

    pub fn drive(&self) -> DriveId {
        self.disk.as_ref().map_or(DriveId(0), |disk| disk.drive)
    }

    /// Returns the *write stamp*: the number of writes completed so far.
    ///
    /// A part notes the stamp when its write completes. A flush notes the stamp when it is submitted, as its
    /// *mark*, and makes exactly the writes with a stamp up to that mark durable.
    pub fn stamp(&self) -> u64 {
        self.stamp
    }

    /// Emits an I/O, whose completion will go to the part that `job` names.
    pub fn submit(&mut self, job: Job, op: IoOp) {
        if matches!(op, IoOp::Write { .. }) {
            self.flusher.on_write_submitted(self.now);
        }
        let offset = match op {
            IoOp::Read { offset, .. } | IoOp::Write { offset, .. } | IoOp::Discard { offset, .. } => {
                Some(offset)
            }
            IoOp::Flush => None,
        };
        let io = IoId(self.next_io);
        self.next_io += 1;
        self.in_flight.insert(io, (job, offset));
        self.emit(Effect::Io { io, op });
    }

    /// Writes each piece of data from its page on, and returns the number of writes. Adjacent pieces share
    /// one.
    pub fn write_pages(
        &mut self,
        blocks: impl IntoIterator<Item = (Page, Payload)>,
        job: impl Fn() -> Job,
        fua: Fua,
    ) -> usize {
        let mut blocks = blocks.into_iter().peekable();
        let mut writes = 0;
        while let Some((page, first)) = blocks.next() {
            let layout = &self.disk().layout;
            let offset = layout.data(page);
            let mut end = offset + first.len() as u64;
            let mut pieces = Vec::from([first]);
            while let Some((_, next)) = blocks.next_if(|(page, _)| layout.data(*page) == end) {
                end += next.len() as u64;
                pieces.push(next);
            }
            self.submit(job(), IoOp::Write { offset, pieces, fua: fua == Fua::Yes });
            writes += 1;
        }
        writes
    }

    /// Starts loading a checksum page, unless that is in progress.
    pub fn load_checksums(&mut self, page: u32, copies: Copies) {
        for copy in self.disk_mut().rows.start_load(page, copies) {
            self.submit(
                Job::Checksums { page, copy },
                IoOp::Read { offset: self.disk().layout.checksum_page(page, copy), blocks: 1 },
            );
        }
    }

    /// Records the completion of an I/O and returns its job and offset, or `None` if the store has stopped.
    pub fn complete(&mut self, io: IoId, result: &IoResult) -> Option<(Job, Option<u64>)> {
        if matches!(result, IoResult::Failed(_)) {
            self.count_error(io);
        }
        let job = self.in_flight.remove(&io).expect("the completed I/O was submitted");
        if matches!(self.phase, Phase::Failed | Phase::Closed) {
            return None;
        }
        self.stamp += u64::from(matches!(result, IoResult::Written));
        Some(job)
    }

    /// Counts an I/O in flight that has failed or timed out.
    pub fn count_error(&mut self, io: IoId) {
        // The I/O of a stopped store may fail only because its device is being closed.
        if matches!(self.phase, Phase::Failed | Phase::Closed) {
            return;
        }
        match self.job(io) {
            Some(Job::Mount | Job::Read { .. } | Job::Checksums { .. } | Job::ScrubLog(_)) => {
                self.counts.read_errors += 1;
            }
            Some(Job::Batch(_) | Job::Clean(_) | Job::Rewrite(_) | Job::Checkpoint(_) | Job::Flush) => {
                self.counts.write_errors += 1;
            }
            // Many sound devices refuse discards.
            Some(Job::Discard(_)) | None => {}
        }
    }

    /// Returns the purpose of an I/O in flight.
    pub fn job(&self, io: IoId) -> Option<&Job> {
        self.in_flight.get(&io).map(|(job, _)| job)
    }

    pub fn has_io_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns the number of I/Os that have completed so far.
    pub fn completed_ios(&self) -> u64 {
        self.next_io - 1 - self.in_flight.len() as u64
    }

    /// Returns the I/O that has been in flight for the longest time.
    pub fn oldest_io(&self) -> Option<IoId> {
        self.in_flight.keys().min().copied()
    }

    /// Completes the sessions' flush requests without a flush, if all that they cover is durable already.
    ///
    /// A session advances its flushed position only by a pair of `FlushBegun` and `FlushDone`. It gets a pair
    /// of its own, because a broadcast would occupy all other sessions after each commit of a database.
    pub fn complete_durable_requests(&mut self) {
        if !self.flusher.has_requests() || !self.durability.covers_applied(&self.disk().journal) {
            return;
        }

        let drive = self.drive();

        // A request must also cover the writes that were admitted before it. Those of all earlier periods are
        // applied.
        let open_period = self.intake.oldest_open_period();
        let mut notified = None;
        while let Some(to) = self.flusher.take_request(open_period) {
            // Consecutive requests of one session share a pair.
            if notified != Some((to.source, to.branch)) {
                notified = Some((to.source, to.branch));
                let flush = self.flusher.next_number();
                let session = ReplyTo { token: 0, ..to };
                self.reply(session, Reply::FlushBegun { drive, flush });
                self.reply(session, Reply::FlushDone { drive, flush });
            }
            self.reply(to, Reply::Flushed);
        }
    }

    /// Submits a flush if one is due and none is in flight.
    pub fn start_flush_if_due(&mut self) {
        if self.phase == Phase::Failed || self.flusher.is_flushing() {
            return;
        }

        let open_period = self.intake.oldest_open_period();
        let applied = self.disk().journal.applied();
        if !self.flusher.is_due(self.now, open_period, applied) {
            return;
        }

        // This flush does not cover I/O that is still in flight, so the timer restarts for that I/O.
        let uncovered = self.in_flight.values().any(|(job, _)| {
            matches!(job, Job::Batch(_) | Job::Clean(_) | Job::Rewrite(_) | Job::Checkpoint(_))
        });
        let flush = self.flusher.start(self.now, self.stamp, applied, open_period, uncovered);

        // Every session benefits, whichever asked: the flush covers the writes whose acknowledgements precede
        // this message on its connection.
        self.broadcast(Reply::FlushBegun { drive: self.drive(), flush });
        // Flush even if the drive reported no volatile cache, because one may have been enabled since.
        self.submit(Job::Flush, IoOp::Flush);
    }

    pub fn emit(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    pub fn poll(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    pub fn has_effects(&self) -> bool {
        !self.effects.is_empty()
    }

    pub fn notice(&mut self, notice: Notice) {
        match notice {
            Notice::BadPage { .. } => self.counts.checksum_errors += 1,
            Notice::Repaired { .. } => self.counts.repaired_blocks += 1,
            _ => {}
        }
        self.emit(Effect::Notice(notice));
    }

    pub fn add_source(&mut self, source: Source) {
        self.sources.insert(source);
    }

    /// Forgets a closed connection and its flush requests.
    pub fn remove_source(&mut self, source: Source) {
        self.sources.remove(&source);
        self.flusher.on_source_closed(source);
    }

    /// Sends a response, unless its connection has closed.
    pub fn reply(&mut self, ReplyTo { source, token, branch }: ReplyTo, reply: Reply) {
        if self.sources.contains(&source) {
            let frame = ReplyFrame { token, branch, drive: self.drive(), reply };
            self.emit(Effect::Reply { source, frame });
        }
    }

    /// Refuses a request. `version` identifies a refused write, and is zero for other requests.
    pub fn refuse(&mut self, to: ReplyTo, refusal: Refusal, version: Version) {
        self.reply(to, Reply::Refused { refusal, version });
    }

    /// Sends a message about the whole drive on every connection.
    pub fn broadcast(&mut self, reply: Reply) {
        if self.phase == Phase::Mounting {
            return;
        }
        let frame = ReplyFrame { token: 0, branch: BranchId(0), drive: self.drive(), reply };
        self.emit(Effect::Broadcast { frame });
    }

    /// Stops the store: it refuses the waiting writes, and neither serves nor writes anything afterwards.
    pub fn fail(&mut self, failure: Failure) {
        let previous = self.phase;
        if previous == Phase::Failed {
            return;
        }

        self.phase = Phase::Failed;
        if previous.is_mounted() {
            for (to, version) in self.intake.abandon() {
                self.refuse(to, Refusal::DriveFailed, version);
            }
            self.broadcast(Reply::DriveState { drive: self.drive(), failed: true, in_doubt: Vec::new() });
        }
        self.emit(Effect::Failed(failure));
    }
}
