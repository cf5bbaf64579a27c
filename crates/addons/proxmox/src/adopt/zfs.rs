//! Reads the datasets of ZFS, and predicts the space that it charges for a zvol.
//!
//! The arithmetic is that of `zvol_volsize_to_reservation` and `volsize_from_vdevs` in OpenZFS's
//! `lib/libzfs/libzfs_dataset.c`. It omits up to 3 MiB for each zvol, which the pool's margin covers.

use super::site::{Allocation, Device, Host, Kind, Overhead, Pool, Volume};
use super::storages::Local;
use std::collections::BTreeMap;

/// The block size of blockd's zvols, and the default since OpenZFS 2.2.
const BLOCK_BYTES: u64 = 16 << 10;
/// ZFS reports all space as if its blocks had this size.
const REFERENCE_BYTES: u64 = 128 << 10;
/// Each block has two pointers of 128 bytes, and the higher levels of the tree add a 1,023rd.
const POINTER_BYTES: u64 = 257;
/// ZFS slows down when it is nearly full, and the root file system may share the space.
const USABLE_PERCENT: u64 = 85;

/// A RAIDZ or dRAID group. Mirrors and single disks charge a block with its own size.
pub struct Vdev {
    sector_bytes: u64,
    data: u64,
    parity: u64,
    is_distributed: bool,
}

impl Vdev {
    /// Parses the properties of a group with a name such as `raidz2-0` or `draid1:4d:6c:1s-0`.
    pub fn parse(name: &str, ashift: &str, children: &str) -> Option<Vdev> {
        let parity: u64 = name.get(5..6)?.parse().ok()?;
        let data: u64 = match name.split(':').nth(1) {
            Some(width) => width.strip_suffix('d')?.parse().ok()?,
            None => children.parse::<u64>().ok()?.checked_sub(parity)?,
        };
        // A pool reports 0 if ZFS has chosen the sector size.
        let sector_bytes = if ashift == "0" { 4096 } else { 1_u64.checked_shl(ashift.parse().ok()?)? };
        (data > 0).then_some(Vdev { sector_bytes, data, parity, is_distributed: name.starts_with("draid") })
    }

    /// Returns the sectors that a block occupies, with parity and padding.
    fn sectors(&self, block_bytes: u64) -> u64 {
        let data = block_bytes.div_ceil(self.sector_bytes);
        let rows = data.div_ceil(self.data);
        if self.is_distributed {
            rows * (self.data + self.parity)
        } else {
            (data + rows * self.parity).next_multiple_of(self.parity + 1)
        }
    }
}

/// Returns the overhead of incompressible data on the least efficient group.
pub fn overhead(vdevs: &[Vdev], block_bytes: u64) -> Overhead {
    let charge =
        |vdev: &Vdev| (vdev.sectors(block_bytes) * REFERENCE_BYTES).div_ceil(vdev.sectors(REFERENCE_BYTES));
    let charged = vdevs.iter().map(charge).fold(block_bytes, u64::max) + POINTER_BYTES;
    Overhead(((charged - block_bytes) * 1000).div_ceil(block_bytes.max(1)))
}

/// The dataset of one storage.
#[derive(Default)]
pub struct Dataset {
    storage: String,
    path: String,
    used: u64,
    available: u64,
    /// The part of `used` that blockd's zvol has reserved, but not written.
    reserved: u64,
    /// The contents, without the size and the usage.
    pool: Pool,
}

impl Dataset {
    /// Parses the output of `zfs list`, and adds blockd's device to `host`.
    pub fn parse(host: &mut Host, local: &Local, vdevs: &[Vdev], text: &str) -> Option<Dataset> {
        let mut dataset =
            Dataset { storage: local.name.clone(), path: local.group.clone(), ..Dataset::default() };
        dataset.pool.overhead = overhead(vdevs, BLOCK_BYTES);
        let allocation = Allocation {
            overhead: overhead(vdevs, local.block_bytes.unwrap_or(BLOCK_BYTES)),
            is_thick: !local.is_sparse,
        };
        dataset.pool.storages.insert(local.name.clone(), allocation);
        // A dash stands for a property that does not apply.
        let number = |text: &str| if text == "-" { Some(0) } else { text.parse::<u64>().ok() };
        for line in text.lines().filter(|line| !line.contains('@')) {
            let [path, id, used, available, data, size, quota, block, reserved] =
                Vec::from_iter(line.split('\t'))[..]
            else {
                return None;
            };
            let used: u64 = used.parse().ok()?;
            let size = number(size)?.max(number(quota)?);
            let name = path.strip_prefix(&local.group)?.trim_start_matches('/');
            if name.is_empty() {
                dataset.used = used;
                dataset.available = available.parse().ok()?;
            } else if let Some(kind) = local.kind_of(name) {
                dataset.reserved = number(reserved)?;
                let allocated = used.saturating_sub(dataset.reserved);
                host.devices.insert(kind, Device { size, allocated, is_released: false });
            } else if !name.contains('/') {
                let snapshot = format!("{path}@");
                let mut snapshots = text.lines().filter_map(|line| line.strip_prefix(&snapshot));
                let volume = Volume {
                    id: id.into(),
                    size,
                    used,
                    data: data.parse().ok()?,
                    overhead: if block == "-" { Overhead(0) } else { overhead(vdevs, block.parse().ok()?) },
                    has_snapshots: snapshots.any(|rest| !rest.starts_with("__base__\t")),
                    ..Volume::default()
                };
                dataset.pool.volumes.insert(local.disk(name), volume);
            }
        }
        Some(dataset)
    }
}

/// Adds one pool for all datasets of a ZFS pool, so that their common free space is given away only once.
pub fn add_pools(host: &mut Host, datasets: Vec<Dataset>) {
    let mut zpools = BTreeMap::<String, Vec<Dataset>>::new();
    for dataset in datasets {
        let zpool = dataset.path.split('/').next().unwrap_or_default().to_owned();
        zpools.entry(zpool).or_default().push(dataset);
    }
    for mut datasets in zpools.into_values() {
        let is_nested =
            |path: &str| datasets.iter().any(|outer| path.starts_with(&format!("{}/", outer.path)));
        let used: u64 = datasets.iter().filter(|it| !is_nested(&it.path)).map(|it| it.used).sum();
        let available = datasets.iter().map(|it| it.available).min().unwrap_or(0);
        let paths = Vec::from_iter(datasets.iter().map(|it| it.path.clone()));
        for Dataset { path, pool, .. } in &mut datasets {
            pool.volumes.retain(|disk, _| !paths.contains(&format!("{path}/{}", disk.name)));
        }
        let owner =
            datasets.iter().position(|it| host.devices.contains_key(&Kind::Pooled(it.storage.clone())));
        let Dataset { storage, reserved, mut pool, .. } = datasets.remove(owner.unwrap_or(0));
        pool.size = (used + available) / 100 * USABLE_PERCENT;
        pool.used = used.saturating_sub(reserved);
        for other in datasets {
            pool.storages.extend(other.pool.storages);
            pool.volumes.extend(other.pool.volumes);
        }
        host.pools.insert(storage, pool);
    }
}
