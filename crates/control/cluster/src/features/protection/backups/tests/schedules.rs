//! The work that the scheduler starts.

use super::decisions::{fleet, named, pending};
use crate::MetaState;
use crate::features::protection::backups::{affects_shared_schedules, backup_state, shared_schedules};
use crate::stored::{BackupChange, StartLifecycle};
use crate::testing::fleet::Fleet;
use crate::testing::plans::{backup_plan, snapshot_plan};
use crate::testing::requests::{cancel_request, commit_request, row_request};
use protection_rules::backups::state::SharedRow;
use protection_rules::backups::volume_record_name;
use proto::Span;
use schedule::calendar::{DAY, HOUR, MINUTE};
use schema::rows::{
    BackupPolicy, CatalogEntry, DaemonStatus, Owner, RepositoryConfig, RepositoryStatus, VolumeStatus,
};
use schema::v1::JobKind;
use schema::{rpc, v1};

fn spec(name: &str, schedule: &str, drills: Option<&str>) -> v1::PlanSpec {
    let mut spec = backup_plan(name, "cluster", schedule, 30);
    spec.backups[0].test_schedule = drills.map(String::from);
    spec
}

/// Sets all clocks forward, and runs until the scheduler must have noticed.
fn skip(fleet: &mut Fleet, ms: u64) {
    fleet.clock_ahead_ms += ms;
    fleet.run(Span::secs(70));
}

/// Returns the number of jobs of one kind, including those that have ended.
fn jobs(fleet: &Fleet, kind: JobKind) -> usize {
    fleet.state.jobs().values().filter(|job| job.kind() == kind).count()
}

/// Ends all jobs, so that none stands in for the work of a further run.
fn cancel_all(fleet: &mut Fleet) {
    for job in Vec::from_iter(fleet.state.pending_jobs().map(|job| job.id)) {
        fleet.admin(cancel_request(job)).unwrap();
    }
}

/// Returns the commands that have tried to claim a slot.
fn claims(fleet: &Fleet) -> Vec<BackupChange> {
    let changes = fleet.log.iter().filter_map(|op| op.get::<BackupChange>());
    changes.filter(|change| change.slot.is_some()).cloned().collect()
}

fn twenty_policies() -> Fleet {
    let mut fleet = fleet();
    for number in 0..20 {
        fleet.create(&format!("v{number}"), 1);
        fleet.set_plan(backup_plan(&format!("p{number}"), &format!("guest:v{number}"), "2 * * * *", 9));
    }
    fleet
}

#[test]
fn policies_of_one_minute_all_start_once_across_a_change_of_leader() {
    let mut fleet = twenty_policies();
    fleet.until("the first runs", 130, |fleet| pending(fleet).len() > 5);
    assert!(pending(&fleet).len() < 20);
    fleet.change_leader();
    fleet.until("20 backups, and one of the metadata", 10, |fleet| pending(fleet).len() == 21);

    cancel_all(&mut fleet);
    fleet.change_leader();
    fleet.run(Span::secs(70));
    assert_eq!(jobs(&fleet, JobKind::Backup), 21);
    assert_eq!(claims(&fleet).len(), 20, "no transaction was proposed in vain");
}

#[test]
fn runs_that_conflict_are_retried_at_once() {
    let mut fleet = twenty_policies();
    fleet.until("the first run", 130, |fleet| !pending(fleet).is_empty());
    fleet.commits_stalled = true;
    fleet.run(Span::secs(1));
    fleet.commits_stalled = false;
    fleet.commit_stalled();
    fleet.run(Span::secs(10));
    assert!(claims(&fleet).len() > 20, "the stalled transactions have seen the same last job");
    assert_eq!(pending(&fleet).len(), 21);
}

#[test]
fn a_project_cannot_join_the_group_of_another() {
    let mut fleet = fleet();
    for project in ["ci", "prod"] {
        fleet.define(Owner::Project, project, "").unwrap();
    }
    for name in ["ci/a", "ci/b", "prod/db", "prod/wal"] {
        fleet.ready(name, 1);
        fleet.set_labels(name, "guest=shop");
    }
    fleet.set_plan(backup_plan("p", "project:ci project:prod", "yearly", 30));
    fleet.call(rpc::RunPlan, named("p")).unwrap();
    let state = backup_state(&fleet.state);
    let groups = state.pending_tasks().map(|task| task.work.volumes().join(" "));
    assert_eq!(Vec::from_iter(groups.filter(|names| !names.is_empty())), ["ci/a ci/b", "prod/db prod/wal"]);
}

#[test]
fn a_slot_is_claimed_only_once() {
    let mut fleet = fleet();
    fleet.set_plan(spec("p", "hourly", None));
    skip(&mut fleet, HOUR);
    let repeated = BackupChange { slot: claims(&fleet).remove(0).slot, ..Default::default() };
    assert!(matches!(fleet.submit(repeated), Err(crate::AdminRefusal::Changed { .. })));
}

#[test]
fn runs_that_lacked_a_daemon_are_made_up_for_once() {
    let mut fleet = fleet();
    fleet.set_plan(spec("p", "hourly", None));
    fleet.admin(row_request("node-1", &DaemonStatus { stopped: true, ..Default::default() })).unwrap();
    skip(&mut fleet, DAY);
    let late = fleet.read(rpc::ListPlans).plans.remove(0);
    assert!(late.problems[0].contains("backup daemon") && late.problems[1].contains("was due"), "{late:?}");
    assert_eq!(late.next_backup_ms, Some(HOUR));
    // An edit must not skip the run that is late.
    fleet.set_plan(backup_plan("p", "cluster", "hourly", 31));

    fleet.admin(row_request("node-1", &DaemonStatus::default())).unwrap();
    fleet.run(Span::secs(5));
    assert_eq!(pending(&fleet), ["metadata", "volume v"]);
    assert_eq!(claims(&fleet).len(), 1);
    assert_eq!(fleet.read(rpc::ListPlans).plans[0].next_backup_ms, Some(DAY + HOUR));
}

#[test]
fn a_replaced_policy_next_runs_at_its_next_time() {
    let mut fleet = fleet();
    fleet.set_plan(spec("p", "yearly", None));
    skip(&mut fleet, DAY + 10 * MINUTE);
    fleet.set_plan(spec("p", "hourly", None));
    fleet.run(Span::secs(5));
    assert!(pending(&fleet).is_empty());
    skip(&mut fleet, HOUR);
    assert_eq!(pending(&fleet), ["metadata", "volume v"]);
}

#[test]
fn a_manual_run_claims_no_slot() {
    let mut fleet = fleet();
    fleet.set_plan(spec("p", "hourly", None));
    let before = shared_schedules(&fleet.state);
    fleet.call(rpc::RunPlan, named("p")).unwrap();
    assert_eq!(shared_schedules(&fleet.state), before);
    assert_eq!(pending(&fleet), ["metadata", "volume v"]);
}

#[test]
fn the_schedules_follow_their_plan() {
    let mut fleet = fleet();
    let full = spec("p", "daily Europe/Berlin", Some("weekly"));
    fleet.set_plan(full.clone());
    assert_eq!(fleet.read(rpc::ListPlans).plans[0].spec, Some(full));
    assert_eq!(backup_state(&fleet.state).retention("p.r", "r", 0).unwrap().keep.last, 30);
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);

    fleet.set_plan(spec("p", "daily", None));
    assert_eq!(shared_schedules(&fleet.state).len(), 1);
    fleet.set_plan(spec("p", "daily", Some("weekly")));
    fleet.call(rpc::DeletePlan, named("p")).unwrap();
    assert!(shared_schedules(&fleet.state).is_empty());
}

#[test]
fn a_daemon_cannot_write_a_policy() {
    let refusal = fleet().admin(row_request("p", &BackupPolicy::default())).unwrap_err();
    assert!(format!("{refusal:?}").contains("together with its schedule"), "{refusal:?}");
}

#[test]
fn the_daemons_are_woken_for_their_own_schedules_only() {
    let mut fleet = fleet();
    fleet.set_plan(spec("p", "yearly", None));
    assert!(fleet.last_changes.iter().any(affects_shared_schedules));
    fleet.set_plan(snapshot_plan("q", "guest:v", "yearly", 1));
    assert!(!fleet.last_changes.iter().any(affects_shared_schedules));
}

/// Records a backup of `v`, as a daemon does.
fn note_backup(fleet: &mut Fleet) {
    let last = Some(CatalogEntry::default());
    let status = VolumeStatus { repository: "r".into(), volume: "v".into(), last, ..Default::default() };
    fleet.admin(row_request(&volume_record_name("r", "v"), &status)).unwrap();
}

#[test]
fn drills_wait_for_the_first_backups_of_the_same_minute() {
    let mut fleet = fleet();
    fleet.set_plan(spec("p", "hourly", Some("hourly")));
    // Without a daemon, the backups cannot start, whereas a run without any drill could use up its slot.
    fleet.admin(row_request("node-1", &DaemonStatus { stopped: true, ..Default::default() })).unwrap();
    skip(&mut fleet, HOUR);
    fleet.admin(row_request("node-1", &DaemonStatus::default())).unwrap();
    fleet.run(Span::secs(5));
    assert_eq!(pending(&fleet), ["metadata", "volume v"]);

    note_backup(&mut fleet);
    fleet.until("the restore test", 5, |fleet| jobs(fleet, JobKind::RestoreTest) == 1);
    assert_eq!(claims(&fleet).len(), 2);
}

/// Adds a repository. The job that opens it ends with `outcome`.
fn add_repository(fleet: &mut Fleet, name: &str, as_of_ms: Option<u64>, outcome: v1::JobState) {
    let access = Some(v1::RepositoryAccess { url: "s3://bucket".into(), as_of_ms, ..Default::default() });
    let request = v1::AddRepositoryRequest { name: name.into(), access, ..Default::default() };
    let job = proto::JobId(fleet.call(rpc::AddRepository, request).unwrap().jobs[0]);
    let mut task = fleet.state.jobs()[&job].clone();
    task.set_state(outcome);
    let mut commit = v1::BackupCommit { task: Some(task), ..Default::default() };
    if outcome == v1::JobState::Done {
        let config: RepositoryConfig = fleet.state.backups().value(name).unwrap();
        commit.put.push(RepositoryConfig { connected: true, ..config }.to_row(name));
    } else {
        commit.delete.push(RepositoryConfig::row_id(name));
    }
    fleet.admin(commit_request(commit)).unwrap();
}

#[test]
fn upkeep_begins_after_one_day_and_then_runs_daily() {
    let mut fleet = fleet();
    fleet.raise_level();
    add_repository(&mut fleet, "nas", None, v1::JobState::Done);
    skip(&mut fleet, DAY - 2 * MINUTE);
    assert!(pending(&fleet).is_empty());
    assert!(!backup_state(&fleet.state).owes_prune("nas"));
    fleet.run(Span::secs(130));
    assert_eq!(pending(&fleet), ["metadata", "repository nas", "repository nas"]);

    cancel_all(&mut fleet);
    assert!(backup_state(&fleet.state).owes_prune("nas"));
    let pruned = RepositoryStatus { pruned_ms: fleet.wall_ms(), ..Default::default() };
    fleet.admin(row_request("nas", &pruned)).unwrap();
    assert!(!backup_state(&fleet.state).owes_prune("nas"));

    for _ in 0..2 {
        skip(&mut fleet, DAY / 2);
        cancel_all(&mut fleet);
    }
    assert_eq!((jobs(&fleet, JobKind::Prune), jobs(&fleet, JobKind::Verify)), (2, 2));
}

#[test]
fn repositories_that_are_added_together_have_different_times() {
    let mut fleet = fleet();
    add_repository(&mut fleet, "nas", None, v1::JobState::Done);
    add_repository(&mut fleet, "cloud", None, v1::JobState::Done);
    let schedules = shared_schedules(&fleet.state);
    assert_ne!(schedules[0].row.times, schedules[1].row.times);
}

#[test]
fn a_repository_that_is_gone_or_read_only_keeps_no_schedule() {
    let mut fleet = fleet();
    add_repository(&mut fleet, "removed", None, v1::JobState::Done);
    fleet.call(rpc::RemoveRepository, named("removed")).unwrap();
    add_repository(&mut fleet, "earlier", None, v1::JobState::Failed);
    add_repository(&mut fleet, "earlier", Some(1), v1::JobState::Done);
    assert!(shared_schedules(&fleet.state).is_empty());

    add_repository(&mut fleet, "unreachable", None, v1::JobState::Failed);
    skip(&mut fleet, DAY);
    assert!(shared_schedules(&fleet.state).is_empty());
    assert!(pending(&fleet).is_empty());
}

/// Sets a rule that deletes the volumes that have been unused for `age_ms`.
fn set_rule(fleet: &mut Fleet, name: &str, age_ms: u64) {
    let rule = v1::LifecycleRule {
        name: name.into(),
        enabled: true,
        min_age_ms: Some(age_ms),
        action: v1::LifecycleAction::Delete.into(),
        ..Default::default()
    };
    let request = v1::SetLifecycleRuleRequest { rule: Some(rule), ..Default::default() };
    fleet.call(rpc::SetLifecycleRule, request).unwrap();
}

#[test]
fn a_changed_rule_waits_for_an_hour_although_its_slot_comes_earlier() {
    let mut fleet = fleet();
    fleet.set("trash", "1d");
    set_rule(&mut fleet, "old", MINUTE);
    fleet.run(Span::secs(3590));
    assert!(pending(&fleet).is_empty());
    fleet.until("the run", 80, |fleet| pending(fleet) == ["rules"]);

    cancel_all(&mut fleet);
    fleet.change_leader();
    fleet.run(Span::secs(5));
    assert_eq!(claims(&fleet).len(), 1);
}

#[test]
fn idle_rules_cost_no_command_and_the_last_one_takes_their_schedule_along() {
    let mut fleet = fleet();
    set_rule(&mut fleet, "a", 100 * DAY);
    set_rule(&mut fleet, "b", 100 * DAY);
    fleet.log.clear();
    skip(&mut fleet, 2 * HOUR);
    assert!(!fleet.log.iter().any(|op| op.is::<BackupChange>()));
    for (rule, remaining) in [("a", 1), ("b", 0)] {
        fleet.call(rpc::DeleteLifecycleRule, named(rule)).unwrap();
        assert_eq!(fleet.state.schedules_of::<StartLifecycle>().count(), remaining);
    }
}
