//! Decides the next step from the observed state alone, so that resuming is no different from starting.
//!
//! A step deletes an object only on proof that it is the adoption's own and has no needed data. A name is no proof, and
//! neither is the lack of a record.

use super::site::{Comparison, Disk, Guest, Host, Kind, MoveNote, Side, Site};
use super::space;
use proto::text::format_size;
use std::fmt;

/// Why the volumes of proxmox-csi-plugin stay. A PersistentVolume names the storage too, so keeping the name is not enough.
pub const CLAIM_ADVICE: &str = "proxmox-csi-plugin finds it by its storage and name, so do not move or reassign it; \
                                copy its files to a new claim in Kubernetes";

/// The state that a run works towards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Goal {
    /// The guests' disks are on blockd.
    #[default]
    Adopt,
    /// Ordinary logical volumes have replaced the thin pools.
    RemovePools,
    /// The guests' disks are on the local storages that they came from.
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
    /// The names of the local storages that take part. If it is empty, all do.
    pub locals: Vec<String>,
    /// Whether each source stays as an unused disk of its guest.
    pub keeps_source: bool,
    /// The limit for copying and comparing a disk, in bytes per second.
    pub bwlimit: Option<u64>,
}

impl Choices {
    pub(super) fn includes(&self, storage: &str) -> bool {
        self.locals.is_empty() || self.locals.iter().any(|name| name == storage)
    }

    pub(super) fn uses(&self, host: &Host, storage: &str) -> bool {
        self.includes(storage) && host.offered.contains(storage)
    }

    /// Returns whether a device lies in the pool or volume group of a storage that takes part.
    pub(super) fn covers(&self, host: &Host, kind: &Kind) -> bool {
        match kind {
            Kind::Pooled(storage) => host
                .pool_of(storage)
                .is_some_and(|(_, pool)| pool.storages.keys().any(|name| self.uses(host, name))),
            Kind::Plain(group) => host.groups.iter().any(|(name, its)| its == group && self.uses(host, name)),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Creates or extends a device, and makes a drive use all of it.
    Provide {
        kind: Kind,
        size: u64,
    },
    /// Copies a disk, compares the copy, and makes the guest use it.
    Move {
        guest: u32,
        key: String,
        disk: Disk,
        to: Side,
    },
    CancelMove,
    /// Resumes the comparison if it is still needed, and deletes its snapshot.
    FinishComparison,
    KeepSource {
        disk: Disk,
        is_compared: bool,
    },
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
    RemovePool(String),
    WithdrawStorage(String),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Provide { kind, size } => write!(f, "provide {} for {kind}", format_size(*size)),
            Step::Move { guest, key, disk, to } => write!(f, "move {key} of guest {guest} ({disk}) to {to}"),
            Step::CancelMove => write!(f, "cancel the move, because a pool or a drive is nearly full"),
            Step::FinishComparison => write!(f, "finish comparing the copy with its source"),
            Step::KeepSource { disk, .. } => write!(f, "keep the source {disk}"),
            Step::DeleteSource { disk, .. } => write!(f, "delete the source {disk}"),
            Step::DeletePartialCopy { disk, .. } => write!(f, "delete the partial copy {disk}"),
            Step::ForgetMove => write!(f, "forget the previous move, and keep its volumes"),
            Step::Drain(kind) => write!(f, "drain {kind}"),
            Step::RemoveDevice(kind) => write!(f, "remove {kind}"),
            Step::RemovePool(storage) => write!(f, "remove the empty thin pool of {storage}"),
            Step::WithdrawStorage(storage) => write!(f, "take the host out of the storage {storage}"),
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
    /// The administrator must find out which volume a guest has written to last.
    Halt(String),
    /// The administrator must choose between a source and a copy that differs from it.
    Mismatch(String),
    End(Vec<Remainder>),
}

pub fn next(site: &Site, choices: &Choices) -> Next {
    if let Some((name, host)) = site.hosts.iter().find(|(_, host)| host.is_busy) {
        if host.note.as_ref().is_some_and(|note| space::must_cancel(site, host, note)) {
            return Next::Do(name.clone(), Step::CancelMove);
        }
        return Next::Wait(format!("a step is running on {name}"));
    }
    if let Some((name, note)) = site.hosts.iter().find_map(|(name, host)| Some((name, host.note.as_ref()?))) {
        return conclude(site, choices, name, note);
    }
    if let Some(fault) = &site.fault {
        return Next::Wait(fault.clone());
    }
    if let Some((name, step)) = space::provide(site, choices, wanted(site, choices)) {
        return Next::Do(name, step);
    }
    match choices.goal {
        Goal::Adopt => move_disk(site, choices),
        Goal::RemovePools => remove_pools(site, choices),
        Goal::Back => go_back(site, choices),
    }
}

/// Returns the usable space with which the chosen guests and those adopted before can fill their disks. Without a choice
/// of guests, the drives take all the space.
fn wanted(site: &Site, choices: &Choices) -> Option<u64> {
    if choices.guests.is_empty() {
        return None;
    }
    let adopted: u64 = site.volumes.values().filter(|it| it.origin.is_some()).map(|it| it.size).sum();
    let movable = candidates(site, choices).into_iter().filter(|it| it.destination(site, choices).is_ok());
    let volumes = movable.filter_map(|it| site.volume(it.host, it.disk));
    let coming: u64 = volumes.map(|it| it.size.max(it.data) + space::snapshot_bytes(it.data)).sum();
    Some(adopted.max(site.stored()) + coming)
}

/// Cleans up after a move that has ended. Only this function deletes a guest's volumes.
fn conclude(site: &Site, choices: &Choices, host: &str, note: &MoveNote) -> Next {
    let step = |step| Next::Do(host.into(), step);
    let MoveNote { guest: id, key, source, .. } = note;
    let Some(target) = &note.target else { return step(Step::ForgetMove) };
    // Other volumes may have taken the names.
    let has_source = site.volume(host, source).is_some_and(|volume| volume.id == note.source_id);
    let copy = site.volume(host, target).filter(|volume| note.target_id.as_ref() == Some(&volume.id));
    // The HA manager may have moved the guest to another host.
    let guest = site.guest(*id);
    let is_locked = guest.is_some_and(|guest| guest.is_locked);
    let current = guest.and_then(|guest| guest.disks.get(key));
    if note.is_switching && (is_locked || (current == Some(source) && copy.is_some())) {
        return Next::Halt(format!(
            "the move of {key} of guest {id} on {host} was interrupted while QEMU switched from {source} to the copy \
             {target}"
        ));
    }
    if note.comparison == Comparison::Different && has_source && copy.is_some() {
        let used = if current == Some(target) { "uses" } else { "does not use" };
        return Next::Mismatch(format!(
            "the copy {target} differs from its source {source} on {host}, and guest {id} {used} the copy as {key}"
        ));
    }
    if note.has_snapshot {
        return match &site.fault {
            Some(fault) if note.is_complete => Next::Wait(fault.clone()),
            _ => step(Step::FinishComparison),
        };
    }
    let Some(copy) = copy else { return step(Step::ForgetMove) };
    if note.is_switching || !has_source {
        return step(Step::ForgetMove);
    }
    if !note.is_complete {
        let is_stuck = site.attempted.contains_key(&(host.to_owned(), target.clone()));
        if current == Some(source) && site.references(host, target) == 0 && !is_stuck {
            return step(Step::DeletePartialCopy { guest: *id, disk: target.clone() });
        }
        return step(Step::ForgetMove);
    }
    let mut disks = site.hosts[host].guests.get(id).into_iter().flat_map(|guest| &guest.disks);
    let Some((unused, _)) = disks.find(|(key, disk)| key.starts_with("unused") && *disk == source) else {
        return step(Step::ForgetMove);
    };
    let is_compared = note.comparison == Comparison::Equal;
    if current != Some(target) {
        step(Step::ForgetMove)
    } else if note.keeps_source || choices.keeps_source || !is_compared {
        step(Step::KeepSource { disk: source.clone(), is_compared })
    } else if let Some(fault) = &site.fault {
        Next::Wait(fault.clone())
    } else if target.side == Side::Blockd && copy.copies < site.copies {
        Next::Wait(format!("volume {} has {} of {} copies", target.name, copy.copies, site.copies))
    } else if is_locked {
        Next::Wait(format!("guest {id} is locked"))
    } else if is_shared(site, host, source) {
        step(Step::ForgetMove)
    } else {
        step(Step::DeleteSource { guest: *id, key: unused.clone(), disk: source.clone() })
    }
}

fn is_shared(site: &Site, host: &str, disk: &Disk) -> bool {
    site.references(host, disk) > 1 || site.volume(host, disk).is_some_and(|volume| volume.has_snapshots)
}

/// A disk that the administrator wants to move.
#[derive(Clone, Copy)]
pub struct Candidate<'a> {
    pub host: &'a str,
    pub id: u32,
    pub guest: &'a Guest,
    pub key: &'a str,
    pub disk: &'a Disk,
}

/// Returns the storage that a disk on blockd came from, if `host` has it.
fn origin<'a>(site: &'a Site, host: &Host, disk: &Disk) -> Option<&'a str> {
    let storage = site.volumes.get(&disk.name)?.origin.as_deref()?;
    (host.offered.contains(storage) && host.pool_of(storage).is_some()).then_some(storage)
}

pub fn candidates<'a>(site: &'a Site, choices: &Choices) -> Vec<Candidate<'a>> {
    let mut found = Vec::new();
    for (name, host) in &site.hosts {
        let is_chosen = |disk: &Disk| match (choices.goal, &disk.side) {
            (Goal::Adopt, Side::Local(storage)) => choices.includes(storage),
            (Goal::Back, Side::Blockd) => origin(site, host, disk).is_none_or(|it| choices.includes(it)),
            _ => false,
        };
        let guests =
            host.guests.iter().filter(|(id, _)| choices.guests.is_empty() || choices.guests.contains(id));
        for (&id, guest) in guests {
            for (key, disk) in &guest.disks {
                if is_chosen(disk) && !site.is_kept(name, key, disk) {
                    found.push(Candidate { host: name, id, guest, key, disk });
                }
            }
        }
    }
    found
}

impl Candidate<'_> {
    fn obstacle(self, site: &Site) -> Option<&'static str> {
        let Candidate { host, id, guest, key, disk } = self;
        if disk.is_claim() {
            return Some(CLAIM_ADVICE);
        }
        let is_disabled = matches!(&disk.side, Side::Local(it) if !site.hosts[host].offered.contains(it));
        let reasons = [
            (site.hosts[host].lacks_blockd, "the blockd storage is not enabled on this host; enable it"),
            (is_disabled, "its storage is not enabled on this host; enable it"),
            (guest.is_locked, "the guest is locked; wait for its task, or unlock it"),
            (site.volume(host, disk).is_none(), "the volume does not exist; remove it from the guest"),
            (
                disk.name.split('-').nth(1) != Some(id.to_string().as_str()),
                "another guest owns it; reassign it",
            ),
            (
                disk.side == Side::Blockd && site.volume(host, disk).is_some_and(|it| it.has_snapshots),
                "it has snapshots; give the guest a plan that takes none, and delete the others",
            ),
            (is_shared(site, host, disk), "it has snapshots, linked clones or a second user; remove those"),
            (site.may_be_kept(key, disk), "it has the name of a kept source; attach it if it should move"),
            (guest.is_container && key.starts_with("unused"), "it is unused; attach or remove it"),
            (guest.is_running && guest.has_old_qemu, "it runs on a QEMU before 8.2; stop the guest"),
            (guest.must_stop_for(key), "Proxmox VE cannot move it online; stop the guest"),
        ];
        guest.obstacle.or(reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason)))
    }

    /// Returns the storage to which the disk moves, or why it stays even if there is space.
    fn destination(self, site: &Site, choices: &Choices) -> Result<Side, String> {
        if let Some(reason) = site.attempted.get(&(self.host.to_owned(), self.disk.clone())) {
            return Err(reason.clone());
        }
        if let Some(reason) = self.obstacle(site) {
            return Err(reason.into());
        }
        if self.disk.side != Side::Blockd {
            return Ok(Side::Blockd);
        }
        let host = &site.hosts[self.host];
        if let Some(storage) = origin(site, host, self.disk) {
            return Ok(Side::Local(storage.into()));
        }
        let storages = host.pools.values().flat_map(|pool| pool.storages.keys());
        let storages = Vec::from_iter(storages.filter(|storage| choices.uses(host, storage)));
        match (&site.volumes[&self.disk.name].origin, &storages[..]) {
            (Some(origin), _) if choices.locals.is_empty() => Err(format!(
                "it came from {origin}, which this host lacks; migrate the guest, or name a storage with --local"
            )),
            (_, [only]) => Ok(Side::Local((*only).clone())),
            (_, []) => Err("this host has no local storage for it; migrate the guest".into()),
            _ => Err("it came from no storage of this host; name one with --local".into()),
        }
    }
}

/// Prefers the host with the least capacity, which limits the usable space. Its largest disk goes first, because small
/// ones still fit at the end, when space is scarce.
fn move_disk(site: &Site, choices: &Choices) -> Next {
    let mut remainders = Vec::new();
    let mut candidates = candidates(site, choices);
    candidates.sort_by_cached_key(|it| {
        let data = site.volume(it.host, it.disk).map(|volume| volume.data);
        (site.hosts[it.host].capacity(), std::cmp::Reverse(data))
    });
    for candidate in candidates {
        let Candidate { host, id, key, disk, .. } = candidate;
        let (reason, lacks_space) = match candidate.destination(site, choices) {
            Err(reason) => (reason, false),
            Ok(to) => {
                let Some(reason) = space::shortage_for(site, choices, candidate, &to) else {
                    return Next::Do(
                        host.into(),
                        Step::Move { guest: id, key: key.into(), disk: disk.clone(), to },
                    );
                };
                (reason, true)
            }
        };
        remainders.push(Remainder { text: format!("{key} of guest {id} on {host}: {reason}"), lacks_space });
    }
    Next::End(remainders)
}

/// Continues the removal of a device, or ends with the reason why it stays. Only this function deletes a device.
fn retire(name: &str, host: &Host, kind: &Kind) -> Next {
    let keep = |reason: &str| {
        let text = format!("{kind} on {name}: {reason}");
        Next::End(vec![Remainder { text, lacks_space: false }])
    };
    if let Some(pool) = host.named_pools.get(kind) {
        return keep(&format!(
            "it belongs to blockd's pool {pool}; return it with blockctl drive set DRIVE --pool default"
        ));
    }
    match host.drive(kind) {
        None if host.device(kind).is_released => Next::Do(name.into(), Step::RemoveDevice(kind.clone())),
        None => keep(
            "its device is inactive, unreadable or unknown to this cluster, and may hold data; check it with blockd \
             inspect, and remove it by hand",
        ),
        Some(drive) if drive.has_orphans => {
            keep("it holds copies of unknown volumes; see blockctl drive list --orphans")
        }
        Some(drive) if !drive.is_draining => Next::Do(name.into(), Step::Drain(kind.clone())),
        Some(drive) if drive.has_replicas => Next::Wait(format!("drive {} on {name} is draining", drive.id)),
        Some(drive) if drive.is_empty => Next::Do(name.into(), Step::RemoveDevice(kind.clone())),
        Some(drive) => Next::Wait(format!("drive {} on {name} has not reported that it is empty", drive.id)),
    }
}

/// Returns whether the adoption's drives have replicas, or may have the data of a guest.
fn needs_devices(site: &Site) -> bool {
    if site.drives().any(|drive| drive.kind.is_some() && drive.has_replicas) {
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
            for kind in host.devices.keys().filter(|kind| choices.covers(host, kind)) {
                match retire(name, host, kind) {
                    Next::End(reasons) => kept.extend(reasons),
                    next => return next,
                }
            }
        }
    }
    match move_disk(site, choices) {
        Next::End(disks) => Next::End([disks, kept].concat()),
        next => next,
    }
}

fn remove_pools(site: &Site, choices: &Choices) -> Next {
    let mut remainders = Vec::new();
    let mut pools = Vec::new();
    for (name, host) in &site.hosts {
        for storage in host.groups.keys().filter(|storage| choices.uses(host, storage)) {
            pools.push((name, host, storage, Kind::Pooled(storage.clone())));
        }
    }
    // A pool whose conversion has begun comes first, so that only one is missing from the capacity.
    pools.sort_by_key(|(_, host, _, kind)| host.drive(kind).is_some_and(|drive| !drive.is_draining));
    for (name, host, storage, kind) in pools {
        let Some(pool) = host.pools.get(storage) else {
            return Next::Do(name.clone(), Step::WithdrawStorage(storage.clone()));
        };
        if let Some(disk) = pool.volumes.keys().next() {
            let text = format!("the pool of {storage} on {name}: it still holds {}", disk.name);
            remainders.push(Remainder { text, lacks_space: false });
            continue;
        }
        if !host.devices.contains_key(&kind) {
            return Next::Do(name.clone(), Step::RemovePool(storage.clone()));
        }
        let drive = host.drive(&kind);
        let reason = drive.filter(|drive| !drive.is_draining && drive.has_replicas).and_then(|drive| {
            let mut without = site.clone();
            without.copies = site.volumes.values().map(|volume| volume.copies).fold(site.copies, u64::max);
            for other in without.hosts.values_mut().flat_map(|host| &mut host.drives) {
                other.is_draining |= other.id == drive.id;
            }
            space::shortage(&without, site.stored(), drive.used)
        });
        if let Some(reason) = reason {
            let text = format!("the pool of {storage} on {name}: without its drive, {reason}");
            remainders.push(Remainder { text, lacks_space: true });
            continue;
        }
        match retire(name, host, &kind) {
            Next::End(reasons) => remainders.extend(reasons),
            next => return next,
        }
    }
    Next::End(remainders)
}
