//! Backs up the cluster's metadata, in the file format that `blockctl recovery restore-metadata` reads.

use super::upkeep::apply_retention;
use crate::{Daemon, Error, Job, Outcome, Result, repositories};
use client::backup_rows;
use client::control::Rpc;
use client::metadata_backup::Writer;
use errors::{ErrorCode, Failure, exit};
use grpc::v1;
use protection_rules::backups::retention::pruned_backups;
use repository::BackupRequest;
use repository::site::{Grant, SITE, Site, Volume};
use schedule::Retention;
use schema::backups::METADATA_NAME;
use schema::rows::{BackupResult, Incident, RepositoryConfig, RepositoryStatus};
use serde_json::Value;
use std::collections::BTreeMap;

/// Old metadata is only of use if the newer copies hold a mistake, so it thins out quickly.
const RETENTION: Retention = Retention { last: 7, hourly: 0, daily: 14, weekly: 4, monthly: 6, yearly: 0 };

pub async fn run(job: &Job, repository: &str, only_new_keys: bool) -> Result<Outcome> {
    let daemon = &*job.daemon;
    // This is read before the metadata, so a key that is created in between causes another backup.
    let keys = daemon.control.call(v1::ListKeysRequest {}, Rpc::list_keys).await?.keys;
    let keys = RepositoryStatus::digest_of(&keys);
    let status =
        backup_rows::get::<RepositoryStatus>(&daemon.control, repository).await?.map(|status| status.value);
    // If the backup of that time is gone, the latest one in the repository may lack a key.
    let recorded_ms = status.as_ref().map_or(0, |status| status.metadata_ms);
    let repo = repositories::open(daemon, repository).await?;
    let name = format!("{METADATA_NAME}-{}", &repo.cluster[..repo.cluster.len().min(8)]);
    let site = describe_site(daemon).await?.encode();
    if only_new_keys
        && status.is_some_and(|status| status.metadata_keys == keys && status.metadata_failure.is_none())
        && let Some(latest) = repo.latest(&name).await?
        && latest.time >= recorded_ms / 1000
        && latest.properties.get(SITE) == site.as_ref()
        && repo.is_complete(daemon, &latest).await?
    {
        return Ok(Outcome::new("The backup of the metadata has all keys", &BackupResult::default()));
    }
    let now = daemon.now_ms();
    let mut properties =
        BTreeMap::from([(repository::cluster::CLUSTER_NAME.to_owned(), repo.cluster_name.clone())]);
    properties.extend(site.map(|text| (SITE.to_owned(), text)));
    let request = BackupRequest {
        volume: name.clone(),
        time: now / 1000,
        cluster: repo.cluster.clone(),
        properties,
        resume: Some(job.tag()),
        ..BackupRequest::default()
    };
    // The key comes first, so that the backup contains it and a restored cluster goes on using it.
    let key = repositories::metadata_key(daemon).await?;
    let file = repository::metadata::seal(&key, &download(daemon).await?);
    let manifest = repo.backup_blob(&request, file.into()).await?;
    repo.note_backup(daemon, &manifest).await?;
    let succeed = |status: &mut RepositoryStatus| {
        status.metadata_ms = now;
        status.metadata_keys = keys.clone();
        status.metadata_failure = None;
    };
    repo.update_status(daemon, succeed).await?;
    // This task runs daily, so a node that was given a copy of the directory is found within a day.
    if let Some(witness) = repo.advance_witness(&repo.cluster, repo.config.witness).await {
        repositories::update_config(daemon, repository, &repo.config, |config| config.witness = witness)
            .await?;
    }
    if daemon.may_expire().await? {
        apply_retention(daemon, &repo, &[&name], None, |backups| pruned_backups(backups, &RETENTION)).await?;
    }
    repo.refresh_catalog(daemon, Some(&name)).await?;
    let message = format!("Backed up the cluster's metadata to {repository} as {}", manifest.id);
    Ok(Outcome::new(message, &BackupResult { backups: vec![repo.entry(&manifest)] }))
}

/// Describes the settings that a new cluster needs after the loss of this one.
async fn describe_site(daemon: &Daemon) -> Result<Site> {
    let control = &daemon.control;
    let exported = control.call(v1::ExportConfigRequest::default(), Rpc::export_config).await?;
    let config: Value = serde_json::from_str(&exported.config).unwrap_or_default();
    let section = |name: &str| {
        serde_json::from_value::<BTreeMap<String, Value>>(config[name].clone()).unwrap_or_default()
    };
    let mut site = Site {
        classes: section("classes"),
        projects: section("projects"),
        plans: section("plans"),
        ..Site::default()
    };

    for user in control.call(v1::ListUsersRequest::default(), Rpc::list_users).await?.users {
        site.users.insert(user.name, user.role);
    }
    for (volume, entry) in section("volumes") {
        // A volume that was deleted since the export needs no grants.
        if !site.users.is_empty()
            && let Ok(shown) = crate::volumes::show(daemon, &volume).await
        {
            let describe = |v1::Grant { user, read_only }| Grant { volume: volume.clone(), user, read_only };
            site.grants.extend(shown.grants.into_iter().map(describe));
        }
        if let Some(clients) = entry.get("share") {
            site.shares.insert(volume, serde_json::from_value(clients.clone()).unwrap_or_default());
        }
    }
    for v1::VolumeSummary { id, name, guest, created_by_job, .. } in crate::volumes::list(daemon).await? {
        if created_by_job.is_none() {
            site.volumes.insert(id, Volume { name, guest });
        }
    }
    for target in control.call(v1::ListRequest::default(), Rpc::list_alert_targets).await?.targets {
        site.alert_targets.insert(target.name.clone(), target.kind().to_string());
    }
    let guests = control.call(v1::ListRequest::default(), Rpc::list_guests).await?.guests.into_iter();
    site.guests =
        guests.filter(|guest| guest.state() != v1::GuestState::Absent).map(|guest| guest.name).collect();
    Ok(site)
}

/// Returns the contents of a backup file.
async fn download(daemon: &Daemon) -> Result<Vec<u8>> {
    let failed = |cause: &str| {
        Error::new(ErrorCode::TIMEOUT, "cannot read the metadata")
            .with_exit(exit::FAILURE)
            .cause(cause)
            .outage()
    };
    let mut parts = daemon.control.call(v1::BackupRequest { allow_stale: false }, Rpc::backup).await?;
    let mut file = Vec::new();
    let mut writer = Writer::new(&mut file);
    loop {
        let message = parts.message().await.map_err(|status| failed(status.message()))?;
        let part =
            message.and_then(|message| message.part).ok_or_else(|| failed("the transfer was incomplete"))?;
        if writer.put(part).map_err(|error| failed(&error.to_string()))?.is_some() {
            return Ok(file);
        }
    }
}

pub async fn clean_up(job: &Job, repository: &str, failure: Option<&Failure>) -> Result<()> {
    let daemon = &*job.daemon;
    if let Some(failure) = failure.filter(|_| daemon.state().version::<RepositoryConfig>(repository) != 0) {
        let incident = Incident { time_ms: daemon.now_ms(), message: failure.summary() };
        let fail = |status: &mut RepositoryStatus| status.metadata_failure = Some(incident.clone());
        backup_rows::update(&daemon.control, repository, fail).await?;
    }
    Ok(())
}
