//! Detects whether a drive is on NVMe, on another SSD, on a hard disk or in memory.

use super::inventory::{attribute, numbers};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// The deepest stack of devices that is followed. It ends a cycle of loop devices.
const DEPTH_MAX: u32 = 8;
/// The types of tmpfs and ramfs in `statfs(2)`. The file system of `/dev` has one of them too.
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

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

/// Returns whether `path` is a file or directory that exists only in memory, so that a reboot erases it.
///
/// Returns false for a block device, and for a path that cannot be examined.
#[must_use]
pub fn is_in_memory(path: &Path) -> bool {
    if !path.is_file() && !path.is_dir() {
        return false;
    }
    let Ok(file_system) = rustix::fs::statfs(path) else { return false };
    u32::try_from(file_system.f_type).is_ok_and(|kind| MEMORY_FILE_SYSTEMS.contains(&kind))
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
