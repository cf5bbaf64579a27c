//! Reads backups, their policies and drills, standbys and tiers.
//!
//! Only callers with a role in the whole cluster get here, and the shared state contains no secrets.

use super::non_empty;
use crate::app::Shared;
use crate::auth::By;
use crate::error::Result;
use api::v1;
use axum::Json;
use axum::extract::{Path, Query, State};
use backup::health::Overdue;
use backup::{Catalog, CatalogEntry, Record, volume_record_name};
use client::control::Rpc;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};

/// Returns `None` for 0, which the records use for "never".
fn time(unix_ms: u64) -> Option<u64> {
    (unix_ms != 0).then_some(unix_ms)
}

/// Returns when the work of each volume in each repository was due.
fn by_volume<'a>(overdue: &[Overdue<'a>]) -> BTreeMap<(&'a str, &'a str), u64> {
    overdue.iter().filter_map(|case| Some(((case.repository, case.volume?), case.due_ms))).collect()
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct VolumeQuery {
    /// Return only the entries of this volume.
    volume: Option<String>,
}

impl VolumeQuery {
    fn selects(&self, volume: &str) -> bool {
        self.volume.as_deref().is_none_or(|wanted| wanted == volume)
    }
}

/// The backup repositories, by name.
#[derive(Serialize, ToSchema)]
pub struct Repositories {
    repositories: Vec<Repository>,
}

/// A backup repository, without its key and its credentials.
#[derive(Serialize, ToSchema)]
struct Repository {
    name: String,
    /// `s3://BUCKET/PREFIX` or a directory.
    url: String,
    /// When the cluster's metadata was last backed up.
    metadata_ms: Option<u64>,
    /// Why the latest backup of the metadata failed, if it did.
    metadata_failure: Option<String>,
    pruned_ms: Option<u64>,
    verified_ms: Option<u64>,
    /// The ids of up to 200 backups that are known to be damaged.
    damaged: Vec<String>,
}

/// Lists the backup repositories.
#[utoipa::path(
    get, path = "/api/v1/repositories", responses((status = 200, description = "The repositories", body = Repositories))
)]
pub async fn list_repositories(State(app): Shared) -> Result<Json<Repositories>> {
    let state = app.backups().await?;
    let repositories =
        state.repositories.iter().filter(|(_, config)| config.connected).map(|(name, config)| {
            let status = state.upkeep.get(name).cloned().unwrap_or_default();
            Repository {
                name: name.into(),
                url: config.url.clone(),
                metadata_ms: time(status.metadata_ms),
                metadata_failure: status.metadata_failure.map(|failure| failure.message),
                pruned_ms: time(status.pruned_ms),
                verified_ms: time(status.verified_ms),
                damaged: status.damaged,
            }
        });
    Ok(Json(Repositories { repositories: repositories.collect() }))
}

/// One backup of a volume.
#[derive(Serialize, ToSchema)]
struct Backup {
    id: String,
    /// The name of the cluster that made it.
    cluster: String,
    policy: Option<String>,
    /// When its snapshot was taken.
    taken_ms: u64,
    /// The size of the volume in bytes.
    size: u64,
    read_bytes: u64,
    uploaded_bytes: u64,
    /// Whether the volume was encrypted. The backup always is.
    encrypted: bool,
    /// Whether a verification or a drill has found it damaged.
    damaged: bool,
}

impl Backup {
    fn new(entry: &CatalogEntry, state: &backup::health::State, repository: &str) -> Backup {
        Backup {
            id: entry.id.clone(),
            cluster: entry.cluster.clone(),
            policy: non_empty(&entry.policy),
            taken_ms: entry.taken_ms,
            size: entry.size,
            read_bytes: entry.read_bytes,
            uploaded_bytes: entry.uploaded_bytes,
            encrypted: entry.encrypted,
            damaged: state.upkeep.get(repository).is_some_and(|status| status.damaged.contains(&entry.id)),
        }
    }
}

/// The volumes that this cluster backs up, by repository and name.
#[derive(Serialize, ToSchema)]
pub struct LatestBackups {
    volumes: Vec<LatestBackup>,
}

/// How the backups of one volume to one repository stand.
#[derive(Serialize, ToSchema)]
struct LatestBackup {
    repository: String,
    volume: String,
    /// The newest backup that this cluster has made.
    backup: Option<Backup>,
    /// How long it took, in milliseconds.
    duration_ms: Option<u64>,
    /// Why the latest backup failed, if it did.
    failure: Option<String>,
    /// When the next backup was due, if it is overdue.
    overdue_since_ms: Option<u64>,
}

/// Lists the latest backup of each volume that has one, or that a policy has selected.
#[utoipa::path(
    get, path = "/api/v1/backups", params(VolumeQuery),
    responses((status = 200, description = "The latest backups", body = LatestBackups))
)]
pub async fn list_latest_backups(
    State(app): Shared,
    Query(query): Query<VolumeQuery>,
) -> Result<Json<LatestBackups>> {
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
    let volumes = rows.into_iter().filter(|((_, volume), _)| query.selects(volume)).map(|(key, status)| {
        let last = status.and_then(|status| Some((status.last.as_ref()?, status.duration_ms)));
        LatestBackup {
            repository: key.0.into(),
            volume: key.1.into(),
            backup: last.map(|(entry, _)| Backup::new(entry, &state, key.0)),
            duration_ms: last.map(|(_, duration_ms)| duration_ms),
            failure: failed.get(&key).and_then(|failure| Some(failure.as_ref()?.message.clone())),
            overdue_since_ms: overdue.get(&key).copied(),
        }
    });
    Ok(Json(LatestBackups { volumes: volumes.collect() }))
}

/// The backups of one volume in one repository.
#[derive(Serialize, ToSchema)]
pub struct Backups {
    /// The newest backups, oldest first.
    backups: Vec<Backup>,
    /// The number of older ones, which only `blockctl backup list --url` shows.
    omitted: u64,
}

/// Lists the backups of a volume, which need not exist any more.
#[utoipa::path(
    get, path = "/api/v1/backups/{repository}/{volume}", params(("repository" = String, Path), ("volume" = String, Path)),
    responses((status = 200, description = "The backups", body = Backups))
)]
pub async fn list_backups(
    State(app): Shared,
    caller: By,
    Path((repository, volume)): Path<(String, String)>,
) -> Result<Json<Backups>> {
    let (name, state) = (volume_record_name(&repository, &volume), app.backups().await?);
    let request = v1::ListRecordsRequest { prefix: Catalog::key(&name), changed_since: None };
    let records = client::records::from_api(app.call_as(&caller, request, Rpc::list_records).await?.records);
    let catalog: Catalog = records.value(&name).unwrap_or_default();
    let backups = catalog.backups.iter().map(|entry| Backup::new(entry, &state, &repository)).collect();
    Ok(Json(Backups { backups, omitted: catalog.omitted }))
}

/// The backup policies, by name.
#[derive(Serialize, ToSchema)]
pub struct BackupPolicies {
    policies: Vec<BackupPolicy>,
}

/// A policy that backs up volumes on a schedule.
#[derive(Serialize, ToSchema)]
struct BackupPolicy {
    name: String,
    repository: String,
    /// The patterns for the names of its volumes.
    volumes: Vec<String>,
    selector: Option<String>,
    /// Whether its volumes are snapshotted at the same instant.
    group: bool,
    schedule: String,
    /// The retention rules that are set, such as `{"daily": 30}`.
    keep: BTreeMap<String, u32>,
    drill_schedule: Option<String>,
    /// The number of volumes that its latest run selected.
    selected_count: usize,
    last_run_ms: Option<u64>,
    /// It is in the past if no daemon has started the run.
    next_run_ms: Option<u64>,
    /// Whether any of its backups is overdue.
    overdue: bool,
    /// Whether any of its drills is overdue.
    drill_overdue: bool,
}

/// Lists the backup policies.
#[utoipa::path(
    get, path = "/api/v1/backup-policies", responses((status = 200, description = "The policies", body = BackupPolicies))
)]
pub async fn list_backup_policies(State(app): Shared) -> Result<Json<BackupPolicies>> {
    let (state, now_ms) = (app.backups().await?, platform::wall_ms());
    let (backups, drills) = (state.overdue_backups(now_ms), state.overdue_drills(now_ms));
    let policies = state.policies.iter().map(|(name, policy)| {
        let run = state.runs.get(name).cloned().unwrap_or_default();
        let backup::Retention { last, hourly, daily, weekly, monthly, yearly } = policy.keep;
        let periods = ["last", "hourly", "daily", "weekly", "monthly", "yearly"].map(String::from);
        let keep = periods.into_iter().zip([last, hourly, daily, weekly, monthly, yearly]);
        BackupPolicy {
            name: name.into(),
            repository: policy.repository.clone(),
            volumes: policy.volumes.clone(),
            selector: policy.selector.clone(),
            group: policy.group,
            schedule: policy.schedule.text().into(),
            keep: keep.filter(|(_, count)| *count > 0).collect(),
            drill_schedule: policy.drills.as_ref().map(|drills| drills.schedule.text().into()),
            selected_count: run.volumes.len(),
            last_run_ms: time(run.run_ms),
            next_run_ms: policy.next_run_ms(&run),
            overdue: backups.iter().any(|case| case.policy == name),
            drill_overdue: drills.iter().any(|case| case.policy == name),
        }
    });
    Ok(Json(BackupPolicies { policies: policies.collect() }))
}

/// The latest restore drills, by repository and volume.
#[derive(Serialize, ToSchema)]
pub struct Drills {
    drills: Vec<Drill>,
}

/// The latest restore drill of a volume's backups.
#[derive(Serialize, ToSchema)]
struct Drill {
    repository: String,
    volume: String,
    /// The id of the backup that was restored.
    backup: Option<String>,
    /// The hook that checked the restored volume.
    command: Option<String>,
    finished_ms: u64,
    /// How long the restore took, in milliseconds. 0 if the drill failed.
    restore_ms: u64,
    /// The bytes that were restored.
    bytes: u64,
    /// Why the drill failed. Null if it passed.
    failure: Option<String>,
    /// When a drill last passed.
    passed_ms: Option<u64>,
    /// When the next drill was due, if it is overdue.
    overdue_since_ms: Option<u64>,
}

/// Lists the latest restore drill of each volume.
#[utoipa::path(
    get, path = "/api/v1/drills", params(VolumeQuery), responses((status = 200, description = "The drills", body = Drills))
)]
pub async fn list_drills(State(app): Shared, Query(query): Query<VolumeQuery>) -> Result<Json<Drills>> {
    let state = app.backups().await?;
    let overdue = by_volume(&state.overdue_drills(platform::wall_ms()));
    let drills = state.drills.values().filter(|drill| query.selects(&drill.volume)).map(|drill| Drill {
        repository: drill.repository.clone(),
        volume: drill.volume.clone(),
        backup: non_empty(&drill.backup),
        command: drill.command.clone(),
        finished_ms: drill.finished_ms,
        restore_ms: drill.restore_ms,
        bytes: drill.bytes,
        failure: drill.failure.clone(),
        passed_ms: time(drill.passed_ms),
        overdue_since_ms: overdue.get(&(&*drill.repository, &*drill.volume)).copied(),
    });
    Ok(Json(Drills { drills: drills.collect() }))
}

/// The standbys, by name.
#[derive(Serialize, ToSchema)]
pub struct Standbys {
    standbys: Vec<Standby>,
}

/// A volume that follows the backups of another cluster.
#[derive(Serialize, ToSchema)]
struct Standby {
    volume: String,
    repository: String,
    /// `current`, `lagging`, `waiting`, `updating`, `failed` or `promoting`.
    state: String,
    /// The age of its data in milliseconds. Before the first update, the time since it was added.
    lag_ms: u64,
    max_lag_ms: u64,
    /// The id of the backup that it holds.
    backup: Option<String>,
    /// The name of the cluster that made that backup.
    cluster: Option<String>,
    /// Why the latest update failed, if it did.
    failure: Option<String>,
}

/// Lists the standbys with their lag.
#[utoipa::path(get, path = "/api/v1/standbys", responses((status = 200, description = "The standbys", body = Standbys)))]
pub async fn list_standbys(State(app): Shared) -> Result<Json<Standbys>> {
    let (state, now_ms) = (app.backups().await?, platform::wall_ms());
    let standbys = state.standbys.iter().map(|(volume, standby)| Standby {
        volume: volume.into(),
        repository: standby.repository.clone(),
        state: standby.state(now_ms).into(),
        lag_ms: standby.lag_ms(now_ms),
        max_lag_ms: standby.max_lag_ms,
        backup: standby.point.as_ref().map(|point| point.backup.clone()),
        cluster: standby.point.as_ref().map(|point| point.cluster.clone()),
        failure: standby.failure.as_ref().map(|failure| failure.message.clone()),
    });
    Ok(Json(Standbys { standbys: standbys.collect() }))
}

/// The tiers that have been set up, from hot to cold.
#[derive(Serialize, ToSchema)]
pub struct Tiers {
    tiers: Vec<Tier>,
}

/// A tier and its contents.
#[derive(Serialize, ToSchema)]
struct Tier {
    /// `hot`, `warm` or `cold`.
    tier: String,
    /// Its pool, or for the cold tier, its repository.
    location: String,
    volumes: u64,
    /// The data of those volumes, counting one copy.
    used_bytes: u64,
    max_bytes: Option<u64>,
    /// The price of 10^9 bytes for one month.
    cost_per_gb: f64,
    cost_per_month: f64,
}

/// Lists the tiers with their usage and cost.
#[utoipa::path(get, path = "/api/v1/tiers", responses((status = 200, description = "The tiers", body = Tiers)))]
pub async fn list_tiers(State(app): Shared) -> Result<Json<Tiers>> {
    let (state, volumes) = (app.backups().await?, app.volumes().await?);
    let tiers = crate::monitor::backups::tier_usage(&state, &volumes).into_iter().map(|usage| Tier {
        tier: usage.tier.to_string(),
        volumes: usage.volumes,
        used_bytes: usage.bytes,
        max_bytes: usage.config.max_bytes,
        cost_per_gb: usage.config.cost_per_gb,
        cost_per_month: usage.config.cost(usage.bytes),
        location: usage.config.location,
    });
    Ok(Json(Tiers { tiers: tiers.collect() }))
}
