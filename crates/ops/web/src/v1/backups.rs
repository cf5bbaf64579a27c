//! Reads backups, their policies and drills, standbys and tiers.
//!
//! Only callers with a role in the whole cluster get here, and the shared state contains no secrets.

use super::enum_number;
use crate::app::App;
use crate::auth::Caller;
use crate::error::Result;
use api::v1;
use backup::health::Overdue;
use backup::{Catalog, CatalogEntry, Record, volume_record_name};
use client::control::Rpc;
use std::collections::BTreeMap;

/// Returns when the work of each volume in each repository was due.
fn by_volume<'a>(overdue: &[Overdue<'a>]) -> BTreeMap<(&'a str, &'a str), u64> {
    overdue.iter().filter_map(|case| Some(((case.repository, case.volume?), case.due_ms))).collect()
}

fn selects(query: &v1::ListByVolumeRequest, volume: &str) -> bool {
    query.volume.as_deref().is_none_or(|wanted| wanted == volume)
}

pub async fn list_repositories(app: &App) -> Result<v1::Repositories> {
    let state = app.backups().await?;
    let repositories =
        state.repositories.iter().filter(|(_, config)| config.connected).map(|(name, config)| {
            let status = state.upkeep.get(name).cloned().unwrap_or_default();
            v1::Repository {
                name: name.into(),
                url: config.url.clone(),
                metadata_ms: status.metadata_ms,
                metadata_failure: status.metadata_failure.map(|failure| failure.message),
                pruned_ms: status.pruned_ms,
                verified_ms: status.verified_ms,
                damaged: status.damaged,
            }
        });
    Ok(v1::Repositories { repositories: repositories.collect() })
}

fn describe(entry: &CatalogEntry, state: &backup::health::State, repository: &str) -> v1::VolumeBackup {
    v1::VolumeBackup {
        id: entry.id.clone(),
        cluster: entry.cluster.clone(),
        policy: entry.policy.clone(),
        taken_ms: entry.taken_ms,
        size: entry.size,
        read_bytes: entry.read_bytes,
        uploaded_bytes: entry.uploaded_bytes,
        encrypted: entry.encrypted,
        damaged: state.upkeep.get(repository).is_some_and(|status| status.damaged.contains(&entry.id)),
    }
}

pub async fn list_latest_backups(app: &App, query: v1::ListByVolumeRequest) -> Result<v1::LatestBackups> {
    let state = app.backups().await?;
    let overdue = by_volume(&state.overdue_backups(platform::wall_ms()));
    let mut rows = BTreeMap::new();
    for (name, policy) in state.policies.iter() {
        let volumes = state.runs.get(name).into_iter().flat_map(|run| &run.volumes);
        rows.extend(volumes.map(|volume| ((&*policy.repository, &**volume), None)));
    }
    rows.extend(state.backups.values().map(|status| ((&*status.repository, &*status.volume), Some(status))));
    let failed: BTreeMap<_, _> = state
        .failed_backups()
        .map(|status| ((&*status.repository, &*status.volume), &status.failure))
        .collect();
    let volumes = rows.into_iter().filter(|((_, volume), _)| selects(&query, volume)).map(|(key, status)| {
        let last = status.and_then(|status| Some((status.last.as_ref()?, status.duration_ms)));
        v1::LatestBackup {
            repository: key.0.into(),
            volume: key.1.into(),
            backup: last.map(|(entry, _)| describe(entry, &state, key.0)),
            duration_ms: last.map(|(_, duration_ms)| duration_ms),
            failure: failed.get(&key).and_then(|failure| Some(failure.as_ref()?.message.clone())),
            overdue_since_ms: overdue.get(&key).copied(),
        }
    });
    Ok(v1::LatestBackups { volumes: volumes.collect() })
}

pub async fn list_backups(
    app: &App,
    caller: &Caller,
    v1::ListBackupsRequest { repository, volume }: v1::ListBackupsRequest,
) -> Result<v1::Backups> {
    let (name, state) = (volume_record_name(&repository, &volume), app.backups().await?);
    let request = v1::ListRecordsRequest { prefix: Catalog::key(&name), changed_since: None };
    let records = client::records::from_api(app.call_as(caller, request, Rpc::list_records).await?.records);
    let catalog: Catalog = records.value(&name).unwrap_or_default();
    let backups = catalog.backups.iter().map(|entry| describe(entry, &state, &repository)).collect();
    Ok(v1::Backups { backups, omitted: catalog.omitted })
}

pub async fn list_backup_policies(app: &App) -> Result<v1::BackupPolicies> {
    let (state, now_ms) = (app.backups().await?, platform::wall_ms());
    let (backups, drills) = (state.overdue_backups(now_ms), state.overdue_drills(now_ms));
    let policies = state.policies.iter().map(|(name, policy)| {
        let run = state.runs.get(name).cloned().unwrap_or_default();

        v1::BackupPolicy {
            name: name.into(),
            repository: policy.repository.clone(),
            volumes: policy.volumes.clone(),
            selector: policy.selector.clone(),
            group: policy.group,
            schedule: policy.schedule.text().into(),
            keep: Some(policy.keep.into()),
            drill_schedule: policy.drills.as_ref().map(|drills| drills.schedule.text().into()),
            selected_count: run.volumes.len() as u64,
            last_run_ms: run.run_ms,
            next_run_ms: policy.next_run_ms(&run),
            overdue: backups.iter().any(|case| case.policy == name),
            drill_overdue: drills.iter().any(|case| case.policy == name),
        }
    });
    Ok(v1::BackupPolicies { policies: policies.collect() })
}

pub async fn list_drills(app: &App, query: v1::ListByVolumeRequest) -> Result<v1::Drills> {
    let state = app.backups().await?;
    let overdue = by_volume(&state.overdue_drills(platform::wall_ms()));
    let drills =
        state.drills.values().filter(|drill| selects(&query, &drill.volume)).map(|drill| v1::Drill {
            repository: drill.repository.clone(),
            volume: drill.volume.clone(),
            backup: drill.backup.clone(),
            command: drill.command.clone(),
            finished_ms: drill.finished_ms,
            restore_ms: drill.restore_ms,
            bytes: drill.bytes,
            failure: drill.failure.clone(),
            passed_ms: drill.passed_ms,
            overdue_since_ms: overdue.get(&(&*drill.repository, &*drill.volume)).copied(),
        });
    Ok(v1::Drills { drills: drills.collect() })
}

pub async fn list_standbys(app: &App) -> Result<v1::Standbys> {
    let (state, now_ms) = (app.backups().await?, platform::wall_ms());
    let standbys = state.standbys.iter().map(|(volume, standby)| v1::Standby {
        volume: volume.into(),
        repository: standby.repository.clone(),
        state: enum_number::<v1::StandbyState>(standby.state(now_ms)),
        lag_ms: standby.lag_ms(now_ms),
        max_lag_ms: standby.max_lag_ms,
        backup: standby.point.as_ref().map(|point| point.backup.clone()),
        cluster: standby.point.as_ref().map(|point| point.cluster.clone()),
        failure: standby.failure.as_ref().map(|failure| failure.message.clone()),
    });
    Ok(v1::Standbys { standbys: standbys.collect() })
}

pub async fn list_tiers(app: &App) -> Result<v1::Tiers> {
    let (state, volumes) = (app.backups().await?, app.volumes().await?);
    let tiers = crate::monitor::backups::tier_usage(&state, &volumes).into_iter().map(|usage| v1::Tier {
        tier: enum_number::<v1::TierLevel>(usage.tier.as_str()),
        volumes: usage.volumes,
        used_bytes: usage.bytes,
        max_bytes: usage.config.max_bytes,
        cost_per_gb: usage.config.cost_per_gb,
        cost_per_month: usage.config.cost(usage.bytes),
        location: usage.config.location,
    });
    Ok(v1::Tiers { tiers: tiers.collect() })
}
