//! The runs of a plan that are started by hand.

use super::decisions::{fleet, named};
use crate::features::protection::backups::backup_state;
use crate::testing::fleet::Fleet;
use crate::testing::plans::backup_plan;
use crate::testing::requests::row_request;
use crate::{AdminRefusal, Request};
use errors::ErrorCode;
use protection_rules::backups::volume_record_name;
use proto::Span;
use schema::rows::task_work::Work;
use schema::rows::{BackupWork, Catalog, CatalogEntry, PolicyStatus, VolumeStatus};
use schema::{rpc, v1};

fn pending_backups(fleet: &Fleet) -> Vec<BackupWork> {
    let mut works = Vec::new();
    for task in backup_state(&fleet.state).pending_tasks() {
        if let Work::Backup(work) = &task.work {
            works.push(work.clone());
        }
    }
    works
}

#[test]
fn an_extra_run_never_stands_in_for_a_scheduled_one() {
    for is_upgraded in [false, true] {
        let mut fleet = fleet();
        if is_upgraded {
            fleet.raise_level();
        }
        fleet.set_plan(backup_plan("p", "cluster", "* * * * *", 1));
        let accepted = fleet.call(rpc::RunPlan, named("p")).unwrap();
        assert_eq!(accepted.message.contains("never expire"), !is_upgraded);
        fleet.run(Span::secs(70));
        let [extra, scheduled] = &pending_backups(&fleet)[..] else { panic!("expected two backups") };
        assert_eq!((extra.policy.as_deref(), extra.extra_run_of.is_some()), (None, is_upgraded));
        assert_eq!((scheduled.policy.as_deref(), scheduled.extra_run_of.is_some()), (Some("p.r"), false));
    }
}

#[test]
fn a_run_that_exceeds_one_command_keeps_its_kind() {
    for is_extra in [None, Some(true)] {
        let mut fleet = fleet();
        fleet.raise_level();
        fleet.set_plan(backup_plan("p", "cluster", "yearly", 1));
        let volumes = (0..1300).map(|number| format!("v{number}")).collect();
        fleet.admin(row_request("p.r", &PolicyStatus { volumes, unsubmitted: 1300, is_extra })).unwrap();
        assert_eq!(fleet.code(Request::new(rpc::RunPlan, named("p"))), Err(ErrorCode::JOB_RUNNING));
        fleet.run(Span::secs(10));
        let works = pending_backups(&fleet);
        assert_eq!(works.len(), 1300);
        assert!(works.iter().all(|work| work.extra_run_of.is_some() == is_extra.is_some()));
    }
}

#[test]
fn the_first_level_stores_neither_an_extra_run_nor_a_local_time() {
    let mut fleet = fleet();
    let extra = CatalogEntry { policy: "p.r".into(), is_extra: Some(true), ..Default::default() };
    let local = CatalogEntry { local_ms: Some(1), ..Default::default() };
    let late = CatalogEntry { slot_ms: Some(1), ..Default::default() };
    for request in [
        row_request("r/v", &Catalog { backups: vec![late], ..Default::default() }),
        row_request("r/v", &Catalog { backups: vec![extra.clone()], ..Default::default() }),
        row_request("r/v", &VolumeStatus { last: Some(local), ..Default::default() }),
        row_request("p.r", &PolicyStatus { is_extra: Some(true), ..Default::default() }),
    ] {
        assert!(matches!(fleet.admin(request), Err(AdminRefusal::LevelTooLow { .. })));
    }
    let backups = vec![extra.at_level(fleet.state.level())];
    fleet.admin(row_request("r/v", &Catalog { backups, ..Default::default() })).unwrap();
}

#[test]
fn the_expiry_of_an_extra_run_follows_its_plan() {
    let mut fleet = fleet();
    fleet.raise_level();
    fleet.set_plan(backup_plan("p", "cluster", "yearly", 3));
    let cluster = fleet.state.header().cluster.as_ref().unwrap().id;
    let volume_id = fleet.show("v").id;
    let entry = |sequence: u64| CatalogEntry {
        id: sequence.to_string(),
        volume: "v".into(),
        volume_id,
        cluster_id: format!("{:032x}", cluster.0),
        sequence,
        ..Default::default()
    };
    let backups = vec![
        CatalogEntry { policy: "p.r".into(), ..entry(1) },
        CatalogEntry { policy: "p.r".into(), is_extra: Some(true), ..entry(2) },
        entry(3),
        CatalogEntry { policy: "p.r".into(), ..entry(4) },
    ];
    let catalog = Catalog { repository: "r".into(), volume: "v".into(), backups, omitted: 0 };
    fleet.admin(row_request(&volume_record_name("r", "v"), &catalog)).unwrap();
    let shown = |fleet: &mut Fleet| {
        let listed = fleet.call(rpc::ListBackups, v1::ListBackupsRequest::default()).unwrap();
        Vec::from_iter(listed.backups.iter().map(|backup| backup.expires_after_backups))
    };
    assert_eq!(shown(&mut fleet), [None, Some(2), None, None]);
    assert!(fleet.preview_plan(&backup_plan("p", "cluster", "yearly", 2)).losses.is_empty());
    assert_eq!(fleet.preview_plan(&backup_plan("p", "cluster", "yearly", 1)).losses[0].backups, 2);

    fleet.call(rpc::DeletePlan, named("p")).unwrap();
    assert_eq!(shown(&mut fleet), [None; 4]);
}
