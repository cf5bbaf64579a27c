//! Recognizes the disks of guests. They look unused, because QEMU does not open its disks exclusively, and a new or
//! encrypted disk may have no signature.

use super::usage::{LvmName, file_name, sysfs_dir};
use super::{entries, text_of};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

pub(super) const PROXMOX_DISK: &str = "a disk of a Proxmox VE guest";
/// The directories with the configurations of this host's guests, the extension of those files, and the description
/// of a device that they name.
const CONFIGS: [(&str, &str, &str); 3] = [
    ("etc/pve/local/qemu-server", "conf", PROXMOX_DISK),
    ("etc/pve/local/lxc", "conf", PROXMOX_DISK),
    ("etc/libvirt/qemu", "xml", "a disk of a libvirt guest"),
];

/// The devices of this host's guests, whether or not they are running. The keys are the kernel's names, such as `sda`.
#[derive(Debug, Default)]
pub(super) struct GuestDisks {
    /// The description of each device that a configuration names.
    configured: BTreeMap<String, &'static str>,
    /// The last component of each zvol's name in ZFS.
    zvols: BTreeMap<String, String>,
    /// The PCI slots that are passed to guests.
    slots: Vec<String>,
}

impl GuestDisks {
    /// Reads the configurations below `root`, and fails if one is unreadable.
    pub fn read(root: &Path) -> io::Result<GuestDisks> {
        let local = root.join("etc/pve/local");
        if root.join("usr/bin/pmxcfs").exists() && !local.try_exists()? {
            return Err(io::Error::other("/etc/pve is not mounted, so the guests' disks are unknown"));
        }
        let mut disks = GuestDisks::default();
        for (dir, extension, description) in CONFIGS {
            for file in entries(&root.join(dir))? {
                if file.extension().is_some_and(|found| found == extension) {
                    disks.add_config(root, &text_of(&file)?, description);
                }
            }
        }
        // A guest can also name a PCI device through a mapping, which has one line for each node.
        let node = format!("node={}", file_name(&local.read_link().unwrap_or_default()));
        for line in text_of(&root.join("etc/pve/mapping/pci.cfg"))?.lines() {
            if line.split([' ', ',']).any(|word| word == node) {
                disks.slots.extend(pci_slots(line));
            }
        }
        disks.add_zvols(&root.join("dev/zvol"))?;
        Ok(disks)
    }

    /// Returns those that their names give away. Unlike `/etc/pve`, the names are there at boot, and cannot hang.
    pub fn named(root: &Path) -> io::Result<GuestDisks> {
        let mut disks = GuestDisks::default();
        disks.add_zvols(&root.join("dev/zvol"))?;
        Ok(disks)
    }

    fn add_config(&mut self, root: &Path, config: &str, description: &'static str) {
        for line in config.lines().filter(|line| !line.starts_with('#')) {
            if line.starts_with("hostpci") {
                self.slots.extend(pci_slots(line));
            }
            for device in line.split([' ', ',', '=', '"', '\'']).filter_map(device_in) {
                // A configuration may name a disk that has been unplugged.
                let Ok(path) = root.join("dev").join(device).canonicalize() else { continue };
                // Without udev, the entries of /dev/mapper are device nodes and not links to the kernel's names.
                let name = file_name(&sysfs_dir(&path).ok().flatten().unwrap_or(path));
                self.configured.insert(name, description);
            }
        }
    }

    /// sysfs does not show the name of a zvol, but udev links each name to its device.
    fn add_zvols(&mut self, dir: &Path) -> io::Result<()> {
        for entry in entries(dir)? {
            if let Ok(device) = entry.read_link() {
                self.zvols.insert(file_name(&device), file_name(&entry));
            } else if entry.is_dir() {
                self.add_zvols(&entry)?;
            }
        }
        Ok(())
    }

    /// Describes how a guest uses the device with the sysfs directory `dir`, or returns `None` if no guest does.
    pub fn usage(&self, dir: &Path) -> io::Result<Option<&'static str>> {
        let device = file_name(dir);
        if let Some(description) = self.configured.get(&device) {
            return Ok(Some(description));
        }
        if pci_slots(&dir.to_string_lossy()).any(|slot| self.slots.contains(&slot)) {
            return Ok(Some("on a PCI device that is passed to guests"));
        }
        let volume = if device.starts_with("zd") && !dir.join("partition").exists() {
            let unnamed = || io::Error::other(format!("the zvol {device} has no link in /dev/zvol"));
            Some(self.zvols.get(&device).ok_or_else(unnamed)?.clone())
        } else {
            LvmName::of(dir).map(|name| name.volume)
        };
        Ok(volume.is_some_and(|name| is_guest_volume(&name)).then_some(PROXMOX_DISK))
    }
}

/// Returns the path below `/dev` that a word of a configuration names. Proxmox VE calls an iSCSI LUN
/// `STORAGE:0.0.1.scsi-ID`.
fn device_in(word: &str) -> Option<String> {
    let lun = || word.split_once(".scsi-").map(|(_, id)| format!("disk/by-id/scsi-{id}"));
    word.strip_prefix("/dev/").map(String::from).or_else(lun)
}

/// Returns whether Proxmox VE gives such a name to a guest's volume, or to a snapshot of one.
pub(super) fn is_guest_volume(name: &str) -> bool {
    let name = name.strip_prefix("snap_").unwrap_or(name);
    let id = name.strip_prefix("vm-").or_else(|| name.strip_prefix("base-"));
    id.is_some_and(|id| id.starts_with(|first: char| first.is_ascii_digit()))
}

/// Returns the slots of the PCI addresses, such as `0000:01:00.0` or `01:00`, in a sysfs path or a line of a
/// configuration. Passing one function of a slot to a guest takes the others from the host too.
pub fn pci_slots(text: &str) -> impl Iterator<Item = String> {
    text.split(['/', ' ', ',', ';', '=']).filter_map(|word| {
        let slot = word.split('.').next()?.to_lowercase();
        match Vec::from_iter(slot.split(':').map(str::len))[..] {
            [2, 2] => Some(format!("0000:{slot}")),
            [4 | 5, 2, 2] => Some(slot),
            _ => None,
        }
    })
}
