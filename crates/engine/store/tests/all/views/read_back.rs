//! A read-back finds every bad block that a view contains, although blocks move while it runs.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::*;
use proto::control::StoredReplica;
use proto::message::*;
use proto::*;
use store::event::{BadStoredBlock, ReadBackPosition, ReadBackStep};
use store::{Effect, Event};

const REPLICA: StoredReplica = StoredReplica { branch: BRANCH, chunk: CHUNK, incarnation: INCARNATION };

/// Runs a step, and calls `meanwhile` before the store learns the results of its reads.
fn slow_step(
    bench: &mut Bench,
    from: ReadBackPosition,
    meanwhile: impl FnOnce(&mut Bench),
) -> Result<ReadBackStep, Refusal> {
    bench.stalls = true;
    bench.event(Event::ReadBack { token: 0, replica: REPLICA, from });
    let reads = Vec::from_iter(bench.medium.in_flight());
    let results = Vec::from_iter(reads.into_iter().map(|io| (io, bench.medium.complete(io))));
    bench.stalls = false;

    meanwhile(bench);
    for (io, result) in results {
        bench.event(Event::Io { io, result });
    }
    let result = bench.effects().into_iter().find_map(|effect| match effect {
        Effect::ReadBack { result, .. } => Some(result),
        _ => None,
    });
    result.expect("the step has ended")
}

fn first_step(bench: &mut Bench) -> ReadBackStep {
    slow_step(bench, ReadBackPosition::default(), |_| {}).unwrap()
}

fn bad_blocks(bench: &mut Bench) -> Vec<u32> {
    let step = first_step(bench);
    assert!(!step.is_inconclusive);
    step.bad.iter().map(|bad: &BadStoredBlock| bad.block).collect()
}

fn corrupt(bench: &mut Bench, generation: u32, block: u32) {
    let offset = bench.store.location(BRANCH, CHUNK, block, View::At(g(generation))).unwrap();
    bench.medium.flip_bit(offset, 9);
}

/// Returns a store whose first extent has the value 1 in all blocks.
fn written() -> Bench {
    let mut bench = Bench::new(false);
    bench.write_filler(1, 1, 0);
    bench.advance(Span::secs(40));
    bench
}

/// Returns a copy of [`written`] that has just received these blocks as placeholders.
fn with_placeholders(blocks: std::ops::Range<u32>) -> Bench {
    let mut source = written();
    blocks.for_each(|block| corrupt(&mut source, 1, block));
    let mut bench = Bench::new(false);
    bench.begin_attempt(1, 1, &set(&[]));
    assert!(bench.fetch(&mut source, 1, (View::Head, 0, 1), 0));
    bench.event(Event::SourceClosed { source: SESSION });
    bench
}

#[test]
fn a_step_is_inconclusive_if_the_cleaner_settles_its_placeholder() {
    let mut bench = with_placeholders(5..6);
    let is_settled = |bench: &Bench| bench.store.location(BRANCH, CHUNK, 5, View::Head).is_some();
    assert!(!is_settled(&bench));
    let step = slow_step(&mut bench, ReadBackPosition::default(), |bench| bench.advance(Span::secs(10)));
    assert!(is_settled(&bench) && step.unwrap().is_inconclusive);
    assert_eq!(bad_blocks(&mut bench), [5]);
}

#[test]
fn a_step_is_inconclusive_if_a_merge_moves_its_bad_block() {
    for older in [4, 16] {
        let mut bench = Bench::new(false);
        bench.write(1, 1, 0, &vec![1; older]);
        bench.write(2, 2, 4, &[2]);
        bench.advance(Span::secs(40));
        corrupt(&mut bench, 1, 1);
        let step = slow_step(&mut bench, ReadBackPosition::default(), |bench| {
            bench.apply_list(list(1, 2, 2, &[]));
            bench.advance(Span::secs(10));
            assert_eq!(extents(bench), [(0, g(2))]);
        });
        assert!(step.unwrap().is_inconclusive);
        assert_eq!(bad_blocks(&mut bench), [1]);
    }
}

#[test]
fn a_sealed_block_counts_while_an_unlisted_snapshot_may_contain_it() {
    let mut bench = written();
    corrupt(&mut bench, 1, 5);
    bench.apply_list(list(1, 2, 2, &[]));
    bench.write(3, 2, 5, &[2]);
    assert_eq!(bad_blocks(&mut bench), [5], "generation 2 may be a snapshot");

    bench.apply_list(list(2, 3, 3, &[]));
    assert_eq!(bad_blocks(&mut bench), [0; 0]);
}

#[test]
fn a_donor_supplies_a_block_that_a_merge_has_moved_out_of_the_requested_view() {
    let mut bench = written();
    bench.write(2, 2, 0, &[2]);
    bench.apply_list(list(1, 2, 2, &[]));
    bench.advance(Span::secs(40));
    assert_eq!(extents(&bench), [(0, g(2))]);

    let replies = bench.request(Request::Salvage { view: View::At(g(1)), range: BlockRange::new(5, 1) });
    assert!(matches!(&replies[..], [Reply::ReadDone { payload, .. }] if payload.bytes() == page(1)));
}

#[test]
fn a_read_back_fails_if_a_resync_stores_a_placeholder_behind_its_position() {
    let mut source = written();
    corrupt(&mut source, 1, 5);
    let mut bench = Bench::new(false);
    (1..20).for_each(|extent| assert_eq!(bench.write_filler(1, 1, extent), []));
    let next = first_step(&mut bench).next.unwrap();

    bench.begin_attempt(1, 1, &set(&[]));
    assert!(bench.fetch(&mut source, 1, (View::Head, 0, 1), 0));
    assert_eq!(slow_step(&mut bench, next, |_| {}), Err(Refusal::ResyncAborted));
    assert_eq!(bad_blocks(&mut bench), [5]);
}

/// Submits the repair of a block whose value is `value`, without ending the iteration.
fn submit_repair(bench: &mut Bench, bad: &BadStoredBlock, value: u64) {
    let payload = Payload::copy_of(&page(value));
    let record = record(RecordKind::Write, bad.generation.0, 1, BlockRange::new(bad.block, 1), &payload);
    bench.submit(1, scope(), Request::Repair { record, payload, expected_version: bad.version });
}

#[test]
fn all_bad_blocks_of_a_layer_are_repaired_at_once() {
    let mut bench = with_placeholders(0..16);
    let step = first_step(&mut bench);
    bench.stalls = true;
    for bad in step.bad.iter().chain(&step.bad) {
        submit_repair(&mut bench, bad, 1);
    }
    bench.stalls = false;
    bench.event(Event::IterationEnd);
    bench.advance(Span::millis(1));
    assert_eq!(bench.store.usage().blocks_repaired, 16, "the duplicates are refused");
    bench.assert_reads(View::Head, &[1; 16]);
}

#[test]
fn a_pending_repair_admits_no_other_over_a_pending_write() {
    let mut bench = with_placeholders(0..2);
    let step = first_step(&mut bench);
    bench.stalls = true;
    submit_repair(&mut bench, &step.bad[0], 1);
    bench.submit_write(scope(), 1, 2, 1);
    submit_repair(&mut bench, &step.bad[1], 1);
    bench.stalls = false;
    bench.event(Event::IterationEnd);
    bench.advance(Span::millis(1));
    assert_eq!(bench.head(false)[..2], [checksum(1), checksum(2)]);
}

#[test]
fn a_bad_block_is_repaired_although_the_store_has_no_room_to_track_it() {
    let mut bench = Bench::sized(96 << 20, false);
    bench.checks = false;
    for generation in 1..=5 {
        (0..210).for_each(|extent| assert_eq!(bench.write_filler(generation, 1, extent), []));
    }
    bench.advance(Span::secs(40));
    for generation in 1..=5 {
        (0..210 * 16).for_each(|block| corrupt(&mut bench, generation, block));
    }

    let mut step = first_step(&mut bench);
    while let Some(next) = step.next {
        step = slow_step(&mut bench, next, |_| {}).unwrap();
    }
    assert!(bench.store.usage().bad_blocks < 5 * 210 * 16);
    submit_repair(&mut bench, step.bad.last().unwrap(), 2);
    submit_repair(&mut bench, step.bad.last().unwrap(), 1);
    bench.event(Event::IterationEnd);
    bench.advance(Span::millis(1));
    assert_eq!(bench.store.usage().blocks_repaired, 1);
    assert_eq!(
        bench.store.read_block(BRANCH, CHUNK, 210 * 16 - 1, View::Head, &bench.medium).unwrap().bytes(),
        page(1)
    );
}
