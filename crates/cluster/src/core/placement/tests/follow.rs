//! With `follow_after`, one replica of each chunk moves to the node of the guest.

use super::pools::{complete, set_zones};
use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::requests::{
    balance_request, clone_request, pool_request, rollback_request, snapshot_request, takeover_request,
};
use proto::control::MetaRequest;
use proto::{BranchId, NodeId, Span};
use std::collections::BTreeSet;

const NODES: u32 = 7;
/// More chunks than one round moves, unless they are nearly empty.
const CHUNKS: usize = 20;
/// One percent of a fake drive's capacity, in bytes.
const PERCENT: u64 = (1 << 40) / 100;

/// Returns a cluster with the detached volume `v`, and the four nodes that have no replica of it.
fn site(zones: &str) -> (Fleet, BranchId, Vec<u32>) {
    let mut fleet = Fleet::new(NODES);
    set_zones(&mut fleet, zones);
    let branch = fleet.ready("v", 16 * CHUNKS as u64);
    fleet.configure("v", "follow_after=10s").expect("the property is valid");
    let empty = Vec::from_iter((1..=NODES).filter(|n| fleet.replicas_on_node(branch, *n) == 0));
    assert_eq!(empty.len(), 4);
    (fleet, branch, empty)
}

/// Runs until node `n` has all chunks, and checks that none loses redundancy meanwhile.
fn until_local(fleet: &mut Fleet, branch: BranchId, n: u32) {
    fleet.until("all chunks are local", 90, |fleet| {
        assert_eq!(fleet.state.survey(branch).degraded, 0);
        fleet.replicas_on_node(branch, n) == CHUNKS && fleet.state.unhealthy_chunks(branch).is_empty()
    });
}

#[track_caller]
fn assert_nothing_moves(fleet: &mut Fleet, secs: u64) {
    let before = fleet.placements();
    fleet.run(Span::secs(secs));
    assert_eq!(fleet.placements(), before);
}

fn waiting(fleet: &mut Fleet) -> String {
    fleet.show("v").locality.expect("the volume follows a guest").waiting
}

#[test]
fn replicas_follow_only_a_guest_that_stays() {
    let (mut fleet, branch, empty) = site("");
    fleet.replica_bytes.insert(branch, PERCENT);
    assert_nothing_moves(&mut fleet, 15);
    fleet.guest(empty[0], branch);
    assert_nothing_moves(&mut fleet, 8);
    fleet.admin_delayed(takeover_request("v", &format!("n{}", empty[1]))).unwrap();
    fleet.guest(empty[1], branch);
    assert_nothing_moves(&mut fleet, 8);
    assert!(waiting(&mut fleet).contains("start to move in"));

    fleet.until("the first round starts", 10, |fleet| fleet.placements() > 0);
    assert_eq!(fleet.replicas_on_node(branch, empty[1]), 2 * NODES as usize, "large copies form no batch");
    fleet.change_leader();
    until_local(&mut fleet, branch, empty[1]);
    assert_eq!(fleet.show("v").locality.unwrap().local_chunks as usize, CHUNKS);
    assert_eq!(fleet.state.drives_of(branch).len(), 3, "adjacent chunks still share their drives");
    assert_nothing_moves(&mut fleet, 30);
}

#[test]
fn nothing_follows_without_the_property() {
    let (mut fleet, branch, empty) = site("");
    fleet.guest(empty[0], branch);
    fleet.run(Span::secs(5));
    fleet.configure("v", "follow_after=none").unwrap();
    assert_nothing_moves(&mut fleet, 30);
    assert_eq!(fleet.show("v").locality, None);
}

#[test]
fn the_replica_in_the_zone_of_the_guest_is_the_one_that_moves() {
    for choice in 0..4 {
        let (mut fleet, branch, empty) = site("abcabca");
        fleet.guest(empty[choice], branch);
        until_local(&mut fleet, branch, empty[choice]);
        for (_, config) in fleet.state.chunks(branch).unwrap().iter() {
            let zones = config.members.iter().map(|member| fleet.state.zone_of(member.location.drive));
            assert_eq!(BTreeSet::from_iter(zones).len(), 3);
        }
    }
}

#[test]
fn no_replica_leaves_its_pool() {
    let (mut fleet, branch, empty) = site("");
    fleet.admin(pool_request("other", drive(empty[0]))).unwrap();
    fleet.guest(empty[0], branch);
    assert_nothing_moves(&mut fleet, 30);
    assert!(waiting(&mut fleet).contains("no drive"));
}

#[test]
fn following_waits_while_a_node_is_down() {
    let (mut fleet, branch, empty) = site("");
    fleet.kill_until_down(empty[1], 20);
    fleet.guest(empty[0], branch);
    assert_nothing_moves(&mut fleet, 20);
    assert!(waiting(&mut fleet).contains("all drives are up"));
    fleet.start(empty[1]);
    until_local(&mut fleet, branch, empty[0]);
}

#[test]
fn following_stops_well_before_the_drive_is_full() {
    let (mut fleet, branch, empty) = site("");
    fleet.set("auto_balance", "off");
    fleet.replica_bytes.insert(branch, 4 * PERCENT);
    fleet.guest(empty[0], branch);
    fleet.run(Span::secs(60));
    assert_eq!(fleet.replicas_on_node(branch, empty[0]), 16, "one more would exceed 65 percent");
    assert!(waiting(&mut fleet).contains("free space"));
}

#[test]
fn balancing_takes_local_replicas_only_from_a_nearly_full_drive() {
    let (mut fleet, branch, empty) = site("");
    fleet.guest(empty[0], branch);
    until_local(&mut fleet, branch, empty[0]);
    fleet.replica_bytes.insert(branch, 3 * PERCENT);
    fleet.run(Span::secs(2));
    fleet.admin(balance_request()).unwrap();
    fleet.until("balancing has ended", 300, |fleet| {
        assert_eq!(fleet.replicas_on_node(branch, empty[0]), CHUNKS);
        fleet.state.index().moves.is_empty()
    });

    fleet.replica_bytes.insert(branch, 4 * PERCENT);
    fleet.until("the drive is below 75 percent", 300, |fleet| {
        fleet.replicas_on_node(branch, empty[0]) == 18 && fleet.state.index().moves.is_empty()
    });
    assert_nothing_moves(&mut fleet, 60);
}

#[test]
fn balancing_leaves_the_replicas_on_the_node_of_a_guest_that_is_shut_down() {
    let (mut fleet, branch, empty) = site("");
    fleet.guest(empty[0], branch);
    until_local(&mut fleet, branch, empty[0]);
    let epoch = fleet.node_mut(empty[0]).sessions.remove(&branch).unwrap().epoch;
    fleet.send(NodeId(empty[0]), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
    fleet.replica_bytes.insert(branch, 3 * PERCENT);
    fleet.run(Span::secs(120));
    assert!(fleet.show("v").locality.is_none() && fleet.state.drives_of(branch).len() > 3);
    assert_eq!(fleet.replicas_on_node(branch, empty[0]), CHUNKS);
}

#[test]
fn the_data_from_before_a_rollback_follows_but_the_parent_of_a_clone_does_not() {
    let (mut fleet, old, empty) = site("");
    complete(&mut fleet, 1, snapshot_request("v", "s"));
    complete(&mut fleet, 2, snapshot_request("v", "t"));
    complete(&mut fleet, 3, rollback_request("v", "s"));
    complete(&mut fleet, 4, clone_request(Some("s"), "clone"));
    let [new, clone] = ["v", "clone"].map(|name| BranchId(fleet.show(name).branch));
    fleet.guest(empty[0], new);
    fleet.guest(empty[1], clone);
    for (branch, n) in [(new, empty[0]), (old, empty[0]), (clone, empty[1])] {
        until_local(&mut fleet, branch, n);
    }
    assert_nothing_moves(&mut fleet, 30);
    assert_eq!(fleet.replicas_on_node(old, empty[1]), 0);
}
