//! The model finds each of these bugs when it is put back into the engine's decision functions.

use proto::bugs::{Bug, Component};
use recovery_model::Fault::*;
use recovery_model::Violation::*;
use recovery_model::{Bounds, Finding, Violation, check};

/// The bugs that show in small bounds, each with those bounds and with the property that it breaks.
fn quick() -> Vec<(Bug, Bounds, Violation)> {
    vec![
        (Bug::TrustUnpromoted, Bounds::new(1, 1, &[Liar, PowerLoss]).with_move(), FlushedWriteLost),
        (Bug::KeepUnpromotedWrite, Bounds::new(1, 1, &[PowerLoss]).with_move().of_clone(), HonestDriveBlamed),
        (Bug::EraseUnproven, Bounds::new(2, 1, &[Outage, BadBlock]).with_move(), LastCopyErased),
        (Bug::EraseUnreadableDonor, Bounds::new(1, 1, &[ReadError]).with_move(), LastCopyErased),
        (Bug::ReconcileFromOutdated, Bounds::new(2, 2, &[Liar, PowerLoss]), FlushedWriteLost),
        (Bug::ReplaceFlushedWithOlder, Bounds::new(2, 2, &[Liar, PowerLoss, ReadError]), FlushedWriteLost),
        (Bug::WriteDespiteDoubt, Bounds::new(2, 2, &[Liar, Remount, Remount]), FlushedWriteLost),
        (Bug::UncomparedIsComplete, Bounds::new(1, 1, &[Liar, PowerLoss]).with_move(), FlushedWriteLost),
        (Bug::ProofDespiteUnflushed, Bounds::new(2, 1, &[PowerLoss]), SilentLoss),
        (Bug::ReconcileLowest, Bounds::new(2, 1, &[PowerLoss]), SilentLoss),
    ]
}

fn slow() -> Vec<(Bug, Bounds, Violation)> {
    vec![
        (Bug::WatermarkBeforeComparison, Bounds::new(2, 1, &[Liar, PowerLoss, Crash]), LossUnreported),
        (Bug::ReadBackInDoubt, Bounds::new(2, 1, &[PowerLoss, BadBlock]).with_move(), LastCopyErased),
    ]
}

fn assert_found(cases: Vec<(Bug, Bounds, Violation)>) {
    for (bug, bounds, violation) in cases {
        let outcome = check(&bounds.with_bug(bug));
        let counterexample = outcome.counterexample.unwrap_or_else(|| panic!("{bug:?} was not found"));
        println!("{bug:?}, found among {} states: {counterexample}", outcome.states);
        assert_eq!(counterexample.finding, Finding::Violation(violation), "{bug:?}");
    }
}

#[test]
fn the_bugs_of_small_bounds_are_found() {
    assert_found(quick());
}

#[test]
#[ignore = "takes ten seconds"]
fn the_bugs_of_large_bounds_are_found() {
    assert_found(slow());
}

#[test]
fn each_bug_that_the_simulator_skips_has_a_search() {
    let searched = Vec::from_iter(quick().into_iter().chain(slow()).map(|(bug, ..)| bug));
    for bug in Bug::ALL.iter().filter(|bug| bug.component() == Component::Model) {
        assert!(searched.contains(bug), "{bug:?}");
    }
}
