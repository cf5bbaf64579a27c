//! The way back from an interrupted import.

use crate::testing::fleet::Fleet;
use crate::testing::requests::{
    commit_request, hold_request, rollback_request, safe_rollback_request, snapshot_request,
};
use schema::v1;

#[test]
fn only_a_rollback_that_discards_the_contents_ends_the_hold_of_an_import() {
    let (mut fleet, branch) = Fleet::with_volume(3, 16);
    let volume = fleet.state.branches()[&branch].volume;
    fleet.code(snapshot_request("v", "s")).unwrap();
    fleet.code(hold_request(volume, Some(7))).unwrap();
    let held = fleet.state.check_not_held(volume).unwrap_err().code();
    assert_eq!(fleet.code(rollback_request("v", "s")), Err(held), "any other hold stays");

    let kind = v1::HoldKind::Importing.into();
    let hold = v1::HoldChange {
        volume: volume.0,
        kind,
        reason: "incomplete".into(),
        ticket: 8,
        ..Default::default()
    };
    fleet.code(commit_request(v1::BackupCommit { holds: vec![hold], ..Default::default() })).unwrap();
    assert_eq!(fleet.code(safe_rollback_request("v", "s")), Err(held));

    fleet.code(rollback_request("v", "s")).unwrap();
    assert_ne!(fleet.state.volumes()[&volume].branch, branch);
    assert!(fleet.state.hold(volume).is_none());
    fleet.until_healthy("v", 20);
}
