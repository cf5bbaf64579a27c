//! Decides the next step from the observed state alone, so that resuming is no different from starting.
//!
//! A step deletes an object only on proof that it is the adoption's own and has no needed data. A name is no proof, and
//! neither is the lack of a record.

use super::site::{Device, Disk, Guest, Host, Kind, MIB, MoveNote, Side, Site};
use proto::limits::DRIVE_MIN;
use proto::text::format_size;
use std::fmt;

/// The sizes of devices are multiples of this, and so of the usual sizes of LVM's extents and of ZFS's blocks.
const GRAIN: u64 = 32 * MIB;
/// A device grows by at least this fraction of its pool, because a drive can grow only 63 times.
const GROWTHS: u64 = 40;

/// The state that a run works towards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Goal {
    /// The guests' disks are on blockd.
    #[default]
    Adopt,
    /// Ordinary logical volumes have replaced the thin pools.
    RemovePools,
    /// The guests' disks are on the local storage.
    Back,
}

/// The administrator's choices.
#[derive(Clone, Debug, Default)]
pub struct Choices {
    /// The state to reach.
    pub goal: Goal,
    /// The percentage of each pool that is kept for the growth of its volumes. `None` keeps their full sizes.
    pub headroom: Option<u8>,
    /// The IDs of the guests whose disks move. If it is empty, all do.
    pub guests: Vec<u32>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Creates or extends a device, and makes a drive use all of it.
    Provide {
        kind: Kind,
        size: u64,
    },
    Move {
        guest: u32,
        key: String,
        disk: Disk,
    },
    CancelMove,
    DeleteSource {
        guest: u32,
        key: String,
        disk: Disk,
    },
    DeletePartialCopy {
        guest: u32,
        disk: Disk,
    },
    ForgetMove,
    Drain(Kind),
    RemoveDevice(Kind),
    RemovePool,
    WithdrawStorage,
}

fn describe(kind: Kind) -> &'static str {
    match kind {
        Kind::Pooled => "the drive in the pool",
        Kind::Plain => "the drive in the volume group",
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Provide { kind, size } => {
                write!(f, "provide {} for {}", format_size(*size), describe(*kind))
            }
            Step::Move { guest, key, disk } => write!(f, "move {key} of guest {guest} ({})", disk.name),
            Step::CancelMove => write!(f, "cancel the move, because a pool or a drive is nearly full"),
            Step::DeleteSource { disk, .. } => write!(f, "delete the source {}", disk.name),
            Step::DeletePartialCopy { disk, .. } => write!(f, "delete the partial copy {}", disk.name),
            Step::ForgetMove => write!(f, "forget the previous move, and keep its volumes"),
            Step::Drain(kind) => write!(f, "drain {}", describe(*kind)),
            Step::RemoveDevice(kind) => write!(f, "remove {}", describe(*kind)),
            Step::RemovePool => write!(f, "remove the empty thin pool"),
            Step::WithdrawStorage => write!(f, "take the host out of the local storage"),
        }
    }
}

/// Something that a run has to leave as it is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remainder {
    pub text: String,
    pub lacks_space: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// A step on the named host.
    Do(String, Step),
    Wait(String),
    /// A move needs the administrator's decision.
    Halt(String),
    End(Vec<Remainder>),
}

pub fn next(site: &Site, choices: &Choices) -> Next {
    if let Some((name, host)) = site.hosts.iter().find(|(_, host)| host.is_busy) {
        if host.note.as_ref().is_some_and(|note| must_cancel(site, host, note)) {
            return Next::Do(name.clone(), Step::CancelMove);
        }
        return Next::Wait(format!("a step is running on {name}"));
    }
    if let Some((name, note)) = site.hosts.iter().find_map(|(name, host)| Some((name, host.note.as_ref()?))) {
        return conclude(site, name, note);
    }
    if let Some(fault) = &site.fault {
        return Next::Wait(fault.clone());
    }
    for (name, host) in &site.hosts {
        if let Some(step) = provide(host, choices) {
            return Next::Do(name.clone(), step);
        }
    }
    match choices.goal {
        Goal::Adopt => move_disk(site, choices, Side::Local),
        Goal::RemovePools => remove_pools(site),
        Goal::Back => go_back(site, choices),
    }
}

fn drive_exceeds(site: &Site, below_full: u64) -> bool {
    let percent = site.full_percent.saturating_sub(below_full);
    site.hosts.values().flat_map(|host| &host.drives).any(|drive| drive.used * 100 > drive.capacity * percent)
}

fn must_cancel(site: &Site, mover: &Host, note: &MoveNote) -> bool {
    let is_tight = |host: &Host| {
        host.pool.as_ref().is_some_and(|pool| pool.used > pool.size / 100 * 99 || pool.metadata_percent >= 90)
    };
    let mut pooled = site.hosts.values().filter(|host| host.devices.contains_key(&Kind::Pooled));
    let is_endangered = match note.source.side {
        Side::Local => drive_exceeds(site, 3) || pooled.any(is_tight),
        Side::Blockd => is_tight(mover),
    };
    is_endangered && !note.is_switching
}

/// Cleans up after a move that has ended. Only this function deletes a guest's volumes.
fn conclude(site: &Site, host: &str, note: &MoveNote) -> Next {
    let step = |step| Next::Do(host.into(), step);
    let id = note.guest;
    let (Some(guest), Some(target)) = (site.hosts[host].guests.get(&id), &note.target) else {
        return step(Step::ForgetMove);
    };
    if note.is_switching && guest.is_locked {
        return Next::Halt(format!(
            "the move of {} of guest {id} on {host} was interrupted while QEMU switched from {} to the copy {}",
            note.key, note.source.name, target.name
        ));
    }
    let has_source = site.volume(host, &note.source).is_some_and(|source| source.id == note.source_id);
    if note.is_switching || !has_source {
        return step(Step::ForgetMove);
    }
    let Some(current) = guest.disks.get(&note.key) else { return step(Step::ForgetMove) };
    // Another volume may have taken the copy's name, and Proxmox renames the copy of a template's disk.
    let as_copy = |disk: &Disk| {
        let volume = site.volume(host, disk)?;
        (disk.side == target.side && note.target_id.as_ref() == Some(&volume.id)).then_some(volume)
    };
    if !note.is_complete {
        let is_abandoned = *current == note.source && site.references(host, target) == 0;
        if is_abandoned && as_copy(target).is_some() {
            return step(Step::DeletePartialCopy { guest: id, disk: target.clone() });
        }
        return step(Step::ForgetMove);
    }
    let unused = guest.disks.iter().find(|(key, disk)| key.starts_with("unused") && **disk == note.source);
    let (Some(copy), Some((key, disk))) = (as_copy(current), unused) else { return step(Step::ForgetMove) };
    if let Some(fault) = &site.fault {
        Next::Wait(fault.clone())
    } else if current.side == Side::Blockd && copy.copies < site.copies {
        Next::Wait(format!("volume {} has {} of {} copies", current.name, copy.copies, site.copies))
    } else if guest.is_locked {
        Next::Wait(format!("guest {id} is locked"))
    } else if is_shared(site, host, disk) {
        step(Step::ForgetMove)
    } else {
        step(Step::DeleteSource { guest: id, key: key.clone(), disk: disk.clone() })
    }
}

fn is_shared(site: &Site, host: &str, disk: &Disk) -> bool {
    site.references(host, disk) > 1 || site.volume(host, disk).is_some_and(|volume| volume.has_snapshots)
}

fn provide(host: &Host, choices: &Choices) -> Option<Step> {
    let offer = |kind, room: u64, least: u64| {
        if host.named_pools.contains_key(&kind) {
            return None;
        }
        let old = host.device(kind).size;
        let size = if room >= least.max(GRAIN) { old + room / GRAIN * GRAIN } else { old };
        let is_due =
            host.drive(kind).is_none_or(|drive| !drive.is_draining && (size > old || drive.can_grow));
        (size >= DRIVE_MIN && is_due).then_some(Step::Provide { kind, size })
    };
    if choices.goal == Goal::Back || !host.has_storage {
        return None;
    }
    offer(Kind::Plain, host.spare, 0).or_else(|| {
        let pool = host.pool.as_ref().filter(|_| choices.goal == Goal::Adopt)?;
        let least = if pool.volumes.is_empty() { pool.size / 200 } else { pool.size / GROWTHS };
        offer(Kind::Pooled, pool.unpromised(host.device(Kind::Pooled), choices.headroom), least)
    })
}

fn obstacle(site: &Site, host: &str, id: u32, guest: &Guest, key: &str) -> Option<&'static str> {
    let disk = &guest.disks[key];
    let needs_stop = guest.is_container || key == "tpmstate0" || disk.name.ends_with("-cloudinit");
    let reasons = [
        (guest.is_locked, "the guest is locked; wait for its task, or unlock it"),
        (site.volume(host, disk).is_none(), "the volume does not exist; remove it from the guest"),
        (disk.name.split('-').nth(1) != Some(id.to_string().as_str()), "another guest owns it; reassign it"),
        (is_shared(site, host, disk), "it has snapshots, linked clones or a second user; remove those"),
        (guest.is_container && key.starts_with("unused"), "it is unused; attach or remove it"),
        (guest.is_running && needs_stop, "Proxmox VE cannot move it online; stop the guest"),
    ];
    guest.obstacle.or(reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason)))
}

/// Returns why blockd cannot hold `total` bytes, after at most `written` more have gone to each host.
fn shortage(site: &Site, total: u64, written: u64) -> Option<String> {
    if total >= site.usable() {
        let [total, usable] = [total, site.usable()].map(format_size);
        return Some(format!("blockd would hold {total}, but has {usable} with {} copies", site.copies));
    }
    // Guests may have grown into the space that a drive was promised.
    site.hosts.iter().find_map(|(name, host)| {
        let pool = host.pool.as_ref()?;
        host.drive(Kind::Pooled).filter(|drive| !drive.is_draining)?;
        let device = host.device(Kind::Pooled);
        let share = written.min(total.saturating_sub(host.stored()));
        let growth = share.min(device.size.saturating_sub(device.allocated));
        let is_full = pool.used + growth > pool.size / 100 * 99 || pool.metadata_percent >= 80;
        is_full.then(|| format!("the pool on {name} has too little space for data or metadata"))
    })
}

fn shortage_for(site: &Site, choices: &Choices, name: &str, disk: &Disk) -> Option<String> {
    let volume = site.volume(name, disk)?;
    if disk.side == Side::Local {
        let uneven = || drive_exceeds(site, 5).then(|| "a drive is nearly full".to_owned());
        return shortage(site, site.stored() + volume.data, volume.data).or_else(uneven);
    }
    let host = &site.hosts[name];
    let device = host.device(Kind::Pooled);
    let fits = host.pool.as_ref().is_some_and(|pool| match choices.headroom {
        _ if pool.metadata_percent >= 80 => false,
        None => volume.size <= pool.unpromised(device, None),
        // The drive cannot shrink, but it returns the space of each deleted volume to the pool.
        Some(percent) => {
            let room = pool.unpromised(Device { size: 0, ..device }, Some(0));
            volume.data + pool.size / 100 * u64::from(percent) <= room
        }
    });
    (!fits).then(|| format!("{name} has no pool with enough space"))
}

/// Prefers the host with the least capacity, which limits the usable space. Its largest disk goes first, because small
/// ones still fit at the end, when space is scarce.
fn move_disk(site: &Site, choices: &Choices, from: Side) -> Next {
    let mut remainders = Vec::new();
    let mut candidates = Vec::<(&String, u32, &Guest, &String, &Disk)>::new();
    for (name, host) in &site.hosts {
        let guests =
            host.guests.iter().filter(|(id, _)| choices.guests.is_empty() || choices.guests.contains(id));
        for (&id, guest) in guests {
            let disks = guest.disks.iter().filter(|(_, disk)| disk.side == from);
            candidates.extend(disks.map(|(key, disk)| (name, id, guest, key, disk)));
        }
    }
    candidates.sort_by_key(|(name, .., disk)| {
        (site.hosts[*name].capacity(), std::cmp::Reverse(site.volume(name, disk).map(|it| it.data)))
    });
    for (name, id, guest, key, disk) in candidates {
        let blocked = obstacle(site, name, id, guest, key);
        let Some(reason) = blocked.map(String::from).or_else(|| shortage_for(site, choices, name, disk))
        else {
            return Next::Do(name.clone(), Step::Move { guest: id, key: key.clone(), disk: disk.clone() });
        };
        let text = format!("{key} of guest {id} on {name}: {reason}");
        remainders.push(Remainder { text, lacks_space: blocked.is_none() });
    }
    Next::End(remainders)
}

/// Continues the removal of a device, or ends with the reason why it stays. Only this function deletes a device.
fn retire(name: &str, host: &Host, kind: Kind) -> Next {
    let keep = |reason: &str| {
        let text = format!("{} on {name}: {reason}", describe(kind));
        Next::End(vec![Remainder { text, lacks_space: false }])
    };
    if let Some(pool) = host.named_pools.get(&kind) {
        return keep(&format!(
            "it belongs to blockd's pool {pool}; return it with blockctl drive set DRIVE --pool default"
        ));
    }
    match host.drive(kind) {
        None if host.device(kind).is_released => Next::Do(name.into(), Step::RemoveDevice(kind)),
        None => keep(
            "its device is inactive, unreadable or unknown to this cluster, and may hold data; check it with blockd \
             inspect, and remove it by hand",
        ),
        Some(drive) if drive.has_orphans => {
            keep("it holds copies of unknown volumes; see blockctl drive list --orphans")
        }
        Some(drive) if !drive.is_draining => Next::Do(name.into(), Step::Drain(kind)),
        Some(drive) if drive.has_replicas => Next::Wait(format!("drive {} on {name} is draining", drive.id)),
        Some(drive) if drive.is_empty => Next::Do(name.into(), Step::RemoveDevice(kind)),
        Some(drive) => Next::Wait(format!("drive {} on {name} has not reported that it is empty", drive.id)),
    }
}

/// Returns whether the adoption's drives have replicas, or may have the data of a guest.
fn needs_devices(site: &Site) -> bool {
    let mut drives = site.hosts.values().flat_map(|host| &host.drives);
    if drives.any(|drive| drive.kind.is_some() && drive.has_replicas) {
        return true;
    }
    // If the metadata was lost, blockd knows no replicas, but the devices have the only data of these disks.
    let guests = site.hosts.values().flat_map(|host| host.guests.values());
    let mut disks = guests.flat_map(|guest| guest.disks.values());
    disks.any(|disk| disk.side == Side::Blockd && !site.volumes.contains_key(&disk.name))
}

fn go_back(site: &Site, choices: &Choices) -> Next {
    let mut kept = Vec::new();
    if !needs_devices(site) {
        for (name, host) in &site.hosts {
            for kind in host.devices.keys() {
                match retire(name, host, *kind) {
                    Next::End(reasons) => kept.extend(reasons),
                    next => return next,
                }
            }
        }
    }
    match move_disk(site, choices, Side::Blockd) {
        Next::End(disks) => Next::End([disks, kept].concat()),
        next => next,
    }
}

fn remove_pools(site: &Site) -> Next {
    let mut remainders = Vec::new();
    let mut hosts = Vec::from_iter(site.hosts.iter().filter(|(_, host)| host.has_storage));
    // A host whose conversion has begun comes first, so that only one is missing from the capacity.
    hosts.sort_by_key(|(_, host)| host.drive(Kind::Pooled).is_some_and(|drive| !drive.is_draining));
    for (name, host) in hosts {
        let Some(pool) = &host.pool else { return Next::Do(name.clone(), Step::WithdrawStorage) };
        if let Some(volume) = pool.volumes.keys().next() {
            let text = format!("the pool on {name}: it still holds {volume}");
            remainders.push(Remainder { text, lacks_space: false });
            continue;
        }
        if !host.devices.contains_key(&Kind::Pooled) {
            return Next::Do(name.clone(), Step::RemovePool);
        }
        let drive = host.drive(Kind::Pooled);
        let reason = drive.filter(|drive| !drive.is_draining && drive.has_replicas).and_then(|drive| {
            let mut without = site.clone();
            without.copies = site.volumes.values().map(|volume| volume.copies).fold(site.copies, u64::max);
            for other in without.hosts.values_mut().flat_map(|host| &mut host.drives) {
                other.is_draining |= other.id == drive.id;
            }
            shortage(&without, site.stored(), drive.used)
        });
        if let Some(reason) = reason {
            let text = format!("the pool on {name}: without its drive, {reason}");
            remainders.push(Remainder { text, lacks_space: true });
            continue;
        }
        match retire(name, host, Kind::Pooled) {
            Next::End(reasons) => remainders.extend(reasons),
            next => return next,
        }
    }
    Next::End(remainders)
}
