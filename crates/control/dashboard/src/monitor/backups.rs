//! The metrics of backups, drills, standbys and tiers. A cluster that uses none of them has none.

use grpc::v1;
use os::metrics::Value::{self, FloatGauge, Gauge};
use os::metrics::{Labels, Page};
use protection_rules::backups::health::{Occupant, Overdue, TierUsage};
use protection_rules::backups::state::BackupState;
use protection_rules::tiers::StandbyLag;
use schema::rows::{BackupPolicy, DrillResult, RepositoryStatus, Standby, VolumeStatus};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the tiers that have been set up, with their contents.
fn tier_usage(state: &BackupState, volumes: &[v1::VolumeSummary]) -> Vec<TierUsage> {
    let occupant = |volume: &v1::VolumeSummary| Occupant {
        id: volume.id,
        pool: volume.pool.clone(),
        bytes: volume.used.unwrap_or(0),
    };
    state.tier_usage(volumes.iter().map(occupant))
}

pub(crate) fn add_to(page: &mut Page, sample: &v1::ClusterSample, volumes: &[v1::VolumeSummary]) {
    let Some(message) = &sample.backups else { return };
    let state = match BackupState::from_api(message) {
        Ok(state) => state,
        Err(error) => {
            tracing::warn!(%error, "omitting the metrics of backups; install the leader's release on this host");
            return;
        }
    };
    add_backups(page, &state);
    add_drills(page, &state);
    let overdue = state.overdue_backups(sample.time_ms);
    add_overdue(page, "blockd_backup_overdue", "Volumes whose backup is overdue", &state, &overdue);
    let overdue = state.overdue_drills(sample.time_ms);
    add_overdue(page, "blockd_drill_overdue", "Volumes whose restore test is overdue", &state, &overdue);
    add_repositories(page, &state);
    add_standbys(page, &state, sample.time_ms);
    add_tiers(page, &tier_usage(&state, volumes));
    let mut tasks: BTreeMap<Labels, u64> = BTreeMap::new();
    for task in state.pending_tasks() {
        *tasks
            .entry(vec![("kind", task.work.kind().to_string()), ("state", task.state().to_string())])
            .or_default() += 1;
    }
    let tasks = tasks.into_iter().map(|(labels, count)| (labels, Gauge(count)));
    page.add_family("blockd_backup_tasks", "Jobs of the backup daemons that have not ended", tasks);
}

fn labels(repository: &str, volume: &str) -> Labels {
    vec![("repository", repository.into()), ("volume", volume.into())]
}

/// Every number from a row becomes a float, because an integer gauge is limited to 63 bits.
fn amount(number: u64) -> Value {
    FloatGauge(number as f64)
}

fn seconds(milliseconds: u64) -> Value {
    FloatGauge(milliseconds as f64 / 1000.0)
}

/// Returns a time, unless it is 0 for never.
fn timestamp(unix_ms: u64) -> Option<Value> {
    (unix_ms != 0).then(|| seconds(unix_ms))
}

fn add_backups(page: &mut Page, state: &BackupState) {
    let failed: BTreeSet<_> =
        state.failed_backups().map(|status| (&status.repository, &status.volume)).collect();
    let mut each = page.group(state.values::<VolumeStatus>().map(|s| (labels(&s.repository, &s.volume), s)));
    each.add("blockd_backup_timestamp_seconds", "When the data of the newest backup was current", |status| {
        timestamp(status.last.as_ref()?.taken_ms)
    });
    each.add("blockd_backup_duration_seconds", "How long the newest backup took", |status| {
        status.last.as_ref().map(|_| seconds(status.duration_ms))
    });
    each.add("blockd_backup_uploaded_bytes", "Data that the newest backup added", |status| {
        Some(amount(status.last.as_ref()?.uploaded_bytes))
    });
    each.gauge("blockd_backup_failed", "1 if the latest backup failed", |status| {
        u64::from(failed.contains(&(&status.repository, &status.volume)))
    });
}

fn add_drills(page: &mut Page, state: &BackupState) {
    let mut each = page.group(state.values::<DrillResult>().map(|d| (labels(&d.repository, &d.volume), d)));
    each.gauge("blockd_drill_failed", "1 if the latest restore test failed", |drill| {
        u64::from(drill.failure.is_some())
    });
    each.add("blockd_drill_passed_timestamp_seconds", "When a restore test last passed", |drill| {
        timestamp(drill.passed_ms)
    });
    each.add(
        "blockd_drill_restore_duration_seconds",
        "How long the restore of the latest restore test took",
        |drill| drill.failure.is_none().then(|| seconds(drill.restore_ms)),
    );
}

fn add_overdue(page: &mut Page, name: &str, help: &str, state: &BackupState, overdue: &[Overdue]) {
    let mut each = page
        .group(state.named::<BackupPolicy>().map(|(policy, _)| (vec![("policy", policy.into())], policy)));
    each.gauge(name, help, |policy| overdue.iter().filter(|case| case.policy == policy).count() as u64);
}

fn add_repositories(page: &mut Page, state: &BackupState) {
    let statuses = state.named::<RepositoryStatus>();
    let mut each = page.group(statuses.map(|(name, status)| (vec![("repository", name.into())], status)));
    each.gauge("blockd_repository_damaged_backups", "Backups that are known to be damaged", |status| {
        status.damaged.len() as u64
    });
    each.add(
        "blockd_repository_metadata_timestamp_seconds",
        "When the metadata was last backed up",
        |status| timestamp(status.metadata_ms),
    );
    each.gauge(
        "blockd_repository_metadata_failed",
        "1 if the latest backup of the metadata failed",
        |status| u64::from(status.metadata_failure.is_some()),
    );
}

fn add_standbys(page: &mut Page, state: &BackupState, now_ms: u64) {
    let mut each = page.group(state.named::<Standby>().map(|(volume, s)| (labels(&s.repository, volume), s)));
    each.add("blockd_standby_lag_seconds", "Age of the standby's data", |standby| {
        seconds(standby.lag_ms(now_ms))
    });
    each.add("blockd_standby_max_lag_seconds", "The lag above which the cluster warns", |standby| {
        seconds(standby.max_lag_ms)
    });
}

fn add_tiers(page: &mut Page, tiers: &[TierUsage]) {
    let mut each = page.group(tiers.iter().map(|usage| (vec![("tier", usage.tier.to_string())], usage)));
    each.gauge("blockd_tier_volumes", "Volumes in the tier", |usage| usage.volumes);
    each.add("blockd_tier_used_bytes", "Their data, counting one copy", |usage| amount(usage.bytes));
    each.add("blockd_tier_max_bytes", "The tier's maximum size", |usage| usage.config.max_bytes.map(amount));
}

#[cfg(test)]
mod tests {
    use super::*;
    use protection_rules::backups::Schedule;
    use protection_rules::backups::state::{Audience, SharedRow, Task};
    use proto::JobId;
    use schema::rows::task_work::Work;
    use schema::rows::{
        BackupSchedule, CatalogEntry, Incident, PolicyStatus, RecoveryPoint, ScanWork, ScheduleRow,
        StartBackups, TierConfig,
    };

    fn example() -> BackupState {
        let schedule = ScheduleRow::new("p", vec![Schedule::parse("hourly").unwrap()], &StartBackups {}, 0);
        let status = VolumeStatus {
            repository: "r".into(),
            volume: "a".into(),
            last: Some(CatalogEntry { taken_ms: 5000, ..Default::default() }),
            failure: Some(Incident::default()),
            ..Default::default()
        };
        let drill = DrillResult {
            repository: "r".into(),
            volume: "a".into(),
            passed_ms: 1,
            restore_ms: 1500,
            ..Default::default()
        };
        let point = Some(RecoveryPoint { taken_ms: 86_340_000, ..Default::default() });
        let mut state = BackupState::default();
        state.schedules.push(BackupSchedule { row: schedule, last_slot_ms: 0 });
        for row in [
            BackupPolicy { repository: "r".into(), ..Default::default() }.to_row("p"),
            PolicyStatus { volumes: vec!["a".into(), "b".into()], ..Default::default() }.to_row("p"),
            status.to_row("r/a"),
            drill.to_row("r/a"),
            RepositoryStatus { metadata_ms: 1, damaged: vec!["x".into()], ..Default::default() }.to_row("r"),
            Standby { repository: "r".into(), point, ..Default::default() }.to_row("s"),
            TierConfig { max_bytes: Some(u64::MAX), ..Default::default() }.to_row("hot"),
        ] {
            state.tables.put(&row).unwrap();
        }
        let task = Task::new(JobId(1), Work::Scan(ScanWork { repository: "r".into() }), 0);
        state.tasks.insert(task.id, task);
        state
    }

    #[test]
    fn every_metric_has_its_value_and_is_in_the_reference() {
        let render = |state: BackupState| {
            let backups = Some(state.to_api(Audience::Viewers));
            let mut page = Page::default();
            let volume = v1::VolumeSummary { used: Some(7), ..Default::default() };
            add_to(
                &mut page,
                &v1::ClusterSample { time_ms: 86_400_000, backups, ..Default::default() },
                &[volume],
            );
            page.render()
        };
        assert_eq!(render(BackupState::default()), "");
        let page = render(example());
        assert_eq!(page.matches("# TYPE").count(), 18, "{page}");
        for line in [
            r#"blockd_backup_failed{repository="r",volume="a"} 1"#,
            r#"blockd_backup_overdue{policy="p"} 2"#,
            r#"blockd_drill_restore_duration_seconds{repository="r",volume="a"} 1.5"#,
            r#"blockd_standby_lag_seconds{repository="r",volume="s"} 60"#,
            r#"blockd_tier_used_bytes{tier="hot"} 7"#,
        ] {
            assert!(page.contains(line), "{line} is not in {page}");
        }
        let reference = include_str!("../../../../../docs/reference/metrics.md");
        assert_eq!(os::metrics::undocumented(&page, reference), [""; 0]);
    }
}
