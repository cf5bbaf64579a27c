//! The other places that may have the content of a damaged chunk: the backup's volume, its snapshots, and its backups in
//! other repositories.
//!
//! The repository accepts a chunk only by its hash. The donors must still belong to the same disk, because a restore that
//! succeeds would otherwise show that another guest has that data.

use crate::connection::Connection;
use crate::repositories::{self, Repo};
use crate::{Daemon, Job, Result, volumes};
use bytes::Bytes;
use client::backup_rows;
use grpc::v1;
use nbd::wire::allocation;
use repository::cluster::{VOLUME_ID, lineage};
use repository::{BoxFuture, Donors, Manifest, Reader};
use schema::rows::{Lineage, RepositoryConfig};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use tokio::sync::OnceCell;

/// The most snapshots that are opened, and the most backups in each other repository.
const DONORS_MAX: usize = 16;

/// Returns the volumes of this cluster that the backup was made of, or that a restore has put in their place.
async fn own_volumes(daemon: &Daemon, repo: &Repo, backup: &Manifest) -> Result<Vec<v1::VolumeSummary>> {
    // Another cluster can write any volume's ID and lineage into its backup.
    if backup.cluster != repo.cluster {
        return Ok(Vec::new());
    }
    let rows = backup_rows::list::<Lineage>(&daemon.control).await?;
    let rows = rows.into_iter().filter(|row| row.value.id == lineage(backup)).map(|row| row.name);
    let ids = BTreeSet::from_iter(rows.chain(backup.properties.get(VOLUME_ID).cloned()));
    let mut volumes = volumes::list(daemon).await?;
    volumes.retain(|volume| ids.contains(&volume.id.to_string()));
    Ok(volumes)
}

/// Returns the snapshots of a backup's own volumes, beginning with those that are probably most like it.
pub async fn own_snapshots(
    daemon: &Daemon,
    repo: &Repo,
    backup: &Manifest,
) -> Result<Vec<(u64, v1::Snapshot)>> {
    let mut snapshots = Vec::new();
    for volume in own_volumes(daemon, repo, backup).await? {
        let own = volumes::snapshots(daemon, &volume.name).await?;
        snapshots.extend(own.into_iter().map(|snapshot| (volume.id, snapshot)));
    }
    snapshots.sort_by_key(|(_, snapshot)| {
        let is_equal = snapshot.marks().backups.get(&repo.name) == Some(&backup.id);
        (!is_equal, (snapshot.created_ms / 1000).abs_diff(backup.time))
    });
    Ok(snapshots)
}

enum Donor {
    Snapshot(Connection),
    Backup(Box<Reader>),
}

/// The donors for some backups of one lineage. They are opened when the first damaged chunk is met.
pub struct Elsewhere {
    daemon: Arc<Daemon>,
    repo: Repo,
    /// Never empty. The last one decides the order of the snapshots.
    backups: Vec<Manifest>,
    donors: OnceCell<Vec<Donor>>,
    /// The name of the snapshots through which the volumes' current contents are read.
    snapshot_name: String,
    /// Those that were taken.
    taken: Mutex<Vec<v1::Snapshot>>,
}

impl Elsewhere {
    pub fn new(job: &Job, repo: &Repo, backups: Vec<Manifest>) -> Elsewhere {
        Elsewhere {
            daemon: job.daemon.clone(),
            repo: repo.clone(),
            backups,
            donors: OnceCell::new(),
            snapshot_name: format!("repair-{}", job.tag()),
            taken: Mutex::default(),
        }
    }

    /// Deletes the snapshots that the search has taken. If that fails, the volume's next backup does it.
    pub async fn close(self) {
        drop(self.donors);
        let taken = std::mem::take(&mut *os::locked(&self.taken));
        for snapshot in taken {
            if let Err(error) = volumes::try_delete_snapshot(&self.daemon, &snapshot).await {
                tracing::warn!(%error, "cannot delete the snapshot of a repair");
            }
        }
    }

    /// A donor that cannot be opened is left out, because the others may have the data.
    async fn open(&self) -> Vec<Donor> {
        let mut donors = Vec::new();
        if let Err(error) = self.open_snapshots(&mut donors).await {
            tracing::warn!(%error, "cannot search the snapshots for damaged data");
        }
        let state = self.daemon.state();
        for (name, config) in state.named::<RepositoryConfig>() {
            if name != self.repo.name
                && config.connected
                && let Err(error) = self.open_backups(name, &mut donors).await
            {
                tracing::warn!(%error, repository = name, "cannot search another repository for damaged data");
            }
        }
        donors
    }

    async fn open_snapshots(&self, donors: &mut Vec<Donor>) -> Result<()> {
        let Some(backup) = self.backups.last() else { return Ok(()) };
        let mut snapshots = own_snapshots(&self.daemon, &self.repo, backup).await?;
        snapshots.truncate(DONORS_MAX);
        snapshots.extend(self.snapshot_current_contents(backup).await?);
        for (volume, snapshot) in snapshots {
            let (volume_name, name) = volumes::names(&snapshot);
            let opened =
                Connection::open(&self.daemon, &format!("{volume_name}@{name}"), allocation::NAME).await;
            // The name may have passed to another guest's volume since the listing.
            if let Ok(connection) = opened
                && crate::transfer::has_reached(&self.daemon, &connection, volume, &snapshot, None).await?
            {
                donors.push(Donor::Snapshot(connection));
            }
        }
        Ok(())
    }

    /// A guest may have the volume attached, and only a snapshot can be read beside it.
    async fn snapshot_current_contents(&self, backup: &Manifest) -> Result<Vec<(u64, v1::Snapshot)>> {
        let mut snapshots = Vec::new();
        let own = own_volumes(&self.daemon, &self.repo, backup).await?;
        for volume in own.into_iter().filter(|volume| volume.hold.is_none()) {
            let marks = v1::Marks { repository: Some(self.repo.name.clone()), ..Default::default() };
            let purpose = v1::SnapshotPurpose::Backup;
            match volumes::create_snapshots(&self.daemon, &[volume.name], &self.snapshot_name, purpose, marks)
                .await
            {
                Ok(created) => {
                    os::locked(&self.taken).extend_from_slice(&created);
                    snapshots.extend(created.into_iter().map(|snapshot| (volume.id, snapshot)));
                }
                Err(error) => tracing::warn!(%error, "cannot search a volume for damaged data"),
            }
        }
        Ok(snapshots)
    }

    async fn open_backups(&self, repository: &str, donors: &mut Vec<Donor>) -> Result<()> {
        let Some(model) = self.backups.last() else { return Ok(()) };
        let other = repositories::open(&self.daemon, repository).await?;
        let mut found = other.list(None).await?.backups;
        found.retain(|backup| backup.cluster == model.cluster && lineage(backup) == lineage(model));
        found.sort_by_key(|backup| {
            self.backups.iter().map(|damaged| damaged.time.abs_diff(backup.time)).min()
        });
        for backup in found.iter().take(DONORS_MAX) {
            donors.extend(other.reader(&backup.id, None).await.ok().map(Box::new).map(Donor::Backup));
        }
        Ok(())
    }
}

impl Donors for Elsewhere {
    fn read(&self, index: usize, range: Range<u64>) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let donor = self.donors.get_or_init(|| self.open()).await.get(index)?;
            let size = match donor {
                Donor::Snapshot(connection) => connection.size,
                Donor::Backup(reader) => reader.size(),
            };
            let length = usize::try_from(range.end.min(size).saturating_sub(range.start)).unwrap_or(0);
            let data = match donor {
                _ if length == 0 => None,
                Donor::Snapshot(connection) => connection.read(range.start, length).await.ok(),
                Donor::Backup(reader) => reader.read_at(range.start, length).await.ok(),
            };
            Some(data.unwrap_or_default())
        })
    }
}
