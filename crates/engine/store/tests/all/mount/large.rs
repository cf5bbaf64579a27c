//! Tests of the batches of large writes, and of the loss of their data in a crash.
//!
//! The tests use [`Bench`](super::bench::Bench), a store on a simulated drive.

use super::bench::{BRANCH, Bench, params, scope, write_record};
use super::tools::Damage;
use proto::message::{Reply, Request, Scope};
use proto::*;
use store::{Effect, Event, IoId, IoOp};

/// Overwrites extent 0 with a large write between two small ones, damages its data, and mounts after a power loss.
/// If `is_recorded`, a later header says that these writes were flushed.
fn after_lost_large_write(damage: Damage, is_recorded: bool) -> Bench {
    let mut bench = Bench::with_replica();
    bench.fill(0, 1, 16);
    bench.rest();
    bench.fill(1, 2, 1);
    bench.fill(0, 3, 16);
    bench.fill(0, 4, 1);
    bench.request(3, scope(), Request::Flush);
    if is_recorded {
        bench.fill(16, 5, 1);
        bench.request(3, scope(), Request::Flush);
    }
    let offset = bench.offset(2);
    damage.inflict(&mut bench.medium, offset);
    bench.medium.power_loss(&mut |_| 0);
    Bench::confirmed(bench.medium, params(2, 11))
}

#[test]
fn the_journal_ends_before_a_lost_large_write() {
    for damage in Damage::ALL {
        let mut bench = after_lost_large_write(damage, false);
        assert_eq!(bench.opened().in_doubt, [BRANCH]);
        assert_eq!(bench.fills(0, 3), [1, 2, 1].map(Some));
        assert_eq!(bench.store.usage().used_bytes, 65536, "its extent is free again");
        bench.rest();
    }
}

#[test]
fn a_large_write_that_is_recorded_as_flushed_loses_only_its_bad_block() {
    for damage in Damage::ALL {
        assert_eq!(after_lost_large_write(damage, true).fills(0, 4), [Some(4), Some(3), None, Some(3)]);
    }
}

#[test]
fn dropped_batches_do_not_return_when_the_lost_write_is_repeated() {
    let mut bench = after_lost_large_write(Damage::Corrupt, false);
    bench.fill(0, 3, 16);
    assert_eq!(Bench::open(bench.medium, params(2, 12)).fills(0, 16), [Some(3); 16]);
}

/// Other replicas may know that the write was flushed, so this one must not claim it or any later one.
#[test]
fn a_fence_reports_doubt_and_no_version_from_the_lost_write_on() {
    let mut bench = after_lost_large_write(Damage::Corrupt, false);
    for epoch in 2..4 {
        let fence = Request::Fence { number: 1, holder: NodeId(2), size: 64 << 20 };
        let replies = bench.request(4, Scope { epoch: Epoch(epoch), ..scope() }, fence);
        let [Reply::FenceReport(report)] = &replies[..] else { panic!("{replies:?}") };
        assert!(report.in_doubt && report.uncompared);
        assert_eq!(Vec::from_iter(report.runs.iter().map(|run| run.version.seq)), [2]);
        bench = Bench::open(bench.close(), params(2, 10 + u64::from(epoch)));
    }
}

/// Admits a write of `blocks` blocks, filled with `seq`, at the start of an extent.
fn admit(bench: &mut Bench, seq: u8, extent: u32, blocks: usize) {
    let payload = Payload::copy_of(&vec![seq; blocks * 4096]);
    let record = write_record(seq.into(), extent * 16, &payload);
    bench.submit(0, scope(), Request::Write { record, payload, has_credit: true });
    assert_eq!(bench.collect_effects(), [], "a write starts only with its batch");
}

/// Ends the iteration, and returns the writes that start with their lengths in blocks. None of them completes.
fn seal(bench: &mut Bench) -> Vec<(IoId, usize)> {
    bench.store.handle(bench.now, Event::IterationEnd);
    let mut writes = Vec::new();
    while let Some(effect) = bench.store.poll() {
        let Effect::Io { io, op } = effect else { continue };
        if let IoOp::Write { pieces, .. } = &op {
            writes.push((io, pieces.iter().map(Payload::blocks).sum()));
        }
        bench.medium.submit(io, op);
    }
    writes
}

fn lengths(writes: &[(IoId, usize)]) -> Vec<usize> {
    writes.iter().map(|(_, blocks)| *blocks).collect()
}

#[test]
fn a_mebibyte_takes_one_drive_write_beside_its_header() {
    let mut bench = Bench::with_replica();
    for extent in 0..16 {
        admit(&mut bench, extent + 1, extent.into(), 16);
    }
    assert_eq!(lengths(&seal(&mut bench)), [1, 256]);
}

#[test]
fn a_small_write_overtakes_the_large_ones_that_do_not_fit_in_a_batch() {
    let mut bench = Bench::with_replica();
    for extent in 0..33 {
        admit(&mut bench, extent + 1, extent.into(), 16);
    }
    admit(&mut bench, 34, 33, 3);
    let first_batch = [3, 2, 32 * 16];
    let second_batch = [1, 16];
    assert_eq!(lengths(&seal(&mut bench)), [&first_batch[..], &second_batch].concat());
}

#[test]
fn a_large_write_whose_data_was_in_flight_when_the_process_died_is_not_replayed() {
    let mut bench = Bench::with_replica();
    bench.fill(0, 1, 16);
    bench.rest();
    admit(&mut bench, 2, 0, 16);
    let [(header, 1), (_, 16)] = seal(&mut bench)[..] else { panic!("expected a header and an extent") };
    bench.medium.complete(header);
    bench.medium.kill(&mut |_| 0);

    let mut bench = Bench::confirmed(bench.medium, params(1, 11));
    assert_eq!(bench.opened().in_doubt, []);
    assert_eq!(bench.fills(0, 16), [Some(1); 16]);
}
