//! A simulated drive that does the worst that real drives are allowed to do.
//!
//! For each 4 KiB sector, a [`Medium`] tracks the durable content, the writes that no flush covers yet, and
//! the write in flight. The caller decides when each I/O completes and supplies all randomness.
//!
//! The model follows the media assumptions in `docs/internals/disk-format.md`:
//!
//! - I/Os complete in any order.
//! - Killing the process keeps every completed write, and any subset of the sectors in flight.
//! - A power loss keeps any subset of the unflushed sectors, and may tear sectors in flight.
//! - A completed FUA write is durable, but does nothing for other writes.
//! - A discard acts like a write of garbage.
//! - Rewriting a sector with identical bytes never damages it.

use proto::limits::BLOCK;
use proto::{Map, PageBuf, Payload};
use std::collections::{BTreeMap, BTreeSet};
use store::event::{IoId, IoOp, IoResult};
use store::format::layout::LayoutError;
use store::format::mkfs::{FormatParams, FormatStep, format};

/// The caller's RNG. It returns a number below its argument, which is at least 1.
pub type Rng<'a> = &'a mut dyn FnMut(u64) -> u64;

/// A write of one sector that is not durable yet.
#[derive(Clone)]
struct SectorWrite {
    io: IoId,
    /// The write's position in completion order, or `None` while it is in flight.
    stamp: Option<u64>,
    bytes: Payload,
}

#[derive(Clone)]
enum Pending {
    Read {
        first: u64,
        blocks: u32,
    },
    Write {
        first: u64,
        blocks: u64,
        fua: bool,
    },
    Discard {
        first: u64,
        blocks: u64,
    },
    /// Covers the writes whose stamps are at most `mark`.
    Flush {
        mark: u64,
    },
}

/// A simulated drive.
#[derive(Clone, Default)]
pub struct Medium {
    /// Size in bytes.
    size: u64,
    volatile: bool,
    /// The durable content of all sectors that are not entirely zero.
    durable: Map<u64, Payload>,
    /// Per sector, the writes that no flush covers yet, oldest first.
    unflushed: BTreeMap<u64, Vec<SectorWrite>>,
    pending: BTreeMap<IoId, Pending>,
    /// The number of completed writes.
    stamp: u64,
    /// Sectors that fail when they are read.
    unreadable: BTreeSet<u64>,
    /// True if every I/O fails.
    broken: bool,
    /// Set while flushes are ignored. Holds the stamp up to which they should have made writes durable.
    ignored_flush: Option<u64>,
}

impl Medium {
    /// Creates a zeroed drive of `size` bytes. If `volatile` is set, a completed write is only certain to
    /// survive a power loss after a flush.
    ///
    /// # Panics
    ///
    /// Panics if `size` is not a multiple of 4 KiB.
    pub fn new(size: u64, volatile: bool) -> Medium {
        assert!(size.is_multiple_of(BLOCK as u64), "the size must be a multiple of the sector size");
        Medium { size, volatile, ..Medium::default() }
    }
    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }
    /// Durably enlarges the drive to `new_size` bytes. The added sectors are zero.
    ///
    /// # Panics
    ///
    /// Panics if `new_size` is below the present size or is not a multiple of 4 KiB.
    pub fn grow(&mut self, new_size: u64) {
        assert!(
            new_size >= self.size && new_size.is_multiple_of(BLOCK as u64),
            "a drive grows by whole sectors"
        );
        self.size = new_size;
    }

    /// Returns true if the drive has a volatile write cache.
    pub fn is_volatile(&self) -> bool {
        self.volatile
    }
    /// Turns on a volatile write cache.
    pub fn enable_cache(&mut self) {
        self.volatile = true;
    }
    /// Returns the I/Os in flight, oldest first.
    pub fn in_flight(&self) -> impl Iterator<Item = IoId> + '_ {
        self.pending.keys().copied()
    }
    /// Returns the byte offsets of the sectors that are being written.
    pub fn sectors_in_flight(&self) -> Vec<u64> {
        let writing =
            self.unflushed.iter().filter(|(_, writes)| writes.iter().any(|write| write.stamp.is_none()));
        writing.map(|(at, _)| at * BLOCK as u64).collect()
    }
    /// Returns true if no I/O is in flight.
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }
    /// Returns the number of sectors that a power loss could still change.
    pub fn unflushed(&self) -> usize {
        self.unflushed.len()
    }

    /// Writes bytes immediately and durably, for formatting and for tests.
    pub fn put(&mut self, offset: u64, bytes: &Payload) {
        let first = self.sector(offset, bytes.blocks() as u64);
        for i in 0..bytes.blocks() {
            self.make_durable(first + i as u64, &bytes.slice(i, 1));
        }
    }
    /// Reads blocks immediately. Each sector has the content of its newest completed write.
    pub fn get(&self, offset: u64, blocks: u32) -> Payload {
        let first = self.sector(offset, u64::from(blocks));
        if let (1, Some(bytes)) = (blocks, self.newest(first)) {
            return bytes.clone();
        }
        let mut out = PageBuf::for_overwrite(blocks as usize);
        for (i, chunk) in out.bytes_mut().as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
            match self.newest(first + i as u64) {
                Some(bytes) => chunk.copy_from_slice(bytes.bytes()),
                None => chunk.fill(0),
            }
        }
        out.freeze()
    }

    /// Returns true if the sector at `offset` was discarded and has not been written since.
    pub fn is_discarded(&self, offset: u64) -> bool {
        self.newest(self.sector(offset, 1)).is_some_and(|bytes| bytes.bytes() == DISCARDED)
    }

    /// Returns a hash of the drive's contents, for comparing the outcome of two simulator runs.
    pub fn content_hash(&self) -> u64 {
        let sectors: BTreeSet<u64> = self.durable.keys().chain(self.unflushed.keys()).copied().collect();
        let contents: Vec<_> = sectors.into_iter().map(|s| (s, self.newest(s).map(Payload::bytes))).collect();
        proto::collections::stable_hash(&contents)
    }

    /// Starts an I/O.
    ///
    /// # Panics
    ///
    /// Panics on operations that a correct store never issues: a second write in flight on a sector, an
    /// unaligned or out-of-range I/O, or a duplicate id.
    pub fn submit(&mut self, io: IoId, op: IoOp) {
        let pending = match op {
            IoOp::Read { offset, blocks } => {
                Pending::Read { first: self.sector(offset, u64::from(blocks)), blocks }
            }
            IoOp::Write { offset, pieces, fua } => {
                let blocks = pieces.iter().map(|p| p.blocks() as u64).sum();
                let first = self.sector(offset, blocks);
                let mut at = first;
                for piece in &pieces {
                    for i in 0..piece.blocks() {
                        self.begin_write(io, at, piece.slice(i, 1));
                        at += 1;
                    }
                }
                Pending::Write { first, blocks, fua }
            }
            IoOp::Discard { offset, blocks } => {
                let blocks = u64::from(blocks);
                let garbage = Payload::copy_of(&DISCARDED);
                let first = self.sector(offset, blocks);
                (first..first + blocks).for_each(|at| self.begin_write(io, at, garbage.clone()));
                Pending::Discard { first, blocks }
            }
            IoOp::Flush => Pending::Flush { mark: self.stamp },
        };
        assert!(self.pending.insert(io, pending).is_none(), "the I/O id is already in flight");
    }

    /// Completes an I/O and returns its result.
    ///
    /// # Panics
    ///
    /// Panics if the I/O is not in flight.
    pub fn complete(&mut self, io: IoId) -> IoResult {
        let pending = self.pending.remove(&io).expect("the completed I/O was submitted");
        if self.broken {
            self.discard_write(io);
            return IoResult::Failed(EIO);
        }
        match pending {
            Pending::Read { first, blocks } => self.complete_read(first, blocks),
            Pending::Write { first, blocks, .. } | Pending::Discard { first, blocks } => {
                self.stamp += 1;
                let mut fua = matches!(pending, Pending::Write { fua: true, .. });
                if fua && let Some(ignored_flush) = &mut self.ignored_flush {
                    *ignored_flush = self.stamp;
                    fua = false;
                }
                for at in first..first + blocks {
                    self.complete_sector(io, at, fua);
                }
                if matches!(pending, Pending::Write { .. }) { IoResult::Written } else { IoResult::Discarded }
            }
            Pending::Flush { mark } => {
                match &mut self.ignored_flush {
                    Some(ignored_flush) => *ignored_flush = mark.max(*ignored_flush),
                    None => self.flush_to(mark),
                }
                IoResult::Flushed
            }
        }
    }

    /// From now on, reports flushes as successful without performing them, and ignores FUA.
    pub fn ignore_flushes(&mut self) {
        self.ignored_flush.get_or_insert_default();
    }
    /// Performs flushes again, and catches up on the ignored ones.
    pub fn honor_flushes(&mut self) {
        if let Some(ignored_flush) = self.ignored_flush.take() {
            self.flush_to(ignored_flush);
        }
    }
    /// Returns whether a write that was reported as durable could still be undone by a power loss.
    pub fn has_ignored_writes(&self) -> bool {
        let Some(reported) = self.ignored_flush else { return false };
        self.unflushed.values().flatten().any(|write| write.stamp.is_some_and(|stamp| stamp <= reported))
    }
    /// Returns the number of writes that have completed so far.
    pub fn completed_writes(&self) -> u64 {
        self.stamp
    }
    /// Makes the first `count` completed writes durable, as a drive may do at any time.
    pub fn persist_first(&mut self, count: u64) {
        self.flush_to(count);
    }
    /// Makes all completed writes durable, as a drive may do at any time.
    pub fn persist_completed(&mut self) {
        self.flush_to(self.stamp);
    }

    /// Simulates the death of the process. Completed writes remain, and a random subset of the sectors in
    /// flight is written.
    pub fn kill(&mut self, rng: Rng<'_>) {
        let percent = [0, 50, 100][usize::try_from(rng(3)).expect("below 3")];
        self.stamp += 1;
        let stamp = self.stamp;
        for writes in self.unflushed.values_mut() {
            writes.retain_mut(|write| write.stamp.is_some() || rng(100) < percent);
            for write in writes {
                write.stamp.get_or_insert(stamp);
            }
        }
        self.unflushed.retain(|_, writes| !writes.is_empty());
        self.pending.clear();
        if !self.volatile {
            self.flush_to(stamp);
        }
    }

    /// Simulates a power loss. Each sector keeps its durable content or any later write, and a write in
    /// flight may be torn.
    pub fn power_loss(&mut self, rng: Rng<'_>) {
        let percent = [0, 20, 50, 80, 100][usize::try_from(rng(5)).expect("below 5")];
        for (at, writes) in std::mem::take(&mut self.unflushed) {
            if rng(100) >= percent {
                continue;
            }
            let last = writes.len() as u64 - 1;
            let pick = if rng(100) < 70 { last } else { rng(last + 1) };
            let pick = usize::try_from(pick).expect("an index");
            let before = match pick {
                0 => self.durable.get(&at).cloned(),
                i => Some(writes[i - 1].bytes.clone()),
            };
            let chosen = &writes[pick];
            let tears = chosen.stamp.is_none() && rng(100) < 40;
            let bytes = if tears { torn(before.as_ref(), &chosen.bytes, rng) } else { chosen.bytes.clone() };
            self.make_durable(at, &bytes);
        }
        self.pending.clear();
    }

    /// Durably flips one bit of the sector at `offset`.
    pub fn flip_bit(&mut self, offset: u64, bit: u32) {
        let at = self.sector(offset, 1);
        let mut page = PageBuf::copy_of(self.get(offset, 1).bytes());
        page.bytes_mut()[(bit as usize / 8) % BLOCK] ^= 1 << (bit % 8);
        self.unflushed.remove(&at);
        self.make_durable(at, &page.freeze());
    }
    /// Durably replaces the sector at `offset`, to inject a fault. Returns false and does nothing if a write
    /// of that sector is in flight.
    pub fn replace(&mut self, offset: u64, bytes: &Payload) -> bool {
        let at = self.sector(offset, 1);
        if self.unflushed.get(&at).is_some_and(|writes| writes.iter().any(|write| write.stamp.is_none())) {
            return false;
        }
        self.unflushed.remove(&at);
        self.make_durable(at, bytes);
        true
    }
    /// Returns whether no write to the sector at `offset` could still be undone by a power loss.
    pub fn is_durable(&self, offset: u64) -> bool {
        !self.unflushed.contains_key(&self.sector(offset, 1))
    }
    /// Makes reads of the sector at `offset` fail until it is written again.
    pub fn make_unreadable(&mut self, offset: u64) {
        let at = self.sector(offset, 1);
        self.unreadable.insert(at);
    }
    /// Undoes [`Medium::make_unreadable`] for all sectors, which still have their contents.
    pub fn make_all_readable(&mut self) {
        self.unreadable.clear();
    }
    /// Makes every I/O fail from now on.
    pub fn fail_all_io(&mut self) {
        self.broken = true;
    }

    /// Lets I/O succeed again. The contents are unchanged.
    pub fn restore_io(&mut self) {
        self.broken = false;
    }

    fn sector(&self, offset: u64, blocks: u64) -> u64 {
        assert!(offset.is_multiple_of(BLOCK as u64), "the I/O is not aligned");
        assert!(
            blocks > 0 && offset + blocks * BLOCK as u64 <= self.size,
            "the I/O is empty or beyond the end of the drive"
        );
        offset / BLOCK as u64
    }
    fn newest(&self, at: u64) -> Option<&Payload> {
        let unflushed =
            self.unflushed.get(&at).and_then(|write| write.iter().rev().find(|write| write.stamp.is_some()));
        unflushed.map(|write| &write.bytes).or_else(|| self.durable.get(&at))
    }
    fn begin_write(&mut self, io: IoId, at: u64, bytes: Payload) {
        let writes = self.unflushed.entry(at).or_default();
        assert!(writes.iter().all(|write| write.stamp.is_some()), "two writes in flight on sector {at}");
        writes.push(SectorWrite { io, stamp: None, bytes });
    }
    fn complete_sector(&mut self, io: IoId, at: u64, fua: bool) {
        self.unreadable.remove(&at);
        let writes = self.unflushed.get_mut(&at).expect("in flight on this sector");
        let copy = writes.iter_mut().rfind(|write| write.io == io).expect("this write's copy");
        copy.stamp = Some(self.stamp);
        if fua || !self.volatile {
            let bytes = copy.bytes.clone();
            self.unflushed.remove(&at);
            self.make_durable(at, &bytes);
        }
    }
    fn complete_read(&self, first: u64, blocks: u32) -> IoResult {
        if (first..first + u64::from(blocks)).any(|at| self.unreadable.contains(&at)) {
            return IoResult::Failed(EIO);
        }
        let mut out = self.get(first * BLOCK as u64, blocks);
        let racing = |at: u64| self.unflushed.get(&at)?.iter().find(|write| write.stamp.is_none());
        if (first..first + u64::from(blocks)).any(|at| racing(at).is_some()) {
            // A read that races a write returns half of each version, to expose code that allows such a race.
            let mut page = PageBuf::copy_of(out.bytes());
            for (i, chunk) in page.bytes_mut().as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
                if let Some(write) = racing(first + i as u64) {
                    chunk[BLOCK / 2..].copy_from_slice(&write.bytes.bytes()[BLOCK / 2..]);
                }
            }
            out = page.freeze();
        }
        IoResult::Read(out)
    }
    fn flush_to(&mut self, mark: u64) {
        let mut settled = Vec::new();
        self.unflushed.retain(|at, writes| {
            if let Some(last) = writes.iter().rposition(|write| write.stamp.is_some_and(|s| s <= mark)) {
                settled.push((*at, writes[last].bytes.clone()));
                writes.drain(..=last);
            }
            !writes.is_empty()
        });
        for (at, bytes) in settled {
            self.make_durable(at, &bytes);
        }
    }
    fn make_durable(&mut self, at: u64, bytes: &Payload) {
        if bytes.bytes() == [0; BLOCK] {
            self.durable.remove(&at);
        } else {
            self.durable.insert(at, bytes.clone());
        }
    }
    fn discard_write(&mut self, io: IoId) {
        self.unflushed.retain(|_, writes| {
            writes.retain(|write| write.io != io);
            !writes.is_empty()
        });
    }
}

/// The content of a discarded sector. It is not zero, because devices do not promise that.
const DISCARDED: [u8; BLOCK] = [0xd5; BLOCK];
/// The `errno` of a generic I/O error.
const EIO: i32 = 5;

/// Returns a partially written sector: a prefix of the new bytes followed by the old bytes, sometimes with
/// garbage where the two differ.
fn torn(before: Option<&Payload>, after: &Payload, rng: Rng<'_>) -> Payload {
    let mut page = before.map_or_else(|| PageBuf::zeroed(1), |b| PageBuf::copy_of(b.bytes()));
    if page.bytes() == after.bytes() {
        return after.clone();
    }
    let cut = usize::try_from(rng(8)).expect("below 8") * (BLOCK / 8);
    page.bytes_mut()[..cut].copy_from_slice(&after.bytes()[..cut]);
    if rng(4) == 0 {
        let noise = rng(256).to_le_bytes()[0];
        for (old, new) in page.bytes_mut().iter_mut().zip(after.bytes()).skip(cut).take(512) {
            if old != new {
                *old ^= noise;
            }
        }
    }
    page.freeze()
}

impl Medium {
    /// Formats this medium, which must contain only zeroes.
    ///
    /// # Errors
    ///
    /// Fails if the medium is too small or too large.
    pub fn format(&mut self, params: &FormatParams) -> Result<(), LayoutError> {
        for step in format(params)? {
            if let FormatStep::Write { offset, bytes } = step {
                self.put(offset, &bytes);
            }
        }
        Ok(())
    }
}

impl store::view::ReadPage for Medium {
    fn read_page(&self, offset: u64) -> Option<Payload> {
        (!self.unreadable.contains(&self.sector(offset, 1))).then(|| self.get(offset, 1))
    }
}
#[cfg(test)]
mod tests {
    use super::*;

    fn page(fill: u8) -> Payload {
        Payload::copy_of(&[fill; BLOCK])
    }
    fn write(medium: &mut Medium, io: u64, at: u64, fill: u8) {
        medium.submit(
            IoId(io),
            IoOp::Write { offset: at * BLOCK as u64, pieces: [page(fill)].into(), fua: false },
        );
    }

    #[test]
    fn a_flush_covers_only_earlier_completions() {
        let mut medium = Medium::new(1 << 20, true);
        write(&mut medium, 1, 0, 1);
        medium.complete(IoId(1));
        medium.submit(IoId(2), IoOp::Flush);
        write(&mut medium, 3, 1, 2);
        medium.complete(IoId(3));
        medium.complete(IoId(2));
        medium.power_loss(&mut |_| 0); // No unflushed sector survives.
        assert_eq!(medium.get(0, 1), page(1));
        assert_eq!(medium.get(4096, 1), page(0));
    }

    #[test]
    fn an_ignored_flush_does_not_protect_writes() {
        for ignored in [false, true] {
            let mut medium = Medium::new(1 << 20, true);
            medium.ignore_flushes();
            write(&mut medium, 1, 0, 1);
            medium.complete(IoId(1));
            medium.submit(IoId(2), IoOp::Flush);
            medium.complete(IoId(2));
            if !ignored {
                medium.honor_flushes();
            }
            medium.power_loss(&mut |_| 0);
            assert_eq!(medium.get(0, 1), page(u8::from(!ignored)));
        }
    }

    #[test]
    fn fua_protects_only_its_own_write() {
        let mut medium = Medium::new(1 << 20, true);
        write(&mut medium, 1, 0, 1);
        medium.complete(IoId(1));
        medium.submit(IoId(2), IoOp::Write { offset: 4096, pieces: [page(2)].into(), fua: true });
        medium.complete(IoId(2));
        medium.power_loss(&mut |_| 0);
        assert_eq!((medium.get(0, 1), medium.get(4096, 1)), (page(0), page(2)));
    }

    #[test]
    fn a_kill_keeps_completed_writes() {
        let mut medium = Medium::new(1 << 20, true);
        write(&mut medium, 1, 0, 1);
        medium.complete(IoId(1));
        write(&mut medium, 2, 0, 2);
        medium.kill(&mut |n| u64::from(n == 100) * 99); // No sector in flight is written.
        assert_eq!(medium.get(0, 1), page(1));
        assert!(medium.is_idle());
    }

    #[test]
    fn without_a_cache_completed_writes_are_durable() {
        let mut medium = Medium::new(1 << 20, false);
        write(&mut medium, 1, 0, 1);
        medium.complete(IoId(1));
        medium.power_loss(&mut |_| 0);
        assert_eq!(medium.get(0, 1), page(1));
    }

    #[test]
    #[should_panic(expected = "two writes in flight")]
    fn two_writes_in_flight_on_a_sector_are_a_bug() {
        let mut medium = Medium::new(1 << 20, true);
        write(&mut medium, 1, 0, 1);
        write(&mut medium, 2, 0, 2);
    }
}
