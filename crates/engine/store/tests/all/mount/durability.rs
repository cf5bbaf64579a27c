//! Tests of the ways in which a session's write becomes durable: a flush, FUA, or a drive without a volatile cache.
//!
//! The tests use [`Bench`](super::bench::Bench), a store on a simulated drive.

use super::bench::{BRANCH, Bench, SIZE, params, scope, write_record};
use crate::common::formatted;
use proto::message::{Reply, Request};
use proto::{Payload, Span};
use store::event::DeviceSettings;
use store::{Effect, Event, IoOp, MountParams};

/// The operations for a batch of small writes, whose data and header are written in parallel.
const UNFLUSHED: [&str; 2] = ["write", "write"];
const FLUSHED: [&str; 3] = ["write", "write", "flush"];
const FUA: [&str; 2] = ["fua", "fua"];

/// The operations that a bench has performed for some requests.
#[derive(Default)]
struct Outcome {
    /// The operations on the drive, from the end of the iteration on.
    ops: Vec<&'static str>,
    /// The replies to the session, without broadcasts.
    replies: Vec<Reply>,
}

/// Ends the iteration, and completes each I/O after `latency`.
fn run(bench: &mut Bench, latency: Span) -> Outcome {
    let mut outcome = Outcome::default();
    let mut event = Some(Event::IterationEnd);
    while let Some(next) = event.take() {
        bench.store.handle(bench.now, next);
        while let Some(effect) = bench.store.poll() {
            match effect {
                Effect::Io { io, op } => {
                    outcome.ops.push(match op {
                        IoOp::Write { fua: true, .. } => "fua",
                        IoOp::Write { .. } => "write",
                        IoOp::Flush => "flush",
                        other => panic!("unexpected {other:?}"),
                    });
                    bench.medium.submit(io, op);
                }
                Effect::Reply { frame, .. } => outcome.replies.push(frame.reply),
                _ => {}
            }
        }
        let oldest = bench.medium.in_flight().next();
        if let Some(io) = oldest {
            bench.now = bench.now + latency;
            event = Some(Event::Io { io, result: bench.medium.complete(io) });
        } else if bench.store.next_wake() <= bench.now {
            event = Some(Event::Wake);
        }
    }
    outcome
}

/// Writes `blocks` blocks filled with `seq` to extent `seq`, with a flush request right behind them.
fn commit_slowly(bench: &mut Bench, seq: u8, blocks: usize, latency: Span) -> Outcome {
    let payload = Payload::copy_of(&vec![seq; blocks * 4096]);
    let record = write_record(seq.into(), u32::from(seq) * 16, &payload);
    bench.seen.clear();
    bench.submit(0, scope(), Request::Write { record, payload, has_credit: true });
    bench.collect_effects();
    bench.submit(5, scope(), Request::Flush);
    bench.collect_effects();
    let outcome = run(bench, latency);
    assert_eq!(outcome.replies.last(), Some(&Reply::Flushed));
    outcome
}

fn commit(bench: &mut Bench, seq: u8, blocks: usize) -> Outcome {
    commit_slowly(bench, seq, blocks, Span::micros(50))
}

/// Cuts the power, and asserts that the first blocks of these extents have survived.
fn assert_survive(mut bench: Bench, extents: &[u8]) {
    bench.medium.power_loss(&mut |_| 0);
    let mut bench = Bench::confirmed(bench.medium, params(2, 11));
    assert_eq!(bench.request(5, scope(), Request::ClearDoubt), [Reply::Done]);
    for &extent in extents {
        assert_eq!(bench.read(u32::from(extent) * 16, 1).1.bytes(), [extent; 4096]);
    }
}

fn with_fua() -> Bench {
    let mut bench = Bench::with_replica();
    bench.event(Event::Device(DeviceSettings { fua: true, ..DeviceSettings::default() }));
    bench
}

fn without_cache(boot: u8, mount: u64) -> MountParams {
    MountParams { volatile_cache: false, ..params(boot, mount) }
}

fn write_through() -> Bench {
    let mut bench = Bench::confirmed(formatted(SIZE, Some(1 << 20), false), without_cache(1, 10));
    assert_eq!(bench.create(1, 7), [Reply::Done]);
    bench
}

fn is_durable(replies: &[Reply]) -> bool {
    let [Reply::Acks(acks)] = replies else { panic!("{replies:?}") };
    acks[0].durable
}

#[test]
fn a_write_with_a_flush_behind_it_needs_no_flush() {
    let mut bench = with_fua();
    for seq in 1..=3 {
        let Outcome { ops, replies } = commit(&mut bench, seq, 2);
        assert_eq!(ops, FUA);
        assert!(matches!(
            replies[..],
            [Reply::Acks(_), Reply::FlushBegun { .. }, Reply::FlushDone { .. }, Reply::Flushed]
        ));
    }
    assert_survive(bench, &[1, 2, 3]);
}

#[test]
fn fua_does_not_replace_the_flush_of_an_earlier_batch() {
    let mut bench = with_fua();
    assert_eq!(commit(&mut bench, 1, 1).ops, FUA);
    assert!(!is_durable(&bench.write(2, 32, 2, 1)));
    assert_eq!(commit(&mut bench, 3, 1).ops, FLUSHED);
    assert_eq!(commit(&mut bench, 4, 1).ops, FUA);
    assert_survive(bench, &[1, 2, 3, 4]);
}

#[test]
fn a_large_write_and_its_header_are_written_together_with_fua() {
    let mut bench = with_fua();
    assert_eq!(commit(&mut bench, 1, 16).ops, FUA);
    assert_survive(bench, &[1]);
}

#[test]
fn fua_is_used_only_while_it_is_supported_and_fast() {
    assert_eq!(commit(&mut Bench::with_replica(), 1, 1).ops, FLUSHED);
    let mut bench = with_fua();
    assert_eq!(commit_slowly(&mut bench, 1, 1, Span::millis(5)).ops, FUA);
    assert_eq!(commit_slowly(&mut bench, 2, 1, Span::millis(5)).ops, FLUSHED);
    assert_eq!(commit(&mut bench, 3, 1).ops, FLUSHED);
    assert_eq!(commit(&mut bench, 4, 1).ops, FUA);
}

#[test]
fn a_write_through_drive_is_never_flushed_for_a_session() {
    let mut bench = write_through();
    assert!(is_durable(&bench.write(1, 16, 1, 1)));
    assert!(is_durable(&bench.write(2, 32, 2, 16)));
    assert_eq!(commit(&mut bench, 3, 1).ops, UNFLUSHED);
    assert_eq!(bench.store.usage().data_bytes, 18 * 4096);
    assert_survive(bench, &[1, 2, 3]);
}

#[test]
fn a_wrong_declaration_loses_only_the_writes_since_the_last_real_flush() {
    let mut bench = Bench::with_replica();
    bench.event(Event::Device(DeviceSettings { power_loss_protected: true, ..DeviceSettings::default() }));
    assert!(is_durable(&bench.write(1, 16, 1, 1)));
    bench.pass(Span::millis(1100));
    assert_eq!(commit(&mut bench, 2, 1).ops, UNFLUSHED);
    bench.medium.power_loss(&mut |_| 0);
    let bench = Bench::open(bench.medium, params(2, 12));
    assert_eq!(bench.opened().in_doubt, [BRANCH]);
    assert_survive(bench, &[1]);
}

#[test]
fn a_cache_that_is_enabled_while_mounted_is_flushed_and_remembered() {
    let mut bench = write_through();
    bench.medium.enable_cache();
    assert!(is_durable(&bench.write(1, 16, 1, 1)), "the change has not been noticed yet");
    bench.event(Event::CacheEnabled);
    assert_eq!(bench.medium.unflushed(), 0);
    assert!(!is_durable(&bench.write(2, 32, 2, 1)));
    assert_eq!(commit(&mut bench, 3, 1).ops, FLUSHED);
    bench.medium.power_loss(&mut |_| 0);
    let bench = Bench::open_protected(bench.medium, without_cache(2, 12));
    assert_eq!(bench.opened().in_doubt, [BRANCH], "although the power loss has disabled the cache again");
    assert_survive(bench, &[1, 2, 3]);
}
