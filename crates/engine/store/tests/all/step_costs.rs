//! Bounds the largest step of the operations that visit all replicas, and interrupts them between two steps.
//!
//! The tests run a store on a simulated drive ([`Bench`]), and compare the counters of [`proto::work`]
//! instead of times.

use crate::views::bench::{Bench, g, list, scope_of};
use proto::message::{FenceReport, Reply, Request, Scope};
use proto::work::{ShortSteps, Work};
use proto::*;
use store::{Effect, Event, InventoryScan};

const LARGE: BranchId = BranchId(9);
const CHUNK_COUNTS: [u32; 3] = [96, 6144, 16_384];
/// The most work for one event. A single pass over the largest volume exceeds it.
const STEP_MAX: u64 = 12_000;

/// Returns a store with `chunks` replicas of [`LARGE`], besides the one replica of every bench.
fn created(chunks: u32) -> Bench {
    let mut bench = Bench::sized(4 << 30, false);
    bench.checks = false;
    bench.submit_create(100, LARGE.0, chunks);
    rest(&mut bench);
    bench
}

/// Finishes the outstanding work, and begins a new measurement.
fn rest(bench: &mut Bench) {
    bench.advance(Span::secs(10));
    bench.effects();
    bench.peak_work = 0;
}

fn held(chunk: u32) -> control::StoredReplica {
    let incarnation = scope_of(LARGE.0, chunk).incarnation;
    control::StoredReplica { branch: LARGE, chunk: ChunkIndex(chunk), incarnation }
}

fn delete(bench: &mut Bench, chunk: u32) {
    bench.event(Event::Delete { replicas: vec![held(chunk)], index: LogIndex(1) });
}

#[track_caller]
fn assert_bounded(bench: &Bench) {
    assert!(bench.peak_work <= STEP_MAX, "one event took {} units", bench.peak_work);
    bench.store.check();
}

#[test]
fn a_mount_finds_all_replicas_and_free_slots_in_bounded_steps() {
    for chunks in CHUNK_COUNTS {
        let mut bench = created(chunks);
        delete(&mut bench, chunks / 2);
        rest(&mut bench);
        let replicas = bench.store.replicas();
        let replicas_left = bench.store.usage().replicas_left;

        bench.restart(true);
        assert_bounded(&bench);
        let lists_all =
            |effect: &Effect| matches!(effect, Effect::Mounted(info) if info.replicas == replicas);
        assert!(bench.effects().iter().any(lists_all));
        assert_eq!(bench.store.usage().replicas_left, replicas_left);
    }
}

/// Sends a fence whose token is its epoch, and runs the store until the fence is flushed.
fn fence(bench: &mut Bench, epoch: u32) {
    let scope = Scope { epoch: Epoch(epoch), ..scope_of(LARGE.0, 0) };
    bench.submit(epoch.into(), scope, Request::Fence { number: 1, holder: NodeId(2), size: 1 << 40 });
    bench.event(Event::IterationEnd);
    bench.advance(Span::micros(1));
}

/// Joins the parts of a report. `more` is set if the last part is missing.
fn report(effects: &[Effect], token: u64) -> FenceReport {
    let mut whole = FenceReport { more: true, ..FenceReport::default() };
    for effect in effects {
        if let Effect::Reply { frame, .. } = effect
            && let Reply::FenceReport(part) = &frame.reply
            && frame.token == token
        {
            assert!(whole.more, "a part follows the last one");
            whole.runs.extend_from_slice(&part.runs);
            whole.chunks.extend_from_slice(&part.chunks);
            whole.more = part.more;
        }
    }
    whole
}

#[test]
fn a_fence_is_answered_in_bounded_steps() {
    for chunks in CHUNK_COUNTS {
        let mut bench = created(chunks);
        bench.submit_write(scope_of(LARGE.0, chunks - 1), 1, 1, 0);
        rest(&mut bench);
        fence(&mut bench, 2);
        bench.advance(Span::secs(1));
        assert_bounded(&bench);
        let whole = report(&bench.effects(), 2);
        assert!(!whole.more);
        assert!(whole.chunks.iter().map(|(chunk, _)| chunk.0).eq(0..chunks));
        assert_eq!(Vec::from_iter(whole.runs.iter().map(|run| run.chunk.0)), [chunks - 1]);
    }
}

#[test]
fn a_report_survives_a_late_write_a_deletion_and_another_fence() {
    let mut bench = created(2);
    for seq in 0..32 {
        bench.submit_write(scope_of(LARGE.0, seq / 16), 1, (seq + 1).into(), seq % 16 * 16);
    }
    rest(&mut bench);
    let _short_steps = ShortSteps::enable();
    fence(&mut bench, 2);
    let mut effects = bench.effects();
    let begun = report(&effects, 2);
    assert!(begun.more && !begun.runs.is_empty());

    bench.submit_write(scope_of(LARGE.0, 1), 1, 33, 20 * 16);
    delete(&mut bench, 0);
    fence(&mut bench, 3);
    bench.advance(Span::secs(1));
    effects.extend(bench.effects());
    for token in [2, 3] {
        let whole = report(&effects, token);
        assert!(!whole.more);
        assert_eq!(whole.chunks, [(ChunkIndex(1), held(1).incarnation)]);
        assert!(whole.runs.iter().filter(|run| run.chunk.0 == 1).map(|run| run.first).eq(0..16));
    }
}

/// Passes the store a list that retains the views 1 to `newest`, and names the `stale` chunks.
fn retain(bench: &mut Bench, newest: u32, stale: std::ops::Range<u32>) {
    bench.event(Event::Retention(RetentionList {
        branch: LARGE,
        last_incarnation: Incarnation(u64::MAX),
        incomplete: stale.map(held).map(|replica| (replica.chunk, replica.incarnation)).collect(),
        ..list(newest.into(), newest + 1, newest + 1, &Vec::from_iter(1..=newest))
    }));
}

#[test]
fn lists_take_bounded_steps_between_which_a_stale_replica_gains_no_view() {
    for chunks in CHUNK_COUNTS {
        let mut bench = created(chunks);
        retain(&mut bench, 1, 0..0);
        rest(&mut bench);
        let served = |bench: &Bench, chunk: u32| {
            [1, 2, 3].map(|view| bench.store.serves_snapshot(LARGE, ChunkIndex(chunk), g(view)))
        };
        for newest in [2, 3] {
            retain(&mut bench, newest, 1..chunks);
            assert_eq!(served(&bench, chunks - 1), [true, false, false]);
            assert_eq!(bench.store.resync_start(LARGE, ChunkIndex(chunks - 1)).unwrap().1, g(1));
        }
        bench.advance(Span::secs(10));
        assert_bounded(&bench);
        assert_eq!(served(&bench, 0), [true; 3]);
        assert!((1..chunks).all(|chunk| served(&bench, chunk) == [true, false, false]));
    }
}

#[test]
fn deleting_the_last_replica_does_not_read_the_rest_of_a_list() {
    let mut bench = created(1);
    retain(&mut bench, 1, 0..CHUNK_COUNTS[2]);
    delete(&mut bench, 0);
    bench.advance(Span::secs(10));
    assert_bounded(&bench);
    assert!(bench.effects().iter().any(|effect| matches!(effect, Effect::RetentionApplied { .. })));
}

#[test]
fn an_inventory_takes_bounded_steps_and_a_deletion_between_them_hides_no_other_replica() {
    for chunks in [2048, 6144, 16_384] {
        let mut bench = created(chunks);
        bench.submit_write(scope_of(LARGE.0, chunks - 2), 7, 1, 0);
        rest(&mut bench);
        let mut scan = InventoryScan::new(&bench.store, 1000);
        assert!(scan.step(&bench.store).is_none());
        delete(&mut bench, 0);
        delete(&mut bench, chunks - 1);
        let parts = loop {
            let (parts, work) = Work::measure(|| scan.step(&bench.store));
            assert!(work.total() <= STEP_MAX, "{work:?}");
            if let Some(parts) = parts {
                break parts;
            }
        };

        assert_eq!(parts.len(), (chunks as usize).div_ceil(1000));
        let pieces = || parts.iter().flatten().filter(|piece| piece.branch == LARGE);
        assert!(pieces().all(|piece| piece.generation == g(7)));
        assert!(pieces().flat_map(|piece| &piece.replicas).map(|replica| replica.chunk.0).eq(0..chunks - 1));
    }
}
