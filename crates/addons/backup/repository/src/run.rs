//! The registration of a running backup, and its commit.
//!
//! A run's record is written once. Deleting it *fences* the run, which then cannot commit. Anyone may do that at
//! any time without harm to the repository, so clocks only influence how often work is wasted.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::split_damage;
use crate::format::manifest::is_id;
use crate::format::{COMMITS, HEARTBEATS, MANIFESTS, RUNS, path, unique};
use crate::{BackupRequest, Error, Manifest, Repository, Result};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    volume: String,
    cluster: String,
    resume: Option<String>,
    /// When the first of the interrupted attempts registered, by the storage's clock.
    since_ms: Option<i64>,
}

/// A run as other processes see it.
struct Registered {
    id: String,
    /// `None` if the record is corrupt.
    record: Option<Record>,
    /// Objects written since this time may be the run's uploads.
    since_ms: i64,
}

/// A backup that this process is running.
pub(crate) struct Run<'a> {
    repository: &'a Repository,
    request: &'a BackupRequest,
    /// The ID of the run and of the backup that it will commit.
    pub id: String,
    pub term: u64,
}

impl<'a> Run<'a> {
    /// Registers a run, and fences the earlier attempts that it resumes.
    pub async fn register(repository: &'a Repository, request: &'a BackupRequest) -> Result<Self> {
        let BackupRequest { volume, cluster, resume, .. } = request;
        let term = repository.claim(volume, cluster).await?.term;
        let mut earlier = Vec::new();
        if resume.is_some() {
            earlier = repository.runs(&repository.id_prefix(volume)).await?;
            let same = |run: &Record| (&run.volume, &run.cluster, &run.resume) == (volume, cluster, resume);
            earlier.retain(|run| run.record.as_ref().is_some_and(same));
        }
        let since_ms = earlier.iter().map(|run| run.since_ms).min();
        let record =
            Record { volume: volume.clone(), cluster: cluster.clone(), resume: resume.clone(), since_ms };
        let id = repository.new_id(volume);
        repository.put_json(&path(RUNS, &id), &record).await?;
        for run in earlier {
            repository.fence(&run.id).await?;
        }
        Ok(Self { repository, request, id, term })
    }

    /// Shows that the run is alive. It returns only when the run can no longer commit.
    pub async fn heartbeat(&self) -> Error {
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            let result = match self.check().await {
                Ok(()) => self.repository.put_marker(&path(HEARTBEATS, &self.id)).await,
                Err(error @ (Error::Fenced { .. } | Error::NotOwner { .. })) => return error,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                tracing::warn!(%error, backup = %self.id, "cannot write the heartbeat of a backup");
            }
        }
    }

    /// Reads the storage's clock, in milliseconds since 1970.
    pub async fn storage_time_ms(&self) -> Result<u64> {
        let name = path(HEARTBEATS, &self.id);
        self.repository.put_marker(&name).await?;
        let written = self.repository.storage.head(&name).await?.ok_or_else(|| self.fenced())?;
        Ok(written.modified_ms.max(0).cast_unsigned())
    }

    fn fenced(&self) -> Error {
        Error::Fenced { volume: self.request.volume.clone() }
    }

    async fn is_registered(&self) -> Result<bool> {
        self.repository.storage.exists(&path(RUNS, &self.id)).await
    }

    async fn check(&self) -> Result<()> {
        let owner = self.repository.require_owner(&self.request.volume, &self.request.cluster).await?;
        if owner.term == self.term && self.is_registered().await? { Ok(()) } else { Err(self.fenced()) }
    }

    /// Publishes the backup. All its data objects must be durable.
    pub async fn commit(&self, manifest: &Manifest) -> Result<()> {
        let storage = &self.repository.storage;
        let name = path(MANIFESTS, &self.id);
        self.repository.put_json(&name, manifest).await?;
        // If the run is still registered now, every prune that stops waiting for it will see the manifest.
        if let Err(error) = self.check().await {
            storage.delete(&name).await?;
            return Err(error);
        }
        if let Some(until_ms) = manifest.locked_until_ms {
            storage.lock(&name, until_ms).await?;
        }
        self.repository.put_commit_marker(manifest).await?;
        // If it is still registered now, no prune has taken the manifest for abandoned.
        if self.is_registered().await? {
            if let Some(until_ms) = manifest.locked_until_ms {
                storage.lock(&path(COMMITS, &self.id), until_ms).await?;
            }
            return Ok(());
        }
        if !storage.exists(&name).await? {
            storage.delete(&path(COMMITS, &self.id)).await?;
        }
        self.check().await.and(Err(self.fenced()))
    }

    /// Removes the registration. If that fails, a later prune removes it.
    pub async fn end(&self) {
        if let Err(error) = self.repository.fence(&self.id).await {
            tracing::warn!(%error, backup = %self.id, "cannot remove the registration of a backup");
        }
    }
}

impl Repository {
    async fn runs(&self, prefix: &str) -> Result<Vec<Registered>> {
        let mut runs = Vec::new();
        for entry in self.storage.list(RUNS).await? {
            if !is_id(&entry.name) || !entry.name.starts_with(prefix) {
                continue;
            }
            let record = match split_damage(self.get_json::<Record>(&path(RUNS, &entry.name)).await)? {
                Ok(None) => continue,
                Ok(record) => record,
                Err(_) => None,
            };
            let since_ms = record.as_ref().and_then(|record| record.since_ms).unwrap_or(entry.modified_ms);
            runs.push(Registered { id: entry.name, record, since_ms });
        }
        Ok(runs)
    }

    async fn fence(&self, id: &str) -> Result<()> {
        self.storage.delete_all(vec![path(RUNS, id), path(HEARTBEATS, id)]).await?;
        self.storage.sync_folder(RUNS).await
    }

    /// When the oldest running backup began, by the storage's clock.
    pub(crate) async fn oldest_run_ms(&self) -> Result<Option<i64>> {
        Ok(self.runs("").await?.iter().map(|run| run.since_ms).min())
    }

    pub(crate) async fn fence_other_clusters(&self, volume: &str, cluster: &str) -> Result<()> {
        for run in self.runs(&self.id_prefix(volume)).await? {
            if run.record.is_none_or(|record| record.volume == volume && record.cluster != cluster) {
                self.fence(&run.id).await?;
            }
        }
        Ok(())
    }

    /// Fences the runs that have shown no sign of life for `timeout`, and returns their IDs.
    pub(crate) async fn fence_stale(&self, timeout: Duration) -> Result<Vec<String>> {
        let heartbeats = self.storage.list(HEARTBEATS).await?;
        let mut runs = self.storage.list(RUNS).await?;
        runs.retain(|run| is_id(&run.name));
        for heartbeat in &heartbeats {
            match runs.iter_mut().find(|run| run.name == heartbeat.name) {
                Some(run) => run.modified_ms = run.modified_ms.max(heartbeat.modified_ms),
                None => self.storage.delete(&path(HEARTBEATS, &heartbeat.name)).await?,
            }
        }
        let mut fenced = Vec::new();
        if runs.is_empty() {
            return Ok(fenced);
        }
        // The ages are measured on the storage's clock, so a host with a wrong clock does not fence live runs.
        let probe = path(HEARTBEATS, &unique());
        self.put_from_reserve(&probe, bytes::Bytes::new()).await?;
        let now = self.storage.head(&probe).await?;
        self.storage.delete(&probe).await?;
        let Some(now) = now else { return Ok(fenced) };
        for run in runs {
            let age = u64::try_from(now.modified_ms.saturating_sub(run.modified_ms)).unwrap_or(0);
            if Duration::from_millis(age) >= timeout {
                self.fence(&run.name).await?;
                fenced.push(run.name);
            }
        }
        Ok(fenced)
    }
}
