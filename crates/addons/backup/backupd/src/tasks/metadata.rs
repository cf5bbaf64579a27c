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
use schedule::Retention;
use schema::backups::METADATA_NAME;
use schema::rows::{BackupResult, Incident, RepositoryConfig, RepositoryStatus};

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
    if only_new_keys
        && status.is_some_and(|status| status.metadata_keys == keys && status.metadata_failure.is_none())
        && let Some(latest) = repo.latest(&name).await?
        && latest.time >= recorded_ms / 1000
        && repo.is_complete(daemon, &latest).await?
    {
        return Ok(Outcome::new("The backup of the metadata has all keys", &BackupResult::default()));
    }
    let now = daemon.now_ms();
    let request = BackupRequest {
        volume: name.clone(),
        time: now / 1000,
        cluster: repo.cluster.clone(),
        properties: [(repository::cluster::CLUSTER_NAME.to_owned(), repo.cluster_name.clone())].into(),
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
