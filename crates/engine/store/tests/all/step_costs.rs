//! Bounds the largest step of the operations that visit all replicas, and interrupts them between two steps.

use crate::views::bench::{Bench, scope_of};
use proto::*;
use store::{Effect, Event};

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
