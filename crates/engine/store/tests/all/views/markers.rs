//! Tests of zero markers, and of discards and overwrites on a full drive.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::{BRANCH, Bench, CHUNK, EXTENTS, checksum, extents, g, list, scope, set};
use proto::message::*;
use proto::record::Checksum;
use proto::*;

fn markers(bench: &Bench) -> Vec<(u32, Generation)> {
    bench.store.zero_extents(BRANCH, CHUNK)
}
fn probe(bench: &mut Bench, generation: u32, first: u32, count: u32) -> bool {
    let probe = SpaceProbe {
        generation: g(generation),
        range: BlockRange::new(first, count),
        zero: true,
        optional: false,
    };
    let replies = bench.request(Request::Credit { wanted: 0, probe: Some(probe) });
    let [Reply::Credit { granted: 0, allocated }] = replies[..] else { panic!("{replies:?}") };
    allocated
}
fn reported(bench: &mut Bench) -> Vec<(u32, Generation, Version)> {
    let replies = bench.request(Request::Fence { number: 1, holder: NodeId(2), size: 64 << 20 });
    let [Reply::FenceReport(report)] = &replies[..] else { panic!("{replies:?}") };
    let expand = |r: &proto::message::ReportedRun| {
        let generation = r.generation;
        let version = r.version;
        (r.first..r.first + r.count).map(move |e| (e, generation, version))
    };
    report.runs.iter().flat_map(expand).collect()
}
/// Requests a credit for a write to `extent` in generation 2. Returns whether it was granted, and whether the
/// request had to wait.
fn may_write(bench: &mut Bench, extent: u32) -> (bool, bool) {
    let probe =
        SpaceProbe { generation: g(2), range: BlockRange::new(extent * 16, 1), zero: false, optional: false };
    let mut replies = bench.request(Request::Credit { wanted: 1, probe: Some(probe) });
    let waits = replies.is_empty();
    if waits {
        bench.advance(Span::millis(499));
        replies = bench.replies();
    }
    let [Reply::Credit { granted, allocated: false }] = replies[..] else { panic!("{replies:?}") };
    (granted == 1, waits)
}
/// Writes until the store grants no more credits.
fn fill(bench: &mut Bench, generation: u32) {
    for seq in 1001.. {
        let extent = u32::try_from(seq).unwrap() - 936;
        let probe = SpaceProbe {
            generation: g(generation),
            range: BlockRange::new(extent * 16, 1),
            zero: false,
            optional: false,
        };
        if let [Reply::Credit { granted: 0, .. }] =
            bench.request(Request::Credit { wanted: 1, probe: Some(probe) })[..]
        {
            break;
        }
        assert!(bench.write_filler(generation, seq, extent).is_empty());
    }
}

#[test]
fn a_discard_over_a_snapshot_needs_no_extent_and_survives_crashes() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[1; 16]);
    bench.apply_list(list(1, 2, 2, &[1]));
    bench.zero(2, 2, 0, 16);
    for crash in [None, Some(false), Some(true)] {
        crash.into_iter().for_each(|power| bench.restart(power));
        assert_eq!((extents(&bench), markers(&bench)), (vec![(0, g(1))], vec![(0, g(2))]), "{crash:?}");
        assert_eq!(
            (bench.head(true)[3], bench.at(1, true)[3]),
            (Some(Checksum(0)), checksum(1)),
            "{crash:?}"
        );
        bench.request(Request::Flush);
    }
    let map =
        bench.request(Request::Changes { view: View::Head, after: g(1), range: BlockRange::new(0, 17) });
    let [Reply::Map { runs }] = &map[..] else { panic!("{map:?}") };
    let runs: Vec<_> = runs.iter().map(|r| (r.state, r.count)).collect();
    assert_eq!(runs, [(BlockState::Zero, 16), (BlockState::Absent, 1)]);
    let usage = super::counted_usage(&bench, &[1], usize::MAX);
    assert_eq!((usage.total, usage.head.referenced, usage.views[0].exclusive), (16, 0, 16));
    assert_eq!(
        reported(&mut bench),
        [(0, g(2), Version::new(Epoch(1), 2)), (0, g(1), Version::new(Epoch(1), 1))]
    );
    // Deleting the snapshot leaves the marker with nothing to hide.
    bench.make_durable(2);
    bench.apply_list(list(2, 2, 2, &[]));
    bench.advance(Span::secs(5));
    assert_eq!((extents(&bench), markers(&bench)), (vec![], vec![]));
    bench.restart(true);
    assert_eq!((extents(&bench), markers(&bench)), (vec![], vec![]));
}

#[test]
fn a_discard_in_a_clone_keeps_its_zeroes_and_frees_its_extents() {
    let mut bench = Bench::new(true);
    bench.write(1, 1, 0, &[1; 16]);
    bench.write(1, 2, 16, &[2, 2]);
    bench.zero(1, 3, 0, EXTENTS * 16);
    assert_eq!(markers(&bench), [(2, g(1))], "the other two have layers");
    bench.make_durable(3);
    bench.advance(Span::secs(5));
    assert_eq!((extents(&bench), markers(&bench).len()), (vec![], 3), "markers replace the layers");
    bench.write(1, 4, 5, &[7]);
    bench.request(Request::Flush);
    bench.restart(true);
    let view = bench.head(true);
    assert_eq!(
        (view[4], view[5], view[6], view[47]),
        (Some(Checksum(0)), checksum(7), Some(Checksum(0)), Some(Checksum(0)))
    );
    // After this discard the layer adds nothing to the marker.
    bench.zero(1, 5, 5, 1);
    bench.make_durable(5);
    bench.advance(Span::secs(5));
    assert_eq!((extents(&bench), markers(&bench).len()), (vec![], 3));
    // A marker that its own generation hides completely is freed.
    bench.write(1, 6, 0, &[9; 16]);
    bench.make_durable(6);
    bench.advance(Span::secs(5));
    assert_eq!((extents(&bench), markers(&bench)), (vec![(0, g(1))], vec![(1, g(1)), (2, g(1))]));
}

#[test]
fn a_fetch_sets_and_clears_markers() {
    let mut source = Bench::new(true);
    let mut target = Bench::new(true);
    source.write(1, 1, 0, &[1; 16]);
    source.zero(2, 2, 0, 16);
    source.write(2, 3, 17, &[4]);
    // These discards were never acknowledged.
    target.zero(1, 1, 16, 32);
    target.zero(2, 2, 16, 32);
    target.begin_attempt(1, 2, &set(&[1]));
    let full = target.store.usage().free_extents;
    for (step, extent) in
        [((View::At(g(1)), 0, 1), 0), ((View::At(g(1)), 0, 1), 1), ((View::At(g(1)), 0, 1), 2)]
    {
        assert!(target.fetch(&mut source, 1, step, extent));
    }
    for extent in 0..3 {
        assert!(target.fetch(&mut source, 1, (View::Head, 1, 2), extent));
    }
    assert_eq!(target.head(true), source.head(true));
    assert_eq!(target.at(1, true), source.at(1, true));
    assert_eq!(markers(&target), [(0, g(2))]);
    assert_eq!(full - target.store.usage().free_extents, 2);
    assert_eq!(source.digest(&set(&[1])), target.digest(&set(&[1])));
    target.restart(false);
    assert_eq!(target.head(true), source.head(true));
}

#[test]
fn a_concurrent_discard_survives_a_fetch_that_clears_the_marker() {
    let mut source = Bench::new(true);
    let mut target = Bench::new(true);
    target.zero(1, 1, 0, 16);
    target.begin_attempt(1, 1, &set(&[]));
    for bench in [&mut source, &mut target] {
        bench.zero(1, 5, 3, 2);
    }
    assert!(target.fetch(&mut source, 1, (View::Head, 0, 1), 0));
    assert_eq!(target.head(true), source.head(true));
}

/// The table log already shows the new extent, but the superblock that would move the tail past the discard
/// was lost.
#[test]
fn a_discard_is_not_replayed_over_an_extent_allocated_later() {
    let mut source = Bench::new(false);
    let mut target = Bench::new(false);
    source.write(1, 1, 0, &[7; 16]);
    target.zero(2, 2, 0, 16);
    target.begin_attempt(1, 2, &set(&[1]));
    assert!(target.fetch(&mut source, 1, (View::At(g(1)), 0, 1), 0));
    target.write(2, 3, 5, &[8]);
    let superblocks = target.medium.get(0, 32);
    let before = target.head(false);
    assert_eq!((before[0], before[5]), (checksum(7), checksum(8)));
    target.advance(Span::secs(60));
    target.medium.put(0, &superblocks);
    target.restart(false);
    assert_eq!(target.head(false), before);
}

/// Once a probe has succeeded, the discard is not refused even if other writes take the remaining space.
#[test]
fn a_reserved_discard_succeeds_on_a_full_drive() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[1; 16]);
    bench.write(1, 2, 16, &[2; 16]);
    bench.apply_list(list(1, 2, 2, &[1]));
    fill(&mut bench, 2);
    assert!(probe(&mut bench, 2, 0, 16), "a marker needs no extent");
    assert!(bench.zero(2, 2000, 0, 16).is_empty());
    let free = bench.store.usage().free_extents;
    let mut parts = 0;
    while probe(&mut bench, 2, 16 + parts, 1) && parts < 16 {
        parts += 1;
    }
    // Each reservation counts a whole extent, because the discards may arrive in any order.
    assert!(parts >= 1 && parts < free && free < 16, "{parts} of {free}");
    // Writes without a credit take the remaining space, but none of the reserved extents.
    let mut seq = 3000;
    while bench.write_filler(2, seq, u32::try_from(seq).unwrap() - 2960).is_empty() {
        seq += 1;
        assert!(seq < 3060);
    }
    for part in 0..parts {
        assert!(bench.zero(2, 4000 + u64::from(part), 16 + part, 1).is_empty(), "{part}");
    }
    assert!(
        !probe(&mut bench, 2, 512, 1) || bench.store.generation(BRANCH, CHUNK, 512, View::Head) == Some(g(0))
    );
    assert_eq!((bench.head(false)[16], bench.at(1, false)[16]), (None, checksum(2)));
}

#[test]
fn a_full_drive_accepts_overwrites_after_its_snapshot_is_deleted() {
    for blocks in [1, 15, 16] {
        let mut bench = Bench::new(false);
        fill(&mut bench, 1);
        let full = extents(&bench);
        bench.apply_list(list(1, 2, 2, &[1]));
        assert_eq!(may_write(&mut bench, full[0].0), (false, false), "a snapshot retains the old extent");
        bench.apply_list(list(2, 2, 2, &[]));
        let mut waited = 0;
        for (seq, (extent, _)) in (2000..).zip(&full) {
            let (may, waits) = may_write(&mut bench, *extent);
            assert!(may, "{blocks} blocks of {extent}, {waited} have waited");
            assert!(bench.write(2, seq, extent * 16, &vec![seq; blocks]).is_empty());
            waited += u32::from(waits);
        }
        assert!(waited > 0 && full.len() > 50, "{waited} of {}", full.len());
        bench.advance(Span::secs(40));
        assert_eq!(extents(&bench), full.iter().map(|(extent, _)| (*extent, g(2))).collect::<Vec<_>>());
    }
}

/// Returns a store that is full only because overwrites have borrowed from its headroom.
fn full_by_borrowing() -> Bench {
    let mut bench = Bench::new(false);
    bench.event(store::Event::FullThreshold { percent: 90 });
    fill(&mut bench, 1);
    bench.event(store::Event::FullThreshold { percent: 95 });
    bench.apply_list(list(1, 2, 2, &[]));
    let borrowed = bench.store.usage().free_extents as usize - 2;
    for (seq, (extent, _)) in (2000..).zip(&extents(&bench)[..borrowed]) {
        assert_eq!(may_write(&mut bench, *extent), (true, false));
        assert!(bench.write_filler(2, seq, *extent).is_empty());
    }
    bench
}

#[test]
fn a_write_to_new_space_waits_for_borrowed_extents() {
    assert_eq!(may_write(&mut full_by_borrowing(), 0), (true, true));
}

#[test]
fn a_drive_that_is_still_freeing_extents_reports_space_pending() {
    let mut bench = full_by_borrowing();
    bench.stalls = true;
    bench.checks = false;
    let probe =
        Some(SpaceProbe { generation: g(2), range: BlockRange::new(0, 1), zero: false, optional: false });
    for _ in 0..3 {
        assert!(bench.request(Request::Credit { wanted: 1, probe }).is_empty());
        bench.advance(Span::millis(500));
        assert!(matches!(bench.replies()[..], [Reply::Refused { refusal: Refusal::SpacePending, .. }]));
    }
    bench.stalls = false;
    bench.checks = true;
    bench.settle();
    assert!(may_write(&mut bench, 0).0);
    bench.advance(Span::secs(5));
    bench.event(store::Event::FullThreshold { percent: 90 });
    assert_eq!(
        may_write(&mut bench, 0),
        (false, false),
        "with nothing left to free, the credit is denied immediately"
    );
}

#[test]
fn discards_use_layers_when_marker_slots_run_out() {
    let mut bench = Bench::new(true);
    // Each generation needs a marker window of its own.
    for generation in 1..200 {
        assert!(bench.zero(generation, u64::from(generation), generation * 16, 16).is_empty());
        bench.apply_list(list(
            u64::from(generation),
            generation + 1,
            generation + 1,
            &(1..=generation).collect::<Vec<_>>(),
        ));
    }
    bench.advance(Span::secs(5));
    let markers = markers(&bench).len();
    let extents = extents(&bench).len();
    assert!(markers > 10 && extents > 100 && markers + extents == 199, "{markers} {extents}");
    bench.restart(true);
    let first_block = |n| bench.store.block(BRANCH, CHUNK, n * 16, View::At(g(n)), &bench.medium).unwrap().0;
    assert!((1..200).all(|generation| first_block(generation) == store::view::BlockView::Zero));
    // Retention windows still get a slot.
    bench.apply_list(list(200, 3100, 3100, &[1, 199, 3000]));
    assert_eq!(bench.store.retention(BRANCH).unwrap().0, CommitIndex(200));
}

/// The durable watermark cannot advance past a write that is waiting for space, so freeing must not wait for
/// it.
#[test]
fn a_full_drive_frees_discarded_extents_above_the_durable_watermark() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[1; 16]);
    let refused = (64..1024)
        .find(|e| !bench.write_filler(1, u64::from(*e), *e).is_empty())
        .expect("the drive fills up");
    assert!(bench.zero(1, 2000, 0, 16).is_empty());
    bench.advance(Span::secs(5));
    assert!(bench.write_filler(1, u64::from(refused), refused).is_empty());
    bench.advance(Span::secs(5));
    bench.restart(true);
    assert_eq!((markers(&bench), bench.head(false)[0]), (vec![(0, g(1))], None));
    assert!(
        reported(&mut bench).iter().any(|(extent, _, v)| (*extent, v.seq) == (0, 2000)),
        "the fence report still lists the discard"
    );
}

#[test]
fn a_discarded_clone_takes_few_table_entries() {
    let mut bench = Bench::new(true);
    bench.zero(1, 1, 0, 4096);
    bench.write(1, 2, 17, &[7]);
    bench.make_durable(2);
    for _ in 0..2 {
        assert_eq!((markers(&bench).len(), bench.store.usage().marker_entries), (256, 1));
        assert_eq!(bench.head(true)[16..19], [Some(Checksum(0)), checksum(7), Some(Checksum(0))]);
        bench.restart(true);
    }
}

#[test]
fn repeating_a_discard_after_each_snapshot_stores_nothing() {
    let mut bench = Bench::new(true);
    for generation in 1..10 {
        bench.zero(generation, u64::from(generation), 0, 40);
        let retained: Vec<u32> = (1..=generation).collect();
        bench.apply_list(list(u64::from(generation), generation + 1, generation + 1, &retained));
    }
    assert_eq!(markers(&bench), [(0, g(1)), (1, g(1))]);
    assert_eq!(bench.head(true)[..40], [Some(Checksum(0)); 40]);
}

#[test]
fn an_optional_discard_neither_replaces_markers_nor_uses_the_headroom() {
    let optional = |bench: &mut Bench, generation, first, count| {
        let range = BlockRange::new(first, count);
        let probe = Some(SpaceProbe { generation: g(generation), range, zero: true, optional: true });
        bench.request(Request::Credit { wanted: 0, probe }) == [Reply::Credit { granted: 0, allocated: true }]
    };
    let mut bench = Bench::new(true);
    // Each generation takes a marker window, until no slot is left.
    let refused = (1..200).find(|&generation| {
        !optional(&mut bench, generation, 0, 16)
            || !bench.zero(generation, generation.into(), 0, 16).is_empty()
    });
    let generation = refused.expect("the slots run out");
    assert!(extents(&bench).is_empty() && probe(&mut bench, generation, 0, 16));

    let mut bench = Bench::new(true);
    fill(&mut bench, 1);
    assert!(!optional(&mut bench, 1, 0, 1) && probe(&mut bench, 1, 0, 1));
}

/// One of the numbers of other writes ends a batch between the new marker and the drop of the layer that it replaces.
#[test]
fn a_marker_is_not_collected_while_the_drop_of_its_layer_is_in_flight() {
    for others in 100..125 {
        let mut bench = Bench::new(false);
        bench.write_filler(1, 1, 0);
        bench.write(2, 2, 0, &[2]);
        bench.held_flushes = Some(Vec::new());
        bench.zero(2, 3, 0, 16);
        bench.apply_list(list(1, 3, 3, &[1, 2]));
        bench.advance(Span::millis(100));
        (0..others).for_each(|seq| bench.submit_write(scope(), 3, 4 + seq, 16));
        // The flush starts the conversion.
        bench.stalls = true;
        for io in bench.held_flushes.take().unwrap() {
            bench.event(store::Event::Io { io, result: store::IoResult::Flushed });
        }
        bench.event(store::Event::IterationEnd);
        while bench.store.zero_extents(BRANCH, CHUNK).is_empty() {
            let io = bench.medium.in_flight().min().unwrap();
            let result = bench.medium.complete(io);
            bench.event(store::Event::Io { io, result });
        }
        bench.advance(Span::millis(100));
        bench.stalls = false;
        bench.settle();
        bench.advance(Span::secs(5));
        assert_eq!(bench.at(2, false)[..16], [None; 16], "{others} other writes");
    }
}
