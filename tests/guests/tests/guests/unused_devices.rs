//! The definition of an unused device, against real LVM, RAID and device mapper.

use anyhow::{Context, Result, ensure};
use e2e::{Json, eventually};
use guests::{Init, Machine};
use serde_json::Value;

/// Builds the devices on `$disk`. The thin volumes of `pve/pool` stand in for further disks.
const PREPARE: &str = r#"
    echo 'activation { monitoring=0 udev_sync=0 udev_rules=0 }' > /etc/lvm/lvmlocal.conf
    export DM_DISABLE_UDEV=1 MDADM_NO_UDEV=1
    modprobe -a dm-thin-pool dm-snapshot dm-multipath dm-round-robin raid1
    vgcreate pve $disk
    # This is how the installer of Proxmox VE creates local-lvm.
    lvcreate -n data -L 300m pve
    lvconvert --yes --type thin-pool pve/data
    lvcreate -n plain -L 300m pve
    lvcreate -n origin -L 300m pve
    lvcreate -n snap_old -L 8m --snapshot pve/origin
    lvcreate -n pool -L 300m --type thin-pool pve
    for name in blockd-adopt-pool vm-100-disk-0 member inactive stopped path swap mounted; do
        lvcreate -n $name -V 300m --thinpool pve/pool
    done
    # Version 1.0 has its metadata at the end of the device.
    mirror() { mdadm --create /dev/$1 --run --metadata 1.0 --level 1 --raid-devices 2 /dev/pve/$2 missing; }
    mirror md0 member
    mirror md1 inactive
    echo inactive > /sys/block/md1/md/array_state
    mirror md2 stopped
    mdadm --stop /dev/md2
    dmsetup create mpatha --table '0 614400 multipath 2 queue_mode bio 0 1 1 round-robin 0 1 1 /dev/pve/path 1'
    dmsetup create broken --table '0 614400 error'
    mkswap /dev/pve/swap
    swapon /dev/pve/swap
    mkfs.ext4 -q /dev/pve/mounted
    mount /dev/pve/mounted /mnt"#;

/// When a device can be formatted. The text is a part of the reason in the list.
enum Formats {
    Always,
    WithForce(&'static str),
    Never(&'static str),
}

const DEVICES: [(&str, Formats); 18] = [
    ("mapper/pve-data", Formats::Never("thin pool")),
    ("mapper/pve-data_tdata", Formats::Never("internal volume")),
    ("mapper/pve-pool", Formats::Never("thin pool")),
    ("mapper/pve-pool-tpool", Formats::Never("thin pool")),
    ("mapper/pve-origin", Formats::Never("snapshot")),
    ("mapper/pve-snap_old", Formats::Never("snapshot")),
    ("mapper/pve-vm--100--disk--0", Formats::Never("guest")),
    ("mapper/pve-member", Formats::Never("in use by md0")),
    ("mapper/pve-inactive", Formats::Never("in use by md1")),
    ("mapper/pve-path", Formats::Never("in use by mpatha")),
    ("mapper/pve-swap", Formats::Never("in use, contains swap")),
    ("mapper/pve-mounted", Formats::Never("in use, contains an ext")),
    ("mapper/broken", Formats::Never("cannot be read")),
    ("mapper/pve-stopped", Formats::WithForce("RAID")),
    ("mapper/pve-plain", Formats::Always),
    ("mapper/pve-blockd--adopt--pool", Formats::Always),
    ("mapper/mpatha", Formats::Always),
    ("md0", Formats::Always),
];

#[test]
#[ignore = "boots a Linux guest"]
fn only_unused_devices_are_offered_and_formatted() -> Result<()> {
    let machine = Machine::new(Init::Shell)?.cpus(1).memory_mib(768).scratch_disk("lvm", 2 << 30)?;
    let mut vm = machine.boot(&[])?;
    let package = vm.upload(&hosts::package()?)?;
    let disk = vm.disk("lvm")?;
    vm.sh(&format!("dpkg-deb --extract {package} /opt; disk={disk}\n{PREPARE}"))?;

    let listed: Value = eventually(600, || {
        let text = vm.sh("/opt/usr/bin/blockctl --format json drive list --available")?;
        // The reads of an emulated machine can exceed the command's timeout.
        ensure!(!text.contains("does not respond"), "{text}");
        Ok(serde_json::from_str(&text)?)
    })?;
    for (name, formats) in DEVICES {
        let path = format!("/dev/{name}");
        let device = listed.list("devices")?.iter().find(|device| device["path"] == path);
        let device = device.with_context(|| format!("{path} is not in {listed}"))?;
        let format = format!("/opt/usr/bin/blockd format {path} --cluster {} --host 1", "1".repeat(32));
        let (Formats::WithForce(reason) | Formats::Never(reason)) = formats else {
            ensure!(device["available"] == true, "{device}");
            vm.sh(&format)?;
            continue;
        };
        ensure!(device["available"] == false && device.string("reason")?.contains(reason), "{device}");
        ensure!(vm.run(&format)?.status != 0, "{path} was formatted without --force");
        let forced = vm.run(&format!("{format} --force"))?;
        ensure!((forced.status == 0) == matches!(formats, Formats::WithForce(_)), "{path}: {forced}");
    }
    Ok(())
}
