use super::*;
use crate::backups::Schedule;
use crate::backups::state::{BackupState, SharedRow, Task};
use proto::JobId;
use schedule::calendar::{DAY, HOUR, MINUTE};
use schema::rows::task_work::Work;
use schema::rows::{
    BackupPolicy, BackupSchedule, BackupWork, CatalogEntry, ColdState, DaemonStatus, DrillResult, HostCheck,
    Incident, Need, PolicyStatus, RecoveryPoint, RepositoryConfig, RepositoryStatus, ScheduleRow,
    StartBackups, StartDrills,
};
use schema::v1::{HealthCheck, JobState, ProblemSubject};

/// A midnight.
const START: u64 = 20_000 * DAY;

/// The state of a metad.
#[derive(Default)]
struct Cluster {
    version: u64,
    state: BackupState,
    progress: Progress,
}

impl Cluster {
    /// Returns a cluster whose policy `p` was created just before [`START`].
    fn with_policy(schedule: &str, drills: Option<&str>) -> Cluster {
        let mut cluster = Cluster::default();
        cluster.put("p", &BackupPolicy { repository: "r".into(), ..BackupPolicy::default() });
        cluster.add_schedule(schedule, &StartBackups {});
        if let Some(times) = drills {
            cluster.add_schedule(times, &StartDrills {});
        }
        cluster
    }

    fn add_schedule(&mut self, times: &str, action: &impl prost::Name) {
        let row = ScheduleRow::new("p", vec![Schedule::parse(times).unwrap()], action, START - 1);
        self.state.schedules.push(BackupSchedule { last_slot_ms: row.created_ms, row });
    }

    fn put<T: SharedRow>(&mut self, name: &str, value: &T) {
        self.state.tables.put(&value.to_row(name)).unwrap();
    }

    fn run(&mut self, at: u64, volumes: &[&str]) {
        let volumes = volumes.iter().map(ToString::to_string).collect();
        self.put("p", &PolicyStatus { volumes, ..Default::default() });
        for schedule in &mut self.state.schedules {
            schedule.last_slot_ms = if schedule.row.action.is::<StartBackups>() { START + at } else { START };
        }
    }

    fn back_up(&mut self, volume: &str, taken_ms: u64, failure: Option<&str>) {
        let status = VolumeStatus {
            repository: "r".into(),
            volume: volume.into(),
            last: Some(CatalogEntry { taken_ms, ..CatalogEntry::default() }),
            failure: failure.map(|message| Incident { time_ms: taken_ms, message: message.into() }),
            ..VolumeStatus::default()
        };
        self.put(&format!("r/{volume}"), &status);
    }

    fn task(&mut self, id: u64, at: u64, change: impl FnOnce(&mut Task)) {
        let work =
            BackupWork { repository: "r".into(), volumes: vec!["new".into()], ..BackupWork::default() };
        let mut task = Task::new(JobId(id), Work::Backup(work), START + at);
        change(&mut task);
        self.version += 1;
        task.version = self.version;
        self.state.tasks.insert(task.id, task);
    }

    fn warnings(&mut self, at: u64) -> Vec<HealthCheck> {
        self.state.warnings(&[], &mut self.progress, START + at)
    }

    fn codes(&mut self, at: u64) -> String {
        Vec::from_iter(self.warnings(at).into_iter().map(|warning| warning.code)).join(" ")
    }
}

fn claim(task: &mut Task) {
    task.set_state(JobState::Running);
    task.attempts.claims = 1;
}

fn cold(volume: &str, state: ColdState) -> ColdVolume {
    ColdVolume {
        volume: volume.into(),
        branch: 1,
        repository: "r".into(),
        state: state.into(),
        bytes: 100,
        since_ms: 0,
        size: 0,
        snapshots: None,
    }
}

#[test]
fn a_cluster_without_backups_is_silent() {
    let mut cluster = Cluster::default();
    assert_eq!(cluster.codes(DAY), "");
    assert!(cluster.state.tier_usage(std::iter::repeat_with(|| panic!("the volumes were read"))).is_empty());
}

#[test]
fn a_backup_is_overdue_after_one_interval_but_at_most_six_hours() {
    for (schedule, limit) in
        [("*/30 * * * *", HOUR), ("0 0 * * *", DAY + 6 * HOUR), ("* * * * *", 11 * MINUTE)]
    {
        let mut cluster = Cluster::with_policy(schedule, None);
        cluster.run(0, &["a"]);
        // The leader's clock is a little behind.
        cluster.back_up("a", START - 2000, None);
        assert_eq!([cluster.codes(limit - 1), cluster.codes(limit)], ["", "BACKUP_OVERDUE"], "{schedule}");
        cluster.back_up("a", START + limit, None);
        assert_eq!(cluster.codes(limit), "");
    }
}

#[test]
fn a_policy_that_no_daemon_runs_is_overdue() {
    let mut cluster = Cluster::with_policy("0 * * * *", Some("0 0 * * *"));
    assert_eq!([cluster.codes(HOUR - 1), cluster.codes(HOUR)], ["", "BACKUP_OVERDUE"]);
    assert_eq!(cluster.codes(DAY), "BACKUP_OVERDUE RESTORE_TEST_OVERDUE");
    assert_eq!(cluster.warnings(DAY)[0].since_ms, Some(START));
}

#[test]
fn a_new_volume_is_overdue_only_if_its_first_backup_takes_too_long() {
    let mut cluster = Cluster::with_policy("0 * * * *", None);
    cluster.run(DAY, &["new"]);
    cluster.task(1, DAY, |_| {});
    assert_eq!(cluster.codes(DAY + 1), "");
    cluster.run(DAY + HOUR, &["new"]);
    cluster.task(1, DAY, claim);
    assert_eq!(cluster.codes(DAY + HOUR), "BACKUP_OVERDUE");
}

#[test]
fn each_failure_has_its_warning_except_those_of_cold_volumes_and_standbys() {
    let mut cluster = Cluster::default();
    (0..50).for_each(|n| cluster.back_up(&format!("v{n}"), START + n, Some("no route")));
    cluster.put("1", &cold("v0", ColdState::Cold));
    cluster.put("v1", &Standby { max_lag_ms: u64::MAX, ..Standby::default() });
    let warnings = cluster.warnings(0);
    assert_eq!(warnings.len(), 48);
    let subject = ProblemSubject { volume: Some("v2".into()), ..ProblemSubject::of_repository("r") };
    let warning = warnings.iter().find(|warning| warning.subject.as_ref() == Some(&subject)).unwrap();
    assert_eq!(warning.text, "The backup of volume v2 to r failed: no route");
    for status in cluster.state.all::<VolumeStatus>() {
        cluster.state.tables.delete(&VolumeStatus::row_id(&status.name));
    }
    assert_eq!(cluster.codes(0), "");
}

#[test]
fn drills_damage_and_the_metadata_have_warnings() {
    let mut cluster = Cluster::with_policy("0 0 1 1 *", Some("0 0 * * *"));
    cluster.run(0, &["a"]);
    let passed = DrillResult { finished_ms: START + HOUR, ..DrillResult::default() };
    cluster.put("r/a", &passed);
    assert_eq!([cluster.codes(2 * DAY - 1), cluster.codes(2 * DAY)], ["", "RESTORE_TEST_OVERDUE"]);
    cluster.put("r/a", &DrillResult { finished_ms: START + 2 * DAY, failure: Some("fsck".into()), ..passed });
    let metadata_failure = Some(Incident::default());
    cluster
        .put("r", &RepositoryStatus { damaged: vec!["id".into()], metadata_failure, ..Default::default() });
    assert_eq!(cluster.codes(2 * DAY), "BACKUP_FAILED BACKUP_DAMAGED RESTORE_TEST_FAILED");
}

#[test]
fn tasks_are_stalled_only_while_no_daemon_works_on_any() {
    let mut cluster = Cluster::default();
    cluster.task(1, 0, |_| {});
    assert_eq!(cluster.codes(2 * MINUTE), "");
    // A further submission is no sign of a daemon.
    cluster.task(2, 3 * MINUTE, |_| {});
    assert_eq!(cluster.codes(3 * MINUTE), "BACKUP_TASKS_STALLED");
    for minute in 4..9 {
        cluster.task(1, 0, claim);
        assert_eq!(cluster.codes(minute * MINUTE), "");
    }
    assert_eq!(cluster.codes(11 * MINUTE), "BACKUP_TASKS_STALLED");
    cluster.task(1, 0, |task| {
        task.attempts.claims = 9;
        task.attempts.failures = 9;
    });
    assert_eq!([12, 24, 25].map(|minute| cluster.codes(minute * MINUTE)), ["", "", "BACKUP_TASKS_STALLED"]);
}

#[test]
fn a_standby_lags_by_the_age_of_its_data() {
    let mut cluster = Cluster::default();
    let point = Some(RecoveryPoint { taken_ms: START, synced_ms: START + HOUR, ..RecoveryPoint::default() });
    cluster.put("db", &Standby { max_lag_ms: HOUR, point, ..Standby::default() });
    assert_eq!([cluster.codes(HOUR), cluster.codes(HOUR + 1)], ["", "STANDBY_LAGGING"]);
    assert_eq!(cluster.warnings(DAY)[0].since_ms, Some(START + HOUR));
}

#[test]
fn a_cold_volume_counts_only_towards_the_cold_tier() {
    let mut cluster = Cluster::default();
    for (tier, location, max) in [("hot", "fast", 20), ("cold", "r", 99)] {
        cluster.put(tier, &TierConfig { location: location.into(), max_bytes: Some(max), cost_per_gb: 0.0 });
    }
    cluster.put("1", &cold("a", ColdState::Cold));
    cluster.put("2", &cold("b", ColdState::Conflict));
    assert_eq!(cluster.codes(0), "TIER_CONFLICT");
    let volumes = [(1, "fast"), (2, "fast"), (3, "fast"), (4, "other")];
    let tiers = cluster.state.tier_usage(volumes.into_iter().map(|(id, pool)| Occupant {
        id,
        pool: pool.into(),
        bytes: 10,
    }));
    assert_eq!(Vec::from_iter(tiers.iter().map(|usage| (usage.volumes, usage.bytes))), [(2, 20), (1, 100)]);
    let warnings = cluster.state.warnings(&tiers, &mut cluster.progress, START);
    assert_eq!(warnings.len(), 2);
    assert_eq!(warnings[1].text, "The cold tier holds 100 B, but its maximum is 99 B");
}

#[test]
fn a_node_that_lacks_a_repository_is_named_while_the_cluster_has_that_repository() {
    let failure = Some(errors::Failure::new(errors::ErrorCode::UNUSABLE_REPOSITORY, "not mounted").into());
    let checks = vec![HostCheck { need: Need::repository("r"), version: 1, failure }];
    let mut cluster = Cluster::default();
    cluster.put("n2", &DaemonStatus { checks, ..Default::default() });
    assert_eq!(cluster.codes(0), "");
    cluster.put("r", &RepositoryConfig { connected: true, ..Default::default() });
    assert_eq!(cluster.warnings(0)[0].text, "Host n2 cannot use repository r: not mounted");
    assert_eq!(cluster.warnings(0)[0].subject, Some(ProblemSubject::of_repository("r")));
}

#[test]
fn an_incompatible_proxmox_is_reported_with_its_hosts_and_features() {
    let status = |features: &str| DaemonStatus {
        proxmox_incompatible: features.lines().map(String::from).collect(),
        ..Default::default()
    };
    let mut cluster = Cluster::default();
    let hosts = [("n1", "adopt\nfreeze"), ("n2", "migrate"), ("n3", "adopt\nfreeze"), ("n4", "")];
    for (host, features) in hosts {
        cluster.put(host, &status(features));
    }
    assert_eq!(cluster.codes(0), "PROXMOX_INCOMPATIBLE");
    assert_eq!(
        cluster.warnings(0)[0].text,
        "With the version of Proxmox VE on n1, n3, blockd may be unable to adopt, or to freeze. \
         With the version of Proxmox VE on n2, blockd may be unable to migrate"
    );
    for (host, _) in hosts {
        cluster.put(host, &status(""));
    }
    assert_eq!(cluster.codes(0), "");
}
