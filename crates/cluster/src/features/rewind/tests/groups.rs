//! Rewinding and cloning all disks of a guest with one call.

use crate::features::keys;
use crate::testing::fleet::{Fleet, user};
use crate::testing::message_of;
use crate::{AdminRefusal, AdminResponse, Request};
use errors::ErrorCode;
use proto::Span;
use proto::keys::{DataKeyId, WrappedKey};
use schedule::calendar::MINUTE;
use schema::refusal::KeyRefusal;
use schema::roles::Role;
use schema::rows::Owner;
use schema::{rpc, v1};

const DISKS: [&str; 2] = ["lab/data", "lab/wal"];

/// Returns a cluster in which two detached disks of 8 MiB have a common point for minute 1.
fn guest() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Project, "lab", "").unwrap();
    for name in DISKS {
        fleet.create_with(name, 8, "rewind=1h rewind_group=db").unwrap();
    }
    fleet.run(Span::millis(MINUTE + MINUTE / 2 - fleet.wall_ms()));
    fleet
}

fn clones(pattern: &str) -> Request {
    let request = v1::CloneMinuteRequest {
        names: vec![DISKS[1].into()],
        minute_ms: MINUTE,
        group: true,
        pattern: pattern.into(),
        ..Default::default()
    };
    Request::new(rpc::CloneMinute, request)
}

#[test]
fn one_disk_stands_for_its_group() {
    let mut fleet = guest();
    assert_eq!(fleet.dry_run(1, clones("{}-old")), Ok(AdminResponse::DryRunPassed));
    let cloned = message_of(rpc::CloneMinute, fleet.admin(clones("{}-old"))).clones;
    assert_eq!(
        cloned,
        DISKS.map(|disk| v1::ClonedVolume { name: format!("{disk}-old"), source: disk.into() })
    );
    fleet.until_healthy("lab/wal-old", 20);
    fleet.state.check();

    let before = fleet.show(DISKS[0]).branch;
    let names = vec![DISKS[1].into()];
    let request = v1::RewindVolumesRequest { names, minute_ms: MINUTE, group: true, ..Default::default() };
    fleet.code(Request::new(rpc::RewindVolumes, request)).unwrap();
    assert_ne!(fleet.show(DISKS[0]).branch, before);
}

#[test]
fn no_disk_is_cloned_unless_all_can_be() {
    let mut fleet = guest();
    fleet.create_with("lab/wal-taken", 8, "").unwrap();
    assert_eq!(fleet.code(clones("{}-taken")), Err(ErrorCode::NAME_IN_USE));
    assert_eq!(fleet.code(clones("lab/same")), Err(ErrorCode::USAGE));
    fleet.define(Owner::Project, "lab", "quota=32MiB").unwrap();
    assert!(fleet.code(clones("{}-old")).is_err(), "the quota has room for only one clone");
    assert_eq!(fleet.state.volumes().len(), 3);
    fleet.define(Owner::Project, "lab", "quota=40MiB").unwrap();
    fleet.code(clones("{}-old")).unwrap();
}

#[test]
fn a_pattern_does_not_take_data_out_of_the_project() {
    let mut fleet = guest();
    fleet.define(Owner::Project, "other", "").unwrap();
    for caller in [user(Role::Admin, Some("lab")), user(Role::Operator, None)] {
        fleet.caller = Some(caller);
        assert_eq!(fleet.code(clones("other/{}")), Err(ErrorCode::FORBIDDEN));
    }
}

#[test]
fn each_encrypted_clone_gets_its_own_key() {
    let mut fleet = guest();
    fleet.define(Owner::Project, "secret", "encryption=on").unwrap();
    assert_eq!(
        fleet.admin(clones("secret/{}")),
        Err(AdminRefusal::Keys(KeyRefusal::KeysNeeded { count: 2 }))
    );
    let key = |id| WrappedKey { id: DataKeyId(id), ..Default::default() };
    fleet.next_inputs.new_keys = vec![key(1), key(2)];
    fleet.code(clones("secret/{}")).unwrap();
    assert_eq!(keys::wrapped_keys(&fleet.state).len(), 2);
}
