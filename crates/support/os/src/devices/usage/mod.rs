//! The definition of an unused device. Listing, measuring and formatting all follow it.
//!
//! A device or file is *unused* if it passes three checks:
//!
//! 1. [`Users::of`] finds no user. Many users hold no lock and have written nothing yet, such as an empty thin pool or
//!    a stopped guest.
//! 2. It can be opened exclusively. The kernel refuses that for mounted file systems, active swap space, members of
//!    imported ZFS pools and open drives.
//! 3. [`contents`] finds nothing on it.
//!
//! `--force` skips only the third check. Old data is the administrator's to give up, but a present user would go on to
//! overwrite the drive. A check that cannot be carried out has failed.
//!
//! blockd lacks the privileges for LVM's tools and for the device mapper's ioctls, so the facts come from sysfs.

use super::guests::{self, GuestDisks};
use super::inventory::{attribute, numbers};
use super::{entries, signature, text_of};
use rustix::fs::{major, minor};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The description of a disk that the kernel has divided into partitions.
pub(super) const PARTITIONS: &str = "partitions";

/// The users of this host's devices at one moment.
#[derive(Debug)]
pub struct Users {
    /// The directory that contains `sys`, `proc`, `run`, `dev` and `etc`.
    root: PathBuf,
    guests: io::Result<GuestDisks>,
}

impl Users {
    /// Reads the configurations of the guests. If that fails, every block device counts as used.
    #[must_use]
    pub fn read() -> Users {
        Users::below(Path::new("/"))
    }

    fn below(root: &Path) -> Users {
        Users { root: root.into(), guests: GuestDisks::read(root) }
    }

    /// Describes the use of the device or file at `path`, in words that can follow "it is". Returns `None` only if it
    /// is known to have no user. The device is not opened.
    #[must_use]
    pub fn of(&self, path: &Path) -> Option<String> {
        self.find(path).unwrap_or_else(|error| Some(format!("impossible to examine: {error}")))
    }

    fn find(&self, path: &Path) -> io::Result<Option<String>> {
        if let Some(dir) = sysfs_dir(path)?
            && let Some(user) = self.of_device(&dir)?
        {
            return Ok(Some(user));
        }
        self.of_inode(path)
    }

    /// Finds the users that open a device or file without excluding others.
    fn of_inode(&self, path: &Path) -> io::Result<Option<String>> {
        let meta = path.metadata()?;
        let inode = format!(" {:02x}:{:02x}:{} ", major(meta.dev()), minor(meta.dev()), meta.ino());
        // Only QEMU's kind of lock counts, and not udev's brief `flock`.
        let locks = text_of(&self.root.join("proc/locks"))?;
        if locks.lines().any(|line| line.contains("OFDLCK") && line.contains(&inode)) {
            return Ok(Some("in use by QEMU or another program".into()));
        }
        let path = path.canonicalize()?;
        if path.extension().is_some_and(|it| it == "raw") && guests::is_guest_volume(&file_name(&path)) {
            return Ok(Some(guests::PROXMOX_DISK.into()));
        }
        let is_backed =
            |dir: &&PathBuf| attribute(dir, "loop/backing_file").is_some_and(|it| path == Path::new(&it));
        Ok(self.devices()?.iter().find(is_backed).map(|dir| format!("in use by {}", name(dir))))
    }

    /// Finds a user of the device with the sysfs directory `dir`, or of a device that overlaps it.
    fn of_device(&self, dir: &Path) -> io::Result<Option<String>> {
        if is_mapped_volume(dir) {
            return Ok(Some("a mapped volume, or a part of one".into()));
        }
        if let Some(role) = lvm_internal(dir)?.or(lvm_snapshot(dir)?) {
            return Ok(Some(role.into()));
        }
        let guests = self.guests.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
        // Formatting a disk damages its partitions, and the reverse.
        let mut overlapping = vec![dir.to_owned()];
        overlapping.extend(partitions(dir)?);
        overlapping.extend(disk_of(dir));
        for part in &overlapping {
            if let Some(holder) = entries(&part.join("holders"))?.first() {
                return Ok(Some(format!("in use by {}", name(holder))));
            }
            if self.is_one_path_of_several(part)? {
                return Ok(Some("one of several paths to a multipath disk".into()));
            }
        }
        // The host may have activated a volume group or an array that lies on a guest's disk.
        overlapping.extend(lower_devices(dir)?);
        for part in &overlapping {
            if let Some(usage) = guests.usage(part)? {
                return Ok(Some(usage.into()));
            }
        }
        Ok(None)
    }

    /// Recognizes a path even if it has no holder, because multipathd is stopped or not installed.
    fn is_one_path_of_several(&self, dir: &Path) -> io::Result<bool> {
        let numbers = attribute(dir, "dev").unwrap_or_default();
        let properties = text_of(&self.root.join(format!("run/udev/data/b{numbers}")))?;
        if properties.lines().any(|line| line == "E:DM_MULTIPATH_DEVICE_PATH=1") {
            return Ok(true);
        }
        // SCSI's other kinds of identifier are not unique on all hardware.
        let wwid = |dir: &Path| attribute(dir, "device/wwid").filter(|id| id.starts_with("naa."));
        let Some(own) = wwid(dir) else { return Ok(false) };
        Ok(self.devices()?.iter().filter(|other| wwid(other).as_ref() == Some(&own)).count() > 1)
    }

    fn devices(&self) -> io::Result<Vec<PathBuf>> {
        entries(&self.root.join("sys/class/block"))
    }
}

/// Describes the use of a device or file by a guest or by another program, as far as locks and names show it.
///
/// This is the check for something that looks like a drive already. A guest can write a superblock onto its own disk. Unlike
/// [`Users::of`], it returns `None` in case of doubt, because a real drive must serve.
#[must_use]
pub fn evident_user(path: &Path) -> Option<String> {
    let root = Path::new("/");
    let by_name = || GuestDisks::named(root).ok()?.usage(&sysfs_dir(path).ok()??).ok()?;
    let users = Users { root: root.into(), guests: Ok(GuestDisks::default()) };
    users.of_inode(path).ok().flatten().or_else(|| by_name().map(String::from))
}

/// Describes what formatting would destroy, or returns `None` if the device looks empty. `file` is the open `path`, and
/// `size` is its size in bytes, a multiple of the block size.
///
/// # Errors
/// Fails if the device cannot be read.
pub fn contents(path: &Path, file: &File, size: u64) -> io::Result<Option<&'static str>> {
    let found = if size == 0 { None } else { signature::find(file, size)? };
    // The kernel keeps the partitions of an erased table, even on a disk that has become a drive since.
    if found != Some(signature::BLOCKD)
        && let Some(dir) = sysfs_dir(path)?
        && !partitions(&dir)?.is_empty()
    {
        return Ok(Some(PARTITIONS));
    }
    Ok(found)
}

/// Describes the device at `path` if only LVM may write to it, such as a thin pool.
///
/// # Errors
/// Fails if the path or sysfs cannot be read.
pub fn reserved_by_lvm(path: &Path) -> io::Result<Option<&'static str>> {
    sysfs_dir(path)?.map_or(Ok(None), |dir| lvm_internal(&dir))
}

/// Returns whether blockd may be the server of a device, or of one below it. `dir` is the device's sysfs directory.
///
/// A read of such a device waits for blockd. If blockd itself reads it and is killed meanwhile, it can neither exit nor
/// be started again.
#[must_use]
pub fn is_mapped_volume(dir: &Path) -> bool {
    // The directory of a partition is inside that of its disk.
    let is_mapping = |file: &str| attribute(dir, file).is_some_and(|path| path.contains("/blockd-mapping-"));
    ["nbd", "ublkb"].iter().any(|prefix| file_name(dir).starts_with(prefix))
        || ["loop/backing_file", "../loop/backing_file"].into_iter().any(is_mapping)
        || entries(&dir.join("slaves")).unwrap_or_default().iter().any(|lower| is_mapped_volume(lower))
}

/// Returns the sysfs directory of a block device, and `None` for any other file.
pub(super) fn sysfs_dir(path: &Path) -> io::Result<Option<PathBuf>> {
    let meta = path.metadata()?;
    if !meta.file_type().is_block_device() {
        return Ok(None);
    }
    let link = Path::new("/sys/dev/block").join(numbers(meta.rdev()));
    link.canonicalize().map(Some).map_err(|error| super::at_path(&link, &error))
}

pub(super) fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn name(dir: &Path) -> String {
    attribute(dir, "dm/name").unwrap_or_else(|| file_name(dir))
}

fn disk_of(dir: &Path) -> Option<PathBuf> {
    dir.parent().filter(|_| dir.join("partition").exists()).map(PathBuf::from)
}

fn partitions(dir: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(entries(dir)?.into_iter().filter(|entry| entry.join("partition").exists()).collect())
}

/// Returns all devices that store the data of the device, at any depth.
fn lower_devices(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for link in entries(&dir.join("slaves"))?.into_iter().chain(disk_of(dir)) {
        let lower = link.canonicalize()?;
        all.extend(lower_devices(&lower)?);
        all.push(lower);
    }
    Ok(all)
}

/// The name of a device of LVM.
pub(super) struct LvmName {
    pub volume: String,
    /// Distinguishes the hidden devices of one volume, such as `tpool` or `cow`.
    layer: Option<String>,
}

impl LvmName {
    /// Returns `None` unless LVM has created the device.
    pub fn of(dir: &Path) -> Option<LvmName> {
        attribute(dir, "dm/uuid").filter(|uuid| uuid.starts_with("LVM-"))?;
        // LVM joins the group, the volume and the layer with hyphens, and doubles the hyphens within them.
        let name = attribute(dir, "dm/name")?.replace("--", "/");
        let mut parts = name.split('-').skip(1).map(|part| part.replace('/', "-"));
        Some(LvmName { volume: parts.next()?, layer: parts.next() })
    }

    fn directly_below(dir: &Path) -> io::Result<Vec<LvmName>> {
        Ok(entries(&dir.join("slaves"))?.iter().filter_map(|lower| LvmName::of(lower)).collect())
    }
}

fn lvm_internal(dir: &Path) -> io::Result<Option<&'static str>> {
    // LVM marks its private devices with a suffix to the UUID. A pool that has never had a thin volume lacks the
    // suffix, and differs from an ordinary volume only in its parts, whose names LVM reserves.
    let uuid = text_of(&dir.join("dm/uuid"))?;
    let suffix = uuid.trim().strip_prefix("LVM-").and_then(|id| id.split_once('-')).map(|(_, suffix)| suffix);
    if suffix == Some("pool") || LvmName::directly_below(dir)?.iter().any(|it| it.volume.ends_with("_tmeta"))
    {
        return Ok(Some("an LVM thin pool"));
    }
    Ok(suffix.map(|_| "an internal volume of LVM"))
}

/// Writing to a classic snapshot or to its origin fills the snapshot, which LVM then invalidates.
fn lvm_snapshot(dir: &Path) -> io::Result<Option<&'static str>> {
    let shares_origin = LvmName::directly_below(dir)?.iter().any(|it| it.layer.as_deref() == Some("real"));
    Ok(shares_origin.then_some("an LVM snapshot or the origin of one"))
}

#[cfg(test)]
mod tests;
