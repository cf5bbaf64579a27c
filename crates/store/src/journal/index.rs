//! The journal index: a packed copy of the headers of flushed batches, which saves a mount from reading the
//! ring.
//!
//! Headers are collected in chunks. A chunk is written when it is full and all its batches are flushed, so a
//! listed batch is known to be durable, including its payload. Each copied header keeps its checksum and
//! chain link, and recovery validates it like the original. A missing or torn chunk therefore costs time but
//! never data.
//!
//! Chunk numbers only increase, and chunk `n` is stored at position `n` modulo the capacity. A chunk is never
//! overwritten while a mount from the flushed superblock would still read it. See
//! `docs/decisions/0007-journal-index.md`.

use crate::event::IoOp;
use crate::format::chunk::{self, CHUNK_HEAD};
use crate::format::layout::Layout;
use crate::store::{Job, Phase, Store};
use proto::{DriveId, PageBuf, Payload};
use std::collections::VecDeque;

/// A full chunk of the index.
pub struct Chunk {
    pub number: u64,
    /// The sequence number of the chunk's last batch.
    pub last: u64,
    /// The encoded chunk, until its write is submitted.
    bytes: Option<Payload>,
    /// The write stamp of the chunk, once its write has completed.
    stamp: Option<u64>,
}
impl Chunk {
    /// Describes a chunk that a mount found on the drive.
    #[must_use]
    pub fn found(number: u64, last: u64) -> Chunk {
        Chunk { number, last, bytes: None, stamp: Some(0) }
    }
}

/// The in-memory state of the journal index.
pub struct Index {
    drive: DriveId,
    chunk_pages: usize,
    /// The number of chunks that fit in the index zone.
    places: u64,
    /// The full chunks that a mount may still need, with consecutive numbers.
    full: VecDeque<Chunk>,
    /// The chunk being filled.
    filling: PageBuf,
    /// Bytes used in `filling`.
    used: usize,
    /// The last batch added.
    last: u64,
    /// The number of the chunk being filled.
    next: u64,
    /// True while a chunk is being written.
    in_flight: bool,
}

impl Index {
    /// Creates the index from the chunks on the drive and the number of the next chunk.
    #[must_use]
    pub fn new(layout: &Layout, drive: DriveId, full: VecDeque<Chunk>, next: u64) -> Index {
        let chunk_pages = layout.chunk_pages as usize;
        Index {
            drive,
            chunk_pages,
            places: layout.index_pages / u64::from(layout.chunk_pages),
            full,
            filling: PageBuf::default(),
            used: 0,
            last: 0,
            next,
            in_flight: false,
        }
    }
    /// Adds the header of a sealed batch, without its padding.
    pub fn add(&mut self, seq: u64, header: &[u8]) {
        if self.used + header.len() > self.filling.bytes().len() {
            self.close();
        }
        self.filling.bytes_mut()[self.used..self.used + header.len()].copy_from_slice(header);
        self.used += header.len();
        self.last = seq;
    }
    /// Queues the current chunk for writing and starts a new one.
    fn close(&mut self) {
        let mut bytes = std::mem::replace(&mut self.filling, PageBuf::zeroed(self.chunk_pages));
        if self.used > CHUNK_HEAD {
            chunk::seal(bytes.bytes_mut(), self.used, self.drive, self.next);
            let bytes = Some(bytes.freeze());
            self.full.push_back(Chunk { number: self.next, last: self.last, bytes, stamp: None });
            self.next += 1;
        }
        self.used = CHUNK_HEAD;
    }
    /// Returns the number of the chunk where a replay from batch `seq` starts.
    #[must_use]
    pub fn chunk_of(&self, seq: u64) -> u64 {
        self.full.iter().find(|c| c.last >= seq).map_or(self.next, |c| c.number)
    }
    /// Discards obsolete chunks, after a superblock with its tail at batch `seq` and chunk `number` has been
    /// flushed.
    pub fn pass(&mut self, number: u64, seq: u64) {
        while self.full.pop_front_if(|c| c.number < number).is_some() {}
        if self.last < seq && self.used > CHUNK_HEAD {
            self.used = CHUNK_HEAD;
        }
    }
    /// Takes the next chunk to write, if all its batches are flushed and it would not overwrite chunk `from`,
    /// where the flushed superblock starts. One chunk is written at a time.
    fn writable(&mut self, flushed: u64, from: u64) -> Option<(u64, Payload)> {
        if self.in_flight {
            return None;
        }
        let places = self.places;
        let c = self.full.iter_mut().find(|c| c.bytes.is_some())?;
        if c.last > flushed || c.number >= from + places {
            return None;
        }
        self.in_flight = true;
        Some((c.number, c.bytes.take()?))
    }
    /// Records the completion of a chunk's write.
    fn written(&mut self, number: u64, stamp: u64) {
        self.in_flight = false;
        if let Some(c) = self.full.iter_mut().find(|c| c.number == number) {
            c.stamp = Some(stamp);
        }
    }
    /// Returns the last batch in the chunks that are durable once all writes up to stamp `mark` are flushed.
    #[must_use]
    pub fn leads_to(&self, mark: u64) -> Option<u64> {
        self.full.iter().take_while(|c| c.stamp.is_some_and(|s| s <= mark)).last().map(|c| c.last)
    }
}

impl Store {
    /// Writes what is full and flushed, one chunk at a time.
    pub(crate) fn push_index(&mut self) {
        if !matches!(self.phase, Phase::Open) {
            return;
        }
        let early = self.bugs().index_early;
        let disk = self.disk_mut();
        let flushed = if early { u64::MAX } else { disk.journal.flushed };
        if let Some((number, bytes)) = disk.index.writable(flushed, disk.superblock.tail_chunk) {
            let offset = disk.layout.chunk(number);
            self.io(Job::Index(number), IoOp::Write { offset, pieces: vec![bytes] });
        }
    }
    pub(crate) fn index_done(&mut self, number: u64) {
        let stamp = self.stamp;
        self.disk_mut().index.written(number, stamp);
        self.flusher.wanted |= self.disk().journal.lags();
    }
    /// A flush is done.
    pub(crate) fn index_flushed(&mut self, mark: u64) {
        let disk = self.disk_mut();
        if let Some(upto) = disk.index.leads_to(mark) {
            let flushed = disk.journal.flushed;
            disk.journal.index_to(upto.min(flushed));
        }
    }
}
