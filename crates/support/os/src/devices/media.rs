//! Detects whether a drive is on NVMe, on another SSD, on a hard disk or in memory.

use super::inventory::{attribute, numbers};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// The deepest stack of devices that is followed. It ends a cycle of loop devices.
const DEPTH_MAX: u32 = 8;
/// The types of tmpfs and ramfs in `statfs(2)`. The file system of `/dev` has one of them too.
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// The names of the devices of the drivers `brd`, `zram` and `null_blk`, without their numbers.
const RAM_DISKS: [&str; 3] = ["ram", "zram", "nullb"];

/// A kind of device, from the fastest to the slowest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Media {
    Nvme,
    Ssd,
    Hdd,
}

/// Returns `nvme`, `ssd` or `hdd` for the block device at `path`, or for the device of the file system that contains
/// the file at `path`. A device that is built from several others has the type of the slowest one.
///
/// Returns `None` if no block device can be found, as for a file on tmpfs, ZFS, Btrfs or NFS.
#[must_use]
pub fn detect(path: &Path) -> Option<&'static str> {
    Some(match of_path(path, DEPTH_MAX)? {
        Media::Nvme => "nvme",
        Media::Ssd => "ssd",
        Media::Hdd => "hdd",
    })
}

/// Returns whether the contents of `path` exist only in memory, so that a reboot erases them. That is so on tmpfs and
/// ramfs, on a RAM disk, and on any device or file system that is built on one of those.
///
/// Returns false for a path that cannot be examined.
#[must_use]
pub fn is_in_memory(path: &Path) -> bool {
    is_path_in_memory(path, DEPTH_MAX)
}

fn is_path_in_memory(path: &Path, depth: u32) -> bool {
    let Ok(meta) = path.metadata() else { return false };
    let is_device = meta.file_type().is_block_device();

    // The node of a device is in `/dev`, whose file system says nothing about the device.
    if !is_device
        && let Ok(file_system) = rustix::fs::statfs(path)
        && u32::try_from(file_system.f_type).is_ok_and(|kind| MEMORY_FILE_SYSTEMS.contains(&kind))
    {
        return true;
    }
    let device = if is_device { meta.rdev() } else { meta.dev() };
    is_device_in_memory(&Path::new("/sys/dev/block").join(numbers(device)), depth)
}

/// `dir` is the device's directory in sysfs, or a link to it.
fn is_device_in_memory(dir: &Path, depth: u32) -> bool {
    let (Ok(mut disk), Some(depth)) = (dir.canonicalize(), depth.checked_sub(1)) else { return false };
    if disk.join("partition").exists() {
        disk.pop();
    }
    if let Some(file) = attribute(&disk, "loop/backing_file") {
        return is_path_in_memory(Path::new(&file), depth);
    }

    let name = disk.file_name().unwrap_or_default().to_string_lossy();
    let mut below = std::fs::read_dir(disk.join("slaves")).into_iter().flatten().flatten();
    RAM_DISKS.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit()))
        || below.any(|entry| is_device_in_memory(&entry.path(), depth))
}

fn of_path(path: &Path, depth: u32) -> Option<Media> {
    let meta = path.metadata().ok()?;
    let device = if meta.file_type().is_block_device() { meta.rdev() } else { meta.dev() };
    of_device(&Path::new("/sys/dev/block").join(numbers(device)), depth)
}

/// `dir` is the device's directory in sysfs, or a link to it.
fn of_device(dir: &Path, depth: u32) -> Option<Media> {
    let dir = dir.canonicalize().ok()?;
    let depth = depth.checked_sub(1)?;
    let disk = if dir.join("partition").exists() { dir.parent()? } else { &dir };
    if let Some(file) = attribute(disk, "loop/backing_file") {
        return of_path(Path::new(&file), depth);
    }
    let below = std::fs::read_dir(disk.join("slaves")).into_iter().flatten().flatten();
    let below: Vec<Option<Media>> = below.map(|entry| of_device(&entry.path(), depth)).collect();
    if !below.is_empty() {
        return below.into_iter().collect::<Option<Vec<Media>>>()?.into_iter().max();
    }
    match &*attribute(disk, "queue/rotational")? {
        "1" => Some(Media::Hdd),
        _ if disk.file_name()?.to_string_lossy().starts_with("nvme") => Some(Media::Nvme),
        _ => Some(Media::Ssd),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ram_disk_is_found_through_partitions_and_stacked_devices() {
        let sys = tempfile::tempdir().unwrap();
        let at = |name: &str| sys.path().join(name);
        for dir in ["zram0", "ram1/ram1p1", "sda", "dm-0/slaves", "loop0/loop"] {
            std::fs::create_dir_all(at(dir)).unwrap();
        }
        std::fs::write(at("ram1/ram1p1/partition"), "1\n").unwrap();
        std::fs::write(at("loop0/loop/backing_file"), "/dev/shm\n").unwrap();
        for lower in ["sda", "zram0"] {
            std::os::unix::fs::symlink(at(lower), at("dm-0/slaves").join(lower)).unwrap();
        }

        let is_in_memory = |name| is_device_in_memory(&at(name), DEPTH_MAX);
        assert_eq!(["zram0", "ram1/ram1p1", "dm-0", "loop0"].map(is_in_memory), [true; 4]);
        assert_eq!(["sda", "absent"].map(is_in_memory), [false; 2]);
    }

    #[test]
    fn the_type_is_found_through_partitions_and_stacked_devices() {
        let sys = tempfile::tempdir().unwrap();
        let at = |name: &str| {
            let path = sys.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };
        for (disk, rotational) in [("nvme0n1", "0\n"), ("sda", "0\n"), ("sdb", "1\n"), ("dm-0", "1\n")] {
            std::fs::write(at(&format!("{disk}/queue/rotational")), rotational).unwrap();
        }
        std::fs::write(at("nvme0n1/nvme0n1p2/partition"), "2\n").unwrap();
        std::fs::write(at("loop0/loop/backing_file"), "/no/such/file\n").unwrap();
        let stacks = [("dm-0", "nvme0n1/nvme0n1p2"), ("md0", "dm-0"), ("md0", "sdb"), ("dm-9", "dm-9")];
        for (index, (upper, lower)) in stacks.into_iter().enumerate() {
            std::os::unix::fs::symlink(at(lower), at(&format!("{upper}/slaves/{index}"))).unwrap();
        }
        let media = |name| of_device(&at(name), DEPTH_MAX);
        assert_eq!(["nvme0n1", "sda", "sdb"].map(media), [Media::Nvme, Media::Ssd, Media::Hdd].map(Some));
        assert_eq!(
            ["nvme0n1/nvme0n1p2", "dm-0", "md0"].map(media),
            [Media::Nvme, Media::Nvme, Media::Hdd].map(Some)
        );
        assert_eq!(["loop0", "dm-9", "absent"].map(media), [None; 3]);
    }
}
