//! The lasting record of a drive's errors and scrubs, and the scrub job.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::MetaState;
use crate::testing::fleet::{Fleet, drive};
use proto::control::drive_health::{DriveCounts, DriveHealth, RequestedScrub};
use proto::{JobId, MountId, Span};
use schema::{rpc, v1};

/// Lets node 2 report these totals for the process that began with mount `since`.
fn report(fleet: &mut Fleet, since: u64, counts: DriveCounts) {
    fleet.node_mut(2).health = DriveHealth { since: MountId(since), counts, ..Default::default() };
    fleet.run(Span::secs(3));
}

fn corrupt(checksum_errors: u64) -> DriveCounts {
    DriveCounts { checksum_errors, ..Default::default() }
}

fn checksum_errors(fleet: &mut Fleet) -> Vec<u64> {
    fleet.read(rpc::ListDrives).drives.iter().map(|drive| drive.errors.unwrap_or_default().checksum).collect()
}

fn start_scrub(fleet: &mut Fleet) -> JobId {
    let request = v1::ScrubDriveRequest { drive: drive(2).0, ..Default::default() };
    JobId(fleet.call(rpc::ScrubDrive, request).unwrap().id)
}

#[test]
fn errors_count_once_and_stay_until_they_are_cleared() {
    let mut fleet = Fleet::new(3);
    report(&mut fleet, 1, corrupt(50));
    fleet.change_leader();
    report(&mut fleet, 1, corrupt(50));
    report(&mut fleet, 2, corrupt(0));
    assert_eq!(checksum_errors(&mut fleet), [0, 50, 0]);
    report(&mut fleet, 2, corrupt(2));
    // This report of the previous process is late.
    report(&mut fleet, 1, corrupt(40));
    assert_eq!(checksum_errors(&mut fleet), [0, 52, 0]);
    assert!(fleet.health_codes().iter().any(|code| code == "DRIVE_ERRORS"));
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
    fleet.assert_idle(30);

    let clear = v1::ClearDriveErrorsRequest { drive: drive(2).0, ..Default::default() };
    fleet.call(rpc::ClearDriveErrors, clear).unwrap();
    let repaired = DriveCounts { repaired_blocks: 2, ..corrupt(2) };
    report(&mut fleet, 2, repaired);
    assert!(fleet.health_codes().iter().all(|code| code != "DRIVE_ERRORS"));
    report(&mut fleet, 2, repaired + corrupt(1));
    assert_eq!(checksum_errors(&mut fleet), [0, 1, 0]);
}

#[test]
fn the_result_of_a_scrub_includes_its_findings_from_before_a_restart() {
    let mut fleet = Fleet::new(3);
    for (since, scrub_passes, scrub_findings, result) in
        [(1, 0, 3, None), (2, 1, 1, Some(4)), (2, 2, 1, Some(0))]
    {
        report(&mut fleet, since, DriveCounts { scrub_passes, scrub_findings, ..Default::default() });
        assert_eq!(fleet.state.last_scrub(drive(2)).map(|scrub| scrub.bad_blocks), result);
    }
}

#[test]
fn only_its_own_pass_ends_a_scrub_job() {
    let mut fleet = Fleet::new(3);
    let cancelled = start_scrub(&mut fleet);
    assert_eq!(start_scrub(&mut fleet), cancelled);
    fleet.call(rpc::CancelJob, v1::CancelJobRequest { id: cancelled.0, ..Default::default() }).unwrap();
    let pending = start_scrub(&mut fleet);
    fleet.change_leader();
    for (job, state) in [(cancelled, v1::JobState::Running), (pending, v1::JobState::Done)] {
        fleet.node_mut(2).health.requested_scrub =
            Some(RequestedScrub { job, bad_blocks: 2, has_ended: true });
        fleet.run(Span::secs(3));
        assert_eq!(fleet.state.jobs()[&pending].state(), state);
    }
    assert_eq!(fleet.state.jobs()[&pending].message, "Found 2 bad blocks");
}

#[test]
fn a_scrub_is_overdue_after_two_periods_that_have_really_passed() {
    let overdue_after = |fleet: &mut Fleet, days: u64| {
        fleet.now = fleet.now + Span::secs(days * 86_400);
        // The leader commits its clocks once a minute.
        fleet.run(Span::secs(70));
        fleet.status().checks.iter().filter(|check| check.code == "DRIVE_SCRUB_OVERDUE").count()
    };
    let mut fleet = Fleet::new(3);
    fleet.clock_ahead_ms = 400 * 86_400_000;
    assert_eq!(overdue_after(&mut fleet, 27), 0);
    assert_eq!(overdue_after(&mut fleet, 2), 3);
    assert_eq!(fleet.status().health(), v1::Health::Warn);

    report(&mut fleet, 1, DriveCounts { scrub_passes: 1, ..Default::default() });
    assert_eq!(overdue_after(&mut fleet, 0), 2);
    fleet.set("scrub", "0");
    assert_eq!(overdue_after(&mut fleet, 0), 0);
}
