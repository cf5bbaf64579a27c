//! Discards of freed extents, and the I/O timeout.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::*;
use proto::{Span, Time};
use store::event::{DeviceSettings, DiscardPolicy, Failure, Notice};
use store::layout::{Layout, Page};
use store::{Effect, Event, IoOp};

const DELAY: Span = Span::secs(10);
const TIMEOUT: Span = Span::secs(60);
/// The number of extents that the tests write, which is all that the first word of the free bitmap covers.
const WRITTEN: u32 = 64;

fn configure(bench: &mut Bench, bytes_per_sec: u64) {
    let discard =
        bytes_per_sec.try_into().ok().map(|bytes_per_sec| DiscardPolicy { bytes_per_sec, delay: DELAY });
    bench.event(Event::Device(DeviceSettings { io_timeout: TIMEOUT, discard, ..DeviceSettings::default() }));
}

/// Returns a drive on which logical extent `n` is stored in physical extent `n`.
fn written(bytes_per_sec: u64) -> Bench {
    let mut bench = Bench::new(false);
    configure(&mut bench, bytes_per_sec);
    (0..WRITTEN).for_each(|extent| assert_eq!(bench.write_filler(1, u64::from(extent) + 1, extent), []));
    bench.make_durable(WRITTEN.into());
    bench
}

/// Frees the extents by zeroing them.
fn free(bench: &mut Bench, extents: impl Iterator<Item = u32>) {
    extents.for_each(|extent| assert_eq!(bench.zero(1, 100 + u64::from(extent), extent * 16, 16), []));
    bench.make_durable(200);
}

/// Returns the physical extents whose first block is discarded.
fn discarded(bench: &Bench) -> Vec<u32> {
    let layout = Layout::for_size(bench.medium.size(), Some(1 << 20)).unwrap();
    (0..layout.extents)
        .filter(|extent| bench.medium.is_discarded(layout.data(Page { physical: *extent, index: 0 })))
        .collect()
}

/// Stalls the drive once it is idle, and waits for the first batch of discards.
fn start_stalled_discard(bench: &mut Bench) {
    bench.advance(Span::secs(60));
    assert!(bench.store.is_idle());
    bench.stalls = true;
    configure(bench, 1 << 30);
    bench.advance(Span::secs(11));
    assert_eq!(bench.medium.in_flight().count(), 1, "adjacent extents share one operation");
}

#[test]
fn freed_extents_are_discarded_after_the_delay_and_others_are_not() {
    let mut bench = written(1 << 30);
    let kept = bench.head(false)[16..].to_vec();
    free(&mut bench, [0, 5, 6].into_iter());
    assert_eq!(discarded(&bench), [0; 0]);
    bench.advance(Span::secs(30));
    assert_eq!(discarded(&bench), [0, 5, 6]);
    assert!(bench.store.next_wake() >= Time::ZERO + proto::limits::SETTLE_TIME_DEFAULT);
    bench.restart(true);
    assert_eq!(bench.head(false)[16..], kept);
}

#[test]
fn an_extent_is_not_discarded_before_its_release_is_committed() {
    let mut bench = written(1 << 30);
    bench.held_flushes = Some(Vec::new());
    // Overwriting a whole extent moves it, and frees its old location.
    assert_eq!(bench.write(1, 100, 0, &[7; 16]), []);
    bench.advance(Span::secs(40));
    assert_eq!(discarded(&bench), [0; 0]);
    for io in bench.held_flushes.take().unwrap() {
        bench.medium.submit(io, IoOp::Flush);
    }
    bench.settle();
    bench.advance(Span::secs(11));
    assert_eq!(discarded(&bench), [0]);
}

#[test]
fn discards_are_rate_limited_and_can_be_disabled() {
    let mut bench = written(0);
    free(&mut bench, (0..WRITTEN).step_by(2));
    bench.advance(Span::secs(60));
    assert_eq!(discarded(&bench), [0; 0]);
    // A batch has 16 operations of 1 MiB each, so it uses up 16 seconds.
    configure(&mut bench, 1 << 20);
    bench.advance(Span::secs(25));
    assert_eq!(discarded(&bench).len(), 16);
    bench.advance(Span::secs(2));
    assert_eq!(discarded(&bench).len(), 32);
}

#[test]
fn a_mount_discards_what_the_previous_mount_left() {
    let mut bench = written(0);
    free(&mut bench, 3..5);
    bench.restart(false);
    configure(&mut bench, 1 << 30);
    bench.advance(Span::secs(30));
    assert!(discarded(&bench).starts_with(&[3, 4]), "{:?}", discarded(&bench));
}

#[test]
fn an_extent_is_not_reused_while_its_discard_is_in_flight() {
    let mut bench = written(0);
    free(&mut bench, 0..16);
    start_stalled_discard(&mut bench);
    // These writes go straight to the data zone. The medium panics if one overlaps the discard.
    for extent in 0..16 {
        assert_eq!(bench.write(1, 300 + u64::from(extent), extent * 16, &[7; 16]), []);
    }
    assert!(bench.medium.in_flight().count() > 1);
    bench.stalls = false;
    bench.settle();
    bench.make_durable(400);
    assert_eq!(discarded(&bench), Vec::from_iter(0..16));
}

#[test]
fn a_refused_discard_ends_discarding_but_not_the_drive() {
    let mut bench = written(0);
    free(&mut bench, 0..4);
    start_stalled_discard(&mut bench);
    let free_extents = bench.store.usage().free_extents;
    bench.medium.fail_all_io();
    bench.stalls = false;
    bench.settle();
    bench.medium.restore_io();
    assert!(bench.effects().iter().any(|e| matches!(e, Effect::Notice(Notice::DiscardRefused { errno: 5 }))));
    free(&mut bench, 4..8);
    bench.advance(Span::secs(30));
    assert_eq!((discarded(&bench), bench.store.usage().free_extents), (vec![], free_extents + 4));
}

fn has_hung(bench: &mut Bench) -> bool {
    bench.effects().iter().any(|effect| matches!(effect, Effect::Failed(Failure::Hung { seconds: 60 })))
}

#[test]
fn a_drive_fails_when_an_io_exceeds_the_timeout() {
    let mut bench = written(0);
    bench.stalls = true;
    bench.write(1, 100, 0, &[1]);
    bench.advance(Span::secs(59));
    assert!(!has_hung(&mut bench));
    bench.advance(Span::secs(10));
    assert!(has_hung(&mut bench));
    // The late completion is ignored.
    bench.stalls = false;
    bench.settle();
    assert!(bench.effects().is_empty());
}

#[test]
fn a_pause_of_the_process_does_not_count_as_a_hung_io() {
    let mut bench = written(0);
    bench.stalls = true;
    bench.write(1, 100, 0, &[1]);
    bench.advance(Span::secs(10));
    bench.now = bench.now + Span::secs(3600);
    bench.advance(Span::secs(1));
    assert!(!has_hung(&mut bench));
}

#[test]
fn a_drive_that_completes_other_ios_gets_four_timeouts() {
    let mut bench = written(0);
    bench.held_flushes = Some(Vec::new());
    for seconds in (0..270).step_by(5) {
        assert!(seconds >= 240 || !has_hung(&mut bench), "failed after {seconds} s");
        bench.write(1, 100 + seconds, 0, &[1]);
        bench.advance(Span::secs(5));
    }
    assert!(has_hung(&mut bench));
}
