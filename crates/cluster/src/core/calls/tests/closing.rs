//! Requests that arrive while a guest or a node is stopping.

use crate::core::calls::admin::{ShrinkOptions, SnapshotName};
use crate::testing::MIB;
use crate::testing::fleet::{Fleet, Purpose, delete_request, snapshot_request};
use crate::{AdminRequest, ServiceEvent};
use errors::ErrorCode;
use proto::control::{MetaRequest, SessionState};
use proto::{BranchId, NodeId, Span};

/// Returns a cluster with a snapshot `v@s` and a guest on node 1.
fn with_guest() -> (Fleet, BranchId) {
    let (mut fleet, branch) = Fleet::with_volume(3, 32);
    let token = fleet.submit(1 << 64, snapshot_request("v", "s", 1));
    fleet.response(token, 5).expect("the snapshot is taken");
    fleet.guest(1, branch);
    fleet.run(Span::secs(1));
    (fleet, branch)
}

fn requests_that_need_a_detached_volume() -> [AdminRequest; 4] {
    let name = SnapshotName { volume: "v".into(), snapshot: "s".into() };
    [
        delete_request("v", false, false),
        AdminRequest::VolumeResize {
            name: "v".into(),
            size: MIB,
            shrink: Some(ShrinkOptions { discard: true }),
        },
        AdminRequest::VolumeRollback { name: name.clone(), safety: None },
        AdminRequest::VolumeRollback { name, safety: Some(1 << 100) },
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
        let token = fleet.submit(2 << 64, request.clone());
        report_closing(&mut fleet, branch);
        fleet.run(Span::secs(3));
        let epoch = fleet.node_mut(1).sessions.remove(&branch).expect("attached").epoch;
        fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
        assert_eq!(fleet.response(token, 2).err(), None, "{request:?}");
    }
}

#[test]
fn request_takes_the_volume_from_a_guest_whose_node_has_failed() {
    for request in requests_that_need_a_detached_volume().into_iter().chain([snapshot_request("v", "t", 2)]) {
        let (mut fleet, _) = with_guest();
        fleet.kill_until_down(1, 10);
        fleet.run(Span::secs(11));
        let token = fleet.submit(2 << 64, request.clone());
        assert_eq!(fleet.response(token, 10).err(), None, "{request:?}");
    }
}

#[test]
fn volume_that_is_in_use_is_refused_within_a_second() {
    let (mut fleet, _) = with_guest();
    for (id, request) in (2 << 64..).zip(requests_that_need_a_detached_volume()) {
        let token = fleet.submit(id, request);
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
    let token = fleet.submit(2 << 64, delete_request("v", false, false));
    assert_eq!(fleet.response(token, 5).map_err(|refusal| refusal.code()), Err(ErrorCode::VOLUME_ATTACHED));
    let token = fleet.submit(3 << 64, delete_request("v", false, false));
    fleet.event(ServiceEvent::LostLeader);
    assert_eq!(fleet.admin_responses.get(&token), Some(&None));
}

#[test]
fn node_can_be_removed_right_after_it_has_stopped() {
    let mut fleet = Fleet::new(3);
    let remove = || AdminRequest::NodeRemove { node: "n3".into() };
    let token = fleet.submit(1 << 64, remove());
    assert_eq!(fleet.response(token, 1).map_err(|refusal| refusal.code()), Err(ErrorCode::NODE_RUNNING));
    fleet.kill(3);
    let token = fleet.submit(2 << 64, remove());
    assert_eq!(fleet.response(token, 4).err(), None);
}
