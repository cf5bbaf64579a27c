//! Tests of large writes whose data was lost in a power failure.

use super::bench::{BRANCH, Bench, params, scope};
use proto::message::{BlockState, Request};
use proto::*;
use store::Event;

const EXTENT: u32 = 16;

/// Returns the byte offset of an extent, via its sixth block, which these tests never put in the journal.
fn data_offset(bench: &Bench, extent: u32) -> u64 {
    bench.store.data_offset(BRANCH, ChunkIndex(0), extent * EXTENT + 5).unwrap() - 5 * 4096
}

/// Fills extents 0 to 35, overwrites extent 0 with a large write into the second table page, and then writes
/// one block of it. The large write's data is corrupted before a power loss, so the next mount drops it.
/// Returns the offsets of the old and the new physical extent.
fn small_write_after_lost_large_write() -> (Bench, u64, u64) {
    let mut bench = Bench::with_replica();
    for extent in 0..36 {
        bench.write(1 + u64::from(extent), extent * EXTENT, 1, EXTENT);
    }
    bench.pass(Span::secs(60));
    let before = data_offset(&bench, 0);
    bench.write(40, EXTENT, 2, 1);
    bench.write(41, 0, 3, EXTENT);
    let after = data_offset(&bench, 0);
    assert_ne!(before, after);
    bench.write(42, 0, 4, 1);
    bench.request(3, scope(), Request::Flush);
    bench.medium.flip_bit(after + 5 * 4096, 77);
    bench.medium.power_loss(&mut |_| 0);
    (bench, before, after)
}

#[test]
fn the_extent_of_a_dropped_write_is_not_reused_while_an_entry_refers_to_it() {
    let (bench, before, after) = small_write_after_lost_large_write();
    let mut bench = Bench::confirmed(bench.medium, params(2, 11));
    assert_eq!(data_offset(&bench, 0), before);
    let free = bench.store.usage().free_extents;
    bench.write(43, 0, 5, EXTENT);
    assert_ne!(data_offset(&bench, 0), after);
    bench.request(3, scope(), Request::Flush);
    let mut remounted = Bench::open(bench.medium.clone(), params(2, 12));
    assert_eq!(remounted.failure(), None);
    remounted.event(Event::Confirmed);
    assert_eq!(remounted.read(0, EXTENT).1.bytes(), [5; 65536]);
    // Once the tail has passed the entry, the extent is free again.
    bench.pass(Span::secs(60));
    assert_eq!(bench.store.usage().free_extents, free + 1);
}

#[test]
fn an_unreadable_unflushed_large_write_is_dropped_and_the_mount_succeeds() {
    let (mut bench, before, after) = small_write_after_lost_large_write();
    bench.medium.make_unreadable(after + 7 * 4096);
    let mut bench = Bench::open(bench.medium, params(2, 11));
    assert_eq!(bench.failure(), None);
    bench.event(Event::Confirmed);
    assert_eq!(data_offset(&bench, 0), before);
    let (runs, payload) = bench.read(0, EXTENT);
    assert_eq!(runs, [(EXTENT, BlockState::Data)]);
    let (new, old) = payload.bytes().split_at(4096);
    assert!(
        new.iter().all(|x| *x == 4) && old.iter().all(|x| *x == 1),
        "the small write is applied on top of the flushed data"
    );
}
