//! Dry runs meet the same checks as real requests, and change nothing.

use crate::core::calls::admin::SnapshotName;
use crate::features::snapshots::rows::Quota;
use crate::testing::fleet::*;
use crate::testing::*;
use crate::{AdminRequest, AdminResponse};
use errors::ErrorCode;

const PASSED: AdminResult = Ok(AdminResponse::DryRunPassed);

#[test]
fn a_dry_run_is_refused_like_the_real_request() {
    let (mut fleet, _) = Fleet::with_guest(3, 32);
    let requests = [
        delete_request("nope", false, false),
        delete_request("v", false, false),
        create_request("v", MIB, None, 3),
        create_request("w", MIB, None, 4),
        snapshot_request("v", "a b", 1),
        AdminRequest::NodeRemove { node: "node-1".into() },
        AdminRequest::VolumeFlatten { name: "v".into() },
        AdminRequest::VolumeResize { name: "v".into(), size: MIB, shrink: None },
    ];
    for (run, request) in (1..).zip(requests) {
        let refusal = fleet.dry_run(run, request.clone()).unwrap_err();
        let token = fleet.submit(run << 64, request);
        assert_eq!(fleet.response(token, 5), Err(refusal));
    }
    assert_eq!(fleet.dry_run(100, create_request("w", MIB, None, 3)), PASSED);
    assert_eq!(fleet.dry_run(101, create_request("w", MIB, None, 3)), PASSED);
}

#[test]
fn a_dry_run_evaluates_the_command_that_follows_an_implicit_snapshot() {
    let (mut fleet, _) = Fleet::with_guest(3, 32);
    assert_eq!(fleet.dry_run(1, clone_request(None, "c", 1)), PASSED);
    let mut smaller = clone_request(None, "c", 2);
    if let AdminRequest::VolumeClone { size, .. } = &mut smaller {
        *size = Some(MIB);
    }
    assert_eq!(fleet.dry_run(2, smaller).unwrap_err().code(), ErrorCode::CLONE_TOO_SMALL);

    let (mut fleet, _) = Fleet::with_volume(3, 32);
    fleet.settle(10);
    fleet.admin(snapshot_request("v", "a", 1)).unwrap();
    let name = SnapshotName { volume: "v".into(), snapshot: "a".into() };
    assert_eq!(fleet.dry_run(3, AdminRequest::VolumeRollback { name, safety: Some(2) }), PASSED);
}

#[test]
fn a_dry_run_counts_its_earlier_requests() {
    let (mut fleet, _) = Fleet::with_guest(3, 32);
    let quota = Some(Quota { max: 2, manual_only: false });
    fleet.admin(AdminRequest::VolumeQuota { name: "v".into(), quota }).unwrap();
    assert_eq!(fleet.dry_run(1, snapshot_request("v", "a", 1)), PASSED);
    assert_eq!(fleet.dry_run(1, snapshot_request("v", "b", 2)), PASSED);
    assert_eq!(
        fleet.dry_run(1, snapshot_request("v", "c", 3)).unwrap_err().code(),
        ErrorCode::SNAPSHOT_QUOTA
    );
    assert_eq!(fleet.dry_run(2, snapshot_request("v", "c", 3)), PASSED);
}
