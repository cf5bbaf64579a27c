//! Tells a machine or a device from its copies, by properties that a copy does not inherit.
//!
//! A copy of a drive that was made during its current mount has the contents of a drive after a power cut. Only its
//! surroundings reveal it. A property that cannot be read is no evidence.

use crate::devices::inventory::{attribute, numbers, serial};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::fmt::Display;
use std::fs::File;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The firmware of many boards reports this UUID, because their vendors have not set one.
const PLACEHOLDER_UUID: &str = "03000200-0400-0500-0006-000700080009";

/// A set of properties, each of which is a kind, a space and a value. A kind can have several values.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Fingerprint(pub BTreeSet<String>);

impl Fingerprint {
    /// Reads the firmware's UUID and the permanent MAC addresses from `sys`, which is normally `/sys`.
    #[must_use]
    pub fn of_machine(sys: &Path) -> Fingerprint {
        let mut found = Fingerprint::default();
        let uuid = attribute(sys, "class/dmi/id/product_uuid").map(|uuid| uuid.to_lowercase());
        found.add("uuid", uuid.filter(|uuid| uuid != PLACEHOLDER_UUID));
        for interface in children(&sys.join("class/net")) {
            found.add("mac", permanent_address(&interface));
        }
        found
    }

    /// Describes the block device or file at `path`. The result does not depend on the kernel's name for a device.
    #[must_use]
    pub fn of_device(path: &Path) -> Fingerprint {
        let mut found = Fingerprint::default();
        let Ok(meta) = path.metadata() else { return found };
        if meta.file_type().is_block_device() {
            found.add_device(&Path::new("/sys/dev/block").join(numbers(meta.rdev())));
        } else {
            // Either value is enough, because a file can be renamed, and some file systems renumber their inodes.
            found.add("type", Some("file"));
            found.add("file", Some(path.display()));
            found.add("file", Some(meta.ino()));
        }
        found
    }

    /// Returns whether the two machines clearly differ. The UUID takes precedence, because it outlasts network cards.
    #[must_use]
    pub fn is_other_machine(&self, other: &Fingerprint) -> bool {
        self.differs_in("uuid", other).or_else(|| self.differs_in("mac", other)).unwrap_or(false)
    }

    /// Returns whether the two devices clearly differ.
    #[must_use]
    pub fn is_other_device(&self, other: &Fingerprint) -> bool {
        self.properties().any(|(kind, _)| self.differs_in(kind, other) == Some(true))
    }

    /// Returns whether the two share no value of `kind`, or `None` if one of them lacks that kind.
    fn differs_in(&self, kind: &str, other: &Fingerprint) -> Option<bool> {
        let ours = self.values(kind);
        let theirs = other.values(kind);
        (!ours.is_empty() && !theirs.is_empty()).then(|| ours.is_disjoint(&theirs))
    }

    fn properties(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter_map(|line| line.split_once(' '))
    }

    fn values(&self, kind: &str) -> BTreeSet<&str> {
        self.properties().filter(|(found, _)| *found == kind).map(|(_, value)| value).collect()
    }

    fn add(&mut self, kind: &str, value: Option<impl Display>) {
        self.0.extend(value.map(|value| format!("{kind} {value}")));
    }

    /// Adds the properties of the block device whose directory in sysfs is `dir`.
    fn add_device(&mut self, dir: &Path) {
        let disk = whole_disk(dir);
        let class = ["dm", "md", "loop"].into_iter().find(|class| disk.join(class).exists());
        self.add("type", Some(class.unwrap_or("disk")));
        self.add("partition", Some(attribute(dir, "partition").unwrap_or_else(|| "none".into())));
        self.add("dm", attribute(&disk, "dm/uuid").or_else(|| attribute(&disk, "dm/name")));
        self.add_storage(&disk);
    }

    /// Adds the devices that hold the data of `disk`, because a copy of a whole disk inherits the UUIDs of LVM.
    fn add_storage(&mut self, disk: &Path) {
        // The namespaces of an NVMe controller share its serial number.
        let namespace = attribute(disk, "nsid").unwrap_or_default();
        let name = serial(disk).map(|serial| format!("{serial}/{namespace}"));
        self.add(
            "storage",
            name.or_else(|| attribute(disk, "loop/backing_file")).or_else(|| zvol_name(disk)),
        );
        for lower in children(&disk.join("slaves")) {
            self.add_storage(&whole_disk(&lower));
        }
    }
}

fn children(dir: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn whole_disk(dir: &Path) -> PathBuf {
    if dir.join("partition").exists() { dir.join("..") } else { dir.into() }
}

/// Returns the MAC address of a network card, unless it is random or software has set it.
fn permanent_address(interface: &Path) -> Option<String> {
    if !interface.join("device").exists() {
        return None;
    }
    // A bond remembers each member's previous address, but not its origin. A random one has the "local" bit.
    if let Some(address) = attribute(interface, "bonding_slave/perm_hwaddr") {
        let first_byte = u8::from_str_radix(address.get(..2)?, 16).ok()?;
        return (first_byte & 2 == 0).then_some(address);
    }
    if attribute(interface, "addr_assign_type")? == "0" { attribute(interface, "address") } else { None }
}

/// Returns the dataset of a ZFS volume. sysfs lacks it, and the links in `/dev/zvol` appear later than the device.
#[expect(unsafe_code, reason = "no library wraps this ioctl")]
fn zvol_name(disk: &Path) -> Option<String> {
    // From `include/sys/fs/zfs.h` of OpenZFS.
    const BLKZNAME: Opcode = opcode::read::<[u8; 256]>(0x12, 125);
    let disk = disk.canonicalize().ok()?;
    let node = disk.file_name()?.to_str().filter(|node| node.starts_with("zd"))?;
    let device = File::open(Path::new("/dev").join(node)).ok()?;
    let mut name = [0_u8; 256];
    // SAFETY: BLKZNAME writes at most 256 bytes to its argument, and has no other effect.
    let result = unsafe { ioctl(&device, Updater::<BLKZNAME, [u8; 256]>::new(&mut name)) };
    result.ok()?;
    Some(CStr::from_bytes_until_nul(&name).ok()?.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(dir: &Path, files: &[(&str, &str)]) {
        for (name, text) in files {
            let path = dir.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
    }

    #[test]
    fn only_permanent_properties_describe_a_machine() {
        let sys = tempfile::tempdir().unwrap();
        let card = ("device", "");
        let permanent = ("addr_assign_type", "0\n");
        let net = sys.path().join("class/net");
        write(&net.join("eth0"), &[card, permanent, ("address", "52:01\n")]);
        write(&net.join("eth1"), &[card, ("bonding_slave/perm_hwaddr", "3c:02"), ("address", "3c:09")]);
        write(&net.join("eth2"), &[card, ("bonding_slave/perm_hwaddr", "3e:03")]);
        write(&net.join("usb0"), &[card, ("addr_assign_type", "1"), ("address", "3e:04")]);
        write(&net.join("veth0"), &[permanent, ("address", "3c:05")]);
        write(sys.path(), &[("class/dmi/id/product_uuid", PLACEHOLDER_UUID)]);
        assert_eq!(Vec::from_iter(Fingerprint::of_machine(sys.path()).0), ["mac 3c:02", "mac 52:01"]);
        write(sys.path(), &[("class/dmi/id/product_uuid", "AB\n")]);
        assert!(Fingerprint::of_machine(sys.path()).0.contains("uuid ab"));
    }

    #[test]
    fn snapshots_differ_from_their_origin_but_a_replugged_disk_does_not() {
        let sys = tempfile::tempdir().unwrap();
        let files = [
            ("sda/device/serial", "A"),
            ("sda/sda1/partition", "1"),
            ("sda/sda2/partition", "2"),
            ("replugged/device/serial", "A"),
            ("sdb/device/serial", "B"),
            ("vda/size", "1"),
            ("loop0/loop/backing_file", "/a/drive"),
            ("loop1/loop/backing_file", "/b/drive"),
            ("origin/dm/uuid", "LVM-1"),
            ("origin/slaves/sda/serial", "A"),
            ("snapshot/dm/uuid", "LVM-2"),
            ("snapshot/slaves/sda/serial", "A"),
            ("image/dm/uuid", "LVM-1"),
            ("image/slaves/sdb/serial", "B"),
            ("extended/dm/uuid", "LVM-1"),
            ("extended/slaves/sda/serial", "A"),
            ("extended/slaves/sdb/serial", "B"),
        ];
        write(sys.path(), &files);
        let read = |name: &str| {
            let mut found = Fingerprint::default();
            found.add_device(&sys.path().join(name));
            found
        };
        for (before, after, differs) in [
            ("sda", "replugged", false),
            ("origin", "extended", false),
            ("sda", "sdb", true),
            ("sda/sda1", "sda/sda2", true),
            ("vda", "loop0", true),
            ("loop0", "loop1", true),
            ("origin", "snapshot", true),
            ("origin", "image", true),
        ] {
            assert_eq!(read(before).is_other_device(&read(after)), differs, "{before} and {after}");
        }
    }
}
