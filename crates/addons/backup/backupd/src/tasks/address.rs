//! Binds a repository's name to its ID, and changes the address at which the cluster finds it.
//!
//! The leader refuses other changes of the repository meanwhile, and its other tasks do not run.

use crate::repositories::{self, Repo};
use crate::transfer::with_progress;
use crate::{Error, Job, Outcome, Result, proxmox_storages};
use client::backup_rows::{self, Commit};
use errors::ErrorCode;
use grpc::v1::EventKind;
use proto::text::{abbreviate, count};
use repository::{Control, Kind, Repository};
use schema::rows::{
    Catalog, ProposedAccess, RepositoryConfig, RepositoryResult, RepositorySecret, RepositoryStatus,
};
use std::collections::BTreeSet;

/// If a repository is being added by the name of a Proxmox VE storage, stores the address and the login of its share.
pub async fn resolve(job: &Job, name: &str) -> Result<()> {
    let config = backup_rows::get::<RepositoryConfig>(&job.daemon.control, name).await?;
    let secret = backup_rows::get::<RepositorySecret>(&job.daemon.control, name).await?;
    if let Some((mut config, mut secret)) = config.zip(secret)
        && proxmox_storages::resolve(&job.daemon, &mut config.value, &mut secret.value).await?
    {
        job.commit(Commit::new().put(name, &config.value).put(name, &secret.value)).await?;
    }
    Ok(())
}

/// Records the ID of a repository that is being added, which makes all nodes check it. Returns the new settings.
pub async fn register(job: &Job, repo: &Repo) -> Result<RepositoryConfig> {
    repo.check_lock().await?;
    let mut known = backup_rows::list::<RepositoryConfig>(&job.daemon.control).await?;
    // An earlier state is read-only, so it can be added beside the repository itself.
    known.retain(|other| other.value.as_of_ms == repo.config.as_of_ms);
    if let Some(twin) = known.iter().find(|other| other.name != repo.name && other.value.id == repo.id()) {
        let message = format!("the cluster already knows the repository at {} as {}", repo.url(), twin.name);
        let fix = format!("if it has moved, run: blockctl repository set {} --url {}", twin.name, repo.url());
        return Err(Error::new(ErrorCode::REPOSITORY_IN_USE, message).fix(fix));
    }
    repositories::metadata_key(&job.daemon).await?;
    let witness = repo.advance_witness(&repo.cluster, 0).await.unwrap_or(0);
    let config = RepositoryConfig { id: repo.id().into(), witness, ..repo.config.clone() };
    job.commit(Commit::new().put(&repo.name, &config)).await?;
    Ok(config)
}

/// Checks the proposed address and credentials, and puts them into force with the end of the task.
pub async fn change(job: &Job, name: &str, old: RepositoryConfig) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let stored = backup_rows::get::<RepositorySecret>(&daemon.control, name).await?;
    let Some(RepositorySecret { key, proposed: Some(proposed), .. }) = stored.map(|stored| stored.value)
    else {
        let message = format!("the new settings of repository {name} were lost");
        return Err(Error::new(ErrorCode::TASK_INTERRUPTED, message).fix("run the command again"));
    };
    let ProposedAccess { mut config, force, access_key_id, secret_access_key } = proposed;
    let mut secret = RepositorySecret { key, access_key_id, secret_access_key, proposed: None };
    proxmox_storages::resolve(daemon, &mut config, &mut secret).await?;
    let (location, key) = repositories::locate(daemon, &config, &secret).await?;
    location.check_outside_cluster().await?;
    let found = repositories::reach(location, key).await.map_err(|error| {
        error.cause(format!("host {} has tried the new settings, and the old ones remain", daemon.node))
    })?;
    repositories::check_identity(name, &config, &found)?;
    found.check_lock().await?;
    if !force && (config.url != old.url || config.endpoint != old.endpoint) {
        check_complete(job, name, &found).await?;
    }
    let (cluster, _) = repositories::identify_cluster(daemon).await?;
    if force && !config.is_read_only() {
        give_up_absent(job, name, &found, &cluster).await?;
    }
    let mut message = format!("Changed repository {name}, which is at {}", config.url);
    if let Some(lost) = &old.recovered_from
        && config.recovered_from.is_none()
    {
        take_over(job, &found.clone().with_time(daemon.now_ms()), lost, &cluster).await?;
        message = format!("Took over repository {name}, which this cluster can now write to");
    }
    config.id = found.id().into();
    config.witness = found.advance_witness(&cluster, old.witness).await.unwrap_or(0);
    let commit = Commit::new().put(name, &config).put(name, &secret);
    let result = RepositoryResult { url: config.url, created: false, backups: None };
    Ok(Outcome::new(message, &result).with(commit).logged(EventKind::RepositoryChanged))
}

/// Gives `cluster` the names of the volumes that the cluster `lost` owns. Any third cluster keeps its own.
async fn take_over(job: &Job, repository: &Repository, lost: &str, cluster: &str) -> Result<()> {
    job.step("taking over the backups of the old site");
    let mut backups = repository.list(None).await?.backups;
    backups.retain(|backup| backup.kind == Kind::Volume);
    for volume in BTreeSet::from_iter(backups.into_iter().map(|backup| backup.volume)) {
        let owner = match repository.owner(&volume).await {
            // One corrupt record must not keep all other volumes from being backed up.
            Err(repository::Error::Damaged(_)) => continue,
            result => result?,
        };
        // An interrupted promotion may have changed the owner without stopping the old site's running backup.
        if owner.is_some_and(|owner| owner.cluster == lost || owner.cluster == cluster) {
            repository.promote(&volume, cluster).await?;
        }
    }
    Ok(())
}

async fn known_backups(job: &Job, name: &str) -> Result<Vec<String>> {
    let mut catalogs = backup_rows::list::<Catalog>(&job.daemon.control).await?;
    catalogs.retain(|catalog| catalog.value.repository == name);
    Ok(catalogs.into_iter().flat_map(|catalog| catalog.value.backups).map(|backup| backup.id).collect())
}

/// Leaves a receipt for each known backup that `found` lacks, because the administrator has chosen to do without them.
async fn give_up_absent(job: &Job, name: &str, found: &Repository, cluster: &str) -> Result<()> {
    let listed = found.backup_ids().await?;
    for id in known_backups(job, name).await? {
        if listed.binary_search(&id).is_err() {
            found.acknowledge_absence(&id, cluster).await?;
        }
    }
    Ok(())
}

/// Fails unless `found` has every intact backup that the cluster knows. An old or unfinished copy has the right ID too.
async fn check_complete(job: &Job, name: &str, found: &Repository) -> Result<()> {
    job.step("looking for the backups at the new address");
    let control = Control::default();
    let intact =
        with_progress(job, &control, repository::cluster::verify(found, None, true, &control)).await?.intact;
    let status: RepositoryStatus = job.daemon.state().value(name).unwrap_or_default();
    let accounted: BTreeSet<String> = intact.into_iter().chain(status.damaged).collect();
    let known = known_backups(job, name).await?.into_iter();
    let missing = Vec::from_iter(known.filter(|id| !accounted.contains(id)));
    if missing.is_empty() {
        return Ok(());
    }
    let message = format!("the copy of repository {name} at {} is incomplete", found.url());
    Err(Error::new(ErrorCode::WRONG_REPOSITORY, message)
        .cause(format!("it lacks data of {}: {}", count(missing.len(), "backup"), abbreviate(&missing)))
        .fix("copy the repository again, or add --allow-missing to do without these backups"))
}
