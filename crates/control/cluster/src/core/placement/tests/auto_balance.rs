//! Balancing by space: it starts by itself, converges, and never moves a replica back.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::stored::Place;
use crate::testing::fleet::{Fleet, drive};
use crate::testing::requests::{balance_request, cancel_request};
use proptest::prelude::*;
use proto::{BranchId, JobId, Span};
use schema::v1::JobState;
use std::collections::BTreeSet;

/// One percent of a fake drive's capacity, in bytes.
const PERCENT: u64 = (1 << 40) / 100;

/// Returns three nodes with two drives each and six volumes of one chunk, and the three volumes that share the
/// nodes' first drives.
fn two_drives_per_node() -> (Fleet, Vec<BranchId>) {
    let mut fleet = Fleet::new(3);
    (1..=3).for_each(|n| fleet.add_second_drive(n));
    fleet.run(Span::secs(1));
    let all: Vec<BranchId> = (0..6).map(|i| fleet.ready(&format!("v{i}"), 16)).collect();
    let together: Vec<BranchId> = all.into_iter().filter(|b| fleet.replicas_on_node(*b, 1) > 0).collect();
    assert_eq!(together.len(), 3);
    (fleet, together)
}

fn fill(fleet: &mut Fleet, branches: &[BranchId], percent: u64) {
    fleet.replica_bytes.extend(branches.iter().map(|branch| (*branch, percent * PERCENT)));
}

/// Returns the usage of the fullest drive, in percent.
fn fullest(fleet: &Fleet) -> u64 {
    fleet
        .state
        .drives()
        .keys()
        .filter_map(|d| fleet.usage_of(*d))
        .map(|(used, _)| used / PERCENT)
        .max()
        .unwrap_or(0)
}

/// Runs until a job has run and none is left. Checks that no replica has returned to a drive and that the
/// cluster then stays idle. Returns the number of moves.
fn converge(fleet: &mut Fleet) -> usize {
    fleet.until("balanced", 600, |fleet| {
        !fleet.state.jobs().is_empty() && fleet.state.jobs().values().all(|job| job.state() == JobState::Done)
    });
    fleet.settle(90);
    fleet.assert_idle(20);
    let mut left = BTreeSet::new();
    for op in &fleet.log {
        let Some(Place { branch, items, .. }) = op.get() else { continue };
        for item in items {
            assert!(!left.contains(&(*branch, item.chunk, Some(item.drive))), "{branch} {item:?} moves back");
            left.insert((*branch, item.chunk, item.replaces));
        }
    }
    left.len()
}

#[test]
fn a_filling_drive_is_relieved_by_the_other_drive_of_its_node() {
    let (mut fleet, together) = two_drives_per_node();
    fill(&mut fleet, &together, 12);
    fleet.assert_idle(20);
    fill(&mut fleet, &together, 16);
    assert_eq!(converge(&mut fleet), 3, "one move per host");
    assert_eq!(fullest(&fleet), 32);
    assert!(fleet.event_messages("DriveUsage").is_empty(), "no drive has reached a threshold");
}

#[test]
fn slow_moves_and_elections_cause_no_overshoot() {
    let (mut fleet, together) = two_drives_per_node();
    fleet.resync_stalled = true;
    fill(&mut fleet, &together, 32);
    fleet.run(Span::secs(10));
    fleet.change_leader();
    fleet.run(Span::secs(10));
    fleet.resync_stalled = false;
    assert_eq!((converge(&mut fleet), fullest(&fleet)), (3, 64));
    fleet.admin(balance_request()).expect("a job starts");
    assert_eq!(converge(&mut fleet), 3, "a second job finds nothing to do");
}

#[test]
fn with_auto_balance_off_only_a_command_starts_a_job() {
    let (mut fleet, together) = two_drives_per_node();
    fleet.set("auto_balance", "off");
    fill(&mut fleet, &together, 25);
    fleet.assert_idle(20);
    fleet.admin(balance_request()).expect("a job starts");
    assert_eq!((converge(&mut fleet), fullest(&fleet)), (3, 50));
    fleet.add(4);
    assert_eq!(fleet.state.jobs().len(), 1, "a new drive starts no job either");
}

#[test]
fn a_cancelled_job_does_not_restart_at_once() {
    let (mut fleet, together) = two_drives_per_node();
    fill(&mut fleet, &together, 25);
    fleet.until("a job", 5, |fleet| !fleet.state.jobs().is_empty());
    fleet.admin(cancel_request(JobId(1))).expect("the job is running");
    fleet.run(Span::secs(60));
    assert_eq!((fleet.state.jobs().len(), fullest(&fleet)), (1, 75));
}

#[test]
fn full_drives_are_relieved_by_the_only_one_with_space() {
    let (mut fleet, branch) = Fleet::with_volume(3, 8 * 16);
    fill(&mut fleet, &[branch], 12);
    fleet.run(Span::secs(2));
    fleet.add(4);
    converge(&mut fleet);
    assert_eq!((fullest(&fleet), fleet.state.replicas_on(drive(4))), (72, 6));
}

#[test]
fn a_full_drive_is_relieved_by_one_that_is_only_a_little_emptier() {
    let (mut fleet, together) = two_drives_per_node();
    let all = Vec::from_iter(fleet.state.branches().keys().copied());
    fill(&mut fleet, &all, 29);
    fill(&mut fleet, &together, 46);
    fill(&mut fleet, &together[..1], 3);
    assert_eq!(fullest(&fleet), 95);
    assert_eq!((converge(&mut fleet), fullest(&fleet)), (3, 92));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    #[test]
    fn balancing_converges_for_any_sizes(
        nodes in 4..7u32,
        volumes in prop::collection::vec((1..4u64, 0..8u64), 2..7),
    ) {
        let mut fleet = Fleet::new(nodes);
        fleet.set("auto_balance", "off");
        for (i, (chunks, percent)) in volumes.into_iter().enumerate() {
            let branch = fleet.ready(&format!("v{i}"), chunks * 16);
            fill(&mut fleet, &[branch], percent);
        }
        fleet.add_second_drive(1);
        fleet.run(Span::secs(2));
        let before = fullest(&fleet);
        fleet.admin(balance_request()).unwrap();
        converge(&mut fleet);
        prop_assert!(fullest(&fleet) <= before + 5);
    }
}
