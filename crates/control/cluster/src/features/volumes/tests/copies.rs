//! Provisioning while a node is down, volumes with two copies, and `volume set`.

use crate::stored::{Class, ClassChange};
use crate::testing::assert_refusal;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{
    clone_request, copies_request, create_request, drain_node_request, min_in_sync_request, resize_request,
    safe_rollback_request, snapshot_request,
};
use crate::{AdminRefusal, AdminResponse, Request};
use errors::ErrorCode;
use proto::{BranchId, Configuration, NodeId, Span};
use schema::v1::{Health, WaitFor};
use schema::{rpc, v1};

fn set(fleet: &mut Fleet, name: &str, copies: u8) -> Result<AdminResponse, AdminRefusal> {
    fleet.admin(copies_request(name, copies))
}

/// Submits a request that may wait for a seal, and runs until it has succeeded.
fn perform(fleet: &mut Fleet, request: Request) {
    let token = fleet.begin(u128::MAX - fleet.log.len() as u128, request);
    fleet.until("a response", 20, |fleet| fleet.admin_responses.contains_key(&token));
    fleet
        .admin_responses
        .remove(&token)
        .flatten()
        .expect("this is the leader")
        .expect("the request succeeds");
}

fn until_ready(fleet: &mut Fleet, name: &str) {
    fleet.until("ready", 20, |fleet| fleet.has_reached(name, WaitFor::Ready));
}

/// Runs until every chunk of every branch has exactly `copies` members, all in sync.
fn until_all_have(fleet: &mut Fleet, copies: u8) {
    let complete = |(_, c): (_, Configuration)| crate::core::branches::chunks::is_healthy(&c, copies);
    fleet.until("the number of copies is reached", 120, |fleet| {
        fleet
            .state
            .branches()
            .keys()
            .all(|b| fleet.state.chunks(*b).is_some_and(|all| all.iter().all(complete)))
    });
}

fn volume_with_copies(nodes: u32, copies: u8) -> (Fleet, BranchId) {
    let mut fleet = Fleet::new(nodes);
    perform(&mut fleet, create_request("v", 32 << 20, Some(24), copies));
    until_ready(&mut fleet, "v");
    fleet.settle(20);
    let branch = proto::BranchId(fleet.show("v").branch);
    (fleet, branch)
}

#[test]
fn provisioning_works_without_one_of_three_nodes_and_heals_later() {
    for (node, marked_down) in [(1, false), (3, false), (1, true), (3, true)] {
        let (mut fleet, _) = Fleet::with_volume(3, 32);
        perform(&mut fleet, snapshot_request("v", "a"));
        fleet.kill(node);
        if marked_down {
            fleet.kill_until_down(node, 10);
        }
        let grow = resize_request("v", 100 << 20);
        for (name, request) in [
            ("new", create_request("new", 32 << 20, Some(24), 3)),
            ("clone", clone_request(Some("a"), "clone")),
            ("v", safe_rollback_request("v", "a")),
            ("v", grow),
        ] {
            perform(&mut fleet, request);
            until_ready(&mut fleet, name);
            let view = fleet.show(name);
            assert_eq!((&*view.state().to_string(), view.lowest_in_sync), ("degraded", 2), "{name}");
        }
        fleet.start(node);
        until_all_have(&mut fleet, 3);
    }
}

#[test]
fn a_volume_created_degraded_heals_onto_a_replacement_node() {
    let mut fleet = Fleet::new(3);
    fleet.kill_until_down(3, 10);
    let branch = fleet.ready("v", 32);
    fleet.add(4);
    fleet.admin(drain_node_request(3, true)).expect("the drain starts");
    until_all_have(&mut fleet, 3);
    assert_eq!([3, 4].map(|n| fleet.replicas_on_node(branch, n)), [0, 2]);
}

#[test]
fn a_node_that_is_down_gets_no_replica_if_enough_are_up() {
    let mut fleet = Fleet::new(4);
    fleet.kill_until_down(2, 10);
    let branch = fleet.create("v", 200);
    assert_eq!(fleet.replicas_on_node(branch, 2), 0);
}

#[test]
fn creation_needs_as_many_running_nodes_as_a_write() {
    let mut fleet = Fleet::new(3);
    fleet.kill_until_down(2, 10);
    fleet.kill_until_down(3, 10);
    let create = |copies| create_request("v", 32 << 20, None, copies);
    assert_refusal(
        fleet.admin(create(3)),
        ErrorCode::TOO_FEW_NODES,
        "need 2 running hosts with a usable drive; available: 1",
    );
    perform(&mut fleet, create(2));
    until_ready(&mut fleet, "v");
}

#[test]
fn creation_does_not_wait_for_the_resyncs_of_other_volumes() {
    let mut fleet = Fleet::new(3);
    fleet.kill_until_down(3, 10);
    for i in 0..50 {
        fleet.ready(&format!("v{i}"), 1);
    }
    fleet.resync_stalled = true;
    fleet.start(3);
    fleet.until("all hosts are busy", 20, |fleet| {
        (1..=3).all(|n| fleet.state.assigned_to(NodeId(n)).len() == 16)
    });
    fleet.create("new", 1);
    fleet.until("ready", 2, |fleet| fleet.has_reached("new", WaitFor::Ready));
}

#[test]
fn two_nodes_run_a_two_copy_volume_on_one_copy_with_a_warning() {
    let (mut fleet, branch) = volume_with_copies(2, 2);
    let ok_to_stop = |fleet: &mut Fleet| {
        let check = fleet.check_stop(1);
        (check.losses.is_empty(), check.single_copy)
    };
    assert_eq!(ok_to_stop(&mut fleet), (true, vec!["v".to_owned()]));
    fleet.guest(1, branch);
    fleet.kill_until_down(2, 10);
    fleet.run(Span::secs(1));
    let status = fleet.status();
    assert_eq!(status.health(), Health::Warn, "{status:?}");
    assert!(status.checks.iter().any(|c| c.code == "VOLUME_SINGLE_COPY" && c.text.ends_with(": v")));
    assert_eq!(ok_to_stop(&mut fleet), (false, vec![]));
    fleet.start(2);
    fleet.until_healthy("v", 20);
    assert!(fleet.status().checks.iter().all(|c| c.code != "VOLUME_SINGLE_COPY"));
}

#[test]
fn a_drain_moves_the_only_in_sync_copy_before_it_removes_it() {
    let (mut fleet, branch) = volume_with_copies(2, 2);
    fleet.guest(1, branch);
    fleet.add(3);
    fleet.kill_until_down(2, 10);
    fleet.admin(drain_node_request(1, true)).expect("the drain starts");
    fleet.run(Span::secs(20));
    assert_eq!(fleet.replicas_on_node(branch, 1), 2, "only one other copy is in sync");
    fleet.start(2);
    fleet.until("drained", 30, |fleet| fleet.replicas_on_node(branch, 1) == 0);
}

#[test]
fn the_number_of_copies_changes_for_attached_and_detached_volumes_and_their_older_branches() {
    for attached in [false, true] {
        let (mut fleet, _) = Fleet::with_volume(5, 100);
        fleet.raise_level();
        perform(&mut fleet, snapshot_request("v", "a"));
        perform(&mut fleet, safe_rollback_request("v", "a"));
        until_ready(&mut fleet, "v");
        let branch = proto::BranchId(fleet.show("v").branch);
        if attached {
            fleet.guest(1, branch);
        }
        let epoch = fleet.state.branches()[&branch].epoch;
        for (copies, minimum) in [(5, 2), (2, 1), (1, 1), (3, 2)] {
            set(&mut fleet, "v", copies).expect("the change is accepted");
            until_all_have(&mut fleet, copies);
            assert_eq!(fleet.show("v").min_in_force, minimum);
        }
        assert_eq!(fleet.state.branches().len(), 2);
        assert!(!attached || fleet.state.branches()[&branch].epoch == epoch, "the guest keeps its session");
        fleet.settle(20);
    }
}

#[test]
fn a_higher_minimum_applies_once_every_chunk_meets_it() {
    let (mut fleet, branch) = volume_with_copies(3, 1);
    fleet.guest(1, branch);
    let in_session = |fleet: &Fleet| {
        let settings = fleet.nodes[&NodeId(1)].sessions[&branch].settings;
        (settings.copies, settings.min_in_sync)
    };
    fleet.resync_stalled = true;
    set(&mut fleet, "v", 3).expect("the change is accepted");
    fleet.run(Span::secs(5));
    assert_eq!(in_session(&fleet), (3, 1));
    fleet.resync_stalled = false;
    until_all_have(&mut fleet, 3);
    assert_eq!(in_session(&fleet), (3, 2));
}

#[test]
fn a_session_that_missed_a_change_of_settings_is_notified_again() {
    let (mut fleet, branch) = Fleet::with_guest(3, 32);
    perform(&mut fleet, min_in_sync_request("v", 3));
    fleet.node_mut(1).inbox.clear();
    fleet.until("the session knows", 3, |fleet| {
        fleet.nodes[&NodeId(1)].sessions[&branch].settings.min_in_sync == 3
    });
}

#[test]
fn lowering_the_copies_keeps_a_replica_that_is_reachable() {
    for (node, marked_down) in (1..=3).flat_map(|node| [(node, false), (node, true)]) {
        let (mut fleet, branch) = Fleet::with_volume(3, 32);
        fleet.raise_level();
        fleet.set("down_out", "20s");
        fleet.kill(node);
        if marked_down {
            fleet.kill_until_down(node, 10);
        }
        set(&mut fleet, "v", 1).expect("the change is accepted");
        until_all_have(&mut fleet, 1);
        assert_eq!(fleet.replicas_on_node(branch, node), 0);
    }
}

#[test]
fn a_parent_keeps_as_many_copies_as_its_clones_have() {
    let (mut fleet, _) = Fleet::with_volume(4, 32);
    fleet.raise_level();
    perform(&mut fleet, clone_request(None, "clone"));
    until_ready(&mut fleet, "clone");
    let refusal = AdminRefusal::ClonesNeedCopies {
        name: "v".into(),
        copies: 2,
        clones: vec![schema::v1::Relative::named("clone")],
    };
    assert_eq!(set(&mut fleet, "v", 2), Err(refusal));
    set(&mut fleet, "clone", 2).expect("a clone may have fewer copies");
    set(&mut fleet, "v", 2).expect("no clone has more copies");
    set(&mut fleet, "clone", 4).expect("a clone may have more copies");
    assert_eq!(fleet.show("clone").inherited_copies, Some(2));
}

#[test]
fn raising_the_copies_explains_a_degraded_volume_only_while_it_keeps_its_old_ones() {
    let (mut fleet, branch) = volume_with_copies(3, 2);
    let idle = (1..=3).find(|n| fleet.replicas_on_node(branch, *n) == 0).expect("one host has no copy");
    let holder = idle % 3 + 1;
    fleet.kill_until_down(idle, 10);
    set(&mut fleet, "v", 3).expect("the third host exists");
    assert!(fleet.state.raising_copies_since().is_some());
    fleet.kill_until_down(holder, 10);
    assert_eq!(fleet.state.raising_copies_since(), None);
    fleet.start(holder);
    fleet.start(idle);
    until_all_have(&mut fleet, 3);
    assert_eq!(fleet.state.branches()[&branch].raised_from, None);
}

#[test]
fn raising_the_copies_needs_enough_nodes_but_not_that_all_are_up() {
    let (mut fleet, branch) = volume_with_copies(3, 2);
    let idle = (1..=3).find(|n| fleet.replicas_on_node(branch, *n) == 0).expect("one host has no copy");
    fleet.kill_until_down(idle, 10);
    assert_eq!(set(&mut fleet, "v", 4).map_err(|refusal| refusal.code()), Err(ErrorCode::TOO_FEW_NODES));
    set(&mut fleet, "v", 3).expect("the third host exists");
    fleet.start(idle);
    until_all_have(&mut fleet, 3);
}

#[test]
fn a_minimum_that_is_not_the_default_survives_a_change_of_copies() {
    let after = |copies, min_in_sync, to| {
        let class = Class { min_in_sync, ..Class::of_copies(copies) };
        class.with(ClassChange { copies: Some(to), min_in_sync: None }).min_in_sync
    };
    assert_eq!([after(3, 2, 2), after(2, 1, 3), after(3, 3, 2), after(3, 3, 5)], [1, 2, 2, 3]);
}

fn create_automatic(fleet: &mut Fleet, name: &str) {
    perform(fleet, create_request(name, 32 << 20, Some(24), 0));
    until_ready(fleet, name);
}

#[test]
fn automatic_copies_follow_the_nodes_up_to_three_for_all_branches() {
    let mut fleet = Fleet::new(1);
    create_automatic(&mut fleet, "v");
    perform(&mut fleet, snapshot_request("v", "a"));
    perform(&mut fleet, clone_request(Some("a"), "clone"));
    perform(&mut fleet, safe_rollback_request("v", "a"));
    until_ready(&mut fleet, "v");
    assert!(fleet.status().checks.iter().any(|check| check.code == "VOLUME_NOT_REPLICATED"));
    for (node, copies, minimum) in [(2, 2, 1), (3, 3, 2), (4, 3, 2)] {
        fleet.add(node);
        fleet.run(Span::secs(3));
        until_all_have(&mut fleet, copies);
        assert_eq!((fleet.show("clone").copies, fleet.show("v").min_in_force), (copies.into(), minimum));
        fleet.run(Span::secs(10));
        assert_eq!(fleet.status().health(), Health::Ok);
    }
}

#[test]
fn a_chosen_number_of_copies_does_not_rise() {
    let mut fleet = Fleet::new(2);
    create_automatic(&mut fleet, "pinned");
    create_automatic(&mut fleet, "automatic");
    set(&mut fleet, "pinned", 2).expect("the change is accepted");
    fleet.add(3);
    fleet.run(Span::secs(5));
    assert_eq!(["pinned", "automatic"].map(|name| fleet.show(name).copies), [2, 3]);
}

#[test]
fn a_node_that_is_down_does_not_lower_the_automatic_copies() {
    let mut fleet = Fleet::new(3);
    fleet.kill_until_down(3, 10);
    create_automatic(&mut fleet, "v");
    assert_eq!((fleet.show("v").copies, fleet.show("v").min_in_force), (3, 2));
}

#[test]
fn copy_counts_above_255_are_rejected_not_truncated() {
    let mut fleet = Fleet::new(3);
    let mut create = |copies, min_in_sync| {
        let request = v1::CreateVolumeRequest {
            name: "v".into(),
            size: 1 << 20,
            copies,
            min_in_sync,
            ..Default::default()
        };
        fleet.call(rpc::CreateVolume, request)
    };
    // The lowest bytes of these numbers would be valid.
    let refusal = create(259, 0).unwrap_err();
    assert_eq!(refusal.code(), ErrorCode::INVALID_COPIES);
    assert_eq!(refusal.failure().message, "Invalid number of copies: 259");
    assert_eq!(create(3, 258).unwrap_err().code(), ErrorCode::INVALID_MIN_IN_SYNC);
    create(3, 2).unwrap();

    let set = v1::SetVolumeRequest { name: "v".into(), copies: Some(257), ..Default::default() };
    assert_eq!(fleet.call(rpc::SetVolume, set).unwrap_err().code(), ErrorCode::INVALID_COPIES);
    assert_eq!(fleet.code(min_in_sync_request("v", 257)), Err(ErrorCode::INVALID_MIN_IN_SYNC));
}
