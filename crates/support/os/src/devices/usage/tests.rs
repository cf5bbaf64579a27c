//! These tests imitate sysfs. `unused_devices` in the suite `guests` uses real LVM and RAID.

use super::*;
use std::os::unix::fs::symlink;

struct Host(tempfile::TempDir);

impl Host {
    fn new() -> Host {
        Host(tempfile::tempdir().unwrap())
    }

    /// Returns the path of a file of the host, and creates its directory.
    fn path(&self, name: &str) -> PathBuf {
        let path = self.0.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    fn sys(&self, name: &str) -> PathBuf {
        self.path(&format!("sys/class/block/{name}"))
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    fn set(&self, attribute: &str, text: &str) {
        std::fs::write(self.sys(attribute), format!("{text}\n")).unwrap();
    }

    fn stack(&self, upper: &str, lower: &str) {
        symlink(self.sys(lower), self.sys(&format!("{upper}/slaves/{}", lower.replace('/', "")))).unwrap();
        symlink(self.sys(upper), self.sys(&format!("{lower}/holders/{upper}"))).unwrap();
    }

    fn logical_volume(&self, name: &str, uuid_suffix: &str, lower: &[&str]) {
        self.set(&format!("{name}/dm/name"), name);
        self.set(&format!("{name}/dm/uuid"), &format!("LVM-0123{uuid_suffix}"));
        lower.iter().for_each(|lower| self.stack(name, lower));
    }

    fn user(&self, device: &str) -> io::Result<Option<String>> {
        Users::below(self.0.path()).of_device(&self.sys(device))
    }

    #[track_caller]
    fn expect(&self, device: &str, user: Option<&str>) {
        assert_eq!(self.user(device).unwrap().as_deref(), user, "{device}");
    }
}

#[test]
fn a_new_thin_pool_and_everything_below_it_is_in_use() {
    let host = Host::new();
    host.set("sda/sda3/partition", "3");
    host.set("sda/sda4/partition", "4");
    host.logical_volume("pve-data_tmeta", "-tmeta", &["sda/sda3"]);
    host.logical_volume("pve-data", "", &["pve-data_tmeta"]);
    host.expect("pve-data", Some("an LVM thin pool"));
    host.expect("pve-data_tmeta", Some("an internal volume of LVM"));
    host.expect("sda/sda3", Some("in use by pve-data_tmeta"));
    host.expect("sda", Some("in use by pve-data_tmeta"));
    host.expect("sda/sda4", None);
}

#[test]
fn a_thin_volume_is_free_unless_it_belongs_to_a_guest() {
    let host = Host::new();
    host.logical_volume("pve-data-tpool", "-tpool", &[]);
    for (name, suffix, user) in [
        ("pve-data", "-pool", Some("an LVM thin pool")),
        ("pve-blockd--adopt--data", "", None),
        ("pve-vm--store", "", None),
        ("ssd--vm--1-blockd", "", None),
        ("pve-vm--100--disk--0", "", Some(guests::PROXMOX_DISK)),
        ("my--vg-base--100--disk--0", "", Some(guests::PROXMOX_DISK)),
        ("pve-snap_vm--100--disk--0_old", "", Some(guests::PROXMOX_DISK)),
    ] {
        host.logical_volume(name, suffix, &["pve-data-tpool"]);
        host.expect(name, user);
    }
    host.logical_volume("inner-empty", "", &["pve-vm--100--disk--0"]);
    host.expect("inner-empty", Some(guests::PROXMOX_DISK));
}

#[test]
fn the_origin_of_a_snapshot_is_in_use_but_a_cached_volume_is_not() {
    let host = Host::new();
    host.logical_volume("vg-a-real", "-real", &[]);
    host.logical_volume("vg-a", "", &["vg-a-real"]);
    host.expect("vg-a", Some("an LVM snapshot or the origin of one"));
    host.logical_volume("vg-b_corig", "-real", &[]);
    host.logical_volume("vg-b", "", &["vg-b_corig"]);
    host.expect("vg-b", None);
}

#[test]
fn a_zvol_is_judged_by_its_name() {
    let host = Host::new();
    symlink("../../../zd0", host.path("dev/zvol/rpool/data/vm-100-disk-0")).unwrap();
    symlink("../../../zd16", host.path("dev/zvol/rpool/data/blockd-adopt-zvol")).unwrap();
    host.set("zd0/zd0p1/partition", "1");
    host.expect("zd0", Some(guests::PROXMOX_DISK));
    host.expect("zd0/zd0p1", Some(guests::PROXMOX_DISK));
    host.expect("zd16", None);
    assert!(host.user("zd32").unwrap_err().to_string().contains("no link"));
}

#[test]
fn the_paths_of_a_multipath_disk_are_in_use_even_without_a_map() {
    let host = Host::new();
    host.set("sda/device/wwid", "naa.6001");
    host.set("sda/sda1/partition", "1");
    host.set("sdb/device/wwid", "naa.6001");
    host.set("sdc/device/wwid", "naa.6002");
    host.set("sdd/dev", "8:48");
    host.write("run/udev/data/b8:48", "E:DM_MULTIPATH_DEVICE_PATH=1\n");
    for path in ["sda", "sda/sda1", "sdb", "sdd"] {
        host.expect(path, Some("one of several paths to a multipath disk"));
    }
    host.expect("sdc", None);
    host.stack("mpatha", "sda");
    host.expect("sda/sda1", Some("in use by mpatha"));
    host.expect("mpatha", None);
}

#[test]
fn disks_that_a_configuration_names_belong_to_the_guest() {
    let host = Host::new();
    for device in ["sda", "sdb", "sdc", "sdd"] {
        host.write(&format!("dev/{device}"), "");
    }
    symlink("../../sdc", host.path("dev/disk/by-id/scsi-36001")).unwrap();
    host.set("sdb/sdb1/partition", "1");
    let config = "#was /dev/sda\nscsi0: /dev/sdb,size=1T\nscsi1: san:0.0.1.scsi-36001\nscsi2: /dev/gone\nhostpci0: 0a:00";
    host.write("etc/pve/local/qemu-server/100.conf", config);
    host.write("etc/libvirt/qemu/db.xml", "<source dev='/dev/sdd'/>");
    host.expect("sda", None);
    for device in ["sdb", "sdb/sdb1", "sdc"] {
        host.expect(device, Some(guests::PROXMOX_DISK));
    }
    host.expect("sdd", Some("a disk of a libvirt guest"));
    host.expect("0000:0a:00.0/nvme0n1", Some("on a PCI device that is passed to guests"));
    host.expect("0000:0b:00.0/nvme1n1", None);
}

#[test]
fn no_disk_is_unused_while_the_guests_are_unknown() {
    let host = Host::new();
    host.write("usr/bin/pmxcfs", "");
    assert!(host.user("sda").unwrap_err().to_string().contains("/etc/pve is not mounted"));
    std::fs::create_dir(host.path("etc/pve/local/lxc/100.conf")).unwrap();
    assert!(host.user("sda").unwrap_err().to_string().contains("100.conf"));
}

#[test]
fn a_file_behind_a_loop_device_and_a_guests_image_are_in_use() {
    let host = Host::new();
    let user = |name: &str| Users::below(host.0.path()).of(&host.path(name));
    assert!(user("file").unwrap().starts_with("impossible to examine"));
    host.write("file", "");
    assert_eq!(user("file"), None);
    host.set("loop3/loop/backing_file", host.path("file").canonicalize().unwrap().to_str().unwrap());
    assert_eq!(user("file").unwrap(), "in use by loop3");
    host.write("vm-100-disk-0.raw", "");
    assert_eq!(user("vm-100-disk-0.raw").unwrap(), guests::PROXMOX_DISK);
}
