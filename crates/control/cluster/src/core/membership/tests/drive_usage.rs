//! Drive usage thresholds: health checks, events, the limit sent to nodes, and the effect on snapshot
//! policies.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::stored::DriveFill;
use crate::testing::fleet::{Fleet, drive};
use crate::testing::plans::snapshot_plan;
use crate::testing::requests::setting_request;
use proto::control::WatchUpdate;
use proto::{NodeId, Span};
use schema::rpc;
use schema::v1::{Health, JobKind};

/// One percent of a fake drive's capacity, in bytes.
const PERCENT: u64 = (1 << 40) / 100;

/// Returns the severity, code and message of each health check, and whether it has a start time.
fn checks(fleet: &mut Fleet) -> Vec<(Health, String, String, bool)> {
    fleet.status().checks.into_iter().map(|c| (c.health(), c.code, c.text, c.since_ms.is_some())).collect()
}

/// Sets the usage of node 2's drive and returns the resulting health check, if any.
fn used(fleet: &mut Fleet, percent: u64) -> Option<(Health, String)> {
    fleet.used.insert(NodeId(2), percent * PERCENT);
    fleet.run(Span::secs(1));
    let mut all = checks(fleet);
    assert!(all.len() <= 1, "{all:?}");
    let (health, code, text, since) = all.pop()?;
    assert_eq!((text, since), (format!("Drive {} on host node-2 is {percent}% full", drive(2)), true));
    Some((health, code))
}
/// Returns the messages of all drive usage events.
fn events(fleet: &mut Fleet) -> Vec<String> {
    let all = fleet.events(100);
    all.into_iter().filter(|e| e.kind() == schema::v1::EventKind::DriveUsage).map(|e| e.text).collect()
}

#[test]
fn each_usage_threshold_is_reported_once() {
    let mut fleet = Fleet::new(3);
    let check = |health, code: &str| Some((health, code.to_owned()));
    assert_eq!(used(&mut fleet, 79), None);
    assert_eq!(used(&mut fleet, 80), check(Health::Warn, "DRIVE_USAGE_HIGH"));
    assert_eq!(used(&mut fleet, 90), check(Health::Err, "DRIVE_NEARLY_FULL"));
    assert_eq!(used(&mut fleet, 96), check(Health::Err, "DRIVE_FULL"));
    assert_eq!(
        used(&mut fleet, 94),
        check(Health::Err, "DRIVE_FULL"),
        "hysteresis keeps the drive marked full"
    );
    assert_eq!(used(&mut fleet, 96), check(Health::Err, "DRIVE_FULL"));
    assert_eq!(used(&mut fleet, 10), None);
    let event_text = |suffix: &str| format!("Drive {} on host node-2 {suffix}", drive(2));
    let wanted = [
        event_text("is 80% full"),
        event_text("is 90% full"),
        event_text("is 96% full and refuses allocations"),
        event_text("is below all usage thresholds: 10% used"),
    ];
    assert_eq!(events(&mut fleet), wanted);
    // Only a change of level is written to the log.
    let fills = fleet.log.iter().filter(|op| op.is::<DriveFill>()).count();
    assert_eq!(fills, 4);
}

#[test]
fn nodes_receive_the_full_threshold() {
    let mut fleet = Fleet::new(3);
    let inbox = |fleet: &mut Fleet, n: u32| {
        let node = fleet.node_mut(n);
        let full = |u: &WatchUpdate| {
            if let WatchUpdate::FullThreshold { percent } = u { Some(*percent) } else { None }
        };
        let all: Vec<u8> = node.inbox.iter().filter_map(full).collect();
        node.inbox.clear();
        all
    };
    let set = setting_request("full_percent", "85");
    fleet.admin(set).expect("in range");
    assert_eq!((inbox(&mut fleet, 1), inbox(&mut fleet, 3)), (vec![85], vec![85]));
    fleet.kill(3);
    fleet.start(3);
    assert_eq!(inbox(&mut fleet, 3), vec![85], "a restarted host receives the threshold at once");
    fleet.used.insert(NodeId(2), 86 * PERCENT);
    fleet.run(Span::secs(1));
    assert_eq!(checks(&mut fleet)[0].1, "DRIVE_FULL");
}

#[test]
fn a_full_drive_blocks_policy_snapshots_and_the_reason_is_shown() {
    let (mut fleet, _) = Fleet::with_volume(3, 20);
    fleet.set_plan(snapshot_plan("p", "guest:v", "*/5 * * * *", 3));
    fleet.used.insert(NodeId(2), 96 * PERCENT);
    fleet.run(Span::secs(10 * 60));
    assert!(fleet.state.snapshots().is_empty());
    let waits = format!("drive {} is full", drive(2));
    let shown = fleet.read(rpc::ListPlans).plans.remove(0);
    assert_eq!(shown.problems, [format!("The snapshot of v is late: {waits}")]);
    assert_eq!(shown.late_volumes, ["v"]);
    fleet.run(Span::secs(10 * 60));
    let late = checks(&mut fleet)
        .into_iter()
        .find(|c| c.1 == "POLICY_LATE")
        .expect("the overdue policy is reported");
    assert_eq!(late.2, "Plan p is overdue on volume v");
    fleet.used.insert(NodeId(2), 50 * PERCENT);
    fleet.run(Span::secs(70));
    assert_eq!(fleet.state.snapshots().len(), 1);
    assert!(checks(&mut fleet).is_empty());
}

#[test]
fn growth_is_recorded_once_from_a_heartbeat_or_from_the_mount_after_a_crash() {
    let mut fleet = Fleet::new(3);
    fleet.ready("v", 20);
    fleet.node_mut(1).added_capacity = 1 << 40;
    fleet.kill(2);
    fleet.node_mut(2).added_capacity = 2 << 40;
    fleet.start(2);
    fleet.run(Span::secs(3));
    assert_eq!([1, 2, 3].map(|n| fleet.state.drives()[&drive(n)].capacity >> 40), [2, 3, 1]);
    assert_eq!(fleet.event_messages("DriveGrown").len(), 2);
    assert!(fleet.state.jobs().values().any(|job| job.kind() == JobKind::Balance));
}
