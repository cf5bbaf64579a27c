//! The options that demand more of the caller than their call does.
//!
//! The tests run the leader against fake nodes, with `Fleet`.

use crate::testing::MIB;
use crate::testing::fleet::{Fleet, user};
use crate::testing::requests::{
    cancel_request, clone_message, config_with, configure_request, copies_request, delete_request,
    delete_snapshot_request, drain_node_request, marked_snapshot_request, min_in_sync_request, parse_pairs,
    rename_request, rename_snapshot_request, restore_request, rollback_request, shrink_request,
    snapshot_name, snapshot_request, snapshot_request_for, takeover_request,
};
use crate::{Caller, Request};
use errors::ErrorCode;
use proto::JobId;
use schema::roles::Role;
use schema::rows::Owner;
use schema::{rpc, v1};

const SAFETY: &str = "previous";

/// Returns a cluster with the volume `lab/v`, and an ordinary and a safety snapshot of it.
fn site() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Project, "lab", "").unwrap();
    fleet.create_with("lab/v", 8, "").unwrap();
    fleet.code(snapshot_request("lab/v", "s")).unwrap();
    fleet.code(snapshot_request_for("lab/v", SAFETY, v1::SnapshotPurpose::Safety)).unwrap();
    fleet
}

#[track_caller]
fn assert_refused(caller: Caller, requests: &[Request], code: ErrorCode) {
    let mut fleet = site();
    fleet.caller = Some(caller);
    for request in requests {
        assert_eq!(fleet.code(request.clone()), Err(code), "{request:?}");
    }
    assert_eq!(fleet.code(delete_snapshot_request("lab/v", "s")), Ok(()), "ordinary changes are allowed");
}

fn admin_with_old_login() -> Caller {
    Caller { is_stale: true, ..user(Role::Admin, None) }
}

#[test]
fn erasing_and_forcing_need_an_administrator_with_a_fresh_login() {
    let delete = v1::DeleteVolumeRequest { name: "lab/v".into(), force: "test".into(), ..Default::default() };
    let name = Some(snapshot_name("lab/v", "s"));
    let unprotect = v1::ProtectSnapshotRequest { name, force: "test".into(), ..Default::default() };
    let release =
        v1::ReleaseSnapshotRequest { volume: "lab/v".into(), snapshot: SAFETY.into(), ..Default::default() };
    let requests = [
        Request::new(rpc::DeleteVolume, delete),
        Request::new(rpc::ProtectSnapshot, unprotect),
        takeover_request("lab/v", "node-2"),
        delete_request("lab/v", true, false),
        rollback_request("lab/v", "s"),
        shrink_request("lab/v", MIB, true),
        delete_snapshot_request("lab/v", SAFETY),
        rename_snapshot_request("lab/v", SAFETY, "t"),
        Request::new(rpc::ReleaseSnapshot, release),
        copies_request("lab/v", 2),
        min_in_sync_request("lab/v", 1),
        configure_request("lab/v", "copies=2"),
        configure_request("lab/v", "expires_after=1d"),
        configure_request("lab/v", "claim_trash=off"),
    ];
    assert_refused(user(Role::Operator, None), &requests, ErrorCode::FORBIDDEN);
    assert_refused(admin_with_old_login(), &requests, ErrorCode::FRESH_LOGIN_REQUIRED);
}

fn update_project(pairs: &str) -> Request {
    let request =
        v1::SetDefinitionRequest { name: "lab".into(), properties: parse_pairs(pairs), ..Default::default() };
    Request::new(rpc::SetProject, request)
}

#[test]
fn a_change_of_a_quota_needs_a_fresh_login() {
    let requests = [update_project("quota=1MiB")];
    assert_refused(admin_with_old_login(), &requests, ErrorCode::FRESH_LOGIN_REQUIRED);
}

#[test]
fn a_change_in_who_can_read_data_needs_a_fresh_login() {
    let mut fleet = site();
    for name in ["plain", "deleted"] {
        fleet.create_with(name, 8, "").unwrap();
    }
    fleet.code(delete_request("deleted", false, false)).unwrap();
    fleet.caller = Some(admin_with_old_login());
    for request in [
        rename_request("plain", "lab/plain"),
        restore_request("deleted", Some("lab/deleted")),
        Request::new(rpc::CloneVolume, clone_message("plain", None, "lab/clone")),
        update_project("encryption=off"),
    ] {
        assert_eq!(fleet.code(request.clone()), Err(ErrorCode::FRESH_LOGIN_REQUIRED), "{request:?}");
    }
    fleet.code(rename_request("plain", "renamed")).unwrap();
    fleet.code(restore_request("deleted", None)).unwrap();
}

#[test]
fn the_administrator_of_a_project_changes_neither_limits_nor_marks() {
    let marks = v1::Marks { policy: Some("p".into()), ..Default::default() };
    let name = Some(snapshot_name("lab/v", "s"));
    let unmark = v1::LabelSnapshotRequest { name, unmark: Some(marks.clone()), ..Default::default() };
    let mut requests = vec![
        update_project("quota=1TiB"),
        marked_snapshot_request("lab/v", "t", marks),
        Request::new(rpc::LabelSnapshot, unmark),
    ];
    for config in [
        config_with("iops=900"),
        Some(v1::VolumeConfig { created_by_job: Some("t1".into()), ..Default::default() }),
    ] {
        let create = v1::CreateVolumeRequest {
            name: "lab/w".into(),
            size: MIB,
            config: config.clone(),
            ..Default::default()
        };
        let clone =
            v1::CloneVolumeRequest { config: config.clone(), ..clone_message("lab/v", None, "lab/w") };
        let set = v1::SetVolumeRequest { name: "lab/v".into(), config, ..Default::default() };
        requests.push(Request::new(rpc::CreateVolume, create));
        requests.push(Request::new(rpc::CloneVolume, clone));
        requests.push(Request::new(rpc::SetVolume, set));
    }
    assert_refused(user(Role::Admin, Some("lab")), &requests, ErrorCode::FORBIDDEN);
}

#[test]
fn a_volume_belongs_to_a_job_until_the_tag_is_removed_whatever_its_labels() {
    let mut fleet = site();
    for (given, expected) in [(None, None), (Some("t1"), Some("t1")), (None, Some("t1")), (Some(""), None)] {
        let config = Some(v1::VolumeConfig {
            labels: parse_pairs("blockd.task=t2"),
            created_by_job: given.map(String::from),
            ..Default::default()
        });
        let set = v1::SetVolumeRequest { name: "lab/v".into(), config, ..Default::default() };
        fleet.code(Request::new(rpc::SetVolume, set)).unwrap();
        assert_eq!(fleet.show("lab/v").created_by_job.as_deref(), expected);
    }
}

#[test]
fn an_operator_cannot_cancel_a_drain_even_before_it_has_started() {
    let mut fleet = site();
    // A drain needs a destination.
    fleet.add(4);
    let job = JobId(fleet.state.header().last_job + 1);
    fleet.commits_stalled = true;
    fleet.begin(900, drain_node_request(1, true));
    fleet.caller = Some(user(Role::Operator, None));
    let early = fleet.begin(901, cancel_request(job));
    fleet.commits_stalled = false;
    fleet.commit_stalled();
    assert_eq!(fleet.response(early, 0).unwrap_err().code(), ErrorCode::NOT_FOUND);
    assert_eq!(fleet.code(cancel_request(job)), Err(ErrorCode::FORBIDDEN));
}
