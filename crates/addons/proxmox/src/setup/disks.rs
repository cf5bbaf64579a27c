//! Chooses the disks of a node that the plan offers.
//!
//! [`os::devices::usage`] defines an unused device, and `drive add` applies that definition before it formats a
//! disk. The plan precedes the installation, so this module cannot ask blockd. It offers only the plainest case: a whole,
//! local, blank disk that no guest or process refers to. A blank disk on a SAN may belong to another host.

use crate::Result;
use crate::nodes::Node;
use os::devices::guests::pci_slots;
use proto::limits::DRIVE_MIN;
use proto::text::format_size;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::fmt;

/// Devices that lsblk calls disks, although they are memory or the volumes of a storage system.
const VIRTUAL: [&str; 8] = ["fd", "ram", "zram", "nbd", "ublkb", "rbd", "drbd", "zd"];
const LOCAL_TRANSPORTS: [&str; 6] = ["nvme", "sata", "ata", "sas", "spi", "virtio"];
const COLUMNS: &str = "NAME,TYPE,SIZE,TRAN,WWN,SERIAL,MODEL,FSTYPE,RO";

#[derive(Deserialize)]
struct Listing {
    blockdevices: Vec<Device>,
}

/// An entry in the output of lsblk.
#[derive(Deserialize)]
struct Device {
    name: String,
    r#type: String,
    size: u64,
    tran: Option<String>,
    wwn: Option<String>,
    serial: Option<String>,
    model: Option<String>,
    fstype: Option<String>,
    ro: bool,
    #[serde(default)]
    children: Vec<IgnoredAny>,
}

/// A whole disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Disk {
    pub path: String,
    /// The size, the model and the serial number.
    pub description: String,
    /// The WWN or else the serial number, which is the same on every host that sees the disk.
    pub identity: Option<String>,
    pub is_blockd_drive: bool,
    /// Why the disk is not offered.
    pub obstacle: Option<String>,
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.path, self.description)
    }
}

/// Examines the disks of `node` without writing to them.
pub fn list(node: &Node) -> Result<Vec<Disk>> {
    let Listing { blockdevices: mut devices } =
        node.json(&["lsblk", "--json", "--bytes", "--paths", "--output", COLUMNS])?;
    devices.retain(|device| {
        let name = device.name.trim_start_matches("/dev/");
        device.r#type == "disk" && !VIRTUAL.iter().any(|prefix| name.starts_with(prefix))
    });
    let variable = format!("NODE={}", node.name);
    let mut words = vec!["env", variable.as_str(), "sh", "-ec", include_str!("disks.sh"), "sh"];
    // A read from an unreachable SAN could block for good.
    words.extend(devices.iter().filter(|device| device.is_local()).map(|device| device.name.as_str()));
    let facts = node.run(&words)?;
    Ok(devices.iter().map(|device| device.judge(&facts)).collect())
}

impl Device {
    /// RAID controllers and hypervisors report no transport.
    fn is_local(&self) -> bool {
        self.tran.as_deref().is_none_or(|transport| LOCAL_TRANSPORTS.contains(&transport))
    }

    /// Combines the listing with the output of `disks.sh`.
    fn judge(&self, facts: &str) -> Disk {
        let values = |kind: &str| {
            Vec::from_iter(facts.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' ')))
        };
        let is = |kind: &str| values(kind).contains(&self.name.as_str());
        let slots = |kind: &str| Vec::from_iter(values(kind).into_iter().flat_map(pci_slots));
        let passed = slots("pci");
        let is_passed = slots(&format!("parent:{}", self.name)).iter().any(|slot| passed.contains(slot));
        let contents = format!("contains {}", self.fstype.as_deref().unwrap_or_default());
        let obstacles = [
            (is("blockd"), "is a blockd drive"),
            (is("configured"), "belongs to a guest or a storage"),
            (is_passed, "is on a PCI device that is passed to guests"),
            (!self.is_local() || is("remote"), "is on a SAN or an external bus"),
            (self.fstype.is_some(), contents.as_str()),
            (!self.children.is_empty(), "has partitions or is part of another device"),
            (is("open"), "is open in a process"),
            (self.ro, "is read-only"),
            (self.size < DRIVE_MIN, "is too small"),
            (!is("blank"), "contains data or cannot be read"),
        ];
        let mut description = vec![format_size(self.size)];
        description.extend(self.model.iter().chain(&self.serial).map(|text| text.trim().to_owned()));
        Disk {
            path: self.name.clone(),
            description: description.join(", "),
            identity: self.wwn.clone().or_else(|| self.serial.clone()),
            is_blockd_drive: is("blockd"),
            obstacle: obstacles.iter().find(|(applies, _)| *applies).map(|(_, text)| (*text).to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const BLANK: &str =
        "blank /dev/sdb\nparent:/dev/sdb /sys/devices/pci0000:00/0000:00:02.0/0000:0a:00.0/0:0:0:0\n";

    fn obstacle(key: &str, value: Value, facts: &str) -> Option<String> {
        let mut device = json!({"name": "/dev/sdb", "type": "disk", "size": DRIVE_MIN, "ro": false});
        device[key] = value;
        serde_json::from_value::<Device>(device).unwrap().judge(facts).obstacle
    }

    #[test]
    fn a_blank_disk_of_a_guest_is_not_unused() {
        let with = |fact: &str| obstacle("tran", json!("sas"), &format!("{BLANK}{fact}"));
        assert_eq!(with("configured /dev/sdbb\npci 0000:02:00.0,pcie=1"), None);
        for fact in [
            "configured /dev/sdb",
            "open /dev/sdb",
            "pci  0a:00,pcie=1",
            "pci host=0000:03:00.0;0000:0A:00.1",
            "pci \tmap id=1000:0097,node=pve1,path=0000:0a:00.0",
        ] {
            assert!(with(fact).is_some(), "{fact}");
        }
    }

    #[test]
    fn luns_and_members_of_other_storage_are_not_unused() {
        for (key, value) in [
            ("tran", json!("iscsi")),
            ("tran", json!("fc")),
            ("fstype", json!("zfs_member")),
            ("fstype", json!("ceph_bluestore")),
            ("children", json!([{"type": "mpath"}])),
        ] {
            assert!(obstacle(key, value.clone(), BLANK).is_some(), "{value}");
        }
        assert!(obstacle("tran", json!("nvme"), &format!("{BLANK}remote /dev/sdb")).is_some());
        assert!(obstacle("tran", json!("nvme"), "").unwrap().contains("cannot be read"));
    }
}
