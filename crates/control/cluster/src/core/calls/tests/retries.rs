//! A call that is repeated with the same request ID.
//!
//! The tests run the leader against fake nodes, with `Fleet`.

use crate::Request;
use crate::testing::MIB;
use crate::testing::fleet::{Fleet, user};
use crate::testing::requests::{
    clone_message, config_with, delete_request, rename_request, snapshot_request,
};
use errors::ErrorCode;
use proto::RequestId;
use proto::keys::{DataKeyId, WrappedKey};
use schema::roles::Role;
use schema::{rpc, v1};

const ID: Option<RequestId> = Some(RequestId(900));

#[test]
fn a_retry_gets_the_first_response_although_its_name_is_gone_or_reused() {
    for request in [delete_request("v", false, false), rename_request("v", "w")] {
        let (mut fleet, _) = Fleet::with_volume(3, 16);
        let request = request.with_id(ID);
        let first = fleet.admin(request.clone()).unwrap();
        assert_eq!(fleet.admin(request.clone()).unwrap(), first);
        fleet.ready("v", 16);
        fleet.change_leader();
        assert_eq!(fleet.admin(request).unwrap(), first);
        assert!(fleet.state.volume_named("v").is_some(), "the retry leaves the new volume alone");
    }
}

#[test]
fn a_user_cannot_fetch_the_response_to_another_callers_request() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    let request = snapshot_request("v", "s").with_id(ID);
    fleet.code(request.clone()).unwrap();
    fleet.caller = Some(user(Role::Admin, Some("lab")));
    assert_eq!(fleet.code(request), Err(ErrorCode::FORBIDDEN));
}

#[test]
fn the_demand_for_a_key_is_not_cached() {
    let config = config_with("encryption=on");
    let create =
        v1::CreateVolumeRequest { name: "w".into(), size: MIB, config: config.clone(), ..Default::default() };
    let clone = v1::CloneVolumeRequest { config, ..clone_message("v", None, "w") };
    for request in [Request::new(rpc::CreateVolume, create), Request::new(rpc::CloneVolume, clone)] {
        let (mut fleet, _) = Fleet::with_volume(3, 16);
        let request = request.with_id(ID);
        assert_eq!(fleet.code(request.clone()), Err(ErrorCode::KEY_UNAVAILABLE));
        let key = WrappedKey { id: DataKeyId(1), wrapping_key: "k".into(), ciphertext: String::new() };
        fleet.next_inputs.new_key = Some(key);
        assert_eq!(fleet.code(request), Ok(()));
    }
}
