//! Mounting drives.
//!
//! A mount claims the drive within this process, locks it against other processes, checks its superblock,
//! queues it for registration with metad, and hands it to the shard.
//! These steps block, so they run outside the control thread's runtime. At startup, [`super::search`]
//! decides what to mount, and after a failure [`super::retry`] does.
//!
//! The slices of a drive are claimed and locked once, and then registered and mounted like separate drives.

use super::member::Member;
use super::metad_client::CallError;
use super::pools;
use super::retry::Retries;
use crate::state_dir::StateError;
use crate::tools::format::{self, FormatError, SuperblockError, remedy};
use event_loop::device::claims::{Claim, Claims};
use event_loop::device::{self, Access, DeviceError, Drive};
use event_loop::to_shard::ToShard;
use node::RetryStatus;
use os::devices::media::is_in_memory;
use os::locked;
use proto::{DriveId, MountId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};
use store::event::Failure;
use store::format::superblock::Superblock;

/// How long an `AddDrive` call waits for the mount. The mount continues after the timeout.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why a drive could not be mounted.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum MountError {
    /// The device could not be opened or locked.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// Formatting failed.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The superblock is unreadable or invalid.
    #[error(transparent)]
    Superblock(#[from] SuperblockError),
    /// A system call failed.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// The store rejected the drive, or the drive belongs to another node.
    #[error("{path}: {source}. {}", remedy(.source))]
    Failed { path: PathBuf, source: Failure },
    /// A slice failed to mount after another had been mounted. The drive counts as failed.
    #[error("{path}: {source}. {}", remedy(.source))]
    SliceFailed { path: PathBuf, source: Failure },
    #[error(
        "{path}: journal replay is still running after {} s and continues in the background. Check \
         blockd's log or /healthz for the result", waited.as_secs()
    )]
    /// Journal replay did not finish in time. It continues in the background.
    Slow { path: PathBuf, waited: Duration },
    /// The device's name changed between the scan and the mount.
    #[error("{path}: no longer holds drive {drive}")]
    Renamed { path: PathBuf, drive: DriveId },
    /// The device may be a snapshot from the drive's last mount, which metad could not tell from the drive.
    #[error(
        "{0} may be a copy of this drive, because the drive was in use on another device. Nothing was changed. \
         Connect the drive, or replace it. If this is the drive itself, run blockctl drive add --no-format {0}"
    )]
    OtherDevice(PathBuf),
    /// Only an administrator may mount the drive.
    #[error("{0}: the drive has failed too often, or was removed")]
    NotRetried(PathBuf),
    /// The shard stopped before the mount finished.
    #[error("{0}: blockd is shutting down")]
    Stopping(PathBuf),
    #[error(
        "{0}: the drive was removed from the cluster and its copies were moved. To reuse it, reformat \
         it: blockctl drive add PATH --force=REASON"
    )]
    /// The drive was removed from the cluster.
    Removed(PathBuf),
    /// The file or device to be formatted exists only in memory.
    #[error(
        "{0}: exists only in memory, so a reboot would erase the drive. Choose a file on a disk, or a device that \
         `blockctl drive list --available` offers"
    )]
    InMemory(PathBuf),
    /// The state directory could not be read or written.
    #[error(transparent)]
    State(#[from] StateError),
    /// metad does not let this node adopt the drive.
    #[error("{}", .0.message())]
    AdoptionRefused(Box<tonic::Status>),
    /// metad has not decided whether this node may adopt the drive.
    #[error("{path}: cannot adopt the drive: {source}. Check blockctl status, and run the command again")]
    AdoptionUndecided { path: PathBuf, source: CallError },
}

/// A drive that cannot be mounted.
#[derive(Clone, Debug)]
pub struct MissingDrive {
    /// The drive's id, or 0 for a configured path that has never named a drive.
    pub drive: DriveId,
    /// The drive's last path.
    pub path: PathBuf,
    /// The latest error.
    pub error: String,
    /// When the first attempt failed.
    pub since: Instant,
}

/// The latest mount of a drive in this process. A retry compares the device that it finds with this.
#[derive(Clone, Debug)]
pub(super) struct LastMount {
    pub path: PathBuf,
    /// The superblock counts at least this many mounts.
    pub mount_count: u64,
    /// The result, once the mount has succeeded.
    mounted: Option<Mounted>,
}

/// Tracks the drives that this process has claimed and those that it could not mount.
#[derive(Default)]
pub struct Mounts {
    /// The drives that have failed recently.
    pub retries: Arc<Retries>,
    claims: Claims,
    last: Mutex<BTreeMap<DriveId, LastMount>>,
    missing: Mutex<BTreeMap<(DriveId, PathBuf), MissingDrive>>,
    /// The bytes that were added to each enlarged device, as of the last measurement.
    growth: Mutex<BTreeMap<DriveId, u64>>,
    /// The drives that a reboot would erase, as of their latest mount.
    in_memory: Mutex<BTreeSet<DriveId>>,
    /// Held from the planning of a growth to its end, so that two plans never give one range to different slices.
    pub(super) growing: tokio::sync::Mutex<()>,
}

impl Mounts {
    /// Returns the devices that this process has claimed.
    #[must_use]
    pub fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Returns the drives whose latest mount attempt failed, unless another attempt is in progress.
    #[must_use]
    pub fn missing(&self) -> Vec<MissingDrive> {
        locked(&self.missing).values().filter(|missing| !self.claims.holds(missing.drive)).cloned().collect()
    }

    /// Stops reporting the drive, and the configured `path`, as missing.
    pub(super) fn clear_missing(&self, drive: DriveId, path: &Path) {
        locked(&self.missing).retain(|(id, at), _| if id.0 == 0 { at != path } else { *id != drive });
    }

    /// Stops reporting a drive that no longer belongs to this node.
    pub(super) fn forget(&self, drive: DriveId) {
        locked(&self.missing).retain(|(id, _), _| *id != drive);
    }

    pub(super) fn last_mount(&self, drive: DriveId) -> Option<LastMount> {
        locked(&self.last).get(&drive).cloned()
    }

    /// Returns the drive at `path` if a retry has put it back in use.
    fn retried_at(&self, path: &Path) -> Option<Mounted> {
        let drive = self.claims.drive_at(path)?;
        let Some(RetryStatus::Retried(_)) = self.retries.status(drive) else { return None };
        self.last_mount(drive)?.mounted
    }

    /// Records a failed attempt. Returns true if the error differs from the previous one.
    pub(super) fn record_missing(&self, drive: DriveId, path: &Path, error: String) -> bool {
        let mut missing = locked(&self.missing);
        // A drive that has changed its name must not be listed twice.
        missing.retain(|(id, at), _| id.0 == 0 || *id != drive || at == path);
        let fresh = || MissingDrive { drive, path: path.into(), error: String::new(), since: Instant::now() };
        let record = missing.entry((drive, path.into())).or_insert_with(fresh);
        let changed = record.error != error;
        record.error = error;
        changed
    }

    /// Replaces the results of [`Self::grown_by`].
    pub(super) fn set_growth(&self, growth: BTreeMap<DriveId, u64>) {
        *locked(&self.growth) = growth;
    }

    /// Returns the bytes that were added to the drive's device and that the drive does not use yet.
    pub(super) fn grown_by(&self, drive: DriveId) -> u64 {
        locked(&self.growth).get(&drive).copied().unwrap_or(0)
    }

    /// Returns whether the drive failed [`check_persistence`] when it was mounted.
    #[must_use]
    pub fn is_in_memory(&self, drive: DriveId) -> bool {
        locked(&self.in_memory).contains(&drive)
    }
}

/// A drive that was mounted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mounted {
    /// The drive's id.
    pub drive: DriveId,
    /// The size of all slices in bytes.
    pub size: u64,
    /// The number of slices.
    pub slices: u8,
}

/// Makes the checks with which [`add`] begins, and writes nothing.
///
/// # Errors
/// Fails if the drive cannot be claimed or formatted, or if it is to be kept and does not belong to this
/// node.
pub fn check(
    member: &Member,
    path: &Path,
    options: Option<&format::FormatOptions>,
) -> Result<(), MountError> {
    if options.is_none() && member.mounts.retried_at(path).is_some() {
        return Ok(());
    }
    // With `options`, `prepare` reports a missing path.
    let _claim =
        (path.exists() || options.is_none()).then(|| member.mounts.claims.claim(path)).transpose()?;
    if let Some(options) = options {
        return match format::prepare(path, options) {
            // Root does not consent to a dry run, which would let a compromised blockd overwrite the device.
            Err(FormatError::NeedsConsent { .. }) => Ok(()),
            prepared => Ok(prepared.map(drop)?),
        };
    }
    let drive = device::open(path, Access::ReadWrite, device::LOCK_WAIT)?;
    own_slices(member, drive).map(drop)
}

/// Checks that a drive at `path` would last as long as this node.
///
/// # Errors
/// Fails for a file or a device in memory, unless the node's state is in memory too, as that of a throwaway cluster may be.
pub fn check_persistence(member: &Member, path: &Path) -> Result<(), MountError> {
    if is_in_memory(path) && !is_in_memory(member.state.dir.path()) {
        return Err(MountError::InMemory(path.into()));
    }
    Ok(())
}

/// Divides an open drive into its slices, and checks that this node may mount them.
fn own_slices(member: &Member, drive: Drive) -> Result<Vec<(Drive, Superblock)>, MountError> {
    let path = drive.path.clone();
    let first = format::drive_superblock(&drive)?;
    let owned = first.check_owner(member.cluster, member.node, drive.size);
    owned.map_err(|source| MountError::Failed { path, source })?;
    Ok(format::checked_slices(drive, &first)?)
}

/// Mounts a drive on an operator's request.
///
/// If `options` is given, the drive is formatted first and `force` is logged as the reason. Blocks for up to
/// a minute. A drive that is new to the cluster joins `pool`, unless that is empty.
///
/// The drive's earlier failures stop counting towards its limit of retries, even if a retry has already mounted it.
///
/// # Errors
/// Fails if the drive cannot be claimed, formatted or mounted. After [`MountError::Slow`] the mount
/// continues.
pub fn add(
    member: &Member,
    path: &Path,
    options: Option<&format::FormatOptions>,
    force: &str,
    pool: &str,
) -> Result<Mounted, MountError> {
    if options.is_none()
        && let Some(mounted) = member.mounts.retried_at(path)
    {
        member.mounts.retries.update(|machine, _| machine.on_added(mounted.drive));
        return Ok(mounted);
    }
    let claim = match (member.mounts.claims.claim(path), options) {
        // `format` has the better error for a missing path, which says where to find a device.
        (Err(DeviceError::Io { source, .. }), Some(options)) if source.kind() == io::ErrorKind::NotFound => {
            format::format(path, options)?;
            member.mounts.claims.claim(path)?
        }
        (claim, Some(options)) => {
            let claim = claim?;
            let formatted = format::format(path, options)?;
            tracing::warn!(path = %path.display(), drive = %formatted.drive, reason = force, "drive formatted");
            claim
        }
        (claim, None) => claim?,
    };
    mount(member, path, claim, None, Some(ADD_TIMEOUT), pool)
}

/// Mounts the drive that a scan found at `path`, and waits for the result.
pub(super) fn mount_found(member: &Member, path: &Path, drive: DriveId) -> Result<(), MountError> {
    mount(member, path, member.mounts.claims.claim(path)?, Some(drive), None, "").map(drop)
}

/// Records the drive and its path in the state directory. Returns whether the drive may have lost unflushed
/// writes since its last mount.
fn remember(member: &Member, path: &Path, superblock: &Superblock) -> Result<bool, StateError> {
    let state = &member.state;
    let name = superblock.drive.to_string();
    if state.drives()?.contains_key(&superblock.drive) {
        // The next start finds the drive even with an outdated path, so a full system disk must not stop it.
        if let Err(error) = state.set_drive(superblock.drive, path) {
            tracing::warn!(%error, "cannot record the drive's new path in state_dir");
        }
    } else {
        // Another state directory has mounted this drive, and its record of failures is lost.
        if !superblock.mounts.is_empty() {
            state.set_failed(&name)?;
        }
        state.set_drive(superblock.drive, path)?;
    }
    state.has_failed(&name)
}

/// Records and registers the slices of a drive, and notes in each whether it may have lost unflushed writes.
fn register(member: &Member, slices: &mut [(Drive, Superblock)], pool: &str) -> Result<(), StateError> {
    let state = &member.state;
    let mut failed = false;
    if !pool.is_empty() {
        // This precedes the drive's own record, so that no restart registers a slice without its pool.
        slices.iter().try_for_each(|(slice, _)| state.set_pool(slice.id, pool))?;
    }
    for (slice, superblock) in slices.iter() {
        failed |= remember(member, &slice.path, superblock)?;
        // The system disk may have been unable to record the failure.
        failed |= member.mounts.retries.is_waiting(superblock.drive);
    }
    // The slices share the device's cache. Each needs a record of its own, because each mount clears one.
    let is_shared = failed && slices.len() > 1;
    for (slice, _) in slices {
        if is_shared {
            state.set_failed(&slice.id.to_string())?;
            // This allows the mount to clear the record.
            state.has_failed(&slice.id.to_string())?;
        }
        slice.failed = failed;
        member.add_drive(pools::registration(state, slice.id, slice.size, &slice.path)?);
    }
    Ok(())
}

/// Arranges that a failure of the mount that is about to begin leads to a retry.
fn watch_for_failure(member: &Member, first: &mut Drive, superblock: &Superblock, is_requested: bool) {
    let drive = superblock.drive;
    let last = LastMount { path: first.path.clone(), mount_count: superblock.mount_count, mounted: None };
    locked(&member.mounts.last).insert(drive, last);
    let retries = member.mounts.retries.clone();
    if is_requested {
        retries.update(|machine, _| machine.on_added(drive));
    } else {
        retries.update(|machine, now| machine.on_mounting(now, drive));
    }
    // The slices report only their first failure, and do so before the claim is released. Each mount therefore counts
    // once, and no report arrives during the next mount.
    let failure_relay = first.failure_relay.get_or_insert_default();
    failure_relay
        .subscribe(move |failure| retries.update(|machine, now| machine.on_failed(now, drive, &failure)));
}

/// Mounts a claimed drive and waits for the result, without a limit if `timeout` is `None`.
/// `expected` is the drive that a search has found, or `None` for an operator's request.
fn mount(
    member: &Member,
    path: &Path,
    claim: Claim,
    expected: Option<DriveId>,
    timeout: Option<Duration>,
    pool: &str,
) -> Result<Mounted, MountError> {
    let claim = Arc::new(claim);
    let device = device::open(path, Access::ReadWrite, device::LOCK_WAIT)?;
    let mut slices = own_slices(member, Drive { claim: Some(claim.clone()), ..device })?;
    let first = &slices[0].1;
    let mount_count = first.mount_count;
    let size = slices.iter().map(|(slice, _)| slice.size).sum();
    let mounted = Mounted { drive: first.drive, size, slices: first.slice_count() };
    if let Some(drive) = expected.filter(|id| *id != mounted.drive) {
        return Err(MountError::Renamed { path: path.into(), drive });
    }
    if expected.is_some_and(|drive| !member.mounts.retries.may_mount(drive)) {
        return Err(MountError::NotRetried(path.into()));
    }
    // A cleanly stopped drive may move, because metad knows whether it has been mounted since.
    let fingerprint = os::helper::device_fingerprint(path)
        .map_err(|source| MountError::Io { path: path.into(), source })?;
    if expected.is_some()
        && slices.iter().any(|(_, superblock)| !superblock.clean)
        && member.state.device(mounted.drive)?.is_other_device(&fingerprint)
    {
        return Err(MountError::OtherDevice(path.into()));
    }
    if !claim.identify(mounted.drive) {
        return Err(MountError::Failed { path: path.into(), source: Failure::DuplicateId });
    }
    drop(claim);
    register(member, &mut slices, pool)?;
    // A drive in memory may already hold copies, so it is reported and not refused.
    if check_persistence(member, path).is_err() {
        locked(&member.mounts.in_memory).insert(mounted.drive);
    } else {
        locked(&member.mounts.in_memory).remove(&mounted.drive);
    }
    // A full system disk must not keep the drive from serving.
    if let Err(error) = member.state.set_device(mounted.drive, &fingerprint) {
        tracing::warn!(%error, "cannot record the drive's device in state_dir");
    }
    // Nothing may fail once the first slice is with its shard.
    let mount_ids: io::Result<Vec<u64>> = slices.iter().map(|_| os::random_u64()).collect();
    let mount_ids = mount_ids.map_err(|source| MountError::Io { path: path.into(), source })?;
    let (first_slice, superblock) = &mut slices[0];
    watch_for_failure(member, first_slice, superblock, expected.is_none());
    let (result_tx, result_rx) = mpsc::channel();
    for (index, ((drive, _), mount_id)) in
        (0..).zip(slices.into_iter().zip(mount_ids.into_iter().map(MountId)))
    {
        let slice = proto::ShardId { index, count: mounted.slices };
        let result_tx = result_tx.clone();
        let on_mounted = Box::new(move |result| drop(result_tx.send(result)));
        member.shard_for_drive(drive.id, slice).send(ToShard::Drive { drive, mount_id, on_mounted });
    }
    drop(result_tx);
    let start = Instant::now();
    let receive = |_| match timeout {
        None => result_rx.recv().map_err(|_| MountError::Stopping(path.into())),
        Some(waited) => result_rx.recv_timeout(waited.saturating_sub(start.elapsed())).map_err(|e| match e {
            mpsc::RecvTimeoutError::Timeout => MountError::Slow { path: path.into(), waited },
            mpsc::RecvTimeoutError::Disconnected => MountError::Stopping(path.into()),
        }),
    };
    let results = (0..mounted.slices).map(receive).collect::<Result<Vec<_>, _>>()?;
    let any_mounted = results.iter().any(Result::is_ok);
    if any_mounted {
        member.mounts.clear_missing(mounted.drive, path);
    }
    match results.into_iter().find_map(Result::err) {
        None => {
            if let Some(last) = locked(&member.mounts.last).get_mut(&mounted.drive) {
                last.mount_count = mount_count + 1;
                last.mounted = Some(mounted);
            }
            Ok(mounted)
        }
        Some(source) if any_mounted => Err(MountError::SliceFailed { path: path.into(), source }),
        Some(source) => Err(MountError::Failed { path: path.into(), source }),
    }
}
