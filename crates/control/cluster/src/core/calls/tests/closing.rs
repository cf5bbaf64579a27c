//! Requests that arrive while a guest or a node is stopping.
//!
//! The tests run the leader against fake nodes, with `Fleet`.

use crate::testing::MIB;
use crate::testing::fleet::{Fleet, Purpose};
use crate::testing::requests::{
    create_request, delete_request, remove_node_request, rollback_request, safe_rollback_request,
    shrink_request, snapshot_name, snapshot_request,
};
use crate::{AdminResponse, Request, ServiceEvent};
use errors::ErrorCode;
use proto::control::clients::{ClientReport, OpenView};
use proto::control::{MetaRequest, SessionState};
use proto::{BranchId, NodeId, ProcessNumber, Span};
use schema::{rpc, v1};

/// Returns a cluster with a snapshot `v@s` and a guest on node 1.
fn with_guest() -> (Fleet, BranchId) {
    let (mut fleet, branch) = Fleet::with_volume(3, 32);
    let token = fleet.begin(1 << 64, snapshot_request("v", "s"));
    fleet.response(token, 5).expect("the snapshot is taken");
    fleet.guest(1, branch);
    fleet.run(Span::secs(1));
    (fleet, branch)
}

fn requests_that_need_a_detached_volume() -> [Request; 4] {
    [
        delete_request("v", false, false),
        shrink_request("v", MIB, true),
        rollback_request("v", "s"),
        safe_rollback_request("v", "s"),
    ]
}

fn report_closing(fleet: &mut Fleet, branch: BranchId) {
    fleet.node_mut(1).sessions.get_mut(&branch).expect("attached").state = SessionState::Closing;
}

#[test]
fn request_waits_for_a_session_whose_guest_has_left() {
    for request in requests_that_need_a_detached_volume() {
        let (mut fleet, branch) = with_guest();
        // The latest heartbeat still shows the guest, and the flush takes a while.
        let token = fleet.begin(2 << 64, request.clone());
        report_closing(&mut fleet, branch);
        fleet.run(Span::secs(3));
        let epoch = fleet.node_mut(1).sessions.remove(&branch).expect("attached").epoch;
        fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
        assert_eq!(fleet.response(token, 2).err(), None, "{request:?}");
    }
}

#[test]
fn request_takes_the_volume_from_a_guest_whose_node_has_failed() {
    for request in requests_that_need_a_detached_volume().into_iter().chain([snapshot_request("v", "t")]) {
        let (mut fleet, _) = with_guest();
        fleet.kill_until_down(1, 10);
        fleet.run(Span::secs(11));
        let token = fleet.begin(2 << 64, request.clone());
        assert_eq!(fleet.response(token, 10).err(), None, "{request:?}");
    }
}

/// Cuts node `n` off from the leader and from all other nodes. Its sessions keep running.
fn cut_off(fleet: &mut Fleet, n: u32) {
    fleet.node_mut(n).up = false;
    fleet.event(ServiceEvent::WatchClosed { node: NodeId(n) });
    fleet.run(Span::secs(15));
    assert!(fleet.state.node_down(NodeId(n)));
}

#[test]
fn guest_keeps_its_volume_while_it_is_cut_off_together_with_the_only_copy() {
    for request in requests_that_need_a_detached_volume() {
        let mut fleet = Fleet::new(3);
        fleet.admin(create_request("v", 8 * MIB, None, 1)).unwrap();
        fleet.settle(20);
        let token = fleet.begin(1 << 64, snapshot_request("v", "s"));
        fleet.response(token, 5).unwrap();
        let branch = fleet.state.volume_named("v").unwrap().1.branch;
        let host = (1..=3).find(|n| fleet.replicas_on_node(branch, *n) > 0).unwrap();
        fleet.guest(host, branch);
        let epoch = fleet.state.branches()[&branch].epoch;
        cut_off(&mut fleet, host);

        let dry = fleet.dry_run(1, request.clone());
        assert_eq!(dry.map_err(|refusal| refusal.code()), Err(ErrorCode::VOLUME_ATTACHED), "{request:?}");
        for id in [2 << 64, 3 << 64] {
            let token = fleet.begin(id, request.clone());
            let result = fleet.response(token, 10).map_err(|refusal| refusal.code());
            assert_eq!(result, Err(ErrorCode::VOLUME_ATTACHED), "{request:?}");
            fleet.restart_metads();
            fleet.run(Span::secs(15));
        }
        assert_eq!(fleet.state.branches()[&branch].epoch, epoch);
        let volume = fleet.state.branches()[&branch].volume;
        fleet
            .submit(crate::stored::VolumeDelete { volume, force: Some("lost".into()), with_snapshots: true })
            .unwrap();
    }
}

#[test]
fn new_leader_gives_up_no_guest_before_the_other_nodes_have_said_whether_they_reach_it() {
    for has_session in [false, true] {
        let (mut fleet, branch) = with_guest();
        let epoch = fleet.state.branches()[&branch].epoch;
        let views = [OpenView::Volume(branch, epoch)].into();
        let report = ClientReport { sequence: (ProcessNumber(1), 1), views };
        fleet.send(NodeId(1), Purpose::Other, MetaRequest::Clients { node: NodeId(1), report });
        if !has_session {
            fleet.node_mut(1).sessions.clear();
            fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
        }
        // Only the link between the guest's node and the leader fails.
        fleet.node_mut(1).heartbeats_lost = true;
        fleet.run(Span::secs(15));

        // The other nodes need a few seconds to find the new leader.
        fleet.nodes.values_mut().for_each(|node| node.heartbeats_lost = true);
        fleet.restart_metads();
        fleet.run(Span::secs(3));
        let token = fleet.begin(2 << 64, rollback_request("v", "s"));
        let result = fleet.response(token, 5).map_err(|refusal| refusal.code());
        assert_eq!(result, Err(ErrorCode::VOLUME_ATTACHED), "{has_session}");
    }
}

#[test]
fn dry_run_predicts_the_takeover_from_a_failed_node_and_fences_no_guest() {
    let names = vec![snapshot_name("v", "t"), snapshot_name("w", "t")];
    let group =
        Request::new(rpc::CreateSnapshots, v1::CreateSnapshotsRequest { names, ..Default::default() });
    let (mut fleet, branch) = with_guest();
    fleet.create("w", 8);
    fleet.run(Span::secs(5));
    let epoch = fleet.state.branches()[&branch].epoch;
    let views = [OpenView::Volume(branch, epoch)].into();
    let report = ClientReport { sequence: (ProcessNumber(1), 1), views };
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Clients { node: NodeId(1), report });
    fleet.kill_until_down(1, 10);
    fleet.run(Span::secs(11));
    for (run, request) in (1..).zip(requests_that_need_a_detached_volume().into_iter().chain([group])) {
        assert_eq!(fleet.dry_run(run, request.clone()), Ok(AdminResponse::DryRunPassed), "{request:?}");
    }
    fleet.run(Span::secs(5));
    assert_eq!(fleet.state.branches()[&branch].epoch, epoch);
    assert!(fleet.state.reported_guest(branch).is_some());
}

#[test]
fn volume_that_is_in_use_is_refused_within_a_second() {
    let (mut fleet, _) = with_guest();
    for (id, request) in (2 << 64..).zip(requests_that_need_a_detached_volume()) {
        let token = fleet.begin(id, request);
        assert_eq!(
            fleet.response(token, 1).map_err(|refusal| refusal.code()),
            Err(ErrorCode::VOLUME_ATTACHED)
        );
    }
}

#[test]
fn wait_ends_with_a_timeout_or_with_the_leadership() {
    let (mut fleet, branch) = with_guest();
    report_closing(&mut fleet, branch);
    let token = fleet.begin(2 << 64, delete_request("v", false, false));
    assert_eq!(fleet.response(token, 5).map_err(|refusal| refusal.code()), Err(ErrorCode::VOLUME_ATTACHED));
    let token = fleet.begin(3 << 64, delete_request("v", false, false));
    fleet.event(ServiceEvent::LostLeader);
    assert_eq!(fleet.admin_responses.get(&token), Some(&None));
}

#[test]
fn node_can_be_removed_right_after_it_has_stopped() {
    let mut fleet = Fleet::new(3);
    let remove = || remove_node_request("n3");
    let token = fleet.begin(1 << 64, remove());
    assert_eq!(fleet.response(token, 1).map_err(|refusal| refusal.code()), Err(ErrorCode::NODE_RUNNING));
    fleet.kill(3);
    let token = fleet.begin(2 << 64, remove());
    assert_eq!(fleet.response(token, 4).err(), None);
}
