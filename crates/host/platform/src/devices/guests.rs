//! Recognizes the disks of guests. They look unused, because QEMU does not open its disks exclusively, and a new or
//! encrypted disk may have no signature.

use super::inventory::{attribute, numbers};
use rustix::fs::{major, minor};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The directories with the configurations of this host's Proxmox VE guests.
const CONFIGS: [&str; 2] = ["/etc/pve/local/qemu-server", "/etc/pve/local/lxc"];

/// The devices and files that this host's guests use at one moment.
#[derive(Debug)]
pub struct GuestDisks {
    /// The sysfs directories of the devices that the configurations name.
    configured: Vec<PathBuf>,
    /// The text of `/proc/locks`.
    locks: String,
}

impl GuestDisks {
    /// Reads the guests' configurations and the kernel's locks. Unreadable files are skipped.
    #[must_use]
    pub fn read() -> GuestDisks {
        let files = CONFIGS.into_iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
        let mut configured = Vec::new();
        for config in files.filter_map(|file| std::fs::read_to_string(file.path()).ok()) {
            configured.extend(devices_in(&config).filter_map(sysfs_dir));
        }
        GuestDisks { configured, locks: std::fs::read_to_string("/proc/locks").unwrap_or_default() }
    }

    /// Describes how a guest uses the device or file at `path`, or returns `None` if no guest does.
    #[must_use]
    pub fn usage(&self, path: &Path) -> Option<&'static str> {
        if sysfs_dir(path).is_some_and(|dir| self.is_assigned(&dir)) {
            return Some("a disk of a Proxmox VE guest");
        }
        let meta = path.metadata().ok()?;
        let inode = format!(" {:02x}:{:02x}:{} ", major(meta.dev()), minor(meta.dev()), meta.ino());
        // Only QEMU's kind of lock counts, and not udev's brief `flock`.
        let is_locked = self.locks.lines().any(|line| line.contains("OFDLCK") && line.contains(&inode));
        is_locked.then_some("in use by QEMU or another program")
    }

    /// A partition's directory is inside that of its disk, and formatting either one damages the other.
    fn is_assigned(&self, dir: &Path) -> bool {
        self.configured.iter().any(|other| other.starts_with(dir) || dir.starts_with(other))
            || attribute(dir, "dm/name").is_some_and(|name| is_guest_volume(&name))
    }
}

fn sysfs_dir(path: &Path) -> Option<PathBuf> {
    let meta = path.metadata().ok().filter(|meta| meta.file_type().is_block_device())?;
    Path::new("/sys/dev/block").join(numbers(meta.rdev())).canonicalize().ok()
}

/// Returns the devices that a guest's configuration names outside its notes.
fn devices_in(config: &str) -> impl Iterator<Item = &Path> {
    let lines = config.lines().filter(|line| !line.starts_with('#'));
    let words = lines.flat_map(|line| line.split([' ', ',', '=', '"', '\'']));
    words.filter(|word| word.starts_with("/dev/")).map(Path::new)
}

/// LVM joins the names of the group and the volume with a hyphen, and doubles the hyphens within them.
fn is_guest_volume(mapped_name: &str) -> bool {
    let name = mapped_name.replace("--", "/");
    let found = name.split_once("-vm/").or_else(|| name.split_once("-base/"));
    found.is_some_and(|(_, id)| id.starts_with(|first: char| first.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_devices_in_a_guests_configuration_are_found() {
        let config =
            "#was /dev/sda\nscsi0: local:vm-1-disk-0\nscsi1: /dev/sdb,size=1T\nscsi2: file=/dev/sdc\n";
        assert_eq!(Vec::from_iter(devices_in(config)), ["/dev/sdb", "/dev/sdc"].map(Path::new));
    }

    #[test]
    fn devices_that_overlap_a_guests_disk_are_assigned() {
        let guests = GuestDisks { configured: vec!["sda".into(), "sdb/sdb1".into()], locks: String::new() };
        for (dir, expected) in
            [("sda", true), ("sda/sda1", true), ("sdb", true), ("sdb/sdb2", false), ("sdaa", false)]
        {
            assert_eq!(guests.is_assigned(Path::new(dir)), expected, "{dir}");
        }
    }

    #[test]
    fn only_logical_volumes_with_a_guests_id_belong_to_guests() {
        assert!(is_guest_volume("pve-vm--100--disk--0") && is_guest_volume("my--vg-base--100--disk--0"));
        assert!(!is_guest_volume("ssd--vm--1-blockd") && !is_guest_volume("pve-vm--store"));
    }
}
