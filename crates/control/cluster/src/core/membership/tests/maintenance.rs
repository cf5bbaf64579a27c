//! `host maintenance`, which suspends rebuilds and flap damping for one node.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::testing::fleet::Fleet;
use proto::{NodeId, Span};
use schema::{rpc, v1};

pub fn set_maintenance(fleet: &mut Fleet, n: u32, on: bool) {
    let request = v1::SetMaintenanceRequest { node: format!("n{n}"), on, ..Default::default() };
    fleet.call(rpc::SetMaintenance, request).expect("the host exists");
}

/// Returns four nodes with a guest on node 1, and another node that has replicas and is in maintenance.
fn with_node_in_maintenance() -> (Fleet, u32) {
    let (mut fleet, branch) = Fleet::with_guest(4, 32);
    fleet.set("down_out", "20s");
    let n = (2..=4).find(|n| fleet.replicas_on_node(branch, *n) > 0).expect("there are three copies");
    set_maintenance(&mut fleet, n, true);
    (fleet, n)
}

#[test]
fn replicas_are_rebuilt_only_down_out_after_the_maintenance_has_ended() {
    let (mut fleet, n) = with_node_in_maintenance();
    assert_eq!(fleet.health_codes(), ["HOST_MAINTENANCE"]);
    fleet.kill(n);
    fleet.run(Span::secs(200));
    assert_eq!(fleet.placements(), 0);
    assert_eq!(fleet.health_codes(), ["VOLUME_DEGRADED", "HOST_MAINTENANCE"]);
    assert_eq!(fleet.show("v").faults[0].action, "rebuild is paused: the host is in maintenance");
    set_maintenance(&mut fleet, n, false);
    fleet.run(Span::secs(15));
    assert_eq!(fleet.placements(), 0);
    fleet.until("placed", 10, |fleet| fleet.placements() > 0);
}

#[test]
fn a_drive_that_fails_during_maintenance_is_rebuilt() {
    let (mut fleet, n) = with_node_in_maintenance();
    fleet.node_mut(n).failed = true;
    fleet.until("placed", 10, |fleet| fleet.placements() > 0);
}

#[test]
fn reboots_during_maintenance_are_not_flaps() {
    let (mut fleet, n) = with_node_in_maintenance();
    for _ in 0..5 {
        fleet.kill_until_down(n, 5);
        fleet.start(n);
        fleet.until("up", 3, |fleet| !fleet.state.node_down(NodeId(n)));
    }
    assert_eq!(fleet.state.flap_count(NodeId(n)), 0);
}
