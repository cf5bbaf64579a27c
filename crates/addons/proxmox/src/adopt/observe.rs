//! Reads the state of the hosts and of blockd. Output that cannot be parsed is an error, never an absent object.

use super::site::{
    Allocation, Comparison, Device, Drive, GIB, Guest, Host, Kind, MoveNote, Pool, Site, Volume,
};
use super::storages::{Local, Storages, field, unsuitable};
use super::zfs::{self, Dataset, Vdev};
use crate::Result;
use crate::nodes::{Node, on_each};
use errors::{ErrorCode, Failure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;

const SCRIPT: &str = include_str!("../../scripts/adopt-observe.sh");
const DISK_KEYS: [&str; 9] =
    ["ide", "sata", "scsi", "virtio", "efidisk", "tpmstate", "unused", "rootfs", "mp"];

/// The output of the script on one host.
#[derive(Default)]
pub struct Report {
    pub host: Host,
    /// The host's name in blockd.
    node: String,
    /// The devices, by the drive IDs in their superblocks.
    kinds: BTreeMap<String, Kind>,
    /// The IDs of the drives that the node serves, and whether it finds them empty.
    serving: BTreeMap<String, bool>,
    /// The parity groups of the next dataset's pool.
    vdevs: Vec<Vdev>,
    datasets: Vec<Dataset>,
}

impl Report {
    /// Describes a device whose drive the cluster knows, but this host does not serve. blockd refuses a device that may
    /// be a copy of its drive, and no step may extend such a device or add it again.
    pub fn unserved(&self, drives: &[DriveRow]) -> Option<String> {
        drives.iter().filter(|drive| !self.serving.contains_key(&drive.id)).find_map(|drive| {
            let kind = self.kinds.get(&drive.id)?;
            Some(format!("{} does not serve {kind} ({}); see blockctl status", self.node, drive.id))
        })
    }

    /// Completes the host with the cluster's view of its drives.
    pub fn into_host(self, drives: &[DriveRow], orphans: &[OrphanRow], is_draining: bool) -> Host {
        let mut host = self.host;
        zfs::add_pools(&mut host, self.datasets);
        for drive in drives.iter().filter(|drive| drive.node == self.node) {
            let kind = self.kinds.get(&drive.id).cloned();
            if drive.pool != "default" {
                host.named_pools.extend(kind.map(|kind| (kind, drive.pool.clone())));
                continue;
            }
            host.drives.push(Drive {
                id: drive.id.clone(),
                kind,
                capacity: drive.capacity_bytes,
                used: drive.used_bytes,
                can_grow: drive.unused_bytes > 0,
                is_draining: is_draining || drive.state == "draining",
                has_replicas: drive.replicas > 0,
                has_orphans: orphans.iter().any(|row| row.drive == drive.id && row.unknown > 0),
                is_empty: drive.used_bytes == 0 && self.serving.get(&drive.id) == Some(&true),
            });
        }
        host
    }
}

#[derive(Deserialize)]
pub struct OrphanRow {
    drive: String,
    unknown: u64,
}

#[derive(Deserialize)]
pub struct DriveRow {
    id: String,
    node: String,
    state: String,
    pool: String,
    capacity_bytes: u64,
    used_bytes: u64,
    unused_bytes: u64,
    replicas: u64,
}

#[derive(Deserialize)]
pub struct VolumeRow {
    id: u64,
    name: String,
    state: String,
    size_bytes: u64,
    used_bytes: Option<u64>,
    #[serde(default)]
    saved_bytes: u64,
    copies: u64,
    parent: Option<Value>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

impl VolumeRow {
    /// Describes the volume, except for its snapshots.
    pub fn volume(&self) -> Volume {
        let used = self.used_bytes.unwrap_or(self.size_bytes);
        Volume {
            id: self.id.to_string(),
            size: self.size_bytes,
            used,
            // A copy also needs the blocks that a clone reads from its parent, whose number is unknown.
            data: if self.parent.is_some() { self.size_bytes } else { used + self.saved_bytes },
            origin: self.labels.get("pve.origin").cloned(),
            kept_source: self.labels.get("pve.kept").cloned(),
            copies: self.copies,
            ..Volume::default()
        }
    }
}

fn unexpected(object: &str, cause: &str) -> Failure {
    Failure::new(ErrorCode::PROXMOX_COMMAND_FAILED, format!("cannot read the state of {object}"))
        .cause(cause)
        .fix("correct the cause, and run the command again")
}

/// Runs blockctl, and returns the member `key` of its output.
fn query<T: DeserializeOwned>(local: &Node, command: &[&str], key: &str) -> Result<T> {
    let output: Value = local.json(&[&["blockctl", "--format=json"][..], command].concat())?;
    serde_json::from_value(output[key].clone()).map_err(|error| unexpected("blockd", &error.to_string()))
}

pub fn site(nodes: &[Node], local: &Node, storages: &Storages) -> Result<Site> {
    let members: Vec<Value> = query(local, &["host", "list"], "nodes")?;
    // A host that the setup has skipped has neither blockd nor its storage, and may be offline.
    let mut nodes = nodes.to_vec();
    nodes.retain(|node| {
        storages.hosts.contains(&node.name) || members.iter().any(|it| it["name"] == node.name)
    });
    let reports = on_each(&nodes, |node| report(node, storages)).into_iter().collect::<Result<Vec<_>>>()?;
    // blockd is read after the hosts, so that the state of a copy is newer than the end of its move.
    let drives: Vec<DriveRow> = query(local, &["drive", "list"], "drives")?;
    let orphans: Vec<OrphanRow> = query(local, &["drive", "list", "--orphans"], "drives")?;
    let volumes: Vec<VolumeRow> = query(local, &["volume", "list"], "volumes")?;
    let snapshots: Vec<Value> = query(local, &["snapshot", "list"], "snapshots")?;
    let settings: Value = query(local, &["config", "get", "full_percent"], "settings")?;
    let replications: Vec<Value> = local.get("/cluster/replication")?;

    let full_percent = field(&settings, "full_percent").parse::<u64>().ok();
    let full_percent = full_percent.ok_or_else(|| unexpected("blockd", "full_percent is not a number"))?;
    let mut site = Site { copies: storages.copies, full_percent, ..Site::default() };
    let mut reports = Vec::from_iter(nodes.iter().map(|node| node.name.clone()).zip(reports));
    for node in members.iter().map(|member| field(member, "name")) {
        if reports.iter().all(|(_, report)| report.node != node) {
            reports.push((format!("blockd host {node}"), Report { node, ..Report::default() }));
        }
    }
    for (name, report) in reports {
        let Some(member) = members.iter().find(|member| member["name"] == report.node) else {
            return Err(unsuitable(
                format!("{name} has the storage {}, but is not in this blockd cluster", storages.blockd),
                "run blockctl proxmox setup, or leave the host out with pvesm set STORAGE --nodes LIST",
            ));
        };
        site.fault = site.fault.take().or_else(|| report.unserved(&drives));
        let mut host = report.into_host(&drives, &orphans, member["draining"] == true);
        host.zone = field(member, "zone");
        for (id, guest) in &mut host.guests {
            if replications.iter().any(|job| field(job, "guest").parse::<u32>() == Ok(*id)) {
                guest.obstacle = Some("the guest has a replication job; remove the job");
            }
        }
        site.hosts.insert(name, host);
    }
    if let Some(drive) = drives.iter().find(|drive| drive.state != "up" && drive.state != "draining") {
        site.fault =
            Some(format!("drive {} on {} is {}; see blockctl status", drive.id, drive.node, drive.state));
    }
    for row in volumes {
        if row.state != "healthy" {
            site.fault.get_or_insert_with(|| format!("volume {} is {}", row.name, row.state));
        }
        let has_snapshots =
            snapshots.iter().any(|it| it["volume"] == row.name && it["snapshot"] != "__base__");
        let volume = Volume { has_snapshots, ..row.volume() };
        site.volumes.extend(row.name.strip_prefix(&storages.prefix).map(|name| (name.to_owned(), volume)));
    }
    Ok(site)
}

fn report(node: &Node, storages: &Storages) -> Result<Report> {
    let mut report = Report::default();
    report.host.lacks_blockd = !storages.hosts.contains(&node.name);
    let mut command = vec!["sh", "-c", SCRIPT, "observe"];
    for local in storages.on(&node.name)? {
        command.extend([local.name.as_str(), local.group.as_str(), local.thin_pool.as_str()]);
        if local.hosts.contains(&node.name) {
            report.host.offered.insert(local.name.clone());
        }
    }
    let text = node.run(&command)?;
    for section in text.split('\0').skip(1) {
        let (title, body) = section.split_once('\n').unwrap_or((section, ""));
        let parsed = parse_section(&mut report, storages, title, body);
        parsed.ok_or_else(|| match title {
            "note" => unsuitable(
                format!("{} has an unfinished move between other storages", node.name),
                "run the command with the earlier --storage first",
            ),
            _ => unexpected(&node.name, &format!("{title}: {body}")),
        })?;
    }
    Ok(report)
}

pub fn parse_section(report: &mut Report, storages: &Storages, title: &str, body: &str) -> Option<()> {
    let host = &mut report.host;
    match Vec::from_iter(title.split(' '))[..] {
        ["generation", count] => host.generation = count.parse().ok()?,
        ["busy"] => host.is_busy = true,
        ["node"] => {
            let status: Value = serde_json::from_str(body).ok()?;
            report.node = field(&status, "name");
            let drives = status["drives"].as_array()?.iter();
            let serving = drives.filter(|drive| drive["state"] == "serving");
            report.serving = serving.map(|drive| (field(drive, "id"), drive["used_bytes"] == 0)).collect();
        }
        ["note"] => host.note = Some(parse_note(storages, body)?),
        ["kept", id] => {
            host.kept.insert(id.into());
        }
        ["group", storage, size, free] => {
            let local = storages.local(storage)?;
            // As in a default installation, some space stays free for repairing or extending the pool's metadata.
            let reserve = (size.parse::<u64>().ok()? / 8).min(16 * GIB);
            host.spare.insert(local.group.clone(), free.parse::<u64>().ok()?.saturating_sub(reserve));
            host.groups.insert(local.name.clone(), local.group.clone());
            parse_lvm(host, local, body)?;
        }
        ["vdev", name, ashift, children] => report.vdevs.push(Vdev::parse(name, ashift, children)?),
        ["zfs", storage] => {
            let vdevs = std::mem::take(&mut report.vdevs);
            report.datasets.push(Dataset::parse(host, storages.local(storage)?, &vdevs, body)?);
        }
        ["drive", storage, name, id] => {
            report.kinds.extend(storages.local(storage)?.kind_of(name).map(|kind| (id.to_owned(), kind)));
        }
        ["removed", storage, name] => {
            let kind = storages.local(storage)?.kind_of(name);
            if let Some(device) = kind.and_then(|kind| host.devices.get_mut(&kind)) {
                device.is_released = true;
            }
        }
        ["guest", kind, id, state, digest] => {
            let guest = Guest {
                is_container: kind == "lxc",
                is_running: state != "stopped",
                has_old_qemu: state == "old-qemu",
                digest: digest.into(),
                ..parse_guest(storages, body)
            };
            host.guests.insert(id.parse().ok()?, guest);
        }
        _ => return None,
    }
    Some(())
}

fn parse_note(storages: &Storages, text: &str) -> Option<MoveNote> {
    // Later lines replace earlier ones.
    let mut values = BTreeMap::<&str, &str>::new();
    values.extend(text.lines().filter_map(|line| line.split_once('=')));
    Some(MoveNote {
        guest: values.get("guest")?.parse().ok()?,
        key: (*values.get("key")?).into(),
        source: storages.disks_in(values.get("source")?).pop()?,
        source_id: (*values.get("source_id")?).into(),
        target: match values.get("target").filter(|target| !target.is_empty()) {
            Some(target) => Some(storages.disks_in(target).pop()?),
            None => None,
        },
        target_id: values.get("target_id").map(|id| (*id).into()),
        is_switching: values.get("switching").is_some_and(|value| *value != "no"),
        is_complete: values.contains_key("complete"),
        has_snapshot: values.get("snapshot") == Some(&"yes"),
        comparison: match values.get("comparison").copied() {
            None => Comparison::Missing,
            Some("equal") => Comparison::Equal,
            Some(_) => Comparison::Different,
        },
        keeps_source: values.get("keep") == Some(&"true"),
    })
}

fn parse_lvm(host: &mut Host, local: &Local, text: &str) -> Option<()> {
    // LVM prints two decimals, and nothing for an inactive volume, which must then count as full.
    let hundredths =
        |text: &str| if text.is_empty() { Some(10_000) } else { text.replace('.', "").parse::<u64>().ok() };
    let mut volumes = BTreeMap::new();
    for line in text.lines() {
        let [name, id, size, pool, data, metadata] = Vec::from_iter(line.trim().split('|'))[..] else {
            return None;
        };
        let size: u64 = size.parse().ok()?;
        let used = size.checked_mul(hundredths(data)?)? / 10_000;
        if name == local.thin_pool {
            let metadata_percent = hundredths(metadata)? / 100;
            host.pools.insert(local.name.clone(), Pool { size, used, metadata_percent, ..Pool::default() });
        } else if let Some(kind) = local.kind_of(name) {
            let allocated = if data.is_empty() { 0 } else { used };
            host.devices.insert(kind, Device { size, allocated, is_released: false });
        } else if pool == local.thin_pool {
            let has_snapshots = text.contains(&format!("snap_{name}_"));
            let volume = Volume { id: id.into(), size, used, data: used, has_snapshots, ..Volume::default() };
            volumes.insert(local.disk(name), volume);
        }
    }
    if let Some(pool) = host.pools.get_mut(&local.name) {
        pool.storages.insert(local.name.clone(), Allocation::default());
        pool.volumes = volumes;
    }
    Some(())
}

pub fn parse_guest(storages: &Storages, text: &str) -> Guest {
    let mut guest = Guest::default();
    let mut section = String::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        if line.starts_with('[') {
            section = line.to_lowercase();
            continue;
        }
        let Some((key, value)) = line.split_once(':') else { continue };
        let value = value.trim();
        let mut disks = Vec::from_iter(value.split([',', '=', ' ']).flat_map(|word| storages.disks_in(word)));
        let is_disk = DISK_KEYS.contains(&key.trim_end_matches(|c: char| c.is_ascii_digit()))
            && !value.contains("/dev/")
            && (!value.contains("media=cdrom") || value.contains("-cloudinit"));
        match (section.as_str(), key) {
            ("", "lock") => guest.is_locked = true,
            ("", "vmstate") => guest.obstacle = Some("the guest is hibernated; resume it"),
            ("", "protection") if value != "0" => {
                guest.obstacle = Some("the guest's protection forbids deleting the source; switch it off");
            }
            ("", _) if is_disk => guest.disks.extend(disks.pop().map(|disk| (key.to_owned(), disk))),
            ("[pending]" | "[pve:pending]", _) => {
                guest.obstacle = Some("the guest has pending changes; apply or revert them");
            }
            ("[special:cloudinit]", _) => disks.clear(),
            _ => {}
        }
        guest.mentions.extend(disks);
    }
    guest
}
