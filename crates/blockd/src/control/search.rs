//! Finds the node's drives at startup and after a failure, by the ids in their superblocks.
//!
//! Device names change when the kernel enumerates disks in another order, so a path is only a hint. The state
//! directory lists the node's drives by id. The paths in `blockd.toml` introduce drives to that list.
//!
//! A drive that is not found or cannot be mounted is retried until it is mounted or removed from the cluster. After
//! an I/O error, [`super::retry`] takes over and limits the number of mounts.

use super::member::Member;
use super::mount::{self, LastMount, MountError};
use crate::state_dir::StateError;
use crate::tools::scan::{Probe, Scanner};
use backon::{BackoffBuilder, ExponentialBuilder};
use event_loop::device::claims::Identity;
use event_loop::device::slices;
use node::DriveRetries;
use os::locked;
use proto::DriveId;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use store::format::superblock::Superblock;

/// The longest interval between attempts to mount a drive.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The first interval, which then doubles. It is short because disks can appear late during boot.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged error is logged again after this many attempts.
const LOG_EVERY_ATTEMPTS: u32 = 20;

/// The reason why a search did not mount a drive. No message suggests formatting, because the disk that has the
/// drive's old name may hold someone else's data.
#[derive(Debug, thiserror::Error)]
enum SearchError {
    #[error(
        "no disk holds this drive (at its last path: {at_last_path}). Nothing was changed. Connect the drive, or \
         replace it (docs/guides/hosts-and-drives.md#replace-a-drive)"
    )]
    NotFound { at_last_path: String },
    #[error(
        "there are copies of this drive at {}, so none was mounted. Disconnect the outdated copy, or choose the \
         current one with blockctl drive add --no-format PATH", .0.join(" and ")
    )]
    Ambiguous(Vec<String>),
    #[error(
        "{path} may be a copy of this drive, because {reason}. Nothing was changed. Connect the drive, or replace it \
         (docs/guides/hosts-and-drives.md#replace-a-drive)"
    )]
    MaybeCopy { path: PathBuf, reason: &'static str },
    #[error(
        "this path from blockd.toml is not a drive of this host ({0}). Nothing was changed. Connect the drive, or \
         correct the path"
    )]
    Misconfigured(String),
    #[error(transparent)]
    Mount(#[from] MountError),
}

/// The drives that remain to be mounted.
pub struct Search {
    /// The last path of each drive.
    drives: BTreeMap<DriveId, PathBuf>,
    /// The paths from `blockd.toml` that remain to be examined.
    configured: Vec<PathBuf>,
    /// The paths from `blockd.toml` that have introduced a drive before. Whatever they name now is no problem.
    resolved: Vec<PathBuf>,
    scanner: Scanner,
    attempts: u32,
}

/// Returns the probed superblock if it belongs to this node, and otherwise describes what is there.
fn own<'a>(member: &Member, probe: &'a Probe) -> Result<&'a (Identity, Superblock), String> {
    let found = probe.result.as_ref().map_err(|error| error.reason.clone())?;
    // The mount checks the size.
    found.1.check_owner(member.cluster, member.node, u64::MAX).map_err(|failure| failure.to_string())?;
    Ok(found)
}

fn at<'a>(probes: &'a [Probe], path: &Path) -> &'a Probe {
    probes.iter().find(|probe| probe.path == path).expect("a scan probes every hint")
}

impl Search {
    /// Prepares a search for the drives in the state directory and at the `configured` paths, and loads the
    /// failures that earlier processes have counted.
    ///
    /// # Errors
    /// Fails if the state directory cannot be read.
    pub fn new(member: &Member, configured: &[PathBuf]) -> Result<Search, StateError> {
        let state = &member.state;
        let records = state.retries()?;
        member.mounts.retries.update(|machine, now| *machine = DriveRetries::new(now, records));
        // The first slice of a drive leads to the others.
        let drives = slices::fold(state.drives()?.into_iter().collect(), |(id, _)| *id, |_, _| {});
        Ok(Search {
            drives: drives.into_iter().collect(),
            configured: configured.to_vec(),
            resolved: state.resolved_paths()?,
            scanner: Scanner::default(),
            attempts: 0,
        })
    }

    /// Returns whether there is nothing to search for.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.drives.is_empty() && self.configured.is_empty()
    }

    /// Repeats [`Search::attempt`] until nothing is left to mount. Run it on a dedicated thread.
    pub fn run(mut self, member: &Member) {
        let backoff =
            ExponentialBuilder::new().with_min_delay(FIRST_RETRY_INTERVAL).with_max_delay(RETRY_INTERVAL);
        for interval in backoff.without_max_times().build() {
            self.attempt(member);
            if self.is_done() {
                return;
            }
            std::thread::sleep(interval);
        }
    }

    /// Scans once and mounts the drives that were found, each on its own thread.
    pub fn attempt(&mut self, member: &Member) {
        if self.attempts > 0 {
            // An operator may have added or removed a drive in the meantime.
            let missing = member.mounts.missing();
            self.drives.retain(|id, _| missing.iter().any(|m| m.drive == *id));
            self.configured.retain(|path| missing.iter().any(|m| m.drive == DriveId(0) && m.path == *path));
        }
        let hints: Vec<PathBuf> = self.configured.iter().chain(self.drives.values()).cloned().collect();
        let probes = self.scanner.scan(&hints);
        self.examine_configured(member, &probes);
        let search = &*self;
        let probes = &probes;
        let failed = std::thread::scope(|scope| {
            let start = |(id, last): (&DriveId, &PathBuf)| {
                let id = *id;
                let last = last.clone();
                scope.spawn(move || (!search.mount(member, probes, id, &last)).then_some((id, last)))
            };
            let mounts: Vec<_> = search.drives.iter().map(start).collect();
            mounts.into_iter().filter_map(|thread| thread.join().expect("mounts do not panic")).collect()
        });
        self.drives = failed;
        self.attempts += 1;
    }

    /// Adds the drives at the configured paths to the search, and reports the paths that never named one.
    fn examine_configured(&mut self, member: &Member, probes: &[Probe]) {
        for path in std::mem::take(&mut self.configured) {
            match own(member, at(probes, &path)) {
                Ok((_, superblock)) => {
                    member.mounts.clear_missing(DriveId(0), &path);
                    if !member.mounts.claims().holds(superblock.drive) {
                        self.drives.entry(superblock.drive).or_insert_with(|| path.clone());
                    }
                    if let Err(error) = member.state.add_resolved_path(&path) {
                        tracing::warn!(%error, "cannot record a configured drive in state_dir");
                    }
                }
                Err(_) if self.resolved.contains(&path) => {}
                Err(reason) => {
                    self.report(member, DriveId(0), &path, &SearchError::Misconfigured(reason));
                    self.configured.push(path);
                }
            }
        }
    }

    /// Mounts one drive. Returns false if this search must try again.
    fn mount(&self, member: &Member, probes: &[Probe], drive: DriveId, last: &Path) -> bool {
        let result = locate(member, probes, drive, last).and_then(|path| {
            if path != last {
                tracing::info!(%drive, from = %last.display(), to = %path.display(), "the drive has a new path");
            }
            Ok(mount::mount_found(member, path, drive)?)
        });
        let Err(error) = result else { return true };
        let has_failed = member.mounts.retries.is_waiting(drive);
        let is_final =
            matches!(error, SearchError::Mount(MountError::Stopping(_) | MountError::SliceFailed { .. }));
        if is_final || member.mounts.claims().holds(drive) {
            return true;
        }
        // A device that was gone may have lost its write cache.
        let denied = at(probes, last).result.as_ref().is_err_and(|error| error.denied);
        if matches!(error, SearchError::NotFound { .. } | SearchError::Mount(MountError::OtherDevice(_)))
            && !denied
            && let Err(error) = member.state.set_failed(&drive.to_string())
        {
            tracing::error!(%error, "cannot record in state_dir that the drive is unreachable");
        }
        self.report(member, drive, last, &error);
        has_failed
    }

    fn report(&self, member: &Member, drive: DriveId, path: &Path, error: &SearchError) {
        let changed = member.mounts.record_missing(drive, path, error.to_string());
        if changed || self.attempts.is_multiple_of(LOG_EVERY_ATTEMPTS) {
            let drive = (drive.0 != 0).then(|| tracing::field::display(drive));
            tracing::error!(drive, path = %path.display(), %error, "cannot mount the drive");
        }
    }
}

/// Searches once for a drive that has failed in this process, and mounts it.
pub(super) fn retry(member: &Member, scanner: &Mutex<Scanner>, drive: DriveId) {
    let last = member.mounts.last_mount(drive).expect("only a mount can fail");
    let probes = locked(scanner).scan(std::slice::from_ref(&last.path));
    let result = locate(member, &probes, drive, &last.path).and_then(|path| {
        if let Some(reason) = sign_of_copy(&probes, path, &last) {
            return Err(SearchError::MaybeCopy { path: path.into(), reason });
        }
        Ok(mount::mount_found(member, path, drive)?)
    });
    let Err(error) = result else {
        tracing::warn!(%drive, "the failed drive is mounted again");
        return;
    };
    // An operator may have added or removed the drive in the meantime.
    if member.mounts.retries.is_waiting(drive)
        && member.mounts.record_missing(drive, &last.path, error.to_string())
    {
        tracing::error!(%drive, path = %last.path.display(), %error, "cannot mount the failed drive again");
    }
}

/// Returns why the device at `path` may not be the one that has failed, although it has the drive's id.
///
/// While a drive is unreadable, a scan finds only its snapshots and images. Mounting one would invalidate the drive.
fn sign_of_copy(probes: &[Probe], path: &Path, last: &LastMount) -> Option<&'static str> {
    if at(probes, &last.path).result.as_ref().is_err_and(|error| error.faulty) {
        Some("the device that has failed is still present")
    } else if at(probes, path).result.as_ref().is_ok_and(|(_, found)| found.mount_count < last.mount_count) {
        Some("it lacks the drive's last mount")
    } else {
        None
    }
}

/// Returns the path of the drive, which was at `last` before.
///
/// Mounting the wrong one of two copies would invalidate the right one. So among several, the one at `last` is
/// chosen only if the others are older. A file also wins against an identical copy, because unlike a device it
/// does not get its name by chance.
fn locate<'a>(
    member: &Member,
    probes: &'a [Probe],
    drive: DriveId,
    last: &Path,
) -> Result<&'a Path, SearchError> {
    // Several paths can name one device. The first of them is the one that the operator chose.
    let mut copies: BTreeMap<Identity, (&Path, u64)> = BTreeMap::new();
    for probe in probes {
        if let Ok((identity, superblock)) = own(member, probe)
            && superblock.drive == drive
        {
            copies.entry(*identity).or_insert((&probe.path, superblock.sequence));
        }
    }
    let at_last = own(member, at(probes, last));
    let is_current = |identity: Identity, sequence: u64| {
        let wins_ties = matches!(identity, Identity::File(..));
        let beats = |other: u64| other < sequence || (other == sequence && wins_ties);
        at_last.as_ref().is_ok_and(|(at_last, _)| *at_last == identity)
            && copies.iter().all(|(id, (_, other))| *id == identity || beats(*other))
    };
    match copies
        .iter()
        .find(|(identity, (_, sequence))| copies.len() == 1 || is_current(**identity, *sequence))
    {
        Some((_, (path, _))) => Ok(path),
        None if copies.is_empty() => {
            let at_last_path =
                at_last.map_or_else(|reason| reason, |(_, other)| format!("drive {}", other.drive));
            Err(SearchError::NotFound { at_last_path })
        }
        None => {
            Err(SearchError::Ambiguous(copies.values().map(|(path, _)| path.display().to_string()).collect()))
        }
    }
}
