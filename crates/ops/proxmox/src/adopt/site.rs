//! The observed state of the cluster, and the arithmetic of its space. All sizes are in bytes.

use proto::capacity::{guest_limit, usable_bytes};
use std::collections::{BTreeMap, BTreeSet};

pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;

/// One of the two storages between which disks move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    Local,
    Blockd,
}

/// A volume as a guest's configuration names it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Disk {
    pub side: Side,
    pub name: String,
}

#[derive(Clone, Default, Debug)]
pub struct Volume {
    /// Distinguishes volumes that had the same name at different times.
    pub id: String,
    pub size: u64,
    /// The space that the volume occupies in its storage.
    pub used: u64,
    /// The space that a copy needs. It differs from `used` on ZFS, which compresses and reserves.
    pub data: u64,
    pub has_snapshots: bool,
    /// The number of copies. It is 0 for a local volume.
    pub copies: u64,
}

#[derive(Clone, Default, Debug)]
pub struct Guest {
    pub is_container: bool,
    pub is_running: bool,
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

/// The kinds of device that an adoption creates, at most one of each per host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// A thin volume or a zvol inside the pool.
    Pooled,
    /// An ordinary logical volume next to the pool.
    Plain,
}

#[derive(Clone, Copy, Default, Debug)]
pub struct Device {
    pub size: u64,
    /// The space that the device occupies in the pool.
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

/// A thin pool, or a ZFS dataset.
#[derive(Clone, Default, Debug)]
pub struct Pool {
    pub size: u64,
    pub used: u64,
    pub metadata_percent: u64,
    /// Everything in the pool except for blockd's device.
    pub volumes: BTreeMap<String, Volume>,
}

impl Pool {
    /// Returns the free space beyond a margin of 2 %, which is never given away.
    pub fn free(&self) -> u64 {
        self.size.saturating_sub(self.used + self.size / 50)
    }

    /// Returns the space that is promised neither to a volume nor to `device`. With `headroom`, the volumes are
    /// together promised at most that percentage of the pool for their growth.
    pub fn unpromised(&self, device: Device, headroom: Option<u8>) -> u64 {
        let sizes: u64 = self.volumes.values().map(|volume| volume.size).sum();
        let growth = sizes.saturating_sub(self.used.saturating_sub(device.allocated));
        let growth = headroom.map_or(growth, |percent| growth.min(self.size / 100 * u64::from(percent)));
        self.free().saturating_sub(growth + device.size.saturating_sub(device.allocated))
    }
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
}

#[derive(Clone, Default, Debug)]
pub struct Host {
    pub zone: String,
    /// Counts the steps that have started on the host. A step that was decided at another count is refused.
    pub generation: u64,
    /// Whether a step is running, so that the other fields may be inconsistent.
    pub is_busy: bool,
    /// Whether Proxmox offers the local storage on this host.
    pub has_storage: bool,
    pub pool: Option<Pool>,
    /// The free space of the volume group that blockd may take.
    pub spare: u64,
    pub devices: BTreeMap<Kind, Device>,
    /// The drives in blockd's default pool.
    pub drives: Vec<Drive>,
    /// The devices whose drives are in another pool of blockd, with its name. No step changes them, because the
    /// arithmetic of space covers only the default pool.
    pub named_pools: BTreeMap<Kind, String>,
    pub guests: BTreeMap<u32, Guest>,
    pub note: Option<MoveNote>,
}

impl Host {
    pub fn device(&self, kind: Kind) -> Device {
        self.devices.get(&kind).copied().unwrap_or_default()
    }

    pub fn drive(&self, kind: Kind) -> Option<&Drive> {
        self.drives.iter().find(|drive| drive.kind == Some(kind))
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
}

impl Site {
    pub fn volume(&self, host: &str, disk: &Disk) -> Option<&Volume> {
        match disk.side {
            Side::Local => self.hosts[host].pool.as_ref()?.volumes.get(&disk.name),
            Side::Blockd => self.volumes.get(&disk.name),
        }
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

    /// Returns how much data blockd may hold during an adoption. The last ten percentage points below `full_percent`
    /// are left for the guests and for uneven placement.
    pub fn usable(&self) -> u64 {
        let hosts = Vec::from_iter(self.hosts.iter().filter(|(_, host)| host.capacity() > 0));
        let zones = BTreeSet::from_iter(hosts.iter().map(|(_, host)| &host.zone));
        let mut domains = BTreeMap::<&String, u64>::new();
        for (name, host) in hosts {
            let has_zone = zones.len() as u64 >= self.copies && !host.zone.is_empty();
            *domains.entry(if has_zone { &host.zone } else { name }).or_default() += host.capacity();
        }
        let percent = self.full_percent.saturating_sub(10);
        let limits = domains.into_values().map(|capacity| guest_limit(capacity, percent));
        usable_bytes(limits, usize::try_from(self.copies).unwrap_or(0))
    }
}
