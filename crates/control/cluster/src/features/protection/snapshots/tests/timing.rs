//! When the runs of snapshot policies happen, if something is in their way.

use crate::ServiceEvent;
use crate::stored::PolicyRun;
use crate::testing::fleet::Fleet;
use crate::testing::plans::snapshot_plan;
use crate::testing::requests::{delete_request, hold_request, restore_request, snapshot_request};
use proto::Span;
use schedule::calendar::MINUTE;
use schema::rpc;

fn add_policy(fleet: &mut Fleet, name: &str, times: &str) {
    fleet.set_plan(snapshot_plan(name, "guest:v", times, 9));
}

fn run_to(fleet: &mut Fleet, minute: u64, second: u64) {
    fleet.run(Span::millis(minute * MINUTE + second * 1000 - fleet.wall_ms()));
}

#[test]
fn a_late_run_does_not_delay_the_next_slot() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    add_policy(&mut fleet, "p", "* * * * *");
    fleet.event(ServiceEvent::LostLeader);
    fleet.clock_ahead_ms = MINUTE + 50_000 - fleet.wall_ms();
    fleet.event(ServiceEvent::BecameLeader);
    run_to(&mut fleet, 2, 1);
    assert_eq!(fleet.show("v").snapshots, ["p-19700101-0001", "p-19700101-0002"]);
}

#[test]
fn an_aborted_run_is_repeated_once_a_minute() {
    let (mut fleet, _) = Fleet::with_guest(3, 16);
    add_policy(&mut fleet, "p", "1,30 * * * *");
    fleet.seals_stalled = true;
    run_to(&mut fleet, 3, 30);
    assert_eq!(fleet.log.iter().filter(|op| op.is::<PolicyRun>()).count(), 3);
}

#[test]
fn a_retry_skips_a_volume_that_has_gone_to_the_trash_until_it_returns() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    add_policy(&mut fleet, "p", "1,30 * * * *");
    // The first attempt is in the middle of a minute, so that no check coincides with its retry.
    fleet.no_quorum = true;
    fleet.clock_ahead_ms = MINUTE + 30_000 - fleet.wall_ms();
    run_to(&mut fleet, 1, 31);
    fleet.no_quorum = false;
    run_to(&mut fleet, 2, 10);
    fleet.code(delete_request("v", false, false)).unwrap();
    run_to(&mut fleet, 3, 10);
    assert!(fleet.state.snapshots().is_empty());
    fleet.code(restore_request("v", None)).unwrap();
    fleet.until("the slot is made up", 61, |fleet| fleet.state.snapshots().len() == 1);
}

#[test]
fn a_held_volume_raises_no_warning_and_gets_its_latest_slot_afterwards() {
    let (mut fleet, branch) = Fleet::with_volume(3, 16);
    let volume = fleet.state.branches()[&branch].volume;
    add_policy(&mut fleet, "p", "1,5 * * * *");
    fleet.code(hold_request(volume, Some(7))).unwrap();
    run_to(&mut fleet, 12, 10);
    assert!(!fleet.health_codes().contains(&"POLICY_LATE".to_owned()));
    assert_eq!(fleet.read(rpc::ListGuests).guests[0].problems, ["Volume v is not captured while it is cold"]);
    fleet.code(hold_request(volume, None)).unwrap();
    run_to(&mut fleet, 12, 11);
    assert_eq!(fleet.show("v").snapshots, ["p-19700101-0005"]);
}

#[test]
fn a_manual_snapshot_waits_for_a_run_that_is_being_committed() {
    let (mut fleet, _) = Fleet::with_guest(3, 16);
    add_policy(&mut fleet, "p", "* * * * *");
    run_to(&mut fleet, 0, 59);
    fleet.commits_stalled = true;
    fleet.until("proposed", 2, |fleet| {
        fleet.uncommitted.iter().any(|(_, command)| command.op.is::<PolicyRun>())
    });
    let token = fleet.begin(900, snapshot_request("v", "manual"));
    fleet.commits_stalled = false;
    fleet.commit_stalled();
    fleet.response(token, 3).expect("the snapshot has had its turn");
    assert_eq!(fleet.show("v").snapshots.len(), 2);
}
