//! Tests of the blocks that a session marks as lost.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::{Bench, extents, g, list, read, set};
use proto::Span;
use proto::message::{BlockState, Reply, View};
use proto::record::Checksum;
use store::{Effect, Event};

/// Returns the blocks of the first extent that a read reports as marked lost. No other block may be bad.
fn marked(bench: &mut Bench) -> Vec<u32> {
    let replies = bench.request(read(View::Head, 0, 16));
    let Reply::ReadDone { runs, checksums, payload } = &replies[0] else { panic!("the read was refused") };
    let states = runs.iter().flat_map(|run| (0..run.count).map(|_| run.state));
    let bad = (0..).zip(states).filter(|(_, state)| *state == BlockState::Bad);
    let bad = Vec::from_iter(bad.map(|(block, _)| block));
    assert_eq!(checksums[payload.blocks()..], vec![Checksum::LOST; bad.len()]);
    bad
}

#[test]
fn marks_survive_restarts_and_cleaning_without_blame_or_repair() {
    for count in [3, 16] {
        let mut bench = Bench::new(false);
        bench.write_filler(1, 1, 0);
        assert_eq!(bench.mark_lost(1, 2, 0, count), []);
        bench.make_durable(2);
        bench.restart(true);
        assert_eq!(marked(&mut bench), Vec::from_iter(0..count), "after a replay");

        // The limit makes the cleaner settle the marks.
        bench.event(Event::MapLimit { bytes: 16 });
        bench.advance(Span::secs(40));
        assert!(bench.offsets(View::Head)[0].is_some());
        bench.restart(true);
        bench.event(Event::Scrub { period: Span::secs(60) });
        bench.advance(Span::secs(61));
        assert_eq!(marked(&mut bench), Vec::from_iter(0..count), "after cleaning");

        let counts = bench.store.counts();
        assert_eq!(
            (counts.checksum_errors, counts.scrub_findings, bench.store.usage().bad_blocks),
            (0, 0, 0)
        );
        let asks_for_repair = |effect: &Effect| matches!(effect, Effect::Broadcast { frame } if matches!(frame.reply, Reply::BadBlocks { .. }));
        assert!(!bench.effects().iter().any(asks_for_repair));
        assert_eq!(bench.store.damage_reports().len(), 1);
    }
}

#[test]
fn a_mark_must_lie_within_one_extent() {
    let mut bench = Bench::new(false);
    let replies = bench.mark_lost(1, 1, 15, 2);
    assert!(matches!(replies[..], [Reply::Refused { refusal: proto::Refusal::Invalid, .. }]), "{replies:?}");
}

#[test]
fn a_fetch_keeps_exactly_the_blocks_that_were_marked_during_its_attempt() {
    let mut source = Bench::new(false);
    source.write_filler(1, 1, 0);
    let mut target = Bench::new(false);
    target.begin_attempt(1, 1, &set(&[]));
    target.mark_lost(1, 2, 5, 2);

    assert!(target.fetch(&mut source, 1, (View::Head, 0, 1), 0));
    assert_eq!(marked(&mut target), [5, 6]);
    target.assert_reads(View::Head, &[1; 14]);
}

#[test]
fn a_copying_merge_moves_marks() {
    let mut bench = Bench::new(false);
    bench.write_filler(1, 1, 0);
    bench.mark_lost(1, 2, 1, 2);
    bench.apply_list(list(1, 2, 2, &[1]));
    // The limit makes the cleaner give the newer layer a home too, so that the merge must copy.
    bench.write(2, 3, 4, &[2; 12]);
    bench.event(Event::HistoryLimit { bytes: 16 });
    bench.make_durable(3);
    bench.advance(Span::secs(40));

    let before = bench.offsets(View::Head)[0];
    bench.apply_list(list(2, 2, 2, &[]));
    bench.advance(Span::secs(40));
    assert_eq!(extents(&bench), [(0, g(2))]);
    assert_ne!(bench.offsets(View::Head)[0], before, "the merge has copied the data");
    assert_eq!(marked(&mut bench), [1, 2]);
    bench.assert_reads(View::Head, &[&[1; 2][..], &[2; 12]].concat());
}
