//! Backs up the cluster's metadata, in the file format that `blockctl recovery restore-metadata` reads.

use super::upkeep::apply_retention;
use crate::{Daemon, Error, Job, Outcome, Result, repositories};
use api::v1;
use api::v1::backup_part::Part;
use client::backup_rows;
use client::control::Rpc;
use errors::{ErrorCode, Failure, exit};
use repository::BackupRequest;
use schedule::Retention;
use schema::backups::METADATA_NAME;
use schema::rows::{BackupResult, Incident, RepositoryConfig, RepositoryStatus};
use serde_json::json;

/// Old metadata is only of use if the newer copies hold a mistake, so it thins out quickly.
const RETENTION: Retention = Retention { last: 7, hourly: 0, daily: 14, weekly: 4, monthly: 6, yearly: 0 };

pub async fn run(job: &Job, repository: &str, only_new_keys: bool) -> Result<Outcome> {
    let daemon = &*job.daemon;
    // This is read before the metadata, so a key that is created in between causes another backup.
    let keys = daemon.control.call(v1::ListKeysRequest {}, Rpc::list_keys).await?.keys;
    let keys = RepositoryStatus::digest_of(&keys);
    let status =
        backup_rows::get::<RepositoryStatus>(&daemon.control, repository).await?.map(|status| status.value);
    if only_new_keys
        && status.is_some_and(|status| status.metadata_keys == keys && status.metadata_failure.is_none())
    {
        return Ok(Outcome::new("The backup of the metadata has all keys", &BackupResult::default()));
    }
    let repo = repositories::open(daemon, repository).await?;
    let now = daemon.now_ms();
    let name = format!("{METADATA_NAME}-{}", &repo.cluster[..repo.cluster.len().min(8)]);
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
    let file = repository::metadata::seal(&key, &download(daemon, &repo.cluster).await?);
    let manifest = repo.backup_blob(&request, file.into()).await?;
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
        apply_retention(daemon, &repo, &[&name], None, &RETENTION).await?;
    }
    repo.refresh_catalog(daemon, Some(&name)).await?;
    let message = format!("Backed up the cluster's metadata to {repository} as {}", manifest.id);
    Ok(Outcome::new(message, &BackupResult { backups: vec![repository::cluster::entry(&manifest, false)] }))
}

/// Returns a header line, metad's state, the state's length, and the CRC-32C of the line and the state.
async fn download(daemon: &Daemon, cluster: &str) -> Result<Vec<u8>> {
    let failed = |cause: &str| {
        Error::new(ErrorCode::TIMEOUT, "cannot read the metadata")
            .with_exit(exit::FAILURE)
            .cause(cause)
            .outage()
    };
    let mut parts = daemon.control.call(v1::BackupRequest { allow_stale: false }, Rpc::backup).await?;
    let mut file = Vec::new();
    let mut header_bytes = 0;
    loop {
        let message = parts.message().await.map_err(|status| failed(status.message()))?;
        match message.and_then(|message| message.part) {
            Some(Part::Head(v1::BackupHead { name, taken_ms, applied, .. })) if file.is_empty() => {
                let header = json!({
                    "blockd_backup": 1, "cluster": cluster, "name": name, "taken_ms": taken_ms, "applied": applied,
                });
                file = format!("{header}\n").into_bytes();
                header_bytes = file.len();
            }
            Some(Part::Chunk(chunk)) if header_bytes > 0 => file.extend_from_slice(&chunk),
            Some(Part::Tail(tail))
                if header_bytes > 0
                    && tail.length == (file.len() - header_bytes) as u64
                    && tail.crc32c == crc32c::crc32c(&file[header_bytes..]) =>
            {
                let checksum = crc32c::crc32c(&file);
                file.extend(tail.length.to_le_bytes().into_iter().chain(checksum.to_le_bytes()));
                return Ok(file);
            }
            _ => return Err(failed("the transfer was incomplete or corrupt")),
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
