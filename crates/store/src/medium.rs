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
//! - Rewriting a sector with identical bytes never damages it.

use crate::event::{IoId, IoOp, IoResult};
use proto::limits::BLOCK;
use proto::{Map, PageBuf, Payload};
use std::collections::{BTreeMap, BTreeSet};

/// The caller's RNG. It returns a number below its argument, which is at least 1.
pub type Dice<'a> = &'a mut dyn FnMut(u64) -> u64;

/// A write of one sector that is not durable yet.
#[derive(Clone)]
struct Copy {
    io: IoId,
    /// The write's position in completion order, or `None` while it is in flight.
    stamp: Option<u64>,
    bytes: Payload,
}

#[derive(Clone)]
enum Flight {
    Read {
        first: u64,
        blocks: u32,
    },
    Write {
        first: u64,
        blocks: u64,
    },
    /// Covers the writes whose stamps are at most `mark`.
    Flush {
        mark: u64,
    },
}

/// A simulated drive.
#[derive(Clone)]
pub struct Medium {
    /// Size in bytes.
    size: u64,
    volatile: bool,
    /// The durable content of all sectors that are not entirely zero.
    durable: Map<u64, Payload>,
    /// Per sector, the writes that no flush covers yet, oldest first.
    recent: BTreeMap<u64, Vec<Copy>>,
    flights: BTreeMap<IoId, Flight>,
    /// The number of completed writes.
    stamp: u64,
    /// Sectors that fail when they are read.
    unreadable: BTreeSet<u64>,
    /// True if every I/O fails.
    broken: bool,
    /// Set while flushes are ignored. Holds the stamp up to which they should have made writes durable.
    lied: Option<u64>,
}

impl Medium {
    /// Creates a zeroed drive of `size` bytes. If `volatile` is set, a completed write is only certain to
    /// survive a power loss after a flush.
    ///
    /// # Panics
    ///
    /// Panics if `size` is not a multiple of 4 KiB.
    #[must_use]
    pub fn new(size: u64, volatile: bool) -> Medium {
        assert!(size.is_multiple_of(BLOCK as u64), "a drive is whole sectors");
        Medium {
            size,
            volatile,
            durable: Map::default(),
            recent: BTreeMap::new(),
            flights: BTreeMap::new(),
            stamp: 0,
            unreadable: BTreeSet::new(),
            broken: false,
            lied: None,
        }
    }
    /// Returns the size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }
    /// Returns true if the drive has a volatile write cache.
    #[must_use]
    pub fn is_volatile(&self) -> bool {
        self.volatile
    }
    /// Returns the I/Os in flight, oldest first.
    pub fn in_flight(&self) -> impl Iterator<Item = IoId> + '_ {
        self.flights.keys().copied()
    }
    /// Returns true if no I/O is in flight.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.flights.is_empty()
    }
    /// Returns the number of sectors that a power loss could still change.
    #[must_use]
    pub fn unflushed(&self) -> usize {
        self.recent.len()
    }

    /// Writes bytes immediately and durably, for formatting and for tests.
    pub fn put(&mut self, offset: u64, bytes: &Payload) {
        let first = self.sector(offset, bytes.blocks() as u64);
        for i in 0..bytes.blocks() {
            self.settle(first + i as u64, &bytes.slice(i, 1));
        }
    }
    /// Reads blocks immediately. Each sector has the content of its newest completed write.
    #[must_use]
    pub fn get(&self, offset: u64, blocks: u32) -> Payload {
        let first = self.sector(offset, u64::from(blocks));
        if let (1, Some(bytes)) = (blocks, self.newest(first)) {
            return bytes.clone();
        }
        let mut out = PageBuf::for_overwrite(blocks as usize);
        for (i, chunk) in out.bytes_mut().chunks_exact_mut(BLOCK).enumerate() {
            match self.newest(first + i as u64) {
                Some(bytes) => chunk.copy_from_slice(bytes.bytes()),
                None => chunk.fill(0),
            }
        }
        out.freeze()
    }

    /// Returns a hash of the drive's contents, for comparing the outcome of two simulator runs.
    #[must_use]
    pub fn content_hash(&self) -> u64 {
        let sectors: BTreeSet<u64> = self.durable.keys().chain(self.recent.keys()).copied().collect();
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
        let flight = match op {
            IoOp::Read { offset, blocks } => {
                Flight::Read { first: self.sector(offset, u64::from(blocks)), blocks }
            }
            IoOp::Write { offset, pieces } => {
                let blocks = pieces.iter().map(|p| p.blocks() as u64).sum();
                let first = self.sector(offset, blocks);
                let mut at = first;
                for piece in &pieces {
                    for i in 0..piece.blocks() {
                        self.begin_write(io, at, piece.slice(i, 1));
                        at += 1;
                    }
                }
                Flight::Write { first, blocks }
            }
            IoOp::Flush => Flight::Flush { mark: self.stamp },
        };
        assert!(self.flights.insert(io, flight).is_none(), "an I/O's number is used once");
    }

    /// Completes an I/O and returns its result.
    ///
    /// # Panics
    ///
    /// Panics if the I/O is not in flight.
    pub fn complete(&mut self, io: IoId) -> IoResult {
        let flight = self.flights.remove(&io).expect("only what is in flight completes");
        if self.broken {
            self.forget(io);
            return IoResult::Failed(EIO);
        }
        match flight {
            Flight::Read { first, blocks } => self.complete_read(first, blocks),
            Flight::Write { first, blocks } => {
                self.stamp += 1;
                for at in first..first + blocks {
                    self.complete_sector(io, at);
                }
                IoResult::Written
            }
            Flight::Flush { mark } => {
                match &mut self.lied {
                    Some(lied) => *lied = mark,
                    None => self.flushed(mark),
                }
                IoResult::Flushed
            }
        }
    }

    /// From now on, reports flushes as successful without performing them.
    pub fn lie(&mut self) {
        self.lied.get_or_insert_default();
    }
    /// Performs flushes again, and catches up on the ignored ones.
    pub fn come_clean(&mut self) {
        if let Some(lied) = self.lied.take() {
            self.flushed(lied);
        }
    }

    /// Simulates the death of the process. Completed writes remain, and a random subset of the sectors in
    /// flight is written.
    pub fn kill(&mut self, dice: Dice<'_>) {
        let percent = [0, 50, 100][usize::try_from(dice(3)).expect("below 3")];
        self.stamp += 1;
        let stamp = self.stamp;
        for copies in self.recent.values_mut() {
            copies.retain_mut(|c| c.stamp.is_some() || dice(100) < percent);
            for c in copies {
                c.stamp.get_or_insert(stamp);
            }
        }
        self.recent.retain(|_, copies| !copies.is_empty());
        self.flights.clear();
        if !self.volatile {
            self.flushed(stamp);
        }
    }

    /// Simulates a power loss. Each sector keeps its durable content or any later write, and a write in
    /// flight may be torn.
    pub fn power_loss(&mut self, dice: Dice<'_>) {
        let percent = [0, 20, 50, 80, 100][usize::try_from(dice(5)).expect("below 5")];
        for (at, copies) in std::mem::take(&mut self.recent) {
            if dice(100) >= percent {
                continue;
            }
            let last = copies.len() as u64 - 1;
            let pick = if dice(100) < 70 { last } else { dice(last + 1) };
            let pick = usize::try_from(pick).expect("an index");
            let before = match pick {
                0 => self.durable.get(&at).cloned(),
                i => Some(copies[i - 1].bytes.clone()),
            };
            let chosen = &copies[pick];
            let tears = chosen.stamp.is_none() && dice(100) < 40;
            let bytes = if tears { torn(before.as_ref(), &chosen.bytes, dice) } else { chosen.bytes.clone() };
            self.settle(at, &bytes);
        }
        self.flights.clear();
    }

    /// Durably flips one bit of the sector at `offset`.
    pub fn rot(&mut self, offset: u64, bit: u32) {
        let at = self.sector(offset, 1);
        let mut page = PageBuf::copy_of(self.get(offset, 1).bytes());
        page.bytes_mut()[(bit as usize / 8) % BLOCK] ^= 1 << (bit % 8);
        self.recent.remove(&at);
        self.settle(at, &page.freeze());
    }
    /// Durably replaces the sector at `offset`, to inject a fault. Returns false and does nothing if a write
    /// of that sector is in flight.
    pub fn replace(&mut self, offset: u64, bytes: &Payload) -> bool {
        let at = self.sector(offset, 1);
        if self.recent.get(&at).is_some_and(|copies| copies.iter().any(|c| c.stamp.is_none())) {
            return false;
        }
        self.recent.remove(&at);
        self.settle(at, bytes);
        true
    }
    /// Makes reads of the sector at `offset` fail until it is written again.
    pub fn make_unreadable(&mut self, offset: u64) {
        let at = self.sector(offset, 1);
        self.unreadable.insert(at);
    }
    /// Makes every I/O fail from now on.
    pub fn break_down(&mut self) {
        self.broken = true;
    }

    /// Lets I/O succeed again. The contents are unchanged.
    pub fn mend(&mut self) {
        self.broken = false;
    }

    fn sector(&self, offset: u64, blocks: u64) -> u64 {
        assert!(offset.is_multiple_of(BLOCK as u64), "an I/O is aligned");
        assert!(blocks > 0 && offset + blocks * BLOCK as u64 <= self.size, "an I/O lies within the drive");
        offset / BLOCK as u64
    }
    fn newest(&self, at: u64) -> Option<&Payload> {
        let recent = self.recent.get(&at).and_then(|c| c.iter().rev().find(|c| c.stamp.is_some()));
        recent.map(|c| &c.bytes).or_else(|| self.durable.get(&at))
    }
    fn begin_write(&mut self, io: IoId, at: u64, bytes: Payload) {
        let copies = self.recent.entry(at).or_default();
        assert!(copies.iter().all(|c| c.stamp.is_some()), "two writes in flight on sector {at}");
        copies.push(Copy { io, stamp: None, bytes });
    }
    fn complete_sector(&mut self, io: IoId, at: u64) {
        self.unreadable.remove(&at);
        let copies = self.recent.get_mut(&at).expect("in flight on this sector");
        let copy = copies.iter_mut().rfind(|c| c.io == io).expect("this write's copy");
        copy.stamp = Some(self.stamp);
        if !self.volatile {
            let bytes = copy.bytes.clone();
            self.recent.remove(&at);
            self.settle(at, &bytes);
        }
    }
    fn complete_read(&self, first: u64, blocks: u32) -> IoResult {
        if (first..first + u64::from(blocks)).any(|at| self.unreadable.contains(&at)) {
            return IoResult::Failed(EIO);
        }
        let mut out = self.get(first * BLOCK as u64, blocks);
        let racing = |at: u64| self.recent.get(&at)?.iter().find(|c| c.stamp.is_none());
        if (first..first + u64::from(blocks)).any(|at| racing(at).is_some()) {
            // A read that races a write returns half of each version, to expose code that allows such a race.
            let mut page = PageBuf::copy_of(out.bytes());
            for (i, chunk) in page.bytes_mut().chunks_exact_mut(BLOCK).enumerate() {
                if let Some(c) = racing(first + i as u64) {
                    chunk[BLOCK / 2..].copy_from_slice(&c.bytes.bytes()[BLOCK / 2..]);
                }
            }
            out = page.freeze();
        }
        IoResult::Read(out)
    }
    fn flushed(&mut self, mark: u64) {
        let mut settled = Vec::new();
        self.recent.retain(|at, copies| {
            if let Some(last) = copies.iter().rposition(|c| c.stamp.is_some_and(|s| s <= mark)) {
                settled.push((*at, copies[last].bytes.clone()));
                copies.drain(..=last);
            }
            !copies.is_empty()
        });
        for (at, bytes) in settled {
            self.settle(at, &bytes);
        }
    }
    fn settle(&mut self, at: u64, bytes: &Payload) {
        if bytes.bytes() == [0; BLOCK] {
            self.durable.remove(&at);
        } else {
            self.durable.insert(at, bytes.clone());
        }
    }
    fn forget(&mut self, io: IoId) {
        self.recent.retain(|_, copies| {
            copies.retain(|c| c.io != io);
            !copies.is_empty()
        });
    }
}

/// The `errno` of a generic I/O error.
const EIO: i32 = 5;

/// Returns a partially written sector: a prefix of the new bytes followed by the old bytes, sometimes with
/// garbage where the two differ.
fn torn(before: Option<&Payload>, after: &Payload, dice: Dice<'_>) -> Payload {
    let mut page = before.map_or_else(|| PageBuf::zeroed(1), |b| PageBuf::copy_of(b.bytes()));
    if page.bytes() == after.bytes() {
        return after.clone();
    }
    let cut = usize::try_from(dice(8)).expect("below 8") * (BLOCK / 8);
    page.bytes_mut()[..cut].copy_from_slice(&after.bytes()[..cut]);
    if dice(4) == 0 {
        let noise = dice(256).to_le_bytes()[0];
        for (old, new) in page.bytes_mut().iter_mut().zip(after.bytes()).skip(cut).take(512) {
            if old != new {
                *old ^= noise;
            }
        }
    }
    page.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(fill: u8) -> Payload {
        Payload::copy_of(&[fill; BLOCK])
    }
    fn write(m: &mut Medium, io: u64, at: u64, fill: u8) {
        m.submit(IoId(io), IoOp::Write { offset: at * BLOCK as u64, pieces: vec![page(fill)] });
    }

    #[test]
    fn a_flush_covers_what_completed_before_it_began() {
        let mut m = Medium::new(1 << 20, true);
        write(&mut m, 1, 0, 1);
        m.complete(IoId(1));
        m.submit(IoId(2), IoOp::Flush);
        write(&mut m, 3, 1, 2);
        m.complete(IoId(3));
        m.complete(IoId(2));
        m.power_loss(&mut |_| 0); // No unflushed sector survives.
        assert_eq!(m.get(0, 1), page(1));
        assert_eq!(m.get(4096, 1), page(0));
    }

    #[test]
    fn a_drive_that_lies_loses_what_it_said_to_have_flushed() {
        for lies in [false, true] {
            let mut m = Medium::new(1 << 20, true);
            m.lie();
            write(&mut m, 1, 0, 1);
            m.complete(IoId(1));
            m.submit(IoId(2), IoOp::Flush);
            m.complete(IoId(2));
            if !lies {
                m.come_clean();
            }
            m.power_loss(&mut |_| 0);
            assert_eq!(m.get(0, 1), page(u8::from(!lies)));
        }
    }

    #[test]
    fn a_kill_leaves_what_completed() {
        let mut m = Medium::new(1 << 20, true);
        write(&mut m, 1, 0, 1);
        m.complete(IoId(1));
        write(&mut m, 2, 0, 2);
        m.kill(&mut |n| u64::from(n == 100) * 99); // No sector in flight is written.
        assert_eq!(m.get(0, 1), page(1));
        assert!(m.is_quiet());
    }

    #[test]
    fn without_a_cache_what_completed_is_durable() {
        let mut m = Medium::new(1 << 20, false);
        write(&mut m, 1, 0, 1);
        m.complete(IoId(1));
        m.power_loss(&mut |_| 0);
        assert_eq!(m.get(0, 1), page(1));
    }

    #[test]
    #[should_panic(expected = "two writes in flight")]
    fn two_writes_in_flight_on_a_sector_are_a_bug() {
        let mut m = Medium::new(1 << 20, true);
        write(&mut m, 1, 0, 1);
        write(&mut m, 2, 0, 2);
    }
}
