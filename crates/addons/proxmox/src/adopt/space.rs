//! Decides how large the drives become, and whether a step fits into every pool and drive that it writes to.

use super::decide::{Candidate, Choices, Goal, Step};
use super::site::{GIB, Host, Kind, MIB, MoveNote, Pool, Side, Site};
use proto::limits::DRIVE_MIN;
use proto::text::format_size;
use std::cmp::Reverse;

/// The sizes of devices are multiples of this, and so of the usual sizes of LVM's extents and of ZFS's blocks.
const GRAIN: u64 = 32 * MIB;
/// A large device grows by at least this fraction of its pool, because a drive can grow only 63 times.
const GROWTHS: u64 = 40;
/// A smaller drive gets a smaller journal, which does not grow with it.
const FULL_JOURNAL_SIZE: u64 = 8 * GIB;
/// A low estimate of the part of a small device that becomes capacity.
const YIELD_PERCENT: u64 = 94;
/// The further space that the estimate sets aside on each device.
const FIXED_COST: u64 = 64 * MIB;

/// Estimates the capacity of a drive, erring on the low side (`docs/guides/hardware.md`).
pub fn capacity(size: u64) -> u64 {
    (size / 100 * if size < 128 * GIB { YIELD_PERCENT } else { 98 }).saturating_sub(FIXED_COST)
}

/// Estimates the capacity of a device's drive after the device has grown to `size`.
pub fn grown_capacity(host: &Host, kind: &Kind, size: u64) -> u64 {
    let added = (size - host.device(kind).size) / 100 * YIELD_PERCENT;
    host.drive(kind).map_or(0, |drive| drive.capacity + added).max(capacity(size))
}

/// Returns the space for the data that a guest overwrites while the snapshot of its copy is compared. If it overwrites
/// more and space runs short, [`must_cancel`] ends the comparison, and the source stays.
pub fn snapshot_bytes(data: u64) -> u64 {
    data / 10
}

/// Returns the smallest multiple of `unit` that `is_enough`, or else `most` rounded up to one.
pub fn least(most: u64, unit: u64, is_enough: impl Fn(u64) -> bool) -> u64 {
    let mut range = 0..most.div_ceil(unit);
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        if is_enough(middle * unit) {
            range.end = middle;
        } else {
            range.start = middle + 1;
        }
    }
    range.start * unit
}

/// The amounts by which a device, which need not exist yet, may grow. It cannot grow if `most` is 0.
struct Offer {
    kind: Kind,
    least: u64,
    most: u64,
}

fn offers(host: &Host, choices: &Choices) -> Vec<Offer> {
    let mut offers = Vec::new();
    let mut add = |kind: Kind, room: u64, total: u64, usual_step: u64| {
        let is_draining = host.drive(&kind).is_some_and(|drive| drive.is_draining);
        if is_draining || host.named_pools.contains_key(&kind) || !choices.covers(host, &kind) {
            return;
        }
        let old = host.device(&kind).size;
        // Growing by half keeps the number of growths low when one guest follows another.
        let small_step = (total / GROWTHS).min(if old == 0 { FULL_JOURNAL_SIZE } else { old / 2 });
        let step = if choices.guests.is_empty() { usual_step } else { small_step };
        let least = step.max(DRIVE_MIN.saturating_sub(old));
        offers.push(Offer { kind, least, most: if room < least { 0 } else { room / GRAIN * GRAIN } });
    };
    for (group, spare) in &host.spare {
        let kind = Kind::Plain(group.clone());
        let total = *spare + host.device(&kind).size;
        add(kind, *spare, total, 0);
    }
    if choices.goal == Goal::Adopt {
        for (kind, pool) in host.pooled() {
            let room = pool.overhead.net(pool.unpromised(host.device(&kind), choices.headroom));
            add(kind, room, pool.size, pool.size / if pool.volumes.is_empty() { 200 } else { GROWTHS });
        }
    }
    offers.sort_by_key(|offer| (!host.devices.contains_key(&offer.kind), Reverse(offer.most)));
    offers
}

/// Returns the capacity to which the hosts must be raised, as far as each can be, for `wanted` bytes to be usable.
fn level(site: &Site, choices: &Choices, wanted: u64) -> u64 {
    let limit = |host: &Host| {
        let gain = |offer: Offer| {
            let grown = grown_capacity(host, &offer.kind, host.device(&offer.kind).size + offer.most);
            grown - host.drive(&offer.kind).map_or(0, |drive| drive.capacity)
        };
        host.capacity()
            + offers(host, choices).into_iter().filter(|offer| offer.most > 0).map(gain).sum::<u64>()
    };
    let percent = site.fill_percent();
    // No host holds more than one copy.
    let most = wanted.div_ceil(percent.max(1)) * 100;
    least(most, MIB, |level| {
        site.usable_with(percent, |_, host| level.clamp(host.capacity(), limit(host))) >= wanted
    })
}

/// Returns the next step that gives space to a drive, and its host. With `wanted`, the drives stop at that usable space.
pub fn provide(site: &Site, choices: &Choices, wanted: Option<u64>) -> Option<(String, Step)> {
    if choices.goal == Goal::Back {
        return None;
    }
    let level = wanted.map_or(u64::MAX, |wanted| level(site, choices, wanted));
    for (name, host) in &site.hosts {
        for Offer { kind, least, most } in offers(host, choices) {
            let old = host.device(&kind).size;
            // A device is not extended further until its drive uses all of it.
            if old >= DRIVE_MIN && host.drive(&kind).is_none_or(|drive| drive.can_grow) {
                return Some((name.clone(), Step::Provide { kind, size: old }));
            }
            let lacking = level.saturating_sub(host.capacity()).min(most);
            if lacking > 0 {
                let needed = (lacking + FIXED_COST) / YIELD_PERCENT * 100;
                let size = old + needed.max(least).next_multiple_of(GRAIN).min(most);
                return Some((name.clone(), Step::Provide { kind, size }));
            }
        }
    }
    None
}

fn drive_exceeds(site: &Site, below_full: u64) -> bool {
    let percent = site.full_percent.saturating_sub(below_full);
    site.drives().any(|drive| drive.used * 100 > drive.capacity * percent)
}

/// Returns whether the running move or comparison on `mover` is about to fill a pool or a drive.
pub fn must_cancel(site: &Site, mover: &Host, note: &MoveNote) -> bool {
    let is_tight = |pool: &Pool| pool.used > pool.size / 100 * 99 || pool.metadata_percent >= 90;
    let has_tight_drive =
        |host: &Host| host.pooled().any(|(kind, pool)| host.drive(&kind).is_some() && is_tight(pool));
    let is_endangered = match note.target.as_ref().map(|target| &target.side) {
        Some(Side::Blockd) => drive_exceeds(site, 3) || site.hosts.values().any(has_tight_drive),
        Some(Side::Local(storage)) => mover.pool_of(storage).is_some_and(|(_, pool)| is_tight(pool)),
        None => false,
    };
    is_endangered && !note.is_switching
}

/// Returns why blockd cannot hold `total` bytes, after at most `written` more have gone to each host.
pub fn shortage(site: &Site, total: u64, written: u64) -> Option<String> {
    let usable = site.usable();
    if total > usable || usable == 0 {
        let [total, usable] = [total, usable].map(format_size);
        return Some(format!("blockd would hold {total}, but has {usable} with {} copies", site.copies));
    }
    // Guests may have grown into the space that a drive was promised.
    for (name, host) in &site.hosts {
        let staying: u64 =
            host.drives.iter().filter(|drive| !drive.is_draining).map(|drive| drive.used).sum();
        let share = written.min(total.saturating_sub(staying));
        for (kind, pool) in host.pooled() {
            let growth = pool.overhead.gross(share).min(pool.owed_to(host.device(&kind)));
            let is_full = pool.used + growth > pool.size / 100 * 99 || pool.metadata_percent >= 80;
            if is_full && host.drive(&kind).is_some_and(|drive| !drive.is_draining) {
                return Some(format!(
                    "the pool on {name} has too little space for data or metadata of {kind}"
                ));
            }
        }
    }
    None
}

/// Returns why a disk and the snapshot for its comparison do not fit into the storage `to`.
pub fn shortage_for(site: &Site, choices: &Choices, candidate: Candidate, to: &Side) -> Option<String> {
    let volume = site.volume(candidate.host, candidate.disk).expect("a missing volume has no destination");
    let is_online = candidate.guest.writes_to(candidate.key);
    let snapshot = if is_online { snapshot_bytes(volume.data) } else { 0 };
    let Side::Local(storage) = to else {
        let written = volume.data + snapshot;
        let uneven = || drive_exceeds(site, 5).then(|| "a drive is nearly full".to_owned());
        return shortage(site, site.stored() + written, written).or_else(uneven);
    };
    let host = &site.hosts[candidate.host];
    let (kind, pool) = host.pool_of(storage).expect("a destination has a pool");
    let allocation = pool.storages[storage];
    // ZFS snapshots a volume with a reservation only if all its data could be overwritten.
    let snapshot = if is_online && allocation.is_thick { volume.data } else { snapshot };
    let copy = if allocation.is_thick || choices.headroom.is_none() { volume.size } else { volume.data };
    let room = match choices.headroom {
        None => pool.unpromised(host.device(&kind), None),
        // The drive cannot shrink, but it returns the space of each deleted volume to the pool.
        Some(percent) => pool.free().saturating_sub(pool.size / 100 * u64::from(percent)),
    };
    let is_full = allocation.overhead.gross(copy + snapshot) > room || pool.metadata_percent >= 80;
    is_full.then(|| format!("{storage} has too little space for data or metadata"))
}
