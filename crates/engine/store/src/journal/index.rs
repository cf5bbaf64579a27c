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

use crate::format::chunk::{self, CHUNK_HEAD};
use crate::format::layout::Layout;
use proto::bugs::Bug;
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
    pub fn found(number: u64, last: u64) -> Chunk {
        Chunk { number, last, bytes: None, stamp: Some(0) }
    }
}

/// The in-memory state of the journal index.
pub struct Index {
    drive: DriveId,
    chunk_pages: usize,
    /// The number of chunks that fit in the index zone.
    capacity: u64,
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
    pub fn new(layout: &Layout, drive: DriveId, full: VecDeque<Chunk>, next: u64) -> Index {
        let chunk_pages = layout.chunk_pages as usize;
        Index {
            drive,
            chunk_pages,
            capacity: layout.index_pages / u64::from(layout.chunk_pages),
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
            self.close_chunk();
        }
        self.filling.bytes_mut()[self.used..self.used + header.len()].copy_from_slice(header);
        self.used += header.len();
        self.last = seq;
    }
    /// Queues the current chunk for writing and starts a new one.
    fn close_chunk(&mut self) {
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
    pub fn chunk_of(&self, seq: u64) -> u64 {
        self.full.iter().find(|chunk| chunk.last >= seq).map_or(self.next, |chunk| chunk.number)
    }
    /// Discards obsolete chunks, after a superblock with its tail at batch `seq` and chunk `number` has been
    /// flushed.
    pub fn advance_tail(&mut self, number: u64, seq: u64) {
        while self.full.pop_front_if(|chunk| chunk.number < number).is_some() {}
        if self.last < seq && self.used > CHUNK_HEAD {
            self.used = CHUNK_HEAD;
        }
    }
    /// Takes the next chunk to write, if all its batches are flushed and it would not overwrite chunk `from`,
    /// where the flushed superblock starts. One chunk is written at a time.
    pub fn start_write(&mut self, flushed: u64, from: u64) -> Option<(u64, Payload)> {
        // This runs after every event, and a full ring has hundreds of chunks. They are written in order.
        if self.in_flight || self.full.back()?.bytes.is_none() {
            return None;
        }
        let (capacity, written) = (self.capacity, self.full.partition_point(|chunk| chunk.bytes.is_none()));
        let chunk = &mut self.full[written];
        if chunk.number >= from + capacity || (chunk.last > flushed && !Bug::IndexEarly.fires()) {
            return None;
        }
        self.in_flight = true;
        Some((chunk.number, chunk.bytes.take()?))
    }
    /// Records the completion of a chunk's write.
    pub fn on_written(&mut self, number: u64, stamp: u64) {
        self.in_flight = false;
        if let Some(chunk) = self.full.iter_mut().rfind(|chunk| chunk.number == number) {
            chunk.stamp = Some(stamp);
        }
    }
    /// Returns the last batch in the chunks that are durable once all writes up to stamp `mark` are flushed.
    pub fn last_durable_batch(&self, mark: u64) -> Option<u64> {
        let durable = self.full.partition_point(|chunk| chunk.stamp.is_some_and(|stamp| stamp <= mark));
        Some(self.full[durable.checked_sub(1)?].last)
    }
}
