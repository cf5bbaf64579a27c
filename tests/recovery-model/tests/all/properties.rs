//! No order of events within these bounds violates a property.

use recovery_model::Fault::*;
use recovery_model::{Bounds, Fault, Limit, check};
use std::time::Instant;

fn assert_no_violation(all: &[Bounds]) {
    for bounds in all {
        let start = Instant::now();
        let outcome = check(bounds);
        println!("{bounds:?}: {} states in {:.1?}, {:?}", outcome.states, start.elapsed(), outcome.limits);
        if let Some(counterexample) = outcome.counterexample {
            panic!("{bounds:?}: {counterexample}");
        }

        let is_honest = !bounds.faults.contains(&Fault::Liar);
        let excuses_honest_drives = outcome.limits.iter().any(|limit| *limit != Limit::TargetLosesCache);
        assert!(!(is_honest && excuses_honest_drives), "{bounds:?}: {:?}", outcome.limits);
    }
}

#[test]
fn honest_drives_lose_nothing() {
    assert_no_violation(&[
        Bounds::new(3, 1, &[PowerLoss]),
        Bounds::new(2, 2, &[PowerLoss]).concurrent(),
        Bounds::new(1, 1, &[PowerLoss]).with_move().of_clone(),
        Bounds::new(2, 1, &[PowerLoss, BadBlock, ReadError]).of_clone(),
        Bounds::new(2, 1, &[Outage, BadBlock]).with_move(),
    ]);
}

#[test]
fn drives_that_ignore_flushes_lose_data_only_within_the_known_limits() {
    assert_no_violation(&[
        Bounds::new(3, 1, &[Liar, PowerLoss]),
        Bounds::new(3, 1, &[Liar, Liar, PowerLoss]),
        Bounds::new(1, 1, &[Liar, PowerLoss]).with_move(),
        Bounds::new(2, 1, &[Liar, Remount, Remount]),
    ]);
}

#[test]
#[ignore = "takes a minute"]
fn honest_drives_lose_nothing_in_large_bounds() {
    assert_no_violation(&[
        Bounds::new(2, 1, &[PowerLoss, PowerLoss]),
        Bounds::new(2, 1, &[PowerLoss, Crash]),
        Bounds::new(2, 1, &[PowerLoss, Remount, ReadError]),
        Bounds::new(3, 1, &[PowerLoss, Outage]),
        Bounds::new(3, 1, &[Outage, BadBlock, ReadError]).with_move(),
        Bounds::new(2, 1, &[PowerLoss, BadBlock]).with_move(),
    ]);
}

#[test]
#[ignore = "takes a minute or two"]
fn drives_that_ignore_flushes_stay_within_the_known_limits_in_large_bounds() {
    assert_no_violation(&[
        Bounds::new(2, 2, &[Liar, PowerLoss]).concurrent(),
        Bounds::new(2, 2, &[Liar, Liar, PowerLoss]),
        Bounds::new(2, 2, &[Liar, Remount, Remount]),
        Bounds::new(3, 0, &[Liar, PowerLoss]).with_move(),
        Bounds::new(3, 1, &[Liar, PowerLoss, ReadError]),
        Bounds::new(2, 1, &[Liar, PowerLoss, Outage]),
        Bounds::new(2, 1, &[Liar, PowerLoss, Crash]),
        Bounds::new(2, 1, &[Liar, PowerLoss, PowerLoss]),
        Bounds::new(3, 2, &[Liar, PowerLoss]),
        Bounds::new(2, 1, &[Liar, Liar, PowerLoss]).with_move(),
    ]);
}
