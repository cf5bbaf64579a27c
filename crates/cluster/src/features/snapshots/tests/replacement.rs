//! Replacing a volume's policy in one step.

use crate::AdminRefusal;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{attach_policy_request, policy_request, quota_request};
use schema::{rpc, v1};

#[test]
fn a_volume_keeps_its_policy_unless_the_replacement_fits_the_quota() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    fleet.code(policy_request("old", "* * * * *", 0, 4)).unwrap();
    fleet.code(policy_request("large", "hourly", 0, 4)).unwrap();
    fleet.code(policy_request("small", "hourly", 0, 3)).unwrap();
    // The old policy's snapshot stays, which leaves room for three more.
    fleet.code(quota_request("v", 4)).unwrap();
    fleet.code(attach_policy_request("old", "v")).unwrap();
    fleet.until("the first run", 70, |fleet| fleet.state.snapshots().len() == 1);
    let request = |name: &str| v1::AttachPolicyRequest {
        name: name.into(),
        volume: "v".into(),
        replaces: vec!["old".into()],
        ..Default::default()
    };

    let refused = fleet.call(rpc::AttachPolicy, request("large"));
    assert!(matches!(refused, Err(AdminRefusal::PolicyConflict { needs: 5, .. })), "{refused:?}");
    assert_eq!(fleet.show("v").policies, ["old"]);
    fleet.call(rpc::AttachPolicy, request("small")).unwrap();
    assert_eq!(fleet.show("v").policies, ["small"]);
}
