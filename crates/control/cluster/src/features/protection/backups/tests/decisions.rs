//! The leader's decisions about backups and lifecycle rules.

use crate::features::protection::backups::backup_state;
use crate::testing::fleet::{Fleet, user};
use crate::testing::plans::{backup_plan, plan_request, snapshot_plan};
use crate::testing::requests::{backup_request, balance_request, cancel_request, row_request};
use crate::testing::{message_of, task_op};
use crate::{AdminRefusal, Caller, MetaState, Request, Token};
use errors::ErrorCode;
use protection_rules::backups::volume_record_name;
use proto::{JobId, Span};
use schedule::calendar::DAY;
use schema::roles::Role;
use schema::rows::task_work::Work;
use schema::rows::{CatalogEntry, DaemonStatus, PolicyStatus, RepositoryConfig, ScanWork, VolumeStatus};
use schema::{rpc, v1};

/// Returns a cluster with the volume `v`, the repository `r` and a daemon that claims nothing.
pub(super) fn fleet() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.ready("v", 1);
    for request in [
        row_request("r", &RepositoryConfig::default()),
        row_request(&fleet.state.node_name(proto::NodeId(1)), &DaemonStatus::default()),
    ] {
        fleet.admin(request).expect("the row is valid");
    }
    fleet
}

/// Makes a call with the request ID `id`, and returns the jobs that it has started.
fn change(fleet: &mut Fleet, id: u128, request: Request) -> Result<Vec<u64>, ErrorCode> {
    // The nodes use the small request IDs.
    let token = fleet.begin(id << 64, request);
    jobs_of(fleet, token)
}

fn jobs_of(fleet: &mut Fleet, token: Token) -> Result<Vec<u64>, ErrorCode> {
    let response = fleet.response(token, 0).map_err(|refusal| refusal.code())?;
    // All changes of backups respond with the same type.
    Ok(message_of(rpc::StartBackup, Ok(response)).jobs)
}

fn policy(schedule: &str) -> Request {
    plan_request(backup_plan("p", "cluster", schedule, 9))
}

pub(super) fn named(name: &str) -> v1::NameRequest {
    v1::NameRequest { name: name.into(), ..Default::default() }
}

pub(super) fn pending(fleet: &Fleet) -> Vec<String> {
    backup_state(&fleet.state).pending_tasks().map(|task| task.work.target()).collect()
}

#[test]
fn restoring_a_backup_of_unknown_readers_needs_a_fresh_login() {
    let mut fleet = fleet();
    let restore =
        v1::StartRestoreRequest { backup: "prod/db".into(), name: "copy".into(), ..Default::default() };
    for (is_stale, expected) in [(true, Err(ErrorCode::FRESH_LOGIN_REQUIRED)), (false, Ok(()))] {
        fleet.caller = Some(Caller { is_stale, ..user(Role::Admin, None) });
        assert_eq!(fleet.code(Request::new(rpc::StartRestore, restore.clone())), expected);
    }
}

#[test]
fn all_jobs_have_distinct_ids() {
    let mut fleet = fleet();
    assert_eq!(change(&mut fleet, 1, backup_request("v")), Ok(vec![1]));
    assert_eq!(change(&mut fleet, 2, backup_request("v")), Ok(vec![2]));
    let late = task_op(&fleet.state, Work::Scan(ScanWork { repository: "r".into() }));
    assert_eq!(message_of(rpc::Balance, fleet.admin(balance_request())).id, 3);
    assert_eq!(fleet.submit(late).unwrap_err().code(), ErrorCode::RECORD_CHANGED);
    assert_eq!(change(&mut fleet, 3, backup_request("v")), Ok(vec![4]));

    fleet.change_leader();
    assert_eq!(change(&mut fleet, 1, backup_request("v")), Ok(vec![1]), "a retry starts no second job");
    fleet.admin(cancel_request(JobId(1))).unwrap();
    assert_eq!((fleet.job_states().len(), pending(&fleet).len()), (4, 2));
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
}

#[test]
fn a_policy_waits_for_a_trusted_clock_and_its_runs_do_not_pile_up() {
    let mut fleet = fleet();
    assert_eq!(change(&mut fleet, 1, policy("never")), Err(ErrorCode::INVALID_PLAN));
    // The fleet starts near the date 0, and the nodes' clocks cannot show an earlier one.
    fleet.clock_ahead_ms = 600_000;
    fleet.behind_ms = 600_000;
    fleet.run(Span::secs(5));
    change(&mut fleet, 2, policy("* * * * *")).unwrap();
    assert_eq!(
        change(&mut fleet, 3, Request::new(rpc::RemoveRepository, named("r"))),
        Err(ErrorCode::REPOSITORY_IN_USE)
    );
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
    let run = PolicyStatus { volumes, unsubmitted: 1700, is_extra: None };
    fleet.admin(row_request("p.r", &run)).unwrap();
    fleet.until("the first tasks", 10, |fleet| !pending(fleet).is_empty());
    fleet.change_leader();
    fleet.run(Span::secs(10));
    assert_eq!(pending(&fleet).len(), 1701);
}

#[test]
fn a_drill_that_is_dated_in_the_future_suppresses_no_later_one() {
    let mut fleet = fleet();
    let mut spec = backup_plan("p", "guest:v", "yearly", 9);
    spec.backups[0].test_schedule = Some("* * * * *".into());
    fleet.set_plan(spec);
    let last = Some(CatalogEntry::default());
    let status = VolumeStatus { repository: "r".into(), volume: "v".into(), last, ..Default::default() };
    fleet.admin(row_request(&volume_record_name("r", "v"), &status)).unwrap();
    let run = PolicyStatus { volumes: vec!["v".into()], ..Default::default() };
    fleet.admin(row_request("p.r", &run)).unwrap();
    let drill = |fleet: &Fleet| {
        fleet.state.pending_jobs().find(|job| job.kind() == v1::JobKind::RestoreTest).map(|job| job.id)
    };
    fleet.until("the first restore test", 130, |fleet| drill(fleet).is_some());

    let first = drill(&fleet).unwrap();
    fleet.state.jobs.get_mut(&first).unwrap().created_ms += 365 * DAY;
    fleet.admin(cancel_request(first)).unwrap();
    fleet.until("the next restore test", 130, |fleet| drill(fleet).is_some_and(|job| job != first));
}

/// Returns the volumes of each pending backup.
fn pending_groups(fleet: &Fleet) -> Vec<String> {
    let backups = backup_state(&fleet.state);
    let groups = backups.pending_tasks().map(|task| task.work.volumes().join(" "));
    groups.filter(|group| !group.is_empty()).collect()
}

#[test]
fn the_disks_of_a_guest_share_one_job_however_the_backup_is_started() {
    let disks = ["vm-1-disk-0", "vm-1-disk-1", "vm-2-disk-0"];
    let volumes = disks.into_iter().chain(["v"]).map(String::from).collect();
    for calls in [
        vec![policy("* * * * *")],
        vec![policy("yearly"), Request::new(rpc::RunPlan, named("p"))],
        vec![Request::new(rpc::StartBackup, v1::StartBackupRequest { volumes, ..Default::default() })],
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
    let run = PolicyStatus { volumes, unsubmitted: 700, is_extra: None };
    fleet.admin(row_request("p.r", &run)).unwrap();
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
        Request::new(
            rpc::SetLifecycleRule,
            v1::SetLifecycleRuleRequest { rule: Some(rule), ..Default::default() },
        ),
    )
    .unwrap();
    fleet.clock_ahead_ms += 100 * DAY;
    fleet.run(Span::secs(3500));
    let plan = fleet.read(rpc::PlanLifecycle);
    assert!(plan.steps[0].age_ms < 3_600_000, "the jump is no part of the age");
    assert!(plan.steps[0].obstacle().contains("jumped") && pending(&fleet).is_empty(), "{plan:?}");
    fleet.until("the run", 4000, |fleet| pending(fleet) == ["rules"]);
}

#[test]
fn a_share_cannot_bring_mount_options() {
    let mut fleet = fleet();
    let mut add = |url: &str, user: &str| {
        let credentials = Some(v1::S3Credentials { access_key_id: user.into(), ..Default::default() });
        let access = Some(v1::RepositoryAccess {
            url: url.into(),
            key: "k".into(),
            credentials,
            ..Default::default()
        });
        let request = v1::AddRepositoryRequest { name: "nas".into(), access, ..Default::default() };
        fleet.call(rpc::AddRepository, request).map(drop).map_err(|refusal| refusal.code())
    };
    assert_eq!(add("smb://nas/b,suid", "ann"), Err(ErrorCode::USAGE));
    assert_eq!(add("smb://nas/b", "ann,suid"), Err(ErrorCode::USAGE));
    assert_eq!(add("smb://nas/b", "ann"), Ok(()));
}

#[test]
fn the_audit_log_gets_the_sentence_of_a_daemons_report_and_not_its_rows() {
    let mut fleet = Fleet::new(3);
    let mut caller = user(Role::Admin, None);
    caller.entry.action = "CommitBackupRows".into();
    fleet.caller = Some(caller);
    let event = Some(schema::rows::NewEvent::info(v1::EventKind::BackupCreated, "Backed up v"));
    let commit = v1::BackupCommit { event, ..Default::default() };
    fleet.code(crate::testing::requests::commit_request(commit)).unwrap();
    assert_eq!(fleet.state.audit_records().values().next_back().unwrap().detail, "Backed up v");
}

#[test]
fn the_audit_log_gets_no_secrets() {
    let credentials =
        Some(v1::S3Credentials { access_key_id: "hunter2".into(), secret_access_key: "hunter2".into() });
    let access = Some(v1::RepositoryAccess {
        url: "s3://a:hunter2@b".into(),
        key: "hunter2".into(),
        credentials: credentials.clone(),
        ..Default::default()
    });
    for request in [
        Request::new(rpc::AddRepository, v1::AddRepositoryRequest { access, ..Default::default() }),
        Request::new(rpc::SetRepository, v1::SetRepositoryRequest { credentials, ..Default::default() }),
        Request::new(
            rpc::SetCache,
            v1::SetCacheRequest { redis_password: Some("hunter2".into()), ..Default::default() },
        ),
    ] {
        let text = format!("{} {} {request:?}", request.audit_object(), request.audit_detail());
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[test]
fn a_schedule_with_a_time_zone_is_stored() {
    let mut fleet = fleet();
    let schedule = "daily Europe/Berlin";
    change(&mut fleet, 2, policy(schedule)).unwrap();
    fleet.set_plan(snapshot_plan("q", "guest:v", schedule, 1));
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
}

/// Makes both calls before any command is committed.
fn race(fleet: &mut Fleet, first: Request, second: Request) -> [Token; 2] {
    fleet.commits_stalled = true;
    let tokens = [fleet.begin(901, first), fleet.begin(902, second)];
    fleet.commits_stalled = false;
    fleet.commit_stalled();
    tokens
}

#[test]
fn a_change_is_planned_on_the_result_of_the_previous_one() {
    let remove = || Request::new(rpc::RemoveRepository, named("r"));
    for (first, second, refusal) in [
        (policy("yearly"), remove(), ErrorCode::REPOSITORY_IN_USE),
        (remove(), policy("yearly"), ErrorCode::UNKNOWN_REPOSITORY),
    ] {
        let mut fleet = fleet();
        let [first, second] = race(&mut fleet, first, second);
        jobs_of(&mut fleet, first).unwrap();
        assert_eq!(jobs_of(&mut fleet, second), Err(refusal));
    }
}

#[test]
fn a_change_is_planned_again_after_a_conflict() {
    let mut fleet = fleet();
    // The balance job takes the ID that the first transaction has chosen.
    let [_, backup] = race(&mut fleet, balance_request(), backup_request("v"));
    assert_eq!(jobs_of(&mut fleet, backup), Ok(vec![2]));
    assert_eq!(pending(&fleet), ["volume v"]);
}

#[test]
fn a_retry_during_the_first_attempt_starts_no_second_job() {
    let mut fleet = fleet();
    fleet.commits_stalled = true;
    let attempts = [901, 901].map(|id| fleet.begin(id, backup_request("v")));
    fleet.commit_stalled();
    for attempt in attempts {
        assert_eq!(jobs_of(&mut fleet, attempt), Ok(vec![1]));
    }
}

#[test]
fn a_retry_returns_the_jobs_of_its_plan_although_no_new_plan_would_succeed() {
    let mut fleet = fleet();
    fleet.ready("w", 1);
    let message = v1::StartBackupRequest { volumes: vec!["v".into(), "w".into()], ..Default::default() };
    let request = Request::new(rpc::StartBackup, message);
    assert_eq!(change(&mut fleet, 1, request.clone()), Ok(vec![1, 2]));

    let stopped = DaemonStatus { stopped: true, ..Default::default() };
    fleet.admin(row_request("node-1", &stopped)).unwrap();
    fleet.state = MetaState::load(fleet.state.rows()).unwrap();
    fleet.restart_metads();
    assert_eq!(change(&mut fleet, 2, request.clone()), Err(ErrorCode::NO_BACKUP_DAEMON));
    assert_eq!(change(&mut fleet, 1, request), Ok(vec![1, 2]));
    assert_eq!(pending(&fleet), ["volume v", "volume w"]);
}

#[test]
fn a_change_that_always_conflicts_is_given_up_and_can_be_retried() {
    let mut fleet = fleet();
    fleet.commits_stalled = true;
    let backup = fleet.begin(901, backup_request("v"));
    for id in 1000..1100 {
        // A daemon rewrites the repository's row just before each transaction is applied.
        fleet.begin(id, row_request("r", &RepositoryConfig::default()));
        fleet.uncommitted.reverse();
        fleet.commit_stalled();
    }
    assert_eq!(fleet.response(backup, 0), Err(AdminRefusal::OutcomeUnknown));
    fleet.commits_stalled = false;
    let retry = fleet.begin(901, backup_request("v"));
    assert_eq!(jobs_of(&mut fleet, retry), Ok(vec![1]));
}

#[test]
fn a_change_that_awaits_its_turn_is_sent_to_the_next_leader() {
    let mut fleet = fleet();
    fleet.commits_stalled = true;
    let [_, waiting] = [901, 902].map(|id| fleet.begin(id, backup_request("v")));
    fleet.change_leader();
    assert_eq!(fleet.admin_responses.get(&waiting), Some(&None));

    // The transaction that was lost with the leadership must not block later ones.
    fleet.no_quorum = true;
    fleet.commit_stalled();
    fleet.no_quorum = false;
    fleet.commits_stalled = false;
    let retry = fleet.begin(902, backup_request("v"));
    assert_eq!(jobs_of(&mut fleet, retry), Ok(vec![1]));
}

#[test]
fn the_manual_backups_of_a_project_cannot_fill_a_repository() {
    let mut fleet = fleet();
    fleet.define(schema::rows::Owner::Project, "ci", "quota=8MiB").unwrap();
    fleet.ready("ci/v", 8);
    let entry =
        |policy: &str| CatalogEntry { policy: policy.into(), uploaded_bytes: 8 << 20, ..Default::default() };
    let backups = vec![entry(""), entry("p.r")];
    let catalog =
        schema::rows::Catalog { repository: "r".into(), volume: "ci/erased".into(), backups, omitted: 0 };
    fleet.code(row_request(&volume_record_name("r", "ci/erased"), &catalog)).unwrap();
    fleet.caller = Some(user(Role::Operator, Some("ci")));
    fleet.code(backup_request("ci/v")).unwrap();
    assert_eq!(fleet.code(backup_request("ci/v")), Err(ErrorCode::PROJECT_QUOTA));
    fleet.caller = None;
    fleet.code(backup_request("ci/v")).unwrap();
}
