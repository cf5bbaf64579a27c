//! Stages and publishes volumes on this host.
//!
//! Staging maps the volume and, unless it is a raw block device, mounts it at the staging path. Publishing binds that
//! mount, or the device node, to a pod's target path. A share has no device: see `share.rs`.

use super::file_system::{Formatting, LockedDevice, Unsuitable};
use super::health;
use super::mounts::{self, Mount};
use super::share::{self, Usage};
use crate::access::{Access, FileSystem, MountOptions};
use crate::{Result, condition, credential, names, required, signed, v1};
use anyhow::Context;
use kernel_devices::host::{Client, Device, ErrorKind, MapRequest, RelayRequest, State};
use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

/// How often the credential is checked for changes.
const CREDENTIAL_INTERVAL: Duration = Duration::from_secs(10);
/// How long unmapping waits for a device's last user, such as udev, to close it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The number of devices that are created at once. Each starts a process that connects to metad, and hundreds of those
/// would slow each other down until all of them time out.
const CONCURRENT_MAPS: usize = 4;

type MapCall = fn(&Client, &MapRequest) -> std::result::Result<Device, kernel_devices::host::Error>;

pub struct Host {
    /// The name under which volumes are published to this host.
    name: String,
    mapper: Client,
    map_permits: Semaphore,
    credential: PathBuf,
    max_volumes: u32,
}

/// The fields that `NodeStageVolume` and `NodePublishVolume` share.
struct Staging<'a> {
    volume: &'a str,
    path: &'a Path,
    access: Access,
    /// The snapshot that stands in for the volume if that is published read-only.
    snapshot: Option<&'a String>,
    /// The value of [`names::SHARE_KEY`], if the volume is a share.
    share: Option<&'a String>,
    formatting: Formatting<'a>,
}

impl<'a> Staging<'a> {
    fn parse(
        volume: &'a str,
        path: &'a str,
        capability: Option<&v1::VolumeCapability>,
        publish_context: &'a HashMap<String, String>,
        volume_context: &'a HashMap<String, String>,
    ) -> Result<Staging<'a>> {
        let staging = Staging {
            volume: required("volume_id", volume)?,
            access: Access::parse(capability)?,
            path: absolute("staging_target_path", path)?,
            snapshot: publish_context.get(names::SNAPSHOT_KEY),
            share: publish_context.get(names::SHARE_KEY),
            formatting: Formatting {
                mkfs_options: volume_context.get(names::MKFS_OPTIONS_KEY).map_or("", String::as_str),
                created_empty: volume_context.contains_key(names::CREATED_EMPTY_KEY)
                    && publish_context.contains_key(names::UNTOUCHED_KEY),
            },
        };
        if !names::is_volume(volume) {
            return Err(Status::not_found(format!("volume {volume} does not exist")));
        }
        staging.access.check(volume, staging.share.is_some())?;
        if staging.access.read_only && staging.snapshot.is_none() && staging.share.is_none() {
            return Err(Status::failed_precondition(format!("volume {volume} is not published read-only")));
        }
        Ok(staging)
    }

    /// Returns the mount of `device` at `path`.
    fn mount_of(&self, device: &Device, path: &Path) -> Result<Option<Mount>> {
        Ok(mounts::at(path).map_err(failure(self.volume))?.filter(|mount| mount.is_of(&device.path)))
    }

    /// Refuses another pod for a ReadWriteOncePod volume. `is_of_volume` recognizes the volume's mounts.
    fn check_single_pod(&self, is_of_volume: impl Fn(&Mount) -> bool) -> Result<()> {
        let volume = self.volume;
        let is_of_a_pod = |mount: &Mount| is_of_volume(mount) && !mount.is_at(self.path);
        if self.access.single_pod
            && let Some(other) = mounts::all().map_err(failure(volume))?.into_iter().find(is_of_a_pod)
        {
            return Err(Status::failed_precondition(format!(
                "volume {volume} is ReadWriteOncePod and is already published at {}",
                other.path.display()
            )));
        }
        Ok(())
    }

    /// Formats, mounts and grows the file system, as far as that has not been done.
    fn mount(&self, device: &Device, options: &MountOptions) -> anyhow::Result<()> {
        let locked = LockedDevice::open(&device.path)?;
        if !mounts::at(self.path)?.is_some_and(|mount| mount.is_of(&device.path)) {
            // Any other mount at this path is that of an earlier device.
            mounts::unmount(self.path)?;
            fs::create_dir_all(self.path)
                .with_context(|| format!("cannot create {}", self.path.display()))?;
            locked.mount(self.path, options, self.formatting, device.read_only)?;
        }
        // The volume may be larger than the snapshot from which it was restored.
        grow(&locked, device)
    }
}

impl Host {
    pub fn new(name: String, mapping_socket: &Path, credential: PathBuf, max_volumes: u32) -> Host {
        let mapper = Client::new(mapping_socket);
        let map_permits = Semaphore::new(CONCURRENT_MAPS);
        Host { name, mapper, map_permits, credential, max_volumes }
    }

    /// Runs `work` on a thread that may block.
    pub async fn blocking<T: Send + 'static>(
        self: Arc<Self>,
        work: impl FnOnce(&Host) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = tokio::task::spawn_blocking(move || work(&self)).await;
        result.map_err(|_| Status::unavailable("the driver is stopping"))?
    }

    /// Sends each new credential to the mapping service, whose devices need it to reconnect. It never returns.
    pub async fn forward_credential(self: Arc<Self>) {
        let mut sent = None;
        loop {
            let version = Some(credential::Version::read(&self.credential));
            if version != sent {
                let send = |host: &Host| host.mapper.set_credential(&host.credential).map_err(status);
                match self.clone().blocking(send).await {
                    Ok(()) => sent = version,
                    Err(error) => tracing::warn!(cause = error.message(), "cannot pass on the credential"),
                }
            }
            tokio::time::sleep(CREDENTIAL_INTERVAL).await;
        }
    }

    /// Returns the name of this host in the cluster, if it is a storage node.
    pub fn storage_node(&self) -> Result<Option<String>> {
        Ok(self.mapper.info().map_err(status)?.node)
    }

    pub fn info(&self) -> Result<v1::NodeGetInfoResponse> {
        Ok(v1::NodeGetInfoResponse {
            node_id: names::node_id(&self.name),
            max_volumes_per_node: self.max_volumes.into(),
            accessible_topology: Some(names::topology(self.storage_node()?.as_deref())),
        })
    }

    pub fn stage(&self, request: &v1::NodeStageVolumeRequest) -> Result<v1::NodeStageVolumeResponse> {
        let staging = Staging::parse(
            &request.volume_id,
            &request.staging_target_path,
            request.volume_capability.as_ref(),
            &request.publish_context,
            &request.volume_context,
        )?;
        if staging.share.is_some() {
            return self.stage_share(&staging).map(|_| v1::NodeStageVolumeResponse {});
        }
        if staging.access.migratable {
            // The device belongs to its pod. See `map_for_pod`.
            return Ok(v1::NodeStageVolumeResponse {});
        }
        self.prepare(&staging, self.map(&staging)?)?;
        Ok(v1::NodeStageVolumeResponse {})
    }

    /// Returns a mount of the share at the staging path that has just responded.
    fn stage_share(&self, staging: &Staging) -> Result<Mount> {
        let volume = staging.volume;
        let mut silent = None;
        if let Some(mount) = share_at(volume, staging.path)? {
            match share::usage(staging.path) {
                Ok(Some(_)) => return Ok(mount),
                Ok(None) => silent = Some(mount),
                Err(error) => tracing::warn!(volume, cause = format!("{error:#}"), "replacing the mount"),
            }
        }
        let request = RelayRequest { share: volume.into(), host: Some(self.name.clone()) };
        self.mapper.set_credential(&self.credential).map_err(status)?;
        let relay = self.mapper.relay(&request).map_err(status)?;
        // The mount may have cached writes, and will reconnect to this relay by itself.
        if silent.is_some_and(|mount| mount.source == relay.source()) {
            return Err(Status::unavailable(health::of_silent_share(volume)));
        }
        share::mount(&relay, staging.path, &staging.access.share_flags()?).map_err(failure(volume))?;
        share_at(volume, staging.path)?
            .ok_or_else(|| Status::internal(format!("share {volume} is missing from the mount table")))
    }

    /// Returns a working device, after replacing one that is left from an earlier publication.
    fn map(&self, staging: &Staging) -> Result<Device> {
        self.map_by(staging, Client::map)
    }

    fn map_by(&self, staging: &Staging, call: MapCall) -> Result<Device> {
        let volume = staging.volume.into();
        let host = self.name.clone();
        let snapshot = staging.snapshot.cloned();
        let request = MapRequest { volume, host, snapshot };
        let map = || {
            let _permit = Handle::current().block_on(self.map_permits.acquire());
            self.mapper.set_credential(&self.credential).and_then(|()| call(&self.mapper, &request))
        };
        match map() {
            Err(error) if matches!(error.kind, ErrorKind::Fenced | ErrorKind::InUse) => {
                tracing::warn!(volume = staging.volume, cause = error.message, "replacing the device");
                self.release(staging.volume, staging.path)?;
                map().map_err(status)
            }
            result => result.map_err(status),
        }
    }

    /// Returns the device of a migratable volume. The first pod on this host gets a new one, because the target of a
    /// migration is the newer device. A pod's fenced device is not replaced, or two writers would take turns.
    fn map_for_pod(&self, staging: &Staging) -> Result<Device> {
        let volume = staging.volume;
        let mounts = mounts::all().map_err(failure(volume))?;
        if !self.device(volume)?.is_some_and(|device| mounts.iter().any(|mount| mount.is_node(&device.path)))
        {
            self.release(volume, staging.path)?;
            return self.map(staging);
        }
        let request = MapRequest {
            volume: volume.into(),
            host: self.name.clone(),
            snapshot: staging.snapshot.cloned(),
        };
        self.mapper.map(&request).map_err(|error| match error.kind {
            ErrorKind::Fenced => Status::failed_precondition(format!(
                "volume {volume} is fenced on this host, as happens when a pod on another host writes to it; \
                 ReadWriteMany allows a live migration but not two writers, so delete its pods on this host"
            )),
            _ => status(error),
        })
    }

    /// Mounts the device unless it is used raw, and returns it or its replacement.
    fn prepare(&self, staging: &Staging, device: Device) -> Result<Device> {
        match self.mount(staging, &device) {
            // The kernel refuses a read-only device if it must replay the journal. The failure has removed the device.
            Err(error) if error.code() == Code::Internal && device.read_only && !device.has_overlay => {
                tracing::info!(volume = staging.volume, cause = error.message(), "mounting with an overlay");
                let device = self.map_by(staging, Client::map_with_overlay)?;
                self.mount(staging, &device).map(|()| device)
            }
            // A pod could write to the raw device that an interrupted mount has left.
            Ok(()) if device.has_overlay && staging.access.mount.is_none() => {
                self.release(staging.volume, staging.path)?;
                self.map(staging)
            }
            result => result.map(|()| device),
        }
    }

    fn mount(&self, staging: &Staging, device: &Device) -> Result<()> {
        let volume = staging.volume;
        let existing = staging.mount_of(device, staging.path)?;
        if let Some(Mount { file_system, .. }) = &existing {
            let accepts = |options: &MountOptions| {
                options.file_system.is_none_or(|wanted| wanted.name() == file_system)
            };
            if !staging.access.mount.as_ref().is_some_and(accepts) {
                return Err(Status::already_exists(format!(
                    "volume {volume} is already staged as {file_system}"
                )));
            }
        }
        let Some(options) = &staging.access.mount else { return Ok(()) };
        let result = staging.mount(device, options).map_err(failure(volume));
        // The kubelet does not unstage a volume whose staging has failed.
        if result.is_err()
            && existing.is_none()
            && let Err(error) = self.release(volume, staging.path)
        {
            tracing::warn!(volume, cause = error.message(), "cannot undo the staging");
        }
        result
    }

    pub fn unstage(&self, request: &v1::NodeUnstageVolumeRequest) -> Result<v1::NodeUnstageVolumeResponse> {
        let volume = required("volume_id", &request.volume_id)?;
        let path = absolute("staging_target_path", &request.staging_target_path)?;
        match share_at(volume, path)? {
            Some(mount) => unstage_share(volume, &mount)?,
            None => self.release(volume, path)?,
        }
        Ok(v1::NodeUnstageVolumeResponse {})
    }

    /// Unmounts the staging path and removes the device. Only a fenced or failed device is taken from its users.
    fn release(&self, volume: &str, staging_path: &Path) -> Result<()> {
        mounts::unmount(staging_path).map_err(failure(volume))?;
        let start = Instant::now();
        while let Some(device) = self.device(volume)? {
            let is_dead = matches!(device.state, State::Fenced | State::Failed);
            // A bound device node does not keep the device open, and would lead to the next volume with its number.
            for mount in
                mounts::all().map_err(failure(volume))?.iter().filter(|mount| mount.is_node(&device.path))
            {
                if !is_dead {
                    let message = format!("volume {volume} is still published at {}", mount.path.display());
                    return Err(Status::failed_precondition(message));
                }
                mounts::unmount(&mount.path).map_err(failure(volume))?;
            }
            match self.mapper.unmap(volume, is_dead) {
                // The device may also have noticed only now that it is fenced.
                Err(_) if start.elapsed() < CLOSE_TIMEOUT => std::thread::sleep(RETRY_INTERVAL),
                result => return result.map_err(status),
            }
        }
        Ok(())
    }

    fn device(&self, volume: &str) -> Result<Option<Device>> {
        if names::is_volume(volume) { self.mapper.get(volume).map_err(status) } else { Ok(None) }
    }

    pub fn publish(&self, request: &v1::NodePublishVolumeRequest) -> Result<v1::NodePublishVolumeResponse> {
        let target = absolute("target_path", &request.target_path)?;
        let staging = Staging::parse(
            &request.volume_id,
            &request.staging_target_path,
            request.volume_capability.as_ref(),
            &request.publish_context,
            &request.volume_context,
        )?;
        if staging.share.is_some() {
            return self.publish_share(&staging, target, request.readonly).map(|()| Default::default());
        }
        let volume = staging.volume;
        let is_block = staging.access.mount.is_none();
        // If a host was fenced and gets the volume back, its kubelet may believe that the volume is still staged.
        let mut device =
            if staging.access.migratable { self.map_for_pod(&staging)? } else { self.map(&staging)? };
        if is_block || staging.mount_of(&device, staging.path)?.is_none() {
            device = self.prepare(&staging, device)?;
        }
        let is_staged_read_only =
            device.read_only || staging.mount_of(&device, staging.path)?.is_some_and(|mount| mount.read_only);
        let read_only = request.readonly || is_staged_read_only;
        if is_block && read_only && !device.read_only {
            // A read-only mount of a device node does not prevent writes to the device.
            return Err(Status::failed_precondition(format!(
                "raw block volume {volume} is attached for writing, so it cannot be read-only for one pod; use \
                 the access mode ReadOnlyMany, or remove readOnly from the pod"
            )));
        }
        if let Some(mount) = staging.mount_of(&device, target)? {
            if mount.read_only != read_only || mount.is_node(&device.path) != is_block {
                return Err(published_in_another_way(volume, target));
            }
            return Ok(v1::NodePublishVolumeResponse {});
        }
        staging.check_single_pod(|mount| mount.is_of(&device.path))?;
        let source = if is_block { device.path.as_path() } else { staging.path };
        create_target(target, is_block)
            .and_then(|()| mounts::bind(source, target, read_only))
            .map_err(failure(volume))?;
        Ok(v1::NodePublishVolumeResponse {})
    }

    fn publish_share(&self, staging: &Staging, target: &Path, read_only: bool) -> Result<()> {
        let volume = staging.volume;
        let staged = self.stage_share(staging)?;
        let is_for_readers = staging.share.is_some_and(|mode| mode == names::SHARE_READ_ONLY);
        let read_only = read_only || is_for_readers || staged.read_only;
        if let Some(mount) = share_at(volume, target)?.filter(|mount| mount.has_file_system_of(&staged)) {
            return if mount.read_only == read_only {
                Ok(())
            } else {
                Err(published_in_another_way(volume, target))
            };
        }
        staging.check_single_pod(|mount| mount.has_file_system_of(&staged))?;
        create_target(target, false)
            .and_then(|()| mounts::bind(staging.path, target, read_only))
            .map_err(failure(volume))
    }

    /// Returns the device of a volume and its mount at `path`, or NOT_FOUND.
    fn find(&self, volume: &str, path: &str) -> Result<(Device, Mount)> {
        let volume = required("volume_id", volume)?;
        let path = required("volume_path", path)?;
        let found = self.device(volume)?.zip(mounts::at(Path::new(path)).map_err(failure(volume))?);
        // A failed device may have lost its node.
        found
            .filter(|(device, mount)| mount.is_of(&device.path) || device.state == State::Failed)
            .ok_or_else(|| Status::not_found(format!("volume {volume} is not mounted at {path}")))
    }

    pub fn expand(&self, request: &v1::NodeExpandVolumeRequest) -> Result<v1::NodeExpandVolumeResponse> {
        use v1::volume_capability::AccessType;
        let volume = required("volume_id", &request.volume_id)?;
        if share_at(volume, Path::new(&request.volume_path))?.is_some() {
            // The share's server grows the file system.
            let capacity_bytes = request.capacity_range.map_or(0, |range| range.required_bytes);
            return Ok(v1::NodeExpandVolumeResponse { capacity_bytes });
        }
        let access_type =
            request.volume_capability.as_ref().and_then(|capability| capability.access_type.as_ref());
        let wants_block =
            matches!(access_type, Some(AccessType::Block(_))) && !request.volume_path.is_empty();
        let (is_block, mut device) = match self.device(volume)? {
            // The path may be the staging path, at which a raw block device has no mount.
            Some(device) if wants_block => (true, device),
            _ => {
                let (device, mount) = self.find(volume, &request.volume_path)?;
                (mount.is_node(&device.path), device)
            }
        };
        // Readers have a snapshot, which cannot grow. The next writer grows the file system when it stages the volume.
        if !device.read_only {
            let size = request.capacity_range.and_then(|range| range.required_bytes.try_into().ok());
            device = self.mapper.resize(volume, size.unwrap_or(0)).map_err(status)?;
            if !is_block {
                LockedDevice::open(&device.path)
                    .and_then(|locked| grow(&locked, &device))
                    .map_err(failure(volume))?;
            }
        }
        Ok(v1::NodeExpandVolumeResponse { capacity_bytes: signed(device.size) })
    }

    pub fn statistics(
        &self,
        request: &v1::NodeGetVolumeStatsRequest,
    ) -> Result<v1::NodeGetVolumeStatsResponse> {
        use v1::volume_usage::Unit;
        let usage = |unit: Unit, [total, used, available]: [u64; 3]| v1::VolumeUsage {
            unit: unit.into(),
            total: signed(total),
            used: signed(used),
            available: signed(available),
        };
        let volume = required("volume_id", &request.volume_id)?;
        let respond = |usage, local: Option<String>| {
            let problems = local.into_iter().chain(health::of_cluster(volume, &self.credential));
            Ok(v1::NodeGetVolumeStatsResponse { usage, volume_condition: Some(condition::report(problems)) })
        };
        if let Some(mount) = share_at(volume, Path::new(&request.volume_path))? {
            let (Usage { bytes, inodes }, local) = match share::usage(&mount.path) {
                Ok(Some(counts)) => (counts, None),
                Ok(None) => (Usage::default(), Some(health::of_silent_share(volume))),
                Err(error) => (Usage::default(), Some(health::of_failed_share(volume, &error))),
            };
            return respond(vec![usage(Unit::Bytes, bytes), usage(Unit::Inodes, inodes)], local);
        }
        let (device, mount) = self.find(volume, &request.volume_path)?;
        let local =
            health::of_device(volume, &device).or_else(|| health::of_file_system(volume, &device, &mount));
        // A dead mount may fail `statvfs`, and the kubelet ignores a condition that comes without a usage.
        let usage = if matches!(device.state, State::Fenced | State::Failed) || mount.is_node(&device.path) {
            vec![usage(Unit::Bytes, [device.size, 0, 0])]
        } else {
            let counts =
                rustix::fs::statvfs(&mount.path).context("statvfs").map_err(failure(&request.volume_id))?;
            let blocks = [counts.f_blocks, counts.f_blocks.saturating_sub(counts.f_bfree), counts.f_bavail];
            let inodes = [counts.f_files, counts.f_files.saturating_sub(counts.f_ffree), counts.f_ffree];
            let bytes = blocks.map(|blocks| blocks.saturating_mul(counts.f_frsize));
            vec![usage(Unit::Bytes, bytes), usage(Unit::Inodes, inodes)]
        };
        respond(usage, local)
    }
}

/// Returns the mount at `path` if it is that of a share. Some calls have no context that would tell.
fn share_at(volume: &str, path: &Path) -> Result<Option<Mount>> {
    Ok(mounts::at(path).map_err(failure(volume))?.filter(Mount::is_share))
}

fn unstage_share(volume: &str, staged: &Mount) -> Result<()> {
    let is_of_a_pod = |mount: &Mount| mount.has_file_system_of(staged) && !mount.is_at(&staged.path);
    if let Some(mount) = mounts::all().map_err(failure(volume))?.into_iter().find(is_of_a_pod) {
        let message = format!("volume {volume} is still published at {}", mount.path.display());
        return Err(Status::failed_precondition(message));
    }
    match share::flush_and_unmount(volume, staged).map_err(failure(volume))? {
        true => Ok(()),
        false => {
            Err(Status::unavailable(format!("share {volume} is still receiving cached writes; try again")))
        }
    }
}

fn published_in_another_way(volume: &str, target: &Path) -> Status {
    Status::already_exists(format!(
        "volume {volume} is already published at {} in another way",
        target.display()
    ))
}

pub fn unpublish(request: &v1::NodeUnpublishVolumeRequest) -> Result<v1::NodeUnpublishVolumeResponse> {
    let volume = required("volume_id", &request.volume_id)?;
    remove_target(absolute("target_path", &request.target_path)?).map_err(failure(volume))?;
    Ok(v1::NodeUnpublishVolumeResponse {})
}

/// Creates an empty file or directory, in place of any mount of an earlier device.
fn create_target(target: &Path, is_file: bool) -> anyhow::Result<()> {
    mounts::unmount(target)?;
    let result = match is_file {
        true if target.is_file() => Ok(()),
        true => fs::File::create_new(target).map(drop),
        false => fs::create_dir_all(target),
    };
    result.with_context(|| format!("cannot create {}", target.display()))
}

fn remove_target(target: &Path) -> anyhow::Result<()> {
    mounts::unmount(target)?;
    match if target.is_dir() { fs::remove_dir(target) } else { fs::remove_file(target) } {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot remove {}", target.display())),
    }
}

/// Grows the file system on `device`, unless all its mounts are read-only.
fn grow(locked: &LockedDevice, device: &Device) -> anyhow::Result<()> {
    let writable =
        mounts::all()?.into_iter().find(|mount| mount.is_file_system_on(&device.path) && !mount.read_only);
    match writable.and_then(|mount| FileSystem::parse(&mount.file_system).zip(Some(mount.path))) {
        Some((file_system, path)) => locked.grow(file_system, &path),
        None => Ok(()),
    }
}

fn absolute<'a>(field: &str, path: &'a str) -> Result<&'a Path> {
    let path = Some(Path::new(required(field, path)?)).filter(|path| path.is_absolute());
    path.ok_or_else(|| Status::invalid_argument(format!("{field} must be an absolute path")))
}

fn status(error: kernel_devices::host::Error) -> Status {
    match error.kind {
        ErrorKind::NotPublished | ErrorKind::InUse | ErrorKind::Fenced => {
            Status::failed_precondition(error.message)
        }
        ErrorKind::Unavailable => Status::unavailable(error.message),
        ErrorKind::Other => Status::internal(error.message),
    }
}

/// Returns the conversion for errors of this host's devices, files and programs.
fn failure(volume: &str) -> impl Fn(anyhow::Error) -> Status {
    move |error| match error.downcast_ref::<Unsuitable>() {
        Some(reason) => Status::failed_precondition(format!("cannot mount volume {volume}: {reason}")),
        None => Status::internal(format!("volume {volume}: {error:#}")),
    }
}
