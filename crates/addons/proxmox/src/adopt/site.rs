//! The observed state of the cluster, and the arithmetic of its space. All sizes are in bytes.

use proto::capacity::{guest_limit, usable_bytes};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;

/// A storage from or to which disks move.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Side {
    /// The local storage with this name.
    Local(String),
    Blockd,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Side::Local(storage) => f.write_str(storage),
            Side::Blockd => f.write_str("blockd"),
        }
    }
}

/// A volume as a guest's configuration names it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Disk {
    pub side: Side,
    pub name: String,
}

impl Disk {
    /// Returns whether the volume belongs to proxmox-csi-plugin. Its owner is 9999 by default, but can be any guest.
    pub fn is_claim(&self) -> bool {
        match Vec::from_iter(self.name.split('-'))[..] {
            ["vm", owner, kind, ..] => {
                kind == "pvc" || (owner == "9999" && !["disk", "cloudinit"].contains(&kind))
            }
            _ => false,
        }
    }
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.name, self.side)
    }
}

/// The space that a pool charges for metadata and padding, in thousandths of the data. It is 0 on LVM.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Overhead(pub u64);

impl Overhead {
    /// Returns the space that `data` occupies.
    pub fn gross(self, data: u64) -> u64 {
        data + data / 1000 * self.0
    }

    /// Returns the data that fits into `space`.
    pub fn net(self, space: u64) -> u64 {
        space.saturating_sub(space.div_ceil(1000 + self.0) * self.0)
    }
}

#[derive(Clone, Default, Debug)]
pub struct Volume {
    /// Distinguishes volumes that had the same name at different times.
    pub id: String,
    pub size: u64,
    /// The space that the volume occupies in its storage.
    pub used: u64,
    /// The space that a copy needs. It differs from `used` on ZFS, which reserves, and wherever data is compressed.
    pub data: u64,
    pub overhead: Overhead,
    pub has_snapshots: bool,
    /// The local storage from which an adoption has moved the volume to blockd.
    pub origin: Option<String>,
    /// The name of the local volume that the adoption has kept as this volume's source.
    pub kept_source: Option<String>,
    /// The number of copies. It is 0 for a local volume.
    pub copies: u64,
}

#[derive(Clone, Default, Debug)]
pub struct Guest {
    pub is_container: bool,
    pub is_running: bool,
    /// Whether the VM runs on a QEMU before 8.2, which cannot switch to a copy safely.
    pub has_old_qemu: bool,
    pub is_locked: bool,
    /// The hash with which Proxmox detects a change of the configuration.
    pub digest: String,
    /// Why none of the guest's disks can move, and the remedy.
    pub obstacle: Option<&'static str>,
    /// The disks by their key in the configuration, such as `scsi0` or `unused1`.
    pub disks: BTreeMap<String, Disk>,
    /// All other references: from snapshots, pending changes, CD-ROM drives, device paths and linked clones.
    pub mentions: Vec<Disk>,
}

impl Guest {
    /// Returns whether the guest can write to the disk with this key.
    pub fn writes_to(&self, key: &str) -> bool {
        self.is_running && !key.starts_with("unused")
    }

    /// Returns whether Proxmox moves the disk with this key only after the guest has stopped.
    pub fn must_stop_for(&self, key: &str) -> bool {
        self.is_running
            && (self.is_container
                || self.has_old_qemu
                || key == "tpmstate0"
                || self.disks[key].name.ends_with("-cloudinit"))
    }
}

/// Identifies a device that an adoption creates on a host.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// A thin volume or a zvol inside the pool of this storage.
    Pooled(String),
    /// An ordinary logical volume in this volume group.
    Plain(String),
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kind::Pooled(storage) => write!(f, "the drive in {storage}"),
            Kind::Plain(group) => write!(f, "the drive in the volume group {group}"),
        }
    }
}

#[derive(Clone, Copy, Default, Debug)]
pub struct Device {
    pub size: u64,
    /// The space that the device's data occupies in the pool.
    pub allocated: u64,
    /// Whether the host has a receipt that an earlier step has removed the device's empty drive from the cluster.
    pub is_released: bool,
}

#[derive(Clone, Default, Debug)]
pub struct Drive {
    pub id: String,
    /// The device, if an adoption has created it.
    pub kind: Option<Kind>,
    pub capacity: u64,
    pub used: u64,
    /// Whether the device is larger than the drive.
    pub can_grow: bool,
    pub is_draining: bool,
    /// Whether the metadata places replicas on the drive.
    pub has_replicas: bool,
    /// Whether the drive has reported replicas that the metadata lacks, as it can after a restore.
    pub has_orphans: bool,
    /// Whether the drive's own node serves it, and finds no data on it.
    pub is_empty: bool,
}

/// How a storage allocates new volumes.
#[derive(Clone, Copy, Default, Debug)]
pub struct Allocation {
    pub overhead: Overhead,
    /// Whether a volume reserves its full size.
    pub is_thick: bool,
}

/// A thin pool, or all the datasets that share the free space of a ZFS pool.
#[derive(Clone, Default, Debug)]
pub struct Pool {
    pub size: u64,
    /// This excludes the unused part of the reservation of blockd's device.
    pub used: u64,
    pub metadata_percent: u64,
    /// The overhead of blockd's device.
    pub overhead: Overhead,
    pub storages: BTreeMap<String, Allocation>,
    /// Everything in the pool except for blockd's device.
    pub volumes: BTreeMap<Disk, Volume>,
}

impl Pool {
    /// Returns the free space beyond a margin of 2 %, which is never given away.
    pub fn free(&self) -> u64 {
        self.size.saturating_sub(self.used + self.size / 50)
    }

    /// Returns the space that the volumes occupy when they are full.
    pub fn sizes(&self) -> u64 {
        self.volumes.values().map(|volume| volume.overhead.gross(volume.size).max(volume.used)).sum()
    }

    /// Returns the space that `device` can still take.
    pub fn owed_to(&self, device: Device) -> u64 {
        self.overhead.gross(device.size).saturating_sub(device.allocated)
    }

    /// Returns the space that is promised neither to a volume nor to `device`. With `headroom`, the volumes are
    /// together promised at most that percentage of the pool for their growth.
    pub fn unpromised(&self, device: Device, headroom: Option<u8>) -> u64 {
        let growth = self.sizes().saturating_sub(self.used.saturating_sub(device.allocated));
        let growth = headroom.map_or(growth, |percent| growth.min(self.size / 100 * u64::from(percent)));
        self.free().saturating_sub(growth + self.owed_to(device))
    }
}

/// The result of comparing a copy with its source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    Missing,
    Equal,
    Different,
}

/// A host's durable note about its latest move.
#[derive(Clone, Debug)]
pub struct MoveNote {
    pub guest: u32,
    pub key: String,
    pub source: Disk,
    pub source_id: String,
    /// The copy, once Proxmox has allocated it.
    pub target: Option<Disk>,
    /// The [`Volume::id`] of the copy.
    pub target_id: Option<String>,
    /// Whether QEMU may have switched to the copy, while Proxmox has not updated the configuration.
    pub is_switching: bool,
    /// Whether the configuration may have named the copy, which can then have newer data than the source.
    pub is_complete: bool,
    /// Whether the snapshot from the moment of the switch may exist.
    pub has_snapshot: bool,
    pub comparison: Comparison,
    /// Whether the run that has started the move had `--keep-source`.
    pub keeps_source: bool,
}

impl MoveNote {
    /// Returns whether the copy may have replaced the source.
    pub fn may_have_switched(&self) -> bool {
        self.is_complete || self.is_switching
    }
}

#[derive(Clone, Default, Debug)]
pub struct Host {
    pub zone: String,
    /// Counts the steps that have started on the host. A step that was decided at another count is refused.
    pub generation: u64,
    /// Whether a step is running, so that the other fields may be inconsistent.
    pub is_busy: bool,
    /// Whether Proxmox withholds the blockd storage from this host.
    pub lacks_blockd: bool,
    /// The local storages that Proxmox offers on this host.
    pub offered: BTreeSet<String>,
    /// The pools, by the storage that contains blockd's device. A pool that is no longer offered can still fill up.
    pub pools: BTreeMap<String, Pool>,
    /// The volume group of each LVM-thin storage, even if its thin pool is gone.
    pub groups: BTreeMap<String, String>,
    /// The free space of each volume group that blockd may take.
    pub spare: BTreeMap<String, u64>,
    pub devices: BTreeMap<Kind, Device>,
    /// The drives in blockd's default pool.
    pub drives: Vec<Drive>,
    /// The devices whose drives are in another pool of blockd, with its name. No step changes them, because the
    /// arithmetic of space covers only the default pool.
    pub named_pools: BTreeMap<Kind, String>,
    pub guests: BTreeMap<u32, Guest>,
    pub note: Option<MoveNote>,
    /// The IDs of the sources that have stayed after their moves.
    pub kept: BTreeSet<String>,
}

impl Host {
    pub fn device(&self, kind: &Kind) -> Device {
        self.devices.get(kind).copied().unwrap_or_default()
    }

    pub fn drive(&self, kind: &Kind) -> Option<&Drive> {
        self.drives.iter().find(|drive| drive.kind.as_ref() == Some(kind))
    }

    /// Returns each pool with the identity of blockd's device in it, whether or not that exists.
    pub fn pooled(&self) -> impl Iterator<Item = (Kind, &Pool)> {
        self.pools.iter().map(|(storage, pool)| (Kind::Pooled(storage.clone()), pool))
    }

    pub fn pool_of(&self, storage: &str) -> Option<(Kind, &Pool)> {
        self.pooled().find(|(_, pool)| pool.storages.contains_key(storage))
    }

    pub fn stored(&self) -> u64 {
        self.drives.iter().map(|drive| drive.used).sum()
    }

    pub fn capacity(&self) -> u64 {
        self.drives.iter().filter(|drive| !drive.is_draining).map(|drive| drive.capacity).sum()
    }
}

#[derive(Clone, Default, Debug)]
pub struct Site {
    pub hosts: BTreeMap<String, Host>,
    /// The volumes of the blockd storage, by their names in Proxmox.
    pub volumes: BTreeMap<String, Volume>,
    /// The number of copies that a moved disk must have.
    pub copies: u64,
    /// The cluster setting of this name.
    pub full_percent: u64,
    /// Describes a drive that is not serving, or a volume with a replica that is not in sync.
    pub fault: Option<String>,
    /// The disks, by host, that this run has tried to move or delete. The text says why a disk is still there.
    pub attempted: BTreeMap<(String, Disk), String>,
}

impl Site {
    pub fn volume(&self, host: &str, disk: &Disk) -> Option<&Volume> {
        match disk.side {
            Side::Local(_) => self.hosts[host].pools.values().find_map(|pool| pool.volumes.get(disk)),
            Side::Blockd => self.volumes.get(&disk.name),
        }
    }

    pub fn guest(&self, id: u32) -> Option<&Guest> {
        self.hosts.values().find_map(|host| host.guests.get(&id))
    }

    pub fn drives(&self) -> impl Iterator<Item = &Drive> {
        self.hosts.values().flat_map(|host| &host.drives)
    }

    /// Returns whether a guest's disk is the outdated source of an earlier move. Attaching it makes it a disk again.
    pub fn is_kept(&self, host: &str, key: &str, disk: &Disk) -> bool {
        // A volume on blockd keeps its ID when its guest leaves the host that has the receipt.
        let mut hosts = self.hosts.iter().filter(|(name, _)| disk.side == Side::Blockd || *name == host);
        key.starts_with("unused")
            && self.volume(host, disk).is_some_and(|it| hosts.any(|(_, host)| host.kept.contains(&it.id)))
    }

    /// Returns whether an unused local disk has the name of a kept source. A migration copies such a disk, and only the
    /// name remains of its identity.
    pub fn may_be_kept(&self, key: &str, disk: &Disk) -> bool {
        key.starts_with("unused")
            && disk.side != Side::Blockd
            && self.volumes.values().any(|copy| copy.kept_source.as_ref() == Some(&disk.name))
    }

    /// Counts the references of all guests to a disk of `host`.
    pub fn references(&self, host: &str, disk: &Disk) -> usize {
        let hosts = self.hosts.iter().filter(|(name, _)| disk.side == Side::Blockd || *name == host);
        let guests = hosts.flat_map(|(_, host)| host.guests.values());
        guests.flat_map(|guest| guest.disks.values().chain(&guest.mentions)).filter(|it| *it == disk).count()
    }

    /// Returns the data on blockd, counted once.
    pub fn stored(&self) -> u64 {
        self.hosts.values().map(Host::stored).sum::<u64>() / self.copies
    }

    /// Returns how far an adoption may fill the drives. The rest is left for the guests and for uneven placement.
    pub fn fill_percent(&self) -> u64 {
        self.full_percent.saturating_sub(10)
    }

    /// Returns how much data blockd may hold during an adoption.
    pub fn usable(&self) -> u64 {
        self.usable_with(self.fill_percent(), |_, host| host.capacity())
    }

    /// Returns how much data would fill `percent` of the drives, if each named host had the given capacity.
    pub fn usable_with(&self, percent: u64, capacity: impl Fn(&str, &Host) -> u64) -> u64 {
        let hosts = self.hosts.iter().map(|(name, host)| (name, &host.zone, capacity(name, host)));
        let hosts = Vec::from_iter(hosts.filter(|(.., bytes)| *bytes > 0));
        let zones = BTreeSet::from_iter(hosts.iter().map(|(_, zone, _)| *zone));
        let mut domains = BTreeMap::<&String, u64>::new();
        for (name, zone, bytes) in hosts {
            let has_zone = zones.len() as u64 >= self.copies && !zone.is_empty();
            *domains.entry(if has_zone { zone } else { name }).or_default() += bytes;
        }
        let limits = domains.into_values().map(|capacity| guest_limit(capacity, percent));
        usable_bytes(limits, usize::try_from(self.copies).unwrap_or(0))
    }
}
