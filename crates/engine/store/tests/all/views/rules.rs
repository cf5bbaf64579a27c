//! Tests of individual rules for resync and for access to views.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::{BLOCKS, BRANCH, Bench, CHUNK, checksum, g, list, refused, set};
use crate::common::manifest;
use proto::message::*;
use store::differences::Fetch;

use proto::*;

fn read(view: View) -> Request {
    super::bench::read(view, 0, 4)
}
/// Reads the snapshot of `generation` without a session.
fn read_snapshot(bench: &mut Bench, generation: u32) -> Vec<Reply> {
    bench.request_without_session(read(View::At(g(generation))))
}
fn map(reply: &[Reply]) -> Vec<(BlockState, u32)> {
    let [Reply::Map { runs }] = reply else { panic!("{reply:?}") };
    runs.iter().map(|r| (r.state, r.count)).collect()
}

#[test]
fn fetching_absent_blocks_clears_the_generations_since_the_previous_view() {
    let mut source = Bench::new(true);
    let mut target = Bench::new(true);
    source.write(1, 1, 0, &[1]);
    target.write(1, 1, 0, &[1]);
    // These writes were never acknowledged. The views are generations 1 and 4.
    target.write(2, 2, 1, &[9]);
    target.write(3, 3, 2, &[9]);
    source.write(4, 4, 3, &[4]);
    target.begin_attempt(1, 4, &set(&[1]));
    assert!(target.fetch(&mut source, 1, (View::Head, 1, 4), 0));
    assert_eq!(target.head(true), source.head(true));
    assert_eq!(target.at(1, true), source.at(1, true));
    target.request(Request::ResyncEnd { number: 1 });
    target.make_durable(9);
    target.advance(Span::secs(40));
    let left = target.store.extents(BRANCH, CHUNK);
    assert_eq!(left, [(0, g(1)), (0, g(4))], "extents without blocks are freed");
}

#[test]
fn concurrent_writes_override_fetched_blocks_only_in_the_head() {
    let mut source = Bench::new(false);
    let mut target = Bench::new(false);
    source.write(1, 1, 0, &[1]);
    target.begin_attempt(1, 2, &set(&[1]));
    target.write(2, 5, 0, &[5]);
    assert!(target.fetch(&mut source, 1, (View::At(g(1)), 0, 1), 0));
    assert!(target.fetch(&mut source, 1, (View::Head, 1, 2), 0));
    assert_eq!((target.at(1, false)[0], target.head(false)[0]), (checksum(1), checksum(5)));
}

#[test]
fn a_discard_hides_older_data_that_is_fetched_later() {
    let mut source = Bench::new(false);
    let mut target = Bench::new(false);
    source.write(1, 1, 0, &[1, 2]);
    target.begin_attempt(1, 2, &set(&[1]));
    for replica in [&mut source, &mut target] {
        replica.zero(2, 5, 0, 16);
    }
    assert!(target.fetch(&mut source, 1, (View::At(g(1)), 0, 1), 0));
    assert_eq!(target.at(1, false)[..2], [checksum(1), checksum(2)]);
    assert_eq!(target.head(false)[..2], [None, None]);
}

/// The source frees the older view during the resync, and with it the zeroes that hid that view.
#[test]
fn zeroes_freed_on_the_source_still_hide_a_previously_fetched_view() {
    let mut source = Bench::new(false);
    let mut target = Bench::new(false);
    source.write(1, 1, 0, &[1, 2]);
    source.zero(2, 2, 0, 16);
    source.make_durable(2);
    source.apply_list(list(1, 3, 3, &[1, 2]));
    target.begin_attempt(1, 3, &set(&[1, 2]));
    assert!(target.fetch(&mut source, 1, (View::At(g(1)), 0, 1), 0));
    assert_eq!(
        target.plan(&mut source, 1, &set(&[2])),
        [Fetch { extent: 0, view: View::At(g(2)), blocks: u16::MAX }]
    );
    source.apply_list(list(2, 3, 3, &[2]));
    source.advance(Span::secs(40));
    assert_eq!(source.store.extents(BRANCH, CHUNK), []);
    assert!(target.fetch(&mut source, 1, (View::At(g(2)), 1, 2), 0));
    assert_eq!(target.at(1, false)[..2], [checksum(1), checksum(2)]);
    assert_eq!(target.at(2, false)[..2], [None, None]);
    assert_eq!(target.head(false)[..2], [None, None]);
}

#[test]
fn an_unchanged_view_has_an_empty_manifest() {
    let mut first = Bench::new(false);
    let mut second = Bench::new(false);
    first.write(1, 1, 0, &[1, 2]);
    second.write(1, 1, 0, &[1, 2]);
    first.write(3, 3, 17, &[3]);
    let missed = Fetch { extent: 1, view: View::At(g(3)), blocks: 0b10 };
    for base in 0..3 {
        assert_eq!(second.plan(&mut first, base, &set(&[1, 2, 3])), [missed]);
    }
    assert_eq!(first.manifest(0, &set(&[1, 2, 3])).unwrap().len(), 2);
    let equal = |first: &mut Bench, second: &mut Bench, views| first.digest(&views) == second.digest(&views);
    assert!(!equal(&mut first, &mut second, set(&[1])));
    second.write(2, 3, 17, &[3]);
    assert!(equal(&mut first, &mut second, set(&[1])), "the generation in between is not a view");
    assert!(!equal(&mut first, &mut second, set(&[2])));
}

/// A power loss may drop a large write, and the older data must then still exist.
#[test]
fn the_data_that_a_large_write_hides_is_not_overwritten_before_a_checkpoint() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[1; 16]);
    (1..bench.store.usage().extents - 4).for_each(|extent| assert_eq!(bench.write_filler(1, 1, extent), []));
    bench.apply_list(list(1, 2, 2, &[]));
    bench.advance(Span::secs(3));
    bench.held_flushes = Some(Vec::new());
    bench.write(2, 2, 0, &[2; 16]);
    let lost = bench.offsets(View::Head)[0].unwrap();
    bench.advance(Span::millis(600));
    assert_eq!(bench.store.extents(BRANCH, CHUNK)[0], (0, g(2)), "the older layer is gone");
    (3..20).for_each(|seq| assert_eq!(bench.write_filler(2, seq, 1), []));
    assert!(bench.store.usage().waiting > 0, "all other pages are used");
    // Everything reaches the drive except for one block of the first write.
    bench.medium.power_loss(&mut |limit| limit - 1);
    bench.medium.flip_bit(lost, 9);
    bench.held_flushes = None;
    bench.restart(true);
    bench.assert_reads(View::Head, &[1; 16]);
}

#[test]
fn a_withdrawn_view_is_refused_before_it_is_freed() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[1]);
    bench.write(2, 2, 0, &[2]);
    bench.write(3, 3, 0, &[3]);
    bench.apply_list(list(1, 3, 3, &[1, 2]));
    assert!(matches!(read_snapshot(&mut bench, 1)[..], [Reply::ReadDone { .. }]));
    let extents = bench.store.extents(BRANCH, CHUNK).len();
    bench.store.handle(bench.now, store::Event::Retention(list(2, 3, 3, &[2])));
    assert_eq!(bench.store.extents(BRANCH, CHUNK).len(), extents, "nothing is freed yet");
    assert_eq!(read_snapshot(&mut bench, 1), refused(Refusal::UnknownView));
    assert_eq!(
        bench.request(read(View::At(g(1)))),
        refused(Refusal::UnknownView),
        "sessions are refused too"
    );
    let changes = Request::Changes { view: View::Head, after: g(1), range: BlockRange::new(0, 4) };
    assert_eq!(bench.request(changes), refused(Refusal::BaseViewDeleted));
    for base in [0, 1] {
        assert_eq!(bench.request(manifest(base, &set(&[1, 2]))), refused(Refusal::UnknownView));
    }
    bench.advance(Span::secs(3));
    assert_eq!(bench.store.extents(BRANCH, CHUNK), [(0, g(2)), (0, g(3))]);
    assert_eq!((bench.at(2, false)[0], bench.head(false)[0]), (checksum(2), checksum(3)));
}

#[test]
fn a_reader_without_a_session_gets_only_sealed_retained_complete_views() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[1]);
    let incomplete = vec![(CHUNK, super::bench::INCARNATION)];
    assert_eq!(read_snapshot(&mut bench, 1), refused(Refusal::UnknownView), "no list");
    bench.apply_list(RetentionList { incomplete: incomplete.clone(), ..list(1, 2, 2, &[1]) });
    assert_eq!(read_snapshot(&mut bench, 1), refused(Refusal::UnknownView), "behind");
    bench.apply_list(list(2, 2, 3, &[1, 2]));
    assert!(matches!(read_snapshot(&mut bench, 1)[..], [Reply::ReadDone { .. }]));
    assert_eq!(read_snapshot(&mut bench, 2), refused(Refusal::UnknownView), "not sealed");
    assert_eq!(bench.request_without_session(read(View::Head)), refused(Refusal::OldEpoch));
    bench.apply_list(RetentionList { incomplete, ..list(3, 4, 4, &[1, 2, 3]) });
    assert!(
        bench.store.serves_snapshot(BRANCH, CHUNK, g(1)) && !bench.store.serves_snapshot(BRANCH, CHUNK, g(2)),
        "a stale replica serves only the views that it already held"
    );
    let done =
        bench.request_without_session(Request::Map { view: View::At(g(1)), range: BlockRange::new(0, 2) });
    assert_eq!(map(&done), [(BlockState::Data, 1), (BlockState::Absent, 1)]);
    let written = bench.write(2, 9, 0, &[7]);
    assert_eq!(written, [Reply::Refused { refusal: Refusal::Invalid, version: Version::new(Epoch(1), 9) }]);
    assert_eq!(bench.request_without_session(manifest(0, &set(&[]))), refused(Refusal::OldEpoch));
}

#[test]
fn changes_and_absent_blocks_are_reported() {
    let mut bench = Bench::new(true);
    bench.write(1, 1, 0, &[1, 1]);
    bench.write(2, 2, 1, &[2]);
    bench.zero(3, 3, 2, 1);
    let changes = |view, after| Request::Changes { view, after: g(after), range: BlockRange::new(0, 4) };
    let data = BlockState::Data;
    let zero = BlockState::Zero;
    let none = BlockState::Absent;
    assert_eq!(map(&bench.request(changes(View::Head, 0))), [(data, 2), (zero, 1), (none, 1)]);
    assert_eq!(map(&bench.request(changes(View::Head, 1))), [(none, 1), (data, 1), (zero, 1), (none, 1)]);
    assert_eq!(map(&bench.request(changes(View::At(g(2)), 1))), [(none, 1), (data, 1), (none, 2)]);
    assert_eq!(bench.request(changes(View::At(g(1)), 1)), refused(Refusal::Invalid));
    let absent = |bench: &mut Bench, views, include_head| {
        bench.request(Request::FindAbsent { views, include_head, ranges: vec![BlockRange::new(0, BLOCKS)] })
            == [Reply::Absence { any: true }]
    };
    assert!(absent(&mut bench, set(&[]), true));
    for extent in 0..BLOCKS / 16 {
        bench.write(4, 10 + u64::from(extent), extent * 16, &[4; 16]);
    }
    assert!(
        !absent(&mut bench, set(&[]), true)
            && absent(&mut bench, set(&[3]), true)
            && !absent(&mut bench, set(&[4]), false)
    );
}
