//! Finds the valid batches of the journal.
//!
//! [`Walk`] follows the chain of headers from the tail: first through the journal index, where headers are
//! packed together, and then through the ring. It then verifies the payload of every batch that is not
//! recorded as flushed, and ends the chain before the first torn one. Flushed batches are always valid, so
//! their payload is not read until it is needed.
//!
//! The walk performs no I/O itself. [`Walk::step`] returns the next read that it needs.

use crate::format::chunk;
use crate::format::entry::{Entry, parse};
use crate::format::header::Header;
use crate::format::layout::Layout;
use crate::format::superblock::Superblock;
use crate::journal::index::Chunk;
use crate::recovery::decide::{CHAIN, ChainVerdict, PAYLOAD, PayloadVerdict, decide};
use proto::limits::BLOCK;
use proto::record::Checksum;
use proto::{DriveId, PageBuf, Payload};
use std::collections::{BTreeSet, VecDeque};

/// Maximum pages per read of the ring.
pub const MAX_RING_READ_PAGES: u64 = 256;

/// A batch of the chain.
pub struct Link {
    pub seq: u64,
    pub position: u64,
    /// Length in pages, including the header.
    pub pages: u64,
    pub crc: u32,
    pub entries: Vec<Entry>,
    /// The journal position of the payload.
    pub payload: u64,
    /// The header without padding, if the batch was found in the ring and must be added to the index again.
    pub raw_header: Option<Box<[u8]>>,
}

/// The result of [`Walk::step`]: a read to perform, or the outcome of the walk.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Read pages of the ring, and pass them to [`Walk::supply_pages`].
    Read { position: u64, pages: u64 },
    /// Read the index chunk with this number, and pass it to [`Walk::supply_chunk`].
    Chunk(u64),
    /// The page at this position would end the chain but is unreadable. It may hold an acknowledged write.
    Unreadable(u64),
    /// The chain is complete.
    End,
    /// A flushed batch is missing.
    Lost,
}

/// The point where the next batch continues the chain.
#[derive(Clone, Copy)]
pub struct ChainEnd {
    pub position: u64,
    pub next_seq: u64,
    /// The checksum of the last header.
    pub crc: u32,
    /// The highest mount count in any header.
    pub mount_count: u64,
}

/// The state of a walk along the journal.
pub struct Walk {
    layout: Layout,
    drive: DriveId,
    /// The seed of the block checksums.
    pub cluster: proto::ClusterId,
    /// Batches from `chain_end` on are valid only if their mount count is at least `min_mount_count`.
    chain_end: u64,
    min_mount_count: u64,
    /// The highest sequence number known to be flushed.
    pub flushed: u64,
    /// The parts of the ring read so far, sorted by position.
    pieces: Vec<(u64, Payload)>,
    /// Positions of the ring that could not be read.
    unreadable: BTreeSet<u64>,
    /// The batches found so far.
    pub links: Vec<Link>,
    /// The end of the chain before its first link.
    start: ChainEnd,
    /// The end of the chain so far, which the next header must continue.
    end: ChainEnd,
    /// Set once all headers are known. The payloads of the links before this index have been verified.
    verified: Option<usize>,
    /// The index chunks followed so far.
    index_chunks: VecDeque<Chunk>,
    next_chunk: u64,
    /// True while the walk is still in the index.
    in_index: bool,
    /// Pages of the index read so far.
    index_pages: u64,
}

impl Walk {
    pub fn new(superblock: &Superblock) -> Walk {
        let Superblock { tail, tail_seq, tail_prev, .. } = *superblock;
        let start = ChainEnd { position: tail, next_seq: tail_seq, crc: tail_prev, mount_count: 0 };
        Walk {
            layout: superblock.layout,
            drive: superblock.drive,
            cluster: superblock.cluster,
            chain_end: superblock.chain_end,
            min_mount_count: superblock.mount_count,
            flushed: superblock.flushed,
            pieces: Vec::new(),
            unreadable: BTreeSet::new(),
            links: Vec::new(),
            start,
            end: start,
            verified: None,
            index_chunks: VecDeque::new(),
            next_chunk: superblock.tail_chunk,
            in_index: true,
            index_pages: 0,
        }
    }
    fn limit(&self) -> u64 {
        self.start.position + self.layout.journal_pages
    }
    /// Returns a page of the ring, if it has been read.
    pub fn page(&self, position: u64) -> Option<Payload> {
        let at = self.pieces.partition_point(|c| c.0 <= position).checked_sub(1)?;
        let (start, bytes) = &self.pieces[at];
        let i = usize::try_from(position - start).ok()?;
        (i < bytes.blocks()).then(|| bytes.slice(i, 1))
    }
    /// Supplies the result of a [`Step::Read`].
    pub fn supply_pages(&mut self, position: u64, bytes: Payload) {
        let at = self.pieces.partition_point(|c| c.0 <= position);
        self.pieces.insert(at, (position, bytes));
    }
    /// Records that a page of the ring is unreadable. It is treated as zeroes, which match no header.
    pub fn supply_unreadable(&mut self, position: u64) {
        self.unreadable.insert(position);
        self.supply_pages(position, PageBuf::zeroed(1).freeze());
    }
    /// Requests up to `max_pages` unread pages from `position` on.
    fn request(&self, position: u64, max_pages: u64) -> Step {
        let to_end = self.layout.journal_pages - self.layout.ring(position);
        let next = self.pieces.get(self.pieces.partition_point(|c| c.0 <= position));
        let unread = next.map_or(u64::MAX, |c| c.0 - position);
        let pages = max_pages.min(to_end).min(unread).min((self.limit() - position).max(1));
        Step::Read { position, pages }
    }
    /// Supplies the result of a [`Step::Chunk`]. A chunk is accepted entirely or not at all. After a rejected
    /// chunk the walk continues in the ring.
    pub fn supply_chunk(&mut self, bytes: &Payload) {
        self.index_pages += bytes.blocks() as u64;
        let (links, end) = (self.links.len(), self.end);
        let followed =
            chunk::open(bytes.bytes(), self.drive, self.next_chunk).and_then(|header| self.follow(header));
        let Some(last) = followed else {
            self.links.truncate(links);
            self.end = end;
            self.in_index = false;
            return;
        };
        // The index lists only flushed batches.
        self.flushed = self.flushed.max(last);
        self.index_chunks.push_back(Chunk::found(self.next_chunk, last));
        self.next_chunk += 1;
    }
    /// Links the headers of an index chunk and returns the last sequence number. Returns `None` unless every
    /// header either precedes the tail or is the next link.
    fn follow(&mut self, mut headers: &[u8]) -> Option<u64> {
        let mut last = None;
        while !headers.is_empty() {
            let used = Header::used(headers, self.drive)?;
            let (header, rest) = headers.split_at_checked(used)?;
            headers = rest;
            let mut padded = header.to_vec();
            padded.resize(used.next_multiple_of(BLOCK), 0);
            let found = Header::decode(&padded, self.drive)?;
            last = Some(found.0.seq);
            if found.0.seq < self.end.next_seq {
                continue;
            }
            let start = self.layout.batch_start(self.end.position);
            if self.try_append(start, (padded.len() / BLOCK) as u64, Some(&found)) != ChainVerdict::Take {
                return None;
            }
        }
        last
    }

    /// Advances as far as the data read so far allows.
    pub fn step(&mut self) -> Step {
        if let Some(from) = self.verified {
            return self.verify_payloads(from);
        }
        if self.in_index {
            return Step::Chunk(self.next_chunk);
        }
        loop {
            let start = self.layout.batch_start(self.end.position);
            if start >= self.limit() {
                return self.finish_headers();
            }
            let Some(first) = self.page(start) else { return self.request(start, MAX_RING_READ_PAGES) };
            let claimed = Header::claimed_pages(first.bytes(), self.drive).unwrap_or(1) as u64;
            if start + claimed > self.limit() {
                return self.finish_headers();
            }
            let mut bytes = first.bytes().to_vec();
            for p in start + 1..start + claimed {
                let Some(page) = self.page(p) else { return self.request(p, start + claimed - p) };
                bytes.extend_from_slice(page.bytes());
            }
            let found = Header::decode(&bytes, self.drive);
            match self.try_append(start, claimed, found.as_ref()) {
                ChainVerdict::Take => {
                    let used = Header::used(&bytes, self.drive).unwrap_or(bytes.len());
                    let link = self.links.last_mut().expect("a link was just appended");
                    link.raw_header = Some(bytes[..used].into());
                }
                ChainVerdict::End => match self.unreadable.range(start..start + claimed).next() {
                    Some(position) => return Step::Unreadable(*position),
                    None => return self.finish_headers(),
                },
                ChainVerdict::Lost => return Step::Lost,
            }
        }
    }

    /// Applies the [`CHAIN`] table to the header at `start`, and appends it to the chain if it is the next
    /// link.
    fn try_append(&mut self, start: u64, pages: u64, found: Option<&(Header, u32, &[u8])>) -> ChainVerdict {
        let entries = found.and_then(|(_, _, units)| parse(units));
        let facts = match found {
            None => [false; 5],
            Some((header, _, _)) => {
                let end = start + pages + u64::from(header.payload_blocks);
                let current = header.mount_count >= self.end.mount_count
                    && (header.seq < self.chain_end || header.mount_count >= self.min_mount_count);
                let fits = self.layout.ring(start) + end - start <= self.layout.journal_pages;
                let expected = header.seq == self.end.next_seq
                    && header.position == start
                    && end <= self.limit()
                    && fits;
                [true, expected, header.prev == self.end.crc, current, entries.is_some()]
            }
        };
        let [intact, expected, linked, current, decoded] = facts;
        let verdict =
            decide(CHAIN, [intact, expected, linked, current, decoded, self.end.next_seq <= self.flushed]);
        if let (ChainVerdict::Take, Some((header, crc, _)), Some(entries)) = (verdict, found, entries) {
            let payload = start + pages;
            let link = Link {
                seq: header.seq,
                position: start,
                pages: pages + u64::from(header.payload_blocks),
                crc: *crc,
                entries,
                payload,
                raw_header: None,
            };
            self.flushed = self.flushed.max(header.flushed);
            let (position, mount_count) = (start + link.pages, header.mount_count);
            self.end = ChainEnd { position, next_seq: header.seq + 1, crc: *crc, mount_count };
            self.links.push(link);
        }
        verdict
    }

    /// Ends the chain after a [`Step::Lost`], abandoning the flushed batches behind the gap. Used for
    /// salvage.
    pub fn end_here(&mut self) {
        self.flushed = self.end.next_seq.saturating_sub(1);
        self.verified = Some(0);
    }

    /// Called once all headers are known, and with them the highest flushed batch. Continues with the
    /// payloads.
    fn finish_headers(&mut self) -> Step {
        if self.end.next_seq <= self.flushed {
            return Step::Lost;
        }
        self.verify_payloads(0)
    }
    fn verify_payloads(&mut self, from: usize) -> Step {
        for i in from..self.links.len() {
            let link = &self.links[i];
            let flushed = link.seq <= self.flushed;
            let end = link.position + link.pages;
            if !flushed && let Some(p) = (link.payload..end).find(|p| self.page(*p).is_none()) {
                self.verified = Some(i);
                return self.request(p, MAX_RING_READ_PAGES.min(end - p));
            }
            if decide(PAYLOAD, [!flushed && self.payload_is_intact(link), flushed]) == PayloadVerdict::Cut {
                if let Some(position) = self.unreadable.range(link.payload..end).next() {
                    return Step::Unreadable(*position);
                }
                self.links.truncate(i);
                break;
            }
        }
        self.verified = Some(self.links.len());
        let last = self.links.last();
        self.end.position = last.map_or(self.start.position, |l| l.position + l.pages);
        self.end.crc = last.map_or(self.start.crc, |l| l.crc);
        self.end.next_seq = last.map_or(self.start.next_seq, |l| l.seq + 1);
        Step::End
    }
    fn payload_is_intact(&self, link: &Link) -> bool {
        let mut at = link.payload;
        for entry in &link.entries {
            for (_, checksum) in block_checksums(entry) {
                if self.page(at).is_none_or(|p| Checksum::of(self.cluster, p.bytes()) != checksum) {
                    return false;
                }
                at += 1;
            }
        }
        at == link.position + link.pages
    }

    /// Takes the index chunks that were followed, and returns the number of the next chunk with them.
    pub fn take_chunks(&mut self) -> (VecDeque<Chunk>, u64) {
        (std::mem::take(&mut self.index_chunks), self.next_chunk)
    }
    /// Returns the number of pages read from the ring and the index.
    pub fn pages_read(&self) -> u64 {
        self.index_pages + self.pieces.iter().map(|c| c.1.blocks() as u64).sum::<u64>()
    }
    /// Returns the point where the next batch continues the chain.
    pub fn end(&self) -> ChainEnd {
        self.end
    }
}

/// Returns the index within the extent and the checksum of each payload block of an entry, in payload order.
pub fn block_checksums(entry: &Entry) -> Vec<(u32, Checksum)> {
    match entry {
        Entry::Write { first, count, large: false, checksums, .. } => {
            (0..*count).map(|i| (first + i, checksums[i as usize])).collect()
        }
        Entry::Fetch { masks, checksums, .. } => {
            (0..16u32).filter(|b| masks.data >> b & 1 == 1).map(|b| (b, checksums[b as usize])).collect()
        }
        _ => Vec::new(),
    }
}
