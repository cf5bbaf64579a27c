//! Predicts a whole run, by applying each decision to a model of the cluster.

use super::decide::{CLAIM_ADVICE, Choices, Goal, Next, Remainder, Step, candidates, next};
use super::site::{Comparison, Disk, Drive, GIB, Host, Kind, MoveNote, Side, Site, Volume};
use super::space::{capacity, grown_capacity, least, snapshot_bytes};
use proto::text::format_size;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;

/// A predicted step.
#[derive(Clone, Debug, Serialize)]
pub struct PlannedStep {
    /// The node on which the step runs.
    pub node: String,
    /// A description for people.
    pub action: String,
    /// The data on blockd after the step, counted once. For a move, it includes the snapshot for the comparison.
    pub stored_bytes: u64,
    /// The data that blockd may hold after the step.
    pub usable_bytes: u64,
    /// The full sizes of a pool's disks and drive after the step, in percent of the pool in which that is highest.
    pub pool_commitment_percent: u64,
}

/// The prediction of a run. The run itself decides each step again.
#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// The number of copies of each disk on blockd.
    pub copies: u64,
    /// Whether the disks that move to blockd are compressed, and what that costs. Unset if there is no such choice.
    pub compression: Option<String>,
    /// The steps in order.
    pub steps: Vec<PlannedStep>,
    /// The disks and pools that stay, each with its reason.
    pub remaining: Vec<String>,
    /// The running guests that have a disk which Proxmox cannot move online.
    pub must_stop: BTreeSet<u32>,
    /// The downtime, the overcommitment and the redundancy once all disks have moved.
    pub risks: Vec<String>,
    /// Guests without a backup job, hosts that are left out, kept sources, and volumes that are no guest's disks.
    pub warnings: Vec<String>,
    /// A disk that would not fit even after the causes in `remaining` were removed.
    pub shortage: Option<String>,
    /// Changes of which each alone ends the shortage.
    pub remedies: Vec<String>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Copies of each disk: {}", self.copies)?;
        if let Some(compression) = &self.compression {
            writeln!(f, "Compression: {compression}.")?;
        }
        write!(f, "\nSTORED      USABLE      STEP")?;
        for step in &self.steps {
            let [stored, usable] = [step.stored_bytes, step.usable_bytes].map(format_size);
            write!(f, "\n{stored:<12}{usable:<12}{}: {}", step.node, step.action)?;
        }
        for (title, lines) in [
            ("These remain", &self.remaining),
            ("Costs and risks", &self.risks),
            ("Warnings", &self.warnings),
        ] {
            if !lines.is_empty() {
                write!(f, "\n\n{title}:\n  {}", lines.join("\n  "))?;
            }
        }
        Ok(())
    }
}

pub fn predict(site: &Site, choices: &Choices) -> Plan {
    let mut end = site.clone();
    let (steps, remainders) = rehearse(&mut end, choices);
    let (later, shortage) = rehearse_rest(&mut end, choices);
    let must_stop = must_stop(site, choices);
    let mut risks = Vec::new();
    if !must_stop.is_empty() {
        let ids = Vec::from_iter(must_stop.iter().map(u32::to_string)).join(", ");
        risks.push(format!("these guests must stop before all their disks can move: {ids}"));
    }
    if candidates(site, choices).iter().any(|it| it.disk.name.starts_with("base-")) {
        risks.push("linked clones become full clones, and can need more space than this plan shows".into());
    }
    let commitment = steps.iter().chain(&later).map(|step| step.pool_commitment_percent).max().unwrap_or(0);
    if commitment > 100 {
        risks.push(format!(
            "a pool will have promised up to {commitment} % of its space; if it fills up, its guests stop and its \
             drive can fail"
        ));
    }
    match choices.goal {
        Goal::Adopt if shortage.is_none() && !end.volumes.is_empty() => {
            risks.extend([overcommitment(&end), redundancy(&end)]);
        }
        Goal::Adopt => {}
        Goal::RemovePools => risks.push("no disk can move back to a pool that has been removed".into()),
        Goal::Back => {
            risks.push("each moved disk will be on one host only, without its rewind history".into());
            risks.push("blockd will no longer encrypt the moved disks or back them up".into());
        }
    }
    Plan {
        copies: site.copies,
        compression: None,
        steps,
        remaining: remainders.into_iter().map(|remainder| remainder.text).collect(),
        must_stop,
        risks,
        warnings: warnings(site, choices),
        remedies: if shortage.is_some() { remedies(site, choices) } else { Vec::new() },
        shortage,
    }
}

fn must_stop(site: &Site, choices: &Choices) -> BTreeSet<u32> {
    candidates(site, choices).iter().filter(|it| it.guest.must_stop_for(it.key)).map(|it| it.id).collect()
}

/// Rehearses the run after the administrator has removed the obstacles. Returns its steps, and a disk that does not fit.
fn rehearse_rest(site: &mut Site, choices: &Choices) -> (Vec<PlannedStep>, Option<String>) {
    if choices.goal == Goal::RemovePools {
        return (Vec::new(), None);
    }
    let stopped = must_stop(site, choices);
    site.volumes.values_mut().for_each(|volume| volume.has_snapshots = false);
    for host in site.hosts.values_mut() {
        for (id, guest) in &mut host.guests {
            guest.is_running &= !stopped.contains(id);
            guest.is_locked = false;
            guest.obstacle = None;
            guest.mentions.clear();
        }
        for pool in host.pools.values_mut() {
            pool.volumes.retain(|disk, _| !disk.name.starts_with("snap_"));
            pool.volumes.values_mut().for_each(|volume| volume.has_snapshots = false);
        }
    }
    let (steps, remainders) = rehearse(site, choices);
    (steps, remainders.into_iter().find(|remainder| remainder.lacks_space).map(|remainder| remainder.text))
}

fn overcommitment(site: &Site) -> String {
    let sizes: u64 = site.volumes.values().map(|volume| volume.size).sum();
    let space = site.usable_with(site.full_percent, |_, host| host.capacity());
    let verdict = if sizes > space {
        "be overcommitted, so writes stop if the guests fill it"
    } else {
        "not be overcommitted"
    };
    let percent = sizes.saturating_mul(100) / space.max(1);
    let [sizes, space] = [sizes, space].map(format_size);
    format!("blockd will {verdict}: disks of {sizes} on {space} of space ({percent} %)")
}

fn redundancy(site: &Site) -> String {
    if site.copies == 1 {
        return "with one copy, the loss of any host destroys a part of every disk".into();
    }
    let is_needed = |lost: &&str| {
        let rest =
            site.usable_with(site.full_percent, |name, host| if name == *lost { 0 } else { host.capacity() });
        rest <= site.stored()
    };
    let needed = Vec::from_iter(site.hosts.keys().map(String::as_str).filter(is_needed));
    if needed.is_empty() {
        return "the copies of any one lost host could be rebuilt on the others".into();
    }
    format!(
        "the copies of these hosts could not be rebuilt until the lost host is replaced: {}",
        needed.join(", ")
    )
}

fn warnings(site: &Site, choices: &Choices) -> Vec<String> {
    let mut warnings =
        Vec::from_iter(site.fault.iter().map(|fault| format!("the run will wait, because {fault}")));
    for (name, host) in &site.hosts {
        for (id, guest) in &host.guests {
            for (key, disk) in guest.disks.iter().filter(|(key, disk)| site.is_kept(name, key, disk)) {
                warnings.push(format!(
                    "{key} of guest {id} ({disk}) is the outdated source of a move; remove it to free its space"
                ));
            }
        }
        for disk in host.pools.values().flat_map(|pool| pool.volumes.keys()) {
            let is_chosen = matches!(&disk.side, Side::Local(storage) if choices.uses(host, storage));
            let is_disk = host.guests.values().flat_map(|guest| guest.disks.values()).any(|it| it == disk);
            if is_chosen && !is_disk && !disk.name.starts_with("snap_") {
                let reason = if disk.is_claim() { CLAIM_ADVICE } else { "it is not a guest's disk" };
                warnings.push(format!("{disk} on {name} stays: {reason}"));
            }
        }
    }
    warnings
}

/// Rehearses changes that the administrator could make, and describes those with which all disks fit.
fn remedies(site: &Site, choices: &Choices) -> Vec<String> {
    let fits = |mut site: Site, choices: &Choices| {
        rehearse(&mut site, choices);
        rehearse_rest(&mut site, choices).1.is_none()
    };
    let headroom_for = |site: &Site| {
        [10_u8, 1]
            .into_iter()
            .find(|it| fits(site.clone(), &Choices { headroom: Some(*it), ..choices.clone() }))
    };
    let mut found = Vec::from_iter(headroom_for(site).map(|percent| format!("use --headroom {percent}")));
    if choices.keeps_source && fits(site.clone(), &Choices { keeps_source: false, ..choices.clone() }) {
        found.push("omit --keep-source".into());
    }
    if choices.goal == Goal::Back {
        return found;
    }
    let fits_with_drives = |size: u64| {
        let mut site = site.clone();
        for host in site.hosts.values_mut() {
            host.drives.push(Drive { capacity: capacity(size), ..Drive::default() });
        }
        let stored = site.stored();
        spread(&mut site, stored);
        fits(site, choices)
    };
    let volumes = candidates(site, choices).into_iter().filter_map(|it| site.volume(it.host, it.disk));
    let ample =
        (2 * (site.stored() + volumes.map(|volume| volume.data).sum::<u64>())).max(GIB).next_power_of_two();
    if fits_with_drives(ample) {
        let size = least(ample, (ample / 128).max(GIB), fits_with_drives);
        found.push(format!("add a drive of {} to each host", format_size(size)));
    }
    if site.copies > 2 {
        let fewer = Site { copies: site.copies - 1, ..site.clone() };
        let advice = format!("accept fewer copies with pvesm set STORAGE --blockd-copies {}", fewer.copies);
        if fits(fewer.clone(), choices) {
            found.push(advice);
        } else if let Some(percent) = headroom_for(&fewer) {
            found.push(format!("{advice} and use --headroom {percent}"));
        }
    }
    found
}

fn pool_commitment_percent(host: &Host) -> Option<u64> {
    let percents = host.pooled().filter_map(|(kind, pool)| {
        let promised = pool.sizes() + pool.overhead.gross(host.devices.get(&kind)?.size);
        promised.saturating_mul(100).checked_div(pool.size)
    });
    percents.max()
}

/// Runs the model to its end. It assumes that faults heal, that drains finish, and that a running move starts again.
pub fn rehearse(site: &mut Site, choices: &Choices) -> (Vec<PlannedStep>, Vec<Remainder>) {
    site.fault = None;
    site.hosts.values_mut().for_each(|host| host.is_busy = false);
    if site.drives().any(|drive| drive.is_draining) {
        spread(site, site.stored());
    }
    let mut steps = Vec::new();
    loop {
        match next(site, choices) {
            Next::Do(node, step) => {
                let snapshot = match &step {
                    Step::Move { guest, key, disk, to: Side::Blockd }
                        if site.hosts[&node].guests[guest].writes_to(key) =>
                    {
                        site.volume(&node, disk).map_or(0, |volume| snapshot_bytes(volume.data))
                    }
                    _ => 0,
                };
                apply(site, &node, &step);
                steps.push(PlannedStep {
                    node,
                    action: step.to_string(),
                    stored_bytes: site.stored() + snapshot,
                    usable_bytes: site.usable(),
                    pool_commitment_percent: site
                        .hosts
                        .values()
                        .filter_map(pool_commitment_percent)
                        .max()
                        .unwrap_or(0),
                });
            }
            Next::Wait(text) | Next::Halt(text) | Next::Mismatch(text) => {
                return (steps, vec![Remainder { text, lacks_space: false }]);
            }
            Next::End(remainders) => return (steps, remainders),
        }
    }
}

fn host_mut<'a>(site: &'a mut Site, name: &str) -> &'a mut Host {
    site.hosts.get_mut(name).expect("steps name existing hosts")
}

pub fn apply(site: &mut Site, name: &str, step: &Step) {
    let stored = site.stored();
    let host = host_mut(site, name);
    match step {
        Step::Provide { kind, size } => {
            let grown = grown_capacity(host, kind, *size);
            extend(host, kind, *size);
            if host.drive(kind).is_none() {
                let id = format!("{name}/{kind:?}");
                host.drives.push(Drive { id, kind: Some(kind.clone()), ..Drive::default() });
            }
            for drive in host.drives.iter_mut().filter(|drive| drive.kind.as_ref() == Some(kind)) {
                drive.capacity = grown;
                drive.can_grow = false;
            }
            spread(site, stored);
        }
        Step::Move { guest, key, disk, to } => {
            let target = copy(site, name, *guest, key, disk, to);
            let host = host_mut(site, name);
            let note = host.note.as_mut().expect("a copy leaves a note");
            note.is_complete = true;
            note.comparison = Comparison::Equal;
            let disks = &mut host.guests.entry(*guest).or_default().disks;
            disks.insert(key.clone(), target);
            disks.insert(format!("unused {disk}"), disk.clone());
        }
        Step::FinishComparison => {
            let note = host.note.as_mut().expect("a comparison has a note");
            note.has_snapshot = false;
            note.comparison = Comparison::Equal;
        }
        Step::DeleteSource { guest, key, disk } => {
            host.guests.entry(*guest).or_default().disks.remove(key);
            delete(site, name, disk);
        }
        Step::DeletePartialCopy { disk, .. } => delete(site, name, disk),
        Step::KeepSource { .. } | Step::ForgetMove => {
            let note = host.note.take().filter(MoveNote::may_have_switched);
            host.kept.extend(note.iter().map(|note| note.source_id.clone()));
            if let Step::KeepSource { disk, .. } = step
                && let Some(Disk { side: Side::Blockd, name }) = note.and_then(|note| note.target)
                && let Some(copy) = site.volumes.get_mut(&name)
            {
                copy.kept_source = Some(disk.name.clone());
            }
        }
        Step::CancelMove => host.is_busy = false,
        Step::Drain(kind) => {
            host.drives.iter_mut().for_each(|drive| drive.is_draining |= drive.kind.as_ref() == Some(kind));
            spread(site, stored);
        }
        Step::RemoveDevice(kind) => {
            host.drives.retain(|drive| drive.kind.as_ref() != Some(kind));
            let device = host.devices.remove(kind).unwrap_or_default();
            match kind {
                Kind::Plain(group) => *host.spare.entry(group.clone()).or_default() += device.size,
                Kind::Pooled(storage) => {
                    if let Some(pool) = host.pools.get_mut(storage) {
                        pool.used = pool.used.saturating_sub(device.allocated);
                    }
                }
            }
        }
        Step::RemovePool(storage) => {
            let size = host.pools.remove(storage).map_or(0, |pool| pool.size);
            *host.spare.entry(host.groups[storage].clone()).or_default() += size;
        }
        Step::WithdrawStorage(storage) => {
            host.offered.remove(storage);
        }
    }
}

/// Applies the first half of [`Step::Provide`].
pub fn extend(host: &mut Host, kind: &Kind, size: u64) {
    let device = host.devices.entry(kind.clone()).or_default();
    if let Kind::Plain(group) = kind {
        *host.spare.entry(group.clone()).or_default() -= size - device.size;
    }
    device.size = size;
    host.drives.iter_mut().for_each(|drive| drive.can_grow |= drive.kind.as_ref() == Some(kind));
}

/// Applies the first half of [`Step::Move`], and returns the copy.
pub fn copy(site: &mut Site, name: &str, guest: u32, key: &str, source: &Disk, to: &Side) -> Disk {
    let Volume { id, size, data, .. } =
        site.volume(name, source).expect("only existing volumes move").clone();
    let mut names =
        (0..u32::MAX).map(|number| Disk { side: to.clone(), name: format!("vm-{guest}-disk-{number}") });
    let target = names.find(|disk| site.volume(name, disk).is_none()).expect("a name is free");
    let new = Volume { id: id.clone(), size, used: data, data, ..Volume::default() };
    if let Side::Local(storage) = to {
        let mut pools = host_mut(site, name).pools.values_mut();
        let pool =
            pools.find(|pool| pool.storages.contains_key(storage)).expect("disks move to existing pools");
        let allocation = pool.storages[storage];
        let used = allocation.overhead.gross(if allocation.is_thick { size } else { data });
        pool.used += used;
        pool.volumes.insert(target.clone(), Volume { used, overhead: allocation.overhead, ..new });
    } else {
        let new = Volume { origin: Some(source.side.to_string()), copies: site.copies, ..new };
        site.volumes.insert(target.name.clone(), new);
        spread(site, site.stored() + data);
    }
    host_mut(site, name).note = Some(MoveNote {
        guest,
        key: key.into(),
        source: source.clone(),
        source_id: id.clone(),
        target: Some(target.clone()),
        target_id: Some(id),
        is_switching: false,
        is_complete: false,
        has_snapshot: false,
        comparison: Comparison::Missing,
        keeps_source: false,
    });
    target
}

fn delete(site: &mut Site, name: &str, disk: &Disk) {
    host_mut(site, name).note = None;
    if disk.side == Side::Blockd {
        let freed = site.volumes.remove(&disk.name).map_or(0, |volume| volume.used);
        spread(site, site.stored().saturating_sub(freed));
        return;
    }
    for pool in host_mut(site, name).pools.values_mut() {
        let freed = pool.volumes.remove(disk).map_or(0, |volume| volume.used);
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
            if let Some(kind @ Kind::Pooled(storage)) = &drive.kind
                && let (Some(pool), Some(device)) = (host.pools.get_mut(storage), host.devices.get_mut(kind))
            {
                let allocated = pool.overhead.gross(drive.used);
                pool.used = pool.used.saturating_sub(device.allocated) + allocated;
                device.allocated = allocated;
            }
        }
    }
}
