//! The guests with known contents, and the record of what each of their points must hold.
//!
//! Version 0 of a disk fills it with one byte. Each later version overwrites a shorter range at its start with another
//! byte. A disk therefore shows all its versions, and a restore that misses one layer has other contents.

use super::{ctl, now_ms};
use crate::uri;
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run, eventually};
use hosts::Host;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::thread;

const DISK_BYTES: usize = 4 << 20;
const VERSIONS_MAX: usize = 16;
/// Each version is this much shorter than the one before.
const STEP_BYTES: usize = 8 << 10;
const MINUTE_MS: u64 = 60_000;

pub struct KnownGuest {
    pub name: &'static str,
    /// The disks by name, each with the byte of its version 0.
    pub disks: &'static [(&'static str, u8)],
}

pub const SHOP: KnownGuest =
    KnownGuest { name: "shop", disks: &[("shop-disk-0", 0x10), ("shop-disk-1", 0x20)] };
pub const DATABASE: KnownGuest =
    KnownGuest { name: "lab/db", disks: &[("lab/data", 0x30), ("lab/wal", 0x40)] };
/// Only these guests get later versions.
pub const CHANGING: [&KnownGuest; 2] = [&SHOP, &DATABASE];
const CONSTANT: [&KnownGuest; 3] = [
    &KnownGuest { name: "lab/template", disks: &[("lab/template", 0x30)] },
    &KnownGuest { name: "vm-100", disks: &[("vm-100-disk-0", 0x50), ("vm-100-disk-1", 0x60)] },
    &KnownGuest { name: "vault", disks: &[("vault", 0x20)] },
];

struct Point {
    guest: &'static KnownGuest,
    id: String,
    kind: String,
    taken_ms: u64,
    /// It has more than one version only if a schedule took the point during a write.
    versions: RangeInclusive<usize>,
}

pub struct History {
    /// For each version after the first, the time at which all disks had it, in Unix milliseconds.
    written_ms: Vec<u64>,
    /// By guest and ID.
    points: BTreeMap<(&'static str, String), Point>,
}

impl History {
    /// Creates the guests at version 0.
    pub fn create(host: &Host) -> Result<History> {
        ctl(host, "project create lab quota=256MiB")?;
        let proxmox = "--label pve.owner=office --label pve.guest=100";
        for (volume, byte, options) in [
            ("shop-disk-0", 0x10, ""),
            ("shop-disk-1", 0x20, "--encrypt"),
            ("lab/template", 0x30, ""),
            ("lab/wal", 0x40, "--label guest=db"),
            ("vm-100-disk-0", 0x50, proxmox),
            ("vm-100-disk-1", 0x60, proxmox),
        ] {
            ctl(host, &format!("volume create {volume} --size {DISK_BYTES} {options}"))?;
            write(host, volume, byte, DISK_BYTES)?;
        }
        for command in [
            "snapshot create lab/template@base",
            "volume clone lab/template@base lab/data --label guest=db",
            "volume clone shop-disk-1 vault",
            "volume set shop-disk-0 compression=on",
        ] {
            ctl(host, command)?;
        }
        Ok(History { written_ms: Vec::new(), points: BTreeMap::new() })
    }

    /// Returns the present version of the changing guests.
    fn version(&self) -> usize {
        self.written_ms.len()
    }

    /// Returns the range that has only the present version.
    pub fn present(&self) -> RangeInclusive<usize> {
        self.version()..=self.version()
    }

    /// Gives two versions a point of every kind each, and waits until the drives have compressed some data.
    pub fn make_every_kind_of_point(&mut self, host: &Host) -> Result<()> {
        for _ in 0..2 {
            eventually(180, || {
                self.record_points(host)?;
                let exact = self.present();
                for kind in ["minute", "snapshot", "backup"] {
                    let fits = |point: &Point| {
                        point.guest.name == SHOP.name && point.kind == kind && point.versions == exact
                    };
                    ensure!(self.points.values().any(fits), "the present version has no {kind}");
                }
                Ok(())
            })?;
            self.change_and_capture(host)?;
        }

        eventually(120, || {
            let disk = ctl(host, "volume show shop-disk-0")?;
            ensure!(disk.uint("saved_bytes")? > 0, "nothing was compressed: {disk}");
            Ok(())
        })
    }

    /// Writes the next version, and makes a snapshot and a backup of it.
    pub fn change_and_capture(&mut self, host: &Host) -> Result<()> {
        self.record_points(host)?;
        let version = self.version() + 1;
        for (disk, first_byte) in CHANGING.iter().flat_map(|guest| guest.disks) {
            let (byte, length) = layer(*first_byte, version);
            write(host, disk, byte, length)?;
        }
        self.written_ms.push(now_ms()?);

        ctl(host, &format!("snapshot create shop@v{version} lab/db@v{version}"))?;
        let backups = ctl(host, "backup create shop lab/db")?.strings("backups", "id")?;
        self.record_points(host)?;

        // A backup's time is rounded down to a second, so that time alone would also allow the version before.
        let mut found = 0;
        for point in self.points.values_mut() {
            if point.id == format!("@v{version}") || backups.contains(&point.id) {
                point.versions = version..=version;
                found += 1;
            }
        }
        ensure!(found == 2 * CHANGING.len(), "the timelines have {found} points of version {version}");
        Ok(())
    }

    /// Notes the new points. Each holds at least the version of its time, and at most the present one.
    fn record_points(&mut self, host: &Host) -> Result<()> {
        for guest in CHANGING.into_iter().chain(CONSTANT) {
            let changes = CHANGING.iter().any(|other| other.name == guest.name);
            let written_ms = if changes { &self.written_ms[..] } else { &[] };
            for listed in ctl(host, &format!("timeline {}", guest.name))?.list("points")? {
                // A running backup may have stored only one disk so far.
                if listed["kind"] == "backup" && listed.list("disks")?.len() < guest.disks.len() {
                    continue;
                }
                for (id, taken_ms) in expand(listed)? {
                    let versions = written_ms.partition_point(|time| *time <= taken_ms)..=written_ms.len();
                    let point = Point { guest, id, kind: listed.string("kind")?.into(), taken_ms, versions };
                    self.points.entry((guest.name, point.id.clone())).or_insert(point);
                }
            }
        }
        Ok(())
    }

    fn points_of(&self, guest: &KnownGuest, kind: &str) -> impl Iterator<Item = &Point> {
        self.points.values().filter(move |point| point.guest.name == guest.name && point.kind == kind)
    }

    /// Restores the newest point of each kind of the guest with the compressed and the encrypted disk.
    pub fn restore_newest_points(&self, host: &Host) -> Result<()> {
        for kind in ["minute", "snapshot", "backup"] {
            let newest = self.points_of(&SHOP, kind).max_by_key(|point| point.taken_ms);
            newest.with_context(|| format!("there is no {kind}"))?.restore_copy(host)?;
        }
        Ok(())
    }

    /// Restores all recorded points, and divides them among the hosts.
    pub fn restore_all_points(&self, hosts: &[&Host]) -> Result<()> {
        let mut counts = BTreeMap::<&str, usize>::new();
        for point in self.points.values() {
            *counts.entry(&point.kind).or_default() += 1;
        }
        eprintln!("Restoring these points: {counts:?}");

        thread::scope(|scope| {
            let mut workers = Vec::new();
            for (index, host) in hosts.iter().enumerate() {
                let mut part = self.points.values().skip(index).step_by(hosts.len());
                workers.push(scope.spawn(move || part.try_for_each(|point| point.restore_copy(host))));
            }
            workers.into_iter().try_for_each(|worker| worker.join().expect("a restore does not panic"))
        })
    }

    /// Returns a guest to its oldest backup, and undoes that.
    pub fn restore_oldest_backup_in_place(&self, host: &Host) -> Result<()> {
        let oldest = self.points_of(&DATABASE, "backup").min_by_key(|point| point.taken_ms);
        let oldest = oldest.context("there is no backup")?;
        ctl(host, &format!("restore lab/db {}", oldest.id))?;
        DATABASE.check(host, &oldest.versions)?;

        ctl(host, &format!("restore lab/db @v{}", self.version()))?;
        DATABASE.check(host, &self.present())
    }
}

impl Point {
    fn restore_copy(&self, host: &Host) -> Result<()> {
        self.guest.check_restored_copy(host, &self.id, &self.versions)
    }
}

impl KnownGuest {
    /// Fails unless each disk has one of these versions.
    pub fn check(&self, host: &Host, versions: &RangeInclusive<usize>) -> Result<()> {
        self.disks.iter().try_for_each(|(disk, byte)| check_export(host, disk, *byte, versions))
    }

    /// Restores a point as a copy, checks its disks, and erases them.
    pub fn check_restored_copy(
        &self,
        host: &Host,
        point: &str,
        versions: &RangeInclusive<usize>,
    ) -> Result<()> {
        let copy = format!("{}-on-{}", self.name, host.name());
        ctl(host, &format!("restore {} {point} --as {copy}", self.name))?;
        let disks = ctl(host, &format!("timeline {copy}"))?.strings("guest/disks", "volume")?;
        ensure!(disks.len() == self.disks.len(), "point {point} of {} has the disks {disks:?}", self.name);

        for (disk, (_, byte)) in disks.iter().zip(self.disks) {
            check_export(host, disk, *byte, versions).with_context(|| format!("it is from point {point}"))?;
            ctl(host, &format!("volume delete {disk} --now --with-snapshots"))?;
        }
        Ok(())
    }
}

/// Returns the IDs and the times of the points in one line of a timeline, which may be a range of minutes.
fn expand(listed: &Value) -> Result<Vec<(String, u64)>> {
    let (id, taken_ms) = (listed.string("id")?, listed.uint("taken_ms")?);
    // The snapshot of a backup lasts only until the next one.
    if id.starts_with("@backup-") {
        return Ok(Vec::new());
    }
    if listed["kind"] != "minute" {
        return Ok(vec![(id.into(), taken_ms)]);
    }

    let first_ms = listed["first_ms"].as_u64().unwrap_or(taken_ms);
    let name = |minute: u64| {
        let time = format!("@{}", minute * MINUTE_MS / 1000);
        let id = std::process::Command::new("date").args(["-u", "-d", &time, "+%FT%RZ"]).run()?;
        Ok((id.trim().to_owned(), minute * MINUTE_MS))
    };
    (first_ms / MINUTE_MS..=taken_ms / MINUTE_MS).map(name).collect()
}

/// Returns the byte of a version, and the length of the range that it fills.
fn layer(first_byte: u8, version: usize) -> (u8, usize) {
    assert!(version < VERSIONS_MAX);
    let byte = first_byte + u8::try_from(version).expect("there are few versions");
    (byte, if version == 0 { DISK_BYTES } else { (VERSIONS_MAX - version) * STEP_BYTES })
}

fn contents(first_byte: u8, version: usize) -> Vec<u8> {
    let mut disk = vec![0; DISK_BYTES];
    for (byte, length) in (0..=version).map(|version| layer(first_byte, version)) {
        disk[..length].fill(byte);
    }
    disk
}

fn write(host: &Host, volume: &str, byte: u8, length: usize) -> Result<()> {
    host.sh(&format!(
        "timeout 120 qemu-io -f raw -c 'write -P {byte} 0 {length}' {}
        blockctl volume wait {volume} --state detached",
        uri(volume)
    ))
    .map(drop)
}

/// Fails unless a volume or a snapshot has one of these versions of the disk with `first_byte`.
pub fn check_export(
    host: &Host,
    export: &str,
    first_byte: u8,
    versions: &RangeInclusive<usize>,
) -> Result<()> {
    let mut script =
        format!("timeout 120 qemu-img convert -f raw {} /tmp/image; cat /tmp/image", uri(export));
    if !export.contains('@') {
        script += &format!("; blockctl volume wait {export} --state detached >&2");
    }
    let found = host.shell(&script).outcome()?.success()?.stdout;
    ensure!(
        versions.clone().any(|version| found == contents(first_byte, version)),
        "{export} does not have version {versions:?} of disk {first_byte:#x}. Its ranges have the bytes {:x?}",
        Vec::from_iter(found.chunk_by(u8::eq).map(|range| range[0]).take(2 * VERSIONS_MAX))
    );
    Ok(())
}
