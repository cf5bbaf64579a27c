//! The leader's wait for a host that stays off after a power failure.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::testing::fleet::{self, Fleet, Purpose};
use crate::testing::requests::{copies_request, min_in_sync_request};
use errors::health_codes;
use proto::control::clients::{ClientReport, OpenView};
use proto::control::{MetaRequest, SessionState};
use proto::{BranchId, NodeId, ProcessNumber, Span};
use schema::{rpc, v1};

/// Cuts the power of all three nodes, and starts the `survivors` with the `branches` in doubt.
fn cut_power(fleet: &mut Fleet, survivors: &[u32], branches: &[BranchId]) {
    (1..=3).for_each(|node| fleet.kill(node));
    for &node in survivors {
        fleet.node_mut(node).in_doubt = branches.to_vec();
        fleet.start(node);
    }
    fleet.restart_metads();
}

fn check_after(fleet: &mut Fleet, secs: u64) -> v1::HealthCheck {
    fleet.run(Span::secs(secs));
    let mut checks = fleet.status().checks.into_iter();
    checks.find(|check| check.code == health_codes::AWAITING_ABSENT_HOST).expect("a volume waits")
}

#[test]
fn another_power_failure_restarts_the_wait_and_another_leader_does_not() {
    let (mut fleet, branch) = Fleet::with_volume(3, 32);
    for _ in 0..2 {
        cut_power(&mut fleet, &[1, 2], &[branch]);
        assert!(check_after(&mut fleet, 280).text.contains("goes on without them in"));
    }
    fleet.change_leader();
    assert!(check_after(&mut fleet, 100).text.contains("is going on without them"));
}

/// Returns a volume whose wait for node 3 is over, but whose drive on node 1 was retried. Node 2 reports an idle guest.
fn with_retried_survivor() -> (Fleet, BranchId) {
    let (mut fleet, branch) = Fleet::with_volume(3, 32);
    fleet.guest(2, branch);
    let epoch = fleet.state.branches()[&branch].epoch;
    report_clients(&mut fleet, 1, &[OpenView::Volume(branch, epoch)]);
    fleet.node_mut(1).health.is_remounted = true;
    fleet.run(Span::secs(2));
    // All daemons restart, so only the metadata knows of the failure.
    fleet.node_mut(1).health.is_remounted = false;
    cut_power(&mut fleet, &[1, 2], &[branch]);
    assert!(
        check_after(&mut fleet, 400).text.contains("after drive errors: guests of v may still be running")
    );
    (fleet, branch)
}

fn report_clients(fleet: &mut Fleet, number: u64, views: &[OpenView]) {
    let sequence = (ProcessNumber(fleet.node_mut(2).process), number);
    let report = ClientReport { sequence, views: views.iter().copied().collect() };
    fleet.send(NodeId(2), Purpose::Other, MetaRequest::Clients { node: NodeId(2), report });
}

#[test]
fn a_retried_drive_is_no_survivor_until_its_host_has_rebooted() {
    let (mut fleet, _) = with_retried_survivor();
    fleet.node_mut(1).health.boot_id = [1; 16];
    assert!(check_after(&mut fleet, 2).text.contains("is going on without them"));
}

#[test]
fn a_retried_drive_is_a_survivor_unless_a_guest_has_used_the_volume() {
    let (mut fleet, branch) = with_retried_survivor();
    report_clients(&mut fleet, 2, &[]);
    assert!(check_after(&mut fleet, 2).text.contains("is going on without them"));

    fleet.guest(2, branch);
    // A fake session would drop the absent replicas without asking.
    fleet.node_mut(2).sessions.get_mut(&branch).unwrap().chunks.clear();
    for (state, text) in
        [(SessionState::Opening, "is going on"), (SessionState::Serving, "may still be running")]
    {
        fleet.node_mut(2).sessions.get_mut(&branch).unwrap().state = state;
        assert!(check_after(&mut fleet, 2).text.contains(text), "{state:?}");
    }
}

#[test]
fn a_single_survivor_needs_an_administrator_at_level_14() {
    let (mut fleet, branch) = Fleet::with_volume(3, 32);
    cut_power(&mut fleet, &[1], &[branch]);
    let check = check_after(&mut fleet, 400);
    assert!(check.text.contains("too few copies of v") && check.action.contains("accept-loss"), "{check:?}");
}

#[test]
fn a_single_survivor_goes_on_unless_its_drive_has_ever_lost_flushed_data() {
    let (mut fleet, branch) = Fleet::with_volume(3, 32);
    fleet.raise_level();
    cut_power(&mut fleet, &[1], &[branch]);
    assert!(check_after(&mut fleet, 400).text.contains("is going on without them"));

    fleet.state.record_lost_flushes(0, fleet::drive(1));
    let check = check_after(&mut fleet, 2);
    assert!(check.text.contains("are on drives that have lost flushed data"), "{check:?}");
    assert!(fleet.health_codes().iter().any(|code| code == health_codes::DRIVE_IGNORES_FLUSHES));
}

#[test]
fn survivors_must_be_several_nodes_a_majority_and_the_minimum_at_level_14() {
    let suffice = |(survivors, in_sync, min_in_sync): (usize, usize, u8)| {
        let settings = proto::control::SessionSettings { min_in_sync, ..Default::default() };
        proto::level14::survivors_suffice(settings, survivors, in_sync)
    };
    assert_eq!([(2, 3, 2), (3, 4, 2), (3, 5, 3)].map(suffice), [true; 3]);
    assert_eq!([(1, 1, 1), (1, 2, 1), (2, 4, 2), (2, 3, 3)].map(suffice), [false; 4]);
}

#[test]
fn one_call_accepts_the_loss_of_exactly_the_blocked_volumes() {
    let mut fleet = Fleet::new(3);
    let branches = ["a", "b", "c"].map(|name| fleet.ready(name, 16));
    let request = v1::AcceptAllLossesRequest { reason: "burnt".into(), ..Default::default() };
    assert!(fleet.call(rpc::AcceptAllLosses, request.clone()).is_err());
    cut_power(&mut fleet, &[1], &branches[..2]);
    fleet.run(Span::secs(15));
    assert_eq!(fleet.call(rpc::AcceptAllLosses, request).unwrap().volumes, ["a", "b"]);
    assert_eq!(branches.map(|branch| fleet.state.branches()[&branch].loss_accepted), [true, true, false]);
}

#[test]
fn a_volume_that_needs_a_decision_neither_hides_nor_ends_the_wait_of_another() {
    let mut fleet = Fleet::new(3);
    let branches = ["a", "b"].map(|name| fleet.ready(name, 16));
    fleet.admin(min_in_sync_request("b", 3)).unwrap();
    fleet.run(Span::secs(2));
    cut_power(&mut fleet, &[1, 2], &branches);
    let first = check_after(&mut fleet, 30);
    assert!(first.text.starts_with("1 volume ") && first.details == "b", "{first:?}");
    let checks = fleet.status().checks;
    let countdown = checks.iter().find(|check| check.text.contains("of a goes on without them in"));
    assert_eq!(countdown.unwrap().details, "");

    let request = v1::AcceptAllLossesRequest { reason: "burnt".into(), ..Default::default() };
    assert_eq!(fleet.call(rpc::AcceptAllLosses, request).unwrap().volumes, ["b"]);
    assert!(!fleet.state.branches()[&branches[0]].loss_accepted);
}

#[test]
fn a_waiting_volume_is_shown_as_unavailable_and_not_as_running() {
    let (mut fleet, branch) = Fleet::with_volume(3, 16);
    fleet.raise_level();
    fleet.admin(copies_request("v", 2)).unwrap();
    fleet.run(Span::secs(60));
    let absent = (1..=3).find(|&node| fleet.replicas_on_node(branch, node) > 0).unwrap();
    cut_power(&mut fleet, &Vec::from_iter((1..=3).filter(|&node| node != absent)), &[branch]);
    assert!(check_after(&mut fleet, 30).text.contains("goes on without them in"));
    assert!(fleet.health_codes().iter().all(|code| code != health_codes::VOLUME_SINGLE_COPY));
    assert_eq!(fleet.read(rpc::ListVolumes).volumes[0].state(), v1::VolumeState::Unavailable);
    let shown = fleet.show("v");
    assert_eq!(shown.state(), v1::VolumeState::Unavailable);
    assert!(shown.faults.iter().any(|fault| fault.action.contains("the volume waits")), "{shown:?}");
}

#[test]
fn a_retry_is_not_called_an_unclean_shutdown() {
    let (mut fleet, branch) = Fleet::with_volume(3, 16);
    cut_power(&mut fleet, &[1, 2], &[branch]);
    fleet.node_mut(1).uncompared = vec![branch];
    fleet.node_mut(1).health.is_remounted = true;
    fleet.run(Span::secs(15));
    assert!(fleet.status().checks.iter().any(|check| check.text.ends_with("after a failure of the drive")));
}
