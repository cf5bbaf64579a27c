//! Tests of bulk work that a crash, a shutdown or another request interrupts.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::{BRANCH, Bench, CHUNK, g, list, record, scope, scope_of};
use proto::message::{Reply, Request, Scope};
use proto::*;
use store::{Effect, Event};

const LARGE: BranchId = BranchId(9);
const CHUNKS: u32 = 600;
const LAST: ChunkIndex = ChunkIndex(CHUNKS - 1);

/// Returns a store that has just admitted the creation of many replicas.
fn creating() -> Bench {
    let mut bench = Bench::sized(256 << 20, false);
    bench.effects();
    bench.submit_create(100, LARGE.0, CHUNKS);
    bench
}

fn created() -> Bench {
    let mut bench = creating();
    bench.advance(Span::secs(5));
    bench
}

/// Wakes the store until it emits a matching effect, and no longer.
fn run_until(bench: &mut Bench, matches: impl Fn(&Effect) -> bool) {
    while !bench.effects().iter().any(&matches) {
        assert_ne!(bench.store.next_wake(), Time::NEVER, "the store has stopped working");
        bench.now = bench.now.max(bench.store.next_wake());
        bench.event(Event::Wake);
        bench.store.check();
    }
}

fn is_ack(effect: &Effect) -> bool {
    matches!(effect, Effect::Reply { frame, .. } if matches!(frame.reply, Reply::Acks(_)))
}

fn fence() -> Request {
    Request::Fence { number: 1, holder: NodeId(2), size: u64::from(CHUNKS) << 24 }
}

fn large_list(index: u64, head: u32, kept: &[u32], incomplete: u32) -> RetentionList {
    let incomplete = (0..incomplete).map(|chunk| (ChunkIndex(chunk), scope_of(LARGE.0, chunk).incarnation));
    RetentionList {
        branch: LARGE,
        last_incarnation: Incarnation(u64::MAX),
        incomplete: incomplete.collect(),
        ..list(index, head, head, kept)
    }
}

fn configure_all(bench: &mut Bench) {
    for chunk in 0..CHUNKS {
        let configuration = Box::new(Configuration { number: ConfigNumber(4), ..Configuration::default() });
        bench.submit(0, scope_of(LARGE.0, chunk), Request::Configure { configuration });
    }
}

#[test]
fn a_fence_reports_only_replicas_that_are_durable() {
    let mut bench = creating();
    bench.submit(101, scope_of(LARGE.0, 0), fence());
    run_until(&mut bench, |effect| matches!(effect, Effect::Reply { .. }));
    bench.restart(true);
    assert!(bench.store.replica(LARGE, LAST).is_some());
}

#[test]
fn a_write_follows_the_record_of_its_replica() {
    let mut bench = creating();
    bench.submit_write(scope_of(LARGE.0, LAST.0), 1, 1, 0);
    run_until(&mut bench, is_ack);
    bench.restart(false);
    assert_eq!(bench.store.extents(LARGE, LAST), [(0, g(1))]);
    assert!(bench.store.replicas().len() < 200, "the write waited for the other replicas");
}

#[test]
fn a_write_follows_the_record_of_its_epoch() {
    let mut bench = creating();
    let scope = Scope { epoch: Epoch(2), ..scope_of(LARGE.0, 0) };
    bench.submit(101, scope, fence());
    bench.submit_write(scope, 1, 1, 0);
    assert!(bench.store.extents(LARGE, CHUNK).is_empty(), "the write did not wait for the backlog");
    run_until(&mut bench, is_ack);
    bench.restart(false);
    assert_eq!(bench.store.extents(LARGE, CHUNK), [(0, g(1))]);
    assert_eq!(bench.store.branch(LARGE).unwrap().epoch, Epoch(2));
}

#[test]
fn reclaiming_a_discard_does_not_queue_the_backlog_of_a_new_epoch() {
    let mut bench = created();
    let scope = scope_of(LARGE.0, 0);
    let Scope { branch, chunk, incarnation, .. } = scope;
    bench.submit_write(scope, 1, 1, 0);
    bench.submit_write(scope, 2, 2, 0);
    bench.advance(Span::secs(5));

    // The end of the flush lets the reclaimer replace the zeroed layer with a marker.
    bench.held_flushes = Some(Vec::new());
    let payload = Payload::empty();
    let zero = record(RecordKind::Zero, 2, 3, BlockRange::new(0, 16), &payload);
    let record = Record { branch, chunk, incarnation, ..zero };
    bench.request_with(scope, Request::Write { record, payload, has_credit: true });
    bench.request_with(scope, Request::Flush);
    configure_all(&mut bench);
    bench.submit(101, Scope { epoch: Epoch(2), ..scope }, fence());
    assert_eq!(bench.store.extents(LARGE, chunk).len(), 2);
    for io in bench.held_flushes.take().unwrap() {
        bench.medium.submit(io, store::IoOp::Flush);
    }
    bench.settle();
    let is_replaced = (0..1000).any(|_| {
        bench.event(Event::Wake);
        bench.store.extents(LARGE, chunk).len() == 1
    });
    assert!(is_replaced);

    bench.restart(false);
    assert_eq!(bench.store.branch(LARGE).unwrap().epoch, Epoch(1), "the marker waited for all records");
    let (block, ..) = bench.store.block(LARGE, chunk, 0, message::View::Head, &bench.medium).unwrap();
    assert!(matches!(block, store::view::BlockView::Zero));
}

#[test]
fn a_shutdown_stores_the_waiting_configurations() {
    let mut bench = created();
    configure_all(&mut bench);
    bench.event(Event::Close);
    run_until(&mut bench, |effect| matches!(effect, Effect::Closed));
    bench.restart(true);
    assert_eq!(bench.store.replica(LARGE, LAST).unwrap().1, ConfigNumber(4));
}

#[test]
fn a_crash_within_lists_neither_serves_an_incomplete_replica_nor_frees_an_unsealed_layer() {
    for wakes in (0..40).step_by(3) {
        let mut bench = created();
        for generation in 2..4 {
            bench.submit_write(scope_of(LARGE.0, 0), generation, generation.into(), 0);
        }
        bench.apply_list(large_list(1, 2, &[1], 0));
        bench.advance(Span::secs(5));
        assert!(bench.store.serves_snapshot(LARGE, LAST, g(1)));
        configure_all(&mut bench);
        bench.event(Event::Retention(large_list(2, 3, &[1], 0)));
        bench.event(Event::Retention(large_list(3, 4, &[1, 3], CHUNKS)));
        bench.submit(101, scope_of(LARGE.0, 0), fence());
        for _ in 0..wakes {
            bench.now = bench.now + Span::millis(1);
            bench.event(Event::Wake);
        }
        bench.restart(false);
        bench.store.check();
        assert!(bench.store.serves_snapshot(LARGE, LAST, g(1)));
        assert!(!bench.store.serves_snapshot(LARGE, LAST, g(3)));
        let is_sealed = bench.store.retention(LARGE).unwrap().1 > g(2);
        assert!(is_sealed || bench.store.extents(LARGE, CHUNK).len() == 2);
    }
}

#[test]
fn a_new_replica_does_not_inherit_the_layers_of_a_half_deleted_one() {
    let mut bench = created();
    for seq in 0..4096 {
        bench.submit_write(scope(), 1 + seq / 256, (seq + 1).into(), seq % 256 * 16);
    }
    bench.advance(Span::secs(5));
    bench.delete(BRANCH);
    bench.submit_create(101, LARGE.0, CHUNKS + 8);
    bench.advance(Span::millis(1));
    // A shutdown takes a checkpoint, and does not wait for the purge.
    bench.event(Event::Close);
    run_until(&mut bench, |effect| matches!(effect, Effect::Closed));
    assert!(bench.store.usage().used_bytes > 0, "the purge has finished too early for this test");
    bench.restart(true);
    bench.store.check();
    assert_eq!(bench.store.replicas().len(), CHUNKS as usize + 8);
    assert_eq!(bench.store.usage().used_bytes, 0);
}

#[test]
fn a_deletion_leaves_the_inventory_at_once_but_is_confirmed_only_when_it_is_durable() {
    let mut bench = created();
    bench.delete(LARGE);
    assert_eq!(Vec::from_iter(bench.store.inventory().iter().map(|found| found.branch)), [BRANCH]);
    bench.held_flushes = Some(Vec::new());
    let replicas = vec![control::StoredReplica {
        branch: LARGE,
        chunk: CHUNK,
        incarnation: scope_of(LARGE.0, 0).incarnation,
    }];
    for _ in 0..3 {
        bench.event(Event::Delete { replicas: replicas.clone(), index: LogIndex(2) });
    }
    let confirmations = |bench: &mut Bench| {
        bench.advance(Span::secs(1));
        bench.effects().iter().filter(|effect| matches!(effect, Effect::Deleted { .. })).count()
    };
    assert_eq!(confirmations(&mut bench), 0);
    for io in bench.held_flushes.take().unwrap() {
        bench.medium.submit(io, store::IoOp::Flush);
    }
    bench.settle();
    assert_eq!(confirmations(&mut bench), 2);
    bench.restart(true);
    assert_eq!(bench.store.replicas().len(), 1);
}
