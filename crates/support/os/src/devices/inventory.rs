//! The block devices of this host, from sysfs, and whether each can become a drive.

use super::usage::{self, Users};
use super::{open, open_exclusive};
use proto::limits::{BLOCK, DRIVE_MIN};
use proto::text::format_size;
use rustix::fs::{OFlags, major, minor};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// How long the devices may take to be read. A broken device can block a read indefinitely.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Devices that are never listed: removable media, memory, and the volumes of other storage systems.
const HIDDEN: [&str; 7] = ["fd", "sr", "ram", "zram", "rbd", "drbd", "zd"];
/// The unit of sizes in sysfs, in bytes.
const SECTOR: u64 = 512;

/// A block device or a file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Device {
    /// The path under which it can be opened.
    pub path: PathBuf,
    /// The model name, if the device reports one.
    pub model: Option<String>,
    /// The serial number. A partition has that of its disk, and a loop device the name of its file.
    pub serial: Option<String>,
    /// The size in bytes.
    pub size: u64,
    /// Whether the device is a whole disk, and not a partition, a logical volume, an array or a file.
    pub is_disk: bool,
    /// How the device treats writes that are not flushed yet.
    pub cache: Cache,
    /// A description of the data on the device, or `None` if it looks empty or could not be read.
    pub signature: Option<String>,
    /// Why the device cannot become a drive as it is, or `None` if it can.
    pub reason: Option<String>,
    /// Whether only the data in `signature` keeps the device from becoming a drive. False for a partitioned disk,
    /// because the contents of its partitions are unknown.
    pub is_only_occupied: bool,
}

/// A device's write cache, as the kernel reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Cache {
    /// The device reports that completed writes are durable.
    NonVolatile,
    /// Writes are durable only after a flush.
    Volatile,
    /// The device is virtual or a file, so what it reports says nothing about the hardware.
    #[default]
    Unknown,
}

/// Lists the block devices that have a node in `/dev`, sorted by path. Nothing is written to them.
///
/// # Errors
/// Fails if sysfs or `/dev` cannot be listed.
pub fn list() -> io::Result<Vec<Device>> {
    // In a container, sysfs shows all devices of the machine, and `/dev` may have some under other names.
    let mut nodes = BTreeMap::new();
    for entry in std::fs::read_dir("/dev")?.flatten() {
        if let Some(meta) = entry.metadata().ok().filter(|meta| meta.file_type().is_block_device()) {
            nodes.insert(numbers(meta.rdev()), entry.path());
        }
    }
    let mut devices = Vec::new();
    for entry in std::fs::read_dir("/sys/class/block")?.flatten() {
        let dir = entry.path();
        let node = attribute(&dir, "dev").and_then(|numbers| nodes.get(&numbers));
        let Some(node) = node.filter(|_| !is_hidden(&dir)) else { continue };
        let mapped = attribute(&dir, "dm/name").map(|name| Path::new("/dev/mapper").join(name));
        devices.push(describe(&dir, mapped.filter(|path| path.exists()).unwrap_or_else(|| node.clone())));
    }
    devices.retain(|device| device.size > 0);
    devices.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(examine_all(devices))
}

/// Returns whether `path` is a block device of a kind that [`list`] includes.
///
/// # Errors
/// Fails if the path or sysfs cannot be read.
pub fn is_listed(path: &Path) -> io::Result<bool> {
    Ok(usage::sysfs_dir(path)?.is_some_and(|dir| !is_hidden(&dir)))
}

fn is_hidden(sysfs_dir: &Path) -> bool {
    let name = usage::file_name(sysfs_dir);
    HIDDEN.iter().any(|prefix| name.starts_with(prefix)) || usage::is_mapped_volume(sysfs_dir)
}

/// Describes the block device or regular file at `path`. Nothing is written to it.
///
/// # Errors
/// Fails if the path is inaccessible or has another type.
pub fn at(path: &Path) -> io::Result<Device> {
    Ok(examine_all(vec![unread(path)?]).remove(0))
}

/// Like [`at`], but does not open the device. The result therefore says nothing about its contents.
///
/// # Errors
/// Fails like [`at`].
pub fn unread(path: &Path) -> io::Result<Device> {
    let meta = path.metadata()?;
    let device = if meta.file_type().is_block_device() {
        describe(&Path::new("/sys/dev/block").join(numbers(meta.rdev())), path.into())
    } else if meta.is_file() {
        Device { path: path.into(), size: meta.len(), ..Device::default() }
    } else {
        return Err(io::Error::new(ErrorKind::InvalidInput, "not a block device or a regular file"));
    };
    Ok(device)
}

pub(crate) fn numbers(device: u64) -> String {
    format!("{}:{}", major(device), minor(device))
}

fn printable(bytes: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(bytes).replace(char::is_control, "");
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

pub(crate) fn attribute(dir: &Path, name: &str) -> Option<String> {
    printable(&std::fs::read(dir.join(name)).ok()?)
}

/// Returns the serial number of the disk whose directory in sysfs is `disk`.
pub(crate) fn serial(disk: &Path) -> Option<String> {
    // SCSI and SATA disks have their serial number in a page with a header of four bytes.
    let page = || printable(std::fs::read(disk.join("device/vpd_pg80")).ok()?.get(4..)?);
    attribute(disk, "device/serial").or_else(|| attribute(disk, "serial")).or_else(page)
}

/// Returns what the device's directory in sysfs reveals.
fn describe(dir: &Path, path: PathBuf) -> Device {
    let is_partition = dir.join("partition").exists();
    let disk = if is_partition { dir.join("..") } else { dir.into() };
    let file = attribute(&disk, "loop/backing_file");
    let driver = std::fs::read_link(disk.join("device/driver")).unwrap_or_default();
    let is_hardware = disk.join("device").exists() && !driver.ends_with("virtio_blk");
    let cache = match attribute(&disk, "queue/write_cache").filter(|_| is_hardware).as_deref() {
        Some("write through") => Cache::NonVolatile,
        Some(_) => Cache::Volatile,
        None => Cache::Unknown,
    };
    Device {
        path,
        model: attribute(&disk, "device/model").or_else(|| file.as_ref().map(|_| "loop device".into())),
        serial: serial(&disk).or_else(|| Some(file.as_ref()?.rsplit('/').next()?.to_owned())),
        size: attribute(dir, "size").and_then(|sectors| sectors.parse::<u64>().ok()).unwrap_or(0) * SECTOR,
        is_disk: !is_partition && disk.join("device").exists(),
        cache,
        signature: None,
        reason: unsuitability(dir, &disk),
        is_only_occupied: false,
    }
}

/// Returns why the device could not be a drive even if it were unused.
fn unsuitability(dir: &Path, disk: &Path) -> Option<String> {
    let sector = attribute(disk, "queue/logical_block_size").and_then(|bytes| bytes.parse::<usize>().ok());
    if attribute(dir, "ro").is_some_and(|ro| ro == "1") {
        Some("read-only".into())
    } else {
        sector.filter(|bytes| *bytes > BLOCK).map(|bytes| format!("has sectors of {bytes} bytes"))
    }
}

/// Examines each device on its own thread, and gives up on those that do not respond.
fn examine_all(mut devices: Vec<Device>) -> Vec<Device> {
    let (sender, results) = mpsc::channel();
    let users = Users::read();
    for (index, device) in devices.iter_mut().enumerate() {
        device.reason = users.of(&device.path).or(device.reason.take());
        let copy = device.clone();
        let sender = sender.clone();
        device.reason = Some("does not respond".into());
        std::thread::spawn(move || sender.send((index, examine(copy))).is_ok());
    }
    drop(sender);
    let deadline = Instant::now() + READ_TIMEOUT;
    while let Ok((index, device)) = results.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        devices[index] = device;
    }
    devices
}

/// Adds what only reading the device reveals.
fn examine(mut device: Device) -> Device {
    let path = &device.path;
    let contents = open(path, OFlags::RDONLY).and_then(|(file, size)| usage::contents(path, &file, size));
    device.signature = contents.as_ref().ok().copied().flatten().map(String::from);
    if device.reason.is_some() {
        return device;
    }
    // An exclusive open of a partitioned disk would make its partitions look busy to the other threads.
    if device.signature.as_deref() == Some(usage::PARTITIONS) {
        return Device { reason: Some("has partitions".into()), ..device };
    }
    device.reason = match (contents, open_exclusive(path, OFlags::RDONLY)) {
        (Ok(data), Err(error)) if error.kind() == ErrorKind::ResourceBusy => {
            Some(data.map_or("in use".into(), |data| format!("in use, contains {data}")))
        }
        (Err(error), _) | (_, Err(error)) => Some(format!("cannot be read: {error}")),
        (Ok(Some(data)), Ok(_)) => {
            device.is_only_occupied = true;
            Some(format!("contains {data}"))
        }
        (Ok(None), Ok(_)) => {
            (device.size < DRIVE_MIN).then(|| format!("smaller than {}", format_size(DRIVE_MIN)))
        }
    };
    device
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    fn sysfs(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        dir
    }

    #[test]
    fn nvme_and_sata_disks_are_described() {
        let sys = sysfs(&[
            ("nvme0n1/size", "2048\n"),
            ("nvme0n1/device/model", "Micron_7450   \n"),
            ("nvme0n1/device/serial", "  2243AB\n"),
            ("nvme0n1/queue/write_cache", "write through\n"),
            ("sda/device/vpd_pg80", "\0?\0(  S45N"),
            ("sda/queue/write_cache", "write back\n"),
            ("sda/sda1/partition", "1\n"),
            ("sda/sda1/ro", "1\n"),
        ]);
        let [nvme, sata, partition] =
            ["nvme0n1", "sda", "sda/sda1"].map(|name| describe(&sys.path().join(name), name.into()));
        assert_eq!((nvme.model.as_deref(), nvme.serial.as_deref()), (Some("Micron_7450"), Some("2243AB")));
        assert_eq!(
            (nvme.size, nvme.cache, nvme.is_disk, nvme.reason),
            (1 << 20, Cache::NonVolatile, true, None)
        );
        assert_eq!(sata.cache, Cache::Volatile);
        assert_eq!((partition.serial.as_deref(), partition.is_disk), (Some("S45N"), false));
        assert_eq!(partition.reason.as_deref(), Some("read-only"));
    }

    #[test]
    fn small_locked_and_formatted_files_are_not_available() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        let file = File::create(&path).unwrap();
        let reason = || at(&path).unwrap().reason;
        assert_eq!(reason().unwrap(), "smaller than 256 MiB");
        file.set_len(DRIVE_MIN).unwrap();
        assert_eq!(reason(), None);
        file.lock().unwrap();
        assert_eq!(reason().unwrap(), "in use");
        file.unlock().unwrap();
        file.write_all_at(b"XFSB", 0).unwrap();
        assert_eq!(reason().unwrap(), "contains an xfs file system");
        assert!(at(&path).unwrap().is_only_occupied);
        file.lock().unwrap();
        assert!(!at(&path).unwrap().is_only_occupied);
    }
}
