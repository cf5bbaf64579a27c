//! Tests of loose blocks: when the cleaner copies them, how it treats bad ones, and how reads pin their pages.
//!
//! The tests use [`Bench`](super::bench::Bench), a store on a simulated drive.

use super::bench::{BRANCH, Bench, scope, write_record};
use super::tools::{Damage, block_of, is_read, remount};
use crate::common::{CHUNK, read};
use proto::message::{Reply, Request, View};
use proto::{Generation, Payload, Span};
use store::event::Failure;
use store::{Event, IoId, IoOp, IoResult};

/// The cleaner starts within this time after the last write.
const IDLE: Span = Span::secs(3);

/// Returns a store whose first extent has 16 loose blocks filled with 2. They may shadow a home filled with 1.
fn dense(has_home: bool) -> Bench {
    let mut bench = Bench::with_replica();
    if has_home {
        bench.fill(0, 1, 16);
        bench.rest();
    }
    bench.fill(8, 2, 8);
    bench.fill(0, 2, 8);
    bench
}

/// Returns a predicate for the writes to the data zone.
fn data_writes(bench: &Bench) -> impl Fn(&IoOp) -> bool + use<> {
    let start = bench.store.layout().unwrap().regions[0].data_start * 4096;
    move |op| matches!(op, IoOp::Write { offset, .. } if *offset >= start)
}

/// Requests the first block, and withholds the reads for it.
fn start_stalled_read(bench: &mut Bench) -> Vec<(IoId, IoOp)> {
    bench.submit(77, scope(), read(View::Head, 0, 1));
    bench.withhold(Span(0), is_read)
}

#[test]
fn scattered_blocks_stay_where_they_were_written_and_take_only_their_pages() {
    let mut bench = Bench::with_replica();
    (0..40).for_each(|extent| bench.fill(extent * 16, 1, 1));
    let offset = bench.offset(16);
    assert!(bench.withhold(Span::secs(60), data_writes(&bench)).is_empty());
    let bench = remount(&bench.close());
    assert_eq!((bench.offset(16), bench.store.usage().used_bytes), (offset, 40 * 4096));
}

#[test]
fn a_dense_layer_is_settled_with_one_write_once_guests_are_idle() {
    for has_home in [false, true] {
        let mut bench = dense(has_home);
        assert!(bench.withhold(Span::secs(1), data_writes(&bench)).is_empty());
        let writes = bench.withhold(IDLE, data_writes(&bench));
        assert_eq!(writes.len(), 1);
        bench.release(writes);
        bench.rest();
        let usage = bench.store.usage();
        assert_eq!((usage.loose_blocks, usage.cleaned_bytes, usage.used_bytes), (0, 65536, 65536));
        assert_eq!(remount(&bench.close()).fills(0, 16), [Some(2); 16]);
    }
}

#[test]
fn a_home_is_overwritten_only_after_a_checkpoint() {
    let mut bench = dense(true);
    assert_eq!(bench.request(2, scope(), Request::Flush), [Reply::Flushed]);
    let flushes = bench.withhold(IDLE, |op| matches!(op, IoOp::Flush));
    assert_eq!(bench.store.usage().cleaned_bytes, 0);
    bench.release(flushes);
    bench.rest();
    assert_eq!(bench.store.usage().cleaned_bytes, 65536);
}

#[test]
fn a_block_that_is_overwritten_while_it_is_copied_keeps_its_new_data() {
    for has_home in [false, true] {
        let mut bench = dense(has_home);
        let writes = bench.withhold(IDLE, data_writes(&bench));
        bench.fill(1, 3, 1);
        bench.release(writes);
        assert_eq!(bench.fills(0, 3), [2, 3, 2].map(Some));
        assert_eq!(remount(&bench.medium).fills(0, 3), [2, 3, 2].map(Some));
        bench.rest();
        assert_eq!(remount(&bench.close()).fills(0, 3), [2, 3, 2].map(Some));
    }
}

#[test]
fn a_failed_read_of_the_cleaner_is_retried_block_by_block() {
    let mut bench = dense(false);
    let [(io, IoOp::Read { blocks: 16, .. })] = bench.withhold(IDLE, is_read)[..] else {
        panic!("one I/O should read the adjacent pages")
    };
    bench.event(Event::Io { io, result: IoResult::Failed(5) });
    bench.rest();
    assert_eq!((bench.store.usage().loose_blocks, bench.store.usage().bad_blocks_found), (0, 0));
    assert_eq!(bench.fills(0, 16), [Some(2); 16]);
}

#[test]
fn a_block_that_is_unreadable_only_once_is_not_lost() {
    let mut bench = dense(false);
    let offset = bench.offset(0);
    let includes_block = |op: &IoOp| match *op {
        IoOp::Read { offset: start, blocks } => (start..start + u64::from(blocks) * 4096).contains(&offset),
        _ => false,
    };
    for _ in ["with its neighbors", "alone"] {
        let reads = bench.withhold(IDLE, includes_block);
        bench.store.handle(bench.now, Event::Io { io: reads[0].0, result: IoResult::Failed(5) });
    }
    bench.settle();
    bench.rest();
    assert_eq!(bench.fills(0, 16), [Some(2); 16]);
}

#[test]
fn a_non_media_read_error_stops_the_drive_without_marking_blocks_bad() {
    const ENOMEM: i32 = 12;
    let mut bench = dense(false);
    let (io, IoOp::Read { offset, .. }) = bench.withhold(IDLE, is_read)[0] else { unreachable!() };
    bench.event(Event::Io { io, result: IoResult::Failed(ENOMEM) });
    assert_eq!(bench.failure(), Some(&Failure::Io { errno: ENOMEM, offset }));
    let mut bench = remount(&bench.medium);
    bench.rest();
    assert_eq!(bench.fills(0, 16), [Some(2); 16]);
}

fn repair(bench: &mut Bench, block: u32) {
    let payload = block_of(2);
    let record = write_record(2, block, &payload);
    let request = Request::Repair { expected_version: record.version, record, payload };
    assert_eq!(bench.request(4, scope(), request), [Reply::Done]);
}

#[test]
fn a_bad_loose_block_stays_bad_and_repairable_when_its_neighbors_are_settled() {
    for damage in Damage::ALL {
        for has_home in [false, true] {
            let mut bench = dense(has_home);
            let offset = bench.offset(1);
            damage.inflict(&mut bench.medium, offset);
            bench.rest();
            assert!(bench.store.has_home(BRANCH, CHUNK, 0, Generation(1)));
            assert_eq!((bench.store.usage().loose_blocks, bench.store.usage().bad_blocks), (1, 1));
            assert_eq!(remount(&bench.medium).fills(0, 3), [Some(2), None, Some(2)]);
            repair(&mut bench, 1);
            bench.rest();
            assert_eq!(remount(&bench.close()).fills(0, 16), [Some(2); 16]);
        }
    }
}

/// Returns a store whose map is over its limit with 45 damaged shadows, and in which a write has begun to wait for that.
fn stalled_by(damage: Damage) -> Bench {
    let mut bench = Bench::with_replica();
    let inflict = |bench: &mut Bench, extent: u32| {
        for block in extent * 16..extent * 16 + 15 {
            let offset = bench.offset(block);
            damage.inflict(&mut bench.medium, offset);
        }
    };
    (0..4).for_each(|extent| bench.fill(extent * 16, 1, 16));
    (0..2).for_each(|extent| bench.fill(extent * 16, 2, 15));
    bench.rest();
    (0..2).for_each(|extent| inflict(&mut bench, extent));

    // A lowered limit stays above the map's size, so further shadows must exceed it before the cleaner can read them.
    bench.event(Event::MapLimit { bytes: 512 });
    let payload = Payload::copy_of(&[2; 15 * 4096]);
    let record = write_record(2, 32, &payload);
    bench.submit(0, scope(), Request::Write { record, payload, has_credit: true });
    let reads = bench.withhold(IDLE, is_read);
    inflict(&mut bench, 2);
    bench.release(reads);
    bench.rest();
    assert_eq!(bench.store.usage().loose_blocks, 45, "the blocks are kept while no write waits");

    bench.write(3, 48, 3, 1);
    bench.pass(Span::secs(4));
    assert_eq!(bench.store.usage().waiting, 1, "{:?}", bench.store.usage());
    bench
}

#[test]
fn corrupt_blocks_that_fill_the_map_neither_stop_writes_nor_expose_older_data() {
    let mut bench = stalled_by(Damage::Corrupt);
    bench.rest();
    assert_eq!(bench.fills(48, 1), [Some(3)]);
    let expected = Vec::from_iter((0..48).map(|block| (block % 16 == 15).then_some(1)));
    assert_eq!(remount(&bench.medium).fills(0, 48), expected);
    repair(&mut bench, 1);
    assert_eq!(bench.fills(0, 3), [None, Some(2), None]);
}

#[test]
fn unreadable_blocks_that_fill_the_map_survive_until_they_read_again() {
    for (seconds, fails) in [(60, false), (180, true)] {
        let mut bench = stalled_by(Damage::Unreadable);
        bench.pass(Span::secs(seconds));
        assert_eq!(matches!(bench.failure(), Some(Failure::Io { .. })), fails);

        bench.medium.make_all_readable();
        if !fails {
            bench.rest();
            assert_eq!(bench.fills(48, 1), [Some(3)]);
        }
        let expected = Vec::from_iter((0..48).map(|block| Some(if block % 16 == 15 { 1 } else { 2 })));
        assert_eq!(remount(&bench.medium).fills(0, 48), expected);
    }
}

#[test]
fn a_read_pins_a_loose_block_or_home_that_is_freed() {
    for blocks in [1, 15, 16] {
        let mut bench = Bench::with_replica();
        // The drive is nearly full, so it soon reuses every free page.
        (1..bench.store.usage().extents - 6).for_each(|extent| bench.fill(extent * 16, 9, 16));
        bench.fill(0, 1, blocks);
        bench.rest();
        let offset = bench.offset(0);
        let reads = start_stalled_read(&mut bench);
        let overwrite = |bench: &mut Bench| {
            for _ in 0..400 / blocks {
                bench.fill(0, 2, blocks);
            }
            bench.pass(IDLE);
        };
        overwrite(&mut bench);
        bench.release(reads);
        assert_eq!(bench.take_fills(), [Some(1)], "the read returns the data from the time of its request");
        overwrite(&mut bench);
        assert!(bench.medium.get(offset, 1) == block_of(2), "the page is reused after the read: {blocks}");
        bench.rest();
    }
}

#[test]
fn a_read_pins_its_page_of_a_home_against_the_cleaner() {
    let mut bench = Bench::with_replica();
    bench.fill(0, 1, 16);
    bench.rest();
    let reads = start_stalled_read(&mut bench);
    bench.fill(0, 2, 8);
    bench.event(Event::MapLimit { bytes: 16 });
    bench.pass(IDLE);
    assert_eq!(bench.store.usage().loose_blocks, 1, "the other blocks are settled");
    bench.release(reads);
    assert_eq!(bench.take_fills(), [Some(1)]);
    bench.rest();
    assert_eq!((bench.store.usage().loose_blocks, bench.fills(0, 8)), (0, vec![Some(2); 8]));
}

#[test]
fn a_read_finds_the_checksums_of_a_home_that_is_freed_while_they_are_loaded() {
    let mut bench = Bench::with_replica();
    bench.fill(0, 1, 16);
    bench.rest();
    let mut bench = remount(&bench.close());
    let reads = start_stalled_read(&mut bench);
    assert_eq!(reads.len(), 2, "the data and its checksums are read at the same time");
    bench.fill(0, 2, 16);
    bench.pass(IDLE);
    bench.release(reads);
    assert_eq!(bench.take_fills(), [Some(1)]);
    bench.rest();
    assert_eq!(remount(&bench.close()).fills(0, 16), [Some(2); 16]);
}
