//! Creates, grows, modifies, lists and deletes volumes.

use super::cluster::{Cluster, found, retry_on};
use super::parameters::{Parameters, Properties, SizeRange, parse_mutable};
use super::{cold, labels, page, publications, shares, snapshots};
use crate::access::{Access, NFS};
use crate::failover::Kubernetes;
use crate::v1::volume_content_source::Type as Source;
use crate::{Result, condition, missing, names, required, signed, v1};
use client::control::request_id;
use grpc::v1 as meta;
use schema::claim;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::{Code, Status};

/// The fields of a `CreateVolumeRequest`, validated.
struct NewVolume {
    name: String,
    range: SizeRange,
    accesses: Vec<Access>,
    parameters: Parameters,
    mutable: Properties,
    labels: BTreeMap<String, String>,
    source: Option<Source>,
}

/// The present name and the size of what a request clones. Deleting a volume that has snapshots renames it.
#[derive(PartialEq)]
struct Origin {
    volume: String,
    /// Empty for the volume's current contents.
    snapshot: String,
    size: u64,
}

pub async fn create(
    cluster: Cluster,
    (request, kubernetes): (v1::CreateVolumeRequest, Option<Arc<Kubernetes>>),
) -> Result<v1::CreateVolumeResponse> {
    let parameters = Parameters::parse(&request.parameters)?;
    let name = names::volume(parameters.project.as_ref(), required("name", &request.name)?);
    let mut new = NewVolume {
        mutable: parse_mutable(&name, &request.mutable_parameters)?,
        name,
        accesses: parse_capabilities(&request.volume_capabilities)?,
        range: SizeRange::parse(request.capacity_range)?,
        labels: labels::of_volume(&request, parameters.live_migration)?,
        parameters,
        source: request.volume_content_source.clone().and_then(|source| source.r#type),
    };
    let nodes = cluster.nodes().await?;
    match found(cluster.volume(&new.name).await)? {
        Some(existing) => new.check_existing(&cluster, &existing).await?,
        None => {
            if let Some(kubernetes) = kubernetes {
                labels::add_guest(kubernetes, &mut new.labels).await?;
            }
            let near = new.home_node(request.accessibility_requirements.as_ref(), &nodes)?;
            let result =
                new.create(&cluster, near, &nodes).await.map_err(|error| explain_limits(&new.name, error));
            // The request of a driver that was killed can still take effect. If that is not what took the name, the
            // volume belongs to another user.
            if result.as_ref().is_err_and(|error| error.code() == Code::AlreadyExists)
                && cluster.any_volume(&new.name).await?.is_some()
            {
                retry_on(Code::AlreadyExists, result)?;
            } else {
                result?;
            }
        }
    }
    let volume = cluster.ready_volume(&new.name).await?;
    let is_share = new.is_share(&volume);
    if is_share {
        shares::complete(&cluster, &volume).await?;
    }
    let created_empty = (new.source.is_none() && new.is_mounted() && !is_share)
        .then(|| (names::CREATED_EMPTY_KEY.into(), "true".into()));
    let confines_pods = |node: &&meta::StorageNode| {
        new.parameters.locality_required && volume.shares.iter().any(|share| share.node == node.id)
    };
    let accessible_topology =
        nodes.iter().filter(confines_pods).map(|node| names::topology(Some(&node.name))).collect();
    let context = new.parameters.mkfs_options.map(|options| (names::MKFS_OPTIONS_KEY.into(), options));
    let volume = v1::Volume {
        capacity_bytes: signed(volume.size),
        volume_id: new.name,
        volume_context: context.into_iter().chain(created_empty).collect(),
        content_source: request.volume_content_source,
        accessible_topology,
    };
    Ok(v1::CreateVolumeResponse { volume: Some(volume) })
}

/// Rewords the denial of a call that would set the limits of `volume`. The driver has looked the name up before, so it
/// is within the driver's reach. Kubernetes takes INVALID_ARGUMENT to mean that the user must change the request.
fn explain_limits(volume: &str, error: Status) -> Status {
    match proto::names::project_of(volume) {
        Some(project) if error.code() == Code::PermissionDenied => Status::invalid_argument(format!(
            "E2101: volume {volume} is in project {project}, whose limits only an administrator of the blockd cluster \
             may set; choose a class that allows no more than the project's, and move iops, throughput and burst \
             from the StorageClass to a VolumeAttributesClass"
        )),
        _ => error,
    }
}

fn parse_capabilities(capabilities: &[v1::VolumeCapability]) -> Result<Vec<Access>> {
    if capabilities.is_empty() {
        return Err(missing("volume_capabilities"));
    }
    capabilities.iter().map(|capability| Access::parse(Some(capability))).collect()
}

/// Returns the size that the file system needs.
fn minimum_size(accesses: &[Access]) -> u64 {
    accesses.iter().map(Access::minimum_size).max().unwrap_or(0)
}

/// Fails unless `volume` allows all `accesses`.
fn check_accesses(accesses: &[Access], volume: &str, is_share: bool) -> Result<()> {
    accesses.iter().try_for_each(|access| access.check(volume, is_share))
}

impl NewVolume {
    fn is_mounted(&self) -> bool {
        self.accesses.iter().all(|access| access.mount.is_some())
    }

    /// Returns whether `volume` is a share, or was created to become one. A retry learns that from the label, because
    /// the source may be gone by then.
    fn is_share(&self, volume: &meta::Volume) -> bool {
        let is_labelled = volume.labels.get(claim::CONTENTS).is_some_and(|contents| contents == NFS);
        volume.share.is_some() || is_labelled && self.is_mounted()
    }

    /// Decides whether the volume becomes a share. A copy of a share does so with any access mode, because the files
    /// are in a subdirectory of its file system, beside the server's state.
    fn becomes_share(&self, source: Option<&meta::Volume>) -> Result<bool> {
        let needs_share = self.accesses.iter().any(|access| access.needs_share);
        match source {
            Some(source) if source.share.is_some() => Ok(needs_share || self.is_mounted()),
            Some(source) if needs_share => Err(Status::invalid_argument(format!(
                "volume {} needs a share, but its source {} is not one; create an empty ReadWriteMany claim and \
                 copy the files, or use ReadWriteOnce",
                self.name, source.name
            ))),
            _ => Ok(needs_share),
        }
    }

    /// Returns the id of the node that should get a replica, or 0 for any.
    fn home_node(
        &self,
        requirement: Option<&v1::TopologyRequirement>,
        nodes: &[meta::StorageNode],
    ) -> Result<u32> {
        let Some(requirement) = requirement else { return Ok(0) };
        let mut candidates = requirement.preferred.iter().chain(&requirement.requisite).map(|topology| {
            let name = names::storage_node(topology)?;
            nodes.iter().find(|node| node.name == name && node.available > 0).map(|node| node.id)
        });
        if !self.parameters.locality_required {
            // Only the first topology is that of the pod's host.
            return Ok(candidates.next().flatten().unwrap_or(0));
        }
        candidates.flatten().next().ok_or_else(|| {
            Status::resource_exhausted(format!(
                "volume {} has `locality: required`, but none of the permitted hosts is a storage host with \
                 free space; use `locality: preferred`",
                self.name
            ))
        })
    }

    async fn create(&self, cluster: &Cluster, near: u32, nodes: &[meta::StorageNode]) -> Result<()> {
        let name = self.name.clone();
        let request_id = request_id();
        let min_in_sync = self.parameters.min_in_sync.unwrap_or(0);
        let write_through = self.parameters.write_through.then_some(true);
        let minimum_size = minimum_size(&self.accesses);
        let origin = self.origin(cluster).await?;
        let source = match &origin {
            Some(Origin { volume, .. }) => {
                let renamed = || Status::aborted(format!("volume {volume} has just been deleted"));
                Some(cluster.any_volume(volume).await?.ok_or_else(renamed)?)
            }
            None => None,
        };
        let mut labels = self.labels.clone();
        if self.becomes_share(source.as_ref())? {
            check_accesses(&self.accesses, &name, true)?;
            shares::check_servers(cluster, &name).await?;
            labels.insert(claim::CONTENTS.into(), NFS.into());
        }
        let config = Some(meta::VolumeConfig { labels, ..self.parameters.config(&self.mutable) });
        let result = match origin.as_ref().zip(source) {
            None => {
                let size = self.range.or_default().choose(minimum_size)?;
                let copies = self.parameters.copies.unwrap_or(0);
                let request = meta::CreateVolumeRequest {
                    name,
                    size,
                    copies,
                    min_in_sync,
                    write_through,
                    near,
                    request_id,
                    config,
                    ..Default::default()
                };
                cluster.create(request).await
            }
            Some((Origin { volume, snapshot, size }, source)) => {
                let request = meta::CloneVolumeRequest {
                    source: volume.clone(),
                    snapshot: snapshot.clone(),
                    name,
                    size: self.range.choose(minimum_size.max(*size))?,
                    copies: self.parameters.copies_of_clone(&source, nodes)?,
                    min_in_sync,
                    write_through,
                    fail_when_degraded: None,
                    near,
                    request_id,
                    config,
                };
                cluster.create_clone(request).await
            }
        };
        match result {
            // If the source is still there, then a class or project of the StorageClass is missing.
            Err(error) if error.code() == Code::NotFound && self.origin(cluster).await? == origin => {
                Err(Status::invalid_argument(error.message()))
            }
            result => retry_on(Code::NotFound, result),
        }
    }

    /// Looks up the source of the request, if it has one.
    async fn origin(&self, cluster: &Cluster) -> Result<Option<Origin>> {
        Ok(match &self.source {
            Some(Source::Volume(source)) => {
                let volume = cold::local_volume(cluster, &source.volume_id).await?;
                Some(Origin { volume: volume.name, snapshot: String::new(), size: volume.size })
            }
            Some(Source::Snapshot(source)) => {
                let snapshot = snapshots::find(cluster, &source.snapshot_id).await?;
                snapshot.ensure_local(cluster).await?;
                Some(Origin { volume: snapshot.volume, snapshot: snapshot.name, size: snapshot.size })
            }
            None => None,
        })
    }

    /// Fails unless `existing` could be the result of this request.
    async fn check_existing(&self, cluster: &Cluster, existing: &meta::Volume) -> Result<()> {
        let is_share = self.is_share(existing);
        let conflict = if !self.range.contains(existing.size) || existing.size < minimum_size(&self.accesses)
        {
            Some(format!("its size is {} bytes", existing.size))
        } else if check_accesses(&self.accesses, &self.name, is_share).is_err() {
            Some(if is_share { "it is a share" } else { "it is not a share" }.into())
        } else if !self.is_source_of(cluster, existing).await? {
            Some("it has another source".into())
        } else {
            self.parameters.conflict(existing)
        };
        conflict.map_or(Ok(()), |conflict| {
            Err(Status::already_exists(format!("volume {} already exists, but {conflict}", self.name)))
        })
    }

    async fn is_source_of(&self, cluster: &Cluster, existing: &meta::Volume) -> Result<bool> {
        // If the source has been deleted since, any clone is accepted. Refusing would leak the volume.
        let is_clone = existing.parent.is_some();
        Ok(match &self.source {
            None => !is_clone,
            Some(Source::Volume(source)) => {
                existing.parent.as_ref().is_some_and(|parent| parent.name == source.volume_id)
                    || is_clone && found(cluster.volume(&source.volume_id).await)?.is_none()
            }
            Some(Source::Snapshot(source)) => found(snapshots::find(cluster, &source.snapshot_id).await)?
                .map_or(is_clone, |snapshot| snapshot.clones.contains(&meta::Relative::named(&self.name))),
        })
    }
}

pub async fn delete(cluster: Cluster, request: v1::DeleteVolumeRequest) -> Result<v1::DeleteVolumeResponse> {
    if let Some(volume) = found(cluster.volume(required("volume_id", &request.volume_id)?).await)? {
        // The snapshots outlive the claim, and a cold volume cannot be retired for them.
        if cold::may_have_snapshots(&volume) {
            return Err(cold::recall(&cluster, &volume.name).await);
        }
        if let Some(share) = &volume.share {
            shares::check_unused(share)?;
        }
        // A leftover snapshot for readers would keep the retired volume forever.
        publications::release_unused_snapshots(&cluster, &volume).await?;
        found(cluster.retire(&volume.name).await)?;
    }
    Ok(v1::DeleteVolumeResponse {})
}

pub async fn expand(
    cluster: Cluster,
    request: v1::ControllerExpandVolumeRequest,
) -> Result<v1::ControllerExpandVolumeResponse> {
    let name = required("volume_id", &request.volume_id)?;
    let range = SizeRange::parse(Some(request.capacity_range.ok_or_else(|| missing("capacity_range"))?))?;
    let volume = cluster.volume(name).await?;
    // A raw block device needs the node too, which waits until the kernel has the new size. A share's server grows its
    // file system.
    let node_expansion_required = volume.share.is_none();
    if volume.size < range.required {
        // The device of a migration's target would keep its size.
        if volume.publication.is_some_and(|publication| publication.target.is_some()) {
            return Err(Status::unavailable(format!(
                "volume {name} is open on two hosts; it will grow when the migration has ended"
            )));
        }
        cluster.grow(name, range.choose(0)?).await?;
    }
    let capacity_bytes = signed(cluster.ready_volume(name).await?.size);
    Ok(v1::ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required })
}

pub async fn modify(
    cluster: Cluster,
    request: v1::ControllerModifyVolumeRequest,
) -> Result<v1::ControllerModifyVolumeResponse> {
    let name = required("volume_id", &request.volume_id)?;
    let properties = parse_mutable(name, &request.mutable_parameters)?;
    cluster.volume(name).await?;
    if !properties.is_empty() {
        cluster.configure(name, properties).await?;
    }
    Ok(v1::ControllerModifyVolumeResponse {})
}

pub async fn validate(
    cluster: Cluster,
    request: v1::ValidateVolumeCapabilitiesRequest,
) -> Result<v1::ValidateVolumeCapabilitiesResponse> {
    let name = required("volume_id", &request.volume_id)?;
    if request.volume_capabilities.is_empty() {
        return Err(missing("volume_capabilities"));
    }
    let volume = cluster.volume(name).await?;
    let parsed =
        parse_mutable(name, &request.mutable_parameters).and_then(|_| Parameters::parse(&request.parameters));
    let size = parse_capabilities(&request.volume_capabilities).and_then(|accesses| {
        check_accesses(&accesses, name, volume.share.is_some()).map(|()| minimum_size(&accesses))
    });
    let conflict = match (size, parsed) {
        (Err(error), _) | (_, Err(error)) => Some(error.message().to_owned()),
        (Ok(size), _) if size > volume.size => Some(format!("the file system needs {size} bytes")),
        (_, Ok(parsed)) => parsed.conflict(&volume).filter(|_| !request.parameters.is_empty()),
    };
    let confirmed = v1::validate_volume_capabilities_response::Confirmed {
        volume_context: request.volume_context,
        volume_capabilities: request.volume_capabilities,
        parameters: request.parameters,
        mutable_parameters: request.mutable_parameters,
    };
    Ok(v1::ValidateVolumeCapabilitiesResponse {
        confirmed: conflict.is_none().then_some(confirmed),
        message: conflict.unwrap_or_default(),
    })
}

pub async fn list(cluster: Cluster, request: v1::ListVolumesRequest) -> Result<v1::ListVolumesResponse> {
    use v1::list_volumes_response::{Entry, VolumeStatus};
    let volumes = cluster.volumes().await?;
    let mut shares = BTreeMap::new();
    // A cluster of an earlier release does not know the call.
    if volumes.iter().any(|volume| volume.is_share) {
        shares.extend(cluster.shares().await?.shares.into_iter().map(|share| (share.name.clone(), share)));
    }
    let entry = |volume: meta::VolumeSummary| {
        let share = shares.get(&volume.name);
        let hosts = share.map_or(&volume.published_to, |share| &share.attached);
        let published_node_ids = hosts.iter().map(|host| names::node_id(host)).collect();
        let listed = v1::Volume {
            capacity_bytes: signed(volume.size),
            volume_id: volume.name.clone(),
            ..Default::default()
        };
        let of_cluster = condition::of_cluster(&volume.name, volume.state());
        let problems = of_cluster.into_iter().chain(share.and_then(condition::of_share));
        let volume_condition = Some(condition::report(problems));
        let status = Some(VolumeStatus { published_node_ids, volume_condition });
        (volume.name, Entry { volume: Some(listed), status })
    };
    let volumes = volumes.into_iter().filter(|volume| volume.retired_name.is_empty());
    let (entries, next_token) =
        page::select(volumes.map(entry).collect(), &request.starting_token, request.max_entries)?;
    Ok(v1::ListVolumesResponse { entries, next_token })
}

pub async fn capacity(cluster: Cluster, request: v1::GetCapacityRequest) -> Result<v1::GetCapacityResponse> {
    let parameters = Parameters::parse(&request.parameters)?;
    // No volume can be created until the class and the project exist.
    let mut available = found(cluster.available(parameters.capacity_request()).await)?.unwrap_or(0);
    if let Some(topology) = request.accessible_topology.filter(|_| parameters.locality_required) {
        let nodes = cluster.nodes().await?;
        let home = nodes.iter().find(|node| Some(node.name.as_str()) == names::storage_node(&topology));
        available = available.min(home.map_or(0, |node| node.available));
    }
    // For capacity tracking, the provisioner sends a capability without an access mode.
    let mut complete = request
        .volume_capabilities
        .iter()
        .filter(|capability| capability.access_mode.is_some_and(|access| access.mode != 0));
    if complete.any(|capability| Access::parse(Some(capability)).is_err()) {
        available = 0;
    }
    Ok(v1::GetCapacityResponse { available_capacity: signed(available) })
}
