//! The methods for backups, and for the tasks of the backup daemons. See `docs/guides/backups.md`.

use super::{Cluster, Error, Result, Volume};
use crate::records::{self, Commit, refusal};
use crate::v1;
use backup::tiers::Standby;
use backup::{
    BackupWork, Catalog, CatalogEntry, DrillResult, DrillWork, Policy, PolicyStatus, Record,
    RepositoryConfig, RestoreWork, Stored, Task, TaskId, TaskState, Work, volume_record_name,
};
use proto::error::{ErrorCode, Failure};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// How long the command of a drill may run.
const DRILL_TIMEOUT_MS: u64 = 3_600_000;

/// Returns the part of a task's result at this JSON pointer.
fn result_of<T: DeserializeOwned>(task: &Task, pointer: &str) -> Result<T> {
    let value = task.result.pointer(pointer).and_then(|value| T::deserialize(value).ok());
    value.ok_or(Error::UnreadableResult(task.id))
}

pub(super) fn by_name<T>(records: Vec<Stored<T>>) -> BTreeMap<String, T> {
    records.into_iter().map(|record| (record.name, record.value)).collect()
}

impl Cluster {
    /// Returns the settings of the backup repositories by name, without their keys and credentials.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_repositories(&self) -> Result<BTreeMap<String, RepositoryConfig>> {
        Ok(by_name(records::list(&self.control).await?))
    }

    /// Backs up a volume, or a snapshot given as `VOLUME@SNAPSHOT`, and waits for the end. The backup never expires.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// let backup = cluster.create_backup("offsite", "data").await?;
    /// println!("Uploaded {} bytes", backup.uploaded_bytes);
    /// cluster.restore_backup("offsite", &backup.id, client::Volume::new("data-restored")).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found, and like [`Cluster::run_task`].
    pub async fn create_backup(&self, repository: &str, volume: &str) -> Result<CatalogEntry> {
        let (volume, snapshot) =
            volume.split_once('@').map_or((volume, None), |(volume, name)| (volume, Some(name.into())));
        self.volume(volume).await?;
        let work = BackupWork {
            repository: repository.into(),
            volumes: vec![volume.into()],
            snapshot,
            ..Default::default()
        };
        result_of(&self.run_task(Work::Backup(work)).await?, "/backups/0")
    }

    /// Lists the newest 400 backups of a volume, oldest first. The volume need not exist any more.
    ///
    /// # Errors
    ///
    /// Fails if the repository is not found.
    pub async fn list_backups(&self, repository: &str, volume: &str) -> Result<Vec<CatalogEntry>> {
        records::repository(
            &records::read(&self.control, &RepositoryConfig::key(repository)).await?,
            repository,
        )?;
        let catalog = records::get::<Catalog>(&self.control, &volume_record_name(repository, volume)).await?;
        Ok(catalog.map(|catalog| catalog.value.backups).unwrap_or_default())
    }

    /// Restores a backup into a new volume, and waits until that can be attached. `backup` is an ID, or the name of a
    /// volume for its newest backup.
    ///
    /// The new volume may be larger than the original, and is configured like it unless `volume` says otherwise.
    ///
    /// # Errors
    ///
    /// Fails if the backup is not found or is damaged, if the name is taken, and like [`Cluster::run_task`].
    pub async fn restore_backup(&self, repository: &str, backup: &str, volume: Volume) -> Result<v1::Volume> {
        let Volume { name, size, properties, labels } = volume;
        let (repository, backup) = (repository.into(), backup.into());
        let work = RestoreWork { repository, backup, volume: name.clone(), size, properties, bwlimit: None };
        self.run_task(Work::Restore(work)).await?;
        if labels.is_empty() {
            return self.volume(&name).await;
        }
        self.update_volume(Volume { labels, ..Volume::new(name) }).await
    }

    /// Restores a backup into a scratch volume, checks it, and returns the measurements. `command` names an executable
    /// in `/etc/blockd/hooks` that may take an hour to check the volume.
    ///
    /// # Errors
    ///
    /// Fails if the drill does, and like [`Cluster::run_task`].
    pub async fn drill_backup(
        &self,
        repository: &str,
        backup: &str,
        command: Option<&str>,
    ) -> Result<DrillResult> {
        let (repository, backup, command) = (repository.into(), backup.into(), command.map(String::from));
        let work = DrillWork { repository, backup, command, timeout_ms: DRILL_TIMEOUT_MS, bwlimit: None };
        result_of(&self.run_task(Work::Drill(work)).await?, "")
    }

    /// Deletes the backup with this ID. The repository's daily upkeep frees the space.
    ///
    /// # Errors
    ///
    /// Fails if the backup is not found, if a standby or a cold volume needs it, and like [`Cluster::run_task`].
    pub async fn delete_backup(&self, repository: &str, id: &str) -> Result<()> {
        self.run_task(Work::Delete { repository: repository.into(), backups: vec![id.into()] })
            .await
            .map(drop)
    }

    /// Creates or replaces a backup policy. Its `created_ms` is set to the current time, and its retention also
    /// applies to the backups of the policy that it replaces.
    ///
    /// # Errors
    ///
    /// Fails if the repository is not found, or if the name, a hook's name or the selector is invalid.
    pub async fn set_backup_policy(&self, name: &str, policy: Policy) -> Result<()> {
        policy.selector.as_deref().map(str::parse::<crate::selector::Selector>).transpose()?;
        let hooks = policy.hooks.iter().flat_map(|hooks| [&hooks.freeze, &hooks.thaw]);
        let hooks = hooks.chain(policy.drills.iter().map(|drills| &drills.command)).flatten();
        hooks.map(String::as_str).chain([name]).try_for_each(check_name)?;
        let known = records::read(&self.control, RepositoryConfig::PREFIX).await?;
        let repository = records::repository(&known, &policy.repository)?;
        let commit = Commit::new()
            .expect::<RepositoryConfig>(&repository.name, repository.version)
            .put(name, &Policy { created_ms: records::now_ms(), ..policy })
            .event("BackupPolicyCreated", &format!("Set backup policy {name}"));
        Ok(commit.send(&self.control).await.map(drop)?)
    }

    /// Returns the backup policies by name.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_backup_policies(&self) -> Result<BTreeMap<String, Policy>> {
        Ok(by_name(records::list(&self.control).await?))
    }

    /// Deletes a backup policy. Its backups and snapshots are kept, and no longer expire.
    ///
    /// # Errors
    ///
    /// Fails if the policy is not found.
    pub async fn delete_backup_policy(&self, name: &str) -> Result<()> {
        if records::get::<Policy>(&self.control, name).await?.is_none() {
            let message = format!("backup policy {name} does not exist");
            return Err(
                refusal(ErrorCode::UNKNOWN_BACKUP_POLICY, message, "blockctl backup policy list").into()
            );
        }
        let commit = Commit::new().delete::<Policy>(name).delete::<PolicyStatus>(name);
        let commit = commit.event("BackupPolicyDeleted", &format!("Deleted backup policy {name}"));
        Ok(commit.send(&self.control).await.map(drop)?)
    }

    /// Returns the standbys by name. [`Standby::lag_ms`] gives the age of their data.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_standbys(&self) -> Result<BTreeMap<String, Standby>> {
        Ok(by_name(records::list(&self.control).await?))
    }

    /// Queues any work for the backup daemons, such as a verification or the backup of a group, and returns at once.
    ///
    /// # Errors
    ///
    /// Fails if the work's repository is not found, or if no node has started a backup daemon.
    pub async fn start_task(&self, work: Work) -> Result<TaskId> {
        records::check_runnable(&records::read(&self.control, backup::WATCHED).await?, &work)?;
        Ok(records::submit(&self.control, work).await?)
    }

    /// Waits for the end of a task, without a time limit. Dropping the future does not cancel the task.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TaskFailed`] if the task fails, is cancelled, or has been forgotten.
    pub async fn wait_for_task(&self, id: TaskId) -> Result<Task> {
        let failure = match records::follow(&self.control, id, |_| true).await? {
            Some(task) if task.state == TaskState::Done => return Ok(task),
            Some(Task { state: TaskState::Failed, failure: Some(failure), .. }) => failure,
            Some(_) => Failure::new(ErrorCode::TASK_INTERRUPTED, "it was cancelled"),
            None => Failure::new(ErrorCode::UNKNOWN_TASK, "it does not exist"),
        };
        Err(Error::TaskFailed { task: id, detail: Box::new(failure.into()) })
    }

    /// Starts a task and waits for its end.
    ///
    /// # Errors
    ///
    /// Fails like [`Cluster::start_task`] and [`Cluster::wait_for_task`].
    pub async fn run_task(&self, work: Work) -> Result<Task> {
        self.wait_for_task(self.start_task(work).await?).await
    }

    /// Lists the tasks that have not ended, and the recent ones that have, with their progress. The oldest is first.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_tasks(&self) -> Result<Vec<Task>> {
        Ok(by_name(records::list(&self.control).await?).into_values().collect())
    }

    /// Asks a task to stop. Returns false if it does not exist or has already ended.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn cancel_task(&self, id: TaskId) -> Result<bool> {
        Ok(records::cancel(&self.control, id).await?)
    }
}

pub(super) fn check_name(name: &str) -> Result<()> {
    if backup::is_valid_name(name) {
        return Ok(());
    }
    Err(Error::InvalidArgument(format!(
        "{name:?} is not a name of at most 64 letters, digits, '-', '_' or '.'"
    )))
}
