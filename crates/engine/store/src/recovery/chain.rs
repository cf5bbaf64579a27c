//! Finds the journal's batches that a mount must replay.
//!
//! The journal is a ring of headers. A *batch* is one header, whose *entries* describe changes, and the data
//! that was written to free pages at the same time. A *large write* is an entry for a whole 64 KiB extent.
//! Each header has the checksum of its predecessor, so the batches form a *chain* from the *tail*, where the
//! last checkpoint ended.
//!
//! A crash may tear the last batches. The chain must then end before the first incomplete one, or garbage
//! would replace older data. But if a missing batch is known to have been complete, ending there would
//! silently lose acknowledged writes, so the mount fails instead.
//!
//! [`Walk`] follows the chain of headers from the tail. It then verifies the data of every batch that is not
//! recorded as flushed, and ends the chain before the first incomplete one. The data of flushed batches is
//! not read.
//!
//! The walk performs no I/O itself. [`Walk::step`] returns the next read that it needs.

use crate::format::entry::{self, Entry, FLAG_LARGE};
use crate::format::header::{Decoded, Header};
use crate::format::layout::{HEADER_PAGES_MAX, Pages};
use crate::format::superblock::Superblock;
use crate::journal::{JournalPoint, MAX_BATCHES_IN_FLIGHT};
use crate::recovery::decide::{CHAIN, ChainVerdict, DATA, DataVerdict, decide};
use proto::Payload;
use proto::bugs::Bug;
use proto::limits::BLOCK;
use proto::record::Checksum;
use std::collections::{BTreeSet, VecDeque};

/// Maximum pages per read.
const READ_PAGES: u32 = 256;
/// The pages behind the last header that are searched for the evidence of a lost header.
const LOOKAHEAD_PAGES: u64 = 256;
/// The last batches whose data is verified on a drive that has lost flushed writes, whatever the headers say. Older data
/// that is bad is left to the other replicas, because ending the chain there would give up more.
const DISTRUSTED_BATCHES: u64 = 32;

/// A batch of the chain.
#[derive(Clone, Debug)]
pub struct Link {
    /// The fields of its header.
    pub header: Header,
    /// The length of the header in pages.
    pub pages: u64,
    /// The checksum of the header.
    pub crc: u32,
    /// The entries, in journal order.
    pub entries: Vec<Entry>,
    /// The pages that hold their data, in the same order.
    pub payload: Vec<Pages>,
}

/// The result of [`Walk::step`]: a read to perform, or the outcome of the walk.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Read these blocks, and pass them to [`Walk::supply`].
    Read { offset: u64, blocks: u32 },
    /// The page at this byte offset would end the chain but is unreadable. It may hold an acknowledged write.
    Unreadable(u64),
    /// The chain is complete.
    End,
    /// A flushed batch is missing.
    Lost,
}

/// The way in which the last mount may have ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// Only the process has died, so every completed write is there.
    Process,
    /// The machine has restarted, but the drive claims to have no volatile cache.
    Reboot,
    /// Completed writes may be lost, and so the data of large writes.
    CacheLost,
}

/// A block of an unflushed batch, which must be verified.
struct Check {
    /// The index of its batch in [`Walk::links`].
    link: usize,
    offset: u64,
    checksum: u32,
    /// True for a large write on a drive that may have lost its cache.
    is_in_doubt: bool,
}

/// The state of a walk along the journal.
pub struct Walk {
    superblock: Superblock,
    crash: Crash,
    /// Once the chain has ended, the positions that are yet to be searched for later headers.
    search: Option<std::ops::Range<u64>>,
    /// The highest sequence number known to be flushed.
    pub flushed: u64,
    /// The batches found so far.
    pub links: Vec<Link>,
    /// The pages of the ring from position `window_start` on. Unreadable ones are zero, which matches no
    /// header.
    window: Vec<u8>,
    window_start: u64,
    /// The byte offsets of unreadable pages.
    unreadable: BTreeSet<u64>,
    /// The byte offset and the number of pages of the last read.
    requested: (u64, u32),
    /// The most pages for the next read. A failure halves it, so that a bad sector does not hide its
    /// neighbors.
    read_limit: u32,
    /// The blocks that are yet to be verified. It is `None` until all headers are known.
    checks: Option<VecDeque<Check>>,
    /// On a drive that has lost flushed writes, the batch before which the chain must end.
    limit: Option<u64>,
}

impl Walk {
    pub fn new(superblock: &Superblock, crash: Crash) -> Walk {
        Walk {
            superblock: superblock.clone(),
            crash,
            search: None,
            flushed: superblock.tail_seq - 1,
            links: Vec::new(),
            window: Vec::new(),
            window_start: superblock.tail,
            unreadable: BTreeSet::new(),
            requested: (0, 0),
            read_limit: READ_PAGES,
            // A clean shutdown leaves the journal empty.
            checks: if superblock.clean { Some(VecDeque::new()) } else { None },
            limit: None,
        }
    }

    /// Starts a walk on a drive that is known to have lost flushed writes. The chain ends before the batch `limit`.
    pub fn after_loss(superblock: &Superblock, limit: u64) -> Walk {
        Walk { limit: Some(limit), ..Walk::new(superblock, Crash::CacheLost) }
    }

    /// Returns the point where the next batch continues the chain.
    pub fn end(&self) -> JournalPoint {
        let Superblock { tail: position, tail_seq: seq, tail_prev: prev, .. } = self.superblock;
        self.links.last().map_or(JournalPoint { position, seq, prev }, |link| JournalPoint {
            position: link.header.position + link.pages,
            seq: link.header.seq + 1,
            prev: link.crc,
        })
    }

    /// Advances as far as the data read so far allows. Salvage may continue after `Lost` and `Unreadable`.
    pub fn step(&mut self) -> Step {
        // All headers come first, because a later one can show that a batch needs no verification.
        if self.checks.is_none()
            && let Some(step) = self.follow_headers()
        {
            return step;
        }

        let Some(checks) = &self.checks else { return Step::End };
        let Some(&Check { offset, .. }) = checks.front() else { return Step::End };
        if self.unreadable.contains(&offset) {
            return match self.judge(None) {
                DataVerdict::Refuse => Step::Unreadable(offset),
                DataVerdict::Take | DataVerdict::Cut => Step::End,
            };
        }

        // The pages of a batch are mostly adjacent, so one read verifies many blocks.
        let adjacent = checks
            .iter()
            .zip(0..READ_PAGES)
            .take_while(|(check, index)| check.offset == offset + u64::from(*index) * BLOCK as u64);
        self.request(offset, adjacent.count() as u64)
    }

    fn request(&mut self, offset: u64, pages: u64) -> Step {
        let blocks = u32::try_from(pages).unwrap_or(u32::MAX).min(self.read_limit);
        self.requested = (offset, blocks);
        Step::Read { offset, blocks }
    }

    /// Supplies the result of a [`Step::Read`], which is empty if the read failed.
    pub fn supply(&mut self, bytes: Payload) {
        let (offset, blocks) = self.requested;

        // A failed read of several pages consumes nothing, so the next step repeats its first half. Only a
        // page that fails on its own counts as unreadable.
        self.read_limit = if bytes.is_empty() && blocks > 1 { blocks / 2 } else { READ_PAGES };
        if bytes.is_empty() && blocks == 1 {
            self.unreadable.insert(offset);
            self.window.extend([0; BLOCK]);
        } else if self.checks.is_none() {
            self.window.extend_from_slice(bytes.bytes());
        } else {
            for page in bytes.bytes().as_chunks::<BLOCK>().0 {
                if self.judge(Some(page)) != DataVerdict::Take {
                    break;
                }
            }
        }
    }

    /// Applies the [`DATA`] table to the next block, and ends the chain before its batch unless it is intact.
    /// `page` is `None` if the block is unreadable.
    fn judge(&mut self, page: Option<&[u8]>) -> DataVerdict {
        let checks = self.checks.as_mut().expect("all headers are known");
        let check = checks.pop_front().expect("the block was requested");
        let matches = match page {
            Some(page) => {
                Checksum::of(self.superblock.cluster, page).0 == check.checksum
                    || Bug::ReplayUnverified.fires()
            }
            None => false,
        };

        let verdict = decide(DATA, [page.is_some(), matches, check.is_in_doubt]);
        if verdict != DataVerdict::Take {
            // Later batches go too, even intact ones, because their entries may depend on this batch.
            checks.clear();
            self.links.truncate(check.link);
        }
        verdict
    }

    fn window_index(&self, position: u64) -> usize {
        usize::try_from(position - self.window_start).expect("within the window") * BLOCK
    }

    /// Returns the length in pages that the header at a position claims, and the header if it is intact.
    fn header_at(&self, position: u64) -> (u64, Option<Decoded<'_>>) {
        let bytes = &self.window[self.window_index(position)..];
        let pages = Header::claimed_pages(bytes, self.superblock.drive).unwrap_or(1);
        (pages as u64, Header::decode(&bytes[..pages * BLOCK], self.superblock.drive))
    }

    /// Returns the newest batch that must be complete on the drive, given that this header was written.
    fn complete_by(&self, header: &Header) -> u64 {
        // At most two batches are in flight, so batch n - 2 had completed when batch n was sealed. That
        // proves that it is on the drive only if the drive has kept its power.
        let applied = header.seq.saturating_sub(MAX_BATCHES_IN_FLIGHT as u64);
        header.flushed.max(if self.crash == Crash::Process { applied } else { 0 })
    }

    /// Appends the headers in the window, and then searches behind them. Returns `None` once the chain has
    /// ended without a loss.
    fn follow_headers(&mut self) -> Option<Step> {
        assert!(self.checks.is_none(), "batches behind a cut would join the chain again");

        let outcome = loop {
            let end = self.end();
            let next = self.superblock.layout.batch_start(end.position);
            let position = self.search.as_ref().map_or(next, |search| search.start);
            if let Some(read) = self.extend_window(position) {
                return Some(read);
            }

            // The ring is never erased, so it also has intact headers of earlier laps and earlier mounts.
            let (pages, found) = self.header_at(position);
            let found = found.filter(|found| {
                (found.header.position, found.header.mount_count) == (position, self.superblock.mount_count)
            });
            let header = found.as_ref().map(|found| found.header);
            let is_next = position == next
                && header.is_some_and(|header| (header.seq, header.prev) == (end.seq, end.prev));
            let link = found.and_then(|found| self.link(found, pages));

            // A torn header and one that went bad after its flush look alike. Only a later header can show
            // that the missing batch was complete, and so must not be skipped.
            let was_complete = header.is_some_and(|header| self.complete_by(&header) >= end.seq);
            match (decide(CHAIN, [is_next, link.is_some(), was_complete]), link) {
                (ChainVerdict::Take, Some(link)) => {
                    self.flushed = self.flushed.max(link.header.flushed);
                    self.links.push(link);
                }
                (ChainVerdict::End, _) => {
                    // An unreadable page matters only where the chain would continue, because it may hold the
                    // header of an acknowledged batch.
                    if position == next
                        && let Some(offset) = self.first_unreadable(position, pages)
                    {
                        break Some(Step::Unreadable(offset));
                    }

                    let limit = self.search_limit(position, header);
                    if position >= limit {
                        break None;
                    }
                    self.search = Some(position + 1..limit);
                }
                _ => break Some(Step::Lost),
            }
        };

        if let Some(limit) = self.limit {
            self.links.retain(|link| link.header.seq < limit);
        }

        // The checks are listed after a loss too, so that salvage can use the chain up to here.
        self.checks = Some(self.list_checks());
        outcome
    }

    /// Returns the next read, unless the window already has room for the longest header at `position`.
    fn extend_window(&mut self, position: u64) -> Option<Step> {
        let unread = self.window_start + (self.window.len() / BLOCK) as u64;
        if unread >= position + HEADER_PAGES_MAX as u64 {
            return None;
        }

        self.window.drain(..self.window_index(position.min(unread)));
        self.window_start = position.min(unread);

        // A read stops at the end of the ring.
        let layout = &self.superblock.layout;
        Some(self.request(layout.journal(unread), layout.journal_pages - layout.ring(unread)))
    }

    /// Returns the byte offset of the first unreadable page among `pages` pages of the ring from `position`
    /// on.
    fn first_unreadable(&self, position: u64, pages: u64) -> Option<u64> {
        let mut offsets =
            (position..position + pages).map(|position| self.superblock.layout.journal(position));
        offsets.find(|offset| self.unreadable.contains(offset))
    }

    /// Returns the position at which the search behind the chain ends, after it has `found` a header or none
    /// at `position`.
    fn search_limit(&self, position: u64, found: Option<Header>) -> u64 {
        match &self.search {
            Some(search) if found.is_none() => search.end,
            // Each header that is found extends the search, because its successors know of later flushes.
            _ => position + LOOKAHEAD_PAGES.min(self.superblock.layout.journal_pages),
        }
    }

    /// Decodes the entries of an intact header of `pages` pages. Returns `None` if they are invalid.
    fn link(&self, Decoded { header, crc, units, payload }: Decoded<'_>, pages: u64) -> Option<Link> {
        let layout = &self.superblock.layout;
        let entries = entry::parse(units, layout)?;

        // The replay hands out the listed pages without further checks, so they must match the entries.
        let blocks: usize = entries.iter().map(|entry| entry::payload_blocks(&entry.raw)).sum();
        let is_valid = header.flushed < header.seq
            && payload.iter().all(|pages| pages.physical < layout.extents)
            && payload.iter().map(|pages| pages.count()).sum::<u64>() == blocks as u64;
        is_valid.then_some(Link { header, pages, crc, entries, payload })
    }

    /// Lists the blocks of the batches that may be incomplete, in journal order.
    fn list_checks(&self) -> VecDeque<Check> {
        let mut checks = VecDeque::new();

        // A wrong block in a complete batch is corruption, which a read detects and another replica repairs.
        // Cutting the chain there would lose acknowledged writes.
        let mut complete =
            self.links.last().map_or(0, |link| self.complete_by(&link.header)).max(self.flushed);
        let last = self.end().seq - 1;
        if self.limit.is_some() {
            complete = complete.min(last.saturating_sub(DISTRUSTED_BATCHES));
        }
        for (link, batch) in self.links.iter().enumerate().filter(|(_, batch)| batch.header.seq > complete) {
            let pages = batch.payload.iter().flat_map(|pages| pages.iter());
            let checksums = batch.entries.iter().flat_map(|entry| entry::payload_checksums(&entry.raw));
            for (page, (_, checksum)) in pages.zip(checksums) {
                let offset = self.superblock.layout.data(page);
                checks.push_back(Check { link, offset, checksum, is_in_doubt: false });
            }

            // Only the last batches can have been in flight. The large writes of an earlier one had
            // completed, and can be missing only if the drive has lost its cache.
            let is_in_doubt = self.crash == Crash::CacheLost;
            let was_in_flight = batch.header.seq + MAX_BATCHES_IN_FLIGHT as u64 > last;
            if !is_in_doubt && !was_in_flight {
                continue;
            }
            for Entry { raw, .. } in batch.entries.iter().filter(|entry| entry.raw.flags == FLAG_LARGE) {
                if !is_in_doubt && Bug::ReplayLargeUnverified.fires() {
                    continue;
                }
                for (page, checksum) in Pages::whole(entry::target_of(raw)).iter().zip(raw.checksums) {
                    let offset = self.superblock.layout.data(page);
                    checks.push_back(Check { link, offset, checksum: checksum.get(), is_in_doubt });
                }
            }
        }
        checks
    }
}
