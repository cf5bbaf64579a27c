//! Finds the physical disk that holds a drive.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The host's block devices.
pub struct Disks {
    /// The directory of the device nodes, normally `/dev`.
    pub dev: PathBuf,
    /// The directory that describes them, normally `/sys/class/block`.
    pub sys: PathBuf,
}

impl Disks {
    /// Returns the device node of the disk behind `path`, following links, partitions and the device mapper. The result
    /// is `None` for a file, a virtual device, and a device that spans several disks.
    pub(crate) fn behind(&self, path: &Path) -> Option<PathBuf> {
        let node = path.canonicalize().ok()?;
        let dev = self.dev.canonicalize().ok()?;
        let name = node.file_name().filter(|_| node.parent() == Some(&dev))?;
        let mut disks = BTreeSet::new();
        add_disks(&self.sys.join(name), &mut disks)?;
        disks.pop_first().filter(|_| disks.is_empty()).map(|name| dev.join(name))
    }
}

/// Adds the names of the disks below the sysfs entry `device`. Returns `None` if it ends at something else.
fn add_disks(device: &Path, disks: &mut BTreeSet<OsString>) -> Option<()> {
    let device = device.canonicalize().ok()?;
    if device.join("partition").exists() {
        return add_disks(device.parent()?, disks);
    }
    if device.join("device").exists() {
        disks.insert(device.file_name()?.into());
        return Some(());
    }
    let mut lower = std::fs::read_dir(device.join("slaves")).ok()?.peekable();
    lower.peek()?;
    lower.try_for_each(|entry| add_disks(&entry.ok()?.path(), disks))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn links_partitions_and_logical_volumes_lead_to_their_disk() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().canonicalize().unwrap().join(path);
        let create = |path: &str| std::fs::create_dir_all(at(path)).unwrap();
        ["dev/by-id", "class", "files"].into_iter().for_each(create);
        for (device, marker) in [
            ("sda", "device"),
            ("sda/sda1", "partition"),
            ("sda/sda2", "partition"),
            ("sdb", "device"),
            ("dm-0", "slaves"),
            ("dm-1", "slaves"),
            ("loop0", "slaves"),
        ] {
            let name = device.rsplit('/').next().unwrap();
            create(&format!("devices/{device}/{marker}"));
            symlink(at("devices").join(device), at("class").join(name)).unwrap();
            std::fs::write(at("dev").join(name), "").unwrap();
        }
        for (upper, lower) in [("dm-0", "sda1"), ("dm-0", "sda2"), ("dm-1", "dm-0"), ("dm-1", "sdb")] {
            symlink(at("class").join(lower), at(&format!("devices/{upper}/slaves/{lower}"))).unwrap();
        }
        symlink("../sda2", at("dev/by-id/disk-part2")).unwrap();
        ["files/sda", "dev/watchdog"].into_iter().for_each(|file| std::fs::write(at(file), "").unwrap());

        let disks = Disks { dev: at("dev"), sys: at("class") };
        for path in ["dev/sda", "dev/sda1", "dev/by-id/disk-part2", "dev/dm-0"] {
            assert_eq!(disks.behind(&at(path)), Some(at("dev/sda")), "{path}");
        }
        for path in ["dev/dm-1", "dev/loop0", "dev/watchdog", "dev/gone", "files/sda", "dev"] {
            assert_eq!(disks.behind(&at(path)), None, "{path}");
        }
    }
}
