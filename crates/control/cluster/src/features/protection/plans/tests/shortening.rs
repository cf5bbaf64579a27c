//! No point expires early without a confirmation.

use super::{DISKS, listed, named, run_to, site};
use crate::stored::PlanChange;
use crate::testing::fleet::Fleet;
use crate::testing::plans::{backup_plan, empty_plan, plan_request, rewind_plan, snapshot_plan};
use crate::testing::requests::{delete_request, rename_request, restore_request, row_request};
use errors::ErrorCode;
use protection_rules::backups::volume_record_name;
use schedule::calendar::{DAY, MINUTE};
use schema::rows::{Catalog, CatalogEntry, Owner};
use schema::{rpc, v1};

/// Returns the minutes, snapshots and backups that each guest would lose. Any loss must need a confirmation.
#[track_caller]
fn losses(fleet: &mut Fleet, spec: v1::PlanSpec) -> Vec<[u64; 3]> {
    let losses = fleet.preview_plan(&spec).losses;
    if !losses.is_empty() {
        assert_eq!(fleet.code(plan_request(spec)), Err(ErrorCode::PLAN_DELETES_POINTS));
    }
    losses.iter().map(|loss| [loss.minutes, loss.snapshots, loss.backups]).collect()
}

#[test]
fn a_confirmation_outlasts_a_minute_but_fits_no_other_change() {
    let (mut fleet, branch) = Fleet::with_guest(3, 16);
    fleet.set_plan(rewind_plan("p", "cluster", "1h"));
    run_to(&mut fleet, 5);
    assert!(losses(&mut fleet, rewind_plan("p", "cluster", "30m")).is_empty());
    for spec in
        [rewind_plan("p", "guest:other", "1h"), empty_plan("q", "guest:v"), empty_plan("q", "cluster")]
    {
        assert_eq!(losses(&mut fleet, spec), [[5, 0, 0]]);
    }
    let shorter = rewind_plan("p", "cluster", "2m");
    assert_eq!(losses(&mut fleet, shorter.clone()), [[3, 0, 0]]);

    let confirmation = fleet.preview_plan(&shorter).confirmation;
    let request = |spec| v1::SetPlanRequest {
        spec: Some(spec),
        confirmation: confirmation.clone(),
        ..Default::default()
    };
    run_to(&mut fleet, 6);
    let refusal = fleet.call(rpc::SetPlan, request(rewind_plan("p", "cluster", "1m"))).unwrap_err();
    assert_eq!(refusal.code(), ErrorCode::PLAN_DELETES_POINTS);
    fleet.call(rpc::SetPlan, request(shorter)).unwrap();
    run_to(&mut fleet, 7);
    assert_eq!(fleet.state.points_of(branch).next().unwrap().1.first_ms, 5 * MINUTE);

    let delayed = fleet.log.iter().find_map(|op| op.get::<PlanChange>()).unwrap().clone();
    assert_eq!(fleet.submit(delayed).unwrap_err().code(), ErrorCode::RECORD_CHANGED);
}

#[test]
fn every_other_route_keeps_the_snapshots_and_lets_minutes_expire_at_their_old_age() {
    let routes: [fn(&mut Fleet); 5] = [
        |fleet| fleet.configure("v", "class=standard").unwrap(),
        |fleet| fleet.set_labels("v", "guest=other"),
        |fleet| fleet.code(rename_request("v", "lab/v")).unwrap(),
        |fleet| {
            fleet.code(delete_request("v", false, false)).unwrap();
            fleet.code(restore_request("v", Some("other"))).unwrap();
        },
        |fleet| drop(fleet.call(rpc::DeletePlan, named("p")).unwrap()),
    ];
    for (number, route) in routes.into_iter().enumerate() {
        let (mut fleet, branch) = Fleet::with_volume(3, 16);
        fleet.define(Owner::Project, "lab", "").unwrap();
        fleet.set_plan(v1::PlanSpec {
            rewind_ms: 4 * MINUTE,
            ..snapshot_plan("p", "cluster", "* * * * *", 9)
        });
        let brief = snapshot_plan("brief", "class:standard guest:other project:lab", "* * * * *", 1);
        fleet.set_plan(brief.clone());
        run_to(&mut fleet, 2);
        route(&mut fleet);
        // Setting the other plan again is no reason to end the old window.
        fleet.code(plan_request(brief)).unwrap();
        run_to(&mut fleet, 6);
        let newest_ms = fleet.state.points_of(branch).next_back().map(|(_, point)| point.last_ms);
        assert_eq!(newest_ms, Some(2 * MINUTE), "route {number}");
        run_to(&mut fleet, 8);
        assert_eq!(fleet.state.points_of(branch).count(), 0, "route {number}");
        let old = fleet.state.snapshots().values().filter(|snapshot| snapshot.name.starts_with("p-")).count();
        assert_eq!(old, 2, "route {number}");
    }
}

#[test]
fn a_lower_retention_and_a_faster_schedule_name_the_snapshots_that_they_delete() {
    let mut fleet = site(&DISKS);
    fleet.set_plan(snapshot_plan("p", "cluster", "*/2 * * * *", 3));
    run_to(&mut fleet, 6);
    assert_eq!(losses(&mut fleet, snapshot_plan("p", "cluster", "* * * * *", 3)), [[0, 1, 0]]);
    assert!(losses(&mut fleet, snapshot_plan("p", "cluster", "* * * * *", 6)).is_empty());
    let lower = snapshot_plan("p", "cluster", "*/2 * * * *", 1);
    assert_eq!(losses(&mut fleet, lower.clone()), [[0, 2, 0]]);
    for disk in DISKS {
        fleet.code(delete_request(disk, false, false)).unwrap();
    }
    assert_eq!(losses(&mut fleet, lower.clone()), [[0, 2, 0]], "the guest may return from the trash");

    fleet.set_plan(lower);
    for disk in DISKS {
        fleet.code(restore_request(disk, None)).unwrap();
    }
    run_to(&mut fleet, 8);
    assert_eq!(fleet.state.snapshots().len(), 2);
    fleet.code(plan_request(empty_plan("p", "cluster"))).unwrap();
    assert_eq!(
        listed(&mut fleet, "vm-1").problems,
        ["The snapshots of its former plan stay until you delete them"]
    );
}

/// Lists five daily backups of both disks by the plan `p`.
fn add_backups(fleet: &mut Fleet, omitted: u64) {
    let cluster = fleet.state.header().cluster.as_ref().unwrap().id;
    for disk in DISKS {
        let volume_id = fleet.show(disk).id;
        let backup = |day: u64| CatalogEntry {
            id: format!("{disk}-{day}"),
            volume: disk.into(),
            volume_id,
            cluster_id: format!("{:032x}", cluster.0),
            lineage: disk.into(),
            policy: "p.r".into(),
            taken_ms: day * DAY,
            sequence: day,
            instant: Some(day.to_string()),
            ..Default::default()
        };
        let backups = (1..=5).map(backup).collect();
        let catalog = Catalog { repository: "r".into(), volume: disk.into(), backups, omitted };
        fleet.admin(row_request(&volume_record_name("r", disk), &catalog)).unwrap();
    }
}

#[test]
fn backups_count_by_the_name_of_their_plan_even_after_it_was_deleted() {
    let mut fleet = site(&DISKS);
    fleet.set_plan(backup_plan("p", "cluster", "daily", 9));
    add_backups(&mut fleet, 0);
    assert_eq!(listed(&mut fleet, "vm-1").last_backup_ms, Some(5 * DAY));
    assert!(losses(&mut fleet, backup_plan("q", "cluster", "daily", 1)).is_empty());
    assert_eq!(losses(&mut fleet, backup_plan("p", "guest:other", "daily", 2)), [[0, 0, 3]]);

    add_backups(&mut fleet, 4);
    assert!(losses(&mut fleet, backup_plan("p", "cluster", "daily", 10)).is_empty());
    assert_eq!(losses(&mut fleet, backup_plan("p", "cluster", "daily", 5)), [[0, 0, 4]]);
    fleet.call(rpc::DeletePlan, named("p")).unwrap();
    assert_eq!(losses(&mut fleet, backup_plan("p", "cluster", "daily", 2)), [[0, 0, 7]]);
}
