//! Tests of large writes whose data was lost in a power failure.

use super::bench::{BRANCH, Bench, params, scope};
use super::tools::Damage;
use proto::message::{Reply, Request, Scope};
use proto::*;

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
