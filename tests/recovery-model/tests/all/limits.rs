//! Each known limit is reached with the events that `docs/internals/consistency.md` names. A limit that can no longer be
//! reached must be removed there and from the model.

use recovery_model::Fault::*;
use recovery_model::{Bounds, Finding, Limit, check, find_limit};

#[track_caller]
fn assert_reached(limit: Limit, bounds: &Bounds) {
    let counterexample =
        find_limit(bounds, limit).counterexample.unwrap_or_else(|| panic!("{limit:?} was not reached"));
    println!("{counterexample}");
    assert_eq!(counterexample.finding, Finding::Limit(limit));
}

#[test]
fn one_power_failure_reaches_most_limits() {
    assert_reached(Limit::AllCopiesLose, &Bounds::new(2, 1, &[Liar, Liar, PowerLoss]));
    assert_reached(Limit::WentOnWithout, &Bounds::new(2, 1, &[Liar, PowerLoss]));
    assert_reached(Limit::UnprovenLoss, &Bounds::new(2, 1, &[Liar, PowerLoss]));
    assert_reached(Limit::NewCopyOverruled, &Bounds::new(1, 1, &[Liar, PowerLoss]).with_move());
    assert_reached(Limit::UnreadableCopy, &Bounds::new(2, 1, &[Liar, PowerLoss, ReadError]));
}

#[test]
fn one_faulty_drive_and_one_power_failure_lose_data_only_if_a_host_stays_off() {
    let outcome = check(&Bounds::new(2, 2, &[Liar, PowerLoss]));
    assert!(outcome.counterexample.is_none());
    assert_eq!(Vec::from_iter(outcome.limits), [Limit::WentOnWithout, Limit::UnprovenLoss]);
}

#[test]
#[ignore = "takes twenty seconds"]
fn the_other_limits_take_two_failures_or_a_slow_promotion() {
    assert_reached(Limit::TargetLosesCache, &Bounds::new(1, 1, &[Remount, Crash]).with_move());
    assert_reached(Limit::UndoneWriteReturns, &Bounds::new(2, 1, &[Liar, PowerLoss, Crash]));
    assert_reached(Limit::Undecided, &Bounds::new(2, 1, &[Liar, PowerLoss, PowerLoss]));
}
