//! The methods for backups, and for listing and cancelling jobs. See `docs/guides/backups.md`.

use super::{Cluster, Error, JobId, Result, Volume};
use crate::control::{Rpc, request_id};
use crate::v1;
use schema::rows::{BackupResult, DrillResult};

impl Cluster {
    /// Returns the settings of the backup repositories by name, without their keys and credentials.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_repositories(&self) -> Result<Vec<v1::Repository>> {
        Ok(self.control.call(v1::ListRequest {}, Rpc::list_repositories).await?.repositories)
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
    /// Fails if the volume is not found, and like [`Cluster::wait_for_job`].
    pub async fn create_backup(&self, repository: &str, volume: &str) -> Result<v1::VolumeBackup> {
        let request = v1::StartBackupRequest {
            repository: Some(repository.into()),
            volumes: vec![volume.into()],
            request_id: request_id(),
            ..Default::default()
        };
        let job = self.finish(self.control.call(request, Rpc::start_backup).await?).await?;
        let backup = job.result::<BackupResult>().and_then(|result| result.backups.into_iter().next());
        Ok(backup.ok_or(Error::UnreadableResult(JobId(job.id)))?.to_api(&[]))
    }

    /// Lists the newest 400 backups of a volume, oldest first. The volume need not exist any more.
    ///
    /// # Errors
    ///
    /// Fails if the repository is not found.
    pub async fn list_backups(&self, repository: &str, volume: &str) -> Result<Vec<v1::VolumeBackup>> {
        let request =
            v1::ListBackupsRequest { repository: Some(repository.into()), name: Some(volume.into()) };
        Ok(self.control.call(request, Rpc::list_backups).await?.backups)
    }

    /// Restores a backup into a new volume, and waits until that can be attached. `backup` is an ID, or the name of a
    /// volume for its newest backup.
    ///
    /// The new volume may be larger than the original, and is configured like it unless `volume` says otherwise.
    ///
    /// # Errors
    ///
    /// Fails if the backup is not found or is damaged, if the name is taken, and like [`Cluster::wait_for_job`].
    pub async fn restore_backup(&self, repository: &str, backup: &str, volume: Volume) -> Result<v1::Volume> {
        let Volume { name, size, properties, labels } = volume;
        let request = v1::StartRestoreRequest {
            repository: Some(repository.into()),
            backup: backup.into(),
            name: name.clone(),
            size,
            properties,
            request_id: request_id(),
            ..Default::default()
        };
        self.finish(self.control.call(request, Rpc::start_restore).await?).await?;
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
    /// Fails if the drill does, and like [`Cluster::wait_for_job`].
    pub async fn drill_backup(
        &self,
        repository: &str,
        backup: &str,
        command: Option<&str>,
    ) -> Result<v1::Drill> {
        let request = v1::StartDrillRequest {
            repository: Some(repository.into()),
            backup: backup.into(),
            command: command.map(String::from),
            request_id: request_id(),
            ..Default::default()
        };
        let job = self.finish(self.control.call(request, Rpc::start_drill).await?).await?;
        Ok(job.result::<DrillResult>().ok_or(Error::UnreadableResult(JobId(job.id)))?.to_api())
    }

    /// Deletes the backup with this ID. The repository's daily upkeep frees the space.
    ///
    /// # Errors
    ///
    /// Fails if the backup is not found, if a standby or a cold volume needs it, and like [`Cluster::wait_for_job`].
    pub async fn delete_backup(&self, repository: &str, id: &str) -> Result<()> {
        let request = v1::DeleteBackupsRequest {
            repository: Some(repository.into()),
            backups: vec![id.into()],
            request_id: request_id(),
        };
        self.finish(self.control.call(request, Rpc::delete_backups).await?).await.map(drop)
    }

    /// Returns what a plan would cost and which points it would delete, and changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if the plan is invalid, or if one of its repositories is not found.
    pub async fn preview_plan(&self, plan: v1::PlanSpec) -> Result<v1::PlanPreview> {
        Ok(self.control.call(v1::PreviewPlanRequest { spec: Some(plan) }, Rpc::preview_plan).await?)
    }

    /// Creates or replaces a protection plan.
    ///
    /// # Errors
    ///
    /// Fails like [`Cluster::preview_plan`], and if the plan would delete existing points, unless `confirmation` is
    /// that of its preview.
    pub async fn set_plan(&self, plan: v1::PlanSpec, confirmation: Option<String>) -> Result<()> {
        let confirmation = confirmation.unwrap_or_default();
        let request = v1::SetPlanRequest { spec: Some(plan), confirmation, request_id: request_id() };
        Ok(self.control.call(request, Rpc::set_plan).await.map(drop)?)
    }

    /// Returns the plans by name.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_plans(&self) -> Result<Vec<v1::ProtectionPlan>> {
        Ok(self.control.call(v1::ListRequest {}, Rpc::list_plans).await?.plans)
    }

    /// Deletes a plan. Its backups and snapshots are kept, and no longer expire.
    ///
    /// # Errors
    ///
    /// Fails if the plan is not found.
    pub async fn delete_plan(&self, name: &str) -> Result<()> {
        let request = v1::NameRequest { name: name.into(), request_id: request_id() };
        Ok(self.control.call(request, Rpc::delete_plan).await.map(drop)?)
    }

    /// Returns the standbys by name. `lag_ms` gives the age of their data.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_standbys(&self) -> Result<Vec<v1::Standby>> {
        Ok(self.control.call(v1::ListRequest {}, Rpc::list_standbys).await?.standbys)
    }

    /// Waits for the job that a call has started. Returns an empty job if the call needed none.
    pub(super) async fn finish(&self, accepted: v1::Accepted) -> Result<v1::Job> {
        let Some(job) = accepted.jobs.first() else { return Ok(v1::Job::default()) };
        self.wait_for_job(JobId(*job)).await
    }

    /// Lists the jobs that have not ended, and the recent ones that have, with their progress. The oldest is first.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_jobs(&self) -> Result<Vec<v1::Job>> {
        Ok(self.control.call(v1::ListJobsRequest {}, Rpc::list_jobs).await?.jobs)
    }

    /// Asks a job to stop.
    ///
    /// # Errors
    ///
    /// Fails if the job is not found or has already ended.
    pub async fn cancel_job(&self, job: JobId) -> Result<()> {
        let request = v1::CancelJobRequest { id: job.0, request_id: request_id() };
        Ok(self.control.call(request, Rpc::cancel_job).await.map(drop)?)
    }
}
