//! Predicts a whole run, by applying each decision to a model of the cluster.

use super::decide::{Choices, Goal, Next, Remainder, Step, next};
use super::site::{Disk, Drive, GIB, Host, Kind, MIB, MoveNote, Side, Site, Volume};
use proto::text::format_size;
use serde::Serialize;
use std::fmt;

/// A predicted step.
#[derive(Clone, Debug, Serialize)]
pub struct PlannedStep {
    /// The node on which the step runs.
    pub node: String,
    /// A description for people.
    pub action: String,
    /// The data on blockd after the step, counted once.
    pub stored_bytes: u64,
    /// The data that blockd may hold after the step.
    pub usable_bytes: u64,
}

/// The prediction of a run. The run itself decides each step again.
#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// The number of copies of each disk on blockd.
    pub copies: u64,
    /// The steps in order.
    pub steps: Vec<PlannedStep>,
    /// The disks and pools that stay, each with its reason.
    pub remaining: Vec<String>,
    /// Guests without a backup job, and volumes that are no guest's disks.
    pub warnings: Vec<String>,
    /// A disk that would not fit even after all guests were stopped and their snapshots deleted.
    pub shortage: Option<String>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Copies of each disk: {}\n\nSTORED      USABLE      STEP", self.copies)?;
        for step in &self.steps {
            let [stored, usable] = [step.stored_bytes, step.usable_bytes].map(format_size);
            write!(f, "\n{stored:<12}{usable:<12}{}: {}", step.node, step.action)?;
        }
        for (title, lines) in [("These remain", &self.remaining), ("Warnings", &self.warnings)] {
            if !lines.is_empty() {
                write!(f, "\n\n{title}:\n  {}", lines.join("\n  "))?;
            }
        }
        Ok(())
    }
}

pub fn predict(site: &Site, choices: &Choices) -> Plan {
    let (steps, remainders) = rehearse(&mut site.clone(), choices);
    let mut cleared = site.clone();
    cleared.volumes.values_mut().for_each(|volume| volume.has_snapshots = false);
    for host in cleared.hosts.values_mut() {
        for guest in host.guests.values_mut() {
            guest.is_running = false;
            guest.is_locked = false;
            guest.obstacle = None;
            guest.mentions.clear();
        }
        if let Some(pool) = &mut host.pool {
            pool.volumes.retain(|name, _| !name.starts_with("snap_"));
            pool.volumes.values_mut().for_each(|volume| volume.has_snapshots = false);
        }
    }
    let shortage = rehearse(&mut cleared, choices).1.into_iter().find(|remainder| remainder.lacks_space);
    let mut warnings = Vec::new();
    for (name, host) in &site.hosts {
        for volume in host.pool.iter().flat_map(|pool| pool.volumes.keys()) {
            let disk = Disk { side: Side::Local, name: volume.clone() };
            let is_disk = host.guests.values().flat_map(|guest| guest.disks.values()).any(|it| *it == disk);
            if !is_disk && !volume.starts_with("snap_") {
                warnings.push(format!("{volume} on {name} is not a guest's disk, and stays in the pool"));
            }
        }
    }
    Plan {
        copies: site.copies,
        steps,
        remaining: remainders.into_iter().map(|remainder| remainder.text).collect(),
        warnings,
        shortage: shortage.filter(|_| choices.goal != Goal::RemovePools).map(|remainder| remainder.text),
    }
}

/// Runs the model to its end. It assumes that faults heal, that drains finish, and that a running move starts again.
pub fn rehearse(site: &mut Site, choices: &Choices) -> (Vec<PlannedStep>, Vec<Remainder>) {
    site.fault = None;
    site.hosts.values_mut().for_each(|host| host.is_busy = false);
    if site.hosts.values().flat_map(|host| &host.drives).any(|drive| drive.is_draining) {
        spread(site, site.stored());
    }
    let mut steps = Vec::new();
    loop {
        match next(site, choices) {
            Next::Do(node, step) => {
                apply(site, &node, &step);
                let action = step.to_string();
                steps.push(PlannedStep {
                    node,
                    action,
                    stored_bytes: site.stored(),
                    usable_bytes: site.usable(),
                });
            }
            Next::Wait(text) | Next::Halt(text) => {
                return (steps, vec![Remainder { text, lacks_space: false }]);
            }
            Next::End(remainders) => return (steps, remainders),
        }
    }
}

/// Estimates the capacity of a drive, erring on the low side (`docs/guides/hardware.md`).
fn capacity(size: u64) -> u64 {
    (size / 100 * if size < 128 * GIB { 94 } else { 98 }).saturating_sub(64 * MIB)
}

fn host_mut<'a>(site: &'a mut Site, name: &str) -> &'a mut Host {
    site.hosts.get_mut(name).expect("steps name existing hosts")
}

pub fn apply(site: &mut Site, name: &str, step: &Step) {
    let stored = site.stored();
    let host = host_mut(site, name);
    match step {
        Step::Provide { kind, size } => {
            extend(host, *kind, *size);
            if host.drive(*kind).is_none() {
                host.drives.push(Drive {
                    id: format!("{name}/{kind:?}"),
                    kind: Some(*kind),
                    ..Drive::default()
                });
            }
            for drive in host.drives.iter_mut().filter(|drive| drive.kind == Some(*kind)) {
                drive.capacity = drive.capacity.max(capacity(*size));
                drive.can_grow = false;
            }
            spread(site, stored);
        }
        Step::Move { guest, key, disk } => {
            let target = copy(site, name, *guest, key, disk);
            let host = host_mut(site, name);
            host.note.as_mut().expect("a copy leaves a note").is_complete = true;
            let disks = &mut host.guests.entry(*guest).or_default().disks;
            disks.insert(key.clone(), target);
            disks.insert(format!("unused-{}", disk.name), disk.clone());
        }
        Step::DeleteSource { guest, key, disk } => {
            host.guests.entry(*guest).or_default().disks.remove(key);
            delete(site, name, disk);
        }
        Step::DeletePartialCopy { disk, .. } => delete(site, name, disk),
        Step::ForgetMove => host.note = None,
        Step::CancelMove => host.is_busy = false,
        Step::Drain(kind) => {
            host.drives.iter_mut().for_each(|drive| drive.is_draining |= drive.kind == Some(*kind));
            spread(site, stored);
        }
        Step::RemoveDevice(kind) => {
            host.drives.retain(|drive| drive.kind != Some(*kind));
            let device = host.devices.remove(kind).unwrap_or_default();
            match (kind, &mut host.pool) {
                (Kind::Pooled, Some(pool)) => pool.used = pool.used.saturating_sub(device.allocated),
                _ => host.spare += device.size,
            }
        }
        Step::RemovePool => host.spare += host.pool.take().map_or(0, |pool| pool.size),
        Step::WithdrawStorage => host.has_storage = false,
    }
}

/// Applies the first half of [`Step::Provide`].
pub fn extend(host: &mut Host, kind: Kind, size: u64) {
    let device = host.devices.entry(kind).or_default();
    if kind == Kind::Plain {
        host.spare -= size - device.size;
    }
    device.size = size;
    host.drives.iter_mut().for_each(|drive| drive.can_grow |= drive.kind == Some(kind));
}

/// Applies the first half of [`Step::Move`], and returns the copy.
pub fn copy(site: &mut Site, name: &str, guest: u32, key: &str, source: &Disk) -> Disk {
    let old = site.volume(name, source).expect("only existing volumes move").clone();
    let side = if source.side == Side::Local { Side::Blockd } else { Side::Local };
    let mut names = (0..u32::MAX).map(|number| Disk { side, name: format!("vm-{guest}-disk-{number}") });
    let target = names.find(|disk| site.volume(name, disk).is_none()).expect("a name is free");
    let new = Volume { used: old.data, copies: site.copies, ..old.clone() };
    if side == Side::Blockd {
        site.volumes.insert(target.name.clone(), new);
        spread(site, site.stored() + old.data);
    } else if let Some(pool) = &mut host_mut(site, name).pool {
        pool.used += new.used;
        pool.volumes.insert(target.name.clone(), new);
    }
    host_mut(site, name).note = Some(MoveNote {
        guest,
        key: key.into(),
        source: source.clone(),
        source_id: old.id.clone(),
        target: Some(target.clone()),
        target_id: Some(old.id),
        is_switching: false,
        is_complete: false,
    });
    target
}

fn delete(site: &mut Site, name: &str, disk: &Disk) {
    host_mut(site, name).note = None;
    if disk.side == Side::Blockd {
        let freed = site.volumes.remove(&disk.name).map_or(0, |volume| volume.used);
        spread(site, site.stored().saturating_sub(freed));
    } else if let Some(pool) = &mut host_mut(site, name).pool {
        let freed = pool.volumes.remove(&disk.name).map_or(0, |volume| volume.used);
        pool.used = pool.used.saturating_sub(freed);
    }
}

/// Distributes the copies of `data` bytes as a balanced cluster does: by capacity, and at most one per host.
fn spread(site: &mut Site, data: u64) {
    let part = |whole: u64, share: u64, total: u64| {
        u64::try_from(u128::from(whole) * u128::from(share) / u128::from(total.max(1))).unwrap_or(whole)
    };
    let mut raw = data * site.copies;
    let mut total: u64 = site.hosts.values().map(Host::capacity).sum();
    let mut hosts = Vec::from_iter(site.hosts.values_mut());
    hosts.sort_by_key(|host| std::cmp::Reverse(host.capacity()));
    for host in hosts {
        let capacity = host.capacity();
        let share = part(raw, capacity, total).min(data);
        raw -= share;
        total -= capacity;
        for drive in &mut host.drives {
            drive.used = if drive.is_draining { 0 } else { part(share, drive.capacity, capacity) };
            drive.is_empty = drive.used == 0;
            drive.has_replicas = !drive.is_draining && (data > 0 || !site.volumes.is_empty());
        }
        let used = host.drive(Kind::Pooled).map_or(0, |drive| drive.used);
        if let (Some(pool), Some(device)) = (&mut host.pool, host.devices.get_mut(&Kind::Pooled)) {
            pool.used = pool.used.saturating_sub(device.allocated) + used;
            device.allocated = used;
        }
    }
}
