//! Tests of the journal and its index: how much a mount reads, how corruption is handled, and when blocks are
//! written back.

use crate::bench::common::{formatted, read};
use crate::bench::{Bench, SIZE, params, refusal, scope};
use medium::Medium;
use proto::message::{BlockState, Reply, Request, View};
use proto::*;
use store::event::Failure;
use store::layout::Layout;
use store::{Effect, Event, IoId, IoOp, IoResult, MountParams, inspect};

/// Writes and flushes eight batches of fifteen blocks. The header of one more batch records that flush.
fn eight_long_batches() -> Bench {
    let mut bench = Bench::with_replica();
    for i in 0..8_u8 {
        assert_eq!(refusal(&bench.write(1 + u64::from(i), u32::from(i) * 16, 1 + i, 15)), None);
    }
    assert_eq!(bench.request(2, scope(), Request::Flush), [Reply::Flushed]);
    bench.write(9, 200, 99, 1);
    bench
}

/// Writes and flushes eighty batches of fourteen blocks in an 8 MiB ring, which is more than one index chunk
/// lists.
fn eighty_batches() -> Bench {
    let mut bench = Bench::with_replica_on(formatted(SIZE, Some(8 << 20), true));
    for i in 0..80_u8 {
        assert_eq!(refusal(&bench.write(1 + u64::from(i), u32::from(i % 8) * 16, 1 + i, 14)), None);
    }
    assert_eq!(bench.request(2, scope(), Request::Flush), [Reply::Flushed]);
    bench
}
fn assert_newest_of_eighty(bench: &mut Bench) {
    for i in 72..80_u8 {
        let (runs, payload) = bench.read(u32::from(i % 8) * 16, 14);
        assert_eq!(runs, [(14, BlockState::Data)]);
        assert!(payload.bytes().iter().all(|x| *x == 1 + i));
    }
}

/// Checks the data after a mount, and again after writeback, which must preserve all of it.
fn assert_recovers_eighty(bench: &mut Bench) {
    assert_newest_of_eighty(bench);
    bench.store.check();
    bench.pass(Span::secs(60));
    assert!(bench.store.is_idle());
    assert_newest_of_eighty(bench);
}

#[test]
fn a_mount_does_not_read_indexed_batches_from_the_ring() {
    let bench = eighty_batches();
    let used = bench.store.usage().journal_used;
    assert!(used > 1100, "eighty times fifteen pages: {used}");
    let mut remounted = Bench::open(bench.medium, params(1, 11));
    let read = remounted.opened().replayed_bytes / 4096;
    assert!((10..400).contains(&read), "read {read} pages of {used}");
    assert_recovers_eighty(&mut remounted);
}

#[test]
fn a_damaged_index_slows_the_mount_but_loses_nothing() {
    let bench = eighty_batches();
    let (_, superblock) = inspect::superblock(&mut |at, n| Ok::<_, ()>(bench.medium.get(at, n))).unwrap();
    for (damage, at) in [(1, 0), (1, 3 * 4096), (2, 0), (2, 4 * 4096)] {
        let mut medium = bench.medium.clone();
        let at = superblock.layout.chunk(superblock.tail_chunk) + at;
        if damage == 1 {
            medium.flip_bit(at, 77)
        } else {
            medium.make_unreadable(at)
        }
        let mut remounted = Bench::open(medium, params(1, 11));
        assert_eq!(remounted.failure(), None);
        let read = remounted.opened().replayed_bytes / 4096;
        assert!(read > 1100, "read in the ring, after {damage} at {at}: {read}");
        assert_recovers_eighty(&mut remounted);
    }
}

#[test]
fn a_corrupt_flushed_journal_block_does_not_affect_its_neighbors() {
    for unreadable in [false, true] {
        let bench = eight_long_batches();
        let mut medium = bench.medium;
        let wanted = Payload::copy_of(&[5; 4096]);
        let at = (0..SIZE).step_by(4096).filter(|at| medium.get(*at, 1) == wanted).nth(3).unwrap();
        if unreadable {
            medium.make_unreadable(at)
        } else {
            medium.flip_bit(at, 77)
        }
        let mut remounted = Bench::open(medium, params(1, 11));
        assert_eq!(remounted.failure(), None);
        let (runs, payload) = remounted.read(4 * 16, 15);
        assert_eq!(runs, [(3, BlockState::Data), (1, BlockState::Bad), (11, BlockState::Data)]);
        assert_eq!(payload.blocks(), 14);
        remounted.pass(Span::secs(60));
        assert!(remounted.store.is_idle(), "the bad block does not stall the checkpoint");
        assert_eq!(remounted.read(4 * 16, 15).0, runs, "the block stays bad until it is repaired");
        assert_eq!(remounted.read(0, 15).0, [(15, BlockState::Data)]);
    }
}

#[test]
fn the_smallest_ring_never_stalls_at_any_wrap_position() {
    for before in 0..60_u32 {
        let mut bench = Bench::with_replica_on(formatted(SIZE, Some(128 * 4096), true));
        for i in 0..before + 30 {
            if i == before {
                // Empty the ring at a position where the next batch may not fit before its end.
                bench.pass(Span::secs(60));
            }
            bench.write(1 + u64::from(i), (i % 8) * 16, 1, if i < before { 1 } else { 15 });
            bench.pass(Span::millis(300));
            let usage = bench.store.usage();
            assert_eq!(usage.waiting, 0, "write {i}, {before} short ones: {usage:?}");
        }
    }
}

/// Returns the byte offsets of the journal's header pages.
fn headers(medium: &Medium) -> Vec<u64> {
    let (_, superblock) = inspect::superblock(&mut |at, n| Ok::<_, ()>(medium.get(at, n))).unwrap();
    let ring =
        superblock.layout.journal_start..superblock.layout.journal_start + superblock.layout.journal_pages;
    ring.map(|p| p * 4096).filter(|at| medium.get(*at, 1).bytes().starts_with(b"BLOCKDJR")).collect()
}

#[test]
fn an_unreadable_header_fails_the_mount_instead_of_ending_the_chain() {
    let mut bench = Bench::with_replica();
    bench.write(1, 0, 5, 1);
    assert_eq!(bench.request(2, scope(), Request::Flush), [Reply::Flushed]);
    let intact = bench.medium;
    let mut medium = intact.clone();
    // No later header records this batch as flushed, so its absence would look like a normal end of the
    // chain.
    let last = *headers(&medium).last().unwrap();
    medium.make_unreadable(last);
    let remounted = Bench::open(medium, params(1, 11));
    assert_eq!(remounted.failure(), Some(&Failure::Io { errno: 5, offset: last }));
    let mut remounted = Bench::open(intact, params(1, 11));
    assert_eq!(remounted.read(0, 1).0, [(1, BlockState::Data)]);
}

#[test]
fn a_mount_fails_if_the_journal_ends_before_the_checkpointed_pages() {
    let mut bench = Bench::with_replica();
    bench.write(1, 0, 5, 1);
    bench.pass(Span::secs(60));
    assert!(bench.store.is_idle());
    let mut medium = bench.medium;
    let (slot, _) = inspect::superblock(&mut |at, n| Ok::<_, ()>(medium.get(at, n))).unwrap();
    // The mount falls back to the older superblock, and the batches after that one's tail are corrupt.
    medium.flip_bit(store::layout::Layout::superblock(slot), 777);
    for at in headers(&medium) {
        medium.flip_bit(at, 777);
    }
    assert_eq!(Bench::open(medium, params(1, 11)).failure(), Some(&Failure::JournalLost));
}

/// Requests a block and leaves the resulting I/O incomplete. Returns the I/O's id and offset.
fn start_stalled_read(bench: &mut Bench, block: u32) -> (IoId, u64) {
    bench.submit(77, scope(), read(View::Head, block, 1));
    let Some(Effect::Io { io, op: IoOp::Read { offset, blocks: 1 } }) = bench.store.poll() else {
        panic!("expected a read of one block")
    };
    assert!(bench.store.poll().is_none());
    (io, offset)
}

#[test]
fn a_read_from_the_journal_pins_its_batch() {
    let mut bench = Bench::with_replica();
    for i in 0..9_u8 {
        assert_eq!(refusal(&bench.write(1 + u64::from(i), u32::from(i), 1 + i, 1)), None);
    }
    assert_eq!(bench.read(8, 1).1.bytes()[0], 9);
    let (io, offset) = start_stalled_read(&mut bench, 0);
    let layout = Layout::plan(SIZE, Some(1 << 20)).unwrap();
    assert!((layout.journal(0)..layout.chunk(0)).contains(&offset), "read from the ring");
    // Overwrite all blocks repeatedly. Without the read in flight, the ring would wrap around.
    let mut refused = 0;
    for seq in 10..400_u64 {
        let first = u32::try_from(seq % 9).unwrap();
        bench.write(seq, first, 100, 1);
        bench.pass(Span::millis(500));
        refused += usize::from(bench.store.usage().waiting > 0);
    }
    assert!(refused > 0, "the ring must fill up instead of overwriting the block being read");
    let page = bench.medium.get(offset, 1);
    bench.store.handle(bench.now, Event::Io { io, result: IoResult::Read(page) });
    bench.settle();
    let data = bench.replies().into_iter().find_map(|reply| match reply {
        Reply::ReadDone { payload, .. } => Some(payload),
        _ => None,
    });
    assert!(
        data.unwrap().bytes().iter().all(|x| *x == 1),
        "the read returns the data from the time of its request"
    );
    bench.pass(Span::secs(60));
    assert!(bench.store.is_idle() && bench.store.usage().waiting == 0, "writes resume after the read");
    bench.store.check();
}

#[test]
fn blocks_corrupted_in_the_journal_stay_bad_after_a_checkpoint() {
    let mut bench = Bench::with_replica();
    for i in 0..9_u8 {
        bench.write(1 + u64::from(i), u32::from(i), 1 + i, 1);
    }
    let (io, offset) = start_stalled_read(&mut bench, 1);
    let page = bench.medium.get(offset, 1);
    bench.store.handle(bench.now, Event::Io { io, result: IoResult::Read(page) });
    bench.settle();
    bench.medium.flip_bit(offset, 9);
    bench.pass(Span::secs(60));
    assert!(bench.store.is_idle());
    let (runs, _) = bench.read(0, 9);
    assert_eq!(runs, [(1, BlockState::Data), (1, BlockState::Bad), (7, BlockState::Data)]);
    bench.store.check();
}

/// Writes and flushes sixty batches of fourteen blocks in a 32 MiB ring, and starts a checkpoint. Returns its
/// first two journal reads, which are the only I/O in flight.
fn two_loads() -> (Bench, Vec<(IoId, u64, u32)>) {
    let mut bench = Bench::with_replica_on(formatted(64 << 20, Some(32 << 20), true));
    for i in 0..60_u8 {
        assert_eq!(refusal(&bench.write(1 + u64::from(i), u32::from(i) * 16, 1 + i, 14)), None);
    }
    assert_eq!(bench.request(2, scope(), Request::Flush), [Reply::Flushed]);
    bench.now = bench.now + Span::secs(3);
    bench.store.handle(bench.now, Event::Wake);
    let loads = bench.loads();
    assert_eq!(loads.len(), 2, "{loads:?}");
    (bench, loads)
}
impl Bench {
    /// Returns the reads that the store has requested, and submits all other I/O to the drive.
    fn loads(&mut self) -> Vec<(IoId, u64, u32)> {
        let mut loads = Vec::new();
        while let Some(e) = self.store.poll() {
            match e {
                Effect::Io { io, op: IoOp::Read { offset, blocks } } => loads.push((io, offset, blocks)),
                Effect::Io { io, op } => self.medium.submit(io, op),
                other => self.seen.push(other),
            }
        }
        loads
    }
    fn fail(&mut self, load: (IoId, u64, u32), errno: i32) -> Vec<(IoId, u64, u32)> {
        self.store.handle(self.now, Event::Io { io: load.0, result: IoResult::Failed(errno) });
        self.loads()
    }
}

#[test]
fn failed_journal_reads_are_retried_block_by_block() {
    const EIO: i32 = 5;
    let (mut bench, loads) = two_loads();
    let mut retries = bench.fail(loads[0], EIO);
    assert!(matches!(retries[..], [(_, offset, 1)] if offset == loads[0].1), "{retries:?}");
    retries.extend(bench.fail(loads[1], EIO));
    // All blocks are intact, but the first one fails once more before it is read.
    retries = [bench.fail(retries[0], EIO), retries[1..].to_vec()].concat();
    while let Some((io, offset, blocks)) = retries.pop() {
        let page = bench.medium.get(offset, blocks);
        bench.store.handle(bench.now, Event::Io { io, result: IoResult::Read(page) });
        retries.extend(bench.loads());
    }
    bench.settle();
    bench.pass(Span::secs(60));
    assert!(bench.store.is_idle());
    for i in 0..60_u8 {
        let (runs, payload) = bench.read(u32::from(i) * 16, 14);
        assert_eq!(runs, [(14, BlockState::Data)]);
        assert!(payload.bytes().iter().all(|x| *x == 1 + i));
    }
    bench.store.check();
}

#[test]
fn a_non_media_read_error_stops_the_drive_without_marking_blocks_bad() {
    const ENOMEM: i32 = 12;
    let (mut bench, loads) = two_loads();
    bench.fail(loads[0], ENOMEM);
    let (_, offset, _) = loads[0];
    assert_eq!(bench.failure(), Some(&Failure::Io { errno: ENOMEM, offset }));
    let mut remounted = Bench::open(bench.medium, MountParams { size: 64 << 20, ..params(1, 11) });
    remounted.pass(Span::secs(60));
    assert_eq!(remounted.read(0, 14).0, [(14, BlockState::Data)]);
}

#[test]
fn writeback_waits_for_a_flush() {
    let mut bench = Bench::with_replica();
    assert_eq!(refusal(&bench.write(1, 0, 7, 1)), None);
    bench.pass(Span::secs(60));
    assert!(bench.store.is_idle(), "the block was written back");
    assert_eq!(refusal(&bench.write(2, 0, 8, 1)), None);
    bench.now = bench.now + Span::secs(60);
    bench.store.handle(bench.now, Event::Wake);
    let ios: Vec<(IoId, IoOp)> = std::iter::from_fn(|| bench.store.poll())
        .filter_map(|e| if let Effect::Io { io, op } = e { Some((io, op)) } else { None })
        .collect();
    let [(io, IoOp::Flush)] = ios[..] else { panic!("expected only a flush and no writeback: {ios:?}") };
    bench.store.handle(bench.now, Event::Io { io, result: IoResult::Flushed });
    let mut loads = bench.loads();
    bench.now = bench.now + Span::secs(1);
    bench.store.handle(bench.now, Event::Wake);
    loads.extend(bench.loads());
    assert_eq!(loads.len(), 1, "after the flush the block is loaded for writeback");
}

#[test]
fn writeback_is_submitted_in_bursts_and_merges_adjacent_blocks() {
    let mut bench = Bench::with_replica_on(formatted(64 << 20, Some(32 << 20), true));
    // Forty pairs of adjacent blocks, whose second blocks are written first.
    for (seq, block) in (1..).zip((0..80).map(|i| i % 40 * 4 + 1 - i / 40)) {
        assert_eq!(refusal(&bench.write(seq, block, 7, 1)), None);
    }
    assert_eq!(bench.request(2, scope(), Request::Flush), [Reply::Flushed]);
    bench.now = bench.now + Span::secs(3);
    let (mut event, mut bursts) = (Some(Event::Wake), Vec::new());
    while let Some(next) = event {
        bench.store.handle(bench.now, next);
        bursts.push(bench.collect_effects().len());
        let oldest = bench.medium.in_flight().next();
        event = oldest.map(|io| Event::Io { io, result: bench.medium.complete(io) });
    }
    bursts.retain(|ios| *ios > 0);
    assert_eq!(bursts, [1, 32, 8], "one read of the journal, and then one write for each pair");
}
