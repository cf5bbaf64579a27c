//! Tests of adding space to a mounted drive.
//!
//! The tests use [`Bench`](super::bench::Bench), a store on a simulated drive.

use super::bench::{Bench, refusal};
use super::tools::{block_of, remount};
use crate::common::{formatted, mount_params};
use proto::{Refusal, Span};
use store::event::Failure;
use store::layout::LayoutError;
use store::{Effect, Event, IoOp};

const OLD_SIZE: u64 = 8 << 20;
/// The added range leaves a gap, as for another slice of the device.
const START: u64 = 9 << 20;
const NEW_SIZE: u64 = 24 << 20;
const GROW: Event = Event::Grow { offset: START, length: NEW_SIZE - START };

fn fill_of(extent: u32) -> u8 {
    u8::try_from(extent % 255 + 1).unwrap()
}

/// Returns a full store on a device that has been enlarged, and its number of extents.
fn full() -> (Bench, u32) {
    let mut bench = Bench::with_replica_on(formatted(OLD_SIZE, Some(1 << 20), true));
    let extents = bench.store.usage().extents;
    (0..extents).for_each(|extent| bench.fill(extent * 16, fill_of(extent), 16));
    bench.rest();
    bench.medium.grow(NEW_SIZE);
    (OLD_SIZE..NEW_SIZE).step_by(4096).for_each(|offset| bench.medium.put(offset, &block_of(0xee)));
    (bench, extents)
}

fn assert_holds(bench: &mut Bench, extents: u32) {
    for extent in 0..extents {
        assert_eq!(bench.fills(extent * 16, 16), [Some(fill_of(extent)); 16]);
    }
    bench.store.check();
}

fn outcomes(bench: &mut Bench) -> Vec<Result<u64, LayoutError>> {
    bench
        .seen
        .drain(..)
        .filter_map(|effect| if let Effect::Grown(result) = effect { Some(result) } else { None })
        .collect()
}

#[test]
fn a_full_drive_grows_and_keeps_its_old_and_new_data() {
    let (mut bench, extents) = full();
    let before = bench.store.usage();
    let planned = bench.store.layout().unwrap().grown(START, NEW_SIZE - START).unwrap();
    bench.event(GROW);
    assert_eq!(outcomes(&mut bench), [Ok(planned.capacity())]);
    let after = bench.store.usage();
    assert!(after.replicas_left > before.replicas_left && after.map_limit > before.map_limit, "{after:?}");
    for extent in extents..256 {
        bench.fill(extent * 16, fill_of(extent), 16);
        bench.fill(extent * 16, fill_of(extent), 1);
        // Each checkpoint appends to the log, which so reaches its new area.
        bench.pass(Span::secs(3));
        if extent % 32 == 0 {
            assert_holds(&mut remount(&bench.medium), extent + 1);
        }
    }
    let mut bench = remount(&bench.close());
    assert_eq!(bench.opened().capacity, planned.capacity());
    assert_holds(&mut bench, 256);
    // This read crosses from one region into the next.
    let last = planned.regions[0].extents - 1;
    assert_eq!(
        bench.fills(last * 16 - 32, 64),
        Vec::from_iter((0..64).map(|block| Some(fill_of(last - 2 + block / 16))))
    );
    assert!(bench.medium.get(planned.log[1].starts[0] * 4096, 1) != block_of(0xee));
    assert!((OLD_SIZE..START).step_by(4096).all(|offset| bench.medium.get(offset, 1) == block_of(0xee)));
    let shrunk = Bench::open(bench.medium, mount_params(OLD_SIZE, 1, 12));
    assert_eq!(shrunk.failure(), Some(&Failure::Shrunk { formatted: NEW_SIZE, current: OLD_SIZE }));
}

#[test]
fn added_space_is_used_and_reported_only_when_it_is_durable() {
    let (mut bench, extents) = full();
    bench.store.handle(bench.now, GROW);
    let flushes = bench.withhold(Span::secs(1), |op| matches!(op, IoOp::Flush));
    bench.event(GROW);
    assert_eq!(outcomes(&mut bench), [Err(LayoutError::Busy)]);
    assert_eq!(refusal(&bench.write(200, extents * 16, 1, 16)), Some(Refusal::NoSpace));
    bench.release(flushes);
    assert!(matches!(outcomes(&mut bench)[..], [Ok(_)]));
    bench.fill(extents * 16, 200, 16);
}

#[test]
fn a_growth_that_is_interrupted_at_any_point_is_complete_or_can_be_repeated() {
    let (mut bench, extents) = full();
    let planned = bench.store.layout().unwrap().grown(START, NEW_SIZE - START).unwrap();
    let mut repeated = 0;
    bench.store.handle(bench.now, GROW);
    loop {
        bench.collect_effects();
        let is_reported = !outcomes(&mut bench).is_empty();
        // Unflushed writes are lost, torn or kept.
        for choice in [0, 4, 99] {
            let mut medium = bench.medium.clone();
            medium.power_loss(&mut |limit| choice % limit);
            let mut mounted = Bench::confirmed(medium, mount_params(NEW_SIZE, 2, 11));
            if !is_reported && mounted.store.usage().extents == extents {
                mounted.event(GROW);
                repeated += 1;
            }
            assert_eq!(mounted.store.layout(), Some(&planned));
            assert_holds(&mut mounted, extents);
        }
        if is_reported {
            break;
        }
        let io = bench.medium.in_flight().next().unwrap();
        bench.store.handle(bench.now, Event::Io { io, result: bench.medium.complete(io) });
    }
    assert!(repeated > 0);
}

#[test]
fn an_impossible_growth_changes_nothing() {
    let (mut bench, _) = full();
    let before = bench.medium.content_hash();
    for (offset, length, error) in [
        (OLD_SIZE - 4096, OLD_SIZE, LayoutError::Overlap),
        (OLD_SIZE, 65536, LayoutError::TooSmall),
        (OLD_SIZE, u64::MAX, LayoutError::TooLarge),
    ] {
        bench.event(Event::Grow { offset, length });
        assert_eq!(outcomes(&mut bench), [Err(error)]);
    }
    bench.rest();
    assert_eq!(bench.medium.content_hash(), before);
    bench.event(Event::Close);
    bench.event(GROW);
    assert_eq!(outcomes(&mut bench), [Err(LayoutError::Busy)]);
}

/// metad takes a replica that is missing from a short list for an empty one.
#[test]
fn a_drive_with_many_free_slots_reports_its_only_replica_in_every_round() {
    let mut bench = Bench::with_replica();
    bench.fill(0, 1, 16);
    bench.medium.grow(1 << 30);
    bench.event(Event::Grow { offset: 512 << 20, length: 512 << 20 });
    bench.rest();
    assert!(bench.store.usage().replicas_left > 2048);
    for round in 0..4 {
        assert_eq!(bench.store.largest_replicas(round).len(), 1);
    }
}
