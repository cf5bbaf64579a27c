//! Dry runs meet the same checks as real requests, and change nothing.
//!
//! The tests run the leader against fake nodes, with `Fleet`.

use crate::testing::fleet::Fleet;
use crate::testing::requests::{
    clone_message, clone_request, create_request, delete_request, flatten_request, quota_request,
    remove_node_request, resize_request, safe_rollback_request, snapshot_request,
};
use crate::testing::*;
use crate::{AdminResponse, Request};
use errors::ErrorCode;
use proto::Span;
use proto::control::WatchUpdate;
use schema::{rpc, v1};

const PASSED: AdminResult = Ok(AdminResponse::DryRunPassed);

#[test]
fn a_dry_run_is_refused_like_the_real_request() {
    let (mut fleet, _) = Fleet::with_guest(3, 32);
    let requests = [
        delete_request("nope", false, false),
        delete_request("v", false, false),
        create_request("v", MIB, None, 3),
        create_request("w", MIB, None, 4),
        snapshot_request("v", "a b"),
        remove_node_request("node-1"),
        flatten_request("v"),
        resize_request("v", MIB),
    ];
    for (run, request) in (1..).zip(requests) {
        let refusal = fleet.dry_run(run, request.clone()).unwrap_err();
        let token = fleet.begin(run << 64, request);
        assert_eq!(fleet.response(token, 5), Err(refusal));
    }
    assert_eq!(fleet.dry_run(100, create_request("w", MIB, None, 3)), PASSED);
    assert_eq!(fleet.dry_run(101, create_request("w", MIB, None, 3)), PASSED);
}

#[test]
fn a_dry_run_evaluates_the_command_that_follows_an_implicit_snapshot() {
    let (mut fleet, _) = Fleet::with_guest(3, 32);
    assert_eq!(fleet.dry_run(1, clone_request(None, "c")), PASSED);
    let smaller = v1::CloneVolumeRequest { size: MIB, ..clone_message("v", None, "c") };
    let smaller = Request::new(rpc::CloneVolume, smaller);
    assert_eq!(fleet.dry_run(2, smaller).unwrap_err().code(), ErrorCode::CLONE_TOO_SMALL);

    let (mut fleet, _) = Fleet::with_volume(3, 32);
    fleet.settle(10);
    fleet.admin(snapshot_request("v", "a")).unwrap();
    assert_eq!(fleet.dry_run(3, safe_rollback_request("v", "a")), PASSED);
}

#[test]
fn a_dry_run_counts_its_earlier_requests() {
    let (mut fleet, _) = Fleet::with_guest(3, 32);
    fleet.admin(quota_request("v", 2)).unwrap();
    assert_eq!(fleet.dry_run(1, snapshot_request("v", "a")), PASSED);
    assert_eq!(fleet.dry_run(1, snapshot_request("v", "b")), PASSED);
    assert_eq!(fleet.dry_run(1, snapshot_request("v", "c")).unwrap_err().code(), ErrorCode::SNAPSHOT_QUOTA);
    assert_eq!(fleet.dry_run(2, snapshot_request("v", "c")), PASSED);
}

#[test]
fn a_dry_run_disconnects_no_client() {
    let (mut fleet, branch) = Fleet::with_guest(3, 32);
    fleet.run(Span::secs(1));
    let request = Request::new(rpc::ReconnectVolume, v1::ReconnectVolumeRequest { name: "v".into() });
    let order = WatchUpdate::Reconnect { branch };
    fleet.dry_run(1, request.clone()).unwrap();
    assert!(!fleet.node_mut(1).inbox.contains(&order));
    fleet.admin(request).unwrap();
    assert!(fleet.node_mut(1).inbox.contains(&order));
}
