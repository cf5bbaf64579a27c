//! Opening a drive: superblock, records, journal, table, replay, a flush, the new superblock, a flush.
//!
//! Reads only, until everything is understood; the first write is preceded by a flush, so that what was read from
//! the drive's cache is durable before anything rests on it.

pub mod chain;
pub mod decide;
mod ranges;
pub mod replay;

use crate::background::bad_blocks::Rot;
use crate::checkpoint::pages::Pages;
use crate::event::{Effect, Failure, IoOp, IoResult, Notice, Opened};
use crate::format::entry::Entry;
use crate::format::layout::{Layout, SUPERBLOCK_PAGES};
use crate::format::page::{
    RECORDS_PER_PAGE, Slot, TABLE_PER_PAGE, Zone, extent_at, newest_slot, record_page_of, slot_at,
    table_page_of,
};
use crate::format::superblock::{Superblock, newest};
use crate::journal::Journal;
use crate::journal::overlay::Overlay;
use crate::replica::records::Records;
use crate::space::table::{Table, Use};
use crate::store::{Disk, Job, Phase, Store, SuperblockWrite};
use chain::{Step, Walk};
use decide::{DOUBT, decide};
use proto::limits::BLOCK;
use proto::{Generation, OpenId, Payload};
use replay::Replay;

/// Pages of a zone read at once (both slots counted).
const CHUNK: u64 = 512;

/// What happens where something that was flushed is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Loss {
    /// The drive does not open: the other replicas have it all.
    #[default]
    Refused,
    /// For a salvage: it is passed over.
    Accepted,
}
impl Loss {
    pub fn of(self, failure: Failure) -> Result<(), Failure> {
        if self == Loss::Accepted { Ok(()) } else { Err(failure) }
    }
}

#[derive(Default)]
enum Stage {
    #[default]
    Superblock,
    /// Zone pages from here on.
    Records(u64),
    /// The ring from here on, so many pages.
    Journal(u64, u64),
    /// A chunk of the journal's index.
    Index,
    Table(u64),
    /// Data of large writes that no flush covers: which one is read.
    Larges(usize),
    FirstFlush,
    Writing,
    LastFlush,
}

/// What opening has found so far.
#[derive(Default)]
pub(crate) struct Recovery {
    stage: Stage,
    superblock: Option<(u8, Superblock)>,
    slots: Vec<Slot>,
    record_heads: Vec<(u8, u64, u64)>,
    walk: Option<Walk>,
    replay: Option<Replay>,
    /// Record and table pages that may have been written.
    ends: (u64, u64),
    /// What is written when all is read.
    next: Option<Superblock>,
    replayed: u64,
    same_boot: bool,
    batches: u64,
    /// Of the last read of the journal that failed.
    errno: i32,
}

impl Recovery {
    fn layout(&self) -> Layout {
        self.superblock.as_ref().expect("read first").1.layout
    }
    fn superblock(&self) -> &Superblock {
        &self.superblock.as_ref().expect("read first").1
    }
}

impl Store {
    pub(crate) fn begin_open(&mut self) {
        let blocks = u32::try_from(2 * SUPERBLOCK_PAGES).expect("32");
        if self.params.size < 2 * SUPERBLOCK_PAGES * BLOCK as u64 {
            self.fail(Failure::NoSuperblock);
            return;
        }
        self.io(Job::Open, IoOp::Read { offset: 0, blocks });
    }

    /// An I/O of the opening has completed.
    pub(crate) fn open_io(&mut self, at: Option<u64>, result: IoResult) {
        let mut r = match std::mem::replace(&mut self.phase, Phase::Failed) {
            Phase::Opening(r) => r,
            other => {
                self.phase = other;
                return;
            }
        };
        let bytes = match result {
            IoResult::Read(bytes) => bytes,
            IoResult::Failed(errno) => {
                let failure = match self.read_less(&mut r, errno) {
                    Ok(true) => None,
                    Ok(false) => Some(Failure::of_io(at, errno)),
                    Err(failure) => Some(failure),
                };
                self.phase = Phase::Opening(r);
                failure.into_iter().for_each(|f| self.fail(f));
                return;
            }
            IoResult::Written | IoResult::Flushed => Payload::empty(),
        };
        match self.open_step(&mut r, &bytes) {
            Ok(true) => self.opened(*r),
            Ok(false) => self.phase = Phase::Opening(r),
            Err(failure) => {
                self.phase = Phase::Opening(r);
                self.fail(failure);
            }
        }
    }

    /// True when everything is done.
    fn open_step(&mut self, r: &mut Recovery, bytes: &Payload) -> Result<bool, Failure> {
        match std::mem::take(&mut r.stage) {
            Stage::Superblock => {
                let (a, b) = bytes.bytes().split_at(bytes.len() / 2);
                let (slot, superblock) = newest([a, b])?;
                superblock.check_owner(self.params.cluster, self.params.node, self.params.size)?;
                r.superblock = Some((slot, superblock));
                r.walk = Some(Walk::new(r.superblock()));
                self.walk_on(r)?;
            }
            Stage::Records(from) => {
                let next = from + bytes.blocks() as u64 / 2;
                let more = next < r.ends.0;
                if more {
                    // The drive reads on while we look at these.
                    self.read_zone(r, Stage::Records(next));
                }
                take_records(r, self.loss, from, bytes)?;
                if !more {
                    self.begin_replay(r)?;
                }
            }
            Stage::Journal(position, _) => {
                r.walk.as_mut().expect("begun").give(position, bytes.clone());
                self.walk_on(r)?;
            }
            Stage::Index => {
                r.walk.as_mut().expect("begun").give_chunk(bytes);
                self.walk_on(r)?;
            }
            Stage::Table(from) => {
                let next = from + bytes.blocks() as u64 / 2;
                let more = next < r.ends.1;
                if more {
                    self.read_zone(r, Stage::Table(next));
                }
                r.replay.as_mut().expect("begun").take_table(from, bytes)?;
                if !more {
                    let replay = r.replay.as_mut().expect("begun");
                    if replay.pages_know() >= replay.end().1 {
                        self.loss.of(Failure::JournalLost)?;
                    }
                    let old = &r.superblock.as_ref().expect("read").1;
                    let doubt = self.may_have_lost(old);
                    replay.list_larges(!doubt);
                    self.read_large(r, 0)?;
                }
            }
            Stage::Larges(at) => {
                r.replay.as_mut().expect("begun").take_large(at, Some(bytes));
                self.read_large(r, at + 1)?;
            }
            Stage::FirstFlush => {
                let next = r.next.as_ref().expect("made");
                let offset = Layout::superblock(1 - r.superblock.as_ref().expect("read").0);
                let pieces = vec![next.encode()];
                r.stage = Stage::Writing;
                self.io(Job::Open, IoOp::Write { offset, pieces });
            }
            Stage::Writing => {
                r.stage = Stage::LastFlush;
                self.io(Job::Open, IoOp::Flush);
            }
            Stage::LastFlush => return Ok(true),
        }
        Ok(false)
    }

    fn read_zone(&mut self, r: &mut Recovery, stage: Stage) {
        let l = r.layout();
        let (offset, left) = match stage {
            Stage::Records(page) => (l.record_page(page, 0), r.ends.0 - page),
            Stage::Table(page) => (l.table_page(page, 0), r.ends.1 - page),
            _ => return,
        };
        r.stage = stage;
        let blocks = u32::try_from((2 * left).min(CHUNK)).expect("bounded by CHUNK");
        self.io(Job::Open, IoOp::Read { offset, blocks });
    }

    fn walk_on(&mut self, r: &mut Recovery) -> Result<(), Failure> {
        match r.walk.as_mut().expect("begun").step() {
            Step::Read { position, pages } => {
                self.read_ring(r, position, pages);
                Ok(())
            }
            Step::Chunk(number) => {
                r.stage = Stage::Index;
                let layout = r.layout();
                self.io(Job::Open, IoOp::Read { offset: layout.chunk(number), blocks: layout.chunk_pages });
                Ok(())
            }
            Step::Lost => {
                self.loss.of(Failure::JournalLost)?;
                r.walk.as_mut().expect("begun").end_here();
                self.walk_on(r)
            }
            Step::Unreadable(position) => {
                Err(Failure::Io { errno: r.errno, offset: r.layout().journal(position) })
            }
            Step::End => {
                r.ends = ends(r);
                self.read_zone(r, Stage::Records(0));
                Ok(())
            }
        }
    }

    /// Records are read: they say whose the table's extents are.
    fn begin_replay(&mut self, r: &mut Recovery) -> Result<(), Failure> {
        let walk = r.walk.take().expect("begun");
        let mut upto: Vec<u64> = r.record_heads.iter().map(|h| h.2).collect();
        // A page speaks only of what was flushed: a chain that ends before that has lost something.
        if upto.iter().any(|u| *u >= walk.end().1) {
            self.loss.of(Failure::JournalLost)?;
        }
        upto.resize(usize::try_from(r.layout().record_pages).expect("fits in memory"), 0);
        let mut slots = std::mem::take(&mut r.slots);
        slots.resize(r.layout().record_slots() as usize, Slot::Empty);
        let superblock = r.superblock().clone();
        r.replay = Some(Replay::new(walk, superblock, slots, upto, self.loss));
        self.read_zone(r, Stage::Table(0));
        Ok(())
    }

    fn read_ring(&mut self, r: &mut Recovery, position: u64, pages: u64) {
        r.stage = Stage::Journal(position, pages);
        let offset = r.layout().journal(position);
        let blocks = u32::try_from(pages).expect("bounded by a chunk");
        self.io(Job::Open, IoOp::Read { offset, blocks });
    }
    /// A read has failed: one of the journal is tried in smaller pieces, so that a bad sector hides no other. A page of the
    /// ring that cannot be read matches no checksum, and must not be what ends the chain; a chunk of the index that cannot
    /// is one that is not there. What no flush covers may be lost: a home of it that cannot be read did not survive. False if
    /// nothing can stand for what was to be read.
    fn read_less(&mut self, r: &mut Recovery, errno: i32) -> Result<bool, Failure> {
        match r.stage {
            Stage::Journal(position, pages) if pages > 1 => self.read_ring(r, position, pages / 2),
            Stage::Journal(position, _) => {
                r.errno = errno;
                r.walk.as_mut().expect("begun").give_unreadable(position);
                self.walk_on(r)?;
            }
            Stage::Index => {
                r.walk.as_mut().expect("begun").give_chunk(&Payload::empty());
                self.walk_on(r)?;
            }
            Stage::Larges(at) => {
                r.replay.as_mut().expect("begun").take_large(at, None);
                self.read_large(r, at + 1)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn read_large(&mut self, r: &mut Recovery, at: usize) -> Result<(), Failure> {
        let replay = r.replay.as_mut().expect("begun");
        if let Some(px) = replay.large_home(at) {
            r.stage = Stage::Larges(at);
            let offset = r.layout().data(px, 0);
            self.io(Job::Open, IoOp::Read { offset, blocks: 16 });
            return Ok(());
        }
        let mut replay = r.replay.take().expect("begun");
        replay.run()?;
        self.build(r, replay)?;
        r.stage = Stage::FirstFlush;
        self.io(Job::Open, IoOp::Flush);
        Ok(())
    }

    /// What counts is the cache that the drive had when it was written, too: it may have been switched off since.
    fn may_have_lost(&self, old: &Superblock) -> bool {
        let cached = self.params.volatile_cache || !old.write_through;
        decide(DOUBT, [old.clean, old.boot == self.params.boot, cached])
    }

    /// Everything is understood: memory as it will be, and the superblock that will say so.
    fn build(&mut self, r: &mut Recovery, mut replay: Replay) -> Result<(), Failure> {
        let (slot, old) = r.superblock.clone().expect("read first");
        let (position, next_seq, crc, open) = replay.end();
        r.batches = next_seq - old.tail_seq;
        r.replayed = replay.pages_read() * BLOCK as u64;
        let mut next = old.clone();
        let same_boot = old.boot == self.params.boot;
        r.same_boot = same_boot && old.trusted;
        let doubt = self.may_have_lost(&old);
        if doubt && !self.bugs().ignore_doubt {
            next.doubt_at = next_seq;
        } else if self.bugs().forget_doubt {
            next.doubt_at = 0;
        }
        next.sequence += 1;
        next.clean = false;
        next.trusted = r.same_boot;
        next.boot = self.params.boot;
        next.write_through = !self.params.volatile_cache;
        next.open = old.open.max(open) + 1;
        next.chain_end = next_seq;
        next.flushed = next_seq - 1;
        next.dropped.clone_from(&replay.dropped);
        next.add_opening(self.params.opening);
        let mut journal = Journal::new(old.layout, old.tail, old.tail_seq, old.tail_prev);
        let index = replay.fill_journal(&mut journal, &old.layout, old.drive);
        debug_assert_eq!((journal.head, journal.next_seq, journal.crc), (position, next_seq, crc));
        let mut record_pages = Pages::new(old.layout.record_pages);
        for (page, (slot, sequence, _)) in (0..).zip(&r.record_heads) {
            record_pages.found(page, *slot, *sequence);
        }
        let overlay = Overlay::new(old.layout.extents, old.layout.journal_pages);
        let mut disk = Disk {
            layout: old.layout,
            drive: old.drive,
            superblock: old,
            slot,
            writing: Some(SuperblockWrite { new: next.clone(), stamp: None }),
            confirm: false,
            table: Table::new(0),
            table_pages: Pages::new(0),
            record_pages,
            records: Records::new(0),
            overlay,
            journal,
            index,
            rot: Rot::default(),
        };
        let bare = replay.finish(&mut disk)?;
        if disk.table_pages.writes() + disk.record_pages.writes() < disk.superblock.page_writes {
            self.loss.of(Failure::PageLost)?;
        }
        for (_, b) in &mut disk.records.branches {
            b.in_doubt = b.record.clear_seq < next.doubt_at;
        }
        self.flusher.bare = bare.into();
        self.disk = Some(disk);
        r.next = Some(next);
        Ok(())
    }

    /// The drive serves.
    fn opened(&mut self, r: Recovery) {
        let next = r.next.expect("written");
        let dropped = next.dropped.len() as u64;
        let openings: Vec<OpenId> = next.openings.to_vec();
        let stamp = self.stamp;
        self.flusher.opened(stamp);
        self.phase = Phase::Open;
        self.serving = r.same_boot;
        let disk = self.disk.as_mut().expect("built");
        disk.writing = None;
        disk.slot = 1 - disk.slot;
        disk.superblock = next;
        for px in 0..disk.table.end() {
            let e = disk.table.get(px);
            if e.usage == Use::Owned && !e.states.any_data() && disk.overlay.extent(px).is_none() {
                self.checkpoint.empty.push_back(px);
            }
        }
        self.checkpoint.empty.extend(disk.table.all_bits());
        // What was to be swept is not written down anywhere.
        let listed = disk.records.replicas.iter().map(|(n, _)| u32::try_from(n).expect("no more than slots"));
        let listed: Vec<u32> =
            listed.filter(|n| disk.records.branch_of(*n).record.list.index.0 > 0).collect();
        listed.into_iter().for_each(|n| self.sweep_all(n));
        let disk = self.disk();
        let replicas = disk.records.sorted().iter().flat_map(|b| disk.held(b)).collect();
        let in_doubt = disk.records.sorted().iter().filter(|b| b.in_doubt).map(|b| b.record.branch).collect();
        let opened = Opened {
            drive: disk.drive,
            capacity: u64::from(disk.layout.extents) * proto::limits::EXTENT as u64,
            openings,
            replicas,
            in_doubt,
            replayed: r.replayed,
            same_boot: r.same_boot,
        };
        if r.batches > 0 {
            self.notice(Notice::Recovered { batches: r.batches, dropped, bytes: r.replayed });
        }
        self.effect(Effect::Opened(Box::new(opened)));
        self.scrubber.at = self.disk().superblock.scrubbed;
        self.list_replayed();
        // What was replayed and needs no home write shows in the table at once: it is flushed.
        self.flusher.wanted = !self.flusher.bare.is_empty();
    }
}

/// How many pages of records and table there are to read. What was written later than the superblock, beyond the ends that it
/// names, an entry since the tail speaks of: a page is written only after the flush of what it shows.
fn ends(r: &Recovery) -> (u64, u64) {
    let (s, l) = (r.superblock(), r.layout());
    let (mut slots, mut extents) = (0, 0);
    for e in r.walk.as_ref().expect("walked").links.iter().flat_map(|l| &l.entries) {
        match e {
            Entry::Write { home, .. } => extents = extents.max(*home),
            Entry::Pull { home, .. } | Entry::Zero { home, .. } => extents = extents.max(home.unwrap_or(0)),
            Entry::Marks { slot, .. } | Entry::Slot { slot, .. } => slots = slots.max(*slot),
            Entry::Drop { .. } => {}
        }
    }
    let records = u64::from(s.record_end.max(record_page_of(slots) + 1)).min(l.record_pages);
    let table = u64::from(s.table_end.max(table_page_of(extents) + 1)).min(l.table_pages);
    (records, table)
}

fn take_records(r: &mut Recovery, loss: Loss, from: u64, bytes: &Payload) -> Result<(), Failure> {
    let drive = r.superblock().drive;
    for (page, both) in (from..).zip(bytes.bytes().chunks_exact(2 * BLOCK)) {
        let lost = || loss.of(Failure::TableLost(page)).map(|()| Slot::Empty);
        let Some((slot, head, body)) = newest_slot(both, Zone::Records, drive, page) else {
            r.slots.extend(std::iter::repeat_n(lost()?, RECORDS_PER_PAGE));
            r.record_heads.push((0, 0, 0));
            continue;
        };
        r.record_heads.push((slot, head.sequence, head.upto));
        for at in 0..RECORDS_PER_PAGE {
            r.slots.push(slot_at(body, at).map_or_else(lost, Ok)?);
        }
    }
    Ok(())
}

impl Disk {
    pub(crate) fn held(&self, b: &crate::replica::records::Branch) -> Vec<proto::control::HeldReplica> {
        let held = |n: &u32| {
            let r = &self.records.replica(*n).record;
            proto::control::HeldReplica { branch: r.branch, chunk: r.chunk, incarnation: r.incarnation }
        };
        b.replicas.values().map(held).collect()
    }
}

/// A page of the table: its entries that are not free.
pub(crate) fn table_entries(
    body: &[u8],
) -> impl Iterator<Item = (usize, crate::format::page::RawExtent)> + '_ {
    (0..TABLE_PER_PAGE).map(|at| (at, extent_at(body, at))).filter(|(_, e)| !e.is_free())
}
/// First generation: anything below is no generation.
pub(crate) const LEAST: Generation = Generation::FIRST;
