//! How the backups of plans count against a project's quota.

use super::decisions::{fleet, named};
use crate::Request;
use crate::features::protection::backups::backup_state;
use crate::testing::MIB;
use crate::testing::fleet::{Fleet, user};
use crate::testing::plans::backup_plan;
use crate::testing::requests::{backup_request, delete_request, grow_request, row_request};
use errors::ErrorCode;
use protection_rules::backups::volume_record_name;
use schema::roles::Role;
use schema::rows::{Catalog, CatalogEntry, Owner};
use schema::{rpc, v1};

const REFUSED: Result<(), ErrorCode> = Err(ErrorCode::PROJECT_QUOTA);

fn site() -> Fleet {
    let mut fleet = fleet();
    for project in ["ci", "prod"] {
        fleet.define(Owner::Project, project, "quota=16MiB").unwrap();
    }
    fleet.set_plan(backup_plan("p", "project:ci", "yearly", 9));
    fleet
}

/// Creates a volume with nine backups of the plan `p`.
fn add_volume(fleet: &mut Fleet, name: &str, mib: u64, uploaded_bytes: u64) {
    fleet.create_with(name, mib, "").unwrap();
    let entry = CatalogEntry {
        volume: name.into(),
        volume_id: fleet.show(name).id,
        cluster_id: format!("{:032x}", fleet.state.header().cluster.as_ref().unwrap().id.0),
        lineage: name.into(),
        policy: "p.r".into(),
        size: mib * MIB,
        uploaded_bytes,
        ..Default::default()
    };
    let catalog =
        Catalog { repository: "r".into(), volume: name.into(), backups: vec![entry; 9], omitted: 0 };
    fleet.code(row_request(&volume_record_name("r", name), &catalog)).unwrap();
}

#[test]
fn the_backups_of_deleted_volumes_stop_growth_but_not_protection() {
    let mut fleet = site();
    add_volume(&mut fleet, "ci/db", 1, 0);
    for name in ["ci/a", "ci/b", "ci/c"] {
        add_volume(&mut fleet, name, 12, 0);
        fleet.code(delete_request(name, true, false)).unwrap();
    }
    assert_eq!(fleet.create_with("ci/new", 1, ""), REFUSED);
    assert_eq!(fleet.clone_with("ci/db", "ci/new", ""), REFUSED);
    assert_eq!(fleet.code(grow_request("ci/db", MIB)), REFUSED);
    fleet.create_with("prod/new", 1, "").unwrap();

    let restore =
        v1::StartRestoreRequest { backup: "ci/db".into(), name: "ci/new".into(), ..Default::default() };
    fleet.caller = Some(user(Role::Operator, Some("ci")));
    assert_eq!(fleet.code(backup_request("ci/db")), REFUSED);
    assert_eq!(fleet.code(Request::new(rpc::StartRestore, restore.clone())), REFUSED);
    fleet.caller = None;
    fleet.call(rpc::StartRestore, restore).unwrap();
    fleet.create_with("ci/new", 1, "").expect("the daemon creates the restored volume");

    fleet.call(rpc::RunPlan, named("p")).unwrap();
    let state = backup_state(&fleet.state);
    assert!(state.pending_tasks().any(|task| task.work.volumes().join(" ") == "ci/db"));
}

#[test]
fn the_backups_of_a_plan_count_once_they_no_longer_expire() {
    let mut fleet = site();
    add_volume(&mut fleet, "ci/db", 8, 8 * MIB);
    fleet.create_with("ci/a", 1, "").unwrap();
    fleet.set_plan(backup_plan("other", "guest:ci/db", "yearly", 9));
    assert_eq!(fleet.create_with("ci/b", 1, ""), REFUSED);
    fleet.define(Owner::Project, "ci", "quota=36MiB").unwrap();
    fleet.create_with("ci/b", 1, "").unwrap();
}
