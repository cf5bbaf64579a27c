//! [`Cluster`], the typed interface to the control plane. This file has its methods for volumes and snapshots.

mod backups;
mod cache;
mod definitions;
mod error;

mod keys;
mod recover;
mod spec;
mod tiers;
mod watch;

pub use error::{Error, Result};
pub use proto::JobId;
pub use spec::{Class, Destination, FailureDomain, Project, Volume};
pub use watch::{VolumeMetrics, Watch};

use crate::control::{Control, DEFAULT_TIMEOUT, Rpc, request_id};
use crate::discovery::discover;
use crate::follow::Follower;
use crate::requests::READY_TIMEOUT;
use crate::selector::Selector;
use crate::v1;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A snapshot may have to wait for an earlier one, for a session to open, and for a leader election.
const SEAL_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to a cluster. Its clones share their connections, and its methods need a Tokio runtime.
///
/// ```no_run
/// use client::{Cluster, GIB, MB, Volume};
///
/// # async fn example() -> client::Result<()> {
/// let cluster = Cluster::connect().await?;
/// let data = Volume::new("data").with_size(100 * GIB).with_iops(3000).with_throughput(125 * MB);
/// cluster.create_volume(data.with_encryption(true).with_label("app", "shop")).await?;
/// for volume in cluster.list_volumes(Some("app=shop")).await? {
///     cluster.create_snapshot(&volume.name, "monday").await?;
/// }
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Every method retries across a change of the leader, and no change takes effect twice. It returns
/// [`Error::Control`] if no leader responds in time, or if the caller's role does not allow the request. The methods
/// document only their other errors, most of which are [refusals](Error::refusal) by metad.
#[derive(Clone)]
pub struct Cluster {
    control: Arc<Control>,
}

impl From<Control> for Cluster {
    fn from(control: Control) -> Cluster {
        Cluster { control: Arc::new(control) }
    }
}

impl Cluster {
    /// Connects to the cluster that `blockctl` would use: through the local metad's socket, or else as the environment
    /// and the configuration file say. [`discover`] has the details.
    ///
    /// # Errors
    ///
    /// Fails if no cluster is configured, or if no metad responds.
    pub async fn connect() -> Result<Cluster> {
        Cluster::open(&[], None).await
    }

    /// Connects to the given metads, as `blockctl --endpoint` does. Each is the absolute path of a socket, or
    /// `HOST:PORT`.
    ///
    /// # Errors
    ///
    /// Fails if no metad responds, or if there is no configuration file with the credential that TCP needs.
    pub async fn connect_to(endpoints: &[&str]) -> Result<Cluster> {
        let endpoints: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
        Cluster::open(&endpoints, None).await
    }

    /// Connects with a configuration file from `blockctl user create`, as `blockctl --config` does.
    ///
    /// # Errors
    ///
    /// Fails if the file or its credential is unreadable or invalid, or if no metad responds.
    pub async fn connect_with_config(path: impl AsRef<Path>) -> Result<Cluster> {
        Cluster::open(&[], Some(path.as_ref())).await
    }

    async fn open(endpoints: &[String], config: Option<&Path>) -> Result<Cluster> {
        let control = discover(endpoints, config, DEFAULT_TIMEOUT)?;
        control.call(v1::MetadRequest::default(), Rpc::metad).await?;
        Ok(control.into())
    }

    /// Returns the underlying client, for the calls that have no method here.
    #[must_use]
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// Creates an empty volume, and waits until it can be attached.
    ///
    /// # Errors
    ///
    /// Fails if the name is [taken](Error::is_conflict), the size is missing, a value is invalid, a quota would be
    /// exceeded, the pool has too few nodes, or the volume is to be encrypted and the wrapping key is unavailable. After
    /// [`Error::NotReady`], the volume exists.
    pub async fn create_volume(&self, volume: Volume) -> Result<v1::Volume> {
        let request = v1::CreateVolumeRequest {
            name: volume.name.clone(),
            size: volume.size.unwrap_or(0),
            config: volume.config(),
            request_id: request_id(),
            ..Default::default()
        };
        self.control.call(request, Rpc::create_volume).await?;
        self.wait_until_ready(&volume.name).await
    }

    /// Returns a volume.
    ///
    /// # Errors
    ///
    /// Fails if the volume is [not found](Error::is_not_found).
    pub async fn volume(&self, name: &str) -> Result<v1::Volume> {
        Ok(self.control.volume(name).await?)
    }

    /// Returns the effective properties of a volume by key, as `blockctl volume show --properties` does.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found.
    pub async fn volume_properties(&self, name: &str) -> Result<BTreeMap<String, v1::PropertyValue>> {
        let request = v1::GetPropertiesRequest { name: name.into() };
        let all = self.control.call(request, Rpc::get_properties).await?.properties.into_iter();
        Ok(all.map(|property| (property.key.clone(), property)).collect())
    }

    /// Lists all volumes, or those whose labels match a [`Selector`] such as `app=shop,!temporary`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidSelector`] if the selector is malformed or empty.
    pub async fn list_volumes(&self, selector: Option<&str>) -> Result<Vec<v1::VolumeSummary>> {
        let selector = selector.map(str::parse::<Selector>).transpose()?;
        let mut volumes = self.control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
        volumes.retain(|volume| selector.as_ref().is_none_or(|selector| selector.matches(volume)));
        Ok(volumes)
    }

    /// Changes the class, limits, copies and labels that `volume` sets, and then grows it if it sets a size. The volume
    /// may be in use. Fewer copies take effect without a confirmation.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// cluster.update_volume(client::Volume::new("data").with_iops(5000)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found or a value is invalid, and like [`Cluster::resize_volume`]. The pool
    /// and encryption are refused, because they apply only to a new volume.
    pub async fn update_volume(&self, volume: Volume) -> Result<v1::Volume> {
        let request = v1::SetVolumeRequest {
            name: volume.name.clone(),
            config: volume.config(),
            request_id: request_id(),
            ..Default::default()
        };
        self.control.call(request, Rpc::set_volume).await?;
        match volume.size {
            Some(size) => self.resize_volume(&volume.name, size).await,
            None => self.volume(&volume.name).await,
        }
    }

    /// Grows a volume to `size` bytes, and waits until the new space can be used. The volume may be attached, but NBD
    /// clients see the new size only when they reconnect.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found or is larger than `size`, or if a quota would be exceeded.
    pub async fn resize_volume(&self, name: &str, size: u64) -> Result<v1::Volume> {
        let request = v1::ResizeVolumeRequest {
            name: name.into(),
            size,
            request_id: request_id(),
            ..Default::default()
        };
        self.control.call(request, Rpc::resize_volume).await?;
        self.wait_until_ready(name).await
    }

    /// Moves a volume to the trash, or erases it if the cluster's setting `trash` is 0.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found, is attached, or has snapshots or clones.
    pub async fn delete_volume(&self, name: &str) -> Result<()> {
        let request =
            v1::DeleteVolumeRequest { name: name.into(), request_id: request_id(), ..Default::default() };
        self.control.call(request, Rpc::delete_volume).await?;
        Ok(())
    }

    /// Starts to move a volume, which stays online. Returns the job, unless no replica has to move.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// if let Some(job) = cluster.move_volume("data", client::Destination::new().with_pool("bulk")).await? {
    ///     cluster.wait_for_job(job).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found or is moving elsewhere, or if the destination has too few nodes or too little
    /// space.
    pub async fn move_volume(&self, name: &str, to: Destination) -> Result<Option<JobId>> {
        let request = v1::MoveVolumeRequest { name: name.into(), request_id: request_id(), ..to.0 };
        Ok(self.control.call(request, Rpc::move_volume).await?.job.map(|job| JobId(job.id)))
    }

    /// Starts a job that copies a restored volume's data, so that it no longer depends on its snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found or is not a clone.
    pub async fn flatten_volume(&self, name: &str) -> Result<JobId> {
        let request =
            v1::FlattenVolumeRequest { name: name.into(), request_id: request_id(), ..Default::default() };
        Ok(JobId(self.control.call(request, Rpc::flatten_volume).await?.id))
    }

    /// Waits for the end of a job, without a time limit. Dropping the future does not cancel the job.
    ///
    /// # Errors
    ///
    /// Returns [`Error::JobFailed`] if the job fails or is cancelled, or if its volume is deleted.
    pub async fn wait_for_job(&self, job: JobId) -> Result<v1::Job> {
        let mut follower = Follower::default();
        loop {
            let shown = follower
                .next(&self.control, v1::ShowJobRequest { id: job.0 }, Rpc::watch_job, Rpc::show_job)
                .await?;
            if shown.state() == v1::JobState::Done {
                return Ok(shown);
            } else if shown.has_ended() {
                let reason = match &*shown.problem {
                    "" => shown.state().to_string(),
                    problem => format!("{}: {problem}", shown.state()),
                };
                return Err(Error::JobFailed { job, reason, detail: shown.failure.map(Box::new) });
            }
        }
    }

    /// Takes the snapshot `VOLUME@NAME` of a volume, which may be in use, and waits until it is readable.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found, the name is taken, or the volume has reached its limit on snapshots.
    pub async fn create_snapshot(&self, volume: &str, name: &str) -> Result<v1::Snapshot> {
        let names = vec![v1::SnapshotName { volume: volume.into(), snapshot: name.into() }];
        let request = v1::CreateSnapshotsRequest { names, request_id: request_id(), ..Default::default() };
        let mut created =
            self.control.with_timeout(SEAL_TIMEOUT).call(request, Rpc::create_snapshots).await?;
        Ok(created.snapshots.pop().unwrap_or_default())
    }

    /// Lists the snapshots of a volume.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found.
    pub async fn list_snapshots(&self, volume: &str) -> Result<Vec<v1::Snapshot>> {
        let request = v1::ListSnapshotsRequest { volume: volume.into(), include_cold: false };
        Ok(self.control.call(request, Rpc::list_snapshots).await?.snapshots)
    }

    /// Deletes a snapshot, given as `VOLUME@SNAPSHOT`.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is not found, is protected, or has clones.
    pub async fn delete_snapshot(&self, snapshot: &str) -> Result<()> {
        let request = v1::DeleteSnapshotRequest {
            name: Some(snapshot_name(snapshot)?),
            request_id: request_id(),
            ..Default::default()
        };
        self.control.call(request, Rpc::delete_snapshot).await?;
        Ok(())
    }

    /// Creates a volume with the contents of a snapshot, given as `VOLUME@SNAPSHOT`, and waits until it can be attached.
    ///
    /// The new volume is a clone, so no data is copied, and the snapshot must stay until the volume is
    /// [flattened](Cluster::flatten_volume). It may be larger than the snapshot, and have other limits. Within one
    /// project, it is configured like the original unless `volume` says otherwise.
    ///
    /// If the original is encrypted, so is the new volume, under a key of its own. An encrypted volume that is restored
    /// from an unencrypted one still reads unencrypted blocks until it is flattened.
    ///
    /// ```no_run
    /// # use client::{GIB, MB, Volume};
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// let larger = Volume::new("restored").with_size(200 * GIB).with_iops(5000).with_throughput(250 * MB);
    /// cluster.restore_volume("data@monday", larger).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is not found or is larger than the new volume, and like [`Cluster::create_volume`].
    pub async fn restore_volume(&self, snapshot: &str, volume: Volume) -> Result<v1::Volume> {
        let v1::SnapshotName { volume: source, snapshot } = snapshot_name(snapshot)?;
        let request = v1::CloneVolumeRequest {
            source,
            snapshot,
            name: volume.name.clone(),
            // To metad, 0 means the size of the snapshot, so an explicit 0 must become another invalid size.
            size: volume.size.map_or(0, |size| size.max(1)),
            config: volume.config(),
            request_id: request_id(),
            ..Default::default()
        };
        self.control.call(request, Rpc::clone_volume).await?;
        self.wait_until_ready(&volume.name).await
    }

    async fn wait_until_ready(&self, name: &str) -> Result<v1::Volume> {
        if !self.control.reaches(name, v1::WaitFor::Ready, READY_TIMEOUT).await? {
            return Err(Error::NotReady(name.into()));
        }
        self.volume(name).await
    }
}

fn snapshot_name(text: &str) -> Result<v1::SnapshotName> {
    text.parse().map_err(|_| Error::InvalidSnapshotName(text.into()))
}
