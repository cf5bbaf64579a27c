//! The leader's decisions about backups and lifecycle rules.

use crate::core::commands::command::{Command, Op};
use crate::features::backups::records::Commit;
use crate::features::backups::{Call, Inputs, Request};
use crate::features::projects::{CatalogRequest, Config};
use crate::testing::fleet::*;
use crate::{AdminRequest, AdminResponse, MetaState, Proposal};
use errors::ErrorCode;
use proto::{JobId, RequestId, Span};
use schedule::calendar::DAY;
use schema::backups::{DaemonStatus, Policy, Record, RepositoryConfig, Task, TaskId, Work};
use schema::v1;

fn commit<T: Record>(name: &str, value: &T) -> Commit {
    Commit { writes: [(T::key(name), Some(value.encode()))].into(), ..Commit::default() }
}

/// Returns a cluster with the volume `v`, the repository `r` and a daemon that claims nothing.
fn fleet() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.ready("v", 1);
    for commit in [
        commit("r", &RepositoryConfig::default()),
        commit(&fleet.state.node_name(proto::NodeId(1)), &DaemonStatus::default()),
    ] {
        fleet.admin(AdminRequest::Records(commit)).expect("the record is valid");
    }
    fleet
}

fn call<T: prost::Message + Default>(fleet: &mut Fleet, id: u128, call: Call) -> Result<T, ErrorCode> {
    let request =
        AdminRequest::Backups(Box::new(Request { call, id: RequestId(id), inputs: Inputs::default() }));
    loop {
        if let AdminResponse::Encoded(bytes) =
            fleet.admin(request.clone()).map_err(|refusal| refusal.code())?
        {
            return Ok(T::decode(&*bytes).expect("the response is a T"));
        }
    }
}

fn change(fleet: &mut Fleet, id: u128, request: Call) -> Result<Vec<u64>, ErrorCode> {
    call(fleet, id, request).map(|accepted: v1::Accepted| accepted.jobs)
}

fn back_up() -> Call {
    Call::StartBackup(v1::StartBackupRequest { volumes: vec!["v".into()], ..Default::default() })
}

fn policy(schedule: &str) -> Call {
    let spec = v1::BackupPolicySpec {
        name: "p".into(),
        volumes: vec!["*".into()],
        schedule: schedule.into(),
        ..Default::default()
    };
    Call::SetBackupPolicy(v1::SetBackupPolicyRequest { spec: Some(spec), ..Default::default() })
}

fn named(name: &str) -> v1::NameRequest {
    v1::NameRequest { name: name.into(), ..Default::default() }
}

fn pending(fleet: &Fleet) -> Vec<String> {
    fleet.state.backups().pending_tasks().map(|task| task.work.target()).collect()
}

#[test]
fn all_jobs_have_distinct_ids() {
    let mut fleet = fleet();
    assert_eq!(change(&mut fleet, 1, back_up()), Ok(vec![1]));
    assert_eq!(change(&mut fleet, 2, back_up()), Ok(vec![2]));
    assert_eq!(fleet.admin(AdminRequest::Balance), Ok(AdminResponse::JobStarted { job: JobId(3) }));
    let late = Task::new(TaskId(3), Work::Scan { repository: "r".into() }, 0);
    assert_eq!(
        fleet.code(AdminRequest::Records(commit(&late.id.record_name(), &late))),
        Err(ErrorCode::RECORD_CHANGED)
    );
    assert_eq!(change(&mut fleet, 3, back_up()), Ok(vec![4]));

    fleet.change_leader();
    assert_eq!(change(&mut fleet, 1, back_up()), Ok(vec![1]), "a retry starts no second job");
    change(&mut fleet, 4, Call::CancelJob(v1::CancelJobRequest { id: 1, ..Default::default() })).unwrap();
    assert_eq!((fleet.job_states().len(), pending(&fleet).len()), (4, 2));
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
}

#[test]
fn a_policy_waits_for_a_trusted_clock_and_its_runs_do_not_pile_up() {
    let mut fleet = fleet();
    assert_eq!(change(&mut fleet, 1, policy("never")), Err(ErrorCode::USAGE));
    fleet.behind_ms = 600_000;
    fleet.run(Span::secs(5));
    change(&mut fleet, 2, policy("* * * * *")).unwrap();
    assert_eq!(change(&mut fleet, 3, Call::RemoveRepository(named("r"))), Err(ErrorCode::REPOSITORY_IN_USE));
    fleet.run(Span::secs(130));
    assert!(pending(&fleet).is_empty());
    fleet.behind_ms = 0;
    fleet.run(Span::secs(200));
    assert_eq!(pending(&fleet), ["metadata", "volume v"]);
}

#[test]
fn a_run_that_exceeds_one_command_is_continued_by_the_next_leader() {
    let mut fleet = fleet();
    change(&mut fleet, 1, policy("yearly")).unwrap();
    let volumes = (0..1700).map(|number| format!("v{number}")).collect();
    let run = schema::backups::PolicyStatus { volumes, unsubmitted: 1700, ..Default::default() };
    fleet.admin(AdminRequest::Records(commit("p", &run))).unwrap();
    fleet.until("the first tasks", 10, |fleet| !pending(fleet).is_empty());
    fleet.change_leader();
    fleet.run(Span::secs(10));
    assert_eq!(pending(&fleet).len(), 1701);
}

/// Returns the volumes of each pending backup.
fn pending_groups(fleet: &Fleet) -> Vec<String> {
    let groups = fleet.state.backups().pending_tasks().map(|task| task.work.volumes().join(" "));
    groups.filter(|group| !group.is_empty()).collect()
}

#[test]
fn the_disks_of_a_guest_share_one_job_however_the_backup_is_started() {
    let disks = ["vm-1-disk-0", "vm-1-disk-1", "vm-2-disk-0"];
    let volumes = disks.into_iter().chain(["v"]).map(String::from).collect();
    for calls in [
        vec![policy("* * * * *")],
        vec![policy("yearly"), Call::RunBackupPolicy(named("p"))],
        vec![Call::StartBackup(v1::StartBackupRequest { volumes, ..Default::default() })],
    ] {
        let mut fleet = fleet();
        for disk in disks {
            fleet.ready(disk, 1);
        }
        for (id, request) in (1..).zip(calls) {
            change(&mut fleet, id, request).unwrap();
        }
        fleet.run(Span::secs(130));
        assert_eq!(pending_groups(&fleet), ["v", "vm-1-disk-0 vm-1-disk-1", "vm-2-disk-0"]);
    }
}

#[test]
fn a_run_that_exceeds_one_command_divides_no_guest() {
    let mut fleet = fleet();
    change(&mut fleet, 1, policy("yearly")).unwrap();
    let mut volumes = Vec::from_iter((0..700).map(|number| format!("v{number}")));
    for (position, disk) in [(599, "vm-1-disk-0"), (699, "vm-1-disk-1")] {
        fleet.ready(disk, 1);
        volumes[position] = disk.into();
    }
    let run = schema::backups::PolicyStatus { volumes, unsubmitted: 700, ..Default::default() };
    fleet.admin(AdminRequest::Records(commit("p", &run))).unwrap();
    fleet.run(Span::secs(10));
    let groups = pending_groups(&fleet);
    assert_eq!(groups.len(), 699);
    assert_eq!(groups[599], "vm-1-disk-0 vm-1-disk-1");
}

#[test]
fn rules_wait_for_an_hour_after_the_clock_has_jumped() {
    let mut fleet = fleet();
    fleet.set("trash", "1d");
    let rule = v1::LifecycleRule {
        name: "old".into(),
        enabled: true,
        min_age_ms: Some(60_000),
        action: v1::LifecycleAction::Delete.into(),
        ..Default::default()
    };
    change(
        &mut fleet,
        1,
        Call::SetLifecycleRule(v1::SetLifecycleRuleRequest { rule: Some(rule), ..Default::default() }),
    )
    .unwrap();
    fleet.clock_ahead_ms += 100 * DAY;
    fleet.run(Span::secs(3500));
    let plan: v1::LifecyclePlan = call(&mut fleet, 0, Call::PlanLifecycle(Default::default())).unwrap();
    assert!(plan.steps[0].age_ms < 3_600_000, "the jump is no part of the age");
    assert!(plan.steps[0].obstacle().contains("jumped") && pending(&fleet).is_empty(), "{plan:?}");
    fleet.until("the run", 4000, |fleet| pending(fleet) == ["rules"]);
}

#[test]
fn an_unreadable_record_pauses_everything_until_it_is_discarded() {
    let mut fleet = fleet();
    let key = Policy::key("broken");
    change(&mut fleet, 1, policy("* * * * *")).unwrap();
    // The leader would refuse to propose this value.
    let op = Op::Records(Commit { writes: [(key.clone(), Some("[]".into()))].into(), ..Commit::default() });
    let command = Command {
        at_ms: fleet.wall_ms(),
        uptime_ms: fleet.state.uptime_ms(),
        request: None,
        caller: None,
        op,
    };
    fleet.commit(Proposal(0), &command);
    fleet.run(Span::secs(70));
    assert_eq!(change(&mut fleet, 2, back_up()), Err(ErrorCode::INVALID_RECORD));
    assert!(pending(&fleet).is_empty());
    assert_eq!(
        change(&mut fleet, 3, Call::DiscardRecord(named(&Policy::key("p")))),
        Err(ErrorCode::NOT_FOUND)
    );
    change(&mut fleet, 4, Call::DiscardRecord(named(&key))).unwrap();
    fleet.until("the run", 10, |fleet| pending(fleet).len() == 2);
}

#[test]
fn the_audit_log_gets_no_secrets() {
    let credentials =
        Some(v1::S3Credentials { access_key_id: "secret".into(), secret_access_key: "secret".into() });
    let access = Some(v1::RepositoryAccess {
        url: "s3://a:secret@b".into(),
        key: "secret".into(),
        credentials: credentials.clone(),
        ..Default::default()
    });
    for call in [
        Call::AddRepository(v1::AddRepositoryRequest { access, ..Default::default() }),
        Call::SetRepository(v1::SetRepositoryRequest { credentials, ..Default::default() }),
        Call::SetCache(v1::SetCacheRequest { redis_password: Some("secret".into()), ..Default::default() }),
    ] {
        let request =
            AdminRequest::Backups(Box::new(Request { call, id: RequestId(0), inputs: Inputs::default() }));
        let text = format!("{} {} {request:?}", request.audit_object(), request.audit_detail());
        assert!(!text.contains("secret"), "{text}");
    }
}

#[test]
fn a_schedule_with_a_time_zone_is_stored() {
    let mut fleet = fleet();
    let schedule = "daily Europe/Berlin";
    let retention = schedule::Retention { last: 1, ..Default::default() };
    let snapshots = AdminRequest::PolicyCreate {
        name: "p".into(),
        schedules: vec![schedule.into()],
        jitter_ms: 0,
        retention,
    };
    change(&mut fleet, 2, policy(schedule)).unwrap();
    fleet.admin(snapshots).unwrap();
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
}

#[test]
fn a_policy_for_a_namespace_is_refused_while_a_claim_has_no_labels() {
    let mut fleet = fleet();
    fleet.ready("pvc-1", 1);
    let spec = v1::BackupPolicySpec {
        name: "p".into(),
        selector: Some("kubernetes.namespace=shop".into()),
        schedule: "0 2 * * *".into(),
        ..Default::default()
    };
    let create = Call::SetBackupPolicy(v1::SetBackupPolicyRequest { spec: Some(spec), ..Default::default() });
    assert_eq!(change(&mut fleet, 1, create.clone()), Err(ErrorCode::USAGE));
    let config =
        Config { labels: [("kubernetes.namespace".into(), "blog".into())].into(), ..Config::default() };
    let label = CatalogRequest::Configure { name: "pvc-1".into(), change: Default::default(), config };
    fleet.code(AdminRequest::Catalog(label)).unwrap();
    change(&mut fleet, 2, create).unwrap();

    // A later volume may lack the labels too.
    let code = "BACKUP_UNCOVERED".to_owned();
    assert!(!fleet.health_codes().contains(&code));
    fleet.ready("pvc-2", 1);
    assert!(fleet.health_codes().contains(&code));
    let policy: Policy = fleet.state.backups().value("p").unwrap();
    let later = v1::VolumeSummary { name: "pvc-2".into(), ..Default::default() };
    assert!(policy.selected_volumes(&[later]).is_empty());
}
